//! Measures whether a large send was limited by its connection alone: by the peer's receive window
//! or our send buffer, on a long path whose link has room for more.

use std::os::fd::RawFd;

use crate::net::counters::TcpCounters;
use crate::net::tcp;
use crate::pacing::TcpRoundTrip;
use crate::status::bottleneck::LONG_PATH;

/// A smaller frame fits any usual window, and is not measured.
const MIN_MEASURED_BYTES: usize = 1 << 20;

/// The measurement of one send.
pub(crate) struct WindowMeter {
    fd: RawFd,
    at_start: TcpCounters,
    /// How much more often a full send buffer held bytes in flight than bytes that waited.
    in_flight_majority: i32,
}

impl WindowMeter {
    /// Begins to measure a frame that is about to be written, if it is large and its path is long.
    pub fn begin(fd: Option<RawFd>, frame_len: usize) -> Option<WindowMeter> {
        let fd = fd.filter(|_| frame_len >= MIN_MEASURED_BYTES)?;
        let at_start = tcp::counters(fd).filter(|it| it.round_trip >= LONG_PATH)?;
        Some(WindowMeter { fd, at_start, in_flight_majority: 0 })
    }

    /// Takes a sample while the socket has not taken the whole frame yet.
    pub fn handle_partial_write(&mut self) {
        let is_in_flight = tcp::counters(self.fd).is_some_and(|it| it.is_send_buffer_in_flight);
        self.in_flight_majority += if is_in_flight { 1 } else { -1 };
    }

    /// Ends the measurement at the send's ack, and returns whether the connection was the limit.
    pub fn end(self) -> bool {
        tcp::counters(self.fd).zip(tcp::round_trip(self.fd)).is_some_and(|(mut now, round_trip)| {
            now.is_send_buffer_in_flight = self.in_flight_majority > 0;
            is_window_limit(now.since(self.at_start), round_trip)
        })
    }
}

/// A deep queue in front of a full link fills the windows too, but lengthens the round trip.
fn is_window_limit(send: TcpCounters, round_trip: TcpRoundTrip) -> bool {
    let full_micros = send.peer_window_full_micros + send.send_buffer_full_micros;
    full_micros > send.sending_micros / 4 && round_trip.smoothed < round_trip.minimum * 5 / 4
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_connection_is_the_limit_if_a_window_is_often_full_and_no_packets_queue() {
        for (peer_window_full_micros, send_buffer_full_micros, smoothed, expected) in
            [(600, 0, 82, true), (0, 1_000, 82, true), (100, 0, 82, false), (600, 0, 130, false)]
        {
            let send = TcpCounters {
                sending_micros: 1_000,
                peer_window_full_micros,
                send_buffer_full_micros,
                ..TcpCounters::default()
            };
            let [smoothed, minimum] = [smoothed, 80].map(Duration::from_millis);
            assert_eq!(is_window_limit(send, TcpRoundTrip { smoothed, minimum }), expected);
        }
    }
}
