//! The columns of a block's body, the numbers in them, and their compression.
//!
//! A body has its columns in the order of [`Column`], and leaves out empty ones at its end. Each
//! begins with a number: four times its length, plus its [`Form`]. Numbers are LEB128, and
//! differences are zigzag-encoded first, so that small negative ones are short too.

use std::ops::{Index, IndexMut};

use zstd::zstd_safe::{self, CCtx, DCtx};

use super::block::UnpackError;
use super::effort::Effort;

/// A shorter column is not worth the header of a zstd frame and the time to set up its tables.
const MIN_COMPRESSED_LEN: usize = 128;
/// The level of all columns but the payloads and the user headers, which gain little from more.
const FIELD_LEVEL: i32 = 1;
/// The level of payloads that look random. It takes almost no time, and still finds a payload that
/// is repeated.
const REPEATS_ONLY_LEVEL: i32 = -64;
/// A column is sampled in so many places, of so many bytes each, to see whether it looks random.
const SAMPLE_PLACES: usize = 16;
const SAMPLE_LEN: usize = 32;

/// Similar values compress best together. Keeping the payloads apart from the framing also means
/// that no payload can be chosen to guess a session's number from the compressed size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Column {
    /// The [`Instruction`]s that put the block together, and the counters of each record.
    Layout,
    /// Protocol headers in groups of eight bytes: a bit mask of the bytes that are not zero, and
    /// those bytes. A mask of 0 is followed by the number of further groups that are all zero.
    Framing,
    /// The payloads, and bytes without a known structure.
    Payloads,
    PayloadLengths,
    /// For each message, the number of bytes that it has in `Ids`.
    IdLengths,
    /// The difference of each id from the one before, without its leading zero bytes.
    Ids,
    /// The difference of each message's time from that of the one before it in its instruction.
    MessageTimes,
    UserHeaderLengths,
    /// The differences of each record's two times from those of the record before.
    RecordTimes,
    UserHeaders,
}

const COLUMN_COUNT: usize = Column::UserHeaders as usize + 1;

/// What follows the length of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// Its bytes.
    Raw = 0,
    /// The length of a zstd frame, and that frame.
    Zstd = 1,
    /// The one byte that it repeats.
    Constant = 2,
    /// Its least byte, and for each byte four bits with the distance from that, low bits first.
    Nibbles = 3,
}

impl Form {
    fn write(self, column: &[u8], out: &mut Vec<u8>) {
        write_number(out, (column.len() as u64) << 2 | self as u64);
    }
}

/// One step of the layout. It is written as one number: four times its count, plus its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Instruction {
    /// So many bytes from [`Column::Framing`].
    Framing = 0,
    /// So many bytes from [`Column::Payloads`].
    Content = 1,
    /// So many messages, whose offset deltas count up from the next number in the layout.
    Messages = 2,
    /// Like `Messages`, after a record's header whose length, count and checksum follow from them.
    Record = 3,
}

impl Instruction {
    pub(super) fn write(self, count: usize, layout: &mut Vec<u8>) {
        write_number(layout, (count as u64) << 2 | self as u64);
    }

    pub(super) fn read(layout: &mut ColumnReader) -> Result<(Instruction, usize), UnpackError> {
        use Instruction::{Content, Framing, Messages, Record};
        let number = layout.length()?;
        Ok(([Framing, Content, Messages, Record][number & 3], number >> 2))
    }
}

/// One value for each column.
#[derive(Debug, Default)]
pub(super) struct Columns<T>([T; COLUMN_COUNT]);

impl<T> Index<Column> for Columns<T> {
    type Output = T;

    #[inline(always)]
    fn index(&self, column: Column) -> &T {
        &self.0[column as usize]
    }
}

impl<T> IndexMut<Column> for Columns<T> {
    #[inline(always)]
    fn index_mut(&mut self, column: Column) -> &mut T {
        &mut self.0[column as usize]
    }
}

impl Columns<Vec<u8>> {
    pub(super) fn clear(&mut self) {
        self.0.iter_mut().for_each(Vec::clear);
    }
}

impl Columns<ColumnReader<'_>> {
    pub(super) fn are_used_up(&self) -> bool {
        self.0.iter().all(ColumnReader::is_empty)
    }
}

/// Writes the bodies of blocks.
#[derive(Default)]
pub(super) struct Compressor {
    context: CCtx<'static>,
    frame: Vec<u8>,
}

