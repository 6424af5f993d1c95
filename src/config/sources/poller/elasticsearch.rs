//! Reads the keys that only a `kind = "elasticsearch"` source has: the index, the query, and the
//! fields by which documents are ordered.

use std::time::Duration;

use super::{PollerKindKeys, PollerLogin, PollerUpstream, read_name, read_secret};
use crate::config::DeliveryPlan;
use crate::config::reader::{Section, words};
use crate::config::sources::{SourcePlan, SourceTable};
use crate::config::transforms::json;

/// Which documents are read, and in which order.
#[derive(Clone, Debug)]
pub(crate) struct SearchPlan {
    /// Names, aliases or patterns, separated by commas.
    pub index: String,
    /// A JSON object in the query DSL.
    pub query: String,
    pub timestamp_field: String,
    pub tiebreaker_field: Option<String>,
}

pub(in crate::config::sources) fn read(
    table: &SourceTable<'_>,
) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    section.require("index", "the index, alias or pattern to read", "add index = \"…\"");
    let timestamp_field = read_name(section, "timestamp_field");
    let timestamp_field = section.or("timestamp_field", timestamp_field, "@timestamp".to_owned());
    let tiebreaker_field = read_name(section, "tiebreaker_field");
    let unordered = [&*timestamp_field, "_doc", "_score"];
    if tiebreaker_field.as_deref().is_some_and(|field| unordered.contains(&field)) {
        let seen = "a field that gives equal timestamps no lasting order";
        let said = words(seen, "a keyword or a number", "name such a field, or remove the key");
        section.fail("tiebreaker_field", said);
    }
    // Every search ends with these keys.
    let tiebreaker_field = tiebreaker_field.filter(|it| it != "_seq_no" && it != "_index");
    let query = section.table("query").and_then(|_| json::read(section, "query"));
    let query = query.unwrap_or_else(|| r#"{"match_all":{}}"#.to_owned());
    let plan = |index| SearchPlan { index, query, timestamp_field, tiebreaker_field };
    let kind = PollerKindKeys {
        interval: section.interval_or("polling_interval", Duration::from_secs(10)),
        default_batch_size: 100,
        login: read_login(section),
        upstream: read_name(section, "index").map(plan).map(PollerUpstream::Elasticsearch),
    };
    super::read(table, kind)
}

fn read_api_key(section: &Section<'_>) -> Option<PollerLogin> {
    if section.has("username") || section.has("password") {
        let said = words("two logins", "api_key, or username and password", "remove one of them");
        section.fail("api_key", said);
    }
    read_secret(section, "api_key").map(PollerLogin::ApiKey)
}

fn read_login(section: &Section<'_>) -> Option<PollerLogin> {
    if section.has("api_key") {
        return read_api_key(section);
    }
    if section.has("username") || section.has("password") {
        for key in ["username", "password"] {
            section.require(key, "both username and password, or neither", "add the key");
        }
    }
    let username = read_name(section, "username");
    let secret = read_secret(section, "password");
    let username = username?;
    let secret = secret?;
    if username.contains(':') {
        let said = words("a name with a colon", "a name for basic authentication", "correct it");
        section.fail("username", said);
    }
    Some(PollerLogin::Basic { username, password: secret })
}
