//! The saved form of the watched tables, and the steps of a repair. `tests/postgres` runs real
//! migrations.

use super::fingerprint::CatalogColumn;
use super::*;
use crate::batch::CaptureStatus;

/// The fields `since`, `schema` and `name` of each entry, as release 0.5.0 has saved them.
const RELEASED: &str = include_str!("../../../../tests/golden/state/v1.fingerprints");
const GOLDEN: &str = include_str!("../../../../tests/golden/state/v2.fingerprints");

fn named(name: &str) -> TableName {
    TableName { schema: "public".into(), name: name.into() }
}

fn table(name: &str) -> CatalogTable {
    let column = CatalogColumn {
        number: 2,
        name: "state".to_owned(),
        is_sent: true,
        type_oid: 16_390,
        labels: vec![(16_392, "new".to_owned())],
        version: "731".to_owned(),
        properties: -5,
        has_fast_default: true,
        ..CatalogColumn::default()
    };
    let id = CatalogColumn { number: 1, is_key: true, has_fast_default: false, ..column.clone() };
    let (name, columns) = (named(name), Some(vec![id, column]));
    CatalogTable {
        digest: None,
        oid: 0,
        name,
        files: 0xabc,
        is_empty: false,
        rekeyed_by: None,
        last_column: 3,
        columns,
    }
}

fn read(text: &str) -> Migrations {
    let entry = |line: &str| {
        let [since, schema, name] = Vec::from_iter(line.split('\t'))[..] else { panic!("{line}") };
        let (since, schema, name) = (since.parse().unwrap(), schema.into(), name.into());
        KnownTable { oid: 0, schema, name, since, custody: watched::MARK }
    };
    let mut saved: Vec<KnownTable> = text.lines().map(entry).collect();
    saved.push(KnownTable { name: "1 2 x".to_owned(), since: 7, ..saved[0].clone() });
    saved.push(KnownTable { custody: CaptureStatus::Captured, ..saved[0].clone() });
    let migrations = Migrations::take(&mut saved);
    assert_eq!(saved.len(), 1, "the entries of other kinds stay");
    Migrations { promises_copies: true, ..migrations }
}

fn written(migrations: &Migrations) -> String {
    migrations.saved().map(|it| format!("{}\t{}\t{}\n", it.since, it.schema, it.name)).collect()
}

fn described(oid: u32, key: u32) -> SentRows {
    SentRows::Described { oid, xid: 740, key, columns: Vec::new() }
}

fn advice(migrations: &Migrations) -> String {
    migrations.problem().map(|problem| problem.to_string()).unwrap_or_default()
}

#[test]
fn the_entries_of_the_last_release_open_and_the_saved_form_is_frozen() {
    let mut migrations = read(&written(&read(RELEASED)));
    assert!(advice(&migrations).contains("--truncate --table 'public.B b'`"));
    for (name, oid) in [("a", 16_400), ("B b", 16_410)] {
        let watched = migrations.entry(&named(name), false).expect("a known table");
        assert_eq!((watched.oid, watched.compare(&table(name))), (oid, None));
    }
    migrations.observe(&named("a"), described(16_400, 0x77));
    migrations.observe(&named("new"), described(16_420, 0x78));
    migrations.request_repair(&named("B b")).unwrap();
    assert_eq!(written(&migrations), GOLDEN);
    assert_eq!(read(GOLDEN).tables, migrations.tables);
}

#[test]
fn a_conversion_during_an_upgrade_is_found_although_the_settings_have_another_hash() {
    let mut converted = CatalogTable { files: 0xdef, ..table("a") };
    let id = &mut converted.columns.as_mut().unwrap()[0];
    (id.version, id.properties) = ("750".to_owned(), 9);
    for (saved, expected) in [(RELEASED, Some(Staleness::Rows)), (GOLDEN, None)] {
        assert_eq!(read(saved).entry(&named("a"), false).unwrap().compare(&converted), expected);
    }
}

#[test]
fn stale_rows_need_a_truncate_that_follows_their_last_cause_and_then_a_snapshot() {
    let (mut migrations, name) = (read(GOLDEN), named("B b"));
    assert!(!migrations.repair(16_410), "a snapshot alone removes no rows");
    assert_eq!(migrations.begin_truncates(), [named("B b")]);
    migrations.handle_partitions_changed(&name);
    assert!(migrations.finish_truncates().is_empty());
    assert_eq!(migrations.begin_truncates(), [name]);
    assert_eq!(migrations.finish_truncates(), [16_410]);
    assert!(advice(&migrations).contains("<source> --table 'public.B b'`"));
    assert!(migrations.repair(16_410));
    assert_eq!(migrations.problem(), None);
}

#[test]
fn rows_of_another_table_or_with_another_key_make_the_copies_stale() {
    for (name, sent, expected) in [
        ("a", described(16_400, 0x77), None),
        ("a", described(16_400, 0x99), Some(Staleness::Rows)),
        ("a", described(16_500, 0x77), Some(Staleness::Rows)),
        ("a", SentRows::Incomplete, Some(Staleness::Values)),
        ("renamed", described(16_400, 0x77), Some(Staleness::Rows)),
    ] {
        let mut migrations = read(GOLDEN);
        migrations.observe(&named(name), sent.clone());
        assert_eq!(migrations.tables[&named("a")].staleness, expected, "{name}: {sent:?}");
    }
}
