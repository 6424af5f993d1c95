//! Whether the tables that are captured still are those that set-up found. The server says nothing
//! when one of them leaves the publication: its rows just do not come any more.

use super::facts::{Answer, Record};
use super::finding::{Finding, Level};
use super::{judge, sql};
use crate::config::{Decoder, TableName, Tables};
use crate::ingest::postgres_cdc::test_lines::TableFact;
use crate::pg_wire::query::Rows;

/// The tables that the configuration names, and by what their changes come.
#[derive(Clone, Copy, Debug)]
pub struct Names<'a> {
    /// Which.
    pub tables: &'a Tables,
    /// Output plugin.
    pub decoder: Decoder,
    /// Publication; not used by test_decoding.
    pub publication: &'a str,
}

impl Names<'_> {
    /// The question about the tables of `facts`; `None` if every table is captured.
    pub fn sql(&self, facts: &[TableFact]) -> Option<String> {
        let publication = (self.decoder == Decoder::PgOutput).then_some(self.publication);
        let is_asked = matches!(self.tables, Tables::List(_)) && !facts.is_empty();
        is_asked.then(|| sql::names(facts, publication))
    }

    /// The first table whose rows do not come any more.
    pub fn missed(&self, answer: &[Rows]) -> Result<Option<Finding>, Finding> {
        let found = Answer::new("captured tables", answer).read(|row| self.judge(row))?;
        Ok(found.into_iter().flatten().next())
    }

    fn judge(&self, row: Record<'_>) -> Result<Option<Finding>, Finding> {
        let table = row.table("schema", "name")?;
        let now = row.value("now_name").map(|_| row.table("now_schema", "now_name")).transpose()?;
        let now = now.filter(|now| !self.tables.includes(&now.schema, &now.name));
        // One that was dropped has no rows to miss.
        if row.flag("is_there")? && !row.flag("is_published")? {
            return Ok(Some(self.unpublished(&table, now.as_ref())));
        }
        // pgoutput tells of a new name with the first row that comes under it.
        let now = now.filter(|_| self.decoder == Decoder::TestDecoding);
        Ok(now.map(|now| renamed(&table, &now)))
    }

    fn unpublished(&self, table: &TableName, now: Option<&TableName>) -> Finding {
        let mut finding = judge::unpublished(table, self.publication);
        if let Some(now) = now {
            finding.found.push_str(&format!("; the table that had this name is {now} now"));
        }
        finding.fix.push_str(
            "; then restart the source, and copy by hand what was written to it in between",
        );
        finding
    }
}

fn renamed(table: &TableName, now: &TableName) -> Finding {
    Finding::new(
        Level::Refusal,
        "table_renamed",
        format!("{table} was renamed to {now}, which `tables` does not name"),
        "tables that keep their names: rows under another one are left out",
        "name it in `tables` as well, or leave its rows out, and restart; copy by hand what was \
         written to it in between",
    )
}
