//! The queue in which a thread's I/O tasks leave events for its main loop. It has no locks and is
//! never shared between threads. Its length is bounded by the outstanding work: one event per
//! request, connection, save and mailbox message. A shard reads every input, and any other reader
//! only the events.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Poll, Waker};

use crate::shard::event::{Event, Input};

/// The most inputs that one step of a shard takes from its queue.
pub(crate) const STEP_INPUTS: usize = 1024;

/// Events of one thread, in the order they happened.
#[derive(Default)]
pub struct EventQueue {
    inputs: RefCell<VecDeque<Input>>,
    reader: Cell<Option<Waker>>,
}

impl EventQueue {
    /// Adds an event and wakes the reader.
    pub fn push(&self, event: Event) {
        self.push_input(Input::Event(event));
    }

    pub(crate) fn push_input(&self, input: Input) {
        self.inputs.borrow_mut().push_back(input);
        self.wake();
    }

    /// Moves the inputs of one step to the end of `into`.
    pub(crate) fn take_inputs(&self, into: &mut Vec<Input>) {
        let mut inputs = self.inputs.borrow_mut();
        let count = STEP_INPUTS.min(inputs.len());
        into.extend(inputs.drain(..count));
    }

    pub(crate) fn has_inputs(&self) -> bool {
        !self.inputs.borrow().is_empty()
    }

    /// The next event. Other inputs before it are dropped.
    fn pop(&self) -> Option<Event> {
        loop {
            if let Input::Event(event) = self.inputs.borrow_mut().pop_front()? {
                return Some(event);
            }
        }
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
        into.extend(std::iter::from_fn(|| self.pop()).take(limit));
    }

    /// True when no event waits.
    pub fn is_empty(&self) -> bool {
        !self.inputs.borrow().iter().any(|input| matches!(input, Input::Event(_)))
    }

    /// Registers the waker of the single reader.
    pub fn register(&self, reader: &Waker) {
        self.reader.set(Some(reader.clone()));
    }

    /// Waits for the next event. Other inputs before it are dropped.
    pub async fn next(&self) -> Event {
        loop {
            if let Input::Event(event) = self.next_input().await {
                return event;
            }
        }
    }

    pub(crate) async fn next_input(&self) -> Input {
        poll_fn(|cx| match self.inputs.borrow_mut().pop_front() {
            Some(input) => Poll::Ready(input),
            None => {
                self.register(cx.waker());
                Poll::Pending
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::FeedId;
    use crate::shard::event::{Command, FromControl, Output};

    #[test]
    fn a_step_takes_a_limited_number_of_inputs_in_the_order_of_arrival() {
        let (queue, mut step) = (EventQueue::default(), Vec::new());
        queue.push(Event::Control(FromControl::Drain));
        (0..STEP_INPUTS).for_each(|_| queue.push_input(Input::Release(FeedId(0))));
        queue.take_inputs(&mut step);
        assert!(matches!(step[..], [Input::Event(_), Input::Release(_), ..]));
        assert_eq!((step.len(), queue.has_inputs()), (STEP_INPUTS, true));
    }

    #[test]
    fn a_reader_of_events_sees_no_other_input() {
        let (queue, mut events) = (EventQueue::default(), Vec::new());
        queue.push_input(Input::Release(FeedId(0)));
        assert!(queue.is_empty());
        queue.extend([FromControl::Drain, FromControl::Drain].map(Event::Control));
        queue.take_into(&mut events, 1);
        assert_eq!((events.len(), queue.is_empty()), (1, false));
    }

    #[test]
    fn no_private_variant_makes_the_queues_wider() {
        let sizes = (size_of::<Input>(), size_of::<Output>());
        assert_eq!(sizes, (size_of::<Event>(), size_of::<Command>()), "box a rare variant");
    }
}
