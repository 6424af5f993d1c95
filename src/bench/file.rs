//! `tidegate bench file` measures the CPU cost of routing one line of a file, and compares it with
//! that of a captured row in `bench route`. It measures the source both alone and in a daemon:
//!
//! ```text
//! one thread:  file ─▶ read ─▶ lines ─▶ Route ─▶ batch ─▶ checksums ─▶ acked at once
//! the daemon:  file ─▶ tidegate run (worker, shard, saves) ─▶ loopback broker
//! ```
#![allow(clippy::disallowed_methods)] // files and the clock

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;

use super::client::ServerLogin;
use super::error::BenchError;
use super::figures::{Figure, MIB, report_runs};
use super::home::DaemonHome;
use super::route::{self, AckingDestination};
use super::scratch::Scratch;
use super::wait::ConditionWaiter;
use super::webhooks::{ROUTES, WHO, route_tables, webhook};
use super::{procfs, start_broker};
use crate::bench::flags;
use crate::config::{Config, RoutedPlan, SourcePlan, SystemSecrets};
use crate::fanout::producer::Producer;
use crate::fanout::writer::BatchWriter;
use crate::ingest::file::Files;
use crate::ingest::io::{Action, SourceCtx, SourceEvent};
use crate::ingest::source::{Source, SourceError};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::time::{Millis, Now};
use crate::workers::file::FileReader;

/// How long the daemon may take for one run.
const RUN_LIMIT: Duration = Duration::from_secs(600);
const ACKED: &str = "messages that were acked";

/// Arguments of `tidegate bench file`.
#[derive(Debug, Args)]
#[command(after_help = "\
The file has JSON lines of 5 event types, which are routed by their last field. Each round measures
the CPU time of one thread, first for as many rows of `bench route` with 5 destinations, then for
the lines, reads of the file included. The ratio is the second over the first, round by round. Then
a whole daemon sends the file to a built-in broker.")]
pub(crate) struct FileArgs {
    /// Lines of the file
    #[arg(long, value_name = "N", default_value_t = 1_000_000,
          value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    lines: u64,
    /// Bytes of a line
    #[arg(long, value_name = "BYTES", default_value_t = 200,
          value_parser = flags::bytes::<u32>(100..=1 << 20))]
    size: u32,
    /// Runs of each variant
    #[arg(long, value_name = "N", default_value_t = 7,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// One round. CPU times are seconds per million messages.
struct FileRound {
    line_cpu: f64,
    row_cpu: f64,
    daemon_cpu: f64,
    daemon_rate: f64,
    peak_mib: f64,
}

const FIGURES: [Figure<FileRound>; 6] = [
    ("cpu_seconds_per_million", "CPU s per million lines", 3, |run| run.line_cpu),
    ("baseline_cpu_seconds_per_million", "CPU s per million rows", 3, |run| run.row_cpu),
    ("ratio", "ratio", 3, |run| run.line_cpu / run.row_cpu.max(f64::EPSILON)),
    ("daemon_cpu_seconds_per_million", "daemon: CPU s per million", 3, |run| run.daemon_cpu),
    ("daemon_lines_per_second", "daemon: lines a second", 0, |run| run.daemon_rate),
    ("peak_rss_mib", "daemon: largest memory, MiB", 1, |run| run.peak_mib),
];

/// Runs the benchmark and returns its report.
pub(super) fn perform(args: &FileArgs) -> Result<String, BenchError> {
    let waiter = ConditionWaiter::for_bench(RUN_LIMIT)?;
    let dir = Scratch::create("bench-file").map_err(BenchError::machine("a directory"))?;
    let path = dir.path().join("events.log");
    write_lines(&path, args).map_err(BenchError::machine("the file"))?;
    let round = |_| measure(&path, args.lines, &waiter);
    let runs: Vec<FileRound> = (0..args.runs).map(round).collect::<Result<_, _>>()?;
    let report = json!({ "lines": args.lines, "size": args.size });
    Ok(report_runs(&runs, &FIGURES, args.json.then_some(report)))
}

fn write_lines(path: &Path, args: &FileArgs) -> io::Result<()> {
    let mut file = BufWriter::new(File::create_new(path)?);
    for (number, (event, ..)) in (0..args.lines as usize).zip(ROUTES.iter().cycle()) {
        writeln!(file, "{}", webhook(number, event, args.size as usize))?;
    }
    // The kernel would otherwise write the file back during the first runs.
    file.into_inner()?.sync_all()
}

