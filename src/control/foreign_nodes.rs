//! Reports addresses that a cluster advertises and that lead to another cluster.
//!
//! A feed that meets such an address continues with the configured ones. This module turns the
//! addresses into one finding per source, and logs a warning when they change.

use std::collections::BTreeMap;

use crate::batch::SourceKey;
use crate::shard::snapshot::{ShardStatus, SourceFinding};
use crate::status::{condition, reason};
use crate::time::Now;

/// The most addresses that a finding lists.
const NAMED: usize = 3;

/// The current findings.
#[derive(Default)]
pub(crate) struct ForeignNodes {
    by_source: BTreeMap<SourceKey, SourceFinding>,
}

impl ForeignNodes {
    /// The findings that follow from the latest status of every shard.
    pub(crate) fn update(&mut self, shards: &[ShardStatus], now: Now) -> Vec<SourceFinding> {
        let mut seen: BTreeMap<&SourceKey, BTreeMap<&str, &str>> = BTreeMap::new();
        for feed in shards.iter().flat_map(|status| &status.shard.feeds) {
            for node in &feed.foreign_nodes {
                seen.entry(&feed.source).or_default().insert(&node.address, &node.why);
            }
        }
        self.by_source.retain(|source, _| seen.contains_key(source));
        for (source, nodes) in seen {
            let words = nodes.iter().take(NAMED).map(|(address, why)| format!("{address} {why}"));
            let detail = words.collect::<Vec<_>>().join("; ");
            let known = self.by_source.get_mut(source).map(|known| &mut known.condition);
            if known.as_ref().is_none_or(|known| known.detail != detail) {
                let advice = reason::FOREIGN_NODE.advice;
                tracing::warn!(%source, detail, advice, "an advertised node address is ignored");
            }
            match known {
                Some(known) => known.detail = detail,
                None => {
                    let condition = condition(reason::FOREIGN_NODE, detail, now);
                    let source = source.clone();
                    let finding = SourceFinding { source, topic: None, condition };
                    self.by_source.insert(finding.source.clone(), finding);
                }
            }
        }
        self.by_source.values().cloned().collect()
    }
}
