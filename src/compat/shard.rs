//! Keeps the interface of a shard's thread from earlier releases, which supports only mirrors and
//! Postgres captures.

use std::io;
use std::thread::JoinHandle;
use std::vec::Drain;

use crate::shard::driver::shard::{Decider, ShardStart, start_thread};
use crate::shard::event::{Command, Event, FromControl, Input, Output, ToControl, Wake};
use crate::shard::mailbox::{ShardCommand, ShardMessage};
use crate::shard::pipeline::Pipeline;
use crate::shard::snapshot::{
    CaptureSnapshot, FeedSnapshot, RoutedSnapshot, ShardSnapshot, ShardStatus,
};
use crate::time::Now;

/// The decision logic of a shard: the pipeline, or a test double.
pub trait Decide {
    /// See [`Pipeline::step`].
    fn step(&mut self, now: Now, events: &mut Vec<Event>, out: &mut Vec<Command>) -> Wake;
    /// Every feed as status shows it.
    fn snapshot(&self, now: Now) -> Vec<FeedSnapshot>;
    /// Bytes reserved or buffered, and the bound.
    fn buffered(&self) -> (u64, u64);
    /// State saves that succeeded and failed.
    fn saves(&self) -> (u64, u64);
    /// Every Postgres capture as status shows it.
    fn captures(&self, _now: Now) -> Vec<CaptureSnapshot> {
        Vec::new()
    }
    /// The pipeline gets more than events: on server 0.10 it needs what its connections report.
    #[doc(hidden)]
    fn as_pipeline(&mut self) -> Option<&mut Pipeline> {
        None
    }
}

impl Decide for Pipeline {
    fn step(&mut self, now: Now, events: &mut Vec<Event>, out: &mut Vec<Command>) -> Wake {
        Pipeline::step(self, now, events, out)
    }
    fn snapshot(&self, now: Now) -> Vec<FeedSnapshot> {
        Pipeline::snapshot(self, now)
    }
    fn buffered(&self) -> (u64, u64) {
        Pipeline::buffered(self)
    }
    fn saves(&self) -> (u64, u64) {
        Pipeline::saves(self)
    }
    fn captures(&self, now: Now) -> Vec<CaptureSnapshot> {
        Pipeline::captures(self, now)
    }
    fn as_pipeline(&mut self) -> Option<&mut Pipeline> {
        Some(self)
    }
}

/// Runs a [`Decide`], and keeps the events that its last step has left.
struct Adapter<D>(D, Vec<Event>);

impl<D: Decide> Decider for Adapter<D> {
    fn advance(&mut self, now: Now, inputs: Drain<'_, Input>, out: &mut Vec<Output>) -> Wake {
        let Adapter(decide, events) = self;
        let mut commands = Vec::new();
        if let Some(pipeline) = decide.as_pipeline() {
            let wake = pipeline.advance(now, inputs, out);
            // This interface has no ledger of losses. Its snapshots show them as gaps.
            out.retain(|output| !matches!(output, Output::ToControl(ShardMessage::Loss(..))));
            return wake;
        }
        events.extend(inputs.filter_map(Input::into_event));
        let wake = decide.step(now, events, &mut commands);
        out.extend(commands.into_iter().map(Output::from));
        wake
    }

    fn report(&mut self, now: Now, ShardStatus { shard, routed, .. }: &mut ShardStatus) {
        (shard.buffered, shard.buffer_limit) = self.0.buffered();
        (shard.saves, shard.save_failures) = self.0.saves();
        shard.feeds = self.0.snapshot(now);
        routed.extend(self.0.captures(now).into_iter().map(RoutedSnapshot::from));
    }
}

/// What the control thread sends to a shard.
#[derive(Debug)]
pub enum ToShard {
    /// For the pipeline.
    Control(FromControl),
    /// Close every connection and end the thread.
    Stop,
}

/// What a shard sends to the control thread.
#[derive(Debug)]
pub enum FromShard {
    /// From the pipeline.
    Control(ToControl),
    /// The shard's current state; dropped when the queue is full.
    Snapshot(Box<ShardSnapshot>),
    /// The thread ended; with a message if it failed.
    Ended(Result<(), String>),
}

/// A message and the shard it came from.
pub type Signed = (u16, FromShard);

/// Starts the thread. Its last message is [`FromShard::Ended`], also after a panic.
pub fn spawn<D: Decide>(
    start: ShardStart,
    make: impl FnOnce() -> D + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    start_thread(start, || Adapter(make(), Vec::new()))
}

impl From<ToShard> for ShardCommand {
    fn from(command: ToShard) -> ShardCommand {
        match command {
            ToShard::Control(message) => ShardCommand::Input(message.into()),
            ToShard::Stop => ShardCommand::Stop,
        }
    }
}

impl From<ShardMessage> for FromShard {
    fn from(message: ShardMessage) -> FromShard {
        match message {
            ShardMessage::Status(status) => FromShard::Snapshot(Box::new(snapshot(*status))),
            ShardMessage::Removed(_) | ShardMessage::Save(_) | ShardMessage::Released(_) => {
                unreachable!("`ToShard` can neither remove nor share a source")
            }
            ShardMessage::Transfers(_) => unreachable!("only the daemon paces a pipeline"),
            ShardMessage::Ended(result) => FromShard::Ended(result),
            message => FromShard::Control(message.into_released().expect("a feed's message")),
        }
    }
}

pub(super) fn snapshot(ShardStatus { shard, routed, .. }: ShardStatus) -> ShardSnapshot {
    let captures = routed.into_iter().filter_map(RoutedSnapshot::into_capture).collect();
    ShardSnapshot { captures, ..shard }
}

impl From<ShardSnapshot> for ShardStatus {
    fn from(mut shard: ShardSnapshot) -> ShardStatus {
        let routed = shard.captures.drain(..).map(RoutedSnapshot::from).collect();
        ShardStatus { routed, ..ShardStatus::new(shard) }
    }
}
