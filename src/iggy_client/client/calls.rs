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
use super::{ClientOutput, LoginNode, SocketId, describe_encode_error, describe_malformed_reply};
use crate::iggy_client::event::{Failure, Ticket};
use crate::iggy_client::wait::{ConnEvent, WaitCommand};
use crate::iggy_wire::decode::outcome;
use crate::iggy_wire::{ServerError, WireError, v010};
use crate::net::error::ConnFailure;
use crate::time::Millis;

const NOT_ACCEPTED: ServerError = ServerError { code: ServerError::NOT_ACCEPTED };
/// The eviction reason "no session". A request that is refused as unauthenticated is reported with
/// it.
const EVICTION_NO_SESSION: u8 = 1;

/// The result of handling an event. An error ends the client.
type ClientResult = Result<(), ConnFailure>;

pub(super) struct CallRouter {
    routes: Routes,
    calls: BTreeMap<Ticket, RoutedCall>,
    /// The calls that wait for their first attempt or for a retry, oldest first.
    calls_awaiting_send: Vec<Ticket>,
    /// For each partition, the one write that is in progress.
    active_writes: BTreeMap<TopicPartition, Ticket>,
    long_polls: LongPolls,
    /// The earliest time at which a waiting call is to be retried or given up.
    wake_at: Option<Millis>,
}

impl CallRouter {
    pub fn new(home: LoginNode) -> CallRouter {
        CallRouter {
            routes: Routes::new(home),
            calls: BTreeMap::new(),
            calls_awaiting_send: Vec::new(),
            active_writes: BTreeMap::new(),
            long_polls: LongPolls::default(),
            wake_at: None,
        }
    }

    pub fn login_node(&self) -> &LoginNode {
        &self.routes.login_node
    }

    pub fn poll_timeout(&self) -> Option<Millis> {
        self.wake_at
    }

    /// Fails all calls and long polls as lost, because the client ends.
    pub fn fail_all_as_lost(self, pool: &mut SocketPool) {
        pool.lost_calls.extend(self.calls.into_keys());
        self.long_polls.fail_all_as_lost(pool);
    }

    pub fn handle_long_poll_command(
        &mut self,
        now: Millis,
        command: WaitCommand,
        pool: &mut SocketPool,
    ) {
        match command {
            WaitCommand::Cancel(id) => _ = self.long_polls.cancel(id, pool),
            WaitCommand::Start(wait) => {
                let id = wait.id;
                if let Err(error) = self.long_polls.start(now, wait, &mut self.routes, pool) {
                    pool.report_long_poll_result(
                        id,
                        Err(Failure::Malformed(describe_encode_error(&error))),
                    );
                }
            }
        }
    }

    /// Queues a call. The next [`CallRouter::send_ready_calls`] sends it if its node is known.
    pub fn push(&mut self, ticket: Ticket, call: RoutedCall) {
        self.calls.insert(ticket, call);
        self.calls_awaiting_send.push(ticket);
    }

