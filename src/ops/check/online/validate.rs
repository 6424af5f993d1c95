//! Predicts whether each mirrored topic could start. It compares what both clusters have replied
//! with the configuration and the saved positions, and does no I/O.

use std::time::Duration;

use super::LISTED_TOPICS;
use super::inventory::{ClusterAnswers, Inventory, ObservedLog, TopicLookup, by_topic, log_at};
use crate::batch::TopicName;
use crate::config::{
    Config, DeliveryPlan, MirrorPlan, OnDestinationLost, OnHistoryChanged, OnMissingUpstream,
    OnNonemptyDestination, OnOffsetExpired, Partitions, TopicPlan,
};
use crate::control::mirror::provision::mark::{self, Origin};
use crate::control::mirror::provision::options::options_for;
use crate::iggy_wire::error::READ_ONLY_REASON;
use crate::iggy_wire::grants::Right;
use crate::iggy_wire::v08::CreationTime;
use crate::iggy_wire::{ServerError, TopicInfo};
use crate::net::error::ConnFailure;
use crate::ops::finding::{Class, Finding};
use crate::shard::mirror::stop::{destination_lost_reason, divergence_reason};
use crate::statefile::FeedState;
use crate::statefile::control::{ControlState, StopCause};
use crate::status::advice::AdviceNames;
use crate::status::bottleneck::LONG_PATH;
use crate::status::reason;
use crate::status::template::AdviceTemplate;
use crate::time::UnixMicros;

/// The advice for a failure of TLS on either hop of a gateway.
pub(super) const GATEWAY_TLS_ADVICE: &str =
    "change what is named here: an option of the gateway, the cluster's tls table, or the node";

/// Reports which clusters are reachable and accept the login.
pub(super) fn clusters(inventory: &Inventory) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, answers) in inventory.clusters() {
        let subject = format!("clusters.{key}");
        // A daemon tries the addresses in order and stops at one that refuses it.
        let mut usable = false;
        for (_, error) in &answers.addresses {
            match error {
                None => usable = true,
                Some(error @ ConnFailure::ClearText { .. }) => {
                    findings
                        .push(Finding { class: Class::Risk, ..unusable(&subject, answers, error) });
                }
                // Unlike an outage, this lasts, and it blocks whatever that node comes to lead.
                Some(error) if error.is_tls() && answers.is_reached() => {
                    findings.push(Finding {
                        class: Class::Warning,
                        ..unusable(&subject, answers, error)
                    });
                }
                Some(error) if usable || (is_passed_over(error) && answers.is_reached()) => {
                    let seen = format!("{error}; another address of the cluster answers");
                    findings.push(Finding::note(subject.clone(), seen));
                }
                Some(error) => findings.push(unusable(&subject, answers, error)),
            }
        }
        findings.extend_from_slice(&answers.node_findings);
        if let Some(why) = &answers.broken_off {
            let seen = format!("accepted the login, then failed: {why}");
            let expected = "a reply to every request";
            let advice = "check again; if the error persists, see the server's log and load";
            findings.push(Finding::new(Class::Peer, subject, seen, expected, advice));
        }
    }
    findings
}

/// Reports the sources whose destination can only be read.
pub(super) fn read_only_destinations(config: &Config, inventory: &Inventory) -> Vec<Finding> {
    let mirrors = config.mirrors.iter().map(|it| (&it.key, &it.to.key));
    let routed = config.routed.iter().map(|it| (&it.delivery.key, &it.delivery.to.key));
    let is_read_only = |cluster: &str| inventory.reached(cluster).is_some_and(|it| it.is_read_only);
    let finding = |(source, cluster)| {
        let seen = format!("writes to cluster {cluster}: {READ_ONLY_REASON}");
        let expected = "a destination that runs Iggy 0.9 or 0.10";
        let advice = "name such a cluster in `to`";
        Finding::new(Class::Peer, format!("sources.{source}"), seen, expected, advice)
    };
    mirrors.chain(routed).filter(|(_, cluster)| is_read_only(cluster)).map(finding).collect()
}

