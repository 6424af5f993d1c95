//! The plug-in source (`kind = "plugin"`). It decides which call the plug-in gets next, and the
//! worker in `workers::plugin` makes that call in a child process.
//!
//! ```text
//! save ─▶ Load ─▶ Open ─▶ Commit again ─▶ Poll ─▶ appended ─▶ acked ─▶ saved ─▶ Commit
//!                                          ▲                                      │
//!                                          └──────────────────────────────────────┘
//! ```
//!
//! After opening, the commit of the saved state is repeated, because a crash may have prevented it.
//! Only one of the plug-in's batches is in progress at a time. A plug-in has no call for returning
//! to an earlier position, so to rewind, the source ends the child process and opens a new one at
//! the saved state.

mod batch;
pub(crate) mod import;
pub(crate) mod io;
pub(crate) mod symbols;
pub(crate) mod wire;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::batch::Batch;
use self::io::{PluginAnswer, PluginCall, PluginError, Session};
use super::io::{Action, SourceCtx, SourceEvent};
use super::source::{
    BatchId, CheckpointError, CheckpointFormat, Durable, Input, Polled, Source, SourceError, Stop,
    Unsealed,
};
use super::worker_io::{WorkerEvent, WorkerRequest};
use crate::config::budget::FEED_SHARE;
use crate::config::{Abi, DeliveryPlan, PluginPlan, SourceMode};
use crate::fanout::destinations::DestId;
use crate::pg_wire::Lsn;
use crate::plugin_abi::{Message, Mode, Reply};
use crate::statefile::routed::Checkpoint;
use crate::status::reason;
use crate::status::report::SourceStatus;
use crate::time::Millis;

const FORMAT: CheckpointFormat = CheckpointFormat { kind: "plugin", version: 1 };
/// The credit for a poll, which any feed can obtain. The rest of a larger batch is booked
/// afterwards, so the budget is exceeded by one batch at most.
const POLL_CREDIT: u64 = FEED_SHARE / 2;

/// The checkpoint.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Position {
    /// Of the message ids. Drawn at the first start.
    seed: Option<u64>,
    batches: u64,
    messages: u64,
    /// The plug-in's own state, which only it can read.
    state: Option<Vec<u8>>,
}

impl Position {
    fn checkpoint(&self, abi: Abi) -> Checkpoint {
        FORMAT.encode(&(abi == Abi::Iggy, self), self.batches.to_string())
    }

    /// A plug-in never gets the state of the other ABI.
    fn decode(saved: &Checkpoint, abi: Abi) -> Result<Position, CheckpointError> {
        let (was_iggy, position): (bool, Position) = FORMAT.decode(saved)?;
        let is_iggy = abi == Abi::Iggy;
        if was_iggy != is_iggy && position.state.is_some() {
            let kind = |is_iggy| if is_iggy { "plugin, abi iggy" } else { "plugin, abi tidegate" };
            let seen = kind(was_iggy).to_owned();
            let expected = kind(is_iggy);
            return Err(CheckpointError::Kind { seen, expected });
        }
        Ok(position)
    }
}

/// What the source waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Closed,
    /// The plug-in opens only at a position that is on disk.
    Saving,
    Loading,
    Opening,
    /// The commit of the saved state is repeated, because a crash may have prevented it.
    Recommitting,
    /// No call is unanswered.
    Ready,
    Polling,
    Committing,
    Abandoning,
}

/// The source.
pub(crate) struct Plugin {
    plan: Arc<PluginPlan>,
    /// `stream` and `topic` give every message its destination.
    is_bound: bool,
    /// Route replaces the destination and the partition key that a message names.
    has_route: bool,
    mode: SourceMode,
    phase: Phase,
    session: Session,
    acked: Position,
    /// `acked` covers the feed's batches below this one.
    covered: BatchId,
    /// The number of batches on disk.
    durable: u64,
    /// The last poll's result, until it is committed.
    batch: Option<Batch>,
    /// When the next poll is due, after one that found nothing.
    poll_at: Option<Millis>,
    /// The batch is durable, and the feed waits for its commit.
    is_commit_due: bool,
    /// The feed has stopped polling, and status shows why.
    is_stopped: bool,
}

impl Plugin {
    pub fn new(
        plan: Arc<PluginPlan>,
        delivery: &DeliveryPlan,
        saved: Option<&Checkpoint>,
    ) -> Result<Plugin, CheckpointError> {
        let saved = saved.map(|saved| Position::decode(saved, plan.abi)).transpose()?;
        let acked = saved.unwrap_or_default();
        Ok(Plugin {
            plan,
            is_bound: delivery.routing.bound.is_some(),
            has_route: delivery.route().is_some(),
            mode: SourceMode::Opaque,
            phase: Phase::Closed,
            session: 0,
            covered: 0,
            durable: acked.batches,
            acked,
            batch: None,
            poll_at: None,
            is_commit_due: false,
            is_stopped: false,
        })
    }

