//! Breaks each rule of the judge in turn, and requires that a story or a seed fails in each engine.

use crate::sabotage::{self, Sabotage};

use crate::sim::histories::directed::STORIES;
use crate::sim::histories::engine::Engine;
use crate::sim::histories::random::run_seed;
use crate::sim::seeds;

const BUGS_OF_BOTH_ENGINES: [Sabotage; 8] = [
    Sabotage::ForkNotNoticed,
    Sabotage::EmptyAnswerIsReset,
    Sabotage::StartFallIgnored,
    Sabotage::AppendTimeIgnored,
    Sabotage::ContradictionUnconfirmed,
    Sabotage::MinorityShowsStart,
    Sabotage::MinorityShowsFork,
    Sabotage::MinorityConfirmsPurge,
];

/// Returns the first story or seed that fails, and why.
fn find_failure(engine: Engine) -> Option<(String, String)> {
    let in_story = STORIES.iter().find_map(|story| {
        Some((story.name.to_owned(), seeds::quietly(|| (story.run)(engine)).err()?))
    });
    let in_seed = |seed| {
        let why = seeds::quietly(|| run_seed(engine, seed)).err()?;
        Some((format!("seed {seed}"), why))
    };
    in_story.or_else(|| (0..100).find_map(in_seed))
}

fn assert_all_are_caught(engine: Engine, bugs: &[Sabotage]) {
    let escaped = seeds::on_all_cores(bugs.len(), |number| {
        let bug = bugs[number];
        sabotage::choose(Some(bug));
        let failure = find_failure(engine);
        sabotage::choose(None);
        let Some((place, why)) = failure else { return Some(bug) };
        seeds::show(&format!("{engine:?}, {bug:?}, {place}: {}", seeds::first_words(&why, 100)));
        None
    });
    assert_eq!(Vec::from_iter(escaped.into_iter().flatten()), []);
}

#[test]
fn each_is_caught_in_a_plain_mirror() {
    // Only a plain mirror has the policy `"follow"`.
    let own = [Sabotage::OlderTopicFollowed];
    assert_all_are_caught(Engine::Plain, &[&BUGS_OF_BOTH_ENGINES[..], &own].concat());
}

#[test]
fn each_is_caught_in_a_routed_mirror() {
    assert_all_are_caught(Engine::Routed, &BUGS_OF_BOTH_ENGINES);
}
