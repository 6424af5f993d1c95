//! `tidegate bench relay` measures the throughput and the CPU cost of mirroring. It alternates runs
//! of the daemon with runs of a baseline (the peer), which is either a loop over the official SDK
//! or a program that performs only the I/O.
//!
//! ```text
//! this process      broker, filled once ◀─polls─┐          ┌─sends─▶ broker, new for every run
//! one process per run                           ├ tidegate ┤
//!                   the sides alternate         └ or peer ─┘
//! ```

mod args;
mod bottleneck;
mod brokers;
mod certificate;
pub(super) mod coordination;
mod copy;
mod direct_access;
mod figures;
mod gateway;
pub mod idle;
mod link;
pub(super) mod live;
mod matrix;
mod measure;
mod payloads;
mod real;
mod routing;
mod side;
pub mod strain;
mod timeline;

use serde_json::{Value, json};

pub(crate) use self::args::RelayArgs;
use self::args::{MAX_PARTITIONS, too_many_partitions};
use self::bottleneck::BottleneckWatch;
pub(crate) use self::brokers::Brokers;
pub use self::brokers::{Destination, Shape, Upstream};
pub use self::copy::{CopyArgs, run as run_copy};
use self::figures::{RelayFigures, ReportColumn};
pub use self::measure::Setting;
use self::measure::{Bench, LINK_RUN, RATE, link_allowance, own_link_allowance, wait_limit};
use self::payloads::Payloads;
pub(crate) use self::real::take_leftover_flag;
pub(crate) use self::side::Overrides;
pub use self::side::{CopierKind, Side};
use super::error::BenchError;
use super::{name_of, progress};
use crate::config::budget::{LARGEST_BATCH, SHARD_BUFFERS};

/// A result from fewer runs is not reliable enough to quote.
pub const RUNS_WORTH: u32 = 7;

/// One side of the comparison.
#[derive(Clone, Copy)]
struct Copier {
    who: CopierKind,
    column: ReportColumn,
    brokers: Brokers,
}

impl Copier {
    fn name(self) -> &'static str {
        match (self.who, self.column) {
            (CopierKind::Ours, ReportColumn::Peer) => "baseline",
            (who, _) => who.name(),
        }
    }
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &RelayArgs) -> Result<String, BenchError> {
    args.check().map_err(BenchError::Usage)?;
    let configured = args.clusters.load().map_err(BenchError::Usage)?;
    let payloads = args.payloads.load(args.record).map_err(BenchError::Usage)?;
    // A gateway would reduce a repeated record to nothing.
    let may_compress = args.gateway || configured.is_some();
    let payloads = payloads.or_else(|| may_compress.then(|| Payloads::random(args.size)));
    let payloads = args.routing.topic_counts().map(Payloads::routed_events).or(payloads);
    if let Some(rows) = args.matrix {
        let events = payloads.unwrap_or_else(Payloads::events);
        return matrix::perform(args, rows, args.link.link_congestion, &events);
    }
    let peer = args.peer().map_err(BenchError::Usage)?;
    let ours = Copier { who: CopierKind::Ours, column: ReportColumn::Ours, brokers: args.brokers };
    compare(args, &Bench::prepare(args, payloads, configured)?, ours, peer)
}

