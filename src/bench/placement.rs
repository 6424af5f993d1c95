//! `tidegate bench placement` measures how much two busy partitions lose by running on the same
//! shard instead of on two. That is the most that moving one of them to another shard could gain.
#![allow(clippy::disallowed_methods)] // reads the clock

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use serde_json::json;

use super::client::ServerLogin;
use super::drain::now;
use super::error::BenchError;
use super::figures::{Spread, json_report, rounded, text_report};
use super::home::DaemonHome;
use super::process::Process;
use super::procfs::{self, ThreadTime};
use super::relay::RUNS_WORTH;
use super::wait::ConditionWaiter;
use super::{flags, machine, plain_message, start_broker};
use crate::loopback::{Fault, Message, Scope, Server, Times};
use crate::ops::text::table;

const WHO: &str = "tidegate";
const WAIT: Duration = Duration::from_secs(120);
const STREAM: &str = "bench";
const TOPIC: &str = "messages";
const SHARDS: u16 = 2;
const PARTITIONS: u32 = 16;
/// The hot partitions, on one shard and on two.
const PLACEMENTS: [(&str, [u32; 2]); 2] = [("together", [0, 2]), ("apart", [0, 1])];
/// A hot record has this many messages of this many bytes, so its payload is one megabyte.
const RECORD: u64 = 1_000;
const SIZE: usize = 1_000;
/// The pause between two writes to the upstream topic.
const TICK: Duration = Duration::from_millis(20);
/// A backlog grows by this many records, before fewer than that are left.
const BACKLOG_STEP: u64 = 500;

/// Arguments of `tidegate bench placement`.
#[derive(Debug, Args)]
#[command(after_help = "\
A mirror with 2 shards copies 16 partitions. Two are hot, and the others get a few messages a
second. The hot ones are together on one shard, or apart. They are written at --rate or have an
endless backlog, each without delay and with --round-trip. Ratio is the median rate together over
that apart. For the busier shard, running is the part of the time on a CPU, and waiting the part in
which it had work and no CPU. A shard is saturated if the two add up to 100 %. If it waits much, the
brokers compete for its CPU, and the ratio says little about a larger machine.")]
pub(crate) struct PlacementArgs {
    /// Megabytes per second written to each hot partition
    #[arg(long, value_name = "MB", default_value_t = 250,
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rate: u32,
    /// Milliseconds by which the built-in brokers delay each reply in the delayed cases
    #[arg(long, value_name = "MS", default_value_t = 5, value_parser = flags::millis(1..=1_000))]
    round_trip: u64,
    /// Milliseconds that are measured in each run, after a quarter as many to warm up
    #[arg(long, value_name = "MS", default_value_t = 2_000,
          value_parser = flags::millis(1..=10_000))]
    window: u64,
    /// Runs of each case and placement
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Copy)]
struct PlacementCase {
    /// Megabytes per second for each hot partition; `None` for a backlog.
    rate: Option<u32>,
    round_trip_ms: u64,
}

struct PlacementRun {
    megabytes_per_second: f64,
    /// The busier shard's percentages of the window.
    running: f64,
    waiting: f64,
}

/// The JSON name and the heading of a figure, and its value in one run.
type PlacementFigure = (&'static str, &'static str, fn(&PlacementRun) -> f64);

const FIGURES: [PlacementFigure; 3] = [
    ("megabytes_per_second", "MB/s", |run| run.megabytes_per_second),
    ("shard_running_percent", "running, %", |run| run.running),
    ("shard_waiting_percent", "waiting, %", |run| run.waiting),
];

