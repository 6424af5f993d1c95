//! Users with limited grants, and the authorization of their requests. A missing stream or topic
//! is reported before a missing grant, as a server does. Statistics and clients are open to all.

use bytes::Bytes;
use iggy_binary_protocol::responses::users::{UserDetailsResponse, UserResponse};
use iggy_binary_protocol::{
    Operation, WireConsumer, WireDecode, WireEncode, WireGlobalPermissions, WireIdentifier,
    WireName, WireOptions, WirePermissions, WireStreamPermissions, WireTopicPermissions, codes,
};

use super::answer::{Answer, Call, operation_of};
use super::core::{Core, NON_REPLICATED, SEND};
use super::inbound::Action;
use super::messages::Target;
use super::v0_10::ROUTE;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::{Grants, Right};
use crate::iggy_wire::management::OP_UPDATE_RESOURCE;

impl Core {
    /// See [`super::Control::set_user`]. `None` if a grant names nothing that exists.
    pub(super) fn set_user(&mut self, name: &str, password: &str, grants: &[&str]) -> Option<()> {
        let mut permissions = global_permissions(false);
        for grant in grants {
            *self.flag(&mut permissions, grant)? = true;
        }
        let users = &mut self.settings.users;
        let id = users.iter().position(|(known, _)| known == name).unwrap_or(users.len());
        let user = (name.to_owned(), password.to_owned());
        match users.get_mut(id) {
            Some(known) => *known = user,
            None => users.push(user),
        }
        self.grants.insert(u32::try_from(id).ok()?, Grants(Some(permissions)));
        Some(())
    }

    fn flag<'a>(&self, all: &'a mut WirePermissions, grant: &str) -> Option<&'a mut bool> {
        let Some((name, place)) = grant.split_once(' ') else {
            return match grant {
                "manage_streams" => Some(&mut all.global.manage_streams),
                "read_streams" => Some(&mut all.global.read_streams),
                "manage_topics" => Some(&mut all.global.manage_topics),
                "read_topics" => Some(&mut all.global.read_topics),
                "poll_messages" => Some(&mut all.global.poll_messages),
                "send_messages" => Some(&mut all.global.send_messages),
                _ => None,
            };
        };
        let (stream, topic) = place.split_once('/').map_or((place, None), |(s, t)| (s, Some(t)));
        let stream_id = self.streams.id_of(stream)?;
        let stream = entry(&mut all.streams, |it| it.stream_id == stream_id, no_stream(stream_id));
        let Some(topic) = topic else {
            return match name {
                "manage_stream" => Some(&mut stream.manage_stream),
                "read_stream" => Some(&mut stream.read_stream),
                "manage_topics" => Some(&mut stream.manage_topics),
                "read_topics" => Some(&mut stream.read_topics),
                "poll_messages" => Some(&mut stream.poll_messages),
                "send_messages" => Some(&mut stream.send_messages),
                _ => None,
            };
        };
        let topic_id = self.streams.get(stream_id)?.topics.id_of(topic)?;
        let topic = entry(&mut stream.topics, |it| it.topic_id == topic_id, no_topic(topic_id));
        match name {
            "manage_topic" => Some(&mut topic.manage_topic),
            "read_topic" => Some(&mut topic.read_topic),
            "poll_messages" => Some(&mut topic.poll_messages),
            "send_messages" => Some(&mut topic.send_messages),
            _ => None,
        }
    }

    /// The reply to a request for a user, which is answered only for the caller's own.
    pub(super) fn own_user(&self, call: &Call, asked: &WireIdentifier) -> Option<Bytes> {
        let id = self.bound(call.connection)?.user;
        let username = WireName::new(self.settings.users.get(id as usize)?.0.as_str()).ok()?;
        let is_own = asked.as_u32() == Some(id) || asked.as_str() == Some(username.as_str());
        let options = WireOptions::empty();
        let user = UserResponse { id, created_at: 0, status: 1, username, options };
        let granted = self.grants.get(&id).map(|grants| grants.0.clone());
        let permissions = granted.unwrap_or_else(|| Some(global_permissions(true)));
        let row = user.encoded_size();
        let reply = UserDetailsResponse { user, permissions }.to_bytes();
        // On 0.10 the user's row ends with an empty block of derived options.
        let derived: &[u8] = if self.speaks_0_10() { &[0; 4] } else { &[] };
        is_own.then(|| [&reply[..row], derived, &reply[row..]].concat().into())
    }

    /// On 0.10, drops the grants on deleted streams and topics, whose ids will be used again.
    pub(super) fn drop_stale_grants(&mut self) {
        if !self.speaks_0_10() {
            return;
        }
        for permissions in self.grants.values_mut().filter_map(|grants| grants.0.as_mut()) {
            permissions.streams.retain_mut(|granted| {
                let Some(stream) = self.streams.get(granted.stream_id) else { return false };
                granted.topics.retain(|topic| stream.topics.get(topic.topic_id).is_some());
                true
            });
        }
    }

    /// The refusal of a request for which the user lacks a grant. That of a metadata operation is
    /// committed instead: see [`Core::is_denied`].
    pub(super) fn unauthorized(
        &self,
        call: &Call,
        action: &Action,
        target: Option<Target>,
    ) -> Option<Answer> {
        let (grants, operation) = (self.grants_of(call)?, call.head.operation);
        let lacks = |right, at: Target| !grants.allows(right, Some(at.stream), Some(at.topic));
        let is_denied = match action {
            Action::Send(_) => lacks(Right::Send, target?),
            Action::Poll(_) => lacks(Right::Poll, target?),
            Action::Read(read) => {
                let read = read.as_ref()?;
                let (stream, topic) = self.find_topic(&read.stream, &read.topic).ok()?;
                !grants.allows(Right::Poll, Some(stream), Some(topic))
            }
            Action::Other(_) if (Operation::METADATA_START..SEND).contains(&operation) => false,
            Action::Other(body) => self.is_denied(call, body),
        };
        is_denied.then(|| self.rejection(operation, ServerError::UNAUTHORIZED))
    }

    /// Whether the user lacks the grant for a request other than a send or a poll.
    pub(super) fn is_denied(&self, call: &Call, body: &[u8]) -> bool {
        let allows = || {
            let (grants, (right, ids)) = (self.grants_of(call)?, needed(call, body)?);
            let (stream, topic) = self.scope(right, ids)?;
            Some(grants.allows(right, stream, topic))
        };
        allows() == Some(false)
    }

    fn grants_of(&self, call: &Call) -> Option<&Grants> {
        if self.grants.is_empty() {
            return None;
        }
        self.grants.get(&self.bound(call.connection)?.user)
    }

    /// The stream and the topic that `ids` begins with, as far as `right` depends on them.
    fn scope(&self, right: Right, ids: &[u8]) -> Option<(Option<u32>, Option<u32>)> {
        if matches!(right, Right::CreateStream | Right::ListStreams) {
            return Some((None, None));
        }
        let (stream, used) = WireIdentifier::decode(ids).ok()?;
        let (stream_id, _, stream) = self.streams.entry(&stream)?;
        if !matches!(right, Right::ManageTopic | Right::ReadTopic | Right::Poll) {
            return Some((Some(stream_id), None));
        }
        let (topic, _) = WireIdentifier::decode(ids.get(used..)?).ok()?;
        Some((Some(stream_id), Some(stream.topics.find(&topic)?)))
    }
}

