//! Syncs the offsets of one topic: reads those of all its consumers upstream, compares them with
//! the destination's, and moves the destination's where needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::copies::{CopiedPartition, Translated};
use super::group::{GroupSync, IfAhead, WantedOffset};
use super::pass::{OffsetSyncPass, PassInterruption};
use super::quiet::QuietTopic;
use super::receipts::{self, Receipts};
use super::report::{GroupReport, OffsetSyncOutcome, Report, Skip, WiderCopy, describe};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::mirror::dropped::dropped_messages;
use crate::control::mirror::numeric_ids::create_groups;
use crate::control::mirror::provision::Side;
use crate::iggy_client::admin::{AdminError, ClusterAdmin, side_by_side_at_most};
use crate::iggy_wire::TopicInfo;
use crate::iggy_wire::management::{Consumer, GroupInfo};

/// Groups whose names begin so are this program's marks.
pub(crate) const OWN_PREFIX: &str = "tidegate.";
/// The most groups of one topic that are moved at once. Each may store an offset in the same
/// partition, and a replicated partition of 0.9 queues only so many writes.
const GROUPS_AT_ONCE: usize = 32;
/// How often a topic looks whether its copy has reached the consumers, and the pause before a look.
const COPY_LOOKS: usize = 20;
const COPY_PAUSE: Duration = Duration::from_millis(100);

struct UpstreamGroup {
    report: GroupReport,
    wanted: Vec<WantedOffset>,
    /// Its next upstream offset in each partition where it has stored one.
    next: BTreeMap<u32, u64>,
    /// One of its stored offsets, of either kind, is before the end of the copy.
    has_unread: bool,
    may_be_external: bool,
    /// At the destination.
    has_members: bool,
    /// Upstream does not have the group.
    is_orphan: bool,
}

/// One offset to read upstream.
#[derive(Clone, Copy)]
struct OffsetRead {
    /// The indexes into [`TopicSync::groups`] and [`TopicSync::partitions`].
    group: usize,
    partition: usize,
    is_external: bool,
}

/// Why a topic is given up for this pass.
enum TopicStop {
    Interrupted(Side, PassInterruption),
    /// Every consumer of the topic gets this outcome.
    GaveUp(OffsetSyncOutcome),
}

pub(super) struct TopicSync<'a, A> {
    pass: &'a OffsetSyncPass<'a, A>,
    topic: &'a TopicPlan,
    /// Each is of the epoch that it had before any offset was read.
    pub partitions: Vec<(u32, Option<CopiedPartition>)>,
    groups: Vec<UpstreamGroup>,
    upstream_groups: BTreeSet<String>,
    report: Report,
}

impl<'a, A: ClusterAdmin> TopicSync<'a, A> {
    pub fn new(pass: &'a OffsetSyncPass<'a, A>, topic: &'a TopicPlan) -> Self {
        TopicSync {
            pass,
            topic,
            partitions: pass.scope.copies.borrow().partitions(topic),
            groups: Vec::new(),
            upstream_groups: BTreeSet::new(),
            report: Report::default(),
        }
    }

    /// Also returns what the next pass needs if the topic is quiet. A topic that has been `quiet`
    /// is compared only if its groups have changed, which `has_same_groups` rules out. That flag
    /// rests on a count, which can miss a change, so a topic with new messages is listed anyway.
    pub async fn run(
        mut self,
        quiet: Option<QuietTopic>,
        has_same_groups: bool,
    ) -> (Report, Option<QuietTopic>) {
        let quiet = match quiet {
            Some(quiet) if has_same_groups && quiet.partitions == self.partitions => {
                return (quiet.report.clone(), Some(quiet));
            }
            quiet => quiet,
        };
        let synced = match self.list_groups(Side::Upstream).await {
            Ok(groups) => {
                self.handle_groups(groups.clone());
                if let Some(quiet) = quiet.filter(|it| it.upstream_groups == self.upstream_groups) {
                    let quiet = QuietTopic { partitions: self.partitions, ..quiet };
                    return (quiet.report.clone(), Some(quiet));
                }
                self.sync(&groups).await
            }
            // The feeds report a missing topic.
            Err(TopicStop::Interrupted(_, PassInterruption::Failed(error)))
                if error.is_not_found() =>
            {
                return (self.report, None);
            }
            Err(stop) => Err(stop),
        };
        self.finish(synced)
    }

