//! Prints a message's headers and payload, for `tidegate tail` and `tidegate dead-letters show`.
//!
//! People get indented JSON, text or a hex dump, which is cut if it is long. Programs get JSON from
//! which every byte can be restored. Anyone who can write to a topic chooses these bytes, so both
//! forms escape every character that could command a terminal.

use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::batch::{escape_unprintable, is_unprintable};
use crate::iggy_wire::MessageView;
use crate::iggy_wire::build::user_headers;
use crate::iggy_wire::header_value::{HeaderValue, kind_name};

/// How much of a payload is shown to people, if it is text and if it is not.
const MAX_SHOWN_TEXT_BYTES: usize = 64 << 10;
const MAX_SHOWN_BINARY_BYTES: usize = 512;
/// JSON of at most this length is readable on one line.
const MAX_ONE_LINE_JSON_BYTES: usize = 80;
/// Deeper levels of JSON are not indented further, so that nesting cannot multiply the output.
const MAX_INDENTED_LEVELS: usize = 20;
const HEX_DUMP_WIDTH: usize = 16;
/// JavaScript and `jq` round larger integers, so those are written as strings.
const MAX_EXACT_JSON_INTEGER: u128 = 1 << 53;
/// The bytes of an encoded header apart from its key and its value: two kinds and two lengths.
const HEADER_OVERHEAD: usize = 10;

/// The headers and the payload as lines for people, such as `header retries: 3 (uint32)`. The lines
/// of the payload are indented, so that a payload cannot imitate the beginning of another message.
pub(crate) fn readable_lines(message: &MessageView<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for header in user_headers(message.user_headers) {
        let key = escape_unprintable(&HeaderValue::decode(header.key_kind, header.key).to_string());
        let value = HeaderValue::decode(header.value_kind, header.value);
        let kind = kind_name(header.value_kind);
        lines.push(format!("header {key}: {} ({kind})", escape_unprintable(&value.to_string())));
    }
    if has_malformed_headers(message) {
        lines.push("further headers are malformed; --json prints their bytes".to_owned());
    }
    lines.extend(payload_lines(message.payload).iter().map(|line| format!("  {line}")));
    lines
}

fn has_malformed_headers(message: &MessageView<'_>) -> bool {
    let lengths = user_headers(message.user_headers)
        .map(|header| HEADER_OVERHEAD + header.key.len() + header.value.len());
    lengths.sum::<usize>() != message.user_headers.len()
}

fn payload_lines(payload: &[u8]) -> Vec<String> {
    let text = str::from_utf8(payload).ok().filter(|text| !text.contains('\0'));
    let (mut lines, shown): (Vec<String>, usize) = match text {
        Some(text) => {
            let head = &text[..text.floor_char_boundary(MAX_SHOWN_TEXT_BYTES)];
            let is_long_json = text.len() > MAX_ONE_LINE_JSON_BYTES
                && serde_json::from_str::<IgnoredAny>(text).is_ok();
            let arranged = if is_long_json { indent_json(head) } else { head.to_owned() };
            (arranged.split_terminator('\n').map(escape_unprintable).collect(), head.len())
        }
        None => {
            let head = &payload[..payload.len().min(MAX_SHOWN_BINARY_BYTES)];
            (head.chunks(HEX_DUMP_WIDTH).map(hex_dump_line).collect(), head.len())
        }
    };
    if shown < payload.len() {
        lines.push(format!("… and {} more bytes, which --json prints", payload.len() - shown));
    }
    lines
}

fn hex_dump_line(bytes: &[u8]) -> String {
    let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let letter = |byte: &u8| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' };
    let letters: String = bytes.iter().map(letter).collect();
    format!("{:width$} |{letters}|", hex.join(" "), width = 3 * HEX_DUMP_WIDTH)
}

/// Indents valid JSON, or its beginning. Only the white space changes. Parsing and printing it
/// instead would sort the keys, drop repeated ones, and round long numbers.
fn indent_json(json: &str) -> String {
    let mut indented = String::new();
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut previous = ' ';
    for c in json.chars() {
        if is_in_string {
            is_in_string = is_escaped || c != '"';
            is_escaped = !is_escaped && c == '\\';
            indented.push(c);
            continue;
        }
        if c.is_ascii_whitespace() {
            continue;
        }
        let has_opened = matches!(previous, '{' | '[');
        let closes = matches!(c, '}' | ']');
        depth = depth.saturating_sub(closes.into());
        if has_opened != closes || previous == ',' {
            indented.push('\n');
            indented.push_str(&"  ".repeat(depth.min(MAX_INDENTED_LEVELS)));
        }
        indented.push(c);
        match c {
            '{' | '[' => depth += 1,
            '"' => is_in_string = true,
            ':' => indented.push(' '),
            _ => {}
        }
        previous = c;
    }
    indented
}

