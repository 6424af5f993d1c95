//! `envelope = "debezium"`: a change event as Debezium's Postgres connector writes it through the
//! JSON converter without schemas.
//!
//! ```text
//! row      {"before":{…}|null,"after":{…}|null,"source":{…},"transaction":null,"op":"c","ts_ms":…}
//! message  {"op":"m","ts_ms":…,"source":{…},"message":{"prefix":"…","content":"base64"}}
//! ```

mod time;
mod value;

use std::io::Write;

use self::value::DebeziumTypes;
use super::replace_comma_with_bracket;
use crate::config::CaptureSettings;
use crate::ingest::postgres::row::{Op, Row, TxHead};
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{self, Column, Message, Tuple};
use crate::pg_wire::replication::{self, Replication};
use crate::pg_wire::value::json_string;

/// Writes rows and logical messages as Debezium change events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DebeziumEventWriter {
    source_name: String,
    database_name: String,
    type_converter: DebeziumTypes,
    /// The WAL position of the change that is being read.
    current_change_lsn: Lsn,
}

/// The fields of an event's `source` object that differ between events.
struct DebeziumSourceFields<'a> {
    schema: &'a str,
    table: &'a str,
    event_time_us: i64,
    transaction: Option<TxHead>,
    /// The WAL position of the change, or `None` for a row of a snapshot.
    lsn: Option<Lsn>,
}

impl DebeziumEventWriter {
    pub fn new(plan: &CaptureSettings) -> DebeziumEventWriter {
        DebeziumEventWriter::named((&plan.key, &plan.postgres.database), plan.numeric_as_string)
    }

    /// A writer for the source and the database with these names.
    pub fn named((source, database): (&str, &str), numeric_as_string: bool) -> DebeziumEventWriter {
        DebeziumEventWriter {
            source_name: source.to_owned(),
            database_name: database.to_owned(),
            type_converter: DebeziumTypes::new(numeric_as_string),
            current_change_lsn: Lsn::INVALID,
        }
    }

    /// Records the name of a type. Types from extensions have no fixed OID, so they are recognized
    /// by name.
    pub fn record_type_name(&mut self, oid: u32, name: &str) {
        self.type_converter.learn(oid, name);
    }

    /// Notes the WAL position of a CopyData message, and any type that it announces. Call it before
    /// `Stream::message` decodes the message, so that the row's event gets this WAL position.
    pub fn note_lsn_and_type(&mut self, body: &[u8]) {
        let Ok(Replication::Data { start, data, .. }) = replication::parse(body) else { return };
        self.current_change_lsn = start;
        if data.first() == Some(&b'Y')
            && let Ok(Message::Type { id, name, .. }) = pgoutput::decode(data, false)
        {
            self.record_type_name(id, name);
        }
    }

    /// Whether an UPDATE changes the primary key, and so becomes a delete event and a create event.
    /// It is false if the replica identity is an index, or all columns, because those need not be
    /// the primary key.
    pub fn changes_primary_key(update: &Row<'_, '_>) -> bool {
        let columns = &update.relation.columns;
        let is_primary = match update.relation.identity {
            b'f' => columns.iter().any(|column| !column.key),
            identity => identity == b'd',
        };
        let differs = |at| update.old_value(at).is_some_and(|old| update.column(at) != Some(old));
        is_primary && (0..columns.len()).any(|at| columns[at].key && differs(at))
    }

    /// Appends the event for a row, without the columns in `strip`. Returns the number of values
    /// that did not match their type's format.
    #[inline(never)]
    pub(super) fn write_row_event(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
        is_snapshot: bool,
    ) -> u32 {
        // The routing columns in `strip` are omitted because the destination's name contains their
        // value. That name has only the new value, so keep a changed column in `before`.
        let is_same = |at| row.old_value(at).is_none_or(|old| row.column(at) == Some(old));
        // The create event for a changed key has no `before`. Its old row only supplies unchanged
        // TOAST values.
        let old = row.old.map(|(_, old)| old).filter(|_| row.op != Op::Insert);
        out.extend_from_slice(b"{\"before\":");
        let mut malformed_values =
            self.write_row_object(out, row, old, |at| strip.contains(&at) && is_same(at));
        out.extend_from_slice(b",\"after\":");
        malformed_values += self.write_row_object(out, row, row.new, |at| strip.contains(&at));
        let schema = row.relation.schema.as_str();
        let table = row.relation.name.as_str();
        let time_us = row.tx.commit_time_us;
        let (tx, lsn) = (!is_snapshot).then_some((row.tx, self.current_change_lsn)).unzip();
        self.write_source_object(
            out,
            &DebeziumSourceFields { schema, table, event_time_us: time_us, transaction: tx, lsn },
        );
        let op = match row.op {
            _ if is_snapshot => 'r',
            Op::Insert => 'c',
            Op::Update => 'u',
            Op::Delete => 'd',
            Op::Truncate => 't',
        };
        // Writing into a Vec does not fail.
        let _ = write!(out, ",\"transaction\":null,\"op\":\"{op}\",\"ts_ms\":{}", time_us / 1000);
        write_ts_us_and_ts_ns(out, time_us);
        out.push(b'}');
        malformed_values
    }

