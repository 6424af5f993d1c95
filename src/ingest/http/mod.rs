//! The webhook source (`kind = "http"`). It turns the requests that a listener in `workers::http`
//! has accepted into messages, and decides the reply to each request.
//!
//! ```text
//! Reserve ─▶ Reserved ─▶ Submit ─▶ admitted, appended ─▶ acked by Iggy ─▶ Delivered
//!                           └────▶ Refused, Unavailable, Empty, TooLarge
//! ```
//!
//! A webhook has no position to save, so a request is answered as soon as Iggy has acknowledged its
//! messages. It does not wait for earlier batches to be acknowledged either. A destination that is
//! stuck therefore delays only the requests that are routed to it.

mod acks;
mod body;
pub(crate) mod import;
mod registry;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use self::acks::AckTracker;
use self::body::Messages;
use self::registry::{Registry, empty_checkpoint};
use super::io::{Action, SourceCtx, SourceEvent};
use super::source::{
    BatchId, CheckpointError, Durable, Input, Polled, Source, SourceError, Stop, Unsealed,
};
use super::worker_io::{WorkerEvent, WorkerRequest};
use crate::config::SourceMode;
use crate::config::budget::FEED_SHARE;
use crate::config::http::HttpPlan;
use crate::config::http::endpoints::EndpointPlan;
use crate::fanout::route::BoundRoute;
use crate::fanout::transform::{ScanError, UnreadablePayload, max_messages_per_payload};
use crate::fanout::writer::MessageListRefusal;
use crate::statefile::routed::Checkpoint;
use crate::status::delivery::Reason;
use crate::status::reason;
use crate::status::report::SourceStatus;
use crate::time::Millis;

/// What status shows in place of a position.
const NO_POSITION: &str = "none";
/// The largest body that needs no [`HttpEvent::Reserve`]. The connection limit bounds their sum.
pub(crate) const UNRESERVED_BYTES: u64 = 16 << 10;
/// The largest credit that a request asks for, which any feed can obtain. The rest of a larger body
/// is booked afterwards, so the budget is exceeded by one body at most.
const MAX_CREDIT: u64 = FEED_SHARE / 2;
/// The reply to a request for a topic that `require_durable` refuses.
const NOT_DURABLE: &str = "the topic of a message acks before it writes to disk (not_durable)";

/// Names one request for as long as the process runs.
pub(crate) type RequestId = u64;

/// What the listener reports about a request.
#[derive(Debug)]
pub(crate) enum HttpEvent {
    /// The listener may buffer this many bytes after [`HttpReply::Reserved`].
    Reserve {
        bytes: u64,
    },
    Submit(Submission),
    /// The request has ended without its final reply. Its messages may still be delivered.
    Cancel,
}

/// A request that is read whole and authenticated.
#[derive(Debug, Default)]
pub(crate) struct Submission {
    /// Decompressed.
    pub body: Bytes,
    /// Each line is a message.
    pub is_lines: bool,
    /// The encoded user headers of each message.
    pub headers: Vec<u8>,
    /// The request headers that the transforms read, in the same encoding.
    pub routing_headers: Box<[u8]>,
    /// The sender's name for this delivery, from which message ids are derived.
    pub delivery_id: Option<Vec<u8>>,
}

/// The source's answer to a request. All but `Reserved` are final.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HttpReply {
    Reserved,
    /// Iggy has acked the messages, apart from those that the operator's policy drops.
    Delivered {
        messages: u32,
    },
    /// The body has no message.
    Empty,
    /// The body has too many lines or elements.
    TooLarge(String),
    /// Admission refuses a message, and none was sent. A retry would be refused too.
    Refused(String),
    /// A retry may succeed.
    Unavailable(String),
}

/// What a source tells its listener, apart from replies.
#[derive(Debug)]
pub(crate) enum ListenerUpdate {
    /// The secret paths to serve. Sent once.
    Endpoints(Vec<EndpointPlan>),
    /// Whether the source takes requests.
    Serving(bool),
}

