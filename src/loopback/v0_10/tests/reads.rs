//! Tests deferred polls and fetches: their limits, their waits, the sections of their replies, and
//! injected faults.

use iggy_binary_protocol::batch::decode_batch_slice;
use iggy_binary_protocol::{WireConsumer, WirePollingStrategy};
use proptest::prelude::*;

use super::super::{CANCEL, Context, DEFERRED_POLL, FETCH, Read};
use super::*;
use crate::loopback::batches::verified;
use crate::loopback::log::Log;
use crate::loopback::testing::poll_body;
use crate::loopback::{Crash, Message};

/// Bytes of a record with one message, and of each further message.
const ONE: u32 = 256 + EACH;
const EACH: u32 = 48 + 9;
pub(super) const MIB: u32 = 1 << 20;

/// A poll of partition 0 for at most nine messages.
pub(super) fn deferred(from: u64, wait: u64, min_count: u32, max_bytes: u32) -> Vec<u8> {
    let mut body = poll_body(0, from, 9);
    body.put_u64_le(wait);
    body.put_u32_le(min_count);
    body.put_u32_le(max_bytes);
    body.put_u64_le(wait + SECOND);
    body
}

/// A fetch of at most nine messages from offset 0.
pub(super) fn fetch(client: Client, partitions: &[u32], wait: u64, max_bytes: u32) -> Vec<u8> {
    let mut body = WireConsumer::consumer(WireIdentifier::numeric(1)).to_bytes().to_vec();
    body.extend(names());
    [wait, wait + SECOND].iter().for_each(|&time| body.put_u64_le(time));
    [1, 9, max_bytes].iter().for_each(|&limit| body.put_u32_le(limit));
    body.put_u8(0);
    body.put_u32_le(partitions.len() as u32);
    for &partition in partitions {
        body.put_u32_le(partition);
        body.put(WirePollingStrategy::offset(0).to_bytes());
        body.put_u32_le(max_bytes);
        body.put_u64_le(client.incarnation);
        body.put_u64_le(0);
    }
    body
}

/// The number of messages, or the status.
pub(super) fn count(reply: &Reply) -> Result<u32, u32> {
    if reply.status() == 0 { Ok((&reply.body()[12..]).get_u32_le()) } else { Err(reply.status()) }
}

fn counts(replies: Vec<Reply>) -> Vec<Result<u32, u32>> {
    replies.iter().map(count).collect()
}

/// Partition, status and number of messages of each section.
fn sections(reply: &Reply) -> Vec<(u32, u32, u32)> {
    let word = |at: usize| (&reply.body()[at..]).get_u32_le();
    let starts = (0..word(0) as usize).map(|section| 4 + 56 * section);
    starts.map(|at| (word(at), word(at + 4), word(at + 16))).collect()
}

#[test]
fn a_parked_poll_is_answered_by_enough_messages_or_its_deadline() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    assert_eq!(cluster.ask(client, DEFERRED_POLL, 1, &deferred(0, 600 * SECOND, 3, MIB)), None);
    assert_eq!(cluster.core.next_deadline(), Some(31 * SECOND), "the wait is cut");
    assert_eq!(cluster.ask(client, DEFERRED_POLL, 2, &deferred(0, SECOND, 9, MIB)), None);
    for (request, partition, replies) in [(3, 0, vec![]), (4, 1, vec![]), (5, 0, vec![Ok(4)])] {
        cluster.send(client, request, partition, 2).expect("a confirmation");
        assert_eq!(counts(cluster.after(1)), replies);
    }
    assert_eq!((counts(cluster.after(SECOND)), cluster.core.parked_reads()), (vec![Ok(4)], 0));
}

#[test]
fn a_parked_poll_learns_what_became_of_its_partition_and_session() {
    let changes: [(fn(&mut Cluster), _); 4] = [
        (|cluster| cluster.core.nodes().move_primary(0, 1), Err(89)),
        (Cluster::create_topic, Err(87)),
        (|cluster| assert_eq!(cluster.core.expire_sessions(), 1), Err(30)),
        (|cluster| cluster.core.log(STREAM, TOPIC, 0).expect("a partition").clear(), Ok(0)),
    ];
    for (change, answer) in changes {
        let mut cluster = Cluster::new();
        let client = cluster.client(1);
        cluster.send(client, 1, 0, 2).expect("a confirmation");
        cluster.ask(client, DEFERRED_POLL, 2, &deferred(2, SECOND, 1, MIB));
        assert_eq!(cluster.after(1), []);
        change(&mut cluster);
        assert_eq!(counts(cluster.after(1)), [answer]);
    }
}

