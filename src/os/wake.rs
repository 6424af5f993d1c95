//! Wakes a runtime when another thread sends to a mailbox, and puts time limits on I/O.
//!
//! The wake-up comes through a socket, so waiting for it is an ordinary read on io_uring and on
//! epoll. monoio's own cross-thread wakers are not used.

use std::io;
use std::os::unix::net::UnixStream as StdStream;
use std::pin::pin;
use std::task::{Context, Poll};

use monoio::io::AsyncReadRent;
use monoio::net::UnixStream;

use crate::os::mailbox::Inbox;

/// The socket on which a thread waits until its mailbox has a message.
pub struct Listener {
    socket: UnixStream,
    buffer: Vec<u8>,
}

impl Listener {
    /// Takes the socket over into the current runtime.
    pub fn new(socket: StdStream) -> io::Result<Listener> {
        socket.set_nonblocking(monoio::utils::is_legacy())?;
        Ok(Listener { socket: UnixStream::from_std(socket)?, buffer: Vec::with_capacity(16) })
    }

    /// Waits for a wake-up; false when every sender is gone.
    pub async fn heard(&mut self) -> bool {
        let buffer = std::mem::take(&mut self.buffer);
        let (read, mut buffer) = self.socket.read(buffer).await;
        buffer.clear();
        self.buffer = buffer;
        matches!(read, Ok(bytes) if bytes > 0)
    }
}

/// Hands every message to `receive` until the writers are gone or `receive` returns false.
pub async fn listen<T>(
    socket: StdStream,
    inbox: Inbox<T>,
    mut receive: impl FnMut(T) -> bool,
) -> io::Result<()> {
    let mut listener = Listener::new(socket)?;
    while listener.heard().await {
        inbox.clear_bell();
        while let Some(message) = inbox.take() {
            if !receive(message) {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Runs `work` to completion. If `alarm` fires first, `expire` is called once and should make the
/// work fail. The work is still awaited, so an I/O operation in progress is never dropped.
pub async fn with_alarm<W: Future>(
    work: W,
    alarm: impl Future<Output = ()>,
    expire: impl FnOnce(),
) -> W::Output {
    let mut work = pin!(work);
    let mut alarm = pin!(alarm);
    let mut expire = Some(expire);
    std::future::poll_fn(|cx: &mut Context<'_>| {
        if let Poll::Ready(output) = work.as_mut().poll(cx) {
            return Poll::Ready(output);
        }
        if let Some(expire) = expire.take_if(|_| alarm.as_mut().poll(cx).is_ready()) {
            expire();
            return work.as_mut().poll(cx);
        }
        Poll::Pending
    })
    .await
}

/// Lets the other tasks of the thread run.
pub(crate) async fn yield_once() {
    let mut yielded = false;
    std::future::poll_fn(|cx| {
        if yielded {
            return Poll::Ready(());
        }
        yielded = true;
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
