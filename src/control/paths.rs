//! Holds the pacing controllers, one for each cluster and direction. They run on the control thread
//! because all shards share the network path to a cluster. Each report from a shard goes to its
//! path's controller, which may change the grants of all shards.

use std::collections::BTreeMap;

use crate::pacing::{Grant, PathController, PathKey, TransferReport};
use crate::shard::event::Input;
use crate::time::Millis;

#[derive(Debug)]
pub(crate) struct PathControllers {
    shards: u16,
    /// The controller of each path, and the grant that each shard has last been given.
    by_path: BTreeMap<PathKey, (PathController, Vec<Option<Grant>>)>,
}

impl PathControllers {
    pub fn new(shards: u16) -> PathControllers {
        PathControllers { shards, by_path: BTreeMap::new() }
    }

    /// Takes the report of a shard. Returns a grant for that shard, and for each other shard whose
    /// grant has changed.
    pub fn handle_report(
        &mut self,
        now: Millis,
        reporter: u16,
        path: &PathKey,
        report: TransferReport,
    ) -> Vec<(u16, Input)> {
        let shards = self.shards;
        let new = || (PathController::new(shards, path.direction), vec![None; shards.into()]);
        let (controller, given) = self.by_path.entry(path.clone()).or_insert_with(new);
        controller.handle_report(now, reporter, report);
        let if_news = |(shard, given): (u16, &mut Option<Grant>)| {
            let grant = controller.grant(now, shard);
            let is_news = given.replace(grant) != Some(grant) || shard == reporter;
            is_news.then(|| (shard, Input::Grant(Box::new((path.clone(), grant)))))
        };
        (0..).zip(given).filter_map(if_news).collect()
    }
}
