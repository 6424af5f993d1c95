//! The released events and commands of a shard, and their conversions from and to the daemon's own
//! `Input`, `Output` and `ShardMessage`.

use std::sync::Arc;
use std::time::Duration;

use super::conn_error::ConnError;
use crate::batch::{FeedId, SourceKey};
use crate::config::MirrorPlan;
use crate::iggy_wire::management;
use crate::iggy_wire::{Reply, Request};
use crate::ingest::postgres::row::Spill;
use crate::shard::admin_command::{Abandon, Answer};
use crate::shard::driver::queue::EventQueue;
use crate::shard::event::{
    CaptureSpec, ConnId, Failure, FeedSpec, Input, Output, PgCommand, PgConnId, PgEvent, Place,
    SaveError, Ticket,
};
use crate::shard::mailbox::ShardMessage;
use crate::statefile::FeedState;

/// An operation that the pipeline requests from the driver.
#[derive(Debug)]
pub enum Command {
    /// Dial the cluster and log in → [`Event::ConnUp`] or [`Event::ConnDown`]. Bounded by the
    /// cluster's `connect_timeout`.
    Connect {
        /// Slot to fill; it is down.
        conn: ConnId,
        /// Key in `[clusters]`.
        cluster: Arc<str>,
        /// `host:port` of the node to reach; `None`: the configured addresses in order.
        node: Option<Arc<str>>,
    },
    /// Close the socket at once (`SO_LINGER` 0). Outstanding requests end as
    /// [`Failure::Lost`], then [`Event::ConnDown`] follows.
    Close {
        /// Slot to close; it is up.
        conn: ConnId,
    },
    /// Send one request → [`Event::Replied`]. Requests of a connection are written in order.
    Request {
        /// Slot to use; it is up.
        conn: ConnId,
        /// Returned with the reply.
        ticket: Ticket,
        /// The request.
        request: Request,
        /// The largest reply frame to read, in bytes. A larger one causes [`Failure::TooLarge`] and
        /// closes the connection.
        reply_limit: u32,
        /// After this long without a reply, the request fails with [`Failure::TimedOut`]. The
        /// driver then pings the server (reads) or closes the connection (sends).
        timeout: Duration,
    },
    /// Save this image as the source's file on this shard → [`Event::Persisted`]. At most one
    /// per source is outstanding.
    Persist {
        /// The source that owns the file.
        source: SourceKey,
        /// Higher than any earlier generation (I4).
        generation: u64,
        /// Encoded file, see [`crate::statefile::format`].
        image: Vec<u8>,
    },
    /// An operation on a Postgres connection.
    Pg {
        /// Slot.
        conn: PgConnId,
        /// The operation.
        command: PgCommand,
    },
    /// An operation on a spill file → [`Event::Spilled`], in order.
    Spill {
        /// The feed that owns the file.
        feed: FeedId,
        /// The operation.
        op: Spill,
    },
    /// A message to the control thread.
    Control(ToControl),
}

/// What the driver reports to the pipeline.
#[derive(Debug)]
pub enum Event {
    /// Logged in.
    ConnUp {
        /// Slot.
        conn: ConnId,
        /// Version string of the server.
        server_version: String,
        /// The server's address.
        place: Place,
    },
    /// Dial or login failed, or the connection ended. Every outstanding request was answered
    /// with a failure before this.
    ConnDown {
        /// Slot.
        conn: ConnId,
        /// The cause.
        cause: ConnError,
    },
    /// The result of one [`Command::Request`].
    Replied {
        /// The request's ticket.
        ticket: Ticket,
        /// The reply or the failure.
        result: Result<Reply, Failure>,
    },
    /// The result of one [`Command::Persist`].
    Persisted {
        /// The source that owns the file.
        source: SourceKey,
        /// The generation of the save.
        generation: u64,
        /// Whether the file is on disk.
        result: Result<(), SaveError>,
    },
    /// An event on a Postgres connection.
    Pg {
        /// Slot.
        conn: PgConnId,
        /// The event.
        event: PgEvent,
    },
    /// The result of one [`Command::Spill`].
    Spilled {
        /// The feed that owns the file.
        feed: FeedId,
        /// The bytes read (empty for other operations), or the error text.
        result: Result<Vec<u8>, String>,
    },
    /// A message from the control thread.
    Control(FromControl),
}

