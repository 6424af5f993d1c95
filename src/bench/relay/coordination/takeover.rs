//! Measures how long partitions pause during a takeover. Three daemons mirror a topic under steady
//! writes, while each is restarted in turn and then one is killed.
#![allow(clippy::disallowed_methods)] // the clock

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::BenchGroup;
use crate::bench::client::ServerLogin;
use crate::bench::drain::now;
use crate::bench::error::BenchError;
use crate::bench::home::DaemonHome;
use crate::bench::process::{Process, Signal};
use crate::bench::wait::ConditionWaiter;
use crate::bench::{plain_message, start_broker};
use crate::coordination::store::LeaseId;
use crate::loopback::Server;

/// The destination's `settle`, which is the default for one node.
pub(super) const SETTLE: Duration = Duration::from_secs(2);
const MEMBERS: usize = 3;
const PARTITIONS: usize = 12;
const STREAM: &str = "bench";
const TOPIC: &str = "steady";
const MEMBER: &str = "a member";
/// Each partition gets one message in this time, which is also the precision of a pause.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between two reads of the owners.
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// The longest times in which some partition got no message.
pub(super) struct DeliveryPauses {
    pub restart: Duration,
    pub kill: Duration,
}

pub(super) struct Fleet<'a> {
    /// `None` while a member is down.
    daemons: [Option<Process>; MEMBERS],
    homes: Vec<DaemonHome>,
    traffic: Traffic,
    group: &'a BenchGroup,
    waiter: &'a ConditionWaiter,
    kills: usize,
}

/// Writes upstream, and watches the destination.
struct Traffic {
    up: Server,
    down: Server,
    /// The messages in each upstream partition, and when the last were written.
    written: (u64, Instant),
    /// The messages in each destination partition, and when their number last grew.
    copied: [(u64, Instant); PARTITIONS],
    longest_pause: Duration,
}

impl<'a> Fleet<'a> {
    pub fn start(
        group: &'a BenchGroup,
        waiter: &'a ConditionWaiter,
    ) -> Result<Fleet<'a>, BenchError> {
        let traffic = Traffic::new()?;
        let addresses = [&traffic.up, &traffic.down].map(Server::address);
        let home = |_| {
            let dir = DaemonHome::create("bench-coordination")?;
            dir.configure(&config(&dir.state_dir(), addresses, &group.table))?;
            Ok(dir)
        };
        let homes = (0..MEMBERS).map(home).collect::<Result<_, BenchError>>()?;
        let mut fleet =
            Fleet { daemons: Default::default(), homes, traffic, group, waiter, kills: 0 };
        (0..MEMBERS).try_for_each(|member| fleet.spawn(member))?;
        Ok(fleet)
    }

    /// Restarts every member, and then kills one.
    pub fn measure(&mut self) -> Result<DeliveryPauses, BenchError> {
        self.await_shares()?;
        self.traffic.longest_pause = Duration::ZERO;
        for member in 0..MEMBERS {
            self.stop(member)?;
            self.spawn(member)?;
            self.await_shares()?;
        }
        let restart = std::mem::take(&mut self.traffic.longest_pause);
        let victim = self.kills % MEMBERS;
        self.daemons[victim] = None;
        self.kills += 1;
        self.await_shares()?;
        let kill = std::mem::take(&mut self.traffic.longest_pause);
        self.spawn(victim)?;
        Ok(DeliveryPauses { restart, kill })
    }

    /// Ends the writes, checks that each message was copied once, and stops the members.
    pub fn finish(mut self) -> Result<(), BenchError> {
        self.await_shares()?;
        let last = self.traffic.written.0;
        let traffic = &mut self.traffic;
        self.waiter.until("the last message", || {
            traffic.watch();
            Ok(traffic.has_copied(last))
        })?;
        for daemon in self.daemons.iter_mut().flatten() {
            daemon.stop(MEMBER, "an orderly stop")?;
        }
        traffic.watch();
        let check = |(copied, _): &(u64, Instant)| {
            BenchError::check_count("messages in a partition of the copy", *copied, last)
        };
        traffic.copied.iter().try_for_each(check)
    }

    fn spawn(&mut self, member: usize) -> Result<(), BenchError> {
        self.daemons[member] = Some(self.homes[member].start_daemon()?);
        Ok(())
    }

    fn stop(&mut self, member: usize) -> Result<(), BenchError> {
        let Some(mut daemon) = self.daemons[member].take() else { return Ok(()) };
        daemon.signal(Signal::Term);
        self.until("a member to stop", |_| Ok(daemon.try_wait().is_some()))?;
        daemon.stop(MEMBER, "an orderly stop").map(drop)
    }

    /// Waits until the running members own equal shares, and copy them.
    fn await_shares(&mut self) -> Result<(), BenchError> {
        let group = self.group;
        let running = self.daemons.iter().flatten().count();
        let mut read_at = Instant::now();
        self.until("equal shares", |_| {
            if read_at.elapsed() < READ_INTERVAL {
                return Ok(false);
            }
            read_at = Instant::now();
            let view = group.read()?;
            let owners = || view.units().filter_map(|(_, slot)| Some(slot.owner?.1));
            let has_share =
                |id: &LeaseId| owners().filter(|it| it == id).count() == PARTITIONS / running;
            Ok(view.members.len() == running && view.members.keys().all(has_share))
        })?;
        let next = self.traffic.written.0 + 1;
        self.until("a message of each partition", |traffic| Ok(traffic.has_copied(next)))
    }

    /// Keeps the traffic going until `done`; fails if a member ends.
    fn until(
        &mut self,
        what: &str,
        mut done: impl FnMut(&Traffic) -> Result<bool, BenchError>,
    ) -> Result<(), BenchError> {
        self.waiter.until(what, || {
            for daemon in self.daemons.iter_mut().flatten() {
                if daemon.try_wait().is_some() {
                    return Err(daemon.failure(MEMBER, what));
                }
            }
            if self.traffic.written.1.elapsed() >= WRITE_INTERVAL {
                self.traffic.watch();
                self.traffic.write()?;
            }
            done(&self.traffic)
        })
    }
}

