//! Knows every log that the partition has had, and holds the copy and the reports to the equation
//!
//! ```text
//! seen - owed_from = copied + lost + waiting
//! ```
//!
//! `seen` comes from upstream's replies ([`Sightings`]), `copied` from the destination, and `lost`
//! and `waiting` from the losses and the lag that a user reads. `owed_from` follows the start
//! policy for the first log, and is 0 for every later one. Reports name no log, so only sums count.
//! `lost` lies between the certain losses and their sum with the suspected ones.
//!
//! A missing message has one of two excuses. It came and went between two looks, so that it is no
//! part of `seen`, or retention has hidden the end of its log ([`Oracle::hidden_position`]).
//! Besides, no message is copied twice, out of order or from before the start ([`Repeats`]).

use std::collections::BTreeSet;
use std::ops::Range;

use crate::status::Status;
use crate::status::losses::{LossKind, LossLedger};

use crate::sim::histories::engine::Report;
use crate::sim::sightings::{IDENTIFY_TIME, Look, Sightings};

/// A running daemon looks at a message within this many microseconds, even if it cannot copy it.
/// It has as long again to show the message in its lag or its losses.
pub const NOTICE: u64 = 12_000_000;

/// Identifies a message. Messages are numbered in the order of their first append.
pub type Serial = usize;

/// How a log has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The topic or the partition is a new one, which every lookup shows.
    Creation,
    Purge,
    /// Upstream has returned from a crash or a restore with a part of what it had.
    Recovery,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    offset: u64,
    serial: Serial,
    appended_at: u64,
}

/// The messages that a log has had. The offsets that a crash has skipped have no entry.
#[derive(Clone, Debug, Default)]
pub struct Content {
    entries: Vec<Entry>,
    /// Retention has removed the offsets below this one.
    log_start: u64,
    /// The number of offsets that crashes have skipped.
    skipped: u64,
}

impl Content {
    /// What a crash leaves, which keeps the offsets below `end` and then skips `skip` offsets.
    pub fn after_crash(mut self, end: u64, skip: u64) -> Content {
        self.entries.retain(|entry| entry.offset < end);
        self.skipped += skip;
        self
    }

    /// What a restore leaves of a log that a reply has shown as `expired` below this offset. A
    /// mirror does not go back to those messages, so they must still be reported as lost.
    pub fn after_restore(mut self, expired: u64) -> Content {
        let end = self.entries.last().map_or(0, |entry| entry.offset + 1);
        self.log_start = self.log_start.max(expired.min(end));
        self
    }

    fn held(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.offset >= self.log_start)
    }
}

/// One log of the partition. Its times are in microseconds.
#[derive(Debug)]
struct Life {
    /// The number of creations so far. Logs that differ in it have different creation times.
    creation: usize,
    began_at: u64,
    content: Content,
    /// The messages before this one were first written to earlier logs.
    first_serial: Serial,
    /// When retention has raised the start, and to which offset.
    trims: Vec<(u64, u64)>,
    /// The offset after the last message that was copied or unwanted when the log ended.
    final_position: u64,
}

impl Life {
    /// After a crash, no reply tells the offsets that retention has removed before the `first` look
    /// from skipped ones. Only a look at the log before the crash counts for them.
    fn untraceable_below(&self, first: Option<&Look>) -> u64 {
        let looked_at = first.map_or(self.began_at, |look| look.at);
        let trim = self.trims.iter().rfind(|(at, _)| *at <= looked_at && self.content.skipped > 0);
        trim.map_or(0, |(_, start)| *start)
    }
}

/// The events after which a mirror may send a message again. None excuses a missing message.
#[derive(Debug, Default)]
pub struct Repeats {
    /// The mirror may have forgotten messages that it has sent.
    pub may_repeat: bool,
    /// The mirror may have forgotten a report that it has made, or a copy of what it reports.
    pub may_overcount: bool,
    /// A log that seemed new to the mirror had messages of the copy.
    pub has_false_new_log: bool,
    /// The policy or the operator has ordered that a new log is copied, whatever it holds.
    pub copies_any_log: bool,
    /// The messages that a producer has written again, and that are therefore new ones.
    pub rewritten: BTreeSet<Serial>,
}

