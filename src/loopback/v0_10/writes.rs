//! Handles sends and consumer offsets on server 0.10. A write must go to the partition's primary,
//! and must name the partition's current incarnation, which identifies its history.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use iggy_binary_protocol::responses::consumer_offsets::ConsumerOffsetResponse;
use iggy_binary_protocol::{
    KIND_CONSUMER, WireConsumer, WireEncode, WireIdentifier, WirePartitioning,
};

use super::request::{Context, KIND_EXTERNAL_GROUP, offset_request};
use super::writers::{Receipt, WriteId};
use super::{NOT_PRIMARY, OTHER_INCARNATION};
use crate::loopback::answer::{Answer, Call, INVALID_COMMAND, result};
use crate::loopback::catalog::{ConsumerKey, Partition, Topic};
use crate::loopback::core::{Core, Effect, SEND, STORE_OFFSET};
use crate::loopback::faults::Op;
use crate::loopback::log::VerifiedBatch;
use crate::loopback::messages::{
    INVALID_OFFSET, LateSend, NOT_A_MEMBER, OFFSET_NOT_FOUND, PARTITION_NOT_FOUND, SendBody,
    TOPIC_NOT_FOUND, Target, confirmation,
};
use crate::loopback::metadata::GROUP_NOT_FOUND;
use crate::loopback::nodes::NOT_ACCEPTED;

const PRODUCER_WITHOUT_PARTITION: u32 = 95;

/// A send that passed every check. It is in flight until this is dropped.
#[derive(Debug)]
pub(in crate::loopback) struct Admitted {
    id: WriteId,
    incarnation: u64,
    in_flight: Arc<()>,
}

enum Admission {
    Append(VerifiedBatch),
    Answered(Answer),
}

impl Core {
    /// The partition of a send, which must name it.
    pub(in crate::loopback) fn route_send_0_10(&self, send: &SendBody) -> Result<Target, u32> {
        let head = send.head.as_ref().ok_or(INVALID_COMMAND)?;
        let WirePartitioning::PartitionId(partition) = head.partitioning else {
            let producer = send.batch.as_ref().ok().and_then(VerifiedBatch::producer);
            return Err(producer.map_or(INVALID_COMMAND, |_| PRODUCER_WITHOUT_PARTITION));
        };
        self.resolve(&head.stream_id, &head.topic_id, partition)
    }

    /// An error is the status of a denial, here and below.
    pub(in crate::loopback) fn send_0_10(
        &mut self,
        call: &Call,
        send: SendBody,
        target: Target,
    ) -> Result<Answer, u32> {
        match self.admit_send(call, send, target)? {
            Admission::Answered(answer) => Ok(answer),
            Admission::Append(batch) if self.v0_10.behaviour.hold_commits => {
                let late = self.defer(call, batch, target);
                self.v0_10.held.extend(late.map(|late| (*call, late)));
                Ok(Answer::Silence)
            }
            Admission::Append(batch) => self.commit_send(write_id(call), batch, target, call.now),
        }
    }

    /// Admits a send that is committed after its connection is gone; `None` if it is refused.
    pub(in crate::loopback) fn late_0_10(
        &mut self,
        call: &Call,
        send: SendBody,
        target: Target,
    ) -> Option<LateSend> {
        let Ok(Admission::Append(batch)) = self.admit_send(call, send, target) else { return None };
        self.defer(call, batch, target)
    }

    /// Commits an admitted send, even if its session has ended or its primary has moved.
    pub(in crate::loopback) fn commit_late(
        &mut self,
        admitted: Admitted,
        batch: VerifiedBatch,
        target: Option<Target>,
        now: u64,
    ) -> Result<Answer, u32> {
        let Admitted { id, incarnation, in_flight } = admitted;
        drop(in_flight);
        let target = target.ok_or(TOPIC_NOT_FOUND)?;
        if self.locate(target)?.1.log.incarnation != incarnation {
            return Err(OTHER_INCARNATION);
        }
        self.commit_send(id, batch, target, now)
    }

    pub(super) fn commit_held(&mut self, now: u64, effects: &mut Vec<(u64, Effect)>) {
        if self.v0_10.behaviour.hold_commits {
            return;
        }
        for (call, late) in std::mem::take(&mut self.v0_10.held) {
            let call = Call { now, ..call };
            let target = self.target(&late.stream, &late.topic, late.partition);
            let Some(admitted) = late.admitted else { continue };
            let answer = self.commit_late(admitted, late.batch, target, now);
            let answer = answer.unwrap_or_else(Answer::Denied);
            self.deliver_later(&call, Op::Send, target, answer, effects);
        }
    }

