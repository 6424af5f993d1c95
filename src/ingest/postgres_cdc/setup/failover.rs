//! Supports failover slots, which standbys of Postgres 17 and later copy from their primary.
//!
//! A standby's copy of the slot cannot be read before the standby is promoted, so such a capture
//! connects only to a primary. After a promotion the copy may lag behind, and the stream then
//! starts at our saved position, as after any reconnect. The promoted server has that position in
//! its WAL, because a primary sends a failover slot only the WAL that the slots in
//! `synchronized_standby_slots` have confirmed.

mod readiness;
#[cfg(test)]
mod tests;

use super::SetupSettings;
use super::facts::{Record, Server, Slot, records};
use crate::config::PostgresPlan;
use crate::config::postgres::TargetSession;
use crate::ingest::pg_io::PgConnError;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::Notice;
use crate::pg_wire::query::Rows;
use crate::status::reason::STANDBY_AWAITED;

pub(crate) use readiness::{Host, SlotSyncServer, review};

/// The first version with failover slots.
pub(super) const SINCE: u32 = 170_000;

/// The columns that [`StandbySlots`] reads.
pub(super) const STANDBY_SLOTS: &str = "\
    pg_catalog.current_setting('synchronized_standby_slots') AS standby_slots, \
    (SELECT pg_catalog.string_agg(p.slot_name || ' ' || CASE \
    WHEN p.invalidation_reason IS NOT NULL THEN 'invalidated' \
    WHEN p.active THEN 'active' ELSE 'inactive' END, ',' ORDER BY p.slot_name) \
    FROM pg_catalog.pg_replication_slots p WHERE p.slot_type = 'physical') AS physical_slots";

/// Refuses a server that cannot have a failover slot.
pub(super) fn server(server: &Server, options: &SetupSettings) -> Option<Finding> {
    if !options.failover {
        return None;
    }
    if server.version < SINCE {
        return Some(Finding::refusal(
            "failover_version",
            format!("failover = true, and the server is Postgres {}", server.version / 10_000),
            "Postgres 17 or later, whose standbys copy slots",
            Fix::setting("set `failover = false` in [sources.<source>]").or("upgrade the server"),
        ));
    }
    server.standby.then(|| no_primary("the server"))
}

/// Judges an existing slot.
pub(super) fn slot(slot: &Slot, server: &Server, options: &SetupSettings) -> Option<Finding> {
    let name = &options.slot;
    if slot.synced && server.standby && !options.failover {
        return Some(Finding::new(
            Level::Wait,
            "slot_synced",
            format!("slot {name:?} is a standby's copy, which cannot be read before a promotion"),
            "the primary",
            Fix::setting(
                "set `failover = true` in [sources.<source>], and list the primary in `connection`",
            ),
        ));
    }
    must_enable(slot, options).then(|| {
        let found = format!("slot {name:?} is not a failover slot yet: a start makes it one");
        Finding::new(Level::Info, "failover_enabled", found, "", "")
    })
}

/// Whether set-up alters the slot. It never turns failover off.
pub(super) fn must_enable(slot: &Slot, options: &SetupSettings) -> bool {
    options.failover && slot.logical && !slot.failover
}

/// The finding for a capture with a failover slot whose search for a primary ended at a standby.
pub(crate) fn of_connection(plan: &PostgresPlan, cause: &PgConnError) -> Option<Finding> {
    match (cause, plan.target) {
        (PgConnError::Unsuitable { address, .. }, TargetSession::Primary) => {
            Some(no_primary(address))
        }
        _ => None,
    }
}

fn no_primary(standby: &str) -> Finding {
    Finding::new(
        Level::Wait,
        "failover_standby",
        format!("{standby} is a standby, and no primary was reached"),
        "a primary, the only server on which a failover slot can be created or read",
        Fix::from("list the primary in `connection`")
            .or(Fix::sql("if it has failed, promote a standby with `SELECT pg_promote()`")),
    )
}

/// Whether the server says that it waits for a standby. It repeats that at every status update.
pub(crate) fn is_wait_notice(notice: &Notice) -> bool {
    notice.routine.as_deref() == Some("StandbySlotsHaveCaughtup")
}

/// The standby that holds the stream back, from the answer to [`super::watch_sql`].
pub(crate) fn awaited_standby(answer: &[Rows]) -> Option<Finding> {
    let row = records("the slot's log", answer).next()?;
    StandbySlots::read(row).awaited().filter(|_| row.value("failover") == Some("t"))
}

/// A server's `synchronized_standby_slots`, and the physical slots that it has.
#[derive(Clone, Debug, Default)]
struct StandbySlots {
    listed: Vec<String>,
    /// Each name with `active`, `inactive` or `invalidated`.
    physical: Vec<(String, String)>,
}

impl StandbySlots {
    fn read(row: Record<'_>) -> StandbySlots {
        let items = |column| row.value(column).unwrap_or_default().split(',').map(str::trim);
        let identifier = |name: &str| match name.strip_prefix('"') {
            Some(quoted) => quoted.trim_end_matches('"').to_owned(),
            None => name.to_ascii_lowercase(),
        };
        let physical = items("physical_slots").filter_map(|slot| slot.split_once(' '));
        StandbySlots {
            listed: items("standby_slots").filter(|it| !it.is_empty()).map(identifier).collect(),
            physical: physical.map(|(name, state)| (name.to_owned(), state.to_owned())).collect(),
        }
    }

    /// `None` if the server has no such physical slot.
    fn state(&self, name: &str) -> Option<&str> {
        self.physical.iter().find(|(slot, _)| slot == name).map(|(_, state)| state.as_str())
    }

    /// The listed slots that a standby is reading.
    fn active(&self) -> impl Iterator<Item = &str> {
        self.listed.iter().map(String::as_str).filter(|name| self.state(name) == Some("active"))
    }

    /// The listed slots that confirm nothing, so that a failover slot gets no further changes.
    fn awaited(&self) -> Option<Finding> {
        let describe = |name: &String| match self.state(name) {
            Some("active") => None,
            state => Some(format!("{name:?} is {}", state.unwrap_or("not a physical slot here"))),
        };
        let stuck: Vec<String> = self.listed.iter().filter_map(describe).collect();
        if stuck.is_empty() {
            return None;
        }
        let found = format!(
            "the server holds changes back until every slot in synchronized_standby_slots has \
             them, and {}",
            stuck.join(", ")
        );
        let without = Fix::sql(format!(
            "go on without that standby, whose promotion can then lose changes: on the primary, {}",
            set_standby_slots(self.active())
        ));
        let fix =
            Fix::from("start the standby with a valid physical slot of that name").or(without);
        Some(Finding::new(Level::Wait, STANDBY_AWAITED.code, found, "", fix))
    }
}

fn set_standby_slots<'n>(names: impl Iterator<Item = &'n str>) -> String {
    set("synchronized_standby_slots", &names.collect::<Vec<_>>().join(", "))
}

/// The statements that change a setting. `value` has only keywords and slot names.
fn set(name: &str, value: &str) -> String {
    format!("`ALTER SYSTEM SET {name} = '{value}'` and `SELECT pg_reload_conf()`")
}
