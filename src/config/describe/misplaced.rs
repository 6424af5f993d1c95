//! Finds the table in which a misplaced key belongs.
//!
//! A line that is appended to a TOML file lands in whichever table comes last, so a correct key
//! often stands in the wrong table. Advice to remove it would drop a setting that the user wants,
//! such as `exactly_once`. This file follows the tables of `keys.toml` through the user's file, and
//! names the nearest tables that accept the key.

use toml::de::{DeTable, DeValue};

use super::keys::{self, Keys, ROOT, TABLES, ValueType, ValueTypes};
use crate::config::wording::{dotted, nearest};

/// The most tables that one piece of advice names.
const MAX_NAMED_TABLES: usize = 3;
/// The most sources, clusters or other named tables that are searched.
const MAX_SEARCHED_NAMES: usize = 8;
/// The tables of `keys.toml` that share `kind = "iggy"`.
const MIRROR: &str = "iggy";
const ROUTED_MIRROR: &str = "iggy_routed";

/// The tables that a file has or could have, as seen from one table with unknown keys.
pub(in crate::config) struct TableMap {
    /// The dotted path of the table with the unknown keys, without the indexes of arrays.
    origin: String,
    tables: Vec<MappedTable>,
}

struct MappedTable {
    /// Its name in `keys.toml`.
    name: &'static str,
    keys: &'static Keys,
    place: TablePlace,
    is_in_file: bool,
}

#[derive(Clone, Default)]
struct TablePlace {
    path: String,
    is_array: bool,
    /// The number of keys that lead here. The name of a source or a cluster does not count.
    depth: i32,
    /// The depth of the innermost table that contains both this one and the origin.
    shared_depth: i32,
    /// Set if the table could exist only with another `kind` or `scheme` than the file has.
    needs: Option<TableVariant>,
}

/// One of several tables that can stand at the same path, such as the kinds of source.
#[derive(Clone)]
struct TableVariant {
    /// The key that selects it.
    key: &'static str,
    /// The values of that key, as the advice shows them.
    values: String,
}

impl TableMap {
    /// `origin` is the dotted path of a table of `file`.
    pub fn new(file: &DeTable<'_>, origin: &str) -> TableMap {
        let mut map = TableMap { origin: without_indexes(origin), tables: Vec::new() };
        map.add_table(ROOT, Some(file), &TablePlace::default());
        map
    }

    /// What to do with a key that the origin refuses, if another table accepts it. `unused` has
    /// the origin's own keys that the file does not set, because the key may also be a typo.
    pub fn advice(&self, key: &str, unused: &[&str]) -> Option<String> {
        let is_mirror = |table: &MappedTable| {
            table.name == MIRROR && table.place.needs.is_none() && self.is_within(&table.place.path)
        };
        if key == "exactly_once" && self.tables.iter().any(is_mirror) {
            return Some(
                "remove the key: a mirror already copies exactly once, unless it has partitions = \
                 \"balanced\""
                    .to_owned(),
            );
        }
        let mut homes = Vec::from_iter(self.tables.iter().filter(|it| it.keys.contains_key(key)));
        homes.sort_by_key(|table| table.rank());
        let (usable, foreign): (Vec<&MappedTable>, Vec<&MappedTable>) =
            homes.into_iter().partition(|table| table.place.needs.is_none());
        let is_origin = |table: &&MappedTable| table.place.path == self.origin;
        if usable.iter().any(is_origin) {
            return None;
        }
        // A table that accepts the key is a better guess than any but the slightest typo.
        let typo = nearest(key, unused)
            .filter(|near| usable.is_empty() || strsim::damerau_levenshtein(key, near) <= 1);
        let advice = match move_advice(&usable) {
            // With another kind, the key would be right where it is, and mean something else.
            Some(advice) if foreign.iter().any(is_origin) => {
                format!("{advice} if it is meant for that table, or else remove it")
            }
            Some(advice) => advice,
            None => foreign_advice(&foreign)?,
        };
        Some(match typo {
            Some(near) => format!("did you mean {near:?}? Otherwise {advice}"),
            None => advice,
        })
    }

    /// Whether the origin is the table at `path`, or lies inside it.
    fn is_within(&self, path: &str) -> bool {
        self.origin.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    }

    fn add_table(&mut self, name: &'static str, written: Option<&DeTable<'_>>, place: &TablePlace) {
        let keys: &'static Keys = &TABLES[name];
        let is_in_file = written.is_some();
        self.tables.push(MappedTable { name, keys, place: place.clone(), is_in_file });
        for (key, description) in keys.iter().filter(|(_, key)| has_table(&key.is)) {
            let path = dotted(&place.path, key);
            let depth = place.depth + 1;
            let shared_depth = if self.is_within(&path) { depth } else { place.shared_depth };
            let needs = place.needs.clone();
            let inner = TablePlace { path, is_array: false, depth, shared_depth, needs };
            self.add_value(&description.is, subtable(written, key), &inner);
        }
    }

