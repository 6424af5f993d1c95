//! The whole daemon on virtual time: every decision is the product's own, everything around it is
//! a model that may fail. One seed decides everything.
//!
//! ```text
//! cargo test --lib sim::               CI's seeds
//! SEED=n cargo test --lib every_seed   replays one seed and prints its story
//! SEEDS=n FIRST_SEED=m …               other seeds
//! ```
#![allow(clippy::disallowed_methods)] // threads and the clock of the tests themselves

mod administration;
mod agenda;
mod births;
mod blame;
mod capture;
mod claims;
mod cluster;
mod control;
mod coordination;
mod coverage;
mod crash;
mod daemon;
mod disk;
mod endings;
mod exactly_once;
mod faults;
mod file;
mod file_system;
mod histories;
mod invariants;
mod link;
mod losses;
mod majority;
mod memory;
mod newer;
mod nodes;
mod offsets;
mod oracle;
mod policies;
mod poll;
mod postgres;
mod random;
mod readers;
mod removal;
mod run;
mod sabotage;
mod scenario;
mod seeds;
mod shadow;
mod sightings;
mod staging;
mod story;
mod surveys;
mod webhooks;
mod wire;
mod workload;
mod world;

/// Seeds that once found a bug. A change in how scenarios are drawn changes what a seed does, so
/// unit tests preserve the original cases as far as possible.
const REGRESSIONS: [u64; 19] = [
    37,    // a start relied on a file that a power loss took back
    504, // a probe was repeated without a pause: `a_probe_that_is_not_accepted_waits_like_any_send`
    757, // a deleted topic was not missed: `feeds_are_told_once_that_their_destination_is_gone`
    951, // as 37
    1217, // nor made again: `a_topic_that_no_feed_began_in_is_made_again`
    567, // a wrong range passed for retention: `a_restart_papers_over_no_foreign_message`
    968, // and retention for another history: the same test
    1344, // after a restart, a lagging follower passed for a capture's lost tail
    1994, // a feed starved: `no_poll_waits_for_more_room_than_there_is`
    2322, // a position in no file: `a_kill_between_the_files_of_moved_feeds_loses_none`
    2683, // `the_copies_of_a_file_that_was_empty_come_first_even_if_it_was_renamed_later`
    3488, // a server that was starting passed for one that cannot return its messages
    4493, // a second copy of a log that had been empty was read beside its original
    6806, // a refill began in a partition whose only message had expired
    13202, // an expiry that was set during a resume passed for a crash
    15008, // as 6806, for the copy of a new upstream topic
    18048, // as 567, by a server that was starting
    18703, // `a_replaced_destination_is_lost_only_if_a_feed_began_in_the_old_one`
    20133, // `latest_starts_after_a_single_message`
];

/// These seeds have found a send to a destination that was still starting, two feeds that kept an
/// outdated status after refused sends, a lag that was never renewed, and a lost copy that a
/// restart took for intact.
#[test]
fn seeds_that_have_found_faults_pass() {
    for seed in [2_302, 4_273, 18_361, 19_569, 25_866] {
        run::run(seed, false);
    }
}

/// These have found sends that continued the log of a former primary, or of a follower during an
/// election.
#[test]
fn seeds_that_have_found_a_wrong_end_of_the_destination_pass() {
    [1755, 2175, 3365].into_iter().for_each(|seed| _ = run::run(seed, false));
}

#[test]
fn every_seed_ends_with_nothing_lost_and_nothing_twice() {
    if let Some(seed) = seeds::variable("SEED") {
        let figures = run::run(seed, true);
        eprintln!("seed {seed}: {} steps, {} faults", figures.steps, figures.faults);
        return;
    }
    seeds::run_all();
}

/// A log with one byte was copied and truncated, and then began with the same byte again.
#[test]
fn the_copy_of_a_log_without_a_whole_line_is_sent_first() {
    seeds::run_one(4513);
}

#[test]
fn seeds_that_found_something_find_nothing_more() {
    for seed in REGRESSIONS {
        seeds::run_one(seed);
    }
}

/// Unlike the [`REGRESSIONS`], these need the variations of the scenario that their numbers select.
#[test]
fn seeds_that_found_faults_around_ended_logs() {
    // A crash replaced only a skipped message, whose gap then covered the new one.
    seeds::run_one(4253);
    seeds::run_one(15_671);
    // The check of a stopped feed's copy made a starting server pass for a purged one.
    seeds::run_one(9081);
    // A stop was forgotten after its feed had moved back to a lost tail.
    seeds::run_one(13_316);
    seeds::run_one(15_922);
    // A feed that was forgotten right after a start still showed its position as durable.
    seeds::run_one(26_355);
}

/// While both followers lag, the primary's last messages look like a tail that they have lost.
#[test]
fn a_feed_that_waits_for_a_majority_of_the_destination_continues_once_it_has_caught_up() {
    seeds::run_one(1201);
    seeds::run_one(5237);
}

#[test]
fn a_seed_decides_everything() {
    for seed in 0..20 {
        let [one, two] = [(); 2].map(|()| run::run(seed, false));
        assert_eq!((one.digest, one.steps), (two.digest, two.steps), "seed {seed}");
    }
}
