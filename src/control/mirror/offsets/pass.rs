//! One pass of the offset sync. It handles all topics concurrently, and leaves every consumer group
//! that it has joined, even if it is cancelled.
//!
//! Each offset of a consumer is read and stored by one sequence of requests, and a pass ends only
//! after its last reply. An older reply can therefore never overwrite a newer one.
//!
//! A pass reads each group's offset in each partition on both clusters, twice on 0.10, and sends
//! four more requests per topic. Up to 128 requests are in flight to each cluster, so 1,200 offsets
//! take about 15 round trips to upstream.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use iggy_binary_protocol::WireDecode;
use iggy_binary_protocol::responses::system::get_stats::StatsResponse;
use tokio::sync::Semaphore;

use super::Rules;
use super::copies::Copies;
use super::quiet::{QuietTopic, TOPICS_PER_ROUND};
use super::report::{Report, describe};
use super::topic::TopicSync;
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::mirror::provision::Side;
use crate::iggy_client::admin::{
    AdminError, AdminErrorCause, ClusterAdmin, MAX_IN_FLIGHT, side_by_side,
};
use crate::iggy_wire::{Reply, Request, ServerError};

/// The refusals that mean that there is no such group.
const NO_SUCH_GROUP: [u32; 2] = [5000, 5003];
/// The refusals of a leave that mean that there is no such group or member.
const NOT_A_MEMBER: [u32; 3] = [5000, 5003, 5006];

/// The clusters of a mirror, and what it has copied.
pub(crate) struct SyncScope<'a, A> {
    pub upstream: &'a A,
    pub destination: &'a A,
    /// It may change during a pass.
    pub copies: &'a RefCell<Copies>,
    /// Once this returns true, the pass makes no further request except to leave its groups.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

/// What a pass leaves to the next one.
#[derive(Default)]
pub(super) struct PassMemory {
    quiet: RefCell<BTreeMap<TopicPlan, QuietTopic>>,
    /// The number of groups in the whole upstream cluster, before the pass has listed any.
    group_count: Cell<Option<u32>>,
    /// The groups to leave. On 0.10 a membership outlives connections, so only an answer ends it.
    pub joined: RefCell<BTreeSet<JoinedGroup>>,
}

impl PassMemory {
    /// Records that a round has ended `now`, and returns the oldest time at which a quiet topic's
    /// consumers were compared. A rewind since then is in no report.
    pub fn date_comparisons(&self, now: u64) -> u64 {
        let quiet = &mut *self.quiet.borrow_mut();
        let consumed = quiet.values_mut().filter(|it| it.has_consumers);
        consumed.map(|it| *it.compared_at.get_or_insert(now)).fold(now, u64::min)
    }
}

/// A group at the destination that may count this session as a member.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JoinedGroup {
    pub topic: TopicName,
    pub group: Arc<str>,
}

/// Why a request of a pass has no answer.
pub(super) enum PassInterruption {
    /// The whole pass is ending, and reports the cause itself.
    PassEnded,
    Failed(AdminError),
}

pub(super) struct OffsetSyncPass<'a, A> {
    pub scope: &'a SyncScope<'a, A>,
    pub rules: &'a Rules,
    memory: &'a PassMemory,
    /// Bounds the groups that are compared or moved at once, in all topics together.
    pub group_turns: Semaphore,
    /// Bounds the offsets between their last read and their store, which keeps that time short.
    pub store_turns: Semaphore,
    /// Whether topics still wait for their copies. That ends once one has waited in vain.
    pub awaits_copies: Cell<bool>,
    /// Why the pass has ended early. The first cause stands for those that follow from it.
    problem: std::cell::OnceCell<String>,
}

impl<'a, A: ClusterAdmin> OffsetSyncPass<'a, A> {
    pub fn new(scope: &'a SyncScope<'a, A>, rules: &'a Rules, memory: &'a PassMemory) -> Self {
        OffsetSyncPass {
            scope,
            rules,
            memory,
            group_turns: Semaphore::new(MAX_IN_FLIGHT),
            store_turns: Semaphore::new(2 * MAX_IN_FLIGHT),
            awaits_copies: Cell::new(rules.awaits_copies),
            problem: std::cell::OnceCell::new(),
        }
    }

    /// Makes a pass of the daemon. If upstream has as many groups as at the previous one, the quiet
    /// topics cost no request.
    pub async fn run_round(self, round: usize) -> Report {
        let count = self.count_groups().await;
        let has_same_groups = self.memory.group_count.replace(count) == count && count.is_some();
        self.run(round, has_same_groups).await
    }

    /// `None` if the user may not read upstream's statistics, or if a few topics are listed anyway.
    async fn count_groups(&self) -> Option<u32> {
        if self.scope.copies.borrow().topics().count() <= TOPICS_PER_ROUND {
            return None;
        }
        let reply = self.request(self.scope.upstream.call(&Request::Stats)).await;
        let Ok(Reply::QueryBody(statistics)) = reply else { return None };
        Some(StatsResponse::decode_from(&statistics).ok()?.consumer_groups_count)
    }

