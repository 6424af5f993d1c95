//! A large group: what a change of membership moves, and the load on etcd. `tuning.md` has the
//! figures.

use super::etcd::Load;
use super::host::{Disk, Habits};
use super::oracle;
use super::state::{Config, MIRROR, Position, Upstream};
use super::world::World;
use crate::batch::SourceKey;
use crate::coordination::Key;
use crate::coordination::store::{LeaseId, Write};
use crate::sim::seeds::{show, variable};

const DAEMONS: usize = 50;
const TOPICS: usize = 100;
/// Unless `PARTITIONS` gives another number.
const PARTITIONS: u64 = 10_000;
const LEASE: u64 = 10_000;
/// The pace of progress is that of the group, however often shards save.
const HABITS: Habits =
    Habits { lease: LEASE, save_interval: 12_500, drain: 100, is_erratic: false };

/// The daemons join while there is no partition, and are then given equal shares.
fn balanced_group(partitions: usize) -> World {
    let mut upstream = Upstream::new(TOPICS, 0);
    upstream.is_busy = false;
    let mut world = World::new(0, upstream, HABITS, true);
    let config = Config::from([(SourceKey::from(MIRROR), TOPICS)]);
    for _ in 0..DAEMONS {
        let n = world.add_machine(config.clone(), Disk::default());
        world.start(n);
    }
    world.run_for(LEASE / 2);
    let ids: Vec<LeaseId> = world.hosts().filter_map(|host| host.member.id()).collect();
    let upstream = Upstream::new(TOPICS, (partitions / TOPICS) as u32);
    let position = Position::default().changed(false);
    let mut writes = Vec::new();
    for (unit, id) in upstream.units(&MIRROR.into(), TOPICS).into_iter().zip(ids.iter().cycle()) {
        writes.push(Write::Put(Key::State(unit.clone()), position.record(&unit).encode(), None));
        writes.push(Write::Put(Key::Owner(unit), id.to_string().into(), Some(*id)));
    }
    world.etcd.write(writes);
    world.run_for(1_000);
    assert!(world.is_balanced(partitions));
    world
}

/// Runs for this many seconds. Returns the load of one second, rounded up.
fn steady(world: &mut World, name: &str, seconds: u64) -> Load {
    world.etcd.load = Load::default();
    world.run_for(seconds * 1_000);
    let Load { renewals, transactions, conflicts, writes } = world.etcd.load;
    let [renewals, transactions, conflicts, writes] =
        [renewals, transactions, conflicts, writes].map(|count| count.div_ceil(seconds));
    show(&format!(
        "{name}: {renewals} renewals, {transactions} transactions, {writes} writes a second"
    ));
    Load { renewals, transactions, conflicts, writes }
}

/// Runs until the group is balanced again. It needs `least` moves and may take `limit` ms.
fn rebalance(world: &mut World, name: &str, units: usize, (least, limit): (usize, u64)) {
    world.etcd.load = Load::default();
    world.oracle.claims = 0;
    let time = world.run_until(limit, |world| world.oracle.claims > 0 && world.is_balanced(units));
    let time = time.unwrap_or_else(|| panic!("{name}: no balance within {limit} ms"));
    world.run_for(1_000);
    let Load { transactions, conflicts, writes, .. } = world.etcd.load;
    let moves = world.oracle.claims;
    show(&format!(
        "{name}: {moves} moves of at least {least} in {time} ms; \
         {transactions} transactions, of which {conflicts} conflicts; {writes} writes"
    ));
    assert_eq!(moves, least as u64, "{name}");
    // The last save, the release, the claim and the first save; and the keys of members.
    assert!(writes <= 4 * moves + 2, "{name}");
    assert!(transactions <= moves / 10 + 20 * DAEMONS as u64, "{name}");
    oracle::check_senders(world.senders());
}

fn check_sizes(world: &World, partitions: usize) {
    let sizes = world.etcd.keys().map(|(key, stored)| (key.to_string().len(), stored.value.len()));
    let (keys, values) = sizes.fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1));
    let keys = keys / partitions;
    let values = values / partitions;
    show(&format!("for each partition: {keys} bytes of keys, {values} bytes of values"));
    assert!(keys + values <= 640);
}

#[test]
fn a_large_group_moves_the_least_and_writes_little() {
    let partitions = variable("PARTITIONS").unwrap_or(PARTITIONS) as usize / TOPICS * TOPICS;
    show(&format!("{DAEMONS} daemons, {partitions} partitions"));
    let mut world = balanced_group(partitions);
    check_sizes(&world, partitions);
    let idle = steady(&mut world, "idle", 10);
    assert!(idle.transactions == 0 && idle.renewals <= 21);

    let load =
        |world: &World, n: usize| world.machines[n].host.as_ref().map_or(0, |it| it.feeds.len());
    let n = world.add_machine(world.machines[0].config.clone(), Disk::default());
    world.start(n);
    rebalance(&mut world, "join", partitions, (partitions / (DAEMONS + 1), 3_000));
    let least = load(&world, 1);
    world.order(1, |host| host.member.leave());
    rebalance(&mut world, "leave", partitions, (least, 3_000));
    let least = load(&world, 2);
    world.end(2);
    rebalance(&mut world, "kill", partitions, (least, LEASE + 2_000));

    world.start(2);
    rebalance(&mut world, "restart", partitions, (partitions / DAEMONS, 3_000));
    world.upstream.is_busy = true;
    world.run_for(HABITS.save_interval);
    world.upstream.is_busy = false;
    // Each member has progress left to write for the whole time.
    let busy = steady(&mut world, "busy", 25);
    assert!(busy.conflicts == 0 && busy.transactions <= 5 && (200..=250).contains(&busy.writes));
}
