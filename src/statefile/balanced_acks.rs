//! Remembers where the destination has stored the messages of a feed with balanced partitions, so
//! that its next resume can find out after a crash which of them must be sent again.
//!
//! The acks of each destination partition form a list of *spans*. A crash takes the newest messages
//! of a partition, so a span is intact if its last message is. Older spans are merged, which keeps
//! the list short: a span is at most [`SPAN_GROWTH`] times as long as its distance from the newest
//! ack. The lists are saved with the positions, because the daemon may die with the server.
//!
//! The same entry of the state file holds what each mirror feed knows of its log, a [`SavedLog`].

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::routed::{
    Checkpoint, DeliveryState, MIRROR_ACKS_VERSION, OpaqueCheckpoint, RESET_KIND, RoutedState,
};
use super::witness::{KnownMessage, Witness};
use super::{FeedState, OpaqueState, StateFile, StateFiles};
use crate::batch::Fingerprint;

/// Offsets have 64 bits, so this growth limits a partition to 66 spans (I5).
const SPAN_GROWTH: u64 = 3;
/// A state file holds at most this many lists, and merges their spans if there are more of those.
/// That keeps the entry below its limit of 1 MiB (I5).
const MAX_SAVED_SPANS: usize = 8192;
/// The most backlogs, and the most witnesses, in a state file. One of each takes at most 80 bytes
/// of that limit.
const MAX_SAVED_LOGS: usize = 8192;
/// The ledgers fill the entry up to this size.
const MAX_ENTRY_BYTES: usize = 1_000_000;

/// Consecutive acks of one destination partition. This layout is a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct AckedSpan {
    /// The upstream offset of the first message.
    pub first_upstream_offset: u64,
    /// The destination offset of the last message, which the other fields describe.
    pub last_offset: u64,
    /// The bytes of its payload and headers.
    pub len: u32,
    /// The result of [`short_fingerprint`].
    pub fingerprint: u32,
    /// In seconds since the Unix epoch.
    pub acked_at: u64,
}

/// The spans of each destination partition, oldest first. This layout is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct BalancedAcks(BTreeMap<u32, Vec<AckedSpan>>);

impl BalancedAcks {
    pub(crate) fn record(&mut self, partition: u32, span: AckedSpan) {
        let newest = span.last_offset;
        // Every resume has ruled out a crash or dropped the lost spans, so only a purge can reuse
        // an offset. It empties every partition of the topic.
        let previous = self.0.get(&partition).and_then(|spans| spans.last());
        if previous.is_some_and(|previous| previous.last_offset >= newest) {
            self.0.clear();
        }
        let spans = self.0.entry(partition).or_default();
        spans.push(span);
        for index in (1..spans.len() - 1).rev() {
            let after = spans[index - 1].last_offset;
            let end = spans[index + 1].last_offset;
            if end.saturating_sub(after) <= newest.saturating_sub(end).saturating_mul(SPAN_GROWTH) {
                let merged = spans.remove(index);
                spans[index].first_upstream_offset = merged.first_upstream_offset;
            }
        }
    }

    /// The newest span of `partition` that ends below `offset`, or else the newest span of the next
    /// partition that has one.
    pub(crate) fn newest_below(&self, partition: u32, offset: u64) -> Option<(u32, AckedSpan)> {
        self.0.range(partition..).find_map(|(id, spans)| {
            let span = spans.iter().rfind(|span| *id > partition || span.last_offset < offset)?;
            Some((*id, *span))
        })
    }

    /// The size of the largest message that a check may have to poll.
    pub(crate) fn largest_len(&self) -> u64 {
        self.0.values().flatten().map(|span| u64::from(span.len)).max().unwrap_or(0)
    }

    /// Keeps only the spans for which `is_wanted` is true. Its first argument is the partition.
    pub(crate) fn retain(&mut self, is_wanted: impl Fn(u32, &AckedSpan) -> bool) {
        self.0.retain(|partition, spans| {
            spans.retain(|span| is_wanted(*partition, span));
            !spans.is_empty()
        });
    }

    /// A copy in which every `step` spans are merged into one.
    fn coarsened(&self, step: usize) -> BalancedAcks {
        let merge = |spans: &[AckedSpan]| AckedSpan {
            first_upstream_offset: spans[0].first_upstream_offset,
            ..spans[spans.len() - 1]
        };
        let lists = self
            .0
            .iter()
            .map(|(partition, spans)| (*partition, spans.rchunks(step).rev().map(merge).collect()));
        BalancedAcks(lists.collect())
    }
}

/// Tells a message from one that has taken its offset.
pub(crate) fn short_fingerprint(message: &Fingerprint) -> u32 {
    let id = XxHash3_64::oneshot_with_seed(message.origin_timestamp, &message.id.to_le_bytes());
    (id ^ message.hash) as u32
}

