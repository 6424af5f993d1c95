//! The interface between a shard's event loop and its pipeline. It is a trait so that a test can
//! run the loop with a stand-in for the pipeline.

use std::vec::Drain;

use crate::shard::event::{Input, Output, Wake};
use crate::shard::pipeline::Pipeline;
use crate::shard::snapshot::ShardStatus;
use crate::time::Now;

pub(crate) trait Decider {
    /// See [`Pipeline::advance`].
    fn advance(&mut self, now: Now, inputs: Drain<'_, Input>, out: &mut Vec<Output>) -> Wake;
    /// Fills in the part of the status that the driver does not know.
    fn report(&mut self, now: Now, status: &mut ShardStatus);
}

impl Decider for Pipeline {
    fn advance(&mut self, now: Now, inputs: Drain<'_, Input>, out: &mut Vec<Output>) -> Wake {
        Pipeline::advance(self, now, inputs, out)
    }

    fn report(&mut self, now: Now, status: &mut ShardStatus) {
        let shard = &mut status.shard;
        (shard.buffered, shard.buffer_limit) = self.buffered();
        (shard.saves, shard.save_failures) = self.saves();
        shard.feeds = self.snapshot(now);
        status.routed = self.routed(now);
        status.offsets.maps = self.feeds.offset_maps();
        status.lag_times = self.feeds.lag_times(now);
        status.bottlenecks = self.bottlenecks(now, &std::mem::take(&mut status.usage));
    }
}
