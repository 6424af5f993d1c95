//! Records which source writes to each destination topic, so that discovery never adds a second
//! writer, which would damage the copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::saved_topics;
use crate::batch::{SourceKey, TopicName};
use crate::config::{ClusterPlan, Config, MirrorPlan, OnBadRecord, TopicPlan, same_address};
use crate::statefile::StateFiles;
use crate::statefile::inspect::newest_feeds;

#[derive(Default)]
pub(crate) struct Destinations {
    /// A cluster's number is its place here. Clusters that share an address count as one.
    clusters: Vec<Arc<ClusterPlan>>,
    writers: BTreeMap<(usize, TopicName), DestinationWriter>,
}

#[derive(PartialEq, Eq)]
struct DestinationWriter {
    source: SourceKey,
    /// The topic that is copied, unless the messages are routed or dead letters.
    upstream: Option<TopicName>,
}

impl Destinations {
    pub fn new(config: &Config, files: &StateFiles) -> Destinations {
        let mut destinations = Destinations::default();
        destinations.add_sources(config, files);
        destinations
    }

    /// Adds the destinations that `config` names, and then those of the discovered topics in
    /// `files`. So a topic that was being copied keeps its destination against a new topic.
    pub fn add_sources(&mut self, config: &Config, files: &StateFiles) {
        for plan in &config.mirrors {
            for topic in &plan.topics {
                self.insert(&plan.to, &topic.downstream, &plan.key, Some(&topic.upstream));
            }
            if let OnBadRecord::DeadLetter(topic) = &plan.on_bad_record {
                self.insert(&plan.to, topic, &plan.key, None);
            }
        }
        for delivery in config.routed.iter().map(|plan| &plan.delivery) {
            for topic in delivery.literals() {
                self.insert(&delivery.to, &topic, &delivery.key, None);
            }
        }
        self.claim_saved(config, files);
    }

    fn claim_saved(&mut self, config: &Config, files: &StateFiles) {
        for plan in &config.mirrors {
            let selection = &plan.selection;
            let entries = newest_feeds(files.usable().filter(|file| file.source == plan.key));
            for topic in saved_topics(plan, selection, &entries, &files.control(&plan.key)) {
                // The source reports the conflict when it claims the topic itself.
                let _ = self.claim(plan, &topic);
            }
        }
    }

    /// Changes to a new configuration, in which `started` start from `files`. The other sources
    /// keep their discovered topics. Returns the sources that name the destination of such a topic.
    pub fn reload(
        &mut self,
        config: &Config,
        files: &StateFiles,
        started: &BTreeSet<SourceKey>,
    ) -> BTreeMap<SourceKey, String> {
        let old = std::mem::replace(self, Destinations::new(config, &StateFiles::default()));
        let mut conflicts = BTreeMap::new();
        for ((_, name), writer) in old.writers {
            let plan = config.mirrors.iter().find(|plan| plan.key == writer.source);
            let (Some(plan), Some(upstream)) = (plan, &writer.upstream) else { continue };
            if started.contains(&plan.key) || plan.topics.iter().any(|it| it.upstream == *upstream)
            {
                continue;
            }
            let why = format!(
                "source {} copies {upstream} to {name} already; exclude the topic there",
                plan.key
            );
            let key = (self.number(&plan.to), name);
            conflicts.extend(self.writers.insert(key, writer).map(|other| (other.source, why)));
        }
        self.claim_saved(config, files);
        conflicts
    }

    /// Makes the topic the writer of its destination, or describes the writer that this has.
    pub(super) fn claim(&mut self, plan: &MirrorPlan, topic: &TopicPlan) -> Result<(), String> {
        let own = || DestinationWriter {
            source: plan.key.clone(),
            upstream: Some(topic.upstream.clone()),
        };
        let key = (self.number(&plan.to), topic.downstream.clone());
        let name = &topic.downstream;
        match &*self.writers.entry(key).or_insert_with(own) {
            writer if *writer == own() => Ok(()),
            DestinationWriter { source, upstream: Some(other) } => {
                Err(format!("source {source} copies {other} to {name} already"))
            }
            DestinationWriter { source, upstream: None } => {
                Err(format!("source {source} writes other messages to {name}"))
            }
        }
    }

    pub(super) fn release(&mut self, plan: &MirrorPlan, topic: &TopicPlan) {
        let key = (self.number(&plan.to), topic.downstream.clone());
        self.writers.remove(&key);
    }

    /// Whether the source writes to this topic of its destination cluster.
    pub(super) fn is_written_by(&mut self, plan: &MirrorPlan, topic: &TopicName) -> bool {
        let key = (self.number(&plan.to), topic.clone());
        self.writers.get(&key).is_some_and(|writer| writer.source == plan.key)
    }

    fn insert(
        &mut self,
        cluster: &Arc<ClusterPlan>,
        topic: &TopicName,
        source: &SourceKey,
        upstream: Option<&TopicName>,
    ) {
        let key = (self.number(cluster), topic.clone());
        self.writers
            .insert(key, DestinationWriter { source: source.clone(), upstream: upstream.cloned() });
    }

    fn number(&mut self, cluster: &Arc<ClusterPlan>) -> usize {
        let known = self.clusters.iter().position(|it| is_same_cluster(it, cluster));
        known.unwrap_or_else(|| {
            self.clusters.push(cluster.clone());
            self.clusters.len() - 1
        })
    }
}

pub(crate) fn is_same_cluster(left: &ClusterPlan, right: &ClusterPlan) -> bool {
    let is_shared = |address: &String| right.addresses.iter().any(|it| same_address(it, address));
    left.key == right.key || left.addresses.iter().any(is_shared)
}
