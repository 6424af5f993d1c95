//! Transactions of any size in bounded memory: whole, streamed before their commit, concurrent, and
//! rolled back.

use std::path::Path;
use std::time::{Duration, Instant};

use super::switches::row_ids;
use crate::support::stage::{Stage, limit};
use crate::support::{Daemon, Postgres, eventually, soak, when};

const TABLES: &str = "create table big (id bigint primary key, note text);\
                      alter table big alter note set storage external;\
                      create table busy (id bigint primary key, note text);";
const BOUND: &str = "tables = [\"public.big\"]\nstream = \"$stream\"\ntopic = \"big\"\n";
const MIB: u64 = 1 << 20;

/// So many rows of 1 KB. Their messages alone are half as much again as a daemon may use.
fn rows() -> u64 {
    if soak() { 1_000_000 } else { 150_000 }
}

/// How long these tests wait for anything. Together they write more than a gigabyte, so on a slow
/// disk each of them can take many times as long as it does alone.
fn bulk_limit() -> Duration {
    10 * limit()
}

/// Peak resident memory that a daemon may have.
fn most() -> u64 {
    if soak() { 256 * MIB } else { 96 * MIB }
}

fn stage(more: &str) -> Stage {
    let settings = [("logical_decoding_work_mem", "4MB"), ("max_wal_size", "8GB")];
    let pg = Postgres::start_with(&settings);
    let mut stage = Stage::on(pg, TABLES, &format!("{BOUND}{more}"));
    stage.daemon = "log_level = \"info\"\nshards = 1".to_owned();
    // The usual request_timeout: a large send that takes its time is not repeated.
    stage.cluster.clear();
    if !soak() {
        stage.daemon.push_str("\nmax_buffered_bytes = \"24MiB\"");
    }
    stage
}

fn insert(table: &str, first: u64, count: u64) -> String {
    format!(
        "insert into {table} select n, repeat(md5(n::text), 32) \
         from generate_series({first}, {}) n;",
        first + count - 1
    )
}

/// Waits for a topic to have exactly the rows from 1 on, in order, and looks at the memory.
#[track_caller]
fn arrived(stage: &Stage, daemon: &mut Daemon, count: u64) {
    let topic = stage.topic("big");
    let begun = Instant::now();
    eventually(bulk_limit(), "every row", || {
        daemon.assert_running();
        when(stage.pair.down.total(&topic, 1) >= count)
    });
    stage.wait_confirmed(daemon);
    let peak = daemon.most_memory();
    println!("{count} rows in {:.0?}, at most {} MiB resident", begun.elapsed(), peak / MIB);
    assert!(peak > 0 && peak < most(), "{} MiB resident at most", peak / MIB);
    let mut next = 1;
    let mut bytes = 0;
    for message in stage.pair.down.dump(&topic, 0, 0) {
        bytes += message.payload.len() as u64;
        let found = id_of(&message.payload);
        assert_eq!(found, next, "in order, once");
        next += 1;
    }
    assert_eq!(next - 1, count);
    assert!(2 * bytes > 3 * most() || count < rows(), "{} MiB would fit in memory", bytes / MIB);
}

/// `data.id`, without reading the rest.
fn id_of(payload: &[u8]) -> u64 {
    let text = std::str::from_utf8(payload).expect("text");
    let (_, rest) = text.split_once("\"id\":").expect("an id");
    rest.split(|c: char| !c.is_ascii_digit()).next().and_then(|n| n.parse().ok()).expect("a number")
}

/// Spill files of the daemon, and their bytes.
fn spilled(stage: &Stage) -> (usize, u64) {
    let state = stage.home.state_dir();
    let files = std::fs::read_dir(state).expect("a directory").filter_map(Result::ok);
    let is_spill = |path: &Path| path.extension().is_some_and(|extension| extension == "spill");
    let sizes: Vec<u64> = files
        .filter(|file| is_spill(&file.path()))
        .filter_map(|file| file.metadata().ok().map(|data| data.len()))
        .collect();
    (sizes.len(), sizes.iter().sum())
}

