//! A source that this member offers to run: what prevents it from running, and how its local state
//! is first written to etcd.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use super::eligibility::EligibilityTracker;
use super::ledger_queue::LedgerQueue;
use super::retirement::{self, Edit};
use super::store::{MAX_BYTES, MAX_OPERATIONS, Revision, Txn, Write};
use super::values::{Header, Hold, OfferInfo};
use super::{Key, Record, Unit, View};
use crate::batch::{Direction, SourceKey};
use crate::statefile::control::TopicPair;
use crate::statefile::held_topics::HeldTopics;
use crate::status::losses::LossLedger;

/// Whether a mirror's configuration has a topic. etcd also keeps the records of former ones.
pub(crate) type TopicFilter = Box<dyn Fn(&TopicPair) -> bool>;

/// What `state_dir` has of a source.
#[derive(Debug)]
pub(crate) enum LocalState {
    /// The source has run as part of the group, so its files are a cache.
    Cache,
    /// The state from before, if there is any. The group adopts it unless it has its own.
    Own(BTreeMap<Unit, Record>, Hold),
}

/// Why a source does not run on this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The member has no lease, or etcd does not show its offer yet.
    NotJoined,
    /// The source is new to the group. Another member may be about to bring its state.
    New,
    /// The state is being moved from or to this home.
    Moving(String),
    /// A command holds the lock.
    Locked(String),
    /// This member's offer is older, and has another configuration.
    Disagrees(String),
    /// The source has run in the group, and etcd has no header for it.
    StateMissing,
    Unreadable(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OfferStage {
    Idle,
    /// With the header's `edits` at the start.
    Running(u64),
    Stopping,
}

pub(crate) struct Offer {
    pub(super) source: SourceKey,
    pub(super) digest: String,
    /// `None` for a routed source.
    topics: Option<TopicFilter>,
    /// A new owner finds a mirror's progress in the destination's log. In balanced mode it cannot.
    pub is_exact: bool,
    /// What a failback has saved in `state_dir`. The group adopts it with the state.
    pub direction: Option<Direction>,
    local: LocalState,
    /// The part of `local` that lists the topics which were cut over.
    pub held_topics: HeldTopics,
    /// The part of `local` that lists the unacknowledged losses.
    pub local_ledger: LossLedger,
    pub(super) ledger_queue: LedgerQueue,
    since: Revision,
    pub(super) stage: OfferStage,
    pub(super) is_withdrawn: bool,
    pub(super) health: EligibilityTracker,
    /// The hold that was last reported.
    pub(super) hold: Hold,
    pub(super) wanted_hold: Option<Hold>,
    /// The records to create, unless another member does so first.
    new_records: BTreeMap<Unit, Bytes>,
    /// The writes for deleted topics and partitions. Each is tried once.
    pub(super) edits: BTreeMap<Unit, Edit>,
    /// This process moves its own state to etcd.
    is_adopted: bool,
}

impl Offer {
    pub fn new(
        source: SourceKey,
        digest: String,
        topics: Option<TopicFilter>,
        local: LocalState,
    ) -> Offer {
        Offer {
            source,
            digest,
            topics,
            is_exact: true,
            direction: None,
            local,
            held_topics: HeldTopics::default(),
            local_ledger: LossLedger::default(),
            ledger_queue: LedgerQueue::default(),
            since: 0,
            stage: OfferStage::Idle,
            is_withdrawn: false,
            health: EligibilityTracker::default(),
            hold: Hold::None,
            wanted_hold: None,
            new_records: BTreeMap::new(),
            edits: BTreeMap::new(),
            is_adopted: false,
        }
    }

    fn has_state(&self) -> bool {
        !matches!(&self.local, LocalState::Own(records, Hold::None) if records.is_empty())
    }

    /// What the member's key says. The first call dates the offer.
    pub(super) fn info(&mut self, view: &View) -> OfferInfo {
        if self.since == 0 {
            self.since = view.revision;
        }
        let has_state = self.has_state();
        let is_running = self.stage != OfferStage::Idle;
        let digest = self.digest.clone();
        let eligibility = self.health.eligibility;
        OfferInfo { digest, since: self.since, has_state, is_running, eligibility }
    }

    /// Tells which units the configuration has. It asks once for the partitions of a topic.
    pub(super) fn selector(&self) -> impl FnMut(&Unit) -> bool {
        let mut last: Option<(TopicPair, bool)> = None;
        move |unit| match (&self.topics, &unit.topic) {
            (Some(has), Some(topic)) => {
                last.take_if(|(other, _)| other != topic);
                unit.is_owned() && last.get_or_insert_with(|| (topic.clone(), has(topic))).1
            }
            (topics, topic) => topics.is_none() && topic.is_none(),
        }
    }

    /// For a member whose key shows this offer.
    pub(super) fn obstacle(&self, view: &View) -> Option<Obstacle> {
        let source = &self.source;
        if let Some((member, _)) = view.oldest_offer(source).filter(|it| it.1.digest != self.digest)
        {
            return Some(Obstacle::Disagrees(member.profile.name.clone()));
        }
        if let Some(holder) = view.locks.get(source) {
            return Some(Obstacle::Locked(holder.clone()));
        }
        match view.headers.get(source) {
            Some((_, Ok(header))) => header.moving.clone().map(Obstacle::Moving),
            Some((_, Err(why))) => Some(Obstacle::Unreadable(why.clone())),
            None if matches!(self.local, LocalState::Cache) => Some(Obstacle::StateMissing),
            None => Some(Obstacle::New),
        }
    }

    /// Returns whether the source had state of its own, which the group has not adopted.
    pub(super) fn start(&mut self, view: &View, edits: u64) -> bool {
        let is_own = matches!(&self.local, LocalState::Own(records, _) if !records.is_empty());
        self.stage = OfferStage::Running(edits);
        self.local = LocalState::Cache;
        self.new_records.clear();
        self.edits.clear();
        if self.topics.is_none() {
            self.register(view, Unit::of_source(&self.source), &Record::default());
        }
        is_own && !self.is_adopted
    }

    pub(super) fn register(&mut self, view: &View, unit: Unit, record: &Record) {
        if view.record_revision(&unit) == 0 {
            self.new_records.entry(unit).or_insert_with(|| record.encode());
        }
    }

    /// The next write of the header or of new records. `may_begin`: the member has waited for
    /// others that might have state.
    pub(super) fn poll_txn(&mut self, view: &View, home: &str, may_begin: bool) -> Option<Txn> {
        let header = match (self.obstacle(view), view.header(&self.source)) {
            (Some(Obstacle::New), _) => self.first_header(view, home, may_begin)?,
            (Some(Obstacle::Moving(from)), Some(header)) if from == home => {
                let LocalState::Own(records, _) = &self.local else { return None };
                if !std::mem::replace(&mut self.is_adopted, true) || self.new_records.is_empty() {
                    let missing = records.iter().filter(|it| view.record_revision(it.0) == 0);
                    self.new_records = missing.map(|it| (it.0.clone(), it.1.encode())).collect();
                }
                match self.create_records(view) {
                    Some(txn) => return Some(txn),
                    None => Header { moving: None, ..header.clone() },
                }
            }
            (_, Some(header)) if self.wanted_hold.as_ref().is_some_and(|it| *it != header.hold) => {
                Header { hold: self.wanted_hold.clone()?, ..header.clone() }
            }
            (None, Some(header)) if self.stage == OfferStage::Running(header.edits) => {
                return self.create_records(view).or_else(|| self.poll_edit(view));
            }
            _ => return None,
        };
        Some(self.header_txn(view, &header))
    }

    /// The write of the queued changes to the ledger of losses, if there are any.
    pub(super) fn poll_ledger_txn(&mut self, view: &View) -> Option<Txn> {
        let header = view.header(&self.source)?;
        let losses = self.ledger_queue.poll_write(&header.losses)?;
        Some(self.header_txn(view, &Header { losses, ..header.clone() }))
    }

    fn poll_edit(&mut self, view: &View) -> Option<Txn> {
        let mut edits = std::iter::from_fn(|| self.edits.pop_first());
        let txn = edits.find_map(|(_, edit)| edit.into_txn(view));
        txn.or_else(|| retirement::poll_deletion(view, &self.source))
    }

    fn header_txn(&self, view: &View, header: &Header) -> Txn {
        let put = Write::Put(Key::Source(self.source.clone()), header.encode(), None);
        Txn { conditions: vec![view.header_condition(&self.source)], writes: vec![put] }
    }

    fn first_header(&self, view: &View, home: &str, may_begin: bool) -> Option<Header> {
        let LocalState::Own(_, hold) = &self.local else { return None };
        let new = Header { losses: self.local_ledger.clone(), ..Header::default() };
        if self.has_state() {
            let moving = Some(home.to_owned());
            let direction = self.direction.clone();
            let hold = hold.clone();
            let topics = self.held_topics.clone();
            return Some(Header { moving, direction, hold, topics, ..new });
        }
        let mut offers = view.members.values().filter_map(|it| it.sources.get(&self.source));
        (may_begin && !offers.any(|it| it.has_state)).then_some(new)
    }

    fn create_records(&mut self, view: &View) -> Option<Txn> {
        let mut txn = Txn { conditions: vec![view.header_condition(&self.source)], writes: vec![] };
        let mut size = 0;
        let mut created = Vec::new();
        for (unit, value) in &self.new_records {
            if view.record_revision(unit) != 0 {
                created.push(unit.clone());
                continue;
            }
            size += value.len();
            if txn.conditions.len() == MAX_OPERATIONS || size > MAX_BYTES && size > value.len() {
                break;
            }
            txn.conditions.push((Key::State(unit.clone()), 0));
            txn.writes.push(Write::Put(Key::State(unit.clone()), value.clone(), None));
        }
        created.iter().for_each(|unit| _ = self.new_records.remove(unit));
        (!txn.writes.is_empty()).then_some(txn)
    }
}

impl fmt::Debug for Offer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Offer({}, {:?})", self.source, self.stage)
    }
}
