//! Long polls at a 0.10 cluster. One [`Wait`] becomes one *fetch* request to the primary of its
//! partitions.
//!
//! The reply begins with a table that has a section for each partition with news, and the messages
//! follow. If they exceed the wait's limit, only the table is kept.
//!
//! The server leaves idle partitions out of its reply, but also those for which it has no room or
//! no quota, and it does not serve them in the order of the request. A partition that is left out
//! is therefore known to be idle only if the reply is empty and came after the full waiting time.
//! Any message would have ended the wait, and a fetch without any quota is refused.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::SocketId;
use super::pool::SocketPool;
use super::routes::{PrimaryConnection, PrimaryLookup, Routes, TopicPartition};
use super::socket::{PendingRequest, RawReply};
use crate::batch::TopicName;
use crate::iggy_client::event::Failure;
use crate::iggy_client::wait::{Finding, Wait, WaitId, WaitLimit, Waited};
use crate::iggy_wire::frame::HEADER_LEN;
use crate::iggy_wire::v010::reply::{TableEntry, section_table, section_table_len, sections};
use crate::iggy_wire::v010::request::FetchTarget;
use crate::iggy_wire::v010::{self, Context, Fetch, PollLimits, Stamps};
use crate::iggy_wire::{ServerError, WireError};
use crate::ingest::iggy::reader::COUNT_MOST;
use crate::time::Millis;

/// The byte limit of a whole fetch whose messages are discarded.
const MAX_DISCARDED_BYTES: u32 = 1 << 20;

#[derive(Default)]
pub(super) struct LongPolls {
    fetches: BTreeMap<WaitId, PendingFetch>,
}

struct PendingFetch {
    request_number: u64,
    primary: PrimaryConnection,
    topic: TopicName,
    targets: Vec<FetchTarget>,
    keeps_messages: bool,
    /// An empty reply after this time shows that the server waited for the full time and no message
    /// arrived. It is a little before the requested time, because the server's clock may run
    /// faster.
    empty_means_idle_after: Millis,
}

impl LongPolls {
    /// Fails every long poll, because the client ends. Their fetch requests are cancelled, so that
    /// the logout does not queue behind them.
    pub fn fail_all_as_lost(mut self, pool: &mut SocketPool) {
        while let Some(&id) = self.fetches.keys().next() {
            self.finish(id, Err(Failure::Lost), pool);
        }
    }

    /// Starts a long poll. It ends at once if a partition has another primary than expected. It
    /// also ends at once, with a refusal for that partition, if a primary is not connected. The
    /// feed then polls, which finds the route and notices if the topic was replaced meanwhile.
    pub fn start(
        &mut self,
        now: Millis,
        wait: Wait,
        routes: &mut Routes,
        pool: &mut SocketPool,
    ) -> Result<(), WireError> {
        let (max_bytes, partition_bytes, kept_bytes) = match wait.limit {
            WaitLimit::Keep(bytes) => (bytes, bytes, bytes),
            WaitLimit::Discard(bytes) => (MAX_DISCARDED_BYTES, bytes, 0),
        };
        let mut partition = TopicPartition { id: 0, topic: wait.topic };
        let mut targets = Vec::new();
        let mut misrouted = Vec::new();
        let mut node = None;
        let mut context = Context::default();
        for &(id, offset) in &wait.targets {
            partition.id = id;
            match routes.locate_primary(now, &partition, pool)? {
                PrimaryLookup::At(primary) if primary.replica == wait.primary => {
                    let Context { incarnation, metadata_op } = primary.routing_header_fields;
                    context.metadata_op = context.metadata_op.max(metadata_op);
                    let max_bytes = partition_bytes;
                    targets.push(FetchTarget { partition: id, offset, max_bytes, incarnation });
                    node = Some(primary);
                }
                PrimaryLookup::At(other) => {
                    misrouted.push((id, Finding::OtherPrimary(other.replica)))
                }
                _ => misrouted.push((id, Finding::Refused(ServerError::NOT_ACCEPTED))),
            }
        }
        let Some(primary) = node.filter(|_| misrouted.is_empty()) else {
            pool.report_long_poll_result(wait.id, Ok(misrouted));
            return Ok(());
        };
        let timeout = wait.duration + pool.cluster.request_timeout;
        let limits = PollLimits { wait: wait.duration, timeout, max_bytes };
        let table_len = section_table_len(u32::try_from(targets.len()).unwrap_or(u32::MAX));
        let TopicName { stream, topic } = partition.topic.clone();
        let fetch = Fetch { stream, topic, limits, count: COUNT_MOST, targets };
        let envelope = pool.login.next_request_envelope(true);
        let frame = v010::encode_fetch(&fetch, Stamps { context, ..envelope.into() })?;
        let pending =
            PendingRequest::for_long_poll(wait.id, table_len.saturating_add(kept_bytes), timeout);
        pool.send(primary.socket, envelope.number, frame, pending);
        let fetch = PendingFetch {
            request_number: envelope.number,
            primary,
            topic: partition.topic,
            targets: fetch.targets,
            keeps_messages: kept_bytes > 0,
            empty_means_idle_after: now + wait.duration * 9 / 10,
        };
        self.fetches.insert(wait.id, fetch);
        Ok(())
    }

