//! Turns captured rows into messages of the batch under construction.
//!
//! The route of a table is computed once for each version of its relation and cached.

use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use twox_hash::XxHash32;

use super::errors::row_error;
use super::moved::{MOVED_ROW_ORDINAL_BIT, MarkedRowMessage, keeps_routing_columns};
use super::row_headers::RowHeaders;
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{
    CaptureSettings, ColumnRules, Decoder, DeliveryPlan, PartitionBy, Risk, TableName,
    TableSelection,
};
use crate::fanout::naming::shortened;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::{BatchWriter, MessageOrigin, PayloadDefect, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::postgres::columns::labels::{HeaderAndIdColumns, MessageWithColumnHeaders};
use crate::ingest::postgres::envelope::{
    DebeziumEventWriter, Envelope, EnvelopeError, EnvelopeOptions, IggyConnectorFormat, NoPayload,
    Rendered,
};
use crate::ingest::postgres::errors::unroutable;
use crate::ingest::postgres::naming;
use crate::ingest::postgres::relation::{Relation, Relations};
use crate::ingest::postgres::row::{Op, Row, TxHead};
use crate::ingest::postgres_cdc::Timelines;
use crate::ingest::postgres_cdc::columns::ColumnSelector;
use crate::ingest::postgres_cdc::columns::guard::TableColumns;
use crate::ingest::postgres_cdc::ids::RowIds;
use crate::ingest::postgres_cdc::migrations::SentRows;
use crate::ingest::postgres_cdc::schemas::SchemaRoutes;
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{Column, OldKind, TupleBuilder};
use crate::statefile::guarded::GuardedTable;
use crate::status::outcomes::MessageOutcome;

/// The most routes that are cached, so that memory stays bounded (invariant I5). The cache is
/// emptied when it reaches this size.
const MAX_CACHED_ROUTES: usize = 65_536;

/// Routes captured rows and appends them to a batch as messages.
pub(super) struct RowEncoder {
    renderer: RowRenderer,
    routes_by_relation_version: HashMap<u32, Arc<BoundRoute>>,
    pub column_rules: Arc<ColumnRules>,
    /// Removes excluded columns and adds headers from columns. It is `None` if there are no column
    /// rules.
    column_selector: Option<Box<ColumnSelector>>,
    /// The relation version of the previous row and its route, which saves a lookup for the next
    /// row. It stays `None` if rows take [`RowEncoder::append_with_options`].
    current_route: Option<(u32, Arc<BoundRoute>)>,
    /// Whether UPDATE or DELETE is captured, so that tables need a replica identity.
    needs_replica_identity: bool,
    partition_by: PartitionBy,
    decoder_reports_oids: bool,
    pub schema_routes: SchemaRoutes,
    /// Whether an UPDATE that moves a row to another destination or key is preceded by a DELETE for
    /// the old one (`on_row_moved`).
    pub deletes_moved_rows: bool,
    /// Whether the rules place a DELETE by the values of the deleted row.
    routes_deletes_by_old_row: bool,
    pub truncates_every_partition: bool,
    /// Whether a route was computed since the routing columns were last copied into the checkpoint.
    pub has_new_routes: bool,
    /// The tables that had their first rows and are not in the checkpoint yet. It is filled only if
    /// the decoder reports table OIDs.
    pub unsaved_new_tables: Vec<KnownTable>,
    /// Events that may make a consumer's copy of a table stale, or empty it. They are kept in WAL
    /// order, because a TRUNCATE covers only the rows that precede it.
    pub sent_rows: Vec<(TableName, SentRows)>,
    /// The commit LSN of a transaction that an operator has abandoned. Its remaining rows are
    /// skipped.
    pub abandoned_commit_lsn: Option<Lsn>,
    pub appender: RowAppender,
}

/// Appends the messages of rows to a batch, and records what became of the rows.
#[derive(Default)]
pub(super) struct RowAppender {
    /// The transaction of the last row that was appended, and the row's index in that transaction.
    pub last_appended_row: Option<(TxHead, u64)>,
    /// The number of rows that yielded no message, because their `payload_column` had no value.
    pub rows_without_payload: u64,
    warned_no_payload_causes: HashSet<(NoPayload, Op)>,
}

/// Writes the payload, the headers and the id of a row's message.
struct RowRenderer {
    envelope: Envelope,
    id_generator: RowIds,
    row_headers: Option<Box<RowHeaders>>,
    malformed_value_count: u64,
    has_row_held_by_admission: bool,
}

impl RowRenderer {
    fn new(options: EnvelopeOptions) -> RowRenderer {
        let ids = RowIds::new(0, Timelines::only(0));
        RowRenderer {
            envelope: Envelope::new(options).refusing_invalid_text(true),
            id_generator: ids,
            row_headers: None,
            malformed_value_count: 0,
            has_row_held_by_admission: false,
        }
    }

    /// The message of `row`, with all the headers that the source's options ask for.
    fn message<'r>(
        &'r mut self,
        row: &'r Row<'r, 'r>,
        labels: &'r HeaderAndIdColumns,
        is_moved: bool,
    ) -> MessageWithColumnHeaders<'r, MarkedRowMessage<'r, 'r, 'r>> {
        labels.wrap_message(row, MarkedRowMessage { message: RowMessage::new(row, self), is_moved })
    }

    fn set_table(&mut self, table: &Relation, sent: &Relation) {
        if let Some(headers) = &mut self.row_headers {
            headers.set_table(table, sent);
        }
    }

    fn forget_table(&mut self) {
        if let Some(headers) = &mut self.row_headers {
            headers.forget_table();
        }
    }
}

