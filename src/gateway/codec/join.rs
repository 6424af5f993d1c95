//! Reassembles the original bytes of one block from its columns, and recomputes the checksums and
//! offsets that the sender omitted. This is the inverse of `split`.

use super::block::UnpackError;
use super::columns::{Column, ColumnReader, Columns, Instruction};
use super::history::Baseline;
use super::record::{
    ID_AT, MESSAGE_HEADER_LEN, OFFSET_DELTA_AT, PAYLOAD_LEN_AT, RECORD_CHECKSUM_AT,
    RECORD_COUNT_AT, RECORD_COUNTERS_AT, RECORD_HEADER_LEN, RECORD_LENGTH_AT, RECORD_TIMES_AT,
    TIME_DELTA_AT, USER_HEADERS_LEN_AT, message_checksum, message_len, record_checksum, set_field,
    u64_at,
};

/// Writes the block's original bytes into `zeroed`, which must be filled with zeros and have
/// exactly their length. `hashed` is a scratch buffer for computing checksums.
pub(super) fn join(
    columns: Columns<ColumnReader>,
    baseline: &mut Baseline,
    zeroed: &mut [u8],
    hashed: &mut Vec<u8>,
) -> Result<(), UnpackError> {
    let mut joiner = Joiner { columns, baseline, hashed };
    let mut filled = 0;
    while !joiner.columns[Column::Layout].is_empty() {
        filled += joiner.follow_instruction(&mut zeroed[filled..])?;
    }
    let is_exact = filled == zeroed.len() && joiner.columns.are_used_up();
    if is_exact { Ok(()) } else { Err(UnpackError::Columns) }
}

/// Carries out the instructions in a block's layout column. Each method that takes `room` writes to
/// the start of that zero-filled buffer, and returns the number of bytes that it wrote.
struct Joiner<'a, 'b> {
    columns: Columns<ColumnReader<'a>>,
    baseline: &'b mut Baseline,
    hashed: &'b mut Vec<u8>,
}

impl Joiner<'_, '_> {
    fn follow_instruction(&mut self, room: &mut [u8]) -> Result<usize, UnpackError> {
        let (instruction, count) = Instruction::read(&mut self.columns[Column::Layout])?;
        match instruction {
            Instruction::Framing => {
                let room = room.get_mut(..count).ok_or(UnpackError::Columns)?;
                self.columns[Column::Framing].sparse(room)?;
                self.baseline.add_framing(room);
                Ok(count)
            }
            Instruction::Content => {
                let room = room.get_mut(..count).ok_or(UnpackError::Columns)?;
                room.copy_from_slice(self.columns[Column::Payloads].bytes(count)?);
                Ok(count)
            }
            Instruction::Messages => self.messages(count, room),
            Instruction::Record => self.record(count, room),
        }
    }

    fn record(&mut self, count: usize, room: &mut [u8]) -> Result<usize, UnpackError> {
        let (header, room) = room.split_first_chunk_mut().ok_or(UnpackError::Columns)?;
        let messages_len = self.messages(count, room)?;
        let mut read_field = |column, at| {
            let value = self.columns[column].difference(u64_at(&self.baseline.record, at))?;
            set_field(header, at, value.to_le_bytes());
            Ok(())
        };
        RECORD_COUNTERS_AT.into_iter().try_for_each(|at| read_field(Column::Layout, at))?;
        RECORD_TIMES_AT.into_iter().try_for_each(|at| read_field(Column::RecordTimes, at))?;
        let len = RECORD_HEADER_LEN + messages_len;
        set_field(header, RECORD_LENGTH_AT, (len as u64).to_le_bytes());
        set_field(header, RECORD_COUNT_AT, (count as u32).to_le_bytes());
        let checksum = record_checksum(header, &room[..messages_len], self.hashed);
        set_field(header, RECORD_CHECKSUM_AT, checksum.to_le_bytes());
        self.baseline.record = *header;
        Ok(len)
    }

    fn messages(&mut self, count: usize, room: &mut [u8]) -> Result<usize, UnpackError> {
        let first_offset_delta = self.columns[Column::Layout].number()? as u32;
        let mut time = 0;
        let mut filled = 0;
        for nth in 0..count as u32 {
            let id = self.next_id()?;
            let columns = &mut self.columns;
            time = columns[Column::MessageTimes].difference(time)?;
            let payload_len = columns[Column::PayloadLengths].length()?;
            let user_headers_len = columns[Column::UserHeaderLengths].length()?;
            let end = filled + MESSAGE_HEADER_LEN + payload_len + user_headers_len;
            let message = room.get_mut(filled..end).ok_or(UnpackError::Columns)?;
            let (header, data) = message.split_at_mut(MESSAGE_HEADER_LEN);
            set_field(header, ID_AT, id.to_le_bytes());
            set_field(header, OFFSET_DELTA_AT, first_offset_delta.wrapping_add(nth).to_le_bytes());
            set_field(header, TIME_DELTA_AT, (time as u32).to_le_bytes());
            set_field(header, USER_HEADERS_LEN_AT, (user_headers_len as u32).to_le_bytes());
            set_field(header, PAYLOAD_LEN_AT, (payload_len as u32).to_le_bytes());
            let (payload, user_headers) = data.split_at_mut(payload_len);
            payload.copy_from_slice(columns[Column::Payloads].bytes(payload_len)?);
            if user_headers_len > 0 {
                user_headers.copy_from_slice(columns[Column::UserHeaders].bytes(user_headers_len)?);
            }
            filled = end;
        }
        // The checksums are computed in a second pass, because a processor stalls when a wide load
        // reads bytes that it has just written with several narrow stores.
        let mut rest = &mut room[..filled];
        while let Some(message) = message_len(rest).and_then(|len| rest.split_off_mut(..len)) {
            set_field(message, 0, message_checksum(message).to_le_bytes());
        }
        Ok(filled)
    }

    #[inline(always)]
    fn next_id(&mut self) -> Result<u128, UnpackError> {
        let len = usize::from(self.columns[Column::IdLengths].byte()?);
        let bytes = self.columns[Column::Ids].bytes(len)?;
        let zigzag = match bytes.try_into() {
            Ok(all) => u128::from_le_bytes(all),
            Err(_) => bytes.iter().rev().fold(0, |high, byte| high << 8 | u128::from(*byte)),
        };
        self.baseline.id = self.baseline.id.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg());
        Ok(self.baseline.id)
    }
}
