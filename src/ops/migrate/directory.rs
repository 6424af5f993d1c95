//! The directory of a migration. Only its owner can enter it.
//!
//! ```text
//! tidegate.toml    an ordinary configuration, with the passwords
//! state/           the daemon's state directory
//! compared.json    how far each partition was compared
//! users            a link to the file of --users
//! daemon.log       the log of all passes
//! ```
//!
//! The flags of the command set a few keys of the configuration. All other keys belong to the
//! operator, who may have to set a policy there.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fmt, io};

use toml::{Table, Value};

use super::MigrationDisplay;
use crate::config::{self, Config, ConfigErrors, MirrorPlan};
use crate::ops::differences::DEFAULT_CONSUMER;
use crate::ops::exit::{CommandError, CommandFailure, Exit};
use crate::ops::statedir;
use crate::secret::Secret;
use crate::state_dir::source_lock::SourceLock;
use crate::state_dir::{self, FileFaults, Pauses};
use crate::status::advice::shell_word;

/// The key of the mirror.
pub(crate) const SOURCE: &str = "migration";

const HEADER: &str = "\
# Written by `tidegate migrate`, which keeps the keys that you add or change.
# This file contains passwords.

";

/// The short intervals let a pass end as soon as its copy is complete.
const FIRST_FILE: &str = r#"
[sources.migration]
kind = "iggy"
from = "old"
to = "new"
include = [{ stream = "*", topic = "*" }]
max_topics = 100000
sync_topic_options = true
sync_permissions = true
state_interval = "200ms"
max_retry_interval = "5s"
"#;

/// The keys that a flag sets, each with that flag.
const FLAGS: [(&str, &str); 5] = [
    ("clusters.old", "--from"),
    ("clusters.new", "--to"),
    ("sources.migration.include", "--include"),
    ("sources.migration.exclude", "--exclude"),
    ("sources.migration.standalone_consumers", "--consumer"),
];

/// How long the daemon of an interrupted pass may take to stop. Its `drain_timeout` is 30 s.
const DRAIN_LIMIT: Duration = Duration::from_secs(35);

/// What the command line says about the configuration. Whatever it leaves out stays as it was.
#[derive(Default)]
pub(crate) struct MigrationSettings {
    pub from: Option<Secret>,
    pub to: Option<Secret>,
    /// The patterns of a stream and of a topic.
    pub include: Vec<(String, String)>,
    pub exclude: Vec<(String, String)>,
    pub consumers: Vec<String>,
    /// The file with the users' passwords.
    pub users: Option<PathBuf>,
    /// The code of a risk that both clusters accept.
    pub accepted_risk: Option<String>,
}

/// A configuration that may not be saved yet.
pub(super) struct ConfigFile {
    pub config: Config,
    /// The file with the users' passwords.
    pub users: Option<PathBuf>,
    /// The options of an earlier run that still apply, as they would be typed.
    pub remembered: Vec<String>,
    /// `None` if the saved file needs no change.
    new_text: Option<Secret>,
}

pub(crate) struct MigrationDir {
    /// An absolute path.
    path: PathBuf,
}

impl MigrationDir {
    pub fn new(path: &Path) -> Result<MigrationDir, CommandFailure> {
        let absolute = std::path::absolute(path).ok().filter(|it| it.to_str().is_some());
        let why = || format!("--dir is {path:?}; expected a path in UTF-8");
        Ok(MigrationDir { path: absolute.ok_or_else(|| (Exit::Usage, why()))? })
    }

    pub fn config_file(&self) -> PathBuf {
        self.path.join("tidegate.toml")
    }

    pub(super) fn compared_file(&self) -> PathBuf {
        self.path.join("compared.json")
    }

    pub(super) fn log_file(&self) -> PathBuf {
        self.path.join("daemon.log")
    }

    fn users_link(&self) -> PathBuf {
        self.path.join("users")
    }

    fn state_dir(&self) -> PathBuf {
        self.path.join("state")
    }

    /// A socket's path is short, so that of a deep directory lies among the temporary files.
    fn admin_socket(&self) -> PathBuf {
        let own = self.path.join("admin.sock");
        if own.as_os_str().len() <= config::LONGEST_SOCKET_PATH {
            return own;
        }
        let hash = twox_hash::XxHash3_64::oneshot(own.as_os_str().as_encoded_bytes());
        PathBuf::from(format!("/tmp/tidegate-migration-{hash:016x}.sock"))
    }

