//! What a shard knows about the clusters that have several nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ingest::evidence::Evidence;
use crate::shard::cluster::send_choice::{Candidate, WriteHints, WriteKind};
use crate::shard::cluster::view::ClusterView;
use crate::time::Millis;

#[derive(Debug, Default)]
pub(crate) struct KnownClusters {
    /// Whether a control thread compares the nodes. Another program may run a pipeline without one.
    expects_views: bool,
    /// The clusters whose latest roster had several nodes, by key.
    with_several_nodes: BTreeSet<Arc<str>>,
    views: BTreeMap<Arc<str>, ClusterView>,
    write_hints: BTreeMap<Arc<str>, WriteHints>,
}

impl KnownClusters {
    pub fn expecting_views() -> KnownClusters {
        KnownClusters { expects_views: true, ..KnownClusters::default() }
    }

    pub fn handle_roster(&mut self, cluster: &Arc<str>, has_several_nodes: bool) {
        if has_several_nodes && self.expects_views {
            self.with_several_nodes.insert(cluster.clone());
        } else {
            self.with_several_nodes.remove(cluster);
        }
    }

    /// Replaces the view of a cluster, or with `None` forgets the cluster.
    pub fn set_view(&mut self, cluster: &Arc<str>, view: Option<ClusterView>) {
        self.handle_roster(cluster, view.is_some());
        self.views.remove(cluster);
        self.views.extend(view.map(|view| (cluster.clone(), view)));
    }

    pub fn has_several_nodes(&self, cluster: &str) -> bool {
        self.with_several_nodes.contains(cluster)
    }

    pub fn view(&self, cluster: &str) -> Option<&ClusterView> {
        self.views.get(cluster)
    }

    pub(super) fn write_hints(&mut self, cluster: &Arc<str>) -> &mut WriteHints {
        self.write_hints.entry(cluster.clone()).or_default()
    }

    /// See [`WriteHints::rank`].
    pub fn rank_for_write(&self, cluster: &str, now: Millis, kind: WriteKind) -> Vec<Candidate> {
        let hints = self.write_hints.get(cluster);
        hints.map(|hints| hints.rank(now, self.view(cluster), kind)).unwrap_or_default()
    }

    /// See [`WriteHints::is_doubted`].
    pub fn is_doubted(&self, cluster: &str, now: Millis, address: &str) -> bool {
        let hints = self.write_hints.get(cluster);
        hints.is_some_and(|hints| hints.is_doubted(now, self.view(cluster), address))
    }

    /// The clusters that have several nodes and no view yet.
    pub fn awaiting_views(&self) -> Vec<Arc<str>> {
        let clusters = self.with_several_nodes.iter();
        clusters.filter(|key| !self.views.contains_key(*key)).cloned().collect()
    }

    pub fn evidence(&self, cluster: &str) -> &Evidence {
        match self.view(cluster) {
            Some(view) => &view.evidence,
            None if self.has_several_nodes(cluster) => &Evidence::Pending,
            None => &Evidence::OneNode,
        }
    }
}
