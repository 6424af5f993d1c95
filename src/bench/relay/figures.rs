//! Collects the measurements of `bench relay`, and formats them as text and as JSON.

use std::time::Duration;

use serde_json::{Value, json};

use super::link::LinkUse;
use super::timeline::RunPhases;
use crate::bench::figures::{
    HEADING, MIB, RunCount, Spread, json_report, or_dash, rounded, text_report,
};
use crate::bench::pace::Latencies;
use crate::ops::text::table;

/// One run.
#[derive(Clone, Copy, Debug)]
pub struct RelayRun {
    /// The messages acked after the first observed ack, or across a link after the launch.
    pub counted: u64,
    /// The time in which `counted` messages were acked.
    pub elapsed: Duration,
    /// `None` without a link.
    pub(super) phases: Option<RunPhases>,
    /// All acked messages.
    pub messages: u64,
    /// Sends for `messages`; 0 with a real server.
    pub sends: u64,
    /// CPU time of the process for `messages`.
    pub cpu: Duration,
    /// The peak memory of the process, in bytes.
    pub peak_memory: u64,
    /// `None` without a link.
    pub(super) link: Option<LinkUse>,
}

impl RelayRun {
    /// Messages per second.
    pub fn rate(&self) -> f64 {
        self.counted as f64 / self.elapsed.as_secs_f64()
    }

    /// CPU seconds per million messages.
    pub fn cpu_per_million(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.messages.max(1) as f64
    }

    fn messages_per_send(&self) -> Option<f64> {
        (self.sends > 0).then(|| self.messages as f64 / self.sends as f64)
    }

    fn link_seconds(&self) -> Option<f64> {
        self.phases.map(|_| self.elapsed.as_secs_f64())
    }

    fn start_messages(&self) -> Option<f64> {
        self.phases.map(|phases| phases.start_messages as f64)
    }

    fn steady_rate(&self) -> Option<f64> {
        self.phases?.steady_rate
    }

    fn link_bytes_per_message(&self) -> Option<f64> {
        self.link.map(|link| link.bytes as f64 / self.messages.max(1) as f64)
    }

    fn neighbour_millis(&self) -> Option<f64> {
        self.link?.neighbour_millis
    }

    fn download_percent(&self) -> Option<f64> {
        self.link?.download_percent
    }

    /// A progress line.
    pub fn line(&self, who: &str, size: u32) -> String {
        let mut line = format!(
            "{who}: {:.0} messages/s, {:.0} MB/s, CPU s per million {:.3}",
            self.rate(),
            self.rate() * f64::from(size) / 1e6,
            self.cpu_per_million(),
        );
        if let Some(messages) = self.messages_per_send() {
            line += &format!(", {messages:.0} messages a send");
        }
        if let Some(messages) = self.start_messages() {
            line += &format!(", {:.1} MB in the first 4 s", messages * f64::from(size) / 1e6);
        }
        if let Some(bytes) = self.link_bytes_per_message() {
            line += &format!(", {bytes:.0} bytes on the link for each");
        }
        if let Some(millis) = self.neighbour_millis() {
            line += &format!(", neighbour's round trip {millis:.0} ms");
        }
        if let Some(percent) = self.download_percent() {
            line += &format!(", downloads have {percent:.0} % of the link");
        }
        line
    }
}

/// The place of a side in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportColumn {
    Ours,
    Peer,
}

/// The runs of one side.
#[derive(Default)]
struct SideRuns {
    runs: Vec<RelayRun>,
    latencies: Option<Latencies>,
}

/// The runs of both sides.
pub struct RelayFigures {
    size: u32,
    peer: Option<&'static str>,
    ours: SideRuns,
    theirs: SideRuns,
}

impl RelayFigures {
    pub fn new(size: u32, peer: Option<&'static str>) -> RelayFigures {
        RelayFigures { size, peer, ours: SideRuns::default(), theirs: SideRuns::default() }
    }

    pub fn add(&mut self, column: ReportColumn, run: RelayRun) {
        self.side(column).runs.push(run);
    }

    /// Sets a side's latencies at a steady rate.
    pub fn latencies(&mut self, column: ReportColumn, latencies: Latencies) {
        self.side(column).latencies = Some(latencies);
    }

    fn side(&mut self, column: ReportColumn) -> &mut SideRuns {
        if column == ReportColumn::Ours { &mut self.ours } else { &mut self.theirs }
    }

    fn runs(&self, column: ReportColumn) -> &SideRuns {
        if column == ReportColumn::Ours { &self.ours } else { &self.theirs }
    }

    pub fn megabytes_per_second(&self, column: ReportColumn) -> Spread {
        self.runs(column).megabytes_per_second(self.size)
    }

    pub fn cpu_per_gb(&self, column: ReportColumn) -> Spread {
        self.runs(column).cpu_per_gb(self.size)
    }

    pub fn link_bytes_per_message(&self, column: ReportColumn) -> Option<Spread> {
        self.runs(column).of_link(RelayRun::link_bytes_per_message)
    }

