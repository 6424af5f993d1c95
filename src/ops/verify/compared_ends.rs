//! Remembers how far each partition was found equal, so that the passes of a migration compare
//! each message only once.
//!
//! An end belongs to an epoch of its partition, within which the copy only grows. Losing the record
//! costs only time, so a file that cannot be read counts as empty.
#![allow(clippy::disallowed_methods, reason = "an operator's command, no shard runs")]

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::SavedEntries;
use super::outcome::{Verified, VerifyVerdict};
use super::spans::OffsetSpan;
use crate::batch::TopicName;
use crate::ops::exit::{CommandFailure, Exit};
use crate::state_dir;
use crate::statefile::FeedState;

/// One element of the file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ComparedEnd {
    stream: String,
    topic: String,
    partition: u32,
    epoch: u64,
    /// The upstream offset below which all messages were compared.
    end: u64,
}

/// The copied messages that a comparison has covered for the first time.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NewlyCompared {
    pub equal: u64,
    /// Retention has removed these before they could be compared.
    pub expired: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ComparedEnds(BTreeMap<(TopicName, u32), ComparedEnd>);

impl ComparedEnds {
    pub fn read(file: &Path) -> ComparedEnds {
        let image = state_dir::read_at_most(file, state_dir::MAX_JSON_FILE_BYTES);
        ComparedEnds::decode(&image.unwrap_or_default())
    }

    fn decode(image: &[u8]) -> ComparedEnds {
        let ends: Vec<ComparedEnd> = serde_json::from_slice(image).unwrap_or_default();
        let key = |it: &ComparedEnd| (TopicName::new(&it.stream, &it.topic), it.partition);
        ComparedEnds(ends.into_iter().map(|end| (key(&end), end)).collect())
    }

    pub fn write(&self, file: &Path) -> Result<(), CommandFailure> {
        let failed = |error| (Exit::State, format!("cannot write {}: {error}", file.display()));
        state_dir::replace(file, &self.encode()).map_err(failed)
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&Vec::from_iter(self.0.values())).expect("plain values")
    }

    /// The offset below which the entry's copy was compared, or 0.
    pub fn end_of(&self, entry: &FeedState) -> u64 {
        let known = self.0.get(&(entry.upstream.clone(), entry.partition));
        let known = known.filter(|it| it.epoch == entry.epoch && it.end <= entry.position);
        known.map_or(0, |it| it.end)
    }

    /// Forgets the partitions whose copy has begun anew, or will.
    pub fn valid_for(&self, saved: &SavedEntries) -> ComparedEnds {
        let mut valid = ComparedEnds::default();
        for entry in saved.values().flat_map(BTreeMap::values) {
            valid.set(entry, self.end_of(entry));
        }
        valid
    }

    /// Adds the equal partitions of a comparison. `saved` was read before that began.
    pub fn add(&mut self, saved: &SavedEntries, verified: &Verified) -> NewlyCompared {
        let is_equal = |verdict: &VerifyVerdict| {
            matches!(verdict, VerifyVerdict::Equal | VerifyVerdict::NothingToCompare)
        };
        let mut new = NewlyCompared::default();
        for outcome in verified.outcomes.iter().filter(|it| is_equal(&it.verdict)) {
            let Some((entry, end)) = super::entry_of(saved, outcome).zip(outcome.position) else {
                continue;
            };
            let (start, end) = (self.end_of(entry), end.min(entry.position));
            let spans = OffsetSpan::all(entry).into_iter();
            let count: u64 =
                spans.map(|it| it.to.min(end).saturating_sub(it.from.max(start))).sum();
            // The tally also has the last message of the earlier comparison.
            let equal = count.min(outcome.tally.compared);
            new.equal += equal;
            new.expired += count - equal;
            self.set(entry, end);
        }
        new
    }

    fn set(&mut self, entry: &FeedState, end: u64) {
        let FeedState { upstream, partition, epoch, .. } = entry;
        let (stream, topic) = (upstream.stream.to_string(), upstream.topic.to_string());
        let end = ComparedEnd { stream, topic, partition: *partition, epoch: *epoch, end };
        self.0.insert((upstream.clone(), *partition), end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TopicPlan;

    const GOLDEN: &[u8] = include_bytes!("../../../tests/golden/state/v1.compared");

    fn entry(epoch: u64, position: u64) -> FeedState {
        let name = TopicName::new("shop", "orders");
        FeedState { epoch, position, ..FeedState::fresh(name.clone(), name, 2) }
    }

    #[test]
    fn an_end_holds_only_while_its_copy_grows() {
        let ends = ComparedEnds::decode(GOLDEN);
        assert_eq!(ends.encode(), GOLDEN);
        let found = [entry(1, 500), entry(1, 900), entry(1, 499), entry(2, 900)];
        assert_eq!(found.map(|entry| ends.end_of(&entry)), [500, 500, 0, 0]);
    }

    #[test]
    fn a_copy_that_has_begun_anew_does_not_inherit_the_end() {
        let short = entry(1, 10);
        let topic =
            TopicPlan { upstream: short.upstream.clone(), downstream: short.upstream.clone() };
        for saved in [SavedEntries::new(), [(topic, [(2, short)].into())].into()] {
            assert_eq!(ComparedEnds::decode(GOLDEN).valid_for(&saved).end_of(&entry(1, 900)), 0);
        }
    }

    #[test]
    fn a_damaged_file_has_no_ends() {
        for length in 0..GOLDEN.len() {
            assert_eq!(ComparedEnds::decode(&GOLDEN[..length]), ComparedEnds::default());
        }
    }
}
