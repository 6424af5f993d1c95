//! Streams of Iggy frames for the tests and the fuzz target, written without the codec's help.

use fastrand::Rng;
use twox_hash::XxHash3_64;

use super::{Direction, Effort, Format, FrameTracker, Packer, UnpackError, Unpacker};

/// A message as its producer gives it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SampleMessage {
    pub id: u128,
    pub time_delta: u32,
    pub payload: Vec<u8>,
    pub user_headers: Vec<u8>,
}

/// What the header of a record says apart from its messages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SampleRecord {
    pub base_offset: u64,
    pub time: u64,
    /// The offset delta of the first message, which is not 0 if a poll began inside the record.
    pub first_delta: u32,
    /// The id in the producer section of Iggy 0.10.
    pub producer: Option<u64>,
}

/// The three layouts of a reply with records.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PollLayout {
    V0_9,
    V0_10,
    Fetch { partitions: u32 },
}

impl SampleRecord {
    pub(crate) fn with(self, messages: &[SampleMessage]) -> Vec<u8> {
        let mut frames = Vec::new();
        let mut checksums = Vec::new();
        for (nth, message) in (0..).zip(messages) {
            let mut rest = message.id.to_le_bytes().to_vec();
            let lengths = [message.user_headers.len() as u32, message.payload.len() as u32];
            let deltas = [self.first_delta.wrapping_add(nth), message.time_delta];
            rest.extend([deltas, lengths, [0, 0]].concat().into_iter().flat_map(u32::to_le_bytes));
            rest.extend_from_slice(&message.payload);
            rest.extend_from_slice(&message.user_headers);
            let checksum = XxHash3_64::oneshot(&rest).to_le_bytes();
            checksums.extend(checksum);
            frames.extend(checksum);
            frames.append(&mut rest);
        }
        let fields = [3, self.base_offset, self.time + 150, self.time, 256 + frames.len() as u64];
        let fields = fields.map(u64::to_le_bytes).concat();
        let count = (messages.len() as u32).to_le_bytes();
        let mut section = Vec::new();
        let mut hashed_section = Vec::new();
        if let Some(id) = self.producer {
            let id = id.to_le_bytes();
            let sequence = (self.base_offset as u32).to_le_bytes();
            section = [&[1, 0, 0, 0][..], &id, &[7, 0, 0, 0], &sequence].concat();
            hashed_section = [&[1][..], &id, &[7, 0], &sequence].concat();
        }
        let hashed = [&fields[..], &count, &hashed_section, &checksums].concat();
        let checksum = XxHash3_64::oneshot(&hashed).to_le_bytes();
        let mut record = [&fields[..], &checksum, &count, &section].concat();
        record.resize(256, 0);
        record.append(&mut frames);
        record
    }
}

/// A frame whose `code` is the command code of a request, or the status of a reply.
pub(crate) fn frame(direction: Direction, operation: u8, code: u32, body: &[u8]) -> Vec<u8> {
    let (command, client_at, request_at, code_at) = match direction {
        Direction::Requests => (5, 128, 168, 196),
        Direction::Replies => (8, 160, 200, 216),
    };
    let mut frame = vec![0; 256];
    frame[48..52].copy_from_slice(&(256 + body.len() as u32).to_le_bytes());
    frame[60] = command;
    frame[client_at..][..16].copy_from_slice(b"a random client!");
    frame[request_at..][..8].copy_from_slice(b"request!");
    frame[request_at + 8] = operation;
    frame[code_at..][..4].copy_from_slice(&code.to_le_bytes());
    frame.extend_from_slice(body);
    frame
}

pub(crate) fn send(record: &[u8]) -> Vec<u8> {
    let target = b"\x16\0\0\0\x01\x04\x01\0\0\0\x01\x04\x02\0\0\0\x02\x04\x03\0\0\0";
    frame(Direction::Requests, 160, 0, &[target, &record[48..52], record].concat())
}

pub(crate) fn poll_reply(layout: PollLayout, records: &[u8]) -> Vec<u8> {
    let prefix = match layout {
        PollLayout::V0_9 => vec![3, 9_000, 0, 50],
        PollLayout::V0_10 => vec![3, 9_000, 0, 50, 17, 0, 0, 0, 21, 0],
        PollLayout::Fetch { partitions } => {
            let entry = |partition| [partition, 0, 9_000, 0, 50, 17, 0, 0, 0, 21, 0, 50, 0, 7_000];
            [partitions].into_iter().chain((0..partitions).flat_map(entry)).collect()
        }
    };
    let mut body: Vec<u8> = prefix.into_iter().flat_map(u32::to_le_bytes).collect();
    body.extend_from_slice(records);
    frame(Direction::Replies, 2, 0, &body)
}