    fn finish(mut self, synced: Result<(), TopicStop>) -> (Report, Option<QuietTopic>) {
        if synced.is_err() {
            self.report.unexamined.insert(self.topic.upstream.clone());
        }
        let outcome = match synced {
            Ok(()) => OffsetSyncOutcome::Synced,
            Err(TopicStop::GaveUp(outcome)) => outcome,
            Err(TopicStop::Interrupted(_, PassInterruption::PassEnded)) => {
                return (self.report, None);
            }
            Err(TopicStop::Interrupted(side, PassInterruption::Failed(error))) => {
                let why = describe(&error, side, self.name(side));
                if self.groups.is_empty() {
                    let topic = self.topic.upstream.to_string();
                    self.report.problems.push(format!("groups of {}: {why}", topic.escape_debug()));
                }
                OffsetSyncOutcome::Failed(why)
            }
        };
        let has_consumers = self.groups.iter().any(|group| !group.is_orphan);
        // A rewind is copied under that policy, and only a read of the offsets shows one.
        let is_at_rest = !(has_consumers && self.pass.rules.follows)
            && self.groups.iter().all(|group| group.is_orphan || self.has_read_all(group));
        for mut group in std::mem::take(&mut self.groups) {
            group.report.note(outcome.clone());
            self.record(group);
        }
        let quiet = (is_at_rest && self.report.has_no_news()).then(|| QuietTopic {
            report: self.report.clone(),
            upstream_groups: self.upstream_groups,
            partitions: self.partitions,
            has_consumers,
            compared_at: None,
        });
        (self.report, quiet)
    }

    fn has_read_all(&self, group: &UpstreamGroup) -> bool {
        self.partitions.iter().all(|(id, copied)| {
            let next = group.next.get(id).copied().unwrap_or(0);
            !group.has_unread && copied.as_ref().is_some_and(|copied| next >= copied.position)
        })
    }

    async fn sync(&mut self, groups: &[GroupInfo]) -> Result<(), TopicStop> {
        let has_feeds = !self.partitions.is_empty();
        let is_halted = has_feeds && self.copied().next().is_none();
        self.read_offsets().await?;
        if is_halted {
            return Err(TopicStop::GaveUp(OffsetSyncOutcome::Behind));
        }
        // The lookups follow the reads, so that those are known to be of the topic that was copied.
        let original = self.identify(Side::Upstream).await?;
        let copy = self.identify(Side::Downstream).await?;
        self.compare_topics(&original, &copy);
        if has_feeds && self.partitions.is_empty() {
            // Upstream has removed all the partitions that this member copies.
            return Ok(());
        }
        if self.copied().next().is_none() {
            return Err(TopicStop::GaveUp(OffsetSyncOutcome::Behind));
        }
        self.handle_shortened_logs(&original);
        let mut there = self.list_groups(Side::Downstream).await?;
        self.keep_group_ids(groups, &there).await?;
        self.delete_unowned_receipts(&mut there).await?;
        self.handle_members(&there);
        let groups = std::mem::take(&mut self.groups);
        let advance = async |group| self.advance(group, &copy, &there).await;
        let advanced = side_by_side_at_most(GROUPS_AT_ONCE, groups, advance).await;
        if advanced.iter().any(Option::is_none) {
            self.report.unexamined.insert(self.topic.upstream.clone());
        }
        self.groups = advanced.into_iter().flatten().collect();
        Ok(())
    }

    /// Creates the missing groups that can get upstream's ids, before any receipt takes one.
    async fn keep_group_ids(
        &self,
        originals: &[GroupInfo],
        there: &[GroupInfo],
    ) -> Result<(), TopicStop> {
        if self.pass.rules.is_dry || !self.topic.is_one() {
            return Ok(());
        }
        let destination = self.pass.scope.destination;
        let create = create_groups(destination, &self.topic.downstream, originals, there);
        self.pass.request(create).await.map_err(|why| TopicStop::Interrupted(Side::Downstream, why))
    }

    /// Deletes the receipts of consumers that are gone, and takes them out of the destination's
    /// groups.
    async fn delete_unowned_receipts(&self, there: &mut Vec<GroupInfo>) -> Result<(), TopicStop> {
        let rules = self.pass.rules;
        let groups = there.iter().map(|group| Consumer::Group(group.name.as_str().into()));
        let owners: Vec<_> = groups.chain(rules.standalone.iter().cloned()).collect();
        let unowned = receipts::unowned(there, &owners);
        there.retain(|group| !unowned.contains(&group.name));
        if rules.is_dry {
            return Ok(());
        }
        let deleted = self.pass.delete_receipts(&self.topic.downstream, &unowned).await;
        deleted.map_err(|why| TopicStop::Interrupted(Side::Downstream, why))
    }