#[test]
fn a_transaction_larger_than_memory_passes_in_order() {
    let stage = stage("");
    let mut daemon = stage.streaming();
    stage.pg.sql(&insert("big", 1, rows()));
    arrived(&stage, &mut daemon, rows());
    // One transaction that is rolled back, and one on a table that is not captured.
    stage.pg.sql(&format!("begin; {} rollback", insert("big", 10 * rows(), rows())));
    stage.pg.sql(&insert("busy", 1, rows() / 2));
    stage.pg.sql("update busy set id = -id; truncate busy");
    stage.pg.sql(&insert("big", rows() + 1, 1));
    arrived(&stage, &mut daemon, rows() + 1);
    daemon.stop();
}

#[test]
fn a_transaction_in_pieces_waits_in_a_file_and_leaves_none() {
    let stage = stage("streaming = \"on\"\n");
    let mut daemon = stage.streaming();
    let mut session = stage.pg.session("postgres");
    session.sql(&format!("begin; {}", insert("big", 1, rows())));
    eventually(bulk_limit(), "most of it in a file", || {
        daemon.assert_running();
        when(spilled(&stage).1 > rows() * 900)
    });
    assert_eq!(stage.pair.down.total(&stage.topic("big"), 1), 0, "nothing before the commit");
    session.sql("savepoint s");
    session.sql(&insert("big", 10 * rows(), rows() / 10));
    session.sql(&format!("rollback to s; {} commit", insert("big", rows() + 1, 10)));
    arrived(&stage, &mut daemon, rows() + 10);
    eventually(bulk_limit(), "the file to go", || when(spilled(&stage).0 == 0));
    // Aborted after most of it was here.
    session.sql(&format!("begin; {}", insert("big", 10 * rows(), rows())));
    eventually(bulk_limit(), "most of it in a file", || {
        daemon.assert_running();
        when(spilled(&stage).1 > rows() * 900)
    });
    session.sql("rollback");
    stage.pg.sql(&insert("big", rows() + 11, 1));
    arrived(&stage, &mut daemon, rows() + 11);
    eventually(bulk_limit(), "the file to go", || when(spilled(&stage).0 == 0));
    daemon.stop();
}

#[test]
fn a_transaction_in_pieces_whose_connection_is_lost_comes_whole_and_once() {
    let stage = stage("streaming = \"on\"\n");
    stage.pg.set("logical_decoding_work_mem", "64kB");
    let mut daemon = stage.streaming();
    let mut session = stage.pg.session("postgres");
    let in_pieces = |daemon: &mut Daemon, least: u64| {
        eventually(bulk_limit(), "pieces", || {
            daemon.assert_running();
            when(spilled(&stage).1 > least)
        });
    };
    session.sql(&format!("begin; {}", insert("big", 2, 5_000)));
    in_pieces(&mut daemon, 2 * MIB);
    // A small one passes it and is confirmed, the rest comes to another connection.
    stage.pg.sql(&insert("big", 1, 1));
    stage.wait_confirmed(&mut daemon);
    stage.pg.sql("select pg_terminate_backend(pid) from pg_stat_replication");
    session.sql(&insert("big", 5_002, 2_000));
    in_pieces(&mut daemon, 2 * MIB);
    daemon.kill();
    let left = spilled(&stage);
    assert!(left.0 > 0, "a killed daemon leaves its file");
    let mut daemon = stage.streaming();
    session.sql(&format!("{} commit", insert("big", 7_002, 2_000)));
    arrived(&stage, &mut daemon, 9_001);
    eventually(bulk_limit(), "the files to go", || when(spilled(&stage).0 == 0));
    daemon.stop();
}

