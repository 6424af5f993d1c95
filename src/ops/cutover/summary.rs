//! Collects what a cutover has found and done, and renders it as text or JSON: the obstacles, the
//! missing messages, the stopped partitions, and the last sync of consumer offsets.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::CommandFailure;
use super::inventory::UpstreamInventory;
use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::control::mirror::offsets::Report;
use crate::daemon::left_out::LeftOut;
use crate::iggy_client::admin::SoleNode;
use crate::ops::consumer_restart::ConsumerRestart;
use crate::ops::exit::Exit;
use crate::ops::tail::export::ExportCommand;
use crate::ops::verify::outcome::{Verified, VerifyVerdict, topic_json};
use crate::statefile::FeedState;
use crate::statefile::control::ControlState;
use crate::status::failover::LossReport;
use crate::status::losses::{Loss, partition_subject};
use crate::status::readiness::{ConcernKind, CutoverReadiness};
use crate::status::reason;
use crate::time::UnixMicros;

/// The most names in one line.
const MOST_NAMED: usize = 3;

/// A reason to refuse, which `--force` overrides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CutoverObstacle {
    UpstreamUnreachable,
    UpstreamGrows,
    Behind,
    TopicsRefused,
    TopicsMissing,
    Tails,
}

impl CutoverObstacle {
    fn as_str(self) -> &'static str {
        match self {
            CutoverObstacle::UpstreamUnreachable => "upstream_unreachable",
            CutoverObstacle::UpstreamGrows => "upstream_grows",
            CutoverObstacle::Behind => "behind",
            CutoverObstacle::TopicsRefused => "topics_refused",
            CutoverObstacle::TopicsMissing => "topics_missing",
            CutoverObstacle::Tails => "tails",
        }
    }
}

/// Upstream offsets from `from` up to `to` that the destination is not known to have.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Missing {
    pub topic: TopicName,
    pub partition: u32,
    /// `None` if no position in upstream's present log is saved.
    pub from: Option<u64>,
    /// `None` if upstream's end is unknown.
    pub to: Option<u64>,
}

impl Missing {
    pub(super) fn of_inventory(inventory: &UpstreamInventory) -> Vec<Missing> {
        let open = inventory.partitions.iter().filter(|(_, it)| it.position < Some(it.end));
        let missing = open.map(|((topic, partition), it)| Missing {
            topic: topic.clone(),
            partition: *partition,
            from: it.position,
            to: Some(it.end),
        });
        missing.collect()
    }

    /// From the last ends that a daemon has seen. `source` is an object of its status.
    pub fn of_status(source: &Value) -> Vec<Missing> {
        let feeds = source["feeds"].as_array().into_iter().flatten();
        let missing = feeds.filter_map(|feed| {
            let name = |part: &str| feed["upstream"][part].as_str();
            Some(Missing {
                topic: TopicName::new(name("stream")?, name("topic")?),
                partition: u32::try_from(feed["partition"].as_u64()?).ok()?,
                from: feed["position"].as_u64(),
                to: feed["upstream_end"].as_u64(),
            })
        });
        missing.filter(|it| it.to.is_none() || it.from < it.to).collect()
    }

    /// Adds what some of upstream's nodes show. They may lag, so no known range gets shorter.
    pub(super) fn add_lower_bounds(all: &mut Vec<Missing>, remaining: &UpstreamInventory) {
        let key = |it: &Missing| (it.topic.clone(), it.partition);
        let shown = Missing::of_inventory(remaining).into_iter();
        let mut shown: BTreeMap<_, _> = shown.map(|it| (key(&it), it)).collect();
        for known in all.iter_mut() {
            known.to = known.to.max(shown.remove(&key(known)).and_then(|it| it.to));
        }
        all.extend(shown.into_values());
    }

    /// What a forced cutover loses by leaving these messages on `cluster`, unless there are none.
    pub(super) fn loss(&self, cluster: &str, now: UnixMicros) -> Option<Loss> {
        let cause = format!("a forced cutover did not copy {}", self.text(cluster));
        let loss = match (self.from, self.to) {
            (_, Some(0)) => return None,
            (Some(from), Some(to)) => {
                let subject = partition_subject(&self.topic, self.partition);
                Loss::new("stranded", &subject, to.saturating_sub(from), &cause, now)
            }
            _ => Loss::suspected("possibly_stranded", &cause, now),
        };
        Some(Loss { stranded_on: Some(cluster.to_owned()), ..loss })
    }

