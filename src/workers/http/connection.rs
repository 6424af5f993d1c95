//! Enforces the timeouts of one webhook connection. A connection is always in one phase, such as
//! reading headers or waiting for acks, and each phase has a deadline.
//!
//! A connection has a single timer. Entering a new phase only updates the deadline, and the timer
//! is set again if it fires before that deadline. A busy connection therefore needs no timer
//! operation for each request.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::config::http::listener::ListenerPlan;

/// What a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPhase {
    /// The TLS handshake, or the rest of a request's headers.
    Head,
    /// The body, or the memory for it.
    Body,
    /// The acks of the request's messages.
    Submitted,
    /// Room in the socket for the reply.
    Replying,
    /// The next request.
    Idle,
}

pub(super) struct WebhookConnection {
    /// The phase, and when it began.
    phase: Cell<(ConnectionPhase, Instant)>,
    timer: RefCell<Pin<Box<Sleep>>>,
    header_timeout: Duration,
    idle_timeout: Duration,
}

impl WebhookConnection {
    pub fn new(plan: &ListenerPlan) -> WebhookConnection {
        WebhookConnection {
            phase: Cell::new((ConnectionPhase::Head, Instant::now())),
            timer: RefCell::new(Box::pin(sleep(plan.header_timeout))),
            header_timeout: plan.header_timeout,
            idle_timeout: plan.idle_timeout,
        }
    }

    /// The phase, and when it began.
    pub fn phase(&self) -> (ConnectionPhase, Instant) {
        self.phase.get()
    }

    /// Begins a phase, and returns the time.
    pub fn enter(&self, phase: ConnectionPhase) -> Instant {
        let now = Instant::now();
        self.phase.set((phase, now));
        now
    }

    /// Runs `work` until the connection stays too long in a phase between two requests. The
    /// handler of a request sets its own deadlines with [`WebhookConnection::until`].
    pub async fn supervise<F: Future>(&self, work: F) -> Option<F::Output> {
        let deadline = || match self.phase() {
            (ConnectionPhase::Head | ConnectionPhase::Replying, since) => {
                Some(since + self.header_timeout)
            }
            (ConnectionPhase::Idle, since) => Some(since + self.idle_timeout),
            (ConnectionPhase::Body | ConnectionPhase::Submitted, _) => None,
        };
        self.race(deadline, work).await
    }

    /// Runs `work` until `deadline`. Only the task of this connection may call it.
    pub async fn until<F: Future>(&self, deadline: Instant, work: F) -> Option<F::Output> {
        self.race(|| Some(deadline), work).await
    }

    async fn race<F: Future>(
        &self,
        deadline: impl Fn() -> Option<Instant>,
        work: F,
    ) -> Option<F::Output> {
        let mut work = pin!(work);
        poll_fn(|cx| match (work.as_mut().poll(cx), deadline()) {
            (Poll::Ready(output), _) => Poll::Ready(Some(output)),
            (Poll::Pending, Some(deadline)) => self.poll_timer(deadline, cx).map(|()| None),
            (Poll::Pending, None) => Poll::Pending,
        })
        .await
    }

    fn poll_timer(&self, deadline: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let mut timer = self.timer.borrow_mut();
        if deadline < timer.deadline() {
            timer.as_mut().reset(deadline);
        }
        loop {
            ready!(timer.as_mut().poll(cx));
            if timer.deadline() == deadline {
                return Poll::Ready(());
            }
            timer.as_mut().reset(deadline);
        }
    }
}

/// A stream that tells its connection when a request begins and when a reply is written.
pub(super) struct Observed<'c, S> {
    pub stream: S,
    pub connection: &'c WebhookConnection,
}

impl<S: AsyncRead + Unpin> AsyncRead for Observed<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if self.connection.phase().0 == ConnectionPhase::Idle {
            self.connection.enter(ConnectionPhase::Head);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Observed<'_, S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        if let (ConnectionPhase::Replying, since) = self.connection.phase() {
            self.connection.phase.set((ConnectionPhase::Idle, since));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
