//! Tracks an upstream partition that lookups no longer show.
//!
//! Topics that a pattern matches come and go, so a missing one is no fault if all its known
//! messages were copied. Discovery reports the case in which a server shows no topics at all. Any
//! other partition counts as deleted only after `reset_grace`, because its server may be starting.

use std::time::Duration;

use crate::iggy_wire::TopicInfo;
use crate::time::Millis;

/// What a lookup lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingPart {
    Topic,
    /// The topic has fewer partitions than before.
    Partition,
    /// The topic counts the partition, but the lookup does not describe it.
    Description,
}

impl MissingPart {
    pub fn of(info: Option<&TopicInfo>, partition: u32) -> Option<MissingPart> {
        match info {
            None => Some(MissingPart::Topic),
            Some(info) if info.partition(partition).is_some() => None,
            Some(info) if info.partitions_count <= partition => Some(MissingPart::Partition),
            Some(_) => Some(MissingPart::Description),
        }
    }
}

/// An unbroken series of lookups that have not shown the partition.
#[derive(Clone, Copy, Debug)]
struct MissingPeriod {
    part: MissingPart,
    since: Millis,
    /// When the latest of these lookups was requested.
    until: Millis,
}

#[derive(Debug, Default)]
pub(crate) struct UpstreamAbsence {
    reset_grace: Duration,
    /// Discovery confirms a deletion within this time. If it does not, its node still lists the
    /// topic, and the feed's node is at fault.
    confirmation_timeout: Duration,
    /// Whether the topic is mirrored because it matches a wildcard in `include`.
    pub is_discovered: bool,
    /// Whether upstream's listings have lacked the topic for `reset_grace`. Discovery clears this
    /// if the topic returns.
    pub is_topic_deleted: bool,
    /// Whether the deleted topic is also retired, so that status no longer shows the feed.
    pub is_retired: bool,
    /// When the feed has last requested a lookup of the upstream topic.
    pub looked_up_at: Millis,
    missing: Option<MissingPeriod>,
    /// When a lookup has last confirmed the removal of the partition. An outage does not clear it.
    removal_confirmed_at: Option<Millis>,
}

impl UpstreamAbsence {
    pub fn new(reset_grace: Duration, discovery_interval: Duration) -> UpstreamAbsence {
        // Discovery needs one listing before `reset_grace` and one after it, which may be slow.
        let confirmation_timeout = reset_grace + 4 * discovery_interval;
        UpstreamAbsence { reset_grace, confirmation_timeout, ..UpstreamAbsence::default() }
    }

    pub fn handle_lookup(&mut self, now: Millis, part: Option<MissingPart>) {
        let since = self.missing.filter(|it| Some(it.part) == part).map_or(now, |it| it.since);
        let until = self.looked_up_at;
        self.missing = part.map(|part| MissingPeriod { part, since, until });
        if part != Some(MissingPart::Partition) {
            self.removal_confirmed_at = None;
        } else if self.has_lasted(until) {
            self.removal_confirmed_at = Some(until);
        }
    }

    pub fn removal_confirmed_at(&self) -> Option<Millis> {
        self.removal_confirmed_at
    }

    /// Forgets the lookups, because the partition may be back.
    pub fn restart(&mut self) {
        self.missing = None;
        self.removal_confirmed_at = None;
    }

    /// Begins the grace period again, because the feed could not see upstream.
    pub fn handle_outage(&mut self) {
        self.missing = None;
    }

    /// Since when lookups have not shown the partition.
    pub fn since(&self) -> Option<Millis> {
        self.missing.map(|period| period.since)
    }

    /// Whether upstream has lacked the partition for `reset_grace`.
    pub fn has_lasted(&self, now: Millis) -> bool {
        self.is_topic_deleted
            || self.missing.is_some_and(|it| now.since(it.since) >= self.reset_grace)
    }

    /// If the topic has fewer partitions than before, returns when a lookup has last shown that.
    pub fn partition_missing_at(&self) -> Option<Millis> {
        let period = self.missing.filter(|it| it.part == MissingPart::Partition)?;
        (!self.is_topic_deleted).then_some(period.until)
    }

    /// Whether the missing topic is one of a pattern, so that its deletion needs no operator.
    pub fn is_routine(&self) -> bool {
        let awaits_discovery = |it: MissingPeriod| {
            it.part == MissingPart::Topic && it.until.since(it.since) < self.confirmation_timeout
        };
        self.is_topic_deleted || (self.is_discovered && self.missing.is_some_and(awaits_discovery))
    }

    /// The time up to which upstream is taken to have had no such partition, and so no new message.
    pub fn confirmed_at(&self) -> Option<Millis> {
        if self.is_topic_deleted {
            return Some(Millis::NEVER);
        }
        let MissingPeriod { part, until, .. } = self.missing?;
        let is_confirmed = match part {
            MissingPart::Topic if self.is_discovered => self.is_routine(),
            MissingPart::Topic | MissingPart::Partition => self.has_lasted(until),
            MissingPart::Description => false,
        };
        is_confirmed.then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmed_removal_outlasts_an_outage_and_ends_when_the_partition_returns() {
        let mut absence = UpstreamAbsence::new(Duration::from_secs(1), Duration::from_secs(5));
        for at in [Millis(0), Millis(1000)] {
            assert_eq!(absence.removal_confirmed_at(), None);
            absence.looked_up_at = at;
            absence.handle_lookup(at, Some(MissingPart::Partition));
        }
        absence.handle_outage();
        assert_eq!(absence.removal_confirmed_at(), Some(Millis(1000)));
        absence.handle_lookup(Millis(2000), None);
        assert_eq!(absence.removal_confirmed_at(), None);
    }

    #[test]
    fn a_topic_of_a_pattern_counts_as_absent_at_once_but_not_for_ever_and_others_after_the_grace() {
        for (is_discovered, part, seconds) in [
            (true, MissingPart::Topic, 0..80),
            (true, MissingPart::Partition, 60..100),
            (false, MissingPart::Topic, 60..100),
            (true, MissingPart::Description, 0..0),
        ] {
            let mut absence = UpstreamAbsence::new(Duration::from_secs(60), Duration::from_secs(5));
            absence.is_discovered = is_discovered;
            let confirmed = (0..100).filter(|second| {
                absence.looked_up_at = Millis(second * 1000);
                absence.handle_lookup(absence.looked_up_at, Some(part));
                absence.confirmed_at() == Some(absence.looked_up_at)
            });
            assert!(confirmed.eq(seconds), "{part:?}");
            absence.handle_lookup(Millis(100_000), None);
            assert_eq!(absence.confirmed_at(), None);
        }
    }
}