fn is_passed_over(error: &ConnFailure) -> bool {
    !matches!(
        error,
        ConnFailure::Login { .. }
            | ConnFailure::UnknownProtocol { .. }
            | ConnFailure::UntestedServer { .. }
    )
}

fn unusable(subject: &str, answers: &ClusterAnswers, error: &ConnFailure) -> Finding {
    let (expected, advice) = match error {
        ConnFailure::Resolve { .. } => (
            "a name that this machine can resolve",
            "correct the address, or the machine's name service",
        ),
        ConnFailure::Tls { .. } => (
            "the same choice of TLS on both sides, and a certificate that is trusted",
            match answers.has_gateways {
                true => GATEWAY_TLS_ADVICE,
                false => "change what is named here, on the server or in the cluster's tls table",
            },
        ),
        ConnFailure::ClearText { .. } => ("TLS, or a private address", "do what is named here"),
        ConnFailure::UnknownProtocol { .. } => (
            "a server of version 0.9.x or 0.10.x, or 0.8.x without a gateway",
            "run such a server, or a release of Tidegate that speaks the server's protocol",
        ),
        ConnFailure::Login { .. } => (
            "a login that is accepted",
            "correct username and password, or token, or the user on the server",
        ),
        ConnFailure::UntestedServer { .. } => (
            "version 0.9.x or 0.10.x",
            "run such a server, or set allow_untested_server = true after reading its release \
             notes",
        ),
        ConnFailure::Protocol(_) | ConnFailure::Evicted(_) => (
            "an Iggy server that speaks this protocol on its TCP port",
            "see whether the address is that of Iggy's TCP listener, not HTTP or QUIC",
        ),
        ConnFailure::Lost(_) => (
            "an Iggy server that answers a login on its TCP port",
            "correct the address to Iggy's TCP port, which is 8090 by default; if it is that port, \
             see the server's log",
        ),
        _ if answers.has_gateways => (
            "a `tidegate gateway` that can reach the cluster",
            "set gateway to the address that the gateway's --listen names, and address to Iggy's \
             TCP port; start whichever of the two is down",
        ),
        _ => (
            "a server that accepts a connection and a login within connect_timeout",
            "start the cluster or correct its address; check firewalls in between",
        ),
    };
    Finding::new(Class::Peer, subject, error.to_string(), expected, advice)
}

/// Says where the daemon should run, given the round trips to upstream and to the destination.
fn site_advice(up: Duration, down: Duration) -> Option<String> {
    (down >= LONG_PATH && down > up).then(|| {
        format!(
            "the round trip is {} ms to the destination and {} ms to upstream; a daemon at the \
             destination's site copies a partition several times faster, because it reads over \
             many connections and sends over one",
            down.as_millis(),
            up.as_millis()
        )
    })
}

/// What is known about a mirror besides its plan and its positions.
#[derive(Clone, Copy)]
pub(super) struct MirrorFacts<'a> {
    pub inventory: &'a Inventory,
    pub control: &'a ControlState,
    pub running: bool,
}

/// Checks one source. `saved` holds its positions, or `None` if it would not start.
pub(super) fn source(
    source: &MirrorPlan,
    saved: Option<&[FeedState]>,
    facts: MirrorFacts<'_>,
    findings: &mut Vec<Finding>,
) {
    let round_trip = |key: &str| facts.inventory.reached(key).map(|answers| answers.round_trip);
    if let Some((up, down)) = round_trip(&source.from.key).zip(round_trip(&source.to.key)) {
        let note = |seen| Finding::note(format!("sources.{}", source.key), seen);
        findings.extend(site_advice(up, down).map(note));
    }
    let mut by_topic = by_topic(saved.unwrap_or_default());
    for name in &source.topics {
        let entries = by_topic.remove(&(&name.upstream, &name.downstream)).unwrap_or_default();
        topic(source, name, saved.map(|_| entries), facts, findings);
    }
    for feed in by_topic.into_values().flatten() {
        if feed.partition == 0 {
            let subject = format!("sources.{}", source.key);
            let seen = format!(
                "a position is saved for {} to {}, which the source no longer copies under these \
                 names; it is kept, and applies again if include and the prefixes yield these \
                 names again; `tidegate state reset` forgets it",
                feed.upstream, feed.downstream
            );
            findings.push(Finding::note(subject, seen));
        }
    }
}

