//! Checks a capture's column settings against the catalog during set-up, and determines which
//! include and exclude lists apply to each captured table. A list also applies to the partitions
//! and the inheriting tables of the table that it names.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::detached::{Orphan, Parent};
use super::facts::{ColumnFact, read_all};
use super::sql::{self, QueriedTables};
use super::validate::Identities;
use crate::config::{ColumnRules, Decoder, TableName};
use crate::ingest::postgres::columns::names::{self, Described};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::columns::guard::TableColumns;
use crate::ingest::postgres_cdc::columns::history::ColumnHistory;
use crate::ingest::postgres_cdc::columns::shapes::TableShape;
use crate::pg_wire::query::Rows;

/// Precedes the advice for a name that matches nothing, once the slot may hold changes.
const IF_DROPPED: &str = "if its table was dropped, keep the list, or the table's last changes are \
                          sent whole: create the table again, empty, until the capture has caught \
                          up, and <restart>";

#[derive(Debug, Default)]
pub(super) struct ColumnCheck {
    pub rules: Arc<ColumnRules>,
    pub history: ColumnHistory,
    /// The result of [`ColumnCheck::validate`].
    pub tables: Vec<TableColumns>,
    /// The table with which the next page of columns begins, after a page that was full.
    pub next_page: Option<TableName>,
}

impl ColumnCheck {
    /// The query about columns. A list also covers the partitions and the inheriting tables of the
    /// table that it names, so with lists two queries about those come first.
    pub fn sql(&self, which: QueriedTables<'_>) -> String {
        let columns = sql::columns_page(which, self.next_page.as_ref());
        match self.rules.lists.is_empty() {
            true => columns,
            false => [sql::shapes(which), sql::ancestors(which), columns].join("; "),
        }
    }

    /// Reads a page of columns. The last table of a full page may be incomplete, so it is left to
    /// the next page.
    pub fn read_page(&mut self, answer: &[Rows]) -> Result<Vec<ColumnFact>, Finding> {
        let mut page = ColumnFact::read(answer)?;
        self.next_page = page.get(sql::COLUMNS_PER_PAGE - 1).map(|last| last.table.clone());
        page.retain(|column| Some(&column.table) != self.next_page.as_ref());
        Ok(page)
    }

    /// Takes the last answer to [`ColumnCheck::sql`]. `catalog` has the columns of all pages.
    pub fn validate(
        &mut self,
        answer: &[Rows],
        catalog: Identities<'_>,
    ) -> Result<Vec<Finding>, Finding> {
        let rules = &*self.rules;
        if rules.is_empty() {
            return Ok(Vec::new());
        }
        let kinship = Inheritance::read(answer, catalog)?;
        let parents = kinship.parents(rules, catalog.columns);
        let mut findings = Vec::new();
        let mut all = Vec::new();
        let mut tables = Vec::new();
        for facts in catalog.columns.chunk_by(|one, other| one.table == other.table) {
            let name = facts[0].table.clone();
            let mut lineage = kinship.lineage(&name);
            let oid = kinship.oids.get(&name).copied();
            let columns: Vec<String> = facts.iter().map(|it| it.name.clone()).collect();
            let traits = oid.and_then(|oid| kinship.traits.get(&oid));
            if let (Some(oid), Some(traits), 1) = (oid, traits, lineage.len()) {
                let orphan =
                    Orphan { oid, name: &name, columns: &columns, has_moved: traits.has_moved };
                let (ancestors, finding) = orphan.ancestors(rules, &self.history, &parents);
                lineage.extend(ancestors);
                findings.extend(finding);
            }
            let filter = rules.filter(&lineage);
            let described = Described { names: &lineage, columns: &columns };
            findings.extend(names::revealed(rules, &filter, described));
            let ancestors = lineage[1..].to_vec();
            all.push((lineage, columns));
            // A table that was created after the query about tables is looked up by its first row.
            let Some(oid) = oid else { continue };
            let numbers = facts.iter().map(|it| it.number).collect();
            let columns = carried(facts, catalog);
            let partitions = kinship.partitions.get(&name).cloned().unwrap_or_default();
            let shape = traits.map(|it| it.shape);
            let table =
                TableColumns { oid, name, ancestors, partitions, shape, filter, columns, numbers };
            findings.extend(self.history.validate(rules, &table));
            findings.extend(excluded_key(&table, facts, catalog));
            tables.push(table);
        }
        let all: Vec<_> = all.iter().map(|(names, columns)| Described { names, columns }).collect();
        let first = if catalog.options.saved.is_some() { IF_DROPPED } else { "" };
        let unmatched = rules.lists.iter().filter_map(|list| names::unmatched(list, &all));
        findings.extend(unmatched.map(|it| Finding { fix: Fix::from(first).or(it.fix), ..it }));
        // From Postgres 18 on, a publication can add generated columns.
        let has = |name: &String| all.iter().any(|table| table.columns.contains(name));
        if !all.is_empty() {
            findings.extend(names::absent_labels(rules, has, catalog.options.check));
        }
        findings.extend(tables.iter().filter_map(|table| unpublished_label(rules, table)));
        self.tables = tables;
        Ok(findings)
    }
}

