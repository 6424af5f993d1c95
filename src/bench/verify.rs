//! `tidegate bench verify` measures how fast `tidegate verify` compares a copy with its original,
//! relative to how fast the mirror made that copy.
#![allow(clippy::disallowed_methods)] // the clock

use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};

use super::client::ServerLogin;
use super::error::BenchError;
use super::figures::{Figure, MIB, report_runs};
use super::home::DaemonHome;
use super::process::Process;
use super::wait::ConditionWaiter;
use super::{flags, procfs, start_broker};
use crate::loopback::{Control, Message, Server};

/// How long one copy or one comparison may take.
const RUN_LIMIT: Duration = Duration::from_secs(600);
/// The messages of an upstream record, unless they exceed the bytes.
const RECORD_MESSAGES: u64 = 1_000;
const RECORD_BYTES: u64 = 1 << 20;
/// The limit on the copy, which the destination holds in memory.
const MOST_BYTES: u64 = 8 << 30;
const STREAM: &str = "bench";
const MIRROR: &str = "tidegate run";
const VERIFY: &str = "tidegate verify";

/// Arguments of `tidegate bench verify`.
#[derive(Debug, Args)]
#[command(after_help = "\
Each round mirrors a backlog between two built-in brokers on default settings, stops the daemon, and
runs `tidegate verify`. Both times count from the start of the process. The ratio is the rate of the
comparison over that of the mirror, round by round. The destination holds the copy in memory.")]
pub(crate) struct VerifyBenchArgs {
    /// Messages in all, rounded up to whole records in each partition
    #[arg(long, value_name = "N", default_value_t = 4_000_000,
          value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    messages: u64,
    /// Bytes of a payload
    #[arg(long, value_name = "BYTES", default_value_t = 200,
          value_parser = flags::bytes::<u32>(1..=1 << 20))]
    size: u32,
    /// Topics
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1_000))]
    topics: u32,
    /// Partitions of each topic
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u32).range(1..=64))]
    partitions: u32,
    /// Rounds
    #[arg(long, value_name = "N", default_value_t = 7,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// One process. Its CPU time is in seconds per million messages.
struct ProcessCost {
    rate: f64,
    cpu: f64,
    peak_mib: f64,
}

struct VerifyRun {
    mirror: ProcessCost,
    verify: ProcessCost,
}

const FIGURES: [Figure<VerifyRun>; 7] = [
    ("messages_per_second", "verify: messages a second", 0, |run| run.verify.rate),
    ("mirror_messages_per_second", "mirror: messages a second", 0, |run| run.mirror.rate),
    ("ratio", "ratio", 2, |run| run.verify.rate / run.mirror.rate),
    ("cpu_seconds_per_million", "verify: CPU s per million", 3, |run| run.verify.cpu),
    ("mirror_cpu_seconds_per_million", "mirror: CPU s per million", 3, |run| run.mirror.cpu),
    ("peak_rss_mib", "verify: largest memory, MiB", 1, |run| run.verify.peak_mib),
    ("mirror_peak_rss_mib", "mirror: largest memory, MiB", 1, |run| run.mirror.peak_mib),
];

/// Runs the benchmark and returns its report.
pub(super) fn perform(args: &VerifyBenchArgs) -> Result<String, BenchError> {
    let waiter = ConditionWaiter::for_bench(RUN_LIMIT)?;
    let up = start_broker(false)?;
    let messages = fill(&up.control(), args)?;
    let round = |_| measure(&up, args.topics, messages, &waiter);
    let runs: Vec<VerifyRun> = (0..args.runs).map(round).collect::<Result<_, _>>()?;
    let VerifyBenchArgs { size, topics, partitions, .. } = args;
    let report =
        json!({"messages": messages, "size": size, "topics": topics, "partitions": partitions});
    Ok(report_runs(&runs, &FIGURES, args.json.then_some(report)))
}

