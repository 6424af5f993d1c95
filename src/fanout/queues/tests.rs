//! Tests the partition queues individually, and together under random replies.

mod random;

use std::collections::BTreeMap;
use std::time::Duration;

use super::queue::MAX_QUICK_RETRY_DELAY;
use super::*;
use crate::config::BreakerPlan;
use crate::fanout::admission::Disposition;
use crate::fanout::ensure::TopicFacts;
use crate::fanout::group::{GroupTarget, MessageGroup};
use crate::iggy_wire::assemble::copy_of;
use crate::iggy_wire::record::{Verify, scan};

const A: DestId = DestId(0);
const B: DestId = DestId(1);
const C: DestId = DestId(2);

fn settings() -> QueueOptions {
    QueueOptions {
        concurrent: 16,
        retry_first: Duration::from_secs(1),
        retry_longest: Duration::from_secs(30),
        most_together: 1 << 20,
        outside: Disposition::Keep,
        by_id: false,
    }
}

/// Queues for destinations A, B and C, with 4 partitions each by default.
struct World {
    destinations: Destinations,
    queues: PartitionQueues,
    rng: fastrand::Rng,
    now: Millis,
}

impl World {
    fn new(settings: QueueOptions) -> World {
        let cool_down = Duration::from_secs(30);
        let mut destinations =
            Destinations::new(16, BreakerPlan { failure_threshold: 5, cool_down });
        for topic in ["a", "b", "c"] {
            let dest = destinations.admit("s", topic).unwrap();
            destinations.at_mut(dest).facts = facts(4);
        }
        let rng = fastrand::Rng::with_seed(7);
        let now = Millis(0);
        World { destinations, queues: PartitionQueues::new(settings), rng, now }
    }

    /// A batch of one group for each of these: destination, partition, message ids.
    fn submit(&mut self, groups: &[(DestId, u32, &[u128])]) -> u64 {
        let group = |(dest, partition, ids): &(DestId, u32, &[u128])| {
            batch_group(*dest, GroupTarget::Partition(*partition), ids)
        };
        self.queues.submit_batch(self.now, &self.destinations, groups.iter().map(group).collect())
    }

    fn next(&mut self) -> Option<Send> {
        self.queues.next(self.now, &mut self.destinations)
    }

    /// Ids of the next send; it stays outstanding.
    fn sent(&mut self) -> (QueueId, Vec<u128>) {
        let send = self.next().expect("something to send");
        (send.lane, ids(&send.relay))
    }

    fn ack(&mut self, queue: QueueId, offset: u64) -> Acked {
        self.queues
            .acked(self.now, &mut self.destinations, queue, offset)
            .expect("it was outstanding")
    }

    fn fail(&mut self, queue: QueueId, failure: Failure) -> bool {
        let rng = &mut self.rng;
        self.queues.failed(self.now, &mut self.destinations, queue, &failure, rng).unwrap().1
    }

    fn wait(&mut self, time: Duration) {
        self.now = self.now + time;
    }
}

fn facts(partitions: u32) -> Option<TopicFacts> {
    Some(TopicFacts { partitions, created_at: 1, not_durable: None })
}

fn batch_group(dest: DestId, target: GroupTarget, ids: &[u128]) -> MessageGroup {
    let mut batch = BatchBuilder::default();
    for id in ids {
        batch.add(*id, 1_000, usize::MAX, copy_of(b"payload", b"")).unwrap();
    }
    MessageGroup { dest, target, content: Content::Batch(batch) }
}

fn ids(relay: &Relay) -> Vec<u128> {
    let records = scan(&relay.stored(0, 0, 0), Verify::Full).unwrap();
    records[0].messages().map(|message| message.id).collect()
}

