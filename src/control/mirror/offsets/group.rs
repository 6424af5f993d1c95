//! Moves the offsets of one consumer group, or of one standalone consumer, at the destination.
//!
//! ```text
//! create ─▶ compare all ─▶ join ─▶ identify ─▶ read all ─▶ count members ─▶ store all ─▶ leave
//!                └─ nothing to move ─▶ done
//! ```
//!
//! A server lets only the member that owns a partition store a group's offset. An offset is
//! therefore read again as a member, when no consumer can change it. External and standalone
//! offsets need no membership.

use super::pass::{JoinedGroup, OffsetSyncPass, PassInterruption};
use super::receipts::{OffsetKey, Receipts};
use super::report::{GroupReport, Move, OffsetSyncOutcome, describe};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::mirror::provision::Side;
use crate::iggy_client::admin::{
    AdminError, BUSY_PAUSES, ClusterAdmin, MAX_IN_FLIGHT, side_by_side,
};
use crate::iggy_wire::management::Consumer;
use crate::iggy_wire::{Request, TopicInfo};

/// The groups that are synced at once where joins and leaves go one after another. A real consumer
/// that joins meanwhile shares its partitions with us, so no leave may wait behind many joins.
const SERIAL_GROUPS: usize = 8;
/// The offset is above the partition's end.
const INVALID_OFFSET: u32 = 4100;
/// There is no offset to delete.
const OFFSET_NOT_FOUND: u32 = 3021;
/// The session does not own the partition. Edge releases of 0.9 answer 20.
const NOT_THE_OWNER: [u32; 2] = [5009, 20];

/// The offset that a consumer should have in one partition of the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WantedOffset {
    pub partition: u32,
    pub epoch: u64,
    /// It is the group's offset as [`Consumer::External`].
    pub is_external: bool,
    pub offset: Option<u64>,
    /// A greater offset would skip a message. Otherwise the consumer has read beyond the copy.
    pub is_exact: bool,
    /// Upstream has shown no offset, so the consumer belongs at the start of the present history.
    pub is_absent_upstream: bool,
}

/// What happens to an offset that is greater than the wanted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfAhead {
    Refuse,
    Keep,
    Rewind,
    /// It is rewound if the sync has stored it, and refused otherwise.
    Follow,
}

/// Why the remaining offsets of a group are not moved.
enum GroupStop {
    Interrupted(PassInterruption),
    GaveUp(OffsetSyncOutcome),
}

impl From<PassInterruption> for GroupStop {
    fn from(interruption: PassInterruption) -> GroupStop {
        GroupStop::Interrupted(interruption)
    }
}

/// The offsets that an attempt has not stored, for a reason that may pass.
#[derive(Default)]
struct Postponed {
    offsets: Vec<WantedOffset>,
    /// The group's failure if no attempt is left.
    why: String,
    /// The connection that had joined the group has ended.
    must_join: bool,
}

pub(super) struct GroupSync<'a, A> {
    pub pass: &'a OffsetSyncPass<'a, A>,
    pub topic: &'a TopicPlan,
    /// The destination topic.
    pub copy: &'a TopicInfo,
    pub receipts: Receipts,
    /// The receipts of the messages that the consumer has skipped.
    pub skips: Receipts,
    /// Upstream does not have the group.
    pub is_orphan: bool,
    /// The destination keeps external offsets for the group.
    pub may_be_external: bool,
    pub if_ahead: IfAhead,
    /// The group had members at the destination, so its offsets are only compared.
    pub has_members: bool,
    pub report: GroupReport,
}

