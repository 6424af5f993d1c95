//! What a shard knows about the clusters that have several nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::iggy_client::cluster::send_choice::{Candidate, WriteHints, WriteKind};
use crate::iggy_client::cluster::view::ClusterView;
use crate::ingest::iggy::evidence::Evidence;
use crate::time::Millis;

#[derive(Debug, Default)]
pub(crate) struct KnownClusters {
    /// Whether the latest roster of each cluster had several nodes, by key.
    has_several_nodes: BTreeMap<Arc<str>, bool>,
    views: BTreeMap<Arc<str>, ClusterView>,
    write_hints: BTreeMap<Arc<str>, WriteHints>,
}

impl KnownClusters {
    pub fn handle_roster(&mut self, cluster: &Arc<str>, has_several_nodes: bool) {
        self.has_several_nodes.insert(cluster.clone(), has_several_nodes);
    }

    /// Replaces the view of a cluster, or with `None` forgets the cluster.
    pub fn set_view(&mut self, cluster: &Arc<str>, view: Option<ClusterView>) {
        self.has_several_nodes.remove(cluster);
        self.has_several_nodes.extend(view.as_ref().map(|_| (cluster.clone(), true)));
        self.views.remove(cluster);
        self.views.extend(view.map(|view| (cluster.clone(), view)));
    }

    /// Whether a node of the cluster may lag behind others, which is assumed until a roster has
    /// shown a single server.
    pub fn may_lag(&self, cluster: &str) -> bool {
        self.has_several_nodes.get(cluster) != Some(&false)
    }

    /// Whether the control thread compares the cluster's nodes, or is about to.
    fn is_compared(&self, cluster: &str) -> bool {
        self.has_several_nodes.get(cluster) == Some(&true)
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
        let clusters = self.has_several_nodes.keys().filter(|key| self.is_compared(key));
        clusters.filter(|key| !self.views.contains_key(*key)).cloned().collect()
    }

    pub fn evidence(&self, cluster: &str) -> &Evidence {
        match self.view(cluster) {
            Some(view) => &view.evidence,
            None if self.is_compared(cluster) => &Evidence::Pending,
            None => &Evidence::OneNode,
        }
    }
}
