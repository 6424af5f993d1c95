//! The parsed `test_decoding` lines, borrowed from the input. Only the parser creates them, after
//! validating the whole line.

use crate::pg_wire::pgoutput::{Full, TupleBuilder};

use super::cursor::Cursor;
use super::{field, table_name};

/// One line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Line<'a> {
    /// The start of a committed transaction.
    Begin {
        /// The transaction id, with `include-xids`.
        xid: Option<u32>,
    },
    /// The end of a transaction.
    Commit {
        /// The transaction id, with `include-xids`.
        xid: Option<u32>,
    },
    /// A changed row.
    Change(Change<'a>),
    /// Truncated tables.
    Truncate {
        /// The tables.
        tables: Tables<'a>,
        /// Tables that reference them were truncated too.
        cascade: bool,
        /// Their sequences were restarted.
        restart_identity: bool,
    },
    /// A message of `pg_logical_emit_message`.
    Message {
        /// Part of the transaction around it.
        transactional: bool,
        /// The prefix, which identifies the intended reader.
        prefix: &'a [u8],
        /// The content.
        content: &'a [u8],
    },
    /// A step of a two-phase commit.
    TwoPhase {
        /// The step.
        step: Step,
        /// Name under which it was prepared.
        gid: Quoted<'a>,
        /// The transaction id, with `include-xids`.
        xid: Option<u32>,
    },
}

/// A step of a two-phase commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The rows so far are prepared.
    Prepare,
    /// The prepared transaction committed.
    Commit,
    /// The prepared transaction was rolled back.
    Rollback,
}

/// The operation on a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// INSERT.
    Insert,
    /// UPDATE.
    Update,
    /// DELETE.
    Delete,
}

/// A changed row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The table's schema.
    pub schema: Identifier<'a>,
    /// The table.
    pub table: Identifier<'a>,
    /// The operation.
    pub op: Op,
    /// The old row's replica identity columns, without those that are null.
    pub old: Option<Fields<'a>>,
    /// The new row; `None` for a delete, or if the server sent none.
    pub new: Option<Fields<'a>>,
}

/// A name as it appears in the line. [`Identifier::write`] removes the quotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identifier<'a>(pub(super) Quoted<'a>);

/// Quoted text, in which inner quotes are doubled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quoted<'a> {
    pub(super) inside: &'a [u8],
    /// The quote character that is doubled. With `None`, the text needs no unescaping.
    pub(super) doubled: Option<u8>,
}

/// Columns of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fields<'a> {
    pub(super) text: &'a [u8],
}

/// One column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field<'a> {
    /// Its name.
    pub name: Identifier<'a>,
    /// Its type as SQL writes it: `integer`, `character varying`, `public."My Type"[]`.
    pub type_name: &'a str,
    /// Its value.
    pub value: Value<'a>,
}

/// A value of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// NULL.
    Null,
    /// An unchanged TOAST value that the server did not send. It is not NULL.
    Unchanged,
    /// A number, or `true` or `false`.
    Bare(&'a [u8]),
    /// The server's text.
    Text(Quoted<'a>),
}

/// Tables of a truncate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tables<'a> {
    pub(super) text: &'a [u8],
}

impl<'a> Fields<'a> {
    /// The columns in the order of the line.
    pub fn iter(&self) -> impl Iterator<Item = Field<'a>> + use<'a> {
        let mut cursor = Cursor::new(self.text);
        // The bytes were validated during parsing, so this cannot fail.
        std::iter::from_fn(
            move || {
                if cursor.rest().is_empty() { None } else { field(&mut cursor).ok() }
            },
        )
    }

    /// The bytes of the columns in the line. They take no more in a tuple.
    pub(crate) fn text_len(&self) -> usize {
        self.text.len()
    }

    /// Whether there are no columns.
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }
}

impl<'a> Tables<'a> {
    /// Schema and name of each.
    pub fn iter(&self) -> impl Iterator<Item = (Identifier<'a>, Identifier<'a>)> + use<'a> {
        let mut cursor = Cursor::new(self.text);
        // The bytes were validated during parsing, so this cannot fail.
        std::iter::from_fn(move || {
            if cursor.rest().is_empty() {
                return None;
            }
            cursor.eat(b", ");
            table_name(&mut cursor).ok()
        })
    }
}

impl<'a> Identifier<'a> {
    /// Appends the name without its quotes.
    pub fn write(&self, out: &mut String) {
        for piece in self.0.pieces() {
            // Checked to be UTF-8 when the line was parsed.
            out.push_str(std::str::from_utf8(piece).unwrap_or_default());
        }
    }

    /// The name without its quotes.
    pub fn name(&self) -> String {
        let mut out = String::with_capacity(self.0.inside.len());
        self.write(&mut out);
        out
    }

    /// Whether the name is `name`.
    pub fn is(&self, name: &str) -> bool {
        self.0.is(name.as_bytes())
    }
}

impl<'a> Quoted<'a> {
    /// Appends the unescaped text.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.pieces().for_each(|piece| out.extend_from_slice(piece));
    }

    /// Whether the text is `text`.
    pub fn is(&self, mut text: &[u8]) -> bool {
        let same = self.pieces().all(|piece| {
            let rest = text.strip_prefix(piece);
            text = rest.unwrap_or(text);
            rest.is_some()
        });
        same && text.is_empty()
    }

    /// The text without the second one of each pair of quotes.
    fn pieces(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let doubled = self.doubled;
        let mut rest = Some(self.inside);
        std::iter::from_fn(move || {
            let text = rest.take()?;
            let quote = doubled.and_then(|quote| text.iter().position(|byte| *byte == quote));
            let Some(quote) = quote else { return Some(text) };
            rest = text.get(quote.saturating_add(2)..);
            text.get(..=quote)
        })
    }
}

impl Value<'_> {
    /// Adds the value to a row in `pgoutput` form, with `true` and `false` as `t` and `f`.
    pub fn add_to(&self, row: &mut TupleBuilder) -> Result<(), Full> {
        match self {
            Value::Null => row.null(),
            Value::Unchanged => row.unchanged(),
            Value::Bare(b"true") => row.text(b"t"),
            Value::Bare(b"false") => row.text(b"f"),
            Value::Bare(text) => row.text(text),
            Value::Text(text) => row.text_with(|out| text.write(out)),
        }
    }
}
