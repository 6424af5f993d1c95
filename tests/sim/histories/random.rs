//! Combines the hazards of a log by chance. One seed and the engine decide everything.

use crate::sim::faults::GRACE;
use crate::sim::histories::engine::Engine;
use crate::sim::histories::oracle::NOTICE;
use crate::sim::histories::trial::{Setup, StateBackup, Trial};
use crate::sim::histories::upstream::UpstreamBackup;
use crate::sim::scenario::{EAST, Policy};
use crate::sim::seeds;

const ACTS: usize = 10;
/// A pause of this many milliseconds lets the mirror learn of every message.
const LONG_PAUSE: u64 = NOTICE / 1000 + 1000;

/// A hazard after which a mirror may repeat messages. A seed has at most one, and many have none.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Disguise {
    AnotherCluster,
    OldState,
    Refill,
    Rewrite,
    Crash,
    Restore,
}

/// The hazards from which a seed draws.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hazards {
    /// Those with which the pinned seeds were found. Any further draw would change their stories.
    Basic,
    All,
}

struct Play {
    hazards: Hazards,
    trial: Trial,
    rng: fastrand::Rng,
    disguise: Option<Disguise>,
    backup: Option<StateBackup>,
    upstream_backup: Option<UpstreamBackup>,
}

/// Runs one seed for one engine, and panics if a rule is broken. A planted bug applies if it is
/// enabled on the calling thread.
pub fn run_seed(engine: Engine, seed: u64) {
    run(Play::new(engine, seed, Hazards::All));
}

fn run_pinned_seed(engine: Engine, seed: u64) {
    run(Play::new(engine, seed, Hazards::Basic));
}

fn run(mut play: Play) {
    play.open();
    for _ in 0..ACTS {
        play.act();
        play.interrupt();
        play.pause();
    }
    play.trial.finish();
}

fn draw_setup(engine: Engine, seed: u64, rng: &mut fastrand::Rng) -> Setup {
    let is_plain = engine == Engine::Plain;
    let starts_at_latest = rng.u8(0..3) == 0;
    let policy = match rng.u8(0..4) {
        0 => Policy::Stop,
        1 => Policy::GoOn,
        _ if is_plain => Policy::Follow,
        2 => Policy::Stop,
        _ => Policy::GoOn,
    };
    Setup {
        // Only one upstream in six has Iggy 0.10, because it has no purge.
        seed: 2 * seed + u64::from(rng.u8(0..6) == 0),
        policy,
        is_cluster: rng.bool(),
        starts_at_latest,
        // A pattern may take a topic that is as young as this one for a new one, and copy it whole.
        has_patterns: rng.bool() && is_plain && !starts_at_latest,
        is_far: rng.u8(0..4) == 0,
        ..Setup::new(engine)
    }
}

impl Play {
    fn new(engine: Engine, seed: u64, hazards: Hazards) -> Play {
        let mut rng = fastrand::Rng::with_seed(!seed);
        let mut trial = Trial::new(draw_setup(engine, seed, &mut rng));
        trial.producer.filler_len = [10, 1500][rng.usize(0..2)];
        let disguises = [
            Disguise::AnotherCluster,
            Disguise::OldState,
            Disguise::Refill,
            Disguise::Rewrite,
            Disguise::Crash,
            Disguise::Restore,
        ];
        let disguises = &disguises[..if hazards == Hazards::All { 6 } else { 3 }];
        let disguise = disguises.get(rng.usize(0..disguises.len() + 3)).copied();
        trial.producer.repeats_ids =
            hazards == Hazards::All && (rng.bool() || disguise == Some(Disguise::Rewrite));
        Play { hazards, trial, rng, disguise, backup: None, upstream_backup: None }
    }

    /// Starts the mirror at a log that may be empty or trimmed, and may end that log at once.
    fn open(&mut self) {
        self.trial.write([0, 1, 30, 30][self.rng.usize(0..4)]);
        match self.rng.u8(0..4) {
            0 => self.trial.trim_all(),
            1 => self.trial.trim(10),
            _ => {}
        }
        self.trial.run_for([0, 3000][self.rng.usize(0..2)]);
        if self.rng.u8(0..8) == 0 && !self.trial.setup.starts_at_latest {
            self.trial.begin_without_destination();
            return self.trial.run_for(GRACE - 1000);
        }
        self.trial.begin();
        if self.rng.u8(0..4) == 0 {
            self.trial.kill();
        }
        if self.rng.u8(0..3) == 0 {
            self.replace_log();
        }
    }

