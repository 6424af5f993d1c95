//! Every stop is brought about, its advice is followed to the letter, and the source recovers.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use serde_json::{Value, json};

use super::servers::{BOUND, ORDERS, SLOT, gap, insert};
use super::switches::row_ids;
use crate::support::stage::{Stage, limit};
use crate::support::{Advice, Daemon, Port, Postgres, Stop, eventually, when};

pub(super) const ROUTED: &str = "tables = [\"public.orders\"]\n\
                                 accept_risks = ['routing_identity']\n\
                                 [sources.shop.routing]\n\
                                 topic_column = \"note\"\ndefault_topic = \"orders\"\n\
                                 on_row_moved = 'update_only'\n\
                                 default_stream = \"$stream\"\n";

impl Stage {
    /// Waits for a reason, follows the alternative with these words, and waits for `Running`.
    #[track_caller]
    pub fn recover(&self, mut daemon: Daemon, reason: &str, words: &str) -> Daemon {
        let advice = Advice::of(&self.reason(&mut daemon, reason)).choose(words);
        if advice.contains("pg_drop_replication_slot") {
            self.released();
        }
        let mut daemon = advice.follow(&self.home, Some(daemon), Some(&self.pg)).expect("a daemon");
        self.reason(&mut daemon, "");
        daemon
    }

    /// The entry of `tidegate check` with this code, and its exit code.
    pub(super) fn checked(&self, code: &str) -> (Option<Value>, i32) {
        let file = self.home.config_file();
        if !file.exists() {
            std::fs::write(&file, self.config()).expect("a configuration file");
        }
        let (exit, out, _) =
            self.home.run(&["check", "--json", "--config", &file.to_string_lossy()]);
        let report: Value = serde_json::from_str(&out).expect("JSON");
        let mut all =
            ["findings", "notes"].into_iter().filter_map(|it| report[it].as_array()).flatten();
        (all.find(|it| it["subject"] == format!("sources.shop: {code}")).cloned(), exit)
    }

    /// Delivers order 1 and stops the daemon.
    pub(super) fn after_one(self) -> Stage {
        let mut daemon = self.streaming();
        self.pg.sql("insert into orders values (1, 'orders')");
        self.wait_for(&mut daemon, "orders", 1);
        self.wait_confirmed_of(&mut daemon, "shop");
        daemon.stop();
        self.released();
        self
    }

    /// Writes order 9 and expects these orders, the last of which is that one.
    #[track_caller]
    pub(super) fn delivers(&self, daemon: &mut Daemon, ids: &[i64]) {
        self.pg.sql("insert into orders (id) values (9)");
        assert_eq!(row_ids(&self.wait_for(daemon, "orders", ids.len())), ids);
    }
}

#[test]
fn refusals_of_a_first_start() {
    let slot = format!("select pg_create_logical_replication_slot('{SLOT}', 'test_decoding')");
    for (sql, reason, words) in [
        ("alter table orders drop constraint orders_pkey", "replica_identity", "FULL"),
        ("alter table orders drop constraint orders_pkey", "replica_identity", "capture_op"),
        ("alter table orders replica identity nothing", "replica_identity", "DEFAULT"),
        ("alter table orders set unlogged", "table_kind", ""),
        (&format!("create publication {SLOT}"), "table_not_published", ""),
        (&slot, "slot_plugin", "pg_drop"),
    ] {
        let stage = Stage::new(&format!("{ORDERS}; {sql}"), BOUND);
        stage.delivers(&mut stage.recover(stage.start(), reason, words), &[9]);
        stage.pg.sql("update orders set note = 'the application still works'");
    }
}

#[test]
fn a_missing_publication_and_a_missing_privilege_with_odd_names() {
    let stage = Stage::new(
        ORDERS,
        &BOUND.replace("[\"public.orders\"]", "\"*\"\npublication = \"a`b; or <source>'\""),
    );
    stage.delivers(&mut stage.recover(stage.start(), "publication_missing", ""), &[9]);

    let sql =
        format!("{ORDERS}; create role app login; create publication {SLOT} for table orders");
    let mut stage = Stage::new(&sql, BOUND);
    stage.connection = stage.pg.url_of("app", None, "postgres");
    let finding = stage.checked("privilege_missing").0.expect("a finding");
    Advice::of(&finding).follow(&stage.home, None, Some(&stage.pg));
    stage.delivers(&mut stage.streaming(), &[9]);
}

