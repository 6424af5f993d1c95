//! Finds the names in `include` and in `--keep-group` that match nothing. Such a name is probably
//! mistyped, and a cutover would then leave the intended topic behind, or rewind the intended
//! consumer group.

use std::collections::BTreeSet;

use super::CommandFailure;
use crate::batch::TopicName;
use crate::config::selection::{Selection, TopicPattern};
use crate::config::{MirrorPlan, TopicPlan, nearest};
use crate::control::mirror::offsets::Rules;
use crate::iggy_client::admin::{
    AdminClient, ClusterAdmin, similar_topics, topic_suggestion, try_side_by_side,
};
use crate::iggy_wire::{Reply, Request};
use crate::ops::clusters::MirrorClusters;
use crate::ops::exit::Exit;
use crate::ops::topics::DiscoveredTopics;

/// Describes the `missing` topics, each with the existing topic that was probably meant.
pub(super) async fn topics(up: &AdminClient, missing: &[TopicName]) -> Vec<String> {
    let similar = similar_topics(up, missing).await;
    missing.iter().map(|name| format!("{name}{}", topic_suggestion(similar.get(name)))).collect()
}

/// Describes the patterns that match no topic. A pattern for whole streams is correct if such a
/// stream exists, even without topics.
pub(super) async fn patterns(
    up: &AdminClient,
    selection: &Selection,
    found: &DiscoveredTopics,
) -> Vec<String> {
    let skipped = found.copies.iter().map(|(topic, _)| topic).chain(&found.leftovers);
    let planned = found.plan.topics.iter().chain(&found.deleted).chain(skipped);
    let refused = found.refused.iter().map(|refusal| &refusal.upstream);
    let known: Vec<&TopicName> =
        planned.map(|topic| &topic.upstream).chain(refused).chain(&selection.cut_over).collect();
    let mut unmatched: Vec<&TopicPattern> =
        selection.patterns.iter().map(|entry| &entry.pattern).collect();
    unmatched.retain(|pattern| !known.iter().any(|name| pattern.matches(name)));
    if !unmatched.is_empty()
        && let Ok(Reply::Streams(streams)) = up.call(&Request::Streams).await
    {
        unmatched.retain(|pattern| {
            *pattern.text().topic != *"*"
                || !streams.iter().any(|stream| pattern.stream.matches(&stream.name))
        });
    }
    unmatched.iter().map(|pattern| format!("no topic matches {pattern}")).collect()
}

/// Fails if one of the `kept` names is neither a consumer group of the topics nor a configured
/// standalone consumer. Groups that cannot be listed are left to the offset sync, which reports
/// them.
pub(super) async fn groups(
    MirrorClusters { up, down }: &MirrorClusters,
    plan: &MirrorPlan,
    topics: &BTreeSet<TopicPlan>,
    kept: &[String],
) -> Result<(), CommandFailure> {
    if kept.is_empty() {
        return Ok(());
    }
    let sides = topics.iter().flat_map(|topic| [(up, &topic.upstream), (down, &topic.downstream)]);
    let lists =
        try_side_by_side(sides, async |(cluster, topic)| match cluster.groups(topic).await {
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            groups => groups,
        });
    let Ok(lists) = lists.await else { return Ok(()) };
    let standalone = Rules::default().with_standalone(&plan.standalone_consumers).standalone;
    let standalone: Vec<_> = standalone.iter().map(|consumer| consumer.name()).collect();
    let mut known: Vec<&str> = lists.iter().flatten().map(|group| &*group.name).collect();
    known.extend(standalone.iter().map(|name| &**name));
    let Some(name) = kept.iter().find(|name| !known.contains(&name.as_str())) else {
        return Ok(());
    };
    let advice = match nearest(name, &known) {
        Some(similar) => format!("did you mean {similar:?}?"),
        None => "correct or remove --keep-group".to_owned(),
    };
    let (from, to) = (up.key(), down.key());
    let why = format!("the topics have no consumer group {name:?} on {from} or {to}; {advice}");
    Err((Exit::Usage, why))
}
