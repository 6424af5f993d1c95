//! Measures the lag of a mirror's feeds in time and bytes, whether or not the feeds poll.
//!
//! The reports of the shards give positions and ends, from which [`estimate`] derives the figures.
//! For a feed that is behind, the source's task also looks up the topic's sizes and limits, and
//! reads one message if its age is unknown. A mirror that is caught up causes no request.

mod estimate;
mod unstarted;
mod write_rate;

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use self::estimate::{BacklogHistory, FeedSample, OldestMessage, Retention, mean};
use self::unstarted::UnstartedBacklogs;
use super::links::ClusterLinks;
use super::provision::Unstarted;
use crate::batch::{FeedId, TopicName};
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::{PollFrom, Record, Reply, Request, Verify};
use crate::shard::pipeline::conns::topic_lookup_request;
use crate::status::failover::FailoverLoss;
use crate::status::lag::UnstartedLag;
use crate::status::report::{CopyVerdict, FeedReport, ShardReport};
use crate::status::{Status, reason};
use crate::time::{Millis, Now, UnixMicros};

/// The least time between two lookups of a topic.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// A topic's retention is forgotten if it has had no backlog for so long, since it may be deleted.
const RETENTION_KNOWN_FOR: Duration = Duration::from_secs(3600);
/// The least time between two reads for a feed, and before the first: most backlogs end sooner.
const READ_INTERVAL: Duration = Duration::from_secs(2);
/// The requests that one report of a shard may cause, the most overdue first.
const MAX_PROBES: usize = 64;
/// A larger message is not read, and its age is then a lower bound.
const REPLY_LIMIT: u32 = 8 << 20;
/// Stands for the shard of a partition that has no feed.
const NO_SHARD: u16 = u16::MAX;

#[derive(Debug, PartialEq, Eq)]
enum BacklogProbe {
    Topic(TopicName),
    /// `feed` is `None` for a partition that has none yet.
    Oldest {
        feed: Option<FeedId>,
        topic: TopicName,
        partition: u32,
        position: u64,
    },
}

#[derive(Debug, Default)]
struct TrackedFeed {
    backlog: BacklogHistory,
    shard: u16,
    /// The number of the report that showed the feed last.
    report: u64,
    epoch: u64,
    read_at: Option<Millis>,
}

/// The backlogs of one source.
#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    feeds: HashMap<FeedId, TrackedFeed>,
    /// The topics that have had a backlog, each with the time of its next lookup.
    topics: HashMap<TopicName, (Millis, Retention)>,
    /// The due requests of each shard's latest report, with their due times.
    due: Vec<(Millis, u16, BacklogProbe)>,
    reports: u64,
    unstarted: UnstartedBacklogs,
}

