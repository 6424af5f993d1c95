//! Moves one consumer group, or one standalone consumer, at the destination.
//!
//! ```text
//! create ─▶ compare each ─▶ join ─▶ identify ─▶ (read ─▶ count members ─▶ store) each ─▶ leave
//!                └─ nothing to move ─▶ done
//! ```
//!
//! A server lets only the member that owns a partition store a group's offset. An offset is
//! therefore read again as a member, when no consumer can change it. External and standalone
//! offsets need no membership.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Ending;
use super::copies::Copies;
use super::report::{GroupReport, Move, Outcome, describe, is_busy, refusal};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::provision::Side;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::management::{Answer, Call, Consumer};
use crate::iggy_wire::{Reply, Request, ServerError};

/// The offset is above the partition's end.
const INVALID_OFFSET: u32 = 4100;
/// There is no offset to delete.
const OFFSET_NOT_FOUND: u32 = 3021;
/// The session does not own the partition. Edge releases of 0.9 answer 20.
const NOT_THE_OWNER: [u32; 2] = [5009, 20];

/// The offset that a consumer should have in one partition of the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Wanted {
    pub partition: u32,
    pub epoch: u64,
    /// It is the group's offset as [`Consumer::External`].
    pub is_external: bool,
    pub offset: Option<u64>,
    /// A greater offset would skip a message. Otherwise the consumer has read beyond the copy.
    pub is_exact: bool,
}

/// What happens to an offset that is greater than the wanted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfAhead {
    Refuse,
    Keep,
    Rewind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    Compare(Wanted),
    Join,
    /// A membership belongs to one topic, so a topic that is the right one now stays so.
    Identify,
    Read(Wanted),
    Count(Wanted, Option<u64>),
    Store(Wanted, Option<u64>),
}

pub(super) struct GroupSync {
    topic: TopicPlan,
    /// Of the destination topic.
    created_at: u64,
    is_dry: bool,
    if_ahead: IfAhead,
    /// The group is done when there are none.
    steps: VecDeque<Step>,
    /// The group had members at the destination, so its offsets are only compared.
    pub has_members: bool,
    /// The destination may count this session as a member.
    pub has_joined: bool,
    pub report: GroupReport,
}

impl GroupSync {
    pub fn new(
        (topic, created_at): (TopicPlan, u64),
        mut report: GroupReport,
        wanted: &[Wanted],
        (is_dry, if_ahead): (bool, IfAhead),
    ) -> GroupSync {
        let mut steps: VecDeque<_> = wanted.iter().copied().map(Step::Compare).collect();
        if report.is_new && is_dry {
            let moves = wanted.iter().filter(|it| it.offset.is_some()).map(|it| it.moved(None));
            (report.moves, steps) = (moves.collect(), VecDeque::new());
        } else if report.is_new {
            steps.push_front(Step::Create);
        }
        let (has_members, has_joined) = (false, false);
        GroupSync { topic, created_at, is_dry, if_ahead, steps, has_members, has_joined, report }
    }

    /// The next call to the destination, if there is one.
    pub fn poll_call(&mut self, copies: &Copies) -> Option<Call> {
        while let Some(Step::Store(wanted, _)) = self.steps.front()
            && !copies.is_current(&self.topic, wanted.partition, wanted.epoch)
        {
            self.steps.pop_front();
            self.report.note(Outcome::Behind);
        }
        let TopicName { stream, topic } = self.topic.downstream.clone();
        let group: Arc<str> = self.report.consumer.name();
        let owner = |it: Wanted| (self.report.consumer.of_kind(it.is_external), it.partition);
        Some(match *self.steps.front()? {
            Step::Create => Call::CreateGroup { stream, topic, group },
            Step::Compare(wanted) | Step::Read(wanted) => {
                let (consumer, partition) = owner(wanted);
                Call::Offset { stream, topic, consumer, partition }
            }
            Step::Join => {
                self.has_joined = true;
                Call::JoinGroup { stream, topic, group }
            }
            Step::Identify => Call::Plain(Request::Topic { stream, topic }),
            Step::Count(..) => Call::Groups { stream, topic },
            Step::Store(wanted, _) => {
                let (consumer, partition) = owner(wanted);
                Call::StoreOffset { stream, topic, consumer, partition, offset: wanted.offset }
            }
        })
    }

