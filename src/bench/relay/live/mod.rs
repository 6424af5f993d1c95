//! `tidegate bench live` measures a mirror that has caught up, across the link of `bench relay`:
//! how far its copy lags behind live traffic, and how many bytes each message costs on the link.
#![allow(clippy::disallowed_methods)] // reads the clock

mod figures;
mod partition;
pub(crate) mod restart;
mod traffic;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use self::figures::{LiveFigures, LiveRun, PERCENTILES};
use self::partition::MirroredPartition;
use self::traffic::{SendSeries, produce};
use super::brokers::MOST_BYTES;
use super::gateway::Gateway;
use super::link::{EmulatedLink, LinkOptions, Meter};
use super::payloads::{PayloadOptions, Payloads};
use super::{Brokers, CopierKind, Destination, Overrides, Setting, Shape, Side, Upstream};
use super::{RUNS_WORTH, link_allowance, wait_limit};
use crate::bench::client::ServerLogin;
use crate::bench::drain::now;
use crate::bench::error::BenchError;
use crate::bench::figures::percentile;
use crate::bench::wait::ConditionWaiter;
use crate::bench::{finish, flags, listed, machine, progress};
use crate::cli::{Exit, report};

/// The number of messages in a send to the busy partition.
const BUSY_RECORD: u32 = 100;
const MAX_PARTITIONS: u32 = 16_384;
/// What a run waits for, as errors name it.
const LAST_MESSAGES: &str = "the last message of every partition at the destination";

/// Arguments of `tidegate bench live`.
#[derive(Debug, Args)]
#[command(mut_args = LinkOptions::with_usual_link, after_help = "\
Every partition first gets one message. When all are copied, the mirror rests for a quarter of
--seconds. Each send then goes to a partition that is drawn by Zipf's law, so a few are busy and
most are quiet. A run fails unless the copy is complete and exact.

How the figures are measured:
  p50_ms to max_ms          the lag, from upstream's append of a message to the destination's, by
                            the servers' own clocks; no copy can beat half the round trip
  link_bytes_per_message    the bytes of all IP packets on the link, in both directions, from the
                            first send until the copy is complete, per message
  stored_bytes_per_message  what upstream stores for a message, with Iggy's headers
  messages_per_second       the rate that the producer reached
  cpu_percent               the daemon's CPU time, in percent of one core
All figures are medians of the runs. The messages of --busy count only in the two sizes.")]
pub(crate) struct LiveArgs {
    /// Number of topics
    #[arg(long, value_name = "N", default_value_t = 100,
          value_parser = clap::value_parser!(u32).range(1..=4_000))]
    topics: u32,
    /// Partitions of each topic; all topics together may have 16,384
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u32).range(1..=1_000))]
    partitions: u32,
    /// Sends per second, to all partitions together
    #[arg(long, value_name = "N", default_value_t = 500,
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    sends: u32,
    /// Messages per send
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    record: u32,
    /// Also send this many messages a second, 100 at a time, to one partition of a further topic
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    busy: Option<u32>,
    /// Send each line of this file as one message, instead of generated JSON events of about 150
    /// bytes. The file may have 1 GiB and 20 million lines, and a line 1 MB
    #[arg(long, value_name = "FILE")]
    payloads: Option<PathBuf>,
    #[command(flatten)]
    link: LinkOptions,
    /// Send tidegate's traffic through a gateway beside the far server
    #[arg(long)]
    gateway: bool,
    #[command(flatten)]
    brokers: Brokers,
    /// A real server of release 0.9 to read from: `[user:password@]host:port`
    #[arg(long, value_name = "SERVER", requires = "down", conflicts_with = "server_version")]
    up: Option<ServerLogin>,
    /// A real server to write to, whose clock must agree with that of --up
    #[arg(long, value_name = "SERVER", requires = "up", conflicts_with = "server_version")]
    down: Option<ServerLogin>,
    /// Seconds of traffic per run
    #[arg(long, value_name = "SECONDS", default_value_t = 20,
          value_parser = flags::seconds(1..=600))]
    seconds: u64,
    /// Number of runs
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

