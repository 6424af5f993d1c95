//! Builds the effective configuration that `tidegate config show` prints: the keys of a valid file,
//! together with the defaults that were applied.
//!
//! To keep secrets out of the output, every value is masked unless `keys.toml` gives its key a type
//! that may be shown. A value that was read as a credential is masked whatever its type.

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::keys::{Keys, ROOT, StringDisplay, TABLES, ValueType, ValueTypes};
use super::node::{ConfigNode, NodeEntry, ValueOrigin};
use super::{RecordedKeys, Used};
use crate::config::reader::{Document, ExpandedText, Section};
use crate::config::secret::{MASK, redacted};
use crate::config::{Config, ConfigErrors, postgres};
use crate::secret::Secret;

/// The types of a key that is not described.
static UNKNOWN: ValueTypes = ValueTypes(Vec::new());

/// Reads the document as the daemon does, and returns the plan with its description.
pub(crate) fn effective(doc: &Document<'_>) -> Result<(Config, ConfigNode), ConfigErrors> {
    effective_with(doc, &TABLES[ROOT])
}

/// `keys` describes the top-level table.
pub(super) fn effective_with(
    doc: &Document<'_>,
    keys: &Keys,
) -> Result<(Config, ConfigNode), ConfigErrors> {
    let config = crate::config::read(doc)?;
    let (root, _) = DeTable::parse_recoverable(doc.text());
    Ok((config, ConfigNode::Table(described(&doc.record, &doc.root(root.get_ref()), keys))))
}

/// The description among `types` that fits the table. Its required words select it, such as `kind`.
pub(super) fn keys_of(section: &Section<'_>, types: &ValueTypes) -> Option<&'static Keys> {
    let fits = |keys: &&Keys| {
        keys.iter().filter(|(_, key)| key.required).all(|(name, key)| {
            let words = key.is.words();
            words.len() < key.is.0.len()
                || section.text(name).is_some_and(|text| words.iter().any(|word| text.is(word)))
        })
    };
    let fitting = types.0.iter().filter_map(|it| match it {
        ValueType::Table(name) => TABLES.get(name).filter(fits),
        _ => None,
    });
    // Both kinds of mirror have the same `kind`, and differ in their keys.
    fitting.min_by_key(|keys| section.names().filter(|name| !keys.contains_key(*name)).count())
}

pub(super) fn table(
    record: &RecordedKeys,
    section: &Section<'_>,
    types: &ValueTypes,
) -> Vec<NodeEntry> {
    if let Some(keys) = keys_of(section, types) {
        return described(record, section, keys);
    }
    let values = if let [ValueType::Map(values)] = &types.0[..] { values } else { &UNKNOWN };
    let entry = |key| entry(key, written(record, section, key, values), ValueOrigin::File);
    names_in_order(section).into_iter().map(entry).collect()
}

/// The keys of the file, then the defaults, then the absent tables that have defaults.
fn described(record: &RecordedKeys, section: &Section<'_>, keys: &Keys) -> Vec<NodeEntry> {
    // The other keys of a disabled transform are not read.
    if section.value("enabled").and_then(|it| it.get_ref().as_bool()) == Some(false) {
        return vec![entry("enabled", false.into(), ValueOrigin::File)];
    }
    let uses = record.of(section.path());
    let used = |key: &str| uses.iter().find(|(name, _)| name == key).map(|(_, used)| used);
    let mut entries = Vec::new();
    for key in names_in_order(section) {
        let types = keys.get(key).map_or(&UNKNOWN, |key| &key.is);
        let value = match used(key) {
            Some(Used::Secret) => MASK.into(),
            Some(Used::Value(value)) if is_public(types) => value.clone(),
            _ => written(record, section, key, types),
        };
        entries.push(entry(key, value, ValueOrigin::File));
    }
    for (key, used) in uses.iter().filter(|(key, _)| !section.has(key)) {
        entries.push(match used {
            Used::Value(value) => entry(key, value.clone(), ValueOrigin::Default),
            Used::Implied(value, note) => entry(key, value.clone(), ValueOrigin::Implied(note)),
            Used::Secret | Used::Nothing => continue,
        });
    }
    for (name, key) in keys.iter().filter(|(name, _)| !section.has(name) && used(name).is_none()) {
        let defaults = table(record, &section.empty_table(name), &key.is);
        if !defaults.is_empty() {
            entries.push(entry(name, ConfigNode::Table(defaults), ValueOrigin::Default));
        }
    }
    entries
}

fn entry(key: &str, value: ConfigNode, origin: ValueOrigin) -> NodeEntry {
    NodeEntry { key: key.to_owned(), value, origin }
}

/// Tables are ordered as the transforms are, by the position of their key.
fn names_in_order<'t>(section: &Section<'t>) -> Vec<&'t str> {
    let mut names: Vec<&str> = section.names().collect();
    names.sort_by_cached_key(|name| match section.peek_table(name) {
        Some(table) => Some(table.at()),
        None => section.value(name).map(|value| value.span().start),
    });
    names
}

