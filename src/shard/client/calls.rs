//! Routes requests to the nodes of a 0.10 cluster, and holds each until it has ended.
//!
//! Sends, polls and consumer offsets go to the primary of their partition. Everything else goes to
//! the node at which the client logged in. To recognize a retry, the server remembers one reply for
//! each session and partition. A partition therefore has only one write at a time, from its first
//! attempt to its last.
//!
//! Each node limits how many polls and long polls it serves at once. A poll that was refused for
//! that reason is retried as soon as another poll ends at that node. If only long polls are in
//! flight there, one of them is cancelled to make room.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::call::{CallResult, RetryDecision, RoutedCall};
use super::pool::SocketPool;
use super::routes::{PrimaryLookup, Routes, TopicPartition};
use super::socket::{RawReply, ReplyRecipient};
use super::waits::LongPolls;
use super::{ClientOutput, HomeNode, SocketId, malformed, unencodable};
use crate::iggy_wire::decode::outcome;
use crate::iggy_wire::v010;
use crate::iggy_wire::{ServerError, WireError};
use crate::shard::event::{ConnFailure, Failure, Ticket};
use crate::shard::wait::{ConnEvent, WaitCommand};
use crate::time::Millis;

const NOT_ACCEPTED: ServerError = ServerError { code: ServerError::NOT_ACCEPTED };
/// The eviction reason "no session". A request that is refused as unauthenticated is reported with
/// it.
const NO_SESSION: u8 = 1;

/// The result of handling an event. An error ends the client.
type ClientResult = Result<(), ConnFailure>;

pub(super) struct CallRouter {
    routes: Routes,
    calls: BTreeMap<Ticket, RoutedCall>,
    /// The calls that wait for their first attempt or for a retry, oldest first.
    waiting: Vec<Ticket>,
    /// For each partition, the one write that is in progress.
    active_writes: BTreeMap<TopicPartition, Ticket>,
    waits: LongPolls,
    /// The earliest time at which a waiting call is to be retried or given up.
    wake_at: Option<Millis>,
}

impl CallRouter {
    pub fn new(home: HomeNode) -> CallRouter {
        CallRouter {
            routes: Routes::new(home),
            calls: BTreeMap::new(),
            waiting: Vec::new(),
            active_writes: BTreeMap::new(),
            waits: LongPolls::default(),
            wake_at: None,
        }
    }

    pub fn home(&self) -> &HomeNode {
        &self.routes.home
    }

    pub fn len(&self) -> usize {
        self.calls.len()
    }

    pub fn poll_timeout(&self) -> Option<Millis> {
        self.wake_at
    }

    /// Fails all calls and long polls as lost, because the client ends.
    pub fn abandon(self, pool: &mut SocketPool) {
        pool.lost_calls.extend(self.calls.into_keys());
        self.waits.abandon(pool);
    }

