//! Tests the checks of the columns that routing reads and that transforms hide.

use super::*;
use crate::config::rules::tests::source;

const ORDERS: &str = "kind = 'postgres_cdc'\nconnection = 'postgresql://u@h/d'\n\
                      tables = ['orders']";
const INSERTS: &str = "capture_operations = ['INSERT']";
const BY_NOTE: &str = "on_row_moved = 'update_only'\ntopic_column = 'note'";

/// The settings of a capture with these `keys` and this `routing`.
fn settings(keys: &str, routing: &str) -> SetupSettings {
    let plan = source(&format!("{ORDERS}\n{keys}"), routing);
    let capture = SetupSettings::of(plan.capture().expect("a capture"));
    SetupSettings { moves: Some(RowMoves::of(&plan)), ..capture }
}

/// What prevents a first start on a table with the key `id`, the text `note` and the number `n`.
fn obstacle(options: SetupSettings) -> Option<Finding> {
    let mut fake = Fake::healthy();
    fake.columns.push(column_record("n", 23));
    match fake.run(options) {
        Step::Refused(finding) => {
            assert_eq!(fake.changes(), [""; 0]);
            Some(*finding)
        }
        Step::Ready(_) => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_later_table_waits_for_a_column_that_no_table_has_had() {
    use crate::config::TableName;
    use crate::config::rules::tests::CAPTURE;
    use crate::ingest::postgres_cdc::setup::UnseenColumns;

    let rule = "[[rules]]\nwhen = { table = 'events', 'column.kind' = 'private' }\ndrop = true";
    let mut unseen = UnseenColumns::new(RowMoves::of(&source(CAPTURE, rule)));
    let [events, orders] =
        ["events", "orders"].map(|name| TableName { schema: "public".into(), name: name.into() });
    unseen.see(["id", "knid"].into_iter());
    assert_eq!(unseen.needed_by(&events, false).map(|it| it.code), Some("routing_column"));
    assert!(unseen.needed_by(&orders, false).is_none());
    unseen.see(["kind"].into_iter());
    assert!(unseen.needed_by(&events, false).is_none());
}

#[test]
fn a_change_that_can_lack_a_routing_column_is_a_risk() {
    let no_deletes = "capture_operations = ['INSERT', 'UPDATE']";
    let by_number = "on_row_moved = 'update_only'\npartition_key_column = 'n'";
    let by_field = "[[rules]]\nwhen.'field.data.note' = 'a'\ndrop = true";
    let inserts_by_note = "[[rules]]\nwhen = { op = 'INSERT', 'column.note' = 'a' }\ntopic = 'a'";
    let fixed = format!("{BY_NOTE}\nby_table.orders = {{ stream = 's', topic = 't' }}");
    for (keys, routing, skipped) in [
        ("", BY_NOTE, Some("UPDATE and DELETE")),
        ("", by_number, Some("DELETE")),
        (no_deletes, BY_NOTE, Some("UPDATE")),
        (no_deletes, by_field, Some("UPDATE")),
        (no_deletes, by_number, None),
        (INSERTS, BY_NOTE, None),
        ("accept_risks = ['routing_identity']", BY_NOTE, None),
        ("", "partition_key_column = 'id'", None),
        ("", inserts_by_note, None),
        ("", fixed.as_str(), None),
    ] {
        let finding = obstacle(settings(keys, routing));
        assert_eq!(finding.is_some(), skipped.is_some(), "{keys} {routing}: {finding:?}");
        let Some((finding, skipped)) = finding.zip(skipped) else { continue };
        assert!(finding.code == "routing_identity" && finding.is_risk(), "{finding}");
        let remedies = finding.fix.for_check().lines();
        assert!(remedies[0].contains("REPLICA IDENTITY FULL"), "{finding}");
        assert!(remedies[1].ends_with(&format!("skips every {skipped}")), "{finding}");
        assert!(remedies[2].contains("accept_risks"), "{finding}");
    }
}

#[test]
fn a_full_identity_has_every_routing_column() {
    let mut fake = Fake::healthy().with_table("identity", "f");
    fake.columns.iter_mut().for_each(|column| set(column, "is_full", "t"));
    let notes = ready(fake.run(settings("", BY_NOTE))).notes;
    assert!(notes.iter().all(|it| !it.code.starts_with("routing_")), "{notes:?}");
}

#[test]
fn a_column_that_no_table_has_keeps_the_capture_waiting() {
    let hide = |name| format!("{INSERTS}\ntransforms.delete_fields.paths = ['data.{name}']");
    let (misspelled, spelled) = (hide("Note"), hide("note"));
    let of_later_table = "[[rules]]\nwhen = { table = 'later', 'column.kind' = 'a' }\ndrop = true";
    for (keys, routing, code) in [
        (INSERTS, "topic_column = 'kind'", Some("routing_column")),
        (INSERTS, "partition_key_column = 'kind'", Some("routing_column")),
        (INSERTS, "[[rules]]\nwhen.'column.kind' = 'a'\ndrop = true", Some("routing_column")),
        (INSERTS, "[[rules]]\nwhen.'field.data.kind' = 'a'\ndrop = true", Some("routing_column")),
        (misspelled.as_str(), BY_NOTE, Some("hidden_column")),
        (spelled.as_str(), BY_NOTE, None),
        (INSERTS, of_later_table, None),
    ] {
        let finding = obstacle(settings(keys, routing)).map(|it| (it.code, it.level));
        assert_eq!(finding, code.map(|code| (code, Level::Wait)), "{keys} {routing}");
    }
}

#[test]
fn a_dropped_routing_column_is_left_to_the_stream() {
    let mut options = settings(INSERTS, "topic_column = 'kind'");
    options.former_routing_columns.push("kind".into());
    assert_eq!(obstacle(options), None);
}

#[test]
fn a_generated_routing_column_is_refused() {
    let mut fake = Fake::healthy();
    set(&mut fake.columns[1], "generated", "t");
    let finding = refused(fake.run(settings(INSERTS, BY_NOTE)));
    assert_eq!((finding.code, finding.level), ("routing_column", Level::Refusal));
}