    pub fn neighbour_millis(&self, column: ReportColumn) -> Option<Spread> {
        self.runs(column).of_link(RelayRun::neighbour_millis)
    }

    pub(super) fn download_percent(&self, column: ReportColumn) -> Option<Spread> {
        self.runs(column).of_link(RelayRun::download_percent)
    }

    /// All figures of one side.
    pub fn side_json(&self, column: ReportColumn) -> Value {
        self.runs(column).json(self.size)
    }

    /// Rate and CPU time of tidegate relative to the peer.
    fn ratios(&self) -> Option<(f64, f64)> {
        self.peer?;
        let rate = self.ours.rate().ratio(self.theirs.rate());
        // Both sides copied the same messages, so the ratio per message is the ratio per byte.
        let cpu = self.ours.cpu_per_million().ratio(self.theirs.cpu_per_million());
        Some((rounded(rate), rounded(cpu)))
    }

    /// The JSON report.
    pub fn json(&self, machine: &Value) -> Value {
        let peer = self.peer.map(|_| self.theirs.json(self.size));
        let ratio = self
            .ratios()
            .map(|(rate, cpu)| json!({ "messages_per_second": rate, "cpu_per_gb": cpu }));
        let report = json!({ "ours": self.ours.json(self.size), "peer": peer, "ratio": ratio });
        json_report(report, self.run_count(), machine.clone())
    }

    fn run_count(&self) -> RunCount {
        let has_link = self.ours.runs.iter().all(|run| run.link.is_some() || run.phases.is_some());
        RunCount { count: self.ours.runs.len(), has_link }
    }

    /// The text report.
    pub fn text(&self) -> String {
        let heads = [HEADING, "tidegate", self.peer.unwrap_or("-")];
        let line = |what: &str, digits: usize, of: &dyn Fn(&SideRuns) -> Spread| {
            let theirs = or_dash(self.peer.map(|_| of(&self.theirs).shown(digits)));
            vec![what.to_owned(), of(&self.ours).shown(digits), theirs]
        };
        let latency = |percent: f64| {
            let side = |runs: &SideRuns| or_dash(runs.latency(percent));
            vec![format!("due to acked, p{percent} us"), side(&self.ours), side(&self.theirs)]
        };
        let optional = |what: &str, of: &dyn Fn(&SideRuns) -> Option<Spread>| {
            let theirs = or_dash(self.peer.and_then(|_| of(&self.theirs)).map(|it| it.shown(1)));
            of(&self.ours).map(|ours| vec![what.to_owned(), ours.shown(1), theirs])
        };
        let of_link =
            |what: &str, of: fn(&RelayRun) -> Option<f64>| optional(what, &|runs| runs.of_link(of));
        let per_send = |runs: &SideRuns| or_dash(runs.messages_per_send().map(|it| it.shown(0)));
        let mut lines = vec![
            line("messages a second", 0, &SideRuns::rate),
            line("MB a second", 1, &|runs| runs.megabytes_per_second(self.size)),
            line("CPU s per GB", 3, &|runs| runs.cpu_per_gb(self.size)),
            line("CPU s per million messages", 3, &SideRuns::cpu_per_million),
            vec!["messages a send".to_owned(), per_send(&self.ours), per_send(&self.theirs)],
            line("largest memory, MiB", 1, &SideRuns::memory),
            latency(50.0),
            latency(99.0),
        ];
        lines.extend(of_link("seconds from the launch", RelayRun::link_seconds));
        lines.extend(optional("MB in the first 4 s", &|runs| runs.start_megabytes(self.size)));
        lines.extend(optional("MB a second after them", &|runs| runs.steady_megabytes(self.size)));
        lines.extend(of_link("bytes on the link per message", RelayRun::link_bytes_per_message));
        lines.extend(of_link("neighbour's round trip, ms", RelayRun::neighbour_millis));
        lines.extend(of_link("downloads' share of the link, %", RelayRun::download_percent));
        let mut text = table(&heads, &lines);
        if let Some((rate, cpu)) = self.ratios() {
            text += &format!("ratio: messages a second {rate}, CPU {cpu}");
        }
        text_report(&text, self.run_count())
    }
}

impl SideRuns {
    fn spread(&self, of: impl Fn(&RelayRun) -> f64) -> Spread {
        Spread::of(self.runs.iter().map(of))
    }

    /// `None` if the runs do not have this figure.
    fn of_link(&self, of: fn(&RelayRun) -> Option<f64>) -> Option<Spread> {
        self.runs.iter().map(of).collect::<Option<Vec<f64>>>().map(Spread::of)
    }

    fn rate(&self) -> Spread {
        self.spread(RelayRun::rate)
    }

    fn cpu_per_million(&self) -> Spread {
        self.spread(RelayRun::cpu_per_million)
    }

    fn megabytes_per_second(&self, size: u32) -> Spread {
        self.rate().times(f64::from(size) / 1e6)
    }

    fn start_megabytes(&self, size: u32) -> Option<Spread> {
        Some(self.of_link(RelayRun::start_messages)?.times(f64::from(size) / 1e6))
    }

