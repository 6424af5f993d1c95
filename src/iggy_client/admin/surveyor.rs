//! Runs a [`ClusterSurvey`] over real connections, one to each node.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{self, Either};
use futures_util::stream::FuturesUnordered;
use monoio::task::JoinHandle;

use super::inspect::inspect;
use super::{AdminClient, side_by_side};
use crate::config::ClusterPlan;
use crate::iggy_client::cluster::inventory::Inspection;
use crate::iggy_client::cluster::survey::{ClusterSurvey, InspectionResult};
use crate::iggy_client::link::SharedLink;
use crate::net::resolve::Resolver;
use crate::os::clock::Clock;

/// The rounds show whether a node answers, so a ping only has to keep address translators from
/// forgetting the connection.
const IDLE_PING: Duration = Duration::from_secs(120);

pub(crate) struct Surveyor {
    pub survey: ClusterSurvey,
    plan: Arc<ClusterPlan>,
    resolver: Rc<Resolver>,
    clock: Clock,
    clients: BTreeMap<Arc<str>, Rc<AdminClient>>,
    in_flight: FuturesUnordered<JoinHandle<(Arc<str>, InspectionResult)>>,
}

impl Surveyor {
    pub fn new(plan: &Arc<ClusterPlan>, resolver: &Rc<Resolver>, clock: Clock) -> Surveyor {
        Surveyor {
            survey: ClusterSurvey::new(&plan.addresses),
            plan: plan.clone(),
            resolver: resolver.clone(),
            clock,
            clients: BTreeMap::new(),
            in_flight: FuturesUnordered::new(),
        }
    }

    /// Does what is due, and then waits for at most `longest_wait`. Returns whether a round has
    /// ended. The links of this thread then follow the new view.
    pub async fn step(&mut self, longest_wait: Duration) -> bool {
        if self.has_lost_connection() {
            self.survey.hurry();
        }
        let now = self.clock.now().mono;
        self.survey.poll_inspections(now).into_iter().for_each(|it| self.start(it));
        if self.survey.poll_round_end(now) {
            self.resolver.set_dial_order(&self.plan.key, self.survey.view().dial_order());
            return true;
        }
        let wait = self.clock.until(self.survey.poll_timeout()).min(longest_wait);
        let timer = pin!(monoio::time::sleep(wait));
        if self.in_flight.is_empty() {
            timer.await;
        } else if let Either::Left((Some((address, result)), _)) =
            future::select(self.in_flight.next(), timer).await
        {
            self.survey.handle_result(self.clock.now(), &address, result);
        }
        false
    }

    /// The connection to each node that has been asked.
    pub fn links(&self) -> impl Iterator<Item = (&Arc<str>, &Rc<SharedLink>)> {
        self.clients.iter().map(|(address, client)| (address, client.link()))
    }

    fn has_lost_connection(&self) -> bool {
        let answering = self.survey.view().nodes.iter().filter(|node| node.answers());
        let mut clients = answering.filter_map(|node| self.clients.get(&node.address));
        clients.any(|client| !client.link().is_connected())
    }

    fn start(&mut self, mut inspection: Inspection) {
        let address = &inspection.address;
        let new = || Rc::new(AdminClient::for_node(&self.plan, &self.resolver, address));
        let client = self.clients.entry(address.clone()).or_insert_with(new).clone();
        client.link().set_idle_ping(IDLE_PING);
        inspection.known.take_if(|_| !client.link().is_connected());
        self.in_flight.push(monoio::spawn(async move {
            let place = || client.link().place().expect("a link that has answered has a peer");
            let result = match inspect(&*client, &inspection).await {
                Ok(inventory) => Ok((place(), inventory)),
                Err(error) => Err(error.cause.to_string()),
            };
            (inspection.address, result)
        }));
    }

    /// Closes the connections. An inspection in flight ends without dialling again.
    pub async fn close(&self) {
        side_by_side(self.clients.values(), async |client| {
            client.set_outage(Some("the survey has ended".into()));
            client.link().close().await;
        })
        .await;
    }
}