impl Compressor {
    /// Appends the columns to `out`.
    pub(super) fn write(&mut self, columns: &Columns<Vec<u8>>, effort: Effort, out: &mut Vec<u8>) {
        let used = columns.0.iter().rposition(|column| !column.is_empty());
        for (nth, column) in columns.0.iter().enumerate().take(used.map_or(0, |last| last + 1)) {
            if nth == Column::Payloads as usize || nth == Column::UserHeaders as usize {
                let level = |level| if looks_random(column) { REPEATS_ONLY_LEVEL } else { level };
                self.write_compressed(column, effort.zstd_level().map(level), out);
            } else if column.len() > 1 && column[1..] == column[..column.len() - 1] {
                Form::Constant.write(column, out);
                out.push(column[0]);
            } else if nth == Column::PayloadLengths as usize
                && effort <= Effort::Fast
                && let Some(least) = nibble_base(column)
            {
                // zstd would save a tenth of a byte for each message, in a twentieth of all time.
                Form::Nibbles.write(column, out);
                out.push(least);
                let pack = |pair: &[u8]| (pair[0] - least) | (pair[pair.len() - 1] - least) << 4;
                out.extend(column.chunks(2).map(pack));
            } else {
                let level = effort.zstd_level().filter(|_| !looks_random(column));
                self.write_compressed(column, level.map(|_| FIELD_LEVEL), out);
            }
        }
    }

    /// Appends a zstd frame if there is a `level` and that saves bytes, and else the column itself.
    fn write_compressed(&mut self, column: &[u8], level: Option<i32>, out: &mut Vec<u8>) {
        if let Some(frame) = level.and_then(|level| self.compress(column, level)) {
            Form::Zstd.write(column, out);
            write_number(out, frame.len() as u64);
            out.extend_from_slice(frame);
        } else {
            Form::Raw.write(column, out);
            out.extend_from_slice(column);
        }
    }

    fn compress(&mut self, column: &[u8], level: i32) -> Option<&[u8]> {
        if column.len() < MIN_COMPRESSED_LEN {
            return None;
        }
        self.frame.clear();
        self.frame.reserve(zstd_safe::compress_bound(column.len()));
        // zstd fails only without memory, and then the column can still be sent as it is.
        let len = self.context.compress(&mut self.frame, column, level).ok()?;
        (len + 3 < column.len()).then_some(&self.frame)
    }
}

/// The least byte of a column that is shorter in the form [`Form::Nibbles`].
fn nibble_base(column: &[u8]) -> Option<u8> {
    let least = column.iter().copied().fold(u8::MAX, u8::min);
    let most = column.iter().copied().fold(0, u8::max);
    (column.len() > 3 && most - least < 16).then_some(least)
}

/// Whether a sample has all byte values about equally often, as random ids and payloads that are
/// compressed or encrypted do. Two random bytes are equal once in 256 times, and this allows
/// once in 200.
fn looks_random(column: &[u8]) -> bool {
    const SAMPLED: usize = SAMPLE_PLACES * SAMPLE_LEN;
    if column.len() < SAMPLED {
        return false;
    }
    let mut counts = [0_u16; 256];
    let mut equal_pairs = 0;
    for place in column.chunks_exact(column.len() / SAMPLE_PLACES).take(SAMPLE_PLACES) {
        for byte in &place[..SAMPLE_LEN] {
            equal_pairs += usize::from(counts[usize::from(*byte)]);
            counts[usize::from(*byte)] += 1;
        }
    }
    equal_pairs < SAMPLED * SAMPLED / 2 / 200
}

/// Reads the bodies of blocks.
#[derive(Default)]
pub(super) struct Decompressor {
    context: DCtx<'static>,
    buffer: Vec<u8>,
}