/// What a feed knows of its upstream log, apart from its position and its last message.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SavedLog {
    /// Upstream's end offset, if the feed was behind. Release 0.8.0 reads this instead of `ledger`.
    pub backlog_end: Option<u64>,
    /// Its hash is a [`short_fingerprint`].
    pub witness: Witness,
    /// The bytes of an `ingest::iggy::ledger::Ledger`, or none.
    pub ledger: Vec<u8>,
}

/// Decodes the lists of an entry one after another. An entry may end after any of them.
struct KeyedLists<'a> {
    rest: &'a [u8],
    has_failed: bool,
}

impl KeyedLists<'_> {
    /// The next list. It is empty after the end of the entry, and from an error on.
    fn take<T: DeserializeOwned>(&mut self) -> Vec<(u64, T)> {
        let bytes = std::mem::take(&mut self.rest);
        let Ok((list, rest)) = postcard::take_from_bytes(bytes) else {
            self.has_failed |= !bytes.is_empty();
            return Vec::new();
        };
        self.rest = rest;
        list
    }
}

fn opaque_entries<'a>(
    files: &'a StateFiles,
    source: &'a str,
) -> impl Iterator<Item = &'a OpaqueState> {
    let of_source = files.usable().filter(move |file| *file.source == *source);
    of_source.flat_map(|file| &file.opaque_entries)
}

/// The acks and the logs in a source's state files, by [`entry_key`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct SavedAcks {
    acks: Arc<BTreeMap<u64, BalancedAcks>>,
    logs: Arc<BTreeMap<u64, SavedLog>>,
}

impl SavedAcks {
    /// Reads the files of all shards, because a feed may have moved. Returns `None` if they have
    /// neither acks nor logs.
    pub fn read(files: &StateFiles, source: &str) -> Option<SavedAcks> {
        SavedAcks::of_entries(opaque_entries(files, source))
    }

    /// Like [`SavedAcks::read`], but returns `None` only if something cannot be decoded.
    pub(crate) fn read_all(files: &StateFiles, source: &str) -> Option<SavedAcks> {
        let (saved, is_complete) = SavedAcks::decode(opaque_entries(files, source));
        is_complete.then_some(saved)
    }

