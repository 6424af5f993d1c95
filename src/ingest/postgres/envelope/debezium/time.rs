//! Parses dates, times and intervals for the Debezium envelope. The input is the text that Postgres
//! writes with `DateStyle = ISO` and `IntervalStyle = postgres`. Each function returns `None` for
//! any other text.

use crate::pg_wire::time_text::{DAY, SECOND, clock, days, era, in_utc, number};
use crate::time::civil_from_days;

/// A twelfth of 365.25 days.
const MONTH: i64 = 2_629_800 * SECOND;

/// Days since 1970. The infinities have the numbers that Debezium gives them.
pub(super) fn date(text: &str) -> Option<i64> {
    match text {
        "infinity" => Some(-2_147_472_692),
        "-infinity" => Some(-2_147_472_691),
        _ => days(era(text)),
    }
}

/// Microseconds since midnight, or milliseconds for a `precision` of 0 to 3.
pub(super) fn time(text: &str, precision: i32) -> Option<i64> {
    clock(text).map(|micros| micros / unit(precision))
}

/// The same since 1970.
pub(super) fn timestamp(text: &str, precision: i32) -> Option<i64> {
    match text {
        "infinity" => Some(9_223_372_036_825_200_000),
        "-infinity" => Some(-9_223_372_036_832_400_000),
        _ => {
            let (text, is_bc) = era(text);
            let (date, of_day) = text.split_once(' ')?;
            let day = days((date, is_bc))?.checked_mul(DAY / unit(precision))?;
            day.checked_add(time(of_day, precision)?)
        }
    }
}

/// ISO 8601 in UTC, with as many fractional digits as the `precision`, which is 6 by default.
pub(super) fn zoned_timestamp(text: &str, precision: i32) -> Option<String> {
    if matches!(text, "infinity" | "-infinity") {
        return Some(text.to_owned());
    }
    let (text, is_bc) = era(text);
    let (date, of_day) = text.split_once(' ')?;
    let micros = in_utc(of_day)?;
    let (year, month, day) = civil_from_days(days((date, is_bc))? + micros.div_euclid(DAY));
    let year =
        if (0..=9999).contains(&year) { format!("{year:04}") } else { format!("{year:+05}") };
    let digits = usize::try_from(precision).unwrap_or(6);
    Some(format!("{year}-{month:02}-{day:02}T{}", iso_time(micros, digits)))
}

/// ISO 8601 in UTC.
pub(super) fn zoned_time(text: &str) -> Option<String> {
    in_utc(text).map(|micros| iso_time(micros, 0))
}

/// Microseconds, of `1 year 2 mons -3 days +04:05:06.7`. What exceeds 64 bits saturates.
pub(super) fn interval(text: &str) -> Option<i64> {
    match text {
        "infinity" => return Some(i64::MAX),
        "-infinity" => return Some(i64::MIN),
        _ => {}
    }
    let mut words = text.split(' ');
    let mut sum = 0_i128;
    while let Some(word) = words.next() {
        let (sign, word) = match word.strip_prefix('-') {
            Some(word) => (-1, word),
            None => (1, word.strip_prefix('+').unwrap_or(word)),
        };
        let (count, unit) = match words.next().map(|unit| unit.trim_end_matches('s')) {
            Some("year") => (number(word)?, 12 * MONTH),
            Some("mon") => (number(word)?, MONTH),
            Some("day") => (number(word)?, DAY),
            Some(_) => return None,
            None => (clock(word)?, 1),
        };
        sum = sum.saturating_add(sign * i128::from(count) * i128::from(unit));
    }
    Some(i64::try_from(sum).unwrap_or(if sum < 0 { i64::MIN } else { i64::MAX }))
}

fn unit(precision: i32) -> i64 {
    if (0..=3).contains(&precision) { 1000 } else { 1 }
}

/// The time of day with at least `digits` fractional digits.
fn iso_time(micros: i64, digits: usize) -> String {
    let micros = micros.rem_euclid(DAY);
    let seconds = micros / SECOND;
    let fraction = format!("{:06}", micros % SECOND);
    let fraction = &fraction[..fraction.trim_end_matches('0').len().max(digits.min(6))];
    let point = if fraction.is_empty() { "" } else { "." };
    format!("{:02}:{:02}:{:02}{point}{fraction}Z", seconds / 3600, seconds / 60 % 60, seconds % 60)
}
