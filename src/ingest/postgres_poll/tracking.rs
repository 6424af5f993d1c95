//! Interprets the values of the tracking column, by which a table is polled. It decides which
//! values lie in the future, which are too old for any new row to get, and whether a row with a
//! known key is a new version of that row.

use std::time::Duration;

use twox_hash::XxHash3_64;

use super::catalog::PolledLayout;
use super::key::{CursorKey, PolledRowIds, texts};
use super::sql::{self, Statement};
use crate::config::PollPlan;
use crate::ingest::cursor::{Cursor, Entry};
use crate::pg_wire::data_row::Values;
use crate::pg_wire::time_text::unix_micros;

/// Applies where the server gives no proof, unless `look_back` is set.
const DEFAULT_LOOK_BACK: Duration = Duration::from_secs(30);
/// Where neither a clock nor a sequence tells which values lie ahead, this many of the greatest
/// ones never settle. So a few rows that are far ahead do not move the cursor.
const HELD_ROWS: usize = 100;
const UTC_NOW: &str = "(now() AT TIME ZONE 'UTC')";
const HOUR: Duration = Duration::from_secs(3600);
/// The two parts of a version: the `xmin`, and the values.
const VERSION_PART: u64 = (1 << 24) - 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Scale {
    Integer,
    /// `timestamptz`.
    Instant,
    /// `timestamp`, in the unknown zone of its writers.
    Local,
    Date,
    Numeric,
    #[default]
    Other,
}

/// What bounds the next horizon, apart from the rows.
#[derive(Clone, Copy, Default)]
pub(super) struct HorizonLimits<'k> {
    /// The newest value as it was a look-back ago.
    pub aged: Option<&'k CursorKey>,
    /// The journal is full.
    pub is_full: bool,
    /// The table has no position. All but this many of the rows that it has count as old.
    pub recent_rows: Option<usize>,
    /// The rows bring their own values, and the sequence is unused.
    pub ignores_sequence: bool,
}

/// The cursor rule for one table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TrackingRule {
    pub scale: Scale,
    /// Zero if the open transactions are proof enough.
    pub look_back: Duration,
    /// A row can change and keep its key.
    pub has_versions: bool,
    /// A page has the `xmin` of each row.
    pub has_xmin: bool,
    /// The name of a readable sequence, which no value that it has given exceeds.
    sequence: Option<String>,
    is_unique: bool,
    /// Its times have fewer than six digits.
    is_rounded: bool,
}

impl TrackingRule {
    pub fn new(plan: &PollPlan, layout: &PolledLayout, has_proof: bool) -> TrackingRule {
        let column = layout.tracking();
        let scale = match column.text("typname") {
            "int2" | "int4" | "int8" => Scale::Integer,
            "timestamptz" => Scale::Instant,
            "timestamp" => Scale::Local,
            "date" => Scale::Date,
            "numeric" => Scale::Numeric,
            _ => Scale::Other,
        };
        if plan.is_destructive() {
            return TrackingRule { scale, has_xmin: true, ..TrackingRule::default() };
        }
        let is_used = column.is("is_increasing") && !column.is("is_written_elsewhere");
        let is_used = is_used && matches!(scale, Scale::Integer | Scale::Numeric);
        let mut rule = TrackingRule {
            scale,
            look_back: plan
                .look_back
                .or((!has_proof).then_some(DEFAULT_LOOK_BACK))
                .unwrap_or_default(),
            sequence: column.get("readable_sequence").filter(|_| is_used).map(str::to_owned),
            is_unique: column.is("is_unique") || layout.sequence().is_some(),
            is_rounded: column.number("atttypmod").is_some_and(|digits| digits < 6)
                || column.text("default_value").starts_with("CURRENT_TIMESTAMP("),
            ..TrackingRule::default()
        };
        let is_coarse =
            if rule.is_time() { rule.is_rounded || !has_proof } else { !rule.is_unique };
        rule.has_versions = is_coarse && column.is("is_table") && plan.custom_query.is_none();
        rule.has_xmin = rule.has_versions && layout.shows_xmin();
        rule
    }

    pub fn is_time(&self) -> bool {
        matches!(self.scale, Scale::Instant | Scale::Local | Scale::Date)
    }

    /// For how many milliseconds a probe can overlook a new row: the rounding of its time, and the
    /// margin of [`TrackingRule::readable`].
    pub fn delay_ms(&self) -> u64 {
        if self.scale == Scale::Instant && self.is_rounded { 1500 } else { 0 }
    }

