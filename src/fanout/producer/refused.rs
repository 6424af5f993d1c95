//! Describes the rows that could not be routed or delivered, so that an operator can identify them
//! in the log, in the status and in their dead letters.

use std::hash::BuildHasher;

use hashbrown::{HashMap, HashSet};

use super::Producer;
use crate::batch::TopicName;
use crate::config::DeliveryPlan;
use crate::fanout::admission::{
    Disposition, dead_letter_headers, disposition, write_truncated_header,
};
use crate::fanout::dead_letter::write_source;
use crate::fanout::destinations::{DestId, Destination, Destinations};
use crate::fanout::queues::Outside;
use crate::iggy_wire::BatchBuilder;
use crate::iggy_wire::assemble::copy_of;
use crate::status::delivery::Reason;
use crate::status::outcomes::MessageOutcome;
use crate::time::Millis;

/// The result of adding a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The message is in the batch.
    Added,
    /// The message exceeds the frame limit and is held. It blocks its partition of this
    /// destination.
    Held(DestId),
    /// The message exceeds the frame limit and was dropped.
    Dropped,
    /// The message has at least this size and exceeds the frame limit. The caller must add a dead
    /// letter for it to this destination.
    DeadLetter(DestId, usize),
}

/// The most pairs of a reason and a destination for which the first refused row is logged (I5).
const MAX_LOGGED_REFUSALS: usize = 256;
/// The most descriptions that are kept of rows that ask for a partition by id before it is known
/// whether that partition exists (I5).
const MAX_UNVERIFIED_ROWS: usize = 4096;

/// Where a row comes from, and the values that routed it.
#[derive(Debug)]
pub(in crate::fanout) struct RowDescriptionText {
    pub row_label: String,
    pub routing_values: String,
}

impl RowDescriptionText {
    pub fn write_dead_letter_headers(&self, out: &mut Vec<u8>) {
        write_truncated_header(out, "tidegate_row", &self.row_label);
        write_truncated_header(out, "tidegate_value", &self.routing_values);
    }
}

impl std::fmt::Display for RowDescriptionText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let with = if self.routing_values.is_empty() { "" } else { ", with " };
        write!(f, "{}{with}{}", self.row_label, self.routing_values)
    }
}

/// A row that asks for a partition of a topic whose partition count is not known yet.
#[derive(Debug)]
pub(in crate::fanout) struct UnverifiedPartitionRow {
    pub dest: DestId,
    pub requested_partition: u32,
    pub batch_number: u64,
    pub message_id: u128,
    pub description: RowDescriptionText,
    /// The dead-letter headers that name the row's origin, from
    /// [`crate::fanout::dead_letter::write_origin`].
    pub origin_headers: Vec<u8>,
}

/// What the producer remembers in order to name refused rows.
#[derive(Debug, Default)]
pub(in crate::fanout) struct RefusedRows {
    logged_refusal_hashes: HashSet<u64>,
    unverified_partition_rows: Vec<UnverifiedPartitionRow>,
    /// For each destination, the highest partition id that an unverified row asks for.
    highest_requested_partition: HashMap<DestId, u32>,
}

impl RefusedRows {
    /// Returns whether this is the first row that is refused for `reason` at this stream and topic,
    /// and remembers the combination so that only one such row is logged.
    pub fn mark_if_first_refusal(&mut self, reason: &str, names: (&[u8], &[u8])) -> bool {
        self.logged_refusal_hashes.len() < MAX_LOGGED_REFUSALS
            && self
                .logged_refusal_hashes
                .insert(self.logged_refusal_hashes.hasher().hash_one((reason, names)))
    }

    /// Whether to keep the description of a row that asks for `partition`. It is kept if the row
    /// `is_likely` to be refused, or asks for a higher partition than any before and so could be
    /// the first that is refused.
    pub fn should_keep_description(&self, dest: DestId, partition: u32, is_likely: bool) -> bool {
        self.unverified_partition_rows.len() < MAX_UNVERIFIED_ROWS
            && (is_likely
                || self
                    .highest_requested_partition
                    .get(&dest)
                    .is_none_or(|highest_partition| partition > *highest_partition))
    }

    pub fn push_unverified_row(&mut self, row: UnverifiedPartitionRow) {
        let highest_partition = self.highest_requested_partition.entry(row.dest).or_default();
        *highest_partition = row.requested_partition.max(*highest_partition);
        self.unverified_partition_rows.push(row);
    }

    /// Removes the rows of the first `closed` batches whose topics have been looked up by now.
    /// Returns those that ask for a partition that does not exist.
    pub fn take_out_of_range_rows(
        &mut self,
        destinations: &Destinations,
        closed: u64,
    ) -> Vec<UnverifiedPartitionRow> {
        let count = |dest| destinations.at(dest).partitions();
        if !self.highest_requested_partition.keys().any(|dest| count(*dest).is_some()) {
            return Vec::new();
        }
        let is_known = |row: &mut UnverifiedPartitionRow| {
            row.batch_number < closed && count(row.dest).is_some()
        };
        let known = self.unverified_partition_rows.extract_if(.., is_known);
        let outside =
            known.filter(|row| Some(row.requested_partition) >= count(row.dest)).collect();
        self.highest_requested_partition
            .retain(|dest, _| self.unverified_partition_rows.iter().any(|row| row.dest == *dest));
        outside
    }

