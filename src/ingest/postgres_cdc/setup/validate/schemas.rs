//! Checks the entries of `tables` that capture a whole schema, such as `"sales.*"`.

use super::super::SetupSettings;
use super::super::facts::{ColumnFact, Server};
use super::{Identities, few, names};
use crate::config::{Decoder, TableName};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::schemas::{Coverage, Schema, SchemaInventory, Surveyed};
use crate::status::advice::{sql_name, toml_text};

/// The first version with `FOR TABLES IN SCHEMA`.
pub const SCHEMA_PUBLICATIONS: u32 = 150_000;

/// Reports the schemas that do not exist.
pub fn missing(catalog: Identities<'_>) -> Vec<Finding> {
    let Identities { inventory, options, .. } = catalog;
    // The last rows of a schema that was dropped may still be in the WAL.
    let goes_on = options.saved.is_some() && !catalog.lacks_publication();
    let level = if goes_on { Level::Warning } else { Level::Wait };
    let finding = |schema: &Schema| {
        let missing = schema.missing(level)?;
        Some(renamed(&schema.name, inventory, options).unwrap_or(missing))
    };
    inventory.schemas.iter().filter_map(finding).collect()
}

/// Refuses to pass over the rows of a missing schema whose tables still exist.
fn renamed(was: &str, inventory: &SchemaInventory, options: &SetupSettings) -> Option<Finding> {
    let entries = options.tables.entries()?;
    let now = inventory.successor(was, &options.known)?;
    let heir = TableName::of_schema(now);
    let kept = entries.iter().filter(|it| it.schema != was && it.schema != now).chain([&heir]);
    let list: Vec<String> = kept.map(|it| toml_text(&it.to_string())).collect();
    Some(Finding::refusal(
        "schema_missing",
        format!("there is no schema {was:?} any more, and its tables are in {now:?}"),
        "every schema in `tables`",
        Fix::setting(format!(
            "to capture their rows, set `tables = [{}]` in [sources.<source>]",
            list.join(", ")
        ))
        .or(Fix::sql(format!(
            "rename it back with `ALTER SCHEMA {} RENAME TO {}`",
            sql_name(now),
            sql_name(was)
        )))
        .or("skip them permanently by taking the schema out of `tables`"),
    ))
}

/// Why the server cannot create the publication of these entries, if it is too old. `sql`
/// publishes all tables instead.
pub fn creation(catalog: Identities<'_>, server: &Server, sql: &str) -> Option<Finding> {
    let Identities { inventory, options, .. } = catalog;
    inventory.schemas.first().filter(|_| !inventory.must_list(&options.tables))?;
    (server.version < SCHEMA_PUBLICATIONS).then(|| {
        Finding::refusal(
            "publication_missing",
            format!("{} does not exist, and Postgres 14 cannot publish a schema", names(options)),
            "Postgres 15 or later, or a publication of all tables",
            Fix::from("list the tables one by one")
                .or(Fix::publication("as a superuser: ", sql.to_owned())),
        )
    })
}

/// Checks that the publication covers later tables, and reports what the schemas contain.
pub fn contents(catalog: Identities<'_>, server: &Server) -> Vec<Finding> {
    let Identities { inventory, options, publications, .. } = catalog;
    let mut findings = Vec::from_iter(inventory.unpublished(&options.publication));
    let is_old = server.version < SCHEMA_PUBLICATIONS;
    for finding in findings.iter_mut().filter(|it| is_old && it.code == "table_not_published") {
        finding.fix = "list the tables one by one; Postgres 14 cannot publish a schema, so only a \
                       publication FOR ALL TABLES covers one"
            .into();
    }
    let has_roots = options.decoder == Decoder::PgOutput;
    for coverage in [Coverage::Unlogged, Coverage::Misnamed] {
        // The unlogged partitions of a captured root have a finding already.
        let is_it = |it: &&Surveyed| it.coverage == coverage && !(has_roots && it.is_partition);
        findings.extend(coverage.warning(&shown(inventory.tables.iter().filter(is_it))));
    }
    let is_changed = match publications.first() {
        Some(publication) => publication.operations[1] || publication.operations[2],
        None => has_roots && (options.operations.update || options.operations.delete),
    };
    let is_listing =
        inventory.is_listing || inventory.must_list(&options.tables) && publications.is_empty();
    for Schema { name, .. } in inventory.schemas.iter().filter(|it| it.oid.is_some()) {
        let is_it = |it: &&Surveyed| it.coverage == Coverage::Captured && it.name.schema == *name;
        let entry = TableName::of_schema(name);
        let now = shown(inventory.tables.iter().filter(is_it));
        let now = if now.is_empty() { "no table yet".to_owned() } else { few(&now) };
        let which = if options.tables.is_filtered() { "matching table" } else { "table" };
        let found = format!("{entry} captures {now}, and every {which} that is created there");
        findings.extend(
            options.check.then(|| Finding::new(Level::Info, "schema_tables", found, "", "")),
        );
        findings.extend((is_changed && !is_listing).then(|| later_identity(name)));
    }
    findings
}

