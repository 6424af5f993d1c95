//! Which columns are sent as tables change, and the headers and ids that columns give.

use super::*;
use crate::config::column_rules::tests::parse;
use crate::config::{TableName, TableSelection};
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::pg_io::PgEvent;
use crate::ingest::postgres::columns::labels::message_id_from_value;
use crate::ingest::postgres::columns::redact;
use crate::ingest::postgres::relation::{ColumnDraft, Relations};
use crate::ingest::postgres::row::{Op, TxHead};
use crate::ingest::postgres_cdc::StreamError;
use crate::pg_wire::pgoutput::{Column, OldKind};
use crate::pg_wire::{ServerError, oid, test_decoding};
use crate::statefile::guarded::GuardedColumn;

const EXCLUDED: &str = "exclude_columns.users = ['ssn']";
/// Commits before and after set-up.
const BEFORE: u64 = 100;
const AFTER: u64 = 101;

struct Capture {
    selector: ColumnSelector,
    relations: Relations,
}

impl Capture {
    /// After a set-up that found table 7, `users (id, ssn, name)`.
    fn new(keys: &str) -> Capture {
        let selector = ColumnSelector::new(parse(keys).unwrap(), true, Vec::new());
        let mut capture =
            Capture { selector, relations: Relations::new(TableSelection::all(), true) };
        capture.set_up("users", "id ssn name").unwrap();
        capture
    }

    /// Numbers the columns by their places, where `-` stands for a dropped one.
    fn set_up(&mut self, table: &str, columns: &str) -> Result<(), String> {
        let name = TableName::parse(table).unwrap();
        let filter = self.selector.column_rules.filter(std::slice::from_ref(&name));
        let present = (1u16..).zip(columns.split(' ')).filter(|(_, name)| *name != "-");
        let (numbers, columns) =
            present.map(|(number, name)| (number, (name.to_owned(), name != "generated"))).unzip();
        let (ancestors, partitions, shape) = Default::default();
        let table =
            TableColumns { oid: 7, name, ancestors, partitions, shape, filter, columns, numbers };
        if let Some(finding) =
            self.selector.exclusion_guard.history.validate(&self.selector.column_rules, &table)
        {
            return Err(finding.found);
        }
        self.selector.record_table_definitions(vec![table], Lsn(BEFORE), Lsn(1));
        Ok(())
    }

    /// Before the set-up of a start with these keys.
    fn restart(self, keys: &str) -> Capture {
        let selector =
            ColumnSelector::new(parse(keys).unwrap(), true, self.selector.column_history_to_save());
        Capture { selector, ..self }
    }

    fn define(&mut self, oid: u32, table: &str, columns: &str) -> Relation {
        let drafts = columns.split(' ').map(|name| ColumnDraft { name, type_oid: 25, key: true });
        self.relations.define(oid, "public", table, b'f', drafts).unwrap();
        self.relations.get(oid).unwrap().clone()
    }

    /// What is sent of an UPDATE whose values are the names of its columns.
    fn sent(&mut self, (oid, table): (u32, &str), columns: &str, lsn: u64) -> String {
        let relation = self.define(oid, table, columns);
        let mut values = TupleBuilder::new();
        columns.split(' ').for_each(|name| values.text(name.as_bytes()).unwrap());
        let old = Some((OldKind::Full, values.tuple()));
        let update = Row { old, ..row(&relation, Op::Update, &values, lsn) };
        let row = match self.selector.without_excluded_columns(&update) {
            Ok((row, _)) => row,
            Err(SourceError::Retry(..)) => return "set-up".to_owned(),
            Err(_) => return "stop".to_owned(),
        };
        let names: Vec<&str> = row.relation.columns.iter().map(|it| &*it.name).collect();
        for tuple in [row.new.unwrap(), row.old.unwrap().1] {
            assert!(tuple.iter().eq(names.iter().map(|name| Column::Text(name.as_bytes()))));
        }
        let sent = names.join(" ");
        if self.selector.finish_row().is_empty() { sent } else { format!("{sent}, warning") }
    }
}