#[test]
fn a_lane_has_one_send_outstanding_and_what_waits_goes_together() {
    let mut world = World::new(settings());
    for batch in 0..3u128 {
        world.submit(&[(A, 0, &[batch * 10, batch * 10 + 1])]);
        if batch == 0 {
            assert_eq!(world.sent().1, [0, 1]);
        }
    }
    assert!(world.next().is_none(), "one outstanding");
    assert_eq!((world.queues.in_flight(), world.queues.outstanding()), (1, 1));
    world.ack(QueueId(0), 0);
    assert_eq!(world.queues.complete(), 1);
    let (queue, together) = world.sent();
    assert_eq!(together, [10, 11, 20, 21]);
    assert_eq!(world.queues.in_flight(), 2);
    assert_eq!(world.ack(queue, 2).messages, 4);
    assert_eq!((world.queues.complete(), world.queues.bytes()), (3, 0));
}

#[test]
fn what_goes_together_stays_below_its_bound() {
    let mut world = World::new(QueueOptions { most_together: 256 + 3 * 55, ..settings() });
    world.submit(&[(A, 0, &[1, 2])]);
    world.submit(&[(A, 0, &[3])]);
    world.submit(&[(A, 0, &[4])]);
    let (queue, together) = world.sent();
    assert_eq!(together, [1, 2, 3]);
    world.ack(queue, 0);
    assert_eq!(world.sent().1, [4]);
}

#[test]
fn only_what_is_not_acked_goes_again_and_nothing_passes_it() {
    let mut world = World::new(settings());
    world.submit(&[(A, 0, &[1]), (B, 0, &[2]), (A, 1, &[3])]);
    let sends: Vec<_> = (0..3).map(|_| world.sent()).collect();
    world.submit(&[(A, 0, &[4]), (B, 0, &[5])]);
    world.ack(sends[1].0, 0);
    world.ack(sends[2].0, 0);
    world.fail(sends[0].0, Failure::TimedOut);
    assert_eq!(world.sent().1, [5], "other queues go on");
    assert!(world.next().is_none(), "4 waits behind 1");
    assert_eq!(world.queues.complete(), 0);
    world.wait(Duration::from_secs(1));
    let (queue, again) = world.sent();
    assert_eq!(again, [1], "the same ids, as they were sent");
    world.ack(queue, 0);
    assert_eq!(world.queues.complete(), 1);
    assert_eq!(world.sent().1, [4]);
}

#[test]
fn pauses_follow_the_failure() {
    let mut world = World::new(settings());
    world.submit(&[(A, 0, &[1])]);
    let (queue, _) = world.sent();
    world.fail(queue, Failure::Lost);
    assert_eq!(world.sent().1, [1], "at once on the next connection");
    let mut expected = 50;
    for _ in 0..8 {
        world.fail(queue, Failure::Refused(58));
        assert_eq!(world.queues.wake_at(), Some(world.now + Duration::from_millis(expected)));
        world.wait(Duration::from_millis(expected));
        world.sent();
        expected = (expected * 2).min(1_000);
    }
    assert_eq!(world.destinations.at(A).breaker.failures(), 0, "a lost leader is not counted");
    for (nth, longest) in [1, 2, 4, 8].into_iter().enumerate() {
        world.fail(queue, Failure::TimedOut);
        let wait = world.queues.wake_at().unwrap() - world.now;
        let longest = Duration::from_secs(longest);
        assert!(wait <= longest && wait >= longest * 3 / 4, "{nth}: {wait:?}");
        world.wait(longest);
        world.sent();
    }
    world.ack(queue, 0);
    world.submit(&[(A, 0, &[2])]);
    world.sent();
    world.fail(queue, Failure::TimedOut);
    let wait = world.queues.wake_at().unwrap() - world.now;
    assert!(wait <= Duration::from_secs(1), "a success starts over: {wait:?}");
}

