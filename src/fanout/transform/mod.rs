//! Applies a source's transforms to one payload, in the order of the configuration.
//!
//! The `route` transform reads a value without copying the payload, and selects one of the routes
//! that were computed at the start. The message then continues like a row of a table with a fixed
//! destination. The field transforms write a new payload into reused buffers. After `split`, the
//! remaining transforms apply to each element of the array.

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

use hashbrown::HashMap;

pub(super) use self::encode::encode_payload;
use self::fields::FieldEditor;
pub(crate) use self::growth::{DEAD_LETTER_HEADER_BYTES, MAX_INPUT_GROWTH_BYTES};
use self::object::{JsonObject, JsonObjectBuffers, ValueChange};
pub(crate) use self::prepared::TransformedMessage;
pub(crate) use self::scan::ScanError;
use self::scan::{JsonDepthLimit, JsonScanner};
use self::select::{MessageParts, RoutingScalar};
pub(crate) use self::split::max_messages_per_payload;
use super::dead_letter::{MAX_MATCH_BYTES, RouteOrigin};
use super::naming::is_blank;
use super::partition;
use super::route::BoundRoute;
use crate::batch::TopicName;
use crate::config::selection::NamePattern;
use crate::config::{DeliveryPlan, Edit, FieldTransform, OnAdmissionFailure, Selector, Transform};

/// The reason that status and dead letters give for a message that a transform refuses.
pub(crate) const UNREADABLE_PAYLOAD_REASON: &str = "unreadable";
/// A scratch buffer that has grown beyond this size is freed after use instead of being kept.
const MAX_REUSED_BUFFER_BYTES: usize = 1 << 20;

/// The transforms of a source, with a route for each value in the mapping of its `route` transform.
#[derive(Debug)]
pub(crate) struct Transforms {
    plan: Arc<DeliveryPlan>,
    routes_by_value: HashMap<Box<[u8]>, BoundRoute>,
    /// The patterns of the mapping, in the order in which they are tried.
    routes_by_pattern: Vec<(String, BoundRoute)>,
    /// The route of `topic_template`.
    route_named_after_value: Option<BoundRoute>,
    /// Whether a dead letter or the template needs [`TransformBuffers::unmapped_value`].
    keeps_unmapped_value: bool,
    /// The route of a message whose value is not in the mapping of the `route` transform, if there
    /// is a default destination.
    route_for_unmapped_value: Option<BoundRoute>,
    /// Whether a transform reads the headers, so that they must be encoded for every message.
    reads_headers: bool,
    /// Whether a message that a transform refuses becomes a dead letter with its original payload.
    keeps_refused_payload: bool,
}

/// What one transform did with a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransformOutcome<'a> {
    /// The `route` transform found this value in its mapping.
    Mapped(&'a RoutingScalar<'a>),
    /// The value is no key of the mapping, but matches this pattern.
    Matched(&'a RoutingScalar<'a>, &'a str),
    /// The mapping lacks this value, and `topic_template` names the topic after it.
    Named(&'a RoutingScalar<'a>),
    /// The mapping of the `route` transform lacks this value.
    Unmapped(&'a RoutingScalar<'a>),
    /// The value that the `route` transform reads is absent, null, an array or an object.
    NoValue,
    /// The partition key, if the message has one.
    Key(Option<&'a RoutingScalar<'a>>),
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
    fn new(transform: &Transform, cause: ScanError) -> UnreadablePayload {
        let is_encoding = matches!(transform, Transform::Encode(_));
        UnreadablePayload {
            transform_name: transform.name(),
            cause,
            is_from_encode_transform: is_encoding,
        }
    }
}

/// What the transforms have decided about a message, apart from its payload.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TransformDecisions<'t> {
    pub(super) chosen_route: Option<&'t BoundRoute>,
    /// The hash of the partition key that a transform chose, in little-endian order.
    partition_key_hash: Option<[u8; 4]>,
    /// Whether [`TransformBuffers::unmapped_value`] belongs to this message.
    has_unmapped_value: bool,
    /// The first transform that could not read the payload and let it pass unchanged.
    pub unreadable_but_passed: Option<UnreadablePayload>,
    /// The transform that could not read the payload and refused the message.
    pub unreadable_and_refused: Option<UnreadablePayload>,
}

