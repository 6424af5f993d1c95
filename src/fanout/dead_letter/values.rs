//! Records in a dead letter the values that the written rules read, and finds them again for a
//! replay. The payload often lacks them: an outbox sends only one column, and a transform may
//! remove a field.
//!
//! Each value is a header such as `tidegate_of.column.kind`. It has a word for the value's kind,
//! then a space and the text: `text order.paid`, `number 7`, or just `null`. The word `omitted`
//! stands for a value that is too long for a header, or that the source hides.

use super::proof::Spelling;
use super::{DeadLetterMessage, MATCH, MAX_MATCH_BYTES, ROUTED_BY, RULE, routed_by};
use crate::config::rules::{Cause, OPERATIONS, RoutingValue, RuleValue, ValueKind};
use crate::config::{DeliveryPlan, JsonType, Selector, Transform};
use crate::fanout::admission::LONGEST_NAME;
use crate::fanout::rules::message::{FieldBuffers, MessageReader, topic_level};
use crate::fanout::rules::{Undecided, ValueReader};
use crate::fanout::transform::{MessageParts, TransformedMessage, hides_column};
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::build::encode_header;
use crate::status::delivery::Reason;

const PREFIX: &str = "tidegate_of.";
const OMITTED: &str = "omitted";
const UNSENT: &str = "unsent";
const KINDS: [(&str, ValueKind); 10] = [
    ("text", ValueKind::Text),
    ("null", ValueKind::NULL),
    ("string", ValueKind::Json(JsonType::String)),
    ("number", ValueKind::Json(JsonType::Number)),
    ("boolean", ValueKind::Json(JsonType::Boolean)),
    ("object", ValueKind::Json(JsonType::Object)),
    ("array", ValueKind::Json(JsonType::Array)),
    ("unreadable", ValueKind::Unknown(Cause::NotJson)),
    ("in_array", ValueKind::Unknown(Cause::Array)),
    (UNSENT, ValueKind::Unknown(Cause::NotSent)),
];
/// The bytes that are counted for the headers that every dead letter has.
const BASIC_HEADER_BYTES: usize = 512;
/// The bytes of a value's header apart from its name and its text, rounded up.
const VALUE_HEADER_BYTES: usize = 32;

/// The values that routed a message, as far as the transforms could remove them from its payload.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeptValues {
    /// The beginning of a value that is no key in the mapping of the `route` transform.
    unmapped: Option<Vec<u8>>,
    /// The encoded headers for [`fields_for_letters`].
    field_headers: Vec<u8>,
}

impl KeptValues {
    pub fn is_empty(&self) -> bool {
        self.unmapped.is_none() && self.field_headers.is_empty()
    }

    pub fn keep_unmapped(&mut self, text: &[u8]) {
        self.unmapped = Some(text[..text.len().min(MAX_MATCH_BYTES)].to_vec());
    }

    pub(super) fn unmapped(&self) -> Option<&[u8]> {
        self.unmapped.as_deref()
    }

    /// Keeps these fields. Returns false if the reader does not have the payload.
    pub(in crate::fanout) fn keep_fields(
        &mut self,
        fields: &[RuleValue],
        reader: &mut MessageReader<'_, '_>,
    ) -> bool {
        self.field_headers.clear();
        fields.iter().all(|field| {
            let Ok(value) = reader.read(field) else { return false };
            // `write_unsent` records such a field.
            if value.0 != ValueKind::Unknown(Cause::NotSent) {
                write_value(&mut self.field_headers, &field.name, Some(value));
            }
            true
        })
    }
}

/// The fields of the written rules that must be kept before the transforms run, in case the message
/// becomes a dead letter. Without a transform that edits it, the payload has them.
pub(in crate::fanout) fn fields_for_letters(plan: &DeliveryPlan) -> Vec<RuleValue> {
    let is_needed = plan.routing.admission.dead_letter.is_some() && plan.edits_payloads();
    let fields = plan.rules.written_values().iter().filter(|it| it.name.field_path().is_some());
    fields.filter(|field| is_needed && !is_hidden(plan, &field.name)).cloned().collect()
}

