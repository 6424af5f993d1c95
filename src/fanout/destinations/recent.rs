//! A cache in front of the destination table, for names of typical length. Names are stored inline
//! as a few words, so a lookup follows no pointer and makes no call.
//!
//! The cache is cleared when entries are removed. Names that hash to the same entry evict each
//! other, which at worst costs one table lookup per row.

use std::cell::Cell;

use super::DestId;

/// Four times the default `max_destinations`, so that collisions are rare.
const SEATS: usize = 1024;
/// 2^64 over the golden ratio: the multiplier of Fibonacci hashing.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// The last result for each cache entry.
#[derive(Debug)]
pub(super) struct Recent(Box<[Cell<Seat>; SEATS]>);

/// Stream, topic and their record.
type Seat = (Name, Name, DestId);

const NO_NAME: Name = Name { first: 0, last: 0, length: 0 };
const EMPTY_SEAT: Seat = (NO_NAME, NO_NAME, DestId(0));

/// A name of 1 to 16 bytes, stored as its two ends, which may overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Name {
    first: u64,
    last: u64,
    length: usize,
}

impl Default for Recent {
    fn default() -> Recent {
        Recent(Box::new([EMPTY_SEAT; SEATS].map(Cell::new)))
    }
}

impl Recent {
    pub fn clear(&mut self) {
        self.0.iter().for_each(|seat| seat.set(EMPTY_SEAT));
    }

    /// The cached result of `look_up` for these names.
    #[inline(always)]
    pub fn find(
        &self,
        stream: &[u8],
        topic: &[u8],
        look_up: impl FnOnce() -> Option<DestId>,
    ) -> Option<DestId> {
        let Some(stream) = Name::of(stream) else { return look_up() };
        let Some(topic) = Name::of(topic) else { return look_up() };
        let hash = topic.hash(stream.hash(0));
        let seat = &self.0[(hash >> (u64::BITS - SEATS.ilog2())) as usize];
        match seat.get() {
            (one, other, dest) if one == stream && other == topic => Some(dest),
            _ => look_up().inspect(|dest| seat.set((stream, topic, *dest))),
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
