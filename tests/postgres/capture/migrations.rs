//! Migrations that change rows without messages are reported, and harmless DDL is not.

use std::collections::BTreeSet;

use serde_json::Value;
use tidegate::loopback::faults::{Fault, Scope, Times};
use tidegate::pg_wire::Lsn;

use super::copies::{SOURCE, copy_of};
use super::snapshot_writes::{INITIAL, ROWS};
use crate::support::stage::{Stage, limit};
use crate::support::{Advice, Daemon, eventually, when};

/// In each of these, `$t` stands for a table of its own.
const MIGRATIONS: [&str; 23] = [
    "alter table $t add b bool default true not null; alter table $t alter b drop default",
    "alter table $t add b int default 1; alter table $t alter b drop default; vacuum full $t",
    "alter table $t add b uuid default gen_random_uuid(); alter table $t alter b drop default",
    "alter table $t add b serial",
    "alter table $t add b int; alter table $t alter b type int using n",
    "alter table $t alter n type bigint using n * 100",
    "alter table $t alter n type int using n * 100",
    "alter table $t alter n type int using n * 100; vacuum full $t",
    "begin; alter table $t alter n type int using -n; alter table $t alter n set default 1; commit",
    "alter table $t alter preset type int using preset + 1; vacuum full $t",
    "alter table $t alter old type int using old + 1",
    "alter table $t alter at type timestamptz",
    "alter table $t rename n to m",
    "alter table $t drop n",
    "alter table $t drop n; alter table $t add n int",
    "alter table $t add b int; update $t set b = 1; alter table $t drop b",
    "alter type $t_kind rename value 'a' to 'b'",
    "alter table $t rename to $t_renamed",
    "alter table $t alter n type int using -n; alter table $t alter n set not null",
    "alter table $t alter old type int using -old; alter table $t alter old drop default",
    "alter table $t add b float default random(); alter table $t alter b drop default; cluster $t \
     using $t_pkey",
    // The catalog does not tell these from the ones above.
    "alter table $t add b int; vacuum full $t",
    "alter table $t alter n set not null, alter n set default 3; vacuum full $t",
];

const HARMLESS: [&str; 10] = [
    "vacuum full $t",
    "cluster $t using $t_pkey",
    "truncate $t; insert into $t (id) values (1)",
    "alter table $t add b int",
    "alter table $t add b int; alter table $t alter b set default 1",
    "alter table $t add b int; update $t set b = 1; alter table $t alter b set not null",
    "alter table $t alter note type varchar(20); alter table $t alter note type text",
    "create index on $t (n); reindex table $t; analyze $t; alter table $t replica identity full",
    "alter type $t_kind add value 'z' before 'a'",
    "truncate $t; alter table $t add b int default 1",
];

/// The column `old` has a default that only the catalog supplies, until the table is rewritten.
const TABLE: &str = "create type $t_kind as enum ('a'); create table $t (id int primary key, \
    n int, note varchar(10), at timestamp, kind $t_kind, preset int default 3); \
    insert into $t values (1, 2, 'x', now(), 'a'); alter table $t add old int default 7";

fn named(prefix: &str, statements: &[&str]) -> String {
    let own = |(at, sql): (usize, &&str)| sql.replace("$t", &format!("{prefix}{at:02}")) + "; ";
    statements.iter().enumerate().map(own).collect()
}

/// The tables for which status advises a snapshot.
pub fn advised_tables(source: &Value) -> BTreeSet<String> {
    let steps = source["advice"].as_str().unwrap_or_default().split('`');
    steps.filter_map(|step| Some(step.split_once("--table public.")?.1.to_owned())).collect()
}

/// Starts the capture, and waits until it has saved its initial snapshots. It has queried the
/// definitions of the tables before those.
pub fn started(stage: &Stage, tables: usize) -> Daemon {
    let daemon = stage.streaming();
    eventually(limit(), "the snapshots", || {
        let saved = super::snapshot_writes::saved(stage);
        when(saved.as_array()?.iter().filter(|it| it["done"] == true).count() == tables)
    });
    daemon
}

