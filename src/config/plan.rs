//! The types of a validated configuration, which the code calls the *plan*. They hold plain values
//! with every default filled in. The neighbouring files do all parsing and validation, so code that
//! uses a plan needs no further checks.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::access::AccessPlan;
use super::admin::{AdminToken, Listen};
use super::capture_plan::CaptureSettings;
use super::clusters::Settle;
use super::error::{ConfigError, ConfigErrors};
use super::idle_pace::IdlePace;
use super::iggy_connectors::{self, RefusedSource};
use super::routed::RoutedPlan;
use super::selection::Selection;
use crate::batch::{SourceKey, TopicName};
use crate::clear_text::CredentialGuard;
use crate::secret::Secret;
use crate::time::Timestamp;

/// The complete configuration of a daemon.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    /// The absolute path of the file, if the configuration was read from one.
    pub file: Option<PathBuf>,
    /// The systemd service that runs this process, if there is one.
    pub service: Option<super::service::Service>,
    pub daemon: DaemonPlan,
    /// `max_buffered_bytes` is `"auto"`, so `control::sizing` replaces the value in `daemon`.
    pub has_auto_buffers: bool,
    /// `None` if there is no admin interface.
    pub admin: Option<AdminPlan>,
    /// `None` unless the admin interface also answers as Iggy's connectors runtime.
    pub iggy_api: Option<super::IggyApi>,
    /// `None` for a daemon that runs alone.
    pub coordination: Option<Arc<super::CoordinationPlan>>,
    pub clusters: BTreeMap<Arc<str>, Arc<ClusterPlan>>,
    /// The sources of `kind = "iggy"`, in key order.
    pub mirrors: Vec<Arc<MirrorPlan>>,
    /// The sources of every other kind, in key order.
    pub routed: Vec<RoutedPlan>,
    /// Settings that are valid but probably not intended.
    pub warnings: Vec<ConfigError>,
    /// The connectors of Iggy's files that are left out. A file of ours is refused as a whole.
    pub refused: Vec<RefusedSource>,
    /// What a reload compares.
    pub settings: super::describe::SettingDigests,
}

impl Config {
    /// The `import_state` of each source that has one.
    pub fn imports(&self) -> BTreeMap<SourceKey, &PathBuf> {
        let mirrors = self.mirrors.iter().map(|it| (&it.key, &it.import_state));
        let routed = self.routed.iter().map(|it| (&it.delivery.key, &it.import_state));
        mirrors
            .chain(routed)
            .filter_map(|(key, path)| Some((key.clone(), path.as_ref()?)))
            .collect()
    }

    pub fn admin_tls(&self) -> Option<&super::http::listener::TlsFiles> {
        self.admin.as_ref()?.tls.as_ref()
    }

    /// Whether it comes from the files of Iggy's connectors runtime.
    pub fn is_translated(&self) -> bool {
        self.file.as_deref().and_then(iggy_connectors::unmarked).is_some()
    }

    /// The errors of the refused sources, if there are any.
    pub fn refusals(&self) -> Option<ConfigErrors> {
        let errors: Vec<_> = self.refused.iter().flat_map(|it| it.errors.clone()).collect();
        (!errors.is_empty()).then(|| ConfigErrors::new(errors))
    }

    /// The key and the `on_corrupt_state` of every source.
    pub fn sources(&self) -> impl Iterator<Item = (&SourceKey, OnCorruptState)> {
        let mirrors = self.mirrors.iter().map(|plan| (&plan.key, plan.on_corrupt_state));
        let routed = self.routed.iter().map(|plan| &plan.delivery);
        mirrors.chain(routed.map(|plan| (&plan.key, plan.on_corrupt_state)))
    }

    /// The routed sources that read a replication slot.
    pub fn captures(&self) -> impl Iterator<Item = &Arc<CaptureSettings>> {
        self.routed.iter().filter_map(RoutedPlan::capture)
    }
}

#[cfg(test)]
impl Config {
    /// A configuration without clusters and sources, for a test that adds plans of its own.
    pub fn empty() -> Config {
        let text = "daemon.state_dir = '/nowhere'\nclusters.c = { address = 'c:1', token = 't' }\n\
                    sources.s = { kind = 'random', to = 'c', stream = 's', topic = 't' }";
        let config = Config::parse(text, "empty.toml", &super::SystemSecrets).unwrap();
        Config { clusters: BTreeMap::new(), routed: Vec::new(), has_auto_buffers: false, ..config }
    }
}

#[cfg(test)]
impl MirrorPlan {
    /// A mirror of `s/t` with the defaults of the configuration file, for tests to change.
    pub(crate) fn example() -> MirrorPlan {
        let text = "daemon.state_dir = '/nowhere'\n\
                    clusters.east = { address = 'east:1', token = 't' }\n\
                    clusters.west = { address = 'west:1', token = 't' }\n\
                    [sources.m]\nkind = 'iggy'\nfrom = 'east'\nto = 'west'\n\
                    include = [{ stream = 's', topic = 't' }]";
        let config = Config::parse(text, "example.toml", &super::SystemSecrets).unwrap();
        MirrorPlan::clone(&config.mirrors[0])
    }
}

