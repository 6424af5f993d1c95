//! Splits the head of a queue when the destination does not accept a send of its size. The parts
//! keep their messages' ids and order, and their batch is complete when all of them are acked.

use super::ledger::Ledger;
use super::queue::{Item, Queue, Sealed};
use crate::fanout::breaker::Breaker;
use crate::fanout::group::Content;
use crate::fanout::send_limit::Resets;
use crate::iggy_wire::BatchBuilder;
use crate::iggy_wire::assemble::copy_of;
use crate::iggy_wire::record::{Record, Verify, scan};
use crate::time::Millis;

/// With the default batch size, a group above this many bytes contains a large message.
const LARGE_GROUP: usize = 4 << 20;

/// Whether the next record is a single group above [`LARGE_GROUP`]. Splitting it would keep three
/// copies of its large message in memory.
pub(super) fn has_large_message(queue: &Queue) -> bool {
    match (&queue.sealed, queue.head()) {
        (Some(sealed), _) => sealed.batches.len() == 1 && sealed.relay.len() > LARGE_GROUP,
        (None, Some(Content::Batch(group))) => group.record_len() > LARGE_GROUP,
        (None, _) => false,
    }
}

/// Makes the queue's next record at most `most` bytes long, unless that is a single message.
#[cold]
pub(super) fn fit_head(queue: &mut Queue, ledger: &mut Ledger, most: usize) {
    let is_large = |sealed: &&Sealed| sealed.relay.len() > most && sealed.relay.count() > 1;
    if let Some(groups) = queue.sealed.as_ref().filter(is_large).and_then(|it| unseal(it, &[]))
        && let Some(sealed) = queue.sealed.take()
    {
        replace(queue, ledger, groups, sealed.cost, &sealed.batches);
    }
    if queue.sealed.is_none()
        && let Some(parts) = queue.items.front().and_then(|item| split(item, most))
        && let Some(whole) = queue.items.pop_front()
    {
        replace(queue, ledger, parts, whole.cost(), &[whole.batch]);
    }
}

/// Puts a record that was not sent back into its queue, without the `omitted` messages. Those have
/// reached the destination, which therefore works.
pub(super) fn omit(
    queue: &mut Queue,
    ledger: &mut Ledger,
    sealed: Sealed,
    omitted: &[bool],
    (now, breaker): (Millis, &mut Breaker),
) {
    let Some(groups) = omitted.contains(&true).then(|| unseal(&sealed, omitted)).flatten() else {
        breaker.undecided(now);
        queue.sealed = Some(sealed);
        return;
    };
    breaker.succeeded();
    queue.reset_backoff();
    queue.resets = Resets::default();
    replace(queue, ledger, groups, sealed.cost, &sealed.batches);
}

/// Puts `parts` at the front of the queue, in place of groups of these batches and this cost.
fn replace(queue: &mut Queue, ledger: &mut Ledger, parts: Vec<Item>, cost: usize, batches: &[u64]) {
    for part in parts.into_iter().rev() {
        if ledger.contains(part.batch) {
            ledger.add(&part);
            queue.items.push_front(part);
        }
    }
    ledger.release(cost);
    batches.iter().for_each(|batch| ledger.finish(*batch));
}

/// The groups that were merged into a record, without the `omitted` messages.
fn unseal(sealed: &Sealed, omitted: &[bool]) -> Option<Vec<Item>> {
    let records = scan(&sealed.relay.stored(0, 0, 0), Verify::FramingOnly).ok()?;
    let mut messages = records.iter().flat_map(Record::messages).enumerate();
    let mut groups = Vec::new();
    for (&batch, &count) in sealed.batches.iter().zip(&sealed.counts) {
        let (mut group, all) = (BatchBuilder::default(), messages.by_ref().take(count as usize));
        for (_, message) in all.filter(|(at, _)| omitted.get(*at) != Some(&true)) {
            let body = copy_of(message.payload, message.user_headers);
            group.add(message.id, message.origin_timestamp, usize::MAX, body).ok()?;
        }
        groups.extend((!group.is_empty()).then(|| item(sealed.order, batch, group)));
    }
    Some(groups)
}

/// The parts of a group above `most` bytes.
fn split(whole: &Item, most: usize) -> Option<Vec<Item>> {
    let Content::Batch(group) = &whole.content else { return None };
    if group.record_len() <= most || group.count() == 1 {
        return None;
    }
    let (mut parts, mut part) = (Vec::new(), BatchBuilder::default());
    for message in group.messages() {
        part.push(message);
        if part.record_len() > most && part.count() > 1 {
            let next = part.take_last();
            parts.push(item(whole.order, whole.batch, std::mem::replace(&mut part, next)));
        }
    }
    parts.push(item(whole.order, whole.batch, part));
    Some(parts)
}

fn item(order: u64, batch: u64, group: BatchBuilder) -> Item {
    Item { order, batch, content: Content::Batch(group.compact().0) }
}
