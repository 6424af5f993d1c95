//! Handles the requests to one URL path of a webhook source. It authenticates a request, reads its
//! body, submits it to the source, and returns the reply.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::{Body as _, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};

use super::body::BodyFormat;
use super::connection::{ConnectionPhase, WebhookConnection};
use super::credentials::RequiredCredentials;
use super::exchange::{Exchange, PendingRequests, PortCell};
use super::paths::EndpointPaths;
use super::reply::{self, Rejection, Response};
use super::signature::SignatureVerifier;
use crate::config::http::HttpPlan;
use crate::config::http::endpoints::EndpointPlan;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::http::Submission;
use crate::os::clock::wall;
use crate::status::requests::StatusCounts;
use crate::workers::Port;

/// Iggy's kind of a user header that holds bytes.
const KIND_RAW: u8 = 1;
/// The longest value of a user header.
const MAX_VALUE_BYTES: usize = 255;
/// The media types of a body in which each line is a message.
const LINES: [&str; 3] = ["application/x-ndjson", "application/ndjson", "application/jsonl"];
const FORM: &str = "application/x-www-form-urlencoded";
/// The longest unsigned body that is read to see whether it is Slack's probe.
const MAX_PROBE_BYTES: u64 = 512;

pub(super) struct WebhookEndpoint {
    pub plan: Arc<HttpPlan>,
    credentials: RequiredCredentials,
    verifier: Option<SignatureVerifier>,
    /// In Unix seconds.
    expires_at: Option<u64>,
    port: PortCell,
    pub counts: Arc<StatusCounts>,
}

impl WebhookEndpoint {
    pub fn new(plan: Arc<HttpPlan>, port: PortCell, counts: Arc<StatusCounts>) -> WebhookEndpoint {
        let credentials = RequiredCredentials {
            token: plan.token.clone(),
            token_header: plan.token_header.clone(),
            basic: plan.basic_auth.clone(),
        };
        let verifier = plan.signature.as_ref().map(SignatureVerifier::new);
        WebhookEndpoint { plan, credentials, verifier, expires_at: None, port, counts }
    }

    /// Another path of the same source, with an authentication of its own.
    pub fn for_secret_path(&self, path: &EndpointPlan) -> WebhookEndpoint {
        WebhookEndpoint {
            plan: self.plan.clone(),
            credentials: RequiredCredentials {
                token: path.token.clone(),
                ..RequiredCredentials::default()
            },
            verifier: path.signature.as_ref().map(SignatureVerifier::new),
            expires_at: path.expires_at,
            port: self.port.clone(),
            counts: self.counts.clone(),
        }
    }

    /// The channel to the source, while the source runs.
    pub fn port(&self) -> Option<&Port> {
        self.port.get().filter(|port| !port.is_closed())
    }

