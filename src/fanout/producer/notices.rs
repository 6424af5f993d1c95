//! Collects the producer's log messages until the feed takes them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use crate::batch::TopicName;
use crate::config::DeliveryPlan;
use crate::fanout::destinations::Destinations;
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

/// A destination no longer has messages that it acked.
#[derive(Clone, Debug)]
pub(super) struct MessageLoss {
    pub topic: TopicName,
    /// A loss of unknown size counts as one message.
    pub messages: u64,
    pub text: String,
}

impl MessageLoss {
    /// The reason that status gives for a loss.
    pub const REASON: &str = "destination_lost_tail";
}

#[derive(Debug, Default)]
pub(super) struct NoticeLog {
    pending_notices: Vec<Notice>,
    logged_remarks: BTreeSet<String>,
    /// The time and the description of each topic's latest loss.
    pub latest_losses: BTreeMap<TopicName, (Millis, String)>,
    pub loss_count: u64,
    /// The losses that the producer has yet to add to its outcomes.
    pub uncounted_losses: Vec<MessageLoss>,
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

    /// Logs that an operator has removed acked messages, which is no loss.
    pub fn log_removal(&mut self, topic: &TopicName) {
        self.log_remark_once(format!("topic {topic:#} was purged, or its segments were deleted"));
    }

    pub fn log_breaker_opened(
        &mut self,
        topic: &TopicName,
        plan: &DeliveryPlan,
        why: impl Display,
    ) {
        let cool_down = plan.routing.breaker.cool_down;
        self.push(Notice::Unusual(format!("{topic:#} is left alone for {cool_down:?}: {why}")));
    }

    /// Counts and logs that a destination has lost messages that it had acked.
    pub fn record_message_loss(
        &mut self,
        now: Millis,
        destinations: &mut Destinations,
        loss: MessageLoss,
    ) {
        let TopicName { stream, topic } = &loss.topic;
        if let Some(dest) = destinations.find(stream.as_bytes(), topic.as_bytes()) {
            let entry = destinations.at_mut(dest);
            entry.counters.lost_tails += 1;
            entry.set_last_error(&loss.text);
        }
        self.loss_count += 1;
        self.latest_losses.insert(loss.topic.clone(), (now, loss.text.clone()));
        self.push(Notice::Unusual(loss.text.clone()));
        self.uncounted_losses.push(loss);
    }
}
