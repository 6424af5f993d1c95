//! Measures one run of a copier: the settings that all runs share, their limits of time, and the
//! steps from the start of the copier's process to its end.
#![allow(clippy::disallowed_methods)] // reads the clock

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::args::{RelayArgs, Switch};
use super::figures::RelayRun;
use super::gateway::Gateway;
use super::link::{EmulatedLink, Meter, Path};
use super::payloads::{MESSAGE_HEADER, Payloads};
use super::real::{ClusterPair, WriteVolume};
use super::timeline::AckTimeline;
use super::{Brokers, Copier, CopierKind, Destination, Overrides, Shape, Side, Upstream};
use crate::bench::client::ServerLogin;
use crate::bench::error::BenchError;
use crate::bench::pace::{self, Pace};
use crate::bench::wait::ConditionWaiter;
use crate::ops::text::complain;

/// The limit of a wait is `WAIT` seconds plus one for every `SLOWEST` messages.
const WAIT: u64 = 120;
const SLOWEST: u64 = 5_000;
/// Default size of a run: this many bytes or messages, whichever is less.
const USUAL_BYTES: u64 = 2_000_000_000;
const USUAL_MESSAGES: u64 = 4_000_000;
/// The same bytes if every message is different, so that all of them are kept in memory.
const USUAL_DIFFERENT_BYTES: u64 = 500_000_000;
/// The usual length of a run across a link, most of which is then at the steady rate.
pub(super) const LINK_RUN: Duration = Duration::from_secs(20);
/// The longest run with `--route-topics`, whose sides can differ twentyfold in speed.
const ROUTED_RUN: Duration = Duration::from_secs(12);
/// Through a gateway, a link carries up to about this many times as many events.
const GATEWAY_GAIN: f64 = 6.0;
/// A run may take this many times as long as its link needs.
const LINK_PATIENCE: f64 = 5.0;
/// With `--duration` the upstream topic is kept this many bytes ahead.
const AHEAD_BYTES: u64 = 512 << 20;
/// Messages per second during the latency run.
pub(super) const RATE: u32 = 10_000;
/// The waits allow for a link between the user's clusters that carries only this many bytes a
/// second.
const SLOWEST_LINK: u64 = 100_000;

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

/// The time that a wait gets in addition, because the rate of the user's own link is not known.
pub(super) fn own_link_allowance(configured: Option<&ClusterPair>, bytes: u64) -> Duration {
    Duration::from_secs(configured.map_or(0, |_| bytes / SLOWEST_LINK))
}

/// The limit of a wait for this many messages.
pub(super) fn wait_limit(messages: u64) -> Duration {
    Duration::from_secs(WAIT + messages / SLOWEST)
}

/// The time that a wait gets in addition, because the messages cross a link with a rate, which
/// they share with its downloads.
pub(super) fn link_allowance(path: Option<Path>, messages: u64, size: u32) -> Duration {
    let bytes = messages as f64 * f64::from(size + MESSAGE_HEADER);
    let seconds = path.and_then(Path::payload_rate).map_or(0.0, |rate| bytes / rate);
    let seconds = seconds * path.map_or(1.0, |path| f64::from(1 + path.downloads));
    Duration::from_secs((seconds * LINK_PATIENCE).min(u32::MAX.into()) as u64)
}

/// The settings shared by all runs.
#[derive(Clone)]
pub(super) struct Bench {
    pub setting: Setting,
    pub overrides: Overrides,
    pub real: Option<(ServerLogin, ServerLogin)>,
    /// The clusters of `--config`.
    pub configured: Option<ClusterPair>,
    pub topics: u32,
    /// The number of topics that the peer routes to, if it routes.
    pub baseline_topics: Option<u32>,
    /// The messages a second of `--rate`.
    pub rate: Option<u32>,
    pub round_trip: Duration,
    pub link: Option<Arc<EmulatedLink>>,
    /// `None` if every record is the same.
    pub payloads: Option<Payloads>,
    /// The daemon reaches the far server of the link through a gateway.
    pub uses_gateway: bool,
    pub tls: bool,
    pub messages: u64,
    pub duration: Option<Duration>,
    /// A run that has not copied all messages when it has been timed for this long ends there.
    pub cut_off: Option<Duration>,
    /// Further tables for the daemon's configuration.
    pub tables: String,
    pub waiter: ConditionWaiter,
}

impl Bench {
    /// Runs between two built-in brokers, which the copier reaches directly.
    pub fn new(setting: Setting, messages: u64, waiter: &ConditionWaiter) -> Bench {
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

    pub fn prepare(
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
            let server = args.risk.apply(server.as_ref())?;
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

    pub fn is_real(&self) -> bool {
        self.real.is_some() || self.configured.is_some()
    }

    fn clusters(&self) -> Result<Option<ClusterPair>, BenchError> {
        ClusterPair::choose(self.configured.as_ref(), self.real.clone(), &self.waiter)
    }

    fn messages_per_topic(&self) -> u64 {
        self.messages.div_ceil(self.topics.into())
    }

    /// Says how much will be written to real servers, by this many copiers.
    pub fn announce(&self, args: &RelayArgs, copiers: u64) -> Result<(), BenchError> {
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
    pub fn latency_obstacle(&self) -> Option<&'static str> {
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

    pub fn upstream(&self, brokers: Brokers) -> Result<Upstream, BenchError> {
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
    pub fn measure(
        &self,
        who: CopierKind,
        upstream: &mut Upstream,
    ) -> Result<RelayRun, BenchError> {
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
    pub fn latencies(&self, side: Copier, seconds: u64) -> Result<pace::Latencies, BenchError> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_records_never_exceed_the_default_backlog() {
        assert_eq!(in_whole_records(500_000, 1000, 300).unwrap(), 300_000);
        let refusal = in_whole_records(500_000, 1000, 4000).unwrap_err().to_string();
        assert!(refusal.contains("pass --record 125,"), "{refusal}");
    }
}
