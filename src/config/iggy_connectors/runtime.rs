//! Translates the main file of Iggy's connectors runtime, which configures the Iggy cluster, the
//! state directory, the HTTP interface and logging.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::DESTINATION;
use super::environment::{Environment, PREFIX};
use super::input::{ConnectorInput, TranslationFindings};
use super::provider::Provider;
use super::tree::{TreeItem, TreeValue};
use crate::config::reader::words;

/// Our state directory within Iggy's, whose own files stay as they are.
const STATE_DIRECTORY: &str = "tidegate";
const CORS_KEYS: &[&str] = &[
    "allowed_methods",
    "allowed_origins",
    "allowed_headers",
    "exposed_headers",
    "allow_credentials",
    "allow_private_network",
];

pub(super) struct RuntimeFile {
    /// `daemon`, `admin` and `clusters` of a file of ours.
    pub root: TreeItem,
    /// `None` after an error.
    pub connectors: Option<Connectors>,
    /// Iggy's state directory, as an absolute path.
    pub state_path: PathBuf,
    /// `[tidegate.sources]`, whose keys are added to those of the translation.
    pub native_sources: TreeItem,
}

/// Where the connectors are configured.
pub(super) enum Connectors {
    Directory(TreeItem),
    Provider(Box<Provider>),
}

pub(super) fn read(
    file: TreeItem,
    environment: &Environment<'_>,
    findings: &TranslationFindings,
) -> RuntimeFile {
    let mut root = file.place.table();
    let mut input = ConnectorInput::new(environment, findings, file, Some(PREFIX.to_owned()));
    let state = read_state(input.table("state"));
    let state_path = environment.absolute(state.text().unwrap_or_default());
    let mut daemon = root.place.table();
    let state_dir = state_path.join(STATE_DIRECTORY);
    daemon.put("state_dir", state.place.item(&*state_dir.to_string_lossy()));
    let mut logging = input.table("logging");
    daemon.set("log_format", logging.word("format", &["text", "json"]).0);
    logging.finish();
    root.put("daemon", daemon);
    root.put("admin", read_http(input.table("http")));
    let mut clusters = root.place.table();
    clusters.put(DESTINATION, read_cluster(input.table("iggy")));
    root.put("clusters", clusters);
    read_telemetry(input.table("telemetry"));
    let connectors = read_connectors(input.table("connectors"));
    let mut native = input.table("tidegate");
    let native_sources = native.table("sources").rest;
    native.rest.entries().iter().for_each(|(key, item)| root.put(key, item.clone()));
    input.finish();
    RuntimeFile { root, connectors, state_path, native_sources }
}

/// The path of the state directory.
fn read_state(mut state: ConnectorInput<'_>) -> TreeItem {
    if let ("http", place) = state.word("storage", &["file", "http"]) {
        let advice = "save each source's state as source_KEY.state in state.path, and set \"file\"";
        let said = words("state behind HTTP is not available", "\"file\"", advice);
        state.findings.fail(&place, said);
    }
    state.skip(&["http"]);
    state.environment.take_prefix(&format!("{PREFIX}STATE_HTTP_"));
    let path = state.text_or("path", "local_state");
    state.finish();
    path
}

fn read_connectors(mut input: ConnectorInput<'_>) -> Option<Connectors> {
    let connectors = if input.word("config_type", &["local", "http"]).0 == "http" {
        input.skip(&["config_dir"]);
        Provider::read(&mut input).map(|it| Connectors::Provider(Box::new(it)))
    } else {
        input.require("config_dir", ConnectorInput::filled).map(Connectors::Directory)
    };
    input.finish();
    connectors
}

fn read_cluster(mut iggy: ConnectorInput<'_>) -> TreeItem {
    let mut cluster = iggy.place().table();
    cluster.put("address", iggy.text_or("address", "localhost:8090"));
    let login = ["username", "password"].map(|key| (key, iggy.text_or(key, "iggy")));
    match iggy.filled("token") {
        Some(token) => cluster.put("token", token_or_file(token, iggy.environment)),
        None => login.into_iter().for_each(|(key, item)| cluster.put(key, item)),
    }
    let mut input = iggy.table("tls");
    let ca_file = input.text_or("ca_file", "core/certs/iggy_ca_cert.pem");
    let mut tls = input.place().table();
    tls.put("ca_file", iggy.environment.absolute_item(&ca_file));
    tls.put("domain", input.filled("domain"));
    cluster.put("tls", input.enabled("enabled", false).map(|_| tls));
    input.finish();
    iggy.finish();
    cluster
}

