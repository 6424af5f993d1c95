//! Writes the records of a shared source in etcd for a reset or a rebuild, and keeps a copy of
//! those that are removed.
//!
//! Each record is replaced or deleted by one write, so an interrupted command leaves every unit
//! with its old state or its new one.

use std::collections::BTreeMap;
use std::path::Path;

use super::SetAside;
use super::control::remembering;
use super::shared_source::EtcdSource;
use crate::config::Config;
use crate::coordination::store::Write;
use crate::coordination::{Key, Record, Unit, record};
use crate::ops::exit::{CommandError, Exit};
use crate::os::clock::wall;
use crate::state_dir;
use crate::statefile::control::{ControlState, FactKey, FactKind};
use crate::statefile::names::{self, file_name};
use crate::statefile::{FeedState, StateFile};

/// See [`super::control::remember`].
pub(crate) fn remember(plan: &Config, source: &mut EtcdSource<'_>) -> Result<(), CommandError> {
    let key = source.key.clone();
    let state = remembering(ControlState::default(), plan, &source.files(), &key);
    let old = source.view.records_of(&key).map(|(unit, _)| unit).filter(|unit| {
        let is_stale =
            |it: FactKey| it.kind == FactKind::FormerDestination && state.fact(&it).is_none();
        unit.fact_key().is_some_and(is_stale)
    });
    let old = old.map(|unit| Write::Delete(Key::State(unit.clone())));
    let new = state.facts().map(|(fact_key, fact)| record::of_fact(&key, fact_key, fact));
    let new = new.map(|(unit, record)| Write::Put(Key::State(unit), record.encode(), None));
    let writes: Vec<_> = new.chain(old).collect();
    if !writes.is_empty() {
        source.write(writes)?;
    }
    Ok(())
}

/// Makes the source's [remnants](FactKind::is_remnant) those of `new`.
pub(crate) fn replace_remnants(
    source: &mut EtcdSource<'_>,
    new: &ControlState,
) -> Result<(), CommandError> {
    let key = source.key.clone();
    let old = source.files().control(&key);
    let changed = new.remnants().filter(|(fact_key, fact)| old.fact(fact_key) != Some(fact));
    let changed = changed.map(|(fact_key, fact)| record::of_fact(&key, fact_key, fact));
    let puts = changed.map(|(unit, record)| Write::Put(Key::State(unit), record.encode(), None));
    let gone = old.remnants().filter(|(fact_key, _)| new.fact(fact_key).is_none());
    let deletes = gone.map(|(it, _)| Write::Delete(Key::State(Unit::of_fact(&key, it))));
    Ok(source.write(puts.chain(deletes).collect())?)
}

/// Writes the rebuilt entries, and removes the records of `removed` and those that cannot be read.
pub(crate) fn rebuild<'e>(
    dir: &Path,
    source: &mut EtcdSource<'_>,
    entries: impl Iterator<Item = &'e FeedState>,
    removed: impl Iterator<Item = &'e FeedState>,
) -> Result<SetAside, CommandError> {
    let records = source.view.records_of(&source.key);
    let broken = records.filter(|(unit, bytes)| Record::read(unit, bytes).is_err());
    let broken: Vec<Unit> = broken.map(|(unit, _)| unit.clone()).collect();
    let aside = keep_copy(dir, source, &broken)?;
    let mut values: BTreeMap<Unit, _> = broken.into_iter().map(|unit| (unit, None)).collect();
    for entry in entries {
        // The entry has a new epoch, which supersedes the start and the stop of its partition.
        let mut new = Record::default();
        new.set_entry(&source.key, entry.clone(), None, wall().0);
        values.insert(record::of_entry(&source.key, entry), Some(new.encode()));
    }
    let removed: Vec<&FeedState> = removed.collect();
    for old in &removed {
        // Only the position shows that an order to copy the partition again was carried out.
        values.insert(Unit::of_fact(&source.key, &FactKind::Recopy.of(&old.upstream)), None);
    }
    let writes = values.into_iter().map(|(unit, value)| match value {
        Some(value) => Write::Put(Key::State(unit), value, None),
        None => Write::Delete(Key::State(unit)),
    });
    let removed =
        removed.iter().map(|old| Write::Delete(Key::State(record::of_entry(&source.key, old))));
    let writes = writes.chain(removed).collect();
    source.write(writes)?;
    Ok(aside)
}

/// Copies records to `dir`: the readable ones as a state file and a control file, and the others
/// as they are.
pub(crate) fn keep_copy(
    dir: &Path,
    source: &EtcdSource<'_>,
    units: &[Unit],
) -> Result<SetAside, CommandError> {
    let key = &source.key;
    let records = source.view.records_of(key).filter(|(unit, _)| units.binary_search(unit).is_ok());
    let (readable, broken): (Vec<_>, Vec<_>) =
        records.partition(|(unit, bytes)| Record::read(unit, bytes).is_ok());
    let all = record::join(key, readable.into_iter()).map_err(|why| (Exit::State, why))?;
    let prefix = source.name(&Key::State(Unit::of_source(key)));
    let stamp = wall().0;
    let starts = (!all.control.is_empty()).then(|| all.control.encode());
    let files = [
        (file_name(key, 0), all.file.as_ref().map(StateFile::encode)),
        (names::CONTROL.name(key), starts),
    ];
    let files = files.into_iter().filter_map(|(name, image)| Some((prefix.clone(), name, image?)));
    let broken = broken.into_iter().enumerate().map(|(number, (unit, bytes))| {
        (source.name(&Key::State(unit.clone())), names::etcd_record(key, number), bytes.to_vec())
    });
    let copy = |(from, name, image): (String, String, Vec<u8>)| {
        let to = names::aside(&dir.join(name), stamp);
        match state_dir::replace(&to, &image) {
            Ok(()) => Ok((from, to.display().to_string())),
            Err(error) => {
                let why = format!("copying {from} to {to:?} failed: {error}; nothing was changed");
                Err(CommandError::Other(Exit::State, why))
            }
        }
    };
    files.chain(broken).map(copy).collect()
}
