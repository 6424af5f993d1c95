//! The sockets of one client, from connecting to closing.
//!
//! This layer turns what the host reports about sockets into [`SocketEvent`]s, on which the rest of
//! the client acts. It also holds the queue of the client's [`ClientOutput`]s.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::login::{HandshakeResult, LoginState};
use super::socket::{IncomingReply, OpenSocket, PendingRequest, RawReply, ReplyRecipient};
use super::staging::LastByte;
use super::{BodyAction, ClientOutput, MAX_INTERNAL_REPLY_BYTES, SocketId};
use crate::config::{ClusterPlan, Credentials};
use crate::iggy_client::event::{ClientEvent, Failure, Ticket};
use crate::iggy_client::wait::{ConnEvent, WaitId, Waited};
use crate::iggy_wire::decode::Expect;
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::encode::{Envelope, Outgoing, encode};
use crate::iggy_wire::frame::{
    HEADER_LEN, HeaderBytes, OP_NON_REPLICATED, OP_REGISTER, ReplyHeader, ServerHeader,
};
use crate::iggy_wire::v08::{ReplyHead, Translated, Translator};
use crate::iggy_wire::v010::{self, Mark};
use crate::iggy_wire::{Reply, Request, WireError};
use crate::net::counters::SocketProgress;
use crate::net::error::{ConnFailure, Place};
use crate::time::Millis;

pub(super) enum SocketEvent {
    /// A socket has logged in, or has joined the existing session.
    Bound {
        socket: SocketId,
        place: Place,
        server_version: String,
    },
    /// The client cannot connect to any of the cluster's addresses. `address` is the last of them.
    DialFailed {
        address: Arc<str>,
        error: ConnFailure,
    },
    Answered(RawReply),
    Failed(ReplyRecipient, Failure),
    /// A socket that was logged in has failed, which ends the client.
    Broken(ConnFailure),
}

/// Whether the client has a socket to an address.
pub(super) enum SocketState {
    Up(SocketId),
    Dialling,
    Down,
}

pub(super) struct SocketPool {
    pub cluster: Arc<ClusterPlan>,
    pub login: LoginState,
    /// How long a socket may be silent before it is pinged.
    pub idle_ping_interval: Duration,
    /// A reply that exceeds its limit ends the socket only if it also exceeds this size.
    pub max_skipped_reply_bytes: u32,
    pub outputs: VecDeque<ClientOutput>,
    pub socket_events: VecDeque<SocketEvent>,
    /// The calls that were in flight on sockets that are gone. They fail as lost when the client
    /// ends.
    pub lost_calls: BTreeSet<Ticket>,
    /// The address that most recently accepted a login, or a further socket for the session.
    pub last_accepting_address: Option<Arc<str>>,
    pub last_byte: LastByte,
    sockets: BTreeMap<SocketId, OpenSocket>,
    /// The connection attempts in progress, by the id of the socket that each is opening.
    dials: BTreeMap<SocketId, DialAttempt>,
    /// Sockets that were reset and that the driver has not closed yet.
    closing_sockets: BTreeSet<SocketId>,
    last_socket_id: u64,
}

impl SocketPool {
    pub fn new(cluster: Arc<ClusterPlan>, login: LoginState) -> SocketPool {
        SocketPool {
            cluster,
            login,
            idle_ping_interval: super::IDLE_PING,
            max_skipped_reply_bytes: 0,
            outputs: VecDeque::new(),
            socket_events: VecDeque::new(),
            lost_calls: BTreeSet::new(),
            last_accepting_address: None,
            last_byte: LastByte::default(),
            sockets: BTreeMap::new(),
            dials: BTreeMap::new(),
            closing_sockets: BTreeSet::new(),
            last_socket_id: 0,
        }
    }

    /// Connects to `first`, or else to each of `others` in turn. The attempt ends in
    /// [`SocketEvent::Bound`] or [`SocketEvent::DialFailed`].
    pub fn dial(&mut self, first: Arc<str>, others: VecDeque<Arc<str>>, may_log_in: bool) {
        self.open_socket(DialAttempt::new(first, others, may_log_in));
    }

