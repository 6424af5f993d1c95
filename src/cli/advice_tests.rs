//! Checks that the advice of every reason code can be followed for each kind of source that can
//! report that reason.
//!
//! The test finds those reasons in the source code of each kind, so it covers new ones by itself.
#![allow(clippy::disallowed_methods, reason = "reads the source files")]

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;

use regex::Regex;

use super::command::command_line;
use crate::config::describe::{self, keys};
use crate::config::{Config, SystemSecrets};
use crate::status::advice::{AdviceNames, Advisor};
use crate::status::reason::{NAMED, SECTIONS, VARIANTS};
use crate::status::template::AdviceTemplate;

const MIRROR_CODE: &str = "shard/mirror control/mirror/provision control/mirror/discovery \
    control/mirror/offsets control/mirror/bandwidth.rs control/node_findings.rs";
/// Reasons that the code of all kinds gives only to mirrors, to routed sources, or to every source.
const MIRRORS: &str = "CUT_OVER CUTTING_OVER TOPIC_CUT_OVER";
const ROUTED: &str = "CHECKPOINT_UNREADABLE NO_DESTINATION DESTINATION_REFUSED NOT_DURABLE \
                      DESTINATION_LOST_TAIL UNREADABLE INVALID_NAME \
                      TOO_MANY_DESTINATIONS NO_SUCH_PARTITION HELD_TOO_LARGE";
const EVERY: &str = "LOGIN_REFUSED PAUSED STATE_UNREADABLE UNAUTHORIZED CLUSTER_TLS_FAILED";

const ROUTE: &str = "transforms.route = { topic_field = 'type', mapping = { a = { stream = 's', \
                     topic = 'a' } } }";
const FULL: &str = "routing.admission = { mode = 'allowlist', max_destinations = 1, allowlist = \
                    [{ stream = 's', topic = '*' }], on_missing_destination = 'error' }";
const BY_TABLE: &str = "routing.by_table.'public.t' = { stream = 's', topic = 'a' }";

/// The text of a file, or of the files in a directory, apart from those named `tests` within it.
fn text(path: &Path) -> String {
    let Ok(entries) = std::fs::read_dir(path) else {
        return std::fs::read_to_string(path).unwrap_or_default();
    };
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|it| it.file_stem().is_none_or(|it| it != "tests")).map(|it| text(&it)).collect()
}

/// The names of the reasons in these files and directories of `src`.
fn named_in(paths: &str) -> BTreeSet<String> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let code: String = paths.split_whitespace().map(|path| text(&src.join(path))).collect();
    assert!(!code.is_empty(), "no code in {paths}");
    Regex::new(r"reason::([A-Z_]+)\b")
        .unwrap()
        .captures_iter(&code)
        .map(|it| it[1].to_owned())
        .collect()
}

/// The reasons that only the code of this kind reports.
fn own_reasons(kind: &str) -> BTreeSet<String> {
    let mut own = named_in(&match kind {
        "iggy" => MIRROR_CODE.to_owned(),
        "elasticsearch" | "influxdb" => "ingest/poller".to_owned(),
        "postgres_cdc" => "ingest/postgres_cdc ingest/postgres".to_owned(),
        _ => format!("ingest/{kind} ingest/{kind}.rs"),
    });
    own.extend(MIRRORS.split(' ').filter(|_| kind == "iggy").map(str::to_owned));
    let of_broker = VARIANTS.iter().filter(|it| kind == "mqtt" && it.0.starts_with("BROKER_"));
    own.extend(of_broker.map(|it| it.0.to_owned()));
    own.retain(|name| kind != "elasticsearch" || name != "PAYLOAD_COLUMN");
    own
}

