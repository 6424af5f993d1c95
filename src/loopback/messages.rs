//! Handles the broker's requests on partitions: sending messages, polling them, and storing and
//! reading consumer offsets.

use bytes::Bytes;
use iggy_binary_protocol::batch::{BATCH_CHECKSUM_OFFSET, BATCH_HEADER_SIZE};
use iggy_binary_protocol::batch::{BATCH_MESSAGE_HEADER_SIZE, BatchRef};
use iggy_binary_protocol::requests::consumer_offsets::{
    DeleteConsumerOffsetRequest, GetConsumerOffsetRequest, StoreConsumerOffsetRequest,
};
use iggy_binary_protocol::requests::messages::{PollMessagesRequest, SendMessagesHeader};
use iggy_binary_protocol::responses::consumer_offsets::ConsumerOffsetResponse;
use iggy_binary_protocol::responses::messages::{
    PollMessagesResponseHeader, SendMessagesConfirmationResponse, SendMessagesResponse,
};
use iggy_binary_protocol::{
    KIND_CONSUMER_GROUP, WireConsumer, WireDecode, WireEncode, WireIdentifier, WirePartitioning,
    WirePollingStrategy,
};

use super::answer::{Answer, Call, INVALID_COMMAND, result};
use super::catalog::{ConsumerKey, Partition, Topic};
use super::core::{Core, Flavour, POLL_ON_PRIMARY, ServerOptions};
use super::faults::{Fault, Op};
use super::frame::Frame;
use super::inbound::Action;
use super::log::{BatchError, Found, Log, VerifiedBatch};
use super::nodes::NOT_ACCEPTED;
use super::producer::decode_header;
use super::v0_10::{self, Admitted, Read};

pub(super) const RESOURCE_NOT_FOUND: u32 = 20;
pub(super) const STREAM_NOT_FOUND: u32 = 1009;
pub(super) const TOPIC_NOT_FOUND: u32 = 2010;
pub(super) const PARTITION_NOT_FOUND: u32 = 3007;
pub(super) const OFFSET_NOT_FOUND: u32 = 3021;
pub(super) const INVALID_OFFSET: u32 = 4100;
pub(super) const NOT_A_MEMBER: u32 = 5009;

/// Partition id of a poll reply that tells a group member to sync again.
const RESYNC: u32 = u32::MAX;

/// Bytes of a poll reply in front of the records.
const POLL_HEAD: usize = 16;

/// A send, its batch checked.
#[derive(Debug)]
pub(super) struct SendBody {
    pub head: Option<SendMessagesHeader>,
    pub batch: Result<VerifiedBatch, BatchError>,
}

/// Where a send or poll goes, by ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub stream: u32,
    pub topic: u32,
    pub partition: u32,
}

/// A send that outlives its connection.
#[derive(Debug)]
pub struct LateSend {
    pub(super) stream: String,
    pub(super) topic: String,
    pub(super) partition: u32,
    pub(super) batch: VerifiedBatch,
    /// Only on 0.10.
    pub(super) admitted: Option<Admitted>,
}

impl SendBody {
    /// Splits `metadata length | metadata | batch`. `check` gets the body and the batch's start.
    pub(super) fn decode(
        body: Vec<u8>,
        check: impl Fn(Vec<u8>, usize) -> Result<VerifiedBatch, BatchError>,
    ) -> SendBody {
        let length = body.get(..4).and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes);
        let end = length.and_then(|length| (length as usize).checked_add(4)).unwrap_or(usize::MAX);
        let head = body.get(4..end).and_then(|metadata| {
            let (head, used) = SendMessagesHeader::decode(metadata).ok()?;
            (used == metadata.len()).then_some(head)
        });
        let batch = match &head {
            None => Err(BatchError::Layout),
            Some(head) => check(body, end).and_then(|batch| {
                let same = batch.count() == head.messages_count;
                same.then_some(batch).ok_or(BatchError::Layout)
            }),
        };
        SendBody { head, batch }
    }

    /// The batch if 0.9 accepts it: the bytes of a producer section are reserved there.
    fn batch_0_9(self) -> Option<VerifiedBatch> {
        self.batch.ok().filter(|batch| batch.producer().is_none())
    }
}