    /// The megabytes per second after the start.
    fn steady_megabytes(&self, size: u32) -> Option<Spread> {
        Some(self.of_link(RelayRun::steady_rate)?.times(f64::from(size) / 1e6))
    }

    fn cpu_per_gb(&self, size: u32) -> Spread {
        self.cpu_per_million().times(1e3 / f64::from(size.max(1)))
    }

    fn messages_per_send(&self) -> Option<Spread> {
        self.of_link(RelayRun::messages_per_send).filter(|_| !self.runs.is_empty())
    }

    fn memory(&self) -> Spread {
        self.spread(|run| run.peak_memory as f64 / MIB)
    }

    fn latency(&self, percent: f64) -> Option<u64> {
        self.latencies.as_ref().map(|latencies| latencies.value_at_percentile(percent))
    }

    fn json(&self, size: u32) -> Value {
        let mut side = json!({
            "p50_us": self.latency(50.0),
            "p99_us": self.latency(99.0),
            "peak_memory_mib": rounded(self.memory().median),
            "messages_per_send": self.messages_per_send().map(|it| it.median.round()),
        });
        self.rate().add_to(&mut side, "messages_per_second");
        self.megabytes_per_second(size).add_to(&mut side, "megabytes_per_second");
        self.cpu_per_gb(size).add_to(&mut side, "cpu_seconds_per_gb");
        self.cpu_per_million().add_to(&mut side, "cpu_seconds_per_million");
        for (name, spread) in [
            ("seconds", self.of_link(RelayRun::link_seconds)),
            ("start_megabytes", self.start_megabytes(size)),
            ("steady_megabytes_per_second", self.steady_megabytes(size)),
            ("link_bytes_per_message", self.of_link(RelayRun::link_bytes_per_message)),
            ("neighbour_round_trip_ms", self.of_link(RelayRun::neighbour_millis)),
            ("download_share_percent", self.of_link(RelayRun::download_percent)),
        ] {
            if let Some(spread) = spread {
                spread.add_to(&mut side, name);
            }
        }
        side
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(millis: u64, cpu: u64) -> RelayRun {
        RelayRun {
            counted: 900_000,
            elapsed: Duration::from_millis(millis),
            phases: None,
            messages: 1_000_000,
            sends: 1_000,
            cpu: Duration::from_millis(cpu),
            peak_memory: 32 << 20,
            link: None,
        }
    }

    #[test]
    fn medians_and_ratios_are_those_of_the_runs() {
        let mut figures = RelayFigures::new(1_000, Some("copy"));
        for (elapsed, cpu) in [(900, 600), (450, 500), (1_800, 700)] {
            figures.add(ReportColumn::Ours, run(elapsed, cpu));
            figures.add(ReportColumn::Peer, run(elapsed / 2, cpu / 2));
        }
        let json = figures.json(&json!("m"));
        assert_eq!(json["ours"]["messages_per_second"], 1_000_000.0);
        assert_eq!(json["ours"]["megabytes_per_second"], 1_000.0);
        assert_eq!(json["ours"]["cpu_seconds_per_million"], 0.6);
        assert_eq!(json["ours"]["cpu_seconds_per_gb"], 0.6);
        assert_eq!(json["ours"]["p99_us"], Value::Null);
        assert_eq!(json["ours"]["spread"]["cpu_seconds_per_gb"], json!([0.5, 0.7]));
        assert_eq!(json["ratio"], json!({ "messages_per_second": 0.5, "cpu_per_gb": 2.0 }));
        assert!(json["note"].as_str().is_some_and(|note| note.starts_with("3 runs")));
        assert!(figures.text().contains("ratio: messages a second 0.5, CPU 2"));
    }

    #[test]
    fn a_run_across_a_link_reports_its_start() {
        let mut figures = RelayFigures::new(1_000, Some("sdk"));
        for (column, steady_rate) in [(ReportColumn::Ours, Some(5e4)), (ReportColumn::Peer, None)] {
            let phases = Some(RunPhases { start_messages: 100_000, steady_rate });
            figures.add(column, RelayRun { phases, ..run(20_000, 600) });
        }
        let json = figures.json(&json!("m"));
        assert_eq!(json["ours"]["seconds"], 20.0);
        assert_eq!(json["peer"]["start_megabytes"], 100.0);
        assert_eq!(json["ours"]["steady_megabytes_per_second"], 50.0);
        assert_eq!(json["peer"].get("steady_megabytes_per_second"), None);
        assert!(figures.text().contains("MB in the first 4 s"));
    }

    #[test]
    fn without_a_peer_there_is_no_ratio() {
        let mut figures = RelayFigures::new(100, None);
        (0..7).for_each(|_| figures.add(ReportColumn::Ours, run(900, 600)));
        let json = figures.json(&json!("m"));
        assert_eq!((&json["peer"], &json["ratio"]), (&Value::Null, &Value::Null));
        assert_eq!(json.get("note"), None, "seven are enough");
    }
}
