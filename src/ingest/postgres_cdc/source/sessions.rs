//! The two sessions with Postgres, and the periodic query that monitors the slot.
//!
//! WAL grows fastest while nobody reads it. A source that is paused or has failed therefore keeps
//! monitoring, each time with a short-lived session.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::FeedId;
use crate::config::CapturePlan;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::{PgConnError, PgConnId};
use crate::ingest::pg_session::{self, State};
use crate::ingest::postgres_cdc::headroom::Headroom;
use crate::ingest::postgres_cdc::setup::{Watch, watch_sql};
use crate::time::Millis;

/// Time between two queries of the slot.
const MONITOR_INTERVAL: Duration = Duration::from_secs(10);
/// The same after the query session has ended.
const MONITOR_RETRY: Duration = Duration::from_secs(2);
/// The same after a refused login, because many of those can lock an account.
const MONITOR_REFUSED: Duration = Duration::from_secs(900);
/// Older figures are not shown, because they could wrongly suggest that all is well.
const MONITOR_STALE: Duration = Duration::from_secs(60);

/// What a query is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Query {
    Setup,
    StartReplication,
    Slot,
    TableNames,
    CommitLog,
    /// Whether a table is still as set-up saw it.
    Shape,
    /// The tables that get a snapshot.
    Tables,
    /// The watermark of the chunk with this number.
    Watermark(u32),
}

/// One session.
pub(super) type Session = pg_session::Session<Query>;

/// Both sessions.
pub(super) struct Sessions {
    plan: Arc<CapturePlan>,
    pub query: Session,
    pub replication: Session,
    /// The slot's latest figures, and when they arrived.
    slot: Option<(Watch, Millis)>,
    headroom: Headroom,
    monitor_at: Millis,
    /// When the last query of the slot was sent.
    asked_at: Millis,
    /// When the last query that returned the end of the WAL was sent.
    pub wal_end_as_of: Option<Millis>,
}

impl Sessions {
    pub fn new(feed: FeedId, plan: Arc<CapturePlan>) -> Sessions {
        let [query, replication] = PgConnId::pair(feed).map(Session::new);
        let (monitor_at, asked_at) = (Millis(0), Millis(0));
        let (slot, headroom, wal_end_as_of) = Default::default();
        Sessions { plan, query, replication, slot, headroom, monitor_at, asked_at, wal_end_as_of }
    }

    /// The session of a connection, and whether it is the query session.
    pub fn of(&mut self, conn: PgConnId) -> (&mut Session, bool) {
        let is_query = conn == self.query.conn;
        (if is_query { &mut self.query } else { &mut self.replication }, is_query)
    }

    /// Dials the sessions that are down. Returns whether both are up.
    pub fn dial(&mut self, cx: &mut SourceCtx<'_>) -> bool {
        self.query.dial(cx, &self.plan.postgres, false);
        self.replication.dial(cx, &self.plan.postgres, true);
        self.query.is_up() && self.replication.is_up()
    }

    pub fn close(&mut self, cx: &mut SourceCtx<'_>) {
        self.replication.close(cx);
        self.query.close(cx);
        self.monitor_soon(cx.now.mono);
    }

    pub fn monitor_now(&mut self, now: Millis) {
        self.monitor_at = now;
    }

    pub fn monitor_soon(&mut self, now: Millis) {
        self.monitor_at = now + MONITOR_RETRY;
    }

    /// Queries the slot when that is due, followed by the query for the table names, if any.
    pub fn monitor(&mut self, cx: &mut SourceCtx<'_>, names: impl FnOnce() -> Option<String>) {
        if cx.now.mono >= self.monitor_at {
            self.monitor_at = cx.now.mono + MONITOR_INTERVAL;
            match &self.query.state {
                State::Up(server) if self.query.outstanding().is_none() => {
                    let sql = watch_sql(&self.plan.slot, server.version_num);
                    self.query.query(cx, Query::Slot, sql);
                    self.asked_at = cx.now.mono;
                    if let Some(sql) = names().filter(|_| !cx.is_idle) {
                        self.query.query(cx, Query::TableNames, sql);
                    }
                }
                State::Up(_) if cx.is_idle => self.query.close(cx),
                _ => self.query.dial(cx, &self.plan.postgres, false),
            }
        }
        cx.request(Action::Wake(self.monitor_at));
    }

    /// Takes the slot's figures, and warns when its `wal_status` turns alarming.
    pub fn handle_slot(&mut self, cx: &mut SourceCtx<'_>, slot: Option<Watch>) {
        if let Some(slot) = &slot
            && self.slot.as_ref().is_none_or(|(before, _)| before.wal_status != slot.wal_status)
            && let Some(finding) = slot.finding(&self.plan.slot)
        {
            cx.warn(format!("{}: {finding}", finding.code));
        }
        if let Some(slot) = &slot {
            self.headroom.record(cx.now.mono, slot);
            self.wal_end_as_of = Some(self.asked_at);
        }
        self.slot = slot.map(|slot| (slot, cx.now.mono));
        if cx.is_idle {
            self.query.close(cx);
        }
    }

    /// The monitoring session of an idle source has failed.
    pub fn handle_monitor_error(&mut self, cx: &mut SourceCtx<'_>, cause: &PgConnError) {
        if matches!(cause, PgConnError::Login { .. }) && cause.is_final() {
            cx.warn(format!("the slot cannot be monitored at the moment: {cause}"));
            self.monitor_at = cx.now.mono + MONITOR_REFUSED;
        }
    }

    /// The estimated time until the server may invalidate the slot.
    pub fn headroom(&self, now: Millis) -> Option<Duration> {
        self.headroom.estimate(&self.slot(now)?)
    }

    /// The slot's figures, if they are recent.
    pub fn slot(&self, now: Millis) -> Option<Watch> {
        self.slot.clone().filter(|(_, at)| now <= *at + MONITOR_STALE).map(|(slot, _)| slot)
    }
}
