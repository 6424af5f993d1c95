//! Applies a source's transforms to one payload, in the order of the configuration.
//!
//! The `route` transform reads a value without copying the payload, and runs its rules
//! ([`choose`]). The field transforms write a new payload into reused buffers. After `split`, the
//! written rules and the remaining transforms apply to each element of the array.

mod choose;
mod encode;
mod fields;
mod growth;
mod object;
mod prepared;
mod scan;
mod select;
mod split;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::slice;
use std::sync::Arc;

use self::choose::RuleStep;
pub(super) use self::encode::encode_payload;
use self::fields::FieldEditor;
pub(crate) use self::growth::MAX_INPUT_GROWTH_BYTES;
use self::object::{JsonObjectBuffers, ValueChange, close_object};
pub(crate) use self::prepared::TransformedMessage;
use self::scan::JsonDepthLimit;
pub(super) use self::scan::JsonScanner;
pub(crate) use self::scan::ScanError;
pub(crate) use self::select::{MessageParts, MessageValue};
pub(crate) use self::split::max_messages_per_payload;
use super::admission::{Disposition, LetterContent, disposition_of_unsendable};
use super::dead_letter::{KeptValues, fields_for_letters};
use super::route::{BoundRoute, Choice};
use super::rules::Doubt;
use super::rules::message::{FieldBuffers, MessageContext};
use crate::config::rules::{Cause, RuleValue};
use crate::config::{DeliveryPlan, Edit, FieldTransform, Risk, Transform};

/// The reason that status and dead letters give for a message that a transform refuses.
pub(crate) const UNREADABLE_PAYLOAD_REASON: &str = "unreadable";
/// A scratch buffer that has grown beyond this size is freed after use instead of being kept.
const MAX_REUSED_BUFFER_BYTES: usize = 1 << 20;

/// The transforms of a source.
#[derive(Debug)]
pub(crate) struct Transforms {
    plan: Arc<DeliveryPlan>,
    /// The fields of the written rules that a dead letter records, because a transform may change
    /// them.
    fields_for_letters: Vec<RuleValue>,
    /// Whether a transform reads the headers, so that they must be encoded for every message.
    reads_headers: bool,
}

/// What one transform did with a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransformOutcome<'a> {
    /// The written rules or the `route` transform have read these parts of the message. The rule
    /// that has matched so far has this index.
    Routed(MessageParts<'a>, Option<usize>),
    /// The payload has an array of this many elements.
    Split(usize),
    Rewritten,
    Unchanged,
    Unreadable(ScanError),
}

/// The name of a transform that could not read a payload, and the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{transform_name} cannot read it: {cause}")]
pub(crate) struct UnreadablePayload {
    pub transform_name: &'static str,
    pub cause: ScanError,
    /// Whether the transform is [`Transform::Encode`]. That runs after all edits, so the payload
    /// contains no field that was to be removed and may go into a dead letter.
    pub is_from_encode_transform: bool,
}

impl UnreadablePayload {
    /// What the dead letter of the refused message would contain.
    pub fn letter_content(self, plan: &DeliveryPlan) -> LetterContent {
        match plan.hides_fields() && !self.is_from_encode_transform {
            true => LetterContent::KeyOnly,
            false => LetterContent::Whole,
        }
    }

    /// What becomes of the refused message. One that routing could not decide is never dropped.
    pub fn disposition(self, plan: &DeliveryPlan) -> Disposition {
        let letter = self.letter_content(plan);
        let is_letter_allowed =
            letter == LetterContent::Whole || plan.accepted_risks.has(Risk::LetterWithoutPayload);
        match (self.undecided(), &plan.routing.admission.dead_letter) {
            (None, _) => disposition_of_unsendable(plan, letter),
            (Some(_), Some(_)) if is_letter_allowed => Disposition::DeadLetter,
            (Some(_), _) => Disposition::Keep,
        }
    }

    /// Why routing could not decide, if that is why the message is refused.
    pub fn undecided(self) -> Option<Cause> {
        let ScanError::Undecided(cause) = self.cause else { return None };
        Some(cause)
    }

    fn of_routing(cause: Cause) -> UnreadablePayload {
        UnreadablePayload {
            transform_name: "routing",
            cause: ScanError::Undecided(cause),
            is_from_encode_transform: false,
        }
    }

    fn new(transform: &Transform, cause: ScanError) -> UnreadablePayload {
        let is_encoding = matches!(transform, Transform::Encode(_));
        UnreadablePayload {
            transform_name: transform.name(),
            cause,
            is_from_encode_transform: is_encoding,
        }
    }
}

