//! Distributes the data of one block over its columns. A checksum, length or offset is omitted only
//! after checking that [`join`](super::join) will compute the same value at the receiver.

use super::columns::{Column, Columns, Instruction, write_difference, write_number, write_sparse};
use super::history::Baseline;
use super::record::{
    ID_AT, MESSAGE_HEADER_LEN, MESSAGE_RESERVED_AT, OFFSET_DELTA_AT, PAYLOAD_LEN_AT,
    RECORD_CHECKSUM_AT, RECORD_COUNT_AT, RECORD_COUNTERS_AT, RECORD_HEADER_LEN, RECORD_LENGTH_AT,
    RECORD_TIMES_AT, RecordHeader, TIME_DELTA_AT, field, message_checksum, record_checksum, u32_at,
    u64_at, whole_message,
};
use super::scan::Piece;

/// If a record has more messages than this, its header is sent in full, as framing. The few bytes
/// that could be saved do not matter next to so many messages, and computing the record's checksum
/// would take another pass over them at both ends.
const MAX_COMPUTED_COUNT: usize = 128;

/// Consecutive messages that have been written to the columns, but whose instruction has not been
/// written to the layout yet.
#[derive(Clone, Copy, Debug, Default)]
struct MessageRun {
    count: usize,
    /// The total length of these messages in the original stream.
    len: usize,
    first_offset_delta: u32,
}

/// Builds the columns of the block that is being packed.
#[derive(Debug, Default)]
pub(super) struct Splitter {
    columns: Columns<Vec<u8>>,
    baseline: Baseline,
    /// A buffer for the differences of a piece of framing, and for the bytes from which a record's
    /// checksum is computed.
    scratch: Vec<u8>,
}

impl Splitter {
    /// Resets the splitter for the next block, whose first differences refer to `baseline`.
    pub(super) fn begin(&mut self, baseline: &Baseline) {
        self.columns.clear();
        self.baseline.clone_from(baseline);
    }

    /// The values that the block has ended with.
    pub(super) fn baseline(&self) -> &Baseline {
        &self.baseline
    }

    pub(super) fn columns(&self) -> &Columns<Vec<u8>> {
        &self.columns
    }

    /// Writes `piece` to the columns, and returns how many of its bytes were used, which is its
    /// [`Piece::whole_len`].
    pub(super) fn add(&mut self, piece: Piece) -> usize {
        match piece {
            Piece::Framing(bytes) => self.add_framing(bytes),
            Piece::Content(bytes) => self.add_content(bytes),
            Piece::Messages { header, messages } => {
                return header.map_or(0, |header| header.len())
                    + self.add_messages(header, messages);
            }
        }
        piece.whole_len()
    }

    fn add_framing(&mut self, bytes: &[u8]) {
        Instruction::Framing.write(bytes.len(), &mut self.columns[Column::Layout]);
        bytes.clone_into(&mut self.scratch);
        self.baseline.subtract_framing(&mut self.scratch);
        write_sparse(&mut self.columns[Column::Framing], &self.scratch);
    }

    fn add_content(&mut self, bytes: &[u8]) {
        Instruction::Content.write(bytes.len(), &mut self.columns[Column::Layout]);
        self.columns[Column::Payloads].extend_from_slice(bytes);
    }

    /// Writes the complete messages at the start of `messages`, and the record's header if there is
    /// one. Returns the length of those messages, without the header.
    fn add_messages(&mut self, header: Option<&RecordHeader>, messages: &[u8]) -> usize {
        let mut run = self.split_run(messages);
        if let Some(header) = header {
            if run.count <= MAX_COMPUTED_COUNT && self.is_computable(header, run, messages) {
                self.add_record(header, run);
                return run.len;
            }
            self.add_framing(header);
        }
        let mut added = 0;
        loop {
            if run.count > 0 {
                self.add_instruction(Instruction::Messages, run);
                added += run.len;
            } else if let Some(damaged) = whole_message(&messages[added..]) {
                // This message is sent whole, with its original checksum, so that whoever reads it
                // from Iggy can still detect the damage.
                self.add_content(damaged);
                added += damaged.len();
            } else {
                return added;
            }
            run = self.split_run(&messages[added..]);
        }
    }

