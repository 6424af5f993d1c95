//! Tests the keys of a `kind = "http"` source, and the checks for conflicts between such sources.

use super::signature::Scheme;
use super::*;
use crate::config::{Config, Document, SystemSecrets};

const LOCAL: &str = "listen = \"127.0.0.1:8100\"\nallow_unauthenticated = true";

fn text(sources: &[&str]) -> String {
    let mut text = "[daemon]\nstate_dir = \"/s\"\n[admin]\nlisten = \"127.0.0.1:8099\"\n\
        [clusters.west]\naddress = \"h:1\"\nusername = \"u\"\npassword = \"p\"\n"
        .to_owned();
    for (index, keys) in sources.iter().enumerate() {
        text += &format!(
            "[sources.s{index}]\nkind = \"http\"\nto = \"west\"\nstream = \"s\"\ntopic = \"t\"\n\
             {keys}\n"
        );
    }
    text
}

fn parse(sources: &[&str]) -> Result<Arc<HttpPlan>, String> {
    let config = Config::parse(&text(sources), "t.toml", &SystemSecrets);
    Ok(config.map_err(|errors| errors.to_string())?.routed[0].http().unwrap().clone())
}

#[track_caller]
fn assert_refused(sources: &[&str], words: &str) {
    let error = parse(sources).expect_err(words);
    assert!(error.contains(words) && !error.contains("hunter2"), "{sources:?}: {error}");
}

#[test]
fn the_defaults_are_the_documented_ones() {
    let plan = parse(&[LOCAL]).unwrap();
    assert_eq!(plan.path.as_deref(), Some("/"));
    assert_eq!((plan.max_body_bytes, plan.ack_timeout.as_secs()), (1 << 20, 10));
    assert_eq!((plan.listener.max_connections, plan.listener.max_header_bytes), (1024, 16 << 10));
}

#[test]
fn a_source_needs_a_secret_or_the_explicit_permission_on_every_address() {
    for host in ["127.0.0.1", "[::1]", "localhost", "0.0.0.0", "[::]", "10.0.0.1", "h.example"] {
        let listen = format!("listen = \"{host}:8100\"\n");
        assert_refused(&[&listen], "allow_unauthenticated = true in [sources.s0]");
        assert_refused(&[&format!("{listen}allow_unauthenticated = false")], "anyone can post");
        assert_refused(&[&format!("{listen}tokn = \"hunter2\"")], "did you mean \"token\"");
        let signature = "signature = { scheme = \"github\", secret = \"s\" }";
        let basic = "basic_auth = { username = \"u\", password = \"p\" }";
        for keys in ["token = \"t\"", signature, basic, "allow_unauthenticated = true"] {
            parse(&[&format!("{listen}{keys}")]).unwrap();
        }
    }
}

#[test]
fn secrets_without_tls_are_taken_only_over_private_addresses() {
    let allows = |keys: &str, ends: [&str; 2]| {
        let plan = parse(&[&format!("listen = '0.0.0.0:8100'\n{keys}")]).unwrap();
        plan.guard.check(&ends.map(|end| end.parse().unwrap())).is_ok()
    };
    let public = ["192.0.2.1:8100", "10.0.0.2:1"];
    for keys in ["token = 't'", "basic_auth = { username = 'u', password = 'p' }"] {
        assert!(allows(keys, ["10.0.0.1:8100", "10.0.0.2:1"]), "{keys}");
        assert!(!allows(keys, ["10.0.0.1:8100", "192.0.2.1:1"]), "{keys}");
        assert!(!allows(keys, public), "{keys}");
    }
    assert!(allows("token = 't'\naccept_risks = ['clear_text_credentials']", public));
    assert!(allows("signature = { scheme = 'github', secret = 's' }", public));
}

