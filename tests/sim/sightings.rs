//! Records what upstream's replies have shown the daemon of the first partition of one topic.
//!
//! The oracles of logs that end take `seen` from here, so they need none of the mirror's own
//! figures. A reply counts once it reaches a shard, the control thread or a routed mirror's worker,
//! and only if a node of the majority has given it.
//!
//! Messages that come and go between two looks are unknowable, and a look takes time:
//! [`IDENTIFY_TIME`] and [`SAVE_TIME`] say when one is complete.

use std::collections::BTreeSet;

use crate::iggy_client::event::Ticket;
use crate::iggy_client::wait::{Finding, WaitCommand, WaitId, Waited};
use crate::iggy_wire::{Polled, Reply, Request};

use crate::sim::cluster::Cluster;

/// A lookup does not identify a log. The daemon has this many microseconds to poll a log that it
/// sees for the first time, or whose growth a lookup has shown. A feed that has just stopped
/// copying makes its first look after two seconds at most.
pub const IDENTIFY_TIME: u64 = 2_200_000;
/// The daemon has this many microseconds to save what it has seen. A kill may undo a younger look.
pub const SAVE_TIME: u64 = 2_000_000;

/// What one reply has shown of a log.
#[derive(Clone, Copy, Debug)]
pub struct Look {
    /// When the reply arrived, in microseconds.
    pub at: u64,
    pub end: u64,
    pub has_messages: bool,
}

#[derive(Clone, Debug, Default)]
struct SightedLog {
    /// In the order of their arrival, without repeats.
    looks: Vec<Look>,
    ended_at: Option<u64>,
    /// The end in the latest reply about the partition. While that is still the `former_end`, from
    /// before a purge, a lookup repeats the reply before it and shows nothing of this log.
    latest_end: Option<u64>,
    former_end: Option<u64>,
    /// When the latest reply about this log arrived.
    shown_at: u64,
}

impl SightedLog {
    /// How many looks are complete if no further request reaches the log from `until` on.
    fn count_complete(&self, until: Option<u64>) -> usize {
        let is_late = |look: &Look| until.is_some_and(|until| until < look.at + IDENTIFY_TIME);
        if self.looks.iter().find(|look| look.end > 0).is_some_and(is_late) {
            return 0;
        }
        let last = self.looks.iter().rposition(|look| look.has_messages || !is_late(look));
        last.map_or(0, |last| last + 1)
    }
}

/// Logs are numbered from 0 in the order in which they began.
#[derive(Clone, Debug, Default)]
pub struct Sightings {
    /// The stream and the topic. Without them, nothing is recorded.
    topic: Option<(&'static str, &'static str)>,
    logs: Vec<SightedLog>,
    /// Set while another cluster or a deleted topic answers in place of the present log.
    pub is_disguised: bool,
}

impl Sightings {
    pub fn of(topic: (&'static str, &'static str)) -> Sightings {
        Sightings { topic: Some(topic), logs: vec![SightedLog::default()], is_disguised: false }
    }

    /// The number of the log from which this node of `upstream` answers now.
    pub fn log_at(&self, upstream: &Cluster, node: usize) -> Option<usize> {
        let present = self.logs.len().checked_sub(1)?;
        let is_believed = !self.is_disguised && upstream.core.healthy_nodes().contains(&node);
        is_believed.then_some(present)
    }

    /// Begins the next log. Only a purge leaves it in the `same_partition`.
    pub fn handle_new_log(&mut self, now: u64, same_partition: bool) {
        let ended = self.logs.last_mut().expect("a watched topic");
        ended.ended_at = Some(now);
        let former_end = ended.latest_end.filter(|_| same_partition);
        self.logs.push(SightedLog { former_end, latest_end: former_end, ..SightedLog::default() });
    }

    /// Drops the looks that are incomplete when the daemon loses sight of upstream.
    pub fn handle_interruption(&mut self, now: u64) {
        let Some(log) = self.logs.last_mut() else { return };
        let complete = log.count_complete(Some(now));
        log.looks.truncate(complete);
    }

    /// Drops the looks from `time` on, which no saved state can have.
    pub fn forget_since(&mut self, time: u64) {
        self.logs.iter_mut().for_each(|log| log.looks.retain(|look| look.at < time));
    }

    /// The complete looks at a log.
    pub fn looks(&self, log: usize) -> &[Look] {
        let log = &self.logs[log];
        &log.looks[..log.count_complete(log.ended_at)]
    }

