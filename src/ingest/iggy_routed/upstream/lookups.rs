//! Applies the lookup of an upstream topic, which may be missing, resized or replaced by another.

use std::collections::BTreeMap;

use super::{AnswerEffect, UpstreamRequest, UpstreamSession};
use crate::config::OnMissingUpstream;
use crate::iggy_wire::v08::CreationTime;
use crate::iggy_wire::{ServerError, TopicInfo};
use crate::ingest::iggy::holes::is_first_after_crash;
use crate::ingest::iggy::ledger::{LossCause, POSSIBLE_GAP};
use crate::ingest::iggy_routed::advice::{problem_in, refusal, report};
use crate::ingest::iggy_routed::follow::{Follow, FollowProgress};
use crate::ingest::iggy_routed::io::LinkAnswer;
use crate::ingest::iggy_routed::ledgers::report_losses;
use crate::ingest::iggy_routed::partition::PartitionReader;
use crate::ingest::iggy_routed::policy::apply_on_history_changed;
use crate::ingest::iggy_routed::position::{Basis, MirrorPosition, PartitionCursor, TopicPosition};
use crate::ingest::iggy_routed::topic::UpstreamTopic;
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::SourceError;
use crate::status::reason;
use crate::time::Millis;

/// The partitions of one source, whose checkpoint must fit a state file.
const MAX_PARTITIONS: usize = 16_384;

impl UpstreamSession {
    pub(super) fn handle_refused_creation(
        &mut self,
        now: Millis,
        topic: usize,
        error: ServerError,
    ) {
        let why = format!("upstream topic {} could not be created: {error}", self.name(topic));
        let topic = &mut self.topics[topic];
        topic.creation = None;
        topic.absence = Some(why);
        topic.lookup_at = now + self.plan.discovery_interval;
    }

    /// Searches for the position if `info` shows another topic than the one that was read. Returns
    /// `None` if it does not, or if nothing shows that topic to be a copy.
    fn follow(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        index: usize,
        info: &TopicInfo,
    ) -> Option<AnswerEffect> {
        let is_other = saved.created_at.is_some_and(|known| known != info.created_at);
        let has_failed = self.topics[index].no_copy.is_some_and(|(at, _)| at == info.created_at);
        if !is_other || has_failed {
            return None;
        }
        let follow = Follow::new(saved, info.created_at);
        let now = cx.now.mono;
        let is_open = |topic: &UpstreamTopic| topic.follow.is_some() || !topic.is_looked_up;
        // Without a message to look for, the source's other topics decide.
        let (follow, due) = match follow.poll() {
            Some(_) => (Some(follow), now),
            None if self.has_followed => return Some(self.carry_over(cx, saved, index, follow)),
            None if self.topics.iter().any(is_open) => (None, now + self.plan.retry_interval),
            None => return None,
        };
        let why = format!(
            "upstream topic {} is not the one that was read; the position is searched for there",
            self.name(index)
        );
        let topic = &mut self.topics[index];
        topic.follow = follow;
        topic.lookup_at = due;
        topic.absence = Some(why);
        topic.partitions.clear();
        Some(AnswerEffect::None)
    }

    pub(super) fn handle_followed(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: &mut MirrorPosition,
        index: usize,
        answer: LinkAnswer,
    ) -> Result<AnswerEffect, SourceError> {
        let topic = &mut self.topics[index];
        topic.lookup_at = cx.now.mono;
        let Some(mut follow) = topic.follow.take() else { return Ok(AnswerEffect::None) };
        let progress = match answer {
            LinkAnswer::Polled(polled, _) => follow.handle_reply(&polled, &topic.rows),
            LinkAnswer::TooLarge(size) => follow.handle_too_large(size.into()),
            LinkAnswer::Refused(error) if !error.is_not_found() => {
                return Err(refusal(self.name(index), error));
            }
            _ => FollowProgress::Missing(follow.poll().map_or(0, |(partition, ..)| partition)),
        };
        match progress {
            FollowProgress::Searching => topic.follow = Some(follow),
            FollowProgress::Missing(partition) => {
                topic.no_copy = Some((follow.created_at, partition))
            }
            FollowProgress::Found => {
                let saved = &mut position.topics[topic.place];
                return Ok(self.carry_over(cx, saved, index, follow));
            }
        }
        Ok(AnswerEffect::None)
    }

