//! The control thread's task for `[coordination]`: it connects the [`Member`] to etcd's worker, to
//! the sources and to the shards.
//!
//! ```text
//! etcd worker ── replies ──▶ Member ── outputs ──▶ sources start and stop, shards are fenced
//! shards ── checkpoints, removed feeds ──▲
//! ```
//! This task also renews the member's lease. If the control thread hangs, the lease therefore
//! expires, and other members take over.

mod evidence;
mod findings;
pub(crate) mod marker;
pub(super) mod partitions;
mod probe;
pub(crate) mod reports;
mod shared_source;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::partitions::partition_of;
use self::reports::{MakeReport, Reports};
pub(super) use self::shared_source::SharedPlan;
use self::shared_source::SharedSource;
use super::Control;
use super::reload::SharedWorkers;
use super::sources::{StartFailure, finding};
use super::stopping::{POLL_INTERVAL, Stopping};
use crate::batch::SourceKey;
use crate::config::{Config, CoordinationPlan};
use crate::coordination::store::{Reply, Revision};
use crate::coordination::{
    EligibilityEvidence, Hold, Member, Output, Profile, Record, SaveId, Unit, View, record, report,
    retirement,
};
use crate::os::mailbox::{Inbox, mailbox};
use crate::os::notify::Notify;
use crate::os::wake::listen;
use crate::shard::message::{ShardCommand, SharedSave};
use crate::statefile::control::{Stop, TopicPair, TopicStart};
use crate::statefile::store::SaveError;
use crate::statefile::{StateFiles, format};
use crate::status::group::GroupStatus;
use crate::status::losses::{LedgerChange, LossLedger};
use crate::status::reason;
use crate::status::report::{ShardReport, SourceFinding};
use crate::workers::etcd::Etcd;

/// Capacity of the mailbox for etcd's replies.
const REPLIES: usize = 1024;
/// How long a stopping daemon waits for etcd to take its units back. Otherwise the lease expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) type PublishGroup = Box<dyn FnMut(Arc<GroupStatus>)>;

pub(super) struct GroupTask {
    name: String,
    etcd: Etcd,
    member: RefCell<Member>,
    view: RefCell<View>,
    sources: RefCell<BTreeMap<SourceKey, SharedSource>>,
    /// The sources that are being removed from the shards.
    pub stopping: Stopping,
    /// Those of them that the member has stopped as a whole, and not only as a unit.
    stopped_sources: RefCell<BTreeSet<SourceKey>>,
    /// The saves that wait for etcd, each with its shard.
    saves: RefCell<BTreeMap<SaveId, (u16, SharedSave)>>,
    last_save: Cell<SaveId>,
    send_until: Cell<Instant>,
    status: RefCell<GroupPublisher>,
    reports: RefCell<Reports>,
    /// The age of lags that the next report asks the other members for.
    requested_lag_age: Cell<Option<Duration>>,
    make_report: MakeReport,
    lease: Duration,
    drain_timeout: Duration,
    wake: Notify,
}

struct GroupPublisher {
    publish: PublishGroup,
    status: Arc<GroupStatus>,
    /// The version of the view that `status` shows.
    version: Option<u64>,
    /// The [`Reports::revision`] that it shows.
    reports: Revision,
    findings: BTreeMap<SourceKey, SourceFinding>,
}

/// Identifies a state directory among the machines of a group.
pub(crate) fn home(state_dir: &Path) -> String {
    let dir = std::path::absolute(state_dir).unwrap_or_else(|_| state_dir.to_owned());
    format!("{}:{}", host_name(), dir.display())
}

fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.map_or_else(|_| "localhost".into(), |name| name.trim().to_owned())
}

impl GroupTask {
    /// Also returns the mailbox for [`spawn`].
    pub fn new(
        config: &Config,
        plan: &Arc<CoordinationPlan>,
        (publish, make_report): (PublishGroup, MakeReport),
    ) -> io::Result<(GroupTask, (Inbox<Reply>, UnixStream))> {
        let (sender, inbox, signal) = mailbox(REPLIES)?;
        let profile = Profile {
            name: plan.member.clone().unwrap_or_else(host_name),
            home: home(&config.daemon.state_dir),
            admin: config.admin.as_ref().map(|admin| admin.listen.to_string()),
            version: env!("CARGO_PKG_VERSION").into(),
            sends_reports: true,
        };
        let (status, version, reports, findings) = Default::default();
        let group = GroupTask {
            name: plan.group.clone(),
            etcd: Etcd::start(plan, sender)?,
            member: RefCell::new(Member::new(profile, plan.lease)),
            view: RefCell::default(),
            sources: RefCell::default(),
            stopping: Stopping::default(),
            stopped_sources: RefCell::default(),
            saves: RefCell::default(),
            last_save: Cell::new(0),
            send_until: Cell::new(Instant::now()),
            status: RefCell::new(GroupPublisher { publish, status, version, reports, findings }),
            reports: RefCell::default(),
            requested_lag_age: Cell::default(),
            make_report,
            lease: plan.lease,
            drain_timeout: config.daemon.drain_timeout,
            wake: Notify::default(),
        };
        Ok((group, (inbox, signal)))
    }

