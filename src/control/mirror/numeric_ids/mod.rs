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

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

pub(super) use self::groups::{copy_groups, create_groups};
pub(super) use self::scope::{IdScope, ScopedName};
use self::space::IdSpace;
use crate::config::selection::PLACEHOLDER_PREFIX;
use crate::iggy_client::admin::{AdminError, ClusterAdmin, side_by_side, try_side_by_side};
use crate::iggy_client::event::CallError;
use crate::iggy_wire::{Reply, Request};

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
        self.spaces.retain(|_, space| !space.is_outdated);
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
            scope.delete(self.destination, found.unwrap_or_default()).await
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

/// Makes changes in order, `window` at a time, and fails only if the cluster is unavailable.
async fn change_all(
    cluster: &impl ClusterAdmin,
    calls: Vec<Request>,
    window: usize,
) -> Result<(), AdminError> {
    for part in calls.chunks(window.clamp(1, MAX_PIPELINED_CHANGES)) {
        try_side_by_side(part, async |call| unless_refused(cluster.call(call).await)).await?;
    }
    Ok(())
}
