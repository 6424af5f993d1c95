//! Reads the path of a nested JSON field. It is written either with dots, as in `"user.id"`, or as
//! a list of keys, which allows a key to contain a dot.

use toml::Spanned;
use toml::de::DeValue;

use super::read_all;
use crate::config::reader::{Section, short, words};

/// The most keys in a path. The transforms recurse once for each.
pub(in crate::config) const MAX_KEYS: usize = 32;

/// The keys of the path under `key`, outermost first; at least one.
pub(super) fn read(table: &Section<'_>, key: &str) -> Option<Vec<String>> {
    of_value(table, key, table.value(key)?)
}

/// The paths in the list under `key`, which may be absent.
pub(super) fn read_list(table: &Section<'_>, key: &str) -> Option<Vec<Vec<String>>> {
    match table.value(key).map(Spanned::get_ref) {
        None => Some(Vec::new()),
        Some(DeValue::Array(items)) => read_all(items.iter(), |item| of_value(table, key, item)),
        Some(other) => {
            let advice = format!("write {key} = [\"customer.email\"]");
            table.wrong_type(key, other, "an array of paths", &advice);
            None
        }
    }
}

/// Whether the keys of a dotted path look like those of JSONPath or jq.
pub(super) fn is_query(path: &[String]) -> bool {
    path[0] == "$" || path.iter().any(|key| key.contains('[') || key == "*")
}

fn of_value<'t>(
    table: &Section<'t>,
    key: &str,
    value: &Spanned<DeValue<'t>>,
) -> Option<Vec<String>> {
    let refuse = |seen: String| {
        let expected = format!("1 to {MAX_KEYS} object keys, joined by dots or in a list");
        let advice = "write a path such as \"event.type\", or literal keys as in [\"log.level\"]";
        table.fail_at(value.span().start, key, words(seen, expected, advice));
        None
    };
    if let DeValue::Array(items) = value.get_ref() {
        let path = read_all(items.iter(), |item| Some(table.text_of(key, item)?.value))?;
        return match path.len() {
            1..=MAX_KEYS => Some(path),
            count => refuse(format!("a list of {count} keys")),
        };
    }
    let text = table.text_of(key, value)?;
    let path: Vec<String> = text.value.split('.').map(str::to_owned).collect();
    let problem = match path.len() {
        _ if path.iter().any(String::is_empty) => "has an empty key",
        // A path that never matches would delete nothing. In `topic_field` it draws a warning.
        _ if key != "topic_field" && is_query(&path) => "has an index or a wildcard",
        ..=MAX_KEYS => return Some(path),
        _ => "has too many keys",
    };
    refuse(format!("{:?} {problem}", short(&text.shown)))
}
