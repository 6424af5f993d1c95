//! `tidegate bench commit` measures the rate and the latency of saving a state file in the way that
//! a shard does. It measures both on an idle host and while a mirror copies at full speed.
#![allow(clippy::disallowed_methods)] // threads, files and the clock

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use super::error::BenchError;
use super::figures::{HEADING, Spread, json_report, text_report};
use super::pace::{Latencies, histogram};
use super::relay::{Brokers, CopierKind, Overrides, RUNS_WORTH, Setting, Shape, Side, Upstream};
use super::wait::ConditionWaiter;
use crate::batch::{DeltaPiece, Fingerprint, TopicName};
use crate::bench::scratch::Scratch;
use crate::bench::{flags, joined};
use crate::ops::text::table;
use crate::os::runtime::Runtimes;
use crate::state_dir::{FileFaults, StateDir, save};
use crate::statefile::{FeedState, LastMessage, StateFile};

const WAIT: Duration = Duration::from_secs(120);
/// The load of the concurrent mirror. Large records keep its CPU use low, so that only the disk is
/// shared.
const LOAD: Shape = Shape { size: 1_000, record: 1_000, partitions: 1 };
/// Messages added upstream at a time, whenever fewer than half as many are left to copy.
const AHEAD: u64 = 2_000_000;

/// Arguments of `tidegate bench commit`.
#[derive(Debug, Args)]
#[command(after_help = "\
A save creates a file, writes it with O_DIRECT if the file system allows that, syncs it, renames it
over the old one and syncs the directory. The benchmark saves without a pause, whereas a mirror
spaces its saves. The latency of a save covers all its steps.")]
pub struct CommitArgs {
    /// Directory on the disk to measure; the benchmark removes its files afterwards
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Number of partitions in the state file
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub feeds: u32,
    /// Seconds per run
    #[arg(long, value_name = "SECONDS", default_value_t = 5,
          value_parser = flags::seconds(1..=600))]
    pub seconds: u64,
    /// Runs of each variant
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// One run.
struct SaveRun {
    elapsed: Duration,
    latencies: Latencies,
    direct: bool,
    bytes: usize,
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &CommitArgs) -> Result<String, BenchError> {
    let waiter = ConditionWaiter::for_bench(WAIT)?;
    let mut alone = Vec::new();
    let mut loaded = Vec::new();
    for _ in 0..args.runs {
        waiter.check_interrupt("the next run")?;
        alone.push(saves(args)?);
        loaded.push(under_load(args, &waiter)?);
    }
    Ok(match args.json {
        true => json(args, &alone, &loaded).to_string(),
        false => text(&alone, &loaded),
    })
}

/// Runs consecutive saves on a thread with a shard's runtime.
fn saves(args: &CommitArgs) -> Result<SaveRun, BenchError> {
    let dir = match &args.dir {
        Some(dir) => Scratch::create_in(dir, "bench-commit"),
        None => Scratch::create("bench-commit"),
    };
    let dir = dir.map_err(BenchError::machine("a directory in --dir, or else in TMPDIR"))?;
    let path = dir.state_dir();
    let feeds = args.feeds;
    let time = Duration::from_secs(args.seconds);
    let work = std::thread::spawn(move || save_for(&path, feeds, time));
    joined(work.join()).map_err(BenchError::machine("a save"))
}

fn save_for(path: &Path, feeds: u32, time: Duration) -> io::Result<SaveRun> {
    let runtimes = Runtimes::from_environment().map_err(io::Error::other)?;
    let (mut runtime, _) = runtimes.build()?;
    let faults = FileFaults::from_env().map_err(io::Error::other)?;
    let dir = StateDir::new(path);
    let mut state = state(feeds);
    let mut latencies = histogram();
    let begun = Instant::now();
    let mut bytes = 0;
    runtime.block_on(async {
        while begun.elapsed() < time {
            let started = Instant::now();
            state.generation += 1;
            let image = state.encode();
            bytes = image.len();
            let saved = save(&dir, dir.begin("bench", 0, image), &faults).await;
            saved.map_err(io::Error::other)?;
            let took = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
            latencies.saturating_record(took);
        }
        Ok(SaveRun { elapsed: begun.elapsed(), latencies, direct: dir.is_direct(), bytes })
    })
}

