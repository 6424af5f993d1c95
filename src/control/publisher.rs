//! Paces the publication of status. Each one copies every snapshot, which is too costly to do for
//! every message of a shard.

use std::time::{Duration, Instant};

use super::foreign_nodes::ForeignNodes;
use crate::shard::snapshot::{ShardStatus, SourceFinding};
use crate::time::Now;

/// Time between two publications while no condition changes.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);
/// The same after a change. A start changes the condition of every feed, one after the other.
pub(super) const MIN_PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// Receives the latest status of every shard that has reported, and all current findings.
pub(crate) type Publish = Box<dyn FnMut(Vec<ShardStatus>, Vec<SourceFinding>)>;

pub(super) struct Publisher {
    publish: Publish,
    foreign_nodes: ForeignNodes,
    published_at: Option<Instant>,
    has_changes: bool,
}

impl Publisher {
    pub fn new(publish: Publish) -> Publisher {
        let foreign_nodes = ForeignNodes::default();
        Publisher { publish, foreign_nodes, published_at: None, has_changes: false }
    }

    pub fn mark_changed(&mut self) {
        self.has_changes = true;
    }

    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Whether a publication is due. If so, the next interval starts now.
    pub fn poll_due(&mut self, now: Instant) -> bool {
        let interval = if self.has_changes { MIN_PUBLISH_INTERVAL } else { PUBLISH_INTERVAL };
        let is_due = self.published_at.is_none_or(|at| now >= at + interval);
        if is_due {
            (self.published_at, self.has_changes) = (Some(now), false);
        }
        is_due
    }

    pub fn publish(
        &mut self,
        mut shards: Vec<ShardStatus>,
        mut findings: Vec<SourceFinding>,
        now: Now,
    ) {
        findings.extend(self.foreign_nodes.update(&shards, now));
        super::cut_over::show_alone(&mut shards, &mut findings);
        (self.publish)(shards, findings);
    }
}
