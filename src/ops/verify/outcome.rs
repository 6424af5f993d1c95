//! The results of a verification, as text, as JSON and as an exit code.

use serde_json::{Value, json};

use super::compare::MessageTally;
use super::difference::MessageDifference;
use crate::batch::{Gap, Repeat, SourceKey, TopicName};
use crate::config::TopicPlan;
use crate::iggy_client::admin::SoleNode;
use crate::ops::clusters::ClusterNames;
use crate::ops::exit::Exit;
use crate::ops::text::utc;
use crate::statefile::FeedState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VerifyVerdict {
    /// At least one message was compared, and all are equal.
    Equal,
    NothingToCompare,
    /// Upstream was not read. The destination ends with the last copy, by its saved fingerprint.
    LastCopyIntact,
    /// No position is saved, and the destination has no message.
    NotStarted,
    /// No position is saved for the messages at the destination.
    NoState,
    UpstreamDeleted,
    Different(MessageDifference),
    /// A cluster could not be read.
    Failed(String),
}

impl VerifyVerdict {
    fn as_str(&self) -> &'static str {
        match self {
            VerifyVerdict::Equal => "equal",
            VerifyVerdict::NothingToCompare => "nothing_to_compare",
            VerifyVerdict::LastCopyIntact => "last_copy_intact",
            VerifyVerdict::NotStarted => "not_started",
            VerifyVerdict::NoState => "no_state",
            VerifyVerdict::UpstreamDeleted => "upstream_missing",
            VerifyVerdict::Different(_) => "different",
            VerifyVerdict::Failed(_) => "failed",
        }
    }

    pub fn exit(&self) -> Exit {
        match self {
            VerifyVerdict::Different(_) => Exit::Findings,
            VerifyVerdict::NoState => Exit::State,
            VerifyVerdict::Failed(_) => Exit::Peer,
            _ => Exit::Ok,
        }
    }

    /// `None` if the counts say everything.
    fn text(&self, clusters: &ClusterNames) -> Option<String> {
        let ClusterNames { from, to } = clusters;
        let why = match self {
            VerifyVerdict::Equal
            | VerifyVerdict::NothingToCompare
            | VerifyVerdict::LastCopyIntact => return None,
            VerifyVerdict::Different(it) => {
                return Some(format!("different: {}", it.text(clusters)));
            }
            VerifyVerdict::NotStarted => "its copy has not begun".to_owned(),
            VerifyVerdict::NoState => {
                format!("{to} has messages and no position is saved; run `tidegate state rebuild`")
            }
            VerifyVerdict::UpstreamDeleted => format!(
                "{from} has no such topic; if its name is mistyped, the real topic is not copied"
            ),
            VerifyVerdict::Failed(why) => why.clone(),
        };
        Some(format!("not compared: {why}"))
    }
}

/// The result for one partition, or for a topic whose partitions are unknown.
#[derive(Clone, Debug)]
pub(crate) struct VerifyOutcome {
    pub topic: TopicPlan,
    pub partition: Option<u32>,
    pub position: Option<u64>,
    pub verdict: VerifyVerdict,
    pub tally: MessageTally,
    pub gaps: Vec<Gap>,
    pub repeats: Vec<Repeat>,
}

impl VerifyOutcome {
    pub fn new(topic: &TopicPlan, partition: Option<u32>, verdict: VerifyVerdict) -> VerifyOutcome {
        let topic = topic.clone();
        let (tally, gaps, repeats) = Default::default();
        VerifyOutcome { topic, partition, position: None, verdict, tally, gaps, repeats }
    }

    pub fn of_entry(entry: &FeedState, verdict: VerifyVerdict) -> VerifyOutcome {
        let FeedState { upstream, downstream, gaps, repeats, .. } = entry.clone();
        let new =
            VerifyOutcome::new(&TopicPlan { upstream, downstream }, Some(entry.partition), verdict);
        VerifyOutcome { position: Some(entry.position), gaps, repeats, ..new }
    }

