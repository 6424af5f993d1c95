//! Writes a bad message to the dead-letter topic, at least once and with a stable id.
//!
//! ```text
//! the message ─ refused ─▶ its payload alone ─ refused ─▶ a description
//! ```
//!
//! A message that is corrupt or too large is replaced by a description from the start. Each request
//! takes the place of the feed's send, so only one is in flight. Requests go to the feed's own node
//! until it refuses them. Another node must first show the feed's destination topic, because an
//! advertised address may lead to another cluster.

use std::sync::Arc;

use twox_hash::XxHash3_128;

use super::bad_record::{BadRecordCause, PendingSkip};
use crate::batch::TopicName;
use crate::iggy_client::cluster::send_choice::{NodeWalk, WriteKind};
use crate::iggy_client::event::{ConnId, Failure};
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::record::{Message, build_record, encode_header};
use crate::iggy_wire::{MessageView, Relay, Reply, Request, SendTo, ServerError};
use crate::ingest::iggy::reader::RESERVE_LEAST;
use crate::shard::mirror::parts::MirrorFeedComponents;
use crate::shard::pipeline::conns::{MAX_TOPIC_REPLY_BYTES, Reach, topic_lookup_request};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::RequestPurpose;

/// Every this many sends without a reply, the dead letter holds only a description of the message.
/// If that gets no reply either, the dead-letter topic is at fault and not the content, so the next
/// send holds the message again.
const MOST_UNANSWERED_SENDS: u32 = 4;

pub(crate) enum DeadLetterProgress {
    Pending,
    /// The message is not in the writer's queue yet.
    NeedsMessage,
    Stored,
    /// The dead-letter topic accepts nothing at the moment, for the reason in this detail.
    Failed(String),
}

/// What a dead letter holds of its message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LetterContent {
    #[default]
    Message,
    Payload,
    Description,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DeadLetterStep {
    #[default]
    Send,
    IdentifyNode,
    CreateStream,
    CreateTopic,
}

/// The state of the attempts to write the dead letter for one bad message.
#[derive(Debug, Default)]
struct LetterAttempts {
    offset: u64,
    /// The fullest form of the message that the dead-letter topic has not refused.
    fullest_allowed_content: LetterContent,
    /// The form of the message that the latest send held.
    last_sent_content: LetterContent,
    /// Consecutive sends without an answer.
    unanswered_sends: u32,
}

#[derive(Debug)]
pub(crate) struct DeadLetterWriter {
    topic: TopicName,
    current_attempts: LetterAttempts,
    step: DeadLetterStep,
    conn_awaiting_reply: Option<ConnId>,
    /// Whether this attempt has already asked the server to create the dead-letter topic.
    has_requested_topic_creation: bool,
    /// The node to use in place of the feed's own.
    alternative_node: Option<Arc<str>>,
    walk: NodeWalk,
}

impl DeadLetterWriter {
    pub fn new(topic: TopicName) -> DeadLetterWriter {
        DeadLetterWriter {
            topic,
            current_attempts: LetterAttempts::default(),
            step: DeadLetterStep::Send,
            conn_awaiting_reply: None,
            has_requested_topic_creation: false,
            alternative_node: None,
            walk: NodeWalk::default(),
        }
    }

    /// Forgets the request in flight, so that the next attempt starts from the beginning.
    pub fn abandon(&mut self) {
        self.step = if self.alternative_node.is_some() {
            DeadLetterStep::IdentifyNode
        } else {
            DeadLetterStep::Send
        };
        self.conn_awaiting_reply = None;
        self.has_requested_topic_creation = false;
    }

    pub fn turn(
        &mut self,
        parts: &mut MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        pending_skip: &PendingSkip,
    ) -> DeadLetterProgress {
        if self.conn_awaiting_reply.is_some() {
            return DeadLetterProgress::Pending;
        }
        if self.current_attempts.offset != pending_skip.offset {
            self.current_attempts =
                LetterAttempts { offset: pending_skip.offset, ..LetterAttempts::default() };
        }
        let conn = match &self.alternative_node {
            Some(node) => parts.destination.leader_mut().connect_to_other_node(ctx, node),
            None => parts.destination.conn(),
        };
        match ctx.conns.reach(conn, ctx.now.mono) {
            Reach::Up => {}
            Reach::Failed(why) if self.alternative_node.is_some() => {
                return self.try_next_node(parts, ctx, &why);
            }
            Reach::Soon | Reach::Failed(_) => return DeadLetterProgress::Pending,
        }
        let TopicName { stream, topic } = self.topic.clone();
        let (request, limit) = match self.step {
            DeadLetterStep::IdentifyNode => {
                if !parts.buffers.borrow_for_query(ctx, MAX_TOPIC_REPLY_BYTES) {
                    return DeadLetterProgress::Pending;
                }
                (topic_lookup_request(&parts.config.topic.downstream), MAX_TOPIC_REPLY_BYTES)
            }
            DeadLetterStep::CreateStream => (Request::CreateStream { stream }, RESERVE_LEAST),
            DeadLetterStep::CreateTopic => {
                let partitions = 1;
                let options = Vec::new();
                (Request::CreateTopic { stream, topic, partitions, options }, RESERVE_LEAST)
            }
            DeadLetterStep::Send => {
                let Some(record) =
                    self.current_attempts.build_letter_record(parts, ctx.now.wall.0, pending_skip)
                else {
                    return DeadLetterProgress::NeedsMessage;
                };
                (Request::Send { stream, topic, to: SendTo::Balanced, record }, RESERVE_LEAST)
            }
        };
        self.conn_awaiting_reply = Some(conn);
        parts.request_on_conn(ctx, conn, request, RequestPurpose::Send, limit);
        DeadLetterProgress::Pending
    }

