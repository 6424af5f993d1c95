//! The protocol between a daemon and `tidegate gateway`, which compresses Iggy's traffic.
//!
//! Iggy has no compression of its own. To save bandwidth between two sites, the operator runs a
//! gateway next to the remote cluster. The daemon sends it compressed blocks, and the gateway
//! passes the original bytes on to an Iggy node. Replies travel back in the same way.
//!
//! ```text
//!   daemon ── handshake, then blocks ──▶ gateway ── Iggy's protocol ──▶ node
//! ```
//!
//! This module contains the formats and the decisions, and does no I/O. The sockets and threads of
//! both ends are in `shard::driver`.

pub(crate) mod codec;
pub(crate) mod counters;
pub(crate) mod gate;
pub(crate) mod governor;
pub(crate) mod handshake;
