//! Records which dead letters are *settled*, that is, replayed or discarded, in the JSON file
//! `<state_dir>/<source>.replayed`. The commands write it, and the daemon only reads it.
//!
//! The file lists the settled offsets instead of one position. A letter that the configuration
//! still refuses is therefore tried again by the next replay.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::runs::{NO_OFFSETS, OffsetRuns};
use crate::batch::TopicName;
use crate::iggy_client::admin::{AdminError, PartitionClient};
use crate::iggy_wire::{MessageView, Record};
use crate::state_dir::{self, MAX_JSON_FILE_BYTES};
use crate::statefile::names;

const VERSION: u32 = 1;
/// Stands for the digest of an expired letter. Any message at its offset is of a later log.
const EXPIRED_DIGEST: u64 = 0;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Progress {
    version: u32,
    /// By the name and creation time of each dead-letter topic that the source has had.
    topics: BTreeMap<String, BTreeMap<u32, Settled>>,
    /// The send that was about to be made. It is saved first, so that it is never made twice.
    sending: Option<Sending>,
    /// The sends to other partitions that were about to be made at the same time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    further_sends: Vec<Sending>,
    /// The key in `topics` of the topic that is being read.
    #[serde(skip)]
    selected: String,
}

/// The settled letters of one partition.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Settled {
    runs: OffsetRuns,
    /// The offset and [`digest`] of the highest letter.
    last: Option<(u64, u64)>,
    /// Those of `runs` that were not sent.
    #[serde(default, skip_serializing_if = "OffsetRuns::is_empty")]
    discarded: OffsetRuns,
}

impl Settled {
    /// `digest` is that of the highest of these letters.
    fn add(&mut self, offsets: Range<u64>, digest: u64) {
        self.last = self.last.max(offsets.clone().next_back().map(|offset| (offset, digest)));
        self.runs.insert(offsets);
    }
}

/// One batch, which the server stores whole or not at all.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Sending {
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
pub(crate) struct SentLetters {
    pub partition: u32,
    pub letters: Vec<(u64, u64)>,
    pub last_digest: Option<u64>,
}

/// Identifies a message in both topics. An id alone may be zero, or name a row with many versions.
pub(crate) fn digest(message: &MessageView<'_>) -> u64 {
    let seed = XxHash3_64::oneshot(&message.id.to_le_bytes()) ^ message.origin_timestamp;
    XxHash3_64::oneshot_with_seed(seed, message.payload)
}

/// Whether a purge has ended the log in which the message with this offset and [`digest`] was
/// `known`. A purge uses the offsets again, while retention only removes the message.
pub(crate) async fn is_replaced(
    log: &PartitionClient<'_>,
    end: u64,
    known: Option<(u64, u64)>,
) -> Result<bool, AdminError> {
    let Some((offset, known)) = known else { return Ok(false) };
    if end <= offset {
        return Ok(true);
    }
    let records = log.read_from(offset, 1).await?;
    let found = records.iter().flat_map(Record::messages).find(|it| it.offset == offset);
    Ok(found.is_some_and(|it| digest(&it) != known))
}

/// The file of one source. Its errors are texts that say what to do.
pub(crate) struct ProgressFile {
    path: PathBuf,
}

/// The inode, the size and the time of change, one of which differs after every save.
pub(super) type FileStamp = (u64, u64, i64, i64);

impl ProgressFile {
    pub fn new(state_dir: &Path, source: &str) -> ProgressFile {
        ProgressFile { path: names::REPLAYED.path(state_dir, source) }
    }

    /// Keeps other commands that settle letters of the source out, until the result is closed.
    pub fn lock(&self) -> Result<File, String> {
        let path = names::lock_of(&self.path);
        let failed = |why: io::Error| format!("{path:?} cannot be locked: {why}");
        let file = state_dir::open_lock_file(&path).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(TryLockError::Error(why)) => Err(failed(why)),
            Err(TryLockError::WouldBlock) => {
                Err(format!("another replay, reroute or discard holds {path:?}; let it end"))
            }
        }
    }

    /// `None` if there is no file, or if it cannot be examined.
    pub(super) fn stamp(&self) -> Option<FileStamp> {
        let file = fs::metadata(&self.path).ok()?;
        Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
    }

    pub fn read(&self) -> Result<Progress, String> {
        let path = &self.path;
        let parsed = match state_dir::read_at_most(path, MAX_JSON_FILE_BYTES) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Progress::default()),
            Err(why) => return Err(format!("{path:?} cannot be read: {why}")),
            Ok(bytes) => Progress::parse(&bytes),
        };
        let advice = "restore it, or delete it, after which a replay sends every letter again";
        parsed.map_err(|why| format!("{path:?} is unusable: {why}; {advice}"))
    }

    /// Replaces the file atomically and durably.
    pub fn save(&self, progress: &mut Progress) -> Result<(), String> {
        progress.version = VERSION;
        let path = &self.path;
        let write = || match serde_json::to_vec(progress)? {
            // No later command could read it.
            image if image.len() as u64 > MAX_JSON_FILE_BYTES => {
                Err(io::ErrorKind::FileTooLarge.into())
            }
            image => state_dir::replace(path, &image),
        };
        write().map_err(|why| format!("{path:?} cannot be saved: {why}"))
    }
}

impl Progress {
    fn parse(bytes: &[u8]) -> Result<Progress, String> {
        let progress: Progress = serde_json::from_slice(bytes).map_err(|why| why.to_string())?;
        match progress.version {
            VERSION => Ok(progress),
            other => Err(format!("it has version {other}, expected {VERSION}")),
        }
    }

