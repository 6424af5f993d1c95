//! Keeps the account of the logs that follow the copied one, until the feed has a position in one.
//!
//! A feed that has stopped, is paused or waits for the destination sees such a log only in lookups.
//! If that log ends too, none of its messages will ever be copied.

use std::time::Duration;

use crate::iggy_wire::TopicInfo;
use crate::ingest::iggy::log_identity::{Judge, KnownLog, Observation, Observer, Verdict};
use crate::time::Millis;

/// Beyond this number of logs, the oldest is reported without waiting for more evidence (I5).
const MAX_WAITING_LOGS: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct LaterLog {
    known: KnownLog,
    judge: Judge,
    message_count: u64,
    /// When the whole topic has left its name, which a rename may explain.
    left_at: Option<Millis>,
    /// Whether an older topic has taken the name, as when the address leads to another cluster.
    may_return: bool,
}

impl LaterLog {
    pub fn topic_created_at(&self) -> u64 {
        self.known.topic_created_at
    }

    /// Whether the topic was created after the one of that time, and is certainly gone.
    pub fn is_deleted_successor(&self, created_at: u64) -> bool {
        self.topic_created_at() > created_at && !self.may_return
    }

    pub fn message_count(&self) -> u64 {
        self.message_count
    }
}

#[derive(Debug, Default)]
pub(crate) struct LaterLogs {
    /// The last one is the present log. Those before it seem to have ended, but the node may lag.
    open: Vec<LaterLog>,
    ended: Vec<LaterLog>,
}

impl LaterLogs {
    /// Takes a lookup of a later log, and returns whether an earlier one has ended.
    pub fn handle_lookup(
        &mut self,
        info: &TopicInfo,
        partition: u32,
        by: &Observer<'_>,
        now: Millis,
    ) -> bool {
        let ended_before = self.ended.len();
        self.handle_topic(now, info.created_at);
        let mut present = None;
        for mut log in std::mem::take(&mut self.open) {
            let verdict = log.judge.observe(&log.known, &Observation::Lookup(Some(info)), by, now);
            if verdict == Verdict::Continue {
                // What seemed to follow this log was a lagging view of it.
                present = Some(log);
                break;
            }
            let has_ended =
                verdict.likely_ending().is_some() || self.open.len() == MAX_WAITING_LOGS;
            if has_ended { self.ended.push(log) } else { self.open.push(log) }
        }
        if let Some(row) = info.partition(partition) {
            let known =
                KnownLog { topic_created_at: info.created_at, partition, ..KnownLog::default() };
            let mut log = present.take().unwrap_or(LaterLog { known, ..LaterLog::default() });
            log.message_count = log.message_count.max(row.messages_count);
            log.known.end = log.known.end.max(row.end());
            present = Some(log);
        }
        self.open.extend(present);
        self.ended.len() > ended_before
    }

    /// Records that the copy of the present log begins, so that all before it have ended.
    pub fn handle_new_copy(&mut self) {
        self.open.pop();
        self.ended.append(&mut self.open);
    }

    /// Records that the feed has a position in the present log of this topic.
    pub fn handle_copied_log(&mut self, now: Millis, topic_created_at: u64) {
        self.handle_topic(now, topic_created_at);
        self.open.clear();
    }

    pub fn handle_deleted(&mut self, now: Millis) {
        self.ended.extend(self.open.drain(..).map(|log| LaterLog { left_at: Some(now), ..log }));
    }

    fn handle_topic(&mut self, now: Millis, created_at: u64) {
        if self.open.last().is_some_and(|log| log.topic_created_at() != created_at) {
            for log in &mut self.open {
                log.may_return = created_at < log.topic_created_at();
            }
            self.handle_deleted(now);
        }
        // The topic was only away.
        self.ended.retain(|log| log.left_at.is_none() || log.topic_created_at() != created_at);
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
            |log: &LaterLog| log.left_at.is_some() && renamed.contains(&log.topic_created_at());
        self.ended.retain(|log| log.message_count > 0 && !is_renamed(log));
        let is_full = self.ended.len() > MAX_WAITING_LOGS;
        let is_due =
            |log: &LaterLog| is_full || log.left_at.is_none_or(|at| now.since(at) >= rename_delay);
        let index = self.ended.iter().position(is_due)?;
        Some(self.ended.remove(index))
    }
}
