//! What the kernel tells about the progress of a TCP socket.

use std::ops::AddAssign;
use std::time::Duration;

use crate::time::Millis;

/// What the kernel has counted on TCP sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TcpCounters {
    /// The minimum round-trip time of a socket. Of several sockets, the largest such time is kept.
    pub round_trip: Duration,
    pub retransmitted_packets: u64,
    pub out_of_order_packets: u64,
    /// The microseconds during which the socket had sent bytes that TCP had not yet acknowledged.
    /// The next two fields count for how much of that time the peer's receive window or our send
    /// buffer was full.
    pub sending_micros: u64,
    pub peer_window_full_micros: u64,
    pub send_buffer_full_micros: u64,
    /// Whether most of the send buffer holds bytes that are in flight. The kernel counts the buffer
    /// as full only if a writer blocks on it, which ours does not on a long path.
    pub is_send_buffer_in_flight: bool,
}

impl TcpCounters {
    pub fn since(self, earlier: TcpCounters) -> TcpCounters {
        let growth = |count: fn(TcpCounters) -> u64| count(self).saturating_sub(count(earlier));
        TcpCounters {
            round_trip: self.round_trip,
            retransmitted_packets: growth(|it| it.retransmitted_packets),
            out_of_order_packets: growth(|it| it.out_of_order_packets),
            sending_micros: growth(|it| it.sending_micros),
            peer_window_full_micros: growth(|it| it.peer_window_full_micros),
            send_buffer_full_micros: match self.is_send_buffer_in_flight {
                true => growth(|it| it.sending_micros),
                false => growth(|it| it.send_buffer_full_micros),
            },
            is_send_buffer_in_flight: false,
        }
    }
}

impl AddAssign for TcpCounters {
    fn add_assign(&mut self, other: TcpCounters) {
        self.round_trip = self.round_trip.max(other.round_trip);
        self.retransmitted_packets += other.retransmitted_packets;
        self.out_of_order_packets += other.out_of_order_packets;
        self.sending_micros += other.sending_micros;
        self.peer_window_full_micros += other.peer_window_full_micros;
        self.send_buffer_full_micros += other.send_buffer_full_micros;
    }
}

/// The progress that the kernel has made on a socket. The driver's reads and writes do not show it,
/// because the kernel buffers both.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SocketProgress {
    /// When the peer last acknowledged more bytes, if it has since the previous report.
    pub tcp_acked_at: Option<Millis>,
    /// The newly acknowledged bytes were written at or after this time.
    pub acked_bytes_written_since: Millis,
    /// When more bytes last arrived. TLS and a gateway hold them back until a block is complete.
    pub received_at: Option<Millis>,
}
