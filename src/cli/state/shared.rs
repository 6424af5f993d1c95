//! `tidegate state reset` and `rebuild` for a source whose state is in etcd.
//!
//! Each record is replaced or deleted by one write, so an interrupted command leaves every unit
//! with its old state or its new one, and repeating the command finishes the job.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::json;

use super::control::remembering;
use super::forget::{self, Selection};
use super::{ResetArgs, Stop, ask, end_import, next_start, nothing_matches, tell_removed};
use crate::batch::Direction;
use crate::cli::shared_source::SharedSource;
use crate::cli::{Exit, report, statedir};
use crate::config::Config;
use crate::control::control_file;
use crate::coordination::store::Write;
use crate::coordination::{Header, Key, Record, Unit, record};
use crate::shard::driver::clock::wall;
use crate::statefile::control::ControlState;
use crate::statefile::inspect::{FoundFile, file_name};
use crate::statefile::{FeedState, StateFile, control};

/// A key of etcd or a file, and the file that now has its content.
pub(super) type SetAside = Vec<(String, String)>;

/// The members run until the operator has confirmed.
pub(super) fn reset(
    args: &ResetArgs,
    plan: &Config,
    mut source: SharedSource<'_>,
    direction: Option<Direction>,
) -> Result<Exit, Stop> {
    let dir = &plan.daemon.state_dir;
    statedir::check_directory(dir)?;
    statedir::probe_writable(dir)?;
    if let Some(topic) = &args.topic {
        return reset_some(args, plan, source, Selection { topic, partition: args.partition });
    }
    let count = source.view.records_of(&source.key).count();
    let question = format!("Forget the positions of {:?}, {count} key(s) in etcd?", args.source);
    ask(args.yes, &question, &[next_start(plan, &source.files(), &args.source).to_owned()])?;
    source.lock("state reset")?;
    if direction.is_some() {
        source.set_header(|header| Some(Header { direction: direction.clone(), ..header }))?;
    }
    let files = source.files();
    let mut units: Vec<Unit> = source.view.records_of(&source.key).map(|it| it.0.clone()).collect();
    let aside = keep_copy(dir, &source, &units)?;
    end_import(args, plan)?;
    remember(plan, &mut source)?;
    units.retain(|unit| !unit.topic.as_ref().is_some_and(control::is_destination));
    delete(&mut source, units)?;
    if args.json {
        let list: Vec<_> = aside.iter().map(|(from, to)| json!({"from": from, "to": to})).collect();
        report::out(&json!({"source": args.source, "set_aside": list}).to_string());
    } else {
        aside.iter().for_each(|(from, to)| report::out(&format!("{from} is now {to}")));
        report::out(&format!("{}: {}", args.source, next_start(plan, &files, &args.source)));
    }
    Ok(Exit::Ok)
}

fn reset_some(
    args: &ResetArgs,
    plan: &Config,
    mut source: SharedSource<'_>,
    selection: Selection<'_>,
) -> Result<Exit, Stop> {
    source.require_complete()?;
    let units = selected(&source, selection);
    if units.iter().all(|unit| unit.partition.is_none() && selection.partition.is_some()) {
        return Err(Stop::Other(Exit::Usage, nothing_matches(args, &source.files(), selection)));
    }
    let keys: Vec<String> = units.into_iter().map(|it| source.name(&Key::State(it))).collect();
    let question = format!("Forget the positions of {} of {:?}?", selection.text(), args.source);
    ask(args.yes, &question, &keys)?;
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
    delete(&mut source, units)?;
    if !args.json {
        aside.iter().for_each(|(_, to)| report::out(&format!("kept a copy in {to}")));
    }
    tell_removed(args, selection, &rewrite.removed);
    Ok(Exit::Ok)
}

/// The record of a topic goes with that of any partition, because it holds the topic's start.
fn selected(source: &SharedSource<'_>, selection: Selection<'_>) -> Vec<Unit> {
    let covers = |unit: &&Unit| {
        unit.topic.as_ref().is_some_and(|(upstream, _)| selection.names(upstream))
            && selection.partition.zip(unit.partition).is_none_or(|(wanted, id)| wanted == id)
    };
    source.view.records_of(&source.key).map(|(unit, _)| unit).filter(covers).cloned().collect()
}

