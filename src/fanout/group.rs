//! Builds the open batch of a routed feed. Rows are written directly into the records that will be
//! sent. The messages of a batch that go to one destination partition are a *message group*, and
//! share a record. This module does no I/O.
//!
//! A record is closed early, and a new one is started, if it would exceed the size of a frame, or
//! if its origin timestamps would span more than 71 minutes, the range of a 32-bit delta in
//! microseconds. Rows keep their order within each destination partition. To preserve that order, a
//! topic's open records are also closed when its partition count becomes known or unknown
//! ([`Groups::split`]).

use hashbrown::HashMap;

use super::destinations::DestId;
use super::partition::PartitionRequest;
use super::route::KeyChoice;
use crate::iggy_wire::assemble::{BatchBuilder, Body, LeftOut};
use crate::status::delivery::Reason;

/// The most spare buffers that are kept for reuse.
const MAX_SPARE_BUFFERS: usize = 32;
/// The initial capacity of a record, enough for a few rows. It is not a power of two, or the
/// records of hundreds of destinations would map to the same CPU cache sets and evict each other.
const MIN_RECORD_CAPACITY: usize = 3 << 10;
/// If a finished record's buffer is more than this many times its size, the record is copied into a
/// smaller buffer.
const MAX_CAPACITY_TO_SIZE_RATIO: usize = 4;
/// A batch for hundreds of partitions may grow until its records have this mean size. The headers
/// and the spare capacity of smaller ones would take most of the memory.
const EFFICIENT_RECORD_BYTES: usize = 4 << 10;

/// The messages of one batch for one destination partition, in order.
#[derive(Debug)]
pub struct MessageGroup {
    /// The destination's entry in the destination table.
    pub dest: DestId,
    /// The partition that the messages go to.
    pub target: GroupTarget,
    /// The messages, or a marker that stands for one message that cannot be sent.
    pub content: Content,
}

/// Which partition a message group is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupTarget {
    /// All messages go to the partition with this id.
    Partition(u32),
    /// The topic's partition count is not known yet. This is the partition that each message asks
    /// for, which is resolved once the count is known.
    Later(Vec<PartitionRequest>),
    /// Each partition gets a copy of the messages, once the count is known.
    EveryPartition,
}

/// What a message group holds.
#[derive(Debug)]
pub enum Content {
    /// The messages, as the Iggy record that will be sent.
    Batch(BatchBuilder),
    /// A blocker, which stands for a message that cannot be sent. Later messages of its partition
    /// wait behind it.
    Stone(Reason),
}

