//! Faults that a test can cause on the built-in broker and, through a relay, on a real server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tidegate::loopback::{AppliedFault, Control, Fault, Scope, Times};

use super::cluster::behind;
use super::relay::Relay;
use super::{Cluster, Pair, skipped};

/// Two clusters whose connections can fail.
pub struct Switches {
    pub pair: Pair,
    pub up: Switch,
    pub down: Switch,
}

/// The faults of one cluster. The methods are those of [`Control`].
pub enum Switch {
    BuiltIn(Control),
    Real(Relay),
}

impl Switches {
    /// As [`Pair::start`]. The address of a real server is that of its relay.
    pub fn start() -> Switches {
        let switched = |cluster: Arc<dyn Cluster>| match cluster.control().cloned() {
            Some(control) => (cluster, Switch::BuiltIn(control)),
            None => {
                let relay = Relay::to(&cluster.address());
                (behind(relay.address(), &*cluster), Switch::Real(relay))
            }
        };
        let pair = Pair::start();
        let (from, up) = switched(pair.up);
        let (to, down) = switched(pair.down);
        Switches { pair: Pair { up: from, down: to }, up, down }
    }
}

impl Switch {
    /// The broker, for a test that changes its logs. On a real server this prints a skip notice.
    pub fn built_in(&self, test: &str) -> Option<&Control> {
        let Switch::BuiltIn(control) = self else {
            skipped(test, "it changes a log as no request to a real server can");
            return None;
        };
        Some(control)
    }

    pub fn address(&self) -> SocketAddr {
        match self {
            Switch::BuiltIn(control) => control.address(),
            Switch::Real(relay) => relay.address(),
        }
    }

    pub fn stop(&self) {
        match self {
            Switch::BuiltIn(control) => control.stop(),
            Switch::Real(relay) => relay.stop(),
        }
    }

    pub fn start(&self) -> io::Result<()> {
        match self {
            Switch::BuiltIn(control) => control.start(),
            Switch::Real(relay) => relay.start(),
        }
    }

    pub fn disconnect_all(&self) {
        match self {
            Switch::BuiltIn(control) => control.disconnect_all(),
            Switch::Real(relay) => relay.cut(),
        }
    }

    pub fn limit_frames(&self, bytes: usize) {
        match self {
            Switch::BuiltIn(control) => control.limit_frames(bytes),
            Switch::Real(relay) => relay.state().frame_limit = bytes,
        }
    }

    pub fn fault(&self, fault: Fault, scope: Scope, times: Times) {
        match self {
            Switch::BuiltIn(control) => _ = control.fault(fault, scope, times),
            Switch::Real(relay) => _ = relay.state().faults.set(fault, scope, times),
        }
    }

    pub fn clear_all(&self) {
        match self {
            Switch::BuiltIn(control) => control.clear_all(),
            Switch::Real(relay) => relay.state().faults.clear_all(),
        }
    }

    pub fn applied_faults(&self) -> Vec<AppliedFault> {
        match self {
            Switch::BuiltIn(control) => control.applied_faults(),
            Switch::Real(relay) => relay.state().faults.log(),
        }
    }

    pub fn held(&self) -> usize {
        match self {
            Switch::BuiltIn(control) => control.held(),
            Switch::Real(relay) => relay.state().held,
        }
    }

    pub fn fault_once(&self, fault: Fault, scope: Scope) {
        self.fault(fault, scope, Times::Next(1));
    }
}
