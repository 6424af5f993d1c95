//! One test for each way in which matching could skip, repeat or reorder a message.

use std::convert::Infallible;

use super::*;
use crate::fanout::fixture::routed_with;
use crate::fanout::producer::Producer;
use crate::fanout::route::Columns;
use crate::fanout::stamp::{MessagePosition, MessageStamp};
use crate::fanout::writer::{self, BatchWriter};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::{Message, build_record};
use crate::iggy_wire::{PartitionInfo, PollFrom, Polled, Request, SendTo};

const SETTLE: Duration = Duration::from_secs(2);
/// The id of every message, as with an `id_column`.
const ID: u128 = 77;

/// The event whose user headers are encrypted.
const ENCRYPTED: u128 = 999;

/// A topic, and the number of an event. Those from 1000 on are rows of a snapshot.
struct Event(&'static str, u128);

impl Columns for Event {
    fn text(&self, index: usize) -> Option<&[u8]> {
        Some([self.0, "s"][index].as_bytes())
    }
}

impl writer::SourceMessage for Event {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (ID, 1_000)
    }

    fn position(&mut self) -> MessagePosition {
        if self.1 < 1000 {
            MessagePosition::stable(self.1 << 1)
        } else {
            MessagePosition::unstable(self.1 << 1)
        }
    }

    fn has_opaque_headers(&self) -> bool {
        self.1 == ENCRYPTED
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.push(b'x');
        Ok(())
    }

    fn describe(&self) -> String {
        self.1.to_string()
    }
}

#[derive(Clone, Default)]
struct Log {
    /// The headers of each message.
    messages: BTreeMap<u64, Vec<u8>>,
    end: u64,
}

/// A feed and its cluster.
struct World {
    producer: Producer,
    now: Millis,
    logs: BTreeMap<(String, u32), Log>,
    partitions: u32,
    saved: ReadBackOffsets,
    /// The checkpoint covers at most the batches below this one.
    covered: u64,
    doubts: Vec<String>,
    /// The sends to this topic are refused.
    refused: Option<&'static str>,
    /// The next send is appended, and its reply is lost.
    loses_reply: bool,
    /// Polls are answered from these logs, as by a node that lags.
    stale: Option<BTreeMap<(String, u32), Log>>,
    polls: u32,
    /// The creation time of every topic. Every message has the append time 1.
    created_at: u64,
}

impl World {
    fn new(partitions: u32) -> World {
        let mut world = World {
            producer: Producer::new(routed_with("require_durable = 'warn'")),
            now: Millis(0),
            logs: BTreeMap::new(),
            partitions,
            saved: ReadBackOffsets::default(),
            covered: 0,
            doubts: Vec::new(),
            refused: None,
            loses_reply: false,
            stale: None,
            polls: 0,
            created_at: 1,
        };
        world.restart();
        world
    }

    fn restart(&mut self) {
        self.producer = Producer::new(routed_with("require_durable = 'warn'"));
        self.covered = 0;
        self.producer.exactly_once = Some(Box::new(ExactlyOnce::new(self.now, self.saved.clone())));
        self.exactly_once().set_settle(SETTLE);
    }

    fn exactly_once(&mut self) -> &mut ExactlyOnce {
        self.producer.exactly_once.as_mut().unwrap()
    }

