//! Imports the state file of Iggy's `http` source connector. Unlike other state files it holds no
//! position, but lists the secret endpoints and whether each was revoked:
//!
//! ```text
//! [{id: [id, auth_type, secret, hmac_header, hmac_prefix, expires_at,
//!        "Static" | "Dynamic", "Active" | {"Revoked": [reason, seconds]}]}]
//! ```
//!
//! The ids and secrets are credentials, so an error identifies an endpoint only by its number in
//! the list.

use rmpv::Value;

use super::registry::{Registered, Registry};
use crate::config::http::endpoints::{Invalid, check_id};
use crate::ingest::import::decode;
use crate::statefile::routed::Checkpoint;

/// The checkpoint with the registered and the revoked endpoints. An active endpoint that came from
/// Iggy's configuration is left out: it exists for as long as the configuration lists it.
pub(crate) fn import(bytes: &[u8]) -> Result<Checkpoint, String> {
    encode(&read(bytes)?)
}

/// The checkpoint with the revoked endpoints alone, if there are any.
pub(crate) fn revocations(bytes: &[u8]) -> Result<Option<Checkpoint>, String> {
    let mut registry = if bytes.is_empty() { Registry::default() } else { read(bytes)? };
    registry.registered.clear();
    (!registry.is_empty()).then(|| encode(&registry)).transpose()
}

fn encode(registry: &Registry) -> Result<Checkpoint, String> {
    let count = registry.registered.len() + registry.revoked.len();
    registry.encode().ok_or_else(|| format!("its {count} endpoints take more than 1 MiB"))
}

fn read(bytes: &[u8]) -> Result<Registry, String> {
    let [endpoints] = decode(bytes)?.fields(["endpoints"])?;
    let entries = endpoints.value.as_map().ok_or_else(|| endpoints.unexpected("a map"))?;
    let mut registry = Registry::default();
    for (number, (id, entry)) in (1_u64..).zip(entries) {
        add(&mut registry, id, entry).map_err(|(field, expected)| {
            format!("endpoint {number} has an unusable {field}; expected {expected}")
        })?;
    }
    Ok(registry)
}

fn add(registry: &mut Registry, key: &Value, entry: &Value) -> Result<(), Invalid> {
    let Some([id, auth_type, secret, header, prefix, expires_at, origin, state]) =
        entry.as_array().map(Vec::as_slice)
    else {
        return Err(("layout", "an array of 8 fields"));
    };
    let text = |field, value: &Value| value.as_str().map(str::to_owned).ok_or((field, "a string"));
    let id = text("endpoint_id", id)?;
    check_id(&id)?;
    if key.as_str() != Some(id.as_str()) {
        return Err(("key", "the endpoint's id"));
    }
    let is_revoked = matches!(
        state.as_map().map(Vec::as_slice),
        Some([(name, _)]) if name.as_str() == Some("Revoked")
    );
    if is_revoked {
        registry.revoked.insert(id);
        return Ok(());
    }
    match (origin.as_str(), state.as_str()) {
        (Some("Static"), Some("Active")) => return Ok(()),
        (Some("Dynamic"), Some("Active")) => {}
        _ => return Err(("origin or state", "Static or Dynamic, and Active or Revoked")),
    }
    let endpoint = Registered {
        auth_type: text("auth_type", auth_type)?,
        auth_secret: if secret.is_nil() { String::new() } else { text("auth_secret", secret)? },
        hmac_header: text("hmac_header", header)?,
        hmac_prefix: text("hmac_prefix", prefix)?,
        expires_at: match expires_at {
            Value::Nil => None,
            time => Some(time.as_u64().ok_or(("expires_at", "Unix seconds"))?),
        },
    };
    endpoint.text(&id).plan()?;
    registry.registered.insert(id, endpoint);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::http::endpoints::EndpointEntries;

    const ID: &[u8] = b"00112233445566778899aabbccddeeff";

    /// A file with one endpoint; `rest` is its origin and its state.
    fn file(rest: &[u8]) -> Vec<u8> {
        let fields = b"\xa6bearer\xa7hunter2\xa1h\xa0\x07";
        [b"\x91\x81\xd9\x20", ID, b"\x98\xd9\x20", ID, fields, rest].concat()
    }

    #[test]
    fn the_checkpoint_keeps_its_layout() {
        let registered = [b"\x01\x20", ID, b"\x06bearer\x07hunter2\x01h\x00\x01\x07\x00"].concat();
        for (rest, version, frozen, served) in [
            (&b"\xa7Dynamic\xa6Active"[..], 2, registered, 1),
            (b"\xa6Static\x81\xa7Revoked\x92\xa1x\x01", 2, [b"\x00\x01\x20", ID].concat(), 0),
            (b"\xa6Static\xa6Active", 1, Vec::new(), 0),
        ] {
            let checkpoint = import(&file(rest)).unwrap();
            let mut registry = Registry::decode(Some(&checkpoint)).unwrap();
            assert_eq!(registry.merge(&EndpointEntries::default()).len(), served);
            let Checkpoint::Opaque(saved) = checkpoint else { panic!("a slot") };
            assert_eq!((saved.version, saved.bytes), (version, frozen));
        }
    }

    #[test]
    fn a_damaged_file_is_refused_without_showing_a_credential() {
        let good = file(b"\xa7Dynamic\xa6Active");
        assert!((0..good.len()).all(|length| import(&good[..length]).is_err()));
        assert!(import(&[&good[..], b"\0"].concat()).is_err());
        assert!(import(&file(b"\xa7Dynamic\xa6Paused")).unwrap_err().contains("endpoint 1"));
        assert!(import(&[0x91; 10_000]).is_err());
        let mut rng = fastrand::Rng::with_seed(19);
        for _ in 0..2000 {
            let mut bytes = good.clone();
            bytes[rng.usize(..good.len())] = rng.u8(..);
            let error = import(&bytes).err().unwrap_or_default();
            assert!(!error.contains("hunter") && !error.contains("8899"), "{error}");
        }
    }
}
