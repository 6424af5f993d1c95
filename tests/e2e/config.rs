//! `tidegate config`: starter files, the effective configuration, and the schema under a validator.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};

use crate::support::require_python;

const EVERY_TABLE: &str = include_str!("../data/every_table.toml");

/// Prints for each document whether it is valid.
const VALIDATE: &str = "\
import json, sys
from jsonschema import Draft7Validator
schema, documents = json.load(sys.stdin)
Draft7Validator.check_schema(schema)
print(json.dumps([Draft7Validator(schema).is_valid(it) for it in documents]))";

fn run(dir: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
    command.current_dir(dir).args(line.split(' ')).output().unwrap()
}

/// The standard output of a command that succeeds.
fn output(dir: &Path, line: &str) -> String {
    let output = run(dir, line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The kinds that the loader lists when it refuses another.
fn kinds(dir: &Path) -> Vec<String> {
    std::fs::write(dir.join("kind.toml"), "[sources.s]\nkind = \"zzz\"").unwrap();
    let refusal = run(dir, "config show --config kind.toml --json");
    assert_eq!(refusal.status.code(), Some(2));
    let refusal: Value = serde_json::from_slice(&refusal.stdout).unwrap();
    let findings = refusal["error"]["findings"].as_array().unwrap();
    let finding = findings.iter().find(|it| it["key"] == "sources.s.kind").unwrap();
    let words = finding["expected"].as_str().unwrap().split('"').skip(1).step_by(2);
    let kinds: Vec<String> = words.map(str::to_owned).collect();
    assert!(kinds.len() >= 6, "{kinds:?}");
    kinds
}

#[test]
fn the_starter_file_of_every_kind_passes_check() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for kind in kinds(dir) {
        let said = output(dir, &format!("config init --kind {kind} --output {kind}.toml"));
        assert!(said.contains(&format!("tidegate check --config {kind}.toml")), "{said}");
        let written = std::fs::read_to_string(dir.join(format!("{kind}.toml"))).unwrap();
        for text in [written, output(dir, &format!("config init --kind {kind} --output -"))] {
            assert!(text.contains(&format!("kind = \"{kind}\"")), "{text}");
            // `check` binds a webhook's address, and another program may have this port.
            std::fs::write(dir.join("checked.toml"), text.replace(":8100", ":0")).unwrap();
            let checked = output(dir, "check --offline --config checked.toml");
            // The one warning is for the library that a plug-in's file names.
            assert_eq!(checked.starts_with("warning: sources.custom.path"), kind == "plugin");
            assert_eq!(checked == "checked.toml: ok\n", kind != "plugin", "{checked}");
            assert_eq!(checked.ends_with(": ok, 1 warning\n"), kind == "plugin", "{checked}");
        }
    }
}

#[test]
fn the_starter_file_of_an_outbox_passes_check_also_with_its_commented_rule() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    output(dir, "config init --kind outbox");
    assert_eq!(output(dir, "check --offline"), "tidegate.toml: ok\n");
    let mut text = std::fs::read_to_string(dir.join("tidegate.toml")).unwrap();
    for start in ["[[sources", "when = ", "dead_letter = true"] {
        text = text.replace(&format!("# {start}"), start);
    }
    assert_eq!(as_json(&text)["sources"]["outbox"]["routing"]["rules"][0]["dead_letter"], true);
    std::fs::write(dir.join("tidegate.toml"), text).unwrap();
    assert_eq!(output(dir, "check --offline"), "tidegate.toml: ok\n");
}

#[test]
fn init_takes_the_words_of_the_manual_and_a_file_is_told_their_kind() {
    let dir = tempfile::tempdir().unwrap();
    for (word, kind) in [("Mirror", "iggy"), ("capture", "postgres_cdc"), ("webhook", "http")] {
        let text = output(dir.path(), &format!("config init --kind {word} --output -"));
        let line = format!("kind = \"{kind}\"");
        assert!(text.contains(&line), "{text}");
        let text = text.replace(&line, &format!("kind = \"{word}\""));
        std::fs::write(dir.path().join("tidegate.toml"), text).unwrap();
        let said = String::from_utf8(run(dir.path(), "check --offline").stderr).unwrap();
        assert!(said.contains(&format!("write {line}")), "{said}");
    }
}

#[test]
fn init_writes_a_private_file_and_replaces_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    output(dir, "config init --kind random");
    let mode = |name| dir.join(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("tidegate.toml"), mode("state")), (0o600, 0o700));
    let first = std::fs::read(dir.join("tidegate.toml")).unwrap();
    for line in ["--kind file", "--kind kafka --output new", "--kind file --output absent/new"] {
        assert_eq!(run(dir, &format!("config init {line}")).status.code(), Some(2), "{line}");
    }
    assert_eq!(std::fs::read(dir.join("tidegate.toml")).unwrap(), first);
    assert_eq!(dir.read_dir().unwrap().count(), 2);
}

