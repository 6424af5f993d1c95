//! Writers of the mirrored topics. A message is known by its number in the partition.

use crate::batch::TopicName;
use crate::iggy_wire::build::{Message, build_record};

use crate::sim::agenda::EPOCH;
use crate::sim::cluster::Found;
use crate::sim::scenario::{EAST, Topic, WEST};
use crate::sim::shadow::Line;
use crate::sim::world::World;

/// What others write to a destination.
pub const FOREIGN: &[u8] = b"foreign";
/// A large message has so many bytes, up to 97 times.
const LARGE: usize = 3000;

/// Writes `count` messages, `size` in a batch; the last one may be large.
pub fn write(
    world: &mut World,
    topics: &[Topic],
    line: &mut Line,
    (count, size): (u64, u64),
    is_large: bool,
) {
    let name = &topics[line.topic].name;
    let now = world.agenda.wall();
    let end = line.next + count;
    while line.next < end {
        let until = (line.next + size).min(end);
        let payload = |number| payload(number, is_large && number + 1 == end);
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

/// One message at the destination that is none of the copy.
pub fn write_foreign(world: &mut World, name: &TopicName, partition: u32) {
    let message = Message { payload: FOREIGN, ..Message::default() };
    let batch = build_record(&[message]).expect("a batch");
    let now = world.agenda.wall();
    world.clusters[WEST].append((&name.stream, &name.topic), partition, &batch, now);
    world.shared.insert((name.clone(), partition));
}

fn payload(number: u64, is_large: bool) -> Vec<u8> {
    // Every fourth message is so long that a reader proves its log by time after it.
    let filler = number * 31 % 97 + if number % 4 == 3 { 600 } else { 0 };
    let filler = usize::try_from(filler).expect("a small number");
    let filler = if is_large { (filler + 1) * LARGE } else { filler };
    [format!("{number} ").into_bytes(), vec![b'.'; filler]].concat()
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
    let is_whole = found.payload == payload(number, found.payload.len() > LARGE)
        && found.id == id(number)
        && found.origin_timestamp == EPOCH + number
        && found.headers.is_empty();
    assert!(is_whole, "message {number} arrived as {found:?}");
    number
}