#[test]
fn an_open_breaker_lets_one_probe_through_after_its_rest() {
    let mut world = World::new(settings());
    world.submit(&[(A, 0, &[1]), (A, 1, &[2]), (B, 0, &[3])]);
    let a0 = world.sent().0;
    let a1 = world.sent().0;
    let b0 = world.sent().0;
    for nth in 1..=4 {
        assert!(!world.fail(a0, Failure::TimedOut), "{nth}");
        world.wait(Duration::from_secs(30));
        world.sent();
    }
    assert!(world.fail(a0, Failure::TimedOut), "the fifth in a row");
    world.fail(a1, Failure::Lost);
    world.ack(b0, 0);
    world.submit(&[(B, 0, &[4])]);
    assert_eq!(world.sent().1, [4], "others are not concerned");
    world.wait(Duration::from_millis(29_999));
    assert!(world.next().is_none());
    world.wait(Duration::from_millis(1));
    let probe = world.next().unwrap();
    assert!(probe.suspect);
    assert!(world.next().is_none(), "one probe");
    assert!(world.fail(probe.lane, Failure::TimedOut));
    world.wait(Duration::from_secs(30));
    let (queue, _) = world.sent();
    world.fail(queue, Failure::Lost);
    let (queue, _) = world.sent();
    assert!(world.ack(queue, 0).closed);
    assert!(world.next().is_some(), "the other queue is free again");
}

#[test]
fn a_probe_that_is_not_accepted_waits_like_any_send() {
    let mut world = World::new(settings());
    world.submit(&[(A, 0, &[1])]);
    for _ in 0..5 {
        let queue = world.sent().0;
        world.fail(queue, Failure::TimedOut);
        world.wait(Duration::from_secs(30));
    }
    for _ in 0..8 {
        let probe = world.sent().0;
        world.fail(probe, Failure::Refused(58));
        assert!(world.next().is_none(), "asked again at once");
        world.wait(MAX_QUICK_RETRY_DELAY);
    }
}

#[test]
fn failing_destinations_take_half_of_the_places_at_most() {
    let mut world = World::new(QueueOptions { concurrent: 4, ..settings() });
    world.destinations.at_mut(A).breaker.failed(Millis(0));
    let groups: Vec<(DestId, u32, &[u128])> =
        (0..4).map(|p| (A, p, &[1][..])).chain((0..4).map(|p| (B, p, &[2][..]))).collect();
    world.submit(&groups);
    let sent: Vec<Vec<u128>> = (0..4).map(|_| world.sent().1).collect();
    assert_eq!(sent, [[1], [1], [2], [2]]);
    assert!(world.next().is_none(), "four at once");
}

#[test]
fn the_oldest_head_goes_first() {
    let mut world = World::new(QueueOptions { concurrent: 1, ..settings() });
    world.submit(&[(A, 0, &[1]), (B, 0, &[2]), (A, 0, &[3])]);
    world.submit(&[(C, 0, &[4]), (A, 0, &[5])]);
    for id in 1..=5 {
        let (queue, sent) = world.sent();
        assert_eq!(sent, [id], "in the order of the rows, nothing taken together across them");
        world.ack(queue, id as u64);
    }
}

#[test]
fn what_waits_for_its_topic_falls_apart_by_its_wishes() {
    let mut world = World::new(settings());
    world.destinations.at_mut(A).facts = None;
    let hash = |partition: u32| PartitionRequest::Hash(partition + 4);
    let requests = vec![hash(0), hash(1), PartitionRequest::Balanced, hash(0)];
    let first = batch_group(A, GroupTarget::Later(requests), &[1, 2, 3, 4]);
    let second = batch_group(A, GroupTarget::Later(vec![hash(1)]), &[5]);
    world.queues.submit_batch(world.now, &world.destinations, vec![first]);
    world.queues.submit_batch(world.now, &world.destinations, vec![second]);
    assert!(world.next().is_none() && world.queues.waits_for(A));
    world.destinations.at_mut(A).facts = facts(2);
    world.destinations.at_mut(A).turn = 1;
    world.queues.resolved(world.now, &world.destinations, A);
    let p0 = world.sent();
    let p1 = world.sent();
    assert_eq!((p0.1, p1.1), (vec![1, 4], vec![2, 3, 5]), "each partition in the order of rows");
    world.ack(p0.0, 0);
    assert_eq!(world.queues.complete(), 0);
    world.ack(p1.0, 0);
    assert_eq!((world.queues.complete(), world.queues.bytes()), (2, 0));
}

