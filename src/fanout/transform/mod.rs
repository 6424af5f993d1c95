//! Applies a source's transforms to one payload, in the order of the configuration.
//!
//! Route reads a value in place and selects one of the routes that were bound at the start, so the
//! rest of the path treats the message like a row of a table with a fixed destination. The field
//! transforms write a new payload into buffers that are reused. After a split, the remaining
//! transforms apply to each element.

mod encode;
mod fields;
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

pub(super) use self::encode::encode;
use self::fields::Editor;
use self::object::{Change, Object, ObjectBuffers};
pub(crate) use self::prepared::Prepared;
pub(crate) use self::scan::ScanError;
use self::scan::{Nesting, Scanner};
use self::select::{Parts, Scalar};
pub(crate) use self::split::max_messages;
use super::dead_letter::Origin;
use super::partition;
use super::route::BoundRoute;
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, Edit, FieldTransform, Selector, Transform};

/// The reason, in status and in a dead letter, of a message that a transform refuses.
pub(crate) const UNREADABLE: &str = "unreadable";
/// Buffers that a large payload has grown beyond this size are released after it.
const MAX_IDLE_BYTES: usize = 1 << 20;

/// The transforms of a source, with a route for each value of the mapping.
#[derive(Debug)]
pub(crate) struct Transforms {
    plan: Arc<DeliveryPlan>,
    mapped: HashMap<Box<[u8]>, BoundRoute>,
    /// The route of a value that the mapping lacks, if there is a default destination.
    unmapped: Option<BoundRoute>,
    /// Whether every message's headers are needed.
    reads_headers: bool,
}

/// What one transform did with a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome<'a> {
    /// Route found this value in the mapping.
    Mapped(&'a Scalar<'a>),
    /// The mapping lacks this value.
    Unmapped(&'a Scalar<'a>),
    /// The value that Route reads is absent, null, an array or an object.
    NoValue,
    /// The partition key, if the message has one.
    Key(Option<&'a Scalar<'a>>),
    /// The payload has an array of this many elements.
    Split(usize),
    Rewritten,
    Unchanged,
    Unreadable(ScanError),
}

/// The name of a transform that could not read a payload, and the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{transform} cannot read it: {cause}")]
pub(crate) struct Unreadable {
    pub transform: &'static str,
    pub cause: ScanError,
}

/// What the transforms have decided about a message, apart from its payload.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Decisions<'t> {
    route: Option<&'t BoundRoute>,
    /// The hash of the partition key, little-endian.
    key: Option<[u8; 4]>,
    /// The first transform that passed the payload unread.
    pub passed: Option<Unreadable>,
    /// The transform that refused the message.
    pub refused: Option<Unreadable>,
}

/// A message before some of the transforms.
struct Input<'a> {
    /// The payload, unless one has been written.
    original: &'a [u8],
    headers: &'a [u8],
    /// The id and the origin time.
    identity: (u128, u64),
    /// The index of the first transform to apply.
    first: usize,
}

/// The messages that a transform could not read, by what became of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UnreadableCounts {
    pub passed: u64,
    pub refused: u64,
}

/// The buffers of the transforms, kept between messages so that a message allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    scanner: Scanner,
    objects: Vec<ObjectBuffers>,
    /// Empty payload buffers. A transform reads one and writes another, so two suffice.
    spare: [Vec<u8>; 2],
    /// An empty buffer for the headers that the transforms read.
    headers: Vec<u8>,
    pub unreadable: UnreadableCounts,
}

impl Scratch {
    fn take_buffer(&mut self) -> Vec<u8> {
        let [first, second] = &mut self.spare;
        std::mem::take(if first.capacity() > 0 { first } else { second })
    }

    /// Counts a message that a transform could not read, if this is one. Returns a warning for the
    /// first, the tenth, the hundredth and so on.
    #[inline]
    pub fn count_unreadable(&mut self, decisions: &Decisions<'_>) -> Option<String> {
        let (count, label, what, why) = match decisions.refused {
            Some(why) => (&mut self.unreadable.refused, UNREADABLE, "refused a message", why),
            None => {
                let (why, what) = (decisions.passed?, "passed a message unchanged");
                (&mut self.unreadable.passed, "unparsed_payload", what, why)
            }
        };
        *count += 1;
        (10_u64.pow(count.ilog10()) == *count)
            .then(|| format!("{label}: {} {what} ({count} so far): {}", why.transform, why.cause))
    }

    /// Releases the buffers that a large payload has grown.
    fn trim(&mut self) {
        let objects: usize = self.objects.iter().map(ObjectBuffers::capacity).sum();
        if self.scanner.capacity() + objects > MAX_IDLE_BYTES {
            (self.scanner, self.objects) = Default::default();
        }
    }

