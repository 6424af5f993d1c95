//! Change data capture from a Postgres logical replication slot. This module does no I/O.
//!
//! `source::PostgresCdc` implements the `Source` contract that a routed feed runs. It drives four
//! parts:
//!
//! * [`Setup`] checks or creates the slot and the publication.
//! * [`Stream`] decodes replication messages into `Row`s. It keeps table definitions in
//!   `postgres::relation`, buffers streamed transactions in [`spill`], and reads the text plug-in's
//!   output with `test_decoding`.
//! * `Envelope` encodes a row as a message, whose id comes from [`ids`].
//! * [`confirm::Confirm`] decides which LSN is reported to the server, and when.
//!
//! [`position`] is the restart point, [`lineage`] follows tables across renames, [`coalesce`] paces
//! socket reads, and [`backlog`] detects that the capture is lagging.

pub mod backlog;
pub mod coalesce;
pub(crate) mod columns;
pub mod confirm;
mod deferrable_key;
mod error;
mod filter;
mod headroom;
pub mod ids;
pub mod lineage;
pub(crate) mod membership;
pub(crate) mod migrations;
pub(crate) mod partitions;
pub mod position;
pub(crate) mod publication_change;
pub(crate) mod schemas;
pub mod setup;
pub(crate) mod snapshot;
pub(crate) mod source;
pub mod spill;
pub mod stream;
mod subtransactions;
pub(crate) mod table_record;
pub(crate) mod test_decoding;
mod unwritable;
#[cfg(test)]
pub mod wire;

pub use crate::ingest::postgres::row::{Item, Op, Spill};
pub use error::StreamError;
pub use position::{Position, Timelines, Unfinished};
pub use setup::{Setup, SetupDone};
pub use stream::{Stream, StreamSettings};
