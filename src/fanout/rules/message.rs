//! Reads the values of a message for the rules. A value is read only when a rule asks for it, and
//! one pass over the payload finds all fields of the written rules.

use std::borrow::Cow;
use std::ops::Range;

use super::{Undecided, ValueReader};
use crate::config::Selector;
use crate::config::rules::{RoutingValue, RuleValue, ValueKind};
use crate::fanout::naming::BoundTable;
use crate::fanout::route::Columns;
use crate::fanout::transform::{JsonScanner, MessageParts, MessageValue};

/// A shorter value is read again whenever the rules return to it from another one.
const MIN_REMEMBERED_BYTES: usize = 256;

/// Where a message came from, for the values `op`, `stream`, `topic` and `path`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum MessageOrigin<'a> {
    #[default]
    Unknown,
    /// A row or a logical message, with its operation.
    Change(&'static str),
    /// A topic of Iggy, or one of MQTT, which has an empty stream.
    Topic {
        stream: &'a str,
        topic: &'a [u8],
    },
    File(&'a [u8]),
}

/// The buffers for reading fields, which are kept between messages.
#[derive(Debug, Default)]
pub(in crate::fanout) struct FieldBuffers {
    pub scanner: JsonScanner,
    /// Where each field of the written rules is in the payload, by the number of its value.
    ranges: Vec<Range<usize>>,
}

/// What the rules can see of a message apart from its payload and headers.
#[derive(Clone, Copy)]
pub(in crate::fanout) struct MessageContext<'a> {
    pub table: &'a BoundTable,
    pub row: &'a dyn Columns,
    pub origin: MessageOrigin<'a>,
}

/// The [`ValueReader`] for a message of a source.
pub(in crate::fanout) struct MessageReader<'a, 'b> {
    context: MessageContext<'a>,
    /// `None` while the payload is not rendered. Fields and headers are then unknown.
    parts: Option<MessageParts<'a>>,
    /// The values of the written rules. One pass over the payload finds all fields among them. The
    /// `route` transform reads a single field, and leaves this empty.
    scanned_together: &'a [RuleValue],
    buffers: &'b mut FieldBuffers,
    /// Whether the payload is JSON, once it has been scanned.
    is_json: Option<bool>,
    /// The value that was read last, with its number.
    latest: (usize, MessageValue<'a>),
    /// Earlier values that would be costly to read again.
    remembered: Vec<(usize, MessageValue<'a>)>,
}

impl<'a, 'b> MessageReader<'a, 'b> {
    #[inline]
    pub fn new(
        context: MessageContext<'a>,
        parts: Option<MessageParts<'a>>,
        scanned_together: &'a [RuleValue],
        buffers: &'b mut FieldBuffers,
    ) -> MessageReader<'a, 'b> {
        let latest = (usize::MAX, MessageValue::NULL);
        MessageReader {
            context,
            parts,
            scanned_together,
            buffers,
            is_json: None,
            latest,
            remembered: Vec::new(),
        }
    }

    fn replace_latest(&mut self, value: &RuleValue) -> Result<(), Undecided> {
        let next = match self.remembered.iter().position(|(number, _)| *number == value.number) {
            Some(index) => self.remembered.swap_remove(index),
            None => (value.number, self.fetch(value)?),
        };
        let previous = std::mem::replace(&mut self.latest, next);
        // A payload that is not JSON may be a form, which is parsed again for each field.
        if previous.1.text.len() >= MIN_REMEMBERED_BYTES || self.is_json == Some(false) {
            self.remembered.push(previous);
        }
        Ok(())
    }

    #[inline]
    fn fetch(&mut self, value: &RuleValue) -> Result<MessageValue<'a>, Undecided> {
        let MessageContext { table, row, origin } = self.context;
        let text = match (&*value.name, origin) {
            (RoutingValue::Part(selector), _) => return self.fetch_part(value.number, selector),
            (RoutingValue::Column(_), _) => table.column(value).and_then(|it| it.name_in(row)),
            (RoutingValue::Schema, _) => table.name.as_ref().map(|it| it.schema.as_bytes().into()),
            (RoutingValue::Table, _) => table.name.as_ref().map(|it| it.name.as_bytes().into()),
            (RoutingValue::Op, MessageOrigin::Change(text))
            | (RoutingValue::Stream, MessageOrigin::Topic { stream: text, .. }) => {
                Some(Cow::Borrowed(text.as_bytes()))
            }
            (RoutingValue::Topic, MessageOrigin::Topic { topic: text, .. })
            | (RoutingValue::Path, MessageOrigin::File(text)) => Some(Cow::Borrowed(text)),
            _ => None,
        };
        Ok(text.map_or(MessageValue::NULL, |text| MessageValue { text, kind: ValueKind::Text }))
    }

    fn fetch_part(
        &mut self,
        number: usize,
        selector: &Selector,
    ) -> Result<MessageValue<'a>, Undecided> {
        let parts = self.parts.ok_or(Undecided::UnknownValue)?;
        let FieldBuffers { scanner, ranges } = self.buffers;
        let path = match selector {
            Selector::Field(path) if number < self.scanned_together.len() => path,
            _ => return Ok(parts.read(selector, scanner).unwrap_or(MessageValue::UNREADABLE)),
        };
        let is_json = *self.is_json.get_or_insert_with(|| {
            scanner.find_fields(parts.payload, self.scanned_together, ranges).is_ok()
        });
        Ok(match is_json {
            true => MessageValue::of_json(&parts.payload[ranges[number].clone()], scanner),
            false => parts.read_web_form_field(path, scanner).unwrap_or(MessageValue::UNREADABLE),
        })
    }
}

impl ValueReader for MessageReader<'_, '_> {
    #[inline]
    fn read(&mut self, value: &RuleValue) -> Result<(ValueKind, &[u8]), Undecided> {
        if self.latest.0 != value.number {
            self.replace_latest(value)?;
        }
        Ok((self.latest.1.kind, &self.latest.1.text))
    }

    /// A column gives the server's text even if its name differs, so that a key
    /// has the same partition as with `partition_key_column`.
    fn key(&mut self, value: &RuleValue) -> Result<Option<&[u8]>, Undecided> {
        if value.name.column().is_some() {
            let MessageContext { table, row, .. } = self.context;
            return Ok(table.column(value).and_then(|column| row.text(column.index)));
        }
        let (kind, text) = self.read(value)?;
        Ok(kind.is_scalar().then_some(text))
    }
}

/// A [`ValueReader`] that knows only the columns whose text needs no conversion. It decides for
/// most rows, and costs far less than a [`MessageReader`].
pub(in crate::fanout) struct ColumnReader<'a, R> {
    pub table: &'a BoundTable,
    pub row: &'a R,
}

impl<R: Columns> ValueReader for ColumnReader<'_, R> {
    #[inline(always)]
    fn read(&mut self, value: &RuleValue) -> Result<(ValueKind, &[u8]), Undecided> {
        let column = self.table.column(value).filter(|column| column.is_plain());
        Ok(match self.row.text(column.ok_or(Undecided::UnknownValue)?.index) {
            Some(text) => (ValueKind::Text, text),
            None => (ValueKind::NULL, &[]),
        })
    }
}
