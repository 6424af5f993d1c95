//! Verifies the HMAC signature of a request, over the body as it was sent.
//!
//! | scheme | headers | signed text |
//! |---|---|---|
//! | GitHub | `X-Hub-Signature-256: sha256=HEX` | the body |
//! | Stripe | `Stripe-Signature: t=TIME,v1=HEX,v1=HEX` | `TIME.body` |
//! | Standard Webhooks | `webhook-id`, `webhook-timestamp`, `webhook-signature` | `ID.TIME.body` |
//! | Svix | the same, each with `svix-` | `ID.TIME.body` |
//! | Slack | `X-Slack-Request-Timestamp`, `X-Slack-Signature: v0=HEX` | `v0:TIME:body` |
//!
//! The headers are checked first, so that an unsigned or expired request buffers no body. The
//! scheme also tells where the sender puts the id that it repeats in a retry.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use hyper::HeaderMap;
use ring::hmac;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use subtle::{Choice, ConstantTimeEq};
use twox_hash::XxHash3_128;

use super::reply::Rejection;
use crate::config::http::signature::{GITHUB_PREFIX, Scheme, SignatureEncoding, SignaturePlan};
use crate::time::UnixMicros;

type Tag = Vec<u8>;

const STANDARD_HEADERS: [&str; 3] = ["webhook-id", "webhook-timestamp", "webhook-signature"];
const SVIX_HEADERS: [&str; 3] = ["svix-id", "svix-timestamp", "svix-signature"];
const GITHUB_DELIVERY: &str = "x-github-delivery";

/// A retry of a Stripe event can differ in other fields, such as `pending_webhooks`.
#[derive(Deserialize)]
struct StripeEvent {
    id: String,
}

#[derive(Deserialize)]
struct SlackEvent {
    event_id: String,
}

/// The scheme and the key of one source.
pub(super) struct SignatureVerifier {
    scheme: Scheme,
    key: hmac::Key,
}

/// The signatures that a request carries, and the HMAC of the text in front of its body.
pub(super) struct SignatureClaim {
    hmac: hmac::Context,
    /// Several while the sender rotates its secret. The header size bounds their number.
    tags: Vec<Tag>,
}

impl SignatureVerifier {
    pub fn new(plan: &SignaturePlan) -> SignatureVerifier {
        let algorithm = match plan.scheme {
            Scheme::BodySha1 { .. } => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            _ => hmac::HMAC_SHA256,
        };
        SignatureVerifier { scheme: plan.scheme.clone(), key: hmac::Key::new(algorithm, &plan.key) }
    }

    pub fn is_slack(&self) -> bool {
        matches!(self.scheme, Scheme::Slack { .. })
    }

    /// Parses the signature headers and checks their timestamp against `now`.
    pub fn claim(&self, headers: &HeaderMap, now: UnixMicros) -> Result<SignatureClaim, Rejection> {
        let mut hmac = hmac::Context::with_key(&self.key);
        let mut sign = |parts: &[&str]| parts.iter().for_each(|part| hmac.update(part.as_bytes()));
        let (name, mut tags): (&str, Vec<Tag>) = match &self.scheme {
            Scheme::Body { header, prefix, encoding } => {
                let value = text(headers, header.as_str())?;
                let value = match prefix {
                    Some(prefix) => value.strip_prefix(prefix.as_str()),
                    None => value.strip_prefix(GITHUB_PREFIX).or(Some(value)),
                };
                (
                    header.as_str(),
                    value.and_then(|tag| decode(tag, *encoding)).into_iter().collect(),
                )
            }
            Scheme::BodySha1 { header, prefix } => {
                let value = text(headers, header.as_str())?.strip_prefix(prefix.as_str());
                (
                    header.as_str(),
                    Vec::from_iter(value.and_then(|tag| decode(tag, SignatureEncoding::Hex))),
                )
            }
            Scheme::Stripe { replay_window } => {
                let name = "stripe-signature";
                let items = text(headers, name)?.split(',').map(str::trim);
                let time = items.clone().find_map(|item| item.strip_prefix("t="));
                let time = time.unwrap_or_default();
                check_timestamp(time, *replay_window, now)?;
                sign(&[time, "."]);
                let tags = items
                    .filter_map(|tag| decode(tag.strip_prefix("v1=")?, SignatureEncoding::Hex));
                (name, tags.collect())
            }
            Scheme::StandardWebhooks { replay_window } => {
                let [id, time, name] = standard_header_names(headers);
                let id = text(headers, id)?;
                let time = text(headers, time)?;
                check_timestamp(time, *replay_window, now)?;
                sign(&[id, ".", time, "."]);
                let tags = text(headers, name)?.split(' ');
                let tags = tags
                    .filter_map(|tag| decode(tag.strip_prefix("v1,")?, SignatureEncoding::Base64));
                (name, tags.collect())
            }
            Scheme::Slack { replay_window } => {
                let name = "x-slack-signature";
                let time = text(headers, "x-slack-request-timestamp")?;
                check_timestamp(time, *replay_window, now)?;
                sign(&["v0:", time, ":"]);
                let tag = text(headers, name)?.strip_prefix("v0=");
                (name, Vec::from_iter(tag.and_then(|tag| decode(tag, SignatureEncoding::Hex))))
            }
        };
        tags.retain(|tag| tag.len() == self.key.algorithm().digest_algorithm().output_len());
        if tags.is_empty() {
            return Err(Rejection::Signature(format!("the header {name} holds no signature")));
        }
        Ok(SignatureClaim { hmac, tags })
    }

