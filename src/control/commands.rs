//! Carries out admin commands: pause, resume, restart, abandon-batch, snapshot and acknowledge.
//!
//! A pause is durable before the shards receive it, so that a crash in between cannot lose it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use super::group::GroupTask;
use super::mirror::held_topics;
use super::requests::ReopenCommand;
use super::stopping::POLL_INTERVAL;
use super::{Control, FeedHome, RoutedSource};
use crate::batch::{FeedId, SourceKey};
use crate::config::RoutedPlan;
use crate::coordination::Hold;
use crate::os::mailbox::Inbox;
use crate::os::wake::listen;
use crate::shard::event::Input;
use crate::state_dir::Pauses;
use crate::statefile::names;
use crate::status::admin_command::{
    Action, AdminCommand, Answer, AnswerCallback, Refused, SnapshotOrder, SourceCommand,
};
use crate::status::advice::AdviceNames;
use crate::status::report::{ShardReport, SourceFinding};
use crate::status::snapshots::SnapshotRequest;
use crate::status::{Condition, Status, condition, reason};
use crate::time::Now;

/// The most commands that may wait for a shard's answer.
const MAX_PENDING: usize = 64;

/// How long a pause or a resume waits for etcd.
const HOLD_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that admin commands leave behind.
#[derive(Default)]
pub(super) struct AdminCommands {
    /// The paused sources; with a condition after a cutover, or if a marker could not be read.
    paused: RefCell<BTreeMap<SourceKey, Option<Condition>>>,
    /// Callers that wait for a shard's answer, by command number.
    pending: RefCell<BTreeMap<u64, AnswerCallback>>,
    last_number: Cell<u64>,
}

impl AdminCommands {
    fn handle(&self, control: &Rc<Control>, command: SourceCommand) {
        let SourceCommand { source: key, action, reply } = command;
        // A source that could not start can still be reopened.
        if !matches!(action, Action::Reopen(_))
            && let Err(refused) = takes_commands(control, &key)
        {
            return reply(Err(refused));
        }
        if matches!(action, Action::Pause | Action::Resume | Action::Restart | Action::Abandon(_)) {
            tracing::info!(source = %key, %action, "ordered");
        }
        match action {
            Action::Pause => self.set_paused(control, key, true, reply),
            Action::Resume | Action::Restart if cut_over(control, &key).is_some() => {
                reply(Err(Refused::Conflict(format!(
                    "source {key:?} was cut over and is stopped for good; to copy in the opposite \
                     direction, run `tidegate failback`; to copy again as before, delete {} \
                     and run `tidegate resume`",
                    names::CUTOVER.path(control.state_dir.path(), &key).display()
                ))));
            }
            Action::Resume => self.set_paused(control, key, false, reply),
            Action::Restart => reply(restart(control, &key)),
            Action::Abandon(range) => {
                let can = |plan: &RoutedPlan| {
                    let capabilities = plan.source.capabilities();
                    capabilities.can_abandon || capabilities.declares_mode
                };
                match self.target(control, &key, can, "abandon a batch") {
                    Ok((feed, FeedHome { shard })) => {
                        let order = self.await_answer(reply);
                        control.send(shard, Input::Abandon { feed, order, range });
                    }
                    Err(refused) => reply(Err(refused)),
                }
            }
            Action::Snapshot(request) => self.handle_snapshot(control, key, request, reply),
            Action::Reopen(purpose) => {
                let command = ReopenCommand { source: key, purpose, reply };
                control.requests.handle_reopen(control, command);
            }
            Action::Acknowledge { through } => {
                let control = control.clone();
                monoio::spawn(async move { reply(control.acknowledge(&key, through).await) });
            }
        }
    }

    fn handle_snapshot(
        &self,
        control: &Rc<Control>,
        key: SourceKey,
        request: SnapshotRequest,
        reply: AnswerCallback,
    ) {
        let can = |plan: &RoutedPlan| plan.source.capabilities().can_snapshot;
        match self.target(control, &key, can, "take a snapshot") {
            Ok(_) if self.paused.borrow().contains_key(&key) => reply(Err(Refused::Conflict(
                format!("source {key:?} is paused; run `tidegate resume` first"),
            ))),
            Ok((feed, FeedHome { shard })) => {
                let table = request.table.to_string();
                let is_partial = request.condition.is_some();
                tracing::info!(source = %key, action = "snapshot", table, is_partial, "ordered");
                let order = SnapshotOrder { feed, number: self.await_answer(reply), request };
                control.shards.send(shard, Input::Snapshot(order));
            }
            Err(refused) => reply(Err(refused)),
        }
    }

