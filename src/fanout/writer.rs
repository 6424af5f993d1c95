//! Appends a source's messages to the batch under construction: transform, route, admit, write.
//!
//! A message is written straight into the record that will be sent. The usual path is inlined into
//! the source's loop, and it neither copies nor allocates.

mod describe;
mod letters;
mod list;
mod message;
mod refusals;

use std::collections::BTreeSet;
use std::convert::Infallible;

pub(crate) use self::list::{AdmittedMessageList, MessageListRefusal};
pub(crate) use self::message::{PayloadDefect, SourceMessage};
use super::admission::{Disposition, LetterContent};
use super::dead_letter::{self, LetterReason};
use super::destinations::DestId;
use super::group::Label;
use super::producer::{Producer, Written};
use super::route::{BoundRoute, Columns, KeyChoice, PinnedRoutes, QuickResult, RouteError};
pub(crate) use super::rules::message::MessageOrigin;
use super::stamp::MessageStamp;
use super::transform::{TransformDecisions, TransformedMessage};
use crate::batch::TopicName;
use crate::config::KeyEncoding;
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
        message.check_text()?;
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
                    (_, Some(why)) => writer.unreadable_policy_and_dest(why).1,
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
        // These choices are only compared. Appending either row routes it again, with its doubts.
        let (old_choice, new_choice) =
            (old_route.choose_by_keys(old), new_route.choose_by_keys(new));
        let old = old_route.intent(old_choice.as_ref(), None, old);
        let new = new_route.intent(new_choice.as_ref(), None, new);
        let Producer { plan, router, destinations, .. } = &*self.producer;
        // Nobody has asked for the default key, so it adds no message to a topic of one partition.
        let leaves_partition = old.partition != new.partition
            && !(plan.has_default_key() && router.has_one_partition(destinations, old));
        (has_new_key || router.names(old) != router.names(new) || leaves_partition)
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
        let Some((dest, id)) = place else {
            rule.into_iter().for_each(|index| outcomes.count_rule(index));
            return Ok(());
        };
        let stripped = if rule.is_none() { route.stripped() } else { &[] };
        let choice = KeyChoice::Partition(id);
        let written = self.write_to_record(&mut message, stripped, dest, choice, &[]);
        let is_added = matches!(written, Ok(Written::Added));
        if !is_added {
            message.check_text()?;
        }
        rule.into_iter().for_each(|index| self.producer.outcomes.count_rule(index));
        if is_added { Ok(()) } else { self.handle_unwritten(route, message, written) }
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
        if let Some(why) = message.decisions.unreadable_and_refused {
            return self.refuse_unreadable(message, why);
        }
        let intent = message.keyless_intent();
        let Producer { router, destinations, .. } = &*self.producer;
        let settled =
            router.settled_intent(destinations, intent, |count| message.partition_among(count));
        let written = match settled {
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
        if self.unreadable_policy(LetterContent::Whole) == Disposition::DeadLetter {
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
        let mut result = prepared.check_text().map_err(E::from);
        let mut has_message = result.is_ok() && !prepared.is_empty_split();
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
}

/// Counts the message for the written rule that has matched it, if one has, and for those that
/// could not read it.
#[inline]
fn count_rule(outcomes: &mut Outcomes, message: &TransformedMessage<'_, impl SourceMessage>) {
    if let Some(index) = message.written_rule_index() {
        outcomes.count_rule(index);
    }
    if !message.decisions.doubts.is_empty() {
        count_doubts(outcomes, message);
    }
}

#[cold]
fn count_doubts(outcomes: &mut Outcomes, message: &TransformedMessage<'_, impl SourceMessage>) {
    let TransformDecisions { doubts, unreadable_and_refused, .. } = &message.decisions;
    let written = message.route.rules.matcher.set.written().len();
    for doubt in doubts {
        if let Some(rule) = doubt.rule.filter(|rule| *rule < written) {
            outcomes.count_undecided(rule, doubt.cause);
        }
    }
    // A refused message has an outcome of its own.
    if let (Some(first), None) = (doubts.first(), unreadable_and_refused) {
        let cause = || format!("{}: {}", message.describe(), message.describe_doubt(first));
        outcomes.record((MessageOutcome::Unreadable, first.cause.as_str()), 1, cause);
    }
}
