//! Snapshots under writes and kills: a replay gives the table, and never goes back in time.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::support::stage::{Got, Stage, limit};
use crate::support::{Daemon, eventually, when};

pub const ROWS: &str = "stream = \"$stream\"\ntopic = \"rows\"";
pub const INITIAL: &str = "snapshot = \"initial\"";

/// `body` is stored outside the row if it is long. Each write raises `version`.
const TABLE: &str = "create sequence versions; \
    create table t (id int primary key, version bigint default nextval('versions'), body text); \
    alter table t alter body set storage external";
const NEXT: &str = "version = nextval('versions')";

/// A condition that keeps a chunk at the row with id `at` while a session holds an advisory lock.
pub const GATE: &str = "create function gate(id int, at int) returns bool language plpgsql as $$ \
    begin while id = at and exists (select from pg_locks where locktype = 'advisory') loop \
    perform pg_sleep(0.02); end loop; return true; end $$";

fn stage(rows: u32, body: &str, keys: &str) -> Stage {
    let fill =
        format!("insert into t (id, body) select n, {body} from generate_series(1, {rows}) n");
    Stage::new(&format!("{TABLE}; {GATE}; {fill}"), &format!("tables = [\"t\"]\n{ROWS}\n{keys}"))
}

fn command(stage: &Stage, arguments: &[&str]) -> (i32, String, String) {
    let config = stage.home.config_file().display().to_string();
    stage.home.run(&[arguments, &["--config", &config]].concat())
}

fn request(stage: &Stage, condition: &str) {
    let arguments = ["snapshot", "--source", "shop", "--table", "public.t", "--where", condition];
    let (code, out, err) = command(stage, &arguments);
    assert_eq!(code, 0, "{out}{err}");
}

/// The snapshots in the state file.
pub fn saved(stage: &Stage) -> Value {
    let shown: Value =
        serde_json::from_str(&command(stage, &["state", "show", "--json"]).1).unwrap_or_default();
    shown["sources"][0]["snapshots"].clone()
}

#[track_caller]
pub fn await_log(daemon: &mut Daemon, words: &str) {
    eventually(limit(), &format!("a line with {words:?}"), || {
        daemon.assert_running();
        when(daemon.lines().iter().any(|line| line.contains(words)))
    });
}

#[track_caller]
fn await_event(stage: &Stage, event: &str) {
    let sql = format!("select count(*) from pg_stat_activity where wait_event = '{event}'");
    eventually(limit(), event, || when(stage.pg.value(&sql) == "1"));
}

/// The rows by id, as a consumer keeps them that drops repeated ids.
fn replay(messages: &[Got]) -> BTreeMap<i64, Value> {
    let mut rows = BTreeMap::<i64, Value>::new();
    let mut seen = BTreeSet::new();
    let mut newest = BTreeMap::new();
    for message in messages.iter().filter(|message| seen.insert(message.id)) {
        let data = &message.payload["data"];
        let old = &message.payload["old_data"];
        if message.text("op") == "T" {
            rows.clear();
        }
        let before = old["id"].as_i64().or(data["id"].as_i64()).and_then(|id| rows.remove(&id));
        let Some(id) = data["id"].as_i64() else { continue };
        let version = data["version"].as_i64();
        assert!(newest.insert(id, version).flatten() <= version, "an older row: {message:?}");
        let mut row = data.clone();
        if row.get("body").is_none() {
            row["body"] = before.map_or(Value::Null, |before| before["body"].clone());
        }
        rows.insert(id, row);
    }
    rows
}

/// Waits for the end of the snapshot and of the stream, and compares a replay with the table.
#[track_caller]
fn assert_replays(stage: &Stage, daemon: &mut Daemon) -> Vec<Got> {
    eventually(limit(), "the end of the snapshot", || {
        daemon.assert_running();
        let saved = saved(stage);
        when(saved.is_null() || saved[0]["done"] == true)
    });
    stage.wait_confirmed(daemon);
    let table = stage.pg.value("select jsonb_agg(t order by id) from t");
    let table: Vec<Value> = serde_json::from_str(&table).expect("rows");
    let got = stage.got("rows");
    let replayed: Vec<Value> = replay(&got).into_values().collect();
    assert_eq!(replayed.len(), table.len());
    replayed.iter().zip(&table).for_each(|(replayed, row)| assert_eq!(replayed, row));
    got
}

pub fn selected(got: &[Got]) -> Vec<i64> {
    let rows = got.iter().filter(|message| message.text("op") == "S");
    rows.map(|row| row.payload["data"]["id"].as_i64().expect("an id")).collect()
}

