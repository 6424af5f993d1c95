//! The validated settings of a `kind = "postgres_cdc"` source, which captures changes through
//! logical replication. They are plain values, with every default filled in.

use std::fmt;
use std::sync::Arc;

use super::postgres::PostgresPlan;
use super::routing_plan::{OnAdmissionFailure, RoutingPlan};
use super::selection::NamePattern;
use crate::batch::SourceKey;

/// The most bytes of a name in Postgres.
pub(crate) const MAX_IDENTIFIER_BYTES: usize = 63;

/// `[sources.<key>]` of `kind = "postgres_cdc"`, apart from the settings of its delivery.
#[derive(Clone, Debug)]
pub(crate) struct CaptureSettings {
    /// The source key: `[a-z0-9_-]`, because it is part of a file name.
    pub key: SourceKey,
    /// The database's address and login.
    pub postgres: Arc<PostgresPlan>,
    /// Replication slot, `[a-z0-9_]{1,63}`. Default `tidegate_<key>`.
    pub slot: String,
    /// Whether the capture may read an existing slot without saved state. It may if the file names
    /// the slot, or accepts the risk.
    pub may_adopt_slot: bool,
    /// The risks that the source accepts.
    pub accepted_risks: super::AcceptedRisks,
    /// Publication. Default: the name of the slot.
    pub publication: String,
    /// The tables to publish.
    pub tables: TableSelection,
    /// Output plugin.
    pub decoder: Decoder,
    /// Stream transactions that are still in progress. Default false.
    pub streaming: bool,
    /// Request binary values if every column type has a codec. Default false.
    pub binary: bool,
    /// The format of a message's payload.
    pub envelope: EnvelopePlan,
    /// Put table, operation and times into the payload of `envelope = "record"`. Default true.
    pub include_metadata: bool,
    /// Column names in snake case. Default false.
    pub snake_case_columns: bool,
    /// `numeric_as = "string"`: numeric values as JSON strings. Default false.
    pub numeric_as_string: bool,
    /// Which kinds of change become messages.
    pub operations: Operations,
    /// The routing rules.
    pub routing: RoutingPlan,
    /// `snapshot = "initial"`: send the existing rows of each captured table once.
    pub has_initial_snapshot: bool,
    /// The tables that get no initial snapshot.
    pub snapshot_exclude: Vec<TableName>,
    /// The size up to which a table is sent again if a migration has made its copies wrong.
    pub max_repair_bytes: Option<u64>,
    /// Whether consumers keep the rows of a table partition that is dropped or detached.
    pub keeps_removed_partitions: bool,
    /// Create the slot as a failover slot, which standbys copy.
    pub failover: bool,
    /// The prefixes of the logical messages to deliver.
    pub message_prefixes: Vec<String>,
    /// The lease of the group that shares the capture. The member sets it.
    pub lease: Option<std::time::Duration>,
}

impl CaptureSettings {
    /// A table is read in chunks, and only its UPDATE delivers a row that moves into a chunk that
    /// was already read. The rows of an outbox are events, which keep their keys.
    pub fn snapshots_miss_moves(&self) -> bool {
        !self.operations.update && !matches!(self.envelope, EnvelopePlan::Column { .. })
    }

    /// Whether snapshots could miss rows, and the source has not accepted that.
    pub fn refuses_snapshots(&self) -> bool {
        self.snapshots_miss_moves() && !self.accepted_risks.has(super::Risk::SnapshotWithoutUpdates)
    }
}

/// How upstream retains data that was read. It follows from the kind of source and cannot be
/// configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceMode {
    /// Upstream retains all data until it is committed.
    Cdc,
    /// Upstream is queried repeatedly.
    Polling {
        /// Rows are deleted or marked after they are read.
        destructive: bool,
    },
    /// Upstream cannot deliver the data again.
    Opaque,
}

impl SourceMode {
    /// The default of `on_admission_failure`. Data that upstream discards on commit must not be
    /// dropped by default.
    pub fn usual_admission_failure(self) -> OnAdmissionFailure {
        match self {
            SourceMode::Cdc | SourceMode::Polling { destructive: true } => {
                OnAdmissionFailure::Error
            }
            SourceMode::Polling { destructive: false } | SourceMode::Opaque => {
                OnAdmissionFailure::Drop
            }
        }
    }
}

/// The tables that the keys `tables` and `exclude_tables` select. A `*` in a name stands for any
/// text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableSelection {
    entries: Option<Vec<TableName>>,
    exclusions: Vec<TableName>,
}

impl TableSelection {
    /// `"*"`: all tables of a publication that the operator manages.
    pub fn all() -> TableSelection {
        TableSelection { entries: None, exclusions: Vec::new() }
    }

    /// The tables that these entries of the key `tables` cover.
    pub fn of(entries: Vec<TableName>) -> TableSelection {
        TableSelection { entries: Some(entries), exclusions: Vec::new() }
    }

