//! Turns the byte stream of one direction of a connection into blocks. The start of an incomplete
//! frame is buffered until the frame is complete or fills a block.

use std::cell::RefCell;

use super::block::{self, MAX_BLOCK_LEN};
use super::columns::Compressor;
use super::effort::Effort;
use super::scan::{NextBlock, Scanner};
use super::split::Splitter;
use super::tracker::Direction;

thread_local! {
    /// All packers of a thread share these buffers. That is safe because a block is always packed
    /// within a single call.
    static WORKSPACE: RefCell<(Splitter, Compressor)> =
        RefCell::new((Splitter::new(), Compressor::default()));
}

/// The sending end of one direction of a connection.
#[derive(Debug)]
pub(crate) struct Packer {
    scanner: Scanner,
    /// The buffered bytes of an incomplete frame, which have not been written to a block yet. There
    /// are always fewer than `MAX_BLOCK_LEN` of them.
    held: Vec<u8>,
}

impl Packer {
    pub(crate) fn new(direction: Direction) -> Packer {
        Packer { scanner: Scanner::new(direction), held: Vec::new() }
    }

    /// Takes the next bytes of the stream, and appends whole blocks to `out`. When it returns,
    /// every complete frame has been written to a block. Fewer than [`MAX_BLOCK_LEN`] bytes of an
    /// incomplete frame may remain buffered.
    pub(crate) fn pack(&mut self, input: &[u8], effort: Effort, out: &mut Vec<u8>) {
        let mut rest = input;
        while !self.held.is_empty() && !rest.is_empty() {
            let held_before = self.held.len();
            let added = rest.len().min(MAX_BLOCK_LEN - held_before);
            self.hold(&rest[..added]);
            let packed = write_blocks(&mut self.scanner, &self.held, effort, false, out);
            if packed >= held_before {
                // The remaining bytes are all still in `input`, so they can be packed from there
                // without being copied.
                self.held.clear();
                rest = &rest[packed - held_before..];
            } else {
                self.held.drain(..packed);
                rest = &rest[added..];
            }
        }
        let packed = write_blocks(&mut self.scanner, rest, effort, false, out);
        self.hold(&rest[packed..]);
        if self.held.is_empty() {
            self.held = Vec::new();
        }
    }

    /// Writes all buffered bytes to blocks in `out`, without waiting for the rest of their frame.
    /// The stream can continue afterwards, but if the flush splits a header, the rest of that
    /// record or frame compresses less well.
    pub(crate) fn flush(&mut self, effort: Effort, out: &mut Vec<u8>) {
        write_blocks(&mut self.scanner, &std::mem::take(&mut self.held), effort, true, out);
    }

    /// The number of buffered bytes that have not been written to a block yet.
    pub(crate) fn held_len(&self) -> usize {
        self.held.len()
    }

    /// Appends `bytes` to the buffer. Its capacity grows geometrically, but never beyond the size
    /// of a block.
    fn hold(&mut self, bytes: &[u8]) {
        let needed = self.held.len() + bytes.len();
        if needed > self.held.capacity() {
            self.held.reserve_exact((4 * needed).min(MAX_BLOCK_LEN) - self.held.len());
        }
        self.held.extend_from_slice(bytes);
    }
}

/// Appends to `out` as many blocks as can be made from `bytes`, and returns how many of `bytes`
/// those blocks contain.
fn write_blocks(
    scanner: &mut Scanner,
    bytes: &[u8],
    effort: Effort,
    is_flush: bool,
    out: &mut Vec<u8>,
) -> usize {
    let mut packed = 0;
    while packed < bytes.len() {
        let window = &bytes[packed..bytes.len().min(packed + MAX_BLOCK_LEN)];
        let plain_len = match scanner.next_block(window, is_flush) {
            NextBlock::Incomplete => break,
            NextBlock::Plain => scanner.take_plain(window),
            // Even without compression the scanner walks through the messages. It must know where
            // the next one begins, because the effort may rise in the middle of a frame.
            NextBlock::Pieces if effort == Effort::Plain => {
                scanner.take_pieces(window, |piece| piece.whole_len())
            }
            NextBlock::Pieces => {
                packed += write_columns(scanner, window, effort, out);
                continue;
            }
        };
        block::write_plain(&window[..plain_len], out);
        packed += plain_len;
    }
    packed
}

/// Appends one column-encoded block to `out`, and returns how many bytes of `window` it contains.
fn write_columns(scanner: &mut Scanner, window: &[u8], effort: Effort, out: &mut Vec<u8>) -> usize {
    WORKSPACE.with_borrow_mut(|(splitter, compressor)| {
        splitter.clear();
        let len = scanner.take_pieces(window, |piece| splitter.add(piece));
        block::write_columns(&window[..len], out, |out| {
            compressor.write(splitter.columns(), effort, out);
        });
        len
    })
}
