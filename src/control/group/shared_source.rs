//! Holds this daemon's state for one source that a group of daemons shares. It decides whether this
//! member offers to run the source, and handles its starts and stops here.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::marker;
use super::probe::LoginProbe;
use crate::batch::{Direction, SourceKey};
use crate::config::direction::{self, Reversal};
use crate::config::{MirrorPlan, Partitions, RoutedPlan, SourcePlan};
use crate::control::mirror::{held_topics, provision};
use crate::control::placement::Placement;
use crate::control::requests::ReopenCommand;
use crate::control::saved::{SavedSource, refuse_routed_entries};
use crate::control::sources::{self, RoutedStart, StartFailure};
use crate::control::{Control, RoutedSource, losses};
use crate::coordination::retirement::TopicMarks;
use crate::coordination::{Hold, LocalState, Member, Offer, Record, TopicFilter, View, record};
use crate::os::clock::wall;
use crate::state_dir::{Pauses, create_marker, set_aside};
use crate::statefile::{StateFiles, names};
use crate::status::admin_command::Reopen;
use crate::status::reason;
use crate::workers::Workers;

/// How the source runs when it is this member's turn.
pub(in crate::control) enum SharedPlan {
    /// With the placement and the number of its first topic.
    Mirror(Arc<MirrorPlan>, (Placement, usize)),
    Routed {
        plan: RoutedPlan,
        shard: u16,
        accept_gap: bool,
    },
}

pub(super) struct SharedSource {
    key: SourceKey,
    plan: SharedPlan,
    /// The highest generation of its files in `state_dir` (I4).
    pub generation: u64,
    /// Those files, until the first start has decided whether they become the cache.
    own_files: Option<Vec<String>>,
    pub hold: Hold,
    /// The record of a routed source that this member owns and has yet to start.
    pub claimed: Option<Box<Record>>,
    /// Why it does not run although it should.
    pub failure: Option<StartFailure>,
    pub probe: Rc<LoginProbe>,
    /// A unit or a lookup fails for a cause that may lie with this member.
    pub has_fault: bool,
}

impl SharedSource {
    pub fn new(key: SourceKey, plan: SharedPlan, files: &StateFiles) -> SharedSource {
        let files = files.of(&key);
        let generation = files.usable().map(|file| file.generation).max().unwrap_or(0);
        let own_files = Some(files.iter().map(|file| file.file.clone()).collect());
        let (hold, claimed, failure, has_fault) = Default::default();
        let probe = LoginProbe::new(&plan);
        SharedSource { key, plan, generation, own_files, hold, claimed, failure, probe, has_fault }
    }

    /// Begins a probe if one is due. A paused source needs only the first.
    pub fn poll_probe(&self, control: &Rc<Control>, member: &Member, view: &View) {
        let pause = (self.hold == Hold::None).then(|| member.grace() / 2);
        let is_needed = || self.has_fault || member.is_probe_awaited(view, &self.key);
        if member.is_offered(&self.key)
            && self.probe.is_due(control.clock.now().mono, pause, is_needed)
        {
            self.probe.begin(control);
        }
    }

    /// Why this member takes no unit although it could have some, unless the mirror says so.
    pub fn ineligibility(&self, control: &Control, member: &Member) -> Option<StartFailure> {
        if self.hold != Hold::None || self.has_fault {
            return None;
        }
        let given_up = || (reason::UNITS_GIVEN_UP, "its units have failed here".to_owned());
        let has_penalty = member.has_penalty(control.clock.now().mono, &self.key);
        self.probe.failure().or_else(|| has_penalty.then(given_up))
    }

    /// The next start reads the shared state again, which may have been repaired.
    pub fn handle_stopped(&mut self) {
        if !self.has_failed_here() {
            self.failure = None;
        }
    }

    pub fn has_failed_here(&self) -> bool {
        self.failure.as_ref().is_some_and(|(reason, _)| *reason == reason::START_FAILED)
    }

    pub fn accepts_gap(&self) -> bool {
        matches!(self.plan, SharedPlan::Routed { accept_gap: true, .. })
    }

    /// Another member runs the source. A gap that is found at some later takeover has not been
    /// accepted by anyone.
    pub fn handle_standby(&mut self) {
        if let SharedPlan::Routed { accept_gap: accept_gap @ true, .. } = &mut self.plan {
            *accept_gap = false;
            tracing::warn!(
                source = %self.key,
                "--accept-gap is ignored, because another member runs the capture; stop all \
                 members, and give it to the first that starts"
            );
        }
    }

    /// State that cannot be read is never adopted in part, whatever `on_corrupt_state` says.
    pub fn offer(
        &self,
        control: &Control,
        files: &StateFiles,
        (digest, home): (String, &str),
    ) -> Result<Offer, String> {
        let dir = &control.state_dir.access();
        let key = &self.key;
        let unreadable = |error| format!("{} cannot be read: {error}", dir.display());
        let local = if marker::exists(dir, key).map_err(unreadable)? {
            LocalState::Cache
        } else {
            let pauses = Pauses::new(dir, &control.faults);
            let hold = match (pauses.is_cut_over(key), pauses.is_paused(key)) {
                (Err(error), _) | (_, Err(error)) => return Err(unreadable(error)),
                (Ok(true), _) => Hold::CutOver(home.to_owned()),
                (_, Ok(true)) => Hold::Paused,
                _ => Hold::None,
            };
            LocalState::Own(record::split(key, files)?, hold)
        };
        let topics = match &self.plan {
            SharedPlan::Mirror(plan, _) => Some(topics(plan)),
            SharedPlan::Routed { .. } => None,
        };
        let mut offer = Offer::new(key.clone(), digest, topics, local);
        offer.local_ledger = losses::read(dir, key);
        if let SharedPlan::Mirror(plan, ..) = &self.plan {
            offer.held_topics = held_topics::read(dir, key)?;
            offer.is_exact = plan.partitions == Partitions::Preserve;
            offer.direction = direction::saved(dir, key)?;
        }
        Ok(offer)
    }

