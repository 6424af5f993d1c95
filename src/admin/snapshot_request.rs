//! Parses the body of `POST /sources/{key}/snapshot`.

use serde::Deserialize;

use crate::config::TableName;
use crate::status::snapshots::SnapshotRequest;

/// The expected body, quoted in error responses.
const FORM: &str = r#"{"table": "<schema>.<name>"}, and optionally "where": "<SQL condition>""#;
/// With every character escaped and the longest table name, a body stays within its limit.
const MAX_CONDITION_BYTES: usize = 1024;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Body {
    table: String,
    #[serde(rename = "where")]
    condition: Option<String>,
}

/// The error tells the caller what to correct.
pub(super) fn read(body: &[u8]) -> Result<SnapshotRequest, String> {
    let parse = || {
        let Body { table, condition } = serde_json::from_slice(body)
            .map_err(|error| format!("the body cannot be read: {error}; expected {FORM}"))?;
        let table = parse_table(&table).map_err(|why| format!("`table`: {why}"))?;
        let condition = condition.as_deref().map(parse_condition).transpose();
        let condition = condition.map_err(|why| format!("`where`: {why}"))?;
        Ok(SnapshotRequest { table, condition })
    };
    parse().map_err(|why: String| format!("{why}; nothing was changed"))
}

pub(crate) fn parse_table(text: &str) -> Result<TableName, String> {
    TableName::parse(text)
        .map_err(|seen| format!("{seen}; expected schema.name, as in the source's `tables`"))
}

/// Accepts only text that stays one expression between the parentheses of a query, however the
/// server treats backslashes. The server judges the expression itself.
pub(crate) fn parse_condition(text: &str) -> Result<String, String> {
    let text = text.trim();
    let seen = match text.len() {
        0 => "the condition is empty".to_owned(),
        length if length > MAX_CONDITION_BYTES => format!("the condition has {length} bytes"),
        _ => match malformation(text) {
            Some(fault) => format!("the condition has {fault}"),
            None => return Ok(text.to_owned()),
        },
    };
    Err(format!(
        "{seen}; expected one SQL expression of at most {MAX_CONDITION_BYTES} bytes, such as \
         \"id >= 1000\""
    ))
}

fn malformation(text: &str) -> Option<&'static str> {
    let (mut quote, mut depth, mut previous) = (None, 0_u32, ' ');
    for c in text.chars() {
        match (quote, previous, c) {
            _ if c.is_control() && !c.is_ascii_whitespace() => return Some("a control character"),
            (_, '\\', '\'') => return Some("a backslash before a quote (write '' or chr(92))"),
            // A doubled quote ends the text and begins another.
            (Some(open), ..) if c == open => quote = None,
            (Some(_), ..) => {}
            (None, _, '\'' | '"') => quote = Some(c),
            (None, _, ';') => return Some("a semicolon"),
            (None, _, '$') => return Some("a dollar sign outside quotes"),
            (None, '-', '-') | (None, '/', '*') => return Some("a comment"),
            (None, _, '(') => depth += 1,
            (None, _, ')') if depth == 0 => return Some("a parenthesis that was not opened"),
            (None, _, ')') => depth -= 1,
            (None, ..) => {}
        }
        previous = c;
    }
    let open_quote = quote.map(|_| "a quote that is not closed");
    open_quote.or((depth > 0).then_some("a parenthesis that is not closed"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::super::routes::MAX_BODY_BYTES;
    use super::*;

    #[test]
    fn a_table_is_read_with_or_without_a_condition() {
        let table = TableName { schema: "public".into(), name: "orders".into() };
        let whole = SnapshotRequest { table, condition: None };
        assert_eq!(read(br#"{"table": "orders"}"#).as_ref(), Ok(&whole));
        for condition in ["id >= -1\nAND (a - -b) / 2 > 0", r#""it's;" ~ '^\d--/*$)' || 'a''b'"#] {
            let body = json!({"table": "public.orders", "where": condition}).to_string();
            let expected = SnapshotRequest { condition: Some(condition.into()), ..whole.clone() };
            assert_eq!(read(body.as_bytes()), Ok(expected));
        }
    }

    #[test]
    fn a_bad_body_is_refused_with_what_was_seen() {
        let of = |condition: &str| json!({"table": "t", "where": condition});
        for (body, words) in [
            (json!({}), "missing field `table`"),
            (json!({"table": "t", "filter": "a"}), "unknown field"),
            (json!({"table": "a.b.c"}), "`table`: more than schema and table"),
            (of(" "), "is empty"),
            (of(&"a".repeat(1025)), "has 1025 bytes"),
            (of("id > 1;"), "a semicolon"),
            (of("a) OR (b"), "not opened"),
            (of("(a"), "a parenthesis that is not closed"),
            (of("a = 'b"), "a quote that is not closed"),
            (of("a -- b"), "a comment"),
            (of("a /* b */"), "a comment"),
            (of("a = $$b$$"), "a dollar sign"),
            (of(r"a = E'\''"), "a backslash"),
            (of("a = '\0'"), "a control character"),
        ] {
            let error = read(body.to_string().as_bytes()).expect_err(words);
            assert!(error.contains(words) && error.ends_with("nothing was changed"), "{error}");
        }
    }

    #[test]
    fn the_longest_request_fits_a_body() {
        let name = format!("\"{}\"", "\"\"".repeat(63));
        let condition = parse_condition(&"\"".repeat(MAX_CONDITION_BYTES)).unwrap();
        let body = json!({"table": format!("{name}.{name}"), "where": condition});
        assert!(body.to_string().len() <= MAX_BODY_BYTES);
    }

    proptest! {
        #[test]
        fn an_accepted_condition_is_the_callers_text(text in any::<String>()) {
            prop_assert!(parse_condition(&text).ok().is_none_or(|it| it == text.trim()));
        }

        #[test]
        fn any_quoted_text_is_accepted_and_ends_with_its_quote(text in r#"[-a'";$/*() ]{0,20}"#) {
            let condition = format!("a = '{}'", text.replace('\'', "''"));
            prop_assert!(parse_condition(&condition).is_ok());
            for rest in [";", ")", "--", "'"] {
                prop_assert!(parse_condition(&[condition.as_str(), rest].concat()).is_err());
            }
        }
    }
}
