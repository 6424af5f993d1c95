//! The Postgres frontend/backend protocol (3.0), sans-IO: bytes ↔ values, no sockets, clocks or
//! threads. Input is never copied on the replication path and never trusted: a malformed message is
//! a typed error that carries what was seen.
//!
//! * [`frame`] message framing
//! * [`startup`] from SSLRequest to the first ReadyForQuery; `auth` authentication; [`end_point`]
//!   channel binding; `startup_error` failures and their advice
//! * [`query`] simple and extended queries and their results; `data_row` rows read in place
//! * [`replication`] CopyBoth: WAL data, keepalives, status updates, and the slot commands
//! * [`pgoutput`] and [`test_decoding`] the output plugins' messages; [`value`] their values as
//!   JSON, by the types in [`oid`]
//! * [`lsn`] WAL positions; [`error`] protocol errors and server errors

mod auth;
pub(crate) mod data_row;
pub mod end_point;
pub mod error;
pub mod frame;
pub mod lsn;
pub(crate) mod money;
pub mod oid;
pub mod pgoutput;
pub mod query;
mod reader;
pub mod replication;
pub mod startup;
mod startup_error;
pub mod test_decoding;
pub(crate) mod time_text;
pub mod value;

pub use error::{Notice, PgWireError, ServerError};
pub use lsn::Lsn;
