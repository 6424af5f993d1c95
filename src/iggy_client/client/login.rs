//! Logs in, finds out which protocol version (*dialect*) the server speaks, and numbers the
//! requests.
//!
//! On server 0.9, a session ends with its socket. On 0.10 it outlives its sockets: the client
//! chooses an id and a secret and logs in once. It then *binds* each further socket to the session
//! by presenting both.
//!
//! Iggy 0.8 is recognized by its reply to a newer login, and then gets its own on a new socket.
//! That is repeated for each connection, because a newer server never answers the old login.
//!
//! The numbers of reads have the top bit set, and those of writes do not. Both count up from a
//! random start, so that a reply meant for another client matches no request.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use zeroize::Zeroizing;

use crate::config;
use crate::iggy_wire::decode::decode_login;
use crate::iggy_wire::dialect::{Dialect, Protocol};
use crate::iggy_wire::encode::{Credentials, Envelope, Outgoing, encode_login};
use crate::iggy_wire::error::{eviction_is_final, eviction_words};
use crate::iggy_wire::frame::{EvictionHeader, ReplyHeader};
use crate::iggy_wire::v08::login::Step;
use crate::iggy_wire::v08::{self, ReplyHead};
use crate::iggy_wire::v010::{self, BindSecret, Stamps};
use crate::iggy_wire::{ServerError, WireError};
use crate::net::error::ConnFailure;

const READ_REQUEST_NUMBER_BIT: u64 = 1 << 63;
/// The reason code with which a server rejects a login in a protocol version that it does not
/// speak.
const EVICTION_UNKNOWN_PROTOCOL: u8 = 14;
/// The reason codes which mean that a client id has no session and cannot get one, so that a new id
/// is needed.
const EVICTIONS_NEEDING_NEW_ID: [u8; 3] = [1, 7, 12];

/// Fills a buffer with random bytes that nobody can predict.
pub(crate) type Entropy = Box<dyn FnMut(&mut [u8])>;

/// What the connections to one cluster on one thread remember across reconnects. Clones share the
/// same state.
#[derive(Clone, Default)]
pub(crate) struct SessionCache(Rc<RefCell<CachedSessions>>);

#[derive(Default)]
struct CachedSessions {
    /// The protocol version to try first at the next login.
    protocol_to_try_first: Dialect,
    /// That of the latest login that has succeeded.
    server_dialect: Option<Dialect>,
    /// Sessions that were not logged out. A new client takes one over, and an ending client adds at
    /// most one.
    orphaned_sessions: Vec<SessionIdentity>,
}

#[derive(Clone)]
struct SessionIdentity {
    client_id: u128,
    secret: Zeroizing<BindSecret>,
    /// The random number that identifies the login request. A repeated login has the same number,
    /// so that the server recognizes it.
    login_nonce: u128,
    /// The session id from the server, or 0 until a login has been answered.
    session_id: u64,
    /// A login was written, so the server may have a session.
    was_login_sent: bool,
    /// The newest metadata operation that this client has seen committed. A node lets a further
    /// socket join the session only when it has applied that operation.
    last_seen_metadata_commit: u64,
    next_write_number: u64,
    next_read_number: u64,
}

/// What the answer to a handshake means.
pub(super) enum HandshakeResult {
    /// The server, which has this version, has accepted the handshake.
    Accepted(String),
    /// Another handshake may succeed at the same server.
    Repeat,
    Refused(ConnFailure),
}

pub(super) struct LoginState {
    session_cache: SessionCache,
    entropy: Entropy,
    dialect: Dialect,
    identity: SessionIdentity,
}

impl SessionCache {
    /// Whether the cluster's sessions outlive their sockets.
    pub fn needs_logout(&self) -> bool {
        self.0.borrow().protocol_to_try_first == Dialect::V010
    }

    /// The server's release, as of the latest login.
    pub fn server_dialect(&self) -> Option<Dialect> {
        self.0.borrow().server_dialect
    }

    /// The number of sessions that lost connections have left on the server. To log one out, create
    /// a client and close it at once.
    pub fn orphaned_session_count(&self) -> usize {
        self.0.borrow().orphaned_sessions.len()
    }
}

impl SessionIdentity {
    fn new(entropy: &mut Entropy) -> SessionIdentity {
        let start = (u64::from_le_bytes(random(entropy)) >> 3).max(1 << 32);
        SessionIdentity {
            // Set the top bit, because servers use the ids below 2^64 for themselves.
            client_id: u128::from_le_bytes(random(entropy)) | 1 << 127,
            secret: Zeroizing::new(random(entropy)),
            login_nonce: u128::from_le_bytes(random(entropy)) | 1,
            session_id: 0,
            was_login_sent: false,
            last_seen_metadata_commit: 0,
            next_write_number: start,
            next_read_number: READ_REQUEST_NUMBER_BIT | start,
        }
    }
}

