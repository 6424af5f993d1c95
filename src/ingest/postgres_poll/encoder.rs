//! Turns the polled rows of one table into messages, in the same envelope format that a capture
//! uses.

use std::collections::BTreeSet;

use twox_hash::XxHash3_128;

use super::catalog::PolledLayout;
use super::key::{PolledRowIds, texts};
use crate::config::{PollPlan, Risk, TableSelection};
use crate::fanout::destinations::DestId;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::stamp::MessagePosition;
use crate::fanout::writer::{BatchWriter, MessageOrigin, PayloadDefect, SourceMessage};
use crate::iggy_wire::assemble::LeftOut;
use crate::ingest::postgres::columns::labels::HeaderAndIdColumns;
use crate::ingest::postgres::envelope::{
    Envelope, EnvelopeError, EnvelopeOptions, IggyConnectorFormat, NoPayload, Rendered,
};
use crate::ingest::postgres::errors::{invalid_text_error, protocol, unroutable};
use crate::ingest::postgres::naming;
use crate::ingest::postgres::relation::{ColumnDraft, Relation, Relations};
use crate::ingest::postgres::row::{Op, Row, TxHead};
use crate::ingest::source::SourceError;
use crate::pg_wire::Lsn;
use crate::pg_wire::data_row::{self, Field, Values};
use crate::pg_wire::pgoutput::{Column, TupleBuilder};
use crate::status::outcomes::MessageOutcome;
use crate::status::reason;
use crate::time::UnixMicros;

/// One row of a page.
#[derive(Clone, Copy)]
pub(super) struct PageRow<'a> {
    pub id: u128,
    pub key: &'a [u8],
    /// The key, followed by the row's `xmin` if that is read.
    pub versioned: &'a [u8],
    /// The columns of the message.
    pub values: Values<'a>,
    /// The size of a row that was too large to read, of which only the key is known.
    pub unread: Option<u32>,
}

/// The encoder for one RowDescription.
pub(super) struct PolledRowEncoder {
    pub description: Vec<u8>,
    pub ids: PolledRowIds,
    pub route: BoundRoute,
    relation: Relation,
    /// `None` if no column becomes a header or the id.
    labels: Option<HeaderAndIdColumns>,
    envelope: Envelope,
    /// For each column after the key, whether it is part of the message.
    is_kept: Vec<bool>,
    key_columns: Vec<String>,
    /// The number of columns before those of the message.
    skipped: usize,
    /// A row can change and keep its key, and no `xmin` tells its versions apart.
    is_ambiguous: bool,
    tuple: TupleBuilder,
    /// `tuple` has the values of the next row already.
    has_values: bool,
    read_at: TxHead,
    has_warned: bool,
}

impl PolledRowEncoder {
    /// `skipped`: the leading columns, which hold the key.
    pub fn new(
        plan: &PollPlan,
        layout: &PolledLayout,
        batch: &mut BatchWriter<'_>,
        (description, skipped): (&[u8], usize),
        ids: PolledRowIds,
    ) -> Result<PolledRowEncoder, SourceError> {
        let fields = data_row::fields(description).map_err(protocol)?;
        let fields = fields.get(skipped..).unwrap_or_default();
        let (relation, is_kept) = relation(plan, layout, fields)?;
        let columns: Vec<(&str, bool)> =
            relation.columns.iter().map(|column| (&*column.name, column.key)).collect();
        let route = batch
            .bind_table_route(&layout.listed.schema, &layout.listed.name, &columns)
            .map_err(|error| unroutable(&relation.schema, &relation.name, &error))?;
        // A RowDescription gives the type beneath a domain.
        let kept = fields.iter().zip(&is_kept).filter(|(_, is_kept)| **is_kept);
        let base_oids = Vec::from_iter(kept.map(|(field, _)| field.type_oid));
        let route = route
            .with_name_conversions(|at| naming::conversion(base_oids[at]))
            .with_array_conversions(|at| {
                naming::array_conversion(base_oids[at], relation.columns[at].form)
            });
        let mut names = plan.tables.iter().zip(&plan.written_tables);
        let written = names.find(|(table, _)| plan.has_iggy_envelope && **table == layout.listed);
        Ok(PolledRowEncoder {
            description: description.to_vec(),
            ids,
            labels: Some(HeaderAndIdColumns::new(&plan.columns, &relation))
                .filter(|it| !it.is_empty()),
            relation,
            route,
            envelope: Envelope::new(EnvelopeOptions {
                form: plan.envelope.clone(),
                include_metadata: plan.include_metadata,
                numeric_as_string: plan.numeric_as_string,
            })
            .refusing_invalid_text(!plan.accepted_risks.has(Risk::InvalidText))
            .with_iggy_connector_format(
                written.map(|(_, name)| IggyConnectorFormat::Polled(name.clone())),
            ),
            is_kept,
            key_columns: layout.identity.key_columns.clone(),
            skipped,
            is_ambiguous: layout.rule.has_versions && !layout.rule.has_xmin,
            tuple: TupleBuilder::new(),
            has_values: false,
            read_at: TxHead { xid: 0, final_lsn: Lsn::INVALID, commit_time_us: 0 },
            has_warned: false,
        })
    }

