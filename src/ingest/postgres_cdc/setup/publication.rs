//! Keeps a publication that Tidegate has created in line with `tables`.
//!
//! Postgres can publish a whole schema, but neither a part of one nor a table that does not exist.
//! Set-up therefore adds the tables that have appeared, and removes the excluded ones. The rows
//! that a table received before it was added are not in the replication stream, so the table is
//! reported as *joined* and gets a snapshot. A publication that someone else has created is never
//! altered.

use super::additions::{Addition, PendingAdditions};
use super::facts::Table;
use super::{
    LOCK_TIMEOUT, Level, Setup, SetupState, Step, StepResult, TableOwner, few, sql, validate,
};
use crate::config::TableName;
use crate::ingest::postgres::finding::{Finding, quoted};
use crate::ingest::postgres_cdc::schemas::{Coverage, MAX_TABLES};
use crate::pg_wire::ServerError;
use crate::pg_wire::query::quote_literal;
use crate::status::advice::sql_name;

/// The comment by which a capture recognizes a publication that it has created, as an SQL literal.
/// It names the slot, so that a second capture that shares the publication does not alter it.
fn own_comment(slot: &str) -> String {
    quote_literal(&format!("Tidegate maintains this publication for slot {slot}."))
}

/// The condition that the capture of `slot` has created the row `publication` of `pg_publication`.
pub(crate) fn is_own_sql(publication: &str, slot: &str) -> String {
    let comment = own_comment(slot);
    format!("pg_catalog.obj_description({publication}.oid, 'pg_publication') = {comment}")
}

/// What one set-up changes in the publication.
#[derive(Debug, Default)]
pub(super) struct PublicationChange {
    /// The entries of `tables` that this or an earlier attempt has found missing.
    awaited: Vec<TableName>,
    /// The tables that this set-up wants to add.
    wanted: Vec<TableName>,
    pending: PendingAdditions,
    /// The transaction under way. It is `None` during the one that narrows the publication.
    addition: Option<Addition>,
    added: Vec<TableName>,
    last_error: Option<ServerError>,
    /// The actions of `ALTER PUBLICATION` that only take unwanted tables out.
    narrowing: Vec<String>,
    is_planned: bool,
}

impl Setup {
    /// Continues from attempts that waited for these entries of `tables`.
    pub(crate) fn with_awaited(mut self, awaited: Vec<TableName>) -> Setup {
        self.change.awaited = awaited;
        self
    }

    /// The entries that the next attempt must be told about. They include the tables that this one
    /// has added, because those still need a snapshot.
    pub(crate) fn take_awaited(&mut self) -> Vec<TableName> {
        self.change.awaited.append(&mut self.change.added);
        std::mem::take(&mut self.change.awaited)
    }

    /// The tables that may have rows from before they were captured. A table of a pattern also
    /// counts if the saved state lacks it, because an earlier set-up may have added it and crashed.
    pub(crate) fn joined_tables(&self) -> impl Iterator<Item = &TableName> {
        let known = &self.options.known;
        let has_history = self.options.saved.is_some() && known.len() < MAX_TABLES;
        let has_joined = move |it: &&Table| {
            let is_new = self.is_in_list(&it.table) && known.iter().all(|was| was.oid != it.oid);
            self.change.added.contains(&it.table)
                || self.is_awaited(&it.table)
                || has_history && is_new
        };
        let roots = self.tables.iter().filter(|it| it.is_root && !self.is_unlisted(&it.table));
        // An awaited schema may have appeared between the queries for the tables and the schemas.
        let surveyed = self.inventory.tables.iter().filter(|it| it.coverage == Coverage::Captured);
        let late = surveyed.filter(|late| {
            self.is_awaited(&late.name) && self.tables.iter().all(|it| it.oid != late.oid)
        });
        roots.filter(has_joined).map(|it| &it.table).chain(late.map(|it| &it.name))
    }

    pub(super) fn is_unlisted(&self, table: &TableName) -> bool {
        self.inventory.unlisted.iter().any(|(it, _)| it == table)
    }

    /// Whether a pattern selects the table, and the publication has to list it.
    fn is_in_list(&self, table: &TableName) -> bool {
        self.inventory.is_listing && self.options.tables.by_pattern(&table.schema, &table.name)
    }

    fn is_awaited(&self, table: &TableName) -> bool {
        self.change.awaited.iter().any(|entry| entry.covers(&table.schema, &table.name))
    }

    /// Remembers the listed tables and schemas that do not exist and never did.
    pub(super) fn record_awaited(&mut self) {
        let entries = self.options.tables.entries().unwrap_or_default();
        for entry in entries {
            let exists = match entry.is_pattern() {
                true => self
                    .inventory
                    .schemas
                    .iter()
                    .all(|it| it.name != entry.schema || it.oid.is_some()),
                false => {
                    self.tables.iter().any(|it| entry.covers(&it.table.schema, &it.table.name))
                }
            };
            let is_known = self.options.known.iter().any(|it| entry.covers(&it.schema, &it.name));
            if !exists && !is_known && !self.change.awaited.contains(entry) {
                self.change.awaited.push(entry.clone());
            }
        }
    }

    /// Whether set-up is to add this table. A listed table is added only if it is new under its
    /// name, because an operator may have taken any other out on purpose.
    fn must_add(&self, root: &Table, via_root: bool) -> bool {
        let name = &root.table;
        let options = &self.options;
        let is_recreated =
            options.known.iter().any(|it| name.is(&it.schema, &it.name) && it.oid != root.oid);
        let is_new = options.tables.lists(&name.schema, &name.name)
            && (is_recreated || self.is_awaited(name))
            && self.published.iter().all(|it| it.table != *name);
        (is_new || self.is_unlisted(name))
            && root.owner == TableOwner::Capture
            && root.persistence == 'p'
            && (root.kind == 'r' || root.kind == 'p' && via_root)
            && !self.unwritable.iter().any(|table| table.is_part_of(name))
    }