    /// Sends the waiting calls that can be sent, and fails those that have waited for too long.
    pub fn send_ready_calls(&mut self, now: Millis, pool: &mut SocketPool) -> ClientResult {
        let mut tickets = std::mem::take(&mut self.calls_awaiting_send);
        let mut outcome = Ok(());
        tickets.retain(|ticket| {
            self.try_send(now, *ticket, pool).unwrap_or_else(|error| {
                let why = describe_encode_error(&error);
                self.finish_call(*ticket, Err(Failure::Malformed(why.clone())), pool);
                outcome = Err(ConnFailure::Protocol(why));
                false
            })
        });
        self.calls_awaiting_send = tickets;
        let due = |call: &RoutedCall| match call.retry_at > now {
            true => call.retry_at.min(call.give_up_at),
            false => call.give_up_at,
        };
        let waiting = self.calls_awaiting_send.iter().filter_map(|ticket| self.calls.get(ticket));
        self.wake_at = waiting.map(due).min();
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
            let partition = call.partition.as_ref().filter(|_| !call.is_outcome_unknown());
            if let Some(cause) =
                partition.and_then(|partition| self.routes.primary_dial_failure(partition, pool))
            {
                pool.outputs
                    .push_back(ClientOutput::ConnEvent(ConnEvent::NoPrimary(ticket, cause)));
            }
            self.finish_call(ticket, Err(Failure::Refused(NOT_ACCEPTED.code)), pool);
            return Ok(false);
        }
        if now < call.retry_at {
            return Ok(true);
        }
        if let Some(first) = call.partition.as_ref().filter(|_| call.is_balanced_send()) {
            let Some(chosen) = self.routes.next_balanced_partition(now, first, pool)? else {
                return Ok(true);
            };
            call.set_partition(chosen);
        }
        if let Some(partition) = &call.partition {
            if call.writes_partition()
                && *self.active_writes.entry(partition.clone()).or_insert(ticket) != ticket
            {
                return Ok(true);
            }
            match self.routes.locate_primary(now, partition, pool)? {
                PrimaryLookup::At(primary) => call.primary = Some(primary),
                PrimaryLookup::Pending => return Ok(true),
                PrimaryLookup::Unreachable => {
                    self.routes.mark_stale(partition, None);
                    call.schedule_retry(now);
                    return Ok(true);
                }
            }
        }
        let socket =
            call.primary.as_ref().map_or(self.routes.login_node.socket, |primary| primary.socket);
        let (number, frame, pending) = call.prepare_attempt(ticket, &mut pool.login)?;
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
        let expect = answer.expected_reply;
        let number = answer.header.request;
        let refusal = self.decode_and_handle_reply(now, answer, pool).map_err(|error| {
            let why = describe_malformed_reply(expect, number, error);
            self.handle_failure(now, recipient, Failure::Malformed(why.clone()), pool);
            ConnFailure::Protocol(why)
        })?;
        match refusal.is_some_and(ServerError::is_unauthenticated) {
            true => Err(ConnFailure::Evicted(EVICTION_NO_SESSION)),
            false => Ok(()),
        }
    }

    /// Acts on a reply, and returns the server's refusal if it is one.
    fn decode_and_handle_reply(
        &mut self,
        now: Millis,
        answer: RawReply,
        pool: &mut SocketPool,
    ) -> Result<Option<ServerError>, WireError> {
        if let ReplyRecipient::Wait(id) = answer.recipient {
            return self.long_polls.handle_answer(now, id, &answer, &mut self.routes, pool);
        }
        if let ReplyRecipient::Call(ticket) = answer.recipient {
            let Some(call) = self.calls.get_mut(&ticket) else { return Ok(None) };
            if call.is_metadata_change() {
                pool.login.record_metadata_commit(&answer.header);
            }
            let result = call.handle_answer(answer)?;
            let refusal = result.as_ref().err().copied();
            match result {
                Ok(reply) => {
                    if let Some(socket) = call.socket_of_last_poll() {
                        self.retry_oldest_refused_poll(now, socket);
                    }
                    self.finish_call(ticket, Ok(reply), pool);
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
                    self.refuse_calls_awaiting_route(now, partition, other, pool);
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
            ReplyRecipient::Call(ticket) => self.finish_call(ticket, Err(failure), pool),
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
                    self.routes.forget_route(&partition);
                }
                let error = if is_passing { NOT_ACCEPTED } else { error };
                self.refuse_calls_awaiting_route(now, &partition, error, pool);
            }
            ReplyRecipient::Wait(id) => self.long_polls.finish(id, Err(failure), pool),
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
            Some(partition) if error.needs_lookup() => self.routes.forget_route(partition),
            _ if error.code == ServerError::TOO_MANY_POLLS => {
                if let Some(socket) =
                    call.socket_of_last_poll().filter(|socket| !pool.has_call_in_flight(*socket))
                {
                    self.long_polls.cancel_one_to_make_room(socket, pool);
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
            RetryDecision::Retry => self.calls_awaiting_send.push(ticket),
            RetryDecision::Report(result) => self.finish_call(ticket, result, pool),
        }
    }

    /// A poll has ended on this socket, so the node has room for another. Lets the oldest poll that
    /// it refused for lack of room retry at once.
    fn retry_oldest_refused_poll(&mut self, now: Millis, socket: SocketId) {
        for ticket in &self.calls_awaiting_send {
            if let Some(call) = self.calls.get_mut(ticket)
                && call.was_over_poll_quota
                && call.socket_of_last_poll() == Some(socket)
            {
                call.was_over_poll_quota = false;
                call.retry_at = now;
                return;
            }
        }
    }

    /// Treats every call that waits to learn this partition's primary as if the server had refused
    /// it with `error`.
    fn refuse_calls_awaiting_route(
        &mut self,
        now: Millis,
        partition: &TopicPartition,
        error: ServerError,
        pool: &mut SocketPool,
    ) {
        for ticket in self.calls_awaiting_send.clone() {
            let call = self.calls.get_mut(&ticket);
            if let Some(call) = call.filter(|call| call.partition.as_ref() == Some(partition))
                && let RetryDecision::Report(result) = call.handle_refusal(now, error)
            {
                self.finish_call(ticket, result, pool);
            }
        }
    }

    fn finish_call(&mut self, ticket: Ticket, result: CallResult, pool: &mut SocketPool) {
        let Some(call) = self.calls.remove(&ticket) else { return };
        let written = call
            .partition
            .as_ref()
            .filter(|partition| self.active_writes.get(partition) == Some(&ticket));
        if let Some(partition) = written {
            self.active_writes.remove(partition);
        }
        pool.report_call_result(ticket, call.into_result(result));
    }
}
