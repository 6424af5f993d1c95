//! Reads the further options of a Postgres capture, such as the initial snapshot and failover
//! slots. They are separate from `CapturePlan` because that is a released type and cannot get new
//! fields.

use super::TableName;
use super::postgres::{PostgresPlan, TargetSession};
use super::reader::Section;
use super::sources::policy;
use super::sources::postgres_cdc::read_patterns;

/// The default is a capture that sends changed rows and nothing else.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CaptureOptions {
    /// `snapshot = "initial"`: send the existing rows of each captured table once.
    pub has_initial_snapshot: bool,
    /// The tables that get no initial snapshot.
    pub snapshot_exclude: Vec<TableName>,
    /// Create the slot as a failover slot, which standbys copy.
    pub failover: bool,
    /// The prefixes of the logical messages to deliver.
    pub message_prefixes: Vec<String>,
    /// The lease of the group that shares the capture. The member sets it.
    pub lease: Option<std::time::Duration>,
}

impl CaptureOptions {
    /// A failover slot can be read only on a primary, so its capture passes over the standbys.
    pub(super) fn restrict_hosts(&self, mut plan: PostgresPlan) -> PostgresPlan {
        if self.failover && plan.target == TargetSession::Any {
            plan.target = TargetSession::Primary;
        }
        plan
    }
}

pub(super) fn read(section: &Section<'_>) -> CaptureOptions {
    CaptureOptions {
        has_initial_snapshot: policy(section, "snapshot", &[("never", false), ("initial", true)]),
        snapshot_exclude: read_patterns(section, "snapshot_exclude"),
        failover: section.boolean_or("failover", false),
        message_prefixes: super::routing::prefixes::read(section),
        lease: None,
    }
}
