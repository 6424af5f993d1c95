//! Remembers when an MQTT broker may have dropped messages because its queue for the source was
//! full.
//!
//! A broker tells a subscriber neither the limit of that queue nor that it has dropped something.
//! The source does know when the queue can have grown: while it was not connected, and while it
//! held acknowledgements back. Such a period is first a suspicion. It is reported if messages
//! follow it, and forgotten if the queue turns out to be empty.
//!
//! A burst that fills a window of the broker's own, smaller than `receive_maximum`, goes unnoticed.

use std::time::Duration;

use crate::time::{Millis, UnixMicros};

/// How long status shows a period after its end.
const SHOWN_FOR: Duration = Duration::from_secs(3600);
/// The least time between two entries in the source's ledger of losses, each of which costs a
/// write.
const RECORD_INTERVAL: Duration = Duration::from_secs(10);

/// Why messages have waited at the broker.
#[derive(Clone, Copy, Debug)]
pub(super) enum BacklogCause {
    Disconnected,
    SlowDelivery,
    FullWindow,
    FullSpool,
    FailedSpool,
    NoSpool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct BacklogPeriod {
    pub cause: BacklogCause,
    pub from: UnixMicros,
    pub to: UnixMicros,
}

impl BacklogPeriod {
    /// This period, extended back to the start of an earlier one.
    fn including(self, earlier: Option<BacklogPeriod>) -> BacklogPeriod {
        let from = earlier.map_or(self.from, |earlier| earlier.from.min(self.from));
        BacklogPeriod { from, ..self }
    }
}

#[derive(Default)]
pub(super) struct OverflowRisk {
    suspected: Option<BacklogPeriod>,
    reported: Option<BacklogPeriod>,
    /// The reported period has grown since it was last recorded as a suspected loss.
    is_unrecorded: bool,
    recorded_at: Option<Millis>,
}

impl OverflowRisk {
    pub fn suspect(&mut self, period: BacklogPeriod) {
        self.suspected = Some(period.including(self.suspected));
    }

    /// The broker's queue is empty, so it cannot have overflowed since the last message.
    pub fn dismiss(&mut self) {
        self.suspected = None;
    }

    /// Reports the suspected period. Returns false if there is none.
    pub fn confirm(&mut self) -> bool {
        let Some(period) = self.suspected.take() else { return false };
        self.reported = Some(period.including(self.reported));
        self.is_unrecorded = true;
        true
    }

    /// Whether the reported period is to be recorded as a suspected loss now.
    pub fn poll_record(&mut self, now: Millis) -> bool {
        let is_due = self.is_unrecorded
            && self.recorded_at.is_none_or(|at| now.since(at) >= RECORD_INTERVAL);
        if is_due {
            self.is_unrecorded = false;
            self.recorded_at = Some(now);
        }
        is_due
    }

    /// Ends the report after [`SHOWN_FOR`]. Returns true if it has done so.
    pub fn expire(&mut self, now: UnixMicros) -> bool {
        let age = |period: &BacklogPeriod| Duration::from_micros(now.0.saturating_sub(period.to.0));
        self.reported.take_if(|period| age(period) > SHOWN_FOR).is_some()
    }

    pub fn is_reported(&self) -> bool {
        self.reported.is_some()
    }

    /// The detail for status. `loss` says what the broker does with messages that are not read.
    pub fn describe(&self, loss: &str) -> Option<String> {
        let BacklogPeriod { cause, from, to } = self.reported?;
        let cause = match cause {
            BacklogCause::Disconnected => "the source was not connected",
            BacklogCause::SlowDelivery => "the source had to wait for Iggy",
            BacklogCause::FullWindow => "receive_maximum messages were unacknowledged",
            BacklogCause::FullSpool => "the spool had reached max_spool_bytes",
            BacklogCause::FailedSpool => "the spool could not be written",
            BacklogCause::NoSpool => "the source had to wait for Iggy without a spool",
        };
        Some(format!("messages from {from} to {to} may be missing, because {cause}, and {loss}"))
    }
}
