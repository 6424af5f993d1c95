//! The requests to a 0.10 cluster that have not ended: each goes to its node when it can.
//!
//! Sends, polls and consumer offsets go to the primary of their partition, and everything else to
//! the home node. A server keeps one reply per session and partition, so a partition has one write
//! at a time, from its first attempt to its last.
//!
//! Polls and waits share a quota at each node. A poll that finds it full takes the place of the
//! next poll that ends there. If no other request is in flight, a wait gives way.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::call::{Call, Ending, Next};
use super::pool::Pool;
use super::routes::{Located, Partition, Routes};
use super::socket::{Answer, Owner};
use super::waits::Waits;
use super::{Home, Output, SocketId, malformed, unencodable};
use crate::iggy_wire::decode::outcome;
use crate::iggy_wire::v010;
use crate::iggy_wire::{ServerError, WireError};
use crate::shard::event::{ConnFailure, Failure, Ticket};
use crate::shard::wait::{ConnEvent, WaitCommand};
use crate::time::Millis;

const NOT_ACCEPTED: ServerError = ServerError { code: ServerError::NOT_ACCEPTED };
/// The eviction that a refusal for an ended session amounts to.
const NO_SESSION: u8 = 1;

/// An error ends the client.
type Outcome = Result<(), ConnFailure>;

pub(super) struct Calls {
    routes: Routes,
    calls: BTreeMap<Ticket, Call>,
    /// The calls that are not in flight, in the order of asking.
    waiting: Vec<Ticket>,
    /// The write that each partition is busy with.
    writers: BTreeMap<Partition, Ticket>,
    waits: Waits,
    /// When a waiting call is due.
    wake_at: Option<Millis>,
}

impl Calls {
    pub fn new(home: Home) -> Calls {
        let (calls, waiting, writers, waits, wake_at) = Default::default();
        Calls { routes: Routes::new(home), calls, waiting, writers, waits, wake_at }
    }

    pub fn home(&self) -> &Home {
        &self.routes.home
    }

    pub fn len(&self) -> usize {
        self.calls.len()
    }

    pub fn poll_timeout(&self) -> Option<Millis> {
        self.wake_at
    }

    /// The client ends, and with it all calls and waits.
    pub fn abandon(self, pool: &mut Pool) {
        pool.lost.extend(self.calls.into_keys());
        self.waits.abandon(pool);
    }

    pub fn wait(&mut self, now: Millis, command: WaitCommand, pool: &mut Pool) {
        match command {
            WaitCommand::Cancel(id) => _ = self.waits.cancel(id, pool),
            WaitCommand::Start(wait) => {
                let id = wait.id;
                if let Err(error) = self.waits.start(now, wait, &mut self.routes, pool) {
                    self.waits.cancel(id, pool);
                    pool.waited(id, Err(Failure::Malformed(unencodable(&error))));
                }
            }
        }
    }

    /// [`Calls::dispatch`] follows this, as it follows every other change.
    pub fn push(&mut self, ticket: Ticket, call: Call) {
        self.calls.insert(ticket, call);
        self.waiting.push(ticket);
    }

    /// Sends the waiting calls that can be sent, and fails those that have waited for too long.
    pub fn dispatch(&mut self, now: Millis, pool: &mut Pool) -> Outcome {
        let mut tickets = std::mem::take(&mut self.waiting);
        let mut outcome = Ok(());
        tickets.retain(|ticket| {
            self.try_send(now, *ticket, pool).unwrap_or_else(|error| {
                let why = unencodable(&error);
                self.finish(*ticket, Err(Failure::Malformed(why.clone())), pool);
                outcome = Err(ConnFailure::Protocol(why));
                false
            })
        });
        self.waiting = tickets;
        let due = |call: &Call| match call.retry_at > now {
            true => call.retry_at.min(call.give_up_at),
            false => call.give_up_at,
        };
        self.wake_at = self.waiting.iter().filter_map(|it| self.calls.get(it)).map(due).min();
        outcome
    }

