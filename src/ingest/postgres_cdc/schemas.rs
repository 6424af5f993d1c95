//! Finds the tables that the patterns in `tables` select, such as `"sales.*"` or `"app.shop_*"`.
//!
//! A change is captured if its table was in such a schema when it was written. That needs no state.
//! The catalog is read only to report rows that are not sent: set-up validates one
//! [`SchemaInventory`], and the [`SchemaRoster`] compares each with the one before.

mod roster;
mod routes;
#[cfg(test)]
mod tests;

use super::setup::{
    TableOwner, WAL_END, few, fixes, is_own_sql, published_tables, read_all, result_set,
};
use super::unwritable::UnwritableTable;
use crate::batch::{CaptureStatus, KnownTable};
use crate::config::{Decoder, TableName, TableSelection};
use crate::ingest::postgres::finding::{Finding, Level, quoted};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::{Rows, quote_literal};
use crate::status::advice::sql_name;

pub(crate) use roster::{MAX_TABLES, SchemaRoster};
pub(crate) use routes::SchemaRoutes;

/// The settings that a survey depends on.
#[derive(Clone, Copy)]
pub(crate) struct SchemaSelection<'a> {
    pub tables: &'a TableSelection,
    pub decoder: Decoder,
    pub publication: &'a str,
    pub slot: &'a str,
}

/// The configured schemas and their tables at one moment.
#[derive(Debug, Default)]
pub(crate) struct SchemaInventory {
    pub schemas: Vec<Schema>,
    pub tables: Vec<Surveyed>,
    pub wal_end: Lsn,
    pub is_superuser: bool,
    /// The publication exists and lacks `publish_via_partition_root`.
    names_partitions: bool,
    /// The publication is Tidegate's own, and lists the tables of the patterns one by one.
    pub is_listing: bool,
    /// The selected tables that such a list lacks, each with its owner.
    pub unlisted: Vec<(TableName, TableOwner)>,
    /// The tables of such a list that were renamed to an excluded name.
    surplus: Vec<TableName>,
}

/// Decides when set-up runs again to publish new tables or to remove excluded ones: as soon as they
/// appear, and then only now and then, because each set-up interrupts the replication stream.
#[derive(Debug, Default)]
pub(crate) struct NewTables {
    tables: Vec<TableName>,
    /// The number of catalog queries in a row that have found exactly these tables.
    sightings: u32,
    pub needs_setup: bool,
}

impl NewTables {
    /// The catalog queries between two attempts to publish the same tables.
    const RETRY_AFTER: u32 = 6;

    pub fn observe(&mut self, inventory: &SchemaInventory, unwritable: &[UnwritableTable]) {
        let is_safe = |table| !unwritable.iter().any(|it| it.is_part_of(table));
        let fit = inventory
            .unlisted
            .iter()
            .filter(|(table, owner)| *owner == TableOwner::Capture && is_safe(table));
        let tables: Vec<TableName> =
            fit.map(|(table, _)| table).chain(&inventory.surplus).cloned().collect();
        let is_same = tables == self.tables;
        self.sightings = if is_same { (self.sightings + 1) % Self::RETRY_AFTER } else { 0 };
        self.needs_setup = self.sightings == 0 && !tables.is_empty();
        self.tables = tables;
    }
}

#[derive(Debug)]
pub(crate) struct Schema {
    pub name: String,
    /// `None` if the schema does not exist.
    pub oid: Option<u32>,
    /// The publication exists and would not send a new table of the schema.
    is_unpublished: bool,
}

#[derive(Debug)]
pub(crate) struct Surveyed {
    pub oid: u32,
    pub name: TableName,
    pub coverage: Coverage,
    /// The id of the transaction that created the table, or last moved it into its schema. A new
    /// value means that the table has been in another schema meanwhile.
    arrival: u32,
    /// The table was created in its schema and never rewritten, so all its rows are in the WAL.
    /// If names decide what is captured, it was not renamed either, which changes its row type.
    is_original: bool,
    pub is_partition: bool,
}