#[derive(Debug)]
pub struct Oracle {
    /// The mirror's `reset_grace`, in microseconds.
    grace: u64,
    lives: Vec<Life>,
    copied: BTreeSet<Serial>,
    /// The messages of the first log below `owed_from`.
    unwanted: BTreeSet<Serial>,
    /// The messages that a producer has written again, until they are copied again.
    awaiting_second_copy: BTreeSet<Serial>,
    /// The number of the newest message, plus one.
    written: usize,
    /// Whether an old message has been appended or restored after newer ones.
    has_returned_messages: bool,
    /// Whether upstream has returned from a crash or a restore.
    has_recovered: bool,
    /// The true losses that the logs do not show: uncopied messages that have returned in a later
    /// log, and the messages of other partitions.
    pub other_losses: u64,
    /// Whether the state directory was restored from a backup.
    pub has_restored_state: bool,
    pub repeats: Repeats,
}

impl Oracle {
    pub fn new(grace: u64, now: u64) -> Oracle {
        let content = Content::default();
        let first = Life {
            creation: 0,
            began_at: now,
            content,
            first_serial: 0,
            trims: Vec::new(),
            final_position: 0,
        };
        Oracle {
            grace,
            lives: vec![first],
            copied: BTreeSet::new(),
            unwanted: BTreeSet::new(),
            awaiting_second_copy: BTreeSet::new(),
            written: 0,
            has_returned_messages: false,
            has_recovered: false,
            other_losses: 0,
            has_restored_state: false,
            repeats: Repeats::default(),
        }
    }

    fn life(&self) -> &Life {
        self.lives.last().expect("a log")
    }

    fn life_mut(&mut self) -> &mut Life {
        self.lives.last_mut().expect("a log")
    }

    pub fn content(&self) -> &Content {
        &self.life().content
    }

    /// The start of the present log just before this time, or 0 if the mirror does not read it.
    pub fn start_before(&self, time: u64) -> u64 {
        let is_read = self.ended_logs() == 0 || self.has_position(self.life());
        let trim = self.life().trims.iter().rfind(|(at, _)| is_read && *at < time);
        trim.map_or(0, |(_, start)| *start)
    }

    /// Changes whenever the topic or the partition is replaced.
    pub fn creation(&self) -> usize {
        self.life().creation
    }

    pub fn ended_logs(&self) -> usize {
        self.lives.len() - 1
    }

    /// The most messages that any log has had.
    pub fn longest_log(&self) -> usize {
        self.lives.iter().map(|life| life.content.entries.len()).max().unwrap_or(0)
    }

    /// The messages that a majority of the nodes has.
    pub fn held(&self) -> impl Iterator<Item = Serial> {
        self.content().held().map(|entry| entry.serial)
    }

    pub fn is_copied(&self, serial: Serial) -> bool {
        self.copied.contains(&serial)
    }

    /// The offsets of the present log that can be copied, must be, and are not.
    pub fn backlog(&self) -> impl Iterator<Item = u64> {
        self.waiting().map(|entry| entry.offset)
    }

    pub fn handle_append(&mut self, offset: u64, serial: Serial, now: u64) {
        if serial < self.written {
            self.handle_return(serial);
        }
        self.awaiting_second_copy.extend(self.repeats.rewritten.get(&serial));
        self.written = self.written.max(serial + 1);
        self.life_mut().content.entries.push(Entry { offset, serial, appended_at: now });
    }

