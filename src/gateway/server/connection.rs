//! The state and the time limits of one connection through a gateway, which consists of a socket
//! from the daemon and a socket to the node. The connection can end in two ways.
//!
//! A *reset* aborts both sockets at once, and the kernel discards their unsent data. This ensures
//! that a request which the daemon has abandoned cannot reach the node later. A *close* aborts only
//! the node's socket, and lets the daemon read what was already sent to it, such as a refusal or
//! Iggy's notice that the session has ended.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::{Shard, report_reset};
use crate::gateway::counters::ResetCause;
use crate::gateway::gate::RequestGate;
use crate::net::dial::ConnTask;
use crate::net::socket::{has_ended, with_socket};

/// How long a daemon may take to read the last bytes of a closing connection, and how long a
/// shutdown waits for outstanding replies. After that, the connection is reset.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A socket from a daemon, together with the socket that the gateway has opened to the node for it.
pub(super) struct Connection {
    pub shard: Rc<Shard>,
    pub peer: SocketAddr,
    pub daemon: ConnTask<()>,
    pub node: ConnTask<()>,
    pub gate: RefCell<RequestGate>,
    /// Whether a write to the node is blocked. Nothing reads the daemon's socket meanwhile, so the
    /// timer must check whether the daemon has given up.
    pub is_waiting_for_node: Cell<bool>,
    /// Whether replies are still being written to the daemon. The gate already counts their
    /// requests as answered, but the connection must not be closed yet.
    pub is_writing_replies: Cell<bool>,
    /// Whether the connection has logged in, and therefore counts towards `--max-connections`.
    is_counted: Cell<bool>,
    accepted_at: Instant,
    /// The time at which the connection is reset if it is still open. It is set when the connection
    /// begins to close or the gateway begins to stop.
    deadline: Cell<Option<Instant>>,
}

impl Connection {
    pub fn new(shard: Rc<Shard>, peer: SocketAddr) -> Connection {
        Connection {
            shard,
            peer,
            daemon: ConnTask::new(),
            node: ConnTask::new(),
            gate: RefCell::new(RequestGate::new()),
            is_waiting_for_node: Cell::new(false),
            is_writing_replies: Cell::new(false),
            is_counted: Cell::new(false),
            accepted_at: Instant::now(),
            deadline: Cell::new(None),
        }
    }

    /// Whether the connection is open and Iggy has not accepted a login on it yet.
    pub fn is_stranger(&self) -> bool {
        !self.is_counted.get() && !self.daemon.is_ending()
    }

    /// Examines the next bytes from the node. If they accept the login, the connection starts to
    /// count towards `--max-connections`, and is reset if it exceeds that limit.
    pub fn observe_replies(&self, bytes: &[u8]) {
        self.gate.borrow_mut().observe_replies(bytes);
        if self.gate.borrow().is_logged_in() && !self.is_counted.replace(true) {
            let counters = &self.shard.common.counters;
            if counters.logged_in.add(1) > counters.max_connections {
                self.reset_for(ResetCause::Crowded, "--max-connections was reached meanwhile");
            }
        }
    }

    /// Returns whether the daemon still waits for the replies to its requests. If it has given up,
    /// or may have done so during a stall of this thread, the connection is reset.
    pub fn confirm_daemon_waits(&self) -> bool {
        if self.shard.has_stalled() {
            self.reset_after_stall();
        } else if self.daemon.fd().is_none_or(has_ended) {
            self.reset();
        }
        !self.daemon.is_ending()
    }

    /// Resets the connection without a report, which is right only if the daemon has ended it.
    pub fn reset(&self) {
        self.node.fail(());
        self.daemon.fail(());
    }

    /// Resets the connection on the gateway's own initiative, and reports the cause to the operator
    /// in the log and the metrics.
    pub fn reset_for(&self, cause: ResetCause, why: &str) {
        if !self.daemon.is_ending() {
            report_reset(self.shard.counters(), self.peer, cause, why);
            self.reset();
        }
    }

    /// Resets the connection after a read or a write on the daemon's socket has failed.
    pub fn reset_after_link_error(&self, error: &io::Error) {
        match error.kind() {
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => self.reset(),
            io::ErrorKind::InvalidData => self.reset_for(ResetCause::BadInput, &error.to_string()),
            _ => self.reset_for(ResetCause::LinkFailed, &format!("the link has failed: {error}")),
        }
    }

    pub fn reset_after_stall(&self) {
        let why = "the shard was stalled, so the daemon may have given up its requests";
        self.reset_for(ResetCause::Stalled, why);
    }

    /// Closes the connection gracefully: aborts the node's socket, and shuts down writing on the
    /// daemon's socket. The daemon closes its end once it has read everything. Until then the
    /// gateway must keep reading, because closing a socket that has unread data makes the kernel
    /// discard the unsent data too.
    pub fn close(&self) {
        if !self.node.is_ending() {
            self.node.fail(());
            self.set_deadline(Instant::now());
            // The error is ignored, because the shutdown fails only if the socket has already
            // ended.
            let end_writing = |fd| with_socket(fd, |socket| socket.shutdown(Shutdown::Write).ok());
            self.daemon.fd().and_then(end_writing);
        }
    }

    /// Enforces the connection's time limits. While the gateway is stopping, it also closes the
    /// connection as soon as no reply is outstanding. The thread's timer calls this regularly.
    pub fn tick(&self, now: Instant) {
        let login_timeout = self.shard.options().login_timeout;
        if self.is_waiting_for_node.get() {
            self.confirm_daemon_waits();
        }
        if self.deadline.get().is_some_and(|deadline| now >= deadline) {
            let is_stopping = self.shard.is_stopping();
            let cause = if is_stopping { ResetCause::Stopping } else { ResetCause::CloseTimeout };
            self.reset_for(cause, &format!("it has not ended within {CLOSE_TIMEOUT:?}"));
        } else if self.is_stranger() && now - self.accepted_at >= login_timeout {
            let why = format!("Iggy has accepted no login within {login_timeout:?}");
            self.reset_for(ResetCause::LoginTimeout, &why);
        } else if self.shard.is_stopping() {
            self.set_deadline(now);
            if self.is_stranger() {
                self.reset_for(ResetCause::Stopping, "it has not logged in yet");
            } else if self.gate.borrow().is_idle() && !self.is_writing_replies.get() {
                self.close();
            }
        }
    }

    fn set_deadline(&self, now: Instant) {
        self.deadline.set(self.deadline.get().or(Some(now + CLOSE_TIMEOUT)));
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shard.counters().connections.decrement();
        if self.is_counted.get() {
            self.shard.common.counters.logged_in.decrement();
        }
    }
}
