//! Runs a watcher against a model of a server, and counts its requests.

use super::*;
use crate::iggy_wire::PartitionInfo;

const ROUND_TRIP: u64 = 80;

/// A watcher of the stream `s`, and a server that answers one round trip after each request.
struct Rig {
    watcher: TopicWatcher,
    now: u64,
    round_trip: u64,
    /// The message count of each partition, by topic.
    counts: Vec<Vec<u64>>,
    has_summaries: bool,
    listing_failure: Option<WatchFailure>,
    in_flight: VecDeque<(u64, WatchRequest, Result<Reply, WatchFailure>)>,
    listings: usize,
    lookups: usize,
    changes: Vec<(u64, TopicChange)>,
}

fn name(topic: usize) -> TopicName {
    TopicName::new("s", &topic.to_string())
}

impl Rig {
    /// Returns a rig whose watcher has seen all its topics and has become quiet.
    fn new(topics: usize, partitions: usize, has_summaries: bool) -> Rig {
        let mut rig = Rig {
            watcher: TopicWatcher::new(IdlePace::default()),
            now: 0,
            round_trip: ROUND_TRIP,
            counts: vec![vec![1; partitions]; topics],
            has_summaries,
            listing_failure: None,
            in_flight: VecDeque::new(),
            listings: 0,
            lookups: 0,
            changes: Vec::new(),
        };
        (0..topics).for_each(|topic| rig.watcher.watch(&name(topic)));
        rig.run(3_000, |_| None);
        assert_eq!(rig.changes.len(), topics, "each topic is reported once");
        rig.forget();
        rig
    }

    fn forget(&mut self) {
        self.listings = 0;
        self.lookups = 0;
        self.changes.clear();
    }

    fn info(&self, topic: usize) -> TopicInfo {
        let row = |(id, count): (u32, &u64)| PartitionInfo {
            id,
            created_at: 1,
            current_offset: count.saturating_sub(1),
            messages_count: *count,
        };
        let messages_count = self.counts[topic].iter().sum();
        TopicInfo {
            partitions_count: self.counts[topic].len() as u32,
            size: 100 * messages_count,
            messages_count,
            partitions: (0..).zip(&self.counts[topic]).map(row).collect(),
            ..TopicInfo::example(&topic.to_string(), 1)
        }
    }

    fn answer(&mut self, request: &WatchRequest) -> Result<Reply, WatchFailure> {
        let WatchRequest::Lookup(name) = request else {
            self.listings += 1;
            let topics = (0..self.counts.len()).map(|topic| self.info(topic)).collect();
            return self.listing_failure.clone().map_or(Ok(Reply::Topics(topics)), Err);
        };
        self.lookups += 1;
        Ok(Reply::Topic(Some(self.info(name.topic.parse().unwrap()))))
    }

    /// Runs for `millis`. Each millisecond, `writes` may name a topic and partition to append to.
    fn run(&mut self, millis: u64, mut writes: impl FnMut(u64) -> Option<(usize, usize)>) {
        for _ in 0..millis {
            self.now += 1;
            let now = Millis(self.now);
            if let Some((topic, partition)) = writes(self.now) {
                self.counts[topic][partition] += 1;
            }
            if self.has_summaries && self.now.is_multiple_of(200) && self.watcher.wants_summary() {
                let messages = self.counts.iter().flatten().sum();
                let topics = self.counts.len() as u32;
                let bytes = 100 * messages;
                let totals = StreamTotals { created_at: 1, topics, messages, bytes };
                self.watcher.handle_summary(now, Some([("s".into(), totals)].into()));
            }
            while let Some((_, request, reply)) = self.in_flight.pop_front_if(|it| it.0 <= now.0) {
                self.watcher.handle_reply(now, &request, reply);
            }
            self.watcher.handle_timeout(now, |_| true);
            while let Some(request) = self.watcher.pop_request() {
                let reply = self.answer(&request);
                self.in_flight.push_back((self.now + self.round_trip, request, reply));
            }
            self.changes.extend(self.watcher.take_changes().into_iter().map(|it| (now.0, it)));
        }
    }
}

