//! `tidegate bench strain` measures how much of its throughput a mirror keeps under one adverse
//! condition, such as a slow disk.
//!
//! Runs with the condition ("strained") alternate with runs without it ("easy"). Two conditions
//! have no easy runs: `far` is compared with the rate that the round trip allows, and `stall`
//! compares the memory in use with the memory limit.

use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::brokers::Upstream;
use super::figures::RelayRun;
use super::side::{CopierKind, Overrides, Side};
use super::{Bench, Brokers, RUNS_WORTH, Setting, Shape};
use crate::bench::error::BenchError;
use crate::bench::figures::{HEADING, MIB, Spread, json_report, or_dash, rounded, text_report};
use crate::bench::wait::ConditionWaiter;
use crate::bench::{machine, name_of};
use crate::ops::text::table;

const WAIT: Duration = Duration::from_secs(300);
/// Payload bytes of every message here.
const SIZE: u32 = 1_000;
/// Messages of a record that is small enough for a poll reply to hold several.
const RECORD: u32 = 1_000;
/// Messages of a record that is larger than a poll reply, so that it arrives in cut parts.
const LONG_RECORD: u32 = 50_000;
const MANY_PARTITIONS: u32 = 1_024;
/// Duration of a sync on the slow disk.
const SYNC: Duration = Duration::from_millis(5);
/// Round trip to a distant cluster.
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The partitions in the stall run, more than enough to fill the buffers.
const STALLED_PARTITIONS: u32 = 32;
/// How long the destination is paused.
const STALL: Duration = Duration::from_secs(8);
/// A `state_interval` so long that a run saves only at its start and end.
const NEVER: Duration = Duration::from_secs(3_600);

/// Arguments of `tidegate bench strain`.
#[derive(Debug, Args)]
#[command(after_help = "\
Messages have 1,000 bytes and a record has 1,000 messages, unless the strain changes that. Easy
(baseline) and strained runs alternate. Kept is the strained median divided by the easy median.")]
pub struct StrainArgs {
    /// Adverse condition to apply
    #[arg(value_enum, ignore_case = true)]
    pub strain: Strain,
    /// Messages per run
    #[arg(long, value_name = "N", default_value_t = 4_000_000,
          value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub messages: u64,
    /// Runs of each side
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// The adverse conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Strain {
    /// Every record arrives without its first messages and must be renumbered
    Cut,
    /// A sync of the state directory takes 5 ms; the easy run saves nothing
    Disk,
    /// 1,024 partitions; the easy run has one
    Partitions,
    /// The round trip takes 80 ms; compared with `max_batch_bytes` per round trip
    Far,
    /// The destination stops answering; memory is compared with `max_buffered_bytes`
    Stall,
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &StrainArgs) -> Result<String, BenchError> {
    let waiter = ConditionWaiter::for_bench(WAIT)?;
    let usual = || setting(1, RECORD);
    let turns = |easy, strained| turns(args, easy, strained, &waiter);
    let figures = match args.strain {
        Strain::Cut => turns(Some(usual()), setting(1, LONG_RECORD)),
        Strain::Disk => {
            let easy = Setting { state_interval: Some(NEVER), ..usual() };
            turns(Some(easy), Setting { sync: Some(SYNC), ..usual() })
        }
        Strain::Partitions => turns(Some(usual()), setting(MANY_PARTITIONS, RECORD)),
        Strain::Far => turns(None, usual()),
        Strain::Stall => stalled(args, &waiter),
    }?;
    Ok(match args.json {
        true => json(args, &figures).to_string(),
        false => text(args, &figures),
    })
}

/// One measure, with its JSON name and its label in the text report.
struct StrainFigure {
    name: &'static str,
    what: &'static str,
    easy: Option<Spread>,
    strained: Spread,
}

/// The results of a strain.
struct StrainFigures {
    all: Vec<StrainFigure>,
    kept: f64,
    /// The reference of which `kept` is a fraction.
    of: &'static str,
}

fn setting(partitions: u32, record: u32) -> Setting {
    Setting { shape: Shape { size: SIZE, record, partitions }, ..Setting::usual() }
}

