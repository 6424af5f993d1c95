//! One short story for each known hazard. The list at the end makes them tests of both engines.
//!
//! The oracle checks every story while time passes, and again in [`Trial::finish`].

use crate::sim::faults::GRACE;
use crate::sim::histories::engine::Engine;
use crate::sim::histories::ledger::*;
use crate::sim::histories::trial::{Setup, Trial};
use crate::sim::scenario::Policy;

/// The default of `reset_grace`, in milliseconds.
pub const LONG_GRACE: u64 = 60_000;

pub struct Story {
    pub name: &'static str,
    pub run: fn(Engine),
}

/// The setup with a single server, and with three nodes.
pub fn both_layouts(setup: Setup) -> [Setup; 2] {
    [false, true].map(|is_cluster| Setup { is_cluster, ..setup })
}

/// The setup in which an engine continues only with a log that it has shown to be new.
fn cautious(engine: Engine) -> Setup {
    let policy = if engine == Engine::Plain { Policy::Follow } else { Policy::Stop };
    Setup { policy, ..Setup::new(engine) }
}

/// Requires that the mirror catches up without an operator.
fn assert_catches_up(trial: &mut Trial) {
    trial.settle();
    assert!(!trial.is_stopped(), "{:?}", trial.report());
}

fn purge_and_outgrow(trial: &mut Trial) {
    trial.purge();
    trial.write(150);
    assert_catches_up(trial);
}

fn begin_at_an_emptied_log(setup: Setup) -> Trial {
    let mut trial = Trial::new(setup);
    trial.write(100);
    trial.trim_all();
    trial.run_for(GRACE);
    trial.begin();
    trial.run_for(GRACE);
    trial
}

fn an_emptied_log_is_purged_while_the_daemon_runs(engine: Engine) {
    for setup in both_layouts(Setup::new(engine)) {
        purge_and_outgrow(&mut begin_at_an_emptied_log(setup));
    }
}

fn an_emptied_log_is_purged_while_the_daemon_is_down(engine: Engine) {
    for starts_at_latest in [false, true] {
        for setup in both_layouts(Setup { starts_at_latest, ..Setup::new(engine) }) {
            let mut trial = begin_at_an_emptied_log(setup);
            trial.kill();
            purge_and_outgrow(&mut trial);
        }
    }
}

fn a_log_is_purged_after_a_gap_up_to_its_end(engine: Engine) {
    for setup in both_layouts(Setup::new(engine)) {
        let mut trial = Trial::with_copy(setup, 5);
        trial.kill();
        trial.write(100);
        trial.trim_all();
        trial.start();
        trial.run_for(4 * GRACE);
        trial.kill();
        purge_and_outgrow(&mut trial);
    }
}

fn a_log_is_purged_just_after_a_start_at_its_end(engine: Engine) {
    for is_daemon_down in [false, true] {
        for setup in both_layouts(Setup { starts_at_latest: true, ..Setup::new(engine) }) {
            let mut trial = Trial::new(setup);
            trial.write(100);
            trial.begin();
            if is_daemon_down {
                trial.kill();
            }
            purge_and_outgrow(&mut trial);
        }
    }
}

fn a_log_is_purged_just_after_a_start_without_a_destination(engine: Engine) {
    for setup in both_layouts(Setup { starts_at_latest: true, ..Setup::new(engine) }) {
        let mut trial = Trial::new(setup);
        trial.write(100);
        trial.begin_without_destination();
        purge_and_outgrow(&mut trial);
    }
}

/// The mirror cannot tell this log from the old one, but it still copies all that is left.
fn a_new_log_is_trimmed_beyond_the_position(engine: Engine) {
    for setup in both_layouts(Setup::new(engine)) {
        let mut trial = Trial::with_copy(setup, 20);
        trial.kill();
        trial.purge();
        trial.write(50);
        trial.trim(30);
        assert_catches_up(&mut trial);
    }
}

fn a_node_without_the_first_messages_leads(engine: Engine) {
    for is_daemon_down in [true, false] {
        let setup = Setup { is_cluster: true, reset_grace: 30_000, ..Setup::new(engine) };
        let mut trial = Trial::with_copy(setup, 100);
        if is_daemon_down {
            trial.kill();
        }
        // The daemon dials this node first.
        trial.stop_node(0);
        trial.purge();
        trial.write(20);
        trial.run_for(1000);
        trial.return_without_head(0);
        trial.write(5);
        trial.run_for(4000);
        trial.restart_leader(7000);
        trial.finish();
    }
}

fn a_server_shows_an_empty_log_while_it_starts(engine: Engine) {
    let mut trial = Trial::with_copy(Setup { reset_grace: LONG_GRACE, ..Setup::new(engine) }, 20);
    let whole_log = trial.log().clone();
    trial.log().clear();
    trial.run_for(LONG_GRACE / 2);
    *trial.log() = whole_log;
    assert_catches_up(&mut trial);
}

