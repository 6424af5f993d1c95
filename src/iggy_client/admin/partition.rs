//! Reads and writes the messages of one partition for the control thread and the subcommands. All
//! requests go to the node that `AdminClient` has chosen for the partition, for as long as that
//! node answers and follows its cluster.
#![allow(clippy::disallowed_methods, reason = "polls are timed, and no shard makes them")]

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use super::replica::is_usable_for;
use super::{AdminClient, AdminError, ClusterAdmin, LinkId};
use crate::batch::TopicName;
use crate::config::budget::OVERSIZE_PERMIT_BYTES;
use crate::iggy_client::event::CallError;
use crate::iggy_client::link::{SharedLink, refusal};
use crate::iggy_wire::v08::MAX_POLL_MESSAGES;
use crate::iggy_wire::{
    PollFrom, Polled, Record, Relay, Reply, Request, SendTo, ServerError, TopicInfo, Verify,
};
use crate::ingest::iggy::fingerprint::{end_of_empty_reply, end_of_last_poll};
use crate::pacing::Delivery;
use crate::time::UnixMicros;

/// The maximum size of the reply to a poll for several messages. A poll for a single message has a
/// higher limit, so that even the largest message can be read.
const POLL_LIMIT: u64 = 16 << 20;
/// The message size that is assumed for a topic whose mean message size is not known.
const USUAL_MESSAGE_BYTES: u64 = 1 << 10;
/// An offset that no log reaches, and to which a server can still add a count.
const BEYOND_EVERY_END: u64 = 1 << 62;

