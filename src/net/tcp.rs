//! Reads the kernel's counters of a TCP socket, and sets the congestion control and the send buffer
//! that a link with a long round trip needs.

use std::os::fd::RawFd;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use super::congestion::{Algorithm, CongestionChoice, SenderState};
use super::socket::with_socket;
use crate::config::access::CongestionControl;
use crate::net::counters::TcpCounters;
use crate::pacing::TcpRoundTrip;
use crate::status::bottleneck::LONG_PATH;

/// The send buffer that is requested on a long path. The kernel doubles it.
const SEND_BUFFER: usize = 4 << 20;

/// Whether a request for [`SEND_BUFFER`] gets more than autotuning can reach; blocks.
pub(crate) fn can_enlarge_send_buffer() -> bool {
    let compare = || {
        let limits = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem").ok()?;
        let autotuned: usize = limits.split_whitespace().nth(2)?.parse().ok()?;
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).ok()?;
        socket.set_send_buffer_size(SEND_BUFFER).ok()?;
        Some(socket.send_buffer_size().ok()? > autotuned)
    };
    compare().unwrap_or(false)
}

/// A full buffer wakes its writer only when a third is free, so it must exceed the peer's window.
pub(crate) fn enlarge_send_buffer(fd: RawFd) {
    if is_far(fd) {
        // After a failure autotuning goes on.
        _ = with_socket(fd, |it| it.set_send_buffer_size(SEND_BUFFER));
    }
}

/// If the send buffer of a long path is full, waits until it has any room, but at most one round
/// trip.
///
/// Such a buffer limits the bytes in flight. The kernel wakes a writer only when a third of it is
/// free, so without this wait a sixth of it would be unused on average.
pub(crate) async fn await_room_in_send_buffer(fd: RawFd) {
    const CHECKS_PER_ROUND_TRIP: u32 = 16;
    for _ in 0..CHECKS_PER_ROUND_TRIP {
        let path = is_send_buffer_full(fd).then(|| round_trip(fd)).flatten();
        let Some(path) = path.filter(|path| path.minimum >= LONG_PATH) else { return };
        monoio::time::sleep(path.minimum / CHECKS_PER_ROUND_TRIP).await;
    }
}

fn is_send_buffer_full(fd: RawFd) -> bool {
    send_buffer(fd).is_some_and(|(capacity, queued)| queued >= capacity)
}

/// The capacity of the send buffer and the part that is in use, both with the kernel's overhead.
fn send_buffer(fd: RawFd) -> Option<(u64, u64)> {
    let mut info = [0_u32; 9];
    let at = info.as_mut_ptr().cast();
    let mut len = size_of_val(&info) as libc::socklen_t;
    // SAFETY: `info` has `len` writable bytes, and both live through the call.
    let code =
        unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_MEMINFO, at, &raw mut len) };
    let [_, _, _, capacity, _, queued, ..] = info;
    (code == 0).then_some((capacity.into(), queued.into()))
}

fn is_far(fd: RawFd) -> bool {
    counters(fd).is_some_and(|it| it.round_trip >= LONG_PATH)
}

/// The kernel's `tcp_info`. That of the C libraries ends before most of the fields that we need.
/// The fields that an old kernel lacks are 0.
struct TcpInfo([u8; 232]);

impl TcpInfo {
    fn of(fd: RawFd) -> Option<TcpInfo> {
        let mut info = [0_u8; 232];
        let at = info.as_mut_ptr().cast();
        let mut len = info.len() as libc::socklen_t;
        // SAFETY: `info` has `len` writable bytes, and both live through the call.
        let code =
            unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, at, &raw mut len) };
        (code == 0).then_some(TcpInfo(info))
    }

    fn u32_at(&self, at: usize) -> u64 {
        self.0[at..].first_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes).into())
    }

    fn u64_at(&self, at: usize) -> u64 {
        self.0[at..].first_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes))
    }

    fn retransmitted_packets(&self) -> u64 {
        self.u32_at(100)
    }

    fn bytes_in_flight(&self) -> u64 {
        let segment_size = self.u32_at(16);
        let unacked_segments = self.u32_at(24);
        unacked_segments * segment_size
    }

    fn round_trip(&self) -> TcpRoundTrip {
        let as_sender = self.u32_at(68);
        let as_receiver = self.u32_at(92);
        // A connection that polls sends only small requests, whose acks a busy server delays by up
        // to 40 ms. That would look like a queue, so the estimate from the replies counts too.
        let mostly_receives = as_receiver > 0 && self.u64_at(128) > self.u64_at(120);
        let micros = if mostly_receives { as_sender.min(as_receiver) } else { as_sender };
        let smoothed = Duration::from_micros(micros);
        // The least round trip is `u32::MAX` until the first ack.
        let minimum = Duration::from_micros(self.u32_at(148)).min(smoothed);
        TcpRoundTrip { smoothed, minimum }
    }
}

/// How far the bytes of a socket have come since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TcpProgress {
    /// Retransmissions included.
    pub sent: u64,
    pub received: u64,
    pub acked: u64,
    /// The bytes that were written, and that the peer has not acknowledged. It may be a little too
    /// high, because the kernel counts those in flight in whole segments.
    pub unacked: u64,
    pub millis_since_ack: u64,
    pub millis_since_data: u64,
}

pub(crate) fn progress(fd: RawFd) -> Option<TcpProgress> {
    let info = TcpInfo::of(fd)?;
    let unsent = info.u32_at(144);
    let acked = info.u64_at(120);
    Some(TcpProgress {
        // A kernel before 4.19 counts only the acknowledged bytes.
        sent: info.u64_at(200).max(acked),
        received: info.u64_at(128),
        acked,
        unacked: info.bytes_in_flight() + unsent,
        millis_since_ack: info.u32_at(56),
        millis_since_data: info.u32_at(52),
    })
}

