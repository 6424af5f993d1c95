//! `tidegate failback`: reverses a mirror that was cut over, so that the old primary follows the
//! new one.
//!
//! ```text
//! lock ─▶ rebuild, reversed ─▶ old primary quiet ─▶ positions ─▶ direction, no marker ─▶ unlock
//!         └────────────── the source stays cut over ──────────┘ commit
//! ```
//! The cutover has recorded the direction to take, and the commit is one write. So a command that
//! is repeated, wherever it ended, never reverses the mirror twice.
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

mod deletions;
mod summary;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use self::deletions::{Deletion, DeletionSearch};
use self::summary::{FailbackObstacle, FailbackStage, FailbackSummary, Uncopied};
use super::clusters::with_clusters;
use super::exit::{CommandError, Exit};
use super::rebuild::outcome::RebuildOutcome;
use super::rebuild::tail::Tail;
use super::rebuild::{
    PlannedRebuild, RebuildRequest, check_ends, check_files, check_refused, lookup, peer, source_of,
};
use super::running_source::ConnectToDaemon;
use super::state::local_source::LocalSource;
use super::state::shared_source::EtcdSource;
use super::state::store::{self, CutoverState, StateStore};
use super::tail::export::ExportCommand;
use super::{statedir, verify};
use crate::batch::Direction;
use crate::config::{
    Config, ConfigErrors, MirrorPlan, OnNonemptyDestination, TopicPlan, direction,
};
use crate::iggy_client::admin::{ClusterAdmin, try_side_by_side};
use crate::statefile::control::ControlState;
use crate::statefile::inspect::newest_feeds;
use crate::statefile::{StateFiles, names};
use crate::time::UnixMicros;

/// How long the member on this machine may take to learn the direction, and between two looks.
const MEMBER_LIMIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Which mirror to reverse. The fields are the flags of `tidegate failback`.
pub(crate) struct FailbackRequest<'a> {
    pub config: PathBuf,
    pub source: String,
    pub dry_run: bool,
    pub force: bool,
    pub restore_deleted: bool,
    pub quiet_period: Duration,
    /// No progress is shown.
    pub is_quiet: bool,
    pub connect: ConnectToDaemon<'a>,
}

/// Reverses the mirror. Any failure but a refused configuration is part of the summary, which
/// also says how far the command came.
pub(crate) fn fail_back(args: &FailbackRequest<'_>) -> Result<FailbackSummary, ConfigErrors> {
    let mut summary = FailbackSummary::new(&args.source, args.dry_run);
    match perform(args, &mut summary) {
        Ok(()) => {}
        Err(CommandError::Config(errors)) => return Err(errors),
        Err(CommandError::Other(exit, why)) => summary.failure = Some((exit, why)),
    }
    Ok(summary)
}