    /// The highest end of a log that a reply has shown before `time`.
    pub fn seen(&self, log: usize, time: u64) -> u64 {
        let earlier = self.looks(log).iter().filter(|look| look.at < time);
        earlier.map(|look| look.end).max().unwrap_or(0)
    }

    /// The end in the latest reply about the partition, whether or not it identifies its log.
    pub fn latest_end(&self) -> u64 {
        self.logs.last().and_then(|log| log.latest_end).unwrap_or(0)
    }

    /// When the latest reply about the present log arrived, or 0.
    pub fn shown_at(&self) -> u64 {
        self.logs.last().map_or(0, |log| log.shown_at)
    }

    fn is_watched(&self, stream: &str, topic: &str) -> bool {
        self.topic.is_some_and(|watched| watched.0 == stream && watched.1 == topic)
    }

    fn record(&mut self, log: usize, look: Look) {
        // A reply about a later log has overtaken this one.
        if self.logs[log + 1..].iter().any(|later| !later.looks.is_empty()) {
            return;
        }
        let SightedLog { looks, latest_end, former_end, shown_at, .. } = &mut self.logs[log];
        *shown_at = look.at;
        *latest_end = Some(look.end);
        // A reply without messages does not tell a log of one message from an empty one.
        former_end
            .take_if(|end| (*end != look.end && (*end, look.end) != (1, 0)) || look.has_messages);
        if former_end.is_some() {
            return;
        }
        if !looks.iter().any(|it| it.end == look.end && it.has_messages == look.has_messages) {
            looks.push(look);
        }
    }
}

/// Picks the replies about the watched partition out of those of one connection.
#[derive(Default)]
pub struct Tap {
    tickets: BTreeSet<Ticket>,
    waits: BTreeSet<WaitId>,
    /// The log from which the frame that arrived last was answered.
    pub log: Option<usize>,
}

impl Tap {
    pub fn handle_request(&mut self, sightings: &Sightings, ticket: Ticket, request: &Request) {
        if let Request::Topic { stream, topic }
        | Request::Poll { stream, topic, partition: 0, .. }
        | Request::PollSince { stream, topic, partition: 0, .. } = request
            && sightings.is_watched(stream, topic)
        {
            self.tickets.insert(ticket);
        }
    }

    pub fn handle_wait(&mut self, sightings: &Sightings, command: &WaitCommand) {
        if let WaitCommand::Start(wait) = command
            && sightings.is_watched(&wait.topic.stream, &wait.topic.topic)
        {
            self.waits.insert(wait.id);
        }
    }

    /// Takes the reply to a request, or `None` if the request has failed.
    pub fn handle_reply(
        &mut self,
        sightings: &mut Sightings,
        now: u64,
        ticket: Ticket,
        reply: Option<&Reply>,
    ) {
        let is_watched = self.tickets.remove(&ticket);
        let Some(log) = self.log.filter(|_| is_watched) else { return };
        match reply {
            Some(Reply::Polled(polled)) => sightings.record(log, look_of_poll(polled, now)),
            Some(Reply::Topic(Some(topic))) => {
                let Some(row) = topic.partitions.first() else { return };
                let end = end_of(row.current_offset, row.messages_count > 0);
                sightings.record(log, Look { at: now, end, has_messages: false });
            }
            _ => {}
        }
    }

    pub fn handle_waited(
        &mut self,
        sightings: &mut Sightings,
        now: u64,
        id: WaitId,
        result: &Waited,
    ) {
        let is_watched = self.waits.remove(&id);
        let Some(log) = self.log.filter(|_| is_watched) else { return };
        for (_, finding) in result.iter().flatten().filter(|(partition, _)| *partition == 0) {
            let look = match finding {
                // Like a lookup, a long poll only tells a feed to look.
                Finding::Messages { kept: Some(polled), .. } => {
                    Look { has_messages: false, ..look_of_poll(polled, now) }
                }
                Finding::CurrentOffset(offset) => {
                    Look { at: now, end: end_of(*offset, false), has_messages: false }
                }
                _ => continue,
            };
            sightings.record(log, look);
        }
    }
}

fn look_of_poll(polled: &Polled, now: u64) -> Look {
    let has_messages = polled.count > 0;
    Look { at: now, end: end_of(polled.current_offset, has_messages), has_messages }
}

/// A server reports the offset 0 both for an empty log and for one with a single message.
fn end_of(current_offset: u64, has_messages: bool) -> u64 {
    if current_offset == 0 && !has_messages { 0 } else { current_offset + 1 }
}
