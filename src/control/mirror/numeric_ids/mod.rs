//! Creates streams, topics and consumer groups so that they get the numeric ids of their upstream
//! namesakes, because clients may use those ids instead of names.
//!
//! No request can choose an id. A server gives a new stream or topic the lowest free one, and runs
//! the changes of one connection in order. So objects are created in the order of their ids, and a
//! lower id that must stay free is held by a *placeholder* until the [`CreationTurn`] ends. A
//! placeholder is a stream without topics, a topic without partitions or a group without members:
//!
//! ```text
//! tidegate.placeholder.<id>
//! ```
//!
//! The name depends only on the id, so daemons that create the same objects at once agree on it.

mod groups;
mod scope;
mod space;
#[cfg(test)]
mod tests;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

pub(super) use self::groups::{copy_groups, create_groups};
pub(super) use self::scope::{IdScope, ScopedName};
use self::space::IdSpace;
use crate::config::selection::PLACEHOLDER_PREFIX;
use crate::iggy_client::admin::{
    AdminError, ClusterAdmin, side_by_side, side_by_side_at_most, try_side_by_side,
};
use crate::iggy_client::event::{CallError, Failure};
use crate::iggy_wire::{Reply, Request, ServerError};

/// The most placeholders that are created for one object. A stream has at most this many topics.
const MAX_PLACEHOLDERS: u32 = 4096;
/// The most changes in flight. Other requests on the connection wait behind them.
const MAX_PIPELINED_CHANGES: usize = 64;

pub(super) type Answer = Result<Reply, CallError>;

/// The scopes of one cluster that may hold placeholders.
type UnsweptScopes = BTreeSet<IdScope>;

thread_local! {
    /// The lock of each destination cluster, by its key. All mirrors run on one thread.
    static TURNS: RefCell<BTreeMap<Arc<str>, Arc<Mutex<UnsweptScopes>>>> = RefCell::default();
}

/// The right to create streams and topics in one cluster. Only one task of the process has it at a
/// time, because any other creation would take the id that a placeholder has just left.
pub(super) struct CreationTurn<'a, A> {
    upstream: &'a A,
    destination: &'a A,
    unswept: OwnedMutexGuard<UnsweptScopes>,
    spaces: BTreeMap<IdScope, IdSpace>,
}

impl<'a, A: ClusterAdmin> CreationTurn<'a, A> {
    /// Waits for the turn. [`CreationTurn::end`] must follow.
    pub async fn begin(upstream: &'a A, destination: &'a A) -> Self {
        let key = destination.key().clone();
        let lock = TURNS.with_borrow_mut(|turns| turns.entry(key).or_default().clone());
        let unswept = lock.lock_owned().await;
        CreationTurn { upstream, destination, unswept, spaces: BTreeMap::new() }
    }

    pub fn has_listed(&self, scope: &IdScope) -> bool {
        self.spaces.contains_key(scope)
    }

    /// Lists these scopes on both clusters. It fails only if a cluster is unavailable.
    pub async fn list(&mut self, scopes: BTreeSet<IdScope>) -> Result<(), AdminError> {
        let listed = try_side_by_side(scopes, async |scope| {
            let space = IdSpace::list(self.upstream, self.destination, scope.clone()).await?;
            Ok((scope, space))
        });
        let listed = listed.await?;
        self.spaces.extend(listed);
        Ok(())
    }

    /// The key by which the creations within a listed scope are ordered.
    pub fn rank(&self, (scope, name): &ScopedName) -> u32 {
        self.spaces.get(scope).map_or(u32::MAX, |space| space.rank(name))
    }

    /// Creates streams or topics in listed scopes. One that exists already counts as created.
    pub async fn create(
        &mut self,
        calls: &BTreeMap<ScopedName, Request>,
    ) -> BTreeMap<ScopedName, Answer> {
        let destination = self.destination;
        let answers = side_by_side(&mut self.spaces, async |(scope, space)| {
            let own = calls.iter().filter(|((of, _), _)| of == scope);
            space.create(destination, own.collect()).await
        });
        let answers = answers.await.into_iter().flatten().collect();
        let unswept = self.spaces.iter().filter(|(_, space)| space.has_had_placeholders);
        self.unswept.extend(unswept.map(|(scope, _)| scope.clone()));
        answers
    }

    /// Deletes the placeholders, and those that an earlier run may have left in the `suspects`. A
    /// task that waits for the turn takes this over, since it would have to create them again.
    pub async fn end(mut self, suspects: BTreeSet<IdScope>) -> Result<(), AdminError> {
        self.unswept.extend(suspects);
        // The table of turns and this turn have one reference each.
        if Arc::strong_count(OwnedMutexGuard::mutex(&self.unswept)) > 2 {
            return Ok(());
        }
        try_side_by_side(&*self.unswept, async |scope| {
            let found = unless_refused(scope.placeholders(self.destination).await)?;
            let deletions = found.into_iter().flatten().map(|name| scope.deletion(name.into()));
            change_all(self.destination, deletions.collect()).await
        })
        .await?;
        self.unswept.clear();
        Ok(())
    }
}

fn placeholder(id: u32) -> Arc<str> {
    format!("{PLACEHOLDER_PREFIX}{id}").into()
}

/// Turns an error that no retry would cure into `None`, because no copy may depend on its ids.
fn unless_refused<T>(result: Result<T, AdminError>) -> Result<Option<T>, AdminError> {
    match result {
        Err(error) if !error.is_unavailable() => Ok(None),
        result => result.map(Some),
    }
}

/// Makes changes in order, and fails only if the cluster is unavailable.
async fn change_all(cluster: &impl ClusterAdmin, calls: Vec<Request>) -> Result<(), AdminError> {
    let outage = OnceCell::new();
    change_in_order(cluster, &calls, &outage).await;
    outage.into_inner().map_or(Ok(()), |error| Err(AdminError::new(cluster.key(), error)))
}

/// Sends each change once. A change that finds the cluster unavailable sets `outage`, which then
/// answers all later ones, because the id that they would get is unknown.
async fn change_in_order(
    cluster: &impl ClusterAdmin,
    calls: &[Request],
    outage: &OnceCell<CallError>,
) -> Vec<Answer> {
    let window = if cluster.serializes_changes() { 1 } else { MAX_PIPELINED_CHANGES };
    let answers = side_by_side_at_most(window, calls, async |call| {
        if let Some(error) = outage.get() {
            return Err(error.clone());
        }
        match cluster.attempt(call).await {
            Err(CallError::Failed(Failure::Refused(code))) if ServerError { code }.is_exists() => {
                Ok(Reply::Done)
            }
            Err(error) if AdminError::new(cluster.key(), error.clone()).is_unavailable() => {
                Err(outage.get_or_init(|| error).clone())
            }
            answer => answer,
        }
    });
    answers.await
}
