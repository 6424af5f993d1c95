//! The counters that the threads of a gateway share. They supply the metrics, enforce
//! `--max-connections`, and let `/livez` detect a thread that is stuck.

use std::sync::atomic::{AtomicU64, Ordering};

use super::handshake::Refusal;

/// An atomic counter or gauge, which any thread may read or change.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Adds `amount`, and returns the new value.
    pub fn add(&self, amount: usize) -> u64 {
        self.0.fetch_add(amount as u64, Ordering::Relaxed) + amount as u64
    }

    pub fn decrement(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }
}

/// Why a gateway has reset a connection that the daemon had not ended. A daemon ends every
/// connection with a reset of its own, which is not a fault and is not counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResetCause {
    /// Iggy did not accept a login on this connection within `--login-timeout`.
    LoginTimeout,
    /// The gateway had no room for the connection: too many others were waiting for a login or for
    /// a thread, or `--max-connections` was reached while this one logged in.
    Crowded,
    /// The client sent a damaged block, or sent something that is only allowed after a login.
    BadInput,
    /// The gateway's thread did not run for so long that the daemon may have timed out its
    /// requests, which must then not reach the node.
    Stalled,
    /// The node has reset its connection, or has not taken a request in time.
    NodeFailed,
    /// The connection to the daemon has timed out, or its TLS session has failed.
    LinkFailed,
    /// The TLS handshake with the daemon has failed.
    LinkTls,
    /// The daemon has not closed its end in time, after the gateway had closed the connection.
    CloseTimeout,
    /// The gateway is stopping, and the connection had not logged in or has not ended in time.
    Stopping,
}

impl ResetCause {
    pub const ALL: [ResetCause; 9] = [
        ResetCause::LoginTimeout,
        ResetCause::Crowded,
        ResetCause::BadInput,
        ResetCause::Stalled,
        ResetCause::NodeFailed,
        ResetCause::LinkFailed,
        ResetCause::LinkTls,
        ResetCause::CloseTimeout,
        ResetCause::Stopping,
    ];

    /// The name of this cause in metric labels and log lines.
    pub fn as_str(self) -> &'static str {
        match self {
            ResetCause::LoginTimeout => "login_timeout",
            ResetCause::Crowded => "crowded",
            ResetCause::BadInput => "bad_input",
            ResetCause::Stalled => "stalled",
            ResetCause::NodeFailed => "node_failed",
            ResetCause::LinkFailed => "link_failed",
            ResetCause::LinkTls => "link_tls",
            ResetCause::CloseTimeout => "close_timeout",
            ResetCause::Stopping => "stopping",
        }
    }
}

/// The traffic in one direction, counted both uncompressed and compressed.
#[derive(Debug, Default)]
pub(crate) struct ByteCounters {
    /// The uncompressed bytes, which travel between the gateway and the nodes.
    pub original: Counter,
    /// The bytes of the blocks that travel between the gateway and the daemons, not counting the
    /// overhead of TLS and TCP.
    pub packed: Counter,
}

/// The counters of one thread. The alignment keeps two threads off the same cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ShardCounters {
    /// The number of open connections from daemons, whether or not they have logged in.
    pub connections: Counter,
    pub requests: ByteCounters,
    pub replies: ByteCounters,
    pub packing_micros: Counter,
    /// When the thread's timer last fired, in milliseconds since the gateway started.
    pub ticked_at: Counter,
    refusals: [Counter; Refusal::ALL.len()],
    resets: [Counter; ResetCause::ALL.len()],
}

impl ShardCounters {
    pub fn refusals(&self, refusal: Refusal) -> &Counter {
        &self.refusals[refusal as usize - 1]
    }

    pub fn resets(&self, cause: ResetCause) -> &Counter {
        &self.resets[cause as usize]
    }
}

/// All counters of a gateway: those of the whole process, and one set for each thread.
#[derive(Debug)]
pub(crate) struct GatewayCounters {
    /// The number of connections that have logged in. Only these count towards `max_connections`.
    pub logged_in: Counter,
    pub max_connections: u64,
    pub shards: Vec<ShardCounters>,
}

impl GatewayCounters {
    pub fn new(shards: usize, max_connections: u64) -> GatewayCounters {
        let shards = (0..shards).map(|_| ShardCounters::default()).collect();
        GatewayCounters { logged_in: Counter::default(), max_connections, shards }
    }

    /// Returns the sum over all threads of the counter that `counter` selects.
    pub fn sum(&self, counter: impl Fn(&ShardCounters) -> &Counter) -> u64 {
        self.shards.iter().map(|shard| counter(shard).value()).sum()
    }
}
