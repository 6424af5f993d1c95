//! Answers a poll as Iggy 0.8 does. Each fault that the real server has only in some states, such
//! as with unsaved messages, is always present here.

use bytes::BufMut;
use iggy_binary_protocol::requests::messages::PollMessagesRequest;
use iggy_binary_protocol::{WireDecode, WirePollingStrategy, codes};
use twox_hash::XxHash3_64;

use super::{INVALID_COMMAND, OldBehaviour, OldRequest, Outcome};
use crate::iggy_wire::{MessageView, Record, Verify, record};

/// A reply has one buffer for each unsaved send, and the kernel takes only so many.
const MAX_SENDS: usize = 1019;
const WRITE_FAILED: u32 = 31;
const WRONG_CHECKSUM: u32 = 4027;
/// The length of the fields before the records of a reply, of which the last is their count.
const POLL_HEAD_LEN: usize = 16;

/// A message and its append time.
type Appended<'a> = (MessageView<'a>, u64);

impl OldRequest<'_> {
    pub(super) fn poll(&mut self, body: &[u8]) -> Outcome {
        let request = PollMessagesRequest::decode_from(body).map_err(|_| INVALID_COMMAND)?;
        self.core.v0_8.writes += u64::from(request.auto_commit);
        let WirePollingStrategy { kind, value } = request.strategy;
        let is_by_time = kind == WirePollingStrategy::timestamp(0).kind;
        let is_by_offset = kind == WirePollingStrategy::offset(0).kind;
        let reply = self.read(codes::POLL_MESSAGES_CODE, body)?;
        let records = record::scan(&reply.slice(POLL_HEAD_LEN..), Verify::FramingOnly);
        let records = records.map_err(|_| WRONG_CHECKSUM)?;
        if records.len() > MAX_SENDS {
            return Err(WRITE_FAILED);
        }
        let mut messages: Vec<_> = records.iter().flat_map(with_append_time).collect();
        let behaviour = &self.core.v0_8;
        let is_damaged = |(it, _): &Appended<'_>| behaviour.damaged_offsets.contains(&it.offset);
        if !is_by_time && messages.iter().any(is_damaged) {
            return Err(WRONG_CHECKSUM);
        }
        match messages[..] {
            // A poll at exactly the time of a send begins inside that send.
            [(_, first), (_, second), ..] if is_by_time && [first, second] == [value; 2] => {
                messages.remove(0);
            }
            // A poll from below the start of the log repeats messages.
            [(first, _), ..] if is_by_offset && first.offset > value => {
                messages.extend_from_within(messages.len() / 2..);
                messages.truncate(request.count as usize);
            }
            _ => {}
        }
        let mut out = reply[..POLL_HEAD_LEN - 4].to_vec();
        out.put_u32_le(u32::try_from(messages.len()).unwrap_or(u32::MAX));
        messages.iter().for_each(|message| put_message(&mut out, message, behaviour));
        Ok(out)
    }
}

fn with_append_time(record: &Record) -> impl Iterator<Item = Appended<'_>> {
    record.messages().map(|message| (message, record.appended_at().0))
}

fn put_message(out: &mut Vec<u8>, (message, appended_at): &Appended<'_>, how: &OldBehaviour) {
    let mut covered = Vec::new();
    covered.put_u128_le(message.id);
    covered.put_u64_le(message.offset);
    covered.put_u64_le(*appended_at);
    covered.put_u64_le(message.origin_timestamp);
    for part in [message.user_headers, message.payload] {
        covered.put_u32_le(u32::try_from(part.len()).unwrap_or(u32::MAX));
    }
    covered.put_u64_le(0);
    covered.put_slice(message.payload);
    covered.put_slice(message.user_headers);
    let checksum = XxHash3_64::oneshot(&covered);
    out.put_u64_le(if how.encrypts { !checksum } else { checksum });
    if how.damaged_offsets.contains(&message.offset) {
        covered.last_mut().into_iter().for_each(|byte| *byte ^= 1);
    }
    out.put_slice(&covered);
}
