//! Names refused rows for the operator: in the log, in status, and in their dead letters.

use std::hash::BuildHasher;

use hashbrown::{HashMap, HashSet};

use super::Producer;
use crate::batch::TopicName;
use crate::config::DeliveryPlan;
use crate::fanout::admission::{
    Disposition, Reason, dead_letter_headers, disposition, truncated_header,
};
use crate::fanout::dead_letter::write_source;
use crate::fanout::destinations::{DestId, Destination, Destinations};
use crate::fanout::queues::Outside;
use crate::iggy_wire::BatchBuilder;
use crate::iggy_wire::assemble::copy_of;
use crate::status::outcomes::MessageOutcome;
use crate::time::Millis;

/// The result of adding a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The message is in the batch.
    Added,
    /// The message fits no frame, and blocks its partition of this destination.
    Held(DestId),
    /// The message exceeds the frame limit and was dropped.
    Dropped,
    /// The message has at least this size and fits no frame. The caller adds a dead letter.
    DeadLetter(DestId, usize),
}

/// Pairs of reason and destination whose first refused row is logged (I5).
const MAX_LOGGED: usize = 256;
/// Descriptions that wait for the partition count of a topic (I5).
const MAX_UNVERIFIED: usize = 4096;

/// Where a row comes from, and the values that routed it.
#[derive(Debug)]
pub(in crate::fanout) struct Description {
    pub row: String,
    pub values: String,
}

impl Description {
    pub fn write_headers(&self, out: &mut Vec<u8>) {
        truncated_header(out, "tidegate_row", &self.row);
        truncated_header(out, "tidegate_value", &self.values);
    }
}

impl std::fmt::Display for Description {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let with = if self.values.is_empty() { "" } else { ", with " };
        write!(f, "{}{with}{}", self.row, self.values)
    }
}

/// A row that asks for a partition of a topic whose partition count is not known yet.
#[derive(Debug)]
pub(in crate::fanout) struct Unverified {
    pub dest: DestId,
    pub partition: u32,
    pub batch: u64,
    pub id: u128,
    pub description: Description,
    /// The headers of [`crate::fanout::dead_letter::write_origin`].
    pub origin: Vec<u8>,
}

/// What the producer remembers in order to name refused rows.
#[derive(Debug, Default)]
pub(in crate::fanout) struct RefusedRows {
    logged: HashSet<u64>,
    unverified: Vec<Unverified>,
    /// The highest partition in `unverified`, by destination.
    highest: HashMap<DestId, u32>,
}

impl RefusedRows {
    /// Whether this is the first row that is refused for `reason` at these names.
    pub fn is_first(&mut self, reason: &str, names: (&[u8], &[u8])) -> bool {
        self.logged.len() < MAX_LOGGED
            && self.logged.insert(self.logged.hasher().hash_one((reason, names)))
    }

    /// Whether a row that asks for `partition` is worth a description: it `is_likely` to be
    /// refused, or it can be the first refused row of its destination.
    pub fn wants(&self, dest: DestId, partition: u32, is_likely: bool) -> bool {
        self.unverified.len() < MAX_UNVERIFIED
            && (is_likely || self.highest.get(&dest).is_none_or(|highest| partition > *highest))
    }

    pub fn push(&mut self, row: Unverified) {
        let highest = self.highest.entry(row.dest).or_default();
        *highest = row.partition.max(*highest);
        self.unverified.push(row);
    }

    /// Removes the rows of `closed` batches whose topics are known by now, and returns those that
    /// ask for a partition which their topic lacks.
    pub fn take_outside(&mut self, table: &Destinations, closed: u64) -> Vec<Unverified> {
        let count = |dest| table.at(dest).partitions();
        if !self.highest.keys().any(|dest| count(*dest).is_some()) {
            return Vec::new();
        }
        let is_known = |row: &mut Unverified| row.batch < closed && count(row.dest).is_some();
        let known = self.unverified.extract_if(.., is_known);
        let outside = known.filter(|row| Some(row.partition) >= count(row.dest)).collect();
        self.highest.retain(|dest, _| self.unverified.iter().any(|row| row.dest == *dest));
        outside
    }

