//! Finds out whether a log that is about to be copied from its start shares messages with the copy.
//!
//! A log that has lost its tail in a crash has the old messages at the old offsets. Two polls show
//! that, and a bisection finds where the logs part. The policies `restart` and `append` only count
//! those messages as repeats.
//!
//! The policy `follow` must also rule out a log that has them at other offsets, such as another
//! standby. It accepts a log whose first message was produced after the newest copy. For an older
//! one, such as a topic that was renamed into place, it searches the copy for that first message,
//! and upstream for the oldest and the newest copy.

use std::ops::ControlFlow::{Break, Continue};
use std::ops::Range;

use super::compare::{MAX_COMPARED_BYTES, MESSAGE_OVERHEAD_BYTES};
use crate::batch::OffsetMap;
use crate::iggy_wire::{MessageView, PollFrom, Polled, Record, Verify};
use crate::ingest::history::fingerprint;
use crate::sabotage::UnitSabotage;
use crate::shard::mirror::copy_state::CopyState;
use crate::shard::mirror::history::NewCopyCause;
use crate::shard::mirror::parts::{
    FeedTransition, Flow, PartitionQuery, records_of, report_and_recheck,
};
use crate::shard::pipeline::waiter::RequestPurpose::{self, CompareDownstream, CompareUpstream};
use crate::statefile::LastMessage;
use crate::status::reason;
use crate::time::Millis;

/// The most bytes of one log that a search reads (I5).
const MAX_SEARCHED_BYTES: u64 = 1 << 30;

/// The same for a log that already seems to be new, which only an earlier history could disprove.
const MAX_SAMPLED_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(super) enum OverlapOutcome {
    Poll(PartitionQuery),
    /// The new copy may start. It repeats these upstream offsets, which may be none.
    Repeats(Range<u64>),
    /// The policy `follow` must not start it, for this reason.
    Refused(String),
}

const NO_REPEATS: OverlapOutcome = OverlapOutcome::Repeats(0..0);

#[derive(Clone, Copy, Debug)]
enum OverlapStep {
    /// The copy of this upstream offset, or else of a later one, is being read.
    ReadingCopy(u64),
    /// Upstream is being read at the offset of this copy, which was found for the first offset.
    ReadingOriginal(u64, LastMessage),
    ReadingNewestCopy,
    /// The copy is being searched for upstream's first message, and so many bytes have been read.
    Searching(u64),
    /// The same for the search of upstream.
    SearchingUpstream(u64),
}

#[derive(Debug)]
pub(super) struct OverlapCheck {
    /// Upstream's first message and the current step, once that message has been read.
    progress: Option<(LastMessage, OverlapStep)>,
    must_be_new: bool,
    map: OffsetMap,
    destination_end: u64,
    /// The upstream offsets that are known to be in both logs.
    shared: Range<u64>,
    /// From this upstream offset on, the logs have no equal messages.
    unshared_from: u64,
    seems_new: bool,
    /// The newest and the oldest message of the copy.
    outer_copies: Vec<LastMessage>,
    /// Whether a reply with several messages has been too large.
    reads_singly: bool,
}

impl OverlapCheck {
    /// Returns the check and its first poll, unless the new copy cannot repeat anything.
    pub fn begin(
        copy: &CopyState<'_>,
        destination_end: u64,
        reads_singly: bool,
    ) -> Option<(OverlapCheck, PartitionQuery)> {
        let (map, unshared_from) = match copy.history.new_copy_cause() {
            Some(NewCopyCause::Refill) => return None,
            Some(NewCopyCause::HistoryChanged) => {
                (copy.checkpoint.map().clone(), copy.checkpoint.position())
            }
            None => (OffsetMap::starting(0, 0), destination_end),
        };
        let must_be_new = copy.history.is_following_change() && !UnitSabotage::ForkFollowed.is_on();
        let check = OverlapCheck {
            progress: None,
            must_be_new,
            map,
            destination_end,
            shared: 0..0,
            unshared_from,
            seems_new: false,
            outer_copies: Vec::new(),
            reads_singly,
        };
        let query = PartitionQuery::single_message(CompareUpstream, PollFrom::First);
        (must_be_new || destination_end > 0).then_some((check, query))
    }

