//! Carries further start-up parameters of a Postgres login, such as `options`.
//!
//! [`PostgresPlan`] is a released type and cannot get new fields, so these parameters are appended
//! to its `application_name`. Each is preceded by a NUL character, which no parameter can contain.

use super::PostgresPlan;

const POOLED: &str = "pooled";

/// What the start-up message says besides the role and the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StartupParameters<'p> {
    pub application_name: &'p str,
    /// libpq's `options`; empty if there are none.
    pub options: &'p str,
    /// Other clients may share the server's session, so the login must not change its settings.
    pub may_be_pooled: bool,
}

impl StartupParameters<'_> {
    /// The value of [`PostgresPlan::application_name`].
    pub(super) fn pack(self) -> String {
        let pooled = if self.may_be_pooled { POOLED } else { "" };
        [self.application_name, self.options, pooled].join("\0").trim_end_matches('\0').to_owned()
    }
}

impl PostgresPlan {
    pub(crate) fn login(&self) -> StartupParameters<'_> {
        let mut parts = self.application_name.split('\0');
        let [application_name, options, pooled] = [(); 3].map(|()| parts.next().unwrap_or(""));
        StartupParameters { application_name, options, may_be_pooled: pooled == POOLED }
    }

    /// The plan of a client that keeps its settings local to each transaction.
    pub(crate) fn into_pooled(self) -> PostgresPlan {
        let application_name = StartupParameters { may_be_pooled: true, ..self.login() }.pack();
        PostgresPlan { application_name, ..self }
    }
}
