//! From rows to messages in the outlet's batch (R1 to R6, A1, P4).
//!
//! A row is routed, then written straight into the record that will be sent; nothing is copied
//! and nothing is allocated for it. What a relation version makes of the routing is worked out
//! once and kept by its number.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use crate::batch::{Custody, KnownTable};
use crate::config::{CapturePlan, Decoder, PartitionBy};
use crate::fanout::admission::Reason;
use crate::fanout::destinations::DestId;
use crate::fanout::group::Label;
use crate::fanout::producer::{Producer, Written};
use crate::fanout::route::{BoundRoute, Columns, KeyChoice, RouteError, Routed};
use crate::iggy_wire::assemble::{LeftOut, copy_of};
use crate::iggy_wire::build::encode_header;
use crate::ingest::postgres_cdc::envelope::NoPayload;
use crate::ingest::postgres_cdc::ids::RowIds;
use crate::ingest::postgres_cdc::position::Timelines;
use crate::ingest::postgres_cdc::{
    Envelope, EnvelopeError, EnvelopeOptions, Op, Relation, Rendered, Row, TxHead,
};
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::Column;
use crate::statefile::{MAX_ROUTED, RoutedTable};

/// Relation versions whose routes are kept (I5); beyond that they are worked out anew.
const MAX_BOUND: usize = 65_536;

/// The outlet and how rows get into it.
pub(super) struct Sink {
    pub outlet: Producer,
    envelope: Envelope,
    bound: HashMap<u32, Arc<BoundRoute>>,
    /// Of the relation version that came last.
    current: Option<(u32, Arc<BoundRoute>)>,
    /// UPDATE or DELETE is captured.
    wants_rows_named: bool,
    by_identity: bool,
    /// What tables are routed by has changed since it was last saved.
    rerouted: bool,
    /// Tables that rows came from since then, if the decoder tells their numbers.
    pub met: Vec<KnownTable>,
    has_oids: bool,
    /// Rows of the transaction with this final LSN are passed over.
    pub given_up: Option<Lsn>,
    /// A row of the transaction that is being read waits for somebody's decision.
    pub keeps: bool,
    /// The last row that was taken: its transaction and its number.
    pub last: Option<(TxHead, u64)>,
    /// Rows without a payload, by `payload_column`, and the reasons that were told.
    pub without_payload: u64,
    told: HashSet<(NoPayload, Op)>,
    /// Values that went out as the server's text because they lack the form of their type.
    pub odd_values: u64,
    /// Of the log that is read.
    pub ids: RowIds,
}

/// Why a row cannot be taken. The capture stops: an operator has to decide.
#[derive(Debug, thiserror::Error)]
pub(super) enum RowError {
    #[error(transparent)]
    Route(#[from] RouteError),
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
}

impl Sink {
    /// `routed`: routing columns that tables had, as far as they are known.
    pub fn new(plan: &Arc<CapturePlan>, routed: &[RoutedTable]) -> Sink {
        let envelope = EnvelopeOptions {
            form: plan.envelope.clone(),
            include_metadata: plan.include_metadata,
            numeric_as_string: plan.numeric_as_string,
        };
        let mut outlet = Producer::with_plan(crate::config::DeliveryPlan::of(plan));
        outlet.remember(
            routed
                .iter()
                .cloned()
                .map(|RoutedTable { schema, name, columns }| ((schema, name), columns)),
        );
        Sink {
            outlet,
            envelope: Envelope::new(envelope),
            bound: HashMap::new(),
            current: None,
            wants_rows_named: plan.operations.update || plan.operations.delete,
            by_identity: plan.routing.partition_by == PartitionBy::Identity,
            rerouted: false,
            met: Vec::new(),
            has_oids: plan.decoder == Decoder::PgOutput,
            given_up: None,
            keeps: false,
            last: None,
            without_payload: 0,
            told: HashSet::new(),
            odd_values: 0,
            ids: RowIds::new(0, Timelines::only(0)),
        }
    }

