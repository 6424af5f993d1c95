//! Reads the settings of a `kind = "http"` source, which accepts webhooks on a URL path.
//!
//! [`listener`] reads the keys that all sources on one address share, [`signature`] reads how
//! requests are signed, and [`endpoints`] reads additional secret paths.

pub(crate) mod endpoints;
pub(crate) mod listener;
pub(crate) mod signature;

use std::sync::Arc;
use std::time::Duration;

use hyper::header::{AUTHORIZATION, CONTENT_TYPE, COOKIE, HeaderName, PROXY_AUTHORIZATION};

use self::endpoints::EndpointEntries;
use self::listener::ListenerPlan;
use self::signature::SignaturePlan;
use super::{SourcePlan, SourceTable, delivery};
use crate::batch::SourceKey;
use crate::clear_text::CredentialGuard;
use crate::config::reader::{ExpandedText, Section, short, words};
use crate::config::risk::guard_listener;
use crate::config::routing::read_payload_routing;
use crate::config::{AdminToken, DeliveryPlan};
use crate::secret::Secret;

/// The largest `max_body_bytes`, well below Iggy's frame limit.
const MAX_BODY_BYTES: u64 = 32 << 20;
const MAX_PATH_BYTES: usize = 1024;
const MAX_FORWARDED_HEADERS: usize = 32;
/// The longest key of an Iggy user header.
const MAX_HEADER_NAME_BYTES: usize = 255;
/// The keys that authenticate the requests to `path`.
const GUARDS: [&str; 3] = ["token", "signature", "basic_auth"];

/// Which requests a webhook source accepts.
#[derive(Clone, Debug)]
pub(crate) struct HttpPlan {
    /// The key in `[sources.<key>]`.
    pub key: SourceKey,
    pub listener: ListenerPlan,
    /// The addresses over which the source takes requests.
    pub guard: CredentialGuard,
    /// Compared byte for byte with the path of a request. `token` and `signature` guard only this.
    pub path: Option<String>,
    pub endpoints: EndpointEntries,
    /// Bodies, replies and `/health` are those of Iggy's `http` source.
    pub iggy_api: bool,
    /// With `include_http_metadata`, the name that each message carries.
    pub instance_name: Option<String>,
    pub token: Option<AdminToken>,
    /// The header whose whole value is the token. `None`: it is a bearer token.
    pub token_header: Option<HeaderName>,
    /// The name and the password of Basic authentication, joined by a colon.
    pub basic_auth: Option<AdminToken>,
    pub signature: Option<SignaturePlan>,
    /// The limit of a body after decompression.
    pub max_body_bytes: u64,
    /// How long a sender may take to send the body.
    pub body_timeout: Duration,
    /// How long a request may wait for buffer memory and for its acks.
    pub ack_timeout: Duration,
    /// Each request header, with the key of its user header: the name as it is configured.
    pub forward_headers: Vec<(HeaderName, String)>,
    /// The header with the sender's delivery id. `None`: the signature scheme may imply an id.
    pub id_header: Option<HeaderName>,
    /// The request headers that the transforms read.
    pub routing_headers: Vec<HeaderName>,
}

impl HttpPlan {
    /// Whether the source may have secret paths, judged without its checkpoint.
    pub fn has_endpoints(&self) -> bool {
        self.iggy_api || !self.endpoints.active.is_empty()
    }
}