/// Messages with random ids, and JSON payloads of about 60 bytes.
pub(crate) fn events(rng: &mut Rng, count: usize) -> Vec<SampleMessage> {
    let event = |nth| {
        let room = ["hall", "office", "lab"][rng.usize(..3)];
        let level = rng.u8(..);
        let payload = format!(r#"{{"sensor":"temperature","room":"{room}","level":{level}}}"#);
        let id = rng.u128(..);
        SampleMessage { id, time_delta: 3 * nth, payload: payload.into(), user_headers: Vec::new() }
    };
    (0..count as u32).map(event).collect()
}

/// Packs a stream in one piece and in format 1, so that every block stands alone.
pub(crate) fn pack_all(direction: Direction, effort: Effort, stream: &[u8]) -> Vec<u8> {
    let mut packer = Packer::new(direction, Format::V1);
    let mut blocks = Vec::new();
    packer.pack(stream, effort, &mut blocks);
    packer.flush(effort, &mut blocks);
    blocks
}

/// Packs a stream in format 2, one frame at a time, as on a connection with little traffic.
pub(crate) fn pack_live(direction: Direction, effort: Effort, mut stream: &[u8]) -> Vec<u8> {
    let mut packer = Packer::new(direction, Format::V2);
    let mut frames = FrameTracker::new(direction);
    let mut blocks = Vec::new();
    while !stream.is_empty() {
        let piece;
        (piece, stream) = stream.split_at(frames.advance(stream));
        packer.pack(piece, effort, &mut blocks);
    }
    packer.flush(effort, &mut blocks);
    blocks
}

/// The original bytes of all whole blocks.
pub(crate) fn unpack_all(mut blocks: &[u8]) -> Result<Vec<u8>, UnpackError> {
    let mut unpacker = Unpacker::new();
    let mut stream = Vec::new();
    while let Some(len) = unpacker.unpack_next(blocks, &mut stream)? {
        blocks = &blocks[len..];
    }
    Ok(stream)
}

/// A few frames of all kinds. Some of their payloads have up to `longest_payload` bytes.
pub(crate) fn varied_stream(
    rng: &mut Rng,
    direction: Direction,
    longest_payload: usize,
) -> Vec<u8> {
    let mut stream = Vec::new();
    for _ in 0..rng.usize(1..5) {
        stream.append(&mut match (rng.u8(..4), direction) {
            (0, _) => {
                let operation = [1, 2, 2, 146, 161][rng.usize(..5)];
                let code = rng.u32(99..101);
                frame(direction, operation, code, &varied_bytes(rng, 4 * longest_payload / 3))
            }
            (_, Direction::Requests) => send(&varied_record(rng, longest_payload)),
            (_, Direction::Replies) => {
                let fetch = PollLayout::Fetch { partitions: rng.u32(1..5) };
                let layout = [PollLayout::V0_9, PollLayout::V0_10, fetch][rng.usize(..3)];
                let records = (0..rng.usize(..4)).map(|_| varied_record(rng, longest_payload));
                poll_reply(layout, &records.collect::<Vec<_>>().concat())
            }
        });
    }
    stream
}

fn varied_record(rng: &mut Rng, longest_payload: usize) -> Vec<u8> {
    let count = [1, 2, 10, 30, 150][rng.usize(..5)];
    let mut messages = events(rng, count);
    let first_id = rng.u128(..);
    let step = [0, 1, 1 << 64, u128::MAX][rng.usize(..4)];
    if rng.bool() {
        for (nth, message) in (0..).zip(&mut messages) {
            message.id = first_id.wrapping_add(step.wrapping_mul(nth));
        }
    }
    for _ in 0..rng.usize(..3) {
        let message = &mut messages[rng.usize(..count)];
        message.time_delta = rng.u32(..);
        message.payload = varied_bytes(rng, longest_payload);
        message.user_headers = varied_bytes(rng, 200);
    }
    let record = SampleRecord {
        base_offset: rng.u64(..) >> rng.u8(..64),
        time: rng.u64(..1 << 60),
        first_delta: [0, 0, 17, u32::MAX][rng.usize(..4)],
        producer: rng.bool().then(|| rng.u64(..)),
    };
    record.with(&messages)
}

/// Up to `longest` bytes, which are random, zero or a repeated word.
fn varied_bytes(rng: &mut Rng, longest: usize) -> Vec<u8> {
    let mut bytes = vec![0; rng.usize(..=longest) >> rng.u8(..3)];
    match rng.u8(..3) {
        0 => rng.fill(&mut bytes),
        1 => bytes = b"words ".repeat(bytes.len() / 6),
        _ => {}
    }
    bytes
}
