//! Known values, and damaged ones.

use super::DebeziumType::{Builtin, Geometry, Hstore};
use super::*;
use crate::time::{civil_from_days, days_from_civil};

/// Type, modifier, the server's text and the JSON.
const KNOWN: &[(DebeziumType, i32, &str, &str)] = &[
    (Builtin(oid::DATE), -1, "2016-11-04", "17109"),
    (Builtin(oid::DATE), -1, "0001-12-31 BC", "-719163"),
    (Builtin(oid::TIME), -1, "24:00:00", "86400000000"),
    (Builtin(oid::TIME), 3, "13:51:30.12", "49890120"),
    (Builtin(oid::TIMESTAMP), -1, "2018-06-20 15:13:16.945104", "1529507596945104"),
    (Builtin(oid::TIMESTAMP), 0, "1969-12-31 23:59:59", "-1000"),
    (Builtin(oid::TIMESTAMP), 3, "infinity", "9223372036825200000"),
    (
        Builtin(oid::TIMESTAMPTZ),
        -1,
        "2026-05-31 02:27:24.24+00",
        r#""2026-05-31T02:27:24.240000Z""#,
    ),
    (Builtin(oid::TIMESTAMPTZ), 0, "2024-03-01 01:00:00+05:30", r#""2024-02-29T19:30:00Z""#),
    (Builtin(oid::TIMESTAMPTZ), 1, "0002-01-01 00:00:00+00 BC", r#""-0001-01-01T00:00:00.0Z""#),
    (Builtin(oid::TIMESTAMPTZ), 0, "10000-01-01 00:00:00+00", r#""+10000-01-01T00:00:00Z""#),
    (Builtin(oid::TIMETZ), -1, "23:51:30.5-02", r#""01:51:30.5Z""#),
    (Builtin(oid::INTERVAL), -1, "1 year 2 mons -3 days +04:05:06.7", "36572706700000"),
    (Builtin(oid::INTERVAL), -1, "-00:00:01", "-1000000"),
    (Builtin(oid::INTERVAL), -1, "178000000 years", "9223372036854775807"),
    (Builtin(oid::JSONB), -1, r#"{"a": 1}"#, r#""{\"a\": 1}""#),
    (Builtin(oid::BYTEA), -1, "\\x00ff", r#""AP8=""#),
    (Builtin(oid::NUMERIC), -1, "1.50", "1.50"),
    (Builtin(oid::MONEY), -1, "-$1,234.50", "-1234.50"),
    (Builtin(oid::BIT), 1, "1", "true"),
    (Builtin(oid::VARBIT), -1, "00000000100000011", r#""AwE=""#),
    (
        Builtin(oid::POINT),
        -1,
        "(1,1)",
        r#"{"x":1,"y":1,"wkb":"AQEAAAAAAAAAAADwPwAAAAAAAPA/","srid":null}"#,
    ),
    (Builtin(1182), -1, "{{1970-01-02,NULL}}", "[[1,null]]"),
    (Builtin(1115), 3, r#"{"1970-01-01 00:00:01"}"#, "[1000]"),
    (Builtin(3807), -1, r#"{"{\"a\": 1}"}"#, r#"["{\"a\": 1}"]"#),
    (Builtin(1231), -1, "{}", "[]"),
    (Hstore, -1, r#""a\""=>"1", "b"=>NULL"#, r#""{\"a\\\"\":\"1\",\"b\":null}""#),
    (Geometry, -1, "0101000020E6100000", r#"{"wkb":"AQEAACDmEAAA","srid":4326}"#),
];

fn written(types: &DebeziumTypes, of: DebeziumType, modifier: i32, text: &[u8]) -> (bool, String) {
    let mut out = Vec::new();
    (types.put_text(&mut out, of, modifier, text), String::from_utf8(out).unwrap())
}

#[test]
fn values_have_debeziums_forms() {
    for (of, modifier, text, json) in KNOWN {
        let seen = written(&DebeziumTypes::new(false), *of, *modifier, text.as_bytes());
        assert_eq!(seen, (true, (*json).to_owned()), "{text}");
    }
    for (text, json) in [("1.50", "1.50"), ("NaN", "NAN"), ("-Infinity", "NEGATIVE_INFINITY")] {
        let seen = written(&DebeziumTypes::new(true), Builtin(oid::NUMERIC), -1, text.as_bytes());
        assert_eq!(seen, (true, format!("\"{json}\"")));
    }
    assert_eq!(time::date("infinity"), Some(days_from_civil(-5_877_611, 6, 21)));
}

#[test]
fn the_placeholder_has_the_type_of_its_column() {
    for (type_oid, start) in [
        (oid::JSONB, "\"__debezium_unavailable_value\""),
        (oid::BYTEA, "\"X19kZWJleml1bV91bmF2YWlsYWJsZV92YWx1ZQ==\""),
        (TEXT_ARRAY, "[\"__debezium_unavailable_value\"]"),
        (1007, "[95,95,100,"),
    ] {
        let mut out = Vec::new();
        put_unavailable(&mut out, Builtin(type_oid));
        assert!(out.starts_with(start.as_bytes()), "{}", out.escape_ascii());
    }
}

#[test]
fn any_instant_reads_back_from_its_text() {
    let mut rng = fastrand::Rng::with_seed(22);
    for _ in 0..5_000 {
        let days = rng.i64(-2_400_000..100_000_000);
        let micros = rng.i64(0..86_400_000_000);
        let (year, month, day) = civil_from_days(days);
        let second = micros / 1_000_000;
        let (year, era) = if year > 0 { (year, "") } else { (1 - year, " BC") };
        let clock = format!("{:02}:{:02}:{:02}", second / 3600, second / 60 % 60, second % 60);
        let text = format!("{year:04}-{month:02}-{day:02} {clock}.{:06}{era}", micros % 1_000_000);
        assert_eq!(time::timestamp(&text, -1), Some(days * 86_400_000_000 + micros), "{text}");
    }
}

#[test]
fn a_damaged_value_is_still_json() {
    const BYTES: &[u8] = b"0199:-+., \"\\{}()$\xc3\xa4";
    let mut rng = fastrand::Rng::with_seed(22);
    let types = DebeziumTypes::new(false);
    for _ in 0..40_000 {
        let (of, modifier, text, _) = KNOWN[rng.usize(..KNOWN.len())];
        let mut text = text.as_bytes().to_vec();
        for _ in 0..rng.usize(1..4) {
            let at = rng.usize(..=text.len());
            let byte = BYTES[rng.usize(..BYTES.len())];
            let end = (at + rng.usize(..3)).min(text.len());
            text.splice(at..end, std::iter::repeat_n(byte, rng.usize(..9)));
        }
        let (_, json) = written(&types, of, modifier, &text);
        let parsed = serde_json::from_str::<serde::de::IgnoredAny>(&json);
        assert!(parsed.is_ok(), "{of:?} {} gave {json}", text.escape_ascii());
    }
}
