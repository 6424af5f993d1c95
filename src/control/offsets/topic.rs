//! Syncs the offsets of one topic: reads those of all its consumers upstream, compares them with
//! the destination's, and advances the destination's where needed.

use std::collections::{BTreeMap, BTreeSet};

use super::copies::{CopiedPartition, Translated};
use super::group::{GroupSync, IfAhead, WantedOffset};
use super::pass::{OffsetSyncPass, PassInterruption};
use super::report::{GroupReport, OffsetSyncOutcome, Report, WiderCopy, describe};
use crate::admin_client::{AdminError, ClusterAdmin, side_by_side_at_most};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::provision::Side;
use crate::iggy_wire::TopicInfo;
use crate::iggy_wire::management::{Consumer, GroupInfo};

/// Groups whose names begin so are this program's marks.
const OWN_PREFIX: &str = "tidegate.";
/// The most groups of one topic that are moved at once. Each may store an offset in the same
/// partition, and a replicated partition of 0.9 queues only so many writes.
const GROUPS_AT_ONCE: usize = 32;

struct UpstreamGroup {
    report: GroupReport,
    wanted: Vec<WantedOffset>,
    /// Its next upstream offset in each partition where it has stored one.
    next: BTreeMap<u32, u64>,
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
    /// As they were before any offset was read.
    partitions: Vec<(u32, Option<CopiedPartition>)>,
    groups: Vec<UpstreamGroup>,
    upstream_groups: BTreeSet<String>,
    /// The destination has shown the topic.
    has_seen_destination: bool,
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
            has_seen_destination: false,
            report: Report::default(),
        }
    }

    /// Also returns whether the topic is plain: it has no consumers, and the destination is known
    /// to have nothing to report about it. If it `was_plain` lately, only consumers are a reason to
    /// ask the destination.
    pub async fn run(mut self, was_plain: bool) -> (Report, bool) {
        let outcome = match self.sync(was_plain).await {
            Ok(()) => OffsetSyncOutcome::Synced,
            Err(TopicStop::GaveUp(outcome)) => outcome,
            Err(TopicStop::Interrupted(_, PassInterruption::PassEnded)) => {
                return (self.report, false);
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
        for mut group in std::mem::take(&mut self.groups) {
            group.report.note(outcome.clone());
            self.record(group);
        }
        let Report { groups, orphans, wider, problems, .. } = &self.report;
        let is_empty = groups.len() + orphans.len() + wider.len() + problems.len() == 0;
        (self.report, is_empty && (was_plain || self.has_seen_destination))
    }

    async fn sync(&mut self, was_plain: bool) -> Result<(), TopicStop> {
        let groups = match self.list_groups(Side::Upstream).await {
            // The feeds report a missing topic.
            Err(TopicStop::Interrupted(_, PassInterruption::Failed(error)))
                if error.is_not_found() =>
            {
                return Ok(());
            }
            groups => groups?,
        };
        self.handle_groups(groups);
        self.read_offsets().await?;
        let is_halted = !self.partitions.is_empty() && self.copied().next().is_none();
        if is_halted || (was_plain && self.groups.is_empty()) {
            return Err(TopicStop::GaveUp(OffsetSyncOutcome::Behind));
        }
        // The lookups follow the reads, so that those are known to be of the topic that was copied.
        let original = self.identify(Side::Upstream).await?;
        let copy = self.identify(Side::Downstream).await?;
        self.has_seen_destination = true;
        self.compare_topics(&original, &copy);
        if self.partitions.is_empty() {
            return Err(TopicStop::GaveUp(OffsetSyncOutcome::Behind));
        }
        let there = self.list_groups(Side::Downstream).await?;
        self.handle_members(&there);
        let groups = std::mem::take(&mut self.groups);
        let advance = async |group| self.advance(group, &copy).await;
        let advanced = side_by_side_at_most(GROUPS_AT_ONCE, groups, advance).await;
        self.groups = advanced.into_iter().flatten().collect();
        Ok(())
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
    async fn identify(&self, side: Side) -> Result<TopicInfo, TopicStop> {
        let info = self.pass.request(self.pass.cluster(side).topic(self.name(side))).await;
        let info = info.map_err(|why| TopicStop::Interrupted(side, why))?;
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

    /// Moves one consumer in the destination topic `copy`. `None` if the pass has ended first.
    async fn advance(&self, mut group: UpstreamGroup, copy: &TopicInfo) -> Option<UpstreamGroup> {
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
        let sync = GroupSync {
            pass: self.pass,
            topic: self.topic,
            created_at: copy.created_at,
            if_ahead,
            has_members: group.has_members,
            report: group.report,
        };
        group.report = sync.run(&group.wanted).await?;
        Some(group)
    }

    fn record(&mut self, UpstreamGroup { report, next, is_orphan, .. }: UpstreamGroup) {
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
        let (wanted, next, may_be_external, has_members, is_orphan) = Default::default();
        UpstreamGroup { report, wanted, next, may_be_external, has_members, is_orphan }
    }

    fn handle_groups(&mut self, groups: Vec<GroupInfo>) {
        for GroupInfo { name, members, may_be_external } in groups {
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
        for (id, copied) in &self.partitions {
            let (Some(copied), Some(original)) = (copied, up.partition(*id)) else {
                continue;
            };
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
        if down.partitions_count > up.partitions_count {
            let (topic, counts) =
                (self.topic.upstream.clone(), (up.partitions_count, down.partitions_count));
            self.report.wider.push(WiderCopy { topic, counts, has_unread });
        }
    }

    fn handle_members(&mut self, there: &[GroupInfo]) {
        let members: BTreeMap<_, _> = there.iter().map(|it| (&*it.name, it.members)).collect();
        let lacks_external = there.iter().any(|it| !it.may_be_external);
        for group in &mut self.groups {
            let Consumer::Group(name) = &group.report.consumer else { continue };
            let members = members.get(&**name).copied();
            (group.report.is_new, group.has_members) = (members.is_none(), members > Some(0));
            if lacks_external && group.wanted.iter().any(|it| it.is_external && it.offset.is_some())
            {
                let why = "destination: server 0.9 cannot keep the offsets of Kafka groups";
                group.report.note(OffsetSyncOutcome::Failed(why.to_owned()));
            }
            group.wanted.retain(|it| {
                !(it.is_external && lacks_external) && (members.is_some() || it.offset.is_some())
            });
        }
        for GroupInfo { name, members, .. } in there {
            if *members == 0
                && !name.starts_with(OWN_PREFIX)
                && !self.upstream_groups.contains(name)
            {
                let mut group = self.group(Consumer::Group(name.as_str().into()));
                for (id, copied) in self.copied() {
                    let (epoch, is_external, is_exact) = (copied.epoch, false, true);
                    let none =
                        WantedOffset { partition: id, epoch, is_external, offset: None, is_exact };
                    group.wanted.push(none);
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
        });
    }
}