    fn admit_send(
        &mut self,
        call: &Call,
        send: SendBody,
        target: Target,
    ) -> Result<Admission, u32> {
        let Ok(batch) = send.batch else {
            let status = self.settings.invalid_batch_status;
            return status.map_or(Ok(Admission::Answered(Answer::Silence)), Err);
        };
        if let Some(answer) = self.admit_write(call, target)? {
            return Ok(Admission::Answered(answer));
        }
        if call.context.owner_generation != 0 {
            return Err(NOT_A_MEMBER);
        }
        let Some(producer) = batch.producer() else { return Ok(Admission::Append(batch)) };
        let uncommitted = self.v0_10.behaviour.uncommitted_duplicate;
        let partition = self.partition_mut(target).ok_or(PARTITION_NOT_FOUND)?;
        Ok(match partition.log.writers.check_producer(producer, batch.count(), uncommitted)? {
            None => Admission::Append(batch),
            Some(offset) => {
                partition.ops += 1;
                let body = confirmation(target, offset);
                Admission::Answered(receipt(partition, write_id(call), SEND, body))
            }
        })
    }

    /// The checks of every write. `Some` is the reply to a write that was committed before.
    fn admit_write(&mut self, call: &Call, target: Target) -> Result<Option<Answer>, u32> {
        self.fence(call, target, call.context)?;
        let topic = self.streams.at_mut(target.stream).and_then(|s| s.topics.at_mut(target.topic));
        let partition = topic.and_then(|topic| topic.partition_mut(target.partition));
        let writers = &mut partition.ok_or(PARTITION_NOT_FOUND)?.log.writers;
        match writers.check_number(write_id(call))? {
            Some(receipt) if receipt.operation != call.head.operation => Err(INVALID_COMMAND),
            Some(receipt) => Ok(Some(committed(receipt))),
            None => {
                let limit = self.v0_10.behaviour.writers_per_partition;
                let is_open = |client| self.v0_10.sessions.is_open(client);
                writers
                    .has_room(call.head.client, limit, is_open)
                    .then_some(None)
                    .ok_or(NOT_ACCEPTED)
            }
        }
    }

    fn defer(&mut self, call: &Call, batch: VerifiedBatch, target: Target) -> Option<LateSend> {
        let (stream, topic, partition) = self.place(target)?;
        let id = write_id(call);
        let producer = batch.producer().map(|it| (it, batch.count()));
        let in_flight = self.partition_mut(target)?.log.writers.begin(id, producer);
        let admitted = Some(Admitted { id, incarnation: call.context.incarnation, in_flight });
        Some(LateSend { stream, topic, partition, batch, admitted })
    }

    fn commit_send(
        &mut self,
        id: WriteId,
        batch: VerifiedBatch,
        target: Target,
        now: u64,
    ) -> Result<Answer, u32> {
        let (offset, _) = self.append(target, batch, now).ok_or(PARTITION_NOT_FOUND)?;
        let partition = self.partition_mut(target).ok_or(PARTITION_NOT_FOUND)?;
        Ok(receipt(partition, id, SEND, confirmation(target, offset)))
    }

    /// Stores or deletes a consumer offset.
    pub(super) fn write_offset(&mut self, call: &Call, body: &[u8]) -> Result<Answer, u32> {
        let (request, mut rest) = offset_request(body).ok_or(INVALID_COMMAND)?;
        let stores = call.head.operation == STORE_OFFSET;
        let offset = stores.then(|| rest.try_get_u64_le()).transpose();
        let offset = offset.map_err(|_| INVALID_COMMAND)?;
        let partition = request.partition_id.ok_or(INVALID_COMMAND)?;
        let target = self.resolve(&request.stream_id, &request.topic_id, partition)?;
        if let Some(answer) = self.admit_write(call, target)? {
            return Ok(answer);
        }
        let (key, _) = self.owner(call, &request.consumer, target, call.context)?;
        let partition = self.partition_mut(target).ok_or(PARTITION_NOT_FOUND)?;
        let stored = |offset| offset <= partition.log.current() && partition.log.messages() > 0;
        match offset {
            None => drop(partition.offsets.remove(&key).ok_or(OFFSET_NOT_FOUND)?),
            Some(offset) if key.kind == KIND_EXTERNAL_GROUP || stored(offset) => {
                partition.offsets.insert(key, offset);
            }
            Some(_) => return Err(INVALID_OFFSET),
        }
        partition.ops += 1;
        Ok(receipt(partition, write_id(call), call.head.operation, result(0)))
    }