/// What the rules and the transforms have decided about a message, apart from its payload.
#[derive(Clone, Debug, Default)]
pub(crate) struct TransformDecisions {
    pub(super) choice: Option<Choice>,
    /// The hash of the partition key that the `route` transform has read.
    pub(super) key_hash: Option<u32>,
    pub(super) kept_values: KeptValues,
    /// The values that routing has needed and could not read.
    pub(super) doubts: Vec<Doubt>,
    /// The first transform that could not read the payload and let it pass unchanged.
    pub unreadable_but_passed: Option<UnreadablePayload>,
    /// The transform that could not read the payload and refused the message.
    pub unreadable_and_refused: Option<UnreadablePayload>,
}

/// A message as it enters the transforms, or the remaining ones after a split.
#[derive(Clone, Copy)]
struct TransformInput<'a> {
    route: &'a BoundRoute,
    context: MessageContext<'a>,
    /// The payload as the source gave it. The transforms read it until one of them has written a
    /// new payload.
    original_payload: &'a [u8],
    headers: &'a [u8],
    /// The message id, and its origin time in microseconds.
    message_id_and_origin_us: (u128, u64),
    /// The index of the first transform to apply.
    first_transform_index: usize,
}

impl<'a> TransformInput<'a> {
    /// The input of the transforms after the one at `index`, which has left this payload.
    fn after(self, index: usize, payload: &'a [u8]) -> TransformInput<'a> {
        TransformInput { original_payload: payload, first_transform_index: index + 1, ..self }
    }
}

/// The numbers of messages that a transform could not read, and either let pass or refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnreadableCounts {
    pub passed_unchanged: u64,
    pub refused_messages: u64,
}

/// The buffers of the transforms, kept between messages so that a message allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct TransformBuffers {
    fields: FieldBuffers,
    spare_object_buffers: Vec<JsonObjectBuffers>,
    /// Empty payload buffers. A transform reads one and writes another, so two suffice.
    spare_payload_buffers: [Vec<u8>; 2],
    /// An empty buffer for the headers that the transforms read.
    spare_header_buffer: Vec<u8>,
    pub unreadable_counts: UnreadableCounts,
}

impl TransformBuffers {
    fn take_payload_buffer(&mut self) -> Vec<u8> {
        let [first, second] = &mut self.spare_payload_buffers;
        std::mem::take(if first.capacity() > 0 { first } else { second })
    }

    /// Counts a message that a transform could not read, if this is one. Returns a warning for the
    /// first, the tenth, the hundredth and so on.
    #[inline]
    pub fn count_unreadable(&mut self, decisions: &TransformDecisions) -> Option<String> {
        let (count, label, what, why) = match decisions.unreadable_and_refused {
            Some(why) => (
                &mut self.unreadable_counts.refused_messages,
                UNREADABLE_PAYLOAD_REASON,
                "refused a message",
                why,
            ),
            None => {
                let why = decisions.unreadable_but_passed?;
                let what = "passed a message unchanged";
                (&mut self.unreadable_counts.passed_unchanged, "unparsed_payload", what, why)
            }
        };
        *count += 1;
        (10_u64.pow(count.ilog10()) == *count).then(|| {
            format!("{label}: {} {what} ({count} so far): {}", why.transform_name, why.cause)
        })
    }

    /// Frees the scanner's and the editor's buffers if a large payload has grown them beyond
    /// [`MAX_REUSED_BUFFER_BYTES`].
    fn free_oversized_buffers(&mut self) {
        let objects: usize =
            self.spare_object_buffers.iter().map(JsonObjectBuffers::capacity).sum();
        if self.fields.scanner.capacity() + objects > MAX_REUSED_BUFFER_BYTES {
            self.fields.scanner = JsonScanner::default();
            self.spare_object_buffers = Vec::new();
        }
    }

    /// Keeps a payload buffer for the next message.
    pub fn recycle_payload_buffer(&mut self, mut buffer: Vec<u8>) {
        let free = self.spare_payload_buffers.iter_mut().find(|spare| spare.capacity() == 0);
        if let Some(free) = free.filter(|_| buffer.capacity() <= MAX_REUSED_BUFFER_BYTES) {
            buffer.clear();
            *free = buffer;
        }
    }
}

impl Transforms {
    pub(super) fn new(plan: Arc<DeliveryPlan>) -> Transforms {
        Transforms {
            fields_for_letters: fields_for_letters(&plan),
            reads_headers: plan.splits() || plan.routing_headers().next().is_some(),
            plan,
        }
    }

