//! Appends a source's messages to the batch under construction: transform, route, admit, write.
//!
//! A message is written straight into the record that will be sent. The usual path is inlined into
//! the source's loop, and it neither copies nor allocates.

mod list;

use std::collections::BTreeSet;
use std::convert::Infallible;

pub(crate) use self::list::{AdmittedMessageList, MessageListRefusal};
use super::admission::{Disposition, Reason, disposition, write_reason_headers};
use super::dead_letter::{
    self, LetterReason, NO_DESTINATION, write_origin, write_source, write_unencoded,
    write_unmapped, write_untransformed,
};
use super::destinations::DestId;
use super::group::Label;
use super::naming::{Named, shortened};
use super::partition::PartitionRequest;
use super::producer::refused::{
    RowDescriptionText, UnverifiedPartitionRow, first_refusal_log_line,
};
use super::producer::{Producer, Written};
use super::route::{BoundRoute, Columns, KeyChoice, RouteError, Routed, Router, choose};
use super::stamp::{MessagePosition, MessageStamp};
use super::transform::{TransformedMessage, UNREADABLE_PAYLOAD_REASON};
use crate::batch::TopicName;
use crate::config::KeyEncoding;
use crate::iggy_wire::assemble::{LeftOut, copy_of};
use crate::iggy_wire::build::encode_header;
use crate::status::outcomes::{MessageOutcome, Outcomes};

/// A message as a source presents it to the [`BatchWriter`]. Routing reads its [`Columns`], and the
/// payload and headers are then written straight into the batch.
pub(crate) trait SourceMessage: Columns {
    /// The error with which the source declines to write a message, for example a row without a
    /// payload.
    type Error;

    /// The message id, which must be the same when the message is read again, and its origin time
    /// in microseconds since the Unix epoch.
    fn identity(&mut self) -> (u128, u64);

    /// The value by which `exactly_once` recognizes the message when it reads a destination back.
    /// The default, the message id, is right only if no other message of the source can have that
    /// id, not even another version of the same row. A type that wraps a message must forward this
    /// method.
    #[inline(always)]
    fn position(&mut self) -> MessagePosition {
        MessagePosition::stable(self.identity().0)
    }

    /// Whether the message's user headers cannot be parsed, so that appending another header would
    /// damage them.
    fn has_opaque_headers(&self) -> bool {
        false
    }

    /// The payload, if the source has it as bytes already.
    fn payload(&self) -> Option<&[u8]> {
        None
    }

    /// Appends the payload without the columns at the `stripped` indexes.
    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>>;

    /// Appends the encoded user headers.
    fn write_headers(&mut self, _: &mut Vec<u8>) {}

    /// Additional headers that the transforms may read but that are not sent, such as those of an
    /// HTTP request. They are encoded like user headers.
    fn request_headers(&self) -> &[u8] {
        &[]
    }

    /// The message's key as JSON. It becomes the payload of the dead letter if the message is too
    /// large, or if a transform cannot read it and the source hides fields.
    fn key(&self) -> Vec<u8> {
        b"null".to_vec()
    }

    /// Identifies the message in words, for logs and status.
    fn describe(&self) -> String;

    /// Identifies the message in words, showing `key` in place of its own key. It is used when a
    /// transform removes a key column, whose value must then not appear in logs.
    fn describe_with_key(&self, key: &str) -> String {
        format!("a row, key {key}")
    }

    /// Describes the payload field that chose the destination, with its value, for logs and status.
    fn routed_field(&self) -> Option<String> {
        None
    }

    /// Whether the `route` transform has read a value in this message that its mapping lacks.
    fn has_unmapped_value(&self) -> bool {
        false
    }

    /// Called when the message cannot be delivered and is held until an operator acts.
    fn mark_held(&mut self) {}
}

/// The destination and partition that a message is written to.
#[derive(Clone, Copy, Debug)]
struct MessagePlacement {
    dest: DestId,
    partition_choice: KeyChoice,
    /// Why the message is a dead letter, if it is one.
    dead_letter_reason: Option<LetterReason>,
}

