//! What the threads of a gateway count, for its metrics, its limits and its liveness.

use std::sync::atomic::{AtomicU64, Ordering};

use super::handshake::Refusal;

/// A number that any thread may read or change.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns the new value.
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

/// Why a gateway has reset a connection that both of its peers wanted to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResetCause {
    /// No login was accepted within `--login-timeout`.
    LoginTimeout,
    /// Newer connections needed its place, or `--max-connections` was reached during its login.
    Crowded,
    /// The client sent a damaged block, or one that needs a login.
    BadInput,
    /// The thread did not run for so long that the daemon may have given up its requests.
    Stalled,
}

impl ResetCause {
    pub const ALL: [ResetCause; 4] =
        [ResetCause::LoginTimeout, ResetCause::Crowded, ResetCause::BadInput, ResetCause::Stalled];

    /// The label in metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            ResetCause::LoginTimeout => "login_timeout",
            ResetCause::Crowded => "crowded",
            ResetCause::BadInput => "bad_input",
            ResetCause::Stalled => "stalled",
        }
    }
}

/// The bytes of one direction.
#[derive(Debug, Default)]
pub(crate) struct ByteCounters {
    /// Between the gateway and the nodes.
    pub original: Counter,
    /// Between the gateway and the daemons, without TLS and TCP.
    pub packed: Counter,
}

/// The counters of one thread. The alignment keeps two threads off the same cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ShardCounters {
    /// Open connections from daemons, whether or not they are logged in.
    pub connections: Counter,
    pub requests: ByteCounters,
    pub replies: ByteCounters,
    pub packing_micros: Counter,
    /// The milliseconds from the gateway's start to the latest turn of the thread's timer.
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

/// The counters of a gateway.
#[derive(Debug)]
pub(crate) struct GatewayCounters {
    /// The connections that count towards `max_connections`.
    pub logged_in: Counter,
    pub max_connections: u64,
    pub shards: Vec<ShardCounters>,
}

impl GatewayCounters {
    pub fn new(shards: usize, max_connections: u64) -> GatewayCounters {
        let shards = (0..shards).map(|_| ShardCounters::default()).collect();
        GatewayCounters { logged_in: Counter::default(), max_connections, shards }
    }

    /// One counter, added up over the threads.
    pub fn sum(&self, counter: impl Fn(&ShardCounters) -> &Counter) -> u64 {
        self.shards.iter().map(|shard| counter(shard).value()).sum()
    }
}