fn measure(path: &Path, lines: u64, waiter: &ConditionWaiter) -> Result<FileRound, BenchError> {
    let broker = start_broker(true)?;
    let dir = DaemonHome::create("bench-run")?;
    let quoted = |path: PathBuf| toml::Value::from(path.display().to_string());
    let glob = glob::Pattern::escape(&path.display().to_string());
    let text = format!(
        "[daemon]\nstate_dir = {}\nshards = 1\n\n{}\n\
         [sources.lines]\nkind = \"file\"\nto = \"sink\"\npaths = [{}]\n\n{}",
        quoted(dir.state_dir()),
        ServerLogin::local(broker.address()).config_table("sink"),
        quoted(glob.into()),
        route_tables("lines"),
    );
    let config = Config::parse(&text, "bench", &SystemSecrets);
    let config = config.map_err(|error| BenchError::Refused(error.to_string()))?;
    let row_cpu = route::measure(ROUTES.len() as u32, lines)?.cpu;
    let line_cpu = in_one_thread(&config.routed[0], lines)?;

    let started = Instant::now();
    dir.configure(&text)?;
    let mut daemon = dir.start_daemon()?;
    let is_done = || Ok(broker.control().acked().messages >= lines);
    waiter.while_running(&format!("{lines} acked lines"), WHO, &mut daemon, is_done)?;
    let elapsed = started.elapsed();
    let peak = procfs::peak_memory(daemon.id());
    let daemon_cpu = daemon.stop(WHO, "an orderly stop")?.cpu;
    BenchError::check_count(ACKED, broker.control().acked().messages, lines)?;
    let per_million = |cpu: Duration| cpu.as_secs_f64() * 1e6 / lines as f64;
    Ok(FileRound {
        line_cpu: per_million(line_cpu),
        row_cpu: per_million(row_cpu),
        daemon_cpu: per_million(daemon_cpu),
        daemon_rate: lines as f64 / elapsed.as_secs_f64(),
        peak_mib: peak as f64 / MIB,
    })
}

/// The CPU time of this thread, which plays feed, worker and broker until the file is sent.
fn in_one_thread(plan: &RoutedPlan, lines: u64) -> Result<Duration, BenchError> {
    let refused = BenchError::Refused;
    let SourcePlan::File(files) = &plan.source else { return Err(refused("no file".into())) };
    let mut source = Files::new(files.clone(), None).map_err(|error| refused(error.to_string()))?;
    let mut reader = FileReader::new(files.clone());
    let mut broker = AckingDestination::default();
    let mut producer = Producer::new(plan.delivery.clone());
    producer.start(Millis(0));
    let mut rng = fastrand::Rng::with_seed(1);
    let mut actions = Vec::new();
    let before = procfs::thread_cpu();
    let mut is_first = true;
    loop {
        let batch = BatchWriter::new(&mut producer, usize::MAX, false);
        let now = Now::default();
        let actions = &mut actions;
        let mut cx = SourceCtx { now, rng: &mut rng, batch, is_idle: false, actions };
        let step = match std::mem::take(&mut is_first) {
            true => source.start(&mut cx).map(|()| true),
            false => step(&mut source, &mut reader, &mut cx),
        };
        let has_work = step.map_err(|error| refused(error.into_problem().detail))?;
        if producer.is_full() || !has_work {
            let messages = producer.open_messages();
            source.sealed(producer.close(Millis(0)), messages);
        }
        while let Some(ask) = producer.next(Millis(0)) {
            producer.answer(Millis(0), ask.token, broker.answer(ask.request), &mut rng);
        }
        source.acked(producer.complete());
        if !has_work {
            BenchError::check_count(ACKED, producer.counters().routed, lines)?;
            return Ok(procfs::thread_cpu().saturating_sub(before));
        }
    }
}

/// Serves one request of the source, or else polls it. False when it has nothing more to do.
fn step(
    source: &mut Files,
    reader: &mut FileReader,
    cx: &mut SourceCtx<'_>,
) -> Result<bool, SourceError> {
    let input = source.input();
    let event = match cx.actions.pop() {
        Some(Action::Worker(WorkerRequest::File(request))) => {
            SourceEvent::Worker(WorkerEvent::File(reader.handle(request)))
        }
        Some(Action::SaveNow) => SourceEvent::Saved,
        Some(_) => return Ok(true),
        None if input.wanted.is_some() => SourceEvent::Credit { linger: Duration::ZERO },
        None => return source.poll(cx).map(|_| input.held > 0),
    };
    source.handle_event(cx, event).map(|()| true)
}