    pub fn socket_state_of(&self, address: &str) -> SocketState {
        if self.dials.values().any(|dial| *dial.address == *address) {
            return SocketState::Dialling;
        }
        let mut sockets = self.sockets.iter();
        let found = sockets.find(|(_, socket)| *socket.address == *address);
        found.map_or(SocketState::Down, |(id, _)| SocketState::Up(*id))
    }

    /// Picks an open socket round-robin: turn 0 is the oldest socket, turn 1 the next, and so on.
    pub fn round_robin_socket(&self, turn: usize) -> Option<SocketId> {
        self.sockets.keys().nth(turn % self.sockets.len().max(1)).copied()
    }

    /// Writes a request, or holds it back until the socket has room for it.
    pub fn send(
        &mut self,
        socket: SocketId,
        number: u64,
        frame: Outgoing,
        pending: PendingRequest,
    ) {
        let Some(open) = self.sockets.get_mut(&socket) else { return };
        let Some(frame) = open.admit(number, frame, pending) else { return };
        match self.last_byte.write(socket, number, frame) {
            Some(write) => self.outputs.push_back(write),
            None => self.fail_socket(socket, ConnFailure::Closed),
        }
    }

    /// Writes the reads that were held back, as far as earlier requests have ended.
    fn write_held_reads(&mut self, socket: SocketId) {
        let Some(open) = self.sockets.get_mut(&socket) else { return };
        while let Some((number, frame)) = open.admit_held_read() {
            self.outputs.push_back(ClientOutput::Write { socket, number, frame });
        }
    }

    /// Sends a request that has no body, such as a ping. Such a request is encoded alike for
    /// servers 0.9 and 0.10.
    pub fn send_bodyless_request(
        &mut self,
        socket: SocketId,
        read: &Request,
        recipient: ReplyRecipient,
        time: Duration,
    ) {
        let envelope = self.login.next_request_envelope(true);
        let frame = encode(read, envelope).expect("a header alone is a valid frame");
        let pending =
            PendingRequest::new(recipient, Expect::of(read), MAX_INTERNAL_REPLY_BYTES, time);
        self.send(socket, envelope.number, frame, pending);
    }

    /// Reports the end of a call to the client's owner.
    pub fn report_call_result(&mut self, ticket: Ticket, result: Result<Reply, Failure>) {
        self.outputs.push_back(ClientOutput::Event(ClientEvent::replied(ticket, result)));
    }

    pub fn report_long_poll_result(&mut self, id: WaitId, waited: Waited) {
        self.outputs.push_back(ClientOutput::ConnEvent(ConnEvent::Waited(id, waited)));
    }

    /// Whether anything but a ping or a long poll is in flight on the socket.
    pub fn has_call_in_flight(&self, socket: SocketId) -> bool {
        self.sockets.get(&socket).is_some_and(OpenSocket::has_call_in_flight)
    }

    /// Tells the server to cancel a long poll. If a reply still comes, it is discarded.
    pub fn cancel_long_poll(&mut self, socket: SocketId, number: u64) {
        let Some(open) = self.sockets.get_mut(&socket) else { return };
        open.cancel_long_poll(number);
        let frame =
            v010::encode_cancel(Envelope { number, ..self.login.next_request_envelope(true) });
        let frame = frame.expect("a header alone is a valid frame");
        self.outputs.push_back(ClientOutput::Write { socket, number, frame });
        self.write_held_reads(socket);
    }

    /// Resets all sockets except an idle one, which is returned so that it can carry the logout. A
    /// socket with requests in flight has to be reset, because a send could otherwise still be
    /// written later.
    pub fn reset_all_but_one_idle(&mut self) -> Option<SocketId> {
        let is_idle = |socket: &OpenSocket| !socket.has_call_in_flight() && !socket.is_writing;
        let kept = self.sockets.iter().find(|(_, socket)| is_idle(socket)).map(|(id, _)| *id);
        self.reset_all_but(kept);
        kept
    }

