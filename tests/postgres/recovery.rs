//! Resets, major upgrades and rotated passwords, for captures and for polling.

use crate::support::stage::{Stage, limit};
use crate::support::{Daemon, Postgres, eventually, when};

const ORDERS: &str =
    "create table orders (id serial primary key, at timestamptz not null default now())";

fn stage(kind: &'static str, keys: &str) -> Stage {
    let interval = if kind == "postgres_poll" { "poll_interval = '20ms'" } else { "" };
    let keys =
        format!("tables = ['orders']\nstream = '$stream'\ntopic = 'all'\n{interval}\n{keys}");
    let mut stage = Stage::new(ORDERS, &keys);
    stage.kind = kind;
    stage
}

fn start(stage: &Stage) -> Daemon {
    let mut daemon = if stage.kind == "postgres_poll" { stage.start() } else { stage.streaming() };
    stage.reason(&mut daemon, "");
    daemon
}

fn insert(stage: &Stage) {
    stage.pg.sql("insert into orders default values");
}

#[track_caller]
fn expect(stage: &Stage, daemon: &mut Daemon, ids: &[i64]) {
    let got = stage.wait_for(daemon, "all", ids.len());
    let got: Vec<_> = got.iter().filter_map(|got| got.payload["data"]["id"].as_i64()).collect();
    assert_eq!(got, ids);
}

/// Delivers the row 1, and stops.
fn deliver_first_row(stage: &Stage) {
    let mut daemon = start(stage);
    insert(stage);
    expect(stage, &mut daemon, &[1]);
    daemon.stop();
}

fn gaps(stage: &Stage, daemon: &mut Daemon) -> u64 {
    stage.reason(daemon, "")["totals"]["gaps"].as_u64().expect("a count")
}

/// Follows "Major upgrades" in docs/reference/postgres-setup.md. The capture's row 2 is written too
/// early, against that procedure.
#[test]
fn a_major_upgrade_keeps_a_pollers_position_and_gives_a_capture_a_gap() {
    let mut capture = stage("postgres_cdc", "");
    let mut poller = stage("postgres_poll", "");
    poller.connection = capture.connection.clone();
    let mut daemons = [start(&capture), start(&poller)];
    insert(&capture);
    expect(&capture, &mut daemons[0], &[1]);
    expect(&poller, &mut daemons[1], &[1]);
    for daemon in daemons {
        daemon.stop();
    }
    capture.released();
    capture.pg.sql("select pg_drop_replication_slot('tidegate_shop')");
    capture.pg = capture.pg.upgrade();
    capture.connection = capture.pg.url();
    poller.connection = capture.pg.url();
    insert(&capture);
    capture.reset();
    let mut daemons = [start(&capture), start(&poller)];
    insert(&capture);
    expect(&capture, &mut daemons[0], &[1, 3]);
    expect(&poller, &mut daemons[1], &[1, 2, 3]);
    assert_eq!([gaps(&capture, &mut daemons[0]), gaps(&poller, &mut daemons[1])], [1, 0]);
}

#[test]
fn a_cluster_that_only_has_the_same_oids_is_polled_from_the_start() {
    let mut stage = stage("postgres_poll", "");
    deliver_first_row(&stage);
    stage.pg = Postgres::start_stranger();
    stage.pg.sql(ORDERS);
    stage.connection = stage.pg.url();
    insert(&stage);
    let mut daemon = stage.start();
    expect(&stage, &mut daemon, &[1, 1]);
    daemon.says("position_reset");
}

#[test]
fn the_reset_of_a_capture_is_a_gap_only_if_its_slot_lacks_changes() {
    let stage = stage("postgres_cdc", "");
    deliver_first_row(&stage);
    insert(&stage);
    stage.reset();
    let mut daemon = start(&stage);
    expect(&stage, &mut daemon, &[1, 2]);
    assert_eq!(gaps(&stage, &mut daemon), 0);
    daemon.stop();
    stage.released();
    stage.pg.sql("select pg_drop_replication_slot('tidegate_shop')");
    insert(&stage);
    // A repeated reset keeps what the first one has left.
    stage.reset();
    stage.reset();
    for _ in 0..2 {
        let mut daemon = start(&stage);
        assert_eq!(gaps(&stage, &mut daemon), 1);
        daemon.stop();
    }
}

#[test]
fn the_reset_of_a_poller_that_starts_now_is_a_lasting_gap() {
    let mut stage = stage("postgres_poll", "tracking_column = 'at'");
    deliver_first_row(&stage);
    insert(&stage);
    stage.reset();
    stage.source += "\ninitial_offset = 'now'";
    for _ in 0..2 {
        let mut daemon = start(&stage);
        assert_eq!(gaps(&stage, &mut daemon), 1);
        daemon.stop();
    }
}

