//! Whether upstream still is the log that was copied, and what happens when it is not.
//!
//! Upstream is read at a configured address, which may be a follower. A follower shows only
//! committed messages, so different messages always mean another history. A short log or an older
//! topic may only mean that it lags. In a cluster the feed therefore waits and reports them, and
//! after `reset_grace` it tells the operator what else they may mean.

use std::sync::Arc;

use super::event::Start;
use super::ledger::Ledger;
use super::parts::{Flow, Parts, Transition, fail, hold};
use crate::batch::TopicName;
use crate::config::{MirrorPlan, OnHistoryChanged};
use crate::iggy_wire::TopicInfo;
use crate::shard::cluster::nodes::Nodes;
use crate::shard::event::{ConnId, FeedSpec};
use crate::shard::pipeline::context::Ctx;
use crate::statefile::control::StopCause;
use crate::status::reason::{self, Reason};
use crate::status::{Condition, Status, condition};
use crate::time::{Millis, Now, UnixMicros};

/// Why the next resume starts a new copy from the first upstream message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reset {
    /// Upstream has another history.
    History,
    /// The destination topic was lost.
    Refill,
}

pub(super) struct History {
    plan: Arc<MirrorPlan>,
    topic: TopicName,
    conn: ConnId,
    pub reset: Option<Reset>,
    /// Where the copy begins, until the feed has a position.
    pub start: Option<Start>,
    /// The message before that start was polled.
    pub has_tried_anchor: bool,
    /// The topic's identity was checked on the current connection.
    pub is_verified: bool,
    /// See [`super::event::MirrorEvent::UpstreamDeleted`].
    pub is_deleted: bool,
    /// The topic's creation time at the latest lookup, in microseconds.
    created_at: u64,
    /// The partition's message count at the latest lookup.
    messages: u64,
    /// By the same lookup, retention can have removed messages.
    pub has_retention: bool,
    /// Since when the log is shorter than what was copied.
    short_since: Option<Millis>,
    /// Since when the topic is older than one that was seen before.
    older_since: Option<Millis>,
}

impl History {
    pub fn new(spec: &FeedSpec, conn: ConnId) -> History {
        History {
            plan: spec.plan.clone(),
            topic: spec.plan.topics[spec.topic].upstream.clone(),
            conn,
            reset: None,
            start: None,
            has_tried_anchor: false,
            is_verified: false,
            is_deleted: false,
            created_at: spec.upstream_created_at,
            messages: 0,
            has_retention: true,
            short_since: None,
            older_since: None,
        }
    }

    pub fn created_at(&self) -> u64 {
        self.created_at
    }

    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// The feed's condition for status. A feed does not wait for a topic that was deleted.
    pub fn shown(&self, own: Condition, lag: u64, now: Now) -> Condition {
        if !self.is_deleted || !matches!(own.status, Status::Starting | Status::Degraded) {
            return own;
        }
        let detail = deleted(&self.topic);
        let (reason, detail) = match lag {
            0 => (reason::UPSTREAM_DELETED, detail),
            _ => (reason::DELETED_UNCOPIED, format!("{detail} with {lag} messages not copied")),
        };
        Condition { since: own.since, ..condition(reason, detail, now) }
    }

    /// The log is too short now. Returns since when it has been.
    pub fn short_since(&mut self, now: Millis) -> Millis {
        *self.short_since.get_or_insert(now)
    }

    pub fn clear_short(&mut self) {
        self.short_since = None;
    }

    /// Upstream was out of sight, so the grace periods start again.
    pub fn forget_lag(&mut self) {
        (self.short_since, self.older_since) = (None, None);
    }

    /// Whether the node may be one of several. It may as long as its roster is unknown.
    pub fn may_lag(&self, ctx: &Ctx<'_>) -> bool {
        ctx.conns.nodes(self.conn).is_none_or(Nodes::are_several)
    }

    /// Takes the creation time from a lookup. Holds the feed while a lagging node shows an older
    /// topic. Returns the time if it differs from the ledger's.
    pub fn check_age(
        &mut self,
        ctx: &Ctx<'_>,
        ledger: &Ledger,
        info: Option<&TopicInfo>,
    ) -> Flow<Option<u64>> {
        let Some(info) = info else { return Ok(None) };
        let seen = info.created_at;
        self.has_retention = info.may_have_removed_any(ctx.now.wall);
        if ledger.started().is_some_and(|entry| entry.is_reversed(seen)) {
            return fail(reason::REVERSED, reversed(&self.topic));
        }
        let saved = ledger.entry().upstream_created_at;
        let known = saved.max(self.created_at);
        if seen >= known || !self.may_lag(ctx) {
            (self.created_at, self.older_since) = (seen, None);
            return Ok((seen != saved).then_some(seen));
        }
        let since = *self.older_since.get_or_insert(ctx.now.mono);
        let detail = older_topic("upstream", &self.topic, seen, known);
        let (reason, detail) = self.explain_lag(ctx, since, detail);
        hold(reason, detail)
    }