/// From the control thread to a shard.
#[derive(Debug)]
pub enum FromControl {
    /// The entries of a source's state file on this shard, sent before any feed is added. Every
    /// save includes an entry until its feed runs here. An entry whose topic has left the plan is
    /// kept until the next start.
    Carry {
        /// The source.
        plan: Arc<MirrorPlan>,
        /// Highest generation found in the source's files, see [`FeedSpec::generation`].
        generation: u64,
        /// The entries.
        entries: Vec<FeedState>,
    },
    /// Start this mirror feed.
    AddFeed(Box<FeedSpec>),
    /// Start this capture.
    AddCapture(Box<CaptureSpec>),
    /// Abandon the batches that a capture cannot deliver, and reply [`ToControl::Abandoned`].
    Abandon {
        /// The capture.
        feed: FeedId,
        /// Returned with the reply.
        order: u64,
        /// The batches to abandon.
        range: Abandon,
    },
    /// The reply to [`ToControl::EnsureDestination`].
    DestinationReady {
        /// The feed that made the request.
        feed: FeedId,
        /// Creation time of the destination topic, or why there is none.
        result: Result<u64, String>,
    },
    /// The destination topic was deleted or replaced. Stop sending until it has been looked up
    /// again, and reply [`ToControl::DestinationReleased`].
    ReleaseDestination {
        /// Which feed.
        feed: FeedId,
    },
    /// The destination topic was deleted or replaced. Look it up before the next send.
    LookAgain {
        /// Which feed.
        feed: FeedId,
        /// The creation time of the current topic, or 0 if there is none.
        created_at: u64,
    },
    /// The feed may use the daemon-wide slot for one oversized message.
    LargeSlotGranted {
        /// The feed that made the request.
        feed: FeedId,
    },
    /// An operator paused or resumed a source. At the start, a pause precedes the source's feeds.
    Pause {
        /// Which source.
        source: SourceKey,
        /// True to pause, false to resume.
        paused: bool,
    },
    /// Restart every feed of the source from its saved position, including stopped feeds.
    Restart {
        /// Which source.
        source: SourceKey,
    },
    /// Drain to the barrier, save, and reply [`ToControl::Drained`].
    Drain,
}

/// From a shard to the control thread.
#[derive(Debug)]
pub enum ToControl {
    /// The destination topic is missing, and the policy is to create it again.
    EnsureDestination {
        /// Which feed.
        feed: FeedId,
    },
    /// The feed's earlier sends may reach the server until `settle` has passed, but no later.
    DestinationReleased {
        /// Which feed.
        feed: FeedId,
        /// The creation time of the topic that the feed has a position in, if any.
        began_in: Option<u64>,
    },
    /// A message needs more memory than this shard's share.
    LargeSlotWanted {
        /// Which feed.
        feed: FeedId,
    },
    /// The slot is free again.
    LargeSlotReleased {
        /// Which feed.
        feed: FeedId,
    },
    /// A log message.
    Note {
        /// The source that it concerns.
        source: SourceKey,
        /// An operator should investigate.
        unusual: bool,
        /// The message.
        text: String,
    },
    /// The reply to [`FromControl::Abandon`], or to a request for a snapshot.
    Abandoned {
        /// The id of the admin command.
        order: u64,
        /// The abandoned batches, or the reason for the refusal.
        answer: Answer,
    },
    /// Every feed of this shard has saved its position or abandoned the attempt.
    Drained,
}

impl From<Event> for Input {
    fn from(value: Event) -> Input {
        match value {
            Event::ConnUp { conn, server_version, place } => {
                Input::ConnUp { conn, server_version, place }
            }
            Event::Persisted { source, generation, result } => {
                Input::Persisted { source, generation, result }
            }
            Event::Pg { conn, event } => Input::Pg { conn, event },
            Event::Spilled { feed, result } => Input::Spilled { feed, result },
            Event::ConnDown { conn, cause } => Input::ConnDown { conn, cause: cause.into() },
            Event::Replied { ticket, result } => {
                Input::replied(ticket, result.map(management::Answer::Plain))
            }
            Event::Control(message) => message.into(),
        }
    }
}