#[test]
fn ids_outside_their_topic_wait_alone_or_are_given_back() {
    let outside = |outside| {
        let mut world = World::new(QueueOptions { outside, by_id: true, ..settings() });
        world.destinations.at_mut(A).facts = None;
        let requests = vec![
            PartitionRequest::Id(0),
            PartitionRequest::Id(9),
            PartitionRequest::Id(NOWHERE),
            PartitionRequest::Id(0),
        ];
        let group = batch_group(A, GroupTarget::Later(requests), &[1, 2, 3, 4]);
        world.queues.submit_batch(world.now, &world.destinations, vec![group]);
        world.destinations.at_mut(A).facts = facts(2);
        world.queues.resolved(world.now, &world.destinations, A);
        let (queue, sent) = world.sent();
        assert_eq!(sent, [1, 4], "the others still go");
        world.ack(queue, 0);
        assert!(world.next().is_none());
        assert_eq!(world.queues.complete(), 0);
        world
    };
    let mut world = outside(Disposition::Keep);
    let stuck = world.queues.stuck(&world.destinations, A);
    assert_eq!(stuck, Some(Reason::PartitionIdOutOfRange));
    world.destinations.at_mut(A).facts = facts(10);
    world.queues.refresh(world.now, &world.destinations, A);
    assert_eq!(world.sent().1, [2], "the topic has grown");
    let mut world = outside(Disposition::Drop);
    let given = world.queues.take_outside();
    assert_eq!(given.len(), 2);
    let dest = B;
    let letter = batch_group(B, GroupTarget::Partition(0), &[3]);
    let Content::Batch(letter) = letter.content else { panic!("messages") };
    world.queues.settle_outside(world.now, &world.destinations, &given[0], None);
    world.queues.settle_outside(world.now, &world.destinations, &given[1], Some((dest, letter)));
    let (queue, sent) = world.sent();
    assert_eq!((sent, world.queues.complete()), (vec![3], 0));
    world.ack(queue, 0);
    assert_eq!((world.queues.complete(), world.queues.bytes()), (1, 0));
}

#[test]
fn a_stone_holds_its_lane_and_no_other() {
    let mut world = World::new(settings());
    let blocker = MessageGroup {
        dest: A,
        target: GroupTarget::Partition(0),
        content: Content::Stone(Reason::TooLarge),
    };
    world.submit(&[(A, 0, &[1])]);
    world.queues.submit_batch(world.now, &world.destinations, vec![blocker]);
    world.submit(&[(A, 0, &[2]), (A, 1, &[3])]);
    let (first, sent) = world.sent();
    assert_eq!(sent, [1], "what came before it goes, alone");
    assert_eq!(world.sent().1, [3]);
    world.ack(first, 0);
    assert!(world.next().is_none());
    assert_eq!(world.queues.stuck(&world.destinations, A), Some(Reason::TooLarge));
    assert_eq!((world.queues.complete(), world.queues.pinned_by()), (1, Some(A)));
    world.queues.abandon(world.now, &world.destinations, 1);
    assert_eq!(world.sent().1, [2], "until it is given up");
}

#[test]
fn offsets_that_do_not_grow_mean_a_lost_tail() {
    let mut world = World::new(settings());
    for (id, offset, lost) in
        [(1, 100, None), (2, 101, None), (3, 150, None), (4, 150, Some((151, 150))), (5, 151, None)]
    {
        world.submit(&[(A, 0, &[id])]);
        let (queue, _) = world.sent();
        assert_eq!(world.ack(queue, offset).lost_tail, lost, "{id}");
    }
    world.queues.forget_offsets(A);
    world.submit(&[(A, 0, &[6]), (A, 1, &[7])]);
    let p0 = world.sent().0;
    let p1 = world.sent().0;
    assert_eq!(world.ack(p0, 0).lost_tail, None, "another topic");
    assert_eq!(world.ack(p1, 0).lost_tail, None, "another partition");
}

