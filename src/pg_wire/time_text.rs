//! Parses the dates and times that Postgres writes with `DateStyle = ISO`. Each function returns
//! `None` for any other text.
//!
//! jiff cannot do this, because Postgres writes dates BC and years beyond 9999.

use crate::time::days_from_civil;

pub(crate) const SECOND: i64 = 1_000_000;
pub(crate) const DAY: i64 = 86_400 * SECOND;

/// Microseconds since 1970 of a date or a timestamp, which is in UTC unless it has a zone. What
/// exceeds 64 bits saturates.
pub(crate) fn unix_micros(text: &str) -> Option<i64> {
    let (text, is_bc) = era(text);
    let (date, of_day) = text.split_once(' ').unwrap_or((text, "0"));
    let of_day = in_utc(of_day).or_else(|| clock(of_day))?;
    Some(days((date, is_bc))?.saturating_mul(DAY).saturating_add(of_day))
}

/// The text without its era, and whether that is BC.
#[inline]
pub(crate) fn era(text: &str) -> (&str, bool) {
    text.strip_suffix(" BC").map_or((text, false), |text| (text, true))
}

/// Days since 1970 of `year-month-day`.
#[inline]
pub(crate) fn days((text, is_bc): (&str, bool)) -> Option<i64> {
    let (year, rest) = text.split_once('-')?;
    let (month, day) = rest.split_once('-')?;
    let year = number(year)?;
    let month = number(month)?;
    let day = number(day)?;
    let is_date = (1..=12).contains(&month) && (1..=31).contains(&day);
    is_date.then(|| days_from_civil(if is_bc { 1 - year } else { year }, month, day))
}

/// Microseconds of `hours[:minutes[:seconds[.fraction]]]`.
#[inline]
pub(crate) fn clock(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let missing = 6_u32.checked_sub(u32::try_from(fraction.len()).ok()?)?;
    let mut micros = number(fraction)? * 10_i64.pow(missing);
    let mut units = [3600 * SECOND, 60 * SECOND, SECOND].into_iter();
    for part in whole.split(':') {
        micros = micros.checked_add(number(part)?.checked_mul(units.next()?)?)?;
    }
    Some(micros)
}

/// A time with its zone, as microseconds from midnight in UTC. It may lie on another day.
#[inline]
pub(crate) fn in_utc(text: &str) -> Option<i64> {
    let (local, zone) = text.split_at(text.find(['+', '-'])?);
    let local = clock(local)?;
    let offset = clock(&zone[1..])?;
    local.checked_add(if zone.starts_with('-') { offset } else { -offset })
}

/// One to ten digits.
#[inline]
pub(crate) fn number(text: &str) -> Option<i64> {
    let is_number = text.len() <= 10 && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_number)
}
