//! Turns captured rows into messages of the batch under construction.
//!
//! The route of a table is computed once for each version of its relation and cached.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use super::moved::{MovedRow, ORDINAL_FLAG};
use crate::batch::{Custody, KnownTable};
use crate::config::{CapturePlan, ColumnRules, Decoder, PartitionBy};
use crate::fanout::naming::shortened;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp::Position;
use crate::fanout::writer::{BatchWriter, Message};
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::postgres::columns::labels::Labels;
use crate::ingest::postgres::envelope::{
    Debezium, Envelope, EnvelopeError, EnvelopeOptions, IggyRows, NoPayload, Rendered,
};
use crate::ingest::postgres::errors::unroutable;
use crate::ingest::postgres::naming;
use crate::ingest::postgres::relation::Relation;
use crate::ingest::postgres::row::{Op, Row, TxHead};
use crate::ingest::postgres_cdc::Timelines;
use crate::ingest::postgres_cdc::columns::ColumnSelector;
use crate::ingest::postgres_cdc::columns::guard::TableColumns;
use crate::ingest::postgres_cdc::ids::RowIds;
use crate::ingest::postgres_cdc::schemas::SchemaRoutes;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::statefile::guarded::GuardedTable;
use crate::status::outcomes::MessageOutcome;
use crate::status::reason;

/// Cached routes (I5). Beyond this number the cache is emptied.
const MAX_ROUTES: usize = 65_536;

/// Appends rows to a batch.
pub(super) struct RowEncoder {
    renderer: Renderer,
    routes: HashMap<u32, Arc<BoundRoute>>,
    pub rules: Arc<ColumnRules>,
    /// `None` if `rules` is empty.
    selector: Option<Box<ColumnSelector>>,
    /// The version and route of the last row's relation. With a `selector` it stays `None`.
    current: Option<(u32, Arc<BoundRoute>)>,
    /// UPDATE or DELETE is captured.
    needs_identity: bool,
    partitions_by_identity: bool,
    has_oids: bool,
    schema_routes: SchemaRoutes,
    /// An UPDATE that moves its row is preceded by a DELETE at the old place.
    pub deletes_old: bool,
    /// A route was bound since this flag was cleared.
    pub has_new_routes: bool,
    /// Tables that had rows since this list was drained, if the decoder reports their OIDs.
    pub new_tables: Vec<KnownTable>,
    /// The rows of the transaction with this final LSN are skipped, because it is abandoned.
    pub skipped: Option<Lsn>,
    /// The transaction and number of the last row that was appended.
    pub last: Option<(TxHead, u64)>,
    /// Rows whose `payload_column` gave no payload.
    pub without_payload: u64,
    warned: HashSet<(NoPayload, Op)>,
}

/// The state that writing one message needs.
struct Renderer {
    envelope: Envelope,
    ids: RowIds,
    odd_values: u64,
    has_held_row: bool,
}

impl Renderer {
    fn new(options: EnvelopeOptions) -> Renderer {
        let ids = RowIds::new(0, Timelines::only(0));
        Renderer { envelope: Envelope::new(options), ids, odd_values: 0, has_held_row: false }
    }
}

impl RowEncoder {
    pub fn new(plan: &CapturePlan) -> RowEncoder {
        RowEncoder {
            renderer: Renderer::new(EnvelopeOptions {
                form: plan.envelope.clone(),
                include_metadata: plan.include_metadata,
                numeric_as_string: plan.numeric_as_string,
            }),
            routes: HashMap::new(),
            rules: Arc::default(),
            selector: None,
            current: None,
            needs_identity: plan.operations.update || plan.operations.delete,
            partitions_by_identity: plan.routing.partition_by == PartitionBy::Identity,
            has_oids: plan.decoder == Decoder::PgOutput,
            schema_routes: SchemaRoutes::new(plan),
            deletes_old: false,
            has_new_routes: false,
            new_tables: Vec::new(),
            skipped: None,
            last: None,
            without_payload: 0,
            warned: HashSet::new(),
        }
    }

