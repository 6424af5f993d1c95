//! The statements of a polling source. Names are quoted, and values are bound as parameters.
//!
//! Each statement is parsed anew, so it is planned for its bounds and follows a schema change.

use super::catalog::{CatalogColumn, PolledLayout};
use super::key::CursorKey;
use super::settings;
use crate::config::{PollPlan, QueryToken, TableName};
use crate::ingest::postgres::errors::REWRITTEN;
use crate::pg_wire::data_row::Values;
use crate::pg_wire::query::{self, quote_identifier, quote_literal};
use crate::time::UnixMicros;

/// The portal of a page. The driver reads the rows of a named portal against credits.
const PAGE_PORTAL: &str = "page";
/// Disables sorting until the end of the transaction, and returns no row. A sort that cannot be
/// avoided then looks costly enough to be compiled, so that is disabled too.
const NO_SORT: &str =
    "SELECT WHERE set_config('enable_sort', 'off', true) || set_config('jit', 'off', true) = ''";
/// Until the end of the transaction, makes a query fail if row security could hide rows from it. A
/// policy can appear at any time, so a look at the catalog would not keep the cursor behind them.
const NO_HIDDEN_ROWS: &str =
    "SELECT WHERE pg_catalog.set_config('row_security', 'off', true) IS NULL";
/// The row version of `t` is written by this transaction or one of its subtransactions.
const IS_OWN_VERSION: &str = "CASE WHEN age(t.xmin) <= 0 \
     THEN txid_status(txid_current_if_assigned() - age(t.xmin)) = 'in progress' END";

/// What a statement does, which decides the settings that it runs under.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum StatementKind {
    #[default]
    Read,
    /// Reads a configured value, which is in UTC unless it names a zone.
    Resolve,
    /// Changes rows, and may run triggers.
    Commit,
}

/// One statement with its parameters.
#[derive(Default)]
pub(crate) struct Statement {
    pub(super) sql: String,
    parameters: Vec<String>,
    kind: StatementKind,
}

impl Statement {
    pub(super) fn plain(sql: String) -> Statement {
        Statement { sql, ..Statement::default() }
    }

    /// Adds a parameter and returns its placeholder.
    pub(super) fn bind(&mut self, value: String) -> String {
        self.parameters.push(value);
        format!("${}", self.parameters.len())
    }

    /// Compares the leading columns of the key with `key`.
    fn compare(&mut self, columns: &[String], operator: &str, key: &CursorKey) -> String {
        let values: Vec<String> = key.texts().into_iter().map(|text| self.bind(text)).collect();
        let columns = columns.get(..values.len()).unwrap_or(columns);
        format!("({}) {operator} ({})", columns.join(", "), values.join(", "))
    }

    fn encode(&self, layout: &PolledLayout, portal: &str, out: &mut Vec<u8>) {
        let (role_settings, sql) = match (self.kind, layout.runs_users_sql()) {
            (StatementKind::Commit, _) => (Some(settings::ROLE_PATH_AND_ZONE), None),
            (_, false) => (None, None),
            (StatementKind::Resolve, true) => (Some(settings::ROLE_PATH), None),
            (StatementKind::Read, true) => {
                let sql = settings::with_fixed_text(&self.sql, layout.has_custom_query);
                (Some(settings::ROLE_PATH_AND_ZONE), Some(sql))
            }
        };
        role_settings.into_iter().for_each(|sql| settings::encode_silent(sql, out));
        let parameters: Vec<Option<&str>> = self.parameters.iter().map(|it| Some(&**it)).collect();
        out.extend(query::parse("", sql.as_ref().unwrap_or(&self.sql)));
        // A query of 64 KiB has too few placeholders, and a journal too few bytes, to fail here.
        out.extend(query::bind(portal, "", &parameters).expect("parameters fit a Bind"));
        out.extend(query::describe_portal(portal));
        out.extend(query::execute(portal));
    }

    /// The messages that run this page. `by_index`: see [`can_follow_index`].
    pub(super) fn into_page(self, layout: &PolledLayout, by_index: bool) -> Vec<u8> {
        let mut out = Vec::new();
        forbid_hidden_rows(layout, &mut out);
        if by_index {
            settings::encode_silent(NO_SORT, &mut out);
        }
        self.encode(layout, PAGE_PORTAL, &mut out);
        out.extend(query::sync());
        out
    }
}

/// The messages that run the statements in one transaction, each with a snapshot of its own.
pub(super) fn encode(layout: &PolledLayout, statements: &[Statement]) -> Vec<u8> {
    let mut out = Vec::new();
    // The triggers of a commit may rely on the policies of other tables.
    if statements.iter().all(|statement| statement.kind != StatementKind::Commit) {
        forbid_hidden_rows(layout, &mut out);
    }
    statements.iter().for_each(|statement| statement.encode(layout, "", &mut out));
    out.extend(query::sync());
    out
}

fn forbid_hidden_rows(layout: &PolledLayout, out: &mut Vec<u8>) {
    if !layout.may_hide_rows {
        settings::encode_silent(NO_HIDDEN_ROWS, out);
    }
}

