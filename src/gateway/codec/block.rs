//! Reads and writes the header of a block, and defines the errors for a damaged block.
//!
//! ```text
//! 0 encoding:1 | 1 packed_len:3 | 4 original_len:4 | 8 hash:8 | 16 body of packed_len bytes
//! ```
//!
//! Each field is shown with its offset and its size in bytes, and integers are little-endian. The
//! hash is the XXH3-64 of the original bytes, so the receiver can verify what it has unpacked. With
//! encoding 0, the body is the original bytes. With encoding 1, it consists of
//! [columns](super::columns), and must be shorter than the original bytes. Encoding 2 is like 1,
//! but its columns refer to the connection's [history](super::history).

use twox_hash::XxHash3_64;

use super::record::{u32_at, u64_at};

/// The length of every block's header.
pub(crate) const BLOCK_HEADER_LEN: usize = 16;
/// The maximum number of original bytes in one block. This also limits the body, which is never
/// longer than the original bytes.
pub(crate) const MAX_BLOCK_LEN: usize = 256 << 10;

/// The encodings that the receiver of a stream understands. Both ends agree on the format in their
/// handshake, and each value is the number that the handshake carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// Encodings 0 and 1, so that every block stands alone. Tidegate 0.4.0 knows only this format.
    V1 = 1,
    /// Encodings 0, 1 and 2.
    V2 = 2,
}

/// Why a block cannot be unpacked. The stream cannot continue after any of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnpackError {
    #[error("a block has the encoding {0}, expected 0, 1 or 2")]
    UnknownEncoding(u8),
    #[error("a block announces {0} original bytes, expected 1 to {MAX_BLOCK_LEN}")]
    OriginalLength(usize),
    #[error("a block has a body of {packed} bytes, which does not fit {original} original bytes")]
    PackedLength { packed: usize, original: usize },
    #[error("a column of a block cannot be decompressed: {0}")]
    Compression(&'static str),
    #[error("the columns of a block do not add up to its original bytes")]
    Columns,
    #[error("the unpacked bytes of a block do not match its hash")]
    Hash,
}

/// What the body of a block contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    Plain = 0,
    Columns = 1,
    History = 2,
}

/// A parsed block header, whose lengths have been checked against the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockHeader {
    pub(super) encoding: Encoding,
    packed_len: usize,
    original_len: usize,
    pub(super) hash: u64,
}

impl BlockHeader {
    /// Parses the header at the start of `bytes`. Returns `None` if the header is not complete yet.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Option<BlockHeader>, UnpackError> {
        let Some(header) = bytes.first_chunk::<BLOCK_HEADER_LEN>() else { return Ok(None) };
        let packed = (u32_at(header, 0) >> 8) as usize;
        let original = u32_at(header, 4) as usize;
        let (encoding, is_consistent) = match header[0] {
            0 => (Encoding::Plain, packed == original),
            1 => (Encoding::Columns, packed < original),
            2 => (Encoding::History, packed < original),
            other => return Err(UnpackError::UnknownEncoding(other)),
        };
        if !(1..=MAX_BLOCK_LEN).contains(&original) {
            return Err(UnpackError::OriginalLength(original));
        }
        if !is_consistent {
            return Err(UnpackError::PackedLength { packed, original });
        }
        let hash = u64_at(header, 8);
        Ok(Some(BlockHeader { encoding, packed_len: packed, original_len: original, hash }))
    }

    /// The length of the body that follows the header.
    pub(crate) fn packed_len(&self) -> usize {
        self.packed_len
    }

    /// The length of the block's data after it has been unpacked.
    pub(crate) fn original_len(&self) -> usize {
        self.original_len
    }
}

/// Appends an uncompressed block that contains `original`.
pub(super) fn write_plain(original: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&header(Encoding::Plain, original.len(), original));
    out.extend_from_slice(original);
}

/// Appends a block for `original`, whose body `write_body` writes. If that body turns out to be no
/// shorter than `original`, it is discarded and an uncompressed block is appended instead.
/// Returns whether the body was kept.
pub(super) fn write_columns(
    encoding: Encoding,
    original: &[u8],
    out: &mut Vec<u8>,
    write_body: impl FnOnce(&mut Vec<u8>),
) -> bool {
    let start = out.len();
    let body_start = start + BLOCK_HEADER_LEN;
    out.resize(body_start, 0);
    write_body(out);
    let packed_len = out.len() - body_start;
    let is_shorter = packed_len < original.len();
    if is_shorter {
        out[start..body_start].copy_from_slice(&header(encoding, packed_len, original));
    } else {
        out.truncate(start);
        write_plain(original, out);
    }
    is_shorter
}

fn header(encoding: Encoding, packed_len: usize, original: &[u8]) -> [u8; BLOCK_HEADER_LEN] {
    assert!((1..=MAX_BLOCK_LEN).contains(&original.len()), "the length of a block");
    let lengths = (original.len() as u64) << 32 | (packed_len as u64) << 8 | encoding as u64;
    (u128::from(XxHash3_64::oneshot(original)) << 64 | u128::from(lengths)).to_le_bytes()
}
