//! Keeps the released finding of `tidegate check`, whose advice is one string.

use serde_json::Value;

use crate::ops::exit::Exit;
use crate::ops::finding::{self, Class};

/// A problem or note that a command reports to the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The category, which decides the exit code.
    pub class: Class,
    /// File, key, cluster or topic, and where it matters line and column.
    pub subject: String,
    /// What was seen.
    pub seen: String,
    /// What would have been right; empty for a note.
    pub expected: String,
    /// What to do; empty when nothing.
    pub advice: String,
}

impl Finding {
    /// A finding that needs no action.
    pub fn note(subject: impl Into<String>, seen: impl Into<String>) -> Finding {
        finding::Finding::note(subject, seen).into()
    }

    /// Renders the finding as text.
    pub fn text(&self) -> String {
        self.successor().text()
    }

    /// Renders the finding as JSON.
    pub fn json(&self) -> Value {
        self.successor().json()
    }

    fn successor(&self) -> finding::Finding {
        let Finding { class, subject, seen, expected, advice } = self.clone();
        finding::Finding { class, subject, seen, expected, advice: advice.into() }
    }
}

impl From<finding::Finding> for Finding {
    fn from(found: finding::Finding) -> Finding {
        let finding::Finding { class, subject, seen, expected, advice } = found;
        Finding { class, subject, seen, expected, advice: advice.to_string() }
    }
}

/// The exit code for a list of findings. Configuration takes precedence over state, and state over
/// clusters. Other problems give 1.
pub fn exit_of(findings: &[Finding]) -> Exit {
    finding::exit_of(&Vec::from_iter(findings.iter().map(Finding::successor)))
}
