//! Chooses the node of a cluster that a write goes to. Mirrors, dead letters, routed feeds and the
//! links of the control thread all follow this rule.
//!
//! The metadata and each partition have a leader of their own, and some servers do not tell which
//! node leads a partition. A write that a node refuses as "not accepted" was not executed, though,
//! so it can be tried at one node after another. [`WriteHints`] orders the nodes by what all
//! writers of a thread know, and a [`NodeWalk`] takes one writer through them.

use std::sync::Arc;
use std::time::Duration;

use super::nodes::Nodes;
use super::view::{ClusterView, NodeHealth, NodeView, Quorum};
use crate::config::same_address;
use crate::net::error::Place;
use crate::time::Millis;

/// How long a writer stays at each node once all of them have refused, as during an election.
const STAY_PER_NODE: Duration = Duration::from_secs(1);
/// How long a node is doubted after it has failed to answer.
const DOUBTED_FOR: Duration = Duration::from_secs(30);
/// A walk includes the spare addresses once it has lasted longer than an election. Behind address
/// translation, each of them may cost the timeout of a dial.
const SPARE_ADDRESSES_AFTER: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Send,
    Metadata,
}

/// What the writers of one thread have learned about a cluster.
#[derive(Debug, Default)]
pub(crate) struct WriteHints {
    nodes: Nodes,
    /// The address that the roster came from.
    roster_origin: Option<Arc<str>>,
    /// The node at which a writer has last found its sends accepted.
    last_primary: Option<Arc<str>>,
    /// The nodes that have left a write or a dial unanswered, and when.
    silences: Vec<(Place, Millis)>,
}

/// A node that a write can be tried at. The fields decide its rank in this order, and the least
/// candidate is the best.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate {
    /// The address is unproven, and every node has a configured one.
    is_spare: bool,
    pub is_doubted: bool,
    /// The address is only advertised, and is not known to lead to the cluster.
    is_unproven: bool,
    /// The index of the strongest hint at this node.
    hint: usize,
    is_behind: bool,
    listed_at: usize,
    pub address: Arc<str>,
}

impl WriteHints {
    /// Takes the roster of the server at `place`, which must belong to the cluster.
    pub fn handle_roster(&mut self, nodes: Nodes, place: &Place) {
        self.nodes = nodes;
        self.roster_origin = Some(place.address.clone());
    }

    pub fn handle_accepted(&mut self, kind: WriteKind, place: &Place) {
        self.silences.retain(|(silent, _)| !place.is(&silent.address));
        if kind == WriteKind::Send {
            self.last_primary = Some(place.address.clone());
        }
    }

    pub fn handle_silence(&mut self, now: Millis, place: Place) {
        self.silences.retain(|(silent, at)| *silent != place && now.since(*at) < DOUBTED_FOR);
        self.silences.push((place, now));
    }

    pub fn handle_failed_dial(&mut self, now: Millis, address: &Arc<str>) {
        self.handle_silence(now, Place { address: address.clone(), peer: address.clone() });
    }

    /// Whether the node may have lost its peers, so that another one is to be preferred.
    pub fn is_doubted(&self, now: Millis, view: Option<&ClusterView>, address: &str) -> bool {
        if !self.nodes.are_several() || view.is_some_and(|it| it.quorum == Quorum::OutOfReach) {
            return false;
        }
        let mut recent = self.silences.iter().filter(|(_, at)| now.since(*at) < DOUBTED_FOR);
        recent.any(|(place, _)| place.is(address)) || view.is_some_and(|it| it.has_lost(address))
    }

    /// The nodes to try, the best one first. A single server leaves no choice, and gives none.
    pub fn rank(&self, now: Millis, view: Option<&ClusterView>, kind: WriteKind) -> Vec<Candidate> {
        if !self.nodes.are_several() {
            return Vec::new();
        }
        let leader = view.and_then(|view| view.leader.as_ref()).or(self.nodes.leader());
        let in_use = view.and_then(|view| view.in_use.as_ref());
        let primary = self.last_primary.as_ref();
        let hints = match kind {
            WriteKind::Send => [primary, in_use, leader, self.roster_origin.as_ref()],
            WriteKind::Metadata => [leader, primary, in_use, self.roster_origin.as_ref()],
        };
        let judge = |(listed_at, address): (usize, Arc<str>)| {
            let is_named =
                |hint: Option<&Arc<str>>| hint.is_some_and(|it| same_address(it, &address));
            let node =
                view.and_then(|view| view.nodes.iter().find(|it| is_named(Some(&it.address))));
            let is_proven = self.nodes.is_configured(&address)
                || node.is_some_and(NodeView::answers)
                || is_named(primary);
            Candidate {
                is_spare: !is_proven && self.nodes.are_all_configured(),
                is_doubted: self.is_doubted(now, view, &address),
                is_unproven: !is_proven,
                hint: hints.into_iter().position(is_named).unwrap_or(usize::MAX),
                is_behind: node.is_some_and(|node| {
                    matches!(node.health, NodeHealth::Behind(_) | NodeHealth::Silent(_))
                }),
                listed_at,
                address,
            }
        };
        let mut all: Vec<_> = self.nodes.to_try().into_iter().enumerate().map(judge).collect();
        all.sort();
        all
    }
}

/// One writer's way through the nodes. Reset it to the default when a write is accepted.
///
/// The first lap takes no pause, because a healthy cluster has a node that accepts the write. Later
/// moves go to the node that was tried longest ago.
#[derive(Debug, Default)]
pub(crate) struct NodeWalk {
    /// The nodes that were tried, the most recent one last.
    tried: Vec<Arc<str>>,
    is_slow: bool,
    first_refusal_at: Option<Millis>,
    /// The time of the first refusal at the current node.
    refused_here_since: Option<Millis>,
}

