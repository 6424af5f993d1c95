//! Formats the measurements of `bench live` as text and as JSON.

use serde_json::{Value, json};

use super::server_cpu::{CpuUse, UnknownCpu};
use crate::bench::figures::{HEADING, RunCount, Spread, json_report, or_dash, text_report};
use crate::bench::relay::real::ClockSkew;
use crate::bench::relay::unmeasured_lines;
use crate::ops::text::table;

/// The percentiles of the lag that a report shows, each with its name.
pub(super) const PERCENTILES: [(&str, u32); 4] =
    [("p50", 50), ("p90", 90), ("p99", 99), ("max", 100)];

/// The measurements of one run.
pub(super) struct LiveRun {
    /// The lag at each of [`PERCENTILES`].
    pub lag_millis: [f64; PERCENTILES.len()],
    /// `None` without an emulated link.
    pub link_bytes_per_message: Option<f64>,
    pub stored_bytes_per_message: f64,
    pub messages_per_second: f64,
    pub cpu_percent: f64,
    /// The upstream server's CPU use with the mirror.
    pub upstream_cpu: Result<CpuUse, UnknownCpu>,
    /// The same for the same traffic without the mirror, once that is measured.
    pub upstream_cpu_alone: Option<CpuUse>,
    /// `None` for built-in brokers.
    pub skew: Option<ClockSkew>,
}

/// The runs of one benchmark.
pub(super) struct LiveFigures {
    pub runs: Vec<LiveRun>,
    /// `None` without an emulated link.
    pub half_round_trip_millis: Option<f64>,
    pub wanted_messages_per_second: f64,
}

/// The report says so if the producer reaches less than this share of its rate.
const LEAST_RATE_SHARE: f64 = 0.9;

/// Reads one figure of a run, if the run has it.
type Figure = fn(&LiveRun) -> Option<f64>;

/// The figures apart from the lag, by their names in JSON.
const FIGURES: [(&str, Figure); 9] = [
    ("link_bytes_per_message", |run| run.link_bytes_per_message),
    ("stored_bytes_per_message", |run| Some(run.stored_bytes_per_message)),
    ("messages_per_second", |run| Some(run.messages_per_second)),
    ("cpu_percent", |run| Some(run.cpu_percent)),
    ("upstream_cpu_percent", LiveRun::upstream_percent),
    ("upstream_cpu_percent_without_mirror", LiveRun::upstream_percent_alone),
    ("upstream_load", LiveRun::upstream_load),
    ("clock_skew_ms", LiveRun::skew_millis),
    ("clock_error_ms", LiveRun::clock_error_millis),
];

impl LiveRun {
    /// A progress line.
    pub fn line(&self) -> String {
        let [p50, _, p99, _] = self.lag_millis;
        let mut line = format!("lag p50 {p50:.0} ms, p99 {p99:.0} ms");
        if let Some(bytes) = self.link_bytes_per_message {
            line += &format!(", {bytes:.0} bytes on the link per message");
        }
        if let Some(load) = self.upstream_load() {
            line += &format!(", load on upstream {load:.2}");
        }
        line
    }

    /// The CPU time that the mirror adds upstream, as a multiple of that without it.
    fn upstream_load(&self) -> Option<f64> {
        self.upstream_cpu.ok()?.load_over(self.upstream_cpu_alone?)
    }

    fn upstream_percent(&self) -> Option<f64> {
        self.upstream_cpu.ok().map(|cpu| cpu.percent)
    }

    fn upstream_percent_alone(&self) -> Option<f64> {
        self.upstream_cpu_alone.map(|cpu| cpu.percent)
    }

    fn skew_millis(&self) -> Option<f64> {
        self.skew.map(|skew| skew.micros as f64 / 1e3)
    }

    fn clock_error_millis(&self) -> Option<f64> {
        self.skew.map(|skew| skew.error_micros as f64 / 1e3)
    }
}

impl LiveFigures {
    /// Returns `None` unless every run has the figure.
    fn spread(&self, figure: Figure) -> Option<Spread> {
        self.runs.iter().map(figure).collect::<Option<Vec<_>>>().map(Spread::of)
    }

