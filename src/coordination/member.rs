//! One daemon as a member of its group. It decides which sources and units the daemon starts and
//! stops, and what it writes to etcd.
//!
//! The caller applies each update from etcd to the [`View`], reports what has happened, calls
//! [`Member::poll`], and carries out the outputs in order.
//!
//! A member owns a unit as soon as its view shows it as the owner. That view also has the former
//! owner's last record, because both keys arrive through the same watch.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::assignments::{AssignmentStage, Assignments};
use super::balance::{self, RunningSource};
use super::offer::{Obstacle, Offer, OfferStage};
use super::retirement::Edit;
use super::session::LeaseSession;
use super::store::{LeaseId, MAX_OPERATIONS, Reply, Request, Revision, Txn, Write};
use super::values::{Hold, MemberInfo, Profile};
use super::writer::{TxnKind, TxnScheduler};
use super::{Eligibility, EligibilityEvidence, Key, Record, Unit, View};
use crate::batch::SourceKey;
use crate::statefile::StateFile;
use crate::statefile::control::Stop;
use crate::status::losses::{LedgerChange, LossLedger};
use crate::time::Millis;

/// The balance reads every unit, so it is followed by a pause of 1 ms for this many.
const UNITS_PER_MS: usize = 400;

/// The longest time that a member keeps failing units from a fitter one. It is at most the lease.
const MAX_GRACE: Duration = Duration::from_secs(10);

/// The host's number for a save.
pub(crate) type SaveId = u64;

#[derive(Debug, PartialEq)]
pub(crate) enum Output {
    Request(Request),
    /// The shared sources may send until this time, and not after it.
    SendUntil(Millis),
    /// The view has the source's state. `is_superseded`: the files in `state_dir` hold other state.
    StartSource {
        source: SourceKey,
        hold: Hold,
        is_superseded: bool,
    },
    /// Stop the source with all its units, and call [`Member::handle_source_stopped`]. Without a
    /// lease there is nothing to drain.
    StopSource {
        source: SourceKey,
        has_lease: bool,
    },
    Hold(SourceKey, Hold),
    StartUnit(Unit, Result<Box<Record>, String>),
    /// Drain the unit, and call [`Member::handle_unit_stopped`].
    StopUnit(Unit),
    Saved(SaveId, Result<(), String>),
}

#[derive(Debug, Default)]
pub(crate) struct Member {
    profile: Profile,
    session: LeaseSession,
    offers: BTreeMap<SourceKey, Offer>,
    assignments: Assignments,
    is_leaving: bool,
    /// The lease that `assignments` belong to, and whether the view has shown the member's key.
    joined: Option<(LeaseId, bool)>,
    writer: TxnScheduler,
    claims: Vec<Unit>,
    /// The version of the view that `claims` follow from, and the earliest time for another.
    balanced: (Option<u64>, Millis),
    reported_until: Millis,
    watch_problem: Option<String>,
    /// The report that waits for its transaction.
    report: Option<Bytes>,
    stuck_since: Option<Millis>,
    outputs: Vec<Output>,
}

impl Member {
    pub fn new(profile: Profile, lease: Duration) -> Member {
        Member { profile, session: LeaseSession::new(lease), ..Member::default() }
    }

    pub fn profile(&self) -> &Profile {
        &self.profile
    }

    pub fn id(&self) -> Option<LeaseId> {
        self.session.id()
    }

    /// What has last gone wrong with etcd, unless that works again.
    pub fn problem(&self) -> Option<&str> {
        let Member { session, watch_problem, writer, .. } = self;
        [&session.problem, watch_problem, &writer.problem].into_iter().find_map(Option::as_deref)
    }

    /// The member must not have the source; see [`Member::has`].
    pub fn offer(&mut self, offer: Offer) {
        self.offers.insert(offer.source.clone(), offer);
    }

    /// Stops the source and releases its units. The member then no longer has it.
    pub fn withdraw(&mut self, source: &str) {
        self.offers.get_mut(source).into_iter().for_each(|offer| offer.is_withdrawn = true);
    }

    pub fn is_offered(&self, source: &str) -> bool {
        self.offers.get(source).is_some_and(|offer| !offer.is_withdrawn)
    }

    pub fn has(&self, source: &str) -> bool {
        self.offers.contains_key(source)
    }

    /// Releases every unit as soon as it has stopped, and then revokes the lease.
    pub fn leave(&mut self) {
        self.is_leaving = true;
        self.balanced.0 = None;
    }

    pub fn runs_units(&self) -> bool {
        self.assignments.any_runs()
    }