    async fn list_groups(&self, side: Side) -> Result<Vec<GroupInfo>, TopicStop> {
        let listed = self.pass.request(self.pass.cluster(side).groups(self.name(side))).await;
        listed.map_err(|why| TopicStop::Interrupted(side, why))
    }

    async fn read_offsets(&mut self) -> Result<(), TopicStop> {
        let mut reads = Vec::new();
        for (group, UpstreamGroup { may_be_external, .. }) in self.groups.iter().enumerate() {
            for partition in 0..self.partitions.len() {
                let read = OffsetRead { group, partition, is_external: false };
                reads.push(read);
                reads.extend(may_be_external.then_some(OffsetRead { is_external: true, ..read }));
            }
        }
        let answers = self.pass.request_each(&reads, async |read| self.read_offset(read).await);
        let answers = answers.await.map_err(|why| TopicStop::Interrupted(Side::Upstream, why))?;
        let mut furthest = vec![0; self.partitions.len()];
        for (read, answer) in reads.iter().zip(&answers) {
            let next =
                answer.flatten().map_or(0, |it| it.saturating_add(u64::from(!read.is_external)));
            furthest[read.partition] = next.max(furthest[read.partition]);
        }
        self.await_copies(&furthest).await;
        for (read, answer) in reads.into_iter().zip(answers) {
            let (id, copied) = &mut self.partitions[read.partition];
            if answer.is_none() {
                *copied = None;
            }
            let group = &mut self.groups[read.group];
            group.handle_offset(*id, copied.as_ref(), read.is_external, answer.flatten());
        }
        Ok(())
    }

    /// Waits briefly until each partition is copied up to its offset in `furthest`. A consumer of
    /// live traffic is always beyond the position that a feed has last reported.
    async fn await_copies(&mut self, furthest: &[u64]) {
        let scope = self.pass.scope;
        for _ in 0..COPY_LOOKS {
            let mut is_reached = true;
            for ((id, copied), next) in self.partitions.iter_mut().zip(furthest) {
                let copies = scope.copies.borrow();
                if let Some(copied) = copied.as_mut().filter(|it| it.position < *next)
                    && let Some(newer) = copies.in_epoch(self.topic, *id, copied.epoch)
                {
                    copied.clone_from(newer);
                    is_reached &= copied.position >= *next;
                }
            }
            if is_reached || !self.pass.awaits_copies.get() || (scope.is_cancelled)() {
                return;
            }
            scope.upstream.sleep(COPY_PAUSE).await;
        }
        self.pass.awaits_copies.set(false);
    }

    /// `None` if upstream lacks the partition, which its feed reports.
    async fn read_offset(&self, read: &OffsetRead) -> Result<Option<Option<u64>>, AdminError> {
        let consumer = self.groups[read.group].report.consumer.of_kind(read.is_external);
        let partition = self.partitions[read.partition].0;
        match self.pass.scope.upstream.offset(&self.topic.upstream, partition, consumer).await {
            Err(error) if error.is_not_found() => Ok(None),
            stored => stored.map(Some),
        }
    }

    /// Looks the topic up, and fails unless it is the one that the copies belong to.
    async fn identify(&mut self, side: Side) -> Result<TopicInfo, TopicStop> {
        let info = self.pass.request(self.pass.cluster(side).topic(self.name(side))).await;
        let info = info.map_err(|why| TopicStop::Interrupted(side, why))?;
        if let (Side::Upstream, Some(original)) = (side, &info) {
            self.forget_partitions_from(original.partitions_count);
        }
        let seen = info.as_ref().map(|info| info.created_at);
        let known =
            |copied: &CopiedPartition| [copied.created_at.0, copied.created_at.1][side as usize];
        if self.copied().any(|(_, copied)| Some(known(copied)) != seen) {
            let name = if side == Side::Upstream { "upstream" } else { "destination" };
            let why = format!("{name}: the topic was deleted or replaced");
            return Err(TopicStop::GaveUp(OffsetSyncOutcome::Failed(why)));
        }
        info.ok_or(TopicStop::GaveUp(OffsetSyncOutcome::Behind))
    }

    /// Leaves out the partitions that upstream has removed. Their offsets at the destination stay.
    fn forget_partitions_from(&mut self, count: u32) {
        self.partitions.retain(|(id, _)| *id < count);
        for group in &mut self.groups {
            group.wanted.retain(|wanted| wanted.partition < count);
        }
    }

