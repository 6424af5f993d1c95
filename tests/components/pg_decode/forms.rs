//! Values: the same JSON from text and from binary, in the form that is promised.

use super::*;

/// Columns whose types are asked for as text, so that the row they are in is.
const TEXT_ONLY: [&str; 31] = [
    "a_box",
    "a_hstore",
    "a_inet",
    "a_moment",
    "a_mood",
    "a_pair",
    "c_bit",
    "c_blob",
    "c_box",
    "c_cidr",
    "c_hstore",
    "c_inet",
    "c_int4range",
    "c_jsonpath",
    "c_macaddr",
    "c_moment",
    "c_money",
    "c_mood",
    "c_nested",
    "c_oidvector",
    "c_pair",
    "c_point",
    "c_regclass",
    "c_small",
    "c_tid",
    "c_tsquery",
    "c_tstzmultirange",
    "c_tstzrange",
    "c_tsvector",
    "c_varbit",
    "c_xml",
];

#[test]
fn text_and_binary_values_of_a_server_are_the_same_json() {
    for server in SERVERS {
        let text = recording(&format!("{server}_values_text.tsv"));
        let binary = recording(&format!("{server}_values_binary.tsv"));
        let mut compared = 0;
        let mut only_text = Vec::new();
        for row in values(&text, &binary) {
            for (((name, type_oid), text), binary) in
                row.table.columns.iter().zip(&row.text).zip(&row.binary)
            {
                let place = format!("{server} {} {name}", row.table.name);
                match (text, binary) {
                    (Column::Null, Column::Null) => {}
                    (Column::Text(text), Column::Text(same)) => {
                        assert_eq!(text, same, "{place}");
                        assert!(!has_binary_codec(*type_oid), "{place}");
                    }
                    (Column::Text(text), Column::Binary(bytes)) => {
                        let json = text_json(*type_oid, text);
                        assert!(is_json(&json), "{place}: {json}");
                        let mut out = Vec::new();
                        let options = ValueOptions::default();
                        let read = json_from_binary(&mut out, *type_oid, bytes, options);
                        if has_binary_codec(*type_oid) {
                            read.unwrap_or_else(|error| panic!("{place}: {error}"));
                            assert_eq!(String::from_utf8(out).unwrap(), json, "{place}");
                            compared += 1;
                        } else {
                            assert!(read.is_err() && out.is_empty(), "{place}");
                            only_text.push(name.clone());
                        }
                    }
                    other => panic!("{place}: {other:?}"),
                }
            }
        }
        assert!(compared > 250, "{compared}");
        only_text.sort();
        only_text.dedup();
        assert_eq!(only_text, TEXT_ONLY, "{server}");
    }
}

#[test]
fn numbers_and_times_of_a_server_are_the_same_from_text_and_binary() {
    let options = ValueOptions::default();
    let mut count = 0;
    for line in read("pg15_numbers.tsv").lines() {
        let [kind, text, bytes] = line.split('\t').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        let type_oid = oid::of_type_name(kind).unwrap();
        let json = text_json(type_oid, text.as_bytes());
        let mut out = Vec::new();
        json_from_binary(&mut out, type_oid, &unhex(bytes), options).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), json, "{line}");
        if let "float8" | "float4" | "numeric" = kind {
            assert_eq!(json, text, "the server's digits");
        }
        assert!(is_json(&json), "{json}");
        count += 1;
    }
    assert!(count > 2000, "{count}");
}