#[test]
fn changes_that_are_gone_leave_one_gap_record() {
    let write = "insert into orders values (2)";
    for (sql, reason) in [
        (format!("{write}; select pg_drop_replication_slot('{SLOT}')"), "slot_missing"),
        (
            format!("{write}; select pg_replication_slot_advance('{SLOT}', pg_current_wal_lsn())"),
            "confirmed_ahead",
        ),
        (
            format!("drop publication {SLOT}; {write}; create publication {SLOT} for table orders"),
            "publication_younger",
        ),
    ] {
        let stage = Stage::new(ORDERS, BOUND).after_one();
        stage.pg.sql(&sql);
        let mut first = stage.start();
        stage.reason(&mut first, reason);
        first.kill();
        stage.released();
        let mut daemon = stage.recover(stage.start(), reason, "");
        stage.delivers(&mut daemon, &[1, 9]);
        gap(&daemon);
    }
}

#[test]
fn a_lost_slot() {
    let stage = Stage::new(ORDERS, BOUND).after_one();
    stage.pg.set("max_slot_wal_keep_size", "1MB");
    eventually(limit(), "the slot to be lost", || {
        stage.pg.sql("select pg_logical_emit_message(false, '', ''), pg_switch_wal(); checkpoint");
        when(stage.pg.value("select wal_status from pg_replication_slots") == "lost")
    });
    let mut daemon = stage.recover(stage.start(), "slot_lost", "max_slot_wal_keep_size");
    stage.delivers(&mut daemon, &[1, 9]);
    gap(&daemon);
}

#[test]
fn another_system_a_restored_server_and_a_forked_timeline() {
    let mut stage = Stage::new(ORDERS, BOUND).after_one();
    stage.pg = Postgres::start_stranger();
    stage.pg.sql(ORDERS);
    stage.connection = stage.pg.url();
    stage.delivers(&mut stage.recover(stage.start(), "other_system", "state reset"), &[1, 9]);

    for reason in ["ahead_of_server", "timeline_forked"] {
        let stage = Stage::new(ORDERS, BOUND);
        stage.streaming().stop();
        let backup = stage.pg.backup();
        stage.pg.sql("select pg_switch_wal()");
        let stage = stage.after_one();
        stage.pg.restore(&backup);
        if reason == "timeline_forked" {
            stage.pg.promote();
        }
        let mut daemon = stage.recover(stage.start(), reason, "");
        stage.delivers(&mut daemon, &[1, 9]);
        gap(&daemon);
    }
}

#[test]
fn accept_gap_applies_to_the_sources_that_it_names() {
    let mut stage = Stage::new(ORDERS, BOUND).after_one();
    let other =
        format!("kind = \"postgres_cdc\"\nto = \"west\"\nconnection = {:?}", stage.connection);
    stage.source = format!("{0}[sources.other]\n{other}\n{0}", stage.source);
    stage.pg.sql(&format!("select pg_drop_replication_slot('{SLOT}')"));
    stage.start().kill();
    let mut daemon = Daemon::start_as(&stage.home, &["--accept-gap", "other"], &[]);
    stage.reason(&mut daemon, "slot_missing");
    assert!(
        daemon.says("shop --accept-gap").contains(&*stage.home.config_file().to_string_lossy())
    );
    let file = stage.home.config_file().display().to_string();
    let (code, _, error) = stage.home.run(&["run", "--config", &file, "--accept-gap=shop,shpo"]);
    assert!(code == 2 && error.contains("\"shpo\""), "{code} {error}");
}