fn for_copies() -> String {
    format!("tables = [\"public.*\"]\nrow_headers = true\n{ROWS}\n{INITIAL}")
}

#[test]
fn tables_with_more_columns_than_one_query_describes_are_all_watched() {
    let columns: String = (0..1500).map(|n| format!(", c{n} bool")).collect();
    let table = |n| format!("create table t{n:02} (id int primary key{columns}); ");
    let sql = (0..25).map(table).collect::<String>() + "insert into t24 values (1)";
    let stage = Stage::new(&sql, &for_copies());
    started(&stage, 25).stop();
    stage.pg.sql("alter table t24 rename c7 to d7");
    let mut daemon = stage.streaming();
    let source = stage.reason(&mut daemon, "rows_migrated");
    assert_eq!(advised_tables(&source), BTreeSet::from(["t24".to_owned()]));
}

#[test]
fn a_replaced_table_is_reported_beyond_its_initial_snapshot_and_a_new_partition_is_not() {
    let table = "create table t (id int primary key); insert into t values (1)";
    let partition = |n: u32| format!("create table p{n} partition of p for values in ({n})");
    let root = "create table p (id int primary key) partition by list (id)";
    let sql = format!("begin; {table}; {root}; {}; insert into p values (0); commit", partition(0));
    let stage = Stage::new(&sql, &for_copies());
    started(&stage, 2).stop();
    stage.pg.sql(&format!("drop table t; {}; create table u (id int primary key)", partition(1)));
    let daemon = stage.streaming();
    let is_done = |name: &str| {
        let is_it = |it: &Value| it["done"] == true && it["table"] == name;
        eventually(limit(), name, || {
            when(super::snapshot_writes::saved(&stage).as_array()?.iter().any(is_it))
        });
    };
    is_done("u");
    daemon.stop();
    stage.pg.sql(table);
    let mut daemon = stage.streaming();
    is_done("t");
    let source = stage.reason(&mut daemon, "rows_migrated");
    assert_eq!(Vec::from_iter(advised_tables(&source)), ["t"]);
    Advice::of(&source).follow(&stage.home, None, None);
    eventually(limit(), "the end of the report", || when(stage.source(&daemon)?["reason"] == ""));
}

#[test]
fn each_migration_while_the_daemon_is_down_is_reported_until_its_snapshot_is_done() {
    let tables = named("m", &MIGRATIONS.map(|_| TABLE)) + &named("h", &HARMLESS.map(|_| TABLE));
    // The first rewrite after a column was added with a default alters that column.
    let tables = tables + "vacuum full h00, h01";
    let stage = Stage::new(&tables, &for_copies());
    started(&stage, MIGRATIONS.len() + HARMLESS.len()).stop();
    stage.pg.sql(&(named("h", &HARMLESS) + &named("m", &MIGRATIONS)));
    let mut daemon = stage.streaming();
    assert_eq!(stage.reason(&mut daemon, "rows_migrated")["status"], "Degraded");
    assert!(daemon.says("rows_migrated").contains("public.m00"));
    daemon.stop();

    let mut daemon = stage.streaming();
    let mut reported = BTreeSet::new();
    // Status has the commands for ten tables at a time.
    for _ in 0..MIGRATIONS.len().div_ceil(10) {
        let source = eventually(limit(), "further tables", || {
            let is_new = |it: &BTreeSet<String>| !it.is_empty() && it.is_disjoint(&reported);
            stage.source(&daemon).filter(|source| is_new(&advised_tables(source)))
        });
        reported.extend(advised_tables(&source));
        Advice::of(&source).follow(&stage.home, None, None);
    }
    let expected = (0..MIGRATIONS.len()).map(|at| format!("m{at:02}"));
    assert_eq!(reported, expected.chain(["m17_renamed".to_owned()]).collect());
    assert_eq!(stage.reason(&mut daemon, "")["reason"], "");
}

