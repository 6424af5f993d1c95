//! Checks a mirror's claims against what its upstream cluster has committed: the bound of the loss
//! in a failover is never too low, and the lag counts every message that is older than its date.
//!
//! The figures come from the product's own code. `endings` checks those of logs that were replaced.

use crate::batch::TopicName;
use crate::control::mirror::backlog::Backlogs;
use crate::iggy_client::cluster::view::Quorum;
use crate::shard::pipeline::Pipeline;
use crate::status::report::{ShardFigures, ShardReport};
use crate::time::Now;

use crate::sim::agenda::EPOCH;
use crate::sim::daemon::Daemon;
use crate::sim::scenario::{EAST, Topic};
use crate::sim::shadow::Line;
use crate::sim::world::World;

const SOURCE: &str = "mirror";
/// The least time between two checks, in milliseconds.
const INTERVAL: u64 = 200;

/// What one daemon has measured so far.
#[derive(Default)]
pub struct Claims {
    backlogs: Backlogs,
    check_at: u64,
    /// The latest time up to which the whole mirror was said to be copied, in microseconds.
    pub copied_until: Option<u64>,
}

/// No message of the partition from `offset` on was committed before `time`.
struct Claim {
    what: &'static str,
    topic: TopicName,
    partition: u32,
    offset: u64,
    time: u64,
}

impl Claims {
    pub fn check(&mut self, world: &mut World, daemon: &Daemon, topics: &[Topic], lines: &[Line]) {
        let now = world.agenda.clock();
        let Some(survey) = daemon.surveys.get(&EAST).filter(|_| now.mono.0 >= self.check_at) else {
            return;
        };
        self.check_at = now.mono.0 + INTERVAL;
        // Status then says that its figures rest on one node.
        if survey.view().quorum == Quorum::OutOfReach {
            return;
        }
        let covered_at = daemon.control.majority_covered_at().map(|at| now.wall_time_of(at).0);
        self.copied_until = covered_at;
        let mut claims = Vec::new();
        for (number, shard) in (0..).zip(&daemon.shards) {
            if shard
                .pipeline
                .clusters()
                .view("east")
                .is_none_or(|it| it.quorum != Quorum::OutOfReach)
            {
                self.add_claims(now, status_of(now, number, &shard.pipeline), &mut claims);
            }
        }
        for line in lines.iter().filter(|line| line.has_first_log()) {
            let topic = &topics[line.topic].name;
            let partition = line.partition;
            if let Some(time) = covered_at.filter(|_| !daemon.control.has_found(topic, partition)) {
                let what = "the search for partitions";
                Claim { what, topic: topic.clone(), partition, offset: 0, time }.assert_true(world);
            }
            let own = claims.iter().filter(|it| it.topic == *topic && it.partition == partition);
            own.for_each(|claim| claim.assert_true(world));
        }
    }

    fn add_claims(&mut self, now: Now, mut status: ShardReport, claims: &mut Vec<Claim>) {
        self.backlogs.handle_status(now, SOURCE, &mut status);
        for (feed, (_, loss)) in status.feeds.iter().zip(&status.losses) {
            let claim = |what, offset, time| Claim {
                what,
                topic: feed.upstream.clone(),
                partition: feed.partition,
                offset,
                time,
            };
            let copied_until = loss.map(|loss| EPOCH.saturating_add_signed(loss.copied_until));
            self.copied_until = self.copied_until.min(copied_until);
            claims.extend(copied_until.map(|time| claim("the bound", feed.position, time)));
            let counted_at = status.lag_times.of(SOURCE).filter(|_| feed.knows_end);
            let end = feed.position + feed.lag_messages;
            claims.extend(counted_at.map(|time| claim("the lag", end, time)));
        }
    }
}

impl Claim {
    fn assert_true(&self, world: &mut World) {
        let Claim { what, topic, partition, offset, time } = self;
        let now = world.agenda.now();
        let Some(log) = world.clusters[EAST].log((&topic.stream, &topic.topic), *partition) else {
            return;
        };
        let older_end = log.offset_at(*time);
        let left_out = log.read(*offset, 1).last.filter(|first| *first < older_end);
        assert!(
            left_out.is_none(),
            "{what} leaves out {topic}/{partition} from {offset} to {older_end}: at {now} ms it \
             is dated {} ms",
            time.saturating_sub(EPOCH) / 1000
        );
    }
}

/// The parts of a shard's report from which the figures follow.
fn status_of(now: Now, shard: u16, pipeline: &Pipeline) -> ShardReport {
    ShardReport {
        figures: ShardFigures { shard, ..ShardFigures::default() },
        feeds: pipeline.feed_reports(now),
        lag_times: pipeline.lag_times(now),
        ..ShardReport::default()
    }
}
