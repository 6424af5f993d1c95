//! Defines the columns in the body of a block, and encodes, compresses and decodes them.
//!
//! A body contains its columns in the order of [`Column`], and empty columns at its end are
//! omitted. Each column begins with a number that is four times its uncompressed length plus its
//! [`Form`]. Numbers are variable-length integers (LEB128). Differences are zigzag-encoded first,
//! so that small negative values are short too.

use std::ops::{Index, IndexMut};

use zstd::zstd_safe::{self, CCtx, CParameter, DCtx};

use super::block::UnpackError;
use super::effort::Effort;
use super::history::Dictionary;

/// A column that is shorter than this is not compressed. The saving would not pay for the header of
/// a zstd frame, or for the time that zstd takes to set up its tables.
const MIN_COMPRESSED_LEN: usize = 128;
/// With a dictionary, even one short message shrinks by more than the header of a zstd frame.
const MIN_LEN_WITH_DICTIONARY: usize = 24;
/// The lowest zstd level for a column with a dictionary. The table of level 1 is too small to find
/// the previous copy of a long listing, which then takes almost twice the bytes.
const DICTIONARY_LEVEL: i32 = 3;
/// The zstd level for all columns except the payloads and the user headers. These columns gain
/// little from a higher level.
const FIELD_LEVEL: i32 = 1;
/// The zstd level for payloads and user headers that look random. It takes almost no time, but
/// still finds a payload that is repeated.
const REPEATS_ONLY_LEVEL: i32 = -64;
/// At level 1, zstd searches only for repeats of seven bytes or more, with a table of half the
/// usual size. That is up to a tenth faster. It makes no difference to the size of JSON events, and
/// makes prose 2 % larger.
const FAST_SEARCH: [CParameter; 2] = [CParameter::MinMatch(7), CParameter::HashLog(13)];
/// A value of zero selects the level's own setting.
const USUAL_SEARCH: [CParameter; 2] = [CParameter::MinMatch(0), CParameter::HashLog(0)];
/// To decide whether a column looks random, `SAMPLE_LEN` bytes are examined at each of
/// `SAMPLE_PLACES` evenly spaced positions.
const SAMPLE_PLACES: usize = 16;
const SAMPLE_LEN: usize = 32;

/// The columns of a block. Each is compressed separately, because similar values compress best
/// together.
///
/// This also keeps the payloads apart from the protocol's headers. An attacker who can choose
/// payloads therefore cannot guess the session number in a header from the compressed size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Column {
    /// The [`Instruction`]s for reassembling the block, and each record's partition, base offset
    /// and producer fields.
    Layout,
    /// The protocol's headers, which are mostly zeros. Each group of eight bytes is stored as a bit
    /// mask of its nonzero bytes, followed by those bytes. A mask of 0 is followed by the number of
    /// further groups that are all zero. In a block that uses the history, the bytes are
    /// differences from the previous framing.
    Framing,
    /// The payloads of the messages, and any bytes whose structure is not known.
    Payloads,
    PayloadLengths,
    /// For each message, the number of bytes that its id takes in `Ids`.
    IdLengths,
    /// For each message, the difference between its id and the previous id, without leading zero
    /// bytes. Ids that count up therefore take one byte each.
    Ids,
    /// For each message, the difference between its timestamp and that of the previous message of
    /// the same instruction.
    MessageTimes,
    UserHeaderLengths,
    /// For each record, the differences between its two timestamps and those of the previous
    /// record.
    RecordTimes,
    UserHeaders,
}

const COLUMN_COUNT: usize = Column::UserHeaders as usize + 1;

/// How the data of a column is encoded after the number that gives its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// The bytes of the column, unchanged.
    Raw = 0,
    /// The length of a zstd frame, followed by that frame. It may refer to the column's
    /// [`Dictionary`].
    Zstd = 1,
    /// A single byte, which the whole column repeats.
    Constant = 2,
    /// The smallest byte of the column, followed by four bits for each byte, which hold its
    /// distance from the smallest. Of two such values, the first is in the low bits.
    Nibbles = 3,
}

