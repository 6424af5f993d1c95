//! A state file with every kind of entry, and the files of a directory as one collection.
//!
//! Format 5 has the entries of mirror partitions and replication slots. Format 6 adds an
//! [`OpaqueState`] for any other kind of source, and format 7 the progress of each replication
//! slot's table snapshots.

use std::collections::BTreeMap;
use std::ops::Deref;

use super::control::ControlState;
use super::inspect::{FoundFile, StateError, newest, newest_slot_entries};
use super::routed::{Checkpoint, DeliveryState, OpaqueCheckpoint, RESET_KIND, RoutedState};
use super::snapshots::{SlotSnapshots, Snapshots};
use super::{StateFile, format};
use crate::batch::SourceKey;

/// The saved entry of a routed source that encodes its own checkpoint, which is therefore *opaque*
/// to the state file. A file has at most one for each kind of source.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct OpaqueState {
    pub delivery: DeliveryState,
    pub checkpoint: OpaqueCheckpoint,
}

impl StateFile {
    /// Adds the entries of routed sources.
    pub(crate) fn with_routed(mut self, routed: impl IntoIterator<Item = RoutedState>) -> Self {
        for RoutedState { delivery, checkpoint } in routed {
            match checkpoint {
                Checkpoint::Slot(slot, snapshots, guarded) => {
                    if snapshots != Snapshots::default() || !guarded.is_empty() {
                        let slot = slot.slot.clone();
                        self.snapshots.push(SlotSnapshots { slot, snapshots, guarded });
                    }
                    self.captures.push(delivery.with_slot(*slot));
                }
                Checkpoint::Opaque(checkpoint) => {
                    self.opaque_entries.push(OpaqueState { delivery, checkpoint })
                }
            }
        }
        self
    }
}

/// The state files of a directory, unusable ones included. Dereferences to the list of files.
#[derive(Clone, Debug, Default)]
pub struct StateFiles {
    found: Vec<FoundFile>,
    controls: BTreeMap<SourceKey, ControlState>,
}

impl StateFiles {
    /// Adds the file at the path `file`, whose name gives `source` and `shard`.
    pub fn add(
        &mut self,
        source: &str,
        shard: u16,
        file: String,
        bytes: Result<&[u8], StateError>,
    ) {
        let state = bytes.and_then(|bytes| Ok(format::decode(bytes, &file)?));
        self.found.push(FoundFile { source: source.into(), shard, file, state });
    }

    /// Adds the control file of `source`. An unusable one is listed like an unusable state file.
    pub fn add_control(&mut self, source: &str, file: String, bytes: Result<&[u8], StateError>) {
        let source = SourceKey::from(source);
        match bytes.and_then(|bytes| Ok(ControlState::decode(bytes, &file)?)) {
            Ok(state) => drop(self.controls.insert(source, state)),
            Err(error) => self.found.push(FoundFile { source, shard: 0, file, state: Err(error) }),
        }
    }

    /// The content of the control file of `source`, in which the control thread saves start offsets
    /// and stops. It is empty if there is no such file.
    pub(crate) fn control(&self, source: &str) -> ControlState {
        self.controls.get(source).cloned().unwrap_or_default()
    }

    /// The sources that have a control file.
    pub fn controlled(&self) -> impl Iterator<Item = &str> {
        self.controls.keys().map(|source| &**source)
    }

    /// The files of one source.
    pub fn of(&self, source: &str) -> StateFiles {
        let found = self.found.iter().filter(|file| *file.source == *source).cloned().collect();
        let controls = self.controls.get(source).map(|state| (source.into(), state.clone()));
        StateFiles { found, controls: controls.into_iter().collect() }
    }

    /// Whether `source` has nothing saved, apart from what a reset has left.
    pub fn is_new(&self, source: &str) -> bool {
        let is_left_by_reset = |file: &FoundFile| {
            let Ok(StateFile { feeds, captures, opaque_entries, .. }) = &file.state else {
                return false;
            };
            feeds.is_empty()
                && captures.is_empty()
                && matches!(&opaque_entries[..], [entry] if entry.checkpoint.kind == RESET_KIND)
        };
        self.found.iter().filter(|file| *file.source == *source).all(is_left_by_reset)
            && self.control(source).has_only_forgotten_positions()
    }

    /// The same without the files that cannot be read.
    pub fn without_unusable(&self) -> StateFiles {
        let mut usable = self.clone();
        usable.found.retain(|file| file.state.is_ok());
        usable
    }

    pub fn remove_source(&mut self, source: &str) {
        self.found.retain(|file| *file.source != *source);
        self.controls.remove(source);
    }

    /// The content of every usable file.
    pub fn usable(&self) -> impl Iterator<Item = &StateFile> + Clone {
        self.found.iter().filter_map(|file| file.state.as_ref().ok())
    }

    /// The newest entry of each replication slot in the files of `source`, with the progress of
    /// table snapshots from the same file.
    pub(crate) fn newest_slots(&self, source: &str) -> Vec<RoutedState> {
        let files = self.usable().filter(|file| *file.source == *source);
        let entries = newest_slot_entries(files).into_iter().map(|(file, capture)| {
            let saved = file.snapshots.iter().find(|it| it.slot == capture.slot);
            let snapshots = saved.map(|it| it.snapshots.clone()).unwrap_or_default();
            let guarded = saved.map(|it| it.guarded.clone()).unwrap_or_default();
            RoutedState::of_slot(capture.clone(), snapshots, guarded)
        });
        entries.collect()
    }

    /// For each kind of source that encodes its own checkpoint, the newest entry in the files of
    /// `source`, with the file that holds it.
    pub(crate) fn newest_opaque(&self, source: &str) -> Vec<(&StateFile, &OpaqueState)> {
        let mut entries = newest(
            self.usable().filter(|file| *file.source == *source),
            |file| &file.opaque_entries,
            |OpaqueState { delivery, checkpoint }| {
                (&checkpoint.kind, (delivery.epoch, delivery.sequence), delivery.clean_stop)
            },
        );
        entries.retain(|(_, entry)| !entry.checkpoint.is_mirror_acks());
        entries
    }
}

#[cfg(test)]
impl From<Vec<FoundFile>> for StateFiles {
    fn from(found: Vec<FoundFile>) -> StateFiles {
        StateFiles { found, ..StateFiles::default() }
    }
}

impl Deref for StateFiles {
    type Target = [FoundFile];

    fn deref(&self) -> &[FoundFile] {
        &self.found
    }
}

#[cfg(test)]
mod tests;