#[test]
fn a_rotated_password_is_used_at_the_next_login() {
    for (kind, is_passfile) in [("postgres_cdc", false), ("postgres_poll", true)] {
        let mut stage = stage(kind, "");
        stage.pg.sql("create role reader superuser login");
        let rules = ["local all all trust", "host all reader 127.0.0.1/32 scram-sha-256"];
        stage.pg.set_hba(&[&rules[..], &["host all postgres 127.0.0.1/32 trust"]].concat());
        let file = tempfile::NamedTempFile::new().expect("a private file");
        let rotate = |stage: &Stage, password: &str| {
            stage.pg.sql(&format!("alter role reader password '{password}'"));
            let prefix = if is_passfile { "*:*:*:reader:" } else { "" };
            std::fs::write(file.path(), format!("{prefix}{password}\n")).expect("written");
        };
        rotate(&stage, "first");
        let port = stage.pg.port();
        let path = file.path().display();
        stage.connection = format!("host=127.0.0.1 port={port} user=reader dbname=postgres");
        match is_passfile {
            true => stage.connection += &format!(" passfile={path}"),
            false => stage.source += &format!("\npassword = '${{file:{path}}}'"),
        }
        let mut daemon = start(&stage);
        rotate(&stage, "second");
        stage.pg.restart();
        insert(&stage);
        expect(&stage, &mut daemon, &[1]);
    }
}

#[test]
fn ids_that_are_used_again_between_two_polls_are_read_and_updated_rows_are_not() {
    let reload = |first: u32| {
        format!(
            "select setval('orders_id_seq', {first}, false); \
             insert into orders (at) select now() from generate_series({first}, 4)"
        )
    };
    let cases: [(String, &[i64]); 3] = [
        (format!("truncate orders; {}", reload(1)), &[1, 2, 3, 4, 1, 2, 3, 4]),
        (format!("delete from orders where id > 1; {}", reload(2)), &[1, 2, 3, 4, 2, 3, 4]),
        ("update orders set at = now(); insert into orders default values".into(), &[1, 2, 3, 4]),
    ];
    // The cases wait for the server's statistics side by side. The last one begins first.
    let mut running = Vec::new();
    for (job, ids) in cases.iter().rev() {
        let stage = stage("postgres_poll", "");
        stage.pg.sql("insert into orders (at) select now() from generate_series(1, 3)");
        let mut daemon = start(&stage);
        expect(&stage, &mut daemon, &[1, 2, 3]);
        let is_passed = || when(stage.source(&daemon)?.to_string().contains("orders (3)"));
        eventually(limit(), "the cursor", is_passed);
        daemon.stop();
        stage.pg.sql(job);
        running.push((start(&stage), stage, ids));
    }
    for (daemon, stage, ids) in running.iter_mut().rev() {
        expect(stage, daemon, ids);
    }
}

#[test]
fn a_requested_snapshot_without_updates_is_refused() {
    let stage = stage("postgres_cdc", "capture_operations = ['INSERT']");
    let daemon = stage.streaming();
    let config = stage.home.config_file().display().to_string();
    let (code, out, errors) =
        stage.home.run(&["snapshot", "shop", "--table", "orders", "--config", &config]);
    let said = out + &errors;
    assert!(code != 0 && said.contains("snapshot_without_updates"), "{said}");
    daemon.stop();
}

#[test]
fn a_saved_snapshot_waits_when_its_risk_is_no_longer_accepted() {
    let accept = "accept_risks = ['snapshot_without_updates']";
    let stage = stage("postgres_cdc", &format!("capture_operations = ['INSERT']\n{accept}"));
    let daemon = stage.streaming();
    let file = stage.home.config_file();
    let config = file.display().to_string();
    // The unknown column keeps the request in the queue.
    let request = ["snapshot", "shop", "--table", "orders", "--where", "x", "--config", &config];
    stage.home.run(&request);
    daemon.says("is blocked");
    daemon.stop();
    let text = std::fs::read_to_string(&file).expect("the configuration");
    std::fs::write(&file, text.replace(accept, "")).expect("a written configuration");
    Daemon::start_written(&stage.home, &[]).says("is blocked: snapshot_without_updates");
}

#[test]
fn an_accepted_snapshot_without_updates_warns_in_the_log() {
    let keys = "snapshot = 'initial'\ncapture_operations = ['INSERT']\n\
                accept_risks = ['snapshot_without_updates']";
    let stage = stage("postgres_cdc", keys);
    stage.streaming().says("snapshot_without_updates");
}
