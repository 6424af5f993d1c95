//! Reads the `mapping_url` of a route transform, and parses the JSON document that this URL serves.
//! The document maps the values of a field to destinations, as in this example:
//!
//! ```text
//! {"user.created": "users", "order.placed": {"stream": "commerce", "topic": "orders"}}
//! ```
//!
//! The download itself is in `workers::mapping`.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderName, Uri};
use serde_json::{Map, Value, json};

use super::Transform;
use super::route::RouteTransform;
use crate::batch::TopicName;
use crate::clear_text::CredentialGuard;
use crate::config::reader::{ExpandedText, Section, short, words};
use crate::config::risk::refuse_public_literals;
use crate::config::sources::name_problem;
use crate::config::{AcceptedRisks, DeliveryPlan, Secrets, secret};
use crate::secret::Secret;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest value of a header, bytes. Signed tokens are far longer than passwords.
const MAX_HEADER_BYTES: usize = 8192;

/// Where a mapping is fetched from.
#[derive(Clone, Debug)]
pub(crate) struct MappingUrl {
    /// It may carry a password or a token.
    pub url: Secret,
    /// The URL as written, without user information and query.
    pub shown: String,
    /// The limit for the whole request.
    pub timeout: Duration,
    headers: Vec<(String, HeaderValue)>,
    /// [`MappingUrl::guard_credentials`] sets it.
    pub guard: CredentialGuard,
}

#[derive(Clone, Debug)]
enum HeaderValue {
    Value(Secret),
    /// As written, from a file that was loaded without credentials.
    Unexpanded(Secret),
}

impl MappingUrl {
    /// Reads `mapping_url` and its companions from the table of the route transform.
    pub(super) fn read(table: &Section<'_>) -> Option<MappingUrl> {
        for key in ["mapping_auth_header", "mapping_headers", "mapping_timeout"] {
            if table.has(key) && !table.has("mapping_url") {
                let advice = "add mapping_url, or remove the key";
                table.fail(key, words(format!("{key} without mapping_url"), "both", advice));
            }
        }
        let timeout = table.interval("mapping_timeout");
        let headers = read_headers(table);
        let ExpandedText { value, shown } = table.text("mapping_url")?;
        let timeout = table.or("mapping_timeout", timeout, DEFAULT_TIMEOUT);
        let url = Secret::from(value);
        if origin(url.expose()).is_none() {
            let expected = "a URL such as \"https://config.internal/routes.json\"";
            let advice = "correct the URL; it is not shown here";
            table.fail("mapping_url", words("not an HTTP or HTTPS URL", expected, advice));
            return None;
        }
        let guard = CredentialGuard::AnyAddress;
        Some(MappingUrl { url, shown: redact(&shown), timeout, headers, guard })
    }

    /// Keeps the credentials from public addresses, unless the URL has TLS or `source` accepts the
    /// risk. A header, user information and a query all count, because each can hold a token.
    pub(super) fn guard_credentials(&mut self, table: &Section<'_>, source: &Section<'_>) {
        let url = self.url.expose();
        let Some((has_tls, host, _)) = origin(url) else { return };
        let has_credentials = !self.headers.is_empty() || redact(url) != url;
        let sends_clear_text = has_credentials && !has_tls;
        let remedy = "enable TLS on the server, and write mapping_url with https://";
        self.guard = AcceptedRisks::read(source).credential_guard(sends_clear_text, remedy, source);
        refuse_public_literals(table, "mapping_url", &self.guard, &[host]);
    }

    /// The headers of the request, or why one cannot be read.
    pub fn headers(&self, secrets: &dyn Secrets) -> Result<Vec<(String, Secret)>, String> {
        let header = |(name, value): &(String, HeaderValue)| {
            let value = match value {
                HeaderValue::Value(value) => value.clone(),
                HeaderValue::Unexpanded(raw) => match secret::expand(raw.expose(), secrets) {
                    Ok(value) => value.map_or_else(|| raw.clone(), Secret::from),
                    Err(bad) => return Err(format!("the header {name}: {}", bad.seen)),
                },
            };
            Ok((name.clone(), value))
        };
        self.headers.iter().map(header).collect()
    }
}

/// `mapping_headers`, in which `mapping_auth_header` replaces `Authorization`.
fn read_headers(table: &Section<'_>) -> Vec<(String, HeaderValue)> {
    let mut headers = BTreeMap::new();
    if let Some(all) = table.table("mapping_headers") {
        for name in all.names() {
            if HeaderName::try_from(name).is_err() {
                all.fail(name, words("not a header name", "such as \"api-key\"", "correct it"));
            }
            headers.extend(read_header(&all, name).map(|it| (name.to_ascii_lowercase(), it)));
        }
    }
    headers
        .extend(read_header(table, "mapping_auth_header").map(|it| ("authorization".into(), it)));
    headers.into_iter().collect()
}

