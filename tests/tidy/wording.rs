//! Keeps decisions from reading a text that is meant for people, so that any message can be
//! reworded without changing what the program does.
//!
//! The rule goes by names. It finds a search in, or a comparison with a fixed text of, anything
//! called `advice`, `detail`, `why` and so on, and a search in the result of `to_string()`. Text
//! that a server or a protocol defines has other names, such as `message` and `server_text`.
//!
//! A second rule, which also goes by names, keeps Rust's debug output out of messages.

use super::source::{Source, is_word};
use super::{assert_none, sources};

/// The names of variables and fields that hold text for people.
const PROSE: [&str; 10] = [
    "advice",
    "remedy",
    "remedy.text",
    "detail",
    "why",
    "fix",
    "seen",
    "found",
    "wanted",
    "last_error",
];
/// These names also hold collections and numbers, so only a search for a literal counts.
const AMBIGUOUS: [&str; 3] = ["seen", "found", "wanted"];
/// These hold remedies, which are a list and are therefore never split.
const ADVICE: [&str; 4] = ["advice", "remedy", "remedy.text", "fix"];
const SEARCHES: [&str; 9] = [
    "contains",
    "starts_with",
    "ends_with",
    "strip_prefix",
    "strip_suffix",
    "split_once",
    "rsplit_once",
    "find",
    "rfind",
];

/// The files that may read such text, each with the reason why rewording cannot affect it.
const ALLOWED: [(&str, &str); 3] = [
    ("src/cli/check.rs", "it avoids printing the same advice twice"),
    ("src/fuzz/gateway.rs", "it asserts what a message says, as a test does"),
    ("src/statefile/markers.rs", "it reads what released versions have saved"),
];

#[test]
fn no_decision_reads_a_text_for_people() {
    let mut wrong = Vec::new();
    for file in sources().iter().filter(|file| !file.is_test()) {
        if ALLOWED.iter().any(|(path, _)| file.path.ends_with(path)) {
            continue;
        }
        for line in readings_of_prose(file) {
            wrong.push(format!("{}:{line}: decide by a type, not by a message", file.path));
        }
    }
    assert_none(&wrong);
}

#[test]
fn the_rule_finds_searches_and_comparisons_of_messages() {
    let count = |code: &str| readings_of_prose(&Source::new("src/example.rs", code)).len();
    for code in [
        "if detail.contains(MARKER) {}",
        "gap.why.starts_with(PREFIX)",
        "stop\n    .detail\n    .as_str()\n    .ends_with(\"gone\")",
        "error.to_string().contains(\"refused\")",
        "finding.seen.contains(\"lost\")",
        "why.split_once(\"the user lacks \")",
        "advice.split(\"; or\")",
        "remedy.text.contains(\"[sources.\")",
        "if why == UNDER_WAY {}",
        "condition.detail != \"paused\"",
        "template == reason::DIVERGED.advice",
        "condition.advice == other",
        "(known.code, known.advice) == (code, advice)",
    ] {
        assert_eq!(count(code), 1, "{code}");
    }
    for code in [
        "error.message.contains(\"recovery\")",
        "seen.contains(&inode)",
        "if why == Stop::Drain {}",
        "if known.detail != detail {}",
        "if seen == HEADER_LEN {}",
        "// detail.contains(MARKER)",
        "let text = \"detail.contains(MARKER)\";",
        "prefix.starts_with(\"a\")",
    ] {
        assert_eq!(count(code), 0, "{code}");
    }
}

/// The lines on which shipped code searches or compares a text for people.
fn readings_of_prose(file: &Source) -> Vec<usize> {
    let code = &file.shipped;
    let mut lines = Vec::new();
    for name in PROSE.into_iter().chain(["to_string()"]) {
        for (at, _) in code.match_indices(name) {
            let (before, after) = (&code[..at], &code[at + name.len()..]);
            if before.ends_with(is_word) || after.starts_with(is_word) {
                continue;
            }
            let after: String = after.chars().filter(|c| !c.is_whitespace()).take(80).collect();
            let after = after.trim_start_matches(".as_str()");
            if is_searched(name, after) || is_compared(name, before, after) {
                lines.push(file.line(at));
            }
        }
    }
    lines.sort_unstable();
    lines.dedup();
    lines
}

fn is_searched(name: &str, after: &str) -> bool {
    let Some((method, argument)) = after.strip_prefix('.').and_then(|call| call.split_once('('))
    else {
        return false;
    };
    let is_search = SEARCHES.contains(&method) || (method == "split" && ADVICE.contains(&name));
    is_search && (!AMBIGUOUS.contains(&name) || argument.starts_with('"'))
}

/// Advice is never compared. Other text may be compared with its earlier value, to notice a change.
fn is_compared(name: &str, before: &str, after: &str) -> bool {
    let operators = ["==", "!="];
    let after = after.trim_start_matches(')');
    let other = operators.iter().find_map(|operator| after.strip_prefix(operator));
    if name == "advice" {
        let before = before.trim_end_matches(|c| is_word(c) || c == '.' || c == ':').trim_end();
        return other.is_some() || operators.iter().any(|operator| before.ends_with(operator));
    }
    let Some(other) = other else { return false };
    let word: String = other.chars().take_while(|c| is_word(*c)).collect();
    let is_constant = word.len() > 1 && word.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    other.starts_with('"') || (is_constant && !AMBIGUOUS.contains(&name))
}

/// Variables with these names hold an enum, a struct or an option. Their debug output shows the
/// names of Rust types, whereas that of a text, a path or a duration is what an operator expects.
const STRUCTURED: [&str; 14] = [
    "error", "err", "e", "cause", "fault", "failure", "reason", "code", "other", "reply", "result",
    "outcome", "phase", "state",
];

#[test]
fn no_message_shows_debug_output() {
    let mut wrong = Vec::new();
    for file in sources().iter().filter(|file| !file.is_test() && !file.path.contains("/fuzz/")) {
        for line in debug_outputs(file) {
            wrong.push(format!("{}:{line}: put the value into words, not `:?`", file.path));
        }
    }
    assert_none(&wrong);
}

#[test]
fn the_rule_finds_debug_output_except_in_assertions() {
    let count = |code: &str| debug_outputs(&Source::new("src/example.rs", code)).len();
    assert_eq!(count("format!(\"failed: {error:?}\")"), 1);
    assert_eq!(count("tracing::warn!(?cause, \"failed\")"), 1);
    assert_eq!(count("format!(\"{name:?}\")"), 0);
    assert_eq!(count("assert!(\n    is_fine,\n    \"{error:?}\"\n)"), 0);
}

/// The lines on which shipped code formats a structured value with `Debug`. The message of a failed
/// assertion is for developers.
fn debug_outputs(file: &Source) -> Vec<usize> {
    let code: Vec<&str> = file.shipped.lines().collect();
    let is_in_assertion = |index: usize| {
        let earlier = code[..index].iter().rev().take_while(|line| !line.contains(';')).take(3);
        let has_macro = |line: &&str| {
            ["assert", "panic!", "unreachable!"].iter().any(|name| line.contains(name))
        };
        has_macro(&code[index]) || earlier.copied().any(|line| has_macro(&line))
    };
    let shows_debug = |line: &str| {
        let shows = |name| [format!("{{{name}:?}}"), format!("?{name},")];
        line.contains(":#?}") || STRUCTURED.iter().flat_map(shows).any(|form| line.contains(&form))
    };
    let lines = file.text.lines().take(code.len()).enumerate();
    let found = lines.filter(|(index, line)| shows_debug(line) && !is_in_assertion(*index));
    found.map(|(index, _)| index + 1).collect()
}
