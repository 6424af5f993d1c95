//! Answers the broker's read-only requests about streams, topics, consumer groups, clients, access
//! tokens and the broker itself.

use bytes::Bytes;
use iggy_binary_protocol::codes;
use iggy_binary_protocol::requests::consumer_groups::{
    GetConsumerGroupRequest, GetConsumerGroupsRequest, SyncConsumerGroupRequest,
};
use iggy_binary_protocol::requests::streams::GetStreamRequest;
use iggy_binary_protocol::requests::system::{
    AttachConsumerSessionRequest, DescribeOptionsRequest, GetClientRequest, OPTIONS_SCOPE_TOPIC,
};
use iggy_binary_protocol::requests::topics::{GetTopicRequest, GetTopicsRequest};
use iggy_binary_protocol::responses::clients::{
    ClientDetailsResponse, ClientResponse, ConsumerGroupInfoResponse, GetClientsResponse,
};
use iggy_binary_protocol::responses::consumer_groups::{
    ConsumerGroupDetailsResponse, ConsumerGroupMemberResponse, GetConsumerGroupsResponse,
    SyncConsumerGroupResponse,
};
use iggy_binary_protocol::responses::messages::PollRoutingResponse;
use iggy_binary_protocol::responses::personal_access_tokens::{
    GetPersonalAccessTokensResponse, PersonalAccessTokenResponse,
};
use iggy_binary_protocol::responses::streams::{
    GetStreamResponse, GetStreamsResponse, TopicHeader,
};
use iggy_binary_protocol::responses::system::{DescribeOptionsResponse, StatsResponse};
use iggy_binary_protocol::responses::topics::{GetTopicResponse, GetTopicsResponse};
use iggy_binary_protocol::{EvictionReason, WireDecode, WireEncode, WireName, lookup_command};

use super::answer::{Answer, Call, FEATURE_UNAVAILABLE, INVALID_COMMAND, local_status};
use super::catalog::{Stream, Topic};
use super::core::{Core, Flavour};
use super::options::describe;
use super::session::Connection;

impl Core {
    /// A read: operation 2.
    pub(super) fn query(&mut self, call: &Call, body: &[u8]) -> Answer {
        if let codes::LOGIN_USER_CODE | codes::LOGIN_WITH_PERSONAL_ACCESS_TOKEN_CODE =
            call.head.code
        {
            return Answer::Evict(EvictionReason::MalformedLogin);
        }
        match self.ask(call, body) {
            Ok(body) => Answer::Local { status: 0, body: body.into_iter().collect() },
            Err(status) => local_status(status),
        }
    }

    /// `Ok(None)` is an empty body: done, or nothing there.
    fn ask(&mut self, call: &Call, body: &[u8]) -> Result<Option<Bytes>, u32> {
        let release = self.settings.flavour == Flavour::Release && self.nodes.knows_routes();
        let answer = match call.head.code {
            codes::PING_CODE => None,
            codes::GET_STATS_CODE => Some(self.stats(call.now).to_bytes()),
            codes::GET_CLUSTER_METADATA_CODE => Some(self.nodes.roster().to_bytes()),
            codes::DESCRIBE_OPTIONS_CODE => Some(self.describe(&decode(body)?)),
            codes::GET_ME_CODE => self.client(call.connection),
            codes::GET_USER_CODE => self.user(call, &decode(body)?)?,
            codes::GET_USERS_CODE => Some(self.user_rows(call)?),
            codes::GET_CLIENT_CODE => {
                self.client(decode::<GetClientRequest>(body)?.client_id.into())
            }
            codes::GET_CLIENTS_CODE => Some(self.clients().to_bytes()),
            codes::GET_PERSONAL_ACCESS_TOKENS_CODE => Some(self.token_rows().to_bytes()),
            codes::GET_STREAM_CODE => self.stream_row(&decode(body)?),
            codes::GET_STREAMS_CODE => Some(self.stream_rows().to_bytes()),
            codes::GET_TOPIC_CODE => self.topic_row(&decode(body)?, call),
            codes::GET_TOPICS_CODE => Some(self.topic_rows(&decode(body)?).to_bytes()),
            codes::GET_CONSUMER_OFFSET_CODE => self.stored_offset(&decode(body)?)?,
            codes::GET_CONSUMER_GROUP_CODE => self.group_row(&decode(body)?),
            codes::GET_CONSUMER_GROUPS_CODE => Some(self.group_rows(&decode(body)?).to_bytes()),
            codes::SYNC_CONSUMER_GROUP_CODE => self.assignment(&decode(body)?, call),
            codes::ATTACH_CONSUMER_SESSION_CODE if release => {
                self.share_memberships(call, body).map(|()| None)?
            }
            codes::GET_POLL_ROUTING_CODE | codes::GET_CONSUMER_OFFSET_ROUTING_CODE if release => {
                Some(self.routing(call, body)?.to_bytes())
            }
            code => return Err(unknown_code(code, release)),
        };
        Ok(answer)
    }