    /// Returns the number under which a shard answers.
    fn await_answer(&self, reply: AnswerCallback) -> u64 {
        let number = self.last_number.get() + 1;
        self.last_number.set(number);
        self.pending.borrow_mut().insert(number, reply);
        number
    }

    /// A reload has stopped the source. Its next start reads the markers again.
    pub fn forget(&self, source: &SourceKey) {
        self.paused.borrow_mut().remove(source);
    }

    /// Passes a shard's answer to the caller of command `number`.
    pub fn handle_answer(&self, number: u64, answer: Answer) {
        if let Some(reply) = self.pending.borrow_mut().remove(&number) {
            reply(answer);
        }
    }

    /// Pauses a source that was paused before this start. A source whose marker cannot be read is
    /// paused too: running it might overrule the operator, and a pause only delays it.
    pub fn restore_pause(&self, control: &Control, source: &SourceKey) {
        if let Some(condition) = cut_over(control, source) {
            tracing::info!(%source, "cut over before this start");
            return self.apply_pause(control, source, true, Some(condition));
        }
        let dir = control.state_dir.access();
        let unreadable = |why| format!("{}: {why}", names::PAUSED.path(&dir, source).display());
        let is_paused = markers(control, &dir).is_paused(source).map_err(unreadable);
        match is_paused.and_then(|is_paused| hold_topics(control, source).map(|()| is_paused)) {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!(%source, "paused since before this start");
                self.apply_pause(control, source, true, None);
            }
            Err(detail) => {
                tracing::warn!(
                    %source, detail,
                    "the pause marker cannot be read, so the source is treated as paused"
                );
                let condition = condition(reason::PAUSE_UNKNOWN, detail, control.clock.now());
                self.apply_pause(control, source, true, Some(condition));
            }
        }
    }

    /// Whether a cutover holds the source, or a marker that cannot be read.
    pub fn is_cut_over(&self, source: &str) -> bool {
        self.paused.borrow().get(source).is_some_and(Option::is_some)
    }

    /// Findings for cutovers, unreadable markers, and pauses that some shard does not show yet.
    pub fn pause_findings(&self, shards: &[ShardReport], now: Now) -> Vec<SourceFinding> {
        let finding = |(source, unknown): (&SourceKey, &Option<Condition>)| {
            let paused = || condition(reason::PAUSED, String::new(), now);
            let condition = unknown.clone().or_else(|| is_running(source, shards).then(paused))?;
            Some(SourceFinding { source: source.clone(), topic: None, condition })
        };
        self.paused.borrow().iter().filter_map(finding).collect()
    }

    /// A shard's report may be older than the end of a pause, which status must not show again.
    pub fn hide_ended_pauses(&self, shards: &mut [ShardReport], now: Now) {
        let paused = self.paused.borrow();
        for ShardReport { feeds, routed, .. } in shards {
            let mirrors = feeds.iter_mut().map(|it| (&it.source, &mut it.condition));
            let routed = routed.iter_mut().map(|it| (&it.source, &mut it.condition));
            for (source, shown) in mirrors.chain(routed) {
                if shown.reason == reason::PAUSED.code && !paused.contains_key(source) {
                    *shown = condition(reason::RESUMING, String::new(), now);
                }
            }
        }
    }

    /// Follows the header of a shared source.
    pub fn apply_hold(&self, control: &Control, key: &SourceKey, hold: &Hold) {
        let why = match hold {
            Hold::CutOver(home) => {
                let detail = format!("the cutover marker is in {home}");
                Some(condition(reason::CUT_OVER, detail, control.clock.now()))
            }
            _ => None,
        };
        self.apply_pause(control, key, *hold != Hold::None, why);
    }

    fn set_paused(
        &self,
        control: &Rc<Control>,
        key: SourceKey,
        paused: bool,
        reply: AnswerCallback,
    ) {
        if control.group_of(&key).is_none() {
            return reply(self.mark_paused(control, &key, paused));
        }
        let control = control.clone();
        monoio::spawn(async move { reply(set_hold(&control, &key, paused).await) });
    }

    fn mark_paused(&self, control: &Control, key: &SourceKey, paused: bool) -> Answer {
        // A forced cutover adds its stranded messages to the file before it sends this command.
        control.local_ledgers.load(&control.state_dir.access(), key);
        // A pause is safe whatever the list says.
        hold_topics(control, key)
            .or_else(|why| paused.then_some(()).ok_or(Refused::Failed(why)))?;
        markers(control, &control.state_dir.access()).set_paused(key, paused).map_err(|error| {
            Refused::Failed(format!("the change cannot be saved in state_dir: {error}"))
        })?;
        self.apply_pause(control, key, paused, cut_over(control, key).filter(|_| paused));
        // A status request that follows the reply must show the change.
        control.publish();
        Ok(match (paused, unreadable_state(control, key)) {
            (true, _) => format!("paused, also after a restart{}", loss_while_paused(control, key)),
            (false, None) => "resumed".into(),
            (false, Some(why)) => format!("resumed, but it does not run: {why}"),
        })
    }

    fn apply_pause(
        &self,
        control: &Control,
        key: &SourceKey,
        paused: bool,
        why: Option<Condition>,
    ) {
        match paused {
            true => self.paused.borrow_mut().insert(key.clone(), why),
            false => self.paused.borrow_mut().remove(key),
        };
        control.broadcast(|| Input::Pause { source: key.clone(), paused });
        for mirror in control.mirrors.borrow().iter().filter(|mirror| mirror.plan.key == *key) {
            mirror.set_paused(control.clock.now(), paused);
        }
        control.changed();
    }

    /// The feed that a command goes to, if its source `can` do the `task`.
    fn target(
        &self,
        control: &Control,
        key: &str,
        can: impl Fn(&RoutedPlan) -> bool,
        task: &str,
    ) -> Result<(FeedId, FeedHome), Refused> {
        let unsuited = |what: &str| {
            Refused::Unsuited(format!("source {key:?} is {what}; only a capture can {task}"))
        };
        let routed = control.routed.borrow();
        let is_absent = !routed.contains_key(key) && control.mirror(key).is_none();
        if let Some(status) = control.group_of(key).filter(|_| is_absent).map(GroupTask::status) {
            return Err(Refused::Conflict(match status.owners(key).find(|it| !it.is_self) {
                Some(it) => format!(
                    "source {key:?} runs on member {} ({}); run the command there",
                    it.name, it.home
                ),
                None => format!("source {key:?} does not run at the moment; see its status"),
            }));
        }
        let RoutedSource { plan, feed } = routed.get(key).ok_or_else(|| unsuited("a mirror"))?;
        if !can(plan) {
            return Err(unsuited(&format!("of kind {:?}", plan.kind)));
        }
        let target = feed.as_ref().ok().and_then(|feed| Some((*feed, control.home(*feed)?)));
        let target = target.ok_or_else(|| Refused::Conflict("its state cannot be read".into()))?;
        if self.pending.borrow().len() >= MAX_PENDING {
            return Err(Refused::Conflict("too many commands are pending".into()));
        }
        Ok(target)
    }
}

