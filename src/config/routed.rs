//! The validated settings of a routed source, which is any source other than an exactly-once
//! mirror. They consist of the delivery settings that all kinds of source share, and the settings
//! of the particular kind.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::capture_plan::{EnvelopePlan, RequireDurable, TableSelection};
use super::column_rules::ColumnRules;
use super::plan::{ClusterPlan, OnCorruptState};
use super::postgres::PostgresPlan;
use super::routing::template::TableTemplate;
use super::routing_plan::{KeyEncoding, PartitionBy, RoutingPlan};
use super::rules::RuleSet;
use super::sources::SourcePlan;
use super::sources::http::HttpPlan;
use super::sources::iggy_routed::RoutedMirrorPlan;
use super::sources::postgres_poll::PollPlan;
use super::{Assertion, CaptureSettings, OnRowMoved, RouteTransform, Selector, Transform};
use crate::batch::{SourceKey, TopicName};

/// A source that the routed feed runs: every kind but the mirror.
#[derive(Clone, Debug)]
pub(crate) struct RoutedPlan {
    /// The value of `kind`.
    pub kind: &'static str,
    pub delivery: Arc<DeliveryPlan>,
    pub source: SourcePlan,
    /// A state file of Iggy's connectors runtime, from which a new source takes its position.
    pub import_state: Option<std::path::PathBuf>,
}

impl RoutedPlan {
    /// The settings of a source that reads a replication slot.
    pub fn capture(&self) -> Option<&Arc<CaptureSettings>> {
        let SourcePlan::PostgresCdc(capture) = &self.source else { return None };
        Some(capture)
    }

    /// The settings of a routed mirror.
    pub fn mirror(&self) -> Option<&Arc<RoutedMirrorPlan>> {
        let SourcePlan::RoutedMirror(mirror) = &self.source else { return None };
        Some(mirror)
    }

    /// The settings of a webhook source.
    pub fn http(&self) -> Option<&Arc<HttpPlan>> {
        let SourcePlan::Http(http) = &self.source else { return None };
        Some(http)
    }

    /// The settings of a source that polls tables.
    pub fn poll(&self) -> Option<&Arc<PollPlan>> {
        let SourcePlan::PostgresPoll(poll) = &self.source else { return None };
        Some(poll)
    }

    /// The database of a source that reads tables.
    pub fn postgres(&self) -> Option<&Arc<PostgresPlan>> {
        self.capture().map(|it| &it.postgres).or(self.poll().map(|it| &it.postgres))
    }

    /// Which rows such a source reads, and how it writes them.
    pub fn rows(&self) -> Option<RowFormat<'_>> {
        let dialect = self.delivery.dialect;
        let Some(poll) = self.poll() else {
            return self.capture().map(|it| RowFormat { dialect, ..RowFormat::of(it) });
        };
        Some(RowFormat {
            tables: TableSelection::of(poll.tables.clone()),
            envelope: &poll.envelope,
            include_metadata: poll.include_metadata,
            snake_case_columns: poll.snake_case_columns,
            operation: "SELECT",
            dialect,
            source: (&self.delivery.key, &poll.postgres.database),
            written_tables: &poll.written_tables,
        })
    }
}

/// Whose layout an [`EnvelopePlan::Record`] has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialect {
    #[default]
    Own,
    Iggy,
    Debezium,
}

/// What `route explain` needs to know about a source of table rows.
pub(crate) struct RowFormat<'p> {
    pub tables: TableSelection,
    pub envelope: &'p EnvelopePlan,
    pub include_metadata: bool,
    pub snake_case_columns: bool,
    /// The `operation_type` of a new row.
    pub operation: &'static str,
    pub dialect: Dialect,
    /// The names of the source and of its database.
    pub source: (&'p str, &'p str),
    /// The spelling of polled tables in the file.
    pub written_tables: &'p [String],
}

impl RowFormat<'_> {
    pub fn of(capture: &CaptureSettings) -> RowFormat<'_> {
        let CaptureSettings { tables, envelope, include_metadata, .. } = capture;
        let tables = tables.clone();
        let include_metadata = *include_metadata;
        RowFormat {
            tables,
            envelope,
            include_metadata,
            snake_case_columns: capture.snake_case_columns,
            operation: "INSERT",
            dialect: Dialect::Own,
            source: (&capture.key, &capture.postgres.database),
            written_tables: &[],
        }
    }
}

