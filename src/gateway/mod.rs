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
//! [`server`] has the threads of `tidegate gateway`, and [`packing`] reads and writes the blocks at
//! both ends. The other modules contain the formats and the decisions, and do no I/O.

pub(crate) mod codec;
pub(crate) mod counters;
pub(crate) mod gate;
pub(crate) mod governor;
pub(crate) mod handshake;
pub(crate) mod packing;
pub(crate) mod server;
