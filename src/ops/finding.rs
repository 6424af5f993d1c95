//! A problem or note that `tidegate check` reports: what was seen, what was expected, and what the
//! operator can do about it.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::exit::Exit;
use crate::status::template::AdviceTemplate;

/// A problem or note that a command reports to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    /// The category, which decides the exit code.
    pub class: Class,
    /// File, key, cluster or topic, and where it matters line and column.
    pub subject: String,
    /// What was seen.
    pub seen: String,
    /// What would have been right; empty for a note.
    pub expected: String,
    /// What to do; empty when nothing.
    pub advice: AdviceTemplate,
}

/// The category of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// The configuration.
    Config,
    /// State directory or files.
    State,
    /// A cluster that refuses or cannot be reached.
    Peer,
    /// A set-up that would lose, falsify or leak data. It also refuses a reload.
    Risk,
    /// Anything else that is wrong.
    Other,
    /// A doubt that does not change the exit code.
    Warning,
    /// Information that needs no action.
    Note,
}

impl Class {
    /// Whether the finding must be fixed.
    pub fn is_wrong(self) -> bool {
        !matches!(self, Class::Warning | Class::Note)
    }

    /// The name in reports.
    pub fn as_str(self) -> &'static str {
        match self {
            Class::Config => "config",
            Class::State => "state",
            Class::Peer => "peer",
            Class::Risk | Class::Other => "finding",
            Class::Warning => "warning",
            Class::Note => "note",
        }
    }
}

impl Finding {
    pub fn new(
        class: Class,
        subject: impl Into<String>,
        seen: impl Into<String>,
        expected: impl Into<String>,
        advice: impl Into<AdviceTemplate>,
    ) -> Finding {
        let subject = subject.into();
        let seen = seen.into();
        let expected = expected.into();
        Finding { class, subject, seen, expected, advice: advice.into() }
    }

    /// A finding that needs no action.
    pub fn note(subject: impl Into<String>, seen: impl Into<String>) -> Finding {
        Finding::new(Class::Note, subject, seen, "", AdviceTemplate::default())
    }

    /// The first part of the subject, such as `sources.orders`.
    pub fn source(&self) -> &str {
        self.subject.split_once(": ").map_or(&self.subject, |(source, _)| source)
    }

    /// Renders the finding as text.
    pub fn text(&self) -> String {
        let mut text = format!("{}: {}: {}", self.class.as_str(), self.subject, self.seen);
        let labels = ["expected:", "to do:"].into_iter().chain(std::iter::repeat("   or:"));
        let parts = std::iter::once(self.expected.clone()).chain(self.advice.lines());
        for (label, part) in labels.zip(parts) {
            if !part.is_empty() {
                // Writing to a String cannot fail.
                let _ = write!(text, "\n  {label:9} {part}");
            }
        }
        text
    }

    /// Renders the finding as JSON.
    pub fn json(&self) -> Value {
        json!({
            "class": self.class.as_str(),
            "subject": self.subject,
            "seen": self.seen,
            "expected": self.expected,
            "advice": self.advice.to_string(),
            "remedies": self.advice.lines(),
        })
    }
}

/// The exit code for a list of findings. Configuration takes precedence over state, and state over
/// clusters. Other problems give 1.
pub(crate) fn exit_of(findings: &[Finding]) -> Exit {
    match findings.iter().map(|finding| finding.class).min() {
        Some(Class::Config) => Exit::Usage,
        Some(Class::State) => Exit::State,
        Some(Class::Peer) => Exit::Peer,
        Some(Class::Risk | Class::Other) => Exit::Findings,
        Some(Class::Warning | Class::Note) | None => Exit::Ok,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_remedy_has_a_line_of_its_own() {
        let advice = ["add a key", "leave the table out"].into_iter().map(String::from).collect();
        let finding = Finding { advice, ..Finding::note("t", "no key") };
        let lines = "note: t: no key\n  to do:    add a key\n     or:    leave the table out";
        assert_eq!(finding.text(), lines);
        assert_eq!(finding.json()["remedies"], json!(["add a key", "leave the table out"]));
        assert_eq!(Finding::note("t", "fine").json()["remedies"], json!([]));
    }

    #[test]
    fn the_gravest_class_decides_the_exit_code() {
        let of = |class| Finding { class, ..Finding::note("x", "y") };
        assert_eq!(exit_of(&[]), Exit::Ok);
        assert_eq!(exit_of(&[of(Class::Note)]), Exit::Ok);
        assert_eq!(exit_of(&[of(Class::Note), of(Class::Warning)]), Exit::Ok);
        assert_eq!(exit_of(&[of(Class::Note), of(Class::Other)]), Exit::Findings);
        assert_eq!(exit_of(&[of(Class::Other), of(Class::Peer)]), Exit::Peer);
        assert_eq!(exit_of(&[of(Class::Peer), of(Class::State)]), Exit::State);
    }
}