    /// Keeps consumers from counting as ahead in a log that ends below the copy's position. An
    /// empty log has nothing to skip. Any other may be a new history, which the map does not fit.
    fn handle_shortened_logs(&mut self, original: &TopicInfo) {
        let shortened = self.copied().filter_map(|(id, copied)| {
            let end = original.partition(id)?.end();
            (end < copied.position && (end == 0 || self.pass.rules.follows)).then_some((id, end))
        });
        let ends: BTreeMap<u32, u64> = shortened.collect();
        for group in &mut self.groups {
            for wanted in &mut group.wanted {
                let Some(end) = ends.get(&wanted.partition) else { continue };
                wanted.is_exact = false;
                if *end > 0 {
                    group.report.note(OffsetSyncOutcome::Behind);
                }
            }
        }
    }

    /// Moves one consumer in the destination topic `copy`, which has the groups `there`. `None` if
    /// the pass has ended first.
    async fn advance(
        &self,
        mut group: UpstreamGroup,
        copy: &TopicInfo,
        there: &[GroupInfo],
    ) -> Option<UpstreamGroup> {
        // A partition that retention has emptied takes no offset, and needs none.
        let is_emptied = |wanted: &WantedOffset| {
            let row = copy.partition(wanted.partition).filter(|row| row.messages_count == 0);
            !wanted.is_external && row.is_some_and(|row| row.end() > wanted.offset.unwrap_or(0))
        };
        group.wanted.retain(|wanted| group.is_orphan || !is_emptied(wanted));
        let if_ahead = match group.is_orphan {
            true => IfAhead::Keep,
            false => self.pass.rules.if_ahead(&group.report.consumer),
        };
        let is_group = matches!(group.report.consumer, Consumer::Group(_));
        let sync = GroupSync {
            pass: self.pass,
            topic: self.topic,
            copy,
            receipts: Receipts::of(&group.report.consumer, there),
            skips: Receipts::of_skips(&group.report.consumer, there),
            is_orphan: group.is_orphan,
            may_be_external: is_group && there.iter().any(|it| it.may_be_external),
            if_ahead,
            has_members: group.has_members,
            report: group.report,
        };
        group.report = sync.run(&group.wanted).await?;
        Some(group)
    }

    fn record(&mut self, UpstreamGroup { report, next, is_orphan, .. }: UpstreamGroup) {
        self.report.skips.extend(Skip::of(&report));
        let is_unused = next.is_empty() && report.ahead.is_empty() && report.moves.is_empty();
        let is_group = matches!(report.consumer, Consumer::Group(_));
        if is_orphan {
            self.report.orphans.extend((!is_unused).then_some(report));
        } else if is_group || !is_unused || report.outcome > OffsetSyncOutcome::Behind {
            self.report.groups.push(report);
        }
    }

    fn group(&self, consumer: Consumer) -> UpstreamGroup {
        let report = GroupReport::new(self.topic.upstream.clone(), consumer);
        let (wanted, next, has_unread, may_be_external, has_members, is_orphan) =
            Default::default();
        UpstreamGroup { report, wanted, next, has_unread, may_be_external, has_members, is_orphan }
    }

    fn handle_groups(&mut self, groups: Vec<GroupInfo>) {
        for GroupInfo { name, members, may_be_external, .. } in groups {
            if !name.starts_with(OWN_PREFIX) {
                let mut group = self.group(Consumer::Group(name.as_str().into()));
                group.may_be_external = may_be_external;
                group.report.is_in_use = members > 0;
                self.groups.push(group);
                self.upstream_groups.insert(name);
            }
        }
        for consumer in &self.pass.rules.standalone {
            self.groups.push(self.group(consumer.clone()));
        }
    }

    fn copied(&self) -> impl Iterator<Item = (u32, &CopiedPartition)> {
        self.partitions.iter().filter_map(|(id, copied)| Some((*id, copied.as_ref()?)))
    }

