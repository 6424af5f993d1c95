//! The stored form of what a capture remembers about tables, beside their names.
//!
//! The state file has one list of [`KnownTable`]s for all of it. An entry that is not a table's
//! name is marked as succeeded at an LSN that no log reaches, and packs its numbers into the other
//! fields. Only this module knows those layouts.

use crate::batch::{CaptureStatus, KnownTable};
use crate::config::TableName;
use crate::pg_wire::Lsn;

/// The whole LSN that marks each of these kinds.
const MEMBER: u64 = u64::MAX;
const MEMBER_GAP_END: u64 = 0xFFFF_FFF1 << 32;
const WATCHED: u64 = 0xFFFF_FFF0 << 32;
/// The upper half of the LSN that marks each of these kinds. The lower half is their `arrival`.
const SCHEMA_TABLE: u32 = 0xFFFF_FFFE;
const PARTITION: u32 = 0xFFFF_FFFD;

/// The `occupancy` of a partition that has rows. It is not written unless there is a writer.
const OCCUPIED: u8 = 2;
/// The numbers of a watched table: its fingerprint, its key and its flags. Release 0.5.0 has saved
/// only eight, and these stand in for the others: an unknown key, and the flag for stale rows.
const WATCHED_DEFAULTS: [u32; 11] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TableRecord {
    /// A member of the publication; see [`super::membership`].
    Member {
        oid: u32,
        schema: String,
        name: String,
        verified: Lsn,
    },
    /// The end of the latest gap of such a member.
    MemberGapEnd(Lsn),
    /// A table of a captured schema, or that schema; see [`super::schemas`].
    SchemaTable {
        oid: u32,
        name: TableName,
        arrival: u32,
        verified: Lsn,
    },
    Partition(PartitionRecord),
    Watched(WatchedRecord),
}

/// A marked entry whose numbers cannot be read.
struct Damaged;

/// A table partition; see [`super::partitions`]. A number is 0 while it is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PartitionRecord {
    pub oid: u32,
    pub name: TableName,
    pub root: u32,
    pub arrival: u32,
    pub file: u32,
    pub bounds: u32,
    pub occupancy: u8,
    pub first_writer: u32,
}

/// A table that is watched for migrations; see [`super::migrations`]. A number is 0 while it is
/// unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WatchedRecord {
    pub oid: u32,
    /// `schema.table`, or empty.
    pub name: String,
    pub is_stale: bool,
    pub first_xid: u32,
    pub fingerprint: [u32; 9],
    pub sent_key: u32,
    pub flags: u32,
}

/// Removes the entries that `select` accepts from `saved`, and returns what it has made of them.
/// Damaged entries are removed too.
pub(super) fn take<T>(
    saved: &mut Vec<KnownTable>,
    select: impl Fn(TableRecord) -> Option<T>,
) -> Vec<T> {
    let mut taken = Vec::new();
    saved.retain(|entry| match TableRecord::decode(entry) {
        Ok(None) => true,
        Err(Damaged) => false,
        Ok(Some(record)) => select(record).map(|it| taken.push(it)).is_none(),
    });
    taken
}

/// Removes every entry that is not the name of a table.
pub(crate) fn keep_only_names(saved: &mut Vec<KnownTable>) {
    saved.retain(|entry| matches!(TableRecord::decode(entry), Ok(None)));
}

impl TableRecord {
    /// Returns `None` for the name of a table.
    fn decode(entry: &KnownTable) -> Result<Option<TableRecord>, Damaged> {
        let CaptureStatus::Succeeded(mark) = entry.custody else { return Ok(None) };
        let KnownTable { oid, schema, name, since, .. } = entry.clone();
        let verified = Lsn(since);
        Ok(Some(match (mark, halves(mark)) {
            (MEMBER, _) => TableRecord::Member { oid, schema, name, verified },
            (MEMBER_GAP_END, _) => TableRecord::MemberGapEnd(verified),
            (WATCHED, _) => TableRecord::Watched(WatchedRecord::decode(entry).ok_or(Damaged)?),
            (_, (SCHEMA_TABLE, arrival)) => {
                let name = TableName { schema, name };
                TableRecord::SchemaTable { oid, name, arrival, verified }
            }
            (_, (PARTITION, arrival)) => {
                TableRecord::Partition(PartitionRecord::decode(entry, arrival))
            }
            _ => return Ok(None),
        }))
    }

