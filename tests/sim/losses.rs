//! Makes acked messages disappear from the destination in each way that is known, and checks what
//! every kind of writer does about it. No other fault strikes, so each false alarm fails a test.

use std::collections::BTreeSet;

use crate::iggy_wire::Request;
use crate::loopback::Crash;
use crate::loopback::log::Log;
use crate::status::report::RoutedReport;
use crate::status::{Status, reason};

use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, Policy, STREAM, Scenario, WEST};
use crate::sim::shadow::Line;
use crate::sim::workload::number;

/// The destination topics of the mirror and of the routed source. Both ack from memory.
const COPY: (&str, &str) = (STREAM, "t0");
const ROUTED: (&str, &str) = ("generated", "routed");
const PARTITIONS: u32 = 3;
/// The messages of each upstream partition are numbered from another multiple of this.
const NUMBERS: u64 = 1_000_000;
/// Every writer has reached its verdict after this many milliseconds.
const VERDICT: u64 = 70_000;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    CrashWithoutLoss,
    CrashSkipsOffsets,
    CrashReusesOffsets,
    CrashTakesEverything,
    Retention,
    OldSegmentsDeleted,
    Purge,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    /// The writer reports no loss, and sends nothing again.
    Quiet,
    /// The destination has every message again.
    Resent,
    /// The mirror has applied `on_destination_lost`.
    Stopped,
    Reported,
}

/// Starts a mirror and a source of `count` random messages.
fn start(seed: u64, policy: Policy, is_balanced: bool, exactly_once: bool, count: u64) -> Sim {
    let routed = format!(
        "[sources.routed]\nkind = \"random\"\nto = \"west\"\nstream = \"generated\"\n\
         topic = \"routed\"\ninterval = \"100ms\"\nmessages_range = [5, 5]\nmax_count = {count}\n\
         retry_interval = \"50ms\"\nmax_retry_interval = \"1s\"\nexactly_once = {exactly_once}\n"
    );
    start_scenario(seed, Scenario::plain(policy, is_balanced, routed), is_balanced)
}

fn start_scenario(seed: u64, scenario: Scenario, is_balanced: bool) -> Sim {
    let mut sim = Sim::with_scenario(seed, scenario);
    let create = |(stream, topic): (&str, &str)| Request::CreateTopic {
        stream: stream.into(),
        topic: topic.into(),
        partitions: PARTITIONS,
        options: Vec::new(),
    };
    let stream = |(stream, _): (&str, &str)| Request::CreateStream { stream: stream.into() };
    let requests = [stream(COPY), create(COPY), stream(ROUTED), create(ROUTED)];
    sim.world.clusters[WEST].administer(sim.world.agenda.wall(), &requests);
    sim.world.has_balanced_mirror = is_balanced;
    for line in &mut sim.lines {
        line.next = NUMBERS * u64::from(line.partition);
        line.destination_emptied();
    }
    sim.start();
    sim
}

impl Sim {
    fn change_logs(&mut self, topic: (&str, &str), mut change: impl FnMut(&mut Log)) {
        for partition in 0..PARTITIONS {
            self.world.clusters[WEST].log(topic, partition).into_iter().for_each(&mut change);
        }
    }

    fn remove_messages(&mut self, way: Way, topic: (&str, &str)) {
        let crash = |lose_tail| Crash { lose_tail, ..Crash::default() };
        if way == Way::Retention {
            self.world.clusters[WEST].core.set_message_expiry(topic.0, topic.1, 1);
        }
        // The mirror would raise an expiry that only the copy has.
        if way == Way::Retention && topic == COPY {
            self.world.clusters[EAST].core.set_message_expiry(topic.0, topic.1, 1);
        }
        self.change_logs(topic, |log| match way {
            Way::CrashWithoutLoss => log.crash(crash(0)),
            Way::CrashSkipsOffsets => log.crash(crash(7)),
            Way::CrashReusesOffsets => log.lose_tail(7),
            Way::CrashTakesEverything => log.crash(crash(u64::MAX)),
            Way::Retention => log.retain_from(u64::MAX),
            Way::OldSegmentsDeleted => log.retain_from(log.next().saturating_sub(1)),
            Way::Purge => log.clear(),
        });
    }

