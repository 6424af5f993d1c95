//! Keeps requirement labels, a letter and a number such as `G6`, out of comments, documents,
//! messages and test names. A reader cannot look them up, so the text must state the fact itself.
//! The invariants I1 to I6 are allowed, because `ARCHITECTURE.md` defines them.

use super::source::is_word;
use super::{assert_none, files, read, rust_files, test_names};

/// The first letters of labels.
const SERIES: &str = "ACGHMOPRST";
/// Standard terms of the same shape.
const TERMS: [&str; 5] = ["P50", "P90", "P95", "P99", "S3"];

#[test]
fn no_text_cites_a_requirement_by_label() {
    let top = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "SECURITY.md", "tuning.md"];
    let mut paths = files(&["docs"]);
    paths.retain(|path| path.extension().is_some_and(|ext| ext == "md"));
    paths.extend(files(&top).into_iter().chain(files(&["Cargo.toml", "scripts"])));
    paths.extend(rust_files(&["src", "tests", "benches", ".fuzz"]));
    let mut wrong = Vec::new();
    for path in paths {
        let is_rust = path.extension().is_some_and(|ext| ext == "rs");
        for (index, line) in read(&path).lines().enumerate() {
            if let Some(label) = if is_rust { label_in_code(line) } else { label_in_prose(line) } {
                let place = format!("{}:{}", path.display(), index + 1);
                wrong.push(format!("{place}: state the fact in place of `{label}`"));
            }
        }
    }
    for name in test_names().iter().filter(|name| ends_with_label(name)) {
        wrong.push(format!("test `{name}`: remove the label from its name"));
    }
    assert_none(&wrong);
}

#[test]
fn labels_are_distinguished_from_code_and_standard_terms() {
    // The examples are assembled here so that this file passes the rule.
    let label = "M14";
    assert_eq!(label_in_code(&format!("let x = 1; // untested ({label}).")), Some(label));
    assert_eq!(label_in_code(&format!("panic!(\"{label}: untested\")")), Some(label));
    assert_eq!(label_in_code("const P0: u32 = 0; // I5, `P0`, P99, MD5, cc -O1, 1/A8, %C3"), None);
    assert_eq!(label_in_prose("2026-01-31T23:59:59Z"), None);
    assert!(ends_with_label("a_gap_is_recorded_h28"));
    assert!(!ends_with_label("a_file_is_read_as_v2"));
}

fn is_label(word: &str) -> bool {
    let number = word.strip_prefix(|c| SERIES.contains(c)).unwrap_or_default();
    matches!(number.len(), 1 | 2)
        && number.bytes().all(|byte| byte.is_ascii_digit())
        && !TERMS.contains(&word)
}

fn ends_with_label(name: &str) -> bool {
    name.rsplit('_').next().is_some_and(|last| is_label(&last.to_uppercase()))
}

/// Finds a label outside backticks. Flags, LSNs and percent escapes count as single words.
fn label_in_prose(text: &str) -> Option<&str> {
    let prose = text.split('`').step_by(2);
    let mut words = prose.flat_map(|part| part.split(|c| !is_word(c) && !"-/%".contains(c)));
    words.find(|word| is_label(word))
}

/// Finds a label in the line's comment, or as the prefix of a message.
fn label_in_code(line: &str) -> Option<&str> {
    let mut prefixes = line.split('"').skip(1).filter_map(|text| Some(text.split_once(": ")?.0));
    prefixes.find(|word| is_label(word)).or_else(|| label_in_prose(line.split_once("//")?.1))
}