impl RowEncoder {
    pub fn new(plan: &CaptureSettings) -> RowEncoder {
        RowEncoder {
            renderer: RowRenderer::new(EnvelopeOptions {
                form: plan.envelope.clone(),
                include_metadata: plan.include_metadata,
                numeric_as_string: plan.numeric_as_string,
            }),
            routes_by_relation_version: HashMap::new(),
            column_rules: Arc::default(),
            column_selector: None,
            current_route: None,
            needs_replica_identity: plan.operations.update || plan.operations.delete,
            partition_by: plan.routing.partition_by,
            decoder_reports_oids: plan.decoder == Decoder::PgOutput,
            schema_routes: SchemaRoutes::new(plan),
            deletes_moved_rows: false,
            routes_deletes_by_old_row: false,
            truncates_every_partition: false,
            has_new_routes: false,
            unsaved_new_tables: Vec::new(),
            sent_rows: Vec::new(),
            abandoned_commit_lsn: None,
            appender: RowAppender::default(),
        }
    }

    /// Applies the settings that say which row a change belongs to, and where it is sent.
    pub fn use_change_options(&mut self, plan: &DeliveryPlan) {
        let headers = || Box::new(RowHeaders::new(&plan.transforms));
        self.renderer.row_headers = plan.changes.has_row_headers.then(headers);
        self.routes_deletes_by_old_row = plan.routes_deletes_by_old_row();
        self.truncates_every_partition = plan.changes.truncates_every_partition;
        self.schema_routes.use_rules(plan.rules.clone());
        let refuses = !plan.accepted_risks.has(Risk::InvalidText);
        self.renderer.envelope = self.renderer.envelope.clone().refusing_invalid_text(refuses);
    }

    /// Whether a message or its partition depends on which columns are the row's key.
    pub fn reads_row_keys(&self) -> bool {
        matches!(self.partition_by, PartitionBy::Identity | PartitionBy::Auto)
            || self.renderer.row_headers.is_some()
            || self.renderer.envelope.debezium.is_some()
    }

    pub fn use_debezium_envelope(&mut self, debezium: DebeziumEventWriter) {
        self.renderer.envelope = self.renderer.envelope.clone().with_debezium(debezium);
    }

    pub fn debezium_writer(&mut self) -> Option<&mut DebeziumEventWriter> {
        self.renderer.envelope.debezium.as_deref_mut()
    }

    /// The message id for a logical message, derived like that of a row.
    pub fn logical_message_id(&mut self, lsn: Lsn, ordinal: u64) -> u128 {
        self.renderer.id_generator.id(lsn, ordinal)
    }