/// The operations in the first partition of a table's topic, without repeats.
pub fn operations(stage: &Stage, table: &str) -> String {
    let partition = &stage.got_in(&stage.topic(table))[0];
    let mut operations: Vec<&str> = partition.iter().map(|it| it.text("op")).collect();
    operations.dedup();
    operations.concat()
}

#[test]
fn small_tables_are_repaired_unasked_and_large_ones_by_the_command_in_status() {
    let table = "create table $t (id int primary key, n int) partition by range (id); \
        create table $t_old partition of $t for values from (0) to (50); \
        create table $t_new partition of $t default; insert into $t select generate_series(1, 100)";
    let sql = ["small", "large", "gone", "filled", "emptied"]
        .map(|it| table.replace("$t", it))
        .join("; ");
    let sql = sql + "; insert into large select generate_series(101, 5000)";
    let stage = Stage::new(&sql, &SOURCE.replace("256MiB", "100KiB"));
    let mut daemon = started(&stage, 5);
    stage.pg.sql("truncate emptied");
    eventually(limit(), "the TRUNCATE", || when(copy_of(&stage, "emptied").is_empty()));
    stage.pg.sql("drop table small_old, large_old, gone; alter table filled add b int default 1");
    stage.pg.sql(
        "create table late (like emptied including all); \
         alter table emptied attach partition late for values from (500) to (600)",
    );
    super::publications::end_query_session(&stage);
    let source = stage.reason(&mut daemon, "rows_migrated");
    assert_eq!(Vec::from_iter(advised_tables(&source)), ["large"]);
    let has =
        |table, count| eventually(limit(), table, || when(copy_of(&stage, table).len() == count));
    has("small", 51);
    has("gone", 0);
    eventually(limit(), "b", || when(copy_of(&stage, "filled").iter().all(|it| it.len() == 2)));
    let seen = ["small", "gone", "filled", "emptied", "large"].map(|it| operations(&stage, it));
    assert_eq!(seen, ["STS", "ST", "S", "ST", "S"]);

    Advice::of(&source).follow(&stage.home, None, None);
    daemon.kill();
    let daemon = stage.streaming();
    has("large", 4951);
    eventually(limit(), "the end of the report", || when(stage.source(&daemon)?["reason"] == ""));
}

const ROOT: &str = "create table t (id int primary key) partition by list (id)";
/// No catalog query can see this partition, so only the replication stream shows it.
const BRIEF_PARTITION: &str = "begin; create table brief partition of t default; \
    insert into t select generate_series(1, 40); drop table brief; commit";

/// Waits until the rows of that partition have arrived, and a TRUNCATE has removed them again.
fn await_removal_of_brief_partition(stage: &Stage, daemon: &mut Daemon) {
    stage.wait_confirmed(daemon);
    eventually(limit(), "the repair", || when(operations(stage, "t").ends_with("TIT")));
    eventually(limit(), "an empty copy", || when(copy_of(stage, "t").is_empty()));
}

#[test]
fn a_partition_that_comes_and_goes_right_after_a_truncate_is_repaired() {
    let stage = Stage::new(ROOT, SOURCE);
    started(&stage, 1).stop();
    stage.pg.sql(&BRIEF_PARTITION.replace("begin;", "begin; truncate t;"));
    await_removal_of_brief_partition(&stage, &mut stage.streaming());
}