/// How the messages of a routed source reach Iggy, whatever kind of source produces them.
#[derive(Clone, Debug)]
pub(crate) struct DeliveryPlan {
    /// The key in `[sources.<key>]`.
    pub key: SourceKey,
    /// The destination cluster.
    pub to: Arc<ClusterPlan>,
    pub accepted_risks: super::AcceptedRisks,
    pub routing: RoutingPlan,
    /// The written rules, followed by those that the other routing keys have become.
    pub rules: Arc<RuleSet>,
    /// `stream_template` and `topic_template`.
    pub template: Option<TableTemplate>,
    /// `topic_defaults.segment_size`, in bytes. `None`: the server's default.
    pub segment_size: Option<u64>,
    pub on_row_moved: OnRowMoved,
    pub changes: super::ChangeOptions,
    /// What becomes of the columns of tables.
    pub columns: Arc<ColumnRules>,
    /// In the order in which they apply.
    pub transforms: Vec<Transform>,
    /// Its messages are rows of tables.
    pub has_tables: bool,
    /// Its payloads are envelopes with the columns of a row.
    pub has_columns_in_payload: bool,
    /// It deletes or marks each row that it has sent.
    pub removes_rows: bool,
    /// Its messages may name any destination themselves, as those of a plug-in do.
    pub names_destinations: bool,
    /// Its messages are requests, so one that is not JSON and has no content type may be a form.
    pub has_forms: bool,
    /// Set if column 0 of each message is its partition key, wherever the message is routed. The
    /// source makes that key itself, so it is always valid in this encoding.
    pub own_key: Option<KeyEncoding>,
    /// The destination of each topic of a routed mirror that keeps its topics.
    pub copies: Vec<TopicName>,
    /// The destination of each prefix of logical messages or MQTT filter, unless a route decides.
    pub by_prefix: Vec<(String, TopicName)>,
    pub dialect: Dialect,
    /// Iggy's connector has read the slot, so it must exist. A start that imports sets this.
    pub has_imported_slot: bool,
    /// Set by the key `exactly_once`: a hash of the settings that decide which message a position
    /// names. Saved offsets count only under the same hash.
    pub exactly_once: Option<u64>,
    pub tests: Vec<Assertion>,
    /// Create streams and topics that are missing.
    pub auto_create: bool,
    pub require_durable: RequireDurable,
    pub max_batch_bytes: u32,
    /// Queued batches are merged into sends of up to this size, if the path calls for it.
    pub max_send_bytes: u32,
    /// Batches that may have a send outstanding.
    pub max_in_flight_batches: u32,
    /// Whether that number is a limit, because it or `max_batch_bytes` is not the default.
    /// Otherwise the send window follows the free memory.
    pub has_fixed_window: bool,
    /// The first wait after a failure; it doubles up to `max_retry_interval`.
    pub retry_interval: Duration,
    pub max_retry_interval: Duration,
    /// Consecutive failures after which the source is `Degraded`.
    pub commit_failure_threshold: u32,
    /// Pending work that has not moved for this long is `Degraded`.
    pub degraded_after: Duration,
    /// How long a stop waits for sends in flight.
    pub commit_stop_grace: Duration,
    pub on_corrupt_state: OnCorruptState,
}

impl DeliveryPlan {
    /// The bytes of `max_in_flight_batches` full batches.
    pub fn window_bytes(&self) -> u64 {
        u64::from(self.max_in_flight_batches) * u64::from(self.max_batch_bytes)
    }

    /// The route transform.
    pub fn route(&self) -> Option<&RouteTransform> {
        self.transforms.iter().find_map(|transform| match transform {
            Transform::Route(route) => Some(route),
            _ => None,
        })
    }

    /// Whether a TRUNCATE must reach this topic, and could not find it by the configuration alone,
    /// because the values of rows have chosen it.
    pub fn must_remember(&self, to: &TopicName) -> bool {
        (self.changes.has_row_headers || self.changes.truncates_every_partition)
            && self.rules.can_name(to)
            && !self.literals().contains(to)
    }

    /// The columns that the rules and the partition key read.
    pub fn routing_columns(&self) -> impl Iterator<Item = &str> {
        let of_rules = self.rules.values().iter().filter_map(|value| value.name.column());
        of_rules.chain(self.routing.partition_key_column.as_deref())
    }

    /// What gives the partition key, if a transform does.
    pub fn partition_key(&self) -> Option<&Selector> {
        self.transforms.iter().find_map(|transform| transform.selectors()[1])
    }

    /// Whether rows have their identity as the partition key, and no other key is configured.
    pub fn has_default_key(&self) -> bool {
        self.routing.partition_by == PartitionBy::Auto
            && self.rules.written().iter().all(|rule| rule.partition_key.is_none())
    }

    /// The headers that the `route` transform reads.
    pub fn routing_headers(&self) -> impl Iterator<Item = &str> {
        self.transforms.iter().flat_map(Transform::selectors).flatten().filter_map(Selector::header)
    }

    /// Whether a transform keeps values from Iggy. A payload that has not passed the transforms may
    /// then not be stored, not even as a dead letter.
    pub fn hides_fields(&self) -> bool {
        self.transforms.iter().any(Transform::hides_fields)
    }

    /// Whether a transform may change a payload.
    pub fn edits_payloads(&self) -> bool {
        let edits = |transform: &Transform| {
            matches!(transform, Transform::Split(_) | Transform::Fields(_) | Transform::Encode(_))
        };
        self.transforms.iter().any(edits)
    }

    /// Whether one message of the source can become several.
    pub fn splits(&self) -> bool {
        self.transforms.iter().any(|transform| matches!(transform, Transform::Split(_)))
    }

    /// The destination of each entry in the mapping of the route transform.
    pub fn targets(&self) -> impl Iterator<Item = &TopicName> {
        self.route().into_iter().flat_map(|route| route.mapping.values())
    }

    /// [`RoutingPlan::literals`], and the admitted ones of the written rules, the mapping, `copies`
    /// and `by_prefix`.
    pub fn literals(&self) -> Vec<TopicName> {
        let mut literals = self.routing.literals();
        let admission = &self.routing.admission;
        let known = BTreeSet::from_iter(literals.clone());
        let is_new = |to: &&TopicName| !known.contains(*to);
        let of_rules = Vec::from_iter(self.rules.written_literals());
        let named = self.targets().chain(&self.copies).chain(&of_rules);
        let named = named.chain(self.by_prefix.iter().map(|(_, to)| to));
        let admitted = named.filter(|to| admission.admits(&to.stream, &to.topic));
        let targets: BTreeSet<&TopicName> = admitted.filter(is_new).collect();
        literals.extend(targets.into_iter().cloned());
        literals
    }
}
