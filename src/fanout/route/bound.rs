//! Applies the rules of a source to the messages of one table, or to those without a table.
//!
//! The rules run at up to two points. The written ones see a message after `split`, or else before
//! all transforms. Those of the `route` transform run at that transform's place, and those of the
//! other keys before the transforms. Wherever they run, a written rule takes precedence.

use std::sync::Arc;

use super::key::PartitionKeyRule;
use super::{AdmissionVerdict, Columns};
use crate::batch::TopicName;
use crate::config::DeliveryPlan;
use crate::config::rules::{Cause, RoutingValue, Rule, RuleOrigin, ValueKind};
use crate::fanout::dead_letter::KeptValues;
use crate::fanout::destinations::{DestId, Destinations};
use crate::fanout::naming::{BoundTable, NameConversion, Stripped};
use crate::fanout::partition::{self, PartitionRequest};
use crate::fanout::rules::message::{
    ColumnReader, FieldBuffers, MessageContext, MessageOrigin, MessageReader,
};
use crate::fanout::rules::{
    Doubt, FilledNames, RuleList, RuleMatch, RuleMatcher, Undecided, ValueReader,
};
use crate::fanout::transform::Transforms;

/// What becomes of a message, as far as that is known before the message is read.
#[derive(Clone, Debug)]
pub(in crate::fanout) enum Place {
    Topic(TopicName, AdmissionVerdict),
    /// A rule drops it.
    Dropped,
    /// A rule makes a dead letter of it.
    SetAside,
    /// It has no destination, so `on_missing_destination` applies.
    Missing,
}

/// The rules of a source, with the result of admission for the destinations that they name.
#[derive(Debug)]
pub(in crate::fanout) struct SourceRules {
    pub matcher: RuleMatcher,
    /// The place of each rule, or `None` if its destination contains a value.
    pub places: Vec<Option<Place>>,
    /// The written rules, if they wait for `split`.
    pub after_split: RuleList,
    /// The rules of the `route` transform.
    pub of_transform: RuleList,
    /// Whether a written rule reads a header.
    pub reads_headers: bool,
    pub plan: Arc<DeliveryPlan>,
}

/// The rule that has matched a message, and the hash of that rule's partition key.
#[derive(Clone, Debug)]
pub(crate) struct Choice {
    pub(in crate::fanout) rule: usize,
    names: FilledNames,
    pub(in crate::fanout) key_hash: Option<u32>,
}

/// The destination of one message, before admission.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Intent<'a> {
    pub(super) target: Target<'a>,
    pub(in crate::fanout) partition: PartitionRequest,
    /// Whether a rule has put a default in place of a name that the message lacks.
    pub(super) is_default: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Target<'a> {
    Fixed(&'a Place),
    /// The stream and topic that the message's values give.
    Named(&'a [u8], &'a [u8]),
}

impl Intent<'_> {
    /// The entry of the destination, if it has one and is not a default.
    #[inline]
    pub(super) fn known_destination(&self, destinations: &Destinations) -> Option<DestId> {
        match self.target {
            _ if self.is_default => None,
            Target::Fixed(Place::Topic(_, AdmissionVerdict::Known(dest))) => Some(*dest),
            Target::Fixed(_) => None,
            Target::Named(stream, topic) => destinations.find(stream, topic),
        }
    }

    pub(in crate::fanout) fn is_dropped(&self) -> bool {
        matches!(self.target, Target::Fixed(Place::Dropped))
    }

    pub(in crate::fanout) fn lacks_destination(&self) -> bool {
        matches!(self.target, Target::Fixed(Place::Missing))
    }

    /// Whether admission may drop the message or make a dead letter of it.
    pub(in crate::fanout) fn may_be_refused(&self) -> bool {
        use AdmissionVerdict::Refused;
        matches!(
            self.target,
            Target::Named(..) | Target::Fixed(Place::Topic(_, Refused(..)) | Place::SetAside)
        )
    }
}

/// The result of a route's first rule, in a form that needs neither the rules nor a buffer. Most
/// captures route every row this way.
#[derive(Clone, Debug)]
#[repr(u8)] // a plain tag is cheaper to test for each row than one packed into a field
pub(super) enum Shortcut {
    None,
    /// Every row has this destination.
    Fixed(DestId),
    /// The columns at these indexes name the stream and the topic, if the row has values in them. A
    /// name without a column is that of `literal`.
    Columns {
        indexes: [Option<usize>; 2],
        literal: TopicName,
    },
}

