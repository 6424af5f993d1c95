//! Pauses and stops the source: through its daemon, or without one under the directory's lock.
//!
//! The command writes the cutover marker itself. A daemon looks for it at every `pause`, `resume`
//! and `restart`, and whenever it starts the source.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::{CommandFailure, CutoverRequest};
use crate::batch::{Direction, TopicName};
use crate::config::Config;
use crate::control::losses;
use crate::control::mirror::held_topics;
use crate::ops::exit::Exit;
use crate::ops::running_source::RunningSource;
use crate::ops::statedir::{self, StateDir, StateDirError};
use crate::state_dir::{FileFaults, LockError, Pauses};
use crate::statefile::held_topics::{HeldTopics, TopicHold};
use crate::status::losses::Loss;
use crate::status::reason::CUTTING_OVER;

/// How long a daemon may take to complete its sends and save, and the pause between two looks.
const PAUSE_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whatever runs the source.
pub(super) trait Mirror {
    fn has_daemon(&self) -> bool;

    /// Fails if this process cannot save the cutover in `state_dir`. It changes nothing.
    fn check_access(&self) -> Result<(), CommandFailure>;

    /// Fails if a daemon would refuse to stop the source. A group is stopped through etcd instead.
    fn check_token(&self) -> Result<(), CommandFailure> {
        Ok(())
    }

    /// The source's object in the status of its daemon, or as the members of its group report it.
    fn status(&self) -> Result<Option<Value>, CommandFailure>;

    fn held_topics(&mut self) -> Result<HeldTopics, CommandFailure>;

    /// Returns when these topics are not copied, and their acked positions are saved.
    fn hold_topics(&mut self, held: &HeldTopics) -> Result<(), CommandFailure>;

    fn is_paused(&mut self) -> Result<bool, CommandFailure>;

    fn is_cut_over(&mut self) -> Result<bool, CommandFailure>;

    /// Returns when no partition is copied and every acked position is saved.
    fn pause(&mut self) -> Result<(), CommandFailure>;

    fn resume(&mut self) -> Result<(), CommandFailure>;

    /// Adds to the source's unacknowledged losses. A daemon reads them at its next command.
    fn record_losses(&mut self, new: &[Loss]) -> Result<(), CommandFailure>;

    /// The source must be paused, so that a release that does not know the marker stops too.
    fn stop_for_good(&mut self, failback: Option<&Direction>) -> Result<(), CommandFailure>;
}

pub(super) struct LocalMirror<'a> {
    config: &'a Config,
    key: &'a str,
    faults: FileFaults,
    daemon: Option<Box<dyn RunningSource>>,
    /// Keeps a daemon from starting meanwhile.
    _lock: Option<StateDir>,
}

impl<'a> LocalMirror<'a> {
    pub fn open(
        config: &'a Config,
        args: &'a CutoverRequest<'_>,
    ) -> Result<LocalMirror<'a>, CommandFailure> {
        let dir = &config.daemon.state_dir;
        let key = args.source.as_str();
        let state = |error: StateDirError| (Exit::State, error.to_string());
        let connect = || {
            let daemon = (args.connect)()?;
            daemon.status().map(|_| daemon)
        };
        let unusable = |(exit, why): CommandFailure| {
            let held = "a process holds state_dir; if it is a daemon, stop it or make it reachable";
            (exit, format!("{held}: {why}"))
        };
        let (daemon, lock) = match args.dry_run {
            // The holder is invisible from another PID namespace.
            true if statedir::holder(dir).is_none() => (connect().ok(), None),
            true => (Some(connect().map_err(unusable)?), None),
            false => match StateDir::open(dir) {
                Ok(lock) => (None, Some(lock)),
                Err(StateDirError::Lock(LockError::Held { .. })) => {
                    (Some(connect().map_err(unusable)?), None)
                }
                Err(error) => return Err(state(error)),
            },
        };
        let faults = FileFaults::from_env().map_err(|why| (Exit::Usage, why.to_string()))?;
        Ok(LocalMirror { config, key, faults, daemon, _lock: lock })
    }

    fn markers(&self) -> Pauses<'_> {
        Pauses::new(&self.config.daemon.state_dir, &self.faults)
    }

    fn failed(&self, error: std::io::Error) -> CommandFailure {
        (Exit::State, format!("a marker in {}: {error}", self.config.daemon.state_dir.display()))
    }
}

