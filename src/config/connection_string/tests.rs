//! Tests the parsing of connection strings, both alone and within a `[clusters.<key>]` table.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::config::access::{Authorities, TlsPlan};
use crate::config::{self, Config, Document, SecretError, Secrets};

const PASSWORD: &str = "hunter2";

/// Every reference leads to this text.
struct Always(&'static str);

impl Secrets for Always {
    fn env(&self, _: &str) -> Result<String, SecretError> {
        Ok(self.0.to_owned())
    }
    fn file(&self, _: &str) -> Result<String, SecretError> {
        Ok(format!("{}\n", self.0))
    }
}

fn file(cluster: &str) -> String {
    format!(
        "[daemon]\nstate_dir = '/s'\n[sources.r]\nkind = 'random'\nto = 'c'\nstream = 's'\n\
         topic = 't'\n[clusters.c]\n{cluster}\n"
    )
}

fn read(cluster: &str, referenced: &'static str) -> Result<Config, String> {
    let config = Config::parse(&file(cluster), "t.toml", &Always(referenced));
    assert!(!format!("{config:?}").contains(PASSWORD), "{config:?}");
    config.map_err(|errors| errors.to_string())
}

fn login(username: &str, password: &str) -> Credentials {
    Credentials::Password { username: username.into(), password: password.into() }
}

#[test]
fn every_mistake_is_named_and_nothing_is_quoted() {
    for (text, seen) in [
        ("iggy+quic://u:hunter2@h:1", "another scheme"),
        ("u:hunter2@h:1", "another scheme"),
        ("iggy://u:hunter2", "no credentials"),
        ("iggy://:hunter2@h:1", "an empty value"),
        ("iggy://u:a@hunter2", "no usable host:port"),
        ("iggy://u:hunter2@h:0", "no usable host:port"),
        ("iggy://u:hunter2@2001:db8::1", "no usable host:port"),
        ("iggy://u:p@h:1?hunter2", "option 1 has no '='"),
        ("iggy://u:p@h:1?tls=true&hunter2=1", "option 2 is unknown"),
        ("iggy://u:p@h:1?tls=hunter2", "neither true nor false"),
        ("iggy://u:p@h:1?tls=true&tls=false", "tls is given twice"),
        ("iggy://u:p@h:1?tls=true&tls_domain=hunter2:1", "not a host name"),
        ("iggy://u:p@h:1?tls_ca_file=/hunter2", "without tls=true"),
        ("iggy://u:hunter2@h:1\\n", "control character"),
    ] {
        let errors = read(&format!("connection_string = \"{text}\""), "").unwrap_err();
        assert!(errors.contains(seen), "{text}: {errors}");
    }
}

#[test]
fn a_string_in_a_wrong_place_is_not_shown_either() {
    let string = "iggy+tcp://u:hunter2@h:1";
    for (cluster, seen) in [
        (format!("connection_string = {string}"), "not TOML"),
        (format!("connection_string = ['{string}']"), "an array"),
        (format!("connectionstring = '{string}'"), "did you mean \"connection_string\""),
        (format!("address = '{string}'"), "part of connection_string"),
        (format!("connection_string = '{string}'\ntoken = 't'"), "token next to"),
        (format!("address = 'h'\ntoken = 't'\nsettle = '{string}'"), "iggy+tcp://***@h:1"),
    ] {
        let errors = read(&cluster, "").unwrap_err();
        assert!(errors.contains(seen), "{cluster}: {errors}");
    }
}

#[test]
fn the_table_and_the_string_make_one_setting() {
    let tls = |options: &str, table: &str| {
        let config = read(&format!("connection_string = 'iggy://t@h:1{options}'\n{table}"), "");
        config.map(|config| (config.clusters["c"].access.tls.clone(), config.warnings.len()))
    };
    let plan = |ca_file: Option<&str>, domain: Option<&str>, insecure_skip_verify| {
        let ca_file = ca_file.map(Into::into);
        let domain = domain.map(Into::into);
        Some(TlsPlan { ca_file, domain, insecure_skip_verify })
    };
    assert_eq!(tls("?tls=false&nodelay=true", ""), Ok((None, 0)));
    assert_eq!(tls("?tls=true", ""), Ok((plan(None, None, false), 0)));
    assert_eq!(tls("", "tls = {}"), Ok((plan(None, None, false), 0)));
    assert_eq!(tls("", "tls.insecure_skip_verify = true"), Ok((plan(None, None, true), 1)));
    let both = plan(Some("/ca"), Some("d"), false);
    assert_eq!(tls("?tls_domain=d", "tls.ca_file = '/ca'"), Ok((both, 0)));
    for (options, table, seen) in [
        ("?tls=false", "tls = {}", "tls=false next to"),
        ("?tls_domain=d", "tls.domain = 'e'", "tls_domain next to"),
        ("", "tls = true", "write tls = {}"),
        ("", "tls = false", "remove the key for plain TCP"),
        ("", "tls = 'on'", "write it as a table"),
        ("", "tls.domain = 'h:1'", "without a port"),
        ("", "tls.ca_file = ''", "an empty value"),
        ("", "tls.cafile = '/ca'", "did you mean \"ca_file\""),
    ] {
        let errors = tls(options, table).unwrap_err();
        assert!(errors.contains(seen), "{options} {table}: {errors}");
    }
}

#[test]
fn what_is_in_a_file_can_be_read_again() {
    for (cluster, first, second) in [
        ("connection_string = '${file:/f}'", "iggy://u:hunter2@h:1", "iggy://u:new@h:1"),
        ("connection_string = 'iggy://u:${file:/f}@h:1'", PASSWORD, "new"),
        ("address = 'h:1'\nusername = 'u'\npassword = '${file:/f}'", PASSWORD, "new"),
    ] {
        let config = read(cluster, first).unwrap();
        assert!(config.clusters["c"].credentials.is(&login("u", PASSWORD)));
        assert_eq!(config.clusters["c"].addresses, ["h:1"]);
        let plan = config.clusters["c"].access.login.as_ref().unwrap();
        assert!(plan.read(&Always(second)).unwrap().is(&login("u", "new")), "{cluster}");
        assert!(plan.read(&Always("")).is_err(), "a file that is being written");
    }
    let config = read("connection_string = '${env:E}'", "iggy://hunter2@h:1").unwrap();
    assert!(config.clusters["c"].credentials.is(&Credentials::Token(PASSWORD.into())));
    assert!(!config.clusters["c"].access.has_files());
    let plan = TlsPlan { ca_file: Some("${file:/f}".into()), ..TlsPlan::default() };
    assert!(matches!(plan.authorities(&Always("/ca")), Ok(Authorities::File(_))));
    assert!(matches!(plan.authorities(&Always("-----BEGIN X")), Ok(Authorities::Pem(_))));
}

#[test]
fn credentials_for_another_server_or_for_tls_are_not_taken_over() {
    let config = read("connection_string = '${file:/f}'", "iggy://u:old@h:1").unwrap();
    let plan = config.clusters["c"].access.login.as_ref().unwrap();
    for string in ["iggy://u:hunter2@other:1", "iggy://u:hunter2@h:1?tls=true"] {
        let why = plan.read(&Always(string)).unwrap_err();
        assert!(why.contains("reload the daemon") && !why.contains(PASSWORD), "{why}");
    }
    let same = plan.read(&Always("iggy+tcp://u:new@H:1?nodelay=true"));
    assert!(same.unwrap().is(&login("u", "new")));
}

#[test]
fn state_commands_need_no_access_to_the_string() {
    let text = file("connection_string = '${file:/nonexistent/string}'");
    config::read(&Document::new(&text, "t.toml", &config::SystemSecrets, false)).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn the_parts_of_a_string_come_back(
        user in "[^:@\\pC]{1,20}",
        password in proptest::option::of("([:@]|\\PC){1,20}"),
        host in "[a-z]{1,9}|10\\.0\\.0\\.[1-9]|\\[::[1-9]\\]",
        port in 1..=u16::MAX,
        enabled: bool,
        ca_file in "[^&@\\pC]{1,20}",
    ) {
        let (who, credentials) = match &password {
            Some(password) => (format!("{user}:{password}"), login(&user, password)),
            None => (user.clone(), Credentials::Token(user.into())),
        };
        let text = format!("iggy+tcp://{who}@{host}:{port}?tls={enabled}&tls_ca_file={ca_file}");
        let parsed = parse(&text).map_err(|said| said.seen).unwrap();
        prop_assert!(parsed.credentials.is(&credentials));
        prop_assert_eq!(parsed.address, format!("{host}:{port}"));
        let wishes = TlsWishes { enabled: Some(enabled), domain: None, ca_file: Some(ca_file) };
        prop_assert_eq!(parsed.tls, wishes);
    }

    #[test]
    fn no_error_quotes_the_text(
        text in "(iggy://)?(hunter2|tls|tls_domain|true|h:1|[:@?&=\\[\\]/é\\n]){0,12}",
    ) {
        if let Err(FindingText { seen, expected, advice }) = parse(&text) {
            prop_assert!(![seen, expected, advice].concat().contains(PASSWORD));
        }
    }
}
