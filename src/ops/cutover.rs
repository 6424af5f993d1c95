//! `tidegate cutover`: ends a mirror, so that its destination can take over.
//!
//! ```text
//! wait ─▶ pause ─▶ tails ─▶ offsets ─▶ upstream again ─▶ marker ─▶ remove the marks
//!         └─────── a refusal or failure resumes ────────┘ commit
//! ```
//!
//! The last look at upstream follows the pause, so a message that arrives after the wait is either
//! copied or reported. The command can be repeated after any failure. Once the marker file exists,
//! the cutover is final, and a repetition only removes the marks from the copies.
//!
//! A cutover that fails its last checks leaves the consumer offsets synced. With `--force`, a
//! consumer group whose offsets cannot be synced is left as it is.
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

mod destination;
mod group;
pub(crate) mod inventory;
mod mirror;
mod mistyped;
pub(crate) mod summary;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use self::group::GroupMirror;
use self::inventory::UpstreamInventory;
use self::mirror::{LocalMirror, Mirror};
use self::summary::{CutoverObstacle, CutoverSummary, LastOffsetSync, Missing, few};
use self::topics::CutoverScope;
use super::clusters::MirrorConnections;
use super::differences::{Acceptance, ClusterComparison};
use super::exit::{CommandFailure, Exit};
use super::running_source::ConnectToDaemon;
use super::state::shared_source::EtcdSource;
use super::tail::export::ExportCommand;
use super::verify::{self, SavedEntries, VerifyScope, VerifyStart};
use super::{old_copies, readiness, text};
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::control::mirror::offsets::Rules;
use crate::control::mirror::readiness::{Mode, Names};
use crate::daemon::last_seen::LastSeen;
use crate::daemon::left_out::{self, LeftOut};
use crate::iggy_client::admin::{AdminError, AdminErrorCause, ClusterAdmin};
use crate::ingest::iggy::ledger::POSSIBLE_GAP;
use crate::os::clock::wall;
use crate::statefile::{FeedState, StateFiles};

/// The messages at the end of each partition that are compared.
const TAIL_MESSAGES: u64 = 1_000;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// The pause between two inventories, and between two progress lines.
const INVENTORY_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// A copy whose saved positions have not moved for this long stands still.
const STANDSTILL: Duration = Duration::from_secs(5);

/// Which mirror to end. The fields are the flags of `tidegate cutover`.
pub(crate) struct CutoverRequest<'a> {
    pub source: String,
    /// Empty for the whole source.
    pub topic: Vec<String>,
    pub dry_run: bool,
    pub force: bool,
    pub rewind_groups: bool,
    pub keep_group: Vec<String>,
    pub timeout: Option<Duration>,
    pub quiet_period: Duration,
    /// No progress is shown.
    pub is_quiet: bool,
    /// Set if a difference between the clusters is an obstacle unless it is accepted.
    pub acceptance: Option<&'a Acceptance>,
    pub connect: ConnectToDaemon<'a>,
}

/// Copies the topics of the request again, after they were cut over singly.
pub(crate) fn undo(config: &Config, args: &CutoverRequest<'_>) -> Result<(), CommandFailure> {
    verify::exact_mirror(config, &args.source).map_err(|why| (Exit::Usage, why))?;
    let mut mirror = open_mirror(config, args)?;
    if !args.dry_run {
        mirror.check_token()?;
    }
    topics::undo(args, &mut *mirror)
}