/// Runs [`saves`] while a mirror copies; fails if the mirror made no progress.
fn under_load(args: &CommitArgs, waiter: &ConditionWaiter) -> Result<SaveRun, BenchError> {
    let setting = Setting { shape: LOAD, ..Setting::usual() };
    let mut upstream = Upstream::open_on(Brokers::default(), LOAD)?;
    upstream.fill(AHEAD)?;
    let mut destination = upstream.destination()?;
    let overrides = Overrides::shards(&setting);
    let mut side = Side::start(CopierKind::Ours, &upstream, &destination, &setting, overrides)?;
    let mut copied = || Ok::<u64, BenchError>(destination.acked()?.messages);
    side.until(waiter, "the mirror to copy", || Ok(copied()? > 0))?;
    let (result, before, after) = std::thread::scope(|scope| {
        let before = copied()?;
        let work = scope.spawn(|| saves(args));
        let waited = side.until(waiter, "the saves", || {
            if copied()? + AHEAD / 2 > upstream.messages() {
                upstream.fill(upstream.messages() + AHEAD)?;
            }
            Ok(work.is_finished())
        });
        let result = joined(work.join())?;
        waited?;
        Ok::<_, BenchError>((result, before, copied()?))
    })?;
    side.stop()?;
    match after > before {
        true => Ok(result),
        false => Err(BenchError::Refused("the mirror copied nothing meanwhile".to_owned())),
    }
}

/// A typical state of a running mirror.
fn state(feeds: u32) -> StateFile {
    let topic = || TopicName::new("orders", "events");
    let feed = |partition: u32| FeedState {
        epoch: 1,
        sequence: 1_000,
        position: 1_000_000,
        deltas: vec![DeltaPiece { from_upstream: 0, delta: 0 }],
        last: Some(LastMessage {
            offset: 999_999,
            fingerprint: Fingerprint {
                id: u128::from(partition),
                origin_timestamp: 1_752_000_000_000_000,
                payload_len: 100,
                headers_len: 0,
                hash: 7,
            },
        }),
        upstream_created_at: 1,
        downstream_created_at: 2,
        first_count: Some(feeds),
        ..FeedState::fresh(topic(), topic(), partition)
    };
    let feeds = (0..feeds).map(feed).collect();
    StateFile { feeds, ..StateFile::empty("bench".into(), 0, 0, 1_752_000_000_000_000) }
}

fn rate(runs: &[SaveRun]) -> Spread {
    Spread::of(runs.iter().map(|run| run.latencies.len() as f64 / run.elapsed.as_secs_f64()))
}

fn latency(runs: &[SaveRun], percent: f64) -> Spread {
    Spread::of(runs.iter().map(|run| run.latencies.value_at_percentile(percent) as f64))
}

fn json(args: &CommitArgs, alone: &[SaveRun], loaded: &[SaveRun]) -> Value {
    let side = |runs: &[SaveRun]| {
        let mut side = json!({
            "saves": runs.iter().map(|run| run.latencies.len()).sum::<u64>(),
            "max_us": runs.iter().map(|run| run.latencies.max()).max(),
        });
        rate(runs).add_to(&mut side, "saves_per_second");
        latency(runs, 50.0).add_to(&mut side, "p50_us");
        latency(runs, 99.0).add_to(&mut side, "p99_us");
        side
    };
    let settings = json!({
        "feeds": args.feeds, "seconds": args.seconds, "bytes": alone.first().map(|run| run.bytes),
        "o_direct": alone.first().map(|run| run.direct),
    });
    let report = json!({ "alone": side(alone), "under_load": side(loaded) });
    json_report(report, args.runs as usize, super::machine(settings))
}

fn text(alone: &[SaveRun], loaded: &[SaveRun]) -> String {
    let line = |what: &str, of: fn(&[SaveRun]) -> Spread| {
        vec![what.to_owned(), of(alone).shown(0), of(loaded).shown(0)]
    };
    let lines = [
        line("saves a second", rate),
        line("one save, p50 us", |runs| latency(runs, 50.0)),
        line("one save, p99 us", |runs| latency(runs, 99.0)),
    ];
    let table = table(&[HEADING, "alone", "beside a mirror"], &lines);
    let first = alone.first();
    let how = match first.is_some_and(|run| run.direct) {
        true => "past the page cache",
        false => "through the page cache: the file system refuses O_DIRECT",
    };
    let bytes = first.map_or(0, |run| run.bytes);
    text_report(&format!("{table}{bytes} bytes a save, {how}"), alone.len())
}