    /// Returns whether the call still waits.
    fn try_send(
        &mut self,
        now: Millis,
        ticket: Ticket,
        pool: &mut Pool,
    ) -> Result<bool, WireError> {
        let Some(call) = self.calls.get_mut(&ticket) else { return Ok(false) };
        if now >= call.give_up_at {
            let partition = call.partition.as_ref().filter(|_| !call.is_unknown());
            if let Some(cause) = partition.and_then(|it| self.routes.failure(it, pool)) {
                pool.outputs.push_back(Output::ConnEvent(ConnEvent::NoPrimary(ticket, cause)));
            }
            self.finish(ticket, Err(Failure::Refused(NOT_ACCEPTED.code)), pool);
            return Ok(false);
        }
        if now < call.retry_at {
            return Ok(true);
        }
        if let Some(first) = call.partition.as_ref().filter(|_| call.is_balanced()) {
            let Some(chosen) = self.routes.balance(now, first, pool)? else { return Ok(true) };
            call.choose(chosen);
        }
        if let Some(partition) = &call.partition {
            if call.writes_partition()
                && *self.writers.entry(partition.clone()).or_insert(ticket) != ticket
            {
                return Ok(true);
            }
            match self.routes.locate(now, partition, pool)? {
                Located::At(primary) => call.primary = Some(primary),
                Located::Pending => return Ok(true),
                Located::Unreachable => {
                    self.routes.doubt(partition, None);
                    call.pause(now);
                    return Ok(true);
                }
            }
        }
        let socket = call.primary.as_ref().map_or(self.routes.home.socket, |it| it.socket);
        let (number, frame, flight) = call.attempt(ticket, &mut pool.login)?;
        pool.send(socket, number, frame, flight);
        Ok(false)
    }

    pub fn handle_answer(&mut self, now: Millis, answer: Answer, pool: &mut Pool) -> Outcome {
        let owner = answer.owner.clone();
        let (expect, number) = (answer.expect, answer.header.request);
        let refusal = self.decode(now, answer, pool).map_err(|error| {
            let why = malformed(expect, number, error);
            self.handle_failure(now, owner, Failure::Malformed(why.clone()), pool);
            ConnFailure::Protocol(why)
        })?;
        match refusal.is_some_and(ServerError::is_unauthenticated) {
            true => Err(ConnFailure::Evicted(NO_SESSION)),
            false => Ok(()),
        }
    }

    /// Acts on a reply, and returns the server's refusal if it is one.
    fn decode(
        &mut self,
        now: Millis,
        answer: Answer,
        pool: &mut Pool,
    ) -> Result<Option<ServerError>, WireError> {
        if let Owner::Wait(id) = answer.owner {
            return self.waits.handle_answer(now, id, &answer, &mut self.routes, pool);
        }
        if let Owner::Call(ticket) = answer.owner {
            let Some(call) = self.calls.get_mut(&ticket) else { return Ok(None) };
            if call.is_metadata_change() {
                pool.login.observe(&answer.header);
            }
            let result = call.handle_answer(answer)?;
            let refusal = result.as_ref().err().copied();
            match result {
                Ok(reply) => {
                    if let Some(socket) = call.polled_socket() {
                        self.hand_over_room(now, socket);
                    }
                    self.finish(ticket, Ok(reply), pool);
                }
                Err(error) => self.handle_refusal(now, ticket, error, pool),
            }
            return Ok(refusal);
        }
        let payload = outcome(&answer.header, answer.body)?;
        match (&answer.owner, &payload) {
            (Owner::Route(partition), Ok(payload)) => {
                if self.routes.handle_route(now, partition, Some(v010::reply::route(payload)?)) {
                    let other = ServerError { code: ServerError::OTHER_INCARNATION };
                    self.refuse_waiting(now, partition, other, pool);
                }
            }
            (Owner::Roster, Ok(payload)) => {
                self.routes.handle_roster(Some(&v010::roster(payload)?))
            }
            (_, Ok(_)) => {}
            (_, Err(error)) => {
                self.handle_failure(now, answer.owner, Failure::Refused(error.code), pool);
            }
        }
        Ok(payload.err())
    }

