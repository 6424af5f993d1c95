//! Reads a topic up to the end that it had when the command started. The letters, or ordinary
//! messages, of its partitions are merged into the order in which the source has read them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};

use super::filter::LetterFilter;
use super::order::{PendingUpstreamOffsets, ReadOrder};
use crate::batch::TopicName;
use crate::control::dead_letters::progress::{Progress, digest, is_replaced};
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, PartitionClient, try_side_by_side,
};
use crate::iggy_wire::{MessageView, Record};
use crate::time::UnixMicros;

/// The messages of one poll.
pub(super) const POLL_COUNT: u32 = 1000;
/// The size of the replies to one poll of each partition together, for messages of the mean size.
const ROUND_BYTES: u64 = 8 << 20;

/// The times at which messages were appended, from `since` to just before `until`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Period {
    pub since: Option<UnixMicros>,
    pub until: Option<UnixMicros>,
}

impl Period {
    /// The flags that give this period, each after a space.
    pub(super) fn flags(self) -> String {
        let flag = |(name, time): (&str, Option<UnixMicros>)| Some(format!(" --{name} {}", time?));
        [("since", self.since), ("until", self.until)].into_iter().filter_map(flag).collect()
    }
}

/// A message of the topic that is read.
pub(super) struct StoredLetter {
    pub partition: u32,
    offset: u64,
    id: u128,
    origin_timestamp: u64,
    payload: Vec<u8>,
    user_headers: Vec<u8>,
    read_order: ReadOrder,
}

impl StoredLetter {
    fn new(partition: u32, message: &MessageView<'_>) -> StoredLetter {
        StoredLetter {
            partition,
            offset: message.offset,
            id: message.id,
            origin_timestamp: message.origin_timestamp,
            payload: message.payload.to_vec(),
            user_headers: message.user_headers.to_vec(),
            read_order: ReadOrder::of(message),
        }
    }

    pub fn message(&self) -> MessageView<'_> {
        let StoredLetter { offset, id, origin_timestamp, .. } = *self;
        let payload = &self.payload[..];
        let user_headers = &self.user_headers[..];
        MessageView { offset, id, origin_timestamp, payload, user_headers }
    }
}

#[derive(Default)]
pub(super) struct LetterReader<'a> {
    partitions: Vec<PartitionReader<'a>>,
    pending_upstream_offsets: PendingUpstreamOffsets,
}

struct PartitionReader<'a> {
    log: PartitionClient<'a>,
    /// When the topic was created.
    created_at: u64,
    partition: u32,
    /// Retention has removed the offsets below.
    start: u64,
    /// The offsets that have not been polled yet.
    unread: Range<u64>,
    polled: VecDeque<StoredLetter>,
    poll_count: u64,
}

