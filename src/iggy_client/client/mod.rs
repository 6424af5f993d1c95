//! The Iggy client: a state machine for one connection, which hides whether the cluster runs server
//! 0.9 or 0.10. The protocol of each version is called a *dialect*.
//!
//! ```text
//! Dialling ─▶ Up ─┬─ closed, on 0.10 ─▶ LoggingOut ─┬─▶ Closing ─▶ Ended
//!                 └─ any other end ─────────────────┘
//! ```
//!
//! The client does no I/O. Its *host* performs its [`ClientOutput`]s and reports what the sockets
//! do. The hosts are the driver, the in-process transport and the simulator.
//!
//! On 0.9 the client has one socket. On 0.10 it has one session with a socket to each node that it
//! needs, and [`calls`] routes and retries the requests. The node at which the session logged in is
//! its *home*. Iggy 0.8 counts as 0.9 behind a translator ([`crate::iggy_wire::v08`]), and the host
//! reports its replies through the methods that are named `handle_old_…`.

mod addresses;
mod call;
mod calls;
mod login;
mod pool;
mod routes;
mod socket;
mod staging;
#[cfg(test)]
mod tests;
mod waits;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::call::RoutedCall;
use self::calls::CallRouter;
use self::login::LoginState;
pub(crate) use self::login::{Entropy, SessionCache};
use self::pool::{SocketEvent, SocketPool};
use self::socket::{PendingRequest, RawReply, ReplyRecipient};
use crate::config::{ClusterPlan, Credentials};
use crate::iggy_client::event::{ClientEvent, ConnId, Failure, Ticket};
use crate::iggy_client::wait::{Capabilities, ConnEvent, WaitCommand};
use crate::iggy_wire::decode::Expect;
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::encode::{Outgoing, encode};
use crate::iggy_wire::frame::{HEADER_LEN, HeaderBytes, ServerHeader};
use crate::iggy_wire::grants::Query;
use crate::iggy_wire::run::Scanned;
use crate::iggy_wire::session::MalformedReply;
use crate::iggy_wire::v08::{MAX_POLL_MESSAGES, ReplyHead};
use crate::iggy_wire::v010::{self, Stamps};
use crate::iggy_wire::{Node, Reply, Request, ServerError, WireError};
use crate::net::counters::SocketProgress;
use crate::net::error::{ConnFailure, Place};
use crate::time::Millis;

/// An idle socket is pinged after this long, unless its owner asks for a longer time.
pub const IDLE_PING: Duration = Duration::from_secs(5);
/// The longest time without a request to a server of version 0.10, which by default ends a session
/// that has been silent for 36 s.
const MAX_SESSION_SILENCE: Duration = Duration::from_secs(25);
/// How long closing a connection waits for the server to confirm the logout.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(1);
/// The reply limit of the requests that the client makes for itself, such as logins and pings.
pub(crate) const MAX_INTERNAL_REPLY_BYTES: u32 = 64 * 1024;
/// The largest reply that is read and dropped. A larger one would keep the link busy for longer
/// than a new connection takes.
pub(crate) const MAX_SKIPPED_REPLY_BYTES: u32 = 2 << 20;
/// The most requests without a reply that a socket has before further reads are held back. A server
/// of 0.9 queues 256 replies for a connection, and silently drops further ones.
pub(crate) const MAX_IN_FLIGHT: usize = 128;

/// A socket of one client. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SocketId(u64);

/// The I/O that the client asks of its host, which is the driver or the simulator, and the events
/// that it reports.
#[derive(Debug)]
pub(crate) enum ClientOutput {
    /// Connect to `address` within `connect_timeout`. Then write the frame from
    /// [`Client::encode_handshake`], pass the reply to [`Client::handle_handshake`], and call
    /// [`Client::handle_opened`]. Whether or not that succeeds, call [`Client::handle_closed`] once
    /// when the socket is gone.
    Open {
        socket: SocketId,
        address: Arc<str>,
    },
    /// Write this frame after the earlier ones, and report the progress with
    /// [`Client::handle_written`].
    Write {
        socket: SocketId,
        number: u64,
        frame: Outgoing,
    },
    /// Reset the socket, unless it is closed, and drop what is not written.
    Reset {
        socket: SocketId,
    },
    Event(ClientEvent),
    ConnEvent(ConnEvent),
    /// Log that a reply matched no outstanding request and was ignored.
    Stray {
        size: u32,
    },
    /// Log that a node cannot be reached at one of its addresses.
    NodeUnreachable(ConnFailure),
}