/// Alternates runs of the two settings. Without `easy` the results are compared with a bound.
fn turns(
    args: &StrainArgs,
    easy: Option<Setting>,
    strained: Setting,
    waiter: &ConditionWaiter,
) -> Result<StrainFigures, BenchError> {
    let filled = |setting: Setting| {
        let is_far = args.strain == Strain::Far;
        let bench = Bench {
            // The bound of `far` is computed from `max_batch_bytes`.
            overrides: if is_far { Overrides::all(&setting) } else { Overrides::shards(&setting) },
            round_trip: if is_far { ROUND_TRIP } else { Duration::ZERO },
            ..Bench::new(setting, args.messages, waiter)
        };
        bench.upstream(Brokers::default()).map(|upstream| (bench, upstream, Vec::new()))
    };
    let mut easy = easy.map(filled).transpose()?;
    let mut strained = filled(strained)?;
    let mut sides: Vec<_> = easy.iter_mut().chain([&mut strained]).collect();
    for _ in 0..args.runs {
        for (bench, upstream, runs) in &mut sides {
            runs.push(bench.measure(CopierKind::Ours, upstream)?);
        }
        sides.reverse();
    }
    Ok(compared(args.strain, &easy.map(|easy| easy.2).unwrap_or_default(), &strained.2))
}

fn compared(strain: Strain, easy: &[RelayRun], strained: &[RelayRun]) -> StrainFigures {
    let figure = |name, what, of: fn(&RelayRun) -> f64| StrainFigure {
        name,
        what,
        easy: (!easy.is_empty()).then(|| Spread::of(easy.iter().map(of))),
        strained: Spread::of(strained.iter().map(of)),
    };
    let rate = figure("messages_per_second", "messages a second", RelayRun::rate);
    let cpu =
        figure("cpu_seconds_per_million", "CPU s per million messages", RelayRun::cpu_per_million);
    let over = |figure: &StrainFigure| figure.strained.ratio(figure.easy.unwrap_or_default());
    let (kept, of) = match strain {
        Strain::Partitions => (over(&cpu), "of the CPU per message with one partition"),
        Strain::Far => {
            let bound = Setting::usual().max_batch_bytes as f64 / ROUND_TRIP.as_secs_f64();
            let rate = rate.strained.median * f64::from(SIZE) / bound;
            (rate, "of max_batch_bytes for each round trip")
        }
        _ => (over(&rate), "of the rate without it"),
    };
    StrainFigures { all: vec![rate, cpu], kept, of }
}

/// Measures the peak memory of a mirror whose destination stalls during the copy.
fn stalled(args: &StrainArgs, waiter: &ConditionWaiter) -> Result<StrainFigures, BenchError> {
    let setting = setting(STALLED_PARTITIONS, RECORD);
    let overrides = Overrides { max_batch_bytes: None, ..Overrides::all(&setting) };
    let mut upstream = Upstream::open_on(Brokers::default(), setting.shape.clone())?;
    let expected = upstream.fill(args.messages)?;
    let mut peaks = Vec::new();
    for _ in 0..args.runs {
        let mut destination = upstream.destination()?;
        let mut side = Side::start(CopierKind::Ours, &upstream, &destination, &setting, overrides)?;
        let first = expected / 8;
        side.until(waiter, "the copy", || Ok(destination.acked()?.messages >= first))?;
        destination.stand_still(true);
        side.rest(waiter, STALL)?;
        peaks.push(side.peak_memory() as f64 / MIB);
        destination.stand_still(false);
        side.stop()?;
    }
    let strained = Spread::of(peaks);
    let name = "peak_memory_mib";
    let what = "largest memory, MiB";
    let kept = strained.median - setting.buffers() as f64 / MIB;
    let all = vec![StrainFigure { name, what, easy: None, strained }];
    Ok(StrainFigures { all, kept, of: "MiB above max_buffered_bytes" })
}

fn json(args: &StrainArgs, figures: &StrainFigures) -> Value {
    let side = |of: fn(&StrainFigure) -> Option<Spread>| {
        let mut side = Value::Null;
        for (figure, spread) in figures.all.iter().filter_map(|each| Some((each, of(each)?))) {
            spread.add_to(&mut side, figure.name);
        }
        side
    };
    let report = json!({
        "strain": name_of(args.strain),
        "easy": side(|figure| figure.easy),
        "strained": side(|figure| Some(figure.strained)),
        "kept": rounded(figures.kept),
        "of": figures.of,
    });
    let settings = json!({ "messages": args.messages, "size": SIZE });
    json_report(report, args.runs as usize, machine(settings))
}

fn text(args: &StrainArgs, figures: &StrainFigures) -> String {
    let line = |figure: &StrainFigure| {
        let digits = if figure.strained.median < 10.0 { 3 } else { 0 };
        let easy = or_dash(figure.easy.map(|easy| easy.shown(digits)));
        vec![figure.what.to_owned(), easy, figure.strained.shown(digits)]
    };
    let lines: Vec<Vec<String>> = figures.all.iter().map(line).collect();
    let table = table(&[HEADING, "easy", "strained"], &lines);
    text_report(&format!("{table}kept: {:.3} {}", figures.kept, figures.of), args.runs as usize)
}
