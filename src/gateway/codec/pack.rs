//! Turns the byte stream of one direction of a connection into blocks. The start of an incomplete
//! frame is buffered until the frame is complete or fills a block.

use std::cell::RefCell;

use super::block::{self, Encoding, Format, MAX_BLOCK_LEN};
use super::columns::{Column, Compressor};
use super::effort::Effort;
use super::history::History;
use super::scan::{NextBlock, Scanner};
use super::split::Splitter;
use super::tracker::Direction;

thread_local! {
    /// All packers of a thread share these buffers. That is safe because a block is always packed
    /// within a single call.
    static WORKSPACE: RefCell<(Splitter, Compressor)> = RefCell::default();
}

/// The sending end of one direction of a connection.
#[derive(Debug)]
pub(crate) struct Packer {
    encoder: BlockEncoder,
    /// The buffered bytes of an incomplete frame, which have not been written to a block yet. There
    /// are always fewer than `MAX_BLOCK_LEN` of them.
    held: Vec<u8>,
}

impl Packer {
    pub(crate) fn new(direction: Direction, format: Format) -> Packer {
        let history = (format == Format::V2).then(History::new);
        let encoder = BlockEncoder { scanner: Scanner::new(direction), history };
        Packer { encoder, held: Vec::new() }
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
            let packed = self.encoder.write_blocks(&self.held, effort, false, out);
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
        let packed = self.encoder.write_blocks(rest, effort, false, out);
        self.hold(&rest[packed..]);
        if self.held.is_empty() {
            self.held = Vec::new();
        }
    }

    /// Writes all buffered bytes to blocks in `out`, without waiting for the rest of their frame.
    /// The stream can continue afterwards, but if the flush splits a header, the rest of that
    /// record or frame compresses less well.
    pub(crate) fn flush(&mut self, effort: Effort, out: &mut Vec<u8>) {
        self.encoder.write_blocks(&std::mem::take(&mut self.held), effort, true, out);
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

/// Writes the blocks of one stream, and remembers what they pass on to their successors.
#[derive(Debug)]
struct BlockEncoder {
    scanner: Scanner,
    /// This is `None` if the receiver's format has no history.
    history: Option<History>,
}

impl BlockEncoder {
    /// Appends to `out` as many blocks as can be made from `bytes`, and returns how many of `bytes`
    /// those blocks contain.
    fn write_blocks(
        &mut self,
        bytes: &[u8],
        effort: Effort,
        is_flush: bool,
        out: &mut Vec<u8>,
    ) -> usize {
        let mut packed = 0;
        while packed < bytes.len() {
            let window = &bytes[packed..bytes.len().min(packed + MAX_BLOCK_LEN)];
            let plain_len = match self.scanner.next_block(window, is_flush) {
                NextBlock::Incomplete => break,
                NextBlock::Plain => self.scanner.take_plain(window),
                // Even without compression the scanner walks through the messages. It must know
                // where the next one begins, because the effort may rise in the middle of a frame.
                NextBlock::Pieces if effort == Effort::Plain => {
                    self.scanner.take_pieces(window, |piece| piece.whole_len())
                }
                NextBlock::Pieces => {
                    packed += self.write_columns(window, effort, out);
                    continue;
                }
            };
            block::write_plain(&window[..plain_len], out);
            packed += plain_len;
        }
        packed
    }

    /// Appends one column-encoded block to `out`, and returns how many bytes of `window` it
    /// contains.
    fn write_columns(&mut self, window: &[u8], effort: Effort, out: &mut Vec<u8>) -> usize {
        let mut no_history = History::default();
        let (encoding, history, window) =
            match (&mut self.history, self.scanner.len_for_history(window)) {
                (Some(history), Some(len)) => (Encoding::History, history, &window[..len]),
                _ => (Encoding::Columns, &mut no_history, window),
            };
        WORKSPACE.with_borrow_mut(|(splitter, compressor)| {
            splitter.begin(&history.baseline);
            let len = self.scanner.take_pieces(window, |piece| splitter.add(piece));
            let columns = splitter.columns();
            let write_body =
                |out: &mut Vec<u8>| compressor.write(columns, &history.dictionaries, effort, out);
            // A block that falls back to plain bytes does not change the receiver's history.
            if block::write_columns(encoding, &window[..len], out, write_body) {
                history.baseline.clone_from(splitter.baseline());
                history.remember(&columns[Column::Payloads], &columns[Column::UserHeaders]);
            }
            len
        })
    }
}