/// What to do with the bytes that follow a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyAction {
    /// Read this many bytes, and pass them to [`Client::handle_body`].
    Read(usize),
    /// Read the first `read` bytes and pass them to [`Client::handle_body`], then discard `discard`
    /// more.
    Start {
        read: usize,
        discard: usize,
    },
    Discard(usize),
    /// Read nothing, because the socket is being reset.
    None,
}

/// The settings and resources of a new client.
pub(crate) struct ClientOptions {
    pub conn: ConnId,
    pub cluster: Arc<ClusterPlan>,
    /// The node to log in at, or `None` to try the configured addresses in order.
    pub node: Option<Arc<str>>,
    pub session_cache: SessionCache,
    pub entropy: Entropy,
}

/// The socket that the client logged in on.
#[derive(Clone, Debug)]
struct LoginNode {
    socket: SocketId,
    remote_end: Place,
}

enum ClientPhase {
    Dialling,
    /// Connected to server 0.9, where a request is one frame on the only socket.
    Direct(SocketId),
    /// Connected to server 0.10, where each request is routed to a node.
    Routed(Box<CallRouter>),
    LoggingOut {
        cause: ConnFailure,
        until: Millis,
    },
    /// Waiting for the driver to close the sockets. Until then the kernel may refer to the buffers
    /// of requests, so their failure is not reported yet (I3).
    Closing(ConnFailure),
    Ended,
}

/// The state machine of one connection to an Iggy cluster.
///
/// The loss of any socket ends the client, in both dialects. A server that has restarted may have
/// lost messages, so the feeds must check their positions before they continue.
///
/// The client always ends in the same way: the sockets are reset and closed, every outstanding
/// request fails with [`Failure::Lost`], and [`ClientEvent::ConnDown`] comes last. A session that
/// could not be logged out is kept in [`SessionCache`] for the next client.
pub(crate) struct Client {
    conn: ConnId,
    phase: ClientPhase,
    socket_pool: SocketPool,
}

impl Client {
    /// Creates a client, whose first output opens a socket.
    pub fn new(options: ClientOptions) -> Client {
        let ClientOptions { conn, cluster, node, session_cache, entropy } = options;
        let configured =
            || cluster.addresses.iter().map(|address| address.as_str().into()).collect();
        let mut addresses: VecDeque<_> = node.map_or_else(configured, |node| [node].into());
        let first = addresses.pop_front().unwrap_or_default();
        let mut pool = SocketPool::new(cluster, LoginState::new(session_cache, entropy));
        pool.dial(first, addresses, true);
        Client { conn, phase: ClientPhase::Dialling, socket_pool: pool }
    }

