//! The result of one pass of the offset sync, and the messages that describe its failures.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use crate::batch::TopicName;
use crate::control::mirror::provision::Side;
use crate::iggy_client::admin::AdminError;
use crate::iggy_wire::ServerError;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::management::Consumer;
use crate::status::offsets::OffsetCounts;
use crate::status::readiness::{ConcernKind, CutoverReadiness, list};

#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub groups: Vec<GroupReport>,
    /// The idle groups that only the destination has, with their offsets as `ahead`.
    pub orphans: Vec<GroupReport>,
    pub skips: Vec<Skip>,
    pub wider: Vec<WiderCopy>,
    /// Some copy holds fewer messages than upstream does below the position.
    pub has_shorter_copy: bool,
    /// By upstream topic, the messages that upstream holds and whose copies have been removed.
    pub dropped: BTreeMap<TopicName, u64>,
    /// Why groups are missing from the report: a cluster or a topic could not be read.
    pub problems: Vec<String>,
    /// The upstream topics whose consumers were not all compared with the destination.
    pub unexamined: BTreeSet<TopicName>,
}

/// A consumer that the sync has moved past messages of an earlier upstream log.
#[derive(Clone, Debug)]
pub(crate) struct Skip {
    topic: TopicName,
    /// The consumer and its topic.
    name: String,
    /// The skipped offsets of each partition, as text.
    offsets: String,
}

/// A copy with more partitions than its upstream topic.
#[derive(Clone, Debug)]
pub(crate) struct WiderCopy {
    pub topic: TopicName,
    /// Upstream's and the destination's.
    pub counts: (u32, u32),
    /// A consumer has messages left to read, and the mirror does not follow removed partitions.
    pub is_obstacle: bool,
}

/// One group or standalone consumer of one topic. In a dry run it says what would be done.
#[derive(Clone, Debug)]
pub(crate) struct GroupReport {
    /// The upstream topic.
    pub topic: TopicName,
    pub consumer: Consumer,
    pub outcome: OffsetSyncOutcome,
    /// The destination did not have the group.
    pub is_new: bool,
    /// It has members upstream.
    pub is_in_use: bool,
    pub moves: Vec<Move>,
    /// The moves back to upstream's position that were not made.
    pub ahead: Vec<Move>,
    /// The least number of its unread upstream messages that the destination does not hold.
    pub unread_missing: u64,
    /// By partition, the destination's offsets of an earlier log that it was moved past.
    pub skipped: Vec<(u32, Range<u64>)>,
}

/// From the best to the worst.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OffsetSyncOutcome {
    /// The group continues at the destination where it is upstream, or may be further there.
    Synced,
    /// The group has read messages upstream that are not copied yet. A later pass finishes it.
    Behind,
    /// The group must be moved, and was left alone: it has members at the destination.
    Active,
    /// The same for an idle group, in which a client has stored an offset at the destination.
    Used,
    /// The group is further at the destination, so it would skip messages.
    Ahead,
    Failed(String),
}

/// An offset that was changed at the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub partition: u32,
    pub from: Option<u64>,
    pub to: Option<u64>,
}

impl GroupReport {
    pub(super) fn new(topic: TopicName, consumer: Consumer) -> GroupReport {
        GroupReport {
            topic,
            consumer,
            outcome: OffsetSyncOutcome::Synced,
            is_new: false,
            is_in_use: false,
            moves: Vec::new(),
            ahead: Vec::new(),
            unread_missing: 0,
            skipped: Vec::new(),
        }
    }

    /// The consumer and its topic, escaped.
    pub fn name(&self) -> String {
        format!("{} of {}", self.consumer, self.topic.to_string().escape_debug())
    }

    fn ahead_text(&self) -> String {
        let each = self.ahead.iter().map(|Move { partition, from, to }| {
            format!("partition {partition} is at {} instead of {}", place(*from), place(*to))
        });
        format!(
            "{} is ahead at the destination ({})",
            self.name(),
            list(&each.collect::<Vec<_>>(), ", ")
        )
    }

    /// What to do about a consumer that is ahead. Only the first step helps before a disaster.
    fn ahead_advice(&self) -> String {
        let what = if matches!(self.consumer, Consumer::Group(_)) { "it" } else { "its offsets" };
        format!(
            "if no client has moved there and upstream is still reachable, delete {what} at the \
             destination now, and the next sync stores upstream's position. Otherwise `tidegate \
             cutover --rewind-groups` sets it to that position, which also needs upstream, and \
             `--keep-group NAME` accepts it"
        )
    }

    fn is_about_the_same(&self, other: &GroupReport) -> bool {
        self.topic == other.topic && self.consumer == other.consumer
    }

    /// Keeps the worse outcome.
    pub(super) fn note(&mut self, outcome: OffsetSyncOutcome) {
        self.outcome = outcome.max(self.outcome.clone());
    }
}

impl Skip {
    pub(super) fn of(group: &GroupReport) -> Option<Skip> {
        let each = group.skipped.iter().map(|(partition, Range { start, end })| {
            format!("offsets {start} to {} of partition {partition}", end - 1)
        });
        let each: Vec<String> = each.collect();
        (!each.is_empty()).then(|| Skip {
            topic: group.topic.clone(),
            name: group.name(),
            offsets: list(&each, ", "),
        })
    }

