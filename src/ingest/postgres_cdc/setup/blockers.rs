//! Builds the finding that names the open transactions which delay the creation of a slot. Postgres
//! cannot finish creating a logical slot until they have ended.

use super::{SetupAnswer, facts};
use crate::ingest::postgres::finding::{Finding, Level};

/// Names the transactions in the answer to [`super::sql::BLOCKERS`].
pub(super) fn finding(slot: &str, answer: &SetupAnswer) -> Finding {
    let who = match answer {
        Ok(rows) => facts::records("open transactions", rows)
            .map(|row| {
                let value = |name| row.value(name).unwrap_or("?");
                format!("{} ({}, for {})", value("who"), value("what"), value("since"))
            })
            .collect::<Vec<_>>()
            .join(", "),
        Err(error) => format!("unknown: {error}"),
    };
    blocked(slot, &who)
}

/// The creation of the slot was aborted.
pub(super) fn given_up(slot: &str) -> Finding {
    blocked(slot, "the attempt was cancelled")
}

fn blocked(slot: &str, who: &str) -> Finding {
    Finding::new(
        Level::Wait,
        "slot_creation_blocked",
        format!("slot {slot:?} is not created yet: it waits for open transactions ({who})"),
        "every transaction that is older than the slot to end",
        "end them, or wait",
    )
}
