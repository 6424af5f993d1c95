//! `tidegate migrate`: moves a cluster to a new one in passes, as rsync moves a directory.
//!
//! ```text
//! plan ─▶ copy ─▶ compare ─▶ with --finish: cut over
//!           ▲────────┘ with --follow
//! ```
//!
//! Each step is the work of another command, so nothing here decides about a message. The daemon
//! runs as a child process. It stops before the last comparison, so that a cutover covers only
//! messages that were compared.
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

pub(crate) mod copy;
mod daemon;
pub(crate) mod directory;
pub(crate) mod preview;
pub(crate) mod summary;

use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use self::copy::{BacklogCopy, CopyProgress};
use self::daemon::ChildDaemon;
use self::directory::{MigrationDir, MigrationSettings, SOURCE};
use self::preview::MigrationPreview;
use self::summary::PassSummary;
use super::clusters::MirrorConnections;
use super::cutover::{self, CutoverRequest};
use super::exit::{CommandError, CommandFailure, Exit};
use super::running_source::{ConnectToDaemon, RunningSource};
use super::verify::compared_ends::ComparedEnds;
use super::verify::{self, VerifyRequest, VerifyScope, VerifyStart};
use crate::config::Config;
use crate::control::losses;
use crate::status::losses::LedgerChange;

/// The pause between two passes of `--follow`.
const FOLLOW_PAUSE: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MigrationGoal {
    OnePass,
    /// Passes follow each other until the command is stopped.
    Follow,
    Finish,
}

/// What to migrate. The fields are the flags of `tidegate migrate`.
pub(crate) struct MigrationRequest<'a> {
    pub dir: &'a MigrationDir,
    pub settings: MigrationSettings,
    pub goal: MigrationGoal,
    pub is_dry_run: bool,
    pub accepts_losses: bool,
    /// How long the copy may stand still.
    pub timeout: Duration,
    pub quiet_period: Duration,
    pub connect: ConnectToDaemon<'a>,
}

/// Shows a migration while it runs. The command line implements this with the terminal.
pub(crate) trait MigrationDisplay {
    fn show_preview(&mut self, preview: &MigrationPreview);

    /// Says what the command is waiting for.
    fn show_step(&mut self, step: &str);

    fn show_copy(&mut self, progress: &CopyProgress);

    /// Returns the bar on which a comparison counts its messages.
    fn begin_comparison(&mut self) -> ProgressBar;

    /// Shows the result of a pass, or of a dry run.
    fn show_summary(&mut self, preview: &MigrationPreview, summary: &PassSummary);
}

pub(crate) fn migrate(
    request: &MigrationRequest<'_>,
    display: &mut dyn MigrationDisplay,
) -> Result<Exit, CommandError> {
    let dir = request.dir;
    let file = dir.configure(&request.settings)?;
    let config = &file.config;
    let is_cut_over = dir.is_cut_over()?;
    if is_cut_over && request.goal != MigrationGoal::Finish {
        let why = "is finished, so nothing is copied any more; for a new one, name another --dir";
        return Err((Exit::Usage, format!("the migration in {dir} {why}")).into());
    }
    let lock = if request.is_dry_run { None } else { dir.lock_if_present(display)? };
    let mut connections = MirrorConnections::new(config, directory::mirror(config)?)
        .map_err(|error| (Exit::Peer, error.to_string()))?;
    let trusts_daemon = !request.is_dry_run && !is_cut_over;
    let preview = MigrationPreview::ask(config, &mut connections, trusts_daemon)?;
    display.show_preview(&preview);
    let mut summary = PassSummary::new(request);
    if !preview.refusals.is_empty() {
        summary.failure = Some((Exit::Findings, preview.refusals.join("\n")));
    } else if !request.is_dry_run {
        let _lock = dir.save(&file, lock)?;
        let mut migration = Migration { request, config, connections, preview: &preview, display };
        let outcome = match is_cut_over {
            true => migration.take_stock(&mut summary),
            false => migration.copy_and_compare(&mut summary),
        };
        summary.failure = outcome.and_then(|()| migration.finish(&mut summary)).err();
    }
    display.show_summary(&preview, &summary);
    Ok(summary.exit())
}

struct Migration<'a> {
    request: &'a MigrationRequest<'a>,
    config: &'a Config,
    connections: MirrorConnections,
    preview: &'a MigrationPreview,
    display: &'a mut dyn MigrationDisplay,
}

