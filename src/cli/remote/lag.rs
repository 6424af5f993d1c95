//! The lag of each kind of source, with its unit and its age.
//!
//! | kind | lag |
//! |---|---|
//! | mirror | messages between the positions and the upstream's ends |
//! | capture | bytes of WAL between the position and the server's end |
//! | file | bytes of the followed files that are not acked |
//! | polling | zero rows if the last poll of every table found none, and else unknown |
//! | Elasticsearch, InfluxDB | zero rows if the last page was not full and is acked |
//! | webhook, random | bytes that were accepted and are not acked; nothing waits upstream |
//! | any other | not measured |

use std::fmt;
use std::time::Duration;

use indicatif::{HumanBytes, HumanCount};

use super::model::{Report, Source};

/// A lag older than this is shown as a lower bound. A healthy source renews it every 10 s.
const STALE_AFTER: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    Messages,
    WalBytes,
    FileBytes,
    Rows,
    UnackedBytes,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Lag {
    /// `None` for a kind that does not measure its lag.
    pub unit: Option<Unit>,
    /// `None` until the source has reached its upstream.
    pub amount: Option<u64>,
    /// `amount` counts everything that upstream held this long ago. `None` if that is unknown.
    pub age: Option<Duration>,
}

impl Lag {
    pub fn of(report: &Report, source: &Source) -> Lag {
        let (totals, routed) = (&source.totals, source.routed());
        let as_of = totals.lag_as_of.as_ref().and_then(Option::as_ref);
        let mut age = as_of.and_then(|it| report.age(it));
        let (unit, amount) = match &*source.kind {
            "iggy" | "iggy_routed" => (Some(Unit::Messages), totals.lag_messages),
            "postgres_cdc" => (Some(Unit::WalBytes), totals.backlog.lag_bytes),
            "postgres_poll" | "elasticsearch" | "influxdb" => (Some(Unit::Rows), age.map(|_| 0)),
            "file" => {
                let backlog = routed.and_then(|it| Some(it.files.as_ref()?.backlog_bytes));
                (Some(Unit::FileBytes), backlog)
            }
            "http" | "random" => {
                age = Some(Duration::ZERO);
                (Some(Unit::UnackedBytes), routed.map(|it| it.pending.bytes))
            }
            _ => (None, None),
        };
        Lag { unit, amount, age }
    }

    /// The amount, unless it is a zero that upstream has not confirmed lately.
    pub fn known(self) -> Option<u64> {
        self.amount.filter(|amount| *amount > 0 || self.is_recent())
    }

    fn is_recent(self) -> bool {
        self.age.is_some_and(|age| age <= STALE_AFTER)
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
        for (source, shown) in [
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
