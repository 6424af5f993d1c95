//! A shard: one pinned thread that owns its feeds, connections and state files.
//!
//! [`pipeline`] makes all decisions and does no I/O. [`driver`] is the only code that touches the
//! kernel, and [`event`] defines the inputs and outputs that pass between the two. The pipeline
//! runs two kinds of feeds: `mirror` copies one partition between Iggy clusters, and `routed`
//! delivers the messages of any other source.
//!
//! [`cluster`] connects a feed to the node that leads a partition, and [`message`] defines what a
//! shard exchanges with the control thread.

pub(crate) mod cluster;
pub mod driver;
pub mod event;
pub(crate) mod message;
pub(crate) mod mirror;
pub mod pipeline;
pub(crate) mod routed;
