//! Whether the tables that are captured still are those that set-up found. The server says nothing
//! when one of them leaves the publication: its rows just do not come any more.

use super::facts::{Answer, Record};
use super::finding::Finding;
use super::{judge, sql};
use crate::batch::{Custody, KnownTable};
use crate::config::{Decoder, TableName, Tables};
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

/// A table whose rows do not come any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missed {
    /// The server does not send them.
    Unpublished(Finding),
    /// It sends them under a name that is not configured.
    Renamed {
        /// The table's number.
        oid: u32,
        /// Its configured name.
        was: TableName,
        /// Its name now.
        now: TableName,
    },
}

impl Names<'_> {
    /// The question about those of `known` whose rows are owed; `None` without any.
    pub fn sql(&self, known: &[KnownTable]) -> Option<String> {
        let publication = (self.decoder == Decoder::PgOutput).then_some(self.publication);
        let is_owed =
            |table: &&KnownTable| matches!(table.custody, Custody::Captured | Custody::Disputed);
        let owed: Vec<&KnownTable> = known.iter().filter(is_owed).collect();
        (!owed.is_empty()).then(|| sql::names(&owed, publication))
    }

    /// The first table whose rows do not come any more.
    pub fn missed(&self, answer: &[Rows]) -> Result<Option<Missed>, Finding> {
        let found = Answer::new("captured tables", answer).read(|row| self.judge(row))?;
        Ok(found.into_iter().flatten().next())
    }

    fn judge(&self, row: Record<'_>) -> Result<Option<Missed>, Finding> {
        let table = row.table("schema", "name")?;
        let now = row.value("now_name").map(|_| row.table("now_schema", "now_name")).transpose()?;
        let now = now.filter(|now| !self.tables.includes(&now.schema, &now.name));
        // One that was dropped has no rows to miss.
        if row.flag("is_there")? && !row.flag("is_published")? {
            return Ok(Some(Missed::Unpublished(self.unpublished(&table, now.as_ref()))));
        }
        // pgoutput tells of a new name with the first row that comes under it.
        let now = now.filter(|_| self.decoder == Decoder::TestDecoding);
        now.map(|now| Ok(Missed::Renamed { oid: row.parsed("id")?, was: table, now })).transpose()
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
