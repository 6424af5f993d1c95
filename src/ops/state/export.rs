//! `tidegate state export`: moves the state of shared sources from etcd into `state_dir`.
//!
//! ```text
//! marker ─▶ lock, header names this home ─▶ files ─▶ no marker ─▶ no records ─▶ no header
//!           └───────────── etcd is complete ──────────┘ └──── the files are complete ────┘
//! ```
//!
//! While the header names this home, the marker says which side is complete. So a repeated command
//! continues where the last one ended. It also takes back an adoption that has not ended.

use std::io;
use std::path::Path;

use super::saved::{SavedState, has_files};
use super::shared_source::EtcdSource;
use super::{check_source, load, set_aside};
use crate::batch::SourceKey;
use crate::config::Config;
use crate::control::group::{home, marker};
use crate::control::losses;
use crate::control::mirror::held_topics;
use crate::coordination::store::Write;
use crate::coordination::{Header, Hold, Key, Record, record};
use crate::ops::exit::{CommandError, CommandFailure, Exit};
use crate::ops::operator::Operator;
use crate::ops::statedir::StateDir;
use crate::os::clock::wall;
use crate::state_dir::{self, FileFaults, Pauses};
use crate::statefile::StateFiles;
use crate::statefile::names::{self, file_name};

/// Exports the source `only`, or else every source, and returns their keys.
pub(crate) fn export(
    config_file: &Path,
    only: Option<&str>,
    operator: &dyn Operator,
) -> Result<Vec<String>, CommandError> {
    let config = load(config_file)?;
    if config.coordination.is_none() {
        let why = "the configuration has no [coordination]; expected the table of the group that \
                   has the state";
        return Err(CommandError::Other(Exit::Usage, why.to_owned()));
    }
    let faults = FileFaults::from_env().map_err(|why| (Exit::Usage, why.to_string()))?;
    let dir = StateDir::open(&config.daemon.state_dir)?;
    let local = dir.read()?;
    let saved = SavedState::with_local(&config, local.clone());
    only.iter().try_for_each(|source| check_source(&config, &saved, source))?;
    let is_wanted = |key: &&SourceKey| only.is_none_or(|only| *only == ***key);
    let export = Export { config: &config, dir: dir.path(), local, faults };
    let mut keys = Vec::new();
    for key in saved.elsewhere.keys().filter(is_wanted) {
        let Some(source) = EtcdSource::connect(&config, key)? else { continue };
        // With neither, an earlier export has ended, although members may still offer the source.
        if source.view.headers.contains_key(key) || export.is_cache(key)? {
            export.remaining(&source)?;
            keys.push(key.to_string());
        }
    }
    if !keys.is_empty() {
        let question = format!(
            "Stop these sources on every member, and move their state from etcd to {:?}?",
            dir.path()
        );
        operator.confirm(&question, &keys)?;
    }
    for key in &keys {
        EtcdSource::connect(&config, key)?.map(|it| export.perform(it)).transpose()?;
        operator.inform(&format!("{key}: the state is now in {}", dir.path().display()));
    }
    Ok(keys)
}

struct Export<'a> {
    config: &'a Config,
    /// The command holds its lock.
    dir: &'a Path,
    local: StateFiles,
    faults: FileFaults,
}

impl Export<'_> {
    fn is_cache(&self, source: &str) -> Result<bool, CommandFailure> {
        marker::exists(self.dir, source).map_err(|error| self.failed(&error))
    }

    /// What is yet to be written to `state_dir`. `None` if the files are complete.
    fn remaining(&self, source: &EtcdSource<'_>) -> Result<Option<Record>, CommandFailure> {
        let key = &source.key;
        let all = record::join(key, source.view.records_of(key)).map_err(|why| {
            (Exit::State, format!("{why}; run `tidegate state rebuild` or `tidegate state reset`"))
        });
        if source.header().is_some_and(|it| it.moving == Some(home(self.dir))) {
            if self.is_cache(key)? {
                return all.map(Some);
            }
            // Otherwise the directory has been emptied since, and neither side is complete.
            if has_files(&self.local, key) || all == Ok(Record::default()) {
                return Ok(None);
            }
        }
        source.require_complete()?;
        all.map(Some)
    }

    fn perform(&self, mut source: EtcdSource<'_>) -> Result<(), CommandError> {
        let key = source.key.clone();
        source.lock_with("state export", |source| {
            // The source may never have run in this directory.
            if self.remaining(source)?.is_some() {
                state_dir::create_marker(&names::SHARED.path(self.dir, &key))
                    .map_err(|error| self.failed(&error))?;
            }
            let header = source.header().cloned().unwrap_or_default();
            Ok(Header { moving: Some(home(self.dir)), ..header })
        })?;
        if let Some(all) = self.remaining(&source)? {
            let header = source.header().cloned().unwrap_or_default();
            held_topics::write(self.dir, &key, &header.topics)
                .map_err(|error| self.failed(&error))?;
            self.write_files(&key, all, &header).map_err(|error| self.failed(&error))?;
        }
        // This also makes an earlier removal durable.
        state_dir::remove(&names::SHARED.path(self.dir, &key))
            .map_err(|error| self.failed(&error))?;
        let units = source.view.records_of(&key).map(|(unit, _)| unit.clone());
        let writes = units.map(|unit| Write::Delete(Key::State(unit))).collect();
        source.write(writes)?;
        Ok(source.set_header(|_| None)?)
    }

    fn write_files(&self, source: &SourceKey, all: Record, header: &Header) -> io::Result<()> {
        let cache = self.local.of(source);
        set_aside(&cache).map_err(|(_, error)| error)?;
        if cache.controlled().next().is_some() {
            state_dir::set_aside(&names::CONTROL.path(self.dir, source), wall().0)?;
        }
        if let Some(mut file) = all.file {
            file.generation = 1 + cache.usable().map(|it| it.generation).max().unwrap_or(0);
            state_dir::replace(&self.dir.join(file_name(source, 0)), &file.encode())?;
        }
        state_dir::write_control(self.dir, source, &all.control).map_err(io::Error::other)?;
        losses::write(self.dir, source, &header.losses).map_err(io::Error::other)?;
        if self.config.imports().contains_key(source) {
            state_dir::create_marker(&names::IMPORTED.path(self.dir, source))?;
        }
        let markers = Pauses::new(self.dir, &self.faults);
        markers.set_paused(source, header.hold != Hold::None)?;
        let is_cut_over = matches!(header.hold, Hold::CutOver(_));
        header
            .direction
            .iter()
            .try_for_each(|it| markers.set_direction(source, it, is_cut_over))?;
        if is_cut_over { markers.set_cut_over(source, header.failback.as_ref()) } else { Ok(()) }
    }

    fn failed(&self, error: &io::Error) -> CommandFailure {
        let what = format!("writing to {:?} failed: {error}", self.dir);
        (Exit::State, format!("{what}; run the same command again"))
    }
}
