//! A connection while it is up: reader, writer and watchdog in one task.
//!
//! A read or write in progress is never dropped, so the task ends when both have ended by
//! themselves. Whoever changes what one of them waits for wakes the task.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Instant;

/// Runs `reader` and `writer` to their ends; `register` learns how to wake the task.
pub(super) async fn run(
    register: impl Fn(&Waker),
    reader: impl Future<Output = ()>,
    writer: impl Future<Output = ()>,
    watchdog: impl Future<Output = ()>,
) {
    let (mut reader, mut writer, mut watchdog) = (pin!(reader), pin!(writer), pin!(watchdog));
    let (read_done, write_done) = (Cell::new(false), Cell::new(false));
    poll_fn(|cx| {
        register(cx.waker());
        if !read_done.get() && reader.as_mut().poll(cx).is_ready() {
            read_done.set(true);
        }
        if !write_done.get() && writer.as_mut().poll(cx).is_ready() {
            write_done.set(true);
        }
        if read_done.get() && write_done.get() {
            return Poll::Ready(());
        }
        // It never ends; dropping it drops a timer, no I/O.
        let _ = watchdog.as_mut().poll(cx);
        Poll::Pending
    })
    .await;
}

/// Calls `look` at each deadline `at` names, which may come nearer while this sleeps. Never ends.
pub(super) async fn watch(at: impl Fn() -> Instant, look: impl Fn(Instant)) {
    loop {
        let deadline = at();
        let mut sleep = pin!(monoio::time::sleep_until(deadline.into()));
        poll_fn(|cx| if at() < deadline { Poll::Ready(()) } else { sleep.as_mut().poll(cx) }).await;
        let now = Instant::now();
        if now >= at() {
            look(now);
        }
    }
}

/// Until `is_so`.
pub(super) async fn until(is_so: impl Fn() -> bool) {
    poll_fn(|_| if is_so() { Poll::Ready(()) } else { Poll::Pending }).await;
}
