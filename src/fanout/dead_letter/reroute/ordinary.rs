//! Routes a message of an ordinary topic for `tidegate reroute`. It is a letter without any added
//! header, so only its payload and its own headers can prove a value.

use super::{LetterRouter, RereadValues, VALUE_NOT_RECORDED, Verdict};
use crate::batch::TopicName;
use crate::config::PartitionBy;
use crate::config::rules::RoutingValue;
use crate::fanout::admission::judge;
use crate::fanout::dead_letter::restore::DROPPED_BY_RULE;
use crate::fanout::dead_letter::values::LetterReader;
use crate::fanout::dead_letter::{DeadLetterMessage, NO_DESTINATION};
use crate::fanout::partition::{self, PartitionRequest};
use crate::status::delivery::Reason;

/// Why a message stays if it would remove rows from any other topic.
const TIED_TO_TOPIC: &str = "tied_to_topic";

/// What a stored message proves about its partition key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyProof {
    /// The key is known, or the source has none.
    Proven,
    /// The source has made the key itself, so only the message's present partition tells of it.
    OfSource,
    /// The configuration names a value that the message does not have.
    Missing,
}

impl LetterRouter {
    /// The message's topic and partition, or the reason why it must stay. The partition counts only
    /// if the key is proven.
    pub(in crate::fanout::dead_letter) fn route_ordinary(
        &self,
        message: &DeadLetterMessage<'_>,
    ) -> Result<(TopicName, PartitionRequest, KeyProof), &'static str> {
        let is_truncate = message.own_header("op") == Some(b"T");
        let is_move = message.own_header("tidegate_moved").is_some();
        if self.plan.has_tables && (is_truncate || is_move) {
            return Err(TIED_TO_TOPIC);
        }
        let (to, of_rule) = match self.by_written_rules(message, &RereadValues::default())? {
            Verdict::Drop => return Err(DROPPED_BY_RULE),
            Verdict::Send(to, partition) => (to, partition),
            Verdict::NoMatch => (self.ordinary_by_keys(message)?, None),
        };
        let admission = &self.plan.routing.admission;
        judge(admission, to.stream.as_bytes(), to.topic.as_bytes()).map_err(Reason::as_str)?;
        if admission.dead_letter.as_ref() == Some(&to) {
            return Err(Reason::Denylist.as_str());
        }
        Ok(match of_rule.map_or_else(|| self.ordinary_partition(message), Ok) {
            Ok(partition) => (to, partition, KeyProof::Proven),
            Err(proof) => (to, PartitionRequest::Balanced, proof),
        })
    }

    pub(in crate::fanout::dead_letter) fn lacking_values(
        &self,
        message: &DeadLetterMessage<'_>,
    ) -> Vec<String> {
        let reader = self.ordinary_reader(message);
        let key = self.plan.routing.partition_key_column.clone().map(RoutingValue::Column);
        let names = self.plan.rules.values().iter().map(|value| &*value.name).chain(&key);
        names.filter(|name| reader.look_up(name).is_none()).map(ToString::to_string).collect()
    }

    /// The destination that the keys other than `rules` give.
    fn ordinary_by_keys(&self, message: &DeadLetterMessage<'_>) -> Result<TopicName, &'static str> {
        let plan = &*self.plan;
        if plan.route().is_none() {
            if plan.has_tables && message.own_header("op") == Some(b"M") {
                return plan.routing.bound.clone().ok_or(VALUE_NOT_RECORDED);
            }
            if let Some(to) = self.by_subscription(message) {
                return Ok(to);
            }
            // Nothing records the destination that a plug-in gave, or a mirror's upstream topic.
            if plan.names_destinations || plan.copies.len() > 1 {
                return Err(VALUE_NOT_RECORDED);
            }
        }
        let found = self.match_of_keys(&mut self.ordinary_reader(message));
        match found.ok_or(VALUE_NOT_RECORDED)? {
            Some(found) => self.matcher.destination(&found).ok_or(NO_DESTINATION),
            None => self.default().ok_or(NO_DESTINATION),
        }
    }

    /// The partition that the source's key gives, or why it is not proven.
    fn ordinary_partition(
        &self,
        message: &DeadLetterMessage<'_>,
    ) -> Result<PartitionRequest, KeyProof> {
        let plan = &*self.plan;
        if let Some(selector) = plan.partition_key() {
            let name = RoutingValue::Part(selector.clone());
            let (kind, text) =
                self.ordinary_reader(message).look_up(&name).ok_or(KeyProof::Missing)?;
            if kind.is_scalar() {
                return Ok(PartitionRequest::Hash(partition::hash(&text)));
            }
        }
        if let Some(column) = &plan.routing.partition_key_column {
            let text = message.own_header(column).filter(|_| plan.columns.headers.contains(column));
            let text = text.ok_or(KeyProof::Missing)?;
            return Ok(partition::wish(plan.routing.partition_key_encoding, text));
        }
        let has_row_key = plan.has_tables && plan.routing.partition_by != PartitionBy::Balanced;
        match has_row_key || plan.own_key.is_some() || plan.names_destinations {
            true => Err(KeyProof::OfSource),
            false => Ok(PartitionRequest::Balanced),
        }
    }

    fn ordinary_reader<'l, 'a>(
        &'l self,
        message: &'l DeadLetterMessage<'a>,
    ) -> LetterReader<'l, 'a> {
        let unedited = (!self.plan.edits_payloads()).then_some(message.payload);
        LetterReader::for_written_rules(&self.plan, message, unedited)
    }
}
