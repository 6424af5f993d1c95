//! Lists the topics that a mirror with patterns selects, for the commands. It uses the daemon's own
//! discovery, so a command sees the same topics as a start would.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::clusters::MirrorClusters;
use super::old_copies;
use super::state::saved::SavedState;
use crate::batch::SourceKey;
use crate::config::selection::Selection;
use crate::config::{Config, MirrorPlan, TopicPlan};
pub(crate) use crate::control::mirror::discovery::Refusal;
use crate::control::mirror::discovery::{Destinations, Discovery};
use crate::control::mirror::provision::mark::{self, Origin};
use crate::iggy_client::admin::{AdminError, ClusterAdmin, or_refusal, try_side_by_side};
use crate::statefile::StateFiles;
use crate::statefile::held_topics::HeldTopics;
use crate::statefile::inspect::newest_feeds;
use crate::time::Now;

/// What a daemon that starts now would copy.
#[derive(Clone, Debug)]
pub(crate) struct DiscoveredTopics {
    /// The listed topics, followed by the matching ones that upstream has, by name.
    pub plan: MirrorPlan,
    /// The matching topics that are not copied.
    pub refused: Vec<Refusal>,
    /// The discovered topics with saved state that upstream no longer has.
    pub deleted: Vec<TopicPlan>,
    /// The matching topics that are skipped, because their messages came from the destination
    /// cluster. A topic with a saved position is never skipped.
    pub copies: Vec<(TopicPlan, Origin)>,
    /// The copies of deleted topics that a failback has left upstream, and that are not in use.
    pub leftovers: Vec<TopicPlan>,
    /// The entries of `exclude` that match no topic, each as a description and as advice.
    pub unmatched_exclusions: Vec<(String, String)>,
}

impl DiscoveredTopics {
    /// The deleted topics that need no comparison. If all topics have vanished, none counts,
    /// because upstream may be starting.
    pub fn routinely_deleted(&self) -> &[TopicPlan] {
        if self.plan.topics.is_empty() { &[] } else { &self.deleted }
    }
}

/// Lists upstream once, unless the source has no patterns. Fails if a list is missing.
pub(crate) async fn discover(
    config: &Config,
    plan: &MirrorPlan,
    clusters: &MirrorClusters,
) -> Result<DiscoveredTopics, AdminError> {
    let mut topics = DiscoveredTopics {
        plan: plan.clone(),
        refused: Vec::new(),
        deleted: Vec::new(),
        copies: Vec::new(),
        leftovers: Vec::new(),
        unmatched_exclusions: Vec::new(),
    };
    // Saved topics only decide who wins at a limit or in a conflict, so they may be missing.
    let files = SavedState::read(config).unwrap_or_default().files;
    let Some((mut discovery, mut destinations)) = resume(config, plan, &files) else {
        return Ok(topics);
    };
    let now = Now::default();
    if let Some(listing) = discovery.poll_listing(now) {
        discovery.handle_listed(now, listing.refresh(&clusters.up).await);
        discovery.poll_changes(now, &mut destinations);
    }
    let failure = discovery.failure().map(|it| &it.detail);
    if let Some(why) = failure.or(discovery.problems().first().map(|(_, why)| why)) {
        return Err(match discovery.missing_grant().filter(|_| failure.is_none()) {
            Some(grant) => AdminError::missing_grant(&plan.from.key, grant, why),
            None => AdminError::unavailable(&plan.from.key, why),
        });
    }
    let own = files.usable().filter(|file| file.source == plan.key).flat_map(|file| &file.feeds);
    let begun: BTreeSet<_> = own.map(|entry| (&entry.upstream, &entry.downstream)).collect();
    let origins = try_side_by_side(discovery.topics(), async |(topic, exists)| {
        if !exists || begun.contains(&(&topic.upstream, &topic.downstream)) {
            return Ok(None);
        }
        returning(topic, true, clusters).await.map_err(|AdminError { cluster, cause }| {
            let why = format!("whether {} is a copy is unknown: {cause}", topic.upstream);
            AdminError::unavailable(&cluster, why)
        })
    });
    for ((topic, exists), origin) in discovery.topics().zip(origins.await?) {
        match origin {
            Some(origin) => topics.copies.push((topic.clone(), origin)),
            None if exists => topics.plan.topics.push(topic.clone()),
            None => topics.deleted.push(topic.clone()),
        }
    }
    let control = files.control(&plan.key);
    let discovered = topics.plan.topics.iter().skip(plan.topics.len());
    let unstarted = discovered.filter(|it| !begun.contains(&(&it.upstream, &it.downstream)));
    let leftovers = try_side_by_side(unstarted, async |topic| {
        let name = &topic.upstream;
        let Some(leftover) = control.leftover(name) else { return Ok(None) };
        let Some(info) = clusters.up.topic(name).await? else { return Ok(None) };
        let is_unused = old_copies::is_unused(&clusters.up, name, &info, leftover).await?;
        Ok(is_unused.then(|| topic.clone()))
    });
    topics.leftovers = leftovers.await?.into_iter().flatten().collect();
    topics.plan.topics.retain(|topic| !topics.leftovers.contains(topic));
    topics.refused = discovery.refused().to_vec();
    topics.unmatched_exclusions = discovery.take_unmatched_exclusions();
    Ok(topics)
}

