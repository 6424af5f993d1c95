//! Measures how long the sends of a routed feed take, and chooses the size of the next ones by the
//! rule in [`crate::fanout::send_size`].
//!
//! The size of a batch does not depend on the network path, and so neither do latency and the reuse
//! of buffers. On a path with a long round trip, one send merges several batches instead.

use std::collections::BTreeMap;

use crate::config::DeliveryPlan;
use crate::fanout::queues::{QueueId, SendBounds};
use crate::fanout::send_size::{SMALL, SendSize};
use crate::iggy_client::event::Failure;
use crate::iggy_wire::ServerError;
use crate::status::bottleneck::LONG_PATH;
use crate::time::Now;

/// The most connections to use on a short path. More of them help only on a long path, where TCP's
/// window limits each one.
const MAX_SHORT_PATH_CONNECTIONS: usize = 4;

#[derive(Debug, Default)]
pub(super) struct SendSizer {
    /// The size of a full batch, in bytes.
    max_batch_bytes: u64,
    /// The size of the largest send that the configuration allows, in bytes.
    max_send_bytes: u64,
    adaptive_send_size: SendSize,
    /// Whether the latest send failed in a way that its size may have caused. Sends are then split
    /// into parts of at most two batches.
    last_send_may_be_too_large: bool,
    outstanding_sends: BTreeMap<QueueId, TimedSend>,
}

#[derive(Debug)]
struct TimedSend {
    sent_at: Now,
    bytes: u64,
    measures_base_delay: bool,
}

impl SendSizer {
    pub fn new(plan: &DeliveryPlan) -> SendSizer {
        SendSizer {
            max_batch_bytes: plan.max_batch_bytes.into(),
            max_send_bytes: plan.max_send_bytes.into(),
            ..SendSizer::default()
        }
    }

    /// The size limits for the next send, when pacing allows it `allowance` bytes. A batch above
    /// the allowance is split only if the path is full, because there it would add to the queueing
    /// delay.
    pub fn next_send_bounds(&self, allowance: u64, is_path_full: bool) -> SendBounds {
        let merged =
            self.adaptive_send_size.bytes().max(self.max_batch_bytes).min(self.max_send_bytes);
        let split = match self.max_send_bytes > self.max_batch_bytes {
            true if self.wants_probe(is_path_full) => SMALL as usize,
            true if self.last_send_may_be_too_large => 2 * self.max_batch_bytes as usize,
            _ => usize::MAX,
        };
        SendBounds {
            max_merged_bytes: merged.min(allowance) as usize,
            split_above_bytes: if is_path_full { split.min(allowance as usize) } else { split },
        }
    }

    /// Whether the next send should be small, to measure the delay. One at a time is enough.
    fn wants_probe(&self, is_path_full: bool) -> bool {
        self.adaptive_send_size.wants_probe()
            && !is_path_full
            && !self.outstanding_sends.values().any(|sent| sent.measures_base_delay)
    }

    pub fn outstanding_sends(&self) -> usize {
        self.outstanding_sends.len()
    }

    /// The number of connections over which the outstanding sends should be spread.
    pub fn wanted_connection_count(&self) -> usize {
        let fills_long_path =
            self.adaptive_send_size.delay().is_some_and(|delay| delay >= LONG_PATH)
                && self.outstanding_sends.values().any(|sent| sent.bytes > SMALL);
        self.outstanding_sends.len().min(if fills_long_path {
            usize::MAX
        } else {
            MAX_SHORT_PATH_CONNECTIONS
        })
    }

    pub fn record_send_start(
        &mut self,
        now: Now,
        queue: QueueId,
        bytes: usize,
        is_path_full: bool,
    ) {
        let is_probe = self.wants_probe(is_path_full);
        self.outstanding_sends.insert(
            queue,
            TimedSend { sent_at: now, bytes: bytes as u64, measures_base_delay: is_probe },
        );
    }

    pub fn handle_reply(&mut self, now: Now, queue: QueueId, failure: Option<&Failure>) {
        let Some(TimedSend { sent_at: at, bytes, measures_base_delay: is_probe }) =
            self.outstanding_sends.remove(&queue)
        else {
            return;
        };
        match failure {
            None => self.adaptive_send_size.handle_reply(bytes, now.since(at), is_probe),
            Some(Failure::TimedOut) => self.adaptive_send_size.restart(),
            Some(&Failure::Refused(code)) if ServerError { code }.is_too_large() => {
                self.adaptive_send_size.handle_too_large(bytes);
            }
            // Other failures leave the send size unchanged. After a connection reset, the same size
            // must be tried again to find out whether it exceeds the server's frame limit.
            Some(_) => return,
        }
        self.last_send_may_be_too_large = failure.is_some();
    }
}
