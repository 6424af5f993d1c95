//! Mirrors end to end: the real binary between two clusters, one file per theme.
//!
//! Every test checks the content of both clusters and the daemon's visible behaviour: status, log
//! lines, exit codes. Tests that do not need [`loopbacks`] also run between two real servers, named
//! by `TIDEGATE_TEST_IGGY_UP` and `TIDEGATE_TEST_IGGY_DOWN`. Waits of minutes are scaled down
//! unless `TIDEGATE_SOAK=1`.

mod admin;
mod advice;
mod content;
mod deleted_topics;
mod destination;
mod echo;
mod files;
mod first_sight;
mod gateway;
mod history;
mod holes;
mod idle;
mod lag;
mod large_messages;
mod limits;
mod losses;
mod majority;
mod node_status;
mod nodes;
mod numeric_ids;
mod offsets;
mod old_server;
mod outage;
mod overlap;
mod patterns;
mod policies;
mod read_ahead;
mod read_back;
mod refusals;
mod remedies;
mod remote;
mod retention;
mod saved_stops;
mod secrets;
mod sharing;
mod sites;
mod start;
mod state;
mod stop;
mod tls;
mod topic_options;
mod versions;
mod waits;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{
    Config, Daemon, Home, Pair, Workload, compare, eventually, real_servers, soak, unique_topic,
    when,
};
use serde_json::Value;
use tidegate::batch::TopicName;

/// Microseconds since the Unix epoch; origin times are data, not the time of the test.
const THEN: u64 = 1_700_000_000_000_000;

/// Longest wait for anything that should come by itself.
fn limit() -> Duration {
    Duration::from_secs(if soak() { 300 } else { 60 })
}

/// One topic that a daemon mirrors under the same name, and the daemon's directory.
struct Rig {
    pair: Pair,
    home: Home,
    config: Config,
    topic: TopicName,
    partitions: u32,
    workload: Workload,
}

impl Rig {
    /// A topic that exists upstream only.
    fn new(pair: &Pair, partitions: u32) -> Rig {
        let rig = Rig::without_topic(pair, partitions);
        pair.up.create_topic(&rig.topic, partitions);
        rig
    }

    /// A topic that exists nowhere yet.
    fn without_topic(pair: &Pair, partitions: u32) -> Rig {
        let topic = unique_topic("e2e");
        let config = Config::new(pair).topic(&topic);
        let workload = Workload::new(fastrand::u64(..));
        Rig { pair: pair.clone(), home: Home::new(), config, topic, partitions, workload }
    }

    /// Changes the configuration of the next start.
    fn with(mut self, change: impl FnOnce(Config) -> Config) -> Rig {
        self.set(change);
        self
    }

    fn set(&mut self, change: impl FnOnce(Config) -> Config) {
        self.config = change(self.config.clone());
    }

    /// Writes these messages upstream, in batches of ten.
    fn write(&self, partition: u32, numbers: Range<u64>) {
        write(&*self.pair.up, &self.topic, &self.workload, partition, numbers);
    }

    /// The same to all partitions.
    fn write_all(&self, numbers: Range<u64>) {
        (0..self.partitions).for_each(|partition| self.write(partition, numbers.clone()));
    }

    /// Starts a daemon; it has taken its state directory and hears signals.
    #[track_caller]
    fn start(&self) -> Daemon {
        let mut daemon = Daemon::start(&self.home, &self.config);
        eventually(limit(), "a start", || {
            daemon.assert_running();
            when(daemon.lines().iter().any(|line| line.contains("\"message\":\"started\"")))
        });
        daemon
    }

    /// Runs `tidegate state` with these arguments on the source, without a question.
    #[track_caller]
    fn state(&self, arguments: &[&str]) {
        let config = self.home.config_file().display().to_string();
        let rest = ["--config", &config, "--source", "mirror", "--yes"];
        let (code, out, err) = self.home.run(&[&["state"], arguments, &rest].concat());
        assert_eq!(code, 0, "{out}{err}");
    }

    /// A list of `tidegate state show`, unless it is empty.
    fn saved(&self, list: &str) -> Option<Vec<Value>> {
        let config = self.home.config_file().display().to_string();
        let (_, out, _) = self.home.run(&["state", "show", "--json", "--config", &config]);
        let shown: Value = serde_json::from_str(&out).expect("JSON");
        shown["sources"][0][list].as_array().cloned().filter(|list| !list.is_empty())
    }

