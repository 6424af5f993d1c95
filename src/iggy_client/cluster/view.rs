//! What is known of a cluster of several nodes: whom to read from, whom to send to, and whether a
//! majority agrees.
//!
//! A [`ClusterSurvey`](super::survey::ClusterSurvey) keeps the view. In the daemon, the control
//! thread sends a copy to every shard after each comparison of the nodes. A single server has none.

use std::sync::Arc;

use super::comparison::NodeDeviation;
use crate::batch::TopicName;
use crate::ingest::iggy::evidence::Evidence;
use crate::net::error::Place;
use crate::time::UnixMicros;

#[derive(Clone, Debug)]
pub(crate) struct ClusterView {
    /// How many nodes the cluster has. `nodes` lacks those that have no usable address.
    pub node_count: usize,
    pub nodes: Vec<NodeView>,
    /// The node that is read from, and that a new connection tries first.
    pub in_use: Option<Arc<str>>,
    /// The node that a majority names as the leader of the metadata, unless it is silent.
    pub leader: Option<Arc<str>>,
    /// That leader's name, which is known even behind address translation.
    pub leader_name: Option<String>,
    pub quorum: Quorum,
    pub evidence: Evidence,
}

/// Whether a majority of the nodes has answered in the latest comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quorum {
    /// The first comparison has not ended.
    Unknown,
    Reached,
    /// Too many nodes are silent.
    Lost,
    /// No majority has ever answered, and the configured addresses cannot give one, as behind a
    /// load balancer. All figures rest on the node in use.
    OutOfReach,
}

#[derive(Clone, Debug)]
pub(crate) struct NodeView {
    pub address: Arc<str>,
    /// The server that answered last at this address.
    pub place: Option<Place>,
    pub answered_at: Option<UnixMicros>,
    pub health: NodeHealth,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeHealth {
    Current,
    Behind(Arc<NodeDeviation>),
    /// The node gives no usable answer, for this reason.
    Silent(String),
    /// The address is advertised, but its server is not known to belong to this cluster.
    Foreign(&'static str),
}

impl NodeView {
    pub fn answers(&self) -> bool {
        matches!(self.health, NodeHealth::Current | NodeHealth::Behind(_))
    }

    pub fn is_at(&self, place: &Place) -> bool {
        place.is(&self.address) || self.place.as_ref().is_some_and(|own| own.peer == place.peer)
    }

    /// What is wrong with the node, as a clause that begins with its address.
    pub fn describe_trouble(&self) -> Option<String> {
        let address = &self.address;
        match &self.health {
            NodeHealth::Current => None,
            NodeHealth::Behind(deviation) => Some(format!("{address} {}", deviation.describe()?)),
            NodeHealth::Silent(why) => Some(format!("{address} is silent ({why})")),
            NodeHealth::Foreign(why) => Some(format!("{address} {why}")),
        }
    }
}

impl ClusterView {
    /// The view before the first comparison has ended.
    pub fn unknown() -> ClusterView {
        ClusterView {
            node_count: 0,
            nodes: Vec::new(),
            in_use: None,
            leader: None,
            leader_name: None,
            quorum: Quorum::Unknown,
            evidence: Evidence::Pending,
        }
    }

    /// Whether a majority answers, and names no leader or a silent one.
    pub fn is_electing(&self) -> bool {
        self.quorum == Quorum::Reached && self.leader_name.is_none()
    }

    pub fn node_in_use(&self) -> Option<&NodeView> {
        self.nodes.iter().find(|node| self.in_use.as_ref() == Some(&node.address))
    }

    /// The node in use, and then the others that are current. A new connection tries them before
    /// the configured addresses.
    pub fn dial_order(&self) -> Vec<Arc<str>> {
        let current = self.nodes.iter().filter(|node| node.health == NodeHealth::Current);
        let others =
            current.map(|node| &node.address).filter(|it| self.in_use.as_ref() != Some(it));
        self.in_use.iter().chain(others).cloned().collect()
    }

    /// Whether a connection to `place` is to be closed, so that its next dial reaches the node in
    /// use. One that does not poll there may carry sends, whose outcome a close would leave
    /// unknown. It therefore stays as long as its node's lookups can be believed.
    pub fn should_leave(&self, place: &Place, polls_there: bool) -> bool {
        let is_outdated = |node: &NodeView| match &node.health {
            NodeHealth::Behind(deviation) => deviation.has_old_metadata(),
            _ => false,
        };
        self.node_in_use().is_some_and(|node| !node.is_at(place))
            && (polls_there || self.nodes.iter().any(|it| it.is_at(place) && is_outdated(it)))
    }

    /// Whether the server at `address` answers, and belongs to the cluster.
    pub fn recognizes(&self, address: &str) -> bool {
        self.node_last_seen_at(address).is_some_and(NodeView::answers)
    }

    /// Whether a majority goes on without the node at `address`, which has fallen silent or no
    /// longer follows the leader. A write to that node would probably time out.
    pub fn has_lost(&self, address: &str) -> bool {
        let is_lost = |node: &NodeView| match &node.health {
            NodeHealth::Silent(_) => true,
            NodeHealth::Behind(deviation) => deviation.has_old_metadata(),
            NodeHealth::Current | NodeHealth::Foreign(_) => false,
        };
        self.quorum == Quorum::Reached && self.node_last_seen_at(address).is_some_and(is_lost)
    }

    fn node_last_seen_at(&self, address: &str) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.place.as_ref().is_some_and(|place| place.is(address)))
    }

    /// Whether the node at `address` has kept messages of `topic` that the majority lacks.
    pub fn has_surplus(&self, address: &str, topic: &TopicName) -> bool {
        self.deviation_with_surplus(address, topic).is_some()
    }

    /// Whether those messages are a tail that the cluster has lost, and not commits that the other
    /// nodes have yet to learn of.
    pub fn keeps_lost_tail(&self, address: &str, topic: &TopicName) -> bool {
        self.leader_name.is_some()
            && self.deviation_with_surplus(address, topic).is_some_and(|it| it.is_surplus_lasting)
    }

    fn deviation_with_surplus(&self, address: &str, topic: &TopicName) -> Option<&NodeDeviation> {
        let NodeHealth::Behind(deviation) = &self.node_last_seen_at(address)?.health else {
            return None;
        };
        deviation.surplus_topics.contains(topic).then_some(deviation)
    }

    /// Says that too few nodes answer, and names the others.
    pub fn describe_missing_majority(&self) -> String {
        let count = self.node_count;
        self.with_silent_nodes(format!("fewer than {} of its {count} nodes answer", count / 2 + 1))
    }

    /// Appends a clause for each node that does not answer.
    pub fn with_silent_nodes(&self, head: String) -> String {
        let silent = self.nodes.iter().filter(|node| !node.answers());
        let clauses = silent.filter_map(NodeView::describe_trouble);
        std::iter::once(head).chain(clauses).collect::<Vec<_>>().join("; ")
    }
}
