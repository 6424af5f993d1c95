//! The step of resume that finds the node whose end offset can be trusted.
//!
//! ```text
//! roster ─┬─ one node ──────────────────────────────────────────────▶ read the end here
//!         └─ several ─┬─ primary known ──▶ move there (3 at most) ──▶ read the end here
//!                     └─ unknown ──▶ quorum read ──▶ read the end here; if lower, move
//! ```
//!
//! Only the primary takes sends, and a follower's log may lag. Every node shows only committed
//! messages, so the highest end among a majority of all nodes is the true end. A feed sends only
//! to a node that shows this end, because it would mistake a lower one for a lost tail.
//! The exception is a minority that refuses sends, or stays ahead for longer than an election
//! takes. After a restart of all nodes, a former primary can keep messages that the others lost.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use crate::iggy_client::cluster::nodes::{Heard, Nodes};
use crate::iggy_client::cluster::quorum::{self, EndOffsetQuery, Shown, Silence};
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::{Node, Reply, Request};
use crate::net::error::Place;
use crate::shard::mirror::buffers::MAX_PARALLEL_NODE_QUERIES;
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::leader::DestinationLeader;
use crate::shard::mirror::parts::{
    FeedConfig, FeedTransition, Flow, MirrorFeedComponents, retry_later,
};
use crate::shard::pipeline::conns::Reach;
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;
use crate::status::reason;

/// A status detail lists at most this many of the nodes that did not answer.
const MAX_NODES_IN_STATUS_DETAIL: usize = 3;

/// The state of the search for the node to send to.
#[derive(Debug)]
pub(crate) enum LeaderSearch {
    AwaitingRoster,
    AwaitingPrimary,
    AwaitingVotes(QuorumRead),
    /// The end is to be read at the current node. It must be at least the highest end that another
    /// node has shown, which is given here.
    Here(Option<Shown>),
    /// A majority confirms that the topic is gone, as this detail says.
    Absent(String),
}

pub(crate) fn begin(parts: &mut MirrorFeedComponents, ctx: &mut Ctx<'_>) -> Flow<LeaderSearch> {
    parts.request_roster(ctx, RequestPurpose::Roster);
    let Some(nodes) = ctx.conns.nodes(parts.destination.conn()) else {
        return Continue(LeaderSearch::AwaitingRoster);
    };
    // The current node has shown the right topic by now, so its roster can be trusted.
    parts.destination.leader_mut().quarantine.keep_named(nodes);
    if !nodes.are_several() {
        return Continue(LeaderSearch::Here(None));
    }
    if parts.lost_send_settles_at(ctx).is_some() {
        // The wait after a lost send assumed a single server. A cluster needs longer, so wait
        // again.
        return Break(FeedTransition::ResumeAgain);
    }
    if !ctx.conns.names_primaries(parts.destination.conn()) {
        return query_other_nodes_for_end(parts.destination.leader_mut());
    }
    let name = parts.config.topic.downstream.clone();
    let partition = parts.config.partition;
    let request = Request::Primary { stream: name.stream, topic: name.topic, partition };
    parts.request(ctx, request, RequestPurpose::Primary, parts.buffers.max_query_reply_bytes());
    Continue(LeaderSearch::AwaitingPrimary)
}

/// Handles the reply that names the partition's primary, and moves there if that node can be
/// reached. A doubted node is not believed if it names itself, because it may have been deposed.
/// Nor is a node whose log `may_be_short`: only a majority can confirm that a tail is lost, or that
/// no newer primary has appended a send whose reply was lost.
pub(crate) fn handle_primary(
    leader: &mut DestinationLeader,
    ctx: &mut Ctx<'_>,
    node: &Node,
    may_be_short: bool,
) -> Flow<LeaderSearch> {
    let slot = ctx.conns.slot(leader.conn());
    let known = ctx.conns.nodes(leader.conn());
    match slot.place().and_then(|place| known.unwrap_or(&Nodes::default()).locate(node, place)) {
        Some(address) if slot.is_at(&address) => {
            match may_be_short || ctx.conns.is_doubted(leader.conn(), ctx.now.mono) {
                true => query_other_nodes_for_end(leader),
                false => Continue(LeaderSearch::Here(None)),
            }
        }
        Some(address) if leader.can_reach(ctx, &address) && !leader.is_lost(ctx, &address) => {
            Break(leader.follow_redirect(ctx, address, "leads the partition"))
        }
        _ => query_other_nodes_for_end(leader),
    }
}

/// Asks the other nodes where the partition ends.
pub(crate) fn query_other_nodes_for_end(leader: &mut DestinationLeader) -> Flow<LeaderSearch> {
    match leader.trusted_topic_created_at() {
        Some(created_at) => Continue(query_other_nodes(created_at, None)),
        None => Break(leader.restart_at_configured()),
    }
}

