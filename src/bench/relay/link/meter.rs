//! Measures the load that one run puts on the simulated link: the bytes that cross it, and what its
//! other users get meanwhile. Those are the downloads, and a neighbour that measures round trips.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::downloads::Downloads;
use super::{EmulatedLink, FAR};
use crate::bench::error::BenchError;
use crate::bench::figures::Spread;
use crate::bench::joined;
use crate::bench::wait::ConditionWaiter;

/// The neighbour connects to this port of the far site. Nothing listens there, so the far kernel
/// refuses at once, and the attempt takes one round trip.
const CLOSED_PORT: u16 = 9;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// An attempt that takes longer, because its packets were dropped, counts with this time.
const PROBE_LIMIT: Duration = Duration::from_secs(2);

/// What a run has cost the link.
#[derive(Clone, Copy, Debug)]
pub(in crate::bench::relay) struct LinkUse {
    /// The bytes of all IP packets in both directions, without those of the downloads.
    pub bytes: u64,
    /// The median round trip of the neighbour. Only a link with a rate has a queue to measure.
    pub neighbour_millis: Option<f64>,
    /// What the downloads received, in percent of what the link could carry in that time.
    pub download_percent: Option<f64>,
}

/// A measurement in progress.
pub(in crate::bench::relay) struct Meter<'a> {
    link: &'a EmulatedLink,
    begun: Instant,
    bytes_before: u64,
    /// The downloads, and the bytes that they had received when the measurement began.
    downloads: Option<(Downloads, u64)>,
    neighbour: Option<Neighbour>,
}

struct Neighbour {
    /// Dropping it ends the thread.
    stop: Sender<()>,
    /// Returns each round trip in milliseconds.
    thread: JoinHandle<Vec<f64>>,
}

impl<'a> Meter<'a> {
    /// Starts the link's other users. The measurement begins after the downloads' head start.
    pub fn start(link: &'a EmulatedLink, waiter: &ConditionWaiter) -> Result<Self, BenchError> {
        let downloads = Downloads::start(link, waiter)?;
        let received_before = downloads.as_ref().map(Downloads::received_bytes);
        let neighbour =
            link.path.bits_per_second.map(|_| link.near.namespace.run(Neighbour::start));
        Ok(Meter {
            link,
            begun: Instant::now(),
            downloads: downloads.zip(received_before),
            bytes_before: link.line.carried_bytes(),
            neighbour: neighbour
                .transpose()
                .map_err(BenchError::machine("the link's neighbour"))?,
        })
    }

    pub fn finish(self) -> LinkUse {
        let bytes = self.link.line.carried_bytes() - self.bytes_before;
        let capacity =
            self.link.path.payload_rate().map(|it| it * self.begun.elapsed().as_secs_f64());
        let received = self.downloads.as_ref().map(|(it, before)| it.received_bytes() - before);
        let download_percent = received.zip(capacity).map(|(bytes, of)| 100.0 * bytes as f64 / of);
        let neighbour_millis = self.neighbour.map(|Neighbour { stop, thread }| {
            drop(stop);
            Spread::of(joined(thread.join())).median
        });
        LinkUse { bytes, neighbour_millis, download_percent }
    }
}

impl Neighbour {
    /// The thread stays in the caller's network namespace.
    fn start() -> io::Result<Neighbour> {
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::Builder::new().name("neighbour".to_owned()).spawn(move || {
            let mut round_trips = Vec::new();
            loop {
                let begun = Instant::now();
                // The attempt always fails, and only its time matters.
                _ = TcpStream::connect_timeout(&SocketAddr::from((FAR, CLOSED_PORT)), PROBE_LIMIT);
                round_trips.push(begun.elapsed().as_secs_f64() * 1e3);
                if stopped.recv_timeout(PROBE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return round_trips;
                }
            }
        })?;
        Ok(Neighbour { stop, thread })
    }
}
