//! Publications that lose tables, and replica identities that have to fit a publication.

use super::advice::ROUTED;
use super::servers::{BOUND, ORDERS, SLOT, gap};
use crate::support::stage::{Stage, limit};
use crate::support::{Advice, Daemon, eventually, when};

fn every_table(members: &str) -> Stage {
    let sql = format!("{ORDERS}; create table other (); create publication {SLOT} for {members}");
    Stage::new(&sql, &BOUND.replace("[\"public.orders\"]", "\"*\""))
}

/// Waits for the only gap record, and expects that it covers this LSN.
#[track_caller]
pub(super) fn has_gap_at(stage: &Stage, daemon: &mut Daemon, lsn: u64) {
    stage.shows(daemon, "shop", "a gap", |source| source["capture"]["gaps"] == 1);
    let gap = gap(daemon);
    let end =
        |key: &str| gap[key].as_str().and_then(|it| it.parse::<tidegate::pg_wire::Lsn>().ok());
    assert!(
        (end("first").expect("an LSN").0..=end("last").expect("an LSN").0).contains(&lsn),
        "{gap}"
    );
}

/// Makes the source query the catalog before its interval has passed.
pub(super) fn end_query_session(stage: &Stage) {
    stage.pg.sql(
        "select pg_terminate_backend(pid) from pg_stat_activity \
         where application_name = 'tidegate' and backend_type = 'client backend'",
    );
}

/// Waits until the source has queried the catalog as it is now.
fn await_review(stage: &Stage) {
    let since = stage.pg.value("select now()");
    end_query_session(stage);
    let sql = format!(
        "select count(*) from pg_stat_activity where application_name = 'tidegate' \
         and query_start > '{since}' and state = 'idle' and query like '%puballtables%is_complete%'"
    );
    eventually(limit(), "a query", || when(stage.pg.value(&sql) == "1"));
}

#[test]
fn a_table_that_leaves_is_reported_and_its_return_leaves_a_gap_record() {
    let leave = format!("alter publication {SLOT} drop table orders");
    for (members, sql, reason) in [
        ("table orders", &format!("drop table orders; {ORDERS}"), "publication_empty"),
        ("table orders, other", &leave, "table_unpublished"),
    ] {
        let stage = every_table(members).after_one();
        let mut daemon = stage.streaming();
        stage.pg.sql(&format!("{sql}; insert into orders values (2)"));
        let lost_at = stage.wal_end();
        end_query_session(&stage);
        stage.reason(&mut daemon, reason);
        assert!(matches!(stage.checked(reason), (Some(_), 1)));
        daemon.stop();
        let mut daemon = stage.start();
        let advice = Advice::of(&stage.reason(&mut daemon, reason));
        advice.follow(&stage.home, None, Some(&stage.pg));
        end_query_session(&stage);
        has_gap_at(&stage, &mut daemon, lost_at);
        stage.delivers(&mut daemon, &[1, 9]);
        stage.reason(&mut daemon, "");
    }
}

#[test]
fn a_table_that_left_and_returned_while_the_daemon_was_down_leaves_a_gap_record() {
    let alter = format!("alter publication {SLOT}");
    let leave = format!("{alter} drop table orders");
    let add = format!("{alter} add table orders");
    let schema = |verb| format!("{alter} {verb} tables in schema public");
    for (stage, before, after) in [
        (Stage::new(ORDERS, BOUND), leave, add.clone()),
        (every_table("table orders, other"), format!("drop table orders; {ORDERS}"), add.clone()),
        (every_table("tables in schema public"), schema("drop"), schema("add")),
    ] {
        let stage = stage.after_one();
        stage.pg.sql(&format!("{before}; insert into orders values (2)"));
        let lost_at = stage.wal_end();
        stage.pg.sql(&after);
        let mut daemon = stage.streaming();
        has_gap_at(&stage, &mut daemon, lost_at);
        stage.delivers(&mut daemon, &[1, 9]);
    }
}

#[test]
fn a_table_that_stays_published_under_a_name_that_is_not_configured_leaves_no_gap_record() {
    let source = BOUND.replace("[\"public.orders\"]", "[\"public.orders\", \"public.other\"]");
    let sql = format!("{ORDERS}; create table other (id int primary key)");
    let mut stage = Stage::new(&sql, &source).after_one();
    let mut daemon = stage.streaming();
    for rename in ["orders rename to aside", "aside rename to orders"] {
        stage.pg.sql(&format!("alter table {rename}"));
        await_review(&stage);
    }
    stage.delivers(&mut daemon, &[1, 9]);
    assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
    for source in [BOUND, &source] {
        daemon.stop();
        stage.released();
        stage.source = source.replace("$stream", &stage.stream);
        daemon = stage.streaming();
        await_review(&stage);
    }
    stage.pg.sql("insert into orders (id) values (10)");
    stage.wait_for(&mut daemon, "orders", 3);
    stage.wait_confirmed_of(&mut daemon, "shop");
    assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
}

