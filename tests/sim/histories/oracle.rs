//! Knows every log that the partition has had, and checks the copy and the reports against them.
//!
//! * No message is copied twice, out of order, from before the start or from another cluster.
//! * At rest, the copy has every message that a majority still has, unless the source has stopped.
//! * Any other message from the start of a log's copy on is copied or reported, if the mirror has
//!   passed it or has had [`NOTICE`] to learn of it.
//! * No certain loss counts a message that was copied, or that a majority still has.
//! * A lag of 0 is never dated after a message that is not copied.
//!
//! [`Excuses`], [`Oracle::is_countable`] and [`Life::resembles_kept_log`] have the exceptions.
//! Reports name no log, so losses are compared by their sums.

use std::collections::BTreeSet;

use crate::status::losses::{LossKind, LossLedger};

use crate::sim::histories::engine::{Engine, Report};

/// A running mirror learns of a message within this many microseconds, even if it cannot copy it.
pub const NOTICE: u64 = 12_000_000;

/// Identifies a message. Messages are numbered in the order of their first append.
pub type Serial = usize;

/// How a log has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Creation,
    Purge,
    /// A purge after which the previous log's messages from this offset on were appended again.
    Refill {
        from: usize,
    },
}

/// One log of the partition. Its times are in microseconds.
#[derive(Debug)]
struct Life {
    origin: Origin,
    began_at: u64,
    /// By offset, the message and the time of its append.
    messages: Vec<(Serial, u64)>,
    /// Retention has removed the offsets below this one.
    log_start: usize,
    /// The mirror does not answer for the offsets below this one.
    copy_start: usize,
    /// The mirror had saved `copy_start` before anything else happened.
    has_saved_start: bool,
    /// The mirror has had the time to learn of the offsets below this one.
    noticed_end: usize,
    /// The messages from this offset on are also those of another log.
    own_end: Option<usize>,
    /// Lookups have had the time to show that this is not the previous log.
    is_evident: bool,
    /// The end of the previous log, if a node that is cut off has kept it.
    kept_end: Option<usize>,
}

impl Life {
    fn new(origin: Origin, began_at: u64) -> Life {
        Life {
            origin,
            began_at,
            messages: Vec::new(),
            log_start: 0,
            copy_start: 0,
            has_saved_start: false,
            noticed_end: 0,
            own_end: matches!(origin, Origin::Refill { .. }).then_some(0),
            is_evident: false,
            kept_end: None,
        }
    }

    /// Whether the log may have been as long as the kept one at `time` or later. The nodes are
    /// compared by their offsets, so they then seem to have the same log.
    fn resembles_kept_log(&self, time: u64) -> bool {
        self.kept_end.is_some_and(|end| {
            self.messages.len() >= end && self.messages.get(end).is_none_or(|(_, at)| *at >= time)
        })
    }

    fn serials(&self, from: usize) -> impl Iterator<Item = Serial> {
        self.messages.iter().skip(from).map(|(serial, _)| *serial)
    }
}

/// The events that suspend a rule for the rest of a trial.
#[derive(Debug, Default)]
pub struct Excuses {
    /// The mirror may have forgotten messages that it has sent.
    pub may_repeat: bool,
    /// The mirror may have forgotten a report that it has made, or a copy of what it reports.
    pub may_overcount: bool,
    /// The mirror may have forgotten how far it has come, and so cannot count what it has missed.
    pub may_undercount: bool,
    /// A log that seemed new to the mirror had messages of the copy.
    pub has_false_new_log: bool,
    /// The policy or the operator has ordered that a new log is copied, whatever it holds.
    pub copies_any_log: bool,
}

#[derive(Debug)]
pub struct Oracle {
    engine: Engine,
    lives: Vec<Life>,
    copied: BTreeSet<Serial>,
    pub excuses: Excuses,
}

impl Oracle {
    pub fn new(engine: Engine, now: u64) -> Oracle {
        let lives = vec![Life::new(Origin::Creation, now)];
        Oracle { engine, lives, copied: BTreeSet::new(), excuses: Excuses::default() }
    }

    fn life(&self) -> &Life {
        self.lives.last().expect("a log")
    }

    fn life_mut(&mut self) -> &mut Life {
        self.lives.last_mut().expect("a log")
    }

    pub fn ended_logs(&self) -> usize {
        self.lives.len() - 1
    }

    /// The highest end that any log has had.
    pub fn longest_log(&self) -> usize {
        self.lives.iter().map(|life| life.messages.len()).max().unwrap_or(0)
    }

