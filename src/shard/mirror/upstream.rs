//! The upstream side of a mirror feed: its connection, and everything that it knows about the log.
//!
//! Two rules are kept here. The reader and the next recorded gap always refer to the same position.
//! And the topic counts as verified only on the connection that looked it up, because the next
//! connection may reach another node or a topic that was created again.

use std::ops::Range;

use super::checkpoint::MirrorCheckpoint;
use super::copying::throttle::Throttle;
use super::history::UpstreamHistory;
use super::stage::FeedStage;
use crate::batch::{FeedId, Fingerprint};
use crate::commit::policy::Backoff;
use crate::config::InitialOffset;
use crate::iggy_client::event::ConnId;
use crate::iggy_client::wait::Finding;
use crate::iggy_wire::{Polled, Run, Verify};
use crate::ingest::iggy::ledger::{Accepted, ShownMessages};
use crate::ingest::iggy::reader::{ChangeHint, Reader};
use crate::shard::event::{FeedSpec, Output};
use crate::shard::pipeline::conns::{ConnOptions, Conns};
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

/// A feed that has moved for its long polls returns to its first connection when it has this
/// backlog, so that the partitions of a topic do not read theirs over one connection.
const BACKLOG_BYTES_TO_MOVE_BACK: u64 = 16 << 20;

pub(crate) struct Upstream {
    /// The connection that the feed was assigned at its start.
    first_conn: ConnId,
    /// The connection to which the feed is to move, because it has room for a long poll.
    requested_conn: Option<ConnId>,
    /// The id of the node that is thought to be the partition's primary. It groups long polls.
    primary: Option<u8>,
    /// The messages that a long poll has just brought. The feed's turn in the same step takes or
    /// drops them.
    pub long_poll_messages: Option<Polled>,
    /// The time of the poll whose proof was last sent to the other feeds of the topic.
    pub proof_shared_at: Option<Millis>,
    reader: Reader,
    /// The reader's cursor at the latest [`Upstream::confirm_end_if_read`].
    previous_cursor: u64,
    /// When the reader had last confirmed its end at that call.
    previous_confirmation: Option<Millis>,
    history: UpstreamHistory,
    pub throttle: Throttle,
    /// A paused feed does not repeat a failed request for the list of nodes before this time.
    pub roster_retry_at: Millis,
    /// Whether a lookup on the current connection has shown the expected topic.
    is_topic_verified: bool,
    /// The next recorded gap at or above the reader's cursor; see
    /// [`MirrorCheckpoint::next_recorded_gap`].
    next_recorded_gap: Option<Range<u64>>,
}

impl Upstream {
    pub fn new(spec: &FeedSpec, ctx: &mut Ctx<'_>, backoff: &Backoff) -> Upstream {
        let plan = &spec.plan;
        let options = ConnOptions::upstream(spec.id, plan);
        let conn = ctx.conns.assign(options, ctx.now.mono, backoff.clone());
        let verify = if plan.verify_checksums { Verify::Full } else { Verify::FramingOnly };
        let mut reader = Reader::new(verify);
        let mut throttle = Throttle::default();
        throttle.is_enabled = plan.max_bytes_per_second.is_some();
        reader.keeps_partial_records = throttle.is_enabled;
        reader.set_known_since(spec.saved.is_some().then_some(ctx.now.mono));
        Upstream {
            first_conn: conn,
            requested_conn: None,
            primary: None,
            long_poll_messages: None,
            proof_shared_at: None,
            reader,
            previous_cursor: 0,
            previous_confirmation: None,
            history: UpstreamHistory::new(spec, conn),
            throttle,
            roster_retry_at: Millis(0),
            is_topic_verified: false,
            next_recorded_gap: None,
        }
    }

    pub fn conn(&self) -> ConnId {
        self.history.node().conn
    }

    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// The reader, to poll with. Only [`Upstream::seek`] may move its cursor to another position.
    pub fn reader_mut(&mut self) -> &mut Reader {
        &mut self.reader
    }