    pub fn use_debezium_envelope(&mut self, debezium: Debezium) {
        self.renderer.envelope = self.renderer.envelope.clone().with_debezium(debezium);
    }

    pub fn debezium(&mut self) -> Option<&mut Debezium> {
        self.renderer.envelope.debezium.as_deref_mut()
    }

    /// The id of a message that is no row.
    pub fn id(&mut self, lsn: Lsn, ordinal: u64) -> u128 {
        self.renderer.ids.id(lsn, ordinal)
    }

    pub fn use_iggy_envelope(&mut self) {
        self.renderer.envelope = self.renderer.envelope.clone().with_iggy(Some(IggyRows::Captured));
    }

    pub fn set_ids(&mut self, ids: RowIds) {
        self.renderer.ids = ids;
    }

    pub fn use_column_rules(&mut self, rules: Arc<ColumnRules>, saved: Vec<GuardedTable>) {
        let selector = || Box::new(ColumnSelector::new(rules.clone(), self.has_oids, saved));
        self.selector = (!rules.is_empty()).then(selector);
        self.rules = rules;
    }

    /// Takes the tables that a set-up has found when the WAL ended at `as_of`. Returns whether
    /// [`RowEncoder::guarded`] has changed.
    pub fn learn_tables(&mut self, tables: Vec<TableColumns>, as_of: Lsn, acked: Lsn) -> bool {
        let Some(selector) = &mut self.selector else { return false };
        // A route has the positions of the columns that are sent.
        self.routes.clear();
        selector.learn(tables, as_of, acked)
    }

    /// What is saved of the tables with a list of columns.
    pub fn guarded(&self) -> Vec<GuardedTable> {
        self.selector.as_ref().map(|selector| selector.guarded()).unwrap_or_default()
    }

    /// Values that were sent as the server's text, because they lack the form of their type.
    pub fn odd_values(&self) -> u64 {
        self.renderer.odd_values
    }

    pub fn mark_held(&mut self) {
        self.renderer.has_held_row = true;
    }

    /// Whether admission has held a row for an operator since the last call.
    pub fn take_held(&mut self) -> bool {
        std::mem::take(&mut self.renderer.has_held_row)
    }

    /// Appends a row. `unread`: the size of a row that was too large to read, which is refused.
    #[inline(always)]
    pub fn append(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        unread: Option<u32>,
    ) -> Result<(), SourceError> {
        if self.skipped == Some(row.tx.final_lsn) {
            return Ok(());
        }
        if self.current.as_ref().is_none_or(|(version, _)| *version != row.relation.version) {
            if self.selector.is_some() {
                // Returning its result would make every other row store and load one too.
                self.append_selected(batch, row, unread)?;
                return Ok(());
            }
            self.switch_to(batch, row)?;
        }
        let Some((_, route)) = &self.current else { return Ok(()) };
        let message = RowMessage::new(row, &mut self.renderer);
        if let Some(size) = unread {
            batch.refuse(route, message, size as usize);
        } else if let Err(declined) = batch.append(route, message) {
            self.handle_declined(batch, row, declined)?;
        }
        // A row that stops the source is not recorded here, so it is read again.
        self.last = Some((row.tx, row.ordinal));
        Ok(())
    }

    /// Appends a row of a source with rules for columns.
    #[cold]
    #[inline(never)]
    fn append_selected(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        unread: Option<u32>,
    ) -> Result<(), SourceError> {
        self.with_selection(batch, row, |encoder, batch, row, labels| {
            let route = encoder.route_of(batch, row)?;
            let message = labels.attach(row, RowMessage::new(row, &mut encoder.renderer));
            if let Some(size) = unread {
                batch.refuse(&route, message, size as usize);
            } else if let Err(declined) = batch.append(&route, message) {
                encoder.handle_declined(batch, row, declined)?;
            }
            encoder.last = Some((row.tx, row.ordinal));
            Ok(())
        })
    }

