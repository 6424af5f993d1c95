//! Supports `config_type = "http"`, with which Iggy's runtime gets its connectors from an HTTP
//! server instead of a directory. It requests the active connectors, and converts the JSON reply
//! into the same form as connector files.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderName, HeaderValue};
use serde_json::value::RawValue;

use super::directory::{self, ConnectorFile, MAX_CONNECTORS};
use super::environment::Environment;
use super::input::{ConnectorInput, TranslationFindings};
use super::tree::{KeyPlace, TreeItem, TreeValue};
use crate::clear_text::{self, CredentialGuard};
use crate::config::reader::{dotted, short, words};
use crate::config::transforms::mapping::{origin, redact};
use crate::config::{ConfigError, ConfigErrors, Risk, value};
use crate::secret::Secret;

/// The deepest nesting of the reply. The translation must stay within that of the TOML parser.
const MAX_DEPTH: usize = 32;

/// The settings of `[connectors]`.
pub(super) struct Provider {
    pub base_url: TreeItem,
    /// Of the active configurations.
    url: Secret,
    headers: TreeItem,
    timeout: TreeItem,
    retry: Retry,
    data_path: Option<TreeItem>,
    error_path: Option<TreeItem>,
}

struct Retry {
    /// After the first request, which Iggy's `max_attempts` does not count.
    attempts: u32,
    first: Duration,
    longest: Duration,
    multiplier: u32,
}

impl Provider {
    /// `None` after an error.
    pub fn read(connectors: &mut ConnectorInput<'_>) -> Option<Provider> {
        let findings = connectors.findings;
        let base_url = connectors.require("base_url", ConnectorInput::filled);
        let (timeout, _) = duration(connectors, "timeout", "10s");
        let headers = connectors.table("request_headers").rest;
        for (name, item) in headers.entries() {
            let value = item.text().and_then(|text| HeaderValue::try_from(text).ok());
            if value.is_none() || HeaderName::try_from(name).is_err() {
                let expected = "a header's name, and its value as a string on one line";
                findings.fail(&item.place, words("not a valid header", expected, "correct it"));
            }
        }
        // The other templates serve the routes that show and change configurations.
        let mut templates = connectors.table("url_templates");
        let path = templates.text_or("get_active_configs", "/configs/active");
        let mut response = connectors.table("response");
        let [data_path, error_path] = ["data_path", "error_path"].map(|key| response.filled(key));
        response.finish();
        let retry = Retry::read(connectors.table("retry"));
        let base_url = base_url?;
        let url = Secret::from([base_url.text()?, path.text()?].concat());
        if origin(url.expose()).is_none() {
            let expected = "a URL such as \"https://config.internal/api\"";
            let advice = "correct it, or url_templates.get_active_configs, which is appended";
            findings.fail(&base_url.place, words("not an HTTP or HTTPS URL", expected, advice));
        }
        Some(Provider { base_url, url, headers, timeout, retry, data_path, error_path })
    }

    /// The addresses that the request may go to. It counts as a credential even without headers,
    /// because the reply has the passwords of the sources. A public IP address is refused here.
    pub fn guard(&self, accepted: &[Risk]) -> Result<CredentialGuard, ConfigErrors> {
        let risk = Risk::ClearTextCredentials;
        let host = match origin(self.url.expose()) {
            Some((false, host, _)) if !accepted.contains(&risk) => host,
            _ => return Ok(CredentialGuard::AnyAddress),
        };
        let advice = format!(
            "enable TLS on the provider, and write base_url with https://; or accept the risk \
             with --accept-risk {}",
            risk.code()
        );
        let guard = CredentialGuard::PrivateOnly { advice };
        if let Err(refusal) = guard.check_literal(&host) {
            let said = words(clear_text::HARM, "TLS, or a private address", refusal.advice);
            return Err(ConfigErrors::new(vec![self.base_url.place.finding(said)]));
        }
        Ok(guard)
    }

