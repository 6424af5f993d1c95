//! Tells the logs of one partition apart by the append times of their messages.
//!
//! A purge keeps the creation times, so a lookup cannot tell growth from a purge that more messages
//! have followed. Every poll that returns a message can, because append times rise with the
//! offsets: a newer message at an old offset belongs to another log. A lagging node cannot return
//! such a message, so it counts whichever node has answered. A server's clock can go back at a
//! restart, so a log's last landmark is also its newest one.
//!
//! While nobody reads, the ledger's owner *probes* a log whenever a lookup shows other offsets. It
//! polls the *head* of the log, which is its first message, or the anchor of the read log.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Ledger, Log, LossCause};
use crate::iggy_wire::PartitionInfo;
use crate::ingest::iggy::log_identity::{Ending, KnownLog, Observation, Observer, ShownLog};
use crate::statefile::witness::{AppendTime, Witness};
use crate::time::Millis;

/// A new log may have the length of the old one, so a log is also probed at this interval.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The interval while the node lacks messages that another one may have.
const UNCONFIRMED_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The messages with the lowest and the highest offset that polls have shown of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Landmarks {
    pub first: AppendTime,
    pub last: AppendTime,
}

impl Landmarks {
    /// Whether the message belongs to a newer log.
    pub fn precede(self, message: AppendTime) -> bool {
        [self.first, self.last].iter().any(|it| it.rules_out(message.offset, message.micros))
    }

    /// Whether the message belongs to an older log, or was appended after the clock went back.
    fn follow(self, message: AppendTime) -> bool {
        message.rules_out(self.first.offset, self.first.micros)
    }
}

impl Log {
    pub(super) fn add_landmark(&mut self, message: AppendTime) {
        let known = self.landmarks.get_or_insert(Landmarks { first: message, last: message });
        if message.offset < known.first.offset {
            known.first = message;
        }
        if message.offset >= known.last.offset && message.micros >= known.last.micros {
            known.last = message;
        }
    }

    /// Takes a message of this log, and the `end` in its reply.
    fn add_message(&mut self, message: AppendTime, end: u64) {
        self.add_landmark(message);
        self.earlier = self.earlier.max(end);
    }

    /// Takes what polls have shown of this log while it had no landmarks.
    pub(super) fn absorb(&mut self, polled: &Log) {
        self.landmarks = polled.landmarks;
        self.earlier = self.earlier.max(polled.earlier);
    }

    fn precedes(&self, message: AppendTime) -> bool {
        self.landmarks.is_some_and(|it| it.precede(message))
    }

    /// Whether this log had lost the message at `offset` before any poll could show an earlier one.
    /// Only its start then tells it from a log that has this message.
    pub(super) fn has_begun_above(&self, offset: u64) -> bool {
        let start = self.start.max(self.emptied_at);
        offset < start && self.landmarks.is_none_or(|it| it.first.offset >= start)
    }

    /// Returns whether the log must be probed, once for each range of offsets in a lookup.
    fn poll_probe(&mut self, row: &PartitionInfo) -> bool {
        let offsets = row.start()..row.end();
        std::mem::replace(&mut self.probed, offsets.clone()) != offsets && offsets.end > 0
    }

    /// Whether this log has taken the place of the `former` one in the same partition.
    pub(super) fn succeeds(&self, former: &Log) -> bool {
        self.is_in_partition_of(former)
            && self.landmarks.is_some_and(|it| former.precedes(it.first))
    }

    /// The append time of the newest message that is known.
    pub(super) fn newest_time(&self) -> u64 {
        self.landmarks.map_or(0, |it| it.last.micros)
    }
}

impl Ledger {
    /// Makes the probes due whose interval has passed. One purge is often followed by another, so
    /// each lookup is followed by a probe until the reader has closed a log that has ended.
    pub(super) fn renew_probes(&mut self, now: Millis) {
        if self.read.as_ref().is_some_and(|log| log.ending.is_some() && !log.is_closed) {
            self.later.iter_mut().for_each(|log| log.probed = 0..0);
        }
        for log in self.read.iter_mut().chain(&mut self.later) {
            if now >= *log.probe_again_at.get_or_insert(now + PROBE_INTERVAL) {
                log.probe_again_at = None;
                log.probed = 0..0;
            }
        }
    }

    /// Returns whether the head of the present log must be polled. A lookup has shown this `row`.
    pub fn poll_head(&mut self, row: &PartitionInfo) -> bool {
        let read = self.read.as_mut().filter(|_| row.end() != self.position);
        self.later.last_mut().or(read).is_some_and(|log| log.poll_probe(row))
    }

