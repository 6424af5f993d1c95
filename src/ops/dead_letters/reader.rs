//! Reads a dead-letter topic up to the end that it had when the command started.

use std::collections::VecDeque;
use std::ops::Range;

use super::progress::{Progress, digest};
use crate::admin_client::{AdminClient, AdminError, ClusterAdmin, PartitionClient};
use crate::batch::TopicName;
use crate::iggy_wire::{PollFrom, Record};

/// The messages of one poll.
pub(super) const POLL_COUNT: u32 = 1000;

pub(super) struct LetterReader {
    topic: TopicName,
    created_at: u64,
    /// The offsets that are left of each partition.
    unread: VecDeque<(u32, Range<u64>)>,
}

impl LetterReader {
    /// Also removes from `progress` the partitions that no longer hold the replayed letters.
    pub async fn open(
        cluster: &AdminClient,
        topic: &TopicName,
        progress: &mut Progress,
    ) -> Result<LetterReader, AdminError> {
        let info = cluster.topic(topic).await?;
        let (created_at, partitions) =
            info.map_or((0, 0), |it| (it.created_at, it.partitions_count));
        progress.select(topic, created_at);
        let mut unread = VecDeque::new();
        for partition in 0..partitions {
            let log = cluster.partition_created_at(topic, partition, created_at).await?;
            let end = log.log_end().await?;
            if let Some((offset, known)) = progress.last(partition) {
                // A purge uses the offsets again. Retention only removes the letter.
                let records = read_from(&log, offset, 1).await?;
                let found =
                    records.iter().flat_map(Record::messages).find(|it| it.offset == offset);
                if end <= offset || found.is_some_and(|it| digest(&it) != known) {
                    progress.forget(partition);
                }
            }
            unread.push_back((partition, 0..end));
        }
        Ok(LetterReader { topic: topic.clone(), created_at, unread })
    }

    /// The next records, which begin after the letters in `skipped`, and their partition.
    pub async fn next(
        &mut self,
        cluster: &AdminClient,
        skipped: &Progress,
    ) -> Result<Option<(u32, Vec<Record>)>, AdminError> {
        while let Some((partition, offsets)) = self.unread.pop_front() {
            let from = skipped.first_lacking(partition, offsets.start);
            if from >= offsets.end {
                continue;
            }
            let log = cluster.partition_created_at(&self.topic, partition, self.created_at).await?;
            let count =
                u32::try_from(offsets.end - from).map_or(POLL_COUNT, |it| it.min(POLL_COUNT));
            let records = read_from(&log, from, count).await?;
            if let Some(next) = records.last().map(Record::next_offset) {
                self.unread.push_front((partition, next..offsets.end));
                return Ok(Some((partition, records)));
            }
        }
        Ok(None)
    }
}

/// Up to `count` messages from the offset `from` on, or from the first one that is left after it.
pub(super) async fn read_from(
    log: &PartitionClient<'_>,
    from: u64,
    mut count: u32,
) -> Result<Vec<Record>, AdminError> {
    loop {
        match log.poll(PollFrom::Offset(from), count).await {
            Err(error) if error.is_too_large() && count > 1 => count /= 2,
            polled => {
                let records = log.records(&polled?)?;
                return Ok(records.into_iter().filter_map(|it| it.from_offset(from)).collect());
            }
        }
    }
}
