//! Converts the text output of the `test_decoding` plug-in into the tuples that pgoutput sends.
//!
//! A line may omit columns: a deleted row has only its key, or with REPLICA IDENTITY FULL only its
//! non-NULL columns. The table definitions that setup read supply the other columns. The definition
//! of any other table is inferred from its lines.

use hashbrown::HashMap;

use super::StreamError;
use crate::ingest::postgres::catalog::{FactColumn, TableFact, table_key};
use crate::ingest::postgres::relation::{ColumnDraft, Relation, RelationError, Relations};
use crate::ingest::postgres::row::Op;
use crate::pg_wire::pgoutput::{Full, OldKind, Tuple, TupleBuilder};
use crate::pg_wire::test_decoding::{self, Change, Fields, Identifier};
use crate::pg_wire::time_text::unix_micros;
use crate::pg_wire::{Lsn, oid};

/// The definitions of all tables that have appeared in the stream.
#[derive(Debug, Default)]
pub struct Lines {
    /// Both maps are keyed by schema, NUL and table name.
    tables: HashMap<String, LineTable>,
    facts: HashMap<String, TableFact>,
    /// The key of the last table that was looked up.
    name: String,
    new: TupleBuilder,
    old: TupleBuilder,
}

#[derive(Debug)]
struct LineTable {
    oid: u32,
    schema: String,
    name: String,
    full: bool,
    columns: Vec<FactColumn>,
}

/// A change whose table is defined.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    /// The table's synthetic OID; the plug-in sends none.
    pub oid: u32,
    /// The operation.
    pub op: Op,
    /// Whether the table may be among the captured ones.
    pub captured: bool,
}

type Tuples<'s> = (Option<Tuple<'s>>, Option<(OldKind, Tuple<'s>)>);

impl Lines {
    /// Starts with the definitions that setup read.
    pub fn new(facts: &[TableFact]) -> Lines {
        let by_name = |fact: &TableFact| (table_key(&fact.schema, &fact.name), fact.clone());
        Lines { facts: facts.iter().map(by_name).collect(), ..Lines::default() }
    }

    /// Returns a table's synthetic OID, and defines its relation on first use.
    pub fn table(
        &mut self,
        relations: &mut Relations,
        schema: Identifier<'_>,
        name: Identifier<'_>,
    ) -> Result<u32, StreamError> {
        self.name.clear();
        schema.write(&mut self.name);
        self.name.push('\0');
        name.write(&mut self.name);
        if let Some(table) = self.tables.get(&self.name) {
            return Ok(table.oid);
        }
        let oid = u32::try_from(self.tables.len()).unwrap_or(u32::MAX).saturating_add(1);
        let schema = schema.name();
        let name = name.name();
        let fact = self.facts.get(&self.name).or_else(|| {
            let current = relations.claim(oid, &schema, &name)?.table;
            self.facts.get(&table_key(&current.schema, &current.name))
        });
        let table = LineTable {
            oid,
            schema,
            name,
            full: fact.is_some_and(|fact| fact.full),
            columns: fact.map_or_else(Vec::new, |fact| fact.columns.clone()),
        };
        table.define(relations)?;
        self.tables.insert(self.name.clone(), table);
        Ok(oid)
    }

    /// Updates the table's definition from the columns of a change.
    pub fn learn(
        &mut self,
        relations: &mut Relations,
        change: &Change<'_>,
        start: Lsn,
    ) -> Result<Known, StreamError> {
        let op = match change.op {
            test_decoding::Op::Insert => Op::Insert,
            test_decoding::Op::Update => Op::Update,
            test_decoding::Op::Delete => Op::Delete,
        };
        let oid = self.table(relations, change.schema, change.table)?;
        let Some(table) = self.tables.get_mut(&self.name) else {
            return Err(StreamError::UnknownRelation { oid, lsn: start });
        };
        let mut changed = false;
        if let Some(new) = change.new
            && !table.has_exactly(&new)
        {
            table.replace_columns(&new);
            changed = true;
        }
        if let Some(old) = change.old {
            if change.new.is_none() && !table.has_all(&old) {
                table.replace_columns(&old);
                changed = true;
            }
            changed |= table.mark_keys(&old);
        }
        if changed {
            table.define(relations)?;
        }
        let captured = relations.get(oid).is_some_and(Relation::may_be_wanted);
        Ok(Known { oid, op, captured })
    }

    /// The new and the old tuple of the change that was last passed to [`Lines::learn`].
    pub fn tuples(
        &mut self,
        change: &Change<'_>,
        known: &Known,
        start: Lsn,
    ) -> Result<Tuples<'_>, StreamError> {
        let full = |Full| StreamError::LongRow { lsn: start };
        let Some(table) = self.tables.get(&self.name) else {
            return Err(StreamError::UnknownRelation { oid: known.oid, lsn: start });
        };
        if let Some(new) = change.new {
            self.new.clear_and_reserve(new.text_len());
            for field in new.iter() {
                field.value.add_to(&mut self.new).map_err(full)?;
            }
        }
        if let Some(old) = change.old {
            self.old.clear_and_reserve(old.text_len() + table.columns.len());
            table.align(&old, &mut self.old).map_err(full)?;
        }
        let kind = if table.full { OldKind::Full } else { OldKind::Key };
        let new = change.new.map(|_| self.new.tuple());
        Ok((new, change.old.map(|_| (kind, self.old.tuple()))))
    }

    /// Frees the last tuples if they are large.
    pub(super) fn release(&mut self) {
        self.new.clear();
        self.old.clear();
    }
}

