//! A shard: one pinned thread that owns its feeds, connections and state files.
//!
//! [`pipeline`] makes all decisions and does no I/O. [`driver`] is the only code that touches the
//! kernel, and [`event`] defines the inputs and outputs that pass between the two. The pipeline
//! runs two kinds of feeds: `mirror` copies one partition between Iggy clusters, and `routed`
//! delivers the messages of any other source.
//!
//! `client` speaks to one Iggy cluster over one connection, and `cluster` finds out which node
//! leads a partition. [`mailbox`] connects the shard to the other threads, and [`snapshot`] holds
//! the status reports that it sends there.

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
