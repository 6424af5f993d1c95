//! Remembers what the greatest tracking value of a table was one `look_back` interval ago. Rows up
//! to that value are assumed to have committed, so the cursor may pass them.
//!
//! The interval is normally measured by a clock that advances only while new rows appear, or while
//! a standby replays commits. Writers that are all stalled therefore do not use it up.

use std::time::Duration;

use super::key::CursorKey;
use super::probe::TableProbe;
use super::tracking::TrackingRule;
use crate::ingest::cursor::LookBack;
use crate::time::Millis;

/// A time is not passed before its second has ended, however it is rounded.
const LEAST_FOR_TIMES: Duration = Duration::from_secs(2);

/// Follows the probes of one table.
pub(super) struct Watermark {
    seen: LookBack<CursorKey>,
    /// The newest value, and when it was first seen.
    newest: Option<(CursorKey, Millis)>,
    aged: Option<CursorKey>,
}

impl Watermark {
    pub fn new(rule: &TrackingRule) -> Watermark {
        let least = if rule.is_time() { LEAST_FOR_TIMES } else { Duration::ZERO };
        Watermark { seen: LookBack::new(rule.look_back.max(least)), newest: None, aged: None }
    }

    pub fn aged(&self) -> Option<&CursorKey> {
        self.aged.as_ref()
    }

    /// When the newest value that can settle was first seen.
    pub fn changed_at(&self) -> Option<Millis> {
        self.newest.as_ref().map(|(_, at)| *at)
    }

    /// Time passes with new rows, or on a standby with the commits that it replays. For a journal
    /// that `is_full` it passes without them, unless a standby knows that it is behind.
    pub fn handle_probe(&mut self, now: Millis, probe: &TableProbe, is_full: bool) {
        self.aged = None;
        let Some(newest) = &probe.newest else { return };
        self.newest.take_if(|(last, _)| last != newest);
        let (_, changed_at) = self.newest.get_or_insert_with(|| (newest.clone(), now));
        let clock = match probe.replayed {
            Some(replayed) => probe.replayed_all.filter(|_| is_full).unwrap_or(replayed),
            None if is_full => now,
            None => *changed_at,
        };
        self.seen.observe(probe.replayed.unwrap_or(now), newest.clone());
        self.aged = self.seen.bound(clock).filter(|_| !probe.repeats_hour).cloned();
    }
}
