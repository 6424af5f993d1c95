//! What `/status` shows of a routed source. A Postgres capture adds the figures of its slot, with
//! log positions as Postgres writes them: `16/B374D848`.

use std::collections::BTreeMap;

use serde::Serialize;

use super::losses::UnacknowledgedLossReport;
use super::overview::RoutedView;
use super::report::{ConditionReport, GAPS_SHOWN, TopicNameReport, rfc3339, tenths};
use super::snapshots::SnapshotsReport;
use crate::pg_wire::Lsn;
use crate::statefile::LsnGap;
use crate::status::advice::{AdviceNames, Advisor};
use crate::status::delivery::Reason as Rejection;
use crate::status::files::FileStatus;
use crate::status::outcomes::{MessageOutcome, OutcomeCount, excerpt};
use crate::status::report::RoutedReport;
use crate::status::slot::SlotStatus;

#[derive(Clone, Debug, Serialize)]
pub(super) struct RoutedStatusReport {
    shard: u16,
    #[serde(flatten)]
    pub condition: ConditionReport,
    position: String,
    durable_position: String,
    pending: PendingReport,
    messages: u64,
    bytes: u64,
    messages_per_second: f64,
    bytes_per_second: f64,
    errors: u64,
    failures: u32,
    last_error: String,
    last_error_at: Option<String>,
    resets: u64,
    epoch: u64,
    routing: RoutingReport,
    outcomes: Vec<OutcomeReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<FileStatus>,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct SlotStatusReport {
    slot: String,
    database: String,
    #[serde(flatten)]
    pub routed: RoutedStatusReport,
    received: String,
    confirmed: Option<String>,
    upstream_end: String,
    lag_bytes: u64,
    wal: Option<WalReport>,
    transactions: u64,
    gaps: u64,
    recent_gaps: Vec<SlotGapReport>,
    last_abandon_at: Option<String>,
    stream: StreamReport,
    snapshots: SnapshotsReport,
}

/// Data that is not acked yet.
#[derive(Clone, Debug, Serialize)]
struct PendingReport {
    oldest: Option<String>,
    since: Option<String>,
    held_by: Option<TopicNameReport>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    restart_may_repeat: bool,
    batches: usize,
    bytes: u64,
}

/// The WAL that the slot retains.
#[derive(Clone, Debug, Serialize)]
struct WalReport {
    retained_bytes: u64,
    unconfirmed_bytes: u64,
    wal_status: String,
    safe_wal_size: Option<i64>,
    headroom_seconds: Option<u64>,
    invalid: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
struct SlotGapReport {
    first: String,
    last: String,
    bytes: u64,
    found_at: String,
    why: String,
}

/// Counts of the replication stream since the start, including changes that produced no message.
#[derive(Clone, Debug, Serialize)]
struct StreamReport {
    transactions: u64,
    repeated_transactions: u64,
    repeated_rows: u64,
    filtered_rows: u64,
    logical_messages: u64,
    without_payload: u64,
    odd_values: u64,
}

/// Messages since the start, by routing outcome.
#[derive(Clone, Debug, Serialize)]
struct RoutingReport {
    destinations: u32,
    circuits_open: u32,
    routed: u64,
    rejected: BTreeMap<&'static str, u64>,
    unmatched: BTreeMap<&'static str, u64>,
    lost_tails: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_durable: Vec<TopicNameReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rules: Vec<RuleReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    counting_since: Option<String>,
}

/// An entry of `[[routing.rules]]`, with the messages that it has matched.
#[derive(Clone, Debug, Serialize)]
pub(super) struct RuleReport {
    /// Its number, from 1.
    pub rule: usize,
    when: String,
    action: String,
    pub messages: u64,
    /// The messages that it could not read, by the cause.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    undecided: BTreeMap<&'static str, u64>,
}

impl RuleReport {
    pub fn all(shown: &RoutedReport) -> impl Iterator<Item = RuleReport> {
        shown.rules.written().iter().enumerate().map(|(index, rule)| RuleReport {
            rule: index + 1,
            when: excerpt(&shown.rules.written_conditions[index]),
            action: rule.action(),
            messages: shown.outcomes.of_rule(index),
            undecided: shown.outcomes.undecided_of_rule(index).collect(),
        })
    }
}

/// The messages with one outcome and one reason.
#[derive(Clone, Debug, Serialize)]
struct OutcomeReport {
    outcome: &'static str,
    reason: String,
    count: u64,
    last_at: String,
    last_cause: String,
    advice: String,
    remedies: Vec<String>,
}

impl OutcomeReport {
    /// The lost messages are those of the unacknowledged `losses`, if these are known. The other
    /// outcomes count from the source's start.
    fn all(
        shown: &RoutedReport,
        losses: Option<&[UnacknowledgedLossReport]>,
        advisor: &Advisor,
    ) -> Vec<OutcomeReport> {
        let lost = losses.into_iter().flatten().filter(|loss| loss.count > 0);
        let entries = shown.outcomes.entries().iter();
        let others = entries.filter(|it| losses.is_none() || it.outcome != MessageOutcome::Lost);
        let others = others.map(|it| OutcomeReport::of(it, &shown.source, advisor));
        lost.map(OutcomeReport::of_loss).chain(others).collect()
    }