    /// The rows that follow were read at this time.
    pub fn begin_page(&mut self, UnixMicros(now): UnixMicros) {
        self.read_at.commit_time_us = now.cast_signed();
        self.envelope.prepare_for_queried_rows(&row(&self.relation, self.read_at));
    }

    /// Appends a row, unless its `payload_column` is empty or its destination is `deferred`.
    /// Returns whether it did.
    #[inline]
    pub fn append(
        &mut self,
        batch: &mut BatchWriter<'_>,
        page_row: PageRow<'_>,
        deferred: &BTreeSet<DestId>,
    ) -> Result<bool, SourceError> {
        let PageRow { id, key, versioned, values, unread } = page_row;
        match unread {
            None if self.has_values => {}
            None => self.build_tuple(values)?,
            Some(_) => self.build_key_tuple(key)?,
        }
        let row = Row { new: Some(self.tuple.tuple()), ..row(&self.relation, self.read_at) };
        let envelope = &mut self.envelope;
        let ids = self.ids;
        let is_ambiguous = self.is_ambiguous;
        let message =
            PolledRowMessage { row: &row, envelope, id, key, ids, versioned, is_ambiguous };
        let appended = match &self.labels {
            None => write(batch, &self.route, message, unread, deferred),
            Some(labels) => write_labelled(batch, &self.route, (message, labels), unread, deferred),
        };
        self.tuple.clear();
        appended.or_else(|declined| self.handle_declined(batch, key, declined).map(|()| false))
    }

    /// Takes the values of a DataRow ahead of [`PolledRowEncoder::append`], and returns the start
    /// of the row, which has its key. Call [`PolledRowEncoder::forget_values`] after the row.
    pub fn take_values(&mut self, body: &[u8]) -> Result<Vec<u8>, SourceError> {
        let mut values = Values::new(body.get(2..).unwrap_or_default());
        values.by_ref().take(self.skipped).for_each(drop);
        self.tuple.clear_and_reserve(values.wire_len() + self.is_kept.len());
        self.build_tuple(values).inspect_err(|_| self.tuple.clear())?;
        self.has_values = true;
        Ok(body[..body.len() - values.wire_len()].to_vec())
    }

    pub fn forget_values(&mut self) {
        self.has_values = false;
        self.tuple.clear();
    }

    #[inline]
    fn build_tuple(&mut self, mut values: Values<'_>) -> Result<(), SourceError> {
        for is_kept in &self.is_kept {
            let value = values.next().ok_or_else(|| protocol("a row has too few values"))?;
            if *is_kept {
                self.tuple.column(value.map_or(Column::Null, Column::Text)).map_err(protocol)?;
            }
        }
        Ok(())
    }

    /// A row that is NULL except for its key.
    #[cold]
    fn build_key_tuple(&mut self, key: &[u8]) -> Result<(), SourceError> {
        for column in &self.relation.columns {
            let index = self.key_columns.iter().position(|name| *name == column.name);
            let value = index.and_then(|index| Values::new(key).nth(index)?);
            self.tuple.column(value.map_or(Column::Null, Column::Text)).map_err(protocol)?;
        }
        Ok(())
    }