    pub fn use_iggy_envelope(&mut self) {
        self.renderer.envelope = self
            .renderer
            .envelope
            .clone()
            .with_iggy_connector_format(Some(IggyConnectorFormat::Captured));
    }

    pub fn ids(&mut self) -> &mut RowIds {
        &mut self.renderer.id_generator
    }

    pub fn use_column_rules(&mut self, rules: Arc<ColumnRules>, saved: Vec<GuardedTable>) {
        let selector =
            || Box::new(ColumnSelector::new(rules.clone(), self.decoder_reports_oids, saved));
        self.column_selector = (!rules.is_empty()).then(selector);
        self.column_rules = rules;
        self.renderer.forget_table();
    }

    /// Records the table definitions that set-up read at the WAL position `as_of`. Returns whether
    /// the column information for the checkpoint ([`RowEncoder::column_history_to_save`]) has
    /// changed.
    pub fn record_table_definitions(
        &mut self,
        tables: Vec<TableColumns>,
        as_of: Lsn,
        acked: Lsn,
    ) -> bool {
        let Some(selector) = &mut self.column_selector else { return false };
        // Cached routes refer to indexes among the columns that are sent, and those may have
        // changed.
        self.routes_by_relation_version.clear();
        self.renderer.forget_table();
        selector.record_table_definitions(tables, as_of, acked)
    }

    /// The column information to save for the tables that have `include_columns` or
    /// `exclude_columns`.
    pub fn column_history_to_save(&self) -> Vec<GuardedTable> {
        self.column_selector
            .as_ref()
            .map(|selector| selector.column_history_to_save())
            .unwrap_or_default()
    }

    /// The number of values that were sent as the server's text, because they did not have the
    /// format of their type.
    pub fn malformed_value_count(&self) -> u64 {
        self.renderer.malformed_value_count
    }

    pub fn note_row_held_by_admission(&mut self) {
        self.renderer.has_row_held_by_admission = true;
    }

    /// Whether a row was held back since the last call, because its destination topic may not be
    /// used until an operator decides.
    pub fn take_has_held_row(&mut self) -> bool {
        std::mem::take(&mut self.renderer.has_row_held_by_admission)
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
        if self.abandoned_commit_lsn == Some(row.tx.final_lsn) {
            return Ok(());
        }
        let follows_old_row = row.op == Op::Delete && self.routes_deletes_by_old_row;
        if follows_old_row || self.current_route_of(row).is_none() {
            if self.column_selector.is_some()
                || self.renderer.row_headers.is_some()
                || follows_old_row
            {
                // The `?` and the separate `Ok` are deliberate. Returning the result directly would
                // make the fast path pass its result through memory too.
                self.append_with_options(batch, row, oversized_bytes)?;
                return Ok(());
            }
            self.set_current_route(batch, row)?;
        }
        let Some((_, route)) = &self.current_route else { return Ok(()) };
        let message = RowMessage::new(row, &mut self.renderer);
        self.appender.append(batch, route, row, message, oversized_bytes)
    }

    /// The route of the previous row, if `row` is of the same version of the same table.
    #[inline(always)]
    fn current_route_of(&self, row: &Row<'_, '_>) -> Option<&BoundRoute> {
        let (version, route) = self.current_route.as_ref()?;
        (*version == row.relation.version).then_some(&**route)
    }

    /// Appends a row of a source with options that the fast path lacks, such as `exclude_columns`
    /// or `row_headers`.
    #[cold]
    #[inline(never)]
    fn append_with_options(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        oversized_bytes: Option<u32>,
    ) -> Result<(), SourceError> {
        self.with_filtered_row(batch, row, |encoder, batch, row, labels| {
            if encoder.renderer.row_headers.is_some() {
                encoder.renderer.envelope.check_key_text(row).map_err(|it| row_error(row, it))?;
            }
            let route = encoder.route_for_row(batch, row)?;
            let pinned = match row.op {
                Op::Delete => encoder.route_by_values(batch, &route, row, labels),
                _ => None,
            };
            let route = pinned.as_ref().unwrap_or(&*route);
            let message = encoder.renderer.message(row, labels, false);
            encoder.appender.append(batch, route, row, message, oversized_bytes)
        })
    }

