//! The stories in which no single event reveals a loss, so that only the count of what was seen
//! does. The list in [`directed`](super::directed) makes them tests of both engines.

use crate::iggy_wire::Request;
use crate::status::Status;

use crate::sim::faults::GRACE;
use crate::sim::histories::directed::{LONG_GRACE, both_layouts};
use crate::sim::histories::engine::Engine;
use crate::sim::histories::oracle::NOTICE;
use crate::sim::histories::trial::{Setup, Trial};
use crate::sim::histories::upstream::TOPIC;
use crate::sim::scenario::{EAST, Policy, STREAM};

/// The time in which a daemon sees a backlog and saves it, in milliseconds.
const LOOK: u64 = NOTICE / 1000 + 3000;

/// The default policy, and the one with which the engine continues by itself.
fn both_policies(engine: Engine) -> [Setup; 2] {
    [Setup { policy: Policy::Stop, ..Setup::new(engine) }, Setup::new(engine)]
}

/// Requires that `count` messages are reported within two graces.
fn assert_reports(trial: &mut Trial, count: u64) {
    let has_reported = |trial: &Trial| {
        let (certain, suspected) = trial.reported_losses();
        certain + suspected >= count
    };
    let is_reported = trial.run_until(LOOK + 2 * trial.setup.reset_grace, has_reported);
    assert!(is_reported, "{count} are lost: {:?}, {:?}", trial.sim.world.losses, trial.setup);
}

/// Requires a stop or a loss, whose size nobody can know.
fn assert_warns(trial: &mut Trial) {
    let has_warned = |trial: &Trial| {
        !trial.sim.world.losses.losses.is_empty()
            || trial.is_stopped()
            || trial.sim.feeds().iter().any(|it| it.condition.status == Status::Error)
    };
    let is_told = trial.run_until(LOOK + 2 * trial.setup.reset_grace, has_warned);
    assert!(is_told, "no loss is suspected: {:?}, {:?}", trial.report(), trial.setup);
}

/// A paused mirror that has copied `copied` messages, and has seen 500 more.
fn with_backlog(setup: Setup, copied: usize) -> Trial {
    let mut trial = Trial::with_copy(setup, copied);
    trial.set_paused(true);
    trial.run_for(1000);
    trial.write(500);
    trial.run_for(LOOK);
    trial
}

pub fn a_rewritten_log_ends_with_the_same_messages(engine: Engine) {
    let endings: [fn(&mut Trial); 2] = [Trial::purge, Trial::recreate];
    for setup in both_policies(engine) {
        for (end_log, is_daemon_down) in endings.iter().flat_map(|it| [(*it, false), (*it, true)]) {
            let mut trial = Trial::new(setup);
            trial.producer.repeats_ids = true;
            trial.begin();
            trial.write(200);
            trial.run_for(2 * GRACE);
            if is_daemon_down {
                trial.stop();
            }
            trial.rewrite_after(50, end_log);
            trial.finish();
            assert_eq!(trial.oracle.backlog().count(), 0, "{:?}", trial.report());
        }
    }
}

pub fn a_recreated_log_expires_before_it_is_seen(engine: Engine) {
    for setup in both_layouts(Setup::new(engine)) {
        let mut trial = Trial::with_copy(setup, 5);
        trial.during_outage(1000, |trial| {
            trial.recreate();
            trial.write(110);
            trial.trim_all();
            trial.write(10);
        });
        assert_reports(&mut trial, 110);
        trial.finish();
    }
}