    /// Continues in the topic that was searched, after another lookup.
    fn carry_over(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        index: usize,
        Follow { created_at, found, .. }: Follow,
    ) -> AnswerEffect {
        cx.warn(format!(
            "{} is now the topic created at {}; it is read from after the last message that was \
             read before",
            self.name(index),
            CreationTime(created_at)
        ));
        saved.enter_topic(created_at, found);
        let topic = &mut self.topics[index];
        saved.add_partitions(&topic.rows, PartitionCursor::default());
        topic.ledgers.clear();
        self.has_followed = true;
        topic.partitions.clear();
        topic.lookup_at = cx.now.mono;
        AnswerEffect::Moved
    }

    pub(super) fn handle_lookup(
        &mut self,
        cx: &mut SourceCtx<'_>,
        position: &mut MirrorPosition,
        index: usize,
        info: Option<&TopicInfo>,
        is_acked: bool,
    ) -> Result<AnswerEffect, SourceError> {
        let name = self.name(index).clone();
        let place = self.place(index);
        self.topics[index].record_lookup(info, cx.now.mono + self.plan.discovery_interval);
        let saved = &mut position.topics[place];
        let by = self.nodes.unchecked_observer(&self.plan, index);
        let topic = &mut self.topics[index];
        topic.ledgers.observe_lookup(cx, (&name, saved), info, &by, is_acked);
        if !is_acked && info.is_some_and(|info| topic.has_other_partition(saved, info)) {
            let why = "has changed; the messages that were read before are delivered first";
            topic.absence = Some(format!("upstream topic {name} {why}"));
            topic.lookup_at = cx.now.mono + self.plan.retry_interval;
            topic.partitions.clear();
            return Ok(AnswerEffect::None);
        }
        if let Some(effect) = info.and_then(|info| self.follow(cx, saved, index, info)) {
            return Ok(effect);
        }
        let by = self.nodes.observer(&self.plan, index);
        let doubt = self.topics[index].doubt(saved, info, &by, cx.now.mono);
        let is_absent = self.nodes.evidence().date_absence(&name, 0, cx.now.mono).is_some();
        let absence = match info {
            None if is_absent && self.plan.on_missing_upstream == OnMissingUpstream::Fail => {
                let detail = format!("upstream topic {name} does not exist");
                return Err(SourceError::BadMessage(reason::ROUTED_MISSING_UPSTREAM, detail));
            }
            None => Some("does not exist"),
            Some(info) if info.partitions.is_empty() => Some("has no partition"),
            Some(_) => doubt,
        };
        self.topics[index].absence = absence.map(|why| format!("upstream topic {name} {why}"));
        // A topic that was read before is missing because somebody has deleted it.
        let is_new = info.is_none() && saved.created_at.is_none();
        if is_new && self.plan.on_missing_upstream == OnMissingUpstream::Create {
            let topic = &mut self.topics[index];
            topic.creation = Some(UpstreamRequest::CreateStream(index));
            topic.lookup_at = cx.now.mono;
        }
        let is_new_start = !saved.is_started;
        if is_new_start {
            saved.start(&self.plan, info);
        }
        let mut has_moved = is_new_start;
        match info.filter(|_| absence.is_none()) {
            Some(info) => has_moved = self.adopt_topic(cx, saved, (index, info), has_moved)?,
            None => self.topics[index].partitions.clear(),
        }
        Ok(match (is_new_start, has_moved) {
            (true, _) => AnswerEffect::Started,
            (false, true) => AnswerEffect::Moved,
            (false, false) => AnswerEffect::None,
        })
    }

    /// Continues in the topic of a lookup. Returns whether the position `has_moved` or moves now.
    fn adopt_topic(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        (index, info): (usize, &TopicInfo),
        mut has_moved: bool,
    ) -> Result<bool, SourceError> {
        has_moved |= self.adopt_logs(cx, saved, index, info)?;
        let by = self.nodes.observer(&self.plan, index);
        let ledgers = &mut self.topics[index].ledgers;
        if has_moved {
            let by = self.nodes.unchecked_observer(&self.plan, index);
            ledgers.observe_lookup(cx, (by.topic, saved), Some(info), &by, false);
        }
        has_moved |= ledgers.note_emptied_logs(cx, saved, info, &by);
        self.adopt_partitions(cx, index, info)?;
        self.count_emptied_logs(cx, saved, index, info);
        Ok(has_moved)
    }