impl<A: ClusterAdmin> GroupSync<'_, A> {
    /// Returns `None` if the pass has ended before there was anything to report.
    pub async fn run(mut self, wanted: &[WantedOffset]) -> Option<GroupReport> {
        let pass = self.pass;
        let is_serial = pass.scope.destination.serializes_changes();
        let turns = if is_serial { MAX_IN_FLIGHT / SERIAL_GROUPS } else { 1 };
        let _turn = pass.group_turns.acquire_many(turns as u32).await;
        let synced = self.sync(wanted).await;

        let outcome = match synced {
            Ok(()) => OffsetSyncOutcome::Synced,
            Err(GroupStop::GaveUp(outcome)) => outcome,
            Err(GroupStop::Interrupted(PassInterruption::Failed(error))) => {
                OffsetSyncOutcome::Failed(self.describe(&error))
            }
            Err(_) if self.report.moves.is_empty() => return None,
            Err(GroupStop::Interrupted(PassInterruption::PassEnded)) => OffsetSyncOutcome::Behind,
        };
        self.report.note(outcome);
        Some(self.report)
    }

    async fn sync(&mut self, wanted: &[WantedOffset]) -> Result<(), GroupStop> {
        let is_dry = self.pass.rules.is_dry;
        if self.report.is_new && is_dry {
            let stored = wanted.iter().filter(|wanted| wanted.offset.is_some());
            self.report.moves = stored.map(|wanted| wanted.moved(None)).collect();
            return Ok(());
        }
        if self.report.is_new {
            self.pass.create_group(&self.topic.downstream, &self.report.consumer.name()).await?;
        }
        if self.is_orphan && self.follow_deletion().await? {
            return Ok(());
        }
        // These reads take turns with the stores, or a store would wait behind thousands of them
        // after its offset was checked.
        let mut compared = Vec::new();
        for part in wanted.chunks(MAX_IN_FLIGHT) {
            let _turn = self.pass.store_turns.acquire_many(part.len() as u32).await;
            compared.extend(self.compare(part).await?);
        }
        self.disown(&compared).await?;
        if self.may_follow_back(&compared).await? && self.confirm_absent_offsets(&compared).await {
            self.if_ahead = IfAhead::Follow;
        }
        let mut differing = compared.clone();
        differing.retain(|(wanted, stored)| self.must_move(*wanted, *stored));
        if self.would_overtake_client(&compared, &differing).await? {
            self.record_skips(&compared, &[]).await?;
            return Err(self.leave_to_client());
        }
        self.record_skips(&compared, if self.has_members { &[] } else { &differing }).await?;
        if self.has_members && !differing.is_empty() {
            return Err(GroupStop::GaveUp(OffsetSyncOutcome::Active));
        }
        if self.has_members || is_dry {
            self.report.moves.extend(differing.iter().map(|(wanted, from)| wanted.moved(*from)));
            return Ok(());
        }
        let moves: Vec<_> = differing.into_iter().map(|(wanted, _)| wanted).collect();
        let announced = self.announce(&compared, &moves).await?;
        if moves.is_empty() {
            return Ok(());
        }
        let moved = self.move_offsets(moves.clone()).await;
        if matches!(self.report.consumer, Consumer::Group(_)) {
            self.pass.leave(&self.membership()).await;
        }
        if self.report.moves.len() == moves.len() {
            self.write_receipts(&[&announced]).await?;
        }
        moved
    }

    /// Ends the sync of a consumer that a client has used at the destination.
    fn leave_to_client(&self) -> GroupStop {
        GroupStop::GaveUp(match self.if_ahead {
            IfAhead::Keep => OffsetSyncOutcome::Synced,
            _ => OffsetSyncOutcome::Used,
        })
    }

    /// Returns each offset with its value at the destination.
    async fn compare(
        &self,
        wanted: &[WantedOffset],
    ) -> Result<Vec<(WantedOffset, Option<u64>)>, PassInterruption> {
        let keys: Vec<_> = wanted.iter().map(|wanted| wanted.key()).collect();
        Ok(wanted.iter().copied().zip(self.read_offsets(&keys).await?).collect())
    }

    /// Reads the consumer's offsets at the destination.
    pub async fn read_offsets(
        &self,
        keys: &[OffsetKey],
    ) -> Result<Vec<Option<u64>>, PassInterruption> {
        let read = self.pass.request_each(keys, async |key| {
            let consumer = self.report.consumer.of_kind(key.is_external);
            let destination = self.pass.scope.destination;
            destination.offset(&self.topic.downstream, key.partition, consumer).await
        });
        read.await
    }

    /// A store that is refused for a moment begins again with its read, because a consumer may
    /// have joined.
    async fn move_offsets(&mut self, mut offsets: Vec<WantedOffset>) -> Result<(), GroupStop> {
        let mut pauses = BUSY_PAUSES.into_iter();
        let mut must_join = offsets.iter().any(|wanted| self.needs_membership(*wanted));
        loop {
            if must_join {
                self.pass.join(&self.membership()).await?;
            }
            self.identify().await?;
            let mut postponed = Postponed::default();
            for part in offsets.chunks(MAX_IN_FLIGHT) {
                self.move_part(part, &mut postponed).await?;
            }
            if postponed.offsets.is_empty() {
                return Ok(());
            }
            let pause =
                pauses.next().ok_or(GroupStop::GaveUp(OffsetSyncOutcome::Failed(postponed.why)))?;
            self.pass.scope.destination.sleep(pause).await;
            offsets = postponed.offsets;
            must_join = postponed.must_join;
        }
    }

    /// A membership belongs to one topic, so a topic that is the right one now stays so.
    async fn identify(&self) -> Result<(), GroupStop> {
        let lookup = self.pass.scope.destination.topic(&self.topic.downstream);
        match self.pass.request(lookup).await? {
            Some(info) if info.created_at == self.copy.created_at => Ok(()),
            _ => {
                let why = "destination: the topic was replaced".to_owned();
                Err(GroupStop::GaveUp(OffsetSyncOutcome::Failed(why)))
            }
        }
    }

    async fn move_part(
        &mut self,
        part: &[WantedOffset],
        postponed: &mut Postponed,
    ) -> Result<(), GroupStop> {
        let pass = self.pass;
        let _turn = pass.store_turns.acquire_many(part.len() as u32).await;
        let mut moves = self.compare(part).await?;
        moves.retain(|(wanted, stored)| self.must_move(*wanted, *stored));
        if self.has_client_offset(&moves) {
            return Err(self.leave_to_client());
        }
        if moves.iter().any(|(wanted, _)| self.needs_membership(*wanted)) {
            match self.members().await? {
                0 => {
                    postponed.offsets.extend(moves.iter().map(|(wanted, _)| *wanted));
                    postponed.why = "destination: the membership ended".to_owned();
                    postponed.must_join = true;
                    return Ok(());
                }
                1 => {}
                _ => return Err(GroupStop::GaveUp(OffsetSyncOutcome::Active)),
            }
        }
        moves.retain(|(wanted, _)| {
            let copies = pass.scope.copies.borrow();
            let is_current = copies.is_current(self.topic, wanted.partition, wanted.epoch);
            self.report.note(if is_current {
                OffsetSyncOutcome::Synced
            } else {
                OffsetSyncOutcome::Behind
            });
            is_current
        });
        let store = async |(wanted, _): &(WantedOffset, _)| pass.request(self.store(*wanted)).await;
        let results = side_by_side(&moves, store).await;
        let mut outcome = Ok(());
        for ((wanted, from), result) in moves.into_iter().zip(results) {
            match result {
                Ok(()) => self.report.moves.push(wanted.moved(from)),
                Err(PassInterruption::Failed(error)) => {
                    outcome = outcome.and(self.handle_refusal(wanted, from, error, postponed));
                }
                Err(ended) => outcome = outcome.and(Err(ended)),
            }
        }
        Ok(outcome?)
    }

    async fn members(&self) -> Result<u32, PassInterruption> {
        let list = self.pass.scope.destination.groups(&self.topic.downstream);
        let groups = self.pass.request(list).await?;
        let name = self.report.consumer.name();
        Ok(groups.iter().find(|group| *group.name == *name).map_or(0, |group| group.members))
    }

    /// A store is sent only once, because what was read before it may no longer hold afterwards.
    async fn store(&self, wanted: WantedOffset) -> Result<(), AdminError> {
        let TopicName { stream, topic } = self.topic.downstream.clone();
        let WantedOffset { partition, offset, is_external, .. } = wanted;
        let consumer = self.report.consumer.of_kind(is_external);
        let destination = self.pass.scope.destination;
        let store = Request::StoreOffset { stream, topic, consumer, partition, offset };
        let stored = destination.attempt(&store).await;
        stored.map(drop).map_err(|error| AdminError::new(destination.key(), error))
    }

    /// Takes the error of a store. Returns it if it ends the group's sync.
    fn handle_refusal(
        &mut self,
        wanted: WantedOffset,
        from: Option<u64>,
        error: AdminError,
        postponed: &mut Postponed,
    ) -> Result<(), PassInterruption> {
        match error.refusal().map(|refusal| refusal.code) {
            Some(OFFSET_NOT_FOUND) if wanted.offset.is_none() => {}
            // The destination has lost messages, which the feed will copy again.
            Some(INVALID_OFFSET) if from < wanted.offset => {
                self.report.note(OffsetSyncOutcome::Behind)
            }
            Some(code) if error.is_unavailable() || NOT_THE_OWNER.contains(&code) => {
                postponed.offsets.push(wanted);
                postponed.why = self.describe(&error);
            }
            _ => return Err(PassInterruption::Failed(error)),
        }
        Ok(())
    }

    /// Records an offset that is ahead and stays so.
    fn must_move(&mut self, wanted: WantedOffset, stored: Option<u64>) -> bool {
        if !wanted.is_passed_by(stored) {
            return stored < wanted.offset;
        }
        match self.if_ahead {
            IfAhead::Rewind => return true,
            IfAhead::Follow if self.receipts.explain(wanted.key(), stored) => return true,
            IfAhead::Follow | IfAhead::Refuse => self.report.note(OffsetSyncOutcome::Ahead),
            IfAhead::Keep => {}
        }
        self.report.ahead.push(wanted.moved(stored));
        false
    }

    fn needs_membership(&self, wanted: WantedOffset) -> bool {
        matches!(self.report.consumer, Consumer::Group(_)) && !wanted.is_external
    }

    fn membership(&self) -> JoinedGroup {
        JoinedGroup { topic: self.topic.downstream.clone(), group: self.report.consumer.name() }
    }

    fn describe(&self, error: &AdminError) -> String {
        describe(error, Side::Downstream, &self.topic.downstream)
    }
}

impl WantedOffset {
    pub fn key(self) -> OffsetKey {
        OffsetKey { partition: self.partition, is_external: self.is_external }
    }

    /// Whether a consumer with this offset at the destination would skip a message.
    pub fn is_passed_by(self, stored: Option<u64>) -> bool {
        self.is_exact && stored > self.offset
    }

    fn moved(self, from: Option<u64>) -> Move {
        Move { partition: self.partition, from, to: self.offset }
    }
}
