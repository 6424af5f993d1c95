//! Counts the waiting letters of one source, by reading each unsettled message of its dead-letter
//! topic once.
//!
//! A round costs one lookup while the topic is unchanged, and reads about [`ROUND_BYTES`] at most.
//! Messages that are not read yet count as the source's letters, unless the topic has other
//! writers. So a flood shows at once, and so do letters that the user has no right to read.

use std::ops::Range;

use super::progress::{Progress, digest, is_replaced};
use super::runs::{NO_OFFSETS, OffsetRuns};
use crate::batch::TopicName;
use crate::fanout::dead_letter::DeadLetterMessage;
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, PartitionClient};
use crate::iggy_wire::{MessageView, PartitionInfo, Record};
use crate::status::dead_letters::LetterCount;

const ROUND_BYTES: usize = 4 << 20;
const POLL_COUNT: u32 = 1000;
/// Reading pauses while the waiting letters form this many runs, as they can in a shared topic.
const MAX_RUNS: usize = 1 << 16;

#[derive(Default)]
pub(super) struct LetterCounter {
    progress: Progress,
    /// The topic that `partitions` belong to, and its creation time.
    topic: Option<(TopicName, u64)>,
    partitions: Vec<PartitionLetters>,
}

/// What is known of one partition's log.
#[derive(Default)]
struct PartitionLetters {
    /// The lookup's row when the log was last examined.
    examined: Option<PartitionInfo>,
    /// The offsets that the partition retains.
    stored: Range<u64>,
    /// The offset and digest of the last message that was read.
    last_read: Option<(u64, u64)>,
    /// The source's letters up to there, without the runs in which none waits any more.
    letters: Vec<Range<u64>>,
    /// A message was read that is not a letter of this source.
    has_others: bool,
    /// The progress is about a log that a purge has ended.
    is_progress_outdated: bool,
}

impl LetterCounter {
    /// Takes the new content of the source's file.
    pub fn set_progress(&mut self, mut progress: Progress) {
        if let Some((topic, created_at)) = &self.topic {
            progress.select(topic, *created_at);
        }
        for (number, partition) in (0..).zip(&mut self.partitions) {
            partition.examined = None;
            // The file was deleted or restored, so letters that were skipped may wait again.
            if progress.settled(number).count() < self.progress.settled(number).count() {
                *partition = PartitionLetters::default();
            }
        }
        self.progress = progress;
    }

    /// Brings the count up to date. After an error, it is as it was or partly renewed.
    pub async fn update(
        &mut self,
        cluster: &AdminClient,
        source: &str,
        topic: &TopicName,
    ) -> Result<(), AdminError> {
        let updated = self.read_changes(cluster, source, topic).await;
        if updated.is_err() {
            self.partitions.iter_mut().for_each(|partition| partition.examined = None);
        }
        updated
    }

    async fn read_changes(
        &mut self,
        cluster: &AdminClient,
        source: &str,
        topic: &TopicName,
    ) -> Result<(), AdminError> {
        let info = cluster.topic(topic).await?;
        self.select(topic, info.as_ref().map_or(0, |info| info.created_at));
        let Some(info) = info else { return Ok(()) };
        self.partitions.resize_with(info.partitions.len(), PartitionLetters::default);
        for (partition, row) in self.partitions.iter_mut().zip(&info.partitions) {
            // The row is all that a user without the right to poll can know.
            if partition.last_read.is_none() && partition.examined != Some(*row) {
                partition.stored = row.start()..row.end();
            }
        }
        let runs: usize = self.partitions.iter().map(|partition| partition.letters.len()).sum();
        let mut budget = if runs < MAX_RUNS { ROUND_BYTES } else { 0 };
        for (partition, row) in self.partitions.iter_mut().zip(&info.partitions) {
            let log = cluster.partition_at_any_node(topic, row.id).with_sizes_of(&info);
            if partition.examined != Some(*row) {
                partition.examine(&log, row, self.progress.last(row.id)).await?;
            }
            let settled = partition.settled(self.progress.settled(row.id));
            partition.read(&log, source, settled, &mut budget).await?;
            partition.forget_settled(settled);
        }
        Ok(())
    }

