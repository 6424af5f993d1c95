//! `tidegate bench relay` measures the throughput and the CPU cost of mirroring. It alternates runs
//! of the daemon with runs of a baseline (the peer), which is either a loop over the official SDK
//! or a program that performs only the I/O.
//!
//! ```text
//! this process      broker, filled once ◀─polls─┐          ┌─sends─▶ broker, new for every run
//! one process per run                           ├ tidegate ┤
//!                   the sides alternate         └ or peer ─┘
//! ```
#![allow(clippy::disallowed_methods)] // reads the clock

mod bottleneck;
mod brokers;
mod certificate;
pub(super) mod coordination;
mod copy;
mod direct_access;
mod figures;
mod gateway;
pub mod idle;
mod link;
pub(super) mod live;
mod matrix;
mod payloads;
mod real;
mod routing;
mod side;
pub mod strain;
mod timeline;

use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ValueEnum};
use serde_json::{Value, json};

use self::bottleneck::BottleneckWatch;
pub(crate) use self::brokers::Brokers;
pub use self::brokers::{Destination, Shape, Upstream};
pub use self::copy::{CopyArgs, run as run_copy};
use self::figures::{RelayFigures, RelayRun, ReportColumn};
use self::gateway::Gateway;
use self::link::{EmulatedLink, LinkOptions, Meter, Path};
use self::payloads::{PayloadOptions, Payloads};
pub(crate) use self::real::take_leftover_flag;
use self::real::{ClusterOptions, ClusterPair, WriteVolume};
use self::routing::RoutingOptions;
pub(crate) use self::side::Overrides;
pub use self::side::{CopierKind, Side};
use self::timeline::AckTimeline;
use super::client::ServerLogin;
use super::error::BenchError;
use super::pace::{self, Pace};
use super::wait::ConditionWaiter;
use crate::bench::{flags, name_of, progress};
use crate::config::budget::{LARGEST_BATCH, SHARD_BUFFERS};
use crate::loopback::ServerVersion;
use crate::ops::text::complain;

/// A result from fewer runs is not reliable enough to quote.
pub const RUNS_WORTH: u32 = 7;
/// The limit of a wait is `WAIT` seconds plus one for every `SLOWEST` messages.
const WAIT: u64 = 120;
const SLOWEST: u64 = 5_000;
/// Default size of a run: this many bytes or messages, whichever is less.
const USUAL_BYTES: u64 = 2_000_000_000;
const USUAL_MESSAGES: u64 = 4_000_000;
/// The same bytes if every message is different, so that all of them are kept in memory.
const USUAL_DIFFERENT_BYTES: u64 = 500_000_000;
/// The usual length of a run across a link, most of which is then at the steady rate.
const LINK_RUN: Duration = Duration::from_secs(20);
/// The longest run with `--route-topics`, whose sides can differ twentyfold in speed.
const ROUTED_RUN: Duration = Duration::from_secs(12);
/// Through a gateway, a link carries up to about this many times as many events.
const GATEWAY_GAIN: f64 = 6.0;
/// A run may take this many times as long as its link needs.
const LINK_PATIENCE: f64 = 5.0;
/// With `--duration` the upstream topic is kept this many bytes ahead.
const AHEAD_BYTES: u64 = 512 << 20;
/// Messages per second during the latency run.
const RATE: u32 = 10_000;
/// The limit on the partitions of all topics together.
const MAX_PARTITIONS: u32 = 16_384;
/// The limit on the messages of a latency run, whose times a built-in broker keeps.
const MAX_TIMED_MESSAGES: u64 = 1 << 20;
/// The waits allow for a link between the user's clusters that carries only this many bytes a
/// second.
const SLOWEST_LINK: u64 = 100_000;

