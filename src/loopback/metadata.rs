//! Handles the requests that change the broker's metadata: streams, topics, partitions, segments,
//! consumer groups and access tokens.
//!
//! As on a real server, such a request can fail in two ways. If it is refused before it reaches the
//! replicated log, the error is in the reply's status. If it fails when the log applies it, the
//! rejection itself is committed, and the error is in the reply's result section.

use bytes::Bytes;
use iggy_binary_protocol::requests::consumer_groups::{
    CreateConsumerGroupRequest, DeleteConsumerGroupRequest, JoinConsumerGroupRequest,
    LeaveConsumerGroupRequest,
};
use iggy_binary_protocol::requests::partitions::{
    CreatePartitionsRequest, DeletePartitionsRequest,
};
use iggy_binary_protocol::requests::personal_access_tokens::{
    CreatePersonalAccessTokenRequest, DeletePersonalAccessTokenRequest,
};
use iggy_binary_protocol::requests::segments::DeleteSegmentsRequest;
use iggy_binary_protocol::requests::streams::{
    CreateStreamRequest, DeleteStreamRequest, PurgeStreamRequest, UpdateStreamRequest,
};
use iggy_binary_protocol::requests::system::OPTIONS_SCOPE_TOPIC;
use iggy_binary_protocol::requests::topics::{
    CreateTopicRequest, DeleteTopicRequest, PurgeTopicRequest, UpdateTopicRequest,
};
use iggy_binary_protocol::responses::personal_access_tokens::RawPersonalAccessTokenResponse;
use iggy_binary_protocol::responses::topics::GetTopicResponse;
use iggy_binary_protocol::{Operation, WireDecode, WireIdentifier, WireName, WireOptions};
use twox_hash::XxHash3_128;

use super::answer::{
    Answer, Call, FEATURE_UNAVAILABLE, INVALID_COMMAND, operation_of, reply_operation, result,
    with_result_section,
};
use super::catalog::{ConsumerKey, Group, Slots, Stream, Topic};
use super::core::Core;
use super::messages::{PARTITION_NOT_FOUND, STREAM_NOT_FOUND, TOPIC_NOT_FOUND};
use super::options::TopicOptions;
use super::version::ServerVersion;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::management::OP_UPDATE_RESOURCE;

const STREAM_EXISTS: u32 = 1012;
const TOPIC_EXISTS: u32 = 2013;
const BAD_PARTITION_COUNT: u32 = 2015;
const FIXED_TOPIC: u32 = 2023;
pub(super) const GROUP_NOT_FOUND: u32 = 5000;
const GROUP_EXISTS: u32 = 5004;
const TOKEN_EXISTS: u32 = 51;
const TOKEN_NOT_FOUND: u32 = 20;
const MAX_PARTITIONS: u32 = 1000;

/// Refused before the log (`Denied`), or decided by it (`Committed`).
enum Refusal {
    Denied(u32),
    Committed(u32),
}

type Outcome = Result<Bytes, Refusal>;

/// A bare error code is one that the log decides.
impl From<u32> for Refusal {
    fn from(code: u32) -> Refusal {
        Refusal::Committed(code)
    }
}

impl Core {
    /// A metadata operation: 128 to 150.
    pub(super) fn metadata(&mut self, call: &Call, body: &[u8]) -> Answer {
        let body = match self.apply_metadata(call, body) {
            Err(Refusal::Denied(status)) => return Answer::Denied(status),
            Err(Refusal::Committed(code)) => result(code),
            Ok(body) => body,
        };
        self.commit += 1;
        let deletes =
            [Operation::DeleteStream, Operation::DeleteTopic, Operation::DeletePartitions];
        if deletes.iter().any(|&operation| operation as u8 == call.head.operation) {
            self.v0_10.wake_all();
            self.drop_stale_grants();
        }
        Answer::Committed { operation: reply_operation(call.head.operation), body: vec![body] }
    }

