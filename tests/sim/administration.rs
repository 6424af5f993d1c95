//! A random administrator works on the upstream of a standby, during outages and restarts.
//!
//! Each log has a number, and its messages carry that number and their offset. The operator only
//! follows the advice that names a setting. At each quiet point the checks are:
//!
//! * No copy has a message twice, or leaves one out before another of the same log.
//! * Each copy ends with what upstream holds. Only a log that shares messages with it may stop it.
//! * A consumer group that fails over skips and repeats nothing ([`readers`]).
//! * The certain losses count no message that the copy holds.

use std::collections::{BTreeMap, BTreeSet};

use crate::batch::TopicName;
use crate::iggy_wire::Request;
use crate::iggy_wire::build::{Message, build_record};
use crate::sabotage::{Sabotage, choose};
use crate::sim::story::advice_of;
use crate::status::losses::LossKind;
use crate::status::report::FeedReport;
use crate::status::{Status, reason};

use crate::sim::faults::{Fault, GRACE};
use crate::sim::offsets::Consumers;
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, Policy, STREAM, Scenario, Topic, WEST};
use crate::sim::shadow::lines;
use crate::sim::{readers, seeds};

/// The names that the administrator uses. One more topic always stays.
const NAMES: [&str; 4] = ["t1", "t2", "t3", "t4"];
const MAX_PARTITIONS: u32 = 3;

