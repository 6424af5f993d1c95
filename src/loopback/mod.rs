//! An Iggy broker that runs inside this process, for tests, benchmarks and the demo. It can inject
//! faults, and the official SDK can connect to it.
//!
//! ```text
//! TCP ── server (threads, sockets, clock) ──▶ core (sessions, catalogue, faults) ──▶ log (records)
//!                 ▲                             ▲
//!                 └────────── Control ──────────┘   named faults, direct writes, restart, pause
//! ```
//!
//! All data is in memory, behind one lock. The nodes of a cluster ([`Nodes`]) share it until one is
//! cut off, and gets a copy. The core does no I/O, and gets the time as an argument. The broker
//! contains no client logic and writes nothing to disk. To simulate a crash, a test says how much
//! data the restart loses ([`Restart`]). It speaks the protocol of one [`ServerVersion`] at a time.

mod answer;
mod arrivals;
mod batches;
pub mod catalog;
mod control;
pub mod core;
pub mod faults;
pub mod frame;
mod groups;
mod hashing;
mod hub;
mod in_process;
mod inbound;
pub mod log;
mod messages;
mod metadata;
pub mod nodes;
mod options;
mod outbox;
mod producer;
mod query;
mod replicas;
mod server;
mod session;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod transport;
mod users;
mod v0_10;
mod v0_8;
mod version;

pub use iggy_binary_protocol::EvictionReason;

pub use self::arrivals::{Acked, Arrival, Tally};
pub use self::batches::{Message, StoredMessage};
pub use self::catalog::Counters;
pub use self::control::{Control, ControlError, Restart};
pub use self::core::{Flavour, ServerOptions};
pub use self::faults::{AppliedFault, Fault, FaultId, Op, Scope, Times};
pub use self::in_process::InProcessBroker;
pub use self::log::Crash;
pub use self::messages::LateSend;
pub use self::nodes::Nodes;
pub use self::producer::Producer;
pub use self::server::Server;
pub use self::v0_8::OldBehaviour;
pub use self::v0_10::Behaviour;
pub use self::version::ServerVersion;
