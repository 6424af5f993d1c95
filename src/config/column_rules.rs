//! Reads the keys that control a table's columns: which columns are sent, which are copied into
//! user headers of the message, and which one supplies the message id.

use std::fmt;

use super::reader::{ExpandedText, Section, short, words};
use super::rules::RuleSet;
use super::{MAX_IDENTIFIER_BYTES, RoutingPlan, TableName};

const EXCLUDE: &str = "exclude_columns";
const INCLUDE: &str = "include_columns";
const HEADERS: &str = "header_columns";
const ID: &str = "id_column";

/// The entries of `exclude_columns`, and those of `include_columns`.
const MAX_LISTS: usize = 1024;
/// The names in one entry, which is Postgres's limit on the columns of a table.
const MAX_COLUMNS: usize = 1600;
/// So many headers of the greatest length are far below Iggy's 100,000 bytes for a message.
const MAX_HEADERS: usize = 32;
/// The user headers that a row has anyway, and the prefix of those that some rows have.
const BUILT_IN_HEADERS: &[&str] = &["lsn", "xid", "commit_ts", "table", "op"];
const RESERVED_PREFIX: &str = "tidegate_";

/// The default sends every column, in the payload alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ColumnRules {
    pub lists: Vec<ColumnList>,
    pub headers: Vec<String>,
    pub id: Option<String>,
    /// Each key that names a column whose value shows outside the payload, with that column.
    pub used: Vec<(&'static str, String)>,
}

/// One entry of `exclude_columns` or `include_columns`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ColumnList {
    /// The name `*` stands for every table of the schema.
    pub(super) tables: TableName,
    pub is_include: bool,
    pub columns: Vec<String>,
}

/// The lists that apply to one table, added up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ColumnFilter {
    excluded: Option<Vec<String>>,
    included: Option<Vec<String>>,
}

impl ColumnRules {
    /// The source has none of the keys.
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty() && !self.has_labels()
    }

    /// A column becomes a header or the id.
    pub fn has_labels(&self) -> bool {
        !self.headers.is_empty() || self.id.is_some()
    }

    pub fn is_label(&self, column: &str) -> bool {
        self.headers.iter().chain(&self.id).any(|name| name == column)
    }

    /// The filter of a table, given its name and those of the tables that it is a part of.
    pub fn filter(&self, names: &[TableName]) -> ColumnFilter {
        let mut filter = ColumnFilter::default();
        let lists = self.lists.iter().filter(|list| names.iter().any(|name| list.covers(name)));
        lists.for_each(|list| filter.add(list));
        filter
    }
}

impl ColumnList {
    pub fn covers(&self, table: &TableName) -> bool {
        self.tables.schema == table.schema && (self.tables.name == "*" || self.tables == *table)
    }

    /// Whether the entry has the table's own name.
    pub fn is_for(&self, table: &TableName) -> bool {
        self.tables == *table
    }

    fn overlaps(&self, other: &ColumnList) -> bool {
        self.covers(&other.tables) || other.covers(&self.tables)
    }
}

/// The key of the entry in the file.
impl fmt::Display for ColumnList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = if self.is_include { INCLUDE } else { EXCLUDE };
        write!(f, "{key}.{:?}", self.tables.to_string())
    }
}

impl ColumnFilter {
    pub fn add(&mut self, list: &ColumnList) {
        let names = if list.is_include { &mut self.included } else { &mut self.excluded };
        names.get_or_insert_default().extend_from_slice(&list.columns);
    }

    pub fn sends(&self, column: &str) -> bool {
        let has = |names: &Vec<String>| names.iter().any(|name| name == column);
        !self.excluded.as_ref().is_some_and(has) && self.included.as_ref().is_none_or(has)
    }

    /// An entry of `exclude_columns` applies, if only an empty one.
    pub fn has_exclusions(&self) -> bool {
        self.excluded.is_some()
    }

    /// No list applies.
    pub fn is_empty(&self) -> bool {
        self.excluded.is_none() && self.included.is_none()
    }
}

pub(super) fn read(
    section: &Section<'_>,
    routing: Option<&RoutingPlan>,
    rules: Option<&RuleSet>,
) -> ColumnRules {
    let headers = read_headers(section);
    let id = section.text(ID).and_then(|text| column_name(section, ID, text));
    let mut used: Vec<_> = headers.iter().map(|name| (HEADERS, name.clone())).collect();
    used.extend(id.clone().map(|name| (ID, name)));
    // Its own reader reports a value of another type.
    if section.is_text("payload_column") {
        used.extend(section.text("payload_column").map(|text| ("payload_column", text.value)));
    }
    if let Some(routing) = routing {
        let routed = [
            ("routing.stream_column", &routing.stream_column),
            ("routing.topic_column", &routing.topic_column),
            ("routing.partition_key_column", &routing.partition_key_column),
        ];
        used.extend(routed.into_iter().filter_map(|(key, name)| Some((key, name.clone()?))));
    }
    let of_rules = rules.into_iter().flat_map(RuleSet::values).filter_map(|it| it.name.column());
    used.extend(of_rules.map(|name| ("routing.rules", name.to_owned())));
    let mut rules = ColumnRules { lists: Vec::new(), headers, id, used };
    read_lists(section, EXCLUDE, &mut rules);
    read_lists(section, INCLUDE, &mut rules);
    rules
}

