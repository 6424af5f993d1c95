//! `[transforms]` of a connector. Ours have Iggy's keys, but refuse the keys that Iggy ignores.

use super::input::Input;
use super::tree::{Item, Value};
use crate::config::reader::words;
use crate::config::transforms::TRANSFORMS;

/// The transforms that are not disabled, in the order of the file. Iggy's order is arbitrary.
pub(super) fn read(all: &Input<'_>) -> Vec<(String, Item)> {
    let mut enabled = Vec::new();
    for (name, table) in all.rest.entries() {
        if table.get("enabled").and_then(Item::literal::<bool>) == Some(false) {
            continue;
        }
        if name.ends_with("_convert") {
            let seen = format!("the transform {name} is not available");
            let advice = "leave this source to Iggy's runtime, or convert in the consumer";
            all.findings.fail(&table.place, words(seen, "transforms of JSON fields", advice));
            continue;
        }
        // The reader reports an unknown name, and unknown keys of `route`, which Iggy lacks.
        let table = match TRANSFORMS.iter().find(|it| it.0 == name.as_str() && it.0 != "route") {
            Some((_, keys, _)) => known(all, name, table.clone(), keys),
            None => table.clone(),
        };
        enabled.push((name.clone(), table));
    }
    enabled
}

/// `table` with only these keys, and likewise the tables in its lists.
fn known(all: &Input<'_>, transform: &str, table: Item, keys: &[&'static str]) -> Item {
    if !matches!(table.value, Value::Table(_)) {
        return table;
    }
    let mut kept = table.place.table();
    let mut input = all.nested(table);
    for &key in keys {
        let Some(mut item) = input.take(key) else { continue };
        let entry_keys: &[&str] = match (transform, key) {
            ("add_fields", "fields") => &["key", "value"],
            ("update_fields", "fields") => &["key", "value", "condition"],
            (_, "patterns") => &["key_pattern", "value_pattern"],
            _ => &[],
        };
        if let Value::List(entries) = &mut item.value
            && !entry_keys.is_empty()
        {
            *entries = entries.drain(..).map(|it| known(all, "", it, entry_keys)).collect();
        }
        kept.put(key, item);
    }
    input.finish();
    kept
}