    pub fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|at| wall().0 / 1_000_000 >= at)
    }

    /// Delivers a request and returns its reply. The headers are checked before
    /// the body is read, and the signature before the body is inflated. `body` is taken once it is
    /// read to its end.
    pub async fn deliver(
        self: &Arc<Self>,
        (head, peer): (Parts, IpAddr),
        body: &mut Option<Incoming>,
        connection: &WebhookConnection,
        (pending, paths): (&PendingRequests, &RefCell<EndpointPaths>),
    ) -> Result<Response, Rejection> {
        let plan = &*self.plan;
        let headers = &head.headers;
        if head.method != Method::POST {
            return Err(Rejection::Method);
        }
        self.credentials.check(headers)?;
        let is_slack = self.verifier.as_ref().is_some_and(SignatureVerifier::is_slack);
        let may_be_probe = is_slack && is_short_form(headers, body.as_ref());
        let claim = match self.verifier.as_ref().map(|it| it.claim(headers, wall())).transpose() {
            Err(rejection) if !may_be_probe => return Err(rejection),
            claim => claim,
        };
        // Iggy's source neither inflates nor splits a body.
        let format = BodyFormat::of(headers, plan.max_body_bytes, plan.iggy_api)?;
        let mut first = Some(self.submission(headers, peer)?);

        let mut exchange = Exchange::new(pending, paths, self.clone(), connection);
        let deadline = connection.enter(ConnectionPhase::Body) + plan.body_timeout;
        let sent = match body {
            Some(body) => format.read(body, connection, deadline, &mut exchange).await?,
            None => Vec::new(),
        };
        *body = None;
        // Slack tests the certificate of a slash command's URL with a form that it does not sign.
        if may_be_probe && sent.split(|byte| *byte == b'&').any(|field| field == b"ssl_check=1") {
            return Ok(reply::empty());
        }
        claim?.map_or(Ok(()), |claim| claim.verify(&sent))?;
        let payload = format.decode(sent, &mut exchange).await?;
        if payload.is_empty() {
            return Err(Rejection::Empty);
        }
        if is_slack && let Some(answer) = reply::slack_challenge(&payload) {
            return Ok(answer);
        }
        // The source counts the length of the body, so no spare capacity may stay with it.
        let body = Bytes::from(payload.into_boxed_slice());
        let submission = |to: &WebhookEndpoint| {
            // After a reload the source may want other headers.
            let known = first.take().filter(|_| Arc::ptr_eq(&to.plan, &self.plan));
            let mut rest = known.map_or_else(|| to.submission(headers, peer), Ok)?;
            if let (None, Some(verifier)) = (&to.plan.id_header, &self.verifier) {
                rest.delivery_id = verifier.delivery_id(headers, &body);
            }
            Ok(Submission { body: body.clone(), ..rest })
        };
        let messages = exchange.submit(submission).await?;
        Ok(match (plan.iggy_api, is_slack) {
            (true, _) => reply::queued(),
            (_, true) => reply::empty(),
            _ => reply::delivered(messages),
        })
    }

    /// What the source needs of a request, but for the body.
    fn submission(&self, headers: &HeaderMap, peer: IpAddr) -> Result<Submission, Rejection> {
        let plan = &*self.plan;
        let mut routing_headers = Vec::new();
        for name in &plan.routing_headers {
            let value = headers.get(name).map_or(&[][..], |value| value.as_bytes());
            let value = &value[..value.len().min(MAX_VALUE_BYTES)];
            encode_typed(&mut routing_headers, name.as_str(), KIND_RAW, value);
        }
        let delivery_id = plan.id_header.as_ref().and_then(|name| headers.get(name));
        Ok(Submission {
            body: Bytes::new(),
            is_lines: !plan.iggy_api && has_media_type(headers, &LINES),
            headers: self.user_headers(headers, peer)?,
            routing_headers: routing_headers.into(),
            delivery_id: delivery_id.filter(|id| !id.is_empty()).map(|id| id.as_bytes().to_vec()),
        })
    }

    /// The encoded metadata and `forward_headers`. A repeated header is joined with commas, as HTTP
    /// defines it.
    fn user_headers(&self, headers: &HeaderMap, peer: IpAddr) -> Result<Vec<u8>, Rejection> {
        let mut encoded = Vec::new();
        if let Some(instance) = &self.plan.instance_name {
            encode_header(&mut encoded, "iggy_source_instance", instance);
            encode_header(&mut encoded, "iggy_http_remote_addr", &peer.to_canonical().to_string());
            encode_header(&mut encoded, "iggy_http_received_at", &wall().0.to_string());
        }
        for (name, key) in &self.plan.forward_headers {
            let values = headers.get_all(name).iter().map(|value| value.as_bytes());
            let mut value = values.filter(|it| !it.is_empty()).collect::<Vec<_>>().join(&b", "[..]);
            if self.plan.iggy_api {
                let cut = |text: &str| text.floor_char_boundary(MAX_VALUE_BYTES);
                value.truncate(str::from_utf8(&value).map_or(MAX_VALUE_BYTES, cut));
            }
            let fits = match str::from_utf8(&value) {
                Ok(text) => text.is_empty() || encode_header(&mut encoded, key, text),
                Err(_) => encode_typed(&mut encoded, key, KIND_RAW, &value),
            };
            if !fits {
                return Err(Rejection::Malformed(format!(
                    "the header {key} has {} bytes, and a forwarded header holds at most 255",
                    value.len()
                )));
            }
        }
        Ok(encoded)
    }
}

/// Whether the body is a form that is short enough to be read before its signature is checked.
fn is_short_form(headers: &HeaderMap, body: Option<&Incoming>) -> bool {
    let length = body.and_then(|body| body.size_hint().exact());
    has_media_type(headers, &[FORM]) && length.is_some_and(|bytes| bytes <= MAX_PROBE_BYTES)
}

fn has_media_type(headers: &HeaderMap, types: &[&str]) -> bool {
    let value = headers.get(CONTENT_TYPE).map(|value| value.as_bytes());
    let media_type = value.and_then(|value| value.split(|byte| *byte == b';').next());
    let media_type = media_type.unwrap_or_default().trim_ascii();
    types.iter().any(|name| media_type.eq_ignore_ascii_case(name.as_bytes()))
}