    /// `cluster` is the name of upstream.
    pub fn text(&self, cluster: &str) -> String {
        let what = match (self.from, self.to) {
            (Some(from), Some(to)) => format!("offsets {from} to {} on {cluster}", to - 1),
            (Some(from), None) => format!("whatever {cluster} had from offset {from} on"),
            (None, _) => {
                format!("everything, because no position in its log on {cluster} is saved")
            }
        };
        format!("{} partition {}: {what}", self.topic, self.partition)
    }

    fn json(&self, export_command: &str) -> Value {
        let Missing { topic, partition, from, to } = self;
        json!({
            "upstream": topic_json(topic), "partition": partition, "position": from,
            "upstream_end": to, "export_command": export_command,
        })
    }
}

/// The first few of `names`, and how many follow.
pub(crate) fn few(names: &[String]) -> String {
    let shown = names[..names.len().min(MOST_NAMED)].join("; ");
    match names.len().saturating_sub(MOST_NAMED) {
        0 => shown,
        more => format!("{shown}; and {more} more"),
    }
}

#[derive(Debug, Default)]
pub(crate) struct CutoverSummary {
    /// The names of the upstream and the destination cluster.
    pub from: String,
    pub to: String,
    /// Whether the copy is known to have no gaps.
    pub is_gapless: bool,
    pub is_dry_run: bool,
    pub is_forced: bool,
    /// Those of `--topic`.
    pub topics: Vec<String>,
    /// The marker is durable.
    pub is_cut_over: bool,
    /// With the exit code of a refusal, and what was seen and what to do.
    pub obstacles: BTreeMap<CutoverObstacle, (Exit, String)>,
    pub(super) stops: Stops,
    pub missing: Vec<Missing>,
    /// Saves the missing messages from the upstream cluster.
    pub export: ExportCommand,
    /// The topics that are not copied, and that `missing` therefore lacks.
    pub left_out: Vec<LeftOut>,
    /// Whether topics are left out because they were cut over singly.
    pub has_earlier_cutovers: bool,
    /// Whether the source has `exclude`.
    pub has_exclusions: bool,
    /// Whether a saved copy begins above upstream offset 0. This is set only without upstream,
    /// which can otherwise tell whether it has older messages.
    pub starts_late: bool,
    /// The time up to which `missing` is complete.
    pub upstream_seen_at: Option<String>,
    /// What the daemon reports that a failover would lose. Only a dry run asks for it.
    pub failover_loss: Option<LossReport>,
    /// What cannot be known, and what the operator should do next.
    pub warnings: Vec<String>,
    pub sole_nodes: Vec<SoleNode>,
    pub tails: Option<Verified>,
    pub(super) offsets: Option<LastOffsetSync>,
    /// Its obstacles and warnings follow those above.
    pub readiness: CutoverReadiness,
    /// The topics whose marks were removed, or would be.
    pub marked: Option<usize>,
    /// The saved state of the partitions. If that cannot be read, `is_gapless` is false.
    pub copies: Vec<FeedState>,
    /// What ended the command early.
    pub failure: Option<CommandFailure>,
}

impl CutoverSummary {
    pub fn is_refused(&self) -> bool {
        !self.is_forced && self.all_obstacles().next().is_some()
    }

    /// The kind, the exit code and the detail of each obstacle.
    pub fn all_obstacles(&self) -> impl Iterator<Item = (String, Exit, &str)> {
        let own =
            self.obstacles.iter().map(|(it, (exit, why))| (it.as_str().into(), *exit, &**why));
        own.chain(self.readiness.obstacles.iter().map(|it| {
            let is_peer = [ConcernKind::Offsets, ConcernKind::CheckFailed].contains(&it.kind);
            (it.kind.to_string(), if is_peer { Exit::Peer } else { Exit::Findings }, &*it.detail)
        }))
    }

    pub fn all_warnings(&self) -> Vec<String> {
        let shared = self.readiness.warnings.iter().map(|it| it.detail.clone());
        self.own_warnings().chain(shared).collect()
    }