#[test]
fn a_running_daemon_accepts_one_gap() {
    let stage = Stage::new(ORDERS, BOUND).after_one();
    let file = stage.home.config_file().display().to_string();
    let order = |words: &[&str]| {
        let (code, out, err) = stage.home.run(&[words, &["--config", &file]].concat());
        assert_eq!(code, 0, "{out}{err}");
    };
    let drop_slot = || {
        stage.released();
        stage.pg.sql(&format!("select pg_drop_replication_slot('{SLOT}')"));
    };
    drop_slot();
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "slot_missing");
    order(&["restart", "shop", "--accept-gap"]);
    stage.reason(&mut daemon, "");
    stage.delivers(&mut daemon, &[1, 9]);
    stage.wait_confirmed_of(&mut daemon, "shop");
    gap(&daemon);

    order(&["pause", "shop"]);
    drop_slot();
    order(&["resume", "shop"]);
    stage.reason(&mut daemon, "slot_missing");
    order(&["state", "reset", "--source", "shop", "--yes"]);
    stage.reason(&mut daemon, "");
}

#[test]
fn accept_gap_applies_to_a_start_that_is_retried_and_not_to_a_later_one() {
    let mut stage = Stage::new(ORDERS, BOUND).after_one();
    let port = Port::hold();
    let drop_slot = |stage: &Stage| {
        stage.released();
        stage.pg.sql(&format!("select pg_drop_replication_slot('{SLOT}')"));
    };
    drop_slot(&stage);
    let stream = stage.stream.clone();
    stage.source = format!(
        "tables = ['public.orders']\n[sources.shop.transforms.route]\ntopic_field = 'note'\n\
         default_stream = '{stream}'\ndefault_topic = 'orders'\nmapping_url = 'http://{}/'\n\
         [sources.other]\nkind = 'random'\nto = 'west'\nstream = '{stream}'\ntopic = 'other'\n\
         max_count = 1\n",
        port.address()
    );
    let mut daemon = stage.start_accepting();
    stage.reason(&mut daemon, "start_failed");
    let listener = TcpListener::bind(port.address()).expect("the port");
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let head = BufReader::new(&socket).lines().map_while(Result::ok);
            head.take_while(|line| !line.is_empty()).for_each(drop);
            let _ = socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{\"a\":\"b\"}");
        }
    });
    stage.reason(&mut daemon, "");
    stage.delivers(&mut daemon, &[1, 9]);
    stage.wait_confirmed_of(&mut daemon, "shop");
    gap(&daemon);

    let file = stage.home.config_file();
    let reload = |config: String| {
        std::fs::write(&file, config).expect("a configuration file");
        let (code, out, err) = stage.home.run(&["reload", "--config", &file.to_string_lossy()]);
        assert_eq!(code, 0, "{out}{err}");
    };
    let config = stage.config();
    let [shop, other] = ["[sources.shop]", "[sources.other]"].map(|it| config.find(it).unwrap());
    reload([&config[..shop], &config[other..]].concat());
    drop_slot(&stage);
    reload(config);
    stage.reason(&mut daemon, "slot_missing");
}

#[test]
fn a_renamed_table() {
    for words in ["to capture its rows", "rename it back"] {
        let stage = Stage::new(ORDERS, BOUND).after_one();
        stage.pg.sql("alter table orders rename to \"Sales\"; insert into \"Sales\" values (2)");
        let mut daemon = stage.recover(stage.start(), "table_renamed", words);
        assert_eq!(row_ids(&stage.wait_for(&mut daemon, "orders", 2)), [1, 2]);
    }
}

#[test]
fn a_missing_routing_column_and_a_payload_of_another_form() {
    let stage = Stage::new(ORDERS, ROUTED).after_one();
    stage.pg.sql("alter table orders drop note; insert into orders values (2)");
    stage.delivers(&mut stage.recover(stage.start(), "routing_column_missing", ""), &[1, 2, 9]);

    let source = format!("payload_column = \"note\"\npayload_format = \"bytea\"\n{BOUND}");
    let stage = Stage::new(ORDERS, &source);
    let daemon = stage.streaming();
    insert(&stage.pg, 1..=1);
    let mut daemon = stage.recover(daemon, "payload_column", "");
    assert_eq!(stage.wait_for(&mut daemon, "orders", 1)[0].raw, b"n");
}

