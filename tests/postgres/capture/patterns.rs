//! One topic for each table, patterns and exclusions, and tables that come and go.

use super::publications::end_query_session;
use super::schemas::{await_survey, logs};
use super::servers::SLOT;
use super::switches::{once, row_ids};
use crate::support::stage::{Stage, limit};
use crate::support::{Advice, Daemon, Postgres, eventually, when};

const TEMPLATES: &str = "[sources.shop.routing]\nstream_template = \"$stream\"\n\
                         topic_template = \"{schema}.{table}\"\n";
const KEY: &str = "(id int primary key)";

fn stage(sql: &str, keys: &str) -> Stage {
    Stage::new(&sql.replace("$key", KEY), &format!("{keys}\n{TEMPLATES}"))
}

#[track_caller]
fn has(stage: &Stage, daemon: &mut Daemon, topic: &str, ids: &[i64]) {
    eventually(limit(), &format!("{ids:?} in {topic}"), || {
        daemon.assert_running();
        let mut got = row_ids(&once(stage.got(topic)));
        got.sort_unstable();
        got.dedup();
        when(got == ids)
    });
}

fn published(stage: &Stage) -> String {
    stage.pg.value(
        "select string_agg(tablename, ' ' order by tablename::text collate \"C\") \
         from pg_publication_tables",
    )
}

#[test]
fn a_new_table_is_published_with_its_first_rows_and_an_excluded_one_never() {
    let stage = stage(
        "create table \"User\" $key; create table _log (id int); create table alog $key; \
         create table _p $key partition by range (id); create table p1 partition of _p default",
        "tables = [\"public.*\"]\nexclude_tables = [\"_*\"]",
    );
    let mut daemon = stage.streaming();
    assert_eq!(published(&stage), "User alog");
    stage.pg.sql(&format!(
        "insert into \"User\" values (1); insert into _log values (-1); update _log set id = -2; \
         create table \"a.{{schema}}\" {KEY}; insert into \"a.{{schema}}\" values (2); \
         create table q {KEY} partition by range (id); create table q1 partition of q default; \
         insert into q values (3); create table keyless as select 4 id"
    ));
    end_query_session(&stage);
    has(&stage, &mut daemon, "public.User", &[1]);
    has(&stage, &mut daemon, "public.a.{schema}", &[2]);
    has(&stage, &mut daemon, "public.q", &[3]);
    stage.degraded(&mut daemon, "shop", &["table_not_published", "public.keyless"]);
    daemon.kill();
    stage.pg.sql(
        "update keyless set id = 5; alter table keyless add primary key (id); drop table alog",
    );
    let mut daemon = stage.streaming();
    has(&stage, &mut daemon, "public.keyless", &[5]);
    await_survey(&stage);
    stage.pg.sql("alter table q rename to r; insert into r values (6)");
    has(&stage, &mut daemon, "public.r", &[6]);
    await_survey(&stage);
    logs(&daemon, "table_name_changed", "public.q is now public.r");
    assert_eq!(published(&stage), "User a.{schema} keyless r");
    assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
    assert!(stage.got("public._log").is_empty());
}

#[test]
fn a_pattern_covers_later_schemas_and_a_later_exclusion_unpublishes() {
    let mut stage = stage("create schema t_a", "tables = [\"t_*.ord*\"]");
    let mut daemon = stage.streaming();
    stage.pg.sql(&format!(
        "create schema t_b; create table t_b.orders {KEY}; insert into t_b.orders values (1); \
         create table t_a.ordeal {KEY}; create table t_a.other {KEY}"
    ));
    end_query_session(&stage);
    has(&stage, &mut daemon, "t_b.orders", &[1]);
    assert_eq!(published(&stage), "ordeal orders");
    daemon.stop();
    stage.released();
    stage.source = format!("exclude_tables = [\"*.ordeal\"]\n{}", stage.source);
    let mut daemon = stage.streaming();
    stage.pg.sql("insert into t_b.orders values (2); drop schema t_a cascade");
    has(&stage, &mut daemon, "t_b.orders", &[1, 2]);
    await_survey(&stage);
    assert_eq!(published(&stage), "orders");
    assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
}

