//! What a capture knows about the copies of one table name, and the form in which that is saved.

use std::collections::BTreeSet;

use super::fingerprint::{CatalogTable, Fingerprint, MigrationEffect};
use super::repair::Repair;
use crate::batch::KnownTable;
use crate::config::TableName;
use crate::ingest::postgres_cdc::snapshot::queue::RepairStep;
use crate::ingest::postgres_cdc::table_record::{TableRecord, WatchedRecord};

/// Stands for the key of rows that release 0.5.0 has sent, or that a repair is removing.
const UNKNOWN_KEY: u32 = 1;
/// The bits of the saved flags.
const HAS_STALE_ROWS: u32 = 1;
const IS_REQUESTED: u32 = 2;
/// Older releases lack this bit and the following ones. They have saved another hash in the place
/// of [`Fingerprint::key_definition`].
const IS_VERSION_3: u32 = 4;
const IS_IN_DOUBT: u32 = 8;
const IS_EMPTIED: u32 = 16;
const IS_EXCLUDED: u32 = 32;
const HAS_KEPT_ROWS: u32 = 64;

/// How the copies of a table differ from it, from the lesser to the greater fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Staleness {
    /// They lack rows or have old values, which a snapshot repairs.
    Values,
    /// They may have rows that the table has not, so a TRUNCATE must precede the snapshot.
    Rows,
}

/// The progress of a TRUNCATE that follows the latest cause of staleness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TruncateStage {
    AwaitsWatermark,
    AwaitsAck,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(super) struct WatchedTable {
    /// The table that has the name, or 0 if none has.
    pub oid: u32,
    /// `None` until a catalog query has described that table.
    pub fingerprint: Option<Fingerprint>,
    /// A hash of the key columns of the rows that were sent last, unless no row was sent.
    pub sent_key: Option<u32>,
    /// The xid of the table's first streamed row. The next comparison with the catalog takes it, to
    /// find a migration that ran after that row but before the table's first fingerprint.
    pub first_xid: Option<u32>,
    pub staleness: Option<Staleness>,
    /// Whether the copies may need a TRUNCATE that the capture must not send unasked. This is only
    /// reported, and does not prevent the repair of a `staleness`.
    pub is_in_doubt: bool,
    /// Whether a repair has emptied the copies, and has not sent all rows yet. This stays true if
    /// another TRUNCATE becomes necessary, and even if that one is cancelled.
    pub is_emptied: bool,
    /// Whether the configuration has left the table out since rows of it were sent.
    pub is_excluded: bool,
    /// Whether the copies keep rows of a removed partition, which no snapshot could send again.
    pub has_kept_rows: bool,
    /// Saved only as whether it is requested. The fields after this one are not saved.
    pub(super) repair: Repair,
    /// The columns that rows were sent with since the table was last compared with the catalog.
    pub sent_columns: BTreeSet<String>,
    pub truncate: Option<TruncateStage>,
    /// Whether a row has moved without its TOASTed values. That is never repaired unasked, because
    /// it will happen again.
    pub has_incomplete_rows: bool,
    /// Whether the table has been missing once. Only then does a query prove that it is gone.
    pub was_missed: bool,
}

impl WatchedTable {
    /// Records a new cause of staleness, and returns the table's OID.
    pub fn mark(&mut self, staleness: Staleness) -> u32 {
        self.staleness = self.staleness.max(Some(staleness));
        self.truncate.take_if(|_| staleness == Staleness::Rows);
        self.oid
    }

    /// Records that a row has moved without its TOASTed values.
    pub fn mark_incomplete(&mut self) {
        self.mark(Staleness::Values);
        self.has_incomplete_rows = true;
        self.repair.report();
    }

    /// Records that the copies may have rows that the table has not.
    pub fn doubt(&mut self) {
        self.is_in_doubt = true;
        self.truncate.take_if(|stage| *stage == TruncateStage::AwaitsWatermark);
    }

    /// Whether a repair may begin with a TRUNCATE. It may not if consumers keep the rows of removed
    /// partitions, because no snapshot could send those rows again.
    pub fn may_be_emptied(&self, may_remove_rows: bool) -> bool {
        may_remove_rows && !self.has_kept_rows
    }

    /// Replaces a TRUNCATE that no operator has requested by a report. The rows are still sent.
    pub fn forgo_truncate(&mut self) {
        if self.staleness == Some(Staleness::Rows) && !self.repair.has_consent() {
            self.staleness = Some(Staleness::Values);
            self.doubt();
            if self.oid == 0 {
                self.forget_staleness();
            }
        }
    }

    /// Whether a requested repair has yet to empty the copies.
    pub fn awaits_truncate(&self) -> bool {
        self.repair.is_requested()
            && self.staleness == Some(Staleness::Rows)
            && self.truncate != Some(TruncateStage::AwaitsAck)
    }

    pub fn repair_step(&self) -> Option<RepairStep> {
        match self.oid {
            0 => None,
            _ if self.awaits_truncate() => Some(RepairStep::Truncate),
            _ => self.is_emptied.then_some(RepairStep::Refill),
        }
    }

    /// Gives the name to the table `oid`. Returns whether the copies have rows of another table.
    pub fn hand_over(&mut self, oid: u32) -> bool {
        let former = std::mem::replace(&mut self.oid, oid);
        if former != oid {
            self.fingerprint = None;
            self.was_missed = oid == 0;
            self.sent_columns.clear();
        }
        former != oid && former != 0 && self.sent_key.is_some()
    }

