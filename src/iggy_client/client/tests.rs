//! The client against the core of the loopback broker. The tests of the driver cover 0.9.

mod management;
mod reads;
mod rig;
mod staging;

use std::time::Duration;

use self::rig::{LIMIT, NODES, Rig, TIMEOUT, create_topic, poll, send};
use crate::batch::TopicName;
use crate::iggy_client::event::{ClientEvent, Failure};
use crate::iggy_client::wait::{Wait, WaitCommand, WaitId, WaitLimit};
use crate::iggy_wire::frame::{OP_LOGOUT, OP_REGISTER, OP_SEND};
use crate::iggy_wire::{Reply, Request, SendTo, Verify};
use crate::loopback::{Fault, Scope, ServerVersion};
use crate::net::error::ConnFailure;
use crate::status::reason;

const LOGIN: u32 = 40;
const BIND: u32 = 15;
/// The ids by which routes name the broker's three nodes.
const REPLICA_IDS: [u8; 3] = [3, 0, 29];
const ROUTE: u32 = 105;

fn sends(rig: &Rig) -> Vec<&Vec<u8>> {
    rig.written.iter().filter(|frame| frame[176] == OP_SEND).collect()
}

fn reject(code: u32, applied: bool) -> Fault {
    Fault::Reject { code, applied }
}

#[test]
fn the_dialect_is_found_remembered_and_found_again_after_an_upgrade() {
    let mut rig = Rig::new();
    let (old, new) = (ServerVersion::V0_9, ServerVersion::V0_10);
    for (version, logins) in [(new, 2), (new, 1), (old, 2), (old, 1), (new, 2)] {
        rig.core.set_server_version(version);
        let before = rig.core.requests(LOGIN);
        let seen = rig.connect().expect("a login");
        assert_eq!(seen.starts_with("0.10."), version == new, "{seen}");
        assert_eq!(rig.core.requests(LOGIN) - before, logins, "{version:?}");
        rig.close();
        assert_eq!((rig.down(), rig.core.open_sessions()), (ConnFailure::Closed, 0));
    }
}

#[test]
fn an_unknown_protocol_is_refused_with_both_versions() {
    let mut rig = Rig::new();
    rig.tamper = Box::new(|frame| frame[144..152].copy_from_slice(&[0, 0x34, 0, 0, 3, 0x30, 0, 0]));
    let error = rig.connect().expect_err("no dialect fits");
    assert_eq!(error.status_reason(reason::UPSTREAM_UNREACHABLE).code, "unknown_protocol");
    let text = error.to_string();
    assert!(text.contains("0.12.3 to 0.13.0") && text.contains("0.12.2 (server 0.10)"), "{text}");
    assert_eq!(rig.core.requests(LOGIN), 1);
}

#[test]
fn an_untested_server_is_logged_out_of() {
    let mut rig = Rig::new();
    rig.tamper = Box::new(|frame| {
        if let Some(at) = frame.windows(5).position(|bytes| bytes == b"0.10.") {
            frame[at + 3] = b'1';
        }
    });
    assert!(matches!(rig.connect(), Err(ConnFailure::UntestedServer { .. })));
    assert_eq!(rig.core.open_sessions(), 0);
}

#[test]
fn a_login_whose_reply_is_lost_leaves_one_session() {
    let mut rig = Rig::new();
    rig.tamper = Box::new(|frame| frame[200] ^= u8::from(frame[208] == OP_REGISTER));
    rig.connect().expect_err("no reply");
    rig.tamper = Box::new(|_| ());
    rig.connect().expect("the same login");
    assert_eq!(rig.core.open_sessions(), 1);
}

#[test]
fn one_session_serves_every_primary_and_routes_are_cached() {
    let mut rig = Rig::new().ready();
    for offset in 0..3 {
        (0..3).for_each(|partition| assert_eq!(rig.send(partition), Ok(offset)));
    }
    let Ok(Reply::Polled(polled)) = rig.ask(&poll(2)) else { panic!("no records") };
    assert_eq!(polled.scan(Verify::Full).expect("sound records").len(), 3);
    let counts = (rig.core.open_sessions(), rig.core.requests(BIND), rig.core.requests(ROUTE));
    assert_eq!(counts, (1, 2, 3));
    rig.pass(Duration::from_secs(100));
    assert_eq!(rig.send(1), Ok(3), "pings have renewed the lease");
}

#[test]
fn a_moved_primary_is_followed_although_a_node_has_an_old_view() {
    let mut rig = Rig::new().ready();
    assert_eq!(rig.send(1), Ok(0));
    rig.core.nodes().move_primary(1, 2);
    rig.core.nodes().set_named(1, Some(1));
    assert_eq!(rig.send(1), Ok(1));
    rig.core.nodes().move_primary(1, 0);
    assert!(matches!(rig.ask(&poll(1)), Ok(Reply::Polled(polled)) if polled.count == 2));
}