/// The bytes that are counted for the headers of one dead letter. The text of a field is left out,
/// because it is a part of the input.
pub(in crate::fanout) fn letter_header_bytes(plan: &DeliveryPlan) -> usize {
    let values = plan.rules.written_values().iter().map(|value| {
        let text_bytes = if value.name.field_path().is_some() { 0 } else { LONGEST_NAME };
        VALUE_HEADER_BYTES + value.name.to_string().len() + text_bytes
    });
    BASIC_HEADER_BYTES + values.sum::<usize>()
}

/// Whether a transform keeps this column or field from Iggy, and so from the dead letters too.
fn is_hidden(plan: &DeliveryPlan, value: &RoutingValue) -> bool {
    let keys = value.field_path().into_iter().flatten().map(String::as_str);
    keys.chain(value.column()).any(|name| hides_column(&plan.transforms, name))
}

fn write_value(out: &mut Vec<u8>, name: &RoutingValue, value: Option<(ValueKind, &[u8])>) {
    let key = format!("{PREFIX}{name}");
    let text = value.filter(|(_, text)| text.len() <= LONGEST_NAME).and_then(|(kind, text)| {
        let (word, _) = KINDS.iter().find(|(_, it)| *it == kind)?;
        match kind {
            ValueKind::NULL | ValueKind::Unknown(_) => Some((*word).to_owned()),
            _ => Some(format!("{word} {}", str::from_utf8(text).ok()?)),
        }
    });
    if !text.is_some_and(|text| encode_header(out, &key, &text)) {
        encode_header(out, &key, OMITTED);
    }
}

/// Appends a header for each value of the written rules that the letter's payload may lack.
pub(super) fn write_values(
    out: &mut Vec<u8>,
    message: &TransformedMessage<'_, impl SourceMessage>,
) {
    let plan = &message.route.rules.plan;
    let context = message.context();
    // A copy of a TRUNCATE has no table, and is not routed again.
    if plan.has_tables && message.route.is_pinned() && context.table.name.is_none() {
        return;
    }
    // The letter has the message's own headers, but not those of a request.
    let request = MessageParts::of(plan, b"", message.request_headers());
    let buffers = &mut FieldBuffers::default();
    let mut reader = MessageReader::new(context, Some(request), &[], buffers);
    for value in plan.rules.written_values() {
        match value.name.selector() {
            _ if context.table.is_unsent(value, context.row) => {}
            _ if is_hidden(plan, &value.name) => write_value(out, &value.name, None),
            Some(Selector::Field(_)) => {}
            Some(Selector::Header(_)) if request.headers.is_empty() => {}
            Some(Selector::Header(_)) | None => {
                write_value(out, &value.name, reader.read(value).ok());
            }
        }
    }
    out.extend_from_slice(&message.kept_values().field_headers);
}

/// Appends a header for each value that routing reads and the server has not sent.
pub(super) fn write_unsent(
    out: &mut Vec<u8>,
    message: &TransformedMessage<'_, impl SourceMessage>,
) {
    let route = message.route;
    let values = route.rules.plan.rules.values().iter();
    let values = values.filter(|value| route.table.is_unsent(value, message));
    let mut names = Vec::from_iter(values.map(|value| value.name.clone()));
    let key = route.doubt_about_key(message).map(|doubt| doubt.value);
    let key = key.filter(|key| !names.contains(key));
    names.extend(key);
    for name in names {
        encode_header(out, &format!("{PREFIX}{name}"), UNSENT);
    }
}

impl DeadLetterMessage<'_> {
    /// Whether the server had not sent this value.
    pub(super) fn lacks(&self, name: &RoutingValue) -> bool {
        self.header(&format!("{PREFIX}{name}")) == Some(UNSENT)
    }
}

/// A value that a letter has given, with its kind.
pub(super) type Found = (ValueKind, Vec<u8>);

fn found(text: Option<impl Into<Vec<u8>>>) -> Found {
    text.map_or((ValueKind::NULL, Vec::new()), |text| (ValueKind::Text, text.into()))
}

