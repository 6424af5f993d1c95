//! Keeps the account of the logs that follow the copied one, until the feed has a position in one.
//!
//! A feed that has stopped, is paused or waits for the destination sees such a log only in lookups.
//! If that log ends too, none of its messages will ever be copied.

use std::time::Duration;

use crate::iggy_wire::PartitionInfo;
use crate::time::Millis;

/// Beyond this number of ended logs, the oldest is reported without waiting for a rename (I5).
const MAX_WAITING_LOGS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LaterLog {
    pub topic_created_at: u64,
    pub message_count: u64,
    end: u64,
    /// When the whole topic has left its name, which a rename may explain.
    left_at: Option<Millis>,
}

#[derive(Debug, Default)]
pub(crate) struct LaterLogs {
    current: Option<LaterLog>,
    ended: Vec<LaterLog>,
}

impl LaterLogs {
    /// Takes a lookup of a later log. `row` is `None` if its topic lacks the partition. Returns
    /// whether the previous log has ended.
    pub fn handle_lookup(
        &mut self,
        now: Millis,
        topic_created_at: u64,
        row: Option<&PartitionInfo>,
        may_counts_lag: bool,
    ) -> bool {
        let ended_before = self.ended.len();
        self.handle_topic(now, topic_created_at);
        let has_ended =
            |log: &mut LaterLog| row.is_none_or(|row| row.end() < log.end && !may_counts_lag);
        self.ended.extend(self.current.take_if(has_ended));
        let has_log_ended = self.ended.len() > ended_before;
        let Some(row) = row else { return has_log_ended };
        let new = LaterLog {
            topic_created_at,
            message_count: row.messages_count,
            end: row.end(),
            left_at: None,
        };
        let log = self.current.get_or_insert(new);
        log.message_count = log.message_count.max(row.messages_count);
        log.end = log.end.max(row.end());
        has_log_ended
    }

    /// Records that the feed has a position in the present log of this topic.
    pub fn handle_copied_log(&mut self, now: Millis, topic_created_at: u64) {
        self.handle_topic(now, topic_created_at);
        self.current = None;
    }

    pub fn handle_deleted(&mut self, now: Millis) {
        self.ended.extend(self.current.take().map(|log| LaterLog { left_at: Some(now), ..log }));
    }

    fn handle_topic(&mut self, now: Millis, created_at: u64) {
        if self.current.is_some_and(|log| log.topic_created_at != created_at) {
            self.handle_deleted(now);
        }
        // The topic was only away.
        self.ended.retain(|log| log.left_at.is_none() || log.topic_created_at != created_at);
    }

    pub fn has_ended_logs(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Returns the next log whose messages are lost. A topic that has left its name is lost unless
    /// it is among the `renamed` ones within `rename_delay`.
    pub fn take_lost(
        &mut self,
        now: Millis,
        renamed: &[u64],
        rename_delay: Duration,
    ) -> Option<LaterLog> {
        let is_renamed =
            |log: &LaterLog| log.left_at.is_some() && renamed.contains(&log.topic_created_at);
        self.ended.retain(|log| log.message_count > 0 && !is_renamed(log));
        let is_full = self.ended.len() > MAX_WAITING_LOGS;
        let is_due =
            |log: &LaterLog| is_full || log.left_at.is_none_or(|at| now.since(at) >= rename_delay);
        let index = self.ended.iter().position(is_due)?;
        Some(self.ended.remove(index))
    }
}
