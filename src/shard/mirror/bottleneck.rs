//! Finds out what limits a mirror's speed on one shard, from what its feeds are waiting for and
//! from the kernel's TCP counters. It takes one sample with each status report, and decides after
//! [`SAMPLES`] of them.

use std::collections::HashMap;
use std::ops::AddAssign;
use std::time::Duration;

use crate::shard::event::ConnId;
use crate::status::bottleneck::{Bottleneck, LONG_PATH};

/// The number of status reports whose samples make up one diagnosis.
const SAMPLES: u32 = 8;
/// Packet loss is blamed only if at least this many packets were lost or out of order in all
/// samples together.
const LOSSES: u64 = 3;
/// TCP counts as busy if it had unacknowledged bytes for this many microseconds, which is about
/// half the time that the samples cover.
const BUSY: u64 = 2_000_000;
/// A shard that uses at least this fraction of a CPU counts as saturated.
const SATURATED: f64 = 0.85;

/// What the kernel has counted on TCP sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TcpCounters {
    /// The minimum round-trip time of a socket. Of several sockets, the largest such time is kept.
    pub round_trip: Duration,
    pub retransmitted: u64,
    pub out_of_order: u64,
    /// The microseconds during which the socket had sent bytes that TCP had not yet acknowledged.
    /// The next two fields count for how much of that time the peer's receive window or our send
    /// buffer was full.
    pub sending: u64,
    pub window_full: u64,
    pub buffer_full: u64,
}

impl TcpCounters {
    pub fn since(self, earlier: TcpCounters) -> TcpCounters {
        TcpCounters {
            round_trip: self.round_trip,
            retransmitted: self.retransmitted.saturating_sub(earlier.retransmitted),
            out_of_order: self.out_of_order.saturating_sub(earlier.out_of_order),
            sending: self.sending.saturating_sub(earlier.sending),
            window_full: self.window_full.saturating_sub(earlier.window_full),
            buffer_full: self.buffer_full.saturating_sub(earlier.buffer_full),
        }
    }
}

impl AddAssign for TcpCounters {
    fn add_assign(&mut self, other: TcpCounters) {
        self.round_trip = self.round_trip.max(other.round_trip);
        self.retransmitted += other.retransmitted;
        self.out_of_order += other.out_of_order;
        self.sending += other.sending;
        self.window_full += other.window_full;
        self.buffer_full += other.buffer_full;
    }
}

/// The CPU use and the TCP counters that the driver has measured since the previous status report.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    /// The part of one CPU that the shard has used.
    pub cpu: f64,
    pub tcp: HashMap<ConnId, TcpCounters>,
}

/// What a feed with a backlog waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
    Reply,
    Memory,
    Ack,
    /// The feed waits for a poll's reply, and `max_upstream_connections` does not let it read
    /// ahead.
    SoleConnection,
}

/// What was observed of one source in one status report, or the sum of several reports.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    /// The number of feeds with a backlog that wait for each kind of [`Awaited`].
    pub feeds: [u32; 4],
    pub cpu: f64,
    pub upstream: TcpCounters,
    pub downstream: TcpCounters,
    /// Whether `max_upstream_connections` keeps the feeds from reading more.
    pub is_capped: bool,
    /// Whether read-ahead connections were opened so recently that their effect is not known yet.
    pub is_growing: bool,
    /// Whether pacing has found that the network link from upstream is fully used.
    pub is_upstream_link_full: bool,
    pub is_downstream_link_full: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Diagnosis {
    sum: Sample,
    samples: u32,
    shown: Option<Bottleneck>,
}

impl Diagnosis {
    /// Adds a sample. Returns the bottleneck once the source has had a backlog in [`SAMPLES`]
    /// samples in a row.
    pub fn handle_sample(&mut self, sample: Sample) -> Option<Bottleneck> {
        if sample.feeds == [0; 4] {
            *self = Diagnosis::default();
            return None;
        }
        self.sum.feeds.iter_mut().zip(sample.feeds).for_each(|(sum, feeds)| *sum += feeds);
        self.sum.cpu += sample.cpu / f64::from(SAMPLES);
        self.sum.upstream += sample.upstream;
        self.sum.downstream += sample.downstream;
        self.sum.is_capped |= sample.is_capped;
        self.sum.is_upstream_link_full = sample.is_upstream_link_full;
        self.sum.is_downstream_link_full = sample.is_downstream_link_full;
        self.samples += 1;
        if self.samples == SAMPLES {
            let is_early = |limit: &Bottleneck| *limit == Bottleneck::Upstream && sample.is_growing;
            // TCP's window needs longer to recover from a loss than one set of samples covers, so
            // an earlier loss still counts.
            let is_recovering = self.shown == Some(Bottleneck::LossToDestination)
                && self.sum.downstream.sending >= BUSY;
            let shown = match self.sum.verdict() {
                Bottleneck::Destination if is_recovering => self.shown,
                verdict => Some(verdict).filter(|limit| !is_early(limit)),
            };
            *self = Diagnosis { shown, ..Diagnosis::default() };
        }
        self.shown
    }
}

