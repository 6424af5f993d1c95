//! One topic in one pass: reads its groups upstream, and advances those that have changed.
//!
//! The destination is not asked at all if every group is where the last pass has put it.

use std::collections::{BTreeMap, VecDeque};

use super::Ending;
use super::copies::{Copied, Copies, Translated};
use super::group::{GroupSync, Wanted};
use super::report::{GroupReport, Outcome, Report, describe, is_busy, refusal};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::provision::Side;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::management::{Answer, Call, GroupInfo};
use crate::iggy_wire::{Reply, Request, ServerError, TopicInfo};

/// Groups whose names begin so are this program's marks.
const OWN_PREFIX: &str = "tidegate.";

/// The offsets that the groups of a topic are known to have reached at the destination.
pub(super) type Settled = BTreeMap<String, Vec<Wanted>>;

#[derive(Clone, Copy)]
enum Step {
    List,
    /// Reads the first unread group's offset in the partition with this index.
    Read(usize),
    /// Comes after the reads, so that they are known to be of the topic that was copied.
    Identify(Side),
    ListDestination,
    Advance,
}

struct Group {
    report: GroupReport,
    wanted: Vec<Wanted>,
    /// At the destination.
    has_members: bool,
}

pub(super) struct TopicSync {
    topic: TopicPlan,
    /// As they were before any offset was read.
    partitions: Vec<(u32, Option<Copied>)>,
    is_dry: bool,
    step: Step,
    unread: VecDeque<Group>,
    changed: VecDeque<Group>,
    destination: Option<TopicInfo>,
    current: Option<(GroupSync, Vec<Wanted>)>,
    before: Settled,
    pub settled: Settled,
    pub report: Report,
}

impl TopicSync {
    pub fn new(topic: TopicPlan, copies: &Copies, before: Settled, is_dry: bool) -> TopicSync {
        TopicSync {
            partitions: copies.partitions(&topic),
            topic,
            is_dry,
            step: Step::List,
            unread: VecDeque::new(),
            changed: VecDeque::new(),
            destination: None,
            current: None,
            before,
            settled: Settled::new(),
            report: Report::default(),
        }
    }

    pub fn topic(&self) -> &TopicPlan {
        &self.topic
    }

    /// The group that the destination may count this session a member of.
    pub fn joined(&self) -> Option<&str> {
        let (sync, _) = self.current.as_ref()?;
        sync.has_joined.then_some(&*sync.report.group)
    }

    pub fn is_done(&self) -> bool {
        matches!(self.step, Step::Advance) && self.changed.is_empty() && self.current.is_none()
    }

    /// `None` after each group, so that the caller can leave it, and at the end.
    pub fn poll_call(&mut self, copies: &Copies) -> Option<(Side, Call)> {
        let side = self.side();
        let TopicName { stream, topic } = self.name(side).clone();
        let call = match self.step {
            Step::List | Step::ListDestination => Call::Groups { stream, topic },
            Step::Read(at) => {
                let group = self.unread.front()?.report.group.as_str().into();
                Call::GroupOffset { stream, topic, group, partition: self.partitions[at].0 }
            }
            Step::Identify(_) => Call::Plain(Request::Topic { stream, topic }),
            Step::Advance => return self.advance(copies).map(|call| (side, call)),
        };
        Some((side, call))
    }

