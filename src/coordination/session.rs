//! A member's lease: when it is requested, renewed, given up and revoked.
//!
//! etcd counts a lease from the moment at which it receives a renewal. The member counts from the
//! moment at which it sent that renewal, and gives up a tenth early, which allows for clocks that
//! run at different rates. A lease that was given up is never used again.

use std::time::Duration;

use super::store::{LeaseId, Reply, Request};
use crate::sabotage::Sabotage;
use crate::time::Millis;

/// The pause after a failed request.
pub(super) const RETRY: Duration = Duration::from_millis(200);
/// Renewals in the time of one lease.
const RENEWALS: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct LeaseSession {
    pub ttl: Duration,
    stage: LeaseStage,
    /// When the request in flight was sent.
    sent_at: Option<Millis>,
    next_request: Millis,
    /// Why the latest request has failed, or why the lease has ended.
    pub problem: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LeaseStage {
    #[default]
    Out,
    Joined {
        id: LeaseId,
        since: Millis,
        until: Millis,
    },
    /// The lease is revoked once nothing runs under it.
    Ended(LeaseId),
}

impl LeaseSession {
    pub fn new(ttl: Duration) -> LeaseSession {
        LeaseSession { ttl, ..LeaseSession::default() }
    }

    pub fn id(&self) -> Option<LeaseId> {
        if let LeaseStage::Joined { id, .. } = self.stage { Some(id) } else { None }
    }

    /// The time from which the member must not send.
    pub fn until(&self) -> Millis {
        if let LeaseStage::Joined { until, .. } = self.stage { until } else { Millis(0) }
    }

    /// When daemons that were started together with this one have joined too.
    pub fn settled_at(&self) -> Millis {
        match self.stage {
            LeaseStage::Joined { since, .. } => since + self.ttl / RENEWALS,
            _ => Millis::NEVER,
        }
    }

    pub fn is_out(&self) -> bool {
        self.stage == LeaseStage::Out
    }

    pub fn end(&mut self, now: Millis, why: Option<String>) {
        if let LeaseStage::Joined { id, .. } = self.stage {
            self.stage = LeaseStage::Ended(id);
            self.next_request = now;
            self.problem = why;
        }
    }

    pub fn handle_timeout(&mut self, now: Millis) {
        if self.id().is_some() && now >= self.until() {
            let cause = self.problem.as_deref().unwrap_or("no renewal was answered in time");
            self.end(now, Some(format!("the lease has run out: {cause}")));
        }
    }

    pub fn handle_reply(&mut self, now: Millis, reply: Reply) {
        // A renewal that is answered late does not bring the lease back.
        self.handle_timeout(now);
        let Some(sent_at) = self.sent_at.take() else { return };
        let mut until = sent_at + (self.ttl - self.ttl / 10);
        if Sabotage::LeaseWithoutMargin.is_on() {
            until = sent_at + self.ttl;
        }
        let renew_at = sent_at + self.ttl / RENEWALS;
        match (reply, self.stage) {
            (Reply::Granted(Ok(id)), LeaseStage::Out) => {
                self.stage = LeaseStage::Joined { id, since: now, until };
                self.next_request = renew_at;
                self.problem = None;
            }
            (Reply::Renewed(_, Ok(true)), LeaseStage::Joined { id, since, .. }) => {
                self.stage = LeaseStage::Joined { id, since, until };
                self.next_request = renew_at;
                self.problem = None;
            }
            (Reply::Renewed(_, Ok(false)), _) => {
                self.end(now, Some("etcd no longer has the lease".into()));
            }
            (Reply::Revoked(Ok(())), _) => self.stage = LeaseStage::Out,
            (
                Reply::Granted(Err(why)) | Reply::Renewed(_, Err(why)) | Reply::Revoked(Err(why)),
                _,
            ) => {
                self.next_request = now + RETRY;
                self.problem = Some(why);
            }
            _ => {}
        }
    }

    /// `is_idle`: nothing runs under the lease. A member that `stays` requests a new one.
    pub fn poll_request(&mut self, now: Millis, is_idle: bool, stays: bool) -> Option<Request> {
        if self.sent_at.is_some() || now < self.next_request {
            return None;
        }
        let request = match self.stage {
            LeaseStage::Out => stays.then_some(Request::Grant(self.ttl))?,
            LeaseStage::Joined { id, .. } => Request::Renew(id),
            LeaseStage::Ended(id) => is_idle.then_some(Request::Revoke(id))?,
        };
        self.sent_at = Some(now);
        Some(request)
    }

    pub fn deadlines(&self) -> [Millis; 3] {
        [self.next_request, self.until(), self.settled_at()]
    }
}
