//! Checks that a saved position is still valid: the server must have the same system identifier
//! and a history that contains the position, and the slot must still hold the changes after it.

use super::SetupSettings;
use super::facts::Slot;
use super::fixes::{ACCEPT, RESET};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::position::Timelines;
use crate::pg_wire::Lsn;
use crate::pg_wire::replication::Identity;

/// The saved state of an earlier run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Saved {
    /// System identifier.
    pub system_id: u64,
    /// Timeline of the position.
    pub timeline: u32,
    /// The position.
    pub end_lsn: Lsn,
}

/// A range of WAL whose changes will never arrive, accepted by the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// Where delivery ended.
    pub first: Lsn,
    /// The end of the missing range, which is after `first`.
    pub last: Lsn,
    /// Streaming resumes here, unless the slot's confirmed position is later.
    pub resume: Lsn,
    /// The cause, as a sentence.
    pub why: String,
}

/// A finding about the saved position, with the gap that the operator has accepted.
pub type Verdict = Option<(Finding, Option<Gap>)>;

/// Checks the saved position against the server's WAL.
pub fn server(
    saved: &Saved,
    identity: &Identity,
    timelines: &Timelines,
    accept_gap: bool,
) -> Verdict {
    let at = saved.end_lsn;
    if saved.system_id != identity.system_id {
        let finding = Finding::refusal(
            "other_system",
            format!("the server's system identifier is {}", identity.system_id),
            format!("{}, the system that the saved position {at} belongs to", saved.system_id),
            Fix::from("connect to that cluster")
                .or(format!("since the position is not valid in another cluster, {RESET}")),
        );
        return Some((finding, None));
    }
    let Some(end) = timelines.end_of(saved.timeline) else {
        let finding = Finding::refusal(
            "timeline_unknown",
            format!(
                "the server is on timeline {}, whose history does not include timeline {}",
                identity.timeline, saved.timeline
            ),
            format!("a server whose history has the saved position {at}"),
            Fix::from("connect to the server that was promoted from it").or(RESET),
        );
        return Some((finding, None));
    };
    if at > end {
        let finding = Finding::refusal(
            "timeline_forked",
            format!(
                "timeline {} ended at {end}, where timeline {} began",
                saved.timeline, identity.timeline
            ),
            format!(
                "the saved position {at} at or before the fork: this server lacks the changes \
                 between the two"
            ),
            ACCEPT,
        );
        let why = format!("the server left timeline {} before the position", saved.timeline);
        let gap = Gap { first: end, last: at, resume: end, why };
        return refuse_or_accept(finding, accept_gap, gap);
    }
    if at > identity.wal_end {
        let finding = Finding::refusal(
            "ahead_of_server",
            format!("the server's WAL ends at {}", identity.wal_end),
            format!("WAL up to the saved position {at}: the database was restored"),
            Fix::from(ACCEPT).or(RESET),
        );
        let why = "the server's log ended before the position".to_owned();
        let gap = Gap { first: identity.wal_end, last: at, resume: Lsn::INVALID, why };
        return refuse_or_accept(finding, accept_gap, gap);
    }
    let (old, new) = (saved.timeline, identity.timeline);
    let found = format!(
        "timeline {new} follows timeline {old} at {end}, at or after the saved position {at}"
    );
    (old != new).then(|| (Finding::new(Level::Info, "timeline_followed", found, "", ""), None))
}

/// Checks the saved position against the slot. `known`: the gap that [`server`] has found.
pub fn slot(
    options: &SetupSettings,
    slot: Option<&Slot>,
    wal_end: Lsn,
    known: Option<&Gap>,
) -> Verdict {
    let name = &options.slot;
    let Some(saved) = &options.saved else {
        let confirmed = slot?.confirmed?;
        let found =
            format!("slot {name:?} exists and no position is saved: it starts at {confirmed}");
        return Some((Finding::new(Level::Info, "slot_without_position", found, "", ""), None));
    };
    let at = saved.end_lsn;
    let Some(slot) = slot else {
        let finding = Finding::refusal(
            "slot_missing",
            format!("there is no slot {name:?}"),
            format!("the slot that was read up to {at}: changes since then are gone"),
            Fix::from(ACCEPT).or(RESET),
        );
        let why = format!("slot {name:?} was gone");
        let last = wal_end.max(Lsn(at.0.saturating_add(1)));
        let gap = match known {
            // Such a gap alone would mean that every commit of this server is delivered.
            Some(known) => Gap { why: format!("{}, and {why}", known.why), ..known.clone() },
            None => Gap { first: at, last, resume: last, why },
        };
        return refuse_or_accept(finding, options.accept_gap, gap);
    };
    let confirmed = slot.confirmed.filter(|confirmed| at < *confirmed)?;
    let finding = Finding::refusal(
        "confirmed_ahead",
        format!("slot {name:?} was confirmed up to {confirmed}"),
        format!(
            "the saved position {at} at or after that LSN: the changes between the two are lost"
        ),
        Fix::from(format!("find out who else reads the slot, and {ACCEPT}"))
            .or(format!("if the state file is an old copy, {RESET}")),
    );
    let why = format!("slot {name:?} was confirmed by another client");
    // After a fork, the new timeline is unread from the fork on, not from the saved position.
    let first = known.map_or(at, |known| known.first);
    let gap = Gap { first, last: confirmed, resume: confirmed, why };
    refuse_or_accept(finding, options.accept_gap, gap)
}

/// Iggy's state file has no LSN, so what is missing cannot be recorded as a gap.
pub fn imported_slot_missing(options: &SetupSettings) -> Finding {
    let finding = Finding::refusal(
        "slot_missing",
        format!("there is no slot {:?}", options.slot),
        "the slot of the connector in import_state: a new one lacks the changes since it stopped",
        Fix::from("correct the name of the slot or of the server")
            .or("start without those changes, with <restart --accept-gap>"),
    );
    match options.accept_gap {
        true => Finding { level: Level::Warning, fix: "accepted".into(), ..finding },
        false => finding,
    }
}

/// Refuses a gap, or records it with a warning if the operator accepts it.
fn refuse_or_accept(finding: Finding, accept_gap: bool, gap: Gap) -> Verdict {
    if !accept_gap {
        return Some((finding, None));
    }
    Some((Finding { level: Level::Warning, fix: "accepted".into(), ..finding }, Some(gap)))
}
