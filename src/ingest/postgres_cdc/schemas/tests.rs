//! The roster, over sequences of surveys.

use super::*;
use crate::batch::{CaptureStatus, KnownTable};

fn selected() -> TableSelection {
    TableSelection::of(vec![TableName::of_schema("sales")])
}

/// Schema `sales`, whose tables are given as OID, coverage and arrival. Created ones arrive at 10.
fn inventory(tables: &[(u32, Coverage, u32)]) -> SchemaInventory {
    let table = |&(oid, coverage, arrival): &(u32, Coverage, u32)| {
        let schema = if coverage == Coverage::Outside { "attic" } else { "sales" };
        let name = TableName { schema: schema.into(), name: format!("t{oid}") };
        let is_original = arrival == 10;
        Surveyed { oid, name, coverage, arrival, is_original, is_partition: false }
    };
    SchemaInventory {
        schemas: vec![Schema { name: "sales".into(), oid: Some(2), is_unpublished: false }],
        tables: tables.iter().map(table).collect(),
        wal_end: Lsn(900),
        ..SchemaInventory::default()
    }
}

/// Reviews each survey after a restart, 100 bytes of WAL apart. Returns the warnings and gaps.
fn story(surveys: &[SchemaInventory]) -> Vec<String> {
    let mut saved = Vec::new();
    let mut told = Vec::new();
    for (inventory, step) in surveys.iter().zip(1..) {
        let mut roster = SchemaRoster::take(&mut saved);
        let changes = roster.review(inventory, &selected(), Lsn(step * 100));
        told.extend(changes.warnings.iter().map(|it| it.code.to_owned()));
        told.extend(changes.gap.map(|(first, last, _)| format!("gap {}..{}", first.0, last.0)));
        saved.extend(roster.saved());
    }
    told
}

#[test]
fn only_rows_that_were_not_sent_are_reported() {
    use Coverage::{Captured, Delegated, Outside, Unlogged};
    let of = |steps: &[Option<(Coverage, u32)>]| {
        let step = |it: &Option<(Coverage, u32)>| inventory(it.map(|(a, b)| (5, a, b)).as_slice());
        story(&steps.iter().map(step).collect::<Vec<_>>()).join(", ")
    };
    let created = Some((Captured, 10));
    let moved = Some((Captured, 12));
    let left = Some((Outside, 11));
    assert_eq!(of(&[None, created, created, None]), "");
    assert_eq!(of(&[moved, moved]), "");
    assert_eq!(of(&[created, Some((Delegated, 10)), created]), "");
    assert_eq!(of(&[None, moved, moved]), "table_joined");
    assert_eq!(of(&[created, moved, moved]), "gap 100..900");
    assert_eq!(of(&[created, created, left, left, moved]), "table_left, gap 200..900");
    assert_eq!(of(&[None, Some((Unlogged, 10)), created]), "table_kind, gap 100..900");
}

#[test]
fn a_schema_that_had_another_name_leaves_a_gap_record() {
    let mut missing = inventory(&[]);
    missing.schemas[0].oid = None;
    assert_eq!(story(&[inventory(&[]), missing, inventory(&[]), inventory(&[])]), ["gap 100..900"]);
}

#[test]
fn the_roster_is_bounded_and_its_limit_is_reported_once() {
    let tables: Vec<_> = (5..5_000).map(|oid| (oid, Coverage::Captured, 12)).collect();
    assert_eq!(story(&[inventory(&tables), inventory(&tables)]), ["schema_tables"]);
}

#[test]
fn the_saved_form_of_an_entry_is_fixed() {
    let mut roster = SchemaRoster::default();
    roster.review(&inventory(&[(5, Coverage::Captured, 10)]), &selected(), Lsn(100));
    let entry = |oid, name: &str, at| KnownTable {
        oid,
        schema: "sales".into(),
        name: name.into(),
        since: 100,
        custody: CaptureStatus::Succeeded(at),
    };
    let expected = [entry(2, "*", 0xFFFF_FFFE_0000_0000), entry(5, "t5", 0xFFFF_FFFE_0000_000A)];
    assert_eq!(roster.saved().collect::<Vec<_>>(), expected);
}