    /// The sender's id for a verified request, which stays the same in a retry. `payload` is the
    /// decompressed body. A request without an id gets `None`, and is not identified by its body,
    /// because two different events can have the same body.
    pub fn delivery_id(&self, headers: &HeaderMap, payload: &[u8]) -> Option<Vec<u8>> {
        let header = |name: &str| {
            let value = headers.get(name).filter(|value| !value.is_empty());
            value.map(|value| value.as_bytes().to_vec())
        };
        let id = match self.scheme {
            // The signature does not cover GitHub's header. The payload is therefore part of the
            // id, so that a wrong header cannot give one event the id of another.
            Scheme::Body { .. } | Scheme::BodySha1 { .. } => {
                let mut id = header(GITHUB_DELIVERY)?;
                id.extend(XxHash3_128::oneshot(payload).to_le_bytes());
                id
            }
            Scheme::StandardWebhooks { .. } => {
                let [id, _, _] = standard_header_names(headers);
                header(id)?
            }
            Scheme::Stripe { .. } => json_object::<StripeEvent>(payload)?.id.into_bytes(),
            Scheme::Slack { .. } => json_object::<SlackEvent>(payload)?.event_id.into_bytes(),
        };
        (!id.is_empty()).then_some(id)
    }
}

impl SignatureClaim {
    /// Compares every signature with the right one, in constant time.
    pub fn verify(mut self, body: &[u8]) -> Result<(), Rejection> {
        self.hmac.update(body);
        let right = self.hmac.sign();
        let matches = self.tags.iter().map(|tag| right.as_ref().ct_eq(tag.as_slice()));
        if matches.fold(Choice::from(0), |any, is_equal| any | is_equal).into() {
            return Ok(());
        }
        Err(Rejection::Signature("the signature does not match the body".to_owned()))
    }
}

/// The names under which a request of Standard Webhooks has its id, its time and its signature.
fn standard_header_names(headers: &HeaderMap) -> [&'static str; 3] {
    let is_svix =
        !headers.contains_key(STANDARD_HEADERS[2]) && headers.contains_key(SVIX_HEADERS[2]);
    if is_svix { SVIX_HEADERS } else { STANDARD_HEADERS }
}

/// Parses a payload that is one JSON object. Serde alone would also fill the fields from an array.
fn json_object<T: DeserializeOwned>(payload: &[u8]) -> Option<T> {
    if !payload.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    serde_json::from_slice(payload).ok()
}

fn text<'h>(headers: &'h HeaderMap, name: &str) -> Result<&'h str, Rejection> {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.ok_or_else(|| Rejection::Signature(format!("the header {name} is missing or not ASCII")))
}

/// Refuses a time in Unix seconds that is more than `window` before or after `now`.
fn check_timestamp(time: &str, window: Duration, now: UnixMicros) -> Result<(), Rejection> {
    let why = match time.parse::<u64>().map(|time| time.abs_diff(now.0 / 1_000_000)) {
        Ok(distance) if Duration::from_secs(distance) <= window => return Ok(()),
        Ok(distance) => format!(
            "the timestamp is {distance} s from the server's clock, outside the replay window of \
             {} s",
            window.as_secs()
        ),
        Err(_) => "the signature has no timestamp in Unix seconds".to_owned(),
    };
    Err(Rejection::Signature(why))
}