#[test]
fn a_partition_that_comes_and_goes_during_a_repair_is_repaired() {
    let test = "a_partition_that_comes_and_goes_during_a_repair_is_repaired";
    let old = "create table old partition of t default; insert into t values (0)";
    // A source without acks soon stops reading, unless one of its topics has nothing pending.
    let idle = "create table idle (id int primary key)";
    let mut stage = Stage::new(&format!("{ROOT}; {old}; {idle}"), SOURCE);
    stage.cluster = "request_timeout = \"5m\"".to_owned();
    let Some(control) = stage.switches(test) else { return };
    started(&stage, 2).stop();
    stage.pg.sql("insert into idle values (1); drop table old");
    control.fault(Fault::HoldReply, Scope::sends().topic(&stage.stream, "t"), Times::UntilCleared);
    let mut daemon = stage.streaming();
    eventually(limit(), "the first TRUNCATE", || when(control.held() > 0));
    // While a send is held, only a commit moves `received`. The server may write more WAL after the
    // commit, so the test waits for a position inside the transaction.
    let mut session = stage.pg.session("postgres");
    session.sql(&BRIEF_PARTITION.replace("; commit", ""));
    let before_commit = stage.pg.value("select pg_current_wal_insert_lsn()");
    let before_commit = before_commit.parse::<Lsn>().expect("an LSN");
    session.sql("commit");
    eventually(limit(), "the capture to read the rows", || {
        let received = stage.source(&daemon)?["capture"]["received"].as_str()?.parse::<Lsn>();
        when(received.expect("an LSN") > before_commit)
    });
    control.clear_all();
    control.release_held();
    await_removal_of_brief_partition(&stage, &mut daemon);
}

/// Waits until the copy of a table has exactly the rows with these ids.
#[track_caller]
fn await_ids(stage: &Stage, table: &str, ids: &[u32]) {
    eventually(limit(), &format!("the ids {ids:?} in {table}"), || {
        when(copy_of(stage, table).iter().map(|row| &row["id"]).eq(ids))
    });
}

#[test]
fn a_partition_that_only_a_snapshot_has_seen_is_repaired() {
    let tables = "create table old partition of t for values in (1); insert into t values (1); \
        create table brief (like t including all); insert into brief values (2)";
    let stage = Stage::new(&format!("{ROOT}; {tables}"), &SOURCE.replace("public.*", "t"));
    let daemon = started(&stage, 1);
    let mut session = stage.pg.session("postgres");
    // The lock delays the snapshot, but not the catalog query that precedes it.
    session.sql("begin; lock table old; alter table t attach partition brief for values in (2)");
    let config = stage.home.config_file().display().to_string();
    assert_eq!(stage.home.run(&["snapshot", "shop", "--table", "t", "--config", &config]).0, 0);
    let waits = "select exists (select from pg_locks where not granted)";
    eventually(limit(), "the snapshot to wait", || when(stage.pg.value(waits) == "t"));
    session.sql("commit");
    await_ids(&stage, "t", &[1, 2]);
    daemon.kill();
    session.sql("drop table brief");
    let _daemon = stage.streaming();
    await_ids(&stage, "t", &[1]);
}

#[test]
fn the_key_of_rows_that_were_sent_just_before_a_kill_is_remembered() {
    let test = "the_key_of_rows_that_were_sent_just_before_a_kill_is_remembered";
    let sql = "create table t (id int primary key, k int); alter table t replica identity full";
    let stage = Stage::new(sql, SOURCE);
    let Some(control) = stage.switches(test) else { return };
    let mut daemon = started(&stage, 1);
    stage.wait_confirmed(&mut daemon);
    control.fault(Fault::HoldReply, Scope::sends(), Times::UntilCleared);
    stage.pg.sql("insert into t values (1, 0)");
    eventually(limit(), "the row", || when(control.held() > 0));
    daemon.kill();
    control.clear_all();
    stage.pg.sql("alter table t drop constraint t_pkey, add primary key (k, id)");
    let mut daemon = stage.streaming();
    stage.wait_confirmed(&mut daemon);
    await_ids(&stage, "t", &[1]);
}