    fn apply_metadata(&mut self, call: &Call, body: &[u8]) -> Outcome {
        if self.is_denied(call, body) {
            return Err(Refusal::Committed(ServerError::UNAUTHORIZED));
        }
        if call.head.operation == OP_UPDATE_RESOURCE {
            return self.update_resource(body);
        }
        let Some(operation) = operation_of(call.head.operation) else {
            return Err(Refusal::Denied(FEATURE_UNAVAILABLE));
        };
        match operation {
            Operation::CreateStream => self.create_stream(decode(body)?, call.now),
            Operation::UpdateStream => self.update_stream(decode(body)?),
            Operation::DeleteStream => self.delete_stream(&decode(body)?),
            Operation::PurgeStream => self.purge_stream(&decode(body)?),
            Operation::CreateTopic => self.create_topic(decode(body)?, call),
            Operation::UpdateTopic => self.update_topic(decode(body)?),
            Operation::DeleteTopic => self.delete_topic(&decode(body)?),
            Operation::PurgeTopic => self.purge_topic(&decode(body)?),
            Operation::CreatePartitions => self.create_partitions(&decode(body)?, call.now),
            Operation::DeletePartitions => self.delete_partitions(&decode(body)?),
            Operation::DeleteSegments => self.delete_segments(&decode(body)?),
            Operation::CreateConsumerGroup => self.create_group(decode(body)?),
            Operation::DeleteConsumerGroup => self.delete_group(&decode(body)?),
            Operation::JoinConsumerGroup => self.join_group(&decode(body)?, call),
            Operation::LeaveConsumerGroup => self.leave_group(&decode(body)?, call),
            Operation::CreateUser => {
                self.create_user(call, decode(body)?)?;
                Ok(result(0))
            }
            Operation::UpdatePermissions => {
                self.update_permissions(call, decode(body)?)?;
                Ok(result(0))
            }
            Operation::CreatePersonalAccessToken => self.create_token(decode(body)?, call.now),
            Operation::DeletePersonalAccessToken => {
                let name = decode::<DeletePersonalAccessTokenRequest>(body)?.name;
                self.tokens.remove(self.tokens.id_of(name.as_str()).ok_or(TOKEN_NOT_FOUND)?);
                Ok(result(0))
            }
            _ => Err(Refusal::Denied(FEATURE_UNAVAILABLE)),
        }
    }

    fn create_stream(&mut self, request: CreateStreamRequest, now: u64) -> Outcome {
        let CreateStreamRequest { name, options } = request;
        let stream = Stream { created_at: now, options, topics: Slots::default() };
        let id = self.streams.insert(name.clone(), stream).ok_or(STREAM_EXISTS)?;
        if self.speaks_0_10() {
            return Ok([result(0), self.stream_reply(id)].concat().into());
        }
        Ok(with_result_section(&self.streams.get(id).ok_or(STREAM_NOT_FOUND)?.row(id, &name)))
    }

    fn update_stream(&mut self, request: UpdateStreamRequest) -> Outcome {
        let id = self.streams.find(&request.stream_id).ok_or(STREAM_NOT_FOUND)?;
        done(self.streams.rename(id, request.name), STREAM_EXISTS)
    }

    fn delete_stream(&mut self, request: &DeleteStreamRequest) -> Outcome {
        self.streams.remove(self.streams.find(&request.stream_id).ok_or(STREAM_NOT_FOUND)?);
        Ok(result(0))
    }

    fn purge_stream(&mut self, request: &PurgeStreamRequest) -> Outcome {
        self.topics_of(&request.stream_id)?.values_mut().for_each(Topic::purge);
        Ok(result(0))
    }

    fn create_topic(&mut self, request: CreateTopicRequest, call: &Call) -> Outcome {
        let CreateTopicRequest { stream_id, partitions_count, name, options: wire } = request;
        if partitions_count > MAX_PARTITIONS {
            return Err(Refusal::Denied(BAD_PARTITION_COUNT));
        }
        let flavour = self.settings.flavour;
        let segment = self.settings.segment_bytes;
        let options = self.topic_options(&wire).map_err(Refusal::Denied)?;
        let mut topic = Topic::new(call.now, partitions_count, options);
        topic.incarnate(self.commit + 1);
        let topics = self.topics_of(&stream_id)?;
        let id = topics.insert(name.clone(), topic).ok_or(TOPIC_EXISTS)?;
        let stream = self.streams.find(&stream_id).ok_or(STREAM_NOT_FOUND)?;
        if self.speaks_0_10() {
            let reply = self.topic_reply(stream, id);
            return Ok([result(0), reply].concat().into());
        }
        let topic = self.topic(stream, id).ok_or(TOPIC_NOT_FOUND)?;
        let head = topic.head(id, &name, flavour, segment);
        let mut response = GetTopicResponse { topic: head, partitions: topic.rows(0) };
        // The partitions' first segments are made after the reply is built.
        response.partitions.iter_mut().for_each(|row| row.segments_count = 0);
        Ok(with_result_section(&response))
    }

