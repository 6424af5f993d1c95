//! The two sessions with Postgres, and the periodic query that monitors the replication slot.
//!
//! The server retains more and more WAL while nobody reads from the replication slot. A source that
//! is paused or has failed therefore keeps monitoring, each time with a short-lived session.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::FeedId;
use crate::config::CaptureSettings;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::pg_io::{PgConnError, PgConnId};
use crate::ingest::pg_session::{self, State};
use crate::ingest::postgres_cdc::headroom::Headroom;
use crate::ingest::postgres_cdc::setup::{Watch, watch_sql};
use crate::time::Millis;

/// The interval at which the replication slot's state is queried.
const SLOT_QUERY_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before the next query of the replication slot, after the query session has ended.
const SLOT_QUERY_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The delay before the next attempt after a refused login. It is long because many failed logins
/// can lock an account.
const REFUSED_LOGIN_RETRY_DELAY: Duration = Duration::from_secs(900);
/// A status of the replication slot that is older than this is not shown, because it could wrongly
/// suggest that all is well.
const MAX_SLOT_STATUS_AGE: Duration = Duration::from_secs(60);

/// The purpose of a query, which decides who handles its result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CaptureQueryPurpose {
    Setup,
    StartReplication,
    Slot,
    TableNames,
    CommitLog,
    /// Checks whether a table still has the definition that set-up saw.
    Shape,
    /// Looks up the primary key of a table with REPLICA IDENTITY FULL.
    PrimaryKey,
    /// Lists the tables that need a snapshot.
    Tables,
    /// Writes the snapshot watermark of the chunk with this number. That is a logical message,
    /// which marks the point in the replication stream at which the chunk may be sent.
    Watermark(u32),
    /// Writes the watermark that the TRUNCATE of a repair waits for.
    TruncateWatermark,
    /// Looks for a row that has outlasted the former file of the table partition with this OID.
    Survivor(u32),
}

/// A connection to Postgres, with the purposes of its outstanding queries.
pub(super) type CaptureSession = pg_session::Session<CaptureQueryPurpose>;

/// A capture's two connections: one for ordinary queries, and one for replication.
pub(super) struct CaptureSessions {
    plan: Arc<CaptureSettings>,
    pub query_session: CaptureSession,
    pub replication_session: CaptureSession,
    /// The result of the latest query of the replication slot, and when it arrived.
    latest_slot_status: Option<(Watch, Millis)>,
    slot_invalidation_estimate: Headroom,
    next_slot_query_at: Millis,
    /// When the last query of the replication slot was sent.
    slot_queried_at: Millis,
    /// When the latest query that returned the end of the WAL was sent. The lag is known as of that
    /// time.
    pub wal_end_queried_at: Option<Millis>,
}

impl CaptureSessions {
    pub fn new(feed: FeedId, plan: Arc<CaptureSettings>) -> CaptureSessions {
        let [query, replication] = PgConnId::pair(feed).map(CaptureSession::new);
        let monitor_at = Millis(0);
        let slot_queried_at = Millis(0);
        let (slot, headroom, wal_end_as_of) = Default::default();
        CaptureSessions {
            plan,
            query_session: query,
            replication_session: replication,
            latest_slot_status: slot,
            slot_invalidation_estimate: headroom,
            next_slot_query_at: monitor_at,
            slot_queried_at,
            wal_end_queried_at: wal_end_as_of,
        }
    }

    /// The session that uses this connection, and whether it is the query session.
    pub fn session_of_connection(&mut self, conn: PgConnId) -> (&mut CaptureSession, bool) {
        let is_query = conn == self.query_session.conn;
        (if is_query { &mut self.query_session } else { &mut self.replication_session }, is_query)
    }