    /// Whether upstream lacks the topic, and no position shows that it has ever had it.
    pub fn is_unknown(&self) -> bool {
        self.verdict == VerifyVerdict::UpstreamDeleted && self.position.is_none()
    }

    pub fn name(&self) -> String {
        let partition = self.partition.map(|it| format!(" partition {it}")).unwrap_or_default();
        format!("{}{partition}", self.topic.upstream)
    }

    /// One line for each gap record and each repeat record. `from` is the name of upstream.
    pub fn records(&self, from: &str) -> Vec<String> {
        let gaps = self.gaps.iter().map(|it| ("gap", it.first, it.last, it.found_at));
        let repeats = self.repeats.iter().map(|it| ("repeat", it.first, it.last, it.found_at));
        let lines = gaps.chain(repeats).map(|(kind, first, last, at)| {
            let name = self.name();
            let time = utc(at);
            format!("{name}: {kind}: offsets {first} to {last} on {from}, recorded {time}")
        });
        lines.collect()
    }

    pub fn json(&self) -> Value {
        let range = |first, last, at| json!({"first": first, "last": last, "found_at_us": at});
        let gaps = self.gaps.iter().map(|it| range(it.first, it.last, it.found_at));
        let repeats = self.repeats.iter().map(|it| range(it.first, it.last, it.found_at));
        let (difference, error) = match &self.verdict {
            VerifyVerdict::Different(difference) => (Some(difference), None),
            VerifyVerdict::Failed(why) => (None, Some(why)),
            _ => (None, None),
        };
        json!({
            "upstream": topic_json(&self.topic.upstream),
            "downstream": topic_json(&self.topic.downstream),
            "partition": self.partition,
            "position": self.position,
            "result": self.verdict.as_str(),
            "messages": self.tally,
            "difference": difference,
            "error": error,
            "gaps": gaps.collect::<Vec<_>>(),
            "repeats": repeats.collect::<Vec<_>>(),
        })
    }
}

pub(crate) fn topic_json(name: &TopicName) -> Value {
    json!({"stream": *name.stream, "topic": *name.topic})
}

/// The results of one source.
#[derive(Debug, Default)]
pub(crate) struct Verified {
    pub source: SourceKey,
    /// Only the outcomes use these names, so a source without outcomes may lack them.
    pub clusters: ClusterNames,
    pub outcomes: Vec<VerifyOutcome>,
    /// Why all or a part of the source was not verified, with the exit code that follows.
    pub problems: Vec<(Exit, String)>,
    /// The messages of the matching topics that the mirror refuses to copy.
    pub refused_messages: u64,
    /// The messages that the mirror has seen and upstream no longer shows, until they are copied or
    /// reported as lost.
    pub doubted_messages: u64,
    pub sole_nodes: Vec<SoleNode>,
}

/// A difference comes first, because it is certain whatever else could not be read.
pub(crate) fn worst(exits: impl Iterator<Item = Exit>) -> Exit {
    let exits: Vec<Exit> = exits.collect();
    let mut order = [Exit::Findings, Exit::Usage, Exit::State, Exit::Peer].into_iter();
    order.find(|exit| exits.contains(exit)).unwrap_or(Exit::Ok)
}

/// The result in one word.
pub(crate) fn result(exit: Exit, tally: MessageTally) -> &'static str {
    match exit {
        Exit::Ok if tally.compared > 0 => "equal",
        Exit::Ok => "nothing_to_compare",
        Exit::Findings => "different",
        _ => "incomplete",
    }
}

impl Verified {
    pub fn refused(source: &SourceKey, exit: Exit, why: String) -> Verified {
        Verified { source: source.clone(), problems: vec![(exit, why)], ..Verified::default() }
    }

    pub fn exit(&self) -> Exit {
        let outcomes = self.outcomes.iter().map(|outcome| outcome.verdict.exit());
        worst(outcomes.chain(self.problems.iter().map(|(exit, _)| *exit)))
    }

    pub fn tally(&self) -> MessageTally {
        let mut sum = MessageTally { left_out: self.refused_messages, ..MessageTally::default() };
        self.outcomes.iter().for_each(|outcome| sum += outcome.tally);
        sum
    }

