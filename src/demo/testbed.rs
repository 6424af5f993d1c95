//! The setup of the demo: two loopback brokers, a temporary directory with the configuration, and
//! the writers of the backlog and of the live messages.
#![allow(clippy::disallowed_methods)] // files, ports, threads and the clock

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use super::ServerVersions;
use super::compare::{Report, Seen, compare};
use super::workload::Workload;
use crate::bench::client::ServerLogin;
use crate::bench::error::BenchError;
use crate::bench::home::DaemonHome;
use crate::bench::process::Process;
use crate::bench::scratch::free_port;
use crate::bench::start_broker;
use crate::bench::wait::ConditionWaiter;
use crate::http_client;
use crate::loopback::{Control, ControlError, Server};
use crate::os::clock;

/// Stream of the mirrored topic.
pub const STREAM: &str = "demo";
/// The mirrored topic.
pub const TOPIC: &str = "events";

/// Built-in brokers append nothing once a connection is gone, so a short wait is enough; the
/// default for real ones is 2 s.
pub(super) const SETTLE: &str = "200ms";
/// Messages of a batch, at most.
const BACKLOG_BATCH: u64 = 1_000;
const LIVE_BATCH: u64 = 200;
/// The admin interface answers from memory.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// The live writer's pace if the mirror makes no progress.
const LIVE_TIME: Duration = Duration::from_secs(5);
/// The tenths of the live messages that may be written before the first kill, before the second,
/// and after both, so that each kill interrupts sends.
const LIVE_CAP: [u64; 3] = [5, 9, 10];

/// Brokers, files and messages.
pub struct DemoTestbed {
    upstream: Server,
    downstream: Server,
    dir: DaemonHome,
    admin: SocketAddr,
    workload: Workload,
    totals: Vec<u64>,
}

impl DemoTestbed {
    /// Starts the brokers and creates the upstream topic; the mirror creates the other one.
    pub fn build(
        messages: u64,
        partitions: u32,
        versions: ServerVersions,
    ) -> Result<DemoTestbed, BenchError> {
        let upstream = start_broker(false)?.with_version(versions.from);
        let downstream = start_broker(false)?.with_version(versions.to);
        upstream.control().create_topic(STREAM, TOPIC, partitions);
        let dir = DaemonHome::create("demo")?;
        let admin = free_port().map_err(BenchError::machine("no free port"))?;
        let width = u64::from(partitions);
        let count = messages;
        let totals = (0..width).map(|p| count / width + u64::from(p < count % width)).collect();
        let workload = Workload::new(fastrand::u64(..));
        let testbed = DemoTestbed { upstream, downstream, dir, admin, workload, totals };
        testbed.dir.configure(&testbed.config())?;
        Ok(testbed)
    }

    /// Where the mirror's admin interface listens.
    pub fn admin(&self) -> SocketAddr {
        self.admin
    }

    /// The destination broker.
    pub fn downstream(&self) -> Control {
        self.downstream.control()
    }

    /// Writes the backlog before the mirror starts; returns its number of messages.
    pub fn write_backlog(&self, waiter: &ConditionWaiter) -> Result<u64, BenchError> {
        for (partition, total) in (0..).zip(&self.totals) {
            let mut at = 0;
            while at < backlog_of(*total) {
                waiter.check_interrupt("the backlog")?;
                let count = fastrand::u64(1..=BACKLOG_BATCH).min(backlog_of(*total) - at);
                self.append(partition, at, count)?;
                at += count;
            }
        }
        Ok(self.totals.iter().map(|total| backlog_of(*total)).sum())
    }

    /// Writes the live messages. It stays ahead of the mirror, within [`LIVE_CAP`]. `killed`
    /// reports each kill; the writer gives up when the sender is dropped.
    pub fn write_live(&self, killed: Receiver<()>) -> Result<(), ControlError> {
        let begun = Instant::now();
        let all: u64 = self.totals.iter().sum();
        let mut next: Vec<u64> = self.totals.iter().map(|total| backlog_of(*total)).collect();
        let live = all - next.iter().sum::<u64>();
        let mut written = 0;
        let mut partition = 0;
        let mut kills = 0;
        while written < live {
            match killed.try_recv() {
                Ok(()) => kills += 1,
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => break,
            }
            let target = target(live, self.copied() as f64 / all as f64, begun.elapsed(), kills);
            if written >= target {
                std::thread::sleep(Duration::from_millis(1));
                continue;
            }
            partition = (partition + 1) % self.totals.len();
            let left = (self.totals[partition] - next[partition]).min(target - written);
            if left > 0 {
                let count = fastrand::u64(1..=LIVE_BATCH).min(left);
                self.append(u32::try_from(partition).unwrap_or(u32::MAX), next[partition], count)?;
                next[partition] += count;
                written += count;
            }
        }
        Ok(())
    }

    /// Starts a mirror.
    pub fn start_mirror(&self) -> Result<Process, BenchError> {
        self.dir.start_daemon()
    }

    /// Whether the mirror's `/readyz` answers 200.
    pub fn is_mirror_ready(&self) -> bool {
        let url = format!("http://{}/readyz", self.admin);
        let client = ureq::Agent::from(http_client::config(ANSWER_LIMIT, false));
        client.get(url).call().is_ok_and(|answer| answer.status() == 200)
    }

    /// Messages the destination holds; zero as long as the topic does not exist.
    pub fn copied(&self) -> u64 {
        let downstream = self.downstream();
        self.partitions().map(|id| downstream.end(STREAM, TOPIC, id).unwrap_or(0)).sum()
    }