    /// The condition for rows that may be sent.
    pub fn readable(&self, layout: &PolledLayout) -> String {
        let bound = match self.scale {
            Scale::Instant if self.is_rounded => "<= now() - interval '1 second'",
            Scale::Instant => "<= now()",
            Scale::Local | Scale::Date => "< 'infinity'",
            _ => "IS NOT NULL",
        };
        format!("{} {bound}", sql::order(layout)[0])
    }

    /// The condition for values that do not lie ahead, if it is exact.
    fn reached(&self, layout: &PolledLayout, limits: HorizonLimits<'_>) -> Option<String> {
        if self.scale == Scale::Instant {
            return Some(self.readable(layout));
        }
        let sequence = self.sequence.as_ref().filter(|_| !limits.ignores_sequence)?;
        let last = format!("greatest(last_value, -{}) - (NOT is_called)::int", i64::MAX);
        Some(format!("{} <= (SELECT {last} FROM {sequence})", sql::order(layout)[0]))
    }

    /// A subquery for the newest value that does not lie ahead.
    pub fn newest(&self, layout: &PolledLayout, limits: HorizonLimits<'_>) -> String {
        let value = &sql::order(layout)[0];
        let table = sql::table_name(&layout.table);
        let (filter, held) = match self.reached(layout, limits) {
            Some(filter) => (filter, 0),
            None if self.is_time() => {
                (format!("{value} <= {UTC_NOW} + interval '14 hours'"), HELD_ROWS)
            }
            None => (self.readable(layout), HELD_ROWS),
        };
        let held = held.max(limits.recent_rows.unwrap_or(0));
        format!(
            "(SELECT {value} FROM {table} t WHERE {filter} ORDER BY 1 DESC OFFSET {held} LIMIT 1)"
        )
    }

    /// How much later than a time a row with that time may still be written: the look-back, the
    /// unit, and for a local time the hour that is repeated in autumn.
    fn margin(&self) -> String {
        let unit = match self.scale {
            Scale::Date => HOUR * 24,
            Scale::Local => HOUR + Duration::from_secs(1),
            _ => Duration::from_secs(1),
        };
        // A century keeps the difference within the range of a timestamp.
        let margin = self.look_back.min(HOUR * 24 * 36_500) + unit;
        format!("interval '{} seconds'", margin.as_secs_f64())
    }

    /// The condition for the values that only transactions which are open now can still write.
    pub fn passable(
        &self,
        query: &mut Statement,
        layout: &PolledLayout,
        limits: HorizonLimits<'_>,
    ) -> String {
        if let Some(reached) = self.reached(layout, limits).filter(|_| self.look_back.is_zero()) {
            return reached;
        }
        let value = &sql::order(layout)[0];
        let aged = limits.aged.and_then(|key| key.texts().into_iter().next());
        if self.is_time() {
            let newest = self.newest(layout, HorizonLimits { recent_rows: None, ..limits });
            let margin = self.margin();
            let aged = aged.filter(|_| limits.is_full).map(|text| query.bind(text));
            let aged = aged.map_or("NULL".into(), |aged| match self.scale {
                Scale::Instant => format!("{aged}::timestamptz"),
                Scale::Local => format!("{aged}::timestamp"),
                // The newest day has ended when it has in every zone.
                _ => format!(
                    "{aged}::timestamp - interval '1 day', \
                     least({aged}::timestamp, {UTC_NOW} - interval '12 hours' - {margin})"
                ),
            });
            return format!("{value} <= greatest({newest} - {margin}, {aged})");
        }
        // Further rows may get the newest value, but a full journal cannot wait for the next.
        let below = if self.is_unique || limits.is_full { "<=" } else { "<" };
        if self.look_back.is_zero() {
            format!(
                "{value} {below} {}",
                self.newest(layout, HorizonLimits { recent_rows: None, ..limits })
            )
        } else if limits.recent_rows.is_some() {
            format!("{value} {below} {}", self.newest(layout, limits))
        } else {
            aged.map_or("false".into(), |text| format!("{value} {below} {}", query.bind(text)))
        }
    }

    /// The condition for the times that no transaction can write which began at `start` or later.
    pub fn before(&self, layout: &PolledLayout, start: &str) -> String {
        let zone = match self.scale {
            Scale::Instant => "",
            _ => " AT TIME ZONE 'UTC' - interval '12 hours'",
        };
        format!("{} < {start}{zone} - {}", sql::order(layout)[0], self.margin())
    }

