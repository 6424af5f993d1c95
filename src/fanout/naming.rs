//! The columns that route a row, and the names of streams and topics that their values give.
//!
//! The text of most types is the name. For the others the source supplies a [`NameConversion`]. The
//! column itself keeps its text, so a partition key in the same column keeps its partition.

use std::borrow::Cow;

use super::route::Columns;
use crate::config::TableName;
use crate::config::rules::{Rule, RuleValue};

/// The most characters of a value that a description shows.
const MAX_SHOWN_CHARS: usize = 64;

/// Turns a value's text into a name. `None`: the value counts as NULL.
pub(crate) type NameConversion = fn(&[u8]) -> Option<Vec<u8>>;

/// A column that a rule names.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoutingColumn {
    pub index: usize,
    conversion: Option<NameConversion>,
}

impl RoutingColumn {
    pub fn new(index: usize) -> RoutingColumn {
        RoutingColumn { index, conversion: None }
    }

    /// Whether its text is used as it is.
    #[inline]
    pub fn is_plain(self) -> bool {
        self.conversion.is_none()
    }

    /// The column's value in this row, as conditions and templates see it.
    #[inline]
    pub fn name_in(self, row: &dyn Columns) -> Option<Cow<'_, [u8]>> {
        let text = row.text(self.index)?;
        match self.conversion {
            Some(convert) => convert(text).map(Cow::Owned),
            None => Some(Cow::Borrowed(text)),
        }
    }
}

/// What routing knows of one version of a table. The default stands for no table.
#[derive(Clone, Debug, Default)]
pub(super) struct BoundTable {
    pub name: Option<TableName>,
    /// The column for each value of the rules, by the value's number.
    pub columns: Vec<Option<RoutingColumn>>,
    /// The index of the column from which a field or a header comes, by the value's number.
    pub carriers: Vec<Option<usize>>,
    /// The columns that the payload has and no transform hides, with their names.
    pub payload_columns: Vec<(RoutingColumn, String)>,
    /// The index and name of the columns that can choose the destination of this table's rows.
    pub destination_columns: Vec<(usize, String)>,
    /// The index and name of the columns of the source's partition key.
    pub key_columns: Vec<(usize, String)>,
}

impl BoundTable {
    #[inline]
    pub fn column(&self, value: &RuleValue) -> Option<RoutingColumn> {
        *self.columns.get(value.number)?
    }

    /// Whether the value is a column that the server has not sent in this row, or comes from one.
    #[inline]
    pub fn is_unsent(&self, value: &RuleValue, row: &dyn Columns) -> bool {
        let carrier = self.carriers.get(value.number).copied().flatten();
        self.column(value).map(|it| it.index).or(carrier).is_some_and(|index| row.is_unsent(index))
    }

    pub fn set_conversions(&mut self, conversion_at: impl Fn(usize) -> Option<NameConversion>) {
        let of_payload = self.payload_columns.iter_mut().map(|(column, _)| column);
        for column in self.columns.iter_mut().flatten().chain(of_payload) {
            column.conversion = conversion_at(column.index);
        }
    }

    /// The index and name of each column that decides where a row goes.
    pub fn routing_columns(&self) -> impl Iterator<Item = (usize, &str)> {
        let all = self.destination_columns.iter().chain(&self.key_columns);
        all.map(|(index, name)| (*index, name.as_str()))
    }

    /// The columns whose values are in the names that a rule of `topic_column` and `stream_column`
    /// gives.
    pub fn columns_in_names(&self, rule: &Rule) -> Stripped {
        Stripped::of(rule.name_values().filter_map(|value| Some(self.column(value)?.index)))
    }

    /// The row's values for an operator, such as `tenant = "acme", kind = "login"`.
    pub fn describe(&self, row: &impl Columns) -> String {
        let mut parts: Vec<String> = Vec::new();
        for (index, name) in self.routing_columns() {
            let value = row.text(index).map(|text| format!("{:?}", shortened(text)));
            let otherwise = if row.is_unsent(index) { "not sent" } else { "NULL or absent" };
            let part = format!("{name} = {}", value.as_deref().unwrap_or(otherwise));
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
    /// Takes the first two indexes, which may be equal and in any order.
    pub fn of(mut indexes: impl Iterator<Item = usize>) -> Stripped {
        match (indexes.next(), indexes.next()) {
            (Some(one), Some(other)) if one != other => {
                Stripped { indexes: [one.min(other), one.max(other)], count: 2 }
            }
            (Some(one), _) => Stripped { indexes: [one; 2], count: 1 },
            (None, _) => Stripped::default(),
        }
    }

    #[inline]
    pub fn as_slice(&self) -> &[usize] {
        &self.indexes[..self.count.min(2)]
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
