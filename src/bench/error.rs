//! Errors of the benchmarks and the demo.

use std::io;
use std::process::ExitStatus;

use super::postgres::PostgresError;
use super::session::SessionError;
use crate::loopback::ControlError;
use crate::ops::exit::{CommandError, Exit};

/// Why a run has no result. `log` is the end of a child process's output.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The arguments do not go together, or name a file that cannot be used.
    #[error("{0}")]
    Usage(String),
    #[error("interrupted while waiting for {what}; {cleanup}")]
    Interrupted { what: String, cleanup: &'static str },
    #[error(
        "timed out after {waited} waiting for {what}; a slow machine needs fewer {advice}:\n{log}"
    )]
    TimeLimit { what: String, waited: String, advice: &'static str, log: String },
    #[error("{who} ended with {end} during {what}. Its last lines:\n{log}")]
    Ended { who: &'static str, end: ExitStatus, what: String, log: String },
    #[error("{who} has reported an error while the benchmark waited for {what}:\n{line}")]
    Stopped { who: &'static str, what: String, line: String },
    #[error("{what}: saw {seen}, expected {expected}; these figures would mean nothing")]
    Different { what: String, seen: u64, expected: u64 },
    #[error("the server's log has no line about slot {0:?}; see whether its messages are English")]
    NoStart(String),
    #[error("{what}: {why}")]
    Machine { what: &'static str, why: io::Error },
    #[error("the server at {address}: {why}")]
    Server { address: String, why: io::Error },
    #[error(
        "no program sdk_relay in {looked}; it is an example in tests/.sdk/, as the SDK is no \
         part of the daemon: build it with `cargo build {flags}-p tidegate-sdk --example \
         sdk_relay`"
    )]
    NoPeer { looked: String, flags: &'static str },
    #[error("the benchmark's own input was refused: {0}")]
    Refused(String),
    #[error("a built-in broker refused: {0}")]
    Broker(#[from] ControlError),
    #[error(transparent)]
    Postgres(#[from] PostgresError),
    #[error(transparent)]
    Session(#[from] SessionError),
}

impl From<BenchError> for CommandError {
    fn from(error: BenchError) -> CommandError {
        let exit = if matches!(error, BenchError::Usage(_)) { Exit::Usage } else { Exit::Findings };
        CommandError::Other(exit, error.to_string())
    }
}

impl BenchError {
    /// For `map_err`: the host refused `what`.
    pub fn machine(what: &'static str) -> impl Fn(io::Error) -> BenchError {
        move |why| BenchError::Machine { what, why }
    }

    /// Fails if a count is not the expected one.
    pub fn check_count(what: &str, seen: u64, expected: u64) -> Result<(), BenchError> {
        if seen == expected {
            return Ok(());
        }
        Err(BenchError::Different { what: what.to_owned(), seen, expected })
    }
}
