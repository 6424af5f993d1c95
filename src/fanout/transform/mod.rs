//! Applies a source's transforms to one payload, in the order of the configuration.
//!
//! Route reads a field in place and selects one of the routes that were bound at the start, so the
//! rest of the path treats the message like a row of a table with a fixed destination. The field
//! transforms write a new payload into buffers that are reused.

mod fields;
mod object;
mod prepared;
mod scan;
#[cfg(test)]
mod tests;

use std::slice;
use std::sync::Arc;

use hashbrown::HashMap;

use self::object::{Object, ObjectBuffers};
pub(crate) use self::prepared::Prepared;
use self::scan::{Nesting, ScanError, Scanner, type_of};
use super::dead_letter::Origin;
use super::naming::shortened;
use super::route::BoundRoute;
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, JsonType, Transform};

/// Buffers that a large payload has grown beyond this size are released after it.
const MAX_IDLE_BYTES: usize = 1 << 20;

/// The transforms of a source, with a route for each value of the mapping.
#[derive(Debug)]
pub(crate) struct Transforms {
    plan: Arc<DeliveryPlan>,
    mapped: HashMap<Box<[u8]>, BoundRoute>,
    /// The route of a value that the mapping lacks, if there is a default destination.
    unmapped: Option<BoundRoute>,
}

/// What one transform did with a payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome<'a> {
    /// Route found this JSON value in the mapping.
    Mapped(&'a [u8]),
    /// The mapping lacks this JSON value.
    Unmapped(&'a [u8]),
    /// The field that Route reads is absent, null, an array or an object.
    NoValue,
    Rewritten,
    Unchanged,
    Unreadable(ScanError),
}

/// The buffers of the transforms, kept between messages so that a message allocates nothing.
#[derive(Debug, Default)]
pub(crate) struct Scratch {
    scanner: Scanner,
    object: ObjectBuffers,
    /// Empty payload buffers. A transform reads one and writes another, so two suffice.
    spare: [Vec<u8>; 2],
    /// The payloads that a field transform could not parse.
    unparsed: u64,
}

impl Scratch {
    fn take_buffer(&mut self) -> Vec<u8> {
        let [first, second] = &mut self.spare;
        std::mem::take(if first.capacity() > 0 { first } else { second })
    }

    /// Counts a payload that the named transform could not parse. Returns a warning for the first,
    /// the tenth, the hundredth and so on.
    #[cold]
    pub fn count_unparsed(&mut self, (name, error): (&str, ScanError)) -> Option<String> {
        self.unparsed += 1;
        let count = self.unparsed;
        (10_u64.pow(count.ilog10()) == count).then(|| {
            format!("unparsed_payload: {name} passed a message unchanged ({count} so far): {error}")
        })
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
        let unmapped = plan.routing.default.is_some().then(|| bind(None));
        Transforms { plan, mapped, unmapped }
    }

    /// Whether any of them may change a payload.
    pub(super) fn edits(&self) -> bool {
        self.plan.transforms.iter().any(|transform| !matches!(transform, Transform::Route(_)))
    }

    /// Transforms the payload, which is `rewritten` if that is present and else `original`. Returns
    /// the route that Route chose, if any. `identity` is the message's id and origin time.
    fn apply(
        &self,
        original: &[u8],
        rewritten: &mut Option<Vec<u8>>,
        identity: (u128, u64),
        scratch: &mut Scratch,
        mut observe: impl FnMut(&Transform, Outcome<'_>),
    ) -> Option<&BoundRoute> {
        let mut chosen = None;
        for transform in &self.plan.transforms {
            let payload = rewritten.as_deref().unwrap_or(original);
            if let Transform::Route(route) = transform {
                let outcome;
                (chosen, outcome) = self.choose(&route.path, payload, &mut scratch.scanner);
                observe(transform, outcome);
                continue;
            }
            let mut out = scratch.take_buffer();
            let outcome = edit(transform, payload, identity, scratch, &mut out);
            let outcome = outcome.unwrap_or_else(Outcome::Unreadable);
            observe(transform, outcome);
            let free =
                if outcome == Outcome::Rewritten { rewritten.replace(out) } else { Some(out) };
            scratch.recycle(free.unwrap_or_default());
        }
        if scratch.scanner.capacity() + scratch.object.capacity() > MAX_IDLE_BYTES {
            (scratch.scanner, scratch.object) = Default::default();
        }
        chosen
    }

    /// The field that Route reads, with its value in `payload`, for an operator.
    fn describe_field(&self, payload: &[u8]) -> Option<String> {
        let path = &self.plan.route()?.path;
        let value = Scanner::default().find(payload, path, Nesting::Limited).ok()?;
        Some(format!("{} = {}", path.join("."), shortened(value.unwrap_or(b"NULL"))))
    }

    /// The route transform. A number or a boolean counts as the text that it is written with.
    fn choose<'j>(
        &self,
        path: &[String],
        payload: &'j [u8],
        scanner: &mut Scanner,
    ) -> (Option<&BoundRoute>, Outcome<'j>) {
        let value = match scanner.find(payload, path, Nesting::Limited) {
            Ok(value) => value.unwrap_or_default(),
            Err(error) => return (None, Outcome::Unreadable(error)),
        };
        let mapped = match type_of(value) {
            JsonType::String if !value.contains(&b'\\') => {
                self.mapped.get(&value[1..value.len() - 1])
            }
            JsonType::String => {
                scanner.with_string(value, |text| self.mapped.get(text.as_bytes())).flatten()
            }
            JsonType::Number | JsonType::Boolean => self.mapped.get(value),
            JsonType::Null | JsonType::Array | JsonType::Object => return (None, Outcome::NoValue),
        };
        match mapped {
            Some(route) => (Some(route), Outcome::Mapped(value)),
            None => (self.unmapped.as_ref(), Outcome::Unmapped(value)),
        }
    }
}

/// The value at `path`, as the route transform looks it up in its mapping.
pub(super) fn route_value(path: &[String], payload: &[u8]) -> Option<String> {
    let mut scanner = Scanner::default();
    let value = scanner.find(payload, path, Nesting::Limited).ok()??;
    match type_of(value) {
        JsonType::String => scanner.with_string(value, str::to_owned),
        JsonType::Number | JsonType::Boolean => Some(String::from_utf8_lossy(value).into_owned()),
        JsonType::Null | JsonType::Array | JsonType::Object => None,
    }
}

/// The JSON object `json` without white space between its members, and without those in `names`.
pub(super) fn without_fields(json: &str, names: &[String]) -> String {
    let (mut scanner, mut buffers, mut out) = Default::default();
    let Ok(Some(mut object)) = Object::parse(json.as_bytes(), &mut scanner, &mut buffers) else {
        return json.to_owned();
    };
    fields::delete(&mut object, names);
    object.write(&mut out);
    String::from_utf8_lossy(&out).into_owned()
}

/// The text of the member `name` of the JSON object `json`, as it is written.
pub(super) fn field_text<'j>(json: &'j str, name: &String) -> Option<&'j str> {
    let found = Scanner::default().find(json.as_bytes(), slice::from_ref(name), Nesting::Unlimited);
    std::str::from_utf8(found.ok()??).ok()
}

