//! The released messages between the control thread and a shard, which know only mirrors and
//! Postgres captures.

use std::io;
use std::thread::JoinHandle;

use crate::shard::driver::shard::{Decide, ShardStart, start_thread};
use crate::shard::event::{FromControl, ToControl};
use crate::shard::mailbox::{ShardCommand, ShardMessage};
use crate::shard::snapshot::{RoutedSnapshot, ShardSnapshot, ShardStatus};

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
    start_thread(start, make)
}

impl From<ToShard> for ShardCommand {
    fn from(command: ToShard) -> ShardCommand {
        match command {
            ToShard::Control(message) => ShardCommand::Pipeline(message),
            ToShard::Stop => ShardCommand::Stop,
        }
    }
}

impl From<ShardMessage> for FromShard {
    fn from(message: ShardMessage) -> FromShard {
        match message {
            ShardMessage::Pipeline(message) => FromShard::Control(message),
            ShardMessage::Status(status) => FromShard::Snapshot(Box::new(snapshot(*status))),
            ShardMessage::Removed(_) | ShardMessage::Save(_) | ShardMessage::Released(_) => {
                unreachable!("`ToShard` can neither remove nor share a source")
            }
            ShardMessage::Ended(result) => FromShard::Ended(result),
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
        let (offsets, lag_times, lags) = Default::default();
        ShardStatus { shard, offsets, routed, lag_times, lags, unstarted: Default::default() }
    }
}
