//! Finds where the last messages of a topic begin.
//!
//! Subtracting their number from the end offset is not enough. The newest messages may be spread
//! unevenly over the partitions, and a server that has crashed skips millions of offsets.

use std::cell::RefCell;
use std::collections::BTreeSet;

use super::cursor::PartitionCursor;
use crate::iggy_client::admin::{AdminError, PartitionClient, try_side_by_side};
use crate::iggy_wire::{PollFrom, Record};
use crate::time::UnixMicros;

/// The most offsets that one step of the backward search reads.
const STEP_OFFSETS: u64 = 256;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MessagePlace {
    appended_at: UnixMicros,
    cursor_index: usize,
    offset: u64,
}

/// Moves the cursors back from their ends, so that the `count` newest messages are left to read.
pub(super) async fn seek_to_last(
    cursors: &mut [PartitionCursor<'_>],
    count: u32,
) -> Result<(), AdminError> {
    let newest = RefCell::new(BTreeSet::new());
    let searches = try_side_by_side(cursors.iter().enumerate(), async |(index, cursor)| {
        add_newest(&newest, count as usize, index, cursor).await
    });
    searches.await?;
    for place in newest.take().iter().rev() {
        let cursor = &mut cursors[place.cursor_index];
        cursor.seek(place.offset..cursor.unread().end);
    }
    Ok(())
}

/// Reads one partition backwards, for as long as its messages are among the `count` newest.
async fn add_newest(
    newest: &RefCell<BTreeSet<MessagePlace>>,
    count: usize,
    cursor_index: usize,
    cursor: &PartitionCursor<'_>,
) -> Result<(), AdminError> {
    let mut end = cursor.unread().end;
    let mut wanted = count as u64;
    let mut appended_at = UnixMicros(u64::MAX);
    while end > 0 && wanted > 0 {
        let start = end.saturating_sub(wanted.min(STEP_OFFSETS));
        let found = append_times(&cursor.log, start, end).await?;
        end = if found.is_empty() { end_before(&cursor.log, start).await? } else { start };
        let mut newest = newest.borrow_mut();
        for (offset, time) in found.into_iter().rev() {
            // The server's clock may have been set back, but the offsets decide the order.
            appended_at = appended_at.min(time);
            let place = MessagePlace { appended_at, cursor_index, offset };
            if newest.len() == count {
                if newest.first().is_some_and(|oldest| place < *oldest) {
                    return Ok(());
                }
                newest.pop_first();
            }
            newest.insert(place);
            wanted = wanted.saturating_sub(1);
        }
    }
    Ok(())
}

/// The offset and the append time of each message from `start` up to `end`.
async fn append_times(
    log: &PartitionClient<'_>,
    mut start: u64,
    end: u64,
) -> Result<Vec<(u64, UnixMicros)>, AdminError> {
    let mut found = Vec::new();
    while start < end {
        let records = log.read_from(start, (end - start) as u32).await?;
        for record in &records {
            let offsets = record.first_offset()..record.next_offset().min(end);
            found.extend(offsets.map(|offset| (offset, record.appended_at())));
        }
        start = records.last().map_or(end, Record::next_offset);
    }
    Ok(found)
}

/// The offset after the last message below `limit`, or 0 if there is none. It bisects the offsets,
/// because a poll can only find the first message at or above an offset.
async fn end_before(log: &PartitionClient<'_>, limit: u64) -> Result<u64, AdminError> {
    let mut low = 0;
    let mut high = limit;
    let mut probe = 0;
    while low < high {
        let found = log.message_at(PollFrom::Offset(probe)).await?;
        match found.map(|record| record.first_offset()).filter(|offset| *offset < high) {
            Some(offset) => low = offset.max(probe) + 1,
            None => high = probe,
        }
        probe = low.midpoint(high);
    }
    Ok(low)
}
