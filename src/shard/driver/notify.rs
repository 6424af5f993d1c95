//! Wakes one waiting task of the same thread; a notification before the wait is kept.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};
use std::time::Duration;

/// One flag, one waiter.
#[derive(Default)]
pub struct Notify {
    set: Cell<bool>,
    waiter: Cell<Option<Waker>>,
}

impl Notify {
    /// Sets the flag and wakes the waiter.
    pub fn notify(&self) {
        self.set.set(true);
        if let Some(waiter) = self.waiter.take() {
            waiter.wake();
        }
    }

    /// Waits for the flag and clears it.
    pub async fn notified(&self) {
        poll_fn(|cx| {
            if self.set.take() {
                return Poll::Ready(());
            }
            self.waiter.set(Some(cx.waker().clone()));
            Poll::Pending
        })
        .await;
    }

    /// Like [`Notify::notified`], for at most `timeout`.
    pub async fn wait(&self, timeout: Duration) {
        let _ = monoio::time::timeout(timeout, self.notified()).await;
    }
}

/// A flag that stays set, and that any number of tasks of one thread can wait for.
#[derive(Default)]
pub(crate) struct Latch {
    is_set: Cell<bool>,
    /// One for each task that has waited.
    waiters: RefCell<Vec<Waker>>,
}

impl Latch {
    pub fn set(&self) {
        self.is_set.set(true);
        self.waiters.take().into_iter().for_each(Waker::wake);
    }

    pub fn is_set(&self) -> bool {
        self.is_set.get()
    }

    /// Sleeps for `timeout`, or until the flag is set.
    pub async fn wait(&self, timeout: Duration) {
        let set = poll_fn(|cx| {
            if self.is_set() {
                return Poll::Ready(());
            }
            let mut waiters = self.waiters.borrow_mut();
            // `will_wake` also compares vtables, whose addresses can differ for one task.
            if !waiters.iter().any(|waiter| waiter.data() == cx.waker().data()) {
                waiters.push(cx.waker().clone());
            }
            Poll::Pending
        });
        let _ = monoio::time::timeout(timeout, set).await;
    }
}
