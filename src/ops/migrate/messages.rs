//! Compares each copied message with its original once, in rounds that follow the copy.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use indicatif::ProgressBar;

use super::directory::{MigrationDir, SOURCE};
use super::watchdog::Watchdog;
use crate::config::Config;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::verify::compared_ends::{ComparedEnds, NewlyCompared};
use crate::ops::verify::{self, VerifyRequest, VerifyScope, VerifyStart};

/// The pause before each round that runs beside the copy. A round logs in and lists the topics.
const ROUND_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct MessageComparison<'a> {
    config: &'a Config,
    dir: &'a MigrationDir,
    ends: ComparedEnds,
    /// The sum of the rounds since the caller has last taken it.
    pub found: NewlyCompared,
}

impl<'a> MessageComparison<'a> {
    /// Must precede the start of the daemon, which must not copy a partition anew while the record
    /// says that it was compared.
    pub fn resume(config: &'a Config, dir: &'a MigrationDir) -> Result<Self, CommandFailure> {
        let (_, saved) = verify::read_state(config, SOURCE)?;
        let ends = ComparedEnds::read(&dir.compared_file()).valid_for(&saved);
        ends.write(&dir.compared_file())?;
        Ok(MessageComparison { config, dir, ends, found: NewlyCompared::default() })
    }

    /// Makes rounds on another thread while `copy` runs. Their failures are ignored, because a
    /// partition's record advances only if it is equal, and the last round meets them again.
    pub fn beside<T>(&mut self, watchdog: &Watchdog, copy: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            let (_until_copied, copying) = mpsc::channel::<()>();
            scope.spawn(move || {
                while copying.recv_timeout(ROUND_PAUSE) == Err(RecvTimeoutError::Timeout) {
                    let _ = self.round(|| watchdog.watch(ProgressBar::hidden()));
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
