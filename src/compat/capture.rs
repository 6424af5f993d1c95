//! Keeps the released entry points to the parts of a capture. They take [`Tables`], where the
//! daemon uses a `TableSelection`.

use std::time::Duration;

use super::capture_plan::{CapturePlan, Tables};
use crate::batch::KnownTable;
use crate::config::{Decoder, Operations};
use crate::ingest::postgres::relation::Relations;
use crate::ingest::postgres_cdc::setup::{
    Finding, Missed, MissedTable, RoutedBy, Saved, SetupSettings, TableNameQuery,
};
use crate::ingest::postgres_cdc::stream::StreamSettings;
use crate::ingest::postgres_cdc::test_decoding::TableFact;
use crate::ingest::postgres_cdc::{Position, Setup, Stream, lineage};
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;

/// A capture's requirements on its database.
#[derive(Clone, Debug)]
pub struct SetupOptions {
    /// Slot, `[a-z0-9_]{1,63}`.
    pub slot: String,
    /// Publication; not used by test_decoding.
    pub publication: String,
    /// The tables to capture.
    pub tables: Tables,
    /// Output plugin.
    pub decoder: Decoder,
    /// The operations to capture.
    pub operations: Operations,
    /// The routing columns.
    pub routed: RoutedBy,
    /// The column that is the payload.
    pub payload_column: Option<String>,
    /// Stream transactions before their commit.
    pub streaming: bool,
    /// Binary values, if every type has a codec.
    pub binary: bool,
    /// Whether rows are partitioned by their keys.
    pub row_keys: bool,
    /// A slot that standbys copy (from Postgres 17).
    pub failover: bool,
    /// Database of the saved position.
    pub database: Option<String>,
    /// The saved position.
    pub saved: Option<Saved>,
    /// Continue after changes that are lost, and record the gap.
    pub accept_gap: bool,
    /// Only check, and change nothing.
    pub check: bool,
    /// The saved tables.
    pub known: Vec<KnownTable>,
    /// The publication through which the saved tables were read.
    pub known_by: Option<String>,
    /// How long another client of the slot is waited for, beyond wal_sender_timeout.
    pub active_slack: Duration,
    /// How long the creation of a slot may take before its blockers are queried.
    pub create_patience: Duration,
    /// The number of such queries before the creation is aborted.
    pub create_looks: u32,
}

impl SetupOptions {
    /// The default options for a slot and a publication.
    pub fn new(slot: &str, publication: &str) -> SetupOptions {
        SetupOptions::of_settings(SetupSettings::new(slot, publication))
    }

    /// The options for a capture without saved state.
    pub fn of(plan: &CapturePlan) -> SetupOptions {
        SetupOptions::of_settings(SetupSettings::of(&plan.to_settings()))
    }

    fn of_settings(settings: SetupSettings) -> SetupOptions {
        SetupOptions {
            slot: settings.slot,
            publication: settings.publication,
            tables: Tables::of(&settings.tables),
            decoder: settings.decoder,
            operations: settings.operations,
            routed: settings.routed,
            payload_column: settings.payload_column,
            streaming: settings.streaming,
            binary: settings.binary,
            row_keys: settings.row_keys,
            failover: settings.failover,
            database: settings.database,
            saved: settings.saved,
            accept_gap: settings.accept_gap,
            check: settings.check,
            known: settings.known,
            known_by: settings.known_by,
            active_slack: settings.active_slack,
            create_patience: settings.create_patience,
            create_looks: settings.create_looks,
        }
    }
}

impl Setup {
    /// Creates the state machine. Start it with [`Setup::begin`].
    pub fn new(options: SetupOptions) -> Setup {
        Setup::of(SetupSettings {
            slot: options.slot,
            publication: options.publication,
            tables: options.tables.to_selection(),
            decoder: options.decoder,
            operations: options.operations,
            routed: options.routed,
            payload_column: options.payload_column,
            streaming: options.streaming,
            binary: options.binary,
            row_keys: options.row_keys,
            failover: options.failover,
            database: options.database,
            saved: options.saved,
            accept_gap: options.accept_gap,
            check: options.check,
            known: options.known,
            known_by: options.known_by,
            active_slack: options.active_slack,
            create_patience: options.create_patience,
            create_looks: options.create_looks,
        })
    }
}

