//! Makes the broker answer as Iggy 0.8 does, with the faults of that server. Each request is passed
//! to the core as one of 0.9, and the reply is rewritten. Writes are not served, so a test fills
//! the logs through [`super::Control`].
//!
//! This shares no code with the client's translator, so that each can show a mistake of the other.
//! A connection keeps the protocol that the broker spoke when it was opened.
#![allow(clippy::disallowed_methods, reason = "the broker's front owns sockets and the clock")]

mod polls;
mod rows;

use std::collections::BTreeSet;
use std::io::{self, Read};

use bytes::{Buf, BufMut, Bytes};
use iggy_binary_protocol::{EvictionReason, HEADER_SIZE, codes};

use super::core::{Core, Delivery, Effect, Inbound, NON_REPLICATED};
use super::frame::{Frame, RequestHead};
use super::outbox::Link;
use super::server::{Shared, unix_micros};
use crate::iggy_wire::encode::{Credentials, encode_login};
use crate::iggy_wire::frame::{HeaderBytes, ServerHeader};

const MAX_BODY_BYTES: usize = 10 << 20;
const INVALID_COMMAND: u32 = 3;
const UNKNOWN_TOKEN: u32 = 20;
const UNAUTHENTICATED: u32 = 40;
const INVALID_CREDENTIALS: u32 = 42;

/// The switches of the broker as server 0.8.
#[derive(Clone, Debug, Default)]
pub struct OldBehaviour {
    /// Every message is returned with a checksum that does not match.
    pub encrypts: bool,
    /// The offsets that are damaged on the disk, in every partition.
    pub damaged_offsets: BTreeSet<u64>,
    /// Plays this older release, which closes the connection on an unknown command.
    pub older_release: Option<&'static str>,
    /// How many requests have arrived that would change something.
    pub writes: u64,
    /// After its first restart, the server reports other creation times.
    pub(super) has_restarted: bool,
}

/// A reply's body, or its error code.
type Outcome = Result<Vec<u8>, u32>;

/// One request on its way through the core.
struct OldRequest<'a> {
    core: &'a mut Core,
    connection: u64,
    /// How an injected fault wants the reply to go out.
    delivery: Delivery,
}

/// Answers the requests of a connection in their order, until it ends.
pub(super) fn serve(
    shared: &Shared,
    connection: u64,
    link: &Link,
    mut reader: impl Read,
) -> io::Result<()> {
    loop {
        let mut head = [0; 8];
        reader.read_exact(&mut head)?;
        let mut head = &head[..];
        let body_len = head.get_u32_le().saturating_sub(4) as usize;
        if body_len > MAX_BODY_BYTES {
            return Ok(());
        }
        let mut body = vec![0; body_len];
        reader.read_exact(&mut body)?;
        shared.gate.pass(|| link.is_closed());
        let mut core = shared.core.lock();
        let mut request = OldRequest { core: &mut core, connection, delivery: Delivery::Now };
        let outcome = request.answer(head.get_u32_le(), &body);
        let delivery = request.delivery;
        if outcome == Err(INVALID_COMMAND) && core.v0_8.older_release.is_some() {
            return Ok(());
        }
        drop(core);
        // Replies have no numbers, so none may be left out or overtaken.
        if let Delivery::After(delay) = delivery {
            std::thread::sleep(delay);
        }
        let delivery = if matches!(delivery, Delivery::Cut(_)) { delivery } else { Delivery::Now };
        link.deliver(&shared.gate, frame_of(outcome), delivery)?;
    }
}

fn frame_of(outcome: Outcome) -> Frame {
    let (status, body) = outcome.map_or_else(|code| (code, Vec::new()), |body| (0, body));
    let mut head = Vec::new();
    head.put_u32_le(status);
    head.put_u32_le(u32::try_from(body.len()).unwrap_or(u32::MAX));
    Frame { pieces: vec![head.into(), body.into()], ..Frame::default() }
}

