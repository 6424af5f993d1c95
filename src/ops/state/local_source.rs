//! One source's state in `state_dir`, for a command that changes it.
//!
//! Without a daemon, the command holds the directory's lock. Beside one it holds the source's lock
//! ([`source_lock`]), for which the daemon stops that source and no other.

use std::path::Path;

use crate::config::Config;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::running_source::{ConnectToDaemon, RunningSource};
use crate::ops::statedir::{self, StateDir, StateDirError};
use crate::ops::text;
use crate::state_dir::LockError;
use crate::state_dir::source_lock::{self, SourceLock};
use crate::statefile::StateFiles;
use crate::statefile::names::{self, is_source_key};

/// What a command does if the source is neither paused nor stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfRunning {
    Refuse,
    /// The daemon stops the source until the command ends.
    Interrupt,
}

pub(crate) struct LocalSource<'a> {
    pub dir: &'a Path,
    key: &'a str,
    _dir_lock: Option<StateDir>,
    beside: Option<(SourceLock, Box<dyn RunningSource>)>,
}

impl<'a> LocalSource<'a> {
    /// Returns when nothing else writes the source's files. `connect` is called if a daemon runs.
    pub fn lock(
        config: &'a Config,
        key: &'a str,
        connect: ConnectToDaemon<'_>,
    ) -> Result<LocalSource<'a>, CommandFailure> {
        LocalSource::lock_with(config, key, connect, IfRunning::Refuse)
    }

    pub fn lock_with(
        config: &'a Config,
        key: &'a str,
        connect: ConnectToDaemon<'_>,
        if_running: IfRunning,
    ) -> Result<LocalSource<'a>, CommandFailure> {
        let dir = &*config.daemon.state_dir;
        let file = names::SOURCE_LOCK.path(dir, key);
        let busy =
            || (Exit::State, format!("another command holds {file:?}; wait for it to finish"));
        let held = match StateDir::open(dir) {
            Ok(_) if source_lock::is_held(dir, key) => return Err(busy()),
            Ok(lock) => return Ok(LocalSource { dir, key, _dir_lock: Some(lock), beside: None }),
            Err(held @ StateDirError::Lock(LockError::Held { .. }))
                if is_source_key(key) && !config.is_shared(key) =>
            {
                held
            }
            Err(error) => return Err((Exit::State, error.to_string())),
        };
        let refused = |(_, why): CommandFailure| {
            (Exit::State, format!("{held}. The command cannot work beside that process: {why}"))
        };
        let daemon = connect().map_err(refused)?;
        if daemon.is_running().map_err(refused)? && if_running == IfRunning::Refuse {
            let advice = format!("Or run `tidegate pause {key}` first, as the source is running");
            return Err((Exit::State, format!("{held}. {advice}; nothing was changed")));
        }
        let lock = SourceLock::take(dir, key)
            .map_err(|error| (Exit::State, format!("{file:?} cannot be locked: {error}")))?;
        let lock = lock.ok_or_else(busy)?;
        daemon.await_command("lock", config.daemon.drain_timeout).map_err(refused)?;
        Ok(LocalSource { dir, key, _dir_lock: None, beside: Some((lock, daemon)) })
    }

    /// Fails if this process lacks a right that it needs to lock and change the state. This is for
    /// a dry run, and changes nothing.
    pub fn check_access(dir: &Path, connect: ConnectToDaemon<'_>) -> Result<(), CommandFailure> {
        statedir::probe_writable(dir).map_err(|error| (Exit::State, error.to_string()))?;
        let Some(pid) = statedir::holder(dir) else { return Ok(()) };
        connect().and_then(|daemon| daemon.check_token()).map_err(|(_, why)| {
            let held = format!("process {pid} holds {}", dir.display());
            (Exit::State, format!("{held}. The command cannot work beside that process: {why}"))
        })
    }

    /// Reads every state file. Those of this source are durable when this returns.
    pub fn read(&self) -> Result<StateFiles, StateDirError> {
        let found = statedir::read(self.dir)?;
        statedir::settle(self.dir, &found.of(self.key))?;
        Ok(found)
    }
}

impl Drop for LocalSource<'_> {
    /// Returns when the daemon has read the state again.
    fn drop(&mut self) {
        let Some((lock, daemon)) = self.beside.take() else { return };
        drop(lock);
        if let Err((_, why)) = daemon.command("unlock") {
            text::complain(&format!("{}: a daemon reads the state by itself: {why}", self.key));
        }
    }
}