    /// Applies the settings to the saved configuration, or to a new one. It writes nothing.
    pub(super) fn configure(
        &self,
        settings: &MigrationSettings,
    ) -> Result<ConfigFile, CommandError> {
        let path = self.config_file();
        let saved = path.exists().then(|| self.read_saved(settings)).transpose()?;
        let mut table = match &saved {
            Some((table, _)) => table.clone(),
            None if settings.from.is_some() && settings.to.is_some() => first_table()?,
            None => {
                let why = "name both clusters with --from and --to, or with the variables \
                           TIDEGATE_FROM and TIDEGATE_TO";
                return Err((Exit::Usage, format!("{self} has no migration yet; {why}")).into());
            }
        };
        settings.apply(&mut table);
        let literal = |path: PathBuf| literal(&path.to_string_lossy());
        table_at(&mut table, &["daemon"]).insert("state_dir".into(), literal(self.state_dir()));
        let listen = literal(format!("unix:{}", self.admin_socket().display()).into());
        table_at(&mut table, &["admin"]).insert("listen".into(), listen);

        let text = Secret::from(format!("{HEADER}{table}"));
        let config = Config::load_text(&path, text.expose()).map_err(name_the_flags)?;
        if let Some((_, earlier)) = &saved {
            self.require_same_clusters(earlier, &config)?;
        }
        let is_changed = saved.is_none_or(|(saved, _)| saved != table);
        let mut remembered = settings.remembered(&table);
        // The operator may have deleted the passwords once the users were created.
        let earlier_users =
            self.users_link().canonicalize().ok().filter(|_| settings.users.is_none());
        remembered.extend(earlier_users.iter().map(|it| option("users", &it.to_string_lossy())));
        let users = settings.users.clone().or(earlier_users);
        Ok(ConfigFile { config, users, remembered, new_text: is_changed.then_some(text) })
    }

    fn read_saved(&self, settings: &MigrationSettings) -> Result<(Table, Config), CommandError> {
        let path = self.config_file();
        let text = config::read_config(&path).map_err(CommandError::Config)?;
        // The saved file may have the risk that the command line accepts only now.
        let config = match (text.expose().parse::<Table>(), settings.accepted_risk.clone()) {
            (Ok(mut table), accepted_risk @ Some(_)) => {
                MigrationSettings { accepted_risk, ..Default::default() }.apply(&mut table);
                Config::load_text(&path, &table.to_string())
            }
            _ => Config::load(&path),
        };
        let config = config.map_err(CommandError::Config)?;
        mirror(&config)?;
        let changed = |_| (Exit::Usage, format!("{} has just changed; try again", path.display()));
        Ok((text.expose().parse().map_err(changed)?, config))
    }

    /// Fails if positions are saved for other addresses, as after a rehearsal.
    fn require_same_clusters(&self, earlier: &Config, now: &Config) -> Result<(), CommandFailure> {
        let addresses = |it: &MirrorPlan| [&it.from, &it.to].map(|it| it.addresses.join(", "));
        let [from, to] = addresses(mirror(earlier)?);
        let has_begun =
            statedir::read(&self.state_dir()).is_ok_and(|it| it.iter().next().is_some());
        if !has_begun || addresses(mirror(now)?) == [from.as_str(), to.as_str()] {
            return Ok(());
        }
        let file = self.config_file();
        let why = format!(
            "{self} belongs to the migration from {from} to {to}; for other clusters, name another \
             --dir, and if a cluster only has a new address, change it in {}",
            file.display()
        );
        Err((Exit::Usage, why))
    }