    /// The warnings that are no differences between the clusters.
    pub fn own_warnings(&self) -> impl Iterator<Item = String> {
        let in_use = self.offsets.iter().flat_map(|offsets| offsets.warnings(&self.from));
        let sole_nodes = self.sole_nodes.iter().map(SoleNode::text);
        self.warnings.iter().cloned().chain(sole_nodes).chain(in_use)
    }

    /// How many consumer groups have their offsets at the destination, if this run has synced them.
    pub fn synced_groups(&self) -> Option<usize> {
        Some(self.offsets.as_ref()?.0.counts().synced as usize)
    }

    pub fn exit(&self) -> Exit {
        let refusal = self.all_obstacles().next().filter(|_| self.is_refused()).map(|it| it.1);
        self.failure.as_ref().map(|(exit, _)| *exit).or(refusal).unwrap_or(Exit::Ok)
    }

    /// The result as a code, and in words.
    fn result(&self) -> (&'static str, &'static str) {
        match (self.is_cut_over, self.failure.is_some()) {
            (true, true) => ("incomplete", "stopped for good; run this command again to finish"),
            (false, true) => ("failed", "not cut over"),
            (true, false) => ("cut_over", "cut over; move the clients to "),
            _ if self.is_refused() => ("refused", "not cut over; --force accepts what is listed"),
            _ => ("ready", "ready to cut over; nothing was changed"),
        }
    }

    /// What the destination may lack although the positions have reached upstream's ends.
    fn exceptions(&self) -> String {
        let has = |obstacle| self.obstacles.contains_key(&obstacle);
        let starts_late =
            self.starts_late || self.tails.as_ref().is_some_and(|it| it.tally().before_start > 0);
        let is_shorter = self.offsets.as_ref().is_some_and(|it| it.0.has_shorter_copy);
        let older = format!("older messages that {} does not hold", self.to);
        let all = [
            (!self.is_gapless, "gaps"),
            (starts_late, "offsets before the start of the saved copy"),
            (is_shorter && !starts_late, older.as_str()),
            (!self.left_out.is_empty(), "the topics that are left out"),
            (self.names_missing_topic(), "any topic whose name is mistyped in include"),
            (self.has_earlier_cutovers, "the topics that were cut over before"),
            (self.has_exclusions, "the topics that exclude matches"),
            (!self.stops.0.is_empty(), "the effects of the stops"),
            (has(CutoverObstacle::Tails), "the findings of the tail comparison"),
        ];
        let named = all.into_iter().filter_map(|(applies, what)| applies.then_some(what));
        named.collect::<Vec<_>>().join(" and ")
    }

    /// Whether upstream lacks a topic that it should have, so that nothing shows what it held.
    fn names_missing_topic(&self) -> bool {
        let mut compared = self.tails.iter().flat_map(|tails| &tails.outcomes);
        self.obstacles.contains_key(&CutoverObstacle::TopicsMissing)
            || compared.any(|outcome| matches!(outcome.verdict, VerifyVerdict::UpstreamDeleted))
    }

    /// Whether upstream may have messages beyond the ends that were seen last.
    fn may_have_grown(&self) -> bool {
        let obstacles = [CutoverObstacle::UpstreamUnreachable, CutoverObstacle::UpstreamGrows];
        obstacles.iter().any(|obstacle| self.obstacles.contains_key(obstacle))
    }

    /// `None` after a failure, because the clients must not move then.
    fn consumer_restart(&self) -> Option<ConsumerRestart> {
        // A partition that has never had a message lacks nothing.
        let is_complete = self.missing.iter().all(|range| range.to == Some(0))
            && self.left_out.is_empty()
            && self.stops.0.is_empty()
            && self.is_gapless
            && self.tails.is_some()
            && !self.names_missing_topic()
            && self.upstream_seen_at.is_some()
            && !self.may_have_grown()
            && !self.obstacles.contains_key(&CutoverObstacle::Tails);
        self.failure.is_none().then(|| ConsumerRestart::of(&self.copies, is_complete))
    }

    /// The command that saves the missing messages, with any that upstream has accepted since.
    fn export_command(&self, missing: &Missing) -> String {
        let end = missing.to.filter(|_| !self.may_have_grown());
        self.export.line(&missing.topic, missing.partition, missing.from.unwrap_or(0), end)
    }