/// Passes each command of a mailbox to `handle`.
pub(super) fn serve(control: &Rc<Control>, (inbox, signal): (Inbox<AdminCommand>, UnixStream)) {
    let control = control.clone();
    monoio::spawn(listen(signal, inbox, move |command| {
        match command {
            AdminCommand::Source(command) => control.commands.handle(&control, command),
            AdminCommand::RenewLags(max_age) => {
                super::mirror::topic_watch::renew_lags(&control, max_age);
                control.group.iter().for_each(|group| group.request_lags(max_age));
            }
        }
        true
    }));
}

fn takes_commands(control: &Control, key: &SourceKey) -> Result<(), Refused> {
    let is_mirror = control.mirrors.borrow().iter().any(|source| source.plan.key == *key);
    let is_shared = control.group_of(key).is_some();
    if !is_mirror && !is_shared && !control.routed.borrow().contains_key(key) {
        return Err(Refused::Unknown(key.to_string()));
    }
    if control.is_draining() {
        return Err(Refused::Conflict("the daemon is stopping".into()));
    }
    if control.stopping_sources.contains(key) {
        return Err(Refused::Conflict("a reload is stopping the source".into()));
    }
    Ok(())
}

/// Pauses or resumes a shared source on all members, through its header.
async fn set_hold(control: &Control, key: &SourceKey, paused: bool) -> Answer {
    let group = control.group_of(key).ok_or_else(|| Refused::Unknown(key.to_string()))?;
    let wanted = match group.hold(key) {
        Some(Hold::CutOver(home)) if paused => Hold::CutOver(home),
        Some(Hold::CutOver(home)) if home != group.home() => {
            return Err(Refused::Conflict(format!(
                "source {key:?} was cut over; to copy again, delete its cutover marker in {home} \
                 and run `tidegate resume` there; if that directory is gone, see \
                 docs/reference/cutover.md"
            )));
        }
        _ if !paused => Hold::None,
        _ if cut_over(control, key).is_some() => Hold::CutOver(group.home()),
        _ => Hold::Paused,
    };
    group.want_hold(key, Some(wanted.clone()));
    let deadline = control.clock.now().mono + HOLD_TIMEOUT;
    // Without a lease the view may be out of date.
    let is_set = || group.hold(key).as_ref() == Some(&wanted) && group.status().has_lease;
    loop {
        // The group's task applies the hold meanwhile.
        let was_set = is_set();
        monoio::time::sleep(POLL_INTERVAL).await;
        if was_set || control.clock.now().mono >= deadline {
            break;
        }
    }
    group.want_hold(key, None);
    control.publish();
    match (is_set(), paused) {
        (true, true) => Ok(format!(
            "paused on all members, also after a restart{}",
            loss_while_paused(control, key)
        )),
        (true, false) => Ok("resumed on all members".into()),
        (false, _) => Err(Refused::Failed(
            "etcd has not confirmed it; see the source's status, and repeat the command".into(),
        )),
    }
}

