//! Decides where in the allocator's region a large buffer goes, and which free pages return to the
//! kernel. It only does the bookkeeping, and touches no memory.
//!
//! A buffer takes the lowest place that is resident, or else the lowest that is free. Pages are
//! returned from the top, so the resident ones stay together and serve buffers of any size.

use std::ops::Range;

/// Pages are returned in units of this size where possible, which keeps huge pages whole.
pub(super) const HUGE_PAGE: usize = 2 << 20;

/// What a buffer has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pages {
    Resident,
    /// The kernel has yet to supply some of them.
    Fresh,
}

/// The state of a range of addresses.
#[derive(Debug)]
pub(super) struct Arena {
    free: Ranges,
    /// The free pages that are resident.
    spare: Ranges,
    /// The bytes that are in use or spare.
    resident: usize,
    /// The highest end of a buffer that was placed since [`Arena::trim_idle`].
    needed: usize,
}

impl Arena {
    pub fn new(addresses: Range<usize>) -> Arena {
        let mut free = Ranges::default();
        free.insert(addresses);
        Arena { free, spare: Ranges::default(), resident: 0, needed: 0 }
    }

    /// Places a buffer, and returns its start.
    pub fn take(&mut self, len: usize) -> Option<(usize, Pages)> {
        let start = self.spare.first_fit(len).or_else(|| self.free.first_fit(len))?;
        Some((start, self.claim(start..start + len)?))
    }

    /// Takes exactly these pages, if all are free.
    pub fn claim(&mut self, pages: Range<usize>) -> Option<Pages> {
        self.free.end_from(pages.start).filter(|end| *end >= pages.end)?;
        self.free.remove(&pages);
        let fresh = pages.len() - self.spare.remove(&pages);
        self.resident += fresh;
        self.needed = self.needed.max(pages.end);
        Some(if fresh == 0 { Pages::Resident } else { Pages::Fresh })
    }

    /// Frees pages, which stay resident.
    pub fn give(&mut self, pages: Range<usize>) {
        self.free.insert(pages.clone());
        self.spare.insert(pages);
    }

    /// Passes free pages to `discard` until at most `limit` bytes are resident or none is spare.
    pub fn trim(&mut self, limit: usize, mut discard: impl FnMut(Range<usize>)) {
        while self.resident > limit
            && let Some(top) = self.spare.0.last()
        {
            discard(
                self.cut(top.end.saturating_sub(self.resident - limit) / HUGE_PAGE * HUGE_PAGE),
            );
        }
    }

    /// Passes the free pages above every buffer that was placed since the last call to `discard`.
    pub fn trim_idle(&mut self, mut discard: impl FnMut(Range<usize>)) {
        let needed = std::mem::take(&mut self.needed).next_multiple_of(HUGE_PAGE);
        while self.spare.0.last().is_some_and(|top| top.end > needed) {
            discard(self.cut(needed));
        }
    }

    /// Gives up the highest spare range from `start` on. The result includes the free pages after
    /// it, which a huge page may have made resident too.
    fn cut(&mut self, start: usize) -> Range<usize> {
        let top = self.spare.0.last().cloned().unwrap_or_default();
        let start = start.max(top.start);
        self.resident -= self.spare.remove(&(start..top.end));
        start..self.free.end_from(start).unwrap_or(start)
    }
}

/// A set of addresses, as ascending ranges that do not touch.
#[derive(Debug, Default)]
struct Ranges(Vec<Range<usize>>);

impl Ranges {
    fn first_fit(&self, len: usize) -> Option<usize> {
        self.0.iter().find(|range| range.len() >= len).map(|range| range.start)
    }

    /// The end of the range that contains `address`.
    fn end_from(&self, address: usize) -> Option<usize> {
        let range = self.0.get(self.0.partition_point(|range| range.end <= address))?;
        (range.start <= address).then_some(range.end)
    }

    fn insert(&mut self, mut new: Range<usize>) {
        if new.is_empty() {
            return;
        }
        let at = self.0.partition_point(|range| range.end < new.start);
        while self.0.get(at).is_some_and(|range| range.start <= new.end) {
            let touching = self.0.remove(at);
            new = new.start.min(touching.start)..new.end.max(touching.end);
        }
        self.0.insert(at, new);
    }

