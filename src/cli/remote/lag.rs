//! Reads a source's lag from `/status`, together with its age and its unit. The unit depends on the
//! kind of source: a mirror counts messages, and a capture counts bytes of WAL.

use std::fmt;
use std::time::Duration;

use indicatif::{HumanBytes, HumanCount};

use super::model::{Report, Source};
pub(super) use crate::config::LagUnit as Unit;
use crate::status::Status;
use crate::status::lag::LAG_STALE_AFTER;

#[derive(Clone, Copy, Debug)]
pub(super) struct Lag {
    /// `None` for a kind that does not measure its lag.
    pub unit: Option<Unit>,
    /// `None` until the source has reached its upstream.
    pub amount: Option<u64>,
    /// `amount` counts everything that upstream held this long ago. `None` if that is unknown.
    pub age: Option<Duration>,
    pub stale_after: Duration,
}

impl Lag {
    pub fn of(report: &Report, source: &Source) -> Lag {
        let totals = &source.totals;
        let routed = source.routed();
        let as_of = totals.lag_as_of.as_ref().and_then(Option::as_ref);
        let mut age = as_of.and_then(|it| report.age(it));
        let unit = source.lag_unit();
        let amount = unit.and_then(|unit| match unit {
            Unit::Messages => totals.lag_messages,
            Unit::WalBytes => totals.backlog.lag_bytes,
            Unit::Rows => age.map(|_| 0),
            Unit::FileBytes => Some(routed?.files.as_ref()?.backlog_bytes),
            Unit::UnackedBytes => {
                age = Some(Duration::ZERO);
                Some(routed?.pending.bytes)
            }
        });
        Lag { unit, amount, age, stale_after: Lag::stale_after(source) }
    }

    /// The age beyond which a lag of this source is a lower bound.
    pub fn stale_after(source: &Source) -> Duration {
        let interval = source.lag_interval_seconds.filter(|_| source.condition.is(Status::Running));
        LAG_STALE_AFTER.saturating_add(Duration::from_secs(interval.unwrap_or(0)))
    }

    /// The amount, unless it is a zero that upstream has not confirmed lately.
    pub fn known(self) -> Option<u64> {
        self.amount.filter(|amount| *amount > 0 || self.is_recent())
    }

    fn is_recent(self) -> bool {
        self.age.is_some_and(|age| age <= self.stale_after)
    }
}

impl Unit {
    pub fn show(self, amount: u64) -> String {
        match self {
            Unit::Messages => format!("{} msg", HumanCount(amount)),
            Unit::WalBytes => format!("{} of WAL", HumanBytes(amount)),
            Unit::FileBytes => format!("{} of files", HumanBytes(amount)),
            Unit::Rows => format!("{} rows", HumanCount(amount)),
            Unit::UnackedBytes => format!("{} unacked", HumanBytes(amount)),
        }
    }
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.unit, self.known()) {
            (None, _) => f.write_str("not measured"),
            (Some(_), None) => f.write_str("unknown"),
            (Some(unit), Some(amount)) if self.is_recent() => f.write_str(&unit.show(amount)),
            (Some(unit), Some(amount)) => write!(f, ">= {}", unit.show(amount)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::fixture::{capture, mirror, report, source};
    use super::*;

    #[test]
    fn every_kind_has_its_unit_and_unknown_is_not_zero() {
        let routed = |kind, age| {
            let mut source = source("s", kind, age);
            source["routed"] = json!({"pending": {"bytes": 7}, "files": {"backlog_bytes": 2048}});
            source
        };
        let stating = |unit: Option<&str>| {
            let mut source = routed("http", Some(0));
            source["lag_unit"] = json!(unit);
            source["commands"] = json!([]);
            source
        };
        let idle = |status: &str, age| {
            let mut source = mirror(&[Some(0)], Some(age));
            source["lag_interval_seconds"] = json!(60);
            source["status"] = json!(status);
            source
        };
        for (source, shown) in [
            (idle("Running", 89), "0 msg"),
            (idle("Running", 91), "unknown"),
            (idle("Degraded", 31), "unknown"),
            (stating(Some("file_bytes")), "2.00 KiB of files"),
            (stating(Some("newer_unit")), "not measured"),
            (stating(None), "not measured"),
            (mirror(&[Some(1000), Some(200)], Some(1)), "1,200 msg"),
            (mirror(&[Some(0)], Some(1)), "0 msg"),
            (mirror(&[None], None), "unknown"),
            (mirror(&[Some(0), None], None), "unknown"),
            (mirror(&[Some(5), None], None), ">= 5 msg"),
            (mirror(&[Some(0)], Some(31)), "unknown"),
            (capture(0, 0, None), "unknown"),
            (capture(16, 32, Some(9)), "16 B of WAL"),
            (routed("file", Some(0)), "2.00 KiB of files"),
            (routed("http", None), "7 B unacked"),
            (source("s", "http", None), "unknown"),
            (routed("postgres_poll", None), "unknown"),
            (routed("postgres_poll", Some(3)), "0 rows"),
            (routed("newer_kind", Some(0)), "not measured"),
        ] {
            let report = report([source]);
            assert_eq!(Lag::of(&report, &report.sources[0]).to_string(), shown);
        }
    }
}
