//! Checks that `keys.toml` agrees with the code that reads the configuration, and that the
//! effective configuration agrees with the plan that the daemon runs.

mod manual;
mod misplaced;

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;
use toml::de::DeTable;
use toml::{Table, Value};

use super::effective::{effective_with, keys_of};
use super::keys::{Keys, ROOT, StringDisplay, TABLES, ValueType, ValueTypes};
use super::*;
use crate::config::reader::{Document, Section};
use crate::config::{Config, ConfigError, SecretError, Secrets, value};

const EVERY_TABLE: &str = include_str!("../../../tests/data/every_table.toml");
const SECRET: &str = "hunter2x";

/// Each variable's value is its name in lower case, and each file holds the secret.
struct Echo;

impl Secrets for Echo {
    fn env(&self, name: &str) -> Result<String, SecretError> {
        if name.starts_with("HUNTER") || name == "PLAIN" {
            return Ok(name.to_lowercase());
        }
        Err(SecretError::Unset)
    }

    fn file(&self, path: &str) -> Result<String, SecretError> {
        if path == "/secret" { Ok(format!("{SECRET}\n")) } else { Err(SecretError::Absent) }
    }
}

fn show(text: &str) -> ConfigNode {
    effective(&Document::new(text, "t.toml", &Echo, true)).unwrap_or_else(|it| panic!("{it}")).1
}

/// The plan without the positions in the file.
fn plan(text: &str) -> String {
    let config = Config::parse(text, "t.toml", &Echo).unwrap_or_else(|it| panic!("{it}\n{text}"));
    let text = format!("{:#?}", Config { warnings: Vec::new(), ..config });
    // The output names the default slot and client id, and a file that names one may adopt it.
    Regex::new(r"line: \d+|(may_adopt_slot|adopts_any_session): \w+")
        .unwrap()
        .replace_all(&text, "")
        .into_owned()
}

/// An occurrence of a described table in [`EVERY_TABLE`].
struct Place {
    name: &'static str,
    keys: &'static Keys,
    /// As in findings.
    path: String,
    /// The keys that lead to it. An array stands for its first item.
    steps: Vec<String>,
    /// The defaults that the readers applied to it.
    defaults: Vec<(String, ConfigNode)>,
}

fn places() -> Vec<Place> {
    let doc = Document::new(EVERY_TABLE, "t.toml", &Echo, true);
    crate::config::read(&doc).unwrap_or_else(|errors| panic!("{errors}"));
    let root = DeTable::parse(EVERY_TABLE).unwrap();
    let types = ValueTypes(vec![ValueType::Table(ROOT.to_owned())]);
    let mut places = Vec::new();
    collect(&doc.record, &doc.root(root.get_ref()), &types, &[], &mut places);
    places
}

fn collect(
    record: &RecordedKeys,
    at: &Section<'_>,
    of: &ValueTypes,
    steps: &[String],
    all: &mut Vec<Place>,
) {
    let mut descend = |key: &str, types: &ValueTypes| {
        let steps = [steps, &[key.to_owned()]].concat();
        if let [ValueType::List(items)] = &types.0[..] {
            for first in at.table_array(key, "").unwrap_or_default().iter().take(1) {
                collect(record, first, items, &steps, all);
            }
        } else {
            collect(record, &at.table_or_empty(key), types, &steps, all);
        }
    };
    if let [ValueType::Map(values)] = &of.0[..] {
        at.names().filter(|key| at.peek_table(key).is_some()).for_each(|key| descend(key, values));
    }
    let Some(keys) = keys_of(at, of) else { return };
    keys.iter().for_each(|(name, key)| descend(name, &key.is));
    let (name, _) = TABLES.iter().find(|(_, it)| std::ptr::eq(*it, keys)).unwrap();
    let defaults = record.of(at.path()).into_iter().filter_map(|(key, used)| match used {
        Used::Value(value) | Used::Implied(value, _) if !at.has(&key) => Some((key, value)),
        _ => None,
    });
    let path = at.path().to_owned();
    let steps = steps.to_vec();
    all.push(Place { name, keys, path, steps, defaults: defaults.collect() });
}

