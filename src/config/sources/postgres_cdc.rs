//! Reads the settings of a `kind = "postgres_cdc"` source, which captures changes through logical
//! replication: the database, the tables to capture, and the format of the payload.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{SourcePlan, SourceTable, delivery, policy};
use crate::config::column_rules::{ColumnRules, column_name, label_key};
use crate::config::describe::Used;
use crate::config::exclusions::{PATTERN_RULES, as_pattern, looks_like_regex};
use crate::config::postgres::{ConnInfoError, PostgresPlan, TargetSession};
use crate::config::reader::{ExpandedText, FindingText, Section, short, words};
use crate::config::routed::Dialect;
use crate::config::routing::{changes, moves, prefixes, read_routing, template};
use crate::config::{
    AcceptedRisks, CaptureSettings, Decoder, DeliveryPlan, EnvelopePlan, MAX_IDENTIFIER_BYTES,
    Operations, PartitionBy, PayloadFormat, Risk, TableName, TableSelection,
};
use crate::secret::Secret;

const TABLES_EXAMPLE: &str = "write tables = [\"public.orders\"], or \"*\" for a publication made \
                              by hand";

pub(super) fn read(table: &SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)> {
    let SourceTable { key, section, .. } = *table;
    let postgres = read_connection(section);
    let names = read_names(key, section);
    let tables = read_tables(section).map(|tables| exclude_tables(section, tables));
    let (envelope, dialect) = read_envelope(section, true).unzip();
    let dialect = dialect.unwrap_or_default();
    let operations = read_operations(section, dialect != Dialect::Own);
    let routing = read_routing(section, tables.as_ref());
    let (decoder, streaming, binary) = read_decoding(section, dialect);
    let has_initial_snapshot = policy(section, "snapshot", &[("never", false), ("initial", true)]);
    let max_repair_bytes = read_max_repair_bytes(section, has_initial_snapshot);
    let keeps_removed_partitions =
        policy(section, "on_partition_removed", &[("repair", false), ("keep_rows", true)]);
    let snapshot_exclude = read_patterns(section, "snapshot_exclude");
    let failover = section.boolean_or("failover", false);
    let message_prefixes = prefixes::read(section);
    let mut delivery = DeliveryPlan { dialect, ..delivery::read(table, routing)? };
    let binary = binary && !reads_text(section, &delivery, envelope.as_ref());
    section.record("binary", Used::Value(binary.into()));
    if binary && delivery.routing.partition_by == PartitionBy::Auto {
        delivery.routing.partition_by = PartitionBy::Table;
    }
    delivery.has_columns_in_payload = !matches!(envelope, Some(EnvelopePlan::Column { .. }));
    delivery.template = template::read(section, tables.as_ref()?);
    delivery.update_rules();
    prefixes::route(section, &mut delivery, &message_prefixes);
    moves::complete(section, &mut delivery, envelope.as_ref()?, operations?);
    delivery.changes = changes::read(section, &delivery, envelope.as_ref()?, operations?);
    let tables = resolve_any_schema(section, tables?, decoder, &delivery.columns);
    let (slot, publication) = names?;
    let mut postgres = postgres?;
    // A failover slot can be read only on a primary, so its capture passes over the standbys.
    if failover && postgres.target == TargetSession::Any {
        postgres.target = TargetSession::Primary;
    }
    let capture = CaptureSettings {
        key: key.into(),
        postgres: Arc::new(postgres),
        slot,
        may_adopt_slot: section.has("slot") || delivery.accepted_risks.has(Risk::ForeignSlot),
        accepted_risks: delivery.accepted_risks.clone(),
        publication,
        tables,
        decoder,
        streaming,
        binary,
        envelope: envelope?,
        include_metadata: section.boolean_or("include_metadata", true),
        snake_case_columns: section.boolean_or("snake_case_columns", false),
        numeric_as_string: read_numeric_as_string(section),
        operations: operations?,
        routing: delivery.routing.clone(),
        has_initial_snapshot,
        snapshot_exclude,
        max_repair_bytes,
        keeps_removed_partitions,
        failover,
        message_prefixes,
        lease: None,
    };
    if has_initial_snapshot && capture.refuses_snapshots() {
        refuse_snapshot_without_updates(section);
    }
    Some((delivery, SourcePlan::PostgresCdc(Arc::new(capture))))
}