#[test]
fn parked_reads_are_limited_and_end_with_a_cancel_or_their_connection() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let body = deferred(0, SECOND, 1, MIB);
    (1..=64).for_each(|number| assert_eq!(cluster.ask(client, DEFERRED_POLL, number, &body), None));
    assert_eq!(cluster.ask(client, DEFERRED_POLL, 65, &body).map(|it| it.status()), Some(90));
    let at_once = cluster.ask(client, DEFERRED_POLL, 66, &deferred(0, 0, 1, MIB));
    assert_eq!(at_once.map(|it| it.status()), Some(90));
    assert_eq!((cluster.ask(client, CANCEL, 7, &[]), cluster.after(1)), (None, vec![]));
    cluster.core.behaviour().answer_cancelled = true;
    cluster.ask(client, CANCEL, 8, &[]);
    assert_eq!((counts(cluster.after(0)), cluster.core.parked_reads()), (vec![Ok(0)], 62));
    cluster.core.disconnect(client.connection);
    assert_eq!(cluster.core.parked_reads(), 0);
}

#[test]
fn reads_that_break_a_limit_are_invalid() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let mut hurried = deferred(0, SECOND, 1, MIB);
    hurried.truncate(hurried.len() - 8);
    hurried.put_u64_le(2 * SECOND - 1);
    let many: Vec<u32> = (0..1001).collect();
    for (code, body) in [
        (DEFERRED_POLL, deferred(0, 600 * SECOND + 1, 1, MIB)),
        (DEFERRED_POLL, deferred(0, u64::MAX - SECOND, 1, MIB)),
        (DEFERRED_POLL, deferred(0, 0, 0, MIB)),
        (DEFERRED_POLL, deferred(0, 0, 10, MIB)),
        (DEFERRED_POLL, deferred(0, 0, 1, 343)),
        (DEFERRED_POLL, [deferred(0, 0, 1, MIB), vec![0]].concat()),
        (DEFERRED_POLL, hurried),
        (FETCH, fetch(client, &[], 0, MIB)),
        (FETCH, fetch(client, &[1, 1], 0, MIB)),
        (FETCH, fetch(client, &many, 0, MIB)),
        (FETCH, fetch(client, &[0], 0, 343)),
    ] {
        assert_eq!(cluster.ask(client, code, 1, &body).map(|it| it.status()), Some(3), "{body:?}");
    }
}

#[test]
fn the_byte_limit_ends_the_wait_and_cuts_inside_a_record() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    cluster.send(client, 1, 0, 4).expect("a confirmation");
    for (max_bytes, expected) in [(40 + ONE + EACH, 2), (39 + ONE + EACH, 1), (344, 1)] {
        let reply = cluster.ask(client, DEFERRED_POLL, 2, &deferred(1, SECOND, 9, max_bytes));
        let reply = reply.expect("no wait");
        let record = decode_batch_slice(&reply.body()[40..]).expect("a sound record");
        assert_eq!((count(&reply), record.message_count()), (Ok(expected), expected));
    }
}

#[test]
fn a_poll_waits_across_skipped_offsets_and_can_fail_with_a_zero_context() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    cluster.core.log(STREAM, TOPIC, 0).expect("a partition").crash(Crash::default());
    assert_eq!(cluster.ask(client, DEFERRED_POLL, 1, &deferred(0, SECOND, 1, MIB)), None);
    assert_eq!(cluster.send(client, 2, 0, 2), Ok(65_537));
    assert_eq!(counts(cluster.after(1)), [Ok(2)]);
    cluster.core.behaviour().zero_context_polls = 1;
    for (incarnation, messages) in [(0, 0), (client.incarnation, 2)] {
        let reply = cluster.ask(client, 100, 3, &poll_body(0, 0, 9)).expect("a reply");
        assert_eq!((reply.number(256 + 16), count(&reply)), (incarnation, Ok(messages)));
    }
}

#[test]
fn a_fetch_serves_earlier_partitions_first_and_gives_each_its_status() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    assert_eq!(cluster.ask(client, FETCH, 2, &fetch(client, &[0, 1], SECOND, MIB)), None);
    cluster.send(client, 3, 1, 3).expect("a confirmation");
    assert_eq!(sections(&cluster.after(1)[0]), [(1, 0, 3)]);
    cluster.send(client, 4, 0, 8).expect("a confirmation");
    cluster.core.nodes().move_primary(2, 1);
    for (partitions, max_bytes, expected) in [
        (&[1, 0][..], MIB, &[(1, 0, 3), (0, 0, 6)][..]),
        (&[0, 1], ONE + EACH, &[(0, 0, 2)]),
        (&[7, 2, 1], MIB, &[(7, 3007, 0), (2, 89, 0), (1, 0, 3)]),
    ] {
        let reply = cluster.ask(client, FETCH, 5, &fetch(client, partitions, SECOND, max_bytes));
        assert_eq!(sections(&reply.expect("no wait")), expected);
    }
    cluster.core.behaviour().largest_reply = u64::from(ONE) - 1;
    let reply = cluster.ask(client, FETCH, 6, &fetch(client, &[0], SECOND, MIB));
    assert_eq!(sections(&reply.expect("no wait")), [(0, 0, 1)]);
}

