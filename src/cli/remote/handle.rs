//! Reaches one source of a running daemon, for commands such as `cutover` that also work without a
//! daemon.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::Value;

use super::Error;
use super::client::DaemonClient;
use super::problems::{ShownProblem, problems};
use super::target::TargetArgs;
use crate::cli::Exit;
use crate::ops::exit::CommandFailure;
use crate::ops::running_source::RunningSource;
use crate::status::Status;
use crate::status::reason::STATE_LOCKED;

/// How long a source may take to start, and the pause between two looks.
const START_LIMIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

// The flags that tell how to reach the daemon. A doc comment would become help text.
#[derive(Clone, Debug, Default, Args)]
pub(in crate::cli) struct DaemonFlags {
    /// The daemon's admin interface, if the configuration does not give its address: HOST:PORT, a
    /// URL or unix:/path
    #[arg(long, value_name = "ADDRESS")]
    admin: Option<String>,
    /// A file with the admin token; default: the configured token, or else $TIDEGATE_ADMIN_TOKEN
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// A PEM file with the CA of the daemon's certificate; HOST:PORT then means HTTPS
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// One source of a daemon.
pub(in crate::cli) struct SourceHandle {
    client: DaemonClient,
    key: String,
    opened_at: Instant,
}

impl SourceHandle {
    /// The flags take precedence over the configuration.
    pub fn connect(
        key: &str,
        config: &Path,
        flags: &DaemonFlags,
    ) -> Result<Box<dyn RunningSource>, CommandFailure> {
        let DaemonFlags { admin, token_file, ca_file } = flags.clone();
        let config = admin.is_none().then(|| config.to_owned());
        let target = TargetArgs { config, admin, token_file, ca_file };
        let client = DaemonClient::new(&target).map_err(failure)?;
        Ok(Box::new(SourceHandle { client, key: key.to_owned(), opened_at: Instant::now() }))
    }
}

impl RunningSource for SourceHandle {
    /// The source's object in `/status`, to which the daemon's `clusters` are added. An idle mirror
    /// also polls at once, unless it has done so since the handle was made, so that a cutover does
    /// not wait for `idle_interval`.
    fn status(&self) -> Result<Value, CommandFailure> {
        let status = self.client.renewing_status(self.opened_at.elapsed(), None);
        let (report, body) = status.map_err(failure)?;
        report.source(&self.key).map_err(failure)?;
        let mut status: Value = serde_json::from_slice(&body).unwrap_or_default();
        let sources = status.get_mut("sources").and_then(Value::as_array_mut);
        let own = sources.into_iter().flatten().find(|source| source["key"] == self.key);
        let Some(mut own) = own.map(Value::take) else { return Ok(Value::Null) };
        own["clusters"] = status["clusters"].take();
        Ok(own)
    }

    /// Whether the daemon has the source, and it is neither paused nor stopped. A start is
    /// awaited, because a source that a repair has left stopped passes through one.
    fn is_running(&self) -> Result<bool, CommandFailure> {
        let started = Instant::now();
        loop {
            let (report, _) = self.client.status(None).map_err(failure)?;
            let Ok(source) = report.source(&self.key) else { return Ok(false) };
            let is_stopped = [Status::Stopped, Status::Error].map(|it| source.condition.is(it));
            let is_locked = *source.condition.reason == *STATE_LOCKED.code;
            if is_stopped.contains(&true) || is_locked || source.is_paused() {
                return Ok(false);
            }
            let is_starting = source.condition.is(Status::Starting)
                || source.feeds.iter().any(|feed| feed.condition.is(Status::Starting));
            if !is_starting || started.elapsed() > START_LIMIT {
                return Ok(true);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn problems(&self) -> Result<Vec<String>, CommandFailure> {
        let (mut report, _) = self.client.status(None).map_err(failure)?;
        report.sources.iter_mut().for_each(|source| source.losses = None);
        let source = report.source(&self.key).map_err(failure)?;
        Ok(problems(&report, source).iter().map(ShownProblem::text).collect())
    }

    fn check_token(&self) -> Result<(), CommandFailure> {
        // The read keeps the token from a server that is not a daemon.
        self.client.status(None).and_then(|_| self.client.check_token(&self.key)).map_err(failure)
    }

    fn await_command(&self, command: &str, limit: Duration) -> Result<(), CommandFailure> {
        let started = Instant::now();
        loop {
            let is_last = started.elapsed() > limit;
            match self.client.command(&self.key, command, "") {
                Err(Error::UnderWay) if !is_last => {}
                outcome => return outcome.map(drop).map_err(failure),
            }
        }
    }

    fn command(&self, command: &str) -> Result<(), CommandFailure> {
        self.client.command(&self.key, command, "").map(drop).map_err(failure)
    }
}

fn failure(error: Error) -> CommandFailure {
    let exit = match &error {
        Error::Config(_) => Exit::Usage,
        Error::Unreachable(_) => Exit::Peer,
        Error::UnderWay => Exit::Findings,
        Error::Other(exit, _) => *exit,
    };
    (exit, error.to_string())
}
