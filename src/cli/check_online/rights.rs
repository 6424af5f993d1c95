//! Compares the rights that each source needs with those of its user. No I/O.

use std::collections::BTreeSet;

use super::survey::{Look, Survey};
use crate::batch::TopicName;
use crate::cli::report::{Class, Finding};
use crate::config::{
    AdmissionMode, Config, DeliveryPlan, MirrorPlan, OnMissingUpstream, Partitions,
};
use crate::iggy_wire::grants::Right;

/// One finding for each grant that a source lacks.
pub(super) fn findings(plan: &Config, survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, answers) in survey.clusters() {
        if answers.is_reached() && answers.broken_off.is_none() && answers.access.is_none() {
            let seen = "does not tell the user's grants, so only the right to read is tested";
            findings.push(Finding::note(format!("clusters.{key}"), seen.to_owned()));
        }
    }
    for source in &plan.mirrors {
        let mut needs = Needs::new(&source.key, survey);
        needs.mirror(source);
        findings.extend(needs.findings);
    }
    for source in &plan.routed {
        let mut needs = Needs::new(&source.delivery.key, survey);
        needs.routed(&source.delivery);
        findings.extend(needs.findings);
    }
    findings
}

/// Collects the findings of one source.
struct Needs<'a> {
    source: &'a str,
    survey: &'a Survey,
    /// The clusters and grants that were reported.
    reported: BTreeSet<(String, String)>,
    findings: Vec<Finding>,
}

impl<'a> Needs<'a> {
    fn new(source: &'a str, survey: &'a Survey) -> Needs<'a> {
        Needs { source, survey, reported: BTreeSet::new(), findings: Vec::new() }
    }

    fn mirror(&mut self, plan: &MirrorPlan) {
        let (from, to) = (&*plan.from.key, &*plan.to.key);
        for topic in &plan.topics {
            let up = self.look(from, &topic.upstream);
            if let (Some(Look::Missing), OnMissingUpstream::Create) = (up, plan.on_missing_upstream)
            {
                self.creation(from, &topic.upstream);
            }
            self.destination(to, &topic.downstream, plan.auto_create);
            if let (Some(Look::Found(up)), Some(Look::Found(down))) =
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

    fn routed(&mut self, plan: &DeliveryPlan) {
        let (to, routing) = (&*plan.to.key, &plan.routing);
        for topic in plan.literals() {
            self.destination(to, &topic, plan.auto_create);
        }
        let admission = &routing.admission;
        let are_all_named = admission.mode == AdmissionMode::Allowlist
            && admission.entries.iter().all(|it| it.stream.is_some() && it.topic.is_some());
        let right = match (&routing.stream_column, &routing.topic_column) {
            _ if are_all_named || !plan.auto_create => return,
            (Some(_), _) => Right::CreateStream,
            (None, Some(_)) => Right::CreateTopic,
            (None, None) => return,
        };
        let Some(default) = &routing.default else { return };
        let before = self.findings.len();
        let instead = ", or create every destination by hand and set auto_create = false";
        self.need(to, default, right, "create the destinations that messages name", instead);
        // No message may ever name a missing destination.
        for finding in self.findings[before..].iter_mut() {
            finding.class = Class::Warning;
        }
    }

    fn destination(&mut self, cluster: &str, topic: &TopicName, auto_create: bool) {
        match self.look(cluster, topic) {
            Some(Look::Found(_)) => self.need(cluster, topic, Right::Send, "send to it", ""),
            Some(Look::Missing) if auto_create => self.creation(cluster, topic),
            _ => {}
        }
    }

    /// A user who may create a topic may also read it and send to it.
    fn creation(&mut self, cluster: &str, topic: &TopicName) {
        let access = self.survey.reached(cluster).and_then(|answers| answers.access.as_ref());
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
        let access = self.survey.reached(cluster).and_then(|answers| answers.access.as_ref());
        let Some(allows) = access.map(|access| access.allows(right, name)) else { return };
        let grant = right.grant(&name.stream, &name.topic);
        if allows == Some(true) || !self.reported.insert((cluster.to_owned(), grant.clone())) {
            return;
        }
        let subject = format!("sources.{}: {name}", self.source);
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
                advice: format!("grant {grant}{instead}"),
            },
        });
    }

    fn look(&self, cluster: &str, topic: &TopicName) -> Option<&'a Look> {
        self.survey.reached(cluster)?.topics.get(topic)
    }
}
