//! Counts the messages that upstream has shown of one partition, for both kinds of mirror and for
//! the provisioner. For every log that has had the partition's name, the ledger keeps
//!
//! ```text
//! seen - owed_from = copied + lost + waiting
//! ```
//!
//! It needs no knowledge of why messages are gone: whatever was seen, and is neither copied nor
//! still upstream, becomes a [`LogLoss`]. The *read log* is the one in which a reader has its
//! position. Only its owner closes it, because a policy may follow. *Later logs* have no
//! reader, are owed from offset 0, and end as soon as a newer message or the judge shows that.
//!
//! A position moves forward only with a permission from [`moves`], and [`landmarks`] tells the logs
//! apart. Every layout in this module is a stored format.

mod landmarks;
mod log;
mod loose_ends;
mod moves;
#[cfg(test)]
mod tests;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::log::Log;
pub(crate) use self::log::{LogLoss, LossCause, POSSIBLE_GAP};
use self::loose_ends::LooseEnd;
pub(crate) use self::moves::{Accepted, Move, Passing, ShownMessages};
use super::holes::{is_first_after_crash, may_span_hole};
use super::log_identity::{Ending, Observation, Observer, ShownLog, Verdict};
use crate::iggy_wire::{PartitionInfo, TopicInfo};
use crate::statefile::FeedState;
use crate::statefile::balanced_acks::SavedLog;
use crate::statefile::witness::AppendTime;
use crate::time::{Millis, Now, UnixMicros};

/// The most later logs, waiting losses and outages that a ledger keeps apart (I5).
const MAX_ITEMS: usize = 8;
/// A log that ends during a longer outage is a suspected loss of unknown size.
const MAX_UNSEEN_MICROS: u64 = 8_000_000;
/// A reader keeps up if its position reaches each end that it has seen within this time.
const MAX_CATCH_UP_TIME: Duration = Duration::from_secs(1);
/// Stands for the first owed offset of a log, until the start policy has fixed it.
const NOT_FIXED: u64 = u64::MAX;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    partition: u32,
    read: Option<Log>,
    /// The last one is the present log. Those before it seem to have ended, but the node may lag.
    later: Vec<Log>,
    /// A log that polls have shown since the latest lookup, and that may not be the read one.
    polled: Option<Log>,
    losses: Vec<LogLoss>,
    /// The append time of the newest known message of the logs that the ledger has left.
    ended_until: u64,
    /// The creation time of the newest topic that has had the name.
    newest_topic: u64,
    loose_ends: Vec<LooseEnd>,
    /// When upstream went out of sight, and when it answered again, by the wall clock. A reply that
    /// continues the read log clears this.
    outage: Option<(u64, Option<u64>)>,
    /// Whether upstream has lost the end of the read log. That is a loss even if the log goes on.
    is_cut: bool,
    /// The position at which the read log was first shown too short.
    cut_at: u64,
    /// When a purge was last found.
    #[serde(skip)]
    purged_at: Option<Millis>,
    #[serde(skip)]
    position: u64,
    #[serde(skip)]
    accepted: Option<AppendTime>,
    #[serde(skip)]
    saving: Saving,
}

/// What waits in a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Balance {
    /// The end of the read log, unless all that was seen of it is recorded as lost. Otherwise 0.
    pub end: u64,
    /// How the read log seems to have ended. Its waiting messages are then in doubt.
    pub ending: Option<LossCause>,
    /// Whether its uncopied messages have been counted as lost.
    pub is_closed: bool,
    /// The end of the present log if that is a later one, and how many of its messages are owed.
    pub later_end: u64,
    pub later_waiting: u64,
}

/// Decides when the ledger needs a save of its own.
#[derive(Clone, Debug, Default)]
struct Saving {
    /// An end that the position has not reached yet, and since when it is known.
    awaited: Option<(u64, Millis)>,
    /// The end of the read log to save. A reader that keeps up saves no backlog, because it will
    /// probably have copied those messages by the time of a crash.
    end: Option<u64>,
    /// What the latest save was requested for.
    requested: Option<(Balance, usize, Identities)>,
}

/// The first landmark of the read log and of the present one.
pub(crate) type Identities = [Option<AppendTime>; 2];

impl Balance {
    /// Whether upstream has certainly gone on with another log in the same topic.
    pub fn has_other_log(self) -> bool {
        match self.ending {
            Some(LossCause::Rewritten | LossCause::AddedAgain) => true,
            Some(LossCause::Shortened) => self.is_closed,
            _ => false,
        }
    }
}

