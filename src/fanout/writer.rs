//! Appends a source's messages to the batch under construction: transform, route, admit, write.
//!
//! A message is written straight into the record that will be sent. The usual path is inlined into
//! the source's loop, and it neither copies nor allocates.

mod list;

use std::collections::BTreeSet;
use std::convert::Infallible;

pub(crate) use self::list::{Admitted, Refusal};
use super::admission::{Disposition, Reason, disposition, reason_headers};
use super::dead_letter::{write_origin, write_source, write_unencoded, write_unmapped};
use super::destinations::DestId;
use super::group::Label;
use super::naming::{Named, shortened};
use super::partition::PartitionRequest;
use super::producer::refused::{Description, Unverified, remark};
use super::producer::{Producer, Written};
use super::route::{BoundRoute, Columns, KeyChoice, RouteError, Routed, Router};
use super::stamp::{Position, Stamp};
use super::transform::{Prepared, UNREADABLE};
use crate::batch::TopicName;
use crate::config::KeyEncoding;
use crate::iggy_wire::assemble::{LeftOut, copy_of};
use crate::iggy_wire::build::encode_header;
use crate::status::outcomes::{MessageOutcome, Outcomes};

/// One message of a source. Routing reads its [`Columns`].
pub(crate) trait Message: Columns {
    /// Why the source leaves a message out.
    type Error;

    /// The message id, which must be the same when the message is read again, and its origin time
    /// in microseconds since the Unix epoch.
    fn identity(&mut self) -> (u128, u64);

    /// What `exactly_once` recognises the message by. The id serves only if no other message of the
    /// source can have it, not even another version of the same row. A wrapper must pass this on.
    #[inline(always)]
    fn position(&mut self) -> Position {
        Position::stable(self.identity().0)
    }

    /// The user headers cannot be parsed, so one more would damage them.
    fn has_opaque_headers(&self) -> bool {
        false
    }

    /// The payload, if the source has it as bytes already.
    fn payload(&self) -> Option<&[u8]> {
        None
    }

    /// Appends the payload without the columns at the `stripped` positions.
    fn write_payload(
        &mut self,
        out: &mut Vec<u8>,
        stripped: &[usize],
    ) -> Result<(), LeftOut<Self::Error>>;

    /// Appends the encoded user headers.
    fn write_headers(&mut self, _: &mut Vec<u8>) {}

    /// Further headers in the same encoding, which the transforms read and which are not sent.
    fn request_headers(&self) -> &[u8] {
        &[]
    }

    /// The payload of the dead letter that replaces a message that is too large or unreadable.
    fn key(&self) -> Vec<u8> {
        b"null".to_vec()
    }

    /// Names the message for an operator.
    fn describe(&self) -> String;

    /// Names the message by `key` and not by its own key, from which a transform removes a column.
    fn describe_with_key(&self, key: &str) -> String {
        format!("a row, key {key}")
    }

    /// The payload field that chose the destination, with its value.
    fn routed_field(&self) -> Option<String> {
        None
    }

    /// Admission holds the message until an operator acts.
    fn mark_held(&mut self) {}
}

/// Where a message is written, with the reason if it is a dead letter.
type Placement = (DestId, KeyChoice, Option<Reason>);

/// The batch under construction, lent to a source.
pub(crate) struct BatchWriter<'a> {
    producer: &'a mut Producer,
    yield_at: usize,
    is_blocked: bool,
}

