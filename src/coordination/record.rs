//! The saved state of one unit in etcd, and the conversion between such records and a source's
//! local files.
//!
//! A record holds the unit's part of the control file and of the state file, each in the format
//! of that file without its padding. So it has their checksums and their migrations. The acks of a
//! balanced mirror follow as a second state file, where release 0.4.0 does not look for anything.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Key, Unit};
use crate::batch::SourceKey;
use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::control::{ControlState, Fact, FactKey, FactKind, TopicPair, TopicStart};
use crate::statefile::format::Fault;
use crate::statefile::inspect::newest_feeds;
use crate::statefile::names::file_name;
use crate::statefile::routed::{Checkpoint, RoutedState};
use crate::statefile::{FeedState, StateFile, StateFiles, format, names};

/// The first byte of a record.
const VERSION: u8 = 1;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Record {
    /// The unit's start until it has a position, and its stop.
    pub control: ControlState,
    /// The entry of the partition with its acks, or those of the routed source.
    pub file: Option<StateFile>,
}

impl Record {
    /// The position of a partition.
    pub fn entry(&self) -> Option<&FeedState> {
        self.file.as_ref()?.feeds.first()
    }

    /// `saved_at` is in microseconds since the Unix epoch.
    pub fn set_entry(
        &mut self,
        source: &SourceKey,
        entry: FeedState,
        acks: Option<&SavedAcks>,
        saved_at: u64,
    ) {
        self.control.starts.clear();
        let state = StateFile { feeds: vec![entry], ..no_entries(source, saved_at) };
        self.file = Some(SavedAcks::file(acks, state));
    }

    pub fn encode(&self) -> Bytes {
        let control = (!self.control.is_empty()).then(|| self.control.encode());
        let (file, acks) = match &self.file {
            Some(file) if self.entry().is_some() && !file.opaque_entries.is_empty() => {
                let mut position = file.clone();
                let opaque_entries = std::mem::take(&mut position.opaque_entries);
                let acks = StateFile { opaque_entries, ..no_entries(&file.source, 0) };
                (Some(position.encode()), Some(acks.encode()))
            }
            file => (file.as_ref().map(StateFile::encode), None),
        };
        let images = [control, file];
        let parts = images.each_ref().map(|it| it.as_deref().map(format::without_padding));
        let mut bytes =
            postcard::to_vec(&(VERSION, parts)).expect("serializing into memory does not fail");
        bytes.extend_from_slice(acks.as_deref().map(format::without_padding).unwrap_or_default());
        bytes.into()
    }

    pub fn decode(unit: &Unit, bytes: &[u8]) -> Result<Record, String> {
        Record::read(unit, bytes).map_err(|why| {
            format!(
                "the key {:?} in etcd cannot be read: {why}",
                Key::State(unit.clone()).to_string()
            )
        })
    }

    /// Like [`Record::decode`], with the faults of a state file.
    pub fn read(unit: &Unit, bytes: &[u8]) -> Result<Record, Fault> {
        let seen = u32::from(*bytes.first().ok_or(Fault::Empty)?);
        let known = u32::from(VERSION);
        if seen > known {
            return Err(Fault::NewerVersion { seen, known });
        } else if seen < known {
            return Err(Fault::BadBody(format!("its version is {seen}, expected {known}")));
        }
        let ((_, parts), rest) = postcard::take_from_bytes::<(u8, [Option<&[u8]>; 2])>(bytes)
            .map_err(|error| Fault::BadBody(error.to_string()))?;
        let [control, file] = parts.map(|part| part.map(format::with_padding));
        let fault = |error: format::FormatError| error.fault;
        let control = control.map(|it| ControlState::decode(&it, "")).transpose().map_err(fault)?;
        let file = file.map(|it| format::decode(&it, "")).transpose();
        let record = Record { control: control.unwrap_or_default(), file: file.map_err(fault)? };
        let is_own = |state: &StateFile| match &state.feeds[..] {
            [] => unit.topic.is_none(),
            [entry] => {
                of_entry(&state.source, entry) == *unit
                    && state.captures.is_empty()
                    && state.opaque_entries.is_empty()
            }
            _ => false,
        };
        match record.file.iter().all(|file| file.source == unit.source && is_own(file)) {
            true if rest.is_empty() => Ok(record),
            true => record.with_acks(rest),
            false => Err(Fault::BadBody("it holds the position of something else".into())),
        }
    }

    /// Adds the acks that follow the two parts of a partition's record.
    fn with_acks(self, bytes: &[u8]) -> Result<Record, Fault> {
        let image = format::with_padding(bytes);
        let acks = format::decode(&image, "");
        let acks = SavedAcks::of_entries(&acks.map_err(|error| error.fault)?.opaque_entries);
        match self.file.filter(|file| acks.is_some() && !file.feeds.is_empty()) {
            Some(file) => {
                let file = Some(SavedAcks::file(acks.as_ref(), file));
                Ok(Record { control: self.control, file })
            }
            None => {
                Err(Fault::BadBody("it ends with something else than a partition's acks".into()))
            }
        }
    }
}

pub(crate) fn of_entry(source: &SourceKey, entry: &FeedState) -> Unit {
    let topic = (entry.upstream.clone(), entry.downstream.clone());
    Unit::of_topic(source, topic, Some(entry.partition))
}

