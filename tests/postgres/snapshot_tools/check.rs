//! What `tidegate check` says about a capture with `snapshot = "initial"`.

use serde_json::Value;

use super::*;
use crate::support::Postgres;

const TABLE: &str = "create table a (id int primary key)";

fn keys(tables: &str) -> String {
    format!("tables = {tables}\nsnapshot = \"initial\"\n{BOUND}")
}

#[test]
fn check_names_each_table_that_cannot_be_read_and_its_statement_mends_it() {
    let sql = format!(
        "{TABLE}; create table keyless (id int primary key deferrable); \
         alter table keyless replica identity full; \
         create table guarded (id int primary key); alter table guarded enable row level security"
    );
    let mut stage = Stage::new(&sql, &keys(r#"["a", "keyless", "guarded"]"#));
    // The first start will create the publication.
    expect(&stage, &["check"], 1, &["snapshot_key", "public.keyless"]);
    let source = stage.source.clone();
    stage.source += "\nsnapshot_exclude = ['keyless']";
    expect(&stage, &["check"], 0, &[]);
    stage.source = source;
    restrict(&mut stage, "a, keyless, guarded");
    stage.pg.sql("grant select on keyless, guarded to reader");
    let (code, said) = tidegate(&stage, &["check", "--json"]);
    let report: Value = serde_json::from_str(said.lines().next().expect("a line")).expect("JSON");
    let findings = report["findings"].as_array().expect("findings");
    assert_eq!((code, findings.len()), (1, 3), "{said}");
    let expected = [("privilege", "public.a"), ("row_security", "guarded"), ("key", "keyless")];
    for (finding, (code, table)) in findings.iter().zip(expected) {
        let text = finding.to_string();
        assert!(text.contains(&format!("snapshot_{code}")) && text.contains(table), "{text}");
        let statement = text.split('`').nth(1).expect("a statement");
        if code == "key" {
            stage.pg.sql("alter table keyless drop constraint keyless_pkey");
        }
        stage.pg.sql(&statement.replace("\\\"", "\"").replace("<columns>", "id"));
    }
    expect(&stage, &["check"], 0, &[]);
}

#[test]
fn check_refuses_a_standby() {
    let mut stage = Stage::new(TABLE, &keys(r#"["a"]"#));
    let standby = Postgres::start_with(&[("hot_standby_feedback", "on")]);
    standby.follow(&stage.pg);
    stage.connection = standby.url();
    expect(&stage, &["check"], 1, &["snapshot_standby", "cannot write the watermarks"]);
}