    /// Keeps a payload buffer for the next message.
    pub fn recycle(&mut self, mut buffer: Vec<u8>) {
        let free = self.spare.iter_mut().find(|spare| spare.capacity() == 0);
        if let Some(free) = free.filter(|_| buffer.capacity() <= MAX_IDLE_BYTES) {
            buffer.clear();
            *free = buffer;
        }
    }
}

impl Transforms {
    /// `bind` gives the route to a destination of the mapping, or for `None` to the default.
    pub(super) fn new(
        plan: Arc<DeliveryPlan>,
        mut bind: impl FnMut(Option<&TopicName>) -> BoundRoute,
    ) -> Transforms {
        let mapping = plan.route().into_iter().flat_map(|route| &route.mapping);
        let mapped = mapping.map(|(value, to)| {
            let mut route = bind(Some(to));
            route.origin = Some(Arc::new(Origin::Mapping(value.clone())));
            (value.as_bytes().into(), route)
        });
        let mapped = mapped.collect();
        // Where nothing chooses a destination, a message of the default one is not unmatched.
        let is_fixed = plan.route().is_some_and(|route| route.topic.is_none());
        let unmapped = plan.routing.default.as_ref().map(|to| bind(is_fixed.then_some(to)));
        let reads_headers = plan.splits() || plan.routing_headers().next().is_some();
        Transforms { plan, mapped, unmapped, reads_headers }
    }

    /// Whether any of them may change or refuse a payload.
    pub(super) fn edits(&self) -> bool {
        let edits =
            |it: &Transform| !matches!(it, Transform::Route(_) | Transform::PartitionKey(_));
        self.plan.transforms.iter().any(edits)
    }