    fn up_end(&self, partition: u32) -> u64 {
        self.pair.up.end(&self.topic, partition)
    }

    fn down_end(&self, partition: u32) -> u64 {
        self.pair.down.end(&self.topic, partition)
    }

    /// Waits until the destination ends where upstream does.
    #[track_caller]
    fn copied(&self, daemon: &mut Daemon) {
        eventually(limit(), "the copy", || {
            daemon.assert_running();
            when((0..self.partitions).all(|p| self.down_end(p) >= self.up_end(p)))
        });
    }

    /// Waits until the destination of one partition ends at this offset.
    #[track_caller]
    fn ends_at(&self, daemon: &mut Daemon, partition: u32, end: u64) {
        eventually(limit(), &format!("offset {end} of partition {partition}"), || {
            daemon.assert_running();
            when(self.down_end(partition) >= end)
        });
        assert_eq!(self.down_end(partition), end);
    }

    /// Both sides hold the same, message by message.
    #[track_caller]
    fn assert_exact(&self) {
        let (up, down) = (&*self.pair.up, &*self.pair.down);
        let report = compare(up, &self.topic, down, &self.topic, self.partitions);
        assert!(report.is_exact(), "{report}");
    }

    /// Waits until a feed has this reason, `""` for running.
    #[track_caller]
    fn reason(&self, daemon: &mut Daemon, partition: u32, reason: &str) -> Value {
        daemon.wait_for_reason(limit(), &self.topic, partition, reason)
    }

    /// Waits until the source as a whole has this reason.
    #[track_caller]
    fn source_reason(&self, daemon: &mut Daemon, reason: &str) -> Value {
        eventually(limit(), &format!("reason {reason:?} of the source"), || {
            daemon.assert_running();
            source(daemon, "mirror").filter(|source| source["reason"] == reason)
        })
    }
}

impl Drop for Rig {
    /// Deletes the test's topics from servers that outlive it. A failed test keeps them as
    /// evidence.
    fn drop(&mut self) {
        let is_lasting = self.pair.up.control().is_none();
        if is_lasting && !std::thread::panicking() {
            self.pair.up.delete_stream(&self.topic.stream);
            self.pair.down.delete_stream(&self.topic.stream);
        }
    }
}

/// One source as status shows it.
fn source(daemon: &Daemon, key: &str) -> Option<Value> {
    let status = daemon.status()?;
    status["sources"].as_array()?.iter().find(|source| source["key"] == key).cloned()
}

/// Waits until everything that keeps a source from running is over.
#[track_caller]
fn ready(daemon: &mut Daemon) {
    eventually(limit(), "readiness", || {
        daemon.assert_running();
        when(daemon.get("/readyz").is_ok_and(|(code, _)| code == 200))
    });
}

fn write(
    cluster: &dyn crate::support::Cluster,
    topic: &TopicName,
    workload: &Workload,
    partition: u32,
    numbers: Range<u64>,
) {
    let mut next = numbers.start;
    let end = numbers.end;
    while next < end {
        let last = end.min(next + 10);
        let batch: Vec<_> =
            (next..last).map(|number| workload.message(partition, number, THEN)).collect();
        cluster.append(topic, partition, &batch);
        next = last;
    }
}

/// Runs the cases side by side: most of a case is waiting. On real servers they run in turn,
/// because the logins of several daemons at once take longer than the tests' timeouts.
fn each<C: Sync + std::fmt::Debug>(cases: &[C], test: impl Fn(&C) + Sync) {
    let at_once = if real_servers().is_some() { 1 } else { cases.len().max(1) };
    cases.chunks(at_once).for_each(|cases| side_by_side(cases, &test));
}

fn side_by_side<C: Sync + std::fmt::Debug>(cases: &[C], test: impl Fn(&C) + Sync) {
    std::thread::scope(|scope| {
        let spawn = |case| {
            let test = &test;
            (case, scope.spawn(move || test(case)))
        };
        for (case, thread) in cases.iter().map(spawn).collect::<Vec<_>>() {
            assert!(thread.join().is_ok(), "case {case:?} failed, see above");
        }
    });
}

/// The two built-in brokers. On real servers it prints a skip message and returns `None`.
fn loopbacks(test: &str) -> Option<Arc<crate::support::Loopbacks>> {
    crate::support::Loopbacks::start(test).map(Arc::new)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a count"))
}
