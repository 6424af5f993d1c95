//! Tests writes to a partition: the order of the checks, retried requests, producer sequence
//! numbers, and writes that are not committed yet.

use std::time::Duration;

use iggy_binary_protocol::WireOptions;
use iggy_binary_protocol::batch::BATCH_HEADER_SIZE;
use iggy_binary_protocol::requests::streams::CreateStreamRequest;
use iggy_binary_protocol::requests::topics::CreateTopicRequest;

use super::*;
use crate::iggy_wire::session::Outgoing;
use crate::loopback::producer::{batch_checksum, decode_header, encode_header};
use crate::loopback::{InProcessBroker, LateSend, Producer, Tally};

const LATE: Fault = Fault::LateAppend { after: Duration::ZERO };

/// A send to partition 0 with the section of producer 5.
pub(super) fn produced(epoch: u16, sequence: u32, count: u32) -> Vec<u8> {
    let mut body = send_body(0, 1, count);
    let start = 4 + (&body[..]).get_u32_le() as usize;
    let (mut header, _) = decode_header(&body[start..]).expect("a header");
    let frames = body[start + BATCH_HEADER_SIZE..].chunks(48 + "payload 0".len());
    let checksums: Vec<u8> = frames.flat_map(|frame| frame[..8].to_vec()).collect();
    let producer = Some(Producer { id: 5, epoch, sequence });
    header.batch_checksum = batch_checksum(&header, producer, &checksums);
    encode_header(&header, producer, &mut body[start..]);
    body
}

fn send_late(cluster: &mut Cluster, client: Client, request: u64, body: &[u8]) -> LateSend {
    cluster.fault_once(LATE, Scope::sends());
    let frame = client.frame(Operation::SendMessages, 0, request, body);
    let Some(Effect::LateAppend(_, late)) = cluster.effects(client, &frame).pop() else {
        panic!("the send was not admitted");
    };
    late
}

#[test]
fn a_send_is_checked_in_the_order_of_a_server() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let backup = Client { incarnation: 0, ..cluster.bound(client, 1) };
    assert_eq!(cluster.send(Client { minimum_op: 999, ..backup }, 1, 9, 1), Err(58));
    assert_eq!(cluster.send(backup, 1, 9, 1), Err(3007));
    let mut damaged = send_body(0, 1, 1);
    *damaged.last_mut().expect("a payload") ^= 1;
    let damaged = backup.frame(Operation::SendMessages, 0, 1, &damaged);
    assert_eq!(cluster.exchange(backup, &damaged), None);
    assert_eq!(cluster.send(backup, 1, 0, 1), Err(89));
    for incarnation in [0, client.incarnation + 1] {
        assert_eq!(cluster.send(Client { incarnation, ..client }, 1, 0, 1), Err(87));
    }
    assert_eq!(cluster.send(client, 1, 0, 1), Ok(0));
}

#[test]
fn primaries_move_one_by_one_and_a_stale_node_shows_an_older_view() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let other = cluster.bound(client, 1);
    let view_and_primary = |reply: Reply| ((&reply.body()[16..]).get_u32_le(), reply.body()[24]);
    assert_eq!(view_and_primary(cluster.route(client, 1)), (1, 3));
    assert_eq!(cluster.send(client, 1, 1, 2), Ok(0));
    cluster.core.nodes().move_primary(1, 1);
    cluster.core.nodes().set_named(0, Some(0));
    assert_eq!(view_and_primary(cluster.route(other, 1)), (2, 0));
    assert_eq!(view_and_primary(cluster.route(client, 1)), (0, 3));
    assert_eq!((cluster.send(client, 2, 1, 1), cluster.send(client, 2, 0, 1)), (Err(89), Ok(0)));
    assert_eq!(cluster.send(other, 1, 1, 2), Ok(0), "the new primary knows the reply");
}