    /// Appends a TRUNCATE for every partition that can hold rows of its table.
    #[cold]
    pub fn append_truncate_everywhere(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        if self.abandoned_commit_lsn == Some(row.tx.final_lsn) {
            return Ok(());
        }
        self.with_filtered_row(batch, row, |encoder, batch, row, labels| {
            let route = encoder.route_for_row(batch, row)?;
            let message = encoder.renderer.message(row, labels, false);
            if let Err(declined) = batch.append_to_every_partition(&route, message) {
                encoder.appender.handle_missing_payload(batch, row, declined)?;
            }
            encoder.appender.last_appended_row = Some((row.tx, row.ordinal));
            encoder.note_sent_rows(
                row.relation,
                SentRows::Truncated { oid: row.relation.oid, xid: row.tx.xid },
            );
            Ok(())
        })
    }

    /// Appends a TRUNCATE for every partition that can hold rows of `table`, although Postgres has
    /// sent none. The table may no longer exist, so it is described without columns.
    #[cold]
    pub fn append_truncate_for_repair(
        &mut self,
        batch: &mut BatchWriter<'_>,
        TableName { schema, name }: &TableName,
        tx: TxHead,
        ordinal: u64,
    ) -> Result<(), SourceError> {
        let mut relations = Relations::new(TableSelection::all(), false);
        relations.define(0, schema, name, b'd', std::iter::empty()).expect("room for a relation");
        let relation = relations.get(0).expect("the relation was just defined");
        // The envelope reuses its headers while transaction and version stay the same. These
        // messages share their transaction, so each table needs a version of its own.
        let relation = &Relation { version: ordinal as u32, ..relation.clone() };
        // Computing their routes again makes the rows that follow report their key.
        self.routes_by_relation_version.clear();
        self.current_route = None;
        let route = self
            .schema_routes
            .bind_without_columns(batch.producer(), schema, name)
            .map_err(|error| unroutable(schema, name, &error))?;
        let row = Row { relation, op: Op::Truncate, new: None, old: None, tx, ordinal };
        let labels = HeaderAndIdColumns::default();
        match batch.append_to_every_partition(&route, self.renderer.message(&row, &labels, false)) {
            Err(declined) => self.appender.handle_missing_payload(batch, &row, declined),
            Ok(()) => Ok(()),
        }
    }

    pub fn note_sent_rows(&mut self, relation: &Relation, sent: SentRows) {
        let (schema, name) = relation.configured();
        self.sent_rows.push((TableName { schema: schema.into(), name: name.into() }, sent));
    }

    /// The route to the place that the rules choose for a row with the values of
    /// `row`, which for a DELETE are the old ones. It is `None` unless `on_row_moved` asks for it.
    fn route_by_values(
        &mut self,
        batch: &mut BatchWriter<'_>,
        route: &BoundRoute,
        row: &Row<'_, '_>,
        labels: &HeaderAndIdColumns,
    ) -> Option<BoundRoute> {
        if !self.routes_deletes_by_old_row {
            return None;
        }
        let mut key = TupleBuilder::new();
        let model = match (row.new, row.old) {
            (Some(_), _) => *row,
            // The server sends NULL for the columns outside the key, which must stay unknown.
            (None, Some((OldKind::Key, _))) => {
                for index in 0..row.relation.columns.len() {
                    key.column(row.old_value(index).unwrap_or(Column::Unchanged)).ok()?;
                }
                Row { op: Op::Insert, new: Some(key.tuple()), old: None, ..*row }
            }
            (None, old) => Row { op: Op::Insert, new: Some(old?.1), old: None, ..*row },
        };
        batch.route_like(route, self.renderer.message(&model, labels, false))
    }