#[test]
fn nodes_behind_nat_are_found_among_the_configured_addresses() {
    let mut rig = Rig::new();
    let outside = ["nat:1", "nat:2", "nat:3"];
    rig.listeners = outside.into_iter().zip([0, 2, 1]).collect();
    rig.plan.addresses = outside.map(str::to_owned).into();
    let mut rig = rig.ready();
    (0..3).for_each(|partition| assert_eq!(rig.send(partition), Ok(0)));
    let before = sends(&rig).len();
    (0..3).for_each(|partition| assert_eq!(rig.send(partition), Ok(1)));
    assert_eq!(sends(&rig).len() - before, 3, "the addresses are known now");
}

#[test]
fn an_unreachable_primary_holds_only_its_own_partitions() {
    let mut rig = Rig::new().ready();
    rig.listeners.remove(NODES[1]);
    rig.start(&send(SendTo::Partition(1), 10), LIMIT);
    assert_eq!(rig.send(2), Ok(0));
    assert_eq!(rig.confirmed(), Err(Failure::Refused(58)));
    rig.start(&send(SendTo::Partition(1), 10), LIMIT);
    rig.pass(TIMEOUT / 2);
    rig.core.nodes().move_primary(1, 2);
    assert_eq!((rig.confirmed(), rig.stored(1)), (Ok(0), 1));
}

#[test]
fn requests_to_other_primaries_do_not_wait_for_those_to_an_unreachable_one() {
    let mut rig = Rig::new().ready();
    assert_eq!(rig.send(2), Ok(0));
    rig.listeners.remove(NODES[1]);
    // Each of them makes the client ask for the roster again, which takes long.
    rig.fault(Fault::Slow(Duration::from_secs(1)), Scope::others(), 1000);
    (0..20).for_each(|_| _ = rig.start(&poll(1), LIMIT));
    rig.pass(Duration::from_millis(1500));
    let began = rig.now;
    assert_eq!(rig.send(2), Ok(1));
    assert!(rig.now - began < Duration::from_millis(10), "{:?}", rig.now - began);
}

#[test]
fn a_home_node_that_keeps_an_old_view_does_not_hide_the_primary() {
    // The old primary is the home node itself, or one that is gone.
    for partition in [0, 1] {
        let mut rig = Rig::new().ready();
        rig.listeners.remove(NODES[1]);
        rig.core.nodes().move_primary(partition, 2);
        rig.core.nodes().set_named(0, Some(partition as usize));
        assert_eq!(rig.send(partition), Ok(0), "partition {partition}");
    }
}

#[test]
fn a_repeat_that_is_stuck_after_its_request_has_ended_ends_the_socket() {
    let mut rig = Rig::new().ready();
    rig.fault(Fault::Slow(TIMEOUT + Duration::from_secs(1)), Scope::sends(), 1);
    rig.start(&send(SendTo::Partition(0), 10), LIMIT);
    rig.pass(Duration::from_secs(9));
    rig.is_clogged = true;
    assert_eq!(rig.confirmed(), Ok(0));
    assert_eq!((rig.send(0), rig.down()), (Err(Failure::Lost), ConnFailure::Silent(TIMEOUT)));
}

#[test]
fn an_unknown_outcome_is_settled_by_the_identical_frame() {
    for fault in [reject(57, true), reject(57, false), Fault::DropReply, Fault::DropRequest] {
        let mut rig = Rig::new().ready();
        rig.fault(fault, Scope::sends(), 1);
        assert_eq!((rig.send(1), rig.stored(1)), (Ok(0), 1), "{fault:?}");
        assert!(matches!(sends(&rig)[..], [first, second] if first == second), "{fault:?}");
    }
}

#[test]
fn retries_are_bounded_and_a_refusal_does_not_settle_them() {
    for last in [41, 57, 58, 85, 87, 89, 3007] {
        let mut rig = Rig::new().ready();
        rig.fault(reject(57, true), Scope::sends(), 1);
        rig.fault(reject(last, false), Scope::sends(), 1000);
        assert_eq!((rig.send(0), rig.stored(0)), (Err(Failure::Refused(57)), 1), "{last}");
        assert!(sends(&rig).len() < 20);
    }
    let mut rig = Rig::new().ready();
    rig.fault(Fault::DropReply, Scope::sends(), 2);
    assert_eq!((rig.send(0), rig.down()), (Err(Failure::TimedOut), ConnFailure::Silent(TIMEOUT)));
}

