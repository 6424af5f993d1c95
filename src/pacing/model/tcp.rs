//! Models of the two congestion controls that carry our requests: CUBIC, which Iggy's hosts use by
//! default, and BBR, which the daemon and the gateway select. Times are in seconds.

use std::collections::VecDeque;
use std::time::Duration;

use crate::pacing::TcpRoundTrip;

pub(super) const SEGMENT: f64 = 1448.0;
const INITIAL_WINDOW: f64 = 10.0 * SEGMENT;
/// The payload that Linux's default send buffer holds.
const MAX_WINDOW: f64 = 3e6;

/// A packet, or as many consecutive ones as a network card passes at once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packet {
    pub bytes: f64,
    pub sent_at: f64,
    /// The connection's delivered bytes when the packet was sent.
    delivered_before: f64,
    /// Whether the connection had run out of bytes less than a round trip before.
    is_application_limited: bool,
}

#[derive(Debug)]
enum Control {
    Cubic { window: f64, before_loss: f64, lost_at: Option<f64> },
    Bbr(Bbr),
}

#[derive(Debug, Default)]
struct Bbr {
    /// The highest delivery rate in each of the latest ten round trips.
    rates: VecDeque<f64>,
    round: usize,
    delivered_before_round: f64,
    rate_at_last_growth: f64,
    rounds_without_growth: u32,
}

impl Bbr {
    fn rate(&self) -> f64 {
        self.rates.iter().copied().fold(0.0, f64::max)
    }

    /// The factors for the pacing rate and for the window.
    fn gains(&self) -> (f64, f64) {
        match self.round % 8 {
            _ if self.rounds_without_growth < 3 => (2.89, 2.89),
            0 => (1.25, 2.0),
            1 => (0.75, 2.0),
            _ => (1.0, 2.0),
        }
    }

    fn handle_ack(&mut self, packet: Packet, delivered: f64, round_trip: f64) {
        let rate = (delivered - packet.delivered_before) / round_trip;
        if packet.delivered_before >= self.delivered_before_round {
            self.round += 1;
            self.delivered_before_round = delivered;
            if !packet.is_application_limited {
                self.rounds_without_growth += 1;
                if self.rounds_without_growth <= 3 && self.rate() > 1.25 * self.rate_at_last_growth
                {
                    self.rate_at_last_growth = self.rate();
                    self.rounds_without_growth = 0;
                }
                self.rates.truncate(9);
                self.rates.push_front(0.0);
            }
        }
        self.rates[0] = self.rates[0].max(rate);
    }
}

/// The sending end of a connection.
#[derive(Debug)]
pub(super) struct TcpSender {
    control: Control,
    pub unsent: f64,
    in_flight: f64,
    delivered: f64,
    application_limited_until: f64,
    kernel_min_round_trip: f64,
    least_round_trip: f64,
    least_round_trip_expires_at: f64,
    smoothed_round_trip: f64,
    /// BBR sends no packet before this time.
    pub next_packet_at: f64,
}

impl TcpSender {
    pub fn new(uses_bbr: bool, round_trip: f64) -> TcpSender {
        let control = match uses_bbr {
            true => {
                Control::Bbr(Bbr { rates: [INITIAL_WINDOW / round_trip].into(), ..Bbr::default() })
            }
            false => Control::Cubic { window: INITIAL_WINDOW, before_loss: 0.0, lost_at: None },
        };
        TcpSender {
            control,
            unsent: 0.0,
            in_flight: 0.0,
            delivered: 0.0,
            application_limited_until: 0.0,
            kernel_min_round_trip: round_trip,
            least_round_trip: round_trip,
            least_round_trip_expires_at: 0.0,
            smoothed_round_trip: round_trip,
            next_packet_at: 0.0,
        }
    }

    pub fn round_trip(&self) -> TcpRoundTrip {
        let smoothed = Duration::from_secs_f64(self.smoothed_round_trip);
        TcpRoundTrip { smoothed, minimum: Duration::from_secs_f64(self.kernel_min_round_trip) }
    }

    fn window(&self) -> f64 {
        let window = match &self.control {
            Control::Cubic { window, .. } => *window,
            Control::Bbr(bbr) => bbr.gains().1 * bbr.rate() * self.least_round_trip + 3.0 * SEGMENT,
        };
        window.min(MAX_WINDOW)
    }

    pub fn write(&mut self, bytes: f64) {
        if self.unsent == 0.0 {
            self.application_limited_until = self.delivered + self.in_flight + 1.0;
        }
        self.unsent += bytes;
    }

    /// Returns the next packet that may be sent. It has at most `largest` bytes, or one segment.
    pub fn next_packet(&mut self, now: f64, largest: f64) -> Option<Packet> {
        if self.unsent == 0.0 || self.in_flight >= self.window() || now < self.next_packet_at {
            return None;
        }
        let bytes = self.unsent.min(largest.min(self.window() / 8.0).max(SEGMENT).round());
        self.unsent -= bytes;
        self.in_flight += bytes;
        if let Control::Bbr(bbr) = &self.control {
            self.next_packet_at = now + bytes / (bbr.gains().0 * bbr.rate());
        }
        let is_application_limited = self.delivered < self.application_limited_until;
        Some(Packet {
            bytes,
            sent_at: now,
            delivered_before: self.delivered,
            is_application_limited,
        })
    }

    pub fn handle_ack(&mut self, now: f64, packet: Packet) {
        let round_trip = now - packet.sent_at;
        let was_window_used = 2.0 * (self.in_flight + self.unsent) >= self.window();
        self.in_flight -= packet.bytes;
        self.delivered += packet.bytes;
        self.smoothed_round_trip += (round_trip - self.smoothed_round_trip) / 8.0;
        self.kernel_min_round_trip = self.kernel_min_round_trip.min(round_trip);
        if round_trip <= self.least_round_trip || now > self.least_round_trip_expires_at {
            self.least_round_trip = round_trip;
            self.least_round_trip_expires_at = now + 10.0;
        }
        match &mut self.control {
            Control::Bbr(bbr) => bbr.handle_ack(packet, self.delivered, round_trip),
            Control::Cubic { .. } if !was_window_used => {}
            Control::Cubic { window, lost_at: None, .. } => *window += packet.bytes,
            Control::Cubic { window, before_loss, lost_at: Some(lost_at) } => {
                // The window follows the curve of RFC 9438, and grows at least as Reno's does.
                let plateau_after = (*before_loss / SEGMENT * 0.3 / 0.4).cbrt();
                let curve = 0.4 * (now - *lost_at - plateau_after).powi(3) * SEGMENT + *before_loss;
                let growth = (curve - *window).min(*window / 2.0).max(SEGMENT / 2.0);
                *window += growth * packet.bytes / *window;
            }
        }
    }

    pub fn handle_loss(&mut self, now: f64, packet: Packet) {
        let used = self.in_flight;
        self.in_flight -= packet.bytes;
        self.unsent += packet.bytes;
        if let Control::Cubic { window, before_loss, lost_at } = &mut self.control
            && lost_at.is_none_or(|at| packet.sent_at > at)
        {
            *before_loss = window.min(2.0 * used);
            *window = (0.7 * *before_loss).max(2.0 * SEGMENT);
            *lost_at = Some(now);
        }
    }
}
