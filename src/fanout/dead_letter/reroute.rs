//! Routes a dead letter by the present configuration. The rules are those of the daemon, and this
//! file decides which of the letter's values they may be given.

mod ordinary;

use std::sync::Arc;

pub(crate) use self::ordinary::KeyProof;
use super::proof::Spelling;
use super::values::LetterReader;
use super::{
    DeadLetterMessage, INVALID_PAYLOAD, KEYED_BY, MATCH, MATCH_HASH, NO_DESTINATION, ROUTED_BY,
    RULE, RULES, SET_ASIDE, keyed_by, keyed_by_value, match_hash, routed_by,
};
use crate::batch::TopicName;
use crate::config::rules::{RoutingValue, RuleOrigin, RuleValue};
use crate::config::{
    DeliveryPlan, MqttFilter, OnMissingDestination, RouteTransform, Selector, Transform,
};
use crate::fanout::admission::judge;
use crate::fanout::partition::{self, PartitionRequest};
use crate::fanout::rules::{RuleList, RuleMatch, RuleMatcher, Undecided, ValueReader};
use crate::fanout::transform::{MessageParts, TransformOutcome, UNREADABLE_PAYLOAD_REASON};
use crate::status::delivery::Reason;

/// Why a letter stays if a rule needs a value that the letter does not have.
pub(crate) const VALUE_NOT_RECORDED: &str = "value_not_recorded";

/// What routing has seen while a replay transformed a letter again.
#[derive(Default)]
pub(super) struct RereadValues {
    /// The payload after `split`, which the written rules read.
    element: Option<Vec<u8>>,
    topic_value: Option<String>,
    key_hash: Option<u32>,
}

impl RereadValues {
    pub fn observe(&mut self, transform: &Transform, outcome: TransformOutcome<'_>) {
        let TransformOutcome::Routed(parts, _) = outcome else { return };
        if matches!(transform, Transform::Rules) {
            self.element = Some(parts.payload.to_vec());
            return;
        }
        let [topic, key] = transform.selectors().map(|selector| parts.text(selector?));
        self.topic_value = topic.map(|text| String::from_utf8_lossy(&text).into_owned());
        self.key_hash = key.map(|text| partition::hash(&text));
    }
}

/// What the written rules say about a letter.
enum Verdict {
    NoMatch,
    Drop,
    /// The destination, and the partition if the rule's key gives one.
    Send(TopicName, Option<PartitionRequest>),
}

/// Routes the dead letters of one source.
pub(super) struct LetterRouter {
    plan: Arc<DeliveryPlan>,
    matcher: RuleMatcher,
    written: RuleList,
    of_keys: RuleList,
}

impl LetterRouter {
    pub fn new(plan: &Arc<DeliveryPlan>) -> LetterRouter {
        let set = &plan.rules;
        LetterRouter {
            plan: plan.clone(),
            matcher: RuleMatcher::new(set.clone()),
            written: RuleList::new(set, 0..set.written().len()),
            of_keys: RuleList::new(set, set.of_keys()),
        }
    }

