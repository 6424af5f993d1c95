//! `tidegate bench coordination` measures a group of daemons: how much throughput a mirror loses by
//! coordinating through etcd, and how long a partition pauses when another daemon takes it over.

mod takeover;

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use self::takeover::{DeliveryPauses, Fleet};
use super::{Bench, Brokers, CopierKind, RUNS_WORTH, Setting, Shape, wait_limit};
use crate::bench::error::BenchError;
use crate::bench::figures::{HEADING, Spread, json_report, rounded, text_report};
use crate::bench::wait::ConditionWaiter;
use crate::bench::{flags, machine, progress};
use crate::config::{Config, CoordinationPlan, SystemSecrets};
use crate::coordination::store::{MAX_OPERATIONS, Txn, Write};
use crate::coordination::{Key, View};
use crate::ops::text::table;
use crate::workers::etcd::EtcdClient;

/// The topic whose rate is measured.
const SHAPE: Shape = Shape { size: 1_000, record: 1_000, partitions: 8 };

/// Arguments of `tidegate bench coordination`.
#[derive(Debug, Args)]
#[command(after_help = "\
How the figures are measured:
  rate            of one daemon with and without [coordination], from the first ack to the last
  restart pause   the longest time in which a partition gets no message, while three daemons are
                  stopped with SIGTERM and started again, one after the other
  kill pause      the same after one of them is killed with SIGKILL
All figures are medians of the runs. The groups are named tidegate-bench-… and are deleted.")]
pub(crate) struct CoordinationArgs {
    /// An etcd that needs no login, such as `http://127.0.0.1:2379`
    #[arg(long, value_name = "URL")]
    etcd: String,
    /// Messages of 1,000 bytes in each run that measures the rate
    #[arg(long, value_name = "N", default_value_t = 2_000_000,
          value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    messages: u64,
    /// Seconds of a member's lease
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
          value_parser = flags::seconds(2..=300))]
    lease: u64,
    /// Runs of each measurement
    #[arg(long, value_name = "N", default_value_t = RUNS_WORTH,
          value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// A group of the benchmark's own. Its keys are deleted on drop.
struct BenchGroup {
    /// The table `[coordination]`.
    table: String,
    client: EtcdClient,
    url: String,
}

/// Runs the benchmark and returns its report.
pub(crate) fn perform(args: &CoordinationArgs) -> Result<String, BenchError> {
    let waiter =
        ConditionWaiter::for_bench(wait_limit(args.messages) + Duration::from_secs(args.lease))?;
    let [alone, coordinated] = rates(args, &waiter)?;
    let group = BenchGroup::open(args)?;
    let mut pauses = Vec::new();
    let mut fleet = Fleet::start(&group, &waiter)?;
    for turn in 1..=args.runs {
        let DeliveryPauses { restart, kill } = fleet.measure()?;
        progress(args.json, format!("run {turn}: restart {restart:.2?}, kill {kill:.2?}"));
        pauses.push([restart, kill]);
    }
    fleet.finish()?;
    let pause = |which: usize| Spread::of(pauses.iter().map(|it| it[which].as_secs_f64()));
    let ratio = rounded(coordinated.ratio(alone));
    let runs = args.runs as usize;
    let figures = [
        ("messages_per_second", "messages a second, coordinated", 0, coordinated),
        ("alone_messages_per_second", "messages a second, alone", 0, alone),
        ("restart_pause_seconds", "longest pause in a rolling restart, s", 2, pause(0)),
        ("kill_pause_seconds", "longest pause after SIGKILL, s", 2, pause(1)),
    ];
    if args.json {
        let mut report = json!({ "ratio": ratio });
        figures.iter().for_each(|(name, _, _, spread)| spread.add_to(&mut report, name));
        let settle = takeover::SETTLE.as_secs();
        let settings = json!({
            "messages": args.messages, "lease_seconds": args.lease, "settle_seconds": settle,
        });
        return Ok(json_report(report, runs, machine(settings)).to_string());
    }
    let lines = figures.map(|(_, head, digits, spread)| vec![head.into(), spread.shown(digits)]);
    let table = table(&["", HEADING], &lines);
    Ok(text_report(&format!("{table}ratio of the rates: {ratio}"), runs))
}

/// Messages per second of one daemon without and with coordination.
fn rates(args: &CoordinationArgs, waiter: &ConditionWaiter) -> Result<[Spread; 2], BenchError> {
    let group = BenchGroup::open(args)?;
    let mut bench = Bench::new(Setting { shape: SHAPE, ..Setting::usual() }, args.messages, waiter);
    let mut upstream = bench.upstream(Brokers::default())?;
    let mut rates = [vec![], vec![]];
    let mut sides = [(0, "alone", ""), (1, "coordinated", &*group.table)];
    for turn in 1..=args.runs {
        for (side, name, tables) in sides {
            tables.clone_into(&mut bench.tables);
            let run = bench.measure(CopierKind::Ours, &mut upstream)?;
            progress(args.json, format!("run {turn} {}", run.line(name, SHAPE.size)));
            rates[side].push(run.rate());
        }
        sides.reverse();
    }
    Ok(rates.map(Spread::of))
}

impl BenchGroup {
    fn open(args: &CoordinationArgs) -> Result<BenchGroup, BenchError> {
        let table = format!(
            "[coordination]\netcd = [{}]\ngroup = \"tidegate-bench-{:08x}\"\nlease = \"{}s\"\n",
            toml::Value::from(&*args.etcd),
            fastrand::u32(..),
            args.lease,
        );
        let client = EtcdClient::connect(&plan(&table)?).map_err(|why| failure(&args.etcd, why))?;
        let group = BenchGroup { table, client, url: args.etcd.clone() };
        group.read().map(|_| group)
    }

    fn read(&self) -> Result<View, BenchError> {
        self.client.read().map_err(|why| failure(&self.url, why))
    }
}

impl Drop for BenchGroup {
    fn drop(&mut self) {
        // Keys that cannot be deleted are recognizable by the group's name.
        let Ok(view) = self.read() else { return };
        let units = view.units().flat_map(|it| [Key::State, Key::Owner].map(|of| of(it.0.clone())));
        let keys = units.chain(view.headers.keys().cloned().map(Key::Source));
        let keys = keys.chain(view.members.keys().copied().map(Key::Member));
        for writes in keys.map(Write::Delete).collect::<Vec<_>>().chunks(MAX_OPERATIONS) {
            let _ = self.client.commit(Txn { conditions: Vec::new(), writes: writes.to_vec() });
        }
    }
}

/// Reads the table as a daemon would, in the smallest valid configuration.
fn plan(table: &str) -> Result<Arc<CoordinationPlan>, BenchError> {
    let text = takeover::config("/".as_ref(), ["127.0.0.1:1", "127.0.0.1:2"], table);
    let config = Config::parse(&text, "--etcd and --lease", &SystemSecrets);
    let config = config.map_err(|errors| BenchError::Refused(errors.to_string()))?;
    Ok(config.coordination.clone().expect("the text has the table"))
}

fn failure(url: &str, why: String) -> BenchError {
    BenchError::Server { address: url.to_owned(), why: std::io::Error::other(why) }
}
