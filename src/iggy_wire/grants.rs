//! Iggy's permission model, and the reads by which a user learns its own grants.

use bytes::{BufMut, Bytes, BytesMut};
use iggy_binary_protocol::{
    WireDecode, WireEncode, WireGlobalPermissions, WireIdentifier, WirePermissions,
    WireStreamPermissions, WireTopicPermissions, codes,
};

use super::encode::{Envelope, Outgoing};
use super::frame::{HEADER_LEN, OP_NON_REPLICATED, RequestHeader};
use super::layout::wide;

/// An action that the server authorizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    CreateStream,
    ListStreams,
    ManageStream,
    ReadStream,
    CreateTopic,
    ListTopics,
    /// Includes adding partitions.
    ManageTopic,
    ReadTopic,
    Poll,
    Send,
}

impl Right {
    /// The narrowest grant that gives this right, by its name on the server.
    pub fn grant(self, stream: &str, topic: &str) -> String {
        match self {
            Right::CreateStream => "the global manage_streams".to_owned(),
            Right::ListStreams => "the global read_streams".to_owned(),
            Right::ManageStream => format!("manage_stream on stream {stream}"),
            Right::ReadStream => format!("read_stream on stream {stream}"),
            Right::CreateTopic => format!("manage_topics on stream {stream}"),
            Right::ListTopics => format!("read_topics on stream {stream}"),
            Right::ManageTopic => format!("manage_topic on topic {stream}/{topic}"),
            Right::ReadTopic => format!("read_topic on topic {stream}/{topic}"),
            Right::Poll => format!("poll_messages on topic {stream}/{topic}"),
            Right::Send => format!("send_messages on topic {stream}/{topic}"),
        }
    }

    /// The status detail for a request that was refused for lack of this right.
    pub fn lacking(self, stream: &str, topic: &str) -> String {
        format!("unauthorized (41): the user lacks {}", self.grant(stream, topic))
    }
}

/// The names of the global permissions, in the order of [`Grants::global_flags`].
pub(crate) const GLOBAL_FLAGS: [&str; 10] = [
    "manage_servers",
    "read_servers",
    "manage_users",
    "read_users",
    "manage_streams",
    "read_streams",
    "manage_topics",
    "read_topics",
    "poll_messages",
    "send_messages",
];

/// The grants of one user. They name streams and topics by numeric id.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the members have the names that Iggy gives them")]
pub struct Grants(pub Option<WirePermissions>);

impl Grants {
    /// Decodes the reply to [`Query::User`]. A user has one block of options in 0.9 and two in
    /// 0.10, and only the right count leads to the end of the body.
    pub fn decode(body: &[u8]) -> Option<Grants> {
        let name_len = usize::from(*body.get(13)?);
        let mut rest = body.get(14..)?.get(name_len..)?;
        for _ in 0..2 {
            rest = length_prefixed(rest)?.1;
            if rest == [0; 4] {
                return Some(Grants(None));
            }
            if let Some((&1, block)) = rest.split_first()
                && let Some((permissions, [])) = length_prefixed(block)
            {
                return Some(Grants(Some(WirePermissions::decode_from(permissions).ok()?)));
            }
        }
        None
    }

    /// The permissions as a request to change them carries them.
    pub(super) fn encode(&self, body: &mut BytesMut) {
        body.put_u8(self.0.is_some().into());
        if let Some(permissions) = &self.0 {
            body.put_u32_le(u32::try_from(permissions.encoded_size()).unwrap_or(u32::MAX));
            permissions.encode(body);
        }
    }

    /// Only these of [`GLOBAL_FLAGS`].
    pub fn global(flags: [bool; 10]) -> Grants {
        Grants(Some(only_global(flags)))
    }

    pub fn global_flags(&self) -> [bool; 10] {
        let Some(WirePermissions { global: it, .. }) = &self.0 else { return [false; 10] };
        [
            it.manage_servers,
            it.read_servers,
            it.manage_users,
            it.read_users,
            it.manage_streams,
            it.read_streams,
            it.manage_topics,
            it.read_topics,
            it.poll_messages,
            it.send_messages,
        ]
    }

    pub fn may_manage_users(&self) -> bool {
        self.0.as_ref().is_some_and(|it| it.global.manage_users)
    }

    /// What is granted on single streams.
    pub fn entries(&self) -> &[WireStreamPermissions] {
        self.0.as_ref().map_or(&[], |all| &all.streams)
    }

    pub fn push(&mut self, entry: WireStreamPermissions) {
        self.permissions().streams.push(entry);
    }

    fn permissions(&mut self) -> &mut WirePermissions {
        self.0.get_or_insert_with(|| only_global([false; 10]))
    }

    /// Sets the flag of `right` on a stream or on one of its topics, if that level has one.
    pub(crate) fn grant(&mut self, right: Right, stream_id: u32, topic_id: Option<u32>) {
        let streams = &mut self.permissions().streams;
        let stream = entry(streams, |it| it.stream_id == stream_id, no_stream(stream_id));
        let flag = match topic_id {
            Some(id) => {
                topic_flag(entry(&mut stream.topics, |it| it.topic_id == id, no_topic(id)), right)
            }
            None => stream_flag(stream, right),
        };
        flag.into_iter().for_each(|flag| *flag = true);
    }

