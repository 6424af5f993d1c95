//! Runs the rules of a route at their points among the transforms, and keeps the values that a dead
//! letter will need after the transforms have changed the payload.

use super::{MessageParts, TransformDecisions};
use crate::config::Selector;
use crate::config::rules::{Cause, RuleOrigin};
use crate::fanout::partition;
use crate::fanout::route::BoundRoute;
use crate::fanout::rules::message::{FieldBuffers, MessageContext, MessageReader};
use crate::fanout::rules::{RuleList, Undecided, ValueReader};

/// One message at a point where rules run.
pub(super) struct RuleStep<'a, 'b> {
    pub route: &'a BoundRoute,
    pub context: MessageContext<'a>,
    pub decisions: &'b mut TransformDecisions,
    pub buffers: &'b mut FieldBuffers,
}

impl<'a> RuleStep<'a, '_> {
    /// Runs the written rules of `list`. Returns false if they need the payload or the headers, and
    /// `parts` does not have them.
    #[inline]
    pub fn run_written(self, list: &RuleList, parts: Option<MessageParts<'a>>) -> bool {
        let RuleStep { route, context, decisions, buffers } = self;
        let values = route.rules.matcher.set.written_values();
        // An earlier attempt without `parts` has found some of the same doubts.
        decisions.doubts.clear();
        let mut reader = MessageReader::new(context, parts, values, buffers);
        match route.choose(list, &mut reader, &mut decisions.doubts) {
            Ok(None) => {}
            Ok(choice) => decisions.choice = choice,
            Err(Undecided::UnknownValue) => return false,
        }
        match &route.transforms {
            _ if route.drops(decisions.choice.as_ref()) && decisions.doubts.is_empty() => true,
            Some(transforms) if !transforms.fields_for_letters.is_empty() => {
                decisions.kept_values.keep_fields(&transforms.fields_for_letters, &mut reader)
            }
            _ => true,
        }
    }

    /// Runs the rules of the `route` transform, unless a written rule has matched, and reads the
    /// transform's partition key. `keeps_value` says that the source can write dead letters.
    #[inline]
    pub fn run_transform(self, key: Option<&Selector>, parts: MessageParts<'a>, keeps_value: bool) {
        let RuleStep { route, context, decisions, buffers } = self;
        let rules = &route.rules.of_transform;
        let set = &route.rules.matcher.set;
        let has_match = route.rule_index(decisions.choice.as_ref()).is_some();
        if !(has_match || route.is_pinned() || rules.is_empty()) {
            let mut reader = MessageReader::new(context, Some(parts), &[], buffers);
            let mut doubts = Vec::new();
            decisions.choice = route.choose(rules, &mut reader, &mut doubts).unwrap_or_default();
            // `on_missing_destination` is about a payload in which the transform finds no value.
            decisions.doubts.extend(doubts.into_iter().filter(|it| it.cause == Cause::NotSent));
            let rule = route.rule(decisions.choice.as_ref());
            if keeps_value
                && rule.is_none_or(|rule| rule.origin != RuleOrigin::MappingKey)
                && let Some(value) = set.all()[set.of_keys().start].values().next()
                && let Ok((kind, text)) = reader.read(value)
                && kind.is_scalar()
            {
                decisions.kept_values.keep_unmapped(text);
            }
        }
        if let Some(key) = key {
            let value = parts.read(key, &mut buffers.scanner).ok().filter(|it| it.kind.is_scalar());
            decisions.key_hash = value.map(|value| partition::hash(&value.text));
        }
    }
}