#[test]
fn only_the_latest_reply_is_kept_and_it_is_repeated_for_any_body() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let expected =
        [(200, Ok(0)), (200, Ok(0)), (202, Ok(1)), (200, Err(85)), (74, Err(85)), (75, Ok(2))];
    for (request, answer) in expected.into_iter().chain([(202, Err(85)), (201, Ok(3))]) {
        assert_eq!(cluster.send(client, request, 0, 1), answer, "request {request}");
    }
    assert_eq!((cluster.send(client, 201, 0, 9), cluster.end()), (Ok(3), 4));
    cluster.core.log(STREAM, TOPIC, 0).expect("a partition").lose_tail(1);
    assert_eq!((cluster.send(client, 201, 0, 2), cluster.end()), (Ok(3), 5), "lost with the tail");
}

#[test]
fn a_write_in_flight_blocks_its_session_until_it_commits_or_is_lost() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let late = send_late(&mut cluster, client, 1, &send_body(0, 1, 2));
    let again = cluster.bound(client, 0);
    assert_eq!((cluster.send(again, 1, 0, 2), cluster.send(again, 2, 0, 1)), (Err(57), Err(58)));
    assert_eq!(cluster.send(again, 2, 1, 1), Ok(0), "another partition");
    assert!(cluster.core.late_append(late, cluster.now));
    assert_eq!((cluster.send(again, 1, 0, 2), cluster.end()), (Ok(0), 2));
    drop(send_late(&mut cluster, again, 3, &send_body(0, 1, 1)));
    assert_eq!(cluster.send(again, 3, 0, 1), Ok(2));
}

#[test]
fn a_held_send_commits_after_a_logout_but_not_into_a_new_topic() {
    for recreated in [false, true] {
        let mut cluster = Cluster::new();
        let client = cluster.client(1);
        cluster.core.behaviour().hold_commits = true;
        let frame = client.frame(Operation::SendMessages, 0, 1, &send_body(0, 1, 2));
        assert_eq!((cluster.exchange(client, &frame), cluster.core.held_commits()), (None, 1));
        cluster.write(client, Operation::Logout, 2, &[]);
        assert_eq!((cluster.after(1), cluster.end()), (vec![], 0));
        if recreated {
            cluster.create_topic();
        }
        cluster.core.behaviour().hold_commits = false;
        let expected = if recreated { (Err(87), 0) } else { (Ok(0), 2) };
        assert_eq!((cluster.after(1)[0].confirmed(), cluster.end()), expected);
    }
}

#[test]
fn producers_are_held_to_their_sequences() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let steps = [
        ((1, 4, 1), Err(94)),
        ((1, 0, 2), Ok(0)),
        ((1, 0, 2), Ok(0)),
        ((1, 0, 3), Err(92)),
        ((1, 3, 1), Err(92)),
        ((0, 2, 1), Err(93)),
        ((2, 2, 1), Err(92)),
        ((2, 0, 1), Ok(2)),
    ];
    let run = (1..=5).map(|sequence| ((2, sequence, 1), Ok(u64::from(sequence) + 2)));
    let steps = steps.into_iter().chain(run).chain([((2, 1, 1), Ok(3)), ((2, 0, 1), Err(92))]);
    for (request, ((epoch, sequence, count), answer)) in (1..).zip(steps) {
        let body = produced(epoch, sequence, count);
        let reply = cluster.write(client, Operation::SendMessages, request, &body);
        assert_eq!(reply.confirmed(), answer, "step {request}");
    }
    assert_eq!(Producer { id: 5, epoch: 0, sequence: (1 << 31) - 1 }.sequence_after(2), 1);
}