pub fn a_new_partition_expires_before_it_is_seen(engine: Engine) {
    let expire = |trial: &mut Trial, topic: (&str, &str), partition: u32| {
        trial.write_elsewhere(topic, partition, 110);
        trial.sim.world.clusters[EAST].log(topic, partition).expect("a log").retain_from(110);
    };
    let has_patterns = engine == Engine::Plain;
    let mut trial = Trial::with_copy(Setup { has_patterns, ..Setup::new(engine) }, 5);
    trial.during_outage(1000, |trial| {
        trial.change_topic(|topic, now| topic.add_partitions(1, now));
        expire(trial, TOPIC, 2);
    });
    assert_reports(&mut trial, 110);
    if has_patterns {
        trial.during_outage(1000, |trial| {
            let creation = Request::CreateTopic {
                stream: STREAM.into(),
                topic: "t9".into(),
                partitions: 1,
                options: Vec::new(),
            };
            let now = trial.sim.world.agenda.wall();
            trial.sim.world.clusters[EAST].administer(now, &[creation]);
            expire(trial, (STREAM, "t9"), 0);
        });
        assert_reports(&mut trial, 220);
    }
    trial.finish();
}

/// The new log is trimmed exactly to the position, or beyond it.
pub fn a_replaced_partition_expires_before_it_is_seen(engine: Engine) {
    for setup in both_policies(engine) {
        for count in [110, 220] {
            let mut trial = Trial::with_copy(setup, 110);
            trial.stop();
            trial.replace_partitions();
            trial.write(count);
            trial.trim_all();
            trial.write(10);
            trial.finish();
            assert_reports(&mut trial, count as u64);
        }
    }
}

/// `lose_backlog` gets a mirror that has copied 110 messages, and whose destination is away.
fn assert_lost_backlog_is_reported(engine: Engine, lose_backlog: fn(&mut Trial)) {
    for setup in both_policies(engine) {
        for later in [0, 20] {
            let mut trial = Trial::with_copy(setup, 110);
            trial.stop_destination();
            lose_backlog(&mut trial);
            trial.write(later);
            trial.run_for(2000);
            trial.start_destination();
            // A routed mirror may still deliver what it had read.
            trial.run_for(LOOK);
            trial.await_balance();
            trial.finish();
        }
    }
}

pub fn upstream_crashes_and_loses_a_backlog(engine: Engine) {
    assert_lost_backlog_is_reported(engine, |trial| {
        trial.write(500);
        trial.run_for(LOOK);
        trial.crash_upstream(500);
    });
}

pub fn upstream_is_restored_without_a_backlog(engine: Engine) {
    assert_lost_backlog_is_reported(engine, |trial| {
        let backup = trial.back_up_upstream();
        trial.write(500);
        trial.run_for(LOOK);
        trial.restore_upstream(backup);
    });
}

/// The copy has every message, so no certain loss may be reported.
pub fn a_crash_empties_a_copied_log(engine: Engine) {
    for setup in both_policies(engine) {
        let mut trial = Trial::with_copy(setup, 300);
        trial.crash_upstream(300);
        trial.run_for(1000);
        trial.write(10);
        trial.finish();
        assert_eq!(trial.oracle.backlog().count(), 0, "{:?}", trial.report());
    }
}

pub fn a_log_ends_during_an_outage(engine: Engine) {
    let has_patterns = engine == Engine::Plain;
    let mut trial = Trial::with_copy(Setup { has_patterns, ..both_policies(engine)[0] }, 100);
    trial.during_outage(12_000, |trial| {
        trial.write(500);
        trial.delete();
    });
    assert_warns(&mut trial);

    let mut trial = Trial::with_copy(Setup::new(engine), 100);
    trial.during_outage(12_000, |trial| {
        trial.write(500);
        trial.purge();
        trial.write(10);
    });
    assert_warns(&mut trial);
    trial.finish();
}

