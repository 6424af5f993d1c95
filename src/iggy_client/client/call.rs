//! One request to a 0.10 cluster, and its retries, which depend on the server's error code:
//!
//! | answer | next |
//! |---|---|
//! | 57 (unknown outcome) to a write | send the identical frame again |
//! | 89 (not the primary) to a call for a partition | look up the primary, and retry there |
//! | 88 (busy) | retry with a new request number |
//! | 90 (too many polls) | retry at the same node, after a pause or once another poll has ended |
//! | 58, 11001, any other 89 | report 58 (not accepted), but retry if the outcome is unknown |
//! | 85 (request too old) | report 57 (unknown outcome) |
//! | 30, 40, 14001 | report 40 (unauthenticated) |
//!
//! Retries stop at the request's timeout. Once an attempt of a write has an unknown outcome, only a
//! reply that the server marks as committed resolves it. If the call ends in any other way, the
//! caller sees code 57.

use std::time::Duration;

use super::SocketId;
use super::login::LoginState;
use super::routes::{PrimaryConnection, TopicPartition};
use super::socket::{PendingRequest, RawReply, ReplyRecipient};
use crate::batch::TopicName;
use crate::iggy_client::event::{Failure, Ticket};
use crate::iggy_wire::decode::Expect;
use crate::iggy_wire::encode::Outgoing;
use crate::iggy_wire::frame::HEADER_LEN;
use crate::iggy_wire::v010::{Context, PollLimits, Stamps};
use crate::iggy_wire::{Reply, Request, SendTo, ServerError, WireError, v010};
use crate::time::Millis;

/// The pause before a retry doubles from the first to the longest.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result that a call reports to its caller.
pub(super) type CallResult = Result<Reply, Failure>;

pub(super) enum RetryDecision {
    Retry,
    Report(CallResult),
}

pub(super) struct RoutedCall {
    request: Request,
    reply_limit: u32,
    timeout: Duration,
    /// The partition, if the call must go to its primary. A balanced send, which may go to any
    /// partition, names partition 0 until its real partition is chosen.
    pub partition: Option<TopicPartition>,
    /// The node to which the latest attempt went.
    pub primary: Option<PrimaryConnection>,
    /// The next attempt begins no earlier than `retry_at`, and none begins after `give_up_at`.
    pub retry_at: Millis,
    pub give_up_at: Millis,
    /// The latest attempt was refused because the node was serving too many polls.
    pub was_over_poll_quota: bool,
    retries: u32,
    /// The header fields of the latest attempt. All attempts name the same incarnation of the
    /// partition as the first, so that a retry cannot reach a recreated topic.
    last_header_fields: Option<Stamps>,
    /// For a write, the bytes of the latest attempt, which are sent again unchanged if its outcome
    /// is unknown.
    frame_to_resend: Option<Outgoing>,
    /// An earlier attempt may have been executed, and no reply has shown whether it was.
    is_outcome_unknown: bool,
}

impl RoutedCall {
    pub fn new(now: Millis, request: Request, reply_limit: u32, timeout: Duration) -> RoutedCall {
        let partition = match &request {
            Request::Poll { stream, topic, partition: id, .. }
            | Request::Send { stream, topic, to: SendTo::Partition(id), .. }
            | Request::Offset { stream, topic, partition: id, .. }
            | Request::StoreOffset { stream, topic, partition: id, .. }
            | Request::FirstSince { stream, topic, partition: id, .. }
            | Request::PollSince { stream, topic, partition: id, .. } => Some((stream, topic, *id)),
            Request::Send { stream, topic, to: SendTo::Balanced, .. } => Some((stream, topic, 0)),
            _ => None,
        };
        let partition = partition.map(|(stream, topic, id)| TopicPartition {
            id,
            topic: TopicName { stream: stream.clone(), topic: topic.clone() },
        });
        RoutedCall {
            request,
            reply_limit,
            timeout,
            partition,
            primary: None,
            retry_at: now,
            give_up_at: now + timeout,
            was_over_poll_quota: false,
            retries: 0,
            last_header_fields: None,
            frame_to_resend: None,
            is_outcome_unknown: false,
        }
    }

    /// Whether the call sends messages or stores a consumer offset.
    pub fn writes_partition(&self) -> bool {
        self.partition.is_some() && !self.is_read()
    }

    /// If the call is a poll, the socket on which its latest attempt went.
    pub fn socket_of_last_poll(&self) -> Option<SocketId> {
        let is_poll = matches!(
            self.request,
            Request::Poll { .. } | Request::FirstSince { .. } | Request::PollSince { .. }
        );
        self.primary.as_ref().filter(|_| is_poll).map(|primary| primary.socket)
    }

    pub fn is_outcome_unknown(&self) -> bool {
        self.is_outcome_unknown
    }

    pub fn is_balanced_send(&self) -> bool {
        matches!(self.request, Request::Send { to: SendTo::Balanced, .. })
    }

    pub fn is_metadata_change(&self) -> bool {
        self.partition.is_none() && !self.is_read()
    }

    fn is_read(&self) -> bool {
        self.request.is_read()
    }