#[test]
fn a_quiet_stream_costs_summaries_and_a_rare_listing_and_is_still_seen() {
    let mut rig = Rig::new(100, 3, true);
    rig.run(60_000, |_| None);
    assert_eq!((rig.listings, rig.lookups, rig.changes.len()), (2, 0, 0));
    assert_eq!(rig.watcher.seen_at(|_| true), Some(Millis(rig.now)));
}

#[test]
fn a_topic_that_is_never_seen_does_not_count_for_the_time_of_the_others() {
    let mut rig = Rig::new(2, 1, false);
    rig.watcher.watch(&TopicName::new("other", "0"));
    assert_eq!(rig.watcher.seen_at(|_| true), None);
    let seen_at = rig.watcher.seen_at(|topic| &*topic.stream == "s");
    assert!(seen_at > Some(Millis(rig.now - 500)), "{seen_at:?}");
}

#[test]
fn a_known_topic_is_restated_for_a_later_mirror_without_a_request() {
    let mut rig = Rig::new(1, 3, true);
    let change = rig.watcher.restate(&name(0)).unwrap();
    assert_eq!((change.created_at, change.new_partition_count), (Some(1), Some(3)));
    assert!((0..3).all(|partition| change.hint_for(partition).is_some()));
    assert_eq!(rig.watcher.restate(&name(1)), None);
    rig.run(5_000, |_| None);
    assert_eq!((rig.lookups, rig.changes.len()), (0, 0));
}

#[test]
fn a_topic_that_is_busy_when_its_watch_begins_is_not_taken_for_idle() {
    let mut rig = Rig { round_trip: 1, in_flight: VecDeque::new(), ..Rig::new(1, 1, false) };
    rig.watcher = TopicWatcher::new(IdlePace::default());
    rig.watcher.watch(&name(0));
    rig.run(IdlePace::default().interval().as_millis() as u64 / 2, |_| Some((0, 0)));
    assert!(rig.changes.len() > 1, "{:?}", rig.changes);
}

#[test]
fn one_message_costs_three_listings_and_a_lookup_only_in_a_topic_of_many_partitions() {
    for (partitions, lookups, named) in [(3, 0, None), (6, 1, Some([(2, Some(2))].into()))] {
        let mut rig = Rig::new(100, partitions, true);
        rig.run(10_000, |now| (now == 3_001).then_some((7, 2)));
        assert_eq!((rig.listings, rig.lookups), (3, lookups));
        let [(_, change)] = &rig.changes[..] else { panic!("{:?}", rig.changes) };
        assert_eq!((&change.topic, &change.partitions), (&name(7), &named));
        assert_eq!((change.new_messages, change.new_bytes), (1, 100));
    }
}

#[test]
fn a_busy_stream_is_listed_without_summaries_and_only_its_hot_topic_is_looked_up() {
    let mut rig = Rig::new(100, 3, true);
    let writes = |now: u64| match now % 20 {
        0 => Some((0, 1)),
        1 => Some((1 + (now / 20 % 99) as usize, 0)),
        _ => None,
    };
    rig.run(4_000, writes);
    rig.forget();
    rig.run(14_000, writes);
    assert!(!rig.watcher.wants_summary());
    assert_eq!((rig.listings, rig.lookups), (100, 100), "a round takes 80 ms, and its pause 60");
    let hot = rig.changes.iter().filter(|(_, change)| change.topic == name(0));
    assert!(hot.clone().count() == 100 && hot.clone().all(|it| it.1.partitions.is_some()));
}

#[test]
fn the_listings_end_with_a_burst_and_the_next_message_is_still_found() {
    let mut rig = Rig::new(20, 6, true);
    rig.run(5_000, |now| now.is_multiple_of(50).then_some(((now / 50 % 20) as usize, 0)));
    rig.forget();
    rig.run(10_000, |_| None);
    assert_eq!(rig.listings, 3, "one finds the last message, and two find nothing");
    rig.forget();
    let at = rig.now + 1;
    rig.run(1_000, |now| (now == at).then_some((7, 2)));
    assert_eq!(rig.changes.len(), 1);
}

