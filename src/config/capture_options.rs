//! Reads the further options of a Postgres capture, such as the initial snapshot and failover
//! slots.

use super::TableName;
use super::postgres::{PostgresPlan, TargetSession};
use super::reader::{Section, words};
use super::sources::policy;
use super::sources::postgres_cdc::read_patterns;

/// The default is a capture that sends changed rows and nothing else.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CaptureOptions {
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

impl CaptureOptions {
    /// A failover slot can be read only on a primary, so its capture passes over the standbys.
    pub(super) fn restrict_hosts(&self, mut login: PostgresPlan) -> PostgresPlan {
        if self.failover && login.target == TargetSession::Any {
            login.target = TargetSession::Primary;
        }
        login
    }
}

pub(super) fn read(section: &Section<'_>) -> CaptureOptions {
    let has_initial_snapshot = policy(section, "snapshot", &[("never", false), ("initial", true)]);
    let mut max_repair_bytes = section.size("max_repair_bytes");
    let has_row_headers = section.value("row_headers").and_then(|it| it.get_ref().as_bool());
    let decoder = section.value("decoder").and_then(|it| it.get_ref().as_str());
    let can_repair =
        has_initial_snapshot && has_row_headers == Some(true) && decoder != Some("test_decoding");
    if max_repair_bytes.is_some() && !can_repair {
        let expected = "snapshot = \"initial\" and row_headers = true, with the decoder pgoutput";
        let advice = "set those keys, or remove max_repair_bytes";
        section.warn("max_repair_bytes", words("it is ignored", expected, advice));
        max_repair_bytes = None;
    }
    CaptureOptions {
        has_initial_snapshot,
        max_repair_bytes,
        keeps_removed_partitions: policy(
            section,
            "on_partition_removed",
            &[("repair", false), ("keep_rows", true)],
        ),
        snapshot_exclude: read_patterns(section, "snapshot_exclude"),
        failover: section.boolean_or("failover", false),
        message_prefixes: super::routing::prefixes::read(section),
        lease: None,
    }
}