/// Writes the backlog, and returns the number of its messages.
fn fill(up: &Control, args: &VerifyBenchArgs) -> Result<u64, BenchError> {
    let feeds = u64::from(args.topics * args.partitions);
    let size = u64::from(args.size);
    let each = args.messages.div_ceil(feeds);
    let record = each.min(RECORD_MESSAGES).min(RECORD_BYTES / size);
    let records = each.div_ceil(record);
    let messages = feeds * records * record;
    if messages * size > MOST_BYTES {
        let why = format!("the copy exceeds {} GiB; lower --messages or --size", MOST_BYTES >> 30);
        return Err(BenchError::Refused(why));
    }
    let message = |number: u64| Message {
        id: u128::from(number) + 1,
        origin_timestamp: 1_700_000_000_000_000 + number,
        payload: std::iter::repeat_with(|| fastrand::u8(..)).take(args.size as usize).collect(),
        user_headers: Bytes::new(),
    };
    let batch: Vec<Message> = (0..record).map(message).collect();
    for topic in (0..args.topics).map(|number| format!("t{number}")) {
        up.create_topic(STREAM, &topic, args.partitions);
        for partition in 0..args.partitions {
            up.append_copies(STREAM, &topic, partition, &batch, records)?;
        }
    }
    Ok(messages)
}

fn measure(
    up: &Server,
    topics: u32,
    messages: u64,
    waiter: &ConditionWaiter,
) -> Result<VerifyRun, BenchError> {
    let down = start_broker(false)?;
    let dir = DaemonHome::create("bench-verify")?;
    let include = |number| format!("{{ stream = \"{STREAM}\", topic = \"t{number}\" }},\n");
    let text = format!(
        "[daemon]\nstate_dir = {}\n\n{}\n{}\n\
         [sources.bench]\nkind = \"iggy\"\nfrom = \"up\"\nto = \"down\"\ninclude = [\n{}]\n",
        toml::Value::from(dir.state_dir().display().to_string()),
        ServerLogin::local(up.address()).config_table("up"),
        ServerLogin::local(down.address()).config_table("down"),
        (0..topics).map(include).collect::<String>(),
    );
    dir.configure(&text)?;
    let pass = |elapsed: Duration, cpu: Duration, peak: u64| ProcessCost {
        rate: messages as f64 / elapsed.as_secs_f64(),
        cpu: cpu.as_secs_f64() * 1e6 / messages as f64,
        peak_mib: peak as f64 / MIB,
    };

    let started = Instant::now();
    let mut daemon = dir.start_daemon()?;
    let is_done = || Ok(down.control().acked().messages >= messages);
    waiter.while_running(&format!("{messages} acked messages"), MIRROR, &mut daemon, is_done)?;
    let elapsed = started.elapsed();
    let peak = procfs::peak_memory(daemon.id());
    let mirror = pass(elapsed, daemon.stop(MIRROR, "an orderly stop")?.cpu, peak);

    let mut command = Command::new(std::env::current_exe().map_err(BenchError::machine(VERIFY))?);
    command.args(["verify", "--json", "--config"]).arg(dir.config_file());
    let started = Instant::now();
    let mut peak = 0;
    let mut process = Process::spawn(command).map_err(BenchError::machine(VERIFY))?;
    waiter.until("the comparison", || {
        peak = procfs::peak_memory(process.id()).max(peak);
        Ok(process.try_wait().is_some())
    })?;
    let elapsed = started.elapsed();
    let ended = process.kill();
    if !ended.status.success() {
        return Err(process.failure(VERIFY, "the comparison"));
    }
    let report = process.lines().iter().find_map(|line| {
        serde_json::from_str::<Value>(line).ok()?["messages"]["compared"].as_u64()
    });
    BenchError::check_count("messages that were compared", report.unwrap_or(0), messages)?;
    Ok(VerifyRun { mirror, verify: pass(elapsed, ended.cpu, peak) })
}