fn read_header(table: &Section<'_>, key: &str) -> Option<HeaderValue> {
    let refuse = |seen: &str| {
        let expected = format!("1 to {MAX_HEADER_BYTES} printable ASCII characters");
        let advice = "write \"Bearer ${file:/path}\"; the value is not shown here";
        table.fail(key, words(seen, expected, advice));
        None
    };
    let Some(raw) = table.value(key)?.get_ref().as_str() else { return refuse("not a string") };
    if table.credentials().is_none() {
        return Some(HeaderValue::Unexpanded(raw.into()));
    }
    let ExpandedText { value, shown } = table.text(key)?;
    let value = Secret::from(value);
    let _shown = Secret::from(shown);
    let is_printable = value.expose().bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if !is_printable || !(1..=MAX_HEADER_BYTES).contains(&value.expose().len()) {
        return refuse("not a valid header value");
    }
    Some(HeaderValue::Value(value))
}

/// Whether an HTTP or HTTPS URL has TLS, its host and its port. `None` for any other text.
pub(in crate::config) fn origin(url: &str) -> Option<(bool, String, u16)> {
    let uri: Uri = url.parse().ok()?;
    let is_tls = uri.scheme_str().filter(|it| matches!(*it, "http" | "https"))? == "https";
    let host = uri.host().filter(|host| !host.is_empty())?.to_ascii_lowercase();
    Some((is_tls, host, uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 })))
}

/// Removes the user information, the query and the fragment.
pub(in crate::config) fn redact(url: &str) -> String {
    let url = url.split(['?', '#']).next().unwrap_or_default();
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let authority = rest.split('/').next().unwrap_or_default();
    format!("{scheme}://{}", &rest[authority.rfind('@').map_or(0, |at| at + 1)..])
}

impl RouteTransform {
    /// The mapping in the form that `mapping_url` reads.
    pub fn document(&self) -> Value {
        let target = |to: &TopicName| json!({ "stream": &*to.stream, "topic": &*to.topic });
        self.mapping.iter().map(|(value, to)| (value.clone(), target(to))).collect()
    }
}

impl DeliveryPlan {
    /// Adds the entries of a fetched document to the mapping, where they replace those of the
    /// file. After an error the plan is unchanged.
    pub fn extend_mapping(&mut self, document: &[u8]) -> Result<(), String> {
        let mut plan = self.clone();
        for transform in &mut plan.transforms {
            if let Transform::Route(route) = transform {
                route.mapping.extend(parse(document, route.default_stream.as_deref())?);
                route.url = None;
            }
        }
        plan.update_rules();
        let admission = &plan.routing.admission;
        if let Some(to) = plan.targets().find(|to| admission.is_mirrored(&to.stream, &to.topic)) {
            return Err(format!("the mapping names {to}, which a mirror writes to or reads"));
        }
        let is_numeric = |to: &&TopicName| admission.refuses_as_numeric(&to.stream, &to.topic);
        if let Some(to) = plan.targets().find(is_numeric) {
            return Err(format!(
                "the mapping names {to}, which Iggy's clients take for a numeric id, so a consumer \
                 can get the messages of another topic; give the name a prefix, or accept the \
                 risk with accept_risks = [\"numeric_name\"] in the source, or with --accept-risk \
                 numeric_name beside --iggy-connectors"
            ));
        }
        let named = plan.literals().len();
        let limit = admission.max_destinations;
        if named > limit as usize {
            return Err(format!(
                "with the mapping the source has {named} destinations, and max_destinations is \
                 {limit}"
            ));
        }
        *self = plan;
        Ok(())
    }
}

fn parse(
    document: &[u8],
    default_stream: Option<&str>,
) -> Result<BTreeMap<String, TopicName>, String> {
    let document = document.strip_prefix("\u{feff}".as_bytes()).unwrap_or(document);
    let entries = match serde_json::from_slice(document) {
        Ok(Value::Object(entries)) if entries.is_empty() => Err("the mapping is empty".to_owned()),
        Ok(Value::Object(entries)) => Ok(entries),
        Ok(_) => Err("the body is JSON, but not an object".to_owned()),
        Err(error) => Err(format!("the body is malformed JSON: {error}")),
    };
    let entry = |(value, target): (String, Value)| match parse_target(target, default_stream) {
        Ok(to) => Ok((value, to)),
        Err(problem) => Err(format!("the entry {:?} has {problem}", short(&value))),
    };
    entries?.into_iter().map(entry).collect()
}

fn parse_target(target: Value, default_stream: Option<&str>) -> Result<TopicName, String> {
    let parts = match target {
        Value::Object(parts) => parts,
        topic => Map::from_iter([("topic".to_owned(), topic)]),
    };
    if let Some(key) = parts.keys().find(|key| !matches!(key.as_str(), "stream" | "topic")) {
        return Err(format!("the unknown key {:?}", short(key)));
    }
    let name = |key: &str| match parts.get(key).map(Value::as_str) {
        None => Ok(None),
        Some(None) => Err(format!("a {key} that is not a string")),
        Some(Some(name)) => match name_problem(name) {
            None => Ok(Some(name)),
            Some((problem, _)) => Err(format!("the {key} {:?}, which is {problem}", short(name))),
        },
    };
    let topic = name("topic")?.ok_or("no topic")?;
    let stream = name("stream")?.or(default_stream);
    Ok(TopicName::new(stream.ok_or("no stream, and default_stream is not set")?, topic))
}
