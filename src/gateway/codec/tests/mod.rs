//! Round trips of whole, damaged and cut streams, the sizes of the blocks, and the golden files.
#![allow(clippy::disallowed_methods, reason = "the golden files are read")]

mod history;

use std::fs;
use std::path::{Path, PathBuf};

use fastrand::Rng;

use super::Direction::{Replies, Requests};
use super::samples::{
    PollLayout, SampleMessage, SampleRecord, events, frame, pack_all, poll_reply, send, unpack_all,
    varied_stream,
};
use super::*;

const LAYOUTS: [PollLayout; 4] = [
    PollLayout::V0_9,
    PollLayout::V0_10,
    PollLayout::Fetch { partitions: 1 },
    PollLayout::Fetch { partitions: 9 },
];

fn golden_folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

fn random_bytes(rng: &mut Rng, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rng.fill(&mut bytes);
    bytes
}

/// The length of the blocks of a stream that survives the round trip.
fn packed_len(direction: Direction, effort: Effort, stream: &[u8]) -> usize {
    let blocks = pack_all(direction, effort, stream);
    assert!(unpack_all(&blocks).unwrap() == stream);
    blocks.len()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    memchr::memmem::find(bytes, part).is_some()
}

/// Consecutive records of `batch` messages each.
fn records(messages: &[SampleMessage], batch: usize, producer: Option<u64>) -> Vec<u8> {
    let record = |(nth, messages): (usize, &[SampleMessage])| {
        let base_offset = (nth * batch) as u64;
        let time = 1_767_225_600_000_000 + 500 * nth as u64;
        SampleRecord { base_offset, time, first_delta: 0, producer }.with(messages)
    };
    messages.chunks(batch).enumerate().flat_map(record).collect()
}

fn damage(rng: &mut Rng, stream: &mut Vec<u8>) {
    let at = rng.usize(..stream.len());
    match rng.u8(..8) {
        0 => stream.truncate(at + 1),
        1 => stream.insert(at, rng.u8(..)),
        2 => stream[at] = 0,
        _ => stream[at] ^= 1 << rng.u8(..8),
    }
}

/// Packs `stream` in random pieces, at changing efforts and with occasional flushes.
fn check_round_trip(rng: &mut Rng, direction: Direction, format: Format, stream: &[u8]) {
    let longest = [stream.len() / 300 + 2, stream.len() / 10 + 2, stream.len() + 2][rng.usize(..3)];
    let flushes = rng.bool();
    let mut packer = Packer::new(direction, format);
    let mut unpacker = Unpacker::new();
    let mut tracker = FrameTracker::new(direction);
    let mut unpacked = Vec::new();
    let mut given = 0;
    let mut complete = 0;
    while given < stream.len() {
        let end = stream.len().min(given + rng.usize(..longest));
        let effort = Effort::LADDER[rng.usize(..Effort::LADDER.len())];
        let mut blocks = Vec::new();
        packer.pack(&stream[given..end], effort, &mut blocks);
        while given < end {
            given += tracker.advance(&stream[given..end]);
            if tracker.is_between_frames() {
                complete = given;
            }
        }
        if given == stream.len() || flushes && rng.u8(..8) == 0 {
            packer.flush(effort, &mut blocks);
            complete = given;
        }
        let mut rest = &blocks[..];
        while let Some(len) = unpacker.unpack_next(rest, &mut unpacked).unwrap() {
            assert!(format == Format::V2 || rest[0] < 2, "format 1 has no history");
            rest = &rest[len..];
        }
        assert!(unpacked.len() >= complete, "a complete frame is held back");
        assert!(given - unpacked.len() < MAX_BLOCK_LEN, "more than a block is held back");
    }
    assert!(unpacked == stream);
}

#[test]
fn unpacking_gives_back_every_byte_of_any_stream_in_any_pieces() {
    for seed in 0..400 {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let direction = if rng.bool() { Requests } else { Replies };
        let longest_payload = if seed % 8 == 0 { 2 * MAX_BLOCK_LEN } else { 500 };
        let mut stream = varied_stream(&mut rng, direction, longest_payload);
        for _ in 0..[0, 1, 10][rng.usize(..3)] {
            damage(&mut rng, &mut stream);
        }
        let format = if rng.bool() { Format::V1 } else { Format::V2 };
        check_round_trip(&mut rng, direction, format, &stream);
    }
}