/// Checks one topic, whose positions are `entries`.
pub(super) fn topic(
    source: &MirrorPlan,
    topic: &TopicPlan,
    entries: Option<Vec<&FeedState>>,
    facts: MirrorFacts<'_>,
    findings: &mut Vec<Finding>,
) {
    let up = facts.inventory.reached(&source.from.key);
    let down = facts.inventory.reached(&source.to.key);
    let before = findings.len();
    let mut validator = TopicValidator { source, topic, up, down, entries, facts, findings };
    validator.all();
    if validator.findings[before..].iter().all(|it| !it.class.is_wrong()) {
        validator.saved_stops(facts.control);
    }
}

struct TopicValidator<'a> {
    source: &'a MirrorPlan,
    topic: &'a TopicPlan,
    up: Option<&'a ClusterAnswers>,
    down: Option<&'a ClusterAnswers>,
    /// Saved entries of this topic; `None` when the source would not start.
    entries: Option<Vec<&'a FeedState>>,
    facts: MirrorFacts<'a>,
    findings: &'a mut Vec<Finding>,
}

impl<'a> TopicValidator<'a> {
    fn all(&mut self) {
        let up = self.up.and_then(|answers| answers.topics.get(&self.topic.upstream));
        let down = self.down.and_then(|answers| answers.topics.get(&self.topic.downstream));
        let upstream = match up {
            Some(TopicLookup::Found(info))
                if self.saved().iter().any(|it| it.is_reversed(info.created_at)) =>
            {
                let seen = "is the topic that the saved positions were copied to".to_owned();
                let expected = "the topic that was copied";
                let advice = reason::REVERSED.advice;
                return self.wrong(&self.topic.upstream, seen, expected, advice);
            }
            Some(TopicLookup::Found(info)) => {
                self.upstream_identity(info);
                Some(info)
            }
            Some(TopicLookup::Missing) => {
                self.upstream_missing();
                None
            }
            Some(TopicLookup::Refused(error)) => {
                self.refused(&self.source.from.key, &self.topic.upstream, *error, false);
                None
            }
            None => None,
        };
        match down {
            Some(TopicLookup::Found(info)) => {
                self.destination_identity(info);
                self.destination_content(upstream, info);
                if let Some(upstream) = upstream {
                    self.partitions(upstream, info);
                }
            }
            Some(TopicLookup::Missing) => self.destination_missing(upstream),
            Some(TopicLookup::Refused(error)) => {
                self.refused(&self.source.to.key, &self.topic.downstream, *error, true);
            }
            None => {}
        }
    }

    /// The saved stops that the clusters may not show any more, and that no policy ends.
    fn saved_stops(&mut self, control: &ControlState) {
        let pair = (self.topic.upstream.clone(), self.topic.downstream.clone());
        let source = self.source;
        let stops = control.stops.range((pair.clone(), Some(0))..=(pair, Some(u32::MAX)));
        for ((_, partition), stop) in stops {
            let reason = match stop.cause {
                _ if self.source.follows_history()
                    && stop.reason == reason::HISTORY_CHANGED.code =>
                {
                    // Without a daemon, the stop may date from before the policy was set.
                    if !self.facts.running {
                        continue;
                    }
                    reason::HISTORY_FORKED
                }
                Some(StopCause::Diverged(divergence)) => {
                    divergence_reason(divergence, source.partitions == Partitions::Balanced)
                }
                Some(StopCause::DestinationLost)
                    if source.on_destination_lost == OnDestinationLost::Fail =>
                {
                    destination_lost_reason(source)
                }
                Some(StopCause::HistoryLost)
                    if source.on_history_changed != OnHistoryChanged::Restart =>
                {
                    reason::HISTORY_LOST
                }
                None if stop.reason == reason::BAD_RECORD.code => reason::BAD_RECORD,
                None if stop.reason == reason::OFFSET_EXPIRED.code
                    && source.on_offset_expired == OnOffsetExpired::Fail =>
                {
                    reason::OFFSET_EXPIRED
                }
                _ => continue,
            };
            let partition = partition.unwrap_or_default();
            let seen =
                format!("partition {partition} stopped with {}: {}", stop.reason, stop.detail);
            let names = AdviceNames::default().with("position", stop.position);
            let advice =
                names.with("position+1", stop.position.saturating_add(1)).fill_all(reason.advice);
            self.wrong(&self.topic.upstream, seen, "no saved stop", about(partition, advice));
        }
    }

