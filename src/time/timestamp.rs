//! Parses and formats RFC 3339 timestamps with nanosecond precision, as they appear in the
//! configuration and in the replies of polled servers.

use std::fmt;

use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

/// Nanoseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, Serialize)]
pub(crate) struct Timestamp(pub i64);

impl Timestamp {
    pub const EXPECTED: &str = "an RFC 3339 time between the years 1678 and 2261";

    /// A time without a zone is in UTC.
    pub fn parse(text: &str) -> Option<Timestamp> {
        let pieces = Pieces::parse(text).ok().filter(|_| has_rfc_3339_form(text))?;
        let offset = pieces.to_numeric_offset().unwrap_or(Offset::UTC);
        let time = offset.to_timestamp(pieces.date().to_datetime(pieces.time()?)).ok()?;
        i64::try_from(time.as_nanosecond()).ok().map(Timestamp)
    }
}

/// In UTC, with nine decimal places.
impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since_1970 = jiff::SignedDuration::from_nanos(self.0);
        write!(f, "{:.9}", jiff::Timestamp::UNIX_EPOCH + since_1970)
    }
}

/// Excludes the other forms that jiff reads, such as a time without seconds, a leap second or the
/// name of a zone, which would be ignored.
fn has_rfc_3339_form(text: &str) -> bool {
    let Some([b':', _, _, b':', b'0'..=b'5', _, rest @ ..]) = text.as_bytes().get(13..) else {
        return false;
    };
    let fraction = rest.iter().take_while(|byte| matches!(byte, b'.' | b'0'..=b'9')).count();
    match &rest[fraction..] {
        [b'+' | b'-', hours @ .., b':', _, _] => hours.len() == 2 && hours < b"24".as_slice(),
        zone => matches!(zone, [] | [b'Z' | b'z']),
    }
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
            "2024-01-01",
            "2024-01-01T00:00Z",
            "20240101T000000Z",
            "2024-01-01T23:59:60Z",
            "2024-01-01T00:00:00+01",
            "2024-01-01T00:00:00+24:00",
            "2024-01-01T00:00:00[Europe/Paris]",
        ] {
            assert_eq!(Timestamp::parse(text), None, "{text}");
        }
    }

    #[test]
    fn shown_times_read_back() {
        let mut rng = fastrand::Rng::with_seed(19);
        for _ in 0..2_000 {
            let time = Timestamp(rng.i64(i64::MIN..));
            assert_eq!(Timestamp::parse(&time.to_string()), Some(time));
        }
    }
}