/// The webhook source.
#[derive(Default)]
pub(crate) struct Http {
    /// Separates the message ids of sources whose senders use the same delivery ids.
    id_seed: u64,
    /// Set while the source runs.
    route: Option<BoundRoute>,
    /// Why the source takes no requests. `None` while it runs, and before its first start.
    stopped: Option<&'static str>,
    /// Requests that wait for buffer memory, with their sizes.
    reserving: VecDeque<(RequestId, u64)>,
    /// Until the reply, because the listener keeps a body in case a reload restarts the source.
    reserved: HashMap<RequestId, u64>,
    submitted: VecDeque<(RequestId, Submission)>,
    /// Requests for a destination that is stalled. They are not appended, so that a sender's
    /// retries during an outage neither fill the buffers nor arrive as duplicates afterwards.
    deferred: Vec<(RequestId, Submission)>,
    acks: AckTracker,
    /// The secret paths, until the listener is told.
    unannounced: Option<Vec<EndpointPlan>>,
    /// The imported and the revoked endpoints, if there are any.
    registry: Option<Checkpoint>,
    /// The listener serves `/health`.
    reports_health: bool,
}

impl Http {
    /// `key` is the name of the source.
    pub fn new(key: &str) -> Http {
        Http { id_seed: twox_hash::XxHash3_64::oneshot(key.as_bytes()), ..Http::default() }
    }

    /// The source of `plan`, with the endpoints in its checkpoint.
    pub fn open(plan: &HttpPlan, saved: Option<&Checkpoint>) -> Result<Http, CheckpointError> {
        let mut registry = Registry::decode(saved)?;
        let endpoints = registry.merge(&plan.endpoints);
        // A revocation that does not fit into the state file holds while it is configured.
        let checkpoint = registry.encode().or_else(|| saved.cloned());
        Ok(Http {
            unannounced: (plan.has_endpoints() || !registry.is_empty()).then_some(endpoints),
            registry: checkpoint.filter(|_| !registry.is_empty()),
            reports_health: plan.iggy_api,
            ..Http::new(&plan.key)
        })
    }

    /// Gives the listener the secret paths, also if the source starts paused.
    fn announce(&mut self, cx: &mut SourceCtx<'_>) {
        if let Some(endpoints) = self.unannounced.take() {
            cx.request(update(ListenerUpdate::Endpoints(endpoints)));
            cx.actions.extend(self.registry.is_some().then_some(Action::SaveNow));
        }
    }

    fn report_health(&self, cx: &mut SourceCtx<'_>) {
        if self.reports_health {
            cx.request(update(ListenerUpdate::Serving(self.stopped.is_none())));
        }
    }

    fn handle_request(&mut self, cx: &mut SourceCtx<'_>, id: RequestId, event: HttpEvent) {
        match (event, self.stopped) {
            (HttpEvent::Cancel, _) => {
                self.reserving.retain(|(other, _)| *other != id);
                self.reserved.remove(&id);
                self.submitted.retain(|(other, _)| *other != id);
                self.deferred.retain(|(other, _)| *other != id);
                self.acks.cancel(id);
            }
            (_, Some(why)) => self.finish(cx, id, HttpReply::Unavailable(why.into())),
            (HttpEvent::Reserve { bytes }, None) => self.reserving.push_back((id, bytes)),
            (HttpEvent::Submit(submission), None) => {
                if let Some(bytes) = self.reserved.get_mut(&id) {
                    *bytes = submission.body.len() as u64;
                }
                self.submitted.push_back((id, submission));
            }
        }
    }

    /// Appends all messages of a request or none.
    fn append(
        &mut self,
        cx: &mut SourceCtx<'_>,
        route: &BoundRoute,
        (id, submission): (RequestId, Submission),
    ) {
        let now = cx.now.mono;
        let messages = match Messages::of(&submission, self.id_seed, cx.now.wall, cx.rng) {
            Ok(messages) => messages,
            Err(reply) => return self.finish(cx, id, reply),
        };
        let admitted = match cx.batch.admit_all_or_none(route, messages.iter()) {
            Ok(admitted) => admitted,
            Err(refusal) => return self.finish(cx, id, refused(&refusal, submission.is_lines)),
        };
        let max = max_messages_per_payload(submission.headers.len());
        let Some(count) =
            u32::try_from(admitted.message_count()).ok().filter(|it| *it as usize <= max)
        else {
            return self.finish(cx, id, too_many(max));
        };
        let destinations = admitted.destinations();
        if destinations.iter().any(|dest| cx.batch.producer().refuses_as_volatile(*dest)) {
            return self.finish(cx, id, HttpReply::Unavailable(NOT_DURABLE.into()));
        }
        if destinations.iter().any(|dest| self.acks.is_stalled(now, *dest)) {
            return self.deferred.push((id, submission));
        }
        let Ok(()) = cx.batch.append_admitted(route, messages.iter(), admitted);
        if destinations.is_empty() {
            return self.finish(cx, id, HttpReply::Delivered { messages: count });
        }
        self.acks.insert(now, id, count, cx.batch.producer().batches(), &destinations);
    }