    /// The messages that a majority of the nodes has.
    pub fn held(&self) -> impl Iterator<Item = Serial> {
        self.life().serials(self.life().log_start)
    }

    pub fn is_copied(&self, serial: Serial) -> bool {
        self.copied.contains(&serial)
    }

    /// The offsets of the present log that can be copied, must be, and are not.
    pub fn backlog(&self) -> impl Iterator<Item = usize> {
        let life = self.life();
        let offsets = life.log_start.max(life.copy_start)..life.messages.len();
        offsets.filter(|offset| !self.is_copied(life.messages[*offset].0))
    }

    pub fn handle_append(&mut self, serial: Serial, now: u64) {
        self.life_mut().messages.push((serial, now));
    }

    pub fn handle_new_log(&mut self, origin: Origin, now: u64) {
        let mut life = Life::new(origin, now);
        if let Origin::Refill { from } = origin {
            // A complete refill equals the old log, so the copy may continue as it has begun.
            life.copy_start = if from == 0 { self.life().copy_start } else { 0 };
            self.life_mut().own_end.get_or_insert(from);
            // A backlog that is reported as lost may return in the new log.
            let has_backlog = self.backlog().next().is_some();
            self.excuses.may_overcount |= has_backlog;
            self.excuses.has_false_new_log = true;
            self.forget_noticed_messages();
        }
        self.lives.push(life);
    }

    /// Notes that a node has missed the latest purge, and keeps a log that ends at `end`.
    pub fn handle_missed_purge(&mut self, end: usize) {
        self.life_mut().kept_end = Some(end);
    }

    /// Notes that the operator has discarded the position. If it lay in the present log, the mirror
    /// cannot count what has expired beyond it.
    pub fn handle_reset(&mut self) {
        self.excuses.may_undercount |= self.has_begun(self.life()) && self.life().log_start > 0;
    }

    /// Notes that the mirror has saved where its copy starts.
    pub fn handle_saved_start(&mut self, starts_at_latest: bool) {
        let life = self.life_mut();
        life.has_saved_start = true;
        life.copy_start = if starts_at_latest { life.messages.len() } else { life.log_start };
    }

    pub fn handle_retention(&mut self, log_start: usize) {
        self.life_mut().log_start = log_start;
        if !self.has_begun(self.life()) {
            self.life_mut().copy_start = log_start.max(self.life().copy_start);
            // A new log that is trimmed up to the position looks like the old one.
            self.forget_noticed_messages();
        }
    }

    /// Notes that the mirror has been able to ask a healthy upstream from `since` until `now`.
    pub fn handle_watching(&mut self, since: u64, now: u64) {
        let previous_end = self.lives.iter().rev().nth(1).map_or(0, |life| life.noticed_end);
        let life = self.life_mut();
        if since.max(life.began_at) + NOTICE <= now {
            life.noticed_end = life.messages.partition_point(|(_, at)| at + NOTICE <= now);
            life.is_evident |=
                life.origin == Origin::Creation || life.messages.len() < previous_end;
        }
    }

    /// Notes that status has counted the whole present log in its lag.
    pub fn handle_shown_lag(&mut self) {
        let life = self.life_mut();
        life.noticed_end = life.messages.len();
    }

    /// Only a plain mirror saves its backlog, and only that of the log that it copies.
    pub fn handle_kill(&mut self) {
        let copying = self.lives.iter().rposition(|life| self.has_begun(life));
        let saved = copying.filter(|_| self.engine == Engine::Plain).map_or(0, |index| index + 1);
        self.lives[saved..].iter_mut().for_each(|life| life.noticed_end = 0);
    }

    pub fn forget_noticed_messages(&mut self) {
        self.lives.iter_mut().for_each(|life| life.noticed_end = 0);
    }

    /// Checks the next message of the destination.
    pub fn handle_copy(&mut self, serial: Serial) {
        let is_newest = self.copied.last() < Some(&serial);
        let is_first_copy = self.copied.insert(serial);
        let Excuses { may_repeat, has_false_new_log, copies_any_log, .. } = self.excuses;
        if may_repeat || (has_false_new_log && copies_any_log) {
            return;
        }
        assert!(is_first_copy, "a message is copied twice: {}", self.describe(serial));
        // A refill may have older messages than the copy began with.
        if self.lives.iter().all(|life| life.own_end.is_none()) {
            assert!(is_newest, "a message is copied out of order: {}", self.describe(serial));
            let is_unwanted = self.unwanted().any(|it| it == serial);
            assert!(
                !is_unwanted,
                "a message before the start is copied: {}",
                self.describe(serial)
            );
        }
    }

