//! One capture: a replication slot read in order, its rows sent to their destinations, its
//! position moved when all of them are acked (P1, P2, A8, C2).
//!
//! ```text
//! Dialling ─▶ SettingUp ─▶ Saving ─▶ Starting ─▶ Streaming ◀─ chunks, acks, saves, keepalives
//!     ▲                                              │
//!     └────────────────── Held ◀─────────────────────┘ the session ended
//! ```
//! [`session`] talks to Postgres, [`intake`] reads chunks, [`sink`] turns rows into batches,
//! [`outflow`] sends them, [`LeaderCache`] finds the node that takes them, [`progress`] moves the
//! position. What was read outlives a lost session: the next one goes on behind it.

mod branch;
mod give_up;
mod halt;
mod intake;
mod items;
mod outflow;
mod press;
mod progress;
mod session;
mod show;
mod sink;
mod tables;
#[cfg(test)]
mod tests;

use self::intake::Intake;
pub use self::press::RoutingBenchmark;
use self::progress::Progress;
use self::session::Sessions;
use self::sink::Sink;
use super::cluster::leader_cache::LeaderCache;
use super::cluster::rotation::Dialer;
use super::pipeline::budget::Reservation;
use crate::batch::FeedId;
use crate::commit::policy::Backoff;
use crate::ingest::postgres_cdc::setup::Setup;
use crate::pg_wire::Lsn;
use crate::shard::event::{CaptureSpec, Command, ConnError, ConnId, PgConnId, PgEvent, ToControl};
use crate::shard::pipeline::context::Ctx;
use crate::statefile::{CaptureState, LsnGap};
use crate::status::reason::{self, Reason};
use crate::status::{Condition, condition};
use crate::time::{Millis, Now};

/// Where a capture stands.
enum Stage {
    /// Both sessions are being made.
    Dialling,
    /// Slot and publication are made or looked at.
    SettingUp(Box<Setup>),
    /// What was found is being saved; then the stream is started.
    Saving { generation: u64 },
    /// START_REPLICATION is out.
    Starting,
    /// Reading.
    Streaming,
    /// Tries again at this time.
    Held { until: Millis },
    /// Rests by the operator's word.
    Paused,
    /// Draining: sends that are out are awaited until then.
    Finishing { until: Millis },
    /// Reading met an error for good: what was read before it is delivered, until then.
    Failing { until: Millis },
    /// The last save of an orderly stop.
    Closing { generation: u64 },
    /// Drained, or stopped by an error.
    Ended,
}

/// A capture.
pub(crate) struct Capture {
    pub spec: CaptureSpec,
    pub entry: CaptureState,
    /// The entry says something: it was saved, or its start is resolved.
    pub started: bool,
    stage: Stage,
    backoff: Backoff,
    sessions: Sessions,
    intake: Intake,
    sink: Sink,
    conns: Vec<ConnId>,
    leaders: LeaderCache,
    progress: Progress,
    holding: Reservation,
    condition: Condition,
    last_error: String,
    /// Why no connection to the destination cluster is up, as far as is known.
    unreachable: Option<ConnError>,
    /// Orders to be answered when their outcome is on disk.
    given_up: Vec<give_up::GivenUp>,
    passing: Option<give_up::Passing>,
}

impl Capture {
    /// A capture that begins, with its connections to the destination cluster.
    pub fn new(spec: CaptureSpec, ctx: &mut Ctx<'_>) -> Capture {
        let plan = &spec.plan;
        let started = spec.saved.is_some();
        let entry = spec.saved.clone().unwrap_or_else(|| fresh_entry(&spec));
        let backoff = || Backoff::new(plan.retry_interval, plan.max_retry_interval);
        let (source, cluster) = (plan.key.clone(), plan.to.clone());
        let dialer = Dialer { feed: spec.id, source, cluster, backoff: backoff() };
        let conns = (0..outflow::CONNECTIONS).map(|_| dialer.assign(ctx, None)).collect();
        let mut sink = Sink::new(plan, &entry.routed);
        sink.outlet.start(ctx.now.mono);
        Capture {
            started,
            stage: Stage::Dialling,
            backoff: backoff(),
            sessions: Sessions::new(spec.id),
            intake: Intake::default(),
            progress: Progress::new(&entry, ctx.now),
            sink,
            conns,
            leaders: LeaderCache::new(dialer, outflow::CONNECTIONS),
            holding: Reservation::default(),
            condition: condition(reason::CONNECTING, String::new(), ctx.now),
            last_error: String::new(),
            unreachable: None,
            given_up: Vec::new(),
            passing: None,
            entry,
            spec,
        }
    }

    /// Nothing more will happen.
    pub fn is_ended(&self) -> bool {
        matches!(self.stage, Stage::Ended)
    }

    /// Closes the sessions and returns all buffer memory before the feed is dropped.
    pub fn release_all(&mut self, ctx: &mut Ctx<'_>) {
        self.end_sessions(ctx);
        ctx.budget.release(&mut self.holding);
        ctx.budget.hold_slot(&mut self.holding, None);
    }

    /// Nothing more is read, unless it is begun again.
    pub fn has_stopped(&self) -> bool {
        matches!(self.stage, Stage::Failing { .. } | Stage::Ended)
    }