    pub fn encode(self) -> KnownTable {
        match self {
            TableRecord::Member { oid, schema, name, verified } => {
                entry(oid, schema, name, verified.0, MEMBER)
            }
            TableRecord::MemberGapEnd(end) => {
                entry(0, String::new(), String::new(), end.0, MEMBER_GAP_END)
            }
            TableRecord::SchemaTable { oid, name, arrival, verified } => {
                entry(oid, name.schema, name.name, verified.0, join(SCHEMA_TABLE, arrival))
            }
            TableRecord::Partition(partition) => partition.encode(),
            TableRecord::Watched(table) => table.encode(),
        }
    }
}

impl PartitionRecord {
    fn decode(entry: &KnownTable, arrival: u32) -> PartitionRecord {
        let (schema, bounds) = entry.schema.split_once('\0').unwrap_or((&entry.schema, ""));
        let (name, contents) = entry.name.split_once('\0').unwrap_or((&entry.name, ""));
        let (occupancy, first_writer) = contents.split_once(' ').unwrap_or_default();
        let (root, file) = halves(entry.since);
        PartitionRecord {
            oid: entry.oid,
            name: TableName { schema: schema.to_owned(), name: name.to_owned() },
            root,
            arrival,
            file,
            bounds: bounds.parse().unwrap_or(0),
            occupancy: occupancy.parse().unwrap_or(OCCUPIED),
            first_writer: first_writer.parse().unwrap_or(0),
        }
    }

    /// Numbers follow the names behind a NUL. Older releases use those names only in messages.
    fn encode(self) -> KnownTable {
        let TableName { schema, name } = self.name;
        let schema = match self.bounds {
            0 => schema,
            bounds => format!("{schema}\0{bounds}"),
        };
        let name = match (self.occupancy, self.first_writer) {
            (OCCUPIED, 0) => name,
            (occupancy, first_writer) => format!("{name}\0{occupancy} {first_writer}"),
        };
        entry(self.oid, schema, name, join(self.root, self.file), join(PARTITION, self.arrival))
    }
}

impl WatchedRecord {
    /// An entry of release 0.5.0 names only a stale table, and does so in `schema`.
    fn decode(entry: &KnownTable) -> Option<WatchedRecord> {
        let mut numbers = WATCHED_DEFAULTS;
        let mut words = entry.name.splitn(numbers.len() + 1, ' ');
        for (number, word) in numbers.iter_mut().zip(words.by_ref()) {
            *number = u32::from_str_radix(word, 16).ok()?;
        }
        let [fingerprint @ .., sent_key, flags] = numbers;
        let (first_xid, oid) = halves(entry.since);
        Some(WatchedRecord {
            oid,
            name: words.next().unwrap_or(&entry.schema).to_owned(),
            is_stale: !entry.schema.is_empty(),
            first_xid,
            fingerprint,
            sent_key,
            flags,
        })
    }

    /// The entry's `oid` is 0, so that an older release does not take it for a former name of the
    /// table.
    fn encode(self) -> KnownTable {
        let numbers = self.fingerprint.into_iter().chain([self.sent_key, self.flags]);
        let name = numbers.map(|number| format!("{number:x} ")).collect::<String>() + &self.name;
        let schema = if self.is_stale { self.name } else { String::new() };
        entry(0, schema, name, join(self.first_xid, self.oid), WATCHED)
    }
}

fn entry(oid: u32, schema: String, name: String, since: u64, mark: u64) -> KnownTable {
    KnownTable { oid, schema, name, since, custody: CaptureStatus::Succeeded(mark) }
}

fn halves(number: u64) -> (u32, u32) {
    ((number >> 32) as u32, number as u32)
}

fn join(upper: u32, lower: u32) -> u64 {
    (u64::from(upper) << 32) | u64::from(lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_members_of_a_publication_are_frozen_and_names_are_left_alone() {
        let schema = || "public".to_owned();
        let name = || "orders".to_owned();
        let records = [
            TableRecord::Member { oid: 7, schema: schema(), name: name(), verified: Lsn(9) },
            TableRecord::MemberGapEnd(Lsn(11)),
        ];
        let mut saved = vec![
            entry(7, schema(), name(), 9, u64::MAX),
            entry(0, String::new(), String::new(), 11, 0xFFFF_FFF1_0000_0000),
        ];
        assert_eq!(saved, records.clone().map(TableRecord::encode));
        let former_name = entry(7, schema(), name(), 9, 12);
        saved.push(former_name.clone());
        assert_eq!(take(&mut saved, Some), records);
        assert_eq!(saved, [former_name]);
    }
}
