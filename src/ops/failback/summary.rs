//! What a failback has found and done, as text and as JSON.

use std::ops::Range;

use serde_json::{Value, json};

use super::deletions::Deletion;
use crate::batch::{Direction, TopicName, target};
use crate::config::TopicPlan;
use crate::ops::consumer_restart::ConsumerRestart;
use crate::ops::exit::{CommandFailure, Exit};
use crate::ops::rebuild::outcome::{self, RebuildOutcome};
use crate::ops::tail::export::ExportCommand;
use crate::ops::topics::Refusal;
use crate::ops::verify::outcome::topic_json;
use crate::statefile::FeedState;
use crate::statefile::held_topics::{HeldTopics, TopicHold};

/// A reason to refuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailbackObstacle {
    NotCutOver,
    /// `--force` overrides this one and the next two.
    NoAgreement,
    TopicsRefused,
    TopicsMissing,
    Grows,
}

impl FailbackObstacle {
    fn as_str(self) -> &'static str {
        match self {
            FailbackObstacle::NotCutOver => "not_cut_over",
            FailbackObstacle::NoAgreement => "no_agreement",
            FailbackObstacle::TopicsRefused => "topics_refused",
            FailbackObstacle::TopicsMissing => "topics_missing",
            FailbackObstacle::Grows => "old_primary_grows",
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FailbackStage {
    #[default]
    Unchanged,
    /// Some positions may have the new direction.
    Begun,
    Done,
}

/// Offsets of the old primary whose messages the new one does not have.
pub(crate) struct Uncopied {
    pub topic: TopicName,
    pub partition: u32,
    pub offsets: Range<u64>,
}

#[derive(Default)]
pub(crate) struct FailbackSummary {
    source: String,
    is_dry_run: bool,
    pub direction: Option<Direction>,
    pub progress: FailbackStage,
    /// The outcomes of the rebuild, as text and as JSON.
    table: String,
    partitions: Vec<Value>,
    /// What the old primary had deleted, as JSON.
    deleted: Vec<Value>,
    pub uncopied: Vec<Uncopied>,
    /// The listed topics whose messages only the old primary has. They count as cut over to it,
    /// because the reversed mirror would otherwise wait for them for ever.
    pub left_behind: HeldTopics,
    /// Saves the uncopied messages from the old primary.
    pub export: ExportCommand,
    /// `None` until the rebuild has run. An element is `None` if its partition has no position.
    copies: Option<Vec<Option<FeedState>>>,
    /// With what was seen and what to do.
    pub obstacles: Vec<(FailbackObstacle, String)>,
    pub warnings: Vec<String>,
    /// What ended the command early.
    pub failure: Option<CommandFailure>,
}

impl FailbackSummary {
    pub fn new(source: &str, is_dry_run: bool) -> FailbackSummary {
        FailbackSummary { source: source.to_owned(), is_dry_run, ..FailbackSummary::default() }
    }

    /// `saved` is the direction of an earlier failback, which leaves nothing to do unless a
    /// cutover of single topics has followed it (`is_partial`).
    pub fn handle_not_cut_over(&mut self, saved: Option<Direction>, is_partial: bool) {
        if is_partial {
            let earlier = saved.map(|way| format!("since a failback, the mirror copies {way}; "));
            let why = format!(
                "{}only single topics are cut over, and a failback reverses the whole source; to \
                 reverse it, run `tidegate cutover` without --topic first",
                earlier.unwrap_or_default()
            );
            return self.obstacles.push((FailbackObstacle::NotCutOver, why));
        }
        let advice = "a failback follows `tidegate cutover`, with --force if the primary is gone";
        if saved.is_none() {
            let why = format!("the source is not cut over; {advice}");
            return self.obstacles.push((FailbackObstacle::NotCutOver, why));
        }
        self.direction = saved;
        self.progress = FailbackStage::Done;
        self.warnings.push(format!("it has failed back before, and nothing was changed; {advice}"));
        self.warnings.push("the copy was not checked; `tidegate status` shows any stop".into());
    }

    pub fn handle_outcomes(&mut self, outcomes: &[RebuildOutcome]) {
        self.table = outcome::text(outcomes);
        self.partitions = outcomes.iter().map(RebuildOutcome::json).collect();
        self.uncopied.extend(outcomes.iter().filter_map(|it| {
            let topic = it.downstream.clone();
            let partition = it.partition?;
            Some(Uncopied { topic, partition, offsets: it.unshared.clone()? })
        }));
        self.copies = Some(outcomes.iter().map(|it| it.entry.clone()).collect());
        let start = |it: &RebuildOutcome| Some(it.replaced.as_ref()?.deltas.first()?.from_upstream);
        let mut late = outcomes.iter().filter_map(|it| Some((it, start(it).filter(|at| *at > 0)?)));
        if let Some((first, start)) = late.next() {
            self.warnings.push(format!(
                "the saved copy starts late in {} partitions, such as {} at offset {start}; the \
                 old primary may hold the only copy of the earlier messages",
                1 + late.count(),
                first.name(),
            ));
        }
        let mut unshared = outcomes.iter().filter_map(|it| {
            let gap = it.entry.as_ref()?.gaps.first().filter(|_| it.replaced.is_some())?;
            Some((it, gap))
        });
        if let Some((first, gap)) = unshared.next() {
            self.warnings.push(format!(
                "in {} partitions only the new primary has some earlier messages, such as offsets \
                 {} to {} of {}; they are not copied back, and `tidegate tail` can save them",
                1 + unshared.count(),
                gap.first,
                gap.last,
                first.name()
            ));
        }
        let mut refused = outcomes.iter().filter(|it| it.is_refused() && !it.is_missing_upstream);
        if let Some(first) = refused.next() {
            let why = format!(
                "no position is found in {} of {} partitions, such as {}; --force leaves them \
                 stopped, until `tidegate state rebuild --accept-tail` names one",
                1 + refused.count(),
                outcomes.len(),
                first.name(),
            );
            self.obstacles.push((FailbackObstacle::NoAgreement, why));
        }
    }

    pub fn handle_deletions(&mut self, deletions: &[Deletion], is_restored: bool) {
        self.deleted.extend(deletions.iter().map(|deletion| {
            json!({
                "topic": topic_json(&deletion.topic),
                "partition": deletion.partition,
                "kind": deletion.kind.as_str(),
                "start": deletion.offsets.start,
                "end": deletion.offsets.end,
                "restored": is_restored,
            })
        }));
        let effect = match is_restored {
            true => "copies that back",
            false => "leaves that out, unless it is run with --restore-deleted",
        };
        if let count @ 1.. = deletions.len() {
            let what = format!("{count} partitions hold what the old primary had deleted or lost");
            self.warnings.push(format!("{what}; the failback {effect}"));
        }
    }

    /// Warns of the earlier logs that cannot be copied back, because the old primary has the later
    /// messages. It must be called before any position is moved past a [`Deletion`].
    pub fn handle_earlier_logs(&mut self, outcomes: &[RebuildOutcome]) {
        let mut passed = outcomes.iter().filter_map(|it| {
            let first = it.replaced.as_ref()?.deltas.first()?;
            let end = target(first);
            let is_passed = it.entry.as_ref()?.position >= end;
            (first.from_upstream == 0 && end > 0 && is_passed).then_some((it, end))
        });
        if let Some((first, end)) = passed.next() {
            self.warnings.push(format!(
                "in {} partitions the new primary may hold messages that precede the old \
                 primary's present log, such as those below offset {end} of {}; they are not \
                 copied back, and `tidegate tail` can save them if they were lost by accident",
                1 + passed.count(),
                first.name()
            ));
        }
    }

    pub fn handle_refused(&mut self, topics: &[Refusal]) {
        let Some(Refusal { upstream, why, .. }) = topics.first() else { return };
        let why = format!(
            "{} topics are left out, such as {upstream} ({why}); exclude or fix them",
            topics.len()
        );
        self.obstacles.push((FailbackObstacle::TopicsRefused, why));
    }

    /// Records the listed topics that the new primary, `from`, does not have. It must be called
    /// when `uncopied` is complete.
    pub fn handle_missing(&mut self, from: &str, topics: &[TopicPlan]) {
        let Some(TopicPlan { upstream: first, .. }) = topics.first() else { return };
        let why = format!(
            "{from} lacks {} of the topics that include lists, such as {first}; create them \
             there, or remove them from include; --force fails back without them",
            topics.len()
        );
        self.obstacles.push((FailbackObstacle::TopicsMissing, why));
        let has_messages =
            |topic: &&TopicPlan| self.uncopied.iter().any(|range| range.topic == topic.downstream);
        let held = topics.iter().filter(has_messages);
        let held = held.map(|topic| (topic.upstream.clone(), TopicHold::CutOver));
        self.left_behind = HeldTopics(held.collect());
    }

    /// The warnings, with one for each topic that a finished failback has left behind.
    fn all_warnings(&self) -> Vec<String> {
        let held = self.left_behind.cut_over().filter(|_| self.progress == FailbackStage::Done);
        let held = held.map(|topic| {
            let undo = "`tidegate cutover` with --topic and --undo";
            format!("{topic} counts as cut over, so it is not copied until you run {undo}")
        });
        held.chain(self.warnings.iter().cloned()).collect()
    }

    /// Applies to the consumers' return to the old primary, if the copy stays as it begins. A copy
    /// without a position begins at the oldest message that is left, so its offsets are unknown.
    fn consumer_restart(&self) -> Option<ConsumerRestart> {
        let copies = self.copies.as_ref().filter(|_| self.failure.is_none())?;
        let known: Vec<FeedState> = copies.iter().flatten().cloned().collect();
        Some(ConsumerRestart::of(&known, known.len() == copies.len() && self.obstacles.is_empty()))
    }

    /// Whether the failback may go on despite the obstacles found so far.
    pub fn is_accepted(&self, is_forced: bool) -> bool {
        self.obstacles.iter().all(|(it, _)| is_forced && *it != FailbackObstacle::Grows)
    }

    pub fn exit(&self) -> Exit {
        let refusal = if self.obstacles.is_empty() { Exit::Ok } else { Exit::Findings };
        self.failure.as_ref().map_or(refusal, |(exit, _)| *exit)
    }

    /// The result as a code, and in words.
    fn result(&self) -> (&'static str, String) {
        let way = self.direction.as_ref().map(ToString::to_string).unwrap_or_default();
        match self.progress {
            FailbackStage::Done => ("failed_back", format!("failed back; the mirror copies {way}")),
            FailbackStage::Begun => ("incomplete", "still cut over; run this command again".into()),
            _ if self.failure.is_some() => ("failed", "not failed back".into()),
            _ if !self.obstacles.is_empty() => ("refused", "not failed back".into()),
            _ => ("ready", format!("ready to copy {way}; nothing was changed")),
        }
    }

    pub fn text(&self) -> String {
        let mut lines: Vec<String> = self.table.lines().map(str::to_owned).collect();
        let mut add = |label: &str, text: &str| {
            lines.push(format!("{}: {label}{}", self.source, text.replace('\n', "\\n")));
        };
        let old = self.direction.as_ref().map_or("", |it| &it.to);
        for Uncopied { topic, partition, offsets: Range { start, end } } in &self.uncopied {
            let what = format!("{topic} partition {partition}: offsets {start} to {}", end - 1);
            add("warning: ", &format!("only {old} has {what}"));
            add("to save them: ", &self.export.line(topic, *partition, *start, Some(*end)));
        }
        self.all_warnings().iter().for_each(|it| add("warning: ", it));
        let label = if self.progress == FailbackStage::Done { "forced: " } else { "refused: " };
        self.obstacles.iter().for_each(|(_, why)| add(label, why));
        if let (Some(restart), Some(way)) = (self.consumer_restart(), &self.direction) {
            add("", &format!("the clients of {} keep running until the next cutover", way.from));
            add("expected at that cutover: ", &restart.text(&way.from, &way.to));
        }
        add("", &self.result().1);
        lines.join("\n")
    }

    pub fn json(&self) -> Value {
        let obstacles = self.obstacles.iter();
        let obstacles = obstacles.map(|(it, why)| json!({"kind": it.as_str(), "detail": why}));
        let uncopied = self.uncopied.iter().map(|Uncopied { topic, partition, offsets }| {
            let command = self.export.line(topic, *partition, offsets.start, Some(offsets.end));
            let topic = topic_json(topic);
            let first = offsets.start;
            let last = offsets.end - 1;
            json!({
                "topic": topic, "partition": partition, "first": first, "last": last,
                "export_command": command,
            })
        });
        let restart = self.consumer_restart().zip(self.direction.as_ref());
        json!({
            "source": self.source,
            "result": self.result().0,
            "dry_run": self.is_dry_run,
            "from": self.direction.as_ref().map(|it| &it.from),
            "to": self.direction.as_ref().map(|it| &it.to),
            "partitions": self.partitions,
            "deleted": self.deleted,
            "only_old_primary": uncopied.collect::<Vec<_>>(),
            "obstacles": obstacles.collect::<Vec<_>>(),
            "consumer_restart": restart.map(|(it, way)| it.json(&way.from, &way.to)),
            "warnings": self.all_warnings(),
            "failure": self.failure.as_ref().map(|(_, why)| why),
        })
    }
}
