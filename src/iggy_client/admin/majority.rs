//! Makes the requests of a command rest on a majority of a cluster's nodes.
//!
//! A node that has lost its peers goes on answering. Before a request is sent, the nodes must
//! therefore have been compared within the last few seconds, and the client's main link follows the
//! node that the comparison has chosen. A single server is only asked for its roster, once.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use std::time::Duration;

use serde::Serialize;
use tokio::sync::Mutex;

use super::{AdminClient, AdminError, Surveyor};
use crate::iggy_client::cluster::view::{ClusterView, Quorum};
use crate::ingest::iggy::evidence::TopicScope;
use crate::os::clock::Clock;
use crate::time::Millis;

/// For how long a comparison is relied on.
const VIEW_LIFETIME: Duration = Duration::from_secs(2);
/// The longest wait for an election, unless `request_timeout` is shorter.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
/// How long a routine comparison waits for a majority that the previous one has lacked too.
const BRIEF_WAIT: Duration = Duration::from_millis(100);

/// What a command knows of its cluster's nodes.
pub(super) struct MajorityCheck {
    scope: TopicScope,
    clock: Clock,
    /// Locked by the one caller that compares the nodes for all.
    surveyor: Mutex<Option<Surveyor>>,
    layout: RefCell<ClusterLayout>,
    comparisons: Cell<u64>,
    /// `None` if the next comparison must not build on the previous one.
    compared_at: Cell<Option<Millis>>,
    accepts_minority: Cell<bool>,
    expects_majority: Cell<bool>,
}

enum ClusterLayout {
    /// With the reason, if the roster has been requested.
    Unknown(Option<AdminError>),
    SingleServer,
    Several(Rc<ClusterView>),
}

/// The node on which a command's figures rest, because no majority of its cluster is in reach.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SoleNode {
    cluster: String,
    node: String,
}

impl SoleNode {
    pub fn text(&self) -> String {
        let SoleNode { cluster, node } = self;
        format!(
            "the figures for {cluster} rest on the node at {node}, because no majority of its \
             nodes can be reached from here; the others may have more"
        )
    }
}

impl MajorityCheck {
    pub fn new(scope: TopicScope) -> MajorityCheck {
        MajorityCheck {
            scope,
            clock: Clock::start(),
            surveyor: Mutex::new(None),
            layout: RefCell::new(ClusterLayout::Unknown(None)),
            comparisons: Cell::new(0),
            compared_at: Cell::new(None),
            accepts_minority: Cell::new(false),
            expects_majority: Cell::new(false),
        }
    }

    /// Returns when a request may be sent. The nodes are compared first if that is due.
    pub async fn admit(&self, client: &AdminClient) -> Result<(), AdminError> {
        if self.is_due() {
            // The comparison is rare, and would enlarge the future of every request.
            Box::pin(self.compare_once_for_all(client)).await;
        }
        if let ClusterLayout::Unknown(Some(error)) = &*self.layout.borrow() {
            return Err(error.clone());
        }
        let has_node = client.view().is_some_and(|view| view.in_use.is_some());
        if has_node && self.accepts_minority.get() { Ok(()) } else { client.require_majority() }
    }

    pub fn view(&self) -> Option<Rc<ClusterView>> {
        match &*self.layout.borrow() {
            ClusterLayout::Several(view) => Some(view.clone()),
            _ => None,
        }
    }

    pub fn accept_minority(&self, is_accepted: bool) {
        self.accepts_minority.set(is_accepted);
    }

    pub fn expect_majority(&self) {
        self.expects_majority.set(true);
    }

    pub fn sole_node(&self, cluster: &str) -> Option<SoleNode> {
        let is_expected = self.expects_majority.get();
        let view = self.view().filter(|view| view.quorum == Quorum::OutOfReach && !is_expected)?;
        Some(SoleNode { cluster: cluster.to_owned(), node: view.in_use.as_ref()?.to_string() })
    }

    pub fn expire(&self) {
        self.compared_at.set(None);
    }

    pub async fn close(&self) {
        if let Some(surveyor) = self.surveyor.lock().await.take() {
            surveyor.close().await;
        }
    }

    fn is_due(&self) -> bool {
        let is_old = |at| self.clock.now().mono.since(at) >= VIEW_LIFETIME;
        match *self.layout.borrow() {
            ClusterLayout::Unknown(_) => true,
            ClusterLayout::SingleServer => false,
            ClusterLayout::Several(_) => self.compared_at.get().is_none_or(is_old),
        }
    }

    /// Callers that arrive during a comparison share its result, so that a silent cluster costs
    /// them one timeout together.
    async fn compare_once_for_all(&self, client: &AdminClient) {
        let comparisons = self.comparisons.get();
        let mut surveyor = self.surveyor.lock().await;
        if self.comparisons.get() == comparisons {
            let layout = self.find_layout(client, &mut surveyor).await;
            self.layout.replace(layout);
            self.comparisons.set(comparisons + 1);
        }
    }

    async fn find_layout(
        &self,
        client: &AdminClient,
        surveyor: &mut Option<Surveyor>,
    ) -> ClusterLayout {
        if surveyor.is_none() {
            match client.has_several_nodes().await {
                Ok(false) => return ClusterLayout::SingleServer,
                Err(error) if client.plan.addresses.len() == 1 => {
                    return ClusterLayout::Unknown(Some(error));
                }
                // A node that has lost its data may refuse a login that the others accept.
                Ok(true) | Err(_) => {}
            }
        }
        let new = || Surveyor::new(&client.plan, &client.resolver, self.clock);
        let surveyor = surveyor.get_or_insert_with(new);
        surveyor.survey.set_scope(self.scope.clone());
        if self.compared_at.get().is_none() {
            self.compare_afresh(surveyor, client.plan.request_timeout.min(ELECTION_WAIT)).await;
        } else if surveyor.survey.view().quorum == Quorum::Reached {
            self.run_round(surveyor, Millis::NEVER).await;
        } else {
            self.run_round(surveyor, self.clock.now().mono + BRIEF_WAIT).await;
        }
        self.compared_at.set(Some(self.clock.now().mono));
        if surveyor.survey.is_single_server() {
            return ClusterLayout::SingleServer;
        }
        client.share_links_of(surveyor);
        ClusterLayout::Several(Rc::new(surveyor.survey.view().clone()))
    }

    /// Waits for an election to end, because the nodes may hold messages that they show only then.
    /// If their answers differ, it takes a second round to tell which of them is behind.
    async fn compare_afresh(&self, surveyor: &mut Surveyor, election_wait: Duration) {
        let deadline = self.clock.now().mono + election_wait;
        self.run_round(surveyor, Millis::NEVER).await;
        while surveyor.survey.view().is_electing() && self.clock.now().mono < deadline {
            self.run_round(surveyor, Millis::NEVER).await;
        }
        let survey = &surveyor.survey;
        if !survey.is_unanimous() && survey.view().quorum != Quorum::OutOfReach {
            self.run_round(surveyor, Millis::NEVER).await;
        }
    }

    /// A round that has not ended by the deadline is continued by the next call.
    async fn run_round(&self, surveyor: &mut Surveyor, deadline: Millis) {
        surveyor.survey.hurry();
        while !surveyor.step(BRIEF_WAIT).await && self.clock.now().mono < deadline {}
    }
}
