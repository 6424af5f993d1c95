//! The state directory: real saves, one operation at a time, on a disk that persists only what a
//! real one guarantees.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crate::batch::{SourceKey, TopicName};
use crate::shard::event::Input;
use crate::statefile::format::decode;
use crate::statefile::inspect::FoundFile;
use crate::statefile::model_disk::{self, Direct, Survival};
use crate::statefile::names::{file_name, parse_file_name};
use crate::statefile::store::{Op, Save};
use crate::statefile::{CaptureState, FeedState, OpaqueState, StateFile, StateFiles};

pub use crate::statefile::model_disk::Fault;

use crate::sim::agenda::{Agenda, Due, Owner};
use crate::sim::coverage::Reach;

const DIR: &str = "/state";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SaveId(u64);

struct Saving {
    save: Save,
    owner: Owner,
    source: SourceKey,
    shard: u16,
    generation: u64,
}

/// A fault for the next operation of this name.
#[derive(Clone, Copy, Debug)]
pub struct Trouble {
    pub step: &'static str,
    pub fault: Fault,
}

/// The files of the state directory at an earlier time.
pub struct Backup(model_disk::Disk);

pub struct Disk {
    files: model_disk::Disk,
    saving: BTreeMap<SaveId, Saving>,
    last: u64,
    pub trouble: Vec<Trouble>,
    /// How long an operation takes at most, milliseconds.
    pub pace: u64,
    /// Every save fails with this while it lasts.
    pub full: bool,
    /// The states that were reported as durable, by file.
    promised: BTreeMap<(SourceKey, u16), StateFile>,
    /// The states that the daemon knows to be on disk: those reported as durable, or found at its
    /// start.
    known: BTreeMap<(SourceKey, u16), StateFile>,
}

impl Disk {
    pub fn new(direct: Direct) -> Disk {
        Disk {
            files: model_disk::Disk::new(direct),
            saving: BTreeMap::new(),
            last: 0,
            trouble: Vec::new(),
            pace: 1,
            full: false,
            promised: BTreeMap::new(),
            known: BTreeMap::new(),
        }
    }

    /// Begins a save; it ends as [`Input::Persisted`].
    pub fn save(
        &mut self,
        agenda: &mut Agenda,
        owner: Owner,
        (source, shard, generation): (SourceKey, u16, u64),
        image: Vec<u8>,
    ) {
        let is_same = |saving: &Saving| saving.source == source && saving.shard == shard;
        assert!(!self.saving.values().any(is_same), "two saves of one file at once");
        let save = Save::new(Path::new(DIR), &source, shard, image, true);
        self.last += 1;
        let saving = Saving { save, owner, source, shard, generation };
        self.saving.insert(SaveId(self.last), saving);
        agenda.later(0, Due::Disk(SaveId(self.last)));
    }

    /// Performs the next operation of a save. Returns its name and file if a fault hit it.
    pub fn happen(
        &mut self,
        agenda: &mut Agenda,
        rng: &mut fastrand::Rng,
        id: SaveId,
    ) -> Option<(&'static str, Reach)> {
        let saving = self.saving.get_mut(&id)?;
        let op = saving.save.next_op();
        let result = match op {
            Op::Done => Ok(()),
            Op::Failed(error) => Err(error),
            op => {
                let fault = self.trouble.iter().position(|trouble| trouble.step == op.step());
                let fault = fault.map(|at| self.trouble.remove(at).fault);
                let met =
                    fault.map(|_| (op.step(), Reach::File(saving.source.clone(), saving.shard)));
                let is_full = self.full && matches!(op, Op::Write { .. });
                let fault = fault.or(is_full.then_some(Fault::Fails(libc::ENOSPC)));
                let result = self.files.perform(id.0, &op, saving.save.image(), fault);
                saving.save.on_result(result);
                agenda.later(rng.u64(0..=self.pace), Due::Disk(id));
                return met;
            }
        };
        let Saving { owner, source, shard, generation, save } =
            self.saving.remove(&id).expect("it was seen");
        if result.is_ok() {
            let file = decode(save.image(), "its image");
            let state = file.expect("a file that is read");
            assert_eq!(state.generation, generation);
            self.known.insert((source.clone(), shard), state.clone());
            let before = self.promised.insert((source.clone(), shard), state);
            let before = before.map_or(0, |state| state.generation);
            assert!(generation > before, "I4: generation {generation} after {before}");
        }
        agenda.later(0, Due::News(owner, Input::Persisted { source, generation, result }));
        None
    }

    /// The process dies; what was written is still there.
    pub fn close_all(&mut self) {
        self.saving.clear();
        self.files.close_all();
    }

    /// Simulates a power loss. Unsynced data survives at random.
    pub fn lose_power(&mut self, rng: &mut fastrand::Rng) {
        self.saving.clear();
        let names = rng.u64(..);
        let mut sectors = rng.fork();
        let survival = [Survival::Old, Survival::New, Survival::Torn];
        self.files = self.files.crash(
            |change| names >> (change % 64) & 1 == 1,
            |_| survival[sectors.usize(0..survival.len())],
        );
    }

