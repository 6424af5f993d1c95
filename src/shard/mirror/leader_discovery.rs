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

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use super::buffers::{VOTE_REPLY, VOTES_AT_ONCE};
use super::parts::{FeedParts, Flow, Transition, retry_later};
use crate::iggy_wire::{Node, Reply, Request};
use crate::shard::cluster::nodes::{Heard, Nodes};
use crate::shard::cluster::quorum::{self, EndOffsetQuery, Shown, Silence};
use crate::shard::event::{ConnId, Failure, Place};
use crate::shard::pipeline::conns::{Reach, TOPIC_REPLY};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::status::reason;

/// A status detail lists at most this many of the nodes that did not answer.
const MOST_NAMED_NODES: usize = 3;

/// The state of the search for the node to send to.
#[derive(Debug)]
pub(super) enum LeaderSearch {
    AwaitingRoster,
    AwaitingPrimary,
    AwaitingVotes(QuorumRead),
    /// The end is to be read at the current node. It must be at least the highest end that another
    /// node has shown, which is given here.
    Here(Option<Shown>),
    /// A majority confirms that the topic is gone, as this detail says.
    Absent(String),
}

pub(super) fn begin(parts: &mut FeedParts, ctx: &mut Ctx<'_>) -> Flow<LeaderSearch> {
    parts.request_roster(ctx, Purpose::Roster);
    let Some(nodes) = ctx.conns.nodes(parts.destination.conn()) else {
        return Continue(LeaderSearch::AwaitingRoster);
    };
    // The current node has shown the right topic by now, so its roster can be trusted.
    parts.destination.leader_mut().quarantine.keep_named(nodes);
    if !nodes.are_several() {
        return Continue(LeaderSearch::Here(None));
    }
    if parts.settles_at(ctx).is_some() {
        // The wait after a lost send assumed a single server. A cluster needs longer, so wait
        // again.
        return Break(Transition::ResumeAgain);
    }
    if !ctx.conns.names_primaries(parts.destination.conn()) {
        return read_ends(parts, ctx);
    }
    let (name, partition) = (parts.config.topic.downstream.clone(), parts.config.partition);
    let request = Request::Primary { stream: name.stream, topic: name.topic, partition };
    parts.request(ctx, request, Purpose::Primary, TOPIC_REPLY);
    Continue(LeaderSearch::AwaitingPrimary)
}

/// Handles the reply that names the partition's primary, and moves there if that node can be
/// reached.
pub(super) fn handle_primary(
    parts: &mut FeedParts,
    ctx: &mut Ctx<'_>,
    node: &Node,
) -> Flow<LeaderSearch> {
    let slot = ctx.conns.slot(parts.destination.conn());
    let known = ctx.conns.nodes(parts.destination.conn());
    match slot.place().and_then(|place| known.unwrap_or(&Nodes::default()).locate(node, place)) {
        Some(address) if slot.is_at(&address) => Continue(LeaderSearch::Here(None)),
        Some(address) if parts.destination.leader().can_reach(ctx, &address) => Break(
            parts.destination.leader_mut().follow_redirect(ctx, address, "leads the partition"),
        ),
        _ => read_ends(parts, ctx),
    }
}

/// Asks the other nodes where the partition ends.
pub(super) fn read_ends(parts: &mut FeedParts, ctx: &mut Ctx<'_>) -> Flow<LeaderSearch> {
    let Some(created_at) = parts.destination.leader().trusted_created_at() else {
        return Break(parts.destination.leader_mut().restart_at_configured());
    };
    QuorumRead { created_at, ..QuorumRead::default() }.ask_voters(parts, ctx)
}

/// Asks the other nodes whether the topic created at `created_at` is gone, as `detail` says.
pub(super) fn confirm_absence(
    parts: &mut FeedParts,
    ctx: &mut Ctx<'_>,
    created_at: u64,
    detail: String,
) -> Flow<LeaderSearch> {
    QuorumRead { created_at, absent: Some(detail), ..QuorumRead::default() }.ask_voters(parts, ctx)
}

/// Asks all other nodes of the cluster about the partition, in order to get an answer from a
/// majority. The nodes are tried at their configured addresses and, if that gives no majority, at
/// their advertised ones.
#[derive(Debug, Default)]
pub(super) struct QuorumRead {
    /// The creation time of the expected topic.
    created_at: u64,
    /// Set if the nodes are asked whether the topic is gone, instead of where the partition ends.
    /// The text is the status detail that describes the missing topic.
    absent: Option<String>,
    /// Which set of addresses is being asked, as an index into [`Nodes::voters`].
    address_set: usize,
    is_advertised: bool,
    /// Whether the feed's current node is among the addresses being asked, and so counts towards
    /// the majority.
    counts_current: bool,
    votes: Vec<Vote>,
    /// The most nodes that answered at any set of addresses tried before, for the status detail.
    most_heard: Heard,
}

#[derive(Debug)]
struct Vote {
    address: Arc<str>,
    conn: ConnId,
    query: EndOffsetQuery,
    is_in_flight: bool,
    answer: Option<Result<Shown, Silence>>,
}

impl Vote {
    /// The node's address, and the peer address that it resolved to. Until the connection is up,
    /// both are the same.
    fn place(&self, ctx: &Ctx<'_>) -> Place {
        let peer = ctx.conns.slot(self.conn).place().map_or(&self.address, |place| &place.peer);
        Place { address: self.address.clone(), peer: peer.clone() }
    }
}