/// The routing rules as they apply to one version of a table, with column names resolved to column
/// indexes.
#[derive(Clone, Debug)]
pub struct BoundRoute {
    /// The shortcut for every row.
    pub(super) shortcut: Shortcut,
    /// The shortcut for a row that matches no written rule. It is set if those may be able to
    /// decide by the row's columns alone.
    pub(super) shortcut_after_rules: Option<Shortcut>,
    pub(super) partition_key_rule: PartitionKeyRule,
    pub(super) stripped: Stripped,
    pub(in crate::fanout) rules: Arc<SourceRules>,
    /// The written rules that can match, unless they wait for `split`.
    pub(in crate::fanout) written: Arc<RuleList>,
    /// The rules of `topic_column` and similar keys that can match.
    pub(in crate::fanout) of_keys: Arc<RuleList>,
    /// The place of a message that matches none of the rules above.
    pub(super) otherwise: Place,
    /// The rule that gives that place to every message, if there is one.
    pub(super) certain_rule: Option<usize>,
    pub(in crate::fanout) table: Arc<BoundTable>,
    pub(in crate::fanout) transforms: Option<Arc<Transforms>>,
    /// For a pinned route, the values of the row whose place it has.
    pub(in crate::fanout) pinned_values: Option<KeptValues>,
    /// For a pinned route, why the place of that row is undecided, if it is.
    pub(in crate::fanout) pinned_refusal: Option<Cause>,
}

impl BoundRoute {
    /// The indexes of the routing columns that `strip` removes from the payload, in ascending
    /// order. They are removed only if the row has a value in each and goes to the destination that
    /// they name.
    #[inline]
    pub fn stripped(&self) -> &[usize] {
        self.stripped.as_slice()
    }

    /// The partition that a row asks for in a topic with this many `partitions`. If it has only
    /// one, a key that cannot be invalid is not even read.
    #[inline(always)]
    pub(super) fn wish_among(&self, partitions: u32, row: &impl Columns) -> PartitionRequest {
        match self.partition_key_rule {
            PartitionKeyRule::None => PartitionRequest::Balanced,
            PartitionKeyRule::Identity(_)
            | PartitionKeyRule::Own(_)
            | PartitionKeyRule::Table(_)
                if partitions == 1 =>
            {
                PartitionRequest::Balanced
            }
            _ => self.partition_key_rule.partition_request(row),
        }
    }

    /// Like [`BoundRoute::wish_among`], but `None` if the server has not sent the key.
    #[inline(always)]
    pub(super) fn known_wish(
        &self,
        partitions: u32,
        row: &impl Columns,
    ) -> Option<PartitionRequest> {
        let request = self.wish_among(partitions, row);
        let is_unknown =
            request == PartitionRequest::Balanced && self.partition_key_rule.is_unsent(row);
        (!is_unknown).then_some(request)
    }

    /// The doubt about a row whose `partition_key_column` the server has not sent.
    #[inline]
    pub(in crate::fanout) fn doubt_about_key(&self, row: &impl Columns) -> Option<Doubt> {
        if !self.partition_key_rule.is_unsent(row) {
            return None;
        }
        let column = self.rules.plan.routing.partition_key_column.clone()?;
        let value = Arc::new(RoutingValue::Column(column));
        Some(Doubt { rule: None, value, cause: Cause::NotSent })
    }

    /// The index and name of each column that decides where a row goes.
    pub(crate) fn columns_read_by_routing(&self) -> impl Iterator<Item = (usize, &str)> {
        self.table.routing_columns()
    }

    /// Sets how the text of a column is turned into a name, for column types whose text cannot be
    /// used as it is.
    pub(crate) fn with_name_conversions(
        mut self,
        conversion_at: impl Fn(usize) -> Option<NameConversion>,
    ) -> BoundRoute {
        Arc::make_mut(&mut self.table).set_conversions(&conversion_at);
        let after_rules = self.shortcut_after_rules.as_mut();
        for shortcut in [&mut self.shortcut].into_iter().chain(after_rules) {
            if let Shortcut::Columns { indexes, .. } = &shortcut
                && indexes.iter().flatten().any(|index| conversion_at(*index).is_some())
            {
                *shortcut = Shortcut::None;
            }
        }
        self
    }

    /// Whether the destination and partition were decided in advance, so that no rule applies.
    pub(in crate::fanout) fn is_pinned(&self) -> bool {
        self.pinned_values.is_some()
    }

    /// The destination of a message that matches none of the route's rules, if it has one.
    pub(in crate::fanout) fn own_destination(&self) -> Option<&TopicName> {
        let Place::Topic(to, _) = &self.otherwise else { return None };
        Some(to)
    }

    /// Whether a written rule can still choose the destination of a message.
    pub(in crate::fanout) fn has_written_rules(&self) -> bool {
        !(self.written.is_empty() && self.rules.after_split.is_empty())
    }

    /// Whether the messages of this route can go to different topics.
    pub(in crate::fanout) fn depends_on_message(&self) -> bool {
        self.has_written_rules()
            || !self.table.destination_columns.is_empty()
            || self.rules.plan.route().is_some()
    }

    /// Whether a rule drops a message for which the rules have made this choice.
    #[inline]
    pub(in crate::fanout) fn drops(&self, choice: Option<&Choice>) -> bool {
        match choice {
            Some(choice) => matches!(self.rules.places[choice.rule], Some(Place::Dropped)),
            None => matches!(self.otherwise, Place::Dropped),
        }
    }

