//! The routed feed with a scripted source, and the accessors that tests of real sources use.

use std::any::Any;
use std::time::Duration;

use super::*;
use crate::config::{self, SourceMode, SystemSecrets};
use crate::fanout::producer::Producer;
use crate::ingest::http::HttpEvent;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::{BatchId, CheckpointFormat, Durable, Polled, Unsealed};
use crate::ingest::worker_io::WorkerEvent;
use crate::net::error::Place;
use crate::shard::event::{Input, Output};
use crate::shard::pipeline::budget::Reservation;
use crate::shard::pipeline::paths::Pacing;
use crate::shard::pipeline::{Pipeline, PipelineConfig};
use crate::statefile::routed::Checkpoint;
use crate::status::Condition;
use crate::status::report::SourceStatus;

impl RoutedFeed {
    pub fn source<T: Source>(&self) -> &T {
        (&*self.runner.source as &dyn Any).downcast_ref().expect("a source of that type")
    }

    pub fn source_mut<T: Source>(&mut self) -> &mut T {
        (&mut *self.runner.source as &mut dyn Any).downcast_mut().expect("a source of that type")
    }

    pub fn producer(&self) -> &Producer {
        &self.runner.delivery.producer
    }

    pub fn producer_mut(&mut self) -> &mut Producer {
        &mut self.runner.delivery.producer
    }

    pub fn state_mut(&mut self) -> &mut DeliveryState {
        &mut self.runner.delivery.state
    }

    pub fn reported(&self) -> &Condition {
        &self.runner.condition
    }

    pub fn reservation(&self) -> &Reservation {
        self.runner.memory.reservation()
    }

    pub fn holds_permit(&self) -> bool {
        self.runner.memory.holds_oversize_permit()
    }

    pub fn extra_linger(&self) -> Duration {
        self.runner.extra_linger()
    }

    pub fn is_paused(&self) -> bool {
        self.stage == RoutedStage::Paused
    }

    pub fn is_backing_off(&self) -> bool {
        matches!(self.stage, RoutedStage::Backoff { .. })
    }

    pub fn set_abandon_command(&mut self, command: u64) {
        self.runner.set_abandon_command(command);
    }
}

/// A source without messages whose commit fails on demand.
struct Scripted {
    mode: SourceMode,
    fails: bool,
    /// Commits end only with the next event.
    is_slow: bool,
    /// The time of each commit.
    commits: Vec<u64>,
    /// The requests that its worker has cancelled.
    cancelled: Vec<u64>,
    /// The content of its checkpoint. If there is any, each event changes the checkpoint.
    state: Vec<u8>,
    saves: usize,
}

impl Scripted {
    fn end_commit(&self, cx: &mut SourceCtx<'_>) {
        let result = if self.fails { Err("upstream refuses".into()) } else { Ok(()) };
        cx.request(Action::Committed(result));
    }
}

impl Source for Scripted {
    fn mode(&self) -> SourceMode {
        self.mode
    }

    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        cx.actions.extend([Action::Save, Action::Report(reason::RUNNING, String::new())]);
        Ok(())
    }

    fn poll(&mut self, _: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        Ok(Polled::Idle)
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, _: Durable) {
        self.commits.push(cx.now.mono.0);
        if !self.is_slow {
            self.end_commit(cx);
        }
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.saves += 1;
        CheckpointFormat { kind: "scripted", version: 1 }.encode(&self.state, "0".into())
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let (position, durable_position) = Default::default();
        SourceStatus { position, durable_position, ..SourceStatus::default() }
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        if let SourceEvent::Spilled(Err(why)) = event {
            return Err(SourceError::Retry(reason::UPSTREAM_UNREACHABLE, why));
        }
        cx.actions.extend((!self.state.is_empty()).then_some(Action::Save));
        match event {
            SourceEvent::Worker(WorkerEvent::Http(id, _)) => self.cancelled.push(id),
            _ => self.end_commit(cx),
        }
        Ok(())
    }

    fn unsealed(&self) -> Unsealed {
        Unsealed::default()
    }

    fn sealed(&mut self, _: BatchId, _: u64) {}
    fn acked(&mut self, _: BatchId) {}
    fn rewind(&mut self, _: &mut SourceCtx<'_>) {}
}

const MODES: [SourceMode; 3] =
    [SourceMode::Cdc, SourceMode::Polling { destructive: true }, SourceMode::Opaque];

/// One feed on a shard that runs only when it asks to.
struct Shard {
    pipeline: Pipeline,
    now: Now,
    inputs: Vec<Input>,
    is_disk_full: bool,
    accepts_logins: bool,
    dials: usize,
    steps: usize,
}