    /// Gives a cursor to each log that is new, after the policy for the one that it replaces.
    /// Returns whether the position has changed.
    fn adopt_logs(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &mut TopicPosition,
        index: usize,
        info: &TopicInfo,
    ) -> Result<bool, SourceError> {
        let known = saved.created_at;
        let is_younger = saved.owes_whole_topic(info.created_at);
        let mut has_moved = known != Some(info.created_at);
        if let Some(known) = known.filter(|_| has_moved) {
            let detail = self.describe_other(index, info.created_at, known);
            let name = &self.plan.topics[index].upstream;
            let by = self.nodes.observer(&self.plan, index);
            let topic = &mut self.topics[index];
            let unread = topic.ledgers.close(cx, (name, saved), None, LossCause::Replaced);
            let problem = problem_in(name, None, reason::HISTORY_CHANGED, detail);
            apply_on_history_changed(&self.plan, cx, problem, unread)
                .inspect_err(|_| topic.ledgers.report_heads(cx, &by, &topic.rows))?;
            match is_younger {
                true => topic.ledgers.end_reading(None, cx.now.mono),
                false => topic.ledgers.clear(),
            }
            topic.partitions.clear();
            saved.enter_topic(info.created_at, BTreeMap::new());
        }
        saved.created_at = Some(info.created_at);
        let basis = if is_younger { Basis::Reached } else { Basis::Earliest };
        has_moved |= saved.add_partitions(&info.partitions, PartitionCursor::new(0, basis));
        for row in &info.partitions {
            if self.topics[index].is_added_again(row) {
                let detail = self.about(index, row.id, "it was removed and added again");
                self.end_log(cx, saved, (index, row.id), LossCause::AddedAgain, detail)?;
                has_moved = true;
            }
        }
        Ok(has_moved)
    }

    /// Reports the messages that neither a poll nor the lookup after it has found.
    fn count_emptied_logs(
        &mut self,
        cx: &mut SourceCtx<'_>,
        saved: &TopicPosition,
        index: usize,
        info: &TopicInfo,
    ) {
        let name = &self.plan.topics[index].upstream;
        let UpstreamTopic { partitions, ledgers, has_retention, .. } = &mut self.topics[index];
        for (row, reader) in info.partitions.iter().zip(partitions) {
            let Some(end) = reader.vanished_end.filter(|end| *end == row.start()) else { continue };
            let ledger = ledgers.get(saved, row.id);
            if is_first_after_crash(end) {
                ledger.observe_hole(saved.cursor(row.id).next..end, cx.now.mono);
                report_losses(cx, name, ledger);
            } else if let count @ 1.. = ledger.observe_start(end, cx.now.mono) {
                let id = row.id;
                let text = format!("{name} partition {id}: the log has no message below {end}");
                let code = if *has_retention { reason::OFFSET_EXPIRED.code } else { POSSIBLE_GAP };
                report(cx, (code, count), text);
                cx.request(Action::Save);
            }
        }
    }

    /// Gives each partition of a lookup a reader, and drops the readers of removed partitions.
    fn adopt_partitions(
        &mut self,
        cx: &SourceCtx<'_>,
        index: usize,
        info: &TopicInfo,
    ) -> Result<(), SourceError> {
        let count = info.partitions.len();
        let by = self.nodes.observer(&self.plan, index);
        let topic = &mut self.topics[index];
        let is_removal_believed = topic.show_lookup_to_readers(info, &by, cx.now.mono);
        if count < topic.partitions.len() && !is_removal_believed {
            // This node may not have learned of the latest partitions yet.
            return Ok(());
        }
        topic.partitions.resize_with(count, PartitionReader::default);
        topic.partitions.iter_mut().for_each(|partition| partition.handle_lookup(info));
        topic.has_retention = info.may_have_removed_any(cx.now.wall);
        self.partition_count = self.topics.iter().map(|it| it.partitions.len()).sum();
        if self.partition_count > MAX_PARTITIONS {
            let detail = format!("more than {MAX_PARTITIONS} partitions; split the source");
            return Err(SourceError::BadMessage(reason::UPSTREAM_UNSUITED, detail));
        }
        Ok(())
    }

    fn describe_other(&self, topic: usize, seen: u64, known: u64) -> String {
        let lacks = self.topics[topic].no_copy.map(|(_, id)| {
            format!("; partition {id} does not hold the last message that was read")
        });
        let name = self.name(topic);
        let seen = CreationTime(seen);
        let known = CreationTime(known);
        let lacks = lacks.unwrap_or_default();
        format!("{name} was created at {seen}, the one that was read at {known}{lacks}")
    }
}