#[test]
fn an_exclusion_turns_a_published_schema_into_a_list_without_a_gap() {
    let mut stage = stage("create table a $key; create table b $key", "tables = [\"public.*\"]");
    let daemon = stage.streaming();
    await_survey(&stage);
    daemon.stop();
    stage.released();
    stage.pg.sql("insert into a values (1); insert into b values (-1)");
    stage.source = format!("exclude_tables = [\"b\"]\n{}", stage.source);
    let mut daemon = stage.streaming();
    stage
        .pg
        .sql(&format!("insert into a values (2); create table c {KEY}; insert into c values (3)"));
    end_query_session(&stage);
    has(&stage, &mut daemon, "public.c", &[3]);
    has(&stage, &mut daemon, "public.a", &[1, 2]);
    assert_eq!(published(&stage), "a c");
    assert!(stage.got("public.b").is_empty());
    assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
}

#[test]
fn a_row_whose_transaction_is_open_while_its_table_is_noticed_arrives() {
    let stage = stage("create table t_a $key", "tables = [\"t_*\"]");
    let mut daemon = stage.streaming();
    await_survey(&stage);
    stage.pg.sql(&format!("create table t_b {KEY}"));
    std::thread::scope(|scope| {
        scope.spawn(|| stage.pg.sql("insert into t_b values (1); select pg_sleep(6)"));
        end_query_session(&stage);
    });
    // The first attempt to publish the table has timed out. Every later set-up tries again.
    daemon.kill();
    daemon = stage.streaming();
    has(&stage, &mut daemon, "public.t_b", &[1]);
}

#[test]
fn a_busy_new_table_does_not_keep_other_new_tables_unpublished() {
    let stage = stage("create table t_a $key", "tables = ['t_*']");
    stage.streaming().stop();
    stage.released();
    stage.pg.sql(&format!(
        "create table t_b {KEY}; create table t_busy {KEY}; create table t_c {KEY}; \
         insert into t_c values (1)"
    ));
    let mut import = stage.pg.session("postgres");
    import.sql("begin; insert into t_busy values (2)");
    let mut daemon = stage.start();
    has(&stage, &mut daemon, "public.t_c", &[1]);
    assert_eq!(published(&stage), "t_a t_b t_c");
    daemon.kill();
    import.sql("commit");
    has(&stage, &mut stage.start(), "public.t_busy", &[2]);
}

#[test]
fn a_restart_does_not_wait_for_the_migration_of_other_tables() {
    let tables = format!(
        "create table t_a {KEY}; create table t_b {KEY}; \
         create table t_p {KEY} partition by range (id); create table p1 partition of t_p default"
    );
    let filtered = format!("create publication {SLOT} for table t_a, t_b where (id > 0), t_p");
    for (selection, publication) in [("['t_*']", ""), ("'*'", filtered.as_str())] {
        let pg = Postgres::start_second(&[]).unwrap_or_else(Postgres::start);
        let source = format!("tables = {selection}\n{TEMPLATES}");
        let stage = Stage::on(pg, &format!("{tables}; {publication}"), &source);
        stage.streaming().stop();
        stage.released();
        let mut migration = stage.pg.session("postgres");
        migration.sql("begin; alter table t_b add n int; alter table t_p add n int");
        stage.pg.sql("insert into t_a values (1)");
        has(&stage, &mut stage.start(), "public.t_a", &[1]);
    }
}

#[test]
fn a_publication_of_an_operator_is_filtered_and_not_altered() {
    let sql = format!(
        "create table a $key; create table skip $key; create publication {SLOT} for tables in \
         schema public with (publish_via_partition_root = true)"
    );
    for tables in ["\"*\"", "[\"public.*\"]"] {
        let stage = stage(&sql, &format!("tables = {tables}\nexclude_tables = [\"skip\"]"));
        let mut daemon = stage.streaming();
        stage.pg.sql("insert into skip values (-1); create table b as select 1 id");
        has(&stage, &mut daemon, "public.b", &[1]);
        assert_eq!(published(&stage), "a b skip");
        assert!(stage.got("public.skip").is_empty());
    }
}