/// The options for decoding a replication stream.
#[derive(Clone, Debug)]
pub struct StreamOptions {
    /// The output plugin of the replication slot.
    pub decoder: Decoder,
    /// The tables to capture.
    pub tables: Tables,
    /// The operations to capture.
    pub operations: Operations,
    /// Whether column names are converted to snake case.
    pub snake_case_columns: bool,
    /// Whether the server sends values in binary format.
    pub binary: bool,
    /// The hash of the settings that decide how the rows of a transaction are numbered
    /// (`position::config_hash`). A saved position inside a transaction is valid only with
    /// the same hash.
    pub config_hash: u64,
    /// The table definitions that set-up read from the catalog. They are needed because
    /// test_decoding describes only the columns in a line, and pgoutput does not mark the primary
    /// key under REPLICA IDENTITY FULL.
    pub facts: Vec<TableFact>,
    /// The bytes of uncommitted transactions that may stay in memory before they are spilled to
    /// disk.
    pub spool_memory: usize,
}

impl Stream {
    /// Creates the decoder of a replication stream that starts at `position`.
    pub fn new(options: StreamOptions, position: Position) -> Stream {
        let settings = StreamSettings {
            decoder: options.decoder,
            tables: options.tables.to_selection(),
            operations: options.operations,
            snake_case_columns: options.snake_case_columns,
            binary: options.binary,
            config_hash: options.config_hash,
            facts: options.facts,
            spool_memory: options.spool_memory,
        };
        Stream::of(settings, position)
    }
}

impl Relations {
    /// Creates an empty set.
    pub fn new(tables: Tables, snake_case: bool) -> Relations {
        Relations::of(tables.to_selection(), snake_case)
    }
}

/// The configured tables, and the plugin and publication that deliver their changes.
#[derive(Clone, Copy, Debug)]
pub struct Names<'a> {
    /// The configured tables.
    pub tables: &'a Tables,
    /// Output plugin.
    pub decoder: Decoder,
    /// Publication; not used by test_decoding.
    pub publication: &'a str,
}

impl Names<'_> {
    fn with_query<T>(&self, ask: impl FnOnce(TableNameQuery<'_>) -> T) -> T {
        let tables = &self.tables.to_selection();
        ask(TableNameQuery { tables, decoder: self.decoder, publication: self.publication })
    }

    /// The query for the tables of `known` that are still captured; `None` if there are none.
    pub fn sql(&self, known: &[KnownTable]) -> Option<String> {
        self.with_query(|query| query.sql(known))
    }

    /// The first table whose rows no longer arrive.
    pub fn missed(&self, answer: &[Rows]) -> Result<Option<Missed>, Finding> {
        Ok(self.with_query(|query| query.first_missed(answer))?.map(|missed| match missed {
            MissedTable::Unpublished(finding) => Missed::Unpublished(finding.into()),
            MissedTable::Renamed { oid, was, now } => Missed::Renamed { oid, was, now },
        }))
    }

    /// The tables that have the configured names now, in a log that ends at `as_of`.
    pub fn holders(answer: &[Rows], as_of: Lsn) -> Result<Vec<KnownTable>, Finding> {
        Ok(TableNameQuery::read_holders(answer, as_of)?)
    }
}

/// Records that a table has a configured name.
pub fn meet(known: &mut Vec<KnownTable>, tables: &Tables, met: KnownTable) {
    lineage::record_name(known, &tables.to_selection(), met);
}

/// Updates `known` with the tables that set-up found, for a stream that starts at `position`.
pub fn review(known: &mut Vec<KnownTable>, tables: &Tables, facts: &[TableFact], position: Lsn) {
    lineage::reconcile(known, &tables.to_selection(), facts, position);
}