/// `file:PATH` stands for the content of a file, and `~` in it for the home directory.
fn token_or_file(token: TreeItem, environment: &Environment<'_>) -> TreeItem {
    let Some(path) = token.text().and_then(|text| text.strip_prefix("file:")) else { return token };
    let home = environment.variable("HOME");
    let path = match (path.strip_prefix("~/"), home.as_ref().and_then(TreeItem::text)) {
        (Some(rest), Some(home)) => Path::new(home).join(rest),
        _ => PathBuf::from(path),
    };
    token.place.item(TreeValue::File(environment.absolute(path).to_string_lossy().into_owned()))
}

/// `[admin]`, unless the interface is disabled.
fn read_http(mut http: ConnectorInput<'_>) -> Option<TreeItem> {
    let findings = http.findings;
    let is_enabled = http.enabled("enabled", true).is_some();
    let mut admin = http.place().table();
    let address = http.text_or("address", "127.0.0.1:8081");
    let key = http.filled("api_key");
    let mut metrics = http.table("metrics");
    let mut tls = http.table("tls");
    let mut cors = http.table("cors");
    let endpoint = metrics.text_or("endpoint", "/metrics");
    if metrics.enabled("enabled", false).is_some() && endpoint.text() != Some("/metrics") {
        let said = words("metrics are served at /metrics only", "\"/metrics\"", "scrape that path");
        findings.warn(&endpoint.place, said);
    }
    let mut files = tls.place().table();
    for (key, default) in [("cert_file", "iggy_cert.pem"), ("key_file", "iggy_key.pem")] {
        let path = tls.text_or(key, &format!("core/certs/{default}"));
        files.put(key, http.environment.absolute_item(&path));
    }
    admin.put("listen", is_enabled.then(|| listen(address, key.is_some(), findings)));
    admin.put("tls", tls.enabled("enabled", false).map(|_| files));
    admin.set("iggy_api", true);
    admin.put("api_key", key);
    if let Some(place) = cors.enabled("enabled", false).filter(|_| is_enabled) {
        let advice = "add the headers in a proxy, and set false";
        findings.warn(&place, words("the admin interface sends no CORS headers", "false", advice));
    }
    cors.skip(CORS_KEYS);
    [metrics, tls, cors, http].into_iter().for_each(ConnectorInput::finish);
    is_enabled.then_some(admin)
}

/// The address, or its port on loopback if others would reach it without a key.
fn listen(address: TreeItem, has_key: bool, findings: &TranslationFindings) -> TreeItem {
    let address = super::plugins::numeric_address(address);
    let parsed = address.text().and_then(|text| text.parse::<SocketAddr>().ok());
    let Some(exposed) = parsed.filter(|it| !has_key && !it.ip().is_loopback()) else {
        return address;
    };
    let seen = "without a key, the admin interface listens on 127.0.0.1 only";
    let advice = "set http.api_key or IGGY_CONNECTORS_HTTP_API_KEY";
    findings.warn(&address.place, words(seen, "a key for an address off loopback", advice));
    address.place.item(format!("127.0.0.1:{}", exposed.port()).as_str())
}

fn read_telemetry(mut telemetry: ConnectorInput<'_>) {
    if let Some(place) = telemetry.enabled("enabled", false) {
        let advice = "collect the log from standard error and scrape /metrics, and set false";
        let said = words("nothing is exported to OpenTelemetry", "false", advice);
        telemetry.findings.warn(&place, said);
    }
    telemetry.skip(&["service_name"]);
    for signal in ["logs", "traces"] {
        let mut exporter = telemetry.table(signal);
        exporter.skip(&["transport", "endpoint"]);
        exporter.finish();
    }
    telemetry.finish();
}