impl<'a> LetterReader<'a> {
    /// Also removes from `progress` the partitions that no longer hold the settled letters.
    pub async fn open(
        cluster: &'a AdminClient,
        topic: &TopicName,
        progress: &mut Progress,
    ) -> Result<LetterReader<'a>, AdminError> {
        let info = cluster.topic(topic).await?;
        progress.select(topic, info.as_ref().map_or(0, |it| it.created_at));
        let mut reader = LetterReader::default();
        let Some(info) = info else { return Ok(reader) };
        let mean_bytes = info.size.checked_div(info.messages_count).unwrap_or(0);
        let fitting = ROUND_BYTES / mean_bytes.saturating_mul(info.partitions_count.into()).max(1);
        let poll_count = fitting.clamp(1, POLL_COUNT.into());
        let opened = try_side_by_side(0..info.partitions_count, async |partition| {
            let log = cluster.partition(topic, partition, &info).await?;
            let end = log.log_end().await?;
            let is_new_log = is_replaced(&log, end, progress.last(partition)).await?;
            let start = log.log_start().await?;
            let unread = start..end;
            let polled = VecDeque::new();
            let created_at = info.created_at;
            let reader =
                PartitionReader { log, created_at, partition, start, unread, polled, poll_count };
            Ok((reader, is_new_log))
        });
        let opened = opened.await?;
        for (partition, is_new_log) in opened {
            if is_new_log {
                progress.forget(partition.partition);
            }
            reader.partitions.push(partition);
        }
        Ok(reader)
    }

    pub fn partitions(&self) -> u32 {
        self.partitions.len() as u32
    }

    /// Leaves out the messages that were appended outside `period`.
    pub async fn limit_to(&mut self, period: Period) -> Result<(), AdminError> {
        let limited = try_side_by_side(&mut self.partitions, async |reader| {
            let PartitionReader { log, unread, .. } = reader;
            if let Some(until) = period.until {
                unread.end = log.first_since(until).await?.unwrap_or(u64::MAX).min(unread.end);
            }
            if let Some(since) = period.since {
                unread.start = log.first_since(since).await?.unwrap_or(u64::MAX).min(unread.end);
            }
            Ok(())
        });
        limited.await.map(drop)
    }

    /// The partitions and offsets that retention has removed before they were settled.
    pub fn expired(&self, progress: &Progress, filter: &LetterFilter) -> Vec<(u32, Range<u64>)> {
        let mut expired = Vec::new();
        for &PartitionReader { partition, start, .. } in &self.partitions {
            let runs =
                progress.settled(partition).lacking(filter.takes_expired(partition, 0..start));
            expired.extend(runs.into_iter().map(|run| (partition, run)));
        }
        expired
    }

    pub fn count_expired(&self, progress: &Progress, filter: &LetterFilter) -> u64 {
        self.expired(progress, filter).iter().map(|(_, run)| run.end - run.start).sum()
    }

    /// Reads the topic once in advance for the upstream offsets of a routed mirror's letters, so
    /// that [`LetterReader::next`] can keep their order. Only the wanted letters count.
    pub async fn index_upstream_offsets(
        &mut self,
        skipped: &Progress,
        is_wanted: impl Fn(&StoredLetter) -> bool,
    ) -> Result<(), AdminError> {
        if self.partitions.len() < 2 {
            return Ok(());
        }
        let mut pending = PendingUpstreamOffsets::default();
        self.read_ahead(skipped, |letter| {
            if is_wanted(letter) {
                pending.insert(&letter.message());
            }
        })
        .await?;
        self.pending_upstream_offsets = pending;
        Ok(())
    }

    /// Shows each letter that is not in `skipped` to `visit`, and leaves them all unread.
    pub async fn read_ahead(
        &mut self,
        skipped: &Progress,
        visit: impl FnMut(&StoredLetter),
    ) -> Result<(), AdminError> {
        let visit = RefCell::new(visit);
        let visited = try_side_by_side(&mut self.partitions, async |reader| {
            let all = reader.unread.clone();
            while !reader.unread.is_empty() {
                reader.poll(skipped).await?;
                reader.polled.drain(..).for_each(|letter| visit.borrow_mut()(&letter));
            }
            reader.unread = all;
            Ok(())
        });
        visited.await.map(drop)
    }

    /// The next letter that is not in `skipped`. The letters of one partition keep their order.
    pub async fn next(&mut self, skipped: &Progress) -> Result<Option<StoredLetter>, AdminError> {
        // When one partition has to be polled, those with room read ahead in the same round trip.
        while self.partitions.iter().any(PartitionReader::needs_poll) {
            let due =
                self.partitions.iter_mut().filter(|it| (it.polled.len() as u64) < it.poll_count);
            try_side_by_side(due, async |reader| reader.poll(skipped).await).await?;
        }
        let pending = &mut self.pending_upstream_offsets;
        let readers = self.partitions.iter_mut().filter(|reader| !reader.polled.is_empty());
        let earliest = readers.min_by_key(|reader| {
            let letter = &reader.polled[0];
            (pending.has_earlier_letter(&letter.message()), letter.read_order)
        });
        let letter = earliest.and_then(|reader| reader.polled.pop_front());
        Ok(letter.inspect(|letter| pending.remove(&letter.message())))
    }
}

impl PartitionReader<'_> {
    fn needs_poll(&self) -> bool {
        self.polled.is_empty() && !self.unread.is_empty()
    }

    async fn poll(&mut self, skipped: &Progress) -> Result<(), AdminError> {
        let PartitionReader { log, created_at, partition, unread, polled, poll_count, .. } = self;
        let skipped = skipped.settled(*partition);
        unread.start = skipped.first_lacking(unread.start);
        if unread.start >= unread.end {
            return Ok(());
        }
        let count = (unread.end - unread.start).min(*poll_count) as u32;
        let mut records = log.read_from(unread.start, count).await?;
        if records.is_empty() {
            // The chosen node may have failed, and its substitute may lack the newest messages.
            log.choose_node_again(*created_at).await?;
            records = log.read_from(unread.start, count).await?;
        }
        unread.start = records.last().map_or(unread.end, Record::next_offset);
        let messages = records.iter().flat_map(Record::messages);
        let new = messages.filter(|it| it.offset < unread.end && !skipped.contains(it.offset));
        polled.extend(new.map(|message| StoredLetter::new(*partition, &message)));
        Ok(())
    }
}

/// Passes the [`digest`] of each message at `offsets` to `visit`, until `visit` breaks. The last
/// poll may add messages that were appended after the end of the range.
pub(super) async fn visit_digests(
    log: &PartitionClient<'_>,
    mut offsets: Range<u64>,
    mut visit: impl FnMut(u64) -> ControlFlow<()>,
) -> Result<(), AdminError> {
    while !offsets.is_empty() {
        let records = log.read_from(offsets.start, POLL_COUNT).await?;
        let mut messages = records.iter().flat_map(Record::messages);
        if messages.try_for_each(|message| visit(digest(&message))).is_break() {
            break;
        }
        offsets.start = records.last().map_or(offsets.end, Record::next_offset);
    }
    Ok(())
}