impl Core {
    /// The partition of a send. A balanced one moves the round robin on.
    pub(super) fn route_send(&mut self, send: &SendBody) -> Result<Target, u32> {
        if self.speaks_0_10() {
            return self.route_send_0_10(send);
        }
        let head = send.head.as_ref().ok_or(INVALID_COMMAND)?;
        let (stream, topic) =
            self.find_topic(&head.stream_id, &head.topic_id).map_err(|_| RESOURCE_NOT_FOUND)?;
        let found = self.topic_mut(stream, topic).ok_or(RESOURCE_NOT_FOUND)?;
        let partition = match &head.partitioning {
            WirePartitioning::PartitionId(id) => Some(*id),
            WirePartitioning::MessagesKey(key) => found.partition_of_key(key),
            WirePartitioning::Balanced => {
                let turn = found.round_robin.checked_rem(found.width());
                found.round_robin = found.round_robin.wrapping_add(1);
                turn
            }
        };
        let partition = partition.filter(|id| found.partition(*id).is_some());
        Ok(Target { stream, topic, partition: partition.ok_or(RESOURCE_NOT_FOUND)? })
    }

    /// The partition of a poll; a group poll without one is left at 0 here.
    pub(super) fn route_poll(&self, poll: &PollMessagesRequest) -> Result<Target, u32> {
        let (stream, topic) = self.find_topic(&poll.stream_id, &poll.topic_id)?;
        Ok(Target { stream, topic, partition: poll.partition_id.unwrap_or(0) })
    }

    pub(super) fn count_arrival(&mut self, op: Op, target: Target) {
        if let Some(partition) = self.partition_mut(target) {
            match op {
                Op::Send => partition.counters.sends_received += 1,
                _ => partition.counters.polls += 1,
            }
        }
    }

    /// Stream name, topic name and partition of a target.
    pub(super) fn place(&self, target: Target) -> Option<(String, String, u32)> {
        let stream = self.streams.name(target.stream)?.as_str().to_owned();
        let topics = &self.streams.get(target.stream)?.topics;
        Some((stream, topics.name(target.topic)?.as_str().to_owned(), target.partition))
    }

    /// An error is the status of a denial.
    pub(super) fn send(
        &mut self,
        call: &Call,
        send: SendBody,
        target: Result<Target, u32>,
    ) -> Result<Answer, u32> {
        let target = target?;
        if self.speaks_0_10() {
            return self.send_0_10(call, send, target);
        }
        let is_removing =
            self.partition_mut(target).is_some_and(|it| it.log.awaiting_removal.is_some());
        if is_removing || !self.nodes.is_primary(self.node_of(call.connection)) {
            return Err(NOT_ACCEPTED);
        }
        let Some(batch) = send.batch_0_9() else {
            return self.settings.invalid_batch_status.map_or(Ok(Answer::Silence), Err);
        };
        let (base_offset, ops) = self.append(target, batch, call.now).ok_or(RESOURCE_NOT_FOUND)?;
        let body = confirmation(target, base_offset);
        Ok(Answer::Partition { op: ops, commit: ops, status: 0, body: vec![body] })
    }

    /// Appends and applies the topic's size limit; the partition's operation count comes along.
    pub(super) fn append(
        &mut self,
        target: Target,
        batch: VerifiedBatch,
        now: u64,
    ) -> Option<(u64, u64)> {
        let ServerOptions { segment_bytes, max_topic_bytes, discard, .. } = self.settings;
        let topic = self.topic_mut(target.stream, target.topic)?;
        let segment = topic.options.segment_size(segment_bytes);
        let limit = topic.options.max_size().min(max_topic_bytes);
        let partition = topic.partition_mut(target.partition)?;
        let producer = batch.producer();
        let count = batch.count();
        let misnumbered = batch.is_misnumbered();
        let base = match discard {
            true => partition.log.discard(batch, target.partition, now),
            false => partition.log.append(batch, target.partition, now, segment),
        };
        if let Some(producer) = producer {
            partition.log.writers.record_batch(producer, count, base);
        }
        partition.ops += 1;
        partition.counters.sends_applied += 1;
        let ops = partition.ops;
        if limit != u64::MAX {
            topic.shrink_to(limit);
        }
        self.misnumbered += u64::from(misnumbered);
        self.v0_10.wake(target);
        Some((base, ops))
    }