    fn upstream_missing(&mut self) {
        let source = self.source;
        let seen = format!("does not exist on cluster {}", source.from.key);
        if !self.saved().is_empty() {
            return self.wrong(
                &self.topic.upstream,
                seen,
                "the topic whose messages were copied",
                "restore it; until then its feeds wait, and a new topic of that name counts as \
                 another history (on_history_changed)",
            );
        }
        let suggestion = self.up.map(|up| up.suggestion(&self.topic.upstream)).unwrap_or_default();
        let (expected, advice) = match source.on_missing_upstream {
            OnMissingUpstream::Create => {
                return self.note(
                    &self.topic.upstream,
                    format!(
                        "{seen}; it will be created with one partition (on_missing_upstream = \
                         \"create\"){suggestion}"
                    ),
                );
            }
            OnMissingUpstream::Wait => (
                "a topic to read from",
                "create it, or correct stream and topic in include; until then the source waits \
                 for it (on_missing_upstream = \"wait\")",
            ),
            OnMissingUpstream::Fail => (
                "a topic to read from",
                "create it, or correct stream and topic in include; a start would stop with \
                 missing_upstream (on_missing_upstream = \"fail\")",
            ),
        };
        self.wrong(&self.topic.upstream, format!("{seen}{suggestion}"), expected, advice);
    }

    fn upstream_identity(&mut self, info: &TopicInfo) {
        let policy: AdviceTemplate = match self.source.on_history_changed {
            OnHistoryChanged::Fail | OnHistoryChanged::Follow => {
                reason::HISTORY_CHANGED.advice.into()
            }
            OnHistoryChanged::Restart => {
                "nothing if that is intended: the new history is copied from its first message, \
                 after the old one (on_history_changed = \"restart\")"
                    .into()
            }
        };
        let mut saved = self.saved();
        saved.retain(|feed| {
            !self.source.follows_history() || feed.partition < info.partitions_count
        });
        let mut known = saved.iter().map(|feed| feed.upstream_created_at);
        if let Some(known) = known.find(|known| *known != info.created_at) {
            let seen = format!(
                "was created at {}, the saved positions belong to a topic created at {}",
                CreationTime(info.created_at),
                CreationTime(known)
            );
            return self.history_changed(seen, "the topic that was copied", policy);
        }
        let mut partitions = saved.iter().map(|feed| feed.partition);
        if let Some(partition) = partitions.find(|it| *it >= info.partitions_count) {
            let seen =
                format!("has no partition {partition} any more, for which a position is saved");
            let advice = about(partition, reason::PARTITION_REMOVED.advice);
            self.wrong(&self.topic.upstream, seen, "every partition that was copied", advice);
        }
        if self.facts.running {
            // A running daemon moves the positions during the check.
            return;
        }
        let log = |feed: &FeedState| self.up?.logs.get(&log_at(feed)).copied();
        let logs: Vec<(&FeedState, ObservedLog)> =
            saved.iter().filter_map(|feed| Some((*feed, log(feed)?))).collect();
        self.upstream_log(&logs);
    }

