//! Asks whether the initial snapshot can read each captured table, with the snapshot's own queries.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::database::{Answer, Database, answer, answers};
use crate::config::{CaptureSettings, Decoder, RoutedPlan, TableName};
use crate::ingest::pg_io::{PgCommand, QUERIES_AT_ONCE};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres_cdc::snapshot::catalog;
use crate::net::pg::link::PgLink;
use crate::net::resolve::Resolver;
use crate::pg_wire::query::Rows;

/// Adds to the findings of a database that has answered, if `source` has an initial snapshot.
pub(super) async fn ask(source: &RoutedPlan, database: &mut Database, resolver: Rc<Resolver>) {
    let is_initial = source.capture().is_some_and(|it| it.has_initial_snapshot);
    let (Some(plan), Database::Judged(findings), true) = (source.capture(), database, is_initial)
    else {
        return;
    };
    match PgLink::open(plan.postgres.clone(), false, resolver).await {
        Ok(mut link) => {
            let outcome = judge_tables(source, plan, &mut link, findings).await;
            findings.extend(outcome.err());
            link.close().await;
        }
        Err(cause) => findings.push(unanswered(cause)),
    }
}

/// Fails with a finding that concerns all tables.
async fn judge_tables(
    source: &RoutedPlan,
    plan: &CaptureSettings,
    link: &mut PgLink,
    findings: &mut Vec<Finding>,
) -> Result<(), Finding> {
    let version = link.server().version_num;
    let excluded = source.capture().map_or(&[][..], |it| &it.snapshot_exclude);
    let tables = tables(plan, link).await?.into_iter();
    let is_excluded = |it: &TableName| excluded.iter().any(|by| by.covers(&it.schema, &it.name));
    let tables = Vec::from_iter(tables.filter(|(table, _)| !is_excluded(table)));
    let queries = tables.iter().map(|(table, it)| catalog::describe_sql(table, *it, version));
    let descriptions = answers(link, queries.map(PgCommand::Query), QUERIES_AT_ONCE).await;
    let descriptions = descriptions.map_err(unanswered)?;
    for ((table, _), description) in tables.iter().zip(descriptions) {
        let filter = source.delivery.columns.filter(std::slice::from_ref(table));
        match catalog::layout_in_key_order(table, &filter, &rows_of(description)?) {
            Err(finding) if finding.code == "snapshot_standby" => return Err(finding),
            // Set-up reports a table that is missing.
            Err(finding) if finding.code != "snapshot_table" => findings.push(finding),
            _ => {}
        }
    }
    Ok(())
}

/// The captured tables, each with its publication unless a start has yet to publish it.
async fn tables<'p>(
    plan: &'p CaptureSettings,
    link: &mut PgLink,
) -> Result<BTreeMap<TableName, Option<&'p str>>, Finding> {
    let publication = (plan.decoder == Decoder::PgOutput).then_some(&*plan.publication);
    let published = catalog::read_tables(&rows(link, catalog::tables_sql(publication)).await?)?;
    let mut tables: BTreeMap<_, _> = published.into_iter().map(|it| (it.1, publication)).collect();
    if let (true, Some(listed)) = (tables.is_empty(), plan.tables.entries()) {
        // That list has no partitioned table, and `listed` no table of a pattern.
        let all = catalog::read_tables(&rows(link, catalog::tables_sql(None)).await?)?;
        let listed = listed.iter().filter(|entry| !entry.is_in_any_schema()).cloned();
        let all = all.into_iter().map(|(_, table)| table).chain(listed);
        tables.extend(all.map(|table| (table, None)));
    }
    tables.retain(|table, _| plan.tables.includes(&table.schema, &table.name));
    Ok(tables)
}

async fn rows(link: &mut PgLink, sql: String) -> Result<Vec<Rows>, Finding> {
    rows_of(answer(link, PgCommand::Query(sql)).await.map_err(unanswered)?)
}

fn rows_of(answer: Answer) -> Result<Vec<Rows>, Finding> {
    answer.map_err(|error| Finding::of_error("querying the tables of the snapshot", &error))
}

fn unanswered(why: impl ToString) -> Finding {
    Finding::new(Level::Wait, "query_failed", why.to_string(), "", "check again")
}