#[test]
fn a_failed_listing_is_replaced_by_lookups_at_once() {
    for failure in [WatchFailure::Unusable, WatchFailure::Refused(ServerError::UNAUTHORIZED)] {
        let mut rig = Rig::new(10, 1, false);
        rig.listing_failure = Some(failure);
        rig.run(2_000, |now| (now == 3_100).then_some((4, 0)));
        assert_eq!(rig.listings, 1);
        let [(at, change)] = &rig.changes[..] else { panic!("{:?}", rig.changes) };
        assert!(change.topic == name(4) && *at <= 3_100 + 200 + 2 * ROUND_TRIP, "{at}");
    }
}

#[test]
fn a_partition_that_has_changed_without_growing_is_named_without_an_end() {
    let mut rig = Rig::new(1, 6, false);
    rig.counts[0][..2].copy_from_slice(&[0, 5]);
    rig.run(1_000, |_| None);
    assert_eq!(rig.changes[0].1.partitions, Some([(0, None), (1, Some(5))].into()));
}

/// The status report derives the possible loss of a failover from this time.
#[test]
fn every_message_before_the_time_that_counts_as_seen_has_been_reported() {
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let topics = rng.usize(1..12);
        let partitions = rng.usize(1..7);
        let mut rig = Rig::new(topics, partitions, rng.bool());
        let mean_gap = rng.u32(5..2_000);
        let mut unreported = vec![VecDeque::new(); topics];
        let mut oldest_seen = 0;
        for _ in 0..8_000 {
            let write =
                (rng.u32(..mean_gap) == 0).then(|| (rng.usize(..topics), rng.usize(..partitions)));
            rig.run(1, |_| write);
            write.iter().for_each(|(topic, _)| unreported[*topic].push_back(rig.now));
            for (_, change) in rig.changes.drain(..) {
                let topic: usize = change.topic.topic.parse().unwrap();
                unreported[topic].drain(..change.new_messages as usize);
            }
            let seen_at = rig.watcher.seen_at(|_| true).unwrap().0;
            assert!(unreported.iter().flatten().all(|at| *at > seen_at), "seed {seed}");
            oldest_seen = oldest_seen.max(rig.now - seen_at);
        }
        assert!(oldest_seen < 600, "seed {seed}: upstream was not seen for {oldest_seen} ms");
    }
}

#[test]
fn large_topics_that_become_busy_are_looked_up_without_a_listing_from_the_third_round() {
    let mut rig = Rig::new(6, 48, true);
    rig.run(2_000, |now| Some((now as usize % 6, 0)));
    assert_eq!(rig.listings, 2);
}

#[test]
fn a_nearby_topic_is_checked_at_every_tick_only_while_it_changes_often() {
    for (spacing, expected) in [(2, 1000..=1000), (1000, 200..=300)] {
        let mut rig = Rig { round_trip: 1, ..Rig::new(1, 64, true) };
        let writes = |now: u64| now.is_multiple_of(spacing).then_some((0, now as usize % 61));
        rig.run(3_000, writes);
        rig.forget();
        rig.run(10_000, writes);
        assert!(expected.contains(&rig.lookups), "{} lookups at {spacing} ms", rig.lookups);
    }
}

#[test]
fn only_the_grown_partition_of_a_nearby_narrow_topic_is_named() {
    let mut rig = Rig { round_trip: 1, ..Rig::new(100, 3, true) };
    // The lookup of a new topic measures the round trip.
    rig.counts.push(vec![1]);
    rig.watcher.watch(&name(100));
    rig.run(2_000, |now| (now == 4_001).then_some((7, 2)));
    assert_eq!(rig.changes[1].1.partitions, Some([(2, Some(2))].into()));
}