#[test]
fn init_gives_a_webhook_a_new_token_that_is_not_the_admins() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second] = [(); 2].map(|()| {
        let file = as_json(&output(dir.path(), "config init --kind http --output -"));
        let token = file["sources"]["hooks"]["token"].as_str().expect("a token").to_owned();
        assert_eq!(token.len(), 32);
        assert_ne!(file["admin"]["token"].as_str(), Some(token.as_str()));
        token
    });
    assert_ne!(first, second);
}

#[test]
fn init_sets_a_new_admin_token_and_commands_find_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let [first, second] = [dir.path(), other.path()].map(|dir| {
        let said = output(dir, "config init --kind random");
        let file = as_json(&std::fs::read_to_string(dir.join("tidegate.toml")).unwrap());
        let token = file["admin"]["token"].as_str().expect("a token").to_owned();
        assert!(token.len() == 32 && !said.contains(&token), "{said}");
        token
    });
    assert_ne!(first, second);
    assert_eq!(output(dir.path(), "check --offline"), "tidegate.toml: ok\n");
    assert!(output(dir.path(), "config show").contains("[sources.load]"));
    output(dir.path(), "state show");
    // Without [admin], the command ends before it connects to anything.
    std::fs::write(dir.path().join("tidegate.toml"), "").unwrap();
    let refusal = String::from_utf8(run(dir.path(), "status").stderr).unwrap();
    assert!(refusal.contains("tidegate.toml has no [admin]"), "{refusal}");
}

#[test]
fn show_prints_defaults_and_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("f"), EVERY_TABLE).unwrap();
    let toml = output(dir.path(), "config show --config f");
    let json = output(dir.path(), "config show --config f --json");
    assert!(!toml.contains("hunter2") && !json.contains("hunter2"), "{toml}");
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json, as_json(&toml));
    assert_eq!(json["admin"]["token"], "***");
    assert_eq!(json["sources"]["mirror"]["max_batch_bytes"], "auto");
}

fn as_json(toml: &str) -> Value {
    json!(toml.parse::<toml::Table>().unwrap_or_else(|error| panic!("{error}\n{toml}")))
}

/// The TOML blocks of the manual that declare a source.
fn documented_files() -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folders = ["docs/guides", "docs/reference"].map(|name| root.join(name).read_dir().unwrap());
    let pages = folders.into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut files = Vec::new();
    for page in pages.chain([root.join("README.md")]) {
        if page.extension().is_some_and(|it| it == "md") {
            let text = std::fs::read_to_string(page).unwrap();
            let blocks = text.split("```toml\n").skip(1).filter_map(|it| it.split("```").next());
            files.extend(blocks.filter(|it| it.contains("\nkind = ")).map(str::to_owned));
        }
    }
    for file in files.iter_mut().filter(|file| !file.contains("[daemon]")) {
        file.push_str("[daemon]\nstate_dir = \"state\"\n");
    }
    assert!(files.len() >= 5, "only {} files found", files.len());
    files
}

#[test]
fn a_validator_accepts_valid_files_and_refuses_wrong_keys_and_types() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    std::fs::write(dir.join("f"), EVERY_TABLE).unwrap();
    let mut valid = documented_files();
    valid.extend([EVERY_TABLE.to_owned(), output(dir, "config show --config f")]);
    valid.push(EVERY_TABLE.replace("\"allowlist\"", "\"${env:MODE}\""));
    let starter = |kind| output(dir, &format!("config init --kind {kind} --output -"));
    valid.extend(kinds(dir).into_iter().map(starter));
    let invalid = [
        ("[admin]", "[admins]"),
        ("state_dir = ", "state_dri = "),
        ("username = \"iggy\"", "username = 7"),
        ("tls = {}", "tls = true"),
        ("kind = \"random\"", "kind = \"kafka\""),
        ("kind = \"random\"", "kind = \"random\"\npaths = [\"a\"]"),
        ("from = \"a\"", ""),
        ("\"allowlist\"", "\"allow\""),
        ("partitions_count = 4", "partitions_count = \"4\""),
        ("partitions_count = 4", "partitions_count = 1001"),
        ("scheme = \"github\"", "scheme = \"github\", replay_window = \"1m\""),
        ("key_pattern.exact", "key_pattern.exactly"),
    ];
    let count = valid.len();
    let files = [valid, invalid.map(|(good, bad)| EVERY_TABLE.replace(good, bad)).into()].concat();
    let schema: Value = serde_json::from_str(&output(dir, "config schema")).unwrap();
    let documents: Vec<Value> = files.iter().map(|file| as_json(file)).collect();

    let mut python = Command::new(require_python("jsonschema"));
    python.args(["-c", VALIDATE]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.spawn().expect("install the package python3-jsonschema");
    python.stdin.take().unwrap().write_all(json!([schema, documents]).to_string().as_bytes()).ok();
    let verdicts = python.wait_with_output().unwrap();
    assert!(verdicts.status.success(), "the validator failed; is python3-jsonschema installed?");
    let verdicts: Vec<bool> = serde_json::from_slice(&verdicts.stdout).unwrap();
    assert_eq!(verdicts.len(), files.len());
    for (index, (file, is_valid)) in files.iter().zip(verdicts).enumerate() {
        assert_eq!(is_valid, index < count, "file {index}, of which {count} are valid:\n{file}");
    }
}