    fn stream_row(&self, request: &GetStreamRequest) -> Option<Bytes> {
        let (id, name, stream) = self.streams.entry(&request.stream_id)?;
        let topics = self.heads(stream);
        Some(GetStreamResponse { stream: stream.row(id, name), topics }.to_bytes())
    }

    fn stream_rows(&self) -> GetStreamsResponse {
        let rows = self.streams.iter().map(|(id, name, stream)| stream.row(id, name));
        GetStreamsResponse { streams: rows.collect() }
    }

    fn topic_row(&self, request: &GetTopicRequest, call: &Call) -> Option<Bytes> {
        if self.nodes.is_unaware(self.node_of(call.connection)) {
            return None;
        }
        let (_, _, stream) = self.streams.entry(&request.stream_id)?;
        let (id, name, topic) = stream.topics.entry(&request.topic_id)?;
        let head = topic.head(id, name, self.settings.flavour, self.settings.segment_bytes);
        Some(GetTopicResponse { topic: head, partitions: topic.rows(0) }.to_bytes())
    }

    fn topic_rows(&self, request: &GetTopicsRequest) -> GetTopicsResponse {
        let topics =
            self.streams.entry(&request.stream_id).map(|(_, _, stream)| self.heads(stream));
        GetTopicsResponse { topics: topics.unwrap_or_default() }
    }

    fn heads(&self, stream: &Stream) -> Vec<TopicHeader> {
        let flavour = self.settings.flavour;
        let segment = self.settings.segment_bytes;
        let head =
            |(id, name, topic): (u32, &WireName, &Topic)| topic.head(id, name, flavour, segment);
        stream.topics.iter().map(head).collect()
    }

    fn group_row(&self, request: &GetConsumerGroupRequest) -> Option<Bytes> {
        let topic = self.topic_by(&request.stream_id, &request.topic_id).ok()?;
        let (id, name, group) = topic.groups.entry(&request.group_id)?;
        let member = |&connection: &u64| {
            let partitions = group.assigned(connection, topic.width()).unwrap_or_default();
            ConsumerGroupMemberResponse {
                id: low(connection),
                partitions_count: u32::try_from(partitions.len()).unwrap_or(u32::MAX),
                partitions,
            }
        };
        let response = ConsumerGroupDetailsResponse {
            group: group.row(id, name, topic.width()),
            members: group.members.iter().map(member).collect(),
        };
        Some(response.to_bytes())
    }

    fn group_rows(&self, request: &GetConsumerGroupsRequest) -> GetConsumerGroupsResponse {
        let rows = self.topic_by(&request.stream_id, &request.topic_id).map(|topic| {
            topic.groups.iter().map(|(id, name, group)| group.row(id, name, topic.width()))
        });
        GetConsumerGroupsResponse { groups: rows.into_iter().flatten().collect() }
    }

    fn assignment(&self, request: &SyncConsumerGroupRequest, call: &Call) -> Option<Bytes> {
        let topic = self.topic_by(&request.stream_id, &request.topic_id).ok()?;
        let (_, _, group) = topic.groups.entry(&request.group_id)?;
        let partitions = group.assigned(self.member(call.connection), topic.width())?;
        let response = SyncConsumerGroupResponse { generation: group.generation, partitions };
        Some(response.to_bytes())
    }

    fn client(&self, connection: u64) -> Option<Bytes> {
        let client =
            self.clients().clients.into_iter().find(|row| row.client_id == low(connection))?;
        let consumer_groups = self.memberships(connection);
        Some(ClientDetailsResponse { client, consumer_groups }.to_bytes())
    }

    fn clients(&self) -> GetClientsResponse {
        let row = |(&id, connection): (&u64, &Connection)| ClientResponse {
            client_id: low(id),
            user_id: connection.bound.map_or(u32::MAX, |bound| bound.user),
            transport: 1,
            address: connection.peer.clone(),
            consumer_groups_count: u32::try_from(self.memberships(id).len()).unwrap_or(u32::MAX),
        };
        let mut clients: Vec<_> = self.connections.iter().map(row).collect();
        clients.sort_by_key(|row| row.client_id);
        GetClientsResponse { clients }
    }

