//! Judges for `tidegate check` whether a capture would survive the promotion of each standby in its
//! connection string.

use super::{SINCE, STANDBY_SLOTS, StandbySlots, set, set_standby_slots};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres_cdc::setup::facts::records;
use crate::pg_wire::query::{Rows, quote_literal};

/// Whether `primary_conninfo` names a database; NULL if the role may not read it. The server
/// decides, because the value may hold a password.
const HAS_DBNAME: &str = "(SELECT setting ~ \
    '(^|[[:space:]?&''])dbname[[:space:]]*=|^postgres(ql)?://[^/?]*/[^?]' \
    FROM pg_catalog.pg_settings WHERE name = 'primary_conninfo')";

/// One host of the connection string.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub address: String,
    /// Its state, or why that is unknown.
    pub node: Result<SlotSyncServer, String>,
}

/// A server's settings for slot synchronization, and the capture's slot there.
#[derive(Clone, Debug)]
pub(crate) struct SlotSyncServer {
    is_standby: bool,
    /// The start time, which tells two servers from two names of one.
    started: String,
    wal_level: String,
    syncs_slots: bool,
    sends_feedback: bool,
    primary_slot: String,
    has_dbname: Option<bool>,
    standby_slots: StandbySlots,
    slot: Option<SlotState>,
}

#[derive(Clone, Debug)]
struct SlotState {
    is_failover: bool,
    is_synced: bool,
    is_temporary: bool,
    invalid: Option<String>,
}

impl SlotSyncServer {
    /// The query for [`SlotSyncServer::read`], or why a server of this version is not asked.
    pub fn sql(slot: &str, version: u32) -> Result<String, String> {
        if version < SINCE {
            return Err(format!("Postgres {} does not copy slots", version / 10_000));
        }
        Ok(format!(
            "SELECT pg_catalog.pg_is_in_recovery() AS standby, \
             pg_catalog.pg_postmaster_start_time() AS started, \
             COALESCE(pg_catalog.current_setting('effective_wal_level', true), \
             pg_catalog.current_setting('wal_level')) AS wal_level, \
             pg_catalog.current_setting('sync_replication_slots') AS syncs, \
             pg_catalog.current_setting('hot_standby_feedback') AS feedback, \
             pg_catalog.current_setting('primary_slot_name') AS primary_slot, \
             {HAS_DBNAME} AS has_dbname, {STANDBY_SLOTS}, \
             s.failover, s.synced, s.temporary, s.invalidation_reason AS invalid \
             FROM (SELECT) one LEFT JOIN pg_catalog.pg_replication_slots s ON s.slot_name = {}",
            quote_literal(slot)
        ))
    }

    pub fn read(answer: &[Rows]) -> Result<SlotSyncServer, String> {
        let row = records("the standby", answer).next().ok_or("the answer has no row")?;
        let text = |name| row.value(name).unwrap_or_default().to_owned();
        let flag = |name| row.flag(name).map_err(|finding| finding.found);
        let is_set = |name| row.value(name) == Some("t");
        Ok(SlotSyncServer {
            is_standby: flag("standby")?,
            started: text("started"),
            wal_level: text("wal_level"),
            syncs_slots: flag("syncs")?,
            sends_feedback: flag("feedback")?,
            primary_slot: text("primary_slot"),
            has_dbname: row.flag("has_dbname").ok(),
            standby_slots: StandbySlots::read(row),
            slot: row.value("failover").map(|_| SlotState {
                is_failover: is_set("failover"),
                is_synced: is_set("synced"),
                is_temporary: is_set("temporary"),
                invalid: row.value("invalid").map(str::to_owned),
            }),
        })
    }
}

