//! Fuzz targets for the gateway's protocol: the handshake, the unpacking of untrusted blocks, and
//! the rule that packing and unpacking any stream returns the same bytes.

use std::time::Duration;

use fastrand::Rng;

use crate::gateway::codec::samples::{pack_all, pack_live, unpack_all, varied_stream};
use crate::gateway::codec::{BlockHeader, Direction, Effort, Format, MAX_BLOCK_LEN, Unpacker};
use crate::gateway::handshake::{Answer, Hello, PREFIX_LEN, Prefix, Refusal};

/// Unpacks `data` as blocks. It also packs `data` as a stream, and expects every byte back.
pub(super) fn blocks(data: &[u8]) -> bool {
    let direction = if data.get(60) == Some(&5) { Direction::Requests } else { Direction::Replies };
    let effort = if data.len().is_multiple_of(4) { Effort::Fast } else { Effort::Columns };
    let packed = pack_all(direction, effort, data);
    assert!(unpack_all(&packed).is_ok_and(|unpacked| unpacked == data));
    // The second copy is packed against the history that the first has left.
    let twice = data.repeat(2);
    assert!(unpack_all(&pack_live(direction, effort, &twice)).is_ok_and(|bytes| bytes == twice));

    let mut unpacker = Unpacker::new();
    let mut rest = data;
    loop {
        let mut out = Vec::new();
        let Ok(Some(len)) = unpacker.unpack_next(rest, &mut out) else {
            assert!(out.is_empty(), "a refused block has given bytes");
            return rest.is_empty() || packed.len() < data.len();
        };
        let announced = BlockHeader::parse(rest).ok().flatten().map(|header| header.original_len());
        assert!(announced == Some(out.len()) && out.len() <= MAX_BLOCK_LEN);
        rest = &rest[len..];
    }
}

pub(super) fn blocks_seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    let mut rng = Rng::with_seed(1);
    for direction in [Direction::Requests, Direction::Replies].repeat(4) {
        let stream = varied_stream(&mut rng, direction, 500);
        seeds.push(pack_all(direction, Effort::Fast, &stream));
        seeds.push(pack_live(direction, Effort::Fast, &stream.repeat(2)));
        let columns = pack_all(direction, Effort::Columns, &stream);
        seeds.extend((columns.len() < stream.len()).then_some(stream));
        seeds.push(columns);
    }
    seeds
}

/// Reads `data` as a hello and as an answer. What is accepted survives being written again, and has
/// no text that could act on a terminal.
pub(super) fn handshake(data: &[u8]) -> bool {
    fn split(message: &[u8]) -> Option<(Prefix, &[u8])> {
        let prefix = Prefix::parse(message.get(..PREFIX_LEN)?).ok()?;
        Some((prefix, message[PREFIX_LEN..].get(..prefix.body_len)?))
    }
    let read_hello = |bytes: &[u8]| split(bytes).and_then(|(of, body)| Hello::parse(of, body).ok());
    let read_answer =
        |bytes: &[u8]| split(bytes).and_then(|(of, body)| Answer::parse(of, body).ok());
    let hello = read_hello(data);
    let answer = read_answer(data);
    if let Some(hello) = &hello {
        assert!(!hello.node.contains(char::is_control));
        assert_eq!(read_hello(&hello.encode()).as_ref(), Some(hello));
    }
    if let Some(answer) = &answer {
        assert!(!matches!(answer, Answer::Refused(_, why) if why.contains(char::is_control)));
        assert!(read_answer(&answer.encode()).is_some());
    }
    hello.is_some() || answer.is_some()
}

pub(super) fn handshake_seeds() -> Vec<Vec<u8>> {
    let dial_timeout = Duration::from_secs(3);
    let hello = |format| Hello { node: "east.example:8090".into(), dial_timeout, format }.encode();
    let connected = |format| Answer::Connected(([10, 0, 0, 1], 8090).into(), format).encode();
    vec![
        hello(Format::V1),
        hello(Format::V2),
        connected(Format::V1),
        connected(Format::V2),
        Answer::Refused(Refusal::Busy, "raise --max-connections".into()).encode(),
    ]
}
