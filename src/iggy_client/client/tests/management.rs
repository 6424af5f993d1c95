//! Calls about groups, offsets and options, against both releases.

use super::rig::{LIMIT, Rig, TIMEOUT, create_topic};
use crate::iggy_client::event::{Failure, Ticket};
use crate::iggy_wire::management::{Consumer, GroupInfo};
use crate::iggy_wire::{Reply, Request, TopicOption};
use crate::loopback::ServerVersion;
use crate::time::UnixMicros;

/// A node of 0.9, and a cluster of 0.10 in which each partition has another primary.
fn both() -> [Rig; 2] {
    let mut older = Rig::new();
    older.core.set_server_version(ServerVersion::V0_9);
    older.connect().expect("a login");
    older.ask(&Request::CreateStream { stream: "s".into() }).expect("a stream");
    older.ask(&create_topic()).expect("a topic");
    [older, Rig::new().ready()]
}

fn call(rig: &mut Rig, call: Request) -> Result<Reply, Failure> {
    let ticket = Ticket(u64::MAX);
    let now = rig.now;
    rig.client().send_call(now, ticket, call, LIMIT, TIMEOUT);
    rig.answered()
}

macro_rules! call {
    ($rig:ident, $variant:ident { $($fields:tt)* }) => {
        call(&mut $rig, Request::$variant { stream: "s".into(), topic: "t".into(), $($fields)* })
    };
}

#[test]
fn only_a_member_stores_an_offset_and_anybody_reads_it() {
    for mut rig in both() {
        (0..3).for_each(|_| drop(rig.send(2)));
        let store = |rig: &mut Rig, offset| {
            let stream = "s".into();
            let topic = "t".into();
            let consumer = Consumer::Group("g".into());
            call(
                rig,
                Request::StoreOffset {
                    stream,
                    topic,
                    consumer,
                    partition: 2,
                    offset: Some(offset),
                },
            )
        };
        assert!(matches!(call!(rig, CreateGroup { group: "g".into() }), Ok(Reply::Done)));
        assert!(matches!(store(&mut rig, 1), Err(Failure::Refused(5009))));
        call!(rig, JoinGroup { group: "g".into() }).unwrap();
        let is_joined =
            |all: &[GroupInfo]| matches!(all, [it] if it.name == "g" && it.members == 1);
        assert!(matches!(call!(rig, Groups {}), Ok(Reply::Groups(all)) if is_joined(&all)));
        assert!(matches!(store(&mut rig, 3), Err(Failure::Refused(4100))));
        store(&mut rig, 1).unwrap();
        call!(rig, LeaveGroup { group: "g".into() }).unwrap();
        for (partition, stored) in [(1, None), (2, Some(1))] {
            let read = call!(rig, Offset { consumer: Consumer::Group("g".into()), partition });
            assert!(matches!(read, Ok(Reply::Offset(seen)) if seen == stored), "{read:?}");
        }
        call!(rig, DeleteGroup { group: "g".into() }).unwrap();
        assert!(matches!(call!(rig, Groups {}), Ok(Reply::Groups(all)) if all.is_empty()));
    }
}

#[test]
fn a_time_leads_to_the_first_message_at_or_after_it() {
    for mut rig in both() {
        rig.send(1).unwrap();
        let between = rig.now.0 * 1000;
        rig.send(1).unwrap();
        for (time, first) in [(0, Some(0)), (between, Some(1)), (u64::MAX, None)] {
            let found = call!(rig, FirstSince { partition: 1, time: UnixMicros(time) });
            assert!(matches!(found, Ok(Reply::Offset(seen)) if seen == first), "{found:?}");
        }
    }
}

#[test]
fn an_update_changes_the_expiry_and_never_the_segment_size() {
    for (mut rig, refusal) in both().into_iter().zip([4041, 4103]) {
        let option = |key: &str| vec![TopicOption { key: key.into(), value: "2097152".into() }];
        call!(rig, UpdateTopic { options: option("message_expiry") }).unwrap();
        let topic = rig.ask(&Request::Topic { stream: "s".into(), topic: "t".into() });
        assert!(matches!(topic, Ok(Reply::Topic(Some(it))) if it.message_expiry == 2_097_152));
        let fixed = call!(rig, UpdateTopic { options: option("segment_size") });
        assert!(matches!(fixed, Err(Failure::Refused(code)) if code == refusal), "{fixed:?}");
    }
}
