//! What happens to the log that a majority of upstream's nodes has.

use crate::iggy_wire::Request;
use crate::iggy_wire::build::{Message, build_record};
use crate::loopback::Crash;
use crate::loopback::catalog::Topic;
use crate::loopback::log::Log;

use crate::sim::agenda::EPOCH;
use crate::sim::cluster::Cluster;
use crate::sim::histories::oracle::{Content, NOTICE, Origin, Serial};
use crate::sim::histories::trial::Trial;
use crate::sim::scenario::{EAST, STREAM};

/// The mirrored topic, and its copy. The oracle follows its first partition.
pub const TOPIC: (&str, &str) = (STREAM, "t0");
const PARTITIONS: u32 = 2;
/// The creation time of another cluster's topic, a day before the mirrored one.
const LONG_AGO: u64 = EPOCH - 86_400_000_000;

/// Writes the messages, whose payloads begin with their serials.
#[derive(Default)]
pub struct Producer {
    /// The further bytes of each payload. A reader ties its polls differently after a long one.
    pub filler_len: usize,
    /// Gives each message its offset as the id and an origin time of 0, so that the messages of two
    /// logs differ only in their payloads.
    pub repeats_ids: bool,
    /// By serial, the id and the origin timestamp.
    headers: Vec<(u128, u64)>,
    /// The latest time that upstream has given to a record or a topic.
    last_stamp: u64,
}

/// The first partition at an earlier time.
pub struct UpstreamBackup {
    log: Log,
    content: Content,
    /// The number of its log.
    number: usize,
    /// The oracle's count of creations at that time.
    pub creation: usize,
}