    /// Tries the rules of `list`, and adds the values that they could not read to `doubts`.
    #[inline]
    pub(in crate::fanout) fn choose(
        &self,
        list: &RuleList,
        reader: &mut impl ValueReader,
        doubts: &mut Vec<Doubt>,
    ) -> Result<Option<Choice>, Undecided> {
        let matcher = &self.rules.matcher;
        let Some(RuleMatch { rule, names }) = matcher.first_match(list, reader, doubts)? else {
            return Ok(None);
        };
        let Some(key) = &matcher.set.all()[rule].partition_key else {
            return Ok(Some(Choice { rule, names, key_hash: None }));
        };
        let key_hash = reader.key(key)?.map(partition::hash);
        if key_hash.is_none()
            && let (ValueKind::Unknown(cause), _) = reader.read(key)?
        {
            doubts.push(Doubt::new(rule, key, cause));
        }
        Ok(Some(Choice { rule, names, key_hash }))
    }

    /// Tries the written rules on the columns of a row. The outer `None` says that they need more,
    /// or that one of them is undecided.
    #[inline(always)]
    pub(in crate::fanout) fn choose_by_columns(
        &self,
        row: &impl Columns,
    ) -> Option<Option<Choice>> {
        self.shortcut_after_rules.as_ref()?;
        let mut doubts = Vec::new();
        let choice =
            self.choose(&self.written, &mut ColumnReader::new(&self.table, row), &mut doubts);
        choice.ok().filter(|_| doubts.is_empty())
    }

    /// Tries the rules of `topic_column` and similar keys, which read nothing but the row. A column
    /// that the server has not sent gives the default, so no message may be sent by this choice.
    #[inline]
    pub(crate) fn choose_by_keys(&self, row: &dyn Columns) -> Option<Choice> {
        self.choose_by_keys_with_doubts(row, &mut Vec::new())
    }

    /// Like [`BoundRoute::choose_by_keys`], and adds each such column to `doubts`.
    #[inline]
    pub(in crate::fanout) fn choose_by_keys_with_doubts(
        &self,
        row: &dyn Columns,
        doubts: &mut Vec<Doubt>,
    ) -> Option<Choice> {
        if self.of_keys.is_empty() {
            return None;
        }
        let context = MessageContext { table: &self.table, row, origin: MessageOrigin::Unknown };
        let buffers = &mut FieldBuffers::default();
        let mut reader = MessageReader::new(context, None, &[], buffers);
        self.choose(&self.of_keys, &mut reader, doubts).ok()?
    }

    /// The index of the rule that places a message for which the rules have made this choice.
    #[inline]
    pub(in crate::fanout) fn rule_index(&self, choice: Option<&Choice>) -> Option<usize> {
        choice.map(|choice| choice.rule).or(self.certain_rule)
    }

    /// The rule at [`BoundRoute::rule_index`].
    #[inline]
    pub(crate) fn rule(&self, choice: Option<&Choice>) -> Option<&Rule> {
        Some(&self.rules.matcher.set.all()[self.rule_index(choice)?])
    }

    /// The destination for this choice. `key_hash` is the partition key that the `route` transform
    /// has read, which gives way to that of a rule, and takes precedence over the source's.
    #[inline]
    pub(crate) fn intent<'a>(
        &'a self,
        choice: Option<&'a Choice>,
        key_hash: Option<u32>,
        row: &impl Columns,
    ) -> Intent<'a> {
        let partition = self.partition_among(partition::MOST_PARTITIONS, choice, key_hash, row);
        Intent { partition, ..self.keyless_intent(choice) }
    }

    /// Like [`BoundRoute::intent`], for a message without a partition key.
    #[inline]
    pub(in crate::fanout) fn keyless_intent<'a>(
        &'a self,
        choice: Option<&'a Choice>,
    ) -> Intent<'a> {
        let target = match choice.map(|choice| (&self.rules.places[choice.rule], choice)) {
            None => Target::Fixed(&self.otherwise),
            Some((Some(place), _)) => Target::Fixed(place),
            Some((None, choice)) => {
                let (stream, topic) = choice.names.get();
                Target::Named(stream, topic)
            }
        };
        Intent {
            target,
            partition: PartitionRequest::Balanced,
            is_default: self.rule(choice).is_some_and(|rule| rule.is_default),
        }
    }

    /// The partition of [`BoundRoute::intent`], for a topic with this many `partitions`.
    #[inline]
    pub(in crate::fanout) fn partition_among(
        &self,
        partitions: u32,
        choice: Option<&Choice>,
        key_hash: Option<u32>,
        row: &impl Columns,
    ) -> PartitionRequest {
        let key_hash = choice.and_then(|choice| choice.key_hash).or(key_hash);
        match key_hash.filter(|_| !self.is_pinned()) {
            Some(hash) => PartitionRequest::Hash(hash),
            None => self.wish_among(partitions, row),
        }
    }

    /// The columns that `strip` removes from a row with this choice, which are those whose values
    /// are in the names of its destination.
    #[inline]
    pub(in crate::fanout) fn stripped_columns(&self, choice: Option<&Choice>) -> Stripped {
        match self.rule(choice).filter(|_| self.rules.plan.routing.strip) {
            Some(rule) if rule.origin == RuleOrigin::Columns => self.table.columns_in_names(rule),
            _ => Stripped::default(),
        }
    }
}
