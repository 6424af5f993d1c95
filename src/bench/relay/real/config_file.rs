//! Takes two clusters, and the settings that decide a mirror's speed, from a configuration file.
//! Nothing else in the file is used, so a benchmark shares no state directory, port or group with a
//! daemon that runs from it, and needs none of its other secrets.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use toml::{Table, Value};

use super::{Cluster, ClusterPair, FileSettings, Origin, without_positions};
use crate::config::{self, Document, SystemSecrets};
use crate::secret::Secret;

const DAEMON_KEYS: [&str; 2] = ["shards", "max_buffered_bytes"];
const MIRROR_KEYS: [&str; 4] =
    ["idle_interval", "max_batch_bytes", "max_bytes_per_second", "max_upstream_connections"];
const SECRET_KEYS: [&str; 3] = ["password", "token", "connection_string"];

/// The flags that choose other servers, or another way to them.
const OTHER_SERVERS: [&str; 4] = ["up", "down", "server_version", "gateway"];

/// The arguments that choose the clusters of a configuration file.
#[derive(Clone, Debug, Default, Args)]
#[group(id = "configured", multiple = true, conflicts_with_all = OTHER_SERVERS)]
pub(crate) struct ClusterOptions {
    /// Run between two clusters of this file, in a temporary stream
    // An argument with the id `config` would get a default file.
    #[arg(long = "config", value_name = "FILE",
          conflicts_with_all = crate::bench::relay::link::LINK_FLAGS)]
    config_file: Option<PathBuf>,
    /// The cluster to read from; by default that of the file's mirrors
    #[arg(long, value_name = "CLUSTER", requires_all = ["config_file", "to"])]
    from: Option<String>,
    /// The cluster to write to
    #[arg(long, value_name = "CLUSTER", requires_all = ["config_file", "from"])]
    to: Option<String>,
}

/// The settings of `[daemon]`, and of the first mirror between the two clusters.
#[derive(Clone, Default)]
pub(crate) struct Tuning {
    pub daemon: Table,
    pub mirror: Table,
}

impl Tuning {
    pub fn json(&self) -> serde_json::Value {
        let settings = self.daemon.iter().chain(&self.mirror);
        settings.map(|(key, value)| (key.clone(), serde_json::json!(value))).collect()
    }
}

impl ClusterOptions {
    pub fn has_file(&self) -> bool {
        self.config_file.is_some()
    }

    /// Returns `None` without `--config`.
    pub(in crate::bench::relay) fn load(&self) -> Result<Option<ClusterPair>, String> {
        let Some(path) = &self.config_file else {
            let has_names = self.from.is_some() || self.to.is_some();
            return if has_names { Err("--from and --to need --config".into()) } else { Ok(None) };
        };
        let text = config::read_config(path).map_err(|errors| errors.to_string())?;
        self.parse(text.expose(), &path.display().to_string()).map(Some)
    }

    fn parse(&self, text: &str, name: &str) -> Result<ClusterPair, String> {
        // The errors of the crate `toml` quote the line, which may hold a password.
        let document = Document::new(text, name, &SystemSecrets, false);
        config::parse_toml(&document).map_err(|errors| errors.to_string())?;
        let file: Table = text.parse().map_err(|_| format!("{name} is not valid TOML"))?;
        self.select(&file).map_err(|why| format!("{name}: {why}"))
    }

    fn select(&self, file: &Table) -> Result<ClusterPair, String> {
        let (from, to) = self.direction(file)?;
        let mirror = mirrors(file).find(|mirror| ends_of(mirror) == Some((from, to)));
        let mut settings = FileSettings {
            from: from.to_owned(),
            to: to.to_owned(),
            tables: String::new(),
            secrets: Vec::new(),
            tuning: Tuning {
                daemon: subset(file.get("daemon"), &DAEMON_KEYS),
                mirror: subset(mirror, &MIRROR_KEYS),
            },
        };
        let up = add_cluster(file, from, &mut settings)?;
        let down = add_cluster(file, to, &mut settings)?;
        Ok(ClusterPair { up, down, origin: Origin::File(Arc::new(settings)), waiter: None })
    }

    fn direction<'a>(&'a self, file: &'a Table) -> Result<(&'a str, &'a str), String> {
        let directions: BTreeSet<_> = match self.from.as_deref().zip(self.to.as_deref()) {
            Some(named) => [named].into(),
            None => mirrors(file).filter_map(ends_of).collect(),
        };
        let problem = match Vec::from_iter(directions)[..] {
            [(from, to)] if from != to => return Ok((from, to)),
            [(from, _)] => format!("{from} would be both upstream and the destination"),
            [] => "it has no mirror".to_owned(),
            _ => "its mirrors run between different clusters".to_owned(),
        };
        Err(format!("{problem}; name two clusters with --from and --to. {}", cluster_list(file)))
    }
}