    /// Takes a row in.
    #[inline(always)]
    pub fn row(&mut self, row: &Row<'_, '_>) -> Result<(), RowError> {
        if self.given_up == Some(row.tx.final_lsn) {
            return Ok(());
        }
        if self.current.as_ref().is_none_or(|(version, _)| *version != row.relation.version) {
            self.turn_to(row.relation, row.tx.final_lsn)?;
        }
        let Some((_, bound)) = &self.current else { return Ok(()) };
        match self.outlet.settled(bound, &RowText(row)) {
            Some((dest, partition)) => {
                self.write(row, dest, KeyChoice::Partition(partition), &[])?
            }
            None => self.elsewhere(row)?,
        }
        // A row that stops the capture is none that was taken: it comes again.
        self.last = Some((row.tx, row.ordinal));
        Ok(())
    }

    /// Takes a row in that does not just go to a partition of its destination.
    #[inline(never)]
    fn elsewhere(&mut self, row: &Row<'_, '_>) -> Result<(), RowError> {
        let Some((dest, choice, dead)) = self.place_of(row) else { return Ok(()) };
        let more_headers = dead.map(|reason| self.dead_letter_headers(row, reason));
        self.write(row, dest, choice, &more_headers.unwrap_or_default())
    }

    /// Refuses a row of `size` bytes whose values were not read, where one without any would go.
    #[cold]
    pub fn too_large(&mut self, row: &Row<'_, '_>, size: u32) -> Result<(), RowError> {
        if self.given_up == Some(row.tx.final_lsn) {
            return Ok(());
        }
        self.turn_to(row.relation, row.tx.final_lsn)?;
        if let Some((dest, choice, _)) = self.place_of(row) {
            let written = self.outlet.refuse(dest, choice, size as usize);
            self.written(row, written);
        }
        self.last = Some((row.tx, row.ordinal));
        Ok(())
    }

    /// Where a row is written unless it is dropped, and why if that is a dead letter.
    fn place_of(&mut self, row: &Row<'_, '_>) -> Option<(DestId, KeyChoice, Option<Reason>)> {
        let (_, bound) = self.current.as_ref()?;
        Some(match self.outlet.route(bound, &RowText(row)) {
            Routed::Destination(dest, choice) => (dest, choice, None),
            // An outage ends by itself: nobody has to decide about that row.
            Routed::Held(dest, choice, Reason::CircuitOpen) => (dest, choice, None),
            Routed::Held(dest, choice, _) => {
                self.keep(dest, row);
                (dest, choice, None)
            }
            Routed::Unmatched(dest) => {
                self.keep(dest, row);
                (dest, self.outlet.any_partition(dest), None)
            }
            Routed::DeadLetter(dest, reason) => {
                (dest, self.outlet.any_partition(dest), Some(reason))
            }
            Routed::Dropped(_) => return None,
        })
    }

    fn keep(&mut self, dest: DestId, row: &Row<'_, '_>) {
        self.keeps = true;
        self.outlet.name_kept(dest, || place(row));
    }

    /// Makes this relation version the current one, for a row committed at `lsn`.
    fn turn_to(&mut self, relation: &Relation, lsn: Lsn) -> Result<(), RouteError> {
        let bound = match self.bound.get(&relation.version) {
            Some(bound) => bound.clone(),
            None => self.bind(relation, lsn)?,
        };
        self.current = Some((relation.version, bound));
        Ok(())
    }