    #[cold]
    fn handle_declined(
        &mut self,
        batch: &mut BatchWriter<'_>,
        key: &[u8],
        declined: Result<NoPayload, EnvelopeError>,
    ) -> Result<(), SourceError> {
        let row = describe(&self.relation, key);
        let detail = match declined {
            Ok(why) => {
                let cause = || format!("{row} has no message, since {why}");
                batch.producer().outcomes.record(
                    (MessageOutcome::Dropped, "without_payload"),
                    1,
                    cause,
                );
                if !std::mem::replace(&mut self.has_warned, true) {
                    batch.producer().tell(format!(
                        "without_payload: {row} has no message, since {why}; such rows are skipped"
                    ));
                }
                return Ok(());
            }
            Err(EnvelopeError::InvalidText { column }) => {
                return Err(invalid_text_error(&row, &column, true));
            }
            Err(EnvelopeError::NoColumn { column, .. }) => {
                format!("payload_column {column:?}: {row} has no such column")
            }
            Err(EnvelopeError::WrongForm { column, seen, expected, .. }) => format!(
                "payload_column {column:?} of {row} reads {seen:?}, expected {expected}; choose \
                 another payload_format"
            ),
        };
        Err(SourceError::BadMessage(reason::PAYLOAD_COLUMN, detail))
    }
}

/// Appends a message, or refuses one whose `unread` size was too large to read.
#[inline(always)]
fn write<M: SourceMessage>(
    batch: &mut BatchWriter<'_>,
    route: &BoundRoute,
    message: M,
    unread: Option<u32>,
    deferred: &BTreeSet<DestId>,
) -> Result<bool, M::Error> {
    match unread {
        None if deferred.is_empty() => batch.append(route, message)?,
        None => return batch.append_unless_deferred(route, message, deferred),
        Some(size) => {
            message.check_text()?;
            batch.refuse_oversized(route, message, size as usize);
        }
    }
    Ok(true)
}

