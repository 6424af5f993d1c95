//! Monitors how much WAL the slot retains, and how close it is to being invalidated.

use super::facts::records;
use crate::ingest::postgres::finding::{Finding, Level};
use crate::pg_wire::Lsn;
use crate::pg_wire::query::Rows;
pub use crate::status::slot::Watch;

impl Watch {
    /// Parses the query result; `None` if the slot is gone.
    pub fn read(answer: &[Rows]) -> Result<Option<Watch>, Finding> {
        let Some(row) = records("the slot's log", answer).next() else { return Ok(None) };
        let wal_end: Lsn = row.parsed("wal_end")?;
        let behind = |lsn: Option<Lsn>| lsn.map_or(0, |lsn| wal_end.bytes_since(lsn));
        Ok(Some(Watch {
            wal_end,
            retained: behind(row.optional("restart_lsn")?),
            unconfirmed: behind(row.optional("confirmed_flush_lsn")?),
            wal_status: row.value("wal_status").unwrap_or_default().to_owned(),
            safe_wal_size: row.optional("safe_wal_size")?,
            invalid: row.value("invalid").map(str::to_owned),
            oldest: row.value("oldest").map(str::to_owned),
        }))
    }

    /// The finding, if the slot's state is alarming.
    pub fn finding(&self, slot: &str) -> Option<Finding> {
        let (level, code) = match (self.wal_status.as_str(), &self.invalid) {
            ("lost", _) | (_, Some(_)) => (Level::Refusal, "slot_lost"),
            ("unreserved" | "extended", None) => (Level::Warning, "slot_wal_status"),
            _ => return None,
        };
        let why = self.invalid.as_deref().unwrap_or(&self.wal_status);
        let left = self
            .safe_wal_size
            .map_or_else(String::new, |left| format!(", {left} bytes until it may be lost"));
        let oldest = self.oldest.as_ref().map_or_else(String::new, |oldest| {
            format!("; the oldest open transaction is {oldest}")
        });
        let fix = match level {
            Level::Refusal => super::fixes::invalidated(why),
            _ => "let the capture catch up, end old transactions, or raise max_slot_wal_keep_size"
                .into(),
        };
        let finding = Finding::new(
            level,
            code,
            format!("slot {slot:?} keeps {} bytes of WAL, {why}{left}{oldest}", self.retained),
            "reserved",
            fix,
        );
        Some(finding)
    }
}