/// A message's destination and header fields.
#[derive(Clone, Copy, Debug)]
pub struct Label {
    /// The destination's entry in the destination table.
    pub dest: DestId,
    /// The partition that the message goes to.
    pub choice: KeyChoice,
    /// The Iggy message id.
    pub id: u128,
    /// The message's origin time, in microseconds since the Unix epoch.
    pub origin_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum PartitionChoice {
    Partition(u32),
    Later,
}

#[derive(Debug)]
struct OpenRecord {
    dest: DestId,
    partition_choice: PartitionChoice,
    builder: BatchBuilder,
    partition_requests: Vec<PartitionRequest>,
}

/// What is remembered of a destination's last record, to find or allocate its next one quickly.
#[derive(Clone, Copy, Debug, Default)]
struct LastRecordOfDestination {
    /// The record's index in `Groups::open_records`. Checking it is faster than the hash map, and
    /// usually succeeds because rows alternate among a few destinations.
    open_record_index: usize,
    /// The record's size in bytes, which predicts the size of the next one.
    record_len: usize,
}

/// The message groups of the batch that is being filled.
#[derive(Debug)]
pub struct Groups {
    open_records: Vec<OpenRecord>,
    record_index_by_partition: HashMap<(DestId, PartitionChoice), usize>,
    /// The index and size of each destination's last record, indexed by [`DestId::index`].
    last_record_by_destination: Vec<LastRecordOfDestination>,
    /// The bytes that were allocated in advance for this batch's records, according to the size of
    /// each destination's last record.
    preallocated_bytes: usize,
    /// The index in `open_records` of the record that took the last message.
    current_record_index: usize,
    /// The message groups that were closed before the end of the batch, in order.
    closed_message_groups: Vec<MessageGroup>,
    bytes: usize,
    messages: u64,
    max_batch_bytes: usize,
    /// The size up to which a batch of many records may grow.
    max_grown_bytes: usize,
    /// Whether rows keep their order across destinations (`max_concurrent_destinations = 1`).
    keeps_global_order: bool,
    /// Spare buffers, sorted by size.
    spare_buffers: Vec<Vec<u8>>,
    spare_buffer_bytes: usize,
}

impl Groups {
    /// Creates an empty batch that is full at `max_batch_bytes`. If `ordered`, rows keep their
    /// order across destinations.
    pub fn new(max_batch_bytes: usize, ordered: bool) -> Groups {
        Groups {
            open_records: Vec::new(),
            record_index_by_partition: HashMap::new(),
            last_record_by_destination: Vec::new(),
            preallocated_bytes: 0,
            current_record_index: 0,
            closed_message_groups: Vec::new(),
            bytes: 0,
            messages: 0,
            max_batch_bytes,
            max_grown_bytes: max_batch_bytes,
            keeps_global_order: ordered,
            spare_buffers: Vec::new(),
            spare_buffer_bytes: 0,
        }
    }

    /// Lets a batch with many records exceed `max_batch_bytes`, up to this size.
    pub(crate) fn growing_to(self, max_grown_bytes: usize) -> Groups {
        Groups { max_grown_bytes, ..self }
    }

    /// Adds a message to the record for its destination and partition. `most_record` is the size of
    /// the largest record that fits a frame for that destination.
    #[inline(always)] // where the row goes is not packed, moved and taken apart again
    pub fn add<E>(
        &mut self,
        label: Label,
        most_record: usize,
        body: impl Body<E>,
    ) -> Result<(), LeftOut<E>> {
        let Label { dest, choice, id, origin_us } = label;
        match self.last_record_by_destination.get(dest.index()) {
            Some(hint)
                if self.is_record_for(
                    hint.open_record_index,
                    dest,
                    partition_choice_of(choice),
                ) =>
            {
                self.current_record_index = hint.open_record_index
            }
            _ => self.switch_to_record(dest, partition_choice_of(choice)),
        }
        let mut open = &mut self.open_records[self.current_record_index];
        // When rows must keep their order across destinations, a row that asks for another
        // partition than the previous row starts a new record. A shared record would be split by
        // partition later, which would reorder its rows.
        let needs_new_group =
            |last: &PartitionRequest| self.keeps_global_order && choice != KeyChoice::Later(*last);
        let is_later = matches!(choice, KeyChoice::Later(_));
        if !open.builder.takes(origin_us)
            || is_later && open.partition_requests.last().is_some_and(needs_new_group)
        {
            open = self.close_current_record();
        }
        open.builder.add(id, origin_us, most_record, body)?;
        if open.builder.record_len() > most_record {
            open = self.move_last_to_new_record();
        }
        if let KeyChoice::Later(request) = choice {
            open.partition_requests.push(request);
        }
        self.bytes += open.builder.last_added();
        self.messages += 1;
        Ok(())
    }

    /// Moves the last message into a new record, because it made the current one too long.
    #[cold]
    fn move_last_to_new_record(&mut self) -> &mut OpenRecord {
        let last = self.open_records[self.current_record_index].builder.take_last();
        let open = self.close_current_record();
        open.builder = last;
        open
    }