    pub fn handle_reply(
        &mut self,
        parts: &MirrorFeedComponents,
        ctx: &mut Ctx<'_>,
        reply: Result<Reply, Failure>,
    ) -> DeadLetterProgress {
        let Some(conn) = self.conn_awaiting_reply.take() else {
            return DeadLetterProgress::Pending;
        };
        let refusal = match reply {
            Err(Failure::Refused(code)) => Some(ServerError { code }),
            _ => None,
        };
        let next = match (self.step, reply, refusal) {
            (_, _, Some(error)) if error.is_unauthenticated() => {
                ctx.conns.close_slot(conn, ctx.outputs);
                return self.failure_with_detail(&error.to_string());
            }
            (_, _, Some(error)) if error.is_not_accepted() => {
                return self.handle_not_accepted(parts, ctx, error);
            }
            (DeadLetterStep::IdentifyNode, Ok(Reply::Topic(Some(info))), _)
                if info.created_at == parts.checkpoint.state_entry().downstream_created_at =>
            {
                parts.buffers.return_query_memory(ctx);
                DeadLetterStep::Send
            }
            (DeadLetterStep::IdentifyNode, ..) => {
                let why = "a node does not show the destination topic";
                return self.try_next_node(parts, ctx, why);
            }
            // The user may be allowed to create topics, but no streams.
            (DeadLetterStep::CreateStream, Ok(_), _)
            | (DeadLetterStep::CreateStream, _, Some(_)) => DeadLetterStep::CreateTopic,
            (DeadLetterStep::CreateTopic, Ok(_), _) => {
                self.walk = NodeWalk::default();
                DeadLetterStep::Send
            }
            (DeadLetterStep::CreateTopic, _, Some(error)) if error.is_exists() => {
                DeadLetterStep::Send
            }
            (DeadLetterStep::CreateTopic, _, Some(error)) => {
                return self.failure_with_detail(&format!("it cannot be created: {error}"));
            }
            (DeadLetterStep::Send, Ok(Reply::Sent { base_offset: Some(_) }), _) => {
                self.current_attempts = LetterAttempts::default();
                self.walk = NodeWalk::default();
                return DeadLetterProgress::Stored;
            }
            (DeadLetterStep::Send, _, Some(error)) => {
                return self.handle_refusal(error, parts.config.plan.auto_create);
            }
            (step, ..) => {
                self.current_attempts.unanswered_sends += u32::from(step == DeadLetterStep::Send);
                ctx.conns.close_slot(conn, ctx.outputs);
                ctx.conns.handle_unanswered_write(conn, ctx.now.mono);
                return self.try_next_node(parts, ctx, "no answer");
            }
        };
        self.step = next;
        DeadLetterProgress::Pending
    }

    fn handle_refusal(&mut self, error: ServerError, may_create: bool) -> DeadLetterProgress {
        let blames_letter = error.is_bad_record() || error.is_too_large();
        self.current_attempts.unanswered_sends = 0;
        match self.current_attempts.last_sent_content {
            LetterContent::Message if blames_letter => {
                self.current_attempts.fullest_allowed_content = LetterContent::Payload
            }
            LetterContent::Payload if blames_letter => {
                self.current_attempts.fullest_allowed_content = LetterContent::Description
            }
            _ if error.is_not_found() && may_create && !self.has_requested_topic_creation => {
                self.step = DeadLetterStep::CreateStream;
                self.has_requested_topic_creation = true;
            }
            _ if error.is_not_found() => return self.failure_with_detail("it does not exist"),
            _ if error.is_unauthorized() => {
                let lacking = Right::Send.lacking(&self.topic.stream, &self.topic.topic);
                return self.failure_with_detail(&lacking);
            }
            _ => {
                // This refusal is not caused by the message's content, so the next attempt sends
                // the whole message again.
                self.current_attempts.fullest_allowed_content = LetterContent::Message;
                return self.failure_with_detail(&error.to_string());
            }
        }
        DeadLetterProgress::Pending
    }