#[test]
fn keys_that_may_disappear_before_the_first_check_of_a_table_are_reported() {
    let publication = "create publication tidegate_shop for tables in schema public \
        with (publish_via_partition_root)";
    let stage = Stage::new(publication, SOURCE);
    stage.streaming().stop();
    let create = "create table $t (id serial primary key, n int); insert into $t values (1)";
    let convert = "alter table $t alter id type bigint using id + 1";
    let partitioned = "create table $t (id int primary key) partition by list (id); \
        create table $t_all partition of $t default; insert into $t values (1)";
    let cases = [
        ("converted", format!("{create}; {convert}; vacuum full $t"), 2, true),
        ("at_once", format!("begin; {create}; {convert}; commit"), 2, true),
        ("parted", format!("{partitioned}; truncate $t_all; insert into $t values (2)"), 2, true),
        ("vacuumed", format!("begin; {create}; commit; vacuum full $t"), 1, false),
        ("widened", format!("{create}; alter table $t alter n type bigint"), 1, false),
    ];
    for (table, sql, ..) in &cases {
        stage.pg.sql(&sql.replace("$t", table));
    }
    let daemon = started(&stage, cases.len());
    let source = eventually(limit(), "the report", || {
        let is_whole = |it: &Value| Vec::from_iter(advised_tables(it)) == ["at_once", "converted"];
        stage.source(&daemon).filter(is_whole)
    });
    assert!(!operations(&stage, "converted").contains('T'));
    Advice::of(&source).follow(&stage.home, None, None);
    for (table, _, id, needs_truncate) in cases {
        await_ids(&stage, table, &[id]);
        assert_eq!(operations(&stage, table).contains('T'), needs_truncate, "{table}");
    }
}

#[test]
fn columns_that_come_and_go_between_two_checks_are_repaired() {
    let table = "create table $t (id int primary key, n int); insert into $t values (1, 1); ";
    let stage = Stage::new(&["a", "b"].map(|it| table.replace("$t", it)).concat(), SOURCE);
    let _daemon = started(&stage, 2);
    stage.pg.sql(
        "alter table a rename n to m; update a set m = 2; alter table a rename m to n; \
         alter table b add scratch int; update b set scratch = 1, n = 2; \
         alter table b drop scratch",
    );
    for table in ["a", "b"] {
        let expected = serde_json::json!([{"id": 1, "n": 2}]);
        eventually(limit(), table, || when(serde_json::json!(copy_of(&stage, table)) == expected));
    }
}

#[test]
fn a_table_that_has_only_left_the_publication_is_not_emptied_unasked() {
    let sql = "create table t (id int primary key); insert into t values (1), (2); create \
        publication tidegate_shop for tables in schema public with (publish_via_partition_root)";
    let stage = Stage::new(sql, SOURCE);
    started(&stage, 1).stop();
    stage.pg.sql("alter table t set unlogged; delete from t where id = 1");
    let mut daemon = stage.streaming();
    assert_eq!(Vec::from_iter(advised_tables(&stage.reason(&mut daemon, "rows_migrated"))), ["t"]);
    assert_eq!(copy_of(&stage, "t").len(), 2);
    daemon.stop();
    stage.pg.sql("alter table t set logged");
    let _daemon = stage.streaming();
    eventually(limit(), "the repair", || when(copy_of(&stage, "t").len() == 1));
}

#[test]
fn a_row_that_has_lost_its_long_value_is_reported_even_beside_an_unpublished_table() {
    let sql = "create table t (id int primary key, body text); \
        alter table t alter body set storage external; insert into t values (1, repeat('b', 3000))";
    let stage = Stage::new(sql, SOURCE);
    let mut daemon = started(&stage, 1);
    stage.pg.sql("update t set id = 2; create table links (a int)");
    let source = stage.degraded(&mut daemon, "shop", &["public.links", "the rows of public.t"]);
    assert!(source["advice"].to_string().contains("a row with a new key keeps"), "{source:#}");
    assert_eq!(Vec::from_iter(advised_tables(&source)), ["t"]);
}