#[test]
fn held_rows_are_abandoned_or_dropped() {
    let denied = format!(
        "{ROUTED}[sources.shop.routing.admission]\nmode = \"denylist\"\n\
         denylist = [{{ stream = \"*\", topic = \"n\" }}]"
    );
    let unrouted = "tables = [\"public.orders\", \"public.stray\"]\n\
                    [sources.shop.routing.by_table]\n\
                    \"public.orders\" = { stream = \"$stream\", topic = \"orders\" }";
    for (source, table, reason, words) in [
        (&*denied, "orders", "destination_refused", "abandon-batch"),
        (unrouted, "stray", "no_destination", "drop them"),
    ] {
        let stage = Stage::new(&format!("{ORDERS}; {}", ORDERS.replace("orders", "stray")), source);
        let daemon = stage.streaming();
        stage.pg.sql(&format!("insert into {table} values (1, 'n')"));
        let mut daemon = stage.recover(daemon, reason, words);
        stage.delivers(&mut daemon, &[9]);
        stage.wait_confirmed_of(&mut daemon, "shop");
    }
}

#[test]
fn a_topic_that_is_not_durable() {
    let stage = Stage::new(ORDERS, BOUND);
    let Some(control) = stage.switches("a_topic_that_is_not_durable") else { return };
    let options = [("durability", "replicated")];
    control.create_topic_with(&stage.stream, "orders", 1, &options).expect("a topic");
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "not_durable");
    insert(&stage.pg, 1..=1);
    stage.delivers(&mut stage.recover(daemon, "not_durable", "warn"), &[1, 9]);
}

#[test]
fn an_unreadable_state_file() {
    let stage = Stage::new(ORDERS, BOUND).after_one();
    for file in stage.home.state_dir().read_dir().expect("a directory").flatten() {
        if file.path().extension().is_some_and(|it| it == "state") {
            std::fs::write(file.path(), "damaged").expect("written");
        }
    }
    stage.delivers(&mut stage.recover(stage.start(), "state_unreadable", ""), &[1, 9]);
}

#[test]
fn a_polled_table_without_a_privilege() {
    let mut stage = Stage::new(&format!("{ORDERS}; create role app login"), BOUND);
    stage.kind = "postgres_poll";
    stage.connection = stage.pg.url_of("app", None, "postgres");
    stage.source.push_str("poll_interval = \"20ms\"");
    stage.delivers(&mut stage.recover(stage.start(), "table_unreadable", ""), &[9]);
}

#[test]
fn the_slot_of_the_running_daemon_is_not_another_clients() {
    let stage = Stage::new(ORDERS, BOUND);
    let _daemon = stage.streaming();
    let note = stage.checked("slot_active").0.expect("a note");
    assert!(note["seen"].as_str().is_some_and(|it| it.ends_with("the running daemon")), "{note}");
    assert_eq!(note["advice"], "");
}

#[test]
fn a_standby_without_feedback_loses_its_slot_and_says_why() {
    let Some(primary) = Postgres::start_second(&[]) else { return };
    primary.sql(&format!("{ORDERS}; create publication {SLOT} for table orders"));
    let Some(standby) = Postgres::start_second(&[]) else { return };
    standby.follow(&primary);
    let source = format!("accept_risks = ['hot_standby_feedback']\n{BOUND}");
    let stage = Stage::on(standby, "select", &source);
    // A standby creates a slot only at such a record of its primary.
    let runs = |daemon: &Daemon| {
        eventually(limit(), "a slot", || {
            primary.sql("select pg_log_standby_snapshot()");
            when(stage.source(daemon)?["status"] == "Running")
        });
    };
    assert!(stage.checked("hot_standby_feedback").0.is_some());
    let mut daemon = stage.start();
    runs(&daemon);
    daemon.stop();
    primary.sql("create table scrap (); drop table scrap; vacuum pg_class");
    eventually(limit(), "an invalid slot", || {
        when(stage.pg.value("select conflicting from pg_replication_slots") == "t")
    });
    daemon = stage.start();
    let source = stage.reason(&mut daemon, "slot_lost");
    let said = source["detail"].as_str().expect("text");
    assert!(said.contains("rows_removed") && !said.contains("keep_size"), "{said}");
    assert_eq!(source["status"], "Error");
    let mut daemon = Advice::of(&source).follow(&stage.home, Some(daemon), Some(&stage.pg));
    let daemon = daemon.as_mut().expect("a daemon");
    runs(daemon);
    insert(&primary, 1..=1);
    assert_eq!(row_ids(&stage.wait_for(daemon, "orders", 1)), [1]);
    assert_eq!(stage.checked("hot_standby_feedback"), (None, 0));
    stage.pg.stop(Stop::Immediate);
}

