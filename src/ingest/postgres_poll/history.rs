//! Holds what the checkpoint stores about a polled table besides its position: the value at which
//! reading began, how often the table was read again from its start, and the last known state of
//! the sequence that fills the tracking column.

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::key::CursorKey;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct TableHistory {
    /// How often the table was started over. Message ids depend on it.
    pub resets: u64,
    /// The hash of the `initial_offset` that `start` was resolved from.
    resolved: Option<u64>,
    /// The value of `initial_offset`. A text such as `now` has another one each time it is read.
    start: Option<CursorKey>,
    sequence: Option<Sequence>,
}

/// What a probe shows of the sequence that tracking values come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Sequence {
    /// The last value that was taken; `None` if the role may not read it.
    last: Option<i64>,
    /// The file nodes of the table and of the sequence. `TRUNCATE ... RESTART IDENTITY` replaces
    /// both, which shows even after the sequence has passed the cursor again.
    files: [Option<i64>; 2],
    /// The type of the column. Changing it replaces both files too.
    type_oid: Option<i64>,
}

impl Sequence {
    pub fn last(self) -> Option<i64> {
        self.last
    }

    /// Reads the values in the order of the fields.
    pub fn parse(values: &[Option<String>]) -> Option<Sequence> {
        let values: &[Option<String>; 4] = values.try_into().ok()?;
        let [last, table, sequence, type_oid] =
            values.each_ref().map(|value| value.as_deref()?.parse().ok());
        Some(Sequence { last, files: [table, sequence], type_oid })
    }
}

impl TableHistory {
    /// Whether this `initial_offset` still has to be resolved. Forgets the value of any other.
    pub fn needs_start(&mut self, initial_offset: Option<&str>) -> bool {
        let hash = initial_offset.map(hash);
        if self.resolved != hash {
            self.forget_start();
        }
        self.resolved != hash
    }

    pub fn set_start(&mut self, initial_offset: &str, value: CursorKey) {
        self.resolved = Some(hash(initial_offset));
        self.start = Some(value);
    }

    pub fn forget_start(&mut self) {
        self.resolved = None;
        self.start = None;
    }

    /// Rows up to this value are not read.
    pub fn start(&self) -> Option<&CursorKey> {
        self.start.as_ref()
    }

    /// The last value of the sequence at the last probe.
    pub fn last_value(&self) -> Option<i64> {
        self.sequence?.last
    }

    /// The table is started over.
    pub fn reset(&mut self) {
        self.resets += 1;
        self.sequence = None;
    }

    /// The hash of the `initial_offset` that was applied.
    pub fn resolved(&self) -> Option<u64> {
        self.resolved
    }

    /// The cluster was upgraded, which may have given the table and the sequence other files.
    pub fn follow_upgrade(&mut self) {
        self.sequence.iter_mut().for_each(|sequence| sequence.type_oid = None);
    }

    /// Takes the state of the sequence. Returns whether new rows may lie below the `cursor`. A
    /// sequence that is merely behind, because rows brought their own values, is no cause.
    pub fn is_set_back(&mut self, now: Sequence, cursor: Option<i64>) -> bool {
        let Some(before) = self.sequence.replace(now) else { return false };
        let is_truncated = before.type_oid == now.type_oid
            && before.files.iter().zip(now.files).all(|(before, now)| *before != now);
        let is_below =
            |bound: Option<i64>| now.last.zip(bound).is_some_and(|(it, bound)| it < bound);
        let has_fallen = is_below(before.last) && (cursor.is_none() || is_below(cursor));
        if is_truncated || has_fallen && is_below(self.start().and_then(CursorKey::number)) {
            self.start = None;
        }
        is_truncated || has_fallen
    }
}

pub(super) fn hash(text: &str) -> u64 {
    XxHash3_64::oneshot(text.as_bytes())
}
