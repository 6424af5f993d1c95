//! Produces messages at a steady rate and measures the time until the destination acks each.
//!
//! A message's origin timestamp is the time at which it is due, even if it is sent later: a lagging
//! producer sends all overdue messages in one batch, and the delay counts (no coordinated
//! omission). Each partition has its own producer and connection.
#![allow(clippy::disallowed_methods)] // threads and the clock

use std::io;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::client::{ServerLogin, send_request};
use super::drain::now;
use super::error::BenchError;
use super::joined;
use super::producer::Producer;
use super::relay::{CopierKind, Destination, Overrides, Setting, Side, Upstream};
use super::wait::ConditionWaiter;
use crate::loopback::ServerVersion;

/// Microseconds of every counted message.
pub type Latencies = Histogram<u64>;

/// Largest latency that the histogram distinguishes, in microseconds.
const LONGEST: u64 = 60_000_000;
/// Seconds at the beginning that are not counted.
const WARM_UP: u64 = 1;
/// Pause before the measurement, so that the copier has found its topics.
const SETTLE: Duration = Duration::from_millis(300);

/// The load to produce.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Messages per second, over all partitions.
    pub rate: u32,
    /// Measured seconds, after [`WARM_UP`].
    pub seconds: u64,
    /// Payload bytes of a message.
    pub size: u32,
    /// Partitions, and so producers.
    pub partitions: u32,
}

impl Pace {
    /// Produces at an empty `upstream` while a new copier runs.
    pub fn through(
        &self,
        who: CopierKind,
        upstream: &Upstream,
        setting: &Setting,
        overrides: Overrides,
        waiter: &ConditionWaiter,
    ) -> Result<Latencies, BenchError> {
        let mut destination = upstream.destination()?;
        let mut side = Side::start(who, upstream, &destination, setting, overrides)?;
        // One message through every partition shows that the copier is running.
        let first = Pace { rate: self.partitions, seconds: 0, ..*self };
        let (stream, topic) = (upstream.stream(), Upstream::TOPIC);
        let server = (&upstream.endpoint(), upstream.brokers.server_version);
        let produce = |pace: &Pace| upstream.at_its_site(|| pace.produce(server, stream, topic));
        let sent = produce(&first)?;
        side.until(waiter, "the first messages", || Ok(destination.acked()?.messages >= sent))?;
        std::thread::sleep(SETTLE);
        destination.watch();
        let sent = sent + produce(self)?;
        side.until(waiter, "the last message", || Ok(destination.acked()?.messages >= sent))?;
        let latencies = self.counted(&destination)?;
        side.stop()?;
        Ok(latencies)
    }

    /// Produces at a new destination of `upstream`, without a copier.
    pub fn direct(
        &self,
        upstream: &Upstream,
        waiter: &ConditionWaiter,
    ) -> Result<Latencies, BenchError> {
        let mut destination = upstream.destination()?;
        destination.watch();
        let server = (&destination.endpoint(), upstream.brokers.server_version);
        let sent = self.produce(server, upstream.stream(), destination.topic())?;
        // The broker counts an ack only after writing it.
        waiter.until("the last message", || Ok(destination.acked()?.messages >= sent))?;
        self.counted(&destination)
    }

    /// Messages of a run, including the warm-up.
    pub fn messages(&self) -> u64 {
        u64::from(self.share()) * u64::from(self.partitions)
    }

    /// Messages of one producer.
    fn share(&self) -> u32 {
        let seconds = u32::try_from(self.seconds + WARM_UP).unwrap_or(u32::MAX);
        (self.rate / self.partitions).max(1).saturating_mul(seconds)
    }

    fn produce(
        &self,
        to: (&ServerLogin, ServerVersion),
        stream: &str,
        topic: &str,
    ) -> Result<u64, BenchError> {
        // A common start time, from which each producer has its own offset.
        let begin = (Instant::now() + Duration::from_millis(50), now() + 50_000);
        let sent = std::thread::scope(|scope| {
            let producers: Vec<_> = (0..self.partitions)
                .map(|partition| {
                    scope.spawn(move || self.produce_one(to, stream, topic, partition, begin))
                })
                .collect();
            producers.into_iter().map(|producer| joined(producer.join())).sum::<io::Result<u64>>()
        });
        sent.map_err(BenchError::machine("a producer"))
    }

    fn produce_one(
        &self,
        (endpoint, version): (&ServerLogin, ServerVersion),
        stream: &str,
        topic: &str,
        partition: u32,
        (begin, begin_wall): (Instant, u64),
    ) -> io::Result<u64> {
        let to = (stream, topic, partition);
        let mut producer = Producer::connect(endpoint, version, to)?;
        let payload = vec![7; self.size as usize];
        let every = 1_000_000 / u64::from((self.rate / self.partitions).max(1));
        let shift = every * u64::from(partition) / u64::from(self.partitions);
        let due = |number: u64| shift + number * every;
        let count = u64::from(self.share());
        let mut sent = 0;
        while sent < count {
            let elapsed = Instant::now().saturating_duration_since(begin).as_micros();
            let elapsed = u64::try_from(elapsed).unwrap_or(u64::MAX);
            let behind = (sent..count).take_while(|number| due(*number) <= elapsed).count() as u64;
            if behind == 0 {
                let at = begin + Duration::from_micros(due(sent));
                std::thread::sleep(at.saturating_duration_since(Instant::now()));
                continue;
            }
            let timestamp = |number| begin_wall + due(number);
            producer.send(&send_request(to, sent..sent + behind, timestamp, &payload)?)?;
            sent += behind;
        }
        Ok(sent)
    }

    /// The latencies at the destination, without the warm-up.
    fn counted(&self, destination: &Destination) -> Result<Latencies, BenchError> {
        let arrivals = destination.arrivals();
        let what = "messages acked at a steady rate";
        BenchError::check_count(what, arrivals.len() as u64, self.messages())?;
        let first = arrivals.iter().map(|arrival| arrival.origin).min().unwrap_or(0);
        let from = first + WARM_UP * 1_000_000;
        let mut latencies = histogram();
        for arrival in arrivals.iter().filter(|arrival| arrival.origin >= from) {
            latencies.saturating_record(arrival.acked.saturating_sub(arrival.origin));
        }
        Ok(latencies)
    }
}

/// An empty histogram with three significant digits.
pub fn histogram() -> Latencies {
    Histogram::new_with_bounds(1, LONGEST, 3).expect("constant bounds that are in order")
}