    fn of_loss(loss: &UnacknowledgedLossReport) -> OutcomeReport {
        OutcomeReport {
            outcome: MessageOutcome::Lost.as_str(),
            reason: loss.reason.clone(),
            count: loss.count,
            last_at: loss.last_at.clone(),
            last_cause: loss.last_cause.clone(),
            advice: loss.remedies.concat(),
            remedies: loss.remedies.clone(),
        }
    }

    fn of(entry: &OutcomeCount, source: &str, advisor: &Advisor) -> OutcomeReport {
        let advice = advisor.advise(entry.advice(), &AdviceNames::of(source));
        OutcomeReport {
            outcome: entry.outcome.as_str(),
            reason: entry.reason.to_owned(),
            count: entry.count,
            last_at: entry.last_at.to_string(),
            last_cause: entry.last_cause.clone(),
            advice: advice.to_string(),
            remedies: advice.remedies,
        }
    }
}

impl RoutedStatusReport {
    pub(super) fn of(
        view: &RoutedView,
        losses: Option<&[UnacknowledgedLossReport]>,
        advisor: &Advisor,
    ) -> RoutedStatusReport {
        let shown = &view.report;
        RoutedStatusReport {
            shard: view.shard,
            condition: ConditionReport::new(&shown.condition, shown.advice(advisor)),
            position: shown.status.position.clone(),
            durable_position: shown.status.durable_position.clone(),
            pending: PendingReport {
                oldest: shown.status.slot.as_ref().and_then(|slot| slot.oldest_pending).map(lsn),
                since: view.waiting_since.map(|since| since.wall.to_string()),
                held_by: shown.held_by.as_ref().map(TopicNameReport::from),
                restart_may_repeat: shown.restart_may_repeat,
                batches: shown.pending_batches,
                bytes: shown.pending_bytes,
            },
            messages: shown.counters.messages,
            bytes: shown.counters.bytes,
            messages_per_second: tenths(view.rates.messages_per_second),
            bytes_per_second: tenths(view.rates.bytes_per_second),
            errors: shown.counters.errors,
            failures: shown.failures,
            last_error: shown.last_error.to_string(),
            last_error_at: view.last_error_at.map(|at| at.to_string()),
            resets: shown.counters.resets,
            epoch: shown.epoch,
            routing: routing_report(shown),
            outcomes: OutcomeReport::all(shown, losses, advisor),
            files: shown.status.files,
        }
    }

