//! What `tidegate state reset` leaves of the positions that it forgets, so that the next start can
//! record what it skips as a gap.
//!
//! A routed source gets a [`ResetRecord`], and a mirror gets entries in its control file. Both are
//! written before anything is removed, and have no effect while the positions still exist.

use std::path::Path;

use super::forget::EntrySelection;
use super::shared_source::EtcdSource;
use crate::batch::SourceKey;
use crate::config::Config;
use crate::control::saved::routed_start;
use crate::coordination::store::Write;
use crate::coordination::{Key, Record, Unit, record};
use crate::ingest::iggy::ledger::Ledger;
use crate::ingest::reset::ResetRecord;
use crate::ops::exit::{CommandFailure, Exit};
use crate::os::clock::wall;
use crate::state_dir;
use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::control::{ControlState, FactKey, FactKind};
use crate::statefile::inspect::newest_feeds;
use crate::statefile::names::file_name;
use crate::statefile::routed::RESET_SHARD;
use crate::statefile::{FeedState, StateFile, StateFiles};

/// The state file with the record of a routed source, if it has any state and needs a record.
/// `files` are those of `source`.
pub(super) fn record_file(config: &Config, files: &StateFiles, source: &str) -> Option<StateFile> {
    let plan = config.routed.iter().find(|plan| *plan.delivery.key == *source)?;
    if files.is_empty() || !ResetRecord::is_kept_for(plan) {
        return None;
    }
    let saved = routed_start(plan, &files.without_unusable()).ok();
    let record = saved.and_then(|saved| match &saved.entry {
        Some(entry) => Some(ResetRecord::of(plan, &entry.checkpoint)),
        // The source has not started since an earlier reset.
        None if files.is_new(source) => saved.carried.first().map(ResetRecord::decode),
        None => None,
    });
    let mut record = record.unwrap_or_default();
    record.gap = None;
    Some(file_with(&plan.delivery.key, &record))
}

fn file_with(source: &SourceKey, reset: &ResetRecord) -> StateFile {
    record::no_entries(source, wall().0).with_routed([reset.encode(0)])
}

/// Writes `file` to the state directory.
pub(super) fn write(dir: &Path, file: StateFile) -> Result<(), CommandFailure> {
    let file = StateFile { shard: RESET_SHARD, ..file };
    let path = dir.join(file_name(&file.source, RESET_SHARD));
    state_dir::replace(&path, &file.encode()).map_err(|error| {
        (Exit::State, format!("writing {path:?} failed: {error}; nothing was reset"))
    })
}

/// `state` with the positions of a mirror that this reset or an earlier one forgets. `files` are
/// those of `source`.
pub(super) fn with_positions(
    mut state: ControlState,
    config: &Config,
    files: &StateFiles,
    source: &str,
    selection: Option<EntrySelection<'_>>,
) -> ControlState {
    if config.mirrors.iter().any(|mirror| *mirror.key == *source) {
        for (key, fact) in files.control(source).remnants() {
            state.set_fact(&key.topic, fact.clone());
        }
        state.cancel_recopies(|upstream, partition| {
            selection.is_none_or(|selection| selection.has_partition(upstream, partition))
        });
        let mut entries = newest_feeds(files.usable());
        entries.retain(|entry| selection.is_none_or(|selection| selection.covers(entry)));
        add_positions(&mut state, &entries, files, source);
    }
    state
}

/// Adds the offsets from which these `entries` still owe messages. That is the position, unless the
/// ledger has gone on to another log.
pub(super) fn add_positions(
    state: &mut ControlState,
    entries: &[FeedState],
    files: &StateFiles,
    source: &str,
) {
    let logs = SavedAcks::read(files, source).unwrap_or_default();
    for entry in entries {
        let successor = Ledger::of_entry(entry, &logs.log_of(entry)).owed_successor();
        let (upstream_created_at, position) =
            successor.unwrap_or((entry.upstream_created_at, entry.position));
        state.add_forgotten_position(&FeedState { upstream_created_at, position, ..entry.clone() });
    }
}

/// Writes what a reset leaves of a shared source to etcd, and returns the units that hold it. The
/// record of a routed source replaces its position.
pub(super) fn write_shared(
    config: &Config,
    source: &mut EtcdSource<'_>,
    selection: Option<EntrySelection<'_>>,
) -> Result<Vec<Unit>, CommandFailure> {
    let key = source.key.clone();
    let files = source.files();
    let state = with_positions(ControlState::default(), config, &files, &key, selection);
    let facts = state.facts().map(|(fact_key, fact)| record::of_fact(&key, fact_key, fact));
    // If etcd has lost the state of a capture, only a record ties the slot to the capture again.
    let is_capture = config.captures().any(|capture| capture.key == key);
    let of_lost_state = || is_capture.then(|| file_with(&key, &ResetRecord::default()));
    let file = record_file(config, &files, &key).or_else(of_lost_state);
    let file = file.filter(|_| selection.is_none());
    let routed =
        file.map(|file| (Unit::of_source(&key), Record { file: Some(file), ..Record::default() }));
    let records: Vec<(Unit, Record)> = facts.chain(routed).collect();
    let put = |(unit, record): &(Unit, Record)| {
        Write::Put(Key::State(unit.clone()), record.encode(), None)
    };
    let is_cancelled = |it: FactKey| it.kind == FactKind::Recopy && state.fact(&it).is_none();
    let units = source.view.records_of(&key).map(|(unit, _)| unit);
    let cancelled = units.filter(|unit| unit.fact_key().is_some_and(is_cancelled));
    let deletions = cancelled.map(|unit| Write::Delete(Key::State(unit.clone())));
    let writes = records.iter().map(put).chain(deletions).collect();
    source.write(writes)?;
    Ok(records.into_iter().map(|(unit, _)| unit).collect())
}
