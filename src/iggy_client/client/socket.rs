//! The requests in flight on one socket, and their deadlines.
//!
//! A request times out after a period without progress, however long it takes in all. What counts
//! as progress depends on the request:
//!
//! A read or a ping may be queued behind other replies on the same socket, so a byte of any reply
//! restarts its timer. Once a later request has been answered, it is evidently not queued, and only
//! its own bytes count. For a send, only its own bytes ever count, until the peer's TCP has
//! acknowledged the last of them.
//!
//! A read that times out triggers a ping, and a send that times out ends the socket. A read whose
//! reply stops halfway ends the socket too: no other reply can arrive behind it, and its buffer
//! must be freed before the feed releases the memory that it reserved.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::routes::TopicPartition;
use super::{IDLE_PING, MAX_IN_FLIGHT, MAX_SESSION_SILENCE};
use crate::iggy_client::event::Ticket;
use crate::iggy_client::wait::WaitId;
use crate::iggy_wire::decode::Expect;
use crate::iggy_wire::dialect::Dialect;
use crate::iggy_wire::encode::Outgoing;
use crate::iggy_wire::frame::ReplyHeader;
use crate::iggy_wire::v08::{CreationTimes, Translator};
use crate::iggy_wire::v010::Mark;
use crate::net::counters::SocketProgress;
use crate::net::error::ConnFailure;
use crate::time::Millis;

/// How many cancelled long polls are remembered, so that their late replies are not logged as
/// unexpected.
const MAX_CANCELLED_LONG_POLLS: usize = 1024;

/// The part of the client, or the caller's request, for which a reply is meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReplyRecipient {
    Ping,
    Logout,
    Call(Ticket),
    Query(Ticket),
    Route(TopicPartition),
    Roster,
    Wait(WaitId),
}

/// A request that has not been answered yet.
pub(super) struct PendingRequest {
    recipient: ReplyRecipient,
    expected_reply: Expect,
    reply_limit: u32,
    timeout: Duration,
    write_progress: WriteProgress,
    /// When the latest bytes of the request were handed to the kernel.
    written_at: Millis,
    /// A later request has been answered first, so this one is not queued behind other replies.
    is_later_request_answered: bool,
    /// The header of the reply has arrived, and its body is being read.
    is_reply_arriving: bool,
    /// A copy of the request, to send once more at the first timeout.
    frame_to_resend: Option<Outgoing>,
    was_sent_twice: bool,
    may_be_held: bool,
}

/// How far a request has been written. The time is that of its latest progress.
#[derive(Clone, Copy)]
enum WriteProgress {
    /// Not written yet. It needs no deadline, because the requests ahead of it have one.
    Queued,
    Writing(Millis),
    Waiting(Millis),
}

/// A whole reply, not decoded yet.
pub(super) struct RawReply {
    pub recipient: ReplyRecipient,
    pub expected_reply: Expect,
    pub header: ReplyHeader,
    pub commit_mark: Option<Mark>,
    pub body: Bytes,
    /// The request was sent twice, and this reply may answer either copy.
    pub was_request_sent_twice: bool,
}

/// What a reply header announces.
pub(super) enum IncomingReply {
    Reply,
    /// The reply to a long poll, of whose body only this many bytes are needed.
    Start(u32),
    Cancelled,
    /// A reply that matches no outstanding request.
    Stray,
    TooLarge {
        recipient: ReplyRecipient,
        limit: u32,
        is_send: bool,
    },
}

/// The result of one check of the deadlines.
#[derive(Default)]
pub(super) struct TimeoutActions {
    pub timed_out: Vec<ReplyRecipient>,
    pub frames_to_resend: Vec<(u64, Outgoing)>,
    /// If a ping is to be sent, its timeout.
    pub ping_with_timeout: Option<Duration>,
    pub socket_failure: Option<ConnFailure>,
}

#[derive(Default)]
pub(super) struct OpenSocket {
    pub address: Arc<str>,
    dialect: Dialect,
    /// Set if the server is Iggy 0.8. Every request passes through it on its way to the socket.
    pub translator: Option<Box<Translator>>,
    /// The unanswered requests by request number, which grows in the order in which they were made.
    pending_requests: BTreeMap<u64, PendingRequest>,
    /// The reads that wait for room, each with its number and its frame. The queue is bounded (I5),
    /// because each feed or caller has a bounded number of requests.
    held_reads: VecDeque<(u64, Outgoing, PendingRequest)>,
    /// The header of the reply whose body is being read.
    incoming_reply_header: Option<(ReplyHeader, Option<Mark>)>,
    cancelled_request_numbers: VecDeque<u64>,
    is_ping_in_flight: bool,
    last_received_at: Millis,
    last_written_at: Millis,
    /// A frame is partly written. It may be the second copy of a request that has been answered
    /// meanwhile.
    pub is_writing: bool,
    /// When the deadlines have to be checked next.
    pub next_deadline_check: Millis,
}

