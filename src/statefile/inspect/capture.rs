//! The captures in the combined view of several state files. LSNs use the text format of Postgres,
//! for comparison with `pg_replication_slots`.

use serde::Serialize;

use crate::batch::TopicName;
use crate::statefile::{CaptureCounters, CaptureState, LsnGap, RoutedTable, StateFile};

/// The newest entry of every slot in the files of one source, in order of name. Ties as in
/// [`super::newest_feeds`].
pub(in crate::statefile) fn winners<'a>(
    files: impl IntoIterator<Item = &'a StateFile>,
) -> Vec<(&'a StateFile, &'a CaptureState)> {
    super::newest(files, |file| &file.captures, |it| (&it.slot, it.version(), it.clean_stop))
}

/// One replication slot.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CaptureReport {
    /// Slot name.
    pub slot: String,
    /// Database of the slot.
    pub database: String,
    /// Output plugin.
    pub decoder: String,
    /// Publications.
    pub publication: String,
    /// Shard whose file this entry is from.
    pub shard: u16,
    /// See [`CaptureState::epoch`].
    pub epoch: u64,
    /// See [`CaptureState::sequence`].
    pub sequence: u64,
    /// System identifier, in decimal as Postgres shows it: too large for a JSON number.
    pub system_id: String,
    /// Timeline of `position`.
    pub timeline: u32,
    /// End of the last transaction that is completely acked.
    pub position: String,
    /// The acked part of the next transaction, or null.
    pub unfinished: Option<UnfinishedReport>,
    /// True if the capture was stopped with nothing in flight.
    pub clean_stop: bool,
    /// Since the first start.
    pub counters: CaptureCountersReport,
    /// Latest gap records, oldest first.
    pub gaps: Vec<LsnGapReport>,
    /// When a batch was last abandoned, null for never.
    pub last_abandon_at_us: Option<u64>,
    /// Tables with the columns that rows were routed by.
    pub routed: Vec<RoutedReport>,
    /// The known destination topics.
    pub destinations: Vec<DestinationReport>,
}

/// A topic and its identity.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DestinationReport {
    /// Its stream.
    pub stream: String,
    /// Its name.
    pub topic: String,
    /// Microseconds since the Unix epoch.
    pub created_at_us: u64,
}

/// A table and its routing columns.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RoutedReport {
    /// Its schema.
    pub schema: String,
    /// Its name.
    pub table: String,
    /// The columns.
    pub columns: Vec<String>,
}

/// A partly acked transaction.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct UnfinishedReport {
    /// The LSN of its commit record.
    pub final_lsn: String,
    /// Its id.
    pub xid: u32,
    /// The number of acked rows.
    pub rows: u64,
}

/// [`CaptureCounters`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CaptureCountersReport {
    /// Messages acked.
    pub messages: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Failed operations.
    pub errors: u64,
    /// Discarded positions.
    pub resets: u64,
    /// Transactions that were delivered completely.
    pub transactions: u64,
    /// The total number of gap records.
    pub gaps: u64,
}

/// Write-ahead log that will never be captured.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LsnGapReport {
    /// Where delivery ended.
    pub first: String,
    /// Where delivery resumed.
    pub last: String,
    /// Bytes of log between them.
    pub bytes: u64,
    /// Microseconds since the Unix epoch.
    pub found_at_us: u64,
    /// The cause.
    pub why: String,
}

/// An LSN as Postgres writes it.
pub fn lsn_text(lsn: u64) -> String {
    format!("{:X}/{:X}", lsn >> 32, lsn & 0xffff_ffff)
}

