//! Formats the measurements of `bench live` as text and as JSON.

use serde_json::{Value, json};

use crate::bench::figures::{HEADING, RunCount, Spread, json_report, text_report};
use crate::cli::report;

/// The percentiles of the lag that a report shows, each with its name.
pub(super) const PERCENTILES: [(&str, u32); 4] =
    [("p50", 50), ("p90", 90), ("p99", 99), ("max", 100)];

/// The measurements of one run.
pub(super) struct LiveRun {
    /// The lag at each of [`PERCENTILES`].
    pub lag_millis: [f64; PERCENTILES.len()],
    pub link_bytes_per_message: f64,
    pub stored_bytes_per_message: f64,
    pub messages_per_second: f64,
    pub cpu_percent: f64,
}

/// The runs of one benchmark.
pub(super) struct LiveFigures {
    pub runs: Vec<LiveRun>,
    pub half_round_trip_millis: f64,
}

impl LiveRun {
    /// A progress line.
    pub fn line(&self) -> String {
        let ([p50, _, p99, _], bytes) = (self.lag_millis, self.link_bytes_per_message);
        format!("lag p50 {p50:.0} ms, p99 {p99:.0} ms, {bytes:.0} bytes on the link per message")
    }
}

impl LiveFigures {
    fn spread(&self, of: impl Fn(&LiveRun) -> f64) -> Spread {
        Spread::of(self.runs.iter().map(of))
    }

    fn lags(&self) -> impl Iterator<Item = (&'static str, Spread)> {
        let names = PERCENTILES.into_iter().enumerate();
        names.map(|(index, (name, _))| (name, self.spread(|run| run.lag_millis[index])))
    }

    pub fn json(&self, machine: Value) -> Value {
        let mut report = json!({ "half_round_trip_ms": self.half_round_trip_millis });
        for (name, lag) in self.lags() {
            lag.add_to(&mut report, &format!("{name}_ms"));
        }
        for (name, spread) in [
            ("link_bytes_per_message", self.spread(|run| run.link_bytes_per_message)),
            ("stored_bytes_per_message", self.spread(|run| run.stored_bytes_per_message)),
            ("messages_per_second", self.spread(|run| run.messages_per_second)),
            ("cpu_percent", self.spread(|run| run.cpu_percent)),
        ] {
            spread.add_to(&mut report, name);
        }
        json_report(report, RunCount { count: self.runs.len(), has_link: true }, machine)
    }

    pub fn text(&self) -> String {
        let line = |what: &str, spread: Spread, reference: &str| {
            vec![what.to_owned(), spread.shown(0), reference.to_owned()]
        };
        let one_way = format!("{}, half the round trip", self.half_round_trip_millis);
        let stored = self.spread(|run| run.stored_bytes_per_message).median;
        let bytes = self.spread(|run| run.link_bytes_per_message);
        let lags = self.lags().map(|(name, lag)| line(&format!("lag, {name} ms"), lag, &one_way));
        let others = [
            line("bytes on the link per message", bytes, &format!("{stored:.0}, the stored size")),
            line("messages a second", self.spread(|run| run.messages_per_second), "-"),
            line("CPU, percent of a core", self.spread(|run| run.cpu_percent), "-"),
        ];
        let lines: Vec<_> = lags.chain(others).collect();
        let table = report::table(&[HEADING, "tidegate", "compared with"], &lines);
        text_report(&table, RunCount { count: self.runs.len(), has_link: true })
    }
}