/// The findings about all hosts. The capture uses the first primary among them.
pub(crate) fn review(slot: &str, hosts: &[Host]) -> Vec<Finding> {
    let reached = hosts.iter().filter_map(|it| Some((&*it.address, it.node.as_ref().ok()?)));
    let (standbys, primaries): (Vec<_>, Vec<_>) = reached.partition(|(_, node)| node.is_standby);
    let mut findings: Vec<Finding> = hosts.iter().filter_map(unchecked).collect();
    if standbys.is_empty() && findings.is_empty() {
        findings.push(Finding::new(
            Level::Warning,
            "failover_no_standby",
            "`connection` lists no standby, so none was checked",
            "the primary and every standby that may be promoted",
            "add them as hosts; if one address follows the primary, check with a copy of the \
             configuration that lists them",
        ));
    }
    let Some(&(address, primary)) = primaries.first() else { return findings };
    if let Some((other, _)) = primaries.iter().find(|(_, it)| it.started != primary.started) {
        findings.push(Finding::new(
            Level::Wait,
            "failover_two_primaries",
            format!("{address} and {other} are both primaries, and the capture reads the first"),
            "one primary",
            "stop the former primary, or make it a standby",
        ));
    }
    findings.extend(primary.standby_slots.awaited());
    findings.extend(runs_ahead(primary, &standbys));
    for (address, node) in standbys {
        findings.extend(StandbyPair { address, node, primary, slot }.findings());
    }
    findings
}

fn unchecked(host: &Host) -> Option<Finding> {
    let why = host.node.as_ref().err()?;
    Some(Finding::new(
        Level::Warning,
        "failover_unchecked",
        format!("{} was not checked, so its promotion may lose the slot: {why}", host.address),
        "an answer from every host in `connection`",
        Fix::from("start it and let the role log in there, then check again")
            .or("remove it from `connection`"),
    ))
}

/// Reports that the primary does not wait for a standby before it sends changes to the capture.
fn runs_ahead(primary: &SlotSyncServer, standbys: &[(&str, &SlotSyncServer)]) -> Option<Finding> {
    let slots = &primary.standby_slots;
    let used = standbys.iter().map(|(_, node)| &node.primary_slot);
    let mut unlisted: Vec<&str> = used
        .filter(|name| slots.state(name).is_some() && !slots.listed.contains(name))
        .map(String::as_str)
        .collect();
    if slots.listed.is_empty() && standbys.is_empty() {
        let active = slots.physical.iter().filter(|(_, state)| state == "active");
        unlisted.extend(active.map(|(name, _)| name.as_str()));
    }
    unlisted.sort_unstable();
    unlisted.dedup();
    let lack = match (slots.listed.is_empty(), unlisted.is_empty()) {
        (true, _) => "is empty".to_owned(),
        (false, false) => format!("lacks {}", unlisted.join(", ")),
        (false, true) => return None,
    };
    let kept = slots.listed.iter().map(String::as_str).filter(|it| slots.state(it).is_some());
    let fix = match unlisted.is_empty() {
        true => "give each standby a physical slot in primary_slot_name, then check again".into(),
        false => format!("on the primary, {}", set_standby_slots(kept.chain(unlisted))),
    };
    Some(Finding::new(
        Level::Warning,
        "synchronized_standby_slots",
        format!(
            "synchronized_standby_slots {lack}: the capture may run ahead of a standby, send rows \
             that a promotion loses, and then stop with timeline_forked"
        ),
        "the physical slot of every standby that may be promoted",
        fix,
    ))
}

/// A standby, its primary, and the name of the capture's slot.
struct StandbyPair<'a> {
    address: &'a str,
    node: &'a SlotSyncServer,
    primary: &'a SlotSyncServer,
    slot: &'a str,
}

