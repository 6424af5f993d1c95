//! Turns captured rows into messages of the batch under construction.
//!
//! The route of a table is computed once for each version of its relation and cached.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};

use super::moved::{MovedRow, ORDINAL_FLAG};
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{CapturePlan, ColumnRules, Decoder, PartitionBy};
use crate::fanout::naming::shortened;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::{BatchWriter, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::postgres::columns::labels::ColumnLabels;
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

/// The most routes that are cached, so that memory stays bounded (invariant I5). The cache is
/// emptied when it reaches this size.
const MAX_ROUTES: usize = 65_536;

/// Routes captured rows and appends them to a batch as messages.
pub(super) struct RowEncoder {
    renderer: RowRenderer,
    routes: HashMap<u32, Arc<BoundRoute>>,
    pub rules: Arc<ColumnRules>,
    /// Removes excluded columns and adds headers from columns. It is `None` if there are no column
    /// rules.
    selector: Option<Box<ColumnSelector>>,
    /// The relation version of the previous row and its route, which saves a lookup for the next
    /// row. It stays `None` if the source has column rules, such as `exclude_columns`.
    current_route: Option<(u32, Arc<BoundRoute>)>,
    /// Whether UPDATE or DELETE is captured, so that tables need a replica identity.
    needs_replica_identity: bool,
    partitions_by_identity: bool,
    has_oids: bool,
    schema_routes: SchemaRoutes,
    /// Whether an UPDATE that moves a row to another destination or key is preceded by a DELETE for
    /// the old one (`on_row_moved`).
    pub deletes_moved_rows: bool,
    /// Whether a route was computed since the routing columns were last copied into the checkpoint.
    pub has_new_routes: bool,
    /// The tables that had their first rows and are not in the checkpoint yet. It is filled only if
    /// the decoder reports table OIDs.
    pub new_tables: Vec<KnownTable>,
    /// The commit LSN of a transaction that an operator has abandoned. Its remaining rows are
    /// skipped.
    pub abandoned_transaction: Option<Lsn>,
    /// The transaction of the last row that was appended, and the row's index in that transaction.
    pub last_row: Option<(TxHead, u64)>,
    /// The number of rows that yielded no message, because their `payload_column` had no value.
    pub without_payload: u64,
    warned_causes: HashSet<(NoPayload, Op)>,
}

/// Writes the payload, the headers and the id of a row's message.
struct RowRenderer {
    envelope: Envelope,
    ids: RowIds,
    odd_values: u64,
    has_held_row: bool,
}

impl RowRenderer {
    fn new(options: EnvelopeOptions) -> RowRenderer {
        let ids = RowIds::new(0, Timelines::only(0));
        RowRenderer { envelope: Envelope::new(options), ids, odd_values: 0, has_held_row: false }
    }
}

impl RowEncoder {
    pub fn new(plan: &CapturePlan) -> RowEncoder {
        RowEncoder {
            renderer: RowRenderer::new(EnvelopeOptions {
                form: plan.envelope.clone(),
                include_metadata: plan.include_metadata,
                numeric_as_string: plan.numeric_as_string,
            }),
            routes: HashMap::new(),
            rules: Arc::default(),
            selector: None,
            current_route: None,
            needs_replica_identity: plan.operations.update || plan.operations.delete,
            partitions_by_identity: plan.routing.partition_by == PartitionBy::Identity,
            has_oids: plan.decoder == Decoder::PgOutput,
            schema_routes: SchemaRoutes::new(plan),
            deletes_moved_rows: false,
            has_new_routes: false,
            new_tables: Vec::new(),
            abandoned_transaction: None,
            last_row: None,
            without_payload: 0,
            warned_causes: HashSet::new(),
        }
    }

    pub fn use_debezium_envelope(&mut self, debezium: Debezium) {
        self.renderer.envelope = self.renderer.envelope.clone().with_debezium(debezium);
    }

    pub fn debezium(&mut self) -> Option<&mut Debezium> {
        self.renderer.envelope.debezium.as_deref_mut()
    }

    /// The message id for a logical message, derived like that of a row.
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

    /// Records the table definitions that set-up read at the WAL position `as_of`. Returns whether
    /// the column information for the checkpoint ([`RowEncoder::guarded`]) has changed.
    pub fn learn_tables(&mut self, tables: Vec<TableColumns>, as_of: Lsn, acked: Lsn) -> bool {
        let Some(selector) = &mut self.selector else { return false };
        // Cached routes refer to indexes among the columns that are sent, and those may have
        // changed.
        self.routes.clear();
        selector.learn(tables, as_of, acked)
    }

    /// The column information to save for the tables that have `include_columns` or
    /// `exclude_columns`.
    pub fn guarded(&self) -> Vec<GuardedTable> {
        self.selector.as_ref().map(|selector| selector.guarded()).unwrap_or_default()
    }

    /// The number of values that were sent as the server's text, because they did not have the
    /// format of their type.
    pub fn odd_values(&self) -> u64 {
        self.renderer.odd_values
    }

    pub fn mark_held(&mut self) {
        self.renderer.has_held_row = true;
    }

    /// Whether a row was held back since the last call, because its destination topic may not be
    /// used until an operator decides.
    pub fn take_held(&mut self) -> bool {
        std::mem::take(&mut self.renderer.has_held_row)
    }

    /// Appends a row to the batch. If `oversized_bytes` is given, it is the size of a row that was
    /// too large to read, and the row is refused.
    #[inline(always)]
    pub fn append(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        oversized_bytes: Option<u32>,
    ) -> Result<(), SourceError> {
        if self.abandoned_transaction == Some(row.tx.final_lsn) {
            return Ok(());
        }
        if self.current_route.as_ref().is_none_or(|(version, _)| *version != row.relation.version) {
            if self.selector.is_some() {
                // The `?` and the separate `Ok` are deliberate. Returning the result directly would
                // make the fast path pass its result through memory too.
                self.append_selected(batch, row, oversized_bytes)?;
                return Ok(());
            }
            self.switch_to(batch, row)?;
        }
        let Some((_, route)) = &self.current_route else { return Ok(()) };
        let message = RowMessage::new(row, &mut self.renderer);
        if let Some(size) = oversized_bytes {
            batch.refuse(route, message, size as usize);
        } else if let Err(declined) = batch.append(route, message) {
            self.handle_declined(batch, row, declined)?;
        }
        // This is reached only on success. A row that stops the source is not recorded, and so is
        // read again.
        self.last_row = Some((row.tx, row.ordinal));
        Ok(())
    }

    /// Appends a row of a source that has column rules, such as `exclude_columns` or
    /// `header_columns`.
    #[cold]
    #[inline(never)]
    fn append_selected(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        oversized_bytes: Option<u32>,
    ) -> Result<(), SourceError> {
        self.with_selection(batch, row, |encoder, batch, row, labels| {
            let route = encoder.route_of(batch, row)?;
            let message = labels.attach(row, RowMessage::new(row, &mut encoder.renderer));
            if let Some(size) = oversized_bytes {
                batch.refuse(&route, message, size as usize);
            } else if let Err(declined) = batch.append(&route, message) {
                encoder.handle_declined(batch, row, declined)?;
            }
            encoder.last_row = Some((row.tx, row.ordinal));
            Ok(())
        })
    }

    /// Calls `then` with a copy of `row` that lacks the excluded columns, and with the row's header
    /// and id columns.
    fn with_selection(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        then: impl FnOnce(
            &mut Self,
            &mut BatchWriter<'_>,
            &Row<'_, '_>,
            &ColumnLabels,
        ) -> Result<(), SourceError>,
    ) -> Result<(), SourceError> {
        let Some(mut selector) = self.selector.take() else {
            return then(self, batch, row, &ColumnLabels::default());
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

    /// If `update` moves its row to another destination or key, appends a DELETE for the old one.
    /// The DELETE comes first, so that the row survives if both messages reach the same partition.
    #[inline(never)]
    pub fn delete_old(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        if update.old.is_none() || self.abandoned_transaction == Some(update.tx.final_lsn) {
            return Ok(());
        }
        self.with_selection(batch, update, RowEncoder::append_moved)
    }

    fn append_moved(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
        labels: &ColumnLabels,
    ) -> Result<(), SourceError> {
        let route = &self.route_of(batch, update)?;
        let row = Row { op: Op::Delete, new: None, ..*update };
        // Without the old routing values, the old destination is unknown. A warning about such a
        // replica identity was logged when the route was computed.
        let is_known = route.columns_read().all(|(index, _)| row.column(index).is_some());
        if !is_known || !batch.has_left(route, &row, update) {
            return Ok(());
        }
        let message = MovedRow(RowMessage::new(&row, &mut self.renderer));
        if let Err(declined) = batch.append(route, labels.attach(&row, message)) {
            // Ignore an old value that does not fit `payload_format`. It was never sent, and must
            // not block the UPDATE that corrects it.
            self.handle_declined(batch, &row, declined.or(Ok(NoPayload::NoRow)))?;
        }
        Ok(())
    }

    fn switch_to(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        self.current_route = Some((row.relation.version, self.route_of(batch, row)?));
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

    /// Appends an UPDATE of the primary key as a DELETE and an INSERT, as Debezium does. The DELETE
    /// needs a message id of its own, which is derived by setting the top bit of the row's ordinal.
    #[inline(never)]
    pub fn replace_key(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        let (last, ordinal) = (self.last_row, update.ordinal | ORDINAL_FLAG);
        self.append(batch, &Row { op: Op::Delete, new: None, ordinal, ..*update }, None)?;
        self.last_row = last;
        self.append(batch, &Row { op: Op::Insert, ..*update }, None)
    }

    /// Computes and caches the route for a version of a table, and warns if its replica identity is
    /// unsuitable. `lsn` is the commit LSN of the first row with this version of the table.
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
        let route =
            batch.bind(schema, name, &columns).map_err(|error| unroutable(schema, name, &error))?;
        let conversion = |index: usize| naming::conversion(relation.columns[index].base_oid);
        let route = Arc::new(route.with_conversions(conversion));
        let is_unknown = |index: usize| relation.identity != b'f' && !relation.columns[index].key;
        if self.deletes_moved_rows
            && let Some((_, column)) = route.columns_read().find(|(index, _)| is_unknown(*index))
        {
            batch.producer().tell(format!(
                "row_move_identity: changes of {} from {lsn} on lack the old value of {column:?}, \
                 so a row that moves gets no DELETE; tidegate check shows what to alter",
                relation.table
            ));
        }
        if self.has_oids {
            let (schema, name, custody) = (schema.into(), name.into(), CaptureStatus::Captured);
            let table = KnownTable { oid: relation.oid, schema, name, since: lsn.0, custody };
            self.new_tables.push(table);
        }
        self.routes.insert(relation.version, route.clone());
        self.has_new_routes = true;
        if !relation.can_identify() && self.needs_replica_identity {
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

    /// Handles a row for which the envelope wrote no payload. A missing value is counted, with one
    /// warning for each cause and operation. An invalid value stops the source.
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
        // Deleting rows from an outbox table is normal, so a DELETE without a payload does not
        // count as dropped.
        if why != NoPayload::NoRow {
            let cause = || format!("{} has no message, since {why}", describe(row));
            batch.producer().outcomes.record(
                (MessageOutcome::Dropped, "without_payload"),
                1,
                cause,
            );
        }
        if self.warned_causes.insert((why, row.op)) {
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

/// Presents a captured row to the batch writer as a message.
pub(super) struct RowMessage<'r, 's, 'a> {
    row: &'r Row<'s, 'a>,
    renderer: &'r mut RowRenderer,
    /// Whether the payload has been written. Writing it also prepares the headers, which then only
    /// need to be copied.
    is_rendered: bool,
}

impl<'r, 's, 'a> RowMessage<'r, 's, 'a> {
    #[inline(always)]
    fn new(row: &'r Row<'s, 'a>, renderer: &'r mut RowRenderer) -> Self {
        RowMessage { row, renderer, is_rendered: false }
    }

    /// The message id and the origin time. `flag` is set in the row's ordinal first, which gives a
    /// second message for the same row its own id.
    #[inline(always)]
    pub fn identity_with(&mut self, flag: u64) -> (u128, u64) {
        let id = self.renderer.ids.id(self.row.tx.final_lsn, self.row.ordinal | flag);
        (id, u64::try_from(self.row.tx.commit_time_us).unwrap_or(0))
    }

    /// The key by which `exactly_once` recognizes a message that it has already sent. It includes
    /// the commit time, because a server that was restored from a copy of its disk writes different
    /// commits at the same LSNs.
    #[inline(always)]
    pub fn position_with(&mut self, flag: u64) -> MessagePosition {
        let (id, time_us) = self.identity_with(flag);
        let hash = id ^ (u128::from(time_us) << 1);
        if self.row.is_of_snapshot() {
            MessagePosition::unstable(hash)
        } else {
            MessagePosition::stable(hash)
        }
    }
}

impl SourceMessage for RowMessage<'_, '_, '_> {
    /// Why the row has no payload, or the error that stops the source.
    type Error = Result<NoPayload, EnvelopeError>;

    #[inline(always)]
    fn identity(&mut self) -> (u128, u64) {
        self.identity_with(0)
    }

    #[inline(always)]
    fn position(&mut self) -> MessagePosition {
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

    /// Reads both columns in one pass over the row if both are text, which is the usual case.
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
        let (mut renderer, relation) = (RowRenderer::new(options), relations.get(7).unwrap());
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
        let mut renderer = RowRenderer::new(options);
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
