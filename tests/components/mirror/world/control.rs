//! The part of the control thread that a running feed depends on: the pacing controllers, and the
//! comparison of the destination's nodes. Both are the daemon's own code.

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
    /// It begins when the pipeline has learned that the destination has several nodes.
    survey: Option<ClusterSurvey>,
    /// The nodes of the destination that are tried before the configured addresses.
    pub dial_order: Vec<Arc<str>>,
}

impl Control {
    pub fn new() -> Control {
        Control { paths: PathControllers::new(1), survey: None, dial_order: Vec::new() }
    }

    pub fn wake(&self) -> u64 {
        self.survey.as_ref().map_or(u64::MAX, |survey| survey.poll_timeout().0)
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
            ShardMessage::CompareStarts { topic, partition, .. } => {
                if let Some(survey) = &mut self.control.survey {
                    survey.compare_starts(topic, partition);
                }
            }
            ShardMessage::ClusterReached(cluster) => self.tell(Input::ClusterReached(cluster)),
            ShardMessage::Proven(source, proofs) => {
                self.tell(Input::Idle(source, IdleEvent::Proven(proofs)));
            }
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
        self.control.survey.iter_mut().for_each(ClusterSurvey::hurry);
    }

    /// Inspects the nodes that are due, and publishes the view if that ends a round.
    pub(super) fn compare_nodes(&mut self) {
        let key = self.plan.to.key.clone();
        let is_awaited = || self.pipeline.clusters().awaiting_views().contains(&key);
        let first = || is_awaited().then(|| new_survey(&self.plan));
        let Some(mut survey) = self.control.survey.take().or_else(first) else { return };
        let now = self.clock();
        for inspection in survey.poll_inspections(now.mono) {
            let result = self.inspect_node(&inspection);
            survey.handle_result(now, &inspection.address, result);
        }
        if survey.poll_round_end(now.mono) {
            let view = (!survey.is_single_server()).then(|| Box::new(survey.view().clone()));
            self.control.dial_order = view.iter().flat_map(|view| view.dial_order()).collect();
            self.tell(Input::ClusterView(key, view));
        }
        self.control.survey = Some(survey).filter(|survey| !survey.is_single_server());
    }

    fn inspect_node(&mut self, inspection: &Inspection) -> InspectionResult {
        let address = inspection.address.clone();
        let (upstream, node) = match self.node_at(false, &address) {
            _ if self.strange.contains(&address) => (true, 0),
            Some(node) if self.down.up && self.down.node_up[node] => (false, node),
            _ => return Err("refused".into()),
        };
        let admin = QueuedAdmin::new(&self.plan.to.key);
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

fn new_survey(plan: &MirrorPlan) -> ClusterSurvey {
    let mut usage = ClusterUse::unused();
    usage.add_mirror(&plan.to.key, plan);
    let mut survey = ClusterSurvey::new(&plan.to.addresses);
    survey.set_scope(usage.scope);
    survey.set_idle_pause(usage.idle_pause);
    survey
}
