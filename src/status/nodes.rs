//! The nodes of a cluster that has several, as `/status` shows them.

use std::sync::Arc;

use serde::Serialize;

#[derive(Clone, Debug, Serialize)]
pub(crate) struct ClusterNodes {
    pub majority: Majority,
    /// How many nodes the cluster has. `nodes` lacks those that have no usable address.
    pub node_count: usize,
    pub nodes: Vec<NodeStatus>,
}

/// Whether a majority of the nodes has answered in the latest comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Majority {
    Unknown,
    Answers,
    Lost,
    OutOfReach,
}

impl Majority {
    /// Whether the cluster may have messages that the answering nodes do not show. With a majority
    /// that is out of reach, the node in use is believed, and a finding says so.
    pub fn is_missing(self) -> bool {
        matches!(self, Majority::Unknown | Majority::Lost)
    }
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct NodeStatus {
    pub address: Arc<str>,
    pub state: NodeState,
    pub is_used: bool,
    pub is_leader: bool,
    pub answered_at: Option<String>,
    /// Why the node is not current. It may quote a server.
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "&'static str")]
pub(crate) enum NodeState {
    Current,
    /// The node answers, but there is no majority to compare it with.
    Unconfirmed,
    Behind,
    Silent,
    Foreign,
}

impl NodeState {
    pub const ALL: [NodeState; 5] = [
        NodeState::Current,
        NodeState::Unconfirmed,
        NodeState::Behind,
        NodeState::Silent,
        NodeState::Foreign,
    ];
}

/// The label in status and metrics.
impl From<NodeState> for &'static str {
    fn from(state: NodeState) -> &'static str {
        match state {
            NodeState::Current => "current",
            NodeState::Unconfirmed => "unconfirmed",
            NodeState::Behind => "behind",
            NodeState::Silent => "silent",
            NodeState::Foreign => "foreign",
        }
    }
}