    /// The numbers of the messages in the mirror's destination, repeats included.
    fn copies(&mut self) -> Vec<u64> {
        let west = &mut self.world.clusters[WEST];
        let all = (0..PARTITIONS).flat_map(|partition| west.read(COPY, partition));
        all.map(|found| number(&found)).collect()
    }

    fn has_every_copy(&mut self) -> bool {
        let written = |line: &Line| NUMBERS * u64::from(line.partition)..line.next;
        let copies = BTreeSet::from_iter(self.copies());
        copies.into_iter().eq(self.lines.iter().flat_map(written))
    }

    fn routed(&self) -> RoutedReport {
        let shards = &self.daemon.as_ref().expect("it runs").shards;
        let now = self.world.agenda.clock();
        shards.iter().flat_map(|it| it.pipeline.routed_reports(now)).next().expect("a feed")
    }
}

/// Returns the outcomes for the mirror and for the routed source.
fn outcomes(seed: u64, way: Way, is_daemon_down: bool, is_second_kind: bool) -> [Outcome; 2] {
    let mut sim = start(seed, Policy::Stop, is_second_kind, is_second_kind, 150);
    for _ in 0..20 {
        (0..2).for_each(|line| sim.write(line, 5));
        sim.run_for(300);
    }
    sim.run_for(4000);
    assert!(sim.has_every_copy() && sim.routed().counters.messages == 150, "seed {seed}");
    if is_daemon_down {
        sim.kill();
    }
    [COPY, ROUTED].into_iter().for_each(|topic| sim.remove_messages(way, topic));
    let left = sim.copies().len();
    if is_daemon_down {
        sim.start();
    } else if way != Way::Purge {
        sim.cut(WEST);
    }
    sim.run_for(VERDICT);
    let feeds = sim.feeds();
    let mirror = if feeds.iter().all(|it| it.condition.reason == reason::DESTINATION_LOST.code) {
        Outcome::Stopped
    } else {
        assert!(feeds.iter().all(|it| it.condition.status == Status::Running), "{feeds:#?}");
        let has_resent = sim.copies().len() > left;
        assert!(!has_resent || sim.has_every_copy(), "{way:?}, seed {seed}: {feeds:#?}");
        if has_resent { Outcome::Resent } else { Outcome::Quiet }
    };
    [mirror, if sim.routed().outlet.lost_tails > 0 { Outcome::Reported } else { Outcome::Quiet }]
}

#[test]
fn every_kind_of_writer_tells_a_loss_from_a_removal() {
    use Outcome::*;
    // Each row has the outcomes while the daemon runs, and then those while it is down.
    let table = [
        (Way::CrashWithoutLoss, [[Quiet, Quiet], [Quiet, Quiet]]),
        (Way::CrashSkipsOffsets, [[Resent, Reported], [Resent, Reported]]),
        (Way::CrashReusesOffsets, [[Resent, Reported], [Resent, Reported]]),
        (Way::CrashTakesEverything, [[Resent, Reported], [Stopped, Reported]]),
        (Way::Retention, [[Quiet, Quiet], [Quiet, Quiet]]),
        (Way::OldSegmentsDeleted, [[Quiet, Quiet], [Quiet, Quiet]]),
        // A daemon that was down cannot tell a purge from a crash that took everything.
        (Way::Purge, [[Stopped, Quiet], [Stopped, Reported]]),
    ];
    let mut wrong = Vec::new();
    for (seed, (way, expected)) in (0..).zip(table) {
        for (is_daemon_down, expected) in [false, true].into_iter().zip(expected) {
            // The second kinds are a balanced mirror and a source with `exactly_once`.
            for is_second_kind in [false, true] {
                let seen = outcomes(seed, way, is_daemon_down, is_second_kind);
                wrong.extend((seen != expected).then_some((
                    way,
                    is_daemon_down,
                    is_second_kind,
                    seen,
                )));
            }
        }
    }
    assert_eq!(wrong, []);
}

