//! Keeps [`Plan`], the configuration type from earlier releases, and the functions that load it. A
//! `Plan` can hold only mirrors and Postgres captures. The functions use the daemon's own
//! configuration reader, and `limits` rejects any setting that a [`Plan`] cannot hold.

mod limits;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crate::config::budget::USUAL_BATCH;
use crate::config::sources::has_auto_batches;
use crate::config::{
    self, AdminPlan, Assertion, CapturePlan, ClusterPlan, Config, ConfigError, ConfigErrors,
    DaemonPlan, DeliveryPlan, Dialect, Document, MirrorPlan, OnRowMoved, RouteTest, RoutedPlan,
    Sample, Secrets, SourcePlan, SystemSecrets,
};

/// The complete configuration of a daemon.
#[derive(Clone, Debug)]
pub struct Plan {
    /// `[daemon]`.
    pub daemon: DaemonPlan,
    /// `[admin]`; absent: no admin interface.
    pub admin: Option<AdminPlan>,
    /// `[clusters.<key>]`.
    pub clusters: BTreeMap<Arc<str>, Arc<ClusterPlan>>,
    /// `[sources.<key>]` of `kind = "iggy"`, in key order.
    pub sources: Vec<Arc<MirrorPlan>>,
    /// `[sources.<key>]` of `kind = "postgres_cdc"`, in key order. No key is in both.
    pub captures: Vec<Arc<CapturePlan>>,
    /// Settings that are valid but probably unintended, with their location and advice.
    pub warnings: Vec<ConfigError>,
}

/// Reads a configuration. `file_name` appears in errors only.
pub fn parse(text: &str, file_name: &str, secrets: &dyn Secrets) -> Result<Plan, ConfigErrors> {
    read(&Document::new(text, file_name, secrets, true))
}

/// Like [`parse`], but leaves passwords and tokens unread.
pub fn parse_without_credentials(
    text: &str,
    file_name: &str,
    secrets: &dyn Secrets,
) -> Result<Plan, ConfigErrors> {
    read(&Document::new(text, file_name, secrets, false))
}

/// Reads and validates a file.
pub fn load(path: &Path) -> Result<Plan, ConfigErrors> {
    read_file(path, true)
}

/// Like [`load`], but leaves passwords and tokens unread.
pub fn load_without_credentials(path: &Path) -> Result<Plan, ConfigErrors> {
    read_file(path, false)
}

fn read_file(path: &Path, credentials: bool) -> Result<Plan, ConfigErrors> {
    let text = config::read_config(path)?;
    let name = path.display().to_string();
    read(&Document::new(text.expose(), &name, &SystemSecrets, credentials))
}

fn read(doc: &Document<'_>) -> Result<Plan, ConfigErrors> {
    let table = config::parse_toml(doc)?;
    let root = doc.root(&table);
    let config = limits::apply(doc, &root, config::read(doc))?;
    let captures = config.routed.iter().filter_map(CapturePlan::of).collect();
    let Config { daemon, admin, clusters, mut mirrors, warnings, .. } = config;
    // A `MirrorPlan` cannot say "auto", and keeps the size that it was released with.
    for mirror in &mut mirrors {
        if has_auto_batches(&root.table_or_empty("sources").table_or_empty(&mirror.key)) {
            Arc::make_mut(mirror).max_batch_bytes = USUAL_BATCH;
        }
    }
    Ok(Plan { daemon, admin, clusters, sources: mirrors, captures, warnings })
}

impl From<&Plan> for Config {
    fn from(plan: &Plan) -> Config {
        let Plan { daemon, admin, clusters, sources, captures, warnings } = plan.clone();
        let routed = captures.into_iter().map(routed).collect();
        let access = BTreeMap::new();
        let mirrors = sources;
        let refused = Vec::new();
        Config {
            file: None,
            service: None,
            daemon,
            has_auto_buffers: false,
            admin,
            admin_tls: None,
            iggy_api: None,
            coordination: None,
            clusters,
            access,
            imports: Default::default(),
            mirrors,
            mirror_options: Default::default(),
            routed,
            warnings,
            refused,
            settings: Default::default(),
        }
    }
}

pub(super) fn routed(capture: Arc<CapturePlan>) -> RoutedPlan {
    let delivery = DeliveryPlan::of(&capture);
    let source = SourcePlan::PostgresCdc(capture.to_settings(), Arc::default());
    RoutedPlan { kind: "postgres_cdc", delivery, source }
}

impl DeliveryPlan {
    /// The delivery settings of a released plan, which has no transforms.
    pub(crate) fn of(capture: &CapturePlan) -> Arc<DeliveryPlan> {
        let mut plan = DeliveryPlan {
            rules: Arc::default(),
            key: capture.key.clone(),
            to: capture.to.clone(),
            routing: capture.routing.clone(),
            dead_letters_unmatched: false,
            segment_size: None,
            on_row_moved: OnRowMoved::UpdateOnly,
            changes: Default::default(),
            columns: Arc::default(),
            transforms: Vec::new(),
            has_tables: true,
            has_columns_in_payload: true,
            removes_rows: false,
            names_destinations: false,
            has_forms: false,
            template: None,
            is_keyed: false,
            copies: Vec::new(),
            by_prefix: Vec::new(),
            dialect: Dialect::Own,
            has_imported_slot: false,
            exactly_once: None,
            tests: capture.tests.iter().cloned().map(Assertion::from).collect(),
            auto_create: capture.auto_create,
            require_durable: capture.require_durable,
            max_batch_bytes: capture.max_batch_bytes,
            max_send_bytes: capture.max_batch_bytes,
            max_in_flight_batches: capture.max_in_flight_batches,
            has_fixed_window: true,
            retry_interval: capture.retry_interval,
            max_retry_interval: capture.max_retry_interval,
            commit_failure_threshold: capture.commit_failure_threshold,
            degraded_after: capture.degraded_after,
            commit_stop_grace: capture.commit_stop_grace,
            on_corrupt_state: capture.on_corrupt_state,
        };
        plan.update_rules();
        Arc::new(plan)
    }
}

impl From<RouteTest> for Assertion {
    fn from(RouteTest { path, line, table, row, key, expect }: RouteTest) -> Assertion {
        let sample = Sample { table: Some(table), row: Some(row), key, ..Sample::default() };
        Assertion { path, line, sample, expect, expect_payload: None }
    }
}
