//! `tidegate bench live` measures a mirror that has caught up: how far its copy lags behind live
//! traffic, and what it costs on the link and at the upstream server.
#![allow(clippy::disallowed_methods)] // reads the clock

mod figures;
mod partition;
pub(crate) mod restart;
mod server_cpu;
mod traffic;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use self::figures::{LiveFigures, LiveRun, PERCENTILES};
use self::partition::MirroredPartition;
use self::server_cpu::{CpuMeter, CpuUse, UnknownCpu};
use self::traffic::{SendSeries, produce};
use super::bottleneck::BottleneckWatch;
use super::brokers::MOST_BYTES;
use super::direct_access::DirectAccess;
use super::gateway::Gateway;
use super::link::{EmulatedLink, LINK_FLAGS, LinkOptions, Meter};
use super::payloads::{PayloadOptions, Payloads, SizeRange};
use super::real::{ClockSkew, ClusterOptions, ClusterPair, WriteVolume};
use super::{Brokers, CopierKind, Destination, Overrides, Setting, Shape, Side, Upstream};
use super::{
    MAX_PARTITIONS, RUNS_WORTH, link_allowance, own_link_allowance, too_many_partitions, wait_limit,
};
use crate::bench::client::{RiskOption, ServerLogin};
use crate::bench::drain::now;
use crate::bench::error::BenchError;
use crate::bench::figures::percentile;
use crate::bench::wait::ConditionWaiter;
use crate::bench::{flags, header, joined, machine, progress};

/// The number of messages in a send to the busy partition.
const BUSY_RECORD: u32 = 100;
const MAX_SENDS: u32 = 100_000;
/// This many partitions are compared at once, because their clusters may be far away.
const READERS: usize = 16;
/// The pause before each count of the destination's messages.
const COUNT_PAUSE: Duration = Duration::from_millis(20);
/// What a run waits for, as errors name it.
const LAST_MESSAGES: &str = "the last message of every partition at the destination";

