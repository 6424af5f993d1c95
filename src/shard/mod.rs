//! A shard: one pinned thread that owns its feeds, connections and state files.
//!
//! [`pipeline`] makes the decisions and is pure. [`driver`] is the only code that touches the
//! kernel, and [`event`] defines the commands and events between the two. [`snapshot`] holds the
//! values that a shard publishes.
//! [`nodes`] identifies the servers of a cluster, and [`ballot`] reads an end offset from a quorum
//! of them.

pub(crate) mod admin_command;
pub(crate) mod client;
pub(crate) mod cluster;
pub mod driver;
pub mod event;
pub mod mailbox;
pub(crate) mod mirror;
pub mod pin;
pub mod pipeline;
pub(crate) mod routed;
pub mod snapshot;
pub(crate) mod wait;

pub use crate::compat::paths::shard::*;
