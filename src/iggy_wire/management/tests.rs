//! The protocol crate is the reference for the layouts.

use iggy_binary_protocol::requests::consumer_offsets::StoreConsumerOffsetRequest;
use iggy_binary_protocol::requests::topics::UpdateTopicRequest;
use iggy_binary_protocol::responses::consumer_groups::{
    ConsumerGroupResponse, GetConsumerGroupsResponse,
};
use iggy_binary_protocol::responses::consumer_offsets::ConsumerOffsetResponse;
use iggy_binary_protocol::{WireDecode, WireEncode, WireName};

use super::*;
use crate::iggy_wire::encode::{Envelope, encode};
use crate::iggy_wire::frame::{HEADER_LEN, OP_NON_REPLICATED, ReplyHeader};

fn decoded(expected: Expect, body: &[u8]) -> Result<Reply, WireError> {
    let header = ReplyHeader { operation: OP_NON_REPLICATED, ..ReplyHeader::default() };
    Ok(expected.decode(None, &header, Bytes::copy_from_slice(body))?.expect("no refusal"))
}

fn body_of(call: &Request) -> Bytes {
    encode(call, Envelope { client: 1, session: 2, number: 3 }).unwrap().head.slice(HEADER_LEN..)
}

#[test]
fn requests_have_the_layout_of_the_protocol_crate() {
    let stream = "s".into();
    let topic = "t".into();
    let consumer = Consumer::Group("g".into());
    let store =
        Request::StoreOffset { stream, topic, consumer, partition: 7, offset: Some(1 << 40) };
    let seen = StoreConsumerOffsetRequest::decode_from(&body_of(&store)).unwrap();
    assert_eq!((seen.consumer.kind, seen.consumer.id.as_str()), (KIND_CONSUMER_GROUP, Some("g")));
    assert_eq!((seen.partition_id, seen.offset), (Some(7), 1 << 40));

    let options = vec![TopicOption { key: "message_expiry".into(), value: "5".into() }];
    let update = Request::UpdateTopic { stream: "s".into(), topic: "t".into(), options };
    let seen = UpdateTopicRequest::decode_from(&body_of(&update)).unwrap();
    assert_eq!((seen.name.as_str(), seen.options.iter().count()), ("t", 1));
}

#[test]
fn random_replies_decode_to_what_was_encoded_and_damage_causes_no_panic() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..300 {
        let info = |_| GroupInfo {
            id: rng.u32(..),
            name: "é".repeat(rng.usize(1..128)),
            members: rng.u32(..),
            may_be_external: false,
        };
        let infos: Vec<_> = (0..3).map(info).collect();
        let row = |info: &GroupInfo| ConsumerGroupResponse {
            id: info.id,
            partitions_count: 2,
            members_count: info.members,
            name: WireName::new(info.name.as_str()).unwrap(),
        };
        let listed = GetConsumerGroupsResponse { groups: infos.iter().map(row).collect() };
        let stored_offset = rng.u64(..);
        let stored = ConsumerOffsetResponse { partition_id: 1, current_offset: 2, stored_offset };
        for (expected, body, answer) in [
            (Expect::Groups, listed.to_bytes(), Reply::Groups(infos.clone())),
            (Expect::StoredOffset, stored.to_bytes(), Reply::Offset(Some(stored_offset))),
        ] {
            assert_eq!(format!("{:?}", decoded(expected, &body).unwrap()), format!("{answer:?}"));
            assert!(decoded(expected, &body[..body.len() - 1]).is_err());
            let mut damaged = body.to_vec();
            (0..3).for_each(|_| damaged[rng.usize(..body.len())] = rng.u8(..));
            Expect::MANAGED.into_iter().for_each(|any| drop(decoded(any, &damaged)));
        }
    }
}

#[test]
fn an_empty_reply_means_that_there_is_nothing() {
    assert!(matches!(decoded(Expect::Groups, &[]), Ok(Reply::Groups(all)) if all.is_empty()));
    assert!(matches!(decoded(Expect::StoredOffset, &[]), Ok(Reply::Offset(None))));
    assert!(matches!(decoded(Expect::FirstOffset, &[0; 16]), Ok(Reply::Offset(None))));
}

#[test]
fn the_first_offset_of_a_cut_record_includes_its_delta() {
    let mut body = vec![0; 16 + BATCH_HEADER_LEN + 48];
    body[12] = 1;
    body[16 + 8] = 40;
    body[16 + BATCH_HEADER_LEN + 24] = 2;
    assert!(matches!(decoded(Expect::FirstOffset, &body), Ok(Reply::Offset(Some(42)))));
    assert!(decoded(Expect::FirstOffset, &body[..16 + BATCH_HEADER_LEN]).is_err());
}
