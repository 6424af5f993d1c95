//! Decides whether sources have caught up, and estimates when they will. The code is pure.
//!
//! A lag of zero proves nothing by itself: it may be the last figure from an upstream that no
//! longer answers. It counts only if the daemon has asked upstream after the wait began. Then
//! everything that upstream held at that moment has been acked. An idle mirror asks rarely, so each
//! request of the wait tells it to ask at once ([`super::client::DaemonClient::renewing_status`]).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::Error;
use super::lag::{Lag, Unit};
use super::model::{Report, Snapshots, Source, Text, Units};
use super::tables::{problems, span};
use crate::cli::Exit;
use crate::pg_wire::Lsn;
use crate::status::Status;

/// The net rate is taken over this time. A capture learns the end of the WAL every 10 s.
const RATE_WINDOW: Duration = Duration::from_secs(30);
/// A shorter series gives no estimate.
const MIN_RATE_SPAN: Duration = Duration::from_secs(2);
/// A source must have run with the same feeds for this long, because shards report one by one.
const SETTLE: Duration = Duration::from_secs(2);
/// Other databases keep a server's WAL growing, and an idle position follows it once a second. So
/// a capture has also caught up if it reaches an end that was seen at most this long ago.
const WAL_SLACK: Duration = Duration::from_secs(3);
/// An asynchronous commit reaches the WAL within three times `wal_writer_delay`, 200 ms by default.
/// An end that was seen earlier in the wait may lack it.
const WAL_WRITE_DELAY: Duration = Duration::from_millis(600);

/// The state of one wait for one daemon.
#[derive(Default)]
pub(super) struct CatchUp {
    /// The start of the daemon to which `sources` belongs.
    started_at: Text,
    sources: BTreeMap<Text, Tracker>,
}

#[derive(Debug)]
pub(super) struct CatchUpProgress {
    pub is_caught_up: bool,
    /// The part of its largest lag that the source has made up, from 0 to 1.
    pub fraction: f64,
    pub line: String,
}

#[derive(Default)]
struct Tracker {
    samples: VecDeque<(Duration, u64)>,
    largest: u64,
    /// Since when the source has run, and with how many feeds and units.
    steady: Option<(Duration, (usize, Option<Units>))>,
    /// An end of the WAL that is newer than the start of the wait, and when it was seen.
    wal_mark: Option<(Duration, Lsn)>,
    /// When the lag was first newer than the start of the wait.
    fresh_since: Option<Duration>,
}

impl CatchUp {
    /// Takes a report that was requested `elapsed` after the wait began. Fails if that is futile.
    pub fn handle_source(
        &mut self,
        elapsed: Duration,
        report: &Report,
        source: &Source,
    ) -> Result<CatchUpProgress, Error> {
        if self.started_at != report.daemon.started_at {
            *self = CatchUp { started_at: report.daemon.started_at.clone(), ..CatchUp::default() };
        }
        let unit = check(elapsed, report, source)?;
        let tracker = self.sources.entry(source.key.clone()).or_default();
        Ok(tracker.handle_report(elapsed, report, source, unit))
    }
}

/// The unit of the source's lag, if the source can catch up and show it.
fn check(elapsed: Duration, report: &Report, source: &Source) -> Result<Unit, Error> {
    let Source { key, kind, .. } = source;
    let Some(unit) = Lag::of(report, source).unit else {
        return Err(Error::usage(format!(
            "{key} is of kind {kind}, which does not measure its lag; name another source"
        )));
    };
    if source.totals.lag_as_of.is_none() {
        return Err(Error::usage(format!(
            "the daemon, version {}, does not report the age of a lag, so a zero proves nothing; \
             upgrade the daemon",
            report.daemon.version
        )));
    }
    // A command that another member has just taken needs a moment to show here.
    let is_certain = source.units.is_none() || elapsed >= SETTLE;
    if is_certain && (source.condition.is(Status::Error) || source.is_paused()) {
        let mut lines = vec![format!("{key} will not catch up by itself")];
        for problem in problems(report, source) {
            lines.push(problem.title.clone());
            lines.extend(problem.details());
        }
        return Err(Error::Other(Exit::Findings, lines.join("\n")));
    }
    Ok(unit)
}

