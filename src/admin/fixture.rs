//! Status reports for tests.

use std::sync::Arc;
use std::time::Duration;

use super::metrics::{Exposition, TextFormat};
use super::overview::{ConfiguredSource, DaemonFacts, Overview};
use super::process::ProcessUsage;
use crate::batch::{FeedId, Gap, Repeat, TopicName};
use crate::config::Capabilities;
use crate::pg_wire::Lsn;
use crate::statefile::LsnGap;
use crate::status::delivery::{DestinationReport, ProducerCounters, Reason as Rejection};
use crate::status::nodes::{ClusterNodes, Majority, NodeState, NodeStatus};
use crate::status::report::{
    FeedReport, RoutedReport, ShardFigures, ShardReport, SourceFinding, SourceStatus,
};
use crate::status::slot::{SlotStatus, StreamCounters, Watch};
use crate::status::template::{Audience, ConditionAdvice, Definition};
use crate::status::{Condition, Status};
use crate::time::{Millis, Now, UnixMicros};

pub(crate) const START: u64 = 1_750_000_000_000_000;

pub(crate) fn at(seconds: u64) -> Now {
    Now { mono: Millis(seconds * 1_000), wall: UnixMicros(START + seconds * 1_000_000) }
}

pub(super) fn info(shards: u16, mirrors: &[&str]) -> DaemonFacts {
    info_of(shards, mirrors, &[])
}

pub(super) fn info_of(shards: u16, mirrors: &[&str], captures: &[&str]) -> DaemonFacts {
    let mirrors = mirrors.iter().map(|key| ConfiguredSource {
        from: "east".into(),
        to: "west".into(),
        guarantee: "exactly_once",
        ..ConfiguredSource::new((*key).into())
    });
    let captures = captures.iter().map(|key| ConfiguredSource {
        kind: "postgres_cdc",
        capabilities: Capabilities::CAPTURE,
        from: "postgresql://tidegate@db1:5432/shop_db".into(),
        to: "west".into(),
        guarantee: "at_least_once",
        ..ConfiguredSource::new((*key).into())
    });
    DaemonFacts {
        version: "1.2.3",
        pid: 77,
        started_at: START,
        shards,
        sources: mirrors.chain(captures).collect(),
        ..DaemonFacts::default()
    }
}

pub(super) fn scrape(view: Overview, second: u64, format: TextFormat) -> String {
    let process = ProcessUsage { resident_bytes: Some(7), ..ProcessUsage::default() };
    let exposition = Exposition::new(Arc::new(view), at(second), process);
    exposition.render(format).expect("a string takes everything")
}

pub(crate) fn condition(status: Status, reason: &'static str, since_seconds: u64) -> Condition {
    let detail = if reason.is_empty() { String::new() } else { format!("seen: {reason}") };
    let advice = ConditionAdvice::OfReason(match reason {
        "" => &Definition { cause: "", remedies: &[] },
        _ => &Definition { cause: "", remedies: &[(Audience::Every, "look at it")] },
    });
    Condition { status, reason, detail, advice, since: START + since_seconds * 1_000_000 }
}

pub(crate) fn feed(source: &str, partition: u32, condition: Condition) -> FeedReport {
    FeedReport {
        id: FeedId(partition),
        source: source.into(),
        upstream: TopicName::new("orders", "events"),
        downstream: TopicName::new("orders", "events"),
        partition,
        condition,
        knows_end: true,
        upstream_end: 1_000,
        position: 900,
        durable_position: 850,
        delta: -3,
        lag_messages: 100,
        counters: Default::default(),
        gaps: vec![Gap { first: 10, last: 19, found_at: START }],
        repeats: vec![Repeat { first: 40, last: 44, found_at: START }],
        last_error: "connection lost".into(),
        epoch: 1,
        upstream_node: Some("10.0.0.1:8090".into()),
        downstream_node: None,
        foreign_nodes: Vec::new(),
        sends: 1,
        sent_records: 7,
        round_trip: Some(Duration::from_millis(80)),
        offset_map: None,
        stop_cause: None,
        end_seen_at: None,
        copy_verdict: None,
        lag: None,
    }
}

pub(super) fn running(source: &str, partition: u32, messages: u64) -> FeedReport {
    let mut feed = feed(source, partition, condition(Status::Running, "", 1));
    feed.counters.messages = messages;
    feed.counters.bytes = messages * 100;
    feed
}

