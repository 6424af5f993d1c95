//! Finds the topics that a mirror would copy, and those that it would leave out. It only reads.

use std::collections::BTreeSet;

use super::second_copies;
use crate::batch::TopicName;
use crate::config::selection::TopicPattern;
use crate::config::{Config, MirrorPlan, TopicPlan};
use crate::control::mirror::provision::mark::Origin;
use crate::iggy_client::admin::{
    AdminClient, AdminError, AdminErrorCause, ClusterAdmin, or_refusal, try_side_by_side,
};
use crate::iggy_wire::{Reply, Request};
use crate::ops::clusters::MirrorClusters;
use crate::ops::finding::{Class, Finding};
use crate::ops::topics::{self, DiscoveredTopics, Refusal};
use crate::status::advice::AdviceNames;
use crate::status::reason;

/// How many deleted topics get a note of their own.
const MAX_DELETED_NOTES: usize = 3;

/// A mirror whose patterns are expanded.
#[derive(Debug)]
pub(crate) struct Selected {
    /// The listed topics, then the discovered ones.
    pub plan: MirrorPlan,
    pub excluded: Vec<TopicName>,
    pub refused: Vec<Refusal>,
    /// The topics whose messages came from the destination cluster, each with the explanation.
    pub skipped: Vec<(TopicName, String)>,
    /// The discovered topics with saved state that upstream no longer has.
    pub deleted: Vec<TopicPlan>,
    /// Set if the patterns select topics whose messages also arrive by a shorter way.
    pub second_copies: Option<Finding>,
    /// The entries of `exclude` that match no topic, each as a description and as advice.
    pub unmatched_exclusions: Vec<(String, String)>,
    /// Why the lists are incomplete.
    pub failure: Option<AdminError>,
}

impl Selected {
    /// The listed topics alone.
    pub(super) fn listed(plan: &MirrorPlan) -> Selected {
        Selected {
            plan: plan.clone(),
            excluded: Vec::new(),
            refused: Vec::new(),
            skipped: Vec::new(),
            deleted: Vec::new(),
            second_copies: None,
            unmatched_exclusions: Vec::new(),
            failure: None,
        }
    }

    pub(super) async fn ask(
        config: &Config,
        plan: &MirrorPlan,
        clusters: &MirrorClusters,
    ) -> Selected {
        let mut selected = Selected::listed(plan);
        let filled = selected.fill(config, clusters).await;
        selected.failure = filled.err();
        selected
    }

    async fn fill(&mut self, config: &Config, clusters: &MirrorClusters) -> Result<(), AdminError> {
        let listed = self.plan.topics.len();
        // This comes first, so that a topic that is created meanwhile does not seem left out.
        let patterns = self.plan.selection.patterns.iter().map(|include| include.pattern.clone());
        let mut left_out = matching(&Vec::from_iter(patterns), &clusters.up).await?;
        let DiscoveredTopics { plan, refused, deleted, copies, leftovers, unmatched_exclusions } =
            topics::discover(config, &self.plan, clusters).await?;
        let skipped =
            copies.iter().map(|(topic, origin)| (topic.upstream.clone(), self.why(origin)));
        self.skipped = skipped.collect();
        for topic in leftovers {
            left_out.remove(&topic.upstream);
            self.skipped.push((topic.upstream, "is the copy of a deleted topic".into()));
        }
        let taken =
            plan.topics.iter().chain(copies.iter().map(|(it, _)| it)).map(|it| &it.upstream);
        for name in taken.chain(refused.iter().map(|it| &it.upstream)) {
            left_out.remove(name);
        }
        for name in left_out {
            match self.plan.selection.excludes(&name) {
                true if self.plan.selection.cut_over.contains(&name) => {
                    self.skipped.push((name, "was cut over".into()));
                }
                true => self.excluded.push(name),
                false => self.skipped.push((name, "has the name of a copy of this source".into())),
            }
        }
        self.refused = refused;
        self.deleted = deleted;
        self.unmatched_exclusions = unmatched_exclusions;
        let mut copied = Vec::new();
        let origins = try_side_by_side(plan.topics.iter().enumerate(), async |(index, topic)| {
            topics::returning(topic, index >= listed, clusters).await
        });
        let origins = origins.await?;
        for (index, (topic, origin)) in plan.topics.into_iter().zip(origins).enumerate() {
            match origin {
                Some(origin) => {
                    let why = self.why(&origin);
                    let upstream = topic.upstream;
                    if index < listed {
                        let why = format!("it {why}, so it stops with echo");
                        self.refused.push(Refusal { upstream, reason: reason::ECHO, why });
                    } else {
                        self.skipped.push((upstream, why));
                    }
                }
                None => copied.push(topic),
            }
        }
        let is_discovered = |topic: &&TopicPlan| !self.plan.topics.contains(topic);
        let discovered: Vec<&TopicPlan> = copied.iter().filter(is_discovered).collect();
        self.second_copies = second_copies::find(config, &self.plan, &discovered, clusters).await;
        self.plan.topics = copied;
        Ok(())
    }