    #[cold]
    fn bind(&mut self, relation: &Relation, lsn: Lsn) -> Result<Arc<BoundRoute>, RouteError> {
        if self.bound.len() >= MAX_BOUND {
            self.bound.clear();
        }
        let columns: Vec<(&str, bool)> =
            relation.columns.iter().map(|column| (&*column.name, column.key)).collect();
        let (schema, name) = relation.configured();
        let bound = self.outlet.bind(schema, name, &columns)?;
        if self.has_oids {
            let (schema, name, custody) = (schema.into(), name.into(), Custody::Captured);
            self.met.push(KnownTable { oid: relation.oid, schema, name, since: lsn.0, custody });
        }
        let bound = Arc::new(bound);
        self.bound.insert(relation.version, bound.clone());
        self.rerouted = true;
        if !relation.can_identify() && self.wants_rows_named {
            self.outlet.tell(format!(
                "replica_identity: {} has no primary key or replica identity any more: its UPDATE \
                 and DELETE fail in the application or do not say which row; give it a key, or \
                 ALTER TABLE ... REPLICA IDENTITY FULL",
                relation.table
            ));
        }
        let is_whole = relation.identity == b'f' && columns.iter().all(|(_, is_key)| *is_key);
        if self.by_identity && is_whole && columns.len() > 1 {
            self.outlet.tell(format!(
                "row_key: rows of {} are partitioned by all their columns, so one that changes \
                 moves out of its order; if its primary key has fewer, restart the source",
                relation.table
            ));
        }
        Ok(bound)
    }

    /// The routing columns that a table had are expected under its new name too.
    pub fn renamed(&mut self, was: (&str, &str), (schema, name): (&str, &str)) {
        let had = self.outlet.routed().find(|(table, _)| (&*table.0, &*table.1) == was);
        let has = had.map(|(_, columns)| ((schema.to_owned(), name.to_owned()), columns));
        self.outlet.remember(has);
        self.rerouted = true;
    }

    /// What tables are routed by, if that has to be saved. A row whose position is on disk was
    /// bound before, so its table is there as well.
    pub fn rerouted(&mut self) -> Option<Vec<RoutedTable>> {
        let table = |((schema, name), columns): (&(String, String), _)| RoutedTable {
            schema: schema.clone(),
            name: name.clone(),
            columns,
        };
        let rerouted = std::mem::take(&mut self.rerouted);
        rerouted.then(|| self.outlet.routed().map(table).take(MAX_ROUTED).collect())
    }

    /// Writes the row's message.
    #[inline(always)] // what was found out about the row stays in registers
    fn write(
        &mut self,
        row: &Row<'_, '_>,
        dest: DestId,
        choice: KeyChoice,
        more_headers: &[u8],
    ) -> Result<(), RowError> {
        let label = self.label(row, dest, choice);
        let Some((_, bound)) = &self.current else { return Ok(()) };
        let added = self.outlet.add(
            label,
            #[inline(always)]
            |out| {
                match self.envelope.render(out, row, bound.stripped()) {
                    Ok(Rendered::Payload { odd_values }) => {
                        self.odd_values += u64::from(odd_values)
                    }
                    Ok(Rendered::TooLarge { least }) => return Err(LeftOut::TooLarge(least)),
                    Ok(Rendered::Nothing(why)) => return Err(LeftOut::Declined(Ok(why))),
                    Err(error) => return Err(LeftOut::Declined(Err(error))),
                }
                let payload_end = out.len();
                self.envelope.headers(out, row);
                out.extend_from_slice(more_headers);
                Ok(out.len() - payload_end)
            },
        );
        match added {
            Ok(Written::Added) => {}
            Ok(written) => self.written(row, written),
            Err(declined) => self.pass_over(row, declined?),
        }
        Ok(())
    }

    #[inline(always)]
    fn label(&mut self, row: &Row<'_, '_>, dest: DestId, choice: KeyChoice) -> Label {
        let id = self.ids.id(row.tx.final_lsn, row.ordinal);
        Label { dest, choice, id, origin_us: u64::try_from(row.tx.commit_time_us).unwrap_or(0) }
    }

    fn dead_letter_headers(&self, row: &Row<'_, '_>, reason: Reason) -> Vec<u8> {
        let Some((_, bound)) = &self.current else { return Vec::new() };
        self.outlet.dead_letter_headers(bound, &RowText(row), reason)
    }

