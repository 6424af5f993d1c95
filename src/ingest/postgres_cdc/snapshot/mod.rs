//! Sends the existing rows of a table while its changes stream. This module holds the decisions,
//! and `source::snapshots` runs them on a session.
//!
//! A table is read in chunks, in the order of its key. Each chunk is one short transaction:
//!
//! 1. The transaction locks the table against DDL and takes its snapshot.
//! 2. Another session commits a logical message, whose LSN is the *watermark*. Every transaction
//!    that the chunk can see has committed before it.
//! 3. Once the stream has passed the watermark, the rows are sent as they arrive. A row is left out
//!    if the stream has delivered a change of its key that the chunk cannot see.
//!
//! A table without a key is read in the order of its file, and a row is its own key in step 3.
//! A request may name an *order column*, which precedes the key in the order and in the cursor.

pub(crate) mod catalog;
pub(super) mod queue;
pub(super) mod sql;
#[cfg(test)]
mod tests;
pub(super) mod window;

/// The prefix of the logical messages that serve as watermarks.
pub(crate) const PREFIX: &str = "tidegate.snapshot";
