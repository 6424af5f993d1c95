//! Sends a mirror's records to one destination partition, with at most one batch in flight (I2).
//! Records that are waiting when an ack arrives are merged into the next batch, up to the size that
//! `super::send_size` allows.
//!
//! The writer knows the offset that the destination must assign next. An ack with another offset
//! means that another producer has written to the partition, or that the server has skipped offsets
//! after a crash (a hole). The feed finds out which. After a lost reply or an empty confirmation,
//! the outcome of the send is *unknown*. The writer then drops its queue, and the feed reads the
//! destination before it sends again.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use crate::iggy_wire::run::{Limits, SMALL_RECORD};
use crate::iggy_wire::{Batch, MessageView, Relay, Run, Runs};
use crate::sabotage::Sabotage;
use crate::time::Millis;

/// The first pause after the server refuses a send as "not accepted" (error 58), which means that a
/// leader is being elected or that the partition is not ready.
pub const NOT_ACCEPTED_PAUSE: Duration = Duration::from_millis(50);
/// The longest pause after a send that was refused as "not accepted".
pub const NOT_ACCEPTED_LONGEST: Duration = Duration::from_secs(1);
/// After this many sends of one batch that got no reply and were not appended, only half as many
/// messages are sent at once. This narrows down a message that the destination cannot take.
pub const UNKNOWNS_UNTIL_HALVED: u32 = 3;

/// The limits of one send.
#[derive(Clone, Copy, Debug)]
pub struct SendLimits {
    /// The most bytes that a batch may have, so that it fits into one request together with the
    /// names of the destination's stream and topic.
    pub bytes: usize,
    /// The most bytes that a batch may reach by merging several records.
    pub merged: usize,
    /// Whether records larger than [`SMALL_RECORD`] may be merged too. A mirror always allows it.
    pub is_far: bool,
}

/// The send in flight.
#[derive(Debug)]
pub struct InFlight {
    /// The batch that was sent.
    pub batch: Batch,
    /// The destination offset that the batch's first message must get.
    pub expected: u64,
}

/// The meaning of a send's reply for the feed.
#[derive(Debug)]
pub enum Ack {
    /// The destination acked the batch at the expected offset, so the batch is done.
    Done(Batch),
    /// The destination acked the batch at an unexpected offset. The feed must find out why before
    /// it sends again.
    Diverged {
        /// The destination offset that the batch's first message should have got.
        expected: u64,
        /// The destination offset that the batch's first message really got.
        confirmed: u64,
    },
    /// The batch may have been appended. Read the destination before sending again.
    Unknown,
}

/// The writer of one destination partition.
#[derive(Debug, Default)]
pub struct Writer {
    queue: Runs,
    /// The batches that have left the queue, because they were refused or are staged. They are
    /// sent unchanged before the queue.
    cut_batches: VecDeque<Batch>,
    in_flight: Option<InFlight>,
    next_offset: u64,
    next_send_at: Millis,
    consecutive_refusals: u32,
    /// A temporary limit on the messages in one send, while a bad message is being searched for.
    max_messages_per_send: Option<u32>,
    unknown_outcomes: UnknownOutcomeStreak,
}

/// Consecutive sends of the same batch that got no reply and turned out not to be appended.
#[derive(Debug, Default)]
struct UnknownOutcomeStreak {
    batch_first_offset: u64,
    unanswered_send_count: u32,
    batch_message_count: u32,
    message_limit_end_offset: u64,
    /// When the first of these sends was found not to be appended. The time is kept when the batch
    /// is halved.
    first_unanswered_at: Millis,
    /// How many of these sends went out after the destination had acked some other send later than
    /// the first failure. Such an ack shows that the destination itself works.
    sends_after_other_acks: u32,
}

/// What the writer concludes about a batch whose sends repeatedly get no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// No conclusion yet.
    None,
    /// Send at most this many messages at once from now on.
    Halved(u32),
    /// The destination never accepts the message at this upstream offset.
    Message(u64),
    /// Sends of the message at this upstream offset get no reply, but too few other sends were
    /// acked meanwhile to blame the message. The destination as a whole may be failing.
    Outage(u64),
}