#[test]
fn the_publication_of_another_capture_is_not_altered_and_a_table_renamed_into_it_is_named() {
    let sql = format!(
        "create table a $key; create table skip $key; create publication {SLOT} for tables in \
         schema public with (publish_via_partition_root = true); \
         comment on publication {SLOT} is 'Tidegate maintains this publication for slot other.'"
    );
    let stage = stage(&sql, "tables = [\"public.*\"]\nexclude_tables = [\"skip*\"]");
    let daemon = stage.streaming();
    assert_eq!(published(&stage), "a skip");
    await_survey(&stage);
    stage.pg.sql(&format!(
        "begin; create table skip2 {KEY}; insert into skip2 values (1); \
         alter table skip2 rename to b; create table c {KEY}; commit"
    ));
    await_survey(&stage);
    logs(&daemon, "table_joined", "public.b may have rows");
}

#[test]
fn a_root_without_a_key_or_partitions_is_not_published() {
    let stage =
        stage("create table a $key", "tables = [\"public.*\"]\nexclude_tables = [\"later\"]");
    let mut daemon = stage.streaming();
    stage.pg.sql("create table p (id int) partition by range (id)");
    end_query_session(&stage);
    stage.degraded(&mut daemon, "shop", &["table_not_published", "public.p"]);
    stage.pg.sql("create table p1 partition of p default; insert into p values (1)");
    stage.pg.sql("update p set id = 2");
    assert_eq!(published(&stage), "a");
}

#[test]
fn a_table_that_is_renamed_to_an_excluded_name_leaves_the_publication() {
    let keys = "tables = [\"public.*\"]\nexclude_tables = [\"*_bak\"]";
    let stage = stage("create table a $key; create table b $key", keys);
    let mut daemon = stage.streaming();
    await_survey(&stage);
    stage.pg.sql("alter table b rename to b_bak");
    end_query_session(&stage);
    eventually(limit(), "a publication without b_bak", || when(published(&stage) == "a"));
    stage.pg.sql("insert into a values (1)");
    has(&stage, &mut daemon, "public.a", &[1]);
    assert_eq!(stage.reason(&mut daemon, "")["capture"]["gaps"], 0);
}

#[test]
fn a_first_start_does_not_publish_such_a_root_either() {
    let sql = "create table p (id int) partition by range (id)";
    let stage = stage(sql, "tables = [\"public.*\"]\nexclude_tables = [\"later\"]");
    let source = stage.reason(&mut stage.start(), "replica_identity");
    assert!(source["advice"].to_string().contains("ADD PRIMARY KEY"), "{source:#}");
}

#[test]
fn check_warns_if_an_exclusion_would_miss_partitions() {
    let sql = format!("create table a $key; create publication {SLOT} for all tables");
    let stage = stage(&sql, "tables = \"*\"\nexclude_tables = [\"audit\"]");
    assert!(stage.checked("excluded_partitions").0.is_some());
}

#[test]
fn the_partitions_of_an_excluded_table_are_refused_until_they_are_excluded_too() {
    let sql = format!(
        "create table a $key; create table audit $key partition by range (id); \
         create table audit_1 partition of audit default; create publication {SLOT} for all tables"
    );
    let mut stage = stage(&sql, "tables = '*'\nexclude_tables = ['audit']");
    let mut daemon = stage.start();
    let source = stage.reason(&mut daemon, "excluded_partitions");
    assert!(source["detail"].to_string().contains("public.audit_1"), "{source:#}");
    daemon.stop();
    stage.source = stage.source.replace("'audit'", "'audit*'");
    stage.streaming().stop();
}

#[test]
fn a_capture_waits_for_its_table_or_schema_and_sends_the_first_rows() {
    for tables in ["app.t", "app.*"] {
        let stage = stage("", &format!("tables = [{tables:?}]"));
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "capture_waiting");
        stage.pg.sql(&format!(
            "create schema app; create table app.t {KEY}; insert into app.t values (1)"
        ));
        has(&stage, &mut daemon, "app.t", &[1]);
        stage.reason(&mut daemon, "");
    }
}