/// Whether a table's changes are captured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// They are, because of its schema.
    Captured,
    /// Another table answers for them, or the table is listed by name.
    Delegated,
    Unlogged,
    /// A partition whose changes carry a name that is not configured.
    Misnamed,
    /// It is in no configured schema.
    Outside,
}

/// The condition that `column` matches a name in which `*` stands for any text.
fn like(column: &str, pattern: &str) -> String {
    if !pattern.contains('*') {
        return format!("{column} = {}", quote_literal(pattern));
    }
    let escaped = pattern.replace('!', "!!").replace('%', "!%").replace('_', "!_");
    format!("{column} LIKE {} ESCAPE '!'", quote_literal(&escaped.replace('*', "%")))
}

/// The condition that `namespace` matches the schema of an entry and is not a system schema.
fn schema_like(namespace: &str, pattern: &str) -> String {
    let column = format!("{namespace}.nspname");
    format!("{} AND {column} !~ '^(pg_|information_schema$)'", like(&column, pattern))
}

fn any_of(conditions: impl Iterator<Item = String>) -> String {
    format!("(false{})", conditions.flat_map(|it| [" OR ".to_owned(), it]).collect::<String>())
}

/// The condition that `namespace` matches one of these patterns.
pub(super) fn matches_schemas<'a>(
    namespace: &str,
    patterns: impl Iterator<Item = &'a str>,
) -> String {
    any_of(patterns.map(|pattern| schema_like(namespace, pattern)))
}

/// A condition on the columns `schemaname` and `tablename` that every table of `tables` meets, and
/// hardly any other. Names without a `*` form one array, which the server can search quickly.
pub(super) fn may_select(tables: &TableSelection) -> String {
    let covers = |it: &TableName| {
        format!("{} AND {}", like("schemaname", &it.schema), like("tablename", &it.name))
    };
    let is_excluded = any_of(tables.exclusions().map(covers));
    let Some(entries) = tables.entries() else { return format!("NOT {is_excluded}") };
    let (patterns, named): (Vec<&TableName>, Vec<&TableName>) =
        entries.iter().partition(|it| it.is_pattern() || it.is_in_any_schema());
    let is_named = is_named(named.into_iter());
    let matches = any_of(patterns.into_iter().map(covers));
    format!("({is_named} OR {matches}) AND NOT {is_excluded}")
}

/// The condition that the columns `schemaname` and `tablename` name one of these tables.
pub(super) fn is_named<'a>(tables: impl Iterator<Item = &'a TableName>) -> String {
    let names: Vec<String> =
        tables.map(|it| quote_literal(&format!("{}.{}", it.schema, it.name))).collect();
    let names = names.join(", ");
    format!(
        "pg_catalog.concat(schemaname, '.', tablename) = ANY (ARRAY[{names}]::pg_catalog.text[])"
    )
}

/// The condition that `tables` selects table `class` in `namespace`. The partitions of an excluded
/// table are excluded with it.
pub(crate) fn selects(tables: &TableSelection, namespace: &str, class: &str) -> String {
    let covers = |entry: &TableName, namespace: &str, class: &str| {
        let name = like(&format!("{class}.relname"), &entry.name);
        format!("{} AND {name}", schema_like(namespace, &entry.schema))
    };
    let entries = tables.entries().unwrap_or_default().iter();
    let entries = entries.filter(|it| it.is_pattern() || !it.is_in_any_schema());
    let is_included = any_of(entries.map(|entry| covers(entry, namespace, class)));
    if tables.exclusions().next().is_none() {
        return is_included;
    }
    format!(
        "({is_included} AND NOT {} AND NOT ({class}.relispartition AND EXISTS (SELECT \
         FROM pg_catalog.pg_partition_ancestors({class}.oid) x \
         JOIN pg_catalog.pg_class xc ON xc.oid = x.relid \
         JOIN pg_catalog.pg_namespace xn ON xn.oid = xc.relnamespace WHERE {})))",
        any_of(tables.exclusions().map(|entry| covers(entry, namespace, class))),
        any_of(tables.exclusions().map(|entry| covers(entry, "xn", "xc")))
    )
}

