//! `tidegate state reset`: makes a source, a topic or a partition start as new.
//!
//! Nothing is deleted. State files are renamed or rewritten, and records in etcd are copied to
//! `state_dir` first. Each record is removed by one write, so repeating an interrupted command
//! finishes the job. A little of each position stays behind; see [`forgotten`].

use std::path::Path;

use super::forget::{self, EntrySelection, RemovedEntry};
use super::local_source::LocalSource;
use super::records::{keep_copy, remember};
use super::saved::SavedState;
use super::shared_source::EtcdSource;
use super::{SetAside, check_source, control, forgotten, load, set_aside, store};
use crate::batch::Direction;
use crate::config::Config;
use crate::coordination::store::Write;
use crate::coordination::{Header, Key, Unit};
use crate::ops::exit::{CommandError, Exit};
use crate::ops::operator::Operator;
use crate::ops::running_source::ConnectToDaemon;
use crate::ops::statedir;
use crate::os::clock::wall;
use crate::state_dir::create_marker;
use crate::state_dir::spool::list_spool_files;
use crate::statefile::control::{ControlState, FactKind};
use crate::statefile::inspect::{FoundFile, TopicReport, report as merge};
use crate::statefile::routed::RESET_SHARD;
use crate::statefile::{StateFiles, names};

/// Which positions to forget.
pub(crate) struct ResetRequest<'a> {
    /// The configuration file.
    pub config: &'a Path,
    pub source: String,
    /// `None` for the whole source.
    pub selection: Option<EntrySelection<'a>>,
    pub operator: &'a dyn Operator,
    pub connect: ConnectToDaemon<'a>,
}

/// What a reset has done.
pub(crate) enum ResetOutcome<'a> {
    /// The source had no saved state.
    NothingSaved,
    /// The whole source was reset. `next_start` says where it will begin.
    Source { aside: SetAside, next_start: &'static str },
    /// One topic or partition was reset.
    Part { selection: EntrySelection<'a>, removed: Vec<RemovedEntry> },
}

pub(crate) fn reset<'a>(args: &ResetRequest<'a>) -> Result<ResetOutcome<'a>, CommandError> {
    let mut plan = load(args.config)?;
    let spool_files = list_spool_files(&plan.daemon.state_dir).unwrap_or_default();
    if spool_files.iter().any(|(source, _)| *source == args.source) {
        args.operator.inform(&format!(
            "{}: a reset keeps the spool, because the broker no longer has its messages",
            args.source
        ));
    }
    let written = match args.selection {
        Some(_) => None,
        None => store::written_direction(args.config, &plan, &args.source)?,
    };
    written.iter().for_each(|direction| plan.set_direction(&args.source, direction));
    if let Some(source) = EtcdSource::open(&plan, &args.source)? {
        return reset_shared(args, &plan, source, written);
    }
    let local = LocalSource::lock(&plan, &args.source, args.connect)?;
    let dir = local.dir;
    let saved = SavedState { files: local.read()?, ..SavedState::default() };
    check_source(&plan, &saved, &args.source)?;
    let files = saved.files.of(&args.source);
    if let Some(selection) = args.selection {
        return reset_some(args, &plan, dir, &files, selection);
    }
    let has_control = !files.control(&args.source).has_only_forgotten_positions();
    let record = forgotten::record_file(&plan, &files, &args.source);
    let mut obsolete = files.to_vec();
    obsolete.retain(|file| record.is_none() || file.shard != RESET_SHARD);
    if !obsolete.is_empty() || has_control {
        let mut lines: Vec<String> = obsolete.iter().map(|file| file.file.clone()).collect();
        let source = &args.source;
        let count = obsolete.len();
        lines.push(next_start(&plan, &files, source).to_owned());
        let question = format!("Forget the positions of {source:?}, {count} file(s)?");
        args.operator.confirm(&question, &lines)?;
    }
    end_import(args, &plan)?;
    written.map_or(Ok(()), |direction| store::set_direction(dir, &args.source, &direction))?;
    record.map_or(Ok(()), |record| forgotten::write(dir, record))?;
    let write_control = |state| write_control(args, &plan, dir, &files, state);
    write_control(files.control(&args.source))?;
    let moved = set_aside(&obsolete).map_err(|(path, error)| {
        let message = format!("setting {path} aside failed: {error}; nothing after it was touched");
        CommandError::Other(Exit::State, message)
    })?;
    write_control(ControlState::default())?;
    if moved.is_empty() && !has_control {
        return Ok(ResetOutcome::NothingSaved);
    }
    Ok(ResetOutcome::Source { aside: moved, next_start: next_start(&plan, &files, &args.source) })
}

