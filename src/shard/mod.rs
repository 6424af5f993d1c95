//! A shard: one pinned thread that owns its feeds, connections and state files.
//!
//! [`pipeline`] decides and is pure; [`event`] is the language between it and [`driver`], which
//! is the only code that touches the kernel; [`snapshot`] is what a shard publishes. [`rebuild`]
//! reads a lost position back, for the command line; [`nodes`] tells the servers of a cluster
//! apart, [`ballot`] what they say together.

pub(crate) mod admin_command;
pub(crate) mod cluster;
pub mod driver;
pub mod event;
pub mod mailbox;
pub(crate) mod mirror;
pub mod pin;
pub mod pipeline;
pub mod rebuild;
pub(crate) mod routed;
pub mod snapshot;

pub use crate::compat::paths::shard::*;
