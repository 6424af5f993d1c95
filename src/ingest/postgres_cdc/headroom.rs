//! Estimates the time until `max_slot_wal_keep_size` invalidates the slot.
//!
//! The slot's `safe_wal_size` shrinks as fast as its retained WAL grows. The rate is measured on
//! the retained WAL, because `safe_wal_size` jumps by whole segments and when the limit changes.
//! The retained WAL rises and falls even for a healthy capture. It therefore counts as growing only
//! if the slot confirms nothing, or if its recent minimums are above its earlier maximums.

use std::collections::VecDeque;
use std::time::Duration;

use super::setup::Watch;
use crate::time::Millis;

/// The longest tooth that is not mistaken for growth: the default `checkpoint_timeout`.
const TOOTH: Duration = Duration::from_secs(300);
/// Samples are kept this long.
const WINDOW: Duration = TOOTH.saturating_mul(3);
/// The least time between two samples, which bounds their number.
const SPACING: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
struct RetentionSample {
    at: Millis,
    retained: u64,
    confirmed: u64,
    has_unconfirmed: bool,
}

/// The recent history of one slot.
#[derive(Debug, Default)]
pub(super) struct Headroom {
    samples: VecDeque<RetentionSample>,
    /// The samples reach back a whole window.
    is_full: bool,
    /// Bytes by which the retained WAL grew, and in what time.
    growth: Option<(u64, Duration)>,
}

impl Headroom {
    pub fn record(&mut self, at: Millis, slot: &Watch) {
        let confirmed = slot.wal_end.0.saturating_sub(slot.unconfirmed);
        match self.samples.back() {
            // Another server or another slot, or a long time without an answer.
            Some(last) if confirmed < last.confirmed || at.since(last.at) > TOOTH => {
                *self = Headroom::default();
            }
            Some(last) if at.since(last.at) < SPACING => return,
            _ => {}
        }
        while self.samples.pop_front_if(|first| at.since(first.at) > WINDOW).is_some() {
            self.is_full = true;
        }
        let has_unconfirmed = slot.unconfirmed > 0;
        let last = RetentionSample { at, retained: slot.retained, confirmed, has_unconfirmed };
        self.samples.push_back(last);
        self.growth = self.stall(last).or_else(|| self.trend(at));
    }

    /// `None` without a limit, and while the retained WAL does not grow.
    pub fn estimate(&self, slot: &Watch) -> Option<Duration> {
        let Ok(left @ 1..) = u64::try_from(slot.safe_wal_size?) else {
            return Some(Duration::ZERO);
        };
        let (bytes, time) = self.growth?;
        let seconds =
            (u128::from(left) * time.as_millis()).checked_div(u128::from(bytes) * 1000)?;
        Some(Duration::from_secs(seconds.try_into().unwrap_or(u64::MAX)))
    }

    /// The growth since the slot has had WAL to confirm and has confirmed none.
    fn stall(&self, last: RetentionSample) -> Option<(u64, Duration)> {
        let mut samples = self.samples.iter();
        let first = samples.find(|it| it.confirmed == last.confirmed && it.has_unconfirmed)?;
        let bytes = last.retained.saturating_sub(first.retained);
        (bytes > 0).then(|| (bytes, last.at.since(first.at)))
    }

    /// The growth from the peak of the window's first third to that of its last.
    fn trend(&self, now: Millis) -> Option<(u64, Duration)> {
        let aged = |from: Duration| {
            let ages = from..=from + TOOTH;
            let samples = self.samples.iter().filter(move |it| ages.contains(&now.since(it.at)));
            samples.map(|it| it.retained)
        };
        let earlier = WINDOW.saturating_sub(TOOTH);
        let recent = Duration::ZERO;
        let old_peak = aged(earlier).max()?;
        let trough = aged(recent).min()?;
        let peak = aged(recent).max()?;
        (self.is_full && trough > old_peak).then(|| (peak - old_peak, earlier))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg_wire::Lsn;

    /// WAL per second.
    const RATE: u64 = 1_000_000;
    /// The limit, in seconds of WAL.
    const LIMIT: u64 = 5_000;

    /// A slot whose positions are given in seconds of WAL.
    fn slot(end: u64, restart: u64, confirmed: u64) -> Watch {
        let retained = (end - restart) * RATE;
        Watch {
            wal_end: Lsn(end * RATE),
            retained,
            unconfirmed: (end - confirmed) * RATE,
            wal_status: "reserved".into(),
            safe_wal_size: Some((LIMIT * RATE).cast_signed() - retained.cast_signed()),
            invalid: None,
            oldest: None,
        }
    }

    /// The estimates in seconds, for a query every ten seconds during an hour.
    fn estimates(mut at: impl FnMut(u64) -> Watch) -> Vec<Option<u64>> {
        let mut headroom = Headroom::default();
        let mut query = |second: u64| {
            let slot = at(second);
            headroom.record(Millis(second * 1000), &slot);
            headroom.estimate(&slot).map(|left| left.as_secs())
        };
        (0..=360).map(|n| query(n * 10)).collect()
    }

    #[test]
    fn the_sawtooth_of_a_healthy_capture_has_no_estimate() {
        for tooth in 1..=300 {
            let seen = estimates(|now| slot(now, now - now % tooth, now.saturating_sub(1)));
            assert!(seen.iter().all(Option::is_none), "a tooth of {tooth} s: {seen:?}");
        }
    }

    #[test]
    fn a_slot_that_confirms_nothing_has_an_estimate_at_once_and_loses_it_when_it_moves() {
        let seen = estimates(|now| match now {
            1_000..2_000 => slot(now, 1_000, 1_000),
            _ => slot(now, now, now),
        });
        assert_eq!(seen[100..104], [None, None, Some(LIMIT - 20), Some(LIMIT - 30)]);
        assert_eq!(seen[199..201], [Some(LIMIT - 990), None]);
    }

    #[test]
    fn a_slow_capture_and_an_open_transaction_show_as_a_trend() {
        let half_speed = estimates(|now| slot(now, now / 2 - now / 2 % 15, now / 2));
        assert_eq!(half_speed[360], Some((LIMIT - 1_800) * 2));
        let pinned = estimates(|now| slot(now, now.min(1_000), now));
        assert_eq!((pinned[125], pinned[160]), (None, Some(LIMIT - 600)));
    }

    #[test]
    fn there_is_no_estimate_without_a_limit_or_without_writes_and_zero_beyond_the_limit() {
        let unlimited = estimates(|now| Watch { safe_wal_size: None, ..slot(now, 0, 0) });
        assert!(unlimited.iter().all(Option::is_none));
        assert_eq!(estimates(|now| slot(now.min(100), 0, 0))[360], None);
        assert_eq!(estimates(|_| slot(LIMIT + 1, 0, 0))[0], Some(0));
    }

    #[test]
    fn frequent_queries_keep_few_samples() {
        let mut headroom = Headroom::default();
        (0..5_000).for_each(|now| headroom.record(Millis(now * 1000), &slot(now, 0, 0)));
        assert_eq!(headroom.samples.len(), 181);
    }
}