/// Runs the benchmark and returns its report.
pub(super) fn perform(args: &PlacementArgs) -> Result<String, BenchError> {
    let waiter = ConditionWaiter::for_bench(WAIT)?;
    let delays =
        |rate| [0, args.round_trip].map(|round_trip_ms| PlacementCase { rate, round_trip_ms });
    let mut cases = Vec::new();
    let mut lines = Vec::new();
    for case in [Some(args.rate), None].into_iter().flat_map(delays) {
        let mut runs = [Vec::new(), Vec::new()];
        for turn in 0..args.runs as usize {
            // The placements take turns at going first.
            for side in [turn % 2, 1 - turn % 2] {
                let mut testbed = MirrorTestbed::start(case, PLACEMENTS[side].1, &waiter)?;
                runs[side].push(testbed.measure(Duration::from_millis(args.window), &waiter)?);
            }
        }
        let rate =
            |runs: &[PlacementRun]| Spread::of(runs.iter().map(|run| run.megabytes_per_second));
        let ratio = rounded(rate(&runs[0]).ratio(rate(&runs[1])));
        let mut object =
            json!({ "rate": case.rate, "round_trip_ms": case.round_trip_ms, "ratio": ratio });
        for ((placement, _), runs) in PLACEMENTS.into_iter().zip(&runs) {
            let load = case.rate.map_or("backlog".to_owned(), |rate| format!("2 x {rate} MB/s"));
            let mut line = vec![load, format!("{} ms", case.round_trip_ms), placement.to_owned()];
            for (name, _, of) in FIGURES {
                let spread = Spread::of(runs.iter().map(of));
                spread.add_to(&mut object[placement], name);
                line.push(spread.shown(0));
            }
            line.push(if placement == "apart" { String::new() } else { format!("{ratio:.2}") });
            lines.push(line);
        }
        cases.push(object);
    }
    let runs = args.runs as usize;
    if args.json {
        let machine = machine(json!({ "window_ms": args.window }));
        return Ok(json_report(json!({ "cases": cases }), runs, machine).to_string());
    }
    let figures = FIGURES.map(|(_, heading, _)| heading);
    let heads = [&["load", "round trip", "placement"][..], &figures, &["ratio"]].concat();
    Ok(text_report(&table(&heads, &lines), runs))
}

/// A running mirror between two built-in brokers.
struct MirrorTestbed {
    daemon: Process,
    producer: UpstreamProducer,
    down: Server,
    // Dropped after the process.
    _dir: DaemonHome,
}

impl MirrorTestbed {
    /// Returns once every partition has been copied from.
    fn start(
        case: PlacementCase,
        hot: [u32; 2],
        waiter: &ConditionWaiter,
    ) -> Result<MirrorTestbed, BenchError> {
        let (up, down) = (broker(case, false)?, broker(case, true)?);
        let dir = DaemonHome::create("bench-run")?;
        let config = format!(
            "[daemon]\nstate_dir = {}\nshards = {SHARDS}\n{}{}[sources.bench]\nkind = \"iggy\"\n\
             from = \"up\"\nto = \"down\"\n\
             include = [{{ stream = {STREAM:?}, topic = {TOPIC:?} }}]\n",
            toml::Value::from(dir.state_dir().display().to_string()),
            ServerLogin::local(up.address()).config_table("up"),
            ServerLogin::local(down.address()).config_table("down"),
        );
        let producer = UpstreamProducer::new(up, hot, case.rate);
        (0..PARTITIONS).try_for_each(|partition| producer.write_one(partition))?;
        dir.configure(&config)?;
        let mut daemon = dir.start_daemon()?;
        let is_running = || Ok(down.control().acked().messages >= u64::from(PARTITIONS));
        waiter.while_running("the first messages", WHO, &mut daemon, is_running)?;
        Ok(MirrorTestbed { daemon, producer, down, _dir: dir })
    }

    fn measure(
        &mut self,
        window: Duration,
        waiter: &ConditionWaiter,
    ) -> Result<PlacementRun, BenchError> {
        self.produce(window / 4, waiter)?;
        let begun = Instant::now();
        let acked = self.acked();
        let before = self.shard_times();
        self.produce(window, waiter)?;
        let seconds = begun.elapsed().as_secs_f64();
        let after = self.shard_times();
        let megabytes_per_second = (self.acked() - acked) as f64 * SIZE as f64 / 1e6 / seconds;
        self.daemon.stop(WHO, "an orderly stop")?;
        let times = after.into_iter().zip(before).map(|(after, before)| after.since(before));
        let busier = times.max_by_key(|time| time.running).unwrap_or_default();
        let percent = |time: Duration| 100.0 * time.as_secs_f64() / seconds;
        let running = percent(busier.running);
        let waiting = percent(busier.waiting);
        Ok(PlacementRun { megabytes_per_second, running, waiting })
    }

