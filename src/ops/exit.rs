//! The exit codes of the program, and the errors with which a command ends.

use std::process::ExitCode;

use super::operator::Declined;
use super::statedir::StateDirError;
use crate::config::ConfigErrors;

/// The exit status. Scripts rely on the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Success.
    Ok,
    /// The command ran and found a problem or a difference.
    Findings,
    /// The command line or the configuration is wrong; nothing was done.
    Usage,
    /// A state file or the state directory is unusable, or held by another daemon.
    State,
    /// A cluster refused or could not be reached.
    Peer,
    /// A second SIGTERM ended an orderly stop.
    Killed,
}

impl Exit {
    /// The exit code.
    pub fn code(self) -> u8 {
        match self {
            Exit::Ok => 0,
            Exit::Findings => 1,
            Exit::Usage => 2,
            Exit::State => 3,
            Exit::Peer => 4,
            // 128 + SIGTERM, what a shell reports for a process that the signal ended.
            Exit::Killed => 143,
        }
    }

    /// The name in JSON reports.
    pub fn as_str(self) -> &'static str {
        match self {
            Exit::Ok => "ok",
            Exit::Findings => "findings",
            Exit::Usage => "usage",
            Exit::State => "state",
            Exit::Peer => "peer",
            Exit::Killed => "killed",
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}

/// An exit code, and a message that says what went wrong and what to do.
pub(crate) type CommandFailure = (Exit, String);

/// Why a command did not do what was asked.
pub(crate) enum CommandError {
    Config(ConfigErrors),
    Other(Exit, String),
}

impl From<Declined> for CommandError {
    fn from(Declined(why): Declined) -> CommandError {
        CommandError::Other(Exit::Usage, why.to_owned())
    }
}

impl From<CommandFailure> for CommandError {
    fn from((exit, message): CommandFailure) -> CommandError {
        CommandError::Other(exit, message)
    }
}

impl From<StateDirError> for CommandError {
    fn from(error: StateDirError) -> CommandError {
        CommandError::Other(Exit::State, error.to_string())
    }
}
