//! A repair empties a consumer's copy only if rows are gone, if the configuration allows it, and if
//! the remaining rows follow at once. In every other case, status names the table.

use tidegate::loopback::faults::{Fault, Scope, Times};

use super::copies::{SOURCE, copy_of, request_snapshot};
use super::migrations::{advised_tables, operations, started};
use crate::support::stage::{Stage, limit};
use crate::support::{Advice, Daemon, Postgres, eventually, when};

/// Tables of 100 rows, with 49 of them in `$t_old` and none in `$t_spare`.
fn tables(names: &[&str]) -> String {
    let table = "create table $t (id int primary key, n int) partition by range (id); \
        create table $t_old partition of $t for values from (0) to (50); \
        create table $t_new partition of $t for values from (50) to (200); \
        create table $t_spare partition of $t for values from (200) to (300); \
        insert into $t select generate_series(1, 100);";
    names.iter().map(|name| table.replace("$t", name)).collect()
}

#[track_caller]
fn await_rows(stage: &Stage, table: &str, count: usize) {
    let what = format!("{count} rows in {table}");
    eventually(limit(), &what, || when(copy_of(stage, table).len() == count));
}

/// Waits until status names exactly these tables, and follows its advice.
#[track_caller]
fn repair_as_advised(stage: &Stage, daemon: &Daemon, tables: &[&str]) {
    let source = eventually(limit(), "the report", || {
        stage.source(daemon).filter(|source| Vec::from_iter(advised_tables(source)) == tables)
    });
    assert_eq!(source["status"], "Degraded");
    Advice::of(&source).follow(&stage.home, None, None);
    eventually(limit(), "the end of the report", || when(stage.source(daemon)?["reason"] == ""));
}

#[test]
fn maintenance_empties_no_copy_and_a_truncate_that_it_hides_is_reported() {
    let names = ["vacuumed", "converted", "trimmed", "extended", "hidden"];
    let stage =
        Stage::new(&tables(&names), &SOURCE.replace("[\"public.*\"]", &format!("{names:?}")));
    started(&stage, names.len()).stop();
    stage.pg.sql(
        "update vacuumed set n = 1 where id = 1; vacuum full vacuumed; \
         alter table converted alter n type bigint; drop table trimmed_spare; \
         create table late (like extended including all); insert into late values (300); \
         alter table extended attach partition late default; \
         truncate hidden_old; insert into hidden values (1); vacuum full hidden_old",
    );
    let mut daemon = stage.streaming();
    await_rows(&stage, "extended", 101);
    stage.reason(&mut daemon, "rows_migrated");
    assert_eq!(copy_of(&stage, "hidden").len(), 100);
    repair_as_advised(&stage, &daemon, &["hidden"]);
    await_rows(&stage, "hidden", 52);
    for name in names {
        assert_eq!(operations(&stage, name).contains('T'), name == "hidden", "{name}");
    }
}

#[test]
fn consumers_can_keep_the_rows_of_an_expired_partition() {
    let source = format!("on_partition_removed = 'keep_rows'\n{SOURCE}");
    let stage = Stage::new(&tables(&["expired", "truncated"]), &source);
    started(&stage, 2).stop();
    stage.pg.sql("drop table expired_old; truncate truncated_old");
    let mut daemon = stage.streaming();
    await_rows(&stage, "truncated", 51);
    assert_eq!(stage.reason(&mut daemon, "")["reason"], "");
    assert_eq!(operations(&stage, "expired"), "S");

    // A repair could not send the kept rows again, so it needs an operator from now on.
    daemon.stop();
    stage.pg.sql("truncate expired_new");
    let mut daemon = stage.streaming();
    stage.reason(&mut daemon, "rows_migrated");
    assert_eq!(copy_of(&stage, "expired").len(), 100);
    repair_as_advised(&stage, &daemon, &["expired"]);
    assert_eq!(copy_of(&stage, "expired").len(), 100);
    request_snapshot(&stage, "expired", &["--truncate"]).unwrap();
    await_rows(&stage, "expired", 0);
}