    /// Resets every socket except `kept`, including those that are still connecting.
    pub fn reset_all_but(&mut self, kept: Option<SocketId>) {
        let ids: Vec<SocketId> = self.sockets.keys().chain(self.dials.keys()).copied().collect();
        ids.into_iter().filter(|id| Some(*id) != kept).for_each(|id| self.reset_socket(id));
    }

    /// Whether the driver has closed every socket.
    pub fn is_closed(&self) -> bool {
        self.sockets.is_empty() && self.dials.is_empty() && self.closing_sockets.is_empty()
    }

    pub fn encode_handshake(
        &mut self,
        socket: SocketId,
        credentials: &Credentials,
    ) -> Result<Outgoing, ConnFailure> {
        let dial = self.dials.get_mut(&socket).ok_or(ConnFailure::Closed)?;
        let (number, frame) = self.login.encode_handshake(credentials).map_err(|error| {
            ConnFailure::Login { address: dial.address.to_string(), why: error.to_string() }
        })?;
        dial.handshake = Handshake::Sent(number);
        Ok(frame)
    }

    pub fn handle_handshake(
        &mut self,
        socket: SocketId,
        header: ServerHeader,
        body: Bytes,
    ) -> Result<bool, ConnFailure> {
        let dial = self.dials.get_mut(&socket).ok_or(ConnFailure::Closed)?;
        let Handshake::Sent(number) = dial.handshake else { return Err(ConnFailure::Closed) };
        let address = &*dial.address;
        let login = &mut self.login;
        let handshake_result = match header {
            ServerHeader::Eviction(eviction) if dial.may_create_session => {
                Ok(login.handle_eviction(&eviction, address))
            }
            ServerHeader::Eviction(eviction) => {
                Ok(HandshakeResult::Refused(ConnFailure::Evicted(eviction.reason)))
            }
            ServerHeader::Reply(reply) => match (reply.request, reply.operation) {
                (seen, _) if seen != number => return Ok(false),
                (0, OP_REGISTER) => login.handle_login(&reply, body, address),
                (1.., OP_NON_REPLICATED) => {
                    login.handle_join_session_reply(&reply, &body, address, dial.may_create_session)
                }
                _ => return Ok(false),
            },
        };
        self.end_handshake(socket, handshake_result)
    }

    /// Repeats the handshake at the same address, in the protocol of Iggy 0.8 or 0.7.
    pub fn handle_old_server(&mut self, socket: SocketId, dialect: Dialect) {
        if let Some(dial) = self.dials.get_mut(&socket).filter(|dial| dial.may_create_session) {
            self.login.try_old_dialect(dialect);
            dial.handshake = Handshake::Repeat;
        }
    }

    pub fn handle_old_handshake(
        &mut self,
        socket: SocketId,
        head: ReplyHead,
        body: &[u8],
    ) -> Result<bool, ConnFailure> {
        let dial = self.dials.get_mut(&socket).ok_or(ConnFailure::Closed)?;
        let nth = if let Handshake::PartlyAnswered(count) = dial.handshake { count } else { 0 };
        let Some(result) = self.login.handle_old_reply(nth, head, body, &dial.address) else {
            dial.handshake = Handshake::PartlyAnswered(nth + 1);
            return Ok(false);
        };
        self.end_handshake(socket, result)
    }

