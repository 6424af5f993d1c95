//! Gets from Iggy 0.8 the reply that a poll of 0.9 expects. The request is the same, but the server
//! has faults, and some of them need a second request.
//!
//! ```text
//! request  consumer | stream | topic | 01 partition:4 | strategy:1 value:8 count:4 auto_commit:1
//! reply    partition:4 | current_offset:8 | count:4 | messages
//! ```

use bytes::BufMut;
use iggy_binary_protocol::codes;

use super::messages::{self, Checksums, Message, PolledLog};
use super::{Translated, encode_request};
use crate::iggy_wire::encode::Outgoing;
use crate::iggy_wire::error::WireError;
use crate::iggy_wire::frame::HEADER_LEN;
use crate::iggy_wire::layout::{Reader, get, wide};

/// The server fails a poll that covers 1,020 sends which it has not saved yet.
pub(crate) const MAX_POLL_MESSAGES: u32 = 1000;
/// The server has found a wrong checksum on its disk, in any of the messages that were asked for.
pub(super) const DAMAGED_ON_DISK: u32 = 4027;

const BY_OFFSET: u8 = 1;
const BY_TIME: u8 = 2;
const FIRST: u8 = 3;
/// The length of a request's fields from the strategy on.
const RANGE_LEN: usize = 14;

#[derive(Debug)]
pub(super) struct Poll {
    /// The request up to its strategy.
    target: Vec<u8>,
    partition: u32,
    strategy: u8,
    value: u64,
    count: u32,
    reply_limit: usize,
    /// The time that the caller has asked for, once the poll has moved to an earlier one.
    wanted_time: Option<u64>,
    /// Whether the server has called the first message damaged.
    is_first_damaged: bool,
}

impl Poll {
    pub fn parse(request: &[u8], reply_limit: usize) -> Option<Poll> {
        let (target, range) = request.split_last_chunk::<RANGE_LEN>()?;
        Some(Poll {
            target: target.to_vec(),
            partition: u32::from_le_bytes(*target.last_chunk()?),
            strategy: u8::from_le_bytes(get::<0, 1, RANGE_LEN>(range)),
            value: u64::from_le_bytes(get::<1, 8, RANGE_LEN>(range)),
            count: u32::from_le_bytes(get::<9, 4, RANGE_LEN>(range)).min(MAX_POLL_MESSAGES),
            reply_limit,
            wanted_time: None,
            is_first_damaged: false,
        })
    }

    /// The request never stores an offset, because that would hold back the server's retention.
    pub fn encode(&self) -> Outgoing {
        let mut body = self.target.clone();
        body.put_u8(self.strategy);
        body.put_u64_le(self.value);
        body.put_u32_le(self.count);
        body.put_u8(0);
        encode_request(codes::POLL_MESSAGES_CODE, &body)
    }

    pub fn handle_reply(
        &mut self,
        status: u32,
        body: &[u8],
        checksums: &mut Checksums,
    ) -> Result<Translated, WireError> {
        match status {
            0 => {}
            DAMAGED_ON_DISK => return Ok(self.locate_damage()),
            _ => return Ok(Translated::refusal(status)),
        }
        let mut rest = Reader::new(body);
        let partition = rest.u32("poll reply partition")?;
        let log = PolledLog { partition, current_offset: rest.u64("poll reply current offset")? };
        rest.u32("poll reply count")?;
        let has_messages = !rest.rest().is_empty();
        let mut found = messages::read_consecutive(rest, wide(self.count));
        if has_messages && found.is_empty() {
            return Ok(self.damaged_reply());
        }
        if found.first().is_some_and(|first| self.may_begin_inside_send(first)) {
            self.wanted_time = Some(self.value);
            self.value -= 1;
            return Ok(Translated::AskAgain(self.encode()));
        }
        let too_early = found.iter().take_while(|it| Some(it.appended_at) < self.wanted_time);
        found.drain(..too_early.count());
        checksums.learn_from(&found);
        let checksums = if self.is_first_damaged { Checksums::Valid } else { *checksums };
        let room = self.reply_limit.saturating_sub(HEADER_LEN);
        Ok(Translated::success(messages::encode_reply(log, &found, checksums, room)))
    }

    /// A poll at exactly the append time of a send can miss the first messages of that send. One
    /// microsecond earlier it cannot.
    fn may_begin_inside_send(&self, first: &Message<'_>) -> bool {
        let is_first_try = self.strategy == BY_TIME && self.wanted_time.is_none();
        is_first_try && self.value > 0 && first.appended_at == self.value
    }

    /// Halves the poll until it ends before the damaged message, or has only that one.
    fn locate_damage(&mut self) -> Translated {
        match self.strategy {
            BY_OFFSET | FIRST if self.count > 1 => self.count /= 2,
            BY_OFFSET => return self.damaged_reply(),
            // Its offset is unknown, but a poll by time returns the message unchecked.
            FIRST => {
                self.strategy = BY_TIME;
                self.value = 0;
                self.is_first_damaged = true;
            }
            _ => return Translated::refusal(DAMAGED_ON_DISK),
        }
        Translated::AskAgain(self.encode())
    }

    /// The reply for a first message that cannot be read.
    fn damaged_reply(&self) -> Translated {
        let offset = if self.strategy == BY_OFFSET { self.value } else { 0 };
        Translated::success(messages::encode_placeholder(self.partition, offset))
    }
}
