//! The real clusters of a benchmark, which `--up` and `--down` or a configuration file name. They
//! may be in production, so a benchmark changes nothing on them outside its [`OwnStream`].

mod client;
mod clock;
mod config_file;
mod own_stream;
mod sender;

use std::sync::Arc;

pub(super) use self::client::ClusterClient;
pub(super) use self::clock::ClockSkew;
pub(super) use self::config_file::{ClusterOptions, Tuning, lines};
pub(super) use self::own_stream::OwnStream;
pub(crate) use self::own_stream::take_leftover_flag;
pub(super) use self::sender::RecordSender;
use crate::bench::client::ServerLogin;
use crate::bench::error::BenchError;
use crate::bench::progress;
use crate::bench::wait::ConditionWaiter;
use crate::config::selection::BENCH_STREAM_PREFIX;
use crate::config::{Config, ConfigErrors, SystemSecrets};
use crate::ops::text::complain;
use crate::secret::Secret;

/// The names of clusters that come from no configuration file.
pub(super) const UPSTREAM: &str = "upstream";
pub(super) const DOWNSTREAM: &str = "downstream";

/// How one cluster is reached.
#[derive(Clone)]
pub(super) struct Cluster {
    pub key: String,
    /// A configuration that has only this cluster.
    config: Arc<Config>,
}

/// Upstream and the destination.
#[derive(Clone)]
pub(super) struct ClusterPair {
    pub up: Cluster,
    pub down: Cluster,
    pub origin: Origin,
    /// After a signal to this waiter, the only requests are those that clean up.
    pub waiter: Option<ConditionWaiter>,
}

/// Where the clusters were named.
#[derive(Clone)]
pub(super) enum Origin {
    Flags(Box<[ServerLogin; 2]>),
    File(Arc<FileSettings>),
}

/// What the benchmark's daemon takes over from a configuration file.
pub(super) struct FileSettings {
    pub from: String,
    pub to: String,
    /// The tables of both clusters, in which every secret is a reference.
    pub tables: String,
    /// The environment variables for the secrets that the file spells out.
    pub secrets: Vec<(String, Secret)>,
    pub tuning: Tuning,
}

impl Cluster {
    pub fn of_login(key: &str, login: &ServerLogin) -> Result<Cluster, BenchError> {
        Cluster::read(key, &login.config_table(key), true)
            .map_err(|errors| BenchError::Refused(without_positions(&errors)))
    }

    /// `table` is the text of `[clusters.<key>]`.
    fn of_table(key: &str, table: &str) -> Result<Cluster, ConfigErrors> {
        Cluster::read(key, table, false)
    }

    fn read(key: &str, table: &str, is_from_flags: bool) -> Result<Cluster, ConfigErrors> {
        // A configuration needs a state directory and a source. Neither is used.
        let text = Secret::from(format!(
            "{table}\n[daemon]\nstate_dir = '/unused'\n[sources.unused]\nkind = 'random'\n\
             to = {}\nstream = 's'\ntopic = 't'\n",
            toml::Value::from(key)
        ));
        let document = crate::config::Document::new(text.expose(), "", &SystemSecrets, true);
        let document = if is_from_flags { document.with_risk_flag() } else { document };
        let config = crate::config::read(&document)?;
        Ok(Cluster { key: key.to_owned(), config: Arc::new(config) })
    }

    pub fn has_gateway(&self) -> bool {
        self.config.clusters.values().any(|it| !it.access.gateways.is_empty())
    }

    pub fn has_tls(&self) -> bool {
        self.config.clusters.values().any(|it| it.access.tls.is_some())
    }
}

impl ClusterPair {
    pub fn of_logins((up, down): (ServerLogin, ServerLogin)) -> Result<ClusterPair, BenchError> {
        Ok(ClusterPair {
            up: Cluster::of_login(UPSTREAM, &up)?,
            down: Cluster::of_login(DOWNSTREAM, &down)?,
            origin: Origin::Flags(Box::new([up, down])),
            waiter: None,
        })
    }

    /// The clusters of a file or else those of the flags, if there are any.
    pub fn choose(
        configured: Option<&ClusterPair>,
        logins: Option<(ServerLogin, ServerLogin)>,
        waiter: &ConditionWaiter,
    ) -> Result<Option<ClusterPair>, BenchError> {
        let named = logins.map(ClusterPair::of_logins).transpose()?;
        let chosen = configured.cloned().or(named);
        Ok(chosen.map(|pair| ClusterPair { waiter: Some(waiter.clone()), ..pair }))
    }

    /// Says how much the benchmark will write. Beside a JSON report, this goes to standard error.
    pub fn announce(&self, json: bool, volume: WriteVolume) {
        let megabytes = |bytes: u64| bytes.div_ceil(1_000_000);
        let line = format!(
            "this writes up to about {} MB to {} and {} MB to {}, of which a node holds up to \
             {} MB at a time, in a new stream {BENCH_STREAM_PREFIX}… that is removed afterwards, \
             also after Ctrl-C",
            megabytes(volume.upstream),
            self.up.key,
            megabytes(volume.destination),
            self.down.key,
            megabytes(volume.held),
        );
        if json { complain(&line) } else { progress(json, line) }
    }

    /// The `max_bytes_per_second` of the file's mirror, as it is written.
    pub fn rate_limit(&self) -> Option<&toml::Value> {
        let Origin::File(file) = &self.origin else { return None };
        file.tuning.mirror.get("max_bytes_per_second")
    }

    /// Puts what a configuration file decides into the `machine` object of a report.
    pub fn describe(&self, machine: &mut serde_json::Value) {
        let Origin::File(file) = &self.origin else { return };
        machine["servers"] = "real".into();
        machine["server_version"] = serde_json::Value::Null;
        machine["from"] = file.from.as_str().into();
        machine["to"] = file.to.as_str().into();
        machine["gateway"] = (self.up.has_gateway() || self.down.has_gateway()).into();
        machine["tls"] = (self.up.has_tls() || self.down.has_tls()).into();
        machine["settings_of_file"] = file.tuning.json();
    }
}

/// The stored bytes of all runs together.
#[derive(Clone, Copy)]
pub(super) struct WriteVolume {
    pub upstream: u64,
    pub destination: u64,
    /// The most that either cluster has at one time.
    pub held: u64,
}

/// The findings about a generated text, whose lines would mean nothing to the reader.
fn without_positions(errors: &ConfigErrors) -> String {
    let findings = errors.findings().iter();
    let lines = findings
        .map(|it| format!("{}: {}; expected {}; {}", it.key, it.seen, it.expected, it.advice));
    lines.collect::<Vec<_>>().join("\n")
}
