//! Simulates the delay and the bandwidth of a link, with a thread that passes packets between two
//! TUN devices. It does not use `netem`, because the kernels of many virtual machines lack it.
//!
//! If the link has a limited rate, each direction sends one packet after the other. Like a router,
//! it queues the packets that arrive faster than that, and drops those that find the queue full.
//! Jitter lengthens the way after that queue, so it neither lowers the rate nor drops a packet.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::Path;
use super::downloads::is_download;
use super::loss::{VNET_HEADER, surviving, wire_bytes};
use super::netns::wait_readable;
use crate::ops::text::complain;

/// The bytes in flight in one direction beyond which packets are dropped: 3 GB/s at 160 ms.
const CAPACITY: usize = 256 << 20;
/// The time for which a direction keeps one value of its jitter.
const JITTER_INTERVAL: Duration = Duration::from_millis(10);
/// The packets that are read from a device before the due ones are delivered.
const BURST: usize = 16;
/// The longest time until the thread notices that it should end.
const IDLE: Duration = Duration::from_millis(50);

/// The running thread.
pub(super) struct LineThread {
    shared: Arc<LineState>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct LineState {
    is_ending: AtomicBool,
    carried_bytes: AtomicU64,
}

/// The packets on their way in one direction.
struct PacketLane {
    path: Path,
    /// Each with the earliest time of its arrival. Only the first can leave, so jitter does not
    /// reorder them.
    packets: VecDeque<(Instant, Vec<u8>)>,
    held_bytes: usize,
    /// When the last packet of the queue will have been sent.
    busy_until: Instant,
    /// The delay that is added to the packets that are sent before `jitter_until`.
    jitter: Duration,
    jitter_until: Instant,
    random: fastrand::Rng,
}

impl LineThread {
    pub fn start(devices: [File; 2], path: Path) -> io::Result<LineThread> {
        let shared = Arc::new(LineState::default());
        let of_thread = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("link".to_owned()).spawn(move || {
            if let Err(error) = carry(&devices, path, &of_thread) {
                complain(&format!("the link has failed: {error}"));
            }
        })?;
        Ok(LineThread { shared, thread: Some(thread) })
    }

