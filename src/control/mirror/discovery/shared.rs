//! Lets the mirrors of one cluster share the lists that their periodic passes request. Those passes
//! begin together, at the multiples of `discovery_interval`, which are called *ticks*.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::OnceCell;

use crate::iggy_client::admin::{AdminError, ClusterAdmin};
use crate::iggy_wire::{Reply, Request};
use crate::time::Millis;

/// The tick, the connection, and the stream whose topics are listed. Another connection may lead to
/// another server.
type ListKey = (Millis, u64, Option<Arc<str>>);
type Answer = Result<Reply, AdminError>;

/// The lists that were requested for the latest tick.
#[derive(Default)]
pub(crate) struct SharedListings(RefCell<BTreeMap<ListKey, Rc<OnceCell<Answer>>>>);

impl SharedListings {
    /// Lists the topics of `stream`, or else the streams. Only the first caller of a `tick` makes
    /// the request, and a caller without one makes its own.
    pub(super) async fn list(
        &self,
        upstream: &impl ClusterAdmin,
        tick: Option<Millis>,
        stream: Option<Arc<str>>,
    ) -> Answer {
        let request = stream.clone().map_or(Request::Streams, |stream| Request::Topics { stream });
        let Some((tick, connection)) = tick.zip(upstream.connection()) else {
            return upstream.call(&request).await;
        };
        let answer = {
            let lists = &mut *self.0.borrow_mut();
            *lists = lists.split_off(&(tick, 0, None));
            lists.entry((tick, connection, stream)).or_default().clone()
        };
        answer.get_or_init(|| upstream.call(&request)).await.clone()
    }
}