/// Writes to the mirror's partitions for a while, and calls `strike` now and then.
fn play(sim: &mut Sim, mut strike: impl FnMut(&mut Sim)) {
    for _ in 0..60 {
        let line = sim.rng.usize(0..2);
        let count = sim.rng.u64(1..20);
        sim.write(line, count);
        let pause = [0, 3, 50, 700][sim.rng.usize(0..4)];
        sim.run_for(pause);
        if sim.rng.u8(0..8) == 0 {
            strike(sim);
        }
    }
    sim.run_for(20_000);
}

#[test]
fn a_balanced_mirror_loses_nothing_in_crashes_of_the_destination() {
    for seed in 0..40 {
        let mut sim = start(seed, Policy::GoOn, true, false, 5);
        play(&mut sim, |sim| {
            let is_daemon_down = sim.rng.u8(0..3) == 0;
            if is_daemon_down {
                sim.kill();
            }
            sim.forget_late(WEST);
            sim.cut(WEST);
            let mut rng = sim.rng.fork();
            sim.change_logs(COPY, |log| match (seed % 5, rng.u64(0..30)) {
                (0, lost) => log.lose_tail(lost.min(log.messages())),
                (_, lose_tail) => {
                    log.crash(Crash { lose_tail, skip: 65_536, keeps_current: rng.bool() })
                }
            });
            if is_daemon_down {
                sim.start();
            }
        });
        assert!(sim.has_every_copy(), "seed {seed}: {:#?}", sim.feeds());
    }
}

#[test]
fn purges_of_a_routed_topic_are_no_loss_at_any_moment() {
    for seed in 0..20 {
        let mut sim = start(seed, Policy::Stop, false, seed % 3 == 0, 300);
        play(&mut sim, |sim| sim.remove_messages(Way::Purge, ROUTED));
        // The daemon has seen every purge, so a restart brings no doubt either.
        sim.kill();
        sim.start();
        sim.run_for(10_000);
        let routed = sim.routed();
        let seen = (routed.outlet.lost_tails, routed.condition.status);
        assert_eq!(seen, (0, Status::Running), "seed {seed}: {}", routed.condition.detail);
    }
}

#[test]
fn a_purge_that_a_busy_feed_fills_at_once_makes_no_idle_feed_send_its_history_again() {
    let mut filled_in_time = 0;
    for seed in 0..4 {
        let mut sim = start(seed, Policy::Stop, true, false, 5);
        sim.write(1, 100);
        for _ in 0..100 + 7 * seed {
            sim.write(0, 1);
            sim.run_for(200);
        }
        sim.remove_messages(Way::Purge, COPY);
        let first = sim.lines[0].next;
        sim.write(0, 5);
        sim.run_for(VERDICT);
        // A lookup that has seen the topic while it was empty has stopped the mirror.
        if sim.feeds().iter().any(|it| it.condition.reason == "destination_lost") {
            continue;
        }
        filled_in_time += 1;
        sim.kill();
        sim.start();
        sim.run_for(VERDICT);
        let copies = sim.copies();
        let feeds = sim.feeds();
        assert!(feeds.iter().all(|it| it.condition.status == Status::Running), "{feeds:#?}");
        assert_eq!(copies, Vec::from_iter(first..first + 5), "seed {seed}");
    }
    assert!(filled_in_time > 0);
}

#[test]
fn a_backlog_that_is_deleted_while_the_daemon_is_down_is_a_gap() {
    for (seed, is_balanced) in [(0, false), (1, true)] {
        let mut sim = start(seed, Policy::Stop, is_balanced, false, 5);
        sim.write(0, 5);
        sim.run_for(4000);
        let mirror = sim.feeds()[0].source.clone();
        sim.pause(&mirror, true);
        sim.run_for(1000);
        sim.write(0, 50);
        sim.run_for(VERDICT);
        assert_eq!(sim.feeds().iter().map(|it| it.lag_messages).sum::<u64>(), 50);
        sim.kill();
        assert!(sim.world.clusters[EAST].core.forget_topic(COPY.0, COPY.1));
        sim.pause(&mirror, false);
        for _ in 0..2 {
            sim.start();
            sim.run_for(VERDICT);
            let feeds = sim.feeds();
            let lost: u64 = feeds.iter().map(|it| it.counters.gap_messages).sum();
            assert_eq!(lost, 50, "{feeds:#?}");
            sim.kill();
        }
    }
}

