//! Keeps the pipeline's methods from earlier releases, which use only [`Event`] and [`Command`].
//! The daemon itself uses `Input` and `Output`.

use crate::batch::FeedId;
use crate::iggy_wire::Request;
use crate::shard::event::{Command, ConnId, Event, Input, Output, Wake};
use crate::shard::pipeline::Pipeline;
use crate::shard::pipeline::conns::{Conns, Waiter};
use crate::time::{Millis, Now};

/// Appends the commands that `call` produces. Events alone need no other output.
fn commands<T>(out: &mut Vec<Command>, call: impl FnOnce(&mut Vec<Output>) -> T) -> T {
    let mut outputs = Vec::new();
    let result = call(&mut outputs);
    out.extend(outputs.into_iter().filter_map(Output::into_command));
    result
}

impl Pipeline {
    /// Takes every event, runs the feeds concerned and starts the saves that are due.
    /// Returns when the next step is needed if no event comes first.
    pub fn step(&mut self, now: Now, events: &mut Vec<Event>, out: &mut Vec<Command>) -> Wake {
        commands(out, |out| self.advance(now, events.drain(..).map(Input::from), out))
    }
}

impl Conns {
    /// Ends a feed's use of a slot.
    pub fn release(&mut self, feed: FeedId, conn: ConnId, out: &mut Vec<Command>) {
        commands(out, |out| self.release_slot(feed, conn, out));
    }

    /// Ends all of a feed's visits.
    pub fn leave(&mut self, feed: FeedId, out: &mut Vec<Command>) {
        commands(out, |out| self.release_other_node_slots(feed, out));
    }

    /// Closes the slot if no feed uses or visits it.
    pub fn close_unwanted(&mut self, conn: ConnId, out: &mut Vec<Command>) {
        commands(out, |out| self.close_if_unwanted(conn, out));
    }

    /// Dials the slots that are due, and returns the time of the next dial.
    pub fn dial(&mut self, now: Millis, out: &mut Vec<Command>) -> Option<Millis> {
        commands(out, |out| self.dial_due_slots(now, out))
    }

    /// Closes a slot that is up.
    pub fn close(&mut self, conn: ConnId, out: &mut Vec<Command>) {
        commands(out, |out| self.close_slot(conn, out));
    }

    /// Sends a request on behalf of a feed.
    pub fn request(
        &mut self,
        conn: ConnId,
        request: Request,
        reply_limit: u64,
        waiter: Waiter,
        out: &mut Vec<Command>,
    ) {
        commands(out, |out| _ = self.send_request(conn, request, reply_limit, waiter.into(), out));
    }
}
