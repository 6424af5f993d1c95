//! Works out what a start would do with each topic of a mirror, for `tidegate plan`. It only reads.

use std::collections::BTreeMap;

use serde::Serialize;

use super::inventory::{Inventory, SavedPositions, TopicLookup, by_topic};
use super::selection::Selected;
use super::{expanded, saved_of, validate};
use crate::batch::TopicName;
use crate::config::{
    Config, MirrorPlan, OnDestinationLost, OnHistoryChanged, OnMissingUpstream, Partitions,
    TopicPlan,
};
use crate::control::mirror::provision::options::{Difference, differences};
use crate::control::mirror::provision::preview::{Preview, Start};
use crate::iggy_client::admin::{AdminClient, AdminError, try_side_by_side};
use crate::iggy_wire::TopicInfo;
use crate::iggy_wire::error::READ_ONLY_REASON;
use crate::ops::clusters::MirrorClusters;
use crate::ops::exit::Exit;
use crate::ops::finding::Finding;
use crate::statefile::{FeedState, StateFiles};

/// What happens to a destination topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TopicAction {
    /// `check` has a finding that stops or delays the copy.
    Blocked,
    Create,
    Grow,
    Keep,
}

#[derive(Debug, Serialize)]
pub(crate) struct OptionOutlook {
    pub key: &'static str,
    pub upstream: String,
    pub destination: String,
    /// The mirror gives the destination upstream's value.
    pub changed: bool,
}

#[derive(Debug)]
pub(crate) struct TopicDryRun {
    pub name: TopicPlan,
    pub action: TopicAction,
    pub problem: Option<String>,
    /// The partitions that are created or added.
    pub new_partitions: u32,
    pub options: Vec<OptionOutlook>,
    pub has_expiry: bool,
    /// Whether the upstream topic is larger than its size limit, which the copy would enforce.
    pub exceeds_size_limit: bool,
    /// The size of the upstream topic.
    pub stored_bytes: u64,
    /// The messages to copy.
    pub messages: u64,
    /// An estimate from the topic's mean message size.
    pub bytes: u64,
}

#[derive(Debug)]
pub(crate) struct MirrorDryRun {
    pub selected: Selected,
    pub topics: Vec<TopicDryRun>,
}

/// Asks the clusters about one mirror. `running`: a daemon holds the state `files`.
pub(crate) async fn ask(
    config: &Config,
    clusters: &MirrorClusters,
    listed: &MirrorPlan,
    files: &StateFiles,
    running: bool,
) -> Result<MirrorDryRun, (Exit, String)> {
    let local = |error: std::io::Error| (Exit::Findings, format!("cannot connect: {error}"));
    let peer = |why: String| (Exit::Peer, format!("source {}: {why}", listed.key));
    let Some(saved) = saved_of(listed, files) else {
        let why = "a state file is unreadable; `tidegate check` says what to do";
        return Err((Exit::State, format!("source {}: {why}", listed.key)));
    };
    let selected = Selected::ask(config, listed, clusters).await;
    selected.failure.as_ref().map_or(Ok(()), |error| Err(peer(error.to_string())))?;
    let alone = Config { routed: Vec::new(), ..expanded(config, std::slice::from_ref(&selected)) };
    let positions = SavedPositions { mirrors: vec![Some(saved.clone())], ..Default::default() };
    let inventory = Inventory::take(&alone, positions).await.map_err(local)?;
    if let Some(finding) = validate::clusters(&inventory).iter().find(|it| it.class.is_wrong()) {
        return Err(peer(format!("{}: {}", finding.subject, finding.seen)));
    }
    if inventory.reached(&listed.to.key).is_some_and(|answers| answers.is_read_only) {
        return Err(peer(format!("cluster {}: {READ_ONLY_REASON}", listed.to.key)));
    }
    let plan = &selected.plan;
    let control = files.control(&plan.key).without_superseded(&saved);
    let mut preview = Preview::new(plan, &saved, &control);
    let by_topic = by_topic(&saved);
    let mirror = validate::MirrorFacts { inventory: &inventory, control: &control, running };
    let facts = DryRunInput { plan, mirror };
    let mut topics = Vec::new();
    for name in &plan.topics {
        let entries = by_topic.get(&(&name.upstream, &name.downstream));
        let entries = entries.map_or(&[][..], Vec::as_slice);
        let is_discovered = !listed.topics.contains(name);
        let syncs = listed.sync_topic_options.unwrap_or(is_discovered);
        let topic = facts.dry_run(name, entries, syncs);
        let info = facts.found(&plan.from.key, &name.upstream);
        let info = info.filter(|_| topic.action != TopicAction::Blocked);
        let starts = match info.filter(|_| !facts.starts_over(name, entries)) {
            Some(info) => preview.starts(name, is_discovered, entries, info),
            None => BTreeMap::new(),
        };
        topics.push((topic, info, starts));
    }
    let topics = try_side_by_side(topics, async |(mut topic, info, starts)| {
        if let Some(info) = info {
            topic.messages = uncopied(&clusters.up, &topic.name.upstream, info, &starts).await?;
            topic.bytes = size(info, topic.messages);
        }
        Ok(topic)
    });
    let topics = topics.await.map_err(|error| peer(error.to_string()))?;
    Ok(MirrorDryRun { selected, topics })
}