    fn detail(&self) -> String {
        format!(
            "{} continues in upstream's new log, and so skips messages of an earlier one that it \
             may not have read (at the destination, {}). No action is needed after a deliberate \
             purge or recreation. If upstream has lost them by accident, save them from the \
             destination with `tidegate tail`, or set the offsets back there after the cutover",
            self.name, self.offsets
        )
    }
}

impl Report {
    /// Adds the report of another topic.
    pub(super) fn extend(&mut self, other: Report) {
        self.groups.extend(other.groups);
        self.orphans.extend(other.orphans);
        self.skips.extend(other.skips);
        self.wider.extend(other.wider);
        self.has_shorter_copy |= other.has_shorter_copy;
        self.dropped.extend(other.dropped);
        self.problems.extend(other.problems);
        self.unexamined.extend(other.unexamined);
    }

    /// Whether everything was compared, and nothing had to be changed or reported.
    pub(super) fn has_no_news(&self) -> bool {
        let is_unchanged = |it: &GroupReport| {
            it.outcome == OffsetSyncOutcome::Synced && it.moves.is_empty() && it.unread_missing == 0
        };
        let findings =
            self.orphans.len() + self.skips.len() + self.wider.len() + self.dropped.len();
        findings == 0 && self.unexamined.is_empty() && self.groups.iter().all(is_unchanged)
    }

    /// Keeps what an `earlier` pass has found in the topics that this one could not examine.
    pub(super) fn carry_over(&mut self, earlier: Report) {
        for known in earlier.groups {
            let is_finding = known.outcome > OffsetSyncOutcome::Behind || known.unread_missing > 0;
            if !is_finding || !self.unexamined.contains(&known.topic) {
                continue;
            }
            match self.groups.iter_mut().find(|it| it.is_about_the_same(&known)) {
                None => self.groups.push(known),
                Some(_) if matches!(known.outcome, OffsetSyncOutcome::Failed(_)) => {}
                Some(group) => *group = known,
            }
        }
        for known in earlier.orphans.into_iter().filter(|it| self.unexamined.contains(&it.topic)) {
            if !self.orphans.iter().any(|it| it.is_about_the_same(&known)) {
                self.orphans.push(known);
            }
        }
        for known in earlier.skips.into_iter().filter(|it| self.unexamined.contains(&it.topic)) {
            if self.skips.iter().all(|it| it.name != known.name) {
                self.skips.push(known);
            }
        }
        for (topic, count) in earlier.dropped {
            if self.unexamined.contains(&topic) {
                self.dropped.entry(topic).or_insert(count);
            }
        }
        for known in earlier.wider.into_iter().filter(|it| self.unexamined.contains(&it.topic)) {
            if self.wider.iter().all(|it| it.topic != known.topic) {
                self.wider.push(known);
            }
        }
    }

    /// The problems, then the failed groups. Names are escaped.
    pub fn failures(&self) -> impl Iterator<Item = String> {
        self.problems.iter().cloned().chain(self.failed_groups())
    }

    fn failed_groups(&self) -> impl Iterator<Item = String> {
        let failed =
            self.groups.iter().filter(|it| matches!(it.outcome, OffsetSyncOutcome::Failed(_)));
        failed.map(GroupReport::to_string)
    }

    pub fn counts(&self) -> OffsetCounts {
        let mut counts = OffsetCounts::default();
        for group in &self.groups {
            *match group.outcome {
                OffsetSyncOutcome::Synced => &mut counts.synced,
                OffsetSyncOutcome::Behind => &mut counts.behind,
                OffsetSyncOutcome::Active | OffsetSyncOutcome::Used => &mut counts.active,
                OffsetSyncOutcome::Ahead => &mut counts.ahead,
                OffsetSyncOutcome::Failed(_) => &mut counts.failed,
            } += 1;
        }
        counts
    }

    /// The groups that must be moved and were not, each with the cause, and again with any advice.
    fn unsynced_groups(&self) -> Vec<(String, String)> {
        let with = |outcome| self.groups.iter().filter(move |it| it.outcome == outcome);
        // An active group counts, because its member may be a daemon's and no later run syncs it.
        // A server that has restarted can go on listing a member whose client is gone.
        // The advice names its condition, because a forced cutover repeats the last report.
        let advice = "stop its members there, or delete the group there if no member is running \
                      and upstream is still reachable to supply its offsets again";
        let active =
            with(OffsetSyncOutcome::Active).map(|it| (it.to_string(), format!("{it}; {advice}")));
        let advice = "it stays where that client has left it. If no client needs that position \
                      and upstream is still reachable, delete its offsets or the group at the \
                      destination, and the next sync stores upstream's. Otherwise `tidegate \
                      cutover --keep-group NAME` accepts it";
        let used =
            with(OffsetSyncOutcome::Used).map(|it| (it.to_string(), format!("{it}; {advice}")));
        self.failed_groups().map(|it| (it.clone(), it)).chain(active).chain(used).collect()
    }