    /// Hands an event to the member, and wakes the task.
    fn update<T>(&self, event: impl FnOnce(&mut Member) -> T) -> T {
        self.wake.notify();
        event(&mut self.member.borrow_mut())
    }

    pub fn has(&self, source: &str) -> bool {
        self.sources.borrow().contains_key(source)
    }

    /// Whether the source is shared, and `--accept-gap` does not apply to its next start.
    pub fn ignores_accept_gap(&self, source: &str) -> bool {
        self.sources.borrow().get(source).is_some_and(|source| !source.accepts_gap())
    }

    /// Adds a source of the configuration. With an error in place of its digest it is not offered.
    pub fn add(
        &self,
        control: &Control,
        (key, plan): (&SourceKey, SharedPlan),
        files: &StateFiles,
        digest: Result<String, StartFailure>,
    ) {
        let mut source = SharedSource::new(key.clone(), plan, files);
        let home = self.home();
        let offer = digest.and_then(|digest| {
            let offer = source.offer(control, files, (digest, &home));
            offer.map_err(|why| (reason::STATE_UNREADABLE, why))
        });
        match offer {
            Ok(offer) => self.update(|member| {
                member.offer(offer);
                let now = control.clock.now().mono;
                let untested = EligibilityEvidence::default();
                member.handle_evidence(now, &self.view.borrow(), key, untested);
            }),
            Err(failure) => source.failure = Some(failure),
        }
        self.sources.borrow_mut().insert(key.clone(), source);
    }

    /// Shows the latest cause for which a source is not offered.
    pub fn fail_again(&self, source: &str, failure: StartFailure) {
        self.with_source(source, |source| source.failure = Some(failure));
    }

    /// Stops the source and releases its units. Returns true once that is done.
    pub fn remove(&self, source: &str) -> bool {
        self.update(|member| member.withdraw(source));
        let is_gone = !self.member.borrow().has(source);
        if is_gone {
            self.sources.borrow_mut().remove(source);
        }
        is_gone
    }

    pub fn home(&self) -> String {
        self.member.borrow().profile().home.clone()
    }

    pub fn status(&self) -> Arc<GroupStatus> {
        self.status.borrow().status.clone()
    }

    /// The hold in the source's header, if it has one.
    pub fn hold(&self, source: &str) -> Option<Hold> {
        self.view.borrow().header(source).map(|header| header.hold.clone())
    }

    pub fn want_hold(&self, source: &str, hold: Option<Hold>) {
        self.update(|member| member.want_hold(source, hold));
    }

    /// The ledger of losses of each source that has a header.
    pub fn ledgers(&self) -> Vec<(SourceKey, LossLedger)> {
        self.member.borrow().ledgers(&self.view.borrow())
    }

    /// Like [`GroupTask::ledgers`], but without the changes that etcd does not have yet.
    pub fn stored_ledgers(&self) -> Vec<(SourceKey, LossLedger)> {
        let sources = self.sources.borrow();
        let view = self.view.borrow();
        let stored = |key: &SourceKey| Some((key.clone(), view.header(key)?.losses.clone()));
        sources.keys().filter_map(stored).collect()
    }

    pub fn change_ledger(&self, source: &str, change: LedgerChange) {
        self.update(|member| member.change_ledger(source, change));
    }

    pub fn has_unsaved_ledger(&self, source: &str) -> bool {
        self.member.borrow().has_unsaved_ledger(source)
    }