/// For each described table, a file without the other sources in which it occurs, and where.
fn samples() -> BTreeMap<&'static str, (Table, Place)> {
    let whole = EVERY_TABLE.parse::<Table>().unwrap();
    let mut samples = BTreeMap::new();
    for place in places() {
        let mut file = whole.clone();
        let source = if place.path.starts_with("sources.") { &place.steps[1] } else { "mirror" };
        file["sources"].as_table_mut().unwrap().retain(|name, _| name == source);
        if table_at(&mut file, &place.steps).is_some() {
            samples.entry(place.name).or_insert((file, place));
        }
    }
    samples
}

fn table_at<'t>(file: &'t mut Table, steps: &[String]) -> Option<&'t mut Table> {
    steps.iter().try_fold(file, |table, step| match table.get_mut(step)? {
        Value::Array(items) => items.first_mut()?.as_table_mut(),
        other => other.as_table_mut(),
    })
}

/// The tables that have exactly one key.
const ONE_KEY_TABLES: [&str; 3] = ["field_value", "key_pattern", "value_pattern"];

/// The findings after `key` is set to `value`, or removed.
fn findings(sample: &(Table, Place), key: &str, value: Option<Value>) -> Vec<ConfigError> {
    let mut file = sample.0.clone();
    let place = &sample.1;
    let table = table_at(&mut file, &place.steps).unwrap();
    if ONE_KEY_TABLES.contains(&place.name) {
        table.clear();
    }
    table.remove(key);
    table.extend(value.map(|value| (key.to_owned(), value)));
    let errors = Config::parse(&file.to_string(), "t.toml", &Echo).err();
    errors.map(|it| it.findings().to_vec()).unwrap_or_default()
}

/// The words of the finding for `key` that expects "one of" them.
fn expected_words(findings: &[ConfigError], key: &str, seen: &str) -> Option<BTreeSet<String>> {
    let finding = findings.iter().find(|it| it.key.ends_with(key) && it.seen.contains(seen))?;
    let words = finding.expected.strip_prefix("one of ")?.split(", ");
    Some(words.map(|word| word.trim_matches('"').to_owned()).collect())
}

#[test]
fn each_table_refuses_the_keys_that_the_schema_does_not_give_it() {
    let samples = samples();
    let schema = schema();
    let definitions = schema["definitions"].as_object().unwrap();
    for (name, table) in definitions.iter().chain([(&ROOT.to_owned(), &schema)]) {
        let sample = samples.get(name.as_str());
        let sample = sample.unwrap_or_else(|| panic!("add a table {name} to every_table.toml"));
        let known = expected_words(&findings(sample, "zzz", Some(1.into())), "zzz", "unknown key");
        let described = table["properties"].as_object().unwrap().keys().cloned().collect();
        assert_eq!(known, Some(described), "the readers' keys, and [{name}] of keys.toml");
    }
    for kind in kinds() {
        assert_eq!(definitions[kind]["properties"]["kind"]["anyOf"][0]["enum"][0], kind);
    }
}

#[test]
fn the_described_types_and_words_are_those_of_the_readers() {
    let mut wrong = Vec::new();
    for (table, sample) in &samples() {
        for (name, key) in sample.1.keys {
            let findings = |value| findings(sample, name, value);
            let mut check = |is_right: bool, what: &str| {
                wrong.extend((!is_right).then(|| format!("[{table}] {name}: {what}")));
            };
            check(key.about.ends_with('.'), "about is not a sentence");
            check(!key.required || !findings(None).is_empty(), "is not required");
            let has = |test: fn(&ValueType) -> bool| {
                key.is.0.iter().any(|it| test(it) || *it == ValueType::Any)
            };
            let others = [
                (Value::from(true), has(|it| *it == ValueType::Boolean)),
                (1.into(), has(|it| matches!(it, ValueType::Integer(..) | ValueType::Number))),
                ("1s".into(), has(|it| matches!(it, ValueType::Text(_)))),
            ];
            for (value, _) in others.into_iter().filter(|(_, is_described)| !is_described) {
                check(!findings(Some(value.clone())).is_empty(), &format!("also takes {value}"));
            }
            for of in &key.is.0 {
                let ValueType::Integer(low, high) = *of else { continue };
                let beyond = [low.checked_sub(1), high.map(|high| high + 1)];
                for number in beyond.into_iter().flatten() {
                    let is_refused = !findings(Some((number as i64).into())).is_empty();
                    check(is_refused, &format!("also takes {number}"));
                }
            }
            // The words of a required key select the table, which has only some of them.
            if !key.is.words().is_empty() && !key.required {
                let known = expected_words(&findings(Some("zzz".into())), name, "is unknown here");
                let described = key.is.words().into_iter().map(str::to_owned).collect();
                check(known.is_none_or(|known| known == described), "has other words");
            }
        }
    }
    assert!(wrong.is_empty(), "keys.toml differs from the readers:\n{}", wrong.join("\n"));
}