/// Asks the other nodes about the topic that was created at this time. With a detail that describes
/// it as missing, they are asked whether it is gone.
pub(crate) fn query_other_nodes(
    topic_created_at: u64,
    missing_topic_detail: Option<String>,
) -> LeaderSearch {
    let read = QuorumRead { topic_created_at, missing_topic_detail, ..QuorumRead::default() };
    LeaderSearch::AwaitingVotes(read)
}

/// Asks all other nodes of the cluster about the partition, in order to get an answer from a
/// majority. The nodes are tried at their configured addresses and, if that gives no majority, at
/// their advertised ones.
#[derive(Debug, Default)]
pub(crate) struct QuorumRead {
    /// The creation time of the expected topic.
    topic_created_at: u64,
    /// Set if the nodes are asked whether the topic is gone, instead of where the partition ends.
    /// The text is the status detail that describes the missing topic.
    missing_topic_detail: Option<String>,
    /// Which set of addresses is being asked, as an index into [`Nodes::voters`].
    address_set_index: usize,
    uses_advertised_addresses: bool,
    /// Whether the feed's current node is among the addresses being asked, and so counts towards
    /// the majority.
    counts_current_node: bool,
    /// Whether `node_queries` has the nodes of the current set of addresses.
    has_voters: bool,
    node_queries: Vec<NodeEndQuery>,
    /// The most nodes that answered at any set of addresses tried before, for the status detail.
    most_nodes_answering: Heard,
}

#[derive(Debug)]
struct NodeEndQuery {
    address: Arc<str>,
    conn: ConnId,
    query: EndOffsetQuery,
    is_in_flight: bool,
    answer: Option<Result<Shown, Silence>>,
}

impl NodeEndQuery {
    /// The node's address, and the peer address that it resolved to. Until the connection is up,
    /// both are the same.
    fn address_and_peer(&self, ctx: &Ctx<'_>) -> Place {
        let peer = ctx.conns.slot(self.conn).place().map_or(&self.address, |place| &place.peer);
        Place { address: self.address.clone(), peer: peer.clone() }
    }
}

impl QuorumRead {
    /// Connects to the nodes of the current set of addresses.
    fn choose_voters(
        &mut self,
        config: &FeedConfig,
        leader: &mut DestinationLeader,
        ctx: &mut Ctx<'_>,
    ) -> Flow {
        let Some(nodes) = ctx.conns.nodes(leader.conn()) else {
            return Break(leader.restart_at_configured());
        };
        let Some(voters) = nodes.voters().into_iter().nth(self.address_set_index) else {
            return self.wait_for_majority(nodes, Heard { nodes: 1, answers: 1 });
        };
        self.uses_advertised_addresses = voters.is_advertised;
        self.counts_current_node = false;
        self.node_queries.clear();
        for address in voters.addresses {
            if ctx.conns.slot(leader.conn()).is_at(&address) {
                self.counts_current_node = true;
                continue;
            }
            let conn = leader.connect_to_other_node(ctx, &address);
            let name = &config.topic.downstream;
            let partition = config.partition;
            let query = EndOffsetQuery::new(name, partition, self.topic_created_at);
            let vote = NodeEndQuery { address, conn, query, is_in_flight: false, answer: None };
            self.node_queries.push(vote);
        }
        Continue(())
    }

    /// Queries the nodes that are connected, and decides once each node has answered or failed.
    pub fn advance(
        mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
    ) -> Flow<LeaderSearch> {
        if !std::mem::replace(&mut self.has_voters, true) {
            self.choose_voters(&parts.config, parts.destination.leader_mut(), ctx)?;
        }
        let limit = parts.buffers.max_query_reply_bytes() / MAX_PARALLEL_NODE_QUERIES as u64;
        let has_majority = self.has_majority_of_ends(ctx, parts.destination.conn());
        let mut free = MAX_PARALLEL_NODE_QUERIES
            - self.node_queries.iter().filter(|vote| vote.is_in_flight).count();
        for vote in
            self.node_queries.iter_mut().filter(|vote| vote.answer.is_none() && !vote.is_in_flight)
        {
            match ctx.conns.reach(vote.conn, ctx.now.mono) {
                Reach::Up if free > 0 => {
                    vote.is_in_flight = true;
                    free -= 1;
                    let purpose = RequestPurpose::Vote;
                    match vote.query.request() {
                        Request::Topic { .. } => {
                            parts.look_up_topic_on_conn(ctx, vote.conn, purpose)
                        }
                        poll => parts.request_on_conn(ctx, vote.conn, poll, purpose, limit),
                    }
                }
                // A node that has lost its peers cannot finish a login.
                Reach::Soon if has_majority && ctx.conns.is_doubted(vote.conn, ctx.now.mono) => {
                    vote.answer = Some(Err(Silence::Mute("not logged in yet".into())));
                }
                Reach::Up | Reach::Soon => {}
                Reach::Failed(why) => vote.answer = Some(Err(Silence::Mute(why))),
            }
        }
        if self.node_queries.iter().any(|vote| vote.answer.is_none()) {
            return Continue(LeaderSearch::AwaitingVotes(self));
        }
        match self.decide_by_majority(parts.destination.leader(), ctx)? {
            LeaderSearch::AwaitingVotes(read) => read.advance(parts, ctx),
            search => Continue(search),
        }
    }

