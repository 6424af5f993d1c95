//! Holds a source's message after its rules and transforms have run. If a transform splits the
//! message into several, it yields each of them in turn.

use std::ops::Range;

use twox_hash::XxHash3_128;

use super::choose::RuleStep;
use super::split::element_message_id;
use super::{
    MessageParts, TransformBuffers, TransformDecisions, TransformInput, TransformOutcome,
    UnreadablePayload, json_without_members,
};
use crate::config::rules::{Cause, Rule, ValueKind};
use crate::config::{OnMissingDestination, Transform};
use crate::fanout::dead_letter::{KeptValues, UntransformedPart};
use crate::fanout::naming::{Stripped, shortened};
use crate::fanout::partition::PartitionRequest;
use crate::fanout::route::{BoundRoute, Columns, Intent};
use crate::fanout::rules::Doubt;
use crate::fanout::rules::message::{FieldBuffers, MessageContext, MessageOrigin, MessageReader};
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::{PayloadDefect, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::frame::MAX_REQUEST;

/// A transformed payload with a size in this range becomes the buffer of its record, which avoids a
/// copy. A larger one is copied, because it may be refused and is then needed to describe the
/// message.
const ZERO_COPY_PAYLOAD_SIZES: Range<usize> = (4 << 20)..MAX_REQUEST - USER_HEADER_ROOM_BYTES;
/// The bytes reserved for the user headers behind a payload that becomes its record's buffer.
const USER_HEADER_ROOM_BYTES: usize = 128 << 10;

/// A message with the destination that its rules chose, and the payload that the transforms made.
pub(crate) struct TransformedMessage<'r, M> {
    pub route: &'r BoundRoute,
    /// Set if the payload was too large to render, and so was not transformed: a lower bound on its
    /// size.
    pub oversized_payload_len: Option<usize>,
    /// What the transforms decided. If one that edits fields refused the message, the payload is
    /// the original one, or the [`SourceMessage::key`] if that must not be stored.
    pub decisions: TransformDecisions,
    source_message: M,
    stripped_columns: Stripped,
    /// The rendered or transformed payload, or `None` if the source's message writes its own.
    payload: Option<Vec<u8>>,
    /// The encoded headers, if the transforms may read them.
    encoded_headers: Vec<u8>,
    split_progress: Option<Box<SplitProgress>>,
}

/// The state of a message that `split` turns into one message for each element of an array.
struct SplitProgress {
    /// The payload that contains the array, or `None` if that is the source's own payload.
    array_payload: Option<Vec<u8>>,
    element_ranges: Vec<Range<usize>>,
    /// The number of elements taken so far, including the current one.
    elements_taken: usize,
    /// The id and origin time of the present element.
    element_id_and_origin_us: (u128, u64),
    /// The id and origin time of the message that was split.
    parent_id_and_origin_us: (u128, u64),
    /// What the transforms before the split have decided.
    decisions_before_split: TransformDecisions,
    /// The index of the transform after the split.
    next_transform_index: usize,
}

impl<'r, M: SourceMessage> TransformedMessage<'r, M> {
    /// Runs the rules and transforms of `route`, and tells `observe` what each one did.
    #[inline]
    pub fn new(
        route: &'r BoundRoute,
        message: M,
        scratch: &mut TransformBuffers,
        observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<TransformedMessage<'r, M>, M::Error> {
        let mut prepared = TransformedMessage::untransformed(route, message);
        prepared.route_and_transform(scratch, observe)?;
        Ok(prepared)
    }