/// A topic's name and one of its partitions.
type Place = (&'static str, u32);
/// The number of a message's log, and its offset.
type MessageId = (u64, u64);

struct Standby {
    sim: Sim,
    /// The number of each partition's log, by topic.
    topics: BTreeMap<&'static str, Vec<u64>>,
    log_count: u64,
    /// Every message that has been at a place.
    shown: BTreeSet<(Place, MessageId)>,
    /// The logs that have left a place by a rename. A long poll may bring their next messages.
    renamed: BTreeSet<(Place, u64)>,
}

impl Standby {
    fn new(seed: u64, policy: Policy) -> Standby {
        let mut scenario = Scenario::plain(policy, false, String::new());
        scenario.has_patterns = true;
        scenario.is_standby = true;
        let mut sim = Sim::with_scenario(seed, scenario);
        let topic = |name| Topic { name: TopicName::new(STREAM, name), partitions: MAX_PARTITIONS };
        sim.topics.extend(NAMES.map(topic));
        sim.lines = lines(&sim.topics);
        sim.lines.iter_mut().for_each(|line| line.upstream_changed());
        let mut standby = Standby {
            sim,
            topics: BTreeMap::new(),
            log_count: 0,
            shown: BTreeSet::new(),
            renamed: BTreeSet::new(),
        };
        standby.create("t1", 2);
        standby.write(("t1", 0), 30);
        standby.sim.start();
        standby.sim.run_for(2 * GRACE);
        standby
    }

    fn tell(&mut self, name: &str, what: &str) {
        self.sim.world.story.tell(|| format!("the administrator: {name} {what}"));
    }

    fn new_logs(&mut self, count: usize) -> Vec<u64> {
        let first = self.log_count;
        self.log_count += count as u64;
        (first..self.log_count).collect()
    }

    fn administer(&mut self, request: Request) {
        // Two topics of one millisecond differ in their microseconds.
        let now = self.sim.world.agenda.wall() + self.log_count;
        self.sim.world.clusters[EAST].administer(now, &[request]);
        self.sim.run_for(1);
    }

    fn create(&mut self, name: &'static str, partitions: u32) {
        self.tell(name, &format!("is created with {partitions} partitions"));
        let logs = self.new_logs(partitions as usize);
        self.topics.insert(name, logs);
        self.administer(Request::CreateTopic {
            stream: STREAM.into(),
            topic: name.into(),
            partitions,
            options: Vec::new(),
        });
    }

    fn delete(&mut self, name: &str) {
        self.tell(name, "is deleted");
        self.topics.remove(name);
        self.sim.world.clusters[EAST].core.forget_topic(STREAM, name);
    }

    fn rename(&mut self, name: &'static str, to: &'static str) {
        self.tell(name, &format!("is renamed to {to}"));
        let core = &mut self.sim.world.clusters[EAST].core;
        let topic = core.take_topic(STREAM, name).expect("a topic");
        core.put_topic(STREAM, to, topic);
        let logs = self.topics.remove(name).expect("a topic");
        (0..logs.len() as u32).for_each(|partition| self.note_shown((to, partition)));
        self.renamed.extend((0..).zip(&logs).map(|(partition, log)| ((name, partition), *log)));
        self.topics.insert(to, logs);
    }

    fn purge(&mut self, name: &'static str) {
        self.tell(name, "is purged");
        let logs = self.new_logs(self.topics[name].len());
        for partition in 0..logs.len() as u32 {
            self.sim.world.clusters[EAST].log((STREAM, name), partition).expect("a log").clear();
            readers::handle_shorter_log(&mut self.sim.world, name, partition);
        }
        self.topics.insert(name, logs);
    }

    fn add_partition(&mut self, name: &str) {
        self.tell(name, "gets a partition");
        let log = self.new_logs(1);
        self.topics.get_mut(name).expect("a topic").extend(log);
        self.administer(Request::CreatePartitions {
            stream: STREAM.into(),
            topic: name.into(),
            add: 1,
        });
    }

    fn remove_partition(&mut self, side: usize, name: &str) {
        self.tell(name, "loses a partition");
        let core = &mut self.sim.world.clusters[side].core;
        let mut topic = core.take_topic(STREAM, name).expect("a topic");
        topic.partitions.pop();
        self.topics.get_mut(name).expect("a topic").truncate(topic.partitions.len());
        core.put_topic(STREAM, name, topic);
    }

    /// Upstream crashes. Later messages count as another log, because they reuse the offsets.
    fn lose_tail(&mut self, (name, partition): Place, count: u64) {
        self.tell(name, &format!("loses the tail of partition {partition}"));
        self.sim.world.clusters[EAST]
            .log((STREAM, name), partition)
            .expect("a log")
            .lose_tail(count);
        readers::handle_shorter_log(&mut self.sim.world, name, partition);
        self.topics.get_mut(name).expect("a topic")[partition as usize] = self.new_logs(1)[0];
        self.sim.cut(EAST);
    }

    fn write(&mut self, place @ (name, partition): Place, count: u64) {
        self.tell(name, &format!("gets {count} messages in partition {partition}"));
        let log = self.topics[name][partition as usize];
        let now = self.sim.world.agenda.wall();
        let east = &mut self.sim.world.clusters[EAST];
        let next = east.log((STREAM, name), partition).expect("a log").next();
        let payloads = Vec::from_iter((next..next + count).map(|at| format!("{log} {at}")));
        let messages = payloads.iter().map(|it| Message {
            payload: it.as_bytes(),
            origin_timestamp: now,
            ..Message::default()
        });
        let batch = build_record(&Vec::from_iter(messages)).expect("a batch");
        east.append((STREAM, name), partition, &batch, now);
        self.note_shown(place);
    }

    fn note_shown(&mut self, place: Place) {
        let messages = self.read(EAST, place);
        self.shown.extend(messages.into_iter().map(|message| (place, message)));
    }

    fn read(&mut self, side: usize, (name, partition): Place) -> Vec<MessageId> {
        let mut messages = Vec::new();
        self.sim.world.clusters[side].read_from((STREAM, name), partition, 0, |_, payload| {
            let text = std::str::from_utf8(payload).expect("text");
            let (log, offset) = text.split_once(' ').expect("two numbers");
            messages.push((log.parse().expect("a log"), offset.parse().expect("an offset")));
        });
        messages
    }

    fn act(&mut self) {
        let rng = &mut self.sim.rng;
        let name = rng.choice(NAMES).expect("a name");
        let other = rng.choice(NAMES).expect("a name");
        let new_count = rng.u32(1..=MAX_PARTITIONS);
        let Some(count) = self.topics.get(name).map(|logs| logs.len() as u32) else {
            return self.create(name, new_count);
        };
        let place = (name, rng.u32(0..count));
        let messages = [1, 3, 40][rng.usize(0..3)];
        match rng.u8(0..32) {
            0 | 1 => self.delete(name),
            2 => {
                self.delete(name);
                self.create(name, new_count);
            }
            3..=6 if !self.topics.contains_key(other) => self.rename(name, other),
            7 | 8 if !self.sim.is_newer(EAST) => self.purge(name),
            9 | 10 if count < MAX_PARTITIONS => self.add_partition(name),
            11 | 12 if count > 1 => self.remove_partition(EAST, name),
            13 if self.read(EAST, place).len() > 5 => self.lose_tail(place, 5),
            14 => self.sim.strike(Fault::DestinationAway),
            15 => self.sim.pause(&"mirror".into(), true),
            16 | 17 => self.sim.mend(),
            18 => {
                // Without a saved message, the first copies could not be told from foreign ones.
                self.sim.run_for(500);
                self.sim.kill();
                self.sim.start();
            }
            _ => self.write(place, messages),
        }
    }

    /// Moves the consumer group of a topic, or makes upstream unreachable.
    fn act_beside_topics(&mut self) {
        let rng = &mut self.sim.rng;
        let Some((name, logs)) = rng.choice(&self.topics) else { return };
        let partition = rng.u32(0..logs.len() as u32);
        match rng.u8(0..16) {
            0 => self.sim.strike(Fault::UpstreamAway),
            1 => _ = self.sim.cut(EAST),
            _ => readers::act(&mut self.sim.world, rng, name, partition),
        }
    }

    /// Checks the consumer group of each topic in which no partition has stopped.
    fn check_readers(&mut self) {
        for (name, logs) in &self.topics {
            let partitions = 0..logs.len() as u32;
            let runs = |id| self.feed((name, id)).is_some_and(|it| it.condition.reason.is_empty());
            if partitions.clone().all(runs) {
                partitions.for_each(|id| readers::check(&mut self.sim.world, name, id));
            }
        }
    }

    fn feed(&self, (name, partition): Place) -> Option<FeedReport> {
        self.sim
            .feeds()
            .into_iter()
            .find(|it| *it.upstream.topic == *name && it.partition == partition)
    }

    /// The number of messages that were reported as lost, and of those only suspected.
    fn reported(&self) -> [u64; 2] {
        let losses = &self.sim.world.losses.losses;
        [false, true].map(|is_suspected| {
            let of_kind =
                losses.iter().filter(|it| (it.kind == LossKind::Suspected) == is_suspected);
            of_kind.map(|it| it.count).sum()
        })
    }

    fn settle(&mut self) {
        self.sim.mend();
        self.sim.run_for(7 * GRACE);
    }

    fn check(&mut self) {
        self.settle();
        let advice =
            Vec::from_iter(self.sim.feeds().into_iter().map(|it| advice_of(&it.condition)));
        assert!(advice.iter().all(|it| !it.contains("\"restart\"")), "{advice:?}");
        if advice.iter().any(|it| it.contains("\"follow\"")) {
            self.sim.restart_with(Policy::Follow);
            self.settle();
        }
        let mut uncopied = self.shown.len() as u64;
        for name in NAMES {
            for partition in 0..MAX_PARTITIONS {
                uncopied -= self.check_copy((name, partition));
            }
        }
        assert!(self.reported()[0] <= uncopied, "{uncopied} are lost: {:?}", self.sim.world.losses);
    }

    /// Returns how many of the place's messages the copy has.
    fn check_copy(&mut self, place: Place) -> u64 {
        let [held, copy] = [EAST, WEST].map(|side| self.read(side, place));
        let mut copied = BTreeSet::new();
        let mut next = 0;
        for message @ (log, offset) in &copy {
            assert!(copied.insert(message), "{place:?} has {message:?} twice");
            assert!(
                self.shown.contains(&(place, *message)) || self.renamed.contains(&(place, *log)),
                "{place:?} has the foreign {message:?}"
            );
            assert!([0, next].contains(offset), "{place:?} skips to {message:?}");
            next = offset + 1;
        }
        let feed = self.feed(place);
        match feed.as_ref().map(|it| &it.condition).filter(|it| !it.reason.is_empty()) {
            None => assert!(copy.ends_with(&held), "{place:?} is incomplete: {feed:?}"),
            Some(condition) => {
                let is_fork = held.first().is_some_and(|first| copied.contains(first));
                assert!(
                    is_fork && condition.status == Status::Error,
                    "{place:?} stays {condition:?}"
                );
            }
        }
        copy.iter().filter(|message| self.shown.contains(&(place, **message))).count() as u64
    }
}

fn run(seed: u64) {
    let mut standby = Standby::new(seed, if seed % 5 == 4 { Policy::Stop } else { Policy::Follow });
    for _ in 0..3 {
        for _ in 0..20 {
            standby.act();
            let longest = [5, 100, 1000, 1000, 2 * GRACE][standby.sim.rng.usize(0..5)];
            let pause = standby.sim.rng.u64(1..longest);
            standby.sim.run_for(pause);
        }
        standby.check();
    }
}

#[test]
fn following_the_advice_neither_repeats_nor_skips_a_message() {
    seeds::run_trials(100, run);
}

#[test]
fn a_consumer_group_follows_rewinds_and_deletions_through_outages() {
    seeds::run_trials(24, |seed| {
        let mut standby = Standby::new(seed, Policy::Follow);
        standby.sim.consumers = Some(Consumers::new(seed));
        standby.sim.restart_with(Policy::Follow);
        for _ in 0..3 {
            for _ in 0..20 {
                standby.act();
                standby.act_beside_topics();
                let pause = standby.sim.rng.u64(1..2000);
                standby.sim.run_for(pause);
            }
            standby.check();
            standby.check_readers();
        }
    });
}

#[test]
fn a_policy_that_follows_a_fork_is_caught() {
    choose(Some(Sabotage::ForkFollowed));
    assert!(
        (0..200).any(|seed| seeds::quietly(|| run(seed)).is_err_and(|why| why.contains("twice")))
    );
}

#[test]
fn a_fork_stops_the_policy_follow_and_is_counted_as_repeats_by_restart() {
    let mut standby = Standby::new(0, Policy::Follow);
    standby.lose_tail(("t1", 0), 5);
    standby.write(("t1", 0), 10);
    standby.check();
    let feed = standby.feed(("t1", 0)).expect("a feed");
    assert_eq!((feed.condition.reason, feed.position), (reason::HISTORY_CHANGED.code, 30));
    standby.sim.obey();
    standby.settle();
    let repeats = standby.feed(("t1", 0)).expect("a feed").repeats;
    assert_eq!(Vec::from_iter(repeats.iter().map(|it| (it.first, it.last))), [(0, 24)]);
}

#[test]
fn the_backlog_of_a_renamed_topic_is_no_loss_even_if_its_name_is_used_again() {
    for is_reused in [false, true] {
        let mut standby = Standby::new(0, Policy::Follow);
        standby.sim.strike(Fault::DestinationAway);
        standby.write(("t1", 0), 20);
        standby.sim.run_for(3 * GRACE);
        standby.rename("t1", "t2");
        if is_reused {
            standby.create("t1", 1);
        }
        standby.check();
        assert_eq!(standby.reported(), [0, 0]);
    }
}

#[test]
fn a_stopped_topic_that_is_deleted_reports_its_backlog_and_leaves_the_status() {
    let mut standby = Standby::new(0, Policy::Stop);
    standby.purge("t1");
    standby.settle();
    standby.write(("t1", 0), 40);
    standby.settle();
    standby.delete("t1");
    standby.settle();
    assert_eq!((standby.reported(), standby.feed(("t1", 0)).is_none()), ([0, 40], true));
}

#[test]
fn a_partition_that_both_sides_have_removed_starts_afresh() {
    let mut standby = Standby::new(0, Policy::Follow);
    standby.write(("t1", 1), 20);
    for side in [EAST, WEST] {
        standby.check();
        standby.remove_partition(side, "t1");
    }
    standby.check();
    standby.add_partition("t1");
    standby.write(("t1", 1), 3);
    standby.check();
    assert_eq!((standby.reported(), standby.read(WEST, ("t1", 1)).len()), ([0, 0], 3));
}

#[test]
fn messages_of_an_earlier_log_that_the_destination_loses_are_reported_once() {
    let mut standby = Standby::new(0, Policy::Follow);
    standby.purge("t1");
    standby.write(("t1", 0), 3);
    standby.check();
    standby.sim.world.clusters[WEST].log((STREAM, "t1"), 0).expect("a log").lose_tail(10);
    for _ in 0..2 {
        standby.sim.restart_with(Policy::Follow);
        standby.settle();
        assert_eq!(standby.reported(), [0, 7]);
    }
}

#[test]
fn messages_of_an_earlier_log_that_the_copy_of_a_deleted_topic_loses_are_reported() {
    let mut standby = Standby::new(0, Policy::Follow);
    standby.purge("t1");
    standby.write(("t1", 0), 3);
    standby.check();
    standby.sim.kill();
    standby.sim.world.clusters[WEST].log((STREAM, "t1"), 0).expect("a log").lose_tail(10);
    standby.delete("t1");
    standby.sim.restart_with(Policy::Follow);
    standby.settle();
    assert_eq!(standby.reported(), [3, 7]);
}

#[test]
fn a_topic_that_is_deleted_soon_after_a_rename_loses_only_what_neither_copy_holds() {
    let mut standby = Standby::new(0, Policy::Follow);
    standby.sim.strike(Fault::DestinationAway);
    standby.write(("t1", 0), 4);
    standby.rename("t1", "t2");
    standby.sim.run_for(3 * GRACE);
    standby.delete("t2");
    standby.check();
    assert_eq!(standby.reported(), [4, 0]);
}

#[test]
fn an_uncopied_topic_that_is_deleted_while_the_daemon_is_down_is_reported_once() {
    let mut standby = Standby::new(0, Policy::Follow);
    standby.sim.strike(Fault::DestinationAway);
    standby.create("t2", 1);
    standby.write(("t2", 0), 18);
    standby.sim.run_for(3 * GRACE);
    standby.delete("t2");
    for _ in 0..2 {
        standby.sim.restart_with(Policy::Follow);
        standby.check();
        assert_eq!(standby.reported(), [18, 0]);
    }
}

#[test]
fn a_backlog_that_is_purged_right_after_a_rename_is_reported() {
    let mut standby = Standby::new(0, Policy::Follow);
    standby.sim.strike(Fault::DestinationAway);
    standby.write(("t1", 0), 4);
    standby.sim.run_for(3 * GRACE);
    standby.rename("t1", "t2");
    standby.purge("t2");
    standby.check();
    assert_eq!(standby.reported(), [0, 4]);
}

#[test]
fn an_emptied_log_that_gets_its_old_messages_back_is_not_copied_again() {
    let mut standby = Standby::new(0, Policy::Follow);
    let old = standby.sim.world.clusters[EAST].log((STREAM, "t1"), 0).expect("a log").clone();
    standby.purge("t1");
    standby.check();
    *standby.sim.world.clusters[EAST].log((STREAM, "t1"), 0).expect("a log") = old;
    standby.check();
    assert_eq!(standby.feed(("t1", 0)).expect("a feed").condition.status, Status::Error);
}
