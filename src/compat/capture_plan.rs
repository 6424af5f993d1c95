//! Keeps [`CapturePlan`] and [`Tables`], the settings of a capture in earlier releases, and
//! converts them from and to the daemon's own.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::SourceKey;
use crate::config::{
    Assertion, CaptureSettings, ClusterPlan, Decoder, EnvelopePlan, OnCorruptState, Operations,
    PostgresPlan, RequireDurable, RouteTest, RoutedPlan, RoutingPlan, Sample, SourceMode,
    TableName, TableSelection,
};

/// Precedes the schema of an excluded table in [`Tables::List`]. No name in Postgres contains it.
const EXCLUSION: char = '\0';

/// `[sources.<key>]` of `kind = "postgres_cdc"`.
#[derive(Clone, Debug)]
pub struct CapturePlan {
    /// The source key: `[a-z0-9_-]`, because it is part of a file name.
    pub key: SourceKey,
    /// Destination cluster.
    pub to: Arc<ClusterPlan>,
    /// The database's address and login.
    pub postgres: Arc<PostgresPlan>,
    /// Replication slot, `[a-z0-9_]{1,63}`. Default `tidegate_<key>`.
    pub slot: String,
    /// Publication. Default: the name of the slot.
    pub publication: String,
    /// The tables to publish.
    pub tables: Tables,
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
    /// Create streams and topics that are missing. Default true.
    pub auto_create: bool,
    /// Consecutive failures before the status is `Degraded`. Default 16.
    pub commit_failure_threshold: u32,
    /// How long a stop waits for the commit in flight. Default 30 s, at most
    /// `drain_timeout`.
    pub commit_stop_grace: Duration,
    /// Pending work that has not moved for this long is `Degraded`. Default 60 s.
    pub degraded_after: Duration,
    /// The first delay after a failure, doubled up to `max_retry_interval`. Default 1 s.
    pub retry_interval: Duration,
    /// Longest wait. Default 30 s.
    pub max_retry_interval: Duration,
    /// The most batches with an outstanding send. Default 8.
    pub max_in_flight_batches: u32,
    /// The size limit of a batch, in bytes. Default 1 MiB.
    pub max_batch_bytes: u32,
    /// The routing rules.
    pub routing: RoutingPlan,
    /// The policy for destinations that may lose acked messages.
    pub require_durable: RequireDurable,
    /// The policy for an unreadable state file.
    pub on_corrupt_state: OnCorruptState,
    /// `[[sources.<key>.tests]]`, in the plans that `parse` and `load` return.
    pub tests: Vec<RouteTest>,
}

impl CapturePlan {
    /// The commit mode, which follows from the kind of source.
    pub fn mode(&self) -> SourceMode {
        SourceMode::Cdc
    }

    /// The capture of a routed source, with those of its tests that a [`RouteTest`] can hold.
    pub(crate) fn of(source: &RoutedPlan) -> Option<Arc<CapturePlan>> {
        let capture = source.capture()?;
        let delivery = &source.delivery;
        let tests = delivery.tests.iter().cloned().filter_map(|test| {
            let Assertion { path, line, sample: Sample { table, row, key, .. }, expect, .. } = test;
            Some(RouteTest { path, line, table: table?, row: row?, key, expect })
        });
        Some(Arc::new(CapturePlan {
            key: capture.key.clone(),
            postgres: Arc::new(capture.postgres.pack()),
            slot: capture.slot.clone(),
            publication: capture.publication.clone(),
            tables: Tables::of(&capture.tables),
            decoder: capture.decoder,
            streaming: capture.streaming,
            binary: capture.binary,
            envelope: capture.envelope.clone(),
            include_metadata: capture.include_metadata,
            snake_case_columns: capture.snake_case_columns,
            numeric_as_string: capture.numeric_as_string,
            operations: capture.operations,
            routing: capture.routing.clone(),
            to: delivery.to.clone(),
            auto_create: delivery.auto_create,
            commit_failure_threshold: delivery.commit_failure_threshold,
            commit_stop_grace: delivery.commit_stop_grace,
            degraded_after: delivery.degraded_after,
            retry_interval: delivery.retry_interval,
            max_retry_interval: delivery.max_retry_interval,
            max_in_flight_batches: delivery.max_in_flight_batches,
            max_batch_bytes: delivery.max_batch_bytes,
            require_durable: delivery.require_durable,
            on_corrupt_state: delivery.on_corrupt_state,
            tests: tests.collect(),
        }))
    }

    pub(crate) fn to_settings(&self) -> Arc<CaptureSettings> {
        Arc::new(CaptureSettings {
            key: self.key.clone(),
            postgres: self.postgres.unpack(),
            slot: self.slot.clone(),
            publication: self.publication.clone(),
            tables: self.tables.to_selection(),
            decoder: self.decoder,
            streaming: self.streaming,
            binary: self.binary,
            envelope: self.envelope.clone(),
            include_metadata: self.include_metadata,
            snake_case_columns: self.snake_case_columns,
            numeric_as_string: self.numeric_as_string,
            operations: self.operations,
            routing: self.routing.clone(),
        })
    }
}

/// `tables`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tables {
    /// `"*"`: all tables of a publication that the operator manages.
    All,
    /// The listed tables, in the order of the file. A `*` in a name stands for any text. They are
    /// followed by the entries of `exclude_tables`, whose schemas begin with NUL.
    List(Vec<TableName>),
}

impl Tables {
    /// Whether the configuration selects this table.
    pub fn includes(&self, schema: &str, name: &str) -> bool {
        self.to_selection().includes(schema, name)
    }

    pub(super) fn of(selection: &TableSelection) -> Tables {
        if *selection == TableSelection::all() {
            return Tables::All;
        }
        let mark = |it: &TableName| TableName {
            schema: format!("{EXCLUSION}{}", it.schema),
            name: it.name.clone(),
        };
        let entries = selection.entries().unwrap_or_default().iter().cloned();
        Tables::List(entries.chain(selection.exclusions().map(mark)).collect())
    }

    pub(super) fn to_selection(&self) -> TableSelection {
        let Tables::List(list) = self else { return TableSelection::all() };
        let mut entries = Vec::new();
        let mut exclusions = Vec::new();
        for entry in list {
            match entry.schema.strip_prefix(EXCLUSION) {
                Some(schema) => exclusions
                    .push(TableName { schema: schema.to_owned(), name: entry.name.clone() }),
                None => entries.push(entry.clone()),
            }
        }
        match entries.is_empty() && !exclusions.is_empty() {
            true => TableSelection::all().without(exclusions),
            false => TableSelection::of(entries).without(exclusions),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_survives_its_released_form() {
        let log = vec![TableName::parse("log").unwrap()];
        let schema = TableSelection::of(vec![TableName::of_schema("public")]);
        for selection in [
            TableSelection::all(),
            TableSelection::of(Vec::new()),
            TableSelection::all().without(log.clone()),
            schema.without(log),
        ] {
            assert_eq!(Tables::of(&selection).to_selection(), selection);
        }
    }
}
