//! The end of every upstream partition that a source selects, beside its saved position.

use std::collections::BTreeMap;

use crate::batch::TopicName;
use crate::cli::clusters::{Cluster, ReadError, in_parallel};
use crate::cli::verify::{self, Saved};
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::iggy_wire::PollFrom;
use crate::statefile::FeedState;

/// One upstream partition.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub created_at: u64,
    pub end: u64,
    /// `None` if no position in this topic is saved.
    pub position: Option<u64>,
    /// Upstream has no message at or above the position.
    pub is_copied: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Survey {
    /// The listed topics and the matching ones.
    pub topics: Vec<TopicPlan>,
    /// One line for each matching topic that is not copied.
    pub refused: Vec<String>,
    pub partitions: BTreeMap<(TopicName, u32), Progress>,
}

impl Survey {
    /// Asks upstream itself, because the daemon's lag lacks the topics that it has not found yet.
    pub fn read(config: &Config, source: &MirrorPlan, saved: &Saved) -> Result<Survey, ReadError> {
        let found = verify::discover(config, source)?;
        let topics = found.plan.topics;
        let read = in_parallel(config, source, &topics, async |clusters, topic| {
            read_topic(&mut clusters.up, &topic.upstream, saved.get(topic)).await
        });
        let mut partitions = BTreeMap::new();
        for (topic, progress) in topics.iter().zip(read) {
            partitions.extend((0..).map(|id| (topic.upstream.clone(), id)).zip(progress?));
        }
        let refused = found.refused.iter().map(verify::refusal_text).collect();
        Ok(Survey { topics, refused, partitions })
    }

    /// One line for each partition that is new or longer.
    pub fn growth_since(&self, before: &Survey) -> Vec<String> {
        let grown = self.partitions.iter().filter_map(|(key @ (topic, partition), now)| {
            let change = match before.partitions.get(key) {
                Some(then) if then.created_at == now.created_at && then.end >= now.end => {
                    return None;
                }
                Some(then) if then.created_at == now.created_at => {
                    format!("grew from offset {} to {}", then.end, now.end)
                }
                _ => "is new".to_owned(),
            };
            Some(format!("{topic} partition {partition} {change}"))
        });
        grown.collect()
    }

    /// The partitions whose copy lacks messages that upstream had at the `first` survey.
    pub fn behind<'a>(
        &'a self,
        first: &'a Survey,
    ) -> impl Iterator<Item = (&'a (TopicName, u32), &'a Progress)> {
        self.partitions.iter().filter(|(key, now)| {
            let then = first.partitions.get(*key);
            !now.is_copied && then.is_some_and(|then| now.position < Some(then.end))
        })
    }
}

async fn read_topic(
    up: &mut Cluster,
    topic: &TopicName,
    entries: Option<&BTreeMap<u32, FeedState>>,
) -> Result<Vec<Progress>, ReadError> {
    let Some(info) = up.describe(topic).await? else { return Ok(Vec::new()) };
    let (created_at, mut all) = (info.created_at, Vec::new());
    for partition in 0..info.partitions_count {
        up.go_to(topic, partition, created_at).await?;
        let end = up.end(topic, partition).await?;
        let entry = entries.and_then(|entries| entries.get(&partition));
        let entry = entry.filter(|entry| entry.upstream_created_at == created_at);
        let position = entry.map(|entry| entry.position);
        let is_copied = match position {
            // After a crash, a server may report an end whose messages it has lost.
            Some(position) if position < end => {
                up.poll(topic, partition, PollFrom::Offset(position), 1).await?.count == 0
            }
            _ => position.is_some(),
        };
        all.push(Progress { created_at, end, position, is_copied });
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each partition has a creation time, an end and a position.
    fn survey(partitions: &[(u64, u64, Option<u64>)]) -> Survey {
        let each = (0..).zip(partitions).map(|(id, &(created_at, end, position))| {
            let progress = Progress { created_at, end, position, is_copied: position >= Some(end) };
            ((TopicName::new("s", "t"), id), progress)
        });
        Survey { partitions: each.collect(), ..Survey::default() }
    }

    #[test]
    fn a_longer_a_recreated_and_an_added_partition_are_growth() {
        let before = survey(&[(1, 5, None), (1, 5, None), (1, 5, None), (1, 1, None)]);
        let now = survey(&[(1, 5, None), (1, 6, None), (2, 5, None), (1, 0, None), (1, 0, None)]);
        let grown = ["1 grew from offset 5 to 6", "2 is new", "4 is new"];
        assert_eq!(now.growth_since(&before), grown.map(|it| format!("s/t partition {it}")));
    }

    #[test]
    fn a_partition_is_behind_until_it_passes_the_first_end_and_even_if_it_is_empty() {
        let first = survey(&[(1, 5, None), (1, 5, None), (1, 0, None)]);
        let now = survey(&[(1, 9, Some(5)), (1, 9, Some(4)), (1, 0, None), (1, 3, None)]);
        let behind = |first| now.behind(first).map(|((_, id), _)| *id).collect::<Vec<_>>();
        assert_eq!((behind(&first), behind(&now)), (vec![1, 2], vec![0, 1, 2, 3]));
    }
}
