//! Reads a topic up to the end that it had when the command started. The letters, or ordinary
//! messages, of its partitions are merged into the order in which the source has read them.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};

use super::filter::LetterFilter;
use super::order::{PendingUpstreamOffsets, ReadOrder};
use crate::batch::TopicName;
use crate::control::dead_letters::progress::{Progress, digest, is_replaced};
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, PartitionClient};
use crate::iggy_wire::{MessageView, Record};
use crate::time::UnixMicros;

/// The messages of one poll.
pub(super) const POLL_COUNT: u32 = 1000;
/// The fewest messages of one poll, when many partitions share [`POLL_COUNT`].
const MIN_POLL_COUNT: u32 = 16;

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

pub(super) struct LetterReader {
    topic: TopicName,
    created_at: u64,
    partitions: Vec<PartitionReader>,
    pending_upstream_offsets: PendingUpstreamOffsets,
}

struct PartitionReader {
    partition: u32,
    /// Retention has removed the offsets below.
    start: u64,
    /// The offsets that have not been polled yet.
    unread: Range<u64>,
    polled: VecDeque<StoredLetter>,
}

impl LetterReader {
    /// Also removes from `progress` the partitions that no longer hold the settled letters.
    pub async fn open(
        cluster: &AdminClient,
        topic: &TopicName,
        progress: &mut Progress,
    ) -> Result<LetterReader, AdminError> {
        let info = cluster.topic(topic).await?;
        let (created_at, partitions) =
            info.map_or((0, 0), |it| (it.created_at, it.partitions_count));
        progress.select(topic, created_at);
        let mut readers = Vec::new();
        for partition in 0..partitions {
            let log = cluster.partition_created_at(topic, partition, created_at).await?;
            let end = log.log_end().await?;
            if is_replaced(&log, end, progress.last(partition)).await? {
                progress.forget(partition);
            }
            let start = log.log_start().await?;
            let polled = VecDeque::new();
            readers.push(PartitionReader { partition, start, unread: start..end, polled });
        }
        Ok(LetterReader {
            topic: topic.clone(),
            created_at,
            partitions: readers,
            pending_upstream_offsets: PendingUpstreamOffsets::default(),
        })
    }

    pub fn partitions(&self) -> u32 {
        self.partitions.len() as u32
    }

    /// Leaves out the messages that were appended outside `period`.
    pub async fn limit_to(
        &mut self,
        cluster: &AdminClient,
        period: Period,
    ) -> Result<(), AdminError> {
        for PartitionReader { partition, unread, .. } in &mut self.partitions {
            let log =
                cluster.partition_created_at(&self.topic, *partition, self.created_at).await?;
            if let Some(until) = period.until {
                unread.end = log.first_since(until).await?.unwrap_or(u64::MAX).min(unread.end);
            }
            if let Some(since) = period.since {
                unread.start = log.first_since(since).await?.unwrap_or(u64::MAX).min(unread.end);
            }
        }
        Ok(())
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
        cluster: &AdminClient,
        skipped: &Progress,
        is_wanted: impl Fn(&StoredLetter) -> bool,
    ) -> Result<(), AdminError> {
        if self.partitions.len() < 2 {
            return Ok(());
        }
        let mut pending = PendingUpstreamOffsets::default();
        self.read_ahead(cluster, skipped, |letter| {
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
        cluster: &AdminClient,
        skipped: &Progress,
        mut visit: impl FnMut(&StoredLetter),
    ) -> Result<(), AdminError> {
        for index in 0..self.partitions.len() {
            let all = self.partitions[index].unread.clone();
            while !self.partitions[index].unread.is_empty() {
                self.poll(cluster, skipped, index, POLL_COUNT).await?;
                self.partitions[index].polled.drain(..).for_each(|letter| visit(&letter));
            }
            self.partitions[index].unread = all;
        }
        Ok(())
    }

    /// The next letter that is not in `skipped`. The letters of one partition keep their order.
    pub async fn next(
        &mut self,
        cluster: &AdminClient,
        skipped: &Progress,
    ) -> Result<Option<StoredLetter>, AdminError> {
        let count = (POLL_COUNT / self.partitions.len().max(1) as u32).max(MIN_POLL_COUNT);
        for index in 0..self.partitions.len() {
            while self.partitions[index].needs_poll() {
                self.poll(cluster, skipped, index, count).await?;
            }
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

    async fn poll(
        &mut self,
        cluster: &AdminClient,
        skipped: &Progress,
        index: usize,
        count: u32,
    ) -> Result<(), AdminError> {
        let PartitionReader { partition, unread, polled, .. } = &mut self.partitions[index];
        let skipped = skipped.settled(*partition);
        unread.start = skipped.first_lacking(unread.start);
        if unread.start >= unread.end {
            return Ok(());
        }
        let log = cluster.partition_created_at(&self.topic, *partition, self.created_at).await?;
        let count = u32::try_from(unread.end - unread.start).map_or(count, |left| left.min(count));
        let records = log.read_from(unread.start, count).await?;
        unread.start = records.last().map_or(unread.end, Record::next_offset);
        let messages = records.iter().flat_map(Record::messages);
        let new = messages.filter(|it| it.offset < unread.end && !skipped.contains(it.offset));
        polled.extend(new.map(|message| StoredLetter::new(*partition, &message)));
        Ok(())
    }
}

impl PartitionReader {
    fn needs_poll(&self) -> bool {
        self.polled.is_empty() && !self.unread.is_empty()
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
