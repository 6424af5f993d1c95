//! A set of offsets, kept as runs of consecutive ones.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The end of each run, by its start. Runs neither touch nor overlap.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct OffsetRuns(BTreeMap<u64, u64>);

pub(crate) static NO_OFFSETS: OffsetRuns = OffsetRuns(BTreeMap::new());

impl OffsetRuns {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn insert(&mut self, offsets: Range<u64>) {
        if offsets.is_empty() {
            return;
        }
        let Range { mut start, mut end } = offsets;
        while let Some((&run_start, &run_end)) = self.0.range(..=end).next_back()
            && run_end >= start
        {
            self.0.remove(&run_start);
            start = start.min(run_start);
            end = end.max(run_end);
        }
        self.0.insert(start, end);
    }

    pub fn contains(&self, offset: u64) -> bool {
        self.first_lacking(offset) != offset
    }

    /// The first offset from `offset` on that is not in the set.
    pub fn first_lacking(&self, offset: u64) -> u64 {
        let run = self.0.range(..=offset).next_back();
        run.map_or(offset, |(_, end)| offset.max(*end))
    }

    /// The runs of `offsets` that are not in the set.
    pub fn lacking(&self, offsets: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps = Vec::new();
        let mut from = self.first_lacking(offsets.start);
        for (&start, &end) in self.0.range(from..).take_while(|(start, _)| **start < offsets.end) {
            gaps.push(from..start);
            from = end;
        }
        gaps.push(from..offsets.end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    pub fn count_lacking(&self, offsets: Range<u64>) -> u64 {
        self.lacking(offsets).iter().map(|gap| gap.end - gap.start).sum()
    }

    pub fn count(&self) -> u64 {
        self.0.iter().map(|(start, end)| end.saturating_sub(*start)).fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn runs_agree_with_a_plain_set() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut runs = OffsetRuns::default();
            let mut plain = BTreeSet::new();
            for _ in 0..12 {
                let start = rng.u64(..40);
                let added = start..start + rng.u64(..6);
                runs.insert(added.clone());
                plain.extend(added);
                let asked = rng.u64(..50)..rng.u64(..50);
                let expected: Vec<u64> = asked.clone().filter(|it| !plain.contains(it)).collect();
                let lacking: Vec<u64> = runs.lacking(asked.clone()).into_iter().flatten().collect();
                assert_eq!(lacking, expected, "seed {seed}");
                assert_eq!(runs.count_lacking(asked), expected.len() as u64, "seed {seed}");
                assert_eq!(runs.count(), plain.len() as u64, "seed {seed}");
                assert!((0..50).all(|it| runs.contains(it) == plain.contains(&it)), "seed {seed}");
            }
        }
    }
}