impl NodeWalk {
    pub fn is_refused(&self) -> bool {
        self.first_refusal_at.is_some()
    }

    pub fn refused_for(&self, now: Millis) -> Duration {
        self.first_refusal_at.map_or(Duration::ZERO, |at| now.since(at))
    }

    pub fn is_in_first_lap(&self) -> bool {
        !self.is_slow
    }

    /// Makes the writer stay for a while at each node, even in the first lap.
    pub fn slow_down(&mut self) {
        self.is_slow = true;
    }

    /// Records a refusal, and returns whether it is time for the next node.
    pub fn handle_refusal(&mut self, now: Millis) -> bool {
        self.first_refusal_at.get_or_insert(now);
        let stay = now.since(*self.refused_here_since.get_or_insert(now));
        !self.is_slow || stay >= STAY_PER_NODE
    }

    /// Chooses the node after the one at `here`, among candidates in the order of their rank.
    pub fn next_node(
        &mut self,
        now: Millis,
        here: &str,
        mut candidates: Vec<Candidate>,
    ) -> Option<Arc<str>> {
        self.mark_tried(here.into());
        self.refused_here_since = None;
        candidates.retain(|node| !same_address(&node.address, here));
        if self.refused_for(now) < SPARE_ADDRESSES_AFTER {
            candidates
                .retain(|node| !node.is_spare || (node.hint < usize::MAX && !node.is_doubted));
        }
        let recency = |node: &Arc<str>| self.tried.iter().position(|it| same_address(it, node));
        let next = candidates.into_iter().map(|node| node.address).min_by_key(recency);
        self.is_slow |= next.as_ref().is_none_or(|node| recency(node).is_some());
        next.inspect(|node| self.mark_tried(node.clone()))
    }

    fn mark_tried(&mut self, address: Arc<str>) {
        self.tried.retain(|tried| !same_address(tried, &address));
        self.tried.push(address);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::Node;
    use crate::time::UnixMicros;

    const NOW: Millis = Millis(0);

    fn place(host: char) -> Place {
        let address: Arc<str> = format!("{host}:1").into();
        Place { address: address.clone(), peer: address }
    }

    /// The hints for the advertised hosts a, b and c, of which c leads. Each letter is a host.
    fn hints_for(configured: &str) -> WriteHints {
        let node = |host: char| Node {
            name: host.into(),
            ip: host.into(),
            tcp_port: 1,
            leader: host == 'c',
            healthy: true,
        };
        let origin = place(configured.chars().next().unwrap());
        let configured: Vec<String> = configured.chars().map(|host| format!("{host}:1")).collect();
        let mut hints = WriteHints::default();
        hints.handle_roster(Nodes::new(&configured, &['a', 'b', 'c'].map(node), &origin), &origin);
        hints
    }

    fn hosts(candidates: Vec<Candidate>) -> String {
        candidates.iter().map(|node| &node.address[..1]).collect()
    }

    /// The host of each write if all are refused, and one is made every half second.
    fn walk(hints: &WriteHints, writes: u64) -> String {
        let rank = |now| hints.rank(now, None, WriteKind::Send);
        let mut walk = NodeWalk::default();
        let mut here = rank(NOW).remove(0).address;
        let mut visited = String::new();
        for now in (0..writes).map(|write| Millis(write * 500)) {
            visited += &here[..1];
            if walk.handle_refusal(now) {
                here = walk.next_node(now, &here, rank(now)).unwrap();
            }
        }
        visited
    }

    #[test]
    fn a_write_begins_where_it_is_most_likely_accepted() {
        let mut hints = hints_for("abc");
        assert_eq!(hosts(hints.rank(NOW, None, WriteKind::Send)), "cab");
        hints.handle_accepted(WriteKind::Send, &place('b'));
        assert_eq!(hosts(hints.rank(NOW, None, WriteKind::Send)), "bca");
        assert_eq!(hosts(hints.rank(NOW, None, WriteKind::Metadata)), "cba");
        hints.handle_silence(NOW, place('b'));
        assert_eq!(hosts(hints.rank(NOW, None, WriteKind::Send)), "cab");
        assert_eq!(hosts(hints.rank(NOW + DOUBTED_FOR, None, WriteKind::Send)), "bca");
    }

    #[test]
    fn the_view_overrules_the_roster_and_proves_advertised_addresses() {
        let hints = hints_for("a");
        assert_eq!(hosts(hints.rank(NOW, None, WriteKind::Metadata)), "acb");
        let node = |host| NodeView {
            address: place(host).address,
            place: Some(place(host)),
            answered_at: Some(UnixMicros(1)),
            health: NodeHealth::Current,
        };
        let mut view = ClusterView::unknown();
        view.quorum = Quorum::Reached;
        view.leader = Some(place('b').address);
        view.nodes = ['a', 'b', 'c'].map(node).into();
        view.nodes[0].health = NodeHealth::Silent("stopped".into());
        assert_eq!(hosts(hints.rank(NOW, Some(&view), WriteKind::Metadata)), "bca");
    }

    #[test]
    fn only_the_first_lap_takes_no_pause() {
        assert_eq!(walk(&hints_for("abc"), 13), "cabcccaaabbbc");
    }

    #[test]
    fn translated_addresses_come_before_the_advertised_ones() {
        let visited = walk(&hints_for("xyz"), 30);
        assert_eq!(&visited[..10], "xyzcxxxyyy");
        assert!(visited[20..].contains("aaabbb"), "{visited}");
    }
}
