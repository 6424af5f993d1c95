//! Logs each change in the status of a feed or source, with what was seen and what to do.
//! [`Outages`] joins the changes that belong to one outage, so that a lost cluster does not write a
//! line for each partition.
#![allow(clippy::disallowed_methods, reason = "the length of an outage is read from the clock")]

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Instant;

use super::outages::{AffectedPart, OutagePlace, Outages};
use crate::batch::{FeedId, SourceKey};
use crate::pg_wire::Lsn;
use crate::status::advice::Advisor;
use crate::status::report::{FeedReport, RoutedReport, ShardReport, SourceFinding};
use crate::status::slot::SlotStatus;
use crate::status::{Condition, Status};

/// The module that log lines name. Operators select it in `log_level`, so it must not change.
const LOG_TARGET: &str = "tidegate::cli::announce";

/// Remembers what was logged last.
#[derive(Debug)]
pub struct Announcer {
    started_at: u64,
    advisor: Advisor,
    /// Mirror and routed feeds; their ids do not overlap.
    feeds: HashMap<FeedId, (Status, &'static str)>,
    /// The feeds that were logged as running.
    have_run: HashSet<FeedId>,
    /// By source and topic.
    findings: BTreeMap<(SourceKey, String), Vec<(Status, &'static str)>>,
    outages: Outages,
    gaps: HashMap<FeedId, u64>,
    epochs: HashMap<FeedId, u64>,
}

impl Announcer {
    /// `started_at` is the daemon's start in microseconds since the Unix epoch. Older records in
    /// the state files were logged by an earlier run.
    pub(crate) fn new(started_at: u64, advisor: Advisor) -> Announcer {
        let (feeds, have_run, findings, outages, gaps, epochs) = Default::default();
        Announcer { started_at, advisor, feeds, have_run, findings, outages, gaps, epochs }
    }

    /// A reload starts new feeds `now`. Forgets the feeds that `shards` no longer show.
    pub(super) fn reconfigure(&mut self, now: u64, advisor: Advisor, shards: &[ShardReport]) {
        self.started_at = now;
        self.advisor = advisor;
        self.forget_absent(shards);
        // A finding that leaves with its source has not recovered.
        let is_removed = |key: &(SourceKey, String)| !self.advisor.has_source(&key.0);
        for ((source, topic), _) in self.findings.extract_if(.., |key, _| is_removed(key)) {
            self.outages.handle_end(&AffectedPart::Finding(source, topic), Status::Stopped);
        }
    }

    /// The daemon stops. Its findings then disappear, although their causes remain.
    pub(super) fn handle_drain(&mut self) {
        self.outages.handle_drain();
    }

    /// Forgets the feeds that `shards` no longer show, and ends their outages.
    pub(super) fn forget_absent(&mut self, shards: &[ShardReport]) {
        let mirrors = shards.iter().flat_map(|it| &it.feeds).map(|feed| feed.id);
        let routed = shards.iter().flat_map(|it| &it.routed).map(|feed| feed.id);
        let kept: HashSet<FeedId> = mirrors.chain(routed).collect();
        for (id, _) in self.feeds.extract_if(|id, _| !kept.contains(id)) {
            self.outages.handle_end(&AffectedPart::Feed(id), Status::Stopped);
            self.have_run.remove(&id);
            self.gaps.remove(&id);
            self.epochs.remove(&id);
        }
    }

    /// Logs the changes since the last call.
    pub(crate) fn log_changes(&mut self, shards: &[ShardReport], findings: &[SourceFinding]) {
        for feed in shards.iter().flat_map(|it| &it.feeds) {
            let now = (feed.condition.status, feed.condition.reason);
            if self.feeds.insert(feed.id, now) != Some(now) {
                let topic = feed.upstream.to_string();
                let advice = self.advisor.fill(&feed.condition.advice, &feed.names());
                let at = OutagePlace {
                    source: &feed.source,
                    topic: &topic,
                    partition: Some(feed.partition),
                    advice: &advice,
                };
                self.log_condition(AffectedPart::Feed(feed.id), at, &feed.condition);
            }
            self.announce_gaps(feed);
            self.announce_epoch(feed);
        }
        for feed in shards.iter().flat_map(|status| &status.routed) {
            self.announce_routed(feed);
        }
        self.announce_findings(findings);
        self.outages.log_recoveries(Instant::now(), &self.advisor);
    }

    fn announce_findings(&mut self, findings: &[SourceFinding]) {
        let before = std::mem::take(&mut self.findings);
        // A running finding is logged where it arises.
        for finding in findings.iter().filter(|it| it.condition.status != Status::Running) {
            let SourceFinding { source, topic, condition } = finding;
            let topic = topic.as_ref().map_or_else(String::new, ToString::to_string);
            let key = (source.clone(), topic.clone());
            let now = (condition.status, condition.reason);
            if !before.get(&key).is_some_and(|known| known.contains(&now)) {
                let advice = self.advisor.fill(&condition.advice, &finding.names());
                let at = OutagePlace { source, topic: &topic, partition: None, advice: &advice };
                let part = AffectedPart::Finding(source.clone(), topic.clone());
                self.log_condition(part, at, condition);
            }
            self.findings.entry(key).or_default().push(now);
        }
        for (source, topic) in before.into_keys().filter(|key| !self.findings.contains_key(key)) {
            self.outages.handle_end(&AffectedPart::Finding(source, topic), Status::Running);
        }
    }

    fn log_condition(&mut self, part: AffectedPart, at: OutagePlace<'_>, condition: &Condition) {
        let Condition { status, reason, detail, .. } = condition;
        if *status == Status::Degraded {
            return self.outages.handle_degraded(Instant::now(), part, at, condition);
        }
        // A new attempt does not end an outage.
        let was_out = *status != Status::Starting && self.outages.handle_end(&part, *status);
        let source = &**at.source;
        let OutagePlace { topic, partition, advice, .. } = at;
        let status = status.as_str();
        match (condition.status, part) {
            (Status::Error, _) => {
                tracing::error!(
                    target: LOG_TARGET,
                    source, topic, partition, status, reason, detail, advice, "stopped"
                );
            }
            (Status::Running, AffectedPart::Feed(id))
                if self.have_run.insert(id) || (!was_out && reason.is_empty()) =>
            {
                tracing::info!(target: LOG_TARGET, source, topic, partition, "running");
            }
            _ => tracing::debug!(
                target: LOG_TARGET,
                source, topic, partition, status, reason, detail, "status"
            ),
        }
    }

    /// Logs a new epoch: after a lost tail, a refill or a new history, messages repeat or differ.
    fn announce_epoch(&mut self, feed: &FeedReport) {
        let known = self.epochs.insert(feed.id, feed.epoch);
        if known.is_some_and(|known| known < feed.epoch) {
            let cause = feed.offset_map.as_ref().and_then(|it| it.epoch_cause.as_deref());
            tracing::warn!(
                target: LOG_TARGET,
                source = %feed.source, topic = %feed.upstream, partition = feed.partition,
                epoch = feed.epoch, position_now = feed.position,
                why = %cause.unwrap_or(&feed.last_error),
                "new epoch: the copy continued from another position"
            );
        }
    }

    fn announce_routed(&mut self, feed: &RoutedReport) {
        let now = (feed.condition.status, feed.condition.reason);
        if self.feeds.insert(feed.id, now) != Some(now) {
            let advice = feed.advice(&self.advisor).to_string();
            let at =
                OutagePlace { source: &feed.source, topic: "", partition: None, advice: &advice };
            self.log_condition(AffectedPart::Feed(feed.id), at, &feed.condition);
        }
        let slot = feed.status.slot.as_ref();
        if let Some(SlotStatus { slot, gaps, gap_count, .. }) = slot {
            let fresh = gaps.iter().filter(|gap| gap.found_at >= self.started_at).count();
            let news = self.news(feed.id, *gap_count, fresh);
            for gap in gaps.iter().skip(gaps.len().saturating_sub(news)) {
                tracing::warn!(
                    target: LOG_TARGET,
                    source = %feed.source, %slot, first = %Lsn(gap.first), last = %Lsn(gap.last),
                    bytes = gap.last.saturating_sub(gap.first), why = gap.why,
                    "gap: changes in this WAL range are not captured"
                );
            }
        }
        if self.epochs.insert(feed.id, feed.epoch).is_some_and(|known| known < feed.epoch) {
            tracing::warn!(
                target: LOG_TARGET,
                source = %feed.source, slot = slot.map(|slot| tracing::field::display(&slot.slot)),
                epoch = feed.epoch, position_now = %feed.status.position, why = %feed.last_error,
                "new epoch: the capture continued from another position"
            );
        }
    }

    fn announce_gaps(&mut self, feed: &FeedReport) {
        let fresh = feed.gaps.iter().filter(|gap| gap.found_at >= self.started_at).count();
        // The gap records that a failback writes for stranded messages are not counted.
        let news = self.news(feed.id, feed.counters.gaps, fresh.min(feed.counters.gaps as usize));
        for gap in feed.gaps.iter().skip(feed.gaps.len().saturating_sub(news)) {
            tracing::warn!(
                target: LOG_TARGET,
                source = %feed.source, topic = %feed.upstream, partition = feed.partition,
                first = gap.first, last = gap.last, missing = gap.len(),
                "gap: messages were not copied, because they were removed or skipped"
            );
        }
    }

    /// The number of recent gaps to log, given the total count and the count since the start.
    fn news(&mut self, id: FeedId, all: u64, fresh: usize) -> usize {
        match self.gaps.insert(id, all) {
            Some(known) => usize::try_from(all.saturating_sub(known)).unwrap_or(usize::MAX),
            None => fresh,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::sync::{Arc, Mutex};

    use super::*;
    use crate::admin::fixture::{START, capture, condition, shard, slot};
    use crate::statefile::LsnGap;
    use crate::status::report::RoutedReport;

    #[derive(Clone, Default)]
    struct Page(Arc<Mutex<Vec<u8>>>);

    impl Write for Page {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("no writer panics").write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The lines that this capture adds to the log.
    fn said(announcer: &mut Announcer, capture: &RoutedReport) -> Vec<String> {
        let page = Page::default();
        let paper = page.clone();
        let log = tracing_subscriber::fmt().with_ansi(false).with_writer(move || paper.clone());
        let mut snapshot = shard(0, 1, Vec::new());
        snapshot.routed = vec![capture.clone()];
        tracing::subscriber::with_default(log.finish(), || announcer.log_changes(&[snapshot], &[]));
        let bytes = page.0.lock().expect("no writer panics").clone();
        String::from_utf8(bytes).expect("text").lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_capture_is_announced_when_its_condition_changes_and_not_again() {
        let mut announcer = Announcer::new(START + 1, Advisor::default());
        let mut shop = capture("shop", condition(Status::Running, "", 1));
        let first = said(&mut announcer, &shop);
        assert_eq!(first.len(), 1, "a gap from before the start has been said: {first:?}");
        assert!(first[0].contains("INFO") && first[0].contains("shop"), "{first:?}");
        assert_eq!(said(&mut announcer, &shop), Vec::<String>::new());
        shop.condition = condition(Status::Degraded, "circuit_open", 2);
        let second = said(&mut announcer, &shop);
        assert_eq!(second.len(), 1, "{second:?}");
        for words in ["WARN", "shop", "circuit_open", "seen: circuit_open", "look at it"] {
            assert!(second[0].contains(words), "{words}: {second:?}");
        }
        shop.condition.detail = "seen again".to_owned();
        assert_eq!(said(&mut announcer, &shop), Vec::<String>::new());
        shop.condition = condition(Status::Error, "slot_lost", 3);
        assert!(said(&mut announcer, &shop)[0].contains("ERROR"));
    }

    #[test]
    fn an_outage_has_one_warning_and_one_line_at_its_end() {
        let mut announcer = Announcer::new(START + 1, Advisor::default());
        let mut lines = |status, reason| {
            said(&mut announcer, &capture("shop", condition(status, reason, 1))).join("\n")
        };
        lines(Status::Running, "");
        assert!(lines(Status::Degraded, "upstream_stopping").contains("WARN"));
        assert!(lines(Status::Degraded, "upstream_unreachable").contains("INFO"));
        assert_eq!(lines(Status::Starting, "setting_up"), "");
        assert_eq!(lines(Status::Degraded, "upstream_unreachable"), "");
        let end = lines(Status::Running, "");
        assert!(
            end.contains("recovered: the upstream cluster is reachable") && end.contains("after=")
        );
        assert_eq!(end.lines().count(), 1, "{end}");
        assert!(lines(Status::Degraded, "stalled").contains("WARN"));
        assert_eq!(lines(Status::Stopped, "drained"), "", "a stop is no recovery");
    }

    #[test]
    fn a_gap_and_a_new_epoch_of_a_capture_are_said_once() {
        let mut announcer = Announcer::new(START + 1, Advisor::default());
        let mut shop = capture("shop", condition(Status::Running, "", 1));
        said(&mut announcer, &shop);
        let why = "given up by the operator".to_owned();
        let gap = LsnGap { first: 0x1_0000_0010, last: 0x1_0000_0030, found_at: START + 5, why };
        slot(&mut shop).gaps.push(gap);
        slot(&mut shop).gap_count += 1;
        shop.epoch += 1;
        let lines = said(&mut announcer, &shop);
        let [gap, epoch] = &lines[..] else { panic!("{lines:?}") };
        for words in ["WARN", "1/10", "1/30", "32", "given up by the operator", "tidegate_shop"] {
            assert!(gap.contains(words), "{words}: {gap}");
        }
        assert!(epoch.contains("new epoch") && epoch.contains("0/1000"), "{epoch}");
        assert_eq!(said(&mut announcer, &shop), Vec::<String>::new());
    }

    #[test]
    fn a_gap_that_was_found_in_the_first_moments_is_said() {
        let mut announcer = Announcer::new(START, Advisor::default());
        let lines = said(&mut announcer, &capture("shop", condition(Status::Running, "", 1)));
        assert!(lines.iter().any(|line| line.contains("0/10") && line.contains("gone")));
    }
}