    pub fn view(&self) -> Ref<'_, View> {
        self.view.borrow()
    }

    pub fn edit(&self, edit: retirement::Edit) {
        self.update(|member| member.edit(edit));
    }

    /// Shares where the copies of a topic's first `count` partitions begin. The first member to do
    /// so decides.
    pub fn register(&self, source: &SourceKey, topic: &TopicPair, start: &TopicStart, count: u32) {
        let records = record::of_start(source, topic, start).into_iter();
        self.register_records(
            records.filter(|(unit, _)| unit.partition.is_none_or(|id| id < count)),
        );
    }

    /// Writes those of the records that no member has written yet.
    pub fn register_records(&self, records: impl Iterator<Item = (Unit, Record)>) {
        let view = self.view.borrow();
        for (unit, record) in records.filter(|(unit, _)| view.record_revision(unit) == 0) {
            self.update(|member| member.register(&view, unit, &record));
        }
    }

    pub fn set_stop(&self, unit: &Unit, stop: Option<&Stop>) {
        self.update(|member| member.set_stop(unit, stop));
    }

    pub fn handle_unit_stopped(&self, unit: &Unit) {
        self.update(|member| member.handle_unit_stopped(unit));
    }

    pub fn handle_save(&self, shard: u16, save: SharedSave) {
        let file = format::decode(&save.image, "");
        let file = file.expect("a shard encodes only what can be decoded");
        if let Some(source) = self.sources.borrow_mut().get_mut(&save.source) {
            source.generation = source.generation.max(save.generation);
        }
        let id = self.last_save.replace(self.last_save.get() + 1);
        self.saves.borrow_mut().insert(id, (shard, save));
        self.update(|member| member.save(id, file));
    }

    /// The daemon is stopping.
    pub fn leave(&self) {
        self.update(Member::leave);
    }

    /// Whether every unit has stopped.
    pub fn has_stopped(&self) -> bool {
        !self.member.borrow().runs_units() && self.stopping.is_empty()
    }

    /// Waits until etcd has the last positions and the lease is revoked.
    pub async fn await_left(&self) {
        let deadline = Instant::now() + LEAVE_TIMEOUT;
        while !self.member.borrow().has_left() && self.has_stopped() && Instant::now() < deadline {
            monoio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Why sources that should run here do not.
    pub fn failures(&self, control: &Control) -> Vec<SourceFinding> {
        let sources = self.sources.borrow();
        let failed = sources.iter().filter_map(|(key, it)| Some((key, it.failure.clone()?)));
        failed.map(|(key, failure)| finding(control, key, failure)).collect()
    }

    /// Tells the member what the probes, the feeds and these findings show about each source.
    pub fn weigh(&self, control: &Control, shards: &[ShardReport], findings: &[SourceFinding]) {
        let now = control.clock.now().mono;
        let view = self.view.borrow();
        let mut all = evidence::gather(&self.member.borrow(), shards, findings);
        for (key, source) in self.sources.borrow_mut().iter_mut() {
            let mut seen = all.remove(key).unwrap_or_default();
            let is_fault = |it: &SourceFinding| {
                it.source == *key && it.topic.is_none() && evidence::is_local_fault(&it.condition)
            };
            source.has_fault = !seen.failing.is_empty() || findings.iter().any(is_fault);
            self.update(|member| {
                seen.can_log_in = source.probe.has_succeeded(now, member.grace() / 2);
                member.handle_evidence(now, &view, key, seen);
            });
        }
    }

    /// Asks the other members to renew the lags that are older than `max_age`.
    pub fn request_lags(&self, max_age: Duration) {
        let lowest = self.requested_lag_age.get().map_or(max_age, |known| known.min(max_age));
        self.requested_lag_age.set(Some(lowest));
    }

    /// Hands the member a report of the published status, if one is due.
    pub fn send_report(&self, control: &Control) {
        let now = control.clock.now().mono;
        let view = self.view.borrow();
        let is_due = self.member.borrow().wants_report(now, &view);
        let Some((mut report, is_live)) = is_due.then(&self.make_report).flatten() else { return };
        report.max_lag_age_ms = self.requested_lag_age.take().map(|age| age.as_millis() as u64);
        self.update(|member| {
            let stored = member.id().and_then(|id| view.reports.get(&id)).map(|(_, it)| it);
            reports::encode(report, stored).into_iter().for_each(|it| member.set_report(it));
            member.handle_liveness(now, &view, is_live);
        });
    }

    /// Publishes the group's status if it has changed. Returns a finding for each source that has
    /// one.
    pub fn publish(&self, control: &Control) -> Vec<SourceFinding> {
        let member = self.member.borrow();
        let view = self.view.borrow();
        let published = &mut *self.status.borrow_mut();
        let shown = (published.status.has_lease, published.status.problem.as_deref());
        let has_changed = published.version != Some(view.version)
            || shown != (member.id().is_some(), member.problem());
        if has_changed {
            published.version = Some(view.version);
            let status = Arc::new(report(&self.name, &member, &view));
            findings::log_change(&published.status, &status);
            published.status = status;
        }
        let reports = self.reports.borrow();
        if std::mem::replace(&mut published.reports, reports.revision()) != reports.revision()
            || has_changed
        {
            Arc::make_mut(&mut published.status).reports = reports.by_member();
            (published.publish)(published.status.clone());
        }
        let mut old = std::mem::take(&mut published.findings);
        for (key, source) in self.sources.borrow_mut().iter_mut().filter(|_| !control.is_draining())
        {
            let found = findings::of(key, member.obstacle(&view, key), &published.status);
            let Some(found) = source.failure.clone().or(found) else { continue };
            let has_owner = || view.units_of(key).any(|(_, slot)| slot.owner.is_some());
            if found.0 == reason::STANDBY || (source.has_failed_here() && has_owner()) {
                source.handle_standby();
            }
            let is_idle = [reason::STANDBY, reason::JOINING].contains(&found.0);
            let unfit = is_idle.then(|| source.ineligibility(control, &member)).flatten();
            let mut new = finding(control, key, unfit.unwrap_or(found));
            if let Some(old) =
                old.remove(key).filter(|it| it.condition.reason == new.condition.reason)
            {
                new.condition.since = old.condition.since;
            }
            published.findings.insert(key.clone(), new);
        }
        published.findings.values().cloned().collect()
    }

    fn handle_reply(&self, control: &Control, reply: Reply) {
        let now = control.clock.now().mono;
        let Reply::Watched(Ok(update)) = reply else {
            return self.update(|member| member.handle_reply(now, reply));
        };
        for entry in &update.entries {
            let Some((source, upstream)) = retirement::discarded_by(&entry.key) else { continue };
            let Some(mirror) = control.mirror(source).filter(|it| !it.ending.is_set()) else {
                continue;
            };
            match entry.value {
                Some(_) => mirror.handle_discarding(control, control.clock.now(), upstream),
                None => mirror.handle_discarded(control.clock.now()),
            }
        }
        let mut view = self.view.borrow_mut();
        // A read may show reports that are as old as their leases.
        let age = if update.is_complete { self.lease } else { Duration::ZERO };
        let units = view.apply(update);
        let requested = self.reports.borrow_mut().handle_update(&view, control.clock.now(), age);
        if let Some(max_age) = requested {
            super::mirror::topic_watch::renew_lags(control, max_age);
        }
        self.update(|member| member.handle_update(now, &view, &units));
    }

    /// Does what is due. Returns the time until the next turn.
    fn turn(&self, control: &Rc<Control>, workers: &SharedWorkers) -> Duration {
        let (outputs, next) =
            self.member.borrow_mut().poll(control.clock.now().mono, &self.view.borrow());
        for output in outputs {
            self.perform(control, output);
        }
        for source in self.sources.borrow().values().filter(|_| !control.is_draining()) {
            source.poll_probe(control, &self.member.borrow(), &self.view.borrow());
        }
        let is_waiting = self.poll_workers(control, workers);
        let mirrors = control.mirrors.borrow().clone();
        mirrors.iter().for_each(|mirror| mirror.start_claimed(control));
        let longest = if is_waiting { POLL_INTERVAL } else { Duration::from_secs(3600) };
        control.clock.until(next).min(longest)
    }

    fn perform(&self, control: &Rc<Control>, output: Output) {
        match output {
            Output::Request(request) => self.etcd.send(request),
            Output::SendUntil(until) => {
                self.send_until.set(control.clock.instant(until));
                self.send_lease(control);
            }
            Output::StartSource { source: key, hold, is_superseded } => {
                self.send_lease(control);
                self.with_source(&key, |source| {
                    source.hold = hold.clone();
                    source.failure =
                        source.start(control, &self.view.borrow(), is_superseded).err();
                });
                control.commands.apply_hold(control, &key, &hold);
            }
            Output::Hold(key, hold) => {
                self.with_source(&key, |source| source.hold = hold.clone());
                control.commands.apply_hold(control, &key, &hold);
            }
            // The shards are ending, and would not answer.
            Output::StopSource { source, .. } if control.stopping.get() => {
                self.update(|member| member.handle_source_stopped(&source));
            }
            Output::StopSource { source, has_lease } => {
                tracing::debug!(%source, has_lease, "stopping the source on this member");
                let drain_timeout = if has_lease { self.drain_timeout } else { Duration::ZERO };
                self.stop(control, &source, drain_timeout);
                self.stopped_sources.borrow_mut().insert(source);
            }
            Output::StartUnit(unit, record) => self.start_unit(control, &unit, record),
            Output::StopUnit(unit) => {
                // What a failing unit has read cannot be delivered, so it is not waited for.
                let is_failing = self.member.borrow().is_failing(&unit);
                let timeout = if is_failing { Duration::ZERO } else { self.drain_timeout };
                match is_failing {
                    true => tracing::warn!(%unit, "releasing a unit that fails on this member"),
                    false => tracing::debug!(%unit, "releasing"),
                }
                match (partition_of(&unit), control.mirror(&unit.source)) {
                    (None, _) => self.stop(control, &unit.source, timeout),
                    (Some(partition), Some(mirror)) if mirror.release(control, &partition) => {}
                    _ => self.handle_unit_stopped(&unit),
                }
            }
            Output::Saved(id, result) => {
                let Some((shard, save)) = self.saves.borrow_mut().remove(&id) else { return };
                let step = "writing";
                let path = "the checkpoint to etcd".to_owned();
                let result = result.map_err(|why| SaveError::Io { step, path, why });
                control.shards.send(shard, ShardCommand::Shared(save, result));
                control.wake.notify();
            }
        }
    }

    fn with_source(&self, key: &str, change: impl FnOnce(&mut SharedSource)) {
        if let Some(source) = self.sources.borrow_mut().get_mut(key) {
            change(source);
        }
    }

    /// Tells the shards which sources are shared, and until when they may send.
    pub fn send_lease(&self, control: &Control) {
        let sources: Arc<BTreeSet<_>> = Arc::new(self.sources.borrow().keys().cloned().collect());
        control.shards.broadcast(|| ShardCommand::Lease(sources.clone(), self.send_until.get()));
        control.changed();
    }

    fn start_unit(&self, control: &Control, unit: &Unit, record: Result<Box<Record>, String>) {
        tracing::debug!(%unit, "claimed");
        self.with_source(&unit.source, |source| match (record, partition_of(unit)) {
            (Err(why), _) => source.failure = Some((reason::STATE_UNREADABLE, why)),
            (Ok(record), None) => source.claimed = source.failure.is_none().then_some(record),
            (Ok(record), Some(partition)) => {
                if let Some(mirror) = control.mirror(&unit.source) {
                    mirror.handle_claimed(partition, record);
                }
            }
        });
        control.changed();
    }

    fn stop(&self, control: &Control, key: &SourceKey, timeout: Duration) {
        self.with_source(key, |source| source.claimed = None);
        self.stopping.begin(control, key, timeout);
    }

    /// Finishes stops and starts routed sources, unless a reload has the workers. Returns whether
    /// any of that is left.
    fn poll_workers(&self, control: &Control, workers: &SharedWorkers) -> bool {
        let Some(mut workers) = workers.try_lock() else { return true };
        for key in self.stopping.finish_stopped(control, |key| !workers.has_child(key)) {
            workers.disconnect(&key);
            workers.close_files(&key);
            let is_whole = self.stopped_sources.borrow_mut().remove(&key);
            self.with_source(&key, SharedSource::handle_stopped);
            match is_whole {
                true => self.update(|member| member.handle_source_stopped(&key)),
                false => self.handle_unit_stopped(&Unit::of_source(&key)),
            }
            control.changed();
        }
        for (key, source) in self.sources.borrow_mut().iter_mut().filter(|_| !control.is_draining())
        {
            if let Err(failure) = source.start_claimed(control, &mut workers, self.lease) {
                source.failure = Some(failure);
            }
            // The cause is on this machine, so other members take over. A reload offers it again.
            if source.has_failed_here() && self.member.borrow().is_offered(key) {
                self.update(|member| member.withdraw(key));
            }
        }
        !self.stopping.is_empty()
    }
}

/// Starts the tasks of `control.group`.
pub(super) fn spawn(
    control: Rc<Control>,
    workers: SharedWorkers,
    (inbox, signal): (Inbox<Reply>, UnixStream),
) {
    let receiver = control.clone();
    monoio::spawn(listen(signal, inbox, move |reply| {
        receiver.group.as_ref().map(|group| group.handle_reply(&receiver, reply)).is_some()
    }));
    monoio::spawn(async move {
        let Some(group) = &control.group else { return };
        loop {
            let pause = group.turn(&control, &workers);
            group.wake.wait(pause).await;
        }
    });
}
