//! Ends the upstream logs of a mirror in every known way, between any two of its requests.
//!
//! Each log has a number, and its messages carry that number and their offset. The checks are:
//!
//! * The destination holds only beginnings of mirrored logs, one after another.
//! * `seen = copied + lost` at rest, where `seen` comes from upstream's replies. No log is trimmed
//!   here, so a message may be missing only if it came and went between two looks.
//! * A feed never dates an end offset that leaves out an older message. The loss in a failover is
//!   computed from that date.

use crate::iggy_wire::Request;
use crate::iggy_wire::build::{Message, build_record};
use crate::loopback::ServerVersion;
use crate::sabotage::{Sabotage, choose};
use crate::status::losses::LossKind;
use crate::status::report::{CopyVerdict, FeedReport};
use crate::status::{Status, reason};

use crate::sim::faults::GRACE;
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, Policy, STREAM, Scenario, Topic, WEST};
use crate::sim::seeds;
use crate::sim::sightings::{SAVE_TIME, Sightings};

/// The topic whose logs end. The mirror has a second one that stays.
const NAME: &str = "t0";
/// A topic that the mirror does not include.
const OTHER: &str = "private";
/// The log number in the messages of that topic, unless it is renamed into place.
const PRIVATE: usize = 999;
const PARTITIONS: u32 = 2;
/// A paused feed has seen its backlog and polled its anchor after this many milliseconds.
const LAG_SHOWN: u64 = 12_000;

/// One life of the topic. Only its first partition has messages.
#[derive(Default)]
struct Life {
    /// When each message became visible under [`NAME`], by the daemon's clock.
    written_at: Vec<u64>,
}

struct Trial {
    sim: Sim,
    lives: Vec<Life>,
    exists: bool,
    /// The latest append time, and how far upstream's clock has been set back.
    appended_at: u64,
    clock_lag: u64,
    message_size: usize,
    has_killed: bool,
}

impl Trial {
    fn new(seed: u64, policy: Policy) -> Trial {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut scenario = Scenario::plain(policy, false, String::new());
        let name = crate::batch::TopicName::new(STREAM, "t1");
        scenario.topics.push(Topic { name, partitions: 1 });
        scenario.has_patterns = !seed.is_multiple_of(3);
        scenario.is_far = rng.bool();
        let mut sim = Sim::with_scenario(seed, scenario);
        sim.lines.iter_mut().for_each(|line| line.upstream_changed());
        sim.world.sightings = Sightings::of((STREAM, NAME));
        sim.write(2, 1);
        sim.start();
        sim.run_for(3 * GRACE);
        let lives = vec![Life::default()];
        let message_size = [10, 1500][rng.usize(0..2)];
        Trial {
            sim,
            lives,
            exists: true,
            appended_at: 0,
            clock_lag: 0,
            message_size,
            has_killed: false,
        }
    }

    fn life(&mut self) -> &mut Life {
        self.lives.last_mut().expect("a life")
    }

    fn begin_life(&mut self) {
        self.lives.push(Life::default());
        self.sim.world.sightings.handle_new_log(self.sim.world.agenda.wall(), self.exists);
    }

    /// Notes that the daemon is about to be killed, which undoes the looks that it has not saved.
    fn note_kill(&mut self) {
        self.has_killed = true;
        self.sim.world.sightings.forget_since(self.sim.world.agenda.wall() - SAVE_TIME);
    }

    fn is_version_0_9(&self) -> bool {
        self.sim.world.clusters[EAST].core.server_version() == ServerVersion::V0_9
    }

    /// Appends messages of log `number` in records of up to six, now or at the `time` given.
    fn append(&mut self, topic: &str, number: usize, count: u64, time: Option<u64>) {
        let east = &mut self.sim.world.clusters[EAST];
        let mut next = east.log((STREAM, topic), 0).expect("a log").next();
        let end = next + count;
        while next < end {
            let offsets = next..end.min(next + self.sim.rng.u64(1..7));
            next = offsets.end;
            let filler = ".".repeat(self.message_size);
            let payloads = Vec::from_iter(offsets.map(|at| format!("{number} {at} {filler}")));
            let messages =
                payloads.iter().map(|it| Message { payload: it.as_bytes(), ..Message::default() });
            let batch = build_record(&messages.collect::<Vec<_>>()).expect("a batch");
            let now = self.sim.world.agenda.wall() - self.clock_lag;
            self.appended_at = now.max(self.appended_at + 1);
            east.append((STREAM, topic), 0, &batch, time.unwrap_or(self.appended_at));
        }
    }

