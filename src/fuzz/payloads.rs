//! Fuzz targets for the input that the sender of a webhook controls: its credentials, and the
//! payload that the transforms parse.

use std::convert::Infallible;

use serde_json::Value;

use super::{bound_source, routing_source, texts};
use crate::config::RoutedPlan;
use crate::fanout::producer::Producer;
use crate::fanout::route::{BoundRoute, Columns};
use crate::fanout::transform::{TransformBuffers, TransformOutcome, TransformedMessage};
use crate::fanout::writer::SourceMessage;
use crate::iggy_wire::assemble::LeftOut;
use crate::iggy_wire::build::encode_header;
use crate::workers::http::fuzz::request;

thread_local! {
    static DELETE: BoundRoute = transforming("delete_fields.paths = ['c.email', 'k']");
    static SPLIT: BoundRoute = transforming("split = {}");
    static ROUTE: BoundRoute = bind(routing_source());
}

fn transforming(line: &str) -> BoundRoute {
    bind(bound_source(&format!("kind = 'random'\n[sources.x.transforms]\n{line}")))
}

fn bind(plan: RoutedPlan) -> BoundRoute {
    Producer::new(plan.delivery).bind("", "", &[]).expect("a route")
}

/// A payload that claims to be a form.
struct Post<'a>(&'a [u8]);

impl Columns for Post<'_> {
    fn text(&self, _: usize) -> Option<&[u8]> {
        None
    }
}

impl SourceMessage for Post<'_> {
    type Error = Infallible;

    fn identity(&mut self) -> (u128, u64) {
        (1, 1)
    }

    fn payload(&self) -> Option<&[u8]> {
        Some(self.0)
    }

    fn write_payload(&mut self, out: &mut Vec<u8>, _: &[usize]) -> Result<(), LeftOut<Infallible>> {
        out.extend_from_slice(self.0);
        Ok(())
    }

    fn write_headers(&mut self, out: &mut Vec<u8>) {
        encode_header(out, "content-type", "application/x-www-form-urlencoded");
    }

    fn describe(&self) -> String {
        "a post".to_owned()
    }
}

/// The transforms agree with `serde_json`, and a deleted field is in no message.
pub(super) fn webhook(data: &[u8]) -> bool {
    let json = parse(data);
    for payload in DELETE.with(|route| messages(route, data)) {
        let edited = parse(&payload);
        let mut expected = json.clone().or_else(|| edited.clone());
        if let Some(value) = &mut expected {
            delete(value, &["c", "email"]);
            delete(value, &["k"]);
        }
        assert_eq!(edited, expected);
    }
    let elements = SPLIT.with(|route| messages(route, data));
    if let Some(Value::Array(items)) = &json {
        let parsed: Option<Vec<Value>> = elements.iter().map(Vec::as_slice).map(parse).collect();
        assert!(items.len() > 100_000 || parsed.as_ref() == Some(items));
    }
    let value = routed_by(data);
    if let Some(expected) = json.as_ref().and_then(|it| it["e"]["type"].as_str()) {
        let encoded: String = form_urlencoded::byte_serialize(data).collect();
        assert_eq!(value.as_deref(), Some(expected.as_bytes()));
        assert_eq!(routed_by(format!("payload={encoded}").as_bytes()), value);
    }
    request(data) || json.is_some() || value.is_some()
}

fn parse(json: &[u8]) -> Option<Value> {
    serde_json::from_slice(json).ok()
}

/// Deletes a path from parsed JSON, as the reference for `delete_fields`.
pub(crate) fn delete(value: &mut Value, path: &[&str]) {
    match (value, path) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| delete(item, path)),
        (Value::Object(object), [name]) => drop(object.remove(*name)),
        (Value::Object(object), [name, rest @ ..]) => {
            object.get_mut(*name).into_iter().for_each(|inner| delete(inner, rest));
        }
        _ => {}
    }
}

/// The payloads that are not refused. Nothing is left of one that is.
fn messages(route: &BoundRoute, data: &[u8]) -> Vec<Vec<u8>> {
    let mut scratch = TransformBuffers::default();
    let Ok(mut it) = TransformedMessage::new(route, Post(data), &mut scratch, |_, _| {});
    let mut all = Vec::new();
    let mut has_message = !it.is_empty_split();
    while has_message {
        let payload = it.payload().unwrap_or_default().to_vec();
        if it.decisions.unreadable_and_refused.is_some() {
            assert_eq!(payload, b"null");
        } else {
            all.push(payload);
        }
        has_message = it.advance_to_next_element(&mut scratch, |_, _| {});
    }
    all
}

/// The value that the route transform finds.
fn routed_by(data: &[u8]) -> Option<Vec<u8>> {
    let mut found = None;
    ROUTE.with(|route| {
        let _ = TransformedMessage::new(
            route,
            Post(data),
            &mut TransformBuffers::default(),
            |transform, outcome| {
                if let TransformOutcome::Routed(parts, _) = outcome {
                    found = transform.selectors()[0].and_then(|selector| parts.text(selector));
                }
            },
        );
    });
    found
}

pub(super) fn webhook_seeds() -> Vec<Vec<u8>> {
    let mut seeds = texts(&[
        r#"{"e":{"type":"a\n"},"k":1,"c":[{"email":"x","n":1.5},[{"\u0065mail":2}],7]}"#,
        r#" [ {"c":{"email":1,"email":[]},"k":null}, "text", [true, {"k":{}}] ] "#,
        "x=1+2&payload=%7B%22e%22%3A%7B%22type%22%3A%22a%22%7D%7D",
        "e=%7B%22type%22%3A7%7D",
        "\n\n{\"type\":\"url_verification\",\"challenge\":\"c\"}",
        "Basic dTpw",
        "Bearer secret",
    ]);
    for signature in [
        "sha256=79e331451fa67052a09e95cc776f0c731b17eda31d65cf1e6994005221287eaa",
        "t=1700000000,v1=cdcbeedc8c5fdc0c728f3b2a3fbfe8d03c61ebd1636866b10fab3f49b3624083",
        "v1,AAAA v1,TjWPP8NUVNIyu1sMvvL35asgUu9Y4glxfo61PE5X+wk=",
        "v0=01118d3b1765c97149f6d9566586d358e6ab1b08bed71e890707b0a6309cc88a",
    ] {
        seeds.push(format!("{signature}\n1700000000\na=1").into_bytes());
    }
    seeds
}