    fn missing_counts(&self) -> impl Iterator<Item = Option<u64>> {
        self.missing.iter().map(|part| Some(part.to?.saturating_sub(part.from?)))
    }

    fn known_missing(&self) -> u64 {
        self.missing_counts().flatten().fold(0, u64::saturating_add)
    }

    /// The daemon's estimate of a failover's loss, which must not be below what was counted here.
    fn estimated_loss(&self) -> Option<LossReport> {
        let mut loss = self.failover_loss?;
        let estimate = loss.failover_loss_messages;
        loss.failover_loss_messages = estimate.map(|count| count.max(self.known_missing()));
        Some(loss)
    }

    /// The sum of `missing`, unless it is empty.
    fn total_loss(&self) -> Option<String> {
        let known = self.known_missing();
        let is_exact = !self.may_have_grown() && self.missing_counts().all(|it| it.is_some());
        let least = if is_exact { "" } else { "at least " };
        match known {
            _ if self.missing.is_empty() => None,
            0 => Some(format!("an unknown number of messages exist only on {}", self.from)),
            1 => Some(format!("{least}1 message exists only on {}", self.from)),
            _ => Some(format!("{least}{known} messages exist only on {}", self.from)),
        }
    }

    /// What the destination has of all that upstream had at the time `at`.
    fn coverage(&self, at: &str) -> String {
        let rest = if self.missing.is_empty() { "everything" } else { "everything else" };
        let has = format!("{} has {rest} that {} had at {at}", self.to, self.from);
        match self.exceptions() {
            except if except.is_empty() => has,
            except => format!("apart from {except}, {has}"),
        }
    }

    pub fn text(&self, source: &str) -> String {
        let mut lines: Vec<String> = Vec::new();
        let mut add = |label: &str, text: &str| {
            lines.push(format!("{source}: {label}{}", text.replace('\n', "\\n")));
        };
        // Stops and readiness entries come from the daemon's code, which speaks of the roles.
        let CutoverReadiness { obstacles, warnings, .. } = &self.readiness;
        if !(self.stops.0.is_empty() && obstacles.is_empty() && warnings.is_empty()) {
            add("", &format!("upstream is {}, and the destination is {}", self.from, self.to));
        }
        self.stops.lines().for_each(|it| add("stopped: ", &it));
        self.missing.iter().for_each(|it| add("not copied: ", &it.text(&self.from)));
        for missing in self.missing.iter().filter(|_| self.is_forced) {
            add("to save them: ", &self.export_command(missing));
        }
        self.left_out.iter().for_each(|entry| add("left out: ", &entry.text()));
        self.total_loss().iter().for_each(|total| add("", total));
        self.upstream_seen_at.iter().for_each(|at| add("", &self.coverage(at)));
        self.estimated_loss().iter().for_each(|loss| add("", &loss.text()));
        if let Some(tails) = &self.tails {
            tails.details().iter().chain([&tails.summary()]).for_each(|it| add("tails: ", it));
        }
        let verb = if self.is_dry_run { "would be" } else { "were" };
        if let Some(offsets) = &self.offsets {
            add("", &format!("the offsets of {} {verb} synced", offsets.text()));
            let label = if self.is_dry_run { "would rewind: " } else { "rewound: " };
            offsets.rewound().for_each(|it| add(label, &it));
        }
        if let Some(count) = self.marked {
            add("", &format!("the marks of {count} topics on {} {verb} removed", self.to));
        }
        self.all_warnings().iter().for_each(|it| add("warning: ", it));
        let label = if self.is_forced { "forced: " } else { "refused: " };
        self.all_obstacles().for_each(|(_, _, why)| add(label, why));
        if let Some(restart) = self.consumer_restart() {
            let label = if self.is_refused() { "with --force: " } else { "" };
            add(label, &restart.text(&self.from, &self.to));
        }
        let only = if self.topics.is_empty() { String::new() } else { few(&self.topics) + ": " };
        let target = if self.is_cut_over && self.failure.is_none() { &*self.to } else { "" };
        add(&only, &format!("{}{target}", self.result().1));
        lines.join("\n")
    }

