//! Estimates one feed's lag from its reports: the age and size of its backlog, when it will have
//! caught up, and when retention will remove uncopied messages.
//!
//! A message was appended between the last report whose end offset did not include it and the first
//! report that did. This dates it by this host's clock. If the two reports are far apart, as after
//! a restart, the append time in the message is used instead. That time comes from the server's
//! clock, so it is limited to the interval between the reports.
//!
//! What a failover would lose needs an upper bound instead. A message was appended after the last
//! time at which upstream was seen to end before it.
//!
//! The *retention headroom* is the time until upstream deletes an uncopied message. That happens
//! when the message expires, or when the backlog fills the partition's share of `max_topic_size`.

use std::collections::VecDeque;
use std::time::Duration;

use super::write_rate::WriteRate;
use crate::iggy_wire::TopicInfo;
use crate::status::failover::{FailoverLoss, micros};
use crate::status::lag::{LagFigures, MIN_RATE_SPAN};
use crate::time::{Millis, Now, UnixMicros};

/// The rates of writing and of catching up are taken over this time.
const RATE_WINDOW: Duration = Duration::from_secs(30);
/// Reports that are further apart than this do not date the messages between them.
const PRECISION: Duration = Duration::from_secs(3);
/// The arrivals kept per feed. The last one then grows.
const MAX_ARRIVALS: usize = 32;

/// What a feed reports.
#[derive(Clone, Copy, Debug)]
pub(super) struct FeedSample {
    pub position: u64,
    pub end: u64,
    /// Upstream is connected, so `end` is current.
    pub is_current: bool,
    pub is_running: bool,
    /// Upstream had no message beyond `end` at this time. It is `None` unless the feed is copying.
    pub end_seen_at: Option<Millis>,
}

/// What a topic lookup tells about sizes and retention.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Retention {
    pub message_bytes: Option<f64>,
    expiry: Option<Duration>,
    /// A partition's share of the size limit.
    share: Option<u64>,
}

impl Retention {
    pub fn of(info: &TopicInfo) -> Retention {
        let set = |limit: u64| (limit != 0 && limit != u64::MAX).then_some(limit);
        Retention {
            message_bytes: mean(info.size, info.messages_count),
            expiry: set(info.message_expiry).map(Duration::from_micros),
            share: set(info.max_size).map(|it| it / u64::from(info.partitions_count.max(1))),
        }
    }
}

pub(super) fn mean(bytes: u64, messages: u64) -> Option<f64> {
    (bytes > 0 && messages > 0).then(|| bytes as f64 / messages as f64)
}

/// The result of a poll for the oldest uncopied message.
#[derive(Clone, Copy, Debug)]
pub(super) struct OldestMessage {
    /// The offset that was asked for.
    pub position: u64,
    /// `None` if no message is left, or it is too large to read.
    pub appended_at: Option<UnixMicros>,
    /// Upstream no longer has the message at `position`.
    pub is_gone: bool,
}

/// The messages from the previous arrival up to `end` were appended between two times.
#[derive(Clone, Copy, Debug)]
struct ArrivalWindow {
    end: u64,
    after: Option<Millis>,
    by: Millis,
    /// Upstream certainly had none of them at this time, whereas `after` is only that of a report.
    absent_at: Option<Millis>,
}

impl ArrivalWindow {
    fn is_precise(&self) -> bool {
        self.after.is_some_and(|after| self.by.since(after) <= PRECISION)
    }
}

/// The history of one feed's backlog. It is empty while the feed is caught up.
#[derive(Debug, Default)]
pub(super) struct BacklogHistory {
    latest: Option<FeedSample>,
    /// When the end was last current.
    current_at: Option<Millis>,
    /// The latest [`FeedSample::end_seen_at`].
    end_seen_at: Option<Millis>,
    write_rate: Option<WriteRate>,
    arrivals: VecDeque<ArrivalWindow>,
    window: VecDeque<(Millis, FeedSample)>,
    oldest: Option<OldestMessage>,
}

impl BacklogHistory {
    pub fn handle_sample(&mut self, now: Millis, sample: FeedSample) {
        if self.latest.is_some_and(|it| sample.position < it.position) {
            // The history of the messages below the old position is not kept.
            *self = BacklogHistory::default();
        }
        self.measure_writes(now, sample);
        self.latest = Some(sample);
        while self.arrivals.pop_front_if(|it| it.end <= sample.position).is_some() {}
        if sample.end <= sample.position {
            self.arrivals.clear();
            self.window.clear();
            self.oldest = None;
        } else {
            self.record(now, sample);
        }
        if sample.is_current {
            self.current_at = Some(now);
        }
        self.end_seen_at = self.end_seen_at.max(sample.end_seen_at);
    }

