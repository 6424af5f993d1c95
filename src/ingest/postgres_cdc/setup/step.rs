//! Defines the interface of the set-up state machine: the options that it takes, the queries that
//! it asks its caller to run, and its result.

use std::time::Duration;

use super::claim::SlotOwnership;
use super::moves::RowMoves;
use super::resume::{Gap, Saved};
use crate::batch::KnownTable;
use crate::config::{
    AcceptedRisks, CaptureSettings, Decoder, EnvelopePlan, Operations, PartitionBy, Risk,
    RoutingPlan, TableName, TableSelection,
};
use crate::ingest::postgres::catalog::TableFact;
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::position::Timelines;
use crate::pg_wire::Lsn;
use crate::pg_wire::replication::publication_list;

/// A capture's requirements on its database.
#[derive(Clone, Debug)]
pub struct SetupSettings {
    /// Slot, `[a-z0-9_]{1,63}`.
    pub slot: String,
    /// Publication; not used by test_decoding.
    pub publication: String,
    /// The tables to capture.
    pub tables: TableSelection,
    /// Output plugin.
    pub decoder: Decoder,
    /// The operations to capture.
    pub operations: Operations,
    /// The routing columns.
    pub routed: RoutedBy,
    /// The routing columns that the capture has seen in a table, which may have lost them since.
    pub former_routing_columns: Vec<String>,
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
    /// Whether the slot is the capture's own, if it exists.
    pub ownership: SlotOwnership,
    /// The risks that the source accepts.
    pub accepted_risks: AcceptedRisks,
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
    /// With these settings, set-up also checks whether rows can move, and whether their old values
    /// are known.
    pub moves: Option<RowMoves>,
    /// The entries of `snapshot_exclude`, which must match tables.
    pub snapshot_exclude: Vec<TableName>,
    /// Whether Iggy's connector has read the slot, which must then not be created anew.
    pub is_imported: bool,
    /// The lease of a group. The server ends a stream that is silent for so long, so the slot of a
    /// frozen member is free when its capture moves.
    pub lease: Option<Duration>,
    /// Whether the columns are queried in any case, for their types and the primary keys.
    pub needs_types: bool,
    /// The cluster that the column history belongs to, if a reset has forgotten the position. The
    /// history applies only there, because another cluster may give its OIDs to other tables.
    pub forgotten_system_id: Option<u64>,
}

impl SetupSettings {
    /// The default options for a slot and a publication.
    pub fn new(slot: &str, publication: &str) -> SetupSettings {
        SetupSettings {
            slot: slot.to_owned(),
            publication: publication.to_owned(),
            tables: TableSelection::all(),
            decoder: Decoder::PgOutput,
            operations: Operations { insert: true, update: true, delete: true, truncate: true },
            routed: RoutedBy::default(),
            former_routing_columns: Vec::new(),
            payload_column: None,
            streaming: false,
            binary: false,
            row_keys: false,
            failover: false,
            database: None,
            saved: None,
            ownership: SlotOwnership::Own,
            accepted_risks: AcceptedRisks::default(),
            accept_gap: false,
            check: false,
            known: Vec::new(),
            known_by: None,
            active_slack: Duration::from_secs(10),
            create_patience: Duration::from_secs(10),
            create_looks: 30,
            moves: None,
            snapshot_exclude: Vec::new(),
            is_imported: false,
            lease: None,
            needs_types: false,
            forgotten_system_id: None,
        }
    }

    /// The options for a capture without saved state.
    pub(crate) fn of(plan: &CaptureSettings) -> SetupSettings {
        SetupSettings {
            ownership: SlotOwnership::of(plan, None, false),
            accepted_risks: plan.accepted_risks.clone(),
            tables: plan.tables.clone(),
            decoder: plan.decoder,
            operations: plan.operations,
            routed: RoutedBy::of(&plan.routing),
            payload_column: match &plan.envelope {
                EnvelopePlan::Column { column, .. } => Some(column.clone()),
                EnvelopePlan::Record | EnvelopePlan::Flat => None,
            },
            streaming: plan.streaming,
            binary: plan.binary,
            failover: plan.failover,
            lease: plan.lease,
            snapshot_exclude: plan.snapshot_exclude.clone(),
            row_keys: plan.routing.partition_by == PartitionBy::Identity,
            ..SetupSettings::new(&plan.slot, &plan.publication)
        }
    }

