//! A cache in front of the destination table, for names of typical length. Names are stored inline
//! as a few words, so a lookup follows no pointer and makes no call.
//!
//! The cache is cleared when entries are removed. Names that hash to the same entry evict each
//! other, which at worst costs one table lookup per row.

use std::cell::Cell;

/// Four times the default `max_destinations`, so that collisions are rare.
const SEATS: usize = 1024;
/// 2^64 over the golden ratio: the multiplier of Fibonacci hashing.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// The last result for each cache entry.
#[derive(Debug)]
pub(super) struct Recent<V: Copy>(Box<[Cell<Seat<V>>; SEATS]>);

/// Two names, such as a stream and a topic, and their result.
type Seat<V> = (Name, Name, V);

const NO_NAME: Name = Name { first: 0, last: 0, length: 0 };

/// A name of 1 to 16 bytes, stored as its two ends, which may overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Name {
    first: u64,
    last: u64,
    length: usize,
}

impl<V: Copy> Recent<V> {
    /// `filler` stands in the unused seats, and is never returned.
    pub fn new(filler: V) -> Recent<V> {
        Recent(Box::new([(NO_NAME, NO_NAME, filler); SEATS].map(Cell::new)))
    }

    pub fn clear(&mut self) {
        self.0.iter().for_each(|seat| seat.set((NO_NAME, NO_NAME, seat.get().2)));
    }

    /// The cached result of `look_up` for these names.
    #[inline(always)]
    pub fn find(
        &self,
        (stream, topic): (&[u8], &[u8]),
        look_up: impl FnOnce() -> Option<V>,
    ) -> Option<V> {
        let Some(stream) = Name::of(stream) else { return look_up() };
        let Some(topic) = Name::of(topic) else { return look_up() };
        let hash = topic.hash(stream.hash(0));
        let seat = &self.0[(hash >> (u64::BITS - SEATS.ilog2())) as usize];
        match seat.get() {
            (one, other, found) if one == stream && other == topic => Some(found),
            _ => look_up().inspect(|found| seat.set((stream, topic, *found))),
        }
    }
}

impl Name {
    #[inline(always)]
    fn of(name: &[u8]) -> Option<Name> {
        fn ends<const N: usize>(name: &[u8]) -> Option<[[u8; N]; 2]> {
            Some([*name.first_chunk()?, *name.last_chunk()?])
        }
        let [first, last] = match name.len() {
            4..=8 => ends(name)?.map(|end| u32::from_le_bytes(end).into()),
            9..=16 => ends(name)?.map(u64::from_le_bytes),
            2..=3 => ends(name)?.map(|end| u16::from_le_bytes(end).into()),
            1 => ends(name)?.map(|[only]| only.into()),
            _ => return None,
        };
        Some(Name { first, last, length: name.len() })
    }

    /// The high bits of the result are the well-mixed ones. Numbered names differ at their end, so
    /// the end is moved to the low bits of the input.
    #[inline(always)]
    fn hash(self, seed: u64) -> u64 {
        (seed ^ self.first).wrapping_add(self.last.rotate_left(24)).wrapping_mul(GOLDEN)
    }
}