pub fn a_backlog_ends_just_before_a_cutover_or_a_restart(engine: Engine) {
    let has_patterns = engine == Engine::Plain;
    let setup = Setup { has_patterns, reset_grace: LONG_GRACE, ..both_policies(engine)[0] };
    let endings: [fn(&mut Trial); 2] = [Trial::delete, Trial::purge];
    let interruptions: [fn(&mut Trial); 3] = [Trial::cut_over, Trial::stop, Trial::kill];
    for (copied, end_log) in [100, 0].into_iter().zip(endings) {
        for interrupt in interruptions {
            let mut trial = with_backlog(setup, copied);
            end_log(&mut trial);
            trial.set_paused(false);
            trial.run_for(5000);
            interrupt(&mut trial);
            trial.start();
            trial.set_paused(false);
            assert_reports(&mut trial, 500);
            trial.await_balance();
        }
    }
}

fn remove_second_partition(trial: &mut Trial) {
    trial.tell("the second partition is removed");
    trial.change_topic(|topic, _| topic.partitions.truncate(1));
}

pub fn a_partition_with_a_backlog_is_removed(engine: Engine) {
    for is_restarted in [false, true] {
        let setup = Setup { reset_grace: LONG_GRACE, ..both_policies(engine)[0] };
        let mut trial = Trial::with_copy(setup, 100);
        trial.set_paused(true);
        trial.run_for(1000);
        trial.write_elsewhere(TOPIC, 1, 500);
        trial.run_for(LOOK);
        remove_second_partition(&mut trial);
        trial.set_paused(false);
        trial.run_for(5000);
        if is_restarted {
            trial.stop();
            trial.start();
        }
        assert_reports(&mut trial, 500);
    }
}

pub fn a_partition_is_removed_while_the_daemon_is_down(engine: Engine) {
    let mut trial = Trial::with_copy(both_policies(engine)[0], 100);
    trial.stop();
    trial.write_elsewhere(TOPIC, 1, 500);
    trial.run_for(LOOK);
    remove_second_partition(&mut trial);
    trial.start();
    assert_warns(&mut trial);
}

/// No later message shows where the gap ends.
pub fn a_backlog_expires_during_a_pause(engine: Engine) {
    for setup in both_layouts(both_policies(engine)[0]) {
        let mut trial = with_backlog(setup, 100);
        trial.trim_all();
        trial.set_paused(false);
        assert_reports(&mut trial, 500);
        trial.finish();
    }
}

/// No lookup shows a shorter log, so only the first message tells the logs apart.
pub fn later_logs_are_purged_and_regrow_while_nothing_is_read(engine: Engine) {
    let holds: [fn(&mut Trial); 3] =
        [|trial| trial.set_paused(true), Trial::stop_destination, |_| ()];
    for (is_restarted, hold) in holds.iter().flat_map(|it| [(false, *it), (true, *it)]) {
        let mut trial = Trial::with_copy(both_policies(engine)[0], 10);
        hold(&mut trial);
        trial.run_for(1000);
        for count in [20, 30, 40] {
            if is_restarted {
                trial.stop();
            }
            trial.purge();
            trial.write(count);
            trial.start();
            trial.run_for(LOOK);
        }
        assert_reports(&mut trial, 50);
        trial.finish();
    }
}

pub fn a_log_is_purged_and_regrows_before_its_copy_begins(engine: Engine) {
    for is_restarted in [false, true] {
        let mut trial = Trial::new(Setup::new(engine));
        trial.write(30);
        trial.begin_without_destination();
        trial.run_for(LOOK);
        if is_restarted {
            trial.stop();
        }
        trial.purge();
        trial.write(40);
        trial.finish();
    }
}

/// Nothing was copied, so no resume compares a message.
pub fn a_log_is_rewritten_after_a_start_at_its_end(engine: Engine) {
    let mut trial = Trial::new(Setup { starts_at_latest: true, ..Setup::new(engine) });
    trial.producer.repeats_ids = true;
    trial.write(30);
    trial.run_for(3000);
    trial.begin();
    trial.run_for(LOOK);
    trial.stop();
    trial.rewrite(10);
    trial.write(5);
    trial.finish();
    assert_eq!(trial.oracle.backlog().count(), 0, "{:?}", trial.report());
}
