//! Polls Elasticsearch and OpenSearch through their search API, paging with `search_after`.
//!
//! Documents are sorted by their timestamp in milliseconds, the tie-breaker field, their sequence
//! number and their index. Documents in different shards of an index can still sort equally.
//! `search_after` is therefore only set to a group of equal documents that has been read
//! completely, so that none of them is skipped.
//!
//! A time series index of Elasticsearch 9.4 has no sequence numbers, and refuses to sort by them.
//! After such a refusal they are left out of the sort, which only makes the groups larger.
//!
//! A search that times out or lacks a shard is discarded and retried. A message id is a hash of the
//! source's name, and of the document's index, id and content.

use percent_encoding::utf8_percent_encode;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use twox_hash::XxHash3_128;

use super::dialect::{BadRow, Cause, Dialect, IsSent, Page, Place, Row, Span, bad_reply, quoted};
use super::io::{ENCODED, Query};
use crate::config::SearchPlan;
use crate::ingest::cursor::Entry;
use crate::ingest::source::SourceError;
use crate::status::reason;
use crate::time::Timestamp;

/// The nanoseconds of the unit that documents are sorted by.
pub(super) const MILLI: i64 = 1_000_000;
/// The limit for the sort values of a document, which go into the checkpoint.
const MAX_SORT_BYTES: usize = 64 << 10;
/// The most hits that a server returns by default.
const MAX_HITS: usize = 10_000;

pub(super) struct Search {
    plan: SearchPlan,
    sort: String,
    /// A hash of `sort`.
    order: u64,
    /// Nothing was found from the start, so the next search asks whether documents lack the
    /// timestamp. The server does not refuse an unknown field, since an empty index has none.
    is_checking_field: bool,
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
    total: Option<Value>,
}

#[derive(Deserialize)]
struct Hit<'a> {
    #[serde(rename = "_index")]
    index: String,
    #[serde(rename = "_id")]
    id: String,
    #[serde(rename = "_source", borrow)]
    source: Option<&'a RawValue>,
    #[serde(rename = "_seq_no")]
    sequence: Option<i64>,
    #[serde(rename = "_version")]
    version: Option<i64>,
    sort: Value,
}

impl Search {
    pub fn new(plan: &SearchPlan) -> Search {
        Search::sorted(plan, true)
    }

    fn sorted(plan: &SearchPlan, by_sequence_number: bool) -> Search {
        // An index without documents maps no field. A keyword accepts any value of `search_after`.
        let key = |field: &str, kind| json!({ field: { "order": "asc", "unmapped_type": kind } });
        let mut keys = vec![key(&plan.timestamp_field, "date")];
        keys[0][&plan.timestamp_field]["numeric_type"] = "date".into();
        keys.extend(plan.tiebreaker_field.iter().map(|field| key(field, "keyword")));
        keys.extend(by_sequence_number.then(|| key("_seq_no", "long")));
        keys.push(key("_index", "keyword"));
        let sort = json!(keys).to_string();
        let order = XxHash3_128::oneshot(sort.as_bytes()) as u64;
        Search { plan: plan.clone(), sort, order, is_checking_field: false }
    }

    /// A search with these `options` among the documents from `first` to `last`.
    fn search(&self, options: &str, range: Option<(Option<i64>, Timestamp)>) -> Query {
        let range = range.map(|(first, last)| {
            let format = "strict_date_optional_time_nanos";
            let mut range = json!({ "lte": last.to_string(), "format": format });
            // An index with a `date_nanos` refuses a bound before 1970.
            if let Some(first) = first.filter(|first| *first >= 0) {
                range["gte"] = Timestamp(first).to_string().into();
            }
            format!(",{}", json!({ "range": { &self.plan.timestamp_field: range } }))
        });
        let filter = format!("[{}{}]", self.plan.query, range.unwrap_or_default());
        let flags = "allow_partial_search_results=false&allow_no_indices=false";
        Query {
            path: format!("/{}/_search?{flags}", utf8_percent_encode(&self.plan.index, ENCODED)),
            accept: "application/json",
            body: format!(r#"{{{options},"query":{{"bool":{{"filter":{filter}}}}}}}"#),
        }
    }

    /// The first time to read, and `search_after`. A time is read again in another order.
    fn start<'s>(&self, span: &'s Span) -> (Option<i64>, Option<&'s str>) {
        let Some(Place { time, within }) = &span.after else { return (None, None) };
        let Some((order, values)) = within else {
            return (Some(time.0.saturating_add(MILLI)), None);
        };
        (Some(time.0), (*order == self.order).then_some(values.as_str()))
    }

    /// Documents without the timestamp sort last, so the first one tells.
    fn check_field(&self, span: &Span, first: Option<&Hit<'_>>) -> Result<Page, SourceError> {
        match first.map(Hit::time) {
            Some(None) => Err(bad_reply(format_args!(
                "no matching document has the field {:?}; the indices must map timestamp_field",
                self.plan.timestamp_field
            ))),
            time => Ok(Page::new(time.flatten().is_some_and(|it| it < whole_milli(span.until)), 0)),
        }
    }
}