    /// Returns whether the anchor must be polled. It shows whether the backlog in this `row` is the
    /// read log's, and whether a log that was too short for a while is still the same.
    pub fn poll_anchor(&mut self, row: &PartitionInfo) -> bool {
        let Some(log) = self.read.as_mut().filter(|log| !log.is_closed) else { return false };
        let has_anchor = self.position > 0 && log.landmarks.is_some();
        let is_undecided = match log.ending {
            None => row.end() > self.position || log.owed_end() > self.position,
            Some(LossCause::Shortened) if has_anchor => row.end() >= self.position,
            Some(LossCause::Shortened) => log.owed_end() > self.position,
            Some(_) => false,
        };
        is_undecided && log.poll_probe(row)
    }

    /// Whether a poll has shown a log whose topic only the next lookup can name.
    pub fn awaits_lookup(&self) -> bool {
        self.polled.is_some()
    }

    /// Whether a message has shown that the partition of the read log has a newer one.
    pub(super) fn is_succeeded(&self) -> bool {
        let mut others = self.later.iter().chain(&self.polled);
        self.read.as_ref().is_some_and(|read| others.any(|log| log.succeeds(read)))
    }

    /// Takes the `end` that has come with a message of the present later log. If the head is the
    /// same and the log is shorter, upstream has lost its tail.
    fn observe_later_tail(&mut self, message: AppendTime, end: u64, by: &Observer, now: Millis) {
        let Some(log) = self.later.last_mut().filter(|_| by.may_counts_lag) else { return };
        if log.landmarks.is_some_and(|it| it.first == message) && !by.may_be_behind() {
            self.losses.extend(log.loss(LossCause::Cut, end.max(log.owed_from)..log.seen, now));
            log.limit_to(end);
        }
    }

    /// Takes the reply to any poll. `witness` is that of the reader's position.
    pub fn observe_reply(
        &mut self,
        shown: ShownLog,
        witness: Witness,
        by: &Observer<'_>,
        now: Millis,
    ) {
        if !by.confirms_head(self.partition, shown) {
            let logs = self.read.iter_mut().chain(&mut self.later);
            logs.for_each(|log| log.probe_again_at = Some(now + UNCONFIRMED_PROBE_INTERVAL));
        }
        let Some(first) = shown.first.filter(|it| it.appended_at > 0) else { return };
        let message = first.append_time();
        self.file_ends_before(message);
        self.add_loose_end(message, shown.end);
        if let Some(read) = &mut self.read {
            witness.appended.into_iter().for_each(|it| read.add_landmark(it));
        }
        if let Some(read) = self.read_log_with(message) {
            read.add_message(message, shown.end);
        } else if by.may_be_behind() && self.is_of_ended_log(message) {
            // The node still has a log that has ended, so what its lookup showed was no new log.
            self.later.pop_if(|log| log.landmarks.is_none() && by.may_show_ended_log());
        } else if !self.later.is_empty() {
            self.observe_later_message(message, shown.end, now);
            self.observe_later_tail(message, shown.end, by, now);
        } else if !contradicts(witness, shown) || self.read.iter().any(|it| it.precedes(message)) {
            self.observe_message(message, shown.end, now);
        }
    }

    /// The read log, if this message continues it and is older than the partition that has replaced
    /// it. A later lookup has then overtaken the reply.
    fn read_log_with(&mut self, message: AppendTime) -> Option<&mut Log> {
        let read = self.read.as_mut().filter(|read| !read.is_closed)?;
        let last = read.landmarks?.last;
        let replaced_at = self.later.iter().find(|log| log.is_newer_than(read))?.partition?;
        let is_in_time = (last.micros..replaced_at).contains(&message.micros);
        (is_in_time && message.offset >= last.offset && !read.precedes(message)).then_some(read)
    }

    /// Whether the message is too old for the present log.
    fn is_of_ended_log(&self, message: AppendTime) -> bool {
        let present = self.later.last().or(self.polled.as_ref()).or(self.read.as_ref());
        let succeeded = self.read.as_ref().filter(|_| self.is_succeeded());
        present.and_then(|log| log.landmarks).is_some_and(|it| it.follow(message))
            || message.micros <= self.ended_until.max(succeeded.map_or(0, Log::newest_time))
    }

    /// Takes a message while no lookup has shown a later log. A poll names no topic, so a message
    /// that the landmarks of the read log do not cover is kept apart until the next lookup.
    pub(super) fn observe_message(&mut self, message: AppendTime, end: u64, now: Millis) {
        let Some(read) = &mut self.read else { return };
        if self.position == 0 && read.has_begun_above(message.offset) {
            self.losses.extend(read.loss(
                LossCause::Rewritten,
                read.owed_from..read.emptied_at,
                now,
            ));
            read.owed_from = 0;
            read.start = 0;
            read.emptied_at = 0;
        }
        if let Some(former) = self.polled.take_if(|log| log.precedes(message)) {
            match read.landmarks {
                None => read.absorb(&former),
                Some(_) => {
                    self.losses.extend(former.loss(LossCause::Rewritten, 0..former.earlier, now))
                }
            }
        }
        match read.landmarks {
            Some(known) if !known.precede(message) && message.offset <= known.last.offset => {
                read.add_message(message, end)
            }
            Some(known) if !known.precede(message) && self.polled.is_none() => {}
            _ => self.polled.get_or_insert_with(|| read.successor()).add_message(message, end),
        }
    }

