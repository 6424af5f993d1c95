//! Packs one direction of an Iggy connection into blocks, and gives every byte back.
//!
//! A [`Packer`] takes the stream in pieces of any size and appends whole blocks. The reader waits
//! for [`BLOCK_HEADER_LEN`] bytes, learns from [`BlockHeader::parse`] how long the body is, and
//! passes the body to an [`Unpacker`]. No block depends on another, so the [`Effort`] may change
//! at any time. A [`FrameTracker`] follows the frames of the original stream.
//!
//! [`scan`] finds the records and messages in the stream, [`split`] writes them into [`columns`],
//! and [`join`] puts them together again. The checksums and offsets that the receiver can compute
//! are left out. A message whose checksum is wrong is carried as it is, so that the damage stays
//! visible. Frames that may carry credentials, and all that is not recognized, are not compressed.
//!
//! The zstd contexts and the columns' buffers belong to the thread, so an idle connection holds no
//! memory apart from its `Packer`, which has a few hundred bytes.

mod block;
mod columns;
mod effort;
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

pub(crate) use block::{BLOCK_HEADER_LEN, BlockHeader, MAX_BLOCK_LEN, UnpackError};
pub(crate) use effort::Effort;
pub(crate) use pack::Packer;
pub(crate) use tracker::{Direction, Frame, FrameTracker};
pub(crate) use unpack::Unpacker;
