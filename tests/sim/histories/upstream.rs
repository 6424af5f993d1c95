//! What happens to the log that a majority of upstream's nodes has.

use crate::iggy_wire::Request;
use crate::iggy_wire::build::{Message, build_record};
use crate::loopback::log::Log;

use crate::sim::agenda::EPOCH;
use crate::sim::cluster::Cluster;
use crate::sim::histories::oracle::{Origin, Serial};
use crate::sim::histories::trial::Trial;
use crate::sim::scenario::{EAST, STREAM};

/// The mirrored topic, and its copy. Only its first partition has messages.
pub const TOPIC: (&str, &str) = (STREAM, "t0");
const PARTITIONS: u32 = 2;
/// The creation time of another cluster's topic, a day before the mirrored one.
const LONG_AGO: u64 = EPOCH - 86_400_000_000;

/// Writes the messages, whose payloads begin with their serials.
#[derive(Default)]
pub struct Producer {
    /// The further bytes of each payload. A reader ties its polls differently after a long one.
    pub filler_len: usize,
    /// By serial.
    origin_timestamps: Vec<u64>,
    /// The latest time that upstream has given to a record or a topic.
    last_stamp: u64,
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
        let first = self.producer.origin_timestamps.len();
        let now = self.next_stamp();
        self.producer.origin_timestamps.resize(first + count, now);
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
                origin_timestamp: self.producer.origin_timestamps[*serial],
                payload: payload.as_bytes(),
                ..Message::default()
            });
            let batch = build_record(&Vec::from_iter(messages)).expect("a batch");
            let stamp = self.next_stamp();
            self.sim.world.clusters[EAST].append(TOPIC, 0, &batch, stamp);
            let now = self.sim.world.agenda.wall();
            record.iter().for_each(|serial| self.oracle.handle_append(*serial, now));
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
            self.oracle.handle_retention(start as usize);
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
        self.clear_log(Origin::Purge);
    }

    /// Upstream is itself a copy, which is purged and gets its last `count` messages again. They
    /// keep their payloads and origin timestamps, and have other offsets and append times.
    pub fn refill(&mut self, count: usize) {
        self.tell("the topic is purged, and refilled by the mirror that writes it");
        let held = Vec::from_iter(self.oracle.held());
        let kept = &held[held.len().saturating_sub(count)..];
        let from = self.log().next() as usize - kept.len();
        self.clear_log(Origin::Refill { from });
        self.append(kept);
    }

    fn clear_log(&mut self, origin: Origin) {
        assert!(self.can_purge(), "Iggy 0.10 has no purge");
        self.repair_headless_node();
        self.log().clear();
        self.oracle.handle_new_log(origin, self.sim.world.agenda.wall());
    }

    pub fn recreate(&mut self) {
        self.tell("the topic is deleted and created again");
        self.repair_headless_node();
        let created_at = self.next_stamp();
        let east = &mut self.sim.world.clusters[EAST];
        east.core.forget_topic(TOPIC.0, TOPIC.1);
        east.administer(created_at, &[topic_creation()]);
        self.oracle.handle_new_log(Origin::Creation, self.sim.world.agenda.wall());
    }

    /// For `millis`, upstream's addresses lead to another cluster. Its topic of the same name is
    /// older, and has `count` recent messages.
    pub fn lead_to_another_cluster(&mut self, count: usize, millis: u64) {
        self.tell(&format!("the address leads to another cluster, which has {count} messages"));
        self.disguises += 1;
        self.oracle.excuses.has_false_new_log = true;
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
        self.sim.away(EAST);
        let east = &mut self.sim.world.clusters[EAST];
        std::mem::swap(&mut east.core, &mut other.core);
        east.nodes.iter_mut().for_each(|node| node.up = true);
    }
}