/// `[daemon]`.
#[derive(Clone, Debug)]
pub struct DaemonPlan {
    /// Directory of the state files, locked by one daemon.
    pub state_dir: PathBuf,
    /// How many shards.
    pub shards: Shards,
    /// The limit on buffered upstream data in the whole daemon, in bytes. Default 128 MiB.
    pub max_buffered_bytes: u64,
    /// Bound on an orderly stop. Default 30 s.
    pub drain_timeout: Duration,
    /// Allow core dumps, and tracing by the same user. Default false, because the process holds
    /// passwords and rows.
    pub core_dumps: bool,
    /// Text or JSON logs; `None` decides by terminal.
    pub log_format: Option<LogFormat>,
    /// Filter in `tracing` syntax, default `info`.
    pub log_level: String,
}

/// `shards = N | "auto"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shards {
    /// One per CPU of the inherited affinity mask, as far as CPU quota, buffers and sources allow.
    Auto,
    /// This many, at most the CPUs allowed.
    Count(u16),
}

/// Log line format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// `[admin]`.
#[derive(Clone, Debug)]
pub(crate) struct AdminPlan {
    /// The listening address. An address other than loopback requires a token.
    pub listen: Listen,
    /// The token that commands require. Off loopback, reads require it too.
    pub token: Option<AdminToken>,
    /// `None` if it serves plain HTTP.
    pub tls: Option<super::http::listener::TlsFiles>,
    /// The addresses over which it answers requests.
    pub guard: CredentialGuard,
}

/// `[clusters.<key>]`.
#[derive(Clone, Debug)]
pub struct ClusterPlan {
    /// The cluster key.
    pub key: Arc<str>,
    /// `host:port`, tried in order.
    pub addresses: Vec<String>,
    /// How to log in.
    pub credentials: Credentials,
    /// The timeout for connecting and logging in. Default 5 s.
    pub connect_timeout: Duration,
    /// Bound on one request. Default 10 s.
    pub request_timeout: Duration,
    /// How long a request of a lost connection may still be appended.
    pub settle: Settle,
    /// Accept a server other than 0.9.x.
    pub allow_untested_server: bool,
    /// TLS, gateways and the files of the credentials. The default is plain TCP.
    pub access: AccessPlan,
}

/// Login of one cluster. `Debug` never shows the secret.
#[derive(Clone)]
pub enum Credentials {
    /// User and password.
    Password {
        /// User name.
        username: String,
        /// Password.
        password: Secret,
    },
    /// Personal access token.
    Token(Secret),
}

impl Credentials {
    /// Whether both are the same login.
    pub(crate) fn is(&self, other: &Credentials) -> bool {
        self.parts() == other.parts()
    }

    fn parts(&self) -> (Option<&str>, &Secret) {
        match self {
            Credentials::Password { username, password } => (Some(username), password),
            Credentials::Token(token) => (None, token),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Password { username, .. } => {
                write!(f, "password of {username:?} (hidden)")
            }
            Credentials::Token(_) => f.write_str("token (hidden)"),
        }
    }
}

