//! `tidegate bench relay --matrix` checks the project's performance targets. It compares the
//! daemon, on its default settings, with the baseline programs for every message size and distance
//! that has a target.
//!
//! Progress goes to standard error, so that standard output holds only the report.

mod report;
mod rows;

use std::sync::Arc;

use clap::ValueEnum;
use serde_json::{Value, json};

use self::report::MeasuredRow;
use self::rows::{MatrixRow, Network, ROWS, RowPeer};
use super::figures::{RelayFigures, ReportColumn};
use super::link::{Congestion, EmulatedLink};
use super::payloads::Payloads;
use super::side::sdk_program;
use super::{
    Bench, Brokers, CopierKind, Overrides, RelayArgs, Setting, Shape, link_allowance, wait_limit,
};
use crate::bench::client::BenchClient;
use crate::bench::error::BenchError;
use crate::bench::figures::{RunCount, json_report};
use crate::bench::wait::ConditionWaiter;
use crate::bench::{header, machine};
use crate::ops::text::complain;

/// The value of `--matrix`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MatrixRows {
    /// Every row
    All,
    /// The rows without a link
    Local,
    /// The rows with a link
    Distant,
    /// The same without the rows that are variants of another
    Essential,
}

/// Measures every row that can run here, and returns the report.
pub(super) fn perform(
    args: &RelayArgs,
    wanted: MatrixRows,
    congestion: Congestion,
    events: &Payloads,
) -> Result<String, BenchError> {
    // A missing part fails now, and not after minutes of other rows.
    sdk_program()?;
    let is_wanted = |row: &MatrixRow| match wanted {
        MatrixRows::All => true,
        MatrixRows::Local => row.path().is_none(),
        MatrixRows::Distant => row.path().is_some(),
        MatrixRows::Essential => row.is_essential(),
    };
    let rows: Vec<MatrixRow> =
        ROWS.into_iter().filter(is_wanted).map(|row| row.with_events(events)).collect();
    let open = |path| EmulatedLink::open(path, congestion).map(Arc::new);
    let no_link = match rows.iter().find_map(MatrixRow::path).map(open) {
        Some(Err(error)) if wanted != MatrixRows::All => return Err(error),
        trial => trial.and_then(Result::err).map(|error| error.to_string()),
    };
    for server in [&args.up, &args.down].into_iter().filter_map(|it| args.risk.apply(it.as_ref())) {
        let address = server.address.clone();
        let login = server.refuse_clear_text().and_then(|()| BenchClient::connect(&server));
        login.map_err(|why| BenchError::Server { address, why })?;
    }
    let machine = machine(json!({ "record": args.record }));
    complain(&header(&machine));
    let limit = |row: &MatrixRow| {
        let messages = row.messages(args.messages);
        wait_limit(messages) + link_allowance(row.path(), messages, row.size)
    };
    let waiter = ConditionWaiter::for_bench(rows.iter().map(limit).max().unwrap_or_default())?;
    let mut all = Vec::new();
    let mut skipped = Vec::new();
    for (number, &row) in (1..).zip(&rows) {
        let title = format!("row {number} of {}: {}", rows.len(), row.work());
        if let Some(why) = obstacle(&row, args).or(row.path().and(no_link.as_deref())) {
            complain(&format!("{title}: skipped: {why}"));
            skipped.push(json!({ "work": row.work(), "why": why }));
            continue;
        }
        complain(&format!("{title}, against {}", row.peer.name()));
        let link = row.path().map(open).transpose()?;
        if let Some(link) = &link {
            complain(&header(&json!({ "link": link.conditions })));
        }
        all.push(measure(row, link, row.payloads(events), args, &waiter)?);
    }
    let table = report::table(&all);
    let missed = report::missed(&all);
    let has_link = all.iter().all(|row| row.link.is_some());
    let runs = RunCount { count: args.runs as usize, has_link };
    complain(&format!("missed targets, shown in bold: {missed}"));
    runs.warning().iter().for_each(|note| complain(note));
    if !args.json {
        return Ok(table);
    }
    let rows: Vec<Value> = all.iter().map(MeasuredRow::json).collect();
    let report = json!({ "rows": rows, "skipped": skipped, "missed": missed, "table": table });
    Ok(json_report(report, runs, machine).to_string())
}

/// Why this row cannot run.
fn obstacle(row: &MatrixRow, args: &RelayArgs) -> Option<&'static str> {
    if row.network == Network::Real && args.up.is_none() {
        return Some("it needs --up and --down");
    }
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    (row.is_sharded() && cpus < 2).then_some("it needs 2 CPUs")
}

/// Alternates the runs of both sides over one upstream topic.
fn measure(
    row: MatrixRow,
    link: Option<Arc<EmulatedLink>>,
    payloads: Option<Payloads>,
    args: &RelayArgs,
    waiter: &ConditionWaiter,
) -> Result<MeasuredRow, BenchError> {
    let is_real = args.up.is_some() && matches!(row.network, Network::Real | Network::Link(_));
    let shape = Shape { size: row.size, record: args.record, partitions: row.partitions };
    let setting = Setting { shape, ..Setting::usual() };
    let bench = |shards| Bench {
        overrides: Overrides { shards, ..Overrides::default() },
        real: args.risk.apply_to_both(args.up.as_ref(), args.down.as_ref()).filter(|_| is_real),
        link: link.clone(),
        payloads: payloads.clone(),
        tls: row.network == Network::Tls,
        cut_off: row.cut_off(args.messages),
        ..Bench::new(setting.clone(), row.messages(args.messages), waiter)
    };
    let (ours, peer, theirs) = match row.peer {
        // The SDK loop has one thread.
        RowPeer::Sdk { .. } if row.partitions > 1 => (bench(Some(1)), CopierKind::Sdk, bench(None)),
        RowPeer::SdkOnLimitedLink => (bench(None), CopierKind::Sdk, bench(None)),
        RowPeer::Sdk { .. } => (bench(None), CopierKind::Sdk, bench(None)),
        RowPeer::NoGateway { .. } => {
            (Bench { uses_gateway: true, ..bench(None) }, CopierKind::Ours, bench(None))
        }
        RowPeer::Copy { .. } => (bench(None), CopierKind::Copy, bench(None)),
        RowPeer::OneShard { .. } => (bench(Some(2)), CopierKind::Ours, bench(Some(1))),
    };
    let mut upstream = ours.upstream(Brokers::default())?;
    let mut figures = RelayFigures::new(row.size, Some(row.peer.name()));
    let mut sides = [
        (ReportColumn::Ours, CopierKind::Ours.name(), CopierKind::Ours, ours),
        (ReportColumn::Peer, row.peer.name(), peer, theirs),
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
    Ok(MeasuredRow { row, is_real, messages: upstream.messages(), figures, link, payloads })
}
