//! Tells a topic that was deleted from one that upstream has lost, or has never had.
//!
//! A listing shows only that a topic is missing. It is missing too after a restore from an older
//! backup, or at another cluster. So a mirror saves which topics it has seen together, and judges
//! each *departure* of a topic from its name once, by the listings before and after it. A topic is
//! identified by its creation time.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The most topics of a listing that are saved, the newest first (I5).
const MAX_SEEN_TOPICS: usize = 65_536;
/// The most departures from one name that are saved (I5).
const MAX_DEPARTURES: usize = 64;
/// The creation time for the original of a leftover. Every real topic is newer.
pub(crate) const UNKNOWN_CREATION: u64 = 1;

/// The selected topics in one complete listing of upstream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeenTopics {
    /// Equal only in listings by the same server process.
    pub server_run: u64,
    pub topics: BTreeSet<u64>,
}

/// How a topic has left its name. If two members of a group disagree, the greater value counts.
/// The order of the variants is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Departure {
    /// It has another name, and a restore could be the cause.
    RenamedUnwatched,
    Renamed,
    /// It is gone, and nothing proves that it was deleted.
    Unexplained,
    Deleted,
}

/// The topics that have left one upstream name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Departures {
    by_topic: BTreeMap<u64, Departure>,
    /// The origins that the copy was marked with at the latest departure, if they were known.
    known_marks: Option<BTreeSet<u64>>,
}

impl SeenTopics {
    pub fn new(server_run: u64, topics: impl IntoIterator<Item = u64>) -> SeenTopics {
        let mut topics = BTreeSet::from_iter(topics);
        while topics.len() > MAX_SEEN_TOPICS {
            topics.pop_first();
        }
        SeenTopics { server_run, topics }
    }

    /// Judges a topic that no longer has its name in the `later` listing.
    ///
    /// A running server does not lose topics. Any other server must show that its history includes
    /// the topic's creation, by having a newer topic that was listed beside it.
    pub fn judge(&self, topic: u64, later: &SeenTopics) -> Departure {
        let was_seen = self.topics.contains(&topic);
        let is_watched = was_seen && self.server_run == later.server_run;
        let is_outlived = || self.topics.range(topic..).any(|newer| later.topics.contains(newer));
        match later.topics.contains(&topic) {
            true if is_watched => Departure::Renamed,
            true => Departure::RenamedUnwatched,
            false if is_watched || (was_seen && is_outlived()) => Departure::Deleted,
            false => Departure::Unexplained,
        }
    }
}

impl Departure {
    pub fn is_rename(self) -> bool {
        matches!(self, Departure::Renamed | Departure::RenamedUnwatched)
    }
}

impl Departures {
    pub fn is_empty(&self) -> bool {
        self.by_topic.is_empty()
    }

    pub fn of(&self, topic: u64) -> Option<Departure> {
        self.by_topic.get(&topic).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, Departure)> {
        self.by_topic.iter().map(|(topic, departure)| (*topic, *departure))
    }

    /// Whether the topic is known to have been deleted or renamed.
    pub fn explains(&self, topic: u64) -> bool {
        self.of(topic).is_some_and(|departure| departure != Departure::Unexplained)
    }

    pub fn has_unexplained(&self) -> bool {
        self.by_topic.values().any(|departure| *departure == Departure::Unexplained)
    }

    /// At the limit, the oldest explained departure makes room, so that no doubt is forgotten.
    pub fn insert(&mut self, topic: u64, departure: Departure) {
        self.by_topic.insert(topic, departure);
        if self.by_topic.len() > MAX_DEPARTURES {
            let explained = self.by_topic.keys().find(|it| **it != topic && self.explains(**it));
            match explained.copied() {
                Some(oldest) => _ = self.by_topic.remove(&oldest),
                None => _ = self.by_topic.pop_first(),
            }
        }
    }

    pub fn remove(&mut self, topic: u64) {
        self.by_topic.remove(&topic);
    }

    pub fn set_known_marks(&mut self, origins: Option<BTreeSet<u64>>) {
        self.known_marks = origins;
    }

    /// Whether a mark with this origin shows that another mirror has taken the copy up. If the
    /// copy's marks were not known, only a newer origin does, because older ones are inherited.
    pub fn is_foreign_mark(&self, origin: u64) -> bool {
        match &self.known_marks {
            Some(known) => !known.contains(&origin) && !self.by_topic.contains_key(&origin),
            None => self.by_topic.last_key_value().is_some_and(|(newest, _)| origin > *newest),
        }
    }

    /// Adds what another member of the group has seen.
    pub fn merge(&mut self, other: &Departures) {
        for (topic, departure) in other.iter() {
            self.insert(topic, self.of(topic).map_or(departure, |own| own.max(departure)));
        }
        if let Some(origins) = &other.known_marks {
            self.known_marks.get_or_insert_default().extend(origins);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Departure::{Deleted, Renamed, RenamedUnwatched, Unexplained};
    use super::*;

    #[test]
    fn only_the_same_server_run_or_a_newer_survivor_proves_a_deletion() {
        let before = SeenTopics::new(1, [10, 20, 30]);
        let cases: [(&str, u64, &[u64], Departure); 8] = [
            ("the server has run all the time", 1, &[], Deleted),
            ("a newer topic has survived a restart", 2, &[30], Deleted),
            ("an older backup", 2, &[10], Unexplained),
            ("an older backup, and a new topic since", 2, &[10, 40], Unexplained),
            ("another cluster", 2, &[11, 31], Unexplained),
            ("an empty server", 2, &[], Unexplained),
            ("a rename", 1, &[20], Renamed),
            ("a rename, or a backup with an earlier name", 2, &[20], RenamedUnwatched),
        ];
        for (case, run, topics, expected) in cases {
            let later = SeenTopics::new(run, topics.iter().copied());
            assert_eq!(before.judge(20, &later), expected, "{case}");
        }
        assert_eq!(before.judge(15, &before), Unexplained, "a topic that was never seen");
    }

    #[test]
    fn a_doubt_outlasts_any_number_of_deletions_and_yields_to_a_members_proof() {
        let mut own = Departures::default();
        own.insert(5, Unexplained);
        (10..500).for_each(|topic| own.insert(topic, Deleted));
        assert!(own.has_unexplained() && own.explains(499));
        assert_eq!(own.iter().count(), MAX_DEPARTURES);
        let mut other = Departures::default();
        other.insert(5, Deleted);
        own.merge(&other);
        assert!(!own.has_unexplained());
    }

    #[test]
    fn a_mark_is_foreign_if_it_is_new_to_the_copy() {
        let mut departures = Departures::default();
        departures.insert(20, Deleted);
        let foreign = |it: &Departures| [5, 10, 20, 30].map(|origin| it.is_foreign_mark(origin));
        assert_eq!(foreign(&departures), [false, false, false, true]);
        departures.set_known_marks(Some([10, 30].into()));
        assert_eq!(foreign(&departures), [true, false, false, false]);
    }
}