/// The starter file of each kind, and the same with each other way to route.
fn configurations() -> Vec<toml::Table> {
    let mut all = Vec::new();
    for kind in describe::kinds() {
        let text =
            describe::starter(kind, "/s").unwrap().replacen("# token = ", "token = 't' #", 1);
        let column = "payload_column = 'p'\npayload_format = 'json_direct'\ntables = ";
        let text = text.replacen("\ntables = ", &format!("\n{column}"), 1);
        // Under templates no message lacks a destination, so the advice for that needs one topic.
        let text = match text.split_once("[sources.capture.routing]") {
            Some((source, _)) => format!("{source}stream = 's'\ntopic = 't'"),
            None => text,
        };
        // The destination of a subscription takes the place of the rules.
        let text = match text.split_once("[[sources.sensors.routing.rules]]") {
            Some((source, _)) => source.replace("{ filter", "{ stream = 's', topic = 't', filter"),
            None => text,
        };
        let starter: toml::Table = text.parse().unwrap();
        let mut routings = vec![ROUTE.to_owned(), format!("{ROUTE}\n{FULL}")];
        routings
            .extend(keys::names(kind).contains(&"tables").then(|| format!("{BY_TABLE}\n{FULL}")));
        routings.extend((kind == "plugin").then(String::new));
        for routing in routings {
            let mut file = starter.clone();
            let sources = file["sources"].as_table_mut().unwrap();
            let source = sources.iter_mut().next().unwrap().1.as_table_mut().unwrap();
            source.remove("stream");
            source.remove("topic");
            source.remove("on_history_changed");
            source.remove("sync_consumer_offsets");
            if let Some(list) = source.get_mut("subscriptions") {
                *list = "it = [{ filter = 'a' }]".parse::<toml::Table>().unwrap()["it"].clone();
            }
            source.extend(routing.parse::<toml::Table>().unwrap());
            all.push(file);
        }
        all.push(starter);
    }
    all
}

fn read(file: &toml::Table) -> Result<Config, String> {
    let text: String = file.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
    let mut config = Config::parse(&text, "t.toml", &SystemSecrets).map_err(|it| it.to_string())?;
    config.file = Some("t.toml".into());
    Ok(config)
}

fn check_command(kind: &str, is_running: bool, step: &str) -> Result<(), String> {
    thread_local!(static PROGRAM: RefCell<clap::Command> = RefCell::new(command_line()));
    let parsed = PROGRAM.with_borrow_mut(|it| it.try_get_matches_from_mut(step.split(' ')));
    parsed.map_err(|it| it.to_string())?;
    let has = |words: &str| words.split(' ').any(|it| step.contains(it));
    let faults = [
        (kind != "iggy" && has("rebuild cutover failback --refill"), "is only for a mirror"),
        (!kind.starts_with("iggy") && has("--topic"), "needs an upstream topic"),
        (kind != "postgres_cdc" && has("--accept-gap abandon"), "is only for a capture"),
        (has("--yes") && has("reset --accept-tail abandon"), "destroys data unasked"),
        (is_running && step.starts_with("tidegate run"), "fails beside the daemon"),
    ];
    faults.into_iter().find(|it| it.0).map_or(Ok(()), |it| Err(format!("{step} {}", it.1)))
}

/// Makes the settings of one alternative, and checks its commands.
fn follow(mut file: toml::Table, kind: &str, is_running: bool, advice: &str) -> Result<(), String> {
    let pieces: Vec<&str> = advice.split('`').skip(1).collect();
    let mut is_changed = false;
    for pair in pieces.chunks(2).filter(|pair| pair[0].contains(' ')) {
        let step = pair[0];
        let after = pair[1];
        if step.starts_with("tidegate ") {
            check_command(kind, is_running, step)?;
            continue;
        }
        let path = after.strip_prefix(" in [").and_then(|it| it.split_once(']'));
        let path = path.ok_or_else(|| format!("{step} names no table"))?.0;
        let table = path.split('.').fold(&mut file, |table, key| {
            let entry = table.entry(key).or_insert_with(|| toml::Table::new().into());
            entry.as_table_mut().expect("a table")
        });
        table.extend(step.parse::<toml::Table>().map_err(|it| it.to_string())?);
        is_changed = true;
    }
    match is_changed {
        true if advice.contains("`tidegate reload") || advice.contains("`tidegate run") => {
            read(&file).map(drop)
        }
        true => Err("no step applies the setting".to_owned()),
        false => Ok(()),
    }
}

/// Whether `word` is a key of another kind only.
fn is_foreign(kinds: &[&str], kind: &str, word: &str) -> bool {
    let takes = |table: &str| keys::names(table).contains(&word);
    let is_own = [kind, "admission", "cluster", "daemon"].iter().any(|table| takes(table));
    !is_own && kinds.iter().any(|other| takes(other))
}