fn only_a_node_that_lags_answers(engine: Engine) {
    let mut trial = Trial::with_copy(Setup { is_cluster: true, ..Setup::new(engine) }, 20);
    trial.cut_off(0);
    assert_catches_up(&mut trial);
    trial.hide_majority(4 * GRACE);
    assert_catches_up(&mut trial);
}

fn only_a_node_that_has_missed_a_purge_answers(engine: Engine) {
    let setup = Setup { is_cluster: true, policy: Policy::GoOn, ..Setup::new(engine) };
    let mut trial = Trial::with_copy(setup, 20);
    trial.cut_off(0);
    trial.purge();
    assert_catches_up(&mut trial);
    trial.hide_majority(3 * GRACE);
    assert_catches_up(&mut trial);
}

fn only_a_node_with_the_old_log_answers_before_the_new_one_has_a_message(engine: Engine) {
    let setup = Setup { is_cluster: true, policy: Policy::GoOn, ..Setup::new(engine) };
    let mut trial = Trial::with_copy(setup, 20);
    trial.cut_off(0);
    trial.purge();
    trial.run_for(4 * GRACE);
    trial.hide_majority(3 * GRACE);
    assert_catches_up(&mut trial);
}

fn assert_log_between_purges_is_copied_or_reported(setup: Setup, is_destination_away: bool) {
    let setup = Setup { reset_grace: 15_000, ..setup };
    let mut trial = Trial::with_copy(setup, 100);
    if is_destination_away {
        trial.stop_destination();
    }
    trial.purge();
    trial.write(40);
    let between = Vec::from_iter(trial.oracle.held());
    trial.run_for(8000);
    trial.purge();
    trial.write(10);
    trial.run_for(2000);
    assert_catches_up(&mut trial);
    let missing = between.iter().filter(|serial| !trial.oracle.is_copied(**serial)).count() as u64;
    let (certain, suspected) = trial.reported_losses();
    let reported = certain + suspected;
    assert!(reported >= missing, "{reported} of {missing} are reported: {setup:?}");
}

fn a_log_lives_between_two_purges_while_the_destination_is_away(engine: Engine) {
    for setup in both_layouts(Setup::new(engine)) {
        assert_log_between_purges_is_copied_or_reported(setup, true);
    }
}

fn a_log_lives_between_two_purges_within_the_grace(engine: Engine) {
    for setup in both_layouts(Setup::new(engine)) {
        assert_log_between_purges_is_copied_or_reported(setup, false);
    }
}

/// Purges a log, and writes two messages a second that never reach its length. Calls `check` after
/// each with the milliseconds since the purge, until a message is copied.
fn trickle_after_a_purge(setup: Setup, check: impl Fn(&Trial, u64)) {
    let mut trial = Trial::with_copy(Setup { reset_grace: LONG_GRACE, ..setup }, 500);
    trial.purge();
    let mut waited = 0;
    while !trial.oracle.held().any(|serial| trial.oracle.is_copied(serial)) {
        check(&trial, waited);
        assert!(waited < 2 * LONG_GRACE, "the new log is never copied: {:?}", trial.report());
        trial.write(1);
        trial.run_for(500);
        waited += 500;
    }
    assert_catches_up(&mut trial);
}

fn a_short_new_log_is_copied_well_before_the_grace_ends(engine: Engine) {
    for setup in both_layouts(Setup::new(engine)) {
        trickle_after_a_purge(setup, |trial, waited| {
            assert!(waited <= 20_000, "the partition stands still: {:?}", trial.report());
        });
    }
}

fn a_short_new_log_never_has_a_lag_of_0(engine: Engine) {
    for setup in both_layouts(Setup::new(engine)) {
        trickle_after_a_purge(setup, |trial, waited| {
            let report = trial.report().expect("a feed");
            // An idle partition is polled at least every 5 s.
            assert!(waited <= 6000 || report.lag != Some(0), "after {waited} ms: {report:?}");
        });
    }
}

fn a_poll_sees_a_recreation_before_a_lookup(engine: Engine) {
    // Each count of writes ends at another point in the mirror's cycle of requests.
    for writes in 20..26 {
        let setup = Setup { policy: Policy::Stop, is_far: true, ..Setup::new(engine) };
        let mut trial = Trial::with_copy(setup, 10);
        for _ in 0..writes {
            trial.write(1);
            trial.run_for(20);
        }
        trial.recreate();
        trial.write(100);
        trial.settle();
        let stop = trial.report().expect("a source").condition.detail;
        assert!(stop.contains("was created at"), "it is taken for a purge: {stop}");
        trial.finish();
        assert_eq!((trial.commands, trial.is_stopped()), (1, false), "{:?}", trial.report());
    }
}

