//! Finds what a reload changes for messages that the operator did not have in mind. For example,
//! `on_admission_failure` reads like a policy for refused messages, but also decides which
//! messages are refused.

use std::fmt;

use crate::batch::TopicName;
use crate::config::{AdmissionPlan, KeyEncoding, OnAdmissionFailure, RoutedPlan, SourcePlan};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SideEffect {
    /// A blank stream or topic no longer counts as NULL.
    BlankNames(OnAdmissionFailure),
    /// The same for a partition key that must be a number.
    BlankKeys(OnAdmissionFailure),
    /// Messages no longer wait for an open circuit breaker, or for a place among the destinations.
    NoWaiting(OnAdmissionFailure),
    /// The rule with this number has no condition, and drops.
    DropsAll(usize),
    /// This is no longer the source's dead-letter topic.
    TopicLeft(TopicName),
}

/// `new` is `None` if the source is removed.
pub(super) fn between(old: &RoutedPlan, new: Option<&RoutedPlan>) -> Vec<SideEffect> {
    let was = &old.delivery.routing.admission;
    let mut effects = new.map(|new| of_policy(was, new)).unwrap_or_default();
    let topic = new.and_then(|new| new.delivery.routing.admission.dead_letter.as_ref());
    let left = was.dead_letter.clone().filter(|former| Some(former) != topic);
    effects.extend(left.map(SideEffect::TopicLeft));
    let drops_all =
        new.and_then(rule_that_drops_all).filter(|_| rule_that_drops_all(old).is_none());
    effects.extend(drops_all.map(SideEffect::DropsAll));
    effects
}

fn rule_that_drops_all(plan: &RoutedPlan) -> Option<usize> {
    let mut rules = plan.delivery.rules.written().iter();
    let position = rules.position(|rule| {
        rule.conditions.is_empty() && rule.destination.is_none() && !rule.sets_aside
    });
    Some(position? + 1)
}

fn of_policy(was: &AdmissionPlan, new: &RoutedPlan) -> Vec<SideEffect> {
    let routing = &new.delivery.routing;
    let now = &routing.admission;
    let policy = now.on_failure;
    let mut effects = Vec::new();
    if was.takes_blank_as_null() && !now.takes_blank_as_null() {
        let has_column = routing.topic_column.is_some() || routing.stream_column.is_some();
        if has_column || matches!(new.source, SourcePlan::Plugin(..)) {
            effects.push(SideEffect::BlankNames(policy));
        }
        let is_number = routing.partition_key_encoding != KeyEncoding::Bytes;
        if routing.partition_key_column.is_some() && is_number {
            effects.push(SideEffect::BlankKeys(policy));
        }
    }
    if holds_blocked_messages(was) && !holds_blocked_messages(now) {
        effects.push(SideEffect::NoWaiting(policy));
    }
    effects
}

fn holds_blocked_messages(admission: &AdmissionPlan) -> bool {
    admission.on_failure != OnAdmissionFailure::DeadLetter || !admission.written_by_operator
}

impl fmt::Display for SideEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fate = |policy: &OnAdmissionFailure| match policy {
            OnAdmissionFailure::DeadLetter => "becomes a dead letter",
            OnAdmissionFailure::Drop => "is dropped",
            OnAdmissionFailure::Error => "is held",
        };
        match self {
            SideEffect::BlankNames(policy) => write!(
                f,
                "a message whose stream or topic is blank now {}; before, it was routed like one \
                 that names none",
                fate(policy)
            ),
            SideEffect::BlankKeys(policy) => write!(
                f,
                "a row whose partition key is blank now {}; before, it went to any partition",
                fate(policy)
            ),
            SideEffect::NoWaiting(policy) => write!(
                f,
                "a message whose topic keeps failing (an open circuit breaker) or exceeds \
                 max_destinations now {}, and later ones overtake it; before, it waited",
                fate(policy)
            ),
            SideEffect::DropsAll(number) => write!(
                f,
                "rule {number} has no condition, so it drops every message that no earlier rule \
                 takes"
            ),
            SideEffect::TopicLeft(topic) => write!(
                f,
                "status no longer counts the dead letters in {topic}; `tidegate dead-letters` \
                 reaches them with --topic while the source is configured"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::parse;
    use super::*;

    const LETTERS: &str =
        "on_admission_failure = 'dead_letter'\ndead_letter = { stream = 's', topic = 'dead' }";

    fn source(routing: &str, admission: &str) -> RoutedPlan {
        let text = format!(
            "daemon.state_dir = '/s'\nclusters.b = {{ address = 'b:1', token = 't' }}\n\
             [sources.rows]\nkind = 'postgres_cdc'\nto = 'b'\ntables = ['t']\n\
             connection = 'postgres://u:p@h/d'\n[sources.rows.routing]\n{routing}\n\
             [sources.rows.routing.admission]\n{admission}"
        );
        parse(&text, "").routed.remove(0)
    }

    #[test]
    fn a_new_dead_letter_topic_names_the_other_rows_that_it_affects() {
        let policy = OnAdmissionFailure::DeadLetter;
        let effects = |routing| between(&source(routing, ""), Some(&source(routing, LETTERS)));
        let by_column = "topic_column = 'c'\ndefault_stream = 's'\ndefault_topic = 'd'";
        let expected = [SideEffect::BlankNames(policy), SideEffect::NoWaiting(policy)];
        assert_eq!(effects(by_column), expected);
        let expected = [SideEffect::NoWaiting(policy)];
        assert_eq!(effects("stream_template = 's'\ntopic_template = '{table}'"), expected);

        let with_letters = source(by_column, LETTERS);
        assert_eq!(between(&with_letters, Some(&with_letters)), []);
        let left = [SideEffect::TopicLeft(TopicName::new("s", "dead"))];
        assert_eq!(between(&with_letters, Some(&source(by_column, ""))), left);
        assert_eq!(between(&with_letters, None), left);
    }
}