    pub fn has_left(&self) -> bool {
        self.is_leaving && self.session.is_out()
    }

    /// Creates the record of a unit that a running mirror has found, unless it has one.
    pub fn register(&mut self, view: &View, unit: Unit, record: &Record) {
        if let Some(offer) = self.offers.get_mut(&unit.source) {
            offer.register(view, unit, record);
        }
    }

    /// Tries once to make this write for a running mirror.
    pub fn edit(&mut self, edit: Edit) {
        if let Some(offer) = self.offers.get_mut(&edit.unit.source) {
            offer.edits.insert(edit.unit.clone(), edit);
        }
    }

    /// Writes this hold to the source's header, until the wish is taken back with `None`.
    pub fn want_hold(&mut self, source: &str, hold: Option<Hold>) {
        if let Some(offer) = self.offers.get_mut(source) {
            offer.wanted_hold = hold;
        }
    }

    /// Writes a change to the source's ledger of losses. No position is written before it.
    pub fn change_ledger(&mut self, source: &str, change: LedgerChange) {
        if let Some(offer) = self.offers.get_mut(source) {
            offer.ledger_queue.push(change);
        }
    }

    pub fn has_unsaved_ledger(&self, source: &str) -> bool {
        self.offers.get(source).is_some_and(|offer| !offer.ledger_queue.is_empty())
    }

    /// The ledger of each source that has a header, with the changes that wait to be written.
    pub fn ledgers(&self, view: &View) -> Vec<(SourceKey, LossLedger)> {
        let ledger = |offer: &Offer| {
            let stored = &view.header(&offer.source)?.losses;
            Some((offer.source.clone(), offer.ledger_queue.applied_to(stored)))
        };
        self.offers.values().filter_map(ledger).collect()
    }

    /// How long a failure must last before units move because of it.
    pub fn grace(&self) -> Duration {
        self.session.ttl.min(MAX_GRACE)
    }

    /// Takes all that is known about whether the source can run here. Until the first call it can.
    pub fn handle_evidence(
        &mut self,
        now: Millis,
        view: &View,
        source: &str,
        mut seen: EligibilityEvidence,
    ) {
        let grace = self.grace();
        let best_other = self.others(view, source).map(|it| it.1).min();
        let Some(offer) = self.offers.get_mut(source) else { return };
        seen.failing.retain(|unit| self.assignments.stage(unit) == Some(AssignmentStage::Running));
        for unit in offer.health.update((now, grace), seen, best_other) {
            if matches!(offer.stage, OfferStage::Running(_)) && self.assignments.stop(&unit) {
                self.outputs.push(Output::StopUnit(unit));
            }
        }
    }

    /// A stuck shard cannot drain its units, so they move when the lease ends.
    pub fn handle_liveness(&mut self, now: Millis, view: &View, is_live: bool) {
        self.stuck_since = (!is_live).then(|| self.stuck_since.unwrap_or(now));
        let has_relief =
            |key: &SourceKey| self.others(view, key).any(|it| it.1 == Eligibility::Able);
        if self.stuck_since.is_some_and(|at| now.since(at) >= self.session.ttl)
            && self.offers.keys().any(has_relief)
        {
            self.session.end(now, Some("a shard is stuck, so other members take over".into()));
        }
    }

    /// The other members that could run the source as it is configured here.
    fn others(
        &self,
        view: &View,
        source: &str,
    ) -> impl Iterator<Item = (LeaseId, Eligibility)> + use<> {
        let all = self.offers.get(source).map(|offer| view.candidates(source, &offer.digest));
        let me = self.id();
        all.into_iter().flatten().filter(move |(id, _)| Some(*id) != me)
    }

    /// Whether another owner has a fault, and so needs to know if this member has it too.
    pub fn is_probe_awaited(&self, view: &View, source: &SourceKey) -> bool {
        let owns = |id| view.units_of(source).any(|it| it.1.owner.is_some_and(|it| it.1 == id));
        self.others(view, source)
            .any(|(id, eligibility)| eligibility != Eligibility::Able && owns(id))
    }

    pub fn is_failing(&self, unit: &Unit) -> bool {
        self.offers.get(&unit.source).is_some_and(|offer| offer.health.is_failing(unit))
    }

    /// Whether the member has lately given up units after a failure that its probe does not show.
    pub fn has_penalty(&self, now: Millis, source: &str) -> bool {
        self.offers.get(source).is_some_and(|offer| offer.health.has_penalty(now))
    }

    pub fn owned<'a>(&'a self, source: &'a str) -> impl Iterator<Item = &'a Unit> {
        self.assignments.of(source)
    }

