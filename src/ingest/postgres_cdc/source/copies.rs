//! Reports migrations that make a consumer's copy of a table wrong, and starts the repairs.
//! [`Migrations`] has the rules.
//!
//! What the capture learns about the copies is saved before it sends further messages. For example,
//! a snapshot sends rows under the table's current key. If the daemon were killed before it had
//! saved that key, and the table then got another one, nothing would reveal those rows.

use std::sync::Arc;

use super::QueryResult;
use super::sessions::{CaptureQueryPurpose, CaptureSession};
use super::snapshots::{TableSnapshots, is_dismissal};
use crate::batch::KnownTable;
use crate::config::{CaptureSettings, EnvelopePlan, Risk, TableName};
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres_cdc::migrations::{MAX_WATCHED, Migrations, SentRows, Staleness};
use crate::ingest::postgres_cdc::partitions::{
    MAX_PARTITIONS, PartitionChange, PartitionEvent, RewriteVerdict, TablePartitions,
};
use crate::ingest::source::BatchId;
use crate::pg_wire::query::Rows;
use crate::status::problem::Problem;
use crate::status::snapshots::SnapshotRequest;

pub(super) struct TableCopies {
    plan: Arc<CaptureSettings>,
    pub migrations: Migrations,
    partitions: TablePartitions,
    /// Whether the catalog should be queried ahead of its time, because a repair has made a step
    /// or the latest query has left something open.
    pub needs_query: bool,
    has_warned_of_limit: bool,
}

impl TableCopies {
    /// Takes its entries out of the saved tables.
    pub fn take(plan: Arc<CaptureSettings>, saved: &mut Vec<KnownTable>) -> TableCopies {
        let migrations = Migrations::take(saved);
        let partitions = TablePartitions::take(saved);
        TableCopies { plan, migrations, partitions, needs_query: false, has_warned_of_limit: false }
    }

    pub fn use_options(&mut self, options: &CaptureSettings, has_row_headers: bool) {
        let operations = self.plan.operations;
        self.migrations.may_remove_rows = operations.delete && operations.truncate;
        self.migrations.promises_copies = options.has_initial_snapshot && has_row_headers;
        self.migrations.max_repair_bytes = options.max_repair_bytes;
        self.partitions.keeps_removed = options.keeps_removed_partitions;
        self.partitions.follows_rows = self.are_promised();
    }

    pub fn saved(&self) -> impl Iterator<Item = KnownTable> {
        self.partitions.saved().chain(self.migrations.saved())
    }

    /// Whether a consumer could keep copies of the tables from these messages.
    fn are_possible(&self) -> bool {
        self.plan.operations.update && !matches!(self.plan.envelope, EnvelopePlan::Column { .. })
    }

    fn are_promised(&self) -> bool {
        self.migrations.promises_copies && self.are_possible()
    }

    /// The part of the periodic catalog query that finds migrations, if they matter.
    pub fn sql(&self, publication: Option<&str>) -> Option<String> {
        self.are_possible().then(|| self.migrations.sql(publication, &self.plan.tables))
    }

    /// Adds the stale copies to the source's `other` problem, which may last and must not hide
    /// them.
    pub fn add_report(&self, other: Option<Problem>) -> Option<Problem> {
        let Some(own) = self.migrations.problem().filter(|_| self.are_possible()) else {
            return other;
        };
        let Some(mut other) = other else { return Some(own) };
        other.detail = format!("{}; also, {}", other.detail, own.detail);
        let first = other.advice.as_mut().and_then(|advice| advice.remedies.first_mut());
        if let Some((first, repair)) =
            first.zip(own.advice.iter().flat_map(|it| &it.remedies).next())
        {
            first.text = format!("{}; in any case, {}", first.text, repair.text);
        }
        Some(other)
    }

