//! Consumer groups on any server, built-in or real, of either release.
//!
//! [`Groups`] is one session with its own encoders, so it does not share the product's mistakes. It
//! talks to one node, which must lead. Its memberships end when it is dropped.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;

use bytes::Bytes;
use iggy_binary_protocol::responses::consumer_groups::{
    ConsumerGroupResponse, GetConsumerGroupsResponse,
};
use iggy_binary_protocol::{WireDecode, WireEncode, WireIdentifier, codes};
use tidegate::batch::TopicName;
use tidegate::iggy_wire::ServerError;
use tidegate::iggy_wire::decode::outcome;
use tidegate::iggy_wire::encode::{Credentials, encode_login};
use tidegate::iggy_wire::frame::{
    HEADER_LEN, OP_LOGOUT, OP_NON_REPLICATED, OP_REGISTER, RequestHeader, ServerHeader,
};

use super::client::PATIENCE;
use super::newer::LOGIN;

const GROUP: u8 = 2;
const CREATE_STREAM: u8 = 128;
const UPDATE_TOPIC: u8 = 133;
const UPDATE_RESOURCE: u8 = 150;
const CREATE: u8 = 139;
const DELETE: u8 = 140;
const CREATE_TOKEN: u8 = 146;
const JOIN: u8 = 148;
const LEAVE: u8 = 149;
const STORE: u8 = 161;
const ROUTE: u32 = 105;

type Answer = Result<Bytes, ServerError>;

/// A session as the user `iggy`.
pub struct Groups {
    socket: TcpStream,
    client: u128,
    session: u64,
    number: u64,
    is_0_10: bool,
}

impl Groups {
    /// Logs in at `cluster.address()`.
    pub fn at(address: &str) -> Groups {
        let password = Credentials::Password { username: "iggy".into(), password: "iggy".into() };
        let older = encode_login(&password, 1).expect("a login").head.slice(HEADER_LEN..);
        for (is_0_10, login) in [(false, older.to_vec()), (true, LOGIN.concat())] {
            let socket = TcpStream::connect(address).expect("a server");
            socket.set_nodelay(true).expect("a socket");
            socket.set_read_timeout(Some(PATIENCE)).expect("a socket");
            let client = fastrand::u128(1 << 64..);
            let mut groups = Groups { socket, client, session: 0, number: 0, is_0_10 };
            if let Ok(Ok(reply)) = groups.exchange((OP_REGISTER, 0), 0, &login) {
                groups.session = number_at(&reply, 4);
                return groups;
            }
        }
        panic!("{address} refuses the login of either release");
    }

    /// Creates the group unless it exists.
    pub fn create(&mut self, topic: &TopicName, group: &str) {
        let body = [&ids(topic)[..], &named(group)[1..]].concat();
        let created = self.ask((CREATE, 0), 0, &body).map(drop);
        assert!(created.map_or_else(ServerError::is_exists, |()| true), "{created:?}");
    }

    pub fn delete(&mut self, topic: &TopicName, group: &str) {
        self.ask((DELETE, 0), 0, &[ids(topic), named(group)].concat()).expect("a group");
    }

    pub fn create_stream(&mut self, name: &str) {
        self.ask((CREATE_STREAM, 0), 0, &named(name)[1..]).expect("a new stream");
    }

    /// Creates an access token that never expires.
    pub fn create_token(&mut self, name: &str) {
        let body = [&named(name)[1..], &u64::MAX.to_le_bytes()].concat();
        self.ask((CREATE_TOKEN, 0), 0, &body).expect("a new name");
    }

    pub fn has_stream(&mut self, name: &str) -> bool {
        self.stream_id(name).is_some()
    }

    pub fn stream_id(&mut self, name: &str) -> Option<u32> {
        self.id(codes::GET_STREAM_CODE, &named(name))
    }

    pub fn topic_id(&mut self, topic: &TopicName) -> Option<u32> {
        self.id(codes::GET_TOPIC_CODE, &ids(topic))
    }

    fn id(&mut self, lookup: u32, body: &[u8]) -> Option<u32> {
        let reply = self.ask((OP_NON_REPLICATED, lookup), 0, body).ok()?;
        Some(u32::from_le_bytes(*reply.first_chunk()?))
    }

    pub fn group_ids(&mut self, topic: &TopicName) -> BTreeMap<String, u32> {
        self.rows(topic).iter().map(|it| (it.name.to_string(), it.id)).collect()
    }

    fn rows(&mut self, topic: &TopicName) -> Vec<ConsumerGroupResponse> {
        let list = (OP_NON_REPLICATED, codes::GET_CONSUMER_GROUPS_CODE);
        let body = self.ask(list, 0, &ids(topic)).unwrap_or_default();
        GetConsumerGroupsResponse::decode_from(&body).expect("groups").groups
    }

    /// Gives the topic another name in its stream.
    pub fn rename(&mut self, topic: &TopicName, name: &str) {
        let body = [&ids(topic)[..], &named(name)[1..]].concat();
        self.ask((UPDATE_TOPIC, 0), 0, &body).expect("a free name");
    }

    /// Changes one numeric option of the topic.
    pub fn set_option(&mut self, topic: &TopicName, key: &str, value: u64) {
        let length = u32::try_from(key.len()).expect("a short key").to_le_bytes();
        let value = [&[12, 8, 0, 0, 0][..], &value.to_le_bytes()].concat();
        let option = [&[2][..], &length, key.as_bytes(), &value].concat();
        let (operation, body) = match self.is_0_10 {
            true => (UPDATE_RESOURCE, [vec![1], ids(topic), vec![0], option]),
            false => (UPDATE_TOPIC, [ids(topic), named(&topic.topic)[1..].into(), option, vec![]]),
        };
        self.ask((operation, 0), 0, &body.concat()).expect("an option that can change");
    }

