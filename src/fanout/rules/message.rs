//! Reads the values of a message for the rules. A value is read when a rule first asks for it,
//! and one pass over the payload finds all fields of the written rules.

use std::borrow::Cow;
use std::ops::Range;

use super::{Undecided, ValueReader};
use crate::config::Selector;
use crate::config::rules::{Cause, RoutingValue, RuleValue, ValueKind};
use crate::fanout::naming::BoundTable;
use crate::fanout::route::Columns;
use crate::fanout::transform::{JsonScanner, MessageParts, MessageValue};

/// The number of values that a reader keeps without an allocation.
const USUAL_VALUES: usize = 4;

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
    /// The values that have been read, by their number.
    first_values: [Option<MessageValue<'a>>; USUAL_VALUES],
    further_values: Vec<Option<MessageValue<'a>>>,
}

impl<'a, 'b> MessageReader<'a, 'b> {
    #[inline]
    pub fn new(
        context: MessageContext<'a>,
        parts: Option<MessageParts<'a>>,
        scanned_together: &'a [RuleValue],
        buffers: &'b mut FieldBuffers,
    ) -> MessageReader<'a, 'b> {
        MessageReader {
            context,
            parts,
            scanned_together,
            buffers,
            is_json: None,
            first_values: [const { None }; USUAL_VALUES],
            further_values: Vec::new(),
        }
    }

    #[inline]
    fn slot(&mut self, number: usize) -> &mut Option<MessageValue<'a>> {
        let Some(further) = number.checked_sub(USUAL_VALUES) else {
            return &mut self.first_values[number];
        };
        if further >= self.further_values.len() {
            self.further_values.resize_with(further + 1, || None);
        }
        &mut self.further_values[further]
    }

    fn fetch(&mut self, value: &RuleValue) -> Result<MessageValue<'a>, Undecided> {
        let MessageContext { table, row, origin } = self.context;
        let text = match (&*value.name, origin) {
            (RoutingValue::Part(_), _) if table.is_unsent(value, row) => None,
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
            (RoutingValue::TopicLevel(level), MessageOrigin::Topic { topic, .. }) => {
                topic_level(topic, *level).map(Cow::Borrowed)
            }
            _ => None,
        };
        Ok(match text {
            Some(text) => MessageValue { text, kind: ValueKind::Text },
            None if table.is_unsent(value, row) => MessageValue::unknown(Cause::NotSent),
            None => MessageValue::NULL,
        })
    }

    fn fetch_part(
        &mut self,
        number: usize,
        selector: &Selector,
    ) -> Result<MessageValue<'a>, Undecided> {
        let parts = self.parts.ok_or(Undecided::UnknownValue)?;
        let values = self.scanned_together;
        let FieldBuffers { scanner, ranges } = &mut *self.buffers;
        if selector.header().is_some() || number >= values.len() {
            let value = parts.read(selector, scanner);
            return Ok(value.unwrap_or(MessageValue::unknown(Cause::NotJson)));
        }
        let scan = || scanner.find_fields(parts.payload, values, ranges).is_ok();
        if *self.is_json.get_or_insert_with(scan) {
            return Ok(MessageValue::at(parts.payload, ranges[number].clone(), scanner));
        }
        let fields = parts.read_web_form(values, scanner);
        let MessageContext { table, row, .. } = self.context;
        for (value, field) in values.iter().zip(fields) {
            if value.name.field_path().is_some() && !table.is_unsent(value, row) {
                *self.slot(value.number) = Some(field);
            }
        }
        Ok(self.slot(number).take().unwrap_or(MessageValue::NULL))
    }
}

/// The level of an MQTT topic with this number, if it has that many.
pub(in crate::fanout) fn topic_level(topic: &[u8], level: u16) -> Option<&[u8]> {
    topic.split(|byte| *byte == b'/').nth(level.into())
}

impl ValueReader for MessageReader<'_, '_> {
    #[inline]
    fn read(&mut self, value: &RuleValue) -> Result<(ValueKind, &[u8]), Undecided> {
        if self.slot(value.number).is_none() {
            let fetched = self.fetch(value)?;
            *self.slot(value.number) = Some(fetched);
        }
        let known = self.slot(value.number).as_ref().ok_or(Undecided::UnknownValue)?;
        Ok((known.kind, &known.text))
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
    table: &'a BoundTable,
    row: &'a R,
    /// The texts that have been read, by the number of their value.
    texts: [Option<&'a [u8]>; USUAL_VALUES],
}

impl<'a, R> ColumnReader<'a, R> {
    #[inline(always)]
    pub fn new(table: &'a BoundTable, row: &'a R) -> ColumnReader<'a, R> {
        ColumnReader { table, row, texts: [None; USUAL_VALUES] }
    }
}

impl<R: Columns> ValueReader for ColumnReader<'_, R> {
    #[inline(always)]
    fn read(&mut self, value: &RuleValue) -> Result<(ValueKind, &[u8]), Undecided> {
        if let Some(text) = self.texts.get(value.number).copied().flatten() {
            return Ok((ValueKind::Text, text));
        }
        let row = self.row;
        let column = self.table.column(value).filter(|column| column.is_plain());
        let index = column.ok_or(Undecided::UnknownValue)?.index;
        let text = row.text(index);
        if let Some(known) = self.texts.get_mut(value.number) {
            *known = text;
        }
        Ok(match text {
            Some(text) => (ValueKind::Text, text),
            None if row.is_unsent(index) => (ValueKind::Unknown(Cause::NotSent), &[]),
            None => (ValueKind::NULL, &[]),
        })
    }
}