impl Ledger {
    pub fn new(partition: u32) -> Ledger {
        Ledger { partition, ..Ledger::default() }
    }

    /// The ledger of a reader whose log has reached `end`.
    pub fn reading(partition: u32, topic_created_at: u64, end: u64) -> Ledger {
        let read = Some(Log::new(topic_created_at, 0, end));
        Ledger { read, newest_topic: topic_created_at, ..Ledger::new(partition) }
    }

    /// The ledger of a log that has reached `end` and has no reader yet. Its copy begins at
    /// `start`, or else where [`Ledger::fix_start`] will say.
    pub fn unread(partition: u32, topic_created_at: u64, start: Option<u64>, end: u64) -> Ledger {
        let later = vec![Log::new(topic_created_at, start.unwrap_or(NOT_FIXED), end)];
        Ledger { later, newest_topic: topic_created_at, ..Ledger::new(partition) }
    }

    /// The ledger that was saved with `entry`. Releases up to 0.8.0 saved only a backlog's end.
    pub fn of_entry(entry: &FeedState, saved: &SavedLog) -> Ledger {
        Ledger::decode(&saved.ledger).unwrap_or_else(|| {
            let end = saved.backlog_end.unwrap_or(0);
            Ledger::reading(entry.partition, entry.upstream_created_at, end)
        })
    }

    /// The end of the backlog that the ledger of a saved `entry` still owes, if there is one.
    pub fn owed_end(entry: &FeedState, saved: &SavedLog) -> Option<u64> {
        let is_recorded = entry.gaps.last().is_some_and(|gap| gap.last >= entry.position);
        let end = Ledger::of_entry(entry, saved).balance().end;
        (end > entry.position && !is_recorded).then_some(end)
    }

    pub fn decode(bytes: &[u8]) -> Option<Ledger> {
        postcard::from_bytes(bytes).ok()
    }

    /// The bytes to save. Whoever reads them has not seen upstream since `now`.
    pub fn encode(&self, now: UnixMicros) -> Vec<u8> {
        let mut saved = self.clone();
        let open = saved.read.as_mut().filter(|log| !log.is_closed);
        if let Some((log, end)) = open.zip(self.saving.end).filter(|(log, end)| *end < log.seen) {
            log.limit_to(end.max(self.position));
        }
        saved.handle_outage(now);
        saved.handle_lookup_sent();
        postcard::to_vec(&saved).expect("serializing into memory does not fail")
    }

    /// The end of the read log in the saved ledger, if that lies beyond the position.
    pub fn saved_backlog_end(&self) -> Option<u64> {
        let end = self.balance().end;
        Some(self.saving.end.unwrap_or(end).min(end)).filter(|end| *end > self.position)
    }

    /// Returns whether the ledger has changed enough to be saved although no position has moved.
    pub fn poll_save(&mut self, now: Millis, is_stopping: bool) -> bool {
        let balance = self.balance();
        let identities = self.identities();
        let has_loose_end = is_stopping && self.highest_loose_end() > balance.end;
        let Saving { awaited, end, requested } = &mut self.saving;
        awaited.take_if(|(awaited, _)| balance.end.min(*awaited) <= self.position);
        let is_behind = balance.end > self.position
            && now.since(awaited.get_or_insert((balance.end, now)).1) >= MAX_CATCH_UP_TIME;
        end.take_if(|_| is_behind || is_stopping);
        let end = Some(*end.get_or_insert(balance.end)).filter(|end| *end > self.position);
        let open_items = self.losses.len() + usize::from(has_loose_end);
        let state = (Balance { end: end.unwrap_or(0), ..balance }, open_items, identities);
        requested.replace(state).is_some_and(|before| before != state)
    }

    /// Changes whenever a poll has identified a log, which is worth a save.
    pub fn identities(&self) -> Identities {
        let logs = [self.read.as_ref(), self.later.last().or(self.polled.as_ref())];
        logs.map(|log| Some(log?.landmarks?.first))
    }

    pub fn balance(&self) -> Balance {
        let read = self.read.as_ref();
        let present = self.later.last();
        Balance {
            end: read.filter(|log| !log.is_closed).map_or(0, Log::owed_end),
            ending: read.and_then(|log| log.ending),
            is_closed: read.is_some_and(|log| log.is_closed),
            later_end: present.map_or(0, Log::highest_end),
            later_waiting: present.map_or(0, |log| log.highest_end().saturating_sub(log.owed_from)),
        }
    }