#[test]
fn a_fetch_names_idle_partitions_only_if_one_has_failed_or_lost_messages() {
    fn log(cluster: &mut Cluster) -> &mut Log {
        cluster.core.log(STREAM, TOPIC, 1).expect("a partition")
    }
    type Change = fn(&mut Cluster, Client);
    let changes: [(Change, &[_]); 4] = [
        (|_, _| (), &[]),
        (|it, _| it.core.behaviour().omit_empty_sections = false, &[(0, 0, 0), (1, 0, 0)]),
        (|it, _| it.core.nodes().move_primary(1, 1), &[(0, 0, 0), (1, 89, 0)]),
        (
            |it, client| {
                assert_eq!(it.send(client, 2, 1, 2), Ok(0));
                log(it).retain_from(2);
            },
            &[(0, 0, 0), (1, 0, 0)],
        ),
    ];
    for (change, expected) in changes {
        let mut cluster = Cluster::new();
        let client = cluster.client(1);
        assert_eq!(cluster.ask(client, FETCH, 1, &fetch(client, &[0, 1], SECOND, MIB)), None);
        change(&mut cluster, client);
        assert_eq!(sections(&cluster.after(SECOND)[0]), expected);
    }
}

#[test]
fn an_oversized_message_comes_alone_and_only_as_the_first_of_a_fetch() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let large = Message {
        id: 1,
        origin_timestamp: 1,
        payload: vec![7; 2000].into(),
        user_headers: "".into(),
    };
    let target = cluster.core.target(STREAM, TOPIC, 1).expect("a partition");
    cluster.core.append(target, verified(1, &[large]).expect("a batch"), 1);
    assert_eq!([0, 2].map(|partition| cluster.send(client, 1, partition, 2)), [Ok(0); 2]);
    for (partitions, expected) in
        [([1, 0, 2], &[(1, 0, 1)][..]), ([0, 1, 2], &[(0, 0, 2), (2, 0, 2)])]
    {
        let reply = cluster.ask(client, FETCH, 2, &fetch(client, &partitions, SECOND, 1000));
        assert_eq!(sections(&reply.expect("no wait")), expected);
    }
}

#[test]
fn a_fault_of_one_partition_acts_on_its_section() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    (0..2).for_each(|partition| assert_eq!(cluster.send(client, 1, partition, 2), Ok(0)));
    let mut with = |fault, scope| {
        cluster.fault_once(fault, scope);
        cluster.ask(client, FETCH, 2, &fetch(client, &[0, 1], 0, MIB))
    };
    let second = Scope::polls().partition(1);
    let reject = Fault::Reject { code: 11001, applied: false };
    assert_eq!(with(reject, Scope::polls()).map(|it| it.status()), Some(11001));
    assert_eq!(with(Fault::DropReply, second.clone()), None);
    for (fault, expected) in [
        (reject, &[(0, 0, 2), (1, 11001, 0)][..]),
        (Fault::DropRequest, &[(0, 0, 2)]),
        (Fault::WrongRange { from: 1 }, &[(0, 0, 2), (1, 0, 1)]),
    ] {
        assert_eq!(sections(&with(fault, second.clone()).expect("a reply")), expected);
    }
    let reply = with(Fault::CorruptRecord { offset: 1 }, second).expect("a reply");
    let (first, second) = reply.body()[4 + 2 * 56..].split_at((ONE + EACH) as usize);
    assert!(decode_batch_slice(first).is_ok() && decode_batch_slice(second).is_err());
}

#[test]
fn a_read_that_is_applied_and_rejected_has_one_reply() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    cluster.fault_once(Fault::Reject { code: 11001, applied: true }, Scope::polls());
    let reply = cluster.ask(client, DEFERRED_POLL, 1, &deferred(0, SECOND, 1, MIB));
    assert_eq!((reply.map(|it| it.status()), cluster.after(SECOND)), (Some(11001), vec![]));
}

proptest! {
    #[test]
    fn a_damaged_read_is_refused_or_within_its_limits(at: usize, byte: u8, cut in 0..3usize) {
        let client = Client { connection: 0, id: 1, session: 0, incarnation: 1, minimum_op: 0 };
        for mut body in [deferred(0, SECOND, 1, MIB), fetch(client, &[0, 1], SECOND, MIB)] {
            let at = at % body.len();
            body[at] = byte;
            body.truncate(body.len() - cut);
            for read in [Read::deferred(&body, Context::default()), Read::fetch(&body)] {
                let sound = |read: Read| read.wait <= 600 * SECOND && read.min_count <= read.count;
                prop_assert!(read.is_none_or(sound));
            }
        }
    }
}
