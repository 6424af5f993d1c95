//! `tidegate bench capture` measures how fast, and at what CPU cost, the daemon reads a backlog
//! from a Postgres replication slot. It compares that with `pg_recvlogical` on an identical slot.
//!
//! ```text
//! Postgres ─ backlog ─┬─▶ slot a1 ─▶ tidegate run ─▶ broker in this process (or a null sink in it)
//!                     ├─▶ slot b1 ─▶ pg_recvlogical ─▶ /dev/null
//!                     ├─▶ slot a2 …     the two sides alternate, and so does their order
//! ```

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::error::BenchError;
use super::figures::{CaptureFigures, SideMeasurements, json_report, text_report};
use super::latency::{self, RATE};
use super::null_sink::SLOTS;
use super::testbed::{CaptureTestbed, RowInput, create_slot};
use super::wait::ConditionWaiter;
use super::workload::Workload;
use super::{drain, header, name_of, postgres, procfs, progress};
use crate::bench::flags;
use crate::ops::text::table;

/// Rounds of the latency measurement for each side.
const ROUNDS: u64 = 2;
/// The limit of a wait is `WAIT` seconds plus one for every `SLOWEST` rows.
const WAIT: u64 = 60;
const SLOWEST: u64 = 2_000;

/// Arguments of `tidegate bench capture`.
#[derive(Debug, Args)]
#[command(after_help = "\
How the figures are measured:
  rows_per_second          rows over the time from the moment the server begins to decode for the
                           slot (taken from its log) until the last row is acked by the sink, or
                           received by pg_recvlogical
  cpu_seconds_per_million  user and system time of the process from its start to its end, set-up
                           and stop included, per million rows
  walsender_cpu_…          the same for the server's sessions with that process
  bare_reader              the same for a thread that only reads the stream, as tidegate reads it
  p50_us, p99_us           from the server's commit time until the sink has acked, at 450 one-row
                           transactions a second; for pg_recvlogical, measured with a bare reader
                           in this process
  ratio                    tidegate's median divided by that of pg_recvlogical
All figures are medians of the runs. Both sides drain the same WAL from identical slots. With
--sink null the figures cover only the capture: there is no network hop and no broker, and the
daemon acks each send in its own thread.")]
pub struct CaptureArgs {
    /// Kind of changes to write
    #[arg(long, value_enum, ignore_case = true, default_value_t = Workload::Bulk)]
    pub workload: Workload,
    /// Rows to drain; the default depends on the workload
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub rows: Option<u64>,
    /// Runs of each side
    #[arg(long, value_name = "N", default_value_t = 7,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Destination of the messages
    #[arg(long, value_enum, ignore_case = true, default_value_t = Sink::Loopback)]
    pub sink: Sink,
    /// Seconds of the latency run for each side; 0 skips it
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
          value_parser = flags::seconds(0..=3_600))]
    pub latency: u64,
    /// Directory with initdb, postgres and pg_recvlogical, instead of the newest installed ones
    #[arg(long, value_name = "DIR")]
    pub pg_bin: Option<PathBuf>,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    /// Compare the rates with and without exactly_once instead
    #[arg(long)]
    exactly_once: bool,
}

/// `--sink`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Sink {
    /// A broker in the benchmark's process, over TCP, which checks and stores every message
    Loopback,
    /// A sink in the daemon's own thread, which acks at once and stores nothing
    Null,
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &CaptureArgs) -> Result<String, BenchError> {
    if args.exactly_once { compare_exactly_once(args) } else { compare_with_recvlogical(args) }
}

/// A waiter whose limit suits this many rows.
pub(super) fn waiter_for(rows: u64) -> Result<ConditionWaiter, BenchError> {
    ConditionWaiter::for_bench(Duration::from_secs(WAIT + rows / SLOWEST))
}

fn compare_with_recvlogical(args: &CaptureArgs) -> Result<String, BenchError> {
    let show = |line: String| progress(args.json, line);
    let rows = args.rows.unwrap_or_else(|| args.workload.usual_rows());
    let waiter = waiter_for(rows)?;
    let bin = postgres::find(args.pg_bin.as_deref())?;
    let slots: Vec<String> =
        (0..args.runs).flat_map(|run| ["a", "b", "r"].map(|side| slot(side, run))).collect();
    show(args.workload.describe(rows));
    let load = (args.workload, args.sink);
    let spare_slots = 2 * ROUNDS as usize;
    let mut testbed = CaptureTestbed::start(bin, load, rows, &slots, spare_slots, waiter)?;
    let mut machine = procfs::machine();
    let options = options(args, rows);
    machine["postgres"] = testbed.session.value("SHOW server_version")?.into();
    let mut conditions = super::machine(options.clone());
    conditions["postgres"] = machine["postgres"].clone();
    show(header(&conditions));
    let mut figures = CaptureFigures { rows, ..CaptureFigures::default() };
    for run in 0..args.runs {
        drain_both(&testbed, run, &mut figures)?;
        let speed = |side: &SideMeasurements| {
            let last = side.runs.last().map_or(Duration::MAX, |run| run.elapsed);
            rows as f64 / last.as_secs_f64()
        };
        let (ours, theirs) = (speed(&figures.ours), speed(&figures.theirs));
        show(format!("run {}: {ours:.0} rows/s, pg_recvlogical {theirs:.0}", run + 1));
    }
    if args.latency > 0 {
        show(format!("{RATE} one-row transactions a second for {} s each", args.latency));
        measure_latency(&mut testbed, Duration::from_secs(args.latency), &mut figures)?;
    }
    Ok(match args.json {
        true => figures.json(&machine, &options).to_string(),
        false => figures.text(),
    })
}