/// The key by which a column becomes a header or the id, if there is one.
pub(super) fn label_key(section: &Section<'_>) -> Option<&'static str> {
    let headers = section.value(HEADERS).and_then(|value| value.get_ref().as_array());
    let has_headers = headers.is_some_and(|names| !names.is_empty());
    has_headers.then_some(HEADERS).or(section.has(ID).then_some(ID))
}

fn read_lists(section: &Section<'_>, key: &str, rules: &mut ColumnRules) {
    if let Some(value) = section.value(key).filter(|value| !value.get_ref().is_table()) {
        let example = format!("write {key} = {{ \"public.users\" = [\"name\"] }}");
        return section.wrong_type(key, value.get_ref(), "a table of lists of columns", &example);
    }
    let Some(entries) = section.table(key) else { return };
    if entries.keys() > MAX_LISTS {
        let seen = entries.keys();
        let expected = format!("at most {MAX_LISTS}");
        let advice = "write one entry for a whole schema, as \"schema.*\"";
        return section.fail(key, words(format!("{seen} entries"), expected, advice));
    }
    for name in entries.names() {
        let Some(list) = read_list(&entries, name, key == INCLUDE) else { continue };
        let conflicts = |other: &&ColumnList| match other.is_include == list.is_include {
            true => other.tables == list.tables,
            false => other.overlaps(&list),
        };
        if let Some(other) = rules.lists.iter().find(conflicts) {
            let expected = "each table once, in either exclude_columns or include_columns";
            let seen = format!("a table that {other} covers too");
            entries.fail(name, words(seen, expected, "remove one of the two"));
        }
        let mut used = rules.used.iter().filter(|_| !list.is_include);
        if let Some((by, column)) = used.find(|(_, column)| list.columns.contains(column)) {
            let seen = format!("{column:?} is excluded, and {by} would reveal it");
            let advice = format!("name another column in {by}, or do not exclude this one");
            entries.fail(name, words(seen, "a column that no other key names", advice));
        }
        rules.lists.push(list);
    }
}

fn read_list(entries: &Section<'_>, name: &str, is_include: bool) -> Option<ColumnList> {
    let example = "write \"public.users\" = [\"ssn\"], with the table's name in quotes";
    let tables = TableName::parse(name).and_then(|it| {
        let is_schema = it.name == "*" && name.ends_with(".*");
        let is_pattern = it.schema.contains('*') || it.name.contains('*') && !is_schema;
        if is_pattern { Err("a pattern") } else { Ok(it) }
    });
    let tables = tables.map_err(|problem| {
        let seen = format!("{:?} has {problem}", short(name));
        entries.fail(name, words(seen, "\"schema.table\" or \"schema.*\"", example));
    });
    let columns = column_names(entries, name, example, MAX_COLUMNS)?;
    if is_include && columns.is_empty() {
        entries.fail(name, words("an empty list", "at least one column to send", example));
    }
    Some(ColumnList { tables: tables.ok()?, is_include, columns })
}

fn read_headers(section: &Section<'_>) -> Vec<String> {
    section.record_default(HEADERS, Vec::<&str>::new());
    let example = "write header_columns = [\"trace_id\"]";
    let names = column_names(section, HEADERS, example, MAX_HEADERS).unwrap_or_default();
    for name in &names {
        if BUILT_IN_HEADERS.contains(&name.as_str()) || name.starts_with(RESERVED_PREFIX) {
            let others = BUILT_IN_HEADERS.join(", ");
            let expected = format!("a name other than {others} and {RESERVED_PREFIX}*");
            let seen = format!("{name:?} is the name of a built-in header");
            section.fail(HEADERS, words(seen, expected, "remove it, or rename the column"));
        }
    }
    names
}

/// A list of up to `max` distinct names.
fn column_names(
    section: &Section<'_>,
    key: &str,
    example: &str,
    max: usize,
) -> Option<Vec<String>> {
    let texts = section.texts(key, example)?;
    if texts.len() > max {
        let seen = format!("{} columns", texts.len());
        section.fail(key, words(seen, format!("at most {max}"), "list fewer"));
        return None;
    }
    let mut names: Vec<String> = Vec::new();
    for (at, text) in texts {
        if names.contains(&text.value) {
            let seen = format!("{:?} is listed twice", short(&text.shown));
            section.fail_at(at, key, words(seen, "each column once", "remove one of the two"));
        }
        names.extend(column_name(section, key, text));
    }
    Some(names)
}

/// The value of `text`, which was read from `key`, if it can be a column's name.
pub(super) fn column_name(section: &Section<'_>, key: &str, text: ExpandedText) -> Option<String> {
    if (1..=MAX_IDENTIFIER_BYTES).contains(&text.value.len()) && !text.value.contains('\0') {
        return Some(text.value);
    }
    let seen = format!("{:?} is not a valid column name", short(&text.shown));
    section.fail(key, words(seen, "1 to 63 bytes", "write the column as the table has it"));
    None
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::{Config, SystemSecrets};

    /// The rules of a capture with these keys.
    pub(crate) fn parse(keys: &str) -> Result<Arc<ColumnRules>, String> {
        Ok(config(keys)?.routed[0].delivery.columns.clone())
    }

    fn config(keys: &str) -> Result<Config, String> {
        let text = format!(
            "[daemon]\nstate_dir = \"/s\"\n[clusters.b]\naddress = \"127.0.0.1:1\"\ntoken = \"t\"\n\
             [sources.p]\nkind = \"postgres_cdc\"\nto = \"b\"\nstream = \"s\"\ntopic = \"t\"\n\
             connection = \"host=localhost user=u dbname=d\"\ntables = \"*\"\n{keys}"
        );
        Config::parse(&text, "t.toml", &SystemSecrets).map_err(|errors| errors.to_string())
    }

    #[test]
    fn only_a_header_or_an_id_turns_binary_off() {
        for (keys, is_binary) in [
            ("header_columns = []", true),
            ("exclude_columns.users = ['a']", true),
            ("header_columns = ['a']", false),
            ("header_columns = []\nid_column = 'a'", false),
        ] {
            let config = config(&format!("binary = true\n{keys}")).unwrap();
            assert_eq!(config.routed[0].capture().unwrap().binary, is_binary, "{keys}");
        }
    }

    #[test]
    fn the_lists_of_a_table_and_of_its_schema_add_up() {
        let keys = "exclude_columns = { users = ['a'], 'public.*' = ['b'] }\n\
                    include_columns = { 'sales.orders' = ['a'], 'sales.*' = ['c'] }";
        let rules = parse(keys).unwrap();
        for (table, expected) in [
            ("users", "cd"),
            ("other", "acd"),
            ("sales.orders", "ac"),
            ("sales.other", "c"),
            ("hr.users", "abcd"),
        ] {
            let filter = rules.filter(&[TableName::parse(table).unwrap()]);
            let sent = ["a", "b", "c", "d"].into_iter().filter(|column| filter.sends(column));
            assert_eq!(sent.collect::<String>(), expected, "{table}");
        }
        assert!(parse("").unwrap().is_empty());
    }

    #[test]
    fn bad_keys_are_refused() {
        let many: Vec<String> = (0..=MAX_HEADERS).map(|n| format!("c{n}")).collect();
        let excluded = |keys: &str| format!("exclude_columns.users = ['a']\n{keys}");
        let cases: [(&str, &str); 18] = [
            ("exclude_columns = ['a']", "write exclude_columns = { \"public.users\" = ["),
            ("exclude_columns.public.users = ['a']", "name in quotes"),
            ("exclude_columns.'*' = ['a']", "a pattern"),
            ("exclude_columns.'public.u*' = ['a']", "a pattern"),
            ("exclude_columns.users = ['']", "not a valid column name"),
            ("exclude_columns.users = ['a', 'a']", "listed twice"),
            ("include_columns.users = []", "an empty list"),
            ("header_columns = ['op']", "built-in header"),
            ("header_columns = ['tidegate_moved']", "built-in header"),
            (&format!("header_columns = {many:?}"), "33 columns"),
            ("id_column = ''", "not a valid column name"),
            (&excluded("exclude_columns.'public.users' = ['b']"), "covers too"),
            (&excluded("include_columns.users = ['b']"), "covers too"),
            (&excluded("include_columns.'public.*' = ['b']"), "covers too"),
            (&excluded("id_column = 'a'"), "id_column would reveal"),
            (&excluded("header_columns = ['a']"), "header_columns would reveal"),
            (&excluded("payload_column = 'a'\npayload_format = 'text'"), "payload_column would"),
            (&excluded("routing.partition_key_column = 'a'"), "partition_key_column would"),
        ];
        for (keys, said) in cases {
            let error = parse(keys).unwrap_err();
            assert!(error.contains(said), "{keys}: {error}");
        }
    }
}
