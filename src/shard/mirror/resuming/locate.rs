//! The step of resume that finds the upstream offset at which a new copy starts.
//!
//! A start that is too high loses messages without a trace. The offset from one poll is therefore
//! accepted only when a different poll agrees: no message is right below it, or for `latest` the
//! log ends there or has grown from there. In a cluster, a majority must lack the earlier messages.
//!
//! A start that the control thread fixed when it first saw the topic takes precedence. If retention
//! has passed that offset since, the first poll finds a gap there. If a purge has restarted the
//! offsets since, every message is newer than the start, and the copy begins at 0.
//!
//! The message before the start, the *anchor*, is read too if there is one. Later polls compare
//! with it to notice a replaced log, even before anything has been copied.

use std::ops::ControlFlow::Continue;

use super::compare::MAX_COMPARED_BYTES;
use crate::config::{InitialOffset, OnNonemptyDestination};
use crate::iggy_wire::{PollFrom, Polled, Record, Verify};
use crate::ingest::iggy::fingerprint::{end_of_empty_reply, end_of_log_read, fingerprint};
use crate::ingest::iggy::log_identity::{KnownLog, Verdict};
use crate::shard::mirror::checkpoint::MirrorCheckpoint;
use crate::shard::mirror::event::SavedStartOffset;
use crate::shard::mirror::history::{NewCopyCause, UpstreamHistory, shown_log};
use crate::shard::mirror::parts::{
    FeedConfig, Flow, describe_offset, fail, records_of, report_and_recheck, retry_later,
};
use crate::shard::pipeline::context::Ctx;
use crate::statefile::LastMessage;
use crate::status::reason;

#[derive(Debug)]
pub(crate) struct StartOffsetSearch {
    /// The destination's end offset.
    pub destination_end_offset: u64,
    partition: u32,
    /// The log has no message below this offset.
    log_start: u64,
    /// The `initial_offset` that applies to this copy, which is not always the configured one.
    initial_offset: InitialOffset,
    /// The start that the first poll suggests, and that the second poll must confirm.
    unconfirmed_start_offset: Option<u64>,
    /// While the oldest message is polled to rule out a purge: the start offset that the control
    /// thread saved.
    start_checked_for_purge: Option<SavedStartOffset>,
    /// The chosen start offset, while the message before it is being polled.
    start_awaiting_prior_message: Option<u64>,
}

/// Where a new copy starts.
pub(crate) struct CopyStart {
    /// The first upstream offset to copy.
    pub offset: u64,
    /// The log has no message below this offset.
    pub log_start: u64,
    /// The upstream message before that offset, if it could be read.
    pub message_before_start: Option<LastMessage>,
    /// The position that a reset has forgotten.
    pub forgotten_position: Option<u64>,
}

pub(crate) enum StartOffsetSearchStep {
    /// The search needs one upstream message from here.
    Poll(PollFrom),
    Found(CopyStart),
}

impl StartOffsetSearch {
    /// Stops the feed if the destination has messages that nothing explains. With `may_append`,
    /// an operator has accepted them, or the feed has copied to this destination topic before, so
    /// that they are the old copy or a batch that was appended after a purge.
    pub fn new(
        config: &FeedConfig,
        checkpoint: &MirrorCheckpoint,
        history: &UpstreamHistory,
        end: u64,
        may_append: bool,
    ) -> Flow<StartOffsetSearch> {
        let is_known = may_append || history.new_copy_cause() == Some(NewCopyCause::HistoryChanged);
        let is_foreign = end > 0 && !config.is_balanced() && !is_known;
        if is_foreign && config.plan.on_nonempty_destination == OnNonemptyDestination::Fail {
            let detail = format!(
                "destination {} partition {} already ends at offset {end} and no saved position \
                 accounts for its messages",
                config.topic.downstream, config.partition
            );
            return fail(reason::NONEMPTY_DESTINATION, detail);
        }
        let initial = initial_offset(config, checkpoint, history);
        Continue(StartOffsetSearch {
            destination_end_offset: end,
            partition: config.partition,
            log_start: 0,
            initial_offset: initial,
            unconfirmed_start_offset: None,
            start_checked_for_purge: None,
            start_awaiting_prior_message: None,
        })
    }

    pub fn first_poll(&self) -> PollFrom {
        match self.initial_offset {
            InitialOffset::Earliest => PollFrom::First,
            InitialOffset::Latest => PollFrom::Last,
            InitialOffset::At(offset) => PollFrom::Offset(offset),
        }
    }