    /// Takes a turn: does whatever the stage allows now.
    pub fn turn(&mut self, ctx: &mut Ctx<'_>) {
        self.answer_orders(ctx);
        let is_stopping = matches!(self.stage, Stage::Finishing { .. } | Stage::Closing { .. });
        if let Stage::Failing { until } = self.stage {
            self.failing(ctx, until);
        } else if ctx.draining && !is_stopping {
            self.finish(ctx);
        } else if ctx.paused && !ctx.draining && !self.is_ended() {
            self.rest(ctx);
        }
        match self.stage {
            Stage::Held { until } if ctx.now.mono >= until => self.begin(ctx),
            Stage::Held { until } => ctx.wake(Some(until)),
            Stage::Paused if !ctx.paused => self.begin(ctx),
            Stage::Dialling => self.dial(ctx),
            Stage::SettingUp(_) => self.set_up_tick(ctx),
            Stage::Saving { generation } if ctx.lane.reached(generation) => self.start_stream(ctx),
            Stage::Finishing { until } => self.finishing(ctx, until),
            Stage::Closing { generation } if ctx.lane.reached(generation) => self.closed(ctx),
            _ => {}
        }
        self.flow(ctx);
        self.pace_saves(ctx);
    }

    /// Everything that goes on in every stage: sends, look-ups, positions, then more to read.
    fn flow(&mut self, ctx: &mut Ctx<'_>) {
        if self.is_ended() {
            self.watch_wal(ctx);
            return self.account(ctx);
        }
        self.read_on(ctx);
        self.close_on_time(ctx);
        self.send_on(ctx);
        self.advance(ctx);
        self.account(ctx);
        self.grant(ctx);
        self.tell(ctx);
        let at = self.sink.outlet.wake_at();
        ctx.wake(at);
        self.watch_wal(ctx);
    }

    /// News of one of the sessions with Postgres.
    pub fn postgres(&mut self, ctx: &mut Ctx<'_>, conn: PgConnId, event: PgEvent) {
        self.session_event(ctx, conn, event);
    }

    /// A connection to the destination cluster came up or went down.
    pub fn connection_lost(&mut self, ctx: &mut Ctx<'_>, cause: &ConnError) {
        let ours = matches!(cause, ConnError::Closed | ConnError::TooLarge { .. });
        if ours || self.has_stopped() {
            return;
        }
        self.error(cause.to_string());
        self.progress.failed();
        self.unreachable = self.any_up(ctx).is_none().then(|| cause.clone());
    }

    /// Tries again from the start after a pause.
    fn hold(&mut self, ctx: &mut Ctx<'_>, reason: Reason, detail: String) {
        self.error(detail.clone());
        self.progress.failed();
        self.say(reason, detail, ctx.now);
        self.end_sessions(ctx);
        self.stage = Stage::Held { until: ctx.now.mono + self.backoff.failed(ctx.rng) };
    }

    /// The entry changed and nothing may go on before that is on disk.
    fn save_first(&mut self, ctx: &mut Ctx<'_>) -> u64 {
        self.entry.sequence += 1;
        self.started = true;
        ctx.lane.barrier()
    }

    /// The entry changed: the next save carries it.
    fn touch(&mut self, ctx: &mut Ctx<'_>) {
        self.entry.sequence += 1;
        ctx.lane.mark();
    }

    /// Records a gap.
    fn missing(&mut self, ctx: &Ctx<'_>, first: Lsn, last: Lsn, why: String) {
        let found_at = ctx.now.wall.0;
        self.entry.record_gap(LsnGap { first: first.0, last: last.0, found_at, why });
    }

    /// Something for the log.
    fn note(&self, ctx: &mut Ctx<'_>, unusual: bool, text: String) {
        let source = self.spec.plan.key.clone();
        ctx.out.push(Command::Control(ToControl::Note { source, unusual, text }));
    }

    fn error(&mut self, detail: impl Into<String>) {
        self.entry.counters.errors += 1;
        self.last_error = detail.into();
    }

    fn say(&mut self, reason: Reason, detail: impl Into<String>, now: Now) {
        let fresh = condition(reason, detail.into(), now);
        if (fresh.status, fresh.reason) == (self.condition.status, self.condition.reason) {
            self.condition.detail = fresh.detail;
        } else {
            self.condition = fresh;
        }
    }
}

/// The feed whose session this is.
pub(crate) fn feed_of(conn: PgConnId) -> FeedId {
    Sessions::feed_of(conn)
}

fn fresh_entry(spec: &CaptureSpec) -> CaptureState {
    let plan = &spec.plan;
    CaptureState {
        slot: plan.slot.clone(),
        database: plan.postgres.database.clone(),
        decoder: plan.decoder.as_str().to_owned(),
        publication: plan.publication.clone(),
        epoch: 0,
        sequence: 0,
        system_id: 0,
        timeline: 0,
        end_lsn: 0,
        unfinished: None,
        clean_stop: false,
        counters: Default::default(),
        gaps: Vec::new(),
        last_abandon_at: 0,
        routed: Vec::new(),
        tables: Vec::new(),
        destinations: Default::default(),
    }
}
