//! Capturing a Postgres database through a logical replication slot, as decisions without I/O.
//!
//! [`Setup`] checks or makes slot and publication; [`Stream`] turns replication messages
//! into [`Row`]s; [`Envelope`] writes a row as a message; [`confirm::Confirm`] decides what the
//! server is told. The rest is what these share: [`position`], [`relation`], [`spill`],
//! [`lineage`], [`test_decoding`], [`ids`], [`coalesce`], [`backlog`].

pub mod backlog;
pub mod coalesce;
pub mod confirm;
pub mod envelope;
mod error;
mod filter;
pub mod ids;
pub mod lineage;
pub mod position;
pub mod relation;
pub mod row;
pub mod setup;
pub(crate) mod source;
pub mod spill;
pub mod stream;
mod subtransactions;
pub(crate) mod test_decoding;
#[cfg(any(test, feature = "sabotage"))]
pub mod wire;

pub use envelope::{Envelope, EnvelopeError, EnvelopeOptions, NoPayload, Rendered};
pub use error::StreamError;
pub use position::{Position, Timelines, Unfinished};
pub use relation::{Relation, RelationColumn};
pub use row::{Item, Op, Row, Spill, TxHead};
pub use setup::{Setup, SetupDone, SetupOptions};
pub use stream::{Stream, StreamCounters, StreamOptions};

pub use crate::compat::paths::ingest_postgres_cdc::*;
