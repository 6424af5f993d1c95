//! The saved form of the watched tables, and the report. `tests/postgres` runs real migrations.

use super::fingerprint::CatalogColumn;
use super::*;

/// The fields `since`, `schema` and `name` of each saved entry.
const GOLDEN: &str = include_str!("../../../../tests/golden/state/v1.fingerprints");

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
    let id = CatalogColumn { number: 1, has_fast_default: false, ..column.clone() };
    let columns = Some(vec![id, column]);
    let name = TableName { schema: "public".into(), name: name.into() };
    CatalogTable { oid: 0, name, files: 0xabc, is_empty: false, last_column: 3, columns }
}

fn watching() -> Migrations {
    let watched = |name: &str, is_stale: bool| WatchedTable {
        fingerprint: table(name).fingerprint(),
        stale_name: is_stale.then(|| table(name).name.to_string()),
        is_replacement: is_stale,
    };
    let tables = [(16_400, watched("a", false)), (16_410, watched("B b", true))];
    Migrations { tables: tables.into(), digests: Vec::new(), promises_copies: true }
}

#[test]
fn the_saved_entries_keep_their_form_and_their_hashes() {
    let mut saved: Vec<KnownTable> = watching().saved().collect();
    let lines = saved.iter().map(|it| [it.since.to_string(), it.schema.clone(), it.name.clone()]);
    assert_eq!(lines.map(|fields| fields.join("\t") + "\n").collect::<String>(), GOLDEN);
    saved.push(KnownTable { name: "1 2 x".to_owned(), since: 7, ..saved[0].clone() });
    saved.push(KnownTable { custody: CaptureStatus::Captured, ..saved[0].clone() });
    assert_eq!(Migrations::take(&mut saved).tables, watching().tables);
    assert_eq!(saved.len(), 1, "the entries of other kinds stay");
}

#[test]
fn the_report_has_a_command_for_each_stale_table_until_it_is_repaired() {
    let mut migrations = watching();
    let problem = migrations.problem().unwrap();
    assert_eq!(problem.reason.status, Status::Degraded);
    assert!(problem.to_string().contains("--table 'public.B b'`"), "{problem}");
    migrations.promises_copies = false;
    assert_eq!(migrations.problem().unwrap().reason.status, Status::Running);
    // The first snapshot of a replacement is its initial one.
    assert_eq!([16_400, 16_410, 16_410].map(|oid| migrations.repair(oid)), [false, false, true]);
    assert_eq!(migrations.problem(), None);
}
