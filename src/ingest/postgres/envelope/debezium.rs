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
use super::open_bracket;
use crate::config::CapturePlan;
use crate::ingest::postgres::row::{Op, Row, TxHead};
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{self, Column, Message, Tuple};
use crate::pg_wire::replication::{self, Replication};
use crate::pg_wire::value::json_string;

/// Writes rows and logical messages as Debezium change events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Debezium {
    name: String,
    database: String,
    types: DebeziumTypes,
    /// The WAL position of the change that is being read.
    change: Lsn,
}

/// The fields of an event's `source` object that differ between events.
struct EventSource<'a> {
    schema: &'a str,
    table: &'a str,
    time_us: i64,
    tx: Option<TxHead>,
    /// The WAL position of the change, or `None` for a row of a snapshot.
    lsn: Option<Lsn>,
}

impl Debezium {
    pub fn new(plan: &CapturePlan) -> Debezium {
        Debezium {
            name: plan.key.to_string(),
            database: plan.postgres.database.clone(),
            types: DebeziumTypes::new(plan.numeric_as_string),
            change: Lsn::INVALID,
        }
    }

    /// Records the name of a type. Types from extensions have no fixed OID, so they are recognized
    /// by name.
    pub fn learn_type(&mut self, oid: u32, name: &str) {
        self.types.learn(oid, name);
    }

    /// Notes the WAL position of a CopyData message, and any type that it announces. Call it before
    /// `Stream::message` decodes the message, so that the row's event gets this WAL position.
    pub fn observe(&mut self, body: &[u8]) {
        let Ok(Replication::Data { start, data, .. }) = replication::parse(body) else { return };
        self.change = start;
        if data.first() == Some(&b'Y')
            && let Ok(Message::Type { id, name, .. }) = pgoutput::decode(data, false)
        {
            self.learn_type(id, name);
        }
    }

    /// Whether an UPDATE changes the primary key, and so becomes a delete event and a create event.
    /// It is false if the replica identity is an index, or all columns, because those need not be
    /// the primary key.
    pub fn changes_key(update: &Row<'_, '_>) -> bool {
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
    pub(super) fn row(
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
            self.object(out, row, old, |at| strip.contains(&at) && is_same(at));
        out.extend_from_slice(b",\"after\":");
        malformed_values += self.object(out, row, row.new, |at| strip.contains(&at));
        let (schema, table) = (row.relation.schema.as_str(), row.relation.name.as_str());
        let time_us = row.tx.commit_time_us;
        let (tx, lsn) = (!is_snapshot).then_some((row.tx, self.change)).unzip();
        self.source(out, &EventSource { schema, table, time_us, tx, lsn });
        let op = match row.op {
            _ if is_snapshot => 'r',
            Op::Insert => 'c',
            Op::Update => 'u',
            Op::Delete => 'd',
            Op::Truncate => 't',
        };
        // Writing into a Vec does not fail.
        let _ = write!(out, ",\"transaction\":null,\"op\":\"{op}\",\"ts_ms\":{}", time_us / 1000);
        put_finer_times(out, time_us);
        out.push(b'}');
        malformed_values
    }

    /// Returns the event for a logical message.
    pub fn message(
        &self,
        prefix: &str,
        content: &[u8],
        lsn: Lsn,
        tx: Option<TxHead>,
        time_us: i64,
    ) -> Vec<u8> {
        let mut out = Vec::with_capacity(content.len() / 3 * 4 + 1024);
        let _ = write!(out, "{{\"op\":\"m\",\"ts_ms\":{}", time_us / 1000);
        self.source(&mut out, &EventSource { schema: "", table: "", time_us, tx, lsn: Some(lsn) });
        out.extend_from_slice(b",\"message\":{\"prefix\":");
        json_string(&mut out, prefix.as_bytes());
        out.extend_from_slice(b",\"content\":");
        value::put_base64(&mut out, content);
        out.extend_from_slice(b"}}");
        out
    }

    /// Appends a row as a JSON object, or `null`. If only the key of an old row was sent, its other
    /// columns are null.
    fn object<'a>(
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
        let (start, mut malformed_values) = (out.len(), 0);
        for (at, (value, column)) in tuple.iter().zip(&row.relation.columns).enumerate() {
            if is_omitted(at) {
                continue;
            }
            column.put_key(out);
            let value = match value {
                Column::Unchanged => row.unchanged_value(at).unwrap_or(value),
                known => known,
            };
            malformed_values += u32::from(!self.types.put(out, column, value));
        }
        open_bracket(out, start, b'{');
        out.push(b'}');
        malformed_values
    }

    fn source(&self, out: &mut Vec<u8>, origin: &EventSource<'_>) {
        let EventSource { schema, table, time_us, tx, lsn } = *origin;
        let version = env!("CARGO_PKG_VERSION");
        let _ = write!(out, r#","source":{{"version":"{version}","connector":"postgresql""#);
        put_text(out, "name", &self.name);
        let snapshot = if lsn.is_some() { "false" } else { "incremental" };
        let _ = write!(out, r#","ts_ms":{},"snapshot":"{snapshot}""#, time_us / 1000);
        put_text(out, "db", &self.database);
        let _ = match lsn {
            Some(Lsn(lsn)) => {
                let commit = tx.map_or(lsn.saturating_sub(1), |tx| tx.final_lsn.0);
                write!(out, r#","sequence":"[\"{commit}\",\"{lsn}\"]""#)
            }
            None => write!(out, r#","sequence":null"#),
        };
        put_finer_times(out, time_us);
        put_text(out, "schema", schema);
        put_text(out, "table", table);
        put_number(out, "txId", tx.map(|tx| tx.xid.into()));
        put_number(out, "lsn", lsn.map(|lsn| lsn.0));
        out.extend_from_slice(b",\"xmin\":null}");
    }
}

fn put_finer_times(out: &mut Vec<u8>, time_us: i64) {
    let _ = write!(out, r#","ts_us":{time_us},"ts_ns":{}"#, time_us.saturating_mul(1000));
}

fn put_text(out: &mut Vec<u8>, key: &str, text: &str) {
    let _ = write!(out, ",\"{key}\":");
    json_string(out, text.as_bytes());
}

fn put_number(out: &mut Vec<u8>, key: &str, number: Option<u64>) {
    let _ = match number {
        Some(number) => write!(out, ",\"{key}\":{number}"),
        None => write!(out, ",\"{key}\":null"),
    };
}