    /// The highest end that may have been the read log's.
    pub fn highest_end(&self) -> u64 {
        self.read.as_ref().map_or(0, Log::highest_end)
    }

    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// If the read log has been closed and another has followed it, returns the creation time of
    /// that log's topic, and the first offset that it owes.
    pub fn owed_successor(&self) -> Option<(u64, u64)> {
        let log = self.later.last().filter(|_| self.balance().is_closed)?;
        Some((log.topic, log.owed_from))
    }

    /// The last message that was accepted.
    pub fn last_accepted(&self) -> Option<AppendTime> {
        self.accepted
    }

    pub fn is_reading(&self) -> bool {
        self.read.is_some()
    }

    /// Whether a lookup has shown when the read log's partition was created.
    pub fn is_looked_up(&self) -> bool {
        self.read.as_ref().is_some_and(|log| log.partition.is_some())
    }

    /// Whether the ledger holds anything that a reader's `position` does not imply.
    pub fn knows_more_than(&self, position: u64) -> bool {
        let is_open = |log: &Log| log.highest_end() > position || log.ending.is_some();
        let has_other_log = self.has_later_log() || self.awaits_lookup();
        let has_backlog =
            self.read.as_ref().is_some_and(is_open) || self.highest_loose_end() > position;
        has_backlog || has_other_log || self.has_losses()
    }

    /// Whether some log is open in which no reader has a position.
    pub fn has_later_log(&self) -> bool {
        !self.later.is_empty()
    }

    /// Whether a later log seems to have ended, which the judge does not believe yet.
    pub fn is_in_doubt(&self) -> bool {
        self.later.iter().any(|log| log.judge.finding().is_some())
    }

    /// Whether a lookup shows the topic and the partition of the read log.
    pub fn is_read_log(&self, info: Option<&TopicInfo>) -> bool {
        let ending = |log: &Log| log.known(self.partition).compare(&Observation::Lookup(info));
        self.read.as_ref().is_some_and(|log| matches!(ending(log), None | Some(Ending::EndFell)))
    }

    /// The judge's verdict on what the lookups show of the read log.
    pub fn verdict(&self, by: &Observer<'_>, now: Millis) -> Verdict {
        let verdict = |log: &Log| log.judge.verdict(&log.known(self.partition), by, now);
        self.read.as_ref().map_or(Verdict::Continue, verdict)
    }

    /// Whether the comparison of the nodes is older than a purge, so that it confirms no start.
    pub fn awaits_comparison(&self, by: &Observer<'_>) -> bool {
        self.purged_at.is_some_and(|at| !by.is_compared_since(at))
    }

    /// If nothing has shown the read log since upstream went out of sight, returns when that was.
    pub fn unseen_since(&self) -> Option<UnixMicros> {
        self.outage.map(|(since, _)| UnixMicros(since))
    }

    /// Takes the offset below which the reader has copied or skipped everything.
    pub fn record_position(&mut self, position: u64) {
        self.position = position;
    }

    /// Continues the ledger that the provisioner has kept while no feed was counting.
    pub fn take_over(&mut self, unread: Ledger) {
        if self.read.is_none() {
            *self = unread;
        } else if self.later.is_empty() {
            self.later = unread.later;
        }
    }

    /// Takes the offset at which the start policy lets the copy of an unread log begin.
    pub fn fix_start(&mut self, start: u64) {
        for log in self.later.iter_mut().filter(|log| log.owed_from == NOT_FIXED) {
            log.owed_from = start;
        }
    }

    /// Records that upstream has been out of sight `since` that time.
    pub fn handle_outage(&mut self, since: UnixMicros) {
        self.restart_grace_periods();
        // No later poll may be able to confirm the end that the last lookup has shown. If the log
        // ends meanwhile, that backlog must still be a suspected loss.
        self.later.iter_mut().for_each(|log| log.earlier = log.earlier.max(log.seen));
        let Some(log) = self.read.as_mut().filter(|log| log.ending.is_none()) else { return };
        if self.outage.is_none_or(|(_, answered_at)| answered_at.is_some()) {
            log.earlier = log.earlier.max(log.seen);
        }
        log.record_end_before_outage(self.position);
        self.outage = Some((self.outage.map_or(since.0, |(earlier, _)| earlier), None));
    }