    /// Checks that each partition's log still holds the last copied message.
    fn upstream_log(&mut self, logs: &[(&FeedState, ObservedLog)]) {
        let short = logs.iter().find_map(|(feed, log)| {
            (log.end < feed.position).then_some((feed.partition, log.end, feed.position))
        });
        if let Some((partition, end, position)) = short {
            let seen = format!(
                "partition {partition} ends at offset {end}, below the saved position {position}: \
                 it was purged, or lost messages, or its server is starting"
            );
            let advice = about(partition, self.lost_history());
            self.history_changed(seen, "the log that was copied", advice);
        }
        let other = logs.iter().find_map(|(feed, log)| {
            let last = feed.last?;
            let differs = log.message.is_some_and(|seen| seen != last.fingerprint);
            let held = if log.is_in_hole { "no" } else { "another" };
            (differs || log.is_in_hole).then_some((feed.partition, last.offset, held))
        });
        if let Some((partition, offset, held)) = other {
            let seen = format!(
                "partition {partition} holds {held} message at offset {offset}, where the last one \
                 was copied from: it lost messages that were copied, in a crash or a purge"
            );
            let advice = about(partition, self.lost_history());
            self.history_changed(seen, "the log that was copied", advice);
        }
    }

    /// Under `"follow"` this is only a warning, because it takes the daemon's comparison of both
    /// logs to tell whether the copy goes on.
    fn history_changed(&mut self, seen: String, expected: &str, advice: AdviceTemplate) {
        if !self.source.follows_history() {
            return self.wrong(&self.topic.upstream, seen, expected, advice);
        }
        if self.facts.running {
            // The daemon has made that comparison, and a refusal is among the saved stops.
            return;
        }
        let advice = "nothing if all its messages are new: they are copied after the old ones \
                      (on_history_changed = \"follow\"); otherwise the partition stops, and status \
                      says what to do";
        let subject = self.subject(&self.topic.upstream);
        self.findings.push(Finding::new(Class::Warning, subject, seen, expected, advice));
    }

    fn lost_history(&self) -> AdviceTemplate {
        match self.source.on_history_changed {
            OnHistoryChanged::Fail | OnHistoryChanged::Follow => reason::HISTORY_LOST.advice.into(),
            OnHistoryChanged::Restart => {
                "a start copies all that is there now, behind the old copy (on_history_changed = \
                 \"restart\"), and some of it again; after a crash, first continue where both \
                 sides agree with `tidegate state rebuild --config <config> --source <source> \
                 --topic <topic> --partition <partition> --accept-tail auto`"
                    .into()
            }
        }
    }

    fn destination_identity(&mut self, info: &TopicInfo) {
        let mut known = self.saved().into_iter().map(|feed| feed.downstream_created_at);
        let Some(known) = known.find(|known| *known != info.created_at) else {
            let has_copied = |feed: &&FeedState| feed.map().downstream(feed.position) > Some(1);
            let is_exact = self.source.partitions == Partitions::Preserve;
            if is_exact && info.is_unwritten() && self.saved().iter().any(has_copied) {
                let seen = "was purged: it is empty, and messages were copied to it".to_owned();
                let advice = self.lost_destination();
                self.wrong(&self.topic.downstream, seen, "the topic that holds the copy", advice);
            }
            return;
        };
        let seen = format!(
            "was created at {}, messages were copied to a topic created at {}",
            UnixMicros(info.created_at),
            UnixMicros(known)
        );
        let advice = self.lost_destination();
        self.wrong(&self.topic.downstream, seen, "the topic that holds the copy", advice);
    }

    fn lost_destination(&self) -> AdviceTemplate {
        match self.source.on_destination_lost {
            OnDestinationLost::Fail => destination_lost_reason(self.source).advice.into(),
            OnDestinationLost::Refill => {
                "nothing if that is intended: everything that upstream still has is copied again \
                 (on_destination_lost = \"refill\")"
                    .into()
            }
        }
    }

    /// Describes a mark that a mirror of another topic has left on the destination.
    fn other_mirror(&self, upstream: &TopicInfo) -> Option<String> {
        let own = Origin::of(&self.topic.upstream, upstream.created_at);
        let origins = self.up?.marks.get(&self.topic.upstream)?;
        mark::other_mirror(self.down?.marks.get(&self.topic.downstream)?, &own, origins)
    }