    /// Finds the unread messages that the copy lacks, and a copy with more partitions.
    fn compare_topics(&mut self, up: &TopicInfo, down: &TopicInfo) {
        let mut has_unread = false;
        let mut dropped = 0;
        for (id, copied) in &self.partitions {
            let (Some(copied), Some(original)) = (copied, up.partition(*id)) else {
                continue;
            };
            if let Some(copy) = down.partition(*id) {
                dropped += dropped_messages(&copied.map, copied.position, original, copy);
            }
            // Offsets would count holes too, so the numbers of messages are compared.
            let uncopied = original.end().saturating_sub(copied.position);
            let held = original.messages_count.saturating_sub(uncopied);
            let kept = down.partition(*id).map_or(0, |row| row.messages_count);
            self.report.has_shorter_copy |= kept < copied.offsets_from(0).min(held);
            for UpstreamGroup { report, next, .. } in &mut self.groups {
                let is_group = matches!(report.consumer, Consumer::Group(_));
                // A group that has begun will read its other partitions from their start.
                let next = next.get(id).copied().or((is_group && !next.is_empty()).then_some(0));
                let unread = next.map(|next| copied.offsets_from(next).min(held));
                has_unread |= unread.map_or(is_group && held > 0, |it| it > 0);
                report.unread_missing += unread.unwrap_or(0).saturating_sub(kept);
            }
        }
        if dropped > 0 {
            self.report.dropped.insert(self.topic.upstream.clone(), dropped);
        }
        if down.partitions_count > up.partitions_count {
            self.report.wider.push(WiderCopy {
                topic: self.topic.upstream.clone(),
                counts: (up.partitions_count, down.partitions_count),
                is_obstacle: has_unread && !self.pass.rules.follows,
            });
        }
    }

    fn handle_members(&mut self, there: &[GroupInfo]) {
        let members: BTreeMap<_, _> = there.iter().map(|it| (&*it.name, it.members)).collect();
        let lacks_external = there.iter().any(|it| !it.may_be_external);
        for group in &mut self.groups {
            let Consumer::Group(name) = &group.report.consumer else { continue };
            let members = members.get(&**name).copied();
            group.report.is_new = members.is_none();
            group.has_members = members > Some(0);
            if lacks_external && group.wanted.iter().any(|it| it.is_external && it.offset.is_some())
            {
                let why = "destination: server 0.9 cannot keep the offsets of Kafka groups";
                group.report.note(OffsetSyncOutcome::Failed(why.to_owned()));
            }
            group.wanted.retain(|it| !(it.is_external && lacks_external));
            if group.report.is_new {
                // It has no offset to delete, but a receipt must show that the sync has created it.
                group.wanted.retain(|it| it.offset.is_some() || !it.is_external);
            }
        }
        for GroupInfo { name, members, .. } in there {
            if *members == 0
                && !name.starts_with(OWN_PREFIX)
                && !self.upstream_groups.contains(name)
            {
                let mut group = self.group(Consumer::Group(name.as_str().into()));
                for (id, copied) in self.copied() {
                    group.wanted.push(WantedOffset {
                        partition: id,
                        epoch: copied.epoch,
                        is_external: false,
                        offset: None,
                        is_exact: true,
                        is_absent_upstream: true,
                    });
                }
                self.groups.push(UpstreamGroup { is_orphan: true, ..group });
            }
        }
    }

    fn name(&self, side: Side) -> &TopicName {
        match side {
            Side::Upstream => &self.topic.upstream,
            Side::Downstream => &self.topic.downstream,
        }
    }
}

impl UpstreamGroup {
    /// An external offset names the next message, and any other the last one that was processed.
    fn handle_offset(
        &mut self,
        partition: u32,
        copied: Option<&CopiedPartition>,
        is_external: bool,
        stored: Option<u64>,
    ) {
        let last = if is_external { stored.and_then(|it| it.checked_sub(1)) } else { stored };
        let after = |last: Option<u64>| last.map_or(0, |it| it.saturating_add(1));
        if stored.is_some() {
            let next = self.next.entry(partition).or_default();
            *next = after(last).max(*next);
        }
        let Some(copied) = copied else {
            return self
                .report
                .note(stored.map_or(OffsetSyncOutcome::Synced, |_| OffsetSyncOutcome::Behind));
        };
        self.has_unread |= stored.is_some() && after(last) < copied.position;
        let (offset, is_exact) = match copied.translate(last) {
            Translated::Exact(offset) => (offset, true),
            Translated::Capped(offset) => (offset, false),
            Translated::Unmapped(start) => {
                return self.report.note(OffsetSyncOutcome::Failed(format!(
                    "its offset in partition {partition} lies before upstream offset {start}, \
                     where the offset map begins"
                )));
            }
        };
        self.report.note(if is_exact {
            OffsetSyncOutcome::Synced
        } else {
            OffsetSyncOutcome::Behind
        });
        let offset = if is_external { stored.map(|_| after(offset)) } else { offset };
        self.wanted.push(WantedOffset {
            partition,
            epoch: copied.epoch,
            is_external,
            offset,
            is_exact,
            is_absent_upstream: stored.is_none(),
        });
    }
}