    /// Prepares another attempt if the refusal may pass. A store begins again with its read,
    /// because a consumer may have joined.
    pub fn retries(&mut self, error: ServerError) -> bool {
        match self.steps.front_mut() {
            Some(step) if is_busy(error) || NOT_THE_OWNER.contains(&error.code) => {
                let Step::Store(wanted, _) = *step else { return is_busy(error) };
                *step = Step::Read(wanted);
                true
            }
            _ => false,
        }
    }

    pub fn handle_ending(&mut self, ending: Ending) {
        let Some(step) = self.steps.pop_front() else { return };
        let code = refusal(&ending).map(|error| error.code);
        match (step, &ending) {
            (Step::Create | Step::Join, Ok(_)) => {}
            (Step::Create, _) if refusal(&ending).is_some_and(ServerError::is_exists) => {}
            (Step::Compare(wanted), Ok(Answer::Offset(stored))) => self.compare(wanted, *stored),
            (Step::Identify, Ok(Answer::Plain(Reply::Topic(info)))) => {
                if info.as_ref().is_none_or(|info| info.created_at != self.created_at) {
                    self.give_up(Outcome::Failed("destination: the topic was replaced".into()));
                }
            }
            (Step::Read(wanted), Ok(Answer::Offset(stored))) => {
                if self.must_move(wanted, *stored) {
                    let next =
                        if self.needs_membership(wanted) { Step::Count } else { Step::Store };
                    self.steps.push_front(next(wanted, *stored));
                }
            }
            (Step::Count(wanted, stored), Ok(Answer::Groups(groups))) => {
                let name = self.report.consumer.name();
                match groups.iter().find(|it| *it.name == *name).map(|it| it.members) {
                    Some(1) => self.steps.push_front(Step::Store(wanted, stored)),
                    Some(2..) => self.give_up(Outcome::Active),
                    _ => self.give_up(Outcome::Failed("destination: the membership ended".into())),
                }
            }
            (Step::Store(wanted, stored), Ok(_)) => self.report.moves.push(wanted.moved(stored)),
            (Step::Store(Wanted { offset: None, .. }, _), _) if code == Some(OFFSET_NOT_FOUND) => {}
            // The destination has lost messages, which the feed will copy again.
            (Step::Store(wanted, stored), _)
                if code == Some(INVALID_OFFSET) && stored < wanted.offset =>
            {
                self.report.note(Outcome::Behind);
            }
            _ => {
                // The right to read a topic includes every other that is needed here.
                let (side, topic) = (Side::Downstream, &self.topic.downstream);
                self.give_up(Outcome::Failed(describe(&ending, side, topic, Right::ReadTopic)));
            }
        }
    }

    fn compare(&mut self, wanted: Wanted, stored: Option<u64>) {
        if !self.must_move(wanted, stored) {
            return;
        }
        if self.has_members {
            return self.report.note(Outcome::Active);
        }
        if self.is_dry {
            return self.report.moves.push(wanted.moved(stored));
        }
        // The first of these steps follows the comparisons.
        let first = self.steps.iter().position(|it| !matches!(it, Step::Compare(_)));
        if first.is_none() {
            self.steps.push_back(Step::Identify);
        }
        let first = first.unwrap_or(self.steps.len() - 1);
        if self.needs_membership(wanted) && self.steps[first] != Step::Join {
            self.steps.insert(first, Step::Join);
        }
        self.steps.push_back(Step::Read(wanted));
    }

    /// Records an offset that is ahead and stays so.
    fn must_move(&mut self, wanted: Wanted, stored: Option<u64>) -> bool {
        if stored <= wanted.offset || !wanted.is_exact {
            return stored < wanted.offset;
        }
        match self.if_ahead {
            IfAhead::Rewind => return true,
            IfAhead::Refuse => self.report.note(Outcome::Ahead),
            IfAhead::Keep => {}
        }
        self.report.ahead.push(wanted.moved(stored));
        false
    }

    fn needs_membership(&self, wanted: Wanted) -> bool {
        matches!(self.report.consumer, Consumer::Group(_)) && !wanted.is_external
    }

    fn give_up(&mut self, outcome: Outcome) {
        self.steps.clear();
        self.report.note(outcome);
    }
}

impl Wanted {
    fn moved(self, from: Option<u64>) -> Move {
        Move { partition: self.partition, from, to: self.offset }
    }
}