    /// Names and member counts, sorted.
    pub fn list(&mut self, topic: &TopicName) -> Vec<(String, u32)> {
        let rows = self.rows(topic);
        let mut all: Vec<_> =
            rows.iter().map(|it| (it.name.to_string(), it.members_count)).collect();
        all.sort();
        all
    }

    /// Creates the group if need be, and stays its member until [`Groups::leave`].
    pub fn join(&mut self, topic: &TopicName, group: &str) {
        self.create(topic, group);
        self.ask((JOIN, 0), 0, &[ids(topic), named(group)].concat()).expect("a group");
    }

    pub fn leave(&mut self, topic: &TopicName, group: &str) {
        self.ask((LEAVE, 0), 0, &[ids(topic), named(group)].concat()).expect("a membership");
    }

    /// Stores the offset of the last processed message, as a member.
    pub fn store(&mut self, topic: &TopicName, group: &str, partition: u32, offset: u64) {
        self.store_as(topic, (GROUP, group), partition, offset);
    }

    /// The same for a consumer of any kind.
    pub fn store_as(&mut self, topic: &TopicName, owner: (u8, &str), partition: u32, offset: u64) {
        let incarnation = self.incarnation(topic, partition).expect("a partition");
        let body = [&key(topic, owner, partition)[..], &offset.to_le_bytes(), &[1]].concat();
        self.ask((STORE, 0), incarnation, &body).expect("an owned partition and a message");
    }

    /// Joins, stores and leaves.
    pub fn commit(&mut self, topic: &TopicName, group: &str, partition: u32, offset: u64) {
        self.join(topic, group);
        self.store(topic, group, partition, offset);
        self.leave(topic, group);
    }

    /// The stored offset; `None` also as long as there is no such topic or group.
    pub fn offset(&mut self, topic: &TopicName, group: &str, partition: u32) -> Option<u64> {
        self.offset_as(topic, (GROUP, group), partition)
    }

    pub fn offset_as(
        &mut self,
        topic: &TopicName,
        owner: (u8, &str),
        partition: u32,
    ) -> Option<u64> {
        let incarnation = self.incarnation(topic, partition)?;
        let get = (OP_NON_REPLICATED, codes::GET_CONSUMER_OFFSET_CODE);
        let body = self.ask(get, incarnation, &key(topic, owner, partition)).ok()?;
        (!body.is_empty()).then(|| number_at(&body, 12))
    }

    fn incarnation(&mut self, topic: &TopicName, partition: u32) -> Option<u64> {
        if !self.is_0_10 {
            return Some(0);
        }
        let body = [&ids(topic)[..], &partition.to_le_bytes()].concat();
        Some(number_at(&self.ask((OP_NON_REPLICATED, ROUTE), 0, &body).ok()?, 0))
    }

    /// Asks again while a busy server does not accept the request, or leaves its outcome open.
    fn ask(&mut self, what: (u8, u32), incarnation: u64, body: &[u8]) -> Answer {
        for attempt in 0..100 {
            self.number += 1;
            match self.exchange(what, incarnation, body).expect("an answer") {
                Err(error) if error.is_not_accepted() || error.is_unknown_outcome() => {
                    std::thread::sleep(PATIENCE / 200);
                }
                // An earlier attempt has removed the group or the member.
                Err(ServerError { code: 5000 | 5006 })
                    if attempt > 0 && [DELETE, LEAVE].contains(&what.0) =>
                {
                    return Ok(Bytes::new());
                }
                answer => return answer,
            }
        }
        panic!("request {what:?} was not accepted a hundred times");
    }

    fn exchange(
        &mut self,
        (operation, code): (u8, u32),
        incarnation: u64,
        body: &[u8],
    ) -> io::Result<Answer> {
        let is_stamped = self.is_0_10 && ![OP_NON_REPLICATED, STORE].contains(&operation);
        let mut header = RequestHeader {
            size: u32::try_from(HEADER_LEN + body.len()).map_err(io::Error::other)?,
            client: self.client,
            request_checksum: if is_stamped { fastrand::u128(1..) } else { 0 },
            request: self.number,
            operation,
            session: self.session,
            code,
        }
        .encode();
        header[200..208].copy_from_slice(&incarnation.to_le_bytes());
        self.socket.write_all(&[&header[..], body].concat())?;
        self.socket.read_exact(&mut header)?;
        let Ok(ServerHeader::Reply(reply)) = ServerHeader::of(&header) else {
            return Err(io::Error::other(format!("operation {operation} has no reply")));
        };
        let mut body = vec![0; reply.size as usize - HEADER_LEN];
        self.socket.read_exact(&mut body)?;
        outcome(&reply, body.into()).map_err(io::Error::other)
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        if self.session != 0 {
            self.number += 1;
            drop(self.exchange((OP_LOGOUT, 0), 0, &[]));
        }
    }
}

fn number_at(body: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(body[at..at + 8].try_into().expect("eight bytes"))
}

fn named(name: &str) -> Vec<u8> {
    WireIdentifier::named(name).expect("a valid name").to_bytes().to_vec()
}

fn ids(topic: &TopicName) -> Vec<u8> {
    [named(&topic.stream), named(&topic.topic)].concat()
}

/// The beginning of every request about an offset.
/// An empty name stands for the id 0.
fn key(topic: &TopicName, (kind, name): (u8, &str), partition: u32) -> Vec<u8> {
    let owner = if name.is_empty() { vec![1, 4, 0, 0, 0, 0] } else { named(name) };
    [vec![kind], owner, ids(topic), vec![1], partition.to_le_bytes().to_vec()].concat()
}
