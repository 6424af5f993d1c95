//! Which tables, rows and columns a snapshot reads, and which tables it cannot read.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::snapshot_writes::{INITIAL, ROWS, await_log, saved};
use crate::support::stage::{Got, Stage, limit};
use crate::support::{Daemon, Postgres, Proxy, eventually, when};

const SMALLEST_BUDGET: &str = "\nshards = 1\nmax_buffered_bytes = \"8448KiB\"";

fn source(tables: &str) -> String {
    format!("tables = {tables}\n{ROWS}\n{INITIAL}")
}

/// Waits until this many tables are done, and returns all messages.
#[track_caller]
fn done(stage: &Stage, daemon: &mut Daemon, tables: usize) -> Vec<Got> {
    eventually(limit(), &format!("{tables} finished snapshots"), || {
        daemon.assert_running();
        let done = saved(stage).as_array()?.iter().filter(|it| it["done"] == true).count();
        when(done == tables)
    });
    stage.got("rows")
}

fn contents(got: &[Got]) -> Vec<Value> {
    got.iter().map(|it| json!([it.text("table"), it.payload["data"]])).collect()
}

#[test]
fn a_snapshot_has_the_rows_and_columns_that_the_publication_sends() {
    let tables = r#"create type mood as enum ('sad', 'glad'); create domain small as int;
        create table kinds (m mood, ms mood[], d small, id int primary key, b bool, raw bytea,
            at timestamptz, cash money, pad char(3), twice int generated always as (id * 2) stored);
        create table narrow (id int primary key, shown text, hidden text);
        create table parent (id int primary key); create table child () inherits (parent);
        create table split (id int primary key) partition by hash (id);
        create table even partition of split for values with (modulus 2, remainder 0);
        create table odd partition of split for values with (modulus 2, remainder 1);
        create publication tidegate_shop for table kinds, narrow (id, shown) where (id > 1),
            only parent, split with (publish_via_partition_root)"#;
    let rows = r#"insert into kinds values ('sad', '{glad}', 5, 1, true, '\x00ff', '2024-02-29Z',
            1.5, 'a'); insert into narrow values (1, 'a', 'x'), (2, 'b', 'y');
        insert into parent values (1); insert into child values (2);
        insert into split values (1), (2), (3)"#;
    for pg in [Some(Postgres::start()), Postgres::start_second(&[])].into_iter().flatten() {
        let keys = format!("accept_risks = ['inheritance']\n{}", source("\"*\""));
        let stage = Stage::on(pg, &format!("{tables}; {rows}"), &keys);
        let mut daemon = stage.streaming();
        assert_eq!(done(&stage, &mut daemon, 4).len(), 6);
        stage.pg.sql(&format!("truncate kinds, narrow, parent, split; {rows}"));
        let got = stage.wait_for(&mut daemon, "rows", 16);
        assert_eq!(contents(&got[..6]), contents(&got[10..]));
    }
}

#[test]
fn keys_of_any_order_and_text_are_read_once_each() {
    let tables = r#"create extension citext;
        create table "we ""ird'" (v int, "k'1" text collate "C" not null, "k""2" citext not null);
        create unique index odd on "we ""ird'" ("k'1" desc, "k""2");
        alter table "we ""ird'" replica identity using index odd;
        insert into "we ""ird'" select n, (n % 2) || E'\'\\$1);',
            chr(65 + n % 26 + n / 2 % 2 * 32) || n
            from generate_series(1, 1500) n;
        create table pairs (v int, a varchar(9), b numeric, primary key (b, a));
        insert into pairs select n + 1500, n, n % 7 from generate_series(1, 1500) n;
        create type pair as (x int, y text); create domain level as int;
        create table typed (v int, r regclass, l level, p pair, primary key (r, l, p));
        insert into typed select n + 3000, 'pg_class', n % 2, (n, 'a "b')::pair
            from generate_series(1, 1100) n;
        alter domain level add check (value > 1) not valid;
        create publication tidegate_shop for all tables"#;
    let stage = Stage::new(tables, &source("\"*\""));
    let mut daemon = stage.streaming();
    let got = done(&stage, &mut daemon, 3);
    let values: BTreeSet<_> = got.iter().map(|it| it.payload["data"]["v"].as_u64()).collect();
    assert_eq!((got.len(), values.len()), (4_100, 4_100));
}

