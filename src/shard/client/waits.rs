//! Long polls at a 0.10 cluster. One [`Wait`] becomes one *fetch* request to each node that is the
//! primary of some of its partitions.
//!
//! The fetch only serves as a notification. It asks for the fewest bytes that the server allows.
//! The server sends the first message anyway, however large, so only the table at the start of the
//! reply is kept. The first reply that names a partition ends the wait, and the other fetches are
//! cancelled.
//!
//! The server leaves idle partitions out of its reply, but also those for which it has no room. A
//! partition with messages ends a fetch at once. The partitions are therefore known to be idle only
//! if the reply is empty and came after the full waiting time.

use std::collections::BTreeMap;

use super::SocketId;
use super::pool::SocketPool;
use super::routes::{PrimaryConnection, PrimaryLookup, Routes, TopicPartition};
use super::socket::{PendingRequest, RawReply};
use crate::batch::TopicName;
use crate::iggy_wire::v010::reply::{section_table, section_table_len};
use crate::iggy_wire::v010::request::{FetchTarget, MOST_TARGETS};
use crate::iggy_wire::v010::{self, Context, Fetch, PollLimits, Stamps};
use crate::iggy_wire::{ServerError, WireError};
use crate::shard::event::Failure;
use crate::shard::wait::{Finding, Wait, WaitId, Waited};
use crate::time::Millis;

/// The byte limit of a whole fetch. It is large enough that each partition in the fetch can use its
/// own limit.
const MAX_FETCH_BYTES: u32 = 1 << 20;

#[derive(Default)]
pub(super) struct LongPolls {
    fetches_by_long_poll: BTreeMap<WaitId, LongPollFetches>,
}

struct LongPollFetches {
    topic: TopicName,
    partitions: Vec<u32>,
    /// An empty reply after this time shows that the server waited for the full time and no message
    /// arrived. It is a little before the requested time, because the server's clock may run
    /// faster.
    empty_means_idle_after: Millis,
    /// The node of each unanswered fetch, by request number.
    node_by_request_number: BTreeMap<u64, PrimaryConnection>,
}

impl LongPolls {
    /// Fails every long poll, because the client ends. Their fetch requests are cancelled, so that
    /// the logout does not queue behind them.
    pub fn fail_all_as_lost(mut self, pool: &mut SocketPool) {
        while let Some(&id) = self.fetches_by_long_poll.keys().next() {
            self.finish(id, Err(Failure::Lost), pool);
        }
    }

    /// Starts a long poll, by sending a fetch request to each primary of its partitions. If the
    /// primary of a partition is not connected, the long poll ends at once with a refusal for that
    /// partition. The feed then polls it, which finds the route and notices if the topic was
    /// replaced meanwhile.
    pub fn start(
        &mut self,
        now: Millis,
        wait: Wait,
        routes: &mut Routes,
        pool: &mut SocketPool,
    ) -> Result<(), WireError> {
        let mut by_socket: BTreeMap<SocketId, (PrimaryConnection, Vec<FetchTarget>)> =
            BTreeMap::new();
        let mut partition = TopicPartition { id: 0, topic: wait.topic };
        let mut unrouted = Vec::new();
        for &(id, offset) in &wait.targets {
            partition.id = id;
            let PrimaryLookup::At(primary) = routes.locate_primary(now, &partition, pool)? else {
                unrouted.push((id, Finding::Refused(ServerError::NOT_ACCEPTED)));
                continue;
            };
            let Context { incarnation, metadata_op } = primary.routing_header_fields;
            let (first, targets) = by_socket.entry(primary.socket).or_insert((primary, Vec::new()));
            first.routing_header_fields.metadata_op =
                first.routing_header_fields.metadata_op.max(metadata_op);
            targets.push(FetchTarget { partition: id, offset, max_bytes: 0, incarnation });
        }
        if !unrouted.is_empty() {
            pool.report_long_poll_result(wait.id, Ok(unrouted));
            return Ok(());
        }
        let fetches = LongPollFetches {
            topic: partition.topic,
            partitions: wait.targets.iter().map(|(id, _)| *id).collect(),
            empty_means_idle_after: now + wait.duration * 9 / 10,
            node_by_request_number: BTreeMap::new(),
        };
        let LongPollFetches { topic, node_by_request_number: in_flight, .. } =
            self.fetches_by_long_poll.entry(wait.id).or_insert(fetches);
        let timeout = wait.duration + pool.cluster.request_timeout;
        let limits = PollLimits { wait: wait.duration, timeout, max_bytes: MAX_FETCH_BYTES };
        for (primary, targets) in by_socket.into_values() {
            for targets in targets.chunks(MOST_TARGETS) {
                let stream = topic.stream.clone();
                let topic = topic.topic.clone();
                let count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
                let fetch = Fetch { stream, topic, limits, count, targets: targets.to_vec() };
                let envelope = pool.login.next_request_envelope(true);
                let context = Context { incarnation: 0, ..primary.routing_header_fields };
                let frame = v010::encode_fetch(&fetch, Stamps { context, ..envelope.into() })?;
                let pending =
                    PendingRequest::for_long_poll(wait.id, section_table_len(count), timeout);
                pool.send(primary.socket, envelope.number, frame, pending);
                in_flight.insert(envelope.number, primary.clone());
            }
        }
        Ok(())
    }

