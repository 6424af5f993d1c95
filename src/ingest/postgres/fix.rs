//! The advice of a finding: a list of remedies, each of which says what kind of change it is.
//!
//! Status ends each remedy with the reload or restart that its kind needs. The advice as one
//! sentence is built from the list, and is never taken apart.

use std::fmt;

use crate::status::Status;
use crate::status::advice::has_step;
use crate::status::problem::Problem;
use crate::status::reason::Reason;
use crate::status::template::AdviceTemplate;

/// What a remedy changes.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    /// The configuration, so a reload applies it.
    Setting,
    /// Only the database, so a source that has stopped needs a restart.
    Database,
    /// The same, by this statement about a publication, which follows the remedy's text.
    Publication(String),
    /// Either of the two, as the operator chooses.
    Unknown,
}

/// One remedy of a finding. Its text still lacks the reload or restart that applies the change.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ProposedChange {
    text: String,
    change: Change,
}

impl ProposedChange {
    /// The whole text, with a statement about a publication between these `quotes`.
    fn render(&self, quotes: &str) -> String {
        match &self.change {
            Change::Publication(sql) => format!("{}{quotes}{sql}{quotes}", self.text),
            _ => self.text.clone(),
        }
    }
}

/// The remedies for a finding, with the best first. A plain text converts to a single remedy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fix(Vec<ProposedChange>);

impl Fix {
    fn of(change: Change, text: impl Into<String>) -> Fix {
        Fix(vec![ProposedChange { text: text.into(), change }])
    }

    /// A remedy that edits the configuration.
    pub fn setting(text: impl Into<String>) -> Fix {
        Fix::of(Change::Setting, text)
    }

    /// A remedy that only runs SQL.
    pub fn sql(text: impl Into<String>) -> Fix {
        Fix::of(Change::Database, text)
    }

    /// A remedy that consists of an introduction and one statement about a publication.
    pub fn publication(introduction: &str, sql: String) -> Fix {
        Fix::of(Change::Publication(sql), introduction)
    }

    /// Adds the alternatives that are not listed yet.
    pub fn or(mut self, others: impl Into<Fix>) -> Fix {
        for other in others.into().0 {
            if !self.0.contains(&other) {
                self.0.push(other);
            }
        }
        self
    }

    /// Leaves out the remedies that only change the database.
    pub fn without_statements(mut self) -> Fix {
        self.0.retain(|remedy| matches!(remedy.change, Change::Setting | Change::Unknown));
        self
    }

    /// Continues the sentence of the last remedy.
    pub fn append(&mut self, words: &str) {
        let Some(last) = self.0.last_mut() else { return };
        last.text = last.render("`") + words;
        if let Change::Publication(_) = last.change {
            last.change = Change::Database;
        }
    }

    /// The remedies as `tidegate check` shows them, without a reload or restart. A statement about
    /// a publication has no backticks there, because scripts pass it to psql.
    pub(crate) fn for_check(&self) -> AdviceTemplate {
        self.0.iter().map(|remedy| remedy.render("")).collect()
    }

    /// The problem of a running source. Without remedies of its own, it has those of the reason.
    pub(crate) fn problem(&self, reason: Reason, detail: String) -> Problem {
        let complete = |text: String, change: &Change| {
            let last_step = match (change, reason.status == Status::Error) {
                _ if has_step(&text) => return text,
                (Change::Setting, _) => "<reload>",
                (Change::Unknown, true) => "<apply>",
                (_, true) => "<restart>",
                (_, false) => return text,
            };
            format!("{text}, then {last_step}")
        };
        let mut advice: AdviceTemplate =
            self.0.iter().map(|it| complete(it.render("`"), &it.change)).collect();
        if self.0.is_empty() {
            advice = reason.advice.into();
            for remedy in &mut advice.remedies {
                remedy.text = complete(std::mem::take(&mut remedy.text), &Change::Unknown);
            }
        }
        Problem { reason, detail, advice: Some(advice) }
    }
}

impl From<String> for Fix {
    fn from(text: String) -> Fix {
        if text.is_empty() { Fix::default() } else { Fix::of(Change::Unknown, text) }
    }
}

impl From<&str> for Fix {
    fn from(text: &str) -> Fix {
        text.to_owned().into()
    }
}

impl fmt::Display for Fix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        AdviceTemplate::from_iter(self.0.iter().map(|remedy| remedy.render("`"))).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::reason::{CAPTURE_REFUSED, CAPTURE_WAITING};

    #[test]
    fn each_remedy_gets_the_step_that_applies_it_whatever_its_words() {
        let lines = |fix: &Fix, reason| fix.problem(reason, String::new()).advice.unwrap().lines();
        let fix = Fix::sql("a; or b").or(Fix::setting("c")).or("d").or("e with <restart>").or("d");
        assert_eq!(
            lines(&fix, CAPTURE_REFUSED),
            ["a; or b, then <restart>", "c, then <reload>", "d, then <apply>", "e with <restart>"]
        );
        assert_eq!(lines(&fix, CAPTURE_WAITING)[..3], ["a; or b", "c, then <reload>", "d"]);
        let general = "the capture cannot start; correct the reported problem, then <apply>";
        assert_eq!(lines(&"".into(), CAPTURE_REFUSED), [general]);
    }

    #[test]
    fn only_a_final_statement_about_a_publication_loses_its_backticks_for_scripts() {
        let mut fix = Fix::publication("run: ", "DROP PUBLICATION p".to_owned());
        assert_eq!(fix.to_string(), "run: `DROP PUBLICATION p`");
        assert_eq!(fix.for_check().to_string(), "run: DROP PUBLICATION p");
        fix.append(" first");
        assert_eq!(fix.for_check().to_string(), "run: `DROP PUBLICATION p` first");
    }
}
