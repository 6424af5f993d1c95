//! Finds the messages of a reroute that their destinations already have, so that none is sent
//! twice, whichever rules were in force before.
//!
//! A message is recognised by its [`digest`]. Equal messages are counted: if two are to be sent and
//! the destination has one, the other is sent.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use hashbrown::{HashMap, HashSet};

use super::reader::{LetterReader, Period, visit_digests};
use crate::batch::TopicName;
use crate::control::dead_letters::progress::{Progress, digest};
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, try_side_by_side};
use crate::iggy_wire::MessageView;
use crate::time::UnixMicros;

/// How far the clock that gives an origin time may be ahead of Iggy's.
const CLOCK_MARGIN_MICROS: u64 = 3_600_000_000;

#[derive(Default)]
pub(super) struct ExistingCopies {
    /// The digests of the messages in the period. Only these are kept of a destination.
    wanted: HashSet<u64>,
    /// No destination got such a message before this time. `None` if the period has no start.
    earliest: Option<UnixMicros>,
    /// How often each destination has each digest, less the copies that have been claimed.
    unclaimed: BTreeMap<TopicName, HashMap<u64, u64>>,
}

impl ExistingCopies {
    /// Reads the messages of the period once in advance.
    pub async fn of_period(
        reader: &mut LetterReader<'_>,
        period: Period,
    ) -> Result<ExistingCopies, AdminError> {
        let mut wanted = HashSet::new();
        // The period may hold copies, whose originals were appended soon after their origin time.
        let mut earliest_origin = u64::MAX;
        reader
            .read_ahead(&Progress::default(), |letter| {
                let message = letter.message();
                wanted.insert(digest(&message));
                earliest_origin = earliest_origin.min(message.origin_timestamp);
            })
            .await?;
        let earliest = period.since.map(|since| {
            UnixMicros(since.0.min(earliest_origin).saturating_sub(CLOCK_MARGIN_MICROS))
        });
        Ok(ExistingCopies { wanted, earliest, unclaimed: BTreeMap::new() })
    }

    /// Reads these destinations. Each must be read once, before anything is sent to it.
    pub async fn search(
        &mut self,
        cluster: &AdminClient,
        topics: Vec<TopicName>,
    ) -> Result<(), AdminError> {
        if self.wanted.is_empty() {
            return Ok(());
        }
        let found = try_side_by_side(&topics, async |it| self.count_in(cluster, it).await).await?;
        self.unclaimed.extend(topics.into_iter().zip(found));
        Ok(())
    }

    /// Whether `topic` has a copy of the message that no equal message has claimed yet.
    pub fn claim(&mut self, topic: &TopicName, message: &MessageView<'_>) -> bool {
        let count = self.unclaimed.get_mut(topic).and_then(|it| it.get_mut(&digest(message)));
        let Some(count) = count.filter(|count| **count > 0) else { return false };
        *count -= 1;
        true
    }

    async fn count_in(
        &self,
        cluster: &AdminClient,
        topic: &TopicName,
    ) -> Result<HashMap<u64, u64>, AdminError> {
        let Some(info) = cluster.topic(topic).await? else { return Ok(HashMap::new()) };
        let counts = RefCell::new(HashMap::new());
        let visited = try_side_by_side(0..info.partitions_count, async |partition| {
            let log = cluster.partition_to_continue(topic, partition, info.created_at).await?;
            let log = log.with_sizes_of(&info);
            let end = log.log_end().await?;
            let from = match self.earliest {
                Some(time) => log.first_since(time).await?.unwrap_or(end),
                None => log.log_start().await?,
            };
            let count = |found: u64| {
                if self.wanted.contains(&found) {
                    *counts.borrow_mut().entry(found).or_default() += 1;
                }
                ControlFlow::Continue(())
            };
            visit_digests(&log, from..end, count).await
        });
        visited.await?;
        Ok(counts.take())
    }
}
