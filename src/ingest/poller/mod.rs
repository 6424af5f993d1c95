//! `kind = "elasticsearch"` and `kind = "influxdb"`: sources that query a server page by page.
//!
//! ```text
//! due ─▶ credit ─▶ query ─▶ (worker) ─▶ answer ─▶ page ─▶ batch
//! ```
//!
//! The worker only performs requests ([`io`]). A [`dialect`] writes them and reads the replies, and
//! [`source`] does the rest: pacing, page sizes, memory and the positions of batches.

mod dialect;
mod elasticsearch;
pub(crate) mod import;
mod influxdb;
pub(crate) mod io;
mod source;

use std::sync::Arc;

use self::dialect::{Bounds, Dialect, body_of};
use self::elasticsearch::Search;
use self::influxdb::Influx;
use self::io::{Answer, Query};
use self::source::Poller;
use super::source::{CheckpointError, Source, SourceError};
use crate::config::{PollerPlan, Upstream};
use crate::statefile::routed::Checkpoint;
use crate::time::Timestamp;

/// Creates the source with this `key`, positioned at its `saved` checkpoint.
pub(super) fn open(
    key: &str,
    plan: &Arc<PollerPlan>,
    saved: Option<&Checkpoint>,
) -> Result<Box<dyn Source>, CheckpointError> {
    Ok(match &plan.upstream {
        Upstream::Elasticsearch(it) => Box::new(Poller::new(key, plan, Search::new(it), saved)?),
        Upstream::Influx(it) => Box::new(Poller::new(key, plan, Influx::new(it), saved)?),
    })
}

/// Reads the first row as a new source would, for `tidegate check`. Returns whether there is one.
pub(crate) fn probe(
    plan: &PollerPlan,
    fetch: impl FnOnce(&Query) -> Answer,
) -> Result<bool, SourceError> {
    let bounds = Bounds { size: 1, until: Timestamp(i64::MAX / 2), bytes: plan.max_reply_bytes };
    match &plan.upstream {
        Upstream::Elasticsearch(it) => probe_with(Search::new(it), bounds, fetch),
        Upstream::Influx(it) => probe_with(Influx::new(it), bounds, fetch),
    }
}

fn probe_with<D: Dialect>(
    mut dialect: D,
    bounds: Bounds,
    fetch: impl FnOnce(&Query) -> Answer,
) -> Result<bool, SourceError> {
    let mut cursor = D::Cursor::default();
    let body = body_of::<D>(fetch(&dialect.query(&cursor, bounds)))?;
    let body = body.ok_or_else(|| source::too_large(bounds, &cursor))?;
    let first = dialect.page(&mut cursor, bounds, &body)?.rows.pop_front();
    let payload = first.map(|row| row.payload).transpose();
    payload.map(|it| it.is_some()).map_err(|(reason, why)| SourceError::BadMessage(reason, why))
}

#[cfg(test)]
mod tests;