fn refuse_snapshot_without_updates(section: &Section<'_>) {
    let seen = "capture_operations lacks UPDATE, so a snapshot misses a row whose key is changed \
                meanwhile, or any updated row of a table without a key";
    let remedy = "give each table a replica identity, and then add UPDATE to capture_operations \
                  and to the publication";
    let advice = AcceptedRisks::advice(Risk::SnapshotWithoutUpdates, remedy, section);
    section.fail("snapshot", words(seen, "a capture of UPDATE", advice));
}

fn read_max_repair_bytes(section: &Section<'_>, has_initial_snapshot: bool) -> Option<u64> {
    let limit = section.size("max_repair_bytes")?;
    let has_row_headers = section.value("row_headers").and_then(|it| it.get_ref().as_bool());
    let decoder = section.value("decoder").and_then(|it| it.get_ref().as_str());
    if has_initial_snapshot && has_row_headers == Some(true) && decoder != Some("test_decoding") {
        return Some(limit);
    }
    let expected = "snapshot = \"initial\" and row_headers = true, with the decoder pgoutput";
    let advice = "set those keys, or remove max_repair_bytes";
    section.warn("max_repair_bytes", words("it is ignored", expected, advice));
    None
}

/// Refuses an entry `*.name` next to a list of columns that covers only one of its tables. With
/// pgoutput the entry becomes the pattern `**.name`, because a publication cannot track a name.
fn resolve_any_schema(
    section: &Section<'_>,
    mut tables: TableSelection,
    decoder: Decoder,
    columns: &ColumnRules,
) -> TableSelection {
    for entry in tables.entries_mut().filter(|it| it.is_in_any_schema() && !it.is_pattern()) {
        if let Some(list) = columns.lists.iter().find(|list| list.tables.name == entry.name) {
            let seen = format!("{entry} next to {list}, which would not cover the other schemas");
            let advice = "list each table with its schema";
            section.fail("tables", words(seen, "\"schema.table\"", advice));
        }
        if decoder == Decoder::PgOutput {
            entry.schema.push('*');
        }
    }
    tables
}

/// Applies `exclude_tables`, which must leave something of each entry of `tables`.
fn exclude_tables(section: &Section<'_>, tables: TableSelection) -> TableSelection {
    const KEY: &str = "exclude_tables";
    let tables = tables.without(read_patterns(section, KEY));
    let entries = tables.entries().unwrap_or_default();
    for entry in entries.iter().filter(|it| tables.excludes(&it.schema, &it.name)) {
        let seen = format!("it excludes all of {entry}, which `tables` has");
        let advice = "remove the entry from one of the two lists";
        section.fail(KEY, words(seen, "some of the tables of a pattern", advice));
    }
    tables
}

/// Reads an optional list of tables and patterns.
pub(in crate::config) fn read_patterns(section: &Section<'_>, key: &str) -> Vec<TableName> {
    let texts = section.texts(key, &format!("write {key} = [\"public.log\"]")).unwrap_or_default();
    let mut entries = Vec::new();
    for (at, text) in &texts {
        match parse_entry(text) {
            Ok(entry) => entries.push(entry),
            Err(said) => section.fail_at(*at, key, said),
        }
    }
    entries
}

