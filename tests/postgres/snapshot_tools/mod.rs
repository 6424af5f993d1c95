//! What an operator uses around snapshots: the command, status, `check` and the benchmark.

mod bench;
mod check;
mod command;

use crate::support::stage::Stage;

const BOUND: &str = "stream = \"$stream\"\ntopic = \"rows\"\n";

/// Runs a subcommand on the stage's configuration. Returns the exit code and all output.
fn tidegate(stage: &Stage, arguments: &[&str]) -> (i32, String) {
    let file = stage.home.config_file();
    std::fs::write(&file, stage.config()).expect("a configuration file");
    let config = ["--config", file.to_str().expect("UTF-8")];
    let (code, out, errors) = stage.home.run(&[arguments, &config].concat());
    (code, out + &errors)
}

#[track_caller]
fn expect(stage: &Stage, arguments: &[&str], code: i32, words: &[&str]) {
    let (seen, said) = tidegate(stage, arguments);
    let has_all = words.iter().all(|it| said.contains(it));
    assert!(seen == code && has_all, "{arguments:?}, expected {code} {words:?}: {seen} {said}");
}

/// Connects as a role that may replicate, and may read no table.
fn restrict(stage: &mut Stage, tables: &str) {
    stage.pg.sql(&format!(
        "create role reader login replication password 'r'; \
         create publication tidegate_shop for table {tables}"
    ));
    stage.connection = stage.pg.url_of("reader", Some("r"), "postgres");
}