/// Warns if partitions arrive under their own names, which the exclusion of a root does not match.
pub fn excluded_partitions(catalog: Identities<'_>) -> Option<Finding> {
    let Identities { options, publications, .. } = catalog;
    let names_partitions =
        options.decoder == Decoder::TestDecoding || publications.iter().any(|it| !it.via_root);
    let has_patterns =
        options.tables.entries().is_none_or(|all| all.iter().any(TableName::is_pattern));
    (names_partitions && has_patterns && options.tables.exclusions().next().is_some()).then(|| {
        Finding::new(
            Level::Warning,
            "excluded_partitions",
            "the changes of a partition arrive under its own name, so excluding a partitioned \
             table does not exclude its rows",
            "",
            "if you exclude such a table, also name its partitions in exclude_tables, as in \
             \"audit*\"",
        )
    })
}

fn shown<'a>(tables: impl Iterator<Item = &'a Surveyed>) -> Vec<String> {
    tables.map(|table| table.name.to_string()).collect()
}

fn later_identity(schema: &str) -> Finding {
    Finding::new(
        Level::Warning,
        "schema_identity",
        format!(
            "every table of schema {schema:?} is published, also one that is created later: \
             without a replica identity, its UPDATE and DELETE fail in the application"
        ),
        "",
        "create each table there with a primary key, and keep scratch tables temporary, unlogged \
         or in another schema",
    )
}

/// Reports the tables of the schemas that lack a routing column which other tables have.
pub fn tables_without_routing_column(catalog: Identities<'_>) -> Vec<Finding> {
    let Identities { columns, options, .. } = catalog;
    let finding = |name: &String| {
        let has = |columns: &[ColumnFact]| columns.iter().any(|column| column.name == *name);
        let tables = columns.chunk_by(|one, other| one.table == other.table);
        let lacking = tables.filter(|table| !has(table)).map(|table| &table[0].table);
        let lacking = lacking.filter(|it| {
            options.tables.by_pattern(&it.schema, &it.name) && catalog.routes_by(it, name)
        });
        let lacking: Vec<String> = lacking.map(TableName::to_string).collect();
        (has(columns) && !lacking.is_empty()).then(|| {
            Finding::new(
                Level::Warning,
                "routing_column",
                format!("rows are routed by column {name:?}, which is not in {}", few(&lacking)),
                "a column of every table: without it a row is routed as if that were NULL",
                "add the column, or give the table a rule or an entry in \
                 [sources.<source>.routing.by_table]",
            )
        })
    };
    catalog.routing_columns().iter().filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::super::super::fixture::{Fake, rows, set};
    use super::super::super::{Finding, Session, Setup, SetupSettings, Step};
    use super::*;
    use crate::config::TableSelection;

    /// The refusal of a start with `sales.*` on Postgres 14.
    fn on_version_14(mut fake: Fake, is_unpublished: &str) -> Option<Finding> {
        set(&mut fake.server, "version", "140011");
        let tables = TableSelection::of(vec![TableName::of_schema("sales")]);
        let mut setup = Setup::new(SetupSettings { tables, ..SetupSettings::new("slot", "pub") });
        let columns = ["pattern", "oid", "is_unpublished", "is_superuser", "wal_end"];
        let schema = ["sales", "7", is_unpublished, "on", "0/5000"].map(|it| Some(it.to_owned()));
        let inventory =
            [rows(&columns, vec![schema.to_vec()]), rows(&["table_id"], vec![])].concat();
        let mut step = setup.begin();
        while let Step::Ask(ask) = &step {
            step = match ask.sql.contains("AS pattern") {
                true => setup.answer(Session::Query, Ok(inventory.clone())),
                false => setup.answer(ask.on, fake.answer(ask)),
            };
        }
        match step {
            Step::Refused(refusal) => Some(*refusal),
            Step::Ready(_) => None,
            _ => panic!("set-up has not ended"),
        }
    }

    #[test]
    fn version_14_needs_a_publication_of_all_tables() {
        for (fake, flag, code) in [
            (Fake::healthy(), "f", "publication_missing"),
            (Fake::set_up(), "t", "table_not_published"),
        ] {
            let refusal = on_version_14(fake, flag).expect(code);
            assert_eq!(refusal.code, code);
            assert!(
                refusal.fix.to_string().contains("FOR ALL TABLES")
                    && !refusal.fix.to_string().contains("IN SCHEMA")
            );
        }
        assert_eq!(on_version_14(Fake::set_up(), "f"), None);
    }
}