    /// Reports rows whose partition does not exist. If the policy holds them, they are recorded for
    /// status. Otherwise it returns the lines to log.
    pub fn report_out_of_range_rows(
        &mut self,
        destinations: &mut Destinations,
        rows: &[UnverifiedPartitionRow],
        policy: Disposition,
    ) -> Vec<String> {
        let reason = Reason::PartitionIdOutOfRange.as_str();
        let mut lines = Vec::new();
        for UnverifiedPartitionRow { dest, batch_number: batch, description, .. } in rows {
            let Destination { topic, kept, .. } = destinations.at_mut(*dest);
            if policy != Disposition::Keep {
                if self.mark_if_first_refusal(
                    reason,
                    (topic.stream.as_bytes(), topic.topic.as_bytes()),
                ) {
                    let is_dropped = policy == Disposition::Drop;
                    lines.push(first_refusal_log_line(reason, description, is_dropped));
                }
            } else if let Err(at) = kept.binary_search_by_key(batch, |(batch, _)| *batch) {
                kept.insert(at, (*batch, description.to_string().into()));
            }
        }
        lines
    }
}

/// The log line for the first row that is dropped or dead-lettered with a given reason and
/// destination.
pub(in crate::fanout) fn first_refusal_log_line(
    reason: &str,
    row: &RowDescriptionText,
    is_dropped: bool,
) -> String {
    let fate = if is_dropped { "is dropped" } else { "goes to the dead-letter topic" };
    format!("{reason}: {row} {fate}; further such rows are only counted")
}

/// Counts, drops or dead-letters the messages whose partition id proved to be out of range.
pub(super) fn handle_out_of_range_messages(producer: &mut Producer, now: Millis) {
    let Producer {
        plan,
        destinations,
        router,
        refused_rows: refused,
        queues,
        topic_lookups: lookups,
        notice_log: log,
        outcomes,
        ..
    } = producer;
    let reason = Reason::PartitionIdOutOfRange;
    for _ in 0..queues.take_kept_outside() {
        router.reject(reason);
    }
    let policy = disposition(&plan.routing.admission, reason);
    let rows = refused.take_out_of_range_rows(destinations, queues.batches());
    for text in refused.report_out_of_range_rows(destinations, &rows, policy) {
        log.log_remark_once(text);
    }
    for outside in queues.take_outside() {
        let to = router.dead_letter().filter(|_| policy == Disposition::DeadLetter);
        let Outside { dest, message, .. } = &outside;
        router.reject(reason);
        let topic = &destinations.at(*dest).topic;
        let outcome =
            if to.is_some() { MessageOutcome::DeadLettered } else { MessageOutcome::Dropped };
        outcomes.record((outcome, reason.as_str()), 1, || {
            let is_this_message = |row: &&UnverifiedPartitionRow| {
                message.messages().any(|candidate| candidate.id() == row.message_id)
            };
            let row = rows.iter().find(is_this_message).map(|row| row.description.to_string());
            format!("{}, for {topic:#}", row.as_deref().unwrap_or("a message"))
        });
        let instead = to.map(|to| (to, out_of_range_dead_letter(plan, message, topic, &rows)));
        queues.settle_outside(now, destinations, &outside, instead);
        if let Some(to) = to.filter(|to| destinations.at(*to).facts.is_none()) {
            lookups.schedule_lookup(to);
        }
    }
}

/// Builds the dead letter for a message that asked for a partition that `topic` does not have.
fn out_of_range_dead_letter(
    plan: &DeliveryPlan,
    message: &BatchBuilder,
    topic: &TopicName,
    described: &[UnverifiedPartitionRow],
) -> BatchBuilder {
    let mut copy = BatchBuilder::default();
    for message in message.messages() {
        let mut headers = message.user_headers().to_vec();
        let (stream, topic) = (topic.stream.as_bytes(), topic.topic.as_bytes());
        dead_letter_headers(&mut headers, Reason::PartitionIdOutOfRange, stream, topic);
        if let Some(row) = described.iter().find(|row| row.message_id == message.id()) {
            row.description.write_dead_letter_headers(&mut headers);
            headers.extend_from_slice(&row.origin_headers);
        }
        write_source(&mut headers, plan, Reason::PartitionIdOutOfRange.as_str());
        let write = copy_of(message.payload(), &headers);
        // This cannot fail, because the message already fitted a record and no size limit is given.
        let _ = copy.add(message.id(), message.origin_timestamp(), usize::MAX, write);
    }
    copy
}
