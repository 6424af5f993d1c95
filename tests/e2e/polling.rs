//! `status --wait-caught-up` for a source that polls Postgres.

use std::collections::BTreeSet;

use crate::support::stage::{Stage, limit};
use crate::support::{eventually, when};

const TABLES: &str = "create table a (id bigserial primary key); \
                      create table b (id bigserial primary key)";
const FILL: &str = "insert into a select from generate_series(1, 25); \
                    insert into b select from generate_series(1, 5)";

fn stage(keys: &str) -> Stage {
    let bound = "tables = [\"a\", \"b\"]\nstream = \"$stream\"\ntopic = \"rows\"\nbatch_size = 10";
    let mut stage = Stage::new(TABLES, &format!("{bound}\n{keys}"));
    stage.kind = "postgres_poll";
    stage
}

/// The exit code and both outputs.
fn wait(stage: &Stage, timeout: &str) -> (i32, String) {
    let config = stage.home.config_file().display().to_string();
    let (code, out, err) =
        stage.home.run(&["status", "--wait-caught-up", "--timeout", timeout, "--config", &config]);
    (code, out + &err)
}

#[test]
fn the_wait_ends_when_the_rows_of_every_table_are_delivered() {
    let mut stage = stage("poll_interval = \"100ms\"");
    // The second start reads the tables from their beginning, under new ids.
    for (keys, rows) in [("", 30), ("\ndelete_after_read = true", 90)] {
        stage.source += keys;
        stage.pg.sql(FILL);
        let daemon = stage.start();
        let (code, said) = wait(&stage, "2m");
        assert!(code == 0 && said.contains("0 rows"), "{said}");
        assert_eq!(stage.got("rows").iter().map(|it| it.id).collect::<BTreeSet<_>>().len(), rows);
        daemon.stop();
    }
}

#[test]
fn a_poll_from_before_the_wait_does_not_count() {
    let stage = stage("poll_interval = \"1h\"");
    let daemon = stage.start();
    eventually(limit(), "an empty poll", || {
        when(stage.source(&daemon)?["totals"]["lag_as_of"].is_string())
    });
    stage.pg.sql(FILL);
    let (code, said) = wait(&stage, "4s");
    assert!(code != 0 && said.contains("not caught up within 4s"), "{said}");
    daemon.stop();
}