    fn write(&mut self, count: u64) {
        if self.exists {
            self.sim
                .world
                .story
                .tell(|| format!("{count} messages of log {}", self.lives.len() - 1));
            self.append(NAME, self.lives.len() - 1, count, None);
            let now = self.sim.world.agenda.wall();
            self.life().written_at.extend((0..count).map(|_| now));
        }
    }

    fn create(&mut self, topic: &str, created_at: u64) {
        let stream = STREAM.into();
        let topic = topic.into();
        let options = Vec::new();
        let create = Request::CreateTopic { stream, topic, partitions: PARTITIONS, options };
        self.sim.world.clusters[EAST].administer(created_at, &[create]);
    }

    fn delete(&mut self) {
        if std::mem::take(&mut self.exists) {
            self.sim.world.story.tell(|| "the topic is deleted".into());
            self.sim.world.clusters[EAST].core.forget_topic(STREAM, NAME);
            self.begin_life();
        }
    }

    fn recreate(&mut self) {
        self.delete();
        self.sim.world.story.tell(|| "the topic is created".into());
        // Two topics of one millisecond differ in their microseconds.
        self.create(NAME, self.sim.world.agenda.wall() + self.lives.len() as u64);
        self.exists = true;
    }

    /// More messages than the current log has, so that they reach beyond any cursor.
    fn overshoot(&mut self) -> u64 {
        self.lives.iter().map(|life| life.written_at.len() as u64).max().unwrap_or(0) + 2
    }

    fn purge(&mut self) {
        let count = [0, 3, self.overshoot(), self.overshoot()][self.sim.rng.usize(0..4)];
        self.sim.world.story.tell(|| "the topic is purged".into());
        self.sim.world.clusters[EAST].log((STREAM, NAME), 0).expect("a log").clear();
        self.begin_life();
        self.write(count);
    }

    /// An older topic with older messages takes the name.
    fn rename_into_place(&mut self) {
        let count = self.overshoot();
        let now = self.sim.world.agenda.wall();
        self.delete();
        self.sim.world.story.tell(|| format!("an old topic of {count} messages takes the name"));
        let long_ago = crate::sim::agenda::EPOCH - 1_000_000 * self.lives.len() as u64;
        self.create(OTHER, long_ago);
        self.append(OTHER, self.lives.len() - 1, count, Some(long_ago));
        let core = &mut self.sim.world.clusters[EAST].core;
        let topic = core.take_topic(STREAM, OTHER).expect("a topic");
        self.exists = core.put_topic(STREAM, NAME, topic);
        self.life().written_at = vec![now; count as usize];
    }

    /// Both topics are recreated and swap their ids, so the other one answers polls for a moment.
    fn swap_ids(&mut self) {
        let count = self.overshoot();
        self.create(OTHER, self.sim.world.agenda.wall());
        self.append(OTHER, PRIVATE, count, None);
        let east = &mut self.sim.world.clusters[EAST];
        let private = east.log((STREAM, OTHER), 0).cloned();
        east.core.forget_topic(STREAM, OTHER);
        self.recreate();
        for (deleted, pause) in [(private, self.sim.rng.u64(1..300)), (None, 0)] {
            self.sim.world.sightings.is_disguised = deleted.is_some();
            let log = self.sim.world.clusters[EAST].log((STREAM, NAME), 0).expect("a log");
            log.set_awaiting_removal(deleted);
            self.sim.run_for(pause);
        }
    }

    fn feed(&self) -> Option<FeedReport> {
        self.sim.feeds().into_iter().find(|it| *it.upstream.topic == *NAME && it.partition == 0)
    }

    /// Pauses the mirror until status shows a backlog. The caller resumes it.
    fn show_backlog(&mut self) {
        self.sim.run_for(3 * GRACE);
        let copied = self.copied()[self.lives.len() - 1];
        let written = self.life().written_at.len();
        let is_caught_up =
            self.feed().is_some_and(|it| it.condition.reason.is_empty() && it.position == copied);
        self.sim.pause(&"mirror".into(), true);
        self.sim.run_for(1000);
        self.write(20);
        self.sim.run_for(LAG_SHOWN);
        // An idle feed does not notice that one empty topic has replaced another.
        let knows_end = self.feed().is_some_and(|it| it.knows_end);
        if is_caught_up && copied == written as u64 && self.exists && (knows_end || copied > 0) {
            assert_eq!(self.feed().expect("a feed").upstream_end, copied + 20);
        }
    }

