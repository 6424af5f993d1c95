//! Holds the messages that one poll of a plug-in has returned, and appends them to the feed's
//! batches. They may fill several batches, but the plug-in's position advances only past all of
//! them together.

use std::collections::VecDeque;
use std::convert::Infallible;

use twox_hash::{XxHash3_64, XxHash3_128};

use super::{Position, wire};
use crate::batch::{TopicName, Uuid};
use crate::config::KeyEncoding;
use crate::fanout::route::Columns;
use crate::fanout::{stamp, writer};
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::io::SourceCtx;
use crate::ingest::source::BatchId;
use crate::plugin_abi::{Message, Partitioning};

/// Messages of one step. Dropped messages do not fill the batch, so bytes alone are no bound.
const MAX_STEP: usize = 1024;

/// One poll's result. It may span several of the feed's batches, and moves the position only whole.
pub(super) struct Batch {
    /// The messages that are not appended yet.
    messages: VecDeque<Message>,
    /// Their memory.
    pub held: u64,
    /// The position after all of them.
    pub end: Position,
    /// The feed's batch that has the last message, once it is sealed.
    pub last: Option<BatchId>,
    pub is_acked: bool,
    /// The plug-in has agreed to give it up, and the feed is not told yet.
    pub is_abandoned: bool,
}

impl Batch {
    /// The batch that follows `start`.
    pub fn new(start: &Position, mut messages: Vec<Message>, state: Option<Vec<u8>>) -> Batch {
        for (number, message) in (start.messages..).zip(&mut messages) {
            // The server replaces an id of 0.
            if message.id.is_none_or(|id| id == 0) {
                message.id = Some(derive_id(start.seed.unwrap_or(0), number, &message.payload));
            }
        }
        let end = Position {
            seed: start.seed,
            batches: start.batches + 1,
            messages: start.messages + messages.len() as u64,
            state: state.or_else(|| start.state.clone()),
        };
        let held = messages.iter().map(size).sum();
        let messages = messages.into();
        Batch { messages, held, end, last: None, is_acked: false, is_abandoned: false }
    }

    /// Every message is appended, and the last one is not sealed yet.
    pub fn awaits_seal(&self) -> bool {
        self.messages.is_empty() && self.last.is_none()
    }

    pub fn abandon(&mut self) {
        self.messages = VecDeque::new();
        self.held = 0;
        self.is_abandoned = true;
    }

    /// Appends messages until the feed says to yield.
    pub fn append(&mut self, cx: &mut SourceCtx<'_>) {
        let usual = cx.batch.bind_tableless_route();
        let at = cx.now.wall.0;
        for _ in 0..MAX_STEP {
            let Some(message) = self.messages.pop_front() else { return };
            self.held -= size(&message);
            let key = message.destination.as_ref().and_then(|to| key_of(&to.partitioning));
            let own = message.destination.as_ref().map(|to| {
                let name = TopicName::new(&to.stream, &to.topic);
                cx.batch
                    .bind_to_named_destination(&name, key.as_ref().map(|(encoding, _)| *encoding))
            });
            let number = self.end.messages - self.messages.len() as u64 - 1;
            let place = (self.end.seed.unwrap_or(0), number);
            let outgoing = Outgoing { message, key: key.map(|(_, text)| text), at, place };
            let Ok(()) = cx.batch.append(own.as_ref().unwrap_or(&usual), outgoing);
            if cx.batch.should_yield() {
                return;
            }
        }
    }
}

/// The payload is part of the id, so that a replay that differs is not taken for a duplicate.
fn derive_id(seed: u64, number: u64, payload: &[u8]) -> u128 {
    let seed = XxHash3_64::oneshot_with_seed(seed, &number.to_le_bytes());
    Uuid::new(8, XxHash3_128::oneshot_with_seed(seed, payload)).0
}

fn key_of(partitioning: &Partitioning) -> Option<(KeyEncoding, Vec<u8>)> {
    match partitioning {
        Partitioning::PartitionId(id) => Some((KeyEncoding::PartitionId, id.to_string().into())),
        Partitioning::Key(key) => Some((KeyEncoding::Bytes, key.clone())),
        Partitioning::Balanced => None,
    }
}

fn size(message: &Message) -> u64 {
    let headers: usize = wire::fields(message).map(|it| size_of_val(it) + it.1.len()).sum();
    let destination = message.destination.as_ref().map_or(0, |to| {
        let key = if let Partitioning::Key(key) = &to.partitioning { key.len() } else { 0 };
        to.stream.len() + to.topic.len() + key
    });
    (size_of::<Message>() + message.payload.len() + headers + destination) as u64
}

/// A message whose only column is its partition key.
struct Outgoing {
    message: Message,
    key: Option<Vec<u8>>,
    at: u64,
    /// The source's seed, and the number of the message.
    place: (u64, u64),
}

impl Columns for Outgoing {
    fn text(&self, _: usize) -> Option<&[u8]> {
        self.key.as_deref()
    }
}

impl writer::SourceMessage for Outgoing {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (self.message.id.unwrap_or(0), self.at)
    }

    /// The plug-in's own id may name a row, or repeat.
    fn position(&mut self) -> stamp::MessagePosition {
        let (seed, number) = self.place;
        let id = self.message.id.unwrap_or(0);
        let seed = XxHash3_64::oneshot_with_seed(seed, &id.to_le_bytes());
        stamp::MessagePosition::stable(derive_id(seed, number, &self.message.payload))
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(&self.message.payload)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(&self.message.payload);
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        for (kind, bytes) in wire::fields(&self.message) {
            out.push(*kind);
            out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
            out.extend_from_slice(bytes);
        }
    }

    fn describe(&self) -> String {
        format!("plug-in message {:032x}", self.message.id.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fanout::partition::{PartitionRequest, hash, wish};

    #[test]
    fn own_ids_and_keys_are_kept_and_equal_messages_get_different_ids() {
        let mut messages = vec![Message::new("x"); 3];
        messages[0].id = Some(9);
        messages[1].id = Some(0);
        let batch = Batch::new(&Position::default(), messages, None);
        let ids: Vec<_> = batch.messages.iter().filter_map(|it| it.id).collect();
        assert!(ids[0] == 9 && ids[1] != 0 && ids[1] != ids[2], "{ids:?}");
        let (encoding, text) = key_of(&Partitioning::Key(vec![0, 0xff])).unwrap();
        assert_eq!(wish(encoding, &text), PartitionRequest::Hash(hash(&[0, 0xff])));
    }
}