    /// Adds a marker in place of a message that cannot be sent. Later messages of the same
    /// partition wait behind the marker, so that they stay in order.
    pub fn stone(&mut self, dest: DestId, choice: KeyChoice, reason: Reason) {
        let partition_choice = partition_choice_of(choice);
        self.switch_to_record(dest, partition_choice);
        self.close_current_record();
        let requests = match choice {
            KeyChoice::Later(request) => vec![request],
            KeyChoice::Partition(_) => Vec::new(),
        };
        let target = partition_target_of(partition_choice, requests);
        self.closed_message_groups.push(MessageGroup {
            dest,
            target,
            content: Content::Stone(reason),
        });
        self.messages += 1;
    }

    /// Closes every open record of this destination. Call it when the topic's partition count
    /// changes, so that rows partitioned by the new count follow the earlier ones.
    pub fn split(&mut self, dest: DestId) {
        self.close_records(|it| it == dest);
    }

    /// Closes every open record, so that the messages which follow are queued behind all of them.
    pub(super) fn split_all(&mut self) {
        self.close_records(|_| true);
    }

    /// Closes the open records of this destination, and addresses them to all of its partitions.
    pub(super) fn close_for_every_partition(&mut self, dest: DestId) {
        let first = self.closed_message_groups.len();
        self.split(dest);
        for group in &mut self.closed_message_groups[first..] {
            group.target = GroupTarget::EveryPartition;
        }
    }

    fn close_records(&mut self, selects: impl Fn(DestId) -> bool) {
        let current = self.current_record_index;
        for at in 0..self.open_records.len() {
            if selects(self.open_records[at].dest) && !self.open_records[at].builder.is_empty() {
                self.current_record_index = at;
                self.close_current_record();
            }
        }
        self.current_record_index = current;
    }

    /// The number of messages in the batch.
    pub fn messages(&self) -> u64 {
        self.messages
    }

    /// The destination of the message that was just added.
    pub(super) fn last_destination(&self) -> DestId {
        self.open_records[self.current_record_index].dest
    }

    /// Whether the batch is empty.
    pub fn is_empty(&self) -> bool {
        self.messages == 0
    }

    /// The size of the batch's messages, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes that the batch's buffers occupy, including the spare ones.
    pub fn room(&self) -> usize {
        let open: usize = self.open_records.iter().map(|open| open.builder.capacity()).sum();
        open + self.spare_buffer_bytes
    }

    /// Whether the batch is full.
    pub fn is_full(&self) -> bool {
        self.bytes >= self.max_batch_bytes && self.bytes >= self.grown_bytes()
    }

    /// The size that a batch with the present number of records should reach.
    fn grown_bytes(&self) -> usize {
        (self.open_records.len() * EFFICIENT_RECORD_BYTES).min(self.max_grown_bytes)
    }

    /// Closes the batch and begins the next. Returns its message groups, with those of each
    /// destination partition in the order of their rows.
    pub(crate) fn close_batch(&mut self) -> Vec<MessageGroup> {
        let mut groups = std::mem::take(&mut self.closed_message_groups);
        groups.reserve(self.open_records.len());
        // The records of a grown batch wait long for their sends, so their memory matters.
        let ratio =
            if self.grown_bytes() > self.max_batch_bytes { 1 } else { MAX_CAPACITY_TO_SIZE_RATIO };
        let next = Vec::with_capacity(self.open_records.len());
        for open in std::mem::replace(&mut self.open_records, next) {
            groups.extend(self.finish_record(open, ratio));
        }
        self.record_index_by_partition.clear();
        self.current_record_index = 0;
        self.bytes = 0;
        self.messages = 0;
        self.preallocated_bytes = 0;
        groups
    }

