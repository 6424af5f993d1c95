//! Failover slots on a real primary and standby of Postgres 18.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use super::servers::{BOUND, ORDERS, SLOT, ends_with, insert};
use super::snapshot_writes::{GATE, saved, selected};
use super::switches::{once, row_ids};
use crate::support::stage::{Stage, limit};
use crate::support::{Daemon, Postgres, Stop, eventually, when};

const SYNCING: [(&str, &str); 3] = [
    ("hot_standby_feedback", "on"),
    ("sync_replication_slots", "on"),
    ("primary_slot_name", "standby_1"),
];
const PHYSICAL_SLOT: &str = "select pg_create_physical_replication_slot('standby_1', true)";

fn hosts(first: &Postgres, second: &Postgres) -> String {
    format!("postgresql://postgres@{},{}/postgres", first.address(), second.address())
}

/// A capture with a failover slot, whose first host is a standby with these settings.
fn with_standby(settings: &[(&str, &str)]) -> Option<(Stage, Postgres)> {
    let source = format!("failover = true\n{BOUND}");
    let mut stage = Stage::on(Postgres::start_second(&[])?, ORDERS, &source);
    let standby = Postgres::start_second(settings)?;
    standby.follow(&stage.pg);
    stage.connection = hosts(&standby, &stage.pg);
    Some((stage, standby))
}

/// The same, with a standby that copies slots and that the primary waits for.
fn ready_pair() -> Option<(Stage, Postgres)> {
    let (stage, standby) = with_standby(&SYNCING)?;
    stage.pg.sql(PHYSICAL_SLOT);
    stage.pg.set("synchronized_standby_slots", "standby_1");
    wait_following(&stage.pg, &standby);
    Some((stage, standby))
}

/// The restart spares the pauses between the standby's attempts.
fn wait_following(primary: &Postgres, standby: &Postgres) {
    standby.restart();
    let active = "select active from pg_replication_slots where slot_name = 'standby_1'";
    eventually(limit(), "the standby to follow", || when(primary.value(active) == "t"));
}

/// Moves the slot until the standby has a copy that outlasts a promotion. The reload wakes the
/// standby's worker, which otherwise sleeps for up to 30 s.
fn wait_synced(primary: &Postgres, standby: &Postgres) {
    let synced = "select count(*) from pg_replication_slots where synced and not temporary";
    let mut writer = primary.session("postgres");
    let mut waker = standby.session("postgres");
    eventually(limit(), "the copy of the slot", || {
        writer.sql("select pg_current_xact_id(); select pg_log_standby_snapshot()");
        waker.sql("select pg_reload_conf(), pg_sleep(0.3)");
        when(standby.value(synced) == "1")
    });
}

fn is_failover(pg: &Postgres) -> bool {
    pg.value(&format!("select failover from pg_replication_slots where slot_name = '{SLOT}'"))
        == "t"
}

/// Waits until the topic has exactly the table's rows, with one message id for each.
#[track_caller]
fn wait_for_table(stage: &Stage, daemon: &mut Daemon) {
    let rows = stage.pg.sql("select id from orders order by id");
    let ids: Vec<i64> = rows.iter().filter_map(|row| row[0].as_ref()?.parse().ok()).collect();
    eventually(limit(), "the last row", || {
        daemon.assert_running();
        when(row_ids(&stage.got("orders")).last() == ids.last())
    });
    assert_eq!(row_ids(&once(stage.got("orders"))), ids);
    stage.shows(daemon, "shop", "without a gap", |source| source["capture"]["gaps"] == 0);
}

/// Kills the primary under writes, and returns the rows whose commit it acknowledged.
fn kill_under_writes(stage: &Stage, daemon: &mut Daemon) -> BTreeSet<i64> {
    let pg = &stage.pg;
    let is_over = AtomicBool::new(false);
    let commit = |id: &i64| {
        let sql = format!("set statement_timeout = '60s'; insert into orders values ({id}, 'n')");
        !is_over.load(Ordering::Relaxed) && pg.try_sql_in("postgres", &sql).is_ok()
    };
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..2_000).take_while(commit).collect());
        stage.wait_for(daemon, "orders", 20);
        pg.kill9();
        is_over.store(true, Ordering::Relaxed);
        writer.join().expect("no panic")
    })
}