    /// The server's protocol version. Until the client is up, this is only the one that it tries
    /// first.
    pub fn dialect(&self) -> Dialect {
        self.socket_pool.login.dialect()
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.phase, ClientPhase::Ended)
    }

    /// Sends a request, which ends in one [`ClientEvent::Replied`] with this ticket.
    pub fn send_call(
        &mut self,
        now: Millis,
        ticket: Ticket,
        call: Request,
        reply_limit: u32,
        timeout: Duration,
    ) {
        let asks_for_primary = matches!(call, Request::Primary { .. });
        let sent = match &mut self.phase {
            ClientPhase::Direct(socket) => {
                let envelope = self.socket_pool.login.next_request_envelope(call.is_read());
                let recipient = ReplyRecipient::Call(ticket);
                let pending =
                    PendingRequest::new(recipient, Expect::of(&call), reply_limit, timeout)
                        .holdable_if(call.is_read());
                let frame = encode(&call, envelope);
                frame.map(|frame| self.socket_pool.send(*socket, envelope.number, frame, pending))
            }
            // On 0.10 this client routes each request to the primary by itself. Name the current
            // node as the primary, so that the caller keeps using this connection.
            ClientPhase::Routed(calls) if asks_for_primary => {
                let primary = Reply::Primary(node_at(&calls.login_node().remote_end));
                return self.socket_pool.report_call_result(ticket, Ok(primary));
            }
            ClientPhase::Routed(calls) => {
                calls.push(ticket, RoutedCall::new(now, call, reply_limit, timeout));
                Ok(())
            }
            // The caller does not know yet that the connection is ending, and would retry a failed
            // request at once. So the request fails only together with `ConnDown`.
            ClientPhase::LoggingOut { .. } | ClientPhase::Closing(_) => {
                self.socket_pool.lost_calls.insert(ticket);
                return;
            }
            _ => return self.socket_pool.report_call_result(ticket, Err(Failure::Lost)),
        };
        if let Err(error) = sent {
            let why = describe_encode_error(&error);
            self.socket_pool.report_call_result(ticket, Err(Failure::Malformed(why.clone())));
            self.begin_shutdown(now, ConnFailure::Protocol(why));
        }
        self.advance(now);
    }

    /// Sends a query to the node that the client logged in at. The answer is the undecoded body.
    pub fn send_query(&mut self, ticket: Ticket, query: &Query, limit: u32, timeout: Duration) {
        let socket = match &self.phase {
            ClientPhase::Direct(socket) => *socket,
            ClientPhase::Routed(calls) => calls.login_node().socket,
            _ => return self.socket_pool.report_call_result(ticket, Err(Failure::Lost)),
        };
        let envelope = self.socket_pool.login.next_request_envelope(true);
        let pending =
            PendingRequest::new(ReplyRecipient::Query(ticket), Expect::Ping, limit, timeout);
        self.socket_pool.send(socket, envelope.number, query.encode(envelope), pending);
    }

    /// Lets the sockets stay silent for this long before they are pinged.
    pub fn set_idle_ping_interval(&mut self, silence: Duration) {
        self.socket_pool.idle_ping_interval = silence;
    }

    /// See [`crate::shard::event::Output::SkipOversizeReplies`].
    pub fn skip_oversize_replies(&mut self, max_bytes: u32) {
        self.socket_pool.max_skipped_reply_bytes = max_bytes;
    }

    /// Starts or cancels a long poll.
    pub fn handle_long_poll_command(&mut self, now: Millis, command: WaitCommand) {
        match (&mut self.phase, command) {
            (ClientPhase::Routed(calls), command) => {
                calls.handle_long_poll_command(now, command, &mut self.socket_pool)
            }
            (_, WaitCommand::Start(wait)) => {
                self.socket_pool.report_long_poll_result(wait.id, Err(Failure::Lost))
            }
            (_, WaitCommand::Cancel(_)) => {}
        }
    }

    /// Logs out if necessary and closes the sockets, which ends in [`ClientEvent::ConnDown`].
    pub fn close(&mut self, now: Millis) {
        if !matches!(self.phase, ClientPhase::LoggingOut { .. }) {
            self.begin_shutdown(now, ConnFailure::Closed);
            self.advance(now);
        }
    }

    pub fn poll_output(&mut self) -> Option<ClientOutput> {
        self.socket_pool.outputs.pop_front()
    }

    /// The time at which to call [`Client::handle_timeout`]. Any other call to the client may
    /// change it.
    pub fn poll_timeout(&self) -> Option<Millis> {
        let own = match &self.phase {
            ClientPhase::Routed(calls) => calls.poll_timeout(),
            ClientPhase::LoggingOut { until, .. } => Some(*until),
            _ => None,
        };
        own.into_iter().chain(self.socket_pool.poll_timeout()).min()
    }

    pub fn handle_timeout(&mut self, now: Millis) {
        if matches!(self.phase, ClientPhase::LoggingOut { until, .. } if until <= now) {
            self.begin_shutdown(now, ConnFailure::Closed);
        }
        self.socket_pool.handle_timeout(now);
        self.advance(now);
    }

    /// Whether the next [`Client::encode_handshake`] makes the server hash a password. That is
    /// slow, so the caller must first wait until `net::login_pacer` allows another login at that
    /// node. Logging in with a token, or joining an existing session, is cheap.
    pub fn needs_login_pacing(&self, credentials: &Credentials) -> bool {
        matches!(credentials, Credentials::Password { .. })
            && !self.socket_pool.login.can_join_session()
    }

    /// Returns the login request for a socket that has just connected. A host name may resolve to
    /// several addresses, so this can be called several times for one [`SocketId`].
    pub fn encode_handshake(
        &mut self,
        socket: SocketId,
        credentials: &Credentials,
    ) -> Result<Outgoing, ConnFailure> {
        self.socket_pool.encode_handshake(socket, credentials)
    }

    /// Handles a frame that arrives after the login request; see [`parse_handshake_header`].
    /// Returns true if the server has accepted the login, and false if the frame answers something
    /// else. After an error, the host closes the stream.
    pub fn handle_handshake(
        &mut self,
        socket: SocketId,
        header: ServerHeader,
        body: Bytes,
    ) -> Result<bool, ConnFailure> {
        self.socket_pool.handle_handshake(socket, header, body)
    }

    /// Reports that the server has reacted to the login as Iggy 0.8 or 0.7 does. The host closes
    /// the socket, and the client opens another for the login of that `dialect`.
    pub fn handle_old_server(&mut self, socket: SocketId, dialect: Dialect) {
        self.socket_pool.handle_old_server(socket, dialect);
    }

    /// Like [`Client::handle_handshake`], while the client's dialect is a translated one.
    pub fn handle_old_handshake(
        &mut self,
        socket: SocketId,
        head: ReplyHead,
        body: &[u8],
    ) -> Result<bool, ConnFailure> {
        self.socket_pool.handle_old_handshake(socket, head, body)
    }

    /// Like [`Client::handle_header`], for Iggy 0.8. The body goes to [`Client::handle_old_body`].
    pub fn handle_old_head(
        &mut self,
        now: Millis,
        socket: SocketId,
        head: ReplyHead,
    ) -> BodyAction {
        let body = self.socket_pool.handle_old_head(now, socket, head);
        self.advance(now);
        body
    }

    pub fn handle_old_body(&mut self, now: Millis, socket: SocketId, body: Bytes) {
        self.socket_pool.handle_old_body(socket, body);
        self.advance(now);
    }

    pub fn handle_opened(&mut self, now: Millis, socket: SocketId, place: Place) {
        self.socket_pool.handle_opened(now, socket, place);
        self.advance(now);
    }

    /// Reports that the host has begun to write the frame with this number, or with `is_whole` that
    /// it has finished.
    pub fn handle_written(&mut self, now: Millis, socket: SocketId, number: u64, is_whole: bool) {
        self.socket_pool.handle_written(now, socket, number, is_whole);
    }

    pub fn handle_header(
        &mut self,
        now: Millis,
        socket: SocketId,
        header: &HeaderBytes,
    ) -> BodyAction {
        let body = self.socket_pool.handle_header(now, socket, header);
        if matches!(body, BodyAction::None | BodyAction::Discard(_)) {
            self.advance(now);
        }
        body
    }

    /// If the body that comes next answers a poll, returns the byte position of its first record.
    pub fn first_record_position(&self, socket: SocketId) -> Option<usize> {
        self.socket_pool.first_record_position(socket)
    }

    /// Reports that a part of a body has arrived, which restarts the request's timeout.
    pub fn handle_body_progress(&mut self, now: Millis, socket: SocketId) {
        self.socket_pool.handle_body_progress(now, socket);
    }

    pub fn handle_kernel_progress(&mut self, socket: SocketId, progress: SocketProgress) {
        self.socket_pool.handle_kernel_progress(socket, progress);
    }

    pub fn handle_body(&mut self, now: Millis, socket: SocketId, body: Bytes) {
        self.socket_pool.handle_body(socket, body);
        self.advance(now);
    }

    /// Like [`Client::handle_body`], for a poll reply whose checksums the driver has verified while
    /// reading it. The result is attached to the reply, so that the feed need not verify it again.
    pub fn handle_verified_poll_body(
        &mut self,
        now: Millis,
        socket: SocketId,
        body: Bytes,
        scanned: Option<Box<Scanned>>,
    ) {
        let earlier_outputs = self.socket_pool.outputs.len();
        self.handle_body(now, socket, body);
        for output in self.socket_pool.outputs.range_mut(earlier_outputs..) {
            if let ClientOutput::Event(ClientEvent::Replied { result: Ok(_), scan, .. }) = output {
                *scan = scanned;
                return;
            }
        }
    }

    /// Reports that a socket is closed or could not be opened. If the client itself asked for a
    /// reset, `cause` is ignored.
    pub fn handle_closed(&mut self, now: Millis, socket: SocketId, cause: ConnFailure) {
        self.socket_pool.handle_closed(socket, cause);
        self.advance(now);
    }

    /// Handles the pending socket events and sends the calls that have become ready, until nothing
    /// is left to do.
    fn advance(&mut self, now: Millis) {
        loop {
            let outcome = match (self.socket_pool.socket_events.pop_front(), &mut self.phase) {
                (Some(socket_event), _) => self.handle_socket_event(now, socket_event),
                (None, ClientPhase::Routed(calls)) => {
                    match calls.send_ready_calls(now, &mut self.socket_pool) {
                        Ok(()) if self.socket_pool.socket_events.is_empty() => return,
                        outcome => outcome,
                    }
                }
                (None, _) => return self.report_down_if_closed(),
            };
            if let Err(cause) = outcome {
                self.begin_shutdown(now, cause);
            }
        }
    }

    /// Handles one event of a socket. An error ends the client.
    fn handle_socket_event(
        &mut self,
        now: Millis,
        socket_event: SocketEvent,
    ) -> Result<(), ConnFailure> {
        match (socket_event, &mut self.phase) {
            (SocketEvent::Bound { socket, place, server_version }, ClientPhase::Dialling) => {
                self.handle_logged_in(LoginNode { socket, remote_end: place }, server_version);
            }
            (SocketEvent::Bound { socket, .. }, ClientPhase::LoggingOut { .. }) => {
                return log_out(&mut self.socket_pool, socket);
            }
            (SocketEvent::Bound { .. }, _) => {}
            (SocketEvent::DialFailed { address, error }, ClientPhase::Routed(calls)) => {
                calls.handle_dial_failure(now, address, error, &mut self.socket_pool);
            }
            (SocketEvent::DialFailed { error, .. } | SocketEvent::Broken(error), _) => {
                return Err(error);
            }
            (SocketEvent::Answered(reply), _) => return self.handle_reply(now, reply),
            (SocketEvent::Failed(recipient, failure), _) => {
                self.handle_failure(now, recipient, failure)
            }
        }
        Ok(())
    }

    /// Enters the phase for the server's dialect, and reports that the connection is up.
    fn handle_logged_in(&mut self, home: LoginNode, server_version: String) {
        let place = home.remote_end.clone();
        self.socket_pool.login.handle_logged_in();
        self.phase = match self.socket_pool.login.dialect() {
            Dialect::V07 | Dialect::V08 | Dialect::V09 => ClientPhase::Direct(home.socket),
            Dialect::V010 => ClientPhase::Routed(Box::new(CallRouter::new(home))),
        };
        let is_v010 = matches!(self.phase, ClientPhase::Routed(_));
        let capabilities = Capabilities {
            can_wait: is_v010,
            limits_bytes: is_v010,
            polls_primaries: is_v010,
            can_stage: self.can_stage(),
            max_poll_messages: self.dialect().is_translated().then_some(MAX_POLL_MESSAGES),
        };
        let capable = ConnEvent::Capable(self.conn, capabilities);
        self.socket_pool.outputs.push_back(ClientOutput::ConnEvent(capable));
        let up = ClientEvent::ConnUp { conn: self.conn, server_version, place };
        self.socket_pool.outputs.push_back(ClientOutput::Event(up));
    }

    /// Passes a complete reply to whoever waits for it. An error ends the client.
    fn handle_reply(&mut self, now: Millis, reply: RawReply) -> Result<(), ConnFailure> {
        let status = reply.header.status;
        match (&reply.recipient, &mut self.phase) {
            (&ReplyRecipient::Query(ticket), _) => {
                let result = match status {
                    0 => Ok(Reply::QueryBody(reply.body)),
                    code => Err(Failure::Refused(code)),
                };
                self.socket_pool.report_call_result(ticket, result);
                Ok(())
            }
            (_, ClientPhase::Routed(calls)) => {
                calls.handle_answer(now, reply, &mut self.socket_pool)
            }
            (_, ClientPhase::Direct(_)) => deliver_v09_reply(&mut self.socket_pool, reply),
            (ReplyRecipient::Logout, _) => {
                if status == 0 || (ServerError { code: status }).is_unauthenticated() {
                    self.socket_pool.login.forget_session();
                }
                Err(ConnFailure::Closed)
            }
            _ => Ok(()),
        }
    }

    /// Handles a request that has timed out, or whose reply is too large.
    fn handle_failure(&mut self, now: Millis, recipient: ReplyRecipient, failure: Failure) {
        let pool = &mut self.socket_pool;
        match (recipient, &mut self.phase) {
            (ReplyRecipient::Query(ticket), _)
            | (ReplyRecipient::Call(ticket), ClientPhase::Direct(_)) => {
                pool.report_call_result(ticket, Err(failure))
            }
            (recipient, ClientPhase::Routed(calls)) => {
                calls.handle_failure(now, recipient, failure, pool)
            }
            // The client is ending, and will report this call as lost when it has ended.
            (ReplyRecipient::Call(ticket), _) => _ = pool.lost_calls.insert(ticket),
            _ => {}
        }
    }

    /// Starts to shut the client down: it logs out if it can, and otherwise closes the sockets. If
    /// it is already ending, the earlier cause is kept.
    fn begin_shutdown(&mut self, now: Millis, cause: ConnFailure) {
        let is_dialling = match std::mem::replace(&mut self.phase, ClientPhase::Ended) {
            ClientPhase::Ended => return,
            ClientPhase::LoggingOut { cause, .. } | ClientPhase::Closing(cause) => {
                return self.close_sockets(cause);
            }
            ClientPhase::Routed(calls) => {
                calls.fail_all_as_lost(&mut self.socket_pool);
                false
            }
            ClientPhase::Direct(_) => false,
            ClientPhase::Dialling => cause == ConnFailure::Closed,
        };
        // After a fault the server is unlikely to answer a logout, and the next connection will
        // reuse the session.
        let can_log_out =
            !cause.is_unintended_close() || matches!(cause, ConnFailure::UntestedServer { .. });
        if !can_log_out || !self.socket_pool.login.may_have_session() {
            return self.close_sockets(cause);
        }
        self.phase = ClientPhase::LoggingOut { cause, until: now + LOGOUT_TIMEOUT };
        if is_dialling {
            return;
        }
        match self.socket_pool.reset_all_but_one_idle() {
            Some(socket) => log_out(&mut self.socket_pool, socket)
                .unwrap_or_else(|cause| self.begin_shutdown(now, cause)),
            None => {
                let address = self.socket_pool.last_accepting_address.clone().unwrap_or_default();
                self.socket_pool.dial(address, VecDeque::new(), false);
            }
        }
    }

    fn close_sockets(&mut self, cause: ConnFailure) {
        self.socket_pool.reset_all_but(None);
        self.phase = ClientPhase::Closing(cause);
    }

    /// Once the sockets are closed, fails the outstanding requests and reports the end.
    fn report_down_if_closed(&mut self) {
        let ClientPhase::Closing(cause) = &self.phase else { return };
        if !self.socket_pool.is_closed() {
            return;
        }
        let down = ClientEvent::ConnDown { conn: self.conn, cause: cause.clone() };
        for ticket in std::mem::take(&mut self.socket_pool.lost_calls) {
            self.socket_pool.report_call_result(ticket, Err(Failure::Lost));
        }
        self.socket_pool.outputs.push_back(ClientOutput::Event(down));
        self.socket_pool.login.cache_session_for_reuse();
        self.phase = ClientPhase::Ended;
    }
}

