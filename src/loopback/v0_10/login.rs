//! Starts and ends sessions on a 0.10 server. A login creates a session, and a bind attaches a
//! connection to an existing one. A session ends with a logout, or when its lease expires. The
//! bodies of the two requests are:
//!
//! ```text
//! login  version | secret[32] | credentials as in 0.9
//! bind   version | client u128 | session u64 | metadata watermark u64 | secret[32]
//! ```

use bytes::Buf;
use iggy_binary_protocol::{ClientVersionInfo, EvictionReason, WireEncode};

use super::request::take;
use super::sessions::Secret;
use super::{PROTOCOL, SESSION_MISMATCH};
use crate::loopback::answer::{Answer, Call, UNAUTHENTICATED, local_status};
use crate::loopback::core::{Core, REGISTER};
use crate::loopback::nodes::NOT_ACCEPTED;
use crate::loopback::session::Bound;

impl Core {
    /// An error is the reason of an eviction.
    pub(super) fn register(&mut self, call: &Call, body: &[u8]) -> Result<Answer, EvictionReason> {
        let rest = after_version(body)?;
        let prefix = &body[..body.len() - rest.len()];
        let (secret, credentials): (&Secret, _) =
            rest.split_first_chunk().ok_or(EvictionReason::MalformedLogin)?;
        if call.head.checksum == 0 {
            return Err(EvictionReason::MalformedLogin);
        }
        let user = self.authenticate(&[prefix, credentials].concat(), call.now)?;
        let client = call.head.client;
        let sessions = &mut self.v0_10.sessions;
        let known = sessions.find(client).map(|session| (session.identity, session.secret));
        let identity = match known {
            Some((identity, known)) if identity.user == user && known == *secret => identity,
            Some(_) => return Err(EvictionReason::SessionError),
            None if sessions.has_ended(client) => return Err(EvictionReason::SessionError),
            None if sessions.len() >= self.v0_10.behaviour.sessions => {
                return Ok(self.rejection(REGISTER, NOT_ACCEPTED));
            }
            None => {
                self.commit += 1;
                let identity = Bound { client, session: self.commit, user };
                sessions.open(identity, *secret, call.now);
                identity
            }
        };
        self.attach(call, identity);
        Ok(Answer::LoggedIn(identity))
    }

    /// An error is the reason of an eviction.
    pub(super) fn bind(&mut self, call: &Call, body: &[u8]) -> Result<Answer, EvictionReason> {
        let mut rest = after_version(body)?;
        if rest.len() != 32 + size_of::<Secret>() {
            return Err(EvictionReason::MalformedLogin);
        }
        let client = rest.get_u128_le();
        let number = rest.get_u64_le();
        let watermark = rest.get_u64_le();
        let sessions = &mut self.v0_10.sessions;
        let known = sessions.find(client).map(|session| (session.identity, session.secret));
        let status = match known {
            // A server waits for the watermark; one that lost its data never reaches it.
            _ if watermark > self.commit => NOT_ACCEPTED,
            None if number == 0 && !sessions.has_ended(client) => NOT_ACCEPTED,
            None => UNAUTHENTICATED,
            Some((_, secret)) if secret != rest => UNAUTHENTICATED,
            Some((identity, _)) if number != 0 && number != identity.session => SESSION_MISMATCH,
            Some((identity, _)) => {
                self.attach(call, identity);
                let body = vec![self.login_response(identity).to_bytes()];
                return Ok(Answer::Local { status: 0, body });
            }
        };
        Ok(local_status(status))
    }

    /// On an unbound connection a logout succeeds and ends nothing.
    pub(super) fn log_out(&mut self, call: &Call) -> Answer {
        let Some(identity) = self.bound(call.connection) else { return local_status(0) };
        self.close_session(identity.client);
        self.unbind(call.connection);
        Answer::Committed { operation: call.head.operation, body: Vec::new() }
    }

    /// Ends every session of a 0.10 broker as the end of its lease would, and returns how many
    /// there were. The connections stay open and learn of it at their next request.
    pub fn expire_sessions(&mut self) -> usize {
        let clients = self.v0_10.sessions.clients();
        clients.iter().for_each(|&client| self.close_session(client));
        clients.len()
    }

    pub(in crate::loopback) fn expire_leases(&mut self, now: u64) {
        for client in self.v0_10.sessions.expired(self.v0_10.behaviour.lease, now) {
            self.close_session(client);
        }
    }

    /// Ends a session with its group memberships and its parked reads, as a commit of its own.
    pub(in crate::loopback) fn close_session(&mut self, client: u128) {
        let Some(session) = self.v0_10.sessions.end(client) else { return };
        self.commit += 1;
        self.leave_groups(session);
        self.v0_10.parked.wake_session(session);
    }

    fn attach(&mut self, call: &Call, identity: Bound) {
        self.v0_10.sessions.renew(identity.client, call.now);
        if let Some(connection) = self.connections.get_mut(&call.connection) {
            connection.bound = Some(identity);
        }
    }
}

/// Passes the version gate, which comes before every other check.
fn after_version(mut body: &[u8]) -> Result<&[u8], EvictionReason> {
    let version: ClientVersionInfo = take(&mut body).ok_or(EvictionReason::MalformedLogin)?;
    let accepted = version.protocol_version == PROTOCOL;
    accepted.then_some(body).ok_or(EvictionReason::IncompatibleProtocol)
}
