//! Handles logins and logouts, and recognizes a repeated metadata request by its request number.
//!
//! A client id has at most one session. A second login with the same id takes the session over, and
//! the first connection finds out at its next metadata request. Passwords and tokens are only
//! compared, and never shown.

use std::collections::VecDeque;

use iggy_binary_protocol::requests::system::AttachConsumerSessionRequest;
use iggy_binary_protocol::requests::users::{LoginRegisterRequest, LoginRegisterWithPatRequest};
use iggy_binary_protocol::{
    ClientVersionInfo, EvictionReason, WireDecode, WireEncode, WireName, is_protocol_compatible,
};

use super::answer::{Answer, Call, INVALID_COMMAND, local_status};
use super::core::Core;
use super::frame::{Frame, RequestHead};
use super::nodes::NOT_ACCEPTED;

/// Replies of metadata operations kept per session, to answer a repeated number.
const CACHED_REPLIES: usize = 5;

/// One connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub node: usize,
    pub peer: String,
    /// `None` until the login.
    pub bound: Option<Bound>,
    /// On 0.9, the connection whose group memberships this one uses.
    pub parent: Option<u64>,
}

/// Who a connection is logged in as.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    pub client: u128,
    pub session: u64,
    pub user: u32,
}

/// A client id's session and the replies it may ask for again.
#[derive(Debug)]
pub(super) struct Session {
    connection: u64,
    replies: Replies,
}

/// The latest replies to a session's metadata operations, by request number and stamp.
#[derive(Debug, Default)]
pub(super) struct Replies {
    watermark: u64,
    cached: VecDeque<(u64, u128, Frame)>,
}

impl Replies {
    /// The answer to a number that is cached: silence if another request had it.
    pub(super) fn repeat(&self, head: &RequestHead) -> Option<Answer> {
        let (_, stamp, frame) = self.cached.iter().find(|(number, ..)| *number == head.request)?;
        let reused = head.checksum != 0 && *stamp != head.checksum;
        Some(if reused { Answer::Silence } else { Answer::Again(frame.clone()) })
    }

    pub(super) fn is_too_old(&self, head: &RequestHead) -> bool {
        head.request <= self.watermark
    }

    pub(super) fn record(&mut self, head: &RequestHead, frame: Frame) {
        self.watermark = head.request;
        self.cached.push_back((head.request, head.checksum, frame));
        if self.cached.len() > CACHED_REPLIES {
            self.cached.pop_front();
        }
    }
}

impl Core {
    /// Metadata operations are numbered by the session: a repeated number is answered from the
    /// cache, a forgotten one is refused.
    pub(super) fn metadata_in_session(&mut self, call: &Call, body: &[u8]) -> Answer {
        let Some(bound) = self.bound(call.connection) else { return Answer::Silence };
        let Some(session) = self.sessions.get(&bound.client) else {
            return Answer::Evict(EvictionReason::NoSession);
        };
        if session.connection != call.connection {
            return Answer::Evict(EvictionReason::SessionTooLow);
        }
        if let Some(answer) = session.replies.repeat(&call.head) {
            return answer;
        }
        if session.replies.is_too_old(&call.head) {
            return self.rejection(call.head.operation, 59);
        }
        let (answer, committed) = self.at_leader(call, |core| core.metadata(call, body));
        if let (Some(session), Some(frame)) = (self.sessions.get_mut(&bound.client), committed) {
            session.replies.record(&call.head, frame);
        }
        answer
    }

    /// Applies a metadata operation if the connection's node leads. A committed reply is also
    /// returned as a frame, for the session's cache.
    pub(super) fn at_leader(
        &mut self,
        call: &Call,
        apply: impl FnOnce(&mut Core) -> Answer,
    ) -> (Answer, Option<Frame>) {
        if !self.nodes.is_leader(self.node_of(call.connection)) {
            return (self.rejection(call.head.operation, NOT_ACCEPTED), None);
        }
        let answer = apply(self);
        let committed = matches!(answer, Answer::Committed { .. });
        let frame = self.frame(call, answer);
        (frame.clone().map_or(Answer::Silence, Answer::Again), frame.filter(|_| committed))
    }

    pub(super) fn login(&mut self, call: &Call, body: &[u8]) -> Answer {
        if let Some(bound) = self.bound(call.connection) {
            return Answer::LoggedIn(bound);
        }
        let Ok((version, _)) = ClientVersionInfo::decode(body) else {
            return Answer::Evict(EvictionReason::MalformedLogin);
        };
        if !is_protocol_compatible(version.protocol_version) {
            return Answer::Evict(EvictionReason::IncompatibleProtocol);
        }
        let user = match self.authenticate(body, call.now) {
            Ok(user) => user,
            Err(reason) => return Answer::Evict(reason),
        };
        self.commit += 1;
        let bound = Bound { client: call.head.client, session: self.commit, user };
        let fresh = Session { connection: call.connection, replies: Replies::default() };
        self.sessions.insert(bound.client, fresh);
        if let Some(connection) = self.connections.get_mut(&call.connection) {
            connection.bound = Some(bound);
        }
        Answer::LoggedIn(bound)
    }