impl From<FromControl> for Input {
    fn from(value: FromControl) -> Input {
        match value {
            FromControl::Carry { plan, generation, entries } => {
                Input::Carry { plan, generation, entries }
            }
            FromControl::AddFeed(spec) => Input::AddFeed(spec),
            FromControl::AddCapture(spec) => Input::AddCapture(spec),
            FromControl::Abandon { feed, order, range } => Input::Abandon { feed, order, range },
            FromControl::DestinationReady { feed, result } => {
                Input::DestinationReady { feed, result }
            }
            FromControl::ReleaseDestination { feed } => Input::ReleaseDestination { feed },
            FromControl::LookAgain { feed, created_at } => {
                Input::DestinationChanged { feed, created_at }
            }
            FromControl::LargeSlotGranted { feed } => Input::OversizePermitGranted { feed },
            FromControl::Pause { source, paused } => Input::Pause { source, paused },
            FromControl::Restart { source } => Input::Restart { source },
            FromControl::Drain => Input::Drain,
        }
    }
}

impl From<Command> for Output {
    fn from(value: Command) -> Output {
        match value {
            Command::Connect { conn, cluster, node } => Output::Connect { conn, cluster, node },
            Command::Close { conn } => Output::Close { conn },
            Command::Request { conn, ticket, request, reply_limit, timeout } => {
                Output::Request { conn, ticket, request, reply_limit, timeout }
            }
            Command::Persist { source, generation, image } => {
                Output::Persist { source, generation, image }
            }
            Command::Pg { conn, command: PgCommand::Connect { plan, replication } } => {
                Output::PgConnect { conn, login: plan.unpack(), replication }
            }
            Command::Pg { conn, command } => Output::Pg { conn, command },
            Command::Spill { feed, op } => Output::Spill { feed, op },
            Command::Control(message) => Output::ToControl(message.into()),
        }
    }
}

impl From<ToControl> for ShardMessage {
    fn from(value: ToControl) -> ShardMessage {
        match value {
            ToControl::EnsureDestination { feed } => ShardMessage::EnsureDestination { feed },
            ToControl::DestinationReleased { feed, began_in } => {
                ShardMessage::DestinationReleased { feed, began_in }
            }
            ToControl::LargeSlotWanted { feed } => ShardMessage::OversizePermitWanted { feed },
            ToControl::LargeSlotReleased { feed } => ShardMessage::OversizePermitReleased { feed },
            ToControl::Note { source, unusual, text } => {
                ShardMessage::Note { source, unusual, text }
            }
            ToControl::Abandoned { order, answer } => {
                ShardMessage::CommandAnswered { order, answer }
            }
            ToControl::Drained => ShardMessage::Drained,
        }
    }
}

impl Input {
    /// The released form of this input, if it has one.
    pub(super) fn into_event(self) -> Option<Event> {
        Some(match self {
            Input::ConnUp { conn, server_version, place } => {
                Event::ConnUp { conn, server_version, place }
            }
            Input::Persisted { source, generation, result } => {
                Event::Persisted { source, generation, result }
            }
            Input::Pg { conn, event } => Event::Pg { conn, event },
            Input::Spilled { feed, result } => Event::Spilled { feed, result },
            Input::ConnDown { conn, cause } => Event::ConnDown { conn, cause: cause.into() },
            Input::Replied { ticket, result, .. } => {
                Event::Replied { ticket, result: result.map(management::Answer::into_reply) }
            }
            Input::Carry { plan, generation, entries } => {
                Event::Control(FromControl::Carry { plan, generation, entries })
            }
            Input::AddFeed(spec) => Event::Control(FromControl::AddFeed(spec)),
            Input::AddCapture(spec) => Event::Control(FromControl::AddCapture(spec)),
            Input::Abandon { feed, order, range } => {
                Event::Control(FromControl::Abandon { feed, order, range })
            }
            Input::DestinationReady { feed, result } => {
                Event::Control(FromControl::DestinationReady { feed, result })
            }
            Input::ReleaseDestination { feed } => {
                Event::Control(FromControl::ReleaseDestination { feed })
            }
            Input::DestinationChanged { feed, created_at } => {
                Event::Control(FromControl::LookAgain { feed, created_at })
            }
            Input::OversizePermitGranted { feed } => {
                Event::Control(FromControl::LargeSlotGranted { feed })
            }
            Input::Pause { source, paused } => {
                Event::Control(FromControl::Pause { source, paused })
            }
            Input::Restart { source } => Event::Control(FromControl::Restart { source }),
            Input::Drain => Event::Control(FromControl::Drain),
            _ => return None,
        })
    }

