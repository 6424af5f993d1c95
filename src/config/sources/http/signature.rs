//! Reads the `signature` table of a webhook source, which gives the scheme with which the sender
//! signs its requests, such as GitHub's or Stripe's, and the shared secret.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use hyper::header::HeaderName;

use super::header_name;
use crate::config::reader::{Section, list, words};
use crate::config::sources::policy;
use crate::secret::wiped;

pub(super) const GITHUB_HEADER: HeaderName = HeaderName::from_static("x-hub-signature-256");
pub(crate) const GITHUB_PREFIX: &str = "sha256=";

/// How the sender signs a request. Every scheme but one uses HMAC-SHA256.
#[derive(Clone)]
pub(crate) struct SignaturePlan {
    pub scheme: Scheme,
    /// The HMAC key, wiped when its last owner drops it.
    pub key: Bytes,
}

/// What is signed, and where the signature stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Scheme {
    /// "github" and "hmac-sha256" sign the body alone. Without a `prefix`, GitHub's is optional.
    Body {
        header: HeaderName,
        prefix: Option<String>,
        encoding: SignatureEncoding,
    },
    /// The "hmac-sha1" of an endpoint: the body alone, in hexadecimal.
    BodySha1 {
        header: HeaderName,
        prefix: String,
    },
    Stripe {
        replay_window: Duration,
    },
    /// Also under the header names of Svix.
    StandardWebhooks {
        replay_window: Duration,
    },
    Slack {
        replay_window: Duration,
    },
}

/// How a signature is written in its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignatureEncoding {
    Hex,
    Base64,
}

impl fmt::Debug for SignaturePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} with a secret (hidden)", self.scheme)
    }
}

/// Reads the keys of one scheme.
type ReadScheme = fn(&Section<'_>) -> Scheme;

/// Each scheme with its table in `keys.toml` and its reader.
const SCHEMES: [(&str, (&str, ReadScheme)); 5] = [
    ("github", ("github_signature", github)),
    ("stripe", ("timed_signature", |table| Scheme::Stripe { replay_window: replay_window(table) })),
    ("standard-webhooks", ("timed_signature", standard_webhooks)),
    ("slack", ("timed_signature", |table| Scheme::Slack { replay_window: replay_window(table) })),
    ("hmac-sha256", ("hmac_signature", hmac_sha256)),
];

pub(super) fn read(table: &Section<'_>) -> Option<SignaturePlan> {
    let expected = format!("one of {}", list(&SCHEMES.map(|(name, _)| name)));
    table.require("scheme", &expected, "name the scheme of the sender");
    table.require("secret", "the secret that the sender signs with", "add secret");
    let secret = table.credential("secret");
    let (described, read_scheme) = table.choice("scheme", &SCHEMES)?;
    table.refuse_unknown(described);
    let scheme = read_scheme(table);
    let secret = secret?;
    // A document that was opened without credentials has a placeholder for the secret.
    if !matches!(scheme, Scheme::StandardWebhooks { .. }) || table.credentials().is_none() {
        return Some(SignaturePlan { scheme, key: wiped(secret.expose().into()) });
    }
    let Some(key) = decode_secret(secret.expose()) else {
        let advice = "copy the whole secret from the sender; it is not shown here";
        let expected = "whsec_ followed by a key in base64";
        table.fail("secret", words("a value without a key in base64", expected, advice));
        return None;
    };
    Some(SignaturePlan { scheme, key })
}

/// The key in a secret of Standard Webhooks, whose libraries also accept it without the prefix.
fn decode_secret(secret: &str) -> Option<Bytes> {
    let encoded = secret.strip_prefix("whsec_").unwrap_or(secret).trim_end_matches('=');
    let mut key = Vec::with_capacity(encoded.len() + 3);
    let is_decoded = STANDARD_NO_PAD.decode_vec(encoded, &mut key).is_ok();
    Some(wiped(key)).filter(|key| is_decoded && !key.is_empty())
}

fn github(_: &Section<'_>) -> Scheme {
    let prefix = Some(GITHUB_PREFIX.to_owned());
    Scheme::Body { header: GITHUB_HEADER, prefix, encoding: SignatureEncoding::Hex }
}

fn standard_webhooks(table: &Section<'_>) -> Scheme {
    Scheme::StandardWebhooks { replay_window: replay_window(table) }
}

fn hmac_sha256(table: &Section<'_>) -> Scheme {
    let header = table.text("header").and_then(|name| header_name(table, "header", &name));
    table.record_default("header", GITHUB_HEADER.to_string());
    let encodings = [("hex", SignatureEncoding::Hex), ("base64", SignatureEncoding::Base64)];
    Scheme::Body {
        header: header.unwrap_or(GITHUB_HEADER),
        prefix: table.text("prefix").map(|prefix| prefix.value),
        encoding: policy(table, "encoding", &encodings),
    }
}

fn replay_window(table: &Section<'_>) -> Duration {
    table.interval_or("replay_window", Duration::from_secs(300))
}