    pub fn history(&self) -> &UpstreamHistory {
        &self.history
    }

    pub fn history_mut(&mut self) -> &mut UpstreamHistory {
        &mut self.history
    }

    pub fn primary(&self) -> u8 {
        self.primary.unwrap_or_default()
    }

    /// Assumes that this node is the partition's primary, unless one is assumed or known already.
    pub fn guess_primary(&mut self, primary: u8) {
        self.primary.get_or_insert(primary);
    }

    /// Makes the feed move to `conn` in its next turn.
    pub fn request_move(&mut self, conn: ConnId) {
        self.requested_conn = Some(conn);
    }

    /// Moves the feed to the requested connection, or back to its first one for a backlog.
    pub fn change_conn_if_wanted(&mut self, feed: FeedId, ctx: &mut Ctx<'_>) {
        let backlog = self.reader.end() - self.reader.cursor();
        let has_backlog =
            backlog.saturating_mul(self.reader.message_size()) >= BACKLOG_BYTES_TO_MOVE_BACK;
        let requested = self.requested_conn.take();
        let wanted = if has_backlog { Some(self.first_conn) } else { requested };
        if let Some(conn) = wanted.filter(|conn| *conn != self.conn() && ctx.conns.is_up(*conn)) {
            self.move_to(conn, feed, ctx.conns, ctx.outputs);
        }
    }

    /// Moves the feed to `conn`. As after a reconnect, the topic and the last message read are then
    /// checked again.
    pub fn move_to(&mut self, conn: ConnId, id: FeedId, conns: &mut Conns, out: &mut Vec<Output>) {
        conns.add_feed_to_slot(id, conn);
        conns.release_slot(id, self.history.replace_conn(conn), out);
        self.handle_conn_down();
    }

    /// Applies what a long poll that began at `asked_at` shows of the partition. Returns false if
    /// only a poll can explain it.
    pub fn handle_finding(&mut self, finding: &Finding, asked_at: Millis) -> bool {
        let reader = &mut self.reader;
        match *finding {
            Finding::Messages { bytes, ref kept } => {
                // If the feed cannot take the messages, the hint makes it poll with room for them.
                let end = reader.cursor().saturating_add(1);
                let bytes = bytes.into();
                reader.saw_end(end);
                let hint = ChangeHint { end: Some(end), messages: 1, bytes, unseen_since: None };
                reader.handle_hint(hint);
                self.long_poll_messages = kept.clone();
            }
            Finding::OtherPrimary(primary) => self.primary = Some(primary),
            Finding::Refused(_) => return false,
            Finding::CurrentOffset(last) if last != reader.reported_end().saturating_sub(1) => {
                return false;
            }
            Finding::CurrentOffset(_) | Finding::Idle => reader.confirm_end(asked_at),
        }
        true
    }

    /// Shows the ledger the messages that the reader has just read.
    pub fn accept(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        ctx: &Ctx<'_>,
        run: Run,
    ) -> Accepted<Run> {
        let offsets = run.first_offset()..run.next_offset();
        let (appended_at, _) = run.last_append_time_and_message_len();
        let shown = ShownMessages { offsets, appended_at, log_end: self.reader.end() };
        self.history.ledger_at(checkpoint).accept(run, shown, ctx.now.mono)
    }

    /// Shows the ledger the reported end, if it came with records that continue the copied log or
    /// has been confirmed as the end of that log.
    pub fn confirm_end_if_read(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        ctx: &Ctx<'_>,
        has_queued_records: bool,
    ) {
        let cursor = self.reader.cursor();
        let confirmed_at = self.reader.end_confirmed_at();
        let has_moved = std::mem::replace(&mut self.previous_cursor, cursor) != cursor;
        let is_confirmed = std::mem::replace(&mut self.previous_confirmation, confirmed_at)
            < confirmed_at
            && self.reader.reported_end() == cursor;
        if (has_moved && has_queued_records) || is_confirmed {
            let appended = self.history.ledger().last_accepted().filter(|_| has_queued_records);
            self.history.handle_read(checkpoint, ctx, self.reader.end(), appended);
        }
    }