    /// This selection without the tables that these entries of `exclude_tables` cover.
    pub(crate) fn without(self, exclusions: Vec<TableName>) -> TableSelection {
        TableSelection { exclusions, ..self }
    }

    /// Whether the configuration selects this table.
    pub(crate) fn includes(&self, schema: &str, name: &str) -> bool {
        self.entries().is_none_or(|entries| entries.iter().any(|it| it.covers(schema, name)))
            && !self.excludes(schema, name)
    }

    /// The entries of the key `tables` in the order of the file, or `None` if that is `"*"`.
    pub(crate) fn entries(&self) -> Option<&[TableName]> {
        self.entries.as_deref()
    }

    pub(super) fn entries_mut(&mut self) -> impl Iterator<Item = &mut TableName> {
        self.entries.iter_mut().flatten()
    }

    /// The entries of the key `exclude_tables`.
    pub(crate) fn exclusions(&self) -> impl Iterator<Item = &TableName> {
        self.exclusions.iter()
    }

    /// Whether `exclude_tables` covers this table.
    pub(crate) fn excludes(&self, schema: &str, name: &str) -> bool {
        self.exclusions().any(|entry| entry.covers(schema, name))
    }

    fn patterns(&self) -> impl Iterator<Item = &TableName> {
        self.entries().unwrap_or_default().iter().filter(|entry| entry.is_pattern())
    }

    /// The schema of each pattern. It may itself contain a `*`.
    pub(crate) fn schemas(&self) -> impl Iterator<Item = &str> {
        self.patterns().map(|entry| entry.schema.as_str())
    }

    /// Whether a pattern can select tables of this schema.
    pub(crate) fn has_schema(&self, schema: &str) -> bool {
        self.schemas().any(|pattern| NamePattern::text_matches(pattern, schema))
    }

    /// Whether a pattern selects this table, which may therefore come and go.
    pub(crate) fn by_pattern(&self, schema: &str, name: &str) -> bool {
        self.patterns().any(|entry| entry.covers(schema, name)) && !self.excludes(schema, name)
    }

    /// Whether the configuration selects this table, and not by a pattern.
    pub(crate) fn lists(&self, schema: &str, name: &str) -> bool {
        self.includes(schema, name) && !self.by_pattern(schema, name)
    }

    /// Whether the patterns select something other than whole, named schemas. A publication of
    /// exactly those tables has to list them one by one.
    pub(crate) fn is_filtered(&self) -> bool {
        let has_exclusion = self.exclusions().next().is_some();
        self.patterns().any(|it| has_exclusion || !it.is_schema() || it.schema.contains('*'))
    }
}

/// A table's schema and name as in the catalog: unquoted, with their case kept.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableName {
    /// Schema.
    pub schema: String,
    /// Table name.
    pub name: String,
}

impl TableName {
    /// The entry `schema.*` of `tables`. No configuration can name a table that is called `*`.
    pub(crate) fn of_schema(schema: &str) -> TableName {
        TableName { schema: schema.to_owned(), name: "*".to_owned() }
    }

    /// Whether this entry of `tables` stands for every table of its schema.
    pub(crate) fn is_schema(&self) -> bool {
        self.name == "*"
    }

    /// Whether this entry of `tables` stands for the tables with its name in all schemas.
    pub(crate) fn is_in_any_schema(&self) -> bool {
        self.schema == "*"
    }

    /// Whether this entry of `tables` selects the given table.
    pub(crate) fn covers(&self, schema: &str, name: &str) -> bool {
        NamePattern::text_matches(&self.schema, schema)
            && NamePattern::text_matches(&self.name, name)
    }

    /// Whether this entry of `tables` may select any number of tables, including none. The tables
    /// of `*.name` are instead tracked like listed ones, as Iggy's connector needs it.
    pub(crate) fn is_pattern(&self) -> bool {
        self.name.contains('*') || self.schema.contains('*') && !self.is_in_any_schema()
    }

    /// Whether this is the given table.
    pub fn is(&self, schema: &str, name: &str) -> bool {
        self.schema == schema && self.name == name
    }

    /// Parses `name` (schema `public`) or `schema.name`. Either part may be in double quotes, with
    /// inner quotes doubled: `"my.schema"."We ird"`.
    pub fn parse(text: &str) -> Result<TableName, &'static str> {
        let (first, rest) = identifier(text)?;
        let (schema, name) = match rest.strip_prefix('.') {
            None if rest.is_empty() => ("public".to_owned(), first),
            None => return Err("blanks or signs around a quoted name"),
            Some(rest) => match identifier(rest)? {
                (second, "") => (first, second),
                _ => return Err("more than schema and table"),
            },
        };
        Ok(TableName { schema, name })
    }
}

