//! Compares the nodes of each cluster that has several, and tells the shards and the provisioners.
//!
//! A cluster's task starts only when a connection that exists anyway has shown several nodes, so a
//! single server pays nothing. All sources of the cluster share the task. They also share the
//! news that a cluster answers again after an outage.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::Control;
use crate::batch::TopicName;
use crate::config::selection::Selection;
use crate::config::{ClusterPlan, IdlePace, MirrorPlan};
use crate::iggy_client::admin::Surveyor;
use crate::iggy_client::cluster::view::{ClusterView, Quorum};
use crate::ingest::iggy::evidence::{Evidence, TopicScope};
use crate::shard::event::Input;
use crate::time::Millis;

/// How often a task looks whether it is to hurry or to end.
const TICK: Duration = Duration::from_millis(250);
/// The least time between two rounds of early retries. An overloaded server that refuses some dials
/// and drops others would otherwise end every back-off all the time.
const RETRY_REACHED_INTERVAL: Duration = Duration::from_secs(1);
/// No figure rests on the comparison of a cluster that is only written to, so its idle nodes are
/// compared this many times less often.
const DESTINATION_SLOWDOWN: u32 = 15;

/// The clusters that are known to have several nodes, by key.
#[derive(Default)]
pub(super) struct Clusters {
    watches: RefCell<BTreeMap<Arc<str>, Rc<ClusterWatch>>>,
    running_tasks: Cell<usize>,
    /// The clusters, of any size, that were reached after an outage since [`retry_reached`] ran.
    reached: RefCell<BTreeSet<Arc<str>>>,
    retried_at: Cell<Option<Millis>>,
}

struct ClusterWatch {
    view: RefCell<ClusterView>,
    has_task: Cell<bool>,
    is_hurried: Cell<bool>,
    /// The partitions whose starts readers have asked to be compared.
    wanted_starts: RefCell<BTreeSet<(TopicName, u32)>>,
    is_ending: Cell<bool>,
}

impl Clusters {
    /// Records that a cluster has several nodes.
    pub fn handle_several_nodes(&self, cluster: &Arc<str>) {
        self.watches.borrow_mut().entry(cluster.clone()).or_insert_with(|| {
            Rc::new(ClusterWatch {
                view: RefCell::new(ClusterView::unknown()),
                has_task: Cell::new(false),
                is_hurried: Cell::new(false),
                wanted_starts: RefCell::default(),
                is_ending: Cell::new(false),
            })
        });
    }

    /// Records that a connection has reached a cluster after an outage.
    pub fn handle_reached(&self, cluster: Arc<str>) {
        self.reached.borrow_mut().insert(cluster);
    }

    /// The latest view, unless the cluster is a single server as far as is known.
    pub fn view(&self, cluster: &str) -> Option<ClusterView> {
        Some(self.watches.borrow().get(cluster)?.view.borrow().clone())
    }

    pub fn views(&self) -> BTreeMap<Arc<str>, ClusterView> {
        let watches = self.watches.borrow();
        watches.iter().map(|(key, watch)| (key.clone(), watch.view.borrow().clone())).collect()
    }

    pub fn evidence(&self, cluster: &str) -> Evidence {
        self.view(cluster).map(|view| view.evidence).unwrap_or_default()
    }

    /// Names the silent nodes if the cluster has lost its majority.
    pub fn missing_majority(&self, cluster: &str) -> Option<String> {
        let view = self.view(cluster).filter(|view| view.quorum == Quorum::Lost)?;
        Some(view.describe_missing_majority())
    }

    /// Has the nodes of every cluster compared as soon as possible.
    pub fn hurry(&self) {
        self.watches.borrow().values().for_each(|watch| watch.is_hurried.set(true));
    }

    pub fn compare_starts(&self, cluster: &str, topic: TopicName, partition: u32) {
        if let Some(watch) = self.watches.borrow().get(cluster) {
            watch.wanted_starts.borrow_mut().insert((topic, partition));
        }
    }

    /// Whether a task may have sessions to log out before the process ends.
    pub fn have_tasks(&self) -> bool {
        self.running_tasks.get() > 0
    }
}

/// Starts a task for each cluster that has none yet.
pub(super) fn start_tasks(control: &Rc<Control>) {
    for (key, watch) in control.clusters.watches.borrow().iter() {
        if !control.is_draining() && !watch.has_task.replace(true) {
            monoio::spawn(run(control.clone(), key.clone(), watch.clone()));
        }
    }
}

/// Has every source try the clusters that were reached again, instead of waiting out its back-off.
pub(super) fn retry_reached(control: &Control) {
    let Clusters { reached, retried_at, .. } = &control.clusters;
    let now = control.clock.now();
    if retried_at.get().is_some_and(|at| now.mono.since(at) < RETRY_REACHED_INTERVAL) {
        return;
    }
    for cluster in reached.take() {
        retried_at.set(Some(now.mono));
        control.broadcast(|| Input::ClusterReached(cluster.clone()));
        for mirror in control.mirrors.borrow().iter() {
            mirror.update(|it| it.handle_cluster_reached(now, &cluster));
        }
    }
}

