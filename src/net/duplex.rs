//! Runs an established connection: its reader, writer and watchdog share one task.
//!
//! The future of a read or a write in flight must never be dropped, so the task ends only when the
//! reader and the writer have both returned. They wait for plain conditions without a waker of
//! their own. Code that changes such a condition must therefore call [`ConnTask::wake`].

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Instant;

use monoio::io::Splitable;
use monoio::net::TcpStream;
use monoio::net::tcp::{TcpOwnedReadHalf, TcpOwnedWriteHalf};

use super::dial::ConnTask;

/// Runs `reader` and `writer` to their ends, then closes the socket.
pub(crate) async fn run<E: Clone>(
    task: &ConnTask<E>,
    stream: TcpStream,
    reader: impl AsyncFnOnce(&mut TcpOwnedReadHalf),
    writer: impl AsyncFnOnce(&mut TcpOwnedWriteHalf),
    watchdog: impl Future<Output = ()>,
) {
    let (mut reading, mut writing) = stream.into_split();
    {
        let mut reader = pin!(reader(&mut reading));
        let mut writer = pin!(writer(&mut writing));
        let mut watchdog = pin!(watchdog);
        let mut read_done = false;
        let mut write_done = false;
        poll_fn(|cx| {
            read_done = read_done || reader.as_mut().poll(cx).is_ready();
            write_done = write_done || writer.as_mut().poll(cx).is_ready();
            if read_done && write_done {
                return Poll::Ready(());
            }
            // The watchdog never returns. It is safe to drop, because it holds only a timer.
            watchdog.as_mut().poll(cx)
        })
        .await;
    }
    task.close(reading.reunite(writing).expect("halves of one stream"));
}

/// Sleeps until the deadline that `at` returns, calls `on_timeout`, and repeats that forever. The
/// deadline may move closer during the sleep.
pub(crate) async fn watch(at: impl Fn() -> Instant, on_timeout: impl Fn(Instant)) {
    loop {
        let deadline = at();
        let mut sleep = pin!(monoio::time::sleep_until(deadline.into()));
        poll_fn(|cx| if at() < deadline { Poll::Ready(()) } else { sleep.as_mut().poll(cx) }).await;
        let now = Instant::now();
        if now >= at() {
            on_timeout(now);
        }
    }
}

/// Waits until `condition` holds. It is checked only when something wakes the task.
pub(crate) async fn until(condition: impl Fn() -> bool) {
    poll_fn(|_| if condition() { Poll::Ready(()) } else { Poll::Pending }).await;
}