fn row<'a>(relation: &'a Relation, op: Op, new: &'a TupleBuilder, lsn: u64) -> Row<'a, 'a> {
    let tx = TxHead { xid: 1, final_lsn: Lsn(lsn), commit_time_us: 0 };
    Row { relation, op, new: Some(new.tuple()), old: None, tx, ordinal: 0 }
}

#[test]
fn a_live_change_with_other_columns_repeats_set_up_once() {
    let mut capture = Capture::new(EXCLUDED);
    assert_eq!(capture.sent((7, "users"), "id ssn name", AFTER), "id name");
    for columns in ["id ssn name added", "id name ssn", "id name", "id ssn name added"] {
        assert_eq!(capture.sent((7, "users"), columns, AFTER), "set-up", "{columns}");
    }
    assert_ne!(capture.sent((7, "users"), "id ssn name added", AFTER), "set-up");
    let mut unlisted = Capture::new("header_columns = ['name']");
    assert_eq!(unlisted.sent((7, "users"), "id ssn other", AFTER), "id ssn other, warning");
}

#[test]
fn the_columns_of_an_old_change_are_recognized_by_their_places() {
    let included = "include_columns.users = ['id', 'name']";
    let renamed = "include_columns.users = ['id', 'title']";
    for (keys, catalog, columns, expected) in [
        (EXCLUDED, "id ssn name", "id name", "id name"),
        (EXCLUDED, "id ssn name", "id tax name", "id name, warning"),
        (EXCLUDED, "id ssn name", "key ssn title", "key title"),
        (EXCLUDED, "id ssn name", "id ssn name dropped", "id name, warning"),
        (EXCLUDED, "id ssn name", "id name ssn", "stop"),
        (EXCLUDED, "id ssn title", "id ssn name", "id name"),
        (EXCLUDED, "- ssn name added", "id ssn name", "id name"),
        (EXCLUDED, "- ssn name added", "ssn name added", "name added"),
        (EXCLUDED, "- ssn name added", "id tax name", "id name, warning"),
        (EXCLUDED, "id ssn - added", "id ssn name", "id name"),
        ("exclude_columns.users = ['ssn', 'pin']", "id ssn name code", "id ssn name pin", "stop"),
        ("exclude_columns.users = []", "id - name", "id ssn name", "id name, warning"),
        (included, "id ssn name", "id name ssn", "id, warning"),
        (included, "id tax name", "id ssn name", "id name"),
        (renamed, "id ssn title", "id ssn name", "id name"),
    ] {
        let first = if keys.starts_with("include") { included } else { EXCLUDED };
        let mut capture = Capture::new(first);
        // What the first set-up saw must outlast a second one.
        for _ in 0..2 {
            capture = capture.restart(keys);
            capture.set_up("users", catalog).unwrap();
        }
        let sent = capture.sent((7, "users"), columns, BEFORE);
        assert_eq!(sent, expected, "{keys}: ({columns}) in ({catalog})");
    }
}

#[test]
fn former_columns_are_saved_in_a_frozen_form_until_their_changes_are_acked() {
    let mut capture = Capture::new(EXCLUDED);
    capture.set_up("users", "id ssn title - added").unwrap();
    let mut saved = capture.selector.column_history_to_save();
    let columns = saved[0].columns.iter().map(|it| (&*it.name, it.number, it.is_sent));
    let former: Vec<_> = columns.skip(4).collect();
    assert_eq!(former, [("name", 0x8003, true), ("", 0x8004, false)]);
    assert_eq!(saved[0].missing_at, BEFORE);
    saved[0].missing_at = 1;
    capture.selector = ColumnSelector::new(parse(EXCLUDED).unwrap(), true, saved);
    capture.set_up("users", "id ssn title - added").unwrap();
    let saved = capture.selector.column_history_to_save();
    assert_eq!((saved[0].columns.len(), saved[0].missing_at), (4, 0));
}