/// `(table, id, column, JSON)`: forms that are promised.
const PROMISED: &[(&str, &str, &str, &str)] = &[
    ("scalars", "1", "c_bool", "true"),
    ("scalars", "2", "c_bool", "false"),
    ("scalars", "1", "c_int4", "2129020"),
    ("scalars", "1", "c_int8", "9007199254740993"),
    ("scalars", "2", "c_int8", "9223372036854775807"),
    ("scalars", "4", "c_int8", "-9223372036854775808"),
    ("scalars", "1", "c_numeric", "7000"),
    ("scalars", "4", "c_numeric", "1234567890987654321.1234567890987654321"),
    ("scalars", "5", "c_numeric", "0.00000000000000006938893903907228"),
    ("scalars", "1", "c_numeric_12_2", "1.50"),
    ("scalars", "2", "c_numeric_12_2", "-0.01"),
    ("scalars", "2", "c_numeric", "\"NaN\""),
    ("scalars", "6", "c_numeric", "\"Infinity\""),
    ("scalars", "7", "c_numeric", "\"-Infinity\""),
    ("scalars", "1", "c_float4", "0.1"),
    ("scalars", "1", "c_float8", "0.30000000000000004"),
    ("scalars", "2", "c_float4", "\"NaN\""),
    ("scalars", "4", "c_float4", "\"-Infinity\""),
    ("scalars", "4", "c_float8", "\"Infinity\""),
    ("scalars", "5", "c_float8", "-0"),
    ("scalars", "6", "c_float4", "1e+06"),
    ("scalars", "6", "c_float8", "1e+15"),
    ("scalars", "8", "c_float8", "5e-324"),
    ("scalars", "9", "c_float8", "9.999999999999999e+22"),
    ("scalars", "4", "c_text", r#""null""#),
    ("scalars", "4", "c_varchar", r#""it's a \"quote\" \\ back""#),
    ("scalars", "4", "c_numeric_12_2", "9999999999.99"),
    ("scalars", "5", "c_text", r#""x[text]:'y' z[integer]:1""#),
    ("scalars", "5", "c_varchar", r#""line1\nline2\ttab\r""#),
    ("scalars", "6", "c_text", "\"emoji \u{1f600} \\u0001\\u001f\u{7f}\""),
    ("scalars", "1", "c_bpchar", r#""ab    ""#),
    ("scalars", "2", "c_char", r#""""#),
    ("scalars", "1", "c_bytea", r#""3q2+7w==""#),
    ("scalars", "2", "c_bytea", r#""""#),
    ("scalars", "1", "c_json", r#"{"a": 1,  "b":[null]}"#),
    ("scalars", "4", "c_json", "[1,\n 2]"),
    ("scalars", "2", "c_json", "null"),
    ("scalars", "1", "c_jsonb", r#"{"a": "x", "b": 1.50}"#),
    ("scalars", "1", "c_uuid", r#""a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11""#),
    ("scalars", "1", "c_date", r#""2024-01-02""#),
    ("scalars", "2", "c_date", r#""infinity""#),
    ("scalars", "5", "c_date", r#""0044-03-15 BC""#),
    ("scalars", "6", "c_date", r#""10000-01-01""#),
    ("scalars", "1", "c_time", r#""03:04:05.12""#),
    ("scalars", "4", "c_time", r#""24:00:00""#),
    ("scalars", "1", "c_timetz", r#""03:04:05.12+05:30""#),
    ("scalars", "4", "c_timetz", r#""23:59:59.999999-15:59:59""#),
    ("scalars", "1", "c_timestamp", r#""2024-01-02T03:04:05.12""#),
    ("scalars", "5", "c_timestamp", r#""0044-03-15 01:02:03 BC""#),
    ("scalars", "6", "c_timestamp", r#""294276-12-31 23:59:59.999999""#),
    ("scalars", "8", "c_timestamp", r#""0001-01-01T00:00:00""#),
    ("scalars", "1", "c_timestamptz", r#""2024-01-01T18:04:05.123456Z""#),
    ("scalars", "2", "c_timestamptz", r#""infinity""#),
    ("scalars", "4", "c_timestamptz", r#""-infinity""#),
    ("scalars", "5", "c_timestamptz", r#""0044-03-15 01:02:03.5+00 BC""#),
    ("scalars", "6", "c_timestamptz", r#""294276-12-31 23:59:59.999999+00""#),
    ("scalars", "9", "c_timestamptz", r#""9999-12-31T23:59:59.999999Z""#),
    ("scalars", "10", "c_timestamptz", r#""1900-03-01T00:00:00Z""#),
    ("scalars", "1", "c_interval", r#""1 year 2 mons -3 days +04:05:06.7""#),
    ("scalars", "2", "c_interval", r#""00:00:00""#),
    ("scalars", "4", "c_oid", "4294967295"),
    ("scalars", "1", "c_xid8", "18446744073709551615"),
    ("scalars", "1", "c_lsn", r#""16/B374D848""#),
    ("others", "1", "c_inet", r#""192.168.1.5/24""#),
    ("others", "1", "c_bit", r#""101""#),
    ("others", "1", "c_money", r#""$12.34""#),
    ("others", "1", "c_hstore", r#""\"a\"=>\"1\", \"b c\"=>NULL""#),
    ("others", "1", "c_mood", r#""it's \"ok\"""#),
    ("others", "1", "c_pair", r#""(1,\"x y\")""#),
    ("others", "1", "c_blob", r#""\\xff00""#),
    ("others", "1", "c_moment", r#""2024-01-02 03:04:05+00""#),
    ("others", "1", "c_small", r#""7""#),
    ("others", "1", "c_int4range", r#""[1,5)""#),
    ("others", "1", "c_aclitem", r#""postgres=r/postgres""#),
    ("others", "1", "c_oidvector", r#""1 2 3""#),
    ("arrays", "1", "a_bool", "[true,false,null]"),
    ("arrays", "1", "a_int4", "[1,null,-3]"),
    ("arrays", "1", "a_int8", "[9223372036854775807]"),
    ("arrays", "1", "a_float8", r#"["NaN","Infinity",-0,1e+20,1e-05,0.1]"#),
    ("arrays", "1", "a_numeric", r#"["NaN",7000,1.50,-0.1]"#),
    (
        "arrays",
        "1",
        "a_text",
        r#"["a",null,"null","","it's","say \"x\"","back\\slash","a,b","{}","\n"," "]"#,
    ),
    ("arrays", "1", "a_varchar", r#"[null,"NULL"]"#),
    ("arrays", "1", "a_bytea", r#"["AP8=","",null]"#),
    ("arrays", "1", "a_json", r#"[{"a": [1, "x\\"]},null,1]"#),
    ("arrays", "1", "a_date", r#"["2024-01-02","infinity","0044-03-15 BC"]"#),
    ("arrays", "1", "a_timestamp", r#"["2024-01-02T03:04:05.12",null,"-infinity"]"#),
    ("arrays", "1", "a_timestamptz", r#"["2024-01-02T03:04:05.12Z","10000-01-01 00:00:00+00"]"#),
    ("arrays", "1", "a_box", r#"["(1,2),(0,0)","(3,4),(0,0)"]"#),
    ("arrays", "1", "a_inet", r#"["10.0.0.1"]"#),
    ("arrays", "1", "a_mood", r#""{sad,\"it's \\\"ok\\\"\",\"null\",NULL}""#),
    ("arrays", "2", "a_text", "[]"),
    ("arrays", "3", "a_bool", "[[true,false],[false,null]]"),
    ("arrays", "3", "a_int4", "[5,6]"),
    ("arrays", "3", "a_int8", "[[1,2,3],[4,5,null]]"),
    ("arrays", "3", "a_float8", "[[[0.5]]]"),
    ("arrays", "3", "a_text", r#"[["a","b c"],["null",null]]"#),
];

#[test]
fn recorded_values_have_the_promised_form() {
    for server in SERVERS {
        let text = recording(&format!("{server}_values_text.tsv"));
        let rows = values(&text, &text);
        let mut wrong = Vec::new();
        for (table, id, column, expected) in PROMISED {
            let row = rows.iter().find(|row| {
                row.table.name == format!("public.{table}")
                    && row.text[0] == Column::Text(id.as_bytes())
            });
            let row = row.unwrap_or_else(|| panic!("{table} {id}"));
            let index = row.table.columns.iter().position(|c| c.0 == *column);
            let index = index.unwrap_or_else(|| panic!("{table} {column}"));
            let Column::Text(value) = row.text[index] else { panic!("{table} {id} {column}") };
            let json = text_json(row.table.columns[index].1, value);
            if json != *expected {
                wrong.push(format!("{server} {table} {id} {column}: {json}, expected {expected}"));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}