pub(super) fn read(table: &SourceTable<'_>) -> Option<(DeliveryPlan, SourcePlan)> {
    let section = table.section;
    let delivery = delivery::read(table, read_payload_routing(section));
    let listener = listener::read(section);
    let iggy_api = section.boolean_or("iggy_api", false);
    let has_path = section.has("path") || !(iggy_api || section.has("endpoints"));
    check_authentication(section, has_path);
    // A signature keeps its secret, whereas the path of an endpoint is one.
    let gets_secrets = ["token", "basic_auth", "endpoints"].iter().any(|key| section.has(key));
    let is_clear_text = gets_secrets && !section.has("tls");
    let guard =
        listener.as_ref().map(|it| guard_listener(section, &it.address.to_string(), is_clear_text));
    for key in GUARDS.into_iter().filter(|key| !has_path && section.has(key)) {
        let advice = "set path, or give each endpoint its auth_type and auth_secret";
        section.warn(key, words("it guards only path, which is not set", "a path", advice));
    }
    let timeout = |key| section.interval_or(key, Duration::from_secs(10));
    let body_bytes = section.size_in("max_body_bytes", 1..=MAX_BODY_BYTES);
    let id_header = section.text("id_header");
    let token_header = read_token_header(section);
    let secret = token_header.as_ref();
    if iggy_api && delivery.as_ref().is_some_and(DeliveryPlan::splits) {
        let expected = "one message for each request, as Iggy's source sends it";
        let said = words("iggy_api next to transforms.split", expected, "remove one of the two");
        section.fail("iggy_api", said);
    }
    // The fields that may return early come last, so that every key is checked.
    let plan = HttpPlan {
        key: table.key.into(),
        token: section.credential("token").map(|token| AdminToken::new(token.expose())),
        signature: section.table("signature").and_then(|table| signature::read(&table)),
        max_body_bytes: section.bytes_or("max_body_bytes", body_bytes, 1 << 20),
        body_timeout: timeout("body_timeout"),
        ack_timeout: timeout("ack_timeout"),
        forward_headers: read_forward_headers(section, secret),
        id_header: id_header.and_then(|name| published_header(section, "id_header", &name, secret)),
        routing_headers: read_routing_headers(section, delivery.as_ref(), secret),
        basic_auth: section.table("basic_auth").and_then(|table| read_basic_auth(&table)),
        token_header,
        endpoints: endpoints::read(section),
        iggy_api,
        instance_name: read_instance_name(section, table.key),
        path: if has_path { Some(read_path(section)?) } else { None },
        listener: listener?,
        guard: guard?,
    };
    Some((DeliveryPlan { has_forms: true, ..delivery? }, SourcePlan::Http(Arc::new(plan))))
}

fn read_token_header(section: &Section<'_>) -> Option<HeaderName> {
    const KEY: &str = "token_header";
    let name = section.text(KEY).and_then(|name| header_name(section, KEY, &name));
    if section.has(KEY) {
        section.require("token", "the value that token_header must have", "add token");
    }
    let is_authorization = !section.has(KEY) || name == Some(AUTHORIZATION);
    if section.has("token") && section.has("basic_auth") && is_authorization {
        let seen = "basic_auth next to token, which both need the header Authorization";
        let advice = "remove one, or name another header in token_header";
        section.fail("basic_auth", words(seen, "one of the two", advice));
    }
    name
}

fn read_basic_auth(table: &Section<'_>) -> Option<AdminToken> {
    table.refuse_unknown("basic_auth");
    for key in ["username", "password"] {
        table.require(key, &format!("the {key} that the sender gives"), &format!("add {key}"));
    }
    let name = table.text("username");
    let password = table.credential("password");
    let name = name?.value;
    if name.contains(':') {
        let expected = "a name without one, since the password begins there";
        table.fail("username", words("a name with a colon", expected, "choose another name"));
    }
    let joined = Secret::from(format!("{name}:{}", password?.expose()));
    Some(AdminToken::new(joined.expose()))
}

/// The headers that the rules and the route transform name, and the one that tells a form.
fn read_routing_headers(
    section: &Section<'_>,
    delivery: Option<&DeliveryPlan>,
    token_header: Option<&HeaderName>,
) -> Vec<HeaderName> {
    let reads_requests = |it: &&DeliveryPlan| {
        it.route().is_some() || it.partition_key().is_some() || !it.rules.written().is_empty()
    };
    let Some(delivery) = delivery.filter(reads_requests) else { return Vec::new() };
    let routing = section.table_or_empty("routing");
    let of_rules = delivery.rules.written_headers().filter_map(|name| {
        let text = ExpandedText { value: name.to_owned(), shown: name.to_owned() };
        published_header(&routing, "rules", &text, token_header)
    });
    let route = section.table_or_empty("transforms").table_or_empty("route");
    let named = ["topic_header", "partition_key_header"].into_iter();
    let name = |key| published_header(&route, key, &route.text(key)?, token_header);
    named.filter_map(name).chain(of_rules).chain([CONTENT_TYPE]).collect()
}