    /// Runs the rules and transforms in place, on a message from
    /// [`TransformedMessage::untransformed`].
    #[inline]
    pub fn route_and_transform(
        &mut self,
        scratch: &mut TransformBuffers,
        mut observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<(), M::Error> {
        if !self.route.written.is_empty() {
            self.run_written_rules(scratch, &mut observe)?;
        }
        let route = self.route;
        let TransformDecisions { choice, doubts, .. } = &mut self.decisions;
        if choice.is_none() {
            *choice = route.choose_by_keys_with_doubts(&self.source_message, doubts);
        }
        let is_dropped = route.drops(choice.as_ref());
        if !is_dropped
            && choice.as_ref().is_none_or(|choice| choice.key_hash.is_none())
            && let Some(doubt) = route.doubt_about_key(&self.source_message)
        {
            doubts.push(doubt);
        }
        if let Some(cause) = self.refusal(false).or(route.pinned_refusal) {
            // A row that has no message, such as the DELETE of an outbox, needs no decision.
            self.prepare_parts(false, scratch)?;
            self.refuse_as_undecided(cause);
            self.finish_transforms(scratch);
            return Ok(());
        }
        if is_dropped {
            return Ok(());
        }
        self.stripped_columns = self.route.stripped_columns(self.decisions.choice.as_ref());
        if !self.stripped_columns.as_slice().is_empty() {
            // The written rules may have seen a payload that still has those columns.
            scratch.recycle_payload_buffer(self.payload.take().unwrap_or_default());
        }
        self.apply_transforms(scratch, observe)
    }

    /// Why the doubts about the message forbid its present place, if they do. `is_final` says that
    /// the `route` transform has had its turn.
    #[inline]
    fn refusal(&self, is_final: bool) -> Option<Cause> {
        if self.decisions.doubts.is_empty() {
            return None;
        }
        let rules = &self.route.rules;
        let is_dropped_as_unmatched = (is_final || rules.plan.route().is_none())
            && rules.plan.routing.on_missing_destination == OnMissingDestination::Drop
            && self.keyless_intent().lacks_destination();
        rules.matcher.refusal(&self.decisions.doubts, self.is_dropped() || is_dropped_as_unmatched)
    }

    /// Refuses the message, which then counts for no written rule.
    #[cold]
    fn refuse_as_undecided(&mut self, cause: Cause) {
        if self.written_rule_index().is_some() {
            // The message is refused in any case, so further doubts would change nothing.
            self.decisions.choice = self.route.choose_by_keys(&self.source_message);
        }
        self.decisions.unreadable_and_refused.get_or_insert(UnreadablePayload::of_routing(cause));
    }

    /// Says which rule could not read which value, and why.
    pub fn describe_doubt(&self, doubt: &Doubt) -> String {
        match doubt.rule.filter(|rule| *rule < self.route.rules.matcher.set.written().len()) {
            Some(rule) => format!("rule {} {doubt}", rule + 1),
            None => format!("routing {doubt}"),
        }
    }

    /// Runs the written rules before the transforms. The payload is rendered only if they need it.
    #[inline]
    fn run_written_rules(
        &mut self,
        scratch: &mut TransformBuffers,
        mut observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<(), M::Error> {
        let route = self.route;
        let mut has_parts = self.source_message.payload().is_some();
        loop {
            if has_parts && !self.prepare_parts(route.rules.reads_headers, scratch)? {
                return Ok(());
            }
            let payload = self.payload.as_deref().or(self.source_message.payload());
            let parts =
                payload.map(|it| MessageParts::of(&route.rules.plan, it, &self.encoded_headers));
            let context = context_of(route, &self.source_message);
            let buffers = &mut scratch.fields;
            let step = RuleStep { route, context, decisions: &mut self.decisions, buffers };
            if step.run_written(&route.written, parts) || has_parts {
                let parts = parts.unwrap_or(MessageParts::of(&route.rules.plan, b"", b""));
                observe(&Transform::Rules, TransformOutcome::Routed(parts, self.rule_index()));
                return Ok(());
            }
            has_parts = true;
        }
    }

    /// Renders the payload unless the message has one, and encodes the headers if they are needed.
    /// Returns false if the payload is too large.
    #[inline]
    fn prepare_parts(
        &mut self,
        reads_headers: bool,
        scratch: &mut TransformBuffers,
    ) -> Result<bool, M::Error> {
        let message = &mut self.source_message;
        if self.payload.is_none() && message.payload().is_none() {
            let mut rendered = scratch.take_payload_buffer();
            match message.write_payload(&mut rendered, self.stripped_columns.as_slice()) {
                Ok(()) => self.payload = Some(rendered),
                Err(LeftOut::TooLarge(size)) => {
                    self.oversized_payload_len = Some(size);
                    return Ok(false);
                }
                Err(LeftOut::Declined(why)) => {
                    scratch.recycle_payload_buffer(rendered);
                    return Err(why);
                }
            }
        }
        // A payload that is not a JSON object may be a web form. Only the content type can tell, so
        // the headers are needed.
        let first =
            self.payload.as_deref().or(message.payload()).and_then(|payload| payload.first());
        if (reads_headers || first != Some(&b'{')) && self.encoded_headers.is_empty() {
            self.encoded_headers = std::mem::take(&mut scratch.spare_header_buffer);
            self.encoded_headers.extend_from_slice(message.request_headers());
            message.write_headers(&mut self.encoded_headers);
        }
        Ok(true)
    }

    /// Where the message is to go.
    #[inline]
    pub fn intent(&self) -> Intent<'_> {
        let TransformDecisions { choice, key_hash, .. } = &self.decisions;
        self.route.intent(choice.as_ref(), *key_hash, &self.source_message)
    }

    /// Like [`TransformedMessage::intent`], without the partition.
    #[inline]
    pub fn keyless_intent(&self) -> Intent<'_> {
        self.route.keyless_intent(self.decisions.choice.as_ref())
    }