#[test]
fn check_says_that_a_table_without_a_unique_key_cannot_be_copied() {
    let sql = "create table t (n int); alter table t replica identity full; \
               insert into t values (1), (1)";
    let stage = Stage::new(sql, SOURCE);
    let finding = stage.checked("row_key").0.expect("a finding");
    assert!(finding.to_string().contains("cannot be copied"), "{finding}");
    Advice::of(&finding).follow(&stage.home, None, Some(&stage.pg));
    let _daemon = stage.streaming();
    eventually(limit(), "both rows", || when(copy_of(&stage, "t").len() == 2));
}

/// The first page of columns ends within `t50`, and `t51` lies on the second.
#[test]
fn set_up_reads_every_column_of_tables_that_fill_more_than_a_page() {
    let columns: String = (1..1_600).map(|number| format!(", c{number} int")).collect();
    let table = |number| format!("create table t{number} (id int primary key{columns});");
    let rules = "exclude_columns = { t50 = [\"c1\", \"c1599\"], t51 = [\"c1599\"] }";
    let sql: String = (10..52).map(table).collect();
    let stage = Stage::new(&sql, &format!("{ROWS}\ntables = [\"public.*\"]\n{rules}"));
    std::fs::write(stage.home.config_file(), stage.config()).expect("a configuration file");
    let config = stage.home.config_file().display().to_string();
    let check = || stage.home.run(&["check", "--config", &config]);
    let (code, out, errors) = check();
    assert_eq!(code, 0, "{out}{errors}");
    stage.pg.sql("alter table t51 drop c1599");
    let (code, out, errors) = check();
    assert!(code != 0 && format!("{out}{errors}").contains("c1599"), "{out}{errors}");
}

#[test]
fn only_sent_columns_count_and_only_a_whole_snapshot_or_a_dismissal_ends_the_report() {
    let sql = "create table a (id int primary key, secret int); insert into a values (1, 1); \
               create table p (id int primary key) partition by hash (id); \
               create table p0 partition of p for values with (modulus 1, remainder 0); \
               insert into p values (1)";
    let excluded = "exclude_columns = { \"public.a\" = [\"secret\"] }";
    let stage = Stage::new(sql, &format!("tables = [\"a\", \"p\"]\n{ROWS}\n{excluded}"));
    let mut daemon = stage.streaming();
    let request = |table: &str, condition: &str| {
        let config = stage.home.config_file().display().to_string();
        let words = ["snapshot", "shop", "--table", table, "--where", condition];
        let (code, out, err) = stage.home.run(&[&words[..], &["--config", &config]].concat());
        assert_eq!(code, 0, "{out}{err}");
    };
    // A snapshot makes the capture query the catalog first.
    request("public.a", "true");
    stage.wait_for(&mut daemon, "rows", 1);
    stage.pg.sql(
        "alter table a alter secret type text; alter table p add b int default 1; \
         alter table p alter b drop default",
    );
    request("public.p", "id = 1");
    stage.wait_for(&mut daemon, "rows", 2);
    request("public.a", "true");
    stage.wait_for(&mut daemon, "rows", 3);
    stage.wait_confirmed(&mut daemon);
    let source = stage.reason(&mut daemon, "rows_migrated");
    assert_eq!(source["status"], "Running");
    assert_eq!(Vec::from_iter(advised_tables(&source)), ["p"]);
    request("public.p", "false");
    eventually(limit(), "the end of the report", || when(stage.source(&daemon)?["reason"] == ""));
    assert_eq!(stage.got("rows").len(), 3);
}

#[test]
fn a_unique_index_is_advised_before_full() {
    let sql = "create table t (code text not null, other text unique); \
               create unique index partial on t (code) where other is null; \
               create unique index \"By code\" on t (code)";
    let stage = Stage::new(sql, &format!("tables = [\"t\"]\n{ROWS}"));
    let mut daemon = stage.recover(stage.start(), "replica_identity", "");
    assert_eq!(stage.pg.value("select relreplident from pg_class where relname = 't'"), "i");
    stage.pg.sql("insert into t values ('a'); delete from t");
    assert_eq!(stage.wait_for(&mut daemon, "rows", 2)[1].payload["old_data"]["code"], "a");
}