    /// Calls `then` with a copy of `row` that lacks the excluded columns, and with the row's header
    /// and id columns.
    fn with_filtered_row(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        then: impl FnOnce(
            &mut Self,
            &mut BatchWriter<'_>,
            &Row<'_, '_>,
            &HeaderAndIdColumns,
        ) -> Result<(), SourceError>,
    ) -> Result<(), SourceError> {
        let Some(mut selector) = self.column_selector.take() else {
            self.renderer.set_table(row.relation, row.relation);
            return then(self, batch, row, &HeaderAndIdColumns::default());
        };
        let table = row.relation;
        let result = selector.without_excluded_columns(row).and_then(|(row, labels)| {
            self.renderer.set_table(table, row.relation);
            let result = then(self, batch, &row, labels);
            labels.take_warnings().into_iter().for_each(|text| batch.producer().tell(text));
            result
        });
        selector.finish_row().into_iter().for_each(|text| batch.producer().tell(text));
        self.column_selector = Some(selector);
        result
    }

    /// If `update` moves its row to another destination or key, appends a DELETE for the old one.
    /// The DELETE comes first, so that the row survives if both messages reach the same partition.
    #[inline(never)]
    pub fn delete_if_row_moved(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        if update.old.is_none() || self.abandoned_commit_lsn == Some(update.tx.final_lsn) {
            return Ok(());
        }
        let by_columns = self.current_route_of(update).filter(|_| !self.routes_deletes_by_old_row);
        if by_columns.is_some_and(|route| keeps_routing_columns(route, update)) {
            return Ok(());
        }
        self.with_filtered_row(batch, update, RowEncoder::append_delete_for_move)
    }

    fn append_delete_for_move(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
        labels: &HeaderAndIdColumns,
    ) -> Result<(), SourceError> {
        let route = &self.route_for_row(batch, update)?;
        let row = Row { op: Op::Delete, new: None, ..*update };
        // Without the old routing values, the old destination is unknown. A warning about such a
        // replica identity was logged when the route was computed.
        let is_known =
            route.columns_read_by_routing().all(|(index, _)| row.column(index).is_some());
        if !is_known {
            return Ok(());
        }
        let old_route = self.route_by_values(batch, route, &row, labels);
        let new_route = self.route_by_values(batch, route, update, labels);
        let check = |row: &Row<'_, '_>| {
            let checked =
                self.renderer.envelope.check_text(row, self.renderer.row_headers.is_some());
            checked.map_err(|error| row_error(update, error))
        };
        // Invalid text may be the reason why the rules could not place the old row.
        if self.routes_deletes_by_old_row && old_route.is_none() {
            check(&row)?;
        }
        let old_route = old_route.as_ref().unwrap_or(&**route);
        let new_route = new_route.as_ref().unwrap_or(&**route);
        let headers = self.renderer.row_headers.as_ref();
        let has_new_key = headers.is_some_and(|headers| headers.changes_key(&row, update));
        if !batch.update_moves_row((old_route, &row), (new_route, update), has_new_key) {
            return Ok(());
        }
        // Neither message is appended unless both can be.
        check(update)?;
        check(&row)?;
        self.report_move_without_value(batch, update);
        if let Err(declined) = batch.append(old_route, self.renderer.message(&row, labels, true)) {
            // Ignore an old value that does not fit `payload_format`. It was never sent, and must
            // not block the UPDATE that corrects it.
            self.appender.handle_missing_payload(batch, &row, declined.or(Ok(NoPayload::NoRow)))?;
        }
        Ok(())
    }

    fn set_current_route(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        self.current_route = Some((row.relation.version, self.route_for_row(batch, row)?));
        Ok(())
    }

    fn route_for_row(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
    ) -> Result<Arc<BoundRoute>, SourceError> {
        match self.routes_by_relation_version.get(&row.relation.version) {
            Some(route) => Ok(route.clone()),
            None => self.compute_and_cache_route(batch, row.relation, row.tx),
        }
    }