    fn has_majority_of_ends(&self, ctx: &Ctx<'_>, conn: ConnId) -> bool {
        let ends = self.node_queries.iter().filter(|vote| matches!(vote.answer, Some(Ok(_))));
        let count = ends.count() + usize::from(self.counts_current_node);
        ctx.conns.nodes(conn).is_some_and(|nodes| count >= nodes.majority())
    }

    /// Records one node's reply. The caller must then call [`QuorumRead::advance`].
    pub fn handle_reply(
        &mut self,
        leader: &mut DestinationLeader,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &Ctx<'_>,
        conn: ConnId,
        reply: &Result<Reply, Failure>,
    ) {
        let is_sender = |vote: &&mut NodeEndQuery| vote.conn == conn && vote.is_in_flight;
        let Some(vote) = self.node_queries.iter_mut().find(is_sender) else { return };
        vote.is_in_flight = false;
        let Some(answer) = vote.query.answered(reply) else { return };
        match &answer {
            _ if self.missing_topic_detail.is_some() => {}
            Err(Silence::Stranger(why)) if self.uses_advertised_addresses => {
                checkpoint.record_error(format!("{} {why}", vote.address));
                leader.quarantine.insert(&vote.address, why.clone(), ctx.now.mono);
            }
            _ => leader.quarantine.remove(&vote.address),
        }
        vote.answer = Some(answer.map(|end| Shown { place: vote.address_and_peer(ctx), end }));
    }

    /// Evaluates the nodes' answers. Both an end offset and a missing topic need a majority, and a
    /// single node that has the topic disproves that it is missing, unless the majority has left
    /// that node behind.
    fn decide_by_majority(
        mut self,
        leader: &DestinationLeader,
        ctx: &Ctx<'_>,
    ) -> Flow<LeaderSearch> {
        let conn = leader.conn();
        let Some(nodes) = ctx.conns.nodes(conn) else {
            return Break(FeedTransition::ResumeAgain);
        };
        let view = ctx.conns.clusters.view(&ctx.conns.slot(conn).cluster.key);
        let mut counted = Vec::new();
        for vote in &self.node_queries {
            match (&vote.answer, &self.missing_topic_detail) {
                (Some(Ok(shown)), None) => counted.push(shown.clone()),
                (Some(Ok(_)), Some(_)) if view.is_some_and(|it| it.has_lost(&vote.address)) => {}
                (Some(Ok(_)), Some(detail)) => {
                    let detail = format!("{detail}; {} shows it, so this node lags", vote.address);
                    return retry_later(reason::DESTINATION_NOT_READY, detail);
                }
                (Some(Err(Silence::Stranger(_))), Some(_)) => {
                    counted.push(Shown { place: vote.address_and_peer(ctx), end: 0 });
                }
                _ => {}
            }
        }
        let current = ctx.conns.slot(conn).place().filter(|_| self.counts_current_node);
        let heard = quorum::heard(nodes, current, &counted);
        if heard.nodes >= nodes.majority() {
            // On 0.10 each answer comes from the primary that a node knows, so a minority with
            // a higher end knows a former one.
            let polls_primaries = ctx.conns.slot(conn).capabilities.polls_primaries;
            let is_deposed = |place: &Place| {
                polls_primaries
                    || leader.keeps_refusing(ctx, place)
                    || leader.keeps_lost_tail(ctx, &place.address)
            };
            let here = || LeaderSearch::Here(quorum::decisive(nodes, current, counted, is_deposed));
            return Continue(self.missing_topic_detail.map_or_else(here, LeaderSearch::Absent));
        }
        self.most_nodes_answering = self.most_nodes_answering.max(heard);
        self.address_set_index += 1;
        if self.address_set_index < nodes.voters().len() {
            // The advertised addresses may be reachable where the configured ones are not.
            return Continue(LeaderSearch::AwaitingVotes(QuorumRead { has_voters: false, ..self }));
        }
        self.wait_for_majority(nodes, self.most_nodes_answering)
    }

    fn wait_for_majority<T>(&self, nodes: &Nodes, heard: Heard) -> Flow<T> {
        let silent = self.node_queries.iter().filter_map(|vote| match &vote.answer {
            Some(Err(why)) => Some(format!("; {}: {why}", vote.address)),
            _ => None,
        });
        let too_few =
            nodes.too_few(heard, &silent.take(MAX_NODES_IN_STATUS_DETAIL).collect::<String>());
        let missing = self.missing_topic_detail.as_ref();
        let absent =
            missing.map(|detail| format!("{detail}, according to the nodes that answered; "));
        retry_later(reason::DESTINATION_NOT_READY, absent.unwrap_or_default() + &too_few)
    }
}
