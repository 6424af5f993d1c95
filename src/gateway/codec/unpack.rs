//! Turns blocks back into the original bytes of the connection, and verifies them against the hash
//! in each block's header.

use std::cell::RefCell;

use twox_hash::XxHash3_64;

use super::block::{BLOCK_HEADER_LEN, BlockHeader, Encoding, UnpackError};
use super::columns::{Column, Decompressor};
use super::history::History;
use super::join::join;

thread_local! {
    /// All unpackers of a thread share these buffers. That is safe because a block is always
    /// unpacked within a single call.
    static WORKSPACE: RefCell<(Decompressor, Vec<u8>)> = RefCell::default();
}

/// The receiving end of one direction of a connection. It reads every format, because each block
/// names its encoding. It must get the blocks in order, and cannot continue after an error.
#[derive(Debug)]
pub(crate) struct Unpacker {
    history: History,
}

impl Unpacker {
    pub(crate) fn new() -> Unpacker {
        Unpacker { history: History::new() }
    }

    /// Unpacks the block with this header and body, and appends its original bytes to `out`. After
    /// an error `out` is unchanged, so no damaged byte can be passed on.
    pub(crate) fn unpack(
        &mut self,
        header: &BlockHeader,
        body: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), UnpackError> {
        let start = out.len();
        let result = decode(header, body, &mut self.history, out).and_then(|()| {
            let is_intact = XxHash3_64::oneshot(&out[start..]) == header.hash;
            if is_intact { Ok(()) } else { Err(UnpackError::Hash) }
        });
        if result.is_err() {
            out.truncate(start);
        }
        result
    }

    /// Unpacks the block at the start of `bytes` into `out`, and returns how many of `bytes` the
    /// block occupied, including its header. Returns `None` if the block is not complete yet.
    pub(crate) fn unpack_next(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<usize>, UnpackError> {
        let Some(header) = BlockHeader::parse(bytes)? else { return Ok(None) };
        let len = BLOCK_HEADER_LEN + header.packed_len();
        let Some(body) = bytes.get(BLOCK_HEADER_LEN..len) else { return Ok(None) };
        self.unpack(&header, body, out).map(|()| Some(len))
    }
}

fn decode(
    header: &BlockHeader,
    body: &[u8],
    history: &mut History,
    out: &mut Vec<u8>,
) -> Result<(), UnpackError> {
    let original = header.original_len();
    if body.len() != header.packed_len() {
        return Err(UnpackError::PackedLength { packed: body.len(), original });
    }
    let history = match header.encoding {
        Encoding::Plain => {
            out.extend_from_slice(body);
            return Ok(());
        }
        Encoding::Columns => &mut History::default(),
        Encoding::History => history,
    };
    WORKSPACE.with_borrow_mut(|(decompressor, hashed)| {
        let columns = decompressor.read(body, original, &history.dictionaries)?;
        history.remember(columns[Column::Payloads].unread(), columns[Column::UserHeaders].unread());
        let start = out.len();
        out.resize(start + original, 0);
        join(columns, &mut history.baseline, &mut out[start..], hashed)
    })
}
