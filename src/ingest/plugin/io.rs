//! The calls and answers that a plug-in source exchanges with the worker thread that supervises the
//! plug-in's child process.

use super::symbols::IncompatibleAbi;
use crate::plugin_abi::Reply;

/// Counts a source's child processes, so that the late answer of an earlier one is ignored.
pub(crate) type Session = u64;

/// A call of the plug-in. Only `Close` is sent while another one is unanswered.
#[derive(Debug)]
pub(crate) enum PluginCall {
    /// Starts a child process, and asks for the mode.
    Load,
    Open(Option<Vec<u8>>),
    Poll,
    Commit(Vec<u8>),
    Abandon(Vec<u8>),
    /// Ends the child process. It has no answer.
    Close,
}

/// Why a call has no reply. The child process has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PluginError {
    #[error(transparent)]
    IncompatibleAbi(#[from] IncompatibleAbi),
    /// The library cannot be loaded, or it crashed, hung or sent garbage.
    #[error("{0}")]
    Broken(String),
}

/// The answer to a [`PluginCall`].
pub(crate) type PluginAnswer = Result<Reply, PluginError>;