/// A capture in which no two figures are the same.
pub(crate) fn capture(source: &str, condition: Condition) -> RoutedReport {
    let slot = SlotStatus {
        slot: format!("tidegate_{source}").into(),
        database: format!("{source}_db").into(),
        position_rows: 3,
        received: 0x1_0000_2000,
        confirmed: 0xe00,
        upstream_end: 0x1_0000_3000,
        lag_bytes: 0x1_0000_2000,
        oldest_pending: Some(0x1800),
        wal: Some(Watch {
            wal_end: Lsn(0x1_0000_3000),
            retained: 9_000,
            unconfirmed: 8_000,
            wal_status: "extended".to_owned(),
            safe_wal_size: Some(-70),
            invalid: None,
            oldest: None,
        }),
        stream: StreamCounters {
            transactions: 15,
            repeated_transactions: 14,
            repeated_rows: 13,
            filtered_rows: 12,
            logical_messages: 11,
        },
        without_payload: 17,
        odd_values: 18,
        gaps: vec![LsnGap { first: 0x10, last: 0x20, found_at: START, why: "gone".to_owned() }],
        transactions: 40,
        gap_count: 1,
        snapshots: Vec::new(),
        wal_headroom: None,
    };
    let status = SourceStatus {
        lag_messages: None,
        files: None,
        can_abandon: true,
        gaps: None,
        loss_meanwhile: None,
        position: Lsn(0x1000).to_string(),
        durable_position: Lsn(0xf00).to_string(),
        slot: Some(slot),
    };
    let mut snapshot = RoutedReport {
        status,
        restart_may_repeat: false,
        outcomes: Default::default(),
        rules: Default::default(),
        topics_acking_from_memory: Vec::new(),
        id: FeedId(1_000),
        source: source.into(),
        condition,
        held_by: Some(TopicName::new("commerce", "orders")),
        pending_batches: 4,
        pending_bytes: 4_000,
        counters: Default::default(),
        stages: Default::default(),
        outlet: ProducerCounters {
            routed: 498,
            destinations: 2,
            circuits_open: 1,
            lost_tails: 1,
            ..ProducerCounters::default()
        },
        destinations: vec![failing_destination(), destination()],
        last_error: "no answer".into(),
        failures: 9,
        last_abandon_at: START,
        epoch: 2,
    };
    let counters = &mut snapshot.counters;
    counters.messages = 500;
    counters.bytes = 50_000;
    counters.errors = 3;
    counters.resets = 2;
    let outlet = &mut snapshot.outlet;
    outlet.rejected.rejected[Rejection::Denylist.index()] = 2;
    outlet.rejected.unmatched_drop = 6;
    outlet.created.counts = [0, 1, 0, 2, 0, 0, 0, 0, 0, 1];
    outlet.created.sum = Duration::from_millis(40_250);
    snapshot
}

pub(crate) fn slot(capture: &mut RoutedReport) -> &mut SlotStatus {
    capture.status.slot.as_mut().expect("a capture")
}

fn failing_destination() -> DestinationReport {
    let mut shown = DestinationReport {
        topic: TopicName::new("commerce", "orders"),
        partitions: Some(4),
        state: "circuit_open",
        breaker: "open",
        failures: 5,
        trips: 1,
        held_groups: 2,
        held_bytes: 2_048,
        counters: Default::default(),
        last_error: Some("timed out".into()),
        not_durable: None,
    };
    let counters = &mut shown.counters;
    counters.messages = 300;
    counters.bytes = 3_000;
    counters.sends = 30;
    counters.errors = 5;
    shown
}

fn destination() -> DestinationReport {
    let mut shown = DestinationReport {
        topic: TopicName::new("commerce", "audit"),
        partitions: None,
        state: "ready",
        breaker: "closed",
        failures: 0,
        trips: 0,
        held_groups: 0,
        held_bytes: 0,
        counters: Default::default(),
        last_error: None,
        not_durable: Some("messages stay in memory".to_owned()),
    };
    let counters = &mut shown.counters;
    counters.messages = 200;
    counters.bytes = 2_000;
    counters.sends = 20;
    counters.lost_tails = 1;
    shown
}

pub(crate) fn shard(number: u16, turns: u64, feeds: Vec<FeedReport>) -> ShardReport {
    let figures = ShardFigures {
        shard: number,
        loop_turns: turns,
        loop_max_us: 1_500,
        io_driver: "io_uring",
        cpu: Some(number),
        buffered: 4_096,
        buffer_limit: 65_536,
        saves: turns / 2,
        save_failures: 1,
    };
    ShardReport { figures, feeds, ..ShardReport::default() }
}

pub(super) fn cluster_nodes(majority: Majority) -> ClusterNodes {
    let node = NodeStatus {
        address: "10.0.0.1:8090".into(),
        state: NodeState::Current,
        is_used: true,
        is_leader: false,
        answered_at: Some(at(0).wall.to_string()),
        detail: String::new(),
    };
    ClusterNodes { majority, node_count: 3, nodes: vec![node] }
}

pub(super) fn finding(source: &str, topic: Option<&str>, reason: &'static str) -> SourceFinding {
    SourceFinding {
        source: source.into(),
        topic: topic.map(|topic| TopicName::new("orders", topic)),
        condition: condition(Status::Degraded, reason, 2),
    }
}