    /// Keeps a buffer for reuse. The spare buffers may total twice the size of a full batch; beyond
    /// that, the smallest are freed.
    pub fn recycle(&mut self, buffer: Vec<u8>) {
        let most = 2 * self.max_batch_bytes.max(MIN_RECORD_CAPACITY);
        let bytes = buffer.capacity();
        if !(MIN_RECORD_CAPACITY..=most).contains(&bytes) {
            return;
        }
        let at = self.spare_buffers.partition_point(|spare| spare.capacity() < bytes);
        self.spare_buffers.insert(at, buffer);
        self.spare_buffer_bytes += bytes;
        while self.spare_buffer_bytes > most || self.spare_buffers.len() > MAX_SPARE_BUFFERS {
            self.spare_buffer_bytes -= self.spare_buffers.remove(0).capacity();
        }
    }

    /// Releases every buffer that is not in use.
    pub fn trim(&mut self) {
        self.spare_buffers = Vec::new();
        self.spare_buffer_bytes = 0;
    }

    fn is_record_for(&self, at: usize, dest: DestId, partition_choice: PartitionChoice) -> bool {
        self.open_records
            .get(at)
            .is_some_and(|open| open.dest == dest && open.partition_choice == partition_choice)
    }

    fn switch_to_record(&mut self, dest: DestId, partition_choice: PartitionChoice) {
        if self.keeps_global_order && !self.open_records.is_empty() {
            self.close_current_record();
            let open = self.open_records.remove(self.current_record_index);
            self.record_index_by_partition.clear();
            self.recycle(open.builder.into_buffer());
        }
        if let Some(index) = self.record_index_by_partition.get(&(dest, partition_choice)) {
            self.current_record_index = *index;
        } else {
            let batch = self.new_record(dest);
            self.current_record_index = self.open_records.len();
            self.record_index_by_partition
                .insert((dest, partition_choice), self.current_record_index);
            self.open_records.push(OpenRecord {
                dest,
                partition_choice,
                builder: batch,
                partition_requests: Vec::new(),
            });
        }
        self.last_record_mut(dest).open_record_index = self.current_record_index;
    }

    /// Closes the current record and begins another for the same destination.
    #[cold]
    fn close_current_record(&mut self) -> &mut OpenRecord {
        let fresh = self.new_record(self.open_records[self.current_record_index].dest);
        let open = &mut self.open_records[self.current_record_index];
        let full = OpenRecord {
            dest: open.dest,
            partition_choice: open.partition_choice,
            builder: std::mem::replace(&mut open.builder, fresh),
            partition_requests: std::mem::take(&mut open.partition_requests),
        };
        let group = self.finish_record(full, MAX_CAPACITY_TO_SIZE_RATIO);
        self.closed_message_groups.extend(group);
        &mut self.open_records[self.current_record_index]
    }

    fn last_record_mut(&mut self, dest: DestId) -> &mut LastRecordOfDestination {
        if self.last_record_by_destination.len() <= dest.index() {
            self.last_record_by_destination
                .resize(dest.index() + 1, LastRecordOfDestination::default());
        }
        &mut self.last_record_by_destination[dest.index()]
    }

    /// Allocates an empty record with the capacity that the destination's last one needed, up to
    /// twice a full batch for all records. A record that had to grow would be copied repeatedly and
    /// would fragment memory.
    fn new_record(&mut self, dest: DestId) -> BatchBuilder {
        let mut bytes = self.last_record_mut(dest).record_len;
        if self.preallocated_bytes + bytes > 2 * self.max_batch_bytes.max(self.grown_bytes()) {
            bytes = 0;
        }
        self.preallocated_bytes += bytes;
        let at = self.spare_buffers.partition_point(|spare| spare.capacity() < bytes);
        let room = if at < self.spare_buffers.len() {
            let room = self.spare_buffers.remove(at);
            self.spare_buffer_bytes -= room.capacity();
            room
        } else {
            Vec::with_capacity((bytes + bytes / 4).max(MIN_RECORD_CAPACITY))
        };
        BatchBuilder::in_buffer(room)
    }

