//! Mirrors that three daemons share through a real etcd.
//!
//! A test that waits for a lease to run out has a short one, and must pass whenever else that
//! runs out. The other tests have a lease that outlasts them.

mod changes;
mod deleted;
mod faults;
mod frozen;
mod losses;
mod members;

use std::sync::Arc;

use serde_json::Value;
use tidegate::batch::TopicName;

use crate::support::etcd::Etcd;
use crate::support::fleet::{ALL, Fleet};
use crate::support::{Config, Home, Pair, Writer, compare, unique_topic};

const SOURCE: &str = "mirror";

/// A group that mirrors one topic under the same name.
struct Rig {
    fleet: Fleet,
    pair: Pair,
    topic: TopicName,
    partitions: u32,
}

impl Rig {
    /// The topic does not exist yet.
    fn new(lease: &'static str, partitions: u32) -> Rig {
        let pair = Pair::start();
        let topic = unique_topic("group");
        Rig { fleet: Fleet::new(lease), pair, topic, partitions }
    }

    fn create_topic(&self) {
        self.pair.up.create_topic(&self.topic, self.partitions);
    }

    fn configure(&self, members: &[usize], config: &Config) {
        for member in members {
            self.fleet.configure(*member, &config.text(&self.fleet.homes[*member]));
        }
    }

    fn start_all(&mut self) {
        ALL.into_iter().for_each(|member| self.fleet.start(member));
    }

    /// Keeps writing to the first `partitions` partitions.
    fn write(&self, partitions: u32) -> Writer {
        Writer::start(Arc::clone(&self.pair.up), &self.topic, partitions, 1_000, 1)
    }

    /// Waits until `members` have equal shares of the partitions, all of them with this reason.
    #[track_caller]
    fn spread(&mut self, members: &[usize], reason: &str) {
        let what = format!("equal shares on {members:?} with the reason {reason:?}");
        let partitions = self.partitions;
        let share = self.partitions as usize / members.len();
        self.fleet.until(&what, |fleet| {
            let shares: Vec<_> = members.iter().map(|member| feeds(fleet, *member)).collect();
            let feeds = shares.iter().flatten().filter(|feed| feed["reason"] == reason);
            let mut found: Vec<_> = feeds.filter_map(|feed| feed["partition"].as_u64()).collect();
            found.sort_unstable();
            found.into_iter().eq(0..u64::from(partitions))
                && shares.iter().all(|feeds| [share, share + 1].contains(&feeds.len()))
        });
    }

    /// Waits until `members` run equal shares, and have copied what upstream has now.
    #[track_caller]
    fn shared_by(&mut self, members: &[usize]) {
        self.spread(members, "");
        self.copied();
    }

    #[track_caller]
    fn copied(&mut self) {
        let Rig { fleet, pair: Pair { up, down }, topic, partitions } = self;
        let ends: Vec<u64> = (0..*partitions).map(|partition| up.end(topic, partition)).collect();
        fleet.until("the copy", |_| (0..).zip(&ends).all(|(it, end)| down.end(topic, it) >= *end));
    }

    /// Ends the writes, and compares both sides message by message.
    #[track_caller]
    fn assert_exact(&mut self, writer: Writer) {
        writer.stop();
        self.copied();
        let (up, down) = (&*self.pair.up, &*self.pair.down);
        let report = compare(up, &self.topic, down, &self.topic, self.partitions);
        assert!(report.is_exact() && report.messages > 0, "{report}");
    }
}

impl Drop for Rig {
    /// Deletes the stream from servers that outlive the test, unless that has failed.
    fn drop(&mut self) {
        if self.pair.up.control().is_none() && !std::thread::panicking() {
            self.fleet.kill_all();
            self.pair.up.delete_stream(&self.topic.stream);
            self.pair.down.delete_stream(&self.topic.stream);
        }
    }
}

/// The feeds in a member's status.
fn feeds(fleet: &Fleet, member: usize) -> Vec<Value> {
    fleet.source(member, SOURCE)["feeds"].as_array().cloned().unwrap_or_default()
}

#[test]
fn the_benchmark_measures_every_figure_and_deletes_its_keys() {
    let etcd = Etcd::start();
    let options = "--messages 8000 --lease 3 --runs 1 --json";
    let line = format!("bench coordination --etcd {} {options}", etcd.url());
    let (code, out, err) = Home::new().run(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{out}{err}");
    let report: Value = serde_json::from_str(&out).expect("JSON");
    for figure in ["ratio", "restart_pause_seconds", "kill_pause_seconds"] {
        assert!(report[figure].as_f64() > Some(0.0), "{figure}: {report}");
    }
    assert_eq!(etcd.ctl(&["get", "--prefix", "--keys-only", "/tidegate/"]).trim(), "");
}