    fn add_value(
        &mut self,
        types: &'static ValueTypes,
        written: Option<&DeTable<'_>>,
        place: &TablePlace,
    ) {
        let is_selected =
            |of: &ValueType| matches!(of, ValueType::Table(name) if selects(written, name));
        let has_selection = types.0.iter().any(is_selected);
        for of in &types.0 {
            match of {
                ValueType::Table(name) => {
                    let mut place = place.clone();
                    if has_selection && !is_selected(of) {
                        place.needs = place.needs.or_else(|| variant_of(name));
                    }
                    self.add_table(name, written, &place);
                }
                ValueType::List(items) => {
                    self.add_value(items, written, &TablePlace { is_array: true, ..place.clone() });
                }
                ValueType::Map(values) => {
                    for name in self.searched_names(written, &place.path) {
                        let entry = TablePlace { path: dotted(&place.path, name), ..place.clone() };
                        self.add_value(values, subtable(written, name), &entry);
                    }
                }
                _ => {}
            }
        }
    }

    /// A key inside one source or cluster is never meant for another one.
    fn searched_names<'t>(&self, written: Option<&'t DeTable<'_>>, path: &str) -> Vec<&'t str> {
        let names =
            || written.into_iter().flat_map(|table| table.keys().map(|key| &**key.get_ref()));
        let is_inside = self.is_within(path);
        match names().find(|name| is_inside && self.is_within(&dotted(path, name))) {
            Some(own) => vec![own],
            None if names().next().is_none() => vec!["NAME"],
            None => names().take(MAX_SEARCHED_NAMES).collect(),
        }
    }
}

impl MappedTable {
    /// The tables nearest to the origin come first, and among them those that the file has.
    fn rank(&self) -> (i32, bool) {
        (self.place.depth - 2 * self.place.shared_depth, !self.is_in_file)
    }

    fn header(&self) -> String {
        match &self.place {
            place if place.path.is_empty() => "the top level of the file".to_owned(),
            place if place.is_array => format!("[[{}]]", place.path),
            place => format!("[{}]", place.path),
        }
    }
}

/// `homes` is sorted by rank.
fn move_advice(homes: &[&MappedTable]) -> Option<String> {
    let best = homes.first()?.rank();
    let best = homes.iter().take_while(|table| table.rank() == best);
    let mut headers = Vec::from_iter(best.map(|table| table.header()));
    headers.dedup();
    headers.truncate(MAX_NAMED_TABLES);
    Some(format!("move the key to {}", headers.join(" or ")))
}

/// The advice for a key that only other kinds of source, or other schemes, have.
fn foreign_advice(homes: &[&MappedTable]) -> Option<String> {
    let best = homes.first()?;
    let key = best.place.needs.as_ref()?.key;
    let same = homes.iter().filter(|table| table.place.path == best.place.path);
    let variants = same.filter_map(|table| table.place.needs.as_ref());
    let mut values = Vec::from_iter(variants.map(|variant| variant.values.as_str()));
    values.dedup();
    let header = best.header();
    let values = values.join(" or ");
    Some(format!("remove the key; it belongs in {header}, but only if {key} is {values}"))
}

/// The key whose value selects this table among its alternatives, and the values that do.
fn selector(table: &str) -> Option<(&'static str, Vec<&'static str>)> {
    let keys: &'static Keys = &TABLES[table];
    let mut required = keys.iter().filter(|(_, key)| key.required);
    let (name, key) = required.find(|(_, key)| key.is.words().len() == key.is.0.len())?;
    Some((name.as_str(), key.is.words()))
}

fn variant_of(table: &str) -> Option<TableVariant> {
    let (key, words) = selector(table)?;
    let values = Vec::from_iter(words.iter().map(|word| format!("{word:?}"))).join(" or ");
    let values = match table {
        MIRROR => format!("{values} (without routing and transforms)"),
        ROUTED_MIRROR => format!("{values} (with routing or transforms)"),
        _ => values,
    };
    Some(TableVariant { key, values })
}

/// Whether the table that the file has is the alternative called `table`.
fn selects(written: Option<&DeTable<'_>>, table: &str) -> bool {
    let (Some(written), Some((key, words))) = (written, selector(table)) else { return false };
    let value = written.get(key).and_then(|value| value.get_ref().as_str()).unwrap_or_default();
    let is_routed = keys::unavailable(MIRROR).iter().any(|key| written.contains_key(*key));
    words.iter().any(|word| word.eq_ignore_ascii_case(value))
        && table != if is_routed { MIRROR } else { ROUTED_MIRROR }
}

fn has_table(types: &ValueTypes) -> bool {
    types.0.iter().any(|of| match of {
        ValueType::Table(_) => true,
        ValueType::List(inner) | ValueType::Map(inner) => has_table(inner),
        _ => false,
    })
}

/// The table under `key`, or the first one of an array.
fn subtable<'t, 'd>(parent: Option<&'t DeTable<'d>>, key: &str) -> Option<&'t DeTable<'d>> {
    match parent?.get(key)?.get_ref() {
        DeValue::Array(items) => items.first()?.get_ref().as_table(),
        value => value.as_table(),
    }
}

/// Turns `sources.a.tests[2].expect` into `sources.a.tests.expect`.
fn without_indexes(path: &str) -> String {
    path.split('[').map(|part| part.split_once(']').map_or(part, |(_, rest)| rest)).collect()
}
