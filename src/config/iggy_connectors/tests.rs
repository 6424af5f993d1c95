//! Tests the translation of Iggy's connector files. The files are held in memory, and no test opens
//! a socket.

mod provider;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::environment::FileAccess;
use super::*;
use crate::clear_text::CredentialGuard;
use crate::config::{Config, Credentials, Edit, FieldTransform, FieldValue, Risk, Transform};
use crate::http_client::Failure;
use crate::secret::Secret;

const RUNTIME: &str = "[connectors]\nconfig_dir = \"c\"\n";
const RANDOM: &str = "libiggy_connector_random_source";

/// Files by their path below the working directory `/w/d`, and variables.
#[derive(Default)]
struct Setup {
    runtime: String,
    files: BTreeMap<PathBuf, String>,
    variables: Vec<(String, String)>,
    /// Those of `--accept-risk`.
    risks: Vec<Risk>,
    /// The provider's next replies, and the requests and pauses so far.
    replies: RefCell<VecDeque<Result<Vec<u8>, Failure>>>,
    calls: RefCell<Vec<String>>,
}

impl FileAccess for Setup {
    fn read(&self, path: &Path) -> Result<Option<Secret>, String> {
        Ok(self.files.get(path).map(|text| text.as_str().into()))
    }

    fn list(&self, directory: &Path) -> Result<Vec<String>, String> {
        let names = self.files.keys().filter_map(|path| path.strip_prefix(directory).ok());
        Ok(names.map(|name| name.display().to_string()).collect())
    }

    fn is_file(&self, path: &Path) -> bool {
        self.files.contains_key(path)
    }

    fn download(
        &self,
        url: &Secret,
        headers: &[(String, Secret)],
        timeout: Duration,
        guard: &CredentialGuard,
    ) -> Result<Vec<u8>, Failure> {
        // Every name has a public address here.
        let refused = guard.check_literal("192.0.2.1");
        refused.map_err(|it| Failure { cause: it.to_string(), is_transient: false })?;
        let headers = Vec::from_iter(headers.iter().map(|it| (&it.0, it.1.expose())));
        self.calls.borrow_mut().push(format!("{} {headers:?} {timeout:?}", url.expose()));
        self.replies.borrow_mut().pop_front().expect("a reply")
    }

    fn pause(&self, time: Duration) {
        self.calls.borrow_mut().push(format!("{time:?}"));
    }
}

impl Setup {
    /// One random source with the key `good`.
    fn new() -> Setup {
        let text = connector("good", RANDOM, "").replace("\"t\"", "\"good\"");
        Setup::default().file("c/good.toml", &text)
    }

    fn file(mut self, path: &str, text: &str) -> Setup {
        self.files.insert(Path::new("/w/d").join(path), text.to_owned());
        self
    }

    fn variable(mut self, name: &str, text: &str) -> Setup {
        self.variables.push((format!("IGGY_CONNECTORS_{name}"), text.to_owned()));
        self
    }

    fn runtime(self, text: &str) -> Setup {
        Setup { runtime: text.to_owned(), ..self }
    }

    fn load(&self) -> Result<Validated, ConfigErrors> {
        let findings = TranslationFindings::default();
        let environment = Environment::new(self, "/w/d".into(), self.variables.clone(), &findings);
        let connectors = if self.runtime.contains("[connectors]") { "" } else { RUNTIME };
        let file = TreeItem::parse(&format!("{}\n{connectors}", self.runtime), "config.toml")?;
        validate::validate(
            translate(file, &self.risks, &environment, findings)?,
            &self.risks,
            &environment,
            true,
        )
    }

    fn config(&self) -> Config {
        self.load().unwrap_or_else(|errors| panic!("{errors}")).config
    }

    fn errors(&self) -> String {
        self.load().err().expect("errors").to_string()
    }

    /// The translation, in which no source is refused.
    fn toml(&self) -> toml::Table {
        let Validated { config, text, .. } = self.load().unwrap_or_else(|it| panic!("{it}"));
        assert_eq!(config.refusals(), None);
        text.expose().parse().unwrap()
    }
}