#[test]
fn only_a_verified_mark_settles_a_retry() {
    let mut rig = Rig::new().ready();
    rig.tamper = Box::new(|frame| frame[220] = 0);
    assert_eq!(rig.send(0), Ok(0), "a first attempt needs no mark");
    rig.fault(reject(57, true), Scope::sends(), 1);
    assert_eq!(rig.send(0), Err(Failure::Refused(57)));
    for field in [128, 160, 176, 224] {
        let mut rig = Rig::new().ready();
        rig.tamper = Box::new(move |frame| frame[field] ^= u8::from(frame[208] == OP_SEND));
        assert!(matches!(rig.send(0), Err(Failure::Malformed(_))), "byte {field}");
        assert!(matches!(rig.down(), ConnFailure::Protocol(_)));
    }
}

#[test]
fn refusals_arrive_in_the_codes_that_decisions_know() {
    let mut rig = Rig::new().ready();
    for (code, seen) in [(58, 58), (11001, 58), (41, 41)] {
        rig.fault(reject(code, false), Scope::polls(), 1);
        assert_eq!(rig.ask(&poll(0)).err(), Some(Failure::Refused(seen)));
    }
    rig.core.behaviour().zero_context_polls = 1;
    assert_eq!(rig.ask(&poll(0)).err(), Some(Failure::Refused(58)), "it is not an empty log");
    assert_eq!(rig.ask(&poll(7)).err(), Some(Failure::Refused(3007)));
    rig.fault(reject(88, false), Scope::sends(), 1);
    assert_eq!(rig.send(0), Ok(0));
    assert!(matches!(sends(&rig)[..], [first, second] if first[168..176] != second[168..176]));
}

#[test]
fn a_send_never_follows_a_topic_into_its_next_incarnation() {
    for has_moved in [false, true] {
        let mut rig = Rig::new().ready();
        assert_eq!(rig.send(0), Ok(0));
        rig.core.forget_topic("s", "t");
        rig.ask(&create_topic()).expect("another topic");
        rig.core.nodes().move_primary(0, usize::from(has_moved));
        assert_eq!((rig.send(0), rig.stored(0)), (Err(Failure::Refused(87)), 0));
        assert_eq!(rig.send(0), Ok(0), "the caller has been told");
    }
}

#[test]
fn balanced_sends_go_round_with_one_at_a_time_per_partition() {
    let mut rig = Rig::new().ready();
    rig.core.behaviour().hold_commits = true;
    (0..9).for_each(|_| _ = rig.start(&send(SendTo::Balanced, 10), LIMIT));
    rig.pass(Duration::from_secs(1));
    assert_eq!(sends(&rig).len(), 3);
    rig.core.behaviour().hold_commits = false;
    (0..9).for_each(|_| _ = rig.confirmed().expect("an offset"));
    assert_eq!([0, 1, 2].map(|partition| rig.stored(partition)), [3; 3]);
}

#[test]
fn a_poll_fits_its_limit_unless_its_first_message_does_not() {
    let mut rig = Rig::new().ready();
    (0..5).for_each(|_| _ = rig.ask(&send(SendTo::Partition(1), 1000)).expect("an offset"));
    // A twelfth more is reserved for the notes of the reply's scan.
    let two = 40 + 2 * (256 + 48 + 1000);
    for (limit, count) in [(256 + two + two / 12, 2), (256 + two, 1)] {
        rig.start(&poll(1), limit);
        assert!(matches!(rig.replied(), Ok(Reply::Polled(polled)) if polled.count == count));
    }
    rig.start(&poll(1), 1000);
    assert_eq!(rig.replied().err(), Some(Failure::TooLarge { size: 256 + 40 + 256 + 48 + 1000 }));
    assert!(matches!(rig.down(), ConnFailure::TooLarge { .. }));
    assert_eq!(rig.core.open_sessions(), 0);
}

#[test]
fn answered_sends_do_not_hide_a_read_that_is_never_answered() {
    let mut rig = Rig::new().ready();
    assert_eq!(rig.send(0), Ok(0));
    rig.fault(Fault::DropRequest, Scope::others(), 1);
    let lost = rig.start(&Request::Streams, LIMIT);
    let has_timed_out = (0..8).any(|_| {
        rig.start(&send(SendTo::Partition(0), 10), LIMIT);
        rig.pass(TIMEOUT / 4);
        matches!(rig.next(), ClientEvent::Replied { ticket, result: Err(Failure::TimedOut), .. }
            if ticket == lost)
    });
    assert!(has_timed_out);
}

#[test]
fn reads_are_answered_in_any_order() {
    let mut rig = Rig::new().ready();
    let asked: Vec<_> = (0..4).map(|_| rig.start(&Request::Streams, LIMIT)).collect();
    let mut seen: Vec<_> = (0..4)
        .map(|_| match rig.next() {
            ClientEvent::Replied { ticket, result: Ok(Reply::Streams(all)), .. }
                if all.len() == 1 =>
            {
                ticket
            }
            other => panic!("{other:?}"),
        })
        .collect();
    assert_ne!(seen, asked);
    seen.sort();
    assert_eq!(seen, asked);
}