    /// Makes the judges begin again, because time without a reply must not count. The poll of a
    /// head may have been lost too.
    pub fn restart_grace_periods(&mut self) {
        for log in self.read.iter_mut().chain(&mut self.later) {
            log.judge.clear();
            log.probed = 0..0;
        }
    }

    /// Takes a lookup of the topic that has the name, if any.
    pub fn observe_lookup(&mut self, info: Option<&TopicInfo>, by: &Observer<'_>, now: Now) {
        let row = info.and_then(|info| info.partition(self.partition));
        if info.is_some_and(|info| self.is_outdated(info, row, by)) {
            return;
        }
        if let Some((_, until)) = &mut self.outage {
            until.get_or_insert(now.wall.0);
        }
        let topic_created_at = info.map(|info| info.created_at);
        // The topic was only away.
        self.losses.retain(|it| !it.may_be_renamed() || Some(it.topic) != topic_created_at);
        let is_first = self.later.is_empty();
        self.file_polled_log(topic_created_at.zip(row.map(|row| row.created_at)));
        self.file_ends_outside(row);
        topic_created_at.zip(row).inspect(|(topic, row)| self.refile_later_log(*topic, row));
        self.date_unseen_log(by);
        self.renew_probes(now.mono);
        let mut is_found = self.judge_read_log(info, is_first, by, now.mono);
        let mut logs = std::mem::take(&mut self.later).into_iter().peekable();
        while let Some(mut log) = logs.next() {
            if is_found && Some(log.topic) == topic_created_at {
                // What seemed to follow the present log was a lagging view of it.
                continue;
            }
            let verdict = log.judge_lookup(self.partition, info, by, now.mono);
            let known_end = log.landmarks.map_or(log.seen.max(1), |it| it.last.offset + 1);
            let is_trimmed = |row: &PartitionInfo| row.start() >= known_end;
            let ending = match verdict {
                // A server that is starting may lack a whole topic.
                Verdict::Doubted(doubt) if doubt.ending == Ending::Deleted => None,
                Verdict::Doubted(doubt) if self.later.len() == MAX_ITEMS => Some(doubt.ending),
                // The log was shorter meanwhile, and no known message is left to identify it.
                Verdict::Continue if logs.peek().is_some() && row.is_some_and(is_trimmed) => {
                    Some(Ending::EndFell)
                }
                _ => verdict.likely_ending(),
            };
            if let Some(ending) = ending {
                self.close_later_log(&log, ending.into(), now.mono);
                continue;
            }
            is_found |= verdict == Verdict::Continue || topic_created_at < Some(log.topic);
            if let (Some(row), Verdict::Continue) = (row, verdict) {
                log.enter(row);
                log.seen = log.seen.max(log.earlier);
            }
            self.later.push(log);
        }
        if let Some((topic, row)) = topic_created_at.zip(row).filter(|_| !is_found) {
            let mut log = Log::new(topic, 0, 0);
            log.enter(row);
            self.later.push(log);
            self.newest_topic = self.newest_topic.max(topic);
        }
    }

    /// Whether a lookup leaves the partition out, or comes from a node that still has a former one.
    fn is_outdated(&self, info: &TopicInfo, row: Option<&PartitionInfo>, by: &Observer) -> bool {
        let Some(row) = row else { return self.partition < info.partitions_count };
        let is_newer =
            |log: &Log| log.topic == info.created_at && log.partition > Some(row.created_at);
        by.may_lag && self.read.iter().chain(&self.later).any(is_newer)
    }