    /// Sets the partition of a send that may go to any partition.
    pub fn set_partition(&mut self, id: u32) {
        if let (Request::Send { to, .. }, Some(partition)) =
            (&mut self.request, &mut self.partition)
        {
            *to = SendTo::Partition(id);
            partition.id = id;
        }
    }

    /// Prepares the next attempt. Returns its request number, its bytes, and the entry that the
    /// socket keeps until the reply arrives.
    pub fn prepare_attempt(
        &mut self,
        ticket: Ticket,
        login: &mut LoginState,
    ) -> Result<(u64, Outgoing, PendingRequest), WireError> {
        let (stamps, frame) = match self.last_header_fields.zip(self.frame_to_resend.take()) {
            Some(identical) if self.is_outcome_unknown => identical,
            _ => self.encode(login)?,
        };
        self.last_header_fields = Some(stamps);
        self.frame_to_resend = (!self.is_read()).then(|| frame.clone());
        let expect = Expect::of(&self.request);
        let recipient = ReplyRecipient::Call(ticket);
        let pending = PendingRequest::new(recipient, expect, self.reply_limit, self.timeout);
        let pending = pending.with_resend(self.frame_to_resend.clone()).holdable_if(self.is_read());
        Ok((stamps.envelope.number, frame, pending))
    }

    fn encode(&self, login: &mut LoginState) -> Result<(Stamps, Outgoing), WireError> {
        let routed = self
            .primary
            .as_ref()
            .map_or(Context::default(), |primary| primary.routing_header_fields);
        let stamps = Stamps {
            envelope: login.next_request_envelope(self.is_read()),
            stamp: if self.is_metadata_change() { login.new_request_nonce() } else { 0 },
            context: self.last_header_fields.map_or(routed, |earlier| earlier.context),
        };
        // The feed builds an index of the reply (`run::scan`) that takes up to a twelfth of its
        // size. Both must fit the reserved memory, so ask for that much less.
        let room = self.reply_limit.saturating_sub(HEADER_LEN as u32);
        let max_bytes = room - room / 13;
        let limits = PollLimits { wait: Duration::ZERO, timeout: self.timeout, max_bytes };
        Ok((stamps, v010::encode(&self.request, stamps, limits)?))
    }

    /// Decodes the reply to the latest attempt.
    pub fn handle_answer(
        &mut self,
        answer: RawReply,
    ) -> Result<Result<Reply, ServerError>, WireError> {
        let stamps = self.last_header_fields.expect("a call that is answered was sent");
        let mark = answer.commit_mark.filter(|_| !self.is_read());
        mark.map_or(Ok(()), |mark| stamps.verify(mark, &answer.header))?;
        let result =
            answer.expected_reply.decode(Some(stamps.context), &answer.header, answer.body)?;
        let is_final =
            |error: &ServerError| error.code == ServerError::LIFECYCLE_BUSY || !error.is_passing();
        let is_committed = mark.is_some() && result.as_ref().err().is_none_or(is_final);
        self.is_outcome_unknown =
            (self.is_outcome_unknown || answer.was_request_sent_twice) && !is_committed;
        Ok(result)
    }

    /// Decides whether to retry after the server has refused the call, or the query for its route.
    pub fn handle_refusal(&mut self, now: Millis, error: ServerError) -> RetryDecision {
        let report = |code| RetryDecision::Report(Err(Failure::Refused(code)));
        let is_moved = error.code == ServerError::NOT_PRIMARY && self.partition.is_some();
        let is_unsure = error.is_unknown_outcome() || error.code == ServerError::SHARD_SILENT;
        self.is_outcome_unknown |=
            !self.is_read() && (is_unsure || error.code == ServerError::TOO_OLD);
        if error.is_unauthenticated() {
            return report(ServerError::UNAUTHENTICATED);
        }
        if !error.is_passing() {
            return report(error.code);
        }
        self.was_over_poll_quota = error.code == ServerError::TOO_MANY_POLLS;
        let is_busy = self.was_over_poll_quota || error.code == ServerError::LIFECYCLE_BUSY;
        if !self.is_outcome_unknown && !is_moved && !is_busy {
            return report(ServerError::NOT_ACCEPTED);
        }
        self.schedule_retry(now);
        if is_moved && self.retries == 1 {
            self.retry_at = now;
        }
        RetryDecision::Retry
    }

    /// Schedules the next attempt. The delay doubles with each retry, up to a limit.
    pub fn schedule_retry(&mut self, now: Millis) {
        let pause = (FIRST_RETRY_DELAY * (1 << self.retries.min(8))).min(MAX_RETRY_DELAY);
        self.retry_at = now + pause;
        self.retries += 1;
    }

    /// The result for the caller. If an attempt may have been executed, a success or a refusal of a
    /// later attempt becomes "outcome unknown".
    pub fn into_result(self, result: CallResult) -> CallResult {
        match result {
            Ok(_) | Err(Failure::Refused(_)) if self.is_outcome_unknown => {
                Err(Failure::Refused(ServerError::UNKNOWN_OUTCOME))
            }
            result => result,
        }
    }
}