/// `more` begins on line 11, in the `[[streams]]` entry.
fn connector(key: &str, path: &str, more: &str) -> String {
    let key = toml::Value::from(key);
    format!(
        "type = \"source\"\nkey = {key}\nenabled = true\nversion = 0\nname = \"n\"\n\
         path = \"{path}\"\n[[streams]]\nstream = \"s\"\ntopic = \"t\"\nschema = \"json\"\n{more}"
    )
}

fn plugin(name: &str, config: &str) -> String {
    let path = format!("../lib/libiggy_connector_{name}_source.so");
    connector("x", &path, &format!("[plugin_config]\n{config}"))
}

/// Checks that the source `x` has these keys, among others.
#[track_caller]
fn assert_source(setup: &Setup, expected: &str) {
    let source = &setup.toml()["sources"]["x"];
    for (key, value) in expected.parse::<toml::Table>().unwrap() {
        assert_eq!(source.get(&key), Some(&value), "{key} of {source}");
    }
}

fn with(text: &str) -> Setup {
    Setup::new().file("c/x.toml", text)
}

/// The errors of the source in `text`, beside which another one runs.
#[track_caller]
fn refusal(text: &str) -> String {
    let config = with(text).config();
    assert_eq!(config.sources().map(|it| &**it.0).collect::<Vec<_>>(), ["good"]);
    config.refusals().expect("a refusal").to_string()
}

fn warnings(setup: &Setup) -> String {
    setup.config().warnings.iter().map(|it| format!("{it}\n")).collect()
}

#[test]
fn field_transforms_apply_to_an_mqtt_source_only_with_its_envelope() {
    for has_envelope in [true, false] {
        let keys = format!(
            "broker_url = 'mqtt://b.invalid'\nsubscriptions = ['a']\nclean_start = true\n\
             client_id = ''\ninclude_metadata = {has_envelope}\n\
             [transforms.delete_fields]\nenabled = true\nfields = ['properties']"
        );
        let setup = with(&plugin("mqtt", &keys));
        assert_source(&setup, "clean_start = true");
        assert_eq!(warnings(&setup).contains("not declared as JSON"), !has_envelope);
    }
}

#[test]
fn an_mqtt_source_keeps_its_session_and_the_qos_of_each_filter() {
    let keys = "broker_url = 'ssl://b.invalid?max_incoming_packet_size_bytes=2000000'\n\
                subscriptions = ['a/+', 'b']\nqos = 2\nsubscription_qos = { b = 0 }\n\
                tls = { client_cert_file = 'c', client_key_file = 'k' }\nkeep_alive = '0s'\n";
    let expected = "broker_url = 'ssl://b.invalid'\nmax_packet_bytes = 2000000\nclient_id = 'i'\n\
                    subscriptions = [{ filter = 'a/+', qos = 2 }, { filter = 'b', qos = 0 }]\n\
                    tls = { cert_file = 'c', key_file = 'k' }\nsession_expiry_interval = 'never'";
    assert_source(&with(&plugin("mqtt", &format!("{keys}client_id = 'i'"))), expected);
    assert!(refusal(&plugin("mqtt", keys)).contains("client_id"));
    let never = format!("{keys}client_id = 'i'\nsession_expiry_interval = 4294967295");
    assert_source(&with(&plugin("mqtt", &never)), "session_expiry_interval = 'never'");
    let hour = format!("{keys}client_id = 'i'\nsession_expiry_interval = 3600");
    assert_source(&with(&plugin("mqtt", &hour)), "session_expiry_interval = '3600s'");
    let clean = format!("{keys}clean_start = true");
    assert_source(&with(&plugin("mqtt", &clean)), "client_id = 'tidegate-x'");
}

#[test]
fn the_runtime_has_the_defaults_of_iggy() {
    let config = Setup::new().config();
    assert_eq!(config.daemon.state_dir, Path::new("/w/d/local_state/tidegate"));
    assert_eq!(config.clusters["iggy"].addresses, ["localhost:8090"]);
    assert_eq!(config.admin.unwrap().listen.to_string(), "127.0.0.1:8081");
    assert_eq!(config.warnings, []);
    assert!(Setup::new().runtime("http.enabled = false").config().admin.is_none());
}