impl Mirror for LocalMirror<'_> {
    fn has_daemon(&self) -> bool {
        self.daemon.is_some()
    }

    fn check_access(&self) -> Result<(), CommandFailure> {
        let writable = statedir::probe_writable(&self.config.daemon.state_dir);
        writable.map_err(|error| (Exit::State, error.to_string()))
    }

    fn check_token(&self) -> Result<(), CommandFailure> {
        let Some(daemon) = &self.daemon else { return Ok(()) };
        daemon.check_token().map_err(|(exit, why)| {
            let other_way = "Or stop the daemon, because a cutover also works without one";
            (exit, format!("the daemon would refuse to stop the source: {why}. {other_way}"))
        })
    }

    fn status(&self) -> Result<Option<Value>, CommandFailure> {
        self.daemon.as_ref().map(|daemon| daemon.status()).transpose()
    }

    fn held_topics(&mut self) -> Result<HeldTopics, CommandFailure> {
        held_topics::read(&self.config.daemon.state_dir, self.key).map_err(|why| (Exit::State, why))
    }

    fn hold_topics(&mut self, held: &HeldTopics) -> Result<(), CommandFailure> {
        let written = held_topics::write(&self.config.daemon.state_dir, self.key, held);
        written.map_err(|error| self.failed(error))?;
        // The daemon reads the list at both commands, and this one changes nothing else.
        let command = if self.is_paused()? { "pause" } else { "resume" };
        let Some(daemon) = &self.daemon else { return Ok(()) };
        daemon.command(command)?;
        await_status(&**daemon, |mut status| {
            // Status must no longer show a pause that has ended.
            let mut others = status.clone();
            keep_topics(&mut others, |name| held.of(name) != Some(TopicHold::CuttingOver));
            keep_topics(&mut status, |name| held.of(name).is_some());
            let mut feeds = others["feeds"].as_array().into_iter().flatten();
            is_at_rest(&status) && feeds.all(|feed| feed["reason"] != CUTTING_OVER.code)
        })
    }

    fn is_paused(&mut self) -> Result<bool, CommandFailure> {
        self.markers().is_paused(self.key).map_err(|error| self.failed(error))
    }

    fn is_cut_over(&mut self) -> Result<bool, CommandFailure> {
        self.markers().is_cut_over(self.key).map_err(|error| self.failed(error))
    }

    fn pause(&mut self) -> Result<(), CommandFailure> {
        let Some(daemon) = &self.daemon else {
            return self.markers().set_paused(self.key, true).map_err(|error| self.failed(error));
        };
        daemon.command("pause")?;
        if !self.markers().is_paused(self.key).map_err(|error| self.failed(error))? {
            let why = "the daemon that answers uses another state_dir than this configuration";
            return Err((Exit::Usage, why.to_owned()));
        }
        await_status(&**daemon, |status| is_at_rest(&status))
    }

    fn resume(&mut self) -> Result<(), CommandFailure> {
        match &self.daemon {
            Some(daemon) => daemon.command("resume"),
            None => self.markers().set_paused(self.key, false).map_err(|error| self.failed(error)),
        }
    }

    fn record_losses(&mut self, new: &[Loss]) -> Result<(), CommandFailure> {
        let dir = &self.config.daemon.state_dir;
        losses::record(dir, self.key, new).map_err(|error| (Exit::State, error.to_string()))
    }

    fn stop_for_good(&mut self, failback: Option<&Direction>) -> Result<(), CommandFailure> {
        self.markers().set_cut_over(self.key, failback).map_err(|error| self.failed(error))
    }
}

fn await_status(
    daemon: &dyn RunningSource,
    holds: impl Fn(Value) -> bool,
) -> Result<(), CommandFailure> {
    let started = Instant::now();
    while !holds(daemon.status()?) {
        if started.elapsed() > PAUSE_LIMIT {
            let why = format!("the daemon has not paused and saved within {PAUSE_LIMIT:?}");
            return Err((Exit::Findings, format!("{why}; see `tidegate status`")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn is_at_rest(source: &Value) -> bool {
    source["feeds"].as_array().into_iter().flatten().all(|feed| {
        let is_stopped = matches!(feed["status"].as_str(), Some("Stopped" | "Error"));
        // A position at which nothing was acked may never be saved.
        is_stopped && (feed["durable_position"] == feed["position"] || feed["messages"] == 0)
    })
}

/// Leaves the feeds and findings of other topics out of a source's object in `/status`.
pub(super) fn keep_topics(source: &mut Value, is_kept: impl Fn(&TopicName) -> bool) {
    for (list, field) in [("feeds", "upstream"), ("findings", "topic")] {
        let Some(Value::Array(parts)) = source.get_mut(list) else { continue };
        parts.retain(|part| {
            let name = part[field]["stream"].as_str().zip(part[field]["topic"].as_str());
            name.is_none_or(|(stream, topic)| is_kept(&TopicName::new(stream, topic)))
        });
    }
}