    /// Takes the key of rows that are being sent. Returns whether earlier rows had another one,
    /// under which no later change can find them.
    pub fn adopt_key(&mut self, key: u32) -> bool {
        let key = key.max(UNKNOWN_KEY + 1);
        self.sent_key.replace(key).is_some_and(|known| known != key && known != UNKNOWN_KEY)
    }

    /// Compares the table's definition in the catalog with the previous one, and returns how the
    /// copies have become stale. Does nothing if the query has not returned the columns.
    ///
    /// The copies are also stale if rows were sent with a column that the table no longer has. For
    /// example, a column that is renamed and renamed back leaves both definitions equal.
    pub fn compare(&mut self, table: &CatalogTable) -> Option<Staleness> {
        let mut unknown = std::mem::take(table.columns.as_ref().map(|_| &mut self.sent_columns)?);
        table.columns.iter().flatten().for_each(|column| _ = unknown.remove(&column.name));
        let before = self.fingerprint.replace(table.fingerprint());
        let mut effect = before.and_then(|before| table.effect_since(&before));
        if self.first_xid.take().is_some_and(|xid| table.may_have_lost_keys_since(xid)) {
            // Harmless commands write a key column's catalog row too, such as SET DEFAULT.
            effect = effect.max(Some(MigrationEffect::ValuesAndPerhapsKeys));
        }
        match effect {
            Some(MigrationEffect::Keys) => Some(Staleness::Rows),
            Some(MigrationEffect::ValuesAndPerhapsKeys) => {
                self.doubt();
                Some(Staleness::Values)
            }
            Some(MigrationEffect::Values) => Some(Staleness::Values),
            None => (!unknown.is_empty() && !table.is_empty).then_some(Staleness::Values),
        }
    }

    /// Whether the next catalog query must describe the table even if it seems unchanged.
    pub fn awaits_definition(&self) -> bool {
        self.fingerprint.is_none() || self.first_xid.is_some() || !self.sent_columns.is_empty()
    }

    /// Records that the TRUNCATE is appended. The rows that follow it may have any key.
    pub fn handle_truncate_appended(&mut self) {
        self.truncate = Some(TruncateStage::AwaitsAck);
        self.is_emptied = true;
        self.is_in_doubt = false;
        self.has_kept_rows = false;
        self.sent_key = self.sent_key.map(|_| UNKNOWN_KEY);
    }

    /// Records that the TRUNCATE is acked.
    pub fn finish_truncate(&mut self) {
        self.staleness = Some(Staleness::Values);
        self.truncate = None;
        self.repair.finish_truncate();
        if self.oid == 0 {
            self.forget_staleness();
        }
    }

    pub fn forget_staleness(&mut self) {
        let WatchedTable { oid, fingerprint, sent_key, first_xid, is_in_doubt, .. } = *self;
        let sent_key = sent_key.filter(|_| oid != 0);
        *self = WatchedTable {
            oid,
            fingerprint,
            sent_key,
            first_xid,
            is_in_doubt,
            has_kept_rows: self.has_kept_rows,
            ..WatchedTable::default()
        };
    }

    pub fn to_saved(&self, name: Option<&TableName>) -> KnownTable {
        let flags = (u32::from(self.staleness == Some(Staleness::Rows)) * HAS_STALE_ROWS)
            | (u32::from(self.repair.is_requested()) * IS_REQUESTED)
            | (u32::from(self.is_in_doubt) * IS_IN_DOUBT)
            | (u32::from(self.is_emptied) * IS_EMPTIED)
            | (u32::from(self.is_excluded) * IS_EXCLUDED)
            | (u32::from(self.has_kept_rows) * HAS_KEPT_ROWS)
            | IS_VERSION_3;
        let record = WatchedRecord {
            oid: self.oid,
            name: name.map(TableName::to_string).unwrap_or_default(),
            is_stale: self.staleness.is_some(),
            first_xid: self.first_xid.unwrap_or(0),
            fingerprint: self.fingerprint.unwrap_or_default().to_numbers(),
            sent_key: self.sent_key.unwrap_or(0),
            flags,
        };
        TableRecord::Watched(record).encode()
    }

    pub fn from_saved(record: &WatchedRecord) -> (Option<TableName>, WatchedTable) {
        let WatchedRecord { oid, is_stale, first_xid, fingerprint, sent_key, flags, .. } = *record;
        let staleness =
            if flags & HAS_STALE_ROWS == 0 { Staleness::Values } else { Staleness::Rows };
        let mut fingerprint = Fingerprint::from_numbers(fingerprint);
        if flags & IS_VERSION_3 == 0 {
            fingerprint.key_definition = 0;
        }
        let table = WatchedTable {
            oid,
            // Release 0.5.0 has saved 0 or 1 here. No transaction has these ids.
            first_xid: Some(first_xid).filter(|xid| *xid > 1),
            fingerprint: Some(fingerprint).filter(|it| *it != Fingerprint::default()),
            sent_key: Some(sent_key).filter(|key| *key != 0),
            staleness: is_stale.then_some(staleness),
            repair: Repair::from_saved(flags & IS_REQUESTED != 0),
            is_in_doubt: flags & IS_IN_DOUBT != 0,
            // An older release does not say whether a TRUNCATE has preceded the snapshot.
            is_emptied: flags & IS_EMPTIED != 0 || flags == IS_REQUESTED,
            is_excluded: flags & IS_EXCLUDED != 0,
            has_kept_rows: flags & HAS_KEPT_ROWS != 0,
            ..WatchedTable::default()
        };
        (TableName::parse(&record.name).ok(), table)
    }
}