    /// A number that sorts like the tracking value of `key`, for an integer or a time.
    pub fn rank(&self, key: &[u8]) -> Option<i64> {
        let text = str::from_utf8(Values::new(key).next()??).ok()?;
        match self.scale {
            Scale::Integer => text.parse().ok(),
            _ if !self.is_time() => None,
            _ if text == "-infinity" => Some(i64::MIN),
            _ => unix_micros(text),
        }
    }

    /// What the journal knows a row by, which stays the same when the column's type is widened.
    fn journal_id(&self, ids: PolledRowIds, key: &[u8]) -> u64 {
        if !matches!(self.scale, Scale::Date | Scale::Numeric) {
            return ids.id(key) as u64;
        }
        let mut texts: Vec<String> = texts(key).collect();
        match texts.first_mut() {
            Some(day) if self.scale == Scale::Date => day.push_str(" 00:00:00"),
            Some(number) if number.contains('.') => {
                number.truncate(number.trim_end_matches('0').trim_end_matches('.').len());
            }
            _ => {}
        }
        ids.id(CursorKey::of(texts.iter().map(String::as_str)).wire()) as u64
    }

    /// Looks a row up in the journal. Returns its message id, whether it is sent already, and the
    /// entry that the journal lacks for it. An update that keeps the key gets an id of its own.
    pub fn recognize(
        &self,
        cursor: &mut Cursor<CursorKey>,
        (ids, key): (PolledRowIds, &[u8]),
        (value, version): (i64, u64),
    ) -> (u128, bool, Option<Entry>) {
        let entry = Entry { value, id: self.journal_id(ids, key), version };
        match cursor.sent_version(entry.id, || value) {
            None => (ids.id(key), false, Some(entry)),
            Some(sent) if is_updated(sent, version) => {
                (ids.id(&[key, &version.to_le_bytes()].concat()), false, Some(entry))
            }
            Some(sent) => (0, true, (sent != version).then_some(entry)),
        }
    }

    /// The version of the row in `wire`, whose `hidden` columns are followed by its values.
    pub fn version(&self, wire: &[u8], key_columns: usize, hidden: usize) -> u64 {
        if !self.has_versions {
            return 0;
        }
        let tracking = Values::new(wire).next();
        let hash = XxHash3_64::oneshot_with_seed;
        // The tracking value has another text after a widening.
        let values = Values::new(wire).skip(hidden).enumerate();
        let values = values.filter(|(_, value)| Some(*value) != tracking);
        let content = values.fold(0, |sum, (index, value)| {
            value.map_or(sum, |value| hash(sum ^ index as u64, value))
        });
        let xmin = Values::new(wire).nth(key_columns).flatten().filter(|_| self.has_xmin);
        let xmin = xmin.map_or(content, |xmin| hash(0, xmin));
        1 << 48 | (xmin & VERSION_PART) << 24 | content & VERSION_PART
    }
}

/// Whether a row was updated since it had the version `sent`. A rewrite of the table changes only
/// its `xmin`, and a new column only its values.
fn is_updated(sent: u64, now: u64) -> bool {
    let change = sent ^ now;
    sent != 0 && now != 0 && change & VERSION_PART != 0 && change >> 24 != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_sort_like_times_of_every_precision() {
        let rule = TrackingRule { scale: Scale::Local, ..TrackingRule::default() };
        let rank = |text| rule.rank(CursorKey::of([text, "7"]).wire()).expect(text);
        let ascending = [
            "-infinity",
            "0044-03-15 12:00:00+00 BC",
            "0001-01-01",
            "1970-01-01 00:00:00.000009",
            "1970-01-01 00:00:00.1+00",
            "2026-11-01",
            "12026-01-01 00:00:00",
            "5874897-12-31",
        ];
        assert!(ascending.map(rank).is_sorted_by(|low, high| low < high));
        assert_eq!(rank("1970-01-02 00:00:01.5"), 86_401_500_000);
    }

    #[test]
    fn a_version_is_new_if_both_its_xmin_and_its_values_are() {
        let rule = TrackingRule { has_versions: true, has_xmin: true, ..TrackingRule::default() };
        let version = |xmin, value| rule.version(CursorKey::of(["day", xmin, value]).wire(), 1, 2);
        assert!(is_updated(version("1", "a"), version("2", "b")));
        assert!(!is_updated(version("1", "a"), version("2", "a")));
        assert!(!is_updated(version("1", "a"), version("1", "b")));
        assert!(!is_updated(0, version("2", "b")));
    }
}
