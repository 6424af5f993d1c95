//! Counts which fault hit a feed in which state, over all seeds, to show the combinations that CI
//! does not cover.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::batch::{SourceKey, TopicName};
use crate::status::{Condition, Status, reason};

use crate::sim::faults::Fault;

/// Hits that a possible pair needs over the seeds of `scripts/soak coverage`.
pub const LEAST: u64 = 20;

/// The state of a feed when a fault hits it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// No daemon runs.
    Down,
    Connecting,
    /// Waiting for lost requests to settle.
    Settling,
    /// Reads both ends and compares.
    Resuming,
    /// Caught up.
    Idle,
    Copying,
    /// Cannot go on for now.
    Waiting,
    /// Paused by an operator.
    Paused,
    /// Stopped by an error.
    Stopped,
}

impl State {
    pub const ALL: [State; 9] = [
        State::Down,
        State::Connecting,
        State::Settling,
        State::Resuming,
        State::Idle,
        State::Copying,
        State::Waiting,
        State::Paused,
        State::Stopped,
    ];

    pub fn of(condition: &Condition, is_busy: bool) -> State {
        match condition.status {
            Status::Starting if condition.reason == reason::SETTLING.code => State::Settling,
            Status::Starting if condition.reason == reason::CONNECTING.code => State::Connecting,
            Status::Starting => State::Resuming,
            Status::Running if is_busy => State::Copying,
            Status::Running => State::Idle,
            Status::Degraded | Status::Stopping => State::Waiting,
            Status::Stopped => State::Paused,
            Status::Error => State::Stopped,
        }
    }
}

/// A feed as a fault finds it.
pub struct Met {
    pub source: SourceKey,
    pub shard: u16,
    /// Of a mirror.
    pub partition: Option<(TopicName, u32)>,
    pub state: State,
}

/// The scope that a fault affected.
pub enum Reach {
    All,
    Mirrors,
    Captures,
    Source(SourceKey),
    /// The feeds of a source on a shard.
    File(SourceKey, u16),
    Topic(TopicName),
    Partition(TopicName, u32),
}

impl Reach {
    fn has(&self, feed: &Met) -> bool {
        match (self, &feed.partition) {
            (Reach::All, _) | (Reach::Mirrors, Some(_)) | (Reach::Captures, None) => true,
            (Reach::Source(source), _) => *source == feed.source,
            (Reach::File(source, shard), _) => (source, *shard) == (&feed.source, feed.shard),
            (Reach::Topic(name), Some((own, _))) => name == own,
            (Reach::Partition(name, number), Some(own)) => (name, *number) == (&own.0, own.1),
            // A capture writes to a stream of its own name.
            (Reach::Partition(name, _), None) => name.stream == feed.source,
            _ => false,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Coverage {
    hits: BTreeMap<(Fault, State), u64>,
}

impl Coverage {
    /// Counts a fault once for each state among the affected feeds. `feeds` is `None` without a
    /// daemon.
    pub fn hit(&mut self, fault: Fault, reach: &Reach, feeds: Option<&[Met]>) {
        let states: BTreeSet<State> = match feeds {
            Some(feeds) => feeds.iter().filter(|it| reach.has(it)).map(|it| it.state).collect(),
            None => [State::Down].into(),
        };
        for state in states {
            *self.hits.entry((fault, state)).or_default() += 1;
        }
    }

    pub fn add(&mut self, other: &Coverage) {
        for (pair, hits) in &other.hits {
            *self.hits.entry(*pair).or_default() += hits;
        }
    }

    pub fn hits(&self, fault: Fault, state: State) -> u64 {
        self.hits.get(&(fault, state)).copied().unwrap_or_default()
    }

    /// Pairs with too few hits.
    pub fn findings(&self) -> Vec<String> {
        let pairs = Fault::ALL.iter().flat_map(|fault| State::ALL.map(|state| (*fault, state)));
        let finding = |(fault, state)| {
            let hits = self.hits(fault, state);
            let is_rare = excuse(fault, state).is_none() && hits < LEAST;
            is_rare.then(|| format!("{fault:?} met {state:?} {hits} times only"))
        };
        pairs.filter_map(finding).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:24}", "")?;
        State::ALL.iter().try_for_each(|state| write!(f, "{:>11}", format!("{state:?}")))?;
        for fault in Fault::ALL {
            write!(f, "\n{:24}", format!("{fault:?}"))?;
            for state in State::ALL {
                let hits = self.hits(*fault, state);
                let mark = if excuse(*fault, state).is_some() { "-" } else { "" };
                write!(f, "{:>11}", format!("{hits}{mark}"))?;
            }
        }
        Ok(())
    }
}

/// Why a pair of fault and state is not required.
fn excuse(fault: Fault, state: State) -> Option<&'static str> {
    use State::*;
    let is_send = (Fault::SendDropped..=Fault::SendSlow).contains(&fault);
    let is_poll = (Fault::PollUnanswered..=Fault::PollCut).contains(&fault);
    let is_look = fault == Fault::LookUnanswered;
    let is_save = matches!(fault, Fault::SyncFails | Fault::FileFails);
    let is_session = (Fault::SessionLost..=Fault::SessionEnded).contains(&fault);
    let is_cut = is_session || matches!(fault, Fault::UpstreamCut | Fault::DestinationCut);
    match state {
        Down if fault.is_about_requests() => Some("nobody asks for anything"),
        Down if fault.needs_a_daemon() => Some("it befalls a daemon"),
        Down if is_save => Some("nobody saves"),
        Down if is_cut => Some("nobody is connected"),
        Idle | Copying if is_look => Some("the destination is read before the copy only"),
        Idle | Copying if matches!(fault, Fault::SlotTaken | Fault::SlotDropped) => {
            Some("a slot that is read is nobody else's")
        }
        Paused if is_session => Some("a capture that rests has no session"),
        Copying | Waiting => None,
        _ if is_send => Some("a feed that sends is copying"),
        Connecting | Settling | Paused | Stopped if is_poll || is_look => {
            Some("nothing is read then, but for what was asked just before")
        }
        Settling if fault.is_of_a_database() => Some("only mirrors settle"),
        _ => None,
    }
}

#[test]
fn a_fault_counts_once_and_for_those_it_befell() {
    let feed = |shard, state| Met { source: "a".into(), shard, partition: None, state };
    let feeds = [feed(0, State::Idle), feed(0, State::Idle), feed(1, State::Paused)];
    let mut coverage = Coverage::default();
    coverage.hit(Fault::SyncFails, &Reach::File("a".into(), 0), Some(&feeds));
    assert_eq!(coverage.hits, [((Fault::SyncFails, State::Idle), 1)].into());
}
