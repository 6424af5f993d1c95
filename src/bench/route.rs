//! `tidegate bench route`: measures the cost of a row from the server's bytes to a sealed send, for
//! one destination and for many. It runs in one thread, without Postgres, sockets or disk.
//!
//! ```text
//! pgoutput bytes ─▶ decode ─▶ route, admit ─▶ envelope ─▶ batch ─▶ checksums ─▶ acked at once
//! ```
#![allow(clippy::disallowed_methods)] // reads the clock

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use super::error::BenchError;
use super::figures::{Spread, rounded};
use super::procfs;
use super::rows::RowWorkload;
use crate::config::{Config, RoutedPlan, SystemSecrets};
use crate::fanout::Failure;
use crate::iggy_wire::{Reply, Request, TopicInfo, TopicOption};
use crate::ingest::postgres_cdc::source::benchmark::RoutingBenchmark;
use crate::ops::text::table;
use crate::time::Millis;

/// Arguments of `tidegate bench route`.
#[derive(Debug, Args)]
#[command(after_help = "\
Every row has 4 columns (bigint, two routing columns, 142 bytes of jsonb), is one of 1,000 in its
transaction, and goes out in the record envelope, the routing columns stripped. Destinations are
admitted by a list and take turns. One thread does everything; sends are acked at once. The ratio
is rows_per_second of the last number of destinations over that of the first, round by round.")]
pub struct RouteArgs {
    /// Rows per run
    #[arg(long, value_name = "N", default_value_t = 1_000_000,
          value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub rows: u64,
    /// Destination counts to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [1, 16, 256],
          value_parser = clap::value_parser!(u32).range(1..=4_096))]
    pub destinations: Vec<u32>,
    /// Runs for each number of destinations
    #[arg(long, value_name = "N", default_value_t = 7,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// One run.
pub(super) struct RoutingRun {
    elapsed: Duration,
    pub cpu: Duration,
    sends: u64,
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &RouteArgs) -> Result<String, BenchError> {
    let case = |&destinations: &u32| RoutingCase {
        destinations,
        rows: args.rows as f64,
        runs: Vec::new(),
    };
    let mut cases: Vec<RoutingCase> = args.destinations.iter().map(case).collect();
    // Every round runs every case, so that other load on the host affects all of them.
    for _ in 0..args.runs {
        for case in &mut cases {
            case.runs.push(measure(case.destinations, args.rows)?);
        }
    }
    let rounds =
        cases.first().zip(cases.last()).map(|(first, last)| first.runs.iter().zip(&last.runs));
    let rounds = rounds.into_iter().flatten();
    let ratio =
        Spread::of(rounds.map(|(first, last)| first.elapsed.div_duration_f64(last.elapsed)));
    if !args.json {
        let heads = ["destinations", "rows a second (least to most)", "CPU s per million", "sends"];
        let table = table(&heads, &cases.iter().map(RoutingCase::line).collect::<Vec<_>>());
        return Ok(format!("{table}ratio: rows a second {}", ratio.shown(3)));
    }
    let report = json!({
        "cases": cases.iter().map(RoutingCase::json).collect::<Vec<_>>(),
        "ratio": {
            "rows_per_second": rounded(ratio.median),
            "spread": [rounded(ratio.least), rounded(ratio.most)],
        },
        "rows": args.rows,
        "runs": args.runs,
        "machine": procfs::machine(),
        "build": super::build(),
    });
    Ok(report.to_string())
}

/// The runs with one number of destinations.
struct RoutingCase {
    destinations: u32,
    rows: f64,
    runs: Vec<RoutingRun>,
}

impl RoutingCase {
    /// Rows a second, CPU seconds per million rows, and the sends of a run.
    fn figures(&self) -> (Spread, Spread, u64) {
        let speed = self.runs.iter().map(|run| self.rows / run.elapsed.as_secs_f64());
        let cpu = self.runs.iter().map(|run| run.cpu.as_secs_f64() * 1e6 / self.rows);
        (Spread::of(speed), Spread::of(cpu), self.runs.first().map_or(0, |run| run.sends))
    }

    fn json(&self) -> Value {
        let (speed, cpu, sends) = self.figures();
        json!({
            "destinations": self.destinations,
            "rows_per_second": speed.median.round(),
            "cpu_seconds_per_million": rounded(cpu.median),
            "sends": sends,
        })
    }

