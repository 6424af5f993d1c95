//! The worker of a routed mirror. It performs the source's calls over simulated connections, as
//! `workers::link` does over real ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::batch::FeedId;
use crate::config::{ClusterPlan, Config};
use crate::iggy_client::event::{CallError, ConnId, Failure, Ticket};
use crate::iggy_wire::{Reply, Request};
use crate::ingest::iggy_routed::io::{LinkAnswer, LinkRequest};
use crate::ingest::worker_io::WorkerEvent;
use crate::net::error::Place;
use crate::pacing::Delivery;
use crate::shard::event::Input;
use crate::workers::link::failed;

use crate::sim::agenda::Owner;
use crate::sim::control::{Line, tell};
use crate::sim::wire::Wires;
use crate::sim::world::World;

/// A call that has no answer yet.
struct OpenCall {
    /// The source's ticket.
    ticket: u64,
    call: Request,
    limit: u32,
    /// The number of dials when the call reached the worker.
    dials_before: u32,
}

pub struct LinkWorker {
    upstream: Arc<ClusterPlan>,
    shard: u16,
    feed: FeedId,
    /// The number of dials, which is also the id of the latest connection.
    dials: u32,
    /// The state of the latest connection, and the node that it has reached.
    line: Line,
    place: Option<Place>,
    /// The node to which the next call moves the worker.
    preferred: Option<Arc<str>>,
    /// Earlier connections, each of which is closed once its calls have ended.
    leaving: Vec<ConnId>,
    unsent: Vec<OpenCall>,
    in_flight: BTreeMap<Ticket, (ConnId, OpenCall)>,
    last_ticket: u64,
}

impl LinkWorker {
    /// The worker of the only routed mirror in `config`, which runs as `feed` on `shard`.
    pub fn new(config: &Config, shard: u16, feed: FeedId) -> LinkWorker {
        let mirror = config.routed.iter().find_map(|it| it.mirror()).expect("a routed mirror");
        LinkWorker {
            upstream: mirror.from.clone(),
            shard,
            feed,
            dials: 0,
            line: Line::Down,
            place: None,
            preferred: None,
            leaving: Vec::new(),
            unsent: Vec::new(),
            in_flight: BTreeMap::new(),
            last_ticket: 0,
        }
    }

    pub fn handle_request(&mut self, world: &mut World, wires: &mut Wires, request: LinkRequest) {
        match request {
            LinkRequest::Call { ticket, call, limit, .. } => {
                self.leave_unless_preferred();
                self.unsent.push(OpenCall { ticket, call, limit, dials_before: self.dials });
            }
            LinkRequest::Prefer(nodes) => self.preferred = nodes.into_iter().next(),
            LinkRequest::Close => {
                self.leave();
                let sent = std::mem::take(&mut self.in_flight).into_values().map(|(_, call)| call);
                for call in sent.chain(std::mem::take(&mut self.unsent)) {
                    self.answer(world, &call, Err(CallError::Failed(Failure::Lost)));
                }
            }
        }
        self.advance(world, wires);
    }

    /// Handles an event of one of the worker's connections.
    pub fn handle_event(&mut self, world: &mut World, wires: &mut Wires, event: Input) {
        match event {
            Input::ConnUp { conn, place, .. } if self.is_current(conn) => {
                self.line = Line::Up;
                self.place = Some(place);
            }
            Input::ConnDown { conn, cause } if self.is_current(conn) => {
                self.line = Line::Down;
                for call in std::mem::take(&mut self.unsent) {
                    self.answer(world, &call, Err(CallError::Unreachable(cause.clone())));
                }
            }
            Input::ConnUp { .. } | Input::ConnDown { .. } => {}
            Input::Replied { ticket, result, .. } => {
                // A call that a close has ended has had its answer.
                if let Some((_, call)) = self.in_flight.remove(&ticket) {
                    self.answer(world, &call, result.map_err(CallError::Failed));
                }
            }
            other => panic!("the worker of a routed mirror hears {other:?}"),
        }
        self.advance(world, wires);
    }

    fn is_current(&self, conn: ConnId) -> bool {
        conn == ConnId(self.dials) && self.line != Line::Down
    }

    fn leave(&mut self) {
        if std::mem::replace(&mut self.line, Line::Down) != Line::Down {
            self.leaving.push(ConnId(self.dials));
        }
    }

    fn leave_unless_preferred(&mut self) {
        if self.line == Line::Up
            && let Some(node) = self.preferred.take()
            && !self.place.as_ref().is_some_and(|place| place.is(&node))
        {
            self.leave();
        }
    }

    /// Closes the connections that were left, and sends the waiting calls or dials for them.
    fn advance(&mut self, world: &mut World, wires: &mut Wires) {
        let is_idle = |conn: &mut ConnId| self.in_flight.values().all(|(used, _)| used != conn);
        for conn in self.leaving.extract_if(.., is_idle) {
            wires.close(world, Owner::Link, conn);
        }
        if self.line == Line::Up {
            let conn = ConnId(self.dials);
            let timeout = self.upstream.request_timeout;
            for open in self.unsent.drain(..) {
                self.last_ticket += 1;
                let ticket = Ticket(self.last_ticket);
                let call = (ticket, open.call.clone());
                wires.ask(world, (Owner::Link, conn), call, open.limit, timeout);
                self.in_flight.insert(ticket, (conn, open));
            }
        } else if self.line == Line::Down && !self.unsent.is_empty() {
            self.line = Line::Dialling;
            self.dials += 1;
            let conn = ConnId(self.dials);
            let cluster = world.cluster(&self.upstream.key);
            wires.connect(world, (Owner::Link, conn), (cluster, &self.upstream), None);
            wires.skip_oversize_replies(world, Owner::Link, conn);
        }
    }

    fn answer(&self, world: &mut World, call: &OpenCall, result: Result<Reply, CallError>) {
        let connection = (call.dials_before == self.dials).then_some(u64::from(self.dials));
        let answer = match result {
            Ok(Reply::Offset(offset)) => LinkAnswer::Offset(offset),
            Ok(Reply::StreamTotals(summary)) => LinkAnswer::Summary(summary),
            Ok(answer) => match answer {
                Reply::Polled(polled) => LinkAnswer::Polled(polled, connection),
                other => LinkAnswer::Reply(other),
            },
            Err(error) => failed(error),
        };
        let event = WorkerEvent::Link(call.ticket, Box::new((answer, Delivery::default())));
        tell(world, self.shard, Input::Worker(self.feed, event));
    }
}
