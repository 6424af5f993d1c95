//! Finds the topics that a pattern would bring to the destination cluster a second time.
//!
//! In a mesh of three sites, site C copies A's topic from A, and also finds B's copy of it. Marks
//! show that both have the same origin. The longer way is the one to leave out, so that two sources
//! never get the advice to leave a topic to each other.

use std::collections::{BTreeMap, BTreeSet};

use super::inventory::marks;
use super::selection::matching;
use crate::batch::TopicName;
use crate::config::selection::{NamePattern, TopicPattern};
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::control::mirror::discovery::is_same_cluster;
use crate::control::mirror::provision::mark::Origin;
use crate::iggy_client::admin::{AdminClient, ClusterAdmin, side_by_side};
use crate::net::resolve::{Resolver, ResolverThread};
use crate::ops::clusters::MirrorClusters;
use crate::ops::finding::{Class, Finding};
use crate::ops::topics;
use crate::status::advice::toml_text;

/// A topic that the destination cluster has or will get, apart from this source's copies.
struct OtherCopy {
    name: TopicName,
    /// The topics that its messages have passed through.
    origins: BTreeSet<Origin>,
    /// Whether it stays if this source's copy has as many origins.
    wins_ties: bool,
}

/// A selected topic whose messages the destination cluster also gets in the topic `other`.
struct SecondCopy<'a> {
    topic: &'a TopicPlan,
    origins: &'a BTreeSet<Origin>,
    other: &'a TopicName,
}

/// The warning for a source whose patterns select the topics `discovered`, if it needs one. What
/// cannot be read is left out, because the other checks report a cluster that fails.
pub(super) async fn find(
    config: &Config,
    source: &MirrorPlan,
    discovered: &[&TopicPlan],
    clusters: &MirrorClusters,
) -> Option<Finding> {
    let all_origins =
        side_by_side(discovered, async |topic| marks(&clusters.up, &topic.upstream).await).await;
    if all_origins.iter().all(BTreeSet::is_empty) {
        return None;
    }
    let mut others = existing_copies(&clusters.down, discovered).await;
    for other in &config.mirrors {
        if other.key != source.key && is_same_cluster(&other.to, &source.to) {
            others.extend(planned_copies(config, other, source).await.unwrap_or_default());
        }
    }
    let mut by_origin: BTreeMap<&Origin, Vec<&OtherCopy>> = BTreeMap::new();
    for other in &others {
        other.origins.iter().for_each(|origin| by_origin.entry(origin).or_default().push(other));
    }
    let second = discovered.iter().zip(&all_origins).filter_map(|(topic, origins)| {
        // This source's copy has one origin more than its upstream topic.
        let is_shorter = |other: &&&OtherCopy| {
            other.origins.len() <= origins.len() + usize::from(other.wins_ties)
        };
        let mut related = origins.iter().filter_map(|origin| by_origin.get(origin)).flatten();
        Some(SecondCopy { topic, origins, other: &related.find(is_shorter)?.name })
    });
    warning(source, &second.collect::<Vec<_>>(), discovered)
}

/// The marked topics of the destination cluster, which another daemon may be writing.
async fn existing_copies(down: &AdminClient, own: &[&TopicPlan]) -> Vec<OtherCopy> {
    let all = TopicPattern { stream: NamePattern::new("*"), topic: NamePattern::new("*") };
    let mut names = matching(&[all], down).await.unwrap_or_default();
    for topic in own {
        names.remove(&topic.downstream);
    }
    side_by_side(names, async |name| OtherCopy {
        origins: marks(down, &name).await,
        name,
        wins_ties: false,
    })
    .await
}

/// The copies that the source `other` makes, whether or not they exist yet.
async fn planned_copies(
    config: &Config,
    other: &MirrorPlan,
    source: &MirrorPlan,
) -> Option<Vec<OtherCopy>> {
    let resolver = Resolver::new(ResolverThread::for_clusters(&config.clusters).ok()?).ok()?;
    let clusters = MirrorClusters::new(other, &resolver);
    let found = topics::discover(config, other, &clusters).await;
    let topics = found.map(|found| found.plan.topics).unwrap_or_default();
    let copies = side_by_side(topics, async |topic| {
        let created_at = clusters.up.topic(&topic.upstream).await.ok()??.created_at;
        let mut origins = marks(&clusters.up, &topic.upstream).await;
        origins.insert(Origin::of(&topic.upstream, created_at));
        Some(OtherCopy { name: topic.downstream, origins, wins_ties: other.key < source.key })
    });
    let copies = copies.await.into_iter().flatten().collect();
    clusters.close().await;
    Some(copies)
}

fn warning(
    source: &MirrorPlan,
    second: &[SecondCopy<'_>],
    discovered: &[&TopicPlan],
) -> Option<Finding> {
    let SecondCopy { topic, other, .. } = second.first()?;
    let more = match second.len() - 1 {
        0 => String::new(),
        more => format!("; the same holds for {more} more of the source's topics"),
    };
    let mut needed: BTreeSet<&TopicName> = discovered.iter().map(|topic| &topic.upstream).collect();
    needed.extend(source.topics.iter().map(|topic| &topic.upstream));
    for copy in second {
        needed.remove(&copy.topic.upstream);
    }
    let mut exclude = source.selection.exclude.clone();
    for copy in second {
        if !exclude.iter().any(|pattern| pattern.matches(&copy.topic.upstream)) {
            exclude.push(copy.exclusion(&needed));
        }
    }
    let entries = exclude.iter().map(TopicPattern::text).map(|TopicName { stream, topic }| {
        format!("{{ stream = {}, topic = {} }}", toml_text(&stream), toml_text(&topic))
    });
    let subject = format!("sources.{}", source.key);
    let seen = format!(
        "{} is itself a copy, so cluster {} gets its messages twice, in {} and in \
         {other}{more}",
        topic.upstream, source.to.key, topic.downstream
    );
    let expected = "one copy of each topic";
    let advice = format!(
        "if the other copy is kept up to date, set `exclude = [{}]` in [sources.{}]",
        entries.collect::<Vec<_>>().join(", "),
        source.key
    );
    Some(Finding::new(Class::Warning, subject, seen, expected, advice))
}

impl SecondCopy<'_> {
    /// An entry of `exclude` for this topic. If it was renamed with a prefix, the entry has that
    /// prefix and so covers later copies too, unless it would also match a `needed` topic.
    fn exclusion(&self, needed: &BTreeSet<&TopicName>) -> TopicPattern {
        let name = &self.topic.upstream;
        let pattern = |stream: &str, topic: &str| TopicPattern {
            stream: NamePattern::new(stream),
            topic: NamePattern::new(topic),
        };
        let by_prefix = |original: TopicName| {
            let stream = name.stream.strip_suffix(&*original.stream)?;
            let topic = name.topic.strip_suffix(&*original.topic)?;
            (original != *name).then(|| pattern(&format!("{stream}*"), &format!("{topic}*")))
        };
        let mut wide = self.origins.iter().rev().filter_map(Origin::name).filter_map(by_prefix);
        wide.find(|wide| !needed.iter().any(|name| wide.matches(name)))
            .unwrap_or_else(|| pattern(&name.stream, &name.topic))
    }
}
