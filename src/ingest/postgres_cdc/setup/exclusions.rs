//! Finds the entries of `exclude_tables` and `snapshot_exclude` that let through what they were
//! meant to keep out, because they match no table, or a table but not its partitions.

use super::SetupSettings;
use super::facts::{Published, read_all, result_set};
use super::validate::few;
use crate::config::exclusions::{advice_for_unmatched, meant_names};
use crate::config::{Decoder, Risk, TableName};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::query::Rows;

/// The query returns no more names, and no entry is judged in a database that has as many.
const MAX_NAMES: usize = 65_536;

/// The tables in which migration tools keep their history. The starter file excludes all of them as
/// a precaution, although a database has one at most.
const MIGRATION_TABLES: [&str; 3] =
    ["_prisma_migrations", "django_migrations", "schema_migrations"];

/// The query for the names of all tables, each with the root of its partitions or else itself.
pub(super) fn sql() -> String {
    format!(
        "SELECT n.nspname AS any_schema, c.relname AS name, rn.nspname AS top_schema, \
         r.relname AS top_name FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace JOIN pg_catalog.pg_class r \
         ON r.oid = COALESCE(pg_catalog.pg_partition_root(c.oid)::pg_catalog.oid, c.oid) \
         JOIN pg_catalog.pg_namespace rn ON rn.oid = r.relnamespace WHERE c.relkind IN ('r', 'p') \
         AND n.nspname !~ '^(pg_|information_schema$)' ORDER BY 1, 2 LIMIT {MAX_NAMES}"
    )
}

/// Judges `entries`, each with the key of its list, by an answer that may include the one to
/// [`sql`].
pub(super) fn unmatched(
    answer: &[Rows],
    entries: &[(&str, TableName)],
    options: &SetupSettings,
) -> Result<Vec<Finding>, Finding> {
    let Some(rows) = result_set(answer, "any_schema") else { return Ok(Vec::new()) };
    let tables = read_all("the tables", rows, |row| row.table("any_schema", "name"))?;
    let names: Vec<String> = tables.iter().map(TableName::to_string).collect();
    let captured = tables.iter().filter(|it| options.tables.includes(&it.schema, &it.name));
    let captured: Vec<String> = captured.map(TableName::to_string).collect();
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
        let entry = entry.to_string();
        let risk = Risk::ExclusionUnmatched;
        // An entry that resembles no captured table may be meant for one that is created later.
        if meant_names(&entry, &captured).is_empty() {
            let advice = advice_for_unmatched(&entry, &names);
            return Finding::new(Level::Warning, risk.code(), found, "", advice);
        }
        options.risk(risk, found, "", Fix::setting(advice_for_unmatched(&entry, &captured)))
    };
    Ok(entries
        .iter()
        .filter(is_unmatched)
        .filter(|(_, entry)| !is_precaution(entry))
        .map(finding)
        .collect())
}

/// Reports the partitions of excluded tables whose changes arrive under their own names.
pub(super) fn captured_partitions(
    answer: &[Rows],
    published: &[Published],
    options: &SetupSettings,
) -> Result<Option<Finding>, Finding> {
    let Some(rows) = result_set(answer, "any_schema") else { return Ok(None) };
    let tables = read_all("the tables", rows, |row| {
        Ok((row.table("any_schema", "name")?, row.table("top_schema", "top_name")?))
    })?;
    let is_captured = |(table, root): &&(TableName, TableName)| {
        options.tables.excludes(&root.schema, &root.name)
            && options.tables.includes(&table.schema, &table.name)
            && (options.decoder == Decoder::TestDecoding
                || published.iter().any(|it| it.table == *table))
    };
    let names = Vec::from_iter(tables.iter().filter(is_captured).map(|it| it.0.to_string()));
    let found = format!("partitions of an excluded table would be sent: {}", few(&names));
    let fix = Fix::setting("add them to exclude_tables, with a pattern that covers later ones too");
    Ok((!names.is_empty()).then(|| options.risk(Risk::ExcludedPartitions, found, "", fix)))
}
