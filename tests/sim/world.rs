//! The daemon's simulated environment and its faults.

use std::collections::{BTreeMap, BTreeSet};

use crate::batch::{SourceKey, TopicName};
use crate::loopback::core::Core;
use crate::statefile::control::ControlState;
use crate::statefile::model_disk::Direct;
use crate::status::admin_command::Answer;
use crate::status::losses::LossLedger;

use crate::sim::agenda::{Agenda, Due};
use crate::sim::blame::Blame;
use crate::sim::cluster::{self, Cluster};
use crate::sim::coverage::Reach;
use crate::sim::disk::Disk;
use crate::sim::exactly_once::Reports;
use crate::sim::faults::{Fault, reach_of};
use crate::sim::policies::Policies;
use crate::sim::poll::Table;
use crate::sim::postgres::Postgres;
use crate::sim::sightings::Sightings;
use crate::sim::story::Story;
use crate::sim::wire::StagedSends;

pub struct World {
    pub rng: fastrand::Rng,
    pub agenda: Agenda,
    pub clusters: Vec<Cluster>,
    pub postgres: Postgres,
    /// The database of the polling source, if the seed has one.
    pub table: Option<Table>,
    pub disk: Disk,
    /// What the mirror does about bad messages, if the seed has them.
    pub policies: Option<Policies>,
    /// Set if the routed sources have `exactly_once`.
    pub exactly_once: Option<Reports>,
    /// The sources that an operator has paused.
    pub paused: BTreeSet<SourceKey>,
    /// The control file of each mirror.
    pub controls: BTreeMap<SourceKey, ControlState>,
    /// The daemon is started with `--accept-gap`.
    pub accept_gap: bool,
    pub story: Story,
    /// Lists of topics that shards asked for.
    pub lists: u64,
    /// The number of requests for the oversize permit.
    pub slots: u64,
    pub staged_sends: StagedSends,
    /// Destination topics that somebody replaced, and when, µs.
    pub replaced: BTreeMap<TopicName, u64>,
    /// Destination partitions that somebody else wrote to.
    pub shared: BTreeSet<(TopicName, u32)>,
    /// The mirror's feeds share the destination's partitions, each with sends of its own.
    pub has_balanced_mirror: bool,
    /// The losses that all sources have reported.
    pub losses: LossLedger,
    /// What upstream's replies have shown, if a test watches a topic.
    pub sightings: Sightings,
    /// The topics whose failures justify an open breaker.
    pub blame: Blame,
    /// The results of admin commands to captures, by number.
    pub answers: Vec<(u64, Answer)>,
    /// Faults of single requests and saves that acted since the last step.
    pub struck: Vec<(Fault, Reach)>,
}

impl World {
    pub fn new(seed: u64, clusters: Vec<Cluster>, is_told: bool) -> World {
        let mut rng = fastrand::Rng::with_seed(seed);
        let direct = [Direct::Works, Direct::RefusedAtOpen, Direct::RefusedAtWrite];
        let disk = Disk::new(direct[rng.usize(0..direct.len())]);
        World {
            rng,
            agenda: Agenda::default(),
            clusters,
            postgres: Postgres::new(seed),
            table: None,
            disk,
            policies: None,
            exactly_once: None,
            paused: BTreeSet::new(),
            controls: BTreeMap::new(),
            accept_gap: false,
            lists: 0,
            slots: 0,
            staged_sends: StagedSends::default(),
            story: Story::new(is_told),
            replaced: BTreeMap::new(),
            shared: BTreeSet::new(),
            has_balanced_mirror: false,
            losses: LossLedger::default(),
            sightings: Sightings::default(),
            blame: Blame::default(),
            answers: Vec::new(),
            struck: Vec::new(),
        }
    }

    /// Number of the cluster with this key.
    pub fn cluster(&self, key: &str) -> usize {
        self.clusters.iter().position(|cluster| *cluster.key == *key).expect("a cluster")
    }

    /// Calls a cluster's core at the current time, and notes a fault that it applies.
    pub fn at_core<T>(&mut self, cluster: usize, call: impl FnOnce(&mut Core, u64) -> T) -> T {
        let core = &mut self.clusters[cluster].core;
        let before = core.faults().newest().map_or(0, |(before, _)| before + 1);
        let result = call(core, self.agenda.wall());
        if let Some((_, applied)) = core.faults().newest().filter(|(at, _)| *at >= before) {
            self.struck.push((Fault::of(cluster, applied), reach_of(cluster, applied)));
        }
        result
    }

    pub fn pass_to(&mut self, at: u64) {
        self.agenda.pass_to(at);
        self.story.pass_to(self.agenda.now());
    }

    /// Handles an event that is independent of the daemon.
    pub fn happen(&mut self, due: Due) {
        match due {
            Due::Cluster(cluster::Due::Late { cluster, late }) => {
                let now = self.agenda.wall();
                self.clusters[cluster].core.late_append(late, now);
            }
            Due::Cluster(cluster::Due::Release { cluster }) => {
                self.clusters[cluster].core.behaviour().hold_commits = false;
            }
            Due::Postgres(due) => self.postgres.happen(&mut self.agenda, due),
            Due::News(..)
            | Due::AddRouted(..)
            | Due::Conn(..)
            | Due::Mirror(..)
            | Due::Wire(_)
            | Due::Disk(_) => {
                unreachable!("it ended with the daemon")
            }
        }
    }
}