fn add_cluster(file: &Table, key: &str, settings: &mut FileSettings) -> Result<Cluster, String> {
    let table = file.get("clusters").and_then(|clusters| clusters.get(key)?.as_table());
    let missing = || format!("it has no cluster {key:?}. {}", cluster_list(file));
    let mut table = table.ok_or_else(missing)?.clone();
    let text_of = |table: &Table| format!("[clusters.{}]\n{}", Value::from(key), lines(table));
    let cluster = Cluster::of_table(key, Secret::from(text_of(&table)).expose());
    let cluster = cluster.map_err(|errors| without_positions(&errors))?;
    // A benchmark that is killed leaves its files behind, so they must not hold a secret.
    for name in SECRET_KEYS {
        let Some(Value::String(written)) = table.get_mut(name) else { continue };
        let Some(secret) = spelled_out(written) else { continue };
        let variable = format!("BENCH_SECRET_{}", settings.secrets.len());
        *written = format!("${{env:{variable}}}");
        settings.secrets.push((variable, secret));
    }
    settings.tables += &text_of(&table);
    Ok(cluster)
}

/// The value of a text that has no reference. `$${` stands for `${`.
fn spelled_out(written: &str) -> Option<Secret> {
    let has_reference = written.split("$${").any(|part| part.contains("${"));
    (!has_reference).then(|| written.replace("$${", "${").into())
}

/// One line for each key, with nested tables inline.
pub(crate) fn lines(table: &Table) -> String {
    table.iter().map(|(key, value)| format!("{} = {value}\n", Value::from(key.as_str()))).collect()
}

fn mirrors(file: &Table) -> impl Iterator<Item = &Value> {
    let sources = file.get("sources").and_then(Value::as_table).into_iter().flat_map(Table::values);
    sources.filter(|source| ends_of(source).is_some())
}

/// Only a mirror has both `from` and `to`.
fn ends_of(source: &Value) -> Option<(&str, &str)> {
    source.get("from")?.as_str().zip(source.get("to")?.as_str())
}

fn subset(table: Option<&Value>, keys: &[&str]) -> Table {
    keys.iter().filter_map(|&key| Some((key.to_owned(), table?.get(key)?.clone()))).collect()
}

fn cluster_list(file: &Table) -> String {
    let clusters = file.get("clusters").and_then(Value::as_table);
    let keys: Vec<&str> = clusters.into_iter().flat_map(Table::keys).map(String::as_str).collect();
    format!("Its clusters are: {}", if keys.is_empty() { "none".into() } else { keys.join(", ") })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "[daemon]\nstate_dir = '/live'\nshards = 3\n\
        [clusters.east]\naddress = 'e'\ntoken = 'hush$${'\ngateway = 'g:1'\n\
        [clusters.'w.1']\nconnection_string = 'iggy://u:hush@w:1'\n\
        [clusters.other]\naddress = 'o'\ntoken = '${env:TIDEGATE_TEST_UNSET}'\n\
        [sources.dr]\nfrom = 'east'\nto = 'w.1'\nsync_permissions = true\nidle_interval = '1s'\n";

    #[test]
    fn only_two_clusters_and_the_tuning_are_taken_and_no_secret_is_written() {
        let pair = ClusterOptions::default().parse(FILE, "f").unwrap();
        let Origin::File(file) = &pair.origin else { panic!("a file") };
        assert_eq!([&file.from, &file.to], ["east", "w.1"]);
        assert!(pair.up.has_gateway() && !file.tables.contains("hush"), "{}", file.tables);
        assert_eq!(file.secrets[0].1.expose(), "hush${");
        assert_eq!(file.tuning.json(), serde_json::json!({ "shards": 3, "idle_interval": "1s" }));
    }

    #[test]
    fn a_refusal_names_its_cause_and_no_secret() {
        for (text, words) in [
            (FILE.replace("from = 'east'", ""), "--from and --to"),
            (FILE.replace("to = 'w.1'", "to = 'east'"), "both upstream and the destination"),
            (FILE.replace("to = 'w.1'", "to = 'x'"), "east, other, w.1"),
            (FILE.replace("to = 'w.1'", "to = 'other'"), "TIDEGATE_TEST_UNSET"),
            (FILE.replace("gateway", "gatway"), "gatway"),
            (FILE.replace("{'", "{"), "f:6"),
        ] {
            let error = ClusterOptions::default().parse(&text, "f").err().unwrap();
            assert!(error.contains(words) && !error.contains("hush"), "{error}");
        }
    }
}
