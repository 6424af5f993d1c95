//! Measures how long the sends of a routed feed take, and chooses the size of the next ones by the
//! rule in [`crate::fanout::send_size`].
//!
//! The size of a batch stays fixed, so that latency and the reuse of buffers do not depend on the
//! network path. On a path with a long round trip, one send merges several batches instead, and the
//! number of batches that may be unacknowledged grows by the same factor.

use std::collections::BTreeMap;

use crate::config::DeliveryPlan;
use crate::fanout::queues::{QueueId, SendBounds};
use crate::fanout::send_size::{SMALL, SendSize};
use crate::iggy_wire::ServerError;
use crate::shard::event::Failure;
use crate::status::bottleneck::LONG_PATH;
use crate::time::Now;

/// The most connections to use on a short path. More of them help only on a long path, where TCP's
/// window limits each one.
const NEARBY_CONNECTIONS: usize = 4;

#[derive(Debug)]
pub(super) struct SendSizer {
    /// The size of a full batch, in bytes.
    batch_bytes: u64,
    /// The size of the largest send that the configuration allows, in bytes.
    max_send_bytes: u64,
    size: SendSize,
    /// Whether the latest send failed in a way that its size may have caused. Sends are then split
    /// into parts of at most two batches.
    has_failed: bool,
    outstanding: BTreeMap<QueueId, TimedSend>,
}

#[derive(Debug)]
struct TimedSend {
    at: Now,
    bytes: u64,
    is_probe: bool,
}

impl SendSizer {
    pub fn new(plan: &DeliveryPlan) -> SendSizer {
        let (batch_bytes, max_send_bytes) =
            (plan.max_batch_bytes.into(), plan.max_send_bytes.into());
        SendSizer {
            batch_bytes,
            max_send_bytes,
            size: SendSize::default(),
            has_failed: false,
            outstanding: BTreeMap::new(),
        }
    }

    /// The size limits for the next send, when pacing allows it `allowance` bytes. A batch above
    /// the allowance is split only if the path is full, because there it would add to the queueing
    /// delay.
    pub fn bounds(&self, allowance: u64, is_path_full: bool) -> SendBounds {
        let merged = self.size.bytes().max(self.batch_bytes).min(self.max_send_bytes);
        let split = match self.max_send_bytes > self.batch_bytes {
            true if self.size.wants_probe() && !is_path_full => SMALL as usize,
            true if self.has_failed => 2 * self.batch_bytes as usize,
            _ => usize::MAX,
        };
        SendBounds {
            merged: merged.min(allowance) as usize,
            split: if is_path_full { split.min(allowance as usize) } else { split },
            window_factor: (merged / self.batch_bytes.max(1)).max(1) as usize,
        }
    }

    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// The number of connections over which the outstanding sends should be spread.
    pub fn connections(&self) -> usize {
        let fills_long_path = self.size.delay().is_some_and(|delay| delay >= LONG_PATH)
            && self.outstanding.values().any(|sent| sent.bytes > SMALL);
        self.outstanding.len().min(if fills_long_path { usize::MAX } else { NEARBY_CONNECTIONS })
    }

    pub fn handle_send(&mut self, now: Now, queue: QueueId, bytes: usize, is_path_full: bool) {
        let is_probe = self.size.wants_probe() && !is_path_full;
        self.outstanding.insert(queue, TimedSend { at: now, bytes: bytes as u64, is_probe });
    }

    pub fn handle_reply(&mut self, now: Now, queue: QueueId, failure: Option<&Failure>) {
        let Some(TimedSend { at, bytes, is_probe }) = self.outstanding.remove(&queue) else {
            return;
        };
        match failure {
            None => self.size.handle_reply(bytes, now.since(at), is_probe),
            Some(Failure::TimedOut) => self.size.restart(),
            Some(&Failure::Refused(code)) if ServerError { code }.is_too_large() => {
                self.size.handle_too_large(bytes);
            }
            // Other failures leave the send size unchanged. After a connection reset, the same size
            // must be tried again to find out whether it exceeds the server's frame limit.
            Some(_) => return,
        }
        self.has_failed = failure.is_some();
    }
}
