//! Appends a source's messages to the batch under construction: transform, route, admit, write.
//!
//! A message is written straight into the record that will be sent. The usual path is inlined into
//! the source's loop, and it neither copies nor allocates.

mod describe;
mod list;
mod message;

use std::collections::BTreeSet;
use std::convert::Infallible;

use self::describe::{describe_row, describe_with_destination};
pub(crate) use self::list::{AdmittedMessageList, MessageListRefusal};
pub(crate) use self::message::{PayloadDefect, SourceMessage};
use super::admission::{Disposition, Reason, disposition, write_reason_headers};
use super::dead_letter::{
    self, INVALID_PAYLOAD, LetterReason, NO_DESTINATION, UntransformedPart, WITHOUT_PAYLOAD,
    write_origin, write_routing, write_unencoded, write_untransformed,
};
use super::destinations::DestId;
use super::group::Label;
use super::partition::PartitionRequest;
use super::producer::refused::{UnverifiedPartitionRow, first_refusal_log_line};
use super::producer::{Producer, Written};
use super::route::{
    BoundRoute, Columns, KeyChoice, PinnedRoutes, QuickResult, RouteError, Routed, choose,
};
pub(crate) use super::rules::message::MessageOrigin;
use super::stamp::MessageStamp;
use super::transform::{TransformedMessage, UNREADABLE_PAYLOAD_REASON};
use crate::batch::TopicName;
use crate::config::KeyEncoding;
use crate::iggy_wire::assemble::copy_of;
use crate::iggy_wire::build::encode_header;
use crate::status::outcomes::{MessageOutcome, Outcomes};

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

    /// Routes and transforms a message, and writes it, unless a rule or admission drops it.
    #[inline(always)]
    pub fn append<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        mut message: M,
    ) -> Result<(), M::Error> {
        let Some((dest, id)) = self.producer.settled(route, &message) else {
            return self.append_slow(route, message);
        };
        let choice = KeyChoice::Partition(id);
        match self.write_to_record(&mut message, route.stripped(), dest, choice, &[]) {
            Ok(Written::Added) => Ok(()),
            other => self.handle_unwritten(route, message, other),
        }
    }

    /// Handles a message that a fast path has routed, and then could not write.
    #[cold]
    #[inline(never)]
    fn handle_unwritten<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        message: M,
        result: Result<Written, M::Error>,
    ) -> Result<(), M::Error> {
        let of_rules = route.choose_by_columns(&message).flatten();
        let message = &mut TransformedMessage::unread(route, message);
        message.decisions.choice = of_rules.or(message.decisions.choice.take());
        match result {
            Ok(written) => self.handle_oversized(message, written),
            Err(error) => self.dead_letter_if_defective(message, error)?,
        }
        Ok(())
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
        self.for_each_transformed::<M, M::Error>(route, message, |writer, message| {
            let Producer { router, destinations, .. } = &mut *writer.producer;
            let counters = router.counters;
            let dest =
                match (message.oversized_payload_len, message.decisions.unreadable_and_refused) {
                    (Some(_), _) => None,
                    (_, Some(_)) => writer.unreadable_policy_and_dest().1,
                    _ => router.admit(destinations, message.intent()).entry(),
                };
            writer.producer.router.counters = counters;
            if dest.is_some_and(|dest| deferred.contains(&dest)) {
                message.decisions = Default::default();
                is_appended = false;
                return Ok(());
            }
            writer.append_transformed(message)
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
        route.depends_on_message() && !queues.is_ordered() && !plan.splits()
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
    /// or the row `has_new_key`. It is false if a rule dropped the old row or admission refuses its
    /// destination, because it never arrived there.
    pub fn update_moves_row<R: Columns + Copy>(
        &self,
        (old_route, old): (&BoundRoute, &R),
        (new_route, new): (&BoundRoute, &R),
        has_new_key: bool,
    ) -> bool {
        let (old_choice, new_choice) =
            (old_route.choose_by_keys(old), new_route.choose_by_keys(new));
        let old = old_route.intent(old_choice.as_ref(), None, old);
        let new = new_route.intent(new_choice.as_ref(), None, new);
        let Producer { router, destinations, .. } = &*self.producer;
        (has_new_key || router.names(old) != router.names(new) || old.partition != new.partition)
            && !router.is_undeliverable(destinations, old)
    }

    /// A route that sends any message to the place that the rules of `route` choose for `model`,
    /// which is not appended. It is `None` if they need its payload, and it has none.
    pub fn route_like(
        &mut self,
        route: &BoundRoute,
        model: impl SourceMessage,
    ) -> Option<BoundRoute> {
        let Producer { plan, destinations, transform_buffers: buffers, .. } = &mut *self.producer;
        let model = TransformedMessage::new(route, model, buffers, |_, _| {}).ok()?;
        let pinned = PinnedRoutes { plan, destinations }.like(&model);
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
        let Producer { plan, destinations, earlier_topics, transform_buffers, open_batch, .. } =
            &mut *self.producer;
        let message = TransformedMessage::new(route, message, transform_buffers, |_, _| {})?;
        let routes = PinnedRoutes { plan, destinations }.for_truncate(&message, earlier_topics);
        // Binding it again shortens its lifetime to that of the routes.
        let mut message = message;
        open_batch.split_all();
        let mut result = Ok(());
        for pinned in &routes {
            let buffers = &mut self.producer.transform_buffers;
            result = result.and_then(|()| message.pin_to(pinned, buffers));
            result = result.and_then(|()| self.append_to_whole_topic(&mut message));
        }
        self.producer.open_batch.split_all();
        message.recycle_buffers(&mut self.producer.transform_buffers);
        result
    }

    /// Appends `message` for every partition of the one topic of its route. If it is refused, it is
    /// dropped or becomes a dead letter only once.
    fn append_to_whole_topic<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
    ) -> Result<(), M::Error> {
        let is_unreadable = message.decisions.unreadable_and_refused.is_some();
        if is_unreadable || message.oversized_payload_len.is_some() || message.is_dropped() {
            return self.append_transformed(message);
        }
        count_rule(&mut self.producer.outcomes, message);
        let Some(mut place) = self.admit(message) else { return Ok(()) };
        if place.dead_letter_reason.is_some() {
            place.partition_choice = KeyChoice::Later(dead_letter::SHARED_PARTITION);
            return self.write_admitted(message, place);
        }
        self.producer.open_batch.split(place.dest);
        self.write_admitted(message, place)?;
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
        message: &mut TransformedMessage<'_, M>,
    ) -> Result<(), M::Error> {
        let (dest, headers) = match self.unreadable_policy_and_dest() {
            (Disposition::Keep, Some(dest)) => {
                self.hold_for_operator(dest, message);
                return self.write(message, dest, self.producer.any_partition(dest), &[]);
            }
            (_, Some(dest)) => {
                let mut headers =
                    self.count_and_label_dead_letter(message, UNREADABLE_PAYLOAD_REASON);
                let refusal = message.decisions.unreadable_and_refused;
                if refusal.is_some_and(|refusal| refusal.is_from_encode_transform) {
                    write_unencoded(&mut headers);
                } else if let Some(part) = message.untransformed_part() {
                    write_untransformed(&mut headers, part);
                }
                (dest, headers)
            }
            (_, None) => {
                self.log_first_refusal(message, UNREADABLE_PAYLOAD_REASON, true);
                self.record_outcome((MessageOutcome::Dropped, UNREADABLE_PAYLOAD_REASON), message);
                return Ok(());
            }
        };
        let choice = self.dead_letter_partition(message, dest);
        self.write(message, dest, choice, &headers)
    }

    /// Makes a dead letter of a message whose payload the source could not write, if the fault lies
    /// with this one message and the policy is `"dead_letter"`. Otherwise it returns `error`.
    #[cold]
    fn dead_letter_if_defective<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
        error: M::Error,
    ) -> Result<(), M::Error> {
        let defect =
            message.payload_defect(&error).filter(|it| it.suits_letter(&self.producer.plan));
        match (self.unreadable_policy().1, defect) {
            (Some(dest), Some(defect)) => self.write_defective(message, dest, defect),
            _ => Err(error),
        }
    }

    /// Makes a dead letter of a message in which its source has found a defect. Returns false if
    /// the policy is not `"dead_letter"`.
    #[cold]
    pub fn dead_letter_defective(
        &mut self,
        route: &BoundRoute,
        message: impl SourceMessage<Error = Infallible>,
        defect: PayloadDefect,
    ) -> bool {
        let (_, Some(dest)) = self.unreadable_policy() else { return false };
        self.write_defective(&mut TransformedMessage::unread(route, message), dest, defect).is_ok()
    }

    fn write_defective<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
        dest: DestId,
        defect: PayloadDefect,
    ) -> Result<(), M::Error> {
        let (reason, value) = match defect {
            PayloadDefect::Missing => (WITHOUT_PAYLOAD, None),
            PayloadDefect::Invalid(value) => (INVALID_PAYLOAD, Some(value)),
        };
        let mut headers = self.count_and_label_dead_letter(message, reason);
        if message.replace_payload_for_defect(value) {
            write_untransformed(&mut headers, UntransformedPart::Message);
        }
        let choice = self.dead_letter_partition(message, dest);
        self.write(message, dest, choice, &headers)
    }

    /// The partition of the dead-letter topic `dest` for this message. The letters of one key share
    /// a partition, so that they keep their order.
    fn dead_letter_partition(
        &self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        dest: DestId,
    ) -> KeyChoice {
        let entry = self.producer.destinations.at(dest);
        let request = dead_letter::partition_of_letter(message.intent().partition);
        choose(request, entry.partitions(), entry.turn)
    }

    /// The placement of a message that goes to the dead-letter topic `dest`.
    #[cold]
    fn place_dead_letter(
        &self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        dest: DestId,
        reason: LetterReason,
    ) -> MessagePlacement {
        let partition_choice = self.dead_letter_partition(message, dest);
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
        self.admit_and_refuse_oversized(&mut TransformedMessage::unread(route, message), size);
    }

    fn admit_and_refuse_oversized(
        &mut self,
        message: &mut TransformedMessage<'_, impl SourceMessage>,
        size: usize,
    ) {
        count_rule(&mut self.producer.outcomes, message);
        let Producer { plan, router, destinations, .. } = &mut *self.producer;
        // Rules that could not read the message might have given it a destination, so it does not
        // count as one that has none.
        let is_undecided = plan.route().is_some()
            || message.route.has_written_rules() && message.intent().lacks_destination();
        let place = if message.is_dropped() {
            None
        } else if is_undecided {
            let dest = router.destination_for_unreadable(destinations);
            Some(MessagePlacement::without_dead_letter(dest, self.producer.any_partition(dest)))
        } else {
            self.admit(message)
        };
        if let Some(MessagePlacement { dest, partition_choice: choice, .. }) = place {
            let written = self.producer.refuse(dest, choice, size);
            self.handle_oversized(message, written);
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
        let message = &mut TransformedMessage::unread(route, message);
        if let Some(rule) = message.rule_that_drops_it_unread() {
            self.producer.outcomes.count_rule(rule);
            return Disposition::Drop;
        }
        let (disposition, dead_letter) = self.producer.refuse_oversized_unrouted();
        if let Some(dest) = dead_letter {
            self.handle_oversized(message, Written::DeadLetter(dest, size));
        } else if disposition == Disposition::Drop {
            self.handle_oversized(message, Written::Dropped);
        }
        disposition
    }

    /// Appends a message for which its route has no shortcut. If written rules decide by its
    /// columns alone, and the destination is in order, that is still quick.
    #[inline(never)]
    fn append_slow<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        mut message: M,
    ) -> Result<(), M::Error> {
        let Producer { router, destinations, outcomes, .. } = &mut *self.producer;
        let Some(QuickResult { rule, place }) =
            router.settled_by_rules(destinations, route, &message)
        else {
            return self.route_and_append(route, message);
        };
        rule.into_iter().for_each(|index| outcomes.count_rule(index));
        let Some((dest, id)) = place else { return Ok(()) };
        let stripped = if rule.is_none() { route.stripped() } else { &[] };
        match self.write_to_record(&mut message, stripped, dest, KeyChoice::Partition(id), &[]) {
            Ok(Written::Added) => Ok(()),
            other => self.handle_unwritten(route, message, other),
        }
    }

    /// Appends any message, with all its rules, transforms and admission.
    #[inline(never)]
    fn route_and_append<M: SourceMessage>(
        &mut self,
        route: &BoundRoute,
        message: M,
    ) -> Result<(), M::Error> {
        self.for_each_transformed(route, message, Self::append_transformed)
    }

    #[inline(always)]
    fn append_transformed<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
    ) -> Result<(), M::Error> {
        if let Some(size) = message.oversized_payload_len {
            self.admit_and_refuse_oversized(message, size);
            return Ok(());
        }
        count_rule(&mut self.producer.outcomes, message);
        if message.decisions.unreadable_and_refused.is_some() {
            return self.refuse_unreadable(message);
        }
        let intent = message.intent();
        let Producer { router, destinations, .. } = &*self.producer;
        let written = match router.settled_intent(destinations, intent) {
            Some((dest, id)) => self.write(message, dest, KeyChoice::Partition(id), &[]),
            None if intent.is_dropped() => Ok(()),
            None => self.admit_and_write(message),
        };
        written.or_else(|error| self.dead_letter_if_defective(message, error))
    }

    /// Writes a message whose destination is new, refused, failing or missing.
    #[inline(never)]
    fn admit_and_write<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
    ) -> Result<(), M::Error> {
        // A defect is found first, so that the message is not also counted as refused or held.
        if self.unreadable_policy().1.is_some() {
            message.render_payload(&mut self.producer.transform_buffers)?;
        }
        let Some(place) = self.admit(message) else { return Ok(()) };
        let may_become_dead_letter = self.remember_unverified_partition(message, place);
        if may_become_dead_letter || place.dead_letter_reason.is_some() {
            message.restore_stripped_columns(&mut self.producer.transform_buffers)?;
        }
        self.write_admitted(message, place)
    }

    /// Runs the source's rules and transforms, and calls `f` with each resulting message.
    #[inline]
    fn for_each_transformed<M: SourceMessage, E: From<M::Error>>(
        &mut self,
        route: &BoundRoute,
        message: M,
        mut f: impl FnMut(&mut Self, &mut TransformedMessage<'_, M>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut prepared = TransformedMessage::untransformed(route, message);
        let buffers = &mut self.producer.transform_buffers;
        if let Err(error) = prepared.route_and_transform(buffers, |_, _| {}) {
            return Ok(self.dead_letter_if_defective(&mut prepared, error)?);
        }
        let mut result = Ok(());
        let mut has_message = !prepared.is_empty_split();
        while has_message {
            result = f(self, &mut prepared);
            if let (Some(why), None) = (
                prepared.decisions.unreadable_but_passed,
                prepared.decisions.unreadable_and_refused,
            ) {
                let cause = || format!("{}: {}", prepared.describe(), why.cause);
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

    /// Writes a message to the place that [`BatchWriter::admit`] chose for it.
    fn write_admitted<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
        placement: MessagePlacement,
    ) -> Result<(), M::Error> {
        let MessagePlacement { dest, partition_choice: choice, dead_letter_reason: dead_letter } =
            placement;
        let headers =
            dead_letter.map(|reason| self.count_and_label_dead_letter(message, reason.as_str()));
        self.write(message, dest, choice, &headers.unwrap_or_default())
    }

    /// Applies admission to a message, and counts it if it is dropped or has no destination. The
    /// count goes to `pending` if that is given, and otherwise to the producer.
    #[inline]
    fn admit_and_count(
        &mut self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        pending: Option<&mut Outcomes>,
    ) -> Routed {
        let Producer { router, destinations, outcomes, .. } = &mut *self.producer;
        let defaults = router.counters.unmatched_default;
        let routed = router.admit(destinations, message.intent());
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
        pending.unwrap_or(outcomes).record(what, 1, || describe_with_destination(router, message));
        routed
    }

    /// Applies the admission policy to a message that no rule drops. Returns where to write it, or
    /// `None` if the policy drops it.
    fn admit(
        &mut self,
        message: &mut TransformedMessage<'_, impl SourceMessage>,
    ) -> Option<MessagePlacement> {
        Some(match self.admit_and_count(message, None) {
            // An open circuit breaker closes by itself, so its messages wait without an operator's
            // decision.
            Routed::Destination(dest, choice) | Routed::Held(dest, choice, Reason::CircuitOpen) => {
                MessagePlacement::without_dead_letter(dest, choice)
            }
            Routed::Held(dest, choice, _) => {
                self.hold_for_operator(dest, message);
                MessagePlacement::without_dead_letter(dest, choice)
            }
            Routed::Unmatched(dest) if self.producer.router.dead_letter() == Some(dest) => {
                self.place_dead_letter(message, dest, LetterReason::NoDestination)
            }
            Routed::Unmatched(dest) => {
                self.hold_for_operator(dest, message);
                MessagePlacement::without_dead_letter(dest, self.producer.any_partition(dest))
            }
            Routed::DeadLetter(dest, why) => {
                self.place_dead_letter(message, dest, LetterReason::Refused(why))
            }
            Routed::Dropped(why) => {
                self.log_first_refusal(message, why.map_or(NO_DESTINATION, Reason::as_str), true);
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
        message: &mut TransformedMessage<'_, impl SourceMessage>,
        MessagePlacement { dest, partition_choice: choice, .. }: MessagePlacement,
    ) -> bool {
        let KeyChoice::Later(PartitionRequest::Id(partition)) = choice else { return false };
        let routing = &self.producer.plan.routing;
        let is_likely = partition >= routing.topic_defaults.partitions_count;
        let policy = disposition(&routing.admission, Reason::PartitionIdOutOfRange);
        if self.producer.refused_rows.should_keep_description(dest, partition, is_likely) {
            let batch = self.producer.batches();
            let (id, _) = message.identity();
            let description = describe_row(message);
            let mut origin = Vec::new();
            write_origin(&mut origin, message);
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
        dest: DestId,
        message: &mut TransformedMessage<'_, impl SourceMessage>,
    ) {
        message.mark_held();
        self.producer.name_kept(dest, || describe_row(message).to_string());
    }

    /// Logs a dropped or dead-lettered message, if it is the first one with this reason and
    /// destination.
    fn log_first_refusal(
        &mut self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        why: &str,
        drops: bool,
    ) {
        let Producer { router, refused_rows: refused, .. } = &mut *self.producer;
        if refused.mark_if_first_refusal(why, router.names(message.intent())) {
            self.producer.tell(first_refusal_log_line(why, &describe_row(message), drops));
        }
    }

    fn record_outcome(
        &mut self,
        what: (MessageOutcome, &'static str),
        message: &TransformedMessage<'_, impl SourceMessage>,
    ) {
        let Producer { router, outcomes, .. } = &mut *self.producer;
        outcomes.record(what, 1, || describe_with_destination(router, message));
    }

    /// Counts and logs a dead letter, and returns its user headers: the reason, the intended
    /// destination, the row's description and the values that routed it.
    fn count_and_label_dead_letter(
        &mut self,
        message: &TransformedMessage<'_, impl SourceMessage>,
        reason: &'static str,
    ) -> Vec<u8> {
        self.log_first_refusal(message, reason, false);
        self.record_outcome((MessageOutcome::DeadLettered, reason), message);
        let (stream, topic) = match reason {
            NO_DESTINATION => (&[][..], &[][..]),
            _ => self.producer.router.names(message.intent()),
        };
        let mut headers = Vec::new();
        write_reason_headers(&mut headers, reason, stream, topic);
        describe_row(message).write_dead_letter_headers(&mut headers);
        write_routing(&mut headers, message, reason);
        headers
    }

    /// Writes a message whose rules and transforms have run.
    #[inline(always)]
    fn write<M: SourceMessage>(
        &mut self,
        message: &mut TransformedMessage<'_, M>,
        dest: DestId,
        choice: KeyChoice,
        more_headers: &[u8],
    ) -> Result<(), M::Error> {
        let written = self.write_to_record(message, &[], dest, choice, more_headers)?;
        if written != Written::Added {
            self.handle_oversized(message, written);
        }
        Ok(())
    }

    /// Writes a message without the columns at the `stripped` indexes, unless it is too large.
    #[inline(always)] // keeps the decoded message in registers
    fn write_to_record<M: SourceMessage>(
        &mut self,
        message: &mut M,
        stripped: &[usize],
        dest: DestId,
        choice: KeyChoice,
        more_headers: &[u8],
    ) -> Result<Written, M::Error> {
        let (id, origin_us) = message.identity();
        let stamp = self.exactly_once_stamp(message);
        self.producer.add(
            Label { dest, choice, id, origin_us },
            #[inline(always)]
            |out| {
                message.write_payload(out, stripped)?;
                let payload_end = out.len();
                message.write_headers(out);
                out.extend_from_slice(more_headers);
                if let Some(stamp) = stamp {
                    stamp.write(out, payload_end);
                }
                Ok(out.len() - payload_end)
            },
        )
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
        message: &mut TransformedMessage<'_, impl SourceMessage>,
        how: Written,
    ) {
        let reason = Reason::TooLarge.as_str();
        if let Written::Held(dest) = how {
            self.hold_for_operator(dest, message);
        }
        if how == Written::Dropped {
            self.log_first_refusal(message, reason, true);
            self.record_outcome((MessageOutcome::Dropped, reason), message);
        }
        if let Written::DeadLetter(dest, size) = how {
            let (id, origin_us) = message.identity();
            let choice = self.dead_letter_partition(message, dest);
            let label = Label { dest, choice, id, origin_us };
            let mut headers = Vec::new();
            message.write_headers(&mut headers);
            headers.extend(self.count_and_label_dead_letter(message, reason));
            encode_header(&mut headers, "tidegate_size", &size.to_string());
            if let Some(stamp) = self.exactly_once_stamp(message) {
                stamp.write(&mut headers, 0);
            }
            // The dead letter has only a key and a few kilobytes of headers, so it always fits a
            // frame.
            let Ok(_) = self.producer.add(label, copy_of(&message.key(), &headers));
        }
    }
}

/// Counts the message for the written rule that has matched it, if one has.
#[inline]
fn count_rule(outcomes: &mut Outcomes, message: &TransformedMessage<'_, impl SourceMessage>) {
    if let Some(index) = message.written_rule_index() {
        outcomes.count_rule(index);
    }
}