impl PendingRequest {
    pub fn new(
        recipient: ReplyRecipient,
        expect: Expect,
        limit: u32,
        timeout: Duration,
    ) -> PendingRequest {
        PendingRequest {
            recipient,
            expected_reply: expect,
            reply_limit: limit,
            timeout,
            write_progress: WriteProgress::Queued,
            written_at: Millis(0),
            is_later_request_answered: false,
            is_reply_arriving: false,
            frame_to_resend: None,
            was_sent_twice: false,
            may_be_held: false,
        }
    }

    /// Creates a long poll, of whose reply only the first `kept` bytes are read. The server answers
    /// later requests meanwhile, so their replies never restart its timeout.
    pub fn for_long_poll(id: WaitId, kept: u32, timeout: Duration) -> PendingRequest {
        PendingRequest {
            is_later_request_answered: true,
            ..PendingRequest::new(ReplyRecipient::Wait(id), Expect::Polled, kept, timeout)
        }
    }

    /// Sends `frame` again at the first timeout instead of failing. This is safe only with a server
    /// that executes each request number at most once.
    pub fn with_resend(self, frame: Option<Outgoing>) -> PendingRequest {
        PendingRequest { frame_to_resend: frame, ..self }
    }

    /// Whether the request writes messages. The server answers it when they are stored, and answers
    /// other requests meanwhile.
    fn is_send(&self) -> bool {
        matches!(self.expected_reply, Expect::Sent { .. })
    }

    /// Says whether the request may wait for room on its socket. Only a caller's read may: writes
    /// must keep their order, and a ping must show at once whether the server is there.
    pub fn holdable_if(self, may_be_held: bool) -> PendingRequest {
        PendingRequest { may_be_held, ..self }
    }

    /// When the request times out, or `None` if writing it has not begun. `heard` is the time at
    /// which the latest byte of any reply arrived.
    fn deadline(&self, heard: Millis) -> Option<Millis> {
        let (WriteProgress::Writing(moved) | WriteProgress::Waiting(moved)) = self.write_progress
        else {
            return None;
        };
        let is_queued = !self.is_send() && !self.is_later_request_answered;
        Some(if is_queued { heard.max(moved) } else { moved } + self.timeout)
    }
}

impl OpenSocket {
    pub fn new(now: Millis, address: Arc<str>, dialect: Dialect) -> OpenSocket {
        OpenSocket {
            address,
            dialect,
            last_received_at: now,
            last_written_at: now,
            next_deadline_check: now + IDLE_PING,
            ..OpenSocket::default()
        }
    }

    /// Whether anything but a ping or a long poll is in flight.
    pub fn has_call_in_flight(&self) -> bool {
        self.pending_requests.values().any(|pending| {
            !matches!(pending.recipient, ReplyRecipient::Ping | ReplyRecipient::Wait(_))
        })
    }

    pub fn into_recipients(self) -> impl Iterator<Item = ReplyRecipient> {
        let held = self.held_reads.into_iter().map(|(.., pending)| pending);
        self.pending_requests.into_values().chain(held).map(|pending| pending.recipient)
    }

    /// Takes a request. Returns its frame if that is to be written now.
    ///
    /// While [`MAX_IN_FLIGHT`] requests are unanswered, further reads are held back in their order,
    /// and have no deadline yet. A send is never held back, because it must not leave after the
    /// lease of a group has expired. Pacing limits the number of sends instead.
    pub fn admit(
        &mut self,
        number: u64,
        frame: Outgoing,
        pending: PendingRequest,
    ) -> Option<Outgoing> {
        if pending.may_be_held && !(self.held_reads.is_empty() && self.has_room_for_read()) {
            self.held_reads.push_back((number, frame, pending));
            return None;
        }
        let frame = self.translate(frame, &pending);
        self.push(number, pending);
        Some(frame)
    }

