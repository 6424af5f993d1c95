//! Warns of the entries of `exclude_tables` and `snapshot_exclude` that match no table.

use super::facts::{read_all, result_set};
use crate::config::TableName;
use crate::config::exclusions::advice_for_unmatched;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::pg_wire::query::Rows;

/// The query returns no more names, and no entry is judged in a database that has as many.
const MAX_NAMES: usize = 65_536;

/// The tables in which migration tools keep their history. The starter file excludes all of them as
/// a precaution, although a database has one at most.
const MIGRATION_TABLES: [&str; 3] =
    ["_prisma_migrations", "django_migrations", "schema_migrations"];

/// The query for the names of all tables.
pub(super) fn sql() -> String {
    format!(
        "SELECT n.nspname AS any_schema, c.relname AS name FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE c.relkind IN ('r', 'p') \
         AND n.nspname !~ '^(pg_|information_schema$)' ORDER BY 1, 2 LIMIT {MAX_NAMES}"
    )
}

/// Judges `entries`, each with the key of its list, by an answer that may include the one to
/// [`sql`].
pub(super) fn unmatched(
    answer: &[Rows],
    entries: &[(&str, TableName)],
) -> Result<Vec<Finding>, Finding> {
    let Some(rows) = result_set(answer, "any_schema") else { return Ok(Vec::new()) };
    let tables = read_all("the tables", rows, |row| row.table("any_schema", "name"))?;
    let names: Vec<String> = tables.iter().map(TableName::to_string).collect();
    let is_unmatched = |(_, entry): &&(&str, TableName)| {
        tables.len() < MAX_NAMES && !tables.iter().any(|it| entry.covers(&it.schema, &it.name))
    };
    // Such an entry is a mistake only if the table exists in another schema.
    let is_precaution = |entry: &TableName| {
        MIGRATION_TABLES.contains(&entry.name.as_str())
            && tables.iter().all(|it| it.name != entry.name)
    };
    let finding = |(key, entry): &(&str, TableName)| {
        let found = format!("the entry {entry} of {key} matches no table, so it keeps nothing out");
        let advice = advice_for_unmatched(&entry.to_string(), &names);
        Finding::new(Level::Warning, "exclusion_unmatched", found, "", advice)
    };
    Ok(entries
        .iter()
        .filter(is_unmatched)
        .filter(|(_, entry)| !is_precaution(entry))
        .map(finding)
        .collect())
}
