//! The JSON values of members and sources. Unknown fields are ignored, so releases can be mixed.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Eligibility;
use super::store::Revision;
use crate::batch::{Direction, SourceKey};
use crate::statefile::held_topics::HeldTopics;
use crate::status::losses::LossLedger;

/// What a daemon says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Profile {
    /// For people. It need not be unique.
    pub name: String,
    /// `<host>:<state_dir>`, which stays the same across restarts.
    pub home: String,
    /// The address of the admin interface.
    pub admin: Option<String>,
    pub version: String,
    /// It writes [`super::Key::Report`], which older releases do not.
    pub sends_reports: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberInfo {
    pub profile: Profile,
    /// The daemon is stopping and takes no unit.
    pub is_leaving: bool,
    pub sources: BTreeMap<SourceKey, OfferInfo>,
}

/// A source that a member is able to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OfferInfo {
    /// The digest of the source's configuration.
    pub digest: String,
    /// The revision at which the daemon first offered it. The oldest offer's digest applies.
    pub since: Revision,
    /// The source has run in this member's `state_dir`, so it must not start as a new one.
    pub has_state: bool,
    /// The member may own units. It sets this before it looks for another configuration that has
    /// it set, so at most one of the two claims.
    pub is_running: bool,
    #[serde(rename = "fitness")]
    pub eligibility: Eligibility,
}

/// A source runs only while it has a header, which shows that its state is in etcd.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Header {
    /// The [`Profile::home`] from or to which the state is being moved. It is incomplete in etcd.
    pub moving: Option<String>,
    /// Grows when a command takes the source's lock. Members then read the state again.
    pub edits: u64,
    /// It changes only under the source's lock.
    #[serde(skip_serializing_if = "HeldTopics::is_empty")]
    pub topics: HeldTopics,
    pub hold: Hold,
    /// The direction that a failback has given a mirror.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direction: Option<Direction>,
    /// The direction that a failback will give it, as of the last cutover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failback: Option<Direction>,
    /// Any member may change it at any time.
    #[serde(skip_serializing_if = "LossLedger::is_unused")]
    pub losses: LossLedger,
}

/// What an operator has ordered for a source on all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Hold {
    #[default]
    None,
    Paused,
    /// With the [`Profile::home`] that has the marker.
    CutOver(String),
}

impl Header {
    pub fn encode(&self) -> Bytes {
        json(self)
    }
}

impl MemberInfo {
    pub fn encode(&self) -> Bytes {
        json(self)
    }
}

fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("the keys of every map are strings").into()
}