    /// The acks among these entries of state files, unless there are none.
    pub fn of_entries<'a>(entries: impl IntoIterator<Item = &'a OpaqueState>) -> Option<SavedAcks> {
        let (saved, _) = SavedAcks::decode(entries);
        Some(saved).filter(|it| !it.acks.is_empty() || !it.logs.is_empty())
    }

    /// Returns all that can be decoded, and whether that is everything.
    fn decode<'a>(entries: impl IntoIterator<Item = &'a OpaqueState>) -> (SavedAcks, bool) {
        let entries = entries.into_iter().filter(|entry| entry.checkpoint.is_mirror_acks());
        let mut acks = BTreeMap::new();
        let mut logs = BTreeMap::<u64, SavedLog>::new();
        let mut is_complete = true;
        for entry in entries {
            let mut lists = KeyedLists { rest: &entry.checkpoint.bytes, has_failed: false };
            acks.extend(lists.take::<BalancedAcks>());
            let ends = lists.take::<u64>();
            // Releases up to 0.7.0 saved only the first message of a backlog as its witness.
            let heads = lists.take::<KnownMessage>();
            let witnesses = lists.take::<Witness>();
            let ledgers = lists.take::<Vec<u8>>();
            is_complete &= !lists.has_failed;
            for (key, ledger) in ledgers {
                logs.entry(key).or_default().ledger = ledger;
            }
            for (key, end) in ends {
                logs.entry(key).or_default().backlog_end = Some(end);
            }
            for (key, head) in heads {
                logs.entry(key).or_default().witness.message = Some(head);
            }
            for (key, witness) in witnesses {
                logs.entry(key).or_default().witness = witness;
            }
        }
        (SavedAcks { acks: Arc::new(acks), logs: Arc::new(logs) }, is_complete)
    }

    /// The acks that were saved together with `entry`.
    pub(crate) fn of(&self, entry: &FeedState) -> BalancedAcks {
        self.acks.get(&entry_key(entry)).cloned().unwrap_or_default()
    }

    /// What was saved of the upstream log together with `entry`.
    pub(crate) fn log_of(&self, entry: &FeedState) -> SavedLog {
        self.logs.get(&entry_key(entry)).cloned().unwrap_or_default()
    }

    /// A state file with the feeds of `state` and the acks that belong to them.
    pub fn file(saved: Option<&SavedAcks>, state: StateFile) -> StateFile {
        let no_acks = BalancedAcks::default();
        let entry = saved.and_then(|saved| {
            SavedAcks::encode(state.feeds.iter().map(|entry| {
                let acks = saved.acks.get(&entry_key(entry)).unwrap_or(&no_acks);
                (entry, acks, saved.log_of(entry))
            }))
        });
        state.with_routed(entry)
    }

    /// The entry of a state file that holds the acks of these feeds and their logs, unless there is
    /// nothing to save.
    pub fn encode<'a>(
        feeds: impl Iterator<Item = (&'a FeedState, &'a BalancedAcks, SavedLog)>,
    ) -> Option<RoutedState> {
        let mut with_acks: Vec<(&FeedState, &BalancedAcks)> = Vec::new();
        let mut ends = Vec::new();
        let mut witnesses = Vec::new();
        let mut ledgers = Vec::new();
        for (entry, acks, SavedLog { backlog_end, witness, ledger }) in feeds {
            ledgers.extend((!ledger.is_empty()).then(|| (entry_key(entry), ledger)));
            with_acks.extend((!acks.0.is_empty()).then_some((entry, acks)));
            ends.extend(backlog_end.map(|end| (entry_key(entry), end)));
            witnesses.extend((witness != Witness::default()).then(|| (entry_key(entry), witness)));
        }
        ends.truncate(MAX_SAVED_LOGS);
        // An append time only saves a grace period, so such witnesses are left out first.
        witnesses.sort_by_key(|(_, witness)| witness.probe_offset().is_none());
        witnesses.truncate(MAX_SAVED_LOGS);
        let mut lists = 0;
        let feeds = with_acks.into_iter().take_while(|(_, acks)| {
            lists += acks.0.len();
            lists <= MAX_SAVED_SPANS
        });
        let feeds: Vec<_> = feeds.collect();
        let spans: usize = feeds.iter().flat_map(|(_, acks)| acks.0.values()).map(Vec::len).sum();
        let step = spans.div_ceil(MAX_SAVED_SPANS);
        let saved: Vec<_> =
            feeds.iter().map(|(entry, acks)| (entry_key(entry), acks.coarsened(step))).collect();
        let no_heads: &[(u64, KnownMessage)] = &[];
        let is_last = witnesses.is_empty() && ledgers.is_empty();
        let bytes = match (saved.is_empty(), ends.is_empty(), is_last) {
            (true, true, true) => return None,
            (false, true, true) => postcard::to_vec(&saved),
            (_, false, true) => postcard::to_vec(&(saved, ends)),
            (_, _, false) => postcard::to_vec(&(saved, ends, no_heads, witnesses)),
        };
        let mut bytes = bytes.expect("serializing into memory does not fail");
        let mut size = bytes.len();
        ledgers.retain(|(_, ledger)| {
            // The key and the length take at most 13 bytes.
            size += ledger.len() + 13;
            size <= MAX_ENTRY_BYTES
        });
        if !ledgers.is_empty() {
            bytes.extend(postcard::to_vec(&ledgers).unwrap_or_default());
        }
        Some(RoutedState {
            delivery: DeliveryState::default(),
            checkpoint: Checkpoint::Opaque(OpaqueCheckpoint {
                kind: RESET_KIND.to_owned(),
                version: MIRROR_ACKS_VERSION,
                bytes,
                display: "the latest acks of a balanced mirror".to_owned(),
            }),
        })
    }
}

