//! Reads the saved state of all sources without a lock: from `state_dir`, and from etcd for the
//! sources that a group of daemons shares.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::batch::SourceKey;
use crate::config::{Config, ConfigErrors, CoordinationPlan};
use crate::control::group::marker;
use crate::control::mirror::held_topics;
use crate::coordination::{Key, Record, View, record};
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::statedir::{self, StateDirError};
use crate::statefile::format::FormatError;
use crate::statefile::{StateFiles, names};
use crate::workers::etcd::EtcdClient;

/// Where the state of a source is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    StateDir,
    Etcd,
    /// It cannot be read from etcd. The files in `state_dir` are at best an outdated part of it.
    Unavailable(CommandFailure),
}

#[derive(Debug, Default)]
pub(crate) struct SavedState {
    /// A source that is [`Location::Unavailable`] has its local files here.
    pub files: StateFiles,
    /// The sources whose state is not in `state_dir`.
    pub elsewhere: BTreeMap<SourceKey, Location>,
    /// A daemon of the group runs.
    pub has_members: bool,
}

impl SavedState {
    /// Takes no lock.
    pub fn read(config: &Config) -> Result<SavedState, StateDirError> {
        Ok(SavedState::with_local(config, local_files(config)?))
    }

    /// Reads etcd, if the configuration has it. `files` are those of `state_dir`.
    pub fn with_local(config: &Config, files: StateFiles) -> SavedState {
        let read = |plan| EtcdClient::connect(plan)?.read();
        let view = config.coordination.as_ref().map(read).transpose();
        let configured = config.sources().map(|(key, _)| key.clone());
        let mut sources: BTreeSet<SourceKey> = configured.collect();
        sources.extend(files.iter().map(|file| file.source.clone()));
        sources.extend(view.iter().flatten().flat_map(|view| view.headers.keys().cloned()));
        let has_members = view.iter().flatten().any(|view| !view.members.is_empty());
        let mut saved = SavedState { files, elsewhere: BTreeMap::new(), has_members };
        for source in sources {
            let location = match &view {
                Ok(view) => locate(config, view.as_ref(), &saved.files, &source),
                Err(_) if is_always_local(config, &source) => Location::StateDir,
                Err(why) => Location::Unavailable(unreachable(&source, why)),
            };
            if let (Location::Etcd, Some(plan), Ok(Some(view))) =
                (&location, &config.coordination, &view)
            {
                saved.files.remove_source(&source);
                add_records(plan, view, &source, &mut saved.files);
            }
            if location != Location::StateDir {
                saved.elsewhere.insert(source, location);
            }
        }
        saved
    }

    /// Fails if [`SavedState::files`] do not have the state of the source.
    pub fn require(&self, source: &str) -> Result<(), CommandFailure> {
        match self.elsewhere.get(source) {
            Some(Location::Unavailable(failure)) => Err(failure.clone()),
            _ => Ok(()),
        }
    }
}

/// The configuration, with the directions that failbacks have given the mirrors of its group. A
/// running member keeps those in `state_dir`, so etcd is asked only elsewhere.
pub(crate) fn load_config(path: &Path) -> Result<Config, ConfigErrors> {
    let mut config = Config::load(path)?;
    let is_member = statedir::holder(&config.daemon.state_dir).is_some();
    let plan = config.coordination.as_ref().filter(|_| !is_member && !config.mirrors.is_empty());
    // The reading of the state reports an etcd that does not answer.
    if let Some(view) = plan.and_then(|plan| EtcdClient::connect(plan).ok()?.read().ok()) {
        for source in view.headers.keys() {
            let direction = view.header(source).and_then(|it| it.direction.as_ref());
            direction.into_iter().for_each(|it| config.set_direction(source, it));
        }
    }
    Ok(config)
}

/// The configuration without the topics that `cutover --topic` has taken out of their mirrors. A
/// list that cannot be read leaves nothing out.
pub(crate) fn without_cut_over(mut config: Config) -> Config {
    let keys: Vec<SourceKey> = config.mirrors.iter().map(|plan| plan.key.clone()).collect();
    let plan = config.coordination.as_ref().filter(|_| !keys.is_empty());
    let view = plan.and_then(|plan| EtcdClient::connect(plan).ok()?.read().ok());
    for key in keys {
        let shared = view.as_ref().and_then(|view| Some(view.header(&key)?.topics.clone()));
        let held = shared.or_else(|| held_topics::read(&config.daemon.state_dir, &key).ok());
        crate::ops::topics::leave_out(&mut config, &key, &held.unwrap_or_default());
    }
    config
}

