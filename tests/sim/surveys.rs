//! Runs the product's comparison of a cluster's nodes over simulated connections, as
//! `control::clusters` and `iggy_client::admin::Surveyor` do over real ones.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::batch::TopicName;
use crate::config::{ClusterPlan, Config, IdlePace};
use crate::control::clusters::ClusterUse;
use crate::iggy_client::admin::AdminError;
use crate::iggy_client::admin::inspect::inspect;
use crate::iggy_client::admin::testing::{QueuedAdmin, QueuedCall, run_until_stalled};
use crate::iggy_client::cluster::inventory::{Inspection, NodeInventory};
use crate::iggy_client::cluster::survey::{ClusterSurvey, InspectionResult};
use crate::iggy_client::cluster::view::{ClusterView, NodeView};
use crate::iggy_client::event::{CallError, ConnId, Ticket};
use crate::ingest::iggy::evidence::TopicScope;
use crate::net::error::Place;
use crate::shard::event::Input;

use crate::sim::agenda::Owner;
use crate::sim::control::Line;
use crate::sim::wire::Wires;
use crate::sim::world::World;

type RunningInspection = Pin<Box<dyn Future<Output = Result<NodeInventory, AdminError>>>>;

/// The connection to one node, and the inspection that uses it.
struct NodeClient {
    address: Arc<str>,
    admin: Rc<QueuedAdmin>,
    line: Line,
    inspection: Option<RunningInspection>,
    unsent: Vec<QueuedCall>,
    /// The pauses of the inspection, each with its end.
    sleeps: Vec<(u64, oneshot::Sender<()>)>,
}

impl NodeClient {
    fn new(cluster: &str, address: Arc<str>) -> NodeClient {
        NodeClient {
            address,
            admin: Rc::new(QueuedAdmin::new(cluster)),
            line: Line::Down,
            inspection: None,
            unsent: Vec::new(),
            sleeps: Vec::new(),
        }
    }

    fn start(&mut self, mut inspection: Inspection) {
        inspection.known.take_if(|_| self.line != Line::Up);
        let admin = self.admin.clone();
        self.inspection = Some(Box::pin(async move { inspect(&*admin, &inspection).await }));
    }

    /// Continues the inspection, and returns its result once it has ended.
    fn advance(&mut self, world: &World) -> Option<InspectionResult> {
        let now = world.agenda.clock().mono;
        self.sleeps.retain(|(until, _)| *until > now.0);
        let result = run_until_stalled(self.inspection.as_mut()?.as_mut());
        let sleeps = self.admin.take_sleeps().into_iter();
        self.sleeps.extend(sleeps.map(|(time, alarm)| ((now + time).0, alarm)));
        self.unsent.extend(self.admin.take_calls());
        let result = result?.map_err(|error| error.cause.to_string());
        self.inspection = None;
        let place = Place { address: self.address.clone(), peer: self.address.clone() };
        Some(result.map(|inventory| (place, inventory)))
    }
}

/// The task that compares the nodes of one cluster.
pub struct SurveyTask {
    cluster: usize,
    plan: Arc<ClusterPlan>,
    survey: ClusterSurvey,
    mirrored: TopicScope,
    /// By the node's number, which is also that of its connection.
    clients: Vec<NodeClient>,
    in_flight: BTreeMap<Ticket, QueuedCall>,
    last_ticket: u64,
    pub wake: u64,
}

impl SurveyTask {
    pub fn new(world: &World, config: &Config, cluster: usize) -> SurveyTask {
        let key = &world.clusters[cluster].key;
        let mut usage = ClusterUse::unused();
        for mirror in &config.mirrors {
            usage.add_mirror(key, mirror);
        }
        let routed_mirrors = config.routed.iter().filter_map(|source| source.mirror());
        for mirror in routed_mirrors.filter(|mirror| mirror.from.key == *key) {
            usage.add_source(&mirror.from, IdlePace::default().node_comparison());
            usage.scope.names.extend(mirror.topics.iter().map(|it| it.upstream.clone()));
        }
        let plan = usage.plan.expect("a mirror uses the cluster");
        let mut survey = ClusterSurvey::new(&plan.addresses);
        let mirrored = usage.scope;
        survey.set_scope(mirrored.clone());
        survey.set_idle_pause(usage.idle_pause);
        let nodes = world.clusters[cluster].nodes.iter();
        let clients = nodes.map(|node| NodeClient::new(key, node.address.clone())).collect();
        let in_flight = BTreeMap::new();
        SurveyTask { cluster, plan, survey, mirrored, clients, in_flight, last_ticket: 0, wake: 0 }
    }

