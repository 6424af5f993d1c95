//! Parses and formats durations such as `"1m30s"` and sizes such as `"8MiB"`, including the
//! spellings that Iggy's own files use. The crates `humantime` and `parse-size` do the parsing.
//! This module adds limits, refuses ambiguous values, and tells the user what to write instead.

use std::time::Duration;

use humantime::DurationError;

/// `"1y"`, which is 365.25 days.
const LONGEST: Duration = Duration::from_secs(31_557_600);
/// The resolution of the timers.
const SHORTEST: Duration = Duration::from_millis(1);

const DURATION_FORM: &str = "a number without a sign, then a unit, such as \"1.5s\" or \"1m30s\"";
const DURATION_RANGE: &str = "at least 1ms and at most 365d or 1y, with few decimal places";
const SIZE_FORM: &str = "a number without a sign, then a unit, such as \"8MiB\" or \"1.5 GB\"";
const SIZE_ALONE: &str = "the size alone, such as \"10MB\" in place of \"10MB/s\"";
const SIZE_RANGE: &str = "a size below 16 EiB, with few decimal places";
const SIZE_UNITS: &str = "one of the units B, KiB, MiB, GiB, TiB, KB, MB, GB, TB";

/// Reads `"500ms"`, `"1.5s"`, `"1m30s"`, `"5 Minutes"`, `"0"`.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    let mut rest = text.trim();
    let mut sum = Duration::ZERO;
    // Term by term: humantime panics on some sums near its limit.
    loop {
        let (number, unit, behind) = split(rest);
        sum = sum.saturating_add(term(number, unit)?);
        rest = behind;
        if rest.is_empty() {
            break;
        }
    }
    (sum.is_zero() || (SHORTEST..=LONGEST).contains(&sum)).then_some(sum).ok_or(DURATION_RANGE)
}

fn term(number: &str, unit: &str) -> Result<Duration, &'static str> {
    if unit == "M" {
        return Err("\"min\" or \"month\": \"M\" can mean either");
    }
    // humantime would read "1 5s" as 15 seconds.
    if number.is_empty() || number.contains(char::is_whitespace) {
        return Err(DURATION_FORM);
    }
    let unit = unit.to_lowercase();
    let unit = match unit.as_str() {
        "millisecond" | "milliseconds" | "msecs" => "ms",
        "microsecond" | "microseconds" => "us",
        other => other,
    };
    humantime::parse_duration(&format!("{number}{unit}")).map_err(|error| match error {
        DurationError::NumberOverflow => DURATION_RANGE,
        DurationError::UnknownUnit { .. } if unit.is_empty() => {
            "a unit after the number: ms, s, m, h or d"
        }
        DurationError::UnknownUnit { .. } => "one of the units ms, s, m, h, d, w",
        _ => DURATION_FORM,
    })
}

/// Reads `"8MiB"`, `"1.5 gb"`, `"512M"` and plain bytes, `"4096"`. A `b` means bytes in either
/// case, and only a unit with an `i` is a power of 1024. `"1.1KiB"` is rounded to whole bytes.
pub(crate) fn size(text: &str) -> Result<u64, &'static str> {
    let (number, unit) = match split(text.trim()) {
        (number, unit, "") => (number, unit),
        (.., rest) if rest.starts_with('/') => return Err(SIZE_ALONE),
        _ => return Err(SIZE_FORM),
    };
    let unit = unit.to_lowercase();
    if unit.ends_with("bit") || unit.ends_with("bits") {
        return Err("the size in bytes, not in bits");
    }
    let unit = if matches!(unit.as_str(), "" | "byte" | "bytes") { "b" } else { &unit };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    // parse-size would skip blanks between digits, and wraps around on some numbers of 21 digits.
    if ![whole, fraction].iter().all(|it| !it.is_empty() && it.bytes().all(|b| b.is_ascii_digit()))
    {
        return Err(SIZE_FORM);
    }
    let fraction = fraction.trim_end_matches('0');
    let number = format!("{whole}.{fraction}");
    if number.replace('.', "").parse::<u64>().is_err() {
        return Err(SIZE_RANGE);
    }
    // It would also accept "1iB", and "1ekB" as an empty exponent.
    if unit.starts_with('i') || unit.trim_end_matches(['i', 'b']).len() > 1 {
        return Err(SIZE_UNITS);
    }
    match parse_size::parse_size(number + unit) {
        Ok(bytes) if !fraction.is_empty() && (unit == "b" || bytes <= 1) => {
            Err("a whole number of bytes")
        }
        Ok(bytes) => Ok(bytes),
        Err(parse_size::Error::PosOverflow) => Err(SIZE_RANGE),
        Err(_) => Err(SIZE_UNITS),
    }
}

/// What stands before the first letters, these letters, and the rest, each without outer blanks.
fn split(text: &str) -> (&str, &str, &str) {
    let (number, rest) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
    (number.trim(), unit, rest.trim())
}

/// Formats a duration in configuration syntax.
pub(crate) fn show_duration(value: Duration) -> String {
    if !value.subsec_nanos().is_multiple_of(1_000_000) {
        return humantime::format_duration(value).to_string();
    }
    let millis = value.as_millis();
    for (unit, per_unit) in [("h", 3_600_000), ("m", 60_000), ("s", 1_000)] {
        if millis >= per_unit && millis.is_multiple_of(per_unit) {
            return format!("{}{unit}", millis / per_unit);
        }
    }
    format!("{millis}ms")
}

