//! The released interface of the Postgres capture, on top of the routed feed.

use std::sync::Arc;

use crate::config::{CapturePlan, DeliveryPlan};
use crate::fanout::destinations::Destinations;
use crate::fanout::producer::Producer;
use crate::fanout::route::Router;

impl Producer {
    /// A producer for the destinations of a Postgres capture.
    pub fn new(plan: Arc<CapturePlan>) -> Producer {
        Producer::with_plan(DeliveryPlan::of(&plan))
    }
}

impl Router {
    /// A router for the rows of a Postgres capture.
    pub fn new(plan: Arc<CapturePlan>, table: &mut Destinations) -> Router {
        Router::with_plan(DeliveryPlan::of(&plan), table)
    }
}
