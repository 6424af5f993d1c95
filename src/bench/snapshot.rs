//! `tidegate bench snapshot` measures the rate, the CPU cost and the memory of a table's initial
//! snapshot, and compares them with `psql` copying the same table.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::capture::{Sink, waiter_for};
use super::error::BenchError;
use super::figures::{HEADING, SideMeasurements, Spread, json_report, rounded, text_report};
use super::testbed::{CaptureTestbed, RowInput};
use super::workload::Workload;
use super::{drain, header, machine, postgres, procfs, progress};
use crate::ops::text::table;

/// Arguments of `tidegate bench snapshot`.
#[derive(Debug, Args)]
#[command(after_help = "\
The rows and their routing are those of `bench capture`. The destination is a broker in this
process, which counts the messages and does not store them. Both sides are timed from the start of
their process, so the daemon's time includes creating its slot. All figures are medians of the
runs.")]
pub(crate) struct SnapshotArgs {
    /// Rows of the table
    #[arg(long, value_name = "N", default_value_t = 10_000_000,
          value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub rows: u64,
    /// Runs of each side
    #[arg(long, value_name = "N", default_value_t = 7,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Directory with initdb, postgres and psql, instead of the newest installed ones
    #[arg(long, value_name = "DIR")]
    pub pg_bin: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Runs the benchmark and returns its report.
pub(super) fn perform(args: &SnapshotArgs) -> Result<String, BenchError> {
    let rows = args.rows;
    let bin = postgres::find(args.pg_bin.as_deref())?;
    progress(args.json, format!("writing {rows} rows"));
    let load = (Workload::Bulk, Sink::Loopback);
    let mut testbed = CaptureTestbed::start(bin, load, rows, &[], 1, waiter_for(rows)?)?;
    // Otherwise the first reader would pay for the hint bits.
    testbed.session.query("VACUUM ANALYZE public.events")?;
    testbed.session.query("CHECKPOINT")?;
    let version = testbed.session.value("SHOW server_version")?;
    let machine = machine(json!({ "postgres": version }));
    progress(args.json, header(&machine));
    let mut figures = SnapshotFigures { rows, ..SnapshotFigures::default() };
    for run in 0..args.runs {
        for is_ours in if run.is_multiple_of(2) { [true, false] } else { [false, true] } {
            match is_ours {
                true => figures.run_daemon(&mut testbed)?,
                false => figures.psql.runs.push(drain::psql(&testbed)?),
            }
        }
        let elapsed =
            |side: &SideMeasurements| side.runs.last().map_or(Duration::ZERO, |run| run.elapsed);
        let ours = elapsed(&figures.ours);
        let psql = elapsed(&figures.psql);
        progress(args.json, format!("run {}: {ours:.2?}, psql {psql:.2?}", run + 1));
    }
    let (result, text) = figures.report();
    Ok(match args.json {
        true => json_report(result, figures.broker_cpu.len(), machine).to_string(),
        false => text_report(&text, figures.broker_cpu.len()),
    })
}

#[derive(Default)]
struct SnapshotFigures {
    rows: u64,
    ours: SideMeasurements,
    psql: SideMeasurements,
    broker_cpu: Vec<Duration>,
}

impl SnapshotFigures {
    fn run_daemon(&mut self, testbed: &mut CaptureTestbed) -> Result<(), BenchError> {
        let before = other_threads_cpu();
        self.ours.runs.push(drain::daemon(testbed, RowInput::Snapshot)?);
        self.broker_cpu.push(other_threads_cpu().saturating_sub(before));
        // The next daemon creates the slot again, as at a first start.
        let drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
        testbed.session.query(drop)?;
        Ok(())
    }

    /// The figures as JSON and as text.
    fn report(&self) -> (Value, String) {
        let rows = self.rows;
        let of = |figure: &dyn Fn(&SideMeasurements) -> Spread| {
            [&self.ours, &self.psql].map(figure).to_vec()
        };
        let rate = of(&|side| side.rows_per_second(rows));
        let ratio = rounded(rate[0].ratio(rate[1]));
        let server = of(&|side| side.server_cpu(rows));
        let broker = self.broker_cpu.iter().map(|cpu| cpu.as_secs_f64() * 1e6 / rows as f64);

        let mut result =
            json!({ "ratio": { "rows_per_second": ratio }, "options": { "rows": rows } });
        let mut lines = Vec::new();
        for (name, label, digits, spreads) in [
            ("rows_per_second", "rows a second", 0, rate),
            ("cpu_seconds_per_million", "CPU s per million rows", 3, of(&|side| side.cpu(rows))),
            ("server_cpu_seconds_per_million", "the server's", 3, server),
            ("broker_cpu_seconds_per_million", "the broker's", 3, vec![Spread::of(broker)]),
            ("peak_memory_mib", "largest memory, MiB", 1, of(&SideMeasurements::memory)),
        ] {
            let mut line = vec![label.to_owned(), "-".to_owned(), "-".to_owned()];
            for ((side, cell), spread) in ["ours", "psql"].iter().zip(&mut line[1..]).zip(spreads) {
                spread.add_to(&mut result[side], name);
                *cell = spread.shown(digits);
            }
            lines.push(line);
        }
        let table = table(&[HEADING, "snapshot", "psql"], &lines);
        (result, format!("{table}ratio: rows a second {ratio} of psql"))
    }
}

/// The CPU time of this process without the calling thread, which is that of the broker.
fn other_threads_cpu() -> Duration {
    procfs::own_cpu(std::process::id()).saturating_sub(procfs::thread_cpu())
}
