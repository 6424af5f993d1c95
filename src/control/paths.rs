//! Holds the pacing controllers, one for each cluster and direction. They run on the control thread
//! because all shards share the network path to a cluster. Each report from a shard goes to its
//! path's controller, which may answer with new grants for all shards.

use std::collections::BTreeMap;

use crate::pacing::{PathController, PathKey, TransferReport};
use crate::shard::event::Input;
use crate::time::Millis;

#[derive(Debug)]
pub(crate) struct PathControllers {
    shards: u16,
    by_path: BTreeMap<PathKey, PathController>,
}

impl PathControllers {
    pub fn new(shards: u16) -> PathControllers {
        PathControllers { shards, by_path: BTreeMap::new() }
    }

    /// Takes the report of a shard. Returns a new grant for every shard, in their order, or none.
    pub fn handle_report(
        &mut self,
        now: Millis,
        shard: u16,
        path: &PathKey,
        report: TransferReport,
    ) -> Vec<Input> {
        let new = || PathController::new(path.direction, self.shards);
        let controller = self.by_path.entry(path.clone()).or_insert_with(new);
        if !controller.handle_report(now, shard, report) {
            return Vec::new();
        }
        let grant = |shard| Input::Grant(Box::new((path.clone(), controller.grant(now, shard))));
        (0..self.shards).map(grant).collect()
    }
}