    /// Cancels the requests of a long poll without reporting a result. Returns false if it had
    /// already ended.
    pub fn cancel(&mut self, id: WaitId, pool: &mut SocketPool) -> bool {
        let Some(fetches) = self.fetches_by_long_poll.remove(&id) else { return false };
        for (number, primary) in fetches.node_by_request_number {
            pool.cancel_long_poll(primary.socket, number);
        }
        true
    }

    pub fn finish(&mut self, id: WaitId, waited: Waited, pool: &mut SocketPool) {
        if self.cancel(id, pool) {
            pool.report_long_poll_result(id, waited);
        }
    }

    /// Cancels one long poll on this socket, so that the server, which limits its concurrent polls,
    /// has room for an ordinary one.
    pub fn cancel_one_to_make_room(&mut self, socket: SocketId, pool: &mut SocketPool) {
        let is_there = |fetches: &LongPollFetches| {
            fetches.node_by_request_number.values().any(|primary| primary.socket == socket)
        };
        if let Some((&id, _)) =
            self.fetches_by_long_poll.iter().find(|(_, fetches)| is_there(fetches))
        {
            self.finish(id, Err(Failure::Refused(ServerError::TOO_MANY_POLLS)), pool);
        }
    }

    /// Handles the reply to one fetch. Returns the server's error if it has refused the whole
    /// fetch.
    pub fn handle_answer(
        &mut self,
        now: Millis,
        id: WaitId,
        answer: &RawReply,
        routes: &mut Routes,
        pool: &mut SocketPool,
    ) -> Result<Option<ServerError>, WireError> {
        let Some(fetches) = self.fetches_by_long_poll.get_mut(&id) else { return Ok(None) };
        let LongPollFetches {
            topic,
            partitions,
            empty_means_idle_after: waited_at,
            node_by_request_number: in_flight,
        } = fetches;
        let primary = in_flight.remove(&answer.header.request);
        if let code @ 1.. = answer.header.status {
            self.finish(id, Err(Failure::Refused(code)), pool);
            return Ok(Some(ServerError { code }));
        }
        let mut findings = Vec::new();
        for (section, _) in section_table(&answer.body)?.0 {
            let id = section.polled.partition;
            if section.status == ServerError::NOT_PRIMARY {
                routes.mark_stale(&TopicPartition { id, topic: topic.clone() }, primary.clone());
            }
            findings.push(match (section.status, section.polled.count) {
                (0, 0) => (id, Finding::CurrentOffset(section.polled.current_offset)),
                (0 | ServerError::OVER_BYTE_LIMIT, _) => (id, Finding::Messages),
                (code, _) => (id, Finding::Refused(code)),
            });
        }
        if findings.is_empty() && now >= *waited_at {
            if !in_flight.is_empty() {
                return Ok(None);
            }
            findings.extend(partitions.iter().map(|id| (*id, Finding::Idle)));
        }
        self.finish(id, Ok(findings), pool);
        Ok(None)
    }
}