    fn act(&mut self, may_kill: bool) {
        let is_paused = self.sim.rng.u8(0..6) == 0;
        if is_paused {
            self.show_backlog();
        }
        // Iggy 0.10 has no purge, and never answers from a deleted topic.
        match self.sim.rng.u8(0..16) {
            0..=2 if self.exists && self.is_version_0_9() => self.purge(),
            3 => self.delete(),
            4 => self.recreate(),
            5 => self.rename_into_place(),
            6 if self.is_version_0_9() => self.swap_ids(),
            7 => {
                self.sim.world.story.tell(|| "upstream restarts with its clock set back".into());
                self.clock_lag += 60_000_000;
                self.appended_at = 0;
                self.sim.cut(EAST);
            }
            8 if may_kill => {
                self.note_kill();
                self.sim.kill();
                self.sim.start();
            }
            _ => {
                let count = self.sim.rng.u64(1..30);
                self.write(count);
            }
        }
        if is_paused {
            self.sim.pause(&"mirror".into(), false);
        }
    }

    /// How many messages of each log the destination has. They must be the first ones, in order.
    fn copied(&mut self) -> Vec<u64> {
        let mut counts = vec![0; self.lives.len()];
        let mut newest = 0;
        self.sim.world.clusters[WEST].read_from((STREAM, NAME), 0, 0, |_, payload| {
            let text = String::from_utf8_lossy(&payload[..payload.len().min(12)]);
            let mut numbers = text.split(' ').map(|word| word.parse::<u64>().expect("a number"));
            let log = numbers.next().expect("a log") as usize;
            let offset = numbers.next();
            assert!(log != PRIVATE, "a message of a topic that is not mirrored was sent");
            assert!(log >= newest && offset == Some(counts[log]), "{text} follows {counts:?}");
            newest = log;
            counts[log] += 1;
        });
        counts
    }

    fn check_date_of_end(&mut self) {
        let (copied, Some(feed)) = (self.copied()[self.lives.len() - 1], self.feed()) else {
            return;
        };
        let now = self.sim.world.agenda.clock();
        let verdict = feed.copy_verdict;
        let seen_at = feed.end_seen_at;
        let life = self.life();
        let is_other_log = copied < feed.position;
        let (date, end) = match verdict {
            // Discovery dates a topic that it has found deleted.
            Some(CopyVerdict::CompleteAt(date)) if date < now.mono => (date, copied),
            None if let Some(date) = seen_at => {
                (date, if is_other_log { copied } else { feed.upstream_end })
            }
            _ => return,
        };
        let date = now.wall_time_of(date);
        let left_out = life.written_at.get(end as usize);
        assert!(left_out.is_none_or(|at| *at >= date.0), "{date} hides {left_out:?}: {feed:?}");
    }

    /// The number of messages that were reported as lost, and of those only suspected.
    fn reported(&self) -> (u64, u64) {
        let sum = |is_suspected| {
            let losses = self.sim.world.losses.losses.iter();
            losses
                .filter(|it| (it.kind == LossKind::Suspected) == is_suspected)
                .map(|it| it.count)
                .sum()
        };
        (sum(false), sum(true))
    }

    fn judge(&mut self) {
        if !self.exists {
            self.recreate();
        }
        self.write(3);
        self.sim.run_for(4 * GRACE);
        if self.sim.feeds().iter().any(|it| it.condition.status == Status::Error) {
            self.note_kill();
            self.sim.obey();
            self.sim.run_for(4 * GRACE);
        }
        let copied = self.copied();
        let feed = self.feed().expect("a feed");
        self.check_equation(&copied);
        // After a kill, copies that were not saved yet cannot be told from foreign messages.
        if feed.condition.reason != reason::DIVERGED.code || !self.has_killed {
            assert_eq!(copied.last(), Some(&(self.life().written_at.len() as u64)), "{feed:#?}");
        }
    }

    /// Checks the losses against the logs that have ended. The rest of the present log still waits.
    fn check_equation(&self, copied: &[u64]) {
        let mut lost = 0;
        let mut seen_lost = 0;
        for (log, life) in self.lives[..self.lives.len() - 1].iter().enumerate() {
            lost += life.written_at.len() as u64 - copied[log];
            seen_lost += self.sim.world.sightings.seen(log, u64::MAX).saturating_sub(copied[log]);
        }
        let (certain, suspected) = self.reported();
        let reported = certain + suspected;
        assert!(reported >= seen_lost, "too few losses: {reported} of {seen_lost}");
        assert!(certain <= lost || self.has_killed, "{certain} are reported, {lost} are lost");
    }
}