    /// The body of the reply; `None` if no offset is stored. Reading needs no membership.
    pub(super) fn read_offset(&self, call: &Call, body: &[u8]) -> Result<Option<Bytes>, u32> {
        let (request, _) = offset_request(body).ok_or(INVALID_COMMAND)?;
        let partition_id = request.partition_id.unwrap_or(0);
        let target = self.resolve(&request.stream_id, &request.topic_id, partition_id)?;
        let (topic, partition) = self.fence(call, target, call.context)?;
        let current_offset = partition.log.current();
        let stored = offset_key(topic, &request.consumer).and_then(|it| partition.offsets.get(&it));
        Ok(stored.map(|&stored| {
            // An offset above a tail that a crash took is clamped.
            let external = request.consumer.kind == KIND_EXTERNAL_GROUP;
            let stored_offset = if external { stored } else { stored.min(current_offset) };
            ConsumerOffsetResponse { partition_id, current_offset, stored_offset }.to_bytes()
        }))
    }

    /// The key of a consumer's offset and its owner generation. A member of a group must own the
    /// partition; generation 0 stands for the current one.
    pub(super) fn owner(
        &self,
        call: &Call,
        consumer: &WireConsumer,
        target: Target,
        context: Context,
    ) -> Result<(ConsumerKey, u64), u32> {
        let (topic, _) = self.locate(target)?;
        let key = offset_key(topic, consumer).ok_or(GROUP_NOT_FOUND)?;
        let generation = match key.kind {
            KIND_CONSUMER | KIND_EXTERNAL_GROUP => 0,
            _ => {
                let group = topic.groups.get(key.id).ok_or(GROUP_NOT_FOUND)?;
                let assigned = group.assigned(self.member(call.connection), topic.width());
                assigned.filter(|it| it.contains(&target.partition)).ok_or(NOT_A_MEMBER)?;
                group.generation
            }
        };
        let current = [0, generation].contains(&context.owner_generation);
        current.then_some((key, generation)).ok_or(NOT_A_MEMBER)
    }

    /// Requires that the request reached the partition's primary and names its incarnation.
    pub(super) fn fence(
        &self,
        call: &Call,
        target: Target,
        context: Context,
    ) -> Result<(&Topic, &Partition), u32> {
        let (topic, partition) = self.locate(target)?;
        if self.nodes.has_lost_contact(call.now) {
            return Err(NOT_ACCEPTED);
        }
        let primary = self.nodes.primary_of(target.partition).ok_or(NOT_ACCEPTED)?;
        if primary != self.node_of(call.connection) {
            return Err(NOT_PRIMARY);
        }
        if context.incarnation == 0 || context.incarnation != partition.log.incarnation {
            return Err(OTHER_INCARNATION);
        }
        Ok((topic, partition))
    }

    /// The ids of a partition, or the code of what is missing.
    pub(super) fn resolve(
        &self,
        stream: &WireIdentifier,
        topic: &WireIdentifier,
        partition: u32,
    ) -> Result<Target, u32> {
        let (stream, topic) = self.find_topic(stream, topic)?;
        let target = Target { stream, topic, partition };
        self.locate(target).map(|_| target)
    }

    pub(super) fn locate(&self, target: Target) -> Result<(&Topic, &Partition), u32> {
        let topic = self.topic(target.stream, target.topic).ok_or(TOPIC_NOT_FOUND)?;
        Ok((topic, topic.partition(target.partition).ok_or(PARTITION_NOT_FOUND)?))
    }
}

fn write_id(call: &Call) -> WriteId {
    WriteId { client: call.head.client, request: call.head.request }
}

/// `None` for a group that does not exist.
fn offset_key(topic: &Topic, consumer: &WireConsumer) -> Option<ConsumerKey> {
    if consumer.kind == KIND_CONSUMER {
        return Some(ConsumerKey::consumer(&consumer.id));
    }
    Some(ConsumerKey { kind: consumer.kind, id: topic.groups.find(&consumer.id)? })
}

/// Keeps the reply to the partition's newest operation for a retry, and returns it.
fn receipt(partition: &mut Partition, id: WriteId, operation: u8, body: Bytes) -> Answer {
    let receipt = Receipt { operation, op: partition.ops, body, end: partition.log.end() };
    let answer = committed(&receipt);
    partition.log.writers.record_reply(id, receipt);
    answer
}

fn committed(receipt: &Receipt) -> Answer {
    let body = vec![receipt.body.clone()];
    Answer::Partition { op: receipt.op, commit: receipt.op, status: 0, body }
}
