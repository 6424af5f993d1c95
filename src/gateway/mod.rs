//! The link between a daemon and `tidegate gateway`, which carries Iggy's bytes in fewer of them.
//!
//! ```text
//!   daemon ── handshake, then blocks ──▶ gateway ── Iggy's protocol ──▶ node
//! ```
//!
//! This module has the formats and the decisions, and does no I/O. The sockets and threads of both
//! ends are in `shard::driver`.

pub(crate) mod codec;
pub(crate) mod counters;
pub(crate) mod gate;
pub(crate) mod governor;
pub(crate) mod handshake;