impl StandbyPair<'_> {
    fn findings(&self) -> Vec<Finding> {
        let mut findings = self.settings();
        findings.extend(self.physical_slot());
        findings.extend(self.conninfo());
        findings.push(self.copy());
        findings.extend(self.after_promotion());
        findings
    }

    fn finding(&self, level: Level, code: &'static str, found: &str, fix: &str) -> Finding {
        Finding::new(level, code, format!("standby {}: {found}", self.address), "", fix)
    }

    /// A setting without which the standby copies no slot.
    fn blocker(&self, code: &'static str, found: &str, fix: &str) -> Finding {
        self.finding(Level::Wait, code, &format!("{found}, so it copies no slot"), fix)
    }

    fn settings(&self) -> Vec<Finding> {
        let switches = [
            ("sync_replication_slots", self.node.syncs_slots),
            ("hot_standby_feedback", self.node.sends_feedback),
        ];
        let off = switches.into_iter().filter(|(_, is_on)| !is_on).map(|(name, _)| {
            let fix = format!("on the standby, {}", set(name, "on"));
            self.blocker(name, &format!("{name} is off"), &fix)
        });
        let level = (self.node.wal_level != "logical").then(|| {
            let fix = "on the standby, `ALTER SYSTEM SET wal_level = 'logical'` and restart it";
            self.blocker("wal_level", &format!("wal_level is {:?}", self.node.wal_level), fix)
        });
        off.chain(level).collect()
    }

    fn physical_slot(&self) -> Option<Finding> {
        let name = self.node.primary_slot.as_str();
        let slots = &self.primary.standby_slots;
        let create = |name| {
            format!("on the primary, `SELECT pg_create_physical_replication_slot('{name}')`")
        };
        let (found, fix) = match slots.state(name) {
            Some(_) => return None,
            None if name.is_empty() => {
                let mut names = (1..=slots.physical.len() + 1).map(|n| format!("standby_{n}"));
                let name = names.find(|name| slots.state(name).is_none()).unwrap_or_default();
                let setting = set("primary_slot_name", &name);
                let fix = format!("{}; then on the standby, {setting}", create(name));
                ("primary_slot_name is empty".to_owned(), fix)
            }
            None => (
                format!("primary_slot_name is {name:?}, which the primary does not have"),
                format!("{}; the standby must follow the primary itself", create(name.to_owned())),
            ),
        };
        Some(self.blocker("primary_slot_name", &found, &fix))
    }

    fn conninfo(&self) -> Option<Finding> {
        let code = "primary_conninfo";
        match self.node.has_dbname {
            Some(true) => None,
            Some(false) => {
                let fix = format!(
                    "on the standby, add a database to what `SHOW primary_conninfo` prints: {}",
                    set(code, "... dbname=postgres")
                );
                Some(self.blocker(code, "primary_conninfo has no dbname", &fix))
            }
            None => {
                let found = "primary_conninfo needs a dbname, and was not checked: only a member \
                             of pg_read_all_settings may read it";
                Some(self.finding(Level::Info, code, found, ""))
            }
        }
    }

    /// The state of the standby's copy of the slot.
    fn copy(&self) -> Finding {
        let slot = self.slot;
        let unready = |state: &str, fix: &str| {
            let found = format!("slot {slot:?} {state}; a promotion now may lose changes");
            self.finding(Level::Wait, "slot_not_synced", &found, fix)
        };
        match &self.node.slot {
            Some(copy) if !copy.is_synced => unready(
                "is the standby's own and keeps it from copying slots, as on a former primary",
                &format!("on the standby, `SELECT pg_drop_replication_slot('{slot}')`"),
            ),
            _ if !self.primary.slot.as_ref().is_some_and(|it| it.is_failover) => {
                let found = format!("slot {slot:?} can be copied only after the first start");
                self.finding(Level::Info, "slot_not_synced", &found, "check again then")
            }
            None => unready(
                "is missing",
                "correct the standby's settings, and check again after 30 s; the standby's log \
                 says why a copy fails",
            ),
            Some(SlotState { invalid: Some(why), .. }) => unready(
                &format!("is invalidated ({why})"),
                "for wal_removed, raise max_slot_wal_keep_size on the standby; it replaces its \
                 copy by itself while the primary's slot is valid",
            ),
            Some(copy) if copy.is_temporary => unready(
                "is temporary until the primary's slot has passed the point where the copy began",
                "keep the capture running, and check again; on an idle primary, \
                 `SELECT pg_log_standby_snapshot()` moves the slot",
            ),
            Some(_) => {
                self.finding(Level::Info, "failover_ready", &format!("slot {slot:?} is synced"), "")
            }
        }
    }

    /// A standby that was cloned from the primary often has the primary's list.
    fn after_promotion(&self) -> Option<Finding> {
        let slots = &self.node.standby_slots;
        let listed = slots.listed.iter().map(String::as_str);
        let (kept, absent): (Vec<_>, Vec<_>) = listed.partition(|it| slots.state(it).is_some());
        let found = format!(
            "its own synchronized_standby_slots names {absent:?}, which it does not have: after \
             its promotion the capture waits for them"
        );
        let fix = format!("on the standby, {}", set_standby_slots(kept.into_iter()));
        (!absent.is_empty())
            .then(|| self.finding(Level::Warning, "synchronized_standby_slots", &found, &fix))
    }
}