#[test]
fn a_variable_wins_over_the_env_file_which_wins_over_the_file() {
    let lines = "IGGY_CONNECTORS_IGGY_USERNAME=dot\nIGGY_CONNECTORS_IGGY_PASSWORD=dot";
    let setup = Setup::new()
        .runtime("[iggy]\nusername = \"file\"\npassword = \"file\"\naddress = \"file.invalid:1\"")
        .file("/w/.env", lines)
        .variable("IGGY_PASSWORD", "0012345")
        .variable("IGGY_ADDRESS", "");
    let Validated { config, text, variables } = setup.load().unwrap();
    let cluster = &config.clusters["iggy"];
    let login = Credentials::Password { username: "dot".into(), password: "0012345".into() };
    assert!(cluster.credentials.is(&login));
    assert_eq!(cluster.addresses, ["file.invalid:1"]);
    assert!(text.expose().contains("password = \"${env:IGGY_CONNECTORS_IGGY_PASSWORD}\""));
    assert_eq!(variables, ["IGGY_CONNECTORS_IGGY_PASSWORD", "IGGY_CONNECTORS_IGGY_USERNAME"]);
}

#[test]
fn variables_set_the_keys_of_a_connector() {
    let setup = with(&connector("my-src", RANDOM, ""))
        .variable("SOURCE_GOOD_ENABLED", "FALSE")
        .variable("SOURCE_MY-SRC_STREAMS_0_TOPIC", "other")
        .variable("SOURCE_MY-SRC_PLUGIN_CONFIG_MESSAGES_RANGE", "[3, 4]");
    let sources = &setup.toml()["sources"];
    assert_eq!(sources.get("good"), None);
    assert_eq!(sources["my-src"]["messages_range"], toml::Value::from(vec![3, 4]));
    let config = setup.config();
    assert_eq!(config.routed[0].delivery.routing.bound.as_ref().unwrap().to_string(), "s/other");
    assert_eq!(config.warnings, []);
}

#[test]
fn the_active_version_runs_or_else_the_highest() {
    let version = |number: u32| {
        plugin("random", &format!("payload_size = {number}"))
            .replace("version = 0", &format!("version = {number}"))
    };
    let both = || with(&version(10)).file("c/y.toml", &version(9)).file("c/.z.toml", "junk");
    assert_source(&both(), "payload_size = 10");
    let active = |text| both().file("c/.active_versions.toml", text);
    assert_source(&active("[sources]\nx = 9"), "payload_size = 9");
    let refused = |setup: Setup| setup.config().refusals().unwrap().to_string();
    assert!(refused(active("[sources]\nx = 8")).starts_with("c/.active_versions.toml:2:1"));
    assert!(refused(both().file("c/z.toml", &version(10))).contains("c/x.toml has the same key"));
}