    fn advance(&mut self, copies: &Copies) -> Option<Call> {
        if self.current.is_none() {
            let (Group { report, wanted, has_members }, info) =
                (self.changed.pop_front()?, self.destination.as_ref()?);
            // A partition that retention has emptied takes no offset, and needs none.
            let is_emptied = |it: &Wanted| {
                let row = info.partition(it.partition);
                row.is_some_and(|row| row.messages_count == 0 && row.end() > it.offset)
            };
            let due: Vec<_> = wanted.iter().copied().filter(|it| !is_emptied(it)).collect();
            let topic = (self.topic.clone(), info.created_at);
            let mut sync = GroupSync::new(topic, report, &due, self.is_dry);
            sync.has_members = has_members;
            self.current = Some((sync, wanted));
        }
        let call = self.current.as_mut()?.0.poll_call(copies);
        if let Some((sync, wanted)) = self.current.take_if(|_| call.is_none()) {
            self.settled.extend(sync.is_settled.then(|| (sync.report.group.clone(), wanted)));
            self.report.groups.push(sync.report);
        }
        call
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
            (Step::Read(at), Ok(Answer::Offset(stored))) => self.handle_offset(at, stored),
            (Step::Read(at), _) if is_missing => {
                self.partitions[at].1 = None;
                self.handle_offset(at, None);
            }
            (Step::Identify(side), Ok(Answer::Plain(Reply::Topic(info)))) => {
                self.handle_topic(side, info);
            }
            (Step::ListDestination, Ok(Answer::Groups(groups))) => self.handle_members(&groups),
            (_, ending) => {
                let side = self.side();
                self.fail(describe(&ending, side, self.name(side), Right::ReadTopic));
            }
        }
    }

    fn handle_groups(&mut self, groups: Vec<GroupInfo>) {
        for GroupInfo { name: group, .. } in groups {
            if !group.starts_with(OWN_PREFIX) {
                let (topic, outcome) = (self.topic.upstream.clone(), Outcome::Synced);
                let report = GroupReport { topic, group, outcome, is_new: false, moves: vec![] };
                self.unread.push_back(Group { report, wanted: Vec::new(), has_members: false });
            }
        }
        self.read_next_group();
    }

    fn handle_offset(&mut self, at: usize, stored: Option<u64>) {
        let (partition, copied) = &self.partitions[at];
        let Some(Group { report, wanted, .. }) = self.unread.front_mut() else { return };
        let (outcome, offset) = match copied.as_ref().map(|it| it.translate(stored)) {
            None if stored.is_none() => (Outcome::Synced, None),
            None => (Outcome::Behind, None),
            Some(Translated::Exact(offset)) => (Outcome::Synced, offset),
            Some(Translated::Capped(offset)) => (Outcome::Behind, offset),
            Some(Translated::Unmapped(start)) => {
                let why = format!(
                    "its offset in partition {partition} lies before upstream offset {start}, \
                     where the offset map begins"
                );
                (Outcome::Failed(why), None)
            }
        };
        report.note(outcome);
        let want = |(offset, it): (u64, &Copied)| Wanted {
            partition: *partition,
            epoch: it.epoch,
            offset,
        };
        wanted.extend(offset.zip(copied.as_ref()).map(want));
        if at + 1 < self.partitions.len() {
            self.step = Step::Read(at + 1);
        } else if let Some(group) = self.unread.pop_front() {
            self.classify(group);
            self.read_next_group();
        }
    }

    fn classify(&mut self, mut group: Group) {
        if self.partitions.iter().all(|(_, copied)| copied.is_none()) {
            group.report.note(Outcome::Behind);
        } else if self.before.get(&group.report.group) == Some(&group.wanted) {
            self.settled.insert(group.report.group.clone(), group.wanted);
        } else {
            return self.changed.push_back(group);
        }
        self.report.groups.push(group.report);
    }

    fn read_next_group(&mut self) {
        self.step = match (self.unread.is_empty(), self.changed.is_empty()) {
            (false, _) => Step::Read(0),
            (true, false) => Step::Identify(Side::Upstream),
            (true, true) => Step::Advance,
        };
    }

    fn handle_topic(&mut self, side: Side, info: Option<TopicInfo>) {
        let (name, next) = match side {
            Side::Upstream => ("upstream", Step::Identify(Side::Downstream)),
            Side::Downstream => ("destination", Step::ListDestination),
        };
        let of_side = |it: &Copied| [it.created_at.0, it.created_at.1][side as usize];
        let seen = info.as_ref().map(|info| info.created_at);
        if self.partitions.iter().flat_map(|(_, it)| it).any(|it| Some(of_side(it)) != seen) {
            return self.fail(format!("{name}: the topic was deleted or replaced"));
        }
        (self.destination, self.step) = (info, next);
    }

    fn handle_members(&mut self, there: &[GroupInfo]) {
        let members: BTreeMap<_, _> = there.iter().map(|it| (&it.name, it.members)).collect();
        for group in &mut self.changed {
            let members = members.get(&group.report.group).copied();
            (group.report.is_new, group.has_members) = (members.is_none(), members > Some(0));
        }
        self.step = Step::Advance;
    }

    /// Gives the topic up for this pass.
    fn fail(&mut self, why: String) {
        if matches!(self.step, Step::List) {
            let topic = self.topic.upstream.to_string();
            self.report.problems.push(format!("groups of {}: {why}", topic.escape_debug()));
        }
        for mut group in self.changed.drain(..).chain(self.unread.drain(..)) {
            group.report.note(Outcome::Failed(why.clone()));
            self.report.groups.push(group.report);
        }
        self.step = Step::Advance;
    }

    fn side(&self) -> Side {
        match self.step {
            Step::List | Step::Read(_) => Side::Upstream,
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