/// `decoder`, `streaming` as far as it can be used, and `binary`.
fn read_decoding(section: &Section<'_>, dialect: Dialect) -> (Decoder, bool, bool) {
    let decoder = [("pgoutput", Decoder::PgOutput), ("test_decoding", Decoder::TestDecoding)];
    let decoder = policy(section, "decoder", &decoder);
    let streaming = policy(section, "streaming", &[("off", false), ("on", true)]);
    let binary = section.boolean_or("binary", false);
    let has_messages = prefixes::is_listed(section);
    let is_debezium = dialect == Dialect::Debezium;
    for (key, on) in [
        ("streaming", streaming),
        ("binary", binary),
        ("message_prefixes", has_messages),
        ("envelope", is_debezium),
    ] {
        if on && decoder == Decoder::TestDecoding {
            let advice = "remove it, or set decoder = \"pgoutput\"";
            section.fail(
                key,
                words(
                    "set for test_decoding",
                    "pgoutput, the decoder that supports this key",
                    advice,
                ),
            );
        }
    }
    // A streamed logical message carries the id of the top-level transaction, even if a savepoint
    // emitted it (seen on 15 and 18). A spooled row does not keep its LSN.
    let conflict = match (has_messages, is_debezium) {
        (true, _) => "message_prefixes: a streamed message does not name its savepoint",
        (_, true) => "envelope = \"debezium\", which needs the LSN of each change",
        _ => return (decoder, streaming, binary),
    };
    if streaming {
        let advice = "the server keeps each transaction until its commit; remove streaming";
        section.warn("streaming", words(format!("ignored next to {conflict}"), "\"off\"", advice));
        section.record("streaming", Used::Value("off".into()));
    }
    (decoder, false, binary)
}

/// Whether routing, partitioning or the payload needs the text form of a column. Values are then
/// requested as text, with a warning if the file says `binary = true`.
fn reads_text(section: &Section<'_>, plan: &DeliveryPlan, envelope: Option<&EnvelopePlan>) -> bool {
    let routing = &plan.routing;
    let has_rule_column = plan.rules.written_values().iter().any(|it| it.name.column().is_some());
    let keys = [
        ("routing.topic_column", routing.topic_column.is_some()),
        ("routing.stream_column", routing.stream_column.is_some()),
        ("routing.partition_key_column", routing.partition_key_column.is_some()),
        ("routing.partition_by", routing.partition_by == PartitionBy::Identity),
        ("routing.rules", has_rule_column),
    ];
    let by = keys.into_iter().find_map(|(key, is_read)| is_read.then_some(key));
    let has_row_headers = section.value("row_headers").and_then(|it| it.get_ref().as_bool());
    let by = by.or((has_row_headers == Some(true)).then_some("row_headers"));
    let by = by.or_else(|| label_key(section));
    let column = matches!(envelope, Some(EnvelopePlan::Column { .. })).then_some("payload_column");
    let foreign = match plan.dialect {
        Dialect::Own => None,
        Dialect::Iggy => Some("envelope = \"iggy\""),
        Dialect::Debezium => Some("envelope = \"debezium\""),
    };
    let Some(by) = by.or(column).or(foreign) else { return false };
    if section.boolean("binary") == Some(true) {
        let seen = format!("binary = true next to {by}, which reads values as text");
        let advice = "values are read in text format, and the messages are the same; remove binary";
        section.warn("binary", words(seen, "no setting that needs values in text format", advice));
    }
    true
}

