//! Requests of 0.9 and replies of Iggy 0.8, for the translator's tests and its fuzz target.

use bytes::{BufMut, Bytes};
use twox_hash::XxHash3_64;

use super::{CreationTimes, ReplyHead, Translated, Translator};
use crate::iggy_wire::encode::{Envelope, Outgoing, encode};
use crate::iggy_wire::frame::ReplyHeader;
use crate::iggy_wire::{Node, PollFrom, Request, WireError};
use crate::time::UnixMicros;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OldMessage {
    pub id: u128,
    pub offset: u64,
    pub appended_at: u64,
    pub origin_time: u64,
    pub payload: Vec<u8>,
    pub user_headers: Vec<u8>,
}

impl OldMessage {
    pub fn encode(&self) -> Vec<u8> {
        let mut covered = Vec::new();
        covered.put_u128_le(self.id);
        for number in [self.offset, self.appended_at, self.origin_time] {
            covered.put_u64_le(number);
        }
        for part in [&self.user_headers, &self.payload] {
            covered.put_u32_le(u32::try_from(part.len()).unwrap_or(u32::MAX));
        }
        covered.put_u64_le(0);
        covered.extend(self.payload.iter().chain(&self.user_headers));
        [&XxHash3_64::oneshot(&covered).to_le_bytes()[..], &covered].concat()
    }
}

/// The body of the reply to a poll of partition 0, whose log ends with offset 9,999.
pub(crate) fn poll_reply(messages: &[OldMessage]) -> Vec<u8> {
    let mut body = Vec::new();
    body.put_u32_le(0);
    body.put_u64_le(9_999);
    body.put_u32_le(u32::try_from(messages.len()).unwrap_or(u32::MAX));
    body.extend(messages.iter().flat_map(OldMessage::encode));
    body
}

/// The row of a topic with one partition, an expiry of 7, a limit of 8, 9 bytes and 10 messages.
pub(crate) fn topic_row(name: &str, created_at: u64) -> Vec<u8> {
    let mut row = Vec::new();
    row.put_u32_le(3);
    row.put_u64_le(created_at);
    row.put_u32_le(1);
    row.put_u64_le(7);
    row.put_u8(1);
    row.put_u64_le(8);
    row.put_u8(0xee);
    row.put_u64_le(9);
    row.put_u64_le(10);
    row.put_u8(u8::try_from(name.len()).unwrap_or(u8::MAX));
    row.put_slice(name.as_bytes());
    row
}

pub(crate) fn poll(from: PollFrom, count: u32) -> Request {
    Request::Poll { stream: "s".into(), topic: "t".into(), partition: 0, from, count }
}

pub(crate) fn poll_since(time: u64, count: u32) -> Request {
    let time = UnixMicros(time);
    Request::PollSince { stream: "s".into(), topic: "t".into(), partition: 0, time, count }
}

pub(crate) fn translator() -> Translator {
    let name = "old:8090".to_owned();
    Translator::new(Node {
        name,
        ip: "10.0.0.1".into(),
        tcp_port: 8090,
        leader: true,
        healthy: true,
    })
}

impl Translator {
    /// Translates a call that has this number.
    pub(crate) fn ask(&mut self, call: &Request, number: u64, limit: u32) -> Option<Outgoing> {
        let request = encode(call, Envelope { client: 1, session: 1, number }).ok()?;
        Some(self.translate_request(&request, limit, CreationTimes::StandIns))
    }

    /// Takes a whole reply.
    pub(crate) fn answer(
        &mut self,
        status: u32,
        body: &[u8],
    ) -> Result<(ReplyHeader, Translated), WireError> {
        let body_len = u32::try_from(body.len()).unwrap_or(u32::MAX);
        let header = self.handle_head(ReplyHead { status, body_len })?;
        Ok((header, self.handle_body(Bytes::copy_from_slice(body))?))
    }
}