impl Backlogs {
    /// The lag of the partitions without feeds. [`Backlogs::handle_status`] must follow.
    pub fn handle_unstarted<'a>(
        &mut self,
        now: Now,
        topics: impl Iterator<Item = Unstarted<'a>>,
    ) -> UnstartedLag {
        self.due.retain(|(_, of, _)| *of != NO_SHARD);
        self.unstarted.measure(now, topics, |at, probe| self.due.push((at, NO_SHARD, probe)))
    }

    /// The topic index, partition and end offset of each partition in that lag.
    pub fn unstarted_ends(&self) -> &[(usize, u32, u64)] {
        &self.unstarted.ends
    }

    /// Adds the figures of the source's feeds to a report. Returns whether requests are due.
    pub fn handle_status(&mut self, now: Now, source: &str, status: &mut ShardReport) -> bool {
        let shard = status.figures.shard;
        let report = self.reports + 1;
        self.reports = report;
        self.due.retain(|(_, of, _)| *of != shard);
        for feed in status.feeds.iter_mut().filter(|it| *it.source == *source) {
            if !feed.knows_end {
                status.losses.push((feed.source.clone(), None));
                continue;
            }
            let tracked = self.feeds.entry(feed.id).or_default();
            if tracked.epoch != feed.epoch {
                *tracked = TrackedFeed::default();
            }
            tracked.shard = shard;
            tracked.report = report;
            tracked.epoch = feed.epoch;
            tracked.backlog.handle_sample(now.mono, sample_of(feed));
            let loss = match feed.copy_verdict {
                Some(CopyVerdict::InDoubt) => None,
                Some(CopyVerdict::CompleteAt(time)) => Some(FailoverLoss::since(time)),
                Some(CopyVerdict::NotBegun) | None => tracked.backlog.failover_loss(),
            };
            status.losses.push((feed.source.clone(), loss));
            let known = (feed.lag_messages > 0).then(|| self.topics.get(&feed.upstream));
            let (lookup_at, mut retention) = known.flatten().copied().unwrap_or_default();
            let copied = mean(feed.counters.bytes, feed.counters.messages);
            retention.message_bytes = retention.message_bytes.or(copied);
            feed.lag = Some(tracked.backlog.figures(now, retention));
            if !tracked.backlog.can_measure() {
                tracked.read_at = None;
                continue;
            }
            let read_at = *tracked.read_at.get_or_insert(now.mono + READ_INTERVAL);
            if lookup_at <= now.mono {
                self.due.push((lookup_at, shard, BacklogProbe::Topic(feed.upstream.clone())));
            }
            if let Some(position) = tracked.backlog.undated().filter(|_| read_at <= now.mono) {
                let topic = feed.upstream.clone();
                let partition = feed.partition;
                let feed = Some(feed.id);
                let probe = BacklogProbe::Oldest { feed, topic, partition, position };
                self.due.push((read_at, shard, probe));
            }
        }
        self.feeds.retain(|_, it| it.shard != shard || it.report == report);
        self.topics.retain(|_, (lookup_at, _)| now.mono < *lookup_at + RETENTION_KNOWN_FOR);
        self.due.sort_by_key(|(at, ..)| *at);
        self.due.dedup_by(|a, b| a.2 == b.2);
        self.due.truncate(MAX_PROBES);
        !self.due.is_empty()
    }

    fn poll_probe(&mut self, now: Millis) -> Option<BacklogProbe> {
        let probe = (!self.due.is_empty()).then(|| self.due.remove(0).2)?;
        self.due.retain(|(.., other)| *other != probe);
        self.unstarted.handle_probe(now, &probe);
        match &probe {
            BacklogProbe::Topic(name) => {
                self.topics.entry(name.clone()).or_default().0 = now + LOOKUP_INTERVAL;
            }
            BacklogProbe::Oldest { feed: None, .. } => {}
            BacklogProbe::Oldest { feed: Some(feed), .. } => {
                self.feeds.entry(*feed).and_modify(|it| it.read_at = Some(now + READ_INTERVAL));
            }
        }
        Some(probe)
    }

    fn handle_answer(&mut self, probe: BacklogProbe, answer: Result<Reply, CallError>) {
        match (probe, answer) {
            (BacklogProbe::Topic(name), Ok(Reply::Topic(info))) => {
                self.unstarted.handle_lookup(&name, info.as_ref());
                let retention = info.as_ref().map(Retention::of).unwrap_or_default();
                self.topics.entry(name).or_default().1 = retention;
            }
            (BacklogProbe::Oldest { feed: None, topic, partition, position }, answer) => {
                if let Some(oldest) = oldest_of(position, answer) {
                    self.unstarted.handle_oldest(&topic, partition, oldest);
                }
            }
            (BacklogProbe::Oldest { feed: Some(feed), position, .. }, answer) => {
                if let (Some(it), Some(oldest)) =
                    (self.feeds.get_mut(&feed), oldest_of(position, answer))
                {
                    it.backlog.handle_oldest(oldest);
                }
            }
            _ => {}
        }
    }
}

fn sample_of(feed: &FeedReport) -> FeedSample {
    // Upstream then shows another log than the feed's, or none, so the known end says nothing.
    let is_lost = [reason::HISTORY_CHANGED, reason::WAITING_UPSTREAM, reason::UPSTREAM_BEHIND]
        .iter()
        .any(|it| it.code == feed.condition.reason);
    FeedSample {
        position: feed.position,
        end: feed.upstream_end,
        is_current: feed.upstream_node.is_some() && !is_lost,
        is_running: feed.condition.status == Status::Running,
        end_seen_at: feed.end_seen_at,
    }
}

/// `None` if the poll is to be repeated.
fn oldest_of(position: u64, answer: Result<Reply, CallError>) -> Option<OldestMessage> {
    match answer {
        Ok(Reply::Polled(polled)) => {
            let first = polled.scan(Verify::FramingOnly).ok()?.first().map(Record::first_offset);
            // A server that is starting shows an empty log.
            let is_loaded = first.is_some() || polled.current_offset >= position.max(1);
            let appended_at = polled.first_appended_at().map(UnixMicros);
            let is_gone = first != Some(position);
            is_loaded.then_some(OldestMessage { position, appended_at, is_gone })
        }
        Err(CallError::Failed(Failure::TooLarge { .. })) => {
            Some(OldestMessage { position, appended_at: None, is_gone: false })
        }
        _ => None,
    }
}

/// Sends one due request, so that provisioning gets every other turn. Returns whether more are due.
pub(in crate::control) async fn measure(
    backlogs: &RefCell<Backlogs>,
    upstream: &ClusterLinks,
    now: Millis,
) -> bool {
    let Some(probe) = backlogs.borrow_mut().poll_probe(now) else { return false };
    let request = match &probe {
        BacklogProbe::Topic(name) => topic_lookup_request(name),
        BacklogProbe::Oldest { topic, partition, position, .. } => Request::Poll {
            stream: topic.stream.clone(),
            topic: topic.topic.clone(),
            partition: *partition,
            from: PollFrom::Offset(*position),
            count: 1,
        },
    };
    let client = match probe {
        BacklogProbe::Topic(_) => &upstream.main,
        BacklogProbe::Oldest { .. } => upstream.for_messages(),
    };
    let answer = client.link().call_within(&request, REPLY_LIMIT).await;
    let mut backlogs = backlogs.borrow_mut();
    if matches!(answer, Err(CallError::Unreachable(_))) {
        // The feeds and the provisioner report the cause.
        backlogs.due.clear();
    }
    backlogs.handle_answer(probe, answer);
    !backlogs.due.is_empty()
}
