//! Writes a bad message to the dead-letter topic, at least once and with a stable id.
//!
//! ```text
//! the message ─ refused ─▶ its payload alone ─ refused ─▶ a description
//! ```
//!
//! A message that is corrupt or too large begins as a description. Requests take the place of the
//! feed's send, so there is one at a time. They go to the feed's own node until that does not
//! accept them; another node must first show the feed's destination topic, because an advertised
//! address may lead to another cluster.

use std::sync::Arc;

use twox_hash::XxHash3_128;

use super::bad_record::{Cause, Verdict};
use super::parts::Parts;
use crate::batch::TopicName;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::record::{Message, build_record, encode_header};
use crate::iggy_wire::{MessageView, Relay, Reply, Request, SendTo, ServerError};
use crate::ingest::iggy::RESERVE_LEAST;
use crate::shard::cluster::nodes::{Nodes, next_after};
use crate::shard::event::{ConnId, Failure};
use crate::shard::pipeline::conns::{Reach, TOPIC_REPLY, look_up};
use crate::shard::pipeline::context::Ctx;
use crate::shard::pipeline::waiter::Purpose;

/// Of this many sends without an answer, the last one is a description. If that gets no answer
/// either, the topic is at fault, and the message is tried again.
const SILENT_SENDS: u32 = 4;

pub(super) enum Progress {
    Pending,
    /// The message is not in the writer's queue yet.
    NeedsMessage,
    Stored,
    /// The topic takes nothing for now.
    Failed(String),
}

/// What a dead letter holds of its message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Content {
    #[default]
    Message,
    Payload,
    Description,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Send,
    IdentifyNode,
    CreateStream,
    CreateTopic,
}

/// The attempts for one message.
#[derive(Debug, Default)]
struct Letter {
    offset: u64,
    /// The most that the topic has not refused.
    content: Content,
    /// What the latest send held.
    sent: Content,
    /// Consecutive sends without an answer.
    silent: u32,
}

#[derive(Debug)]
pub(super) struct DeadLetters {
    topic: TopicName,
    letter: Letter,
    step: Step,
    in_flight: Option<ConnId>,
    /// This attempt has asked for the topic to be created.
    has_created: bool,
    /// The node to use in place of the feed's own, with its index in [`Nodes::to_try`].
    node: Option<(usize, Arc<str>)>,
}

impl DeadLetters {
    pub fn new(topic: TopicName) -> DeadLetters {
        let (letter, step, in_flight, has_created, node) = Default::default();
        DeadLetters { topic, letter, step, in_flight, has_created, node }
    }

    /// No reply to an earlier request will be used, and the next attempt starts over.
    pub fn abandon(&mut self) {
        self.step = if self.node.is_some() { Step::IdentifyNode } else { Step::Send };
        (self.in_flight, self.has_created) = (None, false);
    }

    pub fn turn(&mut self, parts: &mut Parts, ctx: &mut Ctx<'_>, verdict: &Verdict) -> Progress {
        if self.in_flight.is_some() {
            return Progress::Pending;
        }
        if self.letter.offset != verdict.offset {
            self.letter = Letter { offset: verdict.offset, ..Letter::default() };
        }
        let conn = match &self.node {
            Some((_, node)) => parts.leader.visit(ctx, node),
            None => parts.down(),
        };
        match ctx.conns.reach(conn, ctx.now.mono) {
            Reach::Up => {}
            Reach::Failed(why) if self.node.is_some() => return self.move_on(parts, ctx, &why),
            Reach::Soon | Reach::Failed(_) => return Progress::Pending,
        }
        let TopicName { stream, topic } = self.topic.clone();
        let (request, limit) = match self.step {
            Step::IdentifyNode if !parts.buffers.borrow_for_lookup(ctx) => {
                return Progress::Pending;
            }
            Step::IdentifyNode => (look_up(&parts.topic.downstream), TOPIC_REPLY),
            Step::CreateStream => (Request::CreateStream { stream }, RESERVE_LEAST),
            Step::CreateTopic => {
                let (partitions, options) = (1, Vec::new());
                (Request::CreateTopic { stream, topic, partitions, options }, RESERVE_LEAST)
            }
            Step::Send => {
                let Some(record) = self.letter.record(parts, ctx.now.wall.0, verdict) else {
                    return Progress::NeedsMessage;
                };
                (Request::Send { stream, topic, to: SendTo::Balanced, record }, RESERVE_LEAST)
            }
        };
        self.in_flight = Some(conn);
        parts.request_at(ctx, conn, request, Purpose::Send, limit);
        Progress::Pending
    }