    fn call(&mut self, cx: &mut SourceCtx<'_>, phase: Phase, call: PluginCall) {
        self.phase = phase;
        cx.request(Action::Worker(WorkerRequest::Plugin(self.session, call)));
    }

    /// Ends the child process. The next one repeats a commit that is outstanding.
    fn close(&mut self, cx: &mut SourceCtx<'_>) {
        let is_abandoned = self.batch.take().is_some_and(|batch| batch.is_abandoned);
        if is_abandoned || self.phase == Phase::Abandoning {
            cx.request(Action::Abandoned(Err("the source has stopped meanwhile".into())));
        }
        self.call(cx, Phase::Closed, PluginCall::Close);
        self.session += 1;
        self.is_commit_due = false;
    }

    fn save(&mut self, cx: &mut SourceCtx<'_>) {
        self.acked.seed.get_or_insert_with(|| cx.rng.u64(..));
        self.phase = Phase::Saving;
        cx.request(Action::SaveNow);
    }

    fn run(&mut self, cx: &mut SourceCtx<'_>) {
        self.phase = Phase::Ready;
        if !self.is_stopped {
            cx.request(Action::Report(reason::RUNNING, String::new()));
        }
    }

    fn commit_if_due(&mut self, cx: &mut SourceCtx<'_>) {
        if self.phase == Phase::Ready && std::mem::take(&mut self.is_commit_due) {
            let state = self.acked.state.clone().unwrap_or_default();
            self.call(cx, Phase::Committing, PluginCall::Commit(state));
        }
    }

    fn handle_answer(
        &mut self,
        cx: &mut SourceCtx<'_>,
        answer: PluginAnswer,
    ) -> Result<(), SourceError> {
        let reply = answer.map_err(|error| match error {
            PluginError::IncompatibleAbi(error) => {
                SourceError::Fatal(reason::INCOMPATIBLE_ABI, error.to_string())
            }
            PluginError::Broken(text) => failed(text),
        })?;
        match (self.phase, reply) {
            (_, Reply::Fatal(text)) => return Err(failed(text)),
            (Phase::Loading, Reply::Mode(mode)) => self.handle_mode(cx, mode)?,
            (Phase::Opening, Reply::UnknownState { seen, expected }) => {
                self.handle_unknown_state(cx, seen, expected)?;
            }
            (Phase::Opening, Reply::Done) => match self.acked.state.clone() {
                Some(state) => self.call(cx, Phase::Recommitting, PluginCall::Commit(state)),
                None => self.run(cx),
            },
            (Phase::Recommitting, Reply::Done) => self.run(cx),
            (Phase::Recommitting, Reply::Failed(text)) if self.mode == SourceMode::Opaque => {
                return Err(SourceError::Fatal(reason::COMMIT_FAILED, text));
            }
            (Phase::Polling, Reply::Done) => {
                self.phase = Phase::Ready;
                self.poll_at = Some(cx.now.mono + self.plan.poll_interval);
            }
            (Phase::Polling, Reply::Batch(messages, state)) => {
                self.handle_batch(messages, state)?
            }
            (Phase::Committing, Reply::Done) => {
                self.phase = Phase::Ready;
                self.batch = None;
                cx.request(Action::Committed(Ok(())));
            }
            (Phase::Committing, Reply::Failed(text)) => {
                self.phase = Phase::Ready;
                cx.request(Action::Committed(Err(text)));
            }
            (Phase::Abandoning, Reply::Done) => self.handle_abandon(cx, Ok(())),
            (Phase::Abandoning, Reply::Failed(text)) => self.handle_abandon(cx, Err(text)),
            (_, Reply::Failed(text)) => {
                self.close(cx);
                // A retry must not end a pause or a drain. A start opens the plug-in again.
                if !self.is_stopped {
                    return Err(SourceError::Retry(reason::PLUGIN_RETRYING, text));
                }
                cx.request(Action::CountError(text));
            }
            _ => return Err(failed("a reply of the plug-in does not fit its call".to_owned())),
        }
        Ok(())
    }