/// Reads the header of a frame that follows a handshake at `address`, and the length of its body.
pub(crate) fn parse_handshake_header(
    address: &str,
    header: &HeaderBytes,
) -> Result<(ServerHeader, usize), ConnFailure> {
    let violation = |why: String| ConnFailure::Protocol(format!("{address}: {why}"));
    match ServerHeader::of(header).map_err(|error| violation(error.to_string()))? {
        ServerHeader::Reply(reply) if reply.size > MAX_INTERNAL_REPLY_BYTES => {
            Err(violation(format!("login reply of {} bytes", reply.size)))
        }
        header @ ServerHeader::Reply(reply) => Ok((header, reply.size as usize - HEADER_LEN)),
        eviction => Ok((eviction, 0)),
    }
}

/// Decodes a reply of 0.9 and reports it.
fn deliver_v09_reply(pool: &mut SocketPool, answer: RawReply) -> Result<(), ConnFailure> {
    let ReplyRecipient::Call(ticket) = answer.recipient else { return Ok(()) };
    match answer.expected_reply.decode(None, &answer.header, answer.body) {
        Ok(result) => {
            pool.report_call_result(ticket, result.map_err(|error| Failure::Refused(error.code)))
        }
        Err(error) => {
            let why = describe_malformed_reply(answer.expected_reply, answer.header.request, error);
            pool.report_call_result(ticket, Err(Failure::Malformed(why.clone())));
            return Err(ConnFailure::Protocol(why));
        }
    }
    Ok(())
}

