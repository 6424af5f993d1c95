//! One topic in one pass: reads its consumers upstream, and then compares and moves each one at the
//! destination.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::copies::{Copied, Copies, Translated};
use super::group::{GroupSync, IfAhead, Wanted};
use super::report::{GroupReport, Outcome, Report, WiderCopy, describe, is_busy, refusal};
use super::{Ending, Rules};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::provision::Side;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::management::{Answer, Call, Consumer, GroupInfo};
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};

/// Groups whose names begin so are this program's marks.
const OWN_PREFIX: &str = "tidegate.";

#[derive(Clone, Copy)]
enum Step {
    List,
    /// Reads the first unread consumer's offset in the partition with this index, or its external
    /// offset.
    Read(usize, bool),
    /// Comes after the reads, so that they are known to be of the topic that was copied.
    Identify(Side),
    ListDestination,
    Advance,
}

struct Group {
    report: GroupReport,
    wanted: Vec<Wanted>,
    /// Its next upstream offset in each partition where it has stored one.
    next: BTreeMap<u32, u64>,
    may_be_external: bool,
    /// At the destination.
    has_members: bool,
    /// Upstream does not have the group.
    is_orphan: bool,
}

pub(super) struct TopicSync {
    topic: TopicPlan,
    /// As they were before any offset was read.
    partitions: Vec<(u32, Option<Copied>)>,
    rules: Arc<Rules>,
    /// Nothing was found at the destination lately, so only consumers are a reason to ask it.
    was_plain: bool,
    step: Step,
    unread: VecDeque<Group>,
    read: VecDeque<Group>,
    upstream_groups: BTreeSet<String>,
    /// Upstream's and the destination's.
    infos: [Option<TopicInfo>; 2],
    current: Option<(GroupSync, Group)>,
    pub report: Report,
}

impl TopicSync {
    pub fn new(topic: TopicPlan, copies: &Copies, rules: Arc<Rules>, was_plain: bool) -> TopicSync {
        TopicSync {
            partitions: copies.partitions(&topic),
            topic,
            rules,
            was_plain,
            step: Step::List,
            unread: VecDeque::new(),
            read: VecDeque::new(),
            upstream_groups: BTreeSet::new(),
            infos: [None, None],
            current: None,
            report: Report::default(),
        }
    }

    pub fn topic(&self) -> &TopicPlan {
        &self.topic
    }

    /// The group that the destination may count this session a member of.
    pub fn joined(&self) -> Option<Arc<str>> {
        let (sync, _) = self.current.as_ref()?;
        sync.has_joined.then(|| sync.report.consumer.name())
    }

    pub fn is_done(&self) -> bool {
        matches!(self.step, Step::Advance) && self.read.is_empty() && self.current.is_none()
    }

    /// Whether the destination is known to have nothing to report about the topic.
    pub fn is_plain(&self) -> bool {
        let Report { groups, orphans, wider, problems, .. } = &self.report;
        let is_empty = groups.len() + orphans.len() + wider.len() + problems.len() == 0;
        self.is_done() && is_empty && (self.was_plain || self.infos[1].is_some())
    }

    /// `None` after each group, so that the caller can leave it, and at the end.
    pub fn poll_call(&mut self, copies: &Copies) -> Option<(Side, Call)> {
        let side = self.side();
        let TopicName { stream, topic } = self.name(side).clone();
        let call = match self.step {
            Step::List | Step::ListDestination => Call::Groups { stream, topic },
            Step::Read(at, is_external) => {
                let consumer = self.unread.front()?.report.consumer.of_kind(is_external);
                Call::Offset { stream, topic, consumer, partition: self.partitions[at].0 }
            }
            Step::Identify(_) => Call::Plain(Request::Topic { stream, topic }),
            Step::Advance => return self.advance(copies).map(|call| (side, call)),
        };
        Some((side, call))
    }