#[test]
fn a_change_of_any_single_byte_of_a_frame_is_carried_faithfully() {
    let record = records(&events(&mut Rng::with_seed(1), 2), 2, Some(9));
    let polled = poll_reply(PollLayout::V0_10, &record.repeat(2));
    for (direction, stream) in [(Requests, send(&record)), (Replies, polled)] {
        for at in 0..stream.len() {
            let mut damaged = stream.clone();
            damaged[at] ^= 1;
            packed_len(direction, Effort::Columns, &damaged);
        }
    }
}

#[test]
fn a_block_may_end_anywhere_in_a_record() {
    let mut rng = Rng::with_seed(2);
    let small = records(&events(&mut rng, 4), 2, None);
    for room in (0..600).step_by(7) {
        let payload = vec![b'x'; MAX_BLOCK_LEN - 256 - 16 - 256 - 48 - room];
        let large = records(&[SampleMessage { payload, ..SampleMessage::default() }], 1, None);
        let stream = poll_reply(PollLayout::V0_9, &[&large[..], &small].concat());
        let last_checksum = &small[small.len() / 2..][256..264];
        let blocks = pack_all(Replies, Effort::Columns, &stream);
        assert!(unpack_all(&blocks).unwrap() == stream);
        assert!(blocks.len() < stream.len() - 800 && !contains(&blocks, last_checksum), "{room}");
    }
}

#[test]
fn the_frames_of_a_real_server_survive_and_lose_their_checksums() {
    let mut records = 0;
    for entry in fs::read_dir(golden_folder("iggy")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "bin") {
            continue;
        }
        let bytes = fs::read(&path).unwrap();
        let direction = if bytes[60] == 5 { Requests } else { Replies };
        packed_len(direction, Effort::Fast, &bytes);
        if direction == Replies && bytes.len() > 600 && bytes[272 + 52..272 + 256] == [0; 204] {
            let blocks = pack_all(direction, Effort::Columns, &bytes);
            assert!(!contains(&blocks, &bytes[272 + 40..][..8]), "{path:?}: the record's");
            assert!(!contains(&blocks, &bytes[272 + 256..][..8]), "{path:?}: the message's");
            records += 1;
        }
    }
    assert!(records > 3, "only {records} replies with records");
}

#[test]
fn a_message_costs_its_id_and_its_compressed_payload_in_every_layout() {
    let messages = events(&mut Rng::with_seed(3), 3_000);
    let payloads: Vec<u8> = messages.iter().flat_map(|message| message.payload.clone()).collect();
    let floor = zstd::bulk::compress(&payloads, 1).unwrap().len() + 16 * messages.len();
    let sent = send(&records(&messages, messages.len(), None));
    assert!(packed_len(Requests, Effort::Fast, &sent) < floor + 2 * messages.len());
    for (layout, batch) in LAYOUTS.into_iter().zip([1_000, 1, 10, 100]) {
        let producer = (batch < 100).then_some(5 << 20);
        let polled = poll_reply(layout, &records(&messages, batch, producer));
        let len = packed_len(Replies, Effort::Fast, &polled);
        // Batches of one fill five blocks with their headers, and zstd starts anew in each.
        assert!(len < floor + 4 * messages.len(), "{layout:?}: {len} bytes, at least {floor}");
    }
}

#[test]
fn ids_that_count_up_and_repeated_user_headers_cost_almost_nothing() {
    let message = |nth: u128| SampleMessage {
        id: u128::MAX / 3 + nth,
        user_headers: b"\x02\x04\0\0\0kind\x02\x05\0\0\0order".to_vec(),
        ..SampleMessage::default()
    };
    let messages: Vec<SampleMessage> = (0..2_000).map(message).collect();
    let len = packed_len(Requests, Effort::Fast, &send(&records(&messages, 2_000, None)));
    assert!(len < 400, "{len} bytes");
}

#[test]
fn more_effort_gives_fewer_bytes() {
    let stream = send(&records(&events(&mut Rng::with_seed(4), 2_000), 2_000, None));
    let lengths = Effort::LADDER.map(|effort| packed_len(Requests, effort, &stream));
    assert!(Effort::LADDER.is_sorted() && lengths[0] == stream.len() + BLOCK_HEADER_LEN);
    assert!(lengths.is_sorted_by(|more, fewer| more > fewer), "{lengths:?}");
}

