//! Splits the head of a queue when the destination does not accept a send of its size. The parts
//! keep their messages' ids and order, and their batch is complete when all of them are acked.

use super::pending_batches::PendingBatches;
use super::queue::{MergedRecord, PartitionQueue, QueuedMessageGroup};
use crate::fanout::breaker::Breaker;
use crate::fanout::group::Content;
use crate::fanout::send_limit::Resets;
use crate::iggy_wire::BatchBuilder;
use crate::iggy_wire::assemble::copy_of;
use crate::iggy_wire::record::{Record, Verify, scan};
use crate::time::Millis;

/// A message group above this many bytes is taken to contain one very large message, because a
/// batch of the default size is smaller.
const LARGE_MESSAGE_GROUP_BYTES: usize = 4 << 20;

/// Whether the next record is a single message group above [`LARGE_MESSAGE_GROUP_BYTES`]. Splitting
/// it would keep three copies of its large message in memory.
pub(super) fn has_large_message(queue: &PartitionQueue) -> bool {
    match (&queue.record_being_sent, queue.first_queued_content()) {
        (Some(merged), _) => {
            merged.batch_numbers.len() == 1
                && merged.encoded_record.len() > LARGE_MESSAGE_GROUP_BYTES
        }
        (None, Some(Content::Batch(group))) => group.record_len() > LARGE_MESSAGE_GROUP_BYTES,
        (None, _) => false,
    }
}

/// Makes the queue's next record at most `most` bytes long, unless that is a single message.
#[cold]
pub(super) fn split_head_to_fit(
    queue: &mut PartitionQueue,
    pending_batches: &mut PendingBatches,
    most: usize,
) {
    let is_large = |merged: &&MergedRecord| {
        merged.encoded_record.len() > most && merged.encoded_record.count() > 1
    };
    if let Some(groups) = queue
        .record_being_sent
        .as_ref()
        .filter(is_large)
        .and_then(|merged| unmerge_into_message_groups(merged, &[]))
        && let Some(merged) = queue.record_being_sent.take()
    {
        let cost = merged.memory_bytes;
        let batches = &merged.batch_numbers;
        replace_head_with_parts(queue, pending_batches, groups, cost, batches);
    }
    if queue.record_being_sent.is_none()
        && let Some(parts) =
            queue.message_groups.front().and_then(|item| split_message_group(item, most))
        && let Some(whole) = queue.message_groups.pop_front()
    {
        let cost = whole.memory_bytes();
        let batches = &[whole.batch_number];
        replace_head_with_parts(queue, pending_batches, parts, cost, batches);
    }
}

/// Returns a record that was not sent to its queue, without the messages whose flag in `omitted` is
/// set. Those were found at the destination, which also counts as a success for its circuit
/// breaker.
pub(super) fn requeue_without_delivered(
    queue: &mut PartitionQueue,
    pending_batches: &mut PendingBatches,
    merged: MergedRecord,
    omitted: &[bool],
    now: Millis,
    breaker: &mut Breaker,
) {
    let Some(groups) =
        omitted.contains(&true).then(|| unmerge_into_message_groups(&merged, omitted)).flatten()
    else {
        breaker.undecided(now);
        queue.record_being_sent = Some(merged);
        return;
    };
    breaker.succeeded();
    queue.reset_backoff();
    queue.connection_resets = Resets::default();
    let cost = merged.memory_bytes;
    let batches = &merged.batch_numbers;
    replace_head_with_parts(queue, pending_batches, groups, cost, batches);
}

/// Puts `parts` at the front of the queue. They replace message groups that belonged to `batches`
/// and occupied `cost` bytes.
fn replace_head_with_parts(
    queue: &mut PartitionQueue,
    pending_batches: &mut PendingBatches,
    parts: Vec<QueuedMessageGroup>,
    cost: usize,
    batches: &[u64],
) {
    for part in parts.into_iter().rev() {
        if pending_batches.contains(part.batch_number) {
            pending_batches.add_message_group(&part);
            queue.message_groups.push_front(part);
        }
    }
    pending_batches.release_bytes(cost);
    batches.iter().for_each(|batch| pending_batches.finish_one_part(*batch));
}

/// Takes a merged record apart into its message groups, leaving out the messages whose flag in
/// `omitted` is set.
fn unmerge_into_message_groups(
    merged: &MergedRecord,
    omitted: &[bool],
) -> Option<Vec<QueuedMessageGroup>> {
    let records = scan(&merged.encoded_record.stored(0, 0, 0), Verify::FramingOnly).ok()?;
    let mut messages = records.iter().flat_map(Record::messages).enumerate();
    let mut groups = Vec::new();
    for (&batch, &count) in merged.batch_numbers.iter().zip(&merged.message_counts) {
        let mut group = BatchBuilder::default();
        let all = messages.by_ref().take(count as usize);
        for (_, message) in all.filter(|(at, _)| omitted.get(*at) != Some(&true)) {
            let body = copy_of(message.payload, message.user_headers);
            group.add(message.id, message.origin_timestamp, usize::MAX, body).ok()?;
        }
        groups.extend(
            (!group.is_empty())
                .then(|| compacted_message_group(merged.first_sequence_in_feed, batch, group)),
        );
    }
    Some(groups)
}

/// Splits a message group into parts of at most `most` bytes. Returns `None` if it is small enough
/// or has only one message.
fn split_message_group(whole: &QueuedMessageGroup, most: usize) -> Option<Vec<QueuedMessageGroup>> {
    let Content::Batch(group) = &whole.content else { return None };
    if group.record_len() <= most || group.count() == 1 {
        return None;
    }
    let mut parts = Vec::new();
    let mut part = BatchBuilder::default();
    for message in group.messages() {
        part.push(message);
        if part.record_len() > most && part.count() > 1 {
            let next = part.take_last();
            parts.push(compacted_message_group(
                whole.sequence_in_feed,
                whole.batch_number,
                std::mem::replace(&mut part, next),
            ));
        }
    }
    parts.push(compacted_message_group(whole.sequence_in_feed, whole.batch_number, part));
    Some(parts)
}

fn compacted_message_group(sequence: u64, batch: u64, group: BatchBuilder) -> QueuedMessageGroup {
    QueuedMessageGroup {
        sequence_in_feed: sequence,
        batch_number: batch,
        content: Content::Batch(group.compact().0),
    }
}