    /// Ends the present log, and begins one that has this `content`.
    pub fn handle_new_log(&mut self, origin: Origin, content: Content, now: u64) {
        let held = BTreeSet::from_iter(self.held());
        for entry in content.held().filter(|entry| !held.contains(&entry.serial)) {
            self.handle_return(entry.serial);
        }
        self.has_recovered |= origin == Origin::Recovery;
        self.repeats.has_false_new_log |= origin == Origin::Recovery;
        let position = self.position(self.life());
        self.life_mut().final_position = position;
        let creation = self.creation() + usize::from(origin == Origin::Creation);
        let trims = Vec::from_iter((content.log_start > 0).then_some((now, content.log_start)));
        self.lives.push(Life {
            creation,
            began_at: now,
            content,
            first_serial: self.written,
            trims,
            final_position: 0,
        });
    }

    /// A message that was gone is upstream again. Its loss may have been reported meanwhile.
    fn handle_return(&mut self, serial: Serial) {
        self.has_returned_messages = true;
        self.other_losses += u64::from(!self.is_copied(serial));
    }

    /// Sets `owed_from` of the first log. The mirror lists the topic next.
    pub fn handle_first_listing(&mut self, starts_at_latest: bool) {
        let content = self.content();
        let owed_from = if starts_at_latest { u64::MAX } else { content.log_start };
        let earlier = content.entries.iter().filter(|entry| entry.offset < owed_from);
        self.unwanted = earlier.map(|entry| entry.serial).collect();
    }

    pub fn handle_retention(&mut self, log_start: u64, now: u64) {
        // A restored state may not have compared the copies of these messages yet.
        self.repeats.may_overcount |= self.has_restored_state;
        let life = self.life_mut();
        life.content.log_start = log_start;
        life.trims.push((now, log_start));
    }

    /// Checks the next message of the destination.
    pub fn handle_copy(&mut self, serial: Serial) {
        let is_newest = self.copied.last() < Some(&serial);
        let is_first_copy = self.copied.insert(serial);
        self.awaiting_second_copy.remove(&serial);
        let Repeats { may_repeat, has_false_new_log, copies_any_log, .. } = self.repeats;
        let is_rewritten = self.repeats.rewritten.contains(&serial);
        if may_repeat || is_rewritten || (has_false_new_log && copies_any_log) {
            return;
        }
        assert!(is_first_copy, "a message is copied twice: {}", self.describe(serial));
        // A log that has returned from a crash may count as a later one, which is owed from 0.
        let is_owed_again = self.has_recovered && self.unwanted.contains(&serial);
        if !self.has_returned_messages && !is_owed_again {
            assert!(is_newest, "a message is copied out of order: {}", self.describe(serial));
            assert!(
                !self.unwanted.contains(&serial),
                "a message before the start is copied: {}",
                self.describe(serial)
            );
        }
    }

    /// Checks a daemon that has been able to ask a healthy upstream from `since` until `now`. The
    /// equation would hold for a mirror that never looks, so this also requires the looks.
    pub fn check_watching(
        &self,
        sightings: &Sightings,
        ledger: &LossLedger,
        report: Option<&Report>,
        Range { start: since, end: now }: Range<u64>,
    ) {
        if now < since.max(self.life().began_at) + NOTICE {
            return;
        }
        let seen = sightings.seen(self.ended_logs(), u64::MAX).max(sightings.latest_end());
        if let Some(entry) = self.waiting().find(|entry| entry.offset >= seen) {
            let message = self.describe(entry.serial);
            assert!(now < entry.appended_at + NOTICE, "nobody looks at {message}: {report:?}");
        }
        if let Some(lag) = report.and_then(|report| report.lag) {
            let uncopied = self.uncopied(sightings, now - NOTICE).len() as u64;
            let lost = total(ledger);
            assert!(
                uncopied <= lost + lag,
                "too few losses: {lost} are lost and {lag} wait, of {uncopied}: {report:?}"
            );
        }
    }