#[test]
fn the_advice_to_publish_only_inserts_names_its_cost_and_adds_no_truncate() {
    let sql = format!(
        "create table orders (id int, note text); \
         create publication {SLOT} for table orders with (publish = 'insert, update, delete')"
    );
    let operations = "capture_operations = [\"INSERT\", \"UPDATE\", \"DELETE\"]";
    let stage = Stage::new(&sql, &format!("{operations}\n{ROUTED}"));
    let advice = Advice::of(&stage.checked("replica_identity").0.expect("a finding"));
    advice.choose("UPDATE or DELETE of any table").follow(&stage.home, None, Some(&stage.pg));
    let published = "select pubinsert and not (pubupdate or pubtruncate) from pg_publication";
    assert_eq!(stage.pg.value(published), "t");
    assert_eq!(stage.checked("replica_identity"), (None, 0));
}

#[test]
fn a_dropped_publication_is_reported_and_a_removal_can_be_accepted() {
    let stage = every_table("table orders, other").after_one();
    stage.pg.sql(&format!("alter publication {SLOT} drop table other"));
    let mut daemon = stage.recover(stage.start(), "table_unpublished", "--accept-gap");
    stage.delivers(&mut daemon, &[1, 9]);
    gap(&daemon);
    assert_eq!(stage.reason(&mut daemon, "")["detail"], "");
    stage.pg.sql(&format!("drop publication {SLOT}"));
    end_query_session(&stage);
    let advice = Advice::of(&stage.reason(&mut daemon, "publication_empty"));
    advice.follow(&stage.home, None, Some(&stage.pg));
    end_query_session(&stage);
    stage
        .shows(&mut daemon, "shop", "a gap", |it| it["capture"]["gaps"] == 2 && it["reason"] == "");
}

#[test]
fn the_advised_identity_keeps_the_applications_statements_working() {
    const WRITE: &str = "insert into orders values (1, 'a', 1); update orders set n = 2; \
                         delete from orders";
    let full = "alter table orders replica identity full";
    for (narrowing, sql, code, words) in [
        ("(id, note)", "", "routing_identity", ""),
        ("(id, note)", "", "routing_identity", "every column"),
        ("(id, note)", full, "publication_identity", ""),
        ("(id, note, n)", full, "publication_identity", "every column"),
        ("(note) where (n < 5)", "", "publication_identity", ""),
        ("where (n < 5)", "", "publication_identity", ""),
    ] {
        let publish = format!("create publication {SLOT} for table orders {narrowing}");
        let sql = format!("{ORDERS}; alter table orders add n int; {publish}; {sql}");
        let stage = Stage::new(&sql, &ROUTED.replace("'routing_identity'", ""));
        let (finding, exit) = stage.checked(code);
        let fails = stage.pg.try_sql_in("postgres", &format!("begin; {WRITE}; rollback")).is_err();
        assert_eq!((exit, fails), (1, code == "publication_identity"), "{sql}");
        let advice = Advice::of(&finding.expect(&sql)).choose(words);
        advice.follow(&stage.home, None, Some(&stage.pg));
        assert_eq!(stage.checked("routing_identity"), (None, 0), "{sql}");
        let mut daemon = stage.streaming();
        stage.pg.sql(WRITE);
        assert_eq!(stage.wait_for(&mut daemon, "a", 3)[2].text("op"), "D", "{sql}");
    }
}

#[test]
fn an_outbox_that_follows_the_advice_publishes_each_event_once() {
    let source = format!("payload_column = \"body\"\npayload_format = \"text\"\n{ROUTED}");
    for (sql, code) in [
        ("alter table orders replica identity full", "payload_repeated"),
        ("alter table orders drop constraint orders_pkey", "replica_identity"),
        ("", ""),
    ] {
        let stage =
            Stage::new(&format!("{ORDERS}; alter table orders add body text; {sql}"), &source);
        assert_eq!(stage.checked("routing_identity").0, None);
        if !code.is_empty() {
            Advice::of(&stage.checked(code).0.expect(code)).follow(&stage.home, None, None);
        }
        let mut daemon = Daemon::start_written(&stage.home, &[]);
        stage.reason(&mut daemon, "");
        stage.pg.sql("insert into orders values (1, 'a', 'x'); delete from orders");
        stage.wait_confirmed_of(&mut daemon, "shop");
        assert_eq!(stage.got("a").len(), 1, "{sql}");
    }
}

#[test]
fn an_outbox_does_not_default_to_delete_old_and_is_warned_if_it_has_it() {
    let source = format!("payload_column = \"body\"\npayload_format = \"text\"\n{ROUTED}");
    let sql = format!("{ORDERS}; alter table orders add body text, replica identity full");
    let usual = Stage::new(&sql, &source.replace("on_row_moved = 'update_only'", ""));
    let finding = usual.checked("payload_repeated").0.expect("a warning");
    assert!(!finding.to_string().contains("update_only"), "{finding}");
    let stage = Stage::new(&sql, &source.replace("update_only", "delete_old"));
    let finding = stage.checked("payload_repeated").0.expect("a warning");
    assert!(finding.to_string().contains("update_only"), "{finding}");
}
