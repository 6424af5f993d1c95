//! The queue in which a thread's I/O tasks leave events for its main loop. It has no locks and is
//! never shared between threads. Its length is bounded by the outstanding work: one event per
//! request, connection, save and mailbox message.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Poll, Waker};

use crate::shard::event::Event;
use crate::shard::wait::ConnEvent;

/// Events of one thread, in the order they happened.
#[derive(Default)]
pub struct EventQueue {
    events: RefCell<VecDeque<Event>>,
    /// Present once a reader has asked for them.
    conn_events: RefCell<Option<Vec<ConnEvent>>>,
    reader: Cell<Option<Waker>>,
}

impl EventQueue {
    /// Adds an event and wakes the reader.
    pub fn push(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
        self.wake();
    }

    pub(super) fn push_conn_event(&self, event: ConnEvent) {
        if let Some(events) = &mut *self.conn_events.borrow_mut() {
            events.push(event);
            self.wake();
        }
    }

    /// Until the first call, such events are dropped.
    pub(super) fn take_conn_events(&self) -> Vec<ConnEvent> {
        self.conn_events.replace(Some(Vec::new())).unwrap_or_default()
    }

    /// Adds several.
    pub fn extend(&self, events: impl IntoIterator<Item = Event>) {
        events.into_iter().for_each(|event| self.push(event));
    }

    /// Wakes the reader without an event: something outside the queue changed.
    pub fn wake(&self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    /// Moves up to `limit` events to the end of `into`.
    pub fn take_into(&self, into: &mut Vec<Event>, limit: usize) {
        let mut events = self.events.borrow_mut();
        let count = limit.min(events.len());
        into.extend(events.drain(..count));
    }

    /// True when no event waits.
    pub fn is_empty(&self) -> bool {
        self.events.borrow().is_empty() && self.conn_events.borrow().iter().all(Vec::is_empty)
    }

    /// Registers the waker of the single reader.
    pub fn register(&self, reader: &Waker) {
        self.reader.set(Some(reader.clone()));
    }

    /// Waits for the next event.
    pub async fn next(&self) -> Event {
        poll_fn(|cx| match self.events.borrow_mut().pop_front() {
            Some(event) => Poll::Ready(event),
            None => {
                self.register(cx.waker());
                Poll::Pending
            }
        })
        .await
    }
}