#[test]
fn a_listed_table_can_be_dropped_and_created_again() {
    let mut stage = stage("create table a $key; create table b $key", "tables = [\"a\", \"b\"]");
    stage.source.push_str("partition_by = \"identity\"\n");
    stage.streaming().stop();
    stage.pg.sql("insert into b values (1); drop table b; insert into a values (2)");
    let mut daemon = stage.streaming();
    has(&stage, &mut daemon, "public.a", &[2]);
    stage.pg.sql(&format!("create table b {KEY}; insert into b values (3)"));
    end_query_session(&stage);
    has(&stage, &mut daemon, "public.b", &[1, 3]);
}

#[test]
fn a_poller_fills_the_templates_and_admission_applies() {
    let mut stage = stage(
        "create table a $key; create table b $key; \
         insert into a values (1); insert into b values (2)",
        "tables = [\"b\", \"a\"]",
    );
    stage.kind = "postgres_poll";
    stage.source.push_str(
        "admission = { mode = 'denylist', denylist = [{ stream = '*', topic = 'public.b' }] }\n",
    );
    let mut daemon = stage.start();
    has(&stage, &mut daemon, "public.a", &[1]);
    assert!(stage.got("public.b").is_empty());
}

#[test]
fn check_explains_mistakes_in_templates_and_exclusions() {
    let mut stage = Stage::new("", "");
    let file = stage.home.config_file().display().to_string();
    let by =
        |topic: &str| format!("routing = {{ stream_template = 's', topic_template = '{topic}' }}");
    for (tables, keys, words) in [
        ("'a'", "stream = 's'\ntopic = '{table}'".to_owned(), "topic does not expand {table}"),
        ("'a'", by("{tabel}"), "unknown placeholder"),
        ("'a'", by("${table}"), "write {table} without a $"),
        ("'a'", by("$table"), "write {table}"),
        (r"'public\..*'", by("{table}"), "write \"public.*\""),
        ("'a'", by(&"{table}".repeat(5)), "more than 255 bytes"),
        ("'\" \"'", by("{table}"), "blanks only"),
        ("'x.a', 'y.a'", by("{table}"), "x.a and y.a can share a topic"),
        ("'x.a_b', 'x_a.b'", by("{schema}_{table}"), "can share a topic"),
        ("'a'", "routing.topic_template = '{table}'".to_owned(), "add stream_template"),
        ("'a'", format!("exclude_tables = ['a*']\n{}", by("t")), "excludes all of public.a"),
    ] {
        stage.source = format!("tables = [{tables}]\n{keys}");
        std::fs::write(&file, stage.config()).expect("a configuration file");
        let (_, out, err) = stage.home.run(&["check", "--config", &file]);
        assert!(format!("{out}{err}").contains(words), "{keys}: {out}{err}");
    }
}