    /// Returns the next poll to send, or the start once it is certain.
    pub fn handle_reply(
        &mut self,
        history: &mut UpstreamHistory,
        ctx: &mut Ctx<'_>,
        polled: &Polled,
    ) -> Flow<StartOffsetSearchStep> {
        history.reject_reply_of_deleted_topic(ctx, polled)?;
        history.count_reply(ctx.conns, polled, ctx.now.mono);
        if let Some(offset) = self.start_awaiting_prior_message {
            return Continue(self.finish(history, offset, message_before_start(polled, offset)));
        }
        if let Some(fixed) = self.start_checked_for_purge {
            let offset = self.fixed_start_unless_purged(history, ctx, polled, fixed)?;
            return Continue(self.accept_start_offset(history, offset));
        }
        let records = records_of(polled)?;
        let first = records.first().map(Record::first_offset);
        if let Some(candidate) = self.unconfirmed_start_offset {
            self.confirm_start_offset(candidate, first, end_of_log_read(polled, candidate))?;
            return self.choose_start_offset(history, ctx, candidate);
        }
        let is_latest = self.initial_offset == InitialOffset::Latest;
        let start = if is_latest { records.last().map(Record::next_offset) } else { first };
        let Some(start) = start else {
            let start =
                start_of_empty_log(history, ctx, self.initial_offset, end_of_empty_reply(polled))?;
            return self.choose_start_offset(history, ctx, start);
        };
        if start == 0 || self.initial_offset == InitialOffset::At(start) {
            return self.choose_start_offset(history, ctx, start);
        }
        self.unconfirmed_start_offset = Some(start);
        let from = PollFrom::Offset(if is_latest { start } else { start - 1 });
        Continue(StartOffsetSearchStep::Poll(from))
    }

    /// Checks that the second poll agrees with the first. It returned offset `first`, or else no
    /// message and the end offset `log_end`.
    fn confirm_start_offset(&self, start: u64, first: Option<u64>, log_end: u64) -> Flow {
        let ends_there = first.is_none() && log_end == start;
        if first == Some(start) || (self.initial_offset == InitialOffset::Latest && ends_there) {
            return Continue(());
        }
        let first = describe_offset(first);
        let detail = format!(
            "the upstream log begins at {start} according to one poll, but another poll returned \
             {first}"
        );
        retry_later(reason::WAITING_UPSTREAM, detail)
    }

    /// Chooses between the start offset that the control thread saved earlier, if any, and the one
    /// that was just `found`.
    fn choose_start_offset(
        &mut self,
        history: &mut UpstreamHistory,
        ctx: &mut Ctx<'_>,
        found: u64,
    ) -> Flow<StartOffsetSearchStep> {
        let wanted = match self.initial_offset {
            InitialOffset::Earliest => 0,
            InitialOffset::At(offset) => offset,
            InitialOffset::Latest => found,
        };
        if found > wanted {
            let known = self.known_log(history);
            if let Some((reason, detail)) = history.doubt_start(ctx, &known, found) {
                return report_and_recheck(reason, detail);
            }
            self.log_start = found;
        }
        let created_at = history.topic_created_at();
        let fixed = history.fixed_start().filter(|fixed| fixed.topic_created_at == created_at);
        let offset = match fixed {
            Some(fixed) if fixed.is_from_iggy_connector && fixed.offset > 0 => fixed.offset,
            Some(fixed) if self.initial_offset == InitialOffset::Latest && fixed.offset > 0 => {
                self.start_checked_for_purge = Some(fixed);
                return Continue(StartOffsetSearchStep::Poll(PollFrom::First));
            }
            // The saved start offset was computed from a message count, which can be out of date.
            Some(fixed) => fixed.offset.min(found),
            // A topic that has replaced the one of the saved start is owed from offset 0.
            None if history.fixed_start().is_some_and(|it| it.topic_created_at < created_at) => 0,
            None => found,
        };
        Continue(self.accept_start_offset(history, offset))
    }

    fn known_log(&self, history: &UpstreamHistory) -> KnownLog {
        let topic_created_at = history.topic_created_at();
        KnownLog { topic_created_at, partition: self.partition, ..KnownLog::default() }
    }

    /// Returns the start offset that the control thread saved, or 0 if the log was purged since.
    /// `oldest` is the reply to a poll for the log's first message.
    fn fixed_start_unless_purged(
        &self,
        history: &mut UpstreamHistory,
        ctx: &mut Ctx<'_>,
        oldest: &Polled,
        fixed: SavedStartOffset,
    ) -> Flow<u64> {
        let known =
            KnownLog { end: fixed.offset, witness: fixed.witness, ..self.known_log(history) };
        let shown = shown_log(0, known.end, oldest, &records_of(oldest)?);
        let is_withheld = shown.first.is_none() && history.message_count() > 0;
        match history.judge_poll(ctx, &known, shown) {
            _ if is_withheld => {
                let detail = "the upstream log returns no message although it had some";
                report_and_recheck(reason::WAITING_UPSTREAM, detail.into())
            }
            Verdict::Continue => Continue(fixed.offset),
            Verdict::Ended(_) => Continue(0),
            Verdict::Doubted(doubt) => {
                let detail = doubt.ending.describe(&known, &shown);
                let (reason, detail) = history.node().describe_doubt(ctx, doubt.since, detail);
                report_and_recheck(reason, detail)
            }
        }
    }