    pub fn json(&self, source: &str) -> Value {
        let loss = self.estimated_loss().unwrap_or_default();
        let obstacles =
            self.all_obstacles().map(|(kind, _, why)| json!({"kind": kind, "detail": why}));
        let missing = self.missing.iter().map(|range| range.json(&self.export_command(range)));
        json!({
            "source": source,
            "topics": self.topics,
            "result": self.result().0,
            "dry_run": self.is_dry_run,
            "obstacles": obstacles.collect::<Vec<_>>(),
            "stopped": self.stops.json(),
            "missing": Vec::from_iter(missing),
            "left_out": self.left_out,
            "upstream_seen_at": self.upstream_seen_at,
            "sole_nodes": self.sole_nodes,
            "failover_loss_seconds": loss.failover_loss_seconds,
            "failover_loss_messages": loss.failover_loss_messages,
            "warnings": self.all_warnings(),
            "readiness": self.offsets.as_ref().map(|_| &self.readiness),
            "tails": self.tails.as_ref().map(Verified::json),
            "offsets": self.offsets.as_ref().map(LastOffsetSync::json),
            "consumer_restart": self.consumer_restart().map(|it| it.json(&self.from, &self.to)),
            "marked_topics": self.marked,
            "failure": self.failure.as_ref().map(|(_, why)| why),
        })
    }
}

#[derive(Debug)]
pub(super) struct LastOffsetSync(pub Report);

impl LastOffsetSync {
    /// The groups that are still in use upstream, and so may move on after the sync.
    pub fn warnings(&self, from: &str) -> Vec<String> {
        let in_use = self.0.groups.iter().filter(|it| it.is_in_use).map(|group| {
            let name = group.name();
            format!(
                "{name} still has members on {from}, and will repeat what they read from now on"
            )
        });
        in_use.collect()
    }

    pub fn text(&self) -> String {
        format!("{} of {} consumer groups", self.0.counts().synced, self.0.groups.len())
    }

    /// The groups that were moved back.
    pub fn rewound(&self) -> impl Iterator<Item = String> {
        let groups = self.0.groups.iter().filter(|it| it.moves.iter().any(|it| it.to < it.from));
        groups.map(ToString::to_string)
    }

    pub fn json(&self) -> Value {
        let counts = self.0.counts();
        json!({
            "groups_synced": counts.synced,
            "groups_behind": counts.behind,
            "groups_active": counts.active,
            "groups_ahead": counts.ahead,
            "groups_failed": counts.failed,
            "groups": self.0.groups.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "problems": self.0.problems,
        })
    }
}

/// What a daemon's status tells about the offsets once upstream is gone.
pub(super) fn last_sync(source: &Value) -> String {
    let offsets = &source["consumer_offsets"];
    let unsynced = ["groups_behind", "groups_active", "groups_ahead", "groups_failed"];
    let has_unsynced = unsynced.iter().any(|count| offsets[*count].as_u64() > Some(0));
    let when = match offsets["last_round"].as_str() {
        Some(time) if has_unsynced => {
            format!("were last synced at {time}, but not for every group")
        }
        Some(time) => format!("were last synced at {time}"),
        None => "were never synced, or not since the daemon's last start".to_owned(),
    };
    format!("consumer offsets {when}; consumers will repeat what they have read since")
}

/// The daemon's last readiness report, which cannot be renewed once upstream is gone.
pub(super) fn last_readiness(source: &Value) -> Vec<String> {
    let report = &source["readiness"];
    let Some(at) = report["checked_at"].as_str() else {
        return vec!["users, permissions and groups that are ahead cannot be compared".to_owned()];
    };
    let lists = ["obstacles", "warnings"].into_iter().filter_map(|it| report[it].as_array());
    // These two only repeat that upstream is gone, unless they are about particular groups.
    let is_news = |it: &&Value| {
        let outages = [json!(ConcernKind::Offsets), json!(ConcernKind::CheckFailed)];
        it["groups"].is_u64() || !outages.contains(&it["kind"])
    };
    let details = lists.flatten().filter(is_news).filter_map(|it| it["detail"].as_str());
    details.map(|detail| format!("as of {at}, {detail}")).collect()
}

/// The reason and the detail, by upstream topic and partition.
#[derive(Debug, Default)]
pub(super) struct Stops(BTreeMap<(TopicName, Option<u32>), (String, String)>);