    /// Whether it is time for [`Member::set_report`].
    pub fn wants_report(&self, now: Millis, view: &View) -> bool {
        self.id().is_some() && self.writer.is_report_due(now, view)
    }

    /// Writes the member's report soon, unless a newer one comes first.
    pub fn set_report(&mut self, report: Bytes) {
        self.report = Some(report);
    }

    /// Takes a shard's state file. [`Output::Saved`] follows.
    pub fn save(&mut self, id: SaveId, file: StateFile) {
        let is_exact = self.offers.get(&file.source).is_none_or(|offer| offer.is_exact);
        let taken = match self.joined {
            Some(_) => self.assignments.handle_save(id, file, is_exact),
            None => Err(NO_LEASE.to_owned()),
        };
        self.outputs.extend(taken.err().map(|why| Output::Saved(id, Err(why))));
    }

    /// Records why a partition has stopped, or that it has not.
    pub fn set_stop(&mut self, unit: &Unit, stop: Option<&Stop>) {
        self.assignments.set_stop(unit, stop);
    }

    pub fn handle_unit_stopped(&mut self, unit: &Unit) {
        self.assignments.handle_stopped(unit);
    }

    pub fn handle_source_stopped(&mut self, source: &str) {
        self.offers.get_mut(source).into_iter().for_each(|offer| offer.stage = OfferStage::Idle);
        let units: Vec<Unit> = self.assignments.of(source).cloned().collect();
        units.iter().for_each(|unit| self.assignments.handle_stopped(unit));
    }

    /// Takes any reply but an update, which goes to the view and then to [`Member::handle_update`].
    pub fn handle_reply(&mut self, now: Millis, reply: Reply) {
        match reply {
            Reply::Watched(result) => self.watch_problem = result.err(),
            Reply::Committed(result) => self.handle_committed(now, result),
            reply => self.session.handle_reply(now, reply),
        }
    }

    fn handle_committed(&mut self, now: Millis, result: Result<Option<Revision>, String>) {
        let revision = self.writer.handle_committed(now, result);
        if revision.is_none() {
            self.forget_claims();
        }
        self.assignments.handle_committed(revision);
        for offer in self.offers.values_mut() {
            offer.ledger_queue.handle_committed(revision.is_some());
        }
    }

    fn forget_claims(&mut self) {
        self.claims.clear();
        self.balanced.0 = None;
    }

    /// The view has taken an update, and has returned these units.
    pub fn handle_update(&mut self, now: Millis, view: &View, units: &[Unit]) {
        self.watch_problem = None;
        // A process that was frozen must not start what it has claimed before.
        self.session.handle_timeout(now);
        let Some(me) = self.session.id() else { return };
        for unit in units {
            let slot = view.slot(unit);
            let claimed_at = slot.and_then(|it| it.owner).filter(|it| it.1 == me).map(|it| it.0);
            if claimed_at == self.assignments.claimed_at(unit) {
                continue;
            }
            if let Some(AssignmentStage::Running | AssignmentStage::Stopping) =
                self.assignments.stage(unit)
            {
                return self
                    .session
                    .end(now, Some(format!("etcd no longer shows {unit} as its own")));
            }
            let failed = |id| Output::Saved(id, Err(format!("this member has released {unit}")));
            self.outputs.extend(self.assignments.remove(unit).map(failed));
            let Some(claimed_at) = claimed_at else { continue };
            let edits = view.header(&unit.source).map(|header| OfferStage::Running(header.edits));
            let runs = self.offers.get(&unit.source).is_some_and(|it| Some(it.stage) == edits);
            let stored =
                slot.and_then(|it| it.record.as_ref()).filter(|_| runs && !self.is_leaving);
            let record = stored.map(|(_, bytes)| Record::decode(unit, bytes));
            self.assignments.add(unit.clone(), claimed_at, record.clone().and_then(Result::ok));
            match record {
                Some(it) => self.outputs.push(Output::StartUnit(unit.clone(), it.map(Box::new))),
                None => self.assignments.handle_stopped(unit),
            }
        }
    }

    /// Why a source does not run here, if it does not.
    pub fn obstacle(&self, view: &View, source: &str) -> Option<Obstacle> {
        let offer = self.offers.get(source)?;
        let shown = self.id().and_then(|id| view.members.get(&id)?.sources.get(source));
        match shown.is_some_and(|it| it.digest == offer.digest) {
            true => offer.obstacle(view),
            false => Some(Obstacle::NotJoined),
        }
    }

