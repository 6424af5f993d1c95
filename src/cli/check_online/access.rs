//! Reads the user's grants and finds the streams and topics that they apply to. Trying a send or a
//! creation instead would leave a message or a topic behind.
//!
//! Grants name numeric ids, and a user without `read_stream` is not told a stream's id. Such a
//! stream is recognized among the granted ones by the creation time of one of its topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use iggy_binary_protocol::WireIdentifier;

use super::survey::{Look, answer_of};
use crate::batch::TopicName;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::{Grants, Query, Right};
use crate::shard::driver::link::Link;

/// The bytes of a reply that hold a topic's id and creation time, also in a list.
const IDENTITY_LEN: usize = 16;

/// What the user may do on one cluster.
#[derive(Debug)]
pub(super) struct Access {
    grants: Grants,
    /// The ids that each stream may have, or none if it does not exist. `None` stands for any id
    /// without a grant.
    streams: BTreeMap<Arc<str>, Vec<Option<u32>>>,
    topics: BTreeMap<TopicName, u32>,
}

impl Access {
    /// `None` if the cluster does not tell the user's grants.
    pub async fn ask(
        link: &mut Link,
        topics: &BTreeMap<TopicName, Look>,
    ) -> Result<Option<Access>, String> {
        let me = query(link, Query::Me).await?.unwrap_or_default();
        let Some(user) = u32_at(&me, 4) else { return Ok(None) };
        let user = query(link, Query::User(user)).await?.unwrap_or_default();
        let Some(grants) = Grants::decode(&user) else { return Ok(None) };
        let mut access = Access { grants, streams: BTreeMap::new(), topics: BTreeMap::new() };
        // This right includes all others.
        if access.grants.allows(Right::CreateStream, None, None) {
            return Ok(Some(access));
        }
        // Existing topics come first, because they identify their stream.
        let mut names: Vec<_> =
            topics.iter().map(|(name, look)| (!matches!(look, Look::Found(_)), name)).collect();
        names.sort();
        for (is_unknown, name) in names {
            let (stream, topic) = (named(&name.stream)?, named(&name.topic)?);
            let topic = Some(topic).filter(|_| !is_unknown);
            if let Some(topic) = topic.clone() {
                let reply = query(link, Query::Topic(stream.clone(), topic)).await?;
                let id = u32_at(&reply.unwrap_or_default(), 0);
                access.topics.extend(id.map(|id| (name.clone(), id)));
            }
            if !access.streams.contains_key(&name.stream) {
                let ids = stream_ids(link, &access.grants, stream, topic).await?;
                access.streams.insert(name.stream.clone(), ids);
            }
        }
        Ok(Some(access))
    }

    /// The right that the creation of this topic needs.
    pub fn creation(&self, name: &TopicName) -> Right {
        let has_stream = self.streams.get(&name.stream).is_some_and(|ids| !ids.is_empty());
        if has_stream { Right::CreateTopic } else { Right::CreateStream }
    }

    /// `None` if that depends on which of several empty streams is the one of this name.
    pub fn allows(&self, right: Right, name: &TopicName) -> Option<bool> {
        let topic = self.topics.get(name).copied();
        let ids = self.streams.get(&name.stream).into_iter().flatten();
        let mut verdicts = ids.map(|stream| self.grants.allows(right, *stream, topic));
        let first = verdicts.next().unwrap_or_else(|| self.grants.allows(right, None, None));
        verdicts.all(|verdict| verdict == first).then_some(first)
    }
}

/// The ids that the stream of this name may have. `topic` is one of its topics, if any is known.
async fn stream_ids(
    link: &mut Link,
    grants: &Grants,
    name: WireIdentifier,
    topic: Option<WireIdentifier>,
) -> Result<Vec<Option<u32>>, String> {
    if let Ok(stream) = query(link, Query::Stream(name.clone())).await? {
        return Ok(u32_at(&stream, 0).map(Some).into_iter().collect());
    }
    let mut identity = async |stream: WireIdentifier| -> Result<Option<Bytes>, String> {
        // The stream that is sought exists and cannot be read.
        if query(link, Query::Stream(stream.clone())).await?.is_ok() {
            return Ok(None);
        }
        let topics = match &topic {
            Some(topic) => Query::Topic(stream, topic.clone()),
            None => Query::Topics(stream),
        };
        let reply = query(link, topics).await?.ok();
        Ok(reply.map(|reply| reply.slice(..reply.len().min(IDENTITY_LEN))))
    };
    let Some(sought) = identity(name).await? else { return Ok(vec![None]) };
    let mut ids = Vec::new();
    for id in grants.streams() {
        if identity(WireIdentifier::numeric(id)).await?.as_ref() == Some(&sought) {
            ids.push(Some(id));
        }
    }
    let is_empty = sought.len() < IDENTITY_LEN;
    if ids.is_empty() || (is_empty && grants.allows(Right::ListTopics, None, None)) {
        ids.push(None);
    }
    Ok(ids)
}

/// Any refusal but that of a missing right ends the questions, since it proves nothing.
async fn query(link: &mut Link, query: Query) -> Result<Result<Bytes, ServerError>, String> {
    match answer_of(link.query(&query).await)? {
        Err(error) if error.is_not_found() => Ok(Ok(Bytes::new())),
        Err(error) if !error.is_unauthorized() && !error.is_unsupported() => Err(error.to_string()),
        answer => Ok(answer),
    }
}

fn named(name: &str) -> Result<WireIdentifier, String> {
    WireIdentifier::named(name).map_err(|error| error.to_string())
}

fn u32_at(body: &[u8], at: usize) -> Option<u32> {
    body.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}
