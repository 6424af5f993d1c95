//! What a transform hides stays hidden, in every payload and in both rows of a change.

use super::nested::refusal;
use super::*;
use crate::fanout::writer::PayloadDefect;

const MASK: &str = "update_fields.fields = [{ key = 'card', value.static = 0 }]";

#[test]
fn a_transform_that_hides_refuses_an_unreadable_payload_by_default() {
    for lines in ["delete_fields.fields = ['card']", "filter_fields.keep_fields = ['n']", MASK] {
        for payload in [r#"[{"card":1}]"#, "card=1&n=1", r#"08:00 {"card":1}"#] {
            assert!(refusal(&Rig::new(lines), payload.as_bytes()).is_some(), "{lines}: {payload}");
        }
    }
    let add = Rig::new("add_fields.fields = [{ key = 'card', value.static = 0 }]");
    assert_eq!(refusal(&add, b"text"), None);
}

#[test]
fn an_invalid_value_that_a_letter_may_not_store_becomes_one_only_with_the_risk() {
    let letters = "[sources.x.routing.admission]\non_admission_failure = 'dead_letter'\n\
                   dead_letter = { stream = 's', topic = 'dead' }";
    let add = "add_fields.fields = [{ key = 'n', value.static = 0 }]";
    for (edit, risks, is_letter) in [(add, "", true), (MASK, "", false), (MASK, BARE_LETTERS, true)]
    {
        let mut rig = Rig::accepting(risks, &format!("{edit}\n{letters}"));
        let mut batch = BatchWriter::new(&mut rig.producer, usize::MAX, false);
        let invalid = PayloadDefect::Invalid(b"card=1".to_vec());
        let is_written = batch.dead_letter_defective(&rig.route, Bytes(2, b""), invalid);
        assert_eq!(is_written, is_letter, "{edit} {risks}");
        assert!(batch.dead_letter_defective(&rig.route, Bytes(4, b""), PayloadDefect::Missing));
    }
}

#[test]
fn a_masked_field_cannot_hide_behind_a_failed_unwrap_or_in_a_string() {
    let unwrap = Rig::new(&format!("unwrap_envelope.field = 'd'\n{MASK}"));
    assert!(refusal(&unwrap, br#"[{"d":{"card":1}}]"#).is_some());
    let nested = Rig::new("update_fields.paths = [{ key = 'c.card', value.static = 0 }]");
    assert_eq!(refusal(&nested, br#"{"c":"{\"card\":1}"}"#), Some(ScanError::Encoded));
}

#[test]
fn a_name_with_a_dot_also_hides_the_nested_field() {
    let payload = r#"{"c.card":1,"c":{"card":1}}"#;
    assert_eq!(Rig::new("delete_fields.fields = ['c.card']").edit(payload), r#"{"c":{}}"#);
    let mut mask = Rig::new(&MASK.replace("card", "c.card"));
    assert_eq!(mask.edit(payload), r#"{"c.card":0,"c":{"card":0}}"#);
}

/// The payload that a capture with these transforms makes of `record`.
fn captured(transforms: &str, record: &str) -> String {
    let text = format!(
        "[daemon]\nstate_dir = 's'\n[clusters.w]\naddress = 'w:1'\ntoken = 't'\n[sources.x]\n\
         kind = 'postgres_cdc'\nto = 'w'\nconnection = 'host=h user=u'\ntables = '*'\n\
         stream = 's'\ntopic = 't'\n[sources.x.transforms]\n{transforms}"
    );
    let mut config = Config::parse(&text, "t.toml", &SystemSecrets).unwrap();
    let mut producer = Producer::new(config.routed.remove(0).delivery);
    let route = producer.bind("public", "t", &[("id", true)]).unwrap();
    let message = Bytes(2, record.as_bytes());
    let Ok(it) =
        TransformedMessage::new(&route, message, &mut TransformBuffers::default(), |_, _| {});
    String::from_utf8(it.payload().unwrap().to_vec()).unwrap()
}

#[test]
fn a_column_that_is_hidden_in_the_new_row_is_hidden_in_the_old_row() {
    let record = |new: &str, old: &str| format!(r#"{{"data":{new},"old_data":{old}}}"#);
    let (row, key) = (r#"{"id":1,"card":7}"#, r#"{"id":1}"#);
    let mask = "update_fields.paths = [{ key = 'data.card', value.static = 0 }]";
    let masked = r#"{"id":1,"card":0}"#;
    for (transform, expected) in [
        ("delete_fields.paths = ['data.card']", key),
        ("filter_fields.keep_paths = ['data.id', 'old_data']", key),
        (mask, masked),
    ] {
        assert_eq!(captured(transform, &record(row, row)), record(expected, expected));
        assert_eq!(captured(transform, &record("null", key)).matches("card").count(), 0);
    }
    let unwrap = "unwrap_envelope.path = 'data.doc'\ndelete_fields.fields = ['card']";
    let delete = record("null", r#"{"doc":{"card":7}}"#);
    assert_eq!(captured(unwrap, &delete), record("null", r#"{"doc":{}}"#));
}

#[test]
fn json_in_a_string_that_may_pass_does_not_keep_the_other_fields() {
    let lines = "delete_fields = { fields = ['password', 'request.id'], on_unreadable = 'pass' }";
    let payload = r#"{"password":"x","request":"{\"a\":1}"}"#;
    assert_eq!(Rig::new(lines).edit(payload), r#"{"request":"{\"a\":1}"}"#);
}
