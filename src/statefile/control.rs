//! A mirror's control file. It holds the start offsets of partitions that have no position yet, and
//! the stops that need an operator. The control thread writes it, and removes it when it is empty.
//!
//! Other facts are stored as starts with special names. A source with patterns records when
//! it first listed upstream, because topics created later start at their first message. After a
//! reset or a rebuild, the former destination topics are recorded, so that a mirror in the opposite
//! direction is recognized as a recovery. A reset also records the positions that it forgets, so
//! that a later start beyond them becomes a gap. A deleted topic is marked once it is retired.
//! A partition is marked while it waits for the new copy that an operator has ordered.
//!
//! It has the header of a state file with a version of its own, and a postcard body.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::FeedState;
use super::format::{self, Fault, FormatError};
use super::inspect::is_source_key;
use super::markers::released_divergence;
use crate::batch::TopicName;

/// Any change to the types of this file is a new version.
const VERSION: u32 = 1;

/// How many former destinations are saved. One that upstream still has is enough.
const MAX_DESTINATIONS: usize = 32;

/// An upstream topic and its destination.
pub(crate) type TopicPair = (TopicName, TopicName);

/// The content of a control file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ControlState {
    pub starts: BTreeMap<TopicPair, TopicStart>,
    /// By topic and partition. A stop without a partition is that of the whole topic.
    pub stops: BTreeMap<(TopicPair, Option<u32>), Stop>,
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
}

impl TopicStart {
    /// In place of an `initial_offset`, for offsets that come from `import_state` or a leftover.
    const IMPORTED: &str = "imported";