    /// Writes for `time`, and then until a hot record's worth of messages has been acked.
    fn produce(&mut self, time: Duration, waiter: &ConditionWaiter) -> Result<(), BenchError> {
        let begun = Instant::now();
        let before = self.acked();
        let MirrorTestbed { daemon, producer, down, .. } = self;
        waiter.while_running("the hot partitions", WHO, daemon, || {
            let acked = down.control().acked().messages;
            producer.tick(acked)?;
            Ok(begun.elapsed() >= time && acked >= before + RECORD)
        })
    }

    fn acked(&self) -> u64 {
        self.down.control().acked().messages
    }

    fn shard_times(&self) -> Vec<ThreadTime> {
        let time = |shard| procfs::thread_time(self.daemon.id(), &format!("shard-{shard}"));
        (0..SHARDS).map(time).collect()
    }
}

/// A broker with the empty topic. With `discard`, it checks messages and does not store them.
fn broker(case: PlacementCase, discard: bool) -> Result<Server, BenchError> {
    let broker = start_broker(discard)?;
    broker.control().create_topic(STREAM, TOPIC, PARTITIONS);
    if case.round_trip_ms > 0 {
        let delay = Fault::Slow(Duration::from_millis(case.round_trip_ms));
        broker.control().fault(delay, Scope::any(), Times::UntilCleared);
    }
    Ok(broker)
}

/// Writes the upstream topic.
struct UpstreamProducer {
    up: Server,
    hot: [u32; 2],
    rate: Option<u32>,
    record: Vec<Message>,
    /// The records in each hot partition.
    written: u64,
    /// The times of the first tick and of the latest.
    ticks: Option<(Instant, Instant)>,
}

impl UpstreamProducer {
    fn new(up: Server, hot: [u32; 2], rate: Option<u32>) -> UpstreamProducer {
        let payload = Bytes::from(vec![b'x'; SIZE]);
        let message = |id: u64| plain_message(id.into(), now(), payload.clone());
        let record = (1..=RECORD).map(message).collect();
        UpstreamProducer { up, hot, rate, record, written: 0, ticks: None }
    }

    /// If a tick is due, writes the hot records that are due and one message to any partition.
    fn tick(&mut self, acked: u64) -> Result<(), BenchError> {
        let now = Instant::now();
        if self.ticks.is_some_and(|(_, latest)| now - latest < TICK) {
            return Ok(());
        }
        let first = self.ticks.map_or(now, |(first, _)| first);
        self.ticks = Some((first, now));
        let due = match self.rate {
            Some(rate) => ((now - first).as_secs_f64() * f64::from(rate)) as u64,
            None => (acked / RECORD / BACKLOG_STEP + 2) * BACKLOG_STEP,
        };
        if due > self.written {
            for partition in self.hot {
                let records = due - self.written;
                self.up.control().append_copies(STREAM, TOPIC, partition, &self.record, records)?;
            }
            self.written = due;
        }
        self.write_one(fastrand::u32(..PARTITIONS))
    }

    fn write_one(&self, partition: u32) -> Result<(), BenchError> {
        Ok(self.up.control().append_copies(STREAM, TOPIC, partition, &self.record[..1], 1)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::placement::Placement;

    #[test]
    fn the_hot_partitions_are_placed_as_their_names_say() {
        let shard = |partition| Placement { topics: 1, shards: SHARDS }.shard(0, partition);
        let shares = PLACEMENTS.map(|(name, [one, other])| (name, shard(one) == shard(other)));
        assert_eq!(shares, [("together", true), ("apart", false)]);
    }
}
