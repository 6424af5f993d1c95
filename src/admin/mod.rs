//! Status, health and metrics over HTTP, on a thread of its own.
//!
//! ```text
//!   control thread ── update ──▶ StatusCache ──▶ Overview ──▶ /livez /readyz /status /metrics
//!                                       (one Arc swap)
//! ```
//!
//! Owns the listening socket, the derived figures (rates, totals, histories) and the renderings.
//! Every request reads the latest [`overview::Overview`] or sends a command to the control thread,
//! so a slow or hostile client cannot reach a shard. Connections, request size and time are
//! bounded.

// The admin thread owns the listener, reads clocks and reads /proc/self.
#![allow(clippy::disallowed_methods)]

mod abandon;
mod bottleneck;
mod caller;
mod connectors;
mod console;
mod dead_letters;
mod derive;
pub(crate) mod gateway;
mod group;
mod history;
mod lag;
mod ledger;
mod losses;
pub(crate) mod member_report;
mod metric_writer;
mod metrics;
mod nodes;
mod offsets;
pub(crate) mod overview;
pub(crate) mod problems;
mod process;
mod reloads;
pub(crate) mod report;
mod routed_metrics;
mod routed_report;
mod routes;
mod runtime;
mod server;
pub(crate) mod snapshot_request;
mod snapshots;
pub(crate) mod status_cache;
pub(crate) mod tls;
mod topic_lag;
mod traffic;

pub(crate) use caller::WANTS_VALUES_HEADER;
pub(crate) use overview::DaemonFacts;
pub(crate) use process::DROPPED_LOG_LINES;
pub use process::ProcessUsage;
pub(crate) use reloads::Reloads;
pub use server::{AdminServer, start};
pub use status_cache::StatusCache;

/// A shard whose loop has not advanced for this long is stuck.
pub const STUCK_AFTER: std::time::Duration = std::time::Duration::from_secs(5);

/// JSON schema of `/status`, also served at `/status/schema.json`.
pub const STATUS_SCHEMA: &str = include_str!("../../docs/status.schema.json");

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod manual_tests;
#[cfg(test)]
#[path = "../../tests/support/schema.rs"]
mod schema;