impl LiveArgs {
    /// The number of messages in a run.
    fn messages(&self) -> u64 {
        let regular = u64::from(self.sends) * u64::from(self.record);
        (regular + u64::from(self.busy.unwrap_or(0))) * self.seconds
    }

    /// Returns the payloads, or says which limit the workload exceeds.
    fn checked_payloads(&self) -> Result<Payloads, String> {
        let partitions = self.topics * self.partitions;
        if partitions > MAX_PARTITIONS {
            return Err(too_many_partitions(partitions));
        }
        let options = PayloadOptions { payloads: self.payloads.clone(), events: false };
        let largest_record = self.record.max(self.busy.map_or(0, |_| BUSY_RECORD));
        let payloads = options.load(largest_record)?.unwrap_or_else(Payloads::events);
        let shape = Shape { size: payloads.mean_size, record: self.record, partitions };
        let bytes = self.messages().saturating_mul(shape.record_bytes() / u64::from(self.record));
        // The original and the copy are both in memory, at the latest when they are compared.
        let most = MOST_BYTES / 2;
        if bytes > most {
            return Err(format!(
                "a run would store {bytes} bytes, expected at most {most}; lower --seconds, \
                 --sends, --record or --busy"
            ));
        }
        Ok(payloads)
    }
}

fn too_many_partitions(partitions: u32) -> String {
    format!(
        "the topics have {partitions} partitions, expected at most {MAX_PARTITIONS}; lower \
         --topics or --partitions"
    )
}

/// Runs the benchmark and prints its report.
pub(crate) fn run(args: &LiveArgs) -> Exit {
    match args.checked_payloads() {
        Ok(payloads) => finish(args.json, perform(args, payloads)),
        Err(why) => report::fail(args.json, Exit::Usage, &why),
    }
}

fn perform(args: &LiveArgs, payloads: Payloads) -> Result<String, BenchError> {
    let path = args.link.path().expect("--link-round-trip has a default");
    let link = Arc::new(EmulatedLink::open(path, args.link.link_congestion)?);
    let limit = wait_limit(args.messages())
        + link_allowance(Some(path), args.messages(), payloads.mean_size)
        + Duration::from_secs(args.seconds);
    let bench = LiveBench { args, link, payloads, waiter: ConditionWaiter::for_bench(limit)? };
    progress(args.json, format!("machine: {}", listed(&bench.machine())));
    let mut runs = Vec::new();
    for number in 1..=args.runs {
        let run = bench.run_once()?;
        progress(args.json, format!("run {number}: {}", run.line()));
        runs.push(run);
    }
    let figures = LiveFigures { runs, half_round_trip_millis: path.round_trip_millis as f64 / 2.0 };
    Ok(if args.json { figures.json(bench.machine()).to_string() } else { figures.text() })
}

/// What all runs share.
struct LiveBench<'a> {
    args: &'a LiveArgs,
    link: Arc<EmulatedLink>,
    payloads: Payloads,
    waiter: ConditionWaiter,
}