/// The [`ValueReader`] for a dead letter. A value is unknown if the letter has no trace of it.
pub(super) struct LetterReader<'l, 'a> {
    plan: &'l DeliveryPlan,
    letter: &'l DeadLetterMessage<'a>,
    /// The payload as the written rules see it, if the transforms have not changed it since.
    unedited_payload: Option<&'l [u8]>,
    /// Whether the rules are written ones, which can tell NULL from the name of the default.
    serves_written_rules: bool,
    /// The values that have been looked up, by their number.
    values: Vec<Option<Found>>,
}

impl<'l, 'a> LetterReader<'l, 'a> {
    pub fn for_keys(plan: &'l DeliveryPlan, letter: &'l DeadLetterMessage<'a>) -> Self {
        let values = vec![None; plan.rules.values().len()];
        LetterReader { plan, letter, unedited_payload: None, serves_written_rules: false, values }
    }

    pub fn for_written_rules(
        plan: &'l DeliveryPlan,
        letter: &'l DeadLetterMessage<'a>,
        unedited_payload: Option<&'l [u8]>,
    ) -> Self {
        let reader = LetterReader::for_keys(plan, letter);
        LetterReader { unedited_payload, serves_written_rules: true, ..reader }
    }

    /// Whether a field that the payload has is as the source gave it, at the same path.
    fn has_original_fields(&self) -> bool {
        let is_harmless = |it: &Transform| !matches!(it, Transform::Fields(_)) || it.is_removal();
        self.unedited_payload.is_some() || self.plan.transforms.iter().all(is_harmless)
    }

    /// Sets a value that the caller has found by itself.
    pub fn assume(&mut self, value: &RuleValue, text: &str) {
        self.values[value.number] = Some(found(Some(text)));
    }

    /// The value with this name, if the letter proves it.
    pub fn look_up(&self, name: &RoutingValue) -> Option<Found> {
        let letter = self.letter;
        if letter.lacks(name) {
            return None;
        }
        if let (Some(selector @ Selector::Field(_)), Some(payload)) =
            (name.selector(), self.unedited_payload)
        {
            let value =
                MessageParts::of(self.plan, payload, letter.own_headers).any_depth(selector);
            return Some((value.kind, value.text.into_owned()));
        }
        match letter.header(&format!("{PREFIX}{name}")) {
            None => self.infer(name),
            // The payload may have only a mask in place of a hidden value.
            Some(OMITTED) if is_hidden(self.plan, name) => None,
            Some(OMITTED) => self.infer(name),
            Some(recorded) => {
                let (word, text) = recorded.split_once(' ').unwrap_or((recorded, ""));
                let (_, kind) = KINDS.iter().find(|(known, _)| *known == word)?;
                Some((*kind, text.into()))
            }
        }
    }

    /// Finds a value that no rule read when the letter was written, where the letter proves it.
    fn infer(&self, name: &RoutingValue) -> Option<Found> {
        let letter = self.letter;
        // A logical message has no table. The header `table` of a row lacks the schema.
        let no_table = || (letter.own_header("op") == Some(b"M")).then(|| found(None::<&[u8]>));
        match name {
            RoutingValue::Column(column) => self.column(column),
            RoutingValue::Part(selector) => self.part(selector),
            RoutingValue::Schema => {
                letter.table().map(|it| found(Some(it.schema))).or_else(no_table)
            }
            RoutingValue::Table => {
                let recorded = letter.table().map(|table| table.name.into_bytes());
                let name = recorded.or_else(|| Some(letter.own_header("table")?.to_vec()));
                name.map(|name| found(Some(name))).or_else(no_table)
            }
            RoutingValue::Op => {
                let letter = letter.own_header("op")?;
                let mut all = OPERATIONS.into_iter();
                Some(found(Some(all.find(|op| op.as_bytes()[..1] == *letter)?)))
            }
            RoutingValue::Topic => {
                Some(found(Some(letter.mqtt_topic()))).filter(|(_, text)| !text.is_empty())
            }
            RoutingValue::TopicLevel(level) => {
                let topic = letter.mqtt_topic();
                (!topic.is_empty()).then(|| found(topic_level(&topic, *level)))
            }
            RoutingValue::Stream | RoutingValue::Path => None,
        }
    }