#[test]
fn random_payloads_cost_no_extra_bytes_and_repeated_ones_shrink() {
    let mut rng = Rng::with_seed(5);
    for len in [100, 1_000, 100_000, 600_000] {
        let mut messages = events(&mut rng, 600_000 / len / 4 + 1);
        messages.iter_mut().for_each(|message| message.payload = random_bytes(&mut rng, len));
        let stream = send(&records(&messages, messages.len(), None));
        assert!(packed_len(Requests, Effort::Strongest, &stream) < stream.len(), "{len}");
    }
    let payload = random_bytes(&mut rng, 1_000);
    let messages = vec![SampleMessage { payload, ..SampleMessage::default() }; 200];
    assert!(packed_len(Requests, Effort::Fast, &send(&records(&messages, 200, None))) < 40_000);
}

#[test]
fn a_message_that_is_larger_than_a_block_is_compressed_and_its_successors_are_packed() {
    let mut messages = events(&mut Rng::with_seed(6), 3);
    messages[1].payload = b"a long text ".repeat(MAX_BLOCK_LEN / 4);
    let stream = send(&records(&messages, 3, None));
    assert!(packed_len(Requests, Effort::Fast, &stream) < 1_000);
    let last_checksum = &stream[stream.len() - messages[2].payload.len() - 48..][..8];
    assert!(!contains(&pack_all(Requests, Effort::Columns, &stream), last_checksum));
}

#[test]
fn the_poll_of_an_idle_mirror_and_its_reply_shrink_to_less_than_a_third() {
    let poll = fs::read(golden_folder("iggy").join("raw_033_c1_req_nr100.bin")).unwrap();
    assert!(packed_len(Requests, Effort::Fast, &poll) < poll.len() / 3);
    let reply = poll_reply(PollLayout::V0_10, &[]);
    assert!(packed_len(Replies, Effort::Fast, &reply) < reply.len() / 3);
}

#[test]
fn a_message_that_fails_its_checksum_travels_as_it_is() {
    let messages = events(&mut Rng::with_seed(7), 1);
    let mut stream = send(&records(&messages, 1, None));
    *stream.last_mut().unwrap() ^= 1;
    let message = &stream[stream.len() - messages[0].payload.len() - 48..];
    assert!(contains(&pack_all(Requests, Effort::Columns, &stream), message));
}

#[test]
fn frames_with_credentials_and_unknown_frames_are_never_compressed() {
    let body = b"password ".repeat(40);
    // A login, a bind, the old logins, a new user, a changed password, a new token, and unknowns.
    let requests = [(1, 0), (2, 15), (2, 14), (2, 38), (2, 44), (141, 0), (144, 0), (2, 9_999)];
    let requests = requests.map(|(operation, code)| (Requests, operation, code));
    let replies = [1, 146, 200].map(|operation| (Replies, operation, 0));
    for (direction, operation, code) in requests.into_iter().chain(replies) {
        let secret = frame(direction, operation, code, &body);
        let other = frame(direction, 2, 1, &[]);
        let stream = [&other[..], &secret, &other].concat();
        let blocks = pack_all(direction, Effort::Strongest, &stream);
        assert!(contains(&blocks, &secret), "operation {operation}, code {code}");
        assert!(blocks.len() < secret.len() + other.len(), "its neighbours are packed");
        for cut in [100, 256, 256 + 100, 512] {
            let mut packer = Packer::new(direction, Format::V2);
            let mut blocks = Vec::new();
            packer.pack(&stream[..cut], Effort::Fast, &mut blocks);
            packer.flush(Effort::Fast, &mut blocks);
            packer.pack(&stream[cut..], Effort::Fast, &mut blocks);
            assert!(contains(&blocks, &body), "operation {operation}, cut at {cut}");
        }
    }
}

#[test]
fn every_damaged_byte_of_a_block_is_noticed_or_changes_nothing() {
    let stream = send(&records(&events(&mut Rng::with_seed(8), 10), 10, None));
    for effort in [Effort::Plain, Effort::Columns, Effort::Fast] {
        let block = pack_all(Requests, effort, &stream);
        for at in 0..block.len() {
            let mut damaged = block.clone();
            damaged[at] ^= 1 << (at % 8);
            let mut out = b"earlier".to_vec();
            match Unpacker::new().unpack_next(&damaged, &mut out) {
                Ok(Some(_)) => assert!(out[7..] == stream, "byte {at}"),
                Ok(None) | Err(_) => assert_eq!(out, b"earlier", "byte {at}"),
            }
        }
    }
}