impl QuorumRead {
    fn ask_voters(mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>) -> Flow<LeaderSearch> {
        let Some(nodes) = ctx.conns.nodes(parts.destination.conn()) else {
            return Break(parts.destination.leader_mut().restart_at_configured());
        };
        let Some(voters) = nodes.voters().into_iter().nth(self.address_set) else {
            return self.wait_for_majority(nodes, Heard { nodes: 1, answers: 1 });
        };
        self.is_advertised = voters.is_advertised;
        self.counts_current = false;
        self.votes.clear();
        for address in voters.addresses {
            if ctx.conns.slot(parts.destination.conn()).is_at(&address) {
                self.counts_current = true;
                continue;
            }
            let conn = parts.destination.leader_mut().visit(ctx, &address);
            let query = EndOffsetQuery::new(
                &parts.config.topic.downstream,
                parts.config.partition,
                self.created_at,
            );
            self.votes.push(Vote { address, conn, query, is_in_flight: false, answer: None });
        }
        self.advance(parts, ctx)
    }

    /// Queries the nodes that are connected, and decides once each node has answered or failed.
    pub fn advance(mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>) -> Flow<LeaderSearch> {
        let mut free = VOTES_AT_ONCE - self.votes.iter().filter(|vote| vote.is_in_flight).count();
        for vote in self.votes.iter_mut().filter(|vote| vote.answer.is_none() && !vote.is_in_flight)
        {
            match ctx.conns.reach(vote.conn, ctx.now.mono) {
                Reach::Up if free > 0 => {
                    vote.is_in_flight = true;
                    free -= 1;
                    let request = vote.query.request();
                    parts.request_at(ctx, vote.conn, request, Purpose::Vote, VOTE_REPLY);
                }
                Reach::Up | Reach::Soon => {}
                Reach::Failed(why) => vote.answer = Some(Err(Silence::Mute(why))),
            }
        }
        if self.votes.iter().any(|vote| vote.answer.is_none()) {
            return Continue(LeaderSearch::AwaitingVotes(self));
        }
        self.decide(parts, ctx)
    }

    /// Records one node's reply. The caller must then call [`QuorumRead::advance`].
    pub fn handle_reply(
        &mut self,
        parts: &mut FeedParts,
        ctx: &Ctx<'_>,
        conn: ConnId,
        reply: &Result<Reply, Failure>,
    ) {
        let is_sender = |vote: &&mut Vote| vote.conn == conn && vote.is_in_flight;
        let Some(vote) = self.votes.iter_mut().find(is_sender) else { return };
        vote.is_in_flight = false;
        let Some(answer) = vote.query.answered(reply) else { return };
        match &answer {
            _ if self.absent.is_some() => {}
            Err(Silence::Stranger(why)) if self.is_advertised => {
                parts.checkpoint.record_error(format!("{} {why}", vote.address));
                parts.destination.leader_mut().quarantine.insert(
                    &vote.address,
                    why.clone(),
                    ctx.now.mono,
                );
            }
            _ => parts.destination.leader_mut().quarantine.remove(&vote.address),
        }
        vote.answer = Some(answer.map(|end| Shown { place: vote.place(ctx), end }));
    }

    /// Evaluates the nodes' answers. Both an end offset and a missing topic need a majority, and a
    /// single node that has the topic disproves that it is missing.
    fn decide(mut self, parts: &mut FeedParts, ctx: &mut Ctx<'_>) -> Flow<LeaderSearch> {
        let Some(nodes) = ctx.conns.nodes(parts.destination.conn()) else {
            return Break(Transition::ResumeAgain);
        };
        let mut counted = Vec::new();
        for vote in &self.votes {
            match (&vote.answer, &self.absent) {
                (Some(Ok(shown)), None) => counted.push(shown.clone()),
                (Some(Ok(_)), Some(detail)) => {
                    let detail = format!("{detail}; {} shows it, so this node lags", vote.address);
                    return retry_later(reason::DESTINATION_NOT_READY, detail);
                }
                (Some(Err(Silence::Stranger(_))), Some(_)) => {
                    counted.push(Shown { place: vote.place(ctx), end: 0 });
                }
                _ => {}
            }
        }
        let current =
            ctx.conns.slot(parts.destination.conn()).place().filter(|_| self.counts_current);
        let heard = quorum::heard(nodes, current, &counted);
        if heard.nodes >= nodes.majority() {
            let here = || LeaderSearch::Here(quorum::highest(&counted).cloned());
            return Continue(self.absent.map_or_else(here, LeaderSearch::Absent));
        }
        self.most_heard = self.most_heard.max(heard);
        self.address_set += 1;
        if self.address_set < nodes.voters().len() {
            // The advertised addresses may be reachable where the configured ones are not.
            return self.ask_voters(parts, ctx);
        }
        self.wait_for_majority(nodes, self.most_heard)
    }

    fn wait_for_majority(&self, nodes: &Nodes, heard: Heard) -> Flow<LeaderSearch> {
        let silent = self.votes.iter().filter_map(|vote| match &vote.answer {
            Some(Err(why)) => Some(format!("; {}: {why}", vote.address)),
            _ => None,
        });
        let too_few = nodes.too_few(heard, &silent.take(MOST_NAMED_NODES).collect::<String>());
        let absent = self
            .absent
            .as_ref()
            .map(|detail| format!("{detail}, according to the nodes that answered; "));
        retry_later(reason::DESTINATION_NOT_READY, absent.unwrap_or_default() + &too_few)
    }
}