/// What [`sql::shapes`] says about one table.
struct Traits {
    shape: TableShape,
    has_moved: bool,
    is_parent: bool,
}

/// How the captured tables are related.
#[derive(Default)]
struct Inheritance {
    oids: BTreeMap<TableName, u32>,
    traits: BTreeMap<u32, Traits>,
    ancestors: BTreeMap<TableName, Vec<TableName>>,
    partitions: BTreeMap<TableName, Vec<(u32, TableName)>>,
}

impl Inheritance {
    /// Reads the answer to [`ColumnCheck::sql`].
    fn read(answer: &[Rows], catalog: Identities<'_>) -> Result<Inheritance, Finding> {
        let without_last = |count: usize| &answer[..answer.len().saturating_sub(count)];
        let traits = read_all("tables", without_last(2), |row| {
            let (oid, shape) = TableShape::read(row)?;
            let has_moved = row.flag("has_moved")?;
            let is_parent = row.flag("is_parent")?;
            Ok((oid, Traits { shape, has_moved, is_parent }))
        })?;
        let mut kinship =
            Inheritance { traits: traits.into_iter().collect(), ..Inheritance::default() };
        for (table, ancestor) in read_all("partitions", without_last(1), |row| {
            Ok((row.table("schema", "name")?, row.table("parent_schema", "parent_name")?))
        })? {
            kinship.ancestors.entry(table).or_default().push(ancestor);
        }
        for table in catalog.tables {
            kinship.oids.insert(table.table.clone(), table.oid);
            if !table.is_root {
                let partitions = kinship.partitions.entry(table.root.clone()).or_default();
                partitions.push((table.oid, table.table.clone()));
            }
        }
        Ok(kinship)
    }

    /// The table's name, followed by those of the tables that it is a part of.
    fn lineage(&self, table: &TableName) -> Vec<TableName> {
        let ancestors = self.ancestors.get(table).into_iter().flatten();
        std::iter::once(table).chain(ancestors).cloned().collect()
    }

    /// The parents with a list. A partition stands in for a root that is not captured itself.
    fn parents(&self, rules: &ColumnRules, columns: &[ColumnFact]) -> Vec<Parent> {
        let mut parents = BTreeMap::new();
        for facts in columns.chunk_by(|one, other| one.table == other.table) {
            let traits = self.oids.get(&facts[0].table).and_then(|oid| self.traits.get(oid));
            let is_parent = traits.is_some_and(|it| it.is_parent);
            let lineage = self.lineage(&facts[0].table).split_off(usize::from(!is_parent));
            if !rules.filter(&lineage).is_empty() && (is_parent || !parents.contains_key(&lineage))
            {
                parents.insert(lineage, facts.iter().map(|it| it.name.clone()).collect::<Vec<_>>());
            }
        }
        parents.into_iter().map(|(lineage, columns)| Parent { lineage, columns }).collect()
    }
}

/// The columns of one table, each with whether its changes are certain to carry it.
fn carried(facts: &[ColumnFact], catalog: Identities<'_>) -> Vec<(String, bool)> {
    let published = catalog.published.iter().find(|it| it.table == facts[0].table);
    let unlisted = published.map_or(&[][..], |it| &it.unlisted);
    let sends_generated = catalog.options.decoder != Decoder::PgOutput;
    let is_carried =
        |it: &ColumnFact| !unlisted.contains(&it.name) && (sends_generated || !it.generated);
    facts.iter().map(|it| (it.name.clone(), is_carried(it))).collect()
}

fn unpublished_label(rules: &ColumnRules, table: &TableColumns) -> Option<Finding> {
    let mut columns = table.columns.iter();
    let (column, _) = columns.find(|(name, is_carried)| !is_carried && rules.is_label(name))?;
    let found = format!("{column:?} of {} is generated or not published", table.name);
    let wanted = "a replicated column: otherwise it cannot supply a header or a message id";
    let fix = "publish it; generated columns are replicated only from Postgres 18 on, with \
        publish_generated_columns = stored";
    Some(Finding { level: Level::Warning, ..names::refusal(found, wanted, fix) })
}

/// Reports an excluded column of the key. A table that is keyed by its whole row has none.
fn excluded_key(
    table: &TableColumns,
    facts: &[ColumnFact],
    catalog: Identities<'_>,
) -> Option<Finding> {
    if facts.iter().all(|it| it.full && it.key) {
        return None;
    }
    let column = &facts.iter().find(|it| it.key && !table.filter.sends(&it.name))?.name;
    if catalog.options.row_keys {
        return Some(names::reveals("partition_by = \"identity\"", &table.name, column));
    }
    let found = format!("{column:?} of {} is excluded and part of its key", table.name);
    let wanted = "a key that is sent: without it a change does not identify its row";
    let finding = names::refusal(found, wanted, "nothing, if consumers do not need the key");
    Some(Finding { level: Level::Warning, ..finding })
}