    fn part(&self, selector: &Selector) -> Option<Found> {
        let letter = self.letter;
        let was_mapped = letter.header(ROUTED_BY) == Some(&format!("topic_field={selector}"));
        if let Some(text) = letter.header(MATCH).filter(|_| was_mapped) {
            return Some(found(Some(text)));
        }
        let parts = MessageParts::of(self.plan, letter.payload, letter.own_headers);
        let value = parts.any_depth(selector);
        let is_absent = matches!(value.kind, ValueKind::NULL | ValueKind::Unknown(_));
        let is_unknown = match selector {
            // A request may have had the header.
            Selector::Header(_) => is_absent && self.plan.has_forms,
            Selector::Field(_) => {
                is_absent
                    || !self.has_original_fields()
                    || is_hidden(self.plan, &RoutingValue::Part(selector.clone()))
            }
        };
        (!is_unknown).then(|| (value.kind, value.text.into_owned()))
    }

    /// A routing column has named the letter's intended stream or topic. Any other column may be in
    /// the payload or in a header.
    fn column(&self, name: &str) -> Option<Found> {
        let letter = self.letter;
        let routed_then = letter.header(ROUTED_BY).unwrap_or_default();
        let default = self.plan.routing.default.as_ref();
        let by_table = &self.plan.routing.by_table;
        let has_own_topic =
            by_table.iter().any(|(table, _)| letter.table().as_ref() == Some(table));
        let is_named_by_columns = letter.header(RULE).is_none() && !has_own_topic;
        let from_name = |key: &str, header, default: Option<&str>| {
            let setting = format!("{key}={name}");
            let rest = &routed_then[routed_then.find(&setting)? + setting.len()..];
            let text = letter.header(header).unwrap_or_default();
            let is_this = rest.is_empty() || rest.starts_with(" topic_column=");
            (is_this && is_named_by_columns)
                .then(|| found(Some(text).filter(|it| Some(*it) != default)))
        };
        let from_names = || {
            from_name("topic_column", "tidegate_topic", default.map(|to| &*to.topic)).or_else(
                || from_name("stream_column", "tidegate_stream", default.map(|to| &*to.stream)),
            )
        };
        let is_unchanged = routed_then == routed_by(self.plan);
        // The header has only a part of an invalid name, and a value may equal the default.
        let is_whole = letter.reason() != Some(Reason::InvalidName.as_str());
        let named = match self.serves_written_rules {
            true => from_names().filter(|(kind, _)| is_whole && *kind != ValueKind::NULL),
            false => from_names().filter(|_| is_unchanged),
        };
        named
            .or_else(|| {
                let is_header = self.plan.columns.headers.iter().any(|header| header == name);
                Some(found(Some(
                    letter.own_header(name).filter(|text| is_header && is_unconverted(text))?,
                )))
            })
            .or_else(|| {
                letter.proven_column(name, &[Spelling::Same, Spelling::Converted]).map(found)
            })
    }
}

/// Whether the rules read a column as this text of the server, whatever its type is. A header does
/// not say the type, and the rules read a boolean, `char(n)`, JSON, `bytea` or `money` differently.
fn is_unconverted(text: &[u8]) -> bool {
    let is_of_money = |byte: &u8| matches!(*byte, b'$' | b',' | b' ' | 0x80..);
    let may_be_money = text.iter().any(u8::is_ascii_digit) && text.iter().any(is_of_money);
    let may_be_other =
        matches!(text, b"t" | b"f" | b"null" | [b'"', ..] | [b'\\', b'x', ..] | [.., b' ']);
    !may_be_money && !may_be_other
}

impl ValueReader for LetterReader<'_, '_> {
    fn read(&mut self, value: &RuleValue) -> Result<(ValueKind, &[u8]), Undecided> {
        if self.values[value.number].is_none() {
            self.values[value.number] = self.look_up(&value.name);
        }
        let (kind, text) = self.values[value.number].as_ref().ok_or(Undecided::UnknownValue)?;
        Ok((*kind, text))
    }
}