    fn end_handshake(
        &mut self,
        socket: SocketId,
        handshake_result: Result<HandshakeResult, WireError>,
    ) -> Result<bool, ConnFailure> {
        let dial = self.dials.get_mut(&socket).ok_or(ConnFailure::Closed)?;
        dial.handshake = Handshake::None;
        let address = dial.address.to_string();
        let malformed = |why| format!("{address}: the reply to the login is malformed: {why}");
        match handshake_result.map_err(|error| ConnFailure::Protocol(malformed(error)))? {
            HandshakeResult::Accepted(seen) => {
                self.last_accepting_address = Some(dial.address.clone());
                let is_allowed = self.cluster.allow_untested_server || !dial.may_create_session;
                if !is_allowed && !self.login.dialect().is_tested(&seen) {
                    return Err(ConnFailure::UntestedServer { address, seen });
                }
                dial.handshake = Handshake::Accepted(seen);
                Ok(true)
            }
            HandshakeResult::Repeat => {
                dial.handshake = Handshake::Repeat;
                Err(ConnFailure::Dial { address, why: "every login was turned away".into() })
            }
            HandshakeResult::Refused(error) => Err(error),
        }
    }

    pub fn handle_opened(&mut self, now: Millis, socket: SocketId, place: Place) {
        let Some(dial) = self.dials.remove(&socket) else { return };
        let Handshake::Accepted(server_version) = dial.handshake else {
            unreachable!("a socket is open only after its handshake");
        };
        let mut open = OpenSocket::new(now, dial.address, self.login.dialect());
        if self.login.dialect().is_translated() {
            open.translator = Some(Box::new(Translator::new(super::node_at(&place))));
        }
        self.sockets.insert(socket, open);
        self.socket_events.push_back(SocketEvent::Bound { socket, place, server_version });
    }

    pub fn handle_written(&mut self, now: Millis, socket: SocketId, number: u64, is_whole: bool) {
        if let Some(open) = self.sockets.get_mut(&socket) {
            open.handle_written(now, number, is_whole);
        }
    }

    pub fn handle_header(
        &mut self,
        now: Millis,
        socket: SocketId,
        header: &HeaderBytes,
    ) -> BodyAction {
        if !self.sockets.contains_key(&socket) {
            return BodyAction::None;
        }
        let reply = match ServerHeader::of(header) {
            Ok(ServerHeader::Reply(reply)) => reply,
            Ok(ServerHeader::Eviction(eviction)) => {
                self.fail_socket(socket, ConnFailure::Evicted(eviction.reason));
                return BodyAction::None;
            }
            Err(error) => {
                self.fail_socket(socket, ConnFailure::Protocol(error.to_string()));
                return BodyAction::None;
            }
        };
        let len = reply.size as usize - HEADER_LEN;
        self.begin_reply(now, socket, reply, Mark::of(header), len)
    }

    pub fn handle_old_head(
        &mut self,
        now: Millis,
        socket: SocketId,
        head: ReplyHead,
    ) -> BodyAction {
        let open = self.sockets.get_mut(&socket);
        let Some(translator) = open.and_then(|open| open.translator.as_mut()) else {
            return BodyAction::None;
        };
        let failure = match translator.handle_head(head) {
            _ if head.is_stopping() => ConnFailure::Lost("the server is stopping".to_owned()),
            Ok(reply) => return self.begin_reply(now, socket, reply, None, head.body_len as usize),
            Err(error) => ConnFailure::Protocol(error.to_string()),
        };
        self.fail_socket(socket, failure);
        BodyAction::None
    }

    /// Decides what becomes of the `len` bytes that follow the header of a reply.
    fn begin_reply(
        &mut self,
        now: Millis,
        socket: SocketId,
        reply: ReplyHeader,
        mark: Option<Mark>,
        len: usize,
    ) -> BodyAction {
        let Some(open) = self.sockets.get_mut(&socket) else { return BodyAction::None };
        let size = reply.size;
        match open.handle_header(now, reply, mark) {
            IncomingReply::Reply => return BodyAction::Read(len),
            IncomingReply::Start(most) => {
                let read = len.min(most as usize);
                return BodyAction::Start { read, discard: len - read };
            }
            IncomingReply::Cancelled => return BodyAction::Discard(len),
            IncomingReply::Stray => {
                self.outputs.push_back(ClientOutput::Stray { size });
                return BodyAction::Discard(len);
            }
            IncomingReply::TooLarge { recipient, limit, is_send } => {
                let is_skipped = size <= self.max_skipped_reply_bytes
                    && matches!(recipient, ReplyRecipient::Call(_))
                    && !is_send;
                self.socket_events
                    .push_back(SocketEvent::Failed(recipient, Failure::TooLarge { size }));
                if is_skipped {
                    self.write_held_reads(socket);
                    return BodyAction::Discard(len);
                }
                self.fail_socket(socket, ConnFailure::TooLarge { size, limit });
            }
        }
        BodyAction::None
    }