    /// Finds the tables that have changed since the previous catalog query, and continues the
    /// repairs.
    pub fn check(
        &mut self,
        cx: &mut SourceCtx<'_>,
        rows: &[Rows],
        snapshots: &mut TableSnapshots,
    ) -> Result<(), Finding> {
        let review = self.partitions.review(rows, &self.plan.tables)?;
        for change in &review.changes {
            self.handle_partition_change(cx, change, snapshots);
        }
        if review.has_become_full {
            cx.warn(format!(
                "partition_limit: only {MAX_PARTITIONS} partitions are watched; divide the tables \
                 among sources"
            ));
        }
        let watch =
            |table: &TableName| snapshots.watches(table).then(|| snapshots.column_filter(table));
        let outcome = self.migrations.compare(rows, watch)?;
        for (table, oid) in outcome.migrated {
            snapshots.queue.start_over_after_migration(oid);
            cx.warn(format!("rows_migrated: the rows of {table} have changed without messages"));
        }
        for table in outcome.to_send {
            if !snapshots.queue.owes_all_rows(&table)
                && let Err(why) = snapshots.request(cx, SnapshotRequest::of_all_rows(table.clone()))
            {
                cx.warn(format!("the copies of {table} cannot be repaired: {why}"));
            }
        }
        if outcome.is_full && !std::mem::replace(&mut self.has_warned_of_limit, true) {
            cx.warn(format!(
                "only {MAX_WATCHED} tables are watched for migrations; divide them among sources"
            ));
        }
        if outcome.must_save || review.must_save {
            cx.request(if self.are_promised() { Action::SaveBeforeSending } else { Action::Save });
        }
        snapshots.truncates.may_be_due = true;
        self.needs_query |= outcome.is_partial;
        Ok(())
    }

    fn handle_partition_change(
        &mut self,
        cx: &mut SourceCtx<'_>,
        change: &PartitionChange,
        snapshots: &mut TableSnapshots,
    ) {
        let staleness = match change.event {
            PartitionEvent::Removed | PartitionEvent::PerhapsRemoved
                if self.partitions.keeps_removed =>
            {
                self.migrations.handle_rows_kept(&change.root);
                return cx.info(format!("{change}; consumers keep their rows"));
            }
            PartitionEvent::Attached => Some(Staleness::Values),
            PartitionEvent::Removed | PartitionEvent::Truncated => Some(Staleness::Rows),
            PartitionEvent::PerhapsRemoved
            | PartitionEvent::Replaced
            | PartitionEvent::PerhapsTruncated => None,
        };
        if !self.are_promised() {
            return cx.warn(format!("{change}; a consumer's copy of the table may need a repair"));
        }
        cx.warn(change.to_string());
        let Some(staleness) = staleness else {
            return self.migrations.doubt(|table| *table == change.root);
        };
        if let Some(oid) = self.migrations.handle_partitions_changed(&change.root, staleness) {
            snapshots.queue.start_over_after_migration(oid);
        }
    }

    /// Finds out whether the table partitions that have got new files have kept their rows.
    pub fn examine_partitions(
        &mut self,
        cx: &mut SourceCtx<'_>,
        query: &mut CaptureSession,
        snapshots: &mut TableSnapshots,
    ) {
        while let Some((oid, verdict)) = self.partitions.examine(snapshots.reached()) {
            match verdict {
                RewriteVerdict::Known(event) => self.conclude_rewrite(cx, oid, event, snapshots),
                RewriteVerdict::DependsOn(sql) => {
                    return query.query_once(cx, CaptureQueryPurpose::Survivor(oid), sql);
                }
            }
        }
    }

    /// Takes the answer to the query of [`TableCopies::examine_partitions`].
    pub fn handle_survivor(
        &mut self,
        cx: &mut SourceCtx<'_>,
        oid: u32,
        answer: &QueryResult,
        snapshots: &mut TableSnapshots,
    ) {
        let event = match answer {
            // The partition is locked, or has lost its name.
            Err(error) if matches!(error.code.as_str(), "55P03" | "42P01") => {
                return self.partitions.postpone(oid);
            }
            Ok(results) if results.iter().any(|result| !result.rows.is_empty()) => None,
            _ => Some(PartitionEvent::PerhapsTruncated),
        };
        self.conclude_rewrite(cx, oid, event, snapshots);
    }

    fn conclude_rewrite(
        &mut self,
        cx: &mut SourceCtx<'_>,
        oid: u32,
        event: Option<PartitionEvent>,
        snapshots: &mut TableSnapshots,
    ) {
        if let Some(change) = self.partitions.conclude(oid, event) {
            self.handle_partition_change(cx, &change, snapshots);
        }
        self.needs_query |= !self.partitions.has_rewrites();
        cx.actions.extend([Action::Save, Action::Wake(cx.now.mono)]);
    }