    pub fn view(&self) -> &ClusterView {
        self.survey.view()
    }

    /// Compares these destinations of routed sources too, from the next round on.
    pub fn set_routed_topics(&mut self, topics: impl Iterator<Item = TopicName>) {
        let mut scope = self.mirrored.clone();
        scope.names.extend(topics);
        self.survey.set_scope(scope);
        self.wake = self.wake.min(self.survey.poll_timeout().0);
    }

    pub fn compare_starts(&mut self, topic: TopicName, partition: u32) {
        self.survey.compare_starts(topic, partition);
        self.wake = 0;
    }

    fn hurry(&mut self) {
        self.survey.hurry();
        self.wake = 0;
    }

    pub fn handle_event(&mut self, event: Input) {
        self.wake = 0;
        match event {
            Input::ConnUp { conn, .. } => self.clients[conn.0 as usize].line = Line::Up,
            Input::ConnDown { conn, cause } => {
                let client = &mut self.clients[conn.0 as usize];
                if std::mem::replace(&mut client.line, Line::Down) == Line::Up {
                    return self.hurry();
                }
                for queued in client.unsent.drain(..) {
                    queued.answer(Err(CallError::Unreachable(cause.clone())));
                }
            }
            Input::Replied { ticket, result, .. } => {
                let queued = self.in_flight.remove(&ticket).expect("a call");
                queued.answer(result.map_err(CallError::Failed));
            }
            other => panic!("a survey hears {other:?}"),
        }
    }

    /// Does what is due, and returns whether a round has ended.
    pub fn turn(&mut self, world: &mut World, wires: &mut Wires) -> bool {
        let now = world.agenda.clock().mono;
        if now.0 < self.wake {
            return false;
        }
        (0..self.clients.len()).for_each(|node| self.advance(world, wires, node));
        for inspection in self.survey.poll_inspections(now) {
            let node = self.clients.iter().position(|it| it.address == inspection.address);
            let node = node.expect("a node of the cluster");
            self.clients[node].start(inspection);
            self.advance(world, wires, node);
        }
        let has_ended = self.survey.poll_round_end(now);
        let alarms = self.clients.iter().flat_map(|it| &it.sleeps).map(|(until, _)| *until);
        self.wake = alarms.fold(self.survey.poll_timeout().0, u64::min);
        if has_ended {
            world.story.tell(|| self.describe_view());
        }
        has_ended
    }

    fn advance(&mut self, world: &mut World, wires: &mut Wires, node: usize) {
        let client = &mut self.clients[node];
        if let Some(result) = client.advance(world) {
            self.survey.handle_result(world.agenda.clock(), &client.address, result);
        }
        let to = (Owner::Survey(self.cluster), ConnId(node as u32));
        if client.line == Line::Up {
            for queued in client.unsent.drain(..) {
                self.last_ticket += 1;
                let ticket = Ticket(self.last_ticket);
                let call = (ticket, queued.call.clone());
                wires.ask(world, to, call, u32::MAX, self.plan.request_timeout);
                self.in_flight.insert(ticket, queued);
            }
        } else if client.line == Line::Down && !client.unsent.is_empty() {
            client.line = Line::Dialling;
            wires.connect(world, to, (self.cluster, &self.plan), Some(&client.address));
        }
    }

    fn describe_view(&self) -> String {
        let ClusterView { quorum, in_use, leader, nodes, .. } = self.view();
        let troubles: Vec<String> = nodes.iter().filter_map(NodeView::describe_trouble).collect();
        let key = &self.plan.key;
        format!("    {key}: {quorum:?}, uses {in_use:?}, led by {leader:?}, {troubles:?}")
    }
}