impl LiveBench<'_> {
    /// Makes one run, with new topics and a new daemon on its default settings.
    fn run_once(&self) -> Result<LiveRun, BenchError> {
        let LiveArgs { topics, partitions, record, busy, brokers, .. } = *self.args;
        let shape = Shape { size: self.payloads.mean_size, record, partitions };
        let real = self.args.up.clone().zip(self.args.down.clone());
        let link = Some(Arc::clone(&self.link));
        let upstream = Upstream::open_across(link, brokers, shape, real, Duration::ZERO)?
            .with_topics(topics + u32::from(busy.is_some()))?;
        let destination = upstream.storing_destination()?;
        let start_gateway = || Gateway::start(&self.link, &upstream, &destination, &self.waiter);
        let gateway = self.args.gateway.then(start_gateway).transpose()?;
        let route = gateway.as_ref().map(|gateway| gateway.route);
        let overrides = Overrides { gateway: route, ..Overrides::default() };
        let setting = Setting::usual();
        let mut daemon =
            Side::start_with(CopierKind::Ours, &upstream, &destination, &setting, overrides)?;
        let run = self.measure(&mut daemon, &upstream, &destination)?;
        daemon.stop()?;
        gateway.map(Gateway::stop).transpose()?;
        Ok(run)
    }

    fn measure(
        &self,
        daemon: &mut Side,
        upstream: &Upstream,
        destination: &Destination,
    ) -> Result<LiveRun, BenchError> {
        let duration = Duration::from_secs(self.args.seconds);
        let mut series = self.series(upstream, destination);
        let (mut payloads, mut producer) = (self.payloads.clone(), upstream.access()?);
        for partition in series.iter_mut().flat_map(|series| &mut series.partitions) {
            partition.append(&mut producer, &payloads.next_record(1, now()))?;
        }
        self.await_copy(daemon, &series, destination)?;
        daemon.rest(&self.waiter, duration / 4)?;

        // A real server closes a connection that has been idle, so each phase makes its own.
        let mut producer = upstream.access()?;
        let meter = Meter::start(&self.link, &self.waiter)?;
        let (begun, cpu_before) = (Instant::now(), daemon.cpu_so_far());
        let stored_bytes =
            produce(&mut series, &mut producer, &mut payloads, duration, &self.waiter)?;
        daemon.rest(&self.waiter, duration.saturating_sub(begun.elapsed()))?;
        let seconds = begun.elapsed().as_secs_f64();
        let cpu = daemon.cpu_so_far().saturating_sub(cpu_before);
        self.await_copy(daemon, &series, destination)?;
        let link_bytes = meter.finish().bytes;

        let (mut original, mut copy) = (upstream.access()?, destination.access()?);
        let (regular, busy, mut lags) = (&series[0], series.get(1), Vec::new());
        for partition in &regular.partitions {
            // The first message has waited for the start of the daemon.
            lags.extend(partition.lags(&mut original, &mut copy)?.into_iter().skip(1));
        }
        for partition in busy.iter().flat_map(|series| &series.partitions) {
            partition.lags(&mut original, &mut copy)?;
        }
        let lag_millis = |(_, percent)| percentile(&lags, percent).unwrap_or(0) as f64 / 1e3;
        let messages = series.iter().map(SendSeries::messages).sum::<u64>() as f64;
        Ok(LiveRun {
            lag_millis: PERCENTILES.map(lag_millis),
            link_bytes_per_message: link_bytes as f64 / messages,
            stored_bytes_per_message: stored_bytes as f64 / messages,
            messages_per_second: regular.messages() as f64 / seconds,
            cpu_percent: 100.0 * cpu.as_secs_f64() / seconds,
        })
    }

    /// The regular sends, followed by those to the busy partition if there is one.
    fn series(&self, upstream: &Upstream, destination: &Destination) -> Vec<SendSeries> {
        let LiveArgs { topics, partitions, sends, record, busy, .. } = *self.args;
        let pairs = upstream.pairs(destination);
        let partition =
            |topic: u32, id| MirroredPartition::new(upstream.stream(), &pairs[topic as usize], id);
        let regular = (0..topics * partitions).map(|n| partition(n / partitions, n % partitions));
        let busy = busy.map(|messages| {
            let sends = f64::from(messages) / f64::from(BUSY_RECORD);
            SendSeries::new(vec![partition(topics, 0)], BUSY_RECORD, sends)
        });
        [SendSeries::new(regular.collect(), record, sends.into())].into_iter().chain(busy).collect()
    }

    fn await_copy(
        &self,
        daemon: &mut Side,
        series: &[SendSeries],
        destination: &Destination,
    ) -> Result<(), BenchError> {
        let mut copy = destination.access()?;
        series.iter().flat_map(|series| &series.partitions).try_for_each(|partition| {
            daemon.until(&self.waiter, LAST_MESSAGES, || partition.is_copied(&mut copy))
        })
    }

    fn machine(&self) -> Value {
        let args = self.args;
        machine(json!({
            "topics": args.topics,
            "partitions": args.partitions,
            "sends": args.sends,
            "record": args.record,
            "busy": args.busy,
            "seconds": args.seconds,
            "size": self.payloads.mean_size,
            "payloads": self.payloads.json(),
            "gateway": args.gateway,
            "link": self.link.conditions,
            "servers": if args.up.is_some() { "real" } else { "loopback" },
            "server_version": args.brokers.server_version.to_string(),
        }))
    }
}