impl LoginState {
    pub fn new(session_cache: SessionCache, mut entropy: Entropy) -> LoginState {
        let (dialect, left) = {
            let mut remembered = session_cache.0.borrow_mut();
            (remembered.protocol_to_try_first, remembered.orphaned_sessions.pop())
        };
        let identity = left.unwrap_or_else(|| SessionIdentity::new(&mut entropy));
        LoginState { session_cache, entropy, dialect, identity }
    }

    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Whether the server may hold a session that closing the sockets does not end.
    pub fn may_have_session(&self) -> bool {
        self.dialect == Dialect::V010 && self.identity.was_login_sent
    }

    /// Whether the next handshake joins the socket to the existing session instead of logging in.
    pub fn can_join_session(&self) -> bool {
        self.dialect == Dialect::V010 && self.identity.session_id != 0
    }

    /// Returns the header fields for the next request: the client id, the session and a new request
    /// number.
    pub fn next_request_envelope(&mut self, is_read: bool) -> Envelope {
        let identity = &mut self.identity;
        let next =
            if is_read { &mut identity.next_read_number } else { &mut identity.next_write_number };
        let number = std::mem::replace(next, *next + 1);
        Envelope { client: identity.client_id, session: identity.session_id, number }
    }

    /// Returns a new random number (a *stamp*), which server 0.10 requires to identify a logout and
    /// a change of metadata.
    pub fn new_request_nonce(&mut self) -> u128 {
        u128::from_le_bytes(random(&mut self.entropy)) | 1
    }

    /// Returns the request number and the bytes of the first request on a socket: a login, whose
    /// number is 0, or a *bind*, which joins the socket to the existing session.
    pub fn encode_handshake(
        &mut self,
        credentials: &config::Credentials,
    ) -> Result<(u64, Outgoing), WireError> {
        let credentials = match credentials {
            config::Credentials::Password { username, password } => {
                Credentials::Password { username: username.clone(), password: password.clone() }
            }
            config::Credentials::Token(token) => Credentials::Token(token.clone()),
        };
        if self.dialect.is_translated() {
            return Ok((0, v08::login::encode(&credentials, self.dialect)?));
        }
        if self.dialect == Dialect::V09 {
            self.forget_session();
            return Ok((0, encode_login(&credentials, self.identity.client_id)?));
        }
        if self.can_join_session() {
            let envelope = self.next_request_envelope(true);
            let commit = self.identity.last_seen_metadata_commit;
            let bind = v010::encode_bind(&self.identity.secret, commit, envelope)?;
            return Ok((envelope.number, bind));
        }
        let SessionIdentity { client_id: client, secret, login_nonce: stamp, .. } = &self.identity;
        let envelope = Envelope { client: *client, session: 0, number: 0 };
        let stamps = Stamps { stamp: *stamp, ..envelope.into() };
        let login = v010::encode_login(&credentials, secret, stamps)?;
        self.identity.was_login_sent = true;
        Ok((0, login))
    }

    /// Forgets the session after a handshake went unanswered, so that the next one is a login. A
    /// request to join the old session would never be answered by server 0.9. Nor would a replaced
    /// cluster answer it, because that waits for the last metadata operation that we saw in the old
    /// one.
    pub fn handle_handshake_timeout(&mut self) {
        if self.identity.session_id != 0 {
            self.forget_session();
        }
    }

    /// Records the newest committed metadata operation, which the reply to a login or to a change
    /// of metadata names.
    pub fn record_metadata_commit(&mut self, reply: &ReplyHeader) {
        self.identity.last_seen_metadata_commit =
            self.identity.last_seen_metadata_commit.max(reply.commit);
    }

    pub fn handle_login(
        &mut self,
        header: &ReplyHeader,
        body: Bytes,
        address: &str,
    ) -> Result<HandshakeResult, WireError> {
        let address = address.to_owned();
        Ok(match decode_login(header, body)? {
            Ok(login) => {
                self.identity.session_id = login.session;
                self.record_metadata_commit(header);
                HandshakeResult::Accepted(login.server_version)
            }
            Err(Some(error)) if error.is_unknown_outcome() || error.is_not_accepted() => {
                let why = format!("login not possible now: {error}");
                HandshakeResult::Refused(ConnFailure::Dial { address, why })
            }
            Err(error) => {
                self.forget_session();
                let why = error.map_or_else(|| "empty reply".into(), |error| error.to_string());
                HandshakeResult::Refused(ConnFailure::Login { address, why })
            }
        })
    }

    pub fn handle_join_session_reply(
        &mut self,
        header: &ReplyHeader,
        body: &[u8],
        address: &str,
        may_log_in: bool,
    ) -> Result<HandshakeResult, WireError> {
        let error = match header.status {
            0 => match v010::reply::bound(body)? {
                (session, version) if session == self.identity.session_id => {
                    return Ok(HandshakeResult::Accepted(version));
                }
                _ => ServerError { code: ServerError::OTHER_SESSION },
            },
            code => ServerError { code },
        };
        if may_log_in {
            self.forget_session();
            return Ok(HandshakeResult::Repeat);
        }
        let why = match error.is_unauthenticated() {
            true => "it does not know the session, so it may belong to another cluster".to_owned(),
            false => format!(
                "it refused the session with {error}, so it may lag or belong to another cluster"
            ),
        };
        Ok(HandshakeResult::Refused(ConnFailure::Dial { address: address.to_owned(), why }))
    }