/// Arguments of `tidegate bench relay`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The two sides alternate, and all figures are medians of the runs. docs/reference/bench.md defines
the figures, and has the limits of the flags and the defaults that depend on other flags.")]
pub(crate) struct RelayArgs {
    /// Payload bytes per message
    #[arg(long, value_name = "BYTES", default_value_t = 1_000,
          value_parser = flags::bytes::<u32>(0..=10_000_000))]
    pub size: u32,
    /// Messages per upstream record
    #[arg(long, value_name = "N", default_value_t = 1_000,
          value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub record: u32,
    /// Partitions of the topic
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub partitions: u32,
    /// Shards of the mirror and threads of the peer
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub shards: u16,
    /// Seconds per run, instead of a number of messages
    #[arg(long, value_name = "SECONDS", conflicts_with = "messages",
          value_parser = flags::seconds(1..=3_600))]
    pub duration: Option<u64>,
    /// Messages per run; by default up to 2 GB or 4 million
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub messages: Option<u64>,
    /// Verify the checksum of every message: on or off
    #[arg(long, value_enum, ignore_case = true, default_value_t = Switch::On,
          hide_possible_values = true)]
    pub verify: Switch,
    /// max_batch_bytes of the source; by default it is not set
    #[arg(long, value_name = "BYTES", default_value_t = 8 << 20, hide_default_value = true,
          value_parser = flags::bytes::<u64>(4_096..=60 << 20))]
    pub max_batch_bytes: u64,
    /// A real server to read from: `[user:password@]host:port`
    #[arg(long, value_name = "SERVER", requires = "down")]
    pub up: Option<ServerLogin>,
    /// A real server to write to
    #[arg(long, value_name = "SERVER", requires = "up")]
    pub down: Option<ServerLogin>,
    /// Delay each reply of the built-in brokers; --link-round-trip emulates a real distance
    #[arg(long, value_name = "MS", default_value_t = 0, conflicts_with = "up",
          value_parser = flags::millis(0..=10_000))]
    pub round_trip: u64,
    /// sdk (the official client in a loop), copy (a mirror's polls and sends without reading the
    /// records) or none
    #[arg(long, value_enum, ignore_case = true, default_value_t = Peer::Copy,
          hide_possible_values = true)]
    pub peer: Peer,
    /// Runs of each side
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Length of the latency run; 0 skips it
    #[arg(long, value_name = "SECONDS", default_value_t = 5,
          value_parser = flags::seconds(0..=90))]
    pub latency: u64,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub clusters: ClusterOptions,
    /// Spread the messages over this many topics
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4_000))]
    pub topics: Option<u32>,
    /// Messages a second for writing a real server's backlog, or else for the latency run. The
    /// mirror is not limited
    #[arg(long, value_name = "N", conflicts_with = "duration",
          value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub rate: Option<u32>,
    #[command(flatten)]
    pub brokers: Brokers,
    /// Compare with tidegate on built-in brokers of 0.9 or 0.10
    #[arg(long, value_name = "VERSION", value_enum, hide_possible_values = true,
          conflicts_with_all = ["peer", "up", "config_file"])]
    pub baseline_version: Option<ServerVersion>,
    /// Encrypt every connection
    #[arg(long, conflicts_with = "config_file")]
    pub tls: bool,
    #[command(flatten)]
    pub link: LinkOptions,
    #[command(flatten)]
    pub payloads: PayloadOptions,
    #[command(flatten)]
    pub routing: RoutingOptions,
    /// Send the traffic through a gateway beside the far server
    #[arg(long, requires = "link_round_trip",
          conflicts_with_all = ["tls", "matrix", "baseline_version", "round_trip"])]
    pub gateway: bool,
    /// Compare default settings with both peers in a table, which takes minutes: all (without a
    /// value), local, distant or essential
    #[arg(long, value_name = "ROWS", value_enum, ignore_case = true, num_args = 0..=1,
          hide_possible_values = true,
          default_missing_value = "all", group = "linked", conflicts_with_all = [
        "size", "record", "partitions", "shards", "duration", "verify", "max_batch_bytes",
        "round_trip", "peer", "latency", "server_version", "baseline_version", "tls",
        "link_round_trip", "link_loss", "link_far", "link_rate", "link_jitter", "link_queue",
        "link_downloads", "config_file", "topics", "rate",
    ])]
    pub matrix: Option<matrix::MatrixRows>,
    /// The command line has no `--shards`.
    #[arg(skip)]
    pub omits_shards: bool,
    /// The command line has no `--max-batch-bytes`.
    #[arg(skip)]
    pub omits_batch_bytes: bool,
    /// The command line has no `--peer`.
    #[arg(skip)]
    pub omits_peer: bool,
}

/// One side of the comparison.
#[derive(Clone, Copy)]
struct Copier {
    who: CopierKind,
    column: ReportColumn,
    brokers: Brokers,
}

impl RelayArgs {
    /// Notes which flags with a default were left out of the command line.
    pub fn with_omissions(self, matches: &ArgMatches) -> RelayArgs {
        let omits = |id| matches.value_source(id) != Some(ValueSource::CommandLine);
        RelayArgs {
            omits_shards: omits("shards"),
            omits_batch_bytes: omits("max_batch_bytes"),
            omits_peer: omits("peer"),
            ..self
        }
    }