    pub fn handle_reply(
        &mut self,
        copy: &mut CopyState<'_>,
        now: Millis,
        polled: &Polled,
    ) -> Flow<OverlapOutcome> {
        let records = match self.must_be_new {
            true => records_of(polled)?,
            false => polled.scan(Verify::FramingOnly).unwrap_or_default(),
        };
        let found = records.iter().flat_map(Record::messages).next().as_ref().map(identify);
        let Some((first, step)) = self.progress else {
            return self.handle_first_message(copy, now, found);
        };
        Continue(match step {
            OverlapStep::ReadingCopy(from) => {
                let found = found.and_then(|it| {
                    Some(LastMessage { offset: self.map.upstream(it.offset)?, ..it })
                });
                match found.filter(|it| (from..self.unshared_from).contains(&it.offset)) {
                    Some(found) => {
                        let query = PartitionQuery::single_message(
                            CompareUpstream,
                            PollFrom::Offset(found.offset),
                        );
                        self.poll(first, OverlapStep::ReadingOriginal(from, found), query)
                    }
                    None => self.handle_difference(first, from),
                }
            }
            OverlapStep::ReadingOriginal(_, copied) if found == Some(copied) || first == copied => {
                self.handle_equal(first, copied.offset)
            }
            OverlapStep::ReadingOriginal(from, copied) => {
                // A crash would have left the first message of the same topic in its place.
                self.seems_new =
                    copied.offset == first.offset && !copy.history.is_replaced(copy.checkpoint);
                self.handle_difference(first, from)
            }
            OverlapStep::ReadingNewestCopy => self.handle_newest_copy(copy, first, found),
            OverlapStep::Searching(bytes) => {
                self.outer_copies.extend(found.filter(|_| bytes == 0));
                self.search_copy(first, &records, bytes + polled.body_len())
            }
            // The log was purged during the search.
            OverlapStep::SearchingUpstream(_)
                if found.is_none() && polled.current_offset + 1 < copy.history.looked_up_end() =>
            {
                return Break(FeedTransition::Recheck);
            }
            OverlapStep::SearchingUpstream(bytes) => {
                self.search_upstream(copy, first, &records, bytes + polled.body_len())
            }
        })
    }

    fn handle_first_message(
        &mut self,
        copy: &mut CopyState<'_>,
        now: Millis,
        first: Option<LastMessage>,
    ) -> Flow<OverlapOutcome> {
        copy.history.handle_overlap_check(first.is_some());
        match first {
            Some(first) if self.destination_end == 0 => {
                Continue(self.handle_newest_copy(copy, first, None))
            }
            Some(first) => Continue(self.compare_at(first, first.offset)),
            None if copy.history.message_count() > 0 && copy.history.is_short_within_grace(now) => {
                let detail = "the upstream log counts messages and returns none";
                report_and_recheck(reason::WAITING_UPSTREAM, detail.into())
            }
            None => Continue(NO_REPEATS),
        }
    }

    fn poll(
        &mut self,
        first: LastMessage,
        step: OverlapStep,
        query: PartitionQuery,
    ) -> OverlapOutcome {
        self.progress = Some((first, step));
        OverlapOutcome::Poll(query)
    }

    /// Compares the logs at the first upstream offset from `from` on that was copied.
    fn compare_at(&mut self, first: LastMessage, from: u64) -> OverlapOutcome {
        let range = self.map.shared(self.unshared_from).find(|it| it.upstream + it.len > from);
        let Some(range) = range else { return self.handle_difference(first, from) };
        let offset = PollFrom::Offset(range.downstream + from.saturating_sub(range.upstream));
        let query = PartitionQuery::single_message(CompareDownstream, offset);
        self.poll(first, OverlapStep::ReadingCopy(from), query)
    }

    fn handle_equal(&mut self, first: LastMessage, offset: u64) -> OverlapOutcome {
        if self.must_be_new {
            return refuse_shared(offset);
        }
        let start = if self.shared.is_empty() { offset } else { self.shared.start };
        self.shared = start..offset + 1;
        self.bisect(first)
    }

    fn handle_difference(&mut self, first: LastMessage, from: u64) -> OverlapOutcome {
        if self.must_be_new {
            let query = PartitionQuery::single_message(CompareDownstream, PollFrom::Last);
            return self.poll(first, OverlapStep::ReadingNewestCopy, query);
        }
        self.unshared_from = from;
        self.bisect(first)
    }

    fn bisect(&mut self, first: LastMessage) -> OverlapOutcome {
        if self.shared.is_empty() || self.shared.end >= self.unshared_from {
            return OverlapOutcome::Repeats(self.shared.clone());
        }
        self.compare_at(first, self.shared.end.midpoint(self.unshared_from))
    }

