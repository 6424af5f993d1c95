//! Values that stand in for the references that `check --file-only` cannot resolve.
//!
//! Only the keys that say where and as whom to connect have one. Any other value can change the
//! result of the check, so it is not made up.

use super::error::FindingText;
use super::secret::{SecretError, Secrets, expand};

/// Resolves every reference, so that only a malformed one fails.
struct EmptySecrets;

impl Secrets for EmptySecrets {
    fn env(&self, _: &str) -> Result<String, SecretError> {
        Ok(String::new())
    }

    fn file(&self, _: &str) -> Result<String, SecretError> {
        Ok(String::new())
    }
}

/// Fails if a reference in `written` is malformed.
pub(super) fn check_references(written: &str) -> Result<(), FindingText> {
    expand(written, &EmptySecrets).map(drop)
}

/// A valid value of `key`. Equal texts get equal hosts, so that conflicts are still found.
pub(super) fn value_of(key: &str, written: &str) -> Option<String> {
    check_references(written).ok()?;
    let host = format!("host-{:x}.invalid", twox_hash::XxHash3_64::oneshot(written.as_bytes()));
    match key {
        "address" | "addresses" | "gateway" => Some(format!("{host}:8090")),
        "broker_url" => Some(format!("mqtts://{host}")),
        "connection" => Some(format!("postgresql://unknown@{host}/unknown")),
        "url" | "mapping_url" => Some(format!("https://{host}")),
        "username" => Some("unknown".to_owned()),
        _ => None,
    }
}