#[test]
fn a_replay_gives_the_table_under_writes_and_kills() {
    let stage = stage(12_000, "repeat('b', case when n % 40 = 0 then 3000 else 9 end)", INITIAL);
    let mut writer = stage.pg.session("postgres");
    stage.pg.sql("create table stop ()");
    let mut daemon = stage.streaming();
    writer.begin(&format!(
        "do $$ declare n int; begin while not exists (select from stop) loop \
         n := random() * 12000; update t set {NEXT} where id between n and n + 40; \
         update t set id = -id, {NEXT} where id = n / 40 * 40 + 40; \
         delete from t where id = n + 1; commit; perform pg_sleep(0.02); end loop; end $$"
    ));
    for rows in [1, 4_000] {
        eventually(limit(), "saved rows", || when(saved(&stage)[0]["rows"].as_u64() >= Some(rows)));
        daemon.kill();
        daemon = stage.streaming();
    }
    eventually(limit(), "all rows", || when(saved(&stage)[0]["done"] == true));
    stage.pg.sql("insert into stop default values");
    writer.finish();
    assert_replays(&stage, &mut daemon);
}

#[test]
fn a_request_survives_a_kill_and_continues_at_its_cursor() {
    let stage = stage(1_500, "'b'", "binary = true");
    // A plan that sorts would meet the gate in the first chunk.
    stage.pg.sql(
        "alter database postgres set enable_seqscan = off; \
         alter database postgres set enable_bitmapscan = off",
    );
    let mut gate = stage.pg.session("postgres");
    let daemon = stage.streaming();
    gate.sql("select pg_advisory_lock(1)");
    request(&stage, "public.gate(id, 1025)");
    eventually(limit(), "a chunk", || when(saved(&stage)[0]["rows"] == 1_024));
    await_event(&stage, "PgSleep");
    daemon.kill();
    let locks = "select count(*) from pg_locks where relation = 't'::regclass";
    eventually(limit(), "the end of the orphaned chunk", || when(stage.pg.value(locks) == "0"));
    gate.sql("select pg_advisory_unlock(1)");
    let mut daemon = stage.streaming();
    let got = assert_replays(&stage, &mut daemon);
    assert_eq!(selected(&got), (1..=1_500).collect::<Vec<_>>());
    assert_eq!(got[0].payload["operation_type"], "SELECT");
    request(&stage, "no_such_column");
    await_log(&mut daemon, "no_such_column");
    request(&stage, "id = 1");
    let again = stage.wait_for(&mut daemon, "rows", 1_501);
    assert_eq!(again[1_500].payload["data"], got[0].payload["data"]);
    assert_ne!(again[1_500].id, got[0].id, "a consumer must not drop the second read");
}

#[test]
fn an_ordered_snapshot_keeps_its_order_and_its_ids_across_kills() {
    let stage = stage(9_000, "case when n % 3 > 0 then (n * 7919 % 500)::text end", "");
    let mut daemon = stage.streaming();
    let order_by = |column: &str| {
        let arguments = ["snapshot", "--source", "shop", "--table", "t", "--order-by", column];
        let (code, out, err) = command(&stage, &arguments);
        assert_eq!(code, 0, "{out}{err}");
    };
    order_by("bdoy");
    await_log(&mut daemon, "snapshot_order");
    order_by("body");
    for rows in [1, 6_500] {
        stage.wait_for(&mut daemon, "rows", rows);
        daemon.kill();
        daemon = stage.streaming();
    }
    let mut got = assert_replays(&stage, &mut daemon);
    let mut seen = BTreeSet::new();
    got.retain(|message| seen.insert(message.id));
    let expected = stage.pg.value("select jsonb_agg(id order by body, id) from t");
    assert_eq!(selected(&got), serde_json::from_str::<Vec<i64>>(&expected).expect("ids"));
}

#[test]
fn an_unknown_order_column_has_advice_that_keeps_the_condition() {
    let stage = stage(5, "'x'", "");
    let mut daemon = stage.streaming();
    let start = ["snapshot", "--source", "shop", "--table", "public.t", "--where=id = 3"];
    command(&stage, &[&start[..], &["--order-by", "bdoy"]].concat());
    let advice = stage.reason(&mut daemon, "snapshot_blocked")["advice"].to_string();
    assert!(advice.contains("--source shop --table public.t --where='id = 3'`"), "{advice}");
    assert_eq!(command(&stage, &start).0, 0);
    assert_eq!(selected(&stage.wait_for(&mut daemon, "rows", 1)), [3]);
    daemon.stop();
}

