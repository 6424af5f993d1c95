//! Reads the keys that only a `kind = "influxdb"` source has: the query, the position at which it
//! starts, and how a row becomes a payload.

use std::time::Duration;

use super::query::QueryText;
use super::{PollerKindKeys, PollerLogin, PollerUpstream, read_name, read_secret};
use crate::config::DeliveryPlan;
use crate::config::reader::{Section, short, words};
use crate::config::sources::{SourcePlan, SourceTable, policy};
use crate::time::Timestamp;

const FORMATS: [(&str, CellFormat); 5] = [
    ("json", CellFormat::Json),
    ("text", CellFormat::Text),
    ("utf8", CellFormat::Text),
    ("raw", CellFormat::Base64),
    ("base64", CellFormat::Base64),
];

/// Which rows are read, and how they become messages.
#[derive(Clone, Debug)]
pub(crate) struct InfluxPlan {
    pub version: Version,
    /// `org` or `db`.
    pub scope: String,
    pub query: QueryText,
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
    /// The key that `scope` was read from.
    pub fn scope_key(&self) -> &'static str {
        if self.version == Version::V2 { "org" } else { "db" }
    }
}

pub(in crate::config::sources) fn read(
    table: &SourceTable<'_>,
) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let version = policy(section, "version", &[("v2", Version::V2), ("v3", Version::V3)]);
    let scheme = if version == Version::V2 { "Token" } else { "Bearer" };
    section.require("token", "an API token that may read", "add token = \"${env:INFLUX_TOKEN}\"");
    let token = read_secret(section, "token");
    let kind = PollerKindKeys {
        interval: section.interval_or("poll_interval", Duration::from_secs(5)),
        default_batch_size: 500,
        login: token.map(|token| PollerLogin::Token { scheme, token }),
        upstream: read_plan(section, version).map(PollerUpstream::Influx),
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
    let scope = read_name(section, scope);
    let query = read_query(section, version);
    Some(InfluxPlan {
        version,
        cursor_field: section.or("cursor_field", read_name(section, "cursor_field"), time.into()),
        initial_offset: read_initial_offset(section),
        include_metadata: section.boolean_or("include_metadata", true),
        payload_column: read_name(section, "payload_column"),
        payload_format: policy(section, "payload_format", &FORMATS),
        scope: scope?,
        query: query?,
    })
}

fn read_query(section: &Section<'_>, version: Version) -> Option<QueryText> {
    let expected = "a query for the oldest $limit rows after $cursor";
    section.require("query", expected, "add the query")?;
    let query = QueryText::parse(section.text("query")?.value, version);
    query.map_err(|(seen, advice)| section.fail("query", words(seen, expected, advice))).ok()
}

fn read_initial_offset(section: &Section<'_>) -> Timestamp {
    section.record_default("initial_offset", "1970-01-01T00:00:00Z");
    let Some(text) = section.text("initial_offset") else { return Timestamp(0) };
    Timestamp::parse(&text.value).unwrap_or_else(|| {
        let seen = format!("{:?}", short(&text.shown));
        let expected = Timestamp::EXPECTED;
        section.fail("initial_offset", words(seen, expected, "write it like 2026-01-31T12:00:00Z"));
        Timestamp(0)
    })
}
