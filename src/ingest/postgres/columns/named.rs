//! Compares the columns that routing reads and that transforms hide with those of a source's
//! tables. With a misspelled name, a filter would pass every row or drop it, and a transform would
//! hide nothing.

use std::collections::BTreeSet;

use crate::config::{ColumnReader, NamedColumn};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres::relation::snake_case;

/// Whether `named` means the column that a table has under this name.
pub(crate) fn is_column(named: &NamedColumn, column: &str) -> bool {
    // A transform applies a name with a dot both as a key and as a path.
    let fits = |key: &str| match named.reader {
        ColumnReader::Hiding(_) => key == named.name || key.split('.').next() == Some(&*named.name),
        _ => key == named.name,
    };
    if named.is_snake_case { fits(&snake_case(column)) } else { fits(column) }
}

/// Reports the first of `named` that is not among `columns`, those of all tables. A migration may
/// add it, so the source waits. `kind` says how the tables are read, such as `captured`.
pub(crate) fn absent<'n>(
    named: impl IntoIterator<Item = &'n NamedColumn>,
    columns: &BTreeSet<&str>,
    kind: &str,
) -> Option<Finding> {
    let is_absent = |it: &&NamedColumn| {
        !it.has_other_origin && !columns.iter().any(|column| is_column(it, column))
    };
    let NamedColumn { name, reader, is_snake_case, .. } = named.into_iter().find(is_absent)?;
    let spelling = if *is_snake_case { "write it in snake case" } else { "case counts" };
    let correct = Fix::setting(format!("correct the name in [sources.<source>] ({spelling})"));
    let ColumnReader::Hiding(transform) = reader else {
        let found = format!("no {kind} table has column {name:?}, by which rows are routed");
        let wanted = "a table that has it: otherwise every row would be routed as if it were NULL";
        let fix = correct.or(Fix::sql("add the column"));
        return Some(Finding::new(Level::Wait, "routing_column", found, wanted, fix));
    };
    let found = format!("{transform} can never match, because no {kind} table has column {name:?}");
    let wanted = "a table that has it: otherwise the column that is meant would not be hidden";
    let restore = "if the column was dropped or renamed, unsent rows may still have it, so add an \
                   empty column of that name until the source has caught up";
    let append = Fix::setting("to append a field, use add_fields");
    let append = if *transform == "update_fields" { append } else { Fix::default() };
    let fix = correct.or(Fix::sql(restore)).or(append);
    Some(Finding::new(Level::Wait, "hidden_column", found, wanted, fix))
}
