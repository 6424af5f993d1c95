//! One pass over all topics, one call at a time. It leaves every group that it joins.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::copies::Copies;
use super::report::{Report, describe, is_busy, refusal};
use super::topic::TopicSync;
use super::{Ending, Next, Rules};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::provision::Side;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::management::Call;
use crate::shard::event::RequestError;

/// The pauses before a refused call is repeated. Each group has them once.
const PAUSES_MS: [u64; 5] = [20, 50, 100, 300, 1000];
/// The refusals of a leave that mean that there is no such group or member.
const NOT_A_MEMBER: [u32; 3] = [5000, 5003, 5006];

/// What a pass leaves to the next one.
#[derive(Default)]
pub(super) struct Memory {
    /// The topics without consumers, about which the destination had nothing to report.
    pub plain: BTreeSet<TopicPlan>,
    /// The group to leave. On 0.10 a membership outlives connections, so only an answer ends it.
    joined: Option<(TopicName, Arc<str>)>,
}

pub(crate) struct Pass {
    rules: Arc<Rules>,
    topics: VecDeque<TopicPlan>,
    current: Option<TopicSync>,
    memory: Memory,
    /// The group is left before anything else is done.
    must_leave: bool,
    /// What the host does before the next call.
    first: Option<Next>,
    retries: usize,
    report: Report,
}

impl Pass {
    pub fn new(copies: &Copies, rules: Rules) -> Pass {
        Pass::after(Memory::default(), copies, Arc::new(rules))
    }

    pub(super) fn after(memory: Memory, copies: &Copies, rules: Arc<Rules>) -> Pass {
        Pass {
            rules,
            topics: copies.topics().cloned().collect(),
            current: None,
            must_leave: memory.joined.is_some(),
            memory,
            first: None,
            retries: 0,
            report: Report::default(),
        }
    }

    /// `copies` may have changed since the last call.
    pub fn poll_next(&mut self, copies: &Copies) -> Next {
        loop {
            if let Some(next) = self.first.take() {
                return next;
            }
            if let Some((name, group)) = self.memory.joined.as_ref().filter(|_| self.must_leave) {
                let (TopicName { stream, topic }, group) = (name.clone(), group.clone());
                return Next::Call(Side::Downstream, Call::LeaveGroup { stream, topic, group });
            }
            let Some(sync) = &mut self.current else {
                let Some(topic) = self.topics.pop_front() else { return Next::Done };
                let was_plain = self.memory.plain.remove(&topic);
                self.current = Some(TopicSync::new(topic, copies, self.rules.clone(), was_plain));
                continue;
            };
            if let Some((side, call)) = sync.poll_call(copies) {
                let name = || sync.topic().downstream.clone();
                self.memory.joined = sync.joined().map(|group| (name(), group));
                self.must_leave = false;
                return Next::Call(side, call);
            }
            (self.must_leave, self.retries) = (true, 0);
            if sync.is_done() {
                self.end_topic();
            }
        }
    }

    pub fn handle_ending(&mut self, ending: Ending) {
        let error = refusal(&ending);
        let pause = PAUSES_MS.get(self.retries).copied().map(Duration::from_millis);
        let retries = |error| match &mut self.current {
            Some(sync) if !self.must_leave => sync.retries(error),
            _ => is_busy(error),
        };
        if let Some(pause) = pause
            && error.is_some_and(retries)
        {
            (self.first, self.retries) = (Some(Next::Sleep(pause)), self.retries + 1);
        } else if self.must_leave {
            self.handle_leave(&ending);
        } else if let Some(sync) = &mut self.current {
            if let Err(RequestError::Unreachable(error)) = ending {
                self.report.problems.push(error.to_string());
                return self.stop();
            }
            sync.handle_ending(ending);
        }
    }

    fn handle_leave(&mut self, ending: &Ending) {
        let is_out = refusal(ending).is_some_and(|error| {
            // A user without the grant has not joined either.
            error.is_not_found() || error.is_unauthorized() || NOT_A_MEMBER.contains(&error.code)
        });
        let Some((topic, group)) = self.memory.joined.take() else { return };
        if ending.is_ok() || is_out {
            return;
        }
        let why = describe(ending, Side::Downstream, &topic, Right::ReadTopic);
        self.stop();
        self.report.problems.push(format!("leaving group {group:?}: {why}"));
        (self.memory.joined, self.must_leave) = (Some((topic, group)), false);
        self.first = Some(Next::Disconnect);
    }

    /// Ends the pass early, between two calls. It still leaves its group.
    pub fn stop(&mut self) {
        if self.current.is_some() || !self.topics.is_empty() {
            self.topics.clear();
            self.end_topic();
            self.must_leave = true;
        }
    }

    fn end_topic(&mut self) {
        let Some(sync) = self.current.take() else { return };
        self.memory.plain.extend(sync.is_plain().then(|| sync.topic().clone()));
        self.report.groups.extend(sync.report.groups);
        self.report.orphans.extend(sync.report.orphans);
        self.report.has_shorter_copy |= sync.report.has_shorter_copy;
        self.report.wider.extend(sync.report.wider);
        self.report.problems.extend(sync.report.problems);
    }

    pub fn into_report(self) -> Report {
        self.finish().0
    }

    pub(super) fn finish(self) -> (Report, Memory) {
        (self.report, self.memory)
    }
}
