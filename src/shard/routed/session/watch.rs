//! Looks at what the slot keeps from being removed (P11), and whether any table is missed.
//!
//! The log grows most while nobody reads: a capture that is paused or has stopped for an error
//! looks too, each time with a session that it ends again.

use super::{Asked, Capture, Sessions, Stage, State};
use crate::ingest::postgres_cdc::setup::{Watch, watch_sql};
use crate::shard::event::{Command, PgCommand, PgConnError};
use crate::shard::pipeline::context::Ctx;
use crate::time::Millis;

/// Time between two looks.
const INTERVAL_MS: u64 = 10_000;
/// The same behind a refused login: many of those lock an account.
const REFUSED_MS: u64 = 900_000;
/// Older figures are not shown: none are better than those that say all is well.
const STALE_MS: u64 = 60_000;

impl Sessions {
    /// What the server said of the slot, if that was lately.
    pub fn wal(&self, now: Millis) -> Option<Watch> {
        self.wal.clone().filter(|(_, at)| now.0 <= at.0 + STALE_MS).map(|(wal, _)| wal)
    }
}

impl Capture {
    /// Asks, if it is time to.
    pub fn watch_wal(&mut self, ctx: &mut Ctx<'_>) {
        let is_idle = self.is_idle(ctx);
        if !matches!(self.stage, Stage::Streaming) && !is_idle {
            return;
        }
        if ctx.now.mono < self.sessions.watch_at {
            return ctx.wake(Some(self.sessions.watch_at));
        }
        self.sessions.watch_at = Millis(ctx.now.mono.0 + INTERVAL_MS);
        ctx.wake(Some(self.sessions.watch_at));
        let names = self.names().sql(&self.entry.tables).filter(|_| !is_idle);
        let session = &mut self.sessions.query;
        match session.state {
            State::Up(ref server) if session.asked.is_empty() => {
                let sql = watch_sql(&self.spec.plan.slot, server.version_num);
                session.ask(ctx, Asked::Wal, sql);
                if let Some(sql) = names {
                    session.ask(ctx, Asked::Names, sql);
                }
            }
            State::Up(_) if is_idle => session.close(ctx),
            State::Down => {
                session.state = State::Dialling;
                let plan = self.spec.plan.postgres.clone();
                let command = PgCommand::Connect { plan, replication: false };
                ctx.out.push(Command::Pg { conn: session.conn, command });
            }
            _ => {}
        }
    }

    /// The answer. What is alarming about it is said when it begins to be so.
    pub(super) fn watched(&mut self, ctx: &mut Ctx<'_>, wal: Option<Watch>) {
        if let Some(wal) = &wal {
            let before = self.sessions.wal.as_ref();
            let is_news = before.is_none_or(|(before, _)| before.wal_status != wal.wal_status);
            if let Some(finding) = wal.finding(&self.spec.plan.slot).filter(|_| is_news) {
                self.note(ctx, true, format!("{}: {finding}", finding.code));
            }
            self.progress.log_ends(wal.wal_end);
        }
        self.sessions.wal = wal.map(|wal| (wal, ctx.now.mono));
        if self.is_idle(ctx) {
            self.sessions.query.close(ctx);
        }
    }

    /// The session for the look of a capture that does not read did not come about.
    pub(super) fn look_failed(&mut self, ctx: &mut Ctx<'_>, cause: &PgConnError) {
        if matches!(cause, PgConnError::Login { .. }) && cause.is_final() {
            self.note(ctx, true, format!("the slot is not watched for now: {cause}"));
            self.sessions.watch_at = Millis(ctx.now.mono.0 + REFUSED_MS);
        }
    }

    /// It waits for an operator.
    fn is_idle(&self, ctx: &Ctx<'_>) -> bool {
        matches!(self.stage, Stage::Paused | Stage::Ended) && !ctx.draining
    }
}