/// Ends the mirror. A failure after the first step is part of the summary, which also says how
/// far the command came.
pub(crate) fn cut_over(
    config: &Config,
    args: &CutoverRequest<'_>,
) -> Result<CutoverSummary, CommandFailure> {
    let usage = |why| (Exit::Usage, why);
    let source = verify::exact_mirror(config, &args.source).map_err(usage)?;
    let mut mirror = open_mirror(config, args)?;
    let names = readiness::names(source).without(mirror.held_topics()?.cut_over());
    let CutoverScope { config, mirror, warning } = topics::select(config, source, args, mirror)?;
    let source = verify::exact_mirror(&config, &args.source).map_err(usage)?;
    let mut summary = CutoverSummary {
        from: source.from.key.to_string(),
        to: source.to.key.to_string(),
        is_dry_run: args.dry_run,
        is_forced: args.force,
        export: ExportCommand::new(&config, &source.from.key),
        has_earlier_cutovers: warning.is_some(),
        has_exclusions: args.topic.is_empty() && !source.selection.exclude.is_empty(),
        ..CutoverSummary::default()
    };
    summary.warnings.extend(warning);
    summary.topics.clone_from(&args.topic);
    let (topics, deleted) = Default::default();
    let connections = MirrorConnections::new(&config, source).map_err(peer)?;
    let mut cutover = Cutover {
        args,
        config: &config,
        source,
        names,
        mirror,
        connections,
        topics,
        deleted,
        summary,
    };
    let mut failure = cutover.perform().err();
    // A dry run reports this last, because its findings are useful without the right to act.
    if args.dry_run && failure.is_none() {
        failure = cutover.mirror.check_access().and_then(|()| cutover.mirror.check_token()).err();
    }
    if let Err((_, why)) = cutover.find_stops() {
        cutover.summary.warnings.push(format!("the list of stops may be incomplete: {why}"));
    }
    let sole_nodes = cutover.connections.run(async |both| both.sole_nodes());
    Ok(CutoverSummary { failure, sole_nodes, ..cutover.summary })
}

struct Cutover<'a> {
    args: &'a CutoverRequest<'a>,
    config: &'a Config,
    source: &'a MirrorPlan,
    /// Of the whole source, of which `config` may have only some topics.
    names: Names,
    mirror: Box<dyn Mirror + 'a>,
    connections: MirrorConnections,
    /// Every topic that the state files or an inventory have shown.
    topics: BTreeSet<TopicPlan>,
    /// Those of them that a pattern had matched, and that upstream has deleted.
    deleted: BTreeSet<TopicPlan>,
    summary: CutoverSummary,
}

