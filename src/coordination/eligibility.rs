//! Decides whether this member is able to run a source, and when it hands failing units to other
//! members.
//!
//! The evidence is a probe, which logs in to the source's servers, and the state of the member's
//! own units. Each member announces its [`Eligibility`], and only the best take units. A member
//! gives up a failing unit once another member has been more eligible for the grace time. A fault
//! that all members share therefore moves no unit if the probe shows it, and otherwise moves a unit
//! at most once to each member.
//!
//! The probe does not cover Elasticsearch, InfluxDB, MQTT or plug-ins. A member gives up units only
//! for failures of connections, TLS, permissions, spill files and plug-ins. A partition with an
//! `Error` stays with its owner.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Unit;
use crate::time::Millis;

/// A member whose probe cannot explain a failure takes no unit for this many times the grace. The
/// time doubles at each repetition, up to [`MAX_DOUBLINGS`] times.
const FIRST_PENALTY: u32 = 6;
const MAX_DOUBLINGS: u32 = 6;

/// The best comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Eligibility {
    /// Also a member of a release that does not probe.
    #[default]
    Able,
    /// The probe succeeds, but units fail or have lately been given up.
    Impaired,
    /// The first probe has not ended.
    Untested,
    /// The probe fails.
    #[serde(other)]
    Unable,
}

/// What the host has seen of one source.
#[derive(Clone, Debug, Default)]
pub(crate) struct EligibilityEvidence {
    /// Whether the latest probe has succeeded. `None` until the first one ends.
    pub can_log_in: Option<bool>,
    /// A server refuses a request that the source needs, whether or not it has units here.
    pub is_denied: bool,
    /// The units that fail for a cause which may lie with this member.
    pub failing: Vec<Unit>,
    /// The units that are starting, which neither begins nor ends a failure.
    pub starting: Vec<Unit>,
}

#[derive(Debug, Default)]
pub(super) struct EligibilityTracker {
    pub eligibility: Eligibility,
    /// Since when each unit fails.
    failing: BTreeMap<Unit, Millis>,
    /// Since when another member is fitter.
    outranked_since: Option<Millis>,
    penalty_until: Millis,
    penalties: u32,
}

impl EligibilityTracker {
    /// `best_other` is the best eligibility of any other member. Returns the units to give up.
    pub fn update(
        &mut self,
        (now, grace): (Millis, Duration),
        evidence: EligibilityEvidence,
        best_other: Option<Eligibility>,
    ) -> Vec<Unit> {
        let EligibilityEvidence { can_log_in, is_denied, failing, starting } = evidence;
        let mut old = std::mem::take(&mut self.failing);
        // The units need time to recover from what the probe has shown.
        if self.eligibility == Eligibility::Unable && can_log_in == Some(true) {
            old.clear();
        }
        self.failing.extend(starting.iter().filter_map(|unit| old.remove_entry(unit)));
        for unit in failing {
            let since = old.remove(&unit).unwrap_or(now);
            self.failing.insert(unit, since);
        }
        let lasting = self.failing.iter().filter(|(_, since)| now.since(**since) >= grace);
        let lasting: Vec<Unit> = lasting.map(|(unit, _)| unit.clone()).collect();
        self.eligibility = match can_log_in {
            None => Eligibility::Untested,
            Some(false) => Eligibility::Unable,
            _ if is_denied || !lasting.is_empty() || self.has_penalty(now) => Eligibility::Impaired,
            _ => Eligibility::Able,
        };
        let is_outranked =
            best_other.is_some_and(|it| it < self.eligibility.min(Eligibility::Untested));
        self.outranked_since = is_outranked.then(|| self.outranked_since.unwrap_or(now));
        if lasting.is_empty() || self.outranked_since.is_none_or(|at| now.since(at) < grace) {
            return Vec::new();
        }
        if self.eligibility == Eligibility::Impaired && !self.has_penalty(now) {
            self.penalty_until = now + grace * (FIRST_PENALTY << self.penalties);
            self.penalties = MAX_DOUBLINGS.min(self.penalties + 1);
        }
        lasting
    }

    pub fn has_penalty(&self, now: Millis) -> bool {
        now < self.penalty_until
    }

    pub fn is_failing(&self, unit: &Unit) -> bool {
        self.failing.contains_key(unit)
    }
}