    /// Removes the excluded tables from a list. A whole schema is replaced by its selected tables
    /// in the same transaction, so that those are published without a break.
    fn narrowing(&self) -> Vec<String> {
        let tables = &self.options.tables;
        if !tables.is_filtered() {
            return Vec::new();
        }
        let whole: Vec<&str> = self.inventory.published_schemas().collect();
        let action = |table: &TableName| {
            let TableName { schema, name } = table;
            let verb = match whole.contains(&schema.as_str()) {
                true => tables.includes(schema, name).then_some("ADD"),
                false => {
                    (tables.has_schema(schema) && tables.excludes(schema, name)).then_some("DROP")
                }
            };
            Some(format!("{} TABLE ONLY {}", verb?, quoted(table)))
        };
        let schemas = whole.iter().map(|it| format!("DROP TABLES IN SCHEMA {}", sql_name(it)));
        schemas.chain(self.published.iter().filter_map(|it| action(&it.table))).collect()
    }

    /// The step that alters the publication, if that is due. A check assumes that it has run.
    pub(super) fn alter_publication(&mut self) -> Option<Step> {
        let via_root = self.publications.first().filter(|it| it.is_own)?.via_root;
        if std::mem::replace(&mut self.change.is_planned, true) {
            return None;
        }
        let roots = self.tables.iter().filter(|it| it.is_root && self.must_add(it, via_root));
        let wanted: Vec<TableName> = roots.map(|it| it.table.clone()).collect();
        if self.options.check {
            self.inventory.unlisted.retain(|(it, _)| !wanted.contains(it));
            self.published.extend(wanted.iter().map(super::Published::whole));
            return None;
        }
        let seed = self.identity.as_ref().map_or(0, |identity| identity.wal_end.0);
        self.change.pending = PendingAdditions::new(wanted.clone(), seed);
        self.change.wanted = wanted;
        self.change.narrowing = self.narrowing();
        match self.change.narrowing.is_empty() {
            true => self.next_addition(),
            false => Some(self.ask(SetupState::AlterPublication)),
        }
    }

    fn next_addition(&mut self) -> Option<Step> {
        self.change.addition = Some(self.change.pending.pop()?);
        Some(self.ask(SetupState::AlterPublication))
    }

    /// The lock excludes the transactions that have already written to a table. Their rows would be
    /// neither in the stream nor, if they commit late, in the snapshot.
    pub(super) fn alter_publication_sql(&self) -> String {
        let alter = format!("ALTER PUBLICATION {}", sql_name(&self.options.publication));
        let Some(addition) = &self.change.addition else {
            let actions = self.change.narrowing.join(&format!("; {alter} "));
            return format!("{LOCK_TIMEOUT}; {alter} {actions}");
        };
        let tables: Vec<String> = addition.tables().iter().map(quoted).collect();
        let nowait = if matches!(addition, Addition::Waiting(_)) { "" } else { " NOWAIT" };
        format!(
            "{LOCK_TIMEOUT}; LOCK {} IN SHARE MODE{nowait}; {alter} ADD TABLE ONLY {}",
            tables.join(", "),
            tables.join(", ONLY ")
        )
    }

    /// Handles the end of one transaction that alters the publication.
    pub(super) fn on_altered(&mut self, error: Option<ServerError>) -> StepResult {
        match (self.change.addition.take(), error) {
            (Some(addition), None) => self.change.added.extend_from_slice(addition.tables()),
            (Some(addition), Some(error)) => {
                self.change.pending.handle_failure(addition);
                self.change.last_error = Some(error);
            }
            (None, Some(error)) => {
                let finding = Finding::of_error(self.state.doing(), &error);
                self.findings.push(Finding { level: Level::Warning, ..finding });
            }
            (None, None) => {}
        }
        if let Some(step) = self.next_addition() {
            return Ok(step);
        }
        self.report_failed_additions()?;
        Ok(self.ask(SetupState::Published))
    }

    /// Fails if a table that `tables` names could not be added. The tables of patterns cause only a
    /// warning, because status shows them until a later set-up has added them.
    fn report_failed_additions(&mut self) -> Result<(), Finding> {
        let PublicationChange { wanted, added, last_error, .. } = &self.change;
        let failed: Vec<&TableName> = wanted.iter().filter(|it| !added.contains(it)).collect();
        let Some(error) = last_error.as_ref().filter(|_| !failed.is_empty()) else { return Ok(()) };
        let names: Vec<String> = failed.iter().map(ToString::to_string).collect();
        let doing = format!("adding {} to the publication", few(&names));
        let finding = Finding::of_error(&doing, error);
        if failed.iter().any(|it| !self.is_unlisted(it)) {
            return Err(finding);
        }
        self.findings.push(Finding { level: Level::Warning, ..finding });
        Ok(())
    }

    pub(super) fn create_publication_sql(&self) -> String {
        let options = &self.options;
        let must_list = self.inventory.must_list(&options.tables);
        let roots = self.tables.iter().filter(|it| it.is_root).map(|it| it.table.clone());
        let members = match must_list {
            true => roots.collect(),
            false => options.tables.entries().unwrap_or_default().to_vec(),
        };
        let via_root = must_list || validate::via_root(&self.tables);
        format!(
            "{}; COMMENT ON PUBLICATION {} IS {}",
            sql::create_publication(&options.publication, &members, options.operations, via_root),
            sql_name(&options.publication),
            own_comment(&options.slot)
        )
    }
}