    /// Reports the tables of which consumers may have missed changes.
    pub fn handle_gap(&mut self, is_affected: impl Fn(&TableName) -> bool) {
        self.migrations.doubt(is_affected);
        self.needs_query |= self.are_promised();
    }

    /// Takes what a message has shown. The next catalog query acts on it.
    pub fn handle_sent(
        &mut self,
        cx: &mut SourceCtx<'_>,
        table: &TableName,
        sent: SentRows,
        snapshots: &mut TableSnapshots,
    ) {
        if let SentRows::Truncated { oid, xid } = sent {
            self.partitions.handle_truncated(oid, xid);
        }
        match sent {
            _ if !self.are_promised() => {}
            SentRows::Announced { oid, xid, place } => {
                self.partitions.handle_described(oid, table, xid, place)
            }
            SentRows::Scanned { oid, root, file } => {
                if self.partitions.handle_scanned(oid, table, root, file) {
                    cx.request(Action::SaveBeforeSending);
                }
            }
            _ if !snapshots.watches(table) => {}
            SentRows::Truncated { xid, .. } => self.migrations.handle_truncated(table, xid),
            // A snapshot that is still reading reads a moved row again by itself.
            SentRows::Incomplete if snapshots.queue.is_reading(table) => {}
            SentRows::Incomplete | SentRows::Described { .. } => {
                let before = self.migrations.saved_entry(table);
                if sent == SentRows::Incomplete && snapshots.queue.awaits_last_ack(table) {
                    self.migrations.handle_incomplete_after_snapshot(table);
                }
                if let Some(oid) = self.migrations.observe(table, sent) {
                    snapshots.truncates.may_be_due = true;
                    snapshots.queue.start_over_after_migration(oid);
                }
                if self.migrations.saved_entry(table) != before {
                    cx.request(Action::SaveBeforeSending);
                }
            }
        }
    }

    /// Handles an operator's request for a snapshot. The condition `false` says that no consumer
    /// needs the rows, and so ends the report about the table.
    pub fn request(
        &mut self,
        cx: &mut SourceCtx<'_>,
        request: SnapshotRequest,
        snapshots: &mut TableSnapshots,
    ) -> Result<(), String> {
        let is_dismissal = is_dismissal(request.condition.as_deref());
        if request.truncates && !self.plan.operations.truncate {
            return Err("capture_operations lacks TRUNCATE, so none is sent; add it if the \
                        consumers understand it, or empty their copies yourself and repeat the \
                        request without --truncate"
                .to_owned());
        }
        if !is_dismissal && self.plan.refuses_snapshots() {
            return Err(format!(
                "capture_operations lacks UPDATE, so the snapshot would miss a row whose key is \
                 changed meanwhile, or any updated row of a table without a key; give each table \
                 a replica identity, and then add UPDATE to capture_operations and to the \
                 publication; or accept the risk with {} in [sources.{}]",
                self.plan.accepted_risks.line_with(Risk::SnapshotWithoutUpdates),
                self.plan.key
            ));
        }
        if request.truncates {
            self.migrations.request_repair(&request.table)?;
            cx.request(Action::SaveBeforeSending);
        } else if is_dismissal && self.migrations.dismiss(&request.table) {
            cx.request(Action::Save);
        } else {
            // Where consumers keep rows on purpose, a whole snapshot is what status advises.
            let table = request.table.clone();
            let ends_doubt = request.condition.is_none() && !self.migrations.may_empty(&table);
            snapshots.request(cx, request)?;
            if ends_doubt {
                self.migrations.end_doubt(&table);
            }
        }
        snapshots.truncates.may_be_due = true;
        self.needs_query = true;
        Ok(())
    }

    /// Takes the steps of repairs that the batches `below` this one have completed.
    pub fn acked(&mut self, below: BatchId, snapshots: &mut TableSnapshots) {
        if snapshots.truncates.acked(below) {
            self.migrations.finish_truncates();
            self.needs_query = true;
        }
        for oid in snapshots.queue.acked(below) {
            self.needs_query |= self.migrations.repair(oid);
        }
    }
}