#[test]
fn a_table_keeps_its_lists_under_another_name_and_an_unknown_one_is_looked_up_once() {
    let mut capture = Capture::new(EXCLUDED);
    assert_eq!(capture.sent((7, "people"), "id ssn name", AFTER), "id name");
    assert_eq!(capture.sent((8, "users_1"), "id ssn name", AFTER), "set-up");
    assert_eq!(capture.sent((8, "users_1"), "id ssn name", AFTER), "id name, warning");
    assert_eq!(capture.sent((9, "other"), "id note", BEFORE), "id note");
}

#[test]
fn a_start_refuses_an_excluded_column_under_other_names() {
    let pattern = "exclude_columns.'public.*' = ['ssn']";
    let included = "include_columns.users = ['id', 'name']";
    for (before, keys, table, columns, is_accepted) in [
        (pattern, pattern, "people", "id ssn name added", true),
        (pattern, pattern, "users", "id - name tax", true),
        (pattern, pattern, "users", "id tax name", false),
        (pattern, pattern, "users", "id tax name ssn", false),
        (pattern, pattern, "users", "id name ssn", false),
        (pattern, pattern, "archive.users", "id ssn name", false),
        (pattern, "exclude_columns.'public.*' = ['ssn', 'name']", "users", "id tax name", false),
        (pattern, "exclude_columns.'public.*' = ['ssn', 'tax']", "users", "id tax name", true),
        (pattern, "exclude_columns.'public.*' = []", "users", "id ssn name", true),
        (included, included, "users", "id tax name", true),
        (included, included, "users", "id name -", false),
    ] {
        let result = Capture::new(before).restart(keys).set_up(table, columns);
        assert_eq!(result.is_ok(), is_accepted, "{keys}: {table} ({columns}): {result:?}");
    }
    assert!(
        Capture::new(pattern)
            .restart("id_column = 'id'")
            .selector
            .column_history_to_save()
            .is_empty()
    );
}

#[test]
fn a_start_knows_an_excluded_column_that_an_earlier_build_saved_without_a_number() {
    let keys = "exclude_columns.'public.*' = ['card']";
    for (added, is_accepted) in [
        ("note card later", true),
        ("- card later", true),
        ("note -", true),
        ("note pan", false),
        ("- pan", false),
        ("note pan card", false),
    ] {
        let mut capture = Capture::new(keys);
        let mut saved = capture.selector.column_history_to_save();
        let column =
            |(name, is_sent): (&str, _)| GuardedColumn { name: name.into(), number: 0, is_sent };
        saved[0].columns.extend([("note", true), ("card", false)].map(column));
        capture.selector = ColumnSelector::new(parse(keys).unwrap(), true, saved);
        let result = capture.set_up("users", &format!("id ssn name {added}"));
        assert_eq!(result.is_ok(), is_accepted, "{added}: {result:?}");
    }
}

#[test]
fn a_dropped_table_sends_only_what_it_has_sent_until_its_changes_are_acked() {
    let mut capture = Capture::new(EXCLUDED);
    for _ in 0..2 {
        capture = capture.restart(EXCLUDED);
        capture.selector.record_table_definitions(Vec::new(), Lsn(BEFORE), Lsn(1));
        assert_eq!(capture.sent((7, "users"), "id tax name", BEFORE), "id name, warning");
    }
    assert!(capture.selector.record_table_definitions(Vec::new(), Lsn(AFTER), Lsn(BEFORE)));
    assert!(capture.selector.column_history_to_save().is_empty());
}