    /// The password form is tried first, then the token form, as the server does. Secrets are
    /// compared by encoding what would have been right.
    pub(super) fn authenticate(&mut self, body: &[u8], now: u64) -> Result<u32, EvictionReason> {
        let password = LoginRegisterRequest::decode(body).ok();
        if let Some((request, _)) = password.filter(|(_, used)| *used == body.len()) {
            self.has_hashed = true;
            let right = |(name, secret): &(String, String)| {
                let password = secret.clone().into();
                name == request.username.as_str()
                    && LoginRegisterRequest { password, ..request.clone() }.to_bytes() == body
            };
            let user = self.settings.users.iter().position(right);
            let user = user.and_then(|user| u32::try_from(user).ok());
            return user.ok_or(EvictionReason::InvalidCredentials);
        }
        let token = LoginRegisterWithPatRequest::decode(body).ok();
        let (request, _) =
            token.filter(|(_, used)| *used == body.len()).ok_or(EvictionReason::MalformedLogin)?;
        let right = |(_, _, (secret, expiry)): (u32, &WireName, &(String, u64))| {
            let token = secret.clone().into();
            *expiry > now
                && LoginRegisterWithPatRequest { token, ..request.clone() }.to_bytes() == body
        };
        self.tokens.iter().any(right).then_some(0).ok_or(EvictionReason::InvalidToken)
    }

    pub(super) fn bound(&self, connection: u64) -> Option<Bound> {
        self.connections.get(&connection)?.bound
    }

    /// The reply shows the session that ends, and the commit that ends it.
    pub(super) fn logout(&mut self, call: &Call) -> Answer {
        self.commit += 1;
        let frame = self.frame(call, local_status(0));
        self.end_session(call.connection);
        frame.map_or(Answer::Silence, Answer::Again)
    }

    /// Detaches the connection from its session. On 0.9 that ends the session, as a commit of its
    /// own.
    pub(super) fn unbind(&mut self, connection: u64) {
        if !self.speaks_0_10() {
            self.commit += u64::from(self.end_session(connection));
        } else if let Some(found) = self.connections.get_mut(&connection) {
            found.bound = None;
            self.v0_10.disconnect(connection);
        }
    }

    /// Ends the connection's session. On 0.10 a stale client loses only the connection's binding.
    pub(super) fn evict(&mut self, connection: u64, reason: EvictionReason) {
        if let Some(bound) =
            self.bound(connection).filter(|_| reason != EvictionReason::StaleClient)
        {
            self.close_session(bound.client);
        }
        self.unbind(connection);
    }

    /// The id under which a connection joins groups: its own on 0.9, its session's on 0.10.
    pub(super) fn member(&self, connection: u64) -> u64 {
        match self.speaks_0_10() {
            true => self.bound(connection).map_or(0, |bound| bound.session),
            false => connection,
        }
    }

    /// Lets the connection use the memberships of another session of its user.
    pub(super) fn share_memberships(&mut self, call: &Call, body: &[u8]) -> Result<(), u32> {
        let asked = AttachConsumerSessionRequest::decode_from(body).map_err(|_| INVALID_COMMAND)?;
        let user = self.bound(call.connection).map(|bound| bound.user);
        let is_it = |it: Bound| it.session == asked.session && Some(it.user) == user;
        let parent = self.sessions.get(&asked.client_id).map(|session| session.connection);
        let parent = parent.filter(|it| self.bound(*it).is_some_and(is_it)).ok_or(NOT_ACCEPTED)?;
        self.connections.entry(call.connection).and_modify(|it| it.parent = Some(parent));
        Ok(())
    }

    pub(super) fn leave_groups(&mut self, member: u64) {
        for group in self.topics_mut().flat_map(|topic| topic.groups.values_mut()) {
            group.leave(member);
        }
    }

    /// Ends the session and its group memberships; false if there is none.
    fn end_session(&mut self, connection: u64) -> bool {
        let bound = self.connections.get_mut(&connection).and_then(|c| c.bound.take());
        let Some(bound) = bound else { return false };
        if self.sessions.get(&bound.client).is_some_and(|s| s.connection == connection) {
            self.sessions.remove(&bound.client);
        }
        self.leave_groups(connection);
        true
    }
}

#[cfg(test)]
mod tests {
    use iggy_binary_protocol::requests::streams::CreateStreamRequest;
    use iggy_binary_protocol::{Operation, WireEncode, WireOptions, result_code};

