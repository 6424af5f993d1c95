//! Reports the columns that captured changes may lack, and checks `payload_column`.

use super::super::SetupSettings;
use super::super::facts::{ColumnFact, Published, Server};
use super::{Identities, few};
use crate::config::Decoder;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::pg_wire::value::has_binary_codec;

/// Reports columns whose values may be missing from changes.
pub fn columns(catalog: Identities<'_>, server: &Server) -> Vec<Finding> {
    let Identities { columns, options, .. } = catalog;
    let list = |wanted: &dyn Fn(&&ColumnFact) -> bool| -> Vec<String> {
        let chosen = columns.iter().filter(wanted);
        chosen.map(|column| format!("{}.{}", column.table, column.name)).collect()
    };
    let mut findings = Vec::new();
    let long = list(&|column| column.long && !column.full && !column.generated);
    if options.operations.update && !long.is_empty() {
        findings.push(Finding::new(
            Level::Info,
            "long_values",
            format!("values that an UPDATE does not touch may be left out: {}", few(&long)),
            "",
            match catalog.tables.iter().all(|it| catalog.allows_full(&it.table)) {
                true => {
                    "they are named in `unchanged` and in headers; REPLICA IDENTITY FULL supplies \
                     them at the cost of more WAL"
                }
                false => "they are named in `unchanged` and in headers",
            },
        ));
    }
    let generated = list(&|column| column.generated);
    if options.decoder == Decoder::PgOutput && !generated.is_empty() {
        let fix = if server.version >= 180_000 {
            "the publication's publish_generated_columns = stored adds stored ones; while one is \
             left out, REPLICA IDENTITY FULL makes UPDATE and DELETE fail"
        } else {
            "compute them downstream, or use columns filled by a trigger"
        };
        let found = format!("by default changes lack generated columns: {}", few(&generated));
        findings.push(Finding::new(Level::Info, "generated_columns", found, "", fix));
    }
    let keys = list(&|column| column.generated && column.key && !column.full);
    let is_never_sent = options.decoder == Decoder::PgOutput && server.version < 180_000;
    if is_never_sent && (options.operations.update || options.operations.delete) && !keys.is_empty()
    {
        findings.push(Finding::new(
            Level::Warning,
            "replica_identity",
            format!(
                "the replica identity has generated columns, which are not replicated: {}",
                few(&keys)
            ),
            "a replica identity of replicated columns: without it a DELETE does not identify its \
             row",
            "REPLICA IDENTITY USING INDEX with an index that lacks them, or FULL if no column list \
             applies",
        ));
    }
    findings
}

/// Reports the first column whose type has no binary codec.
pub fn text_only(columns: &[ColumnFact]) -> Option<Finding> {
    let ColumnFact { table, name, type_name, .. } =
        columns.iter().find(|column| !has_binary_codec(column.type_oid))?;
    Some(Finding::new(
        Level::Info,
        "binary",
        format!("values are read in text format: {table}.{name} has type {type_name}"),
        "types with a known binary form for binary = true",
        "nothing, the messages are the same",
    ))
}

/// Reports tables without the payload column, whose first change will stop the capture. This is not
/// a refusal, because the WAL may hold rows from when the column existed.
pub fn payload(columns: &[ColumnFact], options: &SetupSettings) -> Option<Finding> {
    let name = options.payload_column.as_ref()?;
    let tables = columns.chunk_by(|one, other| one.table == other.table);
    let is_sent = |column: &ColumnFact| !column.generated || options.decoder != Decoder::PgOutput;
    let lacking = tables.filter(|table| !table.iter().any(|it| it.name == *name && is_sent(it)));
    let lacking: Vec<String> = lacking.map(|table| table[0].table.to_string()).collect();
    (!lacking.is_empty())
        .then(|| without_payload(name, &format!("the changes of {}", few(&lacking))))
}

fn without_payload(column: &str, place: &str) -> Finding {
    Finding::new(
        Level::Warning,
        "payload_column_missing",
        format!("payload_column {column:?} is not in {place}"),
        "a column of every captured table: a change without it stops the capture",
        "correct the name (case counts), or leave the table out of `tables`; generated columns are \
         replicated only from Postgres 18 on, with publish_generated_columns = stored",
    )
}

/// Reports the data that row filters and column lists exclude. They are deliberate, so this is
/// informational unless the plan needs an excluded column.
pub fn narrowed(catalog: Identities<'_>) -> Vec<Finding> {
    let Identities { published, options, .. } = catalog;
    let mut findings = Vec::new();
    let mut narrowings = Vec::new();
    for Published { table, has_filter, filter, unlisted, .. } in published {
        if !options.tables.includes(&table.schema, &table.name) {
            continue;
        }
        if *has_filter {
            let filter = filter.as_deref().unwrap_or("its row filter applies");
            narrowings.push(format!("{table} only where {filter}"));
        }
        if !unlisted.is_empty() {
            narrowings.push(format!("{table} without ({})", few(unlisted)));
        }
        let place = || format!("the publication's column list of {table}");
        let payload = options.payload_column.as_ref().filter(|name| unlisted.contains(name));
        findings.extend(payload.map(|name| without_payload(name, &place())));
    }
    if !narrowings.is_empty() {
        findings.push(Finding::new(
            Level::Info,
            "publication_filter",
            format!("publication {:?} has {}", options.publication, few(&narrowings)),
            "",
            "rows and columns that the publication filters out are not captured, and no gap is \
             recorded for them",
        ));
    }
    findings
}