    /// Requests the active sources. An error means that the provider has not supplied them.
    #[allow(clippy::result_large_err, reason = "once per start or reload")]
    pub fn sources(
        &self,
        environment: &Environment<'_>,
        guard: &CredentialGuard,
        findings: &TranslationFindings,
    ) -> Result<Vec<ConnectorFile>, ConfigError> {
        let shown = redact(self.url.expose());
        let data = self.download(environment, guard).and_then(|body| self.data(&body, &shown));
        let mut data = data.map_err(|cause| {
            let seen = format!("GET {shown}: {cause}");
            let expected = "the active configurations";
            let advice = "check the provider, and base_url, request_headers and response";
            self.base_url.place.finding(words(seen, expected, advice))
        })?;
        let sinks = data.get("sinks").map_or(&[][..], TreeItem::entries);
        directory::warn_of_sinks(sinks.iter().map(|it| &*it.0), &self.base_url.place, findings);
        let Some(all) = data.remove("sources") else { return Ok(Vec::new()) };
        let file = |(key, table): &(String, TreeItem)| {
            let mut input = ConnectorInput::new(environment, findings, table.clone(), None);
            // As in Iggy, the member's name is the key.
            input.skip(&["type", "key"]);
            let mut file = directory::source(input, key)?;
            self.authenticate_mapping(&mut file.table);
            Some(file)
        };
        Ok(ConnectorInput::new(environment, findings, all, None)
            .rest
            .entries()
            .iter()
            .filter_map(file)
            .collect())
    }

    fn download(
        &self,
        environment: &Environment<'_>,
        guard: &CredentialGuard,
    ) -> Result<Vec<u8>, String> {
        let header = |(name, item): &(String, TreeItem)| Some((name.clone(), item.text()?.into()));
        let headers: Vec<_> = self.headers.entries().iter().filter_map(header).collect();
        let timeout = value::duration(self.timeout.text().unwrap_or_default()).unwrap_or_default();
        let mut retries = 0;
        let mut pause = self.retry.first;
        loop {
            match environment.disk.download(&self.url, &headers, timeout, guard) {
                Ok(body) => return Ok(body),
                Err(failure) if failure.is_transient && retries < self.retry.attempts => {}
                Err(failure) if retries == 0 => return Err(failure.cause),
                Err(failure) => return Err(format!("{} ({} tries)", failure.cause, retries + 1)),
            }
            environment.disk.pause(pause.min(self.retry.longest));
            retries += 1;
            pause = pause.saturating_mul(self.retry.multiplier);
        }
    }

    /// The part of the reply that has `sources` and `sinks`.
    fn data(&self, body: &[u8], name: &str) -> Result<TreeItem, String> {
        let reply = parse(body, name)?;
        if let Some(error) = self.error_path.as_ref().and_then(|path| find(&reply, path)) {
            let text = error.text().map_or_else(|| error.node().json(), str::to_owned);
            return Err(format!("the reply has the error {:?}", short(&text)));
        }
        let data = self.data_path.as_ref().map_or(Some(&reply), |path| find(&reply, path));
        let data = data.filter(|it| it.get("sources").or(it.get("sinks")).is_some());
        let Some(data) = data else {
            let keys: Vec<_> = reply.entries().iter().take(8).map(|it| short(&it.0)).collect();
            return Err(format!("response.data_path leads to no sources; the reply has {keys:?}"));
        };
        if data.get("sources").is_some_and(|all| all.entries().len() > MAX_CONNECTORS) {
            return Err(format!("the reply has more than {MAX_CONNECTORS} sources"));
        }
        Ok(data.clone())
    }

    /// Gives Route's request the provider's headers and timeout, if it goes to the provider.
    fn authenticate_mapping(&self, connector: &mut TreeItem) {
        let route = connector.get("transforms").and_then(|all| all.get("route"));
        let Some((route, written)) = route.and_then(|it| Some((it, it.get("mapping_url")?))) else {
            return;
        };
        let url = match (self.base_url.text(), written.text().unwrap_or_default()) {
            (Some(base), path) if path.starts_with('/') => {
                [base.trim_end_matches('/'), path].concat()
            }
            (_, url) => url.to_owned(),
        };
        if origin(&url) != origin(self.url.expose()) {
            return;
        }
        let mut completed = route.place.table();
        completed.put("mapping_headers", self.headers.clone());
        completed.put("mapping_timeout", self.timeout.clone());
        route.entries().iter().for_each(|(key, item)| completed.put(key, item.clone()));
        completed.put("mapping_url", written.place.item(url.as_str()));
        let mut transforms = route.place.table();
        transforms.put("route", completed);
        connector.put("transforms", transforms);
    }
}

