//! A `ClusterAdmin` without a network, for unit tests and the simulator. Each call waits in a queue
//! until the test answers it. The test also polls the future under test itself, so it controls the
//! order of all events.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::sync::oneshot;

use super::ClusterAdmin;
use crate::iggy_client::event::CallError;
use crate::iggy_wire::{Reply, Request};

/// A call that waits for its answer.
pub(crate) struct QueuedCall {
    pub call: Request,
    caller: oneshot::Sender<Result<Reply, CallError>>,
}

impl QueuedCall {
    pub fn answer(self, answer: Result<Reply, CallError>) {
        let _ = self.caller.send(answer);
    }
}

pub(crate) struct QueuedAdmin {
    key: Arc<str>,
    calls: RefCell<Vec<QueuedCall>>,
    sleeps: RefCell<Vec<(Duration, oneshot::Sender<()>)>>,
    wants_close: Cell<bool>,
}

impl QueuedAdmin {
    pub fn new(key: &str) -> QueuedAdmin {
        let (calls, sleeps, wants_close) = Default::default();
        QueuedAdmin { key: key.into(), calls, sleeps, wants_close }
    }

    /// The calls that were made since the last time.
    pub fn take_calls(&self) -> Vec<QueuedCall> {
        self.calls.take()
    }

    /// The sleeps that began since the last time. Each ends when its sender is dropped.
    pub fn take_sleeps(&self) -> Vec<(Duration, oneshot::Sender<()>)> {
        self.sleeps.take()
    }

    pub fn take_close(&self) -> bool {
        self.wants_close.take()
    }
}

impl ClusterAdmin for QueuedAdmin {
    fn key(&self) -> &Arc<str> {
        &self.key
    }

    async fn attempt(&self, call: &Request) -> Result<Reply, CallError> {
        let (caller, answer) = oneshot::channel();
        self.calls.borrow_mut().push(QueuedCall { call: call.clone(), caller });
        answer.await.expect("every call is answered")
    }

    async fn sleep(&self, time: Duration) {
        let (alarm, rung) = oneshot::channel();
        self.sleeps.borrow_mut().push((time, alarm));
        let _ = rung.await;
    }

    async fn close(&self) {
        self.wants_close.set(true);
    }
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Polls `work` until it finishes or can make no progress without the test. Returns `None` in the
/// second case.
pub(crate) fn run_until_stalled<F: Future + ?Sized>(mut work: Pin<&mut F>) -> Option<F::Output> {
    let woken = Arc::new(Woken(AtomicBool::new(true)));
    let waker = Waker::from(woken.clone());
    while woken.0.swap(false, Ordering::Relaxed) {
        if let Poll::Ready(output) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
    }
    None
}

/// Runs `work` to completion, one simulated round trip at a time. Whenever `work` waits for
/// replies, `round_trip` receives the pending calls, each with its cluster's index, and must answer
/// them. Sleeps take no time.
pub(crate) fn run_by_round_trips<T>(
    clusters: &[&QueuedAdmin],
    work: impl Future<Output = T>,
    mut round_trip: impl FnMut(Vec<(usize, QueuedCall)>),
) -> T {
    let mut work = pin!(work);
    loop {
        if let Some(output) = run_until_stalled(work.as_mut()) {
            return output;
        }
        let sleeps: usize = clusters.iter().map(|cluster| cluster.take_sleeps().len()).sum();
        let calls = clusters.iter().enumerate().flat_map(|(index, cluster)| {
            cluster.take_calls().into_iter().map(move |call| (index, call))
        });
        let calls: Vec<_> = calls.collect();
        assert!(sleeps + calls.len() > 0, "the work waits for nothing that can happen");
        if !calls.is_empty() {
            round_trip(calls);
        }
    }
}