    pub fn check_lag(&self, report: &Report) {
        if let (Some(0), Some(as_of), Some(offset)) =
            (report.lag, report.lag_as_of, self.backlog().next())
            && !self.life().resembles_kept_log(as_of)
        {
            let (serial, appended_at) = self.life().messages[offset];
            let message = self.describe(serial);
            assert!(as_of <= appended_at, "a lag of 0 hides {message}: {:?}", report.condition);
        }
    }

    pub fn check_certain_losses(&self, ledger: &LossLedger) {
        let certain = ledger.losses.iter().filter(|loss| loss.kind != LossKind::Suspected);
        let reported: u64 = certain.map(|loss| loss.count).sum();
        if reported == 0 || self.excuses.may_overcount {
            return;
        }
        let lost = self.missing(self.lives.iter().flat_map(|life| life.serials(0)));
        // A routed mirror counts a loss of unknown size as one message.
        let may_be_unknown =
            self.engine == Engine::Routed && (self.ended_logs() > 0 || self.life().log_start > 0);
        let unknown = if may_be_unknown { ledger.last_number } else { 0 };
        assert!(
            reported <= lost + unknown,
            "a false loss: {reported} are reported, {lost} are lost: {:?}",
            ledger.losses
        );
    }

    /// Checks a source that has had the time to catch up, and has not stopped.
    pub fn check_at_rest(&self, ledger: &LossLedger, report: Option<&Report>) {
        let backlog = Vec::from_iter(self.backlog());
        if let (Some(first), Some(last)) = (backlog.first(), backlog.last()) {
            let state = report.map(|it| (it.lag, &it.condition));
            let log = self.ended_logs();
            panic!("the copy lacks offsets {first} to {last} of log {log}: {state:?}");
        }
        let owed = self.missing((0..self.lives.len()).flat_map(|log| self.owed_messages(log)));
        let reported: u64 = ledger.losses.iter().map(|loss| loss.count).sum();
        assert!(
            reported >= owed || self.excuses.may_undercount,
            "a silent loss: {reported} of {owed} are reported"
        );
    }

    /// The messages of a log that the mirror must copy or report.
    fn owed_messages(&self, log: usize) -> impl Iterator<Item = Serial> {
        let life = &self.lives[log];
        let noticed_end = if self.is_countable(log) { life.noticed_end } else { 0 };
        let end = noticed_end.max(self.copied_end(life));
        life.serials(life.copy_start).take(end.saturating_sub(life.copy_start))
    }

    /// Whether the mirror can count a log's messages. Of a log that it has not begun to copy it may
    /// know only the lookups, in which a purge shows only if the next log is shorter.
    fn is_countable(&self, log: usize) -> bool {
        let life = &self.lives[log];
        let mut later = self.lives[log + 1..].iter();
        let next_seen = later.find(|later| later.is_evident || self.has_begun(later));
        let has_evident_end = next_seen.is_some_and(|later| later.is_evident);
        self.has_begun(life) || (life.is_evident && has_evident_end && life.own_end.is_none())
    }

    fn has_begun(&self, life: &Life) -> bool {
        life.has_saved_start || self.copied_end(life) > 0
    }

    /// The offset after the last message that can only have been copied from this log.
    fn copied_end(&self, life: &Life) -> usize {
        let own = &life.messages[..life.own_end.unwrap_or(life.messages.len())];
        own.iter().rposition(|(serial, _)| self.is_copied(*serial)).map_or(0, |offset| offset + 1)
    }

    /// The messages before the saved start.
    fn unwanted(&self) -> impl Iterator<Item = Serial> {
        let first = &self.lives[0];
        first.serials(0).take(if first.has_saved_start { first.copy_start } else { 0 })
    }

    /// How many of these messages are neither in the copy nor upstream.
    fn missing(&self, serials: impl Iterator<Item = Serial>) -> u64 {
        let mut missing: BTreeSet<Serial> = serials.filter(|it| !self.is_copied(*it)).collect();
        self.held().for_each(|serial| _ = missing.remove(&serial));
        missing.len() as u64
    }

    fn describe(&self, serial: Serial) -> String {
        let mut places = self.lives.iter().enumerate().filter_map(|(log, life)| {
            let offset = life.serials(0).position(|it| it == serial)?;
            Some(format!("offset {offset} of log {log}"))
        });
        places.next_back().expect("a message that was written")
    }
}