    fn measure_writes(&mut self, now: Millis, sample: FeedSample) {
        // Lookups keep the end of a feed current while it does not poll, but they do not date it.
        let is_looked_up = self.latest.is_some_and(|latest| latest.end < sample.end)
            || (sample.is_current && sample.end_seen_at.is_none());
        let polled_at = sample.end_seen_at.filter(|at| Some(*at) > self.end_seen_at);
        if let Some(at) = polled_at.or(is_looked_up.then_some(now)) {
            let rate = self.write_rate.get_or_insert(WriteRate::new(at, sample.end));
            rate.handle_end(at, sample.end);
        }
    }

    /// Returns `None` until the destination has everything that upstream had at some known time.
    pub fn failover_loss(&self) -> Option<FailoverLoss> {
        let sample = self.latest?;
        let rate = self.write_rate?;
        let copied_until = self.arrivals.front().map_or(self.end_seen_at, |it| it.absent_at)?;
        Some(FailoverLoss {
            copied_until: micros(copied_until),
            messages: sample.end.saturating_sub(sample.position),
            counted_at: micros(rate.seen_at()),
            messages_per_hour: rate.messages_per_hour(),
        })
    }

    fn record(&mut self, now: Millis, sample: FeedSample) {
        let is_full = self.arrivals.len() == MAX_ARRIVALS;
        let end = sample.end;
        let after = self.current_at;
        let absent_at = self.end_seen_at;
        match self.arrivals.back_mut() {
            Some(last) if end <= last.end => {}
            Some(last) if is_full => (last.end, last.by) = (end, now),
            _ => self.arrivals.push_back(ArrivalWindow { end, after, by: now, absent_at }),
        }
        if !sample.is_current {
            self.window.clear();
        } else if self.window.back().is_none_or(|(at, _)| now.since(*at) >= MIN_RATE_SPAN) {
            self.window.push_back((now, sample));
        }
        while self.window.pop_front_if(|(at, _)| now.since(*at) > RATE_WINDOW).is_some() {}
    }

    /// Whether there is a backlog, and upstream can be asked about it.
    pub fn can_measure(&self) -> bool {
        self.latest.is_some_and(|it| it.is_current) && !self.arrivals.is_empty()
    }

    /// The offset of the oldest uncopied message, if only its append time can date it.
    pub fn undated(&self) -> Option<u64> {
        let position = self.latest?.position;
        let first = self.arrivals.front()?;
        let is_dated = first.is_precise() || self.oldest.is_some_and(|it| it.position == position);
        (!is_dated).then_some(position)
    }

    pub fn handle_oldest(&mut self, oldest: OldestMessage) {
        self.oldest = (!self.arrivals.is_empty()).then_some(oldest);
    }

    pub fn figures(&self, now: Now, retention: Retention) -> LagFigures {
        let Some(sample) = self.latest else { return LagFigures::default() };
        let lag = sample.end.saturating_sub(sample.position) as f64;
        if self.arrivals.is_empty() {
            return if sample.is_current { LagFigures::CAUGHT_UP } else { LagFigures::default() };
        }
        let age = self.age(now);
        let rates = self.rates(now.mono, sample);
        let expires = retention.expiry.zip(age).map(|(expiry, age)| expiry.saturating_sub(age));
        let fills = retention.share.zip(retention.message_bytes).and_then(|(share, size)| {
            let room = share as f64 / size - lag;
            if room > 0.0 { time_for(room, rates?.0) } else { Some(Duration::ZERO) }
        });
        let has_limit = retention.expiry.is_some() || retention.share.is_some();
        let is_gone = self.oldest.is_some_and(|it| it.is_gone && it.position == sample.position);
        let removed = (has_limit && is_gone).then_some(Duration::ZERO);
        let falling = rates.filter(|_| sample.is_running);
        LagFigures {
            age,
            bytes: retention.message_bytes.map(|size| (lag * size).round() as u64),
            catch_up: falling.and_then(|(written, copied)| time_for(lag, copied - written)),
            headroom: [expires, fills, removed].into_iter().flatten().min(),
        }
    }

    fn age(&self, now: Now) -> Option<Duration> {
        let first = self.arrivals.front()?;
        let least = now.mono.since(first.by);
        if first.is_precise() {
            return Some(least);
        }
        let most = first.after.map_or(Duration::MAX, |after| now.mono.since(after));
        let by_server = self.oldest?.appended_at.map_or(0, |at| now.wall.0.saturating_sub(at.0));
        Some(Duration::from_micros(by_server).min(most).max(least))
    }