    /// Answers the requests whose messages are acked, or whose topic has turned out to be volatile.
    fn reply_acked(&mut self, cx: &mut SourceCtx<'_>) {
        let SourceCtx { batch, actions, now, .. } = cx;
        let producer = batch.producer();
        let reservations = self.reserved.len();
        let has_recovered = self.acks.advance(
            now.mono,
            |dest| producer.first_undelivered_batch(dest),
            |id, messages| {
                if reservations > 0 {
                    self.reserved.remove(&id);
                }
                actions.push(reply(id, HttpReply::Delivered { messages }));
            },
        );
        for id in self.acks.take_refused(|dest| producer.refuses_as_volatile(dest)) {
            self.reserved.remove(&id);
            actions.push(reply(id, HttpReply::Unavailable(NOT_DURABLE.into())));
        }
        if self.reserved.len() < reservations && !self.reserving.is_empty() {
            actions.push(Action::Wake(now.mono));
        }
        if has_recovered && !self.deferred.is_empty() {
            self.deferred.drain(..).rev().for_each(|request| self.submitted.push_front(request));
            actions.push(Action::Wake(now.mono));
        }
    }

    /// Answers the requests whose messages may never be acked.
    fn fail_appended(&mut self, cx: &mut SourceCtx<'_>, why: &str) {
        self.reply_acked(cx);
        for id in self.acks.clear() {
            self.finish(cx, id, HttpReply::Unavailable(why.into()));
        }
    }

    fn finish(&mut self, cx: &mut SourceCtx<'_>, id: RequestId, outcome: HttpReply) {
        self.reserved.remove(&id);
        cx.request(reply(id, outcome));
    }
}

impl Source for Http {
    fn mode(&self) -> SourceMode {
        SourceMode::Opaque
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.route = Some(cx.batch.bind_tableless_route());
        self.stopped = None;
        self.announce(cx);
        self.report_health(cx);
        cx.request(Action::Report(reason::RUNNING, String::new()));
        Ok(())
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        if let SourceEvent::Worker(WorkerEvent::Http(id, event)) = event {
            self.handle_request(cx, id, event);
        } else if let SourceEvent::Credit { .. } = event
            && let Some((id, bytes)) = self.reserving.pop_front()
        {
            self.reserved.insert(id, bytes);
            cx.request(reply(id, HttpReply::Reserved));
        }
        Ok(())
    }

