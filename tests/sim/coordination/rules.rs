//! Tests the rules that a group member follows one at a time, each in a small group without random
//! faults.

use super::host::{Condition, Disk, Habits};
use super::state::{self, Config, MIRROR, Position, Upstream};
use super::world::World;
use crate::coordination::store::{Entry, LeaseId, Reply, Request, Update, Write};
use crate::coordination::{Key, LocalState, Member, Offer, Output, Profile, SaveId, Unit, View};
use crate::time::Millis;

const LEASE: u64 = 2_000;
const SOUND: Condition = Condition::SOUND;
const LOCKED_OUT: Condition = Condition { can_log_in: Some(false), fails: |_| true, ..SOUND };

/// Members that share the six partitions of a mirror, after all have joined.
fn group(conditions: &[Condition]) -> World {
    let habits = Habits { lease: LEASE, save_interval: 100, drain: 10, is_erratic: false };
    let mut world = World::new(0, Upstream::new(1, 6), habits, false);
    conditions.iter().for_each(|condition| join(&mut world, *condition));
    world.run_for(LEASE);
    world
}

fn join(world: &mut World, condition: Condition) {
    let n = world.add_machine(Config::from([(MIRROR.into(), 1)]), Disk::default());
    world.start(n);
    set(world, n, condition);
}

fn set(world: &mut World, n: usize, condition: Condition) {
    world.order(n, |host| host.condition = Some(condition));
}

fn loads(world: &World) -> Vec<usize> {
    world.hosts().map(|host| host.feeds.len()).collect()
}

#[track_caller]
fn assert_stays(world: &mut World, time: u64, expected: &[usize]) {
    assert_eq!(world.run_until(time, |it| loads(it) != expected), None, "{:?}", loads(world));
}

#[track_caller]
fn assert_reaches(world: &mut World, time: u64, expected: &[usize]) {
    assert!(world.run_until(time, |it| loads(it) == expected).is_some(), "{:?}", loads(world));
}

#[test]
fn a_member_takes_units_only_once_its_probe_succeeds() {
    let mut world = group(&[SOUND]);
    join(&mut world, Condition { can_log_in: None, ..SOUND });
    assert_stays(&mut world, LEASE, &[6, 0]);
    set(&mut world, 1, LOCKED_OUT);
    assert_stays(&mut world, 5 * LEASE, &[6, 0]);
    set(&mut world, 1, SOUND);
    assert_reaches(&mut world, LEASE, &[3, 3]);
}

#[test]
fn a_lasting_fault_of_one_member_moves_its_units_and_a_short_one_does_not() {
    let mut world = group(&[SOUND, SOUND]);
    for (condition, time) in [(LOCKED_OUT, LEASE / 2), (SOUND, LEASE), (LOCKED_OUT, LEASE / 2)] {
        set(&mut world, 1, condition);
        assert_stays(&mut world, time, &[3, 3]);
    }
    assert_reaches(&mut world, LEASE, &[6, 0]);
}

#[test]
fn a_fault_of_all_members_moves_nothing_and_leaves_no_unit_without_an_owner() {
    let mut world = group(&[SOUND, SOUND]);
    (0..2).for_each(|n| set(&mut world, n, LOCKED_OUT));
    join(&mut world, LOCKED_OUT);
    assert_stays(&mut world, 5 * LEASE, &[3, 3, 0]);
    world.end(0);
    assert_reaches(&mut world, 2 * LEASE, &[3, 3]);
}

#[test]
fn a_fault_that_the_probe_misses_keeps_a_member_out_for_longer_each_time() {
    let mut world = group(&[SOUND, Condition { fails: |_| true, ..SOUND }]);
    for penalty in [6 * LEASE, 12 * LEASE] {
        assert_reaches(&mut world, 3 * LEASE, &[6, 0]);
        assert_stays(&mut world, penalty - LEASE, &[6, 0]);
        assert_reaches(&mut world, 2 * LEASE, &[3, 3]);
    }
}

#[test]
fn a_partition_that_fails_everywhere_moves_alone() {
    let condition = Condition { fails: |unit| unit.partition == Some(0), ..SOUND };
    let mut world = group(&[condition; 3]);
    let is_skewed = |it: &World| loads(it).iter().any(|load| !(1..=3).contains(load));
    assert_eq!(world.run_until(30 * LEASE, is_skewed), None, "{:?}", loads(&world));
}