impl Shard {
    fn new(mode: SourceMode, fails: bool) -> Shard {
        let text = "[daemon]\nstate_dir = \"s\"\n\
                    [clusters.west]\naddress = \"w:1\"\ntoken = \"t\"\n\
                    [sources.test]\nkind = \"postgres_cdc\"\nto = \"west\"\ntables = [\"t\"]\n\
                    connection = \"postgresql://u:p@db/d\"\nstream = \"s\"\ntopic = \"t\"\n\
                    commit_failure_threshold = 3\n";
        let plan = config::Config::parse(text, "t.toml", &SystemSecrets).expect("a plan");
        let id = FeedId(0);
        let plan = plan.routed[0].delivery.clone();
        let (commits, cancelled, state, saves) = Default::default();
        let source =
            Box::new(Scripted { mode, fails, is_slow: false, commits, cancelled, state, saves });
        let spec = RoutedFeedSpec {
            id,
            plan,
            source,
            saved_delivery_state: None,
            saved_exactly_once_offsets: None,
            reset_gap: None,
            saved_tails: None,
            entries_of_earlier_configs: Vec::new(),
            state_file_generation: 0,
        };
        let pipeline = Pipeline::new(PipelineConfig {
            shard: 0,
            buffer_limit: 64 << 20,
            seed: 7,
            pacing: Pacing::SharedBy(1),
        });
        let inputs = vec![Input::AddRouted(Box::new(spec))];
        Shard {
            pipeline,
            now: Now::default(),
            inputs,
            is_disk_full: false,
            accepts_logins: true,
            dials: 0,
            steps: 0,
        }
    }

    fn run_until(&mut self, seconds: u64) {
        let until = Millis(seconds * 1_000);
        loop {
            self.steps += 1;
            let mut out = Vec::new();
            let wake = self.pipeline.advance(self.now, self.inputs.drain(..), &mut out);
            for output in out {
                if let Output::Connect { conn, .. } = output {
                    let place = Place { address: "w:1".into(), peer: "w:1".into() };
                    let up = Input::ConnUp { conn, server_version: "0.9.0".into(), place };
                    self.dials += 1;
                    self.inputs.extend(self.accepts_logins.then_some(up));
                }
                if let Output::Persist { source, generation, .. } = output {
                    let full = SaveError::DiskFull { step: "write", path: "s".into() };
                    let result = if self.is_disk_full { Err(full) } else { Ok(()) };
                    self.inputs.push(Input::Persisted { source, generation, result });
                }
            }
            if self.inputs.is_empty() {
                let next = wake.map_or(until, |at| at.max(Millis(self.now.mono.0 + 1)));
                self.now.mono = next.min(until);
                if next >= until {
                    return;
                }
            }
        }
    }

    fn source(&mut self) -> &mut Scripted {
        if let [Input::AddRouted(spec)] = &mut self.inputs[..] {
            return (&mut *spec.source as &mut dyn Any).downcast_mut().expect("the script");
        }
        self.pipeline.routed_feed_mut(FeedId(0)).expect("the feed").source_mut()
    }

    fn condition(&self) -> (Status, &'static str) {
        let Condition { status, reason, .. } =
            self.pipeline.routed_reports(self.now).remove(0).condition;
        (status, reason)
    }
}

#[test]
fn the_events_of_a_worker_wait_for_its_feed_and_keep_their_order() {
    let event = |feed, id| Input::Worker(FeedId(feed), WorkerEvent::Http(id, HttpEvent::Cancel));
    let mut shard = Shard::new(SourceMode::Cdc, false);
    let add = shard.inputs.remove(0);
    shard.inputs.extend([event(0, 1), event(1, 9)]);
    shard.run_until(1);
    shard.inputs.extend([event(0, 2), add, event(0, 3)]);
    shard.run_until(2);
    assert_eq!(shard.source().cancelled, [1, 2, 3]);
}

#[test]
fn a_large_checkpoint_is_saved_less_often() {
    let saves_in_ten_seconds = |bytes: usize| {
        let mut shard = Shard::new(SourceMode::Polling { destructive: false }, false);
        shard.source().state = vec![0; bytes];
        for millis in (0..10_000).step_by(10) {
            shard.now.mono = Millis(millis);
            shard.inputs.push(Input::Worker(FeedId(0), WorkerEvent::Http(0, HttpEvent::Cancel)));
            shard.run_until(0);
        }
        shard.source().saves
    };
    let saves = [10 << 10, 500 << 10].map(saves_in_ten_seconds);
    assert!(saves[0] > 200 && (19..25).contains(&saves[1]), "{saves:?}");
}

