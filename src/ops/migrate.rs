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

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use self::copy::{BacklogCopy, CopyProgress};
use self::daemon::ChildDaemon;
use self::directory::{MigrationDir, MigrationSettings, SOURCE};
use self::preview::MigrationPreview;
use self::summary::PassSummary;
use super::clusters::MirrorConnections;
use super::cutover::summary::few;
use super::cutover::{self, CutoverRequest};
use super::exit::{CommandError, CommandFailure, Exit};
use super::running_source::{ConnectToDaemon, RunningSource};
use super::verify::compared_ends::ComparedEnds;
use super::verify::{self, SavedEntries, VerifyRequest, VerifyScope, VerifyStart};
use super::{readiness, topics};
use crate::config::Config;
use crate::control::losses;
use crate::control::mirror::offsets::{Report, Rules};
use crate::status::losses::LedgerChange;

/// The pause between two passes of `--follow`.
const FOLLOW_PAUSE: Duration = Duration::from_secs(5);

/// Follows the remedies of other commands, which expect a daemon that keeps running.
const REPEAT: &str = "Repeat this command to continue, also where a remedy says to run, reload or \
                      restart the daemon.";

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
        if !request.is_dry_run {
            // The remedies name the configuration file.
            dir.save(&file, lock)?;
        }
    } else if request.is_dry_run && request.goal == MigrationGoal::Finish {
        let why = "--finish would refuse, for the reasons that are listed above".to_owned();
        summary.failure = (!preview.obstacles.is_empty()).then_some((Exit::Findings, why));
    } else if !request.is_dry_run {
        let _lock = dir.save(&file, lock)?;
        let mut migration = Migration { request, config, connections, preview: &preview, display };
        if request.accepts_losses {
            // A loss that this run finds is one that the operator has not seen.
            summary.accepted_through = losses::read(&config.daemon.state_dir, SOURCE).last_number;
        }
        let outcome = match is_cut_over {
            true => migration.take_stock(&mut summary).and_then(|()| migration.require_no_news()),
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
        let mut earlier_messages = self.sent_messages()?;
        let mut compared = ComparedEnds::read(&dir.compared_file()).valid_for(&saved);
        compared.write(&dir.compared_file())?;
        dir.end_pause()?;

        let started = Instant::now();
        let (daemon, source) = ChildDaemon::start(dir, self.request.connect)?;
        let mut daemon = Some(daemon);
        let mut outcome = self.copy(&*source, started, summary);
        if self.request.goal != MigrationGoal::Follow {
            outcome = outcome.and(daemon.take().map_or(Ok(()), ChildDaemon::stop));
        }
        loop {
            outcome = outcome.and_then(|()| self.compare(&mut compared, summary));
            self.take_stock(summary)?;
            let sent_messages = self.sent_messages()?;
            summary.copied_messages = sent_messages.saturating_sub(earlier_messages);
            // An outage ends by itself, but only the operator can mend any other failure.
            let can_go_on = matches!(outcome, Ok(()) | Err((Exit::Peer, _)));
            let Some(daemon) = daemon.as_mut().filter(|_| can_go_on) else { return outcome };
            summary.failure = outcome.err();
            self.display.show_summary(self.preview, summary);
            earlier_messages = sent_messages;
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
            summary.compared = compared.add(&saved, &verified);
            compared.write(&self.request.dir.compared_file())?;
            if verified.exit() != Exit::Ok {
                return Err((verified.exit(), verified.text()));
            }
        }
        self.add_warnings(summary)
    }

    fn add_warnings(&mut self, summary: &mut PassSummary) -> Result<(), CommandFailure> {
        let offsets = self.compare_offsets()?;
        // A comparison begins where the last one ended, so it can miss what retention has removed.
        if offsets.has_shorter_copy {
            let why = "the retention of the new cluster has already removed old messages that the \
                       old cluster still holds; `tidegate topics` shows each topic's limits";
            summary.warnings.push(why.to_owned());
        }
        let named = &self.config.mirrors[0].standalone_consumers;
        for consumer in Rules::default().with_standalone(named).standalone {
            if offsets.problems.is_empty()
                && !offsets.groups.iter().any(|it| it.consumer == consumer)
            {
                let why = "has no offset on the old cluster; check the name given to --consumer";
                summary.warnings.push(format!("{consumer} {why}"));
            }
        }
        Ok(())
    }

    /// Finds out what a sync of the consumer offsets would do.
    fn compare_offsets(&mut self) -> Result<Report, CommandFailure> {
        let config = self.config;
        let mirror = directory::mirror(config)?;
        let saved = self.selected_entries()?;
        let topics = Vec::from_iter(saved.keys().cloned());
        let copies = (&topics[..], saved.values().flat_map(BTreeMap::values));
        let source = (mirror, &readiness::names(mirror));
        let rules = Rules { is_dry: true, ..Rules::default() };
        let examined = self
            .connections
            .run(async |both| readiness::examine(config, both, source, copies, rules).await);
        Ok(examined.1)
    }

    /// The mirror's own count, which also grows while it appends a log that has begun anew.
    fn sent_messages(&self) -> Result<u64, CommandFailure> {
        let (_, saved) = verify::read_state(self.config, SOURCE)?;
        Ok(saved.values().flat_map(BTreeMap::values).map(|entry| entry.counters.messages).sum())
    }

    /// The saved positions, without those of topics that have been excluded since.
    fn selected_entries(&self) -> Result<SavedEntries, CommandFailure> {
        let (files, mut saved) = verify::read_state(self.config, SOURCE)?;
        let selected = topics::saved(self.config, directory::mirror(self.config)?, &files).topics;
        let selected = BTreeSet::from_iter(selected);
        saved.retain(|topic, _| selected.contains(topic));
        Ok(saved)
    }

    /// Fails if the old cluster has messages or consumer offsets that the cutover has not moved.
    fn require_no_news(&mut self) -> Result<(), CommandFailure> {
        let now = copy::take_inventory(self.config, &mut self.connections)?;
        let late =
            now.behind(&now).filter(|(_, log)| log.has_messages).map(|((topic, id), log)| {
                format!("{topic} partition {id} from offset {}", log.position.unwrap_or(0))
            });
        let mut late = Vec::from_iter(late);
        let groups = self.compare_offsets()?.groups.into_iter().filter(|it| !it.moves.is_empty());
        late.extend(groups.map(|group| format!("the offsets of {}", group.name())));
        if late.is_empty() {
            return Ok(());
        }
        let why = format!(
            "the cutover is over, and has not moved this: {}\n{} Otherwise, `tidegate tail` can \
             save late messages.",
            few(&late),
            self.request.dir.how_to_finish_again()
        );
        Err((Exit::Findings, why))
    }

    /// Records what has moved so far, and what is lost.
    fn take_stock(&self, summary: &mut PassSummary) -> Result<(), CommandFailure> {
        let saved = self.selected_entries()?;
        // A topic without partitions has no position.
        summary.topics = saved.len().max(self.preview.plan.topics.len());
        summary.messages = verify::copied_messages(&saved);
        let state_dir = &self.config.daemon.state_dir;
        let mut ledger = losses::read(state_dir, SOURCE);
        summary.losses.clone_from(&ledger.losses);
        if summary.accepted_through > 0 {
            ledger.apply(&LedgerChange::Acknowledge(summary.accepted_through));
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
