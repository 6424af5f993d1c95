//! Finds the changes after which rows can appear below the floor, so that it has to move back.

use super::catalog::Layout;
use super::history::Sequence;
use super::key::Key;
use super::origin::Change;
use super::probe::Probe;
use super::progress::Progress;
use super::scan::Scan;
use super::tracking::Scale;
use crate::ingest::cursor::{Cursor, SavedCursor};
use crate::time::{Timestamp, UnixMicros};

const DAY_MICROS: i64 = 24 * 3600 * 1_000_000;
/// More than any zone differs from UTC.
const ZONE_MICROS: i64 = 15 * 3600 * 1_000_000;

/// What follows from a probe, with its cause.
pub(super) enum Setback {
    StartOver(&'static str),
    /// The rows above this value are read again.
    GoBack(Option<i64>, &'static str),
}

/// Compares the table's definition with the saved one, and converts a cursor of version 1. Returns
/// the cause if the table must be read again from its start.
pub(super) fn by_definition(
    progress: &mut Progress,
    layout: &Layout,
    UnixMicros(now): UnixMicros,
) -> Option<&'static str> {
    // The floor of a checkpoint of version 1 can lie within a day that has not ended.
    let has_days = layout.rule.scale == Scale::Date && !progress.origin.is_defined();
    let is_open = |key: &&Key| {
        layout.rule.rank(key.wire()) > Some(now.cast_signed() - DAY_MICROS - ZONE_MICROS)
    };
    let floor = progress.cursor.settled().filter(|_| has_days).filter(is_open);
    if let Some(day) = floor.and_then(|key| key.texts().into_iter().next()) {
        progress.cursor = Cursor::restore(SavedCursor::new(Some(Key::imported(&day)), Vec::new()));
    }
    // Version 1 ran views and custom queries in UTC, so their local times may have moved back.
    let is_shifted = !progress.origin.is_defined()
        && matches!(layout.rule.scale, Scale::Local | Scale::Date)
        && layout.runs_users_sql()
        && layout.tracking().is("has_own_zone");
    let floor = progress.cursor.settled().filter(|_| is_shifted);
    if let Some(micros) = floor.and_then(|key| layout.rule.rank(key.wire())) {
        let floor = Key::imported(&in_earliest_zone(micros));
        progress.cursor = Cursor::restore(SavedCursor::new(Some(floor), Vec::new()));
    }
    let change = progress.origin.define(&layout.key);
    let (old, new) = (&progress.identity, &layout.identity);
    if old.oid == 0 {
        progress.adopt(new.clone());
        return None;
    }
    if old.key_columns.first() != new.key_columns.first() || change == Change::Kind {
        progress.history.forget_start();
    }
    if (old.system_id, old.database) != (new.system_id, new.database) {
        Some("it is on another server or in another database")
    } else if old.oid != new.oid {
        Some("it was created again")
    } else if old != new {
        Some("its tracking column, its key or the handling of read rows changed")
    } else {
        let is_harmless = change == Change::Harmless || new.is_destructive();
        (!is_harmless)
            .then_some("a column of its key was replaced, or got another type or collation")
    }
}

/// Takes a probe. `has_sent`: rows were sent since the last one.
pub(super) fn by_probe(
    progress: &mut Progress,
    layout: &Layout,
    probe: &Probe,
    (scan, has_sent, UnixMicros(now)): (&Scan, bool, UnixMicros),
) -> Option<Setback> {
    // A checkpoint of version 1 can have such a floor.
    let is_local = matches!(layout.rule.scale, Scale::Local | Scale::Date);
    let floor = progress.cursor.settled().filter(|_| is_local && scan.is_new());
    if floor.and_then(|key| layout.rule.rank(key.wire())) > Some(now.cast_signed() + ZONE_MICROS) {
        return Some(Setback::GoBack(None, "its cursor lies in the future"));
    }
    let values = (number(probe.top.as_ref()), number(progress.cursor.acked().0));
    if let Some(fork) = probe.wal.and_then(|wal| progress.origin.follow(wal, values, has_sent)) {
        progress.history.reset();
        let cause = "the server has lost rows that were read, and may use their values again";
        return Some(Setback::GoBack(fork.floor, cause));
    }
    // Without `initial_offset` a destructive source reads the whole table in each pass.
    let has_bound = !layout.identity.is_destructive() || progress.low().is_some();
    let sequence = probe.sequence.filter(|_| has_bound)?;
    let read = number(scan.newest().or(progress.low())).max(progress.origin.newest);
    let before = progress.history.last_value();
    if progress.history.is_set_back(sequence, read) {
        return Some(Setback::StartOver("the sequence of its tracking column was set back"));
    }
    let (before, last) = before.zip(sequence.last())?;
    let is_behind = &mut progress.origin.is_sequence_behind;
    let floor = number(progress.cursor.settled());
    *is_behind = (*is_behind || last > before) && Some(last) < values.0.max(floor);
    let is_hidden =
        last > before && Some(last) < floor && Some(last) > number(progress.history.start());
    is_hidden.then_some(Setback::GoBack(Some(before), "its sequence gives values below the cursor"))
}

/// Rows lie ahead of a sequence that has given no value since they do.
pub(super) fn is_sequence_unused(progress: &Progress, probe: &Probe) -> bool {
    let newest = number(probe.top.as_ref().or(progress.cursor.settled()));
    let is_ahead = probe.sequence.and_then(Sequence::last).is_some_and(|last| Some(last) < newest);
    is_ahead && !progress.origin.is_sequence_behind
}

fn number(key: Option<&Key>) -> Option<i64> {
    key?.number()
}

/// A `timestamp` that is no later than this time of UTC in any zone.
fn in_earliest_zone(micros: i64) -> String {
    let time = Timestamp(micros.saturating_sub(ZONE_MICROS).saturating_mul(1000)).to_string();
    time.split('.').next().unwrap_or_default().replace('T', " ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_floor_that_was_saved_in_utc_goes_back_past_every_zone() {
        assert_eq!(super::in_earliest_zone(super::DAY_MICROS + 1), "1970-01-01 09:00:00");
    }
}