    /// Dials the sessions that are down. Returns whether both are up.
    pub fn connect_missing_sessions(&mut self, cx: &mut SourceCtx<'_>) -> bool {
        self.query_session.dial(cx, &self.plan.postgres, false);
        self.replication_session.dial(cx, &self.plan.postgres, true);
        self.query_session.is_up() && self.replication_session.is_up()
    }

    pub fn close(&mut self, cx: &mut SourceCtx<'_>) {
        self.replication_session.close(cx);
        self.query_session.close(cx);
        self.schedule_slot_query_soon(cx.now.mono);
    }

    pub fn schedule_slot_query_now(&mut self, now: Millis) {
        self.next_slot_query_at = now;
    }

    pub fn schedule_slot_query_soon(&mut self, now: Millis) {
        self.next_slot_query_at = now + SLOT_QUERY_RETRY_DELAY;
    }

    /// Queries the replication slot's state when that is due. It then also runs the catalog query
    /// that `names` returns, if any.
    pub fn query_slot_if_due(
        &mut self,
        cx: &mut SourceCtx<'_>,
        names: impl FnOnce() -> Option<String>,
    ) {
        if cx.now.mono >= self.next_slot_query_at {
            self.next_slot_query_at = cx.now.mono + SLOT_QUERY_INTERVAL;
            match &self.query_session.state {
                State::Up(server) if self.query_session.outstanding().is_none() => {
                    let sql = watch_sql(&self.plan.slot, server.version_num);
                    self.query_session.query(cx, CaptureQueryPurpose::Slot, sql);
                    self.slot_queried_at = cx.now.mono;
                    if let Some(sql) = names().filter(|_| !cx.is_idle) {
                        self.query_session.query(cx, CaptureQueryPurpose::TableNames, sql);
                    }
                }
                State::Up(_) if cx.is_idle => self.query_session.close(cx),
                _ => self.query_session.dial(cx, &self.plan.postgres, false),
            }
        }
        cx.request(Action::Wake(self.next_slot_query_at));
    }

    /// Stores the result of a query of the replication slot, and warns when its `wal_status` shows
    /// that the server may remove needed WAL.
    pub fn handle_replication_slot_status(&mut self, cx: &mut SourceCtx<'_>, slot: Option<Watch>) {
        if let Some(slot) = &slot
            && self
                .latest_slot_status
                .as_ref()
                .is_none_or(|(before, _)| before.wal_status != slot.wal_status)
            && let Some(finding) = slot.finding(&self.plan.slot)
        {
            cx.warn(format!("{}: {finding}", finding.code));
        }
        if let Some(slot) = &slot {
            self.slot_invalidation_estimate.record(cx.now.mono, slot);
            self.wal_end_queried_at = Some(self.slot_queried_at);
        }
        self.latest_slot_status = slot.map(|slot| (slot, cx.now.mono));
        if cx.is_idle {
            self.query_session.close(cx);
        }
    }

    /// Handles the failure of the session with which a paused or failed source monitors its
    /// replication slot.
    pub fn handle_slot_monitor_error(&mut self, cx: &mut SourceCtx<'_>, cause: &PgConnError) {
        if matches!(cause, PgConnError::Login { .. }) && cause.is_final() {
            cx.warn(format!("the slot cannot be monitored at the moment: {cause}"));
            self.next_slot_query_at = cx.now.mono + REFUSED_LOGIN_RETRY_DELAY;
        }
    }

    /// The estimated time until the server may invalidate the replication slot.
    pub fn slot_invalidation_estimate(&self, now: Millis) -> Option<Duration> {
        self.slot_invalidation_estimate.estimate(&self.latest_slot_status(now)?)
    }

    /// The result of the latest query of the replication slot, unless it is older than
    /// [`MAX_SLOT_STATUS_AGE`].
    pub fn latest_slot_status(&self, now: Millis) -> Option<Watch> {
        self.latest_slot_status
            .clone()
            .filter(|(_, at)| now <= *at + MAX_SLOT_STATUS_AGE)
            .map(|(slot, _)| slot)
    }
}
