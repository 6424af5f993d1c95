//! Defines a *finding*: a problem or a remark that results from checking a Postgres database
//! against a source's configuration. Each finding has a stable code for programs, the state that
//! was found, the state that was expected, and advice for the operator.

use std::fmt;

use super::fix::Fix;
use crate::config::{AcceptedRisks, Risk, TableName};
use crate::pg_wire::ServerError;
use crate::status::advice::sql_name;
use crate::status::problem::{Problem, TO_DO};
use crate::status::reason::Reason;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Information that needs no action.
    Info,
    /// A risk that does not prevent the start.
    Warning,
    /// Prevents the start, but may clear by itself.
    Wait,
    /// Prevents the start until an operator acts.
    Refusal,
}

/// One finding of set-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// A stable code for programs, such as `slot_lost`.
    pub code: &'static str,
    /// The severity.
    pub level: Level,
    /// The state that was found.
    pub found: String,
    /// The expected state.
    pub wanted: String,
    /// What to do. Reports fill in placeholders such as `<source>`.
    pub fix: Fix,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fix = self.fix.to_string();
        let parts = [("", &self.found), ("; expected ", &self.wanted), (TO_DO, &fix)];
        let mut parts = parts.into_iter().filter(|(_, text)| !text.is_empty());
        parts.try_for_each(|(words, text)| write!(f, "{words}{text}"))
    }
}

impl Finding {
    pub(crate) fn new(
        level: Level,
        code: &'static str,
        found: impl Into<String>,
        wanted: impl Into<String>,
        fix: impl Into<Fix>,
    ) -> Finding {
        let found = found.into();
        let wanted = wanted.into();
        let fix = fix.into();
        Finding { code, level, found, wanted, fix }
    }

    pub(crate) fn refusal(
        code: &'static str,
        found: impl Into<String>,
        wanted: impl Into<String>,
        fix: impl Into<Fix>,
    ) -> Finding {
        Finding::new(Level::Refusal, code, found, wanted, fix)
    }

    /// The finding for a risk. It is a refusal, or only a warning if the risk is `accepted`.
    pub(crate) fn of_risk(
        risk: Risk,
        accepted: &AcceptedRisks,
        found: impl Into<String>,
        wanted: impl Into<String>,
        fix: impl Into<Fix>,
    ) -> Finding {
        let fix: Fix = fix.into();
        if accepted.has(risk) {
            return Finding::new(Level::Warning, risk.code(), found, wanted, fix);
        }
        Finding::refusal(risk.code(), found, wanted, fix.or(Fix::setting(risk.acceptance())))
    }

    /// Whether it refuses a set-up that would lose, falsify or leak data. Some of those cannot be
    /// accepted, or only by a key of their own, and so have no [`Risk`].
    pub(crate) fn is_risk(&self) -> bool {
        const WITHOUT_RISK: [&str; 5] = [
            "column_rule",
            "hidden_column",
            "routing_column",
            "row_move_identity",
            "tracking_order",
        ];
        self.level >= Level::Wait
            && (Risk::of_code(self.code).is_some() || WITHOUT_RISK.contains(&self.code))
    }

    /// The problem that status shows for this finding.
    pub(crate) fn problem(&self, reason: Reason) -> Problem {
        let seen = Finding { fix: Fix::default(), ..self.clone() };
        self.fix.problem(reason, format!("{}: {seen}", self.code))
    }

    /// Adjusts the finding for a standby, where a problem may clear through the primary's WAL or a
    /// promotion. Only an invalidated slot is permanent.
    pub(crate) fn of_standby(mut self) -> Finding {
        if self.level == Level::Refusal && self.code != "slot_lost" {
            self.level = Level::Wait;
            self.found.push_str(" (the server is a standby)");
        }
        self
    }

    /// Returns the advice for a statement that the role may not run. The first remedy is
    /// `grant_replication`, which tells how to give the role the right to replicate. No remedy
    /// changes the owner of a table, because the application would then lose its access.
    pub(crate) fn fix_for_privileges(grant_replication: &str) -> Fix {
        Fix::sql(grant_replication)
            .or("if the publication is refused, create it as a superuser or as the tables' owner")
    }

    /// A query that failed while `doing`.
    pub fn of_error(doing: &str, error: &ServerError) -> Finding {
        let class = error.code.get(..2).unwrap_or_default();
        let (level, code, fix) = match (class, error.code.as_str()) {
            _ if is_in_recovery(error) => {
                (Level::Wait, "standby", "connect to the primary, or promote this one")
            }
            (_, "25006") => (
                Level::Wait,
                "server_read_only",
                "let the server take writes again (default_transaction_read_only), connect to one \
                 that does, or create the slot and the publication manually",
            ),
            (_, "42501") => {
                let fix = Finding::fix_for_privileges("`ALTER ROLE <role> LOGIN REPLICATION`");
                return Finding::refusal("privilege_missing", format!("{doing}: {error}"), "", fix);
            }
            (_, "53300") => {
                (Level::Wait, "senders_exhausted", "raise max_wal_senders or end another client")
            }
            (_, "53400") => {
                (Level::Wait, "slots_exhausted", "raise max_replication_slots or drop an old slot")
            }
            (_, "42710") => (
                Level::Wait,
                "made_meanwhile",
                "no action is needed: the daemon repeats the set-up",
            ),
            (_, "55006") => (Level::Wait, "slot_active", "stop the other client of the slot"),
            ("57" | "08" | "53" | "40", _) => {
                (Level::Wait, "server_unavailable", "no action is needed: the daemon retries")
            }
            ("42" | "0A" | "22" | "28" | "3D", _) => {
                (Level::Refusal, "query_refused", "correct the cause of the server's error")
            }
            _ => (Level::Wait, "query_failed", "check the server's error; the daemon retries"),
        };
        Finding::new(level, code, format!("{doing}: {error}"), "", fix)
    }
}

/// Whether the server refused because it is a standby. Set-up checks that earlier, but behind a
/// proxy the two sessions may reach different servers.
pub(crate) fn is_in_recovery(error: &ServerError) -> bool {
    match error.code.as_str() {
        "0A000" if error.routine.as_deref() == Some("CheckLogicalDecodingRequirements") => true,
        "0A000" | "55000" => error.message.contains("recovery"),
        _ => false,
    }
}

/// A table as a statement in advice names it.
pub fn quoted(table: &TableName) -> String {
    format!("{}.{}", sql_name(&table.schema), sql_name(&table.name))
}