impl SchemaSelection<'_> {
    /// Two statements, which also describe the tables with these OIDs wherever they are. `None` if
    /// no schema is configured. pg_depend leads to a publication's schemas on every version.
    pub fn sql(&self, oids: impl Iterator<Item = u32>) -> Option<String> {
        self.tables.schemas().next()?;
        let named = self.tables.schemas().filter(|schema| !schema.contains('*'));
        let schemas = named.map(quote_literal).collect::<Vec<_>>().join(", ");
        let is_matched = matches_schemas("m", self.tables.schemas());
        let is_filtered = self.tables.is_filtered();
        let is_own = is_own_sql("p", self.slot);
        let oids = oids.map(|oid| oid.to_string()).collect::<Vec<_>>().join(", ");
        let publication = match self.decoder {
            Decoder::PgOutput => quote_literal(self.publication),
            Decoder::TestDecoding => "NULL".to_owned(),
        };
        let is_selected = selects(self.tables, "n", "c");
        let published = published_tables(&publication);
        let owner = TableOwner::columns_sql();
        Some(format!(
            "SELECT k.name AS pattern, n.oid, NOT p.pubviaroot AS names_partitions, \
             NOT p.puballtables AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend d \
             JOIN pg_catalog.pg_depend e ON (e.classid, e.objid) = (d.classid, d.objid) \
             WHERE d.refclassid = 'pg_catalog.pg_publication'::pg_catalog.regclass \
             AND e.refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass \
             AND d.refobjid = p.oid AND e.refobjid = n.oid) AND p.oid IS NOT NULL \
             AS is_unpublished, pg_catalog.current_setting('is_superuser') AS is_superuser, \
             {WAL_END} AS wal_end, {is_own} AS is_own \
             FROM (SELECT pg_catalog.unnest(ARRAY[{schemas}]::pg_catalog.text[]) UNION SELECT \
             m.nspname::pg_catalog.text FROM pg_catalog.pg_namespace m WHERE {is_matched}) \
             k (name) \
             LEFT JOIN pg_catalog.pg_namespace n ON n.nspname = k.name \
             LEFT JOIN pg_catalog.pg_publication p ON p.pubname = {publication} ORDER BY 1; \
             WITH RECURSIVE below (id) AS (SELECT h.inhrelid FROM pg_catalog.pg_inherits h \
             JOIN pg_catalog.pg_class c ON c.oid = h.inhparent AND c.relkind = 'p' \
             JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE {is_selected} \
             UNION SELECT h.inhrelid FROM below b \
             JOIN pg_catalog.pg_inherits h ON h.inhparent = b.id), \
             published AS (SELECT relid FROM {published} t) \
             SELECT c.oid AS table_id, n.nspname AS schema, c.relname AS name, \
             c.relkind = 'p' AS is_partitioned, c.relpersistence = 'p' AS is_logged, \
             c.oid IN (SELECT id FROM below) AS is_below, d.xmin AS arrival, \
             c.relfilenode IN (0, c.oid) AND d.xmin = (SELECT a.xmin \
             FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = c.reltype \
             WHERE a.attrelid = c.oid AND a.attnum = -1 \
             AND (NOT {is_filtered} OR t.xmin = a.xmin AND t.cmin = a.cmin)) \
             AS is_original, \
             CASE WHEN c.relispartition AND c.oid NOT IN (SELECT id FROM below) \
             THEN EXISTS (SELECT FROM pg_catalog.pg_partition_ancestors(c.oid) u \
             WHERE u.relid <> c.oid AND u.relid IN (SELECT relid FROM published)) END \
             AS has_other_root, {owner}, \
             c.oid NOT IN (SELECT relid FROM published) AS is_unlisted \
             FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
             LEFT JOIN pg_catalog.pg_depend d ON d.objid = c.oid AND d.objsubid = 0 \
             AND d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass \
             AND d.refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass \
             WHERE c.relkind IN ('r', 'p') AND ({is_selected} \
             OR c.oid IN (SELECT id FROM below) \
             OR c.oid IN (SELECT pg_catalog.unnest(ARRAY[{oids}]::pg_catalog.oid[]))) ORDER BY 1"
        ))
    }

    /// Reads an answer that includes the one to [`SchemaSelection::sql`]; `None` if it does not.
    pub fn read(&self, answer: &[Rows]) -> Result<Option<SchemaInventory>, Finding> {
        let Some(schemas) = result_set(answer, "pattern") else { return Ok(None) };
        let mut inventory = SchemaInventory::default();
        for row in read_all("the schemas", schemas, Ok)? {
            inventory.wal_end = row.parsed("wal_end")?;
            inventory.is_superuser = row.flag("is_superuser")?;
            inventory.names_partitions = row.value("names_partitions") == Some("t");
            inventory.is_listing =
                row.value("is_own") == Some("t") && inventory.must_list(self.tables);
            inventory.schemas.push(Schema {
                name: row.text("pattern")?,
                oid: row.optional("oid")?,
                is_unpublished: row.value("is_unpublished") == Some("t"),
            });
        }
        inventory.is_listing &= inventory.schemas.iter().all(|it| it.is_unpublished);
        let has_roots = self.decoder == Decoder::PgOutput;
        let tables = result_set(answer, "table_id").unwrap_or_default();
        for row in read_all("the tables of the schemas", tables, Ok)? {
            let is = |flag| row.value(flag) == Some("t");
            let name = row.table("schema", "name")?;
            let is_inside = self.tables.by_pattern(&name.schema, &name.name);
            let coverage = match (is_inside, is("is_below")) {
                _ if self.tables.lists(&name.schema, &name.name) => Coverage::Delegated,
                (false, false) => Coverage::Outside,
                _ if is("is_partitioned") && !has_roots => Coverage::Delegated,
                _ if !is("is_logged") => Coverage::Unlogged,
                (_, true) if has_roots => Coverage::Delegated,
                (true, _) if !is("has_other_root") => Coverage::Captured,
                _ => Coverage::Misnamed,
            };
            let is_excluded = self.tables.has_schema(&name.schema)
                && self.tables.excludes(&name.schema, &name.name);
            if inventory.is_listing && is("is_unlisted") && coverage == Coverage::Captured {
                inventory.unlisted.push((name.clone(), TableOwner::read(row)?));
            } else if inventory.is_listing && !is("is_unlisted") && is_excluded {
                inventory.surplus.push(name.clone());
            }
            inventory.tables.push(Surveyed {
                oid: row.parsed("table_id")?,
                name,
                coverage,
                arrival: row.optional("arrival")?.unwrap_or(0),
                is_original: is("is_original"),
                is_partition: is("is_below"),
            });
        }
        Ok(Some(inventory))
    }
}