    /// The options of a new topic; the error is a status code.
    pub(super) fn topic_options(&self, wire: &WireOptions) -> Result<TopicOptions, u32> {
        let mut options = TopicOptions::default();
        let segment = self.settings.segment_bytes;
        match self.speaks_0_10() {
            true => options.merge_0_10(wire, self.nodes.count(), segment)?,
            false => options.merge(wire, self.settings.flavour, segment)?,
        }
        Ok(options)
    }

    fn update_topic(&mut self, request: UpdateTopicRequest) -> Outcome {
        let UpdateTopicRequest { stream_id, topic_id, name, options } = request;
        let segment = self.settings.segment_bytes;
        let topic = self.named_topic(&stream_id, &topic_id)?;
        topic.options.update(&options, ServerVersion::V0_9, segment).map_err(Refusal::Denied)?;
        let topics = self.topics_of(&stream_id)?;
        done(topics.rename(topics.find(&topic_id).ok_or(TOPIC_NOT_FOUND)?, name), TOPIC_EXISTS)
    }

    /// `scope | stream | topic | keys to reset | options`, on 0.10.
    fn update_resource(&mut self, body: &[u8]) -> Outcome {
        let [OPTIONS_SCOPE_TOPIC, body @ ..] = body else {
            return Err(Refusal::Denied(FEATURE_UNAVAILABLE));
        };
        let malformed = || Refusal::Denied(INVALID_COMMAND);
        let (ids, used) = DeleteTopicRequest::decode(body).map_err(|_| malformed())?;
        let options = match &body[used..] {
            [] | [0] => return Err(malformed()),
            [0, options @ ..] => WireOptions::from_slice(options).map_err(|_| malformed())?,
            _ => return Err(Refusal::Denied(FEATURE_UNAVAILABLE)),
        };
        let segment = self.settings.segment_bytes;
        let topic = self.named_topic(&ids.stream_id, &ids.topic_id)?;
        topic.options.update(&options, ServerVersion::V0_10, segment).map_err(Refusal::Denied)?;
        Ok(result(0))
    }

    fn delete_topic(&mut self, request: &DeleteTopicRequest) -> Outcome {
        let topics = self.topics_of(&request.stream_id)?;
        topics.remove(topics.find(&request.topic_id).ok_or(TOPIC_NOT_FOUND)?);
        Ok(result(0))
    }

    fn purge_topic(&mut self, request: &PurgeTopicRequest) -> Outcome {
        self.named_topic(&request.stream_id, &request.topic_id)?.purge();
        Ok(result(0))
    }

    fn create_partitions(&mut self, request: &CreatePartitionsRequest, now: u64) -> Outcome {
        let count = request.partitions_count;
        if !(1..=MAX_PARTITIONS).contains(&count) {
            return Err(Refusal::Denied(BAD_PARTITION_COUNT));
        }
        let revision = self.commit + 1;
        let topic = self.resizable_topic(&request.stream_id, &request.topic_id)?;
        topic.add_partitions(count, now);
        topic.incarnate(revision);
        Ok(result(0))
    }

    fn delete_partitions(&mut self, request: &DeletePartitionsRequest) -> Outcome {
        let topic = self.resizable_topic(&request.stream_id, &request.topic_id)?;
        let left = topic.width().saturating_sub(request.partitions_count);
        topic.partitions.truncate(left as usize);
        topic.groups.values_mut().for_each(|group| group.generation += 1);
        Ok(result(0))
    }

