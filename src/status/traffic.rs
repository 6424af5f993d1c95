//! The bytes that the daemon has exchanged with each Iggy cluster.

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::Arc;

/// By the cluster's key in `[clusters]`.
pub(crate) type TrafficByCluster = BTreeMap<Arc<str>, ClusterTraffic>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterTraffic {
    /// The payload of TCP, as the kernel counts it: after TLS and a gateway's compression, and
    /// without the headers of packets. What we send includes retransmissions.
    pub sent: u64,
    pub received: u64,
    /// The same requests and replies as Iggy's frames, in both directions together.
    pub uncompressed: u64,
}

impl AddAssign for ClusterTraffic {
    fn add_assign(&mut self, other: ClusterTraffic) {
        self.sent += other.sent;
        self.received += other.received;
        self.uncompressed += other.uncompressed;
    }
}