    /// Appends an UPDATE of the primary key as a DELETE and an INSERT, as Debezium does. The DELETE
    /// needs a message id of its own, which is derived by setting the top bit of the row's ordinal.
    #[inline(never)]
    pub fn append_primary_key_change(
        &mut self,
        batch: &mut BatchWriter<'_>,
        update: &Row<'_, '_>,
    ) -> Result<(), SourceError> {
        self.report_move_without_value(batch, update);
        let last = self.appender.last_appended_row;
        let ordinal = update.ordinal | MOVED_ROW_ORDINAL_BIT;
        self.append(batch, &Row { op: Op::Delete, new: None, ordinal, ..*update }, None)?;
        self.appender.last_appended_row = last;
        self.append(batch, &Row { op: Op::Insert, ..*update }, None)
    }

    /// Warns if `update`, which moves its row, lacks an unchanged TOAST value. Consumers of the
    /// row's new place have never seen that value.
    fn report_move_without_value(&mut self, batch: &mut BatchWriter<'_>, update: &Row<'_, '_>) {
        let mut values = update.new.iter().flat_map(|new| new.iter()).enumerate();
        if values.any(|(at, it)| it == Column::Unchanged && update.unchanged_value(at).is_none()) {
            self.note_sent_rows(update.relation, SentRows::Incomplete);
            batch.producer().tell(format!(
                "row_moved_without_value: an UPDATE has moved a row of {} without its unchanged \
                 TOASTed values; give the table REPLICA IDENTITY FULL, and send its rows again \
                 with tidegate snapshot",
                update.relation.table
            ));
        }
    }

    /// Computes and caches the route for a version of a table, and warns if its replica identity is
    /// unsuitable. `tx` is the transaction of the first row with this version of the table.
    #[cold]
    fn compute_and_cache_route(
        &mut self,
        batch: &mut BatchWriter<'_>,
        relation: &Relation,
        tx: TxHead,
    ) -> Result<Arc<BoundRoute>, SourceError> {
        let TxHead { xid, final_lsn: lsn, .. } = tx;
        if self.routes_by_relation_version.len() >= MAX_CACHED_ROUTES {
            self.routes_by_relation_version.clear();
        }
        let columns: Vec<(&str, bool)> =
            relation.columns.iter().map(|column| (&*column.name, column.key)).collect();
        let (schema, name) = relation.configured();
        self.schema_routes.prepare(batch.producer(), relation)?;
        let route = batch
            .bind_table_route(schema, name, &columns)
            .map_err(|error| unroutable(schema, name, &error))?;
        let conversion = |index: usize| naming::conversion(relation.columns[index].base_oid);
        let route = route.with_name_conversions(conversion).with_array_conversions(|index| {
            let column = &relation.columns[index];
            naming::array_conversion(column.base_oid, column.form)
        });
        let route = Arc::new(route);
        let is_unknown = |index: usize| relation.identity != b'f' && !relation.columns[index].key;
        if self.deletes_moved_rows
            && let Some((_, column)) =
                route.columns_read_by_routing().find(|(index, _)| is_unknown(*index))
        {
            batch.producer().tell(format!(
                "row_move_identity: changes of {} from {lsn} on lack the old value of {column:?}, \
                 so a row that moves gets no DELETE; tidegate check shows what to alter",
                relation.table
            ));
        }
        if self.decoder_reports_oids {
            let schema = schema.into();
            let name = name.into();
            let custody = CaptureStatus::Captured;
            let table = KnownTable { oid: relation.oid, schema, name, since: lsn.0, custody };
            self.unsaved_new_tables.push(table);
        }
        let key: Vec<&str> = columns.iter().filter(|it| it.1).map(|(name, _)| *name).collect();
        let key = XxHash32::oneshot(0, key.join("\0").as_bytes());
        let names = relation.columns.iter().map(|column| column.name.clone()).collect();
        let oid = if self.decoder_reports_oids { relation.oid } else { 0 };
        self.note_sent_rows(relation, SentRows::Described { oid, xid, key, columns: names });
        self.routes_by_relation_version.insert(relation.version, route.clone());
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
        if self.partition_by == PartitionBy::Identity && is_full && columns.len() > 1 {
            batch.producer().tell(format!(
                "row_key: rows of {} are partitioned by all their columns, so the changes of one \
                 row can arrive out of order; if its primary key has fewer columns, restart the \
                 source",
                relation.table
            ));
        }
        Ok(route)
    }
}