    /// Transforms the payload, which is `rewritten` if that is present. A split ends the work, and
    /// gives the positions of the elements and the index of the next transform.
    fn apply<'t>(
        &'t self,
        input: Input<'_>,
        (rewritten, decisions): (&mut Option<Vec<u8>>, &mut Decisions<'t>),
        scratch: &mut Scratch,
        mut observe: impl FnMut(&Transform, Outcome<'_>),
    ) -> Option<(Vec<Range<usize>>, usize)> {
        for (index, transform) in self.plan.transforms.iter().enumerate().skip(input.first) {
            let payload = rewritten.as_deref().unwrap_or(input.original);
            let unreadable = |cause| Some(Unreadable { transform: transform.name(), cause });
            let mut observe = |outcome: Outcome<'_>| observe(transform, outcome);
            match transform {
                Transform::Route(_) | Transform::PartitionKey(_) => {
                    let parts = self.parts(payload, input.headers);
                    self.choose(transform, parts, decisions, &mut scratch.scanner, observe);
                }
                Transform::Split(path) => {
                    let max = max_messages(input.headers.len());
                    match split::elements(payload, path, max, &mut scratch.scanner) {
                        Ok(Some(elements)) => {
                            observe(Outcome::Split(elements.len()));
                            return Some((elements, index + 1));
                        }
                        Ok(None) => observe(Outcome::Unchanged),
                        Err(cause) => {
                            observe(Outcome::Unreadable(cause));
                            decisions.refused = refusal(&self.plan, transform, cause);
                            decisions.passed = decisions.passed.or(unreadable(cause));
                        }
                    }
                }
                Transform::Fields(fields) => match edit(fields, payload, input.identity, scratch) {
                    Ok(Some(edited)) => {
                        observe(Outcome::Rewritten);
                        scratch.recycle(rewritten.replace(edited).unwrap_or_default());
                    }
                    Ok(None) => observe(Outcome::Unchanged),
                    Err(cause) => {
                        observe(Outcome::Unreadable(cause));
                        decisions.refused = refusal(&self.plan, transform, cause);
                        decisions.passed = decisions.passed.or(unreadable(cause));
                    }
                },
                Transform::Encode(encoding) => {
                    let mut out = scratch.take_buffer();
                    let result = encode(encoding, payload, input.identity.1, &mut out);
                    observe(result.map_or_else(Outcome::Unreadable, |()| Outcome::Rewritten));
                    decisions.refused = result.err().and_then(unreadable);
                    let free = if result.is_ok() { rewritten.replace(out) } else { Some(out) };
                    scratch.recycle(free.unwrap_or_default());
                }
            }
            if decisions.refused.is_some() {
                break;
            }
        }
        None
    }

    /// Whether a transform may remove this column of a row.
    fn removes(&self, column: &str) -> bool {
        self.plan.transforms.iter().any(|transform| {
            let Transform::Fields(FieldTransform { edit, .. }) = transform else { return false };
            matches!(edit, Edit::Object(it) | Edit::Objects(it) if fields::removes(it, column))
        })
    }

    fn parts<'a>(&self, payload: &'a [u8], headers: &'a [u8]) -> Parts<'a> {
        Parts { payload, headers, has_forms: self.plan.has_forms }
    }

    /// What Route reads, with its value in this message, for an operator.
    fn describe_field(&self, payload: &[u8], headers: &[u8]) -> Option<String> {
        let selector = self.plan.route()?.topic.as_ref()?;
        let value = self.parts(payload, headers).select(selector, &mut Scanner::default()).ok()?;
        Some(format!("{selector} = {}", value.map_or("NULL".to_owned(), |it| it.to_string())))
    }

    /// The route transform.
    fn choose<'t>(
        &'t self,
        transform: &Transform,
        parts: Parts<'_>,
        decisions: &mut Decisions<'t>,
        scanner: &mut Scanner,
        mut observe: impl FnMut(Outcome<'_>),
    ) {
        let [topic, key] = transform.selectors();
        let mut select = |selector: &Selector| parts.select(selector, scanner);
        match topic.map(&mut select) {
            Some(Ok(Some(value))) => {
                let mapped = self.mapped.get(&*value.text);
                decisions.route = mapped.or(self.unmapped.as_ref());
                observe(mapped.map_or(Outcome::Unmapped(&value), |_| Outcome::Mapped(&value)));
            }
            Some(Ok(None)) => observe(Outcome::NoValue),
            Some(Err(cause)) => observe(Outcome::Unreadable(cause)),
            None if matches!(transform, Transform::Route(_)) => {
                decisions.route = self.unmapped.as_ref();
            }
            None => {}
        }
        if let Some(key) = key {
            let value = select(key).unwrap_or_default();
            decisions.key = value.as_ref().map(|it| partition::hash(&it.text).to_le_bytes());
            observe(Outcome::Key(value.as_ref()));
        }
    }
}

/// The transform that refuses a payload which `failed` cannot read. After a failed split or unwrap,
/// a later removal would seek its fields in the wrong place, so its policy applies too.
pub(super) fn refusal(
    plan: &DeliveryPlan,
    failed: &Transform,
    cause: ScanError,
) -> Option<Unreadable> {
    let refuses = |it: &Transform| matches!(it, Transform::Fields(fields) if fields.refuses);
    if refuses(failed) || matches!(cause, ScanError::TooManyElements(_)) {
        return Some(Unreadable { transform: failed.name(), cause });
    }
    let reshapes = matches!(failed.name(), "split" | "unwrap_envelope");
    let mut later = plan.transforms.iter().skip_while(|it| it.name() != failed.name());
    let removal = later.find(|&it| reshapes && it.is_removal() && refuses(it))?;
    Some(Unreadable { transform: removal.name(), cause })
}

/// The text that the route transform reads in a message with this payload and these user headers.
pub(super) fn selected_text(
    plan: &DeliveryPlan,
    selector: &Selector,
    (payload, headers): (&[u8], &[u8]),
) -> Option<Vec<u8>> {
    let parts = Parts { payload, headers, has_forms: plan.has_forms };
    Some(parts.select(selector, &mut Scanner::default()).ok()??.text.into_owned())
}

/// The JSON object `json` without white space between its members, and without those in `names`.
pub(super) fn without_fields(json: &str, names: &[String]) -> String {
    without(json, |name| names.iter().any(|other| other == name))
}

fn without(json: &str, is_named: impl Fn(&str) -> bool) -> String {
    let (mut scanner, mut buffers, mut out) = Default::default();
    let Ok(Some(mut object)) = Object::parse(json.as_bytes(), &mut scanner, &mut buffers) else {
        return json.to_owned();
    };
    let _ = object.rewrite(|it, _, _| Ok(if is_named(it) { Change::Remove } else { Change::Keep }));
    object.write(&mut out);
    String::from_utf8_lossy(&out).into_owned()
}

/// The text of the member `name` of the JSON object `json`, as it is written.
pub(super) fn field_text<'j>(json: &'j str, name: &String) -> Option<&'j str> {
    let found = Scanner::default().find(json.as_bytes(), slice::from_ref(name), Nesting::Unlimited);
    std::str::from_utf8(found.ok()??).ok()
}

/// Applies a field transform, and returns the new payload if it differs.
fn edit(
    transform: &FieldTransform,
    payload: &[u8],
    identity: (u128, u64),
    scratch: &mut Scratch,
) -> Result<Option<Vec<u8>>, ScanError> {
    let mut out = scratch.take_buffer();
    let Scratch { scanner, objects: buffers, .. } = scratch;
    let mut editor = Editor { scanner, buffers, identity, size: payload.len() };
    let change = editor.edit(&transform.edit, payload, &mut out);
    if change == Ok(Change::Replace) {
        return Ok(Some(out));
    }
    scratch.recycle(out);
    change.map(|_| None)
}