    /// Returns the event for a logical message.
    pub fn logical_message_event(
        &self,
        prefix: &str,
        content: &[u8],
        lsn: Lsn,
        tx: Option<TxHead>,
        time_us: i64,
    ) -> Vec<u8> {
        let mut out = Vec::with_capacity(content.len() / 3 * 4 + 1024);
        let _ = write!(out, "{{\"op\":\"m\",\"ts_ms\":{}", time_us / 1000);
        self.write_source_object(
            &mut out,
            &DebeziumSourceFields {
                schema: "",
                table: "",
                event_time_us: time_us,
                transaction: tx,
                lsn: Some(lsn),
            },
        );
        out.extend_from_slice(b",\"message\":{\"prefix\":");
        json_string(&mut out, prefix.as_bytes());
        out.extend_from_slice(b",\"content\":");
        value::put_base64(&mut out, content);
        out.extend_from_slice(b"}}");
        out
    }

    /// Appends a row as a JSON object, or `null`. If only the key of an old row was sent, its other
    /// columns are null.
    fn write_row_object<'a>(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, 'a>,
        tuple: Option<Tuple<'a>>,
        is_omitted: impl Fn(usize) -> bool,
    ) -> u32 {
        let Some(tuple) = tuple else {
            out.extend_from_slice(b"null");
            return 0;
        };
        let start = out.len();
        let mut malformed_values = 0;
        for (at, (value, column)) in tuple.iter().zip(&row.relation.columns).enumerate() {
            if is_omitted(at) {
                continue;
            }
            column.put_key(out);
            let value = match value {
                Column::Unchanged => row.unchanged_value(at).unwrap_or(value),
                known => known,
            };
            malformed_values += u32::from(!self.type_converter.put(out, column, value));
        }
        replace_comma_with_bracket(out, start, b'{');
        out.push(b'}');
        malformed_values
    }

    fn write_source_object(&self, out: &mut Vec<u8>, origin: &DebeziumSourceFields<'_>) {
        let DebeziumSourceFields { schema, table, event_time_us: time_us, transaction: tx, lsn } =
            *origin;
        let version = env!("CARGO_PKG_VERSION");
        let _ = write!(out, r#","source":{{"version":"{version}","connector":"postgresql""#);
        write_string_member(out, "name", &self.source_name);
        let snapshot = if lsn.is_some() { "false" } else { "incremental" };
        let _ = write!(out, r#","ts_ms":{},"snapshot":"{snapshot}""#, time_us / 1000);
        write_string_member(out, "db", &self.database_name);
        let _ = match lsn {
            Some(Lsn(lsn)) => {
                let commit = tx.map_or(lsn.saturating_sub(1), |tx| tx.final_lsn.0);
                write!(out, r#","sequence":"[\"{commit}\",\"{lsn}\"]""#)
            }
            None => write!(out, r#","sequence":null"#),
        };
        write_ts_us_and_ts_ns(out, time_us);
        write_string_member(out, "schema", schema);
        write_string_member(out, "table", table);
        write_number_member(out, "txId", tx.map(|tx| tx.xid.into()));
        write_number_member(out, "lsn", lsn.map(|lsn| lsn.0));
        out.extend_from_slice(b",\"xmin\":null}");
    }
}

fn write_ts_us_and_ts_ns(out: &mut Vec<u8>, time_us: i64) {
    let _ = write!(out, r#","ts_us":{time_us},"ts_ns":{}"#, time_us.saturating_mul(1000));
}

fn write_string_member(out: &mut Vec<u8>, key: &str, text: &str) {
    let _ = write!(out, ",\"{key}\":");
    json_string(out, text.as_bytes());
}

fn write_number_member(out: &mut Vec<u8>, key: &str, number: Option<u64>) {
    let _ = match number {
        Some(number) => write!(out, ",\"{key}\":{number}"),
        None => write!(out, ",\"{key}\":null"),
    };
}