fn run(seed: u64) {
    let mut trial = Trial::new(seed, if seed % 5 == 4 { Policy::Stop } else { Policy::GoOn });
    for _ in 0..14 {
        trial.act(seed % 7 < 2);
        trial.check_date_of_end();
        let longest = [3, 3, 40, 200, 200, 2000, 3 * GRACE][trial.sim.rng.usize(0..7)];
        for _ in 0..2 {
            let pause = trial.sim.rng.u64(0..longest);
            trial.sim.run_for(pause);
            trial.check_date_of_end();
        }
    }
    trial.judge();
}

#[test]
fn logs_that_end_at_any_moment_are_neither_mixed_nor_lost_silently() {
    seeds::run_trials(300, run);
}

/// These seeds have found a leak while append times stood still, a lag of 0 in a paused feed whose
/// topic was replaced, a backlog that was counted again for the next topic, and three backlogs
/// whose purge was hidden by a restart.
#[test]
fn seeds_that_have_found_faults_in_endings_pass() {
    [216, 1593, 2513, 1730, 2542, 3458].into_iter().for_each(run);
}

#[test]
fn a_planted_bug_in_each_tie_is_caught() {
    let is_caught = || (0..3000).any(|seed| seeds::quietly(|| run(2 * seed)).is_err());
    choose(Some(Sabotage::ForkNotNoticed));
    assert!(is_caught(), "the overlap");
    choose(None);
    use Sabotage::{LaterTieSkipped, RecordTieUnchecked, TimeTieByOffset};
    for bug in [TimeTieByOffset, RecordTieUnchecked, LaterTieSkipped] {
        choose(Some(bug));
        assert!(is_caught(), "{bug:?}");
    }
}

#[test]
fn a_purged_backlog_is_reported_once_before_the_policy_stops_the_feed() {
    for (copied, expected) in [(5, (20, 0)), (0, (0, 20))] {
        let mut trial = Trial::new(0, Policy::Stop);
        trial.write(copied);
        trial.show_backlog();
        trial.sim.world.clusters[EAST].log((STREAM, NAME), 0).expect("a log").clear();
        trial.begin_life();
        trial.write(40);
        trial.sim.pause(&"mirror".into(), false);
        for _ in 0..3 {
            trial.sim.run_for(4 * GRACE);
            let feed = trial.feed().expect("a feed");
            assert_eq!((trial.reported(), feed.knows_end), (expected, copied == 0), "{feed:#?}");
            trial.write(5);
            trial.sim.kill();
            trial.sim.start();
        }
    }
}

#[test]
fn a_log_between_two_purges_is_reported_although_upstream_was_reconnected() {
    let mut trial = Trial::new(0, Policy::GoOn);
    trial.write(10);
    trial.sim.run_for(3 * GRACE);
    trial.sim.pause(&"mirror".into(), true);
    trial.sim.run_for(1000);
    for count in [7, 0] {
        trial.sim.world.clusters[EAST].log((STREAM, NAME), 0).expect("a log").clear();
        trial.begin_life();
        trial.write(count);
        trial.sim.run_for(LAG_SHOWN);
        trial.sim.cut(EAST);
        trial.sim.run_for(LAG_SHOWN);
    }
    trial.sim.pause(&"mirror".into(), false);
    trial.sim.run_for(4 * GRACE);
    assert_eq!(trial.reported(), (0, 7));
}

#[test]
fn an_uncopied_backlog_that_is_purged_and_refilled_while_the_daemon_is_down_is_reported() {
    let mut trial = Trial::new(0, Policy::Stop);
    trial.show_backlog();
    trial.sim.kill();
    trial.sim.world.clusters[EAST].log((STREAM, NAME), 0).expect("a log").clear();
    trial.begin_life();
    trial.write(40);
    trial.sim.start();
    trial.sim.pause(&"mirror".into(), false);
    trial.sim.run_for(4 * GRACE);
    assert_eq!((trial.copied(), trial.reported()), (vec![0, 40], (0, 20)), "{:#?}", trial.feed());
}