#[test]
fn an_idle_source_has_one_connection_and_runs_only_while_that_is_up() {
    let mut shard = Shard::new(SourceMode::Cdc, false);
    shard.accepts_logins = false;
    shard.run_until(20);
    assert_eq!((shard.dials, shard.condition()), (1, (Status::Starting, "connecting")));
    assert!(shard.steps < 100, "{} steps while the login waits", shard.steps);
    let cause = ConnFailure::Dial { address: "w:1".into(), why: "refused".into() };
    shard.inputs.push(Input::ConnDown { conn: ConnId(0), cause });
    shard.run_until(20);
    assert_eq!(shard.condition(), (Status::Degraded, "destination_unreachable"));
    shard.accepts_logins = true;
    shard.run_until(22);
    assert_eq!((shard.dials, shard.condition()), (2, (Status::Running, "")));
}

#[test]
fn a_cdc_commit_is_retried_for_ever_and_is_degraded_from_the_threshold() {
    let mut shard = Shard::new(SourceMode::Cdc, true);
    shard.run_until(2);
    assert_eq!((shard.source().commits.len(), shard.condition().0), (2, Status::Running));
    shard.run_until(4);
    assert_eq!(shard.source().commits.len(), 3);
    assert_eq!(shard.condition(), (Status::Degraded, "commit_failing"));
    shard.run_until(3_600);
    let commits = &shard.source().commits;
    assert!((22_500..=30_000).contains(&(commits[100] - commits[99])), "the longest back-off");
    shard.source().fails = false;
    shard.run_until(3_631);
    assert_eq!(shard.condition(), (Status::Running, ""));
}

#[test]
fn a_polling_commit_is_tried_again_at_each_tick() {
    let mut shard = Shard::new(SourceMode::Polling { destructive: true }, true);
    shard.run_until(5);
    assert_eq!(shard.source().commits, [0, 1_000, 2_000, 3_000, 4_000]);
    assert_eq!(shard.condition().0, Status::Running);
    shard.run_until(62);
    assert_eq!(shard.condition(), (Status::Degraded, "commit_failing"));
}

#[test]
fn an_opaque_source_stops_at_its_first_failed_commit_until_it_is_restarted() {
    let mut shard = Shard::new(SourceMode::Opaque, true);
    shard.run_until(600);
    assert_eq!(shard.source().commits.len(), 1);
    assert_eq!(shard.condition(), (Status::Error, "commit_failed"));
    assert_eq!(shard.pipeline.routed_reports(shard.now)[0].condition.detail, "upstream refuses");
    shard.source().fails = false;
    shard.inputs.push(Input::Restart { source: "test".into() });
    shard.run_until(601);
    assert_eq!(shard.condition(), (Status::Running, ""));
    assert!(shard.source().commits.len() > 1);
}

#[test]
fn a_failing_save_is_retried_in_every_mode_and_nothing_is_committed_before_it() {
    for mode in MODES {
        let mut shard = Shard::new(mode, false);
        shard.is_disk_full = true;
        shard.run_until(600);
        assert_eq!(shard.condition(), (Status::Degraded, "disk_full"), "{mode:?}");
        assert!(shard.source().commits.is_empty(), "{mode:?}");
        shard.is_disk_full = false;
        shard.run_until(631);
        assert_eq!((shard.source().commits.len(), shard.condition().0), (1, Status::Running));
    }
}

#[test]
fn a_commit_that_fails_later_meets_the_policy_and_a_late_error_revives_nothing() {
    let mut shard = Shard::new(SourceMode::Opaque, true);
    shard.source().is_slow = true;
    shard.run_until(10);
    assert_eq!((shard.source().commits.len(), shard.condition().0), (1, Status::Running));
    for (result, seconds) in [(Ok(Vec::new()), 11), (Err("late".to_owned()), 600)] {
        shard.inputs.push(Input::Spilled { feed: FeedId(0), result });
        shard.run_until(seconds);
        assert_eq!(shard.condition(), (Status::Error, "commit_failed"));
    }
}

#[test]
fn a_stop_waits_for_the_last_commit_until_the_grace_has_passed() {
    for answers in [true, false] {
        let mut shard = Shard::new(SourceMode::Cdc, false);
        // The stop would wait for a lookup, which nothing answers here.
        shard.accepts_logins = false;
        shard.run_until(1);
        shard.source().is_slow = true;
        shard.inputs.push(Input::Drain);
        shard.run_until(20);
        assert_eq!((shard.source().commits.len(), shard.condition().1), (2, "draining"));
        let answer = Input::Spilled { feed: FeedId(0), result: Ok(Vec::new()) };
        shard.inputs.extend(answers.then_some(answer));
        shard.run_until(if answers { 21 } else { 32 });
        assert_eq!(shard.condition(), (Status::Stopped, "drained"));
    }
}
