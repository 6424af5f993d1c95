//! The steps by which the sync follows a consumer that upstream has rewound or deleted, under
//! `on_history_changed = "follow"`. Under every policy, it leaves alone a consumer that a client
//! has used at the destination.
//!
//! An offset gets its receipt before it is stored, and the receipt of the previous offset is
//! deleted afterwards. Wherever the daemon is killed, some receipt therefore lists the offset.

use std::time::Duration;

use super::group::{GroupSync, IfAhead, WantedOffset};
use super::pass::PassInterruption;
use super::receipts::{OffsetKey, Offsets, ReceiptChanges, Receipts};
use crate::batch::{TopicName, target};
use crate::iggy_client::admin::{AdminError, ClusterAdmin};
use crate::iggy_wire::Request;
use crate::iggy_wire::management::Consumer;

/// The pause before upstream is asked again about something that it does not show.
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(250);

impl<A: ClusterAdmin> GroupSync<'_, A> {
    /// Whether the consumer is ahead at the destination, and nobody else has written its offsets.
    /// `compared` has each offset with its value there.
    pub async fn may_follow_back(
        &self,
        compared: &[(WantedOffset, Option<u64>)],
    ) -> Result<bool, PassInterruption> {
        let is_ahead = compared.iter().any(|(wanted, stored)| wanted.is_passed_by(*stored));
        if !is_ahead || !self.pass.rules.follows || self.if_ahead != IfAhead::Refuse {
            return Ok(false);
        }
        self.is_only_synced().await
    }

    /// Whether a client has stored one of these offsets at the destination. An advance would move
    /// that client past messages which it has not read.
    pub fn has_client_offset(&self, compared: &[(WantedOffset, Option<u64>)]) -> bool {
        let is_foreign =
            |(wanted, stored): &(WantedOffset, _)| self.receipts.contradict(wanted.key(), *stored);
        self.if_ahead != IfAhead::Rewind && compared.iter().any(is_foreign)
    }

    /// Whether the `moves` would advance a consumer that a client has used at the destination.
    pub async fn would_overtake_client(
        &self,
        compared: &[(WantedOffset, Option<u64>)],
        moves: &[(WantedOffset, Option<u64>)],
    ) -> Result<bool, PassInterruption> {
        if moves.is_empty() || self.has_members || !self.has_client_offset(compared) {
            return Ok(false);
        }
        // The daemon may have stored the offset since a command has listed the receipts.
        Ok(!self.is_only_synced().await?)
    }

    /// Whether upstream still lacks the offsets whose absence would rewind the consumer. A server
    /// also answers "no offset" if it cannot read the partition, as during its shutdown.
    pub async fn confirm_absent_offsets(&self, compared: &[(WantedOffset, Option<u64>)]) -> bool {
        let mut absent = compared.to_vec();
        absent.retain(|(wanted, stored)| wanted.is_absent_upstream && wanted.is_passed_by(*stored));
        if absent.is_empty() {
            return true;
        }
        let upstream = self.pass.scope.upstream;
        upstream.sleep(CONFIRMATION_PAUSE).await;
        let read = self.pass.request_each(absent, async |(wanted, _)| {
            let consumer = self.report.consumer.of_kind(wanted.is_external);
            upstream.offset(&self.topic.upstream, wanted.partition, consumer).await
        });
        read.await.is_ok_and(|offsets| offsets.iter().all(Option::is_none))
    }

    /// Deletes a group that upstream does not have, if nobody else has written it. Returns whether
    /// it needs no report, because it is gone or harmless, or would be after a real pass.
    pub async fn follow_deletion(&self) -> Result<bool, PassInterruption> {
        let pass = self.pass;
        let is_kept = pass.rules.if_ahead(&self.report.consumer) == IfAhead::Keep;
        if !pass.rules.follows || is_kept || self.receipts.is_empty() {
            return Ok(false);
        }
        // Another member may have copied a new group since upstream was listed.
        let group = self.report.consumer.name();
        let originals = pass.request(pass.scope.upstream.groups(&self.topic.upstream)).await?;
        if originals.iter().any(|it| *it.name == *group) || !self.is_only_synced().await? {
            return Ok(false);
        }
        if pass.rules.is_dry || self.is_in_earlier_history().await? {
            return Ok(true);
        }
        // The request is sent only once, because a consumer may join before a second attempt.
        let TopicName { stream, topic } = self.topic.downstream.clone();
        let delete = async {
            let destination = pass.scope.destination;
            let deleted = destination.attempt(&Request::DeleteGroup { stream, topic, group }).await;
            deleted.map_err(|error| AdminError::new(destination.key(), error))
        };
        pass.request(delete).await?;
        pass.delete_receipts(&self.topic.downstream, &self.receipts.names()).await?;
        Ok(true)
    }

    /// Whether the group stands in earlier logs, and nowhere in upstream's present ones. It then
    /// skips none of their messages, and holds the only offsets left if upstream has lost its data.
    async fn is_in_earlier_history(&self) -> Result<bool, PassInterruption> {
        let partitions = self.pass.scope.copies.borrow().partitions(self.topic);
        let start = |partition: u32| {
            let (_, copied) = partitions.iter().find(|(id, _)| *id == partition)?;
            copied.as_ref()?.map.pieces().first().map(target)
        };
        let ids = 0..self.copy.partitions_count;
        let keys = Vec::from_iter(
            ids.clone().map(|partition| OffsetKey { partition, is_external: false }),
        );
        let stored = ids.zip(self.read_offsets(&keys).await?);
        let is_earlier = Vec::from_iter(stored.filter_map(|(id, offset)| match offset {
            Some(offset) => Some(offset < start(id)?),
            None => (start(id)? > 0).then_some(true),
        }));
        Ok(!is_earlier.is_empty() && !is_earlier.contains(&false))
    }

    /// Whether the consumer has no members at the destination, and receipts explain its offsets in
    /// every partition, including those that other members sync.
    async fn is_only_synced(&self) -> Result<bool, PassInterruption> {
        if self.has_members || self.receipts.is_empty() {
            return Ok(false);
        }
        let mut keys = Vec::new();
        for partition in 0..self.copy.partitions_count {
            keys.push(OffsetKey { partition, is_external: false });
            keys.extend(self.may_be_external.then_some(OffsetKey { partition, is_external: true }));
        }
        let stored = self.read_offsets(&keys).await?;
        let list = self.pass.scope.destination.groups(&self.topic.downstream);
        let groups = self.pass.request(list).await?;
        let consumer = &self.report.consumer;
        let has_members = matches!(consumer, Consumer::Group(_))
            && groups.iter().any(|group| group.members > 0 && *group.name == *consumer.name());
        // Another member may have replaced a receipt during the reads.
        let newer = Receipts::of(consumer, &groups);
        let is_explained =
            |(key, stored)| self.receipts.explain(key, stored) || newer.explain(key, stored);
        Ok(!has_members && keys.into_iter().zip(stored).all(is_explained))
    }

    /// Records that the offsets of a group with members, or of one that upstream lacks, are not the
    /// sync's. Without a receipt, a later pass would adopt them and advance the group.
    pub async fn disown(
        &mut self,
        compared: &[(WantedOffset, Option<u64>)],
    ) -> Result<(), PassInterruption> {
        if self.pass.rules.is_dry || !(self.has_members || self.is_orphan) {
            return Ok(());
        }
        let unlisted = compared.iter().filter(|(wanted, stored)| {
            *stored != wanted.offset && self.receipts.span(wanted.key()).is_none()
        });
        let absent: Offsets = unlisted.map(|(wanted, _)| (wanted.key(), None)).collect();
        if absent.is_empty() {
            return Ok(());
        }
        self.write_receipts(&[&absent]).await
    }

    /// Writes the receipts for the present offsets and for those after the `moves`. Returns the
    /// latter, which are empty if no receipts are kept.
    pub async fn announce(
        &mut self,
        compared: &[(WantedOffset, Option<u64>)],
        moves: &[WantedOffset],
    ) -> Result<Offsets, PassInterruption> {
        // A standalone consumer is looked for in every topic, and reads few of them.
        let is_unused = !matches!(self.report.consumer, Consumer::Group(_))
            && compared.iter().all(|(wanted, _)| wanted.offset.is_none());
        let needs_none = is_unused || self.pass.rules.spares_group_ids;
        if self.is_orphan || (needs_none && self.receipts.is_empty()) {
            return Ok(Offsets::new());
        }
        let entries = compared.iter().map(|(wanted, stored)| {
            (wanted.key(), self.receipts.entry(wanted.key(), *stored, wanted.offset))
        });
        let before: Offsets = entries.collect();
        let mut after = before.clone();
        after.extend(moves.iter().map(|wanted| (wanted.key(), wanted.offset)));
        // What an interrupted pass has left goes first, so that receipts cannot pile up.
        self.write_receipts(&[&before]).await?;
        self.write_receipts(&[&before, &after]).await?;
        Ok(after)
    }

    pub async fn write_receipts(&mut self, versions: &[&Offsets]) -> Result<(), PassInterruption> {
        let changes = self.receipts.replace(versions);
        self.apply_receipt_changes(&changes).await
    }

    pub async fn apply_receipt_changes(
        &self,
        changes: &ReceiptChanges,
    ) -> Result<(), PassInterruption> {
        for name in &changes.missing {
            self.pass.create_group(&self.topic.downstream, name).await?;
        }
        self.pass.delete_receipts(&self.topic.downstream, &changes.obsolete).await
    }
}