/// Arguments of `tidegate bench live`.
#[derive(Debug, Args)]
#[command(mut_args = LinkOptions::with_usual_link, after_help = "\
The lag is the time from upstream's append of a message to the destination's. All figures are
medians of the runs. docs/reference/bench.md defines them, and has the limits of the flags.")]
pub(crate) struct LiveArgs {
    #[command(flatten)]
    clusters: ClusterOptions,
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
          value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SENDS)))]
    sends: u32,
    /// Messages per second instead of --sends; it must come to 1 to 100,000 sends
    #[arg(long, value_name = "N", conflicts_with = "sends")]
    rate: Option<u32>,
    /// Messages per send
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    record: u32,
    /// Also send this many messages a second, 100 at a time, to one partition of a further topic
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    busy: Option<u32>,
    /// Send each line of this file as one message, instead of generated JSON events
    #[arg(long, value_name = "FILE")]
    payloads: Option<PathBuf>,
    /// Send random bytes of one size or a range, such as 100..2kB
    #[arg(long, visible_alias = "size", value_name = "MIN..MAX", conflicts_with = "payloads")]
    sizes: Option<SizeRange>,
    /// Reach the servers directly, without an emulated link, as --config does
    #[arg(long, conflicts_with_all = LINK_FLAGS, conflicts_with = "gateway")]
    no_link: bool,
    #[command(flatten)]
    link: LinkOptions,
    /// Send the traffic through a gateway beside the far server
    #[arg(long)]
    gateway: bool,
    #[command(flatten)]
    brokers: Brokers,
    /// A real server of release 0.9 to read from: `[user:password@]host:port`
    #[arg(long, value_name = "SERVER", requires = "down", conflicts_with = "server_version")]
    up: Option<ServerLogin>,
    /// A real server to write to
    #[arg(long, value_name = "SERVER", requires = "up", conflicts_with = "server_version")]
    down: Option<ServerLogin>,
    #[command(flatten)]
    risk: RiskOption,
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
    /// The messages a second, without those of `--busy`.
    fn regular_rate(&self) -> u64 {
        self.rate.map_or(u64::from(self.sends) * u64::from(self.record), u64::from)
    }

    fn sends_per_second(&self) -> f64 {
        self.regular_rate() as f64 / f64::from(self.record)
    }

    /// The number of messages in a run.
    fn messages(&self) -> u64 {
        (self.regular_rate() + u64::from(self.busy.unwrap_or(0))) * self.seconds
    }

    /// The bytes that a server stores for those, and for the first message of each partition.
    fn stored_bytes(&self, payloads: &Payloads) -> u64 {
        let shape = Shape { size: payloads.mean_size, record: self.record, partitions: 1 };
        let traffic = self.messages().saturating_mul(shape.record_bytes() / u64::from(self.record));
        let first = Shape { record: 1, ..shape }.record_bytes();
        traffic.saturating_add(first * u64::from(self.topics * self.partitions))
    }

    /// Returns the payloads, or says which limit the workload exceeds.
    fn checked_payloads(&self) -> Result<Payloads, String> {
        let partitions = self.topics * self.partitions;
        if partitions > MAX_PARTITIONS {
            return Err(too_many_partitions(partitions));
        }
        let sends = self.sends_per_second();
        if !(1.0..=f64::from(MAX_SENDS)).contains(&sends) {
            return Err(format!(
                "--rate comes to {sends} sends a second, expected 1 to {MAX_SENDS}; change --rate \
                 or --record"
            ));
        }
        let options =
            PayloadOptions { payloads: self.payloads.clone(), events: false, sizes: self.sizes };
        let largest_record = self.record.max(self.busy.map_or(0, |_| BUSY_RECORD));
        let payloads = options.load(largest_record)?.unwrap_or_else(Payloads::events);
        let bytes = self.stored_bytes(&payloads);
        // The original and the copy are both in memory, at the latest when they are compared.
        let most = MOST_BYTES / 2;
        if bytes > most {
            return Err(format!(
                "a run would store {bytes} bytes, expected at most {most}; lower --seconds, \
                 --sends, --rate, --record, --sizes or --busy"
            ));
        }
        Ok(payloads)
    }
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &LiveArgs) -> Result<String, BenchError> {
    let payloads = args.checked_payloads().map_err(BenchError::Usage)?;
    let configured = args.clusters.load().map_err(BenchError::Usage)?;
    let configured = configured.as_ref();
    let path = args.link.path().filter(|_| !args.no_link && configured.is_none());
    let open = |path| EmulatedLink::open(path, args.link.link_congestion).map(Arc::new);
    let link = path.map(open).transpose()?;
    let bytes = args.stored_bytes(&payloads);
    let limit = wait_limit(args.messages())
        + link_allowance(path, args.messages(), payloads.mean_size)
        + own_link_allowance(configured, bytes)
        + Duration::from_secs(args.seconds);
    let waiter = ConditionWaiter::for_bench(limit)?;
    let logins = args.risk.apply_to_both(args.up.as_ref(), args.down.as_ref());
    let real = ClusterPair::choose(configured, logins, &waiter)?;
    let bench = LiveBench { args, link, real, payloads, waiter };
    progress(args.json, header(&bench.machine()));
    if let Some(clusters) = &bench.real {
        // Upstream gets the traffic twice, with and without the mirror.
        let destination = bytes * u64::from(args.runs);
        let volume = WriteVolume { upstream: 2 * destination, destination, held: 2 * bytes };
        clusters.announce(args.json, volume);
    }
    let mut watch = BottleneckWatch::new(configured)?;
    let mut runs = Vec::new();
    for number in 1..=args.runs {
        let run = bench.run_once(&mut watch)?;
        progress(args.json, format!("run {number}: {}", run.line()));
        runs.push(run);
    }
    let figures = LiveFigures {
        runs,
        half_round_trip_millis: path.map(|path| path.round_trip_millis as f64 / 2.0),
        wanted_messages_per_second: args.regular_rate() as f64,
    };
    if !args.json {
        let larger = figures.has_reached_rate().then_some("--rate");
        return Ok(figures.text() + &watch.text(larger));
    }
    let mut report = figures.json(bench.machine());
    report["bottleneck"] = watch.json();
    report["mirror_errors"] = watch.errors().into();
    Ok(report.to_string())
}

/// What all runs share.
struct LiveBench<'a> {
    args: &'a LiveArgs,
    link: Option<Arc<EmulatedLink>>,
    real: Option<ClusterPair>,
    payloads: Payloads,
    waiter: ConditionWaiter,
}