pub(super) fn report(file: &StateFile, capture: &CaptureState) -> CaptureReport {
    let CaptureCounters { messages, bytes, errors, resets, transactions, gaps } = capture.counters;
    CaptureReport {
        slot: capture.slot.clone(),
        database: capture.database.clone(),
        decoder: capture.decoder.clone(),
        publication: capture.publication.clone(),
        shard: file.shard,
        epoch: capture.epoch,
        sequence: capture.sequence,
        system_id: capture.system_id.to_string(),
        timeline: capture.timeline,
        position: lsn_text(capture.end_lsn),
        unfinished: capture.unfinished.map(|next| UnfinishedReport {
            final_lsn: lsn_text(next.final_lsn),
            xid: next.xid,
            rows: next.ordinal,
        }),
        clean_stop: capture.clean_stop,
        counters: CaptureCountersReport { messages, bytes, errors, resets, transactions, gaps },
        gaps: capture.gaps.iter().map(gap_report).collect(),
        last_abandon_at_us: Some(capture.last_abandon_at).filter(|at| *at > 0),
        routed: capture.routed.iter().map(routed_report).collect(),
        destinations: capture.destinations.iter().map(destination_report).collect(),
    }
}

fn destination_report((name, created_at): (&TopicName, &u64)) -> DestinationReport {
    let (stream, topic) = (name.stream.to_string(), name.topic.to_string());
    DestinationReport { stream, topic, created_at_us: *created_at }
}

fn routed_report(table: &RoutedTable) -> RoutedReport {
    RoutedReport {
        schema: table.schema.clone(),
        table: table.name.clone(),
        columns: table.columns.clone(),
    }
}

fn gap_report(gap: &LsnGap) -> LsnGapReport {
    LsnGapReport {
        first: lsn_text(gap.first),
        last: lsn_text(gap.last),
        bytes: gap.last.saturating_sub(gap.first),
        found_at_us: gap.found_at,
        why: gap.why.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::samples::{fresh_capture, full_capture, full_state};
    use super::*;

    fn on_shard(shard: u16, captures: Vec<CaptureState>) -> StateFile {
        StateFile { shard, captures, ..full_state() }
    }

    fn newest_captures<'a>(files: impl IntoIterator<Item = &'a StateFile>) -> Vec<CaptureState> {
        winners(files).into_iter().map(|(_, capture)| capture.clone()).collect()
    }

    #[test]
    fn the_greatest_epoch_then_sequence_wins_whatever_the_order_of_files() {
        let entry =
            |epoch, sequence, end_lsn| CaptureState { epoch, sequence, end_lsn, ..full_capture() };
        let old = on_shard(0, vec![entry(1, 900, 50), fresh_capture()]);
        let new = on_shard(1, vec![entry(2, 3, 10)]);
        let newest = on_shard(2, vec![entry(2, 4, 11)]);
        let files = [&old, &new, &newest];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let winners = newest_captures(order.map(|n: usize| files[n]));
            assert_eq!(winners, [fresh_capture(), entry(2, 4, 11)]);
        }
    }

    #[test]
    fn of_equal_versions_the_one_without_a_clean_stop_wins() {
        let clean = on_shard(0, vec![full_capture()]);
        let dirty = on_shard(1, vec![CaptureState { clean_stop: false, ..full_capture() }]);
        assert!(!newest_captures([&clean, &dirty])[0].clean_stop);
        assert!(!newest_captures([&dirty, &clean])[0].clean_stop);
    }

    #[test]
    fn a_report_shows_lsns_as_postgres_does_and_ids_without_loss() {
        let state = on_shard(4, vec![]);
        let json = serde_json::to_value(report(&state, &full_capture())).unwrap();
        assert_eq!(json["position"], "16/B374D848");
        assert_eq!(json["system_id"], "7523190467211098765");
        assert_eq!(json["unfinished"]["final_lsn"], "16/B3750000");
        assert_eq!(json["unfinished"]["rows"], 123_456);
        assert_eq!(json["gaps"][0]["first"], "16/10");
        assert_eq!(json["gaps"][0]["bytes"], 0x410);
        assert_eq!(json["last_abandon_at_us"], 1_752_000_000_000_006_u64);
        assert_eq!(json["routed"][0]["columns"][1], "tenant");
        let json = serde_json::to_value(report(&state, &fresh_capture())).unwrap();
        assert_eq!(json["unfinished"], serde_json::Value::Null);
        assert_eq!(json["last_abandon_at_us"], serde_json::Value::Null);
    }
}
