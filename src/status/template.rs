//! Advice before its placeholders are filled in: a cause and a list of remedies.

use std::fmt;
use std::sync::Arc;

/// The sources that a remedy is offered to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    Every,
    Mirror,
    Routed,
    /// A mirror that keeps its partitions, and can therefore be cut over.
    Standby,
    /// A mirror that can compare its copy with upstream, as a rebuild does.
    ExactCopy,
    /// A mirror that cannot, because it is balanced or routed.
    InexactCopy,
    /// A source that reads the present rows at a restart, so that a corrected row takes effect.
    Polled,
    /// A capture of a database's changes.
    Capture,
    /// A source with a transform.
    Transforming,
    /// A source with a field transform.
    EditingFields,
    /// A source with a field transform that hides fields.
    HidingFields,
    /// A source with the transform `encode`.
    Encoding,
    /// A source that reads through a gateway.
    FromGateway,
    /// A source that writes through a gateway.
    ToGateway,
}

/// One way to end a problem. [`super::advice`] explains the placeholders of its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remedy {
    pub audience: Audience,
    pub text: String,
}

impl From<String> for Remedy {
    fn from(text: String) -> Remedy {
        Remedy { audience: Audience::Every, text }
    }
}

/// The advice that a reason is declared with.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Definition {
    pub cause: &'static str,
    pub remedies: &'static [(Audience, &'static str)],
}

impl Definition {
    /// The first remedy, with its placeholders unfilled. It is empty if there is no remedy.
    pub fn best_remedy(&self) -> &'static str {
        self.remedies.first().map_or("", |(_, text)| *text)
    }
}

/// The advice of a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConditionAdvice {
    /// That which the reason is declared with.
    OfReason(&'static Definition),
    /// A source has written it for the case at hand, for example with the name of a table.
    ForCase(Arc<AdviceTemplate>),
}

/// A cause and its remedies. It displays as one line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AdviceTemplate {
    /// Empty if the detail of the problem says it all.
    pub cause: String,
    /// The best comes first.
    pub remedies: Vec<Remedy>,
}

impl AdviceTemplate {
    /// Changes the text of the cause and of each remedy.
    pub fn map(mut self, change: impl Fn(&str) -> String) -> AdviceTemplate {
        self.cause = change(&self.cause);
        self.remedies.iter_mut().for_each(|remedy| remedy.text = change(&remedy.text));
        self
    }

    /// The text of each remedy, for a report that has no place for the cause but before the first.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.remedies.iter().map(|it| it.text.clone()).collect();
        if let Some(first) = lines.first_mut().filter(|_| !self.cause.is_empty()) {
            *first = format!("{}; {first}", self.cause);
        }
        lines
    }
}

impl FromIterator<String> for AdviceTemplate {
    fn from_iter<I: IntoIterator<Item = String>>(texts: I) -> AdviceTemplate {
        let remedies = texts.into_iter().filter(|text| !text.is_empty()).map(Remedy::from);
        AdviceTemplate { cause: String::new(), remedies: remedies.collect() }
    }
}

/// A single remedy, or none if the text is empty.
impl From<String> for AdviceTemplate {
    fn from(text: String) -> AdviceTemplate {
        AdviceTemplate::from_iter([text])
    }
}

impl From<&str> for AdviceTemplate {
    fn from(text: &str) -> AdviceTemplate {
        text.to_owned().into()
    }
}

impl From<&Definition> for AdviceTemplate {
    fn from(Definition { cause, remedies }: &Definition) -> AdviceTemplate {
        let remedies =
            remedies.iter().map(|&(audience, text)| Remedy { audience, text: text.to_owned() });
        AdviceTemplate { cause: (*cause).to_owned(), remedies: remedies.collect() }
    }
}

impl From<&ConditionAdvice> for AdviceTemplate {
    fn from(advice: &ConditionAdvice) -> AdviceTemplate {
        match advice {
            ConditionAdvice::OfReason(definition) => (*definition).into(),
            ConditionAdvice::ForCase(template) => AdviceTemplate::clone(template),
        }
    }
}

impl fmt::Display for AdviceTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.lines().join("; or "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::reason::{NAMED, STATE_UNREADABLE, VARIANTS};

    #[test]
    fn a_reason_has_its_declared_remedies_and_any_other_text_is_one_remedy() {
        let declared = AdviceTemplate::from(STATE_UNREADABLE.advice);
        let audiences: Vec<Audience> = declared.remedies.iter().map(|it| it.audience).collect();
        assert_eq!(audiences, [Audience::Mirror, Audience::Mirror, Audience::Routed]);
        assert_eq!(declared.cause, "the saved position cannot be read");
        assert_eq!(AdviceTemplate::from("this; or that\nor more").remedies.len(), 1);
        assert_eq!(AdviceTemplate::from(""), AdviceTemplate::default());
    }

    #[test]
    fn no_remedy_names_its_audience_in_its_text() {
        for (name, reason) in NAMED.iter().chain(VARIANTS) {
            let text = AdviceTemplate::from(reason.advice).to_string();
            assert!(!text.contains("<if-"), "{name}: write `if Mirror` before the text");
        }
    }
}
