//! Builds the effective configuration that `tidegate config show` prints: the keys of a valid file,
//! together with the defaults that were applied.
//!
//! To keep secrets out of the output, every value is masked unless `keys.toml` gives its key a type
//! that may be shown. A value that was read as a credential is masked whatever its type.

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::keys::{Keys, ROOT, Shown, TABLES, Type, Types};
use super::node::{Entry, Node, Origin};
use super::{Record, Used};
use crate::config::reader::{Document, Section, Text};
use crate::config::secret::{MASK, redacted};
use crate::config::{Config, ConfigErrors, postgres};
use crate::secret::Secret;

/// The types of a key that is not described.
static UNKNOWN: Types = Types(Vec::new());

/// Reads the document as the daemon does, and returns the plan with its description.
pub(crate) fn effective(doc: &Document<'_>) -> Result<(Config, Node), ConfigErrors> {
    effective_with(doc, &TABLES[ROOT])
}

/// `keys` describes the top-level table.
pub(super) fn effective_with(
    doc: &Document<'_>,
    keys: &Keys,
) -> Result<(Config, Node), ConfigErrors> {
    let config = crate::config::read(doc)?;
    let (root, _) = DeTable::parse_recoverable(doc.text());
    Ok((config, Node::Table(described(&doc.record, &doc.root(root.get_ref()), keys))))
}