// The text may hold a password, so neither findings nor the parser's errors show it.
pub(super) fn read_connection(section: &Section<'_>) -> Option<PostgresPlan> {
    if !section.has("connection") {
        let expected = "a connection URI or key=value string, such as \
                        \"postgresql://tidegate@db:5432/shop?sslmode=verify-full\"";
        let advice = "add connection, and password = \"${file:/path}\" if it needs one";
        section.fail("connection", words("the key is missing", expected, advice));
        return None;
    }
    let password = section.credential("password");
    let ExpandedText { value, shown } = section.text("connection")?;
    let text = Secret::from(value);
    let _shown = Secret::from(shown);
    let mut login = match PostgresPlan::parse(text.expose(), password.as_ref().map(Secret::expose))
    {
        Ok(login) => login,
        Err(ConnInfoError { seen, expected, advice }) => {
            section.fail("connection", words(seen, expected, advice));
            return None;
        }
    };
    if let Some(secrets) = section.credentials() {
        login = login.following_files(section).with_passfile(secrets);
        if let Some(ConnInfoError { seen, expected, advice }) = login.apply_default_roots(secrets) {
            let risk = Risk::UnverifiedCertificate;
            if AcceptedRisks::read(section).has(risk) {
                section.warn("connection", words(seen, expected, advice));
            } else {
                let advice = AcceptedRisks::advice(risk, &advice, section);
                section.fail("connection", words(seen, expected, advice));
            }
        }
    }
    for warning in &login.warnings {
        let advice = "correct the connection, or what it names";
        section.warn(
            "connection",
            words(warning.clone(), "connection settings that cause no warning", advice),
        );
    }
    login.cleartext_allowed_without_tls = section.boolean_or("allow_cleartext_password", false);
    Some(login)
}

/// Slot and publication.
fn read_names(key: &str, section: &Section<'_>) -> Option<(String, String)> {
    let usual = format!("tidegate_{}", key.replace('-', "_"));
    let slot = match section.text("slot") {
        Some(text) => Some(text),
        None if section.has("slot") => None,
        None => Some(ExpandedText { value: usual.clone(), shown: usual }),
    };
    let slot = slot.and_then(|text| {
        let fits = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_');
        if (1..=MAX_IDENTIFIER_BYTES).contains(&text.value.len()) && text.value.bytes().all(fits) {
            return Some(text.value);
        }
        let seen = format!("{:?} is not a valid slot name", short(&text.shown));
        let advice = "write slot = \"…\"; Postgres takes no other names for slots";
        section.fail("slot", words(seen, "1 to 63 of a-z, 0-9 and '_'", advice));
        None
    });
    let publication = match section.text("publication") {
        Some(text) => Some(text),
        None if section.has("publication") => None,
        None => slot.clone().map(|slot| ExpandedText { value: slot.clone(), shown: slot }),
    };
    let publication = publication.and_then(|text| {
        let name = &text.value;
        if (1..=MAX_IDENTIFIER_BYTES).contains(&name.len()) && !name.contains('\0') {
            return Some(text.value);
        }
        let seen = format!("{:?} is not a valid publication name", short(&text.shown));
        section.fail("publication", words(seen, "1 to 63 bytes", "correct the name"));
        None
    });
    let (slot, publication) = slot.zip(publication)?;
    section.record_default("slot", slot.as_str());
    section.record_default("publication", publication.as_str());
    Some((slot, publication))
}

fn read_tables(section: &Section<'_>) -> Option<TableSelection> {
    let list = section.value("tables").map(|value| value.get_ref().as_array());
    let is_empty = list.is_none_or(|list| list.is_some_and(|list| list.is_empty()));
    if is_empty && prefixes::is_listed(section) {
        return Some(TableSelection::of(Vec::new()));
    }
    let expected = "the tables to capture, as \"schema.table\", or \"*\"";
    section.require("tables", expected, TABLES_EXAMPLE)?;
    if section.is_text("tables") {
        let text = section.text("tables")?;
        if text.value == "*" {
            return Some(TableSelection::all());
        }
        let seen = format!("{:?} alone", short(&text.shown));
        let advice = match parse_entry(&text) {
            Ok(_) => TABLES_EXAMPLE.replace("\"public.orders\"", &format!("{:?}", text.shown)),
            Err(_) => TABLES_EXAMPLE.to_owned(),
        };
        section.fail("tables", words(seen, expected, advice));
        return None;
    }
    read_table_list(section, expected, TABLES_EXAMPLE, parse_entry).map(TableSelection::of)
}

