//! Translates a connector's `[transforms]` table. Tidegate's transforms have the same keys as
//! Iggy's, but Iggy ignores unknown keys and Tidegate refuses them, so the translation removes
//! those.

use super::input::ConnectorInput;
use super::tree::{TreeItem, TreeValue};
use crate::config::describe::keys;
use crate::config::reader::words;

/// The transforms that are not disabled, in the order of the file. Iggy's order is arbitrary.
pub(super) fn read(all: &ConnectorInput<'_>) -> Vec<(String, TreeItem)> {
    let mut enabled = Vec::new();
    for (name, table) in all.rest.entries() {
        if table.get("enabled").and_then(TreeItem::literal::<bool>) == Some(false) {
            continue;
        }
        if name.ends_with("_convert") {
            let seen = format!("the transform {name} is not available");
            let advice = "leave this source to Iggy's runtime, or convert in the consumer";
            all.findings.fail(&table.place, words(seen, "transforms of JSON fields", advice));
            continue;
        }
        // The reader reports an unknown name, and unknown keys of `route`, which Iggy lacks.
        let is_iggys = name != "route" && keys::names("transforms").contains(&name.as_str());
        let mut table = if is_iggys { known(all, name, table.clone()) } else { table.clone() };
        pass_unreadable_payloads(all, name, &mut table);
        enabled.push((name.clone(), table));
    }
    enabled
}

/// A transform that hides fields refuses an unreadable payload by default, whereas Iggy's runtime
/// passes it. A table that uses only Iggy's keys keeps Iggy's behaviour.
fn pass_unreadable_payloads(all: &ConnectorInput<'_>, name: &str, table: &mut TreeItem) {
    let is_removal = matches!(name, "delete_fields" | "filter_fields");
    let own_keys = ["on_unreadable", "paths", "keep_paths"];
    let has_own_key = own_keys.iter().any(|key| table.get(key).is_some());
    if !has_own_key && (is_removal || name == "update_fields") {
        table.set("on_unreadable", "pass");
        if is_removal {
            let seen = "a payload that is not one JSON object passes with all its fields";
            let expected = "on_unreadable = \"refuse\", unless the fields may reach Iggy";
            all.findings.warn(&table.place, words(seen, expected, "set it in this table"));
        }
    }
}

/// `table` with only the keys of `described` in `keys.toml`, and likewise the tables in its lists.
fn known(all: &ConnectorInput<'_>, described: &str, table: TreeItem) -> TreeItem {
    if !matches!(table.value, TreeValue::Table(_)) {
        return table;
    }
    let mut kept = table.place.table();
    let mut input = all.nested(table);
    for &key in keys::names(described) {
        let Some(mut item) = input.take(key) else { continue };
        let of_entries = match (described, key) {
            ("add_fields", "fields") => Some("added_field"),
            ("update_fields", "fields") => Some("updated_field"),
            (_, "patterns") => Some("field_pattern"),
            _ => None,
        };
        if let (TreeValue::List(entries), Some(described)) = (&mut item.value, of_entries) {
            *entries = entries.drain(..).map(|it| known(all, described, it)).collect();
        }
        kept.put(key, item);
    }
    input.finish();
    kept
}
