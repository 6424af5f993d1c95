//! The initial state of a seed: clusters, topics, and the configuration as an operator would write
//! it.

use std::fmt::Write;
use std::sync::Arc;

use crate::batch::TopicName;
use crate::config::budget::{FEED_SHARE, SHARD_RESERVE};
use crate::config::{Config, SecretError, Secrets};
use crate::iggy_wire::Request;
use crate::loopback::ServerVersion;

use crate::sim::REGRESSIONS;
use crate::sim::agenda::EPOCH;
use crate::sim::births;
use crate::sim::cluster::Cluster;
use crate::sim::faults::{GRACE, MOST_PARTITIONS, SETTLE};

/// Number of the cluster that is copied from.
pub const EAST: usize = 0;
/// Number of the one that is written to.
pub const WEST: usize = 1;

/// Of every mirrored topic, on both sides.
pub const STREAM: &str = "shop";
const STANDBY_KEYS: &str = "include = [{ stream = \"*\", topic = \"*\" }]\n";
/// The copy has a stream of its own, because `memory` counts the requests for [`STREAM`] as those
/// of a plain mirror.
const ROUTED_KEYS: &str = "stream_prefix = \"routed-\"\npoll_interval = \"200ms\"\n\
                           routing.topic_defaults = { partitions_count = 1 }\n";
/// The addresses of the nodes, by cluster.
const NODES: [[&str; 5]; 2] = [
    ["10.1.0.1:1", "10.1.0.2:1", "10.1.0.3:1", "10.1.0.4:1", "10.1.0.5:1"],
    ["10.2.0.1:1", "10.2.0.2:1", "10.2.0.3:1", "10.2.0.4:1", "10.2.0.5:1"],
];

/// The nodes of one cluster.
#[derive(Clone, Copy)]
pub struct Layout {
    pub count: usize,
    /// Those that the configuration names.
    named: &'static [usize],
}

impl Layout {
    const SINGLE: Layout = Layout { count: 1, named: &[0] };

    /// Three nodes, all of which the configuration names.
    pub const THREE_NAMED: Layout = Layout { count: 3, named: &[0, 1, 2] };

    fn draw(rng: &mut fastrand::Rng, count: usize) -> Layout {
        let choices: [&[usize]; 4] = match count {
            1 => return Layout::SINGLE,
            3 => [&[0], &[0, 1, 2], &[1, 2], &[2, 0, 1]],
            _ => [&[0], &[3], &[2, 0, 1], &[4, 3, 2, 1, 0]],
        };
        Layout { count, named: choices[rng.usize(0..choices.len())] }
    }
}

/// Whether the mirror of this seed reads ahead.
pub fn is_far(seed: u64) -> bool {
    seed % 23 == 3 && !REGRESSIONS.contains(&seed)
}

/// A topic that is mirrored.
#[derive(Clone, Debug)]
pub struct Topic {
    pub name: TopicName,
    pub partitions: u32,
}

/// What the mirror does when a log is not the one it knew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    Stop,
    GoOn,
    Follow,
}

pub struct Scenario {
    pub topics: Vec<Topic>,
    pub policy: Policy,
    /// Buffers are as small as they may be, and some messages large.
    pub is_tight: bool,
    /// Upstream is far, polls are small and writers are busy, so the mirror reads ahead.
    pub is_far: bool,
    /// The mirror discovers its topics.
    pub has_patterns: bool,
    /// Its patterns match every topic, from its first message.
    pub is_standby: bool,
    is_balanced: bool,
    /// The mirror is a routed one, which writes each topic to a single partition.
    pub is_routed: bool,
    /// The mirror has `initial_offset = "latest"`.
    pub starts_at_latest: bool,
    /// In milliseconds.
    pub reset_grace: u64,
    /// By cluster.
    pub layouts: [Layout; 2],
    pub has_node_faults: bool,
    state_interval: u64,
    /// Routed sources, as their part of the configuration.
    sources: String,
}

struct NoSecrets;

impl Secrets for NoSecrets {
    fn env(&self, _: &str) -> Result<String, SecretError> {
        Err(SecretError::Unset)
    }

    fn file(&self, _: &str) -> Result<String, SecretError> {
        Err(SecretError::Absent)
    }
}

impl Scenario {
    /// `sources`: `[sources.…]` tables of routed sources.
    pub fn new(rng: &mut fastrand::Rng, sources: String) -> Scenario {
        let topic = |number: u32| Topic {
            name: TopicName::new(STREAM, &format!("t{number}")),
            partitions: 1 + number % 2,
        };
        let mut topics: Vec<Topic> = (0..rng.u32(1..3)).map(topic).collect();
        let kind = rng.u8(0..100);
        match kind {
            0 => topics = vec![Topic { partitions: MOST_PARTITIONS, ..topic(0) }],
            // More topics than are looked up individually.
            1..=2 => topics = (0..10).map(|n| Topic { partitions: 1, ..topic(n) }).collect(),
            // More than the reserve compares at once.
            3..=7 => topics[0].partitions = 16,
            _ => {}
        }
        let nodes = [1, 1, 3][rng.usize(0..3)];
        Scenario {
            topics,
            policy: [Policy::Stop, Policy::GoOn][rng.usize(0..2)],
            is_tight: kind == 0,
            is_far: false,
            has_patterns: false,
            is_standby: false,
            is_balanced: false,
            is_routed: false,
            starts_at_latest: false,
            reset_grace: GRACE,
            layouts: [Layout::SINGLE, Layout::draw(rng, nodes)],
            has_node_faults: false,
            state_interval: [0, 50, 500][rng.usize(0..3)],
            sources,
        }
    }