    fn why(&self, origin: &Origin) -> String {
        format!("is a copy of {origin} of cluster {}", self.plan.to.key)
    }

    /// The upstream topics whose saved positions are not in use, for a reason that is reported.
    pub(super) fn unused(&self) -> BTreeSet<&TopicName> {
        let deleted = self.deleted.iter().map(|it| &it.upstream);
        let refused = self.refused.iter().map(|it| &it.upstream);
        deleted.chain(refused).chain(self.skipped.iter().map(|(name, _)| name)).collect()
    }

    /// What `check` says about the patterns. `listed` is the plan before their expansion.
    pub(super) fn findings(&self, listed: &MirrorPlan) -> Vec<Finding> {
        let source = format!("sources.{}", self.plan.key);
        if let Some(error) = &self.failure {
            let advice = match &error.cause {
                AdminErrorCause::MissingGrant { grant, .. } => {
                    format!("grant {grant}, or list the topics by name")
                }
                _ => "check again; if the error persists, see the server's log and load".to_owned(),
            };
            let expected = "a list of the topics that include matches".to_owned();
            return vec![Finding {
                class: Class::Peer,
                expected,
                advice: advice.into(),
                ..Finding::note(source, error.to_string())
            }];
        }
        let about =
            |topic: &TopicName, seen: &str| Finding::note(format!("{source}: {topic:#}"), seen);
        let added = self.plan.topics.iter().filter(|it| !listed.topics.contains(it)).count();
        let seen = format!("its patterns select {added} topics; `tidegate plan` lists them");
        let class = if added == 0 { Class::Warning } else { Class::Note };
        let mut findings = vec![Finding { class, ..Finding::note(&source, seen) }];
        findings.extend(self.refused.iter().map(|it| Finding {
            class: Class::Other,
            expected: expected(it).to_owned(),
            advice: AdviceNames::default().with("topic", &it.upstream).fill_all(it.reason.advice),
            ..about(&it.upstream, &format!("is not copied: {}", it.why))
        }));
        findings.extend(self.unmatched_exclusions.iter().map(|(seen, advice)| Finding {
            class: Class::Warning,
            advice: advice.clone().into(),
            ..Finding::note(&source, seen.as_str())
        }));
        findings.extend(self.second_copies.clone());
        let skipped = self.skipped.iter();
        findings
            .extend(skipped.map(|(name, why)| about(name, &format!("is not copied: it {why}"))));
        let gone = "was deleted upstream; its copy and its position are kept";
        findings.extend(
            self.deleted.iter().take(MAX_DELETED_NOTES).map(|it| about(&it.upstream, gone)),
        );
        let more = self.deleted.len().saturating_sub(MAX_DELETED_NOTES);
        let seen = format!("{more} more topics were deleted upstream; `tidegate plan` lists them");
        findings.extend((more > 0).then(|| Finding::note(&source, seen)));
        findings
    }
}

fn expected(refusal: &Refusal) -> &'static str {
    match refusal.reason.code {
        code if code == reason::TOO_MANY_TOPICS.code => "at most max_topics matching topics",
        code if code == reason::ECHO.code => "a topic that is not a copy of its destination",
        _ => "a valid name of the copy that no other topic has",
    }
}

/// The topics of a cluster that a pattern matches. Refused lists are left out: discovery reports
/// those that it needs.
pub(super) async fn matching(
    patterns: &[TopicPattern],
    cluster: &AdminClient,
) -> Result<BTreeSet<TopicName>, AdminError> {
    let patterns = || patterns.iter();
    let list = async |request| or_refusal(cluster.call(&request).await);
    let mut streams: BTreeSet<String> =
        patterns().filter_map(|it| it.stream.literal()).map(str::to_owned).collect();
    if patterns().any(|it| it.stream.literal().is_none())
        && let Ok(Reply::Streams(all)) = list(Request::Streams).await?
    {
        let names = all.into_iter().map(|it| it.name);
        streams.extend(names.filter(|name| patterns().any(|it| it.stream.matches(name))));
    }
    let found = try_side_by_side(&streams, async |stream| {
        let listed = list(Request::Topics { stream: stream.as_str().into() }).await?;
        let Ok(Reply::Topics(all)) = listed else { return Ok(Vec::new()) };
        let names = all.iter().map(|info| TopicName::new(stream, &info.name));
        Ok(names.filter(|name| patterns().any(|pattern| pattern.matches(name))).collect())
    });
    Ok(found.await?.into_iter().flatten().collect())
}
