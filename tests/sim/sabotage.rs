//! Tests the simulator itself: it must catch each planted bug.

use crate::sabotage::{Sabotage, choose};

use crate::sim::scenario::is_far;
use crate::sim::seeds::{self, Outcome};

/// The bugs that the ordinary seeds must catch. The others need the scenarios of their own tests.
const BUGS: [Sabotage; 15] = [
    Sabotage::AckBeforeDurable,
    Sabotage::WindowOfTwo,
    Sabotage::HeadCutAsIs,
    Sabotage::LsnPerRow,
    Sabotage::OffByOneResume,
    Sabotage::ResetOnCorruptState,
    Sabotage::RetryOfUnknown,
    Sabotage::FsyncRetried,
    Sabotage::BreakerCountsDisconnects,
    Sabotage::StaleWatermarkAfterAbandon,
    Sabotage::LateAppendIgnored,
    Sabotage::EmptyAnswerIsReset,
    Sabotage::ForkNotNoticed,
    Sabotage::KeepaliveInTransaction,
    Sabotage::AckedResentAnew,
];

/// Seeds within which each has to be caught.
const WITHIN: u64 = 2000;

/// The first seed that fails with this fault in the program, and why.
fn catch(sabotage: Sabotage) -> Option<(u64, String)> {
    (0..WITHIN).find_map(|seed| {
        choose(Some(sabotage));
        let outcome = seeds::attempt(seed);
        choose(None);
        match outcome {
            Outcome::Failed(why) => Some((seed, why)),
            Outcome::Passed(_) => None,
        }
    })
}

#[test]
fn every_broken_program_is_caught() {
    let caught = seeds::on_all_cores(BUGS.len(), |number| {
        let sabotage = BUGS[number];
        (sabotage, catch(sabotage))
    });
    let mut escaped = Vec::new();
    for (sabotage, catch) in caught {
        match catch {
            Some((seed, why)) => {
                let why = seeds::first_words(&why, 100);
                seeds::show(&format!("{:28} seed {seed:4}: {why}", format!("{sabotage:?}")));
            }
            None => escaped.push(sabotage),
        }
    }
    assert!(escaped.is_empty(), "not caught within {WITHIN} seeds: {escaped:?}");
}

#[test]
fn most_distant_mirrors_read_ahead_and_a_broken_join_is_caught() {
    choose(Some(Sabotage::OverlapKept));
    let outcomes = (0..).filter(|seed| is_far(*seed)).take(10).map(seeds::attempt);
    let caught = outcomes.filter(|outcome| matches!(outcome, Outcome::Failed(_))).count();
    assert!(caught > 5, "{caught} of 10 seeds have joined a range");
}

#[test]
#[ignore = "a part of every_seed"]
fn seeds_that_read_ahead() {
    seeds::run_those(is_far);
}
