//! `tidegate demo link` shows what a gateway's compression gains. It mirrors the same events over a
//! slow link twice, first without a gateway and then with one.
//!
//! ```text
//!   broker ──▶ tidegate run ──▶ slow link ──────────────────────▶ broker
//!   broker ──▶ tidegate run ──▶ slow link ──▶ tidegate gateway ──▶ broker
//! ```
//!
//! The link itself counts the bytes, and the copies are checked against the brokers' logs, so no
//! result depends on what the mirror reports.
#![allow(clippy::disallowed_methods, reason = "it reads the clock and probes a port")]

use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use super::compare::Report;
use super::summary::grouped;
use super::testbed::{SETTLE, STREAM, TOPIC, compare_copy};
use super::throttle::ThrottledLink;
use crate::bench::client::ServerLogin;
use crate::bench::error::BenchError;
use crate::bench::events::EventGenerator;
use crate::bench::home::DaemonHome;
use crate::bench::process::Process;
use crate::bench::scratch::free_port;
use crate::bench::wait::ConditionWaiter;
use crate::bench::{progress, start_broker};
use crate::loopback::{Control, Message, Server};
use crate::ops::text::{out, table};
use crate::os::clock;

/// All waits together, apart from the time that the link itself needs.
const TIME_LIMIT: Duration = Duration::from_secs(300);
/// More than the bits that an event takes on the link in both runs together.
const BITS_PER_EVENT: u64 = 4_000;
const PARTITIONS: u32 = 4;
/// The events in one batch of the producer.
const BATCH: u32 = 500;
const MIRROR: &str = "the mirror";
const GATEWAY: &str = "the gateway";
const ORDERLY_STOP: &str = "an orderly stop, expected exit code 0";

/// Arguments of `tidegate demo link`.
#[derive(Debug, Args)]
#[command(after_help = "\
A rate is the events over the time from the start of the mirror until the destination holds all.
The bytes on the link are those of both directions, without the headers of TCP and IP.
Exit code 0 means that both copies are exact.")]
pub(crate) struct LinkArgs {
    /// Events to mirror in each of the two runs
    #[arg(long, value_name = "N", default_value_t = 60_000,
          value_parser = clap::value_parser!(u32).range(1..=5_000_000))]
    events: u32,
    /// The rate of the link in each direction, in Mbit/s
    #[arg(long, value_name = "N", default_value_t = 10,
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    mbit: u32,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Runs the demonstration, prints its outcome, and returns whether that is good.
pub(super) fn run(args: &LinkArgs) -> Result<bool, BenchError> {
    let outcome = perform(args)?;
    out(&if args.json { outcome.json().to_string() } else { outcome.text() });
    Ok(outcome.is_good())
}

fn perform(args: &LinkArgs) -> Result<LinkOutcome, BenchError> {
    let link_time = u64::from(args.events) * BITS_PER_EVENT / u64::from(args.mbit);
    let waiter = ConditionWaiter::for_demo(TIME_LIMIT + Duration::from_micros(link_time))?;
    let upstream = start_broker(false)?;
    let payload_bytes = write_events(&upstream.control(), args.events, &waiter)?;
    let events = grouped(args.events.into());
    let mbit = args.mbit;
    let average = payload_bytes / u64::from(args.events);
    progress(
        args.json,
        format!("{events} JSON events of {average} bytes, a link of {mbit} Mbit/s"),
    );
    let scenario = LinkScenario { args, waiter, upstream };
    progress(args.json, "mirroring without a gateway".to_owned());
    let direct = scenario.mirror(&start_broker(false)?, None)?;
    progress(args.json, "mirroring through a gateway".to_owned());
    let destination = start_broker(false)?;
    let (mut gateway, address) = scenario.start_gateway(destination.address())?;
    let packed = scenario.mirror(&destination, Some(address));
    // If the gateway has failed, that explains a failure of the mirror.
    gateway.stop(GATEWAY, ORDERLY_STOP)?;
    Ok(LinkOutcome { mbit, direct, packed: packed? })
}

/// Creates the topic and fills it. Returns the bytes of all payloads.
fn write_events(broker: &Control, count: u32, waiter: &ConditionWaiter) -> Result<u64, BenchError> {
    broker.create_topic(STREAM, TOPIC, PARTITIONS);
    let mut events = EventGenerator::new(1);
    let mut payload_bytes = 0;
    for batch in 0..count.div_ceil(BATCH) {
        waiter.check_interrupt("the events")?;
        let origin_timestamp = clock::wall().0;
        // Iggy's clients give each message a random id, which no compression can shrink.
        let message = |event: String| {
            payload_bytes += event.len() as u64;
            let id = fastrand::u128(..);
            let payload = event.into();
            Message { id, origin_timestamp, payload, user_headers: Default::default() }
        };
        let size = BATCH.min(count - batch * BATCH) as usize;
        let messages: Vec<Message> = events.by_ref().take(size).map(message).collect();
        broker.append(STREAM, TOPIC, batch % PARTITIONS, &messages)?;
    }
    Ok(payload_bytes)
}

/// What both runs have in common.
struct LinkScenario<'a> {
    args: &'a LinkArgs,
    waiter: ConditionWaiter,
    upstream: Server,
}