impl LineTable {
    fn define(&self, relations: &mut Relations) -> Result<(), RelationError> {
        let columns = self.columns.iter().map(|column| ColumnDraft {
            name: &column.name,
            // Other types that are not builtin are rendered as text, so their OID does not matter.
            type_oid: oid::of_type_name(&column.type_name)
                .or_else(|| oid::like_array_of(column.type_name.strip_suffix("[]")?))
                .or_else(|| relations.domain_named(&column.type_name))
                .unwrap_or(0),
            key: column.key,
        });
        let columns: Vec<ColumnDraft<'_>> = columns.collect();
        let identity = if self.full { b'f' } else { 0 };
        relations.define(self.oid, &self.schema, &self.name, identity, columns.into_iter())
    }

    fn has_exactly(&self, fields: &Fields<'_>) -> bool {
        let mut columns = self.columns.iter();
        let same = fields.iter().all(|field| {
            columns.next().is_some_and(|column| {
                field.name.is(&column.name) && field.type_name == column.type_name
            })
        });
        same && columns.next().is_none()
    }

    fn has_all(&self, fields: &Fields<'_>) -> bool {
        let mut columns = self.columns.iter();
        // The fields must be in table order.
        fields.iter().all(|field| {
            columns.any(|column| field.name.is(&column.name) && field.type_name == column.type_name)
        })
    }

    /// A key column remains one if its name is unchanged.
    fn replace_columns(&mut self, fields: &Fields<'_>) {
        let before = std::mem::take(&mut self.columns);
        let whole_row = self.full && before.iter().all(|column| column.key);
        self.columns = fields
            .iter()
            .map(|field| {
                let name = field.name.name();
                let key = whole_row || before.iter().any(|c| c.key && c.name == name);
                FactColumn { name, type_name: field.type_name.to_owned(), key }
            })
            .collect();
    }

    /// Marks the columns of an old row as the replica identity, unless that is FULL. Returns
    /// whether a column changed.
    fn mark_keys(&mut self, old: &Fields<'_>) -> bool {
        if self.full {
            return false;
        }
        let mut changed = false;
        let mut columns = self.columns.iter_mut();
        for field in old.iter() {
            if let Some(column) = columns.find(|column| field.name.is(&column.name)) {
                changed |= !column.key;
                column.key = true;
            }
        }
        changed
    }

    /// Builds an old row with all columns, using NULL for those that the line omits.
    fn align(&self, old: &Fields<'_>, row: &mut TupleBuilder) -> Result<(), Full> {
        let mut fields = old.iter().peekable();
        for column in &self.columns {
            match fields.next_if(|field| field.name.is(&column.name)) {
                Some(field) => field.value.add_to(row)?,
                None => row.null()?,
            }
        }
        Ok(())
    }
}

/// Parses `COMMIT 5 (at 2024-01-02 03:04:05.678901+00)` into µs since the Unix epoch.
pub fn commit_time(line: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(line).ok()?;
    let (_, time) = text.strip_suffix(')')?.split_once(" (at ")?;
    let has_zone = time.split_once(' ')?.1.contains(['+', '-']);
    unix_micros(time).filter(|_| has_zone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_times_read_in_any_zone() {
        let at = |text: &str| commit_time(format!("COMMIT 5 (at {text})").as_bytes());
        assert_eq!(at("1970-01-01 00:00:00+00"), Some(0));
        assert_eq!(at("2000-01-01 00:00:00+00"), Some(946_684_800_000_000));
        assert_eq!(at("2024-02-29 23:59:59.5+00"), Some(1_709_251_199_500_000));
        assert_eq!(at("2024-02-29 23:59:59.000001+00"), Some(1_709_251_199_000_001));
        assert_eq!(at("1970-01-01 01:00:00+01"), Some(0));
        assert_eq!(at("1969-12-31 20:30:00-03:30"), Some(0));
        assert_eq!(at("1970-01-01 05:53:28+05:53:28"), Some(0));
        for text in ["", "now", "2024-13-01 00:00:00+00", "2024-01-01 00:00:00", "x-1-1 0:0:0+0"] {
            assert_eq!(at(text), None, "{text}");
        }
        assert_eq!(commit_time(b"COMMIT 5"), None);
        assert_eq!(commit_time(b"COMMIT \xff (at 2024-01-01 00:00:00+00)"), None);
    }
}