/// Formats a size in configuration syntax, without rounding.
pub(crate) fn show_size(bytes: u64) -> String {
    for (unit, shift) in [("GiB", 30), ("MiB", 20), ("KiB", 10)] {
        if bytes >= 1 << shift && bytes.is_multiple_of(1 << shift) {
            return format!("{}{unit}", bytes >> shift);
        }
    }
    format!("{bytes}B")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_people_write_them() {
        for (texts, millis) in [
            (&["0", "0s", "0ms"][..], 0),
            (&["500ms", "0.5s", "500 MS", "500 milliseconds", "500000us"], 500),
            (&["1.5s", "1s500ms", "1.50 sec"], 1_500),
            (&["5 seconds", "5 s", "5S", "5\ts", "005s", "5\u{a0}Secs"], 5_000),
            (&["1m30s", "1m 30s", "1.5min", "1 minute 30 seconds"], 90_000),
            (&["5min", "5m", "5 MIN", "5 Minutes"], 300_000),
            (&[" 1 d ", "24H", "1 day"], 86_400_000),
            (&["1w", "7 days"], 604_800_000),
            (&["365d", "31536000000ms"], 31_536_000_000),
            (&["1y", "1 year"], 31_557_600_000),
        ] {
            for text in texts {
                assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
            }
        }
    }

    #[test]
    fn a_refused_duration_says_what_to_write() {
        let huge = ["366d", "99999999999999999d", "18446744073709551615s 1000ms"];
        for (texts, advice) in [
            (&["10", "1m30", "1.5"][..], "a unit after the number"),
            (&["", "s", "-1s", "1s-1s", "NaN", "inf", "1 5s", "1,5s", "1.s"], "without a sign"),
            (&["1 fortnight", "1e3s"], "one of the units"),
            (&["1M", "1h30M"], "can mean either"),
            (&["1ns", "999us", "0.0001s", "0.0000000001s"], "at least 1ms"),
            (&huge, "at most 365d"),
        ] {
            for text in texts {
                assert!(duration(text).is_err_and(|it| it.contains(advice)), "{text}");
            }
        }
    }

    #[test]
    fn sizes_are_bytes_and_binary_only_with_an_i() {
        for (texts, bytes) in [
            (&["512", "512B", "512 b", "512 bytes", "512.0", "0.5KiB"][..], 512),
            (&["1 KiB", "1\tKiB", " 01kib "], 1024),
            (&["1.1KiB"], 1126),
            (&["1M", "1Mb", "1MB", "1000kB"], 1_000_000),
            (&["256mib", "256MiB", "256Mi", "256 MIB"], 256 << 20),
            (&["1 GB", "1gb", "1G"], 1_000_000_000),
            (&["1.5GiB"], 3 << 29),
            (&["2TiB"], 2 << 40),
            (&["18446744073709551615", "18446744073709551615B"], u64::MAX),
        ] {
            for text in texts {
                assert_eq!(size(text), Ok(bytes), "{text}");
            }
        }
    }

    #[test]
    fn a_refused_size_says_what_to_write() {
        for (texts, advice) in [
            (&["", "MiB", "-1", "NaN", "1,5GiB", "1 5MB", "1e3", "1GiB 1B"][..], "without a sign"),
            (&["8 megs", "1iB", "1ekB", "8µB"], "one of the units"),
            (&["10MB/s", "1 MiB / sec"], "the size alone"),
            (&["8Mbit", "8 bits"], "not in bits"),
            (&["1.5", "1.5B", "0.0001KiB"], "a whole number of bytes"),
            (
                &["99999999999GiB", "18446744073709551616", "184467440737095516155", "16EiB"],
                "below 16 EiB",
            ),
        ] {
            for text in texts {
                assert!(size(text).is_err_and(|it| it.contains(advice)), "{text}");
            }
        }
    }

    #[test]
    fn whole_numbers_are_exact_and_no_text_panics() {
        let mut rng = fastrand::Rng::with_seed(16);
        let pieces = ["0", "9", "18446744073709551615", ".", " ", "-", "s", "ms", "y", "EiB", "µ"];
        for _ in 0..5_000 {
            let n = rng.u64(..1 << 34);
            assert_eq!(size(&format!("{n}GiB")), Ok(n << 30));
            assert_eq!(duration(&format!("{n}ms")), Ok(Duration::from_millis(n)));
            let text: String = (0..rng.u8(..8)).filter_map(|_| rng.choice(pieces)).collect();
            if let Ok(value) = duration(&text) {
                assert_eq!(duration(&show_duration(value)), Ok(value), "{text}");
            }
            if let Ok(bytes) = size(&text) {
                assert_eq!(size(&show_size(bytes)), Ok(bytes), "{text}");
            }
        }
    }

    #[test]
    fn shown_values_read_back() {
        for millis in [1, 999, 1_000, 61_000, 120_000, 7_200_000] {
            let value = Duration::from_millis(millis);
            assert_eq!(duration(&show_duration(value)), Ok(value));
        }
        for bytes in [1, 1023, 1024, 8 << 20, (8 << 20) + 1, 3 << 30] {
            assert_eq!(size(&show_size(bytes)), Ok(bytes));
        }
    }
}