/// The headers and the payload as fields of a JSON object, without any loss.
#[derive(Serialize)]
pub(crate) struct MessageContent<'a> {
    /// A list, because a key may repeat and need not be text.
    pub headers: Vec<Value>,
    /// All headers as they are stored, if some are malformed and therefore not in the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<&'a str>,
    /// The payload, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
}

impl<'a> MessageContent<'a> {
    pub fn of(message: &MessageView<'a>) -> MessageContent<'a> {
        let headers = user_headers(message.user_headers).map(|header| {
            let mut object = json!({"type": kind_name(header.value_kind)});
            set_field(&mut object, "key", HeaderValue::decode(header.key_kind, header.key));
            set_field(&mut object, "value", HeaderValue::decode(header.value_kind, header.value));
            let key_type = kind_name(header.key_kind);
            if key_type != "string" {
                object["key_type"] = key_type.into();
            }
            object
        });
        let payload = str::from_utf8(message.payload).ok();
        MessageContent {
            headers: headers.collect(),
            headers_base64: has_malformed_headers(message)
                .then(|| STANDARD.encode(message.user_headers)),
            payload,
            payload_base64: payload.is_none().then(|| STANDARD.encode(message.payload)),
        }
    }
}

fn set_field(object: &mut Value, name: &str, value: HeaderValue<'_>) {
    match value {
        HeaderValue::Bytes(bytes) => {
            object[format!("{name}_base64")] = STANDARD.encode(bytes).into();
        }
        _ => object[name] = header_json(value),
    }
}

/// A header's value as a JSON number or boolean where that is exact, and otherwise as a string.
pub(crate) fn header_json(value: HeaderValue<'_>) -> Value {
    match value {
        HeaderValue::Bool(truth) => json!(truth),
        HeaderValue::Signed(n) if n.unsigned_abs() <= MAX_EXACT_JSON_INTEGER => json!(n as i64),
        HeaderValue::Unsigned(n) if n <= MAX_EXACT_JSON_INTEGER => json!(n as u64),
        HeaderValue::Float(number) => json!(number),
        _ => json!(value.to_string()),
    }
}

/// Writes one line of JSON, in which no character can command a terminal.
pub(crate) fn write_json_line(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut *out, PrintableJson))?;
    out.write_all(b"\n")
}

/// JSON itself escapes only the control characters below U+0020.
struct PrintableJson;

impl serde_json::ser::Formatter for PrintableJson {
    fn write_string_fragment<W>(&mut self, out: &mut W, text: &str) -> io::Result<()>
    where
        W: ?Sized + Write,
    {
        write_escaped(out, text, |c| format!("\\u{:04x}", u32::from(c)))
    }
}

/// Writes a whole payload for a terminal. Its line breaks stay, and all other control characters
/// and the bytes that are not UTF-8 are escaped.
pub(crate) fn write_printable(out: &mut impl Write, payload: &[u8]) -> io::Result<()> {
    let escape = |c: char| if c == '\n' { c.to_string() } else { c.escape_default().to_string() };
    for chunk in payload.utf8_chunks() {
        write_escaped(out, chunk.valid(), escape)?;
        write!(out, "{}", chunk.invalid().escape_ascii())?;
    }
    Ok(())
}