    /// What is left of a send when its connection goes.
    pub(super) fn late(&mut self, call: &Call, action: Action, target: Target) -> Option<LateSend> {
        let Action::Send(send) = action else { return None };
        if self.speaks_0_10() {
            return self.late_0_10(call, *send, target);
        }
        // A node that does not lead never appends, not even late.
        if !self.nodes.is_primary(self.node_of(call.connection)) {
            return None;
        }
        let (stream, topic, partition) = self.place(target)?;
        Some(LateSend { stream, topic, partition, batch: send.batch_0_9()?, admitted: None })
    }

    /// Appends a send whose connection is gone; false when its topic is gone, too.
    pub fn late_append(&mut self, late: LateSend, now: u64) -> bool {
        let target = self.target(&late.stream, &late.topic, late.partition);
        match late.admitted {
            Some(admitted) => self.commit_late(admitted, late.batch, target, now).is_ok(),
            None => target.and_then(|target| self.append(target, late.batch, now)).is_some(),
        }
    }

    /// An error is the status of an empty reply.
    pub(super) fn poll(
        &mut self,
        call: &Call,
        poll: Option<PollMessagesRequest>,
        target: Result<Target, u32>,
    ) -> Result<Answer, u32> {
        if self.speaks_0_10() {
            return self.read(call, poll.map(|poll| Read::plain(poll, call.context)));
        }
        let is_edge = self.settings.flavour == Flavour::Edge5;
        let poll = match poll {
            _ if is_edge && call.head.code == POLL_ON_PRIMARY => return Err(INVALID_COMMAND),
            None if is_edge => return Ok(polled(0, 0, Found::default())),
            poll => poll.ok_or(INVALID_COMMAND)?,
        };
        let Some((key, target)) = self.consumer(call, &poll.consumer, target?, poll.partition_id)
        else {
            return Ok(polled(RESYNC, 0, Found::default()));
        };
        let starting = call.now < self.starting_until;
        let lag = self.hidden_from_poll(call, target);
        let partition = self.partition_mut(target).ok_or(PARTITION_NOT_FOUND)?;
        if starting {
            return Ok(polled(target.partition, 0, Found::default()));
        }
        let log = partition.log.awaiting_removal.as_deref().unwrap_or(&partition.log);
        let seen = log.without_last(lag);
        let from = start(&seen, &poll.strategy, poll.count, partition.offsets.get(&key));
        let found = seen.read(from, poll.count);
        let current = seen.current();
        if let Some(last) = found.last.filter(|_| poll.auto_commit) {
            partition.offsets.insert(key, last);
            partition.ops += 1;
        }
        Ok(polled(target.partition, current, found))
    }

    /// Whose offsets count, and the partition read; `None` for a group poll by a non-member or of a
    /// partition that is not the member's.
    fn consumer(
        &self,
        call: &Call,
        consumer: &WireConsumer,
        target: Target,
        asked: Option<u32>,
    ) -> Option<(ConsumerKey, Target)> {
        if consumer.kind != KIND_CONSUMER_GROUP {
            return Some((ConsumerKey::consumer(&consumer.id), target));
        }
        let topic = self.topic(target.stream, target.topic)?;
        let (id, _, group) = topic.groups.entry(&consumer.id)?;
        let parent = self.connections.get(&call.connection).and_then(|it| it.parent);
        let assigned = group.assigned(parent.unwrap_or(call.connection), topic.width())?;
        let partition = asked.or(assigned.first().copied()).filter(|id| assigned.contains(id))?;
        Some((ConsumerKey::group(id), Target { partition, ..target }))
    }

    /// An error is the status of a denial, here and in [`Core::delete_offset`].
    pub(super) fn store_offset(&mut self, call: &Call, body: &[u8]) -> Result<Answer, u32> {
        let StoreConsumerOffsetRequest {
            consumer, stream_id, topic_id, partition_id, offset, ..
        } = WireDecode::decode_from(body).map_err(|_| RESOURCE_NOT_FOUND)?;
        let (partition, key) =
            self.offset_target(call, &consumer, &stream_id, &topic_id, partition_id)?;
        if offset > partition.log.current() || partition.log.messages() == 0 {
            return Ok(refused(partition, INVALID_OFFSET));
        }
        partition.offsets.insert(key, offset);
        Ok(done(partition))
    }