impl Traffic {
    fn new() -> Result<Traffic, BenchError> {
        let up = start_broker(false)?;
        let down = start_broker(false)?;
        let none = (0, Instant::now());
        up.control().create_topic(STREAM, TOPIC, PARTITIONS as u32);
        let longest_pause = Duration::ZERO;
        Ok(Traffic { up, down, written: none, copied: [none; PARTITIONS], longest_pause })
    }

    fn write(&mut self) -> Result<(), BenchError> {
        self.written = (self.written.0 + 1, Instant::now());
        let message = [plain_message(self.written.0.into(), now(), Bytes::from_static(&[7; 100]))];
        for partition in 0..PARTITIONS as u32 {
            self.up.control().append(STREAM, TOPIC, partition, &message)?;
        }
        Ok(())
    }

    fn watch(&mut self) {
        let down = self.down.control();
        let now = Instant::now();
        for (partition, (copied, grew_at)) in (0..).zip(&mut self.copied) {
            // The topic does not exist until a member has created it.
            let end = down.end(STREAM, TOPIC, partition).unwrap_or(0);
            if end > *copied {
                self.longest_pause = self.longest_pause.max(now - *grew_at);
                *copied = end;
                *grew_at = now;
            }
        }
    }

    fn has_copied(&self, messages: u64) -> bool {
        self.copied.iter().all(|(copied, _)| *copied >= messages)
    }
}

/// The configuration of a member between these two brokers.
pub(super) fn config(state_dir: &Path, [up, down]: [impl ToString; 2], table: &str) -> String {
    format!(
        "[daemon]\nstate_dir = {}\n{}{}settle = \"{}s\"\n{table}\
         [sources.bench]\nkind = \"iggy\"\nfrom = \"up\"\nto = \"down\"\n\
         include = [{{ stream = \"{STREAM}\", topic = \"{TOPIC}\" }}]\n",
        toml::Value::from(state_dir.display().to_string()),
        ServerLogin::local(up).config_table("up"),
        ServerLogin::local(down).config_table("down"),
        SETTLE.as_secs(),
    )
}