    fn finish_record(&mut self, open: OpenRecord, max_ratio: usize) -> Option<MessageGroup> {
        if open.builder.is_empty() {
            self.recycle(open.builder.into_buffer());
            return None;
        }
        let mut batch = open.builder;
        self.last_record_mut(open.dest).record_len = batch.record_len();
        if batch.capacity() / max_ratio > batch.record_len() {
            let (exact, old) = batch.compact();
            batch = exact;
            self.recycle(old);
        }
        let target = partition_target_of(open.partition_choice, open.partition_requests);
        Some(MessageGroup { dest: open.dest, target, content: Content::Batch(batch) })
    }
}

fn partition_choice_of(choice: KeyChoice) -> PartitionChoice {
    match choice {
        KeyChoice::Partition(partition) => PartitionChoice::Partition(partition),
        KeyChoice::Later(_) => PartitionChoice::Later,
    }
}

fn partition_target_of(
    partition_choice: PartitionChoice,
    requests: Vec<PartitionRequest>,
) -> GroupTarget {
    match partition_choice {
        PartitionChoice::Partition(partition) => GroupTarget::Partition(partition),
        PartitionChoice::Later => GroupTarget::Later(requests),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fanout::partition::PartitionRequest;
    use crate::iggy_wire::assemble::copy_of;

    const A: DestId = DestId(0);
    const B: DestId = DestId(1);
    const P0: KeyChoice = KeyChoice::Partition(0);
    const P1: KeyChoice = KeyChoice::Partition(1);

    fn write(groups: &mut Groups, dest: DestId, choice: KeyChoice, id: u128, payload: &[u8]) {
        groups.add(label(dest, choice, id), 1 << 20, copy_of(payload, b"")).unwrap();
    }

    fn label(dest: DestId, choice: KeyChoice, id: u128) -> Label {
        Label { dest, choice, id, origin_us: 1_000 }
    }

    /// Destination, partition or requests, ids.
    fn shown(groups: Vec<MessageGroup>) -> Vec<(DestId, GroupTarget, Vec<u128>)> {
        let ids = |content| match content {
            Content::Batch(batch) => batch.messages().map(|message| message.id()).collect(),
            Content::Stone(_) => vec![0],
        };
        groups.into_iter().map(|group| (group.dest, group.target, ids(group.content))).collect()
    }

    #[test]
    fn rows_join_the_record_of_their_partition() {
        let mut groups = Groups::new(1 << 20, false);
        for (dest, choice, id) in [(A, P0, 1), (B, P0, 2), (A, P1, 3), (A, P0, 4), (B, P0, 5)] {
            write(&mut groups, dest, choice, id, b"x");
        }
        assert_eq!((groups.messages(), groups.is_empty()), (5, false));
        let expected = vec![
            (A, GroupTarget::Partition(0), vec![1, 4]),
            (B, GroupTarget::Partition(0), vec![2, 5]),
            (A, GroupTarget::Partition(1), vec![3]),
        ];
        assert_eq!(shown(groups.close_batch()), expected);
        assert!(groups.is_empty() && groups.close_batch().is_empty());
        write(&mut groups, B, P1, 6, b"x");
        assert_eq!(shown(groups.close_batch()), [(B, GroupTarget::Partition(1), vec![6])]);
    }

    #[test]
    fn wishes_stand_beside_their_messages() {
        let mut groups = Groups::new(1 << 20, false);
        let later = |request| KeyChoice::Later(request);
        write(&mut groups, A, later(PartitionRequest::Balanced), 1, b"x");
        write(&mut groups, A, later(PartitionRequest::Hash(7)), 2, b"x");
        let left_out = label(A, later(PartitionRequest::Id(3)), 9);
        groups.add(left_out, 300, |_| Err(LeftOut::Declined(()))).unwrap_err();
        groups.add(left_out, 300, copy_of(&[0; 200], b"")).unwrap_err();
        write(&mut groups, A, later(PartitionRequest::Id(4)), 3, b"x");
        let requests =
            vec![PartitionRequest::Balanced, PartitionRequest::Hash(7), PartitionRequest::Id(4)];
        assert_eq!(shown(groups.close_batch()), [(A, GroupTarget::Later(requests), vec![1, 2, 3])]);
    }

    #[test]
    fn a_record_that_would_pass_a_frame_is_followed_by_another() {
        let mut groups = Groups::new(1 << 20, false);
        for id in 1..=3u8 {
            let label = label(A, KeyChoice::Later(PartitionRequest::Hash(id.into())), id.into());
            groups.add(label, 256 + 2 * 148, copy_of(&[id; 100], b"")).unwrap();
        }
        let hashes =
            |range: std::ops::RangeInclusive<u32>| range.map(PartitionRequest::Hash).collect();
        let expected = [
            (A, GroupTarget::Later(hashes(1..=2)), vec![1, 2]),
            (A, GroupTarget::Later(hashes(3..=3)), vec![3]),
        ];
        assert_eq!(shown(groups.close_batch()), expected);
    }

    #[test]
    fn a_message_that_fits_no_frame_leaves_no_trace() {
        let mut groups = Groups::new(1 << 20, false);
        write(&mut groups, A, P0, 1, b"x");
        let added = groups.add(label(A, P0, 2), 500, copy_of(&[0; 300], b""));
        assert_eq!(added, Err(LeftOut::TooLarge(256 + 48 + 300)));
        groups.stone(A, P0, Reason::TooLarge);
        write(&mut groups, A, P0, 3, b"x");
        let expected = [1, 0, 3].map(|id| (A, GroupTarget::Partition(0), vec![id]));
        assert_eq!(shown(groups.close_batch()), expected, "the blocker keeps its place");
    }

    #[test]
    fn what_is_placed_by_other_facts_stands_behind_what_was_placed_before() {
        let later = KeyChoice::Later(PartitionRequest::Hash(4));
        for ordered in [false, true] {
            let mut groups = Groups::new(1 << 20, ordered);
            write(&mut groups, A, P0, 1, b"x");
            groups.split(A);
            write(&mut groups, A, later, 2, b"x");
            groups.stone(A, later, Reason::TooLarge);
            write(&mut groups, A, later, 3, b"x");
            groups.split(A);
            groups.split(B);
            write(&mut groups, A, P0, 4, b"x");
            let ids: Vec<u128> =
                shown(groups.close_batch()).into_iter().flat_map(|g| g.2).collect();
            assert_eq!(ids, [1, 2, 0, 3, 4], "{ordered}");
        }
    }

    #[test]
    fn a_split_leaves_other_destinations_and_no_empty_record() {
        let mut groups = Groups::new(1 << 20, false);
        write(&mut groups, A, P0, 1, b"x");
        write(&mut groups, B, P0, 2, b"x");
        groups.split(A);
        groups.split(A);
        write(&mut groups, B, P0, 3, b"x");
        let expected =
            [(A, GroupTarget::Partition(0), vec![1]), (B, GroupTarget::Partition(0), vec![2, 3])];
        assert_eq!(shown(groups.close_batch()), expected);
        assert!(groups.is_empty());
    }

    #[test]
    fn origin_times_far_apart_begin_another_record() {
        let mut groups = Groups::new(1 << 20, false);
        let hour = 3_600_000_000;
        for (id, origin) in [(1, 5 * hour), (2, 5 * hour + hour), (3, 5 * hour + 2 * hour), (4, 0)]
        {
            let label = Label { origin_us: origin, ..label(A, P0, id) };
            groups.add(label, 1 << 20, copy_of(b"", b"")).unwrap();
        }
        let ids: Vec<Vec<u128>> =
            shown(groups.close_batch()).into_iter().map(|(_, _, ids)| ids).collect();
        assert_eq!(ids, [vec![1, 2], vec![3], vec![4]]);
    }

    #[test]
    fn one_send_at_a_time_keeps_the_order_across_destinations() {
        let mut groups = Groups::new(1 << 20, true);
        for (dest, id) in [(A, 1), (A, 2), (B, 3), (A, 4)] {
            write(&mut groups, dest, P0, id, b"x");
        }
        let ids: Vec<Vec<u128>> =
            shown(groups.close_batch()).into_iter().map(|(_, _, ids)| ids).collect();
        assert_eq!(ids, [vec![1, 2], vec![3], vec![4]]);
    }

    #[test]
    fn small_records_do_not_keep_large_buffers() {
        let mut groups = Groups::new(1 << 20, false);
        groups.recycle(Vec::with_capacity(1 << 20));
        groups.recycle(Vec::with_capacity(64 << 20));
        assert_eq!(groups.room(), 1 << 20, "one of them is too large to keep");
        for _ in 0..3 {
            write(&mut groups, A, P0, 1, b"small");
            assert_eq!(groups.room(), 1 << 20, "the spare buffer is in use");
            let mut closed = groups.close_batch();
            let Content::Batch(batch) = closed.remove(0).content else { panic!("messages") };
            assert!(batch.capacity() < 400, "{}", batch.capacity());
        }
    }

    #[test]
    fn a_record_begins_with_the_room_that_the_last_one_needed() {
        let mut groups = Groups::new(1 << 20, false);
        write(&mut groups, A, P0, 1, &[0; 700_000]);
        drop(groups.close_batch());
        write(&mut groups, A, P0, 2, b"x");
        assert!((700_000..900_000).contains(&groups.room()), "{}", groups.room());
        // The records of many partitions together preallocate at most two batches.
        for partition in 1..100 {
            write(&mut groups, A, KeyChoice::Partition(partition), 3, b"x");
        }
        assert!(groups.room() < 3 << 20, "{}", groups.room());
    }

    #[test]
    fn the_largest_buffers_are_kept_and_the_one_that_fits_is_taken() {
        let mut groups = Groups::new(1 << 20, false);
        for kib in [4, 900, 700, 500, 6] {
            groups.recycle(Vec::with_capacity(kib << 10));
        }
        assert_eq!(groups.room(), (900 + 700 + 6) << 10, "2 MiB at most");
        write(&mut groups, A, P0, 1, &[0; 5_000]);
        write(&mut groups, B, P0, 1, &[0; 580 << 10]);
        drop(groups.close_batch());
        groups.recycle(Vec::with_capacity(6 << 10));
        groups.recycle(Vec::with_capacity(600 << 10));
        let before = groups.room();
        write(&mut groups, B, P0, 1, &[0; 590 << 10]);
        write(&mut groups, A, P0, 1, &[0; 5_000]);
        assert_eq!(groups.room(), before, "nothing had to grow");
    }

    #[test]
    fn a_batch_for_many_partitions_grows_up_to_its_limit() {
        for (partitions, expected_kib) in [(8, 64), (32, 128), (100, 256)] {
            let mut groups = Groups::new(64 << 10, false).growing_to(256 << 10);
            for partition in (0..partitions).cycle() {
                write(&mut groups, A, KeyChoice::Partition(partition), 1, &[0; 100]);
                if groups.is_full() {
                    break;
                }
            }
            assert_eq!(groups.bytes() >> 10, expected_kib, "{partitions} partitions");
        }
    }

    #[test]
    fn a_batch_is_full_by_bytes() {
        let mut groups = Groups::new(1_000, false);
        write(&mut groups, A, P0, 1, &[0; 400]);
        write(&mut groups, A, P0, 1, &[0; 100]);
        assert_eq!(
            groups.bytes(),
            groups.open_records[0].builder.record_len(),
            "its header counts once"
        );
        assert!(!groups.is_full());
        write(&mut groups, B, P0, 2, &[0; 400]);
        assert!(groups.is_full() && groups.bytes() >= 1_000);
        groups.close_batch();
        assert!(!groups.is_full());
    }
}