    /// The messages per second that upstream gets, and those that are copied.
    fn rates(&self, now: Millis, sample: FeedSample) -> Option<(f64, f64)> {
        let (at, before) = self.window.front().filter(|it| now.since(it.0) >= MIN_RATE_SPAN)?;
        let rate = |to: u64, from| to.saturating_sub(from) as f64 / now.since(*at).as_secs_f64();
        Some((rate(sample.end, before.end), rate(sample.position, before.position)))
    }
}

/// `None` unless the rate is positive.
fn time_for(messages: f64, per_second: f64) -> Option<Duration> {
    Duration::try_from_secs_f64(messages / per_second).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::failover::LossReport;

    const START: u64 = 1_750_000_000;

    fn wall(second: u64) -> UnixMicros {
        UnixMicros(second * 1_000_000)
    }

    fn sample(position: u64, end: u64) -> FeedSample {
        FeedSample { position, end, is_current: true, is_running: true, end_seen_at: None }
    }

    /// One sample per second, up to and including `until`.
    fn run(until: u64, at: impl Fn(u64) -> FeedSample) -> BacklogHistory {
        let mut backlog = BacklogHistory::default();
        (0..=until).for_each(|second| backlog.handle_sample(Millis(second * 1000), at(second)));
        backlog
    }

    /// The age, the ETA and the headroom in seconds.
    fn times(backlog: &BacklogHistory, second: u64, retention: Retention) -> [Option<u64>; 3] {
        let now = Now { mono: Millis(second * 1000), wall: wall(START + second) };
        let LagFigures { age, catch_up, headroom, .. } = backlog.figures(now, retention);
        [age, catch_up, headroom].map(|it| it.map(|it| it.as_secs()))
    }

    /// A sample whose end was seen half a second before its report.
    fn seen(second: u64, position: u64, end: u64) -> FeedSample {
        let end_seen_at = (second * 1000).checked_sub(500).map(Millis);
        FeedSample { end_seen_at, ..sample(position, end) }
    }

    /// The seconds and the messages that a failover would lose.
    fn loss(backlog: &BacklogHistory, second: u64) -> Option<(f64, u64)> {
        let now = Now { mono: Millis(second * 1000), wall: wall(START + second) };
        let report = LossReport::of(backlog.failover_loss(), now.mono);
        report.failover_loss_seconds.zip(report.failover_loss_messages)
    }

    #[test]
    fn the_loss_includes_the_unseen_time_and_grows_while_upstream_is_unreachable() {
        let mut backlog = run(20, |second| seen(second, 100 * second, 100 * second));
        assert_eq!(loss(&backlog, 20), Some((0.5, 50)));
        let unreachable = FeedSample { is_current: false, ..sample(2000, 2000) };
        (21..=80).for_each(|second| backlog.handle_sample(Millis(second * 1000), unreachable));
        assert_eq!(loss(&backlog, 80), Some((60.5, 6050)));
    }

    #[test]
    fn the_loss_of_a_paused_feed_counts_its_backlog_once() {
        let at = |second| match second {
            ..=10 => seen(second, 100 * second, 100 * second),
            _ => sample(1000, 100 * second),
        };
        assert_eq!(loss(&run(30, at), 30), Some((20.5, 2000)));
    }

    #[test]
    fn the_loss_is_unknown_until_a_first_backlog_is_copied_and_after_a_lost_tail() {
        let mut backlog = run(9, |second| seen(second, 10 * second, 100));
        assert_eq!(loss(&backlog, 9), None);
        backlog.handle_sample(Millis(10_000), seen(10, 100, 100));
        assert_eq!(loss(&backlog, 10), Some((0.5, 0)));
        backlog.handle_sample(Millis(11_000), seen(11, 90, 100));
        assert_eq!(loss(&backlog, 11), None);
    }

    #[test]
    fn no_uncopied_message_is_older_than_the_bound() {
        for seed in 0..100 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut backlog = BacklogHistory::default();
            let mut appended_at = Vec::new();
            let mut shown = seen(1, 0, 0);
            backlog.handle_sample(Millis(1000), shown);
            for second in 2..300 {
                if rng.u8(..4) > 0 {
                    shown = seen(second, shown.position, appended_at.len() as u64);
                }
                if rng.u64(..=seed) == 0 {
                    shown.position = rng.u64(shown.position..=shown.end);
                }
                appended_at.extend(vec![second as f64 - 0.4; rng.usize(..3)]);
                backlog.handle_sample(Millis(second * 1000), shown);
                let bound = loss(&backlog, second).unwrap().0;
                let oldest = appended_at.get(shown.position as usize);
                assert!(oldest.is_none_or(|at| second as f64 - at <= bound), "seed {seed}");
            }
        }
    }

    fn expiry(seconds: u64) -> Retention {
        Retention { expiry: Some(Duration::from_secs(seconds)), ..Retention::default() }
    }

    fn appended(position: u64, second: u64) -> OldestMessage {
        OldestMessage { position, appended_at: Some(wall(second)), is_gone: false }
    }

    #[test]
    fn an_idle_topic_stays_at_zero_until_upstream_is_out_of_sight() {
        let mut backlog = run(900, |_| sample(7, 7));
        assert_eq!(times(&backlog, 900, expiry(60)), [Some(0), Some(0), None]);
        assert!(!backlog.can_measure());
        backlog.handle_sample(Millis(901_000), FeedSample { is_current: false, ..sample(7, 7) });
        assert_eq!(times(&backlog, 901, expiry(60)), [None; 3]);
    }

    #[test]
    fn an_outage_of_hours_is_dated_by_the_own_clock_in_bounded_memory() {
        let backlog = run(7300, |second| sample(0, second.saturating_sub(99)));
        assert_eq!(times(&backlog, 7300, expiry(10_000)), [Some(7200), None, Some(2800)]);
        assert_eq!(times(&backlog, 7300, expiry(60))[2], Some(0));
        assert_eq!(backlog.undated(), None);
        assert!(backlog.arrivals.len() <= MAX_ARRIVALS && backlog.window.len() <= 16);
    }

    #[test]
    fn a_backlog_from_before_the_start_is_unknown_until_its_first_message_is_read() {
        let mut backlog = run(10, |_| sample(5, 50));
        assert_eq!((times(&backlog, 10, expiry(9000)), backlog.undated()), ([None; 3], Some(5)));
        backlog.handle_oldest(appended(5, START - 3600));
        assert_eq!(times(&backlog, 10, expiry(9000)), [Some(3610), None, Some(5390)]);
        assert_eq!(backlog.undated(), None);
        backlog.handle_oldest(OldestMessage { is_gone: true, ..appended(5, START) });
        assert_eq!(times(&backlog, 10, expiry(9000))[2], Some(0));
        assert_eq!(times(&backlog, 10, Retention::default())[2], None, "a hole");
    }

    #[test]
    fn a_wrong_server_clock_cannot_contradict_what_was_seen() {
        let unseen = FeedSample { is_current: false, ..sample(5, 5) };
        let mut backlog = run(100, |second| match second {
            0..=20 => sample(5, 5),
            21..60 => unseen,
            _ => sample(5, 9),
        });
        for (appended_at, age) in [(START + 30, 70), (START + 9000, 40), (START - 9000, 80)] {
            backlog.handle_oldest(appended(5, appended_at));
            assert_eq!(times(&backlog, 100, Retention::default())[0], Some(age));
        }
    }

    #[test]
    fn the_eta_follows_the_net_rate_of_a_running_feed() {
        let eta = |copied: u64, is_running| {
            let at = |s| FeedSample { is_running, ..sample(copied * s, 1000 + 10 * s) };
            times(&run(10, at), 10, Retention::default())[1]
        };
        assert_eq!([30, 10, 5].map(|copied| eta(copied, true)), [Some(40), None, None]);
        assert_eq!(eta(30, false), None);
    }

    #[test]
    fn a_size_limit_is_reached_at_the_write_rate() {
        let limit = |share| Retention { message_bytes: Some(100.0), expiry: None, share };
        let growing = run(10, |s| sample(0, 10 * s));
        let idle = run(10, |_| sample(0, 100));
        assert_eq!(times(&growing, 10, limit(Some(50_000)))[2], Some(40));
        assert_eq!(times(&idle, 10, limit(Some(50_000)))[2], None);
        assert_eq!(times(&idle, 10, limit(Some(9_000)))[2], Some(0));
        assert_eq!(idle.figures(Now::default(), limit(None)).bytes, Some(10_000));
    }

    #[test]
    fn a_position_that_moves_back_is_dated_again() {
        let backlog = run(10, |second| if second < 9 { sample(9, 9) } else { sample(0, 9) });
        assert_eq!(backlog.undated(), Some(0));
    }
}
