//! `[sources.<key>]` of `kind = "influxdb"`: the query, its cursor and the payload.

use std::sync::LazyLock;
use std::time::Duration;

use regex::{Captures, Regex};

use super::{Kind, Login, Upstream, read_name};
use crate::config::DeliveryPlan;
use crate::config::reader::{Section, short, words};
use crate::config::sources::{SourcePlan, SourceTable, policy};
use crate::time::Timestamp;

const MAX_QUERY_BYTES: usize = 64 << 10;
const FORMATS: [(&str, CellFormat); 5] = [
    ("json", CellFormat::Json),
    ("text", CellFormat::Text),
    ("utf8", CellFormat::Text),
    ("raw", CellFormat::Base64),
    ("base64", CellFormat::Base64),
];

static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| pattern(r"\$(cursor|limit|offset)\b"));

/// Which rows are read, and how they become messages.
#[derive(Clone, Debug)]
pub(crate) struct InfluxPlan {
    pub version: Version,
    /// `org` or `db`.
    pub scope: String,
    /// With its placeholders.
    pub query: String,
    /// The query has `$limit`. Without it every reply is complete.
    pub is_limited: bool,
    pub cursor_field: String,
    pub initial_offset: Timestamp,
    pub include_metadata: bool,
    pub payload_column: Option<String>,
    pub payload_format: CellFormat,
}

/// The server's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    /// Flux, answered with annotated CSV.
    V2,
    /// SQL, answered with JSON lines.
    V3,
}

/// What the cells of `payload_column` hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CellFormat {
    Json,
    Text,
    Base64,
}

impl InfluxPlan {
    /// The query with its placeholders filled. Only a time and numbers are ever pasted in.
    pub fn render(&self, cursor: Timestamp, limit: u64) -> String {
        let fill = |found: &Captures<'_>| match &found[1] {
            "cursor" => cursor.to_string(),
            "limit" => limit.to_string(),
            _ => "0".to_owned(),
        };
        PLACEHOLDER.replace_all(&self.query, fill).into_owned()
    }
}

pub(in crate::config::sources) fn read(
    table: &SourceTable<'_>,
) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let version = policy(section, "version", &[("v2", Version::V2), ("v3", Version::V3)]);
    let scheme = if version == Version::V2 { "Token" } else { "Bearer" };
    section.require("token", "an API token that may read", "add token = \"${env:INFLUX_TOKEN}\"");
    let token = section.credential("token");
    let kind = Kind {
        interval: section.interval_or("poll_interval", Duration::from_secs(5)),
        default_batch_size: 500,
        login: token.map(|secret| Login { scheme, credentials: secret.clone(), secret }),
        upstream: read_plan(section, version).map(Upstream::Influx),
    };
    super::read(table, kind)
}

fn read_plan(section: &Section<'_>, version: Version) -> Option<InfluxPlan> {
    let (scope, other, time) = match version {
        Version::V2 => ("org", "db", "_time"),
        Version::V3 => ("db", "org", "time"),
    };
    let advice = "version = \"v2\" takes org, and version = \"v3\" takes db";
    section.require(scope, "a name", advice);
    if section.has(other) {
        section.fail(other, words("a key of the other version", scope, advice));
    }
    let (scope, query) = (read_name(section, scope), read_query(section, version));
    Some(InfluxPlan {
        version,
        cursor_field: section.or("cursor_field", read_name(section, "cursor_field"), time.into()),
        initial_offset: read_initial_offset(section),
        include_metadata: section.boolean_or("include_metadata", true),
        payload_column: read_name(section, "payload_column"),
        payload_format: policy(section, "payload_format", &FORMATS),
        is_limited: query.as_deref().is_some_and(|query| has_placeholder(query, "$limit")),
        scope: scope?,
        query: query?,
    })
}

fn read_query(section: &Section<'_>, version: Version) -> Option<String> {
    let expected = "a query for the oldest $limit rows after $cursor";
    section.require("query", expected, "add the query")?;
    let query = section.text("query")?.value;
    let has = |text| pattern(text).is_match(&query);
    let is_limited = has_placeholder(&query, "$limit");
    let (seen, advice) = if query.len() > MAX_QUERY_BYTES {
        ("a query of more than 64KiB", "shorten it")
    } else if !has_placeholder(&query, "$cursor") {
        ("a query without $cursor", "compare the time column with $cursor")
    } else if !is_limited && has(r"(?i)\blimit\s*(\(\s*n\s*:\s*)?\d") {
        ("a fixed limit, which hides that a page is full", "write $limit in place of the number")
    } else if is_limited && version == Version::V3 && !has(r"(?i)\border\s+by\b") {
        ("$limit without ORDER BY, which skips rows", "add ORDER BY time")
    } else if is_limited && has(r"(?i)\border\s+by\s+[^\s,]+\s+desc\b|\bdesc\s*:\s*true") {
        ("$limit with a descending order, which skips rows", "sort by ascending time")
    } else {
        return Some(query);
    };
    section.fail("query", words(seen, expected, advice));
    None
}

fn read_initial_offset(section: &Section<'_>) -> Timestamp {
    section.record_default("initial_offset", "1970-01-01T00:00:00Z");
    let Some(text) = section.text("initial_offset") else { return Timestamp(0) };
    Timestamp::parse(&text.value).unwrap_or_else(|| {
        let (seen, expected) = (format!("{:?}", short(&text.shown)), Timestamp::EXPECTED);
        section.fail("initial_offset", words(seen, expected, "write it like 2026-01-31T12:00:00Z"));
        Timestamp(0)
    })
}

fn has_placeholder(query: &str, name: &str) -> bool {
    PLACEHOLDER.find_iter(query).any(|found| found.as_str() == name)
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a constant pattern")
}