#[test]
fn blocks_beyond_the_limits_are_refused() {
    let block = |encoding: u32, packed: usize, original: usize, body: &[u8]| {
        let lengths = [(packed as u32) << 8 | encoding, original as u32, 0, 0];
        unpack_all(&[&lengths.map(u32::to_le_bytes).concat(), body].concat()).unwrap_err()
    };
    let too_long = MAX_BLOCK_LEN + 1;
    assert_eq!(block(3, 1, 1, b""), UnpackError::UnknownEncoding(3));
    assert_eq!(block(0, 0, 0, b""), UnpackError::OriginalLength(0));
    assert_eq!(block(1, 9, too_long, b""), UnpackError::OriginalLength(too_long));
    assert_eq!(block(1, 9, 8, b""), UnpackError::PackedLength { packed: 9, original: 8 });
    assert_eq!(block(0, 1, 1, b"x"), UnpackError::Hash);
    // A column that announces 30 bytes and holds a megabyte, and one that announces the megabyte.
    let bomb = zstd::bulk::compress(&vec![0; 1 << 20], 1).unwrap();
    let body = [&[30 << 2 | 1, bomb.len() as u8][..], &bomb].concat();
    assert!(matches!(block(1, body.len(), 1_000, &body), UnpackError::Compression(_)));
    let body = [&[0x81, 0x80, 0x80, 0x02, bomb.len() as u8][..], &bomb].concat();
    assert_eq!(block(1, body.len(), 1_000, &body), UnpackError::Columns);
}

/// The frame that `bytes` hold, as a tracker sees it that gets them one at a time.
fn tracked(direction: Direction, bytes: &[u8]) -> Frame {
    let mut tracker = FrameTracker::new(direction);
    for (nth, byte) in (1..).zip(bytes) {
        assert_eq!(tracker.advance(&[*byte]), 1);
        assert_eq!(tracker.remaining(), if nth < 256 { 256 } else { bytes.len() } - nth);
        assert_eq!(tracker.is_between_frames(), nth == bytes.len());
    }
    tracker.frame().unwrap()
}

#[test]
fn the_tracker_tells_an_accepted_login_from_every_other_reply() {
    let golden = |name: &str| fs::read(golden_folder("iggy").join(name)).unwrap();
    let login = tracked(Requests, &golden("raw_009_c1_req_op1.bin"));
    let mut accepted = golden("raw_010_c1_rep_op1_status0.bin");
    assert!(login.is_login() && tracked(Replies, &accepted).accepts(&login));
    assert!(!tracked(Replies, &golden("raw_006_c1_evict9.bin")).accepts(&login));
    accepted[256] = 1;
    assert!(!tracked(Replies, &accepted).accepts(&login), "its result is an error");

    let bind = tracked(Requests, &frame(Requests, 2, 15, &[7; 80]));
    let ping = tracked(Requests, &frame(Requests, 2, 1, &[]));
    let bound = tracked(Replies, &frame(Replies, 2, 0, &[7; 24]));
    assert!(bound.accepts(&bind) && !bound.accepts(&ping) && !bound.accepts(&login));
    assert!(!tracked(Replies, &frame(Replies, 2, 40, &[])).accepts(&bind));
    let pong = tracked(Replies, &frame(Replies, 2, 0, &[]));
    assert!(!pong.accepts(&bind), "a ping may have the number of a bind");
}

#[test]
fn the_tracker_stops_after_headers_and_frames_and_is_lost_at_an_impossible_size() {
    let stream =
        [frame(Requests, 2, 1, &[1; 10]), frame(Requests, 2, 1, &[]), vec![0; 900]].concat();
    let mut tracker = FrameTracker::new(Requests);
    let mut at = 0;
    for expected in [256, 10, 256, 256, 644] {
        assert_eq!(tracker.is_lost(), expected == 644);
        assert_eq!(tracker.advance(&stream[at..]), expected);
        at += expected;
    }
}

/// The files were packed by version 1 of the format. Blocks without zstd must stay the same byte
/// for byte. Those with zstd must stay readable, since another release of zstd may write others.
#[test]
fn the_golden_blocks_of_version_1_are_read_and_written() {
    for (direction, name) in [(Requests, "requests"), (Replies, "replies")] {
        let read = |kind| fs::read(golden_folder("gateway").join(format!("v1.{name}.{kind}")));
        let stream = read("original").unwrap();
        for kind in ["columns", "zstd"] {
            assert!(unpack_all(&read(kind).unwrap()).unwrap() == stream, "{name}.{kind}");
        }
        assert!(pack_all(direction, Effort::Columns, &stream) == read("columns").unwrap());
    }
}
