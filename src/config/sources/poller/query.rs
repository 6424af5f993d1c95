//! Examines the user's InfluxDB query, and fills in its placeholders such as `$cursor` and
//! `$limit`. The query is not parsed. Pattern matching finds the few facts that the source needs,
//! such as whether the query aggregates several points into one row.

use std::sync::LazyLock;
use std::time::Duration;

use regex::{Captures, Regex};

use super::influxdb::Version;
use crate::time::Timestamp;

const MAX_QUERY_BYTES: usize = 64 << 10;

static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| pattern(r"\$(cursor|limit|offset)\b"));
/// A whole condition `column > '$cursor'`, in which the time may be cast.
static SQL_START: LazyLock<Regex> = LazyLock::new(|| {
    let time = r"(?:timestamp\s+)?'\$cursor'(?:::\w+)?|\w+\(\s*'\$cursor'\s*\)";
    let next = r"\s*(?:[);]|--|$|\b(?:and|or|group|order|limit|union)\b)";
    pattern(&format!(r#"(?i)((?:\b(?:where|and|or)\s|\()\s*([\w."]+)\s*>=?\s*({time}))({next})"#))
});
static FLUX_START: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r#"(range\(\s*start\s*:\s*(\$cursor|time\(\s*v\s*:\s*"\$cursor"\s*\)))\s*\)"#)
});
static TABLE: LazyLock<Regex> = LazyLock::new(|| {
    let flux = r#"\bbucket\s*:\s*"([^"]+)"|_measurement(?:"\])?\s*==\s*"([^"]+)""#;
    pattern(&format!(r#"{flux}|(?i)\bfrom\s+(?:"([^"]+)"|([\w.]+))"#))
});
const FLUX_AGGREGATE: &str = concat!(
    r"\|>\s*(\w+\.)?(aggregateWindow|window|derivative|difference|increase|elapsed|cumulativeSum",
    r"|\w*[mM]ovingAverage|stateCount|stateDuration)\s*\(",
);
const SQL_AGGREGATE: &str = r"(?i)\bgroup\s+by\b|\)\s*over\b";
const SQL_BIN: &str = r"(?i)\bdate_(?:bin\w*|trunc)\(\s*(?:interval\s*)?'(\d*)\s*([a-z]+?)s?'";

/// A query with its placeholders.
#[derive(Clone, Debug)]
pub(crate) struct QueryText {
    text: String,
    version: Version,
    /// It has `$limit`. Without it every reply is complete.
    pub is_limited: bool,
    /// A row is computed from several points, so it can differ between two reads.
    pub is_aggregate: bool,
    /// A row covers the points of this long after its time. Zero if that is not known.
    pub bin: Duration,
}

impl QueryText {
    /// Or what is wrong with it, and the advice.
    pub fn parse(text: String, version: Version) -> Result<Self, (&'static str, &'static str)> {
        let has = |regex| pattern(regex).is_match(&text);
        let is_limited = has(r"\$limit\b");
        if text.len() > MAX_QUERY_BYTES {
            Err(("a query of more than 64KiB", "shorten it"))
        } else if !has(r"\$cursor\b") {
            Err(("a query without $cursor", "compare the time column with $cursor"))
        } else if !is_limited && has(r"(?i)\blimit\s*(\(\s*n\s*:\s*)?\d") {
            let advice = "write $limit in place of the number";
            Err(("a fixed limit, which hides that a page is full", advice))
        } else if is_limited && version == Version::V3 && !has(r"(?i)\border\s+by\b") {
            Err(("$limit without ORDER BY, which skips rows", "add ORDER BY time"))
        } else if is_limited && has(r"(?i)\border\s+by\s+[^\s,]+\s+desc\b|\bdesc\s*:\s*true") {
            Err(("$limit with a descending order, which skips rows", "sort by ascending time"))
        } else {
            let is_aggregate =
                has(if version == Version::V2 { FLUX_AGGREGATE } else { SQL_AGGREGATE });
            let bin = bin_of(&text).filter(|_| is_aggregate).unwrap_or_default();
            Ok(QueryText { text, version, is_limited, is_aggregate, bin })
        }
    }

    /// The tables, buckets and measurements that it names.
    pub fn tables(&self) -> impl Iterator<Item = &str> {
        let names = TABLE.captures_iter(&self.text);
        names.filter_map(|found| Some(found.iter().skip(1).flatten().next()?.as_str()))
    }

    /// The query can be given an end, and no row changes by that.
    pub fn can_end(&self) -> bool {
        let start = if self.version == Version::V2 { &FLUX_START } else { &SQL_START };
        start.is_match(&self.text) && (!self.is_aggregate || !self.bin.is_zero())
    }

    /// The query with its placeholders filled, which ends with the rows at `last` if it can. Only
    /// times and numbers are ever pasted in.
    pub fn render(&self, cursor: Timestamp, last: Option<Timestamp>, limit: usize) -> String {
        let past = i64::try_from(self.bin.as_nanos()).unwrap_or(i64::MAX).max(1);
        let end = last.filter(|_| self.can_end()).map(|it| Timestamp(it.0.saturating_add(past)));
        let text = match (end.map(|end| end.to_string()), self.version) {
            (None, _) => self.text.as_str().into(),
            (Some(end), Version::V2) => FLUX_START.replace_all(&self.text, |it: &Captures<'_>| {
                format!("{}, stop: {})", &it[1], it[2].replace("$cursor", &end))
            }),
            (Some(end), Version::V3) => SQL_START.replace_all(&self.text, |it: &Captures<'_>| {
                format!("{} AND {} < {}{}", &it[1], &it[2], it[3].replace("$cursor", &end), &it[4])
            }),
        };
        let fill = |found: &Captures<'_>| match &found[1] {
            "cursor" => cursor.to_string(),
            "limit" => limit.to_string(),
            _ => "0".to_owned(),
        };
        PLACEHOLDER.replace_all(&text, fill).into_owned()
    }
}

fn bin_of(text: &str) -> Option<Duration> {
    let found = pattern(SQL_BIN).captures(text)?;
    let seconds = match &*found[2].to_lowercase() {
        "s" | "sec" | "second" => 1,
        "m" | "min" | "minute" if !found[0].ends_with("ms'") => 60,
        "h" | "hour" => 3_600,
        "d" | "day" => 86_400,
        "w" | "week" => 7 * 86_400,
        "month" => 31 * 86_400,
        _ => return None,
    };
    Some(Duration::from_secs(seconds) * found[1].parse().unwrap_or(1))
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a constant pattern")
}
