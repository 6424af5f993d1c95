//! `tidegate bench relay --matrix` checks the project's performance targets. It compares the
//! daemon, on its default settings, with the baseline programs for every message size and distance
//! that has a target.
//!
//! Progress goes to standard error, so that standard output holds only the report.

mod report;
mod rows;

use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use serde_json::{Value, json};

use self::report::Measured;
use self::rows::{MESSAGES, Network, ROWS, Row, RowPeer};
use super::figures::{Column, Figures};
use super::link::{Congestion, Link};
use super::payloads::Payloads;
use super::side::sdk_program;
use super::{
    Bench, Brokers, Overrides, RelayArgs, Setting, Shape, Who, few, link_allowance, wait_limit,
};
use crate::bench::client::{Client, Endpoint};
use crate::bench::error::BenchError;
use crate::bench::figures::json_report;
use crate::bench::wait::Waiter;
use crate::bench::{listed, machine};
use crate::cli::report::complain;

/// The value of `--matrix`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Rows {
    /// Every row
    All,
    /// The rows without a link
    Local,
    /// The rows with a link
    Distant,
}

/// Measures every row that can run here, and returns the report.
pub(super) fn perform(
    args: &RelayArgs,
    wanted: Rows,
    congestion: Congestion,
    events: &Payloads,
) -> Result<String, BenchError> {
    // A missing part fails now, and not after minutes of other rows.
    sdk_program()?;
    let is_wanted =
        |row: &Row| wanted == Rows::All || row.path().is_some() == (wanted == Rows::Distant);
    let rows: Vec<Row> =
        ROWS.into_iter().filter(is_wanted).map(|row| row.with_events(events)).collect();
    let open = |path| Link::open(path, congestion).map(Arc::new);
    let no_link = match rows.iter().find_map(Row::path).map(open) {
        Some(Err(error)) if wanted == Rows::Distant => return Err(error),
        trial => trial.and_then(Result::err).map(|error| error.to_string()),
    };
    args.up.iter().chain(&args.down).try_for_each(check_login)?;
    let machine = machine(json!({ "record": args.record }));
    complain(&format!("machine: {}", listed(&machine)));
    let large = args.messages.unwrap_or(MESSAGES);
    let limit = |row: &Row| {
        wait_limit(row.messages(large)) + link_allowance(row.path(), row.messages(large), row.size)
    };
    let waiter = Waiter::for_bench(rows.iter().map(limit).max().unwrap_or_default())?;
    let (mut all, mut skipped) = (Vec::new(), Vec::new());
    for (number, &row) in (1..).zip(&rows) {
        let title = format!("row {number} of {}: {}", rows.len(), row.work());
        if let Some(why) = obstacle(&row, args).or(row.path().and(no_link.as_deref())) {
            complain(&format!("{title}: skipped: {why}"));
            skipped.push(json!({ "work": row.work(), "why": why }));
            continue;
        }
        complain(&format!("{title}, against {}", row.peer.name()));
        let link = row.path().map(open).transpose()?;
        link.iter().for_each(|link| complain(&format!("  link: {}", listed(&link.conditions))));
        all.push(measure(row, link, row.payloads(events), args, &waiter)?);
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
    link: Option<Arc<Link>>,
    payloads: Option<Payloads>,
    args: &RelayArgs,
    waiter: &Waiter,
) -> Result<Measured, BenchError> {
    let large = args.messages.unwrap_or(MESSAGES);
    let shape = Shape { size: row.size, record: args.record, partitions: row.partitions };
    let bench = |shards| Bench {
        setting: Setting { shape: shape.clone(), ..Setting::usual() },
        overrides: Overrides { shards, ..Overrides::default() },
        real: args.up.clone().zip(args.down.clone()).filter(|_| row.network == Network::Real),
        round_trip: Duration::ZERO,
        link: link.clone(),
        payloads: payloads.clone(),
        uses_gateway: false,
        tls: row.network == Network::Tls,
        messages: row.messages(large),
        duration: None,
        cut_off: row.cut_off(large),
        waiter: waiter.clone(),
    };
    let (ours, peer, theirs) = match row.peer {
        // The SDK loop has one thread.
        RowPeer::Sdk { .. } if row.partitions > 1 => (bench(Some(1)), Who::Sdk, bench(None)),
        RowPeer::SdkOnLimitedLink => (bench(None), Who::Sdk, bench(None)),
        RowPeer::Sdk { .. } => (bench(None), Who::Sdk, bench(None)),
        RowPeer::NoGateway { .. } => {
            (Bench { uses_gateway: true, ..bench(None) }, Who::Ours, bench(None))
        }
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
    let link = link.map(|link| link.conditions.clone());
    let payloads = payloads.as_ref().map(Payloads::json);
    Ok(Measured { row, messages: upstream.messages(), figures, link, payloads })
}