#[test]
fn every_advised_setting_and_command_suits_each_kind_that_gets_the_advice() {
    let kinds: Vec<&str> = describe::kinds().chain(["iggy_routed"]).collect();
    let specific: BTreeSet<String> = kinds.iter().flat_map(|kind| own_reasons(kind)).collect();
    let of_routed = named_in("shard/routed");
    let words = Regex::new(r"\w+_\w+|<[a-z]").unwrap();
    let listed = |list: &str, name: &str| list.split_whitespace().any(|it| it == name);
    let mut seen = BTreeSet::new();
    let mut wrong = BTreeSet::<String>::new();
    for file in configurations() {
        let Ok(config) = read(&file).map_err(|why| wrong.insert(why)) else { continue };
        let routed = config.routed.first();
        let key = config.sources().next().unwrap().0;
        let kind = routed.map_or("iggy", |it| it.kind);
        let own = own_reasons(kind);
        let names = AdviceNames::of(key).with("topic", "s/t").with("partition", 0);
        let names = names.with("position", 7).with("position+1", 8);
        for &(name, reason) in NAMED.iter().chain(VARIANTS) {
            let can_report = match name {
                "NO_DESTINATION" => routed.is_some_and(|it| it.delivery.routing.bound.is_none()),
                _ if own.contains(name) || listed(EVERY, name) => true,
                _ if of_routed.contains(name) || listed(ROUTED, name) => routed.is_some(),
                _ => !specific.contains(name),
            };
            for is_running in [true, false].into_iter().filter(|_| can_report) {
                let advice = Advisor::new(&config).running(is_running).fill(reason.advice, &names);
                let words = words.find_iter(&advice).map(|it| it.as_str());
                // These two tell a mirror to become a routed mirror, which has that key.
                let is_for_routed = listed("DIVERGED OTHER_MIRROR", name);
                let words = words.filter(|word| !(is_for_routed && *word == "exactly_once"));
                let unknown =
                    words.filter(|it| it.starts_with('<') || is_foreign(&kinds, kind, it));
                let failures = advice.split("; or");
                let failures =
                    failures.filter_map(|it| follow(file.clone(), kind, is_running, it).err());
                let faults = unknown.map(|it| format!("{it} is unknown")).chain(failures);
                wrong.extend(faults.map(|fault| format!("{kind}, {name}: {fault}")));
                seen.insert(name);
            }
        }
    }
    assert!(wrong.is_empty(), "{}", Vec::from_iter(wrong).join("\n"));
    assert_eq!(seen.len(), NAMED.len() + VARIANTS.len());
}

#[test]
fn no_advice_names_a_policy_that_could_later_repeat_or_skip_messages_of_another_topic() {
    let policy = Regex::new(r#"= "(restart|refill|append|skip)""#).unwrap();
    for (name, reason) in NAMED.iter().chain(VARIANTS) {
        assert!(!policy.is_match(&AdviceTemplate::from(reason.advice).to_string()), "{name}");
    }
}

#[test]
fn a_test_carries_out_the_first_remedy_of_every_reason_of_a_mirror() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tests =
        ["tests/e2e", "src/control/mirror/provision/tests.rs"].map(|it| text(&root.join(it)));
    let tests = tests.concat();
    let claim = Regex::new(r"first remedy of ([^.]+)\.").unwrap();
    let claims = claim.find_iter(&tests).flat_map(|it| it.as_str().split([' ', ',', '.', '\n']));
    let tested: BTreeSet<&str> = claims.collect();
    let (_, section) = SECTIONS.iter().find(|it| it.0 == "mirrors").unwrap();
    let own = own_reasons("iggy");
    let mut untested = Vec::new();
    for &(name, reason) in NAMED.iter().chain(VARIANTS) {
        let is_of_mirror = own.contains(name)
            || EVERY.split(' ').any(|it| it == name)
            || section.iter().any(|it| it.0 == reason);
        let remedies = AdviceTemplate::from(reason.advice).remedies;
        let has_action = remedies.first().is_some_and(|it| !it.text.starts_with("no action"));
        // Only a bug in the program can cause OUT_OF_ORDER.
        if is_of_mirror && has_action && name != "OUT_OF_ORDER" && !tested.contains(name) {
            untested.push(name);
        }
    }
    assert!(untested.is_empty(), "add tests to tests/e2e/mirror/remedies.rs for {untested:?}");
}
