//! Compares the rights that each source needs with those of its user. No I/O.

use std::collections::BTreeSet;

use super::inventory::{Inventory, TopicLookup};
use super::selection::Selected;
use crate::batch::TopicName;
use crate::config::{
    AdmissionMode, Config, DeliveryPlan, MirrorPlan, OnBadRecord, OnMissingUpstream, Partitions,
};
use crate::control::mirror::provision::options::{Difference, differences};
use crate::iggy_wire::grants::Right;
use crate::ops::finding::{Class, Finding};

/// One finding for each grant that a source lacks.
pub(super) fn findings(
    plan: &Config,
    selected: &[Selected],
    inventory: &Inventory,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, answers) in inventory.clusters() {
        if answers.is_reached() && answers.broken_off.is_none() && answers.access.is_none() {
            let seen = "does not report the user's grants, so only the right to read is tested";
            findings.push(Finding::note(format!("clusters.{key}"), seen.to_owned()));
        }
    }
    for (listed, Selected { plan: source, .. }) in plan.mirrors.iter().zip(selected) {
        let mut needs = Needs::new(&source.key, inventory);
        needs.mirror(source);
        needs.option_sync(listed, source);
        needs.later_topics(source);
        if let OnBadRecord::DeadLetter(topic) = &source.on_bad_record {
            needs.dead_letters(source, topic);
        }
        findings.extend(needs.findings);
    }
    for source in &plan.routed {
        let mut needs = Needs::new(&source.delivery.key, inventory);
        if let Some(mirror) = source.mirror() {
            for topic in &mirror.topics {
                needs.upstream(&mirror.from.key, &topic.upstream, mirror.on_missing_upstream);
            }
        }
        needs.routed(&source.delivery);
        findings.extend(needs.findings);
    }
    findings
}

/// Collects the findings of one source.
struct Needs<'a> {
    source: &'a str,
    inventory: &'a Inventory,
    /// The clusters and grants that were reported.
    reported: BTreeSet<(String, String)>,
    findings: Vec<Finding>,
}