    /// Returns the number and the frame of the oldest read that was held back, if it now has room.
    pub fn admit_held_read(&mut self) -> Option<(u64, Outgoing)> {
        let has_room = !self.held_reads.is_empty() && self.has_room_for_read();
        let (number, frame, pending) = self.held_reads.pop_front_if(|_| has_room)?;
        let frame = self.translate(frame, &pending);
        self.push(number, pending);
        Some((number, frame))
    }

    /// Returns the request as this socket's server expects it.
    fn translate(&mut self, frame: Outgoing, pending: &PendingRequest) -> Outgoing {
        let Some(translator) = &mut self.translator else { return frame };
        let times = match pending.recipient {
            ReplyRecipient::Query(_) => CreationTimes::AsReported,
            _ => CreationTimes::StandIns,
        };
        translator.translate_request(&frame, pending.reply_limit, times)
    }

    /// A few reads always have room, so that a steady stream of sends cannot hold them up forever.
    fn has_room_for_read(&self) -> bool {
        let mut reads = self.pending_requests.values().filter(|pending| pending.may_be_held);
        self.pending_requests.len() < MAX_IN_FLIGHT || reads.nth(MAX_IN_FLIGHT / 8).is_none()
    }

    fn push(&mut self, number: u64, pending: PendingRequest) {
        self.is_ping_in_flight |= pending.recipient == ReplyRecipient::Ping;
        self.pending_requests.insert(number, pending);
    }

    pub fn cancel_long_poll(&mut self, number: u64) {
        self.pending_requests.remove(&number);
        self.cancelled_request_numbers.truncate(MAX_CANCELLED_LONG_POLLS - 1);
        self.cancelled_request_numbers.push_front(number);
    }

    /// Records that a part of this request has been written, or with `is_whole` all of it.
    pub fn handle_written(&mut self, now: Millis, number: u64, is_whole: bool) {
        self.last_written_at = now;
        self.is_writing = !is_whole;
        let Some(pending) = self.pending_requests.get_mut(&number) else { return };
        pending.write_progress =
            if is_whole { WriteProgress::Waiting(now) } else { WriteProgress::Writing(now) };
        pending.written_at = now;
        self.next_deadline_check = self.next_deadline_check.min(now + pending.timeout);
    }

    /// Restarts the timers of the requests whose bytes the kernel has moved.
    pub fn handle_kernel_progress(&mut self, progress: SocketProgress) {
        if let Some(at) = progress.received_at.filter(|at| *at > self.last_received_at) {
            self.handle_body_progress(at);
        }
        let Some(acked_at) = progress.tcp_acked_at else { return };
        if self.is_writing {
            self.last_written_at = self.last_written_at.max(acked_at);
        }
        for pending in self.pending_requests.values_mut() {
            match &mut pending.write_progress {
                WriteProgress::Writing(moved) => *moved = acked_at.max(*moved),
                WriteProgress::Waiting(moved)
                    if pending.written_at >= progress.acked_bytes_written_since =>
                {
                    *moved = acked_at.max(*moved);
                }
                WriteProgress::Waiting(_) | WriteProgress::Queued => {}
            }
        }
    }

    /// Matches a reply's header to a request. Both the request number and the kind of operation
    /// must agree.
    pub fn handle_header(
        &mut self,
        now: Millis,
        reply: ReplyHeader,
        mark: Option<Mark>,
    ) -> IncomingReply {
        self.last_received_at = now;
        self.incoming_reply_header = None;
        let pending = self.pending_requests.get_mut(&reply.request);
        let Some(pending) =
            pending.filter(|pending| pending.expected_reply.answers(reply.operation))
        else {
            let is_cancelled = self.cancelled_request_numbers.contains(&reply.request);
            return if is_cancelled { IncomingReply::Cancelled } else { IncomingReply::Stray };
        };
        let is_wait = matches!(pending.recipient, ReplyRecipient::Wait(_));
        if reply.size > pending.reply_limit && !is_wait {
            let recipient = pending.recipient.clone();
            let limit = pending.reply_limit;
            let is_send = pending.is_send();
            self.pending_requests.remove(&reply.request);
            return IncomingReply::TooLarge { recipient, limit, is_send };
        }
        pending.is_reply_arriving = true;
        pending.write_progress = WriteProgress::Waiting(now);
        self.incoming_reply_header = Some((reply, mark));
        if is_wait { IncomingReply::Start(pending.reply_limit) } else { IncomingReply::Reply }
    }