    /// Whether a transform may change a payload.
    pub(super) fn may_change_payload(&self) -> bool {
        self.plan.edits_payloads()
    }

    /// Applies the transforms from `input.first_transform_index` on, and leaves a changed payload
    /// in `rewritten`.
    ///
    /// It stops at a split, and then returns the byte ranges of the elements and the index of the
    /// next transform.
    fn apply(
        &self,
        input: TransformInput<'_>,
        rewritten: &mut Option<Vec<u8>>,
        decisions: &mut TransformDecisions,
        scratch: &mut TransformBuffers,
        mut observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Option<(Vec<Range<usize>>, usize)> {
        let stamp = input.message_id_and_origin_us;
        let transforms = self.plan.transforms.iter().enumerate();
        for (index, transform) in transforms.skip(input.first_transform_index) {
            let payload = rewritten.as_deref().unwrap_or(input.original_payload);
            let mut observe = |outcome: TransformOutcome<'_>| observe(transform, outcome);
            match transform {
                Transform::Rules | Transform::Route(_) | Transform::PartitionKey(_) => {
                    let parts = MessageParts::of(&self.plan, payload, input.headers);
                    let is_dropped = self.run_rules(transform, input, parts, decisions, scratch);
                    let rule = input.route.rule_index(decisions.choice.as_ref());
                    observe(TransformOutcome::Routed(parts, rule));
                    if is_dropped {
                        break;
                    }
                }
                Transform::Split(path) => {
                    match self.split(input.after(index, payload), path, decisions, scratch) {
                        Ok(Some(elements)) => {
                            observe(TransformOutcome::Split(elements.len()));
                            return Some((elements, index + 1));
                        }
                        Ok(None) => observe(TransformOutcome::Unchanged),
                        Err(cause) => {
                            observe(TransformOutcome::Unreadable(cause));
                            self.note_unreadable(decisions, transform, cause);
                        }
                    }
                }
                Transform::Fields(fields) => {
                    match apply_field_transform(fields, payload, stamp, scratch) {
                        Ok(Some(edited)) => {
                            observe(TransformOutcome::Rewritten);
                            scratch.recycle_payload_buffer(
                                rewritten.replace(edited).unwrap_or_default(),
                            );
                        }
                        Ok(None) => observe(TransformOutcome::Unchanged),
                        Err(cause) => {
                            observe(TransformOutcome::Unreadable(cause));
                            self.note_unreadable(decisions, transform, cause);
                        }
                    }
                }
                Transform::Encode(encoding) => {
                    let mut out = scratch.take_payload_buffer();
                    let cause = encode_payload(encoding, payload, stamp.1, &mut out).err();
                    observe(
                        cause.map_or(TransformOutcome::Rewritten, TransformOutcome::Unreadable),
                    );
                    decisions.unreadable_and_refused =
                        cause.map(|cause| UnreadablePayload::new(transform, cause));
                    let free = if cause.is_none() { rewritten.replace(out) } else { Some(out) };
                    scratch.recycle_payload_buffer(free.unwrap_or_default());
                }
            }
            if decisions.unreadable_and_refused.is_some() {
                break;
            }
        }
        None
    }

    /// Runs the rules that stand at the place of `transform`. Returns whether one drops the
    /// message.
    #[inline]
    fn run_rules(
        &self,
        transform: &Transform,
        TransformInput { route, context, .. }: TransformInput<'_>,
        parts: MessageParts<'_>,
        decisions: &mut TransformDecisions,
        scratch: &mut TransformBuffers,
    ) -> bool {
        let step = RuleStep { route, context, decisions, buffers: &mut scratch.fields };
        if !matches!(transform, Transform::Rules) {
            let has_dead_letters = self.plan.routing.admission.dead_letter.is_some();
            step.run_transform(transform.selectors()[1], parts, has_dead_letters);
            return false;
        }
        if !route.is_pinned() {
            step.run_written(&route.rules.after_split, Some(parts));
        }
        route.drops(decisions.choice.as_ref())
    }

    /// The byte ranges of the elements of the array at `path`, or `None` if there is no array.
    fn split(
        &self,
        array: TransformInput<'_>,
        path: &[String],
        decisions: &TransformDecisions,
        scratch: &mut TransformBuffers,
    ) -> Result<Option<Vec<Range<usize>>>, ScanError> {
        let json = array.original_payload;
        let max = max_messages_per_payload(array.headers.len());
        let elements = split::array_element_ranges(json, path, max, &mut scratch.fields.scanner)?;
        if let Some(elements) = &elements {
            self.check_growth_of_split(array, elements, decisions, scratch)?;
        }
        Ok(elements)
    }

    /// Records that `transform` cannot read the payload, and whether the message is refused for it.
    fn note_unreadable(
        &self,
        decisions: &mut TransformDecisions,
        transform: &Transform,
        cause: ScanError,
    ) {
        decisions.unreadable_and_refused = refusal_for_unreadable(&self.plan, transform, cause);
        decisions.unreadable_but_passed.get_or_insert(UnreadablePayload::new(transform, cause));
    }

    /// Whether a transform may remove or mask this column of a row.
    fn hides_column(&self, column: &str) -> bool {
        hides_column(&self.plan.transforms, column)
    }
}

/// Decides whether a payload that the transform `failed` cannot read is refused, and by which
/// transform. After a failed split or unwrap, a later transform that hides fields would look for
/// them in the wrong place, so its `on_unreadable` applies too.
pub(super) fn refusal_for_unreadable(
    plan: &DeliveryPlan,
    failed: &Transform,
    cause: ScanError,
) -> Option<UnreadablePayload> {
    let refuses =
        |transform: &Transform| matches!(transform, Transform::Fields(fields) if fields.refuses);
    if refuses(failed) || cause.is_too_much_at_once() {
        return Some(UnreadablePayload::new(failed, cause));
    }
    // A source has at most one transform of each of these two kinds.
    let is_failed: fn(&Transform) -> bool = match failed {
        Transform::Split(_) => |other| matches!(other, Transform::Split(_)),
        _ if is_unwrap(failed) => is_unwrap,
        _ => return None,
    };
    let mut later = plan.transforms.iter().skip_while(|other| !is_failed(other));
    let hiding = later.find(|&other| other.hides_fields() && refuses(other))?;
    Some(UnreadablePayload::new(hiding, cause))
}

/// Whether one of these transforms may remove or overwrite the column with this name in a payload.
pub(crate) fn hides_column(transforms: &[Transform], column: &str) -> bool {
    transforms.iter().filter(|transform| transform.hides_fields()).any(|transform| {
        let Transform::Fields(FieldTransform {
            edit: Edit::Object(edit) | Edit::Objects(edit),
            ..
        }) = transform
        else {
            return false;
        };
        let levels = edit.nested.iter().map(|nested| &nested.edit).chain([edit]);
        fields::may_remove_column(edit, column)
            || levels.flat_map(|level| &level.assignments).any(|it| it.key == column)
    })
}

fn is_unwrap(transform: &Transform) -> bool {
    matches!(transform, Transform::Fields(FieldTransform { edit: Edit::Unwrap(_), .. }))
}

/// Rewrites the JSON object `json` compactly, and leaves out each member for whose name `is_named`
/// returns true.
fn json_without_members(json: &str, is_named: impl Fn(&str) -> bool) -> String {
    let mut out = vec![b'{'];
    let scanned = JsonScanner::default().for_each_object_member(json.as_bytes(), |member| {
        if !is_named(member.name) {
            out.extend([member.raw_key, member.value, b","].concat());
        }
    });
    if scanned.is_err() {
        return json.to_owned();
    }
    close_object(&mut out);
    String::from_utf8_lossy(&out).into_owned()
}

/// The text of the member `name` of the JSON object `json`, as it is written.
pub(crate) fn json_field_text<'j>(json: &'j str, name: &String) -> Option<&'j str> {
    let found = JsonScanner::default().value_at_path(
        json.as_bytes(),
        slice::from_ref(name),
        JsonDepthLimit::Unlimited,
    );
    std::str::from_utf8(found.ok()??).ok()
}

/// Applies a field transform, and returns the new payload if it differs.
fn apply_field_transform(
    transform: &FieldTransform,
    payload: &[u8],
    identity: (u128, u64),
    scratch: &mut TransformBuffers,
) -> Result<Option<Vec<u8>>, ScanError> {
    let mut out = scratch.take_payload_buffer();
    let mut editor = FieldEditor {
        scanner: &mut scratch.fields.scanner,
        spare_object_buffers: &mut scratch.spare_object_buffers,
        message_id_and_origin_us: identity,
        original_payload_len: payload.len(),
        hides: transform.hides && transform.refuses,
    };
    let change = editor.edit_payload(&transform.edit, payload, &mut out);
    if change == Ok(ValueChange::Replace) {
        return Ok(Some(out));
    }
    scratch.recycle_payload_buffer(out);
    change.map(|_| None)
}