    /// Checks a lag of 0, on which a cutover relies. The daemon has been running `since` that time.
    pub fn check_lag(
        &self,
        sightings: &Sightings,
        ledger: &LossLedger,
        report: &Report,
        since: u64,
    ) {
        let (Some(0), Some(as_of)) = (report.lag, report.lag_as_of) else { return };
        if let Some(entry) = self.waiting().next() {
            let message = self.describe(entry.serial);
            // A restored message has been upstream only since the restore.
            let held_since = entry.appended_at.max(self.life().began_at);
            assert!(as_of <= held_since, "a lag of 0 hides {message}: {report:?}");
        }
        // The report of an ended log may wait for the news of a rename, or for a majority.
        let due_at = since.max(self.life().began_at) + NOTICE;
        if report.condition.status == Status::Running && as_of > due_at {
            let uncopied = self.uncopied(sightings, as_of).len() as u64;
            let lost = total(ledger);
            assert!(uncopied <= lost, "too few losses: {lost} of {uncopied}, beside a lag of 0");
        }
    }

    /// Checks that no certain loss counts a message that was copied or that a majority still has.
    pub fn check_certain_losses(&self, ledger: &LossLedger) {
        let certain = ledger.losses.iter().filter(|loss| loss.kind != LossKind::Suspected);
        let reported: u64 = certain.map(|loss| loss.count).sum();
        if reported > 0 && !self.repeats.may_overcount {
            let most = self.most_lost();
            assert!(reported <= most, "a false loss: {reported} of {most}: {:?}", ledger.losses);
        }
    }

    /// Whether every message that was seen is copied, reported, or still upstream.
    pub fn is_balanced(&self, sightings: &Sightings, ledger: &LossLedger) -> bool {
        total(ledger) >= self.least_lost(sightings)
    }

    /// Checks the losses of a source that has had the time to judge. It may be paused or stopped.
    pub fn check_balance(&self, sightings: &Sightings, ledger: &LossLedger) {
        let reported = total(ledger);
        let least = self.least_lost(sightings);
        assert!(reported >= least, "too few losses: {reported} of {least}: {:?}", ledger.losses);
    }

    /// Checks that nothing waits in a running source that has had the time to catch up.
    pub fn check_caught_up(&self, report: Option<&Report>) {
        let backlog = Vec::from_iter(self.backlog());
        if let (Some(first), Some(last)) = (backlog.first(), backlog.last()) {
            let log = self.ended_logs();
            panic!("the copy lacks offsets {first} to {last} of log {log}: {report:?}");
        }
        let lag = report.and_then(|report| report.lag);
        assert_eq!(lag, Some(0), "nothing waits: {report:?}");
    }

    fn is_outstanding(&self, serial: Serial) -> bool {
        !self.is_copied(serial) && !self.unwanted.contains(&serial)
    }

    fn waiting(&self) -> impl Iterator<Item = &Entry> {
        self.content().held().filter(|entry| self.is_outstanding(entry.serial))
    }

    /// The offset after the last message of a log that is copied or unwanted.
    fn position(&self, life: &Life) -> u64 {
        let is_passed = |serial: Serial| {
            let is_due = serial < life.first_serial && self.awaiting_second_copy.contains(&serial);
            !self.is_outstanding(serial) && !is_due
        };
        let last = life.content.entries.iter().rfind(|entry| is_passed(entry.serial));
        last.map_or(0, |entry| entry.offset + 1)
    }

    /// Whether the mirror has had a position in this log. A message that an earlier log had too
    /// does not show that.
    fn has_position(&self, life: &Life) -> bool {
        let mut own = life.content.entries.iter().filter(|it| it.serial >= life.first_serial);
        own.any(|entry| !self.is_outstanding(entry.serial))
    }