impl SchemaInventory {
    /// Whether a publication that the capture creates lists the tables of the patterns. Postgres
    /// cannot publish a part of a schema, and lets only a superuser publish a whole one.
    pub fn must_list(&self, tables: &TableSelection) -> bool {
        tables.is_filtered() || !self.is_superuser && tables.schemas().next().is_some()
    }

    /// The schemas that an existing publication has as a whole.
    pub fn published_schemas(&self) -> impl Iterator<Item = &str> {
        self.schemas.iter().filter(|it| !it.is_unpublished).map(|it| it.name.as_str())
    }

    /// The schema that now has the captured tables of a missing one, as after a rename.
    pub fn successor(&self, missing: &str, known: &[KnownTable]) -> Option<&str> {
        let had =
            known.iter().filter(|it| it.custody == CaptureStatus::Captured && it.schema == missing);
        let mut outside = self.tables.iter().filter(|table| table.coverage == Coverage::Outside);
        Some(&outside.find(|table| had.clone().any(|it| it.oid == table.oid))?.name.schema)
    }

    /// The finding if the publication would miss tables of the schemas.
    pub fn unpublished(&self, publication: &str) -> Option<Finding> {
        let alter = format!("ALTER PUBLICATION {}", sql_name(publication));
        if self.is_listing {
            let names: Vec<String> = self.unlisted.iter().map(|it| it.0.to_string()).collect();
            let (table, owner) = self.unlisted.first()?;
            let fix = advice_for_unlisted(table, owner);
            let found = format!("publication {publication:?} does not have {} yet", few(&names));
            return Some(Finding::new(Level::Warning, "table_not_published", found, "", fix));
        }
        let lacking = self.schemas.iter().filter(|it| it.oid.is_some() && it.is_unpublished);
        let list = |text: fn(&str) -> String| -> Vec<String> {
            lacking.clone().map(|schema| text(&schema.name)).collect()
        };
        let mut steps = Vec::new();
        let (code, found) = if lacking.clone().next().is_some() {
            steps.push(format!("{alter} ADD TABLES IN SCHEMA {}", list(sql_name).join(", ")));
            let names = few(&list(|name| TableName::of_schema(name).to_string()));
            let found = format!("`tables` has {names}, and publication {publication:?} does not");
            ("table_not_published", found)
        } else {
            let found = format!("publication {publication:?} names partitions, not their roots");
            ("partition_root", found)
        };
        if self.names_partitions {
            steps.push(format!("{alter} SET (publish_via_partition_root = true)"));
        }
        let wanted = "a publication of the whole schema, with publish_via_partition_root: any \
                      other misses tables or partitions that are created later";
        let fix = Fix::sql(format!(
            "as a superuser: `{}`, and copy by hand what was written before",
            steps.join("; ")
        ))
        .or("list the tables one by one in `tables`");
        (!steps.is_empty()).then(|| Finding::new(Level::Refusal, code, found, wanted, fix))
    }
}