    fn select(&mut self, topic: &TopicName, created_at: u64) {
        let selected = Some((topic.clone(), created_at));
        if self.topic != selected {
            self.topic = selected;
            self.partitions.clear();
            self.progress.select(topic, created_at);
        }
    }

    /// `None` until `topic` has been looked up. `is_shared` says that other sources write to it.
    pub fn count(&self, topic: &TopicName, is_shared: bool) -> Option<LetterCount> {
        let (_, created_at) = self.topic.as_ref().filter(|(known, _)| known == topic)?;
        let is_shared = is_shared || self.partitions.iter().any(|partition| partition.has_others);
        let mut count = LetterCount::new(topic, *created_at);
        count.is_exact = true;
        for (number, partition) in (0..).zip(&self.partitions) {
            let settled = partition.settled(self.progress.settled(number));
            let unread = settled.count_lacking(partition.unread());
            let runs = partition.letters.iter();
            count.waiting +=
                runs.map(|run| waiting_in(run, &partition.stored, settled)).sum::<u64>();
            count.settled = count.settled.saturating_add(settled.count());
            count.is_exact &= unread == 0;
            if !is_shared {
                count.waiting += unread;
                count.expired += settled.count_lacking(0..partition.stored.start);
            }
        }
        Some(count)
    }
}

impl PartitionLetters {
    fn settled<'a>(&self, recorded: &'a OffsetRuns) -> &'a OffsetRuns {
        if self.is_progress_outdated { &NO_OFFSETS } else { recorded }
    }

    fn unread(&self) -> Range<u64> {
        let next = self.last_read.map_or(0, |(offset, _)| offset.saturating_add(1));
        next.max(self.stored.start)..self.stored.end
    }

    /// Learns which offsets the log has now, and begins anew if it has been purged.
    async fn examine(
        &mut self,
        log: &PartitionClient<'_>,
        row: &PartitionInfo,
        last_settled: Option<(u64, u64)>,
    ) -> Result<(), AdminError> {
        let stored = match row.end() {
            0 => 0..0,
            _ => log.log_start().await?..log.log_end().await?,
        };
        let is_progress_outdated = is_replaced(log, stored.end, last_settled).await?;
        if is_progress_outdated != self.is_progress_outdated
            || is_replaced(log, stored.end, self.last_read).await?
        {
            *self = PartitionLetters { is_progress_outdated, ..PartitionLetters::default() };
        }
        self.stored = stored;
        self.examined = Some(*row);
        Ok(())
    }

    /// Reads unsettled messages until there are no more, or until they have used up `budget`.
    async fn read(
        &mut self,
        log: &PartitionClient<'_>,
        source: &str,
        settled: &OffsetRuns,
        budget: &mut usize,
    ) -> Result<(), AdminError> {
        while *budget > 0 {
            let before = self.unread();
            let from = settled.first_lacking(before.start);
            if from >= before.end {
                break;
            }
            let count = (before.end - from).min(POLL_COUNT.into()) as u32;
            let records = log.read_from(from, count).await?;
            for message in records.iter().flat_map(Record::messages) {
                *budget = budget.saturating_sub(message.payload.len() + message.user_headers.len());
                self.add(source, &message);
            }
            if self.unread().start <= before.start {
                break;
            }
        }
        Ok(())
    }

    fn add(&mut self, source: &str, message: &MessageView<'_>) {
        let offset = message.offset;
        let next = offset.saturating_add(1);
        self.last_read = Some((offset, digest(message)));
        self.stored.end = self.stored.end.max(next);
        let letter = DeadLetterMessage::parse(message.payload, message.user_headers);
        // The letter of an early release names no source.
        if letter.reason().is_none() || letter.source().is_some_and(|writer| writer != source) {
            self.has_others = true;
            return;
        }
        match self.letters.last_mut() {
            Some(run) if run.end == offset => run.end = next,
            _ => self.letters.push(offset..next),
        }
    }

    fn forget_settled(&mut self, settled: &OffsetRuns) {
        self.letters.retain(|run| waiting_in(run, &self.stored, settled) > 0);
    }
}

/// The letters of a run that are still stored and not settled.
fn waiting_in(run: &Range<u64>, stored: &Range<u64>, settled: &OffsetRuns) -> u64 {
    settled.count_lacking(run.start.max(stored.start)..run.end)
}