#[test]
fn no_committed_row_is_missing_after_the_primary_is_killed_and_its_standby_promoted() {
    let Some((mut stage, standby)) = ready_pair() else { return };
    stage.connection = hosts(&stage.pg, &standby);
    // Only a synchronous standby has every acknowledged commit.
    stage.pg.set("synchronous_standby_names", "walreceiver");
    let mut daemon = stage.streaming();
    wait_synced(&stage.pg, &standby);
    let (ready, exit) = stage.checked("failover_ready");
    assert_eq!((ready.is_some(), exit), (true, 0));
    // The copy stays behind the capture's position from here on.
    standby.set("sync_replication_slots", "off");
    let committed = kill_under_writes(&stage, &mut daemon);
    stage.degraded(&mut daemon, "shop", &["capture_waiting", "failover_standby"]);
    assert!(!standby.log().contains("_REPLICATION"), "{}", standby.log());

    standby.sql("select pg_promote()");
    let former = std::mem::replace(&mut stage.pg, standby);
    insert(&stage.pg, 5_000..=5_009);
    wait_for_table(&stage, &mut daemon);
    assert!(committed.is_subset(&row_ids(&stage.got("orders")).into_iter().collect()));
    assert!(is_failover(&stage.pg));

    // The former primary returns as a standby with a slot of that name. The pause spares the
    // capture the moment in which the test runs it as a second primary.
    daemon.order("/sources/shop/pause").expect("an answer");
    stage.released();
    former.launch();
    former.follow(&stage.pg);
    let commands = former.log().matches("_REPLICATION").count();
    daemon.order("/sources/shop/resume").expect("an answer");
    insert(&stage.pg, 6_000..=6_009);
    wait_for_table(&stage, &mut daemon);
    assert_eq!(former.log().matches("_REPLICATION").count(), commands);
    daemon.stop();
}

#[test]
fn a_snapshot_continues_at_its_cursor_on_the_promoted_standby() {
    let Some((mut stage, standby)) = ready_pair() else { return };
    stage.pg.sql(&format!("{GATE}; insert into orders select generate_series(1, 1500), 'n'"));
    // A plan that sorts would meet the gate in the first chunk.
    stage.pg.sql(
        "alter database postgres set enable_seqscan = off; \
         alter database postgres set enable_bitmapscan = off",
    );
    let mut gate = stage.pg.session("postgres");
    let mut daemon = stage.streaming();
    wait_synced(&stage.pg, &standby);
    gate.sql("select pg_advisory_lock(1)");
    let request = r#"{"table": "orders", "where": "public.gate(id::int, 1025)"}"#;
    assert_eq!(daemon.post("/sources/shop/snapshot", request).expect("a reply").0, 200);
    eventually(limit(), "a chunk", || when(saved(&stage)[0]["rows"] == 1_024));
    stage.pg.kill9();
    standby.sql("select pg_promote()");
    stage.pg = standby;
    let got = stage.wait_for(&mut daemon, "orders", 1_500);
    assert_eq!(selected(&got), (1..=1_500).collect::<Vec<_>>());
}

#[test]
fn a_capture_says_that_it_waits_for_a_standby_and_sends_nothing_ahead_of_it() {
    let Some((stage, standby)) = ready_pair() else { return };
    let mut daemon = stage.streaming();
    standby.stop(Stop::Fast);
    insert(&stage.pg, 1..=3);
    stage.degraded(&mut daemon, "shop", &["standby_awaited", "standby_1", "inactive"]);
    assert!(stage.got("orders").is_empty());
    assert!(stage.checked("standby_awaited").0.is_some());
    let (unchecked, _) = stage.checked("failover_unchecked");
    assert!(unchecked.is_some_and(|it| it["seen"].to_string().contains(&standby.address())));
    standby.launch();
    wait_for_table(&stage, &mut daemon);
    stage.running(&mut daemon, "shop");
    assert!(!daemon.lines().iter().any(|line| line.contains("notice from the server")));
    daemon.stop();
}

