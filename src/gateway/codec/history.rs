//! What both ends remember of one direction of a connection, so that a block need not repeat it.
//!
//! A mirror that has caught up exchanges many small frames that resemble each other, and lists the
//! same topics again and again. Such a block compresses badly by itself, but well against its
//! predecessors.
//!
//! Only blocks with [`Encoding::History`](super::block::Encoding) read or change the history.
//! Frames with credentials travel in plain blocks, and therefore never enter it. Both ends must
//! keep exactly the same bytes, so the rules and sizes in this file are part of format 2.

use super::block::MAX_BLOCK_LEN;
use super::columns::{Column, Columns};
use super::record::RecordHeader;

/// The number of bytes at the start of a piece of framing that are sent as differences. It covers a
/// frame's header and the longest body that counts as framing.
const REMEMBERED_FRAMING_LEN: usize = 1280;
/// A column is compressed against this many times its own length of history. zstd must index that
/// history for each block, so the time to pack a block stays proportional to its size.
const REACH_FACTOR: usize = 4;
/// A short column is compressed against this much history. With JSON events, four times as much
/// saves only another 7 % of the payloads' compressed size.
const MIN_REACH: usize = 8 << 10;
/// zstd would parse a dictionary that begins with these bytes, instead of using it as plain text.
const DICTIONARY_MAGIC: [u8; 4] = [0x37, 0xa4, 0x30, 0xec];

/// The history of one direction of a connection, which takes at most 266 KiB. The default value
/// never remembers a column or framing, and serves for a block that stands alone.
#[derive(Debug, Default)]
pub(super) struct History {
    pub baseline: Baseline,
    pub dictionaries: Columns<Dictionary>,
}

impl History {
    /// The history at the start of a connection.
    pub(super) fn new() -> History {
        let mut history = History::default();
        history.baseline.framing = vec![0; REMEMBERED_FRAMING_LEN];
        history.dictionaries[Column::Payloads].limit = MAX_BLOCK_LEN;
        history.dictionaries[Column::UserHeaders].limit = MIN_REACH;
        history
    }

    /// Adds the two columns of a block that later blocks are compressed against.
    pub(super) fn remember(&mut self, payloads: &[u8], user_headers: &[u8]) {
        self.dictionaries[Column::Payloads].append(payloads);
        self.dictionaries[Column::UserHeaders].append(user_headers);
    }
}

/// The most recent values of the fields that are sent as differences.
#[derive(Clone, Debug)]
pub(super) struct Baseline {
    pub id: u128,
    pub record: RecordHeader,
    /// The most recent byte of framing at each position. It is empty in a block that stands alone,
    /// whose framing is sent unchanged.
    framing: Vec<u8>,
}

impl Default for Baseline {
    fn default() -> Baseline {
        Baseline { id: 0, record: [0; _], framing: Vec::new() }
    }
}

impl Baseline {
    /// Replaces each byte by its difference from the previous framing. Most differences are zero,
    /// because consecutive headers differ only in their sizes and request numbers.
    pub(super) fn subtract_framing(&mut self, framing: &mut [u8]) {
        for (byte, previous) in framing.iter_mut().zip(&mut self.framing) {
            (*byte, *previous) = (byte.wrapping_sub(*previous), *byte);
        }
    }

    /// Restores the framing from the differences that [`Baseline::subtract_framing`] has left.
    pub(super) fn add_framing(&mut self, differences: &mut [u8]) {
        for (byte, previous) in differences.iter_mut().zip(&mut self.framing) {
            *byte = byte.wrapping_add(*previous);
            *previous = *byte;
        }
    }
}

/// The most recent bytes of one column, which zstd uses as a dictionary for the next block.
#[derive(Debug, Default)]
pub(super) struct Dictionary {
    bytes: Vec<u8>,
    /// The longest reach of any block so far. No more than this is kept, so a connection with only
    /// small blocks needs little memory.
    kept_len: usize,
    limit: usize,
}

impl Dictionary {
    /// Returns the bytes against which a column of `len` bytes is compressed.
    pub(super) fn for_column(&self, len: usize) -> &[u8] {
        let recent = last_bytes(&self.bytes, self.reach(len));
        if recent.starts_with(&DICTIONARY_MAGIC) { &recent[1..] } else { recent }
    }

    fn reach(&self, column_len: usize) -> usize {
        (REACH_FACTOR * column_len).max(MIN_REACH).min(self.limit)
    }

    fn append(&mut self, column: &[u8]) {
        if column.is_empty() {
            return;
        }
        self.kept_len = self.kept_len.max(self.reach(column.len()));
        let added = last_bytes(column, self.kept_len);
        self.bytes.drain(..(self.bytes.len() + added.len()).saturating_sub(self.kept_len));
        self.bytes.reserve_exact(self.kept_len - self.bytes.len());
        self.bytes.extend_from_slice(added);
    }
}

fn last_bytes(bytes: &[u8], most: usize) -> &[u8] {
    &bytes[bytes.len().saturating_sub(most)..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_keeps_the_newest_bytes_within_its_limits() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut history = History::new();
        let mut all = Vec::new();
        for (longest, most_kept) in [(2 << 10, 8 << 10), (MAX_BLOCK_LEN, MAX_BLOCK_LEN)] {
            for _ in 0..30 {
                let mut column = vec![0; rng.usize(1..=longest)];
                rng.fill(&mut column);
                history.remember(&column, &column);
                all.append(&mut column);
                for (column, most) in [(Column::Payloads, most_kept), (Column::UserHeaders, 8192)] {
                    let kept = &history.dictionaries[column].bytes;
                    assert!(!kept.is_empty() && all.ends_with(kept) && kept.capacity() <= most);
                }
            }
        }
    }
}
