//! What the answers to waits prove, and polls at a server without room.

use std::time::Duration;

use super::rig::{LIMIT, Rig, TIMEOUT, poll, send};
use super::{REPLICA_IDS, ROUTE, reject};
use crate::batch::TopicName;
use crate::iggy_client::client::{MAX_IN_FLIGHT, MAX_SKIPPED_REPLY_BYTES};
use crate::iggy_client::event::Failure;
use crate::iggy_client::wait::{Finding, Wait, WaitCommand, WaitId, WaitLimit};
use crate::iggy_wire::{Request, SendTo};
use crate::loopback::{Fault, Scope};

const WAIT: Duration = Duration::from_secs(5);
const MOMENT: Duration = Duration::from_millis(20);

/// A client that has routes to the three empty partitions, and waits for these at node 0.
fn waiting_for(partitions: &[u32], prepare: impl FnOnce(&mut Rig)) -> Rig {
    let mut rig = Rig::new().ready();
    rig.core.nodes().set_primary(Some(0));
    (0..3).for_each(|partition| _ = rig.ask(&poll(partition)).expect("an empty log"));
    prepare(&mut rig);
    start_wait(&mut rig, partitions, WaitLimit::Keep(4096));
    rig
}

fn start_wait(rig: &mut Rig, partitions: &[u32], limit: WaitLimit) {
    let topic = TopicName::new("s", "t");
    let now = rig.now;
    let targets = partitions.iter().map(|partition| (*partition, 0)).collect();
    let wait =
        Wait { id: WaitId(1), topic, primary: REPLICA_IDS[0], targets, limit, duration: WAIT };
    rig.client().handle_long_poll_command(now, WaitCommand::Start(wait));
    rig.pass(MOMENT);
}

#[test]
fn partitions_are_idle_once_the_server_has_waited_in_vain() {
    let mut rig = waiting_for(&[0, 1, 2], |_| ());
    assert_eq!(rig.waited, []);
    rig.pass(WAIT);
    assert_eq!(rig.waited, [Ok([0, 1, 2].map(|id| (id, Finding::Idle)).to_vec())]);
}

#[test]
fn an_early_answer_shows_no_partition_to_be_idle() {
    let mut rig = waiting_for(&[0, 1], |rig| rig.core.behaviour().longest_wait = WAIT / 2);
    rig.pass(WAIT);
    assert_eq!(rig.waited, [Ok(vec![])]);

    let mut rig = waiting_for(&[0, 1, 2], |_| ());
    assert_eq!(rig.send(1), Ok(0));
    rig.pass(MOMENT);
    start_wait(&mut rig, &[1], WaitLimit::Discard(4096));
    let [Ok(kept), Ok(discarded)] = &rig.waited[..] else { panic!("{:?}", rig.waited) };
    assert!(matches!(kept[..], [(1, Finding::Messages { kept: Some(_), .. })]));
    assert!(matches!(discarded[..], [(1, Finding::Messages { bytes: 1.., kept: None })]));
}

#[test]
fn a_wait_names_the_partitions_that_have_another_primary() {
    let mut rig = Rig::new().ready();
    (0..3).for_each(|partition| _ = rig.ask(&poll(partition)).expect("an empty log"));
    start_wait(&mut rig, &[0, 1, 2], WaitLimit::Keep(4096));
    let others = [1, 2].map(|id| (id, Finding::OtherPrimary(REPLICA_IDS[id as usize]))).to_vec();
    assert_eq!(rig.waited, [Ok(others)]);
}

#[test]
fn a_poll_without_room_is_repeated_on_its_route_until_its_timeout() {
    let mut rig = Rig::new().ready();
    rig.ask(&poll(0)).expect("an empty log");
    let routes = rig.core.requests(ROUTE);
    let since = rig.now;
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

#[test]
fn reads_beyond_the_limit_of_a_socket_wait_for_earlier_replies() {
    let mut rig = Rig::new().ready();
    rig.fault(Fault::Slow(WAIT / 5), Scope::any(), u32::MAX);
    let lookup = Request::Topic { stream: "s".into(), topic: "t".into() };
    let before = rig.written.len();
    (0..3 * MAX_IN_FLIGHT).for_each(|_| _ = rig.start(&lookup, LIMIT));
    rig.pass(MOMENT);
    assert_eq!(rig.written.len() - before, MAX_IN_FLIGHT);
    (0..3 * MAX_IN_FLIGHT).for_each(|_| _ = rig.replied().expect("a topic"));
}

#[test]
fn a_skipped_reply_fails_its_request_and_leaves_the_connection_open() {
    let mut rig = Rig::new().ready();
    rig.client().skip_oversize_replies(MAX_SKIPPED_REPLY_BYTES);
    rig.ask(&send(SendTo::Partition(1), 5000)).expect("an offset");
    rig.start(&poll(1), 1000);
    assert!(matches!(rig.replied(), Err(Failure::TooLarge { size: 5000.. })));
    assert_eq!(rig.send(1), Ok(1));
    assert_eq!(rig.core.open_sessions(), 1);
}