    /// The topic's creation time is 0 until it is first seen. `initial_offset` applies to none of
    /// its partitions, so one without an offset starts at its first message.
    pub fn imported(offsets: BTreeMap<u32, u64>, seen_at: u64) -> TopicStart {
        TopicStart { seen_at, found: Some((0, 0)), initial_offset: Self::IMPORTED.into(), offsets }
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

    fn encode(self) -> u64 {
        match self {
            Recopy::IntoEmpty => 0,
            Recopy::AfterRemains(created_at) => created_at,
            Recopy::AfterAnything => u64::MAX,
        }
    }

    fn decode(stored: u64) -> Recopy {
        match stored {
            0 => Recopy::IntoEmpty,
            u64::MAX => Recopy::AfterAnything,
            created_at => Recopy::AfterRemains(created_at),
        }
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

type TopicPairNames = [String; 4];
type ControlBody = (Vec<(TopicPairNames, TopicStart)>, Vec<(TopicPairNames, Option<u32>, Stop)>);

/// `<source>.control`.
pub(crate) fn file_name(source: &str) -> String {
    format!("{source}.control")
}

/// The source of a control file's name.
pub(crate) fn parse_file_name(name: &str) -> Option<&str> {
    name.strip_suffix(".control").filter(|source| is_source_key(source))
}

/// The key of the start that stands for the source's first listing. No topic has an empty name.
pub(crate) fn whole_source() -> TopicPair {
    (TopicName::new("", ""), TopicName::new("", ""))
}

/// Whether this entry records a former destination topic. Such an entry has no upstream name.
pub(crate) fn is_destination((upstream, downstream): &TopicPair) -> bool {
    upstream.stream.is_empty() && upstream.topic.is_empty() && !downstream.stream.is_empty()
}

/// The key of the start that holds the forgotten positions in an upstream topic. Its `seen_at` is
/// the creation time of that topic.
fn forgotten(upstream: &TopicName) -> TopicPair {
    (TopicName::new("", "forgotten"), upstream.clone())
}

/// The key of the start that has a [`Recopy`] in place of each offset.
pub(crate) fn recopy_key(upstream: &TopicName) -> TopicPair {
    (TopicName::new("", "recopy"), upstream.clone())
}

/// The key of the start that has the known end offsets of partitions without a position.
fn known_ends_key(upstream: &TopicName) -> TopicPair {
    (TopicName::new("", "ends"), upstream.clone())
}

pub(crate) fn is_recopy(topic: &TopicPair) -> bool {
    *topic == recopy_key(&topic.1)
}

/// A retired topic is saved as a start under this reserved key. The `seen_at` of that start is the
/// time of the retirement.
pub(crate) fn retirement(upstream: &TopicName) -> TopicPair {
    (TopicName::new("", "retired"), upstream.clone())
}

pub(crate) fn is_retirement(topic: &TopicPair) -> bool {
    *topic == retirement(&topic.1)
}

/// Whether this entry of `starts` is not a start, but what remains of a topic: the positions that
/// a reset has forgotten, the orders to copy it again, the mark of a retired topic, or a leftover.
pub(crate) fn is_remnant((upstream, _): &TopicPair) -> bool {
    upstream.stream.is_empty() && !upstream.topic.is_empty()
}

impl ControlState {
    pub fn is_empty(&self) -> bool {
        self.starts.is_empty() && self.stops.is_empty()
    }

    /// Whether the file holds nothing but what a reset has left of the positions.
    pub fn has_only_forgotten_positions(&self) -> bool {
        self.stops.is_empty() && self.starts.keys().all(is_remnant)
    }

    /// Records the position of `entry`, which a reset forgets.
    pub fn add_forgotten_position(&mut self, entry: &FeedState) {
        let key = forgotten(&entry.upstream);
        let known = self.starts.remove(&key);
        let known = known.filter(|start| start.seen_at == entry.upstream_created_at);
        let mut offsets = known.map(|start| start.offsets).unwrap_or_default();
        offsets.insert(entry.partition, entry.position);
        let seen_at = entry.upstream_created_at;
        let initial_offset = String::new();
        self.starts.insert(key, TopicStart { seen_at, found: None, initial_offset, offsets });
    }

    /// Where a partition of the upstream topic with this creation time stood before a reset.
    pub fn forgotten_position(
        &self,
        upstream: &TopicName,
        created_at: u64,
        partition: u32,
    ) -> Option<u64> {
        let start = self.starts.get(&forgotten(upstream))?;
        start.offsets.get(&partition).copied().filter(|_| start.seen_at == created_at)
    }

    /// The saved end offsets in the upstream topic with this creation time.
    pub fn known_ends(&self, upstream: &TopicName, created_at: u64) -> Option<&BTreeMap<u32, u64>> {
        let ends = self.starts.get(&known_ends_key(upstream))?;
        (ends.seen_at == created_at).then_some(&ends.offsets)
    }

    /// Replaces them, and returns whether that has changed anything.
    pub fn set_known_ends(
        &mut self,
        upstream: &TopicName,
        created_at: u64,
        offsets: BTreeMap<u32, u64>,
    ) -> bool {
        if offsets.is_empty() {
            return self.starts.remove(&known_ends_key(upstream)).is_some();
        }
        let ends = TopicStart { seen_at: created_at, offsets, ..TopicStart::default() };
        self.starts.insert(known_ends_key(upstream), ends.clone()) != Some(ends)
    }

    pub fn recopy(&self, upstream: &TopicName, partition: u32) -> Option<Recopy> {
        let orders = self.starts.get(&recopy_key(upstream))?;
        orders.offsets.get(&partition).copied().map(Recopy::decode)
    }

    pub fn add_recopy(&mut self, upstream: &TopicName, partition: u32, order: Recopy) {
        let orders = self.starts.entry(recopy_key(upstream)).or_default();
        orders.offsets.insert(partition, order.encode());
    }

    /// Withdraws the orders for the selected upstream partitions.
    pub fn cancel_recopies(&mut self, is_selected: impl Fn(&TopicName, u32) -> bool) {
        self.starts.retain(|topic, orders| {
            if !is_recopy(topic) {
                return true;
            }
            orders.offsets.retain(|partition, _| !is_selected(&topic.1, *partition));
            !orders.offsets.is_empty()
        });
    }

    /// When a deleted upstream topic was retired.
    pub fn retired_at(&self, upstream: &TopicName) -> Option<u64> {
        self.starts.get(&retirement(upstream)).map(|start| start.seen_at)
    }

    /// Marks a topic as retired, or removes the mark. Returns whether that has changed anything.
    pub fn set_retired(&mut self, upstream: &TopicName, since: Option<u64>) -> bool {
        let Some(seen_at) = since else {
            return self.starts.remove(&retirement(upstream)).is_some();
        };
        let (found, initial_offset, offsets) = Default::default();
        self.starts
            .insert(retirement(upstream), TopicStart { seen_at, found, initial_offset, offsets });
        true
    }

    /// When a source with patterns first listed upstream. `initial_offset` does not apply to the
    /// topics that were created later.
    pub fn first_listing(&self) -> Option<u64> {
        self.starts.get(&whole_source()).map(|start| start.seen_at)
    }

    pub fn set_first_listing(&mut self, seen_at: u64) {
        let (found, initial_offset, offsets) = Default::default();
        self.starts.insert(whole_source(), TopicStart { seen_at, found, initial_offset, offsets });
    }

    /// The creation time and the name of topics that the source has copied to.
    pub fn destinations(&self) -> BTreeSet<(u64, TopicName)> {
        let starts = self.starts.iter().filter(|(topic, _)| is_destination(topic));
        starts.filter_map(|((_, name), start)| Some((start.found?.0, name.clone()))).collect()
    }

    /// Those and the destinations of `entries`, without the topics that `entries` are copied from.
    pub fn destinations_with(&self, entries: &[FeedState]) -> BTreeSet<(u64, TopicName)> {
        let mut all = self.destinations();
        all.extend(entries.iter().map(|it| (it.downstream_created_at, it.downstream.clone())));
        for entry in entries {
            all.remove(&(entry.upstream_created_at, entry.upstream.clone()));
        }
        all
    }

    pub fn set_destinations(&mut self, destinations: impl Iterator<Item = (u64, TopicName)>) {
        self.starts.retain(|topic, _| !is_destination(topic));
        for (created_at, name) in destinations.take(MAX_DESTINATIONS) {
            let (seen_at, initial_offset, offsets) = Default::default();
            let start =
                TopicStart { seen_at, found: Some((created_at, 0)), initial_offset, offsets };
            self.starts.insert((whole_source().0, name), start);
        }
    }

    /// The topic of each start and each stop.
    pub fn topics(&self) -> impl Iterator<Item = &TopicPair> {
        let topics = self.starts.keys().chain(self.stops.keys().map(|(topic, _)| topic));
        topics.filter(|(upstream, _)| !upstream.stream.is_empty())
    }

    /// Forgets the start of a partition, and what a reset has left of it. Returns whether it had
    /// either.
    pub fn remove_start(&mut self, topic: &TopicPair, partition: u32) -> bool {
        self.remove_offset(topic, partition)
            | self.remove_offset(&forgotten(&topic.0), partition)
            | self.remove_offset(&recopy_key(&topic.0), partition)
            | self.remove_offset(&known_ends_key(&topic.0), partition)
    }

    fn remove_offset(&mut self, topic: &TopicPair, partition: u32) -> bool {
        let Some(start) = self.starts.get_mut(topic) else { return false };
        let had_one = start.offsets.remove(&partition).is_some();
        let is_last = start.offsets.is_empty();
        if is_last {
            self.starts.remove(topic);
        }
        had_one || is_last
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
        let saved: BTreeSet<_> = entries.iter().map(|entry| &entry.upstream).collect();
        self.starts.retain(|topic, _| !is_retirement(topic) || saved.contains(&topic.1));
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

    pub fn encode(&self) -> Vec<u8> {
        let names = |(up, down): &TopicPair| {
            [&up.stream, &up.topic, &down.stream, &down.topic].map(ToString::to_string)
        };
        let starts = self.starts.iter().map(|(topic, start)| (names(topic), start.clone()));
        let stops = self.stops.iter().map(|((topic, p), stop)| (names(topic), *p, stop.clone()));
        let body: ControlBody = (starts.collect(), stops.collect());
        let body = postcard::to_allocvec(&body).expect("serializing into memory does not fail");
        format::add_header_and_padding(VERSION, 0, &body)
    }

    /// `file` names the file in errors.
    pub fn decode(bytes: &[u8], file: &str) -> Result<ControlState, FormatError> {
        let error = |fault| FormatError { file: file.to_owned(), fault };
        let (_, body) = format::verify_and_split_file(bytes, VERSION).map_err(error)?;
        let (starts, stops): ControlBody =
            postcard::from_bytes(body).map_err(|why| error(Fault::BadBody(why.to_string())))?;
        let pair = |[a, b, c, d]: TopicPairNames| (TopicName::new(&a, &b), TopicName::new(&c, &d));
        Ok(ControlState {
            starts: starts.into_iter().map(|(names, start)| (pair(names), start)).collect(),
            stops: stops.into_iter().map(|(names, p, stop)| ((pair(names), p), stop)).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

    fn sample() -> ControlState {
        let start = TopicStart {
            seen_at: 1_000,
            found: Some((900, 2)),
            initial_offset: "latest".into(),
            offsets: [(0, 70), (1, 300)].into(),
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
        ControlState { starts: [(topic(), start)].into(), stops: stops.collect() }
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
        let mut state = ControlState::default();
        state.set_known_ends(&upstream, 10, [(0, 20), (1, 30)].into());
        assert!(state.encode() == golden, "{:?}", state.encode());
        let entry = FeedState::fresh(upstream.clone(), downstream, 0);
        let read = ControlState::decode(golden, "x").unwrap().without_superseded(&[entry]);
        assert_eq!(read.known_ends(&upstream, 10), Some(&[(1, 30)].into()));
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
        ControlState { starts: BTreeMap::new(), stops: [((topic(), Some(0)), stop)].into() }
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