impl Stops {
    /// Adds the saved stops of these topics.
    pub fn add_saved(&mut self, control: ControlState, topics: &BTreeSet<TopicPlan>) {
        for (((upstream, downstream), partition), stop) in control.stops {
            let topic = TopicPlan { upstream, downstream };
            if topics.contains(&topic) {
                self.0.insert((topic.upstream, partition), (stop.reason, stop.detail));
            }
        }
    }

    /// Adds those of a source's object in a daemon's status, which shows unsaved ones too.
    pub fn add_shown(&mut self, source: &Value) {
        for (list, name) in [("feeds", "upstream"), ("findings", "topic")] {
            let all = source[list].as_array().into_iter().flatten();
            self.0.extend(all.filter(|it| it["status"] == "Error").filter_map(|it| {
                let topic =
                    TopicName::new(it[name]["stream"].as_str()?, it[name]["topic"].as_str()?);
                let partition = it["partition"].as_u64().and_then(|id| u32::try_from(id).ok());
                let text = |key: &str| it[key].as_str().unwrap_or_default().to_owned();
                Some(((topic, partition), (text("reason"), text("detail"))))
            }));
        }
    }

    /// Makes each partition whose history has changed count as `missing` from its first offset. Its
    /// position and its last known end belong to a log that upstream no longer has.
    pub fn add_replaced_logs(&self, missing: &mut Vec<Missing>, entries: &[&FeedState]) {
        for FeedState { upstream: topic, partition, .. } in entries {
            let stop = |partition| self.0.get(&(topic.clone(), partition));
            let mut stops = stop(Some(*partition)).into_iter().chain(stop(None));
            if stops.any(|(code, _)| code == reason::HISTORY_CHANGED.code) {
                let topic = topic.clone();
                let partition = *partition;
                missing.retain(|it| (&it.topic, it.partition) != (&topic, partition));
                missing.push(Missing { topic, partition, from: None, to: None });
            }
        }
    }

    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|((topic, partition), (reason, detail))| {
            let partition = partition.map(|id| format!(" partition {id}")).unwrap_or_default();
            format!("{topic}{partition}: {reason}: {detail}")
        })
    }

    pub fn json(&self) -> Value {
        let each = self.0.iter().map(|((topic, partition), (reason, detail))| {
            let topic = topic_json(topic);
            json!({"upstream": topic, "partition": partition, "reason": reason, "detail": detail})
        });
        each.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_totals_the_loss_and_mentions_gaps_only_if_there_may_be_some() {
        let mut summary = CutoverSummary {
            from: "east".into(),
            to: "west".into(),
            is_gapless: true,
            upstream_seen_at: Some("noon".into()),
            ..CutoverSummary::default()
        };
        assert!(summary.text("dr").starts_with("dr: west has everything that east had at noon\n"));
        let missing =
            |from, to| Missing { topic: TopicName::new("s", "t"), partition: 0, from, to };
        summary.missing = vec![missing(Some(100), Some(105)), missing(Some(0), Some(2))];
        summary.is_gapless = false;
        let text = summary.text("dr");
        assert!(text.contains("dr: 7 messages exist only on east\n"), "{text}");
        assert!(text.contains("apart from gaps, west has everything else that"), "{text}");
        summary.missing.push(missing(Some(3), None));
        assert!(summary.text("dr").contains("dr: at least 7 messages exist only on east"));
        let failover_loss_seconds = Some(0.4);
        let failover_loss_messages = Some(3);
        summary.failover_loss = Some(LossReport { failover_loss_seconds, failover_loss_messages });
        assert!(summary.text("dr").contains("the last 0.4s, about 7 messages"));
    }

    #[test]
    fn an_export_has_no_last_offset_if_upstream_may_have_grown_since_it_was_seen() {
        let topic = TopicName::new("s", "t");
        let mut summary = CutoverSummary {
            is_forced: true,
            missing: vec![Missing { topic, partition: 0, from: Some(100), to: Some(107) }],
            ..CutoverSummary::default()
        };
        assert!(summary.text("dr").contains("--from-offset 100 --to-offset 106 --json"));
        summary.obstacles.insert(CutoverObstacle::UpstreamUnreachable, (Exit::Peer, String::new()));
        let text = summary.text("dr");
        assert!(text.contains("--from-offset 100 --json"), "{text}");
        assert!(text.contains("at least 7 messages exist only on"), "{text}");
    }
}
