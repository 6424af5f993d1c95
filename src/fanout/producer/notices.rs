//! Collects the producer's log messages until the feed takes them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use crate::batch::TopicName;
use crate::config::DeliveryPlan;
use crate::fanout::destinations::{DestId, Destination};
use crate::time::Millis;

/// After this many distinct remarks, further ones are dropped.
const MAX_REMARKS: usize = 4096;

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
    pending: Vec<Notice>,
    remarks: BTreeSet<String>,
    lost_tails: BTreeMap<DestId, Millis>,
}

impl NoticeLog {
    pub fn push(&mut self, notice: Notice) {
        self.pending.push(notice);
    }

    pub fn take(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.pending)
    }

    pub fn remark_once(&mut self, text: String) {
        if self.remarks.len() < MAX_REMARKS && self.remarks.insert(text.clone()) {
            self.push(Notice::Remark(text));
        }
    }

    pub fn breaker_opened(&mut self, topic: &TopicName, plan: &DeliveryPlan, why: impl Display) {
        let cool_down = plan.routing.breaker.cool_down;
        self.push(Notice::Unusual(format!("{topic} is left alone for {cool_down:?}: {why}")));
    }

    /// Counts and logs that a destination has lost messages that it had acked.
    pub fn lost_tail(&mut self, now: Millis, dest: DestId, entry: &mut Destination, text: String) {
        entry.counters.lost_tails += 1;
        entry.set_error(&text);
        self.lost_tails.insert(dest, now);
        self.push(Notice::Unusual(text));
    }

    pub fn lost_tail_at(&self, dest: DestId) -> Option<Millis> {
        self.lost_tails.get(&dest).copied()
    }
}