#[cold]
#[inline(never)]
fn write_labelled(
    batch: &mut BatchWriter<'_>,
    route: &BoundRoute,
    (message, labels): (PolledRowMessage<'_>, &HeaderAndIdColumns),
    unread: Option<u32>,
    deferred: &BTreeSet<DestId>,
) -> Result<bool, Result<NoPayload, EnvelopeError>> {
    let written = write(batch, route, labels.wrap_message(message.row, message), unread, deferred);
    labels.take_warnings().into_iter().for_each(|text| batch.producer().tell(text));
    written
}

/// Describes the result as logical replication describes the table: a domain keeps its own OID. A
/// generated column is sent, unless it may reveal an excluded column.
fn relation(
    plan: &PollPlan,
    layout: &PolledLayout,
    fields: &[Field<'_>],
) -> Result<(Relation, Vec<bool>), SourceError> {
    let mut relations = Relations::new(TableSelection::all(), plan.snake_case_columns);
    let oid = layout.identity.oid;
    let mut drafts = Vec::new();
    let mut is_kept = Vec::new();
    for Field { name, origin: (table, number), type_oid } in fields.iter().copied() {
        let mut columns = layout.columns.iter().filter(|_| table == oid);
        let known = columns.find(|column| column.number("attnum") == Some(number.into()));
        let type_oid = known.and_then(|column| column.number("atttypid")).unwrap_or(type_oid);
        if let Some(column) = known {
            let schema = column.text("type_schema");
            let name = column.text("typname");
            relations.learn_type(type_oid, schema, name).map_err(protocol)?;
        }
        let key = layout.primary_key.iter().any(|column| column == name);
        // The column may have been renamed since the table was described.
        let was = known.filter(|_| plan.custom_query.is_none()).map_or(name, |it| it.name());
        let keeps = layout.filter.sends(name)
            && layout.filter.sends(was)
            && !known.is_some_and(|column| layout.leaves_out(plan, column));
        drafts.extend(keeps.then_some(ColumnDraft { name, type_oid, key }));
        is_kept.push(keeps);
    }
    let table = &layout.table;
    relations.define(oid, &table.schema, &table.name, 0, drafts.into_iter()).map_err(protocol)?;
    Ok((relations.get(oid).expect("the relation was just defined").clone(), is_kept))
}

/// A row without values. The envelope writes it as SELECT after
/// [`Envelope::prepare_for_queried_rows`].
fn row(relation: &Relation, tx: TxHead) -> Row<'_, 'static> {
    Row { relation, op: Op::Insert, new: None, old: None, tx, ordinal: 0 }
}

#[cold]
fn describe(relation: &Relation, key: &[u8]) -> String {
    format!("row {:?} of {}", texts(key).collect::<Vec<_>>(), relation.table)
}

struct PolledRowMessage<'r> {
    row: &'r Row<'r, 'r>,
    envelope: &'r mut Envelope,
    id: u128,
    key: &'r [u8],
    ids: PolledRowIds,
    versioned: &'r [u8],
    is_ambiguous: bool,
}

impl SourceMessage for PolledRowMessage<'_> {
    /// Why the row has no payload, or the error that stops the source.
    type Error = Result<NoPayload, EnvelopeError>;

    #[inline(always)]
    fn identity(&mut self) -> (u128, u64) {
        (self.id, self.row.tx.commit_time_us.cast_unsigned())
    }

    /// An update can keep the key and the tracking value, and restore earlier values. Its id then
    /// depends on what was sent before, so it may differ in a replay. Without `xmin` that update
    /// equals the earlier version, so such a row's position is valid for one reading only.
    fn position(&mut self) -> MessagePosition {
        let values = self.row.new.map_or(&[][..], |tuple| tuple.wire());
        let key = self.ids.id(self.versioned);
        if self.is_ambiguous {
            let read_at = self.row.tx.commit_time_us.cast_unsigned();
            return MessagePosition::unstable(
                key ^ XxHash3_128::oneshot_with_seed(read_at, values),
            );
        }
        MessagePosition::stable(key ^ XxHash3_128::oneshot(values))
    }

    #[inline(always)]
    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>> {
        Rendered::into_batch_writer_result(self.envelope.render(out, self.row, stripped)).map(drop)
    }

    fn check_text(&self) -> Result<(), Self::Error> {
        self.envelope.check_text(self.row, false).map_err(Err)
    }

    #[inline(always)]
    fn write_headers(&mut self, out: &mut Vec<u8>) {
        self.envelope.headers(out, self.row);
    }

    fn key(&self) -> Vec<u8> {
        self.envelope.key(self.row)
    }

    fn origin(&self) -> MessageOrigin<'_> {
        MessageOrigin::Change("SELECT")
    }

    fn payload_defect(&self, error: &Self::Error) -> Option<PayloadDefect> {
        self.envelope.payload_defect(self.row, error)
    }

    fn describe(&self) -> String {
        describe(self.row.relation, self.key)
    }
}

impl Columns for PolledRowMessage<'_> {
    #[inline]
    fn text(&self, index: usize) -> Option<&[u8]> {
        self.row.text(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_follows_the_version_of_a_row_and_not_its_id() {
        let mut relations = Relations::new(TableSelection::all(), false);
        let drafts = [ColumnDraft { name: "a", type_oid: 25, key: false }];
        relations.define(7, "public", "t", 0, drafts.into_iter()).unwrap();
        let tx = TxHead { xid: 1, final_lsn: Lsn(2), commit_time_us: 3 };
        let row = row(relations.get(7).unwrap(), tx);
        let ids = PolledRowIds::new("public", "t", 0);
        let form = crate::config::EnvelopePlan::Record;
        let options = EnvelopeOptions { form, include_metadata: true, numeric_as_string: false };
        let mut envelope = Envelope::new(options);
        let [first, replayed, updated] = [(1, "k1"), (2, "k1"), (1, "k2")].map(|(id, text)| {
            let envelope = &mut envelope;
            let versioned = text.as_bytes();
            PolledRowMessage {
                row: &row,
                envelope,
                id,
                key: b"k",
                ids,
                versioned,
                is_ambiguous: false,
            }
            .position()
        });
        assert!(first == replayed && first != updated);
    }
}