impl MessagePlacement {
    /// The placement of an ordinary message, which is not a dead letter.
    fn without_dead_letter(dest: DestId, choice: KeyChoice) -> MessagePlacement {
        MessagePlacement { dest, partition_choice: choice, dead_letter_reason: None }
    }
}

/// The handle through which a source appends messages to the batch under construction.
pub(crate) struct BatchWriter<'a> {
    producer: &'a mut Producer,
    yield_at_batch_bytes: usize,
    must_wait_for_acks: bool,
}

impl<'a> BatchWriter<'a> {
    /// Creates a writer that asks the source to yield once the batch has `yield_at` bytes.
    pub fn new(producer: &'a mut Producer, yield_at: usize, is_blocked: bool) -> BatchWriter<'a> {
        BatchWriter { producer, yield_at_batch_bytes: yield_at, must_wait_for_acks: is_blocked }
    }

    /// Whether the source must return from `poll`, so that the feed can seal the batch or check its
    /// memory.
    #[inline]
    pub fn should_yield(&self) -> bool {
        self.producer.is_full() || self.producer.open_bytes() >= self.yield_at_batch_bytes
    }

    /// Whether so many messages await their acks that the source must not start on new input. The
    /// next ack gives the source another turn.
    pub fn must_wait_for_acks(&self) -> bool {
        self.must_wait_for_acks
    }

    /// Computes the route for the rows of a table. `columns` has each column's name and whether it
    /// is part of the key.
    pub fn bind_table_route(
        &mut self,
        schema: &str,
        name: &str,
        columns: &[(&str, bool)],
    ) -> Result<BoundRoute, RouteError> {
        self.producer.bind(schema, name, columns)
    }

    /// Computes the route for messages that have neither a table nor columns.
    pub fn bind_tableless_route(&mut self) -> BoundRoute {
        self.bind_table_route("", "", &[]).expect("only a table that had columns can lose one")
    }

    /// Computes the route for messages that name their destination themselves. If `key` is given,
    /// column 0 of each message is its partition key, in that encoding.
    pub fn bind_to_named_destination(
        &mut self,
        to: &TopicName,
        key: Option<KeyEncoding>,
    ) -> BoundRoute {
        self.producer.router.bind_to_named_destination(&mut self.producer.destinations, to, key)
    }

    /// Gives the source access to the producer, to save its routing columns, log warnings and read
    /// the send window.
    pub fn producer(&mut self) -> &mut Producer {
        self.producer
    }

    /// Transforms and routes a message, and writes it, unless admission drops it.
    #[inline(always)]
    pub fn append<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        message: M,
    ) -> Result<(), M::Error> {
        match self.producer.settled(route, &message) {
            Some((dest, id)) => {
                self.write_to_record(route, message, dest, KeyChoice::Partition(id), &[])
            }
            None => self.append_slow(route, message),
        }
    }

