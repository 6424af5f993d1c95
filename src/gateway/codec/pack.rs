//! Turns the bytes of one direction of a connection into blocks.

use std::cell::RefCell;

use super::block::{self, MAX_BLOCK_LEN};
use super::columns::Compressor;
use super::effort::Effort;
use super::scan::{NextBlock, Scanner};
use super::split::Splitter;
use super::tracker::Direction;

thread_local! {
    /// All packers of a thread share these buffers, since each finishes a block in one call.
    static WORKSPACE: RefCell<(Splitter, Compressor)> =
        RefCell::new((Splitter::new(), Compressor::default()));
}

/// The sending end of one direction of a connection.
#[derive(Debug)]
pub(crate) struct Packer {
    scanner: Scanner,
    /// Bytes of an incomplete frame that are in no block yet. They are fewer than a block has.
    held: Vec<u8>,
}

impl Packer {
    pub(crate) fn new(direction: Direction) -> Packer {
        Packer { scanner: Scanner::new(direction), held: Vec::new() }
    }

    /// Takes the next bytes of the stream, and appends whole blocks to `out`. Afterwards, every
    /// complete frame is in a block, and less than [`MAX_BLOCK_LEN`] of an incomplete one is held.
    pub(crate) fn pack(&mut self, input: &[u8], effort: Effort, out: &mut Vec<u8>) {
        let mut rest = input;
        while !self.held.is_empty() && !rest.is_empty() {
            let held_before = self.held.len();
            let added = rest.len().min(MAX_BLOCK_LEN - held_before);
            self.hold(&rest[..added]);
            let packed = write_blocks(&mut self.scanner, &self.held, effort, false, out);
            if packed >= held_before {
                // All that is left is still in the input, which can be packed without a copy.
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

    /// Appends blocks with all bytes that are held. The stream can go on afterwards, but if this
    /// cuts a header in two, the rest of that record or frame is packed less tightly.
    pub(crate) fn flush(&mut self, effort: Effort, out: &mut Vec<u8>) {
        write_blocks(&mut self.scanner, &std::mem::take(&mut self.held), effort, true, out);
    }

    /// The number of bytes that were taken and are in no block yet.
    pub(crate) fn held_len(&self) -> usize {
        self.held.len()
    }

    /// Keeps `bytes`. The buffer grows as a vector does, but never beyond a block.
    fn hold(&mut self, bytes: &[u8]) {
        let needed = self.held.len() + bytes.len();
        if needed > self.held.capacity() {
            self.held.reserve_exact((4 * needed).min(MAX_BLOCK_LEN) - self.held.len());
        }
        self.held.extend_from_slice(bytes);
    }
}

/// Appends the blocks that can be made of `bytes`, and returns how many of the bytes they carry.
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
            // The scanner keeps its place among the messages, because the effort may rise.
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

/// Appends one block of columns, and returns how many bytes of `window` it carries.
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