/// The right that a request needs, and its body from the stream's identifier on.
fn needed<'a>(call: &Call, body: &'a [u8]) -> Option<(Right, &'a [u8])> {
    let poll = || Some((Right::Poll, body.get(WireConsumer::decode(body).ok()?.1..)?));
    let right = if call.head.operation == NON_REPLICATED {
        match call.head.code {
            codes::GET_STREAMS_CODE => Right::ListStreams,
            codes::GET_STREAM_CODE => Right::ReadStream,
            codes::GET_TOPICS_CODE => Right::ListTopics,
            codes::GET_TOPIC_CODE
            | codes::GET_CONSUMER_GROUP_CODE
            | codes::GET_CONSUMER_GROUPS_CODE => Right::ReadTopic,
            ROUTE => Right::Poll,
            codes::GET_POLL_ROUTING_CODE | codes::GET_CONSUMER_OFFSET_CODE => return poll(),
            _ => return None,
        }
    } else if call.head.operation == OP_UPDATE_RESOURCE {
        return Some((Right::ManageTopic, body.get(1..)?));
    } else {
        use Operation as Op;
        match operation_of(call.head.operation)? {
            Op::CreateStream => Right::CreateStream,
            Op::UpdateStream | Op::DeleteStream | Op::PurgeStream => Right::ManageStream,
            Op::CreateTopic => Right::CreateTopic,
            Op::UpdateTopic
            | Op::DeleteTopic
            | Op::PurgeTopic
            | Op::CreatePartitions
            | Op::DeletePartitions
            | Op::DeleteSegments => Right::ManageTopic,
            Op::CreateConsumerGroup
            | Op::DeleteConsumerGroup
            | Op::JoinConsumerGroup
            | Op::LeaveConsumerGroup => Right::ReadTopic,
            Op::StoreConsumerOffset | Op::DeleteConsumerOffset => return poll(),
            _ => return None,
        }
    };
    Some((right, body))
}

/// The element that `is_it` selects, or `new` after it was appended.
fn entry<T>(list: &mut Vec<T>, is_it: impl Fn(&T) -> bool, new: T) -> &mut T {
    let at = list.iter().position(is_it).unwrap_or(list.len());
    list.extend((at == list.len()).then_some(new));
    &mut list[at]
}

fn global_permissions(granted: bool) -> WirePermissions {
    let global = WireGlobalPermissions {
        manage_servers: granted,
        read_servers: granted,
        manage_users: granted,
        read_users: granted,
        manage_streams: granted,
        read_streams: granted,
        manage_topics: granted,
        read_topics: granted,
        poll_messages: granted,
        send_messages: granted,
    };
    WirePermissions { global, streams: Vec::new() }
}

fn no_stream(stream_id: u32) -> WireStreamPermissions {
    WireStreamPermissions {
        stream_id,
        manage_stream: false,
        read_stream: false,
        manage_topics: false,
        read_topics: false,
        poll_messages: false,
        send_messages: false,
        topics: Vec::new(),
    }
}

fn no_topic(topic_id: u32) -> WireTopicPermissions {
    let (manage_topic, read_topic, poll_messages, send_messages) = Default::default();
    WireTopicPermissions { topic_id, manage_topic, read_topic, poll_messages, send_messages }
}