#[test]
fn a_tail_that_the_destination_loses_after_a_purge_of_upstream_is_a_gap() {
    let mut trial = Trial::new(0, Policy::Stop);
    trial.write(30);
    trial.sim.run_for(GRACE);
    trial.purge();
    trial.sim.run_for(4 * GRACE);
    trial.sim.world.clusters[WEST].log((STREAM, NAME), 0).expect("a log").lose_tail(7);
    trial.sim.obey();
    trial.sim.run_for(8 * GRACE);
    assert_eq!((trial.reported(), trial.copied()[0]), ((7, 0), 23), "{:#?}", trial.feed());
    trial.judge();
}

#[test]
fn a_retired_topic_is_silent_until_its_copy_loses_messages_or_its_name_returns() {
    let mut trial = Trial::new(4, Policy::Stop);
    trial.write(30);
    trial.sim.run_for(GRACE);
    trial.delete();
    trial.sim.run_for(4 * GRACE);
    let name = trial.sim.topics[0].name.clone();
    assert!(
        trial.feed().is_none() && trial.sim.world.controls["mirror"].retired_at(&name).is_some()
    );

    trial.sim.world.clusters[WEST].log((STREAM, NAME), 0).expect("a log").lose_tail(7);
    trial.sim.cut(WEST);
    trial.sim.run_for(4 * GRACE);
    assert_eq!((trial.reported(), trial.feed().is_none()), ((7, 0), true));

    trial.sim.kill();
    trial.sim.start();
    trial.sim.run_for(GRACE / 2);
    assert_eq!((trial.reported(), trial.feed().is_none()), ((7, 0), true));
    trial.recreate();
    trial.sim.run_for(2 * GRACE);
    assert_eq!(trial.feed().expect("a feed").condition.reason, reason::HISTORY_CHANGED.code);
}

#[test]
fn a_retired_topic_that_returns_without_its_copy_is_a_new_one() {
    let mut trial = Trial::new(4, Policy::Stop);
    trial.write(30);
    trial.sim.run_for(GRACE);
    trial.delete();
    trial.sim.run_for(4 * GRACE);
    trial.sim.world.clusters[WEST].core.forget_topic(STREAM, NAME);
    trial.recreate();
    trial.write(5);
    trial.sim.run_for(4 * GRACE);
    assert_eq!((trial.copied(), trial.reported()), (vec![0, 5], (0, 0)), "{:#?}", trial.feed());
}

#[test]
fn a_backlog_that_is_purged_and_then_deleted_during_a_pause_is_reported_once() {
    let mut trial = Trial::new(4, Policy::Stop);
    trial.write(5);
    trial.show_backlog();
    trial.sim.world.clusters[EAST].log((STREAM, NAME), 0).expect("a log").clear();
    trial.begin_life();
    trial.write(40);
    trial.sim.run_for(LAG_SHOWN);
    trial.delete();
    trial.sim.pause(&"mirror".into(), false);
    trial.sim.run_for(6 * GRACE);
    assert_eq!((trial.reported(), trial.feed().is_none()), ((20, 40), true));
}

#[test]
fn a_restart_after_a_purge_reports_the_tail_that_the_stopped_copy_has_lost() {
    let mut trial = Trial::new(0, Policy::Stop);
    trial.write(30);
    trial.sim.run_for(GRACE);
    trial.purge();
    trial.sim.run_for(4 * GRACE);
    trial.sim.world.clusters[WEST].log((STREAM, NAME), 0).expect("a log").lose_tail(7);
    for _ in 0..2 {
        trial.sim.kill();
        trial.sim.start();
        trial.sim.run_for(8 * GRACE);
        let feed = trial.feed().expect("a feed");
        assert_eq!((trial.reported(), feed.condition.status), ((7, 0), Status::Error), "{feed:#?}");
    }
}

#[test]
fn a_successor_of_a_retired_topic_that_is_deleted_uncopied_is_reported_once() {
    let mut trial = Trial::new(4, Policy::Stop);
    trial.write(30);
    trial.sim.run_for(GRACE);
    trial.delete();
    trial.sim.run_for(4 * GRACE);
    trial.recreate();
    trial.write(7);
    trial.sim.run_for(2 * GRACE);
    trial.delete();
    for _ in 0..2 {
        trial.sim.run_for(4 * GRACE);
        assert_eq!(trial.reported(), (7, 0), "{:#?}", trial.feed());
        trial.sim.kill();
        trial.sim.start();
    }
}
