//! The upstream side of a mirror feed: its connection, and everything that it knows about the log.
//!
//! Two rules are kept here. The reader and the next recorded gap always refer to the same position.
//! And the topic counts as verified only on the connection that looked it up, because the next
//! connection may reach another node or a topic that was created again.

use std::ops::Range;

use super::checkpoint::MirrorCheckpoint;
use super::history::UpstreamHistory;
use super::throttle::Throttle;
use crate::batch::Fingerprint;
use crate::commit::policy::Backoff;
use crate::config::InitialOffset;
use crate::iggy_wire::Verify;
use crate::ingest::iggy::Reader;
use crate::shard::event::{ConnId, FeedSpec};
use crate::shard::pipeline::conns::{ConnOptions, Side};
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

pub(super) struct Upstream {
    conn: ConnId,
    reader: Reader,
    history: UpstreamHistory,
    throttle: Throttle,
    /// Whether a lookup on the current connection has shown the expected topic.
    is_topic_verified: bool,
    /// The next recorded gap at or above the reader's cursor; see
    /// [`MirrorCheckpoint::next_recorded_gap`].
    next_recorded_gap: Option<Range<u64>>,
}

impl Upstream {
    pub fn new(spec: &FeedSpec, ctx: &mut Ctx<'_>, backoff: &Backoff) -> Upstream {
        let plan = &spec.plan;
        let options = ConnOptions {
            feed: spec.id,
            source: &plan.key,
            side: Side::Upstream,
            cluster: &plan.from,
            node: None,
        };
        let conn = ctx.conns.assign(options, ctx.now.mono, backoff.clone());
        let verify = if plan.verify_checksums { Verify::Full } else { Verify::FramingOnly };
        Upstream {
            conn,
            reader: Reader::new(verify),
            history: UpstreamHistory::new(spec, conn),
            throttle: Throttle::default(),
            is_topic_verified: false,
            next_recorded_gap: None,
        }
    }

    pub fn conn(&self) -> ConnId {
        self.conn
    }

    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    pub fn reader_mut(&mut self) -> &mut Reader {
        &mut self.reader
    }

    pub fn history(&self) -> &UpstreamHistory {
        &self.history
    }

    pub fn history_mut(&mut self) -> &mut UpstreamHistory {
        &mut self.history
    }

    pub fn throttle(&self) -> &Throttle {
        &self.throttle
    }

    pub fn throttle_mut(&mut self) -> &mut Throttle {
        &mut self.throttle
    }

    /// Whether the source has `max_bytes_per_second`.
    pub fn is_throttled(&self) -> bool {
        self.throttle.is_enabled
    }

    /// Sets whether the source has a rate limit. If so, the reader also keeps partial records
    /// instead of reading them again, so that no message counts twice towards the limit.
    pub fn set_throttled(&mut self, is_throttled: bool) {
        self.throttle.is_enabled = is_throttled;
        self.reader.keep_partial_records(is_throttled);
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
        self.next_recorded_gap = checkpoint.next_recorded_gap();
        if checkpoint.is_at_initial_offset(initial) {
            self.reader.wait_for_cursor();
        }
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
        ctx.conns.close_slot(self.conn, ctx.outputs);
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
