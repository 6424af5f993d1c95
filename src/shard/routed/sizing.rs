//! Times the sends of a routed feed, and sizes the next ones: see [`crate::fanout::send_size`].
//!
//! A batch keeps its size, so that latency and the reuse of buffers do not depend on the path. On a
//! long path a send merges several batches, and the window of batches grows by the same factor.

use std::collections::BTreeMap;

use crate::config::DeliveryPlan;
use crate::fanout::queues::{QueueId, SendBounds};
use crate::fanout::send_size::{SMALL, SendSize};
use crate::iggy_wire::ServerError;
use crate::shard::event::Failure;
use crate::status::bottleneck::LONG_PATH;
use crate::time::Now;

/// More connections gain nothing unless TCP's window limits them.
const NEARBY_CONNECTIONS: usize = 4;

#[derive(Debug)]
pub(super) struct Sizing {
    /// The bytes of a full batch, and the most of a send.
    batch: u64,
    most: u64,
    size: SendSize,
    /// The latest send may have failed because of its size, so it is retried in batches.
    has_failed: bool,
    outstanding: BTreeMap<QueueId, Sent>,
}

#[derive(Debug)]
struct Sent {
    at: Now,
    bytes: u64,
    is_probe: bool,
}

impl Sizing {
    pub fn new(plan: &DeliveryPlan) -> Sizing {
        let (batch, most) = (plan.max_batch_bytes.into(), plan.max_send_bytes.into());
        Sizing {
            batch,
            most,
            size: SendSize::default(),
            has_failed: false,
            outstanding: BTreeMap::new(),
        }
    }

    /// The bounds of a send for which the path allows `allowance` bytes. A batch above that is
    /// split only on a full path, where it would lengthen a queue.
    pub fn bounds(&self, allowance: u64, is_path_full: bool) -> SendBounds {
        let merged = self.size.bytes().max(self.batch).min(self.most);
        let split = match self.most > self.batch {
            true if self.size.wants_probe() && !is_path_full => SMALL as usize,
            true if self.has_failed => 2 * self.batch as usize,
            _ => usize::MAX,
        };
        SendBounds {
            merged: merged.min(allowance) as usize,
            split: if is_path_full { split.min(allowance as usize) } else { split },
            window_factor: (merged / self.batch.max(1)).max(1) as usize,
        }
    }

    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// How many connections the outstanding sends are worth.
    pub fn connections(&self) -> usize {
        let fills_long_path = self.size.delay().is_some_and(|delay| delay >= LONG_PATH)
            && self.outstanding.values().any(|sent| sent.bytes > SMALL);
        self.outstanding.len().min(if fills_long_path { usize::MAX } else { NEARBY_CONNECTIONS })
    }

    pub fn handle_send(&mut self, now: Now, queue: QueueId, bytes: usize, is_path_full: bool) {
        let is_probe = self.size.wants_probe() && !is_path_full;
        self.outstanding.insert(queue, Sent { at: now, bytes: bytes as u64, is_probe });
    }

    pub fn handle_reply(&mut self, now: Now, queue: QueueId, failure: Option<&Failure>) {
        let Some(Sent { at, bytes, is_probe }) = self.outstanding.remove(&queue) else { return };
        match failure {
            None => self.size.handle_reply(bytes, now.since(at), is_probe),
            Some(Failure::TimedOut) => self.size.restart(),
            Some(&Failure::Refused(code)) if ServerError { code }.is_too_large() => {
                self.size.handle_too_large(bytes);
            }
            // After a reset, the search for the frame limit needs the same size again.
            Some(_) => return,
        }
        self.has_failed = failure.is_some();
    }
}