    fn handle_mode(&mut self, cx: &mut SourceCtx<'_>, mode: Mode) -> Result<(), SourceError> {
        self.mode = match mode {
            Mode::Cdc => SourceMode::Cdc,
            Mode::Polling { destructive } => SourceMode::Polling { destructive },
            Mode::Opaque => SourceMode::Opaque,
        };
        if let Some(key) = self.plan.destructive_key
            && matches!(mode, Mode::Polling { destructive: false })
        {
            return Err(failed(format!(
                "plugin_config sets {key}, but the plug-in declares Polling {{ destructive: false \
                 }}; remove the key, or declare the mode as destructive"
            )));
        }
        self.call(cx, Phase::Opening, PluginCall::Open(self.acked.state.clone()));
        Ok(())
    }

    fn handle_unknown_state(
        &mut self,
        cx: &mut SourceCtx<'_>,
        seen: u32,
        expected: u32,
    ) -> Result<(), SourceError> {
        let text = format!("the plug-in's saved state has version {seen}, expected {expected}");
        if !self.plan.resets_state || self.acked.state.take().is_none() {
            return Err(SourceError::Fatal(reason::PLUGIN_STATE_VERSION, text));
        }
        cx.warn(format!("{text}; it starts over, because of on_state_mismatch = \"reset\""));
        cx.request(Action::NewEpoch);
        self.close(cx);
        self.save(cx);
        Ok(())
    }

    fn handle_batch(
        &mut self,
        mut messages: Vec<Message>,
        state: Option<Vec<u8>>,
    ) -> Result<(), SourceError> {
        if self.has_route {
            messages.iter_mut().for_each(|message| message.destination = None);
        } else if self.is_bound && messages.iter().any(|message| message.destination.is_some()) {
            return Err(failed(
                "a message names its own destination, but the source is bound by stream and topic; \
                 remove those, and limit destinations in routing.admission"
                    .into(),
            ));
        }
        self.phase = Phase::Ready;
        self.batch = Some(Batch::new(&self.acked, messages, state));
        Ok(())
    }

    fn handle_abandon(&mut self, cx: &mut SourceCtx<'_>, consent: Result<(), String>) {
        self.phase = Phase::Ready;
        let stuck = self.batch.as_mut().filter(|batch| !batch.is_acked);
        match consent.and(stuck.ok_or_else(|| "the batch was delivered meanwhile".to_owned())) {
            Ok(batch) => batch.abandon(),
            Err(text) => cx.request(Action::Abandoned(Err(text))),
        }
        self.commit_if_due(cx);
    }

    /// A number of batches, which a source that can abandon shows as that command takes it.
    fn show(&self, batches: u64) -> String {
        if self.mode == SourceMode::Cdc { Lsn(batches).to_string() } else { batches.to_string() }
    }
}

fn failed(text: String) -> SourceError {
    SourceError::Fatal(reason::PLUGIN_FAILED, text)
}

impl Source for Plugin {
    /// Known once the library is loaded, which is before any commit.
    fn mode(&self) -> SourceMode {
        self.mode
    }

    /// A pause keeps the child process, so that a batch in progress is still committed.
    fn start(&mut self, cx: &mut SourceCtx<'_>) -> Result<(), SourceError> {
        self.is_stopped = false;
        match self.phase {
            Phase::Closed | Phase::Saving => self.save(cx),
            Phase::Loading | Phase::Opening | Phase::Recommitting => {}
            _ => cx.request(Action::Report(reason::RUNNING, String::new())),
        }
        Ok(())
    }

