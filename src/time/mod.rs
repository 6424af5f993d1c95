//! Types for monotonic and wall-clock time, and conversions for the Gregorian calendar.
//!
//! Nothing here reads a clock. The driver passes the current time in with each event, which lets
//! the simulator run the same code on simulated time.

mod timestamp;

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

pub(crate) use self::timestamp::Timestamp;

/// Milliseconds of a monotonic clock, counted from the start of the daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Millis(pub u64);

/// Microseconds since the Unix epoch, from the wall clock: for records that people read, never
/// for deadlines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixMicros(pub u64);

/// The two clocks as the driver read them before a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// For deadlines and intervals.
    pub mono: Millis,
    /// For gap records and status.
    pub wall: UnixMicros,
}

impl Millis {
    /// Later than any other time.
    pub(crate) const NEVER: Millis = Millis(u64::MAX);

    /// Time since `earlier`, zero if `earlier` lies ahead.
    pub fn since(self, earlier: Millis) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    /// The time that lies `age` before this one, or zero if the clock had not started then.
    pub(crate) fn before(self, age: Duration) -> Millis {
        Millis(self.0.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
    }
}

impl Now {
    /// Time since `earlier`, to the microsecond. The wall clock can be set, so it only refines the
    /// monotonic one.
    pub(crate) fn since(self, earlier: Now) -> Duration {
        let coarse = self.mono.since(earlier.mono);
        let tick = Duration::from_millis(1);
        let fine = Duration::from_micros(self.wall.0.saturating_sub(earlier.wall.0));
        fine.clamp(coarse.saturating_sub(tick), coarse.saturating_add(tick))
    }

    /// Converts a past time of the monotonic clock to the wall clock, to show it. The result must
    /// not be used to measure an age, because the wall clock can be set.
    pub(crate) fn wall_time_of(self, past: Millis) -> UnixMicros {
        UnixMicros(self.wall.0.saturating_sub(self.mono.since(past).as_micros() as u64))
    }
}

impl Add<Duration> for Millis {
    type Output = Millis;
    fn add(self, rhs: Duration) -> Millis {
        let millis = u64::try_from(rhs.as_millis()).unwrap_or(u64::MAX);
        Millis(self.0.saturating_add(millis))
    }
}

impl Sub for Millis {
    type Output = Duration;
    fn sub(self, rhs: Millis) -> Duration {
        self.since(rhs)
    }
}

/// RFC 3339 in UTC with microseconds, the format of every displayed timestamp.
impl fmt::Display for UnixMicros {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0 / 1_000_000;
        let (year, month, day) = civil_from_days((seconds / 86_400).cast_signed());
        let [hour, minute, second] = [seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60];
        let micros = self.0 % 1_000_000;
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z")
    }
}

/// The calendar repeats after an era of 400 years. Both conversions let the year begin in March,
/// so that the leap day is its last day and every five months have 153 days.
const DAYS_PER_ERA: i64 = 146_097;
/// Days from 0000-03-01 to 1970-01-01.
const DAYS_BEFORE_1970: i64 = 719_468;

/// Year (0 is 1 BC), month and day of a day counted from 1970-01-01. The times of Postgres and of
/// messages go beyond the year 9999, where the calendar of jiff ends.
#[inline]
pub(crate) fn civil_from_days(days: i64) -> (i64, u64, u64) {
    let days = days + DAYS_BEFORE_1970;
    let era = days.div_euclid(DAYS_PER_ERA);
    let day = days.rem_euclid(DAYS_PER_ERA) as u32;
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (month, year) = if month < 10 { (month + 3, year) } else { (month - 9, year + 1) };
    (era * 400 + i64::from(year), month.into(), day.into())
}

/// The inverse of [`civil_from_days`].
#[inline]
pub(crate) fn days_from_civil(year: i64, month: i64, day: i64) -> i64 {
    let (month, year) = if month > 2 { (month - 3, year) } else { (month + 9, year - 1) };
    let era = year.div_euclid(400);
    let year = year.rem_euclid(400);
    let of_year = (153 * month + 2) / 5 + day - 1;
    era * DAYS_PER_ERA + 365 * year + year / 4 - year / 100 + of_year - DAYS_BEFORE_1970
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_of_the_wall_clock_changes_a_duration_by_one_tick_at_most() {
        let at = |mono, wall| Now { mono: Millis(mono), wall: UnixMicros(wall) };
        let since = |now: Now| now.since(at(10, 50_000)).as_micros();
        assert_eq!([at(10, 50_070), at(15, 54_300)].map(since), [70, 4_300]);
        assert_eq!([at(15, 0), at(15, u64::MAX)].map(since), [4_000, 6_000]);
    }

    #[test]
    fn timestamps_read_as_rfc_3339() {
        let cases = [
            (0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400_000_000, "2000-02-29T00:00:00.000000Z"),
            (1_078_012_799_999_999, "2004-02-28T23:59:59.999999Z"),
            (1_709_251_199_000_001, "2024-02-29T23:59:59.000001Z"),
            (1_735_689_600_000_000, "2025-01-01T00:00:00.000000Z"),
            (4_107_542_399_000_000, "2100-02-28T23:59:59.000000Z"),
            (4_107_542_400_000_000, "2100-03-01T00:00:00.000000Z"),
        ];
        for (micros, text) in cases {
            assert_eq!(UnixMicros(micros).to_string(), text);
        }
        // A corrupt record may hold a date in the far future, which must not overflow.
        assert_eq!(UnixMicros(u64::MAX).to_string(), "586524-01-19T08:01:49.551615Z");
    }

    #[test]
    fn dates_and_days_are_inverse() {
        assert_eq!(civil_from_days(-719_468), (0, 3, 1));
        for days in (-1_000_000..3_000_000).step_by(97) {
            let (year, month, day) = civil_from_days(days);
            assert_eq!(days_from_civil(year, month.cast_signed(), day.cast_signed()), days);
        }
    }

    #[test]
    fn time_never_runs_negative() {
        assert_eq!(Millis(5).since(Millis(9)), Duration::ZERO);
        assert_eq!(Millis(9) - Millis(5), Duration::from_millis(4));
        assert_eq!(Millis(u64::MAX) + Duration::MAX, Millis(u64::MAX));
    }
}
