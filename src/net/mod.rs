//! The parts of a connection that every protocol shares, and the connection to Postgres.
//!
//! [`resolve`] finds addresses and credentials off the calling thread, [`dial`] connects, [`tls`]
//! encrypts, and [`duplex`] runs a reader and a writer in one task. [`pg`] is built on them, and so
//! are the Iggy client and the gateway.
//!
//! The future of a read or a write in flight is never dropped, because monoio would lose the bytes
//! that it has already transferred. To stop such an operation, its connection is reset, which makes
//! it fail ([`socket`]).

#![allow(clippy::disallowed_methods, reason = "sockets and their clocks live here")]

pub(crate) mod access;
pub(crate) mod congestion;
pub(crate) mod counters;
pub(crate) mod dial;
pub(crate) mod duplex;
pub(crate) mod error;
pub(crate) mod login_pacer;
pub(crate) mod meter;
pub(crate) mod pg;
pub(crate) mod probe;
pub(crate) mod resolve;
pub(crate) mod server_tls;
pub(crate) mod socket;
pub(crate) mod tcp;
pub(crate) mod tls;
pub(crate) mod transport;