    /// Cancels a long poll without reporting a result. Returns false if it had already ended.
    pub fn cancel(&mut self, id: WaitId, pool: &mut SocketPool) -> bool {
        let Some(fetch) = self.fetches.remove(&id) else { return false };
        pool.cancel_long_poll(fetch.primary.socket, fetch.request_number);
        true
    }

    pub fn finish(&mut self, id: WaitId, waited: Waited, pool: &mut SocketPool) {
        if self.cancel(id, pool) {
            pool.report_long_poll_result(id, waited);
        }
    }

    /// Cancels one long poll so that the server, which limits its concurrent polls, has room
    /// for an ordinary one. A long poll on this socket is preferred.
    pub fn cancel_one_to_make_room(&mut self, socket: SocketId, pool: &mut SocketPool) {
        // A server may count the polls of a session at all of its nodes together.
        let nearest = self.fetches.iter().min_by_key(|(_, fetch)| fetch.primary.socket != socket);
        if let Some((&id, _)) = nearest {
            self.finish(id, Err(Failure::Refused(ServerError::TOO_MANY_POLLS)), pool);
        }
    }

    /// Handles the reply to a fetch. Returns the server's error if it has refused the whole fetch.
    pub fn handle_answer(
        &mut self,
        now: Millis,
        id: WaitId,
        answer: &RawReply,
        routes: &mut Routes,
        pool: &mut SocketPool,
    ) -> Result<Option<ServerError>, WireError> {
        let Some(fetch) = self.fetches.get(&id) else { return Ok(None) };
        let refusal = Some(ServerError { code: answer.header.status }).filter(|it| it.code != 0);
        let waited = match refusal {
            Some(error) => Err(Failure::Refused(error.code)),
            None => Ok(fetch.findings(now, fetch.decode_sections(answer)?)),
        };
        for (partition, finding) in waited.iter().flatten() {
            if *finding == Finding::Refused(ServerError::NOT_PRIMARY) {
                let partition = TopicPartition { id: *partition, topic: fetch.topic.clone() };
                routes.mark_stale(&partition, Some(fetch.primary.clone()));
            }
        }
        self.fetches.remove(&id);
        pool.report_long_poll_result(id, waited);
        Ok(refusal)
    }
}

impl PendingFetch {
    /// Decodes the sections of a reply. They have their records only if the whole reply was kept.
    fn decode_sections(&self, answer: &RawReply) -> Result<Vec<TableEntry>, WireError> {
        let (mut table, _) = section_table(&answer.body)?;
        if self.keeps_messages && HEADER_LEN + answer.body.len() == answer.header.size as usize {
            let is_shared = table.len() > 1;
            for ((entry, _), section) in table.iter_mut().zip(sections(&answer.body)?) {
                // Each feed is charged only for its own records, so they must not keep the records
                // of other feeds alive.
                let records = section.polled.records;
                entry.polled.records =
                    if is_shared { Bytes::copy_from_slice(&records) } else { records };
            }
        }
        Ok(table)
    }

    fn findings(&self, now: Millis, table: Vec<TableEntry>) -> Vec<(u32, Finding)> {
        let has_waited = table.is_empty() && now >= self.empty_means_idle_after;
        let mut by_partition: BTreeMap<u32, TableEntry> =
            table.into_iter().map(|entry| (entry.0.polled.partition, entry)).collect();
        let mut findings = Vec::new();
        for target in &self.targets {
            let Some((section, bytes)) = by_partition.remove(&target.partition) else {
                findings.extend(has_waited.then_some((target.partition, Finding::Idle)));
                continue;
            };
            let finding = match (section.status, section.polled.count) {
                (0, 0) => Finding::CurrentOffset(section.polled.current_offset),
                (0, _) if section.incarnation != target.incarnation => {
                    Finding::Refused(ServerError::OTHER_INCARNATION)
                }
                (0 | ServerError::OVER_BYTE_LIMIT, _) => {
                    let kept = Some(section.polled).filter(|polled| !polled.records.is_empty());
                    Finding::Messages { bytes, kept }
                }
                (code, _) => Finding::Refused(code),
            };
            findings.push((target.partition, finding));
        }
        findings
    }
}