    /// The finding for a risk. It is a refusal, or only a warning if the source accepts the risk.
    pub(super) fn risk(
        &self,
        risk: Risk,
        found: impl Into<String>,
        wanted: impl Into<String>,
        fix: impl Into<Fix>,
    ) -> Finding {
        Finding::of_risk(risk, &self.accepted_risks, found, wanted, fix)
    }
}

/// The routing settings that set-up checks against the tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutedBy {
    /// The routing columns.
    pub columns: Vec<String>,
    /// Tables with a fixed destination.
    pub fixed: Vec<TableName>,
}

impl RoutedBy {
    /// Extracts the settings from a plan.
    fn of(plan: &RoutingPlan) -> RoutedBy {
        let RoutingPlan { topic_column, stream_column, partition_key_column, by_table, .. } = plan;
        let mut columns: Vec<String> = Vec::new();
        for column in [topic_column, stream_column, partition_key_column].into_iter().flatten() {
            if !columns.contains(column) {
                columns.push(column.clone());
            }
        }
        RoutedBy { columns, fixed: by_table.iter().map(|(table, _)| table.clone()).collect() }
    }
}

/// The session that a query runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Session {
    /// The ordinary session.
    Query,
    /// The session that will stream: `replication=database`.
    Replication,
}

/// A query of set-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryRequest {
    /// The session to use.
    pub on: Session,
    /// The statement.
    pub sql: String,
    /// Call [`super::Setup::overdue`] if the result has not arrived after this time.
    pub within: Option<Duration>,
}

/// The next step of set-up.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Run this query and pass its result to [`super::Setup::answer`].
    Ask(QueryRequest),
    /// Wait and call [`super::Setup::waited`]; `why` is for status.
    Wait {
        /// How long.
        after: Duration,
        /// The reason for the wait.
        why: String,
    },
    /// The answer of the other session is still to come; `why` is for status.
    Pending {
        /// The reason for the wait.
        why: String,
    },
    /// Save the result, then start streaming.
    Ready(Box<SetupDone>),
    /// The capture cannot start.
    Refused(Box<Finding>),
    /// End of a check.
    Checked(Vec<Finding>),
}

/// Everything a stream starts with.
#[derive(Clone, Debug, PartialEq)]
pub struct SetupDone {
    /// System identifier of the cluster.
    pub system_id: u64,
    /// Its timeline.
    pub timeline: u32,
    /// Its history, for message ids.
    pub timelines: Timelines,
    /// The end of the server's WAL at the time of set-up.
    pub wal_end: Lsn,
    /// Database.
    pub database: String,
    /// Server version, `150004` for 15.4.
    pub version: u32,
    /// The silence after which the server closes a connection; `None` for never.
    pub wal_sender_timeout: Option<Duration>,
    /// Where streaming starts.
    pub start_at: Lsn,
    /// The slot is new.
    pub slot_created: bool,
    /// The start of the new slot, which must be saved before streaming.
    pub consistent_point: Option<Lsn>,
    /// The lost changes, which must be saved before streaming.
    pub gap: Option<Gap>,
    /// The START_REPLICATION command.
    pub start_sql: String,
    /// A hash of all settings that affect how rows are counted.
    pub config_hash: u64,
    /// Values come in binary form.
    pub binary: bool,
    /// What is known of the tables.
    pub facts: Vec<TableFact>,
    /// The findings that do not prevent the start.
    pub notes: Vec<Finding>,
}

/// The options of START_REPLICATION that this version supports and that differ from its defaults.
pub(super) fn start_options(options: &SetupSettings, version: u32) -> Vec<(String, String)> {
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    if options.decoder == Decoder::TestDecoding {
        let flags = ["include-xids", "include-timestamp", "skip-empty-xacts"];
        return flags.map(|name| pair(name, "on")).into();
    }
    let streaming = options.streaming && version >= 140_000;
    let mut pairs = vec![
        pair("proto_version", if streaming { "2" } else { "1" }),
        pair("publication_names", &publication_list(&[&options.publication])),
    ];
    pairs.extend((version >= 140_000).then(|| pair("messages", "true")));
    pairs.extend(streaming.then(|| pair("streaming", "on")));
    pairs.extend((options.binary && version >= 140_000).then(|| pair("binary", "true")));
    pairs
}