    fn pause(&mut self) {
        let millis = match self.rng.u8(0..8) {
            0 | 1 => self.rng.u64(0..4),
            2 | 3 => self.rng.u64(0..200),
            4 | 5 => self.rng.u64(0..2000),
            6 => self.rng.u64(0..2 * GRACE),
            _ => LONG_PAUSE,
        };
        self.trial.run_for(millis);
    }

    /// An operator may step in shortly after any act, while the mirror is still judging it.
    fn interrupt(&mut self) {
        if self.hazards == Hazards::Basic || self.rng.u8(0..3) > 0 {
            return;
        }
        let longest = [4, 200, GRACE][self.rng.usize(0..3)];
        self.trial.run_for(self.rng.u64(0..longest));
        match self.rng.u8(0..6) {
            0 => {
                self.trial.stop();
                self.trial.start();
            }
            1 => {
                self.trial.kill();
                self.trial.start();
            }
            2 => self.trial.set_paused(true),
            3 => self.trial.cut_over(),
            _ => self.trial.set_paused(false),
        }
    }

    fn act(&mut self) {
        let trial = &mut self.trial;
        let has_nodes_and_purges = trial.setup.is_cluster && trial.can_purge();
        let acts = if self.hazards == Hazards::All { 31 } else { 28 };
        match self.rng.u8(0..acts) {
            0..=2 => self.replace_log(),
            3 => self.recreate_while_busy(),
            4 => {
                let end = trial.log().next();
                trial.trim(self.rng.u64(0..=end));
            }
            5 => trial.trim_all(),
            6 | 7 => trial.kill(),
            8 => trial.stop_destination(),
            9..=11 => {
                trial.start();
                trial.start_destination();
                trial.set_paused(false);
            }
            12 => {
                trial.tell("the connections to upstream break");
                trial.sim.cut(EAST);
                trial.interrupt_watching();
            }
            13 => self.replace_two_logs_during_outage(),
            14 if has_nodes_and_purges => self.purge_behind_a_node(),
            15 if has_nodes_and_purges => self.purge_while_a_node_is_down(),
            16 if trial.setup.is_cluster => trial.repair_nodes(),
            17 => trial.finish(),
            18..=21 if self.disguise.is_some() => self.disguise_log(),
            28 => {
                trial.replace_partitions();
                self.fill();
            }
            29 => self.replace_log_unobserved(),
            30 => trial.stop(),
            _ => self.write_some(),
        }
    }

    fn write_some(&mut self) {
        self.trial.write(self.rng.usize(1..30));
    }

    /// Fills a new log at once, half of the time beyond every position.
    fn fill(&mut self) {
        let beyond = self.trial.oracle.longest_log() + 2;
        self.trial.write([0, 3, beyond, beyond][self.rng.usize(0..4)]);
    }

    fn end_log(&mut self) {
        if self.trial.can_purge() { self.trial.purge() } else { self.trial.recreate() }
    }

    fn replace_log(&mut self) {
        self.end_log();
        self.fill();
    }

    /// Retention may remove the first messages of the new log before the mirror sees it.
    fn replace_log_unobserved(&mut self) {
        let is_purged = self.rng.bool() && self.trial.can_purge();
        let count = self.trial.oracle.longest_log() + 10;
        let start = self.rng.u64(0..=count as u64);
        self.trial.during_outage(self.rng.u64(0..LONG_PAUSE), |trial| {
            trial.write(5);
            if is_purged {
                trial.purge();
            } else {
                trial.recreate();
            }
            trial.write(count);
            trial.trim(start);
        });
    }

    /// The next request of a busy mirror is more likely a poll than a lookup.
    fn recreate_while_busy(&mut self) {
        for _ in 0..self.rng.u8(0..20) {
            self.trial.write(1);
            self.trial.run_for(20);
        }
        self.trial.recreate();
        self.fill();
    }