    /// A call has ended without a usable reply, or a query has failed in any way.
    pub fn handle_failure(&mut self, now: Millis, owner: Owner, failure: Failure, pool: &mut Pool) {
        match owner {
            Owner::Call(ticket) => self.finish(ticket, Err(failure), pool),
            Owner::Route(partition) => {
                let error = match failure {
                    Failure::Refused(code) => ServerError { code },
                    _ => NOT_ACCEPTED,
                };
                // Whatever is uncertain about a query, it has not sent the calls.
                let is_passing = error.is_passing() && !error.is_unauthenticated();
                self.routes.handle_route(now, &partition, None);
                if error.needs_lookup() {
                    self.routes.forget(&partition);
                }
                let error = if is_passing { NOT_ACCEPTED } else { error };
                self.refuse_waiting(now, &partition, error, pool);
            }
            Owner::Wait(id) => self.waits.finish(id, Err(failure), pool),
            Owner::Roster => self.routes.handle_roster(None),
            Owner::Ping | Owner::Logout | Owner::Query(_) => {}
        }
    }

    pub fn handle_dial_failure(
        &mut self,
        now: Millis,
        address: Arc<str>,
        error: ConnFailure,
        pool: &mut Pool,
    ) {
        self.routes.handle_dial_failure(now, address, error.clone());
        pool.outputs.push_back(Output::NodeUnreachable(error));
    }

    fn handle_refusal(&mut self, now: Millis, ticket: Ticket, error: ServerError, pool: &mut Pool) {
        let Some(call) = self.calls.get_mut(&ticket) else { return };
        match &call.partition {
            Some(partition) if error.needs_lookup() => self.routes.forget(partition),
            _ if error.code == ServerError::TOO_MANY_POLLS => {
                if let Some(socket) = call.polled_socket().filter(|it| !pool.is_busy(*it)) {
                    self.waits.give_way(socket, pool);
                }
            }
            Some(partition) if error.is_passing() => {
                let denier = call.primary.take().filter(|_| error.code == ServerError::NOT_PRIMARY);
                self.routes.doubt(partition, denier);
            }
            _ => {}
        }
        match call.handle_refusal(now, error) {
            Next::Retry => self.waiting.push(ticket),
            Next::Report(result) => self.finish(ticket, result, pool),
        }
    }

    /// A poll has ended on this socket, so the poll that was refused there first is due.
    fn hand_over_room(&mut self, now: Millis, socket: SocketId) {
        for ticket in &self.waiting {
            if let Some(call) = self.calls.get_mut(ticket)
                && call.lacks_room
                && call.polled_socket() == Some(socket)
            {
                (call.lacks_room, call.retry_at) = (false, now);
                return;
            }
        }
    }

    /// Applies the answer about a route to the calls that wait for it.
    fn refuse_waiting(
        &mut self,
        now: Millis,
        partition: &Partition,
        error: ServerError,
        pool: &mut Pool,
    ) {
        for ticket in self.waiting.clone() {
            let call = self.calls.get_mut(&ticket);
            if let Some(call) = call.filter(|call| call.partition.as_ref() == Some(partition))
                && let Next::Report(result) = call.handle_refusal(now, error)
            {
                self.finish(ticket, result, pool);
            }
        }
    }

    fn finish(&mut self, ticket: Ticket, result: Ending, pool: &mut Pool) {
        let Some(call) = self.calls.remove(&ticket) else { return };
        let written = call.partition.as_ref().filter(|it| self.writers.get(it) == Some(&ticket));
        if let Some(partition) = written {
            self.writers.remove(partition);
        }
        pool.reply(ticket, call.into_result(result));
    }
}
