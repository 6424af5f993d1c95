//! `tidegate bench relay --matrix`: the daemon on its default settings against the peers, for every
//! message size and distance that has a target.
//!
//! Progress goes to standard error, so that standard output holds only the report.

mod report;
mod rows;

use std::time::Duration;

use serde_json::{Value, json};

use self::report::Measured;
use self::rows::{Network, ROWS, Row, RowPeer};
use super::figures::{Column, Figures};
use super::side::sdk_program;
use super::{Bench, Brokers, Overrides, RelayArgs, Setting, Shape, Who, few, wait_limit};
use crate::bench::client::{Client, Endpoint};
use crate::bench::error::BenchError;
use crate::bench::figures::json_report;
use crate::bench::wait::Waiter;
use crate::bench::{listed, machine};
use crate::cli::report::complain;

/// The large messages of a run. Both sides of a row copy the same number, so that their start-up
/// weighs the same. A gigabyte takes about a second at best, and 16 s for the SDK loop at 80 ms.
const MESSAGES: u64 = 1_000_000;

/// Measures every row that can run here, and returns the report.
pub(super) fn perform(args: &RelayArgs) -> Result<String, BenchError> {
    // A missing part fails now, and not after minutes of other rows.
    sdk_program()?;
    args.up.iter().chain(&args.down).try_for_each(check_login)?;
    let machine = machine(json!({ "record": args.record }));
    complain(&format!("machine: {}", listed(&machine)));
    let large = args.messages.unwrap_or(MESSAGES);
    let most = ROWS.iter().map(|row| row.messages(large)).max().unwrap_or(large);
    let waiter = Waiter::for_bench(wait_limit(most))?;
    let (mut all, mut skipped) = (Vec::new(), Vec::new());
    for (number, row) in (1..).zip(ROWS) {
        let title = format!("row {number} of {}: {}", ROWS.len(), row.work());
        if let Some(why) = obstacle(&row, args) {
            complain(&format!("{title}: skipped, because {why}"));
            skipped.push(json!({ "work": row.work(), "why": why }));
            continue;
        }
        complain(&format!("{title}, against {}", row.peer.name()));
        all.push(measure(row, args, row.messages(large), &waiter)?);
    }
    let (table, missed, runs) = (report::table(&all), report::missed(&all), args.runs as usize);
    complain(&format!("missed targets, shown in bold: {missed}"));
    few(runs).iter().for_each(|note| complain(note));
    if !args.json {
        return Ok(table);
    }
    let rows: Vec<Value> = all.iter().map(Measured::json).collect();
    let report = json!({ "rows": rows, "skipped": skipped, "missed": missed, "table": table });
    Ok(json_report(report, runs, machine).to_string())
}

fn check_login(server: &Endpoint) -> Result<(), BenchError> {
    let failed = |why| BenchError::Server { address: server.address.clone(), why };
    Client::connect(server).map(drop).map_err(failed)
}

/// Why this row cannot run.
fn obstacle(row: &Row, args: &RelayArgs) -> Option<&'static str> {
    if row.network == Network::Real && args.up.is_none() {
        return Some("it needs --up and --down");
    }
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    (row.is_sharded() && cpus < 2).then_some("it needs 2 CPUs")
}

/// Alternates the runs of both sides over one upstream topic.
fn measure(
    row: Row,
    args: &RelayArgs,
    messages: u64,
    waiter: &Waiter,
) -> Result<Measured, BenchError> {
    let shape = Shape { size: row.size, record: args.record, partitions: row.partitions() };
    let bench = |shards| Bench {
        setting: Setting { shape: shape.clone(), ..Setting::usual() },
        overrides: Overrides { shards, ..Overrides::default() },
        real: args.up.clone().zip(args.down.clone()).filter(|_| row.network == Network::Real),
        round_trip: Duration::from_millis(row.round_trip_millis()),
        tls: row.network == Network::Tls,
        messages,
        duration: None,
        waiter: waiter.clone(),
    };
    let (ours, peer, theirs) = match row.peer {
        RowPeer::Sdk { .. } => (bench(None), Who::Sdk, bench(None)),
        RowPeer::Copy { .. } => (bench(None), Who::Copy, bench(None)),
        RowPeer::OneShard { .. } => (bench(Some(2)), Who::Ours, bench(Some(1))),
    };
    let mut upstream = ours.upstream(Brokers::default())?;
    let mut figures = Figures::new(row.size, Some(row.peer.name()));
    let mut sides = [
        (Column::Ours, Who::Ours.name(), Who::Ours, ours),
        (Column::Peer, row.peer.name(), peer, theirs),
    ];
    for turn in 1..=args.runs {
        for (column, name, who, bench) in &sides {
            let run = bench.measure(*who, &mut upstream)?;
            complain(&format!("  run {turn}, {}", run.line(name, row.size)));
            figures.add(*column, run);
        }
        // The sides take turns at going first.
        sides.reverse();
    }
    Ok(Measured { row, messages: upstream.messages(), figures })
}
