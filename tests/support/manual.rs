//! Generates the reference tables of the manual from the code, and fails if a page is stale.
//!
//! A table follows a marker such as `<!-- keys: iggy -->`, which gives its kind and the names whose
//! rows it has. A link that the page has on the first cell of a row is kept.
#![allow(clippy::disallowed_methods)] // the tests read and write the pages

use std::fs;

const WRITE: &str = "TIDEGATE_TEST_WRITE_MANUAL";

fn path(page: &str) -> String {
    format!("{}/docs/reference/{page}", env!("CARGO_MANIFEST_DIR"))
}

pub(crate) fn read(page: &str) -> String {
    fs::read_to_string(path(page)).unwrap()
}

/// The names of a line, if it is a marker of this kind.
pub(crate) fn marker<'l>(line: &'l str, kind: &str) -> Vec<&'l str> {
    let names = line.strip_prefix(&format!("<!-- {kind}: ")).and_then(|it| it.strip_suffix(" -->"));
    names.unwrap_or_default().split_whitespace().collect()
}

pub(crate) fn row(cells: &[&str]) -> String {
    cells.iter().map(|cell| format!("| {} ", cell.replace('|', r"\|"))).collect::<String>() + "|\n"
}

/// Compares the page's tables of this kind with the `rows` of their names, or rewrites them.
pub(crate) fn check(page: &str, kind: &str, header: &[&str], rows: impl Fn(&str) -> Vec<String>) {
    let text = read(page);
    let mut generated = String::new();
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        generated.extend([line, "\n"]);
        let names = marker(line, kind);
        if names.is_empty() {
            continue;
        }
        let old = Vec::from_iter(std::iter::from_fn(|| lines.next_if(|it| it.starts_with('|'))));
        generated.extend([row(header), "|---".repeat(header.len()) + "|\n"]);
        generated.extend(names.into_iter().flat_map(&rows).map(|row| keep_link(row, &old)));
    }
    assert!(text.contains(&format!("<!-- {kind}: ")), "{page} has no table of {kind}");
    check_page(page, &generated);
}

/// Compares a whole page with what the code generates, or rewrites it.
pub(crate) fn check_page(page: &str, generated: &str) {
    if generated != read(page) {
        assert!(
            std::env::var_os(WRITE).is_some(),
            "docs/reference/{page} differs from the code. Make the change in the \
             code, then run\n    {WRITE}=1 cargo test --lib the_manual_has"
        );
        fs::write(path(page), generated).unwrap();
    }
}

fn keep_link(row: String, old: &[&str]) -> String {
    let Some((name, rest)) = row[2..].split_once(" | ") else { return row };
    let linked = old.iter().find(|it| it.starts_with(&format!("| [{name}](")));
    match linked.and_then(|it| it.split_once(" | ")) {
        Some((link, _)) => format!("{link} | {rest}"),
        None => row,
    }
}