    /// `newest` is `None` if the destination has no message left, or its partitions are balanced.
    fn handle_newest_copy(
        &mut self,
        copy: &CopyState<'_>,
        first: LastMessage,
        newest: Option<LastMessage>,
    ) -> OverlapOutcome {
        self.seems_new |= match newest.or(copy.checkpoint.state_entry().last) {
            Some(newest) => is_newer(first, newest),
            None => !copy.checkpoint.has_copied_messages(),
        };
        self.outer_copies.extend(newest);
        // A topic that returns to its name is older than the one that had the name in between.
        let entry = copy.checkpoint.state_entry();
        let may_have_returned =
            entry.epoch > 0 && copy.history.topic_created_at() < entry.upstream_created_at;
        self.seems_new &= !may_have_returned || entry.counters.messages == 0;
        let has_one_history = copy.checkpoint.first_destination_offset() == Some(0);
        if newest.is_none() || (self.seems_new && has_one_history) {
            return conclude(self.seems_new);
        }
        let query = PartitionQuery::single_message(CompareDownstream, PollFrom::First);
        self.poll(first, OverlapStep::Searching(0), query)
    }

    fn search_copy(
        &mut self,
        first: LastMessage,
        records: &[Record],
        bytes: u64,
    ) -> OverlapOutcome {
        if find_any(records, &[first]).is_some() {
            return refuse_shared(first.offset);
        }
        if records.last().is_none_or(|last| last.next_offset() < self.destination_end) {
            return match self.next_page(CompareDownstream, records, bytes) {
                Some(query) => self.poll(first, OverlapStep::Searching(bytes), query),
                None => conclude(self.seems_new),
            };
        }
        if self.seems_new {
            return NO_REPEATS;
        }
        let query = PartitionQuery::single_message(CompareUpstream, PollFrom::First);
        self.poll(first, OverlapStep::SearchingUpstream(0), query)
    }

    fn search_upstream(
        &mut self,
        copy: &CopyState<'_>,
        first: LastMessage,
        records: &[Record],
        bytes: u64,
    ) -> OverlapOutcome {
        if let Some(offset) = find_any(records, &self.outer_copies) {
            return refuse_shared(offset);
        }
        if records.last().is_some_and(|last| last.next_offset() >= copy.history.looked_up_end()) {
            // A topic that was restored from a backup may have only messages whose copies expired.
            let has_expired = self.outer_copies.last().is_some_and(|oldest| oldest.offset > 0);
            return conclude(!has_expired || copy.history.is_replaced(copy.checkpoint));
        }
        match self.next_page(CompareUpstream, records, bytes) {
            Some(query) => self.poll(first, OverlapStep::SearchingUpstream(bytes), query),
            None => conclude(false),
        }
    }

    /// The poll that follows `records`, unless the search has read too many `bytes`.
    fn next_page(
        &self,
        side: RequestPurpose,
        records: &[Record],
        bytes: u64,
    ) -> Option<PartitionQuery> {
        let is_sample = self.seems_new || self.reads_singly;
        let limit = if is_sample { MAX_SAMPLED_BYTES } else { MAX_SEARCHED_BYTES };
        let next = records.last().filter(|_| bytes < limit)?.next_offset();
        let messages = records.iter().flat_map(Record::messages);
        let largest = messages.map(|it| it.payload.len() + it.user_headers.len()).max()?;
        let fitting = MAX_COMPARED_BYTES / 4 / (largest as u64 + MESSAGE_OVERHEAD_BYTES);
        let grown = 4 * records.iter().map(Record::count).sum::<u32>();
        let count = if self.reads_singly { 1 } else { grown.min(fitting as u32).max(1) };
        Some(PartitionQuery::new(side, PollFrom::Offset(next), count))
    }
}

/// The offset at which `records` have one of the `wanted` messages.
fn find_any(records: &[Record], wanted: &[LastMessage]) -> Option<u64> {
    let is_wanted = |message: &MessageView<'_>| {
        wanted
            .iter()
            .any(|it| it.fingerprint.id == message.id && it.fingerprint == fingerprint(message))
    };
    records.iter().flat_map(Record::messages).find(is_wanted).map(|message| message.offset)
}

fn identify(message: &MessageView<'_>) -> LastMessage {
    LastMessage { offset: message.offset, fingerprint: fingerprint(message) }
}

fn is_newer(message: LastMessage, other: LastMessage) -> bool {
    message.fingerprint.origin_timestamp > other.fingerprint.origin_timestamp
}

fn refuse_shared(offset: u64) -> OverlapOutcome {
    OverlapOutcome::Refused(format!("the copy already has its message at offset {offset}"))
}

fn conclude(is_new: bool) -> OverlapOutcome {
    let why = "its first message is not newer than the copy, and may have been copied before";
    if is_new { NO_REPEATS } else { OverlapOutcome::Refused(why.into()) }
}