    /// Records that a part of a body has arrived, which restarts the timer of its request.
    pub fn handle_body_progress(&mut self, now: Millis) {
        self.last_received_at = now;
        let number = self.incoming_reply_header.as_ref().map(|(reply, _)| reply.request);
        if let Some(pending) = number.and_then(|number| self.pending_requests.get_mut(&number)) {
            pending.write_progress = WriteProgress::Waiting(now);
        }
    }

    /// Where the records begin in the body of the announced reply, if it answers a poll.
    pub fn first_record_position(&self) -> Option<usize> {
        let pending = self.pending_requests.get(&self.incoming_reply_header.as_ref()?.0.request)?;
        (pending.expected_reply == Expect::Polled).then(|| self.dialect.records_at())
    }

    /// Replaces the status of the reply whose header came last.
    pub fn set_reply_status(&mut self, status: u32) {
        self.incoming_reply_header.iter_mut().for_each(|(header, _)| header.status = status);
    }

    /// Drops the reply whose header came last, because its request is written again. Returns the
    /// number of that request.
    pub fn reopen_request(&mut self) -> Option<u64> {
        let (header, _) = self.incoming_reply_header.take()?;
        if let Some(pending) = self.pending_requests.get_mut(&header.request) {
            pending.is_reply_arriving = false;
            pending.write_progress = WriteProgress::Queued;
        }
        Some(header.request)
    }

    /// Completes the reply whose header came last, and ends its request.
    pub fn handle_body(&mut self, body: Bytes) -> Option<RawReply> {
        let (header, mark) = self.incoming_reply_header.take()?;
        let pending = self.pending_requests.remove(&header.request)?;
        let passed =
            if pending.is_send() { self.oldest_pending_read() } else { Some(header.request) };
        passed.into_iter().for_each(|number| self.mark_reads_overtaken(number));
        let PendingRequest {
            recipient, expected_reply: expect, was_sent_twice: is_repeated, ..
        } = pending;
        self.is_ping_in_flight &= recipient != ReplyRecipient::Ping;
        Some(RawReply {
            recipient,
            expected_reply: expect,
            header,
            commit_mark: mark,
            body,
            was_request_sent_twice: is_repeated,
        })
    }

    /// The number of the oldest unanswered read, if it has been written completely. Sends and reads
    /// are numbered separately, so this is the only read that is known to be older than a send
    /// which has just been answered.
    fn oldest_pending_read(&self) -> Option<u64> {
        let is_read = |pending: &PendingRequest| {
            !pending.is_send() && !matches!(pending.recipient, ReplyRecipient::Wait(_))
        };
        let (number, pending) =
            self.pending_requests.iter().find(|(_, pending)| is_read(pending))?;
        matches!(pending.write_progress, WriteProgress::Waiting(_)).then_some(*number)
    }

    /// Marks the unanswered reads up to `number` as overtaken, which means that a later request was
    /// answered first. Their timeout starts once more, and from then on only their own bytes
    /// restart it. Otherwise steady traffic would hide a reply that never comes.
    fn mark_reads_overtaken(&mut self, number: u64) {
        // Iggy 0.8 answers in the order of the writes, in which a repeated request comes late.
        if self.translator.is_some() {
            return;
        }
        for (_, pending) in self.pending_requests.range_mut(..=number) {
            if !pending.is_send() && !pending.is_later_request_answered {
                pending.is_later_request_answered = true;
                pending.write_progress = WriteProgress::Waiting(self.last_received_at);
            }
        }
    }

    /// Removes the requests that have timed out, and schedules the next check.
    pub fn handle_timeout(
        &mut self,
        now: Millis,
        ping_timeout: Duration,
        idle_ping: Duration,
    ) -> TimeoutActions {
        let mut found = TimeoutActions::default();
        let heard = self.last_received_at;
        self.pending_requests.retain(|number, pending| {
            pending.deadline(heard).is_none_or(|at| at > now)
                || found.handle_overdue(*number, pending)
        });
        // A frame may still be being written after its request has ended, for example if it is a
        // resent copy. If writing it is stuck, no request's deadline would notice, so end the
        // socket here.
        let is_timed =
            |pending: &PendingRequest| matches!(pending.write_progress, WriteProgress::Writing(_));
        let is_stuck = self.is_writing && heard.max(self.last_written_at) + ping_timeout <= now;
        if is_stuck && !self.pending_requests.values().any(is_timed) {
            found.socket_failure.get_or_insert(ConnFailure::Silent(ping_timeout));
        }
        let idle_at = self.next_idle_ping_at(idle_ping);
        if found.ping_with_timeout.is_none() && idle_at.is_some_and(|at| at <= now) {
            found.ping_with_timeout = Some(ping_timeout);
        }
        if self.is_ping_in_flight || found.socket_failure.is_some() {
            found.ping_with_timeout = None;
        }
        let deadlines =
            self.pending_requests.values().filter_map(|pending| pending.deadline(heard));
        let look_again = idle_at.filter(|at| *at > now).unwrap_or(now + IDLE_PING);
        self.next_deadline_check = deadlines.fold(look_again, Millis::min);
        found
    }

