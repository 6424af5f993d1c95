//! Where messages come from. Every source is a pure state machine.
//!
//! A routed source implements the contract in [`source`] and requests I/O through [`io`]. The
//! mirror reads with [`iggy`] instead, and detects a replaced log with [`history`].

pub mod history;
pub mod iggy;
pub(crate) mod io;
pub(crate) mod pg_io;
pub mod postgres_cdc;
pub(crate) mod random;
pub(crate) mod source;

pub use crate::compat::ingest::*;
