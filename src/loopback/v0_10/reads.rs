//! Answers the three kinds of read on server 0.10: a poll (code 100), a deferred poll (106), which
//! is a long poll, and a fetch (109), which is a long poll of several partitions.
//!
//! A read is evaluated when it arrives, and again whenever one of its partitions changes. It is
//! answered once it has `min_count` messages, reaches its byte limit, fails, or its wait ends.
//!
//! The reply to a fetch has a section for each partition. Partitions without new messages are
//! omitted, unless another partition has failed or lost messages. Only the first message of a reply
//! may exceed a byte limit, and the reply then contains nothing else.
//!
//! A fault that is set for one partition affects only that partition's section of a fetch. `Reject`
//! sets the section's status, and `DropRequest` omits the section.

use bytes::Bytes;

use super::layout::{self, POLL_HEAD, SectionHead};
use super::parked::{Key, Reading};
use super::request::{Context, Part, Read};
use super::{FETCH, SESSION_GONE, TOO_MANY_PARKED, micros};
use crate::loopback::answer::{Answer, Call, INVALID_COMMAND, UNAUTHENTICATED, local_status};
use crate::loopback::catalog::ConsumerKey;
use crate::loopback::core::{Core, Effect};
use crate::loopback::faults::{Fault, Op, Stage};
use crate::loopback::messages::{Target, corrupt, start};

/// What a read found in one partition.
#[derive(Default)]
struct Section {
    head: SectionHead,
    records: Vec<Bytes>,
    /// Whose offset `auto_commit` stores.
    consumer: Option<ConsumerKey>,
    /// The byte limit left messages out.
    is_cut: bool,
    /// It has one message, which exceeds the byte limit.
    is_oversized: bool,
    /// The read failed, or the log lacks messages that it held or reports.
    is_broken: bool,
}

/// What is left of the limits of a reply.
#[derive(Clone, Copy)]
struct Budget {
    count: u32,
    bytes: u64,
}

impl Core {
    /// Counts the arrival of a deferred poll or a fetch, applies the faults of single sections, and
    /// returns the partition that the faults of the whole request are matched against.
    pub(in crate::loopback) fn route_read(
        &mut self,
        call: &Call,
        read: &mut Read,
    ) -> Option<Target> {
        let (stream, topic) = self.find_topic(&read.stream, &read.topic).ok()?;
        let target_of = |part: &Part| Target { stream, topic, partition: part.partition };
        read.parts.iter().for_each(|part| self.count_arrival(Op::Poll, target_of(part)));
        if self.faults.is_empty() || call.head.code != FETCH {
            return read.parts.first().map(target_of);
        }
        let mut untouched = Vec::new();
        read.parts.retain_mut(|part| {
            let place = self.place(target_of(part));
            let fault = self.faults.take_for_section(&call.subject(Op::Poll, place.as_ref()));
            match fault {
                Some(Fault::Reject { code, .. }) => part.rejection = Some(code),
                Some(Fault::WrongRange { from }) => part.redirect(from),
                Some(_) => return false,
                None => untouched.push(target_of(part)),
            }
            true
        });
        self.most_faulty(call, untouched.into_iter())
    }

    /// An error is the status of an empty reply. A parked read is met with silence for now.
    pub(in crate::loopback) fn read(
        &mut self,
        call: &Call,
        read: Option<Read>,
    ) -> Result<Answer, u32> {
        let mut read = read.ok_or(INVALID_COMMAND)?;
        let identity = self.bound(call.connection).ok_or(UNAUTHENTICATED)?;
        let (stream, topic) = self.find_topic(&read.stream, &read.topic)?;
        let topic = Target { stream, topic, partition: 0 };
        for part in &mut read.parts {
            let found = self.locate(Target { partition: part.partition, ..topic });
            part.end = found.map_or(0, |(_, partition)| partition.log.end());
        }
        let wait = read.wait.min(micros(self.v0_10.behaviour.longest_wait));
        let mut deadline = call.now.saturating_add(wait);
        if call.now < self.starting_until {
            deadline = deadline.min(self.starting_until);
        }
        let client = identity.client;
        let session = identity.session;
        let has_quota =
            self.v0_10.parked.count_of(session) < self.v0_10.behaviour.parked_per_session;
        if read.max_bytes.is_some() && !has_quota {
            return Err(TOO_MANY_PARKED);
        }
        let reading = Reading { call: *call, read, topic, client, session, deadline };
        if let Some(sections) = self.evaluate(&reading, call.now) {
            return Ok(self.reply(&reading, sections));
        }
        if self.v0_10.parked.len() >= self.v0_10.behaviour.parked {
            return Err(TOO_MANY_PARKED);
        }
        self.v0_10.parked.insert(reading);
        Ok(Answer::Silence)
    }