#[test]
fn changes_in_the_window_replace_rows_and_those_without_their_toast_value_are_read_again() {
    for keys in ["streaming = \"on\"", "decoder = \"test_decoding\""] {
        let stage = stage(6, "repeat(n::text, 3000)", keys);
        let mut gate = stage.pg.session("postgres");
        let mut daemon = stage.streaming();
        gate.sql("select pg_advisory_lock(1)");
        request(&stage, "public.gate(id, 1)");
        await_event(&stage, "PgSleep");
        // A chunk is cut if the stream is slow to reach its watermark.
        stage.wait_confirmed(&mut daemon);
        await_event(&stage, "PgSleep");
        stage.pg.sql(&format!(
            "update t set {NEXT} where id = 2; update t set body = 'short', {NEXT} where id = 3; \
             delete from t where id = 4; update t set id = -5, {NEXT} where id = 5"
        ));
        stage.wait_for(&mut daemon, "rows", 4);
        stage.wait_confirmed(&mut daemon);
        gate.sql("select pg_advisory_unlock(1)");
        let mut sent = selected(&assert_replays(&stage, &mut daemon));
        sent[2..].sort_unstable();
        assert_eq!(sent, [1, 6, -5, 2], "{keys}");
    }
}

#[test]
fn a_row_that_changes_during_every_read_shows_its_table_as_blocked() {
    const IS_BUSY: &str = "exists (select from pg_locks where locktype = 'advisory')";
    let stage = stage(1, "repeat('b', 3000)", "");
    // A condition that holds a chunk until an UPDATE that it cannot see has been delivered.
    stage.pg.sql(&format!(
        "create function churn() returns bool language plpgsql as $$ declare passed pg_lsn; \
         seen bigint := (select last_value from public.versions); begin \
         while {IS_BUSY} and (select last_value from public.versions) < seen + 2 loop \
         perform pg_sleep(0.05); end loop; passed := pg_current_wal_insert_lsn(); \
         while {IS_BUSY} and (select confirmed_flush_lsn from pg_replication_slots) < passed loop \
         perform pg_sleep(0.05); end loop; return true; end $$"
    ));
    let mut gate = stage.pg.session("postgres");
    let mut writer = stage.pg.session("postgres");
    let mut daemon = stage.streaming();
    gate.sql("select pg_advisory_lock(1)");
    writer.begin(&format!(
        "do $$ begin while {IS_BUSY} loop update t set {NEXT}; commit; perform pg_sleep(0.1); \
         end loop; end $$"
    ));
    request(&stage, "public.churn()");
    await_log(&mut daemon, "snapshot_busy_rows");
    stage.reason(&mut daemon, "snapshot_blocked");
    gate.sql("select pg_advisory_unlock(1)");
    writer.finish();
    assert_eq!(selected(&assert_replays(&stage, &mut daemon)), [1]);
    let reports = daemon.lines().iter().filter(|line| line.contains("is blocked")).count();
    assert_eq!(reports, 1);
}

#[test]
fn a_commit_that_was_streamed_before_a_restart_and_is_not_visible_is_waited_for() {
    let mut stage = stage(3, "'old'", "");
    let mut daemon = stage.streaming();
    stage.pg.set("synchronous_standby_names", "absent");
    let mut writer = stage.pg.session("postgres");
    // The server applies the setting to commits only some time after it shows it.
    let mut version = 0;
    eventually(limit(), "a commit that waits", || {
        version += 1;
        writer.begin(&format!("set synchronous_commit = on; update t set {NEXT} where id = 2"));
        stage.wait_for(&mut daemon, "rows", version);
        let waiting = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'";
        let is_visible = format!("select max(version) = {} from t", version + 3);
        let waits = eventually(limit(), "the commit", || {
            let waits = stage.pg.value(waiting) == "1";
            (waits || stage.pg.value(&is_visible) == "t").then_some(waits)
        });
        if !waits {
            writer.finish();
        }
        when(waits)
    });
    daemon.stop();
    stage.source = format!("{}\n{INITIAL}", stage.source);
    let mut daemon = stage.streaming();
    await_log(&mut daemon, "snapshot_writer");
    assert!(selected(&stage.got("rows")).is_empty());
    stage.pg.set("synchronous_standby_names", "");
    writer.finish();
    assert_eq!(selected(&assert_replays(&stage, &mut daemon)), [1, 2, 3]);
}