#[test]
fn ids_are_frozen() {
    for (type_oid, text, id) in [
        (
            oid::UUID,
            "00112233-4455-6677-8899-aabbccddeeff",
            0x0011_2233_4455_6677_8899_aabb_ccdd_eeff,
        ),
        (
            oid::UUID,
            "00000000-0000-0000-0000-000000000000",
            0x3333_8c29_8dfb_e459_1190_66ba_eeeb_08e8,
        ),
        (oid::INT2, "42", 42),
        (oid::INT4, "-1", u128::MAX),
        (oid::INT8, "9223372036854775807", (1 << 63) - 1),
        (oid::INT8, "0", 0xce8f_1588_1282_a400_1982_e3a7_bb24_1055),
        (oid::TEXT, "", 0x99aa_06d3_0147_98d8_6001_c324_468d_497f),
        (oid::TEXT, "42", 0xb080_ccd4_4c71_63e9_1217_cb28_c0ef_2191),
        (oid::VARCHAR, "order-42", 0xd303_ab4e_cd50_1a89_fbc3_5a92_d7ec_0b0a),
    ] {
        assert_eq!(message_id_from_value(type_oid, text.as_bytes()), id, "{text}");
    }
}

#[test]
fn a_value_is_a_whole_header_or_is_reported_as_omitted() {
    let keys = "header_columns = ['a', 'absent']\nid_column = 'a'";
    let relation = Capture::new(keys).define(7, "users", "a");
    let labels = HeaderAndIdColumns::new(&parse(keys).unwrap(), &relation);
    let longest = [b'x'; 255];
    let too_long = [b'x'; 256];
    for (value, kind, omitted) in [
        (Column::Text(&longest), 2, ""),
        (Column::Text(b"\xff"), 1, ""),
        (Column::Null, 0, ""),
        (Column::Text(b""), 0, "empty"),
        (Column::Text(&too_long), 0, "too_long"),
        (Column::Text(&too_long), 0, "too_long"),
        (Column::Unchanged, 0, "unknown"),
    ] {
        let mut values = TupleBuilder::new();
        let mut seen = Vec::new();
        let mut expected = Vec::new();
        values.column(value).unwrap();
        labels.write_headers(&mut seen, &row(&relation, Op::Update, &values, AFTER));
        match value {
            Column::Text(text) if kind > 0 => encode_typed(&mut expected, "a", kind, text),
            _ => encode_header(&mut expected, "tidegate_omitted_a", omitted),
        };
        assert_eq!(seen, expected, "{value:?}");
        assert_eq!(labels.id_from_column(&row(&relation, Op::Update, &values, AFTER)), None);
        let id = labels.id_from_column(&row(&relation, Op::Insert, &values, AFTER));
        let old = Some((OldKind::Key, values.tuple()));
        assert_eq!(
            labels.id_from_column(&Row { old, ..row(&relation, Op::Insert, &values, AFTER) }),
            None
        );
        assert_eq!(id.is_some(), matches!(value, Column::Text(_)));
    }
    assert_eq!(labels.take_warnings().len(), 2, "one for the id and one for the header");
}

#[test]
fn errors_about_data_lose_their_text() {
    let shown = |keys: &str, code: &str| {
        let body = format!("SERROR\0C{code}\0Mmessage secret\0Ddetail secret\0Wsecret\0\0");
        let answer = PgEvent::Answer(Err(ServerError::parse(body.as_bytes()).unwrap()));
        match redact::redact_event(&parse(keys).unwrap(), answer) {
            PgEvent::Answer(Err(error)) => format!("{error:?}").contains("secret"),
            _ => panic!("another event"),
        }
    };
    assert!(["22P02", "23514", "P0001", "U1234"].iter().all(|code| !shown(EXCLUDED, code)));
    assert!(shown(EXCLUDED, "42501") && shown("", "23514"));
    assert!(!shown(EXCLUDED, "42501\0Rexec_stmt_raise"));
    let error = test_decoding::parse(b"no line has a secret").unwrap_err();
    let error = StreamError::Line { start: Lsn(1), error };
    assert!(error.to_string().contains("secret"));
    assert!(!error.redacted().to_string().contains("secret"));
}
