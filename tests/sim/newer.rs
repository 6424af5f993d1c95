//! The behaviour that only a simulated cluster of server 0.10 has: long polls that are answered
//! later, and the faults of that version.

use crate::loopback::ServerVersion;
use crate::status::Status;

use crate::sim::agenda::{Due, EPOCH};
use crate::sim::cluster;
use crate::sim::coverage::Reach;
use crate::sim::faults::{MOST_PARTITIONS, SETTLE, users_of};
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, WEST};

/// A mirror at rest renews the time of its lag within this many milliseconds. With the default
/// `idle_interval` it polls after 25 s, once the wait of 12 s that is then in flight has ended.
const LAG_RENEWAL: u64 = 45_000;

impl Sim {
    /// Delivers the replies to parked reads and held sends. Returns when the next ones are due.
    pub fn answer_later(&mut self) -> u64 {
        let mut next = u64::MAX;
        for cluster in 0..self.world.clusters.len() {
            if !self.is_newer(cluster) {
                continue;
            }
            let effects = self.world.at_core(cluster, |core, now| core.poll_effects(now));
            if let Some(daemon) = &mut self.daemon {
                daemon.wires.deliver(&mut self.world, cluster, effects);
            }
            let deadline = self.world.clusters[cluster].core.next_deadline();
            next = next.min(deadline.map_or(next, |at| at.saturating_sub(EPOCH).div_ceil(1000)));
        }
        next
    }

    /// Every session of a cluster ends, while its connections stay open.
    pub fn expire_sessions(&mut self) -> Option<Reach> {
        let cluster = self.rng.usize(0..2);
        let is_newer = self.is_newer(cluster);
        let core = &mut self.world.clusters[cluster].core;
        (is_newer && core.expire_sessions() > 0).then(|| users_of(cluster))
    }

    /// The partitions with one id get another primary than the rest.
    pub fn move_primary(&mut self) -> Option<Reach> {
        let count = self.world.clusters[WEST].nodes.len();
        if count == 1 || !self.is_newer(WEST) {
            return None;
        }
        let nodes = self.world.clusters[WEST].core.nodes();
        let partition = self.rng.u32(0..MOST_PARTITIONS / 2);
        let node = (nodes.primary_of(partition)? + self.rng.usize(1..count)) % count;
        nodes.move_primary(partition, node);
        Some(Reach::All)
    }

    /// For less than `settle`, sends are admitted and not committed. Meanwhile their connections or
    /// sessions may end, so that they are committed behind the client's back.
    pub fn hold_sends(&mut self) -> Option<Reach> {
        let is_newer = self.is_newer(WEST);
        let behaviour = self.world.clusters[WEST].core.behaviour();
        if !is_newer || std::mem::replace(&mut behaviour.hold_commits, true) {
            return None;
        }
        let release = Due::Cluster(cluster::Due::Release { cluster: WEST });
        self.world.agenda.later(self.rng.u64(SETTLE / 2..SETTLE), release);
        let (line, _) = self.any_line();
        self.write(line, 3);
        self.run_for(SETTLE / 3);
        match self.rng.u8(0..3) {
            0 => _ = self.cut(WEST),
            1 => _ = self.world.clusters[WEST].core.expire_sessions(),
            _ => {}
        }
        Some(Reach::All)
    }

    /// Commits the held sends now.
    pub fn release_sends(&mut self, cluster: usize) {
        self.world.clusters[cluster].core.behaviour().hold_commits = false;
        self.answer_later();
    }

    /// Upstream says nothing of idle partitions. A mirror at rest must still confirm their ends.
    pub fn await_renewed_lag(&mut self) {
        // A feed of an empty topic is at rest before it finds the topic replaced, and stops.
        let all_run =
            |sim: &Sim| sim.feeds().iter().all(|it| it.condition.status == Status::Running);
        let has_stopped =
            |sim: &Sim| sim.feeds().iter().any(|it| it.condition.status == Status::Error);
        if !self.is_newer(EAST) || !all_run(self) {
            return;
        }
        let since = self.world.agenda.wall();
        let end = self.world.agenda.now() + LAG_RENEWAL;
        let is_renewed = |sim: &Sim| {
            let now = sim.world.agenda.clock();
            sim.daemon.iter().flat_map(|daemon| &daemon.shards).all(|shard| {
                let times = shard.pipeline.lag_times(now);
                shard
                    .pipeline
                    .feed_reports(now)
                    .iter()
                    .all(|it| times.of(&it.source) >= Some(since))
            })
        };
        while !is_renewed(self) && !has_stopped(self) {
            let feeds = self.feeds();
            assert!(self.world.agenda.now() < end, "the lag is not renewed: {feeds:#?}");
            self.run_for(1000);
        }
    }

    pub fn is_newer(&self, cluster: usize) -> bool {
        self.world.clusters[cluster].core.server_version() != ServerVersion::V0_9
    }
}