#[test]
fn blocked_tables_hold_up_no_other_and_added_tables_follow() {
    let tables = "create role reader login replication; \
        create table a_keyless (id int); create table b_denied (id int primary key); \
        create table c_guarded (id int primary key); create table d (id int primary key); \
        alter table c_guarded enable row level security; \
        grant select on a_keyless, c_guarded, d to reader; insert into a_keyless values (1); \
        insert into b_denied values (2); insert into c_guarded values (3); \
        insert into d values (4); create table e (id int primary key); insert into e values (5); \
        create publication tidegate_shop for table a_keyless, b_denied, c_guarded, d \
        with (publish = 'insert')";
    let inserts = "capture_operations = ['INSERT']\naccept_risks = ['snapshot_without_updates']";
    let keys = format!("{}\n{inserts}", source("\"*\""));
    let mut stage = Stage::new(tables, &keys);
    stage.pg.sql("alter role reader password 'secret'");
    stage.connection = stage.pg.url_of("reader", Some("secret"), "postgres");
    let mut daemon = stage.streaming();
    assert_eq!(contents(&done(&stage, &mut daemon, 1)), [json!(["public.d", {"id": 4}])]);
    for cause in ["snapshot_key", "snapshot_privilege", "snapshot_row_security"] {
        await_log(&mut daemon, cause);
    }
    stage.pg.sql(
        "alter table a_keyless add primary key (id); grant select on b_denied, e to reader; \
         alter role reader bypassrls; alter publication tidegate_shop add table e",
    );
    let got = done(&stage, &mut daemon, 5);
    let ids: BTreeSet<_> = got.iter().filter_map(|it| it.payload["data"]["id"].as_u64()).collect();
    assert_eq!((got.len(), ids), (5, (1..=5).collect()));
    let blocked = daemon.lines().iter().filter(|line| line.contains("is blocked")).count();
    assert_eq!(blocked, 3, "each cause is logged once");
}

#[test]
fn large_rows_pass_the_smallest_budget_and_one_above_the_limit_is_refused() {
    let table = "create table t (id int primary key, body text); insert into t select n, \
        repeat('b', case n when 2 then 3000000 when 3 then 70000000 else 500 end) \
        from generate_series(1, 2000) n";
    let policy = "[sources.shop.routing.admission]\non_admission_failure = \"drop\"";
    let mut stage = Stage::new(table, &format!("{}\n{policy}", source("[\"t\"]")));
    stage.daemon += SMALLEST_BUDGET;
    let mut daemon = stage.streaming();
    let got = done(&stage, &mut daemon, 1);
    let ids: Vec<_> = got.iter().filter_map(|it| it.payload["data"]["id"].as_u64()).collect();
    assert_eq!(ids, (1..=2_000).filter(|id| *id != 3).collect::<Vec<_>>());
    assert_eq!(got[1].payload["data"]["body"].as_str().map(str::len), Some(3_000_000));
}

#[test]
fn a_standby_streams_and_its_snapshot_waits_for_the_promotion() {
    let settings = [("hot_standby_feedback", "on")];
    let (Some(primary), Some(standby)) =
        (Postgres::start_second(&[]), Postgres::start_second(&settings))
    else {
        return;
    };
    primary.sql(
        "create table t (id int primary key); insert into t values (1); \
         create publication tidegate_shop for table t with (publish_via_partition_root)",
    );
    standby.follow(&primary);
    let stage = Stage::on(standby, "select", &source("[\"t\"]"));
    let mut daemon = stage.start();
    eventually(limit(), "a blocked snapshot", || {
        primary.sql("select pg_log_standby_snapshot()");
        when(daemon.lines().iter().any(|line| line.contains("snapshot_standby")))
    });
    primary.sql("insert into t values (2)");
    stage.wait_for(&mut daemon, "rows", 1);
    stage.pg.sql("select pg_promote()");
    let got = done(&stage, &mut daemon, 1);
    assert_eq!(got.iter().map(|it| it.text("op")).collect::<Vec<_>>(), ["I", "S", "S"]);
}

