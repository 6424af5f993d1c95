//! Limits the number of open connections of a listener.
//!
//! When the pool is full, it closes the connection that has waited longest for its client, so idle
//! or slow clients cannot lock a sender out. It never closes a connection whose messages are being
//! delivered to Iggy.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use hashbrown::HashMap;
use tokio::task::AbortHandle;

use super::connection::{ConnectionPhase, WebhookConnection};

pub(super) struct ConnectionPool {
    capacity: usize,
    next_id: Cell<u64>,
    open: RefCell<HashMap<u64, (Rc<WebhookConnection>, AbortHandle)>>,
}

impl ConnectionPool {
    pub fn new(capacity: usize) -> Rc<ConnectionPool> {
        Rc::new(ConnectionPool { capacity, next_id: Cell::new(0), open: RefCell::default() })
    }

    /// Whether another connection fits, if need be after closing one.
    pub fn make_room(&self) -> bool {
        self.open.borrow().len() < self.capacity || self.close_oldest()
    }

    /// Closes the connection that has waited longest for its client; false if there is none.
    pub fn close_oldest(&self) -> bool {
        let mut open = self.open.borrow_mut();
        let waiting = open.iter().filter_map(|(id, (connection, _))| {
            let (phase, since) = connection.phase();
            (phase != ConnectionPhase::Submitted).then_some((since, *id))
        });
        let oldest = waiting.min().and_then(|(_, id)| open.remove(&id));
        oldest.map(|(_, task)| task.abort()).is_some()
    }

    /// Runs `serve` as the task of `connection`.
    pub fn spawn(self: &Rc<Self>, connection: Rc<WebhookConnection>, serve: impl Future + 'static) {
        let pool = self.clone();
        let id = self.next_id.replace(self.next_id.get() + 1);
        let task = tokio::task::spawn_local(async move {
            serve.await;
            pool.open.borrow_mut().remove(&id);
        });
        self.open.borrow_mut().insert(id, (connection, task.abort_handle()));
    }

    /// Whether a submitted request has no reply on the wire yet.
    pub fn owes_replies(&self) -> bool {
        let is_owed =
            |phase| matches!(phase, ConnectionPhase::Submitted | ConnectionPhase::Replying);
        self.open.borrow().values().any(|(connection, _)| is_owed(connection.phase().0))
    }
}