/// Sends the logout of a 0.10 session. Returns an error if there is no session to end, so that the
/// client closes at once.
fn log_out(pool: &mut SocketPool, socket: SocketId) -> Result<(), ConnFailure> {
    if !pool.login.may_have_session() {
        return Err(ConnFailure::Closed);
    }
    let envelope = pool.login.next_request_envelope(false);
    let frame =
        v010::encode_logout(Stamps { stamp: pool.login.new_request_nonce(), ..envelope.into() });
    let pending = PendingRequest::new(
        ReplyRecipient::Logout,
        Expect::LoggedOut,
        MAX_INTERNAL_REPLY_BYTES,
        LOGOUT_TIMEOUT,
    );
    pool.send(socket, envelope.number, frame.map_err(|_| ConnFailure::Closed)?, pending);
    Ok(())
}

fn describe_encode_error(error: &WireError) -> String {
    format!("request cannot be encoded: {error}")
}

fn describe_malformed_reply(expect: Expect, number: u64, error: WireError) -> String {
    MalformedReply { number, what: expect.name(), error }.to_string()
}

/// Describes the server at `place` as a node of the cluster.
fn node_at(place: &Place) -> Node {
    let (ip, port) = place.peer.rsplit_once(':').unwrap_or_default();
    let ip = ip.to_owned();
    let tcp_port = port.parse().unwrap_or(0);
    Node { name: place.address.to_string(), ip, tcp_port, leader: false, healthy: true }
}