#[test]
fn ddl_passes_a_snapshot_whose_destination_hangs() {
    let table = "create table t (secret text, body text, id int primary key); \
        insert into t select 'hidden', repeat('b', 1000), n from generate_series(1, 1000) n";
    let rules = "exclude_columns = { \"public.t\" = [\"secret\"] }\nheader_columns = [\"id\"]";
    let mut stage = Stage::new(table, &format!("{}\n{rules}", source("[\"t\"]")));
    stage.daemon += SMALLEST_BUDGET;
    let proxy = Proxy::start(&stage.address);
    stage.address = proxy.address().to_string();
    proxy.pause();
    let mut daemon = stage.streaming();
    eventually(limit(), "rows that wait", || {
        when(stage.source(&daemon)?["capture"]["pending"]["bytes"].as_u64()? > 0)
    });
    stage.pg.sql("set lock_timeout = '50s'; alter table t add column added int default 7");
    proxy.resume();
    let got = done(&stage, &mut daemon, 1);
    let ids: BTreeSet<_> = got.iter().map(|it| it.payload["data"]["id"].as_u64()).collect();
    assert_eq!(ids.len(), 1_000);
    let (first, last) = (&got[0], &got[got.len() - 1]);
    assert_eq!(first.payload["data"], json!({"id": 1, "body": "b".repeat(1_000)}));
    assert_eq!((last.payload["data"]["added"].as_u64(), last.text("op")), (Some(7), "S"));
    assert!(last.headers.contains_key("id"));
}

#[test]
fn debezium_events_of_a_snapshot_are_reads() {
    let table = "create table t (id int primary key); insert into t values (1)";
    let stage = Stage::new(table, &format!("{}\nenvelope = \"debezium\"", source("[\"t\"]")));
    let mut daemon = stage.streaming();
    done(&stage, &mut daemon, 1);
    stage.pg.sql("insert into t values (2)");
    let got = stage.wait_for(&mut daemon, "rows", 2);
    let events: Vec<_> =
        got.iter().map(|it| json!([it.payload["op"], it.payload["after"]])).collect();
    assert_eq!(events, [json!(["r", {"id": 1}]), json!(["c", {"id": 2}])]);
}

#[test]
fn a_later_partitioned_table_of_a_schema_is_read_through_its_root_without_its_excluded_key() {
    let tables = "create schema s; create table s.first (id int primary key); \
        insert into s.first values (1); create schema attic; \
        create table attic.split (secret int primary key, v int) partition by hash (secret); \
        create table attic.even partition of attic.split for values with (modulus 2, remainder 0); \
        create table attic.odd partition of attic.split for values with (modulus 2, remainder 1); \
        insert into attic.split select n, -n from generate_series(1, 1100) n";
    let mut stage = Stage::new(tables, &source("[\"s.*\"]"));
    let mut daemon = stage.streaming();
    done(&stage, &mut daemon, 1);
    daemon.stop();
    stage.pg.sql("alter table attic.split set schema s; alter table attic.odd set schema s");
    stage.source += "\nexclude_columns = { \"s.split\" = [\"secret\"] }";
    let mut daemon = stage.streaming();
    let rows: Vec<_> = (1..=1_100).map(|n: i32| json!(["s.split", {"v": -n}])).collect();
    assert_eq!(contents(&done(&stage, &mut daemon, 2)[1..]), rows);
}

#[test]
fn a_capture_of_messages_alone_has_no_snapshot_to_wait_for() {
    let stage =
        Stage::new("select", &format!("message_prefixes = [\"outbox\"]\n{ROWS}\n{INITIAL}"));
    let _daemon = stage.streaming();
    let config = stage.home.config_file().display().to_string();
    let wait = ["status", "shop", "--wait-caught-up", "--timeout", "2m", "--config", &config];
    let (code, out, errors) = stage.home.run(&wait);
    assert_eq!(code, 0, "{out}{errors}");
}