    /// The bytes of all IP packets that were not dropped so far, in both directions. The packets
    /// of downloads do not count.
    pub fn carried_bytes(&self) -> u64 {
        self.shared.carried_bytes.load(Ordering::Relaxed)
    }
}

impl Drop for LineThread {
    fn drop(&mut self) {
        self.shared.is_ending.store(true, Ordering::Relaxed);
        // A panic of that thread has already been printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl PacketLane {
    fn new(path: Path, now: Instant) -> PacketLane {
        PacketLane {
            path,
            packets: VecDeque::new(),
            held_bytes: 0,
            busy_until: now,
            jitter: Duration::ZERO,
            jitter_until: now,
            random: fastrand::Rng::new(),
        }
    }

    /// Returns the bytes that the packet takes on the wire, or 0 if it is dropped.
    fn push(&mut self, now: Instant, packet: Vec<u8>) -> u64 {
        let round_trip = Duration::from_millis(self.path.round_trip_millis);
        let longest_wait = Duration::from_millis(self.path.longest_wait_millis().unwrap_or(0));
        let is_queue_full = self.busy_until > now + longest_wait;
        if is_queue_full || self.held_bytes + packet.len() > CAPACITY {
            return 0;
        }
        let bytes = wire_bytes(&packet) as u64;
        let sending = self.path.bits_per_second.map_or(0, |rate| bytes * 8_000_000_000 / rate);
        self.busy_until = self.busy_until.max(now) + Duration::from_nanos(sending);
        self.held_bytes += packet.len();
        if now >= self.jitter_until {
            self.jitter = Duration::from_millis(self.path.jitter_millis).mul_f64(self.random.f64());
            self.jitter_until = now + JITTER_INTERVAL;
        }
        self.packets.push_back((self.busy_until + round_trip / 2 + self.jitter, packet));
        bytes
    }

    fn pop_arrived(&mut self, now: Instant) -> Option<Vec<u8>> {
        let (_, packet) = self.packets.pop_front_if(|(arrival, _)| *arrival <= now)?;
        self.held_bytes -= packet.len();
        Some(packet)
    }

    fn next_arrival(&self) -> Option<Instant> {
        self.packets.front().map(|(arrival, _)| *arrival)
    }
}

/// Each lane carries what the device of the same index has sent.
fn carry(devices: &[File; 2], path: Path, shared: &LineState) -> io::Result<()> {
    let mut lanes = [(); 2].map(|()| PacketLane::new(path, Instant::now()));
    let mut buffer = vec![0; VNET_HEADER + (64 << 10)];
    let mut random = fastrand::Rng::new();
    while !shared.is_ending.load(Ordering::Relaxed) {
        let now = Instant::now();
        for (lane, mut receiver) in lanes.iter_mut().zip(devices.iter().rev()) {
            while let Some(packet) = lane.pop_arrived(now) {
                receiver.write_all(&packet)?;
            }
        }
        let next = lanes.iter().filter_map(PacketLane::next_arrival).min();
        let pause = next.map_or(IDLE, |at| at.saturating_duration_since(Instant::now()).min(IDLE));
        wait_readable(devices, pause)?;
        for (lane, mut sender) in lanes.iter_mut().zip(devices) {
            for _ in 0..BURST {
                let length = match sender.read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    other => other?,
                };
                let now = Instant::now();
                let is_lost = || random.f64() * 100.0 < path.loss_percent;
                for packet in surviving(&buffer[..length], is_lost) {
                    let is_counted = !is_download(&packet);
                    let bytes = lane.push(now, packet);
                    if is_counted {
                        shared.carried_bytes.fetch_add(bytes, Ordering::Relaxed);
                    }
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::Far;
    use super::*;

    /// Offers 100 packets of 1,000 bytes at once to a line with a round trip of 80 ms. Returns the
    /// milliseconds after which each one arrives.
    fn arrivals(bits_per_second: Option<u64>, queue_millis: Option<u64>) -> Vec<u128> {
        let path = Path { bits_per_second, queue_millis, ..Path::new(80, Far::Up) };
        let now = Instant::now();
        let mut lane = PacketLane::new(path, now);
        let carried: u64 = (0..100).map(|_| lane.push(now, vec![0; VNET_HEADER + 1_000])).sum();
        assert_eq!(carried, 1_000 * lane.packets.len() as u64);
        assert_eq!(lane.pop_arrived(now + Duration::from_millis(39)), None);
        lane.packets.iter().map(|(arrival, _)| (*arrival - now).as_millis()).collect()
    }

    #[test]
    fn a_rate_spaces_the_packets_and_drops_what_exceeds_a_queue_of_one_round_trip() {
        assert_eq!(arrivals(None, None), [40; 100]);
        assert_eq!(arrivals(Some(400_000), None), [60, 80, 100, 120, 140]);
    }

    #[test]
    fn a_stated_queue_holds_the_packets_of_its_own_length() {
        let held = [1, 300].map(|millis| arrivals(Some(400_000), Some(millis)).len());
        assert_eq!(held, [1, 16]);
    }

    #[test]
    fn jitter_is_drawn_once_per_interval_and_keeps_the_order() {
        let start = Instant::now();
        let at = |millis: u8| start + Duration::from_millis(millis.into());
        let mut lane = PacketLane::new(Path { jitter_millis: 20, ..Path::new(60, Far::Up) }, start);
        lane.random.seed(1);
        for number in 0..200 {
            lane.push(at(number), [&[0; VNET_HEADER][..], &[number]].concat());
        }
        let delays: Vec<_> =
            lane.packets.iter().map(|(due, it)| *due - at(it[VNET_HEADER])).collect();
        assert!(delays.iter().all(|delay| (30..50).contains(&delay.as_millis())), "{delays:?}");
        assert_eq!(delays.chunk_by(|a, b| a == b).map(<[_]>::len).collect::<Vec<_>>(), [10; 20]);
        assert!(!lane.packets.iter().map(|(due, _)| due).is_sorted(), "no packet could overtake");
        let mut order = Vec::new();
        for millis in 0..=250 {
            order.extend(
                std::iter::from_fn(|| lane.pop_arrived(at(millis))).map(|it| it[VNET_HEADER]),
            );
        }
        assert_eq!(order, Vec::from_iter(0..200));
    }
}