    /// Makes the files a cache, and starts a mirror's provisioner. Units follow.
    pub fn start(
        &mut self,
        control: &Rc<Control>,
        view: &View,
        is_superseded: bool,
    ) -> Result<(), StartFailure> {
        self.mark(control, is_superseded).map_err(|error| {
            (reason::START_FAILED, format!("state_dir cannot be marked as a cache: {error}"))
        })?;
        let SharedPlan::Mirror(plan, place) = &self.plan else { return Ok(()) };
        if let Some(wanted) = view.header(&self.key).and_then(|it| it.direction.as_ref()) {
            self.save_direction(control, wanted).map_err(|error| {
                (
                    reason::START_FAILED,
                    format!("the direction cannot be saved in state_dir: {error}"),
                )
            })?;
            if Reversal::between(&direction::of(plan), wanted).is_some() {
                let source = self.key.clone();
                let reply = Box::new(drop);
                control.requests.push(ReopenCommand { source, purpose: Reopen::Reverse, reply });
                return Err((
                    reason::STATE_LOCKED,
                    format!("the source restarts, to copy {wanted}"),
                ));
            }
        }
        let unreadable = |why| (reason::STATE_UNREADABLE, why);
        let marks = TopicMarks::of(view);
        let records = view.records_of(&self.key).filter(|(unit, _)| !marks.is_discarded(unit));
        let all = record::join(&self.key, records).map_err(unreadable)?;
        let mut files = StateFiles::default();
        all.add_to(&self.key, &mut files);
        refuse_routed_entries(&files).map_err(unreadable)?;
        let feeds = all.file.map(|file| file.feeds).unwrap_or_default();
        let saved = SavedSource { feeds, generation: self.generation, ..SavedSource::default() };
        let source = provision::task::MirrorTask::new(plan.clone(), *place);
        let source = Rc::new(source.shared(self.generation));
        let held = view.header(&self.key).map(|header| header.topics.clone());
        source.hold_topics(control, held.unwrap_or_default());
        control.mirrors.borrow_mut().push(source.clone());
        monoio::spawn(provision::task::run(control.clone(), source, saved, all.control));
        Ok(())
    }

    /// Keeps the group's direction where a reload and the commands on this machine look for it.
    fn save_direction(&self, control: &Control, wanted: &Direction) -> std::io::Result<()> {
        let dir = &control.state_dir.access();
        let markers = Pauses::new(dir, &control.faults);
        let has_it =
            |file: &Path| direction::read(file).is_ok_and(|it| it.as_ref() == Some(wanted));
        let is_cut_over = matches!(self.hold, Hold::CutOver(_));
        let is_marker_left = !is_cut_over && has_it(&names::CUTOVER.path(dir, &self.key));
        if has_it(&names::DIRECTION.path(dir, &self.key)) && !is_marker_left {
            return Ok(());
        }
        markers.set_direction(&self.key, wanted, is_cut_over)
    }

    fn mark(&mut self, control: &Control, is_superseded: bool) -> std::io::Result<()> {
        let Some(files) = &self.own_files else { return Ok(()) };
        let dir = &control.state_dir.access();
        for file in files.iter().filter(|_| is_superseded) {
            let aside = set_aside(file.as_ref(), wall().0)?;
            tracing::warn!(
                source = %self.key, file, aside = %aside.display(),
                "the group has its own state of this source, so this file was not adopted"
            );
        }
        create_marker(&names::SHARED.path(dir, &self.key))?;
        // The source's header has taken over the pause and the list of topics.
        held_topics::write(dir, &self.key, &Default::default())?;
        Pauses::new(dir, &control.faults).set_paused(&self.key, false)?;
        self.own_files = None;
        Ok(())
    }

    /// Starts the routed source from its record.
    pub fn start_claimed(
        &mut self,
        control: &Control,
        workers: &mut Workers,
        lease: Duration,
    ) -> Result<(), StartFailure> {
        let (Some(record), SharedPlan::Routed { plan, shard, accept_gap }) =
            (self.claimed.take(), &mut self.plan)
        else {
            return Ok(());
        };
        if let SourcePlan::PostgresCdc(capture) = &mut plan.source {
            Arc::make_mut(capture).lease = Some(lease);
        }
        let mut files = StateFiles::default();
        record.add_to(&self.key, &mut files);
        control.commands.apply_hold(control, &self.key, &self.hold);
        let shard = *shard;
        let accept_gap = std::mem::take(accept_gap);
        let start = RoutedStart { files: &files, generation: self.generation, shard, accept_gap };
        let feed = Ok(sources::start_routed(control, plan, start, workers)?);
        control
            .routed
            .borrow_mut()
            .insert(self.key.clone(), RoutedSource { plan: plan.clone(), feed });
        Ok(())
    }
}

fn topics(plan: &MirrorPlan) -> TopicFilter {
    let listed = plan.topics.iter().map(|it| (it.upstream.clone(), it.downstream.clone()));
    let listed: std::collections::BTreeMap<_, _> = listed.collect();
    let selection = plan.selection.clone();
    Box::new(move |(upstream, downstream)| match listed.get(upstream) {
        Some(listed) => listed == downstream,
        None => selection.matching(upstream).is_some_and(|it| it.downstream == *downstream),
    })
}
