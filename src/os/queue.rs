//! The queue in which the I/O tasks of a thread leave their results for its event loop.
//!
//! It has no locks and is never shared between threads. Its length is bounded by the outstanding
//! work, since each request, connection, save and mailbox message adds a fixed number of inputs.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

/// The most inputs that one step of a shard takes from its queue.
pub(crate) const STEP_INPUTS: usize = 1024;

/// Events of one thread, in the order they happened.
pub struct EventQueue<T> {
    inputs: RefCell<VecDeque<T>>,
    reader: Cell<Option<Waker>>,
}

/// Where a connection leaves its events.
pub type Sink<E> = Rc<dyn Fn(E)>;

impl<T> Default for EventQueue<T> {
    fn default() -> Self {
        EventQueue { inputs: RefCell::default(), reader: Cell::default() }
    }
}

impl<T: 'static> EventQueue<T> {
    /// A sink that adds its events to this queue.
    pub fn sink<E: Into<T>>(self: &Rc<Self>) -> Sink<E> {
        let queue = self.clone();
        Rc::new(move |event| queue.push_input(event.into()))
    }

    /// Adds an input and wakes the reader.
    pub(crate) fn push_input(&self, input: T) {
        self.inputs.borrow_mut().push_back(input);
        self.wake();
    }

    /// Moves the inputs of one step to the end of `into`.
    pub fn take_inputs(&self, into: &mut Vec<T>) {
        let mut inputs = self.inputs.borrow_mut();
        let count = STEP_INPUTS.min(inputs.len());
        into.extend(inputs.drain(..count));
    }

    pub(crate) fn has_inputs(&self) -> bool {
        !self.inputs.borrow().is_empty()
    }

    #[cfg(test)]
    pub(crate) fn pop_input(&self) -> Option<T> {
        self.inputs.borrow_mut().pop_front()
    }

    /// Wakes the reader although no event was added, for example because its mailbox has a message.
    pub fn wake(&self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    /// Registers the waker of the single reader.
    pub fn register(&self, reader: &Waker) {
        self.reader.set(Some(reader.clone()));
    }

    /// Waits for the next input.
    pub async fn next_input(&self) -> T {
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

    #[test]
    fn a_step_takes_a_limited_number_of_inputs_in_the_order_of_arrival() {
        let queue = EventQueue::default();
        let mut step = Vec::new();
        queue.push_input(0);
        (0..STEP_INPUTS).for_each(|_| queue.push_input(1));
        queue.take_inputs(&mut step);
        assert!(matches!(step[..], [0, 1, ..]));
        assert_eq!((step.len(), queue.has_inputs()), (STEP_INPUTS, true));
    }
}