fn is_public(types: &ValueTypes) -> bool {
    let is_public_type = |of: &ValueType| match of {
        ValueType::Text(shown) => *shown == StringDisplay::Resolved,
        ValueType::Word(_) | ValueType::Boolean | ValueType::Integer(..) | ValueType::Number => {
            true
        }
        ValueType::List(items) => is_public(items),
        ValueType::Any | ValueType::Map(_) | ValueType::Table(_) => false,
    };
    !types.0.is_empty() && types.0.iter().all(is_public_type)
}

/// The value that the file has under `key`.
fn written(
    record: &RecordedKeys,
    section: &Section<'_>,
    key: &str,
    types: &ValueTypes,
) -> ConfigNode {
    let Some(value) = section.value(key) else { return MASK.into() };
    match value.get_ref() {
        any if types.0 == [ValueType::Any] => verbatim(any),
        DeValue::Table(_) => ConfigNode::Table(table(record, &section.table_or_empty(key), types)),
        DeValue::Array(items) => {
            let types =
                if let [.., ValueType::List(items)] = &types.0[..] { items } else { &UNKNOWN };
            ConfigNode::List(if items.iter().all(|item| item.get_ref().is_table()) {
                let tables = section.table_array(key, "").unwrap_or_default();
                tables.iter().map(|item| ConfigNode::Table(table(record, item, types))).collect()
            } else {
                items.iter().map(|item| scalar(section, key, item, types)).collect()
            })
        }
        _ => scalar(section, key, value, types),
    }
}

fn scalar<'t>(
    section: &Section<'t>,
    key: &str,
    value: &Spanned<DeValue<'t>>,
    of: &ValueTypes,
) -> ConfigNode {
    if !value.get_ref().is_str() {
        return if is_public(of) { verbatim(value.get_ref()) } else { MASK.into() };
    }
    let shown = of.0.iter().find_map(|it| match it {
        ValueType::Text(shown) => Some(*shown),
        ValueType::Word(_) => Some(StringDisplay::Resolved),
        _ => None,
    });
    let (Some(shown), Some(ExpandedText { value: text, shown: raw })) =
        (shown, section.text_of(key, value))
    else {
        return MASK.into();
    };
    let text = Secret::from(text);
    let raw = Secret::from(raw);
    let visible = match shown {
        StringDisplay::AsWritten => return verbatim(value.get_ref()),
        StringDisplay::Resolved => Some(text.expose().to_owned()),
        StringDisplay::Masked => None,
        StringDisplay::IggyConnection => masked_iggy_connection(text.expose()),
        StringDisplay::PostgresConnection => postgres::masked(text.expose()),
        StringDisplay::Url if text == raw => Some(redacted(text.expose())),
        StringDisplay::Url => masked_path(&redacted(text.expose())),
    };
    visible.as_deref().unwrap_or(MASK).into()
}

/// A valid string has `user:password` or a token before its last `@`.
fn masked_iggy_connection(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let (login, server) = rest.rsplit_once('@')?;
    let user = login.find(':').map_or("", |colon| &login[..=colon]);
    Some(format!("{scheme}://{user}{MASK}@{server}"))
}

/// The URL without its path, where a reference may have put a secret.
fn masked_path(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    Some(format!("{scheme}://{}/{MASK}", rest.split(['/', '?', '#']).next()?))
}

/// The value with its references in place. The TOML parser limits the nesting.
pub(in crate::config) fn verbatim(value: &DeValue<'_>) -> ConfigNode {
    match value {
        DeValue::String(text) => ConfigNode::Text(text.to_string()),
        DeValue::Boolean(value) => (*value).into(),
        DeValue::Datetime(date) => date.to_string().into(),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| MASK.into(), |number| ConfigNode::Literal(number.to_string())),
        DeValue::Float(number) => {
            ConfigNode::Literal(number.as_str().trim_start_matches('+').to_owned())
        }
        DeValue::Array(items) => {
            ConfigNode::List(items.iter().map(|it| verbatim(it.get_ref())).collect())
        }
        DeValue::Table(table) => {
            let mut members: Vec<_> = table.iter().collect();
            members.sort_by_key(|(name, _)| name.span().start);
            let entries = members.into_iter().map(|(name, value)| {
                entry(name.get_ref(), verbatim(value.get_ref()), ValueOrigin::File)
            });
            ConfigNode::Table(entries.collect())
        }
    }
}