#[test]
fn what_cannot_be_honoured_refuses_its_source_alone() {
    let random = |more| connector("x", RANDOM, more);
    let mirror = "connection_string = \"iggy://u:p@up.invalid:1\"\nupstream_stream = \"a\"\n\
                  upstream_topic = \"b\"\n";
    for (text, expected) in [
        (random("").replace("json", "avro"), "10:1: streams[0].schema: the schema \"avro\""),
        (random("").replace("json", "flat_buffer"), "\"flat_buffer\" is not available"),
        (random("").replace("json", "avro") + "avro_schema_json = '{'", "avro_schema_json: malf"),
        (random("[[streams]]\nstream = \"a\""), "streams[1]: several [[streams]]"),
        (random("send_mode = \"Background\""), "11:1: streams[0].send_mode: background sending"),
        (random("[plugin_config.background]"), "plugin_config.background: background sending"),
        (random("[transforms.avro_convert]"), "the transform avro_convert is not available"),
        (random("partition_id = 1"), "a fixed partition"),
        (random("").replace("enabled = true", ""), "enabled: the key is missing"),
        (plugin("iggy", &format!("{mirror}include_user_headers = false")), "user headers"),
    ] {
        let refusal = refusal(&text);
        assert!(refusal.starts_with("c/x.toml") && refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn an_error_of_the_reader_names_the_place_that_the_user_wrote() {
    let seen = refusal(&plugin("random", "messages_range = [5, 1]"));
    assert!(seen.starts_with("c/x.toml:12:1: plugin_config.messages_range: [5, 1] is"), "{seen}");
    let seen = refusal(&plugin("random", "routing.admission.mode = \"opn\""));
    assert!(seen.starts_with("c/x.toml:12:19: plugin_config.routing.admission.mode"), "{seen}");
    let seen = refusal(&plugin("random", "routing.max_destinations = 1"));
    assert!(seen.contains("move the key to [plugin_config.routing.admission]"), "{seen}");
    let mirror = "connection_string = \"iggy://u:hunter2@h:x\"\nupstream_stream = \"a\"\n\
                  upstream_topic = \"b\"";
    let seen = refusal(&plugin("iggy", mirror));
    assert!(seen.starts_with("c/x.toml:12:1: plugin_config.connection_string"), "{seen}");
    assert!(!seen.contains("hunter2"), "{seen}");
    let seen = Setup::new().variable("IGGY_PASSWORD", "hunter2\nb").errors();
    assert!(seen.starts_with("environment: IGGY_CONNECTORS_IGGY_PASSWORD: "), "{seen}");
    assert!(!seen.contains("hunter2"), "{seen}");
}

#[test]
fn errors_of_the_runtime_or_of_every_source_stop_the_start() {
    let provider = Setup::new().variable("CONNECTORS_CONFIG_TYPE", "http");
    assert!(provider.errors().contains("connectors.base_url: the key is missing"));
    assert!(Setup::new().runtime("state.storage = \"http\"").errors().contains("state.storage"));
    assert!(with("password = hunter2").errors().starts_with("c/x.toml:1:"));
    assert!(Setup::default().errors().contains("connectors.config_dir: no source is enabled"));
    let only = Setup::default().file("c/x.toml", &plugin("random", "max_count = -1"));
    assert!(only.errors().contains("plugin_config.max_count"));
}

#[test]
fn what_iggy_ignores_is_a_warning() {
    let config = "intervall = \"1s\"\ninterval = \"soon\"\n[transforms.add_fields]\n\
                  fields = [{ key = \"a\", value.static = 1, note = 2 }]";
    let sink = |key| format!("type = \"sink\"\nkey = \"{key}\"");
    let setup = with(&plugin("random", config))
        .file("c/a.toml", &sink("a"))
        .file("c/b.toml", &sink("b"))
        .runtime("iggy.adress = \"h:1\"")
        .variable("SINK_A_ENABLED", "true")
        .variable("IGGY_PASWORD", "hunter2");
    let seen = warnings(&setup);
    for part in [
        "did you mean \"interval\"",
        "did you mean \"address\"",
        "did you mean IGGY_CONNECTORS_IGGY_PASSWORD?",
        "plugin_config.interval: not a usable duration, so 1s applies",
        "transforms.add_fields.fields[0].note: unknown key",
        "sinks do not run here: \"a\", \"b\"",
    ] {
        assert!(seen.contains(part), "{part}: {seen}");
    }
    assert_eq!((setup.config().warnings.len(), seen.contains("hunter2")), (6, false));
}

#[test]
fn any_other_library_is_hosted_with_its_configuration() {
    let other = |more| with(&connector("x", "far/libmine", more));
    let setup = other("[plugin_config]\nverbose_logging = true")
        .file("libmine.so", "")
        .variable("SOURCE_X_PLUGIN_CONFIG_LIMIT", "5");
    assert_source(
        &setup,
        "kind = \"plugin\"\nabi = \"iggy\"\npath = \"/w/d/libmine.so\"\n\
         plugin_config = { verbose_logging = true, limit = 5 }",
    );
    assert_source(&other(""), "path = \"/w/d/far/libmine.so\"");
    assert_eq!(other("").toml()["sources"]["x"].get("plugin_config"), None);
}

#[test]
fn the_streams_entry_is_the_default_of_a_route() {
    let route = "routing.admission.max_destinations = 7\n[transforms.route]\nenabled = true\n\
                 topic_field = \"title\"\nmapping = { Hello = \"greetings\" }";
    let config = with(&plugin("random", route)).config();
    let delivery = &config.routed[1].delivery;
    assert_eq!(
        delivery.literals().iter().map(|it| it.to_string()).collect::<String>(),
        "s/greetings"
    );
    assert_eq!(delivery.routing.admission.max_destinations, 7);
}

#[test]
fn the_admin_interface_is_reachable_only_with_a_key_and_keeps_its_tls() {
    for (more, listen, warning) in [
        ("api_key = \"k\"", "0.0.0.0:81", ""),
        ("", "127.0.0.1:81", "without a key"),
        ("api_key = \"k\"\ntls.enabled = true", "0.0.0.0:81", ""),
    ] {
        let setup = Setup::new().runtime(&format!("[http]\naddress = \"0.0.0.0:81\"\n{more}"));
        assert_eq!(setup.config().admin.unwrap().listen.to_string(), listen);
        assert!(warnings(&setup).contains(warning));
        let key_file = setup.config().admin.unwrap().tls.map(|it| it.key_file);
        assert_eq!(key_file, more.contains("tls").then(|| "/w/d/core/certs/iggy_key.pem".into()));
    }
}

#[test]
fn a_webhook_keeps_its_path_and_its_endpoints_and_its_body() {
    let keys = "listen_addr = \"0.0.0.0:82\"\nmanagement_token = \"hunter2\"\n\
                auth_bearer_token = \"hunter2\"\n\
                endpoints = [{ endpoint_id = \"0123456789abcdef0123456789abcdef\" }]\n\
                [transforms.delete_fields]\nenabled = true\nfields = [\"a\"]";
    let setup = with(&plugin("http", keys)).variable("SOURCE_X_PLUGIN_CONFIG_TOPIC_PATH", "t");
    assert_source(
        &setup,
        "path = \"/topics/${env:IGGY_CONNECTORS_SOURCE_X_PLUGIN_CONFIG_TOPIC_PATH}\"\n\
         endpoints = [{ endpoint_id = \"0123456789abcdef0123456789abcdef\" }]\n\
         include_http_metadata = true\ninstance_name = \"x\"\niggy_api = true",
    );
    assert_eq!(setup.toml()["sources"]["x"].get("transforms"), None);
    let seen = warnings(&setup);
    assert!(seen.contains("/admin/endpoints"), "{seen}");
    assert!(seen.contains("delete_fields: no effect") && !seen.contains("hunter2"), "{seen}");
}

#[test]
fn a_webhook_without_a_token_is_refused_until_its_key_accepts_that() {
    let text = plugin("http", "listen_addr = \"127.0.0.1:82\"\ntopic_path = \"t\"");
    let said = refusal(&text);
    assert!(said.ends_with("allow_unauthenticated = true in [tidegate.sources.x]"), "{said}");
    let setup = with(&text).runtime("[tidegate.sources.x]\nallow_unauthenticated = true");
    assert_source(&setup, "path = \"/topics/t\"");
    assert_eq!(setup.toml()["sources"]["x"].get("require_durable"), None);
}

#[test]
fn the_table_tidegate_adds_native_keys() {
    let native = "[tidegate]\ndaemon.shards = 1\nsources.x.max_in_flight_batches = 2\n\
                  sources.good.auto_create = false";
    let setup =
        with(&plugin("random", "")).runtime(native).variable("SOURCE_GOOD_ENABLED", "false");
    assert_source(&setup, "kind = \"random\"\nmax_in_flight_batches = 2");
    assert_eq!(setup.toml()["daemon"]["shards"].as_integer(), Some(1));
}

#[test]
fn elasticsearch_imports_the_state_file_that_iggy_would_read() {
    let search = |state: &str| {
        let keys = "url = \"http://es.invalid:1\"\nindex = \"i\"\nquery.term.a = \"${b}\"";
        with(&plugin("elasticsearch", &format!("{keys}\nstate.enabled = true\n{state}")))
            .file("connector_states/elasticsearch_source_2.json", "{}")
    };
    assert_source(
        &search("state.state_id = \"elasticsearch_source_2\""),
        "kind = \"elasticsearch\"\npolling_interval = \"10s\"\nquery.term.a = \"$${b}\"\n\
         import_state = \"/w/d/connector_states/elasticsearch_source_2.json\"",
    );
    assert!(search("").config().refusals().unwrap().to_string().contains("set state_id"));
}

#[test]
fn influxdb_keeps_its_query_and_its_token_stays_in_the_environment() {
    let keys = "version = \"v3\"\nurl = \"http://db.invalid:1\"\ndb = \"d\"\nmax_retries = 9\n\
                query = \"SELECT * FROM m WHERE time > '$cursor' ORDER BY time LIMIT $limit\"";
    let setup = with(&plugin("influxdb", keys)).variable("SOURCE_X_PLUGIN_CONFIG_TOKEN", "123");
    assert_source(
        &setup,
        "kind = \"influxdb\"\nbatch_size = 500\nmax_retry_interval = \"5s\"\n\
         token = \"${env:IGGY_CONNECTORS_SOURCE_X_PLUGIN_CONFIG_TOKEN}\"",
    );
    assert_eq!(warnings(&setup), "");
}

#[test]
fn a_mirror_has_its_own_upstream_cluster() {
    let config = "connection_string = \"iggy+tcp://u:p@up.invalid:1\"\nupstream_stream = \"a\"\n\
                  upstream_topic = \"b\"\ninitial_offset = \"42\"";
    assert_source(
        &with(&plugin("iggy", config)),
        "kind = \"iggy\"\nfrom = \"from_x\"\ninitial_offset = 42\n\
         on_missing_upstream = \"create\"\n\
         include = [{ stream = \"a\", topic = \"b\", to_stream = \"s\", to_topic = \"t\" }]",
    );
}

#[test]
fn the_commit_keys_count_at_the_top_and_in_the_plugin_config() {
    let keys = "commit_failure_threshold = 3\ncommit_stop_grace = \"5s\"\n";
    for text in [plugin("random", keys), format!("{keys}{}", plugin("random", ""))] {
        assert_source(&with(&text), keys);
        assert!(!warnings(&with(&text)).contains("commit_"), "{text}");
    }
    let topic = "connection_string = \"iggy://u:p@up.invalid:1\"\nupstream_stream = \"a\"\n\
                 upstream_topic = \"b\"";
    let mirror = with(&plugin("iggy", &format!("{keys}{topic}")));
    assert_source(&mirror, "commit_failure_threshold = 3");
    assert!(warnings(&mirror).contains("a mirror commits nothing upstream"));
}

#[test]
fn postgres_has_the_defaults_and_the_envelope_of_iggy() {
    let postgres = |more: &str| {
        let connection = "connection_string = \"postgres://u:p@db.invalid/d?sslmode=disable\"";
        with(&plugin("postgres", &format!("{connection}\n{more}")))
    };
    assert_source(
        &postgres("mode = \"polling\"\ntables = [\"a\"]"),
        "kind = \"postgres_poll\"\npoll_interval = \"10s\"\nbatch_size = 1000\n\
         follow_search_path = true\n\
         envelope = \"iggy\"\nimport_state = \"/w/d/local_state/source_x.state\"",
    );
    assert_source(
        &postgres("mode = \"polling\"\ntables = [\"a\"]\npayload_column = \"body\""),
        "payload_format = \"json_direct\"",
    );
    assert_source(
        &postgres("mode = \"polling\"\ntables = [\"a\"]\nprimary_key_column = \"id\""),
        "tracking_column = \"id\"\nprimary_key_column = \"id\"",
    );
    assert_source(
        &postgres("mode = \"cdc\"\ntables = []\npayload_column = \"ignored\""),
        "kind = \"postgres_cdc\"\ntables = \"*\"\nslot = \"iggy_slot\"\n\
         decoder = \"test_decoding\"\nenvelope = \"iggy\"",
    );
    let routed = "mode = \"cdc\"\ntables = [\"a\"]\nrouting.topic_column = \"type\"";
    assert_source(
        &postgres(routed),
        "routing = { topic_column = \"type\", default_stream = \"s\", default_topic = \"t\" }",
    );
    assert_source(
        &postgres("mode = \"cdc\"\ntables = [\"s.a\", \"a\", \"s.b\"]"),
        "tables = [\"*.a\", \"s.b\"]",
    );
    let with_native = |keys: &str| {
        let config = postgres(routed).runtime(&format!("[tidegate.sources.x]\n{keys}")).config();
        config.refusals().unwrap().to_string()
    };
    assert!(with_native("exclude_columns.a = [\"ssn\"]").contains("not cover the other schemas"));
}

#[test]
fn a_native_source_cannot_send_in_the_background_either() {
    for (kind, key) in [("iggy", "send_mode = \"background\""), ("random", "background = true")] {
        let text = format!("[daemon]\nstate_dir = \".\"\n[sources.a]\nkind = {kind:?}\n{key}");
        let errors = Config::parse(&text, "t", &crate::config::SystemSecrets).unwrap_err();
        assert_eq!(errors.findings().len(), 1);
        assert_eq!(errors.findings()[0].seen, "background sending is not available");
    }
}

#[test]
fn the_longest_back_off_is_at_least_the_first() {
    let config = "connection_string = \"iggy://u:p@up.invalid:1\"\nupstream_stream = \"a\"\n\
                  upstream_topic = \"b\"\nretry_interval = \"2m\"";
    assert_source(&with(&plugin("iggy", config)), "max_retry_interval = \"2m\"");
}

/// State files have these names, so they must never change.
#[test]
fn a_schema_becomes_the_encoding_of_the_declared_payload() {
    let poll = "connection_string = \"postgres://u:p@db.invalid/d\"\nmode = \"polling\"\n\
                tables = [\"a\"]\npayload_column = \"c\"\npayload_format = ";
    let mirror = "connection_string = \"iggy://u:p@up.invalid:1\"\nupstream_stream = \"a\"\n\
                  upstream_topic = \"b\"";
    let avro = "\"avro\"\navro_schema_path = \"absent\"\navro_schema_json = '\"int\"'";
    for (text, schema, expected) in [
        (plugin("random", ""), "\"proto\"", Some("proto_json")),
        (plugin("postgres", &format!("{poll}'text'")), "\"proto\"", Some("proto_text")),
        (plugin("iggy", mirror), "\"proto\"", Some("proto_bytes")),
        (plugin("postgres", &format!("{poll}'text'")), avro, Some("avro")),
        (plugin("postgres", &format!("{poll}'bytea'")), avro, None),
    ] {
        let all = with(&text.replace("\"json\"", schema)).toml();
        let transforms = all["sources"]["x"].get("transforms");
        assert_eq!(transforms.and_then(|it| it["encode"]["format"].as_str()), expected);
    }
}

#[test]
fn names_are_stable() {
    assert_eq!(source_name("orders_2-a"), "orders_2-a");
    assert_eq!(source_name("Shop.Orders"), "shop_orders-7d6d2740");
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(19),
        cases: 64,
        ..ProptestConfig::default()
    })]

    #[test]
    fn every_key_is_a_source_of_its_own(
        keys in prop::collection::btree_set("[aA._é-]{1,3}|[a-b]{57,70}", 1..6),
    ) {
        let setup = keys.iter().enumerate().fold(Setup::default(), |setup, (index, key)| {
            setup.file(&format!("c/{index}.toml"), &connector(key, RANDOM, ""))
        });
        prop_assert_eq!(setup.config().routed.len(), keys.len());
    }

    #[test]
    fn text_stays_literal(text in r#"(\$|\$\{|\}|env:HOME|["'\\\n\x00é a]){0,8}"#) {
        let value = toml::Value::from(text.as_str());
        let more = format!("[[transforms.add_fields.fields]]\nkey = \"k\"\nvalue.static = {value}");
        let config = with(&connector("x", RANDOM, &more)).config();
        let [Transform::Fields(FieldTransform { edit: Edit::Object(edit), .. })] =
            &config.routed[1].delivery.transforms[..]
        else {
            panic!("{config:?}");
        };
        let FieldValue::Static(json) = &edit.assignments[0].value else { panic!("{config:?}") };
        prop_assert_eq!(serde_json::from_str::<String>(json).unwrap(), text);
    }

    #[test]
    fn any_value_of_any_key_gives_findings_in_the_files_of_the_user(
        name in "random|iggy|postgres|http|elasticsearch|influxdb|other",
        lines in prop::collection::btree_map(
            "mode|tables|interval|routing|url|query|version|endpoints|listen_addr|initial_offset|\
             connection_string|token|password|routing\\.by_table|payload_column",
            r#""cdc"|"v3"|""|-1|1\.5|nan|true|\[\]|\[1, "a"\]|\[\{\}\]|\{ a = 1 \}|1979-05-27"#,
            0..6,
        ),
    ) {
        let lines: String = lines.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
        let setup = with(&plugin(&name, &lines));
        let setup = setup.variable("SOURCE_X_PLUGIN_CONFIG_TOKEN", "hunter2");
        let findings = match setup.load() {
            Ok(Validated { config, text, .. }) => {
                prop_assert!(!text.expose().contains("hunter2"));
                prop_assert_eq!(config.sources().count() + config.refused.len(), 2);
                let errors = config.refused.into_iter().flat_map(|it| it.errors);
                errors.chain(config.warnings).collect()
            }
            Err(errors) => {
                prop_assert!(errors.to_string().starts_with("c/x.toml:1"), "{}", errors);
                errors.findings().to_vec()
            }
        };
        for finding in findings {
            prop_assert!(["c/x.toml", "environment"].contains(&&*finding.file), "{}", finding);
            prop_assert!(!finding.to_string().contains("hunter2"), "{}", finding);
        }
    }
}