/// A message as it enters the transforms, or the remaining ones after a split.
#[derive(Clone, Copy)]
struct TransformInput<'a> {
    /// The payload as the source gave it. The transforms read it until one of them has written a
    /// new payload.
    original_payload: &'a [u8],
    headers: &'a [u8],
    /// The message id, and its origin time in microseconds.
    message_id_and_origin_us: (u128, u64),
    /// The index of the first transform to apply.
    first_transform_index: usize,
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
    scanner: JsonScanner,
    spare_object_buffers: Vec<JsonObjectBuffers>,
    /// Empty payload buffers. A transform reads one and writes another, so two suffice.
    spare_payload_buffers: [Vec<u8>; 2],
    /// An empty buffer for the headers that the transforms read.
    spare_header_buffer: Vec<u8>,
    /// The beginning of the latest value that was no key of the `route` transform's mapping. A
    /// later transform may remove it from the payload, and a dead letter needs it for its replay.
    /// A value that is cut is still too long to name a topic.
    pub unmapped_value: Vec<u8>,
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
    pub fn count_unreadable(&mut self, decisions: &TransformDecisions<'_>) -> Option<String> {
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
        if self.scanner.capacity() + objects > MAX_REUSED_BUFFER_BYTES {
            self.scanner = JsonScanner::default();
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
    /// Prepares the plan's transforms. `bind` computes the route to a destination of the mapping,
    /// or to the default destination if it is given `None`.
    pub(super) fn new(
        plan: Arc<DeliveryPlan>,
        mut bind: impl FnMut(Option<&TopicName>) -> BoundRoute,
    ) -> Transforms {
        let mapping = plan.route().into_iter().flat_map(|route| &route.mapping);
        let mapped = mapping.map(|(value, to)| {
            let mut route = bind(Some(to));
            route.dead_letter_origin = Some(Arc::new(RouteOrigin::Mapping(value.clone())));
            (value.as_bytes().into(), route)
        });
        let mapped = mapped.collect();
        let patterns = plan.route().into_iter().flat_map(|route| route.patterns());
        let routes_by_pattern = patterns.map(|(key, to)| (key.clone(), bind(Some(to)))).collect();
        let route_named_after_value =
            plan.value_template().map(|template| bind(None).with_value_template(template));
        let keeps_unmapped_value =
            route_named_after_value.is_some() || plan.routing.admission.dead_letter.is_some();
        // A `route` transform without a topic selector sends every message to the default
        // destination. Those messages must not be counted as unmatched.
        let is_fixed = plan.route().is_some_and(|route| route.topic.is_none());
        let unmapped = plan.routing.default.as_ref().map(|to| bind(is_fixed.then_some(to)));
        let reads_headers = plan.splits() || plan.routing_headers().next().is_some();
        let keeps_refused_payload = !plan.hides_fields()
            && plan.routing.admission.on_failure == OnAdmissionFailure::DeadLetter;
        Transforms {
            plan,
            keeps_refused_payload,
            routes_by_value: mapped,
            routes_by_pattern,
            route_named_after_value,
            keeps_unmapped_value,
            route_for_unmapped_value: unmapped,
            reads_headers,
        }
    }

    /// Whether any transform may change or refuse a payload.
    pub(super) fn may_change_payload(&self) -> bool {
        let edits = |transform: &Transform| {
            !matches!(transform, Transform::Route(_) | Transform::PartitionKey(_))
        };
        self.plan.transforms.iter().any(edits)
    }

    /// Applies the transforms from `input.first_transform_index` on, and leaves a changed payload
    /// in `rewritten`.
    ///
    /// It stops at a split, and then returns the byte ranges of the elements and the index of the
    /// next transform.
    fn apply<'t>(
        &'t self,
        input: TransformInput<'_>,
        rewritten: &mut Option<Vec<u8>>,
        decisions: &mut TransformDecisions<'t>,
        scratch: &mut TransformBuffers,
        mut observe: impl FnMut(&Transform, TransformOutcome<'_>),
    ) -> Option<(Vec<Range<usize>>, usize)> {
        let stamp = input.message_id_and_origin_us;
        let transforms = self.plan.transforms.iter().enumerate();
        for (index, transform) in transforms.skip(input.first_transform_index) {
            let payload = rewritten.as_deref().unwrap_or(input.original_payload);
            let unreadable = |cause| Some(UnreadablePayload::new(transform, cause));
            let mut observe = |outcome: TransformOutcome<'_>| observe(transform, outcome);
            match transform {
                Transform::Route(_) | Transform::PartitionKey(_) => {
                    let parts = self.message_parts(payload, input.headers);
                    self.apply_route_transform(transform, parts, decisions, scratch, observe);
                }
                Transform::Split(path) => {
                    let array = TransformInput {
                        original_payload: payload,
                        first_transform_index: index + 1,
                        ..input
                    };
                    match self.split(array, path, *decisions, scratch) {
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
                    let result = encode_payload(encoding, payload, stamp.1, &mut out);
                    observe(result.map_or_else(TransformOutcome::Unreadable, |()| {
                        TransformOutcome::Rewritten
                    }));
                    decisions.unreadable_and_refused = result.err().and_then(unreadable);
                    let free = if result.is_ok() { rewritten.replace(out) } else { Some(out) };
                    scratch.recycle_payload_buffer(free.unwrap_or_default());
                }
            }
            if decisions.unreadable_and_refused.is_some() {
                break;
            }
        }
        None
    }

    /// The byte ranges of the elements of the array at `path`, or `None` if there is no array.
    fn split<'t>(
        &'t self,
        array: TransformInput<'_>,
        path: &[String],
        decisions: TransformDecisions<'t>,
        scratch: &mut TransformBuffers,
    ) -> Result<Option<Vec<Range<usize>>>, ScanError> {
        let json = array.original_payload;
        let max = max_messages_per_payload(array.headers.len());
        let elements = split::array_element_ranges(json, path, max, &mut scratch.scanner)?;
        if let Some(elements) = &elements {
            self.check_growth_of_split(array, elements, decisions, scratch)?;
        }
        Ok(elements)
    }

    /// Records that `transform` cannot read the payload, and whether the message is refused for it.
    fn note_unreadable(
        &self,
        decisions: &mut TransformDecisions<'_>,
        transform: &Transform,
        cause: ScanError,
    ) {
        decisions.unreadable_and_refused = refusal_for_unreadable(&self.plan, transform, cause);
        decisions.unreadable_but_passed.get_or_insert(UnreadablePayload::new(transform, cause));
    }

    /// Whether a transform may remove this column of a row.
    fn may_remove_column(&self, column: &str) -> bool {
        self.plan.transforms.iter().any(|transform| {
            let Transform::Fields(FieldTransform { edit, .. }) = transform else { return false };
            matches!(edit, Edit::Object(object) | Edit::Objects(object)
                if fields::may_remove_column(object, column))
        })
    }

    fn message_parts<'a>(&self, payload: &'a [u8], headers: &'a [u8]) -> MessageParts<'a> {
        MessageParts { payload, headers, may_be_web_form: self.plan.has_forms }
    }

    /// Describes the field or header that the `route` transform reads, with its value in this
    /// message, for an operator.
    fn describe_routing_field(&self, payload: &[u8], headers: &[u8]) -> Option<String> {
        let selector = self.plan.route()?.topic.as_ref()?;
        let value = self
            .message_parts(payload, headers)
            .read_selected_value(selector, &mut JsonScanner::default())
            .ok()?;
        Some(format!("{selector} = {}", value.map_or("NULL".to_owned(), |value| value.to_string())))
    }

    /// The route for a value that is no key of the mapping, and the rule that gives it.
    fn route_without_exact_key<'t: 'v, 'v>(
        &'t self,
        value: &'v RoutingScalar<'v>,
    ) -> (Option<&'t BoundRoute>, TransformOutcome<'v>) {
        if !self.routes_by_pattern.is_empty() {
            let text = String::from_utf8_lossy(&value.text);
            for (pattern, route) in &self.routes_by_pattern {
                if NamePattern::text_matches(pattern, &text) {
                    return (Some(route), TransformOutcome::Matched(value, pattern));
                }
            }
        }
        match &self.route_named_after_value {
            Some(route) if !is_blank(&value.text) => (Some(route), TransformOutcome::Named(value)),
            _ => (self.route_for_unmapped_value.as_ref(), TransformOutcome::Unmapped(value)),
        }
    }

    /// Applies a `route` transform, which chooses the destination, the partition key or both.
    fn apply_route_transform<'t>(
        &'t self,
        transform: &Transform,
        parts: MessageParts<'_>,
        decisions: &mut TransformDecisions<'t>,
        scratch: &mut TransformBuffers,
        mut observe: impl FnMut(TransformOutcome<'_>),
    ) {
        let TransformBuffers { scanner, unmapped_value, .. } = scratch;
        let [topic, key] = transform.selectors();
        let mut select = |selector: &Selector| parts.read_selected_value(selector, scanner);
        match topic.map(&mut select) {
            Some(Ok(Some(value))) => {
                let mapped = self.routes_by_value.get(&*value.text);
                let (route, outcome) = match mapped {
                    Some(_) => (mapped, TransformOutcome::Mapped(&value)),
                    None => self.route_without_exact_key(&value),
                };
                decisions.chosen_route = route;
                if mapped.is_none() && self.keeps_unmapped_value {
                    unmapped_value.clear();
                    unmapped_value.extend(value.text.iter().take(MAX_MATCH_BYTES));
                    decisions.has_unmapped_value = true;
                }
                observe(outcome);
            }
            Some(Ok(None)) => observe(TransformOutcome::NoValue),
            Some(Err(cause)) => observe(TransformOutcome::Unreadable(cause)),
            None if matches!(transform, Transform::Route(_)) => {
                decisions.chosen_route = self.route_for_unmapped_value.as_ref();
            }
            None => {}
        }
        if let Some(key) = key {
            let value = select(key).unwrap_or_default();
            decisions.partition_key_hash =
                value.as_ref().map(|value| partition::hash(&value.text).to_le_bytes());
            observe(TransformOutcome::Key(value.as_ref()));
        }
    }
}