/// The output of `check` for the stage's configuration.
fn checked(stage: &Stage) -> String {
    let file = stage.home.config_file().display().to_string();
    std::fs::write(&file, stage.config()).expect("a configuration file");
    let (_, out, err) = stage.home.run(&["check", "--config", &file]);
    format!("{out}{err}").split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn an_exclusion_that_matches_no_table_is_named_by_check_and_in_the_log() {
    let keys = "tables = ['public.*']\nexclude_tables = ['public\\.secrets', 'log']\n\
                snapshot = 'initial'\nsnapshot_exclude = ['Big']";
    let mut stage =
        stage("create table secrets $key; create table log $key; create table big $key", keys);
    let said = checked(&stage);
    assert_eq!(said.matches("matches no table").count(), 2, "{said}");
    assert_eq!(stage.checked("exclusion_unmatched").1, 1, "{said}");
    stage.source = format!("accept_risks = ['exclusion_unmatched']\n{}", stage.source);
    let daemon = stage.streaming();
    for meant in ["if you mean public.secrets", "if you mean public.big"] {
        assert!(said.contains(meant), "{said}");
        logs(&daemon, "exclusion_unmatched", meant);
    }
}

#[test]
fn a_table_that_a_publication_would_make_unwritable_is_named_even_if_it_is_not_captured() {
    let mut stage = stage(
        "create table a $key; create table versions (n int); create schema attic; \
         create table old (n int) partition by list (n); \
         create table attic.old1 partition of old default; \
         create role plain login replication",
        "tables = ['public.*']\nexclude_tables = ['versions', 'old']",
    );
    stage.connection = stage.pg.url_of("plain", None, "postgres");
    let said = checked(&stage);
    assert!(said.contains("of attic.old1, public.versions fail in the application"), "{said}");
    assert!(!said.contains("CREATE PUBLICATION"), "{said}");
    stage.pg.sql(
        "alter table attic.old1 replica identity full; alter table versions add primary key (n)",
    );
    assert!(checked(&stage).contains("CREATE PUBLICATION"));

    stage.pg.sql(&format!(
        "create publication {SLOT} for tables in schema public with (publish_via_partition_root)"
    ));
    stage.connection = stage.pg.url();
    let mut daemon = stage.streaming();
    stage.pg.sql("create table links (a int, b int)");
    await_survey(&stage);
    let source = stage.reason(&mut daemon, "table_unwritable");
    assert!(source["status"] == "Running" && source["detail"].to_string().contains("public.links"));
    stage.pg.sql("alter table links add primary key (a, b); delete from links");
    await_survey(&stage);
    stage.shows(&mut daemon, "shop", "no remark", |source| source["reason"] == "");
}

#[test]
fn on_version_18_a_generated_column_in_the_identity_is_reported_with_advice_that_works() {
    let Some(pg) = Postgres::start_second(&[]) else { return };
    let sql = format!(
        "create table a (id int primary key, n int generated always as (id) stored); \
         alter table a replica identity full; insert into a values (1); create publication \
         {SLOT} for tables in schema public with (publish_via_partition_root)"
    );
    let stage = Stage::on(pg, &sql, &format!("tables = ['public.*']\n{TEMPLATES}"));
    assert!(checked(&stage).contains("UPDATE and DELETE of public.a fail in the application"));
    let mut daemon = stage.streaming();
    let advice = Advice::of(&stage.reason(&mut daemon, "table_unwritable"));
    advice.follow(&stage.home, None, Some(&stage.pg));
    stage.pg.sql("update a set id = 2");
    has(&stage, &mut daemon, "public.a", &[2]);
}

#[test]
fn more_than_256_tables_get_their_topics() {
    let tables = (0..300).map(|n| format!("create table t{n} $key; "));
    let stage = stage(&tables.collect::<String>(), "tables = ['public.*']");
    let mut daemon = stage.streaming();
    stage.pg.sql(&(0..300).map(|n| format!("insert into t{n} values (1); ")).collect::<String>());
    has(&stage, &mut daemon, "public.t299", &[1]);
}

#[test]
fn postgres_accepts_the_advice_for_a_deferrable_key() {
    let table = "create table t (a int, \"B\" int, primary key (\"B\", a) deferrable)";
    let full = "; alter table t replica identity full";
    let published = format!("{full}; create publication {SLOT} for table t");
    for (sql, code) in [
        ("", "replica_identity"),
        (" partition by list (a)", "replica_identity"),
        (" partition by list (a); create table t1 partition of t default", "replica_identity"),
        (full, "row_key"),
        (published.as_str(), "snapshot_key"),
    ] {
        let keys = "tables = ['t']\nsnapshot = 'initial'\nrow_headers = true";
        let stage = stage(&format!("{table}{sql}"), keys);
        let finding = stage.checked(code).0.expect(code);
        let advice = finding["advice"].as_str().expect("advice");
        stage.pg.sql(advice.split('`').nth(1).expect("a statement"));
        assert_eq!(stage.checked(code), (None, 0), "{sql}");
    }
}

#[test]
fn the_exclusions_of_the_starter_file_are_named_only_if_they_miss_their_table() {
    let starter = include_str!("../../../src/config/sources/templates/postgres_cdc.toml");
    let exclusions = starter.lines().find(|it| it.starts_with("exclude_tables")).expect("the key");
    let stage = stage("create table a $key", &format!("tables = ['*.*']\n{exclusions}"));
    assert_eq!(stage.checked("exclusion_unmatched"), (None, 0));
    stage.pg.sql(&format!("create schema app; create table app.schema_migrations {KEY}"));
    assert!(stage.checked("exclusion_unmatched").0.is_some());
}
