//! Receives the rows of one chunk of a table snapshot.
//!
//! The rows stay in the socket until the replication stream has reached the chunk's watermark, a
//! marker in the WAL that follows every transaction which the chunk can see. They are then read
//! only as fast as the feed has room, so a chunk of any size needs the memory of one read.

use std::time::Duration;

use super::scan::ScanEnd;
use crate::config::TableSelection;
use crate::fanout::writer::BatchWriter;
use crate::ingest::io::SourceCtx;
use crate::ingest::pg_io::{PgCommand, PgEvent};
use crate::ingest::pg_session::ReadBuffer;
use crate::ingest::postgres::errors::protocol;
use crate::ingest::postgres::relation::{ColumnDraft, Relation, Relations};
use crate::ingest::postgres::row::{ORDINAL_FLAG, Op, Row, TxHead};
use crate::ingest::postgres_cdc::StreamError;
use crate::ingest::postgres_cdc::ids::snapshot_row_id;
use crate::ingest::postgres_cdc::snapshot::catalog::{LayoutColumn, SnapshotLayout};
use crate::ingest::postgres_cdc::snapshot::queue::{Entry, MANY_REREADS};
use crate::ingest::postgres_cdc::snapshot::window::{Verdict, Window};
use crate::ingest::postgres_cdc::source::encoder::RowEncoder;
use crate::ingest::source::{Input, SourceError};
use crate::pg_wire::Lsn;
use crate::pg_wire::data_row::{self, Values};
use crate::pg_wire::frame::Messages;
use crate::pg_wire::pgoutput::{Column, TupleBuilder};
use crate::statefile::snapshots::Cursor;
use crate::time::{Millis, Now};

/// A chunk holds a lock that DDL waits for. It is cut when it has sent rows for this long, and
/// when it has waited this long for the stream or the destination.
const PATIENCE: Duration = Duration::from_secs(2);
/// The longest value of an order column, which is saved as part of the cursor (I5).
const MAX_ORDER_VALUE_BYTES: usize = 1000;

/// Where a DataRow has the value of a column.
#[derive(Clone, Copy)]
enum DataRowField {
    Key(usize),
    /// The other columns follow the key in their order.
    Next,
    /// The column is excluded.
    Absent,
}

/// Turns the DataRows of a table into rows of its relation.
pub(super) struct RowBuilder {
    relation: Relation,
    /// A DataRow has the value of an order column before its key.
    has_order_value: bool,
    key_columns: usize,
    /// The table has no key, so changes are matched to a row by its values.
    is_keyless: bool,
    places: Vec<DataRowField>,
    tuple: TupleBuilder,
}

impl RowBuilder {
    /// Describes the table as the stream does. `number` is unique among the scans of a source.
    pub fn new(
        layout: &SnapshotLayout,
        snake_case: bool,
        number: u32,
    ) -> Result<RowBuilder, StreamError> {
        let SnapshotLayout { table, oid, identity, columns, key, .. } = layout;
        let mut relations = Relations::new(TableSelection::all(), snake_case);
        for LayoutColumn { type_oid, type_name, .. } in columns {
            if let Some((schema, name)) = type_name {
                relations.learn_type(*type_oid, schema, name)?;
            }
        }
        let is_keyless = layout.files.is_some();
        let place = |column: &LayoutColumn| match key.iter().position(|it| it.name == column.name) {
            Some(index) => DataRowField::Key(index),
            None if column.is_read => DataRowField::Next,
            None => DataRowField::Absent,
        };
        let places: Vec<DataRowField> = columns.iter().map(place).collect();
        let drafts = columns.iter().zip(&places).map(|(column, place)| ColumnDraft {
            name: &column.name,
            type_oid: column.type_oid,
            key: matches!(place, DataRowField::Key(_)) && *identity != b'n'
                || is_keyless && *identity == b'f',
        });
        relations.define(*oid, &table.schema, &table.name, *identity, drafts)?;
        relations.set_modifiers(*oid, columns.iter().map(|column| column.modifier));
        let mut relation = relations.get(*oid).expect("the relation was just defined").clone();
        // The stream counts its versions up from 1.
        relation.version = u32::MAX - number;
        Ok(RowBuilder {
            relation,
            has_order_value: layout.order_by.is_some(),
            key_columns: key.len(),
            is_keyless,
            places,
            tuple: TupleBuilder::new(),
        })
    }