    /// Senders wait for their replies, so a batch never lingers. Batches that queue up behind a
    /// send are merged into the next one.
    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        self.reply_acked(cx);
        let Some(route) = self.route.take_if(|_| !self.submitted.is_empty()) else {
            return Ok(Polled::Idle);
        };
        let waiting = self.submitted.len();
        let now = cx.now.mono;
        // Full buffers are a reason to wait only while an ack can be expected to make room. They
        // may be full of the very requests that wait here.
        let is_blocked = cx.batch.must_wait_for_acks() && self.acks.all_stalled_at(now).is_some();
        while let Some(request) = self.submitted.pop_front_if(|_| !is_blocked) {
            self.append(cx, &route, request);
            if cx.batch.should_yield() {
                break;
            }
        }
        self.route = Some(route);
        if !self.submitted.is_empty() {
            cx.request(Action::Wake(self.acks.all_stalled_at(now).unwrap_or(now)));
        }
        Ok(if self.submitted.len() < waiting { Polled::Seal } else { Polled::Idle })
    }

    fn handle_timeout(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.announce(cx);
        self.reply_acked(cx);
        Ok(())
    }

    fn stop(&mut self, cx: &mut SourceCtx<'_>, stop: Stop) {
        let why = match stop {
            Stop::Drain | Stop::Close => "the source is stopping",
            Stop::Suspend => "the source is paused",
            Stop::Fail => "the source has stopped with an error",
        };
        self.route = None;
        self.stopped = Some(why);
        self.report_health(cx);
        let submitted = self.submitted.drain(..).chain(self.deferred.drain(..)).map(|(id, _)| id);
        let waiting: Vec<_> = submitted.chain(self.reserving.drain(..).map(|(id, _)| id)).collect();
        for id in waiting {
            self.finish(cx, id, HttpReply::Unavailable(why.into()));
        }
        if stop == Stop::Close {
            self.fail_appended(cx, why);
        }
    }

    fn rewind(&mut self, cx: &mut SourceCtx<'_>) {
        self.fail_appended(cx, "the source is restarting");
    }

    fn input(&self) -> Input {
        Input {
            uses_credits: true,
            ignores_window: true,
            held: self.reserved.values().sum(),
            wanted: self.reserving.front().map(|(_, bytes)| MAX_CREDIT.min(*bytes)),
            ..Input::default()
        }
    }

    fn unsealed(&self) -> Unsealed {
        Unsealed::default()
    }

    fn sealed(&mut self, _: BatchId, _: u64) {}

    fn acked(&mut self, _: BatchId) {}

    /// Without saved endpoints it is empty, and the entry exists for the feed's counters.
    fn checkpoint(&mut self) -> Checkpoint {
        self.registry.clone().unwrap_or_else(empty_checkpoint)
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, _: Durable) {
        cx.request(Action::Committed(Ok(())));
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let position = NO_POSITION.into();
        let durable_position = NO_POSITION.into();
        SourceStatus { position, durable_position, ..SourceStatus::default() }
    }
}

fn update(update: ListenerUpdate) -> Action {
    Action::Worker(WorkerRequest::Listener(update))
}

fn reply(id: RequestId, reply: HttpReply) -> Action {
    Action::Worker(WorkerRequest::Http(id, reply))
}

fn too_many(max: usize) -> HttpReply {
    HttpReply::TooLarge(format!("the body has too many elements; send at most {max} in a request"))
}

/// A full table of destinations and an open circuit are the operator's problem, not the sender's.
fn refused(refusal: &MessageListRefusal, is_lines: bool) -> HttpReply {
    let subject = match is_lines || refusal.refused_message_index > 0 {
        true => format!("message {} of the body", refusal.refused_message_index + 1),
        false => "the message".to_owned(),
    };
    match refusal.unreadable {
        Some(UnreadablePayload { cause: ScanError::TooManyElements(max), .. }) => {
            return too_many(max);
        }
        Some(UnreadablePayload { cause: cause @ ScanError::TooMuchOutput, .. }) => {
            let advice = "send fewer lines or elements in a request";
            return HttpReply::TooLarge(format!("the body is refused, because {cause}; {advice}"));
        }
        Some(why) => return HttpReply::Refused(format!("{subject} is refused, because {why}")),
        None => {}
    }
    let Some(reason) = refusal.reason else {
        let text = "it is not JSON, lacks the routing field or header, or has a value that is not \
                    mapped";
        let field = refusal
            .routing_field_description
            .as_ref()
            .map(|it| format!(" ({it})"))
            .unwrap_or_default();
        return HttpReply::Refused(format!("{subject} has no destination: {text}{field}"));
    };
    let why = match reason {
        Reason::Cap => "the source has reached max_destinations",
        Reason::Denylist => "it is on the denylist, or a mirror writes to it",
        Reason::Unknown => "it is not on the allowlist",
        Reason::InvalidName => "its name is not valid in Iggy",
        Reason::CircuitOpen => "its circuit breaker is open",
        Reason::PartitionIdOutOfRange => "its topic has no such partition",
        Reason::TooLarge => "the message is too large for Iggy",
        Reason::NumericName => "Iggy's clients would take its name for a numeric id",
    };
    let field =
        refusal.routing_field_description.as_ref().map(|it| format!(", {it}")).unwrap_or_default();
    let code = reason.as_str();
    let text = format!("the destination of {subject} is not admitted: {why} ({code}){field}");
    match reason {
        Reason::Cap | Reason::CircuitOpen | Reason::NumericName => HttpReply::Unavailable(text),
        _ => HttpReply::Refused(text),
    }
}
