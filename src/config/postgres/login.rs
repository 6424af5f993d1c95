//! The settings with which the daemon opens a session with Postgres.

use std::ops::Deref;

use super::{ConnInfoError, PostgresPlan, conninfo, error, parameters};
use crate::secret::Secret;

/// A [`PostgresPlan`], with the start-up parameters for which that released type has no fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PostgresLogin {
    pub plan: PostgresPlan,
    /// libpq's `options`; empty if there are none.
    pub options: String,
    /// Other clients may share the server's session, so the login must not change its settings.
    pub may_be_pooled: bool,
}

impl PostgresLogin {
    /// Parses a connection string. `password` is the separate configuration key, and overrides a
    /// password in the string.
    pub fn parse(connection: &str, password: Option<&str>) -> Result<PostgresLogin, ConnInfoError> {
        let mut login = parameters::interpret(conninfo::read(connection)?)?;
        let usable = password.filter(|password| !password.is_empty());
        if usable.is_some_and(|password| password.contains('\0')) {
            return Err(error("a password with a NUL in it", "text", "correct the password"));
        }
        login.plan.password = usable.map(Secret::from).or(login.plan.password);
        Ok(login)
    }

    /// The login of a client that keeps its settings local to each transaction.
    pub fn into_pooled(self) -> PostgresLogin {
        PostgresLogin { may_be_pooled: true, ..self }
    }
}

impl Deref for PostgresLogin {
    type Target = PostgresPlan;

    fn deref(&self) -> &PostgresPlan {
        &self.plan
    }
}