    /// Ends the search at `offset`. If there can be a message before it, that message is polled
    /// first, so that later polls can notice a replaced log.
    fn accept_start_offset(
        &mut self,
        history: &mut UpstreamHistory,
        offset: u64,
    ) -> StartOffsetSearchStep {
        // The message before the start is polled only once. It is not copied, so a failure to read
        // it must not keep the feed waiting.
        let is_given = history.fixed_start().is_some_and(|start| start.is_from_iggy_connector);
        if offset > 0
            && (is_given || self.initial_offset != InitialOffset::Earliest)
            && history.try_message_before_start()
        {
            self.start_awaiting_prior_message = Some(offset);
            return StartOffsetSearchStep::Poll(PollFrom::Offset(offset - 1));
        }
        self.finish(history, offset, None)
    }

    /// Ends the search, and with it the use of the start offset that the control thread saved.
    fn finish(
        &self,
        history: &mut UpstreamHistory,
        offset: u64,
        message_before_start: Option<LastMessage>,
    ) -> StartOffsetSearchStep {
        let fixed = history.take_fixed_start();
        let fixed = fixed.filter(|fixed| fixed.topic_created_at == history.topic_created_at());
        StartOffsetSearchStep::Found(CopyStart {
            offset,
            log_start: self.log_start,
            message_before_start,
            forgotten_position: fixed.and_then(|fixed| fixed.forgotten_position),
        })
    }
}

/// The message right before `start`, if it is undamaged and small enough to be read again at each
/// reconnect.
fn message_before_start(polled: &Polled, start: u64) -> Option<LastMessage> {
    let records =
        polled.scan(Verify::Full).ok().filter(|_| polled.body_len() <= MAX_COMPARED_BYTES)?;
    let message = records.iter().flat_map(Record::messages).next()?;
    let last = LastMessage { offset: message.offset, fingerprint: fingerprint(&message) };
    (last.offset == start - 1).then_some(last)
}

/// The `initial_offset` that applies to this copy. A partition that was added later, a refill, a
/// new history and a copy that an operator has ordered all start at the first message.
fn initial_offset(
    config: &FeedConfig,
    checkpoint: &MirrorCheckpoint,
    history: &UpstreamHistory,
) -> InitialOffset {
    let is_late =
        checkpoint.state_entry().first_count.is_some_and(|count| config.partition >= count);
    let start = history.fixed_start();
    let created_at = history.topic_created_at();
    let is_replaced = start.is_some_and(|start| start.topic_created_at < created_at);
    let is_ordered = start.is_some_and(|start| start.recopy.is_some());
    if is_late || is_replaced || is_ordered || history.new_copy_cause().is_some() {
        InitialOffset::Earliest
    } else if start
        .is_some_and(|start| start.is_from_timestamp && start.topic_created_at == created_at)
    {
        InitialOffset::Latest
    } else {
        config.plan.initial_offset
    }
}

/// The start for a log that returns no message. A server that is starting returns none either, but
/// then contradicts the topic's lookup. Such a log counts as empty only after `reset_grace`, and
/// only if its message count is 0 or the copy starts at `latest`.
fn start_of_empty_log(
    history: &mut UpstreamHistory,
    ctx: &Ctx<'_>,
    initial: InitialOffset,
    log_end: u64,
) -> Flow<u64> {
    if let InitialOffset::At(offset) = initial
        && offset >= log_end
    {
        return Continue(offset);
    }
    let now = ctx.now.mono;
    let counts_some = history.message_count() > 0;
    if (log_end > 0 || counts_some) && !history.topic().is_emptied_up_to(log_end) {
        let is_recent = history.is_short_within_grace(now);
        // After a crash, the reported end may follow lost messages. It is still right for `latest`,
        // because new messages get higher offsets.
        let is_latest = initial == InitialOffset::Latest && log_end > 0;
        if is_recent || (counts_some && !is_latest) {
            let detail =
                "the upstream log returns no message although it is not empty; it may be starting";
            return report_and_recheck(reason::WAITING_UPSTREAM, detail.into());
        }
    }
    Continue(log_end)
}