#[test]
fn a_lost_socket_ends_the_client_and_the_next_one_binds_its_session() {
    let mut rig = Rig::new().ready();
    assert_eq!(rig.send(1), Ok(0));
    let logins = rig.core.requests(LOGIN);
    rig.cut(NODES[1]);
    assert!(matches!(rig.down(), ConnFailure::Lost(_)));
    rig.connect().expect("a bind");
    assert_eq!((rig.send(1), rig.core.requests(LOGIN)), (Ok(1), logins));

    rig.core.expire_sessions();
    assert_eq!((rig.send(1), rig.down()), (Err(Failure::Refused(40)), ConnFailure::Evicted(1)));
    rig.connect().expect("a login");
    assert_eq!((rig.send(1), rig.core.open_sessions()), (Ok(2), 1));
}

#[test]
fn a_request_to_an_ending_client_fails_only_with_its_end() {
    let mut rig = Rig::new().ready();
    rig.fault(Fault::DropRequest, Scope::any(), 1);
    let closed_at = rig.now;
    rig.close();
    assert_eq!((rig.send(0), rig.now - closed_at), (Err(Failure::Lost), super::LOGOUT_TIMEOUT));
    assert_eq!(rig.down(), ConnFailure::Closed);
}

#[test]
fn a_close_logs_out_past_a_send_in_flight_and_never_waits_long() {
    let mut rig = Rig::new().ready();
    rig.fault(Fault::DropRequest, Scope::sends(), 1);
    rig.start(&send(SendTo::Partition(0), 10), LIMIT);
    rig.pass(Duration::from_secs(1));
    rig.close();
    assert_eq!((rig.confirmed(), rig.down()), (Err(Failure::Lost), ConnFailure::Closed));
    assert_eq!(rig.core.open_sessions(), 0);

    rig.connect().expect("a login");
    rig.fault(Fault::DropRequest, Scope::any(), 1);
    let closed_at = rig.now;
    rig.close();
    assert_eq!((rig.down(), rig.now - closed_at), (ConnFailure::Closed, super::LOGOUT_TIMEOUT));
    rig.connect().expect("a bind");
    assert_eq!(rig.core.open_sessions(), 1);
}

#[test]
fn a_close_cancels_its_waits_before_it_logs_out() {
    let mut rig = Rig::new().ready();
    assert_eq!(rig.send(0), Ok(0));
    let topic = TopicName::new("s", "t");
    let now = rig.now;
    let targets = vec![(0, 1)];
    let limit = WaitLimit::Discard(0);
    let wait =
        Wait { id: WaitId(1), topic, primary: REPLICA_IDS[0], targets, limit, duration: TIMEOUT };
    rig.client().handle_long_poll_command(now, WaitCommand::Start(wait));
    rig.pass(Duration::from_secs(1));
    rig.close();
    assert_eq!((rig.down(), rig.core.open_sessions()), (ConnFailure::Closed, 0));
    let [.., cancel, logout] = &rig.written[..] else { panic!("too few frames") };
    assert_eq!((cancel[196], logout[176]), (108, OP_LOGOUT));
}

#[test]
fn damaged_replies_end_every_request_exactly_once() {
    let (stream, topic) = (|| "s".into(), || "t".into());
    let requests = [
        Request::ClusterMetadata,
        Request::DescribeTopicOptions,
        Request::Streams,
        Request::Stream { stream: stream() },
        Request::Topics { stream: stream() },
        Request::Topic { stream: stream(), topic: topic() },
        create_topic(),
        send(SendTo::Balanced, 10),
        send(SendTo::Partition(1), 10),
        poll(1),
    ];
    for seed in 0..300 {
        let mut rig = Rig::new().ready();
        let mut rng = fastrand::Rng::with_seed(seed);
        rig.tamper = Box::new(move |frame| match (rng.u8(..12), rng.usize(128..frame.len())) {
            (0, at) => frame.truncate(at.max(256)),
            (1 | 2, at) => frame[at] = rng.u8(..),
            _ => {}
        });
        let mut open: Vec<_> = requests.iter().map(|request| rig.start(request, LIMIT)).collect();
        rig.pass(TIMEOUT * 3);
        for event in &rig.events {
            if let ClientEvent::Replied { ticket, .. } = event {
                let at = open.iter().position(|it| it == ticket);
                open.swap_remove(at.unwrap_or_else(|| panic!("seed {seed}: {ticket:?} twice")));
            }
        }
        assert_eq!(open, [], "seed {seed}");
        assert!((0..3).map(|partition| rig.stored(partition)).sum::<u64>() <= 2, "seed {seed}");
    }
}