    /// The keys that the command line sets. Without --config, several partitions get a stated
    /// number of shards, so that the peer has as many threads.
    fn overrides(&self, setting: &Setting) -> Overrides {
        let is_wide = setting.shape.partitions > 1 || self.topics > Some(1);
        let shards = (!self.omits_shards || (is_wide && !self.clusters.has_file()))
            .then_some(setting.shards);
        let sizes =
            if self.omits_batch_bytes { Overrides::default() } else { Overrides::all(setting) };
        Overrides { shards, route_topics: self.routing.route_topics, ..sizes }
    }

    /// Says which limit the arguments exceed together.
    fn check(&self) -> Result<(), String> {
        let partitions = self.topics.unwrap_or(1) * self.partitions;
        let is_configured = self.clusters.has_file();
        let timed = u64::from(self.rate.unwrap_or(0)) * (self.latency + 1);
        let has_latency_run = self.latency > 0 && !is_configured && self.up.is_none();
        if partitions > MAX_PARTITIONS {
            Err(too_many_partitions(partitions))
        } else if is_configured && self.duration.is_some() {
            Err("--duration would write to your clusters without a limit; use --messages".into())
        } else if is_configured && self.round_trip > 0 {
            Err("--round-trip delays the built-in brokers; leave it out with --config".into())
        } else if has_latency_run && timed > MAX_TIMED_MESSAGES {
            Err(format!(
                "the latency run would have {timed} messages, expected at most \
                 {MAX_TIMED_MESSAGES}; lower --rate or --latency"
            ))
        } else {
            Ok(())
        }
    }

    /// The other side, or why these arguments do not go together.
    fn peer(&self) -> Result<Option<Copier>, String> {
        let peer = |who, brokers| Ok(Some(Copier { who, column: ReportColumn::Peer, brokers }));
        let version = self.brokers.server_version;
        let is_newer = version != ServerVersion::V0_9;
        if let Some(server_version) = self.baseline_version {
            return peer(CopierKind::Ours, Brokers { server_version });
        }
        let is_own_peer = self.gateway || self.routing.route_topics.is_some();
        let instead = "--baseline-version 0.9 compares with tidegate on 0.9";
        match self.peer {
            _ if is_newer && self.up.is_some() => Err(format!(
                "--server-version {version} is for the built-in brokers; --up and --down expect \
                 servers of release 0.9"
            )),
            _ if is_own_peer && self.omits_peer => peer(CopierKind::Ours, self.brokers),
            Peer::None => Ok(None),
            _ if self.clusters.has_file() || self.topics > Some(1) => match self.omits_peer {
                true => Ok(None),
                false => Err("the peers take neither --config nor --topics; omit --peer".into()),
            },
            // This peer is the default, so its absence is no error.
            Peer::Copy if is_newer => {
                progress(self.json, format!("skipped: the peer copy speaks only 0.9; {instead}"));
                Ok(None)
            }
            Peer::Sdk if is_newer => {
                Err(format!("the peer sdk speaks only 0.9, not {version}; {instead}"))
            }
            Peer::Copy => peer(CopierKind::Copy, self.brokers),
            Peer::Sdk => peer(CopierKind::Sdk, self.brokers),
        }
    }
}

impl Copier {
    fn name(self) -> &'static str {
        match (self.who, self.column) {
            (CopierKind::Ours, ReportColumn::Peer) => "baseline",
            (who, _) => who.name(),
        }
    }
}

/// `--verify`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// Verify checksums, which is the daemon's default
    On,
    /// Check only the framing
    Off,
}

/// `--peer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Peer {
    /// The official SDK, polling, sending and saving in a loop
    Sdk,
    /// The same polls and sends without reading the records, as an upper bound
    Copy,
    /// No peer
    None,
}

/// The settings of a copier.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The topic.
    pub shape: Shape,
    /// The number of shards.
    pub shards: u16,
    /// Whether every message's checksum is verified.
    pub verify: bool,
    /// The size limit of a poll.
    pub max_batch_bytes: u64,
    /// `state_interval`, if it differs from the default.
    pub state_interval: Option<Duration>,
    /// Delay added to each sync of the state directory.
    pub sync: Option<Duration>,
}

impl Setting {
    /// One partition of small messages, with the daemon's defaults.
    pub fn usual() -> Setting {
        let shape = Shape { size: 100, record: 1, partitions: 1 };
        Setting {
            shape,
            shards: 1,
            verify: true,
            max_batch_bytes: 8 << 20,
            state_interval: None,
            sync: None,
        }
    }

