//! `tidegate demo failover` takes two built-in brokers, east and west, through a failover and back.
//! It shows that the reports of `cutover` and `failback` are true, and needs no external service.
//!
//! ```text
//!   east ──▶ west    east crashes and loses its tail    cutover --force
//!   east ◀── west    east returns                       failback
//!   east             the clients move back              cutover
//! ```
//!
//! At the end, it compares each report with the brokers' logs and with what the producer and the
//! consumers actually did.

mod clients;

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use self::clients::{Clients, PARTITIONS, ids};
use super::summary::grouped;
use super::testbed::{SETTLE, STREAM, TOPIC};
use crate::bench::client::ServerLogin;
use crate::bench::error::BenchError;
use crate::bench::home::DaemonHome;
use crate::bench::process::Process;
use crate::bench::scratch::free_port;
use crate::bench::wait::ConditionWaiter;
use crate::bench::{progress, start_broker};
use crate::loopback::{Control, Crash, Server};
use crate::ops::text::out;

/// All waits together.
const TIME_LIMIT: Duration = Duration::from_secs(300);
const WHO: &str = "the daemon";
/// Messages of each partition that the producer writes in one step.
const STEP: u64 = 1_000;
/// Messages of each partition that east accepts after the daemon has lost it.
const UNCOPIED: u64 = 50;
/// What the crash takes from each partition: none, some or all of those, or copied ones too.
const LOST: [u64; PARTITIONS as usize] = [0, 20, 50, 80];

/// Arguments of `tidegate demo failover`.
#[derive(Debug, Args)]
#[command(after_help = "\
Exit code 0 means that every report was true, and that each message was consumed, was reported as
held only by the old primary, or was destroyed by the crash before the mirror could read it.")]
pub(crate) struct FailoverArgs {
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

/// Runs the demonstration, prints its outcome, and returns whether that is good.
pub(super) fn run(args: &FailoverArgs) -> Result<bool, BenchError> {
    let outcome = FailoverScenario::start(args.json)?.perform()?;
    out(&if args.json { outcome.json().to_string() } else { outcome.text() });
    Ok(outcome.is_good())
}

struct FailoverScenario {
    is_json: bool,
    waiter: ConditionWaiter,
    daemon: Process,
    east: Control,
    west: Control,
    clients: Clients,
    outcome: FailoverOutcome,
    dir: DaemonHome,
    _servers: [Server; 2],
}

impl FailoverScenario {
    fn start(is_json: bool) -> Result<FailoverScenario, BenchError> {
        let waiter = ConditionWaiter::for_demo(TIME_LIMIT)?;
        let servers = [start_broker(false)?, start_broker(false)?];
        let dir = DaemonHome::create("demo")?;
        let [east, west] = servers.each_ref().map(Server::control);
        east.create_topic(STREAM, TOPIC, PARTITIONS);
        let state_dir = toml::Value::from(dir.state_dir().display().to_string());
        let admin = free_port().map_err(BenchError::machine("no free port"))?;
        let token = fastrand::u128(..);
        let [from, to] = [("east", &east), ("west", &west)]
            .map(|(name, broker)| ServerLogin::local(broker.address()).config_table(name));
        let text = format!(
            "[daemon]\nstate_dir = {state_dir}\nlog_format = \"text\"\nshards = 1\n\n\
             [admin]\nlisten = \"{admin}\"\ntoken = \"{token:032x}\"\n\n\
             {from}settle = \"{SETTLE}\"\n\n{to}settle = \"{SETTLE}\"\n\n\
             [sources.dr]\nkind = \"iggy\"\nfrom = \"east\"\nto = \"west\"\n\
             include = [{{ stream = \"*\", topic = \"*\" }}]\nretry_interval = \"100ms\"\n\
             sync_consumer_offsets = true\nconsumer_offsets_interval = \"1s\"\n"
        );
        dir.configure(&text)?;
        Ok(FailoverScenario {
            is_json,
            waiter,
            daemon: dir.start_daemon()?,
            east,
            west,
            clients: Clients::default(),
            outcome: FailoverOutcome::default(),
            dir,
            _servers: servers,
        })
    }