    /// Everything but the counts. Partitions that failed for one cause share a line.
    pub fn details(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.problems.iter().map(|(_, why)| why.clone()).collect();
        let is_same_failure = |a: &VerifyOutcome, b: &VerifyOutcome| {
            matches!(a.verdict, VerifyVerdict::Failed(_)) && a.verdict == b.verdict
        };
        for group in self.outcomes.chunk_by(is_same_failure) {
            let Some(text) = group[0].verdict.text(&self.clusters) else { continue };
            // A topic whose partitions are named does not count once more.
            let topics = group.chunk_by(|a, b| a.topic == b.topic);
            let named: Vec<&VerifyOutcome> = topics
                .flat_map(|all| all.iter().filter(|it| it.partition.is_some() || all.len() == 1))
                .collect();
            let first = named.first().copied().unwrap_or(&group[0]).name();
            lines.push(match named.len().saturating_sub(1) {
                0 => format!("{first}: {text}"),
                more => format!("{first} and {more} more: {text}"),
            });
        }
        lines.extend(self.outcomes.iter().flat_map(|outcome| outcome.records(&self.clusters.from)));
        lines
    }

    /// Whether every message that upstream holds was compared, and is equal, and none is in doubt.
    pub fn is_complete(&self) -> bool {
        self.exit() == Exit::Ok
            && self.doubted_messages == 0
            && self.intact() == 0
            && self.tally().left_out == 0
    }

    fn intact(&self) -> usize {
        self.outcomes.iter().filter(|it| it.verdict == VerifyVerdict::LastCopyIntact).count()
    }

    fn result(&self) -> &'static str {
        match self.exit() {
            Exit::Ok if self.intact() > 0 => "not_compared",
            exit => result(exit, self.tally()),
        }
    }

    pub fn summary(&self) -> String {
        let tally = self.tally();
        let result = self.result().replace('_', " ");
        let from = &self.clusters.from;
        if let intact @ 1.. = self.intact() {
            return format!(
                "{result}: {from} was not read; {intact} of {} partitions end with their last \
                 saved copy",
                self.outcomes.len()
            );
        }
        let partitions = self.outcomes.iter().filter(|it| it.tally.compared > 0).count();
        let is_partial = tally.left_out > 0 && self.exit() == Exit::Ok;
        let result =
            if is_partial && tally.compared > 0 { "the compared part is equal" } else { &result };
        let mut text =
            format!("{result}: {} messages compared in {partitions} partitions", tally.compared);
        for (count, what) in [
            (tally.not_yet_copied, "not yet copied"),
            (tally.expired, "expired"),
            (tally.sampled_out, "sampled out"),
            (tally.before_since, "older than the compared range"),
            (tally.before_start, "before the start of the saved copy"),
            (self.doubted_messages, "seen by the mirror and missing upstream"),
        ] {
            text.extend((count > 0).then(|| format!(", {count} {what}")));
        }
        if is_partial {
            text += &format!("; {from} holds {} messages that were not compared", tally.left_out);
        }
        text
    }

    pub fn text(&self) -> String {
        let mut lines = self.details();
        lines.extend(self.sole_nodes.iter().map(|node| format!("warning: {}", node.text())));
        lines.extend((!self.outcomes.is_empty()).then(|| self.summary()));
        let line = |line: &String| format!("{}: {}", self.source, line.replace('\n', "\\n"));
        lines.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    pub fn json(&self) -> Value {
        let is_skipped = self.outcomes.is_empty() && !self.problems.is_empty();
        json!({
            "source": *self.source,
            "result": if is_skipped { "not_verified" } else { self.result() },
            "complete": !is_skipped && self.is_complete(),
            "messages": self.tally(),
            "problems": self.problems.iter().map(|(_, why)| why).collect::<Vec<_>>(),
            "sole_nodes": self.sole_nodes,
            "partitions": self.outcomes.iter().map(VerifyOutcome::json).collect::<Vec<_>>(),
        })
    }
}