    /// Takes a message of the present later log, or of one that has taken its place.
    pub(super) fn observe_later_message(&mut self, message: AppendTime, end: u64, now: Millis) {
        let Some(mut present) = self.later.pop() else { return };
        let differs = |it: Landmarks| it.first.offset == message.offset && it.first != message;
        let is_below_start = present.has_begun_above(message.offset);
        if present.precedes(message) || is_below_start || present.landmarks.is_some_and(differs) {
            let mut next = present.successor();
            // The latest lookup has already shown the next log, unless that one is shorter.
            if end >= present.seen {
                next.seen = present.seen;
                present.limit_to(present.earlier);
            }
            self.close_later_log(&present, LossCause::Rewritten, now);
            present = next;
        }
        present.add_message(message, end);
        let has_ended =
            |log: &mut Log| present.succeeds(log) || log.has_begun_above(message.offset);
        for log in Vec::from_iter(self.later.extract_if(.., has_ended)) {
            self.close_later_log(&log, LossCause::Rewritten, now);
        }
        self.later.push(present);
    }

    /// Files the log that only polls have shown. It is in the topic and the partition with these
    /// creation times, unless its messages are older than they are.
    pub(super) fn file_polled_log(&mut self, created_at: Option<(u64, u64)>) {
        let Some(mut log) = self.polled.take() else { return };
        if let Some((topic, partition)) = created_at.filter(|(_, it)| *it <= log.newest_time()) {
            log.topic = topic;
            log.partition = Some(partition);
        }
        match &mut self.read {
            Some(read) if read.landmarks.is_none() && log.is_in_partition_of(read) => {
                read.absorb(&log)
            }
            _ => self.later.push(log),
        }
    }

    /// Moves the present later log to the newer partition of a lookup, if its messages are too new
    /// for any other. A poll has then taken that partition for a purged log. An older topic stays
    /// apart, because it is one of another cluster.
    pub(super) fn refile_later_log(&mut self, topic: u64, row: &PartitionInfo) {
        if let Some(log) = self.later.last_mut()
            && log.topic >= self.newest_topic
            && log.partition.is_some_and(|known| known < row.created_at)
            && log.landmarks.is_some_and(|known| known.first.micros >= row.created_at)
        {
            log.topic = topic;
            log.partition = Some(row.created_at);
            log.seen = 0;
        }
    }

    /// Gives a landmark to a read log of which no message was seen, if the cluster has messages
    /// below its start. Whatever the read log had there was older.
    pub(super) fn date_unseen_log(&mut self, by: &Observer<'_>) {
        let Some(read) = self.read.as_mut().filter(|log| log.landmarks.is_none()) else { return };
        let later = self.later.last().filter(|log| log.is_in_partition_of(read));
        let Some(head) = later.and_then(|log| Some(log.landmarks?.first)) else { return };
        // Each node trims by itself, and only `start` is confirmed by a majority.
        let start = if by.may_lag { read.start } else { read.start.max(read.emptied_at) };
        let witness = Witness { start, ..Witness::default() };
        if head.offset < start && by.shows_fall(&KnownLog { witness, ..read.known(self.partition) })
        {
            read.add_landmark(AppendTime { offset: start - 1, micros: head.micros - 1 });
        }
    }

    /// Takes the reply to a poll of the head, which may also confirm the end of the read log.
    pub fn observe_head(
        &mut self,
        shown: ShownLog,
        witness: Witness,
        by: &Observer<'_>,
        now: Millis,
    ) {
        self.observe_reply(shown, witness, by, now);
        let Some(head) = shown.first.filter(|_| self.later.is_empty()) else { return };
        let is_believed = !by.may_show_ended_log();
        if contradicts(witness, shown) || self.is_succeeded() {
            if is_believed {
                self.observe_other_log(shown.end);
            }
            return;
        } else if !is_believed && self.is_of_ended_log(head.append_time()) {
            return;
        }
        let read = self.read.as_mut().filter(|log| log.ending.is_none() && shown.end >= log.seen);
        let Some(log) = read else { return };
        log.earlier = log.earlier.max(shown.end);
        // The end that comes with a known message is that of the read log at any node.
        if is_believed || log.landmarks.is_some_and(|it| it.first == head.append_time()) {
            log.seen = shown.end;
        }
        // An old head rules out a purge, but not a tail that was lost during an outage.
        let is_old = witness.appended.is_some_and(|known| head.offset <= known.offset);
        if is_believed && is_old && self.outage.is_none() {
            self.observe_poll(shown.end, by, now);
        }
    }
}

fn contradicts(witness: Witness, shown: ShownLog) -> bool {
    let known = KnownLog { witness, ..KnownLog::default() };
    matches!(known.compare(&Observation::Poll(shown)), Some(Ending::Rewritten(_)))
}
