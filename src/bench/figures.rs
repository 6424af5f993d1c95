//! Statistics and report formatting for all benchmarks, and the report of `bench capture`.

use std::time::Duration;

use serde_json::{Value, json};

use super::drain::Drained;
use super::latency::CommitLatencies;
use super::relay::RUNS_WORTH;
use crate::ops::text::table;

/// Bytes of a MiB.
pub const MIB: f64 = 1_048_576.0;
/// Across a link this many runs are enough, because each is long, and the link limits its rate more
/// than the host does.
const LINK_RUNS: u32 = 3;
/// Heading of the first column of every table.
pub const HEADING: &str = "median (least to most)";

/// The measurements of tidegate or of its peer.
#[derive(Clone, Debug, Default)]
pub struct SideMeasurements {
    pub runs: Vec<Drained>,
    /// From all rounds; empty if latency was not measured.
    pub latencies: CommitLatencies,
}

/// The results of `bench capture`.
#[derive(Clone, Debug, Default)]
pub struct CaptureFigures {
    /// Rows of the backlog.
    pub rows: u64,
    /// The daemon.
    pub ours: SideMeasurements,
    /// pg_recvlogical; the latencies are those of the greedy reader.
    pub theirs: SideMeasurements,
    /// CPU time of the bare reader in each run.
    pub bare: Vec<Duration>,
}

/// Median, minimum and maximum of a series.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Spread {
    pub median: f64,
    pub least: f64,
    pub most: f64,
}

impl Spread {
    /// Computes the spread of `values`; all zero if there are none.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Spread {
        let mut sorted: Vec<f64> = values.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let (Some(least), Some(most)) = (sorted.first(), sorted.last()) else {
            return Spread::default();
        };
        let (low, high) = (sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
        Spread { median: f64::midpoint(low, high), least: *least, most: *most }
    }

    /// Scaled to another unit.
    pub fn times(self, factor: f64) -> Spread {
        let Spread { median, least, most } = self;
        Spread { median: median * factor, least: least * factor, most: most * factor }
    }

    /// As text, with `digits` decimals.
    pub fn shown(&self, digits: usize) -> String {
        let Spread { median, least, most } = self;
        format!("{median:.digits$} ({least:.digits$} to {most:.digits$})")
    }

    /// The ratio of the medians; 0 if the other one is 0.
    pub fn ratio(self, other: Spread) -> f64 {
        if other.median > 0.0 { self.median / other.median } else { 0.0 }
    }

    /// Sets `object[name]` to the median and `object.spread[name]` to the range.
    pub fn add_to(self, object: &mut Value, name: &str) {
        object[name] = rounded(self.median).into();
        object["spread"][name] = json!([rounded(self.least), rounded(self.most)]);
    }
}

impl SideMeasurements {
    pub fn rows_per_second(&self, rows: u64) -> Spread {
        Spread::of(self.runs.iter().map(|run| rows as f64 / run.elapsed.as_secs_f64()))
    }

    pub fn cpu(&self, rows: u64) -> Spread {
        Spread::of(self.runs.iter().map(|run| run.cpu.as_secs_f64() * 1e6 / rows as f64))
    }

    pub fn server_cpu(&self, rows: u64) -> Spread {
        Spread::of(self.runs.iter().map(|run| run.server_cpu.as_secs_f64() * 1e6 / rows as f64))
    }

    /// The largest memory, in MiB.
    pub fn memory(&self) -> Spread {
        Spread::of(self.runs.iter().map(|run| run.peak_memory as f64 / MIB))
    }

    fn json(&self, rows: u64) -> Value {
        json!({
            "rows_per_second": self.rows_per_second(rows).median.round(),
            "cpu_seconds_per_million": rounded(self.cpu(rows).median),
            "walsender_cpu_seconds_per_million": rounded(self.server_cpu(rows).median),
            "p50_us": percentile(&self.latencies, 50),
            "p99_us": percentile(&self.latencies, 99),
        })
    }
}

impl CaptureFigures {
    /// Rate and CPU time of tidegate relative to pg_recvlogical.
    fn ratios(&self) -> (f64, f64) {
        let CaptureFigures { rows, ours, theirs, .. } = self;
        let speed = ours.rows_per_second(*rows).ratio(theirs.rows_per_second(*rows));
        (rounded(speed), rounded(ours.cpu(*rows).ratio(theirs.cpu(*rows))))
    }

    fn bare(&self) -> Spread {
        Spread::of(self.bare.iter().map(|cpu| cpu.as_secs_f64() * 1e6 / self.rows as f64))
    }

    /// The JSON report.
    pub fn json(&self, machine: &Value, options: &Value) -> Value {
        let (rows_per_second, cpu) = self.ratios();
        json!({
            "ours": self.ours.json(self.rows),
            "pg_recvlogical": self.theirs.json(self.rows),
            "bare_reader": { "cpu_seconds_per_million": rounded(self.bare().median) },
            "ratio": { "rows_per_second": rows_per_second, "cpu": cpu },
            "runs": self.ours.runs.len(),
            "machine": machine,
            "options": options,
        })
    }

