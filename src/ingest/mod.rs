//! Where messages come from. One file per kind of source; each is a pure state machine over
//! polls and their replies.
//!
//! [`iggy`] reads one partition of an Iggy topic; [`history`] tells a moved log from another one.

pub mod history;
pub mod iggy;
pub mod postgres_cdc;

pub use crate::config::SourceMode as Mode;

/// The contract of a source towards the shard. Reading and committing are commands and events
/// of the concrete machine; what every source owes is its mode and the position it resumes at.
pub trait Source {
    /// See [`Mode`].
    fn mode(&self) -> Mode;
    /// Next upstream position to read.
    fn position(&self) -> u64;
}