#[test]
fn a_partition_that_replaces_a_kept_one_is_reported_and_a_new_range_is_not() {
    let names = ["recreated", "returned", "rolling", "swapped"];
    let selected = SOURCE.replace("[\"public.*\"]", &format!("{names:?}"));
    let stage =
        Stage::new(&tables(&names), &format!("on_partition_removed = 'keep_rows'\n{selected}"));
    started(&stage, names.len()).stop();
    stage.pg.sql("alter table returned detach partition returned_old; drop table recreated_old");
    let daemon = stage.streaming();
    daemon.says("returned_old; consumers keep their rows");
    daemon.stop();
    stage.pg.sql(
        "create table refilled partition of recreated for values from (0) to (50); \
         delete from returned_old where id < 10; \
         alter table returned attach partition returned_old for values from (10) to (50); \
         drop table rolling_old; \
         create table next (like rolling including all); insert into next values (300); \
         alter table rolling attach partition next for values from (300) to (400); \
         drop table swapped_old; \
         create table staged (like swapped including all); insert into staged values (1); \
         alter table swapped attach partition staged for values from (0) to (50)",
    );
    let daemon = stage.streaming();
    await_rows(&stage, "rolling", 101);
    repair_as_advised(&stage, &daemon, &["recreated", "returned", "swapped"]);
    assert!(names.iter().all(|name| !operations(&stage, name).contains('T')));
}

#[test]
fn a_truncate_that_is_turned_off_is_replaced_by_a_report() {
    let names = ["dropped", "expired", "widened"];
    let widened = "create table widened (id int primary key); \
        insert into widened select id from expired";
    let source = format!("capture_operations = ['INSERT', 'UPDATE', 'DELETE']\n{SOURCE}");
    let stage = Stage::new(&(tables(&names[..2]) + widened), &source);
    started(&stage, 3).stop();
    stage.pg.sql("drop table dropped, expired_old; alter table widened alter id type bigint");
    let daemon = stage.streaming();
    repair_as_advised(&stage, &daemon, &names);
    let refusal = request_snapshot(&stage, "expired", &["--truncate"]).unwrap_err();
    assert!(refusal.contains("capture_operations"), "{refusal}");
    assert_eq!(names.map(|name| operations(&stage, name)), ["S"; 3]);
}

#[test]
fn a_copy_is_not_emptied_while_its_table_cannot_be_read() {
    let stage = Stage::new(&tables(&["t"]), SOURCE);
    let mut daemon = started(&stage, 1);
    let mut session = stage.pg.session("postgres");
    session.sql("begin; lock table t_old");
    request_snapshot(&stage, "t", &["--truncate"]).unwrap();
    stage.reason(&mut daemon, "snapshot_blocked");
    assert_eq!(operations(&stage, "t"), "S");
    session.sql("commit");
    eventually(limit(), "the repair", || when(operations(&stage, "t") == "STS"));
    await_rows(&stage, "t", 100);
}

#[test]
fn a_repair_does_not_wait_for_the_migration_of_another_table() {
    let pg = Postgres::start_second(&[]).unwrap_or_else(Postgres::start);
    let stage = Stage::on(pg, &tables(&["t", "migrated"]), SOURCE);
    let _daemon = started(&stage, 2);
    let mut migration = stage.pg.session("postgres");
    migration.sql("begin; alter table migrated add note text");
    request_snapshot(&stage, "t", &["--truncate"]).unwrap();
    eventually(limit(), "the repair", || when(operations(&stage, "t") == "STS"));
    await_rows(&stage, "t", 100);
}

#[test]
fn a_repair_interrupts_the_snapshot_of_another_table() {
    let stage = Stage::new(&tables(&["slow", "t"]), SOURCE);
    let _daemon = started(&stage, 2);
    request_snapshot(&stage, "slow", &["--where", "pg_sleep(3600) is null"]).unwrap();
    let sleeps = "select exists (select from pg_stat_activity where wait_event = 'PgSleep')";
    eventually(limit(), "the slow snapshot", || when(stage.pg.value(sleeps) == "t"));
    request_snapshot(&stage, "t", &["--truncate"]).unwrap();
    eventually(limit(), "the repair", || when(operations(&stage, "t") == "STS"));
    await_rows(&stage, "t", 100);
}