fn a_backlog_that_status_has_shown_is_purged(engine: Engine) {
    for policy in [Policy::GoOn, Policy::Stop] {
        let mut trial = Trial::with_copy(Setup { policy, is_far: true, ..Setup::new(engine) }, 10);
        trial.producer.filler_len = 1500;
        trial.write(3000);
        let shows_backlog = |trial: &Trial| trial.report().is_some_and(|it| it.lag > Some(1000));
        for _ in 0..GRACE {
            if trial.run_until(1, shows_backlog) {
                break;
            }
        }
        assert!(shows_backlog(&trial), "{:?}", trial.report());
        let backlog = Vec::from_iter(trial.oracle.held());
        trial.purge();
        trial.settle();
        let lost = backlog.iter().filter(|serial| !trial.oracle.is_copied(**serial)).count() as u64;
        let (certain, suspected) = trial.reported_losses();
        assert!(lost > 1, "the mirror was too fast for this test");
        assert!(certain + suspected >= lost, "{certain} and {suspected} of {lost} are reported");
    }
}

fn an_expired_backlog_is_purged_within_the_grace(engine: Engine) {
    let mut trial = Trial::with_copy(Setup { reset_grace: LONG_GRACE, ..Setup::new(engine) }, 20);
    trial.kill();
    trial.write(100);
    trial.trim_all();
    trial.start();
    trial.run_for(GRACE);
    purge_and_outgrow(&mut trial);
    let (certain, suspected) = trial.reported_losses();
    assert!(certain + suspected >= 100, "{:?}", trial.sim.world.losses);
}

fn the_address_leads_to_another_cluster_for_a_while(engine: Engine) {
    for count in [50, 3, 0] {
        for setup in both_layouts(cautious(engine)) {
            let mut trial = Trial::with_copy(setup, 20);
            trial.lead_to_another_cluster(count, 2 * GRACE);
            trial.settle();
            assert_eq!(trial.reported_losses().0, 0, "{:?}", trial.sim.world.losses);
        }
    }
}

fn the_middle_of_a_chain_is_purged_and_refilled(engine: Engine) {
    let mut trial = Trial::with_copy(cautious(engine), 100);
    trial.write(200);
    trial.run_for(GRACE);
    trial.refill(200);
    trial.finish();
    assert_eq!(trial.oracle.backlog().count(), 0, "{:?}", trial.report());
}

fn the_state_is_restored_from_before_a_purge(engine: Engine) {
    let mut trial = Trial::with_copy(Setup::new(engine), 5);
    let backup = trial.back_up_state();
    trial.write(5);
    trial.run_for(GRACE);
    trial.purge();
    assert_catches_up(&mut trial);
    trial.restore_state(backup);
    trial.finish();
    assert!(trial.is_stopped() || trial.oracle.backlog().count() == 0, "{:?}", trial.report());
}

/// Makes a test of each story for one engine.
macro_rules! tests {
    ($engine:ident: $($story:ident)*) => {
        $(
            #[test]
            fn $story() {
                super::$story(super::Engine::$engine);
            }
        )*
    };
}

/// Lists the stories, and makes each a test of both engines.
macro_rules! stories {
    ($($story:ident,)*) => {
        pub const STORIES: &[Story] = &[$(Story { name: stringify!($story), run: $story }),*];

        mod plain {
            tests!(Plain: $($story)*);
        }

        mod routed {
            tests!(Routed: $($story)*);
        }
    };
}

stories! {
    an_emptied_log_is_purged_while_the_daemon_runs,
    an_emptied_log_is_purged_while_the_daemon_is_down,
    a_log_is_purged_after_a_gap_up_to_its_end,
    a_log_is_purged_just_after_a_start_at_its_end,
    a_log_is_purged_just_after_a_start_without_a_destination,
    a_new_log_is_trimmed_beyond_the_position,
    a_node_without_the_first_messages_leads,
    a_server_shows_an_empty_log_while_it_starts,
    only_a_node_that_lags_answers,
    only_a_node_that_has_missed_a_purge_answers,
    only_a_node_with_the_old_log_answers_before_the_new_one_has_a_message,
    a_log_lives_between_two_purges_while_the_destination_is_away,
    a_log_lives_between_two_purges_within_the_grace,
    a_short_new_log_is_copied_well_before_the_grace_ends,
    a_short_new_log_never_has_a_lag_of_0,
    a_poll_sees_a_recreation_before_a_lookup,
    a_backlog_that_status_has_shown_is_purged,
    an_expired_backlog_is_purged_within_the_grace,
    the_address_leads_to_another_cluster_for_a_while,
    the_middle_of_a_chain_is_purged_and_refilled,
    the_state_is_restored_from_before_a_purge,
    a_rewritten_log_ends_with_the_same_messages,
    a_recreated_log_expires_before_it_is_seen,
    a_new_partition_expires_before_it_is_seen,
    a_replaced_partition_expires_before_it_is_seen,
    upstream_crashes_and_loses_a_backlog,
    upstream_is_restored_without_a_backlog,
    a_crash_empties_a_copied_log,
    a_log_ends_during_an_outage,
    a_backlog_ends_just_before_a_cutover_or_a_restart,
    a_partition_with_a_backlog_is_removed,
    a_partition_is_removed_while_the_daemon_is_down,
    a_backlog_expires_during_a_pause,
    later_logs_are_purged_and_regrow_while_nothing_is_read,
    a_log_is_purged_and_regrows_before_its_copy_begins,
    a_log_is_rewritten_after_a_start_at_its_end,
}
