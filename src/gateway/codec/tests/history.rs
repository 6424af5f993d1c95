//! The blocks of format 2 that refer to the history of their connection.

use super::*;
use crate::gateway::codec::samples::pack_live;

/// The size of each frame's blocks, if the frames are packed one at a time and survive.
fn packed_lengths(direction: Direction, format: Format, frames: &[Vec<u8>]) -> Vec<usize> {
    let mut packer = Packer::new(direction, format);
    let mut blocks = Vec::new();
    let pack = |frame: &Vec<u8>| {
        let before = blocks.len();
        packer.pack(frame, Effort::Fast, &mut blocks);
        blocks.len() - before
    };
    let lengths = frames.iter().map(pack).collect();
    assert!(unpack_all(&blocks).unwrap() == frames.concat());
    lengths
}

/// A reply that lists topics, of which the one at position `grown` has a new message.
fn listing(topics: usize, grown: usize) -> Vec<u8> {
    let mut rng = Rng::with_seed(1);
    let topic = |nth| {
        let counters = [rng.u64(..), rng.u64(..1 << 40) + u64::from(nth == grown)];
        [&counters.map(u64::to_le_bytes).concat()[..], &b"an option ".repeat(32)].concat()
    };
    frame(Replies, 2, 0, &Vec::from_iter((0..topics).flat_map(topic)))
}

/// Frames with one message each.
fn single_messages(direction: Direction, messages: &[SampleMessage]) -> Vec<Vec<u8>> {
    let frame = |(nth, message): (u64, _)| {
        let time = 1_767_225_600_000_000 + 500 * nth;
        let record = SampleRecord { base_offset: nth, time, ..SampleRecord::default() };
        let record = record.with(std::slice::from_ref(message));
        if direction == Requests { send(&record) } else { poll_reply(PollLayout::V0_9, &record) }
    };
    (0..).zip(messages).map(frame).collect()
}

#[test]
fn a_long_connection_survives_any_mix_of_blocks_with_and_without_history() {
    for seed in 0..20 {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let direction = if rng.bool() { Requests } else { Replies };
        let parts = [50, 500, 5_000, 100_000].map(|len| varied_stream(&mut rng, direction, len));
        let stream = Vec::from_iter((0..20).map(|_| &parts[rng.usize(..4)][..])).concat();
        check_round_trip(&mut rng, direction, Format::V2, &stream);
        assert!(unpack_all(&pack_live(direction, Effort::Fast, &stream)).unwrap() == stream);
    }
}

#[test]
fn a_listing_that_hardly_changes_shrinks_to_a_fraction() {
    for topics in [100, 400] {
        let lookup = frame(Replies, 2, 0, &b"a partition ".repeat(200));
        let frames = [listing(topics, 0), lookup, listing(topics, 50)];
        let [alone, repeated] =
            [Format::V1, Format::V2].map(|format| packed_lengths(Replies, format, &frames)[2]);
        assert!(repeated < alone / 3, "{topics} topics: {repeated} bytes, and {alone} alone");
    }
}

#[test]
fn a_single_message_takes_little_more_than_half_with_the_history() {
    let mut messages = events(&mut Rng::with_seed(2), 200);
    for message in &mut messages {
        message.user_headers = b"\x02\x0c\0\0\0content-type\x02\x04\0\0\0json".repeat(2);
    }
    for direction in [Requests, Replies] {
        let frames = single_messages(direction, &messages);
        let total = |format| packed_lengths(direction, format, &frames).iter().sum::<usize>();
        let alone = total(Format::V1);
        let with_history = total(Format::V2);
        assert!(with_history < alone * 6 / 10, "{with_history} bytes, and {alone} alone");
    }
}

#[test]
fn a_backlog_is_packed_exactly_as_in_format_1() {
    let polled =
        poll_reply(PollLayout::V0_9, &records(&events(&mut Rng::with_seed(3), 4_000), 500, None));
    assert!(polled.len() > MAX_BLOCK_LEN);
    assert!(pack_live(Replies, Effort::Fast, &polled) == pack_all(Replies, Effort::Fast, &polled));
}