/// The plan with its listed topics, followed by the discovered ones that `files` know, by name.
pub(crate) fn saved(config: &Config, plan: &MirrorPlan, files: &StateFiles) -> MirrorPlan {
    let mut all = plan.clone();
    if let Some((discovery, _)) = resume(config, plan, files) {
        all.topics.extend(discovery.topics().map(|(topic, _)| topic.clone()));
    }
    all
}

/// Changes which topics a mirror has, for the rest of a command.
pub(crate) fn edit(
    config: &mut Config,
    source: &SourceKey,
    change: impl FnOnce(&mut Vec<TopicPlan>, &mut Selection),
) {
    if let Some(plan) = config.mirrors.iter_mut().find(|plan| plan.key == *source) {
        let plan = Arc::make_mut(plan);
        change(&mut plan.topics, Arc::make_mut(&mut plan.selection));
    }
}

/// Leaves out the topics of a mirror that were cut over.
pub(crate) fn leave_out(config: &mut Config, source: &SourceKey, held: &HeldTopics) {
    edit(config, source, |topics, selection| {
        selection.cut_over = held.cut_over().cloned().collect();
        topics.retain(|topic| !selection.cut_over.contains(&topic.upstream));
    });
}

fn resume(
    config: &Config,
    plan: &MirrorPlan,
    files: &StateFiles,
) -> Option<(Discovery, Destinations)> {
    let selection = &plan.selection;
    let mut discovery = Discovery::new(Now::default(), Arc::new(plan.clone()), selection, 0)?;
    let mut destinations = Destinations::new(config, files);
    let entries = newest_feeds(files.usable().filter(|file| file.source == plan.key));
    discovery.resume(&entries, &files.control(&plan.key), &mut destinations);
    Some((discovery, destinations))
}

/// The topic of the destination cluster that this one is marked as a copy of. For a listed topic,
/// only its own destination counts.
pub(crate) async fn returning(
    topic: &TopicPlan,
    is_discovered: bool,
    MirrorClusters { up, down }: &MirrorClusters,
) -> Result<Option<Origin>, AdminError> {
    let Ok(groups) = or_refusal(up.groups(&topic.upstream).await)? else { return Ok(None) };
    for origin in mark::origins(groups.iter().map(|it| &*it.name)) {
        let name = match origin.name() {
            _ if origin.has_name(&topic.downstream) => topic.downstream.clone(),
            _ if !is_discovered => continue,
            Some(name) => name,
            None => return Ok(Some(origin)),
        };
        if let Ok(Some(info)) = or_refusal(down.topic(&name).await)?
            && origin.is(&name, info.created_at)
        {
            return Ok(Some(origin));
        }
    }
    Ok(None)
}