    /// Returns whether the lookup describes the read log. It `is_first` if no earlier one has shown
    /// a later log.
    fn judge_read_log(
        &mut self,
        info: Option<&TopicInfo>,
        is_first: bool,
        by: &Observer<'_>,
        now: Millis,
    ) -> bool {
        use LossCause::{AddedAgain, Removed, Rewritten, Shortened};
        let row = info.and_then(|info| info.partition(self.partition));
        let verdict = self.judge_end(&Observation::Lookup(info), row.map(|it| it.end()), by, now);
        let is_succeeded = self.is_succeeded();
        let Some(log) = &mut self.read else { return false };
        if let Some(end) = log.short_end.filter(|end| Some(*end) == row.map(|row| row.end()))
            && verdict.ending() == Some(Ending::EndFell)
            && !is_succeeded
        {
            // A poll has shown that this is still the same log.
            self.count_lost_tail(end, now);
            return true;
        }
        let is_same_topic = info.is_some_and(|info| info.created_at == log.topic);
        let is_first_lookup = is_first && !log.is_closed;
        let ending = match (log.ending, verdict.ending().map(LossCause::from)) {
            (_, Some(AddedAgain)) => Some(AddedAgain),
            // A poll cannot tell a recreation from a purge.
            (Some(Rewritten), shown) if !is_same_topic && is_first_lookup => shown,
            // A log that has regained its length may be another one, which only a poll can tell.
            (known @ Some(Shortened | Rewritten), _) => known,
            (known @ Some(Removed | AddedAgain), _) if !is_same_topic => known,
            (_, shown) => shown,
        };
        if std::mem::replace(&mut log.ending, ending).is_none() && ending.is_some() {
            log.proven = log.seen;
        }
        // Without an anchor, a start that has fallen is as much in doubt as an end that has.
        let has_fallen = |row: &PartitionInfo| {
            let has_anchor = self.position > log.start.max(log.emptied_at);
            !has_anchor && row.messages_count > 0 && log.has_begun_above(row.start())
        };
        log.ending = ending.or(row.is_some_and(has_fallen).then_some(Shortened));
        if is_succeeded && matches!(ending, None | Some(Shortened)) && !by.may_show_ended_log() {
            log.ending = Some(Rewritten);
        }
        let Some(row) = row.filter(|_| !is_succeeded && log.ending.is_none()) else { return false };
        // A log that has kept its length was not touched during the outage.
        self.outage.take_if(|_| row.end() == log.seen);
        log.is_closed = false;
        if by.may_show_ended_log() {
            log.partition = Some(row.created_at);
            // No poll can confirm the end of a log that has no message left.
            if row.messages_count == 0 {
                log.earlier = log.earlier.max(row.end());
            }
            return true;
        }
        let earlier = log.earlier;
        log.enter(row);
        // Until a poll has followed an outage, all its lookups may show the next log.
        if self.outage.is_some() && row.messages_count > 0 {
            log.earlier = earlier;
        }
        self.saving.end = None;
        true
    }

    /// Shows a reply with this `end` to the judge of the read log, and notes a lost tail.
    fn judge_end(
        &mut self,
        seen: &Observation<'_>,
        end: Option<u64>,
        by: &Observer<'_>,
        now: Millis,
    ) -> Verdict {
        let Some(log) = &mut self.read else { return Verdict::Continue };
        if log.judge.finding().is_none() && !self.is_cut {
            self.cut_at = self.position;
        }
        let verdict = log.judge.observe(&log.known(self.partition), seen, by, now);
        // Replies may overtake each other, but not across an outage. A server that is starting
        // shows an empty log.
        let has_lost_tail = |end: u64| {
            let is_below_outage = end > 0 && Some(&end) < log.ends_before_outages.last();
            let is_unread = self.position == 0 && log.ending.is_some();
            let is_believed = matches!(verdict, Verdict::Ended(_))
                || (!by.may_lag && (is_below_outage || is_unread));
            end >= self.position && is_believed
        };
        self.is_cut |= verdict.ending() == Some(Ending::EndFell) && end.is_some_and(has_lost_tail);
        verdict
    }

    /// Takes the `end` in the reply to a poll that was tied to the read log.
    pub fn observe_poll(&mut self, end: u64, by: &Observer<'_>, now: Millis) {
        // Nothing ties the first messages of a log to it, so they may be those of the next one.
        // After a restore, that log is no newer than the read one.
        let is_restored = self.balance().has_other_log() && self.has_later_log();
        if self.position == 0 && (self.is_succeeded() || is_restored && !by.may_show_ended_log()) {
            self.enter_next_log(now);
        }
        let has_left = self.balance().ending.is_some_and(|it| !it.is_purge());
        if self.position == 0 && (has_left || by.may_show_ended_log()) {
            return;
        }
        // A server may go on reporting an end whose messages are recorded as lost.
        let is_owed = self.read.as_ref().is_some_and(|log| log.owed_end() > end);
        let shown = ShownLog::new(end, None, if is_owed { end } else { u64::MAX });
        self.judge_end(&Observation::Poll(shown), Some(end), by, now);
        self.count_lost_tail(end, now);
        let Some(log) = &mut self.read else { return };
        log.continue_to(end);
        self.loose_ends.retain(|loose| loose.end > end);
        self.outage = None;
        if let Some(polled) = self.polled.take() {
            log.absorb(&polled);
            log.continue_to(end);
        }
        self.accepted.into_iter().for_each(|it| log.add_landmark(it));
        // A later log with newer messages is lost. Any other was a lagging view of the read one.
        for view in Vec::from_iter(self.later.extract_if(.., |later| !later.succeeds(log))) {
            let first = view.landmarks.map(|it| it.first).filter(|it| it.offset < log.start);
            first.into_iter().for_each(|it| log.add_landmark(it));
        }
        for later in std::mem::take(&mut self.later) {
            self.close_later_log(&later, LossCause::Rewritten, now);
        }
    }