fn perform(args: &FailbackRequest<'_>, summary: &mut FailbackSummary) -> Result<(), CommandError> {
    let key = args.source.as_str();
    // The other sources may already be written for the direction to come.
    let config = load(args, |dir| {
        let standing = CutoverState::read(dir, key, None).map_err(|(_, why)| why)?;
        Ok(standing.failback.or(standing.direction))
    })?;
    verify::exact_mirror(&config, key).map_err(|why| (Exit::Usage, why))?;
    let dir = &config.daemon.state_dir;
    let mut shared = EtcdSource::open(&config, key)?;
    let header = shared.as_ref().and_then(EtcdSource::header);
    let standing = CutoverState::read(dir, key, header)?;
    if !standing.is_cut_over {
        let is_partial = !store::held(dir, key, header)?.is_empty();
        summary.handle_not_cut_over(standing.direction, is_partial);
        return Ok(());
    }
    let current = standing.direction.clone().or_else(|| config.direction(key));
    let wanted = standing.failback.clone().or(current.map(|it| it.reversed()));
    let config = &load(args, |_| Ok(wanted.clone()))?;
    let wanted = config.direction(key).expect("the source is a mirror");
    summary.direction = Some(wanted.clone());
    summary.export = ExportCommand::new(config, &wanted.to);
    require_writable_primary(config, key)?;

    let store = if args.dry_run { None } else { Some(lock(args, config, shared.take())?) };
    let all = match &store {
        Some(store) if CutoverState::read(dir, key, store.header())? != standing => {
            let why = "another command has changed the source meanwhile; run this one again";
            return Err(CommandError::Other(Exit::State, why.to_owned()));
        }
        Some(StateStore::Directory(source)) => source.read()?,
        Some(StateStore::Etcd(source)) => source.files(),
        None => verify::read_state(config, key)?.0,
    };
    let (source, mut decided, control) = compare(args, config, &all, summary)?;
    if standing.failback.is_none() && decided.is_of_this_direction() {
        let why = format!(
            "the saved positions are those of a copy {wanted}, so from and to have been swapped \
             since the cutover; swap them back, and run this command again"
        );
        return Err(CommandError::Other(Exit::Usage, why));
    }
    std::thread::sleep(args.quiet_period);
    summary.obstacles.extend(growth_obstacle(check_ends(config, &source, &decided.outcomes))?);
    let is_accepted = summary.is_accepted(args.force);
    if is_accepted {
        let lost = store.as_ref().and_then(|store| decided.lost(store));
        check_refused(&source, &decided.outcomes, lost.as_deref())?;
        check_stops(&source, &decided.outcomes)?;
    }
    // A dry run reports this last, because its findings are useful without the right to act.
    if args.dry_run {
        let check_local = || LocalSource::check_access(dir, args.connect);
        shared.as_ref().map_or_else(check_local, EtcdSource::check_access)?;
    }
    let Some(mut store) = store.filter(|_| is_accepted) else { return Ok(()) };
    store.begin_failback(key, &wanted)?;
    summary.progress = FailbackStage::Begun;
    decided.save_remnants(key, &control, &mut store)?;
    decided.save(config, &source, &mut store)?;
    store.hold_topics(key, &summary.left_behind)?;
    store.finish_failback(key)?;
    summary.progress = FailbackStage::Done;
    summary.warnings.extend(await_daemon(dir, key, &wanted));
    Ok(())
}

/// Refuses an old primary that cannot be written to, before anything is locked or compared.
fn require_writable_primary(config: &Config, key: &str) -> Result<(), CommandError> {
    let source = verify::exact_mirror(config, key).map_err(|why| (Exit::Usage, why))?;
    with_clusters(config, source, async |clusters| clusters.down.require_writable().await)
        .map_err(|error| peer(error.to_string()))?;
    Ok(())
}

/// A log that still grows is an obstacle that the summary reports, and not an error of the command.
fn growth_obstacle(
    checked: Result<(), CommandError>,
) -> Result<Option<(FailbackObstacle, String)>, CommandError> {
    match checked {
        Err(CommandError::Other(Exit::Findings, why)) => Ok(Some((FailbackObstacle::Grows, why))),
        checked => checked.map(|()| None),
    }
}

/// The configuration, with the source in the direction that `find` gives from `state_dir`.
fn load(
    args: &FailbackRequest<'_>,
    find: impl Fn(&Path) -> Result<Option<Direction>, String>,
) -> Result<Config, CommandError> {
    let find = |dir: &Path, key: &str| match key == args.source {
        true => find(dir),
        false => direction::saved(dir, key),
    };
    Config::load_with(&args.config, true, &find).map_err(CommandError::Config)
}

fn lock<'a>(
    args: &'a FailbackRequest<'_>,
    config: &'a Config,
    shared: Option<EtcdSource<'a>>,
) -> Result<StateStore<'a>, CommandError> {
    let Some(mut source) = shared else {
        let local = LocalSource::lock(config, &args.source, args.connect)?;
        return Ok(StateStore::Directory(Box::new(local)));
    };
    source.require_complete()?;
    source.lock("failback")?;
    source.require_complete()?;
    Ok(StateStore::Etcd(Box::new(source)))
}