impl Form {
    fn write(self, column: &[u8], out: &mut Vec<u8>) {
        write_number(out, (column.len() as u64) << 2 | self as u64);
    }
}

/// One step in reassembling a block. It is stored in the layout column as a single number, which is
/// four times its count plus its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Instruction {
    /// Copy `count` bytes from [`Column::Framing`].
    Framing = 0,
    /// Copy `count` bytes from [`Column::Payloads`].
    Content = 1,
    /// Rebuild `count` messages. Their offset deltas are consecutive, and start at the next number
    /// in the layout column.
    Messages = 2,
    /// Like `Messages`, but also rebuild the record header that precedes the messages. Its length,
    /// count and checksum are computed from them.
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

/// Holds one `T`, such as a buffer or a reader, for each [`Column`].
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

/// Encodes and compresses columns into the body of a block.
#[derive(Default)]
pub(super) struct Compressor {
    context: CCtx<'static>,
    frame: Vec<u8>,
}

impl Compressor {
    /// Appends the columns to `out`, each in the form that suits its content and `effort`.
    pub(super) fn write(
        &mut self,
        columns: &Columns<Vec<u8>>,
        dictionaries: &Columns<Dictionary>,
        effort: Effort,
        out: &mut Vec<u8>,
    ) {
        let used = columns.0.iter().rposition(|column| !column.is_empty());
        for (nth, column) in columns.0.iter().enumerate().take(used.map_or(0, |last| last + 1)) {
            if nth == Column::Payloads as usize || nth == Column::UserHeaders as usize {
                let level = |level| if looks_random(column) { REPEATS_ONLY_LEVEL } else { level };
                let dictionary = dictionaries.0[nth].for_column(column.len());
                self.write_compressed(column, dictionary, effort.zstd_level().map(level), out);
            } else if column.len() > 1 && column[1..] == column[..column.len() - 1] {
                Form::Constant.write(column, out);
                out.push(column[0]);
            } else if nth == Column::PayloadLengths as usize
                && effort <= Effort::Fast
                && let Some(least) = nibble_base(column)
            {
                // zstd would save only another tenth of a byte per message here, and would take
                // about 5 % of the total packing time for it.
                Form::Nibbles.write(column, out);
                out.push(least);
                let pack = |pair: &[u8]| (pair[0] - least) | (pair[pair.len() - 1] - least) << 4;
                out.extend(column.chunks(2).map(pack));
            } else {
                let level = effort.zstd_level().filter(|_| !looks_random(column));
                self.write_compressed(column, &[], level.map(|_| FIELD_LEVEL), out);
            }
        }
    }

    /// Appends the column as a zstd frame if a `level` is given and compression makes it shorter.
    /// Otherwise appends it uncompressed.
    fn write_compressed(
        &mut self,
        column: &[u8],
        dictionary: &[u8],
        level: Option<i32>,
        out: &mut Vec<u8>,
    ) {
        if let Some(frame) = level.and_then(|level| self.compress(column, dictionary, level)) {
            Form::Zstd.write(column, out);
            write_number(out, frame.len() as u64);
            out.extend_from_slice(frame);
        } else {
            Form::Raw.write(column, out);
            out.extend_from_slice(column);
        }
    }

    fn compress(&mut self, column: &[u8], dictionary: &[u8], level: i32) -> Option<&[u8]> {
        let min_len =
            if dictionary.is_empty() { MIN_COMPRESSED_LEN } else { MIN_LEN_WITH_DICTIONARY };
        if column.len() < min_len {
            return None;
        }
        self.frame.clear();
        self.frame.reserve(zstd_safe::compress_bound(column.len()));
        // zstd fails only if it runs out of memory, and the column is then sent uncompressed.
        let len = if dictionary.is_empty() {
            self.context.set_parameter(CParameter::CompressionLevel(level)).ok()?;
            for parameter in if level == 1 { FAST_SEARCH } else { USUAL_SEARCH } {
                self.context.set_parameter(parameter).ok()?;
            }
            self.context.compress2(&mut self.frame, column).ok()?
        } else {
            let level =
                if level == REPEATS_ONLY_LEVEL { level } else { level.max(DICTIONARY_LEVEL) };
            self.context.compress_using_dict(&mut self.frame, column, dictionary, level).ok()?
        };
        (len + 3 < column.len()).then_some(&self.frame)
    }
}