    fn destination_content(&mut self, upstream: Option<&TopicInfo>, info: &TopicInfo) {
        let Some(entries) = &self.entries else { return };
        let other_mirror = upstream.and_then(|upstream| self.other_mirror(upstream));
        let is_balanced = self.source.partitions == Partitions::Balanced;
        let would_write = is_balanced
            || info.is_unwritten()
            || self.source.on_nonempty_destination == OnNonemptyDestination::Append;
        if let Some(mark) = other_mirror.as_ref().filter(|_| would_write && entries.is_empty()) {
            self.findings.push(second_writer(self.subject(&self.topic.downstream), mark));
        }
        if is_balanced {
            return;
        }
        let has_entry = |partition| {
            entries.iter().any(|feed| feed.partition == partition)
                || self.facts.inventory.has_begun(
                    &self.source.key,
                    &self.topic.downstream,
                    partition,
                )
        };
        let is_accepted = |partition| {
            let order = self.facts.control.recopy(&self.topic.upstream, partition);
            order.is_some_and(|order| order.may_append_to(info.created_at))
        };
        let filled: Vec<(u32, u64)> = info
            .partitions
            .iter()
            .filter(|row| row.messages_count > 0 || row.current_offset > 0)
            .filter(|row| !has_entry(row.id) && !is_accepted(row.id))
            .map(|row| (row.id, row.current_offset + 1))
            .collect();
        let Some((partition, end)) = filled.first().copied() else { return };
        let more = match filled.len() - 1 {
            0 => String::new(),
            1 => ", and one more partition is not empty".to_owned(),
            more => format!(", and {more} more partitions are not empty"),
        };
        let seen = format!(
            "partition {partition} ends at offset {end} and there is no saved position{more}"
        );
        match self.source.on_nonempty_destination {
            OnNonemptyDestination::Append => self.note(
                &self.topic.downstream,
                format!(
                    "{seen}; the copy is appended after that (on_nonempty_destination = \"append\")"
                ),
            ),
            OnNonemptyDestination::Fail => {
                let (seen, reason) = match other_mirror {
                    Some(mark) => (format!("{seen}; {mark}"), reason::OTHER_MIRROR),
                    None => (seen, reason::NONEMPTY_DESTINATION),
                };
                let expected = "an empty destination, or the state file of the copy that filled it";
                self.wrong(&self.topic.downstream, seen, expected, about(partition, reason.advice));
            }
        }
    }

    fn partitions(&mut self, upstream: &TopicInfo, downstream: &TopicInfo) {
        let wanted = upstream.partitions_count;
        let have = downstream.partitions_count;
        if have >= wanted || self.source.partitions == Partitions::Balanced {
            return;
        }
        let seen = format!("has {have} partitions, upstream has {wanted}");
        if self.source.auto_create {
            let seen = format!("{seen}; {} will be added (auto_create)", wanted - have);
            return self.note(&self.topic.downstream, seen);
        }
        self.wrong(
            &self.topic.downstream,
            seen,
            "as many partitions as upstream",
            "add the missing ones, or set auto_create = true; until then only the first ones are \
             copied",
        );
    }

    fn destination_missing(&mut self, upstream: Option<&TopicInfo>) {
        let seen = format!("does not exist on cluster {}", self.source.to.key);
        if !self.saved().is_empty() {
            let advice = self.lost_destination();
            let expected = "the topic that holds the copy";
            return self.wrong(&self.topic.downstream, seen, expected, advice);
        }
        if !self.source.auto_create {
            return self.wrong(
                &self.topic.downstream,
                seen,
                "a topic with as many partitions as upstream, since auto_create = false",
                "create it, or set auto_create = true; until then the source waits for it",
            );
        }
        let Some(upstream) = upstream else {
            let seen = format!("{seen}; it will be created once the upstream topic is there");
            return self.note(&self.topic.downstream, seen);
        };
        let count = upstream.partitions_count;
        let seen = format!("{seen}; it will be created, partitions: {count} (auto_create)");
        self.note(&self.topic.downstream, seen);
        let Some(known) = self.down.and_then(|answers| answers.options.as_ref()) else { return };
        let left_out = options_for(upstream, known).1;
        if !left_out.is_empty() {
            // The notes about many topics are joined if their texts are equal.
            let of = match self.source.topics.len() {
                0..=LISTED_TOPICS => self.topic.upstream.to_string(),
                _ => "the upstream topic".to_owned(),
            };
            let seen = format!(
                "cluster {} does not know these options of {of}: {}; the topic is created without \
                 them",
                self.source.to.key,
                left_out.join(", ")
            );
            self.note(&self.topic.downstream, seen);
        }
    }