    /// Locks the directory, unless it does not exist yet.
    pub(super) fn lock_if_present(
        &self,
        display: &mut dyn MigrationDisplay,
    ) -> Result<Option<SourceLock>, CommandFailure> {
        if !self.config_file().exists() {
            return Ok(None);
        }
        let lock = self.lock()?;
        let started = Instant::now();
        while let Some(pid) = statedir::holder(&self.state_dir()) {
            if started.elapsed() > DRAIN_LIMIT {
                return Err((Exit::State, format!("process {pid} is using {self}; stop it")));
            }
            display.show_step(&format!("waiting for process {pid} to stop copying"));
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(Some(lock))
    }

    fn lock(&self) -> Result<SourceLock, CommandFailure> {
        let lock = SourceLock::take_file(self.path.join("migrate.lock"));
        let why = || format!("another `tidegate migrate` is using {self}; stop it with Ctrl-C");
        lock.map_err(|error| self.failed(error))?.ok_or_else(|| (Exit::State, why()))
    }

    /// Creates and locks the directory if necessary, and writes a changed configuration.
    pub(super) fn save(
        &self,
        file: &ConfigFile,
        lock: Option<SourceLock>,
    ) -> Result<SourceLock, CommandFailure> {
        statedir::create(&self.state_dir()).map_err(|error| (Exit::State, error.to_string()))?;
        let lock = lock.map_or_else(|| self.lock(), Ok)?;
        if let Some(text) = &file.new_text {
            let written = state_dir::replace(&self.config_file(), text.expose().as_bytes());
            written.map_err(|error| self.failed(error))?;
        }
        // A pipe cannot be read again.
        let users = file.users.as_ref().and_then(|it| it.canonicalize().ok());
        let is_link = |path: &Path| path.is_symlink() || !path.exists();
        if let Some(users) = users.filter(|it| it.is_file() && is_link(&self.users_link())) {
            let _ = std::fs::remove_file(self.users_link());
            let linked = std::os::unix::fs::symlink(users, self.users_link());
            linked.map_err(|error| self.failed(error))?;
        }
        Ok(lock)
    }

    pub(super) fn is_cut_over(&self) -> Result<bool, CommandFailure> {
        let is_cut_over =
            Pauses::new(&self.state_dir(), &FileFaults::default()).is_cut_over(SOURCE);
        is_cut_over.map_err(|error| self.failed(error))
    }

    pub(super) fn undo_cutover(&self) -> Result<(), CommandFailure> {
        let undone = Pauses::new(&self.state_dir(), &FileFaults::default()).undo_cutover(SOURCE);
        undone.map_err(|error| self.failed(error))
    }

    /// Ends the pause that an interrupted cutover has left.
    pub(super) fn end_pause(&self) -> Result<(), CommandFailure> {
        let ended =
            Pauses::new(&self.state_dir(), &FileFaults::default()).set_paused(SOURCE, false);
        ended.map_err(|error| self.failed(error))
    }

    pub(super) fn failed(&self, error: io::Error) -> CommandFailure {
        (Exit::State, format!("{self} cannot be used: {error}"))
    }
}

impl fmt::Display for MigrationDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

/// The mirror from the old cluster to the new one, which must be the only source.
pub(super) fn mirror(config: &Config) -> Result<&MirrorPlan, CommandFailure> {
    let file = config.file.as_deref().unwrap_or(Path::new("")).display();
    let why = match &config.mirrors[..] {
        [mirror] if *mirror.key == *SOURCE && config.routed.is_empty() => {
            if *mirror.from.key == *"old" {
                return Ok(mirror);
            }
            "was failed back, so its mirror writes to the old cluster; run it with `tidegate run`"
        }
        _ => "was not written by `tidegate migrate`; name another --dir",
    };
    Err((Exit::Usage, format!("{file} {why}")))
}

fn first_table() -> Result<Table, CommandFailure> {
    let mut table: Table = FIRST_FILE.parse().expect("a constant document");
    let token = config::new_admin_token().map_err(|why| (Exit::Usage, why))?;
    table_at(&mut table, &["admin"]).insert("token".into(), token.into());
    Ok(table)
}

impl MigrationSettings {
    fn apply(&self, root: &mut Table) {
        for (cluster, string) in [("old", &self.from), ("new", &self.to)] {
            if let Some(string) = string {
                let cluster = table_at(root, &["clusters", cluster]);
                let (string, ca_file) = without_ca_file(string.expose());
                cluster.insert("connection_string".into(), literal(string.expose()));
                if let Some(path) = ca_file {
                    let path = literal(&path.to_string_lossy());
                    table_at(cluster, &["tls"]).insert("ca_file".into(), path);
                }
            }
            if let Some(code) = &self.accepted_risk {
                let cluster = table_at(root, &["clusters", cluster]);
                cluster.insert("accept_risks".into(), Value::Array(vec![literal(code)]));
            }
        }
        let source = table_at(root, &["sources", SOURCE]);
        // A mark would take the id of the next consumer group that a client creates upstream.
        source.entry("mark_copies").or_insert(false.into());
        for (key, list) in [("include", &self.include), ("exclude", &self.exclude)] {
            if !list.is_empty() {
                source.insert(key.into(), patterns(list));
            }
        }
        let consumer =
            |name: &String| name.parse::<u32>().map_or_else(|_| literal(name), Value::from);
        if self.consumers.iter().any(String::is_empty) {
            source.remove("standalone_consumers");
        }
        let named = self.consumers.iter().filter(|name| !name.is_empty()).map(consumer);
        for consumer in named.chain([DEFAULT_CONSUMER.into()]) {
            let known = source.entry("standalone_consumers").or_insert(Value::Array(Vec::new()));
            if let Some(known) = known.as_array_mut().filter(|it| !it.contains(&consumer)) {
                known.push(consumer);
            }
        }
    }

