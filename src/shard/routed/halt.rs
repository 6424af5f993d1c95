//! How a capture stops by somebody's word or an error, and begins again (C4, T2).

use super::{Capture, Stage};
use crate::pg_wire::replication::copy_done;
use crate::shard::event::{Command, PgCommand};
use crate::shard::pipeline::context::Ctx;
use crate::status::{Condition, reason};
use crate::time::Millis;

impl Capture {
    /// Towards the end: batches that are begun are finished, for a while.
    pub(super) fn finish(&mut self, ctx: &mut Ctx<'_>) {
        if self.is_ended() {
            return;
        }
        self.say(reason::DRAINING, "", ctx.now);
        self.stop_passing(ctx, "the daemon is stopping");
        self.stage = Stage::Finishing { until: ctx.now.mono + self.spec.plan.commit_stop_grace };
        self.turn(ctx);
    }

    /// Sends what a stop still sends, in the first half of its time: the other one is for the acks
    /// and the last save. Gives whether an answer is to come.
    fn drain(&mut self, ctx: &mut Ctx<'_>, until: Millis) -> bool {
        let now = ctx.now.mono;
        self.sink.outlet.drain(if ctx.paused { now } else { now + until.since(now) / 2 });
        self.send_on(ctx);
        self.sink.outlet.outstanding() > 0
    }

    pub(super) fn finishing(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        if self.drain(ctx, until) && ctx.now.mono < until {
            return ctx.wake(Some(until));
        }
        self.advance(ctx);
        if !self.started {
            return self.closed(ctx);
        }
        if self.sink.outlet.is_half_done() {
            let text = "not every batch was finished: the next start repeats rows, under their ids";
            self.note(ctx, true, text.to_owned());
        }
        self.entry.clean_stop = self.sink.outlet.is_empty();
        let generation = self.save_first(ctx);
        self.stage = Stage::Closing { generation };
    }

    /// The last position is on disk: the server is told, then both sessions end in order.
    pub(super) fn closed(&mut self, ctx: &mut Ctx<'_>) {
        if self.progress.confirm.is_some() {
            self.write_final_status(ctx);
            let conn = self.sessions.replication.conn;
            let frame = copy_done().to_vec();
            ctx.out.push(Command::Pg { conn, command: PgCommand::Write(frame) });
        }
        self.end_sessions(ctx);
        self.leave_slot(ctx);
        self.say(reason::DRAINED, "", ctx.now);
        self.stage = Stage::Ended;
    }

    /// Stops for good and at once; others go on. What is not acked is read again by the next start.
    pub(super) fn fail(&mut self, ctx: &mut Ctx<'_>, condition: Condition) {
        self.stop_reading(ctx, condition);
        self.end(ctx);
    }

    /// Stops for good at a change that cannot be taken. Those before it are sound: they are
    /// delivered and the position follows, or each start would send some of them again.
    pub(super) fn fail_at_change(&mut self, ctx: &mut Ctx<'_>, condition: Condition) {
        self.stop_reading(ctx, condition);
        self.touch(ctx);
        let until = ctx.now.mono + self.spec.plan.commit_stop_grace;
        self.stage = Stage::Failing { until };
        self.failing(ctx, until);
    }

    pub(super) fn failing(&mut self, ctx: &mut Ctx<'_>, until: Millis) {
        self.advance(ctx);
        let waits = match (ctx.draining, ctx.paused) {
            (true, _) => self.drain(ctx, until),
            (false, true) => self.sink.outlet.outstanding() > 0,
            (false, false) => !self.sink.outlet.is_empty(),
        };
        if waits && ctx.now.mono < until {
            return ctx.wake(Some(until));
        }
        self.end(ctx);
    }

    fn stop_reading(&mut self, ctx: &mut Ctx<'_>, condition: Condition) {
        self.error(condition.detail.clone());
        self.condition = condition;
        self.stop_passing(ctx, "the source stopped");
        self.end_sessions(ctx);
    }

    /// Lets go of what waits: others need the room.
    fn end(&mut self, ctx: &mut Ctx<'_>) {
        self.forget(ctx);
        self.empty(ctx);
        self.leave_slot(ctx);
        self.account(ctx);
        self.stage = Stage::Ended;
        if self.started {
            self.touch(ctx);
        }
    }

    /// Reads and sends nothing more until somebody says so.
    pub(super) fn rest(&mut self, ctx: &mut Ctx<'_>) {
        if matches!(self.stage, Stage::Paused) {
            return;
        }
        self.say(reason::PAUSED, "", ctx.now);
        self.end_sessions(ctx);
        // The daemon has one such slot: what fills it is read again when it goes on.
        if self.intake.holds_slot() {
            self.forget(ctx);
            self.leave_slot(ctx);
        }
        self.stage = Stage::Paused;
    }

    /// Begins again from the saved position, also after an error (T2).
    pub fn begin_again(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.draining || matches!(self.stage, Stage::Finishing { .. } | Stage::Closing { .. }) {
            return;
        }
        self.forget(ctx);
        self.end_sessions(ctx);
        self.backoff.reset();
        self.say(reason::CONNECTING, "", ctx.now);
        self.begin(ctx);
    }

    /// Everything that waits will be read again, from the position of the entry.
    pub(super) fn forget(&mut self, ctx: &mut Ctx<'_>) {
        self.stop_passing(ctx, "the source begins again from its saved position");
        self.sink.last = None;
        let last = self.sink.outlet.close(ctx.now.mono);
        self.sink.outlet.abandon(ctx.now.mono, last);
        self.progress.restart(&self.entry);
    }
}