/// Writes `state` to the control file, with what a reset leaves there of the positions in `files`.
fn write_control(
    args: &ResetRequest<'_>,
    plan: &Config,
    dir: &Path,
    files: &StateFiles,
    state: ControlState,
) -> Result<(), CommandError> {
    let state = control::remembering(state, plan, files, &args.source);
    let state = forgotten::with_positions(state, plan, files, &args.source, args.selection);
    control::write(dir, files, &args.source, &state)
        .map_err(|message| CommandError::Other(Exit::State, message))
}

/// Keeps the next start from taking the position in `import_state` for the one that is reset.
pub(super) fn end_import(args: &ResetRequest<'_>, plan: &Config) -> Result<(), CommandError> {
    let source = args.source.as_str();
    let dir = &plan.daemon.state_dir;
    let Some(path) = plan.imports().remove(source) else { return Ok(()) };
    let marker = names::IMPORTED.path(dir, source);
    create_marker(&marker).map_err(|error| {
        CommandError::Other(
            Exit::State,
            format!("writing to {dir:?} failed: {error}; nothing was reset"),
        )
    })?;
    args.operator
        .inform(&format!("{source}: {path:?} is not imported unless {marker:?} is removed"));
    Ok(())
}

/// What a source does at its next start without the positions in `files`.
fn next_start(plan: &Config, files: &StateFiles, source: &str) -> &'static str {
    let routed = plan.routed.iter().find(|it| *it.delivery.key == *source);
    // Without a position, only the configuration tells the kind.
    let is_capture = routed.filter(|_| files.is_new(source)).map(|it| it.capture().is_some());
    let opaque = files.newest_opaque(source);
    if opaque.iter().any(|(_, it)| it.checkpoint.is_of_source()) || is_capture == Some(false) {
        return "the next start begins as the first one did, so messages may be sent again; unread \
            ones are skipped if initial_offset is \"latest\" or \"now\", which records a gap";
    }
    if files.usable().any(|state| !state.captures.is_empty()) || is_capture == Some(true) {
        return "the next start begins where the replication slot was confirmed, or creates a new \
            slot and begins there; earlier changes are not captured, and those after the saved \
            position are recorded as a gap";
    }
    "the next start begins at initial_offset, or at the first message if from and to were swapped; \
     a destination that has messages already is handled by on_nonempty_destination"
}

/// Resets one topic or partition of a source.
fn reset_some<'a>(
    args: &ResetRequest<'a>,
    plan: &Config,
    dir: &Path,
    files: &StateFiles,
    selection: EntrySelection<'a>,
) -> Result<ResetOutcome<'a>, CommandError> {
    let state_stop = |message| CommandError::Other(Exit::State, message);
    let rewrite = forget::plan(files, selection, wall().0).map_err(state_stop)?;
    let before = control::current(files, &args.source);
    let kept = control::without(before.clone(), selection);
    if rewrite.removed.is_empty() && kept == before {
        return Err(CommandError::Other(Exit::Usage, nothing_matches(args, files, selection)));
    }
    let lines: Vec<String> = rewrite.removed.iter().map(removed_text).collect();
    let question = format!("Forget the positions of {} of {:?}?", selection.text(), args.source);
    args.operator.confirm(&question, &lines)?;
    end_import(args, plan)?;
    write_control(args, plan, dir, files, files.control(&args.source))?;
    forget::write(dir, &rewrite.states).map_err(state_stop)?;
    write_control(args, plan, dir, files, kept)?;
    Ok(ResetOutcome::Part { selection, removed: rewrite.removed })
}

fn nothing_matches(
    args: &ResetRequest<'_>,
    files: &[FoundFile],
    selection: EntrySelection<'_>,
) -> String {
    let merged = merge(files);
    let feeds = merged.sources.iter().flat_map(|source| &source.feeds);
    let mut known: Vec<String> = feeds
        .map(|feed| {
            let TopicReport { stream, topic } = &feed.upstream;
            format!("{stream}/{topic} partition {}", feed.partition)
        })
        .collect();
    known.dedup();
    let known = if known.is_empty() { "nothing".to_owned() } else { known.join(", ") };
    format!(
        "no position of {} is saved for source {:?}; saved are: {known}; nothing was changed",
        selection.text(),
        args.source
    )
}

