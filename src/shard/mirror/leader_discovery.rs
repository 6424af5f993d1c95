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

use std::sync::Arc;

use super::buffers::{VOTE_REPLY, VOTES_AT_ONCE};
use super::parts::{Flow, Parts, Transition, hold};
use crate::iggy_wire::{Node, Reply, Request};
use crate::shard::cluster::nodes::{Heard, Nodes};
use crate::shard::cluster::quorum::{self, EndOffsetQuery, Shown, Silence};
use crate::shard::event::{ConnId, Failure, Place};
use crate::shard::pipeline::conns::{Reach, TOPIC_REPLY};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;
use crate::status::reason;

/// How many silent nodes a status detail names.
const NAMED: usize = 3;

/// How far the search has come.
#[derive(Debug)]
pub(super) enum Search {
    AwaitingRoster,
    AwaitingPrimary,
    AwaitingVotes(QuorumRead),
    /// Read the end at the current node. It must reach the highest end that another node showed.
    Here(Option<Shown>),
    /// A majority confirms that the topic is gone, as this detail says.
    Absent(String),
}

pub(super) fn begin(parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow<Search> {
    parts.request_roster(ctx, Purpose::Roster);
    let Some(nodes) = ctx.conns.nodes(parts.down()) else { return Ok(Search::AwaitingRoster) };
    // The current node has shown the right topic by now, so its roster can be trusted.
    parts.leader.quarantine.keep_named(nodes);
    if !nodes.are_several() {
        return Ok(Search::Here(None));
    }
    if parts.settles_at(ctx).is_some() {
        // The wait for a lost send assumed a single server. A cluster takes longer.
        return Err(Transition::Restart);
    }
    if !ctx.conns.names_primaries(parts.down()) {
        return read_ends(parts, ctx);
    }
    let (name, partition) = (parts.topic.downstream.clone(), parts.partition);
    let request = Request::Primary { stream: name.stream, topic: name.topic, partition };
    parts.request(ctx, request, Purpose::Primary, TOPIC_REPLY);
    Ok(Search::AwaitingPrimary)
}

/// The current node has named the partition's primary.
pub(super) fn handle_primary(parts: &mut Parts, ctx: &mut Ctx<'_>, node: &Node) -> Flow<Search> {
    let slot = ctx.conns.slot(parts.down());
    let known = ctx.conns.nodes(parts.down());
    match slot.place().and_then(|place| known.unwrap_or(&Nodes::default()).locate(node, place)) {
        Some(address) if slot.is_at(&address) => Ok(Search::Here(None)),
        Some(address) if parts.leader.can_reach(ctx, &address) => {
            Err(parts.leader.hop(ctx, address, "leads the partition"))
        }
        _ => read_ends(parts, ctx),
    }
}

/// Asks the other nodes where the partition ends.
pub(super) fn read_ends(parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow<Search> {
    let created_at = parts.leader.trusted_created_at();
    let created_at = created_at.ok_or_else(|| parts.leader.restart_at_configured())?;
    QuorumRead { created_at, ..QuorumRead::default() }.ask_voters(parts, ctx)
}

/// Asks the other nodes whether the topic created at `created_at` is gone, as `detail` says.
pub(super) fn confirm_absence(
    parts: &mut Parts,
    ctx: &mut Ctx<'_>,
    created_at: u64,
    detail: String,
) -> Flow<Search> {
    QuorumRead { created_at, absent: Some(detail), ..QuorumRead::default() }.ask_voters(parts, ctx)
}

/// A query to all other nodes. If one set of voters yields no majority, the next set is asked.
#[derive(Debug, Default)]
pub(super) struct QuorumRead {
    /// The creation time of the expected topic.
    created_at: u64,
    /// Set if the question is whether the topic is gone, and not where the partition ends.
    absent: Option<String>,
    /// An index into [`Nodes::voters`].
    set: usize,
    is_advertised: bool,
    /// The current node belongs to this set.
    counts_current: bool,
    votes: Vec<Vote>,
    /// The best turnout of the earlier sets.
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
    /// Where the voter is. Its peer address is the dialled one unless more is known.
    fn place(&self, ctx: &Ctx<'_>) -> Place {
        let peer = ctx.conns.slot(self.conn).place().map_or(&self.address, |place| &place.peer);
        Place { address: self.address.clone(), peer: peer.clone() }
    }
}

impl QuorumRead {
    fn ask_voters(mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow<Search> {
        let nodes = ctx.conns.nodes(parts.down());
        let nodes = nodes.ok_or_else(|| parts.leader.restart_at_configured())?;
        let Some(voters) = nodes.voters().into_iter().nth(self.set) else {
            return self.undecided(nodes, Heard { nodes: 1, answers: 1 });
        };
        (self.is_advertised, self.counts_current) = (voters.is_advertised, false);
        self.votes.clear();
        for address in voters.addresses {
            if ctx.conns.slot(parts.down()).is_at(&address) {
                self.counts_current = true;
                continue;
            }
            let conn = parts.leader.visit(ctx, &address);
            let query =
                EndOffsetQuery::new(&parts.topic.downstream, parts.partition, self.created_at);
            self.votes.push(Vote { address, conn, query, is_in_flight: false, answer: None });
        }
        self.advance(parts, ctx)
    }

    /// Queries the voters that are connected, and decides once all have answered or cannot.
    pub fn advance(mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow<Search> {
        let mut free = VOTES_AT_ONCE - self.votes.iter().filter(|vote| vote.is_in_flight).count();
        for vote in self.votes.iter_mut().filter(|it| it.answer.is_none() && !it.is_in_flight) {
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
            return Ok(Search::AwaitingVotes(self));
        }
        self.decide(parts, ctx)
    }

    /// Records a voter's reply. [`QuorumRead::advance`] follows.
    pub fn handle_reply(
        &mut self,
        parts: &mut Parts,
        ctx: &Ctx<'_>,
        conn: ConnId,
        reply: &Result<Reply, Failure>,
    ) {
        let is_it = |vote: &&mut Vote| vote.conn == conn && vote.is_in_flight;
        let Some(vote) = self.votes.iter_mut().find(is_it) else { return };
        vote.is_in_flight = false;
        let Some(answer) = vote.query.answered(reply) else { return };
        match &answer {
            _ if self.absent.is_some() => {}
            Err(Silence::Stranger(why)) if self.is_advertised => {
                parts.ledger.error(format!("{} {why}", vote.address));
                parts.leader.quarantine.insert(&vote.address, why.clone(), ctx.now.mono);
            }
            _ => parts.leader.quarantine.remove(&vote.address),
        }
        vote.answer = Some(answer.map(|end| Shown { place: vote.place(ctx), end }));
    }

    /// An end takes a majority. So does an absence, which one node with the topic disproves.
    fn decide(mut self, parts: &mut Parts, ctx: &mut Ctx<'_>) -> Flow<Search> {
        let nodes = ctx.conns.nodes(parts.down()).ok_or(Transition::Restart)?;
        let mut counted = Vec::new();
        for vote in &self.votes {
            match (&vote.answer, &self.absent) {
                (Some(Ok(shown)), None) => counted.push(shown.clone()),
                (Some(Ok(_)), Some(detail)) => {
                    let detail = format!("{detail}; {} shows it, so this node lags", vote.address);
                    return hold(reason::DESTINATION_NOT_READY, detail);
                }
                (Some(Err(Silence::Stranger(_))), Some(_)) => {
                    counted.push(Shown { place: vote.place(ctx), end: 0 });
                }
                _ => {}
            }
        }
        let current = ctx.conns.slot(parts.down()).place().filter(|_| self.counts_current);
        let heard = quorum::heard(nodes, current, &counted);
        if heard.nodes >= nodes.majority() {
            let here = || Search::Here(quorum::highest(&counted).cloned());
            return Ok(self.absent.map_or_else(here, Search::Absent));
        }
        self.most_heard = self.most_heard.max(heard);
        self.set += 1;
        if self.set < nodes.voters().len() {
            // The advertised addresses may be reachable where the configured ones are not.
            return self.ask_voters(parts, ctx);
        }
        self.undecided(nodes, self.most_heard)
    }

    fn undecided(&self, nodes: &Nodes, heard: Heard) -> Flow<Search> {
        let silent = self.votes.iter().filter_map(|vote| match &vote.answer {
            Some(Err(why)) => Some(format!("; {}: {why}", vote.address)),
            _ => None,
        });
        let too_few = nodes.too_few(heard, &silent.take(NAMED).collect::<String>());
        let absent =
            self.absent.as_ref().map(|it| format!("{it}, according to the nodes that answered; "));
        hold(reason::DESTINATION_NOT_READY, absent.unwrap_or_default() + &too_few)
    }
}