#[test]
fn a_truncate_reaches_a_topic_that_got_its_first_row_just_before_a_kill() {
    let test = "a_truncate_reaches_a_topic_that_got_its_first_row_just_before_a_kill";
    let source = SOURCE
        .replace("stream_template", "default_stream")
        .replace("topic_template = \"{table}\"", "default_topic = 'other'\ntopic_column = 'id'");
    let source = format!("accept_risks = ['numeric_name']\n{source}");
    // Only the snapshot sends the row, so nothing names its topic again once the table is gone.
    let sql = "create table t (id int primary key); insert into t values (7)";
    let stage = Stage::new(sql, &source);
    let Some(control) = stage.switches(test) else { return };
    control.fault(Fault::HoldReply, Scope::sends(), Times::UntilCleared);
    let daemon = stage.start();
    eventually(limit(), "the row", || when(control.held() > 0));
    daemon.kill();
    control.clear_all();
    await_rows(&stage, "7", 1);
    stage.pg.sql("drop table t");
    let _daemon = stage.start();
    await_rows(&stage, "7", 0);
}

#[test]
fn status_names_the_tables_after_an_accepted_gap() {
    let stage = Stage::new(&tables(&["t"]), SOURCE);
    started(&stage, 1).stop();
    stage.released();
    stage.pg.sql("select pg_drop_replication_slot('tidegate_shop'); delete from t where id > 80");
    let mut daemon = stage.start_accepting();
    stage.reason(&mut daemon, "rows_migrated");
    daemon.stop();
    let daemon = stage.streaming();
    assert_eq!(operations(&stage, "t"), "S");
    repair_as_advised(&stage, &daemon, &["t"]);
    await_rows(&stage, "t", 80);
}

#[test]
fn status_names_a_table_that_was_excluded_for_a_time() {
    let mut stage = Stage::new(&tables(&["paused", "other"]), SOURCE);
    started(&stage, 2).stop();
    let whole = stage.source.clone();
    stage.source = whole.replace("_prisma_migrations", "paused");
    let mut daemon = started(&stage, 1);
    stage.pg.sql("delete from paused where id > 80");
    // A snapshot makes the capture query the catalog first.
    request_snapshot(&stage, "other", &[]).unwrap();
    stage.wait_for(&mut daemon, "other", 200);
    stage.wait_confirmed(&mut daemon);
    assert_eq!(stage.reason(&mut daemon, "")["reason"], "");
    daemon.stop();
    stage.source = whole;
    let daemon = stage.streaming();
    repair_as_advised(&stage, &daemon, &["paused"]);
    await_rows(&stage, "paused", 80);
}

#[test]
fn check_refuses_a_topic_that_gets_the_same_table_from_two_captures() {
    let stage = Stage::new(&tables(&["t"]), SOURCE);
    let chosen = "routing = { default_stream = '$', default_topic = 'other', topic_column = 'n', \
                  on_row_moved = 'update_only' }";
    let destinations =
        [("stream = '$'\ntopic = 't'", true), ("stream = '$'\ntopic = 'u'", false), (chosen, true)];
    for (topic, is_shared) in destinations {
        let shard = format!(
            "[sources.shard]\nkind = 'postgres_cdc'\nto = 'west'\nconnection = {:?}\n\
             tables = ['t']\n{}",
            stage.connection,
            topic.replace('$', &stage.stream)
        );
        std::fs::write(stage.home.config_file(), stage.config() + &shard).expect("a file");
        let file = stage.home.config_file().display().to_string();
        let (code, out, errors) = stage.home.run(&["check", "--offline", "--config", &file]);
        let said = format!("{out}{errors}");
        assert_eq!((code == 2, said.contains("shared_topic")), (is_shared, is_shared), "{said}");
    }
}
