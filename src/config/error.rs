//! Configuration errors, with their location and advice.

use std::collections::HashSet;
use std::fmt;

/// The most findings of one class that are printed as text. JSON has all of them.
pub(crate) const MAX_PRINTED_FINDINGS: usize = 100;

/// A position in the file. Lines and columns start at 1, and columns count characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Line.
    pub line: usize,
    /// Column.
    pub column: usize,
}

impl Position {
    /// The position of the byte at `offset` in `text`, clamped to the end.
    pub fn of(text: &str, offset: usize) -> Position {
        let before = text.get(..offset).unwrap_or(text);
        let start = before.rfind('\n').map_or(0, |at| at + 1);
        Position {
            line: before.matches('\n').count() + 1,
            column: before[start..].chars().count() + 1,
        }
    }
}

/// One finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// File as named by the caller.
    pub file: String,
    /// The position; `None` if the file could not be read.
    pub at: Option<Position>,
    /// Dotted path of the key, empty for the file as a whole.
    pub key: String,
    /// What was seen. Never an expanded secret.
    pub seen: String,
    /// What would have been right.
    pub expected: String,
    /// What to do.
    pub advice: String,
}

impl ConfigError {
    /// The place, and what was seen there.
    fn heading(&self) -> String {
        let at = self.at.map_or_else(String::new, |at| format!(":{}:{}", at.line, at.column));
        let key = if self.key.is_empty() { String::new() } else { format!(": {}", self.key) };
        format!("{}{at}{key}: {}", self.file, self.seen)
    }

    /// The form for a field of status.
    pub(crate) fn in_one_line(&self) -> String {
        format!("{}; expected: {}; fix: {}", self.heading(), self.expected, self.advice)
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.heading())?;
        write!(f, "\n  expected: {}", self.expected)?;
        write!(f, "\n  to do:    {}", self.advice)
    }
}

/// All findings of one file, in the order of the file; at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigErrors {
    findings: Vec<ConfigError>,
    /// The server that holds the configuration has not supplied it.
    pub(crate) is_remote: bool,
}

impl ConfigErrors {
    /// Sorts the findings by file and position, and drops the repeats from a key that several
    /// readers have read.
    pub(crate) fn new(mut findings: Vec<ConfigError>) -> ConfigErrors {
        findings.sort_by(|a, b| (&a.file, a.at).cmp(&(&b.file, b.at)));
        let mut known = HashSet::new();
        findings.retain(|finding| known.insert(finding.to_string()));
        ConfigErrors { findings, is_remote: false }
    }

    pub(crate) fn remote(finding: ConfigError) -> ConfigErrors {
        ConfigErrors { findings: vec![finding], is_remote: true }
    }

    /// The findings.
    pub fn findings(&self) -> &[ConfigError] {
        &self.findings
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, finding) in self.findings.iter().take(MAX_PRINTED_FINDINGS).enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{finding}")?;
        }
        match self.findings.len().saturating_sub(MAX_PRINTED_FINDINGS) {
            0 => Ok(()),
            more => write!(f, "\nand {more} more errors, which `tidegate check --json` lists"),
        }
    }
}

impl std::error::Error for ConfigErrors {}

/// The text of a finding: seen, expected and advice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FindingText {
    pub seen: String,
    pub expected: String,
    pub advice: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_count_characters_not_bytes() {
        let text = "a = 1\nü = \"é\" # x";
        let offset = text.find('#').unwrap();
        assert_eq!(Position::of(text, offset), Position { line: 2, column: 9 });
    }

    #[test]
    fn an_offset_past_the_end_is_the_end() {
        assert_eq!(Position::of("a\nbc", 99), Position { line: 2, column: 3 });
    }
}