    /// Whether [`Input::into_event`] returns an event.
    fn is_event(&self) -> bool {
        matches!(
            self,
            Input::ConnUp { .. }
                | Input::Persisted { .. }
                | Input::Pg { .. }
                | Input::Spilled { .. }
                | Input::ConnDown { .. }
                | Input::Replied { .. }
                | Input::Carry { .. }
                | Input::AddFeed(_)
                | Input::AddCapture(_)
                | Input::Abandon { .. }
                | Input::DestinationReady { .. }
                | Input::ReleaseDestination { .. }
                | Input::DestinationChanged { .. }
                | Input::OversizePermitGranted { .. }
                | Input::Pause { .. }
                | Input::Restart { .. }
                | Input::Drain
        )
    }
}

impl Output {
    /// The released form of this output, if it has one.
    pub(super) fn into_command(self) -> Option<Command> {
        Some(match self {
            Output::Connect { conn, cluster, node } => Command::Connect { conn, cluster, node },
            Output::Close { conn } => Command::Close { conn },
            Output::Request { conn, ticket, request, reply_limit, timeout } => {
                Command::Request { conn, ticket, request, reply_limit, timeout }
            }
            Output::Persist { source, generation, image } => {
                Command::Persist { source, generation, image }
            }
            Output::PgConnect { conn, login, replication } => {
                let plan = Arc::new(login.pack());
                Command::Pg { conn, command: PgCommand::Connect { plan, replication } }
            }
            Output::Pg { conn, command } => Command::Pg { conn, command },
            Output::Spill { feed, op } => Command::Spill { feed, op },
            Output::ToControl(message) => Command::Control(message.into_released()?),
            _ => return None,
        })
    }
}

impl ShardMessage {
    /// The released form of this message, if it has one.
    pub(super) fn into_released(self) -> Option<ToControl> {
        Some(match self {
            ShardMessage::EnsureDestination { feed } => ToControl::EnsureDestination { feed },
            ShardMessage::DestinationReleased { feed, began_in } => {
                ToControl::DestinationReleased { feed, began_in }
            }
            ShardMessage::OversizePermitWanted { feed } => ToControl::LargeSlotWanted { feed },
            ShardMessage::OversizePermitReleased { feed } => ToControl::LargeSlotReleased { feed },
            ShardMessage::Note { source, unusual, text } => {
                ToControl::Note { source, unusual, text }
            }
            ShardMessage::CommandAnswered { order, answer } => {
                ToControl::Abandoned { order, answer }
            }
            ShardMessage::Drained => ToControl::Drained,
            _ => return None,
        })
    }
}

impl EventQueue {
    /// Adds an event and wakes the reader.
    pub fn push(&self, event: Event) {
        self.push_input(event.into());
    }

    /// Adds several events.
    pub fn extend(&self, events: impl IntoIterator<Item = Event>) {
        events.into_iter().for_each(|event| self.push(event));
    }

    /// Moves up to `limit` events to the end of `into`. Other inputs before them are dropped.
    pub fn take_into(&self, into: &mut Vec<Event>, limit: usize) {
        let inputs = std::iter::from_fn(|| self.pop_input());
        into.extend(inputs.filter_map(Input::into_event).take(limit));
    }

    /// True when no event waits.
    pub fn is_empty(&self) -> bool {
        !self.has_input_where(Input::is_event)
    }

    /// Waits for the next event. Other inputs before it are dropped.
    pub async fn next(&self) -> Event {
        loop {
            if let Some(event) = self.next_input().await.into_event() {
                return event;
            }
        }
    }
}

/// A source inside an [`Input`] would remove this auto trait.
impl std::panic::UnwindSafe for EventQueue {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_of_events_sees_no_other_input() {
        let queue = EventQueue::default();
        queue.push_input(Input::Release(FeedId(0)));
        assert!(queue.is_empty());
        queue.extend([FromControl::Drain, FromControl::Drain].map(Event::Control));
        let mut events = Vec::new();
        queue.take_into(&mut events, 1);
        assert!(matches!(events[..], [Event::Control(FromControl::Drain)]));
        assert!(!queue.is_empty());
    }

    #[test]
    fn the_private_enums_are_at_most_a_pointer_larger_than_the_released_ones() {
        // The pointer is the scan of a reply. Box any other variant that is large and rare.
        assert!(size_of::<Input>() <= size_of::<Event>() + 8, "{}", size_of::<Input>());
        assert_eq!(size_of::<Output>(), size_of::<Command>());
    }
}