    /// Passes the values that make up a cursor, and returns the key among them.
    #[inline]
    fn split_key<'b>(&self, values: &mut Values<'b>) -> Result<&'b [u8], ChunkEnd> {
        if self.has_order_value {
            let fits = |value: Option<&[u8]>| value.map_or(0, <[u8]>::len) <= MAX_ORDER_VALUE_BYTES;
            if !values.next().is_some_and(fits) {
                return Err(ChunkEnd::LongOrderValue);
            }
        }
        values.split_off(self.key_columns).ok_or(ChunkEnd::LongKey)
    }

    /// Appends a row. `oversized_bytes`: its size, if it was too large to read beyond its key.
    #[inline]
    fn append(
        &mut self,
        (batch, encoder): (&mut BatchWriter<'_>, &mut RowEncoder),
        (key, mut others): (&[u8], Values<'_>),
        (tx, ordinal): (TxHead, u64),
        oversized_bytes: Option<u32>,
    ) -> Result<(), SourceError> {
        self.tuple.clear_and_reserve(key.len() + others.wire_len() + self.places.len());
        for place in &self.places {
            let value = match place {
                DataRowField::Key(index) => Values::new(key).nth(*index),
                DataRowField::Next if oversized_bytes.is_none() => others.next(),
                DataRowField::Next | DataRowField::Absent => Some(None),
            };
            let value = value.ok_or_else(|| protocol("a row has too few values"))?;
            self.tuple.column(value.map_or(Column::Null, Column::Text)).map_err(protocol)?;
        }
        let relation = &self.relation;
        let new = Some(self.tuple.tuple());
        let row = Row { relation, op: Op::Insert, new, old: None, tx, ordinal };
        encoder.append(batch, &row, oversized_bytes)
    }
}

/// Why a chunk takes no further rows.
#[derive(Clone, Copy)]
enum ChunkEnd {
    ManyRereads,
    /// The key of a row that is too large to read does not fit into the row's head.
    LongKey,
    LongOrderValue,
}

pub(super) struct SnapshotChunk {
    buffer: ReadBuffer,
    /// Identifies the server that reads the rows.
    server: String,
    /// The rows' time and, once it is known, the watermark.
    head: TxHead,
    /// The number of keys that the chunk reads again; 0 if it continues the scan.
    keys: usize,
    /// Those of the keys whose rows were sent.
    sent: Vec<Vec<u8>>,
    /// The rows so far, whether or not they were sent.
    count: u64,
    /// When the first row was appended. The time before does not depend on the number of rows.
    first_row_at: Option<Millis>,
    /// When rows last arrived or were appended.
    moved_at: Millis,
    halt: Option<ChunkEnd>,
}

impl SnapshotChunk {
    pub fn new(now: Now, server: String, keys: usize) -> SnapshotChunk {
        let commit_time_us = now.wall.0.cast_signed();
        SnapshotChunk {
            buffer: ReadBuffer::default(),
            server,
            head: TxHead { xid: 0, final_lsn: Lsn::INVALID, commit_time_us },
            keys,
            sent: Vec::new(),
            count: 0,
            first_row_at: None,
            moved_at: now.mono,
            halt: None,
        }
    }

    /// Returns false if another server than the chunk's has written the watermark.
    pub fn set_watermark(&mut self, server: &str, watermark: Lsn) -> bool {
        self.head.final_lsn = watermark;
        self.server == server
    }

    pub fn input(&self, reached: Lsn) -> Option<Input> {
        let watermark = self.head.final_lsn;
        let is_due = watermark != Lsn::INVALID && watermark <= reached && self.halt.is_none();
        is_due.then(|| self.buffer.input(true))
    }

    pub fn handle_credit(&mut self) -> PgCommand {
        self.buffer.handle_credit(Duration::ZERO)
    }

    pub fn reading_time(&self, now: Millis) -> Duration {
        now.since(self.first_row_at.unwrap_or(now))
    }

    /// When the chunk is cut at the latest; an error if that is now. Before its first row, the
    /// server may take as long as it needs to find one.
    pub fn deadline(&self, now: Millis) -> Result<Option<Millis>, ScanEnd> {
        let Input { reading, held, .. } = self.buffer.input(false);
        let since = match self.halt {
            Some(ChunkEnd::ManyRereads) => return Err(ScanEnd::Cut),
            Some(ChunkEnd::LongKey) => {
                let why = "snapshot_row: a row above 64 MiB has a key of more than 1000 bytes; \
                           shorten one of them";
                return Err(ScanEnd::failed(why));
            }
            Some(ChunkEnd::LongOrderValue) => {
                return Err(ScanEnd::failed(format!(
                    "snapshot_order: a value of the order column has more than \
                     {MAX_ORDER_VALUE_BYTES} bytes; repeat `tidegate snapshot` with another \
                     column or without --order-by, which replaces this request"
                )));
            }
            // The time limit counts from the first row if the chunk can end after any row. A chunk
            // that reads given keys again cannot, so its limit counts from its latest progress.
            None if self.count > 0 && self.keys == 0 && held == 0 => {
                self.first_row_at.unwrap_or(now)
            }
            None if reading.is_some() => return Ok(None),
            None => self.moved_at,
        };
        let deadline = since + PATIENCE;
        if deadline <= now { Err(ScanEnd::Cut) } else { Ok(Some(deadline)) }
    }

    /// Moves the cursor after the last row of a chunk of `limit` rows. Returns whether the chunk
    /// has read rows again in vain.
    pub fn finish(self, cursor: &mut Cursor, limit: u64, window: &Window) -> bool {
        cursor.is_at_end |= self.keys == 0 && self.count < limit;
        window.settle(&mut cursor.rereads, self.keys, &self.sent)
    }

    pub fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: PgEvent,
        table: (&mut RowBuilder, &Window),
        sink: (&mut RowEncoder, &mut Entry),
    ) -> Result<(), SourceError> {
        self.moved_at = cx.now.mono;
        match event {
            PgEvent::Chunk(bytes) => self.buffer.handle_chunk(bytes),
            PgEvent::TooLarge { size } => self.buffer.handle_too_large(cx.now.mono, size),
            PgEvent::Skipped { size, head } if !table.1.is_broken() => {
                self.buffer = ReadBuffer::default();
                return self.append_rows(cx, &mut [&head[..]].into_iter(), Some(size), table, sink);
            }
            _ => {}
        }
        Ok(())
    }

    /// Appends rows until the batch says to yield. Returns whether there were any.
    pub fn append(
        &mut self,
        cx: &mut SourceCtx<'_>,
        table: (&mut RowBuilder, &Window),
        sink: (&mut RowEncoder, &mut Entry),
    ) -> Result<bool, SourceError> {
        let is_blocked =
            cx.batch.must_wait_for_acks() || table.1.is_broken() || self.halt.is_some();
        let Some(bytes) = self.buffer.take(is_blocked) else { return Ok(false) };
        self.moved_at = cx.now.mono;
        let mut messages = Messages::new(&bytes);
        let mut bodies =
            messages.by_ref().filter(|(tag, _)| *tag == data_row::ROW).map(|(_, body)| body);
        self.append_rows(cx, &mut bodies, None, table, sink)?;
        self.buffer.put_back(bytes.slice_ref(messages.rest()));
        Ok(true)
    }

    fn append_rows<'b>(
        &mut self,
        cx: &mut SourceCtx<'_>,
        bodies: &mut impl Iterator<Item = &'b [u8]>,
        oversized_bytes: Option<u32>,
        (rows, window): (&mut RowBuilder, &Window),
        (encoder, entry): (&mut RowEncoder, &mut Entry),
    ) -> Result<(), SourceError> {
        // These rows may stand between those of a transaction, whose count they must not change.
        let last_change = encoder.appender.last_appended_row;
        // A row that is read again by its key completes a change. Consumers need it even if they
        // have had the same values before, so it takes its id from the watermark.
        let id_seed = (self.keys == 0).then_some(entry.saved.reading.id_seed);
        let cursor = entry.advance();
        let mut last_position = None;
        let mut result = Ok(());
        for body in bodies {
            let wire = body.get(2..).unwrap_or_default();
            let mut values = Values::new(wire);
            let key = match rows.split_key(&mut values) {
                Ok(key) => key,
                Err(why) => {
                    self.halt = Some(why);
                    break;
                }
            };
            let (position, others) = wire.split_at(wire.len() - values.wire_len());
            match window.validate(if rows.is_keyless { others } else { key }) {
                Verdict::Send => {
                    encoder.ids().set_fixed(id_seed.map(|seed| snapshot_row_id(seed, wire)));
                    let number = (self.head, self.count | ORDINAL_FLAG);
                    let sink = (&mut cx.batch, &mut *encoder);
                    result = rows.append(sink, (key, values), number, oversized_bytes);
                    if result.is_err() {
                        break;
                    }
                    cursor.rows += 1;
                    if self.keys > 0 {
                        self.sent.push(key.to_vec());
                    }
                }
                Verdict::Skip => {}
                Verdict::Reread if self.keys > 0 => {}
                Verdict::Reread if cursor.rereads.len() >= MANY_REREADS => {
                    self.halt = Some(ChunkEnd::ManyRereads);
                    break;
                }
                Verdict::Reread => cursor.rereads.push(key.to_vec()),
            }
            self.count += 1;
            last_position = Some(position);
            if cx.batch.should_yield() {
                break;
            }
        }
        if let Some(position) = last_position.filter(|_| self.keys == 0) {
            position.clone_into(&mut cursor.after);
            entry.obstacle = None;
        }
        if last_position.is_some() {
            self.first_row_at.get_or_insert(cx.now.mono);
        }
        encoder.ids().set_fixed(None);
        encoder.appender.last_appended_row = last_change;
        rows.tuple.clear();
        result
    }
}
