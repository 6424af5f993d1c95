//! The topics of a mirror with patterns, for commands. The daemon's own discovery decides them.

use std::sync::Arc;

use super::statedir;
use crate::config::{Config, MirrorPlan, TopicPlan};
pub(crate) use crate::control::discovery::Refusal;
use crate::control::discovery::{Destinations, Discovery, LIST_REPLY_LIMIT};
use crate::shard::driver::link::Link;
use crate::statefile::StateFiles;
use crate::statefile::inspect::newest_feeds;
use crate::time::Now;

/// What a daemon that starts now would copy.
#[derive(Clone, Debug)]
pub(crate) struct Topics {
    /// The listed topics, followed by the matching ones that upstream has, by name.
    pub plan: MirrorPlan,
    /// The matching topics that are not copied.
    pub refused: Vec<Refusal>,
    /// The discovered topics with saved state that upstream no longer has.
    pub deleted: Vec<TopicPlan>,
}

/// Lists upstream once, unless the source has no patterns. Fails if a list is missing.
pub(crate) async fn discover(
    config: &Config,
    plan: &MirrorPlan,
    upstream: &mut Link,
) -> Result<Topics, String> {
    let mut topics = Topics { plan: plan.clone(), refused: Vec::new(), deleted: Vec::new() };
    // Saved topics only decide who wins at a limit or in a conflict, so they may be missing.
    let files = statedir::read(&config.daemon.state_dir).unwrap_or_default();
    let Some((mut discovery, mut destinations)) = resume(config, plan, &files) else {
        return Ok(topics);
    };
    let now = Now::default();
    while let Some(request) = discovery.poll_request(now) {
        discovery.handle_answer(now, upstream.ask_within(&request, LIST_REPLY_LIMIT).await);
        if discovery.poll_changes(now, &mut destinations).is_some() {
            break;
        }
    }
    let failure = discovery.failure().map(|it| &it.detail);
    if let Some(why) = failure.or(discovery.problems().first().map(|(_, why)| why)) {
        return Err(format!("cluster {}: {why}", plan.from.key));
    }
    for (topic, exists) in discovery.topics() {
        let list = if exists { &mut topics.plan.topics } else { &mut topics.deleted };
        list.push(topic.clone());
    }
    topics.refused = discovery.refused().to_vec();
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

fn resume(
    config: &Config,
    plan: &MirrorPlan,
    files: &StateFiles,
) -> Option<(Discovery, Destinations)> {
    let selection = &config.mirror_options(&plan.key).selection;
    let mut discovery = Discovery::new(Now::default(), Arc::new(plan.clone()), selection, 0)?;
    let mut destinations = Destinations::new(config, files);
    let entries = newest_feeds(files.usable().filter(|file| file.source == plan.key));
    discovery.resume(&entries, &files.control(&plan.key), &mut destinations);
    Some((discovery, destinations))
}
