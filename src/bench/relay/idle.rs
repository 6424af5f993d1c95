//! `tidegate bench idle` measures the CPU time and the memory that a mirror of many partitions uses
//! while no messages arrive.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::brokers::Upstream;
use super::side::{CopierKind, Overrides, Side};
use super::{Brokers, RUNS_WORTH, Setting, Shape};
use crate::bench::error::BenchError;
use crate::bench::figures::{HEADING, MIB, Spread, json_report, text_report};
use crate::bench::wait::ConditionWaiter;
use crate::bench::{flags, machine};
use crate::ops::text::table;

const WAIT: Duration = Duration::from_secs(300);
/// Pause after the initial copy, so that the poll back-off reaches its maximum.
const SETTLE: Duration = Duration::from_secs(3);

/// Arguments of `tidegate bench idle`.
#[derive(Debug, Args)]
#[command(after_help = "\
Every partition first gets one message. Three seconds after all have been copied, the idle mirror's
CPU time is measured for --seconds. Memory is the peak of the process, including its start.")]
pub struct IdleArgs {
    /// Number of topics
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub topics: u32,
    /// Partitions of each topic
    #[arg(long, value_name = "N", default_value_t = 1_024,
          value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub partitions: u32,
    /// Shards of the mirror
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub shards: u16,
    /// Seconds per run
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
          value_parser = flags::seconds(1..=600))]
    pub seconds: u64,
    /// Number of runs
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten, next_display_order = 0)]
    brokers: Brokers,
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &IdleArgs) -> Result<String, BenchError> {
    let waiter = ConditionWaiter::for_bench(WAIT)?;
    let mut cpu = Vec::new();
    let mut memory = Vec::new();
    for _ in 0..args.runs {
        let (share, peak) = measure(args, &waiter)?;
        cpu.push(share * 100.0);
        memory.push(peak as f64 / MIB);
    }
    let cpu = Spread::of(cpu);
    let memory = Spread::of(memory);
    let runs = args.runs as usize;
    if !args.json {
        let lines = [
            vec!["CPU, percent of a core".to_owned(), cpu.shown(2)],
            vec!["largest memory, MiB".to_owned(), memory.shown(1)],
        ];
        return Ok(text_report(&table(&[HEADING, "tidegate"], &lines), runs));
    }
    let mut report =
        json!({ "topics": args.topics, "partitions": args.partitions, "seconds": args.seconds });
    cpu.add_to(&mut report, "cpu_percent");
    memory.add_to(&mut report, "peak_memory_mib");
    let version = args.brokers.server_version.to_string();
    let machine = machine(json!({ "shards": args.shards, "server_version": version }));
    Ok(json_report(report, runs, machine).to_string())
}

/// One run: the share of a core, and peak memory in bytes.
fn measure(args: &IdleArgs, waiter: &ConditionWaiter) -> Result<(f64, u64), BenchError> {
    let shape = Shape { size: 100, record: 1, partitions: args.partitions };
    let setting = Setting { shape: shape.clone(), shards: args.shards, ..Setting::usual() };
    let overrides = Overrides::shards(&setting);
    let mut upstream = Upstream::open_on(args.brokers, shape)?.with_topics(args.topics)?;
    let expected = upstream.fill(u64::from(args.partitions))? * u64::from(args.topics);
    // A partition that discarded its only message would look purged, and the mirror would stop.
    let mut destination = upstream.storing_destination()?;
    let mut side = Side::start(CopierKind::Ours, &upstream, &destination, &setting, overrides)?;
    let what = "one message of every partition";
    side.until(waiter, what, || Ok(destination.acked()?.messages >= expected))?;
    side.rest(waiter, SETTLE)?;
    let before = side.cpu_so_far();
    let elapsed = side.rest(waiter, Duration::from_secs(args.seconds))?;
    let cpu = side.cpu_so_far().saturating_sub(before);
    let peak = side.peak_memory();
    side.stop()?;
    Ok((cpu.as_secs_f64() / elapsed.as_secs_f64(), peak))
}
