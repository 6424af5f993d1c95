//! Tests the translation of connectors that come from an HTTP provider, using replies that are held
//! in memory.

use super::*;
use crate::config::SystemSecrets;
use crate::config::iggy_connectors::provider::parse;

/// A source as Iggy serializes it.
fn source(transforms: &str) -> String {
    format!(
        r#"{{"key":"other","enabled":true,"version":7,"name":"n","path":"{RANDOM}",
        "transforms":{transforms},"plugin_config_format":null,"plugin_config":{{"max_count":5}},
        "streams":[{{"stream":"s","topic":"t","schema":"json","avro_schema_path":null}}]}}"#
    )
}

fn active(transforms: &str) -> String {
    format!(r#"{{"sinks":{{"printer":{{}}}},"sources":{{"x":{}}}}}"#, source(transforms))
}

/// A reply that is an error says whether it is transient.
fn provided(keys: &str, replies: &[Result<&str, bool>]) -> Setup {
    let runtime = "[connectors]\nconfig_type = \"http\"\nbase_url = \"https://p.invalid/v1\"\n\
                   request_headers.api-key = \"hush\"";
    let reply = |reply: &Result<&str, bool>| {
        reply.map(Vec::from).map_err(|is_transient| Failure { cause: "busy".into(), is_transient })
    };
    let replies = RefCell::new(replies.iter().map(reply).collect());
    Setup { replies, ..Setup::default() }.runtime(&format!("{runtime}\n{keys}"))
}

#[test]
fn the_reply_has_the_sources_and_variables_do_not_change_them() {
    let keys = "url_templates.get_active_configs = \"/all?env=a\"\n\
                response = { data_path = \"data.1\", error_path = \"error.text\" }";
    let reply = format!(r#"{{"error":{{"text":null}},"data":[0,{}]}}"#, active("null"));
    let setup = provided(keys, &[Ok(&reply)])
        .variable("CONNECTORS_TIMEOUT", "3 s")
        .variable("SOURCE_X_ENABLED", "false");
    let Validated { config, text, .. } = setup.load().unwrap();
    assert_eq!(
        *setup.calls.borrow(),
        [r#"https://p.invalid/v1/all?env=a [("api-key", "hush")] 3s"#]
    );
    assert!(text.expose().contains("source_x.state") && text.expose().contains("max_count = 5"));
    let seen = Vec::from_iter(config.warnings.iter().map(|it| it.seen.as_str()));
    assert_eq!(seen, ["sinks do not run here: \"printer\"", "unknown variable, ignored"]);
}

#[test]
fn transient_failures_are_retried_with_back_off() {
    let reply = active("{}");
    let keys = "retry = { initial_backoff = \"2s\", max_backoff = \"9s\", backoff_multiplier = 3 }";
    let setup = provided(keys, &[Err(true), Err(true), Err(true), Ok(&reply)]);
    assert_eq!(setup.config().routed.len(), 1);
    let pauses = Vec::from_iter(setup.calls.take().into_iter().skip(1).step_by(2));
    assert_eq!(pauses, ["2s", "6s", "9s"]);
    for (keys, replies, end) in [
        ("retry.max_attempts = 1", &[Err(true); 2][..], "busy (2 tries)\n"),
        ("retry.enabled = false", &[Err(true)][..], "busy\n"),
        ("", &[Err(false)][..], "busy\n"),
    ] {
        let errors = provided(keys, replies).load().err().unwrap();
        assert!(errors.is_remote && errors.to_string().contains(end), "{errors}");
    }
}

#[test]
fn an_unusable_reply_or_setting_is_named() {
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    for (keys, reply, expected) in [
        ("", "<html>", "GET https://p.invalid/v1/configs/active: the reply is malformed JSON"),
        ("", r#"{"data":{"sources":{}}}"#, "leads to no sources; the reply has [\"data\"]"),
        ("", r#"{"sources":{"x":{"streams":[null]}}}"#, "sources.x.streams[0] is null"),
        ("", r#"{"sources":{"x":{}}}"#, "configs/active: sources.x.version: the key is missing"),
        ("", r#"{"sources":[]}"#, "sources: not a table"),
        ("", deep.as_str(), "over 32 levels"),
        ("response.error_path = \"e\"", r#"{"e":"denied","sources":{}}"#, "the error \"denied\""),
        ("request_headers.b = \"hush\\n\"", "", "request_headers.b: not a valid header"),
        ("timeout = \"soon\"", "", "connectors.timeout: not a usable duration"),
    ] {
        let errors = provided(keys, &[Ok(reply)]).errors();
        assert!(errors.contains(expected) && !errors.contains("hush"), "{errors}");
    }
}

#[test]
fn only_a_mapping_at_the_provider_gets_its_headers() {
    for (written, url, is_authenticated) in [
        ("/routes", "https://p.invalid/v1/routes", true),
        ("https://P.invalid:443/r", "https://P.invalid:443/r", true),
        ("http://p.invalid/r", "http://p.invalid/r", false),
        ("https://p.invalid:444/r", "https://p.invalid:444/r", false),
        ("https://p.invalid@q.invalid/r", "https://p.invalid@q.invalid/r", false),
    ] {
        let transforms = format!(
            r#"{{"route":{{"topic_field":"a","mapping_url":"{written}"}},
            "delete_fields":{{"fields":["a"]}}}}"#
        );
        let config = provided("", &[Ok(&active(&transforms))]).config();
        let Transform::Route(route) = &config.routed[0].delivery.transforms[0] else { panic!() };
        let mapping = route.url.as_ref().unwrap();
        let headers = mapping.headers(&SystemSecrets).unwrap();
        let has_key = headers.iter().any(|it| it.0 == "api-key" && it.1.expose() == "hush");
        assert_eq!((mapping.url.expose(), has_key), (url, is_authenticated));
    }
}

#[test]
fn a_provider_at_a_public_address_needs_tls_until_the_flag_accepts_clear_text() {
    let reply = active("{}");
    for host in ["192.0.2.1", "p.invalid"] {
        let url = format!("http://{host}/v1");
        let setup = provided("", &[Ok(&reply)]).variable("CONNECTORS_BASE_URL", &url);
        let errors = setup.errors();
        assert!(errors.contains("--accept-risk clear_text_credentials"), "{errors}");
        assert!(setup.calls.borrow().is_empty() && !errors.contains("hush"), "{errors}");
        let setup = Setup { risks: vec![Risk::ClearTextCredentials], ..setup };
        assert_eq!(setup.config().routed.len(), 1);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_reply_that_parses_is_toml(
        value in r#"(\[|\]|\{"a":|\}|,|null|-0|1E\+2|1\.5|"\$\{x\}"){1,5}"#,
    ) {
        if let Ok(item) = parse(format!(r#"{{"v":{value}}}"#).as_bytes(), "reply") {
            prop_assert!(TreeItem::parse(&item.node().toml(), "translation").is_ok());
        }
    }
}