#[test]
fn many_open_transactions_share_the_memory() {
    let stage = stage("streaming = \"on\"\n");
    stage.pg.set("logical_decoding_work_mem", "64kB");
    let mut daemon = stage.streaming();
    let open = 24;
    let each = rows() / 100;
    let mut sessions: Vec<_> = (0..open).map(|_| stage.pg.session("postgres")).collect();
    for (nth, session) in (0_u64..).zip(&mut sessions) {
        // Every third transaction is rolled back.
        let first = if nth % 3 == 2 { 100 * rows() } else { 1 } + nth * each;
        let half = insert("big", first, each / 2);
        session.sql(&format!("begin; {half}"));
    }
    eventually(bulk_limit(), "files of all of them", || {
        daemon.assert_running();
        when(spilled(&stage).0 == open)
    });
    // In the order of the commits, which is not that of the begins.
    for nth in (0..open as u64).rev() {
        let session = &mut sessions[nth as usize];
        if nth % 3 == 2 {
            session.sql("rollback");
            continue;
        }
        session.sql(&format!("{} commit", insert("big", 1 + nth * each + each / 2, each / 2)));
    }
    let count = (0..open as u64).filter(|nth| nth % 3 != 2).count() as u64 * each;
    let topic = stage.topic("big");
    eventually(bulk_limit(), "every row", || {
        daemon.assert_running();
        when(stage.pair.down.total(&topic, 1) >= count)
    });
    stage.wait_confirmed(&mut daemon);
    let peak = daemon.most_memory();
    println!("{open} open transactions of {each} rows: at most {} MiB resident", peak / MIB);
    assert!(peak < most(), "{} MiB resident at most", peak / MIB);
    let ids: Vec<u64> =
        stage.pair.down.dump(&topic, 0, 0).iter().map(|m| id_of(&m.payload)).collect();
    let wanted: Vec<u64> = (0..open as u64)
        .rev()
        .filter(|nth| nth % 3 != 2)
        .flat_map(|nth| 1 + nth * each..=(nth + 1) * each)
        .collect();
    assert_eq!(ids.len(), wanted.len());
    assert!(ids == wanted, "each whole, in the order of the commits");
    std::thread::sleep(Duration::from_millis(50));
    eventually(bulk_limit(), "the files to go", || when(spilled(&stage).0 == 0));
    daemon.stop();
}

#[test]
fn a_row_larger_than_the_buffers_comes_back_from_its_file_within_the_books() {
    let mut stage = stage("streaming = \"on\"\n");
    stage.daemon = "log_level = \"info\"\nshards = 1\nmax_buffered_bytes = \"14MiB\"".to_owned();
    let mut daemon = stage.streaming();
    stage.pg.sql(&format!(
        "begin; {} insert into big values (101, repeat('x', 40 << 20)); {} commit",
        insert("big", 1, 100),
        insert("big", 102, 99),
    ));
    let topic = stage.topic("big");
    let mut over = 0;
    let mut most = 0;
    eventually(bulk_limit(), "every row", || {
        daemon.assert_running();
        let status = daemon.status()?;
        let shard = &status["shards"][0];
        let held = shard["buffered_bytes"].as_u64()?;
        let bound = shard["buffer_limit_bytes"].as_u64()? + 65 * MIB;
        most = held.max(most);
        over += u64::from(held > bound);
        when(stage.pair.down.total(&topic, 1) >= 200)
    });
    stage.wait_confirmed(&mut daemon);
    println!("{} MiB in the books", most / MIB);
    assert_eq!(over, 0, "the books passed their bound");
    daemon.assert_promised_memory(14 * MIB, 40 * MIB);
    let ids: Vec<u64> =
        stage.pair.down.dump(&topic, 0, 0).iter().map(|message| id_of(&message.payload)).collect();
    assert_eq!(ids, (1..=200).collect::<Vec<_>>());
    daemon.stop();
}