    /// The letter's destination and partition, or `None` if a rule drops it. The error is the
    /// reason why it must stay. `reread` takes precedence over the letter's headers.
    pub fn route<'a>(
        &self,
        letter: &DeadLetterMessage<'a>,
        reread: &RereadValues,
    ) -> Result<Option<(TopicName, PartitionRequest)>, &'a str> {
        let plan = &*self.plan;
        let reason = letter.reason_if_sendable()?;
        let (to, partition) = match self.by_written_rules(letter, reread) {
            Ok(Verdict::Drop) => return Ok(None),
            // Only an operator who names a topic for it may send a payload of the wrong format.
            _ if reason == INVALID_PAYLOAD => return Err(reason),
            Err(why) => return Err(why),
            Ok(Verdict::Send(to, partition)) => (to, partition),
            Ok(Verdict::NoMatch) if self.keys_lack_value(letter) => return Err(VALUE_NOT_RECORDED),
            Ok(Verdict::NoMatch) => (self.by_keys(letter, reread).ok_or(NO_DESTINATION)?, None),
        };
        let admission = &plan.routing.admission;
        judge(admission, to.stream.as_bytes(), to.topic.as_bytes()).map_err(Reason::as_str)?;
        // The header has only a valid part of an invalid name.
        let is_invalid =
            reason == Reason::InvalidName.as_str() && letter.meant().as_ref() == Some(&to);
        if is_invalid || admission.dead_letter.as_ref() == Some(&to) {
            return Err(reason);
        }
        let key = plan.routing.partition_key_column.clone().map(RoutingValue::Column);
        if partition.is_none() && key.as_ref().is_some_and(|key| letter.lacks(key)) {
            return Err(VALUE_NOT_RECORDED);
        }
        match partition.or_else(|| self.partition(letter, reread)) {
            Some(request) => Ok(Some((to, request))),
            None if reason == Reason::PartitionIdOutOfRange.as_str() => Err(reason),
            None if key.is_some() && letter.table().is_some() => Err(VALUE_NOT_RECORDED),
            None => Ok(Some((to, PartitionRequest::Balanced))),
        }
    }

    /// Whether `topic_column` or a similar key reads a value that the server had not sent.
    fn keys_lack_value(&self, letter: &DeadLetterMessage<'_>) -> bool {
        let set = &self.plan.rules;
        // All rules of a mapping read the same value, and the first rule for columns reads both.
        let mut rules = set.all()[set.of_keys()].iter();
        let first = rules.find(|rule| rule.origin != RuleOrigin::ByTable);
        first.is_some_and(|rule| rule.values().any(|value| letter.lacks(&value.name)))
    }

    /// The first rule of the keys other than `rules` that matches. The outer `None` says that one
    /// of them is undecided.
    fn match_of_keys(&self, reader: &mut LetterReader<'_, '_>) -> Option<Option<RuleMatch>> {
        let mut doubts = Vec::new();
        let found = self.matcher.first_match(&self.of_keys, reader, &mut doubts);
        found.ok().filter(|_| doubts.is_empty())
    }

    /// Its partition in a topic that the operator has chosen, to which admission does not apply.
    pub fn route_to<'a>(
        &self,
        letter: &DeadLetterMessage<'a>,
        to: &TopicName,
        reread: &RereadValues,
    ) -> Result<(TopicName, PartitionRequest), &'a str> {
        letter.reason_if_sendable()?;
        let of_rule = match self.by_written_rules(letter, reread) {
            Ok(Verdict::Send(_, Some(request))) => Some(request),
            _ => letter.header(RULE).and_then(|_| letter.recorded_partition()),
        };
        let request = of_rule.or_else(|| self.partition(letter, reread));
        Ok((to.clone(), request.unwrap_or(PartitionRequest::Balanced)))
    }

    fn by_written_rules(
        &self,
        letter: &DeadLetterMessage<'_>,
        reread: &RereadValues,
    ) -> Result<Verdict, &'static str> {
        let plan = &*self.plan;
        // A TRUNCATE has a letter for each topic of its table, which must return to that topic.
        let is_truncate = plan.has_tables && letter.own_header("op") == Some(b"T");
        if self.written.is_empty() || is_truncate && letter.table().is_none() {
            return Ok(Verdict::NoMatch);
        }
        let is_unedited = letter.untransformed_part().is_some() || !plan.edits_payloads();
        let payload = reread.element.as_deref().or(is_unedited.then_some(letter.payload));
        let mut reader = LetterReader::for_written_rules(plan, letter, payload);
        let has_same_rules =
            letter.header(RULES) == Some(&*format!("{:016x}", plan.rules.fingerprint));
        let mut doubts = Vec::new();
        let found = match self.matcher.first_match(&self.written, &mut reader, &mut doubts) {
            Ok(found) => found,
            // The same rules would decide as they did, if they ran before the letter was made.
            Err(Undecided::UnknownValue) => {
                return match (has_same_rules, letter.header(RULE), letter.meant()) {
                    (true, Some(_), Some(to)) => Ok(Verdict::Send(to, letter.recorded_partition())),
                    (true, None, _) if letter.untransformed_part().is_none() => {
                        Ok(Verdict::NoMatch)
                    }
                    _ => Err(VALUE_NOT_RECORDED),
                };
            }
        };
        let rule = found.as_ref().map(|found| &plan.rules.all()[found.rule]);
        let is_dropped = rule.is_some_and(|rule| rule.destination.is_none() && !rule.sets_aside);
        if self.matcher.refusal(&doubts, is_dropped).is_some() {
            return Err(UNREADABLE_PAYLOAD_REASON);
        }
        let (Some(found), Some(rule)) = (found, rule) else { return Ok(Verdict::NoMatch) };
        let Some(to) = self.matcher.destination(&found) else {
            return if is_dropped { Ok(Verdict::Drop) } else { Err(SET_ASIDE) };
        };
        let Some(key) = &rule.partition_key else { return Ok(Verdict::Send(to, None)) };
        let partition = partition_of_key(letter, key, &mut reader);
        Ok(Verdict::Send(to, partition.map_err(|_| VALUE_NOT_RECORDED)?))
    }

    /// The destination that the keys other than `rules` give.
    fn by_keys(&self, letter: &DeadLetterMessage<'_>, reread: &RereadValues) -> Option<TopicName> {
        match (self.plan.route(), &reread.topic_value) {
            (Some(_), Some(value)) => self.by_value(letter, value),
            (Some(route), None) => self.by_transform(letter, route),
            (None, _) => self.by_subscription(letter).or_else(|| self.by_table(letter)),
        }
    }

    /// The destination that the `route` transform gives this value.
    fn by_value(&self, letter: &DeadLetterMessage<'_>, text: &str) -> Option<TopicName> {
        let set = &self.plan.rules;
        let mut reader = LetterReader::for_keys(&self.plan, letter);
        if let Some(value) = set.all().get(set.of_keys().start)?.values().next() {
            reader.assume(value, text);
        }
        self.matcher.destination(&self.match_of_keys(&mut reader)??)
    }

    fn by_transform(
        &self,
        letter: &DeadLetterMessage<'_>,
        route: &RouteTransform,
    ) -> Option<TopicName> {
        let plan = &*self.plan;
        let Some(selector) = &route.topic else { return route.default.clone() };
        let is_same = letter.header(ROUTED_BY) == Some(&*routed_by(plan));
        let recorded = letter.header(MATCH).filter(|_| is_same).map(str::to_owned);
        if let Some(hash) = letter.header(MATCH_HASH).filter(|_| is_same) {
            return self.by_hash(letter, route, hash);
        }
        if recorded.is_none() && letter.untransformed_part().is_some() {
            // The transforms have run again, and have found no value.
            return self.default();
        }
        // A letter may lack a request's header, or a field that a later transform has changed.
        let later = || plan.transforms.iter().rev().take_while(|it| it.name() != "route");
        let is_header = selector.header().is_some();
        let may_lack = is_header || later().next().is_some();
        let read = self.read(letter, selector);
        let is_intact = read.is_some() && (is_header || later().all(Transform::is_removal));
        if recorded.is_none() && is_same && may_lack && !is_intact {
            return if letter.lacks_destination() { self.default() } else { meant_by_keys(letter) };
        }
        match recorded.or_else(|| String::from_utf8(read?).ok()) {
            Some(value) => self.by_value(letter, &value),
            None if may_lack && letter.source().is_none() => letter.meant(),
            None if may_lack => None,
            None => self.default(),
        }
    }

    /// Routes a letter that records only a hash of its routing value. The hash is compared with the
    /// payload's value and with the keys of the mapping. If none matches, the letter keeps the
    /// destination that a pattern or the template gave it, or else goes to the default.
    fn by_hash(
        &self,
        letter: &DeadLetterMessage<'_>,
        route: &RouteTransform,
        hash: &str,
    ) -> Option<TopicName> {
        let read = self.read(letter, route.topic.as_ref()?);
        let read = read.and_then(|text| String::from_utf8(text).ok());
        let mut candidates = read.iter().chain(route.mapping.keys());
        if let Some(value) = candidates.find(|value| match_hash(value.as_bytes()) == hash) {
            return self.by_value(letter, value);
        }
        let is_derived = |to: &TopicName| {
            self.plan.rules.can_name(to) || route.patterns().iter().any(|(_, it)| *it == to)
        };
        meant_by_keys(letter).filter(is_derived).or_else(|| route.default.clone())
    }

    /// The destination of the MQTT subscription that matches the message, if it names one.
    fn by_subscription(&self, letter: &DeadLetterMessage<'_>) -> Option<TopicName> {
        let topic = Some(letter.mqtt_topic()).filter(|topic| !topic.is_empty())?;
        let matches = |filter: &str| MqttFilter::parse(filter).is_ok_and(|it| it.matches(&topic));
        self.plan.by_prefix.iter().find(|(filter, _)| matches(filter)).map(|(_, to)| to.clone())
    }

    fn by_table(&self, letter: &DeadLetterMessage<'_>) -> Option<TopicName> {
        let plan = &*self.plan;
        if letter.table().is_none() {
            // A mirror that keeps its topics has the first of them in place of a single one.
            let bound = plan.routing.bound.clone().filter(|_| plan.copies.len() <= 1);
            let had_none = letter.lacks_destination() || letter.header(RULE).is_some();
            let default = || self.default().filter(|_| had_none);
            return bound.or_else(|| meant_by_keys(letter)).or_else(default);
        }
        let mut reader = LetterReader::for_keys(plan, letter);
        match self.match_of_keys(&mut reader)? {
            Some(found) => self.matcher.destination(&found),
            None => self.default(),
        }
    }

    /// The partition that the source's key gives. `None` if the letter does not have that key.
    fn partition(
        &self,
        letter: &DeadLetterMessage<'_>,
        reread: &RereadValues,
    ) -> Option<PartitionRequest> {
        let plan = &*self.plan;
        let routing = &plan.routing;
        let is_same = letter.header(KEYED_BY).unwrap_or_default() == keyed_by(plan);
        let new_key = || self.read(letter, plan.partition_key().filter(|_| !is_same)?);
        if let Some(hash) = reread.key_hash.or_else(|| Some(partition::hash(&new_key()?))) {
            return Some(PartitionRequest::Hash(hash));
        }
        match (letter.recorded_partition().filter(|_| is_same), &routing.partition_key_column) {
            (Some(request), _) => Some(request),
            (None, Some(column)) => {
                Some(match letter.proven_column(column, &[Spelling::Same])? {
                    Some(text) => partition::wish(routing.partition_key_encoding, &text),
                    None => PartitionRequest::Balanced,
                })
            }
            (None, None) => (!is_same).then_some(PartitionRequest::Balanced),
        }
    }

    fn read(&self, letter: &DeadLetterMessage<'_>, selector: &Selector) -> Option<Vec<u8>> {
        MessageParts::of(&self.plan, letter.payload, letter.own_headers).text(selector)
    }

    /// The destination of a message that names none. A replay does not apply the policy `"drop"`.
    fn default(&self) -> Option<TopicName> {
        let routing = &self.plan.routing;
        let applies = routing.on_missing_destination == OnMissingDestination::Default;
        routing.default.clone().filter(|_| applies)
    }
}

/// The letter's intended destination, unless a written rule gave it, which then no longer matches.
fn meant_by_keys(letter: &DeadLetterMessage<'_>) -> Option<TopicName> {
    letter.meant().filter(|_| letter.header(RULE).is_none())
}

/// The partition that the `partition_key` of a rule gives, or `None` if that value is NULL.
fn partition_of_key(
    letter: &DeadLetterMessage<'_>,
    key: &RuleValue,
    reader: &mut LetterReader<'_, '_>,
) -> Result<Option<PartitionRequest>, Undecided> {
    if letter.header(KEYED_BY) == Some(&*keyed_by_value(&key.name)) && !letter.lacks(&key.name) {
        return Ok(letter.recorded_partition());
    }
    let Some(text) = reader.key(key)? else { return Ok(None) };
    // A key is the server's text, which the letter does not have if the rules read another one.
    if key.name.column().is_some_and(|name| letter.proves(name, Some(text), Spelling::Converted)) {
        return Err(Undecided::UnknownValue);
    }
    Ok(Some(PartitionRequest::Hash(partition::hash(text))))
}
