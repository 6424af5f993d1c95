//! A mirror's control file. It holds the start offsets of partitions that have no position yet, and
//! the stops that need an operator. The control thread writes it, and removes it when it is empty.
//!
//! It also holds the source's [`facts`], such as which topics are retired. [`stored`] defines the
//! bytes.

mod facts;
mod stored;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(crate) use self::facts::{Fact, FactKey, FactKind, TopicLedgers};
use super::FeedState;
use super::markers::released_divergence;
use crate::batch::TopicName;

/// An upstream topic and its destination.
pub(crate) type TopicPair = (TopicName, TopicName);

/// The content of a control file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ControlState {
    pub starts: BTreeMap<TopicPair, TopicStart>,
    /// By topic and partition. A stop without a partition is that of the whole topic.
    pub stops: BTreeMap<(TopicPair, Option<u32>), Stop>,
    facts: BTreeMap<FactKey, Fact>,
}

/// An upstream topic as it was first seen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TopicStart {
    /// When it was first looked up or a start above 0 was fixed, in microseconds since the epoch.
    pub seen_at: u64,
    /// Its creation time and [`FeedState::first_count`], unless it was missing.
    pub found: Option<(u64, u32)>,
    /// The `initial_offset` that `offsets` follow from.
    pub initial_offset: String,
    /// The first upstream offset to copy, by partition.
    pub offsets: BTreeMap<u32, u64>,
    /// When upstream had appended the message before each start, by its own clock. A newer message
    /// below a start shows a purge. These times are stored in a tagged record.
    #[serde(skip)]
    pub append_times: BTreeMap<u32, u64>,
}

impl TopicStart {
    /// In place of an `initial_offset`, for offsets that come from `import_state` or a leftover.
    const IMPORTED: &str = "imported";

    /// The topic's creation time is 0 until it is first seen. `initial_offset` applies to none of
    /// its partitions, so one without an offset starts at its first message.
    pub fn imported(offsets: BTreeMap<u32, u64>, seen_at: u64) -> TopicStart {
        let initial_offset = Self::IMPORTED.into();
        TopicStart {
            seen_at,
            found: Some((0, 0)),
            initial_offset,
            offsets,
            ..TopicStart::default()
        }
    }

    pub fn is_imported(&self) -> bool {
        self.initial_offset == Self::IMPORTED
    }
}

/// An operator's order to copy a partition from upstream's first message. It says which messages of
/// the destination the copy may follow, and it ends when the partition has a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recopy {
    /// `on_nonempty_destination` applies.
    IntoEmpty,
    /// The copy follows what is left in the destination topic with this creation time.
    AfterRemains(u64),
    AfterAnything,
}

impl Recopy {
    pub fn may_append_to(self, created_at: u64) -> bool {
        self == Recopy::AfterAnything || self == Recopy::AfterRemains(created_at)
    }
}

/// A stop with the status `Error`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredStop", into = "StoredStop")]
pub(crate) struct Stop {
    /// The reason code.
    pub reason: String,
    /// What was seen.
    pub detail: String,
    /// Microseconds since the Unix epoch.
    pub since: u64,
    pub epoch: u64,
    pub position: u64,
    /// Set if the feed needs proof before it may resume.
    pub cause: Option<StopCause>,
}

/// The cause of a stop that a later resume might not find again, because retention can remove the
/// messages that show it. The feed resumes only when it has proof that the cause is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StopCause {
    /// The destination holds other messages than the copy.
    Diverged(#[serde(skip)] Divergence),
    /// The destination was purged, deleted or replaced.
    DestinationLost,
    /// Upstream lost messages that were copied.
    HistoryLost,
}

/// How the destination differs from the copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Divergence {
    /// It has other messages, or more.
    #[default]
    OtherMessages,
    /// It lacks messages that it has acked.
    AckedLost,
    /// It counts acked messages, and does not return them.
    Unreadable,
}

/// The fields of a [`Stop`] in their order. Released versions could not read a new cause, so a
/// [`Divergence`] is stored as a reason code of its own, which they only display.
type StoredStop = (String, String, u64, u64, u64, Option<StopCause>);

