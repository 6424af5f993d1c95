//! Writers of the mirrored topics. A message is known by its number in the partition.

use tidegate::iggy_wire::build::{Message, build_record};

use crate::agenda::EPOCH;
use crate::cluster::Found;
use crate::scenario::{EAST, Topic};
use crate::shadow::Line;
use crate::world::World;

/// Writes `count` messages, `size` in a batch.
pub fn write(world: &mut World, topics: &[Topic], line: &mut Line, count: u64, size: u64) {
    let name = &topics[line.topic].name;
    let now = world.agenda.wall();
    let end = line.next + count;
    while line.next < end {
        let until = (line.next + size).min(end);
        let payloads: Vec<Vec<u8>> = (line.next..until).map(payload).collect();
        let message = |(number, payload)| Message {
            id: id(number),
            origin_timestamp: EPOCH + number,
            payload,
            user_headers: &[],
        };
        let numbered = (line.next..).zip(payloads.iter().map(Vec::as_slice));
        let batch = build_record(&numbered.map(message).collect::<Vec<_>>()).expect("a batch");
        world.clusters[EAST].append((&name.stream, &name.topic), line.partition, &batch, now);
        line.next = until;
    }
}

fn payload(number: u64) -> Vec<u8> {
    let filler = usize::try_from(number * 31 % 97).expect("a small number");
    let mut payload = format!("{number} ").into_bytes();
    payload.resize(payload.len() + filler, b'.');
    payload
}

/// Ids may be zero and repeat.
fn id(number: u64) -> u128 {
    u128::from(number % 7)
}

/// The number of a message; everything about it must be as it was written.
pub fn number(found: &Found) -> u64 {
    let digits = found.payload.split(|byte| *byte == b' ').next().unwrap_or_default();
    let text = std::str::from_utf8(digits).expect("a number");
    let number: u64 = text.parse().expect("a number");
    let is_whole = found.payload == payload(number)
        && found.id == id(number)
        && found.origin_timestamp == EPOCH + number
        && found.headers.is_empty();
    assert!(is_whole, "M2: message {number} arrived as {found:?}");
    number
}
