//! The blocks that a gateway and a daemon receive from each other, and the streams that they pack.

use fastrand::Rng;

use crate::gateway::codec::samples::{pack_all, unpack_all, varied_stream};
use crate::gateway::codec::{BlockHeader, Direction, Effort, MAX_BLOCK_LEN, Unpacker};

/// Unpacks `data` as blocks. It also packs `data` as a stream, and expects every byte back.
pub(super) fn blocks(data: &[u8]) -> bool {
    let direction = if data.get(60) == Some(&5) { Direction::Requests } else { Direction::Replies };
    let effort = if data.len().is_multiple_of(4) { Effort::Fast } else { Effort::Columns };
    let packed = pack_all(direction, effort, data);
    assert!(unpack_all(&packed).is_ok_and(|unpacked| unpacked == data));

    let mut rest = data;
    loop {
        let mut out = Vec::new();
        let Ok(Some(len)) = Unpacker::new().unpack_next(rest, &mut out) else {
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
        let columns = pack_all(direction, Effort::Columns, &stream);
        seeds.extend((columns.len() < stream.len()).then_some(stream));
        seeds.push(columns);
    }
    seeds
}