/// `--exactly-once`: daemons with and without the key drain identical slots, in alternating order.
fn compare_exactly_once(args: &CaptureArgs) -> Result<String, BenchError> {
    let rows = args.rows.unwrap_or_else(|| args.workload.usual_rows());
    let bin = postgres::find(args.pg_bin.as_deref())?;
    let waiter = waiter_for(rows)?;
    let slots: Vec<String> =
        (0..args.runs).flat_map(|run| ["a", "b"].map(|side| slot(side, run))).collect();
    progress(args.json, args.workload.describe(rows));
    let testbed = CaptureTestbed::start(bin, (args.workload, args.sink), rows, &slots, 0, waiter)?;
    let mut with = SideMeasurements::default();
    let mut without = SideMeasurements::default();
    for run in 0..args.runs {
        for has_key in [run.is_multiple_of(2), !run.is_multiple_of(2)] {
            let slot = slot(if has_key { "a" } else { "b" }, run);
            match has_key {
                true => with.runs.push(drain::daemon(&testbed, RowInput::ExactlyOnce(&slot))?),
                false => without.runs.push(drain::daemon(&testbed, RowInput::Slot(&slot))?),
            }
        }
    }
    let ratio = with.rows_per_second(rows).ratio(without.rows_per_second(rows));
    let mut json = json!({ "ratio": ratio, "options": options(args, rows) });
    let mut lines = vec![];
    for (name, side) in [("exactly_once", with), ("at_least_once", without)] {
        let rate = side.rows_per_second(rows);
        let cpu = side.cpu(rows);
        let peak = side.memory();
        lines.push(vec![name.to_owned(), rate.shown(0), cpu.shown(2), peak.shown(1)]);
        rate.add_to(&mut json[name], "rows_per_second");
        cpu.add_to(&mut json[name], "cpu_seconds_per_million");
        peak.add_to(&mut json[name], "peak_memory_mib");
    }
    let table = table(&["", "rows/s", "CPU s per million", "peak MiB"], &lines);
    Ok(match args.json {
        true => json_report(json, args.runs as usize, procfs::machine()).to_string(),
        false => {
            text_report(&format!("{table}ratio of the rates: {ratio:.3}\n"), args.runs as usize)
        }
    })
}

/// One run of each side, in alternating order, and one of the bare reader.
fn drain_both(
    testbed: &CaptureTestbed,
    run: u32,
    figures: &mut CaptureFigures,
) -> Result<(), BenchError> {
    for ours in if run.is_multiple_of(2) { [true, false] } else { [false, true] } {
        if ours {
            figures.ours.runs.push(drain::daemon(testbed, RowInput::Slot(&slot("a", run)))?);
        } else {
            figures.theirs.runs.push(drain::pg_recvlogical(testbed, &slot("b", run))?);
        }
    }
    figures.bare.push(drain::bare(testbed, &slot("r", run))?);
    Ok(())
}

fn measure_latency(
    testbed: &mut CaptureTestbed,
    span: Duration,
    figures: &mut CaptureFigures,
) -> Result<(), BenchError> {
    let span = span / u32::try_from(ROUNDS).unwrap_or(1);
    // Each turn inserts its own range of row ids.
    let numbers = |turn: u64| turn * 10_000_000;
    for round in 0..ROUNDS {
        let (ours, theirs) = (format!("{SLOTS}c{round}"), format!("{SLOTS}d{round}"));
        create_slot(&mut testbed.session, &ours)?;
        figures.ours.latencies.extend(latency::ours(testbed, &ours, span, numbers(2 * round))?);
        create_slot(&mut testbed.session, &theirs)?;
        let latencies = latency::greedy(testbed, &theirs, span, numbers(2 * round + 1))?;
        figures.theirs.latencies.extend(latencies);
    }
    Ok(())
}

fn slot(side: &str, run: u32) -> String {
    format!("{SLOTS}{side}{run}")
}

/// The settings that influence the results.
fn options(args: &CaptureArgs, rows: u64) -> Value {
    json!({
        "workload": name_of(args.workload),
        "rows": rows,
        "rows_per_transaction": args.workload.transaction(rows),
        "sink": name_of(args.sink),
        "latency_seconds": args.latency,
        "destinations": super::workload::DESTINATIONS.len(),
        "envelope": "record",
        "shards": 1,
        "protocol": "pgoutput 1, text, TCP without TLS",
        "server": "fsync off, autovacuum off",
        "build": super::build(),
    })
}
