//! Compares each copied message with its original once, in rounds that follow the copy.
//!
//! No round begins while the copy alone keeps a server nearby busy. It could only take that
//! server's time from the copy, whose pacing would then make smaller and less efficient requests.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use indicatif::ProgressBar;

use super::directory::{self, MigrationDir, SOURCE};
use super::watchdog::Watchdog;
use crate::config::Config;
use crate::iggy_client::admin::ClusterAdmin;
use crate::ops::clusters::MirrorConnections;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::verify::compared_ends::{ComparedEnds, NewlyCompared};
use crate::ops::verify::{self, VerifyRequest, VerifyScope, VerifyStart};

/// The pause before each round that runs beside the copy. A round logs in and lists the topics.
const ROUND_PAUSE: Duration = Duration::from_secs(2);
/// The servers count as busy if most of this many pings are slow.
const PINGS: usize = 9;
const PING_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct MessageComparison<'a> {
    config: &'a Config,
    dir: &'a MigrationDir,
    ends: ComparedEnds,
    /// Whether both clusters have answered at once before the copy.
    are_near: bool,
    /// The sum of the rounds since the caller has last taken it.
    pub found: NewlyCompared,
}

impl<'a> MessageComparison<'a> {
    /// Must precede the start of the daemon, which must not copy a partition anew while the record
    /// says that it was compared.
    pub fn resume(
        config: &'a Config,
        dir: &'a MigrationDir,
        connections: &mut MirrorConnections,
    ) -> Result<Self, CommandFailure> {
        let (_, saved) = verify::read_state(config, SOURCE)?;
        let ends = ComparedEnds::read(&dir.compared_file()).valid_for(&saved);
        ends.write(&dir.compared_file())?;
        // The first ping may have to log in.
        let are_near = answer_at_once(connections) || answer_at_once(connections);
        Ok(MessageComparison { config, dir, ends, are_near, found: NewlyCompared::default() })
    }

    /// Makes rounds on another thread while `copy` runs. Their failures are ignored, because a
    /// partition's record advances only if it is equal, and the last round meets them again.
    pub fn beside<T>(&mut self, watchdog: &Watchdog, copy: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            let (_until_copied, copying) = mpsc::channel::<()>();
            scope.spawn(move || {
                let mirror = directory::mirror(self.config).ok().filter(|_| self.are_near);
                let mut nearby = mirror.and_then(|it| MirrorConnections::new(self.config, it).ok());
                while outlasts(&copying, ROUND_PAUSE) {
                    if nearby.as_mut().is_none_or(|both| have_spare_time(both, &copying)) {
                        let _ = self.round(|| watchdog.watch(ProgressBar::hidden()));
                    }
                }
            });
            copy()
        })
    }

    /// Compares the messages that no earlier round has compared.
    pub fn round(&mut self, new_bar: impl FnOnce() -> ProgressBar) -> Result<(), CommandFailure> {
        let (_, saved) = verify::read_state(self.config, SOURCE)?;
        if saved.is_empty() {
            return Ok(());
        }
        let request = VerifyRequest {
            source: Some(SOURCE),
            topic: None,
            scope: VerifyScope { start: VerifyStart::After(&self.ends), share: 1.0 },
            daemon_status: &|_| None,
        };
        let all = verify::verify_all(self.config, &request, new_bar);
        for verified in all.map_err(|why| (Exit::Usage, why))? {
            let new = self.ends.add(&saved, &verified);
            self.found.equal += new.equal;
            self.found.expired += new.expired;
            self.ends.write(&self.dir.compared_file())?;
            if verified.exit() != Exit::Ok {
                return Err((verified.exit(), verified.text()));
            }
        }
        Ok(())
    }
}

/// Waits for the `pause`, and returns whether the copy is still running.
fn outlasts(copying: &Receiver<()>, pause: Duration) -> bool {
    copying.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)
}

/// Whether two clusters nearby mostly answer at once, although the copy is running.
fn have_spare_time(connections: &mut MirrorConnections, copying: &Receiver<()>) -> bool {
    let pings = (0..PINGS).take_while(|_| outlasts(copying, PING_PAUSE));
    pings.filter(|_| answer_at_once(connections)).count() > PINGS / 2
}

fn answer_at_once(connections: &mut MirrorConnections) -> bool {
    connections
        .run(async |both| monoio::join!(both.up.is_near(), both.down.is_near()) == (true, true))
}