/// The description among `types` that fits the table. Its required words select it, such as `kind`.
pub(super) fn keys_of(section: &Section<'_>, types: &Types) -> Option<&'static Keys> {
    let fits = |keys: &&Keys| {
        keys.iter().filter(|(_, key)| key.required).all(|(name, key)| {
            let words = key.is.words();
            words.len() < key.is.0.len()
                || section.text(name).is_some_and(|text| words.iter().any(|word| text.is(word)))
        })
    };
    let fitting = types.0.iter().filter_map(|it| match it {
        Type::Table(name) => TABLES.get(name).filter(fits),
        _ => None,
    });
    // Both kinds of mirror have the same `kind`, and differ in their keys.
    fitting.min_by_key(|keys| section.names().filter(|name| !keys.contains_key(*name)).count())
}

pub(super) fn table(record: &Record, section: &Section<'_>, types: &Types) -> Vec<Entry> {
    if let Some(keys) = keys_of(section, types) {
        return described(record, section, keys);
    }
    let values = if let [Type::Map(values)] = &types.0[..] { values } else { &UNKNOWN };
    let entry = |key| entry(key, written(record, section, key, values), Origin::File);
    names_in_order(section).into_iter().map(entry).collect()
}

/// The keys of the file, then the defaults, then the absent tables that have defaults.
fn described(record: &Record, section: &Section<'_>, keys: &Keys) -> Vec<Entry> {
    // The other keys of a disabled transform are not read.
    if section.value("enabled").and_then(|it| it.get_ref().as_bool()) == Some(false) {
        return vec![entry("enabled", false.into(), Origin::File)];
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
        entries.push(entry(key, value, Origin::File));
    }
    for (key, used) in uses.iter().filter(|(key, _)| !section.has(key)) {
        entries.push(match used {
            Used::Value(value) => entry(key, value.clone(), Origin::Default),
            Used::Implied(value, note) => entry(key, value.clone(), Origin::Implied(note)),
            Used::Secret | Used::Nothing => continue,
        });
    }
    for (name, key) in keys.iter().filter(|(name, _)| !section.has(name) && used(name).is_none()) {
        let defaults = table(record, &section.empty_table(name), &key.is);
        if !defaults.is_empty() {
            entries.push(entry(name, Node::Table(defaults), Origin::Default));
        }
    }
    entries
}

fn entry(key: &str, value: Node, origin: Origin) -> Entry {
    Entry { key: key.to_owned(), value, origin }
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

fn is_public(types: &Types) -> bool {
    let is_public_type = |of: &Type| match of {
        Type::Text(shown) => *shown == Shown::Resolved,
        Type::Word(_) | Type::Boolean | Type::Integer(..) | Type::Number => true,
        Type::List(items) => is_public(items),
        Type::Any | Type::Map(_) | Type::Table(_) => false,
    };
    !types.0.is_empty() && types.0.iter().all(is_public_type)
}

/// The value that the file has under `key`.
fn written(record: &Record, section: &Section<'_>, key: &str, types: &Types) -> Node {
    let Some(value) = section.value(key) else { return MASK.into() };
    match value.get_ref() {
        any if types.0 == [Type::Any] => verbatim(any),
        DeValue::Table(_) => Node::Table(table(record, &section.table_or_empty(key), types)),
        DeValue::Array(items) => {
            let types = if let [.., Type::List(items)] = &types.0[..] { items } else { &UNKNOWN };
            Node::List(if items.iter().all(|item| item.get_ref().is_table()) {
                let tables = section.table_array(key, "").unwrap_or_default();
                tables.iter().map(|item| Node::Table(table(record, item, types))).collect()
            } else {
                items.iter().map(|item| scalar(section, key, item, types)).collect()
            })
        }
        _ => scalar(section, key, value, types),
    }
}

fn scalar<'t>(section: &Section<'t>, key: &str, value: &Spanned<DeValue<'t>>, of: &Types) -> Node {
    if !value.get_ref().is_str() {
        return if is_public(of) { verbatim(value.get_ref()) } else { MASK.into() };
    }
    let shown = of.0.iter().find_map(|it| match it {
        Type::Text(shown) => Some(*shown),
        Type::Word(_) => Some(Shown::Resolved),
        _ => None,
    });
    let (Some(shown), Some(Text { value: text, shown: raw })) =
        (shown, section.text_of(key, value))
    else {
        return MASK.into();
    };
    let (text, raw) = (Secret::from(text), Secret::from(raw));
    let visible = match shown {
        Shown::AsWritten => return verbatim(value.get_ref()),
        Shown::Resolved => Some(text.expose().to_owned()),
        Shown::Masked => None,
        Shown::IggyConnection => masked_iggy_connection(text.expose()),
        Shown::PostgresConnection => postgres::masked(text.expose()),
        Shown::Url if text == raw => Some(redacted(text.expose())),
        Shown::Url => masked_path(&redacted(text.expose())),
    };
    visible.as_deref().unwrap_or(MASK).into()
}

/// A valid string has one `@`, with `user:password` or a token before it.
fn masked_iggy_connection(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let (login, server) = rest.split_once('@')?;
    let user = login.find(':').map_or("", |colon| &login[..=colon]);
    Some(format!("{scheme}://{user}{MASK}@{server}"))
}

/// The URL without its path, where a reference may have put a secret.
fn masked_path(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    Some(format!("{scheme}://{}/{MASK}", rest.split(['/', '?', '#']).next()?))
}

/// The value with its references in place. The TOML parser limits the nesting.
pub(super) fn verbatim(value: &DeValue<'_>) -> Node {
    match value {
        DeValue::String(text) => Node::Text(text.to_string()),
        DeValue::Boolean(value) => (*value).into(),
        DeValue::Datetime(date) => date.to_string().into(),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map_or_else(|_| MASK.into(), |number| Node::Literal(number.to_string())),
        DeValue::Float(number) => Node::Literal(number.as_str().trim_start_matches('+').to_owned()),
        DeValue::Array(items) => {
            Node::List(items.iter().map(|it| verbatim(it.get_ref())).collect())
        }
        DeValue::Table(table) => {
            let mut members: Vec<_> = table.iter().collect();
            members.sort_by_key(|(name, _)| name.span().start);
            let entries = members.into_iter().map(|(name, value)| {
                entry(name.get_ref(), verbatim(value.get_ref()), Origin::File)
            });
            Node::Table(entries.collect())
        }
    }
}
