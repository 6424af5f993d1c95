//! The frozen formats of a polling source: its checkpoint and its message ids.

use super::catalog::CatalogColumn;
use super::key::{CursorKey, PolledRowIds};
use super::origin::ProbedWal;
use super::progress::{self, FORMAT, TableIdentity, TableProgress};
use crate::ingest::cursor::Entry;
use crate::statefile::routed::{Checkpoint, OpaqueCheckpoint};

const VERSION_1: &[u8] =
    b"\x01\x03s.t\x06\x05\x07\x01\x02id\0\0\x01\x06\0\0\0\x0242\x08\x09\0\0\0\0\0\0\0\
      \x02\x01\x0b\x01\x05\0\0\0\x014\x01\x01\x54\x01\x02\x01\x04\x01\x28";
const VERSION_2: &[u8] = include_bytes!("../../../tests/golden/state/postgres_poll.v2");

fn checkpoint(version: u16, bytes: &[u8]) -> Checkpoint {
    let kind = "postgres_poll".into();
    let bytes = bytes.to_vec();
    let display = String::new();
    Checkpoint::Opaque(OpaqueCheckpoint { kind, version, bytes, display })
}

fn open(version: u16, bytes: &[u8]) -> TableProgress {
    TableProgress::restore(progress::decode(&checkpoint(version, bytes)).unwrap().remove(0))
}

#[test]
fn a_checkpoint_of_version_1_opens() {
    let mut progress = open(1, VERSION_1);
    assert_eq!(
        (progress.history.resets, progress.history.start()),
        (2, Some(&CursorKey::of(["4"])))
    );
    let key_columns = vec!["id".into()];
    let identity = TableIdentity {
        system_id: 3,
        database: 5,
        oid: 7,
        key_columns,
        ..TableIdentity::default()
    };
    assert_eq!((&progress.identity, progress.low()), (&identity, Some(&CursorKey::of(["42"]))));
    assert_eq!([9, 8].map(|id| progress.cursor.sent_version(id, || 50)), [Some(0), None]);
    assert_eq!(progress.describe()[0], "(42) + 1 rows");
}

#[test]
fn a_checkpoint_of_version_2_is_frozen() {
    let mut progress = open(1, VERSION_1);
    *progress.cursor.pass(3) = Some(CursorKey::of(["45"]));
    progress.cursor.record(Entry { value: 60, id: 8, version: 300 });
    progress.cursor.seal(0);
    progress.cursor.ack(1);
    let wal = ProbedWal {
        started: 1,
        timeline: 2,
        end: 99,
        is_standby: false,
        recovered: None,
        has_streamed: false,
    };
    assert_eq!(progress.origin.follow(wal, (Some(60), Some(45)), false), None);
    let facts = [("attnum", "1"), ("typname", "int8")];
    progress
        .origin
        .define(&[CatalogColumn(facts.map(|(name, it)| (name.into(), it.into())).into())]);
    progress.excluded = vec![(2, "ssn".into())];
    let saved = vec![progress.save("s.t".into())];
    assert_eq!(FORMAT.encode(&saved, String::new()), checkpoint(2, VERSION_2));
    let mut progress = open(2, VERSION_2);
    assert_eq!(progress.cursor.sent_version(8, || 60), Some(300));
    assert_eq!(progress.describe()[1], "(45) + 2 rows");
}

#[test]
fn the_marks_behind_version_2_are_frozen_and_its_readers_ignore_them() {
    let golden = include_bytes!("../../../tests/golden/state/postgres_poll.v2.marks");
    let plain = progress::decode(&checkpoint(2, VERSION_2)).unwrap();
    let mut marked = plain.clone();
    marked[0].reuse_mark = Some(super::reuse::tests::mark());
    assert_eq!(progress::encode(&plain, String::new()), checkpoint(2, VERSION_2));
    assert_eq!(progress::encode(&marked, String::new()), checkpoint(2, golden));
    assert_eq!(progress::decode(&checkpoint(2, golden)), Ok(marked));
    assert_eq!(FORMAT.decode(&checkpoint(2, golden)), Ok(plain));
}

#[test]
fn ids_are_frozen_and_depend_on_the_table() {
    let id = |schema, table| PolledRowIds::new(schema, table, 0).id(b"\0\0\0\x0242");
    assert_eq!(id("public", "orders"), 0x79d045e1ae7fb6e7877fe8a65488d88b);
    assert_ne!(id("a.b", "c"), id("a", "b.c"));
}
