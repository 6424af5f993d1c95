//! `tidegate bench restart` measures a standby of many topics across the link of `bench relay`: for
//! how long it is behind after its daemon starts, and what it costs on the link while it is idle.
#![allow(clippy::disallowed_methods)] // reads the clock

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use super::partition::MirroredPartition;
use super::{LAST_MESSAGES, MAX_PARTITIONS, too_many_partitions};
use crate::bench::client::{RiskOption, ServerLogin};
use crate::bench::drain::now;
use crate::bench::error::BenchError;
use crate::bench::figures::{HEADING, RunCount, Spread, json_report, text_report};
use crate::bench::relay::link::{EmulatedLink, LinkOptions};
use crate::bench::relay::payloads::Payloads;
use crate::bench::relay::real::{ClockSkew, ClusterPair};
use crate::bench::relay::{
    Brokers, CopierKind, Destination, Overrides, Setting, Shape, Side, Upstream,
};
use crate::bench::wait::ConditionWaiter;
use crate::bench::{flags, machine, progress};
use crate::ops::text::table;

/// The messages that each partition has at the first start. A resume compares this many.
const FIRST_MESSAGES: u32 = 16;
/// The time after each start in which the daemon saves its positions and its partitions go idle.
const SETTLE: Duration = Duration::from_secs(5);
const WAIT: Duration = Duration::from_secs(900);
/// The figures of a run, each with its name in JSON, its label, and its decimals in the table.
const FIGURES: [(&str, &str, usize); 4] = [
    ("first_start_seconds", "first start, s", 1),
    ("restart_seconds", "after SIGTERM, s", 1),
    ("crash_seconds", "after SIGKILL, s", 1),
    ("idle_bytes_per_second", "idle, bytes/s", 0),
];

/// Arguments of `tidegate bench restart`.
#[derive(Debug, Args)]
#[command(mut_args = LinkOptions::with_usual_link, after_help = "\
Every partition first gets 16 messages, and the destination's topics exist. The daemon is started,
stopped with SIGTERM, started, killed and started again. While it is down, every partition gets one
more message. A run fails unless the copy is complete and exact.

How the figures are measured:
  first_start_seconds, restart_seconds, crash_seconds
      the time from the launch until the destination has appended the last of those messages
  idle_bytes_per_second
      the bytes of all IP packets on the link, in both directions, while nobody writes
All figures are medians of the runs.")]
pub(crate) struct RestartArgs {
    /// Numbers of topics, each of which is measured by itself
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "100,1000,4096",
          value_parser = clap::value_parser!(u32).range(1..=4_096))]
    topics: Vec<u32>,
    /// Partitions of each topic; all topics together may have 16,384
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u32).range(1..=1_000))]
    partitions: u32,
    #[command(flatten)]
    link: LinkOptions,
    #[command(flatten)]
    brokers: Brokers,
    /// A real server of release 0.9 to read from: `[user:password@]host:port`
    #[arg(long, value_name = "SERVER", requires = "down", conflicts_with = "server_version")]
    up: Option<ServerLogin>,
    /// A real server to write to, whose clock must agree with this host's
    #[arg(long, value_name = "SERVER", requires = "up", conflicts_with = "server_version")]
    down: Option<ServerLogin>,
    #[command(flatten)]
    risk: RiskOption,
    /// Seconds for which the idle traffic is counted; it repeats every 25
    #[arg(long, value_name = "SECONDS", default_value_t = 50,
          value_parser = flags::seconds(1..=600))]
    seconds: u64,
    /// Number of runs
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &RestartArgs) -> Result<String, BenchError> {
    let partitions = args.topics.iter().max().map_or(0, |topics| topics * args.partitions);
    if partitions > MAX_PARTITIONS {
        return Err(BenchError::Usage(too_many_partitions(partitions)));
    }
    let path = args.link.path().expect("--link-round-trip has a default");
    let link = Arc::new(EmulatedLink::open(path, args.link.link_congestion)?);
    let waiter = ConditionWaiter::for_bench(WAIT)?;
    let mut lines = Vec::new();
    let mut rows = Vec::new();
    for &topics in &args.topics {
        let mut runs = Vec::new();
        for number in 1..=args.runs {
            let run = Standby::open(args, topics, &link, &waiter)?.measure(args, &link)?;
            progress(
                args.json,
                format!("{topics} topics, run {number}: back after {:.1} s", run[1]),
            );
            runs.push(run);
        }
        let mut row = json!({ "topics": topics });
        for (index, (name, label, decimals)) in FIGURES.into_iter().enumerate() {
            let spread = Spread::of(runs.iter().map(|run| run[index]));
            spread.add_to(&mut row, name);
            lines.push(vec![format!("{topics} topics, {label}"), spread.shown(decimals)]);
        }
        rows.push(row);
    }
    let runs = RunCount { count: args.runs as usize, has_link: true };
    if !args.json {
        return Ok(text_report(&table(&[HEADING, "tidegate"], &lines), runs));
    }
    let machine = machine(json!({
        "partitions": args.partitions,
        "seconds": args.seconds,
        "link": link.conditions,
        "servers": if args.up.is_some() { "real" } else { "loopback" },
        "server_version": args.brokers.server_version.to_string(),
    }));
    Ok(json_report(json!({ "rows": rows }), runs, machine).to_string())
}

