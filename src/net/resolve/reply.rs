//! A one-shot channel for the resolver's reply to a shard, which the shard reads without a lock.

use std::sync::{Arc, OnceLock, Weak};

use crate::os::mailbox::ChannelSender;

/// Wakes a thread, also when it is dropped.
#[derive(Clone)]
pub(super) struct Signal(pub ChannelSender<()>);

/// The sending end. If it is dropped unused, the receiver gets an error.
pub(super) struct Reply<T> {
    value: Weak<OnceLock<Result<T, String>>>,
    _receiver: Signal,
}

/// The receiving end. Dropping it cancels the request.
pub(super) struct Pending<T>(Arc<OnceLock<Result<T, String>>>);

pub(super) fn pair<T>(receiver: Signal) -> (Reply<T>, Pending<T>) {
    let value = Arc::default();
    (Reply { value: Arc::downgrade(&value), _receiver: receiver }, Pending(value))
}

impl Signal {
    pub fn wake(&self) {
        // A full mailbox has a wake-up pending.
        let _ = self.0.send(());
    }
}

impl Drop for Signal {
    fn drop(&mut self) {
        self.wake();
    }
}

impl<T> Reply<T> {
    pub fn is_awaited(&self) -> bool {
        self.value.strong_count() > 0
    }

    pub fn send(self, result: Result<T, String>) {
        if let Some(value) = self.value.upgrade() {
            value.get_or_init(|| result);
        }
    }
}

impl<T> Drop for Reply<T> {
    fn drop(&mut self) {
        if let Some(value) = self.value.upgrade() {
            value.get_or_init(|| Err("a thread of the resolver has failed".into()));
        }
    }
}

impl<T: Clone> Pending<T> {
    pub fn get(&self) -> Option<Result<T, String>> {
        self.0.get().cloned()
    }

    /// Blocks.
    pub fn wait(&self) -> Result<T, String> {
        self.0.wait().clone()
    }
}
