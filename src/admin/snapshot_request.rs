//! Parses the body of `POST /sources/{key}/snapshot`.

use serde::Deserialize;

use crate::config::{MAX_IDENTIFIER_BYTES, TableName, row_condition};
use crate::status::snapshots::SnapshotRequest;

/// The expected body, quoted in error responses.
const FORM: &str = concat!(
    r#"{"table": "<schema>.<name>"}, and optionally "where": "<SQL>" and "#,
    r#""order_by": "<column>", or "truncate": true"#
);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Body {
    table: String,
    #[serde(rename = "where")]
    condition: Option<String>,
    order_by: Option<String>,
    #[serde(default)]
    truncate: bool,
}

/// The error tells the caller what to correct.
pub(super) fn read(body: &[u8]) -> Result<SnapshotRequest, String> {
    let parse = || {
        let Body { table, condition, order_by, truncate } = serde_json::from_slice(body)
            .map_err(|error| format!("the body cannot be read: {error}; expected {FORM}"))?;
        let table = parse_table(&table).map_err(|why| format!("`table`: {why}"))?;
        let condition = condition.as_deref().map(row_condition).transpose();
        let condition = condition.map_err(|why| format!("`where`: {why}"))?;
        if truncate && condition.is_some() {
            return Err("`truncate` next to `where` would leave out rows; expected one".to_owned());
        }
        let order_by = order_by.as_deref().map(parse_column).transpose();
        let order_by = order_by.map_err(|why| format!("`order_by`: {why}"))?;
        if truncate && order_by.is_some() {
            return Err("`truncate` refills a table in key order; expected no `order_by`".into());
        }
        Ok(SnapshotRequest { table, condition, order_by, truncates: truncate })
    };
    parse().map_err(|why: String| format!("{why}; nothing was changed"))
}

pub(crate) fn parse_table(text: &str) -> Result<TableName, String> {
    TableName::parse(text)
        .map_err(|seen| format!("{seen}; expected schema.name, as in the source's `tables`"))
}

pub(crate) fn parse_column(text: &str) -> Result<String, String> {
    if !(1..=MAX_IDENTIFIER_BYTES).contains(&text.len()) || text.contains('\0') {
        return Err(format!(
            "the name has {} bytes; expected one column's name, of 1 to \
             {MAX_IDENTIFIER_BYTES} bytes without NUL",
            text.len()
        ));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_table_is_read_with_or_without_a_condition() {
        let table = TableName { schema: "public".into(), name: "orders".into() };
        let whole = SnapshotRequest::of_all_rows(table);
        assert_eq!(read(br#"{"table": "orders"}"#).as_ref(), Ok(&whole));
        let some = SnapshotRequest { condition: Some("id > 1".into()), ..whole };
        assert_eq!(read(br#"{"table": "public.orders", "where": "id > 1"}"#), Ok(some));
        let ordered = read(br#"{"table": "orders", "order_by": "at"}"#).unwrap();
        assert_eq!(ordered.order_by.as_deref(), Some("at"));
    }

    #[test]
    fn a_bad_body_is_refused_with_what_was_seen() {
        for (body, words) in [
            (json!({}), "missing field `table`"),
            (json!({"table": "t", "filter": "a"}), "unknown field"),
            (json!({"table": "a.b.c"}), "`table`: more than schema and table"),
            (json!({"table": "t", "where": "(a"}), "`where`: the condition has"),
            (json!({"table": "t", "where": "a", "truncate": true}), "would leave out rows"),
            (json!({"table": "t", "order_by": ""}), "`order_by`: the name has 0 bytes"),
            (json!({"table": "t", "order_by": "a", "truncate": true}), "no `order_by`"),
        ] {
            let error = read(body.to_string().as_bytes()).expect_err(words);
            assert!(error.contains(words) && error.ends_with("nothing was changed"), "{error}");
        }
    }
}
