//! Rewrites the core's replies about streams, topics and users in the layouts of Iggy 0.8.

use bytes::BufMut;
use iggy_binary_protocol::responses::streams::{
    GetStreamResponse, GetStreamsResponse, StreamResponse, TopicHeader,
};
use iggy_binary_protocol::responses::system::StatsResponse;
use iggy_binary_protocol::responses::topics::{GetTopicResponse, GetTopicsResponse};
use iggy_binary_protocol::responses::users::{GetUsersResponse, UserResponse};
use iggy_binary_protocol::{WireDecode, WireEncode, WireName, codes};

use super::OldBehaviour;

/// How much later every creation time is after the first restart, in microseconds.
const DRIFT: u64 = 31_000;

struct RowWriter {
    out: Vec<u8>,
    drift: u64,
}

pub(super) fn rewrite(code: u32, reply: &[u8], behaviour: &OldBehaviour) -> Vec<u8> {
    let drift = if behaviour.has_restarted { DRIFT } else { 0 };
    let mut rows = RowWriter { out: Vec::new(), drift };
    match code {
        _ if reply.is_empty() => {}
        codes::GET_STREAM_CODE => {
            let GetStreamResponse { stream, topics } = decoded(reply);
            rows.stream(&stream);
            topics.iter().for_each(|topic| rows.topic(topic));
        }
        codes::GET_STREAMS_CODE => {
            decoded::<GetStreamsResponse>(reply).streams.iter().for_each(|it| rows.stream(it));
        }
        codes::GET_TOPIC_CODE => {
            let GetTopicResponse { topic, partitions } = decoded(reply);
            rows.topic(&topic);
            for mut partition in partitions {
                partition.created_at += drift;
                rows.out.extend(partition.to_bytes());
            }
        }
        codes::GET_TOPICS_CODE => {
            decoded::<GetTopicsResponse>(reply).topics.iter().for_each(|it| rows.topic(it));
        }
        codes::GET_USER_CODE => {
            let user = UserResponse::decode(reply).expect("the core's own reply");
            rows.user(&user.0);
            rows.out.extend(&reply[user.1..]);
        }
        codes::GET_USERS_CODE => {
            decoded::<GetUsersResponse>(reply).users.iter().for_each(|it| rows.user(it));
        }
        codes::GET_STATS_CODE if let Some(release) = behaviour.older_release => {
            let iggy_server_version = release.to_owned();
            rows.out.extend(StatsResponse { iggy_server_version, ..decoded(reply) }.to_bytes());
        }
        _ => rows.out.extend(reply),
    }
    rows.out
}

fn decoded<T: WireDecode>(reply: &[u8]) -> T {
    T::decode_from(reply).expect("the core's own reply")
}

impl RowWriter {
    fn stream(&mut self, stream: &StreamResponse) {
        self.out.put_u32_le(stream.id);
        self.out.put_u64_le(stream.created_at + self.drift);
        self.out.put_u32_le(stream.topics_count);
        self.out.put_u64_le(stream.size_bytes);
        self.out.put_u64_le(stream.messages_count);
        self.name(&stream.name);
    }

    fn topic(&mut self, topic: &TopicHeader) {
        let replication_factor = 1;
        self.out.put_u32_le(topic.id);
        self.out.put_u64_le(topic.created_at + self.drift);
        self.out.put_u32_le(topic.partitions_count);
        self.out.put_u64_le(topic.message_expiry);
        self.out.put_u8(topic.compression_algorithm);
        self.out.put_u64_le(topic.max_topic_size);
        self.out.put_u8(replication_factor);
        self.out.put_u64_le(topic.size_bytes);
        self.out.put_u64_le(topic.messages_count);
        self.name(&topic.name);
    }

    fn user(&mut self, user: &UserResponse) {
        self.out.put_u32_le(user.id);
        self.out.put_u64_le(user.created_at + self.drift);
        self.out.put_u8(user.status);
        self.name(&user.username);
    }

    fn name(&mut self, name: &WireName) {
        self.out.extend(name.to_bytes());
    }
}
