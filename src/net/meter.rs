//! Reads the kernel's TCP counters for one socket to Iggy.
//!
//! The counters give the bytes on the wire, and show whether a slow link is still making progress.
//! A write completes as soon as its bytes are in the kernel's send buffer, and on a slow link that
//! buffer may need a minute to empty. The requests in it must not time out meanwhile.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

use super::tcp::TcpProgress;
use crate::net::counters::SocketProgress;
use crate::status::traffic::{ClusterTraffic, TrafficByCluster};
use crate::time::Millis;

/// How often the counters of a socket are read while it is in use.
pub(crate) const METER_INTERVAL: Duration = Duration::from_millis(500);
/// The capacity of the queue to the control thread.
const QUEUED_ENTRIES: usize = 1024;

/// Carries the traffic of every thread's sockets to the control thread. Clones share one queue.
#[derive(Clone)]
pub(crate) struct TrafficQueue {
    sender: Sender<(Arc<str>, ClusterTraffic)>,
    receiver: Receiver<(Arc<str>, ClusterTraffic)>,
}

impl Default for TrafficQueue {
    fn default() -> TrafficQueue {
        let (sender, receiver) = bounded(QUEUED_ENTRIES);
        TrafficQueue { sender, receiver }
    }
}

impl TrafficQueue {
    /// Adds what has been queued to `totals`.
    pub fn drain_into(&self, totals: &mut TrafficByCluster) {
        for (cluster, traffic) in self.receiver.try_iter().take(QUEUED_ENTRIES) {
            *totals.entry(cluster).or_default() += traffic;
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct SocketMeter {
    /// The counters as they were read last.
    seen: TcpProgress,
    /// The traffic that has not been sent to the control thread yet.
    unreported: ClusterTraffic,
    /// The peer has acknowledged everything that was written before this time.
    acked_before: Millis,
    /// The next value of `acked_before`, and the count of acknowledged bytes at which it becomes
    /// true.
    awaited: Option<(Millis, u64)>,
}

impl SocketMeter {
    /// Counts the uncompressed bytes of a frame that is sent or received.
    pub fn count_frame(&mut self, bytes: u64) {
        self.unreported.uncompressed += bytes;
    }

    /// Whether the kernel still holds unacknowledged bytes, so that the counters can change without
    /// a read or a write of ours.
    pub fn is_sending(&self) -> bool {
        self.seen.unacked > 0
    }

    /// Takes the kernel's counters, and returns what has moved since the previous call.
    pub fn handle_counters(&mut self, now: Millis, counters: TcpProgress) -> SocketProgress {
        let before = std::mem::replace(&mut self.seen, counters);
        self.unreported.sent += counters.sent.saturating_sub(before.sent);
        self.unreported.received += counters.received.saturating_sub(before.received);
        let ago = |millis: u64| Millis(now.0.saturating_sub(millis));
        let progress = SocketProgress {
            tcp_acked_at: (counters.acked > before.acked).then(|| ago(counters.millis_since_ack)),
            acked_bytes_written_since: self.acked_before,
            received_at: (counters.received > before.received)
                .then(|| ago(counters.millis_since_data)),
        };
        if counters.unacked == 0 {
            self.acked_before = now;
            self.awaited = None;
        } else {
            if let Some((time, _)) = self.awaited.take_if(|(_, bytes)| counters.acked >= *bytes) {
                self.acked_before = time;
            }
            self.awaited.get_or_insert((now, counters.acked + counters.unacked));
        }
        progress
    }

    /// Sends the counted traffic to the control thread. If the queue is full, the traffic is kept
    /// for the next call.
    pub fn report(&mut self, queue: &TrafficQueue, cluster: &Arc<str>) {
        if self.unreported != ClusterTraffic::default()
            && queue.sender.try_send((cluster.clone(), self.unreported)).is_ok()
        {
            self.unreported = ClusterTraffic::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_acks_for_a_requests_own_bytes_count_as_its_progress() {
        let mut meter = SocketMeter::default();
        let mut look = |now, acked, unacked| {
            let counters =
                TcpProgress { acked, unacked, millis_since_ack: 5, ..Default::default() };
            let progress = meter.handle_counters(Millis(now), counters);
            progress.tcp_acked_at.map(|at| (progress.acked_bytes_written_since.0, at.0))
        };
        assert_eq!(look(500, 100, 900), Some((0, 495)));
        assert_eq!(look(1000, 100, 900), None, "a frozen server's window is closed");
        assert_eq!(look(1500, 1000, 700), Some((0, 1495)), "the first request has arrived");
        assert_eq!(look(2000, 1700, 0), Some((500, 1995)), "only a later request moves");
        assert_eq!(look(2500, 1800, 0), Some((2000, 2495)));
    }

    #[test]
    fn traffic_is_counted_once_and_survives_a_full_queue() {
        let mut meter = SocketMeter::default();
        let queue = TrafficQueue::default();
        let cluster = Arc::from("east");
        let mut totals = TrafficByCluster::new();
        for step in 1..=2000 {
            meter.count_frame(10);
            let counters = TcpProgress { sent: step, received: 2 * step, ..Default::default() };
            meter.handle_counters(Millis(step), counters);
            meter.report(&queue, &cluster);
        }
        queue.drain_into(&mut totals);
        meter.report(&queue, &cluster);
        queue.drain_into(&mut totals);
        let expected = ClusterTraffic { sent: 2000, received: 4000, uncompressed: 20_000 };
        assert_eq!(totals[&cluster], expected);
    }
}