impl Sample {
    fn verdict(&self) -> Bottleneck {
        let (up, down) = (self.upstream, self.downstream);
        let [reply, memory, ack, sole] = self.feeds;
        let (reply, is_far) = (reply + sole, up.round_trip >= LONG_PATH);
        // Check for packet loss first. After a lost packet, the read-ahead replies that were held
        // up arrive together and then wait for acks, which looks like a slow destination.
        let is_lossy = is_far && up.out_of_order >= LOSSES;
        let is_sending = ack > reply * if is_lossy && down.round_trip < LONG_PATH { 3 } else { 1 };
        if self.cpu >= SATURATED {
            Bottleneck::Cpu
        } else if self.is_downstream_link_full && ack + memory > reply {
            // The buffers are full only because the link is, so larger buffers would not help.
            Bottleneck::LinkToDestination
        } else if self.is_upstream_link_full && reply >= ack.max(memory) {
            Bottleneck::LinkFromUpstream
        } else if memory > reply.max(ack) {
            Bottleneck::Memory
        } else if is_sending {
            let is_often = |full: u64| full > down.sending / 4;
            match down.round_trip >= LONG_PATH {
                true if is_often(down.window_full) => Bottleneck::ReceiveWindow,
                true if is_often(down.buffer_full) => Bottleneck::SendBuffer,
                true if down.retransmitted >= LOSSES => Bottleneck::LossToDestination,
                _ => Bottleneck::Destination,
            }
        } else if is_lossy {
            Bottleneck::LossFromUpstream
        } else if self.is_capped || (is_far && sole > 0) {
            Bottleneck::Connections
        } else {
            Bottleneck::Upstream
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diagnose(sample: Sample) -> Option<Bottleneck> {
        let mut diagnosis = Diagnosis::default();
        (1..SAMPLES).for_each(|_| assert_eq!(diagnosis.handle_sample(sample), None));
        let verdict = diagnosis.handle_sample(sample);
        assert_eq!(diagnosis.handle_sample(sample), verdict, "it stays");
        assert_eq!(diagnosis.handle_sample(Sample::default()), None, "the backlog is gone");
        verdict
    }

    #[test]
    fn the_side_that_the_feeds_wait_for_is_judged_by_its_counters() {
        let near = TcpCounters { sending: 100, ..TcpCounters::default() };
        let far = TcpCounters { round_trip: Duration::from_millis(80), ..near };
        let lossy = TcpCounters { retransmitted: 1, out_of_order: 1, ..far };
        let reading = |upstream| Sample { feeds: [2, 0, 1, 0], upstream, ..Sample::default() };
        let sending = |downstream| Sample { feeds: [1, 0, 2, 0], downstream, ..reading(lossy) };
        for (sample, expected) in [
            (Sample { cpu: 0.95, ..reading(lossy) }, Bottleneck::Cpu),
            // A full link loses packets too.
            (
                Sample { is_upstream_link_full: true, ..reading(lossy) },
                Bottleneck::LinkFromUpstream,
            ),
            (
                Sample { is_downstream_link_full: true, feeds: [0, 3, 1, 0], ..sending(lossy) },
                Bottleneck::LinkToDestination,
            ),
            (Sample { feeds: [1, 2, 1, 0], ..reading(far) }, Bottleneck::Memory),
            (reading(lossy), Bottleneck::LossFromUpstream),
            (sending(near), Bottleneck::LossFromUpstream),
            (Sample { is_capped: true, ..reading(far) }, Bottleneck::Connections),
            (Sample { downstream: lossy, ..reading(far) }, Bottleneck::Upstream),
            (sending(TcpCounters { window_full: 60, ..far }), Bottleneck::ReceiveWindow),
            (sending(TcpCounters { buffer_full: 60, ..far }), Bottleneck::SendBuffer),
            (sending(lossy), Bottleneck::LossToDestination),
            (Sample { feeds: [0, 0, 0, 1], ..reading(far) }, Bottleneck::Connections),
            // A nearby server closes its window because it is slow to read.
            (
                Sample { feeds: [1, 0, 4, 0], ..sending(TcpCounters { window_full: 60, ..near }) },
                Bottleneck::Destination,
            ),
        ] {
            assert_eq!(diagnose(sample), Some(expected), "{sample:?}");
            assert!(Bottleneck::REASONS.contains(&expected.reason()));
        }
        assert_eq!(diagnose(Sample { is_growing: true, ..reading(far) }), None);
    }

    #[test]
    fn loss_stays_the_verdict_until_tcp_is_no_longer_busy() {
        let mut diagnosis = Diagnosis::default();
        let far = TcpCounters { round_trip: Duration::from_millis(80), ..TcpCounters::default() };
        for (retransmitted, sending, expected) in [
            (1, 450_000, Bottleneck::LossToDestination),
            (0, 450_000, Bottleneck::LossToDestination),
            (0, 100_000, Bottleneck::Destination),
        ] {
            let downstream = TcpCounters { retransmitted, sending, ..far };
            let sample = Sample { feeds: [0, 0, 1, 0], downstream, ..Sample::default() };
            let verdict = (0..SAMPLES).fold(None, |_, _| diagnosis.handle_sample(sample));
            assert_eq!(verdict, Some(expected));
        }
    }
}
