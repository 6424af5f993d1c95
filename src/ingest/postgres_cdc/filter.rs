//! Selects the rows to deliver: those of captured tables and operations that are not acked yet.

use super::StreamError;
use super::stream::{StreamCounters, StreamSettings};
use crate::ingest::postgres::relation::Relations;
use crate::ingest::postgres::row::{Item, Op, Row, TxHead};
use crate::pg_wire::pgoutput::{OldKind, Tuple};

/// A row that is not acked yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Numbered {
    pub tx: TxHead,
    pub ordinal: u64,
}

/// Decides whether a decoded row becomes a message, and counts the rows that do not.
pub(super) struct RowFilter<'f> {
    pub options: &'f StreamSettings,
    pub counters: &'f mut StreamCounters,
}

impl RowFilter<'_> {
    #[inline(always)]
    pub fn row<'s, 'a>(
        self,
        relations: &'s Relations,
        number: Option<Numbered>,
        relation: u32,
        op: Op,
        new: Option<Tuple<'a>>,
        old: Option<(OldKind, Tuple<'a>)>,
    ) -> Result<Item<'s, 'a>, StreamError> {
        let Some(Numbered { tx, ordinal }) = number else { return Ok(Item::Nothing) };
        let Some(relation) = relations.get(relation) else {
            return Err(StreamError::UnknownRelation { oid: relation, lsn: tx.final_lsn });
        };
        let wanted = match op {
            Op::Insert => self.options.operations.insert,
            Op::Update => self.options.operations.update,
            Op::Delete => self.options.operations.delete,
            Op::Truncate => self.options.operations.truncate,
        };
        if !wanted || !(relation.captured || relation.is_owed(tx.final_lsn)?) {
            self.counters.filtered_rows += 1;
            return Ok(Item::Nothing);
        }
        let expected = relation.columns.len();
        let differs = |tuple: &Tuple<'a>| tuple.len() != expected;
        let odd = new.filter(differs).or(old.map(|(_, tuple)| tuple).filter(differs));
        if let Some(tuple) = odd {
            return Err(StreamError::ColumnCount {
                table: relation.table.clone(),
                seen: tuple.len(),
                expected,
                lsn: tx.final_lsn,
            });
        }
        Ok(Item::Row(Row { relation, op, new, old, tx, ordinal }))
    }
}