    pub fn handle_reply(
        &mut self,
        parts: &mut Parts,
        ctx: &mut Ctx<'_>,
        reply: Result<Reply, Failure>,
    ) -> Progress {
        let Some(conn) = self.in_flight.take() else { return Progress::Pending };
        let refusal = match reply {
            Err(Failure::Refused(code)) => Some(ServerError { code }),
            _ => None,
        };
        let next = match (self.step, reply, refusal) {
            (_, _, Some(error)) if error.is_unauthenticated() => {
                ctx.conns.close_slot(conn, ctx.out);
                return self.failed(&error.to_string());
            }
            (_, _, Some(error)) if error.is_not_accepted() => {
                return self.move_on(parts, ctx, &error.to_string());
            }
            (Step::IdentifyNode, Ok(Reply::Topic(Some(info))), _)
                if info.created_at == parts.ledger.entry().downstream_created_at =>
            {
                parts.buffers.return_loan(ctx);
                Step::Send
            }
            (Step::IdentifyNode, ..) => {
                return self.move_on(parts, ctx, "a node does not show the destination topic");
            }
            // The user may be allowed to create topics, but no streams.
            (Step::CreateStream, Ok(_), _) | (Step::CreateStream, _, Some(_)) => Step::CreateTopic,
            (Step::CreateTopic, Ok(_), _) => Step::Send,
            (Step::CreateTopic, _, Some(error)) if error.is_exists() => Step::Send,
            (Step::CreateTopic, _, Some(error)) => {
                return self.failed(&format!("it cannot be created: {error}"));
            }
            (Step::Send, Ok(Reply::Sent { base_offset: Some(_) }), _) => {
                self.letter = Letter::default();
                return Progress::Stored;
            }
            (Step::Send, _, Some(error)) => return self.handle_refusal(parts, error),
            (step, ..) => {
                self.letter.silent += u32::from(step == Step::Send);
                ctx.conns.close_slot(conn, ctx.out);
                return self.failed("no answer");
            }
        };
        self.step = next;
        Progress::Pending
    }

    fn handle_refusal(&mut self, parts: &Parts, error: ServerError) -> Progress {
        let blames_letter = error.is_bad_record() || error.is_too_large();
        self.letter.silent = 0;
        match self.letter.sent {
            Content::Message if blames_letter => self.letter.content = Content::Payload,
            Content::Payload if blames_letter => self.letter.content = Content::Description,
            _ if error.is_not_found() && parts.plan.auto_create && !self.has_created => {
                (self.step, self.has_created) = (Step::CreateStream, true);
            }
            _ if error.is_not_found() => return self.failed("it does not exist"),
            _ if error.is_unauthorized() => {
                let lacking = Right::Send.lacking(&self.topic.stream, &self.topic.topic);
                return self.failed(&lacking);
            }
            _ => {
                // A topic that refuses a description too says nothing about the message.
                self.letter.content = Content::Message;
                return self.failed(&error.to_string());
            }
        }
        Progress::Pending
    }

    /// Chooses the next node, if the cluster has several.
    fn move_on(&mut self, parts: &Parts, ctx: &Ctx<'_>, why: &str) -> Progress {
        let all = ctx.conns.nodes(parts.down()).map(Nodes::to_try).unwrap_or_default();
        let last = self.node.take().map(|(index, _)| index);
        let next = next_after(&all, last, |node| parts.leader.can_reach(ctx, node));
        self.node = next.filter(|_| all.len() > 1).map(|index| (index, all[index].clone()));
        self.failed(why)
    }

    fn failed(&self, why: &str) -> Progress {
        Progress::Failed(format!(
            "the bad message at upstream offset {} waits for the dead-letter topic {}: {why}",
            self.letter.offset, self.topic
        ))
    }
}

impl Letter {
    /// The next attempt, or `None` if it needs the message and that has not been read.
    fn record(&mut self, parts: &Parts, now: u64, verdict: &Verdict) -> Option<Relay> {
        let is_storable = matches!(verdict.cause, Cause::Refused | Cause::Unanswered)
            && self.silent % SILENT_SENDS != SILENT_SENDS - 1;
        self.sent = if is_storable { self.content } else { Content::Description };
        let message = parts.writer.first().filter(|message| message.offset == verdict.offset);
        let (own_headers, payload) = match self.sent {
            Content::Message => (message?.user_headers, message?.payload),
            Content::Payload => (&[][..], message?.payload),
            Content::Description => (&[][..], verdict.detail.as_bytes()),
        };
        let origin_timestamp = message.map_or(now, |message| message.origin_timestamp);
        let user_headers = &[own_headers, &headers(parts, verdict, self.sent, message)].concat();
        let id = id(parts, verdict.offset);
        let letter = Message { id, origin_timestamp, payload, user_headers };
        Some(build_record(&[letter]).expect("one message that was polled is far below 4 GiB"))
    }
}

/// The same for every attempt, also after a restart.
fn id(parts: &Parts, offset: u64) -> u128 {
    let (TopicName { stream, topic }, source) = (&parts.topic.upstream, &parts.plan.key);
    let (created_at, partition) = (parts.ledger.entry().upstream_created_at, parts.partition);
    let place = format!("{source}\0{stream}\0{topic}\0{created_at}\0{partition}\0{offset}");
    XxHash3_128::oneshot(place.as_bytes())
}

fn headers(
    parts: &Parts,
    verdict: &Verdict,
    content: Content,
    message: Option<MessageView<'_>>,
) -> Vec<u8> {
    let content = match content {
        Content::Message => "message",
        Content::Payload => "payload",
        Content::Description => "description",
    };
    let mut headers = Vec::new();
    let mut add = |key: &str, value: &str| _ = encode_header(&mut headers, key, value);
    add("tidegate.source", &parts.plan.key);
    add("tidegate.stream", &parts.topic.upstream.stream);
    add("tidegate.topic", &parts.topic.upstream.topic);
    add("tidegate.partition", &parts.partition.to_string());
    add("tidegate.offset", &verdict.offset.to_string());
    add("tidegate.reason", verdict.cause.code());
    add("tidegate.content", content);
    if let Some(message) = message {
        add("tidegate.id", &message.id.to_string());
    }
    headers
}
