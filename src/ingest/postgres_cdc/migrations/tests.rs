//! The saved form of the watched tables, and the steps of a repair. `tests/postgres` runs real
//! migrations.

use super::fingerprint::CatalogColumn;
use super::repair::Repair;
use super::*;
use crate::batch::CaptureStatus;

/// The fields `since`, `schema` and `name` of each entry, as release 0.5.0 has saved them.
const RELEASED: &str = include_str!("../../../../tests/golden/state/v1.fingerprints");
/// The same from the first release with repairs, of which one is under way.
const REPAIRING: &str = include_str!("../../../../tests/golden/state/v2.fingerprints");
const GOLDEN: &str = include_str!("../../../../tests/golden/state/v3.fingerprints");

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

        has_fast_default: true,
        ..CatalogColumn::default()
    };
    let id = CatalogColumn { number: 1, is_key: true, has_fast_default: false, ..column.clone() };
    let name = named(name);
    let columns = Some(vec![id, column]);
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
        let since = since.parse().unwrap();
        let schema = schema.into();
        let name = name.into();
        let custody = CaptureStatus::Succeeded(0xFFFF_FFF0 << 32);
        KnownTable { oid: 0, schema, name, since, custody }
    };
    let mut saved: Vec<KnownTable> = text.lines().map(entry).collect();
    saved.push(KnownTable { name: "1 2 x".to_owned(), since: 7, ..saved[0].clone() });
    saved.push(KnownTable { custody: CaptureStatus::Captured, ..saved[0].clone() });
    let migrations = Migrations::take(&mut saved);
    assert_eq!(saved.len(), 1, "the entries of other kinds stay");
    Migrations { promises_copies: true, may_remove_rows: true, ..migrations }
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
fn the_entries_of_release_0_5_open_and_the_saved_form_is_frozen() {
    let mut migrations = read(&written(&read(RELEASED)));
    assert!(advice(&migrations).contains("--truncate --table 'public.B b'`"));
    for (name, oid) in [("a", 16_400), ("B b", 16_410)] {
        let watched = migrations.entry(&named(name), false).expect("a known table");
        assert_eq!((watched.oid, watched.compare(&table(name))), (oid, None));
    }
    migrations.observe(&named("a"), described(16_400, 0x77));
    migrations.observe(&named("new"), described(16_420, 0x78));
    migrations.request_repair(&named("B b")).unwrap();
    migrations.doubt(|name| *name == named("B b"));
    migrations.observe(&named("hidden"), described(16_430, 0x79));
    migrations.follow_exclusions(|name| *name != named("hidden"));
    assert_eq!(written(&migrations), GOLDEN);
    assert_eq!(read(GOLDEN).excluded, migrations.excluded);
    let without_consent = Repair::Requested { has_consent: false, is_reported: false };
    migrations.entry(&named("B b"), false).unwrap().repair = without_consent;
    assert_eq!(read(GOLDEN).tables, migrations.tables);
}

#[test]
fn a_repair_of_the_previous_format_continues_at_either_step() {
    let emptied = REPAIRING.replace(" 1 3 ", " 1 2 ");
    for (saved, step) in [(REPAIRING, RepairStep::Truncate), (&emptied, RepairStep::Refill)] {
        let mut migrations = read(&written(&read(saved)));
        assert_eq!(migrations.tables.len(), 3);
        assert_eq!(migrations.tables[&named("new")].first_xid, Some(740));
        assert_eq!(migrations.tables[&named("a")].sent_key, Some(0x77));
        for name in ["a", "B b"] {
            assert_eq!(migrations.entry(&named(name), false).unwrap().compare(&table(name)), None);
        }
        assert_eq!(migrations.repair_steps(), BTreeMap::from([(&named("B b"), step)]));
    }
}

#[test]
fn a_saved_repair_sends_no_truncate_that_is_turned_off() {
    let mut migrations = Migrations { may_remove_rows: false, ..read(REPAIRING) };
    assert!(migrations.repair_steps().is_empty());
    assert!(migrations.begin_truncates(Some(&named("B b"))).is_empty());
    migrations.repair(16_410);
    assert!(advice(&migrations).contains("<source> --table 'public.B b'`"));
}

