//! The messages of one partition, at the node that was chosen for it.
#![allow(clippy::disallowed_methods, reason = "polls are timed, and no shard makes them")]

use std::sync::Arc;

use super::{AdminClient, AdminError, ClusterAdmin, LinkId};
use crate::batch::TopicName;
use crate::iggy_wire::management::{Answer, Call};
use crate::iggy_wire::{
    PollFrom, Polled, Record, Relay, Reply, Request, SendTo, ServerError, TopicInfo, Verify,
};
use crate::ingest::history::{end_of_empty_reply, end_of_last_poll};
use crate::shard::driver::link::{into_reply, refusal};
use crate::shard::event::RequestError;
use crate::shard::rebuild::LARGEST_REPLY;
use crate::time::UnixMicros;

/// The limit on a reply to a poll of several messages.
const POLL_LIMIT: u64 = 16 << 20;
/// The assumed size of a message in a topic whose sizes are not known.
const USUAL_MESSAGE_BYTES: u64 = 1 << 10;

pub(crate) struct PartitionClient<'a> {
    client: &'a AdminClient,
    /// `None` stands for a configured address.
    node: Option<Arc<str>>,
    topic: TopicName,
    partition: u32,
    /// The mean size of a message, from which the size of a reply is estimated.
    message_bytes: u64,
}

impl<'a> PartitionClient<'a> {
    pub(super) fn new(
        client: &'a AdminClient,
        node: Option<Arc<str>>,
        topic: &TopicName,
        partition: u32,
    ) -> PartitionClient<'a> {
        let topic = topic.clone();
        PartitionClient { client, node, topic, partition, message_bytes: USUAL_MESSAGE_BYTES }
    }

    /// Estimates the size of replies from the mean size of the topic's messages.
    pub fn with_sizes_of(self, info: &TopicInfo) -> PartitionClient<'a> {
        let mean = info.size.checked_div(info.messages_count);
        PartitionClient { message_bytes: mean.unwrap_or(self.message_bytes), ..self }
    }

    /// The key of the partition's cluster.
    pub fn cluster(&self) -> &Arc<str> {
        self.client.key()
    }

    /// The size that the reply to a poll should have on the path to this cluster.
    pub fn poll_bytes(&self) -> u64 {
        self.client.poll_window.poll_bytes()
    }

    pub async fn poll(&self, from: PollFrom, count: u32) -> Result<Polled, AdminError> {
        self.poll_expecting(from, count, self.message_bytes.saturating_mul(count.into())).await
    }

    /// Like [`PartitionClient::poll`], for a caller that knows better how large the messages are.
    pub async fn poll_expecting(
        &self,
        from: PollFrom,
        count: u32,
        bytes: u64,
    ) -> Result<Polled, AdminError> {
        let limit = if count == 1 { LARGEST_REPLY } else { POLL_LIMIT };
        let attempt = async || self.attempt_poll(from, count, bytes.min(limit), limit).await;
        self.client.repeat(attempt).await.and_then(|reply| self.polled(reply))
    }

    /// Polls once with this reply limit, for a caller that decides about repeats by itself.
    pub async fn poll_once(
        &self,
        from: PollFrom,
        count: u32,
        limit: u64,
    ) -> Result<Polled, AdminError> {
        let bytes = self.message_bytes.saturating_mul(count.into()).min(limit);
        let reply = self.attempt_poll(from, count, bytes, limit).await;
        self.polled(reply.map_err(|error| AdminError::new(self.cluster(), error))?)
    }

    /// The records of a reply, whose framing is checked.
    pub fn records(&self, polled: &Polled) -> Result<Vec<Record>, AdminError> {
        let PartitionClient { topic, partition, .. } = self;
        polled.scan(Verify::FramingOnly).map_err(|why| {
            AdminError::malformed(self.cluster(), format!("{topic} partition {partition}: {why}"))
        })
    }

    /// The offset of the first message, or the end of a log that has none.
    pub async fn log_start(&self) -> Result<u64, AdminError> {
        let first = self.poll(PollFrom::First, 1).await?;
        let start = self.records(&first)?.first().map(Record::first_offset);
        Ok(start.unwrap_or_else(|| end_of_empty_reply(&first)))
    }

    /// The offset of the next append.
    pub async fn log_end(&self) -> Result<u64, AdminError> {
        let last = self.poll(PollFrom::Last, 1).await?;
        Ok(end_of_last_poll(&last, &self.records(&last)?))
    }

    /// The record with the first message from `from` on, if there is one.
    pub async fn message_at(&self, from: PollFrom) -> Result<Option<Record>, AdminError> {
        Ok(self.records(&self.poll(from, 1).await?)?.into_iter().next())
    }

    /// The offset of the first message that was appended at or after `time`, if there is one.
    pub async fn first_since(&self, time: UnixMicros) -> Result<Option<u64>, AdminError> {
        let TopicName { stream, topic } = self.topic.clone();
        let call = Call::FirstSince { stream, topic, partition: self.partition, time };
        let link = self.client.link_by_id(&self.first_lane());
        match self.client.repeat(async || link.call(&call).await).await? {
            Answer::Offset(offset) => Ok(offset),
            _ => Err(AdminError::unexpected_reply(self.cluster())),
        }
    }

    /// Sends a batch. Only a send that was not accepted is repeated.
    pub async fn send(&self, record: Relay) -> Result<(), AdminError> {
        let TopicName { stream, topic } = self.topic.clone();
        let to = SendTo::Partition(self.partition);
        let call = Call::Plain(Request::Send { stream, topic, to, record });
        let link = self.client.link_by_id(&self.first_lane());
        let attempt = async || {
            let answer = link.call(&call).await;
            match refusal(&answer) {
                Some(ServerError { code: ServerError::NOT_ACCEPTED }) => answer.map(Ok),
                _ => Ok(answer),
            }
        };
        match self.client.repeat(attempt).await?.map(into_reply) {
            Ok(Reply::Sent { base_offset: Some(_) }) => Ok(()),
            Ok(_) => Err(AdminError::unexpected_reply(self.cluster())),
            Err(error) => Err(AdminError::new(self.cluster(), error)),
        }
    }

    fn first_lane(&self) -> LinkId {
        LinkId { node: self.node.clone(), lane: 0 }
    }

    async fn attempt_poll(
        &self,
        from: PollFrom,
        count: u32,
        bytes: u64,
        limit: u64,
    ) -> Result<Reply, RequestError> {
        let TopicName { stream, topic } = self.topic.clone();
        let poll = Request::Poll { stream, topic, partition: self.partition, from, count };
        let admitted = self.client.poll_window.admit(bytes).await;
        let link = self.client.link_by_id(&LinkId { lane: admitted.lane(), ..self.first_lane() });
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let reply = into_reply(link.call_within(&Call::Plain(poll), limit).await?);
        if let Some(delay) = link.latest_delay() {
            admitted.handle_reply(delay);
        }
        Ok(reply)
    }

    fn polled(&self, reply: Reply) -> Result<Polled, AdminError> {
        match reply {
            Reply::Polled(polled) => Ok(polled),
            _ => Err(AdminError::unexpected_reply(self.cluster())),
        }
    }
}