    /// Handles a handshake that the server has rejected with an eviction, which is its message for
    /// ending a session.
    pub fn handle_eviction(&mut self, eviction: &EvictionHeader, address: &str) -> HandshakeResult {
        let EvictionHeader { reason, oldest_protocol, newest_protocol, .. } = *eviction;
        let is_spent = self.dialect == Dialect::V010 && EVICTIONS_NEEDING_NEW_ID.contains(&reason);
        if !is_spent && !eviction_is_final(reason) {
            return HandshakeResult::Refused(ConnFailure::Evicted(reason));
        }
        self.forget_session();
        if is_spent {
            return HandshakeResult::Repeat;
        }
        if reason != EVICTION_UNKNOWN_PROTOCOL {
            let address = address.to_owned();
            let why = eviction_words(reason).to_owned();
            return HandshakeResult::Refused(ConnFailure::Login { address, why });
        }
        let oldest = Protocol(oldest_protocol);
        let newest = Protocol(newest_protocol);
        let Some(other) =
            Dialect::within(oldest, newest).filter(|dialect| *dialect != self.dialect)
        else {
            return HandshakeResult::Refused(ConnFailure::unknown_protocol(
                address, oldest, newest,
            ));
        };
        self.dialect = other;
        *self.session_cache.0.borrow_mut() =
            CachedSessions { protocol_to_try_first: other, ..CachedSessions::default() };
        HandshakeResult::Repeat
    }

    /// Makes the next handshake that of Iggy 0.8 or 0.7.
    pub fn try_old_dialect(&mut self, dialect: Dialect) {
        self.forget_session();
        self.dialect = dialect;
        self.session_cache.0.take();
    }

    /// Returns to the newer login after an old one has failed, since another server may be next.
    pub fn leave_old_dialect(&mut self) {
        if self.dialect.is_translated() {
            self.dialect = Dialect::default();
        }
    }

    /// Handles the `nth` reply to an old handshake. Returns `None` if another one is to come.
    pub fn handle_old_reply(
        &mut self,
        nth: usize,
        head: ReplyHead,
        body: &[u8],
        address: &str,
    ) -> Option<Result<HandshakeResult, WireError>> {
        let address = address.to_owned();
        let refusal = match v08::login::steps(self.dialect).nth(nth)? {
            _ if head.is_stopping() => ConnFailure::Dial { address, why: "it is stopping".into() },
            Step::Ping => return None,
            Step::Login if head.status != 0 => {
                ConnFailure::Login { address, why: v08::login::describe_refusal(head.status) }
            }
            Step::Login if self.dialect == Dialect::V07 => return None,
            // Only a user with `read_servers` could learn the exact version.
            Step::Login => return Some(Ok(HandshakeResult::Accepted("0.8.x".to_owned()))),
            Step::Statistics => return Some(self.handle_old_version(head, body, address)),
        };
        Some(Ok(HandshakeResult::Refused(refusal)))
    }

    /// Handles the statistics of a server that may be Iggy 0.7. Nothing else tells it from 0.6,
    /// whose messages would be misread.
    fn handle_old_version(
        &mut self,
        head: ReplyHead,
        statistics: &[u8],
        address: String,
    ) -> Result<HandshakeResult, WireError> {
        if head.status != 0 {
            let why = format!(
                "it is Iggy 0.7 or older, and does not tell its version: {}; grant the user \
                 read_servers, because Iggy 0.6 cannot be read",
                ServerError { code: head.status }
            );
            return Ok(HandshakeResult::Refused(ConnFailure::Login { address, why }));
        }
        let version = v08::login::server_version(statistics)?;
        let Some(dialect) = Dialect::of_old_server(&version) else {
            let versions = format!(
                "of Iggy {version}, whose messages have another layout; the oldest server that \
                 can be read is Iggy 0.7"
            );
            let refusal = ConnFailure::UnknownProtocol { address, versions };
            return Ok(HandshakeResult::Refused(refusal));
        };
        self.dialect = dialect;
        Ok(HandshakeResult::Accepted(version))
    }

    /// Records the server's release for the connection's owner.
    pub fn handle_logged_in(&self) {
        self.session_cache.0.borrow_mut().server_dialect = Some(self.dialect);
    }

    /// Forgets the session. The next handshake logs in under a new id.
    pub fn forget_session(&mut self) {
        self.identity = SessionIdentity::new(&mut self.entropy);
    }

    /// Passes a session that was not logged out on to the next client, because this one has ended.
    pub fn cache_session_for_reuse(&mut self) {
        let mut remembered = self.session_cache.0.borrow_mut();
        if self.may_have_session() && remembered.protocol_to_try_first == self.dialect {
            remembered.orphaned_sessions.push(self.identity.clone());
        }
    }
}

fn random<const N: usize>(entropy: &mut Entropy) -> [u8; N] {
    let mut bytes = [0; N];
    entropy(&mut bytes);
    bytes
}