    fn replace_two_logs_during_outage(&mut self) {
        self.trial.stop_destination();
        for count in [20, 10] {
            self.trial.write(count);
            self.trial.run_for(LONG_PAUSE);
            self.end_log();
        }
    }

    fn purge_behind_a_node(&mut self) {
        self.trial.cut_off(self.rng.usize(0..3));
        self.replace_log();
        self.pause();
        if self.rng.bool() {
            self.trial.hide_majority(self.rng.u64(0..3 * GRACE));
        }
    }

    fn purge_while_a_node_is_down(&mut self) {
        let node = self.rng.usize(0..3);
        self.trial.stop_node(node);
        self.replace_log();
        self.write_some();
        self.pause();
        self.trial.return_without_head(node);
        self.write_some();
        self.pause();
        self.trial.restart_leader(self.rng.u64(0..7000));
    }

    fn disguise_log(&mut self) {
        let trial = &mut self.trial;
        let longest = trial.oracle.longest_log();
        match self.disguise {
            // The policy `"restart"` copies whatever it finds, and so does a mirror that an
            // operator has just reset.
            Some(Disguise::AnotherCluster) if !trial.oracle.repeats.copies_any_log => {
                let count = [0, 3, longest + 2][self.rng.usize(0..3)];
                trial.lead_to_another_cluster(count, self.rng.u64(500..3 * GRACE));
            }
            Some(Disguise::OldState) => match self.backup.take() {
                Some(backup) => trial.restore_state(backup),
                None => self.backup = Some(trial.back_up_state()),
            },
            Some(Disguise::Refill) if trial.can_purge() => {
                trial.refill(self.rng.usize(0..=longest))
            }
            Some(Disguise::Rewrite) if trial.can_purge() => {
                trial.rewrite(self.rng.usize(0..=longest))
            }
            Some(Disguise::Crash) if !trial.setup.is_cluster => {
                trial.crash_upstream(self.rng.u64(0..40))
            }
            Some(Disguise::Restore) => match self.upstream_backup.take() {
                Some(it) if it.creation == trial.oracle.creation() => trial.restore_upstream(it),
                _ => self.upstream_backup = Some(trial.back_up_upstream()),
            },
            _ => self.write_some(),
        }
    }
}

#[test]
fn a_plain_mirror_copies_or_reports_every_message() {
    seeds::run_trials(300, |seed| run_seed(Engine::Plain, seed));
}

#[test]
fn a_routed_mirror_copies_or_reports_every_message() {
    seeds::run_trials(300, |seed| run_seed(Engine::Routed, seed));
}

#[test]
fn a_read_ahead_reply_with_an_equal_but_newer_message_is_not_copied() {
    run_seed(Engine::Plain, 272);
}

#[test]
fn a_log_that_ends_just_before_a_held_up_copy_begins_is_reported() {
    [432, 447, 506, 627, 644, 664, 765, 993].into_iter().for_each(|it| run_seed(Engine::Plain, it));
}

#[test]
fn a_log_that_only_a_doubted_node_has_shown_is_reported() {
    [345, 389, 545, 864].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
    [340, 443, 668, 718].into_iter().for_each(|seed| run_seed(Engine::Routed, seed));
}

#[test]
fn a_purge_before_a_crash_is_not_taken_for_a_hole() {
    run_seed(Engine::Plain, 416);
}

#[test]
fn a_node_without_the_first_messages_does_not_confirm_unsaved_copies() {
    run_seed(Engine::Plain, 881);
}

#[test]
fn messages_that_are_copied_or_live_on_are_no_certain_loss() {
    [656, 755].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
    [379, 1381, 1540, 10_351].into_iter().for_each(|seed| run_seed(Engine::Routed, seed));
}

#[test]
fn a_short_log_has_no_lag_of_0_although_a_longer_one_was_seen() {
    [519, 742].into_iter().for_each(|seed| run_seed(Engine::Routed, seed));
}

#[test]
fn a_copy_that_has_not_begun_keeps_its_ledger_across_a_restart() {
    [393, 1249, 1866, 2253, 3974, 8440].into_iter().for_each(|it| run_seed(Engine::Plain, it));
}

#[test]
fn the_expired_head_of_a_log_that_precedes_the_first_position_is_reported() {
    [4205, 7802, 8714, 9076].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
}

