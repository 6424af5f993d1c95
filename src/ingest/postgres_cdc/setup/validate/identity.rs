//! Checks that each table's replica identity suits the publication and the payload.
//!
//! Postgres rejects the application's UPDATE and DELETE statements in two cases: if the
//! publication's column list lacks a column of the identity (so FULL cannot be used with a list),
//! and if its row filter uses a column outside the identity.
//!
//! A captured DELETE carries the identity's columns. If the identity of an outbox table includes
//! the payload column, deleting a row therefore publishes its event a second time.

use twox_hash::XxHash3_64;

use super::super::facts::{ColumnFact, Publication, Published, Table};
use super::super::{RoutedBy, SetupSettings};
use super::{few, quoted};
use crate::config::rules::RuleSet;
use crate::config::{Decoder, Operations, TableName};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::schemas::SchemaInventory;
use crate::ingest::postgres_cdc::unwritable::UnwritableTable;
use crate::status::advice::{is_inert, sql_name};

/// What set-up knows about the captured tables.
#[derive(Clone, Copy)]
pub struct Identities<'a> {
    pub tables: &'a [Table],
    pub columns: &'a [ColumnFact],
    pub publications: &'a [Publication],
    pub published: &'a [Published],
    pub inventory: &'a SchemaInventory,
    pub unwritable: &'a [UnwritableTable],
    pub options: &'a SetupSettings,
    /// The source's rules, whose columns `options` does not list.
    pub rules: Option<&'a RuleSet>,
}