    fn line(&self) -> Vec<String> {
        let (speed, cpu, sends) = self.figures();
        vec![self.destinations.to_string(), speed.shown(0), cpu.shown(3), sends.to_string()]
    }
}

/// One run: all rows through a fresh capture.
pub(super) fn measure(destinations: u32, rows: u64) -> Result<RoutingRun, BenchError> {
    let plan = plan(destinations)?;
    let mut press = RoutingBenchmark::new(&plan);
    let mut source = RowWorkload::new(destinations);
    let mut broker = AckingDestination::default();
    broker.serve(&mut press);
    let started = Instant::now();
    let cpu = procfs::thread_cpu();
    let mut left = rows;
    while left > 0 {
        let (chunk, taken) = source.transaction(left);
        press.read(Millis(0), chunk).map_err(BenchError::Refused)?;
        broker.serve(&mut press);
        left -= taken;
    }
    press.close(Millis(0));
    broker.serve(&mut press);
    let elapsed = started.elapsed();
    let cpu = procfs::thread_cpu().saturating_sub(cpu);
    let acked = press.acked();
    if acked != rows || !press.is_empty() {
        let what = "messages that were acked".to_owned();
        return Err(BenchError::Different { what, seen: acked, expected: rows });
    }
    Ok(RoutingRun { elapsed, cpu, sends: broker.sends })
}

/// A destination that has every topic and acks every message.
#[derive(Default)]
pub(super) struct AckingDestination {
    sends: u64,
    offset: u64,
}

impl AckingDestination {
    fn serve(&mut self, press: &mut RoutingBenchmark) {
        while let Some(ask) = press.next(Millis(0)) {
            press.answer(Millis(0), ask.token, self.answer(ask.request));
        }
    }

    pub fn answer(&mut self, request: Request) -> Result<Reply, Failure> {
        match request {
            Request::Topic { topic, .. } => Ok(Reply::Topic(Some(topic_info(&topic)))),
            Request::Send { record, .. } => {
                self.sends += 1;
                let base_offset = Some(self.offset);
                self.offset += u64::from(record.count());
                Ok(Reply::Sent { base_offset })
            }
            _ => Err(Failure::Refused(3)),
        }
    }
}

fn topic_info(name: &str) -> TopicInfo {
    TopicInfo {
        name: name.to_owned(),
        created_at: 1,
        partitions_count: 1,
        message_expiry: 0,
        compression: 1,
        max_size: 0,
        size: 0,
        messages_count: 0,
        options: vec![TopicOption { key: "durability".into(), value: "persisted".into() }],
        partitions: Vec::new(),
    }
}

/// The plan of a capture that routes by two columns to `destinations` topics.
fn plan(destinations: u32) -> Result<RoutedPlan, BenchError> {
    let stream = RowWorkload::STREAM;
    let name = |topic: String| format!("{{ stream = \"{stream}\", topic = \"{topic}\" }}");
    let names: Vec<String> = (0..destinations).map(RowWorkload::topic).map(name).collect();
    let text = format!(
        "[daemon]\nstate_dir = \"/nowhere\"\n\n\
         [clusters.sink]\naddress = \"127.0.0.1:1\"\nusername = \"iggy\"\npassword = \"iggy\"\n\n\
         [sources.bench]\nkind = \"postgres_cdc\"\nto = \"sink\"\n\
         connection = \"postgresql://bench@127.0.0.1:1/bench?sslmode=disable\"\n\
         slot = \"bench\"\npublication = \"bench\"\ntables = [\"public.events\"]\n\n\
         [sources.bench.routing]\ntopic_column = \"event_type\"\nstream_column = \"tenant\"\n\
         on_row_moved = 'update_only'\n\
         default_stream = \"{stream}\"\ndefault_topic = \"{}\"\n\n\
         [sources.bench.routing.admission]\nmode = \"allowlist\"\nmax_destinations = 4096\n\
         allowlist = [ {} ]\n",
        RowWorkload::topic(0),
        names.join(", "),
    );
    let plan = Config::parse(&text, "bench", &SystemSecrets);
    Ok(plan.map_err(|error| BenchError::Refused(error.to_string()))?.routed.remove(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_is_sent_once_to_its_destination() {
        for (destinations, rows) in [(1, 2_500), (16, 2_500), (256, 300)] {
            let ran = measure(destinations, rows).unwrap();
            assert!(ran.sends >= u64::from(destinations), "{} sends", ran.sends);
        }
    }
}
