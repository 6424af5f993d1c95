//! The stored format of the position of an Elasticsearch or InfluxDB source. Checkpoints of version
//! 1 are converted when they are read.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::dialect::{Place, shown};
use super::elasticsearch::{MILLI, journal_id, whole_milli};
use crate::config::{PollerPlan, PollerUpstream};
use crate::ingest::cursor::{Entry, SavedCursor};
use crate::ingest::source::{CheckpointError, CheckpointFormat};
use crate::statefile::routed::Checkpoint;
use crate::time::Timestamp;

pub(super) const SEARCH_V1: CheckpointFormat =
    CheckpointFormat { kind: "elasticsearch", version: 1 };
pub(super) const INFLUX_V1: CheckpointFormat = CheckpointFormat { kind: "influxdb", version: 1 };

/// Version 2, of both kinds.
#[derive(Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Saved {
    /// The settings that give the cursor its meaning, each as a key and a value.
    pub scope: Vec<String>,
    /// The time of the newest acked row.
    pub newest: Option<Timestamp>,
    /// Iggy's connector has read this many rows of this time, and saved only their number.
    pub imported: Option<(Timestamp, u32)>,
    pub cursor: SavedCursor<Place>,
}

#[derive(Default, Deserialize, Serialize)]
pub(super) struct SearchV1 {
    /// Every earlier document is read.
    pub time: Option<Timestamp>,
    /// The `sort` of the request and that of its last document, both as JSON.
    pub after: Option<(String, String)>,
}

#[derive(Default, Deserialize, Serialize)]
pub(super) struct InfluxV1 {
    /// Every earlier row is read.
    pub time: Option<Timestamp>,
    /// The hashes of the rows at `time` that are read.
    pub ties: BTreeSet<u64>,
    /// The rows at `time` that Iggy's connector has read.
    pub imported: u32,
}

impl Saved {
    /// Refuses a checkpoint that was saved for other rows or another time field. Its scope may
    /// shrink, as when an index leaves a list.
    pub fn open(plan: &PollerPlan, saved: Option<&Checkpoint>) -> Result<Saved, CheckpointError> {
        let scope = scope_of(plan);
        let Some(saved) = saved else { return Ok(Saved { scope, ..Saved::default() }) };
        let is_first = matches!(saved, Checkpoint::Opaque(it) if it.version == 1);
        let saved = match &plan.upstream {
            _ if !is_first => format_of(plan).decode(saved)?,
            PollerUpstream::Elasticsearch(_) => {
                SEARCH_V1.decode::<SearchV1>(saved)?.convert(&scope)
            }
            PollerUpstream::Influx(_) => INFLUX_V1.decode::<InfluxV1>(saved)?.convert(&scope),
        };
        if saved.newest.is_some() && scope.iter().any(|it| !saved.scope.contains(it)) {
            let seen = saved.scope.join(", ");
            let expected = scope.join(", ");
            return Err(CheckpointError::Scope { seen, expected });
        }
        Ok(Saved { scope, ..saved })
    }

    pub fn encode(&self, plan: &PollerPlan) -> Checkpoint {
        format_of(plan).encode(self, shown(self.newest))
    }
}

fn format_of(plan: &PollerPlan) -> CheckpointFormat {
    match plan.upstream {
        PollerUpstream::Elasticsearch(_) => CheckpointFormat { version: 2, ..SEARCH_V1 },
        PollerUpstream::Influx(_) => CheckpointFormat { version: 2, ..INFLUX_V1 },
    }
}

fn scope_of(plan: &PollerPlan) -> Vec<String> {
    match &plan.upstream {
        PollerUpstream::Elasticsearch(plan) => {
            let indices = plan.index.split(',').filter(|name| !name.starts_with('-'));
            let field = setting("timestamp_field", &plan.timestamp_field);
            [field].into_iter().chain(indices.map(|name| setting("index", name))).collect()
        }
        PollerUpstream::Influx(plan) => {
            let keys = [("cursor_field", &*plan.cursor_field), (plan.scope_key(), &*plan.scope)];
            let tables = plan.query.tables().filter(|name| *name != plan.cursor_field);
            let all = keys.into_iter().chain(tables.map(|name| ("data", name)));
            all.map(|(key, value)| setting(key, value)).collect()
        }
    }
}

fn setting(key: &str, value: &str) -> String {
    format!("{key} {value:?}")
}

impl SearchV1 {
    /// The order within a millisecond has changed, so the last one is read again. Its last document
    /// is known if the order was by id.
    fn convert(self, scope: &[String]) -> Saved {
        let (sort, last) = self.after.unwrap_or_default();
        let [sort, last] = [sort, last].map(|it| serde_json::from_str(&it).unwrap_or(Value::Null));
        let mut scope = scope.to_vec();
        if let Some(field) = sort[0].as_object().and_then(|key| key.keys().next()) {
            scope[0] = setting("timestamp_field", field);
        }
        let time = self.time.map(whole_milli);
        let known = last[2].as_str().zip(last[1].as_str()).filter(|_| sort[1].get("_id").is_some());
        let entry = known.zip(time).map(|((index, id), time)| Entry {
            value: time.0,
            id: journal_id(index, id),
            version: u64::MAX,
        });
        let settled = time.map(|time| Place::behind(Timestamp(time.0.saturating_sub(MILLI))));
        let cursor = SavedCursor::new(settled, Vec::from_iter(entry));
        Saved { scope, newest: self.time, imported: None, cursor }
    }
}

impl InfluxV1 {
    fn convert(self, scope: &[String]) -> Saved {
        let Some(time) = self.time else { return Saved::default() };
        let entries = self.ties.into_iter().map(|id| Entry { value: time.0, id, version: 0 });
        let settled = Place::behind(Timestamp(time.0.saturating_sub(1)));
        Saved {
            scope: scope.to_vec(),
            newest: Some(time),
            imported: (self.imported > 0).then_some((time, self.imported)),
            cursor: SavedCursor::new(Some(settled), entries.collect()),
        }
    }
}