    fn perform(mut self) -> Result<FailoverOutcome, BenchError> {
        let destroyed = self.fail_over()?;
        let reported = self.fail_back()?;
        self.move_back()?;
        self.daemon.stop(WHO, "an orderly stop, expected exit code 0")?;
        let mut outcome = self.outcome;
        for id in self.clients.produced() {
            *match id {
                _ if self.clients.has_consumed(id) => &mut outcome.consumed,
                _ if reported.contains(&id) => &mut outcome.only_old_primary,
                _ if destroyed.contains(&id) => &mut outcome.destroyed,
                _ => &mut outcome.unaccounted,
            } += 1;
        }
        Ok(FailoverOutcome { repeated: self.clients.repeats, ..outcome })
    }

    /// Returns the ids that neither cluster has after the crash.
    fn fail_over(&mut self) -> Result<BTreeSet<u128>, BenchError> {
        self.say("east is the primary, and west its standby");
        self.clients.produce(&self.east, STEP)?;
        self.clients.consume(&self.east, [STEP / 2; _])?;
        let (east, west) = (&self.east, &self.west);
        let is_synced = || {
            Ok(ids(west).ok() == Some(ids(east)?)
                && Clients::offsets(west) == Clients::offsets(east))
        };
        self.waiter.while_running("the copy and its offsets", WHO, &mut self.daemon, is_synced)?;
        self.tidegate("status dr --wait-caught-up")?;
        let seen = ids(&self.east)?;
        self.say("east loses its link, serves its clients for a moment, and crashes");
        self.east.stop();
        self.clients.produce(&self.east, UNCOPIED)?;
        self.clients.consume(&self.east, [UNCOPIED; _])?;
        for (partition, lose_tail) in (0..).zip(LOST) {
            let crash = Crash { lose_tail, ..Crash::default() };
            self.east.crash_partition(STREAM, TOPIC, partition, crash)?;
        }
        let report = self.tidegate("cutover --source dr --force")?;
        let (east, west) = (ids(&self.east)?, ids(&self.west)?);
        let is_true = report["missing"] == json!([]) && west == seen;
        self.judge("west has what the daemon last saw on east", is_true);
        let is_true = report["obstacles"][0]["kind"] == "upstream_unreachable";
        self.judge("the cutover did not claim to know what east received later", is_true);
        let kept: BTreeSet<u128> = east.into_iter().chain(west).flatten().collect();
        Ok(self.clients.produced().filter(|id| !kept.contains(id)).collect())
    }

    /// Returns the ids that `failback` reports as held by east alone.
    fn fail_back(&mut self) -> Result<BTreeSet<u128>, BenchError> {
        self.say("the clients move to west, and east returns");
        self.clients.produce(&self.west, STEP)?;
        // In the first partition the group stays behind the point of the failover.
        self.clients.consume(&self.west, [STEP / 10, STEP, STEP, STEP])?;
        self.east.start().map_err(BenchError::machine("cannot start east again"))?;
        let west: BTreeSet<u128> = ids(&self.west)?.into_iter().flatten().collect();
        let only_east = ids(&self.east)?.into_iter().flatten().filter(|id| !west.contains(id));
        let report = self.tidegate("failback --source dr --quiet-period 200ms")?;
        let mut reported = BTreeSet::new();
        for range in report["only_old_primary"].as_array().into_iter().flatten() {
            let [partition, first, last] =
                ["partition", "first", "last"].map(|name| range[name].as_u64().unwrap_or(0));
            let log = self.east.dump(STREAM, TOPIC, partition as u32, first, u32::MAX)?;
            reported.extend(log.iter().filter(|it| it.offset <= last).map(|it| it.id));
        }
        let is_true = reported == only_east.collect();
        self.judge("the failback listed exactly the messages that only east has", is_true);
        Ok(reported)
    }

