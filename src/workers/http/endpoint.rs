//! One path of a source: checks a request and submits it.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method};

use super::body::BodyFormat;
use super::connection::{Connection, Phase};
use super::exchange::{Exchange, Pending, PortCell};
use super::reply::{self, Rejection, Response};
use super::signature::Verifier;
use crate::admin::requests::StatusCounts;
use crate::config::AdminToken;
use crate::config::http::HttpPlan;
use crate::config::http::endpoints::EndpointPlan;
use crate::iggy_wire::build::{encode_header, encode_typed};
use crate::ingest::http::Submission;
use crate::shard::driver::clock::wall;

/// Iggy's kind of a user header that holds bytes.
const KIND_RAW: u8 = 1;
/// The longest value of a user header.
const MAX_VALUE_BYTES: usize = 255;

pub(super) struct Endpoint {
    pub plan: Arc<HttpPlan>,
    token: Option<AdminToken>,
    verifier: Option<Verifier>,
    /// In Unix seconds.
    expires_at: Option<u64>,
    port: PortCell,
    pub counts: Arc<StatusCounts>,
}

impl Endpoint {
    pub fn new(plan: Arc<HttpPlan>, port: PortCell, counts: Arc<StatusCounts>) -> Endpoint {
        let (token, verifier) = (plan.token.clone(), plan.signature.as_ref().map(Verifier::new));
        Endpoint { plan, token, verifier, expires_at: None, port, counts }
    }

    /// Another path of the same source, with an authentication of its own.
    pub fn for_secret_path(&self, path: &EndpointPlan) -> Endpoint {
        Endpoint {
            plan: self.plan.clone(),
            token: path.token.clone(),
            verifier: path.signature.as_ref().map(Verifier::new),
            expires_at: path.expires_at,
            port: self.port.clone(),
            counts: self.counts.clone(),
        }
    }

    pub fn has_expired(&self) -> bool {
        self.expires_at.is_some_and(|at| wall().0 / 1_000_000 >= at)
    }

    /// Delivers a request and returns its reply. The headers are checked before
    /// the body is read, and the signature before the body is inflated. `body` is taken once it is
    /// read to its end.
    pub async fn deliver(
        &self,
        mut head: Parts,
        peer: IpAddr,
        body: &mut Option<Incoming>,
        connection: &Connection,
        pending: &Pending,
    ) -> Result<Response, Rejection> {
        // Iggy's source neither inflates nor splits a body.
        let is_raw = self.plan.iggy_api;
        let user_headers = self.user_headers(&head.headers, peer);
        if is_raw {
            head.headers.remove(CONTENT_ENCODING);
        }
        let (plan, headers) = (&*self.plan, &head.headers);
        if head.method != Method::POST {
            return Err(Rejection::Method);
        }
        if let Some(token) = &self.token
            && !bearer_token(headers).is_some_and(|shown| token.matches(shown))
        {
            return Err(Rejection::Token);
        }
        let claim = self.verifier.as_ref().map(|it| it.claim(headers, wall())).transpose()?;
        let format = BodyFormat::of(headers, plan.max_body_bytes)?;
        let (is_lines, user_headers) = (!is_raw && is_ndjson(headers), user_headers?);
        let delivery_id = plan.id_header.as_ref().and_then(|name| headers.get(name));
        let delivery_id = delivery_id.filter(|id| !id.is_empty()).map(|id| id.as_bytes().to_vec());
        // The headers refer to hyper's read buffer, which hyper reuses once they are gone.
        drop(head);

        let mut exchange = Exchange::new(pending, &self.port, connection, plan.ack_timeout);
        let deadline = connection.enter(Phase::Body) + plan.body_timeout;
        let sent = match body {
            Some(body) => format.read(body, connection, deadline, &mut exchange).await?,
            None => Vec::new(),
        };
        *body = None;
        claim.map_or(Ok(()), |claim| claim.verify(&sent))?;
        let payload = format.decode(sent, &mut exchange).await?;
        if payload.is_empty() {
            return Err(Rejection::Empty);
        }
        // The source counts the length of the body, so no spare capacity may stay with it.
        let body = payload.into_boxed_slice().into();
        let submission = Submission { body, is_lines, headers: user_headers, delivery_id };
        let messages = exchange.submit(submission).await?;
        Ok(if is_raw { reply::queued() } else { reply::delivered(messages) })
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

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = str::from_utf8(headers.get(AUTHORIZATION)?.as_bytes()).ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim_start_matches(' '))
}

fn is_ndjson(headers: &HeaderMap) -> bool {
    let value = headers.get(CONTENT_TYPE).map(|value| value.as_bytes());
    let media_type = value.and_then(|value| value.split(|byte| *byte == b';').next());
    media_type.is_some_and(|it| it.trim_ascii().eq_ignore_ascii_case(b"application/x-ndjson"))
}
