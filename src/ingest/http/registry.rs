//! The secret endpoints that a webhook source keeps in its checkpoint: those that were imported
//! from Iggy's connectors runtime, and the ids of revoked ones.
//!
//! If the configuration defines an endpoint with the same id as an imported one, the configuration
//! is used. A revocation overrides both, and is permanent.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::NO_POSITION;
use crate::config::http::endpoints::{EndpointEntries, EndpointPlan, EndpointText};
use crate::ingest::source::{CheckpointError, CheckpointFormat};
use crate::statefile::routed::Checkpoint;

/// The format of a source without saved endpoints.
const EMPTY: CheckpointFormat = CheckpointFormat { kind: "http", version: 1 };
const FORMAT: CheckpointFormat = CheckpointFormat { kind: "http", version: 2 };
/// The largest checkpoint that a state file holds.
const MAX_BYTES: usize = 1 << 20;

/// By endpoint id. It has no `Debug`, because ids and secrets are credentials.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Registry {
    pub registered: BTreeMap<String, Registered>,
    pub revoked: BTreeSet<String>,
}

/// The fields of [`EndpointText`].
#[derive(Serialize, Deserialize)]
pub(super) struct Registered {
    pub auth_type: String,
    pub auth_secret: String,
    pub hmac_header: String,
    pub hmac_prefix: String,
    pub expires_at: Option<u64>,
}

impl Registered {
    pub fn text<'a>(&'a self, id: &'a str) -> EndpointText<'a> {
        let Registered { auth_type, auth_secret, hmac_header, hmac_prefix, expires_at } = self;
        let expires_at = *expires_at;
        EndpointText { id, auth_type, auth_secret, hmac_header, hmac_prefix, expires_at }
    }
}

impl Registry {
    pub fn decode(saved: Option<&Checkpoint>) -> Result<Registry, CheckpointError> {
        match saved {
            Some(saved) if EMPTY.decode::<()>(saved).is_err() => FORMAT.decode(saved),
            _ => Ok(Registry::default()),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.registered.is_empty() && self.revoked.is_empty()
    }

    /// `None` if a state file cannot hold it.
    pub fn encode(&self) -> Option<Checkpoint> {
        if self.is_empty() {
            return Some(empty_checkpoint());
        }
        let registered = self.registered.len();
        let revoked = self.revoked.len();
        let display = format!("{registered} imported and {revoked} revoked endpoints");
        Some(FORMAT.encode(self, display))
            .filter(|it| matches!(it, Checkpoint::Opaque(it) if it.bytes.len() <= MAX_BYTES))
    }

    /// Records the revocations in `configured`, and returns the endpoints to serve.
    pub fn merge(&mut self, configured: &EndpointEntries) -> Vec<EndpointPlan> {
        for id in &configured.revoked {
            self.registered.remove(id.expose());
            self.revoked.insert(id.expose().to_owned());
        }
        // The import has checked every entry.
        let registered = self.registered.iter().filter_map(|(id, it)| it.text(id).plan().ok());
        let all = registered.chain(configured.active.iter().cloned());
        let by_id: BTreeMap<_, _> = all.map(|it| (it.id.expose().to_owned(), it)).collect();
        by_id.into_values().filter(|it| !self.revoked.contains(it.id.expose())).collect()
    }
}

pub(super) fn empty_checkpoint() -> Checkpoint {
    EMPTY.encode(&(), NO_POSITION.into())
}
