//! Records which dead letters have been replayed, in the JSON file `<state_dir>/<source>.replayed`.
//!
//! The file lists the replayed offsets instead of one position. A letter that the configuration
//! still refuses is therefore tried again by the next replay.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::DeadLetterTopic;
use crate::batch::TopicName;
use crate::iggy_wire::MessageView;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::statedir;
use crate::shard::driver::files::keep_dir_owner;
use crate::statefile::store::MODE;

const VERSION: u32 = 1;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Progress {
    version: u32,
    /// By the name and creation time of each dead-letter topic that the source has had.
    topics: BTreeMap<String, BTreeMap<u32, Replayed>>,
    /// The send that was about to be made. It is saved first, so that it is never made twice.
    pub sending: Option<Sending>,
    /// The key in `topics` of the topic that is being read.
    #[serde(skip)]
    selected: String,
}

/// The replayed letters of one partition.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Replayed {
    /// The end of each run of offsets, by its start.
    runs: BTreeMap<u64, u64>,
    /// The offset and [`digest`] of the highest letter.
    last: Option<(u64, u64)>,
}

/// One batch, which the server stores whole or not at all.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Sending {
    pub stream: String,
    pub topic: String,
    pub partition: u32,
    /// The end of that partition before the send.
    pub end: u64,
    /// The dead-letter topic, as [`Progress::selected`] names it, and its partition.
    pub from: (String, u32),
    /// The offset of each letter, and the [`digest`] of the message that is sent for it.
    pub letters: Vec<(u64, u64)>,
    /// The digest of the last letter itself, if it is sent with another payload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_digest: Option<u64>,
    /// The letters of the batch that come from further partitions of the dead-letter topic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<SentLetters>,
}

/// The letters in a batch that come from one partition, as in the same fields of [`Sending`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct SentLetters {
    pub partition: u32,
    pub letters: Vec<(u64, u64)>,
    pub last_digest: Option<u64>,
}

/// Identifies a message in both topics. An id alone may be zero, or name a row with many versions.
pub(super) fn digest(message: &MessageView<'_>) -> u64 {
    let seed = XxHash3_64::oneshot(&message.id.to_le_bytes()) ^ message.origin_timestamp;
    XxHash3_64::oneshot_with_seed(seed, message.payload)
}

fn path(target: &DeadLetterTopic, ending: &str) -> PathBuf {
    target.state_dir.join(format!("{}.replayed{ending}", target.source))
}

fn create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(MODE).custom_flags(libc::O_NOFOLLOW);
    options.open(path).inspect(|file| keep_dir_owner(file, path))
}

/// Keeps other replays of the source out until the file is closed.
pub(super) fn lock(target: &DeadLetterTopic) -> Result<File, CommandFailure> {
    let path = path(target, ".lock");
    let failed = |why: io::Error| (Exit::State, format!("{path:?} cannot be locked: {why}"));
    statedir::check_directory(&target.state_dir).map_err(|why| (Exit::State, why.to_string()))?;
    let file = create(&path).map_err(failed)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(why)) => Err(failed(why)),
        Err(TryLockError::WouldBlock) => {
            Err((Exit::State, format!("another replay holds {path:?}; let it end")))
        }
    }
}