#[test]
fn what_is_given_up_is_never_sent_again() {
    let mut world = World::new(settings());
    world.submit(&[(A, 0, &[1]), (B, 0, &[2])]);
    let (a, b) = (world.sent().0, world.sent().0);
    world.submit(&[(A, 0, &[3])]);
    world.submit(&[(A, 0, &[4])]);
    world.fail(a, Failure::TimedOut);
    world.queues.abandon(world.now, &world.destinations, 1);
    assert_eq!(world.queues.complete(), 2);
    world.fail(b, Failure::TimedOut);
    world.wait(Duration::from_secs(60));
    assert_eq!(world.sent().1, [4]);
    assert!(world.next().is_none());
    world.ack(a, 0);
    assert_eq!((world.queues.complete(), world.queues.bytes()), (3, 0));
}

#[test]
fn what_is_given_up_leaves_a_send_that_it_shares_with_later_batches() {
    for is_out in [false, true] {
        let mut world = World::new(settings());
        for ids in [&[1, 2][..], &[3], &[4, 5]] {
            world.submit(&[(A, 0, ids)]);
        }
        for (through, left) in [(0, &[1, 2, 3, 4, 5][..]), (1, &[3, 4, 5])] {
            let (queue, ids) = world.sent();
            assert_eq!(ids, left);
            if is_out {
                world.queues.abandon(world.now, &world.destinations, through);
            }
            world.fail(queue, Failure::TimedOut);
            if !is_out {
                world.queues.abandon(world.now, &world.destinations, through);
            }
            world.wait(Duration::from_secs(60));
        }
        let (queue, ids) = world.sent();
        assert_eq!((ids, world.ack(queue, 0).messages), (vec![4, 5], 2));
        assert_eq!((world.queues.complete(), world.queues.bytes()), (3, 0));
    }
}

#[test]
fn with_one_place_the_parts_of_a_group_whose_topic_was_not_known_keep_its_turn() {
    let mut world = World::new(QueueOptions { concurrent: 1, ..settings() });
    world.destinations.at_mut(A).facts = None;
    let later = GroupTarget::Later(vec![PartitionRequest::Hash(0), PartitionRequest::Hash(1)]);
    world.queues.submit_batch(world.now, &world.destinations, vec![batch_group(A, later, &[1, 2])]);
    world.submit(&[(B, 0, &[3])]);
    assert!(world.next().is_none());
    world.destinations.at_mut(A).facts = facts(4);
    world.queues.resolved(world.now, &world.destinations, A);
    for id in 1..=3 {
        let (queue, ids) = world.sent();
        assert_eq!(ids, [id]);
        world.ack(queue, 0);
    }
}

#[test]
fn a_drain_begins_no_batch() {
    let mut world = World::new(settings());
    world.submit(&[(A, 0, &[1])]);
    let (queue, _) = world.sent();
    world.submit(&[(A, 0, &[2]), (B, 0, &[3])]);
    world.queues.drain(Millis(100));
    assert!(world.next().is_none());
    world.ack(queue, 0);
    assert!(world.next().is_none() && world.queues.wake_at().is_none());
    assert_eq!((world.queues.complete(), world.queues.outstanding()), (1, 0));
}

/// A has acked two batches, B and C have the first one out; a third is not begun. Then a stop.
fn half_acked() -> (World, [QueueId; 2]) {
    let mut world = World::new(settings());
    let submit =
        |world: &mut World, id| world.submit(&[(A, 0, &[id]), (B, 0, &[id]), (C, 0, &[id])]);
    submit(&mut world, 1);
    let [a, b, c] = [(); 3].map(|()| world.sent().0);
    submit(&mut world, 2);
    world.ack(a, 0);
    world.sent();
    world.ack(a, 1);
    submit(&mut world, 3);
    world.queues.drain(Millis(10_000));
    (world, [b, c])
}

