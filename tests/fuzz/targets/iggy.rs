//! The Iggy protocol: frames and their bodies, batch records, and the relaying of records.

use crate::iggy_wire::decode::{Expect, decode, decode_all_0_10, decode_login};
use crate::iggy_wire::frame::{HEADER_LEN, RequestHeader, ServerHeader};
use crate::iggy_wire::record::{self, Message, build_record};
use crate::iggy_wire::run::{Limits, SMALL_RECORD};
use crate::iggy_wire::{Polled, Record, Relay, Reply, Runs, Verify};
use bytes::Bytes;
use iggy_binary_protocol::batch::decode_batch_slice;
use twox_hash::XxHash3_64;

use super::Choices;

const EXPECTATIONS: [Expect; 15] = [
    Expect::Ping,
    Expect::Cluster,
    Expect::Options,
    Expect::Streams,
    Expect::Stream,
    Expect::Topics,
    Expect::Topic,
    Expect::StreamCreated,
    Expect::TopicCreated,
    Expect::PartitionsCreated,
    Expect::Polled,
    Expect::Primary,
    Expect::Sent { partition: Some(0) },
    Expect::Sent { partition: None },
    Expect::LoggedOut,
];

/// `data` as a frame of a server and of a client: refused, or the header is made again as it was,
/// and whatever the body is taken for, it decodes or is refused.
pub fn frames(data: &[u8]) {
    if let Ok(Some(request)) = RequestHeader::parse(data) {
        let again = RequestHeader::parse(&request.encode());
        assert_eq!(again.expect("it was accepted before"), Some(request));
    }
    let Ok(Some(header)) = ServerHeader::parse(data) else { return };
    let ServerHeader::Reply(header) = header else { return };
    let body = Bytes::copy_from_slice(data.get(HEADER_LEN..).unwrap_or_default());
    let _ = decode_login(&header, body.clone());
    for polled in decode_all_0_10(&EXPECTATIONS, &header, &body) {
        assert!(polled.records.len() <= body.len());
        let _ = polled.scan(Verify::Full);
    }
    for expect in EXPECTATIONS {
        // As the session does: only the operation that was asked for is looked at.
        let decoded = decode(expect, &header, body.clone());
        if let Ok(Ok(Reply::Polled(polled))) = decoded {
            assert!(polled.records.len() <= body.len());
            let _ = polled.scan(Verify::Full);
        }
    }
}

/// `data` as records back to back, as it is and with checksums that fit: what is accepted can be
/// walked, cut anywhere and sent on, and the reference decoder takes what is sent.
pub fn records(data: &[u8]) {
    let as_is = Bytes::copy_from_slice(data);
    if let Ok(records) = record::scan(&as_is, Verify::FramingOnly) {
        records.iter().for_each(walk);
        let bytes = Bytes::from(seal(&records, data));
        let sealed = record::scan(&bytes, Verify::Full).expect("only its checksums were wrong");
        assert_eq!(sealed.len(), records.len());
        merged(&sealed, &bytes);
        sealed.iter().for_each(relayed);
    }
    if let Ok(records) = record::scan(&as_is, Verify::Full) {
        records.iter().for_each(relayed);
        merged(&records, &as_is);
    }
}

/// Sent on together as far as they can be, the records up to a hole hold the same messages.
fn merged(records: &[Record], as_is: &Bytes) {
    let count = records.iter().map(Record::count).sum();
    let records_of = Bytes::copy_from_slice(as_is);
    let mut polled = Polled { partition: 0, current_offset: 0, count, records: records_of };
    let Some(run) = polled.take_run(Verify::Full).expect("what scan accepts") else { return };
    let mut at = run.first_offset();
    let until = run.next_offset();
    let mut runs = Runs::default();
    runs.push(run);
    let limits = Limits { bytes: 1 << 20, merged: 1 << 20, messages: u32::MAX, large: 1 << 20 };
    let mut expected = records.iter().flat_map(Record::messages);
    while let Some(batch) = runs.take(&limits).expect("no message is too large") {
        let sent = bytes_of(batch.relay());
        let read = decode_batch_slice(&sent).expect("what was accepted is acceptable");
        assert_eq!(read.message_count(), batch.count());
        for (nth, (read_one, polled)) in read.iter().zip(&mut expected).enumerate() {
            assert_eq!(read_one.header.offset_delta as usize, nth);
            assert_eq!((read_one.header.id, read_one.payload), (polled.id, polled.payload));
            assert_eq!(read_one.user_headers, polled.user_headers);
            let time = read.header.origin_timestamp;
            let time = time.saturating_add(u64::from(read_one.header.timestamp_delta));
            assert_eq!((time, at), (polled.origin_timestamp, polled.offset));
            at += 1;
        }
    }
    assert_eq!(at, until);
}