    /// Whether the flag that [`Grants::grant`] would set is set.
    pub(crate) fn names(
        &self,
        right: Right,
        (stream_id, topic_id): (Option<u32>, Option<u32>),
    ) -> bool {
        let stream = self.entries().iter().find(|it| Some(it.stream_id) == stream_id);
        stream.is_some_and(|stream| match topic_id {
            Some(id) => {
                let mut topic = stream.topics.iter().find(|it| it.topic_id == id).cloned();
                topic.as_mut().and_then(|it| topic_flag(it, right)).is_some_and(|flag| *flag)
            }
            None => stream_flag(&mut stream.clone(), right).is_some_and(|flag| *flag),
        })
    }

    /// The same grants, sorted and without the entries that grant nothing.
    pub fn normalized(mut self) -> Grants {
        let streams = &mut self.permissions().streams;
        for stream in &mut *streams {
            stream.topics.retain(|it| *it != no_topic(it.topic_id));
            stream.topics.sort_by_key(|it| it.topic_id);
        }
        streams.retain(|it| *it != no_stream(it.stream_id));
        streams.sort_by_key(|it| it.stream_id);
        self
    }

    /// The streams on which something is granted.
    pub fn streams(&self) -> impl Iterator<Item = u32> {
        self.0.iter().flat_map(|all| &all.streams).map(|stream| stream.stream_id)
    }

    /// Whether the user has `right` there. Without an id, only wider grants count.
    pub(crate) fn allows(
        &self,
        right: Right,
        stream_id: Option<u32>,
        topic_id: Option<u32>,
    ) -> bool {
        let Some(WirePermissions { global, streams }) = &self.0 else { return false };
        let stream = streams.iter().find(|it| Some(it.stream_id) == stream_id);
        let topic = stream.and_then(|it| it.topics.iter().find(|it| Some(it.topic_id) == topic_id));
        let has = |wider| self.allows(wider, stream_id, topic_id);
        match right {
            Right::CreateStream => global.manage_streams,
            Right::ListStreams => global.read_streams || has(Right::CreateStream),
            Right::ManageStream => {
                stream.is_some_and(|it| it.manage_stream) || has(Right::CreateStream)
            }
            Right::ReadStream => {
                stream.is_some_and(|it| it.read_stream)
                    || has(Right::ListStreams)
                    || has(Right::ManageStream)
            }
            Right::CreateTopic => {
                global.manage_topics
                    || stream.is_some_and(|it| it.manage_topics)
                    || has(Right::ManageStream)
            }
            Right::ListTopics => {
                global.read_topics
                    || stream.is_some_and(|it| it.read_topics)
                    || has(Right::ReadStream)
                    || has(Right::CreateTopic)
            }
            Right::ManageTopic => {
                topic.is_some_and(|it| it.manage_topic) || has(Right::CreateTopic)
            }
            Right::ReadTopic => {
                topic.is_some_and(|it| it.read_topic)
                    || has(Right::ListTopics)
                    || has(Right::ManageTopic)
            }
            Right::Poll => {
                global.poll_messages
                    || stream.is_some_and(|it| it.poll_messages)
                    || topic.is_some_and(|it| it.poll_messages)
                    || has(Right::ReadTopic)
            }
            Right::Send => {
                global.send_messages
                    || stream.is_some_and(|it| it.send_messages)
                    || topic.is_some_and(|it| it.send_messages)
                    || has(Right::ManageTopic)
            }
        }
    }
}

fn only_global(flags: [bool; 10]) -> WirePermissions {
    let global = WireGlobalPermissions {
        manage_servers: flags[0],
        read_servers: flags[1],
        manage_users: flags[2],
        read_users: flags[3],
        manage_streams: flags[4],
        read_streams: flags[5],
        manage_topics: flags[6],
        read_topics: flags[7],
        poll_messages: flags[8],
        send_messages: flags[9],
    };
    WirePermissions { global, streams: Vec::new() }
}

fn stream_flag(stream: &mut WireStreamPermissions, right: Right) -> Option<&mut bool> {
    match right {
        Right::ManageStream => Some(&mut stream.manage_stream),
        Right::ReadStream => Some(&mut stream.read_stream),
        Right::CreateTopic => Some(&mut stream.manage_topics),
        Right::ListTopics => Some(&mut stream.read_topics),
        Right::Poll => Some(&mut stream.poll_messages),
        Right::Send => Some(&mut stream.send_messages),
        _ => None,
    }
}

fn topic_flag(topic: &mut WireTopicPermissions, right: Right) -> Option<&mut bool> {
    match right {
        Right::ManageTopic => Some(&mut topic.manage_topic),
        Right::ReadTopic => Some(&mut topic.read_topic),
        Right::Poll => Some(&mut topic.poll_messages),
        Right::Send => Some(&mut topic.send_messages),
        _ => None,
    }
}