    /// `max_buffered_bytes`: the default, or more if the partitions need it.
    pub fn buffers(&self) -> u64 {
        let shards = u64::from(self.shards);
        let feeds = u64::from(self.shape.partitions).div_ceil(shards);
        (128 << 20).max(shards * ((8 << 20) + feeds * (256 << 10) + 4 * self.max_batch_bytes))
    }
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &RelayArgs) -> Result<String, BenchError> {
    args.check().map_err(BenchError::Usage)?;
    let configured = args.clusters.load().map_err(BenchError::Usage)?;
    let payloads = args.payloads.load(args.record).map_err(BenchError::Usage)?;
    // A gateway would reduce a repeated record to nothing.
    let may_compress = args.gateway || configured.is_some();
    let payloads = payloads.or_else(|| may_compress.then(|| Payloads::random(args.size)));
    let payloads = args.routing.topic_counts().map(Payloads::routed_events).or(payloads);
    if let Some(rows) = args.matrix {
        let events = payloads.unwrap_or_else(Payloads::events);
        return matrix::perform(args, rows, args.link.link_congestion, &events);
    }
    let peer = args.peer().map_err(BenchError::Usage)?;
    let ours = Copier { who: CopierKind::Ours, column: ReportColumn::Ours, brokers: args.brokers };
    compare(args, &Bench::prepare(args, payloads, configured)?, ours, peer)
}

fn compare(
    args: &RelayArgs,
    bench: &Bench,
    ours: Copier,
    peer: Option<Copier>,
) -> Result<String, BenchError> {
    let size = bench.setting.shape.size;
    let machine = machine(args, bench, ours, peer);
    progress(args.json, super::header(&machine));
    let mut sides: Vec<Copier> = std::iter::once(ours).chain(peer).collect();
    let mut figures = RelayFigures::new(size, peer.map(Copier::name));
    bench.announce(args, sides.len() as u64)?;
    let mut upstream = bench.upstream(ours.brokers)?;
    let other = peer.map(|peer| peer.brokers).filter(|brokers| *brokers != ours.brokers);
    let mut other = other.map(|brokers| bench.upstream(brokers)).transpose()?;
    let overrides = Overrides { route_topics: bench.baseline_topics, ..bench.overrides };
    let baseline = Bench { uses_gateway: false, overrides, ..bench.clone() };
    let mut watch = BottleneckWatch::new(bench.configured.as_ref())?;
    let watched = Bench { tables: watch.admin_table(), ..bench.clone() };
    for turn in 0..args.runs {
        for side in &sides {
            let other = other.as_mut().filter(|other| other.brokers == side.brokers);
            let upstream = other.unwrap_or(&mut upstream);
            let run = match side.column {
                ReportColumn::Ours => watch.during(|| watched.measure(side.who, upstream))?,
                ReportColumn::Peer => baseline.measure(side.who, upstream)?,
            };
            progress(args.json, format!("run {} {}", turn + 1, run.line(side.name(), size)));
            figures.add(side.column, run);
        }
        // The sides take turns at going first.
        sides.reverse();
    }
    drop((upstream, other));
    let mut unmeasured = Vec::new();
    if bench.is_real() {
        unmeasured.push("messages a send, because real servers do not count sends".to_owned());
    }
    if let Some(obstacle) = bench.latency_obstacle().filter(|_| args.latency > 0) {
        unmeasured.push(format!("latency, because {obstacle}; `bench live` measures the lag"));
    } else if args.latency > 0 {
        let rate = bench.rate.unwrap_or(RATE);
        progress(args.json, format!("{rate} messages a second for {} s each", args.latency));
        for side in std::iter::once(ours).chain(peer.filter(|peer| peer.who != CopierKind::Copy)) {
            figures.latencies(side.column, bench.latencies(side, args.latency)?);
        }
    }
    if !args.json {
        let notes = unmeasured_lines(&unmeasured);
        return Ok(format!("{}\n{notes}{}", figures.text(), watch.text(Some("--messages"))));
    }
    let mut report = figures.json(&machine);
    if !unmeasured.is_empty() {
        report["not_measured"] = unmeasured.into();
    }
    if bench.is_real() || !watch.json().is_null() {
        report["bottleneck"] = watch.json();
    }
    if bench.is_real() {
        report["mirror_errors"] = watch.errors().into();
    }
    Ok(report.to_string())
}

/// A line for each figure that a report lacks.
fn unmeasured_lines(figures: &[String]) -> String {
    figures.iter().map(|figure| format!("not measured: {figure}\n")).collect()
}

fn too_many_partitions(partitions: u32) -> String {
    format!(
        "the topics have {partitions} partitions, expected at most {MAX_PARTITIONS}; lower \
         --topics or --partitions"
    )
}

