//! Parses and formats RFC 3339 timestamps with nanosecond precision, as they appear in the
//! configuration and in the replies of polled servers.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{civil_from_days, days_from_civil};

const NANOS: i64 = 1_000_000_000;

/// Nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
pub(crate) struct Timestamp(pub i64);

impl Timestamp {
    pub const EXPECTED: &str = "an RFC 3339 time between the years 1678 and 2261";

    /// A time without a zone is in UTC.
    pub fn parse(text: &str) -> Option<Timestamp> {
        let (date, time) = text.split_once(['T', 't', ' '])?;
        let (time, zone) = time.split_at(time.find(['Z', 'z', '+', '-']).unwrap_or(time.len()));
        let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
        let [year, month, day] = numbers(date, '-', [4, 2, 2])?;
        let [hour, minute, second] = numbers(time, ':', [2, 2, 2])?;
        let digits = Some(fraction.len()).filter(|digits| (1..=9).contains(digits))?;
        let [fraction] = numbers(fraction, '.', [digits])?;
        let days = days_from_civil(year, month, day);
        let is_date = civil_from_days(days) == (year, month.cast_unsigned(), day.cast_unsigned());
        if !is_date || hour > 23 || minute > 59 || second > 59 {
            return None;
        }
        let seconds = ((days * 24 + hour) * 60 + minute - minutes_east(zone)?) * 60 + second;
        let nanos = fraction * 10_i64.pow(9 - digits as u32);
        seconds.checked_mul(NANOS)?.checked_add(nanos).map(Timestamp)
    }
}

/// In UTC, with nine decimal places.
impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.div_euclid(NANOS);
        let nanos = self.0.rem_euclid(NANOS);
        let (year, month, day) = civil_from_days(seconds.div_euclid(86_400));
        let of_day = seconds.rem_euclid(86_400);
        let hour = of_day / 3_600;
        let minute = of_day / 60 % 60;
        let second = of_day % 60;
        write!(f, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{nanos:09}Z")
    }
}

fn minutes_east(zone: &str) -> Option<i64> {
    if matches!(zone, "" | "Z" | "z") {
        return Some(0);
    }
    let [hours, minutes] = numbers(zone.strip_prefix(['+', '-'])?, ':', [2, 2])?;
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    (hours < 24 && minutes < 60).then_some(sign * (hours * 60 + minutes))
}

/// Numbers of exactly these numbers of digits.
fn numbers<const N: usize>(text: &str, separator: char, digits: [usize; N]) -> Option<[i64; N]> {
    let mut parts = text.split(separator);
    let mut numbers = [0; N];
    for (number, digits) in numbers.iter_mut().zip(digits) {
        let is_number = |it: &&str| it.len() == digits && it.bytes().all(|b| b.is_ascii_digit());
        *number = parts.next().filter(is_number)?.parse().ok()?;
    }
    parts.next().is_none().then_some(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_and_fractions_are_read_and_anything_else_is_refused() {
        for text in
            ["2024-02-29T23:59:59.5Z", "2024-02-29 23:59:59.50", "2024-03-01T01:29:59.5+01:30"]
        {
            assert_eq!(Timestamp::parse(text), Some(Timestamp(1_709_251_199_500_000_000)));
        }
        for text in [
            "",
            "2023-02-29T00:00:00Z",
            "2024-00-00T00:00:00Z",
            "2024-01-01T24:00:00Z",
            "2024-01-01T00:00:00.Z",
            "2024-01-01T00:00:00.0123456789Z",
            "2024-01-01T00:00:00Z' OR 1=1",
            "9999-01-01T00:00:00Z",
        ] {
            assert_eq!(Timestamp::parse(text), None, "{text}");
        }
    }

    #[test]
    fn shown_times_read_back() {
        let mut rng = fastrand::Rng::with_seed(19);
        for _ in 0..2_000 {
            let time = Timestamp(rng.i64(i64::MIN + NANOS..));
            assert_eq!(Timestamp::parse(&time.to_string()), Some(time));
        }
    }
}