pub(crate) fn round_trip(fd: RawFd) -> Option<TcpRoundTrip> {
    Some(TcpInfo::of(fd)?.round_trip())
}

/// The bytes per second that the peer has acknowledged in the latest busy round trip, or 0.
pub(crate) fn delivery_rate(fd: RawFd) -> u64 {
    TcpInfo::of(fd).map_or(0, |info| info.u64_at(160))
}

/// The most bytes that the peer's receive window and our send buffer allow in flight. Returns
/// `None` if the peer's window is closed, or the kernel is older than 5.4 and does not report it.
pub(crate) fn window(fd: RawFd) -> Option<u64> {
    let peer_window = TcpInfo::of(fd)?.u32_at(228);
    let (capacity, _) = send_buffer(fd)?;
    (peer_window > 0).then_some(peer_window.min(capacity))
}

/// The counters since the socket was opened.
pub(crate) fn counters(fd: RawFd) -> Option<TcpCounters> {
    let info = TcpInfo::of(fd)?;
    let in_flight = info.bytes_in_flight();
    Some(TcpCounters {
        round_trip: info.round_trip().minimum,
        retransmitted_packets: info.retransmitted_packets(),
        out_of_order_packets: info.u32_at(224),
        sending_micros: info.u64_at(168),
        peer_window_full_micros: info.u64_at(176),
        send_buffer_full_micros: info.u64_at(184),
        // Autotuning keeps the buffer at twice the congestion window, unless it is at its limit.
        is_send_buffer_in_flight: in_flight > 0
            && send_buffer(fd).is_some_and(|(capacity, _)| in_flight > capacity * 3 / 5),
    })
}

/// Fails if the configuration names an algorithm that the kernel refuses; blocks.
pub(crate) fn check_congestion_control(wanted: &CongestionControl) -> Result<(), String> {
    let CongestionControl::Named(name) = wanted else { return Ok(()) };
    let Ok(socket) = Socket::new(Domain::IPV4, Type::STREAM, None) else { return Ok(()) };
    socket.set_tcp_congestion(name.as_bytes()).map_err(|error| {
        format!(
            "the kernel refuses congestion_control = \"{name}\" ({error}), so the host's default \
             applies; choose from the sysctl net.ipv4.tcp_allowed_congestion_control, or remove \
             the key"
        )
    })
}

/// For a socket that has just connected, whose handshake has measured the path. Returns a choice if
/// the algorithm may follow the socket's traffic.
pub(crate) fn select_congestion_control(
    fd: RawFd,
    wanted: &CongestionControl,
) -> Option<CongestionChoice> {
    match wanted {
        CongestionControl::Named(name) => set_algorithm(fd, name),
        CongestionControl::Auto if is_far(fd) => {
            set_algorithm(fd, "cubic");
            return Some(CongestionChoice::default());
        }
        CongestionControl::Auto | CongestionControl::System => {}
    }
    None
}

/// For a gateway's socket. It carries several replies at a time, so none waits for BBR's pacing.
pub(crate) fn select_bbr_if_far(fd: RawFd) {
    if is_far(fd) {
        set_algorithm(fd, "bbr");
    }
}

/// Changes the algorithm if another one suits the write of `bytes` that follows.
pub(crate) fn adapt_congestion_control(fd: RawFd, choice: &mut CongestionChoice, bytes: u64) {
    let Some(info) = TcpInfo::of(fd) else { return };
    let state = SenderState {
        round_trip: info.round_trip(),
        retransmitted_packets: info.retransmitted_packets(),
    };
    match choice.handle_write(bytes, state) {
        Some(Algorithm::Cubic) => set_algorithm(fd, "cubic"),
        Some(Algorithm::Bbr) => set_algorithm(fd, "bbr"),
        None => {}
    }
}

/// If the kernel refuses the algorithm, the present one stays.
fn set_algorithm(fd: RawFd, name: &str) {
    _ = with_socket(fd, |it| it.set_tcp_congestion(name.as_bytes()));
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;

    use socket2::SockRef;

    use super::*;

    #[test]
    fn a_socket_shows_a_full_window_and_takes_only_a_known_algorithm() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let fd = stream.as_raw_fd();
        let (mut peer, _) = listener.accept().unwrap();
        let [known, unknown] = ["reno", "none_such"].map(|it| CongestionControl::Named(it.into()));
        assert!(check_congestion_control(&unknown).unwrap_err().contains("none_such"));
        check_congestion_control(&known).unwrap();
        for wanted in [known, unknown, CongestionControl::System] {
            select_congestion_control(fd, &wanted);
        }
        assert!(SockRef::from(&stream).tcp_congestion().unwrap().starts_with(b"reno"));
        let autotuned = SockRef::from(&stream).send_buffer_size().unwrap();
        enlarge_send_buffer(fd);
        assert!(is_far(fd) || SockRef::from(&stream).send_buffer_size().unwrap() == autotuned);
        stream.set_nonblocking(true).unwrap();
        for _ in 0..5000 {
            while stream.write(&[0; 65_536]).is_ok() {}
            if counters(fd).unwrap().peer_window_full_micros > 0 {
                break;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        let seen = counters(fd).unwrap();
        assert!(
            seen.peer_window_full_micros > 0 && seen.sending_micros >= seen.peer_window_full_micros,
            "{seen:?}"
        );
        assert!(delivery_rate(fd) > 0);
        assert!(window(peer.as_raw_fd()).is_some_and(|bytes| bytes > 1024));
        peer.read_exact(&mut [0]).unwrap();
    }
}
