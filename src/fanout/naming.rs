//! The columns that route a row, and the names of streams and topics that their values give.
//!
//! The text of most types is the name. For the others the source supplies a [`NameConversion`], and
//! the router reads the name at a position beyond the row's columns, which only [`Named`] serves.
//! The column itself keeps its text, so a partition key in the same column keeps its partition.

use super::route::{BoundRoute, Columns};

/// The positions of the converted names of stream and topic.
const CONVERTED: [usize; 2] = [usize::MAX - 1, usize::MAX];
/// The position of the name that the `topic_template` of a `route` transform gives. A source with
/// that transform has no `topic_column`.
pub(super) const TOPIC_OF_VALUE: usize = CONVERTED[1];
/// The most characters of a value that a description shows.
const MAX_SHOWN_CHARS: usize = 64;

/// Turns a value's text into a name. `None`: the value counts as NULL.
pub(crate) type NameConversion = fn(&[u8]) -> Option<Vec<u8>>;

/// A column that routing reads.
#[derive(Clone, Debug)]
pub(super) struct RoutingColumn {
    index: usize,
    name: String,
    conversion: Option<NameConversion>,
}

impl RoutingColumn {
    pub fn new(index: usize, name: &str) -> RoutingColumn {
        RoutingColumn { index, name: name.to_owned(), conversion: None }
    }
}

/// The columns that decide where the rows of one relation go.
#[derive(Clone, Debug, Default)]
pub(super) struct RoutingColumns {
    /// The columns that name the stream and the topic.
    pub names: [Option<RoutingColumn>; 2],
    /// The columns of the partition key.
    pub key: Vec<RoutingColumn>,
    /// Whether a blank value counts as NULL.
    pub takes_blank_as_null: bool,
}

impl RoutingColumns {
    pub fn set_conversions(&mut self, conversion_at: impl Fn(usize) -> Option<NameConversion>) {
        for column in self.names.iter_mut().flatten() {
            column.conversion = conversion_at(column.index);
        }
    }

    /// The positions at which a [`Named`] row has the names of stream and topic.
    pub fn name_positions(&self) -> [Option<usize>; 2] {
        [0, 1].map(|part| {
            let column = self.names[part].as_ref()?;
            Some(if column.conversion.is_some() { CONVERTED[part] } else { column.index })
        })
    }

    /// The names of stream and topic that the row gives. `None` selects the default.
    pub fn names_in<'r>(&self, row: &'r impl Columns) -> [Option<&'r [u8]>; 2] {
        let is_name = |text: &&[u8]| !(self.takes_blank_as_null && is_blank(text));
        row.two_texts(self.name_positions()).map(|text| text.filter(is_name))
    }

    /// The position and name of each column.
    pub fn all(&self) -> impl Iterator<Item = (usize, &str)> {
        self.names.iter().flatten().chain(&self.key).map(|column| (column.index, &*column.name))
    }

    /// The columns whose value in this row is part of its destination's name.
    pub fn carried(&self, row: &Named<impl Columns>) -> Stripped {
        let names = self.names_in(row);
        let carried = |part: usize| {
            names[part]?;
            self.names[part].as_ref().map(|column| column.index)
        };
        match (carried(0), carried(1)) {
            (Some(one), Some(other)) if one != other => {
                Stripped { indexes: [one.min(other), one.max(other)], count: 2 }
            }
            (Some(one), _) | (_, Some(one)) => Stripped { indexes: [one; 2], count: 1 },
            (None, None) => Stripped::default(),
        }
    }

    /// The row's values for an operator, such as `tenant = "acme", kind = "login"`.
    pub fn describe(&self, row: &impl Columns) -> String {
        let mut parts: Vec<String> = Vec::new();
        for (index, name) in self.all() {
            let value = row.text(index).map(|text| format!("{:?}", shortened(text)));
            let part = format!("{name} = {}", value.as_deref().unwrap_or("NULL or absent"));
            if !parts.contains(&part) {
                parts.push(part);
            }
        }
        parts.join(", ")
    }
}

/// Whether a value is empty or has only white space.
#[inline]
pub(super) fn is_blank(value: &[u8]) -> bool {
    // The first byte decides for nearly every value.
    !value.first().is_some_and(u8::is_ascii_graphic)
        && str::from_utf8(value).is_ok_and(|text| text.trim().is_empty())
}

/// The beginning of a value, for a description.
pub(crate) fn shortened(value: &[u8]) -> String {
    // No character has more than four bytes.
    let text = String::from_utf8_lossy(value.get(..=4 * MAX_SHOWN_CHARS).unwrap_or(value));
    let cut = text.char_indices().nth(MAX_SHOWN_CHARS);
    cut.map_or_else(|| text.to_string(), |(end, _)| format!("{}…", &text[..end]))
}

/// The ascending positions of the columns that stay out of one row's payload.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stripped {
    indexes: [usize; 2],
    count: usize,
}

impl Stripped {
    pub fn as_slice(&self) -> &[usize] {
        &self.indexes[..self.count]
    }
}

/// A row with its converted names.
pub(super) struct Named<R> {
    pub row: R,
    converted: [Option<Vec<u8>>; 2],
}

impl<R: Columns> Named<R> {
    #[inline]
    pub fn new(route: &BoundRoute, row: R) -> Named<R> {
        let convert = |column: &Option<RoutingColumn>| {
            let column = column.as_ref()?;
            column.conversion?(row.text(column.index)?)
        };
        let [stream, topic] = &route.routing_columns.names;
        Named { converted: [convert(stream), convert(topic)], row }
    }

    /// Sets the text at [`TOPIC_OF_VALUE`].
    pub fn set_topic_of_value(&mut self, name: Vec<u8>) {
        self.converted[1] = Some(name);
    }
}

impl<R: Columns> Columns for Named<R> {
    fn text(&self, index: usize) -> Option<&[u8]> {
        match index.checked_sub(CONVERTED[0]) {
            Some(part) => self.converted[part].as_deref(),
            None => self.row.text(index),
        }
    }
}

/// The [`NameConversion`] of a boolean, which Postgres sends as `t` or `f`.
pub(crate) fn of_boolean(text: &[u8]) -> Option<Vec<u8>> {
    Some(match text {
        b"t" => b"true".to_vec(),
        b"f" => b"false".to_vec(),
        other => other.to_vec(),
    })
}
