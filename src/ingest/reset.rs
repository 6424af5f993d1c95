//! The record that a reset leaves of a routed source's position.
//!
//! The next start begins as a new source does, but it compares its beginning with the forgotten
//! position, and records a gap if data between the two may be skipped. The record also keeps which
//! columns were excluded, so that a reset cannot expose one that was renamed, and which MQTT
//! session is the source's own.

use serde::{Deserialize, Serialize};

use super::postgres_poll::reset::{self as polled, ForgottenTable};
use super::source::CheckpointFormat;
use super::{iggy_routed, mqtt, poller};
use crate::config::{InitialOffset, PollerUpstream, RoutedPlan, SourcePlan};
use crate::statefile::guarded::GuardedTable;
use crate::statefile::routed::{Checkpoint, DeliveryState, RESET_KIND, RoutedState};
use crate::time::Timestamp;

const FORMAT: CheckpointFormat = CheckpointFormat { kind: RESET_KIND, version: 1 };
/// The limits of a checkpoint, with room for the text of a gap.
const MAX_POSITION_BYTES: usize = 1000 * 1024;
const MAX_SHOWN_BYTES: usize = 512;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum ForgottenPosition {
    /// The state was unreadable, or has no position that can be compared.
    #[default]
    Unknown,
    Slot {
        system_id: u64,
        end_lsn: u64,
        guarded: Vec<GuardedTable>,
    },
    PolledTables(Vec<ForgottenTable>),
    /// The time of the newest row that was read.
    Time(Timestamp),
    /// The lowest of the next offsets of all partitions.
    Offset(u64),
    /// The client id of an MQTT source's own session. It is empty if the source had none.
    MqttSession(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct ResetRecord {
    pub position: ForgottenPosition,
    /// That position for people; empty if it is unknown.
    shown: String,
    /// What the start after the reset has skipped. A capture has gap records of its own instead.
    pub gap: Option<String>,
}

impl ResetRecord {
    /// Whether a source of this kind has a position beyond which a new start can skip data, or a
    /// session that a new start would not take for its own.
    pub fn is_kept_for(plan: &RoutedPlan) -> bool {
        use SourcePlan::{File, Mqtt, Poller, PostgresCdc, PostgresPoll, RoutedMirror};
        matches!(
            plan.source,
            File(_) | Mqtt(_) | Poller(_) | PostgresCdc(_) | PostgresPoll(_) | RoutedMirror(_)
        )
    }

    /// The record of a reset that forgets `saved`, the checkpoint of the source `plan`.
    pub fn of(plan: &RoutedPlan, saved: &Checkpoint) -> ResetRecord {
        let (position, mut shown) = match saved {
            Checkpoint::Slot(slot, ..) if !slot.has_position() => (None, String::new()),
            Checkpoint::Slot(slot, _, guarded) => {
                let system_id = slot.system_id;
                let end_lsn = slot.end_lsn;
                let guarded = guarded.clone();
                let position = ForgottenPosition::Slot { system_id, end_lsn, guarded };
                (Some(position), crate::pg_wire::Lsn(end_lsn).to_string())
            }
            Checkpoint::Opaque(opaque) => {
                let position = match &plan.source {
                    SourcePlan::PostgresPoll(_) => {
                        polled::forgotten_tables(saved).map(ForgottenPosition::PolledTables)
                    }
                    SourcePlan::Poller(plan) => {
                        poller::newest_time(plan, saved).map(ForgottenPosition::Time)
                    }
                    SourcePlan::RoutedMirror(_) => {
                        iggy_routed::lowest_offset(saved).map(ForgottenPosition::Offset)
                    }
                    SourcePlan::Mqtt(_) => mqtt::forgotten_session(saved),
                    _ => None,
                };
                (position, opaque.display.clone())
            }
        };
        let fits = |position: &ForgottenPosition| {
            postcard::to_vec(position).is_ok_and(|bytes| bytes.len() <= MAX_POSITION_BYTES)
        };
        shown.truncate(shown.floor_char_boundary(MAX_SHOWN_BYTES));
        ResetRecord { position: position.filter(fits).unwrap_or_default(), shown, gap: None }
    }

    /// A record that cannot be read still says that there was a reset.
    pub fn decode(entry: &RoutedState) -> ResetRecord {
        FORMAT.decode(&entry.checkpoint).unwrap_or_default()
    }

    /// The entry of a state file. Among several, the one with the highest `sequence` counts.
    pub fn encode(&self, sequence: u64) -> RoutedState {
        let display = match &self.gap {
            Some(gap) => format!("gap: {gap}"),
            None => format!("forgotten: {}", self.position_text()),
        };
        let delivery = DeliveryState { sequence, ..DeliveryState::default() };
        RoutedState { delivery, checkpoint: FORMAT.encode(self, display) }
    }

    fn position_text(&self) -> &str {
        if self.shown.is_empty() { "unknown" } else { &self.shown }
    }

    /// Decides whether a start of `plan` without a position may skip data.
    pub fn record_start(&mut self, plan: &RoutedPlan) {
        let skips = match (&plan.source, &self.position) {
            (SourcePlan::File(plan), _) => plan.starts_at_end,
            (SourcePlan::PostgresPoll(plan), ForgottenPosition::PolledTables(tables)) => {
                !polled::skips_nothing(plan, tables)
            }
            (SourcePlan::PostgresPoll(plan), _) => plan.initial_offset.is_some(),
            (SourcePlan::Poller(plan), position) => match (&plan.upstream, position) {
                (PollerUpstream::Elasticsearch(_), _) => false,
                (PollerUpstream::Influx(plan), ForgottenPosition::Time(newest)) => {
                    plan.initial_offset > *newest
                }
                (PollerUpstream::Influx(plan), _) => plan.initial_offset > Timestamp(0),
            },
            (SourcePlan::RoutedMirror(plan), position) => match (plan.initial_offset, position) {
                (InitialOffset::Earliest, _) => plan.start_time.is_some(),
                (InitialOffset::At(start), ForgottenPosition::Offset(next)) => start > *next,
                (InitialOffset::At(start), _) => start > 0,
                (InitialOffset::Latest, _) => true,
            },
            _ => false,
        };
        self.gap = skips.then(|| {
            format!(
                "the source was reset, and skips any data between its former position ({}) and \
                 initial_offset",
                self.position_text()
            )
        });
    }

    /// The checkpoint with which a source starts after a reset. It is `None` unless the reset has
    /// kept part of the old state, such as the excluded columns.
    pub fn checkpoint(&self, plan: &RoutedPlan) -> Option<Checkpoint> {
        match (&plan.source, &self.position) {
            (SourcePlan::PostgresPoll(_), ForgottenPosition::PolledTables(tables)) => {
                Some(polled::checkpoint(tables))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, SystemSecrets};
    use crate::statefile::guarded::{GuardedColumn, GuardedName};
    use crate::statefile::routed::OpaqueCheckpoint;

    fn plan(keys: &str) -> RoutedPlan {
        let text = format!(
            "[daemon]\nstate_dir = '/tmp/unused'\n[clusters.w]\naddresses = ['localhost:1']\n\
             token = 't'\n[sources.s]\nto = 'w'\nstream = 's'\ntopic = 't'\n{keys}"
        );
        Config::parse(&text, "t.toml", &SystemSecrets).unwrap().routed.remove(0)
    }

    const POLL: &str = "kind = 'postgres_poll'\nconnection = 'host=/run user=u'\ntables = ['s.t']";

    /// The reset of a table that was read up to 45, and has an excluded column.
    fn polled() -> ResetRecord {
        let bytes = include_bytes!("../../tests/golden/state/postgres_poll.v2").to_vec();
        let kind = "postgres_poll".to_owned();
        let display = "s.t (45)".to_owned();
        let saved = Checkpoint::Opaque(OpaqueCheckpoint { kind, version: 2, bytes, display });
        ResetRecord::of(&plan(POLL), &saved)
    }

    #[test]
    fn a_start_beyond_the_forgotten_position_is_a_gap() {
        let file = "kind = 'file'\npaths = ['/a']";
        let unknown = ResetRecord::default;
        for (mut record, keys, offset, is_gap) in [
            (polled(), POLL, "", false),
            (polled(), POLL, "initial_offset = '45'", false),
            (polled(), POLL, "initial_offset = '46'", true),
            (polled(), POLL, "initial_offset = 'now'", true),
            (unknown(), POLL, "initial_offset = '1'", true),
            (unknown(), file, "", false),
            (unknown(), file, "initial_offset = 'latest'", true),
        ] {
            record.record_start(&plan(&format!("{keys}\n{offset}")));
            assert_eq!(record.gap.is_some(), is_gap, "{keys} {offset}");
        }
    }

    #[test]
    fn the_format_of_an_mqtt_session_is_frozen() {
        let position = ForgottenPosition::MqttSession("id".into());
        let record = ResetRecord { position, shown: "p".into(), gap: None };
        let golden = include_bytes!("../../tests/golden/state/v1.reset_mqtt");
        assert_eq!(postcard::to_vec(&record).unwrap(), golden);
        assert_eq!(ResetRecord::decode(&record.encode(0)), record);
    }

    #[test]
    fn the_format_is_frozen() {
        let lineage = vec![GuardedName { schema: "s".into(), name: "t".into() }];
        let columns = vec![GuardedColumn { name: "ssn".into(), number: 2, is_sent: false }];
        let guarded = vec![GuardedTable { oid: 7, lineage, columns, missing_at: 0 }];
        let positions = [
            ForgottenPosition::Unknown,
            ForgottenPosition::Slot { system_id: 3, end_lsn: 16, guarded },
            polled().position,
            ForgottenPosition::Time(Timestamp(5)),
            ForgottenPosition::Offset(9),
        ];
        let records = positions.map(|position| ResetRecord {
            position,
            shown: "p".into(),
            gap: Some("g".into()),
        });
        let golden = include_bytes!("../../tests/golden/state/v1.reset");
        assert_eq!(postcard::to_vec(&records).unwrap(), golden);
        assert!(records.iter().all(|record| ResetRecord::decode(&record.encode(0)) == *record));
    }
}
