//! Versions, names and keys of relations.

use super::*;
use crate::config::TableSelection;
use crate::ingest::postgres_cdc::wire;
use crate::pg_wire::pgoutput::{self, Message};

fn column(name: &str) -> ColumnDraft<'_> {
    ColumnDraft { name, type_oid: 25, key: false }
}

fn define(relations: &mut Relations, oid: u32, name: &str, columns: &[ColumnDraft<'_>]) -> u32 {
    relations.define(oid, "public", name, b'd', columns.iter().copied()).unwrap();
    relations.get(oid).unwrap().version
}

#[test]
fn keys_of_any_length_are_appended_whole() {
    let mut relations = Relations::new(TableSelection::all(), false);
    for length in 1..64 {
        let name = "n".repeat(length);
        let draft = ColumnDraft { name: &name, type_oid: 25, key: false };
        relations.define(7, "public", "t", b'd', std::iter::once(draft)).unwrap();
        let mut out = b"{".to_vec();
        relations.get(7).unwrap().columns[0].put_key(&mut out);
        assert_eq!(out, format!("{{,\"{name}\":").as_bytes());
        out.truncate(1);
        let is_put =
            relations.get(7).unwrap().columns[0].put_short(&mut out, b"sixteen letters.", 16);
        assert_eq!(is_put, length <= 26);
        let expected =
            if is_put { format!(",\"{name}\":\"sixteen letters.\"") } else { String::new() };
        assert_eq!(out[1..], *expected.as_bytes());
    }
}

#[test]
fn the_same_description_keeps_its_version_and_any_change_gets_a_new_one() {
    let mut relations = Relations::new(TableSelection::all(), false);
    let (a, b) = (column("a"), column("b"));
    let first = define(&mut relations, 7, "t", &[a, b]);
    assert_eq!(define(&mut relations, 7, "t", &[a, b]), first);
    let mut seen = vec![first];
    for columns in [
        vec![a],
        vec![a, b, column("c")],
        vec![b, a],
        vec![a, ColumnDraft { key: true, ..b }],
        vec![a, ColumnDraft { type_oid: 23, ..b }],
    ] {
        seen.push(define(&mut relations, 7, "t", &columns));
    }
    seen.push(define(&mut relations, 7, "renamed", &[a, b]));
    seen.push(define(&mut relations, 8, "t", &[a, b]));
    relations.restart(&[]);
    assert!(relations.get(7).is_none());
    seen.push(define(&mut relations, 7, "t", &[a, b]));
    let distinct: std::collections::BTreeSet<u32> = seen.iter().copied().collect();
    assert_eq!(distinct.len(), seen.len(), "{seen:?}");
}

#[test]
fn names_are_shown_as_json_whatever_is_in_them() {
    let mut relations = Relations::new(TableSelection::all(), false);
    define(&mut relations, 7, "We \"ird.Tbl", &[column("na\"me"), column("ünï")]);
    let relation = relations.get(7).unwrap();
    assert_eq!(relation.table, "public.We \"ird.Tbl");
    assert_eq!(relation.table_json, b"\"public.We \\\"ird.Tbl\"");
    assert_eq!(relation.columns[0].json_key, b",\"na\\\"me\":");
    assert_eq!(relation.columns[1].json_key, ",\"ünï\":".as_bytes());
}

#[test]
fn snake_case_is_that_of_iggys_source_and_never_joins_two_columns() {
    for (name, snake) in [
        ("userId", "user_id"),
        ("UserID", "user_id"),
        ("HTTPServer", "httpserver"),
        ("already_snake", "already_snake"),
        ("ÜberUns", "über_uns"),
        ("a1B", "a1_b"),
        ("", ""),
    ] {
        assert_eq!(snake_case(name), snake);
    }
    let mut relations = Relations::new(TableSelection::all(), true);
    define(&mut relations, 7, "t", &[column("user_id"), column("userId"), column("UserId")]);
    let keys: Vec<_> = relations.get(7).unwrap().columns.iter().map(|c| &c.json_key).collect();
    assert_eq!(keys, [&b",\"user_id\":"[..], b",\"userId\":", b",\"UserId\":"]);
}

#[test]
fn a_table_that_lost_its_key_says_so() {
    let mut relations = Relations::new(TableSelection::all(), false);
    let key = ColumnDraft { key: true, ..column("id") };
    for (identity, draft, expected) in [
        (b'd', key, true),
        (b'd', column("id"), false),
        (b'i', column("id"), false),
        (b'f', key, true),
        (b'n', key, false),
        (0, column("id"), true),
    ] {
        relations.define(7, "public", "t", identity, std::iter::once(draft)).unwrap();
        let relation = relations.get(7).unwrap();
        assert_eq!(relation.can_identify(), expected, "{identity}");
    }
}

#[test]
fn only_configured_tables_are_captured() {
    let table = TableName { schema: "public".into(), name: "t".into() };
    let mut relations = Relations::new(TableSelection::of(vec![table]), false);
    define(&mut relations, 7, "t", &[]);
    define(&mut relations, 8, "T", &[]);
    assert!(relations.get(7).unwrap().captured && !relations.get(8).unwrap().captured);
}

#[test]
fn endless_new_tables_end_the_connection_and_not_the_memory() {
    let mut relations = Relations::new(TableSelection::all(), false);
    for oid in 0..MAX_RELATIONS as u32 {
        define(&mut relations, oid, "t", &[]);
    }
    let more = relations.define(u32::MAX, "public", "t", b'd', std::iter::empty());
    assert!(matches!(more, Err(RelationError::TooManyRelations { .. })));
    define(&mut relations, 5, "known ones still change", &[]);
}

#[test]
fn a_full_identity_is_narrowed_to_the_primary_key_that_is_known() {
    let column = |name: &str, key| FactColumn {
        name: name.to_owned(),
        type_name: "integer".to_owned(),
        key,
    };
    let fact = |name: &str, columns| TableFact {
        schema: "public".to_owned(),
        name: name.to_owned(),
        oid: 7,
        as_of: Lsn(1),
        full: true,
        columns,
    };
    let facts = [fact("t", vec![column("a", true), column("b", true), column("c", false)])];
    let keys = |facts: &[TableFact], identity, names: &[&'static str]| {
        let columns: Vec<_> = names.iter().map(|name| (*name, 23, *name != "c")).collect();
        let bytes = wire::relation(None, 7, "public", "t", identity, &columns);
        let Ok(Message::Relation { relation, .. }) = pgoutput::decode(&bytes, false) else {
            panic!("no relation")
        };
        let mut relations = Relations::new(TableSelection::all(), false);
        relations.restart(facts);
        relations.learn(&relation, false).unwrap();
        let found = relations.get(7).unwrap().columns.iter().filter(|column| column.key);
        found.map(|column| column.name.clone()).collect::<Vec<String>>()
    };
    assert_eq!(keys(&facts, b'f', &["a", "b", "c", "d"]), ["a", "b"]);
    assert_eq!(keys(&facts, b'd', &["a", "d"]), ["a", "d"], "the server says it");
    assert_eq!(keys(&facts, b'f', &["a", "d"]), ["a", "d"], "a list without all of the key");
    assert_eq!(keys(&[], b'f', &["a", "d"]), ["a", "d"], "not known");
}
