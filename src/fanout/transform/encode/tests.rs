//! The encoders, against bytes from Iggy's runtime and from other libraries.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use prost::Message;

use super::*;
use crate::config::parse_avro_schema;

/// When the runtime has encoded the text in the table.
const ORIGIN_US: u64 = 1_798_520_953_304_000;
const POINT: &str = r#"{"type":"record","name":"p","fields":[{"name":"x","type":"int"}]}"#;

fn avro_of(schema: &str) -> PayloadEncoding {
    PayloadEncoding::Avro(parse_avro_schema(schema.as_bytes()).unwrap())
}

/// The bytes in hexadecimal.
fn encoded(encoding: &PayloadEncoding, payload: &[u8]) -> Result<String, String> {
    let mut out = Vec::new();
    encode_payload(encoding, payload, ORIGIN_US, &mut out).map_err(|error| error.to_string())?;
    Ok(out.iter().map(|byte| format!("{byte:02x}")).collect())
}

#[test]
fn the_bytes_and_the_refusals_are_those_of_iggys_runtime() {
    assert_encodes(include_str!("../../../../tests/data/iggy_encodings.tsv"));
}

#[test]
fn a_union_keeps_the_whole_value_and_a_number_out_of_range_is_refused() {
    assert_encodes(include_str!("../../../../tests/data/avro_datums.tsv"));
}

#[test]
fn the_only_record_of_a_union_selects_members_as_a_plain_record_does() {
    let optional = avro_of(&format!(r#"["null",{POINT}]"#));
    assert_eq!(encoded(&optional, br#"{"x":1,"y":2}"#).unwrap(), "0202");
}

/// The type and the value of an `Any`, as prost decodes them. It reads a `String` as a
/// `StringValue`, and a `Vec<u8>` as a `BytesValue`.
fn unpacked<T: Message + Default>(encoding: &PayloadEncoding, payload: &[u8]) -> (String, T) {
    let mut out = Vec::new();
    encode_payload(encoding, payload, ORIGIN_US, &mut out).unwrap();
    let any = prost_types::Any::decode(&out[..]).unwrap();
    let name = any.type_url.replace("type.googleapis.com/google.protobuf.", "");
    (name, T::decode(&any.value[..]).unwrap())
}

#[test]
fn a_protobuf_library_unpacks_each_proto_format() {
    // The lengths lie around those at which a varint grows.
    for len in (0..4).chain(120..131).chain(16_378..16_386) {
        let text = "x".repeat(len);
        let bytes = unpacked::<Vec<u8>>(&PayloadEncoding::ProtoBytes, text.as_bytes());
        assert_eq!(bytes, ("BytesValue".to_owned(), text.clone().into_bytes()));
        let json = format!("{text:?}");
        let string = unpacked::<String>(&PayloadEncoding::ProtoJson, json.as_bytes());
        assert_eq!(string, ("StringValue".to_owned(), json));
        let (name, value) = unpacked::<String>(&PayloadEncoding::ProtoText, text.as_bytes());
        let value: serde_json::Value = serde_json::from_str(&value).unwrap();
        assert_eq!((name.as_str(), value["text"].as_str()), ("StringValue", Some(text.as_str())));
    }
}

fn assert_encodes(table: &str) {
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let [format, schema, payload, bytes] = Vec::from_iter(line.split('\t'))[..] else {
            panic!("{line}");
        };
        let encoding = match format {
            "avro" => avro_of(schema),
            "proto_json" => PayloadEncoding::ProtoJson,
            "proto_text" => PayloadEncoding::ProtoText,
            _ => PayloadEncoding::ProtoBytes,
        };
        let payload: String = serde_json::from_str(payload).unwrap();
        assert_eq!(
            encoded(&encoding, payload.as_bytes()).as_deref().unwrap_or("-"),
            bytes,
            "{line}"
        );
    }
}

/// The runtime panics on the first, rejects the second, and sends a NUL for the third.
#[test]
fn names_and_early_times_are_encoded_and_half_a_character_is_not() {
    let twice = format!(
        r#"{{"type":"record","name":"r","namespace":"n",
        "fields":[{{"name":"a","type":{POINT}}},{{"name":"b","type":["null","n.p"]}}]}}"#
    );
    let twice = avro_of(&twice);
    assert_eq!(encoded(&twice, br#"{"a":{"x":1},"b":{"x":2}}"#).unwrap(), "020204");
    let time = avro_of(r#"{"type":"long","logicalType":"timestamp-millis"}"#);
    assert_eq!(encoded(&time, b"5").unwrap(), "0a");
    assert!(
        encoded(&PayloadEncoding::ProtoJson, br#""\ud83d""#).unwrap_err().contains("not Unicode")
    );
    for (payload, cause) in [
        (r#"{"a":{"x":1},"b":{"x":"2"}}"#, "the field \"x\" does not fit"),
        ("{}", "the field \"a\" does not fit"),
        ("[]", "the payload does not fit"),
        ("{\n?", "not JSON (at byte 2)"),
    ] {
        let error = encoded(&twice, payload.as_bytes()).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn an_unusable_schema_is_named() {
    let deep = format!("{}\"int\"{}", "[".repeat(65), "]".repeat(65));
    for (schema, cause) in [
        ("{", "malformed JSON"),
        (r#"{"type":"record","name":"p"}"#, "without fields"),
        (POINT.replace("\"int\"", "[\"null\",\"p\"]").as_str(), "recursive type \"p\""),
        (deep.as_str(), "more than 64 levels"),
    ] {
        let error = parse_avro_schema(schema.as_bytes()).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn compact_json_has_the_same_value(
        items in r#"( ?(-?[1-9](\.[05]0?)?(E1)?|"(\\"|\\u00e9|é| |1\.0){0,3}"|true|\{ \}),){0,4}"#,
    ) {
        let json = format!("[{items}null]");
        let value = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
        prop_assert_eq!(value(&compact_json(&json).unwrap()), value(&json));
    }

    #[test]
    fn a_damaged_schema_is_refused_or_still_refuses_text(at in 0..POINT.len(), byte in 32..127_u8) {
        let mut schema = POINT.as_bytes().to_vec();
        schema[at] = byte;
        if let Ok(root) = parse_avro_schema(&schema) {
            let outcome = encoded(&PayloadEncoding::Avro(root), br#"{"x":"1"}"#);
            prop_assert!(outcome.is_err());
        }
    }
}

#[test]
fn compact_json_rounds_no_number() {
    let compact = compact_json("[1.50, 1234567890123456789.012]").ok();
    assert_eq!(compact.as_deref(), Some("[1.5,1234567890123456789.012]"));
}