/// Each fact has a record of its own.
pub(crate) fn of_fact(source: &SourceKey, key: &FactKey, fact: &Fact) -> (Unit, Record) {
    let mut record = Record::default();
    record.control.set_fact(&key.topic, fact.clone());
    (Unit::of_fact(source, key), record)
}

/// A record for each partition that has a start, or for the topic if none has.
pub(crate) fn of_start(
    source: &SourceKey,
    topic: &TopicPair,
    start: &TopicStart,
) -> Vec<(Unit, Record)> {
    let record = |offset: Option<(u32, u64)>| {
        let time = offset.and_then(|(id, _)| Some((id, *start.append_times.get(&id)?)));
        let own = TopicStart {
            seen_at: start.seen_at,
            found: start.found,
            initial_offset: start.initial_offset.clone(),
            offsets: offset.into_iter().collect(),
            append_times: time.into_iter().collect(),
        };
        let starts = [(topic.clone(), own)];
        let control = ControlState::with_starts(starts);
        let unit = Unit::of_topic(source, topic.clone(), offset.map(|(partition, _)| partition));
        (unit, Record { control, file: None })
    };
    match start.offsets.is_empty() {
        true => vec![record(None)],
        false => start.offsets.iter().map(|(id, offset)| record(Some((*id, *offset)))).collect(),
    }
}

/// The records of everything that the files hold of `source`. An error names an unusable file.
pub(crate) fn split(
    source: &SourceKey,
    files: &StateFiles,
) -> Result<BTreeMap<Unit, Record>, String> {
    let files = files.of(source);
    if let Some(error) = files.iter().find_map(|file| file.state.as_ref().err()) {
        return Err(error.to_string());
    }
    let saved_at = files.usable().map(|file| file.saved_at).max().unwrap_or(0);
    let entries = newest_feeds(files.usable());
    let control = files.control(source).without_superseded(&entries);
    let starts = control.starts.iter().flat_map(|(topic, start)| of_start(source, topic, start));
    // Each member counts by itself what waits in a topic whose copy has not begun.
    let facts = control.facts().filter(|(key, _)| key.kind != FactKind::Ledgers);
    let facts = facts.map(|(key, fact)| of_fact(source, key, fact));
    let mut records: BTreeMap<Unit, Record> = starts.chain(facts).collect();
    // Every member finds the stop of a whole topic by itself.
    for (key, stop) in control.stops.into_iter().filter(|((_, partition), _)| partition.is_some()) {
        let unit = Unit::of_topic(source, key.0.clone(), key.1);
        records.entry(unit).or_default().control.stops.insert(key, stop);
    }
    let acks = SavedAcks::read(&files, source);
    for entry in entries {
        let record = records.entry(of_entry(source, &entry)).or_default();
        record.set_entry(source, entry, acks.as_ref(), saved_at);
    }
    let opaque = files.newest_opaque(source).into_iter().map(|(_, it)| RoutedState {
        delivery: it.delivery.clone(),
        checkpoint: Checkpoint::Opaque(it.checkpoint.clone()),
    });
    let routed: Vec<_> = files.newest_slots(source).into_iter().chain(opaque).collect();
    if !routed.is_empty() {
        let file = Some(no_entries(source, saved_at).with_routed(routed));
        records.insert(Unit::of_source(source), Record { file, ..Record::default() });
    }
    Ok(records)
}

/// One record with the content of all `records`, which are those of `source` in the order of
/// their units.
pub(crate) fn join<'a>(
    source: &SourceKey,
    records: impl Iterator<Item = (&'a Unit, &'a [u8])>,
) -> Result<Record, String> {
    let mut all = Record::default();
    for (unit, bytes) in records {
        let Record { control, file } = Record::decode(unit, bytes)?;
        all.control.append(control);
        match (&mut all.file, file) {
            (Some(state), Some(file)) => {
                state.opaque_entries.extend(file.opaque_entries);
                state.saved_at = state.saved_at.max(file.saved_at);
                state.feeds.extend(file.feeds);
            }
            (first @ None, file) => *first = file,
            (Some(_), None) => {}
        }
    }
    if let Some(state) = &mut all.file {
        state.source = source.clone();
        state.shard = 0;
        state.generation = 0;
        // A file has a single entry for the acks of all its partitions.
        if let Some(acks) = SavedAcks::of_entries(&state.opaque_entries) {
            state.opaque_entries.retain(|entry| !entry.checkpoint.is_mirror_acks());
            *state = SavedAcks::file(Some(&acks), state.clone());
        }
    }
    Ok(all)
}

impl Record {
    /// Adds a record or the result of [`join`] to `files`, as a control file and a state file. The
    /// record of a routed source names the shard that has saved it.
    pub fn add_to(&self, source: &SourceKey, files: &mut StateFiles) {
        if let Some(file) = &self.file {
            let name = format!("etcd/{}", file_name(source, file.shard));
            files.add(source, file.shard, name, Ok(&file.encode()));
        }
        if !self.control.is_empty() {
            let name = format!("etcd/{}", names::CONTROL.name(source));
            files.add_control(source, name, Ok(&self.control.encode()));
        }
    }
}

pub(crate) fn no_entries(source: &SourceKey, saved_at: u64) -> StateFile {
    StateFile::empty(source.clone(), 0, 0, saved_at)
}

#[cfg(test)]
mod tests;