/// `tables` as a list of distinct names.
pub(super) fn read_table_list(
    section: &Section<'_>,
    expected: &str,
    example: &str,
    parse: fn(&ExpandedText) -> Result<TableName, FindingText>,
) -> Option<Vec<TableName>> {
    let texts = section.texts("tables", example)?;
    if texts.is_empty() {
        section.fail("tables", words("an empty list", expected, example));
        return None;
    }
    let mut tables: Vec<TableName> = Vec::new();
    let mut patterns = Vec::new();
    let mut names = BTreeSet::new();
    let mut good = true;
    for (at, text) in &texts {
        let said = match parse(text) {
            Ok(table) => {
                let overlaps = |it: &&TableName| {
                    it.covers(&table.schema, &table.name) || table.covers(&it.schema, &it.name)
                };
                let has_wildcard = table.is_pattern() || table.is_in_any_schema();
                // A new name can overlap only with a pattern.
                let is_new_name = !has_wildcard && names.insert(table.clone());
                let others = if is_new_name { &patterns } else { &tables };
                let seen = match others.iter().find(overlaps) {
                    Some(other) if *other == table => format!("{table} is listed twice"),
                    Some(other) => format!("{other} and {table} overlap"),
                    None => {
                        patterns.extend(has_wildcard.then(|| table.clone()));
                        tables.push(table);
                        continue;
                    }
                };
                words(seen, "each table once", "remove one of the two")
            }
            Err(said) => said,
        };
        section.fail_at(*at, "tables", said);
        good = false;
    }
    good.then_some(tables)
}

pub(super) fn read_numeric_as_string(section: &Section<'_>) -> bool {
    policy(section, "numeric_as", &[("number", false), ("string", true)])
}

/// Parses a table name, in which `*` stands for any text.
fn parse_entry(text: &ExpandedText) -> Result<TableName, FindingText> {
    let shown = short(&text.shown);
    match TableName::parse(&text.value) {
        Ok(_) if text.value == "*" => {
            let advice = "write \"public.*\" for that schema, or \"*.*\" for all schemas";
            Err(words(format!("{shown:?} has no schema"), "\"schema.*\"", advice))
        }
        Ok(entry) if entry.is_pattern() && is_system_schema(&entry.schema) => {
            let seen = format!("{shown:?} is a system schema");
            Err(words(seen, "a schema whose changes Postgres decodes", "remove it"))
        }
        Ok(entry) => Ok(entry),
        Err(_) if looks_like_regex(&text.value) => {
            let seen = format!("{shown:?} looks like a regular expression");
            let pattern = short(&as_pattern(&text.shown));
            let advice = match TableName::parse(&pattern) {
                Ok(_) if !pattern.contains([',', '|', '[']) => format!("write {pattern:?}"),
                _ => "list each table or pattern as an entry of its own".to_owned(),
            };
            Err(words(seen, "a name in which * stands for any text", advice))
        }
        Err(problem) => {
            let advice = format!(
                "write schema.table, with double quotes around a part that has a dot in it; \
                 {PATTERN_RULES}"
            );
            Err(words(format!("{shown:?} has {problem}"), "a table as \"schema.table\"", advice))
        }
    }
}

fn is_system_schema(schema: &str) -> bool {
    schema.starts_with("pg_") || schema == "information_schema"
}

/// Whether `text` is a table's name without a schema.
pub(in crate::config) fn is_bare(text: &str) -> bool {
    TableName::parse(&format!("schema.{text}")).is_ok()
}

/// Parses a table name.
pub fn parse_table(text: &ExpandedText) -> Result<TableName, FindingText> {
    let advice = if text.value.contains('*') {
        "list the tables one by one; patterns are allowed only in the lists of tables of a \
         source with kind = \"postgres_cdc\""
    } else {
        "write schema.table; double quotes around a part that has a dot in it"
    };
    TableName::parse(&text.value)
        .and_then(|table| {
            let pattern = table.schema.contains('*') || table.name.contains('*');
            if pattern { Err("a pattern") } else { Ok(table) }
        })
        .map_err(|problem| {
            let seen = format!("{:?} has {problem}", short(&text.shown));
            words(seen, "a table as \"schema.table\"", advice)
        })
}

