//! Follows advice to the letter: takes the steps between its backticks, and runs them.

use std::process::Command;

use serde_json::Value;

use super::daemon::PROGRAM;
use super::{Daemon, Home, Postgres};

/// The text of an `advice` field, or one alternative of it.
pub struct Advice(String);

impl Advice {
    /// The advice of a source, a feed or a finding of `check`. No placeholder may be left in it.
    #[track_caller]
    pub fn of(report: &Value) -> Advice {
        let advice = Advice(report["advice"].as_str().expect("advice").to_owned());
        for (step, _) in advice.steps() {
            let has_placeholder =
                step.split('<').skip(1).any(|it| it.starts_with(char::is_lowercase));
            assert!(!has_placeholder && !step.contains('…') && !step.contains("..."), "{step}");
        }
        advice
    }

    /// The first alternative that contains these words.
    #[track_caller]
    pub fn choose(&self, words: &str) -> Advice {
        let found = self.0.split("; or").find(|it| it.contains(words));
        Advice(found.unwrap_or_else(|| panic!("no {words:?} in: {}", self.0)).to_owned())
    }

    pub fn contains(&self, words: &str) -> bool {
        self.0.contains(words)
    }

    /// Each step, with the prose after it. A single word between backticks is a name.
    fn steps(&self) -> Vec<(&str, &str)> {
        let pieces: Vec<&str> = self.0.split('`').skip(1).collect();
        pieces
            .as_chunks::<2>()
            .0
            .iter()
            .map(|pair| (pair[0], pair[1]))
            .filter(|it| it.0.contains(' '))
            .collect()
    }

    /// Runs the steps of the first alternative, and returns the daemon that runs afterwards.
    /// Advice that starts a daemon needs the old one stopped. Every question is answered yes.
    #[track_caller]
    pub fn follow(
        &self,
        home: &Home,
        mut daemon: Option<Daemon>,
        postgres: Option<&Postgres>,
    ) -> Option<Daemon> {
        let first = self.choose("");
        assert!(!first.steps().is_empty(), "nothing to run in: {}", self.0);
        for (step, after) in first.steps() {
            if let Some(arguments) = step.strip_prefix("tidegate ") {
                let is_offline = arguments.starts_with("state ") && first.contains("`tidegate run");
                if arguments.starts_with("run ") || is_offline {
                    daemon.take().map(Daemon::stop);
                }
                let asks = ["state reset", "--accept-tail", "abandon-batch"];
                let yes = if asks.iter().any(|it| step.contains(it)) { " --yes" } else { "" };
                assert!(yes.is_empty() || !step.contains(yes), "{step} destroys data unasked");
                let command = shell(&format!("exec \"$0\" {arguments}{yes}"));
                match arguments.starts_with("run ") {
                    true => daemon = Some(Daemon::spawn(command, home)),
                    false => succeed(command, step),
                }
            } else if step.starts_with(char::is_uppercase) {
                postgres.expect("a database for SQL").sql(step);
            } else {
                set(home, step, after);
            }
        }
        daemon
    }
}

fn shell(line: &str) -> Command {
    let mut command = Command::new("bash");
    command.args(["-c", line, PROGRAM]).current_dir("/");
    command
}

#[track_caller]
fn succeed(mut command: Command, step: &str) {
    let output = command.output().expect("bash");
    let said = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{step}: {}", String::from_utf8_lossy(&said));
}

/// Writes `key = value` into the table that the prose `after` it names.
#[track_caller]
fn set(home: &Home, setting: &str, after: &str) {
    let table = after.strip_prefix(" in [").and_then(|rest| rest.split_once(']'));
    let (path, _) = table.unwrap_or_else(|| panic!("`{setting}` is no step, or names no table"));
    let text = std::fs::read_to_string(home.config_file()).expect("the configuration");
    let mut root: toml::Table = text.parse().expect("TOML");
    let table = path.split('.').fold(&mut root, |table, key| {
        let entry = table.entry(key).or_insert_with(|| toml::Table::new().into());
        entry.as_table_mut().expect("a table")
    });
    table.extend(setting.parse::<toml::Table>().expect("a setting"));
    let lines: String = root.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
    std::fs::write(home.config_file(), lines).expect("the configuration");
}
