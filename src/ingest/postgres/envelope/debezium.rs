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

use self::value::Types;
use super::open;
use crate::config::CapturePlan;
use crate::ingest::postgres::row::{Op, Row, TxHead};
use crate::pg_wire::Lsn;
use crate::pg_wire::pgoutput::{self, Column, Message, Tuple};
use crate::pg_wire::replication::{self, Replication};
use crate::pg_wire::value::json_string;

/// Writes change events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Debezium {
    name: String,
    database: String,
    types: Types,
    /// The WAL position of the change that is being read.
    change: Lsn,
}

/// The members of `source` that differ between events.
struct Origin<'a> {
    schema: &'a str,
    table: &'a str,
    time_us: i64,
    tx: Option<TxHead>,
    /// `None` for a row of a snapshot.
    lsn: Option<Lsn>,
}

impl Debezium {
    pub fn new(plan: &CapturePlan) -> Debezium {
        Debezium {
            name: plan.key.to_string(),
            database: plan.postgres.database.clone(),
            types: Types::new(plan.numeric_as_string),
            change: Lsn::INVALID,
        }
    }

    /// Records the name of a type, by which those of extensions are recognized.
    pub fn learn_type(&mut self, oid: u32, name: &str) {
        self.types.learn(oid, name);
    }

    /// Takes the body of each CopyData message before the stream does.
    pub fn observe(&mut self, body: &[u8]) {
        let Ok(Replication::Data { start, data, .. }) = replication::parse(body) else { return };
        self.change = start;
        if data.first() == Some(&b'Y')
            && let Ok(Message::Type { id, name, .. }) = pgoutput::decode(data, false)
        {
            self.learn_type(id, name);
        }
    }

    /// Whether an UPDATE changes the primary key, and so becomes a delete and a create. An index
    /// as replica identity, or all columns, need not be that key.
    pub fn changes_key(update: &Row<'_, '_>) -> bool {
        let columns = &update.relation.columns;
        let is_primary = match update.relation.identity {
            b'f' => columns.iter().any(|column| !column.key),
            identity => identity == b'd',
        };
        let differs = |at| update.old_value(at).is_some_and(|old| update.column(at) != Some(old));
        is_primary && (0..columns.len()).any(|at| columns[at].key && differs(at))
    }

    /// Appends the event of a row without the columns in `strip`, and returns its odd values.
    #[inline(never)]
    pub(super) fn row(
        &self,
        out: &mut Vec<u8>,
        row: &Row<'_, '_>,
        strip: &[usize],
        is_snapshot: bool,
    ) -> u32 {
        // The destination's name has only the new value of a stripped column.
        let is_same = |at| row.old_value(at).is_none_or(|it| row.column(at) == Some(it));
        // The create of a changed key has an old row only for its unchanged values.
        let old = row.old.map(|(_, old)| old).filter(|_| row.op != Op::Insert);
        out.extend_from_slice(b"{\"before\":");
        let mut odd = self.object(out, row, old, |at| strip.contains(&at) && is_same(at));
        out.extend_from_slice(b",\"after\":");
        odd += self.object(out, row, row.new, |at| strip.contains(&at));
        let (schema, table) = (row.relation.schema.as_str(), row.relation.name.as_str());
        let time_us = row.tx.commit_time_us;
        let (tx, lsn) = (!is_snapshot).then_some((row.tx, self.change)).unzip();
        self.source(out, &Origin { schema, table, time_us, tx, lsn });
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
        odd
    }

    /// The event of a logical message.
    pub fn message(
        &self,
        (prefix, content): (&str, &[u8]),
        lsn: Lsn,
        tx: Option<TxHead>,
        time_us: i64,
    ) -> Vec<u8> {
        let mut out = Vec::with_capacity(content.len() / 3 * 4 + 1024);
        let _ = write!(out, "{{\"op\":\"m\",\"ts_ms\":{}", time_us / 1000);
        self.source(&mut out, &Origin { schema: "", table: "", time_us, tx, lsn: Some(lsn) });
        out.extend_from_slice(b",\"message\":{\"prefix\":");
        json_string(&mut out, prefix.as_bytes());
        out.extend_from_slice(b",\"content\":");
        value::put_base64(&mut out, content);
        out.extend_from_slice(b"}}");
        out
    }

    /// A key-only old row has its other columns as null, as the server sends them.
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
        let (start, mut odd) = (out.len(), 0);
        for (at, (value, column)) in tuple.iter().zip(&row.relation.columns).enumerate() {
            if is_omitted(at) {
                continue;
            }
            column.put_key(out);
            let value = match value {
                Column::Unchanged => row.unchanged_value(at).unwrap_or(value),
                known => known,
            };
            odd += u32::from(!self.types.put(out, column, value));
        }
        open(out, start, b'{');
        out.push(b'}');
        odd
    }

    fn source(&self, out: &mut Vec<u8>, origin: &Origin<'_>) {
        let Origin { schema, table, time_us, tx, lsn } = *origin;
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