/// The envelope, and whose layout its record has.
pub(super) fn read_envelope(
    section: &Section<'_>,
    is_capture: bool,
) -> Option<(EnvelopePlan, Dialect)> {
    let envelopes = [
        ("record", EnvelopeWord::Record(Dialect::Own)),
        ("flat", EnvelopeWord::Flat),
        ("iggy", EnvelopeWord::Record(Dialect::Iggy)),
        ("debezium", EnvelopeWord::Record(Dialect::Debezium)),
    ];
    let envelope = section.choice("envelope", &envelopes[..3 + usize::from(is_capture)]);
    let format = [
        ("text", PayloadFormat::Text),
        ("bytea", PayloadFormat::Bytea),
        ("raw", PayloadFormat::Raw),
        ("json_direct", PayloadFormat::JsonDirect),
        ("jsonb", PayloadFormat::Jsonb),
    ];
    let format = section.choice("payload_format", &format);
    if section.has("payload_column") {
        let column = column(section, "payload_column");
        if section.has("envelope") {
            let advice = "keep payload_column for one column as the payload, or envelope";
            section.fail("envelope", words("envelope next to payload_column", "one", advice));
            return None;
        }
        let expected = "\"text\", \"bytea\", \"raw\", \"json_direct\" or \"jsonb\"";
        let advice = "add payload_format: what the column holds";
        section.require("payload_format", expected, advice)?;
        return Some((EnvelopePlan::Column { column: column?, format: format? }, Dialect::Own));
    }
    if section.has("payload_format") {
        let advice = "add payload_column, or remove payload_format";
        let seen = "payload_format without payload_column";
        section.fail("payload_format", words(seen, "both or neither", advice));
        return None;
    }
    section.record_default("envelope", "record");
    match (section.has("envelope"), envelope) {
        (false, _) => Some((EnvelopePlan::Record, Dialect::Own)),
        (_, Some(EnvelopeWord::Record(dialect))) => Some((EnvelopePlan::Record, dialect)),
        (_, Some(EnvelopeWord::Flat)) => Some((EnvelopePlan::Flat, Dialect::Own)),
        (true, None) => None,
    }
}

#[derive(Clone, Copy)]
enum EnvelopeWord {
    Record(Dialect),
    Flat,
}

/// A column's name.
pub fn column(section: &Section<'_>, key: &str) -> Option<String> {
    column_name(section, key, section.text(key)?)
}

/// Iggy's source and Debezium send no TRUNCATE, so with their envelopes that is no default.
fn read_operations(section: &Section<'_>, is_foreign: bool) -> Option<Operations> {
    let example = "write capture_operations = [\"INSERT\", \"UPDATE\", \"DELETE\", \"TRUNCATE\"]";
    let mut usual = vec!["INSERT", "UPDATE", "DELETE"];
    usual.extend((!is_foreign).then_some("TRUNCATE"));
    section.record_default("capture_operations", usual);
    if !section.has("capture_operations") {
        return Some(Operations {
            insert: true,
            update: true,
            delete: true,
            truncate: !is_foreign,
        });
    }
    let texts = section.texts("capture_operations", example)?;
    let mut found = Operations { insert: false, update: false, delete: false, truncate: false };
    let mut good = !texts.is_empty();
    if texts.is_empty() {
        let said = words("no operation", "at least one", example);
        section.fail("capture_operations", said);
    }
    for (at, text) in &texts {
        match text.value.to_ascii_uppercase().as_str() {
            "INSERT" => found.insert = true,
            "UPDATE" => found.update = true,
            "DELETE" => found.delete = true,
            "TRUNCATE" => found.truncate = true,
            _ => {
                let expected = "\"INSERT\", \"UPDATE\", \"DELETE\" or \"TRUNCATE\"";
                let seen = format!("{:?} is unknown here", short(&text.shown));
                section.fail_at(*at, "capture_operations", words(seen, expected, "correct it"));
                good = false;
            }
        }
    }
    good.then_some(found)
}