impl Migration<'_> {
    /// Makes one pass. With `--follow`, it makes passes until one needs the operator.
    fn copy_and_compare(&mut self, summary: &mut PassSummary) -> Result<(), CommandFailure> {
        let dir = self.request.dir;
        // The daemon must not copy a partition anew while the record says that it was compared.
        let (_, saved) = verify::read_state(self.config, SOURCE)?;
        let mut compared = ComparedEnds::read(&dir.compared_file()).valid_for(&saved);
        compared.write(&dir.compared_file())?;
        dir.end_pause()?;

        let started = Instant::now();
        let (daemon, source) = ChildDaemon::start(dir, self.request.connect)?;
        let mut daemon = Some(daemon);
        let mut earlier_messages = verify::copied_messages(&saved);
        let mut outcome = self.copy(&*source, started, summary);
        if self.request.goal != MigrationGoal::Follow {
            outcome = outcome.and(daemon.take().map_or(Ok(()), ChildDaemon::stop));
        }
        loop {
            outcome = outcome.and_then(|()| self.compare(&mut compared, summary));
            self.take_stock(summary)?;
            summary.copied_messages = summary.messages.saturating_sub(earlier_messages);
            // An outage ends by itself, but only the operator can mend any other failure.
            let can_go_on = matches!(outcome, Ok(()) | Err((Exit::Peer, _)));
            let Some(daemon) = daemon.as_mut().filter(|_| can_go_on) else { return outcome };
            summary.failure = outcome.err();
            self.display.show_summary(self.preview, summary);
            earlier_messages = summary.messages;
            *summary = PassSummary::new(self.request);
            std::thread::sleep(FOLLOW_PAUSE);
            daemon.require_running()?;
            outcome = self.copy(&*source, Instant::now(), summary);
        }
    }

    /// Waits until the new cluster has all that the old one has now.
    fn copy(
        &mut self,
        source: &dyn RunningSource,
        started: Instant,
        summary: &mut PassSummary,
    ) -> Result<(), CommandFailure> {
        let MigrationRequest { timeout, .. } = *self.request;
        let topics = &self.preview.plan.topics;
        let copy = BacklogCopy { config: self.config, topics, source, timeout };
        copy.wait(&mut self.connections, self.display)?;
        summary.copy_time = started.elapsed();
        Ok(())
    }

    /// Compares the messages that no earlier pass has compared, and adds them to `compared`.
    fn compare(
        &mut self,
        compared: &mut ComparedEnds,
        summary: &mut PassSummary,
    ) -> Result<(), CommandFailure> {
        let (_, saved) = verify::read_state(self.config, SOURCE)?;
        if saved.is_empty() {
            return Ok(());
        }
        let request = VerifyRequest {
            source: Some(SOURCE),
            topic: None,
            scope: VerifyScope { start: VerifyStart::After(compared), share: 1.0 },
            daemon_status: &|_| None,
        };
        let all = verify::verify_all(self.config, &request, || self.display.begin_comparison());
        for verified in all.map_err(|why| (Exit::Usage, why))? {
            let before = compared.message_count(&saved);
            compared.add(&saved, &verified);
            compared.write(&self.request.dir.compared_file())?;
            summary.compared_messages = compared.message_count(&saved).saturating_sub(before);
            summary.expired_messages = verified.tally().expired;
            if verified.exit() != Exit::Ok {
                return Err((verified.exit(), verified.text()));
            }
        }
        Ok(())
    }

    /// Records what has moved so far, and what is lost.
    fn take_stock(&self, summary: &mut PassSummary) -> Result<(), CommandFailure> {
        let (_, saved) = verify::read_state(self.config, SOURCE)?;
        summary.topics = saved.len();
        summary.messages = verify::copied_messages(&saved);
        let state_dir = &self.config.daemon.state_dir;
        let mut ledger = losses::read(state_dir, SOURCE);
        summary.losses.clone_from(&ledger.losses);
        if self.request.accepts_losses && !ledger.losses.is_empty() {
            ledger.apply(&LedgerChange::Acknowledge(ledger.last_number));
            let written = losses::write(state_dir, SOURCE, &ledger);
            written.map_err(|error| (Exit::State, error.to_string()))?;
        }
        Ok(())
    }

    fn finish(&mut self, summary: &mut PassSummary) -> Result<(), CommandFailure> {
        if self.request.goal != MigrationGoal::Finish || summary.has_unaccepted_losses() {
            return Ok(());
        }
        self.display.show_step("checking that no client writes to the old cluster");
        let request = CutoverRequest {
            source: SOURCE.to_owned(),
            topic: Vec::new(),
            dry_run: false,
            force: false,
            rewind_groups: false,
            keep_group: Vec::new(),
            timeout: None,
            quiet_period: self.request.quiet_period,
            is_quiet: true,
            connect: self.request.connect,
        };
        summary.add_cutover(cutover::cut_over(self.config, &request)?)
    }
}
