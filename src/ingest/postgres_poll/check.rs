//! The queries and findings of `tidegate check` for one polled table. They change nothing.

use super::catalog::PolledLayout;
use super::key::CursorKey;
use super::tracking::HorizonLimits;
use super::{probe, risks, sql};
use crate::config::{PollPlan, TableName};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::pg_wire::ServerError;
use crate::pg_wire::query::Rows;
use crate::time::UnixMicros;

/// A table whose description was accepted.
pub(crate) struct TableCheck<'p> {
    plan: &'p PollPlan,
    layout: PolledLayout,
}

impl<'p> TableCheck<'p> {
    /// Takes the answer to [`super::catalog::query`].
    pub fn new(
        plan: &'p PollPlan,
        table: &TableName,
        answer: Result<Vec<Rows>, ServerError>,
    ) -> Result<TableCheck<'p>, Finding> {
        let rows = answer.map_err(|error| query_failed(table, &error))?;
        Ok(TableCheck { plan, layout: PolledLayout::new(plan, table, &rows)? })
    }

    /// An extended query of a probe and a page of no rows, which the server has to accept.
    pub fn trial(&self) -> Vec<u8> {
        let low = self.plan.initial_offset.as_deref().map(|offset| CursorKey::of([offset]));
        let mut statements = probe::statements(
            (self.plan, &self.layout),
            low.as_ref(),
            HorizonLimits::default(),
            None,
        );
        let page = sql::page(self.plan, &self.layout, (low.as_ref(), None), (0, UnixMicros(0)));
        statements.push(page);
        sql::encode(&self.layout, &statements)
    }

    /// The columns of the table's messages, given the answer to [`TableCheck::trial`].
    pub fn columns(&self, answer: &[Rows]) -> Vec<String> {
        self.layout.message_columns(self.plan, answer.last())
    }

    /// Takes the answer to [`TableCheck::trial`].
    pub fn findings(&self, answer: Result<Vec<Rows>, ServerError>) -> Vec<Finding> {
        let mut findings = self.layout.findings(self.plan);
        findings.extend(match answer {
            Err(error) => Some(query_failed(&self.layout.table, &error)),
            Ok(rows) => {
                probe::has_null_keys(&rows).then(|| risks::null_keys(self.plan, &self.layout))
            }
        });
        findings
    }
}

/// The server has refused a query that reads the table.
pub(super) fn query_failed(table: &TableName, error: &ServerError) -> Finding {
    risks::of_error(table, error).unwrap_or_else(|| {
        Finding::new(Level::Wait, "query_failed", format!("reading {table}: {error}"), "", "")
    })
}