impl Progress {
    pub fn read(target: &DeadLetterTopic) -> Result<Progress, CommandFailure> {
        let path = path(target, "");
        let parsed = match fs::read(&path) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Progress::default()),
            Err(why) => return Err((Exit::State, format!("{path:?} cannot be read: {why}"))),
            Ok(bytes) => Progress::parse(&bytes),
        };
        let advice = "restore it, or delete it, after which a replay sends every letter again";
        parsed.map_err(|why| (Exit::State, format!("{path:?} is unusable: {why}; {advice}")))
    }

    fn parse(bytes: &[u8]) -> Result<Progress, String> {
        let progress: Progress = serde_json::from_slice(bytes).map_err(|why| why.to_string())?;
        match progress.version {
            VERSION => Ok(progress),
            other => Err(format!("it has version {other}, expected {VERSION}")),
        }
    }

    /// Replaces the file atomically and durably.
    pub fn save(&mut self, target: &DeadLetterTopic) -> Result<(), CommandFailure> {
        self.version = VERSION;
        let new = path(target, ".new");
        let path = path(target, "");
        let write = || {
            let mut file = create(&new)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            File::open(&target.state_dir)?.sync_all()
        };
        write().map_err(|why| (Exit::State, format!("{path:?} cannot be saved: {why}")))
    }

    /// The other methods are about this topic from now on.
    pub fn select(&mut self, topic: &TopicName, created_at: u64) {
        self.selected = format!("{topic}@{created_at}");
    }

    pub fn selected(&self) -> &str {
        &self.selected
    }

    /// Marks the letters of a send as replayed.
    pub fn add(&mut self, sending: Sending) {
        let Sending { from: (topic, partition), letters, last_digest, others, .. } = sending;
        for sent in others.into_iter().chain([SentLetters { partition, letters, last_digest }]) {
            self.add_letters(topic.clone(), sent);
        }
    }

    /// Marks letters as replayed. `topic` is a name that [`Progress::selected`] has returned.
    pub fn add_letters(&mut self, topic: String, sent: SentLetters) {
        let SentLetters { partition, mut letters, last_digest } = sent;
        if let Some(((_, digest), own)) = letters.last_mut().zip(last_digest) {
            *digest = own;
        }
        let Replayed { runs, last } =
            self.topics.entry(topic).or_default().entry(partition).or_default();
        for (offset, digest) in letters {
            let next = offset.saturating_add(1);
            let before = runs.range(..=offset).next_back().filter(|(_, end)| **end >= offset);
            let (start, end) =
                before.map_or((offset, next), |(start, end)| (*start, next.max(*end)));
            let end = runs.remove(&next).unwrap_or(end);
            runs.insert(start, end);
            *last = (*last).max(Some((offset, digest)));
        }
    }

    pub fn forget(&mut self, partition: u32) {
        if let Some(partitions) = self.topics.get_mut(&self.selected) {
            partitions.remove(&partition);
        }
    }

    pub fn last(&self, partition: u32) -> Option<(u64, u64)> {
        self.of(partition)?.last
    }

    pub fn has(&self, partition: u32, offset: u64) -> bool {
        self.first_lacking(partition, offset) != offset
    }

    /// The first offset from `offset` on that has not been replayed.
    pub fn first_lacking(&self, partition: u32, offset: u64) -> u64 {
        let run = self.of(partition).and_then(|it| it.runs.range(..=offset).next_back());
        run.map_or(offset, |(_, end)| offset.max(*end))
    }

    fn of(&self, partition: u32) -> Option<&Replayed> {
        self.topics.get(&self.selected)?.get(&partition)
    }
}

/// The fuzz target: a file that opens can be saved and opened again, also after its send is added.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(data: &[u8]) -> bool {
    let Ok(mut progress) = Progress::parse(data) else { return false };
    if let Some(sending) = progress.sending.clone() {
        progress.add(sending);
    }
    let saved = serde_json::to_vec(&progress).expect("JSON");
    assert_eq!(Progress::parse(&saved), Ok(progress));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_format_opens_and_its_runs_join() {
        let golden = include_bytes!("../../../tests/data/hooks.replayed");
        let mut progress = Progress::parse(golden).unwrap();
        assert_eq!(serde_json::to_vec(&progress).unwrap(), golden.trim_ascii());
        progress.select(&TopicName::new("hooks", "dead"), 17);
        let lacking = |it: &Progress| Vec::from_iter((0..8).filter(|at| !it.has(0, *at)));
        assert_eq!(lacking(&progress), [2, 3, 6, 7]);
        let sending = progress.sending.take().unwrap();
        progress.add(sending);
        assert_eq!((lacking(&progress), progress.first_lacking(0, 0)), (vec![6], 6));
        assert_eq!(progress.last(0), Some((7, 77)));
        assert!(Progress::parse(br#"{"version":2,"topics":{}}"#).is_err());
    }

    #[test]
    fn a_send_with_letters_of_several_partitions_marks_them_all() {
        let golden = include_bytes!("../../../tests/data/hooks.merged.replayed");
        let mut progress = Progress::parse(golden).unwrap();
        assert_eq!(serde_json::to_vec(&progress).unwrap(), golden.trim_ascii());
        progress.select(&TopicName::new("hooks", "dead"), 17);
        let sending = progress.sending.take().unwrap();
        progress.add(sending);
        assert_eq!((progress.last(0), progress.last(1)), (Some((2, 22)), Some((1, 12))));
        assert_eq!(progress.first_lacking(1, 0), 2);
    }
}