/// The time that a wait gets in addition, because the rate of the user's own link is not known.
fn own_link_allowance(configured: Option<&ClusterPair>, bytes: u64) -> Duration {
    Duration::from_secs(configured.map_or(0, |_| bytes / SLOWEST_LINK))
}

/// The limit of a wait for this many messages.
fn wait_limit(messages: u64) -> Duration {
    Duration::from_secs(WAIT + messages / SLOWEST)
}

/// The time that a wait gets in addition, because the messages cross a link with a rate, which
/// they share with its downloads.
fn link_allowance(path: Option<Path>, messages: u64, size: u32) -> Duration {
    let bytes = messages as f64 * f64::from(size + payloads::MESSAGE_HEADER);
    let seconds = path.and_then(Path::payload_rate).map_or(0.0, |rate| bytes / rate);
    let seconds = seconds * path.map_or(1.0, |path| f64::from(1 + path.downloads));
    Duration::from_secs((seconds * LINK_PATIENCE).min(u32::MAX.into()) as u64)
}

/// The settings shared by all runs.
#[derive(Clone)]
struct Bench {
    setting: Setting,
    overrides: Overrides,
    real: Option<(ServerLogin, ServerLogin)>,
    /// The clusters of `--config`.
    configured: Option<ClusterPair>,
    topics: u32,
    /// The number of topics that the peer routes to, if it routes.
    baseline_topics: Option<u32>,
    /// The messages a second of `--rate`.
    rate: Option<u32>,
    round_trip: Duration,
    link: Option<Arc<EmulatedLink>>,
    /// `None` if every record is the same.
    payloads: Option<Payloads>,
    /// The daemon reaches the far server of the link through a gateway.
    uses_gateway: bool,
    tls: bool,
    messages: u64,
    duration: Option<Duration>,
    /// A run that has not copied all messages when it has been timed for this long ends there.
    cut_off: Option<Duration>,
    /// Further tables for the daemon's configuration.
    tables: String,
    waiter: ConditionWaiter,
}

impl Bench {
    /// Runs between two built-in brokers, which the copier reaches directly.
    fn new(setting: Setting, messages: u64, waiter: &ConditionWaiter) -> Bench {
        Bench {
            setting,
            overrides: Overrides::default(),
            real: None,
            configured: None,
            topics: 1,
            baseline_topics: None,
            rate: None,
            round_trip: Duration::ZERO,
            link: None,
            payloads: None,
            uses_gateway: false,
            tls: false,
            messages,
            duration: None,
            cut_off: None,
            tables: String::new(),
            waiter: waiter.clone(),
        }
    }

    fn prepare(
        args: &RelayArgs,
        payloads: Option<Payloads>,
        configured: Option<ClusterPair>,
    ) -> Result<Bench, BenchError> {
        let tls = args.tls;
        let open = |path| EmulatedLink::open(path, args.link.link_congestion).map(Arc::new);
        let size = payloads.as_ref().map_or(args.size, |payloads| payloads.mean_size);
        let shape = Shape { size, record: args.record, partitions: args.partitions };
        let stored_size = (shape.record_bytes() / u64::from(args.record)).max(1);
        let usual_bytes = if payloads.is_some() { USUAL_DIFFERENT_BYTES } else { USUAL_BYTES };
        let usual = (usual_bytes / u64::from(size.max(1))).min(USUAL_MESSAGES);
        let path = args.link.path();
        let seconds = LINK_RUN.as_secs_f64() * if args.gateway { GATEWAY_GAIN } else { 1.0 };
        let carried = |rate: f64| ((rate * seconds) as u64 / stored_size).clamp(1, usual);
        let topics = args.topics.unwrap_or(1);
        let messages = match (args.duration, args.messages) {
            (Some(_), _) => AHEAD_BYTES / stored_size,
            (None, Some(messages)) => messages,
            (None, None) if configured.is_some() => in_whole_records(usual, args.record, topics)?,
            (None, None) => path.and_then(Path::payload_rate).map_or(usual, carried),
        };
        let limit = wait_limit(messages)
            + own_link_allowance(configured.as_ref(), messages.saturating_mul(stored_size))
            + match args.duration {
                Some(seconds) => Duration::from_secs(seconds),
                None => link_allowance(path, messages.max(args.record.into()), size),
            };
        let real = |server: &Option<ServerLogin>| {
            let server = server.clone()?;
            Some(ServerLogin { tls: server.tls.or(tls.then(Default::default)), ..server })
        };
        let setting = Setting {
            shape,
            shards: args.shards,
            verify: args.verify == Switch::On,
            max_batch_bytes: args.max_batch_bytes,
            ..Setting::usual()
        };
        let has_unknown_rate = args.gateway || configured.is_some();
        let cut_off = match args.routing.route_topics {
            Some(_) => Some(ROUTED_RUN),
            None => (has_unknown_rate && args.messages.is_none()).then_some(LINK_RUN),
        };
        Ok(Bench {
            overrides: args.overrides(&setting),
            real: real(&args.up).zip(real(&args.down)),
            tls,
            round_trip: Duration::from_millis(args.round_trip),
            link: path.map(open).transpose()?,
            payloads,
            uses_gateway: args.gateway,
            cut_off,
            configured,
            topics,
            baseline_topics: args.routing.baseline_topics,
            rate: args.rate,
            duration: args.duration.map(Duration::from_secs),
            ..Bench::new(setting, messages, &ConditionWaiter::for_bench(limit)?)
        })
    }