    fn handle_event(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SourceEvent,
    ) -> Result<(), SourceError> {
        match event {
            SourceEvent::Saved if self.phase == Phase::Saving => {
                self.durable = self.acked.batches;
                self.call(cx, Phase::Loading, PluginCall::Load);
            }
            SourceEvent::Credit { .. } => self.call(cx, Phase::Polling, PluginCall::Poll),
            SourceEvent::Worker(WorkerEvent::Plugin(of, answer)) if of == self.session => {
                self.handle_answer(cx, answer)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn poll(&mut self, cx: &mut SourceCtx<'_>) -> Result<Polled, SourceError> {
        self.poll_at = self.poll_at.filter(|at| *at > cx.now.mono);
        if let Some(at) = self.poll_at {
            cx.request(Action::Wake(at));
        }
        let Some(batch) = &mut self.batch else { return Ok(Polled::Idle) };
        if let Some(last) = batch.last {
            if std::mem::take(&mut batch.is_abandoned) {
                let text = format!("what batch {} had not delivered is lost", batch.end.batches);
                cx.warn(format!("abandoned: {text}"));
                cx.request(Action::Abandon(last));
                cx.request(Action::Abandoned(Ok(text)));
            }
            return Ok(Polled::Idle);
        }
        if cx.batch.must_wait_for_acks() && !batch.awaits_seal() {
            return Ok(Polled::Idle);
        }
        batch.append(cx);
        if batch.is_abandoned {
            cx.request(Action::Wake(cx.now.mono));
        }
        Ok(if batch.awaits_seal() { Polled::Seal } else { Polled::More })
    }

    fn input(&self) -> Input {
        let is_due = self.phase == Phase::Ready && self.batch.is_none() && self.poll_at.is_none();
        Input {
            uses_credits: true,
            held: self.batch.as_ref().map_or(0, |batch| batch.held),
            wanted: is_due.then_some(POLL_CREDIT),
            reading: (self.phase == Phase::Polling).then_some(POLL_CREDIT),
            ..Input::default()
        }
    }

    fn unsealed(&self) -> Unsealed {
        let moves_position = self.batch.as_ref().is_some_and(Batch::awaits_seal);
        Unsealed { moves_position, ..Unsealed::default() }
    }

    fn sealed(&mut self, id: BatchId, _: u64) {
        if let Some(batch) = self.batch.as_mut().filter(|batch| batch.awaits_seal()) {
            batch.last = Some(id);
        }
    }

    fn acked(&mut self, below: BatchId) {
        if let Some(batch) = self.batch.as_mut().filter(|batch| !batch.is_acked)
            && batch.last.is_some_and(|last| last < below)
        {
            self.acked = batch.end.clone();
            batch.is_acked = true;
            self.covered = below;
        }
    }

    fn covered(&self, _: BatchId, _: DestId) -> BatchId {
        self.covered
    }

    fn checkpoint(&mut self) -> Checkpoint {
        self.acked.checkpoint(self.plan.abi)
    }

    fn commit(&mut self, cx: &mut SourceCtx<'_>, durable: Durable) {
        let last = self.batch.as_ref().filter(|batch| batch.is_acked).and_then(|batch| batch.last);
        if last.is_none_or(|last| last >= durable.covers_batches_below()) {
            cx.request(Action::Committed(Ok(())));
            return;
        }
        self.durable = self.acked.batches;
        self.is_commit_due = self.phase != Phase::Committing;
        self.commit_if_due(cx);
    }

    fn stop(&mut self, cx: &mut SourceCtx<'_>, stop: Stop) {
        self.is_stopped = true;
        if matches!(stop, Stop::Close | Stop::Fail) {
            self.close(cx);
        }
    }

    fn rewind(&mut self, cx: &mut SourceCtx<'_>) {
        self.close(cx);
    }

    fn abandon(
        &mut self,
        cx: &mut SourceCtx<'_>,
        oldest: u64,
        through: Option<u64>,
    ) -> Result<(), String> {
        let position = self.acked.batches;
        let stuck = self.batch.as_ref().filter(|batch| !batch.is_acked && !batch.is_abandoned);
        let state: Result<_, String> = match stuck {
            _ if self.mode != SourceMode::Cdc => Err("the plug-in's mode is not Cdc".into()),
            _ if self.is_stopped => Err("the source is not running".into()),
            _ if oldest != position => Err(format!("the position is {}", self.show(position))),
            _ if through.is_some_and(|through| through != position) => {
                Err("a plug-in holds one batch, so abandon through \"current\"".into())
            }
            Some(batch) if self.phase == Phase::Ready => Ok(batch.end.state.clone()),
            _ => Err("no batch is waiting for its delivery".into()),
        };
        self.call(cx, Phase::Abandoning, PluginCall::Abandon(state?.unwrap_or_default()));
        Ok(())
    }

    fn status(&self, _: Millis) -> SourceStatus {
        let position = self.show(self.acked.batches);
        let durable_position = self.show(self.durable);
        let can_abandon = self.mode == SourceMode::Cdc;
        SourceStatus { position, durable_position, can_abandon, ..SourceStatus::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statefile::routed::OpaqueCheckpoint;

    #[test]
    fn a_checkpoint_of_version_1_opens_under_its_own_abi_only() {
        let kind = "plugin".into();
        let bytes = vec![0, 1, 7, 3, 0xac, 2, 1, 2, 1, 9];
        let saved = OpaqueCheckpoint { kind, version: 1, bytes, display: "3".into() };
        let saved = Checkpoint::Opaque(saved);
        let it = Position::decode(&saved, Abi::Tidegate).unwrap();
        assert_eq!((it.seed, it.batches, it.messages), (Some(7), 3, 300));
        assert_eq!(it.state, Some(vec![1, 9]));
        assert!(Position::decode(&saved, Abi::Iggy).is_err());
    }
}