impl RowAppender {
    /// Appends `message`, which presents `row`, or refuses it if `oversized_bytes` is given.
    #[inline(always)]
    fn append(
        &mut self,
        batch: &mut BatchWriter<'_>,
        route: &BoundRoute,
        row: &Row<'_, '_>,
        message: impl SourceMessage<Error = Result<NoPayload, EnvelopeError>>,
        oversized_bytes: Option<u32>,
    ) -> Result<(), SourceError> {
        if let Some(size) = oversized_bytes {
            if let Err(Err(error)) = message.check_text() {
                return Err(row_error(row, error));
            }
            batch.refuse_oversized(route, message, size as usize);
        } else if let Err(declined) = batch.append(route, message) {
            self.handle_missing_payload(batch, row, declined)?;
        }
        // This is reached only on success. A row that stops the source is not recorded, and so is
        // read again.
        self.last_appended_row = Some((row.tx, row.ordinal));
        Ok(())
    }

    /// Handles a row for which the envelope wrote no payload. A missing value is counted, with one
    /// warning for each cause and operation. An invalid value stops the source.
    #[cold]
    fn handle_missing_payload(
        &mut self,
        batch: &mut BatchWriter<'_>,
        row: &Row<'_, '_>,
        declined: Result<NoPayload, EnvelopeError>,
    ) -> Result<(), SourceError> {
        let why = declined.map_err(|error| row_error(row, error))?;
        self.rows_without_payload += 1;
        // Deleting rows from an outbox table is normal, so a DELETE without a payload does not
        // count as dropped.
        if why != NoPayload::NoRow {
            let cause = || format!("{} has no message, since {why}", describe_row(row));
            batch.producer().outcomes.record(
                (MessageOutcome::Dropped, "without_payload"),
                1,
                cause,
            );
        }
        if self.warned_no_payload_causes.insert((why, row.op)) {
            batch.producer().tell(format!(
                "without_payload: {} has no message, since {why}; further ones are only counted",
                describe_row(row)
            ));
        }
        Ok(())
    }
}

#[cold]
pub(super) fn describe_row(row: &Row<'_, '_>) -> String {
    if row.is_from_table_snapshot() {
        return format!("a row of the snapshot of {}", row.relation.table);
    }
    let number = (row.ordinal & !MOVED_ROW_ORDINAL_BIT) + 1;
    let op = row.op.as_str();
    let table = &row.relation.table;
    let TxHead { xid, final_lsn, .. } = row.tx;
    format!("row {number} ({op} in {table}) of transaction {xid}, committed at {final_lsn}")
}

/// Presents a captured row to the batch writer as a message.
pub(super) struct RowMessage<'r, 's, 'a> {
    row: &'r Row<'s, 'a>,
    renderer: &'r mut RowRenderer,
    /// Whether the payload has been written. Writing it also prepares the headers, which then only
    /// need to be copied.
    is_payload_written: bool,
}

impl<'r, 's, 'a> RowMessage<'r, 's, 'a> {
    #[inline(always)]
    fn new(row: &'r Row<'s, 'a>, renderer: &'r mut RowRenderer) -> Self {
        RowMessage { row, renderer, is_payload_written: false }
    }

    pub fn write_row_headers(&mut self, out: &mut Vec<u8>) {
        let RowRenderer { row_headers, envelope, .. } = &mut *self.renderer;
        if let Some(headers) = row_headers {
            headers.write(out, envelope, self.row);
        }
    }

    /// The message id and the origin time. `flag` is set in the row's ordinal first, which gives a
    /// second message for the same row its own id.
    #[inline(always)]
    pub fn id_and_origin_time(&mut self, flag: u64) -> (u128, u64) {
        let id = self.renderer.id_generator.id(self.row.tx.final_lsn, self.row.ordinal | flag);
        (id, u64::try_from(self.row.tx.commit_time_us).unwrap_or(0))
    }