    fn move_back(&mut self) -> Result<(), BenchError> {
        self.say("west is the primary, and east its standby; then the clients stop");
        self.clients.produce(&self.west, STEP)?;
        self.tidegate("cutover --source dr --quiet-period 200ms")?;
        let (mut east, west) = (ids(&self.east)?, ids(&self.west)?);
        let on_west: BTreeSet<&u128> = west.iter().flatten().collect();
        east.iter_mut().for_each(|log| log.retain(|id| on_west.contains(id)));
        self.judge("east has every message of west, once and in order", east == west);
        self.say("the clients move back to east");
        let repeats = self.clients.repeats;
        self.clients.produce(&self.east, STEP)?;
        self.clients.consume(&self.east, [u64::MAX; _])?;
        let is_true = self.clients.repeats == repeats
            && on_west.iter().all(|id| self.clients.has_consumed(**id));
        self.judge("the group continued on east without a repeat or a skip", is_true);
        Ok(())
    }

    /// Runs a command, which must exit with 0, and returns its report.
    fn tidegate(&mut self, arguments: &str) -> Result<Value, BenchError> {
        self.say(&format!("  $ tidegate {arguments}"));
        let failed = BenchError::machine("cannot run a command");
        let mut command = Command::new(std::env::current_exe().map_err(&failed)?);
        command
            .args(arguments.split(' '))
            .arg("--json")
            .arg("--config")
            .arg(self.dir.config_file());
        let mut process = Process::spawn(command).map_err(&failed)?;
        let what = "a command";
        let has_ended = || Ok(process.try_wait().is_some());
        self.waiter.while_running(what, WHO, &mut self.daemon, has_ended)?;
        if !process.kill().status.success() {
            return Err(process.failure("the command", arguments));
        }
        let objects = process.lines().into_iter().flat_map(|it| serde_json::from_str::<Value>(&it));
        Ok(objects.rev().find(|it| it.get("result").is_some()).unwrap_or_default())
    }

    fn judge(&mut self, claim: &'static str, is_true: bool) {
        self.say(&format!("  {} {claim}", if is_true { "true: " } else { "FALSE:" }));
        self.outcome.false_claims.extend((!is_true).then_some(claim));
    }

    fn say(&self, line: &str) {
        progress(self.is_json, line.to_owned());
    }
}

/// What has become of the messages, and of the reports.
#[derive(Debug, Default)]
struct FailoverOutcome {
    consumed: u64,
    repeated: u64,
    only_old_primary: u64,
    destroyed: u64,
    unaccounted: u64,
    false_claims: Vec<&'static str>,
}

impl FailoverOutcome {
    fn is_good(&self) -> bool {
        self.unaccounted == 0 && self.false_claims.is_empty()
    }

    fn produced(&self) -> u64 {
        self.consumed + self.only_old_primary + self.destroyed + self.unaccounted
    }

    fn text(&self) -> String {
        let rows = [
            (self.produced(), "messages were produced"),
            (self.consumed, "were consumed"),
            (self.repeated, "of those twice: they were read on east after the last offset sync"),
            (self.only_old_primary, "are unread on east, where the failback has listed them"),
            (self.destroyed, "were destroyed by the crash before the mirror could read them"),
            (self.unaccounted, "are unaccounted for"),
            (self.false_claims.len() as u64, "reports were false"),
        ];
        rows.map(|(count, what)| format!("\n{:>7} {what}", grouped(count))).concat()
    }

    fn json(&self) -> Value {
        json!({
            "produced": self.produced(),
            "consumed": self.consumed,
            "repeated": self.repeated,
            "only_old_primary": self.only_old_primary,
            "destroyed": self.destroyed,
            "unaccounted": self.unaccounted,
            "false_claims": self.false_claims,
        })
    }
}