/// Applies a field transform. It appends to `out` only if it changes the payload.
fn edit(
    transform: &Transform,
    payload: &[u8],
    identity: (u128, u64),
    Scratch { scanner, object, .. }: &mut Scratch,
    out: &mut Vec<u8>,
) -> Result<Outcome<'static>, ScanError> {
    if let Transform::UnwrapEnvelope(field) = transform {
        let Some(inner) = scanner.find(payload, slice::from_ref(field), Nesting::Unlimited)? else {
            return Ok(Outcome::Unchanged);
        };
        out.extend_from_slice(inner);
        return Ok(Outcome::Rewritten);
    }
    let Some(mut object) = Object::parse(payload, scanner, object)? else {
        return Ok(Outcome::Unchanged);
    };
    match transform {
        Transform::AddFields(fields) | Transform::UpdateFields(fields) => {
            fields::assign(&mut object, fields, identity);
        }
        Transform::DeleteFields(names) => fields::delete(&mut object, names),
        Transform::FilterFields(filter) => fields::filter(&mut object, filter, scanner),
        Transform::Route(_) | Transform::UnwrapEnvelope(_) => {}
    }
    if !object.is_edited() {
        return Ok(Outcome::Unchanged);
    }
    object.write(out);
    Ok(Outcome::Rewritten)
}