/// The advice for a selected table that the capture's own publication lacks.
fn advice_for_unlisted(table: &TableName, owner: &TableOwner) -> Fix {
    let step = match owner {
        TableOwner::Extension => return fixes::exclude_extension_tables([table]),
        TableOwner::Capture => "wait, because the capture adds it and then sends its rows; a long \
                                transaction on the table delays that"
            .to_owned(),
        TableOwner::Role(_) => format!(
            "make the capture's role a member of the role that owns {}, so that the capture can \
             publish it and send its rows",
            quoted(table)
        ),
        TableOwner::Administrator => format!(
            "change the owner of {} from an administrator to the role that owns the other \
             captured tables, so that the capture can publish it and send its rows",
            quoted(table)
        ),
    };
    Fix::sql(step).or("add it to `exclude_tables`")
}

impl Schema {
    /// The finding if the schema does not exist.
    pub fn missing(&self, level: Level) -> Option<Finding> {
        let fix = Fix::sql(format!("`CREATE SCHEMA {}`", sql_name(&self.name))).or(
            "correct its name (case counts), or leave it out of `tables` once the capture has \
             caught up, which skips its tables from then on",
        );
        let found = format!("there is no schema {:?}", self.name);
        let wanted = "every schema in `tables`";
        self.oid.is_none().then(|| Finding::new(level, "schema_missing", found, wanted, fix))
    }
}

impl Coverage {
    /// The warning for tables with this coverage; `None` if their changes are captured.
    pub fn warning(self, names: &[String]) -> Option<Finding> {
        let (code, what, fix) = match self {
            Coverage::Captured | Coverage::Delegated => return None,
            Coverage::Unlogged => (
                "table_kind",
                "unlogged tables",
                "ALTER TABLE ... SET LOGGED, if their changes are wanted",
            ),
            Coverage::Misnamed => (
                "partition_root",
                "partitions whose changes carry a name that `tables` lacks",
                "add their root to `tables`, or with test_decoding the partitions",
            ),
            Coverage::Outside => (
                "table_left",
                "tables that have left the captured schemas",
                "add them to `tables`, if their changes are still wanted",
            ),
        };
        let found = format!("{what} are not captured: {}", few(names));
        (!names.is_empty()).then(|| Finding::new(Level::Warning, code, found, "", fix))
    }
}