    pub(super) fn cancel_read(&mut self, call: &Call) {
        let reading = self.v0_10.parked.remove((call.connection, call.head.request));
        if let Some(reading) = reading.filter(|_| self.v0_10.behaviour.answer_cancelled) {
            self.v0_10.parked.insert(Reading { deadline: call.now, ..reading });
        }
    }

    /// Answers the parked reads that are ready.
    pub(super) fn answer_parked(&mut self, now: u64, effects: &mut Vec<(u64, Effect)>) {
        while let Some(key) = self.v0_10.parked.next_due(now) {
            let (connection, _) = key;
            self.with_replica_of(connection, |core| core.answer_if_ready(key, now, effects));
        }
    }

    fn answer_if_ready(&mut self, key: Key, now: u64, effects: &mut Vec<(u64, Effect)>) {
        let Some(reading) = self.v0_10.parked.find(key) else { return };
        let open = self.v0_10.sessions.is_open(reading.client);
        let sections = self.evaluate(reading, now);
        if open && sections.is_none() {
            return;
        }
        let Some(mut reading) = self.v0_10.parked.remove(key) else { return };
        reading.call.now = now;
        let sections = sections.filter(|_| open);
        let served = sections.iter().flatten().filter(|section| section.head.count > 0);
        let served = served.map(|it| Target { partition: it.head.partition, ..reading.topic });
        let target = self.most_faulty(&reading.call, served.chain(reading.targets()));
        let answer = match sections {
            Some(sections) => self.reply(&reading, sections),
            None => local_status(SESSION_GONE),
        };
        self.deliver_later(&reading.call, Op::Poll, target, answer, effects);
    }

    /// The first of these partitions that a fault is set for, or else the first.
    fn most_faulty(&self, call: &Call, targets: impl Iterator<Item = Target>) -> Option<Target> {
        let mut targets = targets.peekable();
        let first = targets.peek().copied();
        if self.faults.is_empty() {
            return first;
        }
        let faulty = |target: &Target| {
            self.faults.covers(&call.subject(Op::Poll, self.place(*target).as_ref()))
        };
        targets.find(faulty).or(first)
    }

    /// The sections of the reply; `None` while the read should wait.
    fn evaluate(&self, reading: &Reading, now: u64) -> Option<Vec<Section>> {
        let read = &reading.read;
        let fetch = reading.call.head.code == FETCH;
        let limit = read.max_bytes.map(|bytes| bytes.min(self.v0_10.behaviour.largest_reply));
        let head = if fetch { 0 } else { POLL_HEAD as u64 };
        let bytes = limit.unwrap_or(u64::MAX).saturating_sub(head);
        let mut left = Budget { count: read.count, bytes };
        let mut sections = Vec::new();
        for part in &read.parts {
            let section = self.section(reading, part, left, now).unwrap_or_else(|status| {
                let head = SectionHead { partition: part.partition, status, ..Default::default() };
                Section { head, is_broken: true, ..Section::default() }
            });
            left.count = if section.is_oversized { 0 } else { left.count - section.head.count };
            left.bytes = left.bytes.saturating_sub(section.head.bytes);
            sections.push(section);
        }
        let found: u32 = sections.iter().map(|section| section.head.count).sum();
        let is_broken = sections.iter().any(|section| section.is_broken);
        let is_full = left.bytes == 0 || sections.iter().any(|section| section.is_cut);
        if !is_broken && !is_full && found < read.min_count && now < reading.deadline {
            return None;
        }
        if fetch && (found > 0 || (self.v0_10.behaviour.omit_empty_sections && !is_broken)) {
            sections.retain(|section| section.head.count > 0 || section.is_broken);
        }
        Some(sections)
    }