    /// When an idle socket is to be pinged. A session of 0.10 expires unless we send something,
    /// even while requests are in flight. It is pinged four times as often as configured, because
    /// the server's limit may be shorter than the default.
    fn next_idle_ping_at(&self, idle_ping: Duration) -> Option<Millis> {
        match self.dialect {
            Dialect::V07 | Dialect::V08 | Dialect::V09 => self
                .pending_requests
                .is_empty()
                .then(|| self.last_received_at + idle_ping.max(IDLE_PING)),
            Dialect::V010 => {
                Some(self.last_written_at + (idle_ping / 4).clamp(IDLE_PING, MAX_SESSION_SILENCE))
            }
        }
    }
}

impl TimeoutActions {
    /// Decides what follows from one request's timeout. Returns whether the request stays in
    /// flight.
    fn handle_overdue(&mut self, number: u64, pending: &mut PendingRequest) -> bool {
        let silent = ConnFailure::Silent(pending.timeout);
        let is_stuck = matches!(pending.write_progress, WriteProgress::Writing(_));
        if pending.is_reply_arriving
            && !pending.is_send()
            && pending.recipient != ReplyRecipient::Ping
        {
            // The reply has stopped halfway. The request fails only when the socket is closed,
            // which frees the reply's buffer.
            self.socket_failure.get_or_insert(silent);
            return true;
        }
        if let Some(frame) =
            pending.frame_to_resend.take().filter(|_| !is_stuck && !pending.is_reply_arriving)
        {
            pending.write_progress = WriteProgress::Queued;
            pending.was_sent_twice = true;
            self.frames_to_resend.push((number, frame));
            return true;
        }
        if is_stuck || pending.is_send() || pending.recipient == ReplyRecipient::Ping {
            self.socket_failure.get_or_insert(silent);
        } else {
            self.ping_with_timeout = Some(pending.timeout);
        }
        self.timed_out.push(pending.recipient.clone());
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A socket whose kernel took a whole send at time 0.
    fn socket_with_send() -> OpenSocket {
        let mut socket = OpenSocket::new(Millis(0), "east:8090".into(), Dialect::V09);
        let expect = Expect::Sent { partition: Some(0) };
        socket.push(1, PendingRequest::new(ReplyRecipient::Call(Ticket(1)), expect, 1024, TIMEOUT));
        socket.handle_written(Millis(0), 1, true);
        socket
    }

    fn acked(at: u64, unacked_since: u64) -> SocketProgress {
        let unacked_since = Millis(unacked_since);
        SocketProgress {
            tcp_acked_at: Some(Millis(at)),
            acked_bytes_written_since: unacked_since,
            received_at: None,
        }
    }

    #[test]
    fn a_send_times_out_only_after_the_peer_has_stopped_acknowledging_its_bytes() {
        let mut socket = socket_with_send();
        for now in [9_000, 18_000, 27_000] {
            socket.handle_kernel_progress(acked(now, 0));
            assert!(
                socket.handle_timeout(Millis(now + 9_000), TIMEOUT, IDLE_PING).timed_out.is_empty()
            );
        }
        let overdue = socket.handle_timeout(Millis(37_000), TIMEOUT, IDLE_PING);
        assert_eq!(overdue.socket_failure, Some(ConnFailure::Silent(TIMEOUT)));
    }

    #[test]
    fn the_acks_of_later_requests_do_not_hide_a_reply_that_never_comes() {
        let mut socket = socket_with_send();
        socket.handle_kernel_progress(acked(9_000, 500));
        let overdue = socket.handle_timeout(Millis(10_000), TIMEOUT, IDLE_PING);
        assert_eq!(overdue.timed_out, [ReplyRecipient::Call(Ticket(1))]);
    }
}