    fn is_real(&self) -> bool {
        self.real.is_some() || self.configured.is_some()
    }

    fn clusters(&self) -> Result<Option<ClusterPair>, BenchError> {
        ClusterPair::choose(self.configured.as_ref(), self.real.clone(), &self.waiter)
    }

    fn messages_per_topic(&self) -> u64 {
        self.messages.div_ceil(self.topics.into())
    }

    /// Says how much will be written to real servers, by this many copiers.
    fn announce(&self, args: &RelayArgs, copiers: u64) -> Result<(), BenchError> {
        let Some(clusters) = self.clusters()? else { return Ok(()) };
        if self.duration.is_some() {
            complain("with --duration, this writes as much as the servers take");
            return Ok(());
        }
        let shape = &self.setting.shape;
        let records = self.messages_per_topic().div_ceil(shape.record.into());
        let held = records.saturating_mul(shape.record_bytes() * u64::from(self.topics));
        let destination = held.saturating_mul(copiers * u64::from(args.runs));
        clusters.announce(args.json, WriteVolume { upstream: held, destination, held });
        Ok(())
    }

    /// Why there can be no latency run, if so.
    fn latency_obstacle(&self) -> Option<&'static str> {
        if self.is_real() {
            Some("real servers do not record the time of an ack")
        } else if self.link.as_ref().is_some_and(|link| link.path.bits_per_second.is_some()) {
            Some("its steady rate may be more than the link carries")
        } else if self.uses_gateway || self.topics > 1 {
            Some("its run has one topic and no gateway")
        } else if self.overrides.route_topics.is_some() {
            Some("its run has no routing")
        } else {
            None
        }
    }

    fn upstream(&self, brokers: Brokers) -> Result<Upstream, BenchError> {
        let upstream = self.empty_upstream(brokers)?.with_topics(self.topics)?;
        let mut upstream = upstream.with_payloads(self.payloads.clone());
        let pace = self.rate.filter(|_| self.is_real()).map(|rate| (rate, &self.waiter));
        upstream.fill_at(self.messages_per_topic(), pace)?;
        Ok(upstream)
    }

    fn empty_upstream(&self, brokers: Brokers) -> Result<Upstream, BenchError> {
        let shape = self.setting.shape.clone();
        Upstream::open_across(self.link.clone(), brokers, shape, self.clusters()?, self.round_trip)?
            .with_tls(self.tls)
    }

    /// One run, from the start of a process to its end.
    fn measure(&self, who: CopierKind, upstream: &mut Upstream) -> Result<RelayRun, BenchError> {
        let mut destination = match self.overrides.route_topics {
            Some(topics) => upstream.routed_destination(topics)?,
            None => upstream.destination()?,
        };
        let start_gateway = |link| Gateway::start(link, upstream, &destination, &self.waiter);
        let gateway =
            self.link.as_deref().filter(|_| self.uses_gateway).map(start_gateway).transpose()?;
        let route = gateway.as_ref().map(|gateway| gateway.route);
        let sizes = (&self.setting, Overrides { gateway: route, ..self.overrides });
        let meter =
            self.link.as_deref().map(|link| Meter::start(link, &self.waiter)).transpose()?;
        let mut side = Side::start_with_tables(who, upstream, &destination, sizes, &self.tables)?;
        let expected = upstream.messages() * u64::from(self.topics);
        let timeline = self.await_copy(&mut side, upstream, &mut destination)?;
        let peak_memory = side.peak_memory();
        let ended = side.stop()?;
        let link = meter.map(Meter::finish);
        let gateway_cpu = gateway.map(Gateway::stop).transpose()?.map(|ended| ended.cpu);
        let acked = destination.acked()?;
        if self.duration.is_none() && timeline.messages() >= expected {
            let what = format!("messages copied by {}", who.name());
            BenchError::check_count(&what, acked.messages, expected)?;
        }
        let timed = timeline.timed();
        Ok(RelayRun {
            counted: timed.messages,
            elapsed: timed.elapsed,
            phases: timeline.phases(),
            messages: acked.messages,
            sends: acked.sends,
            cpu: ended.cpu + gateway_cpu.unwrap_or_default(),
            peak_memory,
            link,
        })
    }

    /// Waits until the run of a copier that has just been launched is over.
    fn await_copy(
        &self,
        side: &mut Side,
        upstream: &mut Upstream,
        destination: &mut Destination,
    ) -> Result<AckTimeline, BenchError> {
        let launched = Instant::now();
        let topics = u64::from(self.topics);
        let expected = upstream.messages() * topics;
        let mut timeline = AckTimeline::new(self.link.is_some() || self.configured.is_some());
        let listed_topics = self.overrides.route_topics.map_or(topics, u64::from);
        let mut polls = 0_u64;
        side.until(&self.waiter, "the last message at the destination", || {
            polls += 1;
            // A real server lists every topic for this, so many topics are counted less often.
            if !upstream.is_loopback() && !polls.is_multiple_of(10 + listed_topics / 10) {
                return Ok(false);
            }
            let seen = destination.acked()?.messages;
            let elapsed = launched.elapsed();
            timeline.record(seen, elapsed);
            let Some(duration) = self.duration else {
                let is_cut = self.cut_off.is_some_and(|limit| timeline.has_lasted(limit, elapsed));
                return Ok(seen >= expected || is_cut);
            };
            if seen + self.messages / 2 > upstream.messages() * topics {
                upstream.fill(upstream.messages() + self.messages_per_topic().div_ceil(2))?;
            }
            Ok(timeline.has_lasted(duration, elapsed))
        })?;
        timeline.end(launched.elapsed());
        Ok(timeline)
    }

    /// Measures latency at a steady rate.
    fn latencies(&self, side: Copier, seconds: u64) -> Result<pace::Latencies, BenchError> {
        let upstream = self.empty_upstream(side.brokers)?;
        let Shape { size, partitions, .. } = self.setting.shape;
        let pace = Pace { rate: self.rate.unwrap_or(RATE), seconds, size, partitions };
        pace.through(side.who, &upstream, &self.setting, self.overrides, &self.waiter)
    }
}