/// Formats the name in configuration syntax.
impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (separator, part) in [("", &self.schema), (".", &self.name)] {
            f.write_str(separator)?;
            if part.contains(['.', '"']) {
                write!(f, "\"{}\"", part.replace('"', "\"\""))?;
            } else {
                f.write_str(part)?;
            }
        }
        Ok(())
    }
}

/// `decoder`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decoder {
    /// The server's own binary plugin, filtered by a publication.
    PgOutput,
    /// Text lines; every table of the database is decoded and sent.
    TestDecoding,
}

impl Decoder {
    /// The plugin's name.
    pub fn as_str(self) -> &'static str {
        match self {
            Decoder::PgOutput => "pgoutput",
            Decoder::TestDecoding => "test_decoding",
        }
    }
}

/// `envelope`, or `payload_column` with its format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EnvelopePlan {
    /// Table, operation, time, new and old row.
    Record,
    /// The row's columns alone.
    Flat,
    /// One column is the payload.
    Column {
        /// The column's name.
        column: String,
        /// The column's format.
        format: PayloadFormat,
    },
}

/// `payload_format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadFormat {
    /// `bytea`: its bytes.
    Bytea,
    /// The server's text form, whatever the type.
    Raw,
    /// A text column.
    Text,
    /// A `json` column, verbatim.
    JsonDirect,
    /// A `jsonb` column, in the server's text form.
    Jsonb,
}

/// `capture_operations`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operations {
    /// INSERT.
    pub insert: bool,
    /// UPDATE.
    pub update: bool,
    /// DELETE.
    pub delete: bool,
    /// TRUNCATE.
    pub truncate: bool,
}

/// `require_durable`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequireDurable {
    /// Log a warning at the start.
    Warn,
    /// Send nothing to such a destination.
    Refuse,
    /// Do not check durability.
    Off,
}

/// The expected result of a routing test. A `None` field matches anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expectation {
    /// Stream.
    pub stream: Option<String>,
    /// Topic.
    pub topic: Option<String>,
    /// Partition, with `topic_defaults.partitions_count` partitions.
    pub partition: Option<u32>,
    /// `send`, `hold`, `drop` or `dead_letter`.
    pub verdict: Option<String>,
    /// Reason of a verdict other than `send`.
    pub reason: Option<String>,
}

/// Parses one identifier at the start of `text`, and returns it with the rest.
fn identifier(text: &str) -> Result<(String, &str), &'static str> {
    let (name, rest) = match text.strip_prefix('"') {
        None => {
            let end = text.find(['.', '"']).unwrap_or(text.len());
            let (name, rest) = text.split_at(end);
            if name.trim() != name {
                return Err("blanks around a name; quote them if they belong to it");
            }
            (name.to_owned(), rest)
        }
        Some(quoted) => {
            let mut name = String::new();
            let mut chars = quoted.char_indices().peekable();
            loop {
                match chars.next() {
                    None => return Err("a quote that does not end"),
                    Some((_, '"')) if chars.next_if(|(_, c)| *c == '"').is_some() => name.push('"'),
                    Some((at, '"')) => break (name, &quoted[at + 1..]),
                    Some((_, c)) => name.push(c),
                }
            }
        }
    };
    if name.is_empty() {
        return Err("an empty name");
    }
    if name.len() > MAX_IDENTIFIER_BYTES || name.contains('\0') {
        return Err("a name that Postgres cannot have (1 to 63 bytes, no NUL)");
    }
    Ok((name, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_be_read_again_is_dropped_by_default() {
        let polling = |destructive| SourceMode::Polling { destructive };
        for (mode, usual) in [
            (SourceMode::Cdc, OnAdmissionFailure::Error),
            (polling(true), OnAdmissionFailure::Error),
            (polling(false), OnAdmissionFailure::Drop),
            (SourceMode::Opaque, OnAdmissionFailure::Drop),
        ] {
            assert_eq!(mode.usual_admission_failure(), usual, "{mode:?}");
        }
    }

    #[test]
    fn table_names_read_back_as_shown() {
        for (text, schema, name) in [
            ("orders", "public", "orders"),
            ("shop.Orders", "shop", "Orders"),
            ("\"my.schema\".\"We ird\"", "my.schema", "We ird"),
            ("public.\"na\"\"me\"", "public", "na\"me"),
            ("ünï.tbl", "ünï", "tbl"),
        ] {
            let table = TableName::parse(text).unwrap();
            assert!(table.is(schema, name), "{text}: {table:?}");
            assert_eq!(TableName::parse(&table.to_string()), Ok(table), "{text}");
        }
    }

    #[test]
    fn what_is_no_table_name_is_refused() {
        let long = "x".repeat(64);
        for text in ["", ".", "a.", ".b", "a.b.c", "\"a", "\"a\"b", "a\"b\"", " a", "a .b", &long] {
            assert!(TableName::parse(text).is_err(), "{text:?}");
        }
    }
}