/// The end of the answer to a pause, which warns if upstream does not keep everything meanwhile.
fn loss_while_paused(control: &Control, key: &SourceKey) -> String {
    control.advisor.borrow().fill("<while-paused>", &AdviceNames::of(key))
}

/// Applies the list of the topics that were cut over to a mirror that runs alone.
fn hold_topics(control: &Control, key: &str) -> Result<(), String> {
    let Some(mirror) = control.mirror(key) else { return Ok(()) };
    held_topics::read(&control.state_dir.access(), key)
        .map(|held| mirror.hold_topics(control, held))
}

fn markers<'a>(control: &'a Control, dir: &'a Path) -> Pauses<'a> {
    Pauses::new(dir, &control.faults)
}

/// The condition of a source that has a cutover marker. If the directory cannot be read, the pause
/// marker beside it holds the source.
fn cut_over(control: &Control, key: &str) -> Option<Condition> {
    let dir = control.state_dir.access();
    let detail = || format!("{} exists", names::CUTOVER.path(&dir, key).display());
    let is_cut_over = markers(control, &dir).is_cut_over(key).unwrap_or(false);
    is_cut_over.then(|| condition(reason::CUT_OVER, detail(), control.clock.now()))
}

fn restart(control: &Control, key: &SourceKey) -> Answer {
    if let Some(why) = unreadable_state(control, key) {
        let why = format!("{why}; it is read when the daemon starts or reloads");
        return Err(Refused::Conflict(why));
    }
    control.broadcast(|| Input::Restart { source: key.clone() });
    for source in control.mirrors.borrow().iter().filter(|source| source.plan.key == *key) {
        source.update(|provisioner| provisioner.begin_again(control.clock.now()));
    }
    let status = control.group_of(key).map(GroupTask::status).unwrap_or_default();
    let others: Vec<_> = status.owners(key).filter(|it| !it.is_self).map(|it| &*it.name).collect();
    let others = others.join(", ");
    match status.share(key) {
        (own, all) if own == all => Ok("restarting from the saved positions".into()),
        (0, _) => {
            Err(Refused::Conflict(format!("source {key:?} runs on {others}; restart it there")))
        }
        _ => Ok(format!("restarting this member's partitions; the others run on {others}")),
    }
}

/// The reason, if the source did not start. No command can change that.
fn unreadable_state(control: &Control, key: &SourceKey) -> Option<String> {
    let finding = control
        .source_findings()
        .into_iter()
        .find(|finding| finding.source == *key && super::sources::is_failure(finding))?;
    let what = match super::sources::may_pass(&finding) {
        true => "it has not started",
        false => "its state cannot be read",
    };
    let Condition { detail, advice, .. } = &finding.condition;
    let advice = control.advisor.borrow().fill(advice, &finding.names());
    Some(format!("{what}: {detail}; {advice}"))
}

/// Whether some feed of the source was running at its shard's last report.
fn is_running(source: &SourceKey, shards: &[ShardReport]) -> bool {
    shards.iter().any(|status| {
        let mirrors = status.feeds.iter().map(|feed| (&feed.source, &feed.condition));
        let mut feeds = mirrors.chain(status.routed.iter().map(|it| (&it.source, &it.condition)));
        feeds.any(|(key, condition)| key == source && condition.status == Status::Running)
    })
}
