//! Status reports for the tests, with fields that only a newer daemon would send.

use serde_json::{Value, json};

use super::model::Report;
use crate::admin::problems::Conditions;

/// The daemon's time, so many seconds before the report.
pub fn ago(seconds: u64) -> String {
    let at = 3599 - seconds;
    format!("2026-01-01T00:{:02}:{:02}.000000Z", at / 60, at % 60)
}

pub fn report(sources: impl IntoIterator<Item = Value>) -> Report {
    let with_problems = |mut source: Value| {
        let own = Conditions::default().joined_with(&source, "");
        source["problems"] = json!(own.problems());
        source
    };
    serde_json::from_value(json!({
        "daemon": {"version": "9.0.0", "started_at": ago(3000), "now": ago(0), "newer": 1},
        "shards": [{"shard": 0, "live": true, "io_driver": "epoll", "newer": []}],
        "sources": Vec::from_iter(sources.into_iter().map(with_problems)),
        "newer": {},
    }))
    .expect("a report")
}

/// A running source whose lag is `age` seconds old.
pub fn source(key: &str, kind: &str, age: Option<u64>) -> Value {
    json!({
        "key": key, "kind": kind, "status": "Running", "since": ago(90), "newer": 1,
        "totals": {"lag_as_of": age.map(ago), "messages_per_second": 1234.5},
    })
}

/// A running mirror whose partitions have these lags.
pub fn mirror(lags: &[Option<u64>], age: Option<u64>) -> Value {
    let mut source = source("orders", "iggy", age);
    let feed = |(partition, lag): (usize, &Option<u64>)| {
        json!({
            "upstream": {"stream": "shop", "topic": "events"}, "partition": partition,
            "status": "Running", "since": ago(90), "lag_messages": lag,
        })
    };
    source["feeds"] = lags.iter().enumerate().map(feed).collect();
    source["totals"]["lag_messages"] = json!(lags.iter().flatten().copied().reduce(|a, b| a + b));
    source
}

/// A running capture at `position` of a WAL that ends at `end`.
pub fn capture(position: u64, end: u64, age: Option<u64>) -> Value {
    let mut source = source("shop", "postgres_cdc", age);
    source["totals"]["lag_bytes"] = json!(end - position);
    source["capture"] =
        json!({"position": format!("0/{position:X}"), "upstream_end": format!("0/{end:X}")});
    source
}

/// Gives a source or a feed another condition.
pub fn set(part: &mut Value, status: &str, reason: &str) {
    part["status"] = status.into();
    part["reason"] = reason.into();
    part["detail"] = "the facts".into();
    part["advice"] = format!("fix {reason}").into();
}

/// A capture without lag that has snapshots of three tables: two are done, and one is in `stage`.
pub fn snapshotting(stage: &str) -> Value {
    let mut source = capture(16, 16, Some(0));
    let mut all = json!({
        "rows_done": 1500, "rows_estimate": 4000, "rows_per_second": 250.0, "eta_seconds": 10.0,
        "done": 2,
        "tables": [{"table": "public.a", "stage": stage, "rows_done": 500, "where": "id\u{1b}"}],
    });
    all[stage] = json!(if stage == "done" { 3 } else { 1 });
    source["capture"]["snapshots"] = all;
    source
}

/// The report of the member at `place`, whose group shares the partitions of one mirror.
pub fn member_report(mut source: Value, place: usize, owners: &[&[u32]], free: &[u32]) -> Report {
    let units = |partitions: &[u32]| {
        let units = json!({"source": "orders", "topic": "shop/events", "partitions": partitions});
        Vec::from_iter((!partitions.is_empty()).then_some(units))
    };
    let member = |at: usize| {
        json!({
            "id": at.to_string(), "name": format!("m{at}"), "home": format!("host{at}:/state"),
            "admin": format!("10.0.0.{at}:8099"), "version": "9.0.0", "is_self": at == place,
            "units": owners[at].len(), "owns": units(owners[at]),
        })
    };
    let total = owners.concat().len() + free.len();
    source["units"] = json!({"total": total, "owned": owners[place].len(), "unowned": free.len()});
    let group = json!({
        "name": "dr", "member": format!("m{place}"), "has_lease": true, "unowned": units(free),
        "members": Vec::from_iter((0..owners.len()).map(member)),
    });
    Report { group: serde_json::from_value(group).expect("a group"), ..report([source]) }
}

/// The report of a mirror from `east` to `west`, which is behind a gateway.
pub fn gateway_report() -> Report {
    let cluster = |key: &str, sent: u64, received: u64| {
        json!({
            "key": key, "sent_bytes": sent, "received_bytes": received,
            "sent_bytes_per_second": 0.0, "received_bytes_per_second": 0.0,
        })
    };
    let mut clusters = json!([cluster("east", 1024, 5 << 30), cluster("west", 1 << 30, 1024)]);
    clusters[1]["compression"] = json!({"ratio": 5.04, "saved_bytes": 4_u64 << 30, "newer": 1});
    let clusters = serde_json::from_value(clusters).expect("clusters");
    Report { clusters, ..report([mirror(&[Some(0)], Some(1))]) }
}