#[test]
fn wrong_values_are_refused_without_showing_a_secret() {
    for listen in ["8100", ":8100", "::1:8100", "1.2.3:1", "http://h:1", "h:65536"] {
        assert_refused(&[&format!("listen = {listen:?}")], "host:port");
    }
    for (keys, words) in [
        ("path = \"events\"", "begin with /"),
        ("path = \"/a?b\"", "leave out the query"),
        ("token = \"\"", "an empty value"),
        ("max_body_bytes = \"0\"", "1B to 32MiB"),
        ("ack_timeout = \"0s\"", "more than zero"),
        ("forward_headers = [\"AUTHORIZATION\"]", "carries credentials"),
        ("forward_headers = [\"Proxy-Authorization\"]", "carries credentials"),
        ("forward_headers = [\"cookie\"]", "carries credentials"),
        ("forward_headers = [\"X-A\", \"x-a\"]", "listed twice"),
        ("token = \"t\"\ntoken_header = \"X-T\"\nforward_headers = [\"x-t\"]", "carries cred"),
        ("token = \"t\"\ntoken_header = \"X-T\"\nid_header = \"x-t\"", "carries credentials"),
        ("transforms.route.partition_key_header = \"authorization\"", "carries credentials"),
        ("token_header = \"X-T\"", "add token"),
        ("basic_auth = { username = \"a:b\", password = \"hunter2\" }", "a colon"),
        ("basic_auth = { username = \"a\" }", "add password"),
        ("token = \"t\"\nbasic_auth = { username = \"a\", password = \"hunter2\" }", "one of"),
        ("iggy_api = true\ntransforms.split = {}", "one message for each request"),
        ("id_header = \"X A\"", "the name of an HTTP header"),
        ("tls = { cert_file = \"/c\" }", "key_file"),
        ("tls = { cert_file = \"/c\", key_file = \"a\\nhunter2\" }", "not a path"),
        ("signature = \"hunter2\"", "a table"),
        ("signature = { secret = \"hunter2\" }", "name the scheme"),
        ("signature = { scheme = \"stripe\" }", "add secret"),
        ("signature = { scheme = \"github\", secret = \"\" }", "an empty value"),
        ("signature = { scheme = \"gitlab\", secret = \"hunter2\" }", "\"github\""),
        ("signature = { scheme = \"github\", secret = \"s\", replay_window = \"1m\" }", "unknown"),
        ("signature = { scheme = \"standard-webhooks\", secret = \"whsec_\" }", "base64"),
        ("signature = { scheme = \"standard-webhooks\", secret = \"hunter2!\" }", "base64"),
    ] {
        assert_refused(&[&format!("{LOCAL}\n{keys}")], words);
    }
}

#[test]
fn endpoints_are_checked_and_open_no_other_path() {
    let id = format!("endpoint_id = \"{}\"", "5".repeat(32));
    let with = |entries: &str| format!("listen = \"10.0.0.1:8100\"\nendpoints = [{entries}]");
    let plain = with(&format!("{{ {id} }}"));
    let plan = parse(&[&plain, &with("")]).unwrap();
    assert!(plan.path.is_none() && !format!("{plan:?}").contains("5555"));
    assert_refused(&[&plain, &plain], "the same endpoint_id");
    assert_refused(&[&format!("{plain}\npath = \"/a\"")], "allow_unauthenticated");
    assert_refused(&[&with("{ endpoint_id = \"hunter2\" }")], "32 of 0-9");
    assert_refused(&[&with(&format!("{{ {id}, auth_type = \"bearer\" }}"))], "auth_secret");
    assert_refused(&[&with(&format!("{{ {id} }}, {{ {id}, revoked = true }}"))], "each id once");
}

#[test]
fn a_standard_webhooks_secret_is_decoded_and_hidden() {
    let keys = format!(
        "{LOCAL}\nsignature = {{ scheme = \"standard-webhooks\", secret = \"whsec_aHVudGVyMg==\", \
         replay_window = \"1m\" }}"
    );
    let plan = parse(&[&keys]).unwrap();
    let signature = plan.signature.as_ref().unwrap();
    assert_eq!(signature.key, "hunter2");
    let replay_window = Duration::from_secs(60);
    assert_eq!(signature.scheme, Scheme::StandardWebhooks { replay_window });
    assert!(!format!("{plan:?}").contains("hunter2"));
    let text = text(&[&keys]);
    let without_credentials = Document::new(&text, "t.toml", &SystemSecrets, false);
    crate::config::read(&without_credentials).unwrap();
}

#[test]
fn sources_share_a_listener_only_with_other_paths_and_the_same_settings() {
    let other = format!("{LOCAL}\npath = \"/other\"\n");
    parse(&[LOCAL, &format!("{other}max_body_bytes = \"1KiB\"\ntoken = \"t\"")]).unwrap();
    let at = |host: &str| LOCAL.replace("127.0.0.1", host);
    parse(&[LOCAL, &at("127.0.0.2"), &at("[::1]")]).unwrap();
    assert_refused(&[LOCAL, &at("localhost")], "has the same path");
    assert_refused(&[LOCAL, &format!("{other}max_connections = 5")], "another max_connections");
    let tls = "tls = { cert_file = \"/c\", key_file = \"/k\" }";
    assert_refused(&[LOCAL, &format!("{other}{tls}")], "another tls");
    for wildcard in ["0.0.0.0", "[::]"] {
        let on = |port| format!("listen = \"{wildcard}:{port}\"\ntoken = \"t\"");
        assert_refused(&[LOCAL, &on(8100)], "overlaps");
        assert_refused(&[&on(8099)], "admin interface");
    }
}
