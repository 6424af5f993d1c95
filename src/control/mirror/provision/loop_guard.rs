//! The loop guard keeps a topic from being copied back to where its messages came from. It relies
//! on the [marks](super::mark) that a mirror puts on its copies.
//!
//! ```text
//! read upstream's marks ─▶ destination found ─▶ read its marks ─▶ add one ─▶ read upstream's again
//!   └ for a pattern: look each origin up in the destination cluster
//! ```
//! A copy is marked before its first message, and upstream's marks are read after that. If two
//! opposite mirrors start at the same time, at least one therefore sees the other's mark. A mirror
//! that sees such a mark before it has feeds removes its own and tries again later, so that one of
//! the two runs. Marks that appear later are read when the upstream topic grows, because an idle
//! topic cannot feed a loop.
//!
//! If a server refuses to list or create consumer groups, a listed topic is copied with a warning,
//! and a topic that matches a pattern waits.

use std::collections::BTreeSet;
use std::iter::once;
use std::time::Duration;

use super::Side;
use super::mark::{self, Origin};
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::iggy_wire::{Reply, Request, TopicInfo};
use crate::time::Millis;

/// The pause between two reads of a growing topic's marks doubles up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// How many of upstream's marks count, the newest first.
const MAX_ORIGINS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoopGuardStep {
    ReadOrigins,
    /// Looks an origin up in the destination cluster.
    FindOrigin,
    ReadMarks,
    Mark,
    Withdraw,
    /// Removes the mark that this source left on upstream before `from` and `to` were swapped.
    TurnAround,
}