    /// One topic of two partitions, between single servers.
    pub fn plain(policy: Policy, is_balanced: bool, sources: String) -> Scenario {
        Scenario {
            topics: vec![Topic { name: TopicName::new(STREAM, "t0"), partitions: 2 }],
            policy,
            is_tight: false,
            is_far: false,
            has_patterns: false,
            is_standby: false,
            is_balanced,
            is_routed: false,
            starts_at_latest: false,
            reset_grace: GRACE,
            layouts: [Layout::SINGLE; 2],
            has_node_faults: false,
            state_interval: 50,
            sources,
        }
    }

    /// Gives each cluster one, three or five nodes, which fail one by one.
    pub fn draw_nodes(&mut self, seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed.rotate_left(32));
        let pairs = [[3, 1], [3, 1], [5, 1], [3, 3], [3, 5], [5, 3], [5, 5], [1, 3], [1, 5]];
        let counts = pairs[rng.usize(0..pairs.len())];
        self.layouts = counts.map(|count| Layout::draw(&mut rng, count));
        self.has_node_faults = true;
    }

    /// What a shard may buffer where that is little: the shares, and one more for all of them.
    pub fn tight_part(&self, shards: u16, captures: usize) -> Option<u64> {
        let of = |feeds: u64| feeds.div_ceil(u64::from(shards));
        let shares = of(u64::from(MOST_PARTITIONS)) + of(captures as u64) + 1;
        self.is_tight.then_some(SHARD_RESERVE + shares * FEED_SHARE)
    }

    /// The clusters, with the topics upstream.
    pub fn clusters(&self, rng: &mut fastrand::Rng, seed: u64) -> Vec<Cluster> {
        let mut east = Cluster::new("east", &NODES[EAST][..self.layouts[EAST].count]);
        let mut west = Cluster::new("west", &NODES[WEST][..self.layouts[WEST].count]);
        // The two lowest bits choose the releases. The regressions were found on 0.9.
        let bits = if REGRESSIONS.contains(&seed) { 0 } else { seed };
        for (cluster, bit) in [(&mut east, 1), (&mut west, 2)] {
            if bits & bit != 0 {
                cluster.core.set_server_version(ServerVersion::V0_10);
                let behaviour = cluster.core.behaviour();
                behaviour.answer_cancelled = rng.bool();
                // Servers that depart from the defaults, each in one way.
                match rng.u8(0..10) {
                    0 => behaviour.parked = 0,
                    1 | 2 => behaviour.parked_per_session = 1,
                    3 => behaviour.longest_wait = std::time::Duration::from_secs(1),
                    4 => behaviour.omit_empty_sections = false,
                    _ => {}
                }
            }
        }
        east.latency = [0, 1, 1, 30][rng.usize(0..4)];
        east.latency = if self.is_far { 30 } else { east.latency };
        west.latency = [0, 1, 1, 30][rng.usize(0..4)];
        west.routes = rng.bool();
        west.core.nodes().set_routes(west.routes);
        let creations = self.topics.iter().map(|topic| Request::CreateTopic {
            stream: STREAM.into(),
            topic: topic.name.topic.clone(),
            partitions: topic.partitions,
            options: Vec::new(),
        });
        let stream = Request::CreateStream { stream: STREAM.into() };
        east.administer(EPOCH - 1, &[stream].into_iter().chain(creations).collect::<Vec<_>>());
        vec![east, west]
    }

    pub fn plan(&self, policy: Policy) -> Arc<Config> {
        let mut text = "[daemon]\nstate_dir = \"/state\"\n".to_owned();
        for (key, side) in [("east", EAST), ("west", WEST)] {
            let named = self.layouts[side].named.iter();
            let addresses: Vec<&str> = named.map(|node| NODES[side][*node]).collect();
            let keys = "username = \"iggy\"\npassword = \"iggy\"\nrequest_timeout = \"2s\"";
            let _ = writeln!(
                text,
                "[clusters.{key}]\naddresses = {addresses:?}\n{keys}\nsettle = \"{SETTLE}ms\""
            );
        }
        let policies = match policy {
            Policy::Stop => "",
            Policy::Follow => "on_history_changed = \"follow\"\n",
            Policy::GoOn if self.is_routed => "on_history_changed = \"restart\"\n",
            Policy::GoOn => {
                "on_history_changed = \"restart\"\non_destination_lost = \"refill\"\n\
                 on_nonempty_destination = \"append\"\n"
            }
        };
        let _ = write!(
            text,
            "[sources.mirror]\nkind = \"iggy\"\nfrom = \"east\"\nto = \"west\"\n\
             retry_interval = \"50ms\"\nmax_retry_interval = \"1s\"\n\
             reset_grace = \"{}ms\"\ndiscovery_interval = \"2s\"\n{policies}",
            self.reset_grace
        );
        text.extend(self.is_far.then_some("max_batch_bytes = \"4KiB\"\n"));
        if self.is_routed {
            text.push_str(ROUTED_KEYS);
        } else {
            let _ = writeln!(text, "state_interval = \"{}ms\"", self.state_interval);
        }
        text.extend(self.starts_at_latest.then_some("initial_offset = \"latest\"\n"));
        text.extend(self.is_balanced.then_some("partitions = \"balanced\"\n"));
        text.extend(self.has_patterns.then_some(if self.is_standby {
            STANDBY_KEYS
        } else {
            births::KEYS
        }));
        for topic in self.topics.iter().filter(|_| !self.has_patterns) {
            let TopicName { stream, topic } = &topic.name;
            let _ = write!(
                text,
                "[[sources.mirror.include]]\nstream = {stream:?}\ntopic = {topic:?}\n"
            );
        }
        text.push_str(&self.sources);
        let plan = Config::parse(&text, "sim.toml", &NoSecrets);
        Arc::new(plan.unwrap_or_else(|errors| panic!("{errors}\n{text}")))
    }
}
