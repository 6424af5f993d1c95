//! The settings of a simulated 0.10 server: its limits, and switches that make it give unusual
//! answers which a client must be able to handle.

use std::time::Duration;

/// How a 0.10 broker behaves. The defaults are those of the server, without any fault.
#[derive(Clone, Debug)]
pub struct Behaviour {
    /// Silence after which a session ends.
    pub lease: Duration,
    /// Sessions of the cluster. A further login gets 58.
    pub sessions: usize,
    /// Sessions that write to one partition. A further writer gets 58.
    pub writers_per_partition: usize,
    /// Parked reads of one session. Any further deferred poll or fetch gets 90, even one that
    /// would not wait.
    pub parked_per_session: usize,
    /// Parked reads of the cluster. A further one gets 90.
    pub parked: usize,
    /// Longer waits are cut to this.
    pub longest_wait: Duration,
    /// Larger `max_bytes` are cut to this.
    pub largest_reply: u64,
    /// The answer to a producer's batch that another session has in flight: 57 or 58.
    pub uncommitted_duplicate: u32,
    /// Sends are admitted, and are committed and answered only when this is switched off again.
    pub hold_commits: bool,
    /// So many of the next polls (100, 106) get status 0 with an all-zero context.
    pub zero_context_polls: u32,
    /// A fetch (109) omits partitions without messages even when its wait ends. A fetch that
    /// returns messages always omits them. On by default.
    pub omit_empty_sections: bool,
    /// A cancelled read gets a reply.
    pub answer_cancelled: bool,
    /// Replies to reads with an odd request number are delayed, so that later ones overtake them.
    /// On by default.
    pub reorder_reads: bool,
}

impl Default for Behaviour {
    fn default() -> Behaviour {
        Behaviour {
            lease: Duration::from_secs(36),
            sessions: 8192,
            writers_per_partition: 4096,
            parked_per_session: 64,
            parked: 1024,
            longest_wait: Duration::from_secs(30),
            largest_reply: 16 << 20,
            uncommitted_duplicate: super::OUTCOME_UNKNOWN,
            hold_commits: false,
            zero_context_polls: 0,
            omit_empty_sections: true,
            answer_cancelled: false,
            reorder_reads: true,
        }
    }
}
