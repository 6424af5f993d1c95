//! Tests what each node of a cluster reports about a topic, and the storing of consumer offsets.

use iggy_binary_protocol::{WireOptions, codes, encode_user_headers};

use super::super::{DEFERRED_POLL, FETCH};
use super::reads::{MIB, deferred, fetch};
use super::*;
use crate::loopback::core::Delivery;
use crate::loopback::options::TEXT;

/// The message count and the two node lists of the last partition; `nodes` is how many they name.
fn last_row(cluster: &mut Cluster, client: Client, nodes: usize) -> (u64, Vec<u8>) {
    let reply = cluster.ask(client, codes::GET_TOPIC_CODE, 1, &names()).expect("a reply");
    let row = reply.0.len() - 66 - nodes;
    assert_eq!(reply.number(row + 40), client.incarnation);
    (reply.number(row + 32), reply.0[row + 64..].to_vec())
}

#[test]
fn a_backups_counters_lag_and_a_node_without_a_copy_has_none() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let backup = cluster.bound(client, 1);
    cluster.send(client, 1, 2, 5).expect("a confirmation");
    assert_eq!(last_row(&mut cluster, backup, 4), (5, vec![2, 3, 0, 2, 3, 0]));
    cluster.core.nodes().set_lag(1, 2);
    assert_eq!(last_row(&mut cluster, backup, 3), (3, vec![2, 3, 0, 1, 3]));

    let mut block = bytes::BytesMut::new();
    encode_user_headers(&[(TEXT, b"replication_factor", TEXT, b"1")], &mut block);
    let options = cluster.core.topic_options(&WireOptions::from_validated(block.freeze()));
    cluster.core.forget_topic(STREAM, TOPIC);
    cluster.core.put_topic(STREAM, TOPIC, Topic::new(1, 1, options.expect("valid options")));
    let client = cluster.client(2);
    let outsider = cluster.bound(client, 1);
    cluster.send(client, 1, 0, 5).expect("a confirmation");
    assert_eq!(last_row(&mut cluster, client, 2), (5, vec![1, 3, 1, 3]));
    assert_eq!(last_row(&mut cluster, outsider, 2).0, 0);
}

#[test]
fn offsets_of_groups_and_external_groups_are_kept_apart() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let group = WireIdentifier::String(name("g")).to_bytes();
    let place = |kind: u8| [&[kind], &group[..], &names(), &[1, 0, 0, 0, 0]].concat();
    let store = |cluster: &mut Cluster, request, kind, offset: u64| {
        let body = [&place(kind), &offset.to_le_bytes()[..], &[1]].concat();
        cluster.write(client, Operation::StoreConsumerOffset, request, &body).status()
    };
    cluster.send(client, 1, 0, 2).expect("a confirmation");
    assert_eq!(store(&mut cluster, 2, 3, 77), 5000);
    let create = [&names(), &name("g").to_bytes()[..]].concat();
    cluster.write(client, Operation::CreateConsumerGroup, 3, &create);
    assert_eq!((store(&mut cluster, 4, 3, 77), store(&mut cluster, 5, 2, 1)), (0, 5009));
    let other = cluster.bound(client, 0);
    cluster.write(other, Operation::JoinConsumerGroup, 6, &[&names(), &group[..]].concat());
    cluster.core.disconnect(other.connection);
    assert_eq!((store(&mut cluster, 7, 2, 2), store(&mut cluster, 8, 2, 1)), (4100, 0));
    for (kind, offset) in [(2, 1), (3, 77)] {
        let reply = cluster.ask(client, codes::GET_CONSUMER_OFFSET_CODE, 9, &place(kind));
        assert_eq!(reply.expect("a reply").number(256 + 12), offset);
    }
    assert_eq!(cluster.send(client, 1, 0, 2), Err(85), "a store displaces the reply to a send");
}

#[test]
fn grants_are_checked_before_a_retry_is_answered_and_end_with_their_topic() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let statuses = |cluster: &mut Cluster| {
        let reads = [(DEFERRED_POLL, deferred(0, 0, 1, MIB)), (FETCH, fetch(client, &[0], 0, MIB))];
        let [poll, fetch] = reads
            .map(|(code, body)| cluster.ask(client, code, 2, &body).expect("a reply").status());
        [
            poll,
            fetch,
            cluster.route(client, 0).status(),
            cluster.send(client, 1, 0, 1).err().unwrap_or(0),
        ]
    };
    for (grants, expected) in [
        (&["read_topic s/t", "send_messages s/t"][..], [0; 4]),
        (&[], [41; 4]),
        (&["read_topic s/t"], [0, 0, 0, 41]),
    ] {
        cluster.core.set_user("iggy", "iggy", grants).expect("known names");
        assert_eq!(statuses(&mut cluster), expected, "{grants:?}");
    }
    cluster.create_topic();
    assert_eq!(statuses(&mut cluster), [41; 4]);
}

#[test]
fn every_other_read_can_be_overtaken() {
    let mut cluster = Cluster::new();
    let client = cluster.client(1);
    let delayed = [(1, true), (2, true), (3, false)].map(|(request, reorders)| {
        cluster.core.behaviour().reorder_reads &= reorders;
        let frame =
            client.frame(Operation::NonReplicated, codes::GET_TOPIC_CODE, request, &names());
        matches!(cluster.effects(client, &frame)[..], [Effect::Reply(_, Delivery::After(_))])
    });
    assert_eq!(delayed, [true, false, false]);
}