fn delete(source: &mut SharedSource<'_>, units: Vec<Unit>) -> Result<(), Stop> {
    source.write(units.into_iter().map(|unit| Write::Delete(Key::State(unit))).collect())?;
    Ok(source.complete()?)
}

/// See [`super::control::remember`].
pub(super) fn remember(plan: &Config, source: &mut SharedSource<'_>) -> Result<(), Stop> {
    let key = source.key.clone();
    let state = remembering(ControlState::default(), plan, &source.files(), &key);
    let old = source.view.records_of(&key).map(|(unit, _)| unit).filter(|unit| {
        let is_stale = |topic| control::is_destination(topic) && !state.starts.contains_key(topic);
        unit.topic.as_ref().is_some_and(is_stale)
    });
    let old = old.map(|unit| Write::Delete(Key::State(unit.clone())));
    let new = state.starts.iter().flat_map(|(topic, start)| record::of_start(&key, topic, start));
    let new = new.map(|(unit, record)| Write::Put(Key::State(unit), record.encode(), None));
    let writes: Vec<_> = new.chain(old).collect();
    if !writes.is_empty() {
        source.write(writes)?;
    }
    Ok(())
}

/// Writes the rebuilt entries, and removes the records of `removed` and those that cannot be read.
pub(super) fn rebuild<'e>(
    dir: &Path,
    source: &mut SharedSource<'_>,
    entries: impl Iterator<Item = &'e FeedState>,
    removed: impl Iterator<Item = &'e FeedState>,
) -> Result<SetAside, Stop> {
    let records = source.view.records_of(&source.key);
    let broken = records.filter(|(unit, bytes)| Record::read(unit, bytes).is_err());
    let broken: Vec<Unit> = broken.map(|(unit, _)| unit.clone()).collect();
    let aside = keep_copy(dir, source, &broken)?;
    let mut values: BTreeMap<Unit, _> = broken.into_iter().map(|unit| (unit, None)).collect();
    for entry in entries {
        // The entry has a new epoch, which supersedes the start and the stop of its partition.
        let mut new = Record::default();
        new.set_entry(&source.key, entry.clone(), wall().0);
        values.insert(record::of_entry(&source.key, entry), Some(new.encode()));
    }
    let writes = values.into_iter().map(|(unit, value)| match value {
        Some(value) => Write::Put(Key::State(unit), value, None),
        None => Write::Delete(Key::State(unit)),
    });
    let removed = removed.map(|old| Write::Delete(Key::State(record::of_entry(&source.key, old))));
    let writes = writes.chain(removed).collect();
    source.write(writes)?;
    Ok(aside)
}

/// Copies records to `dir`: the readable ones as a state file and a control file, and the others
/// as they are.
fn keep_copy(dir: &Path, source: &SharedSource<'_>, units: &[Unit]) -> Result<SetAside, Stop> {
    let key = &source.key;
    let records = source.view.records_of(key).filter(|(unit, _)| units.binary_search(unit).is_ok());
    let (readable, broken): (Vec<_>, Vec<_>) =
        records.partition(|(unit, bytes)| Record::read(unit, bytes).is_ok());
    let all = record::join(key, readable.into_iter()).map_err(|why| (Exit::State, why))?;
    let (prefix, stamp) = (source.name(&Key::State(Unit::of_source(key))), wall().0);
    let starts = (!all.control.is_empty()).then(|| all.control.encode());
    let files = [
        (file_name(key, 0), all.file.as_ref().map(StateFile::encode)),
        (control::file_name(key), starts),
    ];
    let files = files.into_iter().filter_map(|(name, image)| Some((prefix.clone(), name, image?)));
    let broken = broken.into_iter().enumerate().map(|(number, (unit, bytes))| {
        (source.name(&Key::State(unit.clone())), format!("{key}.{number}.record"), bytes.to_vec())
    });
    let copy = |(from, name, image): (String, String, Vec<u8>)| {
        let to = dir.join(format!("{name}.aside-{stamp}"));
        match control_file::replace_durably(&to, &image) {
            Ok(()) => Ok((from, to.display().to_string())),
            Err(error) => {
                let why = format!("copying {from} to {to:?} failed: {error}; nothing was changed");
                Err(Stop::Other(Exit::State, why))
            }
        }
    };
    files.chain(broken).map(copy).collect()
}