impl LoopGuardStep {
    pub fn side(self) -> Side {
        match self {
            LoopGuardStep::ReadOrigins | LoopGuardStep::TurnAround => Side::Upstream,
            _ => Side::Downstream,
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum LoopGuardDecision {
    Ask(LoopGuardStep),
    Pass,
    /// The messages came from this topic of the destination cluster.
    Echo(Origin),
    /// The marks were withdrawn in favour of an opposite mirror, which may have done the same.
    Withdrawn,
}

/// What the round knows of the topic.
#[derive(Clone, Copy)]
pub(super) struct TopicFacts<'a> {
    pub name: &'a TopicPlan,
    pub upstream: &'a TopicInfo,
    /// `None` before this round's lookup.
    pub destination: Option<&'a TopicInfo>,
    pub is_discovered: bool,
    pub has_feeds: bool,
    pub is_reversed: bool,
    /// No feed will send, because every destination partition holds another writer's messages.
    pub is_foreign: bool,
    /// Without `mark_copies`, only a renamed copy is marked, because a pattern could match it and
    /// copy it again. The marks of other mirrors count in any case.
    pub wants_mark: bool,
}

/// One topic's knowledge of the marks on both sides.
#[derive(Default)]
pub(super) struct LoopGuard {
    /// Upstream's marks, unless they have to be read.
    origins: Option<BTreeSet<Origin>>,
    /// Upstream's creation time and the sum of its end offsets before that read.
    read_at: (u64, u64),
    pause: Duration,
    read_again: Millis,
    /// The origins that the destination cluster does not have.
    elsewhere: BTreeSet<Origin>,
    /// An origin that it has. It counts until its mark is removed, even if the topic is deleted.
    returning: Option<Origin>,
    /// The destination's marks, unless they have to be read, and its creation time.
    marks: Option<BTreeSet<Origin>>,
    marks_of: u64,
    /// The origin that the current step is about.
    subject: Option<Origin>,
    has_added_own_mark: bool,
    has_withdrawn: bool,
    /// A server has refused a step, so the marks stay as they are.
    is_read_only: bool,
}

impl LoopGuard {
    /// Takes a lookup of upstream. `interval` is the first pause between two reads of its marks.
    pub fn handle_upstream(&mut self, now: Millis, info: &TopicInfo, interval: Duration) {
        let written = info.partitions.iter().fold(0u64, |sum, row| sum.wrapping_add(row.end()));
        if info.created_at != self.read_at.0 {
            *self = LoopGuard { read_at: (info.created_at, written), ..LoopGuard::default() };
        } else if written != self.read_at.1 && now >= self.read_again {
            self.pause = (self.pause * 2).max(interval).min(LONGEST_PAUSE);
            self.origins = None;
            self.read_at.1 = written;
            self.read_again = now + self.pause;
        }
    }

    pub fn handle_destination(&mut self, info: &TopicInfo) {
        if std::mem::replace(&mut self.marks_of, info.created_at) != info.created_at {
            self.marks = None;
        }
    }

    /// The marks of both sides may have changed.
    pub fn forget(&mut self) {
        self.origins = None;
        self.marks = None;
        self.is_read_only = false;
    }

    pub fn poll(&mut self, facts: TopicFacts<'_>) -> LoopGuardDecision {
        if std::mem::take(&mut self.has_withdrawn) {
            self.origins = None;
            self.returning = None;
            return LoopGuardDecision::Withdrawn;
        }
        let Some(origins) = &self.origins else {
            return LoopGuardDecision::Ask(LoopGuardStep::ReadOrigins);
        };
        let downstream = &facts.name.downstream;
        if facts.is_reversed {
            let left = origins.iter().find(|it| it.has_name(downstream) && !self.is_read_only);
            return self.ask_about(LoopGuardStep::TurnAround, left.cloned());
        }
        let is_destination =
            |it: &&Origin| facts.destination.is_some_and(|info| it.is(downstream, info.created_at));
        let unknown = origins.difference(&self.elsewhere).find(|_| facts.is_discovered).cloned();
        let unnamed = unknown.as_ref().filter(|it| it.name().is_none());
        let returning = origins.iter().find(is_destination).or(self.returning.as_ref()).or(unnamed);
        self.returning = returning.cloned();
        if self.returning.is_none() && unknown.is_some() {
            return self.ask_about(LoopGuardStep::FindOrigin, unknown);
        }
        let own = Origin::of(&facts.name.upstream, facts.upstream.created_at);
        match (self.returning.clone(), &self.marks) {
            (Some(origin), _) if facts.has_feeds || !origin.has_name(downstream) => {
                LoopGuardDecision::Echo(origin)
            }
            (None, _) if facts.destination.is_none() => LoopGuardDecision::Pass,
            (None, Some(_)) if facts.is_foreign || !facts.wants_mark => LoopGuardDecision::Pass,
            (origin, _) if self.is_read_only => {
                origin.map_or(LoopGuardDecision::Pass, LoopGuardDecision::Echo)
            }
            (_, None) => LoopGuardDecision::Ask(LoopGuardStep::ReadMarks),
            (Some(origin), Some(marks)) if !marks.contains(&own) => LoopGuardDecision::Echo(origin),
            // The own mark goes last, because it shows that there is something to withdraw.
            (Some(_), Some(marks)) => {
                let inherited = origins.intersection(marks).find(|it| **it != own).cloned();
                self.ask_about(LoopGuardStep::Withdraw, inherited.or(Some(own)))
            }
            (None, Some(marks)) => {
                let missing = once(&own).chain(origins).find(|it| !marks.contains(*it));
                self.ask_about(LoopGuardStep::Mark, missing.cloned())
            }
        }
    }

    /// Describes a mark that a mirror of another topic than `upstream` has left on the destination.
    pub fn other_mirror(&self, upstream: &TopicName) -> Option<String> {
        let own = Origin::of(upstream, self.read_at.0);
        let mut marks = self.marks.clone()?;
        // A mark that was added just now does not show who has written the older messages.
        marks.retain(|mark| !self.has_added_own_mark || *mark != own);
        mark::other_mirror(&marks, &own, self.origins.as_ref()?)
    }

    /// The creation times in the destination's marks, if they were read for the upstream topic with
    /// this creation time. A newer origin that upstream is no copy of is another mirror's.
    pub fn own_marks(&self, created_at: u64) -> Option<BTreeSet<u64>> {
        let marks = self.marks.as_ref().filter(|_| self.read_at.0 == created_at)?;
        let is_inherited = |mark: &Origin| self.origins.as_ref().is_none_or(|it| it.contains(mark));
        let own = marks.iter().filter(|mark| mark.created_at() <= created_at || is_inherited(mark));
        Some(own.map(Origin::created_at).collect())
    }

    /// The step, if there is an origin to take it for.
    fn ask_about(&mut self, step: LoopGuardStep, subject: Option<Origin>) -> LoopGuardDecision {
        self.subject = subject;
        if self.subject.is_some() { LoopGuardDecision::Ask(step) } else { LoopGuardDecision::Pass }
    }

    /// The topic that the step's request names.
    pub fn target(&self, step: LoopGuardStep, name: &TopicPlan) -> TopicName {
        let origin = self.subject.as_ref().filter(|_| step == LoopGuardStep::FindOrigin);
        origin.and_then(Origin::name).unwrap_or_else(|| match step.side() {
            Side::Upstream => name.upstream.clone(),
            Side::Downstream => name.downstream.clone(),
        })
    }

    pub fn call(&self, step: LoopGuardStep, name: &TopicPlan) -> Request {
        let TopicName { stream, topic } = self.target(step, name);
        let group = self.subject.as_ref().map_or("", Origin::group).into();
        match step {
            LoopGuardStep::ReadOrigins | LoopGuardStep::ReadMarks => {
                Request::Groups { stream, topic }
            }
            LoopGuardStep::FindOrigin => Request::Topic { stream, topic },
            LoopGuardStep::Mark => Request::CreateGroup { stream, topic, group },
            LoopGuardStep::Withdraw | LoopGuardStep::TurnAround => {
                Request::DeleteGroup { stream, topic, group }
            }
        }
    }

    /// The step as the beginning of a status detail.
    pub fn describe(&self, step: LoopGuardStep, name: &TopicPlan) -> String {
        let target = self.target(step, name);
        match step {
            LoopGuardStep::ReadOrigins | LoopGuardStep::ReadMarks => {
                format!("listing the consumer groups of {target}, which show whether it is a copy")
            }
            LoopGuardStep::FindOrigin => {
                format!("looking up {target} at the destination, as {} is its copy", name.upstream)
            }
            LoopGuardStep::Mark => {
                format!("creating the consumer group that marks {target} as a copy")
            }
            LoopGuardStep::Withdraw | LoopGuardStep::TurnAround => {
                format!("deleting the consumer group that marks {target} as a copy")
            }
        }
    }

    /// Takes the answer to a step. Returns false if it is of another kind.
    pub fn handle_answer(&mut self, step: LoopGuardStep, name: &TopicPlan, answer: Reply) -> bool {
        match (step, answer, self.subject.take()) {
            (LoopGuardStep::ReadOrigins, Reply::Groups(groups), _) => {
                let all = mark::origins(groups.iter().map(|group| &*group.name));
                let origins: BTreeSet<_> = all.into_iter().rev().take(MAX_ORIGINS).collect();
                self.returning = self.returning.take().filter(|it| origins.contains(it));
                self.elsewhere.retain(|it| origins.contains(it));
                self.origins = Some(origins);
            }
            (LoopGuardStep::ReadMarks, Reply::Groups(groups), _) => {
                self.marks = Some(mark::origins(groups.iter().map(|group| &*group.name)));
            }
            (LoopGuardStep::FindOrigin, Reply::Topic(found), Some(origin)) => {
                match found.zip(origin.name()) {
                    Some((info, name)) if origin.is(&name, info.created_at) => {
                        self.returning = Some(origin);
                    }
                    _ => self.elsewhere.extend([origin]),
                }
            }
            (LoopGuardStep::Mark, Reply::Done, Some(origin)) => {
                self.has_added_own_mark |= origin.is(&name.upstream, self.read_at.0);
                self.marks.get_or_insert_default().insert(origin);
                self.origins = None;
            }
            (LoopGuardStep::Withdraw, Reply::Done, Some(origin)) => {
                self.marks.get_or_insert_default().remove(&origin);
                self.has_withdrawn = origin.is(&name.upstream, self.read_at.0);
            }
            (LoopGuardStep::TurnAround, Reply::Done, Some(origin)) => {
                self.origins.get_or_insert_default().remove(&origin);
            }
            _ => return false,
        }
        true
    }

    /// Goes on without a step that the server refuses for good.
    pub fn handle_refusal(&mut self, step: LoopGuardStep) {
        match step {
            LoopGuardStep::ReadOrigins => self.origins = Some(BTreeSet::new()),
            _ => self.is_read_only = true,
        }
    }
}