/// The times that are needed to judge a send without a reply, once the feed has read the
/// destination's end.
#[derive(Clone, Copy, Debug)]
pub struct Lookup {
    /// The current time.
    pub now: Millis,
    /// When this destination had last acked a send, at the moment when the unanswered send went
    /// out.
    pub behind: Option<Millis>,
}

impl Writer {
    /// Drops all queued data and continues at this destination offset.
    pub fn restart(&mut self, next_offset: u64) {
        self.clear_queue();
        self.in_flight = None;
        self.next_offset = next_offset;
        self.next_send_at = Millis(0);
        self.consecutive_refusals = 0;
    }

    /// Drops the queued records and forgets the send in flight, because the connection is gone.
    /// Returns true if a send was in flight, whose outcome is then unknown.
    pub fn lost(&mut self) -> bool {
        self.clear_queue();
        self.in_flight.take().is_some()
    }

    /// Appends records to the queue.
    pub fn push(&mut self, run: Run) {
        self.queue.push(run);
    }

    /// Whether no record is queued and no send is in flight.
    pub fn is_empty(&self) -> bool {
        !self.has_queued() && self.in_flight.is_none()
    }

    /// The number of bytes in the queue of unsent records.
    pub fn waiting(&self) -> u64 {
        self.queue.bytes() as u64
    }

    /// The bytes that wait to be sent, refused and staged batches included.
    pub(crate) fn unsent_bytes(&self) -> u64 {
        self.waiting() + self.cut_batches.iter().map(|batch| batch.len() as u64).sum::<u64>()
    }

    fn has_queued(&self) -> bool {
        !self.queue.is_empty() || !self.cut_batches.is_empty()
    }

    /// Whether a send is in flight and awaits its reply.
    pub fn is_waiting(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Drops what is queued but not sent.
    pub fn clear_queue(&mut self) {
        self.queue.clear();
        self.cut_batches.clear();
    }

    /// The destination offset that the next message must get.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// The upstream offset of the next message to send, or `None` while a send is in flight or
    /// nothing is queued.
    pub fn next_upstream(&self) -> Option<u64> {
        if self.in_flight.is_some() {
            return None;
        }
        let again = self.cut_batches.front().map(Batch::first_offset);
        again.or_else(|| self.queue.first_offset())
    }

    /// When the next send may go out, or `None` while a send is in flight or nothing is queued.
    pub fn next_at(&self) -> Option<Millis> {
        (self.in_flight.is_none() && self.has_queued()).then_some(self.next_send_at)
    }

    /// The next batch to send, filled from the queue within `most`. `Err` holds the upstream offset
    /// of a message that exceeds the frame limit.
    pub fn next(&mut self, now: Millis, most: SendLimits) -> Result<Option<Relay>, u64> {
        let is_busy = self.in_flight.is_some() && !Sabotage::WindowOfTwo.is_on();
        if is_busy || now < self.next_send_at {
            return Ok(None);
        }
        if !self.cut_batches.is_empty() {
            return Ok(self.next_cut_batch());
        }
        Ok(self.queue.take(&self.batch_limits(most))?.map(|batch| self.begin_send(batch)))
    }

    /// Like `next`, for a batch that has left the queue already. No send may be in flight.
    pub(crate) fn next_cut_batch(&mut self) -> Option<Relay> {
        self.cut_batches.pop_front().map(|batch| self.begin_send(batch))
    }

    fn begin_send(&mut self, batch: Batch) -> Relay {
        let relay = batch.relay().clone();
        self.in_flight = Some(InFlight { batch, expected: self.next_offset });
        relay
    }

    /// Takes a batch from the queue to be staged behind the send in flight. Returns it with the
    /// destination offset that it must get, or `None` while a bad message is being searched for.
    pub(crate) fn cut_ahead(&mut self, most: SendLimits) -> Option<(Relay, u64)> {
        let sent = self.in_flight.as_ref().filter(|_| self.max_messages_per_send.is_none())?;
        let earlier = self.cut_batches.iter().chain([&sent.batch]);
        let offset = sent.expected + earlier.map(|batch| u64::from(batch.count())).sum::<u64>();
        let batch = self.queue.take(&self.batch_limits(most)).ok()??;
        let relay = batch.relay().clone();
        self.cut_batches.push_back(batch);
        Some((relay, offset))
    }

    /// Like `next`, but takes only one message from the queue. Such a send measures the
    /// network delay, or carries a message that exceeds the current size limit.
    pub(crate) fn next_single_message(
        &mut self,
        now: Millis,
        most: SendLimits,
    ) -> Result<Option<Relay>, u64> {
        let before = self.max_messages_per_send.replace(1);
        let next = self.next(now, most);
        self.max_messages_per_send = before;
        next
    }

    /// The first message of the queue.
    pub(crate) fn first_queued_message(&self) -> Option<MessageView<'_>> {
        self.queue.first()
    }

