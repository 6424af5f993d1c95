//! Detects the events after which new rows can appear behind a table's cursor, such as a recreated
//! table or a restarted sequence. The cursor must then move back, or the table must be read again
//! from its start.

use super::catalog::PolledLayout;
use super::history::Sequence;
use super::key::CursorKey;
use super::origin::KeyChange;
use super::probe::TableProbe;
use super::progress::TableProgress;
use super::scan::HorizonScan;
use super::tracking::{Scale, TrackingRule};
use crate::time::{Timestamp, UnixMicros};

const DAY_MICROS: i64 = 24 * 3600 * 1_000_000;
/// More than any zone differs from UTC.
const ZONE_MICROS: i64 = 15 * 3600 * 1_000_000;

/// What follows from a probe, with its cause.
pub(super) enum Rewind {
    StartOver(&'static str),
    /// The rows above this value are read again.
    GoBack(Option<i64>, &'static str),
}

/// Compares the table's definition with the saved one, and converts a cursor of version 1. Returns
/// the cause if the table must be read again from its start.
pub(super) fn by_definition(
    progress: &mut TableProgress,
    layout: &PolledLayout,
    UnixMicros(now): UnixMicros,
) -> Option<&'static str> {
    if let Some(floor) = progress.cursor.settled().filter(|_| !progress.origin.is_defined()) {
        let is_shifted = layout.runs_users_sql() && layout.tracking().is("has_own_zone");
        if let Some(value) = convert_floor(&layout.rule, floor, is_shifted, now.cast_signed()) {
            progress.set_floor(Some(&value));
        }
    }
    let knows_key = progress.origin.is_defined();
    let change = progress.origin.define(&layout.key);
    let names = &layout.identity.key_columns;
    if knows_key
        && change == KeyChange::Harmless
        && names.len() == progress.identity.key_columns.len()
    {
        // They are the same columns, whatever their names are now.
        progress.identity.key_columns.clone_from(names);
    }
    let (old, new) = (&progress.identity, &layout.identity);
    if old.oid == 0 {
        progress.adopt(new.clone());
        return None;
    }
    // `now` must not get a later value in another column of times.
    let is_time = layout.rule.is_time() && knows_key;
    if old.key_columns.first() != new.key_columns.first() && !is_time || change == KeyChange::Kind {
        progress.history.forget_start();
    }
    if (old.system_id, old.database) != (new.system_id, new.database) {
        Some("it is on another server or in another database")
    } else if old.oid != new.oid {
        Some("it was created again")
    } else if old != new {
        Some("its tracking column, its key or the handling of read rows changed")
    } else {
        let is_harmless = change == KeyChange::Harmless || new.is_destructive();
        (!is_harmless)
            .then_some("a column of its key was replaced, or got another type or collation")
    }
}

/// The value to which a floor of version 1 must go back, if rows can still appear below it. That
/// version passed days that had not ended, and ran views and custom queries in UTC. `is_shifted`:
/// they now run in another zone.
fn convert_floor(
    rule: &TrackingRule,
    floor: &CursorKey,
    is_shifted: bool,
    now: i64,
) -> Option<String> {
    let micros = rule.rank(floor.wire())?;
    match rule.scale {
        Scale::Local | Scale::Date if is_shifted => Some(in_earliest_zone(micros)),
        Scale::Date if micros > now - DAY_MICROS - ZONE_MICROS => floor.texts().into_iter().next(),
        _ => None,
    }
}

/// Takes a probe. `has_sent`: rows were sent since the last one.
pub(super) fn by_probe(
    progress: &mut TableProgress,
    layout: &PolledLayout,
    probe: &TableProbe,
    (scan, has_sent, UnixMicros(now)): (&HorizonScan, bool, UnixMicros),
) -> Option<Rewind> {
    // A checkpoint of version 1 can have such a floor.
    let is_local = matches!(layout.rule.scale, Scale::Local | Scale::Date);
    let floor = progress.cursor.settled().filter(|_| is_local && scan.is_new());
    if floor.and_then(|key| layout.rule.rank(key.wire())) > Some(now.cast_signed() + ZONE_MICROS) {
        return Some(Rewind::GoBack(None, "its cursor lies in the future"));
    }
    let values = (number(probe.top.as_ref()), number(progress.cursor.acked().0));
    if let Some(fork) = probe.wal.and_then(|wal| progress.origin.follow(wal, values, has_sent)) {
        progress.history.reset();
        let cause = "the server has lost rows that were read, and may use their values again";
        return Some(Rewind::GoBack(fork.floor, cause));
    }
    // Without `initial_offset` a destructive source reads the whole table in each pass.
    let has_bound = !layout.identity.is_destructive() || progress.low().is_some();
    let sequence = probe.sequence.filter(|_| has_bound)?;
    let read = number(scan.newest().or(progress.low())).max(progress.origin.newest);
    let before = progress.history.last_value();
    if progress.history.is_set_back(sequence, read) {
        return Some(Rewind::StartOver("the sequence of its tracking column was set back"));
    }
    let (before, last) = before.zip(sequence.last())?;
    let is_behind = &mut progress.origin.is_sequence_behind;
    let floor = number(progress.cursor.settled());
    *is_behind = (*is_behind || last > before) && Some(last) < values.0.max(floor);
    let is_hidden =
        last > before && Some(last) < floor && Some(last) > number(progress.history.start());
    is_hidden.then_some(Rewind::GoBack(Some(before), "its sequence gives values below the cursor"))
}

/// Rows lie ahead of a sequence that has given no value since they do.
pub(super) fn is_sequence_unused(progress: &TableProgress, probe: &TableProbe) -> bool {
    let newest = number(probe.top.as_ref().or(progress.cursor.settled()));
    let is_ahead = probe.sequence.and_then(Sequence::last).is_some_and(|last| Some(last) < newest);
    is_ahead && !progress.origin.is_sequence_behind
}

fn number(key: Option<&CursorKey>) -> Option<i64> {
    key?.number()
}

/// A `timestamp` that is no later than this time of UTC in any zone.
fn in_earliest_zone(micros: i64) -> String {
    let time = Timestamp(micros.saturating_sub(ZONE_MICROS).saturating_mul(1000)).to_string();
    time.split('.').next().unwrap_or_default().replace('T', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_floor_of_version_1_goes_back_past_an_open_day_and_past_every_zone() {
        for (scale, floor, is_shifted, converted) in [
            (Scale::Date, "1970-01-10", false, Some("1970-01-10")),
            (Scale::Date, "1970-01-08", false, None),
            (Scale::Date, "1970-01-02", true, Some("1970-01-01 09:00:00")),
            (Scale::Local, "1970-01-02 00:00:00.5", true, Some("1970-01-01 09:00:00")),
            (Scale::Local, "1970-01-10 00:00:00", false, None),
            (Scale::Instant, "1970-01-10 00:00:00+00", true, None),
        ] {
            let mut rule = TrackingRule::default();
            rule.scale = scale;
            let got =
                convert_floor(&rule, &CursorKey::of([floor, "7"]), is_shifted, 10 * DAY_MICROS);
            assert_eq!(got.as_deref(), converted, "{floor}");
        }
    }
}