#[test]
fn the_described_defaults_are_those_that_the_readers_apply() {
    let mut applied = BTreeSet::new();
    for place in places() {
        for (name, value) in &place.defaults {
            let key = &place.keys[name];
            let at = format!("[{}] {name}", place.name);
            let Some(described) = &key.default else {
                assert!(key.otherwise.is_some(), "{at} has the default {value:?}");
                continue;
            };
            let duration = described.as_str().and_then(|text| value::duration(text).ok());
            let described =
                duration.map_or(described.to_string(), |it| ConfigNode::from(it).json());
            assert_eq!(value.json(), described, "{at}");
            applied.insert(&key.about);
        }
    }
    for (name, key) in TABLES.values().flatten().filter(|(_, key)| key.default.is_some()) {
        assert!(applied.contains(&key.about), "no reader records the default of {name}");
    }
}

#[test]
fn with_its_secrets_put_back_the_output_loads_to_the_same_plan() {
    let starters = starter_names().map(|kind| starter(kind, "/s").unwrap());
    for text in starters.chain([EVERY_TABLE.to_owned()]) {
        let shown = show(&text).toml();
        let path = if text == EVERY_TABLE { "path = \"/hunter2x" } else { "path = \"/events" };
        let id = format!("endpoint_id = \"{}", "0".repeat(32));
        let restored = shown.replace("endpoint_id = \"***", &id);
        let restored = restored.replace("path = \"***", path).replace("***", SECRET);
        let (before, after) = (plan(&text), plan(&restored));
        let equal = before.lines().zip(after.lines()).take_while(|(one, other)| one == other);
        let near = after.lines().skip(equal.count().saturating_sub(15)).take(25);
        assert!(before == after, "differs near:\n{}\n{shown}", near.collect::<Vec<_>>().join("\n"));
    }
}

#[test]
fn defaults_are_filled_in_and_marked() {
    let effective = show(EVERY_TABLE);
    for line in [
        "max_buffered_bytes = \"auto\"  # default",
        "address = \"a.invalid:8090\"",
        "settle = \"10s\"  # default",
        "slot = \"tidegate_columns\"  # default",
        "[sources.logs.routing.circuit_breaker]",
        "connection_string = \"iggy+tcp://iggy:***@c.invalid:8090?tls=true\"",
        "connection = \"user=tidegate password=*** dbname='my shop' host=localhost port=5432 \
         sslmode=disable\"",
        "mapping_url = \"https://***@routes.invalid/map.json?***\"",
    ] {
        assert!(effective.toml().lines().any(|it| it == line), "{line}\n{}", effective.toml());
    }
    let json: serde_json::Value = serde_json::from_str(&effective.json()).unwrap();
    assert_eq!(json, serde_json::to_value(effective.toml().parse::<Table>().unwrap()).unwrap());
}