/// `data` as replies to polls, where the first one is cut, and how much may go out at once: what
/// a mirror sends on is the messages behind the cut, as the reference decoder reads them.
pub fn relay(data: &[u8]) {
    sent_as_they_lie(data);
}

/// Like `relay`, and returns how many large records were sent in place with their precomputed
/// checksum.
pub fn sent_as_they_lie(data: &[u8]) -> usize {
    let mut choices = Choices::new(data);
    let base = choices.number().min(u64::MAX / 2);
    let limits = Limits {
        bytes: [1 << 24, 2 * SMALL_RECORD][choices.below(2)],
        merged: [1 << 24, 1 << 10, 0][choices.below(3)],
        messages: [u32::MAX, u32::MAX, 1, 5][choices.below(4)],
        large: [SMALL_RECORD, usize::MAX][choices.below(2)],
    };
    let verify = [Verify::Full, Verify::FramingOnly][choices.below(2)];
    let from = if choices.flag() { choices.below(16) } else { 0 };
    let mut runs = Runs::default();
    let mut made = Vec::new();
    let mut large = Vec::new();
    for _ in 0..=choices.below(3) {
        let before = made.len();
        let mut records = Vec::new();
        for _ in 0..=choices.below(3) {
            let messages = messages(&mut choices);
            let built = build_record(&messages).expect("messages that are not too far apart");
            if built.blob().len() > SMALL_RECORD {
                large.push((made.len(), built.count()));
            }
            records.extend_from_slice(&built.stored(3, base + made.len() as u64, 1 << 50));
            made.extend(messages);
        }
        let count = (made.len() - before) as u32;
        let mut polled = Polled { partition: 3, current_offset: 0, count, records: records.into() };
        let run = polled.take_run(verify).expect("records that were built").expect("some");
        if let Some(run) = run.from_offset(base + from as u64) {
            runs.push(run);
        }
    }
    let mut at = from.min(made.len());
    let mut whole = 0;
    while let Some(batch) = runs.take(&limits).expect("no message is too large") {
        let sent = bytes_of(batch.relay());
        let read = decode_batch_slice(&sent).expect("a relay");
        assert_eq!((batch.first_offset(), batch.count()), (base + at as u64, read.message_count()));
        assert!(sent.len() <= limits.bytes && batch.count() <= limits.messages);
        whole += usize::from(large.contains(&(at, batch.count())));
        for (nth, (one, made)) in read.iter().zip(&made[at..]).enumerate() {
            assert_eq!((one.header.offset_delta as usize, one.header.id), (nth, made.id));
            assert_eq!((one.payload, one.user_headers), (made.payload, made.user_headers));
            let time = read.header.origin_timestamp + u64::from(one.header.timestamp_delta);
            assert_eq!(time, made.origin_timestamp);
        }
        at += batch.count() as usize;
        let last = batch.last().expect("a message");
        assert_eq!((last.id, last.payload), (made[at - 1].id, made[at - 1].payload));
    }
    assert_eq!(at, made.len());
    whole
}

/// `data` as a damaged bit, a timestamp and a payload. Merged behind another message, with or
/// without verification, it gets the checksum of `twox-hash`, unless it was damaged.
pub fn checksum(data: &[u8]) {
    let Some((&[damage, low, high], payload)) = data.split_first_chunk() else { return };
    let origin_timestamp = u64::from(u16::from_le_bytes([low, high]));
    let second = Message { origin_timestamp, payload, ..Message::default() };
    let stored = |message, offset| build_record(&[message]).expect("a record").stored(0, offset, 0);
    let mut records = [stored(Message::default(), 0), stored(second, 1)].concat();
    let is_damaged = damage % 2 == 1 && !payload.is_empty();
    if is_damaged {
        let from_end = usize::from(damage) * payload.len() / 256;
        *records.iter_mut().nth_back(from_end).expect("a byte of the payload") ^= 1;
    }
    for verify in [Verify::Full, Verify::FramingOnly] {
        let records = Bytes::copy_from_slice(&records);
        let run = Polled { partition: 0, current_offset: 1, count: 2, records }.take_run(verify);
        assert_eq!(run.is_err(), is_damaged && verify == Verify::Full);
        let (Ok(Some(run)), mut runs, most) = (run, Runs::default(), usize::MAX) else { continue };
        runs.push(run);
        let limits = Limits { bytes: most, merged: most, messages: 2, large: most };
        let sent = bytes_of(runs.take(&limits).expect("it fits").expect("a batch").relay());
        let (checksum, input) = sent[256 + 48..].split_at(8);
        assert_eq!(input[16..24], (1 | origin_timestamp << 32).to_le_bytes());
        assert_eq!(checksum != XxHash3_64::oneshot(input).to_le_bytes(), is_damaged);
    }
}

