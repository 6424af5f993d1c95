//! The released [`Plan`], which holds mirrors and Postgres captures only, and the functions that
//! read it. They report a source of any other kind as not available, and so they do with `tls`
//! and `connection_string`: a [`Plan`] cannot hold TLS settings, and would connect in plain text.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crate::config::{
    AdminPlan, CapturePlan, ClusterPlan, Config, ConfigError, ConfigErrors, DaemonPlan,
    DeliveryPlan, Document, MirrorPlan, RoutedPlan, Secrets, SourcePlan, read, read_file,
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
    read(&Document::new(text, file_name, secrets, true), is_released).map(plan)
}

/// Like [`parse`], but leaves passwords and tokens unread.
pub fn parse_without_credentials(
    text: &str,
    file_name: &str,
    secrets: &dyn Secrets,
) -> Result<Plan, ConfigErrors> {
    read(&Document::new(text, file_name, secrets, false), is_released).map(plan)
}

/// Reads and validates a file.
pub fn load(path: &Path) -> Result<Plan, ConfigErrors> {
    read_file(path, true, is_released).map(plan)
}

/// Like [`load`], but leaves passwords and tokens unread.
pub fn load_without_credentials(path: &Path) -> Result<Plan, ConfigErrors> {
    read_file(path, false, is_released).map(plan)
}

fn is_released(kind: &str) -> bool {
    matches!(kind, "iggy" | "postgres_cdc")
}

fn plan(config: Config) -> Plan {
    let captures = config.captures().cloned().collect();
    let Config { daemon, admin, clusters, mirrors, warnings, .. } = config;
    Plan { daemon, admin, clusters, sources: mirrors, captures, warnings }
}

impl From<&Plan> for Config {
    fn from(plan: &Plan) -> Config {
        let Plan { daemon, admin, clusters, sources, captures, warnings } = plan.clone();
        let routed = captures.into_iter().map(routed).collect();
        let access = BTreeMap::new();
        let (mirrors, refused) = (sources, Vec::new());
        Config {
            file: None,
            daemon,
            has_auto_buffers: false,
            admin,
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
    let source = SourcePlan::PostgresCdc(capture, Arc::default());
    RoutedPlan { kind: "postgres_cdc", delivery, source }
}
