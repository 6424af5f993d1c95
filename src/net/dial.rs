//! The part of a connection that is the same for every protocol: name resolution, connecting, the
//! connect timeout, and ending the connection from outside its task.
//!
//! A protocol's login decides which addresses to try, what to send (TLS included) and how to word
//! its errors, whose type is `E` here. No I/O operation is dropped while it is in flight: a timeout
//! or a failure resets the socket, and the operation then ends by itself ([`socket`]).

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use monoio::net::TcpStream;

use super::access::Access;
use super::resolve::{Answer, Resolver};
use super::socket::{self, SocketOptions, Target};
use crate::config::ClusterPlan;
use crate::os::wake::with_alarm;

/// Socket addresses tried for one host name.
const MAX_RESOLVED: usize = 8;

/// Lets the rest of the thread wake or end the task that runs a connection.
pub(crate) struct ConnTask<E> {
    waker: RefCell<Option<Waker>>,
    /// Set while the socket is open.
    fd: Cell<Option<RawFd>>,
    cause: RefCell<Option<E>>,
}

impl<E: Clone> ConnTask<E> {
    pub fn new() -> ConnTask<E> {
        ConnTask { waker: RefCell::default(), fd: Cell::default(), cause: RefCell::default() }
    }

    /// Ends the connection with a reset. The first cause is kept.
    pub fn fail(&self, cause: E) {
        self.set_cause(cause);
        self.abort_socket();
        self.wake();
    }

    /// Marks the connection as ending, without touching the socket. The first cause is kept.
    pub fn set_cause(&self, cause: E) {
        self.cause.borrow_mut().get_or_insert(cause);
    }

    /// Why the connection is ending, if it is.
    pub fn cause(&self) -> Option<E> {
        self.cause.borrow().clone()
    }

    pub fn is_ending(&self) -> bool {
        self.cause.borrow().is_some()
    }

    /// Makes the calling task the one that [`ConnTask::wake`] wakes.
    pub async fn run_here(&self) {
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        self.waker.replace(Some(waker));
    }

    pub fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }

    /// The socket, while it is open.
    pub fn fd(&self) -> Option<RawFd> {
        self.fd.get()
    }

    /// Makes an accepted stream the socket of this task.
    pub fn adopt(&self, stream: &TcpStream) {
        self.fd.set(Some(stream.as_raw_fd()));
    }

    /// Closes the stream that [`Attempt::connect`] returned, or that was adopted.
    pub fn close(&self, stream: TcpStream) {
        self.fd.set(None);
        socket::close(stream);
    }

    fn abort_socket(&self) {
        if let Some(fd) = self.fd.get() {
            socket::abort(fd);
        }
    }
}

/// One step towards a connection under a time limit: a name lookup, or connect and login.
pub(crate) struct Attempt<'a, E> {
    task: &'a ConnTask<E>,
    started: Instant,
    expired: Cell<bool>,
}

impl<'a, E: Clone> Attempt<'a, E> {
    pub fn new(task: &'a ConnTask<E>) -> Attempt<'a, E> {
        Attempt { task, started: Instant::now(), expired: Cell::new(false) }
    }

    /// Runs `step` in the connection's task, and makes it fail after `limit`.
    pub async fn within<T>(&self, limit: Duration, step: impl Future<Output = T>) -> T {
        self.task.run_here().await;
        let expire = || {
            self.expired.set(true);
            self.task.abort_socket();
        };
        with_alarm(step, monoio::time::sleep(limit), expire).await
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// The text for the operator, if the time limit was hit.
    pub fn timeout(&self) -> Option<String> {
        let waited = self.elapsed();
        self.expired.get().then(|| format!("no connection and login within {waited:.1?}"))
    }

    /// The socket addresses of `host:port`, within `limit`.
    pub async fn resolve(&self, resolver: &Resolver, name: &str, limit: Duration) -> Answer {
        let mut found = self.within(limit, resolver.look_up(name, || self.is_abandoned())).await?;
        found.truncate(MAX_RESOLVED);
        Ok(found)
    }

    /// The current credentials and TLS settings of a cluster, within its `connect_timeout`.
    pub async fn access(&self, resolver: &Resolver, of: &ClusterPlan) -> Result<Access, String> {
        let access = self.within(of.connect_timeout, resolver.access(of, || self.is_abandoned()));
        access.await.map_err(|why| self.timeout().unwrap_or(why))
    }

    /// Has the files of a cluster read again, and waits for that within `limit`.
    pub async fn read_again(&self, resolver: &Resolver, cluster: &str, limit: Duration) {
        self.within(limit, resolver.read_again(cluster, || self.is_abandoned())).await;
    }

    /// Connects; to be called inside [`Attempt::within`].
    pub async fn connect(&self, to: &Target, options: &SocketOptions) -> io::Result<TcpStream> {
        let stream = socket::start_connect(to, options)?;
        self.task.fd.set(Some(stream.as_raw_fd()));
        match socket::finish_connect(&stream).await {
            Ok(()) if !self.is_abandoned() => Ok(stream),
            outcome => {
                self.task.close(stream);
                outcome.and(Err(io::ErrorKind::ConnectionAborted.into()))
            }
        }
    }

    fn is_abandoned(&self) -> bool {
        self.expired.get() || self.task.is_ending()
    }
}
