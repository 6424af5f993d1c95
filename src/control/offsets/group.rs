//! Advances one consumer group at the destination.
//!
//! ```text
//! create ─▶ compare each ─▶ join ─▶ identify ─▶ (read ─▶ count members ─▶ store) each ─▶ leave
//!                └─ nothing to advance ─▶ done
//! ```
//!
//! A server lets only the member that owns a partition store its offset. An offset is therefore
//! read again as a member, when no consumer can change it, and stored only if it is greater.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Ending;
use super::copies::Copies;
use super::report::{GroupReport, Move, Outcome, describe, is_busy, refusal};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::provision::Side;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::management::{Answer, Call};
use crate::iggy_wire::{Reply, Request, ServerError};

/// The offset is above the partition's end.
const INVALID_OFFSET: u32 = 4100;
/// The session does not own the partition. Edge releases of 0.9 answer 20.
const NOT_THE_OWNER: [u32; 2] = [5009, 20];

/// The offset that a group should have in one partition of the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Wanted {
    pub partition: u32,
    pub epoch: u64,
    pub offset: u64,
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
    /// The group is done when there are none.
    steps: VecDeque<Step>,
    /// The group had members at the destination, so its offsets are only compared.
    pub has_members: bool,
    /// The destination may count this session as a member.
    pub has_joined: bool,
    /// Every wanted offset is known to be reached.
    pub is_settled: bool,
    pub report: GroupReport,
}

impl GroupSync {
    pub fn new(
        (topic, created_at): (TopicPlan, u64),
        mut report: GroupReport,
        wanted: &[Wanted],
        is_dry: bool,
    ) -> GroupSync {
        let mut steps: VecDeque<_> = wanted.iter().copied().map(Step::Compare).collect();
        if report.is_new && is_dry {
            let moves = wanted.iter().map(|it| it.moved(None));
            (report.moves, steps) = (moves.collect(), VecDeque::new());
        } else if report.is_new {
            steps.push_front(Step::Create);
        }
        let (has_members, has_joined, is_settled) = (false, false, true);
        GroupSync { topic, created_at, is_dry, steps, has_members, has_joined, is_settled, report }
    }

    /// The next call to the destination, if there is one.
    pub fn poll_call(&mut self, copies: &Copies) -> Option<Call> {
        while let Some(Step::Store(wanted, _)) = self.steps.front()
            && !copies.is_current(&self.topic, wanted.partition, wanted.epoch)
        {
            self.steps.pop_front();
            self.postpone();
        }
        let TopicName { stream, topic } = self.topic.downstream.clone();
        let group: Arc<str> = self.report.group.as_str().into();
        Some(match *self.steps.front()? {
            Step::Create => Call::CreateGroup { stream, topic, group },
            Step::Compare(Wanted { partition, .. }) | Step::Read(Wanted { partition, .. }) => {
                Call::GroupOffset { stream, topic, group, partition }
            }
            Step::Join => {
                self.has_joined = true;
                Call::JoinGroup { stream, topic, group }
            }
            Step::Identify => Call::Plain(Request::Topic { stream, topic }),
            Step::Count(..) => Call::Groups { stream, topic },
            Step::Store(Wanted { partition, offset, .. }, _) => {
                Call::StoreGroupOffset { stream, topic, group, partition, offset }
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
            (Step::Compare(wanted) | Step::Read(wanted), Ok(Answer::Offset(stored)))
                if *stored >= Some(wanted.offset) => {}
            (Step::Compare(_), Ok(Answer::Offset(_))) if self.has_members => {
                self.give_up(Outcome::Active);
            }
            (Step::Compare(wanted), Ok(Answer::Offset(stored))) if self.is_dry => {
                self.report.moves.push(wanted.moved(*stored));
            }
            (Step::Compare(wanted), Ok(Answer::Offset(_))) => {
                if !matches!(self.steps.back(), Some(Step::Read(_))) {
                    self.steps.extend([Step::Join, Step::Identify]);
                }
                self.steps.push_back(Step::Read(wanted));
            }
            (Step::Identify, Ok(Answer::Plain(Reply::Topic(info)))) => {
                if info.as_ref().is_none_or(|info| info.created_at != self.created_at) {
                    self.give_up(Outcome::Failed("destination: the topic was replaced".into()));
                }
            }
            (Step::Read(wanted), Ok(Answer::Offset(stored))) => {
                self.steps.push_front(Step::Count(wanted, *stored));
            }
            (Step::Count(wanted, stored), Ok(Answer::Groups(groups))) => {
                match groups.iter().find(|it| it.name == self.report.group).map(|it| it.members) {
                    Some(1) => self.steps.push_front(Step::Store(wanted, stored)),
                    Some(2..) => self.give_up(Outcome::Active),
                    _ => self.give_up(Outcome::Failed("destination: the membership ended".into())),
                }
            }
            (Step::Store(wanted, stored), Ok(_)) => self.report.moves.push(wanted.moved(stored)),
            // The destination has lost messages, which the feed will copy again.
            (Step::Store(..), _) if code == Some(INVALID_OFFSET) => self.postpone(),
            _ => {
                // The right to read a topic includes every other that is needed here.
                let (side, topic) = (Side::Downstream, &self.topic.downstream);
                self.give_up(Outcome::Failed(describe(&ending, side, topic, Right::ReadTopic)));
            }
        }
    }

    fn postpone(&mut self) {
        self.is_settled = false;
        self.report.note(Outcome::Behind);
    }

    fn give_up(&mut self, outcome: Outcome) {
        self.is_settled = false;
        self.steps.clear();
        self.report.note(outcome);
    }
}

impl Wanted {
    fn moved(self, from: Option<u64>) -> Move {
        Move { partition: self.partition, from, to: self.offset }
    }
}
