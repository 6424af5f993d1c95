//! Exchanges status reports through etcd: writes this member's report, and reads those of the
//! others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::coordination::View;
use crate::coordination::store::{LeaseId, MAX_BYTES, Revision};
use crate::status::member_report::MemberReport;
use crate::time::Now;

/// Makes the report from the published status, and tells whether every shard turns.
pub(crate) type MakeReport = Box<dyn Fn() -> Option<(MemberReport, bool)>>;

/// Each report with its revision, dated by this member's clock.
#[derive(Default)]
pub(super) struct Reports(BTreeMap<LeaseId, (Revision, Arc<MemberReport>)>);

impl Reports {
    /// Takes the reports that are new in the view, and were written at most `age` ago.
    /// Returns the lowest age of lags that they ask for.
    pub fn handle_update(&mut self, view: &View, now: Now, age: Duration) -> Option<Duration> {
        self.0.retain(|id, (known, _)| view.reports.get(id).is_some_and(|it| it.0 == *known));
        let mut requested = Vec::new();
        for (id, (revision, bytes)) in &view.reports {
            self.0.entry(*id).or_insert_with(|| {
                let report = decode(bytes).received(now, age);
                requested.extend(report.requested_lag_age());
                (*revision, Arc::new(report))
            });
        }
        requested.into_iter().min()
    }

    /// Changes whenever a report arrives.
    pub fn revision(&self) -> Revision {
        self.0.values().map(|(revision, _)| *revision).max().unwrap_or(0)
    }

    pub fn by_member(&self) -> BTreeMap<String, Arc<MemberReport>> {
        self.0.iter().map(|(id, (_, report))| (id.to_string(), report.clone())).collect()
    }
}

/// A report that cannot be read covers no source.
pub(crate) fn decode(bytes: &[u8]) -> MemberReport {
    serde_json::from_slice(bytes).unwrap_or_default()
}

/// `None` if `stored` says the same. A report that is too large for etcd loses its largest parts.
pub(super) fn encode(mut report: MemberReport, stored: Option<&Bytes>) -> Option<Bytes> {
    let mut bytes = serde_json::to_vec(&report).ok()?;
    while bytes.len() > MAX_BYTES {
        let largest = report.sources.iter().max_by_key(|(_, part)| part.status.to_string().len());
        let largest = largest?.0.clone();
        report.sources.remove(&largest);
        bytes = serde_json::to_vec(&report).ok()?;
    }
    let differs = |stored: &Bytes| decode(stored).sources != report.sources;
    (report.max_lag_age_ms.is_some() || stored.is_none_or(differs)).then(|| bytes.into())
}