#[test]
fn buffers_are_automatic_unless_a_size_is_stated() {
    let parse = |keys: &str| {
        let text =
            starter("random", "/s").unwrap().replace("[daemon]", &format!("[daemon]\n{keys}"));
        Config::parse(&text, "t.toml", &Echo).map(|config| config.has_auto_buffers)
    };
    assert!(parse("shards = 64").unwrap() && parse("max_buffered_bytes = \"Auto\"").unwrap());
    assert!(!parse("max_buffered_bytes = \"128MiB\"").unwrap());
    for wrong in ["\"most\"", "true", "\"${env:UNSET}\"", "1"] {
        let errors = parse(&format!("max_buffered_bytes = {wrong}")).unwrap_err();
        assert_eq!(errors.findings().len(), 1, "{errors}");
    }
}

#[test]
fn no_secret_is_shown_however_it_is_given() {
    for secret in [SECRET, "${env:HUNTER2X}", "${file:/secret}"] {
        let effective = show(&EVERY_TABLE.replace(SECRET, secret));
        assert!(!(effective.toml() + &effective.json()).contains(SECRET), "{}", effective.toml());
    }
    let text = EVERY_TABLE
        .replace("map.json", "${file:/secret}")
        .replace("1.50", "\"${file:/secret}\"")
        .replace("\"card\"", "\"${env:PLAIN}\"");
    let shown = show(&text).toml();
    assert!(shown.contains("fields = [\"plain\"]") && !shown.contains(SECRET), "{shown}");
}

#[test]
fn a_key_is_masked_until_it_is_described() {
    let doc = Document::new(EVERY_TABLE, "t.toml", &Echo, true);
    let shown = effective_with(&doc, &Keys::new()).unwrap().1.toml();
    assert!(shown.contains("state_dir = \"***\"") && !shown.contains(SECRET), "{shown}");
    assert!(shown.contains("partitions_count = \"***\""), "{shown}");
}

#[test]
fn keys_with_the_name_of_a_secret_are_described_as_secrets() {
    let words =
        Regex::new("password|secret|token|auth|credential|_key$|connection|url|dsn").unwrap();
    let is_secret =
        |name: &str| words.is_match(name) && !["token_header", "partition_key"].contains(&name);
    for (name, key) in TABLES.values().flatten().filter(|(name, _)| is_secret(name)) {
        let is_shown = |it: &ValueType| {
            matches!(it, ValueType::Text(StringDisplay::Resolved | StringDisplay::AsWritten))
        };
        assert!(!key.is.0.iter().any(is_shown), "{name}");
    }
}

#[test]
fn an_error_shows_no_secret() {
    for (good, bad) in [
        ("\"/hunter2x\"", "\"hunter2x\""),
        ("https://user", "ftp://user"),
        ("localhost:5432", "localhost:port"),
        ("c.invalid:8090", "c.invalid"),
        ("\"a.invalid\"", "\"host=a password=hunter2x\""),
        ("\"127.0.0.1:8102\"", "\"https://h/?key=hunter2x\""),
        ("\"Bearer hunter2x\"", "Bearer hunter2x"),
    ] {
        let text = EVERY_TABLE.replace(good, bad);
        let errors = effective(&Document::new(&text, "t.toml", &Echo, true)).expect_err(bad);
        assert!(!errors.to_string().contains(SECRET), "{errors}");
    }
}

#[test]
fn any_text_reads_back_from_both_formats() {
    let mut rng = fastrand::Rng::with_seed(18);
    let pieces = ["$", "{", "${", "\"", "'", "\\", "\n", "\0", "\u{7f}", "\u{9b}", "é", ".", "a"];
    for _ in 0..500 {
        let text: String = (0..rng.u8(..6)).filter_map(|_| rng.choice(pieces)).collect();
        let (key, value) = (text.clone(), text.as_str().into());
        let table = ConfigNode::Table(vec![NodeEntry { key, value, origin: ValueOrigin::File }]);
        assert!(!table.toml().contains(char::is_control), "{text:?}");
        let json: Table = serde_json::from_str(&table.json()).unwrap();
        assert_eq!(json, table.toml().parse::<Table>().unwrap());
        let written = json[&text].as_str().unwrap();
        let read = crate::config::secret::expand(written, &Echo).unwrap();
        assert_eq!(read.as_deref().unwrap_or(written), text);
    }
}
