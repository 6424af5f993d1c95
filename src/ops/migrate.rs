//! `tidegate migrate`: moves a cluster to a new one in passes, as rsync moves a directory.
//!
//! ```text
//! plan ─▶ create users ─▶ copy ─▶ compare ─▶ with --finish: cut over
//!                           ▲────────┘ with --follow
//! ```
//!
//! Each step is the work of another command, so nothing here decides about a message. The daemon
//! runs as a child process. It stops before the last comparison, so that a cutover covers only
//! messages that were compared.
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

pub(crate) mod copy;
mod daemon;
pub(crate) mod directory;
mod messages;
mod occupied;
pub(crate) mod preview;
pub(crate) mod summary;
pub(crate) mod users;
pub(crate) mod watchdog;
mod wording;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use self::copy::{BacklogCopy, CopyProgress};
use self::daemon::ChildDaemon;
use self::directory::{MigrationDir, MigrationSettings, SOURCE};
use self::messages::MessageComparison;
use self::preview::MigrationPreview;
use self::summary::PassSummary;
use self::users::Passwords;
use self::watchdog::{OnStall, Watchdog};
use self::wording::reword;
use super::clusters::MirrorConnections;
use super::cutover::summary::few;
use super::cutover::{self, CutoverRequest};
use super::exit::{CommandError, CommandFailure, Exit};
use super::running_source::{ConnectToDaemon, RunningSource};
use super::topics;
use super::verify::{self, SavedEntries};
use crate::config::Config;
use crate::control::losses;
use crate::control::mirror::offsets::Report;
use crate::control::mirror::readiness::Mode;
use crate::iggy_client::admin::{ClusterAdmin, try_side_by_side};
use crate::status::losses::LedgerChange;
use crate::status::readiness::{ConcernKind, CutoverReadiness};

/// The pause between two passes of `--follow`.
const FOLLOW_PAUSE: Duration = Duration::from_secs(5);

/// How much longer than `--timeout` the watchdog waits. A copy that stands still ends by itself
/// before that, and can tell the cause.
const WATCHDOG_GRACE: Duration = Duration::from_secs(5);

/// After the finish, these differences show that the new cluster is in use. Another pass would
/// undo such changes.
const TRACES_OF_USE: [ConcernKind; 5] = [
    ConcernKind::GroupAhead,
    ConcernKind::GroupOnlyAtDestination,
    ConcernKind::Offsets,
    ConcernKind::OptionsDiffer,
    ConcernKind::Permissions,
];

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
    /// The kinds of differences with which the clients may move.
    pub accepted: BTreeSet<ConcernKind>,
    /// How long a step may stand still.
    pub timeout: Duration,
    pub quiet_period: Duration,
    pub connect: ConnectToDaemon<'a>,
    pub on_stall: OnStall,
}

impl MigrationRequest<'_> {
    fn start_watchdog(&self) -> Watchdog {
        let limit = self.timeout.saturating_add(self.quiet_period).saturating_add(WATCHDOG_GRACE);
        Watchdog::start(limit, self.on_stall.clone())
    }
}

/// Shows a migration while it runs. The command line implements this with the terminal.
pub(crate) trait MigrationDisplay {
    /// `remembered` has the options that come from an earlier run.
    fn show_preview(&mut self, preview: &MigrationPreview, remembered: &[String]);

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
    let passwords = file.users.as_deref().map(Passwords::read).transpose()?.unwrap_or_default();
    let mut lock = if request.is_dry_run { None } else { dir.lock_if_present(display)? };
    let mut connections = MirrorConnections::new(config, directory::mirror(config)?)
        .map_err(|error| (Exit::Peer, error.to_string()))?;
    let mut ask = || {
        let preview = MigrationPreview::ask(request, config, &mut connections, &passwords);
        preview.map_err(|(exit, why)| (exit, reword(config, &why)))
    };
    let mut preview = ask()?;
    let copy_ends = preview.find_copy_ends(config, display)?;
    if preview.refusals.is_empty() && !request.is_dry_run {
        lock = Some(dir.save(&file, lock)?);
        if !copy_ends.is_empty() {
            occupied::adopt(config, &copy_ends)?;
            preview = ask()?;
        }
    }
    display.show_preview(&preview, &file.remembered);
    let mut summary = PassSummary::new(request, &preview);
    let outcome = if !preview.refusals.is_empty() {
        Err((Exit::Findings, preview.refusals.join("\n")))
    } else if !request.is_dry_run {
        let watchdog = &match request.goal {
            // Following waits through every outage.
            MigrationGoal::Follow => Watchdog::start(Duration::MAX, request.on_stall.clone()),
            _ => request.start_watchdog(),
        };
        let preview = &preview;
        Migration { request, config, connections, preview, display, watchdog }.run(&mut summary)
    } else if request.goal == MigrationGoal::Finish {
        summary.require_no_obstacle()
    } else {
        Ok(())
    };
    summary.end(config, outcome);
    display.show_summary(&preview, &summary);
    drop(lock);
    Ok(summary.exit())
}

struct Migration<'a> {
    request: &'a MigrationRequest<'a>,
    config: &'a Config,
    connections: MirrorConnections,
    preview: &'a MigrationPreview,
    display: &'a mut dyn MigrationDisplay,
    watchdog: &'a Watchdog,
}