    fn memberships(&self, connection: u64) -> Vec<ConsumerGroupInfoResponse> {
        let mut found = Vec::new();
        let member = self.member(connection);
        for (stream_id, _, stream) in self.streams.iter() {
            for (topic_id, _, topic) in stream.topics.iter() {
                let joined = topic.groups.iter().filter(|(.., g)| g.members.contains(&member));
                let info =
                    |(group_id, _, _)| ConsumerGroupInfoResponse { stream_id, topic_id, group_id };
                found.extend(joined.map(info));
            }
        }
        found
    }

    fn token_rows(&self) -> GetPersonalAccessTokensResponse {
        let row = |(_, name, (_, expiry)): (u32, &WireName, &(String, u64))| {
            PersonalAccessTokenResponse {
                name: name.clone(),
                expiry_at: if *expiry == u64::MAX { 0 } else { *expiry },
            }
        };
        GetPersonalAccessTokensResponse { tokens: self.tokens.iter().map(row).collect() }
    }

    fn describe(&self, request: &DescribeOptionsRequest) -> Bytes {
        if request.scope == OPTIONS_SCOPE_TOPIC {
            describe(self.settings.flavour, self.settings.segment_bytes).to_bytes()
        } else {
            DescribeOptionsResponse { entries: Vec::new() }.to_bytes()
        }
    }

    fn routing(&self, call: &Call, body: &[u8]) -> Result<PollRoutingResponse, u32> {
        // The server routes only polls that commit, and `auto_commit` ends their body.
        if call.head.code == codes::GET_POLL_ROUTING_CODE && body.last() != Some(&1) {
            return Err(INVALID_COMMAND);
        }
        let bound = self.bound(call.connection);
        let consumer_session = AttachConsumerSessionRequest {
            client_id: bound.map_or(call.head.client, |bound| bound.client),
            session: bound.map_or(0, |bound| bound.session),
            metadata_watermark: self.commit,
        };
        let primary = self.nodes.route(self.node_of(call.connection))?;
        Ok(PollRoutingResponse { consumer_session, primary })
    }

    fn stats(&self, now: u64) -> StatsResponse {
        let topics = || self.streams.iter().flat_map(|(_, _, stream)| stream.topics.iter());
        let logs = || topics().flat_map(|(_, _, topic)| &topic.partitions).map(|p| &p.log);
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        StatsResponse {
            process_id: 0,
            cpu_usage: 0.0,
            total_cpu_usage: 0.0,
            memory_usage: logs().map(|log| log.bytes()).sum(),
            total_memory: 0,
            available_memory: 0,
            run_time: now.saturating_sub(self.restarted_at),
            start_time: self.restarted_at,
            read_bytes: 0,
            written_bytes: 0,
            messages_size_bytes: logs().map(|log| log.bytes()).sum(),
            streams_count: self.streams.count(),
            topics_count: count(topics().count()),
            partitions_count: count(logs().count()),
            segments_count: logs().map(|log| log.segments()).sum(),
            messages_count: logs().map(|log| log.messages()).sum(),
            clients_count: count(self.connections.len()),
            consumer_groups_count: topics().map(|(_, _, topic)| topic.groups.count()).sum(),
            hostname: "loopback".to_owned(),
            os_name: "none".to_owned(),
            os_version: "none".to_owned(),
            kernel_version: "none".to_owned(),
            iggy_server_version: self.settings.version.clone(),
            iggy_server_semver: None,
            cache_metrics: Vec::new(),
            threads_count: 1,
            free_disk_space: 0,
            total_disk_space: 0,
        }
    }
}

/// Codes of replicated commands, and reads the broker does not have, are unavailable; anything
/// the server line does not know is an invalid command.
fn unknown_code(code: u32, release: bool) -> u32 {
    let routing = matches!(
        code,
        codes::ATTACH_CONSUMER_SESSION_CODE
            | codes::GET_POLL_ROUTING_CODE
            | codes::GET_CONSUMER_OFFSET_ROUTING_CODE
    );
    match lookup_command(code) {
        Some(_) if release || !routing => FEATURE_UNAVAILABLE,
        _ => INVALID_COMMAND,
    }
}

fn decode<T: WireDecode>(body: &[u8]) -> Result<T, u32> {
    T::decode_from(body).map_err(|_| INVALID_COMMAND)
}

fn low(connection: u64) -> u32 {
    u32::try_from(connection).unwrap_or(u32::MAX)
}