    fn refused(&mut self, cluster: &str, topic: &TopicName, error: ServerError, sends: bool) {
        let finding = refused(self.subject(topic), cluster, topic, error, sends);
        self.findings.push(finding);
    }

    fn saved(&self) -> Vec<&'a FeedState> {
        self.entries.clone().unwrap_or_default()
    }

    fn subject(&self, topic: &TopicName) -> String {
        format!("sources.{}: {topic:#}", self.source.key)
    }

    fn note(&mut self, topic: &TopicName, seen: String) {
        let subject = self.subject(topic);
        self.findings.push(Finding::note(subject, seen));
    }

    fn wrong(
        &mut self,
        topic: &TopicName,
        seen: String,
        expected: &str,
        advice: impl Into<AdviceTemplate>,
    ) {
        let advice =
            AdviceNames::of(&self.source.key).with("topic", &self.topic.upstream).fill_all(advice);
        self.findings.push(Finding::new(Class::Other, self.subject(topic), seen, expected, advice));
    }
}

/// Warns of the destinations of a routed source that a mirror has marked as its copies.
pub(super) fn mirrored_destinations(plan: &DeliveryPlan, inventory: &Inventory) -> Vec<Finding> {
    let warning = |name: TopicName| {
        let origin = inventory.reached(&plan.to.key)?.marks.get(&name)?.last()?;
        Some(second_writer(format!("sources.{}: {name:#}", plan.key), &origin.describe_mark()))
    };
    plan.literals().into_iter().filter_map(warning).collect()
}

/// The warning for a source that would write to another mirror's copy, which `mark` describes.
fn second_writer(subject: String, mark: &str) -> Finding {
    let seen = format!("{mark}; a mirror that preserves partitions stops at a second writer");
    let expected = "a topic that no such mirror writes to";
    let advice = "if that mirror still runs, choose another topic, or first make it a routed \
                  mirror with exactly_once (see docs/guides/topologies.md); once it has ended, \
                  delete that consumer group";
    Finding::new(Class::Warning, subject, seen, expected, advice)
}

/// The advice for one partition.
fn about(partition: u32, advice: impl Into<AdviceTemplate>) -> AdviceTemplate {
    AdviceNames::default().with("partition", partition).fill_all(advice)
}

/// Reports that the cluster refused the topic lookup. `sends`: the source writes to it.
pub(super) fn refused(
    subject: String,
    cluster: &str,
    name: &TopicName,
    error: ServerError,
    sends: bool,
) -> Finding {
    let advice = if error.is_unauthorized() {
        let grant = Right::ReadTopic.grant(&name.stream, &name.topic);
        let also = if sends { ", which a destination needs besides send_messages" } else { "" };
        format!("grant {grant}{also}")
    } else {
        format!("see the log of cluster {cluster}; check again")
    };
    let seen = format!("cluster {cluster} refuses to describe it: {error}");
    let expected = "a user that may read it";
    Finding::new(Class::Peer, subject, seen, expected, advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemon_is_sent_to_the_destination_only_if_that_is_the_far_side() {
        let advice = |up, down| site_advice(Duration::from_millis(up), Duration::from_millis(down));
        assert!(advice(0, 80).unwrap().contains("80 ms to the destination"));
        assert_eq!([advice(80, 0), advice(0, 1), advice(80, 20)], [None, None, None]);
    }
}
