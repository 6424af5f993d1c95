//! Keeps the released ways to connect to Postgres, which take only a [`PostgresPlan`].
//!
//! Such a plan carries the further start-up parameters at the end of its `application_name`. Each
//! is preceded by a NUL character, which no parameter can contain.

use std::rc::Rc;
use std::sync::Arc;

use crate::config::{ConnInfoError, PostgresLogin, PostgresPlan};
use crate::shard::driver::pg::conn::{PgConn, PgConnSpec};
use crate::shard::driver::pg::link::PgLink;
use crate::shard::driver::queue::EventQueue;
use crate::shard::driver::resolve::Resolver;
use crate::shard::event::{PgConnError, PgConnId};

const POOLED: &str = "pooled";

impl PostgresLogin {
    pub(super) fn pack(&self) -> PostgresPlan {
        let pooled = if self.may_be_pooled { POOLED } else { "" };
        let packed = format!("{}\0{}\0{pooled}", self.plan.application_name, self.options);
        let application_name = packed.trim_end_matches('\0').to_owned();
        PostgresPlan { application_name, ..self.plan.clone() }
    }
}

impl PostgresPlan {
    /// Parses a connection string. `password` is the separate configuration key, and overrides a
    /// password in the string.
    pub fn parse(connection: &str, password: Option<&str>) -> Result<PostgresPlan, ConnInfoError> {
        Ok(PostgresLogin::parse(connection, password)?.pack())
    }

    pub(super) fn unpack(&self) -> Arc<PostgresLogin> {
        let mut parts = self.application_name.split('\0');
        let application_name = parts.next().unwrap_or_default().to_owned();
        let options = parts.next().unwrap_or_default().to_owned();
        let may_be_pooled = parts.next() == Some(POOLED);
        let plan = PostgresPlan { application_name, ..self.clone() };
        Arc::new(PostgresLogin { plan, options, may_be_pooled })
    }
}

/// What a connection needs from its thread.
pub struct PgDial {
    /// The id under which the connection's events are reported.
    pub conn: PgConnId,
    /// The server's address and login.
    pub plan: Arc<PostgresPlan>,
    /// Whether to open a replication connection instead of an ordinary one.
    pub replication: bool,
    /// The queue that receives the connection's events.
    pub events: Rc<EventQueue>,
    /// Resolves host names.
    pub resolver: Rc<Resolver>,
}

impl PgConn {
    /// Starts to connect and to log in. The result arrives as an event.
    pub fn open(dial: PgDial) -> PgConn {
        let PgDial { conn, plan, replication, events, resolver } = dial;
        PgConn::dial(PgConnSpec { conn, login: plan.unpack(), replication, events, resolver })
    }
}

impl PgLink {
    /// Dials and logs in.
    pub async fn connect(
        plan: Arc<PostgresPlan>,
        replication: bool,
        resolver: Rc<Resolver>,
    ) -> Result<PgLink, PgConnError> {
        PgLink::open(plan.unpack(), replication, resolver).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_survives_its_released_form() {
        for (keys, packed) in [("", "tidegate"), ("application_name=a options=-cb=c", "a\0-cb=c")] {
            let login = PostgresLogin::parse(&format!("host=h user=u {keys}"), None).unwrap();
            assert_eq!(login.pack().application_name, packed);
            for login in [login.clone(), login.into_pooled()] {
                assert_eq!(*login.pack().unpack(), login);
            }
        }
    }
}