    /// Names `rows` in status if they are held, and else returns the lines to log.
    pub fn report_outside(
        &mut self,
        table: &mut Destinations,
        rows: &[Unverified],
        policy: Disposition,
    ) -> Vec<String> {
        let (reason, mut lines) = (Reason::PartitionIdOutOfRange.as_str(), Vec::new());
        for Unverified { dest, batch, description, .. } in rows {
            let Destination { topic, kept, .. } = table.at_mut(*dest);
            if policy != Disposition::Keep {
                if self.is_first(reason, (topic.stream.as_bytes(), topic.topic.as_bytes())) {
                    lines.push(remark(reason, description, policy == Disposition::Drop));
                }
            } else if let Err(at) = kept.binary_search_by_key(batch, |(batch, _)| *batch) {
                kept.insert(at, (*batch, description.to_string().into()));
            }
        }
        lines
    }
}

/// The log line for the first row that is dropped or dead-lettered for one reason at one name.
pub(in crate::fanout) fn remark(reason: &str, row: &Description, is_dropped: bool) -> String {
    let fate = if is_dropped { "is dropped" } else { "goes to the dead-letter topic" };
    format!("{reason}: {row} {fate}; further such rows are only counted")
}

/// Counts, drops or dead-letters the messages whose partition id proved to be out of range.
pub(super) fn settle_outside(producer: &mut Producer, now: Millis) {
    let Producer { plan, table, router, refused, queues, lookups, log, outcomes, .. } = producer;
    let reason = Reason::PartitionIdOutOfRange;
    for _ in 0..queues.take_kept_outside() {
        router.reject(reason);
    }
    let policy = disposition(&plan.routing.admission, reason);
    let rows = refused.take_outside(table, queues.batches());
    for text in refused.report_outside(table, &rows, policy) {
        log.remark_once(text);
    }
    for outside in queues.take_outside() {
        let to = router.dead_letter().filter(|_| policy == Disposition::DeadLetter);
        let Outside { dest, message, .. } = &outside;
        router.reject(reason);
        let topic = &table.at(*dest).topic;
        let outcome =
            if to.is_some() { MessageOutcome::DeadLettered } else { MessageOutcome::Dropped };
        outcomes.record((outcome, reason.as_str()), 1, || {
            let is_it = |row: &&Unverified| message.messages().any(|it| it.id() == row.id);
            let row = rows.iter().find(is_it).map(|row| row.description.to_string());
            format!("{}, for {topic}", row.as_deref().unwrap_or("a message"))
        });
        let instead = to.map(|to| (to, dead_letter(plan, message, topic, &rows)));
        queues.settle_outside(now, table, &outside, instead);
        if let Some(to) = to.filter(|to| table.at(*to).facts.is_none()) {
            lookups.request(to);
        }
    }
}

/// Copies a message whose partition `topic` lacks, and adds the headers of a dead letter.
fn dead_letter(
    plan: &DeliveryPlan,
    message: &BatchBuilder,
    topic: &TopicName,
    described: &[Unverified],
) -> BatchBuilder {
    let mut copy = BatchBuilder::default();
    for message in message.messages() {
        let mut headers = message.user_headers().to_vec();
        let (stream, topic) = (topic.stream.as_bytes(), topic.topic.as_bytes());
        dead_letter_headers(&mut headers, Reason::PartitionIdOutOfRange, stream, topic);
        if let Some(row) = described.iter().find(|row| row.id == message.id()) {
            row.description.write_headers(&mut headers);
            headers.extend_from_slice(&row.origin);
        }
        write_source(&mut headers, plan, Reason::PartitionIdOutOfRange.as_str());
        // A message that fitted a batch before is small enough.
        let _ = copy.add(
            message.id(),
            message.origin_timestamp(),
            usize::MAX,
            copy_of(message.payload(), &headers),
        );
    }
    copy
}
