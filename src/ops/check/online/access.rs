//! Reads the user's grants and finds the streams and topics that they apply to. Trying a send or a
//! creation instead would leave a message or a topic behind.
//!
//! Grants name numeric ids, and a user without `read_stream` is not told a stream's id. Such a
//! stream is recognized among the granted ones by the creation time of one of its topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use iggy_binary_protocol::WireIdentifier;

use super::inventory::Look;
use crate::admin_client::{AdminClient, AdminError, ClusterAdmin, try_side_by_side};
use crate::batch::TopicName;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::{Grants, Query, Right};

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
        client: &AdminClient,
        topics: &BTreeMap<TopicName, Look>,
    ) -> Result<Option<Access>, AdminError> {
        let me = query(client, Query::Me).await?.unwrap_or_default();
        let Some(user) = u32_at(&me, 4) else { return Ok(None) };
        let user = query(client, Query::User(user)).await?.unwrap_or_default();
        let Some(grants) = Grants::decode(&user) else { return Ok(None) };
        let mut access = Access { grants, streams: BTreeMap::new(), topics: BTreeMap::new() };
        // This right includes all others.
        if access.grants.allows(Right::CreateStream, None, None) {
            return Ok(Some(access));
        }
        let named = |name: &str| {
            WireIdentifier::named(name).map_err(|error| AdminError::malformed(client.key(), error))
        };
        let found = topics.iter().filter(|(_, look)| matches!(look, Look::Found(_)));
        let topic_ids = try_side_by_side(found.clone(), async |(name, _)| {
            let reply = query(client, Query::Topic(named(&name.stream)?, named(&name.topic)?));
            Ok(u32_at(&reply.await?.unwrap_or_default(), 0).map(|id| (name.clone(), id)))
        });
        access.topics = topic_ids.await?.into_iter().flatten().collect();
        // An existing topic identifies its stream.
        let mut streams: BTreeMap<_, _> = topics.keys().map(|name| (&name.stream, None)).collect();
        streams.extend(found.rev().map(|(name, _)| (&name.stream, Some(&*name.topic))));
        let ids = try_side_by_side(streams, async |(stream, topic)| {
            let topic = topic.map(named).transpose()?;
            Ok((stream.clone(), stream_ids(client, &access.grants, named(stream)?, topic).await?))
        });
        access.streams = ids.await?.into_iter().collect();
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
    client: &AdminClient,
    grants: &Grants,
    name: WireIdentifier,
    topic: Option<WireIdentifier>,
) -> Result<Vec<Option<u32>>, AdminError> {
    if let Ok(stream) = query(client, Query::Stream(name.clone())).await? {
        return Ok(u32_at(&stream, 0).map(Some).into_iter().collect());
    }
    let identity = async |stream: WireIdentifier| -> Result<Option<Bytes>, AdminError> {
        // The stream that is sought exists and cannot be read.
        if query(client, Query::Stream(stream.clone())).await?.is_ok() {
            return Ok(None);
        }
        let topics = match &topic {
            Some(topic) => Query::Topic(stream, topic.clone()),
            None => Query::Topics(stream),
        };
        let reply = query(client, topics).await?.ok();
        Ok(reply.map(|reply| reply.slice(..reply.len().min(IDENTITY_LEN))))
    };
    let Some(sought) = identity(name).await? else { return Ok(vec![None]) };
    let matching = try_side_by_side(grants.streams(), async |id| {
        let is_sought = identity(WireIdentifier::numeric(id)).await?.as_ref() == Some(&sought);
        Ok(is_sought.then_some(id))
    });
    let mut ids: Vec<_> = matching.await?.into_iter().filter(Option::is_some).collect();
    let is_empty = sought.len() < IDENTITY_LEN;
    if ids.is_empty() || (is_empty && grants.allows(Right::ListTopics, None, None)) {
        ids.push(None);
    }
    Ok(ids)
}

/// Any refusal but that of a missing right ends the questions, since it proves nothing.
async fn query(
    client: &AdminClient,
    query: Query,
) -> Result<Result<Bytes, ServerError>, AdminError> {
    let error = match client.link().query(&query).await {
        Ok(body) => return Ok(Ok(body)),
        Err(error) => AdminError::new(client.key(), error),
    };
    match error.refusal() {
        Some(refusal) if refusal.is_not_found() => Ok(Ok(Bytes::new())),
        Some(refusal) if refusal.is_unauthorized() || refusal.is_unsupported() => Ok(Err(refusal)),
        _ => Err(error),
    }
}

fn u32_at(body: &[u8], at: usize) -> Option<u32> {
    body.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}