    /// `seen - owed_from - copied` of all logs, by the looks before `time`.
    fn uncopied(&self, sightings: &Sightings, time: u64) -> BTreeSet<Serial> {
        let mut owed: Vec<(usize, Range<u64>)> = Vec::new();
        let is_known =
            |log: &usize| !sightings.looks(*log).is_empty() || self.has_position(&self.lives[*log]);
        for log in (0..self.lives.len()).filter(is_known) {
            let mut owed_from = self.lives[log].untraceable_below(sightings.looks(log).first());
            if let Some((previous, offsets)) = owed.last_mut()
                && let Some(position) = self.hidden_position(sightings, *previous, log)
            {
                // To any observer this is one log, whose offsets from the position on are new.
                owed_from = owed_from.max(position).max(offsets.start);
                offsets.end = offsets.end.min(owed_from);
            }
            owed.push((log, owed_from..sightings.seen(log, time)));
        }
        let mut uncopied = BTreeSet::new();
        for (log, offsets) in owed {
            let entries = self.lives[log].content.entries.iter();
            let serials = entries.filter(|it| offsets.contains(&it.offset)).map(|it| it.serial);
            uncopied.extend(serials.filter(|serial| self.is_outstanding(*serial)));
        }
        uncopied
    }

    /// The mirror's position in the `previous` log, if retention has hidden that `log` is another.
    ///
    /// That needs the same creation time, and a start that has reached the position before any poll
    /// could compare a message. The log must also have regained the old length within the grace.
    fn hidden_position(&self, sightings: &Sightings, previous: usize, log: usize) -> Option<u64> {
        let old = &self.lives[previous];
        let new = &self.lives[log];
        // A restored state may have any position, once it has adopted the copies that it finds.
        let least = if self.has_restored_state { 1 } else { old.final_position };
        let (covered_at, start) = new.trims.iter().find(|(_, start)| *start >= least)?;
        let old_end = sightings.seen(previous, u64::MAX);
        let regrowth = new.content.entries.iter().find(|entry| entry.offset + 1 >= old_end);
        let reveals = |look: &Look| {
            let stays_short = regrowth.is_none_or(|it| it.appended_at > look.at + self.grace);
            let is_in_time = look.at + IDENTIFY_TIME <= *covered_at;
            (look.end < old_end && stays_short) || (look.has_messages && is_in_time)
        };
        let is_hidden = old.creation == new.creation && !sightings.looks(log).iter().any(reveals);
        is_hidden.then(|| self.position(old).max(if self.has_restored_state { *start } else { 0 }))
    }

    /// `seen - owed_from - copied - waiting`.
    fn least_lost(&self, sightings: &Sightings) -> u64 {
        self.count_gone(self.uncopied(sightings, u64::MAX))
    }

    /// The losses of an observer who has missed nothing. Once retention has removed the messages
    /// around skipped offsets, no reply shows that those had no message.
    fn most_lost(&self) -> u64 {
        let contents = || self.lives.iter().map(|life| &life.content);
        let serials = contents().flat_map(|it| &it.entries).map(|entry| entry.serial);
        let uncopied = serials.filter(|serial| !self.is_copied(*serial)).collect();
        let skipped: u64 = contents().filter(|it| it.log_start > 0).map(|it| it.skipped).sum();
        self.count_gone(uncopied) + self.other_losses + skipped
    }

    /// How many of these messages upstream no longer has.
    fn count_gone(&self, mut serials: BTreeSet<Serial>) -> u64 {
        self.held().for_each(|serial| _ = serials.remove(&serial));
        serials.len() as u64
    }

    fn describe(&self, serial: Serial) -> String {
        let mut places = self.lives.iter().enumerate().filter_map(|(log, life)| {
            let entry = life.content.entries.iter().find(|entry| entry.serial == serial)?;
            Some(format!("offset {} of log {log}", entry.offset))
        });
        places.next_back().expect("a message that was written")
    }
}

/// The number of messages that are reported as lost, certainly or not.
fn total(ledger: &LossLedger) -> u64 {
    ledger.losses.iter().map(|loss| loss.count).sum()
}
