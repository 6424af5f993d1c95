//! Chooses the congestion control of a connection on a long path, unless the user has named one.
//!
//! BBR suits a backlog, because it ignores random losses and keeps a queue short. But it spreads
//! each send over most of a round trip, and a partition's next send must wait for that. So while
//! the path is calm and the writes are small, CUBIC is used, which sends them at once.
//!
//! Linux goes on pacing a socket that has once had BBR, though less strictly. A connection
//! therefore begins with CUBIC.

use crate::pacing::TcpRoundTrip;

/// A larger write belongs to a backlog.
const SMALL_WRITE_BYTES: u64 = 1 << 20;
/// CUBIC is chosen again after this many writes in a row that were small and found the path calm.
const CALM_WRITES_FOR_CUBIC: u8 = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Algorithm {
    #[default]
    Cubic,
    Bbr,
}

/// What the kernel knows of the sending side of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SenderState {
    pub round_trip: TcpRoundTrip,
    /// Since the connection was opened.
    pub retransmitted_packets: u64,
}

#[derive(Debug, Default)]
pub(crate) struct CongestionChoice {
    algorithm: Algorithm,
    retransmitted_packets: u64,
    bbr_writes_left: u8,
}

impl CongestionChoice {
    /// Returns the algorithm for a write of `bytes`, if it is another one than before.
    pub fn handle_write(&mut self, bytes: u64, tcp: SenderState) -> Option<Algorithm> {
        let TcpRoundTrip { smoothed, minimum } = tcp.round_trip;
        // Leaving CUBIC takes twice the queue, so that the choice does not flap.
        let queue = if self.algorithm == Algorithm::Cubic { minimum / 4 } else { minimum / 8 };
        let is_calm = bytes <= SMALL_WRITE_BYTES
            && smoothed <= minimum + queue
            && tcp.retransmitted_packets == self.retransmitted_packets;
        self.retransmitted_packets = tcp.retransmitted_packets;
        self.bbr_writes_left = match is_calm {
            true => self.bbr_writes_left.saturating_sub(1),
            false => CALM_WRITES_FOR_CUBIC,
        };
        let wanted = if self.bbr_writes_left > 0 { Algorithm::Bbr } else { Algorithm::Cubic };
        (std::mem::replace(&mut self.algorithm, wanted) != wanted).then_some(wanted)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn path(millis: u64, retransmitted_packets: u64) -> SenderState {
        let [smoothed, minimum] = [millis, 80].map(Duration::from_millis);
        let round_trip = TcpRoundTrip { smoothed, minimum };
        SenderState { round_trip, retransmitted_packets }
    }

    #[test]
    fn a_backlog_a_queue_or_a_loss_brings_bbr_until_the_path_is_calm_again() {
        for (bytes, millis, lost) in [(2 << 20, 80, 0), (100, 110, 0), (100, 80, 1)] {
            let mut choice = CongestionChoice::default();
            assert!((0..20).all(|_| choice.handle_write(50_000, path(95, 0)).is_none()));
            assert_eq!(choice.handle_write(bytes, path(millis, lost)), Some(Algorithm::Bbr));
            assert!((0..20).all(|_| choice.handle_write(100, path(95, lost)).is_none()));
            let changes = (1..20).filter(|_| choice.handle_write(100, path(82, lost)).is_some());
            assert_eq!(Vec::from_iter(changes), [CALM_WRITES_FOR_CUBIC]);
        }
    }
}
