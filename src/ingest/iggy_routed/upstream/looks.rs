//! Keeps the ledgers current while the source does not read: it is paused or has stopped, or the
//! destination holds it up. A *look* is a lookup of a topic, and a poll of each head that its
//! ledgers ask for. The replies move no position.
//!
//! One request is in flight at a time, so the looks need no part of the source's memory budget.

use std::collections::VecDeque;
use std::time::Duration;

use super::{USUAL_REPLY, UpstreamRequest, UpstreamSession};
use crate::batch::TopicName;
use crate::iggy_wire::{PollFrom, Reply, Request, Verify};
use crate::ingest::iggy::fingerprint::end_of_log_shown;
use crate::ingest::iggy::log_identity::ShownLog;
use crate::ingest::iggy_routed::io::{LinkAnswer, LinkRequest};
use crate::ingest::iggy_routed::position::{MirrorPosition, first_message};
use crate::ingest::io::SourceCtx;
use crate::time::Millis;

/// The ticket of a look's request. The tickets of the window count up from 1.
pub(in crate::ingest::iggy_routed) const LOOK_TICKET: u64 = 0;
/// The pause between two looks at all topics.
const LOOK_PAUSE: Duration = Duration::from_secs(3);
/// The first look follows when the source has used no answer for this long.
const MAX_HOLD_UP: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(in crate::ingest::iggy_routed) struct Looks {
    due_at: Millis,
    /// The first one is in flight if `is_asking`.
    requests: VecDeque<UpstreamRequest>,
    is_asking: bool,
    /// Whether the source has used an answer that may be newer than that request's.
    is_overtaken: bool,
}

impl Looks {
    /// Records that the source has used an answer itself, so that no look is needed for a while.
    pub fn put_off(&mut self, now: Millis) {
        self.due_at = now + MAX_HOLD_UP;
        self.is_overtaken = true;
    }

    /// Records that a watcher has seen a change, which the ledgers must learn of soon.
    pub fn hurry(&mut self, now: Millis) {
        self.due_at = self.due_at.min(now + MAX_HOLD_UP);
    }

    pub fn due_at(&self) -> Option<Millis> {
        (!self.is_asking).then_some(self.due_at)
    }

    /// Returns the next call, if one is due.
    pub fn poll_call(&mut self, now: Millis, session: &UpstreamSession) -> Option<LinkRequest> {
        if self.requests.is_empty() && now >= self.due_at {
            self.requests.extend((!session.nodes.has_roster()).then_some(UpstreamRequest::Roster));
            self.requests.extend((0..session.topics.len()).map(UpstreamRequest::Lookup));
        }
        let request = *self.requests.front().filter(|_| !self.is_asking)?;
        self.is_asking = true;
        self.is_overtaken = false;
        let call = match (request, request.topic().map(|index| session.name(index).clone())) {
            (_, None) => Request::ClusterMetadata,
            (UpstreamRequest::Poll(_, partition), Some(TopicName { stream, topic })) => {
                Request::Poll { stream, topic, partition, from: PollFrom::First, count: 1 }
            }
            (_, Some(TopicName { stream, topic })) => Request::Topic { stream, topic },
        };
        let limit = USUAL_REPLY as u32;
        Some(LinkRequest::Call { ticket: LOOK_TICKET, call, limit, spare_lanes: 0 })
    }

    /// Shows an answer to the ledgers. The source has accepted messages of the topic `with_page`,
    /// and has not appended them yet.
    pub fn handle_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        session: &mut UpstreamSession,
        (position, acked): (&MirrorPosition, &MirrorPosition),
        answer: LinkAnswer,
        with_page: Option<usize>,
    ) {
        self.is_asking = false;
        self.due_at = cx.now.mono + LOOK_PAUSE;
        let Some(request) = self.requests.pop_front() else { return };
        match (request, answer) {
            (_, LinkAnswer::Failed(..)) => {
                self.requests.clear();
                session.topics.iter_mut().for_each(|it| it.ledgers.handle_outage(cx.now.wall));
            }
            (UpstreamRequest::Roster, answer) => _ = session.handle_roster(cx, answer),
            (UpstreamRequest::Lookup(_), _) if self.is_overtaken => {}
            (UpstreamRequest::Lookup(index), LinkAnswer::Reply(Reply::Topic(info))) => {
                let is_acked =
                    with_page != Some(index) && session.is_acked(request, position, acked);
                let by = session.nodes.observer(&session.plan, index);
                let topic = &mut session.topics[index];
                let subject = (by.topic, &position.topics[topic.place]);
                topic.looked_at = cx.now.mono;
                topic.ledgers.observe_lookup(cx, subject, info.as_ref(), &by, is_acked);
                let rows = info.map(|info| info.partitions).unwrap_or_default();
                topic.ledgers.report_heads(cx, &by, &rows);
                for row in rows.iter().filter(|row| topic.ledgers.poll_head(row)) {
                    self.requests.push_back(UpstreamRequest::Poll(index, row.id));
                }
            }
            (UpstreamRequest::Poll(index, id), LinkAnswer::Polled(polled, _)) => {
                let records = polled.scan(Verify::FramingOnly).unwrap_or_default();
                let end = end_of_log_shown(&polled, &records, 0);
                let shown = ShownLog::new(0, first_message(&records), end);
                let by = session.nodes.observer(&session.plan, index);
                let topic = &mut session.topics[index];
                let saved = &position.topics[topic.place];
                let lookup = UpstreamRequest::Lookup(index);
                let has_ended = topic.ledgers.observe_head(cx, (by.topic, saved), id, shown, &by);
                if has_ended && self.requests.back() != Some(&lookup) {
                    self.requests.push_back(lookup);
                }
                if !by.confirms_head(id, shown) {
                    session.request_comparison(cx, index, id);
                }
            }
            _ => {}
        }
    }
}