    pub(super) fn delete_offset(&mut self, call: &Call, body: &[u8]) -> Result<Answer, u32> {
        let DeleteConsumerOffsetRequest { consumer, stream_id, topic_id, partition_id, .. } =
            WireDecode::decode_from(body).map_err(|_| RESOURCE_NOT_FOUND)?;
        let (partition, key) =
            self.offset_target(call, &consumer, &stream_id, &topic_id, partition_id)?;
        Ok(match partition.offsets.remove(&key) {
            Some(_) => done(partition),
            None => refused(partition, OFFSET_NOT_FOUND),
        })
    }

    /// The body of the reply; `None` if no offset is stored.
    pub(super) fn stored_offset(
        &self,
        request: &GetConsumerOffsetRequest,
    ) -> Result<Option<Bytes>, u32> {
        let topic = match self.topic_by(&request.stream_id, &request.topic_id) {
            Err(_) if self.settings.flavour == Flavour::Edge5 => return Ok(None),
            found => found?,
        };
        let partition_id = request.partition_id.unwrap_or(0);
        let partition = topic.partition(partition_id).ok_or(PARTITION_NOT_FOUND)?;
        let key = if request.consumer.kind == KIND_CONSUMER_GROUP {
            topic.groups.find(&request.consumer.id).map(ConsumerKey::group)
        } else {
            Some(ConsumerKey::consumer(&request.consumer.id))
        };
        let current_offset = partition.log.current();
        Ok(key.and_then(|key| partition.offsets.get(&key)).map(|&stored_offset| {
            ConsumerOffsetResponse { partition_id, current_offset, stored_offset }.to_bytes()
        }))
    }

    /// Where an offset is written and under which key; group offsets need the member that owns
    /// the partition.
    fn offset_target(
        &mut self,
        call: &Call,
        consumer: &WireConsumer,
        stream: &WireIdentifier,
        topic: &WireIdentifier,
        partition: Option<u32>,
    ) -> Result<(&mut Partition, ConsumerKey), u32> {
        let partition = partition.ok_or(RESOURCE_NOT_FOUND)?;
        let (stream, topic) = self.find_topic(stream, topic).map_err(|_| RESOURCE_NOT_FOUND)?;
        let target = Target { stream, topic, partition };
        let stranger = match self.settings.flavour {
            Flavour::Edge5 => RESOURCE_NOT_FOUND,
            Flavour::Release => NOT_A_MEMBER,
        };
        let (key, _) = self.consumer(call, consumer, target, Some(partition)).ok_or(stranger)?;
        if !self.nodes.is_primary(self.node_of(call.connection)) {
            return Err(NOT_ACCEPTED);
        }
        Ok((self.partition_mut(target).ok_or(RESOURCE_NOT_FOUND)?, key))
    }

    /// The ids for two identifiers, or the error code for the missing one.
    pub(super) fn find_topic(
        &self,
        stream: &WireIdentifier,
        topic: &WireIdentifier,
    ) -> Result<(u32, u32), u32> {
        let (id, _, stream) = self.streams.entry(stream).ok_or(STREAM_NOT_FOUND)?;
        Ok((id, stream.topics.find(topic).ok_or(TOPIC_NOT_FOUND)?))
    }

    /// The topic for two identifiers, or the error code for the missing one.
    pub(super) fn topic_by(
        &self,
        stream: &WireIdentifier,
        topic: &WireIdentifier,
    ) -> Result<&Topic, u32> {
        let (stream, topic) = self.find_topic(stream, topic)?;
        self.topic(stream, topic).ok_or(TOPIC_NOT_FOUND)
    }

    pub(super) fn topics_mut(&mut self) -> impl Iterator<Item = &mut Topic> {
        self.streams.values_mut().flat_map(|stream| stream.topics.values_mut())
    }

    /// A target by names.
    pub(super) fn target(&self, stream: &str, topic: &str, partition: u32) -> Option<Target> {
        let stream = self.streams.id_of(stream)?;
        let topics = &self.streams.get(stream)?.topics;
        let topic = topics.id_of(topic)?;
        topics.get(topic)?.partition(partition)?;
        Some(Target { stream, topic, partition })
    }