/// If a secret were in the history, a payload that repeats it would pack into fewer bytes.
#[test]
fn neither_credentials_nor_headers_help_to_compress_a_later_payload() {
    let mut rng = Rng::with_seed(4);
    let [secret, wrong] =
        [(); 2].map(|()| Vec::from_iter((0..1_500).map(|_| rng.alphabetic() as u8)));
    let guess_after = |direction, earlier: Vec<u8>| {
        let guess = SampleMessage { payload: secret.clone(), ..SampleMessage::default() };
        let frames = [vec![earlier], single_messages(direction, &[guess])].concat();
        packed_lengths(direction, Format::V2, &frames)[1]
    };
    // A login, a bind, a new user, a changed password, and the replies with a session and a token.
    let requests = [(1, 0), (2, 15), (141, 0), (144, 0)].map(|(op, code)| (Requests, op, code));
    for (direction, op, code) in requests.into_iter().chain([(Replies, 1, 0), (Replies, 146, 0)]) {
        let [right, other] =
            [&secret, &wrong].map(|body| guess_after(direction, frame(direction, op, code, body)));
        assert_eq!(right, other, "operation {op}, code {code}");
    }
    let with_client_id = |id: &[u8]| {
        let mut ping = frame(Requests, 2, 1, &[]);
        ping[128..144].copy_from_slice(&id[..16]);
        // The second ping makes the framing of the guess equally long in both cases.
        [ping, frame(Requests, 2, 1, &[])].concat()
    };
    let [right, other] = [&secret, &wrong].map(|id| guess_after(Requests, with_client_id(id)));
    assert_eq!(right, other);
    let [right, other] =
        [&secret, &wrong].map(|body| guess_after(Replies, frame(Replies, 2, 0, body)));
    assert!(right < other / 4, "an ordinary reply does enter the history");
}

#[test]
fn a_history_that_begins_like_a_zstd_dictionary_is_used_as_plain_text() {
    let payload =
        [&[0x37, 0xa4, 0x30, 0xec][..], &random_bytes(&mut Rng::with_seed(5), 300)].concat();
    let messages = vec![SampleMessage { payload, ..SampleMessage::default() }; 2];
    let lengths = packed_lengths(Requests, Format::V2, &single_messages(Requests, &messages));
    assert!(lengths[1] < 100, "{lengths:?}");
}

#[test]
fn a_damaged_or_missing_block_never_gives_wrong_bytes() {
    let stream = single_messages(Requests, &events(&mut Rng::with_seed(6), 4)).concat();
    let blocks = pack_live(Requests, Effort::Fast, &stream);
    for at in 0..blocks.len() {
        let mut damaged = blocks.clone();
        damaged[at] ^= 1 << (at % 8);
        assert!(unpack_all(&damaged).ok().is_none_or(|bytes| stream.starts_with(&bytes)), "{at}");
    }
    let first_len = BLOCK_HEADER_LEN + BlockHeader::parse(&blocks).unwrap().unwrap().packed_len();
    assert!(unpack_all(&blocks[first_len..]).is_err());
}

/// As for version 1, only the blocks without zstd must stay the same byte for byte.
#[test]
fn the_golden_blocks_of_version_2_are_read_and_written() {
    for (direction, name) in [(Requests, "requests"), (Replies, "replies")] {
        let read = |kind| fs::read(golden_folder("gateway").join(format!("v2.{name}.{kind}")));
        let stream = read("original").unwrap();
        for kind in ["columns", "zstd"] {
            assert!(unpack_all(&read(kind).unwrap()).unwrap() == stream, "{name}.{kind}");
        }
        assert!(pack_live(direction, Effort::Columns, &stream) == read("columns").unwrap());
    }
}