    /// Counts the tail that upstream has lost of the read log, if any. The log goes on at `end`.
    fn count_lost_tail(&mut self, end: u64, now: Millis) {
        let is_cut = std::mem::take(&mut self.is_cut);
        let Some(log) = self.read.as_mut().filter(|_| is_cut) else { return };
        // New messages may have taken some of the offsets, so the whole backlog is in doubt.
        let lost = log.loss(LossCause::Cut, self.cut_at.max(log.owed_from)..log.seen, now);
        self.losses.extend(lost.filter(|_| !log.is_closed));
        log.ends_before_outages.clear();
        log.limit_to(end);
        log.judge.clear();
    }

    /// Takes the `end` in a reply that has contradicted the read log.
    pub fn observe_other_log(&mut self, end: u64) {
        let Some(log) = &mut self.read else { return };
        if log.ending.replace(LossCause::Rewritten).is_none() && (1..log.seen).contains(&end) {
            log.proven = log.seen;
        }
    }

    /// Takes an end of the present later log from a reply that may be older than the next lookup.
    pub fn observe_end(&mut self, end: u64) {
        self.later.last_mut().into_iter().for_each(|log| log.shown = log.shown.max(end));
    }

    /// Prepares for a lookup that begins now, and that must therefore reach every known end.
    pub fn handle_lookup_sent(&mut self) {
        self.later.iter_mut().for_each(|log| log.seen = log.highest_end());
    }

    /// Counts what retention has taken of the present log, which no reader will come to soon. The
    /// log begins at `start` according to one node.
    pub fn observe_unread_start(&mut self, start: u64, by: &Observer<'_>, now: Millis) {
        let (log, position) = match &mut self.read {
            Some(read) if read.ending.is_none() => (Some(read), self.position),
            Some(read) if !read.is_closed => return,
            _ => (self.later.last_mut(), 0),
        };
        let Some(log) = log.filter(|it| by.confirms_start(&it.known(self.partition), start)) else {
            return;
        };
        if let Some(loss) = log.loss(LossCause::Expired, log.missing_head(position, start), now) {
            let first =
                if log.reported.end == loss.first { log.reported.start } else { loss.first };
            log.reported = first..loss.end;
            log.raise_start(start);
            self.losses.push(loss);
        }
    }

    /// Closes the read log, which has ended for this `cause` unless the ledger knows another.
    /// `shown_end` is its end in a reply without a tie. Returns what it has taken along, once.
    pub fn close(&mut self, cause: LossCause, shown_end: u64, now: Millis) -> Option<LogLoss> {
        let log = self.read.as_mut()?;
        let cause = *log.ending.get_or_insert(cause);
        if std::mem::replace(&mut log.is_closed, true) {
            return None;
        }
        if cause.is_purge() {
            self.purged_at = Some(now);
        } else {
            log.proven = log.seen.max(shown_end);
        }
        if let Some((since, until)) = self.outage
            && until.unwrap_or(u64::MAX).saturating_sub(since) > MAX_UNSEEN_MICROS
        {
            self.losses.push(log.unknown_loss(cause, now));
        }
        let first = self.position.max(log.owed_from);
        let end = log.proven.max(log.earlier);
        let mut ends = log.ends_before_outages.iter().copied();
        let before_hole = ends.find(|it| *it >= first && may_span_hole(*it..end));
        let loss = log.loss(cause, first..end, now)?;
        // The log may live on at the cluster to which the address led before.
        let proven = if cause == LossCause::Displaced { 0 } else { log.proven };
        let certain_end = proven.min(before_hole.unwrap_or(end)).max(first);
        Some(LogLoss { certain_end, ..loss })
    }