    fn lags(&self) -> impl Iterator<Item = (&'static str, Spread)> {
        let lag = |index: usize| Spread::of(self.runs.iter().map(|run| run.lag_millis[index]));
        PERCENTILES.into_iter().enumerate().map(move |(index, (name, _))| (name, lag(index)))
    }

    /// Whether the producer has sent about as fast as it was asked to.
    pub fn has_reached_rate(&self) -> bool {
        let rate = Spread::of(self.runs.iter().map(|run| run.messages_per_second)).median;
        rate >= LEAST_RATE_SHARE * self.wanted_messages_per_second
    }

    fn unmeasured(&self) -> Vec<String> {
        let mut figures = Vec::new();
        if !self.has_reached_rate() {
            let figure = "the full rate, because the sends took too long; raise --record at the \
                same --rate, or lower --rate if the way to upstream is full, which the producer \
                shares with the mirror";
            figures.push(figure.to_owned());
        }
        if self.half_round_trip_millis.is_none() {
            figures.push("bytes on the link, because only an emulated link counts them".to_owned());
        }
        if let Some(cause) = self.runs.iter().find_map(|run| run.upstream_cpu.err()) {
            figures.push(format!("upstream's CPU time, because {cause}"));
        } else if self.spread(LiveRun::upstream_load).is_none() {
            figures.push("the load, because upstream was idle without the mirror".to_owned());
        }
        figures
    }

    pub fn json(&self, machine: Value) -> Value {
        let mut report = json!({
            "half_round_trip_ms": self.half_round_trip_millis,
            "not_measured": self.unmeasured(),
        });
        for (name, lag) in self.lags() {
            lag.add_to(&mut report, &format!("{name}_ms"));
        }
        for (name, figure) in FIGURES {
            match self.spread(figure) {
                Some(spread) => spread.add_to(&mut report, name),
                None => report[name] = Value::Null,
            }
        }
        json_report(report, RunCount { count: self.runs.len(), has_link: true }, machine)
    }

    /// The text report, which ends with a line break.
    pub fn text(&self) -> String {
        let line = |what: &str, digits: usize, figure: Figure, reference: &str| {
            Some(vec![what.to_owned(), self.spread(figure)?.shown(digits), reference.to_owned()])
        };
        let median = |figure: Figure| self.spread(figure).unwrap_or_default().median;
        let one_way = or_dash(
            self.half_round_trip_millis.map(|millis| format!("{millis}, half the round trip")),
        );
        let stored =
            format!("{:.0}, the stored size", median(|run| Some(run.stored_bytes_per_message)));
        let wanted = format!("{:.0}, as asked for", self.wanted_messages_per_second);
        let alone = format!("{:.1} without the mirror", median(LiveRun::upstream_percent_alone));
        // If the producer has missed its rate, the two phases may have had different rates, so
        // their CPU percentages cannot be compared.
        let alone = or_dash(self.has_reached_rate().then_some(alone));
        let error = format!("taken out of the lag, to ±{:.1}", median(LiveRun::clock_error_millis));
        let digits = usize::from(self.half_round_trip_millis.is_none());
        let lags = self
            .lags()
            .map(|(name, lag)| vec![format!("lag, {name} ms"), lag.shown(digits), one_way.clone()]);
        let others = [
            line("bytes on the link per message", 0, |run| run.link_bytes_per_message, &stored),
            line("messages a second", 0, |run| Some(run.messages_per_second), &wanted),
            line("CPU, percent of a core", 0, |run| Some(run.cpu_percent), "-"),
            line("upstream's CPU, percent of a core", 1, LiveRun::upstream_percent, &alone),
            line("load added to upstream", 2, LiveRun::upstream_load, "1, that of the producers"),
            line("destination's clock ahead, ms", 1, LiveRun::skew_millis, &error),
        ];
        let lines: Vec<_> = lags.chain(others.into_iter().flatten()).collect();
        let table = table(&[HEADING, "tidegate", "compared with"], &lines);
        let text = text_report(&table, RunCount { count: self.runs.len(), has_link: true });
        format!("{text}\n{}", unmeasured_lines(&self.unmeasured()))
    }
}