/// `[sources.<key>]` of `kind = "iggy"`.
#[derive(Clone, Debug)]
pub struct MirrorPlan {
    /// The source key: `[a-z0-9_-]`, because it is part of a file name.
    pub key: SourceKey,
    /// Upstream cluster.
    pub from: Arc<ClusterPlan>,
    /// Destination cluster.
    pub to: Arc<ClusterPlan>,
    /// Topics to mirror.
    pub topics: Vec<TopicPlan>,
    /// Where partitions without a saved position start.
    pub initial_offset: InitialOffset,
    /// Partition mapping.
    pub partitions: Partitions,
    /// Create missing destination streams, topics and partitions.
    pub auto_create: bool,
    /// The first delay after a failure, doubled up to `max_retry_interval`. Default 1 s.
    pub retry_interval: Duration,
    /// Longest wait. Default 60 s.
    pub max_retry_interval: Duration,
    /// How long an empty or shortened log is treated as transient. Default 60 s.
    pub reset_grace: Duration,
    /// Least time between two saves. Default 1 s.
    pub state_interval: Duration,
    /// How often the topics are read again for new partitions. Default 5 s.
    pub discovery_interval: Duration,
    /// Pending work that has not moved for this long is `Degraded`. Default 60 s.
    pub degraded_after: Duration,
    /// Consecutive failures before the status is `Degraded`. Default 16.
    pub commit_failure_threshold: u32,
    /// Check every message's checksum on the way. Default true.
    pub verify_checksums: bool,
    /// The size limit of a poll reply, in bytes. Default 8 MiB, at most 60 MiB.
    pub max_batch_bytes: u32,
    /// The policy when retention has removed the next offset.
    pub on_offset_expired: OnOffsetExpired,
    /// The policy when the upstream log was replaced.
    pub on_history_changed: OnHistoryChanged,
    /// The policy when the destination was wiped or replaced.
    pub on_destination_lost: OnDestinationLost,
    /// The policy when the destination has messages and no state is saved.
    pub on_nonempty_destination: OnNonemptyDestination,
    /// The policy when the upstream topic does not exist.
    pub on_missing_upstream: OnMissingUpstream,
    /// The policy for an unreadable state file.
    pub on_corrupt_state: OnCorruptState,
    /// The policy when the destination never accepts a record.
    pub(crate) on_bad_record: OnBadRecord,
    /// The patterns that add further topics. Each topic that they find gets a copy of the plan.
    pub(crate) selection: Arc<Selection>,
    /// If this is false, a copy that keeps its name gets no mark, which would use up a group id.
    pub(crate) mark_copies: bool,
    /// `None` syncs the options of the topics that a pattern adds, and not those of listed ones.
    /// A raised limit is followed in any case.
    pub(crate) sync_topic_options: Option<bool>,
    /// How often the offsets of consumer groups are copied, if they are.
    pub(crate) sync_consumer_offsets: Option<Duration>,
    /// The consumers outside groups whose offsets are copied too.
    pub(crate) standalone_consumers: Arc<[ConsumerId]>,
    pub(crate) sync_permissions: bool,
    /// The limit on the whole source's reads from upstream.
    pub(crate) max_bytes_per_second: Option<u64>,
    pub(crate) max_upstream_connections: MaxConnections,
    pub(crate) idle_pace: IdlePace,
    /// The most topics whose lag the metrics show. `None` shows none.
    pub(crate) topic_lag_metrics: Option<usize>,
    /// `initial_offset` as a time. That field then says `InitialOffset::Earliest`.
    pub(crate) start_time: Option<Timestamp>,
    /// A state file of Iggy's connectors runtime, from which a new source takes its positions.
    pub(crate) import_state: Option<PathBuf>,
}

impl MirrorPlan {
    pub(crate) fn follows_history(&self) -> bool {
        self.on_history_changed == OnHistoryChanged::Follow
    }
}

/// One topic of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicPlan {
    /// The topic to read from.
    pub upstream: TopicName,
    /// The topic to write to.
    pub downstream: TopicName,
}

impl TopicPlan {
    /// Whether both sides have the same name, and so are one topic if both clusters are the same.
    pub fn is_one(&self) -> bool {
        self.upstream == self.downstream
    }
}

/// `initial_offset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitialOffset {
    /// First message the upstream still has.
    Earliest,
    /// Next message after the start.
    Latest,
    /// This offset.
    At(u64),
}

/// `partitions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partitions {
    /// Partition *i* to partition *i*, exactly once.
    Preserve,
    /// The server picks: at least once and unordered.
    Balanced,
}

/// `on_offset_expired`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnOffsetExpired {
    /// Continue at the earliest message, and record a gap.
    EarliestAvailable,
    /// Continue at `initial_offset`, and record a gap.
    InitialOffset,
    /// Stop the feed.
    Fail,
}

/// `on_history_changed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnHistoryChanged {
    /// Stop the feed.
    Fail,
    /// Copy the new history from its first message.
    Restart,
    /// Follow a purge or a recreation, and stop the feed at any change that cannot be followed
    /// safely. A routed mirror does not have this policy.
    Follow,
}

/// `on_destination_lost`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDestinationLost {
    /// Stop the feed.
    Fail,
    /// Create it again and copy everything the upstream still has.
    Refill,
}

/// `on_nonempty_destination`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnNonemptyDestination {
    /// Stop the feed.
    Fail,
    /// Append after the existing messages.
    Append,
}

/// `on_missing_upstream`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMissingUpstream {
    /// Repeat the lookup until the topic exists.
    Wait,
    /// Create it with one partition.
    Create,
    /// Stop the source's topic.
    Fail,
}

/// `on_corrupt_state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnCorruptState {
    /// Source in `Error`, file untouched.
    Fail,
    /// Rename the file and start without a position.
    Reset,
}

/// An entry of `standalone_consumers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerId {
    Name(Arc<str>),
    Number(u32),
}

/// `max_upstream_connections`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MaxConnections(pub usize);

impl Default for MaxConnections {
    fn default() -> MaxConnections {
        MaxConnections(64)
    }
}

/// `on_bad_record`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum OnBadRecord {
    #[default]
    Fail,
    Skip,
    /// A topic of the destination cluster.
    DeadLetter(TopicName),
}