#[test]
fn rows_that_fill_a_frame_each_stay_within_the_buffers_and_the_large_slot() {
    for more in ["", "streaming = \"on\"", "decoder = \"test_decoding\""] {
        let mut stage = stage(more);
        stage.daemon =
            "log_level = \"info\"\nshards = 1\nmax_buffered_bytes = \"128MiB\"".to_owned();
        let mut daemon = stage.streaming();
        stage.pg.sql(
            "insert into big select n, repeat('x', 1000000 * size) \
             from unnest(array[63, 20, 63, 1, 45, 5, 63]) with ordinality as sizes (size, n)",
        );
        stage.wait_confirmed(&mut daemon);
        assert_eq!(stage.pair.down.total(&stage.topic("big"), 1), 7);
        println!("with {more:?}");
        daemon.assert_promised_memory(128 * MIB, 63_000_000);
        daemon.stop();
    }
}

#[test]
fn a_small_row_of_huge_numbers_is_refused_before_it_is_written_out() {
    let stage = stage("binary = true\n");
    stage.pg.sql("alter table big add numbers numeric[]");
    let mut daemon = stage.streaming();
    let insert = |id, count| {
        format!("insert into big values ({id}, '', array_fill(1e131071::numeric, array[{count}]))")
    };
    stage.pg.sql(&insert(1, 2));
    stage.wait_for(&mut daemon, "big", 1);
    stage.pg.sql(&insert(2, 2_000));
    let shown = stage.reason(&mut daemon, "destination_refused");
    assert!(shown["detail"].as_str().is_some_and(|it| it.contains("too_large")), "{shown:#}");
    assert!(daemon.most_memory() < most(), "{} MiB", daemon.most_memory() / MIB);
    daemon.kill();
}

/// The server spills them to its disk, streams them later, and sends no abort for them.
#[test]
fn rows_of_a_savepoint_that_the_server_does_not_call_aborted_are_left_out() {
    let settings = [("logical_decoding_work_mem", "64kB")];
    for pg in [Postgres::start_with(&settings)].into_iter().chain(Postgres::start_second(&settings))
    {
        let stage = Stage::on(pg, TABLES, &format!("{BOUND}streaming = \"on\"\n"));
        let mut daemon = stage.streaming();
        // A value whose pieces are each a change, which cannot be streamed until they are whole.
        let large = |id| format!("insert into big values ({id}, repeat('x', 9000000));");
        let mut session = stage.pg.session("postgres");
        session.sql(&format!("begin; {} savepoint s; {}", large(1), large(100)));
        stage.pg.sql(&insert("busy", 1, 1));
        eventually(bulk_limit(), "both rows in a file", || when(spilled(&stage).1 > 17_000_000));
        let inside = insert("big", 2, 1);
        let behind = insert("big", 3, 1);
        session.sql(&format!("rollback to s; {inside} release s; {behind} commit"));
        stage.wait_for(&mut daemon, "big", 3);
        stage.wait_confirmed(&mut daemon);
        assert_eq!(row_ids(&stage.got("big")), [1, 2, 3], "Postgres {}", stage.pg.major());
        daemon.stop();
    }
}

#[test]
fn a_locked_table_keeps_no_transaction_with_savepoints_waiting() {
    let Some(pg) = Postgres::start_second(&[("logical_decoding_work_mem", "64kB")]) else { return };
    let source = BOUND.replace("\"public.big\"", "\"public.big\", \"public.busy\"");
    let stage = Stage::on(pg, TABLES, &format!("{source}streaming = \"on\"\n"));
    let mut daemon = stage.streaming();
    let mut session = stage.pg.session("postgres");
    // The look at the tables waits only for a lock on the catalog.
    session.sql("begin; lock busy, pg_catalog.pg_depend");
    eventually(bulk_limit(), "the look at the tables to wait", || {
        when(stage.pg.value("select count(*) from pg_locks where not granted") != "0")
    });
    stage.pg.sql(&format!("begin; savepoint s; {} commit", insert("big", 1, 200)));
    stage.wait_for(&mut daemon, "big", 200);
    daemon.stop();
}