#[test]
fn the_end_in_a_reply_that_is_never_used_is_counted() {
    [2693, 2764, 2879, 4837].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
    [1386, 1878].into_iter().for_each(|seed| run_seed(Engine::Routed, seed));
}

#[test]
fn a_crash_that_takes_the_messages_of_a_later_log_is_reported() {
    [3379, 7736].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
    [2049, 2641, 8241].into_iter().for_each(|seed| run_seed(Engine::Routed, seed));
}

#[test]
fn a_rewritten_log_is_noticed_although_its_last_message_was_read_ahead() {
    [2997, 4462, 7538].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
}

#[test]
fn a_node_that_has_missed_a_purge_confirms_no_lag_and_causes_no_second_copy() {
    [1120, 5983, 6655, 7696, 12_613].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
    [849, 9401].into_iter().for_each(|seed| run_seed(Engine::Routed, seed));
}

#[test]
fn messages_that_come_and_go_between_two_comparisons_do_not_block_the_copy() {
    [Engine::Plain, Engine::Routed].into_iter().for_each(|engine| run_seed(engine, 2005));
}

#[test]
fn a_partition_that_was_added_again_and_has_lost_the_anchor_is_copied_once() {
    run_seed(Engine::Routed, 2396);
}

#[test]
fn a_node_without_the_first_messages_of_a_new_log_hides_no_purge() {
    [1049, 2618, 8826].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
}

#[test]
fn a_stopped_feed_reports_what_retention_takes() {
    [1078, 5226, 9885].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
}

#[test]
fn a_feed_continues_the_ledger_of_the_provisioner() {
    [1768, 2800].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
}

#[test]
fn a_start_that_has_fallen_shows_another_log() {
    [4423, 4906, 5160, 7496].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
    run_seed(Engine::Routed, 8644);
}

#[test]
fn a_rewrite_just_after_unsaved_copies_is_noticed() {
    [4737, 5778].into_iter().for_each(|seed| run_seed(Engine::Plain, seed));
}

#[test]
fn a_source_that_starts_paused_has_its_nodes_compared() {
    [Engine::Plain, Engine::Routed].into_iter().for_each(|engine| run_seed(engine, 8047));
}

#[test]
fn an_unread_log_that_was_shorter_meanwhile_is_reported() {
    run_seed(Engine::Plain, 3349);
    run_seed(Engine::Routed, 3294);
}

#[test]
fn a_restore_is_noticed_by_a_reader_without_an_anchor() {
    [10_557, 12_905].into_iter().for_each(|seed| run_seed(Engine::Routed, seed));
}

#[test]
fn an_emptied_log_has_its_witness_once_the_nodes_are_compared() {
    [1031, 1064, 1254].into_iter().for_each(|seed| run_pinned_seed(Engine::Routed, seed));
}

#[test]
fn a_reset_does_not_return_to_the_topic_of_a_node_that_lags() {
    run_pinned_seed(Engine::Routed, 908);
}

#[test]
fn a_copy_of_an_emptied_log_reports_what_expires_before_its_first_message() {
    run_pinned_seed(Engine::Routed, 1248);
}

#[test]
fn a_new_log_with_one_message_has_no_lag_of_0() {
    run_pinned_seed(Engine::Routed, 1702);
}

#[test]
fn a_new_connection_does_not_bring_an_ended_log_back() {
    run_pinned_seed(Engine::Routed, 1798);
}

#[test]
fn the_end_of_the_next_log_is_no_backlog_of_the_ended_one() {
    run_pinned_seed(Engine::Routed, 985);
}

#[test]
fn a_leader_that_has_missed_a_purge_does_not_date_a_lag_of_0() {
    run_pinned_seed(Engine::Plain, 415);
}

#[test]
fn a_log_between_two_purges_is_reported_although_nothing_was_copied() {
    run_pinned_seed(Engine::Plain, 665);
}

#[test]
fn a_visit_to_another_cluster_before_the_first_copy_is_no_certain_loss() {
    [556, 589].into_iter().for_each(|seed| run_pinned_seed(Engine::Plain, seed));
}

#[test]
fn the_replies_of_two_nodes_do_not_add_up_to_a_hole() {
    run_pinned_seed(Engine::Routed, 1940);
}