struct DryRunInput<'a> {
    plan: &'a MirrorPlan,
    mirror: validate::MirrorFacts<'a>,
}

impl<'a> DryRunInput<'a> {
    fn found(&self, cluster: &str, name: &TopicName) -> Option<&'a TopicInfo> {
        match self.mirror.inventory.reached(cluster)?.topics.get(name)? {
            TopicLookup::Found(info) => Some(info),
            _ => None,
        }
    }

    fn sides(&self, name: &TopicPlan) -> (Option<&'a TopicInfo>, Option<&'a TopicInfo>) {
        let (from, to) = (&self.plan.from.key, &self.plan.to.key);
        (self.found(from, &name.upstream), self.found(to, &name.downstream))
    }

    /// Whether a policy copies everything again, because a topic is not the saved one.
    fn starts_over(&self, name: &TopicPlan, entries: &[&FeedState]) -> bool {
        let ((Some(up), down), Some(entry)) = (self.sides(name), entries.first()) else {
            return false;
        };
        let is_replaced = entry.upstream_created_at != up.created_at;
        let is_lost = down.is_none_or(|it| {
            let is_purged = it.is_unwritten() && entries.iter().any(|it| it.counters.messages > 1);
            it.created_at != entry.downstream_created_at || is_purged
        });
        let restarts = self.plan.on_history_changed != OnHistoryChanged::Fail;
        let refills = self.plan.on_destination_lost == OnDestinationLost::Refill;
        let is_allowed = (restarts || !is_replaced) && (refills || !is_lost);
        (is_replaced || is_lost) && is_allowed && !entry.is_reversed(up.created_at)
    }

    /// Everything but the amounts.
    fn dry_run(&self, name: &TopicPlan, entries: &[&'a FeedState], syncs: bool) -> TopicDryRun {
        let mut findings: Vec<Finding> = Vec::new();
        validate::topic(self.plan, name, Some(entries.to_vec()), self.mirror, &mut findings);
        let problem = findings.into_iter().find(|it| it.class.is_wrong());
        let problem = problem.filter(|_| !self.starts_over(name, entries)).map(|it| {
            let topic = it.subject.split_once(": ").map_or("", |(_, topic)| topic);
            format!("{topic} {}", it.seen)
        });
        let (up, down) = self.sides(name);
        let creates_upstream = self.plan.on_missing_upstream == OnMissingUpstream::Create;
        let wanted = up.map_or(u32::from(creates_upstream), |it| it.partitions_count);
        let (action, new_partitions) = match down.map(|it| it.partitions_count) {
            _ if problem.is_some() => (TopicAction::Blocked, 0),
            None => (TopicAction::Create, wanted),
            Some(have) if have < wanted && self.plan.partitions == Partitions::Preserve => {
                (TopicAction::Grow, wanted - have)
            }
            Some(_) => (TopicAction::Keep, 0),
        };
        let found = up.zip(down).map(|(up, down)| differences(up, down)).unwrap_or_default();
        let option = |it: &Difference| OptionOutlook {
            key: it.key,
            upstream: it.readable(&it.upstream),
            destination: it.readable(&it.destination),
            changed: it.why_kept(self.plan, syncs).is_none() && problem.is_none(),
        };
        let options = found.iter().map(option).collect();
        TopicDryRun {
            name: name.clone(),
            action,
            problem,
            new_partitions,
            options,
            has_expiry: up.is_some_and(|it| !matches!(it.message_expiry, 0 | u64::MAX)),
            exceeds_size_limit: up.is_some_and(|it| it.max_size != 0 && it.size > it.max_size),
            stored_bytes: up.map_or(0, |it| it.size),
            messages: 0,
            bytes: 0,
        }
    }
}

/// The stored messages from each partition's start on. One without a start counts in full.
async fn uncopied(
    up: &AdminClient,
    name: &TopicName,
    info: &TopicInfo,
    starts: &BTreeMap<u32, Start>,
) -> Result<u64, AdminError> {
    let counts = try_side_by_side(&info.partitions, async |row| {
        let start = match starts.get(&row.id) {
            None => 0,
            Some(Start::Offset(offset)) => *offset,
            Some(Start::Time(time)) => {
                let first = up.partition_at_any_node(name, row.id).first_since(*time).await;
                let named = |AdminError { cluster, cause }| {
                    AdminError::unavailable(&cluster, format!("reading {name}: {cause}"))
                };
                first.map_err(named)?.unwrap_or(row.end())
            }
        };
        Ok(row.end().saturating_sub(start).min(row.messages_count))
    });
    Ok(counts.await?.into_iter().fold(0, u64::saturating_add))
}

fn size(info: &TopicInfo, messages: u64) -> u64 {
    let bytes = u128::from(info.size) * u128::from(messages);
    u64::try_from(bytes / u128::from(info.messages_count.max(1))).unwrap_or(u64::MAX)
}
