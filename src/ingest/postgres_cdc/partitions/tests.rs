//! The orders in which the catalog and the stream can show an event, and the saved form.

use super::*;
use crate::batch::CaptureStatus;
use crate::ingest::postgres_cdc::setup::fixture::{rows, table};

/// The fields `oid`, `since`, `custody`, `name` and optionally `schema` of each entry. The first
/// two entries are as older releases have saved them.
const GOLDEN: &str = include_str!("../../../../tests/golden/state/v2.partitions");
const ROOT: &str = "20 events 0 0 700 0 f";
const EMPTY: &str = "21 part 700 21 700 0 f";
const TRUNCATED: &str = "21 part 700 30 820 0 t";

/// Reviews an answer that sees the transactions below 800.
fn review(partitions: &mut TablePartitions, records: &[&str]) -> Vec<PartitionEvent> {
    let columns = "partition_root schema bounds has_moved snapshot wal_end \
                   oid name arrival file writer occupancy is_truncated";
    let values = |record: &&str| {
        let record = format!("20 public 77 f 800:800: 0/9 {record}");
        record.split(' ').map(|it| Some(it.to_owned())).collect()
    };
    let answer = rows(&Vec::from_iter(columns.split(' ')), records.iter().map(values).collect());
    partitions.follows_rows = true;
    let review = partitions.review(&answer, &TableSelection::all()).unwrap();
    review.changes.iter().map(|change| change.event).collect()
}

fn describe(partitions: &mut TablePartitions, xid: u32) {
    partitions.handle_described(20, &table("events"), xid, (Lsn(7), 0));
    partitions.handle_described(21, &table("part"), xid, (Lsn(7), 0));
}

#[test]
fn a_described_partition_outlasts_an_answer_that_is_older_than_its_root() {
    let mut partitions = TablePartitions::default();
    describe(&mut partitions, 810);
    assert_eq!(review(&mut partitions, &[]), []);
    assert_eq!(review(&mut partitions, &[ROOT]), [PartitionEvent::Removed]);
    assert_eq!(review(&mut partitions, &[ROOT]), []);
}

#[test]
fn a_partition_counts_as_empty_only_if_the_query_has_seen_its_writers() {
    for (xid, expected) in [(790, None), (810, Some(PartitionEvent::Removed))] {
        let mut partitions = TablePartitions::default();
        describe(&mut partitions, xid);
        review(&mut partitions, &[ROOT, EMPTY]);
        assert_eq!(review(&mut partitions, &[ROOT]).pop(), expected);
    }
}

#[test]
fn a_partition_with_the_bounds_of_a_kept_one_replaces_it_even_after_a_restart() {
    let mut partitions = TablePartitions { keeps_removed: true, ..TablePartitions::default() };
    review(&mut partitions, &[ROOT, "21 part 700 21 700 2 f"]);
    assert_eq!(review(&mut partitions, &[ROOT]), [PartitionEvent::Removed]);
    let mut partitions = TablePartitions::take(&mut partitions.saved().collect());
    let successor = "22 successor 790 22 790 0 f";
    assert_eq!(review(&mut partitions, &[ROOT, successor]), [PartitionEvent::Replaced]);
    assert_eq!(review(&mut partitions, &[ROOT, successor]), []);
}

#[test]
fn the_verdict_on_a_new_file_waits_for_the_stream() {
    let mut partitions = TablePartitions::default();
    review(&mut partitions, &[ROOT, EMPTY]);
    assert_eq!(review(&mut partitions, &[ROOT, TRUNCATED]), []);
    assert_eq!(partitions.examine(Lsn(8)), None);
    let known = |event| Some((21, RewriteVerdict::Known(event)));
    assert_eq!(partitions.examine(Lsn(9)), known(None));
    describe(&mut partitions, 810);
    assert_eq!(partitions.examine(Lsn(9)), known(Some(PartitionEvent::Truncated)));
    partitions.handle_truncated(20, 820);
    assert_eq!(partitions.examine(Lsn(9)), known(None));
}

#[test]
fn the_entries_of_older_releases_have_rows_and_the_saved_form_is_frozen() {
    let entry = |line: &str| {
        let fields = Vec::from_iter(line.split('\t'));
        let number = |at: usize| u64::from_str_radix(fields[at], 16).unwrap();
        KnownTable {
            oid: number(0) as u32,
            since: number(1),
            custody: CaptureStatus::Succeeded(number(2)),
            schema: fields.get(4).unwrap_or(&"public").replace("\\0", "\0"),
            name: fields[3].replace("\\0", "\0"),
        }
    };
    let saved: Vec<KnownTable> = GOLDEN.lines().map(entry).collect();
    let partitions = TablePartitions::take(&mut saved.clone());
    assert_eq!(Vec::from_iter(partitions.saved()), saved);
    let with_rows = partitions.known.values().filter(|it| it.contents.may_have_rows());
    let names = Vec::from_iter(with_rows.map(|it| it.name.name.as_str()));
    assert_eq!(names, ["events", "old", "written", "vacated"]);
    let kept = Vec::from_iter(partitions.kept.values().map(|it| (it.name.to_string(), it.bounds)));
    assert_eq!(kept, [("public.expired".to_owned(), 77)]);
}
