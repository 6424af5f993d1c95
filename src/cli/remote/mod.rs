//! The subcommands that talk to a running daemon through its admin interface.
//!
//! [`target`] finds the address and the token, and [`client`] makes the requests. [`model`] holds
//! the replies, in which every text is safe for a terminal. The other files decide and render from
//! that model, and do I/O only in their `run`.

#![allow(clippy::disallowed_methods, reason = "an operator's commands, no shard runs")]

mod catch_up;
mod client;
mod commands;
#[cfg(test)]
mod fixture;
mod gaps;
mod group;
mod handle;
mod lag;
mod model;
mod nodes;
mod owners;
mod problems;
mod reload;
mod snapshots;
mod status;
mod tables;
mod target;
mod tls;
mod top;
mod transport;
mod wait;

use clap::Subcommand;

pub(super) use self::handle::{DaemonFlags, SourceHandle};
#[cfg(any(test, feature = "fuzz"))]
pub use self::target::parse_admin_address;
use super::{Exit, report};
use crate::config::ConfigErrors;
use crate::ops::operator::Declined;

/// The subcommands.
#[derive(Debug, Subcommand)]
pub(super) enum RemoteCommand {
    /// Show the state, rate and lag of a running daemon's sources, and what to fix
    Status(status::StatusArgs),
    /// Watch a running daemon's sources, partitions and shards
    Top(top::TopArgs),
    /// Pause a source of a running daemon; the pause survives restarts
    Pause(commands::SourceArgs),
    /// Resume a paused source where it stopped
    Resume(commands::SourceArgs),
    /// Restart a source from its saved positions, even after an error
    Restart(commands::RestartArgs),
    /// Make a running daemon apply its changed configuration file, as SIGHUP does
    Reload(reload::ReloadArgs),
    /// Make a Postgres capture send the existing rows of a table
    Snapshot(commands::SnapshotArgs),
    /// Discard rows that a Postgres capture cannot deliver; the rows are lost
    AbandonBatch(commands::AbandonArgs),
    /// Stop reporting a source's lost messages, without changing the source's position
    Acknowledge(commands::AcknowledgeArgs),
}

impl RemoteCommand {
    pub fn run(&self, json: bool) -> Exit {
        let outcome = match self {
            Self::Status(args) => status::run(args),
            Self::Top(args) => top::run(args),
            Self::Pause(args) => commands::run(args, "pause"),
            Self::Resume(args) => commands::run(args, "resume"),
            Self::Restart(args) if args.accept_gap => commands::run(&args.source, "accept-gap"),
            Self::Restart(args) => commands::run(&args.source, "restart"),
            Self::Reload(args) => reload::run(args),
            Self::Snapshot(args) => commands::snapshot(args),
            Self::AbandonBatch(args) => commands::abandon(args),
            Self::Acknowledge(args) => commands::acknowledge(args),
        };
        outcome.unwrap_or_else(|error| match &error {
            Error::Config(errors) => report::fail_config(json, errors),
            Error::Unreachable(text) => report::fail(json, Exit::Peer, text),
            Error::UnderWay => report::fail(json, Exit::Findings, &error.to_string()),
            Error::Other(exit, text) => report::fail(json, *exit, text),
        })
    }
}

/// Why a command did not succeed. Each text ends with the fix.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{0}")]
    Config(ConfigErrors),
    /// No daemon has answered. A later request may succeed.
    #[error("{0}")]
    Unreachable(String),
    /// The daemon has begun the command, but has not finished it within the request's time.
    #[error("the command is still under way; `tidegate status` shows its result")]
    UnderWay,
    #[error("{1}")]
    Other(Exit, String),
}

impl Error {
    fn usage(text: impl Into<String>) -> Error {
        Error::Other(Exit::Usage, text.into())
    }
}

impl From<Declined> for Error {
    fn from(Declined(why): Declined) -> Error {
        Error::usage(why)
    }
}
