//! A test that returns early counts as passed, so it must give a notice through `skipped`.

use std::collections::BTreeSet;

use super::source::{Source, body_end, is_word};
use super::{assert_none, rust_files};

#[test]
fn a_test_that_returns_early_gives_a_notice() {
    let paths = rust_files(&["tests/e2e", "tests/postgres", "tests/support", "tests/.sdk/tests"]);
    let files: Vec<Source> = paths.iter().map(|path| Source::read(path)).collect();
    assert_none(&silent_returns(&files));
}

#[test]
fn a_return_is_silent_unless_its_condition_can_give_the_notice() {
    let text = "fn server() -> Option<u8> { skipped(\"a\", \"b\"); None }\n\
                fn standby() -> Option<u8> { server() }\n\
                #[test]\nfn one() {\n\
                let Some(a) = standby() else { return };\n\
                let Some(b) = a.control() else { return };\n\
                if b.major() < 15 {\nreturn;\n}\n\
                if b.is_old() {\nreturn skipped(\"c\", \"d\");\n}\n}\n";
    let found = silent_returns(&[Source::new("t.rs", text)]);
    let places: Vec<_> = found.iter().filter_map(|line| line.split(": ").next()).collect();
    assert_eq!(places, ["t.rs:6", "t.rs:8"]);
}

/// Finds the blocks in tests that consist of a bare `return`, and whose condition calls no function
/// that can give a notice.
fn silent_returns(files: &[Source]) -> Vec<String> {
    let announcing = announcing_functions(files);
    let mut wrong = Vec::new();
    for file in files {
        let code = &file.shipped;
        let tests = code.match_indices("#[test]").chain(code.match_indices("#[tokio::test]"));
        for (start, _) in tests {
            let body = &code[start..start + body_end(&code[start..]).unwrap_or(0)];
            for (at, word) in body.match_indices("return") {
                let is_bare = body[at + word.len()..].trim_start().starts_with([';', '}']);
                let Some(before) = body[..at].trim_end().strip_suffix('{') else { continue };
                let statement = before.rfind("let ").max(before.rfind("if ")).unwrap_or(0);
                if is_bare && !calls_any(&before[statement..], &announcing) {
                    let line = file.line(start + at);
                    wrong.push(format!("{}:{line}: write `return skipped(what, why)`", file.path));
                }
            }
        }
    }
    wrong
}

/// The names of `skipped`, and of the functions that reach it and return an `Option` or a `bool`.
fn announcing_functions(files: &[Source]) -> BTreeSet<&str> {
    let mut candidates = Vec::new();
    for code in files.iter().map(|file| &file.shipped) {
        for (at, keyword) in code.match_indices("fn ") {
            let function = &code[at + keyword.len()..];
            let function = &function[..body_end(function).unwrap_or(0)];
            let Some((signature, body)) = function.split_once('{') else { continue };
            if signature.contains("-> Option<") || signature.contains("-> bool") {
                candidates.extend(signature.split(|c| !is_word(c)).next().map(|name| (name, body)));
            }
        }
    }
    let mut names = BTreeSet::from(["skipped"]);
    while let Some((name, _)) =
        candidates.iter().find(|(name, body)| !names.contains(name) && calls_any(body, &names))
    {
        names.insert(*name);
    }
    names
}

fn calls_any(code: &str, names: &BTreeSet<&str>) -> bool {
    let mut called = code.match_indices('(').map(|(at, _)| code[..at].rsplit(|c| !is_word(c)));
    called.any(|mut words| words.next().is_some_and(|name| names.contains(name)))
}