    /// Calls `then` with the columns of `row` that are sent.
    fn with_selection(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        then: impl FnOnce(
            &mut Self,
            &mut BatchWriter<'_>,
            &Row<'_, '_>,
            &Labels,
        ) -> Result<(), SourceError>,
    ) -> Result<(), SourceError> {
        let Some(mut selector) = self.selector.take() else {
            return then(self, batch, row, &Labels::default());
        };
        let result = selector.select(row).and_then(|(row, labels)| {
            let result = then(self, batch, &row, labels);
            labels.take_warnings().into_iter().for_each(|text| batch.producer().tell(text));
            result
        });
        selector.finish().into_iter().for_each(|text| batch.producer().tell(text));
        self.selector = Some(selector);
        result
    }

    /// Appends a DELETE at the old place of a row that `update` moves. It precedes the UPDATE, so
    /// that the row remains if both reach the same partition.
    #[inline(never)]
    pub fn delete_old(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        if update.old.is_none() || self.skipped == Some(update.tx.final_lsn) {
            return Ok(());
        }
        self.with_selection(batch, update, RowEncoder::append_moved)
    }

    fn append_moved(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
        labels: &Labels,
    ) -> Result<(), SourceError> {
        let route = &self.route_of(batch, update)?;
        let row = Row { op: Op::Delete, new: None, ..*update };
        // `bind` has warned of a replica identity that lacks a routing column.
        let is_known = route.columns_read().all(|(index, _)| row.column(index).is_some());
        if !is_known || !batch.has_left(route, &row, update) {
            return Ok(());
        }
        let message = MovedRow(RowMessage::new(&row, &mut self.renderer));
        if let Err(declined) = batch.append(route, labels.attach(&row, message)) {
            // An old value in the wrong form was never sent, and must not block its correction.
            self.handle_declined(batch, &row, declined.or(Ok(NoPayload::NoRow)))?;
        }
        Ok(())
    }

    fn switch_to(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        self.current = Some((row.relation.version, self.route_of(batch, row)?));
        Ok(())
    }

    fn route_of(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
    ) -> Result<Arc<BoundRoute>, SourceError> {
        match self.routes.get(&row.relation.version) {
            Some(route) => Ok(route.clone()),
            None => self.bind(batch, row.relation, row.tx.final_lsn),
        }
    }

    /// Appends an UPDATE that changes the primary key as Debezium does: a DELETE, with the id that
    /// it would have for a moved row, and an INSERT.
    #[inline(never)]
    pub fn replace_key(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        let (last, ordinal) = (self.last, update.ordinal | ORDINAL_FLAG);
        self.append(batch, &Row { op: Op::Delete, new: None, ordinal, ..*update }, None)?;
        self.last = last;
        self.append(batch, &Row { op: Op::Insert, ..*update }, None)
    }

    /// Computes the route of a relation version, whose first row was committed at `lsn`.
    #[cold]
    fn bind(
        &mut self,
        batch: &mut BatchWriter<'_>,
        relation: &Relation,
        lsn: Lsn,
    ) -> Result<Arc<BoundRoute>, SourceError> {
        if self.routes.len() >= MAX_ROUTES {
            self.routes.clear();
        }
        let columns: Vec<(&str, bool)> =
            relation.columns.iter().map(|column| (&*column.name, column.key)).collect();
        let (schema, name) = relation.configured();
        self.schema_routes.prepare(batch.producer(), relation);
        let route = batch
            .bind((schema, name), &columns)
            .map_err(|error| unroutable(schema, name, &error))?;
        let conversion = |index: usize| naming::conversion(relation.columns[index].base_oid);
        let route = Arc::new(route.with_conversions(conversion));
        let is_unknown = |index: usize| relation.identity != b'f' && !relation.columns[index].key;
        if self.deletes_old
            && let Some((_, column)) = route.columns_read().find(|(index, _)| is_unknown(*index))
        {
            batch.producer().tell(format!(
                "row_move_identity: changes of {} from {lsn} on lack the old value of {column:?}, \
                 so a row that moves gets no DELETE; tidegate check shows what to alter",
                relation.table
            ));
        }
        if self.has_oids {
            let (schema, name, custody) = (schema.into(), name.into(), Custody::Captured);
            let table = KnownTable { oid: relation.oid, schema, name, since: lsn.0, custody };
            self.new_tables.push(table);
        }
        self.routes.insert(relation.version, route.clone());
        self.has_new_routes = true;
        if !relation.can_identify() && self.needs_identity {
            batch.producer().tell(format!(
                "replica_identity: {} has no primary key or replica identity any more: its UPDATE \
                 and DELETE fail in the application or do not identify the row; give it a key, or \
                 run tidegate check for the statement that suits the publication",
                relation.table
            ));
        }
        let is_full = relation.identity == b'f' && columns.iter().all(|(_, is_key)| *is_key);
        if self.partitions_by_identity && is_full && columns.len() > 1 {
            batch.producer().tell(format!(
                "row_key: rows of {} are partitioned by all their columns, so the changes of one \
                 row can arrive out of order; if its primary key has fewer columns, restart the \
                 source",
                relation.table
            ));
        }
        Ok(route)
    }

