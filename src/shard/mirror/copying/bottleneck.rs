//! Finds out what limits a mirror's speed on one shard, from what its feeds are waiting for and
//! from the kernel's TCP counters. It takes one sample with each status report, and decides after
//! [`SAMPLES_PER_DIAGNOSIS`] of them.

use std::collections::HashMap;

use crate::iggy_client::event::ConnId;
use crate::net::counters::TcpCounters;
use crate::status::bottleneck::{Bottleneck, LONG_PATH};

/// The number of status reports whose samples make up one diagnosis.
const SAMPLES_PER_DIAGNOSIS: u32 = 8;
/// Packet loss is blamed only if at least this many packets were lost or out of order in all
/// samples together.
const MIN_PACKETS_TO_BLAME_LOSS: u64 = 3;
/// TCP counts as busy if it had unacknowledged bytes for this many microseconds, which is about
/// half the time that the samples cover.
const TCP_BUSY_MIN_MICROS: u64 = 2_000_000;
/// A shard that uses at least this fraction of a CPU counts as saturated.
const SATURATED_CPU_FRACTION: f64 = 0.85;

/// The CPU use and the TCP counters that the driver has measured since the previous status report.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardResourceUsage {
    /// The part of one CPU that the shard has used.
    pub cpu_fraction: f64,
    pub tcp: HashMap<ConnId, TcpCounters>,
}

/// What a feed with a backlog waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FeedWaitCause {
    Reply,
    Memory,
    Ack,
    /// The feed waits for a poll's reply, and `max_upstream_connections` does not let it read
    /// ahead.
    SoleConnection,
}

/// What was observed of one source in one status report, or the sum of several reports.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BottleneckSample {
    /// The number of feeds with a backlog that wait for each kind of [`FeedWaitCause`].
    pub feed_counts_by_wait_cause: [u32; 4],
    pub cpu_fraction: f64,
    pub upstream: TcpCounters,
    pub downstream: TcpCounters,
    /// Whether `max_upstream_connections` keeps the feeds from reading more.
    pub is_at_connection_limit: bool,
    /// Whether read-ahead connections were opened so recently that their effect is not known yet.
    pub is_adding_connections: bool,
    /// Whether pacing has found that the network link from upstream is fully used.
    pub is_upstream_link_full: bool,
    pub is_downstream_link_full: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BottleneckDiagnosis {
    summed_samples: BottleneckSample,
    sample_count: u32,
    reported_bottleneck: Option<Bottleneck>,
}

impl BottleneckDiagnosis {
    /// Adds a sample. Returns the bottleneck once the source has had a backlog in
    /// [`SAMPLES_PER_DIAGNOSIS`] samples in a row.
    pub fn handle_sample(&mut self, sample: BottleneckSample) -> Option<Bottleneck> {
        if sample.feed_counts_by_wait_cause == [0; 4] {
            *self = BottleneckDiagnosis::default();
            return None;
        }
        let sums = self.summed_samples.feed_counts_by_wait_cause.iter_mut();
        sums.zip(sample.feed_counts_by_wait_cause).for_each(|(sum, feeds)| *sum += feeds);
        self.summed_samples.cpu_fraction += sample.cpu_fraction / f64::from(SAMPLES_PER_DIAGNOSIS);
        self.summed_samples.upstream += sample.upstream;
        self.summed_samples.downstream += sample.downstream;
        self.summed_samples.is_at_connection_limit |= sample.is_at_connection_limit;
        self.summed_samples.is_upstream_link_full = sample.is_upstream_link_full;
        self.summed_samples.is_downstream_link_full = sample.is_downstream_link_full;
        self.sample_count += 1;
        if self.sample_count == SAMPLES_PER_DIAGNOSIS {
            let is_early =
                |limit: &Bottleneck| *limit == Bottleneck::Upstream && sample.is_adding_connections;
            // TCP's window needs longer to recover from a loss than one set of samples covers, so
            // an earlier loss still counts.
            let is_recovering = self.reported_bottleneck == Some(Bottleneck::LossToDestination)
                && self.summed_samples.downstream.sending_micros >= TCP_BUSY_MIN_MICROS;
            let shown = match self.summed_samples.likely_bottleneck() {
                Bottleneck::Destination if is_recovering => self.reported_bottleneck,
                verdict => Some(verdict).filter(|limit| !is_early(limit)),
            };
            *self = BottleneckDiagnosis { reported_bottleneck: shown, ..Default::default() };
        }
        self.reported_bottleneck
    }
}

