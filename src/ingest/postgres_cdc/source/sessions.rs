//! The two sessions with Postgres, and the periodic query that monitors the slot.
//!
//! WAL grows fastest while nobody reads it. A source that is paused or has failed therefore keeps
//! monitoring, each time with a short-lived session.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::FeedId;
use crate::config::CapturePlan;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId};
use crate::ingest::postgres_cdc::setup::{Watch, watch_sql};
use crate::pg_wire::startup::ServerInfo;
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
}

enum State {
    Down,
    Dialling,
    Up(Box<ServerInfo>),
    Closing,
}

/// One session.
pub(super) struct Session {
    conn: PgConnId,
    state: State,
    /// Queries without an answer, oldest first.
    queries: VecDeque<Query>,
}

impl Session {
    pub fn command(&self, cx: &mut SourceCtx<'_>, command: PgCommand) {
        cx.request(Action::Pg(self.conn, command));
    }

    pub fn query(&mut self, cx: &mut SourceCtx<'_>, purpose: Query, sql: String) {
        self.queries.push_back(purpose);
        self.command(cx, PgCommand::Query(sql));
    }

    /// Sends the query unless the session is down or the query is outstanding.
    pub fn query_once(&mut self, cx: &mut SourceCtx<'_>, purpose: Query, sql: String) {
        if self.is_up() && !self.queries.contains(&purpose) {
            self.query(cx, purpose, sql);
        }
    }

    /// The purpose of the query that was just answered.
    pub fn answered(&mut self) -> Option<Query> {
        self.queries.pop_front()
    }

    pub fn handle_up(&mut self, server: Box<ServerInfo>) {
        self.state = State::Up(server);
    }

    pub fn handle_down(&mut self) {
        self.state = State::Down;
        self.queries.clear();
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.state, State::Closing | State::Down)
    }

    fn is_up(&self) -> bool {
        matches!(self.state, State::Up(_))
    }

    fn dial(&mut self, cx: &mut SourceCtx<'_>, plan: &CapturePlan, replication: bool) {
        if matches!(self.state, State::Down) {
            self.state = State::Dialling;
            self.command(cx, PgCommand::Connect { plan: plan.postgres.clone(), replication });
        }
    }

    fn close(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.is_closed() {
            self.state = State::Closing;
            self.command(cx, PgCommand::Close);
        }
    }
}

/// Both sessions.
pub(super) struct Sessions {
    plan: Arc<CapturePlan>,
    pub query: Session,
    pub replication: Session,
    /// The slot's latest figures, and when they arrived.
    slot: Option<(Watch, Millis)>,
    monitor_at: Millis,
}

impl Sessions {
    pub fn new(feed: FeedId, plan: Arc<CapturePlan>) -> Sessions {
        let session = |conn| Session { conn, state: State::Down, queries: VecDeque::new() };
        let [query, replication] = PgConnId::pair(feed).map(session);
        Sessions { plan, query, replication, slot: None, monitor_at: Millis(0) }
    }

    /// The session of a connection, and whether it is the query session.
    pub fn of(&mut self, conn: PgConnId) -> (&mut Session, bool) {
        let is_query = conn == self.query.conn;
        (if is_query { &mut self.query } else { &mut self.replication }, is_query)
    }

    /// Dials the sessions that are down. Returns whether both are up.
    pub fn dial(&mut self, cx: &mut SourceCtx<'_>) -> bool {
        self.query.dial(cx, &self.plan, false);
        self.replication.dial(cx, &self.plan, true);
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
                State::Up(server) if self.query.queries.is_empty() => {
                    let sql = watch_sql(&self.plan.slot, server.version_num);
                    self.query.query(cx, Query::Slot, sql);
                    if let Some(sql) = names().filter(|_| !cx.is_idle) {
                        self.query.query(cx, Query::TableNames, sql);
                    }
                }
                State::Up(_) if cx.is_idle => self.query.close(cx),
                _ => self.query.dial(cx, &self.plan, false),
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
        self.slot = slot.map(|slot| (slot, cx.now.mono));
        if cx.is_idle {
            self.query.close(cx);
        }
    }

    /// The monitoring session of an idle source has failed.
    pub fn handle_monitor_error(&mut self, cx: &mut SourceCtx<'_>, cause: &PgConnError) {
        if matches!(cause, PgConnError::Login { .. }) && cause.is_final() {
            cx.warn(format!("the slot is not watched for now: {cause}"));
            self.monitor_at = cx.now.mono + MONITOR_REFUSED;
        }
    }

    /// The slot's figures, if they are recent.
    pub fn slot(&self, now: Millis) -> Option<Watch> {
        self.slot.clone().filter(|(_, at)| now <= *at + MONITOR_STALE).map(|(slot, _)| slot)
    }
}
