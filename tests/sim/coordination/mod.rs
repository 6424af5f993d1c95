//! The members of a group on virtual time, against a model of etcd. One seed decides everything.
//!
//! ```text
//! cargo test --lib sim::coordination                   CI's seeds and sizes
//! SEED=n cargo test --lib coordination::no_seed        replays one seed and prints its story
//! SEEDS=n FIRST_SEED=m …                               other seeds
//! PARTITIONS=100000 cargo test --lib scale::a_large    the figures of tuning.md
//! ```

mod command;
mod etcd;
mod faults;
mod host;
mod oracle;
mod rules;
mod scale;
mod state;
mod world;

use self::faults::Fault;
use self::host::{Disk, Habits};
use self::state::{Config, Upstream};
use self::world::World;
use crate::coordination::store::{Txn, Write};
use crate::sabotage::{Sabotage, choose};
use crate::sim::seeds::{self, first_words, quietly, variable};

const SEEDS: u64 = 100;

/// A transaction, for the story.
fn describe(txn: &Txn) -> String {
    let writes = txn.writes.iter().map(|write| match write {
        Write::Put(key, value, _) if value.starts_with(b"{") => {
            format!("puts {key} {}", String::from_utf8_lossy(value))
        }
        Write::Put(key, ..) => format!("puts {key}"),
        Write::Delete(key) => format!("deletes {key}"),
    });
    writes.collect::<Vec<_>>().join(", ")
}

#[test]
fn no_seed_runs_a_unit_twice_or_loses_its_state() {
    if let Some(seed) = variable("SEED") {
        faults::run(seed, true);
        return;
    }
    let first = variable("FIRST_SEED").unwrap_or(0);
    let count = variable("SEEDS").unwrap_or(SEEDS);
    let attempt = |n: usize| quietly(|| faults::run(first + n as u64, false));
    let mut failed = Vec::new();
    let mut untried = Fault::ALL.to_vec();
    for (seed, outcome) in (first..).zip(seeds::on_all_cores(count as usize, attempt)) {
        match outcome {
            Ok(figures) => untried.retain(|fault| !figures.faults.contains(fault)),
            Err(why) => failed.push(format!("SEED={seed}: {}", first_words(&why, 200))),
        }
    }
    assert!(
        failed.is_empty(),
        "replay one: SEED=n cargo test --lib coordination::no_seed\n{}",
        failed.join("\n")
    );
    assert!(untried.is_empty() || count < SEEDS, "no seed has {untried:?}");
}

#[test]
fn a_seed_decides_everything_in_a_group() {
    for seed in 0..3 {
        assert_eq!(faults::run(seed, false), faults::run(seed, false), "seed {seed}");
    }
}

#[test]
fn every_broken_member_is_caught() {
    let bugs = [
        (Sabotage::WriteWithoutOwner, "by a former owner"),
        (Sabotage::WriteWithoutRevision, "goes back"),
        (Sabotage::LeaseWithoutMargin, "two members may send"),
        (Sabotage::ClaimBesideRival, "two configurations"),
    ];
    let caught = seeds::on_all_cores(bugs.len(), |n| {
        let (bug, words) = bugs[n];
        choose(Some(bug));
        let fails =
            |seed: &u64| quietly(|| faults::run(*seed, false)).is_err_and(|it| it.contains(words));
        (bug, (0..10 * SEEDS).find(fails))
    });
    seeds::show(&format!("caught by these seeds: {caught:?}"));
    assert!(caught.iter().all(|(_, seed)| seed.is_some()));
}

#[test]
fn large_checkpoints_are_split_over_requests() {
    let upstream = Upstream { checkpoint_bytes: 600_000, ..Upstream::new(0, 0) };
    let habits = Habits { lease: 2_000, save_interval: 1_000, drain: 0, is_erratic: false };
    let mut world = World::new(0, upstream, habits, false);
    let config: Config = ["a", "b", "c"].map(|source| (source.into(), 0)).into();
    let n = world.add_machine(config, Disk::default());
    world.start(n);
    world.run_for(1_500);
    assert!(world.is_balanced(3));
    for (unit, position) in world.hosts().flat_map(|host| &host.feeds) {
        assert_eq!((oracle::stored(&world.etcd, unit), position.sequence), (Some(*position), 2));
    }
}