pub(crate) struct PartitionClient<'a> {
    client: &'a AdminClient,
    /// The node to which requests are sent, or `None` for that of the main connection.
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

    /// Chooses the node anew, as [`AdminClient::partition_created_at`] does.
    pub async fn choose_node_again(&mut self, created_at: u64) -> Result<(), AdminError> {
        let chosen = self.client.partition_created_at(&self.topic, self.partition, created_at);
        self.node = chosen.await?.node;
        Ok(())
    }

    /// The key that the partition's cluster has in the configuration.
    pub fn cluster(&self) -> &Arc<str> {
        self.client.key()
    }

    /// Whether other nodes have the partition too.
    pub fn is_replicated(&self) -> bool {
        self.node.is_some()
    }

    /// How many bytes of messages one poll should ask for, given the measured bandwidth and round
    /// trip to this cluster.
    pub fn poll_bytes(&self) -> u64 {
        self.client.poll_window.poll_bytes()
    }

    /// The most messages that the server returns for one poll, if it has such a limit.
    pub fn max_poll_messages(&self) -> Option<u32> {
        let dialect = self.client.link().server_dialect()?;
        dialect.is_translated().then_some(MAX_POLL_MESSAGES)
    }

    pub async fn poll(&self, from: PollFrom, count: u32) -> Result<Polled, AdminError> {
        self.poll_expecting(from, count, self.message_bytes.saturating_mul(count.into())).await
    }

    /// Like [`PartitionClient::poll`], for a caller that has a better estimate of the reply's size
    /// than the topic's mean gives. `bytes` is that estimate.
    pub async fn poll_expecting(
        &self,
        from: PollFrom,
        count: u32,
        bytes: u64,
    ) -> Result<Polled, AdminError> {
        let limit = if count == 1 { OVERSIZE_PERMIT_BYTES } else { POLL_LIMIT };
        let attempt = async || self.attempt_poll(from, count, bytes.min(limit), limit).await;
        self.client.repeat(attempt).await.and_then(|reply| self.polled(reply))
    }

    /// Polls once, without retries, and accepts a reply of at most `limit` bytes. This is for a
    /// caller that has its own retry policy.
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

    /// Splits a poll's reply into its records. Their framing is validated, but their checksums are
    /// not.
    pub fn records(&self, polled: &Polled) -> Result<Vec<Record>, AdminError> {
        let PartitionClient { topic, partition, .. } = self;
        polled.scan(Verify::FramingOnly).map_err(|why| {
            AdminError::malformed(self.cluster(), format!("{topic} partition {partition}: {why}"))
        })
    }

    /// Reads up to `count` messages from the offset `from` on, or from the first one that is stored
    /// above it. It asks for fewer messages if the reply would be too large.
    pub async fn read_from(&self, from: u64, count: u32) -> Result<Vec<Record>, AdminError> {
        let fitting = POLL_LIMIT / 2 / self.message_bytes.max(1);
        let mut count = count.min(u32::try_from(fitting).unwrap_or(u32::MAX)).max(1);
        loop {
            match self.poll(PollFrom::Offset(from), count).await {
                Err(error) if error.is_too_large() && count > 1 => count = count.div_ceil(8),
                polled => {
                    let records = self.records(&polled?)?.into_iter();
                    return Ok(records.filter_map(|record| record.from_offset(from)).collect());
                }
            }
        }
    }

    /// Returns the offset of the oldest retained message, or the end offset if the partition is
    /// empty.
    pub async fn log_start(&self) -> Result<u64, AdminError> {
        let first = self.poll(PollFrom::First, 1).await?;
        let start = self.records(&first)?.first().map(Record::first_offset);
        Ok(start.unwrap_or_else(|| end_of_empty_reply(&first)))
    }

    /// Returns the end offset, which is the offset that the next appended message will get.
    pub async fn log_end(&self) -> Result<u64, AdminError> {
        let last = self.poll(PollFrom::Last, 1).await?;
        Ok(end_of_last_poll(&last, &self.records(&last)?))
    }

    /// Like [`PartitionClient::log_end`], but from an empty reply, so that a caller that asks often
    /// does not receive the last message each time.
    pub async fn reported_end(&self) -> Result<u64, AdminError> {
        let empty = self.poll_expecting(PollFrom::Offset(BEYOND_EVERY_END), 1, 0).await?;
        match end_of_empty_reply(&empty) {
            // An empty log and one with a single message give the same reply.
            0 => self.log_end().await,
            end => Ok(end),
        }
    }

    /// Returns the record that contains the first message at or after `from`, if there is one.
    pub async fn message_at(&self, from: PollFrom) -> Result<Option<Record>, AdminError> {
        Ok(self.records(&self.poll(from, 1).await?)?.into_iter().next())
    }

    /// The offset of the first message that was appended at or after `time`, if there is one.
    pub async fn first_since(&self, time: UnixMicros) -> Result<Option<u64>, AdminError> {
        let TopicName { stream, topic } = self.topic.clone();
        let call = Request::FirstSince { stream, topic, partition: self.partition, time };
        match self.client.repeat(async || self.link().call(&call).await).await? {
            Reply::Offset(offset) => Ok(offset),
            _ => Err(AdminError::unexpected_reply(self.cluster())),
        }
    }

    /// Returns the first message that was appended at or after `time`, as a record of its own.
    pub async fn message_since(&self, time: UnixMicros) -> Result<Option<Record>, AdminError> {
        let TopicName { stream, topic } = self.topic.clone();
        let call = Request::PollSince { stream, topic, partition: self.partition, time, count: 1 };
        let limit = u32::try_from(OVERSIZE_PERMIT_BYTES).unwrap_or(u32::MAX);
        let answer =
            self.client.repeat(async || self.link().call_within(&call, limit).await).await?;
        let records = self.records(&self.polled(answer)?)?;
        Ok(records.into_iter().find(|record| record.appended_at() >= time))
    }

    /// Appends a batch to the partition. The send is retried only if the server says that it did
    /// not accept it. After any other failure the batch may have been appended, and a retry could
    /// duplicate it.
    pub async fn send(&self, record: Relay) -> Result<(), AdminError> {
        let TopicName { stream, topic } = self.topic.clone();
        let to = SendTo::Partition(self.partition);
        let call = Request::Send { stream, topic, to, record };
        let attempts = Cell::new(0);
        let attempt = async || {
            let link = self.link_for_send(attempts.replace(attempts.get() + 1));
            let answer = link.call(&call).await;
            match refusal(&answer) {
                Some(ServerError { code: ServerError::NOT_ACCEPTED }) => answer.map(Ok),
                _ => Ok(answer),
            }
        };
        match self.client.repeat(attempt).await? {
            Ok(Reply::Sent { base_offset: Some(_) }) => Ok(()),
            Ok(_) => Err(AdminError::unexpected_reply(self.cluster())),
            Err(error) => Err(AdminError::new(self.cluster(), error)),
        }
    }

    /// Only the primary accepts a send, and not every server names it. The attempts therefore go to
    /// the usable nodes in turn, beginning with the chosen one.
    fn link_for_send(&self, attempt: usize) -> Rc<SharedLink> {
        let mut nodes = self.usable_nodes();
        nodes.sort_by_key(|node| self.node.as_ref() != Some(node));
        let node = nodes.into_iter().cycle().nth(attempt);
        self.client.link_by_id(&LinkId { node, lane: 0 })
    }

    fn link(&self) -> Rc<SharedLink> {
        self.client.link_by_id(&self.first_lane())
    }

    fn first_lane(&self) -> LinkId {
        let node = self.node.clone().filter(|node| self.usable_nodes().contains(node));
        LinkId { node, lane: 0 }
    }

    fn usable_nodes(&self) -> Vec<Arc<str>> {
        let Some(view) = self.client.view() else { return Vec::new() };
        let usable = view.nodes.iter().filter(|node| is_usable_for(node, &self.topic));
        usable.map(|node| node.address.clone()).collect()
    }

    async fn attempt_poll(
        &self,
        from: PollFrom,
        count: u32,
        bytes: u64,
        limit: u64,
    ) -> Result<Reply, CallError> {
        let TopicName { stream, topic } = self.topic.clone();
        let poll = Request::Poll { stream, topic, partition: self.partition, from, count };
        let admitted = self.client.poll_window.admit(bytes).await;
        let link = self.client.link_by_id(&LinkId { lane: admitted.lane(), ..self.first_lane() });
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let reply = link.call_within(&poll, limit).await?;
        let reply_bytes = reply.polled_bytes();
        let tcp_round_trip = link.latest_round_trip();
        let connection = admitted.lane();
        admitted.handle_reply(Delivery { reply_bytes, tcp_round_trip, connection });
        Ok(reply)
    }

    fn polled(&self, reply: Reply) -> Result<Polled, AdminError> {
        match reply {
            Reply::Polled(polled) => Ok(polled),
            _ => Err(AdminError::unexpected_reply(self.cluster())),
        }
    }
}
