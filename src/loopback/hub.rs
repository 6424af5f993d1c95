//! Shares one `Core` among the nodes of a simulated cluster, and delivers the replies that become
//! due later than their request, such as the reply to a long poll after an append.
//!
//! A thread that releases the core's lock first queues any such replies. Each connection's own
//! writer thread then sends them, so a client that reads slowly delays no other client.
#![allow(clippy::disallowed_methods)] // the broker's front owns sockets, threads and the clock

use std::collections::HashMap;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use super::core::{Core, Effect};
use super::outbox::{Link, lock, wait};
use super::server::unix_micros;

#[derive(Debug)]
pub(super) struct Hub {
    core: Mutex<Core>,
    /// The connections of all nodes. Locked after the core.
    links: Mutex<HashMap<u64, Arc<Link>>>,
    /// When the timer threads wake up next. Changed under the core's lock.
    armed: AtomicU64,
    rearm: Condvar,
}

/// The locked core.
pub(crate) struct CoreGuard<'a> {
    hub: &'a Hub,
    core: MutexGuard<'a, Core>,
}

impl Hub {
    pub(super) fn new(core: Core) -> Arc<Hub> {
        Arc::new(Hub {
            core: Mutex::new(core),
            links: Mutex::default(),
            armed: AtomicU64::new(u64::MAX),
            rearm: Condvar::new(),
        })
    }

    pub(super) fn lock(&self) -> CoreGuard<'_> {
        CoreGuard { hub: self, core: lock(&self.core) }
    }

    /// Opens a connection to a node and returns its transport id.
    pub(super) fn connect(&self, node: usize, peer: String, link: &Arc<Link>) -> u64 {
        let id = self.lock().connect_to(node, peer);
        lock(&self.links).insert(id, Arc::clone(link));
        id
    }

    pub(super) fn disconnect(&self, connection: u64) {
        self.lock().disconnect(connection);
        lock(&self.links).remove(&connection);
    }

    /// The body of a timer thread: serves deadlines until `ending` is set and [`Hub::wake_timers`]
    /// is called.
    pub(super) fn run_timer(&self, ending: &AtomicBool) {
        let mut core = lock(&self.core);
        while !ending.load(Ordering::Acquire) {
            self.queue_replies(&mut core);
            let deadline = core.next_deadline();
            self.armed.store(deadline.unwrap_or(u64::MAX), Ordering::Relaxed);
            let left = deadline.map(|due| Duration::from_micros(due.saturating_sub(unix_micros())));
            core = wait(&self.rearm, core, left.and_then(|left| Instant::now().checked_add(left)));
        }
    }

    pub(super) fn wake_timers(&self) {
        drop(lock(&self.core));
        self.rearm.notify_all();
    }

    fn queue_replies(&self, core: &mut Core) {
        for (connection, effect) in core.poll_effects(unix_micros()) {
            let links = lock(&self.links);
            let Some(link) = links.get(&connection) else { continue };
            match effect {
                Effect::Reply(frame, delivery) => link.queue(frame, delivery),
                Effect::Close | Effect::LateAppend(..) => link.close(),
            }
        }
    }
}

impl Drop for CoreGuard<'_> {
    fn drop(&mut self) {
        if !self.core.speaks_0_10() || std::thread::panicking() {
            return;
        }
        self.hub.queue_replies(&mut self.core);
        let deadline = self.core.next_deadline().unwrap_or(u64::MAX);
        if deadline < self.hub.armed.fetch_min(deadline, Ordering::Relaxed) {
            self.hub.rearm.notify_all();
        }
    }
}

impl Deref for CoreGuard<'_> {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}

impl DerefMut for CoreGuard<'_> {
    fn deref_mut(&mut self) -> &mut Core {
        &mut self.core
    }
}