#[test]
fn a_member_with_a_stuck_shard_ends_its_lease_unless_it_is_alone() {
    let mut world = group(&[Condition { is_live: false, ..SOUND }]);
    let id = |world: &World| world.hosts().next().and_then(|host| host.member.id());
    let first = id(&world);
    assert_stays(&mut world, 3 * LEASE, &[6]);
    join(&mut world, SOUND);
    assert!(world.run_until(LEASE, |it| id(it) != first).is_some());
}

#[test]
fn a_source_stops_although_a_full_etcd_refuses_its_release() {
    let mut world = group(&[SOUND]);
    world.etcd.is_full = true;
    world.order(0, |host| host.config.clear());
    let is_gone = |it: &World| it.hosts().all(|host| !host.member.has(MIRROR));
    assert!(world.run_until(2 * LEASE, is_gone).is_some());
}

/// One member that owns one partition. Its transactions take effect when the test says so.
struct Owner {
    member: Member,
    view: View,
    unit: Unit,
    open: Option<Vec<Write>>,
    saved: Vec<SaveId>,
}

impl Owner {
    fn new(is_exact: bool) -> Owner {
        let upstream = Upstream::new(1, 1);
        let source = MIRROR.into();
        let unit = upstream.units(&source, 1).remove(0);
        let mut member = Member::new(Profile::default(), std::time::Duration::from_secs(10));
        let topics = upstream.selector(MIRROR, 1);
        let mut offer = Offer::new(source.clone(), String::new(), topics, LocalState::Cache);
        offer.is_exact = is_exact;
        member.offer(offer);
        let mut owner = Owner { member, view: View::default(), unit, open: None, saved: vec![] };
        let record = Position::default().changed(false).record(&owner.unit).encode();
        owner.apply(vec![
            Write::Put(Key::Source(source), "{}".into(), None),
            Write::Put(Key::State(owner.unit.clone()), record, None),
        ]);
        owner.commit_all();
        assert_eq!(owner.member.owned(MIRROR).count(), 1);
        owner
    }

    fn apply(&mut self, writes: Vec<Write>) {
        let revision = self.view.revision + 1;
        let entry = |write| match write {
            Write::Put(key, value, _) => Entry { key, revision, value: Some(value) },
            Write::Delete(key) => Entry { key, revision, value: None },
        };
        let entries = writes.into_iter().map(entry).collect();
        let units = self.view.apply(Update { is_complete: false, revision, entries });
        self.member.handle_update(Millis(0), &self.view, &units);
    }

    fn poll(&mut self) {
        for output in self.member.poll(Millis(0), &self.view).0 {
            match output {
                Output::Request(Request::Grant(_)) => {
                    self.member.handle_reply(Millis(0), Reply::Granted(Ok(LeaseId(1))));
                }
                Output::Request(Request::Commit(txn)) => self.open = Some(txn.writes),
                Output::Saved(id, result) => self.saved.push(result.map(|()| id).unwrap()),
                _ => {}
            }
        }
    }

    fn commit_all(&mut self) {
        for _ in 0..10 {
            if let Some(writes) = self.open.take() {
                self.apply(writes);
                self.member.handle_reply(Millis(0), Reply::Committed(Ok(Some(self.view.revision))));
            }
            self.poll();
        }
    }

    fn save(&mut self, id: SaveId, sequence: u64, needed: u64) {
        let entry = (self.unit.clone(), Position { sequence, needed, is_clean: false });
        self.member.save(id, state::file(&self.unit.source, &[entry], 8));
        self.poll();
    }
}

#[test]
fn progress_waits_for_etcd_only_if_the_destination_cannot_tell_it() {
    for (is_exact, at_once) in [(true, vec![1]), (false, vec![])] {
        let mut owner = Owner::new(is_exact);
        owner.save(1, 2, 1);
        assert_eq!(owner.saved, at_once);
        owner.commit_all();
        assert_eq!(owner.saved, [1]);
    }
}

#[test]
fn a_save_is_not_confirmed_before_an_earlier_one_of_the_same_unit() {
    let mut owner = Owner::new(true);
    owner.save(1, 2, 2);
    owner.save(2, 3, 2);
    assert!(owner.saved.is_empty(), "the progress includes the change that etcd lacks");
    owner.commit_all();
    assert_eq!(owner.saved, [1, 2]);
}
