//! A model of a link, which passes packets in their order of arrival. Times are in seconds.

use super::tcp::SEGMENT;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LinkSettings {
    pub bytes_per_second: f64,
    pub round_trip: f64,
    /// A packet that would wait longer than this is dropped.
    pub max_queue: f64,
    /// A policer drops the same packets as a queue, but lets the others pass without delay.
    pub is_policed: bool,
    /// Each way is up to this much longer. The amount changes every 10 ms.
    pub jitter: f64,
    /// The chance that a segment is lost.
    pub loss: f64,
}

/// One direction's delay, which varies but never reorders packets.
#[derive(Debug, Default)]
struct Way {
    jitter: f64,
    jitter_until: f64,
    latest_arrival: f64,
}

#[derive(Debug)]
pub(super) struct Link {
    pub settings: LinkSettings,
    rng: fastrand::Rng,
    busy_until: f64,
    /// The direction of the messages, and the opposite one.
    ways: [Way; 2],
}

impl Link {
    pub fn new(settings: LinkSettings, seed: u64) -> Link {
        let rng = fastrand::Rng::with_seed(seed);
        Link { settings, rng, busy_until: 0.0, ways: Default::default() }
    }

    /// How long a packet that is sent now waits in the queue.
    pub fn queue(&self, now: f64) -> f64 {
        if self.settings.is_policed { 0.0 } else { (self.busy_until - now).max(0.0) }
    }

    /// Sends messages. Returns when they arrive, or `None` if they are lost.
    pub fn carry(&mut self, now: f64, bytes: f64) -> Option<f64> {
        let LinkSettings { bytes_per_second, max_queue, loss, .. } = self.settings;
        // With an exact limit, a steady flow would always get the place that has just become free.
        let limit = max_queue * (1.0 - self.rng.f64().powi(64) / 10.0);
        if self.busy_until - now > limit || self.rng.f64() < loss * bytes / SEGMENT {
            return None;
        }
        self.busy_until = self.busy_until.max(now) + bytes / bytes_per_second;
        Some(self.cross(0, now + self.queue(now)))
    }

    /// Returns when a small packet arrives that is sent against the direction of the messages.
    pub fn carry_back(&mut self, now: f64) -> f64 {
        self.cross(1, now)
    }

    fn cross(&mut self, way: usize, now: f64) -> f64 {
        let way = &mut self.ways[way];
        if now > way.jitter_until {
            way.jitter = self.rng.f64() * self.settings.jitter;
            way.jitter_until = now + 0.01;
        }
        let arrival = now + self.settings.round_trip / 2.0 + way.jitter;
        way.latest_arrival = way.latest_arrival.max(arrival);
        way.latest_arrival
    }
}
