//! The lag of a mirror in time and bytes, for one feed or for a whole source.

use std::time::Duration;

use crate::time::{Millis, UnixMicros};

/// A shorter backlog has no rates yet. Every busy feed has one now and then.
pub(crate) const MIN_RATE_SPAN: Duration = Duration::from_secs(2);

/// A lag older than this is only a lower bound. A healthy source renews it every 10 s. An idle
/// mirror states its own interval, which is added while it runs, because it watches upstream.
pub(crate) const LAG_STALE_AFTER: Duration = Duration::from_secs(30);

/// `None` is unknown, or does not apply. All but `age` are estimates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LagFigures {
    /// The age of the oldest uncopied message.
    pub age: Option<Duration>,
    pub bytes: Option<u64>,
    /// The time until the lag is zero, if it falls.
    pub catch_up: Option<Duration>,
    /// The time until retention may remove an uncopied message, if the position stays.
    pub headroom: Option<Duration>,
}

/// The lag of a source's partitions that upstream has shown and that have no feeds yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnstartedLag {
    /// The sum and the largest part. `None` if no such partition is known.
    pub messages: Option<u64>,
    pub largest: Option<u64>,
    pub figures: Option<LagFigures>,
    /// Some partition counts neither here nor as a feed, so a zero lag is unknown.
    pub is_partial: bool,
    /// No majority of upstream's nodes confirms that all partitions are counted. A zero lag is
    /// unknown then too, but the loss in a failover is still bounded by the last confirmation.
    pub is_unconfirmed: bool,
    /// A feed takes messages for copied that a majority of the destination lacks. Unlike the other
    /// fields, this covers only the feeds of the shard that reports it.
    pub has_copies_at_minority: bool,
    /// The listed topics that upstream does not have yet. A failover would lose nothing of them.
    pub awaited_topics: usize,
    /// When the oldest of the new, empty topics was found whose copies are yet to be created.
    pub pending_since: Option<UnixMicros>,
    /// The partitions of deleted topics, whose feeds status leaves out.
    pub retired_partitions: usize,
}

impl UnstartedLag {
    /// Joins the reports of all shards, each with its time.
    pub fn of_all_shards(
        reports: impl Iterator<Item = (Millis, UnstartedLag)> + Clone,
    ) -> UnstartedLag {
        let has_copies_at_minority = reports.clone().any(|(_, it)| it.has_copies_at_minority);
        let (_, latest) = reports.max_by_key(|(at, _)| *at).unwrap_or_default();
        UnstartedLag { has_copies_at_minority, ..latest }
    }
}

impl LagFigures {
    pub const CAUGHT_UP: LagFigures = LagFigures {
        age: Some(Duration::ZERO),
        bytes: Some(0),
        catch_up: Some(Duration::ZERO),
        headroom: None,
    };

    /// The figures of a source. An unknown part makes them lower bounds, and a zero unknown.
    pub fn total(feeds: &[LagFigures], has_all_topics: bool) -> LagFigures {
        let all = || feeds.iter();
        let is_complete = has_all_topics && all().all(|it| it.age.is_some());
        if is_complete && !feeds.is_empty() && all().all(|it| *it == LagFigures::CAUGHT_UP) {
            return LagFigures::CAUGHT_UP;
        }
        let is_brief = |it: &LagFigures| it.age.is_some_and(|age| age < MIN_RATE_SPAN);
        let mut etas = all().filter(|it| it.catch_up.is_some() || !is_brief(it));
        let slowest = etas.try_fold(Duration::ZERO, |most, it| Some(most.max(it.catch_up?)));
        let bytes = all().filter_map(|it| it.bytes).reduce(u64::saturating_add);
        LagFigures {
            age: all().filter_map(|it| it.age).max().filter(|it| is_complete || !it.is_zero()),
            bytes: bytes.filter(|it| *it > 0),
            catch_up: slowest.filter(|it| has_all_topics && !it.is_zero()),
            headroom: all().filter_map(|it| it.headroom).min(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behind(age: u64, catch_up: Option<u64>, headroom: u64) -> LagFigures {
        let [age, catch_up, headroom] =
            [Some(age), catch_up, Some(headroom)].map(|it| it.map(Duration::from_secs));
        LagFigures { age, bytes: Some(100), catch_up, headroom }
    }

    #[test]
    fn a_source_shows_its_worst_feed_and_sums_the_bytes() {
        let feeds = [behind(9, Some(5), 70), behind(4, Some(8), 30), LagFigures::CAUGHT_UP];
        let expected = LagFigures { bytes: Some(200), ..behind(9, Some(8), 30) };
        assert_eq!(LagFigures::total(&feeds, true), expected);
    }

    #[test]
    fn one_feed_that_does_not_catch_up_takes_the_eta_unless_its_backlog_is_brief() {
        let eta = |age| LagFigures::total(&[behind(9, Some(5), 1), behind(age, None, 1)], true);
        assert_eq!([1, 3].map(|age| eta(age).catch_up), [Some(Duration::from_secs(5)), None]);
    }

    #[test]
    fn a_zero_needs_every_part() {
        let zero = LagFigures::CAUGHT_UP;
        let unknown = LagFigures::default();
        assert_eq!(LagFigures::total(&[zero, zero], true), zero);
        assert_eq!(LagFigures::total(&[zero, unknown], true), unknown);
        assert_eq!(LagFigures::total(&[zero], false), unknown);
        assert_eq!(LagFigures::total(&[], true), unknown);
    }
}
