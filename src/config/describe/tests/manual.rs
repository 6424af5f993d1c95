//! Generates the manual's tables of configuration keys from `keys.toml`.
//!
//! Each generated table follows a marker such as `<!-- keys: iggy -->`. A marker names tables of
//! `keys.toml`, or single keys such as `iggy.on_bad_record`. A table's name stands for all keys
//! that are written in that table, except those that some marker names individually.

use std::collections::{BTreeMap, BTreeSet};

use regex::{Captures, Regex};

use crate::config::describe::keys::{self, OUTLINES, TABLES};
use crate::manual;

const PAGES: [&str; 3] = ["config.md", "routing.md", "transforms.md"];

/// One page, with the heading above each table and key that its markers name.
struct Page<'p> {
    headings: BTreeMap<&'p str, &'p str>,
}

impl<'p> Page<'p> {
    fn new(text: &'p str) -> Page<'p> {
        let mut heading = "";
        let mut headings = BTreeMap::new();
        for line in text.lines() {
            if line.starts_with("##") {
                heading = line.trim_start_matches(['#', ' ']);
            }
            headings.extend(manual::marker(line, "keys").into_iter().map(|name| (name, heading)));
        }
        Page { headings }
    }

    /// The rows for one name of a marker. Keys that are described in another table share a row.
    fn rows(&self, name: &str) -> Vec<String> {
        if let Some((table, key)) = name.split_once('.') {
            return vec![self.row(table, key)];
        }
        let mut rows = Vec::new();
        let mut borrowed = BTreeMap::<_, Vec<_>>::new();
        for key in keys::names(name) {
            let (table, value) = OUTLINES[name].entries[key];
            let is_elsewhere = self.headings.contains_key(format!("{name}.{key}").as_str());
            if table != name || keys::is_placeholder(value) || is_elsewhere {
                continue;
            }
            match value.as_str().and_then(|lender| self.link(lender, None)) {
                Some(link) => borrowed.entry(link).or_default().push(format!("`{key}`")),
                None => rows.push(self.row(name, key)),
            }
        }
        let shared = |(link, keys): (String, Vec<String>)| {
            format!("| {} | | | As under {link}. |\n", keys.join(", "))
        };
        rows.extend(borrowed.into_iter().map(shared));
        rows
    }

    fn row(&self, table: &str, name: &str) -> String {
        let key = &TABLES[table][name];
        let default = match (&key.default, &key.otherwise) {
            _ if key.required => "required".to_owned(),
            (Some(value), _) => format!("`{}`", value.to_string().replace(',', ", ")),
            (None, otherwise) => otherwise.as_deref().unwrap_or("none").to_owned(),
        };
        let (_, written) = OUTLINES[table].entries[name];
        let value = self.value(written["is"].as_str().unwrap());
        manual::row(&[&format!("`{name}`"), &value, &default, &key.about])
    }

    /// A type of `keys.toml` in words.
    fn value(&self, is: &str) -> String {
        let token = Regex::new(r"'([^']*)'|@(\w+)|(\d+)\.\.(\d*)|\w+| \| |.").unwrap();
        let words = token.replace_all(is, |found: &Captures<'_>| match &found[0] {
            "public" | "verbatim" | "iggy_connection" | "postgres_connection" => "string".into(),
            "url" => "URL".into(),
            " | " => ", ".into(),
            "[" => "list of ".into(),
            "{" => "table of ".into(),
            "]" | "}" => String::new(),
            word if word.starts_with('\'') => format!("`\"{}\"`", &found[1]),
            table if table.starts_with('@') => self
                .link(&found[2], Some("table"))
                .unwrap_or_else(|| format!("`{{ {} }}`", keys::names(&found[2]).join(", "))),
            range if range.ends_with("..") => format!("{} or more", &found[3]),
            range => range.replace("..", " to "),
        });
        let mut words: Vec<&str> = words.split(", ").collect();
        words.dedup();
        words.join(", ").replace("of string", "of strings").replace("of [table]", "of [tables]")
    }

    /// A link to the heading of a table, if this page has the table.
    fn link(&self, table: &str, text: Option<&str>) -> Option<String> {
        let heading = self.headings.get(table)?;
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        let anchor = kept.collect::<String>().to_lowercase().replace(' ', "-");
        Some(format!("[{}](#{anchor})", text.unwrap_or(heading)))
    }
}

#[test]
fn the_manual_has_the_keys_of_keys_toml() {
    let mut pages = String::new();
    for name in PAGES {
        let text = manual::read(name);
        let page = Page::new(&text);
        manual::check(name, "keys", &["key", "value", "default", "meaning"], |it| page.rows(it));
        pages.push_str(&manual::read(name));
    }
    assert_complete(&pages);
}

/// Small tables and the field transforms have no marker, and the text explains their keys.
fn assert_complete(text: &str) {
    let markers = Page::new(text).headings;
    for kind in crate::config::describe::kinds() {
        assert!(markers.contains_key(kind), "add <!-- keys: {kind} --> to {}", PAGES[0]);
    }
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
    let code = text.split('`').skip(1).step_by(2);
    let named: BTreeSet<&str> = code.flat_map(|it| it.split(is_separator)).collect();
    for (table, keys) in TABLES.iter().filter(|(table, _)| !markers.contains_key(table.as_str())) {
        let missing = keys.keys().find(|key| !named.contains(key.as_str()));
        assert_eq!(missing, None, "add <!-- keys: {table} --> to {}", PAGES[0]);
    }
}