    use super::super::core::{Core, Delivery, Effect, Inbound, ServerOptions};
    use super::super::testing::{Seen, head, login_body, name, seen};

    const EVICTED: u8 = 13;

    struct Bench {
        core: Core,
        connection: u64,
    }

    impl Bench {
        fn logged_in() -> Bench {
            let mut core = Core::new(ServerOptions::default());
            let connection = core.connect("peer".to_owned());
            let mut bench = Bench { core, connection };
            let reply = bench.ask(connection, Operation::Register, 0, 0, &login_body());
            assert_eq!(reply.map(|reply| (reply.command, reply.status)), Some((8, 0)));
            bench
        }

        fn ask(
            &mut self,
            connection: u64,
            operation: Operation,
            code: u32,
            request: u64,
            body: &[u8],
        ) -> Option<Seen> {
            let inbound = Inbound::decode(head(9, operation, code, request), body.to_vec());
            match self.core.handle(connection, inbound, 1).as_slice() {
                [] => None,
                [Effect::Reply(frame, Delivery::Now)] => Some(seen(&frame.to_vec())),
                other => panic!("one reply or none, got {other:?}"),
            }
        }

        fn create(&mut self, connection: u64, request: u64, stream: &str) -> Option<Seen> {
            let body = CreateStreamRequest { name: name(stream), options: WireOptions::empty() };
            self.ask(connection, Operation::CreateStream, 0, request, &body.to_bytes())
        }
    }

    #[test]
    fn repeated_number_gets_the_first_answer_again() {
        let mut bench = Bench::logged_in();
        let connection = bench.connection;
        let first = bench.create(connection, 7, "a");
        assert_eq!(bench.create(connection, 7, "other"), first);
        assert_eq!(bench.core.streams.count(), 1);
        for number in 8..13 {
            bench.create(connection, number, &format!("stream {number}"));
        }
        let forgotten = bench.create(connection, 7, "a").expect("a reply");
        assert_eq!(result_code(&forgotten.body), Some(59));
    }

    #[test]
    fn second_login_of_a_client_takes_the_session_over() {
        let mut bench = Bench::logged_in();
        let (first, second) = (bench.connection, bench.core.connect("other".to_owned()));
        bench.ask(second, Operation::Register, 0, 0, &login_body());
        let late = bench.create(first, 1, "a").expect("a reply");
        assert_eq!((late.command, late.reason), (EVICTED, 7));
        let reads = bench.ask(first, Operation::NonReplicated, 201, 2, &[]).expect("a reply");
        assert_eq!((reads.command, reads.status), (8, 0));
        let owner = bench.create(second, 1, "a").expect("a reply");
        assert_eq!(result_code(&owner.body), Some(0));
        bench.core.disconnect(first);
        let owner = bench.create(second, 2, "b").expect("a reply");
        assert_eq!(result_code(&owner.body), Some(0));
    }

    #[test]
    fn login_on_a_bound_connection_repeats_the_identity() {
        let mut bench = Bench::logged_in();
        let connection = bench.connection;
        let again = bench.ask(connection, Operation::Register, 0, 0, &login_body());
        let again = again.expect("a reply");
        assert_eq!(again.body[8..16], 1u64.to_le_bytes());
    }

    #[test]
    fn strangers_get_what_a_server_gives_them() {
        let mut bench = Bench::logged_in();
        let stranger = bench.core.connect("stranger".to_owned());
        let ping = bench.ask(stranger, Operation::NonReplicated, 1, 1, &[]).expect("a reply");
        assert_eq!((ping.command, ping.status), (8, 0));
        let read = bench.ask(stranger, Operation::NonReplicated, 201, 1, &[]).expect("a reply");
        assert_eq!(read.status, 40);
        let write = bench.create(stranger, 1, "a").expect("a reply");
        assert_eq!((write.command, write.reason), (EVICTED, 1));
        assert_eq!(bench.ask(stranger, Operation::NonReplicated, 1, 0, &[]), None);
        let internal = Operation::TruncatePartition;
        let internal = bench.ask(stranger, internal, 0, 1, &[]).expect("a reply");
        assert_eq!((internal.command, internal.reason), (EVICTED, 4));
        let malformed = bench.ask(stranger, Operation::Register, 0, 0, &[1, 2]).expect("a reply");
        assert_eq!((malformed.command, malformed.reason), (EVICTED, 15));
    }

    #[test]
    fn a_wrong_stamp_is_refused() {
        let mut bench = Bench::logged_in();
        let mut stamped = head(9, Operation::NonReplicated, 201, 1);
        stamped.checksum = 1;
        let effects = bench.core.handle(bench.connection, Inbound::decode(stamped, vec![]), 1);
        let [Effect::Reply(frame, _)] = effects.as_slice() else { panic!("{effects:?}") };
        assert_eq!(seen(&frame.to_vec()).status, 4);
    }
}