impl OldRequest<'_> {
    fn answer(&mut self, code: u32, body: &[u8]) -> Outcome {
        match code {
            codes::LOGIN_USER_CODE | codes::LOGIN_WITH_PERSONAL_ACCESS_TOKEN_CODE => {
                self.log_in(parse_login(code, body).ok_or(INVALID_COMMAND)?)
            }
            codes::POLL_MESSAGES_CODE => self.poll(body),
            codes::PING_CODE
            | codes::GET_STATS_CODE
            | codes::GET_CLUSTER_METADATA_CODE
            | codes::GET_ME_CODE
            | codes::GET_PERSONAL_ACCESS_TOKENS_CODE
            | codes::GET_USER_CODE
            | codes::GET_USERS_CODE
            | codes::GET_STREAM_CODE
            | codes::GET_STREAMS_CODE
            | codes::GET_TOPIC_CODE
            | codes::GET_TOPICS_CODE
            | codes::GET_CONSUMER_GROUPS_CODE
            | codes::GET_CONSUMER_OFFSET_CODE => {
                let reply = self.read(code, body)?;
                Ok(rows::rewrite(code, &reply, &self.core.v0_8))
            }
            _ => {
                let command = iggy_binary_protocol::lookup_command(code);
                let is_write = command.is_some_and(|it| it.operation.is_some());
                self.core.v0_8.writes += u64::from(is_write);
                Err(INVALID_COMMAND)
            }
        }
    }

    fn log_in(&mut self, credentials: Credentials) -> Outcome {
        let login = encode_login(&credentials, self.client()).map_err(|_| INVALID_CREDENTIALS)?;
        let (header, body) = login.head.split_first_chunk().ok_or(INVALID_COMMAND)?;
        let reply = self.pass_to_core(Inbound::read(header, body.to_vec()))?;
        // The user's id follows the result section.
        reply.get(4..8).map(<[u8]>::to_vec).ok_or(INVALID_CREDENTIALS)
    }

    /// Returns the body of the reply that server 0.9 gives to this read.
    fn read(&mut self, code: u32, body: &[u8]) -> Result<Bytes, u32> {
        let client = self.client();
        let operation = NON_REPLICATED;
        let head = RequestHead { client, checksum: 0, request: 1, operation, session: 0, code };
        self.pass_to_core(Inbound::decode(head, body.to_vec()))
    }

    fn client(&self) -> u128 {
        1 << 127 | u128::from(self.connection)
    }

    fn pass_to_core(&mut self, inbound: Inbound) -> Result<Bytes, u32> {
        let effects = self.core.handle(self.connection, inbound, unix_micros());
        let Some(Effect::Reply(frame, delivery)) = effects.into_iter().next_back() else {
            return Err(UNAUTHENTICATED);
        };
        self.delivery = delivery;
        let frame = Bytes::from(frame.to_vec());
        let header: &HeaderBytes = frame.first_chunk().ok_or(INVALID_COMMAND)?;
        match ServerHeader::of(header).map_err(|_| INVALID_COMMAND)? {
            ServerHeader::Reply(reply) if reply.status == 0 => Ok(frame.slice(HEADER_SIZE..)),
            ServerHeader::Reply(reply) => Err(reply.status),
            ServerHeader::Eviction(it) if it.reason == EvictionReason::InvalidToken as u8 => {
                Err(UNKNOWN_TOKEN)
            }
            ServerHeader::Eviction(_) => Err(INVALID_CREDENTIALS),
        }
    }
}

fn parse_login(code: u32, mut body: &[u8]) -> Option<Credentials> {
    let mut text = || {
        let len = usize::from(*body.split_off_first()?);
        String::from_utf8(body.split_off(..len)?.to_vec()).ok()
    };
    if code == codes::LOGIN_WITH_PERSONAL_ACCESS_TOKEN_CODE {
        return Some(Credentials::Token(text()?.into()));
    }
    let credentials = Credentials::Password { username: text()?, password: text()?.into() };
    // The client's version and its context follow.
    for _ in 0..2 {
        let len = body.try_get_u32_le().ok()?;
        body.split_off(..len as usize)?;
    }
    Some(credentials)
}
