//! The fuzz target for the checks of a webhook's credentials and signature, and for the parsing of
//! the challenge with which Slack verifies a URL.

use std::time::Duration;

use hyper::HeaderMap;
use hyper::body::Body as _;
use hyper::header::{HeaderName, HeaderValue};

use super::credentials::RequiredCredentials;
use super::reply::slack_challenge;
use super::signature::SignatureVerifier;
use crate::config::AdminToken;
use crate::config::http::signature::{Scheme, SignatureEncoding, SignaturePlan};
use crate::time::UnixMicros;

const NOW: UnixMicros = UnixMicros(1_700_000_000_000_000);
const PROOFS: [&str; 5] =
    ["authorization", "x-signature", "stripe-signature", "svix-signature", "x-slack-signature"];
const TIMES: [&str; 2] = ["svix-timestamp", "x-slack-request-timestamp"];

/// `data` has a line with a credential or a signature, a line with a time, and then the body. Only
/// what the seeds prove may be accepted: one token, one password, and one signed body.
pub(crate) fn request(data: &[u8]) -> bool {
    let mut lines = data.splitn(3, |byte| *byte == b'\n');
    let proof = lines.next().unwrap_or_default();
    let time = lines.next().unwrap_or_default();
    let body = lines.next().unwrap_or_default();
    let mut headers = HeaderMap::new();
    headers.insert("svix-id", HeaderValue::from_static("id"));
    for (names, value) in [(&PROOFS[..], proof), (&TIMES[..], time)] {
        let Ok(value) = HeaderValue::from_bytes(value) else { continue };
        for &name in names {
            headers.insert(name, value.clone());
        }
    }
    let mut is_accepted = false;
    let basic = RequiredCredentials {
        basic: Some(AdminToken::new("u:p")),
        ..RequiredCredentials::default()
    };
    let bearer = RequiredCredentials {
        token: Some(AdminToken::new("secret")),
        ..RequiredCredentials::default()
    };
    for (credentials, end) in [(basic, " dTpw"), (bearer, " secret")] {
        if credentials.check(&headers).is_ok() {
            assert!(String::from_utf8_lossy(proof).trim_end_matches('=').ends_with(end));
            is_accepted = true;
        }
    }
    let header = HeaderName::from_static(PROOFS[1]);
    let replay_window = Duration::from_secs(300);
    // With one key, what one scheme signs would be a valid body in another.
    for (key, scheme) in [
        ("0", Scheme::Body { header, prefix: None, encoding: SignatureEncoding::Hex }),
        ("1", Scheme::Stripe { replay_window }),
        ("2", Scheme::StandardWebhooks { replay_window }),
        ("3", Scheme::Slack { replay_window }),
    ] {
        let verifier = SignatureVerifier::new(&SignaturePlan { scheme, key: key.into() });
        if verifier.claim(&headers, NOW).and_then(|claim| claim.verify(body)).is_ok() {
            assert_eq!(body, b"a=1");
            is_accepted = true;
        }
    }
    let Some(reply) = slack_challenge(body) else { return is_accepted };
    assert!(reply.body().size_hint().lower() <= body.len() as u64);
    true
}
