//! The parts that both Postgres sources share: [`super::postgres_cdc`], which reads a replication
//! slot, and [`super::postgres_poll`], which queries tables. This module does no I/O.
//!
//! A [`row::Row`] belongs to a table whose definition is a [`relation::Relation`]. [`envelope`]
//! encodes the row as a message, and [`columns`] applies the options about single columns. A
//! problem with the server or a table is a [`finding::Finding`], and [`errors`] decides whether a
//! source retries after it or stops.

pub(crate) mod catalog;
pub(crate) mod columns;
pub mod envelope;
pub(crate) mod errors;
pub(crate) mod finding;
pub(crate) mod fix;
pub(crate) mod naming;
pub mod relation;
pub mod row;
pub(crate) mod service;