pub(super) fn table_name(table: &TableName) -> String {
    format!("{}.{}", quote_identifier(&table.schema), quote_identifier(&table.name))
}

/// A column of the table with the alias `t`.
pub(super) fn column(column: &CatalogColumn) -> String {
    format!("t.{}", quote_identifier(column.name()))
}

/// The expressions that order rows. The operators of an extension's string type such as `citext`
/// are not on the search path, so it is both compared and sorted as text.
pub(super) fn order(layout: &PolledLayout) -> Vec<String> {
    let is_foreign =
        |it: &CatalogColumn| it.text("typcategory") == "S" && it.get("type_schema").is_some();
    let cast = |it: &CatalogColumn| if is_foreign(it) { "::text" } else { "" };
    layout.key.iter().map(|it| format!("{}{}", column(it), cast(it))).collect()
}

/// The WHERE clause for the rows above `low` that are still to be read.
pub(super) fn unread(
    statement: &mut Statement,
    layout: &PolledLayout,
    low: Option<&CursorKey>,
) -> String {
    let mut terms: Vec<String> =
        layout.key.iter().map(|it| format!("{} IS NOT NULL", column(it))).collect();
    terms.extend(layout.processed.as_ref().map(unprocessed));
    let may_tie = layout.key.len() > 1 && !layout.tracking().is("is_unique");
    let above = if may_tie && low.is_some_and(CursorKey::is_imported) { ">=" } else { ">" };
    terms.extend(low.map(|low| statement.compare(&order(layout), above, low)));
    format!("WHERE {}", terms.join(" AND "))
}

/// Prefers the form that matches a partial index `WHERE NOT processed`.
pub(super) fn unprocessed(processed: &CatalogColumn) -> String {
    match processed.is("attnotnull") {
        true => format!("NOT {}", column(processed)),
        false => format!("{} IS NOT TRUE", column(processed)),
    }
}

/// The value of `text` in the type of the tracking column.
pub(super) fn resolve(layout: &PolledLayout, text: &str) -> Statement {
    let table = table_name(&layout.table);
    let tracking = &order(layout)[0];
    let sql = format!("SELECT coalesce($1, (SELECT {tracking} FROM {table} t LIMIT 0))");
    Statement { sql, parameters: vec![text.to_owned()], kind: StatementKind::Resolve }
}

/// The FROM and WHERE clauses for the rows above `low` and up to `high`, and the alias of their
/// values.
fn range(
    query: &mut Statement,
    (plan, layout): (&PollPlan, &PolledLayout),
    (low, high): (Option<&CursorKey>, Option<&CursorKey>),
    now: UnixMicros,
) -> (String, &'static str) {
    let table = table_name(&layout.table);
    let custom = plan.custom_query.as_ref().map(|it| custom(query, it, layout, low, now));
    let (from, row) = match custom {
        None => (format!("{table} t"), "t"),
        Some(query) if !plan.is_destructive() => (format!("({query}) t"), "t"),
        Some(query) => {
            let key: Vec<String> =
                layout.primary_key.iter().map(|it| quote_identifier(it)).collect();
            (format!("({query}) q JOIN {table} t USING ({})", key.join(", ")), "q")
        }
    };
    let mut filter = unread(query, layout, low);
    if let Some(high) = high {
        filter += &format!(" AND {}", query.compare(&order(layout), "<=", high));
    }
    (format!("FROM {from} {filter}"), row)
}

/// Counts the rows that pages would return between these bounds.
pub(super) fn count(
    plan: &PollPlan,
    layout: &PolledLayout,
    bounds: (Option<&CursorKey>, Option<&CursorKey>),
    now: UnixMicros,
) -> Statement {
    let mut count = Statement::default();
    let (rows, _) = range(&mut count, (plan, layout), bounds, now);
    Statement { sql: format!("SELECT count(*) {rows}"), ..count }
}

/// Up to `limit` rows above `low` and up to `high`. Each begins with its key; where versions
/// count, its `xmin`; and where keys may repeat, whether another row has this one. The columns of
/// the message follow.
pub(super) fn page(
    plan: &PollPlan,
    layout: &PolledLayout,
    bounds: (Option<&CursorKey>, Option<&CursorKey>),
    (limit, now): (u32, UnixMicros),
) -> Statement {
    let mut page = Statement::default();
    let (rows, row) = range(&mut page, (plan, layout), bounds, now);
    let key = order(layout).join(", ");
    let xmin = if layout.rule.has_xmin { ", t.xmin" } else { "" };
    let repeats =
        layout.may_repeat_keys.then(|| format!(", count(*) OVER (PARTITION BY {key}) > 1"));
    let head = format!("{key}{xmin}{}", repeats.unwrap_or_default());
    let values = if layout.filter.is_empty() || plan.custom_query.is_some() {
        format!("{row}.*")
    } else {
        let sent = layout.columns.iter().filter(|it| layout.filter.sends(it.name()));
        sent.map(column).collect::<Vec<_>>().join(", ")
    };
    page.sql = format!("SELECT {head}, {values} {rows} ORDER BY {key} LIMIT {limit}");
    page
}

