//! A running daemon, for commands that also work without one.

use std::path::Path;

use serde_json::Value;

use super::Error;
use super::client::Client;
use super::target::TargetArgs;
use crate::cli::Exit;

/// The exit code, and a text that ends with the fix.
type Failure = (Exit, String);

/// One source of a daemon.
pub(in crate::cli) struct SourceHandle {
    client: Client,
    key: String,
}

impl SourceHandle {
    /// `admin` and `token_file` take precedence over the configuration.
    pub fn new(
        key: &str,
        config: &Path,
        admin: Option<String>,
        token_file: Option<String>,
    ) -> Result<SourceHandle, Failure> {
        let config = admin.is_none().then(|| config.to_owned());
        let client = Client::new(&TargetArgs { config, admin, token_file }).map_err(failure)?;
        Ok(SourceHandle { client, key: key.to_owned() })
    }

    /// The source's object in `/status`.
    pub fn status(&self) -> Result<Value, Failure> {
        let (report, body) = self.client.status(None).map_err(failure)?;
        report.source(&self.key).map_err(failure)?;
        let mut status: Value = serde_json::from_slice(&body).unwrap_or_default();
        let sources = status.get_mut("sources").and_then(Value::as_array_mut);
        let own = sources.into_iter().flatten().find(|source| source["key"] == self.key);
        Ok(own.map(Value::take).unwrap_or_default())
    }

    /// Sends a command without a body.
    pub fn command(&self, command: &str) -> Result<(), Failure> {
        self.client.command(&self.key, command, "").map(drop).map_err(failure)
    }
}

fn failure(error: Error) -> Failure {
    let exit = match &error {
        Error::Config(_) => Exit::Usage,
        Error::Unreachable(_) => Exit::Peer,
        Error::Other(exit, _) => *exit,
    };
    (exit, error.to_string())
}
