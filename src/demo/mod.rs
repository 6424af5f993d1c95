//! `tidegate demo` shows that a mirror neither loses, duplicates nor reorders messages when it is
//! killed. It runs on two built-in brokers, and needs no external service.
//!
//! ```text
//!   writers ──▶ broker ──▶ tidegate run (child process) ──▶ broker ──▶ compare
//!               upstream   killed twice with sends unacked  downstream
//! ```
//!
//! The result comes from comparing the logs of both brokers, and not from what the mirror reports.
//! Every wait has a time limit. However the demo ends, it stops the child process and the brokers,
//! and removes its temporary directory.
#![allow(clippy::disallowed_methods)] // reads the clock and sleeps

pub mod compare;
mod failover;
mod link;
mod routing;
mod summary;
mod testbed;
mod throttle;
pub mod workload;

use std::os::unix::process::ExitStatusExt;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};

use self::summary::{DemoSummary, grouped};
use self::testbed::{DemoTestbed, STREAM, TOPIC};
use crate::bench::error::BenchError;
use crate::bench::process::Process;
use crate::bench::wait::ConditionWaiter;
use crate::bench::{joined, progress};
use crate::loopback::{Control, Fault, Scope, ServerVersion, Times};
use crate::ops::exit::{CommandError, Exit};
use crate::ops::text::{complain, out};

/// The limit on all waits together, for up to three million messages.
const TIME_LIMIT: Duration = Duration::from_secs(300);
/// The longest wait for an unacked send before a kill.
const UNACKED_LIMIT: Duration = Duration::from_secs(10);
/// How long a send must stay unacked, so that other partitions have one too.
const GATHER: Duration = Duration::from_millis(20);
/// The daemon in error messages.
const WHO: &str = "the mirror";
/// Percent of all messages that are copied before a kill.
const KILL_AT: [u64; 2] = [20, 55];

/// Arguments of `tidegate demo`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
How the figures are measured:
  messages_per_second      messages over the time from the first start of the mirror until the
                           destination held all of them, both kills and restarts included
  megabytes_per_second     payload and user header bytes over the same time, in 10^6 bytes
  cpu_seconds_per_million  user and system time of the mirror's processes alone
  kills_with_unacked_sends kills at which the destination had sends it had not answered yet
  duplicates, reordered    a message that upstream never had counts as a duplicate, an offset
                           out of step with the others as reordered
Exit code 0 means that no message was lost, duplicated or reordered."
)]
pub(crate) struct DemoArgs {
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
    /// Leave the brokers and the mirror running, and print their addresses
    #[arg(long)]
    pub keep: bool,
    /// Messages to mirror
    #[arg(long, value_name = "N", default_value_t = 1_000_000,
          value_parser = clap::value_parser!(u64).range(1..))]
    pub messages: u64,
    /// Number of partitions
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub partitions: u32,
    #[command(flatten)]
    versions: ServerVersions,
    #[command(subcommand)]
    demo: Option<DemoCommand>,
}

impl DemoArgs {
    pub fn run(&self) -> Result<Exit, CommandError> {
        let is_good = match &self.demo {
            Some(DemoCommand::Routing(args)) => routing::run(args),
            Some(DemoCommand::Failover(args)) => failover::run(args),
            Some(DemoCommand::Link(args)) => link::run(args),
            None => run_mirror(self),
        }?;
        Ok(if is_good { Exit::Ok } else { Exit::Findings })
    }
}

#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct ServerVersions {
    /// The Iggy release whose protocol the upstream broker speaks
    #[arg(long, value_name = "VERSION", value_enum, default_value_t)]
    from: ServerVersion,
    /// The Iggy release whose protocol the destination broker speaks
    #[arg(long, value_name = "VERSION", value_enum, default_value_t)]
    to: ServerVersion,
}

#[derive(Debug, Subcommand)]
enum DemoCommand {
    /// Route webhooks of five event types, kill the daemon twice, and print the counts by topic
    Routing(routing::RoutingArgs),
    /// Crash a primary that has a producer and a consumer group, cut over, fail back and cut over
    /// again, and check every report
    Failover(failover::FailoverArgs),
    /// Mirror the same events over a slow link without and with a gateway, and print both rates
    Link(link::LinkArgs),
}

fn run_mirror(args: &DemoArgs) -> Result<bool, BenchError> {
    let limit = TIME_LIMIT.max(Duration::from_millis(args.messages / 10));
    let waiter = ConditionWaiter::for_demo(limit)?;
    let testbed = DemoTestbed::build(args.messages, args.partitions, args.versions)?;
    let messages = args.messages;
    let partitions = args.partitions;
    let ServerVersions { from, to } = args.versions;
    let line = format!(
        "two brokers in this process, Iggy {from} to {to}, topic {STREAM}/{TOPIC} with \
         {partitions} partitions"
    );
    progress(args.json, line);
    let begun = Instant::now();
    let backlog = testbed.write_backlog(&waiter)?;
    let line = format!(
        "backlog    {} messages in {:.1} s; {} more while the mirror runs",
        grouped(backlog),
        begun.elapsed().as_secs_f64(),
        grouped(messages - backlog),
    );
    progress(args.json, line);
    let begun = Instant::now();
    let mirror = testbed.start_mirror()?;
    let mut scenario =
        MirrorScenario { args, testbed: &testbed, waiter, mirror, cpu: Duration::ZERO, unacked: 0 };
    thread::scope(|scope| scenario.copy_all(scope))?;
    let elapsed = begun.elapsed();
    // With few messages the copy may be complete before the last mirror has installed its signal
    // handlers, and SIGTERM would then kill it.
    let what = format!("the mirror to be ready, as http://{}/readyz says", testbed.admin());
    scenario.until(&what, || Ok(testbed.is_mirror_ready()))?;
    if !args.keep {
        scenario.stop()?;
    }
    let (report, bytes) = testbed.compare()?;
    let summary = DemoSummary {
        report,
        bytes,
        kills: KILL_AT.len() as u64,
        kills_with_unacked_sends: scenario.unacked,
        elapsed,
        cpu: scenario.cpu + scenario.mirror.cpu_so_far(),
    };
    out(&if args.json { summary.json().to_string() } else { summary.text() });
    if args.keep {
        scenario.keep()?;
    }
    Ok(summary.is_good())
}