impl Dialect for Search {
    fn query(&self, span: &Span) -> Query {
        let options = format!(r#""track_total_hits":false,"sort":{}"#, self.sort);
        if self.is_checking_field {
            return self.search(&format!(r#""size":1,"_source":false,{options}"#), None);
        }
        let (first, after) = self.start(span);
        let after = after.map(|values| format!(r#","search_after":{values}"#)).unwrap_or_default();
        let size = span.limit.min(MAX_HITS);
        let versions = r#""version":true,"seq_no_primary_term""#;
        // The range also leaves out documents without a timestamp.
        let range = Some((first, span.until));
        self.search(&format!(r#""size":{size},{versions}:true,{options}{after}"#), range)
    }

    fn page(&mut self, span: &Span, body: &[u8], is_sent: IsSent<'_>) -> Result<Page, SourceError> {
        let hits = Reply::parse(body)?.hits.hits;
        if self.is_checking_field {
            return self
                .check_field(span, hits.first())
                .inspect(|_| self.is_checking_field = false);
        }
        self.is_checking_field = hits.is_empty() && span.after.is_none();
        let is_cut = hits.len() >= span.limit.min(MAX_HITS);
        let has = |test: fn(&Value) -> bool| hits.iter().any(|hit| test(&hit.sort[1]));
        if has(Value::is_null) && has(Value::is_number) {
            return Err(bad_reply("every index with documents must map tiebreaker_field"));
        }
        let groups: Vec<_> = hits.chunk_by(|one, other| one.sort == other.sort).collect();
        let open = groups.last().filter(|_| is_cut).map_or(0, |group| group.len());
        if open >= MAX_HITS {
            let detail =
                format!("{MAX_HITS} documents sort equally; set a unique tiebreaker_field");
            return Err(SourceError::BadMessage(reason::UPSTREAM_UNSUITED, detail));
        }
        let mut page = Page::new(is_cut || self.is_checking_field, open);
        let first = self.start(span).0;
        for (number, hit) in hits.iter().enumerate() {
            let time = hit.time().ok_or_else(|| bad_reply("a hit has no time to sort by"))?;
            if Some(time.0) < first {
                page.repeated += 1;
                continue;
            }
            let is_last = hits.get(number + 1).map_or(!is_cut, |next| next.sort != hit.sort);
            let values = hit.sort.to_string();
            let mut row = hit.row(time, values.len(), is_sent);
            row.closes = is_last.then_some(Place { time, within: Some((self.order, values)) });
            if !page.push(row, span) {
                break;
            }
        }
        Ok(page)
    }

    fn simplify_sort(&mut self) -> bool {
        let refused = std::mem::replace(self, Search::sorted(&self.plan, false));
        self.is_checking_field = refused.is_checking_field;
        self.order != refused.order
    }

    fn count_query(&self, after: Option<Timestamp>, last: Timestamp) -> Query {
        let first = after.map(|time| time.0.saturating_add(MILLI));
        let last = Timestamp(last.0.saturating_add(MILLI - 1));
        self.search(r#""size":0,"track_total_hits":true"#, Some((first, last)))
    }

    fn count(&self, body: &[u8]) -> Option<u64> {
        Reply::parse(body).ok()?.hits.total?["value"].as_u64()
    }

    fn cause(&self, refusal: &str) -> Option<Cause> {
        if refusal.contains("id_field_data") {
            Some(Cause::Settings("the server does not sort by _id, so remove tiebreaker_field"))
        } else if refusal.contains("disable_sequence_numbers") {
            Some(Cause::UnsupportedSort)
        } else {
            refusal.contains("Result window is too large").then_some(Cause::TooManyRows)
        }
    }
}

impl Hit<'_> {
    /// `None` if the document has no timestamp.
    fn time(&self) -> Option<Timestamp> {
        let time = match self.sort[0].as_i64() {
            Some(i64::MAX) => return None,
            // No year has that many milliseconds: the server has left a `date_nanos` as it is.
            Some(nanos) if nanos > 1 << 56 => Timestamp(nanos),
            Some(millis) => Timestamp(millis.saturating_mul(MILLI)),
            None => Timestamp::parse(self.sort[0].as_str()?)?,
        };
        Some(whole_milli(time))
    }

    fn row(&self, time: Timestamp, sort_bytes: usize, is_sent: IsSent<'_>) -> Row {
        // An index without sequence numbers returns a negative one.
        let sequence = self.sequence.filter(|number| *number >= 0);
        let version = sequence.or(self.version).map_or(0, |it| it.max(0).cast_unsigned());
        let entry = Entry { value: time.0, id: journal_id(&self.index, &self.id), version };
        if is_sent(&entry) {
            return Row { id: 0, entry, closes: None, payload: None };
        }
        let unsuited = |what: &str| {
            let name = quoted(&format!("document {:?} of index {:?}", self.id, self.index));
            let why = format!("{name} {what}");
            Err(BadRow { reason: reason::UPSTREAM_UNSUITED, why, defect: None })
        };
        let payload = match self.source {
            _ if sort_bytes > MAX_SORT_BYTES => unsuited("has a tie-breaker above 64KiB"),
            Some(source) => Ok(source.get().as_bytes().to_vec()),
            None => unsuited("has no _source; enable it in the mapping"),
        };
        let identity = json!([self.index, self.id]).to_string();
        let content = XxHash3_128::oneshot(payload.as_deref().unwrap_or_default());
        let id = XxHash3_128::oneshot(&[identity.as_bytes(), &content.to_le_bytes()].concat());
        Row { id, entry, closes: None, payload: Some(payload) }
    }
}

impl<'a> Reply<'a> {
    fn parse(body: &'a [u8]) -> Result<Reply<'a>, SourceError> {
        let reply: Reply<'a> = serde_json::from_slice(body)
            .map_err(|error| bad_reply(format_args!("not a search reply: {error}")))?;
        reply.require_complete().map(|()| reply)
    }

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

/// Identifies all versions of a document.
pub(super) fn journal_id(index: &str, id: &str) -> u64 {
    let seed = XxHash3_128::oneshot(index.as_bytes()) as u64;
    XxHash3_128::oneshot_with_seed(seed, id.as_bytes()) as u64
}

pub(super) fn whole_milli(time: Timestamp) -> Timestamp {
    Timestamp(time.0.saturating_sub(time.0.rem_euclid(MILLI)))
}
