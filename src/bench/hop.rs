//! `tidegate bench latency` measures the latency that a mirror adds. It times each message from
//! when it was due to be sent until the destination acknowledges it, with and without a mirror in
//! between.
//!
//! ```text
//! direct    producer ─▶ destination                            from due time to destination's ack
//! mirrored  producer ─▶ upstream ─▶ tidegate ─▶ destination    the same; added = the difference
//! ```

use clap::Args;
use serde_json::{Value, json};

use super::error::BenchError;
use super::figures::{HEADING, Spread, json_report, rounded, text_report};
use super::pace::{Latencies, Pace};
use super::relay::{Brokers, CopierKind, Overrides, RUNS_WORTH, Setting, Shape, Upstream};
use super::wait::ConditionWaiter;
use crate::bench::flags;
use crate::ops::text::table;
use std::time::Duration;

/// Seconds that a wait may take beyond the length of a run.
const WAIT: u64 = 60;
const PERCENTILES: [(&str, f64); 3] = [("p50_us", 50.0), ("p99_us", 99.0), ("p999_us", 99.9)];

/// Arguments of `tidegate bench latency`.
#[derive(Debug, Args)]
#[command(after_help = "\
Latency runs from the time a message is due at its producer, even if it is sent late, until the
destination acks it. Direct: one hop, from the producer to the destination. Mirrored: from the
producer to an upstream broker, and from there through tidegate. Added: the difference between
their medians over the runs.")]
pub struct LatencyArgs {
    /// Messages per second, over all partitions
    #[arg(long, value_name = "N", default_value_t = 10_000,
          value_parser = clap::value_parser!(u32).range(1..=200_000))]
    pub rate: u32,
    /// Partitions of the topic, each with a producer of its own
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u32).range(1..=64))]
    pub partitions: u32,
    /// Payload bytes per message
    #[arg(long, value_name = "BYTES", default_value_t = 100,
          value_parser = flags::bytes::<u32>(0..=1_000_000))]
    pub size: u32,
    /// Shards of the mirror
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub shards: u16,
    /// Seconds per run
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
          value_parser = flags::seconds(1..=90))]
    pub seconds: u64,
    /// Runs of each variant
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
pub(crate) fn perform(args: &LatencyArgs) -> Result<String, BenchError> {
    let shape = Shape { size: args.size, record: 1, partitions: args.partitions };
    let rate = args.rate;
    let seconds = args.seconds;
    let partitions = args.partitions;
    let pace = Pace { rate, seconds, size: args.size, partitions };
    if pace.messages() > 1 << 20 {
        let why = format!("{} messages; at most 1048576 of a run are kept", pace.messages());
        return Err(BenchError::Refused(why));
    }
    let setting = Setting { shape, shards: args.shards, ..Setting::usual() };
    let overrides = Overrides::shards(&setting);
    let waiter = ConditionWaiter::for_bench(Duration::from_secs(WAIT + args.seconds))?;
    let mut direct = Vec::new();
    let mut mirrored = Vec::new();
    for _ in 0..args.runs {
        waiter.check_interrupt("the next run")?;
        let upstream = Upstream::open_on(args.brokers, setting.shape.clone())?;
        direct.push(pace.direct(&upstream, &waiter)?);
        mirrored.push(pace.through(CopierKind::Ours, &upstream, &setting, overrides, &waiter)?);
    }
    Ok(match args.json {
        true => json(args, &direct, &mirrored).to_string(),
        false => text(&direct, &mirrored),
    })
}

fn spread(latencies: &[Latencies], percent: f64) -> Spread {
    Spread::of(latencies.iter().map(|latencies| latencies.value_at_percentile(percent) as f64))
}

fn json(args: &LatencyArgs, direct: &[Latencies], mirrored: &[Latencies]) -> Value {
    let side = |latencies: &[Latencies]| {
        let mut side = json!({ "messages": latencies.iter().map(Latencies::len).sum::<u64>() });
        for (name, percent) in PERCENTILES {
            spread(latencies, percent).add_to(&mut side, name);
        }
        side["max_us"] = latencies.iter().map(Latencies::max).max().into();
        side
    };
    let direct = side(direct);
    let mirrored = side(mirrored);
    let added = PERCENTILES.map(|(name, _)| {
        let of = |side: &Value| side[name].as_f64().unwrap_or(0.0);
        (name.to_owned(), Value::from(rounded(of(&mirrored) - of(&direct))))
    });
    let added = Value::Object(added.into_iter().collect());
    let report =
        json!({ "direct": direct, "mirrored": mirrored, "added": added, "rate": args.rate });
    let settings = json!({
        "partitions": args.partitions, "size": args.size, "shards": args.shards,
        "seconds": args.seconds, "server_version": args.brokers.server_version.to_string(),
    });
    json_report(report, args.runs as usize, super::machine(settings))
}

fn text(direct: &[Latencies], mirrored: &[Latencies]) -> String {
    let lines = PERCENTILES.map(|(name, percent)| {
        let direct = spread(direct, percent);
        let mirrored = spread(mirrored, percent);
        let added = mirrored.median - direct.median;
        vec![name.to_owned(), direct.shown(0), mirrored.shown(0), format!("{added:.0}")]
    });
    text_report(&table(&[HEADING, "direct", "mirrored", "added"], &lines), direct.len())
}