    pub(super) fn topic(&self, stream: u32, topic: u32) -> Option<&Topic> {
        self.streams.get(stream)?.topics.get(topic)
    }

    pub(super) fn topic_mut(&mut self, stream: u32, topic: u32) -> Option<&mut Topic> {
        self.streams.at_mut(stream)?.topics.at_mut(topic)
    }

    pub(super) fn partition_mut(&mut self, target: Target) -> Option<&mut Partition> {
        self.topic_mut(target.stream, target.topic)?.partition_mut(target.partition)
    }
}

/// The first offset that a poll reads; `stored` is the offset of its consumer.
pub(super) fn start(
    log: &Log,
    strategy: &WirePollingStrategy,
    count: u32,
    stored: Option<&u64>,
) -> u64 {
    const OFFSET: u8 = WirePollingStrategy::offset(0).kind;
    const TIMESTAMP: u8 = WirePollingStrategy::timestamp(0).kind;
    const FIRST: u8 = WirePollingStrategy::first().kind;
    const LAST: u8 = WirePollingStrategy::last().kind;
    match strategy.kind {
        OFFSET => strategy.value,
        TIMESTAMP => log.offset_at(strategy.value),
        FIRST => log.earliest(),
        LAST => log.end().saturating_sub(u64::from(count)),
        _ => stored.map_or(0, |stored| stored + 1),
    }
}

fn polled(partition_id: u32, current_offset: u64, found: Found) -> Answer {
    let head =
        PollMessagesResponseHeader { partition_id, current_offset, messages_count: found.count };
    Answer::Local { status: 0, body: [head.to_bytes()].into_iter().chain(found.pieces).collect() }
}

fn done(partition: &mut Partition) -> Answer {
    partition.ops += 1;
    let ops = partition.ops;
    Answer::Partition { op: ops, commit: ops, status: 0, body: vec![result(0)] }
}

fn refused(partition: &Partition, status: u32) -> Answer {
    Answer::Partition { op: 0, commit: partition.ops, status, body: Vec::new() }
}

/// The body of the reply to a send.
pub(super) fn confirmation(target: Target, base_offset: u64) -> Bytes {
    let Target { stream: stream_id, topic: topic_id, partition: partition_id } = target;
    let only = SendMessagesConfirmationResponse { stream_id, topic_id, partition_id, base_offset };
    SendMessagesResponse { confirmations: vec![only] }.to_bytes()
}

/// A copy of a poll reply with the damage of `fault`; `None` if the fault does not fit it.
pub(super) fn corrupt_reply(frame: &Frame, fault: &Fault) -> Option<Frame> {
    let [header, head, records @ ..] = frame.pieces.as_slice() else { return None };
    if ![POLL_HEAD, v0_10::POLL_HEAD].contains(&head.len()) {
        return None;
    }
    let pieces = vec![header.clone(), head.clone(), corrupt(records, fault)?];
    Some(Frame { pieces, answers_send: frame.answers_send, acks: None })
}

/// A copy of the records with one byte flipped; `None` if the fault does not fit them.
pub(super) fn corrupt(records: &[Bytes], fault: &Fault) -> Option<Bytes> {
    let mut records = records.concat();
    let at = match *fault {
        Fault::CorruptRecord { offset } => byte_of_message(&records, offset)?,
        Fault::CorruptChecksum => BATCH_CHECKSUM_OFFSET,
        _ => return None,
    };
    *records.get_mut(at)? ^= 0x40;
    Some(records.into())
}

/// The position of a byte of the message at `offset`: of its payload, or of its id when the payload
/// is empty.
fn byte_of_message(records: &[u8], offset: u64) -> Option<usize> {
    let mut at = 0;
    loop {
        let (header, _) = decode_header(&records[at..])?;
        let blob = at + BATCH_HEADER_SIZE..at + header.total_size();
        for framed in BatchRef::new(header, &records[blob.clone()]).iter_with_offsets() {
            let frame = &framed.message.header;
            if header.base_offset + u64::from(frame.offset_delta) == offset {
                let inside = if frame.payload_length == 0 { 8 } else { BATCH_MESSAGE_HEADER_SIZE };
                return Some(blob.start + framed.start + inside);
            }
        }
        at = blob.end;
    }
}