    /// Every state file, as a start finds them. They must include every durable state (I4).
    pub fn read_all(&mut self) -> StateFiles {
        let mut found = StateFiles::default();
        for path in self.files.names() {
            let name = path.file_name().and_then(|name| name.to_str()).expect("a name");
            let Some((source, shard)) = parse_file_name(name) else { continue };
            let file = path.display().to_string();
            let bytes = self.files.read(path).expect("it has a name");
            found.add(source, shard, file, Ok(bytes));
        }
        let good = found.iter().filter_map(|file| Some((file, file.state.as_ref().ok()?)));
        let known = good.map(|(file, state)| ((file.source.clone(), file.shard), state.clone()));
        self.known = known.collect();
        found
    }

    /// What the disk holds of a mirror's partition in the file of this shard.
    pub fn entry(
        &self,
        source: &SourceKey,
        shard: u16,
        upstream: &TopicName,
        partition: u32,
    ) -> Option<&FeedState> {
        let state = self.known.get(&(source.clone(), shard))?;
        state.feeds.iter().find(|feed| feed.upstream == *upstream && feed.partition == partition)
    }

    /// Where the newest entry of a partition says that its destination ends.
    pub fn saved_end(&self, upstream: &TopicName, partition: u32) -> Option<u64> {
        let entries = self.known.values().flat_map(|state| &state.feeds);
        let own = entries.filter(|it| it.upstream == *upstream && it.partition == partition);
        own.max_by_key(|it| it.version()).and_then(|it| it.map().downstream(it.position))
    }

    /// What a start finds. It is made durable before anything relies on it.
    pub fn settle(&mut self) -> StateFiles {
        self.settle_where(|_, _| true)
    }

    /// The same for some files, by source and shard. The others may have a save in flight.
    pub fn settle_where(&mut self, is_wanted: impl Fn(&str, u16) -> bool) -> StateFiles {
        let found = self.read_all();
        let sync = Op::SyncDir { path: DIR.into() };
        self.files.perform(0, &sync, &[], None).expect("no fault was asked for");
        for FoundFile { source, shard, state, .. } in found.iter() {
            if let Ok(state) = state
                && is_wanted(source, *shard)
            {
                self.promised.insert((source.clone(), *shard), state.clone());
            }
        }
        found
    }

    /// What is durable of a capture, whose slot is called like its source.
    pub fn capture(&self, source: &str) -> Option<&CaptureState> {
        let files = self.promised.iter().filter(|((key, _), _)| **key == *source);
        let entries = files.flat_map(|(_, state)| &state.captures);
        entries.max_by_key(|entry| (entry.epoch, entry.sequence))
    }

    /// The newest durable checkpoint of a source.
    pub fn checkpoint(&self, source: &str) -> Option<&OpaqueState> {
        let files = self.promised.iter().filter(|((key, _), _)| **key == *source);
        let entries = files.flat_map(|(_, file)| &file.opaque_entries);
        let entries = entries.filter(|entry| entry.checkpoint.is_of_source());
        entries.max_by_key(|entry| (entry.delivery.epoch, entry.delivery.sequence))
    }

    /// Clears all faults.
    pub fn mend(&mut self) {
        self.trouble.clear();
        self.full = false;
        self.pace = 1;
    }

    /// I4: no reader finds an older state than was reported as durable.
    pub fn assert_promises(&self) {
        for ((source, shard), promised) in &self.promised {
            let generation = &promised.generation;
            let path = Path::new(DIR).join(file_name(source, *shard));
            let bytes = self.files.read(&path).unwrap_or_default();
            let name = path.display().to_string();
            let state = decode(bytes, &name);
            let found = state.as_ref().map(|state| state.generation);
            assert!(
                found.is_ok_and(|found| found >= *generation),
                "I4: {name} holds {found:?}, generation {generation} was said to be durable"
            );
        }
    }

    /// Flips a bit of a file, as a failing disk does; false if there is none.
    pub fn damage(&mut self, rng: &mut fastrand::Rng) -> Option<(Arc<str>, Vec<u8>)> {
        let names: Vec<_> = self.files.names().map(Path::to_path_buf).collect();
        let states = names.iter().filter(|path| path.extension().is_some_and(|e| e == "state"));
        let path = rng.choice(states.collect::<Vec<_>>())?;
        let good = self.files.read(path)?.to_vec();
        let mut bad = good.clone();
        let at = rng.usize(0..bad.len());
        bad[at] ^= 1 << rng.u8(0..8);
        self.files.put(path, &bad);
        Some((path.display().to_string().into(), good))
    }

    /// Copies the directory as a snapshot of its file system would.
    pub fn back_up(&self) -> Backup {
        let mut files = self.files.clone();
        files.close_all();
        Backup(files)
    }

    /// Replaces the whole directory, which voids every promise. No daemon may run.
    pub fn restore_backup(&mut self, Backup(files): Backup) {
        self.files = files;
        self.promised.clear();
    }

    /// Replaces a state file, as a command does while no daemon runs.
    pub fn replace(&mut self, file: &StateFile) {
        let path = Path::new(DIR).join(file_name(&file.source, file.shard));
        self.files.put(&path, &file.encode());
    }

    /// Puts a file back from a backup.
    pub fn restore(&mut self, file: &str, bytes: &[u8]) {
        self.files.put(Path::new(file), bytes);
    }
}