/// Those of one record. A large payload takes two bytes of the input.
fn messages<'a>(choices: &mut Choices<'a>) -> Vec<Message<'a>> {
    static FILLER: [u8; SMALL_RECORD] = [7; SMALL_RECORD];
    let begin = choices.number().min(u64::MAX / 2);
    let count = 1 + choices.below(12);
    let message = |_| {
        let origin_timestamp = begin + choices.number() % u64::from(u32::MAX);
        let id = u128::from(choices.number()) << 64 | u128::from(choices.number());
        let payload = choices.below(64);
        let headers = choices.below(16);
        let payload = match payload {
            ..56 => choices.bytes(payload),
            _ => &FILLER[choices.below(256)..],
        };
        Message { id, origin_timestamp, payload, user_headers: choices.bytes(headers) }
    };
    (0..count).map(message).collect()
}

fn walk(record: &Record) {
    assert_eq!(record.messages().count(), record.count() as usize);
    assert_eq!(record.last().offset.checked_add(1), Some(record.next_offset()));
    assert!(record.messages().zip(record.first_offset()..).all(|(m, at)| m.offset == at));
}

/// The whole record and three cuts of it reach the other side.
fn relayed(record: &Record) {
    walk(record);
    let first = record.first_offset();
    let count = record.count();
    for (from, keep) in [(0, count), (0, 1), (count - 1, 1), (count / 2, count - count / 2)] {
        let cut = record.clone().from_offset(first + u64::from(from)).expect("an offset inside");
        let cut = cut.truncated(keep);
        let relay = cut.relay();
        let sent = bytes_of(&relay);
        assert_eq!(sent.len(), relay.len());
        let batch = decode_batch_slice(&sent).expect("what was accepted is acceptable");
        assert_eq!((batch.message_count(), cut.count()), (keep, keep));
        assert_eq!([batch.header.partition_id, batch.header.base_offset], [0; 2]);
        for (nth, (read, polled)) in batch.iter().zip(cut.messages()).enumerate() {
            assert_eq!(read.header.offset_delta as usize, nth);
            assert_eq!((read.header.id, read.payload), (polled.id, polled.payload));
            assert_eq!(read.user_headers, polled.user_headers);
            let time = batch.header.origin_timestamp;
            let time = time.saturating_add(u64::from(read.header.timestamp_delta));
            assert_eq!(time, polled.origin_timestamp);
        }
    }
}

fn bytes_of(relay: &Relay) -> Vec<u8> {
    let mut bytes = [&relay.header()[..], relay.blob()].concat();
    relay.more().iter().for_each(|part| bytes.extend_from_slice(part));
    bytes
}

/// The same records with correct checksums. `src/iggy_wire/blob.rs` documents the layout. This is
/// an independent implementation, so that a mistake there is detected.
fn seal(records: &[Record], data: &[u8]) -> Vec<u8> {
    let mut out = data.to_vec();
    let mut at = 0;
    for record in records {
        let end = at + record.len();
        let (header, mut frames) = out[at..end].split_at_mut(256);
        let mut sum = [&header[..40], &header[48..52]].concat();
        if header[52] == 1 {
            sum.extend([&[1], &header[56..66], &header[68..72]].concat());
        }
        while !frames.is_empty() {
            let length = |from: usize, frame: &[u8]| {
                u32::from_le_bytes(frame[from..from + 4].try_into().expect("four bytes")) as usize
            };
            let size = 48 + length(32, frames) + length(36, frames);
            let (frame, rest) = frames.split_at_mut(size);
            let checksum = XxHash3_64::oneshot(&frame[8..]).to_le_bytes();
            frame[..8].copy_from_slice(&checksum);
            sum.extend_from_slice(&checksum);
            frames = rest;
        }
        header[40..48].copy_from_slice(&XxHash3_64::oneshot(&sum).to_le_bytes());
        at = end;
    }
    out
}