#[test]
fn an_uncommitted_duplicate_gets_the_chosen_status() {
    let mut cluster = Cluster::new();
    let old = cluster.client(1);
    let new = cluster.client(2);
    let body = produced(0, 0, 2);
    let late = send_late(&mut cluster, old, 1, &body);
    for status in [57, 58] {
        cluster.core.behaviour().uncommitted_duplicate = status;
        assert_eq!(cluster.write(new, Operation::SendMessages, 1, &body).confirmed(), Err(status));
    }
    cluster.core.late_append(late, cluster.now);
    assert_eq!(cluster.write(new, Operation::SendMessages, 1, &body).confirmed(), Ok(0));
    assert_eq!(cluster.end(), 2);
}

#[test]
fn a_producer_section_is_verified_and_0_9_refuses_it() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let body = produced(0, 0, 1);
    let start = 4 + (&body[..]).get_u32_le() as usize;
    for at in start + 52..start + 72 {
        let mut flipped = body.clone();
        flipped[at] ^= 1;
        let frame = client.frame(Operation::SendMessages, 0, 1, &flipped);
        assert_eq!(cluster.exchange(client, &frame), None, "byte {}", at - start);
    }
    cluster.core.set_server_version(ServerVersion::V0_9);
    let mut login = client.frame(Operation::Register, 0, 0, &login_body());
    login[144] = 0;
    assert_eq!(cluster.exchange(client, &login).map(|it| it.status()), Some(0));
    assert_eq!(cluster.exchange(client, &client.frame(Operation::SendMessages, 0, 1, &body)), None);
    assert_eq!(cluster.end(), 0);
}

#[test]
fn a_send_must_name_its_partition() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    for (body, status) in [(send_body(0, 1, 1), 3), (produced(0, 0, 1), 95)] {
        let mut keyed = body;
        keyed[4 + names().len()] = 3;
        let reply = cluster.write(client, Operation::SendMessages, 1, &keyed);
        assert_eq!(reply.confirmed(), Err(status));
    }
}

#[test]
fn a_forwarded_cut_record_is_accepted_and_counted() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    assert_eq!((cluster.send(client, 1, 0, 3), cluster.core.misnumbered_batches()), (Ok(0), 0));
    let cut = cluster.core.log(STREAM, TOPIC, 0).expect("a partition").read(1, 2).pieces.concat();
    let mut body = send_body(1, 1, 2);
    body.truncate(4 + (&body[..]).get_u32_le() as usize);
    let reply = cluster.write(client, Operation::SendMessages, 2, &[body, cut].concat());
    assert_eq!((reply.confirmed(), cluster.core.misnumbered_batches()), (Ok(0), 1));
}

#[test]
fn the_broker_without_a_socket_checks_incarnations_too() {
    let broker = InProcessBroker::new(("iggy".into(), "iggy".into()), Tally::default());
    let mut broker = broker.with_version(ServerVersion::V0_10);
    let connection = broker.connect();
    let mut exchange = |frame: Vec<u8>| {
        let request = Outgoing { head: frame.into(), tail: None, more: Vec::new() };
        Reply(broker.exchange(connection, &request).expect("a reply").concat())
    };
    let mut client = Client { connection, id: 1, session: 0, incarnation: 0, minimum_op: 0 };
    client.session =
        exchange(client.frame(Operation::Register, 0, 0, &login(PROTOCOL, 1))).number(256 + 8);
    let stream = CreateStreamRequest { name: name(STREAM), options: WireOptions::empty() };
    exchange(client.frame(Operation::CreateStream, 0, 1, &stream.to_bytes()));
    let topic = CreateTopicRequest {
        stream_id: WireIdentifier::numeric(0),
        partitions_count: 1,
        name: name(TOPIC),
        options: WireOptions::empty(),
    };
    let revision =
        exchange(client.frame(Operation::CreateTopic, 0, 2, &topic.to_bytes())).number(184);
    for (incarnation, answer) in [(0, Err(87)), (revision, Ok(0))] {
        let frame = Client { incarnation, ..client }.frame(
            Operation::SendMessages,
            0,
            3,
            &send_body(0, 1, 1),
        );
        assert_eq!(exchange(frame).confirmed(), answer);
    }
}