    /// The units of a source that this member's configuration has, each with its owner.
    pub fn units<'a>(
        &'a self,
        view: &'a View,
        source: &'a SourceKey,
    ) -> impl Iterator<Item = (&'a Unit, Option<LeaseId>)> {
        let mut has = self.offers.get(source).map(Offer::selector);
        let units = view.units_of(source);
        let units = units.filter(move |(unit, _)| has.as_mut().is_some_and(|has| has(unit)));
        units.map(|(unit, slot)| (unit, slot.owner.map(|(_, id)| id)))
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = &SourceKey> {
        self.offers.keys()
    }

    /// Returns what to do now, and the latest time for the next call.
    pub fn poll(&mut self, now: Millis, view: &View) -> (Vec<Output>, Millis) {
        self.check_session(now, view);
        for offer in self.offers.values_mut().filter(|_| self.writer.is_shown_by(view)) {
            if let Some(header) = view.header(&offer.source) {
                offer.ledger_queue.handle_stored(&header.losses);
            }
        }
        let sources: Vec<SourceKey> = self.offers.keys().cloned().collect();
        sources.iter().for_each(|source| self.start_or_stop(view, source));
        self.balance(now, view);
        self.outputs.extend(self.assignments.take_saved().map(|id| Output::Saved(id, Ok(()))));
        if let Some(txn) = self.poll_txn(now, view) {
            self.outputs.push(Output::Request(Request::Commit(txn)));
        }
        let is_idle = self.offers.values().all(|it| it.stage == OfferStage::Idle);
        let request = self.session.poll_request(now, is_idle, !self.is_leaving);
        self.outputs.extend(request.map(Output::Request));
        let deadlines = self.session.deadlines().into_iter().chain(self.writer.deadlines());
        let deadlines = deadlines.chain([self.balanced.1]);
        let next = deadlines.filter(|at| *at > now).min().unwrap_or(Millis::NEVER);
        (std::mem::take(&mut self.outputs), next)
    }

    fn check_session(&mut self, now: Millis, view: &View) {
        self.session.handle_timeout(now);
        if let Some((id, was_shown)) = &mut self.joined {
            let is_shown = view.members.contains_key(id);
            if *was_shown && !is_shown {
                self.session.end(now, Some("etcd has removed the member".into()));
            }
            *was_shown |= is_shown;
        }
        // etcd renews leases even when it has no space. Mirrors then go on, but a stop must end.
        let is_stuck =
            self.writer.failing_since.is_some_and(|at| now.since(at) >= self.session.ttl);
        if is_stuck
            && self.offers.values().any(|it| it.is_withdrawn || it.stage == OfferStage::Stopping)
        {
            self.session.end(now, self.writer.problem.clone());
        }
        if self.is_leaving && self.assignments.is_empty() {
            self.session.end(now, None);
        }
        if self.session.id() != self.joined.map(|(id, _)| id) {
            self.joined = self.session.id().map(|id| (id, false));
            let failed = |id| Output::Saved(id, Err(NO_LEASE.to_owned()));
            self.outputs.extend(self.assignments.clear().map(failed));
            self.writer.reset();
            self.report = None;
            self.claims.clear();
        }
        let until = self.session.until();
        if std::mem::replace(&mut self.reported_until, until) != until {
            self.outputs.insert(0, Output::SendUntil(until));
        }
    }

    fn start_or_stop(&mut self, view: &View, source: &SourceKey) {
        let header = view.header(source).filter(|_| self.obstacle(view, source).is_none());
        let has_units = self.assignments.of(source).next().is_some();
        let Some(offer) = self.offers.get_mut(source) else { return };
        let source = source.clone();
        match (offer.stage, header.filter(|_| !offer.is_withdrawn)) {
            (OfferStage::Idle, _) if has_units => {}
            (OfferStage::Idle, None) if offer.is_withdrawn => _ = self.offers.remove(&source),
            (OfferStage::Idle, Some(header)) if !self.is_leaving => {
                let is_superseded = offer.start(view, header.edits);
                offer.hold = header.hold.clone();
                self.balanced.0 = None;
                let hold = header.hold.clone();
                self.outputs.push(Output::StartSource { source, hold, is_superseded });
            }
            (OfferStage::Running(edits), Some(header)) if edits == header.edits => {
                let is_new = std::mem::replace(&mut offer.hold, header.hold.clone()) != header.hold;
                self.outputs.extend(is_new.then(|| Output::Hold(source, header.hold.clone())));
            }
            (OfferStage::Running(_), _) => {
                offer.stage = OfferStage::Stopping;
                self.claims.retain(|unit| unit.source != source);
                let has_lease = self.joined.is_some();
                self.outputs.push(Output::StopSource { source, has_lease });
            }
            _ => {}
        }
    }

    fn balance(&mut self, now: Millis, view: &View) {
        let Some(me) = self.id() else { return };
        let is_running = |offer: &&Offer| matches!(offer.stage, OfferStage::Running(_));
        let running = self.offers.values().filter(is_running);
        let releases = if self.is_leaving {
            if self.balanced.0.replace(view.version).is_some() {
                return;
            }
            self.claims.clear();
            running.flat_map(|offer| self.assignments.of(&offer.source)).cloned().collect()
        } else {
            let is_busy = !self.claims.is_empty() || !self.writer.is_shown_by(view);
            if is_busy || self.balanced.0 == Some(view.version) || now < self.balanced.1 {
                return;
            }
            let sources = running.map(|offer| RunningSource {
                source: &offer.source,
                digest: &offer.digest,
                has: Box::new(offer.selector()),
            });
            let is_released =
                |unit: &Unit| self.assignments.stage(unit) != Some(AssignmentStage::Running);
            let moves = balance::moves(view, me, sources, is_released);
            let pause = Duration::from_millis((view.units().size_hint().0 / UNITS_PER_MS) as u64);
            self.balanced = (Some(view.version), now + pause);
            self.claims = moves.claims;
            moves.releases
        };
        let stopped = releases.into_iter().filter(|unit| self.assignments.stop(unit));
        self.outputs.extend(stopped.map(Output::StopUnit));
    }

    fn poll_txn(&mut self, now: Millis, view: &View) -> Option<Txn> {
        let me = self.id()?;
        // A position must not reach etcd before the loss that it has moved past.
        let awaits_ledger =
            self.sources().any(|key| self.has_unsaved_ledger(key) && view.header(key).is_some());
        self.writer.turns(now, view).find_map(|kind| {
            let txn = match kind {
                TxnKind::Member => self.announce(view, me),
                TxnKind::Source => self.write_source(now, view),
                TxnKind::Claims => self.claim(view, me),
                TxnKind::Report => self.report.take().map(|report| Txn {
                    // A write that has timed out must not replace a newer one.
                    conditions: vec![(Key::Report(me), view.reports.get(&me).map_or(0, |it| it.0))],
                    writes: vec![Write::Put(Key::Report(me), report, Some(me))],
                }),
                TxnKind::Urgent | TxnKind::Progress if awaits_ledger => None,
                TxnKind::Urgent | TxnKind::Progress => {
                    self.assignments.poll_txn(view, kind == TxnKind::Progress)
                }
            }?;
            self.writer.handle_sent(now, view, kind);
            Some(txn)
        })
    }

    fn announce(&mut self, view: &View, me: LeaseId) -> Option<Txn> {
        let offers = self.offers.values_mut().filter(|offer| !offer.is_withdrawn);
        let sources = offers.map(|offer| (offer.source.clone(), offer.info(view))).collect();
        let info =
            MemberInfo { profile: self.profile.clone(), is_leaving: self.is_leaving, sources };
        if view.members.get(&me) == Some(&info) && !self.writer.is_member_in_doubt {
            return None;
        }
        self.forget_claims();
        let put = Write::Put(Key::Member(me), info.encode(), Some(me));
        Some(Txn { conditions: vec![view.member_condition(me)], writes: vec![put] })
    }

    fn write_source(&mut self, now: Millis, view: &View) -> Option<Txn> {
        if let Some(txn) = self.offers.values_mut().find_map(|offer| offer.poll_ledger_txn(view)) {
            return Some(txn);
        }
        let home = &self.profile.home;
        let may_begin = now >= self.session.settled_at();
        let mut offers = self.offers.values_mut().filter(|offer| !offer.is_withdrawn);
        offers.find_map(|offer| offer.poll_txn(view, home, may_begin))
    }

    /// A command that takes a source's lock also writes the header, and a member that stops a
    /// source writes its own key. No claim can follow either.
    fn claim(&mut self, view: &View, me: LeaseId) -> Option<Txn> {
        let mut txn = Txn { conditions: vec![view.member_condition(me)], writes: Vec::new() };
        while txn.conditions.len() + 2 <= MAX_OPERATIONS {
            let Some(unit) = self.claims.pop() else { break };
            let header = view.header_condition(&unit.source);
            if !txn.conditions.contains(&header) {
                txn.conditions.push(header);
            }
            txn.conditions.push((Key::Owner(unit.clone()), 0));
            txn.writes.push(Write::Put(Key::Owner(unit), me.to_string().into(), Some(me)));
        }
        (!txn.writes.is_empty()).then_some(txn)
    }
}

const NO_LEASE: &str = "this member has no lease";