/// A server whose database `postgres` has this encoding.
fn encoded(encoding: &str) -> Postgres {
    let pg = Postgres::start();
    let create = format!("create database postgres template template0 encoding '{encoding}'");
    pg.sql_in("template1", &format!("drop database postgres; {create}"));
    pg
}

/// Writes a row that the server cannot send, and follows the advice past it.
#[track_caller]
fn skips(stage: Stage, row: &str, reason: &str) {
    let stage = stage.after_one();
    stage.pg.sql("insert into orders values (4)");
    stage.pg.sql(&format!("insert into orders values ({row})"));
    stage.pg.sql("insert into orders values (5)");
    let mut daemon = stage.start();
    stage.reason(&mut daemon, reason);
    stage.released();
    let mut daemon = stage.recover(daemon, reason, "pg_replication_slot_advance");
    stage.delivers(&mut daemon, &[1, 4, 5, 9]);
    gap(&daemon);
}

#[test]
fn a_poison_row_is_skipped() {
    let filter = format!("create publication {SLOT} for table orders where (1 / (id - 2) > -9)");
    skips(Stage::new(&format!("{ORDERS}; {filter}"), BOUND), "2", "poison_row");
}

#[test]
fn a_row_with_invalid_bytes_is_skipped() {
    // The cast stores bytes as text without checking them.
    let sql = format!("{ORDERS}; create cast (bytea as text) without function");
    skips(Stage::on(encoded("EUC_JP"), &sql, BOUND), "2, '\\xa120'::bytea::text", "encoding");
}

#[test]
fn an_encoding_that_test_decoding_does_not_convert() {
    let source = format!("decoder = \"test_decoding\"\n{BOUND}");
    let stage = Stage::on(encoded("LATIN1"), ORDERS, &source);
    let mut daemon = stage.recover(stage.start(), "encoding", "pgoutput");
    stage.pg.sql("insert into orders values (1, 'café')");
    assert_eq!(stage.wait_for(&mut daemon, "orders", 1)[0].payload["data"]["note"], "café");
}

/// Follows the advice on one side of a step that the test has to take itself.
#[track_caller]
fn follow_part(stage: &Stage, daemon: Daemon, part: &str) -> Daemon {
    let advice = Advice::of(&json!({ "advice": part }));
    advice.follow(&stage.home, Some(daemon), Some(&stage.pg)).expect("a daemon")
}

#[test]
fn a_wal_level_below_logical() {
    let stage = Stage::on(Postgres::start_with(&[("wal_level", "replica")]), ORDERS, BOUND);
    let mut daemon = stage.start();
    let source = stage.reason(&mut daemon, "wal_level");
    let advice = source["advice"].as_str().expect("advice");
    let (before, after) = advice.split_once("and restart the server").expect(advice);
    daemon = follow_part(&stage, daemon, before);
    stage.pg.restart();
    daemon = follow_part(&stage, daemon, after);
    stage.reason(&mut daemon, "");
    stage.delivers(&mut daemon, &[9]);
}