    /// Takes the message count from a lookup. Holds the feed if the partition does not exist.
    pub fn check_partition(&mut self, info: Option<&TopicInfo>, partition: u32) -> Flow {
        let row = info.and_then(|info| info.partition(partition));
        let Some(row) = row else {
            let detail = format!("upstream {} has no partition {partition}", self.topic);
            let is_removed = info.is_some_and(|info| info.partitions_count <= partition);
            let reason =
                if is_removed { reason::PARTITION_REMOVED } else { reason::WAITING_UPSTREAM };
            return hold(reason, detail);
        };
        self.messages = row.messages_count;
        Ok(())
    }

    /// The status for an upstream that has shown too little since `since`.
    pub fn explain_lag(&self, ctx: &Ctx<'_>, since: Millis, detail: String) -> (Reason, String) {
        if !self.may_lag(ctx) {
            return (reason::WAITING_UPSTREAM, detail);
        }
        let node = ctx.conns.slot(self.conn).address();
        let why = "is one of several nodes and may lag, so its reply alone is not conclusive";
        let is_recent = ctx.now.mono.since(since) < self.plan.reset_grace;
        let reason = if is_recent { reason::WAITING_UPSTREAM } else { reason::UPSTREAM_BEHIND };
        (reason, format!("{detail}; {node} {why}"))
    }

    /// The topic was replaced. Fails the feed or schedules a new copy, as configured.
    pub fn changed(&mut self, ledger: &mut Ledger, detail: String) -> Flow {
        self.apply_policy(ledger, reason::HISTORY_CHANGED, detail, None)
    }

    /// The topic is the same but lacks messages that were copied. The same policy applies.
    pub fn lost(&mut self, ledger: &mut Ledger, detail: String) -> Flow {
        let (name, known) = (&self.topic, ledger.entry().upstream_created_at);
        let detail = format!(
            "{detail}; upstream topic {name} is still the one created at {}: it lost \
             messages that were copied, in a crash or a purge",
            UnixMicros(known)
        );
        self.apply_loss_policy(ledger, detail)
    }

    /// Applies `on_history_changed` to a loss of copied messages that `detail` describes in full.
    pub fn apply_loss_policy(&mut self, ledger: &mut Ledger, detail: String) -> Flow {
        self.apply_policy(ledger, reason::HISTORY_LOST, detail, Some(StopCause::HistoryLost))
    }

    fn apply_policy(
        &mut self,
        ledger: &mut Ledger,
        reason: Reason,
        detail: String,
        cause: Option<StopCause>,
    ) -> Flow {
        match self.plan.on_history_changed {
            OnHistoryChanged::Fail => return Err(Transition::Fail { reason, detail, cause }),
            OnHistoryChanged::Restart => self.reset = Some(Reset::History),
        }
        ledger.explain_epoch(detail);
        Ok(())
    }
}

/// Checks the upstream topic before a resume.
pub(super) fn check_upstream(parts: &mut Parts, ctx: &Ctx<'_>, info: Option<&TopicInfo>) -> Flow {
    let other = parts.history.check_age(ctx, &parts.ledger, info)?;
    if let Some(seen) = other.filter(|_| !parts.is_new_copy()) {
        let detail = format!(
            "upstream topic {} was created at {}, the saved position belongs to the one \
             created at {}",
            parts.topic.upstream,
            UnixMicros(seen),
            UnixMicros(parts.ledger.entry().upstream_created_at)
        );
        parts.history.changed(&mut parts.ledger, detail)?;
    }
    parts.history.check_partition(info, parts.partition)
}

/// The detail of [`reason::UPSTREAM_DELETED`].
pub(crate) fn deleted(upstream: &TopicName) -> String {
    format!("upstream topic {upstream} was deleted")
}

/// The detail of [`reason::REVERSED`].
pub(crate) fn reversed(upstream: &TopicName) -> String {
    format!("upstream topic {upstream} is the one that the saved positions were copied to")
}

pub(super) fn older_topic(side: &str, topic: &TopicName, seen: u64, known: u64) -> String {
    format!(
        "{side} topic {topic} is shown as created at {}, the one created at {} was \
         seen before",
        UnixMicros(seen),
        UnixMicros(known)
    )
}
