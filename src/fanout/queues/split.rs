//! Splits the head of a queue when the destination does not accept a send of its size. The parts
//! keep their messages' ids and order, and their batch is complete when all of them are acked.

use super::pending_batches::PendingBatches;
use super::queue::{MergedRecord, PartitionQueue, QueuedGroup};
use crate::fanout::breaker::Breaker;
use crate::fanout::group::Content;
use crate::fanout::send_limit::Resets;
use crate::iggy_wire::BatchBuilder;
use crate::iggy_wire::assemble::copy_of;
use crate::iggy_wire::record::{Record, Verify, scan};
use crate::time::Millis;

/// A message group above this many bytes is taken to contain one very large message, because a
/// batch of the default size is smaller.
const LARGE_GROUP: usize = 4 << 20;

/// Whether the next record is a single message group above [`LARGE_GROUP`]. Splitting it would keep
/// three copies of its large message in memory.
pub(super) fn has_large_message(queue: &PartitionQueue) -> bool {
    match (&queue.merged, queue.head()) {
        (Some(merged), _) => merged.batches.len() == 1 && merged.relay.len() > LARGE_GROUP,
        (None, Some(Content::Batch(group))) => group.record_len() > LARGE_GROUP,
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
    let is_large = |merged: &&MergedRecord| merged.relay.len() > most && merged.relay.count() > 1;
    if let Some(groups) =
        queue.merged.as_ref().filter(is_large).and_then(|merged| unmerge(merged, &[]))
        && let Some(merged) = queue.merged.take()
    {
        replace(queue, pending_batches, groups, merged.cost, &merged.batches);
    }
    if queue.merged.is_none()
        && let Some(parts) = queue.items.front().and_then(|item| split(item, most))
        && let Some(whole) = queue.items.pop_front()
    {
        replace(queue, pending_batches, parts, whole.cost(), &[whole.batch]);
    }
}

/// Returns a record that was not sent to its queue, without the messages whose flag in `omitted` is
/// set. Those were found at the destination, which also counts as a success for its circuit
/// breaker.
pub(super) fn requeue_without(
    queue: &mut PartitionQueue,
    pending_batches: &mut PendingBatches,
    merged: MergedRecord,
    omitted: &[bool],
    now: Millis,
    breaker: &mut Breaker,
) {
    let Some(groups) = omitted.contains(&true).then(|| unmerge(&merged, omitted)).flatten() else {
        breaker.undecided(now);
        queue.merged = Some(merged);
        return;
    };
    breaker.succeeded();
    queue.reset_backoff();
    queue.resets = Resets::default();
    replace(queue, pending_batches, groups, merged.cost, &merged.batches);
}

/// Puts `parts` at the front of the queue. They replace message groups that belonged to `batches`
/// and occupied `cost` bytes.
fn replace(
    queue: &mut PartitionQueue,
    pending_batches: &mut PendingBatches,
    parts: Vec<QueuedGroup>,
    cost: usize,
    batches: &[u64],
) {
    for part in parts.into_iter().rev() {
        if pending_batches.contains(part.batch) {
            pending_batches.add(&part);
            queue.items.push_front(part);
        }
    }
    pending_batches.release(cost);
    batches.iter().for_each(|batch| pending_batches.finish(*batch));
}

/// Takes a merged record apart into its message groups, leaving out the messages whose flag in
/// `omitted` is set.
fn unmerge(merged: &MergedRecord, omitted: &[bool]) -> Option<Vec<QueuedGroup>> {
    let records = scan(&merged.relay.stored(0, 0, 0), Verify::FramingOnly).ok()?;
    let mut messages = records.iter().flat_map(Record::messages).enumerate();
    let mut groups = Vec::new();
    for (&batch, &count) in merged.batches.iter().zip(&merged.counts) {
        let (mut group, all) = (BatchBuilder::default(), messages.by_ref().take(count as usize));
        for (_, message) in all.filter(|(at, _)| omitted.get(*at) != Some(&true)) {
            let body = copy_of(message.payload, message.user_headers);
            group.add(message.id, message.origin_timestamp, usize::MAX, body).ok()?;
        }
        groups.extend((!group.is_empty()).then(|| item(merged.sequence, batch, group)));
    }
    Some(groups)
}

/// Splits a message group into parts of at most `most` bytes. Returns `None` if it is small enough
/// or has only one message.
fn split(whole: &QueuedGroup, most: usize) -> Option<Vec<QueuedGroup>> {
    let Content::Batch(group) = &whole.content else { return None };
    if group.record_len() <= most || group.count() == 1 {
        return None;
    }
    let (mut parts, mut part) = (Vec::new(), BatchBuilder::default());
    for message in group.messages() {
        part.push(message);
        if part.record_len() > most && part.count() > 1 {
            let next = part.take_last();
            parts.push(item(whole.sequence, whole.batch, std::mem::replace(&mut part, next)));
        }
    }
    parts.push(item(whole.sequence, whole.batch, part));
    Some(parts)
}

fn item(sequence: u64, batch: u64, group: BatchBuilder) -> QueuedGroup {
    QueuedGroup { sequence, batch, content: Content::Batch(group.compact().0) }
}