/// Whether a backlog is best read in the order of an index. With missing or stale statistics the
/// planner expects few rows in a range, and sorts the rest of the backlog for each page. Another
/// index may serve a custom query better, or find the few unprocessed rows.
pub(super) fn can_follow_index(plan: &PollPlan, layout: &PolledLayout) -> bool {
    layout.is_indexed() && plan.custom_query.is_none() && layout.processed.is_none()
}

/// `custom_query` with its placeholders bound. Without a cursor, `$offset` is the least value.
fn custom(
    page: &mut Statement,
    tokens: &[QueryToken],
    layout: &PolledLayout,
    low: Option<&CursorKey>,
    UnixMicros(now): UnixMicros,
) -> String {
    let table = table_name(&layout.table);
    let tracking = &order(layout)[0];
    let offset = low.and_then(|key| key.texts().into_iter().next());
    let render = |token: &QueryToken| match (token, &offset) {
        (QueryToken::Sql(sql), _) => sql.clone(),
        (QueryToken::Table, _) => table.clone(),
        (QueryToken::Offset, Some(offset)) => page.bind(offset.clone()),
        (QueryToken::Offset, None) => {
            format!("(SELECT {tracking} FROM {table} t ORDER BY 1 LIMIT 1)")
        }
        (QueryToken::Now, _) => format!("to_timestamp({}::int8 / 1e6)", page.bind(now.to_string())),
        (QueryToken::NowUnix, _) => format!("{}::int8", page.bind((now / 1_000_000).to_string())),
    };
    tokens.iter().map(render).collect()
}

/// Deletes or marks the row `versions` of a journal, then counts those that are still there. A row
/// that was updated after it was read has another `xmin`, and stays. So does one that a trigger
/// has rewritten instead, which would be sent for ever: then the count fails with [`REWRITTEN`].
pub(super) fn commit(layout: &PolledLayout, versions: &[u8]) -> [Statement; 2] {
    let mut columns: Vec<(String, &str)> =
        layout.key.iter().map(|it| (column(it), it.text("sql_type"))).collect();
    columns.push(("t.xmin".into(), "xid"));
    let parameters = arrays(versions, columns.len());
    let list = |item: &dyn Fn(usize) -> String, separator| {
        (0..columns.len()).map(item).collect::<Vec<_>>().join(separator)
    };
    let equals = |n: usize| format!("{} = v.c{n}::{}", columns[n].0, columns[n].1);
    let is_read = list(&equals, " AND ");
    let versions = format!(
        "unnest({}) v({})",
        list(&|n| format!("${}::text[]", n + 1), ", "),
        list(&|n| format!("c{n}"), ", "),
    );
    let read = format!("{versions} WHERE {is_read}");
    let table = table_name(&layout.table);
    let change = match layout.processed.as_ref().filter(|_| !layout.identity.delete_after_read) {
        Some(it) => {
            format!("UPDATE {table} t SET {} = true FROM {read}", quote_identifier(it.name()))
        }
        None => format!("DELETE FROM {table} t USING {read}"),
    };
    // A trigger may have changed the tracking value too.
    let is_primary = |n: &usize| layout.primary_key.iter().any(|it| it == layout.key[*n].name());
    let mut left: Vec<String> = (0..layout.key.len()).filter(is_primary).map(equals).collect();
    left.extend(layout.processed.as_ref().map(unprocessed));
    let count = format!(
        "SELECT count(*) FILTER (WHERE {is_read}), (CASE WHEN bool_or(CASE WHEN {is_read} \
         THEN false ELSE {IS_OWN_VERSION} END) THEN '{REWRITTEN}' ELSE '0' END)::int \
         FROM {table} t, {versions} WHERE {} AND {}",
        may_keep_rows(&table),
        left.join(" AND ")
    );
    [change, count].map(|sql| Statement {
        sql,
        parameters: parameters.clone(),
        kind: StatementKind::Commit,
    })
}

/// Whether a row can outlast the statement that deletes or marks it. Looking for such rows costs
/// more than that statement, whose lock keeps the answer from changing.
fn may_keep_rows(table: &str) -> String {
    format!(
        "(SELECT relkind <> 'r' OR relhassubclass OR relhastriggers OR relhasrules \
         OR relrowsecurity FROM pg_catalog.pg_class WHERE oid = {}::regclass)",
        quote_literal(table)
    )
}

/// An array literal for each of the `width` columns of `versions`.
fn arrays(versions: &[u8], width: usize) -> Vec<String> {
    let mut arrays = vec![String::from("{"); width];
    for (index, value) in Values::new(versions).enumerate() {
        let array = &mut arrays[index % width];
        array.push_str(if index < width { "\"" } else { ",\"" });
        for char in String::from_utf8_lossy(value.unwrap_or_default()).chars() {
            if matches!(char, '"' | '\\') {
                array.push('\\');
            }
            array.push(char);
        }
        array.push('"');
    }
    arrays.into_iter().map(|array| array + "}").collect()
}
