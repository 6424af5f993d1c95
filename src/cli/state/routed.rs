//! Replication slots and opaque checkpoints in `tidegate state show`.

use serde::Serialize;

use super::indented_table;
use crate::ops::text::utc;
use crate::statefile::inspect::CaptureReport;
use crate::statefile::routed::{Checkpoint, DeliveryCounters};
use crate::statefile::{OpaqueState, SourceState, StateFiles};

/// The newest entry of one kind of source.
#[derive(Serialize)]
pub struct CheckpointReport {
    kind: String,
    version: u16,
    position: String,
    /// The shard whose file holds the entry.
    shard: u16,
    epoch: u64,
    sequence: u64,
    clean_stop: bool,
    counters: DeliveryCounters,
}

pub fn checkpoints(files: &StateFiles, source: &str) -> Vec<CheckpointReport> {
    let report = |(file, entry): (&SourceState, &OpaqueState)| CheckpointReport {
        kind: entry.checkpoint.kind.clone(),
        version: entry.checkpoint.version,
        position: entry.checkpoint.display.clone(),
        shard: file.shard,
        epoch: entry.delivery.epoch,
        sequence: entry.delivery.sequence,
        clean_stop: entry.delivery.clean_stop,
        counters: entry.delivery.counters,
    };
    files.newest_opaque(source).into_iter().map(report).collect()
}

pub fn checkpoints_text(checkpoints: &[CheckpointReport]) -> String {
    let rows = checkpoints.iter().map(|it| {
        let DeliveryCounters { messages, errors, resets, .. } = it.counters;
        let [messages, errors, resets] = [messages, errors, resets].map(|n| n.to_string());
        let stop = if it.clean_stop { "clean" } else { "open" }.to_owned();
        vec![it.kind.clone(), it.position.clone(), messages, errors, resets, stop]
    });
    indented_table(&["kind", "position", "messages", "errors", "resets", "stop"], rows)
}

/// The snapshot of one table. Its keys are values of rows, and are not shown.
#[derive(Serialize)]
pub struct SnapshotReport {
    slot: String,
    schema: String,
    table: String,
    condition: Option<String>,
    rows: u64,
    done: bool,
}

pub fn snapshots(files: &StateFiles, source: &str) -> Vec<SnapshotReport> {
    let mut reports = Vec::new();
    for entry in files.newest_slots(source) {
        let Checkpoint::Slot(slot, snapshots, _) = entry.checkpoint else { continue };
        reports.extend(snapshots.tables.into_iter().map(|it| SnapshotReport {
            slot: slot.slot.clone(),
            rows: it.cursor.rows,
            done: it.cursor.is_done(),
            schema: it.schema,
            table: it.name,
            condition: it.condition,
        }));
    }
    reports
}

pub fn snapshots_text(snapshots: &[SnapshotReport]) -> String {
    let line = |SnapshotReport { slot, schema, table, condition, rows, done }: &SnapshotReport| {
        let table = format!("{schema}.{table}");
        let condition = condition.as_ref().map(|it| format!(" where {it:?}")).unwrap_or_default();
        let stage = if *done { "done" } else { "unfinished" };
        format!(
            "  {slot}: the snapshot of {table:?}{condition} is {stage}, with {rows} rows sent\n"
        )
    };
    snapshots.iter().map(line).collect()
}

/// A table of the slots, followed by the details that do not fit into a row.
pub fn slots_text(captures: &[CaptureReport]) -> String {
    let head = ["slot", "position", "timeline", "messages", "errors", "gaps", "stop", "database"];
    let mut text = indented_table(&head, captures.iter().map(row));
    text.extend(captures.iter().map(details));
    text
}

fn row(capture: &CaptureReport) -> Vec<String> {
    vec![
        capture.slot.clone(),
        capture.position.clone(),
        capture.timeline.to_string(),
        capture.counters.messages.to_string(),
        capture.counters.errors.to_string(),
        capture.counters.gaps.to_string(),
        if capture.clean_stop { "clean" } else { "open" }.to_owned(),
        format!("{}, system {}", capture.database, capture.system_id),
    ]
}

fn details(capture: &CaptureReport) -> String {
    let name = &capture.slot;
    let mut text = String::new();
    if let Some(next) = &capture.unfinished {
        let (rows, xid, lsn) = (next.rows, next.xid, &next.final_lsn);
        text.push_str(&format!(
            "  {name}: {rows} rows of transaction {xid}, committed at {lsn}, are done\n"
        ));
    }
    if let Some(at) = capture.last_abandon_at_us {
        text.push_str(&format!("  {name}: a batch was last abandoned {}\n", utc(at)));
    }
    for table in &capture.routed {
        let (schema, columns) = (&table.schema, table.columns.join(", "));
        text.push_str(&format!("  {name}: {schema}.{} is routed by {columns}\n", table.table));
    }
    for gap in &capture.gaps {
        let (first, last, found) = (&gap.first, &gap.last, utc(gap.found_at_us));
        text.push_str(&format!(
            "  {name}: gap of {} bytes of WAL, {first} to {last}, found {found}: {}\n",
            gap.bytes, gap.why
        ));
    }
    text
}