impl Tracker {
    fn handle_report(
        &mut self,
        now: Duration,
        report: &Report,
        source: &Source,
        unit: Unit,
    ) -> CatchUpProgress {
        let lag = Lag::of(report, source);
        let is_stuck = !report.is_live();
        let runs = source.condition.is(Status::Running) && !is_stuck;
        let feeds = (source.feeds.len(), source.units);
        let since = self.steady.filter(|it| it.1 == feeds).map_or(now, |it| it.0);
        self.steady = runs.then_some((since, feeds));
        let delay = if unit == Unit::WalBytes { WAL_WRITE_DELAY } else { Duration::ZERO };
        let is_fresh = runs && lag.age.is_some_and(|age| age + delay < now);
        let has_no_lag = match unit {
            // Nothing waits upstream, and a webhook is answered only after its ack.
            Unit::UnackedBytes => lag.amount.is_some(),
            Unit::WalBytes => self.reaches_wal_mark(now, source, is_fresh),
            Unit::Messages | Unit::FileBytes | Unit::Rows => lag.amount == Some(0),
        };
        let snapshots = Snapshots::unfinished(source);
        let lacks_topics = is_fresh && self.lacks_topics(now, report, source);
        let is_complete = has_no_lag && snapshots.is_none() && !lacks_topics;
        let is_caught_up = is_fresh && is_complete && now >= since + SETTLE;
        let falls_by = lag.known().and_then(|amount| self.net_rate(now, amount));
        let outlook = match (lag.known(), falls_by) {
            _ if is_caught_up => "caught up".to_owned(),
            _ if report.daemon.hung_disk.is_some() => "the state disk does not answer".to_owned(),
            _ if is_stuck => "a shard is stuck; restart the daemon".to_owned(),
            _ if !runs => source.condition.to_string(),
            _ if snapshots.is_some() => snapshots.map(Snapshots::summary).unwrap_or_default(),
            (Some(0), _) if lacks_topics => "waiting for the copies of empty topics".to_owned(),
            (None | Some(0), _) => "waiting for upstream to confirm its end".to_owned(),
            (Some(_), None) => "measuring the rate".to_owned(),
            (Some(amount), Some(rate)) => outlook(unit, amount, rate, &source.condition.detail),
        };
        let left = lag.known().map_or(1.0, |it| it as f64 / self.largest.max(1) as f64);
        let done = snapshots.map_or(1.0 - left, Snapshots::fraction);
        let fraction = if is_caught_up { 1.0 } else { done.min(0.99) };
        let line = format!("{}: lag {lag}, {outlook}", source.key);
        CatchUpProgress { is_caught_up, fraction, line }
    }

    /// Whether the destination may lack an empty topic that upstream had when the wait began. The
    /// daemon has found all of those by its first fresh lag, so later topics do not delay the end.
    fn lacks_topics(&mut self, now: Duration, report: &Report, source: &Source) -> bool {
        let fresh_since = *self.fresh_since.get_or_insert(now);
        let Some(since) = &source.totals.pending_topics_since else { return false };
        let found_at = now.saturating_sub(report.age(since).unwrap_or_default());
        found_at <= fresh_since + SETTLE
    }

    fn reaches_wal_mark(&mut self, now: Duration, source: &Source, is_fresh: bool) -> bool {
        let lsn = |text: &Text| text.parse::<Lsn>().ok();
        let capture = source.capture.as_ref().filter(|_| is_fresh);
        let Some((position, end)) =
            capture.and_then(|it| lsn(&it.position).zip(lsn(&it.upstream_end)))
        else {
            self.wal_mark = None;
            return false;
        };
        let mark = self.wal_mark.filter(|(at, _)| now <= *at + WAL_SLACK).unwrap_or((now, end));
        self.wal_mark = Some(mark);
        position >= mark.1
    }