/// Rounds `messages` down, so that each topic gets the same number of full batches of `record`
/// messages. For example, 500,000 becomes 300,000 for 300 topics and batches of 1,000.
fn in_whole_records(messages: u64, record: u32, topics: u32) -> Result<u64, BenchError> {
    let least = u64::from(record) * u64::from(topics);
    if least > messages {
        let fitting = (messages / u64::from(topics)).max(1);
        return Err(BenchError::Refused(format!(
            "one record of {record} messages in each of {topics} topics exceeds the default \
             backlog of {messages} messages; pass --record {fitting}, or choose the backlog with \
             --messages"
        )));
    }
    Ok(messages - messages % least)
}

fn machine(args: &RelayArgs, bench: &Bench, ours: Copier, peer: Option<Copier>) -> Value {
    let version = |side: Copier| side.brokers.server_version.to_string();
    let default_buffers = SHARD_BUFFERS * u64::from(args.shards);
    let mut machine = super::machine(json!({
        "topics": bench.topics,
        "route_topics": bench.overrides.route_topics,
        "peer_route_topics": bench.baseline_topics,
        "rate": bench.rate,
        "size": bench.setting.shape.size,
        "payloads": bench.payloads.as_ref().map(Payloads::json),
        "record": args.record,
        "partitions": args.partitions,
        "shards": args.shards,
        "messages": args.duration.is_none().then_some(bench.messages),
        "duration_seconds": args.duration,
        "verify": name_of(args.verify),
        "max_batch_bytes": bench.overrides.max_batch_bytes.unwrap_or(LARGEST_BATCH.into()),
        "max_buffered_bytes": bench.overrides.max_buffered_bytes.unwrap_or(default_buffers),
        "left_at_default": bench.overrides.unset(),
        "gateway": bench.uses_gateway,
        "round_trip_ms": args.round_trip,
        "link": bench.link.as_ref().map(|link| &link.conditions),
        "tls": bench.tls || args.up.iter().chain(&args.down).any(|it| it.tls.is_some()),
        "servers": if bench.real.is_some() { "real" } else { "loopback" },
        "server_version": version(ours),
        "peer": peer.map_or("none", Copier::name),
        "peer_server_version": peer.map(version),
        "latency_seconds": args.latency,
    }));
    if let Some(clusters) = &bench.configured {
        clusters.describe(&mut machine);
        // Unless a flag sets these, the file or the daemon's default decides.
        for key in bench.overrides.unset() {
            machine[key] = machine["settings_of_file"][key].clone();
        }
        let mut unset = bench.overrides.unset();
        unset.retain(|key| machine[*key].is_null());
        machine["left_at_default"] = unset.into();
    }
    machine
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn whole_records_never_exceed_the_default_backlog() {
        assert_eq!(in_whole_records(500_000, 1000, 300).unwrap(), 300_000);
        let refusal = in_whole_records(500_000, 1000, 4000).unwrap_err().to_string();
        assert!(refusal.contains("pass --record 125,"), "{refusal}");
    }

    fn parse(flags: &str) -> Result<ArgMatches, clap::Error> {
        let command = RelayArgs::augment_args(clap::Command::new("r"));
        command.try_get_matches_from(format!("r {flags}").split_whitespace())
    }

    fn overrides(flags: &str) -> Overrides {
        let matches = parse(flags).unwrap();
        let args = RelayArgs::from_arg_matches(&matches).unwrap();
        let Shape { size, record, .. } = Setting::usual().shape;
        let setting = Setting {
            shape: Shape { size, record, partitions: args.partitions },
            shards: args.shards,
            max_batch_bytes: args.max_batch_bytes,
            ..Setting::usual()
        };
        args.with_omissions(&matches).overrides(&setting)
    }

    #[test]
    fn a_key_is_set_only_if_its_flag_is_given() {
        assert_eq!(overrides(""), Overrides::default());
        assert_eq!(overrides("--shards 1").shards, Some(1));
        assert_eq!(overrides("--partitions 8").shards, Some(1), "as many threads as the peer");
        let stated = overrides("--max-batch-bytes 8MiB");
        assert_eq!((stated.max_batch_bytes, stated.unset()), (Some(8 << 20), vec!["shards"]));
    }

    #[test]
    fn the_matrix_refuses_the_flags_that_its_rows_decide() {
        parse("--matrix --runs 1 --messages 10 --json --up h:1 --down h:2").unwrap();
        let flags = "size 100,record 1,partitions 2,shards 1,duration 1,verify on,round-trip 1,tls,\
            max-batch-bytes 8MiB,peer sdk,latency 1,server-version 0.10,baseline-version 0.9,\
            link-round-trip 1,link-loss 1,link-far down,link-rate 1,events,gateway,\
            link-jitter 1,link-queue 1,link-downloads 1";
        for flag in flags.split(',') {
            let error = parse(&format!("--matrix --{flag}")).unwrap_err();
            assert_eq!(error.kind(), clap::error::ErrorKind::ArgumentConflict, "{flag}");
        }
    }

    #[test]
    fn the_flags_of_a_link_need_a_link() {
        parse("--matrix distant --link-congestion bbr").unwrap();
        parse("--link-round-trip 80ms --link-loss 0.01% --link-far down --up h --down h").unwrap();
        let alone = "gateway,link-rate 1,link-loss 1,link-far down,link-congestion bbr,\
            link-jitter 1,link-queue 1,link-downloads 1";
        let beside = "round-trip 1,link-loss NaN,link-loss 11,link-loss=-1,link-queue 1,\
            link-downloads 1";
        for (link, flags) in
            [("", alone), ("--round-trip 1", alone), ("--link-round-trip 1", beside)]
        {
            for flag in flags.split(',') {
                assert!(parse(&format!("{link} --{flag}")).is_err(), "{link} --{flag}");
            }
        }
    }

    #[test]
    fn a_bad_value_of_a_link_is_shown_with_its_range_and_a_remedy() {
        for (flag, values, range, remedy) in [
            ("jitter", ["-1", "1001", "much"], "expected 0 to 1000 ms", "omit the flag"),
            ("queue", ["-1", "0", "2s"], "expected 1 to 1000 ms", "omit the flag"),
            ("downloads", ["-1", "17", "1.5"], "expected 0 to 16", "write a whole number"),
        ] {
            for value in values {
                let flags = format!("--link-round-trip 60 --link-rate 50 --link-{flag} {value}");
                let error = parse(&flags).unwrap_err().to_string();
                let parts = [&format!("'{value}'"), range, remedy];
                assert!(parts.iter().all(|part| error.contains(part)), "{error}");
            }
        }
    }

    #[test]
    fn both_sizing_flags_together_set_every_key() {
        let stated = overrides("--shards 1 --max-batch-bytes 8MiB");
        assert_eq!(stated, Overrides::all(&Setting::usual()));
    }
}