const DIVERGED: &str = "diverged";
const DIVERGENCE_CODES: [(Divergence, &str); 2] = [
    (Divergence::AckedLost, "diverged_acked_lost"),
    (Divergence::Unreadable, "diverged_unreadable"),
];

impl From<Stop> for StoredStop {
    fn from(Stop { reason, detail, since, epoch, position, cause }: Stop) -> StoredStop {
        let code = DIVERGENCE_CODES.iter().find(|it| cause == Some(StopCause::Diverged(it.0)));
        (code.map_or(reason, |it| it.1.to_owned()), detail, since, epoch, position, cause)
    }
}

impl From<StoredStop> for Stop {
    fn from((mut reason, detail, since, epoch, position, mut cause): StoredStop) -> Stop {
        if let Some(StopCause::Diverged(divergence)) = &mut cause {
            match DIVERGENCE_CODES.iter().find(|it| it.1 == reason) {
                Some(coded) => (*divergence, reason) = (coded.0, DIVERGED.to_owned()),
                None if reason == DIVERGED => *divergence = released_divergence(&detail),
                None => {}
            }
        }
        Stop { reason, detail, since, epoch, position, cause }
    }
}

impl ControlState {
    pub fn with_starts(starts: impl IntoIterator<Item = (TopicPair, TopicStart)>) -> ControlState {
        ControlState { starts: starts.into_iter().collect(), ..ControlState::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.starts.is_empty() && self.stops.is_empty() && self.facts.is_empty()
    }

    /// Whether the file holds nothing but what a reset has left of the positions.
    pub fn has_only_forgotten_positions(&self) -> bool {
        self.starts.is_empty()
            && self.stops.is_empty()
            && self.facts.keys().all(|key| key.kind.is_remnant())
    }

    /// The topic of each start and each stop.
    pub fn topics(&self) -> impl Iterator<Item = &TopicPair> {
        self.starts.keys().chain(self.stops.keys().map(|(topic, _)| topic))
    }

    /// Adds the content of `other`. The starts of one topic are joined.
    pub fn append(&mut self, other: ControlState) {
        for (topic, mut start) in other.starts {
            let earlier = self.starts.remove(&topic).unwrap_or_default();
            start.offsets.extend(earlier.offsets);
            start.append_times.extend(earlier.append_times);
            self.starts.insert(topic, start);
        }
        self.stops.extend(other.stops);
        self.facts.extend(other.facts);
    }

    /// Forgets the start of a partition, and what a reset has left of it. Returns whether it had
    /// either.
    pub fn remove_start(&mut self, topic: &TopicPair, partition: u32) -> bool {
        let had_facts = self.remove_partition_facts(&topic.0, partition);
        let Some(start) = self.starts.get_mut(topic) else { return had_facts };
        let had_offset = start.offsets.remove(&partition).is_some();
        start.append_times.remove(&partition);
        let is_last = start.offsets.is_empty();
        if is_last {
            self.starts.remove(topic);
        }
        had_facts || had_offset || is_last
    }

    /// Removes what the newest entries of the state files have superseded: a start by any
    /// position, a stop by a later position or a new epoch. A stop with a [`StopCause`] is also
    /// removed when its partition has no saved position, and so is the mark of a retired topic.
    pub fn without_superseded(mut self, entries: &[FeedState]) -> ControlState {
        let mut reached = BTreeMap::new();
        for entry in entries {
            let topic = (entry.upstream.clone(), entry.downstream.clone());
            self.remove_start(&topic, entry.partition);
            reached.insert((topic, Some(entry.partition)), entry);
        }
        self.remove_facts_without_position(entries);
        self.stops.retain(|key, stop| match reached.get(key) {
            // A stopped feed moves back to a new gap if it finds that its copy has lost a tail.
            Some(entry)
                if stop.cause == Some(StopCause::HistoryLost)
                    && entry.position < stop.position
                    && entry.gaps.last().is_some_and(|gap| gap.first == entry.position) =>
            {
                true
            }
            Some(entry) => (entry.epoch, entry.position) <= (stop.epoch, stop.position),
            None => stop.cause.is_none(),
        });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::stored::VERSION;
    use super::*;
    use crate::statefile::format::{self, Fault};

    const GOLDEN: &[u8] = include_bytes!("../../tests/golden/state/v1.control");

    fn topic() -> TopicPair {
        (TopicName::new("s", "a"), TopicName::new("copy", "b"))
    }

    #[test]
    fn a_refill_follows_only_the_remains_of_its_own_topic() {
        assert!(Recopy::AfterRemains(7).may_append_to(7));
        assert!(!Recopy::AfterRemains(7).may_append_to(8));
        assert!(!Recopy::IntoEmpty.may_append_to(7));
    }

    #[test]
    fn the_append_times_of_starts_are_frozen() {
        let golden = include_bytes!("../../tests/golden/state/v1.control_append_times");
        let mut state = sample();
        state.starts.values_mut().for_each(|start| start.append_times = [(1, 950)].into());
        assert_eq!(ControlState::decode(golden, "file").unwrap(), state);
        assert_eq!(state.encode(), golden);
    }

    fn sample() -> ControlState {
        let start = TopicStart {
            seen_at: 1_000,
            found: Some((900, 2)),
            initial_offset: "latest".into(),
            offsets: [(0, 70), (1, 300)].into(),
            ..TopicStart::default()
        };
        let causes = [
            StopCause::Diverged(Divergence::OtherMessages),
            StopCause::DestinationLost,
            StopCause::HistoryLost,
        ]
        .map(Some);
        let stops =
            [Some(2), Some(3), Some(4), None].into_iter().zip(causes.into_iter().chain([None]));
        let stops = stops.map(|(partition, cause)| {
            let reason = "reason".into();
            let detail = "detail".into();
            ((topic(), partition), Stop { reason, detail, since: 5, epoch: 1, position: 10, cause })
        });
        ControlState { stops: stops.collect(), ..ControlState::with_starts([(topic(), start)]) }
    }

    #[test]
    fn version_1_files_stay_readable_and_writable() {
        assert!(sample().encode() == GOLDEN, "the bytes of version 1 changed: that needs a 2");
        assert_eq!(ControlState::decode(GOLDEN, "x").unwrap(), sample());
    }

    #[test]
    fn the_mark_of_a_retired_topic_is_frozen_and_lasts_as_long_as_its_position() {
        let golden = include_bytes!("../../tests/golden/state/v1.control_retired");
        let mut state = ControlState::default();
        state.set_retired(&topic().0, Some(77));
        assert!(state.encode() == golden, "{:?}", state.encode());
        let entry = FeedState::fresh(topic().0, topic().1, 0);
        let read = ControlState::decode(golden, "x").unwrap().without_superseded(&[entry]);
        assert_eq!((read.retired_at(&topic().0), read.topics().count()), (Some(77), 0));
        assert!(read.without_superseded(&[]).is_empty());
    }

    #[test]
    fn known_ends_are_frozen_and_end_with_a_position() {
        let golden = include_bytes!("../../tests/golden/state/v1.control_ends");
        let (upstream, downstream) = topic();
        let state = ControlState::decode(golden, "x").unwrap();
        assert_eq!(state.known_ends(&upstream), Some((10, &[(0, 20), (1, 30)].into())));
        assert!(state.encode() == golden, "{:?}", state.encode());
        let entry = FeedState::fresh(upstream.clone(), downstream, 0);
        let read = ControlState::decode(golden, "x").unwrap().without_superseded(&[entry]);
        assert_eq!(read.known_ends(&upstream), Some((10, &[(1, 30)].into())));
    }

    #[test]
    fn ledgers_are_frozen_and_replace_known_ends() {
        let golden = include_bytes!("../../tests/golden/state/v1.control_ledgers");
        let ends = include_bytes!("../../tests/golden/state/v1.control_ends");
        let (upstream, _) = topic();
        let mut state = ControlState::decode(ends, "x").unwrap();
        let saved =
            TopicLedgers { created_at: 10, ledgers: [(0, vec![1, 2]), (1, vec![3])].into() };
        state.set_ledgers(&upstream, saved.clone());
        assert!(state.encode() == golden, "{:?}", state.encode());
        let read = ControlState::decode(golden, "x").unwrap();
        assert_eq!((read.ledgers(&upstream), read.known_ends(&upstream)), (Some(&saved), None));
    }

    #[test]
    fn an_order_to_copy_again_is_frozen_and_ends_with_a_position() {
        let golden = include_bytes!("../../tests/golden/state/v1.control_recopy");
        let (upstream, downstream) = topic();
        let mut state = ControlState::default();
        state.add_recopy(&upstream, 0, Recopy::IntoEmpty);
        state.add_recopy(&upstream, 1, Recopy::AfterAnything);
        assert!(state.encode() == golden, "{:?}", state.encode());
        let entry = FeedState::fresh(upstream.clone(), downstream, 0);
        let read = ControlState::decode(golden, "x").unwrap().without_superseded(&[entry]);
        assert_eq!(
            [0, 1].map(|id| read.recopy(&upstream, id)),
            [None, Some(Recopy::AfterAnything)]
        );
    }

    fn diverged(detail: &str, divergence: Divergence) -> ControlState {
        let reason = DIVERGED.to_owned();
        let detail = detail.to_owned();
        let cause = Some(StopCause::Diverged(divergence));
        let stop = Stop { reason, detail, since: 5, epoch: 1, position: 10, cause };
        ControlState { stops: [((topic(), Some(0)), stop)].into(), ..ControlState::default() }
    }

    #[test]
    fn a_divergence_is_saved_as_a_code_whatever_its_detail_says() {
        let codes = include_str!("../../tests/golden/state/divergence.codes").lines();
        for (divergence, code) in [Divergence::AckedLost, Divergence::Unreadable].iter().zip(codes)
        {
            let state = diverged("any words", *divergence);
            assert_eq!(ControlState::decode(&state.encode(), "x").unwrap(), state);
            let stored: Vec<StoredStop> = state.stops.into_values().map(StoredStop::from).collect();
            assert_eq!(stored[0].0, code);
        }
    }

    /// Each file holds a detail with the phrase as released versions save it, then one without.
    #[test]
    fn a_divergence_that_a_release_saved_as_a_phrase_is_migrated() {
        for (details, divergence) in [
            (include_str!("../../tests/golden/state/acked_loss.marker"), Divergence::AckedLost),
            (
                include_str!("../../tests/golden/state/unreadable_copy.marker"),
                Divergence::Unreadable,
            ),
        ] {
            for (detail, expected) in details.lines().zip([divergence, Divergence::OtherMessages]) {
                let released = diverged(detail, Divergence::OtherMessages).encode();
                assert_eq!(
                    ControlState::decode(&released, "x").unwrap(),
                    diverged(detail, expected)
                );
            }
        }
    }

    #[test]
    fn damage_and_newer_versions_are_refused_and_noise_never_panics() {
        let mut rng = fastrand::Rng::with_seed(1);
        for at in 0..GOLDEN.len() {
            let mut bytes = GOLDEN.to_vec();
            bytes[at] ^= 1 << rng.u8(0..8);
            assert!(ControlState::decode(&bytes, "x").is_err(), "byte {at}");
            let mut body = format::verify_and_split_file(GOLDEN, VERSION).unwrap().1.to_vec();
            let at = at % body.len();
            body[at] = rng.u8(..);
            if let Ok(read) =
                ControlState::decode(&format::add_header_and_padding(VERSION, 0, &body), "x")
            {
                assert_eq!(ControlState::decode(&read.encode(), "x").unwrap(), read);
            }
        }
        let newer =
            ControlState::decode(&format::add_header_and_padding(2, 0, b""), "x").unwrap_err();
        assert_eq!(newer.fault, Fault::NewerVersion { seen: 2, known: 1 });
    }

    #[test]
    fn a_position_supersedes_a_start_and_progress_supersedes_a_stop() {
        let entry = |partition, epoch, position| FeedState {
            epoch,
            position,
            ..FeedState::fresh(topic().0, topic().1, partition)
        };
        let left = sample().without_superseded(&[entry(0, 0, 70), entry(2, 1, 10), entry(3, 2, 0)]);
        assert_eq!(left.starts[&topic()].offsets, [(1, 300)].into());
        assert_eq!(left.stops.keys().map(|key| key.1).collect::<Vec<_>>(), [None, Some(2)]);
        assert!(left.without_superseded(&[entry(1, 0, 300)]).starts.is_empty());
    }
}