impl BottleneckSample {
    fn likely_bottleneck(&self) -> Bottleneck {
        let (up, down) = (self.upstream, self.downstream);
        let [reply, memory, ack, sole] = self.feed_counts_by_wait_cause;
        let reply = reply + sole;
        let is_far = up.round_trip >= LONG_PATH;
        // Check for packet loss first. After a lost packet, the read-ahead replies that were held
        // up arrive together and then wait for acks, which looks like a slow destination.
        let is_lossy = is_far && up.out_of_order_packets >= MIN_PACKETS_TO_BLAME_LOSS;
        let is_sending = ack > reply * if is_lossy && down.round_trip < LONG_PATH { 3 } else { 1 };
        if self.cpu_fraction >= SATURATED_CPU_FRACTION {
            Bottleneck::Cpu
        } else if self.is_downstream_link_full && ack + memory > reply {
            // The buffers are full only because the link is, so larger buffers would not help.
            Bottleneck::LinkToDestination
        } else if self.is_upstream_link_full && reply >= ack.max(memory) {
            Bottleneck::LinkFromUpstream
        } else if memory > reply.max(ack) {
            Bottleneck::Memory
        } else if is_sending {
            let is_often = |full: u64| full > down.sending_micros / 4;
            match down.round_trip >= LONG_PATH {
                true if is_often(down.peer_window_full_micros) => Bottleneck::ReceiveWindow,
                true if is_often(down.send_buffer_full_micros) => Bottleneck::SendBuffer,
                true if down.retransmitted_packets >= MIN_PACKETS_TO_BLAME_LOSS => {
                    Bottleneck::LossToDestination
                }
                _ => Bottleneck::Destination,
            }
        } else if is_lossy {
            Bottleneck::LossFromUpstream
        } else if self.is_at_connection_limit || (is_far && sole > 0) {
            Bottleneck::Connections
        } else {
            Bottleneck::Upstream
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn diagnose(sample: BottleneckSample) -> Option<Bottleneck> {
        let mut diagnosis = BottleneckDiagnosis::default();
        (1..SAMPLES_PER_DIAGNOSIS).for_each(|_| assert_eq!(diagnosis.handle_sample(sample), None));
        let verdict = diagnosis.handle_sample(sample);
        assert_eq!(diagnosis.handle_sample(sample), verdict, "it stays");
        assert_eq!(
            diagnosis.handle_sample(BottleneckSample::default()),
            None,
            "the backlog is gone"
        );
        verdict
    }

    #[test]
    fn the_side_that_the_feeds_wait_for_is_judged_by_its_counters() {
        let near = TcpCounters { sending_micros: 100, ..TcpCounters::default() };
        let far = TcpCounters { round_trip: Duration::from_millis(80), ..near };
        let lossy = TcpCounters { retransmitted_packets: 1, out_of_order_packets: 1, ..far };
        let reading = |upstream| BottleneckSample {
            feed_counts_by_wait_cause: [2, 0, 1, 0],
            upstream,
            ..BottleneckSample::default()
        };
        let sending = |downstream| BottleneckSample {
            feed_counts_by_wait_cause: [1, 0, 2, 0],
            downstream,
            ..reading(lossy)
        };
        for (sample, expected) in [
            (BottleneckSample { cpu_fraction: 0.95, ..reading(lossy) }, Bottleneck::Cpu),
            // A full link loses packets too.
            (
                BottleneckSample { is_upstream_link_full: true, ..reading(lossy) },
                Bottleneck::LinkFromUpstream,
            ),
            (
                BottleneckSample {
                    is_downstream_link_full: true,
                    feed_counts_by_wait_cause: [0, 3, 1, 0],
                    ..sending(lossy)
                },
                Bottleneck::LinkToDestination,
            ),
            (
                BottleneckSample { feed_counts_by_wait_cause: [1, 2, 1, 0], ..reading(far) },
                Bottleneck::Memory,
            ),
            (reading(lossy), Bottleneck::LossFromUpstream),
            (sending(near), Bottleneck::LossFromUpstream),
            (
                BottleneckSample { is_at_connection_limit: true, ..reading(far) },
                Bottleneck::Connections,
            ),
            (BottleneckSample { downstream: lossy, ..reading(far) }, Bottleneck::Upstream),
            (
                sending(TcpCounters { peer_window_full_micros: 60, ..far }),
                Bottleneck::ReceiveWindow,
            ),
            (sending(TcpCounters { send_buffer_full_micros: 60, ..far }), Bottleneck::SendBuffer),
            (
                sending(
                    TcpCounters { is_send_buffer_in_flight: true, ..far }
                        .since(TcpCounters::default()),
                ),
                Bottleneck::SendBuffer,
            ),
            (sending(lossy), Bottleneck::LossToDestination),
            (
                BottleneckSample { feed_counts_by_wait_cause: [0, 0, 0, 1], ..reading(far) },
                Bottleneck::Connections,
            ),
            // A nearby server closes its window because it is slow to read.
            (
                BottleneckSample {
                    feed_counts_by_wait_cause: [1, 0, 4, 0],
                    ..sending(TcpCounters { peer_window_full_micros: 60, ..near })
                },
                Bottleneck::Destination,
            ),
        ] {
            assert_eq!(diagnose(sample), Some(expected), "{sample:?}");
            assert!(Bottleneck::REASONS.contains(&expected.reason()));
        }
        assert_eq!(
            diagnose(BottleneckSample { is_adding_connections: true, ..reading(far) }),
            None
        );
    }

    #[test]
    fn loss_stays_the_verdict_until_tcp_is_no_longer_busy() {
        let mut diagnosis = BottleneckDiagnosis::default();
        let far = TcpCounters { round_trip: Duration::from_millis(80), ..TcpCounters::default() };
        for (retransmitted, sending, expected) in [
            (1, 450_000, Bottleneck::LossToDestination),
            (0, 450_000, Bottleneck::LossToDestination),
            (0, 100_000, Bottleneck::Destination),
        ] {
            let downstream = TcpCounters {
                retransmitted_packets: retransmitted,
                sending_micros: sending,
                ..far
            };
            let sample = BottleneckSample {
                feed_counts_by_wait_cause: [0, 0, 1, 0],
                downstream,
                ..BottleneckSample::default()
            };
            let verdict =
                (0..SAMPLES_PER_DIAGNOSIS).fold(None, |_, _| diagnosis.handle_sample(sample));
            assert_eq!(verdict, Some(expected));
        }
    }
}