impl Identities<'_> {
    /// The columns by which the rows of any table are routed, each once.
    pub fn routing_columns(&self) -> Vec<String> {
        let mut columns = self.options.routed.columns.clone();
        let values = self.rules.into_iter().flat_map(RuleSet::written_values);
        for name in values.filter_map(|value| value.name.column()) {
            if !columns.iter().any(|column| column == name) {
                columns.push(name.to_owned());
            }
        }
        columns
    }

    /// Whether the rows of `table` are routed by this column.
    pub fn routes_by(&self, table: &TableName, column: &String) -> bool {
        let RoutedBy { columns, fixed } = &self.options.routed;
        columns.contains(column) && !fixed.contains(table) || self.is_read_by_rule(table, column)
    }

    /// Whether a written rule that rows of `table` can reach reads this column.
    pub fn is_read_by_rule(&self, table: &TableName, column: &str) -> bool {
        let reads =
            |it: &RuleSet| it.written_columns_of(&table.schema, &table.name).contains(&column);
        self.rules.is_some_and(reads)
    }

    /// The level of a refusal of `table`. A table that was created in a captured schema must not
    /// stop the others, so a capture that has run before only warns of it.
    pub fn refusal_level(&self, table: &TableName) -> Level {
        let is_running = self.options.saved.is_some() && !self.options.check;
        let goes_on = is_running && self.options.tables.by_pattern(&table.schema, &table.name);
        if goes_on { Level::Warning } else { Level::Refusal }
    }

    /// Whether the capture needs a publication that does not exist.
    pub fn lacks_publication(&self) -> bool {
        self.options.decoder == Decoder::PgOutput && self.publications.is_empty()
    }

    /// Tables whose publication makes the application's UPDATE and DELETE fail. That does not keep
    /// a capture from starting, but `check` must not pass it.
    pub fn conflicts(&self) -> Vec<Finding> {
        if !self.publications.iter().any(|it| it.operations[1] || it.operations[2]) {
            return Vec::new();
        }
        let level = if self.options.check { Level::Refusal } else { Level::Warning };
        let finding = |published: &Published| {
            let table = &published.table;
            let found = format!(
                "UPDATE and DELETE of {table} fail in the application: {}",
                self.conflict(published)?
            );
            let wanted = "a column list that has the replica identity, and a replica identity \
                          that has the columns of the row filter";
            let fix = self.widen(table, &self.routing_columns());
            Some(Finding::new(level, "publication_identity", found, wanted, fix))
        };
        self.published.iter().filter_map(finding).collect()
    }

    fn conflict(&self, published: &Published) -> Option<String> {
        // This spares most tables the searches below, which read the columns of all tables.
        if !published.has_list && published.unlisted.is_empty() && published.filtered.is_empty() {
            return None;
        }
        let table = &published.table;
        if self.holders(table).any(|it| it.identity == 'f') {
            let text = "the publication has a column list, and the replica identity is FULL";
            return published.has_list.then(|| text.to_owned());
        }
        self.columns_of(table).find_map(|ColumnFact { name, key, .. }| match key {
            true if published.unlisted.contains(name) => {
                Some(format!("the column list lacks {name:?} of the replica identity"))
            }
            false if published.filtered.contains(name) => {
                Some(format!("the row filter reads {name:?}, which the replica identity lacks"))
            }
            _ => None,
        })
    }

    /// An outbox whose DELETE carries the payload. `deletes_old`: `on_row_moved` needs that.
    pub fn repeated_events(&self, deletes_old: bool) -> Option<Finding> {
        let name = self.options.payload_column.as_ref()?;
        let carried = self.columns.iter().filter(|it| it.name == *name && (it.key || it.full));
        let tables: Vec<String> = carried.map(|it| it.table.to_string()).collect();
        (self.options.operations.delete && !tables.is_empty()).then(|| {
            let mut fix = capture_only(Operations { delete: false, ..self.options.operations });
            if deletes_old {
                fix += ", and set `on_row_moved = \"update_only\"` in [sources.<source>.routing]";
            }
            Finding::new(
                Level::Warning,
                "payload_repeated",
                format!("a DELETE of {} sends payload_column {name:?} again", few(&tables)),
                "one message for each event",
                fix,
            )
        })
    }

    /// Returns the remedies that give a table a replica identity with its key and these columns.
    pub fn widen(&self, table: &TableName, columns: &[String]) -> Fix {
        let published = self.published.iter().find(|it| it.table == *table);
        let Some(published) = published.filter(|it| it.has_list) else {
            return match self.options.payload_column {
                Some(_) => self.index(table, columns, published).unwrap_or_else(|| self.inserts()),
                None => self.full(table),
            };
        };
        let other = match self.options.payload_column {
            Some(_) => self.inserts(),
            None => self.full_without_list(published),
        };
        self.index(table, columns, Some(published)).unwrap_or_default().or(other)
    }

    /// The alternatives with which an UPDATE carries the old values of these columns. There may be
    /// none.
    pub fn old_values(&self, table: &TableName, columns: &[String]) -> Fix {
        let published = self.published.iter().find(|it| it.table == *table);
        let listed = published.filter(|it| it.has_list);
        // From Postgres 18 on, FULL makes UPDATE fail if a generated column is not published.
        let generates = self.options.decoder == Decoder::PgOutput
            && self.columns_of(table).any(|it| it.generated);
        if listed.is_none() && !generates {
            return self.full(table);
        }
        // An index takes no json, and makes the INSERT of a long value fail.
        let has_payload = self.options.payload_column.iter().any(|it| columns.contains(it));
        let index = self.index(table, columns, published).filter(|_| !has_payload);
        let full = listed.filter(|_| !generates).map(|it| self.full_without_list(it));
        index.unwrap_or_default().or(full.unwrap_or_default())
    }

    /// Returns the remedies for a table without a replica identity. An existing index comes before
    /// FULL, which writes more WAL. Capturing only inserts comes last, because it skips changes.
    pub fn identify(&self, table: &Table) -> Fix {
        let name = quoted(&table.table);
        let wider = self.widen(&table.table, &[]);
        let inserts = self.inserts();
        if table.has_key {
            let default = Fix::sql(format!("`ALTER TABLE {name} REPLICA IDENTITY DEFAULT`"));
            return default.or(wider).or(inserts);
        }
        // FULL comes late, because no snapshot can read a table in the order of such a key.
        if let Some(key) = &table.deferrable_key {
            return use_unique_index(table).or(key.remedies()).or(wider).or(inserts);
        }
        // The index may lack a column that the routing or the publication needs.
        let is_narrowed =
            |it: &Published| it.table == table.table && (it.has_list || it.has_filter);
        let is_enough =
            self.routing_columns().is_empty() && !self.published.iter().any(is_narrowed);
        let fix = match is_enough {
            true => use_unique_index(table).or(wider),
            false => wider.or(use_unique_index(table)),
        };
        fix.or(format!("ALTER TABLE {name} ADD PRIMARY KEY with columns of your choice"))
            .or(inserts)
    }

    /// Whether REPLICA IDENTITY FULL on a table would neither fail nor repeat events.
    pub fn allows_full(&self, table: &TableName) -> bool {
        self.options.payload_column.is_none()
            && !self.published.iter().any(|it| it.table == *table && it.has_list)
    }

    /// Returns the remedy that stops capturing and publishing the operations that need an identity.
    fn inserts(&self) -> Fix {
        let operations = Operations { update: false, delete: false, ..self.options.operations };
        let publish = self.publications.first().map_or_else(String::new, |it| {
            let kept = if it.operations[3] { "insert, truncate" } else { "insert" };
            format!("`ALTER PUBLICATION {} SET (publish = '{kept}')` and ", sql_name(&it.name))
        });
        Fix::setting(format!(
            "if no reader of the publication needs the UPDATE or DELETE of any table, {publish}{}",
            capture_only(Operations { insert: true, ..operations })
        ))
    }

    fn full_without_list(&self, published: &Published) -> Fix {
        let republish = self.republish(published, None);
        let full = self.full(&published.table);
        Fix::sql(format!("publish every column with {republish}, then {full}"))
    }

    fn full(&self, table: &TableName) -> Fix {
        let alter = |it: &Table| format!("ALTER TABLE {} REPLICA IDENTITY FULL", quoted(&it.table));
        let statements: Vec<String> = self.holders(table).map(alter).collect();
        Fix::sql(format!("`{}` (more WAL)", statements.join("; ")))
    }

    /// A unique index of the key, the row filter's columns and `more`; `None` without a key.
    fn index(
        &self,
        table: &TableName,
        more: &[String],
        published: Option<&Published>,
    ) -> Option<Fix> {
        self.holders(table).find(|it| it.has_key || it.has_index)?;
        self.columns_of(table).find(|it| it.key)?;
        let is_filtered = |name| published.is_some_and(|it| it.filtered.contains(name));
        let columns = self.columns_of(table);
        let columns =
            columns.filter(|it| it.key || more.contains(&it.name) || is_filtered(&it.name));
        let columns: Vec<&ColumnFact> = columns.collect();
        let list = sql_list(columns.iter().copied());
        let required = columns.iter().filter(|it| !it.key).map(|it| {
            format!("ALTER TABLE {} ALTER {} SET NOT NULL", quoted(table), sql_name(&it.name))
        });
        let mut statements: Vec<String> = required.collect();
        let condition = match statements.is_empty() {
            true => "",
            false => "if the application writes no NULL to these columns, ",
        };
        for name in self.holders(table).map(|it| quoted(&it.table)) {
            let hash = XxHash3_64::oneshot(format!("{name}{list}").as_bytes());
            let index = format!("identity_{:08x}", hash >> 32);
            statements
                .push(format!("CREATE UNIQUE INDEX IF NOT EXISTS {index} ON {name} ({list})"));
            statements.push(format!("ALTER TABLE {name} REPLICA IDENTITY USING INDEX {index}"));
        }
        let lacking = published.filter(|it| columns.iter().any(|c| it.unlisted.contains(&c.name)));
        let first = lacking.map_or_else(String::new, |published| {
            let is_listed =
                |it: &&ColumnFact| !it.generated && !published.unlisted.contains(&it.name);
            let wider = self.columns_of(table).filter(|it| is_listed(it) || columns.contains(it));
            format!("{}, then ", self.republish(published, Some(sql_list(wider))))
        });
        let statements = statements.join("; ");
        Some(Fix::sql(format!("{condition}{first}`{statements}` (blocks writes while it runs)")))
    }

    /// Publishes a table with another column list or none. `SET TABLE` would drop the other tables.
    fn republish(&self, published: &Published, list: Option<String>) -> String {
        let name = sql_name(&self.options.publication);
        let table = quoted(&published.table);
        let list = list.map_or_else(String::new, |list| format!(" ({list})"));
        let add = format!("ALTER PUBLICATION {name} ADD TABLE ONLY {table}{list}");
        let add = match &published.filter {
            None if !published.has_filter => add,
            Some(filter) if is_inert(filter) => format!("{add} WHERE ({filter})"),
            _ => {
                return format!("DROP TABLE and {add} and its row filter, in one transaction");
            }
        };
        format!("`BEGIN; ALTER PUBLICATION {name} DROP TABLE ONLY {table}; {add}; COMMIT`")
    }

    /// The tables whose identity counts for `table`: its partitions, then itself.
    pub(super) fn holders(&self, table: &TableName) -> impl Iterator<Item = &Table> {
        let leaves =
            self.tables.iter().filter(move |it| it.root == *table && !it.is_root && it.kind == 'r');
        leaves.chain(self.tables.iter().find(|it| it.table == *table))
    }

    fn columns_of(&self, table: &TableName) -> impl Iterator<Item = &ColumnFact> {
        self.columns.iter().filter(move |it| it.table == *table)
    }
}

/// Returns the remedy that makes an existing unique index the replica identity, if one is suitable.
pub fn use_unique_index(Table { table, unique_index, .. }: &Table) -> Fix {
    unique_index.as_deref().map(sql_name).map_or_else(Fix::default, |index| {
        Fix::sql(format!("`ALTER TABLE {} REPLICA IDENTITY USING INDEX {index}`", quoted(table)))
    })
}

fn sql_list<'a>(columns: impl Iterator<Item = &'a ColumnFact>) -> String {
    columns.map(|it| sql_name(&it.name)).collect::<Vec<_>>().join(", ")
}

/// The setting that captures these operations.
pub fn capture_only(Operations { insert, update, delete, truncate }: Operations) -> String {
    let all = [(insert, "INSERT"), (update, "UPDATE"), (delete, "DELETE"), (truncate, "TRUNCATE")];
    let names: Vec<&str> =
        all.into_iter().filter_map(|(is_on, name)| is_on.then_some(name)).collect();
    format!("set `capture_operations = {names:?}` in [sources.<source>]")
}
