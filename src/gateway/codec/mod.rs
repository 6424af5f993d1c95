//! Compresses one direction of an Iggy connection into blocks, and restores it byte for byte.
//!
//! A [`Packer`] takes the stream in pieces of any size and produces whole blocks. The receiver
//! reads [`BLOCK_HEADER_LEN`] bytes, gets the body's length from [`BlockHeader::parse`], and gives
//! the body to an [`Unpacker`]. The [`Effort`] may change at any time. A [`FrameTracker`] finds the
//! boundaries of requests and replies in the original stream.
//!
//! Similar values compress best together, so messages are stored by column: all ids, all payloads
//! and so on. [`scan`] finds the records (Iggy's batches) and their messages, [`split`] writes them
//! into [`columns`], and [`join`] reassembles them. Checksums and offsets that the receiver can
//! compute are omitted. A message with a wrong checksum is sent whole, so that the damage stays
//! visible. Frames that may contain credentials, and unrecognized data, are not compressed.
//!
//! In [`Format::V2`], small blocks and listings are compressed against the connection's
//! [`history`]. The zstd contexts and column buffers belong to the thread.

mod block;
mod columns;
mod effort;
mod history;
mod join;
mod pack;
mod record;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod samples;
mod scan;
mod split;
#[cfg(test)]
mod tests;
mod tracker;
mod unpack;

pub(crate) use block::{BLOCK_HEADER_LEN, BlockHeader, Format, MAX_BLOCK_LEN, UnpackError};
pub(crate) use effort::Effort;
pub(crate) use pack::Packer;
pub(crate) use tracker::{Direction, Frame, FrameTracker};
pub(crate) use unpack::Unpacker;