    /// The first offset and the origin timestamp of each queued record.
    pub(crate) fn queued_record_times(&self) -> impl Iterator<Item = (u64, u64)> {
        self.queue.record_times()
    }

    /// Until these upstream offsets are acked, no send has more than `most` messages. This replaces
    /// any earlier limit.
    pub(crate) fn limit_messages_per_send(&mut self, offsets: Range<u64>, most: u32) {
        self.max_messages_per_send = (!offsets.is_empty()).then_some(most.max(1));
        self.unknown_outcomes = UnknownOutcomeStreak {
            message_limit_end_offset: offsets.end,
            ..UnknownOutcomeStreak::default()
        };
    }

    /// The limits for the next batch: those in `most`, and the lower message count that applies
    /// while the writer searches for a message that the destination does not accept.
    fn batch_limits(&self, most: SendLimits) -> Limits {
        Limits {
            bytes: most.bytes,
            merged: most.merged.min(most.bytes),
            messages: self.max_messages_per_send.unwrap_or(u32::MAX),
            large: if most.is_far { usize::MAX } else { SMALL_RECORD },
        }
    }

    /// Handles the destination's ack of the send in flight. `base_offset` is the offset that the
    /// first message got, or `None` if the reply named no offset, which leaves the outcome unknown.
    pub fn confirmed(&mut self, base_offset: Option<u64>) -> Ack {
        self.consecutive_refusals = 0;
        let Some(confirmed) = base_offset else { return Ack::Unknown };
        let Some(done) = self.in_flight.take() else { return Ack::Unknown };
        if confirmed != done.expected {
            return Ack::Diverged { expected: done.expected, confirmed };
        }
        self.next_offset = done.expected + u64::from(done.batch.count());
        self.end_message_limit_if_acked(&done.batch);
        Ack::Done(done.batch)
    }

    /// Removes the temporary limit on messages per send once all offsets that it was set for are
    /// acked.
    #[inline]
    fn end_message_limit_if_acked(&mut self, acked: &Batch) {
        if self.max_messages_per_send.is_some()
            && acked.next_offset() >= self.unknown_outcomes.message_limit_end_offset
        {
            self.max_messages_per_send = None;
            self.unknown_outcomes = UnknownOutcomeStreak::default();
        }
    }

    /// Handles an ack when the server chooses the partition, so that there is no expected offset to
    /// check. Returns the acked batch.
    pub fn confirmed_anywhere(&mut self) -> Option<Batch> {
        self.consecutive_refusals = 0;
        self.in_flight
            .take()
            .map(|done| done.batch)
            .inspect(|batch| self.end_message_limit_if_acked(batch))
    }

    /// Handles a send that the server refused as "not accepted" (error 58). The batch is sent again
    /// after a pause.
    pub fn not_accepted(&mut self, now: Millis) {
        self.put_back();
        let pause = NOT_ACCEPTED_PAUSE * (1 << self.consecutive_refusals.min(5));
        self.consecutive_refusals = self.consecutive_refusals.saturating_add(1);
        self.next_send_at = now + pause.min(NOT_ACCEPTED_LONGEST);
    }

    /// Makes the batch in flight the next one to send again. The caller must know that the batch
    /// was not appended, or that duplicates are acceptable.
    pub fn put_back(&mut self) {
        if let Some(refused) = self.in_flight.take() {
            self.cut_batches.push_front(refused.batch);
        }
    }

    /// Describes the batch in flight: its first upstream offset, the offset after its last message,
    /// and its number of messages.
    pub fn outstanding(&self) -> Option<(u64, u64, u32)> {
        let batch = &self.in_flight.as_ref()?.batch;
        Some((batch.first_offset(), batch.next_offset(), batch.count()))
    }