    fn delete_segments(&mut self, request: &DeleteSegmentsRequest) -> Outcome {
        let topic = self.named_topic(&request.stream_id, &request.topic_id)?;
        let partition = topic.partition_mut(request.partition_id).ok_or(PARTITION_NOT_FOUND)?;
        partition.log.delete_segments_on_request(request.segments_count);
        Ok(result(0))
    }

    fn create_group(&mut self, request: CreateConsumerGroupRequest) -> Outcome {
        let topic = self.named_topic(&request.stream_id, &request.topic_id)?;
        let id = topic.groups.insert(request.name.clone(), Group::default()).ok_or(GROUP_EXISTS)?;
        let row = Group::default().row(id, &request.name, topic.width());
        Ok(with_result_section(&row))
    }

    fn delete_group(&mut self, request: &DeleteConsumerGroupRequest) -> Outcome {
        let topic = self.named_topic(&request.stream_id, &request.topic_id)?;
        let id = topic.groups.find(&request.group_id).ok_or(GROUP_NOT_FOUND)?;
        topic.groups.remove(id);
        let key = ConsumerKey::group(id);
        topic.partitions.iter_mut().for_each(|partition| {
            partition.offsets.remove(&key);
        });
        Ok(result(0))
    }

    fn join_group(&mut self, request: &JoinConsumerGroupRequest, call: &Call) -> Outcome {
        let member = self.member(call.connection);
        let topic = self.named_topic(&request.stream_id, &request.topic_id)?;
        group_mut(topic, &request.group_id)?.join(member);
        Ok(result(0))
    }

    fn leave_group(&mut self, request: &LeaveConsumerGroupRequest, call: &Call) -> Outcome {
        let member = self.member(call.connection);
        let topic = self.named_topic(&request.stream_id, &request.topic_id)?;
        done(group_mut(topic, &request.group_id)?.leave(member), 5006)
    }

    /// Tokens need not be secret here; they must only differ.
    fn create_token(&mut self, request: CreatePersonalAccessTokenRequest, now: u64) -> Outcome {
        let CreatePersonalAccessTokenRequest { name, expiry } = request;
        let seed = format!("{} {} {}", name.as_str(), self.commit, now);
        let half = |salt: u64| XxHash3_128::oneshot_with_seed(salt, seed.as_bytes());
        let token = format!("iggy{:032x}{:032x}", half(1), half(2));
        let expires_at = if expiry == u64::MAX { expiry } else { now.saturating_add(expiry) };
        self.tokens.insert(name, (token.clone(), expires_at)).ok_or(TOKEN_EXISTS)?;
        let token = WireName::new(token).expect("68 bytes fit a name");
        Ok(with_result_section(&RawPersonalAccessTokenResponse { token }))
    }

    fn topics_of(&mut self, stream: &WireIdentifier) -> Result<&mut Slots<Topic>, u32> {
        let stream = self.streams.find(stream).and_then(|id| self.streams.at_mut(id));
        Ok(&mut stream.ok_or(STREAM_NOT_FOUND)?.topics)
    }

    fn resizable_topic(
        &mut self,
        stream: &WireIdentifier,
        topic: &WireIdentifier,
    ) -> Result<&mut Topic, u32> {
        Some(self.named_topic(stream, topic)?)
            .filter(|it| !it.options.is_fixed())
            .ok_or(FIXED_TOPIC)
    }

    fn named_topic(
        &mut self,
        stream: &WireIdentifier,
        topic: &WireIdentifier,
    ) -> Result<&mut Topic, u32> {
        let (stream, topic) = self.find_topic(stream, topic)?;
        self.topic_mut(stream, topic).ok_or(TOPIC_NOT_FOUND)
    }
}

fn group_mut<'a>(topic: &'a mut Topic, id: &WireIdentifier) -> Result<&'a mut Group, u32> {
    topic.groups.find(id).and_then(|id| topic.groups.at_mut(id)).ok_or(GROUP_NOT_FOUND)
}

fn decode<T: WireDecode>(body: &[u8]) -> Result<T, Refusal> {
    T::decode_from(body).map_err(|_| Refusal::Denied(INVALID_COMMAND))
}

fn done(ok: bool, otherwise: u32) -> Outcome {
    if ok { Ok(result(0)) } else { Err(Refusal::Committed(otherwise)) }
}
