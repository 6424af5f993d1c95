//! The monoio driver: the only code of a shard that touches the kernel.
//!
//! The driver performs each output of the pipeline, reports the result as exactly one input, and
//! decides nothing itself. [`shard`] is the event loop of one pinned thread. [`conn`] is a
//! connection to Iggy and [`pg`] one to Postgres; both are built on [`dial`], [`duplex`] and
//! [`tls`]. [`files`] writes state files. [`gateway`] has the threads of `tidegate gateway`.
//! Threads share only mailboxes.
//!
//! The future of a read or a write in flight is never dropped, because monoio would lose the bytes
//! that it has already transferred. To stop such an operation, the driver resets its connection,
//! which makes it fail ([`socket`]).

#![allow(clippy::disallowed_methods, reason = "clocks, sockets and threads live here")]

pub(crate) mod access;
mod alarm;
#[doc(hidden)]
pub mod allocator;
pub mod child;
pub mod clock;
mod congestion;
pub mod conn;
mod connect;
mod dial;
mod duplex;
pub(crate) mod environment;
mod fence;
pub mod files;
pub mod frames;
pub(crate) mod gateway;
pub(crate) mod in_process;
pub mod intake;
pub mod limits;
pub mod link;
pub(crate) mod log_limit;
mod login;
pub(crate) mod meter;
pub(crate) mod notify;
mod packing;
pub mod pg;
pub(crate) mod plugin;
mod probe;
pub mod queue;
pub mod resolve;
pub mod runtime;
pub mod shard;
pub mod signals;
mod socket;
pub(crate) mod spills;
pub(crate) mod stream;
mod tcp;
pub(crate) mod tls;
pub(crate) mod traffic;
mod transport;
pub mod wake;
