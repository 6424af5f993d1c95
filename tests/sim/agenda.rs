//! Virtual time and its ordered queue of events.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use crate::batch::FeedId;
use crate::config::RoutedPlan;
use crate::iggy_client::wait::ConnEvent;
use crate::shard::event::Input;
use crate::shard::mirror::event::MirrorEvent;
use crate::shard::routed::RoutedFeedSpec;
use crate::time::{Millis, Now, UnixMicros};

use crate::sim::{cluster, disk, postgres, wire};

/// Wall time at virtual 0, µs.
pub const EPOCH: u64 = 1_700_000_000_000_000;

/// The part of the daemon that receives an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    Shard(u16),
    /// The control thread's work for a source, by number.
    Control(usize),
    /// The sync of consumer offsets.
    Offsets,
    /// The comparison of the nodes of a cluster, by number.
    Survey(usize),
    /// The worker of a routed mirror.
    Link,
}

/// A scheduled event.
#[derive(Debug)]
pub enum Due {
    /// An event for the running daemon.
    News(Owner, Input),
    /// A routed source reaches this shard.
    AddRouted(u16, NewSource),
    /// An event of a connection reaches this shard.
    Conn(u16, ConnEvent),
    /// An event for a mirror feed reaches this shard.
    Mirror(u16, FeedId, MirrorEvent),
    /// On a connection of the running daemon.
    Wire(wire::Due),
    /// The next operation of a save.
    Disk(disk::SaveId),
    /// An event inside a cluster, independent of the daemon.
    Cluster(cluster::Due),
    /// An event inside a database, independent of the daemon.
    Postgres(postgres::Due),
}

/// An opened source, and what it was opened with.
pub struct NewSource {
    pub spec: Box<RoutedFeedSpec>,
    pub plan: RoutedPlan,
    pub accept_gap: bool,
}

impl std::fmt::Debug for NewSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.spec.plan.key)
    }
}

impl Due {
    /// Whether the event is dropped when the daemon dies.
    fn is_of_the_daemon(&self) -> bool {
        matches!(
            self,
            Due::News(..)
                | Due::AddRouted(..)
                | Due::Conn(..)
                | Due::Mirror(..)
                | Due::Wire(_)
                | Due::Disk(_)
        )
    }
}

#[derive(Debug)]
struct Entry {
    at: u64,
    order: u64,
    due: Due,
}

#[derive(Debug, Default)]
pub struct Agenda {
    now: u64,
    order: u64,
    entries: BinaryHeap<Reverse<Entry>>,
}

impl Agenda {
    /// Milliseconds since the beginning.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Wall time, µs.
    pub fn wall(&self) -> u64 {
        EPOCH + self.now * 1000
    }

    /// The time as the daemon sees it.
    pub fn clock(&self) -> Now {
        Now { mono: Millis(self.now), wall: UnixMicros(self.wall()) }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn all(&self) -> impl Iterator<Item = &Due> {
        self.entries.iter().map(|Reverse(entry)| &entry.due)
    }

    /// Schedules an event. Events for the same time happen in the order of scheduling.
    pub fn later(&mut self, millis: u64, due: Due) {
        self.order += 1;
        let at = self.now.saturating_add(millis);
        self.entries.push(Reverse(Entry { at, order: self.order, due }));
    }

    pub fn next_at(&self) -> Option<u64> {
        self.entries.peek().map(|Reverse(entry)| entry.at)
    }

    pub fn pass_to(&mut self, at: u64) {
        self.now = self.now.max(at);
    }

    /// The next event, if it is due.
    pub fn take(&mut self) -> Option<Due> {
        let is_due = self.next_at().is_some_and(|at| at <= self.now);
        is_due.then(|| self.entries.pop().expect("one was seen").0.due)
    }

    /// Drops the events for a daemon that has died.
    pub fn forget_the_daemon(&mut self) {
        self.entries.retain(|Reverse(entry)| !entry.due.is_of_the_daemon());
    }

    /// Drops what a server forgets in a crash.
    pub fn forget(&mut self, is_lost: impl Fn(&Due) -> bool) {
        self.entries.retain(|Reverse(entry)| !is_lost(&entry.due));
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Entry {}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}