/// The serial of a message, or `None` if it is one of another cluster.
pub fn serial_of(payload: &[u8]) -> Option<Serial> {
    let digits = payload.split(|byte| *byte == b' ').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn topic_creation() -> Request {
    let (stream, topic) = (TOPIC.0.into(), TOPIC.1.into());
    Request::CreateTopic { stream, topic, partitions: PARTITIONS, options: Vec::new() }
}

impl Trial {
    pub fn log(&mut self) -> &mut Log {
        self.sim.world.clusters[EAST].log(TOPIC, 0).expect("a log")
    }

    /// Upstream's next time, which rises strictly, also across a purge.
    fn next_stamp(&mut self) -> u64 {
        self.producer.last_stamp = self.sim.world.agenda.wall().max(self.producer.last_stamp + 1);
        self.producer.last_stamp
    }

    pub fn write(&mut self, count: usize) {
        let first = self.producer.headers.len();
        let now = self.next_stamp();
        let end = u128::from(self.log().next());
        let repeats_ids = self.producer.repeats_ids;
        let header = |number: u128| if repeats_ids { (end + number, 0) } else { (0, now) };
        self.producer.headers.extend((1..).take(count).map(header));
        self.append(&Vec::from_iter(first..first + count));
    }

    /// Appends these messages in records of up to six.
    fn append(&mut self, mut serials: &[Serial]) {
        let (count, log, end) = (serials.len(), self.oracle.ended_logs(), self.log().next());
        self.tell(&format!("{count} messages from offset {end} of log {log} on"));
        let filler = ".".repeat(self.producer.filler_len);
        while !serials.is_empty() {
            let (record, rest) = serials.split_at(self.sim.rng.usize(1..7).min(serials.len()));
            serials = rest;
            let payloads = Vec::from_iter(record.iter().map(|serial| format!("{serial} {filler}")));
            let messages = record.iter().zip(&payloads).map(|(serial, payload)| Message {
                id: self.producer.headers[*serial].0,
                origin_timestamp: self.producer.headers[*serial].1,
                payload: payload.as_bytes(),
                ..Message::default()
            });
            let batch = build_record(&Vec::from_iter(messages)).expect("a batch");
            let stamp = self.next_stamp();
            let first = self.log().next();
            self.sim.world.clusters[EAST].append(TOPIC, 0, &batch, stamp);
            let now = self.sim.world.agenda.wall();
            for (offset, serial) in (first..).zip(record) {
                self.oracle.handle_append(offset, *serial, now);
            }
        }
        self.replicate_to_headless_node();
    }

    /// Retention removes the records below `offset`.
    pub fn trim(&mut self, offset: u64) {
        let log = self.log();
        let before = log.earliest();
        // A log that has lost its only message looks like one that never had any.
        if log.next() > 1 {
            log.retain_from(offset);
        }
        let start = log.earliest();
        if start > before {
            self.tell(&format!("retention removes the offsets below {start}"));
            self.trims += 1;
            self.oracle.handle_retention(start, self.sim.world.agenda.wall());
            self.replicate_to_headless_node();
        }
    }

    pub fn trim_all(&mut self) {
        self.trim(u64::MAX);
    }

    pub fn can_purge(&self) -> bool {
        !self.sim.is_newer(EAST)
    }

    pub fn purge(&mut self) {
        self.tell("the topic is purged");
        self.clear_log();
    }

    /// Upstream is itself a copy, which is purged and gets its last `count` messages again. They
    /// keep their payloads and origin timestamps, and have other offsets and append times.
    pub fn refill(&mut self, count: usize) {
        self.tell("the topic is purged, and refilled by the mirror that writes it");
        let held = Vec::from_iter(self.oracle.held());
        let kept = &held[held.len().saturating_sub(count)..];
        self.oracle.repeats.has_false_new_log = true;
        self.clear_log();
        self.append(kept);
    }

    /// A job purges the topic and writes as many messages again. The last `unchanged` ones equal
    /// their predecessors in everything but the append time.
    pub fn rewrite(&mut self, unchanged: usize) {
        self.rewrite_after(unchanged, Trial::purge);
    }

    /// The same in a log that `end_log` has emptied.
    pub fn rewrite_after(&mut self, unchanged: usize, end_log: fn(&mut Trial)) {
        let held = Vec::from_iter(self.oracle.held());
        let (changed, kept) = held.split_at(held.len().saturating_sub(unchanged));
        self.oracle.repeats.rewritten.extend(kept);
        end_log(self);
        self.write(changed.len());
        self.append(kept);
    }

    fn clear_log(&mut self) {
        assert!(self.can_purge(), "Iggy 0.10 has no purge");
        self.repair_headless_node();
        self.log().clear();
        self.begin_log(Origin::Purge, Content::default());
    }

    fn begin_log(&mut self, origin: Origin, content: Content) {
        let now = self.sim.world.agenda.wall();
        self.oracle.handle_new_log(origin, content, now);
        self.sim.world.sightings.handle_new_log(now, origin != Origin::Creation);
    }

    /// Nothing can be written until [`Trial::create`].
    pub fn delete(&mut self) {
        self.tell("the topic is deleted");
        self.repair_headless_node();
        self.sim.world.clusters[EAST].core.forget_topic(TOPIC.0, TOPIC.1);
        self.begin_log(Origin::Creation, Content::default());
    }

    pub fn create(&mut self) {
        self.tell("the topic is created");
        let created_at = self.next_stamp();
        self.sim.world.clusters[EAST].administer(created_at, &[topic_creation()]);
    }

    pub fn recreate(&mut self) {
        self.delete();
        self.create();
    }

    /// Calls `change` with the topic and upstream's time.
    pub fn change_topic(&mut self, change: impl FnOnce(&mut Topic, u64)) {
        self.repair_headless_node();
        let now = self.next_stamp();
        let core = &mut self.sim.world.clusters[EAST].core;
        let mut topic = core.take_topic(TOPIC.0, TOPIC.1).expect("a topic");
        change(&mut topic, now);
        assert!(core.put_topic(TOPIC.0, TOPIC.1, topic), "the stream is gone");
    }

    /// Only the creation times of the partitions show this.
    pub fn replace_partitions(&mut self) {
        self.tell("the partitions are removed and added again");
        self.change_topic(|topic, now| {
            topic.partitions.clear();
            topic.add_partitions(PARTITIONS, now);
        });
        self.begin_log(Origin::Creation, Content::default());
    }

    /// Appends messages that the mirror must never copy to a partition that the oracle does not
    /// follow. The caller removes them, and checks that they are reported.
    pub fn write_elsewhere(&mut self, topic: (&str, &str), partition: u32, count: usize) {
        self.tell(&format!("{count} messages to partition {partition} of {}", topic.1));
        let messages =
            Vec::from_iter((0..count).map(|_| Message { payload: b"lost", ..Message::default() }));
        let batch = build_record(&messages).expect("a batch");
        let stamp = self.next_stamp();
        self.sim.world.clusters[EAST].append(topic, partition, &batch, stamp);
        self.oracle.other_losses += count as u64;
    }

    /// A single server returns without its last `lose_tail` messages, and skips offsets.
    pub fn crash_upstream(&mut self, lose_tail: u64) {
        assert!(!self.setup.is_cluster, "only a single server skips offsets");
        self.tell(&format!("upstream crashes, and loses up to {lose_tail} messages"));
        let held = self.oracle.held().count() as u64;
        let log = self.log();
        let start = log.earliest();
        // A server continues at the end of the block of offsets that it has reserved.
        let block = Crash::default().skip;
        let skip = block - log.next().saturating_sub(1) % block;
        let crash = Crash { lose_tail, skip, ..Crash::default() };
        log.crash(crash);
        let end = if lose_tail < held { log.stored_end() } else { start };
        // The first reservation of an unused partition skips one more offset.
        let content = self.oracle.content().clone().after_crash(end, crash.skip + 1);
        self.recover(content);
    }

    pub fn back_up_upstream(&mut self) -> UpstreamBackup {
        self.tell("upstream is backed up");
        let log = self.log().clone();
        let content = self.oracle.content().clone();
        let number = self.oracle.ended_logs();
        UpstreamBackup { log, content, number, creation: self.oracle.creation() }
    }

    /// Upstream returns with the backup, and gives out the later offsets again.
    ///
    /// If the log regained its seen end before the daemon had judged it, no reply would differ from
    /// those of the old log. Nothing is therefore written until the daemon has had that time.
    pub fn restore_upstream(&mut self, backup: UpstreamBackup) {
        assert_eq!(backup.creation, self.oracle.creation(), "a backup of another topic");
        self.tell("upstream is restored from the backup");
        if self.setup.is_cluster {
            self.repair_nodes();
        }
        *self.log() = backup.log;
        let expired = self.oracle.start_before(self.sim.world.sightings.shown_at());
        let is_same_log = backup.number == self.oracle.ended_logs();
        self.recover(backup.content.after_restore(if is_same_log { expired } else { 0 }));
        self.start();
        self.run_for(NOTICE / 1000 + self.setup.reset_grace);
    }

    fn recover(&mut self, content: Content) {
        self.begin_log(Origin::Recovery, content);
        self.sim.cut(EAST);
        self.interrupt_watching();
    }

    /// Upstream cannot be reached for `millis`, after which `change` happens to it unobserved.
    pub fn during_outage(&mut self, millis: u64, change: impl FnOnce(&mut Trial)) {
        self.tell("upstream is out of reach");
        if self.setup.is_cluster {
            self.repair_nodes();
        }
        self.sim.world.sightings.handle_interruption(self.sim.world.agenda.wall());
        self.sim.away(EAST);
        self.run_for(millis);
        change(self);
        self.tell("upstream can be reached again");
        self.sim.world.clusters[EAST].nodes.iter_mut().for_each(|node| node.up = true);
        self.interrupt_watching();
    }

    /// For `millis`, upstream's addresses lead to another cluster. Its topic of the same name is
    /// older, and has `count` recent messages.
    pub fn lead_to_another_cluster(&mut self, count: usize, millis: u64) {
        self.tell(&format!("the address leads to another cluster, which has {count} messages"));
        self.disguises += 1;
        self.oracle.repeats.has_false_new_log = true;
        let mut other = self.another_cluster(count);
        self.swap_upstream(&mut other);
        self.sim.run_for(millis);
        self.tell("the address leads to upstream again");
        self.swap_upstream(&mut other);
        self.interrupt_watching();
        self.run_for(0);
    }

    fn another_cluster(&mut self, count: usize) -> Cluster {
        let east = &self.sim.world.clusters[EAST];
        let addresses = Vec::from_iter(east.nodes.iter().map(|node| &*node.address));
        let mut other = Cluster::new(&east.key, &addresses);
        other.core.set_server_version(east.core.server_version());
        let stream = Request::CreateStream { stream: STREAM.into() };
        other.administer(LONG_AGO, &[stream, topic_creation()]);
        for number in 0..count {
            let payload = format!("foreign {number}");
            let origin_timestamp = self.next_stamp();
            let message =
                Message { origin_timestamp, payload: payload.as_bytes(), ..Message::default() };
            other.append(TOPIC, 0, &build_record(&[message]).expect("a batch"), origin_timestamp);
        }
        other
    }

    fn swap_upstream(&mut self, other: &mut Cluster) {
        // A connection that is cut may dial again at once, and must not reach the old servers.
        self.sim.world.sightings.handle_interruption(self.sim.world.agenda.wall());
        self.sim.away(EAST);
        self.sim.world.sightings.is_disguised ^= true;
        let east = &mut self.sim.world.clusters[EAST];
        std::mem::swap(&mut east.core, &mut other.core);
        east.nodes.iter_mut().for_each(|node| node.up = true);
    }
}
