//! Tests the findings about primaries and standbys against made-up answers.

use super::*;
use crate::ingest::postgres_cdc::setup::fixture::rows;

type Changes<'a> = &'a [(&'a str, Option<&'a str>)];

/// The answer of a standby that is ready, with these changes.
fn answer(changes: Changes<'_>) -> Vec<Rows> {
    let ready = [
        ("standby", Some("t")),
        ("started", Some("noon")),
        ("wal_level", Some("logical")),
        ("syncs", Some("on")),
        ("feedback", Some("on")),
        ("primary_slot", Some("b")),
        ("has_dbname", Some("t")),
        ("failover", Some("t")),
        ("synced", Some("t")),
        ("temporary", Some("f")),
    ];
    // The first column of a name counts.
    let all = changes.iter().chain(&ready);
    let columns: Vec<&str> = all.clone().map(|(name, _)| *name).collect();
    rows(&columns, vec![all.map(|(_, value)| value.map(str::to_owned)).collect()])
}

fn standby(changes: Changes<'_>) -> Host {
    Host { address: "db2:5432".into(), node: SlotSyncServer::read(&answer(changes)) }
}

fn primary(changes: Changes<'_>) -> Host {
    let usual = [
        ("standby", Some("f")),
        ("standby_slots", Some("b")),
        ("physical_slots", Some("b active,c active,standby_1 inactive")),
    ];
    Host { address: "db1:5432".into(), ..standby(&[changes, &usual].concat()) }
}

/// The only finding above an info.
#[track_caller]
fn problem(hosts: &[Host]) -> Finding {
    let mut findings = review("shop", hosts);
    findings.retain(|it| it.level > Level::Info);
    assert_eq!(findings.len(), 1, "{findings:#?}");
    findings.remove(0)
}

#[test]
fn a_ready_standby_is_named_and_notes_say_what_was_not_checked() {
    let notes = |hosts: &[Host]| {
        let findings = review("shop", hosts);
        assert!(findings.iter().all(|it| it.level == Level::Info), "{findings:#?}");
        findings.iter().map(|it| it.code).collect::<Vec<_>>()
    };
    assert_eq!(notes(&[standby(&[]), primary(&[]), primary(&[])]), ["failover_ready"]);
    let unread = standby(&[("has_dbname", None)]);
    assert_eq!(notes(&[primary(&[]), unread]), ["primary_conninfo", "failover_ready"]);
    let no_slot = [("failover", None)];
    assert_eq!(notes(&[primary(&no_slot), standby(&no_slot)]), ["slot_not_synced"]);
}

#[test]
fn each_fault_of_a_standby_has_its_remedy() {
    for (column, value, code, words) in [
        ("syncs", Some("off"), "sync_replication_slots", "SET sync_replication_slots = 'on'"),
        ("feedback", Some("off"), "hot_standby_feedback", "SET hot_standby_feedback = 'on'"),
        ("wal_level", Some("replica"), "wal_level", "SET wal_level = 'logical'"),
        ("primary_slot", Some(""), "primary_slot_name", "SET primary_slot_name = 'standby_2'"),
        ("primary_slot", Some("x"), "primary_slot_name", "physical_replication_slot('x')"),
        ("primary_slot", Some("c"), "synchronized_standby_slots", "standby_slots = 'b, c'"),
        ("has_dbname", Some("f"), "primary_conninfo", "dbname=postgres"),
        ("failover", None, "slot_not_synced", "is missing"),
        ("synced", Some("f"), "slot_not_synced", "pg_drop_replication_slot('shop')"),
        ("temporary", Some("t"), "slot_not_synced", "pg_log_standby_snapshot"),
        ("invalid", Some("wal_removed"), "slot_not_synced", "invalidated (wal_removed)"),
        ("standby_slots", Some("b"), "synchronized_standby_slots", "standby_slots = ''"),
        ("syncs", Some("perhaps"), "failover_unchecked", "db2:5432 was not checked"),
    ] {
        let finding = problem(&[primary(&[]), standby(&[(column, value)])]);
        assert_eq!(finding.code, code, "{finding}");
        assert!(finding.to_string().contains(words), "{finding}");
    }
}

#[test]
fn the_primary_must_be_the_only_one_and_wait_for_its_standby() {
    let unlisted = problem(&[primary(&[("standby_slots", Some(""))]), standby(&[])]);
    assert!(
        unlisted.found.contains("run ahead") && unlisted.fix.to_string().contains("= 'b'"),
        "{unlisted}"
    );
    assert_eq!(problem(&[primary(&[])]).code, "failover_no_standby");
    let both = [primary(&[]), primary(&[("started", Some("dawn"))]), standby(&[])];
    assert_eq!(problem(&both).code, "failover_two_primaries");
}

#[test]
fn only_a_failover_slot_waits_for_the_listed_slots_that_confirm_nothing() {
    let awaited = |failover, listed| {
        awaited_standby(&answer(&[
            ("failover", Some(failover)),
            ("standby_slots", Some(listed)),
            ("physical_slots", Some("a active,b inactive,c invalidated")),
        ]))
    };
    assert_eq!(
        [awaited("t", ""), awaited("t", " A ,\"a\""), awaited("f", "b")],
        [None, None, None]
    );
    let finding = awaited("t", "a, b,c, \"it's\"").expect("three slots");
    let stuck = "\"b\" is inactive, \"c\" is invalidated, \"it's\" is not a physical slot here";
    assert!(finding.found.ends_with(stuck), "{finding}");
    assert!(finding.fix.to_string().contains("synchronized_standby_slots = 'a'`"), "{finding}");
}