    /// Records that after an unknown outcome the destination ends at upstream offset `position`.
    /// `lost` is the earlier result of [`Writer::outstanding`].
    ///
    /// Until the messages of the unanswered send are acked, no send has more messages than that one
    /// had, so that attempts stay comparable. A batch that was merged from several records is first
    /// split between those records.
    ///
    /// If the destination answers no sends at all, every message looks bad. An unanswered send is
    /// therefore blamed on its message only if the destination acked another send between the first
    /// failure and this attempt.
    pub fn looked(&mut self, position: u64, lost: (u64, u64, u32), at: Lookup) -> Suspicion {
        let (first, until, messages) = lost;
        if position != first {
            self.unknown_outcomes = UnknownOutcomeStreak::default();
            self.max_messages_per_send = None;
            return Suspicion::None;
        }
        if self.unknown_outcomes.batch_first_offset != first
            || self.unknown_outcomes.batch_message_count != messages
        {
            let known = &self.unknown_outcomes;
            let is_known = first < known.message_limit_end_offset && known.batch_message_count > 0;
            let since = if is_known { known.first_unanswered_at } else { at.now };
            let until = until.max(known.message_limit_end_offset);
            self.unknown_outcomes = UnknownOutcomeStreak {
                batch_first_offset: first,
                unanswered_send_count: 0,
                batch_message_count: messages,
                message_limit_end_offset: until,
                first_unanswered_at: since,
                sends_after_other_acks: 0,
            };
            self.max_messages_per_send = Some(messages);
        }
        self.unknown_outcomes.unanswered_send_count =
            self.unknown_outcomes.unanswered_send_count.saturating_add(1);
        if at.behind.is_some_and(|ack| ack > self.unknown_outcomes.first_unanswered_at) {
            self.unknown_outcomes.sends_after_other_acks =
                self.unknown_outcomes.sends_after_other_acks.saturating_add(1);
        }
        if self.unknown_outcomes.unanswered_send_count < UNKNOWNS_UNTIL_HALVED {
            return Suspicion::None;
        }
        if messages == 1 {
            let is_proven = self.unknown_outcomes.sends_after_other_acks >= UNKNOWNS_UNTIL_HALVED;
            return if is_proven { Suspicion::Message(first) } else { Suspicion::Outage(first) };
        }
        let half = (messages / 2).max(1);
        self.max_messages_per_send = Some(half);
        self.unknown_outcomes.unanswered_send_count = 0;
        Suspicion::Halved(half)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iggy_wire::record::{Message, build_record};
    use crate::iggy_wire::{Polled, Verify};

    const NEAR: SendLimits = SendLimits { bytes: 64 << 20, merged: 8 << 20, is_far: false };
    const FAR: SendLimits = SendLimits { is_far: true, ..NEAR };
    const NOW: Millis = Millis(0);

    /// A reply with `records` records of `count` messages of `size` bytes from offset `first` on.
    fn run(first: u64, records: u64, count: u64, size: usize) -> Run {
        let payload = vec![7; size];
        let messages = vec![Message { payload: &payload, ..Message::default() }; count as usize];
        let record = build_record(&messages).unwrap();
        let stored: Vec<u8> =
            (0..records).flat_map(|n| record.stored(0, first + n * count, 0).to_vec()).collect();
        let count = u32::try_from(records * count).unwrap();
        let mut polled = Polled { partition: 0, current_offset: 0, count, records: stored.into() };
        polled.take_run(Verify::Full).unwrap().unwrap()
    }

    /// Sends everything: first offset, messages and records of each send.
    fn send_all(writer: &mut Writer, most: SendLimits) -> Vec<(u64, u32, u32)> {
        let mut sent = Vec::new();
        while let Some(relay) = writer.next(NOW, most).unwrap() {
            assert!(writer.next(NOW, most).unwrap().is_none(), "one send at a time");
            let expected = writer.in_flight.as_ref().map(|sent| sent.expected);
            let Ack::Done(batch) = writer.confirmed(expected) else { panic!("not acked") };
            sent.push((relay.first_offset(), relay.count(), batch.records()));
        }
        assert!(writer.is_empty() && writer.waiting() == 0);
        sent
    }

    #[test]
    fn what_waits_goes_out_together() {
        for most in [NEAR, FAR] {
            let mut writer = Writer::default();
            writer.push(run(100, 1, 1, 100));
            assert!(writer.next(NOW, most).unwrap().is_some());
            writer.push(run(101, 500, 1, 100));
            writer.push(run(601, 3, 20, 100));
            let Ack::Done(_) = writer.confirmed(Some(0)) else { panic!("not acked") };
            assert_eq!(send_all(&mut writer, most), [(101, 560, 503)]);
        }
    }

    #[test]
    fn large_records_are_merged_where_the_way_is_long_and_up_to_the_bound() {
        let filled = |most| {
            let mut writer = Writer::default();
            writer.push(run(0, 10, 10, 100_000));
            send_all(&mut writer, most)
        };
        let alone: Vec<_> = (0..10).map(|n| (10 * n, 10, 1)).collect();
        assert_eq!(filled(NEAR), alone);
        assert_eq!(filled(FAR), [(0, 80, 8), (80, 20, 2)]);
        assert_eq!(
            filled(SendLimits { merged: 4 << 20, ..FAR }),
            [(0, 40, 4), (40, 40, 4), (80, 20, 2)]
        );
        assert_eq!(filled(SendLimits { merged: 1, ..FAR }), alone);
    }

    #[test]
    fn a_small_record_does_not_take_a_large_one_along_on_a_short_way() {
        let mut writer = Writer::default();
        writer.push(run(0, 3, 1, 100));
        writer.push(run(3, 2, 100, 1000));
        writer.push(run(203, 2, 1, 100));
        assert_eq!(
            send_all(&mut writer, NEAR),
            [(0, 3, 3), (3, 100, 1), (103, 100, 1), (203, 2, 2)]
        );
    }

    #[test]
    fn a_refused_batch_goes_out_again_as_it_was() {
        let mut writer = Writer::default();
        writer.push(run(0, 5, 1, 100));
        let first = writer.next(NOW, NEAR).unwrap().unwrap();
        writer.push(run(5, 5, 1, 100));
        writer.not_accepted(NOW);
        assert_eq!(writer.next_upstream(), Some(0));
        assert!(writer.next(NOW, NEAR).unwrap().is_none(), "a pause first");
        let later = writer.next_at().unwrap();
        let again = writer.next(later, NEAR).unwrap().unwrap();
        assert_eq!((again.header(), again.blob()), (first.header(), first.blob()));
        let Ack::Done(_) = writer.confirmed(Some(0)) else { panic!("not acked") };
        let next = writer.next(later, NEAR).unwrap().unwrap();
        assert_eq!((next.first_offset(), next.count()), (5, 5));
    }

    #[test]
    fn batches_that_were_cut_ahead_follow_a_refused_one_at_their_offsets() {
        let alone = SendLimits { merged: 1, ..FAR };
        let mut writer = Writer::default();
        writer.restart(50);
        writer.push(run(0, 4, 10, 100));
        assert!(writer.cut_ahead(alone).is_none(), "no send is in flight");
        writer.next(NOW, alone).unwrap().unwrap();
        let mut cut = || writer.cut_ahead(alone).map(|(relay, at)| (relay.first_offset(), at));
        assert_eq!([cut(), cut()], [Some((10, 60)), Some((20, 70))]);
        writer.put_back();
        assert_eq!(send_all(&mut writer, FAR), [0, 10, 20, 30].map(|first| (first, 10, 1)));
    }

    #[test]
    fn a_merged_batch_that_vanishes_is_sent_no_larger_and_halved_into_its_records() {
        let mut writer = Writer::default();
        let lost = (0, 24, 24);
        let at = Lookup { now: NOW, behind: None };
        assert_eq!(writer.looked(0, lost, at), Suspicion::None);
        // More records were queued meanwhile.
        writer.push(run(0, 10, 8, 100));
        assert_eq!(writer.next(NOW, NEAR).unwrap().unwrap().count(), 24);
        assert_eq!(writer.outstanding(), Some(lost));
        assert!(writer.lost());
        assert_eq!(writer.looked(0, lost, at), Suspicion::None);
        assert_eq!(writer.looked(0, lost, at), Suspicion::Halved(12));
        writer.push(run(0, 10, 8, 100));
        let mut sent = Vec::new();
        for messages in [8, 8, 8, 56] {
            assert_eq!(writer.next(NOW, NEAR).unwrap().unwrap().count(), messages);
            let Ack::Done(batch) = writer.confirmed(Some(writer.next_offset())) else {
                panic!("not acked")
            };
            sent.push(batch.records());
        }
        assert_eq!(sent, [1, 1, 1, 7], "whole records, and together again behind what was lost");
    }

    #[test]
    fn fewer_messages_than_were_lost_are_a_count_of_their_own() {
        let mut writer = Writer::default();
        let at = Lookup { now: NOW, behind: Some(Millis(1)) };
        assert_eq!(writer.looked(0, (0, 24, 24), at), Suspicion::None);
        assert_eq!(writer.looked(0, (0, 24, 24), at), Suspicion::None);
        assert_eq!(writer.looked(0, (0, 1, 1), at), Suspicion::None, "less was waiting");
        assert_eq!(writer.looked(0, (0, 1, 1), at), Suspicion::None);
        writer.push(run(0, 10, 8, 100));
        assert_eq!(writer.next(NOW, NEAR).unwrap().unwrap().count(), 1);
    }

    /// The result of three unanswered sends of `messages` messages from offset `first` on.
    fn lose(writer: &mut Writer, first: u64, messages: u32, now: u64, ack: u64) -> Suspicion {
        let lost = (first, first + u64::from(messages), messages);
        let at = |now| Lookup { now: Millis(now), behind: (ack > 0).then_some(Millis(ack)) };
        for round in 0..UNKNOWNS_UNTIL_HALVED - 1 {
            let said = writer.looked(first, lost, at(now + u64::from(round)));
            assert_eq!(said, Suspicion::None);
        }
        writer.looked(first, lost, at(now + 10))
    }

    #[test]
    fn only_sends_behind_an_ack_since_the_first_sign_of_trouble_count_against_a_message() {
        let mut writer = Writer::default();
        // No send is accepted, and an earlier ack is no evidence.
        assert_eq!(lose(&mut writer, 100, 4, 1000, 900), Suspicion::Halved(2));
        assert_eq!(lose(&mut writer, 100, 2, 2000, 900), Suspicion::Halved(1));
        assert_eq!(lose(&mut writer, 100, 1, 3000, 900), Suspicion::Outage(100));
        // Another send was accepted. Three more failures after it identify the message.
        let lost = (100, 101, 1);
        let at = Lookup { now: Millis(4000), behind: Some(Millis(3500)) };
        assert_eq!(writer.looked(100, lost, at), Suspicion::Outage(100));
        assert_eq!(writer.looked(100, lost, at), Suspicion::Outage(100));
        assert_eq!(writer.looked(100, lost, at), Suspicion::Message(100));
        // The first half of a record was accepted, so its second half is identified at once.
        let mut writer = Writer::default();
        assert_eq!(lose(&mut writer, 200, 4, 5000, 0), Suspicion::Halved(2));
        assert_eq!(lose(&mut writer, 202, 2, 6000, 5500), Suspicion::Halved(1));
        assert_eq!(lose(&mut writer, 202, 1, 7000, 5500), Suspicion::Message(202));
        // The next record begins without a history.
        assert_eq!(lose(&mut writer, 204, 1, 8000, 5500), Suspicion::Outage(204));
    }

    #[test]
    fn a_message_that_fits_no_frame_is_named_and_stays() {
        let mut writer = Writer::default();
        writer.push(run(100, 1, 2, 1000));
        let most = SendLimits { bytes: 900, ..NEAR };
        assert_eq!(writer.next(NOW, most).unwrap_err(), 100);
        assert_eq!(writer.next_upstream(), Some(100));
        assert!(!writer.is_empty());
    }

    #[test]
    fn a_record_longer_than_a_frame_goes_out_in_pieces() {
        let mut writer = Writer::default();
        writer.push(run(100, 1, 41, 1000));
        let sent = send_all(&mut writer, SendLimits { bytes: 12_000, ..NEAR });
        assert!(sent.len() > 3 && sent.iter().all(|(_, count, _)| *count <= 11), "{sent:?}");
        let next = sent.iter().fold(100, |at, (first, count, _)| {
            assert_eq!(*first, at);
            at + u64::from(*count)
        });
        assert_eq!(next, 141);
    }
}