#[test]
fn a_table_without_a_key_is_read_whole_under_writes_or_left_out() {
    let sql = "create table links (a int, b text); create table log (id int); \
        create table parts (a int, b text) partition by hash (a); \
        create table p0 partition of parts for values with (modulus 2, remainder 0); \
        create table p1 partition of parts for values with (modulus 2, remainder 1); \
        insert into links select n, nullif(n % 3, 0) from generate_series(1, 6000) n; \
        insert into parts table links; insert into log values (1)";
    let keys = source("['links', 'parts', 'log']") + "\nsnapshot_exclude = ['log']";
    let stage = Stage::new(sql, &keys);
    for table in ["links", "log", "parts", "p0", "p1"] {
        stage.pg.sql(&format!("alter table {table} replica identity full"));
    }
    let mut daemon = stage.streaming();
    let write = |table: &str, n: u32| {
        format!(
            "update {table} set a = -a where a % 20 = {n}; delete from {table} where a = {n} + 41;"
        )
    };
    stage.pg.sql(&(0..10).map(|n| write("links", n) + &write("parts", n)).collect::<String>());
    done(&stage, &mut daemon, 2);
    stage.wait_confirmed(&mut daemon);
    let mut held = BTreeSet::new();
    for got in stage.got("rows") {
        let row =
            |part: &str| Some((got.text("table").to_owned(), got.payload[part]["a"].as_i64()?));
        row("old_data").iter().for_each(|old| _ = held.remove(old));
        held.extend(row("data"));
        assert_ne!(got.text("table"), "public.log");
    }
    let rows = "select 'public.links', a from links union select 'public.parts', a from parts";
    let parse = |row: Vec<Option<String>>| Some((row[0].clone()?, row[1].as_ref()?.parse().ok()?));
    assert!(held == stage.pg.sql(rows).into_iter().filter_map(parse).collect::<BTreeSet<_>>());
}

#[test]
fn rows_that_come_or_go_with_a_partition_are_reported_also_after_a_stop() {
    let sql = "create table t (id int primary key) partition by list (id); \
        create table emptied partition of t for values in (1); \
        create table retired partition of t for values in (2); insert into t values (1), (2)";
    let stage = Stage::new(sql, &source("['t']"));
    let mut daemon = stage.streaming();
    done(&stage, &mut daemon, 1);
    daemon.stop();
    stage.pg.sql(
        "create table loaded (id int primary key); insert into loaded values (3); \
         alter table t attach partition loaded for values in (3); truncate emptied; \
         drop table retired; create table fresh partition of t for values in (4)",
    );
    let log = stage.streaming().says("partition_truncated");
    for (code, table) in [("attached", "loaded"), ("removed", "retired"), ("truncated", "emptied")]
    {
        let code = format!("partition_{code}");
        assert!(log.lines().any(|it| it.contains(&code) && it.contains(table)), "{code}: {log}");
    }
    assert!(!log.contains("public.fresh"), "{log}");
}

#[test]
fn a_small_table_takes_two_round_trips() {
    const TABLES: usize = 20;
    let create =
        |n| format!("create table t{n} (id int primary key); insert into t{n} values ({n});");
    let tables: String = (0..TABLES).map(create).collect();
    let publication = "create publication tidegate_shop for all tables";
    let mut stage = Stage::new(&format!("{tables} {publication}"), &source("\"*\""));
    let proxy = Proxy::start(&stage.pg.address());
    proxy.delay(std::time::Duration::from_millis(20));
    stage.connection = stage.pg.url().replace(&stage.pg.address(), &proxy.address().to_string());
    let mut daemon = stage.streaming();
    assert_eq!(done(&stage, &mut daemon, TABLES).len(), TABLES);
    // A busy machine adds a third, because a description is then too old to be used.
    let pieces = proxy.pieces_of_latest_connection() as usize;
    assert!(pieces < 4 * TABLES, "{pieces} pieces");
}