#[test]
fn a_drain_finishes_the_batches_of_which_something_went_out() {
    let (mut world, slow) = half_acked();
    for queue in slow {
        world.ack(queue, 0);
        assert_eq!(world.sent(), (queue, vec![2]));
        world.ack(queue, 1);
    }
    assert!(world.next().is_none());
    assert_eq!(world.queues.complete(), 2);
}

#[test]
fn a_drain_repeats_a_send_that_met_a_passing_failure() {
    for failure in [Failure::Lost, Failure::Refused(58), Failure::TimedOut] {
        let (mut world, [b, c]) = half_acked();
        world.ack(c, 0);
        assert_eq!(world.sent(), (c, vec![2]));
        world.ack(c, 1);
        world.fail(b, failure);
        assert_eq!(world.queues.outstanding(), 0);
        assert!(world.queues.has_batches_to_finish(world.now, &world.destinations));
        world.now = world.queues.wake_at().unwrap_or(world.now);
        for id in [1, 2] {
            assert_eq!(world.sent(), (b, vec![u128::from(id)]));
            world.ack(b, id);
        }
        assert!(!world.queues.has_batches_to_finish(world.now, &world.destinations));
        assert_eq!((world.queues.complete(), world.queues.is_half_done()), (2, false));
    }
}

#[test]
fn a_drain_sends_nothing_behind_a_lasting_failure_and_nothing_late() {
    let (mut world, [b, c]) = half_acked();
    world.fail(b, Failure::TimedOut);
    world.wait(Duration::from_secs(1));
    assert_eq!(world.sent(), (b, vec![1]));
    world.fail(b, Failure::TimedOut);
    world.ack(c, 0);
    assert!(world.next().is_none());
    assert!(!world.queues.has_batches_to_finish(world.now, &world.destinations));
    let (mut world, [b, _]) = half_acked();
    world.ack(b, 0);
    world.now = Millis(10_000);
    assert!(world.next().is_none());
    assert!(!world.queues.has_batches_to_finish(world.now, &world.destinations));
}

#[test]
fn a_send_that_was_never_transmitted_begins_no_batch() {
    let mut world = World::new(settings());
    world.submit(&[(A, 0, &[1])]);
    let (queue, _) = world.sent();
    world.queues.requeue_undelivered(world.now, &mut world.destinations, queue, &[]);
    assert!(!world.queues.is_half_done());
}

#[test]
fn a_batch_of_nothing_is_complete() {
    let mut world = World::new(settings());
    assert_eq!(world.submit(&[]), 0);
    assert_eq!(world.queues.complete(), 1);
    world.submit(&[(A, 0, &[1])]);
    world.submit(&[]);
    assert_eq!((world.queues.complete(), world.queues.is_empty()), (1, false));
}

#[test]
fn hashed_keys_of_a_partition_that_is_gone_go_on() {
    let mut world = World::new(settings());
    world.submit(&[(A, 3, &[1])]);
    let (queue, _) = world.sent();
    world.destinations.at_mut(A).facts = None;
    world.fail(queue, Failure::Refused(3007));
    world.wait(Duration::from_secs(9));
    assert!(world.next().is_none(), "the topic is looked at first");
    world.destinations.at_mut(A).facts = facts(2);
    world.queues.resolved(world.now, &world.destinations, A);
    let send = world.next().unwrap();
    assert_eq!((send.partition, ids(&send.relay)), (1, vec![1]));
}

/// Answers everything until nothing is left: the log of each partition.
fn run_out(world: &mut World) -> BTreeMap<u32, Vec<u128>> {
    let mut logs: BTreeMap<u32, Vec<u128>> = BTreeMap::new();
    let mut outstanding: Vec<Send> = Vec::new();
    while !world.queues.is_empty() {
        while let Some(send) = world.next() {
            assert!(outstanding.iter().all(|other| other.partition != send.partition), "I2");
            outstanding.push(send);
        }
        if outstanding.is_empty() {
            world.now = world.queues.wake_at().expect("something is due").max(world.now);
            continue;
        }
        let send = outstanding.remove(0);
        let log = logs.entry(send.partition).or_default();
        let offset = log.len() as u64;
        log.extend(ids(&send.relay));
        world.ack(send.lane, offset);
    }
    logs
}