    fn close(&mut self, events: &[(&'static str, u128)]) {
        let mut batch = BatchWriter::new(&mut self.producer, usize::MAX, false);
        let route =
            batch.bind_table_route("public", "t", &[("topic", false), ("stream", false)]).unwrap();
        for (topic, number) in events {
            let Ok(()) = batch.append(&route, Event(topic, *number));
        }
        self.producer.close(self.now);
    }

    /// Sends a batch to the topic `a`.
    fn send(&mut self, numbers: &[u128]) {
        self.close(&numbers.iter().map(|number| ("a", *number)).collect::<Vec<_>>());
        self.run(20);
    }

    /// Answers requests and saves after each, for so many seconds.
    fn run(&mut self, seconds: u64) {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..seconds * 10 {
            while let Some(next) = self.producer.next(self.now) {
                let reply = self.answer(next.request);
                self.producer.answer(self.now, next.token, reply, &mut rng);
            }
            self.save(false);
            self.now = self.now + Duration::from_millis(100);
        }
    }

    fn save(&mut self, is_last: bool) {
        let covered = self.covered.min(self.producer.complete());
        let exactly_once = self.producer.exactly_once.as_mut().unwrap();
        exactly_once.cover(|_| covered);
        self.saved = exactly_once.begin_save(is_last);
        exactly_once.handle_saved();
        self.doubts.extend(exactly_once.take_doubts());
    }

    fn log(&mut self, topic: &str, partition: u32) -> &mut Log {
        self.logs.entry((topic.to_owned(), partition)).or_default()
    }

    fn append(&mut self, topic: &str, partition: u32, headers: &[u8]) {
        let log = self.log(topic, partition);
        log.messages.insert(log.end, headers.to_vec());
        log.end += 1;
    }

    fn answer(&mut self, request: Request) -> Result<Reply, Failure> {
        match request {
            Request::Topic { topic, .. } => Ok(Reply::Topic(Some(self.info(&topic)))),
            Request::Send { topic, .. } if self.refused == Some(&*topic) => {
                Err(Failure::Refused(ServerError::NOT_ACCEPTED))
            }
            Request::Send { topic, to: SendTo::Partition(partition), record, .. } => {
                let base_offset = Some(self.log(&topic, partition).end);
                record.frames().for_each(|(_, headers)| self.append(&topic, partition, headers));
                self.stale = None;
                let is_lost = std::mem::take(&mut self.loses_reply);
                if is_lost { Err(Failure::Lost) } else { Ok(Reply::Sent { base_offset }) }
            }
            Request::Poll { topic, partition, from, count, .. } => {
                let from = if let PollFrom::Offset(offset) = from { offset } else { 0 };
                self.polls += 1;
                let logs = self.stale.as_ref().unwrap_or(&self.logs);
                let log = logs.get(&(topic.to_string(), partition)).cloned().unwrap_or_default();
                let stored = |(offset, user_headers): (&u64, &Vec<u8>)| {
                    let message =
                        Message { id: ID, origin_timestamp: 1, payload: b"x", user_headers };
                    build_record(&[message]).unwrap().stored(partition, *offset, 1)
                };
                let all: Vec<_> =
                    log.messages.range(from..).take(count as usize).map(stored).collect();
                let count = all.len() as u32;
                let records = all.concat().into();
                let current_offset = log.end.saturating_sub(1);
                Ok(Reply::Polled(Polled { partition, current_offset, count, records }))
            }
            other => panic!("{other:?}"),
        }
    }

    fn info(&mut self, topic: &str) -> TopicInfo {
        let partitions_count = self.partitions;
        let name = topic.to_owned();
        let created_at = self.created_at;
        let row = |id| {
            let log = self.log(topic, id);
            let current_offset = log.end.saturating_sub(1);
            let messages = log.messages.len();
            PartitionInfo { id, created_at, current_offset, messages_count: messages as u64 }
        };
        TopicInfo {
            partitions_count,
            partitions: (0..partitions_count).map(row).collect(),
            ..TopicInfo::example(&name, created_at)
        }
    }

    /// The events in a topic, partition after partition.
    fn events(&self, topic: &str) -> Vec<u128> {
        let logs = self.logs.iter().filter(|((name, _), _)| name == topic);
        let stamps =
            logs.flat_map(|(_, log)| log.messages.values()).map(|it| MessageStamp::read(it));
        stamps.flatten().map(|stamp| stamp.position.0 >> 1).collect()
    }

    #[track_caller]
    fn assert_exact(&self, expected: &[u128]) {
        assert_eq!((&self.events("a")[..], &self.doubts[..]), (expected, &[][..]));
        assert!(self.producer.is_empty());
    }

    #[track_caller]
    fn assert_doubted(&self, expected: &[u128], why: &str) {
        assert_eq!(self.events("a"), expected);
        assert!(self.doubts.iter().any(|doubt| doubt.contains(why)), "{:?}", self.doubts);
    }
}

#[test]
fn a_replay_sends_only_what_is_missing_although_all_ids_are_equal() {
    let mut world = World::new(1);
    world.send(&[1, 2]);
    (0..600).for_each(|_| world.append("a", 0, b""));
    let saved = world.saved.clone();
    world.send(&[3]);
    world.saved = saved;
    world.restart();
    world.send(&[1]);
    world.send(&[2, 3, 4]);
    world.assert_exact(&[1, 2, 3, 4]);
    assert_eq!(world.exactly_once().take_skipped(), Some(1), "two were counted before the save");
}

#[test]
fn nothing_is_sent_before_the_offsets_are_saved() {
    let mut world = World::new(1);
    let mut rng = fastrand::Rng::with_seed(1);
    world.close(&[("a", 1)]);
    while let Some(next) = world.producer.next(world.now) {
        let reply = world.answer(next.request);
        world.producer.answer(world.now, next.token, reply, &mut rng);
    }
    assert!(world.events("a").is_empty() && world.exactly_once().take_save_request());
    world.run(1);
    world.assert_exact(&[1]);
}

#[test]
fn the_same_position_of_another_writer_or_of_an_earlier_epoch_does_not_match() {
    let mut world = World::new(1);
    world.send(&[1]);
    let mut foreign = Vec::new();
    MessageStamp { tag: 9, position: MessagePosition::stable(2 << 1) }.write(&mut foreign, 0);
    world.append("a", 0, &foreign);
    world.restart();
    world.send(&[1, 2]);
    world.assert_exact(&[1, 2, 2]);
    world.restart();
    world.exactly_once().renew(5, 0, false);
    world.send(&[1]);
    world.assert_doubted(&[1, 2, 2, 1], "started over");
}

#[test]
fn batches_acked_beyond_a_held_one_are_found_after_two_crashes() {
    let mut world = World::new(1);
    world.covered = u64::MAX;
    world.send(&[1]);
    world.refused = Some("b");
    world.close(&[("a", 2), ("b", 3)]);
    world.send(&[4]);
    world.send(&[5]);
    // The first replay gets past event 2 only, and its checkpoint covers that.
    world.restart();
    world.refused = None;
    world.covered = u64::MAX;
    world.close(&[("a", 2), ("b", 3)]);
    world.run(20);
    assert_eq!(world.saved.starts[&key_of(&TopicName::new("s", "a"))][&0], Some(2));
    world.restart();
    world.send(&[4, 5, 6]);
    world.assert_exact(&[1, 2, 4, 5, 6]);
    assert_eq!(world.events("b"), [3]);
}

#[test]
fn a_message_is_found_in_another_partition_than_the_replay_chooses() {
    let mut world = World::new(3);
    (1..=5).for_each(|number| world.send(&[number]));
    world.partitions = 4;
    world.restart();
    world.send(&[1, 2, 3, 4, 5, 6]);
    let mut events = world.events("a");
    events.sort_unstable();
    assert_eq!((events, &world.doubts), (vec![1, 2, 3, 4, 5, 6], &vec![]));
}

#[test]
fn a_lost_reply_is_looked_up_after_settle() {
    let mut world = World::new(1);
    world.send(&[1]);
    world.loses_reply = true;
    world.close(&[("a", 2)]);
    world.run(1);
    assert_eq!(world.polls, 0);
    world.send(&[3]);
    world.assert_exact(&[1, 2, 3]);
}

#[test]
fn a_rewind_reads_back_without_a_crash() {
    let mut world = World::new(1);
    world.refused = Some("b");
    world.close(&[("a", 1), ("b", 2)]);
    world.run(5);
    world.producer.abandon(world.now, 0);
    world.exactly_once().rewind();
    world.refused = None;
    world.close(&[("a", 1), ("b", 2), ("a", 3)]);
    world.run(5);
    world.assert_exact(&[1, 3]);
    assert_eq!(world.events("b"), [2]);
}

#[test]
fn a_node_that_shows_nothing_is_asked_again_or_its_answer_is_reported() {
    // Less than the saved offset: the node is waited for.
    let mut world = World::new(1);
    world.append("a", 0, b"");
    world.send(&[1]);
    world.restart();
    world.stale = Some(BTreeMap::new());
    world.close(&[("a", 1)]);
    world.run(5);
    world.stale = None;
    world.run(1);
    world.assert_exact(&[1]);

    // The node refuses the send, so its answer is not trusted.
    let mut world = World::new(1);
    world.send(&[1]);
    world.restart();
    world.stale = Some(BTreeMap::new());
    world.refused = Some("a");
    world.send(&[1]);
    world.stale = None;
    world.send(&[2]);
    world.refused = None;
    world.run(5);
    world.assert_exact(&[1, 2]);

    // Only the leader's ack shows that there was more.
    world.restart();
    world.stale = Some(BTreeMap::new());
    world.send(&[1]);
    world.assert_doubted(&[1, 2, 1], "appeared after the read-back");
    world.send(&[2]);
    assert_eq!(world.events("a"), [1, 2, 1, 2]);
}

#[test]
fn a_replay_skips_nothing_that_only_a_deleted_topic_has() {
    let mut world = World::new(2);
    world.send(&[1]);
    world.send(&[2]);
    world.stale = Some(std::mem::take(&mut world.logs));
    world.created_at = 2;
    world.restart();
    world.close(&[("a", 1), ("a", 2), ("a", 3)]);
    world.run(5);
    world.stale = None;
    world.run(1);
    world.assert_exact(&[1, 2, 3]);

    // The server's clock has gone back, but the lookup shows that the messages are the topic's own.
    world.restart();
    world.send(&[1, 2, 3]);
    world.assert_exact(&[1, 2, 3]);
}

#[test]
fn after_a_lost_tail_the_newest_update_is_last() {
    // The offset is given out again, or skipped. A purge needs no lost connection.
    for (end, is_cut) in [(1, true), (100, true), (1, false)] {
        let mut world = World::new(1);
        world.append("a", 0, b"");
        world.send(&[1]);
        world.log("a", 0).messages.pop_last();
        world.log("a", 0).end = end;
        if is_cut {
            world.producer.handle_disconnect();
        }
        world.send(&[2]);
        world.restart();
        world.send(&[1, 2]);
        world.assert_doubted(&[2, 1, 2], "no offset to read from");
        // The new offsets are saved once the checkpoint has passed the loss.
        world.covered = 1;
        world.send(&[3]);
        world.restart();
        world.send(&[3]);
        assert_eq!(world.events("a"), [2, 1, 2, 3]);
    }
}

#[test]
fn skipped_offsets_without_a_loss_repeat_nothing() {
    let mut world = World::new(1);
    world.send(&[1]);
    world.log("a", 0).end = 100;
    world.producer.handle_disconnect();
    world.send(&[2]);
    world.restart();
    world.send(&[1, 2, 3]);
    world.assert_exact(&[1, 2, 3]);
}

#[test]
fn retention_past_the_saved_offset_or_too_many_messages_repeat_all_in_order() {
    let mut world = World::new(1);
    world.send(&[1, 2]);
    world.log("a", 0).messages.pop_first();
    world.restart();
    world.send(&[1, 2]);
    world.assert_doubted(&[2, 1, 2], "retention");

    let mut world = World::new(1);
    world.send(&[1, 2, 3]);
    world.restart();
    world.exactly_once().shared.room = 2;
    world.send(&[1, 2, 3]);
    world.assert_doubted(&[1, 2, 3, 1, 2, 3], "more messages");
    assert_eq!(world.exactly_once().shared.room, 2);
}

#[test]
fn snapshot_rows_and_messages_that_are_not_replayed_are_reported() {
    let mut world = World::new(1);
    world.loses_reply = true;
    world.send(&[1000, 1, 2]);
    world.assert_exact(&[1000, 1, 2]);
    world.restart();
    world.send(&[1001, 1]);
    world.assert_doubted(&[1000, 1, 2, 1001], "snapshot");
    for acked in 1..=u64::from(QUIET_PERIODS) {
        world.now = world.now + IDLE;
        let now = world.now;
        world.exactly_once().handle_timeout(now, acked, acked);
    }
    world.run(1);
    world.assert_doubted(&[1000, 1, 2, 1001], "not replayed");
    assert_eq!(world.exactly_once().shared.room, MAX_FOUND);
}

#[test]
fn a_replay_that_differs_is_reported_although_no_traffic_follows() {
    let mut world = World::new(1);
    world.send(&[1, 2]);
    world.restart();
    world.send(&[3]);
    for _ in 0..=QUIET_PERIODS {
        world.now = world.now + IDLE;
        let now = world.now;
        world.exactly_once().handle_timeout(now, 1, 1);
    }
    world.send(&[2]);
    world.assert_doubted(&[1, 2, 3], "not replayed");
}

#[test]
fn encrypted_headers_get_no_stamp_and_are_reported_once() {
    let mut world = World::new(1);
    world.send(&[ENCRYPTED, 1, ENCRYPTED]);
    world.assert_doubted(&[1], "encrypted");
    assert_eq!((world.log("a", 0).end, world.doubts.len()), (3, 1));
}

#[test]
fn idle_partitions_and_an_orderly_stop_leave_nothing_to_read() {
    let mut world = World::new(2);
    world.send(&[1]);
    world.save(true);
    assert_eq!(
        world.saved.starts.values().map(BTreeMap::len).sum::<usize>(),
        1,
        "it is not covered"
    );
    world.covered = u64::MAX;
    for _ in 0..2 {
        world.run(IDLE.as_secs());
        let now = world.now;
        world.exactly_once().handle_timeout(now, 1, 1);
    }
    world.run(1);
    assert_eq!(world.saved, ReadBackOffsets::default());
    world.send(&[2]);
    world.save(true);
    assert_eq!((world.saved.starts.len(), world.polls, world.events("a").len()), (0, 0, 2));
}
