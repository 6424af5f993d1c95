//! Helps to word configuration errors. An error says what was seen, what was expected and what to
//! do. The helpers quote a value without exposing credentials, and suggest the nearest valid word
//! for a misspelling.

use super::error::FindingText;
use super::secret;

/// Builds the text of a finding.
pub(crate) fn words(
    seen: impl Into<String>,
    expected: impl Into<String>,
    advice: impl Into<String>,
) -> FindingText {
    FindingText { seen: seen.into(), expected: expected.into(), advice: advice.into() }
}

/// `"a", "b", "c"`.
pub(crate) fn list(names: &[&str]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    quoted.join(", ")
}

/// The path of `key` in the table with the path `table`, which is empty for the root.
pub(super) fn dotted(table: &str, key: &str) -> String {
    let bare =
        !key.is_empty() && key.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-');
    let key = if bare { key.to_owned() } else { format!("{key:?}") };
    if table.is_empty() { key } else { format!("{table}.{key}") }
}

/// The candidate of which `word` is most likely a misspelling.
pub(crate) fn nearest<'c>(word: &str, candidates: &[&'c str]) -> Option<&'c str> {
    let plain = |text: &str| text.to_lowercase().replace(['-', ' '], "_");
    let word = plain(word);
    candidates
        .iter()
        .map(|candidate| (strsim::damerau_levenshtein(&word, &plain(candidate)), *candidate))
        .filter(|(distance, candidate)| *distance <= candidate.chars().count() / 3 + 1)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Text for a finding, without the credentials of a URL, and cut where it is too long to help.
pub(crate) fn short(text: &str) -> String {
    const LONGEST: usize = 64;
    let text = secret::redacted(text);
    if text.chars().count() <= LONGEST {
        return text;
    }
    text.chars().take(LONGEST).chain("…".chars()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggestions_stay_close() {
        let known = ["retry_interval", "max_retry_interval", "reset_grace", "to"];
        assert_eq!(nearest("retry_intervall", &known), Some("retry_interval"));
        assert_eq!(nearest("Retry-Interval", &known), Some("retry_interval"));
        assert_eq!(nearest("ot", &known), Some("to"));
        assert_eq!(nearest("frobnicate", &known), None);
    }
}
