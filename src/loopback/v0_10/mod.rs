//! Makes the broker speak protocol 0.12.2, as server 0.10 does. The metadata, the logs and the
//! faults are shared with the 0.9 broker, and this module holds only what differs.
//!
//! A request to a partition is checked in this order, with the error codes in parentheses: session
//! (30), minimum metadata op (58), names, permission, batch, primary (89), incarnation (87), write
//! in flight (57, 58), request number (85), producer (92 to 94).
//!
//! Long polls (parked reads) and commits that a test holds back are answered later. The code that
//! drives a [`Core`] must therefore call [`Core::poll_effects`] after every change to it, and at
//! [`Core::next_deadline`].
//!
//! An update of options (operation 150) can only set those of a topic. Other updates, and the list
//! of metadata changes (code 17), are refused with error 5.

mod behaviour;
mod dispatch;
mod layout;
mod login;
mod parked;
mod reads;
mod request;
mod sessions;
#[cfg(test)]
mod tests;
mod writers;
mod writes;

pub use self::behaviour::Behaviour;
pub(super) use self::layout::POLL_HEAD;
pub(super) use self::request::{Context, Read};
pub(super) use self::writers::Writers;
pub(super) use self::writes::Admitted;
use super::answer::Call;
use super::core::{Core, Effect};
use super::messages::{LateSend, Target};

/// Protocol 0.12.2, packed. The login gate accepts no other.
pub(super) const PROTOCOL: u32 = 0x3002;

// Command codes that 0.9 does not have.
pub(super) const BIND: u32 = 15;
const METADATA_CHANGES: u32 = 17;
pub(super) const ROUTE: u32 = 105;
pub(super) const DEFERRED_POLL: u32 = 106;
const CANCEL: u32 = 108;
pub(super) const FETCH: u32 = 109;

// Error codes.
const SESSION_GONE: u32 = 30;
const OUTCOME_UNKNOWN: u32 = 57;
const REQUEST_TOO_OLD: u32 = 85;
const OTHER_INCARNATION: u32 = 87;
const NOT_PRIMARY: u32 = 89;
const TOO_MANY_PARKED: u32 = 90;
const SESSION_MISMATCH: u32 = 14001;

/// The part of the broker's state that only this protocol has.
#[derive(Debug, Default)]
pub(super) struct State {
    behaviour: Behaviour,
    sessions: sessions::Sessions,
    parked: parked::Parked,
    /// Sends that were admitted while commits are held.
    held: Vec<(Call, LateSend)>,
    /// The view of the nodes that the parked reads were last checked against.
    view: u32,
}

impl State {
    /// A partition changed: its parked reads are checked again.
    pub(super) fn wake(&mut self, target: Target) {
        self.parked.wake(target);
    }

    /// Any partition may have changed.
    pub(super) fn wake_all(&mut self) {
        self.parked.wake_all();
    }

    pub(super) fn disconnect(&mut self, connection: u64) {
        self.parked.remove_connection(connection);
    }

    pub(super) fn reorders_reads(&self) -> bool {
        self.behaviour.reorder_reads
    }
}

impl Core {
    /// The limits and switches of server 0.10.
    pub fn behaviour(&mut self) -> &mut Behaviour {
        &mut self.v0_10.behaviour
    }

    /// Replies that became due since the last call, each with its connection. Always empty on 0.9.
    pub fn poll_effects(&mut self, now: u64) -> Vec<(u64, Effect)> {
        let mut effects = Vec::new();
        self.expire_leases(now);
        self.commit_held(now, &mut effects);
        if std::mem::replace(&mut self.v0_10.view, self.nodes.view()) != self.nodes.view() {
            self.v0_10.wake_all();
        }
        self.answer_parked(now, &mut effects);
        effects
    }

    /// When [`Core::poll_effects`] is due without a request: a wait or a lease may end then.
    pub fn next_deadline(&self) -> Option<u64> {
        let lease = self.v0_10.sessions.next_expiry(self.v0_10.behaviour.lease);
        [lease, self.v0_10.parked.next_deadline()].into_iter().flatten().min()
    }

    /// Sessions that have not ended. On 0.10 they outlive their connections.
    pub fn open_sessions(&self) -> usize {
        self.sessions.len() + self.v0_10.sessions.len()
    }

    /// Reads that wait for messages.
    pub fn parked_reads(&self) -> usize {
        self.v0_10.parked.len()
    }

    /// Sends that wait for [`Behaviour::hold_commits`] to end.
    pub fn held_commits(&self) -> usize {
        self.v0_10.held.len()
    }
}

/// A duration in the unit of the core's clock.
fn micros(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