/// Forgets the nodes of a cluster, because its key may lead to other servers from now on.
pub(super) fn forget(control: &Control, cluster: &Arc<str>) {
    if let Some(watch) = control.clusters.watches.borrow_mut().remove(cluster) {
        watch.is_ending.set(true);
        control.resolver.set_dial_order(cluster, Vec::new());
        control.broadcast(|| Input::ClusterView(cluster.clone(), None));
    }
}

async fn run(control: Rc<Control>, key: Arc<str>, watch: Rc<ClusterWatch>) {
    let Some(plan) = ClusterUse::of(&control, &key).plan else { return forget(&control, &key) };
    control.clusters.running_tasks.update(|count| count + 1);
    let mut surveyor = Surveyor::new(&plan, &control.resolver, control.clock);
    let mut sources = Vec::new();
    let mut is_use_outdated = true;
    while !control.is_draining() && !watch.is_ending.get() {
        // A source that has just started has no view yet, and its topics are not compared.
        let has_other_sources = std::mem::replace(&mut sources, source_ids(&control)) != sources;
        if watch.is_hurried.take() || has_other_sources {
            surveyor.survey.hurry();
        }
        for (topic, partition) in watch.wanted_starts.take() {
            surveyor.survey.compare_starts(topic, partition);
        }
        if is_use_outdated || has_other_sources {
            let usage = ClusterUse::of(&control, &key);
            if usage.plan.is_none() {
                // The view is kept, because a source may be restarting while its seed is down.
                monoio::time::sleep(TICK).await;
                is_use_outdated = true;
                continue;
            }
            surveyor.survey.set_scope(usage.scope);
            surveyor.survey.set_idle_pause(usage.idle_pause);
        }
        is_use_outdated = surveyor.step(TICK).await;
        if is_use_outdated && surveyor.survey.is_single_server() {
            forget(&control, &key);
        } else if is_use_outdated {
            publish(&control, &key, &watch, surveyor.survey.view());
        }
    }
    surveyor.close().await;
    control.clusters.running_tasks.update(|count| count - 1);
}

/// A value that changes whenever a source starts or ends.
fn source_ids(control: &Control) -> Vec<usize> {
    let mirrors = control.mirrors.borrow();
    let routed = control.routed.borrow();
    let feeds = routed.values().filter_map(|source| Some(source.feed.as_ref().ok()?.0 as usize));
    mirrors.iter().map(|mirror| Rc::as_ptr(mirror).addr()).chain(feeds).collect()
}

fn publish(control: &Control, key: &Arc<str>, watch: &ClusterWatch, view: &ClusterView) {
    let before = watch.view.replace(view.clone());
    if let Some(node) = view.in_use.as_ref().filter(|_| view.in_use != before.in_use) {
        let left = view.nodes.iter().find(|it| before.in_use.as_ref() == Some(&it.address));
        let why = left.and_then(|node| node.describe_trouble());
        tracing::info!(cluster = %key, %node, why, "this node of the cluster is used from now on");
    }
    control.broadcast(|| Input::ClusterView(key.clone(), Some(Box::new(view.clone()))));
    for mirror in control.mirrors.borrow().iter().filter(|it| it.plan.from.key == *key) {
        mirror.update(|provisioner| provisioner.set_evidence(view.evidence.clone()));
    }
    control.changed();
}

/// What the running sources need of one cluster.
pub(crate) struct ClusterUse {
    /// `None` if no source uses the cluster.
    pub plan: Option<Arc<ClusterPlan>>,
    pub scope: TopicScope,
    pub idle_pause: Duration,
}

impl ClusterUse {
    pub fn unused() -> ClusterUse {
        ClusterUse { plan: None, scope: TopicScope::default(), idle_pause: Duration::MAX }
    }

    fn of(control: &Control, key: &Arc<str>) -> ClusterUse {
        let mut usage = ClusterUse::unused();
        for mirror in control.mirrors.borrow().iter() {
            usage.add_mirror(key, &mirror.plan);
        }
        let pause = IdlePace::default().node_comparison();
        for (source, routed) in control.routed.borrow().iter() {
            if let Some(mirror) = routed.plan.mirror().filter(|it| it.from.key == *key) {
                usage.add_source(&mirror.from, pause);
                usage.scope.names.extend(mirror.topics.iter().map(|it| it.upstream.clone()));
            }
            if routed.plan.delivery.to.key == *key {
                usage.add_source(&routed.plan.delivery.to, pause * DESTINATION_SLOWDOWN);
                usage.scope.names.extend(control.shards.destinations_of(source));
            }
        }
        usage
    }

    pub fn add_mirror(&mut self, key: &Arc<str>, plan: &MirrorPlan) {
        let pause = plan.idle_pace.node_comparison();
        if plan.from.key == *key {
            self.add_source(&plan.from, pause);
            self.scope.names.extend(plan.topics.iter().map(|it| it.upstream.clone()));
            self.scope.selections.push(Selection::clone(&plan.selection));
        }
        if plan.to.key == *key {
            self.add_source(&plan.to, pause * DESTINATION_SLOWDOWN);
            self.scope.names.extend(plan.topics.iter().map(|it| it.downstream.clone()));
            self.scope.selections.push(plan.selection.reversed());
        }
    }

    pub(crate) fn add_source(&mut self, plan: &Arc<ClusterPlan>, idle_pause: Duration) {
        self.plan = Some(plan.clone());
        self.idle_pause = self.idle_pause.min(idle_pause);
    }
}
