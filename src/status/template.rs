//! Advice before its placeholders are filled in: a cause and a list of remedies.
//!
//! The released [`Reason`](super::reason::Reason) and [`Condition`](super::Condition) hold advice
//! as one constant string. That string is built from a [`Definition`], and is the key by which the
//! definition is found again, so no code has to take it apart.

use std::fmt;

use super::reason::{DEFINITIONS, VARIANT_DEFINITIONS};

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
pub(crate) struct Definition {
    /// The string in the reason's field `advice`.
    pub key: &'static str,
    pub cause: &'static str,
    pub remedies: &'static [(Audience, &'static str)],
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

/// The definition of a reason's `advice`. Any other text is a single remedy.
impl From<&str> for AdviceTemplate {
    fn from(key: &str) -> AdviceTemplate {
        let found = DEFINITIONS.iter().chain(VARIANT_DEFINITIONS).find(|it| it.key == key);
        let Some(Definition { cause, remedies, .. }) = found else { return key.to_owned().into() };
        let remedies =
            remedies.iter().map(|&(audience, text)| Remedy { audience, text: text.to_owned() });
        AdviceTemplate { cause: (*cause).to_owned(), remedies: remedies.collect() }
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
    fn every_reason_has_a_definition_and_equal_keys_have_equal_definitions() {
        let all = || DEFINITIONS.iter().chain(VARIANT_DEFINITIONS);
        for (name, reason) in NAMED.iter().chain(VARIANTS) {
            let same: Vec<_> = all().filter(|it| it.key == reason.advice).collect();
            assert!(
                same.first().is_some_and(|it| same.iter().all(|of| of.remedies == it.remedies))
            );
            assert!(!reason.advice.contains("<if-"), "{name}: write `if Mirror` before the text");
        }
    }
}