fn decode(text: &str, encoding: SignatureEncoding) -> Option<Tag> {
    match encoding {
        SignatureEncoding::Base64 => STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok(),
        SignatureEncoding::Hex => {
            let digit = |byte: &u8| char::from(*byte).to_digit(16);
            let byte =
                |pair: &[u8]| u8::try_from(digit(&pair[0])? << 4 | digit(pair.get(1)?)?).ok();
            text.as_bytes().chunks(2).map(byte).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderName;

    use super::*;

    const WINDOW: Duration = Duration::from_secs(300);
    /// The example in GitHub's guide to validating deliveries.
    const GITHUB: &str = "757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
    /// The example in the tests of the Standard Webhooks libraries.
    const STANDARD: &str = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
    const STANDARD_TIME: u64 = 1_614_265_330;
    /// `printf '1700000000.{"id":"evt_1"}' | openssl dgst -sha256 -hmac whsec_test`
    const STRIPE: &str = "c89214b5b5da833daed6f0b8c5bb6bd58cea9022bd80ccc78230f3942d632925";

    fn accepts(
        plan: &SignaturePlan,
        headers: &[(&'static str, &str)],
        body: &str,
        at: u64,
    ) -> bool {
        let header = |&(name, value): &(_, &str)| {
            (HeaderName::from_static(name), value.parse().expect("a header value"))
        };
        let headers = headers.iter().map(header).collect();
        let claim = SignatureVerifier::new(plan).claim(&headers, UnixMicros(at * 1_000_000));
        claim.and_then(|claim| claim.verify(body.as_bytes())).is_ok()
    }

    fn body_accepts(
        prefix: Option<&str>,
        encoding: SignatureEncoding,
        value: &str,
        body: &str,
    ) -> bool {
        let header = HeaderName::from_static("x-s");
        let prefix = prefix.map(str::to_owned);
        let scheme = Scheme::Body { header, prefix, encoding };
        let plan = SignaturePlan { scheme, key: "It's a Secret to Everybody".into() };
        accepts(&plan, &[("x-s", value)], body, 0)
    }

    fn stripe_accepts(value: &str, at: u64) -> bool {
        let scheme = Scheme::Stripe { replay_window: WINDOW };
        let plan = SignaturePlan { scheme, key: "whsec_test".into() };
        accepts(&plan, &[("stripe-signature", value)], r#"{"id":"evt_1"}"#, at)
    }

    fn standard_accepts(id: &str, value: &str, at: u64) -> bool {
        let key = STANDARD_NO_PAD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap().into();
        let plan =
            SignaturePlan { scheme: Scheme::StandardWebhooks { replay_window: WINDOW }, key };
        let time = STANDARD_TIME.to_string();
        let [standard, svix] = [STANDARD_HEADERS, SVIX_HEADERS].map(|[one, two, three]| {
            let headers = [(one, id), (two, time.as_str()), (three, value)];
            accepts(&plan, &headers, r#"{"test": 2432232314}"#, at)
        });
        assert_eq!(standard, svix);
        standard
    }

    #[test]
    fn a_signature_of_the_body_needs_its_prefix_and_encoding() {
        let prefixed = format!("sha256={GITHUB}");
        let body = "Hello, World!";
        let github =
            |value: &str, body| body_accepts(Some("sha256="), SignatureEncoding::Hex, value, body);
        assert!(github(&prefixed, body));
        assert!(github(&format!("sha256={}", GITHUB.to_uppercase()), body));
        assert!(!github(&prefixed, "Hello, World!\n"));
        for wrong in
            [GITHUB, "sha256=", &prefixed[..69], &prefixed[..70], &(prefixed.clone() + "0")]
        {
            assert!(!github(wrong, body), "{wrong}");
        }
        assert!(body_accepts(None, SignatureEncoding::Hex, GITHUB, body));
        assert!(body_accepts(None, SignatureEncoding::Hex, &prefixed, body));
        let base64 = "dXEH6g6yUJ/CESIczphLijdXC211hsIsRvQ3nIsEPhc=";
        assert!(body_accepts(Some(""), SignatureEncoding::Base64, base64, body));
        assert!(!body_accepts(Some(""), SignatureEncoding::Hex, base64, body));
    }

    #[test]
    fn stripe_needs_one_matching_v1_within_the_window() {
        let time = 1_700_000_000;
        let signed = format!("t=1700000000,v1={STRIPE}");
        for (at, is_accepted) in [(-301, false), (-300, true), (300, true), (301, false)] {
            assert_eq!(stripe_accepts(&signed, u64::strict_add_signed(time, at)), is_accepted);
        }
        assert!(stripe_accepts(&format!("t={time},v1={GITHUB},v1={STRIPE},v0=x"), time));
        assert!(!stripe_accepts(&format!("t={time},v1={GITHUB},v0={STRIPE}"), time));
        assert!(!stripe_accepts(&format!("v1={STRIPE}"), time));
        // A fresh timestamp does not renew an old signature, wherever it stands.
        let later = time + 1000;
        assert!(!stripe_accepts(&format!("t={later},{signed}"), later));
        assert!(!stripe_accepts(&format!("{signed},t={later}"), later));
        assert!(!stripe_accepts(&format!("t={},v1={STRIPE}", u64::MAX), time));
    }

    #[test]
    fn standard_webhooks_signs_the_id_the_time_and_the_body() {
        let id = "msg_p5jXN8AQM9LWM0D4loKWxJek";
        let time = STANDARD_TIME;
        assert!(standard_accepts(id, STANDARD, time));
        assert!(standard_accepts(id, &format!("v1a,AAAA v1,{} {STANDARD}", "A".repeat(43)), time));
        assert!(!standard_accepts(id, &STANDARD.replace("v1,", "v2,"), time));
        assert!(!standard_accepts("msg_other", STANDARD, time));
        assert!(!standard_accepts(id, STANDARD, time + 301));
        assert!(!standard_accepts(id, STANDARD, time - 301));
    }

    #[test]
    fn slack_signs_the_time_and_the_body() {
        let plan =
            SignaturePlan { scheme: Scheme::Slack { replay_window: WINDOW }, key: "s".into() };
        // `printf 'v0:1700000000:a=1' | openssl dgst -sha256 -hmac s`
        let tag = "v0=baa562611546f511413b6ba5910bcd4c0837741923e0fbfac6ab03202b8871c3";
        let slack = |time, tag, body, at: u64| {
            let headers = [("x-slack-request-timestamp", time), ("x-slack-signature", tag)];
            accepts(&plan, &headers, body, 1_700_000_000 + at)
        };
        assert!(slack("1700000000", tag, "a=1", 300));
        assert!(!slack("1700000000", tag, "a=1", 301));
        assert!(!slack("1700000001", tag, "a=1", 0));
        assert!(!slack("1700000000", tag, "a=2", 0));
        assert!(!slack("1700000000", &tag[3..], "a=1", 0));
    }

    fn id_of(scheme: &Scheme, headers: &[(&'static str, &str)], body: &str) -> Option<Vec<u8>> {
        let mut map = HeaderMap::new();
        for &(name, value) in headers {
            map.insert(name, value.parse().expect("a header value"));
        }
        let plan = SignaturePlan { scheme: scheme.clone(), key: "s".into() };
        SignatureVerifier::new(&plan).delivery_id(&map, body.as_bytes())
    }

    #[test]
    fn a_github_delivery_is_identified_by_its_header_and_its_body() {
        let header = HeaderName::from_static("x-hub-signature-256");
        let scheme = Scheme::Body { header, prefix: None, encoding: SignatureEncoding::Hex };
        let id = |delivery: &str, body: &str| id_of(&scheme, &[(GITHUB_DELIVERY, delivery)], body);
        assert_eq!(id("1", "a").unwrap(), id("1", "a").unwrap());
        assert_ne!(id("1", "a"), id("2", "a"));
        assert_ne!(id("1", "a"), id("1", "b"));
        assert_eq!((id("", "a"), id_of(&scheme, &[], "a")), (None, None));
    }

    #[test]
    fn a_standard_webhook_is_identified_by_the_id_that_is_signed() {
        let scheme = Scheme::StandardWebhooks { replay_window: WINDOW };
        let id = |signature: &'static str| {
            id_of(&scheme, &[("webhook-id", "w"), ("svix-id", "s"), (signature, "v1,")], "a")
        };
        assert_eq!(id("webhook-signature").unwrap(), b"w");
        assert_eq!(id("svix-signature").unwrap(), b"s");
        assert_eq!(id_of(&scheme, &[("webhook-id", "")], "a"), None);
    }

    #[test]
    fn stripe_and_slack_events_are_identified_only_by_their_own_id() {
        let stripe = Scheme::Stripe { replay_window: WINDOW };
        let slack = Scheme::Slack { replay_window: WINDOW };
        for (scheme, field) in [(stripe, "id"), (slack, "event_id")] {
            let id = |body: &str| id_of(&scheme, &[], &body.replace("KEY", field));
            assert_eq!(id(r#" {"data":{"KEY":"inner"},"KEY":"e1"}"#).unwrap(), b"e1");
            for body in [
                r#"{"data":{"KEY":"inner"}}"#,
                r#"{"KEY":""}"#,
                r#"{"KEY":null}"#,
                r#"["e1"]"#,
                "{\"KEY\":\"e1\"}\n{\"KEY\":\"e2\"}",
                "KEY=e1",
            ] {
                assert_eq!(id(body), None, "{body}");
            }
        }
    }

    #[test]
    fn a_header_with_a_changed_byte_is_refused() {
        let mut random = fastrand::Rng::with_seed(15);
        let signed = format!("t=1700000000,v1={STRIPE}");
        for _ in 0..5_000 {
            let mut bytes = signed.clone().into_bytes();
            bytes[random.usize(..signed.len())] = random.u8(b' '..=b'~');
            let changed = String::from_utf8(bytes).unwrap();
            let is_same =
                changed[16..].eq_ignore_ascii_case(STRIPE) && changed[..16] == signed[..16];
            assert_eq!(stripe_accepts(&changed, 1_700_000_000), is_same, "{changed}");
        }
    }
}
