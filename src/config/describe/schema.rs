//! Generates the JSON Schema of a configuration file, with which editors complete and check keys.
//! It uses draft-07, which is the version that TOML editors read.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value, json};

use super::keys::{KeyDescription, Keys, ROOT, TABLES, ValueType, ValueTypes};

/// The schema. It checks keys and types, and leaves the rules between keys to the readers.
pub(crate) fn schema() -> Value {
    let mut definitions = Map::new();
    let mut root = table(&TABLES[ROOT], &mut definitions);
    root["$schema"] = "http://json-schema.org/draft-07/schema#".into();
    root["title"] = "Tidegate configuration".into();
    root["definitions"] = definitions.into();
    root
}

/// Adds the tables that it refers to to `definitions`.
fn table(keys: &Keys, definitions: &mut Map<String, Value>) -> Value {
    let required: Vec<_> = keys.iter().filter(|(_, key)| key.required).map(|it| it.0).collect();
    let properties: Map<_, _> =
        keys.iter().map(|(name, key)| (name.clone(), property(key, definitions))).collect();
    json!({
        "type": "object",
        "properties": properties,
        "required": required,
        "additionalProperties": false,
    })
}

fn property(key: &KeyDescription, definitions: &mut Map<String, Value>) -> Value {
    let mut schema = alternatives(&key.is, definitions);
    // Draft-07 ignores the siblings of a reference.
    if schema.get("$ref").is_some() {
        schema = json!({ "type": "object", "allOf": [schema] });
    }
    schema["description"] = description(key).into();
    if let Some(default) = &key.default {
        schema["default"] = default.clone();
    }
    schema
}

/// The text of the manual without its links and backticks, because editors may show it as it is.
fn description(key: &KeyDescription) -> String {
    static LINK: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"\[([^\[\]]*)\]\([^)]*\)").expect("a valid expression"));
    let default = key.otherwise.as_ref().map(|it| format!(" Default: {it}.")).unwrap_or_default();
    (LINK.replace_all(&key.about, "$1").into_owned() + &default).replace('`', "")
}

fn alternatives(types: &ValueTypes, definitions: &mut Map<String, Value>) -> Value {
    let words = types.words();
    let mut all = Vec::new();
    if !words.is_empty() {
        // Editors complete the first form. The second admits other letter cases and references.
        let spellings: Vec<String> = words.iter().map(|word| any_case(word)).collect();
        let pattern = format!(r"^({})$|\$\{{", spellings.join("|"));
        all.push(json!({ "type": "string", "enum": words }));
        all.push(json!({ "type": "string", "pattern": pattern }));
    }
    all.extend(types.0.iter().filter_map(|it| alternative(it, definitions)));
    if all.len() == 1 { all.remove(0) } else { json!({ "anyOf": all }) }
}

/// `None` for a word.
fn alternative(of: &ValueType, definitions: &mut Map<String, Value>) -> Option<Value> {
    Some(match of {
        ValueType::Word(_) => return None,
        ValueType::Text(_) => json!({ "type": "string" }),
        ValueType::Boolean => json!({ "type": "boolean" }),
        ValueType::Integer(low, None) => json!({ "type": "integer", "minimum": low }),
        ValueType::Integer(low, Some(high)) => {
            json!({ "type": "integer", "minimum": low, "maximum": high })
        }
        ValueType::Number => json!({ "type": "number" }),
        ValueType::Any => json!({ "type": ["string", "number", "boolean", "array", "object"] }),
        ValueType::List(items) => {
            json!({ "type": "array", "items": alternatives(items, definitions) })
        }
        ValueType::Map(values) => {
            json!({ "type": "object", "additionalProperties": alternatives(values, definitions) })
        }
        ValueType::Table(name) => {
            if !definitions.contains_key(name) {
                let definition = table(&TABLES[name], definitions);
                definitions.insert(name.clone(), definition);
            }
            json!({ "$ref": format!("#/definitions/{name}") })
        }
    })
}

/// A pattern for `word` in any letter case. JSON Schema has no flag for that.
fn any_case(word: &str) -> String {
    let class = |c: char| match c {
        '*' => r"\*".to_owned(),
        _ if c.is_ascii_alphabetic() => {
            format!("[{}{}]", c.to_ascii_lowercase(), c.to_ascii_uppercase())
        }
        _ => c.to_string(),
    };
    word.chars().map(class).collect()
}