    /// Closes all later logs, because no topic has the name any more.
    pub fn close_later_logs(&mut self, now: Millis) {
        self.file_polled_log(None);
        for log in std::mem::take(&mut self.later) {
            self.close_later_log(&log, LossCause::Deleted, now);
        }
    }

    fn close_later_log(&mut self, log: &Log, cause: LossCause, now: Millis) {
        self.ended_until = self.ended_until.max(log.newest_time());
        let Some(mut loss) = log.loss(cause, log.owed_from..log.highest_end(), now) else { return };
        // A purge may have left the messages that the read log had, and an older topic may live
        // on at another cluster.
        let is_successor = self.read.as_ref().is_none_or(|read| log.topic > read.topic);
        let may_return = cause == LossCause::Displaced
            || (cause == LossCause::Replaced && log.topic < self.newest_topic);
        // The second of two logs in one partition may have been a lagging view of the first.
        let is_second = self
            .losses
            .iter()
            .any(|it| (it.topic, it.partition, it.cause) == (log.topic, log.partition, cause));
        let is_certain = is_successor && !may_return && !is_second && !cause.is_purge();
        if is_certain && !may_span_hole(loss.offsets()) {
            // A poll names no topic, so its end may be that of the next one.
            loss.certain_end = log.seen.max(log.shown).max(loss.first);
        }
        self.losses.push(loss);
    }

    /// Drops the read log, because its reader will begin again. The later logs stay.
    pub fn end_reading(&mut self, now: Millis) {
        let loss = self.balance().ending.and_then(|cause| self.close(cause, 0, now));
        self.losses.extend(loss);
        self.leave_read_log();
    }

    /// Forgets all that describes the read log and the position in it.
    fn leave_read_log(&mut self) {
        let left = std::mem::replace(self, Ledger::new(self.partition));
        self.later = left.later;
        self.polled = left.polled;
        self.losses = left.losses;
        self.ended_until = left.ended_until.max(left.read.map_or(0, |log| log.newest_time()));
        self.newest_topic = left.newest_topic;
        self.purged_at = left.purged_at;
    }

    /// Makes the present log the read one, so that all before it have ended. `row` is its latest
    /// lookup, and it has no message below `start`. Returns the loss of those that were owed.
    pub fn begin_reading(
        &mut self,
        topic_created_at: u64,
        row: Option<PartitionInfo>,
        start: u64,
        now: Millis,
    ) -> Option<LogLoss> {
        if row.is_none() {
            self.close_later_logs(now);
        }
        self.begin_present_log(topic_created_at, row, start, now)
    }

    fn begin_present_log(
        &mut self,
        topic_created_at: u64,
        row: Option<PartitionInfo>,
        start: u64,
        now: Millis,
    ) -> Option<LogLoss> {
        self.file_polled_log(row.map(|row| (topic_created_at, row.created_at)));
        let present = self.later.pop_if(|log| log.topic == topic_created_at);
        for log in std::mem::take(&mut self.later) {
            self.close_later_log(&log, LossCause::Shortened, now);
        }
        let mut log = present.unwrap_or_else(|| Log::new(topic_created_at, 0, 0));
        // A node that lags may still show a former partition.
        if let Some(row) = row.filter(|row| Some(row.created_at) >= log.partition) {
            log.enter(&row);
        }
        let head = log.loss(LossCause::Expired, log.missing_head(0, start), now).map(|head| {
            // The same partition may have kept messages that were copied before.
            let is_new = self.read.as_ref().is_some_and(|former| log.is_newer_than(former));
            let has_hole = is_first_after_crash(start) || may_span_hole(head.offsets());
            LogLoss { certain_end: if is_new && !has_hole { head.end } else { head.first }, ..head }
        });
        self.leave_read_log();
        let owed_from = if log.owed_from == NOT_FIXED { 0 } else { log.owed_from };
        let read = Log { owed_from, earlier: log.highest_end(), probed: 0..0, ..log };
        self.read.insert(read).raise_start(start);
        self.newest_topic = self.newest_topic.max(topic_created_at);
        head
    }

    pub fn has_losses(&self) -> bool {
        !self.losses.is_empty()
    }

    /// Takes the losses that the owner has not been given otherwise, as far as each `is_due`.
    pub fn take_losses(&mut self, is_due: impl Fn(&LogLoss) -> bool) -> Vec<LogLoss> {
        let is_full = self.losses.len() > MAX_ITEMS;
        self.losses.extract_if(.., |loss| is_full || is_due(loss)).collect()
    }
}