/// A machine that only runs commands for a group needs no `state_dir`.
pub(crate) fn local_files(config: &Config) -> Result<StateFiles, StateDirError> {
    match statedir::read(&config.daemon.state_dir) {
        Err(StateDirError::Missing(_)) if config.coordination.is_some() => {
            Ok(StateFiles::default())
        }
        files => files,
    }
}

/// Whether the source is of a kind that the group does not share.
pub(crate) fn is_always_local(config: &Config, source: &str) -> bool {
    config.coordination.is_some() && !config.is_shared(source)
}

pub(crate) fn has_files(files: &StateFiles, source: &str) -> bool {
    files.iter().any(|file| *file.source == *source) || files.controlled().any(|it| it == source)
}

/// `view` is `None` without `[coordination]`. `local` are the files of `state_dir`.
pub(crate) fn locate(
    config: &Config,
    view: Option<&View>,
    local: &StateFiles,
    source: &str,
) -> Location {
    if is_always_local(config, source) {
        return Location::StateDir;
    }
    let unavailable = |why: String| {
        Location::Unavailable((Exit::State, format!("the state of source {source:?} {why}")))
    };
    let way_out = format!(
        "run `tidegate state rebuild --source {source}` for a mirror, or `tidegate state reset \
         --source {source}`"
    );
    let dir = &config.daemon.state_dir;
    // A directory that cannot be searched is reported when its files are read.
    let is_cache = || marker::exists(dir, source).unwrap_or(false);
    let Some(view) = view else {
        return match is_cache() {
            false => Location::StateDir,
            true => unavailable(format!(
                "is in etcd, and the configuration has no [coordination]; add that table, and run \
                 `tidegate state export` to do without it. If etcd is lost for good, remove {:?} \
                 and {way_out}",
                names::SHARED.path(dir, source)
            )),
        };
    };
    let mut offers = view.members.values().filter_map(|member| member.sources.get(source));
    match view.headers.get(source) {
        Some((_, Ok(header))) => match &header.moving {
            None => Location::Etcd,
            Some(home) => unavailable(format!(
                "is incomplete in etcd, because its move from or to {home:?} has not ended; start \
                 the daemon there, or repeat the command. If that is not possible, {way_out}"
            )),
        },
        Some((_, Err(why))) => {
            unavailable(format!("has a header in etcd that cannot be read: {why}; {way_out}"))
        }
        None if is_cache() || !has_files(local, source) && offers.any(|it| it.has_state) => {
            unavailable(format!(
                "is missing in etcd, although the source has run in the group; check \
                 [coordination] or restore etcd. Otherwise {way_out}"
            ))
        }
        None => Location::StateDir,
    }
}

pub(crate) fn unreachable(source: &str, why: &str) -> CommandFailure {
    (Exit::Peer, format!("the state of source {source:?} cannot be read from etcd: {why}"))
}

/// A key as messages name it.
pub(crate) fn key_name(plan: &CoordinationPlan, key: &Key) -> String {
    format!("etcd:{}{key}", plan.prefix())
}

/// Adds the records of a source as one state file and its control file. Each record that cannot be
/// read is listed as an unusable file of its own.
pub(crate) fn add_records(
    plan: &CoordinationPlan,
    view: &View,
    source: &SourceKey,
    files: &mut StateFiles,
) {
    let mut readable = Vec::new();
    for (unit, bytes) in view.records_of(source) {
        match Record::read(unit, bytes) {
            Ok(_) => readable.push((unit, bytes)),
            Err(fault) => {
                let file = key_name(plan, &Key::State(unit.clone()));
                files.add(source, 0, file.clone(), Err(FormatError { file, fault }.into()));
            }
        }
    }
    let all = record::join(source, readable.into_iter()).expect("each record has been read");
    all.add_to(source, files);
}
