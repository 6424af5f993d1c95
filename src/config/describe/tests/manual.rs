//! Generates the manual's tables of keys from `keys.toml`, and fails if a page is stale.
//!
//! A table follows a line such as `<!-- keys: iggy -->`, which names tables of `keys.toml`, or
//! single keys as `iggy.on_bad_record`. A table's name stands for the keys that are written in it
//! and that no such line names singly.
#![allow(clippy::disallowed_methods)] // the test reads and writes the pages

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use regex::{Captures, Regex};

use crate::config::describe::keys::{self, OUTLINES, PLACEHOLDER, TABLES};

const PAGES: [&str; 2] = ["docs/reference/config.md", "docs/reference/transforms.md"];
const WRITE: &str = "TIDEGATE_TEST_WRITE_MANUAL";

/// The tables and keys that a line names, if it is a marker.
fn marker(line: &str) -> Option<Vec<&str>> {
    Some(line.strip_prefix("<!-- keys: ")?.strip_suffix(" -->")?.split(' ').collect())
}

fn path(page: &str) -> String {
    format!("{}/{page}", env!("CARGO_MANIFEST_DIR"))
}

/// One page, with the heading above each table and key that its markers name.
struct Page<'p> {
    text: &'p str,
    headings: BTreeMap<&'p str, &'p str>,
}

impl<'p> Page<'p> {
    fn new(text: &'p str) -> Page<'p> {
        let (mut heading, mut headings) = ("", BTreeMap::new());
        for line in text.lines() {
            if line.starts_with("##") {
                heading = line.trim_start_matches(['#', ' ']);
            }
            headings.extend(marker(line).into_iter().flatten().map(|name| (name, heading)));
        }
        Page { text, headings }
    }

    /// The page with a new table after each marker.
    fn generate(&self) -> String {
        let (mut page, mut lines) = (String::new(), self.text.lines().peekable());
        while let Some(line) = lines.next() {
            page.extend([line, "\n"]);
            let Some(names) = marker(line) else { continue };
            while lines.next_if(|line| line.starts_with('|')).is_some() {}
            page.push_str("| key | value | default | meaning |\n|---|---|---|---|\n");
            page.extend(names.into_iter().flat_map(|name| self.rows(name)));
        }
        page
    }

    /// The rows for one name of a marker. Keys that are described in another table share a row.
    fn rows(&self, name: &str) -> Vec<String> {
        if let Some((table, key)) = name.split_once('.') {
            return vec![self.row(table, key)];
        }
        let (mut rows, mut borrowed) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for key in keys::names(name) {
            let (table, text) = OUTLINES[name].lines[key];
            let is_elsewhere = self.headings.contains_key(format!("{name}.{key}").as_str());
            if table != name || text == PLACEHOLDER || is_elsewhere {
                continue;
            }
            match self.link(text.trim_matches('"'), None) {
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
        let line: toml::Value = OUTLINES[table].lines[name].1.parse().unwrap();
        let value = self.value(line["is"].as_str().unwrap());
        format!("| `{name}` | {value} | {default} | {} |\n", key.about.replace('|', r"\|"))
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
    for page in PAGES {
        let text = fs::read_to_string(path(page)).unwrap();
        let generated = Page::new(&text).generate();
        pages.push_str(&generated);
        if generated != text && std::env::var_os(WRITE).is_some() {
            fs::write(path(page), generated).unwrap();
            continue;
        }
        assert!(
            generated == text,
            "{page} differs from src/config/describe/keys.toml. Make the change in keys.toml, then \
             run\n    {WRITE}=1 cargo test --lib describe::tests::manual"
        );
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