    pub fn handle_body_progress(&mut self, now: Millis, socket: SocketId) {
        if let Some(open) = self.sockets.get_mut(&socket) {
            open.handle_body_progress(now);
        }
    }

    pub fn handle_kernel_progress(&mut self, socket: SocketId, progress: SocketProgress) {
        if let Some(open) = self.sockets.get_mut(&socket) {
            open.handle_kernel_progress(progress);
        }
    }

    pub fn first_record_position(&self, socket: SocketId) -> Option<usize> {
        self.sockets.get(&socket)?.first_record_position()
    }

    pub fn handle_body(&mut self, socket: SocketId, body: Bytes) {
        let answer = self.sockets.get_mut(&socket).and_then(|open| open.handle_body(body));
        self.socket_events.extend(answer.map(SocketEvent::Answered));
        self.write_held_reads(socket);
    }

    pub fn handle_old_body(&mut self, socket: SocketId, body: Bytes) {
        let Some(open) = self.sockets.get_mut(&socket) else { return };
        let Some(translator) = &mut open.translator else { return };
        match translator.handle_body(body) {
            Ok(Translated::Reply { status, body }) => {
                open.set_reply_status(status);
                self.handle_body(socket, body);
            }
            Ok(Translated::AskAgain(frame)) => {
                let write = |number| ClientOutput::Write { socket, number, frame };
                self.outputs.extend(open.reopen_request().map(write));
            }
            Err(error) => self.fail_socket(socket, ConnFailure::Protocol(error.to_string())),
        }
    }

    pub fn handle_closed(&mut self, socket: SocketId, cause: ConnFailure) {
        if let Some(mut dial) = self.dials.remove(&socket) {
            let is_unanswered = matches!(dial.handshake, Handshake::Sent(_));
            if dial.may_create_session && is_unanswered && cause.is_dial_failure() {
                self.login.handle_handshake_timeout();
            }
            let outcome = dial.handle_failure(cause);
            if dial.handshake_repeats == 0 {
                self.login.leave_old_dialect();
            }
            match outcome {
                Ok(()) => self.open_socket(dial),
                Err(error) => self
                    .socket_events
                    .push_back(SocketEvent::DialFailed { address: dial.address, error }),
            }
        } else if self.sockets.contains_key(&socket) {
            self.fail_socket(socket, cause);
        }
        self.closing_sockets.remove(&socket);
    }

    pub fn poll_timeout(&self) -> Option<Millis> {
        self.sockets.values().map(|socket| socket.next_deadline_check).min()
    }

    pub fn handle_timeout(&mut self, now: Millis) {
        let is_due = |(_, socket): &(_, &OpenSocket)| socket.next_deadline_check <= now;
        let due: Vec<SocketId> = self.sockets.iter().filter(is_due).map(|(id, _)| *id).collect();
        due.into_iter().for_each(|socket| self.check_socket_deadlines(now, socket));
    }