#[test]
fn a_mirror_with_a_route_is_a_routed_mirror() {
    let keys = "connection_string = 'iggy://u:p@up.invalid:1'\nupstream_stream = 'a'\n\
                upstream_topic = 'b'\n[transforms.route]\nenabled = true\n\
                topic_field = 'k'\nmapping = { v = 'w' }";
    let config = with(&plugin("iggy", keys)).config();
    let source = config.routed.iter().find(|it| it.mirror().is_some()).expect("a routed mirror");
    assert_eq!(source.delivery.literals(), [crate::batch::TopicName::new("s", "w")]);
}

#[test]
fn a_risk_is_refused_until_the_flag_accepts_it() {
    let setup = with(&connector("x", RANDOM, "").replace("\"t\"", "\"7\""));
    let refusal = setup.config().refusals().unwrap().to_string();
    assert!(refusal.ends_with("--accept-risk numeric_name"), "{refusal}");
    let setup = Setup { risks: vec![Risk::NumericName], ..setup };
    assert_source(&setup, "accept_risks = ['numeric_name']");
    let setup = setup.runtime("[tidegate.sources.x]\naccept_risks = ['invalid_text']");
    assert_source(&setup, "accept_risks = ['invalid_text', 'numeric_name']");
}

#[test]
fn the_flag_accepts_clear_text_for_every_cluster() {
    let mirror = "connection_string = 'iggy://u:p@192.0.2.2:1'\nupstream_stream = 'a'\n\
                  upstream_topic = 'b'";
    let setup = with(&plugin("iggy", mirror)).runtime("[iggy]\naddress = '192.0.2.1:8090'");
    assert!(setup.errors().contains("--accept-risk clear_text_credentials"));
    assert_source(&Setup { risks: vec![Risk::ClearTextCredentials], ..setup }, "kind = 'iggy'");
}

#[test]
fn a_marked_path_keeps_its_file_and_its_risks() {
    let file = Path::new("/a+b:c.toml");
    for risks in [vec![], vec![Risk::NumericName, Risk::RowSecurity]] {
        let path = marked(file, &risks);
        assert_eq!((unmarked(&path), risks_in(&path)), (Some(file), risks));
    }
    assert_eq!(unmarked(Path::new("iggy-connectors/a:b.toml")), None);
}

#[test]
fn exactly_once_is_taken_over() {
    let text = format!("exactly_once = true\n{}", connector("x", RANDOM, ""));
    assert_source(&Setup::default().file("c/x.toml", &text), "exactly_once = true");
}