/// Does what `state rebuild --accept-tail auto` does before it saves. Also returns the source with
/// every topic listed, and its new control file.
fn compare(
    args: &FailbackRequest<'_>,
    config: &Config,
    all: &StateFiles,
    summary: &mut FailbackSummary,
) -> Result<(MirrorPlan, PlannedRebuild, ControlState), CommandError> {
    let rebuild = RebuildRequest {
        config: args.config.clone(),
        source: args.source.clone(),
        topic: None,
        partition: None,
        accept_tail: vec![Tail::AUTO],
        is_quiet: args.is_quiet,
    };
    let (index, source) = source_of(config, &rebuild)?;
    check_files(&all.of(&source.key), &rebuild)?;
    let found = lookup::discover(config, source).map_err(peer)?;
    // A cutover that was interrupted has left its marks on the copies.
    let saved = newest_feeds(all.of(&source.key).usable());
    let own: BTreeSet<_> = saved.iter().map(|it| (&it.downstream, &it.upstream)).collect();
    let mut source = found.plan;
    let copies = found.copies.into_iter().map(|(topic, _)| topic);
    source.topics.extend(copies.filter(|it| own.contains(&(&it.upstream, &it.downstream))));
    let mut decided =
        PlannedRebuild::new(config, index, &source, all, &rebuild, &Default::default())?;
    let mut uncopied = never_copied(config, &source, &decided.outcomes)?;
    // A refused topic has not been compared.
    let refused = found.refused.iter().filter_map(|it| source.selection.matching(&it.upstream));
    let refused: BTreeSet<_> = refused.map(|it| it.downstream).collect();
    uncopied.retain(|it| !refused.contains(&it.topic));
    let missing = decided.outcomes.iter().filter(|outcome| outcome.is_missing_upstream);
    let missing: Vec<TopicPlan> = missing
        .map(|it| TopicPlan { upstream: it.upstream.clone(), downstream: it.downstream.clone() })
        .collect();
    decided.forget_deleted(&found.deleted);
    decided.forget_deleted(&missing);
    let control = handle_deletions(args, config, all, &source.topics, &mut decided, summary)?;
    summary.handle_outcomes(&decided.outcomes);
    summary.handle_refused(&found.refused);
    summary.uncopied.extend(uncopied);
    summary.handle_missing(&source.from.key, &missing);
    Ok((source, decided, control))
}

/// Reports what the old primary had deleted, and leaves it out of the copy unless it is to be
/// restored. `topics` are all those of the new direction. Returns the new control file.
fn handle_deletions(
    args: &FailbackRequest<'_>,
    config: &Config,
    all: &StateFiles,
    topics: &[TopicPlan],
    decided: &mut PlannedRebuild,
    summary: &mut FailbackSummary,
) -> Result<ControlState, CommandError> {
    let source = verify::exact_mirror(config, &args.source).map_err(|why| (Exit::Usage, why))?;
    let restores = args.restore_deleted || !source.follows_history();
    let control = all.control(&source.key);
    let deletions = with_clusters(config, source, async |clusters| {
        let search = DeletionSearch {
            clusters,
            selection: &source.selection,
            listed: &source.topics,
            topics,
            files: all,
            outcomes: &decided.outcomes,
            control: &control,
            cut_over_at: cutover_time(config, &source.key, all),
            restores,
        };
        search.run().await
    });
    let deletions = deletions.map_err(|error| peer(error.to_string()))?;
    summary.handle_earlier_logs(&decided.outcomes);
    for deletion in &deletions.partitions {
        let is_its = |it: &RebuildOutcome| {
            it.partition == Some(deletion.partition) && it.upstream == deletion.topic
        };
        let detail = deletion.describe(&source.to.key, restores);
        let Some(index) = decided.outcomes.iter().position(is_its) else {
            let Deletion { topic, partition, .. } = deletion;
            summary.warnings.push(format!("{topic} partition {partition}: {detail}"));
            continue;
        };
        decided.outcomes[index].detail = detail;
        if let Some((last, _)) = deletion.last.filter(|_| !restores) {
            decided.start_after(index, last);
        }
    }
    decided.add_entries(deletions.entries);
    summary.handle_deletions(&deletions.partitions, restores);
    Ok(deletions.control)
}