    /// Compares all partitions; also returns the bytes of payloads and headers.
    pub fn compare(&self) -> Result<(Report, u64), BenchError> {
        compare_copy(&self.upstream.control(), &self.downstream(), self.partitions().end)
    }

    fn partitions(&self) -> Range<u32> {
        0..u32::try_from(self.totals.len()).unwrap_or(u32::MAX)
    }

    fn append(&self, partition: u32, from: u64, count: u64) -> Result<(), ControlError> {
        let now = clock::wall().0;
        let message = |number| self.workload.message(partition, number, now);
        let messages: Vec<_> = (from..from + count).map(message).collect();
        self.upstream.control().append(STREAM, TOPIC, partition, &messages).map(drop)
    }

    fn config(&self) -> String {
        let state_dir = toml::Value::from(self.dir.state_dir().display().to_string());
        let from = ServerLogin::local(self.upstream.address()).config_table("upstream");
        let to = ServerLogin::local(self.downstream.address()).config_table("downstream");
        let admin = self.admin;
        format!(
            "[daemon]\nstate_dir = {state_dir}\nlog_format = \"text\"\n\n\
             [admin]\nlisten = \"{admin}\"\n\n\
             {from}\n{to}settle = \"{SETTLE}\"\n\n\
             [sources.demo]\nkind = \"iggy\"\nfrom = \"upstream\"\nto = \"downstream\"\n\
             include = [ {{ stream = \"{STREAM}\", topic = \"{TOPIC}\" }} ]\n\
             retry_interval = \"100ms\"\n"
        )
    }
}

/// How many of the `live` messages should be written by now. The target reaches all of them when
/// four fifths of the total are copied or the time is up, but is capped until the kills are done.
fn target(live: u64, copied: f64, elapsed: Duration, kills: usize) -> u64 {
    let by_copy = copied / 0.8;
    let by_time = elapsed.as_secs_f64() / LIVE_TIME.as_secs_f64();
    let wanted = (live as f64 * by_copy.max(by_time)).ceil() as u64;
    let tenths = LIVE_CAP[kills.min(LIVE_CAP.len() - 1)];
    wanted.min((live * tenths).div_ceil(10))
}

/// Seven tenths of the messages are written before the mirror starts.
fn backlog_of(total: u64) -> u64 {
    total * 7 / 10
}

/// Compares the partitions of the demo's topic on two brokers. It also returns the bytes of the
/// payloads and headers upstream.
pub(super) fn compare_copy(
    upstream: &Control,
    downstream: &Control,
    partitions: u32,
) -> Result<(Report, u64), BenchError> {
    let mut sum = Report::default();
    let mut bytes = 0;
    for partition in 0..partitions {
        let (originals, size) = read(upstream, partition)?;
        let (copies, _) = read(downstream, partition)?;
        sum.add(compare(&originals, &copies));
        bytes += size;
    }
    Ok((sum, bytes))
}

fn read(control: &Control, partition: u32) -> Result<(Vec<Seen>, u64), BenchError> {
    let messages = control.dump(STREAM, TOPIC, partition, 0, u32::MAX)?;
    let bytes = messages.iter().map(|m| (m.payload.len() + m.user_headers.len()) as u64).sum();
    let seen = messages
        .iter()
        .map(|m| Seen::new(m.offset, m.id, m.origin_timestamp, &m.payload, &m.user_headers));
    Ok((seen.collect(), bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, SystemSecrets};

    #[test]
    fn the_configuration_is_one_the_mirror_accepts() {
        let testbed = DemoTestbed::build(10, 3, ServerVersions::default()).expect("a testbed");
        let text = testbed.config();
        let plan =
            config::Config::parse(&text, "tidegate.toml", &SystemSecrets).expect("a valid plan");
        assert_eq!(plan.mirrors.len(), 1);
        assert_eq!(plan.daemon.state_dir, testbed.dir.state_dir());
        let dir = testbed.dir.path().to_owned();
        assert!(dir.join("tidegate.toml").exists());
        drop(testbed);
        assert!(!dir.exists(), "removed with its handle");
    }

    #[test]
    fn backlog_and_live_writer_write_every_message_once() {
        let testbed = DemoTestbed::build(1_003, 4, ServerVersions::default()).expect("a testbed");
        let waiter = ConditionWaiter::for_demo(Duration::from_secs(60)).expect("a waiter");
        let backlog = testbed.write_backlog(&waiter).expect("a backlog");
        assert_eq!(backlog, [251, 251, 251, 250].map(backlog_of).iter().sum::<u64>());
        let (kills, killed) = std::sync::mpsc::channel();
        (0..2).for_each(|_| kills.send(()).expect("a receiver"));
        testbed.write_live(killed).expect("a writer");
        let control = testbed.upstream.control();
        for (partition, total) in (0..).zip([251, 251, 251, 250]) {
            assert_eq!(control.end(STREAM, TOPIC, partition), Ok(total));
            let stored = control.dump(STREAM, TOPIC, partition, 0, u32::MAX).expect("a log");
            for (number, message) in (0u64..).zip(&stored) {
                assert_eq!(message.payload[..8], number.to_le_bytes());
            }
        }
    }

    #[test]
    fn the_live_writer_waits_for_kills_and_never_for_ever() {
        let second = Duration::from_secs(1);
        assert_eq!(target(100, 0.0, Duration::ZERO, 0), 0);
        assert_eq!(target(100, 0.4, Duration::ZERO, 2), 50);
        assert_eq!(target(100, 0.9, Duration::ZERO, 0), 50);
        assert_eq!(target(100, 0.0, second * 9, 1), 90);
        assert_eq!(target(100, 0.0, second * 9, 7), 100);
        assert_eq!(target(1, 0.0, second * 9, 0), 1);
    }
}
