//! The settings of the queues: fixed policies, and limits that follow the measured ack times.

use std::time::Duration;

use crate::fanout::admission::Disposition;

/// The limits and policies of the queues.
#[derive(Clone, Copy, Debug)]
pub struct QueueOptions {
    /// The maximum number of outstanding sends.
    pub concurrent: usize,
    /// First pause after a failure.
    pub retry_first: Duration,
    /// Longest pause.
    pub retry_longest: Duration,
    /// The first value of [`SendBounds::merged`].
    pub most_together: usize,
    /// The policy for a message whose partition id is out of range.
    pub outside: Disposition,
    /// Messages name their partition by id, so a queue waits if its partition disappears.
    pub by_id: bool,
}

/// The limits that follow from the measured ack times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendBounds {
    /// Queued groups are merged into one send of up to this many bytes.
    pub merged: usize,
    /// A larger group is split.
    pub split: usize,
    /// This many times `max_in_flight_batches` batches may be in flight.
    pub window_factor: usize,
}
