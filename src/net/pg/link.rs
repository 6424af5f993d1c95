//! A request-response interface to Postgres for the control thread and the command line. It uses
//! the same connection code as the shards, but exposes neither copies nor events.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::conn::{PgConn, PgConnSpec};
use crate::config::PostgresPlan;
use crate::ingest::pg_io::{PgCommand, PgConnError, PgConnId, PgEvent};
use crate::net::resolve::Resolver;
use crate::os::queue::EventQueue;
use crate::os::wake::with_alarm;
use crate::pg_wire::ServerError;
use crate::pg_wire::query::Rows;
use crate::pg_wire::startup::ServerInfo;

const CONN: PgConnId = PgConnId(0);

/// A connection that is up.
pub struct PgLink {
    conn: PgConn,
    events: Rc<EventQueue<(PgConnId, PgEvent)>>,
    info: ServerInfo,
    ended: Option<PgConnError>,
}

/// Why a query has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PgLinkError {
    /// The server refused the statement. The connection remains usable.
    #[error(transparent)]
    Server(#[from] ServerError),
    /// The connection is down.
    #[error(transparent)]
    Conn(#[from] PgConnError),
    /// No answer in time; the connection is closed.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
}

impl PgLink {
    /// Dials and logs in.
    pub async fn open(
        login: Arc<PostgresPlan>,
        replication: bool,
        resolver: Rc<Resolver>,
    ) -> Result<PgLink, PgConnError> {
        let events = Rc::new(EventQueue::default());
        let conn = PgConn::dial(PgConnSpec {
            conn: CONN,
            login,
            replication,
            events: events.sink(),
            resolver,
        });
        loop {
            match events.next_input().await {
                (_, PgEvent::Up(info)) => {
                    return Ok(PgLink { conn, events, info: *info, ended: None });
                }
                (_, PgEvent::Down(cause)) => return Err(cause),
                _ => {}
            }
        }
    }

    /// Information about the connected server.
    pub fn server(&self) -> &ServerInfo {
        &self.info
    }

    /// Sends a simple or an extended query. Several may be outstanding, and are answered in order.
    pub fn send(&self, command: PgCommand) {
        if self.ended.is_none() {
            self.conn.command(command);
        }
    }

    async fn answer(&mut self) -> Result<Vec<Rows>, PgLinkError> {
        if let Some(cause) = &self.ended {
            return Err(cause.clone().into());
        }
        loop {
            match self.events.next_input().await {
                (_, PgEvent::Answer(answer)) => return Ok(answer?),
                (_, PgEvent::CopyStarted) => {
                    // This interface cannot read a copy.
                    let why = "a query unexpectedly started COPY mode".to_owned();
                    self.close().await;
                    return Err(PgConnError::Protocol(why).into());
                }
                (_, PgEvent::Down(cause)) => {
                    self.ended = Some(cause.clone());
                    return Err(cause.into());
                }
                _ => {}
            }
        }
    }

    /// Waits at most `limit` for the answer to the oldest outstanding query.
    pub async fn answer_within(&mut self, limit: Duration) -> Result<Vec<Rows>, PgLinkError> {
        let expired = std::cell::Cell::new(false);
        let conn = self.conn.clone();
        let expire = || {
            expired.set(true);
            conn.close();
        };
        let outcome = with_alarm(self.answer(), monoio::time::sleep(limit), expire).await;
        match outcome {
            Err(PgLinkError::Conn(PgConnError::Closed)) if expired.get() => {
                Err(PgLinkError::TimedOut(limit))
            }
            outcome => outcome,
        }
    }

    /// Closes the connection and waits for its end.
    pub async fn close(&mut self) {
        if self.ended.is_some() {
            return;
        }
        self.conn.close();
        loop {
            if let (_, PgEvent::Down(cause)) = self.events.next_input().await {
                self.ended = Some(cause);
                return;
            }
        }
    }
}

impl Drop for PgLink {
    /// Starts closing the connection, without waiting.
    fn drop(&mut self) {
        self.conn.close();
    }
}
