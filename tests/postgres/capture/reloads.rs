//! Reloads whose faults only the database shows, for captures and pollers.

use super::switches::row_ids;
use crate::support::stage::Stage;

const TABLE: &str = "create table t (id serial primary key, visibility text)";
const FILTERED: &str = r#"
tables = ["t"]
[sources.shop.routing]
default_stream = "$stream"
rules = [{ when."column.visibility" = "private", drop = true }, { topic = "public" }]
"#;
const INSERTS: &str = "capture_operations = ['INSERT']";

/// The exit code and the output of a reload with this configuration.
fn reload(stage: &Stage, config: &str) -> (i32, String) {
    let file = stage.home.config_file();
    std::fs::write(&file, config).expect("a configuration file");
    let (code, out, err) = stage.home.run(&["reload", "--config", &file.to_string_lossy()]);
    (code, out + &err)
}

#[test]
fn a_misspelled_column_refuses_the_reload_and_the_old_rules_go_on() {
    for (kind, keys) in [("postgres_cdc", INSERTS), ("postgres_poll", "")] {
        let mut stage = Stage::new(TABLE, &format!("{keys}{FILTERED}"));
        stage.kind = kind;
        let mut daemon = stage.start();
        stage.reason(&mut daemon, "");
        let hide = "[sources.shop.transforms.delete_fields]\npaths = ['data.visiblity']";
        for (config, expected) in [
            (stage.config().replace("visibility", "visiblity"), "routing_column"),
            (stage.config() + hide, "hidden_column"),
        ] {
            let (code, said) = reload(&stage, &config);
            assert!(code == 2 && said.contains(expected), "{kind}: {said}");
        }
        stage.pg.sql("insert into t (visibility) values ('private'), ('public')");
        assert_eq!(row_ids(&stage.wait_for(&mut daemon, "public", 1)), [2], "{kind}");
        daemon.stop();
    }
}

#[test]
fn a_risk_refuses_the_reload_until_it_is_removed() {
    let stage = Stage::new(TABLE, &format!("{INSERTS}{FILTERED}"));
    let mut daemon = stage.streaming();
    let config = stage.config().replace("['INSERT']", "['INSERT', 'DELETE']");
    stage.pg.sql("alter publication tidegate_shop set (publish = 'insert, delete')");
    let (code, said) = reload(&stage, &config);
    assert!(code == 2 && said.contains("routing_identity"), "{said}");
    stage.pg.sql("alter table t replica identity full");
    let (code, said) = reload(&stage, &config);
    assert_eq!(code, 0, "{said}");
    stage.pg.sql("insert into t (visibility) values ('public')");
    assert_eq!(row_ids(&stage.wait_for(&mut daemon, "public", 1)), [1]);
    daemon.stop();
}

#[test]
fn a_reload_may_name_a_table_that_comes_later() {
    let mut stage = Stage::new(TABLE, &FILTERED.replace("column.visibility", "column.id"));
    stage.kind = "postgres_poll";
    let mut daemon = stage.start();
    stage.reason(&mut daemon, "");
    let config = stage.config().replace("[\"t\"]", "['t', 'later']");
    let (code, said) = reload(&stage, &config.replace("column.id", "column.kind"));
    assert_eq!(code, 0, "{said}");
    stage.pg.sql(
        "create table later (id serial primary key, kind text); \
         insert into later (kind) values ('private'), ('public')",
    );
    assert_eq!(row_ids(&stage.wait_for(&mut daemon, "public", 1)), [2]);
    daemon.stop();
}