    /// The other methods are about this topic from now on.
    pub fn select(&mut self, topic: &TopicName, created_at: u64) {
        self.selected = format!("{topic}@{created_at}");
    }

    pub fn selected(&self) -> &str {
        &self.selected
    }

    /// Notes the sends that are about to be made.
    pub fn set_sends(&mut self, sends: Vec<Sending>) {
        let mut sends = sends.into_iter();
        self.sending = sends.next();
        self.further_sends = sends.collect();
    }

    /// Removes the noted sends, and returns them in their order.
    pub fn take_sends(&mut self) -> Vec<Sending> {
        self.sending.take().into_iter().chain(self.further_sends.drain(..)).collect()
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
        let settled = self.topics.entry(topic).or_default().entry(partition).or_default();
        for (offset, digest) in letters {
            settled.add(offset..offset.saturating_add(1), digest);
        }
    }

    pub fn discard(&mut self, partition: u32, offset: u64, digest: u64) {
        self.discard_run(partition, offset..offset.saturating_add(1), digest);
    }

    pub fn discard_expired(&mut self, partition: u32, offsets: Range<u64>) {
        self.discard_run(partition, offsets, EXPIRED_DIGEST);
    }

    fn discard_run(&mut self, partition: u32, offsets: Range<u64>, last_digest: u64) {
        let partitions = self.topics.entry(self.selected.clone()).or_default();
        let settled = partitions.entry(partition).or_default();
        settled.add(offsets.clone(), last_digest);
        settled.discarded.insert(offsets);
    }

    pub fn forget(&mut self, partition: u32) {
        if let Some(partitions) = self.topics.get_mut(&self.selected) {
            partitions.remove(&partition);
        }
    }

    pub fn last(&self, partition: u32) -> Option<(u64, u64)> {
        self.of(partition)?.last
    }

    pub fn settled(&self, partition: u32) -> &OffsetRuns {
        self.of(partition).map_or(&NO_OFFSETS, |it| &it.runs)
    }

    pub fn is_discarded(&self, partition: u32, offset: u64) -> bool {
        self.of(partition).is_some_and(|it| it.discarded.contains(offset))
    }

    fn of(&self, partition: u32) -> Option<&Settled> {
        self.topics.get(&self.selected)?.get(&partition)
    }
}

/// The fuzz target: a file that opens can be saved and opened again, also after its send is added.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(data: &[u8]) -> bool {
    let Ok(mut progress) = Progress::parse(data) else { return false };
    let sends = progress.take_sends();
    progress.set_sends(sends.clone());
    sends.into_iter().for_each(|sending| progress.add(sending));
    let saved = serde_json::to_vec(&progress).expect("JSON");
    assert_eq!(Progress::parse(&saved), Ok(progress));
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_above_the_limit_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = ProgressFile::new(dir.path(), "hooks");
        File::create(&file.path).unwrap().set_len(MAX_JSON_FILE_BYTES + 1).unwrap();
        let why = file.read().unwrap_err();
        assert!(why.contains("has 268435457 bytes, expected at most 268435456"), "{why}");
    }

    #[test]
    fn the_first_format_opens_and_its_runs_join() {
        let golden = include_bytes!("../../../tests/data/hooks.replayed");
        let mut progress = Progress::parse(golden).unwrap();
        assert_eq!(serde_json::to_vec(&progress).unwrap(), golden.trim_ascii());
        progress.select(&TopicName::new("hooks", "dead"), 17);
        let lacking =
            |it: &Progress| Vec::from_iter((0..8).filter(|at| !it.settled(0).contains(*at)));
        assert_eq!(lacking(&progress), [2, 3, 6, 7]);
        let sending = progress.sending.take().unwrap();
        progress.add(sending);
        assert_eq!((lacking(&progress), progress.settled(0).first_lacking(0)), (vec![6], 6));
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
        assert_eq!(progress.settled(1).first_lacking(0), 2);
    }

    #[test]
    fn sends_to_several_partitions_are_saved_together() {
        let golden = include_bytes!("../../../tests/data/hooks.wave.replayed");
        let mut progress = Progress::parse(golden).unwrap();
        let sends = progress.take_sends();
        assert_eq!(Vec::from_iter(sends.iter().map(|it| &*it.topic)), ["late", "early"]);
        assert!(progress.take_sends().is_empty());
        progress.set_sends(sends);
        assert_eq!(serde_json::to_vec(&progress).unwrap(), golden.trim_ascii());
    }

    #[test]
    fn discarded_letters_are_settled_like_replayed_ones_and_can_be_told_from_them() {
        let mut progress = Progress { version: VERSION, ..Progress::default() };
        progress.select(&TopicName::new("hooks", "dead"), 17);
        progress.discard_expired(0, 0..2);
        assert_eq!(progress.last(0), Some((1, EXPIRED_DIGEST)));
        progress.discard(0, 5, 55);
        let letters = vec![(2, 22), (3, 33), (4, 44)];
        let sent = SentLetters { partition: 0, letters, last_digest: None };
        progress.add_letters(progress.selected().to_owned(), sent);
        let golden = include_bytes!("../../../tests/data/hooks.discarded.replayed");
        assert_eq!(serde_json::to_vec(&progress).unwrap(), golden.trim_ascii());
        assert_eq!(Progress::parse(golden).unwrap().topics, progress.topics);
        assert_eq!(Vec::from_iter((0..8).filter(|at| progress.is_discarded(0, *at))), [0, 1, 5]);
    }
}
