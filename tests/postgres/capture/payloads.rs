//! The effect of the payload settings on the same changes.

use crate::support::stage::{Stage, limit};
use crate::support::{eventually, when};

const BOUND: &str = "tables = [\"public.things\"]\nstream = \"$stream\"\ntopic = \"all\"\n";

/// One source for each set of keys; the statements must lead to exactly its payloads.
#[track_caller]
fn check(table: &str, sql: &str, cases: &[(impl AsRef<str>, &[&[u8]])]) {
    let mut stage = Stage::new(table, BOUND);
    for (n, (keys, _)) in cases.iter().enumerate() {
        stage.add_source(&format!("s{n}"), &format!("{BOUND}{}", keys.as_ref()));
    }
    let mut daemon = stage.all_streaming(cases.len() + 1);
    stage.pg.sql(sql);
    let end = stage.wal_end();
    let shown = |bytes: &[u8]| bytes.escape_ascii().to_string();
    for (n, (keys, wanted)) in cases.iter().enumerate() {
        let key = format!("s{n}");
        eventually(limit(), &format!("the confirmation of {key}"), || {
            daemon.assert_running();
            when(stage.confirmed_of(&key) >= end)
        });
        let got: Vec<_> = stage.got_of(&key, "all").iter().map(|got| shown(&got.raw)).collect();
        let wanted: Vec<_> = wanted.iter().map(|bytes| shown(bytes)).collect();
        assert_eq!(got, wanted, "{}", keys.as_ref());
    }
    daemon.stop();
}

#[test]
fn envelope_metadata_names_and_numbers_are_as_the_source_says() {
    let flat = "envelope = \"flat\"\n";
    let bare: &[&[u8]] = &[
        br#"{"data":{"id":1,"unitPrice":1.50},"old_data":null}"#,
        br#"{"data":null,"old_data":{"id":1}}"#,
        br#"{"data":null,"old_data":null}"#,
    ];
    let rows = |first: &'static str| [first, r#"{"id":1}"#, "{}"].map(str::as_bytes);
    check(
        "create table things (id int primary key, \"unitPrice\" numeric)",
        "insert into things values (1, 1.50); delete from things; truncate things",
        &[
            ("include_metadata = false".to_owned(), bare),
            (flat.to_owned(), &rows(r#"{"id":1,"unitPrice":1.50}"#)),
            (format!("{flat}snake_case_columns = true"), &rows(r#"{"id":1,"unit_price":1.50}"#)),
            (format!("{flat}numeric_as = \"string\""), &rows(r#"{"id":1,"unitPrice":"1.50"}"#)),
        ],
    );
}

#[test]
fn one_column_is_the_payload_in_each_format() {
    let keys = |column, format| format!("payload_column = {column:?}\npayload_format = {format:?}");
    check(
        "create table things (id int primary key, note text, bytes bytea, doc json, tree jsonb)",
        r#"insert into things values (7, 'a "ü"', '\x00ff', '{"b":1,"a":2}', '{"b":1,"a":2}')"#,
        &[
            (keys("note", "text"), &["a \"ü\"".as_bytes()]),
            (keys("bytes", "raw"), &[b"\x00\xff"]),
            (keys("id", "raw"), &[b"7"]),
            (keys("doc", "json_direct"), &[br#"{"b":1,"a":2}"#]),
            (keys("tree", "jsonb"), &[br#"{"a": 2, "b": 1}"#]),
        ],
    );
}