    /// Whether the receiver would compute the same length, message count and checksum that `header`
    /// contains, so that they can be omitted.
    fn is_computable(&mut self, header: &RecordHeader, run: MessageRun, messages: &[u8]) -> bool {
        run.len == messages.len()
            && u64_at(header, RECORD_LENGTH_AT) == (RECORD_HEADER_LEN + run.len) as u64
            && u32_at(header, RECORD_COUNT_AT) as usize == run.count
            && u64_at(header, RECORD_CHECKSUM_AT)
                == record_checksum(header, messages, &mut self.scratch)
    }

    fn add_record(&mut self, header: &RecordHeader, run: MessageRun) {
        self.add_instruction(Instruction::Record, run);
        let mut write_field = |column, at| {
            let previous = u64_at(&self.baseline.record, at);
            write_difference(&mut self.columns[column], previous, u64_at(header, at));
        };
        RECORD_COUNTERS_AT.into_iter().for_each(|at| write_field(Column::Layout, at));
        RECORD_TIMES_AT.into_iter().for_each(|at| write_field(Column::RecordTimes, at));
        self.baseline.record = *header;
    }

    fn add_instruction(&mut self, instruction: Instruction, run: MessageRun) {
        let layout = &mut self.columns[Column::Layout];
        instruction.write(run.count, layout);
        write_number(layout, run.first_offset_delta.into());
    }

    /// Writes the messages at the start of `bytes` to the columns. It stops at the first message
    /// that is incomplete, is damaged, or does not have the next consecutive offset.
    fn split_run(&mut self, bytes: &[u8]) -> MessageRun {
        let Some(first) = bytes.first_chunk::<MESSAGE_HEADER_LEN>() else {
            return MessageRun::default();
        };
        let first_offset_delta = u32_at(first, OFFSET_DELTA_AT);
        let mut count = 0;
        let mut previous_time = 0;
        let mut rest = bytes;
        while let Some(message) = whole_message(rest)
            && let Some((header, data)) = message.split_first_chunk::<MESSAGE_HEADER_LEN>()
            && u32_at(header, OFFSET_DELTA_AT) == first_offset_delta.wrapping_add(count)
            && u64_at(header, MESSAGE_RESERVED_AT) == 0
            && u64_at(header, 0) == message_checksum(message)
        {
            let (payload, user_headers) = data.split_at(u32_at(header, PAYLOAD_LEN_AT) as usize);
            let time = u64::from(u32_at(header, TIME_DELTA_AT));
            self.add_id(u128::from_le_bytes(field(header, ID_AT)));
            let columns = &mut self.columns;
            write_difference(&mut columns[Column::MessageTimes], previous_time, time);
            write_number(&mut columns[Column::PayloadLengths], payload.len() as u64);
            write_number(&mut columns[Column::UserHeaderLengths], user_headers.len() as u64);
            columns[Column::Payloads].extend_from_slice(payload);
            if !user_headers.is_empty() {
                columns[Column::UserHeaders].extend_from_slice(user_headers);
            }
            previous_time = time;
            count += 1;
            rest = &rest[message.len()..];
        }
        MessageRun { count: count as usize, len: bytes.len() - rest.len(), first_offset_delta }
    }

    #[inline(always)]
    fn add_id(&mut self, id: u128) {
        let difference = id.wrapping_sub(self.baseline.id).cast_signed();
        let zigzag = (difference << 1 ^ difference >> 127).cast_unsigned();
        // A large difference, as between random ids, keeps all 16 bytes even if the highest are
        // zero. The column of lengths then repeats one value, and takes almost no space.
        let unused = if zigzag >> 96 == 0 { zigzag.leading_zeros() as usize / 8 } else { 0 };
        // Copying all 16 bytes and then truncating is faster than a copy of variable length.
        let ids = &mut self.columns[Column::Ids];
        ids.extend_from_slice(&zigzag.to_le_bytes());
        ids.truncate(ids.len() - unused);
        self.columns[Column::IdLengths].push((size_of::<u128>() - unused) as u8);
        self.baseline.id = id;
    }
}
