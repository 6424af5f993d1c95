//! A source in a running daemon, as a command sees it through the admin interface.
//!
//! Commands such as `cutover` work with and without a daemon. If one holds the state directory,
//! they ask it to pause or to release the source. The command line supplies the HTTP client.

use std::time::Duration;

use serde_json::Value;

use super::exit::CommandFailure;

/// Connects to the daemon. A command calls this only when it needs one.
pub(crate) type ConnectToDaemon<'a> =
    &'a dyn Fn() -> Result<Box<dyn RunningSource>, CommandFailure>;

/// One source of a running daemon.
pub(crate) trait RunningSource {
    /// The source's object in `/status`.
    fn status(&self) -> Result<Value, CommandFailure>;

    /// Whether the daemon has the source, and it is neither paused nor stopped.
    fn is_running(&self) -> Result<bool, CommandFailure>;

    /// The problems that `tidegate status` shows, each with its remedies. Losses are left out.
    fn problems(&self) -> Result<Vec<String>, CommandFailure>;

    /// Fails if the daemon would refuse a command for lack of the admin token. It changes nothing.
    fn check_token(&self) -> Result<(), CommandFailure>;

    /// Sends an admin command without a body, such as `pause`.
    fn command(&self, command: &str) -> Result<(), CommandFailure>;

    /// Repeats a command that outlasts its request, until it has ended or `limit` has passed.
    fn await_command(&self, command: &str, limit: Duration) -> Result<(), CommandFailure>;
}
