//! The validation pass that turns a poll reply into a run.

use super::{Front, Tail};
use crate::iggy_wire::blob::write_longest;
use crate::iggy_wire::record::{Checked, RecordError, Verify, check};

/// What a pass over a reply found, up to the first hole.
#[derive(Default)]
pub(super) struct Found {
    pub(super) first: Option<Front>,
    pub(super) last: Option<Tail>,
    pub(super) before: Option<Tail>,
    pub(super) next_offset: u64,
    /// Where the last record before a hole ends.
    pub(super) end: usize,
    /// The messages in all records.
    pub(super) messages: u64,
}

impl Found {
    /// Validates every record, and stores in its header the values needed to send it in place.
    pub(super) fn scan(records: &mut [u8], verify: Verify) -> Result<Found, RecordError> {
        let mut found = Found::default();
        let (mut at, mut expected, mut is_whole) = (0, 0, true);
        while at < records.len() {
            let checked = check(records, at, expected, verify)?;
            if let Some(header) = records.get_mut(at..).and_then(|rest| rest.first_chunk_mut()) {
                write_longest(header, checked.longest);
                if let Some(seal) = checked.seal() {
                    seal.write(header);
                }
            }
            is_whole &= at == 0 || checked.first_offset() == expected;
            if is_whole {
                found.add(&checked, at);
            }
            found.messages = found.messages.saturating_add(u64::from(checked.header.message_count));
            expected = checked.next_offset();
            at = checked.frames.end;
        }
        Ok(found)
    }

    fn add(&mut self, checked: &Checked, at: usize) {
        let frames = checked.frames.len();
        let origin_timestamp = checked.header.origin_timestamp;
        let first_offset = checked.first_offset();
        self.first.get_or_insert_with(|| Front {
            first_offset,
            count: checked.header.message_count,
            origin_timestamp,
            longest: checked.longest,
            len: frames,
            seal: checked.seal(),
        });
        self.before = self.last;
        self.last = Some(Tail {
            first_offset,
            count: checked.first_delta.saturating_add(checked.header.message_count),
            origin_timestamp,
            len: checked.frames.end.saturating_sub(at),
            frame: frames.saturating_sub(checked.last),
        });
        self.next_offset = checked.next_offset();
        self.end = checked.frames.end;
    }
}