/// What was measured while the producer ran.
struct Traffic {
    stored_bytes: u64,
    seconds: f64,
    upstream_cpu: Result<CpuUse, UnknownCpu>,
}

impl LiveBench<'_> {
    /// Makes one run, with new topics and a new daemon.
    fn run_once(&self, watch: &mut BottleneckWatch) -> Result<LiveRun, BenchError> {
        let LiveArgs { topics, partitions, record, busy, brokers, .. } = *self.args;
        let shape = Shape { size: self.payloads.mean_size, record, partitions };
        let link = self.link.clone();
        let upstream =
            Upstream::open_across(link, brokers, shape, self.real.clone(), Duration::ZERO)?
                .with_topics(topics + u32::from(busy.is_some()))?;
        let mut destination = upstream.storing_destination()?;
        let mut producer = upstream.producer()?;
        let mut payloads = self.payloads.clone();
        let mut run =
            self.measure_mirror(&upstream, &mut destination, &mut producer, &mut payloads, watch)?;
        if run.upstream_cpu.is_ok() {
            let mut series = self.series(&upstream, &destination);
            drop(destination);
            let alone = self.send(&upstream, &mut series, &mut producer, &mut payloads)?;
            run.upstream_cpu_alone = alone.upstream_cpu.ok();
            run.upstream_cpu = alone.upstream_cpu.and(run.upstream_cpu);
        }
        Ok(run)
    }

    fn start_mirror(
        &self,
        upstream: &Upstream,
        destination: &Destination,
        tables: &str,
    ) -> Result<(Side, Option<Gateway>), BenchError> {
        let start_gateway = |link| Gateway::start(link, upstream, destination, &self.waiter);
        let gateway =
            self.link.as_deref().filter(|_| self.args.gateway).map(start_gateway).transpose()?;
        let route = gateway.as_ref().map(|gateway| gateway.route);
        let sizes = (&Setting::usual(), Overrides { gateway: route, ..Overrides::default() });
        let daemon =
            Side::start_with_tables(CopierKind::Ours, upstream, destination, sizes, tables)?;
        Ok((daemon, gateway))
    }

    fn measure_mirror(
        &self,
        upstream: &Upstream,
        destination: &mut Destination,
        producer: &mut DirectAccess,
        payloads: &mut Payloads,
        watch: &mut BottleneckWatch,
    ) -> Result<LiveRun, BenchError> {
        let skew = upstream.clock_skew()?;
        let (mut daemon, gateway) =
            self.start_mirror(upstream, destination, &watch.admin_table())?;
        let mut series = self.series(upstream, destination);
        for partition in series.iter_mut().flat_map(|series| &mut series.partitions) {
            partition.append(producer, &payloads.next_record(1, now()))?;
        }
        producer.flush()?;
        self.await_copy(&mut daemon, &series, destination)?;
        daemon.rest(&self.waiter, Duration::from_secs(self.args.seconds) / 4)?;

        let meter =
            self.link.as_deref().map(|link| Meter::start(link, &self.waiter)).transpose()?;
        let cpu_before = daemon.cpu_so_far();
        let (traffic, cpu, link_use) = watch.during(|| {
            let traffic = self.send(upstream, &mut series, producer, payloads)?;
            let cpu = daemon.cpu_so_far().saturating_sub(cpu_before);
            self.await_copy(&mut daemon, &series, destination)?;
            Ok::<_, BenchError>((traffic, cpu, meter.map(Meter::finish)))
        })?;
        daemon.stop()?;
        gateway.map(Gateway::stop).transpose()?;

        let original = upstream.access();
        let copy = destination.access();
        let lags_of = |series| compare(series, &original, &copy, skew.unwrap_or_default());
        let lags = lags_of(&series[0])?;
        series.get(1).map(lags_of).transpose()?;
        let lag_millis = |(_, percent)| percentile(&lags, percent).unwrap_or(0) as f64 / 1e3;
        let messages = series.iter().map(SendSeries::messages).sum::<u64>() as f64;
        Ok(LiveRun {
            lag_millis: PERCENTILES.map(lag_millis),
            link_bytes_per_message: link_use.map(|link| link.bytes as f64 / messages),
            stored_bytes_per_message: traffic.stored_bytes as f64 / messages,
            messages_per_second: series[0].messages() as f64 / traffic.seconds,
            cpu_percent: 100.0 * cpu.as_secs_f64() / traffic.seconds,
            upstream_cpu: traffic.upstream_cpu,
            upstream_cpu_alone: None,
            skew,
        })
    }

    /// Produces for `--seconds`.
    fn send(
        &self,
        upstream: &Upstream,
        series: &mut [SendSeries],
        producer: &mut DirectAccess,
        payloads: &mut Payloads,
    ) -> Result<Traffic, BenchError> {
        let duration = Duration::from_secs(self.args.seconds);
        let cpu_meter = CpuMeter::start(&upstream.access());
        let begun = Instant::now();
        let stored_bytes = produce(series, producer, payloads, duration, &self.waiter)?;
        self.waiter.until("the time to be over", || Ok(begun.elapsed() >= duration))?;
        let seconds = begun.elapsed().as_secs_f64();
        let percent = cpu_meter.and_then(CpuMeter::finish);
        let upstream_cpu = percent.map(|percent| CpuUse { percent, seconds });
        Ok(Traffic { stored_bytes, seconds, upstream_cpu })
    }

    /// The regular sends, followed by those to the busy partition if there is one.
    fn series(&self, upstream: &Upstream, destination: &Destination) -> Vec<SendSeries> {
        let LiveArgs { topics, partitions, record, busy, .. } = *self.args;
        let pairs = upstream.pairs(destination);
        let partition =
            |topic: u32, id| MirroredPartition::new(upstream.stream(), &pairs[topic as usize], id);
        let regular = (0..topics * partitions).map(|n| partition(n / partitions, n % partitions));
        let busy = busy.map(|messages| {
            let sends = f64::from(messages) / f64::from(BUSY_RECORD);
            SendSeries::new(vec![partition(topics, 0)], BUSY_RECORD, sends)
        });
        [SendSeries::new(regular.collect(), record, self.args.sends_per_second())]
            .into_iter()
            .chain(busy)
            .collect()
    }

    fn await_copy(
        &self,
        daemon: &mut Side,
        series: &[SendSeries],
        destination: &mut Destination,
    ) -> Result<(), BenchError> {
        // Each partition also has its first message.
        let expected: u64 =
            series.iter().map(|it| it.messages() + it.partitions.len() as u64).sum();
        daemon.until(&self.waiter, LAST_MESSAGES, || {
            std::thread::sleep(COUNT_PAUSE);
            Ok(destination.acked()?.messages >= expected)
        })
    }

    fn machine(&self) -> Value {
        let args = self.args;
        let mut machine = machine(json!({
            "topics": args.topics,
            "partitions": args.partitions,
            "sends": args.regular_rate() / u64::from(args.record),
            "rate": args.regular_rate(),
            "record": args.record,
            "busy": args.busy,
            "seconds": args.seconds,
            "size": self.payloads.mean_size,
            "payloads": self.payloads.json(),
            "gateway": args.gateway,
            "link": self.link.as_ref().map(|link| &link.conditions),
            "servers": if args.up.is_some() { "real" } else { "loopback" },
            "server_version": args.brokers.server_version.to_string(),
        }));
        self.real.iter().for_each(|clusters| clusters.describe(&mut machine));
        machine
    }
}

/// Returns the lag of each message of the series, and fails unless the copy is exact.
fn compare(
    series: &SendSeries,
    original: &DirectAccess,
    copy: &DirectAccess,
    skew: ClockSkew,
) -> Result<Vec<u64>, BenchError> {
    let read_share = |reader: usize| {
        let mut lags = Vec::new();
        for partition in series.partitions.iter().skip(reader).step_by(READERS) {
            // The first message has waited for the start of the daemon.
            lags.extend(partition.lags(original, copy, skew)?.into_iter().skip(1));
        }
        Ok(lags)
    };
    let shares: Result<Vec<Vec<u64>>, BenchError> = std::thread::scope(|scope| {
        let readers = Vec::from_iter((0..READERS).map(|it| scope.spawn(move || read_share(it))));
        readers.into_iter().map(|reader| joined(reader.join())).collect()
    });
    Ok(shares?.concat())
}