impl Decompressor {
    /// The columns of the body of a block with `original_len` bytes.
    ///
    /// Each frame is decompressed in one call into exactly the room that its column announces.
    /// zstd then uses that room as its window, and allocates none, whatever the frame asks for.
    pub(super) fn read<'a>(
        &'a mut self,
        body: &'a [u8],
        original_len: usize,
    ) -> Result<Columns<ColumnReader<'a>>, UnpackError> {
        // Only framing grows in its column, by one byte in eight.
        let limit = 2 * original_len;
        if self.buffer.len() < limit {
            self.buffer.resize(limit, 0);
        }
        let mut free = &mut self.buffer[..limit];
        let mut body = ColumnReader(body);
        let mut columns = Columns::<ColumnReader>::default();
        for column in &mut columns.0 {
            if body.is_empty() {
                break;
            }
            let number = body.length()?;
            let len = number >> 2;
            let form = [Form::Raw, Form::Zstd, Form::Constant, Form::Nibbles][number & 3];
            if form == Form::Raw {
                column.0 = body.bytes(len)?;
                continue;
            }
            let room = free.split_off_mut(..len).ok_or(UnpackError::Columns)?;
            if form == Form::Zstd {
                let frame_len = body.length()?;
                let filled = self.context.decompress(room, body.bytes(frame_len)?);
                let failure = |code| UnpackError::Compression(zstd_safe::get_error_name(code));
                if filled.map_err(failure)? != len {
                    return Err(UnpackError::Columns);
                }
            } else {
                room.fill(body.byte()?);
            }
            if form == Form::Nibbles {
                for (pair, nibbles) in room.chunks_mut(2).zip(body.bytes(len.div_ceil(2))?) {
                    for (byte, distance) in pair.iter_mut().zip([nibbles & 15, nibbles >> 4]) {
                        *byte = byte.wrapping_add(distance);
                    }
                }
            }
            column.0 = room;
        }
        if body.is_empty() { Ok(columns) } else { Err(UnpackError::Columns) }
    }
}

#[inline(always)]
pub(super) fn write_number(column: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        column.push(number as u8 | 0x80);
        number >>= 7;
    }
    column.push(number as u8);
}

/// Writes how `value` differs from `previous`.
#[inline(always)]
pub(super) fn write_difference(column: &mut Vec<u8>, previous: u64, value: u64) {
    let difference = value.wrapping_sub(previous).cast_signed();
    write_number(column, (difference << 1 ^ difference >> 63).cast_unsigned());
}

/// Writes `bytes` in the form of [`Column::Framing`].
pub(super) fn write_sparse(column: &mut Vec<u8>, bytes: &[u8]) {
    let is_zero = |group: &&[u8]| **group == [0; 8];
    let mut groups = bytes.chunks(8).peekable();
    while let Some(group) = groups.next() {
        let mask_at = column.len();
        column.push(0);
        for (nth, byte) in group.iter().enumerate().filter(|(_, byte)| **byte != 0) {
            column[mask_at] |= 1 << nth;
            column.push(*byte);
        }
        if column[mask_at] == 0 {
            let further = std::iter::from_fn(|| groups.next_if(is_zero)).count();
            write_number(column, further as u64);
        }
    }
}

/// The unread part of a column.
#[derive(Debug, Default)]
pub(super) struct ColumnReader<'a>(&'a [u8]);

impl<'a> ColumnReader<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline(always)]
    pub(super) fn bytes(&mut self, len: usize) -> Result<&'a [u8], UnpackError> {
        self.0.split_off(..len).ok_or(UnpackError::Columns)
    }

    #[inline(always)]
    pub(super) fn byte(&mut self) -> Result<u8, UnpackError> {
        self.0.split_off_first().copied().ok_or(UnpackError::Columns)
    }

    #[inline(always)]
    pub(super) fn number(&mut self) -> Result<u64, UnpackError> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(UnpackError::Columns)
    }

    /// A number that is small enough to be added to and multiplied without overflow.
    #[inline(always)]
    pub(super) fn length(&mut self) -> Result<usize, UnpackError> {
        let number = self.number()?;
        if number < 1 << 24 { Ok(number as usize) } else { Err(UnpackError::Columns) }
    }

    /// The value that [`write_difference`] wrote after `previous`.
    #[inline(always)]
    pub(super) fn difference(&mut self, previous: u64) -> Result<u64, UnpackError> {
        let zigzag = self.number()?;
        Ok(previous.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg()))
    }

    /// Fills `zeroed` with the bytes that [`write_sparse`] wrote.
    pub(super) fn sparse(&mut self, zeroed: &mut [u8]) -> Result<(), UnpackError> {
        let mut at = 0;
        while at < zeroed.len() {
            let mask = self.byte()?;
            if mask == 0 {
                at += 8 * self.length()?;
            }
            for nth in (0..8).filter(|nth| mask >> nth & 1 == 1) {
                *zeroed.get_mut(at + nth).ok_or(UnpackError::Columns)? = self.byte()?;
            }
            at += 8;
        }
        Ok(())
    }
}