    /// The options in the configuration that these settings do not repeat.
    fn remembered(&self, root: &Table) -> Vec<String> {
        let saved = |key: &str| {
            root["sources"][SOURCE].get(key).and_then(Value::as_array).into_iter().flatten()
        };
        let mut options = Vec::new();
        for (key, given) in [("include", &self.include), ("exclude", &self.exclude)] {
            for entry in saved(key).filter(|_| given.is_empty()) {
                let part = |name| entry.get(name).and_then(Value::as_str).unwrap_or("*");
                let pattern = format!("{}/{}", part("stream"), part("topic"));
                options.extend((pattern != "*/*").then(|| option(key, &pattern)));
            }
        }
        for known in saved("standalone_consumers").filter(|it| **it != DEFAULT_CONSUMER.into()) {
            let name = known.as_str().map_or_else(|| known.to_string(), str::to_owned);
            options.extend((!self.consumers.contains(&name)).then(|| option("consumer", &name)));
        }
        options
    }
}

fn option(name: &str, value: &str) -> String {
    format!("--{name} {}", shell_word(value))
}

/// Takes `tls_ca_file` out of a connection string, as an absolute path. Later commands run in other
/// directories, and a string cannot hold every path.
fn without_ca_file(string: &str) -> (Secret, Option<PathBuf>) {
    let split = || {
        let (login, server) = string.rsplit_once('@')?;
        let (address, options) = server.split_once('?')?;
        let mut options = Vec::from_iter(options.split('&'));
        let at = options.iter().position(|it| it.starts_with("tls_ca_file="))?;
        let path = std::path::absolute(options.remove(at).split_once('=')?.1).ok()?;
        Some((format!("{login}@{address}?{}", options.join("&")).into(), Some(path)))
    };
    split().unwrap_or_else(|| (string.into(), None))
}

/// An empty pattern selects nothing, so it serves to empty a list.
fn patterns(all: &[(String, String)]) -> Value {
    let entry = |(stream, topic): &(String, String)| {
        Table::from_iter([("stream".into(), literal(stream)), ("topic".into(), literal(topic))])
    };
    Vec::from_iter(all.iter().filter(|(stream, _)| !stream.is_empty()).map(entry)).into()
}

/// A string in which the configuration finds no reference.
fn literal(text: &str) -> Value {
    text.replace("${", "$${").into()
}

/// The table at a dotted key, which is created if it is missing.
fn table_at<'t>(root: &'t mut Table, keys: &[&str]) -> &'t mut Table {
    keys.iter().fold(root, |table, key| {
        let value = table.entry(*key).or_insert(Value::Table(Table::new()));
        value.as_table_mut().expect("a valid configuration has a table here")
    })
}

/// Explains errors by the flags that have caused them. The saved file was valid without them.
fn name_the_flags(errors: ConfigErrors) -> CommandError {
    let lines = errors.findings().iter().map(|error| {
        let flag = FLAGS.iter().find(|(key, _)| error.key.starts_with(key));
        let subject = flag.map_or("--from and --to", |(_, flag)| flag);
        format!("{subject}: {}; expected {}; {}", error.seen, error.expected, error.advice)
    });
    CommandError::Other(Exit::Usage, Vec::from_iter(lines).join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clear_text::CODE;

    #[test]
    fn a_relative_authority_is_saved_as_an_absolute_path() {
        let (string, path) = without_ca_file("iggy://u:p?@@h:1?tls_ca_file=certs/ca.pem&tls=true");
        assert_eq!(string.expose(), "iggy://u:p?@@h:1?tls=true");
        assert_eq!(path, Some(std::env::current_dir().unwrap().join("certs/ca.pem")));
    }

    #[test]
    fn a_public_cluster_without_tls_needs_the_flag() {
        let dir = MigrationDir { path: "/absent/migration".into() };
        let mut settings = MigrationSettings {
            from: Some("iggy://u:p@192.0.2.1:8090".into()),
            to: Some("iggy://u:p@10.0.0.1:8090".into()),
            ..MigrationSettings::default()
        };
        let Err(CommandError::Other(_, refusal)) = dir.configure(&settings) else {
            panic!("the cluster is not refused");
        };
        assert!(refusal.starts_with("--from: "), "{refusal}");
        assert!(refusal.ends_with(&format!("--accept-risk {CODE}")), "{refusal}");
        settings.accepted_risk = Some(CODE.to_owned());
        assert!(dir.configure(&settings).is_ok());
    }
}
