//! Lets one task wake another on the same thread. A notification that comes before the wait is
//! kept, so it cannot be lost.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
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

    /// Runs `work`, and drops it if it has not ended `grace` after the flag was set.
    pub async fn within<T>(&self, grace: Duration, work: impl Future<Output = T>) -> Option<T> {
        let overdue = async {
            while !self.is_set() {
                self.wait(Duration::from_secs(3600)).await;
            }
            monoio::time::sleep(grace).await;
        };
        let mut work = pin!(work);
        let mut overdue = pin!(overdue);
        poll_fn(|cx| match work.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => overdue.as_mut().poll(cx).map(|()| None),
        })
        .await
    }

    /// Like [`Latch::within`], but there is an output only if the flag is still not set.
    pub async fn unless<T>(&self, grace: Duration, work: impl Future<Output = T>) -> Option<T> {
        self.within(grace, work).await.filter(|_| !self.is_set())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::runtime::{IoDriver, Runtimes};

    #[test]
    fn work_is_given_up_after_the_grace_and_its_output_is_withheld_once_the_flag_is_set() {
        let (mut runtime, _) = Runtimes::new(IoDriver::Epoll).build().unwrap();
        runtime.block_on(async {
            let latch = Latch::default();
            let long = Duration::from_secs(3600);
            let pause = || monoio::time::sleep(Duration::from_millis(5));
            assert_eq!(latch.unless(Duration::ZERO, pause()).await, Some(()));
            let sets = async {
                pause().await;
                latch.set();
            };
            assert_eq!(latch.unless(long, sets).await, None);
            assert_eq!(latch.within(long, pause()).await, Some(()));
            assert_eq!(latch.within(Duration::ZERO, std::future::pending::<()>()).await, None);
        });
    }
}
