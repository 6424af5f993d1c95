//! The search API of Elasticsearch and OpenSearch.
//!
//! Documents are sorted by timestamp, tie-breaker and index, which is a total order, and each page
//! starts with `search_after` behind the last document of the one before.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use twox_hash::XxHash3_128;

use super::dialect::{Bounds, Dialect, Page, Row, bad_reply, quoted};
use super::io::{NAME_SIGNS, Query, percent_encoded};
use crate::config::SearchPlan;
use crate::ingest::source::{CheckpointFormat, SourceError};
use crate::status::reason;
use crate::time::Timestamp;

/// The limit for the sort values of a document, which go into the checkpoint.
const MAX_SORT_BYTES: usize = 64 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Cursor {
    /// Where reading starts, inclusively, if `after` is absent or belongs to another order.
    pub time: Option<Timestamp>,
    /// The `sort` of the request and that of its last document, both as JSON.
    pub after: Option<(String, String)>,
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.time, &self.after) {
            (Some(time), _) => time.fmt(f),
            (None, Some((_, values))) => f.write_str(&quoted(values)),
            (None, None) => f.write_str("start"),
        }
    }
}

pub(super) struct Search {
    plan: SearchPlan,
    /// The `sort` that a cursor is saved for.
    sort: String,
    /// The same order, with every `date` converted to nanoseconds.
    sort_by_nanos: String,
}

#[derive(Deserialize)]
struct Reply<'a> {
    timed_out: bool,
    #[serde(rename = "_shards")]
    shards: Parts,
    /// Present in a search across clusters.
    #[serde(rename = "_clusters")]
    clusters: Option<Parts>,
    #[serde(borrow)]
    hits: Hits<'a>,
}

/// The shards or clusters that a search involves.
#[derive(Deserialize)]
struct Parts {
    total: u64,
    successful: u64,
    #[serde(default)]
    failed: u64,
}

#[derive(Deserialize)]
struct Hits<'a> {
    #[serde(borrow)]
    hits: Vec<Hit<'a>>,
}

#[derive(Deserialize)]
struct Hit<'a> {
    #[serde(rename = "_index")]
    index: String,
    #[serde(rename = "_id")]
    id: String,
    #[serde(rename = "_source", borrow)]
    source: Option<&'a RawValue>,
    sort: [Value; 3],
}

impl Search {
    pub fn new(plan: &SearchPlan) -> Search {
        let fields = [plan.timestamp_field.as_str(), plan.tiebreaker_field.as_str(), "_index"];
        let mut keys = json!(fields.map(|field| json!({ field: "asc" })));
        let sort = keys.to_string();
        keys[0][fields[0]] = json!({ "order": "asc", "numeric_type": "date_nanos" });
        Search { plan: plan.clone(), sort, sort_by_nanos: keys.to_string() }
    }

    /// Milliseconds sort before any nanoseconds, so a cursor in nanoseconds would skip the indices
    /// that map a `date`. They are converted only then, because a time before 1970 cannot be.
    fn sort_after(&self, cursor: &Cursor) -> &str {
        let is_nanos = |(time, values): (Timestamp, &str)| {
            time.0 > 0 && values.starts_with(&format!("[{},", time.0))
        };
        let after = cursor.time.zip(self.after(cursor));
        if after.is_some_and(is_nanos) { &self.sort_by_nanos } else { &self.sort }
    }

    /// The cursor's `search_after`, if it was saved for this order.
    fn after<'c>(&self, cursor: &'c Cursor) -> Option<&'c str> {
        cursor.after.as_ref().filter(|(sort, _)| *sort == self.sort).map(|(_, it)| it.as_str())
    }
}

impl Dialect for Search {
    const FORMAT: CheckpointFormat = CheckpointFormat { kind: "elasticsearch", version: 1 };
    type Cursor = Cursor;
    /// The time and the sort values of a document.
    type Key = (Option<Timestamp>, String);