#[test]
fn no_truncate_follows_its_watermark_once_consumers_keep_rows() {
    let mut migrations = read(GOLDEN);
    let name = named("B b");
    assert_eq!(migrations.begin_truncates(Some(&name)), [named("B b")]);
    migrations.handle_rows_kept(&name);
    migrations.repair_steps();
    assert!(!migrations.confirm_truncate(&name, Some(&name)));
}

#[test]
fn the_ack_of_a_snapshot_does_not_repair_a_row_that_has_moved_after_it() {
    let mut migrations = read(GOLDEN);
    let name = named("a");
    migrations.handle_incomplete_after_snapshot(&name);
    migrations.observe(&name, SentRows::Incomplete);
    assert!(!migrations.repair(16_400));
    assert!(migrations.tables[&name].has_incomplete_rows);
    assert!(migrations.repair(16_400), "the next snapshot repairs it");
    assert_eq!(migrations.tables[&name].staleness, None);
}

#[test]
fn a_gap_that_no_query_has_followed_is_saved() {
    let saved = written(&Migrations { follows_gap: true, ..read(GOLDEN) });
    assert_eq!(saved.strip_prefix(GOLDEN), Some("0\t\t0 0 0 0 0 0 0 0 0 0 c \n"));
    assert!(read(&saved).follows_gap && !read(GOLDEN).follows_gap);
}

#[test]
fn a_key_that_is_altered_right_after_the_first_row_is_only_reported() {
    for name in ["a", "undescribed"] {
        let mut migrations = read(GOLDEN);
        let watched = migrations.entry(&named(name), true).unwrap();
        watched.first_xid = Some(740);
        let altered = CatalogTable { rekeyed_by: Some(741), ..table(name) };
        assert_eq!(watched.compare(&altered), Some(Staleness::Values), "{name}");
        assert!(watched.is_in_doubt, "{name}");
    }
}

#[test]
fn a_rewrite_with_an_altered_key_column_is_resent_and_reported_in_every_format() {
    let mut converted = CatalogTable { files: 0xdef, ..table("a") };
    converted.columns.as_mut().unwrap()[0].version = "750".to_owned();
    for saved in [RELEASED, REPAIRING, GOLDEN] {
        let mut migrations = read(saved);
        let watched = migrations.entry(&named("a"), false).unwrap();
        assert_eq!(watched.compare(&converted), Some(Staleness::Values));
        assert!(advice(&migrations).contains("--truncate --table public.a`"));
    }
}

#[test]
fn stale_rows_need_a_truncate_that_follows_their_last_cause_and_then_a_snapshot() {
    let mut migrations = read(GOLDEN);
    let name = named("B b");
    let ready = Some(&name);
    assert!(!migrations.repair(16_410), "a snapshot alone removes no rows");
    assert!(migrations.begin_truncates(None).is_empty(), "no rows would follow");
    assert_eq!(migrations.begin_truncates(ready), [named("B b")]);
    assert!(!migrations.confirm_truncate(&name, None), "the scan has ended");
    migrations.begin_truncates(ready);
    migrations.handle_partitions_changed(&name, Staleness::Rows);
    assert!(!migrations.confirm_truncate(&name, ready), "the watermark precedes a cause");
    migrations.begin_truncates(ready);
    assert!(migrations.confirm_truncate(&name, ready));
    migrations.finish_truncates();
    assert_eq!(read(&written(&migrations)).repair_steps()[&name], RepairStep::Refill);
    assert!(advice(&migrations).contains("<source> --table 'public.B b'`"));
    assert!(migrations.repair(16_410));
    assert_eq!(migrations.problem(), None);
}

#[test]
fn emptied_copies_await_their_refill_although_a_second_truncate_is_cancelled() {
    let mut migrations = read(GOLDEN);
    let name = named("B b");
    let ready = Some(&name);
    migrations.begin_truncates(ready);
    assert!(migrations.confirm_truncate(&name, ready));
    migrations.finish_truncates();

    migrations.handle_partitions_changed(&name, Staleness::Rows);
    assert_eq!(migrations.repair_steps()[&name], RepairStep::Truncate);
    migrations.begin_truncates(ready);
    migrations.cancel_truncates();
    assert_eq!(migrations.tables[&name].repair, Repair::Reported { has_consent: false });
    assert_eq!(migrations.repair_steps()[&name], RepairStep::Refill);

    let mut restarted = read(&written(&migrations));
    assert_eq!(restarted.tables[&name].repair, Repair::None);
    assert_eq!(restarted.repair_steps()[&name], RepairStep::Refill);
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
