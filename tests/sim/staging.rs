//! Runs the ordinary seeds with a destination whose connections limit every send, so that the
//! mirror stages its sends. [`super::wire`] models the frames that lack their last byte.

use crate::sabotage::{Sabotage, choose};

use crate::sim::run::run_with_narrow_windows;
use crate::sim::seeds;

/// Whether the destination of this seed runs server 0.9.
fn may_stage(seed: u64) -> bool {
    seed & 2 == 0
}

#[test]
fn staged_sends_are_copied_once_under_every_fault() {
    // Only a destination of server 0.9 is interesting, so the numbers skip the other seeds.
    seeds::run_trials(60, |number| _ = run_with_narrow_windows(number / 2 * 4 + number % 2));
}

#[test]
fn sends_are_staged_completed_and_discarded_only_at_server_0_9() {
    let figures = seeds::on_all_cores(24, |seed| run_with_narrow_windows(seed as u64));
    let (old, new): (Vec<_>, Vec<_>) = (0..).zip(figures).partition(|(seed, _)| may_stage(*seed));
    assert!(new.iter().all(|(_, sends)| sends.staged == 0), "{new:?}");
    let completing = old.iter().filter(|(_, sends)| sends.completed > 0).count();
    let discarding = old.iter().filter(|(_, sends)| sends.staged > sends.completed).count();
    assert!(completing >= 6 && discarding >= 2, "{old:?}");
}

#[test]
fn a_staged_send_that_is_completed_too_early_is_caught() {
    choose(Some(Sabotage::StagedSendCompletedEarly));
    let mut seeds = (0..24).filter(|seed| may_stage(*seed));
    let why = seeds.find_map(|seed| seeds::quietly(|| run_with_narrow_windows(seed)).err());
    assert!(why.as_ref().is_some_and(|why| matches!(why.get(..3), Some("I1:" | "I2:"))), "{why:?}");
}