/// Returns how many messages a mirror counts as lost if its copy loses some after upstream has
/// deleted the topic, and how many the copy has lost.
fn loss_of_kept_copy(seed: u64, way: Way, is_daemon_down: bool, is_balanced: bool) -> (u64, u64) {
    let mut sim = start(seed, Policy::Stop, is_balanced, false, 5);
    for _ in 0..20 {
        (0..2).for_each(|line| sim.write(line, 5));
        sim.run_for(300);
    }
    sim.run_for(4000);
    assert!(sim.has_every_copy(), "seed {seed}");
    assert!(sim.world.clusters[EAST].core.forget_topic(COPY.0, COPY.1));
    sim.run_for(VERDICT);
    if is_daemon_down {
        sim.kill();
    }
    sim.remove_messages(way, COPY);
    if is_daemon_down {
        sim.start();
    } else if way != Way::Purge {
        sim.cut(WEST);
    }
    let counted = |sim: &mut Sim| {
        sim.run_for(2 * VERDICT);
        sim.feeds().iter().map(|it| it.counters.gap_messages).sum::<u64>()
    };
    let first = counted(&mut sim);
    sim.kill();
    sim.start();
    assert_eq!(counted(&mut sim), first, "a restart has changed the loss: {way:?}, seed {seed}");
    (first, 200 - sim.copies().len() as u64)
}

#[test]
fn what_the_copy_of_a_deleted_topic_loses_is_reported_once() {
    // Each row tells whether there is a loss while the daemon runs, and then while it is down.
    let table = [
        (Way::CrashWithoutLoss, [false, false]),
        (Way::CrashSkipsOffsets, [true, true]),
        (Way::CrashReusesOffsets, [true, true]),
        (Way::CrashTakesEverything, [true, true]),
        (Way::Retention, [false, false]),
        (Way::OldSegmentsDeleted, [false, false]),
        // A daemon that was down cannot tell a purge from a crash, so its report names both.
        (Way::Purge, [false, true]),
    ];
    let mut wrong = Vec::new();
    for (seed, (way, expected)) in (0..).zip(table) {
        for (is_daemon_down, is_loss) in [false, true].into_iter().zip(expected) {
            for is_balanced in [false, true] {
                let (counted, gone) = loss_of_kept_copy(seed, way, is_daemon_down, is_balanced);
                let is_right = match (is_loss, is_balanced) {
                    (false, _) => counted == 0,
                    (true, false) => counted == gone,
                    // A balanced mirror knows only the span in which the loss begins.
                    (true, true) => (gone..=200).contains(&counted),
                };
                wrong.extend((!is_right).then_some((way, is_daemon_down, is_balanced, counted)));
            }
        }
    }
    assert_eq!(wrong, []);
}

#[test]
fn a_cluster_whose_copy_of_a_deleted_topic_stays_short_is_suspected_once() {
    for (way, reports) in [(Way::CrashWithoutLoss, 0), (Way::CrashReusesOffsets, 1)] {
        let mut scenario = Scenario::plain(Policy::Stop, false, String::new());
        scenario.layouts[WEST].count = 3;
        let mut sim = start_scenario(0, scenario, false);
        sim.write(0, 20);
        sim.run_for(VERDICT);
        assert!(sim.has_every_copy());
        assert!(sim.world.clusters[EAST].core.forget_topic(COPY.0, COPY.1));
        sim.remove_messages(way, COPY);
        sim.cut(WEST);
        for _ in 0..2 {
            sim.run_for(VERDICT);
            let ledger = &sim.world.losses;
            assert_eq!(ledger.last_number, reports, "{way:?}: {ledger:?}");
            assert!(ledger.losses.iter().all(|loss| loss.reason == "possibly_lost_tail"));
            sim.kill();
            sim.start();
        }
    }
}