    pub fn wait(&mut self, now: Millis, command: WaitCommand, pool: &mut SocketPool) {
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

    /// Queues a call. The next [`CallRouter::dispatch`] sends it if its node is known.
    pub fn push(&mut self, ticket: Ticket, call: RoutedCall) {
        self.calls.insert(ticket, call);
        self.waiting.push(ticket);
    }

    /// Sends the waiting calls that can be sent, and fails those that have waited for too long.
    pub fn dispatch(&mut self, now: Millis, pool: &mut SocketPool) -> ClientResult {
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
        let due = |call: &RoutedCall| match call.retry_at > now {
            true => call.retry_at.min(call.give_up_at),
            false => call.give_up_at,
        };
        self.wake_at =
            self.waiting.iter().filter_map(|ticket| self.calls.get(ticket)).map(due).min();
        outcome
    }

    /// Sends the call if it can be sent now, or fails it if its time is up. Returns whether it has
    /// to go on waiting.
    fn try_send(
        &mut self,
        now: Millis,
        ticket: Ticket,
        pool: &mut SocketPool,
    ) -> Result<bool, WireError> {
        let Some(call) = self.calls.get_mut(&ticket) else { return Ok(false) };
        if now >= call.give_up_at {
            let partition = call.partition.as_ref().filter(|_| !call.is_unknown());
            if let Some(cause) =
                partition.and_then(|partition| self.routes.failure(partition, pool))
            {
                pool.outputs
                    .push_back(ClientOutput::ConnEvent(ConnEvent::NoPrimary(ticket, cause)));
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
                && *self.active_writes.entry(partition.clone()).or_insert(ticket) != ticket
            {
                return Ok(true);
            }
            match self.routes.locate(now, partition, pool)? {
                PrimaryLookup::At(primary) => call.primary = Some(primary),
                PrimaryLookup::Pending => return Ok(true),
                PrimaryLookup::Unreachable => {
                    self.routes.mark_stale(partition, None);
                    call.pause(now);
                    return Ok(true);
                }
            }
        }
        let socket =
            call.primary.as_ref().map_or(self.routes.home.socket, |primary| primary.socket);
        let (number, frame, pending) = call.attempt(ticket, &mut pool.login)?;
        pool.send(socket, number, frame, pending);
        Ok(false)
    }

    pub fn handle_answer(
        &mut self,
        now: Millis,
        answer: RawReply,
        pool: &mut SocketPool,
    ) -> ClientResult {
        let recipient = answer.recipient.clone();
        let expect = answer.expect;
        let number = answer.header.request;
        let refusal = self.decode(now, answer, pool).map_err(|error| {
            let why = malformed(expect, number, error);
            self.handle_failure(now, recipient, Failure::Malformed(why.clone()), pool);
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
        answer: RawReply,
        pool: &mut SocketPool,
    ) -> Result<Option<ServerError>, WireError> {
        if let ReplyRecipient::Wait(id) = answer.recipient {
            return self.waits.handle_answer(now, id, &answer, &mut self.routes, pool);
        }
        if let ReplyRecipient::Call(ticket) = answer.recipient {
            let Some(call) = self.calls.get_mut(&ticket) else { return Ok(None) };
            if call.is_metadata_change() {
                pool.login.advance_watermark(&answer.header);
            }
            let result = call.handle_answer(answer)?;
            let refusal = result.as_ref().err().copied();
            match result {
                Ok(reply) => {
                    if let Some(socket) = call.polled_socket() {
                        self.retry_oldest_refused_poll(now, socket);
                    }
                    self.finish(ticket, Ok(reply), pool);
                }
                Err(error) => self.handle_refusal(now, ticket, error, pool),
            }
            return Ok(refusal);
        }
        let payload = outcome(&answer.header, answer.body)?;
        match (&answer.recipient, &payload) {
            (ReplyRecipient::Route(partition), Ok(payload)) => {
                if self.routes.handle_route(now, partition, Some(v010::reply::route(payload)?)) {
                    let other = ServerError { code: ServerError::OTHER_INCARNATION };
                    self.refuse_waiting(now, partition, other, pool);
                }
            }
            (ReplyRecipient::Roster, Ok(payload)) => {
                self.routes.handle_roster(Some(&v010::roster(payload)?))
            }
            (_, Ok(_)) => {}
            (_, Err(error)) => {
                self.handle_failure(now, answer.recipient, Failure::Refused(error.code), pool);
            }
        }
        Ok(payload.err())
    }

    /// Handles a timeout or a malformed reply of a call, or any failure of a request that the
    /// client made for itself.
    pub fn handle_failure(
        &mut self,
        now: Millis,
        recipient: ReplyRecipient,
        failure: Failure,
        pool: &mut SocketPool,
    ) {
        match recipient {
            ReplyRecipient::Call(ticket) => self.finish(ticket, Err(failure), pool),
            ReplyRecipient::Route(partition) => {
                let error = match failure {
                    Failure::Refused(code) => ServerError { code },
                    _ => NOT_ACCEPTED,
                };
                // Only the query for the route has failed. The calls that wait for it were never
                // sent, so they are reported as not accepted, never as of unknown outcome.
                let is_passing = error.is_passing() && !error.is_unauthenticated();
                self.routes.handle_route(now, &partition, None);
                if error.needs_lookup() {
                    self.routes.forget(&partition);
                }
                let error = if is_passing { NOT_ACCEPTED } else { error };
                self.refuse_waiting(now, &partition, error, pool);
            }
            ReplyRecipient::Wait(id) => self.waits.finish(id, Err(failure), pool),
            ReplyRecipient::Roster => self.routes.handle_roster(None),
            ReplyRecipient::Ping | ReplyRecipient::Logout | ReplyRecipient::Query(_) => {}
        }
    }

    pub fn handle_dial_failure(
        &mut self,
        now: Millis,
        address: Arc<str>,
        error: ConnFailure,
        pool: &mut SocketPool,
    ) {
        self.routes.handle_dial_failure(now, address, error.clone());
        pool.outputs.push_back(ClientOutput::NodeUnreachable(error));
    }

    fn handle_refusal(
        &mut self,
        now: Millis,
        ticket: Ticket,
        error: ServerError,
        pool: &mut SocketPool,
    ) {
        let Some(call) = self.calls.get_mut(&ticket) else { return };
        match &call.partition {
            Some(partition) if error.needs_lookup() => self.routes.forget(partition),
            _ if error.code == ServerError::TOO_MANY_POLLS => {
                if let Some(socket) = call.polled_socket().filter(|socket| !pool.is_busy(*socket)) {
                    self.waits.cancel_one_for_poll(socket, pool);
                }
            }
            Some(partition) if error.is_passing() => {
                let refusing_node =
                    call.primary.take().filter(|_| error.code == ServerError::NOT_PRIMARY);
                self.routes.mark_stale(partition, refusing_node);
            }
            _ => {}
        }
        match call.handle_refusal(now, error) {
            RetryDecision::Retry => self.waiting.push(ticket),
            RetryDecision::Report(result) => self.finish(ticket, result, pool),
        }
    }

    /// A poll has ended on this socket, so the node has room for another. Lets the oldest poll that
    /// it refused for lack of room retry at once.
    fn retry_oldest_refused_poll(&mut self, now: Millis, socket: SocketId) {
        for ticket in &self.waiting {
            if let Some(call) = self.calls.get_mut(ticket)
                && call.was_over_poll_quota
                && call.polled_socket() == Some(socket)
            {
                call.was_over_poll_quota = false;
                call.retry_at = now;
                return;
            }
        }
    }

    /// Treats every call that waits to learn this partition's primary as if the server had refused
    /// it with `error`.
    fn refuse_waiting(
        &mut self,
        now: Millis,
        partition: &TopicPartition,
        error: ServerError,
        pool: &mut SocketPool,
    ) {
        for ticket in self.waiting.clone() {
            let call = self.calls.get_mut(&ticket);
            if let Some(call) = call.filter(|call| call.partition.as_ref() == Some(partition))
                && let RetryDecision::Report(result) = call.handle_refusal(now, error)
            {
                self.finish(ticket, result, pool);
            }
        }
    }

    fn finish(&mut self, ticket: Ticket, result: CallResult, pool: &mut SocketPool) {
        let Some(call) = self.calls.remove(&ticket) else { return };
        let written = call
            .partition
            .as_ref()
            .filter(|partition| self.active_writes.get(partition) == Some(&ticket));
        if let Some(partition) = written {
            self.active_writes.remove(partition);
        }
        pool.reply(ticket, call.into_result(result));
    }
}