    /// Returns how many of these addresses were in the set.
    fn remove(&mut self, gone: &Range<usize>) -> usize {
        let at = self.0.partition_point(|range| range.end <= gone.start);
        let mut removed = 0;
        let mut rests = [0..0, 0..0];
        while self.0.get(at).is_some_and(|range| range.start < gone.end) {
            let Range { start, end } = self.0.remove(at);
            removed += end.min(gone.end) - start.max(gone.start);
            if start < gone.start {
                rests[0] = start..gone.start;
            }
            rests[1] = gone.end..end;
        }
        rests.into_iter().for_each(|rest| self.insert(rest));
        removed
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MIB: usize = 1 << 20;

    /// An arena, and what the kernel would know of each of its MiB.
    struct Model {
        arena: Arena,
        is_resident: Vec<bool>,
        buffers: VecDeque<Range<usize>>,
    }

    impl Model {
        fn new() -> Model {
            let is_resident = vec![false; 1024];
            let buffers = VecDeque::new();
            Model { arena: Arena::new(0..1024 * MIB), is_resident, buffers }
        }

        /// Places and fills a buffer, and returns the MiB that had to be supplied.
        fn take(&mut self, len: usize, limit: usize) -> usize {
            let (start, pages) = self.arena.take(len * MIB).unwrap();
            let new = start / MIB..start / MIB + len;
            assert!(self.buffers.iter().all(|it| it.end <= new.start || new.end <= it.start));
            self.buffers.push_back(new.clone());
            self.trim(Some(limit));
            let fresh = self.is_resident[new.clone()].iter().filter(|it| !**it).count();
            assert_eq!(pages == Pages::Fresh, fresh > 0);
            self.is_resident[new].fill(true);
            assert!(self.resident() <= limit.max(self.used()), "{:?}", self.arena);
            fresh
        }

        fn give(&mut self, index: usize) {
            let buffer = self.buffers.remove(index).unwrap();
            self.arena.give(buffer.start * MIB..buffer.end * MIB);
        }

        fn trim(&mut self, limit: Option<usize>) {
            let discard = |pages: Range<usize>| {
                let gone = pages.start / MIB..pages.end / MIB;
                assert!(self.buffers.iter().all(|it| it.end <= gone.start || gone.end <= it.start));
                self.is_resident[gone].fill(false);
            };
            match limit {
                Some(limit) => self.arena.trim(limit * MIB, discard),
                None => self.arena.trim_idle(discard),
            }
        }

        fn used(&self) -> usize {
            self.buffers.iter().map(Range::len).sum()
        }

        fn resident(&self) -> usize {
            self.is_resident.iter().filter(|it| **it).count()
        }
    }

    #[test]
    fn free_pages_stay_only_within_the_limit_and_no_buffer_loses_one() {
        for seed in 0..20 {
            let mut model = Model::new();
            let mut random = fastrand::Rng::with_seed(seed);
            for _ in 0..200 {
                while model.buffers.len() > random.usize(..8) {
                    model.give(random.usize(..model.buffers.len()));
                }
                model.take(random.usize(1..=64), 100);
                assert_eq!(model.arena.resident, model.resident() * MIB);
            }
        }
    }

    #[test]
    fn replies_of_varying_sizes_that_fill_the_budget_reuse_their_pages() {
        for sizes in [1..=8, 8..=40, 30..=40] {
            let mut model = Model::new();
            let mut random = fastrand::Rng::with_seed(1);
            let mut fresh = 0;
            let mut total = 0;
            while total < 20_000 {
                let len = random.usize(sizes.clone());
                while model.used() + len > 120 {
                    model.give(0);
                }
                fresh += model.take(len, 152);
                total += len;
            }
            assert!(fresh < total / 20, "{sizes:?}: {fresh} of {total} MiB were fresh");
        }
    }

    #[test]
    fn pages_that_were_not_needed_for_a_whole_period_are_returned() {
        let mut model = Model::new();
        model.take(40, 100);
        model.give(0);
        model.trim(None);
        assert_eq!(model.take(4, 100), 0);
        model.give(0);
        assert_eq!(model.resident(), 40);
        model.trim(None);
        assert_eq!(model.resident(), 4);
        model.trim(None);
        assert_eq!(model.resident(), 0);
    }

    #[test]
    fn a_buffer_grows_only_into_free_pages() {
        let mut arena = Arena::new(0..10);
        assert_eq!([arena.take(3), arena.take(3)], [0, 3].map(|at| Some((at, Pages::Fresh))));
        assert_eq!((arena.claim(3..4), arena.claim(6..11), arena.take(5)), (None, None, None));
        arena.give(3..6);
        assert_eq!(arena.claim(3..4), Some(Pages::Resident));
        assert_eq!(arena.claim(4..10), Some(Pages::Fresh));
    }
}