impl Cutover<'_> {
    fn perform(&mut self) -> Result<(), CommandFailure> {
        if self.mirror.is_cut_over()? {
            self.summary.is_cut_over = true;
            let what = if self.args.topic.is_empty() { "the source" } else { "each topic" };
            self.summary.warnings.push(format!("{what} was cut over before"));
            self.take_inventory()?;
            let unread = std::mem::take(&mut self.summary.obstacles).into_values();
            self.summary.warnings.extend(unread.map(|(_, why)| why));
            return self.finish();
        }
        if !self.args.dry_run {
            self.mirror.check_token()?;
        }
        let first = self.wait()?;
        if self.args.dry_run {
            self.check(first.as_ref())?;
            return self.finish();
        }
        if self.summary.is_refused() {
            // Without upstream, this is the operator's basis for --force.
            return if first.is_none() { self.check(None) } else { Ok(()) };
        }
        if first.is_none() {
            self.drain_remaining_nodes()?;
        }
        let is_whole = self.args.topic.is_empty();
        let was_paused = is_whole && self.mirror.is_paused()?;
        let stopped = self.stop(first.as_ref());
        if self.summary.is_cut_over {
            return self.finish();
        }
        let resumed = if was_paused { Ok(()) } else { self.mirror.resume() };
        if was_paused || resumed.is_err() {
            let cause = resumed.err().map(|(_, why)| format!(" ({why})")).unwrap_or_default();
            self.summary.warnings.push(match is_whole {
                true => format!("the source may be paused{cause}; `tidegate resume` continues it"),
                false => format!("the topics may be paused{cause}; --undo continues them"),
            });
        }
        stopped
    }

    fn stop(&mut self, first: Option<&UpstreamInventory>) -> Result<(), CommandFailure> {
        self.mirror.pause()?;
        self.check(first)?;
        if !self.summary.is_refused() {
            // The marks can be removed only if the destination answers.
            self.count_marked().map_err(peer)?;
            self.mark_deleted_copies()?;
            let failback = self.config.direction(&self.source.key).map(|it| it.reversed());
            self.record_stranded()?;
            self.mirror.stop_for_good(failback.as_ref())?;
            self.summary.is_cut_over = true;
        }
        Ok(())
    }

    /// Records the messages that `--force` leaves behind as losses. The backlog of a deleted topic
    /// is one already.
    fn record_stranded(&mut self) -> Result<(), CommandFailure> {
        if !self.args.force || self.summary.missing.is_empty() {
            return Ok(());
        }
        let (_, saved) = self.read_state()?;
        let is_gap = |missing: &Missing| {
            saved.values().flat_map(BTreeMap::values).any(|entry| {
                (&entry.upstream, entry.partition) == (&missing.topic, missing.partition)
                    && entry.gaps.last().is_some_and(|gap| Some(gap.first) == missing.from)
            })
        };
        let stranded = self.summary.missing.iter().filter(|missing| !is_gap(missing));
        let losses: Vec<_> =
            stranded.filter_map(|missing| missing.loss(&self.source.from.key, wall())).collect();
        if losses.is_empty() { Ok(()) } else { self.mirror.record_losses(&losses) }
    }

    /// The deleted topics whose copies keep a mark, each with its creation time if that is saved.
    ///
    /// The mark tells a failback that the topic was deleted before the cutover. Nothing else does
    /// so for a copy without positions, so that keeps its mark under every policy.
    fn staying_marks(&mut self) -> Result<Vec<(TopicPlan, Option<u64>)>, CommandFailure> {
        if self.deleted.is_empty() {
            return Ok(Vec::new());
        }
        let (_, saved) = self.read_state()?;
        let staying = self.deleted.iter().filter_map(|topic| {
            let entry = saved.get(topic).and_then(|entries| entries.values().next());
            let stays = self.source.follows_history() || entry.is_none();
            stays.then(|| (topic.clone(), entry.map(|it| it.upstream_created_at)))
        });
        Ok(staying.collect())
    }

    /// Adds the marks that must stay, if the mirror has left its copies unmarked.
    fn mark_deleted_copies(&mut self) -> Result<(), CommandFailure> {
        if self.source.mark_copies {
            return Ok(());
        }
        let topics = self.staying_marks()?;
        let added =
            self.connections.run(async |both| destination::add_marks(&both.down, &topics).await);
        added.map_err(peer)
    }

    fn finish(&mut self) -> Result<(), CommandFailure> {
        let copies = self.deleted.iter().map(|topic| &topic.downstream).collect();
        let kept =
            self.connections.run(async |both| old_copies::describe(&both.down, copies).await);
        self.summary.warnings.extend(kept);
        for (topic, _) in self.staying_marks()? {
            self.topics.remove(&topic);
        }
        let marked = match self.args.dry_run {
            true => self.count_marked(),
            false => {
                // The daemon finds the marker at this command, and no longer adds marks.
                self.mirror.pause()?;
                // The source's marker now covers every topic, and a failback must return them all.
                if self.args.topic.is_empty() && !self.mirror.held_topics()?.is_empty() {
                    self.mirror.hold_topics(&Default::default())?;
                }
                let topics = &self.topics;
                self.connections
                    .run(async |both| destination::remove_marks(&both.down, topics).await)
            }
        };
        self.summary.marked = Some(marked.map_err(peer)?);
        Ok(())
    }

    fn count_marked(&mut self) -> Result<usize, AdminError> {
        let topics = &self.topics;
        self.connections.run(async |both| destination::count_marked(&both.down, topics).await)
    }

    /// Records the stops, also of partitions that are not behind, any gaps, the loss, and the
    /// offsets of the copies.
    fn find_stops(&mut self) -> Result<(), CommandFailure> {
        let (files, saved) = self.read_state()?;
        let entries: Vec<_> = saved.into_values().flat_map(BTreeMap::into_values).collect();
        let control = files.control(&self.source.key).without_superseded(&entries);
        self.summary.stops.add_saved(control, &self.topics);
        let status = self.mirror.status()?.unwrap_or_default();
        self.summary.stops.add_shown(&status);
        // The daemon measures the loss only for the whole source.
        if self.args.dry_run && self.args.topic.is_empty() && !self.summary.is_cut_over {
            let loss = serde_json::from_value(status["totals"].clone());
            self.summary.failover_loss = Some(loss.unwrap_or_default());
        }
        // A running daemon may know of a gap that it has not saved yet.
        let is_suspected = |loss: &serde_json::Value| loss["reason"] == POSSIBLE_GAP;
        self.summary.is_gapless = status["totals"]["gaps"].as_u64().unwrap_or(0) == 0
            && !status["losses"].as_array().into_iter().flatten().any(is_suspected)
            && entries.iter().all(|entry| entry.counters.gaps == 0 && entry.gaps.is_empty());
        self.summary.copies = entries;
        Ok(())
    }

    /// The source with every topic listed that can be compared.
    fn plan(&self) -> MirrorPlan {
        MirrorPlan {
            topics: self.topics.difference(&self.deleted).cloned().collect(),
            ..self.source.clone()
        }
    }

    fn read_state(&mut self) -> Result<(StateFiles, SavedEntries), CommandFailure> {
        let (files, mut saved) = verify::read_state(self.config, &self.source.key)?;
        self.topics.extend(super::topics::saved(self.config, self.source, &files).topics);
        saved.retain(|topic, _| self.topics.contains(topic));
        Ok((files, saved))
    }

    /// Records what is missing. `None` if upstream cannot be read.
    fn take_inventory(&mut self) -> Result<Option<UpstreamInventory>, CommandFailure> {
        let (files, saved) = self.read_state()?;
        let now = wall();
        let control = files.control(&self.source.key);
        let retired = self.topics.iter().filter(|it| control.retired_at(&it.upstream).is_some());
        self.deleted = retired.cloned().collect();
        let Cutover { config, source, .. } = *self;
        let mirror = &self.mirror;
        let inventory = self.connections.run(async |both| {
            both.up.expire_view();
            let inventory = UpstreamInventory::read(config, source, both, &saved, &files).await;
            both.confirm_upstream(|| mirror.status().ok().flatten()).and(inventory)
        });
        match inventory {
            Ok(inventory) => {
                self.deleted.extend(inventory.deleted.iter().cloned());
                self.deleted.retain(|topic| !inventory.topics.contains(topic));
                self.topics.extend(inventory.topics.iter().cloned());
                self.summary.missing = Missing::of_inventory(&inventory);
                let refused = inventory.refused.iter().map(|refusal| {
                    LeftOut::new(Some(&refusal.upstream), refusal.reason.code, &refusal.why)
                });
                self.summary.left_out = refused.collect();
                self.summary.upstream_seen_at = Some(text::utc(now.0));
                Ok(Some(inventory))
            }
            Err(error) => {
                let mut why = format!("{} cannot be read: {error}", source.from.key);
                // Healthy nodes refuse logins while they elect a leader.
                if matches!(error.cause, AdminErrorCause::NoMajority(_)) && !self.args.force {
                    why.push_str("; if a leader has just failed, try again after the election");
                }
                self.summary
                    .obstacles
                    .insert(CutoverObstacle::UpstreamUnreachable, (Exit::Peer, why));
                Ok(None)
            }
        }
    }

    fn read_remaining_nodes(&mut self) -> Result<Option<UpstreamInventory>, CommandFailure> {
        let (files, saved) = self.read_state()?;
        let Cutover { config, source, .. } = *self;
        Ok(self.connections.run(async |both| {
            UpstreamInventory::read_remaining_nodes(config, source, both, &saved, &files).await
        }))
    }

    /// Lets the mirror copy what a minority of upstream's nodes still has. Those nodes may not
    /// serve the daemon, so the wait ends when the copy stands still.
    fn drain_remaining_nodes(&mut self) -> Result<(), CommandFailure> {
        let timeout = self.args.timeout.unwrap_or(DEFAULT_TIMEOUT);
        let started = Instant::now();
        let mut copied = 0;
        let mut moved_at = started;
        while let Some(now) = self.read_remaining_nodes()? {
            if now.sum_of_positions() > copied {
                copied = now.sum_of_positions();
                moved_at = Instant::now();
            }
            let is_late = started.elapsed() >= timeout || moved_at.elapsed() >= STANDSTILL;
            if is_late || now.behind(&now).next().is_none() || self.blocker(&now)?.is_some() {
                break;
            }
            std::thread::sleep(INVENTORY_INTERVAL);
        }
        Ok(())
    }

    /// Waits until the copy has everything of the first inventory, and returns that inventory.
    fn wait(&mut self) -> Result<Option<UpstreamInventory>, CommandFailure> {
        let CutoverRequest { mut quiet_period, timeout, dry_run, force, is_quiet, .. } = *self.args;
        let timeout = timeout.unwrap_or(if dry_run { Duration::ZERO } else { DEFAULT_TIMEOUT });
        let Some(first) = self.take_inventory()? else { return Ok(None) };
        let topics = &self.topics;
        let kept = &self.args.keep_group;
        self.connections
            .run(async |both| mistyped::groups(both, self.source, topics, kept).await)?;
        let started = Instant::now();
        let mut reported = Duration::ZERO;
        let mut leader = first.leader.clone();
        loop {
            std::thread::sleep(match quiet_period.checked_sub(started.elapsed()) {
                // An inventory that began shortly before the period ends would delay the decisive
                // one.
                Some(rest) if rest < 2 * INVENTORY_INTERVAL => rest,
                _ => INVENTORY_INTERVAL,
            });
            let elapsed = started.elapsed();
            let Some(now) = self.take_inventory()? else { return Ok(None) };
            if now.leader != leader && elapsed < timeout {
                // No producer can write during an election, so the silence so far proves nothing.
                quiet_period = started.elapsed() + self.args.quiet_period;
                leader.clone_from(&now.leader);
            }
            let behind = now.behind(&first).count();
            let blocker = self.blocker(&now)?;
            let is_over = behind == 0 || blocker.is_some() || elapsed >= timeout;
            let has_grown = !now.growth_since(&first).is_empty();
            if (has_grown && !force) || (is_over && elapsed >= quiet_period) {
                self.assess(&first, &now)?;
                return Ok(Some(first));
            }
            if !is_quiet && behind > 0 && elapsed >= reported + PROGRESS_INTERVAL {
                reported = elapsed;
                text::complain(&format!("{}: waiting for {behind} partitions", self.source.key));
            }
        }
    }

    /// Why the partitions that are behind will not all catch up, and what to do.
    fn blocker(&mut self, now: &UpstreamInventory) -> Result<Option<String>, CommandFailure> {
        let is_paused = self.mirror.is_paused()?;
        if !self.mirror.has_daemon() {
            return Ok(Some("no daemon runs, so start it".to_owned()));
        }
        let (files, saved) = self.read_state()?;
        let entries: Vec<_> = saved.into_values().flat_map(BTreeMap::into_values).collect();
        let stops = files.control(&self.source.key).without_superseded(&entries).stops;
        let stop = stops.iter().find(|(((upstream, _), partition), _)| {
            now.behind(now).any(|((topic, id), _)| {
                topic == upstream && partition.is_none_or(|partition| partition == *id)
            })
        });
        Ok(match stop {
            Some((((topic, _), _), stop)) => {
                Some(format!("{topic} has stopped with {}; see `tidegate status`", stop.reason))
            }
            None => is_paused.then(|| "the source is paused; run `tidegate resume`".into()),
        })
    }

    /// Records the obstacles that an inventory shows.
    fn assess(
        &mut self,
        first: &UpstreamInventory,
        now: &UpstreamInventory,
    ) -> Result<(), CommandFailure> {
        let behind = now.behind(first).map(|((topic, id), _)| format!("{topic} partition {id}"));
        let grown = now.growth_since(first);
        let behind = behind.collect::<Vec<_>>();
        let cause = self.blocker(now)?.unwrap_or("wait longer with --timeout".to_owned());
        let refused: Vec<_> = now.refused.iter().map(verify::refusal_text).collect();
        let from = &self.source.from.key;
        let grows = format!("{from} still gets messages");
        let lacks = format!("include names what {from} does not have");
        let correct = "correct or remove those entries, and reload";
        for (obstacle, names, seen, fix) in [
            (CutoverObstacle::UpstreamGrows, &grown, grows.as_str(), "stop its producers"),
            (CutoverObstacle::Behind, &behind, "the copy is behind", cause.as_str()),
            (
                CutoverObstacle::TopicsRefused,
                &refused,
                "topics are left out",
                "exclude or fix them",
            ),
            (CutoverObstacle::TopicsMissing, &now.unmatched, lacks.as_str(), correct),
        ] {
            self.summary.obstacles.remove(&obstacle);
            if !names.is_empty() {
                let why = format!("{seen} ({}): {fix}", few(names));
                self.summary.obstacles.insert(obstacle, (Exit::Findings, why));
            }
        }
        Ok(())
    }

    /// The checks of a source at rest. `first` is `None` if upstream cannot be read.
    fn check(&mut self, first: Option<&UpstreamInventory>) -> Result<(), CommandFailure> {
        let (files, saved) = self.read_state()?;
        let plan = self.plan();
        let scope = VerifyScope { start: VerifyStart::Tail(TAIL_MESSAGES), share: 1.0 };
        let config = self.config;
        let tails = self.connections.run(async |both| match first {
            Some(_) => verify::compare(config, &plan, both, saved.clone(), scope).await,
            None => destination::compare_last(&both.down, &plan, &saved).await,
        });
        if tails.exit() != Exit::Ok {
            let why = "the tails differ or cannot be compared".to_owned();
            self.summary.obstacles.insert(CutoverObstacle::Tails, (tails.exit(), why));
        }
        self.summary.tails = Some(tails);
        let Some(first) = first else { return self.recall(&files) };
        if self.args.dry_run || !self.summary.is_refused() {
            // A topic that upstream has deleted or recreated has no offsets to translate.
            let entries = saved.values().flat_map(BTreeMap::values).filter(|entry| {
                let found = first.partitions.get(&(entry.upstream.clone(), entry.partition));
                found.is_some_and(|it| it.created_at == entry.upstream_created_at)
            });
            let is_dry = self.args.dry_run;
            let rewinds = self.args.rewind_groups;
            let rules =
                Rules { is_dry, rewinds, kept: self.args.keep_group.clone(), ..Rules::default() };
            let comparison = ClusterComparison {
                config,
                source: self.source,
                names: &self.names,
                topics: &plan.topics,
                entries: entries.collect(),
            };
            let mode = if is_dry { Mode::Dry } else { Mode::Apply(&|| true) };
            let (readiness, offsets) =
                self.connections.run(async |both| comparison.run(both, rules, mode).await);
            self.summary.readiness = match self.args.acceptance {
                Some(acceptance) => acceptance.judge(readiness),
                None => readiness,
            };
            self.summary.offsets = Some(LastOffsetSync(offsets));
        }
        match self.take_inventory()? {
            Some(last) => self.assess(first, &last),
            None => self.add_remaining_nodes(),
        }
    }

    /// Records what is missing of the messages that a minority of upstream's nodes still shows.
    fn add_remaining_nodes(&mut self) -> Result<(), CommandFailure> {
        let Some(remaining) = self.read_remaining_nodes()? else { return Ok(()) };
        Missing::add_lower_bounds(&mut self.summary.missing, &remaining);
        let from = &self.source.from.key;
        self.summary.warnings.push(format!(
            "the listed loss is a lower bound, because {from} may have more than its remaining \
             nodes show"
        ));
        Ok(())
    }

    /// Records what the daemon and the state files still know of an upstream that is gone.
    fn recall(&mut self, files: &StateFiles) -> Result<(), CommandFailure> {
        let mut status = self.mirror.status()?.unwrap_or_default();
        let saved = self.read_state()?.1;
        let entries: Vec<_> = saved.values().flat_map(BTreeMap::values).collect();
        let shown = LeftOut::of_status(&status);
        LastSeen::complete(&mut status, &self.config.daemon.state_dir, self.source, &entries);
        let copied: BTreeSet<_> = self.topics.iter().map(|topic| &topic.upstream).collect();
        mirror::keep_topics(&mut status, |name| {
            self.args.topic.is_empty() || copied.contains(name)
        });
        let seen_at = status["totals"]["lag_as_of"].as_str().map(str::to_owned);
        let own = files.usable().filter(|file| file.source == self.source.key);
        let saved_at = own.map(|file| file.saved_at).max().map_or("never".to_owned(), text::utc);
        if seen_at.is_some() || self.summary.upstream_seen_at.is_none() {
            self.summary.missing = Missing::of_status(&status);
            self.summary.upstream_seen_at = seen_at;
        }
        self.find_stops()?;
        self.add_remaining_nodes()?;
        self.summary.stops.add_replaced_logs(&mut self.summary.missing, &entries);
        self.recall_left_out(shown, &entries);
        self.summary.warnings.push(match &self.summary.upstream_seen_at {
            Some(at) => {
                let from = &self.source.from.key;
                format!("whether {from} received messages or topics after {at} is unknown")
            }
            None => format!(
                "how much is missing is unknown, because no running daemon has seen every end \
                 offset on {}; the positions were last saved {saved_at}",
                self.source.from.key
            ),
        });
        self.summary.warnings.push(summary::last_sync(&status));
        self.summary.warnings.extend(summary::last_readiness(&status));
        if self.args.rewind_groups {
            let from = &self.source.from.key;
            let to = &self.source.to.key;
            let why = format!("no group is rewound without {from}; set their offsets on {to}");
            self.summary.warnings.push(why);
        }
        Ok(())
    }

    /// Records what the mirror has never begun to copy. `shown` is what a running daemon knows.
    fn recall_left_out(&mut self, shown: Vec<LeftOut>, entries: &[&FeedState]) {
        let all = &mut self.summary.left_out;
        left_out::merge(all, shown);
        left_out::merge(all, LastSeen::left_out(&self.config.daemon.state_dir, self.source));
        let begun: BTreeSet<_> = entries.iter().map(|entry| &entry.upstream).collect();
        let topics: BTreeSet<_> = self.topics.iter().map(|topic| &topic.upstream).collect();
        let not_begun = topics.difference(&begun).map(|&topic| {
            LeftOut::new(Some(topic), "not_started", "no position in this topic is saved")
        });
        left_out::merge(all, not_begun);
        if !self.args.topic.is_empty() {
            all.retain(|entry| entry.topic().is_some_and(|topic| topics.contains(&topic)));
        }
        let mut starts = entries.iter().filter_map(|entry| entry.deltas.first());
        self.summary.starts_late = starts.any(|start| start.from_upstream > 0);
    }
}

fn peer(error: AdminError) -> CommandFailure {
    (Exit::Peer, error.to_string())
}

/// Opens the source where its state is: in the etcd of its group, or on this machine. A real run
/// that cannot write its state fails here, before it waits for anything.
fn open_mirror<'a>(
    config: &'a Config,
    args: &'a CutoverRequest<'_>,
) -> Result<Box<dyn Mirror + 'a>, CommandFailure> {
    let mirror: Box<dyn Mirror + 'a> = match EtcdSource::open(config, &args.source)? {
        Some(source) => Box::new(GroupMirror::open(source, &config.daemon.state_dir)?),
        None => {
            let local = LocalMirror::open(config, args)?;
            if config.coordination.is_some() && local.has_daemon() {
                let why = "the group has not started the source yet; see `tidegate status`";
                return Err((Exit::Findings, format!("{why}, and try again")));
            }
            Box::new(local)
        }
    };
    if !args.dry_run {
        mirror.check_access()?;
    }
    Ok(mirror)
}