    /// What keeps consumers from continuing at the destination where they are upstream.
    pub fn readiness(&self) -> CutoverReadiness {
        let mut report = CutoverReadiness::default();
        let with = |outcome| self.groups.iter().filter(move |it| it.outcome == outcome);
        let unsynced = self.unsynced_groups();
        let describe =
            |causes: &[String]| format!("offsets are not synced ({})", list(causes, "; "));
        if !self.problems.is_empty() {
            report.offsets_obstacle(None, describe(&self.problems));
        }
        if !unsynced.is_empty() {
            let (seen, advised): (Vec<_>, Vec<_>) = unsynced.into_iter().unzip();
            report.offsets_obstacle(Some(seen.len()), describe(&seen)).detail = describe(&advised);
        }
        let behind: Vec<String> = with(OffsetSyncOutcome::Behind).map(GroupReport::name).collect();
        if !behind.is_empty() {
            let names = list(&behind, ", ");
            report.warn(
                ConcernKind::GroupsBehind,
                format!("not synced until the copy catches up: {names}"),
            );
        }
        for group in &self.groups {
            if group.outcome == OffsetSyncOutcome::Ahead {
                let seen = format!("{}, and would skip messages", group.ahead_text());
                let fix = group.ahead_advice();
                report.add_about(true, ConcernKind::GroupAhead, group.name(), seen).advise(&fix);
            } else if !group.ahead.is_empty() {
                report.add_about(false, ConcernKind::GroupAhead, group.name(), group.ahead_text());
            }
            if let count @ 1.. = group.unread_missing {
                let seen = format!(
                    "{} has unread upstream messages (at least {count}) that the destination does \
                     not hold, because of its retention or of initial_offset",
                    group.name()
                );
                let fix = "let it read them upstream";
                report.add_about(true, ConcernKind::UnreadMissing, group.name(), seen).advise(fix);
            }
        }
        for orphan in &self.orphans {
            let seen = format!(
                "{} does not exist upstream. At the destination it would skip the messages up to \
                 its stored offsets, which also hold back retention",
                orphan.name()
            );
            let fix = "delete it there unless it has read those messages and is still needed";
            report.add(false, ConcernKind::GroupOnlyAtDestination, seen).advise(fix);
        }
        for skip in &self.skips {
            report.add_about(
                false,
                ConcernKind::OldMessagesSkipped,
                skip.name.clone(),
                skip.detail(),
            );
        }
        self.add_topic_concerns(&mut report);
        report
    }

    /// Adds the differences between topics and their copies.
    fn add_topic_concerns(&self, report: &mut CutoverReadiness) {
        for (topic, count) in &self.dropped {
            let name = topic.to_string().escape_debug().to_string();
            let seen = format!(
                "upstream holds messages of {name} (at least {count}) that the destination's \
                 retention has removed from the copy"
            );
            report.add_about(true, ConcernKind::CopiesDropped, name, seen).advise(
                "raise the copy's limits if they are lower, and wait until upstream has removed \
                 those messages too. If nobody needs them, `tidegate cutover --force` accepts \
                 their loss",
            );
        }
        for WiderCopy { topic, counts: (up, down), is_obstacle } in &self.wider {
            let seen = format!(
                "the partition count of {} differs, with {down} partitions at the destination and \
                 {up} upstream, so a key's new messages can overtake its unread ones",
                topic.to_string().escape_debug()
            );
            report.add(*is_obstacle, ConcernKind::PartitionCount, seen).advise(
                "let the consumers read to the end upstream, or delete the extra partitions if \
                 nobody needs their messages",
            );
        }
    }
}

fn place(offset: Option<u64>) -> String {
    offset.map_or("the start".to_owned(), |offset| offset.to_string())
}

impl fmt::Display for GroupReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.name())?;
        f.write_str(match &self.outcome {
            OffsetSyncOutcome::Synced => "synced",
            OffsetSyncOutcome::Behind => "behind, because the mirror lags",
            OffsetSyncOutcome::Active => "active at the destination",
            OffsetSyncOutcome::Used => "used by a client at the destination, and behind upstream",
            OffsetSyncOutcome::Ahead => "ahead at the destination",
            OffsetSyncOutcome::Failed(why) => why,
        })?;
        if self.is_new {
            f.write_str("; new at the destination")?;
        }
        self.moves.iter().try_for_each(|Move { partition, from, to }| match from {
            Some(from) => write!(f, "; partition {partition} from {from} to {}", place(*to)),
            None => write!(f, "; partition {partition} to {}", place(*to)),
        })
    }
}

/// Why a request about `topic` has failed. The right to read a topic includes every other right
/// that a pass needs.
pub(super) fn describe(error: &AdminError, side: Side, topic: &TopicName) -> String {
    let why = match error.refusal().is_some_and(ServerError::is_unauthorized) {
        true => Right::ReadTopic.lacking(&topic.stream, &topic.topic),
        false => error.cause.to_string(),
    };
    match side {
        Side::Upstream => format!("upstream: {why}"),
        Side::Downstream => format!("destination: {why}"),
    }
}
