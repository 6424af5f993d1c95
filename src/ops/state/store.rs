//! Changes the state of a source in the same way whether it is in `state_dir` or in etcd. This
//! covers what a cutover and a failback record: the marker, the direction of the mirror, and the
//! topics that were cut over singly.

use std::path::Path;

use super::local_source::LocalSource;
use super::shared_source::EtcdSource;
use crate::batch::{Direction, TopicName};
use crate::config::{Config, direction};
use crate::control::group::home;
use crate::control::losses;
use crate::control::mirror::held_topics;
use crate::coordination::{Header, Hold};
use crate::ops::exit::{CommandError, CommandFailure, Exit};
use crate::state_dir::{FileFaults, Pauses};
use crate::statefile::held_topics::HeldTopics;
use crate::statefile::names;
use crate::status::losses::{Loss, LossLedger};

/// The command holds the source's lock there.
pub(crate) enum StateStore<'a> {
    Directory(Box<LocalSource<'a>>),
    Etcd(Box<EtcdSource<'a>>),
}

/// Where a mirror stands between cutovers and failbacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CutoverState {
    pub is_cut_over: bool,
    /// The direction that the last failback has saved.
    pub direction: Option<Direction>,
    /// The direction that a failback takes, if the cutover has recorded it.
    pub failback: Option<Direction>,
}

impl CutoverState {
    /// From `state_dir`, unless the source has a `header` in etcd. It needs no lock.
    pub fn read(
        dir: &Path,
        key: &str,
        header: Option<&Header>,
    ) -> Result<CutoverState, CommandFailure> {
        let faults = FileFaults::default();
        let markers = Pauses::new(dir, &faults);
        let is_marked = markers.is_cut_over(key).map_err(|error| failed(dir, &error))?;
        if let Some(Header { hold, direction, failback, .. }) = header.cloned() {
            let is_cut_over = matches!(hold, Hold::CutOver(at) if is_marked || at != home(dir));
            return Ok(CutoverState { is_cut_over, direction, failback });
        }
        let state = |why| (Exit::State, why);
        Ok(CutoverState {
            is_cut_over: is_marked,
            direction: direction::saved(dir, key).map_err(state)?,
            failback: direction::read(&names::CUTOVER.path(dir, key)).map_err(state)?,
        })
    }
}

/// The topics that were cut over singly.
pub(crate) fn held(
    dir: &Path,
    key: &str,
    header: Option<&Header>,
) -> Result<HeldTopics, CommandFailure> {
    match header {
        Some(header) => Ok(header.topics.clone()),
        None => held_topics::read(dir, key).map_err(|why| (Exit::State, why)),
    }
}

/// The direction in the `file`, if a source that was cut over has the opposite one from an earlier
/// failback. A reset or rebuild of all of it is then a failback by hand, which the file directs.
pub(crate) fn written_direction(
    file: &Path,
    plan: &Config,
    key: &str,
) -> Result<Option<Direction>, CommandError> {
    let shared = EtcdSource::open(plan, key)?;
    let header = shared.as_ref().and_then(EtcdSource::header);
    let standing = CutoverState::read(&plan.daemon.state_dir, key, header)?;
    let Some(saved) = standing.direction.filter(|_| standing.is_cut_over) else { return Ok(None) };
    let written = Config::load_with(file, false, &|_, _| Ok(None)).ok();
    Ok(written.and_then(|it| it.direction(key)).filter(|it| it.from != saved.from))
}

/// Saves the result of [`written_direction`] in `state_dir`.
pub(crate) fn set_direction(dir: &Path, key: &str, to: &Direction) -> Result<(), CommandFailure> {
    let saved = Pauses::new(dir, &FileFaults::default()).set_direction(key, to, true);
    saved.map_err(|error| failed(dir, &error))
}

impl StateStore<'_> {
    pub fn header(&self) -> Option<&Header> {
        let StateStore::Etcd(source) = self else { return None };
        source.header()
    }

    /// The source stays cut over.
    pub fn set_direction(&mut self, key: &str, to: &Direction) -> Result<(), CommandFailure> {
        match self {
            StateStore::Directory(source) => set_direction(source.dir, key, to),
            StateStore::Etcd(source) => {
                source.set_header(|it| Some(Header { direction: Some(to.clone()), ..it }))
            }
        }
    }

    /// Ends the cutover of single topics, which must not hold them in the opposite direction.
    pub fn release_topics(
        &mut self,
        key: &str,
        is_released: impl Fn(&TopicName) -> bool,
    ) -> Result<(), CommandFailure> {
        let old = match self {
            // The daemon does not run a source whose list cannot be read.
            StateStore::Directory(source) => held(source.dir, key, None).unwrap_or_default(),
            StateStore::Etcd(source) => {
                source.header().map(|it| it.topics.clone()).unwrap_or_default()
            }
        };
        let mut kept = old.clone();
        kept.0.retain(|name, _| !is_released(name));
        if kept == old { Ok(()) } else { self.hold_topics(key, &kept) }
    }

    /// Replaces the list of the topics that the mirror leaves out.
    pub fn hold_topics(&mut self, key: &str, held: &HeldTopics) -> Result<(), CommandFailure> {
        match self {
            StateStore::Directory(source) => {
                held_topics::write(source.dir, key, held).map_err(|why| failed(source.dir, &why))
            }
            StateStore::Etcd(source) => {
                source.set_header(|it| Some(Header { topics: held.clone(), ..it }))
            }
        }
    }

    /// Adds to the source's unacknowledged losses, before the positions that pass them are saved.
    pub fn record_losses(&mut self, key: &str, new: &[Loss]) -> Result<(), CommandFailure> {
        let with_new = |mut ledger: LossLedger| {
            new.iter().for_each(|loss| ledger.record(loss.clone()));
            ledger
        };
        match self {
            _ if new.is_empty() => Ok(()),
            StateStore::Directory(source) => {
                losses::record(source.dir, key, new).map_err(|it| (Exit::State, it.to_string()))
            }
            StateStore::Etcd(source) => {
                source.set_header(|it| Some(Header { losses: with_new(it.losses), ..it }))
            }
        }
    }

    /// Records the direction of a failback before any position has it.
    pub fn begin_failback(&mut self, key: &str, to: &Direction) -> Result<(), CommandFailure> {
        match self {
            StateStore::Directory(source) => {
                with_markers(source, |it| it.set_cut_over(key, Some(to)))
            }
            StateStore::Etcd(source) => {
                source.set_header(|it| Some(Header { failback: Some(to.clone()), ..it }))
            }
        }
    }

    /// Ends the cutover and saves that direction, in one step. Returns without the lock.
    pub fn finish_failback(self, key: &str) -> Result<(), CommandFailure> {
        match self {
            StateStore::Directory(source) => with_markers(&source, |it| it.fail_back(key)),
            StateStore::Etcd(mut source) => source.set_header(|mut header| {
                let direction = header.failback.take().or(header.direction.take());
                Some(Header { hold: Hold::None, direction, ..header })
            }),
        }
    }
}

fn with_markers(
    source: &LocalSource<'_>,
    change: impl FnOnce(Pauses<'_>) -> std::io::Result<()>,
) -> Result<(), CommandFailure> {
    let faults = FileFaults::from_env().map_err(|why| (Exit::Usage, why.to_string()))?;
    change(Pauses::new(source.dir, &faults)).map_err(|error| failed(source.dir, &error))
}

fn failed(dir: &Path, error: &std::io::Error) -> CommandFailure {
    (Exit::State, format!("a marker in {}: {error}; run the same command again", dir.display()))
}