/// Returns the smallest byte of `column` if the column can be written as [`Form::Nibbles`] and is
/// shorter in that form.
fn nibble_base(column: &[u8]) -> Option<u8> {
    let least = column.iter().copied().fold(u8::MAX, u8::min);
    let most = column.iter().copied().fold(0, u8::max);
    (column.len() > 3 && most - least < 16).then_some(least)
}

/// Whether all byte values are about equally frequent in a sample of the column, as they are in
/// random ids and in compressed or encrypted payloads.
///
/// The test counts pairs of equal bytes. In random data one pair in 256 is equal, and the column
/// counts as random if fewer than one in 200 are.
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

/// Decodes the body of a block into its columns.
#[derive(Default)]
pub(super) struct Decompressor {
    context: DCtx<'static>,
    buffer: Vec<u8>,
}

impl Decompressor {
    /// Decodes the body of a block whose original data has `original_len` bytes.
    ///
    /// Each zstd frame is decompressed in one call, into a buffer of exactly the length that its
    /// column announces. zstd then uses that buffer as its window. A hostile frame that asks for a
    /// huge window therefore cannot make it allocate memory.
    pub(super) fn read<'a>(
        &'a mut self,
        body: &'a [u8],
        original_len: usize,
        dictionaries: &Columns<Dictionary>,
    ) -> Result<Columns<ColumnReader<'a>>, UnpackError> {
        // Valid columns always fit within this limit. Only the framing can take more space in its
        // column than in the original data, and it grows by one byte in eight.
        let limit = 2 * original_len;
        if self.buffer.len() < limit {
            self.buffer.resize(limit, 0);
        }
        let mut free = &mut self.buffer[..limit];
        let mut body = ColumnReader(body);
        let mut columns = Columns::<ColumnReader>::default();
        for (column, dictionary) in columns.0.iter_mut().zip(&dictionaries.0) {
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
                let frame = body.bytes(frame_len)?;
                let dictionary = dictionary.for_column(len);
                let filled = self.context.decompress_using_dict(room, frame, dictionary);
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

/// Writes the difference between `value` and `previous` as a zigzag-encoded number.
#[inline(always)]
pub(super) fn write_difference(column: &mut Vec<u8>, previous: u64, value: u64) {
    let difference = value.wrapping_sub(previous).cast_signed();
    write_number(column, (difference << 1 ^ difference >> 63).cast_unsigned());
}

/// Writes `bytes` without their zeros, in the encoding that [`Column::Framing`] describes.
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

/// A cursor over a column, which holds the part that has not been read yet.
#[derive(Debug, Default)]
pub(super) struct ColumnReader<'a>(&'a [u8]);

impl<'a> ColumnReader<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn unread(&self) -> &'a [u8] {
        self.0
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

    /// Reads a length or a count. It must be below 2^24, so that callers can add and multiply such
    /// numbers without overflow.
    #[inline(always)]
    pub(super) fn length(&mut self) -> Result<usize, UnpackError> {
        let number = self.number()?;
        if number < 1 << 24 { Ok(number as usize) } else { Err(UnpackError::Columns) }
    }

    /// Reads a difference that [`write_difference`] wrote, and returns `previous` plus that
    /// difference.
    #[inline(always)]
    pub(super) fn difference(&mut self, previous: u64) -> Result<u64, UnpackError> {
        let zigzag = self.number()?;
        Ok(previous.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg()))
    }

    /// Reads bytes that [`write_sparse`] wrote into `zeroed`, which must be filled with zeros.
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