    /// The partition that the message asks for in a topic with this many `partitions`.
    #[inline]
    pub fn partition_among(&self, partitions: u32) -> PartitionRequest {
        let TransformDecisions { choice, key_hash, .. } = &self.decisions;
        self.route.partition_among(partitions, choice.as_ref(), *key_hash, &self.source_message)
    }

    /// The index of the rule that has matched the message.
    #[inline]
    pub fn rule_index(&self) -> Option<usize> {
        self.route.rule_index(self.decisions.choice.as_ref())
    }

    #[inline]
    pub fn rule(&self) -> Option<&'r Rule> {
        self.route.rule(self.decisions.choice.as_ref())
    }

    /// Like [`TransformedMessage::rule_index`], if the rule is one of `[[routing.rules]]`.
    #[inline]
    pub fn written_rule_index(&self) -> Option<usize> {
        self.rule_index().filter(|index| *index < self.route.rules.matcher.set.written().len())
    }

    /// Whether a rule drops the message.
    #[inline]
    pub fn is_dropped(&self) -> bool {
        self.route.drops(self.decisions.choice.as_ref())
    }

    /// Renders the payload now, if it would otherwise be rendered while it is written.
    pub fn render_payload(&mut self, scratch: &mut TransformBuffers) -> Result<(), M::Error> {
        // A payload that is too large is refused when it is written.
        self.prepare_parts(false, scratch).map(|_| self.oversized_payload_len = None)
    }

    /// The values for a dead letter, which for a pinned message are those of its model.
    pub fn kept_values(&self) -> &KeptValues {
        let pinned = self.route.pinned_values.as_ref().filter(|values| !values.is_empty());
        pinned.unwrap_or(&self.decisions.kept_values)
    }

    /// The indexes of the columns that the payload leaves out.
    pub fn stripped_columns(&self) -> &[usize] {
        self.stripped_columns.as_slice()
    }

    /// What the rules can see of the message apart from its payload and headers.
    pub(in crate::fanout) fn context(&self) -> MessageContext<'_> {
        context_of(self.route, &self.source_message)
    }

    /// The present payload, and the headers as far as a rule or a transform has needed them.
    pub fn parts(&self) -> Option<MessageParts<'_>> {
        let payload = self.payload.as_deref().or(self.source_message.payload())?;
        Some(MessageParts::of(&self.route.rules.plan, payload, &self.encoded_headers))
    }

    /// Sends the message along a pinned route, in place of the one that its rules have chosen. A
    /// message that matched a `drop` rule was not transformed, so its transforms run now.
    pub fn pin_to(
        &mut self,
        route: &'r BoundRoute,
        scratch: &mut TransformBuffers,
    ) -> Result<(), M::Error> {
        let was_dropped = self.is_dropped();
        self.route = route;
        self.decisions.choice = None;
        if !was_dropped || self.is_dropped() {
            return Ok(());
        }
        scratch.recycle_payload_buffer(self.payload.take().unwrap_or_default());
        self.apply_transforms(scratch, |_, _| {})
    }

    /// The index of the written rule that drops the message whatever its payload and headers are.
    #[cold]
    pub fn rule_that_drops_it_unread(&self) -> Option<usize> {
        let route = self.route;
        let rules =
            if route.written.is_empty() { &route.rules.after_split } else { &*route.written };
        let buffers = &mut FieldBuffers::default();
        let mut reader = MessageReader::new(self.context(), None, &[], buffers);
        let mut doubts = Vec::new();
        let choice = route.choose(rules, &mut reader, &mut doubts).ok()?;
        route
            .rule_index(choice.as_ref())
            .filter(|_| doubts.is_empty() && route.drops(choice.as_ref()))
    }

    /// Makes the payload that of a dead letter for a message with this defect: the value that the
    /// source could not send, or else the key. Returns whether it is that value.
    #[cold]
    pub fn replace_payload_for_defect(&mut self, value: Option<Vec<u8>>) -> bool {
        let value = value.filter(|_| !self.route.rules.plan.hides_fields());
        let has_value = value.is_some();
        self.payload = Some(value.unwrap_or_else(|| self.redacted_key()));
        has_value
    }

    /// Restores the routing columns that `strip` removed. A dead letter needs them, because its
    /// topic's name does not carry their values.
    pub fn restore_stripped_columns(
        &mut self,
        scratch: &mut TransformBuffers,
    ) -> Result<(), M::Error> {
        if self.split_progress.is_some()
            || std::mem::take(&mut self.stripped_columns).as_slice().is_empty()
        {
            return Ok(());
        }
        scratch.recycle_payload_buffer(self.payload.take().unwrap_or_default());
        self.apply_transforms(scratch, |_, _| {})
    }

    #[inline]
    fn apply_transforms(
        &mut self,
        scratch: &mut TransformBuffers,
        mut observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Result<(), M::Error> {
        let route = self.route;
        let Some(transforms) = &route.transforms else { return Ok(()) };
        if !self.prepare_parts(transforms.reads_headers, scratch)? {
            return Ok(());
        }
        let identity = self.source_message.identity();
        let original = self.source_message.payload().unwrap_or_default();
        let input = TransformInput {
            route,
            context: context_of(route, &self.source_message),
            original_payload: original,
            headers: &self.encoded_headers,
            message_id_and_origin_us: identity,
            first_transform_index: 0,
        };
        match transforms.apply(input, &mut self.payload, &mut self.decisions, scratch, &mut observe)
        {
            None => self.finish_transforms(scratch),
            Some((elements, next_transform)) => {
                self.split_progress = Some(Box::new(SplitProgress {
                    array_payload: self.payload.take(),
                    element_ranges: elements,
                    elements_taken: 0,
                    element_id_and_origin_us: identity,
                    parent_id_and_origin_us: identity,
                    decisions_before_split: std::mem::take(&mut self.decisions),
                    next_transform_index: next_transform,
                }));
                self.advance_to_next_element(scratch, observe);
            }
        }
        Ok(())
    }

    /// Whether `split` found an empty array, so that the source's message yields no message at all.
    #[inline]
    pub fn is_empty_split(&self) -> bool {
        self.split_progress.as_ref().is_some_and(|split| split.element_ranges.is_empty())
    }

    /// Moves on to the next element of a split, and applies the remaining transforms to it. Returns
    /// false if there is none.
    #[inline]
    pub fn advance_to_next_element(
        &mut self,
        scratch: &mut TransformBuffers,
        observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> bool {
        let Some(split) = self.split_progress.as_deref_mut() else { return false };
        let Some(range) = split.element_ranges.get(split.elements_taken).cloned() else {
            return false;
        };
        let route = self.route;
        let Some(transforms) = &route.transforms else { return false };
        let array_payload =
            split.array_payload.as_deref().or(self.source_message.payload()).unwrap_or_default();
        let original = &array_payload[range];
        split.element_id_and_origin_us.0 = element_message_id(
            split.parent_id_and_origin_us.0,
            split.parent_id_and_origin_us.1,
            split.elements_taken,
            original,
        );
        split.elements_taken += 1;
        self.decisions = split.decisions_before_split.clone();
        // If a transform before the split could not read the payload, count that once, with the
        // first element, and not for every element.
        split.decisions_before_split.unreadable_but_passed = None;
        scratch.recycle_payload_buffer(self.payload.take().unwrap_or_default());
        let identity = split.element_id_and_origin_us;
        let first = split.next_transform_index;
        let input = TransformInput {
            route,
            context: context_of(route, &self.source_message),
            original_payload: original,
            headers: &self.encoded_headers,
            message_id_and_origin_us: identity,
            first_transform_index: first,
        };
        transforms.apply(input, &mut self.payload, &mut self.decisions, scratch, observe);
        if self.payload.is_none() {
            self.payload.insert(scratch.take_payload_buffer()).extend_from_slice(original);
        }
        self.finish_transforms(scratch);
        true
    }

    /// Sets the payload of a refused message, and frees large buffers.
    #[inline]
    fn finish_transforms(&mut self, scratch: &mut TransformBuffers) {
        if let Some(cause) = self.refusal(true) {
            self.refuse_as_undecided(cause);
        }
        // The `encode` transform runs after all field edits. A payload that it refuses has already
        // lost the fields that were to be removed, so it stays as it is.
        if self
            .decisions
            .unreadable_and_refused
            .is_some_and(|refusal| !refusal.is_from_encode_transform)
        {
            self.replace_refused_payload(scratch);
        }
        scratch.free_oversized_buffers();
    }

    /// Returns to the original payload, so that a replay can transform it again. If the source
    /// hides fields, only the key is kept, because those must not reach even the dead-letter topic.
    #[cold]
    fn replace_refused_payload(&mut self, scratch: &mut TransformBuffers) {
        let payload = match self.untransformed_part() {
            None => Some(self.redacted_key()),
            Some(UntransformedPart::Element) => Some(self.current_element().to_vec()),
            Some(UntransformedPart::Message) => {
                // The source's message writes its payload again, with its routing columns.
                self.stripped_columns = Stripped::default();
                None
            }
        };
        let replaced = std::mem::replace(&mut self.payload, payload);
        scratch.recycle_payload_buffer(replaced.unwrap_or_default());
    }

    /// What the dead letter holds if routing, `split` or a field transform refuses this message,
    /// or `None` if it holds only the key.
    pub fn untransformed_part(&self) -> Option<UntransformedPart> {
        let plan = &self.route.rules.plan;
        let is_kept = plan.routing.admission.dead_letter.is_some() && !plan.hides_fields();
        is_kept.then_some(match self.split_progress {
            Some(_) => UntransformedPart::Element,
            None => UntransformedPart::Message,
        })
    }

    /// The present element of a split, as the array has it.
    fn current_element(&self) -> &[u8] {
        let Some(split) = self.split_progress.as_deref() else { return &[] };
        let array_payload = split.array_payload.as_deref().or(self.source_message.payload());
        let range = split.element_ranges[..split.elements_taken].last().cloned();
        &array_payload.unwrap_or_default()[range.unwrap_or_default()]
    }

    /// The row's key without the columns that the transforms hide, or `None` if they hide none.
    /// This matters with `REPLICA IDENTITY FULL`, where every column is in the key.
    fn key_without_removed_columns(&self) -> Option<String> {
        let transforms = self.route.transforms.as_ref().filter(|it| it.plan.has_tables)?;
        let key = String::from_utf8_lossy(&self.source_message.key()).into_owned();
        let rest = json_without_members(&key, |name| transforms.hides_column(name));
        (rest != key).then_some(rest)
    }

    fn redacted_key(&self) -> Vec<u8> {
        self.key_without_removed_columns()
            .map_or_else(|| self.source_message.key(), String::into_bytes)
    }

    /// The values that have routed the message, for an operator. A value that a transform removes
    /// is not shown.
    pub fn describe_routing_values(&self) -> String {
        if let Some(why) = self.decisions.unreadable_and_refused {
            let doubt = self.decisions.doubts.iter().find(|it| Some(it.cause) == why.undecided());
            if let Some(doubt) = doubt {
                return format!("an unknown value ({})", self.describe_doubt(doubt));
            }
            return format!("a payload that {} refuses: {}", why.transform_name, why.cause);
        }
        let BoundRoute { rules, table, transforms, .. } = self.route;
        let is_removed = |name: &str| transforms.as_ref().is_some_and(|it| it.hides_column(name));
        let columns = match table.routing_columns().find(|(_, name)| is_removed(name)) {
            Some((_, name)) => format!("a value of {name} that a transform removes"),
            None => table.describe(&self.source_message),
        };
        let written = rules.plan.rules.written_values().iter();
        let written = written.filter_map(|it| Some((it.name.to_string(), it.name.selector()?)));
        let of_transform = rules.plan.route().and_then(|route| route.topic.as_ref());
        let of_transform = of_transform.map(|selector| (selector.to_string(), selector));
        let parts = written.chain(of_transform).filter_map(|(name, selector)| {
            let value = self.parts()?.any_depth(selector);
            (!matches!(value.kind, ValueKind::Unknown(_))).then(|| format!("{name} = {value}"))
        });
        let columns = Some(columns).filter(|text| !text.is_empty());
        Vec::from_iter(columns.into_iter().chain(parts)).join(", ")
    }

    /// Wraps a message without running its rules and transforms.
    /// [`TransformedMessage::route_and_transform`] runs them.
    #[inline]
    pub fn untransformed(route: &'r BoundRoute, message: M) -> TransformedMessage<'r, M> {
        TransformedMessage {
            route,
            oversized_payload_len: None,
            decisions: TransformDecisions::default(),
            source_message: message,
            stripped_columns: Stripped::default(),
            payload: None,
            encoded_headers: Vec::new(),
            split_progress: None,
        }
    }

    /// Wraps a message that only the keys for columns and tables can route, because its payload is
    /// too large to read.
    pub fn unread(route: &'r BoundRoute, message: M) -> TransformedMessage<'r, M> {
        let mut unread = TransformedMessage::untransformed(route, message);
        let TransformDecisions { choice, doubts, .. } = &mut unread.decisions;
        *choice = route.choose_by_keys_with_doubts(&unread.source_message, doubts);
        unread
    }

    /// Returns the message's buffers to `scratch`, for the next message.
    #[inline]
    pub fn recycle_buffers(mut self, scratch: &mut TransformBuffers) {
        if let Some(buffer) = self.payload {
            scratch.recycle_payload_buffer(buffer);
        }
        if self.encoded_headers.capacity() > 0 {
            self.encoded_headers.clear();
            scratch.spare_header_buffer = self.encoded_headers;
        }
    }
}

impl<M: SourceMessage> Columns for TransformedMessage<'_, M> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.source_message.text(index)
    }

    fn is_unsent(&self, index: usize) -> bool {
        self.source_message.is_unsent(index)
    }
}

impl<M: SourceMessage> SourceMessage for TransformedMessage<'_, M> {
    type Error = M::Error;

    fn identity(&mut self) -> (u128, u64) {
        match &self.split_progress {
            Some(split) => split.element_id_and_origin_us,
            None => self.source_message.identity(),
        }
    }

    /// The value by which `exactly_once` recognizes the message. For an element of a split array it
    /// includes a hash of the element's bytes, because reading the same source position again may
    /// yield a different array.
    fn position(&mut self) -> MessagePosition {
        let position = self.source_message.position();
        let Some(split) = self.split_progress.as_deref() else { return position };
        let seed = split.elements_taken as u64;
        position.mixed(XxHash3_128::oneshot_with_seed(seed, self.current_element()))
    }

    fn has_opaque_headers(&self) -> bool {
        self.source_message.has_opaque_headers()
    }

    fn payload(&self) -> Option<&[u8]> {
        self.payload.as_deref().or_else(|| self.source_message.payload())
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<M::Error>> {
        let Some(payload) = &self.payload else {
            return self.source_message.write_payload(out, self.stripped_columns.as_slice());
        };
        if ZERO_COPY_PAYLOAD_SIZES.contains(&payload.len()) {
            append_reusing_payload_buffer(out, self.payload.take().unwrap_or_default());
        } else {
            out.extend_from_slice(payload);
        }
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        self.source_message.write_headers(out);
    }

    fn request_headers(&self) -> &[u8] {
        self.source_message.request_headers()
    }

    fn key(&self) -> Vec<u8> {
        self.redacted_key()
    }

    fn describe(&self) -> String {
        let element = self
            .split_progress
            .as_ref()
            .map(|split| format!("element {} of ", split.elements_taken));
        let row = match self.key_without_removed_columns() {
            Some(key) => self.source_message.describe_with_key(&shortened(key.as_bytes())),
            None => self.source_message.describe(),
        };
        element.unwrap_or_default() + &row
    }

    fn origin(&self) -> MessageOrigin<'_> {
        self.source_message.origin()
    }

    fn payload_defect(&self, error: &M::Error) -> Option<PayloadDefect> {
        self.source_message.payload_defect(error)
    }

    fn check_text(&self) -> Result<(), M::Error> {
        // The source has checked its text while it wrote the payload.
        if self.payload.is_some() { Ok(()) } else { self.source_message.check_text() }
    }

    fn mark_held(&mut self) {
        self.source_message.mark_held();
    }
}

#[inline]
fn context_of<'a>(route: &'a BoundRoute, message: &'a impl SourceMessage) -> MessageContext<'a> {
    MessageContext { table: &route.table, row: message, origin: message.origin() }
}

/// Appends `payload` to `out` by moving the short `out` into the payload's buffer, so that no
/// second large buffer is needed.
#[cold]
fn append_reusing_payload_buffer(out: &mut Vec<u8>, mut payload: Vec<u8>) {
    let len = payload.len();
    payload.reserve_exact(out.len() + USER_HEADER_ROOM_BYTES);
    payload.extend_from_slice(out);
    payload.copy_within(..len, out.len());
    payload[..out.len()].copy_from_slice(out);
    payload.shrink_to(payload.len() + USER_HEADER_ROOM_BYTES);
    *out = payload;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_follows_what_the_record_has_whichever_is_longer() {
        for (record, payload) in [("", "abc"), ("12", "abcde"), ("12345", "ab")] {
            let mut out = record.as_bytes().to_vec();
            append_reusing_payload_buffer(&mut out, payload.into());
            assert_eq!(out, format!("{record}{payload}").into_bytes());
        }
    }
}