    /// Checks the deadlines of one socket. An overdue request fails or is sent again, and a silent
    /// socket is pinged or closed.
    fn check_socket_deadlines(&mut self, now: Millis, socket: SocketId) {
        let Some(open) = self.sockets.get_mut(&socket) else { return };
        let overdue =
            open.handle_timeout(now, self.cluster.request_timeout, self.idle_ping_interval);
        let timed_out = |recipient| SocketEvent::Failed(recipient, Failure::TimedOut);
        self.socket_events.extend(overdue.timed_out.into_iter().map(timed_out));
        if let Some(cause) = overdue.socket_failure {
            return self.fail_socket(socket, cause);
        }
        let write = |(number, frame)| ClientOutput::Write { socket, number, frame };
        self.outputs.extend(overdue.frames_to_resend.into_iter().map(write));
        if let Some(timeout) = overdue.ping_with_timeout {
            self.send_bodyless_request(socket, &Request::Ping, ReplyRecipient::Ping, timeout);
        }
        self.write_held_reads(socket);
    }

    fn fail_socket(&mut self, socket: SocketId, error: ConnFailure) {
        self.reset_socket(socket);
        self.socket_events.push_back(SocketEvent::Broken(error));
    }

    fn reset_socket(&mut self, socket: SocketId) {
        let recipients =
            self.sockets.remove(&socket).into_iter().flat_map(OpenSocket::into_recipients);
        let ticket = |recipient| match recipient {
            ReplyRecipient::Call(ticket) | ReplyRecipient::Query(ticket) => Some(ticket),
            _ => None,
        };
        self.lost_calls.extend(recipients.filter_map(ticket));
        self.dials.remove(&socket);
        self.closing_sockets.insert(socket);
        self.outputs.push_back(ClientOutput::Reset { socket });
    }

    fn open_socket(&mut self, dial: DialAttempt) {
        self.last_socket_id += 1;
        let socket = SocketId(self.last_socket_id);
        self.outputs.push_back(ClientOutput::Open { socket, address: dial.address.clone() });
        self.dials.insert(socket, dial);
    }
}

/// The most times that the handshake is repeated at one address. There are three reasons to repeat
/// it: the old session is gone, the server speaks another protocol version, or the client id is
/// used up.
const MAX_HANDSHAKE_REPEATS: u32 = 3;

/// How far the latest handshake has come.
#[derive(Debug, Default)]
enum Handshake {
    #[default]
    None,
    /// The request with this number awaits its reply. A login has number 0.
    Sent(u64),
    /// So many requests of an old handshake have their replies.
    PartlyAnswered(usize),
    /// The server, which has this version, has accepted the handshake.
    Accepted(String),
    /// The handshake failed, but another one may succeed at the same address.
    Repeat,
}

/// Tries the addresses of a cluster in order, until one accepts the login.
///
/// Every failure leads on to the next address. The reported error is the first permanent refusal,
/// such as a wrong password, or else the last error.
struct DialAttempt {
    /// Whether the attempt may log in and so create a session. If not, it only adds a socket to the
    /// existing session.
    may_create_session: bool,
    /// The address that is being tried.
    address: Arc<str>,
    handshake: Handshake,
    untried_addresses: VecDeque<Arc<str>>,
    handshake_repeats: u32,
    error_to_report: Option<ConnFailure>,
}

impl DialAttempt {
    fn new(address: Arc<str>, untried: VecDeque<Arc<str>>, may_log_in: bool) -> DialAttempt {
        DialAttempt {
            may_create_session: may_log_in,
            address,
            handshake: Handshake::None,
            untried_addresses: untried,
            handshake_repeats: 0,
            error_to_report: None,
        }
    }

    /// Chooses the address for the next try after a failure. If none is left, returns the error to
    /// report.
    fn handle_failure(&mut self, error: ConnFailure) -> Result<(), ConnFailure> {
        let handshake = std::mem::take(&mut self.handshake);
        if matches!(handshake, Handshake::Repeat) && self.handshake_repeats < MAX_HANDSHAKE_REPEATS
        {
            self.handshake_repeats += 1;
            return Ok(());
        }
        let error =
            self.error_to_report.take().filter(ConnFailure::is_permanent_refusal).unwrap_or(error);
        let Some(address) = self.untried_addresses.pop_front() else { return Err(error) };
        self.address = address;
        self.handshake_repeats = 0;
        self.error_to_report = Some(error);
        Ok(())
    }
}
