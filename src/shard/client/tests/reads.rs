//! What the answers to waits prove, and polls at a server without room.

use std::time::Duration;

use super::rig::{LIMIT, Rig, TIMEOUT, poll};
use super::{ROUTE, reject};
use crate::batch::TopicName;
use crate::loopback::{Fault, Scope};
use crate::shard::event::Failure;
use crate::shard::wait::{Finding, Wait, WaitCommand, WaitId};

const WAIT: Duration = Duration::from_secs(5);
const MOMENT: Duration = Duration::from_millis(20);

/// A client that has routes to the three empty partitions, and waits for these.
fn waiting_for(partitions: &[u32], prepare: impl FnOnce(&mut Rig)) -> Rig {
    let mut rig = Rig::new().ready();
    (0..3).for_each(|partition| _ = rig.ask(&poll(partition)).expect("an empty log"));
    prepare(&mut rig);
    let (topic, now) = (TopicName::new("s", "t"), rig.now);
    let targets = partitions.iter().map(|partition| (*partition, 0)).collect();
    let wait = Wait { id: WaitId(1), topic, targets, duration: WAIT };
    rig.client().handle_long_poll_command(now, WaitCommand::Start(wait));
    rig.pass(MOMENT);
    rig
}

#[test]
fn partitions_are_idle_once_every_primary_has_waited_in_vain() {
    let mut rig = waiting_for(&[0, 1, 2], |_| ());
    rig.fault(Fault::Slow(WAIT), Scope::polls().partition(2), 1);
    rig.pass(WAIT);
    assert_eq!(rig.waited, []);
    rig.pass(WAIT);
    assert_eq!(rig.waited, [Ok([0, 1, 2].map(|id| (id, Finding::Idle)).to_vec())]);
}

#[test]
fn an_early_answer_says_nothing_of_the_partitions_that_it_leaves_out() {
    let mut rig = waiting_for(&[0, 1], |rig| rig.core.behaviour().longest_wait = WAIT / 2);
    rig.pass(WAIT);
    assert_eq!(rig.waited, [Ok(vec![])]);

    let mut rig = waiting_for(&[0, 1], |_| ());
    rig.pass(WAIT - 5 * MOMENT);
    assert_eq!(rig.send(1), Ok(0));
    rig.pass(WAIT);
    assert_eq!(rig.waited, [Ok(vec![(1, Finding::Messages)])]);
}

#[test]
fn a_poll_without_room_is_repeated_on_its_route_until_its_timeout() {
    let mut rig = Rig::new().ready();
    rig.ask(&poll(0)).expect("an empty log");
    let (routes, since) = (rig.core.requests(ROUTE), rig.now);
    rig.fault(reject(90, false), Scope::polls(), 3);
    rig.ask(&poll(0)).expect("an empty log");
    assert!(rig.now - since >= Duration::from_millis(50 + 100 + 200));
    let since = rig.now;
    rig.fault(reject(90, false), Scope::polls(), 20);
    assert_eq!((rig.ask(&poll(0)).err(), rig.now - since), (Some(Failure::Refused(58)), TIMEOUT));
    assert_eq!(rig.core.requests(ROUTE), routes);
}

#[test]
fn refused_polls_take_the_place_of_those_that_end() {
    let mut rig = waiting_for(&[0], |_| ());
    rig.fault(reject(90, false), Scope::polls(), 9);
    rig.core.behaviour().reorder_reads = false;
    (0..10).for_each(|_| _ = rig.start(&poll(0), LIMIT));
    rig.pass(MOMENT);
    assert_eq!(rig.events.len(), 10, "the first pause is longer");
    (0..10).for_each(|_| _ = rig.replied().expect("an empty log"));
    assert_eq!(rig.waited, []);
}

#[test]
fn a_wait_gives_way_to_a_poll_at_its_node() {
    let mut rig = waiting_for(&[0], |rig| rig.core.behaviour().parked_per_session = 1);
    let since = rig.now;
    rig.ask(&poll(0)).expect("an empty log");
    assert_eq!(rig.waited, [Err(Failure::Refused(90))]);
    assert!(rig.now - since < 5 * MOMENT);
}