    fn advance(&mut self, copies: &Copies) -> Option<Call> {
        if self.current.is_none() {
            let (mut group, info) = (self.read.pop_front()?, self.infos[1].as_ref()?);
            // A partition that retention has emptied takes no offset, and needs none.
            let is_emptied = |it: &Wanted| {
                let row = info.partition(it.partition).filter(|row| row.messages_count == 0);
                !it.is_external && row.is_some_and(|row| row.end() > it.offset.unwrap_or(0))
            };
            group.wanted.retain(|it| group.is_orphan || !is_emptied(it));
            let if_ahead = match group.is_orphan {
                true => IfAhead::Keep,
                false => self.rules.if_ahead(&group.report.consumer),
            };
            let (topic, rules) =
                ((self.topic.clone(), info.created_at), (self.rules.is_dry, if_ahead));
            let mut sync = GroupSync::new(topic, group.report.clone(), &group.wanted, rules);
            sync.has_members = group.has_members;
            self.current = Some((sync, group));
        }
        let call = self.current.as_mut()?.0.poll_call(copies);
        if let Some((sync, group)) = self.current.take_if(|_| call.is_none()) {
            self.finish(Group { report: sync.report, ..group });
        }
        call
    }

    fn finish(&mut self, Group { report, next, is_orphan, .. }: Group) {
        let is_unused = next.is_empty() && report.ahead.is_empty() && report.moves.is_empty();
        let is_group = matches!(report.consumer, Consumer::Group(_));
        if is_orphan {
            self.report.orphans.extend((!is_unused).then_some(report));
        } else if is_group || !is_unused || report.outcome > Outcome::Behind {
            self.report.groups.push(report);
        }
    }

    /// Prepares another attempt if the refusal may pass.
    pub fn retries(&mut self, error: ServerError) -> bool {
        self.current.as_mut().map_or(is_busy(error), |(sync, _)| sync.retries(error))
    }

    pub fn handle_ending(&mut self, ending: Ending) {
        if let Some((sync, _)) = &mut self.current {
            return sync.handle_ending(ending);
        }
        // The feeds report a missing topic or partition.
        let is_missing = refusal(&ending).is_some_and(ServerError::is_not_found);
        match (self.step, ending) {
            (Step::List, Ok(Answer::Groups(groups))) => self.handle_groups(groups),
            (Step::List, _) if is_missing => self.step = Step::Advance,
            (Step::Read(at, is_external), Ok(Answer::Offset(stored))) => {
                self.handle_offset(at, is_external, stored);
            }
            (Step::Read(at, is_external), _) if is_missing => {
                self.partitions[at].1 = None;
                self.handle_offset(at, is_external, None);
            }
            (Step::Identify(side), Ok(Answer::Plain(Reply::Topic(info)))) => {
                self.handle_topic(side, info);
            }
            (Step::Identify(side), _) if is_missing => self.handle_topic(side, None),
            (Step::ListDestination, Ok(Answer::Groups(groups))) => self.handle_members(&groups),
            (_, ending) => {
                let side = self.side();
                let why = describe(&ending, side, self.name(side), Right::ReadTopic);
                if self.unread.is_empty() && self.read.is_empty() {
                    let topic = self.topic.upstream.to_string();
                    self.report.problems.push(format!("groups of {}: {why}", topic.escape_debug()));
                }
                self.end(&Outcome::Failed(why));
            }
        }
    }

    fn group(&self, consumer: Consumer) -> Group {
        let report = GroupReport::new(self.topic.upstream.clone(), consumer);
        let (wanted, next, may_be_external, has_members, is_orphan) = Default::default();
        Group { report, wanted, next, may_be_external, has_members, is_orphan }
    }

    fn handle_groups(&mut self, groups: Vec<GroupInfo>) {
        for GroupInfo { name, members, may_be_external } in groups {
            if !name.starts_with(OWN_PREFIX) {
                let mut group = self.group(Consumer::Group(name.as_str().into()));
                (group.may_be_external, group.report.is_in_use) = (may_be_external, members > 0);
                self.unread.push_back(group);
                self.upstream_groups.insert(name);
            }
        }
        let standalone: Vec<_> =
            self.rules.standalone.iter().map(|it| self.group(it.clone())).collect();
        self.unread.extend(standalone);
        if self.partitions.is_empty() {
            self.read = std::mem::take(&mut self.unread);
        }
        self.read_next_group();
    }

    fn handle_offset(&mut self, at: usize, is_external: bool, stored: Option<u64>) {
        let (partition, copied) = &self.partitions[at];
        let Some(group) = self.unread.front_mut() else { return };
        group.handle_offset((*partition, copied.as_ref()), is_external, stored);
        if group.may_be_external && !is_external {
            self.step = Step::Read(at, true);
        } else if at + 1 < self.partitions.len() {
            self.step = Step::Read(at + 1, false);
        } else {
            self.read.extend(self.unread.pop_front());
            self.read_next_group();
        }
    }