    /// Counts a row without a payload, with one warning for each cause and operation.
    #[cold]
    fn handle_declined(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        declined: Result<NoPayload, EnvelopeError>,
    ) -> Result<(), SourceError> {
        let why = declined
            .map_err(|error| SourceError::BadMessage(reason::PAYLOAD_COLUMN, error.to_string()))?;
        self.without_payload += 1;
        // An outbox deletes its rows, and that is no event.
        if why != NoPayload::NoRow {
            let cause = || format!("{} has no message, since {why}", describe(row));
            batch.producer().outcomes.record(
                (MessageOutcome::Dropped, "without_payload"),
                1,
                cause,
            );
        }
        if self.warned.insert((why, row.op)) {
            batch.producer().tell(format!(
                "without_payload: {} has no message, since {why}; further ones are only counted",
                describe(row)
            ));
        }
        Ok(())
    }
}

#[cold]
fn describe(row: &Row<'_, '_>) -> String {
    if row.is_of_snapshot() {
        return format!("a row of the snapshot of {}", row.relation.table);
    }
    let number = (row.ordinal & !ORDINAL_FLAG) + 1;
    let (op, table) = (row.op.as_str(), &row.relation.table);
    let TxHead { xid, final_lsn, .. } = row.tx;
    format!("row {number} ({op} in {table}) of transaction {xid}, committed at {final_lsn}")
}

/// A row as a message.
pub(super) struct RowMessage<'r, 's, 'a> {
    row: &'r Row<'s, 'a>,
    renderer: &'r mut Renderer,
    /// The payload has been written, which has also prepared the headers.
    is_rendered: bool,
}

impl<'r, 's, 'a> RowMessage<'r, 's, 'a> {
    #[inline(always)]
    fn new(row: &'r Row<'s, 'a>, renderer: &'r mut Renderer) -> Self {
        RowMessage { row, renderer, is_rendered: false }
    }

    /// The id and origin time, with `flag` set in the row's number.
    #[inline(always)]
    pub fn identity_with(&mut self, flag: u64) -> (u128, u64) {
        let id = self.renderer.ids.id(self.row.tx.final_lsn, self.row.ordinal | flag);
        (id, u64::try_from(self.row.tx.commit_time_us).unwrap_or(0))
    }

    /// A server that was restored from a copy of its disk writes other commits at the same LSNs.
    #[inline(always)]
    pub fn position_with(&mut self, flag: u64) -> Position {
        let (id, time_us) = self.identity_with(flag);
        let hash = id ^ (u128::from(time_us) << 1);
        if self.row.is_of_snapshot() { Position::unstable(hash) } else { Position::stable(hash) }
    }
}

