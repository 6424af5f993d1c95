//! Paths in the field transforms, and payloads that they cannot read.

use super::super::scan::MAX_NESTED_ARRAYS;
use super::*;

const DELETE: &str = "delete_fields.paths = [\"c.email\", [\"a.b\", \"x\"]]";

/// Why the transforms refuse a payload, if they do.
pub(super) fn refusal(rig: &Rig, payload: &[u8]) -> Option<ScanError> {
    let message = Bytes(2, payload);
    let Ok(it) =
        TransformedMessage::new(&rig.route, message, &mut TransformBuffers::default(), |_, _| {});
    let cause = it.decisions.unreadable_and_refused?.cause;
    assert_eq!(it.payload(), Some(&b"null"[..]));
    Some(cause)
}

#[test]
fn a_path_reaches_every_occurrence_and_keeps_the_other_bytes() {
    let mut rig = Rig::new(DELETE);
    for (payload, expected) in [
        (r#"{"c":{"email":1,"id": 1.0},"email":2}"#, r#"{"c":{"id": 1.0},"email":2}"#),
        (r#"{"c":[{"email":1},7,[{"email":2}],{ "n":1 }]}"#, r#"{"c":[{},7,[{}],{ "n":1 }]}"#),
        (r#"{"c":{"email":1},"\u0063":{"\u0065mail":2,"email":3}}"#, r#"{"c":{},"\u0063":{}}"#),
        ("\u{feff} [{\"c\":{\"email\":1}}]\n", r#"[{"c":{}}]"#),
        (r#"{"a.b":{"x":1},"a":{"b":{"x":1}}}"#, r#"{"a.b":{},"a":{"b":{"x":1}}}"#),
        (r#"{ "c": [ ], "c": null }"#, r#"{ "c": [ ], "c": null }"#),
        ("null", "null"),
    ] {
        assert_eq!(rig.edit(payload), expected);
    }
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    let payload = format!(r#"{{"c":{{"d":{deep},"email":1}}}}"#);
    assert_eq!(rig.edit(&payload), format!(r#"{{"c":{{"d":{deep}}}}}"#));
}

#[test]
fn every_field_transform_takes_paths() {
    let payload = r#"{"a":[{"k":1,"s":2},{"s":3},4],"b":"text"}"#;
    for (lines, expected) in [
        (
            "add_fields.paths = [{ key = \"m.n.k\", value.static = 0 }, \
             { key = \"b.k\", value.static = 0 }]",
            r#"{"a":[{"k":1,"s":2},{"s":3},4],"b":"text","m":{"n":{"k":0}}}"#,
        ),
        (
            "update_fields.paths = [{ key = \"a.k\", value.static = 0, condition = \"key_exists\" }\
             , { key = \"m.k\", value.static = 0, condition = \"key_exists\" }]",
            r#"{"a":[{"k":0,"s":2},{"s":3},4],"b":"text"}"#,
        ),
        ("filter_fields.keep_paths = [\"a.k\", \"b.k\"]", r#"{"a":[{"k":1},{}]}"#),
        (
            "filter_fields = { keep_paths = [\"a.k\"], keep_fields = [\"a\"] }",
            r#"{"a":[{"k":1,"s":2},{"s":3},4]}"#,
        ),
        ("unwrap_envelope.path = \"b\"", r#""text""#),
    ] {
        assert_eq!(Rig::new(lines).edit(payload), expected, "{lines}");
    }
}

#[test]
fn a_payload_in_which_the_field_could_hide_is_refused() {
    let fields = Rig::new("delete_fields = { fields = [\"email\"], on_unreadable = \"refuse\" }");
    assert_eq!(refusal(&fields, br#"[{"email":1}]"#), Some(ScanError::NoObject("an array")));
    let paths = Rig::new(DELETE);
    for payload in [
        &br#"{"email":1,"n":NaN}"#[..],
        br#"{"email":1} x"#,
        br#"{}{"email":1}"#,
        br#"null{"email":1}"#,
        b"{\"\xe9\":0,\"email\":1}",
        br#""{\"email\":1}""#,
        b"email=1",
        b"{\0}\0",
    ] {
        assert!(refusal(&fields, payload).is_some() && refusal(&paths, payload).is_some());
    }
    assert_eq!(refusal(&paths, b"{\"c\":{\"\xe9\":0,\"email\":1}}"), Some(ScanError::BadKey));
    for (arrays, cause) in
        [(MAX_NESTED_ARRAYS, None), (MAX_NESTED_ARRAYS + 1, Some(ScanError::TooManyArrays))]
    {
        let payload = format!(r#"{{"c":{}{{}}{}}}"#, "[".repeat(arrays), "]".repeat(arrays));
        assert_eq!(refusal(&paths, payload.as_bytes()), cause);
    }
    let value = "v".repeat(100_000);
    let add =
        Rig::new(&format!("add_fields.paths = [{{ key = \"k\", value.static = {value:?} }}]"));
    let many = format!("[{}{{}}]", "{},".repeat(200));
    assert_eq!(refusal(&add, many.as_bytes()), Some(ScanError::TooMuchGrowth));
}

#[test]
fn a_field_cannot_hide_behind_a_failed_split_or_unwrap_or_in_a_string() {
    let delete = "delete_fields.paths = [\"email\", \"c.email\"]";
    let split = Rig::new(&format!("split.path = \"d.list\"\n{delete}"));
    for (payload, cause) in [
        (r#"{"d":{"list":{"email":1}}}"#, Some(ScanError::NoArray)),
        (r#"{"d":[{"list":[{"email":1}]}]}"#, Some(ScanError::NoArray)),
        (r#"[{"d":{"list":[{"email":1}]}}]"#, Some(ScanError::NoArray)),
        (r#"{"d":{"list":"[{\"email\":1}]"}}"#, Some(ScanError::NoArray)),
        (r#"{"c":"{\"email\":1}"}"#, Some(ScanError::Encoded)),
        (r#"{"c":"{name}","d":{"list":null}}"#, None),
    ] {
        assert_eq!(refusal(&split, payload.as_bytes()), cause, "{payload}");
    }
    let unwrap = Rig::new(&format!("unwrap_envelope.field = \"d\"\n{delete}"));
    assert_eq!(refusal(&unwrap, br#"[{"d":{"email":1}}]"#), Some(ScanError::NoObject("an array")));
    let mut alone = Rig::new("split = {}");
    let mut batch = BatchWriter::new(&mut alone.producer, usize::MAX, false);
    let Ok(()) = batch.append(&alone.route, Bytes(2, b"[1,NaN]"));
    assert_eq!(
        alone.producer.transform_buffers.unreadable_counts,
        UnreadableCounts { passed_unchanged: 1, refused_messages: 0 }
    );
}

/// A row whose key has all its columns, with the text that names its place.
struct Row(&'static str);

impl Columns for Row {
    fn text(&self, _: usize) -> Option<&[u8]> {
        Some("hush".as_bytes())
    }
}

impl SourceMessage for Row {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (1, TIME)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend(self.key());
        Ok(())
    }

    fn key(&self) -> Vec<u8> {
        br#"{"id":1,"email":"hush"}"#.to_vec()
    }

    fn describe(&self) -> String {
        self.describe_with_key("hush")
    }

    fn describe_with_key(&self, key: &str) -> String {
        format!("{}, key {key}", self.0)
    }
}

#[test]
fn what_names_a_row_lacks_the_columns_that_are_removed() {
    for transform in [
        "delete_fields.fields = ['email']",
        "filter_fields.keep_fields = ['id']",
        "update_fields.fields = [{ key = 'email', value.static = 0 }]",
    ] {
        let text = format!(
            "[daemon]\nstate_dir = 's'\n[clusters.w]\naddress = 'w:1'\ntoken = 't'\n[sources.x]\n\
             kind = 'postgres_cdc'\nto = 'w'\nconnection = 'host=h user=u'\ntables = '*'\n\
             envelope = 'flat'\ntransforms.{transform}\n[sources.x.routing]\n\
             default_stream = 's'\ndefault_topic = 't'\npartition_key_column = 'email'"
        );
        let mut config = Config::parse(&text, "t.toml", &SystemSecrets).unwrap();
        let mut producer = Producer::new(config.routed.remove(0).delivery);
        let route = producer.bind("public", "t", &[("email", true)]).unwrap();
        let Ok(message) = TransformedMessage::new(
            &route,
            Row("row 1"),
            &mut TransformBuffers::default(),
            |_, _| {},
        );
        assert_eq!(message.key(), br#"{"id":1}"#);
        assert_eq!(message.describe(), r#"row 1, key {"id":1}"#);
        let values = message.describe_routing_values();
        assert!(!values.is_empty() && !values.contains("hush"), "{values}");
    }
    // A poller's own description shows its whole key, so the default must not include it.
    assert_eq!(SourceMessage::describe_with_key(&Bytes(2, b"[]"), "k"), "a row, key k");
}

#[test]
fn a_refused_message_follows_the_admission_policy() {
    let letters = "\"dead_letter\"\ndead_letter = { stream = \"s\", topic = \"dead\" }";
    for (policy, risks, written, held) in [
        ("\"error\"", "", 1, 1),
        ("\"drop\"", "", 0, 0),
        (letters, "", 1, 1),
        (letters, BARE_LETTERS, 1, 0),
    ] {
        let admission = format!("[sources.x.routing.admission]\non_admission_failure = {policy}");
        let mut rig = Rig::accepting(risks, &format!("{DELETE}\n{admission}"));
        let mut batch = BatchWriter::new(&mut rig.producer, usize::MAX, false);
        let Ok(()) = batch.append(&rig.route, Bytes(1, b"text"));
        assert_eq!(rig.producer.open_messages(), written, "{policy}");
        assert_eq!(
            rig.producer.transform_buffers.unreadable_counts,
            UnreadableCounts { passed_unchanged: 0, refused_messages: 1 }
        );
        rig.producer.close(Default::default());
        let troubles = rig.producer.delivery_problems(Default::default());
        assert_eq!(troubles.len(), held, "{policy}");
        assert!(troubles.iter().all(|it| it.obstacle.as_str() == UNREADABLE_PAYLOAD_REASON
            && it.detail.contains("not JSON")));
    }
}

#[test]
fn deleting_a_path_agrees_with_serde_json() {
    use crate::fuzz::payloads::delete;
    let mut rig = Rig::new("delete_fields.paths = [\"e.type\", \"d.e.k\", \"e.d\", \"k\"]");
    let mut rng = Rng::with_seed(35);
    let mut changed = 0;
    for _ in 0..5_000 {
        let mut text = String::new();
        generate(&mut rng, 4, &mut text);
        if rng.u8(..8) == 0 {
            text.remove(text.floor_char_boundary(rng.usize(..text.len())));
        }
        let edited: Value = serde_json::from_str(&rig.edit(&text)).unwrap_or_default();
        let mut expected: Value = serde_json::from_str(&text).unwrap_or_default();
        changed += u32::from(edited != expected);
        for path in [&["e", "type"][..], &["d", "e", "k"], &["e", "d"], &["k"]] {
            delete(&mut expected, path);
        }
        let is_readable = expected.is_object() || expected.is_array();
        assert_eq!(edited, if is_readable { expected } else { Value::Null }, "{text}");
    }
    assert!(changed > 1_000, "{changed}");
}
