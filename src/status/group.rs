//! The members of a coordinated group and what each owns, as one member sees them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::member_report::MemberReport;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupStatus {
    pub name: String,
    /// The name of the member that reports.
    pub member: String,
    /// Without a lease the member runs no shared source, and the lists may be out of date.
    pub has_lease: bool,
    /// What has last gone wrong with etcd, unless that works again.
    pub problem: Option<String>,
    pub members: Vec<MemberStatus>,
    /// The units of this member's sources that wait for an owner.
    pub unowned: Vec<Owned>,
    /// The sources that are paused or cut over.
    #[serde(skip)]
    pub paused: BTreeSet<String>,
    /// The latest reports of the other members, by their ids.
    #[serde(skip)]
    pub reports: BTreeMap<String, Arc<MemberReport>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberStatus {
    /// The member's lease in etcd.
    pub id: String,
    pub name: String,
    /// `<host>:<state_dir>`.
    pub home: String,
    /// The address of its admin interface.
    pub admin: Option<String>,
    pub version: String,
    pub is_self: bool,
    pub is_leaving: bool,
    /// The sources that it does not run, because an older member has another configuration.
    pub disagrees: Vec<String>,
    pub units: usize,
    pub owns: Vec<Owned>,
    #[serde(skip)]
    pub sends_reports: bool,
}

/// A routed source, or some partitions of a mirrored topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owned {
    pub source: String,
    /// The upstream topic.
    pub topic: Option<String>,
    pub partitions: Vec<u32>,
}

impl GroupStatus {
    /// The members that own a unit of the source.
    pub fn owners(&self, source: &str) -> impl Iterator<Item = &MemberStatus> + Clone {
        self.members.iter().filter(move |member| member.owns.iter().any(|it| it.source == source))
    }

    /// How many units of the source this member owns, and how many all members own.
    pub fn share(&self, source: &str) -> (usize, usize) {
        self.members.iter().fold((0, 0), |(own, all), member| {
            let units: usize =
                member.owns.iter().filter(|it| it.source == source).map(Owned::units).sum();
            (own + if member.is_self { units } else { 0 }, all + units)
        })
    }
}

impl MemberStatus {
    /// Identifies the member's units of a source. `None` if it has none.
    pub fn units_digest(&self, source: &str) -> Option<u64> {
        let owns: Vec<&Owned> = self.owns.iter().filter(|it| it.source == source).collect();
        let text = serde_json::to_vec(&owns).ok().filter(|_| !owns.is_empty())?;
        Some(twox_hash::XxHash3_64::oneshot(&text))
    }
}

impl Owned {
    pub fn units(&self) -> usize {
        self.partitions.len().max(1)
    }
}