    fn query(&self, cursor: &Cursor, bounds: Bounds) -> Query {
        // The range also leaves out documents without a timestamp, which would sort last.
        let mut range =
            json!({ "lte": bounds.until.to_string(), "format": "strict_date_optional_time_nanos" });
        let after = self.after(cursor);
        if let (None, Some(time)) = (after, cursor.time) {
            range["gte"] = time.to_string().into();
        }
        let field = self.plan.timestamp_field.as_str();
        let filter = format!("[{},{}]", self.plan.query, json!({ "range": { field: range } }));
        let after = after.map(|values| format!(r#","search_after":{values}"#)).unwrap_or_default();
        let (size, sort) = (bounds.size, self.sort_after(cursor));
        let page = format!(r#""size":{size},"track_total_hits":false,"sort":{sort}{after}"#);
        let options = "allow_partial_search_results=false&allow_no_indices=false";
        Query {
            path: format!("/{}/_search?{options}", percent_encoded(&self.plan.index, NAME_SIGNS)),
            accept: "application/json",
            body: format!(r#"{{{page},"query":{{"bool":{{"filter":{filter}}}}}}}"#),
        }
    }

    fn page(
        &mut self,
        cursor: &mut Cursor,
        bounds: Bounds,
        body: &[u8],
    ) -> Result<Page<Self::Key>, SourceError> {
        let reply: Reply<'_> = serde_json::from_slice(body)
            .map_err(|error| bad_reply(format_args!("not a search reply: {error}")))?;
        reply.require_complete()?;
        let mut page = Page::new(reply.hits.hits.len() >= bounds.size as usize);
        let mut previous = self.after(cursor).unwrap_or_default().to_owned();
        for hit in reply.hits.hits {
            let (time, values) = (time_of(&hit.sort[0]), json!(hit.sort).to_string());
            let unsuited = |what: &str| {
                let name = quoted(&format!("document {:?} of index {:?}", hit.id, hit.index));
                Err((reason::UPSTREAM_UNSUITED, format!("{name} {what}")))
            };
            let payload = match hit.source {
                _ if values == previous => unsuited(
                    "has the timestamp and the tie-breaker of another; set tiebreaker_field to a \
                     unique field",
                ),
                _ if values.len() > MAX_SORT_BYTES => unsuited("has a tie-breaker above 64KiB"),
                Some(source) => Ok(source.get().as_bytes().to_vec()),
                None => unsuited("has no _source; enable it in the mapping"),
            };
            let identity = json!([hit.index, hit.id]).to_string();
            let content = XxHash3_128::oneshot(payload.as_deref().unwrap_or_default());
            let id = XxHash3_128::oneshot(&[identity.as_bytes(), &content.to_le_bytes()].concat());
            previous.clone_from(&values);
            page.bytes += values.len() as u64;
            if !page.push(Row { key: (time, values), id, time, payload }, bounds) {
                break;
            }
        }
        Ok(page)
    }

    fn advance(&self, cursor: &mut Cursor, (time, values): Self::Key) {
        *cursor = Cursor { time, after: Some((self.sort.clone(), values)) };
    }

    fn remedy(body: &str) -> Option<&'static str> {
        if body.contains("id_field_data") {
            Some("the server does not sort by _id, so set tiebreaker_field to a unique field")
        } else if body.contains("No mapping found") {
            Some("every index must map timestamp_field and tiebreaker_field")
        } else {
            None
        }
    }
}

impl Reply<'_> {
    /// The cursor would pass the documents that a partial result lacks.
    fn require_complete(&self) -> Result<(), SourceError> {
        if self.timed_out {
            return Err(bad_reply("partial results: the search timed out"));
        }
        for (name, parts) in [("shards", Some(&self.shards)), ("clusters", self.clusters.as_ref())]
        {
            if let Some(Parts { total, successful, failed }) = parts
                && (successful < total || *failed > 0)
            {
                let seen = format!("{successful} of {total} {name} answered, {failed} failed");
                return Err(bad_reply(format_args!("partial results: {seen}")));
            }
        }
        Ok(())
    }
}

/// A `date` sorts by milliseconds and a `date_nanos` by nanoseconds. The magnitude tells which.
fn time_of(value: &Value) -> Option<Timestamp> {
    let Some(number) = value.as_i64() else { return Timestamp::parse(value.as_str()?) };
    number.checked_mul(1_000_000).or((number > 0).then_some(number)).map(Timestamp)
}
