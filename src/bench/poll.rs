//! `tidegate bench poll` measures a source that polls a Postgres table. It compares the rate with
//! `psql` copying the same rows, and the CPU cost with a capture of the same rows.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::capture::{Sink, waiter_for};
use super::error::BenchError;
use super::figures::{HEADING, SideMeasurements, Spread, rounded};
use super::null_sink::SLOTS;
use super::testbed::{CaptureTestbed, RowInput};
use super::workload::Workload;
use super::{drain, header, machine, name_of, postgres, progress};
use crate::ops::text::table;

const SIDES: [&str; 3] = ["ours", "psql", "capture"];

/// Arguments of `tidegate bench poll`.
#[derive(Debug, Args)]
#[command(after_help = "\
The rows and their routing are those of `bench capture`, and the source has its default settings.
Polling and psql are timed from the start of their process, the capture from the moment the server
begins to decode. CPU time covers the whole process. All figures are medians of the runs.")]
pub(crate) struct PollArgs {
    /// Rows of the table
    #[arg(long, value_name = "N", default_value_t = 1_000_000,
          value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub rows: u64,
    /// Runs of each side
    #[arg(long, value_name = "N", default_value_t = 7,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Destination of the messages
    #[arg(long, value_enum, ignore_case = true, default_value_t = Sink::Loopback)]
    pub sink: Sink,
    /// Directory with initdb, postgres and psql, instead of the newest installed ones
    #[arg(long, value_name = "DIR")]
    pub pg_bin: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Runs the benchmark and returns its report.
pub(super) fn perform(args: &PollArgs) -> Result<String, BenchError> {
    let rows = args.rows;
    let bin = postgres::find(args.pg_bin.as_deref())?;
    let slots: Vec<String> = (0..args.runs).map(|run| format!("{SLOTS}a{run}")).collect();
    let load = (Workload::Bulk, args.sink);
    let mut testbed = CaptureTestbed::start(bin, load, rows, &slots, 0, waiter_for(rows)?)?;
    // Otherwise the first reader would pay for the hint bits.
    testbed.session.query("VACUUM ANALYZE public.events")?;
    let version = testbed.session.value("SHOW server_version")?;
    let machine = machine(json!({ "postgres": version }));
    progress(args.json, header(&machine));
    let mut sides: [SideMeasurements; 3] = Default::default();
    for (run, slot) in slots.iter().enumerate() {
        for side in (0..SIDES.len()).map(|turn| (run + turn) % SIDES.len()) {
            sides[side].runs.push(match side {
                0 => drain::daemon(&testbed, RowInput::Polling)?,
                1 => drain::psql(&testbed)?,
                _ => drain::daemon(&testbed, RowInput::Slot(slot))?,
            });
        }
        let elapsed =
            |side: &SideMeasurements| side.runs.last().map_or(Duration::ZERO, |run| run.elapsed);
        let [ours, psql, _] = sides.each_ref().map(elapsed);
        progress(args.json, format!("run {}: {ours:.2?}, psql {psql:.2?}", run + 1));
    }
    let mut result = json!({
        "runs": args.runs,
        "machine": machine,
        "options": { "rows": rows, "sink": name_of(args.sink) },
    });
    let text = add_figures(&sides, rows, &mut result);
    Ok(if args.json { result.to_string() } else { text })
}

/// Adds the figures to the JSON `result`, and returns them as text.
fn add_figures(sides: &[SideMeasurements; 3], rows: u64, result: &mut Value) -> String {
    let of = |figure: &dyn Fn(&SideMeasurements) -> Spread| sides.each_ref().map(figure);
    let rate = of(&|side| side.rows_per_second(rows));
    let cpu = of(&|side| side.cpu(rows));

    let mut lines = Vec::new();
    for (name, label, digits, spreads) in [
        ("rows_per_second", "rows a second", 0, rate),
        ("cpu_seconds_per_million", "CPU s per million rows", 3, cpu),
        ("server_cpu_seconds_per_million", "the server's", 3, of(&|side| side.server_cpu(rows))),
        ("peak_memory_mib", "largest memory, MiB", 1, of(&SideMeasurements::memory)),
    ] {
        SIDES.iter().zip(spreads).for_each(|(side, it)| it.add_to(&mut result[side], name));
        lines.push(
            [label.to_owned()].into_iter().chain(spreads.map(|it| it.shown(digits))).collect(),
        );
    }
    let rate = rounded(rate[0].ratio(rate[1]));
    let cpu = rounded(cpu[0].ratio(cpu[2]));
    result["ratio"] = json!({ "rows_per_second_to_psql": rate, "cpu_to_capture": cpu });
    let table = table(&[HEADING, "polling", "psql", "capture"], &lines);
    format!("{table}ratio: rows a second {rate} of psql, CPU {cpu} of the capture")
}
