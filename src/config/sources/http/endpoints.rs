//! Reads the `endpoints` of a webhook source. An endpoint is an additional secret path, `/e/<id>`,
//! which has its own authentication.
//!
//! The id is itself a credential, so no error message quotes it.

use std::collections::BTreeSet;

use hyper::header::HeaderName;

use super::signature::{GITHUB_HEADER, GITHUB_PREFIX, Scheme, SignatureEncoding, SignaturePlan};
use crate::config::AdminToken;
use crate::config::reader::{Section, words};
use crate::config::sources::policy;
use crate::secret::{Secret, wiped};

const AUTH_TYPES: [&str; 4] = ["none", "bearer", "hmac-sha256", "hmac-sha1"];
const MAX_ENDPOINTS: usize = 4096;

/// The entries of `endpoints`.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndpointEntries {
    pub active: Vec<EndpointPlan>,
    /// The ids with `revoked = true`.
    pub revoked: Vec<Secret>,
}

/// The path `/e/<id>`.
#[derive(Clone, Debug)]
pub(crate) struct EndpointPlan {
    pub id: Secret,
    pub token: Option<AdminToken>,
    pub signature: Option<SignaturePlan>,
    /// From this time on, in Unix seconds, the path does not exist.
    pub expires_at: Option<u64>,
}

/// An endpoint as the configuration or a saved state spells it.
pub(crate) struct EndpointText<'a> {
    pub id: &'a str,
    pub auth_type: &'a str,
    /// Empty for none.
    pub auth_secret: &'a str,
    pub hmac_header: &'a str,
    pub hmac_prefix: &'a str,
    pub expires_at: Option<u64>,
}

/// The key whose value is wrong, and what it must be.
pub(crate) type Invalid = (&'static str, &'static str);

/// Refuses any text but 32 lower-case hexadecimal digits.
pub(crate) fn check_id(id: &str) -> Result<(), Invalid> {
    let is_id = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then_some(()).ok_or(("endpoint_id", "32 of 0-9 and a-f, as from `openssl rand -hex 16`"))
}

impl EndpointText<'_> {
    pub fn plan(&self) -> Result<EndpointPlan, Invalid> {
        check_id(self.id)?;
        let header = HeaderName::from_bytes(self.hmac_header.as_bytes())
            .map_err(|_| ("hmac_header", "the name of an HTTP header"));
        let prefix = self.hmac_prefix.to_owned();
        let signed = |scheme| Some(SignaturePlan { scheme, key: wiped(self.auth_secret.into()) });
        let (token, signature) = match self.auth_type {
            "none" => (None, None),
            "bearer" => (Some(AdminToken::new(self.auth_secret)), None),
            "hmac-sha256" => {
                let prefix = Some(prefix);
                let encoding = SignatureEncoding::Hex;
                (None, signed(Scheme::Body { header: header?, prefix, encoding }))
            }
            "hmac-sha1" => (None, signed(Scheme::BodySha1 { header: header?, prefix })),
            _ => return Err(("auth_type", "none, bearer, hmac-sha256 or hmac-sha1")),
        };
        if self.auth_type != "none" && self.auth_secret.is_empty() {
            return Err(("auth_secret", "a secret for every auth_type but none"));
        }
        Ok(EndpointPlan { id: self.id.into(), token, signature, expires_at: self.expires_at })
    }
}

pub(super) fn read(section: &Section<'_>) -> EndpointEntries {
    let example = "write [[sources.<name>.endpoints]] with endpoint_id";
    let tables = section.table_array("endpoints", example).unwrap_or_default();
    if tables.len() > MAX_ENDPOINTS {
        let seen = tables.len().to_string();
        let expected = format!("at most {MAX_ENDPOINTS}");
        section.fail("endpoints", words(seen, expected, "spread them over several sources"));
    }
    let mut endpoints = EndpointEntries::default();
    let mut ids = BTreeSet::new();
    for table in &tables {
        table.refuse_unknown("endpoint");
        let is_revoked = table.boolean_or("revoked", false);
        let Some(plan) = read_one(table) else { continue };
        if !ids.insert(plan.id.expose().to_owned()) {
            let said = words("an earlier entry has this id", "each id once", "remove one entry");
            table.fail("endpoint_id", said);
        }
        match is_revoked {
            true => endpoints.revoked.push(plan.id),
            false => endpoints.active.push(plan),
        }
    }
    endpoints
}

/// `None` also if the document was opened without credentials.
fn read_one(table: &Section<'_>) -> Option<EndpointPlan> {
    table.require("endpoint_id", "32 of 0-9 and a-f", "add the output of `openssl rand -hex 16`");
    let id = table.credential("endpoint_id");
    let secret = table.credential("auth_secret");
    let auth_type = policy(table, "auth_type", &AUTH_TYPES.map(|name| (name, name)));
    if auth_type == "none" && secret.is_some() {
        let seen = "auth_type is \"none\", so the secret is not checked";
        table.warn("auth_secret", words(seen, "an auth_type that uses it", "set auth_type"));
    }
    let text = |key, default: &str| {
        table.or(key, table.text(key).map(|text| text.value), default.to_owned())
    };
    let hmac_header = text("hmac_header", GITHUB_HEADER.as_str());
    let hmac_prefix = text("hmac_prefix", GITHUB_PREFIX);
    let expires_at = table.number("expires_at", 0..=u64::MAX);
    let id = id.filter(|_| table.credentials().is_some())?;
    let text = EndpointText {
        id: id.expose(),
        auth_type,
        auth_secret: secret.as_ref().map_or("", Secret::expose),
        hmac_header: &hmac_header,
        hmac_prefix: &hmac_prefix,
        expires_at,
    };
    let refuse = |(key, expected): Invalid| {
        let seen = "a missing or unusable value, which is not shown";
        table.fail(key, words(seen, expected, format!("correct {key}")));
    };
    text.plan().map_err(refuse).ok()
}