    pub async fn run(self, round: usize, has_same_groups: bool) -> Report {
        let left_over = self.memory.joined.borrow().clone();
        side_by_side(&left_over, async |membership| self.leave(membership).await).await;
        let topics: Vec<TopicPlan> = self.scope.copies.borrow().topics().cloned().collect();
        let mut earlier = self.memory.quiet.take();
        let syncs = topics.iter().zip(round..).map(|(topic, turn)| {
            let sync = TopicSync::new(&self, topic);
            let may_rest = |it: &QuietTopic| it.may_rest(&sync.partitions, turn, topics.len());
            let quiet = earlier.remove(topic).filter(may_rest);
            (topic, sync, quiet)
        });
        let parts = side_by_side(syncs, async |(topic, sync, quiet)| {
            let (report, quiet) = sync.run(quiet, has_same_groups).await;
            self.memory.quiet.borrow_mut().extend(quiet.map(|it| (topic.clone(), it)));
            report
        });
        let mut report = Report::default();
        for part in parts.await {
            report.extend(part);
        }
        if !self.memory.joined.borrow().is_empty() {
            self.scope.destination.close().await;
        }
        report.problems.extend(self.problem.into_inner());
        report
    }

    pub fn cluster(&self, side: Side) -> &'a A {
        match side {
            Side::Upstream => self.scope.upstream,
            Side::Downstream => self.scope.destination,
        }
    }

    /// Makes a request, unless the pass is ending. A cluster that cannot be reached ends the pass.
    pub async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, AdminError>>,
    ) -> Result<T, PassInterruption> {
        if self.problem.get().is_some() || (self.scope.is_cancelled)() {
            return Err(PassInterruption::PassEnded);
        }
        request.await.map_err(|error| match &error.cause {
            AdminErrorCause::Unreachable(cause) => {
                self.problem.get_or_init(|| cause.to_string());
                PassInterruption::PassEnded
            }
            _ => PassInterruption::Failed(error),
        })
    }

    /// Makes a request for each item side by side, and begins no more once one has failed.
    pub async fn request_each<I, T>(
        &self,
        items: impl IntoIterator<Item = I>,
        request: impl AsyncFn(I) -> Result<T, AdminError>,
    ) -> Result<Vec<T>, PassInterruption> {
        let has_failed = Cell::new(false);
        let answers = side_by_side(items, async |item| {
            if has_failed.get() {
                return None;
            }
            Some(self.request(request(item)).await.inspect_err(|_| has_failed.set(true)))
        });
        answers.await.into_iter().flatten().collect()
    }

    /// Creates a group at the destination, unless it exists.
    pub async fn create_group(
        &self,
        topic: &TopicName,
        name: &str,
    ) -> Result<(), PassInterruption> {
        let TopicName { stream, topic } = topic.clone();
        let create = Request::CreateGroup { stream, topic, group: name.into() };
        match self.request(self.scope.destination.call(&create)).await {
            Err(PassInterruption::Failed(error))
                if error.refusal().is_some_and(ServerError::is_exists) =>
            {
                Ok(())
            }
            created => created.map(drop),
        }
    }

    /// Deletes receipts at the destination, unless another member has done so.
    pub async fn delete_receipts(
        &self,
        topic: &TopicName,
        names: &[String],
    ) -> Result<(), PassInterruption> {
        let is_gone =
            |error: ServerError| error.is_not_found() || NO_SUCH_GROUP.contains(&error.code);
        let deleted = self.request_each(names, async |name| {
            let TopicName { stream, topic } = topic.clone();
            let delete = Request::DeleteGroup { stream, topic, group: name.as_str().into() };
            match self.scope.destination.call(&delete).await {
                Err(error) if error.refusal().is_some_and(is_gone) => Ok(()),
                deleted => deleted.map(drop),
            }
        });
        deleted.await.map(drop)
    }

    /// [`OffsetSyncPass::leave`] must follow, also if this fails.
    pub async fn join(&self, membership: &JoinedGroup) -> Result<(), PassInterruption> {
        let JoinedGroup { topic: TopicName { stream, topic }, group } = membership.clone();
        let join = async {
            self.memory.joined.borrow_mut().insert(membership.clone());
            self.scope.destination.call(&Request::JoinGroup { stream, topic, group }).await
        };
        self.request(join).await.map(drop)
    }

    /// Leaves the group if it was joined. After a failure the pass ends, and the next one tries
    /// again before it does anything else.
    pub async fn leave(&self, membership: &JoinedGroup) {
        if !self.memory.joined.borrow().contains(membership) {
            return;
        }
        let JoinedGroup { topic: TopicName { stream, topic }, group } = membership.clone();
        let left = self.scope.destination.call(&Request::LeaveGroup { stream, topic, group }).await;
        let is_no_member = |error: &AdminError| {
            error.refusal().is_some_and(|error| {
                // A user without the grant has not joined either.
                error.is_not_found()
                    || error.is_unauthorized()
                    || NOT_A_MEMBER.contains(&error.code)
            })
        };
        match left {
            Err(error) if !is_no_member(&error) => {
                let why = describe(&error, Side::Downstream, &membership.topic);
                self.problem.get_or_init(|| format!("leaving group {:?}: {why}", membership.group));
            }
            _ => drop(self.memory.joined.borrow_mut().remove(membership)),
        }
    }
}
