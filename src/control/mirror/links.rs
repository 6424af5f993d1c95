//! The control thread's connections for mirrors. All mirrors that read from a cluster share one
//! set, and so do all that write to it, so another mirror costs no further login here.
//!
//! The two directions stay apart, because a link that makes changes moves to the cluster's leader,
//! while a watcher must stay at the node that the feeds poll.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use futures_util::future::{self, AbortHandle};

use super::discovery::SharedListings;
use super::provision::Side;
use crate::config::{IdlePace, MirrorPlan};
use crate::iggy_client::admin::{AdminClient, ClusterAdmin};
use crate::net::resolve::Resolver;

/// The links that are in use, or are being closed.
#[derive(Default)]
pub(in crate::control) struct MirrorLinks(RefCell<Vec<Rc<ClusterLinks>>>);

/// What the mirrors share that use one cluster in one direction. Each link dials on demand.
pub(in crate::control) struct ClusterLinks {
    side: Side,
    /// For the watchers, discovery and provisioning.
    pub main: AdminClient,
    /// For the offset sync and the readiness check. A server answers in order, so their thousands
    /// of requests would delay the watchers on the main link.
    pub background: AdminClient,
    pub listings: Rc<SharedListings>,
    watchers: RefCell<Vec<(IdlePace, AbortHandle)>>,
    mirror_count: Cell<usize>,
}

impl MirrorLinks {
    /// Returns a mirror's links to one of its clusters. [`MirrorLinks::release`] must follow.
    ///
    /// A reload that changes a cluster first stops all its sources, so no later mirror gets links
    /// with the old settings.
    pub fn acquire(
        &self,
        plan: &MirrorPlan,
        side: Side,
        resolver: &Rc<Resolver>,
    ) -> Rc<ClusterLinks> {
        let cluster = [&plan.from, &plan.to][side as usize];
        let all = &mut *self.0.borrow_mut();
        let mut open = all.iter().filter(|it| it.mirror_count.get() > 0);
        if let Some(links) = open.find(|it| it.side == side && *it.main.key() == cluster.key) {
            links.mirror_count.update(|count| count + 1);
            return links.clone();
        }
        let new_client = || {
            let client = AdminClient::new(cluster, resolver);
            client.link().set_idle_ping(plan.idle_pace.ping());
            client
        };
        let links = Rc::new(ClusterLinks {
            side,
            main: new_client(),
            background: new_client(),
            listings: Rc::default(),
            watchers: RefCell::default(),
            mirror_count: Cell::new(1),
        });
        all.push(links.clone());
        links
    }

    /// Ends the watchers and closes the connections, unless another mirror uses them.
    pub async fn release(&self, links: &Rc<ClusterLinks>) {
        links.mirror_count.update(|count| count - 1);
        if links.mirror_count.get() == 0 {
            links.watchers.take().iter().for_each(|(_, watcher)| watcher.abort());
            future::join(links.main.close(), links.background.close()).await;
            self.0.borrow_mut().retain(|it| !Rc::ptr_eq(it, links));
        }
    }

    /// Whether a session has to be logged out before the process ends.
    pub fn have_sessions(&self) -> bool {
        self.0.borrow().iter().any(|it| it.main.needs_logout() || it.background.needs_logout())
    }
}

impl ClusterLinks {
    pub fn is_shared(&self) -> bool {
        self.mirror_count.get() > 1
    }

    /// The client for reading a message. A large one would delay the watchers of other mirrors, and
    /// one above the reply limit would end their connection.
    pub fn for_messages(&self) -> &AdminClient {
        if self.is_shared() { &self.background } else { &self.main }
    }

    /// Runs `watch` until the links are closed, unless a watcher has this pace already.
    pub fn start_watcher(&self, pace: IdlePace, watch: impl Future<Output = ()> + 'static) {
        let watchers = &mut *self.watchers.borrow_mut();
        if watchers.iter().all(|(known, _)| *known != pace) {
            let (task, handle) = future::abortable(watch);
            monoio::spawn(task);
            watchers.push((pace, handle));
        }
    }
}