    /// Goes on at the next node. The attempt fails only when all nodes have refused it.
    fn handle_not_accepted(
        &mut self,
        parts: &MirrorFeedComponents,
        ctx: &Ctx<'_>,
        error: ServerError,
    ) -> DeadLetterProgress {
        self.walk.handle_refusal(ctx.now.mono);
        let failure = self.try_next_node(parts, ctx, &error.to_string());
        if !self.walk.is_in_first_lap() || self.step == DeadLetterStep::IdentifyNode {
            return failure;
        }
        self.abandon();
        DeadLetterProgress::Pending
    }

    /// Reports the attempt as failed, and chooses another node for the next one if the cluster has
    /// several.
    fn try_next_node(
        &mut self,
        parts: &MirrorFeedComponents,
        ctx: &Ctx<'_>,
        why: &str,
    ) -> DeadLetterProgress {
        let kind = match self.step {
            DeadLetterStep::CreateStream | DeadLetterStep::CreateTopic => WriteKind::Metadata,
            DeadLetterStep::Send | DeadLetterStep::IdentifyNode => WriteKind::Send,
        };
        let nodes = parts.destination.leader().candidates(ctx, kind);
        let own_node = ctx.conns.slot(parts.destination.conn()).address();
        let here = self.alternative_node.as_deref().unwrap_or(own_node);
        self.alternative_node = self.walk.next_node(ctx.now.mono, here, nodes);
        self.failure_with_detail(why)
    }

    fn failure_with_detail(&self, why: &str) -> DeadLetterProgress {
        DeadLetterProgress::Failed(format!(
            "the bad message at upstream offset {} waits for the dead-letter topic {}: {why}",
            self.current_attempts.offset, self.topic
        ))
    }
}

impl LetterAttempts {
    /// The record for the next attempt, or `None` if it needs the message and that has not been
    /// read yet.
    fn build_letter_record(
        &mut self,
        parts: &MirrorFeedComponents,
        now: u64,
        pending_skip: &PendingSkip,
    ) -> Option<Relay> {
        let is_storable =
            matches!(pending_skip.cause, BadRecordCause::Refused | BadRecordCause::Unanswered)
                && self.unanswered_sends % MOST_UNANSWERED_SENDS != MOST_UNANSWERED_SENDS - 1;
        self.last_sent_content =
            if is_storable { self.fullest_allowed_content } else { LetterContent::Description };
        let first = parts.destination.writer().first_queued_message();
        let message = first.filter(|message| message.offset == pending_skip.offset);
        let (own_headers, payload) = match self.last_sent_content {
            LetterContent::Message => (message?.user_headers, message?.payload),
            LetterContent::Payload => (&[][..], message?.payload),
            LetterContent::Description => (&[][..], pending_skip.detail.as_bytes()),
        };
        let origin_timestamp = message.map_or(now, |message| message.origin_timestamp);
        let added = dead_letter_headers(parts, pending_skip, self.last_sent_content, message);
        let user_headers = &[own_headers, &added].concat();
        let id = dead_letter_id(parts, pending_skip.offset);
        let letter = Message { id, origin_timestamp, payload, user_headers };
        Some(build_record(&[letter]).expect("one message that was polled is far below 4 GiB"))
    }
}

/// The message id of the dead letter. It is the same for every attempt, even after a restart, so
/// that consumers can drop duplicates.
fn dead_letter_id(parts: &MirrorFeedComponents, offset: u64) -> u128 {
    let TopicName { stream, topic } = &parts.config.topic.upstream;
    let source = &parts.config.plan.key;
    let created_at = parts.checkpoint.state_entry().upstream_created_at;
    let partition = parts.config.partition;
    let place = format!("{source}\0{stream}\0{topic}\0{created_at}\0{partition}\0{offset}");
    XxHash3_128::oneshot(place.as_bytes())
}

fn dead_letter_headers(
    parts: &MirrorFeedComponents,
    pending_skip: &PendingSkip,
    content: LetterContent,
    message: Option<MessageView<'_>>,
) -> Vec<u8> {
    let content = match content {
        LetterContent::Message => "message",
        LetterContent::Payload => "payload",
        LetterContent::Description => "description",
    };
    let mut headers = Vec::new();
    let mut add = |key: &str, value: &str| _ = encode_header(&mut headers, key, value);
    add("tidegate.source", &parts.config.plan.key);
    add("tidegate.stream", &parts.config.topic.upstream.stream);
    add("tidegate.topic", &parts.config.topic.upstream.topic);
    add("tidegate.partition", &parts.config.partition.to_string());
    add("tidegate.offset", &pending_skip.offset.to_string());
    add("tidegate.reason", pending_skip.cause.code());
    add("tidegate.content", content);
    if let Some(message) = message {
        add("tidegate.id", &message.id.to_string());
    }
    headers
}
