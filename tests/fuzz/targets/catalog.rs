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
        &[
            ("schema", "public"),
            ("name", "orders"),
            ("is_full", "f"),
            ("column", "id"),
            ("number", "1"),
            ("type_name", "integer"),
            ("type_oid", "23"),
            ("is_long", "f"),
            ("generated", "f"),
            ("key", "t"),
        ]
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
    let columns = record.iter().map(|(name, _)| (*name).to_owned()).collect();
    let value = |value: &str| (value != NULL).then(|| value.to_owned());
    vec![Rows { columns, rows: vec![record.iter().map(|(_, v)| value(v)).collect()] }]
}
