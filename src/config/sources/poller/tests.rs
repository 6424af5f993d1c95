//! Tests the keys of the Elasticsearch and InfluxDB sources.

use super::*;
use crate::config::{Config, RoutedPlan, SystemSecrets};

/// The plan of a source that has these keys and a destination.
pub(crate) fn parse(keys: &str) -> Result<RoutedPlan, String> {
    let text = format!(
        "[daemon]\nstate_dir = \"/s\"\n[clusters.c]\naddress = \"127.0.0.1:1\"\n\
         username = \"u\"\npassword = \"p\"\n[sources.polled]\nto = \"c\"\n\
         stream = \"s\"\ntopic = \"t\"\n{keys}"
    );
    let config = Config::parse(&text, "test", &SystemSecrets).map_err(|e| e.to_string())?;
    Ok(config.routed[0].clone())
}

#[test]
fn a_url_keeps_its_path_and_loses_its_final_slash() {
    assert_eq!(parse_url("https://h.invalid:1/a/").as_deref(), Some("https://h.invalid:1/a"));
    assert_eq!(parse_url("http://[::1]").as_deref(), Some("http://[::1]"));
    for text in ["h.invalid:9200", "ftp://h.invalid", "http://h.invalid:port", "http://:1", ""] {
        assert_eq!(parse_url(text), None, "{text}");
    }
}

#[test]
fn an_api_key_is_sent_in_its_encoded_form() {
    for key in ["id:key", "aWQ6a2V5"] {
        let keys =
            format!("kind = 'elasticsearch'\nurl = 'http://h'\nindex = 'i'\napi_key = '{key}'");
        let SourcePlan::Poller(plan) = parse(&keys).unwrap().source else { panic!("another kind") };
        let login = plan.login.as_ref().unwrap().read_header();
        assert_eq!((login.scheme, login.credentials.expose()), ("ApiKey", "aWQ6a2V5"));
    }
}

#[test]
fn bad_keys_are_refused_with_their_cause_and_without_secrets() {
    let search = |keys| format!("kind = 'elasticsearch'\nurl = 'http://h.invalid'\n{keys}");
    let sql = |keys| {
        format!("kind = 'influxdb'\nurl = 'http://h.invalid'\nversion = 'v3'\ntoken = 't'\n{keys}")
    };
    for (keys, cause) in [
        ("kind = 'elasticsearch'\nurl = 'http://u:hunter2@h.invalid'".into(), "with a login"),
        ("kind = 'elasticsearch'\nurl = 'http://h.invalid?k=hunter2'".into(), "with a query"),
        (search("index = '..'"), "one of dots"),
        (search("index = 'i'\npassword = 'hunter2'"), "both username and password"),
        (search("index = 'i'\napi_key = 'hunter2'\nusername = 'u'"), "two logins"),
        (search("index = 'i'\nquery = 'a'"), "write it as a table"),
        (search("index = 'i'\ntiebreaker_field = '_doc'"), "no lasting order"),
        (search("index = 'i'\nca_file = '/ca.pem'"), "without TLS"),
        (search("index = 'i'\nmax_reply_bytes = 1"), "4KiB to 60MiB"),
        (sql("org = 'o'\nquery = '$cursor'"), "of the other version"),
        (sql("db = 'd'\nquery = '$cursors'"), "without $cursor"),
        (sql("db = 'd'\nquery = '$cursor LIMIT 10'"), "a fixed limit"),
        (sql("db = 'd'\nquery = '$cursor LIMIT $limit'"), "without ORDER BY"),
        (sql("db = 'd'\nquery = '$cursor ORDER BY time DESC LIMIT $limit'"), "descending"),
        (sql("db = 'd'\nquery = '$cursor'\ninitial_offset = 'now()'"), "RFC 3339"),
    ] {
        let error = parse(&keys).expect_err(&keys);
        assert!(error.contains(cause) && !error.contains("hunter2"), "{keys}: {error}");
    }
}
