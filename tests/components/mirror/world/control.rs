//! The part of the control thread that a running feed depends on: the pacing controllers, and the
//! comparison of each cluster's nodes. Both are the daemon's own code.

use super::*;
use crate::control::clusters::ClusterUse;
use crate::control::paths::PathControllers;
use crate::iggy_client::admin::inspect::inspect;
use crate::iggy_client::admin::testing::{QueuedAdmin, run_by_round_trips};
use crate::iggy_client::cluster::inventory::Inspection;
use crate::iggy_client::cluster::survey::{ClusterSurvey, InspectionResult};
use crate::iggy_client::event::CallError;
use crate::shard::mirror::idling::watch::IdleEvent;

pub(super) struct Control {
    paths: PathControllers,
    /// By cluster. A survey begins when the pipeline has learned that there are several nodes.
    surveys: BTreeMap<Arc<str>, ClusterSurvey>,
    /// The nodes of the destination that are tried before the configured addresses.
    pub dial_order: Vec<Arc<str>>,
}

impl Control {
    pub fn new() -> Control {
        Control { paths: PathControllers::new(1), surveys: BTreeMap::new(), dial_order: Vec::new() }
    }

    pub fn wake(&self) -> u64 {
        self.surveys.values().map(|survey| survey.poll_timeout().0).min().unwrap_or(u64::MAX)
    }
}

impl World {
    pub(super) fn controlled(&mut self, message: ShardMessage) {
        match message {
            ShardMessage::OversizePermitWanted { feed } => {
                self.wishes += 1;
                self.large_wanted.push(feed);
            }
            ShardMessage::OversizePermitReleased { feed } => {
                self.large_wanted.retain(|wanted| *wanted != feed);
                self.large_held.take_if(|held| *held == feed);
            }
            ShardMessage::Transfers(transfers) => {
                let (path, report) = *transfers;
                let grants = self.control.paths.handle_report(Millis(self.now), 0, &path, report);
                self.events.extend(grants.into_iter().map(|(_, grant)| grant));
            }
            ShardMessage::CompareStarts { cluster, topic, partition } => {
                if let Some(survey) = self.control.surveys.get_mut(&cluster) {
                    survey.compare_starts(topic, partition);
                }
            }
            ShardMessage::ClusterReached(cluster) => self.tell(Input::ClusterReached(cluster)),
            ShardMessage::Proven(source, proofs) => {
                self.tell(Input::Idle(source, IdleEvent::Proven(proofs)));
            }
            // The simulator covers the restart of a feed that has no position.
            ShardMessage::SaveLedger { .. } => {}
            other => self.to_control.push(other),
        }
        if self.grant_large_slot && self.large_held.is_none() && !self.large_wanted.is_empty() {
            let feed = self.large_wanted.remove(0);
            self.large_held = Some(feed);
            self.tell(Input::OversizePermitGranted { feed });
        }
    }

    /// A node has gone away, which the daemon learns from the end of its connection.
    pub(super) fn hurry_survey(&mut self) {
        self.control.surveys.values_mut().for_each(ClusterSurvey::hurry);
    }

    pub(super) fn compare_nodes(&mut self) {
        self.compare_nodes_of(true);
        self.compare_nodes_of(false);
    }

    /// Inspects the nodes that are due, and publishes the view if that ends a round.
    fn compare_nodes_of(&mut self, upstream: bool) {
        let cluster = if upstream { &self.plan.from } else { &self.plan.to }.clone();
        let key = &cluster.key;
        let is_awaited = || self.pipeline.clusters().awaiting_views().contains(key);
        let first = || is_awaited().then(|| new_survey(&self.plan, &cluster));
        let Some(mut survey) = self.control.surveys.remove(key).or_else(first) else { return };
        let now = self.clock();
        for inspection in survey.poll_inspections(now.mono) {
            let result = self.inspect_node(upstream, key, &inspection);
            survey.handle_result(now, &inspection.address, result);
        }
        if survey.poll_round_end(now.mono) {
            let view = (!survey.is_single_server()).then(|| Box::new(survey.view().clone()));
            if !upstream {
                self.control.dial_order = view.iter().flat_map(|view| view.dial_order()).collect();
            }
            self.tell(Input::ClusterView(key.clone(), view));
        }
        if !survey.is_single_server() {
            self.control.surveys.insert(key.clone(), survey);
        }
    }

    fn inspect_node(
        &mut self,
        upstream: bool,
        cluster: &Arc<str>,
        inspection: &Inspection,
    ) -> InspectionResult {
        let address = inspection.address.clone();
        let broker = if upstream { &self.up } else { &self.down };
        let (upstream, node) = match self.node_at(upstream, &address) {
            _ if self.strange.contains(&address) => (true, 0),
            Some(node) if broker.up && broker.node_up[node] => (upstream, node),
            _ => return Err("refused".into()),
        };
        let admin = QueuedAdmin::new(cluster);
        let found = run_by_round_trips(&[&admin], inspect(&admin, inspection), |calls| {
            for (_, queued) in calls {
                let result = self.ask_node(upstream, node, &queued.call);
                queued.answer(result.map_err(CallError::Failed));
            }
        });
        let inventory = found.map_err(|error| error.cause.to_string())?;
        Ok((Place { peer: address.clone(), address }, inventory))
    }
}

fn new_survey(plan: &MirrorPlan, cluster: &ClusterPlan) -> ClusterSurvey {
    let mut usage = ClusterUse::unused();
    usage.add_mirror(&cluster.key, plan);
    let mut survey = ClusterSurvey::new(&cluster.addresses);
    survey.set_scope(usage.scope);
    survey.set_idle_pause(usage.idle_pause);
    survey
}