impl<'a> BatchWriter<'a> {
    /// The source yields when the batch has `yield_at` bytes.
    pub fn new(producer: &'a mut Producer, yield_at: usize, is_blocked: bool) -> BatchWriter<'a> {
        BatchWriter { producer, yield_at, is_blocked }
    }

    /// The source must return from `poll`, so that the feed can seal the batch or check its memory.
    #[inline]
    pub fn should_yield(&self) -> bool {
        self.producer.is_full() || self.producer.open_bytes() >= self.yield_at
    }

    /// Too much is pending, so the source must not start on new input. An ack brings a new turn.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// The route of a table, given each column's name and whether it is part of the key.
    pub fn bind(
        &mut self,
        (schema, name): (&str, &str),
        columns: &[(&str, bool)],
    ) -> Result<BoundRoute, RouteError> {
        self.producer.bind(schema, name, columns)
    }

    /// The route of messages that have neither a table nor columns.
    pub fn bind_fixed(&mut self) -> BoundRoute {
        self.bind(("", ""), &[]).expect("only a table that had columns can lose one")
    }

    /// The route of a message that names its destination. With `key`, column 0 has its key.
    pub fn bind_own(&mut self, to: &TopicName, key: Option<KeyEncoding>) -> BoundRoute {
        self.producer.router.bind_own(&mut self.producer.table, to, key)
    }

    /// For the routing columns that a source saves, its warnings, and the send window.
    pub fn producer(&mut self) -> &mut Producer {
        self.producer
    }

    /// Transforms and routes a message, and writes it, unless admission drops it.
    #[inline(always)]
    pub fn append<M: Message>(&mut self, route: &BoundRoute, message: M) -> Result<(), M::Error> {
        match self.producer.settled(route, &message) {
            Some((dest, id)) => self.write(route, message, dest, KeyChoice::Partition(id), &[]),
            None => self.append_slow(route, message),
        }
    }

    /// As [`BatchWriter::append`], but a message for a `deferred` destination is neither written
    /// nor counted. Returns whether the message was appended.
    #[inline(never)]
    pub fn append_unless<M: Message>(
        &mut self,
        route: &BoundRoute,
        message: M,
        deferred: &BTreeSet<DestId>,
    ) -> Result<bool, M::Error> {
        // Any element of a split could be for such a destination.
        if self.producer.plan.splits() && !deferred.is_empty() {
            return Ok(false);
        }
        let mut is_appended = true;
        self.transformed::<M, M::Error>(route, message, |writer, route, message| {
            let counters = writer.producer.router.counters;
            let dest = match (message.too_large, message.decisions.refused) {
                (Some(_), _) => None,
                (_, Some(_)) => writer.place_unreadable().1,
                _ => destination(writer.producer.route(route, &message)),
            };
            writer.producer.router.counters = counters;
            if dest.is_some_and(|dest| deferred.contains(&dest)) {
                (message.decisions, is_appended) = (Default::default(), false);
                return Ok(());
            }
            writer.append_prepared(route, message)
        })?;
        Ok(is_appended)
    }

    /// The destination of the last message, if the batch has more than `messages` by now.
    pub fn destination_since(&self, messages: u64) -> Option<DestId> {
        let groups = &self.producer.groups;
        (groups.messages() > messages).then(|| groups.last_destination())
    }

    /// Whether a message of this route can be sent while one for another destination waits.
    pub fn can_overtake(&self, route: &BoundRoute) -> bool {
        let Producer { plan, queues, .. } = &*self.producer;
        let has_choice = plan.route().is_some() || route.columns.names.iter().any(Option::is_some);
        has_choice && !queues.is_ordered() && !plan.splits()
    }

    /// Every message that was written for this destination in an earlier batch is delivered, also
    /// one that has become a dead letter since, because its partition proved to be missing.
    pub fn delivered_below(&self, dest: DestId) -> u64 {
        let Producer { plan, router, queues, .. } = &*self.producer;
        if plan.splits() {
            // The other elements of a message may have gone anywhere.
            return queues.complete();
        }
        let by_id = plan.routing.partition_key_encoding == KeyEncoding::PartitionId;
        let dead_letter = router.dead_letter().filter(|_| by_id);
        queues
            .delivered_below(dest)
            .min(dead_letter.map_or(u64::MAX, |it| queues.delivered_below(it)))
    }

    /// Whether the destination holds its messages, for a cause that the others do not share.
    pub fn is_failing(&self, dest: DestId) -> bool {
        let Producer { table, queues, .. } = &*self.producer;
        let record = table.at(dest);
        record.is_suspect()
            || record.is_volatile
            || !record.is_live()
            || queues.stuck(table, dest).is_some()
    }

    /// Whether the `new` row has another stream, topic or partition key than the `old` one, whose
    /// place admission lets messages reach.
    pub fn has_left<R: Columns + Copy>(&self, route: &BoundRoute, old: &R, new: &R) -> bool {
        let (old, new) = (Named::new(route, *old), Named::new(route, *new));
        let Producer { router, table, .. } = &*self.producer;
        (router.meant(route, &old) != router.meant(route, &new)
            || route.wish(&old) != route.wish(&new))
            && !router.is_unreachable(table, route, &old)
    }

    /// Routes messages that must never be held, because their sender can be refused instead.
    pub fn admit_all<M: Message<Error = Infallible>>(
        &mut self,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
    ) -> Result<Admitted, Refusal> {
        Admitted::of(self, route, messages)
    }

    /// Writes the messages that [`BatchWriter::admit_all`] has admitted. Each must fit a frame.
    pub fn append_admitted<M: Message>(
        &mut self,
        route: &BoundRoute,
        messages: impl Iterator<Item = M>,
        admitted: Admitted,
    ) -> Result<(), M::Error> {
        admitted.append(self, route, messages)
    }

    /// The policy for a message that a transform refuses, with the dead-letter topic if it applies.
    fn unreadable_policy(&self) -> (Disposition, Option<DestId>) {
        // Like its size, this is a lasting property of the message.
        let policy = disposition(&self.producer.plan.routing.admission, Reason::TooLarge);
        (policy, self.producer.router.dead_letter().filter(|_| policy == Disposition::DeadLetter))
    }

    /// The same, with the record that holds the message if it is held.
    fn place_unreadable(&mut self) -> (Disposition, Option<DestId>) {
        match self.unreadable_policy() {
            (Disposition::Keep, _) => (Disposition::Keep, Some(self.producer.table.unreadable())),
            other => other,
        }
    }

    /// Holds, drops or dead-letters a message that a transform refuses.
    #[cold]
    fn refuse_unreadable<M: Message>(
        &mut self,
        route: &BoundRoute,
        mut message: &mut Prepared<'_, M>,
    ) -> Result<(), M::Error> {
        let (dest, headers) = match self.place_unreadable() {
            (Disposition::Keep, Some(dest)) => {
                self.hold(route, dest, &mut message);
                (dest, Vec::new())
            }
            (_, Some(dest)) => {
                let mut headers = self.dead_letter_headers(route, &message, UNREADABLE);
                if message.decisions.refused.is_some_and(|it| it.transform == "encode") {
                    write_unencoded(&mut headers);
                }
                (dest, headers)
            }
            (_, None) => {
                self.log_first(route, &message, UNREADABLE, true);
                self.record((MessageOutcome::Dropped, UNREADABLE), route, &message);
                return Ok(());
            }
        };
        self.write(route, message, dest, self.producer.any_partition(dest), &headers)
    }

    /// Handles a message of `size` bytes that was too large to read, by the admission policy.
    #[cold]
    pub fn refuse(&mut self, route: &BoundRoute, message: impl Message, size: usize) {
        self.refuse_prepared(route, &mut Prepared::unread(route, message), size);
    }

    fn refuse_prepared(&mut self, route: &BoundRoute, mut message: impl Message, size: usize) {
        let place = match self.producer.unreadable() {
            Some(dest) => Some((dest, self.producer.any_partition(dest), None)),
            None => self.admit(route, &mut message),
        };
        if let Some((dest, choice, _)) = place {
            let written = self.producer.refuse(dest, choice, size);
            self.handle_oversized(route, message, written);
        }
    }

    /// As [`BatchWriter::refuse`], for a source that can hold the message itself and so leave the
    /// destinations free. The source must do that if the result is [`Disposition::Keep`].
    #[cold]
    pub fn refuse_unrouted(
        &mut self,
        route: &BoundRoute,
        message: impl Message,
        size: usize,
    ) -> Disposition {
        let (disposition, dead_letter) = self.producer.refuse_unrouted();
        if let Some(dest) = dead_letter {
            self.handle_oversized(route, message, Written::DeadLetter(dest, size));
        } else if disposition == Disposition::Drop {
            self.handle_oversized(route, message, Written::Dropped);
        }
        disposition
    }

    /// Appends a message of a source with transforms, or whose destination is new, refused or
    /// failing.
    #[inline(never)]
    fn append_slow<M: Message>(&mut self, route: &BoundRoute, message: M) -> Result<(), M::Error> {
        self.transformed(route, message, Self::append_prepared)
    }

    #[inline(always)]
    fn append_prepared<M: Message>(
        &mut self,
        route: &BoundRoute,
        mut message: &mut Prepared<'_, M>,
    ) -> Result<(), M::Error> {
        if let Some(size) = message.too_large {
            self.refuse_prepared(route, message, size);
            return Ok(());
        }
        if message.decisions.refused.is_some() {
            return self.refuse_unreadable(route, message);
        }
        let place = match self.producer.settled(route, &message) {
            Some((dest, id)) => Some((dest, KeyChoice::Partition(id), None)),
            None => self.admit(route, &mut message),
        };
        let Some(place) = place else { return Ok(()) };
        let is_doubtful = self.watch_partition(route, &mut message, place);
        if is_doubtful || place.2.is_some() {
            message.keep_all_columns(&mut self.producer.scratch)?;
        }
        self.write_admitted(route, message, place)
    }

    /// Applies the source's transforms, if any, and passes on each message with its route.
    #[inline]
    fn transformed<M: Message, E: From<M::Error>>(
        &mut self,
        route: &BoundRoute,
        message: M,
        mut then: impl FnMut(&mut Self, &BoundRoute, &mut Prepared<'_, M>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut prepared = Prepared::unread(route, message);
        prepared.prepare(&mut self.producer.scratch, |_, _| {})?;
        let (mut result, mut has_message) = (Ok(()), !prepared.is_nothing());
        while has_message {
            result = then(self, prepared.route, &mut prepared);
            if let (Some(why), None) = (prepared.decisions.passed, prepared.decisions.refused) {
                let cause = || format!("{}: {}", Message::describe(&&mut prepared), why.cause);
                self.producer.outcomes.record(
                    (MessageOutcome::Unreadable, why.transform),
                    1,
                    cause,
                );
            }
            if let Some(text) = self.producer.scratch.count_unreadable(&prepared.decisions) {
                self.producer.tell(text);
            }
            has_message =
                result.is_ok() && prepared.next_element(&mut self.producer.scratch, |_, _| {});
        }
        prepared.recycle(&mut self.producer.scratch);
        result
    }

    /// Writes a message where [`BatchWriter::admit`] has placed it.
    fn write_admitted<M: Message>(
        &mut self,
        route: &BoundRoute,
        message: M,
        (dest, choice, dead): Placement,
    ) -> Result<(), M::Error> {
        let headers = dead.map(|reason| self.dead_letter_headers(route, &message, reason.as_str()));
        self.write(route, message, dest, choice, &headers.unwrap_or_default())
    }

    /// Routes a message. A dropped or unmatched one is counted, in `pending` if that is given.
    #[inline]
    fn route(
        &mut self,
        route: &BoundRoute,
        message: &impl Message,
        pending: Option<&mut Outcomes>,
    ) -> Routed {
        let defaults = self.producer.router.counters.unmatched_default;
        let routed = self.producer.route(route, message);
        let Producer { router, outcomes, .. } = &mut *self.producer;
        let what = match routed {
            Routed::Dropped(why) => {
                (MessageOutcome::Dropped, why.map_or("no_destination", Reason::as_str))
            }
            Routed::Unmatched(_) => (MessageOutcome::Unmatched, "no_destination"),
            Routed::Destination(..) if router.counters.unmatched_default != defaults => {
                (MessageOutcome::Unmatched, "default_destination")
            }
            _ => return routed,
        };
        pending.unwrap_or(outcomes).record(what, 1, || cause(router, route, message));
        routed
    }

    /// Where a message is written. `None`: it is dropped.
    fn admit(&mut self, route: &BoundRoute, message: &mut impl Message) -> Option<Placement> {
        Some(match self.route(route, &*message, None) {
            // An open circuit closes by itself, so no operator has to decide about the message.
            Routed::Destination(dest, choice) | Routed::Held(dest, choice, Reason::CircuitOpen) => {
                (dest, choice, None)
            }
            Routed::Held(dest, choice, _) => {
                self.hold(route, dest, message);
                (dest, choice, None)
            }
            Routed::Unmatched(dest) => {
                self.hold(route, dest, message);
                (dest, self.producer.any_partition(dest), None)
            }
            Routed::DeadLetter(dest, why) => (dest, self.producer.any_partition(dest), Some(why)),
            Routed::Dropped(why) => {
                self.log_first(route, message, why.map_or("no_destination", Reason::as_str), true);
                return None;
            }
        })
    }

    /// Describes a message that asks for a partition before the topic's partitions are known, in
    /// case it is refused later. Returns whether it is likely to become a dead letter then.
    #[inline]
    fn watch_partition(
        &mut self,
        route: &BoundRoute,
        message: &mut impl Message,
        (dest, choice, _): Placement,
    ) -> bool {
        let KeyChoice::Later(PartitionRequest::Id(partition)) = choice else { return false };
        let routing = &self.producer.plan.routing;
        let is_likely = partition >= routing.topic_defaults.partitions_count;
        let policy = disposition(&routing.admission, Reason::PartitionIdOutOfRange);
        if self.producer.refused.wants(dest, partition, is_likely) {
            let (batch, (id, _)) = (self.producer.batches(), message.identity());
            let (description, mut origin) = (describe(route, message), Vec::new());
            write_origin(&mut origin, route, message);
            let row = Unverified { dest, partition, batch, id, description, origin };
            self.producer.refused.push(row);
        }
        is_likely && policy == Disposition::DeadLetter
    }

    fn hold(&mut self, route: &BoundRoute, dest: DestId, message: &mut impl Message) {
        message.mark_held();
        self.producer.name_kept(dest, || describe(route, message).to_string());
    }

    /// Logs the first message that is dropped or dead-lettered for a reason at a destination.
    fn log_first(&mut self, route: &BoundRoute, message: &impl Message, why: &str, drops: bool) {
        let Producer { router, refused, .. } = &mut *self.producer;
        if refused.is_first(why, router.meant(route, message)) {
            self.producer.tell(remark(why, &describe(route, message), drops));
        }
    }

    fn record(
        &mut self,
        what: (MessageOutcome, &'static str),
        route: &BoundRoute,
        message: &impl Message,
    ) {
        let Producer { router, outcomes, .. } = &mut *self.producer;
        outcomes.record(what, 1, || cause(router, route, message));
    }

    /// The user headers of a dead letter: the reason, the intended destination and the row.
    fn dead_letter_headers(
        &mut self,
        route: &BoundRoute,
        message: &impl Message,
        reason: &'static str,
    ) -> Vec<u8> {
        self.log_first(route, message, reason, false);
        self.record((MessageOutcome::DeadLettered, reason), route, message);
        let (stream, topic) = self.producer.router.meant(route, message);
        let mut headers = Vec::new();
        reason_headers(&mut headers, reason, stream, topic);
        describe(route, message).write_headers(&mut headers);
        write_source(&mut headers, &self.producer.plan, reason);
        write_origin(&mut headers, route, message);
        write_unmapped(&mut headers, (&*self.producer.plan, route), message.request_headers());
        headers
    }

    #[inline(always)] // keeps the decoded message in registers
    fn write<M: Message>(
        &mut self,
        route: &BoundRoute,
        mut message: M,
        dest: DestId,
        choice: KeyChoice,
        more_headers: &[u8],
    ) -> Result<(), M::Error> {
        let (id, origin_us) = message.identity();
        let stamp = self.stamp(&mut message);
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
    fn stamp(&mut self, message: &mut impl Message) -> Option<Stamp> {
        let once = self.producer.once.as_mut()?;
        if message.has_opaque_headers() {
            once.handle_unstamped();
            return None;
        }
        Some(Stamp { tag: once.tag(), position: message.position() })
    }

    /// Holds a message that fits no frame, or writes a dead letter that names it.
    #[cold]
    fn handle_oversized(&mut self, route: &BoundRoute, mut message: impl Message, how: Written) {
        if let Written::Held(dest) = how {
            self.hold(route, dest, &mut message);
        }
        if how == Written::Dropped {
            self.log_first(route, &message, Reason::TooLarge.as_str(), true);
            self.record((MessageOutcome::Dropped, Reason::TooLarge.as_str()), route, &message);
        }
        if let Written::DeadLetter(dest, size) = how {
            let (id, origin_us) = message.identity();
            let label = Label { dest, choice: self.producer.any_partition(dest), id, origin_us };
            let mut headers = Vec::new();
            message.write_headers(&mut headers);
            headers.extend(self.dead_letter_headers(route, &message, Reason::TooLarge.as_str()));
            encode_header(&mut headers, "tidegate_size", &size.to_string());
            if let Some(stamp) = self.stamp(&mut message) {
                stamp.write(&mut headers, 0);
            }
            // A key and a few hundred bytes of headers fit any frame.
            let Ok(_) = self.producer.add(label, copy_of(&message.key(), &headers));
        }
    }
}

fn destination(routed: Routed) -> Option<DestId> {
    match routed {
        Routed::Destination(dest, _)
        | Routed::Held(dest, ..)
        | Routed::Unmatched(dest)
        | Routed::DeadLetter(dest, _) => Some(dest),
        Routed::Dropped(_) => None,
    }
}

/// Names a message, the values that routed it, and the destination that they gave.
#[cold]
fn cause(router: &Router, route: &BoundRoute, message: &impl Message) -> String {
    let (description, (stream, topic)) = (describe(route, message), router.meant(route, message));
    match stream.is_empty() && topic.is_empty() {
        true => description.to_string(),
        false => format!("{description}, for {}/{}", shortened(stream), shortened(topic)),
    }
}

#[cold]
fn describe(route: &BoundRoute, message: &impl Message) -> Description {
    let values = message.routed_field().unwrap_or_else(|| route.columns.describe(message));
    Description { row: message.describe(), values }
}