/// Identifies one save of one feed, so that acks never outlive a position that was reset or
/// rebuilt.
fn entry_key(entry: &FeedState) -> u64 {
    let (up, down) = (&entry.upstream, &entry.downstream);
    let names = [&up.stream, &up.topic, &down.stream, &down.topic].map(|name| name.as_bytes());
    let numbers = [entry.partition.into(), entry.epoch, entry.sequence, entry.position];
    let numbers = numbers.map(u64::to_le_bytes);
    let parts = names.into_iter().chain([numbers.as_flattened()]);
    parts.fold(entry.downstream_created_at, XxHash3_64::oneshot_with_seed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::TopicName;
    use crate::statefile::witness::AppendTime;

    const GOLDEN: &[u8] = include_bytes!("../../tests/golden/state/v1.mirror_acks");

    /// The acks of `count` single messages, whose offsets are the same on both sides.
    fn acks_of(count: u64) -> BalancedAcks {
        let mut acks = BalancedAcks::default();
        for offset in 0..count {
            let first_upstream_offset = offset;
            let last_offset = offset;
            let span = AckedSpan {
                first_upstream_offset,
                last_offset,
                len: 5,
                fingerprint: 6,
                acked_at: 7,
            };
            acks.record(2, span);
        }
        acks
    }

    fn entry() -> FeedState {
        FeedState::fresh(TopicName::new("s", "t"), TopicName::new("s", "u"), 1)
    }

    fn bytes_of<'a>(feeds: impl Iterator<Item = (&'a FeedState, &'a BalancedAcks)>) -> Vec<u8> {
        bytes_with_log(feeds, SavedLog::default())
    }

    fn bytes_with_log<'a>(
        feeds: impl Iterator<Item = (&'a FeedState, &'a BalancedAcks)>,
        log: SavedLog,
    ) -> Vec<u8> {
        let feeds = feeds.map(|(entry, acks)| (entry, acks, log.clone()));
        let Checkpoint::Opaque(saved) = SavedAcks::encode(feeds).unwrap().checkpoint else {
            panic!("the acks are no slot")
        };
        assert!(saved.is_mirror_acks());
        saved.bytes
    }

    #[test]
    fn few_spans_cover_every_ack_and_repeat_at_most_four_times_the_loss() {
        let count = 20_000;
        let spans = &acks_of(count).0[&2];
        assert!(spans.len() <= 20 && spans[0].first_upstream_offset == 0, "{spans:?}");
        assert!(spans.is_sorted_by(|old, new| old.last_offset + 1 == new.first_upstream_offset));
        for span in spans {
            let lost = count - span.last_offset;
            let resent = count - span.first_upstream_offset;
            assert!(resent <= 4 * lost, "{span:?}");
        }
    }

    #[test]
    fn the_acks_of_any_number_of_feeds_fit_a_state_file() {
        let entry = entry();
        let acks = acks_of(1000);
        let bytes = bytes_of(std::iter::repeat_n((&entry, &acks), 3 * MAX_SAVED_SPANS));
        let saved: Vec<(u64, BalancedAcks)> = postcard::from_bytes(&bytes).unwrap();
        assert!(bytes.len() < 1 << 20 && saved.len() == MAX_SAVED_SPANS);
        let spans = &saved[0].1.0[&2];
        assert_eq!((spans[0].first_upstream_offset, spans[spans.len() - 1].last_offset), (0, 999));
    }

    #[test]
    fn the_format_is_frozen() {
        assert_eq!(bytes_of([(&entry(), &acks_of(2))].into_iter()), GOLDEN);
    }

    #[test]
    fn the_format_with_the_end_of_a_backlog_is_frozen() {
        let golden = include_bytes!("../../tests/golden/state/v1.mirror_backlog");
        let log = SavedLog { backlog_end: Some(55), ..SavedLog::default() };
        assert_eq!(bytes_with_log([(&entry(), &acks_of(2))].into_iter(), log), golden);
    }

    fn log_in(bytes: &[u8]) -> SavedLog {
        let (entry, acks) = (entry(), acks_of(1));
        let saved = SavedAcks::encode([(&entry, &acks, SavedLog::default())].into_iter());
        let (source, feeds, captures) = ("m".into(), Vec::new(), Vec::new());
        let state = StateFile { feeds, captures, ..StateFile::empty(source, 0, 1, 0) };
        let mut entries = state.with_routed(saved).opaque_entries;
        entries[0].checkpoint.bytes = bytes.to_vec();
        SavedAcks::of_entries(&entries).unwrap().log_of(&entry)
    }

    #[test]
    fn the_head_of_a_backlog_that_a_release_has_saved_becomes_a_witness() {
        let log = log_in(include_bytes!("../../tests/golden/state/v1.mirror_backlog_head"));
        let message = Some(KnownMessage { offset: 8, hash: 9 });
        assert_eq!(
            (log.backlog_end, log.witness),
            (Some(55), Witness { message, ..Witness::default() })
        );
    }

    #[test]
    fn the_format_with_a_witness_is_frozen() {
        let golden = include_bytes!("../../tests/golden/state/v1.mirror_witness");
        let message = Some(KnownMessage { offset: 8, hash: 9 });
        let appended = Some(AppendTime { offset: 10, micros: 11 });
        let log = SavedLog {
            backlog_end: Some(55),
            witness: Witness { start: 7, message, appended },
            ledger: Vec::new(),
        };
        assert_eq!(bytes_with_log([(&entry(), &acks_of(2))].into_iter(), log.clone()), golden);
        assert_eq!(log_in(golden), log);
    }

    #[test]
    fn a_ledger_follows_the_lists_that_earlier_releases_read() {
        let before = include_bytes!("../../tests/golden/state/v1.mirror_witness");
        let log = SavedLog { ledger: vec![1, 2, 3], ..log_in(before) };
        let bytes = bytes_with_log([(&entry(), &acks_of(2))].into_iter(), log.clone());
        let key = postcard::to_vec(&entry_key(&entry())).unwrap();
        assert_eq!(bytes, [&before[..], &[1], &key, &[3, 1, 2, 3]].concat());
        assert_eq!(log_in(&bytes), log);
    }
}