impl Retry {
    fn read(mut retry: ConnectorInput<'_>) -> Retry {
        let is_enabled = retry.enabled("enabled", true).is_some();
        let [attempts, multiplier] =
            [("max_attempts", 3), ("backoff_multiplier", 2_u64)].map(|it| {
                let item = retry.typed_or(it.0, it.1);
                item.literal().unwrap_or_else(|| {
                    let said = words("not a count", "a whole number", "write it without quotes");
                    retry.findings.fail(&item.place, said);
                    0
                })
            });
        let (_, first) = duration(&mut retry, "initial_backoff", "1s");
        let (_, longest) = duration(&mut retry, "max_backoff", "30s");
        retry.finish();
        Retry { attempts: if is_enabled { attempts } else { 0 }, first, longest, multiplier }
    }
}

fn duration(
    input: &mut ConnectorInput<'_>,
    key: &'static str,
    default: &str,
) -> (TreeItem, Duration) {
    let item = input.text_or(key, default);
    let duration = value::duration(item.text().unwrap_or_default()).unwrap_or_else(|needed| {
        let said = words("not a usable duration", "a duration", format!("write {needed}"));
        input.findings.fail(&item.place, said);
        Duration::ZERO
    });
    (item, duration)
}

/// The value at a path of keys and indexes, which dots join.
fn find<'i>(reply: &'i TreeItem, path: &TreeItem) -> Option<&'i TreeItem> {
    path.text()?.split('.').try_fold(reply, |item, step| match &item.value {
        TreeValue::List(items) => items.get(step.parse::<usize>().ok()?),
        _ => item.get(step),
    })
}

/// The JSON document `name`. A member that is null is absent, as a key of a file would be.
pub(super) fn parse(body: &[u8], name: &str) -> Result<TreeItem, String> {
    let json = serde_json::from_slice(body).map_err(malformed)?;
    item(json, KeyPlace::of_file(name), 0)
}

fn item(json: &RawValue, place: KeyPlace, depth: usize) -> Result<TreeItem, String> {
    let text = json.get();
    let inner = |json, key| item(json, KeyPlace { key, ..place.clone() }, depth + 1);
    let value = match text.as_bytes().first() {
        _ if depth > MAX_DEPTH => return Err(format!("the reply has over {MAX_DEPTH} levels")),
        Some(b'{') => {
            let members: BTreeMap<String, &RawValue> =
                serde_json::from_str(text).map_err(malformed)?;
            let mut members = Vec::from_iter(members.into_iter().filter(|it| it.1.get() != "null"));
            // Transforms apply in the order of the text.
            members.sort_by_key(|(_, json)| json.get().as_ptr());
            let entries = members.into_iter().map(|(name, json)| {
                inner(json, dotted(&place.key, &short(&name))).map(|item| (name, item))
            });
            TreeValue::Table(entries.collect::<Result<_, _>>()?)
        }
        Some(b'[') => {
            let all: Vec<&RawValue> = serde_json::from_str(text).map_err(malformed)?;
            let all = all.into_iter().enumerate();
            let items = all.map(|(at, json)| inner(json, format!("{}[{at}]", place.key)));
            TreeValue::List(items.collect::<Result<_, _>>()?)
        }
        Some(b'"') => {
            TreeValue::Text(serde_json::from_str::<String>(text).map_err(malformed)?.into())
        }
        Some(b'n') => return Err(format!("{} is null, which TOML cannot hold", place.key)),
        _ => TreeValue::Literal(text.to_owned()),
    };
    Ok(TreeItem { value, place })
}

fn malformed(error: serde_json::Error) -> String {
    format!("the reply is malformed JSON: {error}")
}
