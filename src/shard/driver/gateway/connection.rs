//! The state of one connection through a gateway, and the two ways in which it ends.
//!
//! A *reset* ends both sockets at once, and the kernel drops what they have not sent. So a request
//! that the daemon has given up cannot reach the node later. A *close* resets only the node's
//! socket, and lets the daemon read what it was sent, such as a refusal or an eviction.

use std::cell::{Cell, RefCell};
use std::net::{Shutdown, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Shard;
use crate::gateway::counters::ResetCause;
use crate::gateway::gate::RequestGate;
use crate::shard::driver::dial::ConnTask;
use crate::shard::driver::socket::{has_ended, with_socket};

/// How long a daemon has to read the last bytes, and how long a stop waits for replies.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A daemon's socket and the node's socket that belongs to it.
pub(super) struct Connection {
    pub shard: Rc<Shard>,
    pub peer: SocketAddr,
    pub daemon: ConnTask<()>,
    pub node: ConnTask<()>,
    pub gate: RefCell<RequestGate>,
    /// A write waits for the node, so no read would notice the end of the daemon's socket.
    pub is_waiting_for_node: Cell<bool>,
    /// The gate has seen replies that the daemon's socket has not taken yet.
    pub is_writing_replies: Cell<bool>,
    /// It counts towards `--max-connections`.
    is_counted: Cell<bool>,
    accepted_at: Instant,
    /// When a connection that is closing or stopping is reset.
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

    /// Whether it is open without an accepted login.
    pub fn is_stranger(&self) -> bool {
        !self.is_counted.get() && !self.daemon.is_ending()
    }

    /// Takes the node's next bytes, which may accept the login.
    pub fn observe_replies(&self, bytes: &[u8]) {
        self.gate.borrow_mut().observe_replies(bytes);
        if self.gate.borrow().is_logged_in() && !self.is_counted.replace(true) {
            let counters = &self.shard.common.counters;
            if counters.logged_in.add(1) > counters.max_connections {
                self.reset_for(ResetCause::Crowded, "--max-connections was reached meanwhile");
            }
        }
    }

    /// Whether the daemon still waits for its requests. If not, the connection is reset.
    pub fn confirm_daemon_waits(&self) -> bool {
        if self.shard.has_stalled() {
            self.reset_after_stall();
        } else if self.daemon.fd().is_none_or(has_ended) {
            self.reset();
        }
        !self.daemon.is_ending()
    }

    pub fn reset(&self) {
        self.node.fail(());
        self.daemon.fail(());
    }

    /// A reset that the gateway has chosen, which the operator should know of.
    pub fn reset_for(&self, cause: ResetCause, why: &str) {
        if !self.daemon.is_ending() {
            self.shard.counters().resets(cause).add(1);
            let (peer, cause) = (self.peer, cause.as_str());
            tracing::warn!(%peer, cause, why, "a connection is reset");
            self.reset();
        }
    }

    pub fn reset_after_stall(&self) {
        let why = "the shard was stalled, so the daemon may have given up its requests";
        self.reset_for(ResetCause::Stalled, why);
    }

    /// The daemon ends the connection once it has read everything. Until then its socket must be
    /// read, because closing a socket with unread bytes would drop the unsent ones.
    pub fn close(&self) {
        if !self.node.is_ending() {
            self.node.fail(());
            self.set_deadline(Instant::now());
            // It fails only for a socket that has ended already.
            let end_writing = |fd| with_socket(fd, |socket| socket.shutdown(Shutdown::Write).ok());
            self.daemon.fd().and_then(end_writing);
        }
    }

    /// Applies the time limits, and a request to stop.
    pub fn tick(&self, now: Instant) {
        let login_timeout = self.shard.options().login_timeout;
        if self.is_waiting_for_node.get() {
            self.confirm_daemon_waits();
        }
        if self.deadline.get().is_some_and(|deadline| now >= deadline) {
            self.reset();
        } else if self.is_stranger() && now - self.accepted_at >= login_timeout {
            let why = format!("Iggy has accepted no login within {login_timeout:?}");
            self.reset_for(ResetCause::LoginTimeout, &why);
        } else if self.shard.is_stopping() {
            self.set_deadline(now);
            if self.is_stranger() {
                self.reset();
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