    fn section(
        &self,
        reading: &Reading,
        part: &Part,
        left: Budget,
        now: u64,
    ) -> Result<Section, u32> {
        part.rejection.map_or(Ok(()), Err)?;
        let Reading { call, read, .. } = reading;
        let target = Target { partition: part.partition, ..reading.topic };
        let (_, partition) = self.fence(call, target, part.context)?;
        let (consumer, owner_generation) =
            self.owner(call, &read.consumer, target, part.context)?;
        let log = &partition.log;
        let from = start(log, &part.strategy, read.count, partition.offsets.get(&consumer));
        let mut head = SectionHead {
            partition: part.partition,
            context: Context { owner_generation, ..self.context_of(partition) },
            next_offset: from,
            ..SectionHead::default()
        };
        if now < self.starting_until {
            return Ok(Section { head, ..Section::default() });
        }
        let (mut found, is_cut) = log.read_within(from, left.count, part.max_bytes.min(left.bytes));
        let is_oversized = is_cut && found.count == 0 && left.count == read.count;
        if is_oversized {
            found = log.read(from, 1);
        }
        head.current_offset = log.current();
        head.count = found.count;
        head.next_offset = found.last.map_or(from, |last| last + 1);
        head.bytes = size(&found.pieces);
        // A fetch judges by offsets, and so ends its wait for messages that are gone.
        let is_gone = call.head.code == FETCH && from < log.end() && log.read(from, 1).count == 0;
        let is_broken = is_gone || log.end() < part.end;
        let records = found.pieces;
        let consumer = Some(consumer);
        Ok(Section { head, records, consumer, is_cut, is_oversized, is_broken })
    }

    fn reply(&mut self, reading: &Reading, mut sections: Vec<Section>) -> Answer {
        let fetch = reading.call.head.code == FETCH;
        let head = match sections.first() {
            _ if fetch => layout::section_table(sections.iter().map(|section| &section.head)),
            Some(only) if only.head.status != 0 => return local_status(only.head.status),
            Some(only) if self.v0_10.behaviour.zero_context_polls > 0 => {
                self.v0_10.behaviour.zero_context_polls -= 1;
                let failed = SectionHead { partition: only.head.partition, ..Default::default() };
                return Answer::Local { status: 0, body: vec![layout::poll_head(&failed)] };
            }
            Some(only) => layout::poll_head(&only.head),
            None => return local_status(INVALID_COMMAND),
        };
        for section in sections.iter_mut().filter(|section| section.head.count > 0) {
            let target = Target { partition: section.head.partition, ..reading.topic };
            if let Some(consumer) = section.consumer.filter(|_| reading.read.auto_commit)
                && let Some(partition) = self.partition_mut(target)
            {
                partition.offsets.insert(consumer, section.head.next_offset - 1);
                partition.ops += 1;
            }
            if fetch && !self.faults.is_empty() {
                self.corrupt_section(&reading.call, target, section);
            }
        }
        let records = sections.into_iter().flat_map(|section| section.records);
        Answer::Local { status: 0, body: [head].into_iter().chain(records).collect() }
    }

    fn corrupt_section(&mut self, call: &Call, target: Target, section: &mut Section) {
        let place = self.place(target);
        let fits = |fault: &Fault| corrupt(&section.records, fault).is_some();
        let fault = self.faults.take(Stage::Result, &call.subject(Op::Poll, place.as_ref()), fits);
        if let Some(damaged) = fault.and_then(|fault| corrupt(&section.records, &fault)) {
            section.records = vec![damaged];
        }
    }
}

fn size(pieces: &[Bytes]) -> u64 {
    pieces.iter().map(|piece| piece.len() as u64).sum()
}