    pub(super) fn drop_advice_on_dead_letters(&mut self) {
        let dead_lettered = MessageOutcome::DeadLettered.as_str();
        for outcome in self.outcomes.iter_mut().filter(|it| it.outcome == dead_lettered) {
            outcome.advice.clear();
            outcome.remedies.clear();
        }
    }
}

impl SlotStatusReport {
    /// `None` for a source without a replication slot.
    pub(super) fn of(
        view: &RoutedView,
        losses: Option<&[UnacknowledgedLossReport]>,
        advisor: &Advisor,
    ) -> Option<SlotStatusReport> {
        let slot = view.report.status.slot.as_ref()?;
        let older = slot.gaps.len().saturating_sub(GAPS_SHOWN);
        Some(SlotStatusReport {
            slot: slot.slot.to_string(),
            database: slot.database.to_string(),
            routed: RoutedStatusReport::of(view, losses, advisor),
            received: lsn(slot.received),
            confirmed: (slot.confirmed != 0).then(|| lsn(slot.confirmed)),
            upstream_end: lsn(slot.upstream_end),
            lag_bytes: slot.lag_bytes,
            wal: WalReport::of(slot),
            transactions: slot.transactions,
            gaps: slot.gap_count,
            recent_gaps: slot.gaps.iter().skip(older).map(SlotGapReport::from).collect(),
            last_abandon_at: Some(view.report.last_abandon_at).filter(|at| *at != 0).map(rfc3339),
            stream: stream_report(slot),
            snapshots: SnapshotsReport::of(&slot.snapshots),
        })
    }
}

impl WalReport {
    fn of(slot: &SlotStatus) -> Option<WalReport> {
        let wal = slot.wal.as_ref()?;
        Some(WalReport {
            retained_bytes: wal.retained,
            unconfirmed_bytes: wal.unconfirmed,
            wal_status: wal.wal_status.clone(),
            safe_wal_size: wal.safe_wal_size,
            headroom_seconds: slot.wal_headroom.map(|left| left.as_secs()),
            invalid: wal.invalid.clone(),
        })
    }
}

impl From<&LsnGap> for SlotGapReport {
    fn from(gap: &LsnGap) -> SlotGapReport {
        SlotGapReport {
            first: lsn(gap.first),
            last: lsn(gap.last),
            bytes: Lsn(gap.last).bytes_since(Lsn(gap.first)),
            found_at: rfc3339(gap.found_at),
            why: gap.why.clone(),
        }
    }
}

fn stream_report(shown: &SlotStatus) -> StreamReport {
    StreamReport {
        transactions: shown.stream.transactions,
        repeated_transactions: shown.stream.repeated_transactions,
        repeated_rows: shown.stream.repeated_rows,
        filtered_rows: shown.stream.filtered_rows,
        logical_messages: shown.stream.logical_messages,
        without_payload: shown.without_payload,
        odd_values: shown.odd_values,
    }
}

fn routing_report(shown: &RoutedReport) -> RoutingReport {
    let outlet = &shown.outlet;
    let rejected = Rejection::ALL.iter().zip(outlet.rejected.rejected);
    RoutingReport {
        destinations: outlet.destinations,
        circuits_open: outlet.circuits_open,
        routed: outlet.routed,
        rejected: rejected.map(|(reason, count)| (reason.as_str(), count)).collect(),
        unmatched: unmatched(shown).into(),
        lost_tails: outlet.lost_tails,
        not_durable: shown.topics_acking_from_memory.iter().map(TopicNameReport::from).collect(),
        rules: RuleReport::all(shown).collect(),
        counting_since: shown.outcomes.counting_since().map(|since| since.to_string()),
    }
}

/// Counts of unmatched messages, by the action taken.
pub(super) fn unmatched(shown: &RoutedReport) -> [(&'static str, u64); 3] {
    let counters = &shown.outlet.rejected;
    [
        ("default", counters.unmatched_default),
        ("drop", counters.unmatched_drop),
        ("error", counters.unmatched_error),
    ]
}

fn lsn(position: u64) -> String {
    Lsn(position).to_string()
}