/// The element that `is_it` selects, or `new` after it was appended.
fn entry<T>(list: &mut Vec<T>, is_it: impl Fn(&T) -> bool, new: T) -> &mut T {
    let at = list.iter().position(is_it).unwrap_or(list.len());
    list.extend((at == list.len()).then_some(new));
    &mut list[at]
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

/// Splits off a block that has its length in front.
fn length_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(wide(u32::from_le_bytes(*len)))
}

/// A read that may name a stream by id. Its reply stays undecoded, and the fields that are named
/// here have the same place in every protocol version.
#[derive(Clone, Debug)]
pub(crate) enum Query {
    /// The reply begins with the client's id and the user's id.
    Me,
    /// Every user may read itself: see [`Grants::decode`].
    User(u32),
    /// Only on 0.9: see [`super::decode::stream_totals`].
    Streams,
    /// The reply begins with the stream's id, and is empty if there is no such stream.
    Stream(WireIdentifier),
    /// The reply begins with the count, then the id and creation time of the first topic.
    Topics(WireIdentifier),
    /// The reply begins with the topic's id and creation time.
    Topic(WireIdentifier, WireIdentifier),
    /// Only on 0.9: where to store this offset. See [`super::management::offset_route`].
    OffsetRoute(Bytes),
    /// Only on 0.9: lets the connection use the memberships of the session in a route.
    Attach(Bytes),
}

impl Query {
    /// The frame, which is the same in every protocol version.
    pub fn encode(&self, envelope: Envelope) -> Outgoing {
        let (code, body) = self.code_and_body();
        let Envelope { client, session, number: request } = envelope;
        let size = u32::try_from(HEADER_LEN.saturating_add(body.len())).unwrap_or(u32::MAX);
        let operation = OP_NON_REPLICATED;
        let request_checksum = 0;
        let mut head = [0; HEADER_LEN];
        RequestHeader { size, client, request_checksum, request, operation, session, code }
            .encode_into(&mut head);
        Outgoing { head: [&head[..], &body].concat().into(), tail: None, more: Vec::new() }
    }

    fn code_and_body(&self) -> (u32, Bytes) {
        match self {
            Query::OffsetRoute(key) => (codes::GET_CONSUMER_OFFSET_ROUTING_CODE, key.clone()),
            Query::Attach(session) => (codes::ATTACH_CONSUMER_SESSION_CODE, session.clone()),
            Query::Me => (codes::GET_ME_CODE, Bytes::new()),
            Query::User(id) => (codes::GET_USER_CODE, WireIdentifier::numeric(*id).to_bytes()),
            Query::Streams => (codes::GET_STREAMS_CODE, Bytes::new()),
            Query::Stream(stream) => (codes::GET_STREAM_CODE, stream.to_bytes()),
            Query::Topics(stream) => (codes::GET_TOPICS_CODE, stream.to_bytes()),
            Query::Topic(stream, topic) => {
                let mut body = BytesMut::new();
                stream.encode(&mut body);
                topic.encode(&mut body);
                (codes::GET_TOPIC_CODE, body.freeze())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A user who may send everywhere, or has no permissions, with this many empty option blocks.
    fn user(blocks: usize, may_send: bool) -> Vec<u8> {
        let mut body = [&[0; 12][..], &[1, 2, b'm', b'e'], &vec![0; 4 * blocks]].concat();
        let global = WireGlobalPermissions {
            manage_servers: false,
            read_servers: false,
            manage_users: false,
            read_users: false,
            manage_streams: false,
            read_streams: false,
            manage_topics: false,
            read_topics: false,
            poll_messages: false,
            send_messages: true,
        };
        let permissions = WirePermissions { global, streams: Vec::new() }.to_bytes();
        let len = u32::try_from(permissions.len()).unwrap().to_le_bytes();
        body.extend(if may_send { [&[1][..], &len, &permissions].concat() } else { vec![0; 4] });
        body
    }

    #[test]
    fn grants_are_found_in_the_user_of_either_version() {
        for (blocks, may_send) in [(1, true), (1, false), (2, true), (2, false)] {
            let grants = Grants::decode(&user(blocks, may_send)).unwrap();
            assert_eq!(grants.allows(Right::Send, Some(1), Some(2)), may_send);
            assert!(!grants.allows(Right::ReadTopic, Some(1), Some(2)));
        }
    }

    #[test]
    fn a_cut_user_is_refused_and_a_damaged_one_causes_no_panic() {
        let whole = user(1, true);
        let mut rng = fastrand::Rng::with_seed(1);
        assert!((0..whole.len()).all(|len| Grants::decode(&whole[..len]).is_none()));
        for _ in 0..5_000 {
            let mut body = whole.clone();
            (0..3).for_each(|_| body[rng.usize(..whole.len())] = rng.u8(..3));
            Grants::decode(&body);
        }
    }
}