pub(crate) fn removed_text(removed: &RemovedEntry) -> String {
    let RemovedEntry { file, upstream, partition, position, .. } = removed;
    format!("{upstream} partition {partition}, position {position}, from {file}")
}

/// The members run until the operator has confirmed.
fn reset_shared<'a>(
    args: &ResetRequest<'a>,
    plan: &Config,
    mut source: EtcdSource<'_>,
    direction: Option<Direction>,
) -> Result<ResetOutcome<'a>, CommandError> {
    let dir = &plan.daemon.state_dir;
    statedir::check_directory(dir)?;
    statedir::probe_writable(dir)?;
    if let Some(selection) = args.selection {
        return reset_some_shared(args, plan, source, selection);
    }
    let count = source.view.records_of(&source.key).count();
    let question = format!("Forget the positions of {:?}, {count} key(s) in etcd?", args.source);
    args.operator
        .confirm(&question, &[next_start(plan, &source.files(), &args.source).to_owned()])?;
    source.lock("state reset")?;
    if direction.is_some() {
        source.set_header(|header| Some(Header { direction: direction.clone(), ..header }))?;
    }
    let files = source.files();
    let mut units: Vec<Unit> = source.view.records_of(&source.key).map(|it| it.0.clone()).collect();
    let aside = keep_copy(dir, &source, &units)?;
    end_import(args, plan)?;
    remember(plan, &mut source)?;
    let kept = forgotten::write_shared(plan, &mut source, None)?;
    let is_destination =
        |unit: &Unit| unit.fact_key().is_some_and(|it| it.kind == FactKind::FormerDestination);
    units.retain(|unit| !is_destination(unit) && !kept.contains(unit));
    delete(&mut source, units)?;
    Ok(ResetOutcome::Source { aside, next_start: next_start(plan, &files, &args.source) })
}

fn reset_some_shared<'a>(
    args: &ResetRequest<'a>,
    plan: &Config,
    mut source: EtcdSource<'_>,
    selection: EntrySelection<'a>,
) -> Result<ResetOutcome<'a>, CommandError> {
    source.require_complete()?;
    let units = selected(&source, selection);
    if units.iter().all(|unit| unit.partition.is_none() && selection.partition.is_some()) {
        return Err(CommandError::Other(
            Exit::Usage,
            nothing_matches(args, &source.files(), selection),
        ));
    }
    let keys: Vec<String> = units.into_iter().map(|it| source.name(&Key::State(it))).collect();
    let question = format!("Forget the positions of {} of {:?}?", selection.text(), args.source);
    args.operator.confirm(&question, &keys)?;
    source.lock("state reset")?;
    source.require_complete()?;
    // A record that cannot be read holds nothing of another unit.
    let files = source.files();
    let usable: Vec<FoundFile> = files.iter().filter(|it| it.state.is_ok()).cloned().collect();
    let rewrite = forget::plan(&usable, selection, 0).map_err(|why| (Exit::State, why))?;
    let units = selected(&source, selection);
    let aside = keep_copy(&plan.daemon.state_dir, &source, &units)?;
    end_import(args, plan)?;
    remember(plan, &mut source)?;
    forgotten::write_shared(plan, &mut source, Some(selection))?;
    delete(&mut source, units)?;
    aside.iter().for_each(|(_, to)| args.operator.inform(&format!("kept a copy in {to}")));
    Ok(ResetOutcome::Part { selection, removed: rewrite.removed })
}

/// The record of a topic goes with that of any partition, because it holds the topic's start.
fn selected(source: &EtcdSource<'_>, selection: EntrySelection<'_>) -> Vec<Unit> {
    let covers = |unit: &&Unit| {
        unit.topic.as_ref().is_some_and(|(upstream, _)| selection.names(upstream))
            && selection.partition.zip(unit.partition).is_none_or(|(wanted, id)| wanted == id)
    };
    source.view.records_of(&source.key).map(|(unit, _)| unit).filter(covers).cloned().collect()
}

pub(super) fn delete(source: &mut EtcdSource<'_>, units: Vec<Unit>) -> Result<(), CommandError> {
    source.write(units.into_iter().map(|unit| Write::Delete(Key::State(unit))).collect())?;
    Ok(source.complete()?)
}
