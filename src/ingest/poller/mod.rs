//! The Elasticsearch and InfluxDB sources, which find new rows by querying a server page by page.
//! When a poll is due, the source reserves memory for the reply (a credit) and sends a query:
//!
//! ```text
//! due ─▶ credit ─▶ query ─▶ (worker) ─▶ answer ─▶ page ─▶ batch
//! ```
//!
//! A worker thread performs the HTTP requests ([`io`]). A [`dialect`] builds the requests for one
//! kind of server and parses its replies. [`pager`] chooses the size of each page, and [`scan`]
//! decides where a page begins and which of its rows are new. [`source`] handles timing, memory and
//! batches.

mod audit;
mod checkpoint;
mod dialect;
mod elasticsearch;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
pub(crate) mod import;
mod influxdb;
pub(crate) mod io;
mod pager;
mod scan;
mod source;

use std::sync::Arc;

use self::dialect::{Dialect, Place, bad_reply};
use self::elasticsearch::Search;
use self::influxdb::Influx;
use self::io::{Answer, Query};
use self::pager::Pager;
use self::source::Poller;
use super::source::{CheckpointError, Source, SourceError};
use crate::config::{PollerPlan, PollerUpstream};
use crate::statefile::routed::Checkpoint;
use crate::time::Timestamp;

/// Enough requests to find the first row by windows.
const MAX_PROBES: usize = 256;

/// Creates the source with this `key`, positioned at its `saved` checkpoint.
pub(super) fn open(
    key: &str,
    plan: &Arc<PollerPlan>,
    saved: Option<&Checkpoint>,
) -> Result<Box<dyn Source>, CheckpointError> {
    Ok(Box::new(Poller::new(key, plan, saved)?))
}

/// The time of the newest row that a checkpoint covers, if it is valid for `plan`.
pub(super) fn newest_time(plan: &PollerPlan, saved: &Checkpoint) -> Option<Timestamp> {
    checkpoint::Saved::open(plan, Some(saved)).ok()?.newest
}

fn pager_of(plan: &PollerPlan, imported: Option<(Timestamp, u32)>) -> Pager {
    let dialect: Box<dyn Dialect> = match &plan.upstream {
        PollerUpstream::Elasticsearch(it) => Box::new(Search::new(it)),
        PollerUpstream::Influx(it) => Box::new(Influx::new(it, imported)),
    };
    Pager::new(dialect, plan.max_reply_bytes)
}

/// Reads the first row as a new source would, for `tidegate check`. Returns whether there is one.
pub(crate) fn probe(
    plan: &PollerPlan,
    mut fetch: impl FnMut(&Query) -> Answer,
) -> Result<bool, SourceError> {
    let mut pager = pager_of(plan, None);
    let mut after = None;
    for _ in 0..MAX_PROBES {
        let span = pager.span(after.clone(), Timestamp(i64::MAX / 2), 1);
        let answer = fetch(&pager.dialect.query(&span));
        let Some(mut page) = pager.handle_answer(&span, answer, &|_| false)? else { continue };
        match page.rows.pop_front().and_then(|row| row.payload) {
            Some(Err(row)) => return Err(row.into()),
            Some(Ok(_)) => return Ok(true),
            None if page.has_more => after = page.window_end.map(Place::behind).or(after),
            None => return Ok(false),
        }
    }
    Err(bad_reply(format_args!("{MAX_PROBES} requests have not reached the first row")))
}

#[cfg(test)]
mod tests;