    /// What becomes of a message that fits no frame.
    #[cold]
    fn written(&mut self, row: &Row<'_, '_>, written: Written) {
        if let Written::Held(dest) = written {
            self.keep(dest, row);
        }
        if let Written::DeadLetter(letters, size) = written {
            let label = self.label(row, letters, self.outlet.any_partition(letters));
            let mut headers = Vec::new();
            self.envelope.headers(&mut headers, row);
            headers.extend(self.dead_letter_headers(row, Reason::TooLarge));
            encode_header(&mut headers, "tidegate_size", &size.to_string());
            // A key and a few hundred bytes of headers fit any frame.
            let Ok(_) = self.outlet.add(label, copy_of(&self.envelope.key(row), &headers));
        }
    }

    /// Counts a row that has no message, and says once of each kind that there are such (G7).
    #[cold]
    fn pass_over(&mut self, row: &Row<'_, '_>, why: NoPayload) {
        self.without_payload += 1;
        if self.told.insert((why, row.op)) {
            self.outlet.tell(format!(
                "without_payload: {} has no message, since {why}; further ones are only counted",
                place(row)
            ));
        }
    }
}

/// Which row it is, for errors.
#[cold]
fn place(row: &Row<'_, '_>) -> String {
    let (number, op, table) = (row.ordinal + 1, row.op.as_str(), &row.relation.table);
    let TxHead { xid, final_lsn, .. } = row.tx;
    format!("row {number} ({op} in {table}) of transaction {xid}, committed at {final_lsn}")
}

/// A row as routing reads it.
struct RowText<'r, 's, 'a>(&'r Row<'s, 'a>);

impl Columns for RowText<'_, '_, '_> {
    #[inline]
    fn text(&self, index: usize) -> Option<&[u8]> {
        match self.0.column(index)? {
            Column::Text(text) => Some(text),
            Column::Null | Column::Unchanged | Column::Binary(_) => None,
        }
    }

    /// In one walk over the row where both are in it as text, which is usual.
    #[inline(always)]
    fn two_texts(&self, indexes: [Option<usize>; 2]) -> [Option<&[u8]>; 2] {
        if let ([Some(one), Some(other)], Some(new)) = (indexes, self.0.new) {
            let texts = match one < other {
                true => new.two_texts(one, other),
                false => new.two_texts(other, one).map(|[first, last]| [last, first]),
            };
            if let Some([one, other]) = texts {
                return [Some(one), Some(other)];
            }
        }
        indexes.map(|index| index.and_then(|index| self.text(index)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Tables;
    use crate::ingest::postgres_cdc::relation::{ColumnDraft, Relations};
    use crate::pg_wire::pgoutput::{OldKind, TupleBuilder};

    fn tuple(columns: &[Column<'_>]) -> TupleBuilder {
        let mut tuple = TupleBuilder::new();
        columns.iter().for_each(|column| tuple.column(*column).unwrap());
        tuple
    }

    #[test]
    fn two_columns_read_together_are_those_read_one_by_one() {
        let mut relations = Relations::new(Tables::All, false);
        let names = ["a", "b", "c", "d", "e"];
        let drafts = names.iter().map(|name| ColumnDraft { name, type_oid: 25, key: false });
        relations.define(7, "public", "t", b'f', drafts).unwrap();
        let new = [
            Column::Text(b"one"),
            Column::Unchanged,
            Column::Null,
            Column::Binary(b"four"),
            Column::Text(b"five"),
        ];
        let (new, old) = (tuple(&new), tuple(&[Column::Text(b"before"); 5]));
        let old = Some((OldKind::Full, old.tuple()));
        for (new, old) in [(Some(new.tuple()), None), (Some(new.tuple()), old), (None, old)] {
            let tx = TxHead { xid: 1, final_lsn: Lsn(2), commit_time_us: 3 };
            let relation = relations.get(7).unwrap();
            let row = Row { relation, op: Op::Update, new, old, tx, ordinal: 0 };
            let row = RowText(&row);
            let indexes = || (0..7).map(Some).chain([None]);
            for (one, other) in indexes().flat_map(|one| indexes().map(move |other| (one, other))) {
                let alone = [one, other].map(|index| index.and_then(|index| row.text(index)));
                assert_eq!(row.two_texts([one, other]), alone, "{one:?} {other:?}");
            }
        }
    }
}