    /// The key by which `exactly_once` recognizes a message that it has already sent. It includes
    /// the commit time, because a server that was restored from a copy of its disk writes different
    /// commits at the same LSNs. A replay may leave out or reorder the rows of a snapshot, so their
    /// keys are valid for one reading only.
    #[inline(always)]
    pub fn dedup_key_with_flag(&mut self, flag: u64) -> MessagePosition {
        let (id, time_us) = self.id_and_origin_time(flag);
        let hash = id ^ (u128::from(time_us) << 1);
        if self.row.is_from_table_snapshot() {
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
        self.id_and_origin_time(0)
    }

    #[inline(always)]
    fn position(&mut self) -> MessagePosition {
        self.dedup_key_with_flag(0)
    }

    #[inline(always)]
    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>> {
        match self.renderer.envelope.render(out, self.row, stripped) {
            Ok(Rendered::Payload { odd_values }) => {
                self.renderer.malformed_value_count += u64::from(odd_values);
                self.is_payload_written = true;
                Ok(())
            }
            other => Rendered::into_batch_writer_result(other).map(drop),
        }
    }

    #[inline(always)]
    fn write_headers(&mut self, out: &mut Vec<u8>) {
        match self.is_payload_written {
            true => self.renderer.envelope.append_cached_headers(out, self.row),
            false => self.renderer.envelope.headers(out, self.row),
        }
    }

    fn key(&self) -> Vec<u8> {
        self.renderer.envelope.key(self.row)
    }

    fn describe(&self) -> String {
        match self.key().as_slice() {
            b"null" => describe_row(self.row),
            key => self.describe_with_key(&shortened(key)),
        }
    }

    fn describe_with_key(&self, key: &str) -> String {
        format!("{}, key {key}", describe_row(self.row))
    }

    #[inline]
    fn origin(&self) -> MessageOrigin<'_> {
        let is_queried = self.row.is_from_table_snapshot() && self.row.op != Op::Truncate;
        MessageOrigin::Change(if is_queried { "SELECT" } else { self.row.op.as_str() })
    }

    fn payload_defect(&self, error: &Self::Error) -> Option<PayloadDefect> {
        self.renderer.envelope.payload_defect(self.row, error)
    }

    fn check_text(&self) -> Result<(), Self::Error> {
        self.renderer.envelope.check_text(self.row, false).map_err(Err)
    }

    fn mark_held(&mut self) {
        self.renderer.has_row_held_by_admission = true;
    }
}

impl Columns for RowMessage<'_, '_, '_> {
    #[inline]
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.row.text(index)
    }

    fn is_unsent(&self, index: usize) -> bool {
        self.row.is_unsent(index)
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
    use crate::config::TableSelection;
    use crate::ingest::postgres::relation::{ColumnDraft, Relations};

    fn tuple(columns: &[Column<'_>]) -> TupleBuilder {
        let mut tuple = TupleBuilder::new();
        columns.iter().for_each(|column| tuple.column(*column).unwrap());
        tuple
    }

    #[test]
    fn another_commit_at_the_same_lsn_has_another_position() {
        let mut relations = Relations::new(TableSelection::all(), false);
        let drafts = [ColumnDraft { name: "a", type_oid: 25, key: false }];
        relations.define(7, "public", "t", b'f', drafts.into_iter()).unwrap();
        let form = crate::config::EnvelopePlan::Record;
        let options = EnvelopeOptions { form, include_metadata: true, numeric_as_string: false };
        let mut renderer = RowRenderer::new(options);
        let relation = relations.get(7).unwrap();
        let [first, replayed, other] = [3, 3, 4].map(|commit_time_us| {
            let tx = TxHead { xid: 1, final_lsn: Lsn(2), commit_time_us };
            let row = Row { relation, op: Op::Insert, new: None, old: None, tx, ordinal: 0 };
            RowMessage::new(&row, &mut renderer).position()
        });
        assert!(first == replayed && first != other);
    }

    #[test]
    fn two_columns_read_together_are_those_read_one_by_one() {
        let mut relations = Relations::new(TableSelection::all(), false);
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