/// The topics of one run.
struct Standby<'a> {
    destination: Destination,
    upstream: Upstream,
    partitions: Vec<MirroredPartition>,
    payloads: Payloads,
    waiter: &'a ConditionWaiter,
}

impl<'a> Standby<'a> {
    fn open(
        args: &RestartArgs,
        topics: u32,
        link: &Arc<EmulatedLink>,
        waiter: &'a ConditionWaiter,
    ) -> Result<Standby<'a>, BenchError> {
        let payloads = Payloads::events();
        let shape = Shape { size: payloads.mean_size, record: 1, partitions: args.partitions };
        let logins = args.risk.apply_to_both(args.up.as_ref(), args.down.as_ref());
        let real = ClusterPair::choose(None, logins, waiter)?;
        let upstream =
            Upstream::open_across(Some(link.clone()), args.brokers, shape, real, Duration::ZERO)?
                .with_topics(topics)?;
        let destination = upstream.storing_destination()?;
        let mut partitions = Vec::new();
        for pair in upstream.pairs(&destination) {
            let ids = 0..args.partitions;
            partitions.extend(ids.map(|id| MirroredPartition::new(upstream.stream(), &pair, id)));
        }
        Ok(Standby { destination, upstream, partitions, payloads, waiter })
    }

    /// Returns the values of [`FIGURES`].
    fn measure(mut self, args: &RestartArgs, link: &EmulatedLink) -> Result<[f64; 4], BenchError> {
        self.append_to_all(FIRST_MESSAGES)?;
        let setting = Setting::usual();
        let overrides = Overrides::default();
        let launched_at = now();
        let Standby { upstream, destination, .. } = &self;
        let mut daemon = Side::start(CopierKind::Ours, upstream, destination, &setting, overrides)?;
        let first_start = self.seconds_until_copied(&mut daemon, launched_at)?;
        let restart = self.restart(&mut daemon, false)?;
        let crash = self.restart(&mut daemon, true)?;

        let bytes_before = link.carried_bytes();
        let idle_time = daemon.rest(self.waiter, Duration::from_secs(args.seconds))?;
        let idle_bytes = link.carried_bytes() - bytes_before;
        daemon.stop()?;
        let original = self.upstream.access();
        let copy = self.destination.access();
        self.partitions
            .iter()
            .try_for_each(|it| it.lags(&original, &copy, ClockSkew::default()).map(drop))?;
        Ok([first_start, restart, crash, idle_bytes as f64 / idle_time.as_secs_f64()])
    }

    fn restart(&mut self, daemon: &mut Side, is_crash: bool) -> Result<f64, BenchError> {
        daemon.interrupt(is_crash)?;
        self.append_to_all(1)?;
        let launched_at = now();
        daemon.launch_again(&self.upstream)?;
        self.seconds_until_copied(daemon, launched_at)
    }

    fn append_to_all(&mut self, messages: u32) -> Result<(), BenchError> {
        let mut producer = self.upstream.access();
        self.partitions.iter_mut().try_for_each(|partition| {
            partition.append(&mut producer, &self.payloads.next_record(messages, now()))
        })?;
        producer.flush()
    }

    /// Waits until every partition is copied and the daemon has settled. `launched_at` is in
    /// microseconds since 1970.
    fn seconds_until_copied(&self, daemon: &mut Side, launched_at: u64) -> Result<f64, BenchError> {
        let copy = self.destination.access();
        let mut latest = launched_at;
        for partition in &self.partitions {
            daemon.until(self.waiter, LAST_MESSAGES, || {
                let copied_at = partition.last_copied_at(&copy)?;
                latest = latest.max(copied_at.unwrap_or(0));
                Ok(copied_at.is_some())
            })?;
        }
        daemon.rest(self.waiter, SETTLE)?;
        Ok((latest - launched_at) as f64 / 1e6)
    }
}