impl Message for RowMessage<'_, '_, '_> {
    /// Why the row has no payload, or the error that stops the source.
    type Error = Result<NoPayload, EnvelopeError>;

    #[inline(always)]
    fn identity(&mut self) -> (u128, u64) {
        self.identity_with(0)
    }

    #[inline(always)]
    fn position(&mut self) -> Position {
        self.position_with(0)
    }

    #[inline(always)]
    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>> {
        match self.renderer.envelope.render(out, self.row, stripped) {
            Ok(Rendered::Payload { odd_values }) => {
                self.renderer.odd_values += u64::from(odd_values);
                self.is_rendered = true;
                Ok(())
            }
            other => Rendered::into_payload(other).map(drop),
        }
    }

    #[inline(always)]
    fn write_headers(&mut self, out: &mut Vec<u8>) {
        match self.is_rendered {
            true => self.renderer.envelope.headers_of_rendered(out),
            false => self.renderer.envelope.headers(out, self.row),
        }
    }

    fn key(&self) -> Vec<u8> {
        self.renderer.envelope.key(self.row)
    }

    fn describe(&self) -> String {
        match self.key().as_slice() {
            b"null" => describe(self.row),
            key => self.describe_with_key(&shortened(key)),
        }
    }

    fn describe_with_key(&self, key: &str) -> String {
        format!("{}, key {key}", describe(self.row))
    }

    fn mark_held(&mut self) {
        self.renderer.has_held_row = true;
    }
}

impl Columns for RowMessage<'_, '_, '_> {
    #[inline]
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.row.text(index)
    }

    /// Reads both in one pass over the row if both are text, which is the usual case.
    #[inline(always)]
    fn two_texts(&self, indexes: [Option<usize>; 2]) -> [Option<&[u8]>; 2] {
        if let ([Some(one), Some(other)], Some(new)) = (indexes, self.row.new) {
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
    use crate::ingest::postgres::relation::{ColumnDraft, Relations};
    use crate::pg_wire::pgoutput::{Column, OldKind, TupleBuilder};

    fn tuple(columns: &[Column<'_>]) -> TupleBuilder {
        let mut tuple = TupleBuilder::new();
        columns.iter().for_each(|column| tuple.column(*column).unwrap());
        tuple
    }

    #[test]
    fn another_commit_at_the_same_lsn_has_another_position() {
        let mut relations = Relations::new(Tables::All, false);
        let drafts = [ColumnDraft { name: "a", type_oid: 25, key: false }];
        relations.define(7, "public", "t", b'f', drafts.into_iter()).unwrap();
        let form = crate::config::EnvelopePlan::Record;
        let options = EnvelopeOptions { form, include_metadata: true, numeric_as_string: false };
        let (mut renderer, relation) = (Renderer::new(options), relations.get(7).unwrap());
        let [first, replayed, other] = [3, 3, 4].map(|commit_time_us| {
            let tx = TxHead { xid: 1, final_lsn: Lsn(2), commit_time_us };
            let row = Row { relation, op: Op::Insert, new: None, old: None, tx, ordinal: 0 };
            RowMessage::new(&row, &mut renderer).position()
        });
        assert!(first == replayed && first != other);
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
        let form = crate::config::EnvelopePlan::Record;
        let options = EnvelopeOptions { form, include_metadata: true, numeric_as_string: false };
        let mut renderer = Renderer::new(options);
        let old = Some((OldKind::Full, old.tuple()));
        for (new, old) in [(Some(new.tuple()), None), (Some(new.tuple()), old), (None, old)] {
            let tx = TxHead { xid: 1, final_lsn: Lsn(2), commit_time_us: 3 };
            let relation = relations.get(7).unwrap();
            let row = Row { relation, op: Op::Update, new, old, tx, ordinal: 0 };
            let row = RowMessage::new(&row, &mut renderer);
            let indexes = || (0..7).map(Some).chain([None]);
            for (one, other) in indexes().flat_map(|one| indexes().map(move |other| (one, other))) {
                let alone = [one, other].map(|index| index.and_then(|index| row.text(index)));
                assert_eq!(row.two_texts([one, other]), alone, "{one:?} {other:?}");
            }
        }
    }
}
