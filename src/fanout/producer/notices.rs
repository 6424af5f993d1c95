//! Collects the producer's log messages until the feed takes them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use crate::batch::TopicName;
use crate::config::DeliveryPlan;
use crate::fanout::destinations::{DestId, Destination};
use crate::time::Millis;

/// After this many distinct remarks, further ones are dropped.
const MAX_DISTINCT_REMARKS: usize = 4096;

/// A line for the daemon's log, with its severity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// An operation succeeded.
    Done(String),
    /// A fact that an operator should know, but no error.
    Remark(String),
    /// A problem that an operator should investigate.
    Unusual(String),
}

#[derive(Debug, Default)]
pub(super) struct NoticeLog {
    pending_notices: Vec<Notice>,
    logged_remarks: BTreeSet<String>,
    message_loss_times: BTreeMap<DestId, Millis>,
}

impl NoticeLog {
    pub fn push(&mut self, notice: Notice) {
        self.pending_notices.push(notice);
    }

    pub fn take_pending(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.pending_notices)
    }

    pub fn log_remark_once(&mut self, text: String) {
        if self.logged_remarks.len() < MAX_DISTINCT_REMARKS
            && self.logged_remarks.insert(text.clone())
        {
            self.push(Notice::Remark(text));
        }
    }

    pub fn log_breaker_opened(
        &mut self,
        topic: &TopicName,
        plan: &DeliveryPlan,
        why: impl Display,
    ) {
        let cool_down = plan.routing.breaker.cool_down;
        self.push(Notice::Unusual(format!("{topic} is left alone for {cool_down:?}: {why}")));
    }

    /// Counts and logs that a destination has lost messages that it had acked.
    pub fn record_message_loss(
        &mut self,
        now: Millis,
        dest: DestId,
        entry: &mut Destination,
        text: String,
    ) {
        entry.counters.lost_tails += 1;
        entry.set_last_error(&text);
        self.message_loss_times.insert(dest, now);
        self.push(Notice::Unusual(text));
    }

    pub fn last_message_loss_at(&self, dest: DestId) -> Option<Millis> {
        self.message_loss_times.get(&dest).copied()
    }
}
