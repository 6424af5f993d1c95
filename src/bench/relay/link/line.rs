//! The delay line: a thread that passes packets between two TUN devices. It needs no `netem`, which
//! many kernels of virtual machines lack.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::loss::{VNET_HEADER, surviving};
use crate::cli::report::complain;
use crate::shard::driver::netns::wait_readable;

/// The bytes in flight beyond which packets are dropped: 3 GB/s in one direction at 160 ms.
const CAPACITY: usize = 256 << 20;
/// The packets that are read from a device before the due ones are delivered.
const BURST: usize = 16;
/// The longest time until the thread notices that it should end.
const IDLE: Duration = Duration::from_millis(50);

/// The running thread.
pub(super) struct Line {
    is_ending: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

struct Packet {
    due: Instant,
    /// The index of the device that receives it.
    to: usize,
    bytes: Vec<u8>,
}

impl Line {
    /// Each packet takes `delay`, and each TCP segment is lost with the probability `loss`.
    pub fn start(devices: [File; 2], delay: Duration, loss: f64) -> io::Result<Line> {
        let is_ending = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_ending);
        let thread = std::thread::Builder::new().name("link".to_owned()).spawn(move || {
            if let Err(error) = carry(&devices, delay, loss, &flag) {
                complain(&format!("the link has failed: {error}"));
            }
        })?;
        Ok(Line { is_ending, thread: Some(thread) })
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.is_ending.store(true, Ordering::Relaxed);
        // A panic of that thread has already been printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn carry(devices: &[File; 2], delay: Duration, loss: f64, end: &AtomicBool) -> io::Result<()> {
    let (mut queue, mut queued) = (VecDeque::<Packet>::new(), 0);
    let (mut buffer, mut random) = (vec![0; VNET_HEADER + (64 << 10)], fastrand::Rng::new());
    while !end.load(Ordering::Relaxed) {
        let now = Instant::now();
        while let Some(packet) = queue.pop_front_if(|packet| packet.due <= now) {
            queued -= packet.bytes.len();
            (&devices[packet.to]).write_all(&packet.bytes)?;
        }
        let until_due = |packet: &Packet| packet.due.saturating_duration_since(Instant::now());
        wait_readable(devices, queue.front().map_or(IDLE, until_due))?;
        for (from, mut device) in devices.iter().enumerate() {
            for _ in 0..BURST {
                let length = match device.read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    other => other?,
                };
                if queued + length > CAPACITY {
                    continue;
                }
                let due = Instant::now() + delay;
                for bytes in surviving(&buffer[..length], || random.f64() < loss) {
                    queued += bytes.len();
                    queue.push_back(Packet { due, to: 1 - from, bytes });
                }
            }
        }
    }
    Ok(())
}
