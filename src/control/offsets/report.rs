//! The result of one pass, and the words for its failures.

use std::fmt;

use super::Ending;
use crate::batch::TopicName;
use crate::control::provision::Side;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::Right;
use crate::shard::event::{Failure, RequestError};
use crate::status::offsets::OffsetCounts;

#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub groups: Vec<GroupReport>,
    /// Why groups are missing from the report: a cluster or a topic could not be read.
    pub problems: Vec<String>,
}

/// One consumer group of one topic. In a dry run it says what would be done.
#[derive(Clone, Debug)]
pub(crate) struct GroupReport {
    /// The upstream topic.
    pub topic: TopicName,
    pub group: String,
    pub outcome: Outcome,
    /// The destination did not have the group.
    pub is_new: bool,
    pub moves: Vec<Move>,
}

/// From the best to the worst.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    /// The group continues at the destination where it is upstream, or is further there already.
    Synced,
    /// The group has read messages upstream that are not copied yet. A later pass finishes it.
    Behind,
    /// The group is further upstream, and was left alone: it has members at the destination.
    Active,
    Failed(String),
}

/// An offset that was advanced at the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub partition: u32,
    pub from: Option<u64>,
    pub to: u64,
}

impl GroupReport {
    /// Keeps the worse outcome.
    pub(super) fn note(&mut self, outcome: Outcome) {
        self.outcome = outcome.max(self.outcome.clone());
    }
}

impl Report {
    /// The problems, then the failed groups. Names are escaped.
    pub fn failures(&self) -> impl Iterator<Item = String> {
        let failed = self.groups.iter().filter(|it| matches!(it.outcome, Outcome::Failed(_)));
        self.problems.iter().cloned().chain(failed.map(GroupReport::to_string))
    }

    pub fn counts(&self) -> OffsetCounts {
        let mut counts = OffsetCounts::default();
        for group in &self.groups {
            *match group.outcome {
                Outcome::Synced => &mut counts.synced,
                Outcome::Behind => &mut counts.behind,
                Outcome::Active => &mut counts.active,
                Outcome::Failed(_) => &mut counts.failed,
            } += 1;
        }
        counts
    }
}

impl fmt::Display for GroupReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {:?} of {}: ", self.group, self.topic.to_string().escape_debug())?;
        f.write_str(match &self.outcome {
            Outcome::Synced => "synced",
            Outcome::Behind => "behind, because the copy is",
            Outcome::Active => "active at the destination",
            Outcome::Failed(why) => why,
        })?;
        if self.is_new {
            f.write_str("; new at the destination")?;
        }
        self.moves.iter().try_for_each(|Move { partition, from, to }| match from {
            Some(from) => write!(f, "; partition {partition} from {from} to {to}"),
            None => write!(f, "; partition {partition} to {to}"),
        })
    }
}

pub(super) fn refusal(ending: &Ending) -> Option<ServerError> {
    match ending {
        Err(RequestError::Failed(Failure::Refused(code))) => Some(ServerError { code: *code }),
        _ => None,
    }
}

/// Whether a busy server has refused the call or left its outcome open. Any call may be repeated.
pub(super) fn is_busy(error: ServerError) -> bool {
    error.is_not_accepted() || error.is_unknown_outcome()
}

/// Why a call about `topic` has failed. It needs `right` there.
pub(super) fn describe(ending: &Ending, side: Side, topic: &TopicName, right: Right) -> String {
    let why = match ending {
        _ if refusal(ending).is_some_and(ServerError::is_unauthorized) => {
            right.lacking(&topic.stream, &topic.topic)
        }
        Err(RequestError::Unreachable(error)) => error.to_string(),
        Err(RequestError::Failed(failure)) => failure.to_string(),
        Ok(_) => "a reply of another kind".to_owned(),
    };
    match side {
        Side::Upstream => format!("upstream: {why}"),
        Side::Downstream => format!("destination: {why}"),
    }
}