#[test]
fn the_statements_of_check_make_a_plain_standby_ready() {
    let Some((stage, standby)) = with_standby(&[]) else { return };
    let follow = |code: &str| {
        let finding = stage.checked(code).0.unwrap_or_else(|| panic!("no {code}"));
        let advice = finding["advice"].as_str().expect("text");
        for step in advice.split("; then ") {
            let server = if step.starts_with("on the primary") { &stage.pg } else { &standby };
            for sql in step.split('`').skip(1).step_by(2) {
                server.sql(sql);
            }
        }
    };
    let conninfo = format!("host=127.0.0.1 port={} user=postgres", stage.pg.port());
    standby.set("primary_conninfo", &conninfo);
    let (finding, exit) = stage.checked("primary_conninfo");
    assert!(finding.is_some() && exit != 0);
    standby.set("primary_conninfo", &format!("{conninfo} dbname=postgres"));
    for code in ["hot_standby_feedback", "primary_slot_name", "sync_replication_slots"] {
        follow(code);
    }
    wait_following(&stage.pg, &standby);
    follow("synchronized_standby_slots");
    let daemon = stage.streaming();
    wait_synced(&stage.pg, &standby);
    assert_eq!(stage.checked("synchronized_standby_slots"), (None, 0));
    assert!(stage.checked("failover_ready").0.is_some());
    daemon.stop();

    // A role without privileges can check all but primary_conninfo.
    stage.pg.sql("create role reader login replication");
    let roles = "select count(*) from pg_roles where rolname = 'reader'";
    eventually(limit(), "the role", || when(standby.value(roles) == "1"));
    let write = |config: String| std::fs::write(stage.home.config_file(), config).expect("a file");
    write(stage.config().replace("//postgres@", "//reader@"));
    let (note, exit) = stage.checked("primary_conninfo");
    assert!(exit == 0 && note.is_some_and(|it| it["seen"].to_string().contains("not checked")));
    // Without the key, the first host is the standby.
    write(stage.config().replace("failover = true", ""));
    assert!(stage.checked("slot_synced").0.is_some());
}

#[test]
fn a_standby_is_refused_by_name_until_it_is_promoted() {
    let Some((mut stage, standby)) = with_standby(&[]) else { return };
    stage.connection = standby.url();
    assert!(stage.checked("failover_standby").0.is_some());
    let mut daemon = stage.start();
    stage.degraded(&mut daemon, "shop", &["capture_waiting", "failover_standby"]);
    assert_eq!(standby.value("select count(*) from pg_replication_slots"), "0");
    standby.sql("select pg_promote()");
    stage.running(&mut daemon, "shop");
    assert!(is_failover(&standby));
    daemon.stop();
}

#[test]
fn an_existing_slot_becomes_a_failover_slot_and_stays_one() {
    let Some(pg) = Postgres::start_second(&[]) else { return };
    let mut stage = Stage::on(pg, ORDERS, BOUND).after_one();
    assert!(!is_failover(&stage.pg));
    let plain = stage.source.clone();
    stage.source = format!("failover = true\n{plain}");
    std::fs::write(stage.home.config_file(), stage.config()).expect("a configuration file");
    assert!(stage.checked("failover_enabled").0.is_some());
    assert!(stage.checked("failover_no_standby").0.is_some());
    assert!(!is_failover(&stage.pg), "check changes nothing");
    for id in 2..=3 {
        insert(&stage.pg, id..=id);
        let mut daemon = stage.streaming();
        wait_for_table(&stage, &mut daemon);
        daemon.stop();
        assert!(is_failover(&stage.pg));
        stage.source.clone_from(&plain);
    }
    assert_eq!(stage.pg.log().matches("command: ALTER_REPLICATION_SLOT").count(), 1);
}

#[test]
fn a_server_without_failover_slots_is_refused_before_anything_is_created() {
    let stage = Stage::new(ORDERS, &format!("failover = true\n{BOUND}"));
    if stage.pg.major() >= 17 {
        return crate::support::skipped("failover_version", "the installed server has such slots");
    }
    let mut daemon = stage.start();
    ends_with(&stage, &mut daemon, "failover_version", &["Postgres 17 or later"]);
    assert_eq!(stage.pg.value("select count(*) from pg_publication"), "0");
    daemon.stop();
}
