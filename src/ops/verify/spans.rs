//! Chooses the upstream offsets that `verify` compares: all that have a copy according to the saved
//! offset map, or a sample of them.

use crate::batch::target;
use crate::statefile::FeedState;

/// A sample is read in about this many blocks.
const BLOCKS: f64 = 256.0;
/// The fewest messages in a block.
const SMALLEST_BLOCK: u64 = 16;

/// Consecutive upstream offsets whose copies are consecutive too. It may be empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OffsetSpan {
    pub from: u64,
    pub to: u64,
    delta: i64,
}

impl OffsetSpan {
    /// The spans below the saved position, one for each piece of the offset map.
    pub fn all(entry: &FeedState) -> Vec<OffsetSpan> {
        let pieces = entry.deltas.iter().enumerate();
        let reached = pieces.filter(|(_, piece)| piece.from_upstream <= entry.position);
        let spans = reached.map(|(index, piece)| {
            let from = piece.from_upstream;
            let next = entry.deltas.get(index + 1);
            let len = next.map_or(u64::MAX, |next| target(next).saturating_sub(target(piece)));
            let limit = next.map_or(u64::MAX, |next| next.from_upstream).min(entry.position);
            OffsetSpan {
                from,
                to: from.saturating_add(len).min(limit).max(from),
                delta: piece.delta,
            }
        });
        spans.collect()
    }

    pub fn len(&self) -> u64 {
        self.to - self.from
    }

    pub fn downstream(&self, upstream: u64) -> u64 {
        upstream.saturating_add_signed(self.delta)
    }

    pub fn upstream(&self, downstream: u64) -> u64 {
        downstream.saturating_add_signed(self.delta.saturating_neg())
    }
}

/// Alternates blocks that are compared with random distances that are not.
#[derive(Debug)]
pub(super) struct Sampler {
    block: u64,
    /// Twice the mean distance between two blocks.
    longest_skip: u64,
    random: fastrand::Rng,
}

impl Sampler {
    /// Selects about `share` of `total` messages. `share` is above 0 and at most 1.
    pub fn new(share: f64, total: u64, seed: u64) -> Sampler {
        let random = fastrand::Rng::with_seed(seed);
        if share >= 1.0 {
            return Sampler { block: u64::MAX, longest_skip: 0, random };
        }
        let block = ((total as f64 * share / BLOCKS) as u64).max(SMALLEST_BLOCK);
        let longest_skip = (2.0 * block as f64 * (1.0 / share - 1.0)).ceil() as u64;
        Sampler { block, longest_skip, random }
    }

    /// The end of a block that begins at `from`, in a span that ends at `to`.
    pub fn block_end(&self, from: u64, to: u64) -> u64 {
        from.saturating_add(self.block).min(to)
    }

    /// Where the block after `end` begins. The last block of a span is never passed over.
    pub fn next_block(&mut self, end: u64, to: u64) -> u64 {
        let next = end.saturating_add(self.random.u64(0..=self.longest_skip));
        next.min(to.saturating_sub(self.block)).max(end)
    }
}