/// When the cutover has written its marker. Elsewhere in a group, the last save stands in for that.
fn cutover_time(config: &Config, key: &str, all: &StateFiles) -> UnixMicros {
    let marker = names::CUTOVER.path(&config.daemon.state_dir, key);
    let marked = std::fs::metadata(marker).and_then(|file| file.modified()).ok();
    let marked = marked.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let marked = marked.and_then(|age| u64::try_from(age.as_micros()).ok());
    let saved = all.of(key).usable().map(|file| file.saved_at).max();
    UnixMicros(marked.or(saved).unwrap_or(0))
}

/// The partitions of the old primary that the old direction selects, and that have no copy.
fn never_copied(
    config: &Config,
    source: &MirrorPlan,
    outcomes: &[RebuildOutcome],
) -> Result<Vec<Uncopied>, CommandError> {
    let mut old = config.clone();
    let key = &*source.key;
    config.direction(key).iter().for_each(|it| old.set_direction(key, &it.reversed()));
    let forward = verify::exact_mirror(&old, key).map_err(peer)?;
    let forward = lookup::with_discovered(&old, forward, None).map_err(peer)?;
    let infos = with_clusters(&old, &forward, async |clusters| {
        try_side_by_side(&forward.topics, async |topic| clusters.up.topic(&topic.upstream).await)
            .await
    });
    let infos = infos.map_err(|error| peer(error.to_string()))?;
    let found = forward.topics.iter().zip(infos).flat_map(|(topic, info)| {
        let name = &topic.upstream;
        let rows = info.iter().flat_map(|info| &info.partitions);
        let shared = || outcomes.iter().filter(|outcome| !outcome.shares_nothing());
        let is_copied = |id| shared().any(|it| it.downstream == *name && it.partition == id);
        let rows = rows.filter(|row| row.messages_count > 0 && !is_copied(Some(row.id)));
        let uncopied = rows.map(|row| Uncopied {
            topic: name.clone(),
            partition: row.id,
            offsets: row.end().saturating_sub(row.messages_count)..row.end(),
        });
        uncopied.collect::<Vec<_>>()
    });
    Ok(found.collect())
}

/// A refused partition stops at its saved entry. Without one under its names it starts as new.
fn check_stops(source: &MirrorPlan, outcomes: &[RebuildOutcome]) -> Result<(), CommandError> {
    let is_new = |it: &&RebuildOutcome| {
        let is_renamed = it.upstream != it.downstream;
        !it.is_missing_upstream && (it.begins_anew() || (it.is_refused() && is_renamed))
    };
    let appends = source.on_nonempty_destination == OnNonemptyDestination::Append;
    let Some(outcome) = outcomes.iter().find(is_new).filter(|_| appends) else { return Ok(()) };
    let why = format!(
        "with on_nonempty_destination = \"append\", {} would be copied again instead of staying \
         stopped; set \"fail\", reload, and run this command again",
        outcome.name()
    );
    Err(CommandError::Other(Exit::Usage, why))
}

/// Waits until the commands that follow on this machine see the direction. Returns a warning.
fn await_daemon(dir: &Path, key: &str, wanted: &Direction) -> Option<String> {
    let started = Instant::now();
    while statedir::holder(dir).is_some() {
        if direction::saved(dir, key).is_ok_and(|saved| saved.as_ref() == Some(wanted)) {
            return None;
        }
        if started.elapsed() > MEMBER_LIMIT {
            return Some(
                "the daemon has not applied the new direction yet; see `tidegate status`"
                    .to_owned(),
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Some("no daemon is running on this state_dir; start one to begin the copy".to_owned())
}