/// Refuses a path that accepts requests without a secret. A loopback address is no exception,
/// because a reverse proxy or a browser on this machine forwards the requests of strangers to it.
fn check_authentication(section: &Section<'_>, has_path: bool) {
    let is_allowed = section.boolean_or("allow_unauthenticated", false);
    if !has_path || is_allowed || GUARDS.iter().any(|key| section.has(key)) {
        return;
    }
    let said = words(
        "without a secret anyone can post messages, even to a loopback address through a proxy or \
         a browser",
        "token, signature or basic_auth",
        format!(
            "set token to the output of `openssl rand -hex 32` and give it to the senders, or set \
             signature if they sign their requests; or accept the risk with \
             allow_unauthenticated = true in [{}]",
            section.path()
        ),
    );
    section.fail("token", said);
}

fn read_instance_name(section: &Section<'_>, source: &str) -> Option<String> {
    let name = section.text("instance_name").map(|name| name.value);
    let name = section.or("instance_name", name, source.to_owned());
    if !(1..=255).contains(&name.len()) {
        let said = words(format!("{} bytes", name.len()), "1 to 255 bytes", "change the name");
        section.fail("instance_name", said);
    }
    section.boolean_or("include_http_metadata", false).then_some(name)
}

fn read_path(section: &Section<'_>) -> Option<String> {
    if !section.has("path") {
        return Some(section.or("path", None, "/").to_owned());
    }
    let path = section.text("path")?.value;
    let is_path_byte = |byte: u8| byte.is_ascii_graphic() && !b"?#<>`".contains(&byte);
    if path.starts_with('/') && path.len() <= MAX_PATH_BYTES && path.bytes().all(is_path_byte) {
        return Some(path);
    }
    let said = words(
        "not a usable path; it may be secret and is not shown",
        format!("a URL path of at most {MAX_PATH_BYTES} bytes, such as \"/events\""),
        "begin with /, leave out the query, and percent-encode spaces and what is not ASCII",
    );
    section.fail("path", said);
    None
}

fn read_forward_headers(
    section: &Section<'_>,
    token_header: Option<&HeaderName>,
) -> Vec<(HeaderName, String)> {
    const KEY: &str = "forward_headers";
    section.record_default(KEY, Vec::<String>::new());
    let names = section.texts(KEY, "write [\"X-Request-Id\"]").unwrap_or_default();
    if names.len() > MAX_FORWARDED_HEADERS {
        let expected = format!("at most {MAX_FORWARDED_HEADERS}");
        section.fail(KEY, words(format!("{} names", names.len()), expected, "forward fewer"));
        return Vec::new();
    }
    let mut headers: Vec<(HeaderName, String)> = Vec::new();
    for (at, text) in names {
        let Some(name) = published_header(section, KEY, &text, token_header) else { continue };
        if headers.iter().any(|(other, _)| *other == name) {
            let seen = format!("{:?} is listed twice", short(&text.shown));
            section.fail_at(at, KEY, words(seen, "each name once, in any case", "remove one"));
        }
        headers.push((name, text.value));
    }
    headers
}

/// The name of a header whose value can reach the log and the readers of a topic.
fn published_header(
    section: &Section<'_>,
    key: &str,
    text: &ExpandedText,
    token_header: Option<&HeaderName>,
) -> Option<HeaderName> {
    let name = header_name(section, key, text)?;
    if ![AUTHORIZATION, PROXY_AUTHORIZATION, COOKIE].contains(&name) && token_header != Some(&name)
    {
        return Some(name);
    }
    let said = words(
        format!("{:?} carries credentials", short(&text.shown)),
        "a header other than Authorization, Proxy-Authorization, Cookie and token_header",
        "remove it: every reader of the topic would see it",
    );
    section.fail(key, said);
    None
}

fn header_name(section: &Section<'_>, key: &str, text: &ExpandedText) -> Option<HeaderName> {
    let name = HeaderName::from_bytes(text.value.as_bytes()).ok();
    let name = name.filter(|name| name.as_str().len() <= MAX_HEADER_NAME_BYTES);
    if name.is_none() {
        let said = words(
            format!("{:?}", short(&text.shown)),
            format!("the name of an HTTP header, 1 to {MAX_HEADER_NAME_BYTES} bytes"),
            "write it without spaces and colon, such as \"X-Request-Id\"",
        );
        section.fail(key, said);
    }
    name
}

#[cfg(test)]
mod tests;
