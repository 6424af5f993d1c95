//! Keeps the Postgres capture's interface from earlier releases, and implements it on top of the
//! routed feed that runs every kind of source.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::batch::TopicName;
use crate::config::{CapturePlan, DeliveryPlan, RowFormat, Sample, TableName};
use crate::fanout::admission::{Reason, dead_letter_headers};
use crate::fanout::destinations::Destinations;
use crate::fanout::explain::Explanation;
use crate::fanout::producer::Producer;
use crate::fanout::route::{BoundRoute, Columns, Routed, Router};
use crate::ingest::postgres_cdc::source::PostgresCdc;
use crate::ingest::sample::explain_row;
use crate::pg_wire::Lsn;
use crate::shard::event::CaptureSpec;
use crate::shard::pipeline::Pipeline;
use crate::shard::routed::RoutedFeedSpec;
use crate::shard::snapshot::{CaptureSnapshot, RoutedSnapshot, SourceStatus};
use crate::statefile::CaptureCounters;
use crate::statefile::routed::{DeliveryCounters, RoutedState};
use crate::status::problem::TO_DO;
use crate::status::slot::SlotStatus;
use crate::time::{Millis, Now};

/// Explains a row of `table`, given as a JSON object; `key` names its key columns in the table's
/// order. The error says what is wrong with the row.
pub fn explain(
    plan: &Arc<CapturePlan>,
    table: &TableName,
    row: &str,
    key: &[String],
) -> Result<Explanation, String> {
    let table = Some(table.clone());
    let row = Some(row.to_owned());
    let sample = Sample { table, row, key: key.to_vec(), ..Sample::default() };
    explain_row(&DeliveryPlan::of(plan), &RowFormat::of(&plan.to_settings()), &sample)
        .map(|mut messages| messages.swap_remove(0).explanation)
}

impl Producer {
    /// A producer for the destinations of a Postgres capture.
    pub fn new(plan: Arc<CapturePlan>) -> Producer {
        Producer::with_plan(DeliveryPlan::of(&plan))
    }

    /// Detects topics that were recreated while the daemon was stopped. It calls `saved` with the
    /// creation time of each topic that was newly found or recreated, and `saved` returns the time
    /// in the state file. Returns whether a save is needed.
    pub fn compare_topics(
        &mut self,
        now: Millis,
        mut saved: impl FnMut(&TopicName, u64) -> Option<u64>,
    ) -> bool {
        let mut known = BTreeMap::new();
        let mut has_differed = false;
        for (topic, created_at) in self.unchecked_topics() {
            let before = saved(&topic, created_at);
            has_differed |= before != Some(created_at);
            known.extend(before.map(|before| (topic, before)));
        }
        self.update_saved_topics(now, &mut known) || has_differed
    }

    /// The user headers of a dead letter: the reason and the intended destination.
    pub fn dead_letter_headers(
        &self,
        bound: &BoundRoute,
        row: &impl Columns,
        reason: Reason,
    ) -> Vec<u8> {
        let (stream, topic) = self.router.meant(bound, row);
        let mut headers = Vec::new();
        dead_letter_headers(&mut headers, reason, stream, topic);
        headers
    }
}

impl Router {
    /// A router for the rows of a Postgres capture.
    pub fn new(plan: Arc<CapturePlan>, table: &mut Destinations) -> Router {
        Router::with_plan(DeliveryPlan::of(&plan), table)
    }

    /// Routes a row and counts the outcome.
    pub fn route(
        &mut self,
        destinations: &mut Destinations,
        bound: &BoundRoute,
        row: &impl Columns,
    ) -> Routed {
        let choice = bound.choose_by_keys(row);
        self.admit(destinations, bound.intent(choice.as_ref(), None, row))
    }

    /// The stream and topic that a row requests, valid or not, for the headers of a dead letter.
    pub fn meant<'r>(
        &'r self,
        bound: &'r BoundRoute,
        row: &'r impl Columns,
    ) -> (&'r [u8], &'r [u8]) {
        let rule = bound.choose_by_keys(row).and_then(|choice| bound.rule(Some(&choice)));
        let names = rule.and_then(|rule| bound.names_in_row(rule, row));
        names.unwrap_or_else(|| self.names(bound.intent(None, None, row)))
    }
}

impl From<CaptureSpec> for RoutedFeedSpec {
    fn from(spec: CaptureSpec) -> RoutedFeedSpec {
        let CaptureSpec { id, plan, saved, carried, generation, accept_gap } = spec;
        RoutedFeedSpec {
            saved_exactly_once_offsets: None,
            reset_gap: None,
            saved_tails: None,
            id,
            plan: DeliveryPlan::of(&plan),
            saved_delivery_state: saved.clone().map(|saved| RoutedState::from(saved).delivery),
            source: Box::new(PostgresCdc::new(id, plan.to_settings(), saved, accept_gap)),
            entries_of_earlier_configs: carried.into_iter().map(RoutedState::from).collect(),
            state_file_generation: generation,
        }
    }
}

impl Pipeline {
    /// Every Postgres capture as status shows it.
    pub fn captures(&self, now: Now) -> Vec<CaptureSnapshot> {
        self.routed_status_reports(now)
            .into_iter()
            .filter_map(RoutedSnapshot::into_capture)
            .collect()
    }
}

/// Converts between a capture's snapshot and a routed feed's, given the fields that the feed and
/// the slot each have under the same name.
macro_rules! convert_snapshots {
    (feed: $($feed:ident)*; slot: $($slot:ident)*;) => {
        impl RoutedSnapshot {
            /// The released form, if the source reads a slot.
            pub(crate) fn into_capture(mut self) -> Option<CaptureSnapshot> {
                if let Some(advice) = self.own_advice().map(ToString::to_string) {
                    self.condition.detail += &format!("{TO_DO}{advice}");
                    self.condition.advice = "see the end of the detail";
                }
                let slot = self.status.slot?;
                let DeliveryCounters { messages, bytes, errors, resets } = self.counters;
                let transactions = slot.transactions;
                let gaps = slot.gap_count;
                let counters =
                    CaptureCounters { messages, bytes, errors, resets, transactions, gaps };
                Some(CaptureSnapshot { counters, $($feed: self.$feed,)* $($slot: slot.$slot,)* })
            }
        }

        impl From<CaptureSnapshot> for RoutedSnapshot {
            fn from(old: CaptureSnapshot) -> RoutedSnapshot {
                let CaptureCounters { messages, bytes, errors, resets, transactions, gaps } =
                    old.counters;
                let status = SourceStatus { lag_messages: None, files: None, can_abandon: true,
                    gaps: None, loss_meanwhile: None,
                    position: Lsn(old.position).to_string(),
                    durable_position: Lsn(old.durable_position).to_string(),
                    slot: Some(SlotStatus {
                        transactions,
                        gap_count: gaps,
                        snapshots: Vec::new(),
                        wal_headroom: None,
                        $($slot: old.$slot,)*
                    }),
                };
                let counters = DeliveryCounters { messages, bytes, errors, resets };
                let (outcomes, rules, topics_acking_from_memory) = Default::default();
                RoutedSnapshot {
                    advised_problem: None,
                    restart_may_repeat: false,
                    status, counters, outcomes, rules, topics_acking_from_memory,
                    $($feed: old.$feed,)*
                }
            }
        }
    };
}

convert_snapshots! {
    feed: id source condition held_by pending_batches pending_bytes stages outlet destinations
        last_error failures last_abandon_at epoch;
    slot: slot database position position_rows durable_position received confirmed upstream_end
        lag_bytes oldest_pending wal stream without_payload odd_values gaps;
}