    fn copied(&self) -> impl Iterator<Item = (u32, &Copied)> {
        self.partitions.iter().filter_map(|(id, copied)| Some((*id, copied.as_ref()?)))
    }

    fn read_next_group(&mut self) {
        let is_halted = !self.partitions.is_empty() && self.copied().next().is_none();
        if !self.unread.is_empty() {
            self.step = Step::Read(0, false);
        } else if is_halted || (self.was_plain && self.read.is_empty()) {
            self.end(&Outcome::Behind);
        } else {
            self.step = Step::Identify(Side::Upstream);
        }
    }

    fn handle_topic(&mut self, side: Side, info: Option<TopicInfo>) {
        let (name, next) = match side {
            Side::Upstream => ("upstream", Step::Identify(Side::Downstream)),
            Side::Downstream => ("destination", Step::ListDestination),
        };
        let of_side = |it: &Copied| [it.created_at.0, it.created_at.1][side as usize];
        let seen = info.as_ref().map(|info| info.created_at);
        if self.copied().any(|(_, it)| Some(of_side(it)) != seen) {
            let why = format!("{name}: the topic was deleted or replaced");
            return self.end(&Outcome::Failed(why));
        }
        (self.infos[side as usize], self.step) = (info, next);
        if side == Side::Downstream {
            self.compare_topics();
        }
        if seen.is_none() || (side == Side::Downstream && self.partitions.is_empty()) {
            self.end(&Outcome::Behind);
        }
    }

    /// Finds the unread messages that the copy lacks, and a copy with more partitions.
    fn compare_topics(&mut self) {
        let [Some(up), Some(down)] = &self.infos else { return };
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
            for Group { report, next, .. } in &mut self.read {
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
        for group in &mut self.read {
            let Consumer::Group(name) = &group.report.consumer else { continue };
            let members = members.get(&**name).copied();
            (group.report.is_new, group.has_members) = (members.is_none(), members > Some(0));
            if lacks_external && group.wanted.iter().any(|it| it.is_external && it.offset.is_some())
            {
                let why = "destination: server 0.9 cannot keep the offsets of Kafka groups";
                group.report.note(Outcome::Failed(why.to_owned()));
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
                    let none = Wanted { partition: id, epoch, is_external, offset: None, is_exact };
                    group.wanted.push(none);
                }
                self.read.push_back(Group { is_orphan: true, ..group });
            }
        }
        self.step = Step::Advance;
    }

    /// Gives the topic up for this pass.
    fn end(&mut self, outcome: &Outcome) {
        let groups: Vec<_> = self.read.drain(..).chain(self.unread.drain(..)).collect();
        for mut group in groups {
            group.report.note(outcome.clone());
            self.finish(group);
        }
        self.step = Step::Advance;
    }

    fn side(&self) -> Side {
        match self.step {
            Step::List | Step::Read(..) => Side::Upstream,
            Step::Identify(side) => side,
            Step::ListDestination | Step::Advance => Side::Downstream,
        }
    }

    fn name(&self, side: Side) -> &TopicName {
        match side {
            Side::Upstream => &self.topic.upstream,
            Side::Downstream => &self.topic.downstream,
        }
    }
}

impl Group {
    /// An external offset names the next message, and any other the last one that was processed.
    fn handle_offset(
        &mut self,
        (partition, copied): (u32, Option<&Copied>),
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
            return self.report.note(stored.map_or(Outcome::Synced, |_| Outcome::Behind));
        };
        let (offset, is_exact) = match copied.translate(last) {
            Translated::Exact(offset) => (offset, true),
            Translated::Capped(offset) => (offset, false),
            Translated::Unmapped(start) => {
                return self.report.note(Outcome::Failed(format!(
                    "its offset in partition {partition} lies before upstream offset {start}, \
                     where the offset map begins"
                )));
            }
        };
        self.report.note(if is_exact { Outcome::Synced } else { Outcome::Behind });
        let offset = if is_external { stored.map(|_| after(offset)) } else { offset };
        self.wanted.push(Wanted { partition, epoch: copied.epoch, is_external, offset, is_exact });
    }
}