/// The steps of the demo, and their totals.
struct MirrorScenario<'a> {
    args: &'a DemoArgs,
    testbed: &'a DemoTestbed,
    waiter: ConditionWaiter,
    mirror: Process,
    /// CPU time of the mirrors that were killed.
    cpu: Duration,
    unacked: u64,
}

impl<'a> MirrorScenario<'a> {
    /// Starts the live writer, kills the mirror as planned, and waits until every message is
    /// written and copied.
    fn copy_all<'s>(&mut self, scope: &'s thread::Scope<'s, '_>) -> Result<(), BenchError>
    where
        'a: 's,
    {
        let testbed = self.testbed;
        let all = self.args.messages;
        let (kills, killed) = mpsc::channel();
        let writer = scope.spawn(|| testbed.write_live(killed));
        for (nth, percent) in (1..).zip(KILL_AT) {
            self.kill_and_restart(nth, percent)?;
            // The writer may be done already.
            let _ = kills.send(());
        }
        let what = format!("all {} messages at the destination", grouped(all));
        self.until(&what, || Ok(writer.is_finished()))?;
        joined(writer.join())?;
        self.until(&what, || Ok(testbed.copied() >= all))
    }

    /// Waits until enough is copied, withholds acks until sends are unacked, kills.
    fn kill_and_restart(&mut self, nth: usize, percent: u64) -> Result<(), BenchError> {
        let testbed = self.testbed;
        let enough = self.args.messages * percent / 100;
        let what = format!("{} copied messages, before kill {nth}", grouped(enough));
        self.until(&what, || Ok(testbed.copied() >= enough))?;
        let broker = testbed.downstream();
        self.withhold_acks(&broker, nth);
        let begun = Instant::now();
        let what = format!("an unacked send, for kill {nth}");
        // A send that came just before the fault counts as unacked, and is then acked after all.
        let stays_unacked = || {
            let was_unacked = broker.unacked_sends() > 0;
            thread::sleep(GATHER);
            was_unacked && broker.unacked_sends() > 0
        };
        self.until(&what, || Ok(stays_unacked() || begun.elapsed() > UNACKED_LIMIT))?;
        let unacked = broker.unacked_sends();
        let copied = testbed.copied();
        let ended = self.mirror.kill();
        broker.clear_all();
        broker.release_held();
        if ended.status.signal() != Some(libc::SIGKILL) {
            return Err(self.mirror.failure(WHO, "the wait for an unacked send"));
        }
        self.cpu += ended.cpu;
        self.unacked += u64::from(unacked > 0);
        let copied = grouped(copied);
        let line = format!(
            "kill {nth}     SIGKILL at {copied} copied messages, {unacked} sends unacked; restarted"
        );
        progress(self.args.json, line);
        self.mirror = testbed.start_mirror()?;
        Ok(())
    }

    /// At the first kill every unacked send is in the log, and at the second only those of even
    /// partitions. The mirror cannot know which, and has to read the destination's log.
    fn withhold_acks(&self, broker: &Control, nth: usize) {
        if nth > 1 {
            for partition in (1..self.args.partitions).step_by(2) {
                let scope = Scope::sends().topic(STREAM, TOPIC).partition(partition);
                broker.fault(Fault::DropRequest, scope, Times::UntilCleared);
            }
        }
        broker.fault(Fault::HoldReply, Scope::sends(), Times::UntilCleared);
    }

    /// Waits until `done`; fails if the mirror exits.
    fn until(
        &mut self,
        what: &str,
        done: impl FnMut() -> Result<bool, BenchError>,
    ) -> Result<(), BenchError> {
        self.waiter.while_running(what, WHO, &mut self.mirror, done)
    }

    fn stop(&mut self) -> Result<(), BenchError> {
        self.mirror.stop(WHO, "an orderly stop, expected exit code 0").map(drop)
    }

    fn keep(&mut self) -> Result<(), BenchError> {
        let admin = self.testbed.admin();
        complain(&format!(
            "running    http://{admin}/status and http://{admin}/metrics until Ctrl-C"
        ));
        self.waiter = self.waiter.without_limit();
        match self.until("the end", || Ok(false)) {
            Err(BenchError::Interrupted { .. }) => self.stop(),
            other => other,
        }
    }
}