/// Decides whether a payload that the transform `failed` cannot read is refused, and by which
/// transform. After a failed split or unwrap, a later transform that removes fields would look for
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
    let removal = later.find(|&other| other.is_removal() && refuses(other))?;
    Some(UnreadablePayload::new(removal, cause))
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

/// The text that the route transform reads in a message with this payload and these user headers.
pub(super) fn routing_value_text(
    plan: &DeliveryPlan,
    selector: &Selector,
    payload: &[u8],
    headers: &[u8],
) -> Option<Vec<u8>> {
    let parts = MessageParts { payload, headers, may_be_web_form: plan.has_forms };
    Some(parts.read_selected_value(selector, &mut JsonScanner::default()).ok()??.text.into_owned())
}

/// The JSON object `json` without white space between its members, and without those in `names`.
pub(super) fn json_without_fields(json: &str, names: &[String]) -> String {
    json_without_members(json, |name| names.iter().any(|other| other == name))
}

fn json_without_members(json: &str, is_named: impl Fn(&str) -> bool) -> String {
    let (mut scanner, mut buffers, mut out) = Default::default();
    let Ok(Some(mut object)) = JsonObject::parse(json.as_bytes(), &mut scanner, &mut buffers)
    else {
        return json.to_owned();
    };
    let _ = object.rewrite_members(|name, _, _| {
        Ok(if is_named(name) { ValueChange::Remove } else { ValueChange::Keep })
    });
    object.write(&mut out);
    String::from_utf8_lossy(&out).into_owned()
}

/// The text of the member `name` of the JSON object `json`, as it is written.
pub(super) fn json_field_text<'j>(json: &'j str, name: &String) -> Option<&'j str> {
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
    let TransformBuffers { scanner, spare_object_buffers: buffers, .. } = scratch;
    let mut editor = FieldEditor {
        scanner,
        spare_object_buffers: buffers,
        message_id_and_origin_us: identity,
        original_payload_len: payload.len(),
    };
    let change = editor.edit_payload(&transform.edit, payload, &mut out);
    if change == Ok(ValueChange::Replace) {
        return Ok(Some(out));
    }
    scratch.recycle_payload_buffer(out);
    change.map(|_| None)
}