    /// Like [`BatchWriter::append`], except that a message for one of the `deferred` destinations
    /// is neither written nor counted. Returns whether the message was appended.
    #[inline(never)]
    pub fn append_unless_deferred<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        message: M,
        deferred: &BTreeSet<DestId>,
    ) -> Result<bool, M::Error> {
        // The `split` transform makes several messages of one, and any of them could be routed to a
        // deferred destination.
        if self.producer.plan.splits() && !deferred.is_empty() {
            return Ok(false);
        }
        let mut is_appended = true;
        self.for_each_transformed::<M, M::Error>(route, message, |writer, route, message| {
            let counters = writer.producer.router.counters;
            let dest =
                match (message.oversized_payload_len, message.decisions.unreadable_and_refused) {
                    (Some(_), _) => None,
                    (_, Some(_)) => writer.unreadable_policy_and_dest().1,
                    _ => destination_of_routed(writer.producer.route(route, &message)),
                };
            writer.producer.router.counters = counters;
            if dest.is_some_and(|dest| deferred.contains(&dest)) {
                message.decisions = Default::default();
                is_appended = false;
                return Ok(());
            }
            writer.append_transformed(route, message)
        })?;
        Ok(is_appended)
    }

    /// The destination of the message that was appended last, if the batch now has more than
    /// `messages` messages.
    pub fn last_destination_if_appended(&self, messages: u64) -> Option<DestId> {
        let groups = &self.producer.open_batch;
        (groups.messages() > messages).then(|| groups.last_destination())
    }

    /// Whether a message of this route can be sent while an earlier one for another destination is
    /// still waiting.
    pub fn can_overtake_other_topics(&self, route: &BoundRoute) -> bool {
        let Producer { plan, queues, .. } = &*self.producer;
        let has_choice =
            plan.route().is_some() || route.routing_columns.names.iter().any(Option::is_some);
        has_choice && !queues.is_ordered() && !plan.splits()
    }

    /// The batch number below which every message for this destination has been delivered. That
    /// includes messages that became dead letters later, because their partition turned out not to
    /// exist.
    pub fn first_undelivered_batch(&self, dest: DestId) -> u64 {
        let Producer { plan, router, queues, .. } = &*self.producer;
        if plan.splits() {
            // The other parts of a split message may have gone to any destination, so only complete
            // batches count.
            return queues.complete();
        }
        let by_id = plan.routing.partition_key_encoding == KeyEncoding::PartitionId;
        let dead_letter = router.dead_letter().filter(|_| by_id);
        queues
            .delivered_below(dest)
            .min(dead_letter.map_or(u64::MAX, |letters| queues.delivered_below(letters)))
    }

    /// Whether messages for this destination are held up by a problem of that destination alone,
    /// such as failing sends or a refused name.
    pub fn is_destination_failing(&self, dest: DestId) -> bool {
        let Producer { destinations, queues, .. } = &*self.producer;
        let entry = destinations.at(dest);
        entry.is_suspect()
            || entry.is_volatile
            || !entry.is_live()
            || queues.stuck(destinations, dest).is_some()
    }

    /// Whether an update moves a row: `new` has another stream, topic or partition key than `old`,
    /// or the row `has_new_key`. It is false if admission refuses the old destination, because the
    /// old row never arrived there.
    pub fn update_moves_row<R: Columns + Copy>(
        &self,
        (old_route, old): (&BoundRoute, &R),
        (new_route, new): (&BoundRoute, &R),
        has_new_key: bool,
    ) -> bool {
        let (old, new) = (Named::new(old_route, *old), Named::new(new_route, *new));
        let Producer { router, destinations, .. } = &*self.producer;
        (has_new_key
            || router.meant(old_route, &old) != router.meant(new_route, &new)
            || old_route.wish(&old) != new_route.wish(&new))
            && !router.is_row_undeliverable(destinations, old_route, &old)
    }

    /// A route that sends any message to the place that `route` and its transforms choose for
    /// `model`, which is not appended. It is `None` if `model` has no payload.
    pub fn route_like(
        &mut self,
        route: &BoundRoute,
        model: impl SourceMessage,
    ) -> Option<BoundRoute> {
        let Producer { router, destinations, transform_buffers: buffers, .. } = &mut *self.producer;
        let mut model = TransformedMessage::new(route, model, buffers, |_, _| {}).ok()?;
        let place = model.route_after_transforms;
        let message = &mut model;
        let unmapped = message.has_unmapped_value().then_some(&*buffers.unmapped_value);
        let pinned = router.route_like(destinations, route, place, &message, unmapped);
        model.recycle_buffers(buffers);
        Some(pinned)
    }

    /// Appends `message` for every partition of each topic that can hold rows of the table of
    /// `route`. In each partition it follows the earlier messages and precedes the later ones.
    pub fn append_to_every_partition<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        message: M,
    ) -> Result<(), M::Error> {
        let Producer {
            router, destinations, earlier_topics, transform_buffers, open_batch, ..
        } = &mut *self.producer;
        let mut message = TransformedMessage::new(route, message, transform_buffers, |_, _| {})?;
        let chosen = message.decisions.chosen_route;
        let routes = router.routes_to_every_partition(destinations, route, chosen, earlier_topics);
        open_batch.split_all();
        let result = routes.iter().try_for_each(|pinned| {
            let pinned = pinned.base_route_and_transforms().map_or(pinned, |(base, _)| base);
            self.append_to_whole_topic(pinned, &mut message)
        });
        self.producer.open_batch.split_all();
        message.recycle_buffers(&mut self.producer.transform_buffers);
        result
    }

    /// Appends `message` for every partition of the one topic of `route`. If it is refused, it is
    /// dropped or becomes a dead letter only once.
    fn append_to_whole_topic<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        mut message: &mut TransformedMessage<'_, M>,
    ) -> Result<(), M::Error> {
        let is_unreadable = message.decisions.unreadable_and_refused.is_some();
        if is_unreadable || message.oversized_payload_len.is_some() {
            return self.append_transformed(route, message);
        }
        let Some(mut place) = self.route_and_admit(route, &mut message) else { return Ok(()) };
        if place.dead_letter_reason.is_some() {
            place.partition_choice = KeyChoice::Later(dead_letter::SHARED_PARTITION);
            return self.write_admitted(route, message, place);
        }
        self.producer.open_batch.split(place.dest);
        self.write_admitted(route, message, place)?;
        self.producer.open_batch.close_for_every_partition(place.dest);
        Ok(())
    }

    /// Routes a list of messages without writing them, and refuses the whole list if one would be
    /// held. It serves sources such as a webhook, which can reject the request instead.
    pub fn admit_all_or_none<M: SourceMessage<Error = Infallible>>(
        &mut self,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<AdmittedMessageList, MessageListRefusal> {
        AdmittedMessageList::admit_all_or_none(self, route, messages)
    }

    /// Writes the messages that [`BatchWriter::admit_all_or_none`] has admitted. Each must fit a
    /// frame.
    pub fn append_admitted<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
        admitted: AdmittedMessageList,
    ) -> Result<(), M::Error> {
        admitted.append_to_batch(self, route, messages)
    }

    /// The policy for a message that a transform refuses, and the dead-letter destination if the
    /// policy uses it.
    fn unreadable_policy(&self) -> (Disposition, Option<DestId>) {
        // The message will never become readable, so it gets the same policy as one that is too
        // large.
        let policy = disposition(&self.producer.plan.routing.admission, Reason::TooLarge);
        (policy, self.producer.router.dead_letter().filter(|_| policy == Disposition::DeadLetter))
    }

    /// Like [`BatchWriter::unreadable_policy`], but if the policy holds the message, it also
    /// returns the entry of the destination table where it waits.
    fn unreadable_policy_and_dest(&mut self) -> (Disposition, Option<DestId>) {
        match self.unreadable_policy() {
            (Disposition::Keep, _) => {
                (Disposition::Keep, Some(self.producer.destinations.unreadable_placeholder()))
            }
            other => other,
        }
    }

    /// Holds, drops or dead-letters a message that a transform refuses.
    #[cold]
    fn refuse_unreadable<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        mut message: &mut TransformedMessage<'_, M>,
    ) -> Result<(), M::Error> {
        let (dest, headers) = match self.unreadable_policy_and_dest() {
            (Disposition::Keep, Some(dest)) => {
                self.hold_for_operator(route, dest, &mut message);
                return self.write_to_record(
                    route,
                    message,
                    dest,
                    self.producer.any_partition(dest),
                    &[],
                );
            }
            (_, Some(dest)) => {
                let mut headers =
                    self.count_and_label_dead_letter(route, &message, UNREADABLE_PAYLOAD_REASON);
                let refusal = message.decisions.unreadable_and_refused;
                if refusal.is_some_and(|refusal| refusal.is_from_encode_transform) {
                    write_unencoded(&mut headers);
                } else if let Some(part) = message.untransformed_part() {
                    write_untransformed(&mut headers, part);
                }
                (dest, headers)
            }
            (_, None) => {
                self.log_first_refusal(route, &message, UNREADABLE_PAYLOAD_REASON, true);
                self.record_outcome(
                    (MessageOutcome::Dropped, UNREADABLE_PAYLOAD_REASON),
                    route,
                    &message,
                );
                return Ok(());
            }
        };
        let choice = self.dead_letter_partition(route, &message, dest);
        self.write_to_record(route, message, dest, choice, &headers)
    }

    /// The partition of the dead-letter topic `dest` for this message. The letters of one key share
    /// a partition, so that they keep their order.
    fn dead_letter_partition(
        &self,
        route: &BoundRoute,
        message: &impl SourceMessage,
        dest: DestId,
    ) -> KeyChoice {
        let entry = self.producer.destinations.at(dest);
        let request = dead_letter::partition_of_letter(route.wish(message));
        choose(request, entry.partitions(), entry.turn)
    }

    /// The placement of a message that goes to the dead-letter topic `dest`.
    #[cold]
    fn place_dead_letter(
        &self,
        route: &BoundRoute,
        message: &impl SourceMessage,
        dest: DestId,
        reason: LetterReason,
    ) -> MessagePlacement {
        let partition_choice = self.dead_letter_partition(route, message, dest);
        MessagePlacement { dest, partition_choice, dead_letter_reason: Some(reason) }
    }

    /// Applies the admission policy to a message of `size` bytes that was too large for the source
    /// to read.
    #[cold]
    pub fn refuse_oversized(
        &mut self,
        route: &BoundRoute,
        message: impl SourceMessage,
        size: usize,
    ) {
        self.route_and_refuse_oversized(
            route,
            &mut TransformedMessage::untransformed(route, message),
            size,
        );
    }

    fn route_and_refuse_oversized(
        &mut self,
        route: &BoundRoute,
        mut message: impl SourceMessage,
        size: usize,
    ) {
        let place = match self.producer.destination_for_unreadable() {
            Some(dest) => {
                Some(MessagePlacement::without_dead_letter(dest, self.producer.any_partition(dest)))
            }
            None => self.route_and_admit(route, &mut message),
        };
        if let Some(MessagePlacement { dest, partition_choice: choice, .. }) = place {
            let written = self.producer.refuse(dest, choice, size);
            self.handle_oversized(route, message, written);
        }
    }

    /// Like [`BatchWriter::refuse_oversized`], for a source that can hold the message itself, so
    /// that no destination is blocked. The source must hold it if the result is
    /// [`Disposition::Keep`].
    #[cold]
    pub fn refuse_oversized_unrouted(
        &mut self,
        route: &BoundRoute,
        message: impl SourceMessage,
        size: usize,
    ) -> Disposition {
        let (disposition, dead_letter) = self.producer.refuse_oversized_unrouted();
        if let Some(dest) = dead_letter {
            self.handle_oversized(route, message, Written::DeadLetter(dest, size));
        } else if disposition == Disposition::Drop {
            self.handle_oversized(route, message, Written::Dropped);
        }
        disposition
    }

    /// The slow path of [`BatchWriter::append`], for a source with transforms or for a destination
    /// that is new, refused or failing.
    #[inline(never)]
    fn append_slow<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        message: M,
    ) -> Result<(), M::Error> {
        self.for_each_transformed(route, message, Self::append_transformed)
    }

    #[inline(always)]
    fn append_transformed<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        mut message: &mut TransformedMessage<'_, M>,
    ) -> Result<(), M::Error> {
        if let Some(size) = message.oversized_payload_len {
            self.route_and_refuse_oversized(route, message, size);
            return Ok(());
        }
        if message.decisions.unreadable_and_refused.is_some() {
            return self.refuse_unreadable(route, message);
        }
        let place = match self.producer.settled(route, &message) {
            Some((dest, id)) => {
                Some(MessagePlacement::without_dead_letter(dest, KeyChoice::Partition(id)))
            }
            None => self.route_and_admit(route, &mut message),
        };
        let Some(place) = place else { return Ok(()) };
        let may_become_dead_letter = self.remember_unverified_partition(route, &mut message, place);
        if may_become_dead_letter || place.dead_letter_reason.is_some() {
            message.restore_stripped_columns(&mut self.producer.transform_buffers)?;
        }
        self.write_admitted(route, message, place)
    }

    /// Applies the source's transforms, if any, and calls `f` with each resulting message and
    /// its route.
    #[inline]
    fn for_each_transformed<M: SourceMessage, E: From<M::Error>>(
        &mut self,
        route: &BoundRoute,
        message: M,
        mut f: impl FnMut(&mut Self, &BoundRoute, &mut TransformedMessage<'_, M>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut prepared = TransformedMessage::untransformed(route, message);
        prepared.strip_and_transform(&mut self.producer.transform_buffers, |_, _| {})?;
        let mut result = Ok(());
        let mut has_message = !prepared.is_empty_split();
        while has_message {
            result = f(self, prepared.route_after_transforms, &mut prepared);
            if let (Some(why), None) = (
                prepared.decisions.unreadable_but_passed,
                prepared.decisions.unreadable_and_refused,
            ) {
                let cause =
                    || format!("{}: {}", SourceMessage::describe(&&mut prepared), why.cause);
                self.producer.outcomes.record(
                    (MessageOutcome::Unreadable, why.transform_name),
                    1,
                    cause,
                );
            }
            if let Some(text) =
                self.producer.transform_buffers.count_unreadable(&prepared.decisions)
            {
                self.producer.tell(text);
            }
            has_message = result.is_ok()
                && prepared
                    .advance_to_next_element(&mut self.producer.transform_buffers, |_, _| {});
        }
        prepared.recycle_buffers(&mut self.producer.transform_buffers);
        result
    }

    /// Writes a message to the place that [`BatchWriter::route_and_admit`] chose for it.
    fn write_admitted<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        message: M,
        placement: MessagePlacement,
    ) -> Result<(), M::Error> {
        let MessagePlacement { dest, partition_choice: choice, dead_letter_reason: dead_letter } =
            placement;
        let headers = dead_letter
            .map(|reason| self.count_and_label_dead_letter(route, &message, reason.as_str()));
        self.write_to_record(route, message, dest, choice, &headers.unwrap_or_default())
    }

    /// Routes a message, and counts it if it is dropped or matches no destination. The count goes
    /// to `pending` if that is given, and otherwise to the producer.
    #[inline]
    fn route_and_count(
        &mut self,
        route: &BoundRoute,
        message: &impl SourceMessage,
        pending: Option<&mut Outcomes>,
    ) -> Routed {
        let defaults = self.producer.router.counters.unmatched_default;
        let routed = self.producer.route(route, message);
        let Producer { router, outcomes, .. } = &mut *self.producer;
        let what = match routed {
            Routed::Dropped(why) => {
                (MessageOutcome::Dropped, why.map_or(NO_DESTINATION, Reason::as_str))
            }
            Routed::Unmatched(dest) if router.dead_letter() != Some(dest) => {
                (MessageOutcome::Unmatched, NO_DESTINATION)
            }
            Routed::Destination(..) if router.counters.unmatched_default != defaults => {
                (MessageOutcome::Unmatched, "default_destination")
            }
            _ => return routed,
        };
        pending
            .unwrap_or(outcomes)
            .record(what, 1, || describe_with_destination(router, route, message));
        routed
    }

    /// Routes a message and applies the admission policy. Returns where to write it, or `None` if
    /// it is dropped.
    fn route_and_admit(
        &mut self,
        route: &BoundRoute,
        message: &mut impl SourceMessage,
    ) -> Option<MessagePlacement> {
        Some(match self.route_and_count(route, &*message, None) {
            // An open circuit breaker closes by itself, so its messages wait without an operator's
            // decision.
            Routed::Destination(dest, choice) | Routed::Held(dest, choice, Reason::CircuitOpen) => {
                MessagePlacement::without_dead_letter(dest, choice)
            }
            Routed::Held(dest, choice, _) => {
                self.hold_for_operator(route, dest, message);
                MessagePlacement::without_dead_letter(dest, choice)
            }
            Routed::Unmatched(dest) if self.producer.router.dead_letter() == Some(dest) => {
                self.place_dead_letter(route, &*message, dest, LetterReason::NoDestination)
            }
            Routed::Unmatched(dest) => {
                self.hold_for_operator(route, dest, message);
                MessagePlacement::without_dead_letter(dest, self.producer.any_partition(dest))
            }
            Routed::DeadLetter(dest, why) => {
                self.place_dead_letter(route, &*message, dest, LetterReason::Refused(why))
            }
            Routed::Dropped(why) => {
                let why = why.map_or(NO_DESTINATION, Reason::as_str);
                self.log_first_refusal(route, message, why, true);
                return None;
            }
        })
    }

    /// Handles a message that asks for a partition by id before the topic's partition count is
    /// known. Its description is kept, so that it can be named if the partition turns out not to
    /// exist. Returns whether it is likely to become a dead letter.
    #[inline]
    fn remember_unverified_partition(
        &mut self,
        route: &BoundRoute,
        message: &mut impl SourceMessage,
        MessagePlacement { dest, partition_choice: choice, .. }: MessagePlacement,
    ) -> bool {
        let KeyChoice::Later(PartitionRequest::Id(partition)) = choice else { return false };
        let routing = &self.producer.plan.routing;
        let is_likely = partition >= routing.topic_defaults.partitions_count;
        let policy = disposition(&routing.admission, Reason::PartitionIdOutOfRange);
        if self.producer.refused_rows.should_keep_description(dest, partition, is_likely) {
            let batch = self.producer.batches();
            let (id, _) = message.identity();
            let description = describe_row(route, message);
            let mut origin = Vec::new();
            write_origin(&mut origin, route, message);
            let row = UnverifiedPartitionRow {
                dest,
                requested_partition: partition,
                batch_number: batch,
                message_id: id,
                description,
                origin_headers: origin,
            };
            self.producer.refused_rows.push_unverified_row(row);
        }
        is_likely && policy == Disposition::DeadLetter
    }

    fn hold_for_operator(
        &mut self,
        route: &BoundRoute,
        dest: DestId,
        message: &mut impl SourceMessage,
    ) {
        message.mark_held();
        self.producer.name_kept(dest, || describe_row(route, message).to_string());
    }

    /// Logs a dropped or dead-lettered message, if it is the first one with this reason and
    /// destination.
    fn log_first_refusal(
        &mut self,
        route: &BoundRoute,
        message: &impl SourceMessage,
        why: &str,
        drops: bool,
    ) {
        let Producer { router, refused_rows: refused, .. } = &mut *self.producer;
        if refused.mark_if_first_refusal(why, router.meant(route, message)) {
            self.producer.tell(first_refusal_log_line(why, &describe_row(route, message), drops));
        }
    }

    fn record_outcome(
        &mut self,
        what: (MessageOutcome, &'static str),
        route: &BoundRoute,
        message: &impl SourceMessage,
    ) {
        let Producer { router, outcomes, .. } = &mut *self.producer;
        outcomes.record(what, 1, || describe_with_destination(router, route, message));
    }

    /// Counts and logs a dead letter, and returns its user headers: the reason, the intended
    /// destination and the row's description.
    fn count_and_label_dead_letter(
        &mut self,
        route: &BoundRoute,
        message: &impl SourceMessage,
        reason: &'static str,
    ) -> Vec<u8> {
        self.log_first_refusal(route, message, reason, false);
        self.record_outcome((MessageOutcome::DeadLettered, reason), route, message);
        let (stream, topic) = match reason {
            NO_DESTINATION => (&[][..], &[][..]),
            _ => self.producer.router.meant(route, message),
        };
        let mut headers = Vec::new();
        write_reason_headers(&mut headers, reason, stream, topic);
        describe_row(route, message).write_dead_letter_headers(&mut headers);
        write_source(&mut headers, &self.producer.plan, reason);
        write_origin(&mut headers, route, message);
        let Producer { plan, transform_buffers, .. } = &*self.producer;
        let unmapped = message.has_unmapped_value().then_some(&*transform_buffers.unmapped_value);
        write_unmapped(&mut headers, plan, route, message.request_headers(), unmapped);
        headers
    }

    #[inline(always)] // keeps the decoded message in registers
    fn write_to_record<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        mut message: M,
        dest: DestId,
        choice: KeyChoice,
        more_headers: &[u8],
    ) -> Result<(), M::Error> {
        let (id, origin_us) = message.identity();
        let stamp = self.exactly_once_stamp(&mut message);
        let written = self.producer.add(
            Label { dest, choice, id, origin_us },
            #[inline(always)]
            |out| {
                message.write_payload(out, route.stripped())?;
                let payload_end = out.len();
                message.write_headers(out);
                out.extend_from_slice(more_headers);
                if let Some(stamp) = stamp {
                    stamp.write(out, payload_end);
                }
                Ok(out.len() - payload_end)
            },
        )?;
        if written != Written::Added {
            self.handle_oversized(route, message, written);
        }
        Ok(())
    }

    #[inline(always)]
    fn exactly_once_stamp(&mut self, message: &mut impl SourceMessage) -> Option<MessageStamp> {
        let exactly_once = self.producer.exactly_once.as_mut()?;
        if message.has_opaque_headers() {
            exactly_once.handle_unstamped();
            return None;
        }
        Some(MessageStamp { tag: exactly_once.tag(), position: message.position() })
    }

    /// Handles a message that exceeds the frame limit as `how` says: holds it, counts it as
    /// dropped, or writes a dead letter with its key.
    #[cold]
    fn handle_oversized(
        &mut self,
        route: &BoundRoute,
        mut message: impl SourceMessage,
        how: Written,
    ) {
        if let Written::Held(dest) = how {
            self.hold_for_operator(route, dest, &mut message);
        }
        if how == Written::Dropped {
            self.log_first_refusal(route, &message, Reason::TooLarge.as_str(), true);
            self.record_outcome(
                (MessageOutcome::Dropped, Reason::TooLarge.as_str()),
                route,
                &message,
            );
        }
        if let Written::DeadLetter(dest, size) = how {
            let (id, origin_us) = message.identity();
            let choice = self.dead_letter_partition(route, &message, dest);
            let label = Label { dest, choice, id, origin_us };
            let mut headers = Vec::new();
            message.write_headers(&mut headers);
            headers.extend(self.count_and_label_dead_letter(
                route,
                &message,
                Reason::TooLarge.as_str(),
            ));
            encode_header(&mut headers, "tidegate_size", &size.to_string());
            if let Some(stamp) = self.exactly_once_stamp(&mut message) {
                stamp.write(&mut headers, 0);
            }
            // The dead letter has only a key and a few hundred bytes of headers, so it always fits
            // a frame.
            let Ok(_) = self.producer.add(label, copy_of(&message.key(), &headers));
        }
    }
}

fn destination_of_routed(routed: Routed) -> Option<DestId> {
    match routed {
        Routed::Destination(dest, _)
        | Routed::Held(dest, ..)
        | Routed::Unmatched(dest)
        | Routed::DeadLetter(dest, _) => Some(dest),
        Routed::Dropped(_) => None,
    }
}

/// Describes a message for an operator, with the values that routed it and the destination that
/// they selected.
#[cold]
fn describe_with_destination(
    router: &Router,
    route: &BoundRoute,
    message: &impl SourceMessage,
) -> String {
    let description = describe_row(route, message);
    let (stream, topic) = router.meant(route, message);
    match stream.is_empty() && topic.is_empty() {
        true => description.to_string(),
        false => format!("{description}, for {}/{}", shortened(stream), shortened(topic)),
    }
}

#[cold]
fn describe_row(route: &BoundRoute, message: &impl SourceMessage) -> RowDescriptionText {
    let values = message.routed_field().unwrap_or_else(|| route.routing_columns.describe(message));
    RowDescriptionText { row_label: message.describe(), routing_values: values }
}