impl LinkScenario<'_> {
    /// Starts a gateway to `node`, and returns it with its address once it listens.
    fn start_gateway(&self, node: SocketAddr) -> Result<(Process, SocketAddr), BenchError> {
        let address = free_port().map_err(BenchError::machine("no free port"))?;
        let spawn = |program| {
            let mut command = Command::new(program);
            command.args(["gateway", "--shards=1"]);
            command.args([format!("--listen={address}"), format!("--to={node}")]);
            Process::spawn(command)
        };
        let gateway = std::env::current_exe().and_then(spawn);
        let mut gateway = gateway.map_err(BenchError::machine("cannot start the gateway"))?;
        let listens = || Ok(TcpStream::connect(address).is_ok());
        self.waiter.while_running("the gateway's port", GATEWAY, &mut gateway, listens)?;
        Ok((gateway, address))
    }

    /// Mirrors all events over a new link, which leads to the `gateway` if there is one.
    fn mirror(
        &self,
        destination: &Server,
        gateway: Option<SocketAddr>,
    ) -> Result<LinkRun, BenchError> {
        let link = ThrottledLink::start(gateway.unwrap_or(destination.address()), self.args.mbit)
            .map_err(BenchError::machine("cannot start the link"))?;
        let far_cluster = match gateway {
            None => ServerLogin::local(link.address()).config_table("far"),
            Some(_) => {
                let table = ServerLogin::local(destination.address()).config_table("far");
                format!("{table}gateway = \"{}\"\n", link.address())
            }
        };
        let dir = DaemonHome::create("demo")?;
        dir.configure(&self.config(&dir, &far_cluster))?;
        let begun = Instant::now();
        let mut mirror = dir.start_daemon()?;
        let copy = destination.control();
        let all = u64::from(self.args.events);
        let end = |partition| copy.end(STREAM, TOPIC, partition).unwrap_or(0);
        let is_complete = || Ok((0..PARTITIONS).map(end).sum::<u64>() >= all);
        let what = format!("all {} events at the destination", grouped(all));
        self.waiter.while_running(&what, MIRROR, &mut mirror, is_complete)?;
        let elapsed = begun.elapsed();
        let link_bytes = link.carried_bytes();
        mirror.stop(MIRROR, ORDERLY_STOP)?;
        let (report, _) = compare_copy(&self.upstream.control(), &copy, PARTITIONS)?;
        Ok(LinkRun { elapsed, link_bytes, report })
    }

    fn config(&self, dir: &DaemonHome, far_cluster: &str) -> String {
        let state_dir = toml::Value::from(dir.state_dir().display().to_string());
        let near_cluster = ServerLogin::local(self.upstream.address()).config_table("near");
        format!(
            "[daemon]\nstate_dir = {state_dir}\nlog_format = \"text\"\n\n\
             {near_cluster}\n{far_cluster}settle = \"{SETTLE}\"\n\n\
             [sources.demo]\nkind = \"iggy\"\nfrom = \"near\"\nto = \"far\"\n\
             include = [ {{ stream = \"{STREAM}\", topic = \"{TOPIC}\" }} ]\n"
        )
    }
}

/// The figures of one run, and the comparison of its copy with the original.
struct LinkRun {
    elapsed: Duration,
    link_bytes: u64,
    report: Report,
}

impl LinkRun {
    fn events_per_second(&self) -> f64 {
        self.report.messages as f64 / self.elapsed.as_secs_f64()
    }

    fn bytes_per_event(&self) -> f64 {
        self.link_bytes as f64 / self.report.messages as f64
    }

    fn json(&self) -> Value {
        let Report { lost, duplicates, reordered, foreign, .. } = self.report;
        json!({
            "events_per_second": self.events_per_second().round(),
            "link_bytes": self.link_bytes,
            "exact": self.report.is_exact(),
            "lost": lost, "duplicates": duplicates, "reordered": reordered, "altered": foreign,
        })
    }

    fn row(&self, name: &str) -> Vec<String> {
        let report = &self.report;
        vec![
            name.to_owned(),
            format!("{:.0}", self.events_per_second()),
            format!("{:.0}", self.bytes_per_event()),
            if report.is_exact() { "exact".to_owned() } else { report.to_string() },
        ]
    }
}

struct LinkOutcome {
    mbit: u32,
    direct: LinkRun,
    packed: LinkRun,
}

impl LinkOutcome {
    fn is_good(&self) -> bool {
        self.direct.report.is_exact() && self.packed.report.is_exact()
    }

    fn json(&self) -> Value {
        json!({
            "ok": self.is_good(),
            "events": self.direct.report.messages,
            "mbit": self.mbit,
            "without_gateway": self.direct.json(),
            "with_gateway": self.packed.json(),
        })
    }

    fn text(&self) -> String {
        let LinkOutcome { direct, packed, .. } = self;
        let rows = [direct.row("without a gateway"), packed.row("with a gateway")];
        let table = table(&["", "events a second", "link bytes per event", "copy"], &rows);
        if !self.is_good() {
            return format!("\n{table}\nFAILED: a copy differs from the original");
        }
        let speedup = packed.events_per_second() / direct.events_per_second();
        let percent = 100.0 * packed.bytes_per_event() / direct.bytes_per_event();
        format!("\n{table}\nok: {speedup:.1} times the rate, with {percent:.0} % of the bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_needs_both_copies_to_be_exact() {
        let run = |seconds, link_bytes, lost| LinkRun {
            elapsed: Duration::from_secs(seconds),
            link_bytes,
            report: Report { messages: 1_000, lost, ..Report::default() },
        };
        let outcome = |lost_direct, lost_packed| LinkOutcome {
            mbit: 1,
            direct: run(8, 200_000, lost_direct),
            packed: run(2, 40_000, lost_packed),
        };
        assert!(outcome(0, 0).text().ends_with("ok: 4.0 times the rate, with 20 % of the bytes"));
        for failed in [outcome(1, 0), outcome(0, 1)] {
            assert!(!failed.is_good() && failed.json()["ok"] == false);
            assert!(failed.text().contains("1 lost") && failed.text().contains("FAILED"));
        }
    }
}
