//! Simulates users with limited permissions (grants), and checks their requests against them. As on
//! a real server, a missing stream or topic is reported before a missing permission. Every user may
//! read the statistics and the list of clients.

use bytes::Bytes;
use iggy_binary_protocol::requests::users::{CreateUserRequest, UpdatePermissionsRequest};
use iggy_binary_protocol::responses::users::UserResponse;
use iggy_binary_protocol::{
    Operation, WireConsumer, WireDecode, WireEncode, WireGlobalPermissions, WireIdentifier,
    WireName, WireOptions, codes,
};

use super::answer::{Answer, Call, operation_of};
use super::core::{Core, NON_REPLICATED, SEND};
use super::inbound::Action;
use super::messages::{STREAM_NOT_FOUND, TOPIC_NOT_FOUND, Target};
use super::v0_10::ROUTE;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::{GLOBAL_FLAGS, Grants, Right};
use crate::iggy_wire::management::OP_UPDATE_RESOURCE;

const USER_NOT_FOUND: u32 = 20;
const USER_EXISTS: u32 = 46;
const CANNOT_CHANGE_PERMISSIONS: u32 = 49;

impl Core {
    /// See [`super::Control::set_user`]. `None` if a grant names nothing that exists.
    pub(super) fn set_user(&mut self, name: &str, password: &str, grants: &[&str]) -> Option<()> {
        let mut granted = Grants::global(GLOBAL_FLAGS.map(|flag| grants.contains(&flag)));
        for grant in grants.iter().filter(|it| !GLOBAL_FLAGS.contains(it)) {
            self.grant(&mut granted, grant)?;
        }
        let users = &mut self.settings.users;
        let id = users.iter().position(|(known, _)| known == name).unwrap_or(users.len());
        let user = (name.to_owned(), password.to_owned());
        match users.get_mut(id) {
            Some(known) => *known = user,
            None => users.push(user),
        }
        self.grants.insert(u32::try_from(id).ok()?, granted);
        Some(())
    }

    fn grant(&self, all: &mut Grants, grant: &str) -> Option<()> {
        let (name, place) = grant.split_once(' ')?;
        let (stream, topic) = place.split_once('/').map_or((place, None), |(s, t)| (s, Some(t)));
        let stream = self.streams.id_of(stream)?;
        let topics = &self.streams.get(stream)?.topics;
        let topic = topic.map_or(Some(None), |name| topics.id_of(name).map(Some))?;
        let right = match (name, topic) {
            ("manage_stream", None) => Right::ManageStream,
            ("read_stream", None) => Right::ReadStream,
            ("manage_topics", None) => Right::CreateTopic,
            ("read_topics", None) => Right::ListTopics,
            ("manage_topic", Some(_)) => Right::ManageTopic,
            ("read_topic", Some(_)) => Right::ReadTopic,
            ("poll_messages", _) => Right::Poll,
            ("send_messages", _) => Right::Send,
            _ => return None,
        };
        all.grant(right, stream, topic);
        Some(())
    }

    fn user_id(&self, asked: &WireIdentifier) -> Option<u32> {
        let mut users = (0..).zip(&self.settings.users);
        let found =
            users.find(|(id, it)| asked.as_u32() == Some(*id) || asked.as_str() == Some(&it.0));
        found.map(|(id, _)| id)
    }

    /// Fails unless the caller has the global permission that `is_set` selects.
    fn require(&self, call: &Call, is_set: fn(&WireGlobalPermissions) -> bool) -> Result<(), u32> {
        let allows = |it: &Grants| it.0.as_ref().is_some_and(|it| is_set(&it.global));
        self.grants_of(call).is_none_or(allows).then_some(()).ok_or(ServerError::UNAUTHORIZED)
    }

    fn user_row(&self, id: u32) -> Option<Vec<u8>> {
        let username = WireName::new(self.settings.users.get(id as usize)?.0.as_str()).ok()?;
        let options = WireOptions::empty();
        let created_at = self.user_created_at.get(username.as_str()).copied().unwrap_or(0);
        let row = UserResponse { id, created_at, status: 1, username, options }.to_bytes();
        // On 0.10 the row ends with an empty block of derived options.
        let derived: &[u8] = if self.speaks_0_10() { &[0; 4] } else { &[] };
        Some([&row[..], derived].concat())
    }

    pub(super) fn user_rows(&self, call: &Call) -> Result<Bytes, u32> {
        self.require(call, |it| it.read_users || it.manage_users)?;
        Ok((0..).map_while(|id| self.user_row(id)).flatten().collect())
    }

    /// Every user may read itself.
    pub(super) fn user(&self, call: &Call, asked: &WireIdentifier) -> Result<Option<Bytes>, u32> {
        let id = self.user_id(asked);
        if id != self.bound(call.connection).map(|it| it.user) {
            self.require(call, |it| it.read_users || it.manage_users)?;
        }
        let Some((id, mut reply)) = id.and_then(|id| Some((id, self.user_row(id)?))) else {
            return Ok(None);
        };
        match self.grants.get(&id).cloned().unwrap_or_else(|| Grants::global([true; 10])).0 {
            Some(permissions) => {
                let encoded = permissions.to_bytes();
                let length = u32::try_from(encoded.len()).unwrap_or(u32::MAX).to_le_bytes();
                reply.extend([&[1][..], &length, &encoded].concat());
            }
            None => reply.extend([0; 4]),
        }
        Ok(Some(reply.into()))
    }

    pub(super) fn create_user(&mut self, call: &Call, new: CreateUserRequest) -> Result<(), u32> {
        self.require(call, |it| it.manage_users)?;
        let users = &mut self.settings.users;
        if users.iter().any(|(name, _)| name == new.username.as_str()) {
            return Err(USER_EXISTS);
        }
        self.grants.insert(users.len() as u32, Grants(new.permissions));
        self.user_created_at.insert(new.username.to_string(), call.now);
        users.push((new.username.to_string(), new.password));
        Ok(())
    }

    /// Server 0.9 takes any id, and 0.10 only those in use.
    pub(super) fn update_permissions(
        &mut self,
        call: &Call,
        request: UpdatePermissionsRequest,
    ) -> Result<(), u32> {
        self.require(call, |it| it.manage_users)?;
        let id = self.user_id(&request.user_id).ok_or(USER_NOT_FOUND)?;
        if id == 0 {
            return Err(CANNOT_CHANGE_PERMISSIONS);
        }
        let granted = Grants(request.permissions);
        for entry in granted.entries().iter().filter(|_| self.speaks_0_10()) {
            let stream = self.streams.get(entry.stream_id).ok_or(STREAM_NOT_FOUND)?;
            if entry.topics.iter().any(|it| stream.topics.get(it.topic_id).is_none()) {
                return Err(TOPIC_NOT_FOUND);
            }
        }
        self.grants.insert(id, granted);
        Ok(())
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
        let grants = self.grants_of(call)?;
        let operation = call.head.operation;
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
            let grants = self.grants_of(call)?;
            let (right, ids) = needed(call, body)?;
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
