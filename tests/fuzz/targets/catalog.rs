//! Canned answers to the queries of a capture's set-up: database `shop`, with the table
//! `public.orders` in the publication `pub`. The instruction counts in `benches/` use them too.

use super::Rows;

const SYSTEM: &str = "7523190467211098765";
const NULL: &str = "\0";

/// The answer of a server whose slot is confirmed up to `slot` and whose log ends at `end`.
pub fn answer(sql: &str, slot: u64, end: u64) -> Vec<Rows> {
    let slot = format!("0/{slot:X}");
    let end = format!("0/{end:X}");
    let table: [(&str, &str); 12] = [
        ("oid", "16400"),
        ("root_schema", "public"),
        ("root_name", "orders"),
        ("schema", "public"),
        ("name", "orders"),
        ("is_root", "t"),
        ("kind", "r"),
        ("persistence", "p"),
        ("identity", "d"),
        ("owned", "t"),
        ("has_key", "t"),
        ("has_index", "f"),
    ];
    let record: &[(&str, &str)] = if sql == "IDENTIFY_SYSTEM" {
        &[("systemid", SYSTEM), ("timeline", "1"), ("xlogpos", &end), ("dbname", "shop")]
    } else if sql.contains("pg_replication_slots s") {
        &[
            ("plugin", "pgoutput"),
            ("slot_type", "logical"),
            ("database", "shop"),
            ("temporary", "f"),
            ("active", "f"),
            ("active_pid", NULL),
            ("restart_lsn", "0/2000"),
            ("confirmed_flush_lsn", &slot),
            ("wal_status", "reserved"),
            ("safe_wal_size", NULL),
            ("two_phase", "f"),
            ("invalid", NULL),
            ("age", "100"),
            ("client_addr", NULL),
            ("application_name", NULL),
        ]
    } else if sql.starts_with("SELECT pubname") {
        &[
            ("name", "pub"),
            ("all_tables", "f"),
            ("insert", "t"),
            ("update", "t"),
            ("delete", "t"),
            ("truncate", "t"),
            ("via_root", "f"),
            ("age", "500"),
        ]
    } else if sql.starts_with("SELECT schemaname AS schema") {
        &[("schema", "public"), ("name", "orders")]
    } else if sql.starts_with("WITH asked") {
        &table
    } else if sql.contains("a.attname AS column") {
        return rows(&[&column("id", "1"), &column("tenant", "2"), &column("event_type", "3")]);
    } else if sql.contains("wal_level") {
        &[
            ("version", "150018"),
            ("database", "shop"),
            ("role", "tidegate"),
            ("wal_level", "logical"),
            ("sender_timeout", "60000"),
            ("max_slots", "10"),
            ("slots", "1"),
            ("max_senders", "10"),
            ("senders", "1"),
            ("keep_size", "1024"),
            ("standby", "f"),
            ("encoding", "UTF8"),
            ("may_create", "t"),
        ]
    } else {
        return Vec::new();
    };
    rows(&[record])
}

/// A column of the table, whose key is `id`.
fn column<'a>(name: &'a str, number: &'a str) -> [(&'a str, &'a str); 10] {
    let is_key = name == "id";
    [
        ("schema", "public"),
        ("name", "orders"),
        ("is_full", "f"),
        ("column", name),
        ("number", number),
        ("type_name", if is_key { "integer" } else { "text" }),
        ("type_oid", if is_key { "23" } else { "25" }),
        ("is_long", "f"),
        ("generated", "f"),
        ("key", if is_key { "t" } else { "f" }),
    ]
}

fn rows(records: &[&[(&str, &str)]]) -> Vec<Rows> {
    let columns = records[0].iter().map(|(name, _)| (*name).to_owned()).collect();
    let value = |(_, value): &(&str, &str)| (*value != NULL).then(|| (*value).to_owned());
    let rows = records.iter().map(|record| record.iter().map(value).collect()).collect();
    vec![Rows { columns, rows }]
}