    /// Records a lag, and returns by how much it falls per second: deliveries less arrivals.
    fn net_rate(&mut self, now: Duration, amount: u64) -> Option<f64> {
        self.largest = self.largest.max(amount);
        self.samples.push_back((now, amount));
        while self.samples.front().is_some_and(|(at, _)| now > *at + RATE_WINDOW) {
            self.samples.pop_front();
        }
        let (at, before) = *self.samples.front()?;
        let passed = now - at;
        (passed >= MIN_RATE_SPAN).then(|| (before as f64 - amount as f64) / passed.as_secs_f64())
    }
}

fn outlook(unit: Unit, amount: u64, falls_by: f64, detail: &str) -> String {
    let speed = unit.show(falls_by.abs().ceil() as u64);
    match Duration::try_from_secs_f64((amount as f64 / falls_by).ceil()) {
        Ok(eta) => format!("falling by {speed} per second, ETA {}", span(eta)),
        Err(_) if falls_by < 0.0 => format!("not falling: it grows by {speed} per second"),
        Err(_) if detail.is_empty() => "not falling".to_owned(),
        Err(_) => format!("not falling: {detail}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::fixture::{ago, capture, mirror, report, set, snapshotting, source};
    use super::*;

    fn feed(wait: &mut CatchUp, second: u64, report: &Report) -> Result<CatchUpProgress, Error> {
        wait.handle_source(Duration::from_secs(second), report, &report.sources[0])
    }

    /// The first of 60 seconds in which the source counts as caught up.
    fn caught_up_at(source: impl Fn(u64) -> Value) -> Option<u64> {
        let mut wait = CatchUp::default();
        (0..60).find(|at| feed(&mut wait, *at, &report([source(*at)])).unwrap().is_caught_up)
    }

    #[test]
    fn a_zero_counts_only_if_upstream_was_asked_after_the_start() {
        assert_eq!(caught_up_at(|at| mirror(&[Some(0)], Some(at + 1))), None, "a silent upstream");
        assert_eq!(caught_up_at(|at| mirror(&[Some(0)], Some((at + 1) % 5))), Some(4));
        assert_eq!(caught_up_at(|_| mirror(&[Some(0), None], None)), None);
        assert_eq!(caught_up_at(|_| mirror(&[], None)), None);
        assert_eq!(caught_up_at(|_| mirror(&[Some(1)], Some(0))), None);
        assert_eq!(caught_up_at(|at| capture(16, 16, Some(at + 1))), None);
        assert_eq!(caught_up_at(|_| capture(0, 0, None)), None);
        let polled = |age| source("rows", "postgres_poll", age);
        assert_eq!(caught_up_at(|_| polled(None)), None);
        assert_eq!(caught_up_at(|at| polled(Some((at + 1) % 50))), Some(49), "a long interval");
    }

    #[test]
    fn only_the_empty_topics_from_before_the_wait_must_have_copies() {
        let pending_for = |seconds: Option<u64>| {
            let mut source = mirror(&[Some(0)], Some(0));
            source["totals"]["pending_topics_since"] = json!(seconds.map(ago));
            source
        };
        assert_eq!(caught_up_at(|at| pending_for((at < 10).then_some(at))), Some(10));
        assert_eq!(caught_up_at(|_| pending_for(Some(10))), Some(14), "ever new topics");
    }

    #[test]
    fn the_source_must_have_run_with_the_same_feeds() {
        let growing = |at: u64| mirror(&vec![Some(0); at.min(5) as usize + 1], Some(0));
        assert_eq!(caught_up_at(growing), Some(7));
        let degraded = |at| {
            let mut source = mirror(&[Some(0)], Some(0));
            if at < 10 {
                set(&mut source, "Degraded", "waiting_upstream");
            }
            source
        };
        assert_eq!(caught_up_at(degraded), Some(12));
    }

    #[test]
    fn a_stuck_shard_and_a_restart_start_the_wait_over() {
        let mut wait = CatchUp::default();
        let mut status = report([mirror(&[Some(0)], Some(0))]);
        status.shards[0].live = false;
        assert!((0..9).all(|at| !feed(&mut wait, at, &status).unwrap().is_caught_up));
        status.shards[0].live = true;
        assert!(!feed(&mut wait, 9, &status).unwrap().is_caught_up);
        status.daemon.started_at = status.daemon.now.clone();
        assert!(!feed(&mut wait, 20, &status).unwrap().is_caught_up);
        assert!(feed(&mut wait, 22, &status).unwrap().is_caught_up);
    }

    #[test]
    fn a_capture_catches_up_with_a_wal_that_keeps_growing() {
        assert_eq!(caught_up_at(|at| capture(100 * at, 100 * (at + 1), Some(0))), Some(2));
        assert_eq!(caught_up_at(|at| capture(100 * at, 100 * (at + 9), Some(0))), None);
    }

    #[test]
    fn a_capture_has_not_caught_up_until_its_snapshots_are_done() {
        for stage in ["queued", "reading", "blocked"] {
            let source = |at| snapshotting(if at < 20 { stage } else { "done" });
            assert_eq!(caught_up_at(source), Some(20), "{stage}");
        }
        let progress = feed(&mut CatchUp::default(), 5, &report([snapshotting("reading")]));
        let CatchUpProgress { line, fraction, .. } = progress.unwrap();
        assert!(line.ends_with("2 of 3 tables done, 1,500 rows, 250 rows/s, ETA 10s"), "{line}");
        assert_eq!(fraction, 0.375);
    }

    #[test]
    fn an_end_of_the_wal_from_the_first_moments_may_lack_an_asynchronous_commit() {
        let is_caught_up = |asked_at_millis: u64| {
            let mut wait = CatchUp::default();
            let status = report([capture(16, 16, Some(5))]);
            feed(&mut wait, 0, &status).unwrap();
            let elapsed = Duration::from_millis(5000 + asked_at_millis);
            wait.handle_source(elapsed, &status, &status.sources[0]).unwrap().is_caught_up
        };
        assert_eq!([500, 700].map(is_caught_up), [false, true]);
    }

    #[test]
    fn the_estimate_follows_the_net_rate() {
        for (later, words) in [
            (900, "lag 900 msg, falling by 10 msg per second, ETA 1m 30s"),
            (1000, "lag 1,000 msg, not falling"),
            (1050, "lag 1,050 msg, not falling: it grows by 5 msg per second"),
        ] {
            let mut wait = CatchUp::default();
            feed(&mut wait, 0, &report([mirror(&[Some(1000)], Some(0))])).unwrap();
            let progress = feed(&mut wait, 10, &report([mirror(&[Some(later)], Some(0))])).unwrap();
            assert_eq!(progress.line, format!("orders: {words}"));
        }
    }

    #[test]
    fn a_futile_wait_ends_with_the_reason() {
        let [mut failed, mut paused, mut older, mut stopping] =
            [(); 4].map(|()| mirror(&[Some(0)], Some(0)));
        set(&mut failed, "Error", "diverged");
        set(&mut paused, "Degraded", "upstream_unreachable");
        set(&mut paused["feeds"][0], "Stopped", "paused");
        older["totals"] = json!({"lag_messages": 0});
        for (source, words) in [
            (failed, "to do: fix diverged"),
            (paused, "to do: fix paused"),
            (older, "upgrade the daemon"),
            (source("rows", "newer_kind", None), "does not measure its lag"),
        ] {
            let error = feed(&mut CatchUp::default(), 5, &report([source])).unwrap_err();
            assert!(error.to_string().contains(words), "{error}");
        }
        set(&mut stopping, "Stopped", "stopped");
        assert_eq!(caught_up_at(|_| stopping.clone()), None, "the daemon may start again");
    }
}
