//! What differs between the two engines: where their status is found, and how an operator continues
//! a source that has stopped.

use crate::batch::TopicName;
use crate::ingest::iggy_routed;
use crate::shard::pipeline::Pipeline;
use crate::statefile::StateFile;
use crate::statefile::routed::{Checkpoint, RoutedState};
use crate::status::{Condition, Status};
use crate::time::Now;

use crate::sim::disk::Disk;
use crate::sim::histories::upstream::TOPIC;
use crate::sim::run::Sim;

const SOURCE: &str = "mirror";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    Plain,
    Routed,
}

/// What status shows for the partition that has the messages.
#[derive(Debug)]
pub struct Report {
    pub condition: Condition,
    pub lag: Option<u64>,
    /// The time up to which the lag counts every message, in microseconds.
    pub lag_as_of: Option<u64>,
    /// Whether everything that was read is acked and saved.
    pub is_saved: bool,
}

impl Report {
    pub fn is_stopped(&self) -> bool {
        self.condition.status == Status::Error
    }
}

impl Engine {
    /// The destination's stream and topic.
    pub fn copy(self) -> (&'static str, &'static str) {
        match self {
            Engine::Plain => TOPIC,
            Engine::Routed => ("routed-shop", TOPIC.1),
        }
    }

    /// Returns `None` while no daemon runs, or the partition has no feed.
    pub fn report(self, sim: &Sim) -> Option<Report> {
        let now = sim.world.agenda.clock();
        sim.daemon.as_ref()?.shards.iter().find_map(|shard| match self {
            Engine::Plain => plain_report(&shard.pipeline, now),
            Engine::Routed => routed_report(&shard.pipeline, now),
        })
    }
}

fn plain_report(shard: &Pipeline, now: Now) -> Option<Report> {
    let feed = shard.feed_reports(now).into_iter().find(|feed| feed.partition == 0)?;
    Some(Report {
        lag: feed.knows_end.then_some(feed.lag_messages),
        lag_as_of: shard.lag_times(now).of(SOURCE),
        is_saved: feed.position == feed.durable_position && feed.lag_messages == 0,
        condition: feed.condition,
    })
}

fn routed_report(shard: &Pipeline, now: Now) -> Option<Report> {
    let feed = shard.routed_reports(now).pop()?;
    Some(Report {
        lag: feed.status.lag_messages,
        lag_as_of: shard.lag_times(now).of(SOURCE),
        is_saved: feed.status.position == feed.status.durable_position && feed.pending_batches == 0,
        condition: feed.condition,
    })
}

/// Does to a routed mirror's state file what `state reset --topic … --append` does, with
/// `--partition` if the `advice` has it. No daemon may run.
pub fn reset_as_advised(disk: &mut Disk, advice: &str) {
    assert!(advice.contains("state reset"), "the advice names no reset: {advice}");
    let partition = advice.contains("--partition").then_some(0);
    let files = disk.settle();
    let mut entries = files.newest_opaque(SOURCE).into_iter();
    let newest = entries.find(|(_, entry)| entry.checkpoint.is_of_source());
    let (old, entry) = newest.expect("a saved position");
    let saved = Checkpoint::Opaque(entry.checkpoint.clone());
    let topic = TopicName::new(TOPIC.0, TOPIC.1);
    let checkpoint = iggy_routed::rewound(&saved, &topic, partition).expect("its own checkpoint");
    let mut delivery = entry.delivery.clone();
    delivery.epoch += 1;
    let mut file = StateFile { generation: old.generation + 1, ..old.clone() };
    file.opaque_entries.retain(|other| other != entry);
    disk.replace(&file.with_routed([RoutedState { delivery, checkpoint }]));
}
