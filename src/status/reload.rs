//! The outcome of a reload, as the log, the admin interface and `tidegate reload` show it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The warning about a source whose position stays before a held message.
pub(crate) const RESTART_REPEATS: &str = "a restart, or a reload that changes the source, may send \
                                          the messages after the first held one again";

/// What one reload has done. With an `error` it has done nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReloadReport {
    /// Reloads are numbered from 1 in each run of the daemon.
    pub number: u64,
    pub finished_at: String,
    pub error: Option<String>,
    /// The changed keys that only a restart of the daemon applies.
    pub needs_restart: Vec<String>,
    pub added: Vec<String>,
    pub removed: Vec<String>,
    /// Each with the keys that have changed. It has none if it had failed to start before.
    pub restarted: BTreeMap<String, Vec<String>>,
    pub unchanged: Vec<String>,
    /// The added or restarted sources that could not start, each with the cause.
    /// An `unchanged` source is here if it keeps its earlier mapping.
    pub failed: BTreeMap<String, String>,
    /// The removed or restarted sources that were stopped at `drain_timeout`.
    pub timed_out: Vec<String>,
    /// The consequences for messages that the changed keys do not suggest, each with its source.
    pub notes: Vec<String>,
}

impl ReloadReport {
    pub fn refused(error: String) -> ReloadReport {
        ReloadReport { error: Some(error), ..ReloadReport::default() }
    }
}