impl<'a> Needs<'a> {
    fn new(source: &'a str, inventory: &'a Inventory) -> Needs<'a> {
        Needs { source, inventory, reported: BTreeSet::new(), findings: Vec::new() }
    }

    fn mirror(&mut self, plan: &MirrorPlan) {
        let (from, to) = (&*plan.from.key, &*plan.to.key);
        for topic in &plan.topics {
            let up = self.look(from, &topic.upstream);
            self.upstream(from, &topic.upstream, plan.on_missing_upstream);
            self.destination(to, &topic.downstream, plan.auto_create);
            if let (Some(TopicLookup::Found(up)), Some(TopicLookup::Found(down))) =
                (up, self.look(to, &topic.downstream))
                && plan.auto_create
                && plan.partitions != Partitions::Balanced
                && down.partitions_count < up.partitions_count
            {
                let instead = ", or add the partitions by hand";
                self.need(to, &topic.downstream, Right::ManageTopic, "add partitions", instead);
            }
        }
    }

    /// Marks and consumer offsets need no more than reading a topic, but updates of options do.
    fn option_sync(&mut self, listed: &MirrorPlan, plan: &MirrorPlan) {
        for topic in &plan.topics {
            let up = self.look(&plan.from.key, &topic.upstream);
            if let (Some(TopicLookup::Found(up)), Some(TopicLookup::Found(down))) =
                (up, self.look(&plan.to.key, &topic.downstream))
            {
                let syncs =
                    plan.sync_topic_options.unwrap_or_else(|| !listed.topics.contains(topic));
                let is_applied = |it: &Difference| it.why_kept(plan, syncs).is_none();
                let is_due = differences(up, down).iter().any(is_applied);
                if !syncs && !is_due {
                    continue;
                }
                let before = self.findings.len();
                let action = "update its options";
                let instead = match is_due {
                    true => ", or change its options by hand",
                    false => ", or set sync_topic_options = false",
                };
                self.need(&plan.to.key, &topic.downstream, Right::ManageTopic, action, instead);
                if !is_due {
                    self.warn_from(before);
                }
            }
        }
    }

    /// The copies of the topics that a pattern will match later.
    fn later_topics(&mut self, plan: &MirrorPlan) {
        let before = self.findings.len();
        let to = &*plan.to.key;
        for entry in plan.selection.patterns.iter().filter(|_| plan.auto_create) {
            let name = entry.plan(&entry.pattern.text()).downstream;
            let right = match name.stream.ends_with('*') {
                true => Right::CreateStream,
                // The grants on a stream are known through its topics.
                false if plan.topics.iter().any(|it| it.downstream.stream == name.stream) => {
                    Right::CreateTopic
                }
                false => continue,
            };
            let instead = ", or create each copy by hand and set auto_create = false";
            self.need(to, &name, right, "create the copies of new topics", instead);
        }
        self.warn_from(before);
    }

    fn dead_letters(&mut self, plan: &MirrorPlan, topic: &TopicName) {
        let to = &*plan.to.key;
        let subject = format!("sources.{}: {topic:#}", self.source);
        match self.look(to, topic) {
            Some(TopicLookup::Refused(error)) => {
                self.findings.push(super::validate::refused(subject, to, topic, *error, true));
            }
            Some(TopicLookup::Missing) if !plan.auto_create => self.findings.push(Finding {
                class: Class::Other,
                expected: "a topic for dead letters, since auto_create = false".to_owned(),
                advice: "create it, or set auto_create = true".into(),
                ..Finding::note(subject, format!("does not exist on cluster {to}"))
            }),
            _ => self.destination(to, topic, plan.auto_create),
        }
    }

    /// The latest findings concern something that may never happen.
    fn warn_from(&mut self, first: usize) {
        self.findings[first..].iter_mut().for_each(|finding| finding.class = Class::Warning);
    }

    fn routed(&mut self, plan: &DeliveryPlan) {
        let to = &*plan.to.key;
        let routing = &plan.routing;
        for topic in plan.literals() {
            self.destination(to, &topic, plan.auto_create);
            if plan.exactly_once.is_some()
                && matches!(self.look(to, &topic), Some(TopicLookup::Found(_)))
            {
                self.need(to, &topic, Right::Poll, "read it back", ", or remove exactly_once");
            }
        }
        let admission = &routing.admission;
        let are_all_named = admission.mode == AdmissionMode::Allowlist
            && admission.entries.iter().all(|it| it.literal().is_some());
        let open = plan.rules.open_destinations().map(|(_, template)| template);
        // The right to create a stream includes that to create its topics.
        let widest = open.min_by_key(|template| template.stream.values().next().is_none());
        let Some(template) = widest.filter(|_| !are_all_named && plan.auto_create) else { return };
        let right = match template.stream.values().next() {
            Some(_) => Right::CreateStream,
            None => Right::CreateTopic,
        };
        let any_topic = template.pattern();
        let in_its_stream =
            |it: &&TopicName| it.stream == any_topic.stream || right == Right::CreateStream;
        let default = routing.default.as_ref().filter(in_its_stream).unwrap_or(&any_topic);
        let before = self.findings.len();
        let instead = ", or create every destination by hand and set auto_create = false";
        self.need(to, default, right, "create the destinations that messages name", instead);
        // No message may ever name a missing destination.
        self.warn_from(before);
    }

    fn upstream(&mut self, cluster: &str, topic: &TopicName, policy: OnMissingUpstream) {
        if let (Some(TopicLookup::Missing), OnMissingUpstream::Create) =
            (self.look(cluster, topic), policy)
        {
            self.creation(cluster, topic);
        }
    }

    fn destination(&mut self, cluster: &str, topic: &TopicName, auto_create: bool) {
        match self.look(cluster, topic) {
            Some(TopicLookup::Found(_)) => self.need(cluster, topic, Right::Send, "send to it", ""),
            Some(TopicLookup::Missing) if auto_create => self.creation(cluster, topic),
            _ => {}
        }
    }

    /// A user who may create a topic may also read it and send to it.
    fn creation(&mut self, cluster: &str, topic: &TopicName) {
        let access = self.inventory.reached(cluster).and_then(|answers| answers.access.as_ref());
        let Some(right) = access.map(|access| access.creation(topic)) else { return };
        let (action, instead) = match right {
            Right::CreateStream => {
                ("create its stream", ", or create the stream and grant manage_topics on it")
            }
            _ => ("create it", ", or create the topic by hand"),
        };
        self.need(cluster, topic, right, action, instead);
    }

    fn need(&mut self, cluster: &str, name: &TopicName, right: Right, action: &str, instead: &str) {
        let access = self.inventory.reached(cluster).and_then(|answers| answers.access.as_ref());
        let Some(allows) = access.map(|access| access.allows(right, name)) else { return };
        let grant = right.grant(&name.stream, &name.topic);
        if allows == Some(true) || !self.reported.insert((cluster.to_owned(), grant.clone())) {
            return;
        }
        let subject = format!("sources.{}: {name:#}", self.source);
        let user = format!("the user of cluster {cluster}");
        self.findings.push(match allows {
            None => Finding::note(
                subject,
                format!("{user} needs {grant}; an empty stream takes read_stream to test that"),
            ),
            Some(_) => Finding {
                class: Class::Peer,
                subject,
                seen: format!("{user} lacks {grant}"),
                expected: format!("a user that may {action}"),
                advice: format!("grant {grant}{instead}").into(),
            },
        });
    }

    fn look(&self, cluster: &str, topic: &TopicName) -> Option<&'a TopicLookup> {
        self.inventory.reached(cluster)?.topics.get(topic)
    }
}