    /// The text report.
    pub fn text(&self) -> String {
        let rows = self.rows;
        let line = |what: &str, digits: usize, of: &dyn Fn(&SideMeasurements) -> Spread| {
            vec![what.to_owned(), of(&self.ours).shown(digits), of(&self.theirs).shown(digits)]
        };
        let latency = |percent: u32| {
            let of = |side: &SideMeasurements| or_dash(percentile(&side.latencies, percent));
            vec![format!("commit to ack, p{percent} us"), of(&self.ours), of(&self.theirs)]
        };
        let sends =
            Spread::of(self.ours.runs.iter().map(|run| rows as f64 / run.sends.max(1) as f64));
        let lines = [
            line("rows a second", 0, &|side| side.rows_per_second(rows)),
            line("CPU s per million rows", 3, &|side| side.cpu(rows)),
            vec!["of a reader that only reads".to_owned(), self.bare().shown(3), "-".to_owned()],
            line("walsender CPU s per million rows", 2, &|side| side.server_cpu(rows)),
            line("largest memory, MiB", 1, &SideMeasurements::memory),
            vec!["messages a send".to_owned(), sends.shown(0), "-".to_owned()],
            latency(50),
            latency(99),
        ];
        let (speed, cpu) = self.ratios();
        let table = table(&[HEADING, "tidegate", "pg_recvlogical"], &lines);
        format!("{table}ratio: rows a second {speed}, CPU {cpu}")
    }
}

/// The nearest-rank percentile.
pub fn percentile(values: &[u64], percent: u32) -> Option<u64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() * percent as usize).div_ceil(100).max(1);
    sorted.get(rank - 1).copied()
}

/// The number of runs behind a report, and whether they crossed an emulated link.
#[derive(Clone, Copy)]
pub(super) struct RunCount {
    pub count: usize,
    pub has_link: bool,
}

impl From<usize> for RunCount {
    fn from(count: usize) -> RunCount {
        RunCount { count, has_link: false }
    }
}

impl RunCount {
    /// A warning if there are too few runs to quote a figure.
    pub fn warning(self) -> Option<String> {
        let count = self.count;
        let enough = if self.has_link { LINK_RUNS } else { RUNS_WORTH };
        (count < enough as usize)
            .then(|| format!("{count} runs: a figure to quote needs {enough} or more"))
    }
}

/// Completes a JSON report with the number of runs, the machine, and a note if the runs are few.
pub(super) fn json_report(mut report: Value, runs: impl Into<RunCount>, machine: Value) -> Value {
    let runs = runs.into();
    report["runs"] = runs.count.into();
    report["machine"] = machine;
    if let Some(note) = runs.warning() {
        report["note"] = note.into();
    }
    report
}

/// Completes a text report with a note if the runs are few.
pub(super) fn text_report(text: &str, runs: impl Into<RunCount>) -> String {
    let note = runs.into().warning().unwrap_or_default();
    format!("{}\n{note}", text.trim_end()).trim_end().to_owned()
}

/// A table cell for a value that may be missing.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Rounds to three decimals.
pub fn rounded(value: f64) -> f64 {
    (value * 1_000.0).round() / 1_000.0
}

/// A figure of a run: its name in JSON, its label, its decimals in the table, and its value.
pub(super) type Figure<Run> = (&'static str, &'static str, usize, fn(&Run) -> f64);

/// Reports the spread of each figure over the runs. Given a JSON object, it adds them to that.
/// Otherwise it makes a table.
pub(super) fn report_runs<Run>(
    runs: &[Run],
    figures: &[Figure<Run>],
    json: Option<Value>,
) -> String {
    let spread = |of: fn(&Run) -> f64| Spread::of(runs.iter().map(of));
    if let Some(mut report) = json {
        figures.iter().for_each(|(name, _, _, of)| spread(*of).add_to(&mut report, name));
        return json_report(report, runs.len(), super::machine(json!({}))).to_string();
    }
    let line = |&(_, label, digits, of): &Figure<Run>| vec![label.into(), spread(of).shown(digits)];
    let lines: Vec<_> = figures.iter().map(line).collect();
    text_report(&table(&["", HEADING], &lines), runs.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(millis: u64, cpu: u64) -> Drained {
        let elapsed = Duration::from_millis(millis);
        let cpu = Duration::from_millis(cpu);
        Drained { elapsed, cpu, server_cpu: cpu * 4, peak_memory: 8 << 20, sends: 100 }
    }

    #[test]
    fn medians_and_ratios_are_those_of_the_runs() {
        let figures = CaptureFigures {
            rows: 100_000,
            ours: SideMeasurements {
                runs: vec![run(250, 20), run(500, 30), run(200, 10)],
                latencies: vec![],
            },
            theirs: SideMeasurements {
                runs: vec![run(500, 300), run(400, 100)],
                latencies: (1..=1000).rev().collect(),
            },
            bare: [30, 10, 20].map(Duration::from_millis).to_vec(),
        };
        let json = figures.json(&json!("m"), &json!({}));
        assert_eq!(json["ours"]["rows_per_second"], 400_000.0);
        assert_eq!(json["ours"]["cpu_seconds_per_million"], 0.2);
        assert_eq!(json["ours"]["p50_us"], Value::Null);
        assert_eq!(json["pg_recvlogical"]["rows_per_second"], 225_000.0);
        assert_eq!(json["pg_recvlogical"]["walsender_cpu_seconds_per_million"], 8.0);
        assert_eq!(json["pg_recvlogical"]["p50_us"], 500);
        assert_eq!(json["pg_recvlogical"]["p99_us"], 990);
        assert_eq!(json["ratio"], json!({ "rows_per_second": 1.778, "cpu": 0.1 }));
        assert_eq!(json["bare_reader"]["cpu_seconds_per_million"], 0.2);
        assert_eq!(json["runs"], 3);
        let text = figures.text();
        assert!(text.contains("400000 (200000 to 500000)"), "{text}");
        assert!(text.ends_with("ratio: rows a second 1.778, CPU 0.1"), "{text}");
    }

    #[test]
    fn percentiles_of_few_values_are_values() {
        assert_eq!(percentile(&[], 50), None);
        assert_eq!(percentile(&[7], 50), Some(7));
        assert_eq!(percentile(&[7], 99), Some(7));
        assert_eq!(percentile(&[3, 1, 2], 50), Some(2));
        assert_eq!(percentile(&[3, 1, 2], 99), Some(3));
    }
}