/// Keys were hashed among 4 partitions, and the count has changed. One key's rows were in queue 3,
/// and now go to queue 1 (of 2) or queue 0 (of 3).
#[test]
fn what_was_placed_by_another_number_of_partitions_goes_first_one_at_a_time() {
    for (count, gone_to, now_to) in [(2, 1, 1), (3, 0, 0), (6, 3, 5)] {
        let mut world = World::new(settings());
        world.submit(&[(A, 3, &[1]), (A, 1, &[2]), (A, 0, &[3])]);
        world.submit(&[(A, 3, &[4]), (B, 0, &[5])]);
        let sends = [world.sent(), world.sent(), world.sent()];
        world.destinations.at_mut(A).facts = None;
        for (queue, _) in sends {
            world.fail(queue, Failure::Refused(2010));
        }
        // These rows were written before the new count was known, and while no count was known.
        world.submit(&[(A, 3, &[6])]);
        let later = batch_group(
            A,
            GroupTarget::Later(vec![PartitionRequest::Hash(count * 4 + now_to)]),
            &[7],
        );
        world.queues.submit_batch(world.now, &world.destinations, vec![later]);
        world.destinations.at_mut(A).facts = facts(count);
        world.queues.resolved(world.now, &world.destinations, A);
        world.submit(&[(A, now_to, &[8])]);
        assert_eq!(world.sent().1, [5], "others are not concerned");
        world.ack(QueueId(3), 0);
        let logs = run_out(&mut world);
        let rows = |partition: u32, among: [u128; 5]| -> Vec<u128> {
            let log = logs.get(&partition).into_iter().flatten().copied();
            log.filter(|id| among.contains(id)).collect()
        };
        if gone_to == now_to {
            assert_eq!(rows(now_to, [1, 4, 6, 7, 8]), [1, 4, 6, 7, 8], "among {count}: {logs:?}");
        } else {
            assert_eq!(rows(gone_to, [1, 4, 6, 7, 8]), [1, 4, 6], "{logs:?}");
            assert_eq!(rows(now_to, [1, 4, 6, 7, 8]), [7, 8], "{logs:?}");
        }
        assert_eq!(logs.values().map(Vec::len).sum::<usize>(), 7);
        assert_eq!((world.queues.bytes(), world.queues.outstanding()), (0, 0));
        world.submit(&[(A, 0, &[9]), (A, 1, &[10])]);
        assert_eq!((world.sent().1, world.sent().1), (vec![9], vec![10]), "all is as usual");
    }
}

/// A batch was open across the change. Its group for a removed partition is sent first.
#[test]
fn a_group_for_a_partition_that_is_gone_is_waited_for() {
    let mut world = World::new(settings());
    world.destinations.at_mut(A).facts = facts(2);
    world.submit(&[(A, 3, &[1]), (A, 1, &[2]), (A, 0, &[3])]);
    let (queue, first) = world.sent();
    assert_eq!(first, [1]);
    assert!(world.next().is_none());
    world.ack(queue, 0);
    assert_eq!((world.sent().1, world.sent().1), (vec![2], vec![3]));
}

/// A value that is not a number has no partition, and blocks no other row.
#[test]
fn what_goes_nowhere_keeps_nothing_waiting() {
    let mut world = World::new(settings());
    world.submit(&[(A, NOWHERE, &[1]), (A, 0, &[2])]);
    let (queue, sent) = world.sent();
    assert_eq!(sent, [2]);
    world.ack(queue, 0);
    world.destinations.at_mut(A).facts = facts(2);
    world.submit(&[(A, 1, &[3])]);
    assert_eq!(world.sent().1, [3]);
}