fn compare(
    args: &RelayArgs,
    bench: &Bench,
    ours: Copier,
    peer: Option<Copier>,
) -> Result<String, BenchError> {
    let size = bench.setting.shape.size;
    let machine = machine(args, bench, ours, peer);
    progress(args.json, super::header(&machine));
    let mut sides: Vec<Copier> = std::iter::once(ours).chain(peer).collect();
    let mut figures = RelayFigures::new(size, peer.map(Copier::name));
    bench.announce(args, sides.len() as u64)?;
    let mut upstream = bench.upstream(ours.brokers)?;
    let other = peer.map(|peer| peer.brokers).filter(|brokers| *brokers != ours.brokers);
    let mut other = other.map(|brokers| bench.upstream(brokers)).transpose()?;
    let overrides = Overrides { route_topics: bench.baseline_topics, ..bench.overrides };
    let baseline = Bench { uses_gateway: false, overrides, ..bench.clone() };
    let mut watch = BottleneckWatch::new(bench.configured.as_ref())?;
    let watched = Bench { tables: watch.admin_table(), ..bench.clone() };
    for turn in 0..args.runs {
        for side in &sides {
            let other = other.as_mut().filter(|other| other.brokers == side.brokers);
            let upstream = other.unwrap_or(&mut upstream);
            let run = match side.column {
                ReportColumn::Ours => watch.during(|| watched.measure(side.who, upstream))?,
                ReportColumn::Peer => baseline.measure(side.who, upstream)?,
            };
            progress(args.json, format!("run {} {}", turn + 1, run.line(side.name(), size)));
            figures.add(side.column, run);
        }
        // The sides take turns at going first.
        sides.reverse();
    }
    drop((upstream, other));
    let mut unmeasured = Vec::new();
    if bench.is_real() {
        unmeasured.push("messages a send, because real servers do not count sends".to_owned());
    }
    if let Some(obstacle) = bench.latency_obstacle().filter(|_| args.latency > 0) {
        unmeasured.push(format!("latency, because {obstacle}; `bench live` measures the lag"));
    } else if args.latency > 0 {
        let rate = bench.rate.unwrap_or(RATE);
        progress(args.json, format!("{rate} messages a second for {} s each", args.latency));
        for side in std::iter::once(ours).chain(peer.filter(|peer| peer.who != CopierKind::Copy)) {
            figures.latencies(side.column, bench.latencies(side, args.latency)?);
        }
    }
    if !args.json {
        let notes = unmeasured_lines(&unmeasured);
        return Ok(format!("{}\n{notes}{}", figures.text(), watch.text(Some("--messages"))));
    }
    let mut report = figures.json(&machine);
    if !unmeasured.is_empty() {
        report["not_measured"] = unmeasured.into();
    }
    if bench.is_real() || !watch.json().is_null() {
        report["bottleneck"] = watch.json();
    }
    if bench.is_real() {
        report["mirror_errors"] = watch.errors().into();
    }
    Ok(report.to_string())
}

/// A line for each figure that a report lacks.
fn unmeasured_lines(figures: &[String]) -> String {
    figures.iter().map(|figure| format!("not measured: {figure}\n")).collect()
}

fn machine(args: &RelayArgs, bench: &Bench, ours: Copier, peer: Option<Copier>) -> Value {
    let version = |side: Copier| side.brokers.server_version.to_string();
    let default_buffers = SHARD_BUFFERS * u64::from(args.shards);
    let mut machine = super::machine(json!({
        "topics": bench.topics,
        "route_topics": bench.overrides.route_topics,
        "peer_route_topics": bench.baseline_topics,
        "rate": bench.rate,
        "size": bench.setting.shape.size,
        "payloads": bench.payloads.as_ref().map(Payloads::json),
        "record": args.record,
        "partitions": args.partitions,
        "shards": args.shards,
        "messages": args.duration.is_none().then_some(bench.messages),
        "duration_seconds": args.duration,
        "verify": name_of(args.verify),
        "max_batch_bytes": bench.overrides.max_batch_bytes.unwrap_or(LARGEST_BATCH.into()),
        "max_buffered_bytes": bench.overrides.max_buffered_bytes.unwrap_or(default_buffers),
        "left_at_default": bench.overrides.unset(),
        "gateway": bench.uses_gateway,
        "round_trip_ms": args.round_trip,
        "link": bench.link.as_ref().map(|link| &link.conditions),
        "tls": bench.tls || args.up.iter().chain(&args.down).any(|it| it.tls.is_some()),
        "servers": if bench.real.is_some() { "real" } else { "loopback" },
        "server_version": version(ours),
        "peer": peer.map_or("none", Copier::name),
        "peer_server_version": peer.map(version),
        "latency_seconds": args.latency,
    }));
    if let Some(clusters) = &bench.configured {
        clusters.describe(&mut machine);
        // Unless a flag sets these, the file or the daemon's default decides.
        for key in bench.overrides.unset() {
            machine[key] = machine["settings_of_file"][key].clone();
        }
        let mut unset = bench.overrides.unset();
        unset.retain(|key| machine[*key].is_null());
        machine["left_at_default"] = unset.into();
    }
    machine
}