fn write_escaped(
    out: &mut (impl Write + ?Sized),
    text: &str,
    escape: impl Fn(char) -> String,
) -> io::Result<()> {
    let mut written = 0;
    for (at, c) in text.char_indices().filter(|(_, c)| is_unprintable(*c)) {
        out.write_all(&text.as_bytes()[written..at])?;
        out.write_all(escape(c).as_bytes())?;
        written = at + c.len_utf8();
    }
    out.write_all(&text.as_bytes()[written..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::build::encode_typed;

    fn message<'a>(payload: &'a [u8], user_headers: &'a [u8]) -> MessageView<'a> {
        MessageView { offset: 0, id: 0, origin_timestamp: 0, payload, user_headers }
    }

    #[test]
    fn headers_are_shown_by_their_type() {
        let mut headers = Vec::new();
        encode_typed(&mut headers, "retries", 11, &3_u32.to_le_bytes());
        encode_typed(&mut headers, "delta", 5, &(-2_i16).to_le_bytes());
        encode_typed(&mut headers, "big", 12, &u64::MAX.to_le_bytes());
        encode_typed(&mut headers, "share", 14, &0.1_f32.to_le_bytes());
        encode_typed(&mut headers, "short", 11, &[0, 255]);
        let message = message(b"", &headers);
        let lines = [
            "header retries: 3 (uint32)",
            "header delta: -2 (int16)",
            "header big: 18446744073709551615 (uint64)",
            "header share: 0.1 (float32)",
            "header short: 0x00ff (uint32)",
        ];
        assert_eq!(readable_lines(&message), lines);
        let expected = json!({"payload": "", "headers": [
            {"key": "retries", "type": "uint32", "value": 3},
            {"key": "delta", "type": "int16", "value": -2},
            {"key": "big", "type": "uint64", "value": "18446744073709551615"},
            {"key": "share", "type": "float32", "value": 0.1},
            {"key": "short", "type": "uint32", "value_base64": "AP8="},
        ]});
        assert_eq!(json!(MessageContent::of(&message)), expected);
    }

    #[test]
    fn indented_json_keeps_its_order_its_numbers_and_its_strings() {
        let json = r#"{"z":1.10, "a":[{},[ ],"x\\",",:\"{"],"z":12345678901234567890123}"#;
        let expected = r#"{
  "z": 1.10,
  "a": [
    {},
    [],
    "x\\",
    ",:\"{"
  ],
  "z": 12345678901234567890123
}"#;
        assert_eq!(indent_json(json), expected);
    }

    #[test]
    fn a_long_payload_is_cut_for_people() {
        let nested = "[".repeat(100_000) + &"]".repeat(100_000);
        for payload in [nested.into_bytes(), vec![255; 200_000], "é".repeat(100_000).into()] {
            let lines = payload_lines(&payload);
            assert!(lines.last().unwrap().contains("more bytes"));
            assert!(lines.concat().len() < MAX_SHOWN_TEXT_BYTES * 2 * (MAX_INDENTED_LEVELS + 1));
        }
    }

    #[test]
    fn any_message_is_printable_and_its_json_restores_the_payload() {
        let pieces = ["\x1b[2J", "\u{9b}", "\x7f", "\u{202e}", "\r", "\n", "\"", "\\", "é", "{"];
        for seed in 0..500 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut draw = || {
                let text: String = (0..rng.usize(..6)).map(|_| pieces[rng.usize(..10)]).collect();
                let mut bytes = text.into_bytes();
                bytes.extend(rng.bool().then(|| rng.u8(..)));
                bytes
            };
            let payload = draw();
            let value = draw();
            let rest = draw();
            let mut headers = Vec::new();
            encode_typed(&mut headers, "k\x1b", (seed % 17) as u8, &value);
            headers.extend(&rest);
            let message = message(&payload, &headers);

            let mut json = Vec::new();
            let mut raw = Vec::new();
            write_json_line(&mut json, &MessageContent::of(&message)).unwrap();
            write_printable(&mut raw, &payload).unwrap();
            let json = String::from_utf8(json).unwrap();
            let raw = String::from_utf8(raw).unwrap();
            let lines = readable_lines(&message).concat();
            let shown = [json.trim_end(), &raw.replace('\n', ""), &lines].concat();
            assert!(!shown.contains(is_unprintable), "seed {seed}: {shown:?}");

            let parsed: Value = serde_json::from_str(&json).unwrap();
            let decoded = |key: &str| parsed[key].as_str().map(|b| STANDARD.decode(b).unwrap());
            let text = parsed["payload"].as_str().map(|text| text.as_bytes().to_vec());
            assert_eq!(text.or(decoded("payload_base64")), Some(payload), "seed {seed}");
            let stored = (!rest.is_empty()).then_some(headers);
            assert_eq!(decoded("headers_base64"), stored, "seed {seed}");
        }
    }
}