#[test]
fn a_two_phase_slot_is_replaced_or_altered() {
    for pg in [Some(Postgres::start()), Postgres::start_second(&[])].into_iter().flatten() {
        let sql = format!(
            "{ORDERS}; create publication {SLOT} for table orders; \
             select pg_create_logical_replication_slot('{SLOT}', 'pgoutput', false, true); \
             insert into orders values (1)"
        );
        let stage = Stage::on(pg, &sql, &format!("{BOUND}slot = \"{SLOT}\"\n"));
        let mut daemon = stage.start();
        if stage.pg.major() < 18 {
            stage.delivers(&mut stage.recover(daemon, "slot_two_phase", "pg_drop"), &[9]);
            continue;
        }
        let source = stage.reason(&mut daemon, "slot_two_phase");
        let advice = source["advice"].as_str().expect("advice");
        let step = advice.strip_prefix("on a replication connection, `").expect(advice);
        let (command, after) = step.split_once('`').expect(advice);
        stage.pg.sql_in("dbname=postgres replication=database", command);
        daemon = follow_part(&stage, daemon, after);
        stage.reason(&mut daemon, "");
        stage.delivers(&mut daemon, &[1, 9]);
    }
}

#[test]
fn a_partitioned_table_comes_under_the_name_of_its_root() {
    let tables =
        format!("{ORDERS} partition by range (id); create table part partition of orders default");
    let leaves = format!("{tables}; create publication {SLOT} for table orders");
    let test_decoding = format!("decoder = \"test_decoding\"\n{BOUND}");
    for (sql, source, words) in
        [(&leaves, BOUND, "ALTER PUBLICATION"), (&tables, test_decoding.as_str(), "pgoutput")]
    {
        let stage = Stage::new(sql, source);
        stage.delivers(&mut stage.recover(stage.start(), "partition_root", words), &[9]);
        assert_eq!(stage.got("orders")[0].text("table"), "public.orders");
    }
}

/// Meets `reason` at the connection `wrong`, and returns to the right one as `words` advise.
#[track_caller]
fn connects_back(stage: &mut Stage, wrong: String, reason: &str, words: &str) {
    let right = std::mem::replace(&mut stage.connection, wrong);
    stage.pg.sql("insert into orders values (2)");
    let mut daemon = stage.start();
    assert!(Advice::of(&stage.reason(&mut daemon, reason)).contains(words));
    daemon.stop();
    stage.connection = right;
    stage.delivers(&mut stage.streaming(), &[1, 2, 9]);
}

#[test]
fn another_database_is_left_for_the_right_one() {
    let mut stage = Stage::new(&format!("{ORDERS}; create database other"), BOUND).after_one();
    stage.pg.sql_in("other", ORDERS);
    let wrong = stage.pg.url_of("postgres", None, "other");
    connects_back(&mut stage, wrong, "other_database", "connect to that database");
}

#[test]
fn a_renamed_database_is_read_after_a_reset() {
    let mut stage = Stage::new(ORDERS, BOUND).after_one();
    stage
        .pg
        .sql_in("template1", "alter database postgres rename to other; create database postgres");
    stage.connection = stage.pg.url_of("postgres", None, "other");
    let mut daemon = stage.recover(stage.start(), "other_database", "state reset");
    stage.pg.sql_in("other", "insert into orders values (9)");
    assert_eq!(row_ids(&stage.wait_for(&mut daemon, "orders", 2)), [1, 9]);
}

#[test]
fn an_unknown_timeline_is_left_for_the_promoted_server() {
    let stage = Stage::new(ORDERS, BOUND);
    stage.pg.promote();
    // A copy of the same cluster, still on the first timeline.
    let former = Postgres::start();
    former.sql(ORDERS);
    connects_back(&mut stage.after_one(), former.url(), "timeline_unknown", "that was promoted");
}

#[test]
fn an_unknown_timeline_is_read_after_a_reset() {
    let stage = Stage::new(ORDERS, BOUND);
    stage.streaming().stop();
    let backup = stage.pg.backup();
    stage.pg.promote();
    let stage = stage.after_one();
    stage.pg.restore(&backup);
    stage.delivers(&mut stage.recover(stage.start(), "timeline_unknown", "state reset"), &[1, 9]);
}