    /// Reports the backlogs of the logs whose end no poll shows, in whichever `stage` the feed is.
    pub(super) fn close_ended_logs(
        &mut self,
        checkpoint: &mut MirrorCheckpoint,
        ctx: &mut Ctx<'_>,
        stage: FeedStage,
    ) {
        let has_resumed = matches!(stage, FeedStage::Copying | FeedStage::Saving(_));
        if has_resumed && self.is_topic_verified && self.reader.not_ready_since().is_none() {
            self.history.handle_copying(checkpoint, ctx);
        }
        if self.history.close_ended_logs(checkpoint, ctx, stage, self.reader.reported_end()) {
            self.reader.forget_end_above(checkpoint.position());
        }
    }

    /// Forgets what the reader knows of the log that was copied before.
    pub fn handle_new_copy(&mut self) {
        self.reader.set_known_since(None);
        self.reader.forget_end_above(self.history.looked_up_end());
    }

    /// The highest end offset that the copied log is known to have had.
    pub fn highest_known_end(&self) -> u64 {
        self.reader.reported_end().max(self.history.balance().end)
    }

    /// Whether the source has `max_bytes_per_second`.
    pub fn is_throttled(&self) -> bool {
        self.throttle.is_enabled
    }

    /// Whether the feed may poll for messages to copy without looking up the topic first.
    pub fn is_topic_verified(&self) -> bool {
        self.is_topic_verified
    }

    /// Records that a lookup on the current connection has shown the expected topic.
    pub fn mark_topic_verified(&mut self) {
        self.is_topic_verified = true;
    }

    /// Makes the feed look up the topic again before its next poll.
    pub fn require_topic_lookup(&mut self) {
        self.is_topic_verified = false;
    }

    /// Moves the reader to the checkpoint's position. `last` is the message before it, if known.
    pub fn seek(
        &mut self,
        checkpoint: &MirrorCheckpoint,
        initial: InitialOffset,
        last: Option<Fingerprint>,
    ) {
        self.reader.seek(checkpoint.position(), last);
        self.reader.known_append_time = self.history.known_log(checkpoint).witness.appended;
        self.next_recorded_gap = checkpoint.next_recorded_gap();
        if checkpoint.is_at_initial_offset(initial) {
            self.reader.wait_for_cursor();
        }
    }

    /// Continues at the cursor without the message before it, which cannot be read again.
    pub fn forget_anchor(&mut self) {
        self.reader.seek(self.reader.cursor(), None);
    }

    /// The next recorded gap. Polls must end before it.
    pub fn next_recorded_gap(&self) -> Option<&Range<u64>> {
        self.next_recorded_gap.as_ref()
    }

    /// If the reader has come to a recorded gap, returns the first offset after the gap.
    pub fn end_of_gap_at_cursor(&self) -> Option<u64> {
        self.next_recorded_gap().filter(|gap| gap.start == self.reader.cursor()).map(|gap| gap.end)
    }

    /// Closes the connection. The shard opens a new one.
    pub fn close(&self, ctx: &mut Ctx<'_>) {
        ctx.conns.close_slot(self.conn(), ctx.outputs);
    }

    /// Gives up the current poll and the connection, and sends no poll before `until`.
    pub fn reconnect_at(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        self.reader.unanswered();
        self.reader.punish_until(until);
        self.close(ctx);
    }

    /// After a lost connection, both the topic and the last message read are checked again.
    pub fn handle_conn_down(&mut self) {
        self.is_topic_verified = false;
        self.reader.reconnected();
    }

    /// Restarts the timers that decide whether a short log is lasting. Time during which the feed
    /// could not see upstream must not count.
    pub fn restart_grace_periods(&mut self) {
        self.history.restart_grace_periods();
        self.reader.forget_not_ready();
    }
}