impl Migration<'_> {
    fn run(&mut self, summary: &mut PassSummary) -> Result<(), CommandFailure> {
        let dir = self.request.dir;
        if self.request.accepts_losses {
            // A loss that this run finds is one that the operator has not seen.
            let ledger = losses::read(&self.config.daemon.state_dir, SOURCE);
            summary.accepted_through = ledger.last_number;
        }
        self.preview.users.create_missing(&mut self.connections, self.watchdog)?;
        if dir.is_cut_over()? {
            let (differences, offsets) = self.compare_clusters(Mode::NewUsers)?;
            summary.differences = differences.clone();
            if !self.reopen_for_news(offsets, &differences)? {
                summary.differences = preview::lasting(differences);
                self.take_stock(summary)?;
                return self.finish(summary);
            }
        }
        self.copy_and_compare(summary)?;
        self.finish(summary)
    }

    /// Makes one pass. With `--follow`, it makes passes until one needs the operator.
    fn copy_and_compare(&mut self, summary: &mut PassSummary) -> Result<(), CommandFailure> {
        let dir = self.request.dir;
        let mut earlier_messages = self.sent_messages()?;
        let mut comparison = MessageComparison::resume(self.config, dir, &mut self.connections)?;
        dir.end_pause()?;

        let started = Instant::now();
        let (daemon, source) = ChildDaemon::start(dir, self.request.connect)?;
        let mut daemon = Some(daemon);
        let mut outcome =
            comparison.beside(self.watchdog, || self.copy(&*source, started, summary));
        if self.request.goal != MigrationGoal::Follow {
            outcome = outcome.and(daemon.take().map_or(Ok(()), ChildDaemon::stop));
        }
        loop {
            outcome = outcome.and_then(|()| self.compare(&mut comparison, summary));
            summary.compared = std::mem::take(&mut comparison.found);
            self.take_stock(summary)?;
            let sent_messages = self.sent_messages()?;
            summary.copied_messages = sent_messages.saturating_sub(earlier_messages);
            // An outage ends by itself, but only the operator can mend any other failure.
            let can_go_on = matches!(outcome, Ok(()) | Err((Exit::Peer, _)));
            let Some(daemon) = daemon.as_mut().filter(|_| can_go_on) else { return outcome };
            summary.end(self.config, outcome);
            self.display.show_summary(self.preview, summary);
            earlier_messages = sent_messages;
            *summary = PassSummary::new(self.request, self.preview);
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
        let copy =
            BacklogCopy { config: self.config, topics, source, timeout, watchdog: self.watchdog };
        copy.wait(&mut self.connections, self.display)?;
        summary.copy_time = started.elapsed();
        self.display.show_step("comparing the new messages with their copies");
        self.watchdog.note_progress();
        Ok(())
    }

    /// Compares the messages that are not compared yet.
    fn compare(
        &mut self,
        comparison: &mut MessageComparison<'_>,
        summary: &mut PassSummary,
    ) -> Result<(), CommandFailure> {
        comparison.round(|| self.watchdog.watch(self.display.begin_comparison()))?;
        // A comparison begins where the last one ended, so it can miss what retention has removed.
        if self.compare_clusters(Mode::Dry)?.1.has_shorter_copy {
            let why = "the retention of the new cluster has already removed old messages that the \
                       old cluster still holds; `tidegate topics` shows each topic's limits";
            summary.warnings.push(why.to_owned());
        }
        Ok(())
    }

    fn compare_clusters(
        &mut self,
        mode: Mode<'_>,
    ) -> Result<(CutoverReadiness, Report), CommandFailure> {
        self.watchdog.note_progress();
        let saved = self.selected_entries()?;
        self.preview.compare(self.config, &mut self.connections, &saved, mode)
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

    /// Undoes the cutover if the old cluster has messages or consumer offsets that it has not
    /// moved, and returns whether it did. Fails if it is too late for that.
    fn reopen_for_news(
        &mut self,
        offsets: Report,
        differences: &CutoverReadiness,
    ) -> Result<bool, CommandFailure> {
        let now = copy::take_inventory(self.config, &mut self.connections)?;
        let behind = now.behind(&now).filter(|(_, log)| log.has_messages || log.position.is_none());
        let mut late = Vec::from_iter(behind.map(|((topic, id), log)| {
            format!("{topic} partition {id} from offset {}", log.position.unwrap_or(0))
        }));
        let groups = offsets.groups.into_iter().filter(|it| !it.moves.is_empty());
        late.extend(groups.map(|group| format!("the offsets of {}", group.name())));
        if late.is_empty() {
            return Ok(false);
        }
        let has_traces = differences.obstacles.iter().any(|it| TRACES_OF_USE.contains(&it.kind));
        if has_traces || self.has_client_written()? {
            let why = format!(
                "the finish has not moved this: {}\nThe new cluster has been used since, so \
                 nothing more is copied. In {}, `tidegate tail old STREAM/TOPIC` can save late \
                 messages.",
                few(&late),
                self.request.dir
            );
            return Err((Exit::Findings, why));
        }
        self.request.dir.undo_cutover().map(|()| true)
    }

    /// Whether some partition of the new cluster has messages after its copy.
    fn has_client_written(&mut self) -> Result<bool, CommandFailure> {
        let saved = self.selected_entries()?;
        let written = self.connections.run(async |both| {
            try_side_by_side(&saved, async |(topic, entries)| {
                let copy = both.down.topic(&topic.downstream).await?;
                Ok(copy.iter().flat_map(|it| &it.partitions).any(|row| {
                    let end = entries.get(&row.id).and_then(|it| it.map().downstream(it.position));
                    row.end() > end.unwrap_or(0)
                }))
            })
            .await
        });
        Ok(written.map_err(|error| (Exit::Peer, error.to_string()))?.contains(&true))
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
        self.watchdog.note_progress();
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
            acceptance: Some(&self.preview.acceptance),
            connect: self.request.connect,
        };
        summary.add_cutover(cutover::cut_over(self.config, &request)?)
    }
}
