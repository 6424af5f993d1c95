//! Decides where messages go, what is sent next and what a reply means. This module does no I/O.
//!
//! A mirror uses only [`dispatch`], the send window of one destination partition (I2).
//!
//! A routed feed owns one `producer::Producer`, and its source appends messages to that producer
//! through `writer::BatchWriter`. A message passes these stages:
//!
//! 1. `rules` chooses its topic, and `transform` edits its payload. [`route`] and [`admission`]
//!    find its entry among the [`destinations`], and [`partition`] chooses its partition.
//! 2. [`group`] writes it into the open batch, and [`linger`] decides when that batch closes.
//! 3. `queues` sends the closed batches, in order per partition, and tracks the acks.
//!
//! [`ensure`] creates missing topics, [`failure`] classifies failed requests, [`breaker`] suspends
//! a failing destination, and [`explain`] is a dry run of routing. For both engines, `send_size`
//! sizes the sends, `send_limit` finds a frame limit, and `verdict` decides what is lost.

pub mod admission;
pub mod breaker;
pub(crate) mod dead_letter;
pub mod destinations;
pub mod dispatch;
pub mod ensure;
pub mod explain;
pub mod failure;
#[cfg(test)]
mod fixture;
pub mod group;
pub mod linger;
pub(crate) mod naming;
pub mod partition;
pub(crate) mod producer;
pub(crate) mod queues;
pub mod route;
mod rules;
pub(crate) mod send_limit;
pub(crate) mod send_size;
pub(crate) mod stamp;
pub(crate) mod transform;
pub(crate) mod verdict;
pub(crate) mod writer;

pub use failure::Failure;
