//! Builds the HTTP replies to webhook requests. Each outcome has a status code, the headers that go
//! with it, and usually a JSON body.

use bytes::Bytes;
use http_body_util::Full;
use hyper::StatusCode;
use hyper::header::{
    ACCEPT_ENCODING, ALLOW, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};

pub(super) type Response = hyper::Response<Full<Bytes>>;

/// Why a request is not answered 200. The sender sees the text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("the body holds no message")]
    Empty,
    #[error("{0}")]
    Malformed(String),
    #[error("the token is missing or wrong; send Authorization: Bearer <token>")]
    Token,
    #[error("the token is missing or wrong; send it in the header {0}")]
    HeaderToken(HeaderName),
    #[error("the name or the password is missing or wrong; use Basic authentication")]
    Basic,
    #[error("{0}")]
    Signature(String),
    #[error("no source has this path")]
    Path,
    #[error("the method is not allowed; use POST")]
    Method,
    #[error("the body did not arrive within body_timeout")]
    SlowBody,
    #[error("{0}")]
    TooLarge(String),
    #[error("the encoding is not supported; send Content-Encoding: gzip, or none")]
    Encoding,
    /// Routing or admission refused a message.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Unavailable(String),
}

impl Rejection {
    pub fn unavailable(why: &str) -> Rejection {
        Rejection::Unavailable(why.to_owned())
    }

    pub fn into_response(self) -> Response {
        let (status, header) = self.status();
        let body = serde_json::json!({ "error": self.to_string() });
        let mut response = json(status, format!("{body}\n").into());
        let header = header.map(|(name, value)| (name, HeaderValue::from_static(value)));
        response.headers_mut().extend(header);
        response
    }

    /// The reason under which status counts it.
    pub fn reason(&self) -> &'static str {
        match self.status().0.as_u16() {
            401 => "http_401",
            405 => "http_405",
            408 => "http_408",
            413 => "http_413",
            415 => "http_415",
            422 => "http_422",
            503 => "http_503",
            _ => "http_400",
        }
    }

    fn status(&self) -> (StatusCode, Option<(HeaderName, &'static str)>) {
        let unauthorized = |scheme| (StatusCode::UNAUTHORIZED, Some((WWW_AUTHENTICATE, scheme)));
        match self {
            Rejection::Empty | Rejection::Malformed(_) => (StatusCode::BAD_REQUEST, None),
            Rejection::Token => unauthorized("Bearer"),
            Rejection::HeaderToken(_) => unauthorized("Token"),
            Rejection::Basic => unauthorized("Basic realm=\"tidegate\", charset=\"UTF-8\""),
            Rejection::Signature(_) => unauthorized("Signature"),
            Rejection::Path => (StatusCode::NOT_FOUND, None),
            Rejection::Method => (StatusCode::METHOD_NOT_ALLOWED, Some((ALLOW, "POST"))),
            Rejection::SlowBody => (StatusCode::REQUEST_TIMEOUT, None),
            Rejection::TooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, None),
            Rejection::Encoding => {
                (StatusCode::UNSUPPORTED_MEDIA_TYPE, Some((ACCEPT_ENCODING, "gzip")))
            }
            Rejection::Refused(_) => (StatusCode::UNPROCESSABLE_ENTITY, None),
            Rejection::Unavailable(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, Some((RETRY_AFTER, "1")))
            }
        }
    }
}

/// The reply after Iggy has acked every message of a request.
pub(super) fn delivered(messages: u32) -> Response {
    let body = match messages {
        1 => Bytes::from_static(b"{\"messages\":1}\n"),
        _ => format!("{{\"messages\":{messages}}}\n").into(),
    };
    json(StatusCode::OK, body)
}

/// [`delivered`] in the words of Iggy's `http` source.
pub(super) fn queued() -> Response {
    json(StatusCode::OK, Bytes::from_static(b"{\"status\":\"queued\"}"))
}

/// [`delivered`] for Slack, which would show a body to its user.
pub(super) fn empty() -> Response {
    Response::default()
}

/// The reply to Slack's test of a new URL, if `body` is that.
pub(super) fn slack_challenge(body: &[u8]) -> Option<Response> {
    #[derive(serde::Deserialize)]
    struct Event {
        r#type: String,
        challenge: String,
    }
    let event: Event = serde_json::from_slice(body).ok()?;
    let body = serde_json::json!({ "challenge": event.challenge });
    (event.r#type == "url_verification").then(|| json(StatusCode::OK, body.to_string().into()))
}

pub(super) fn healthy() -> Response {
    json(StatusCode::OK, Bytes::from_static(b"{\"status\":\"ok\"}"))
}

fn json(status: StatusCode, body: Bytes) -> Response {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let json = const { HeaderValue::from_static("application/json") };
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}
