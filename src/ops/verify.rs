//! `tidegate verify`: compares the topics of mirrors with their copies, up to the saved positions.
//!
//! `compare` reads one partition, [`read`] runs many side by side, and [`outcome`] reports. The
//! state files are read without the lock. A running daemon saves a new offset map before it sends
//! under it, so a difference counts only if the map is still the same afterwards.

mod compare;
pub(crate) mod compared_ends;
pub(crate) mod difference;
pub(crate) mod outcome;
mod read;
mod spans;

use std::collections::{BTreeMap, BTreeSet};

use indicatif::ProgressBar;
use serde_json::Value;

pub(crate) use self::compare::MessageTally;
use self::outcome::{Verified, VerifyOutcome};
pub(crate) use self::read::{SavedEntries, VerifyScope, VerifyStart};
use self::read::{SourceVerifier, VerifyJob};
use self::spans::OffsetSpan;
use super::clusters::{ClusterNames, MirrorClusters, MirrorConnections};
use super::exit::{CommandFailure, Exit};
use super::state::saved::SavedState;
use super::{old_copies, topics};
use crate::batch::TopicName;
use crate::config::{Config, MirrorPlan, Partitions, TopicPlan};
use crate::iggy_client::admin::{AdminClient, AdminError, ClusterAdmin, try_side_by_side};
use crate::ingest::iggy::ledger::Ledger;
use crate::statefile::balanced_acks::SavedAcks;
use crate::statefile::control::ControlState;
use crate::statefile::inspect::newest_feeds;
use crate::statefile::{FeedState, StateFiles};

/// The most comparisons of one partition whose offset map keeps changing.
const ROUNDS: usize = 3;

const UNREADABLE_LEDGERS: &str = "the saved counts of upstream's messages cannot be read, so it is \
     unknown whether some were lost before their copy; use the release that has saved them";

/// Numbers of messages, by topic and partition.
type Backlogs = BTreeMap<(TopicPlan, u32), u64>;

/// What to compare.
#[derive(Clone, Copy)]
pub(crate) struct VerifyRequest<'a> {
    /// `None` for every mirror.
    pub source: Option<&'a str>,
    /// An upstream topic as `STREAM/TOPIC`, or `None` for every topic.
    pub topic: Option<&'a str>,
    pub scope: VerifyScope<'a>,
    /// Returns a source's object in the status of its daemon, if one answers.
    pub daemon_status: &'a dyn Fn(&str) -> Option<Value>,
}

/// Compares the mirrors, one after the other. Fails if the request selects nothing.
pub(crate) fn verify_all(
    config: &Config,
    request: &VerifyRequest<'_>,
    new_bar: impl FnOnce() -> ProgressBar,
) -> Result<Vec<Verified>, String> {
    let mut mirrors = Vec::new();
    let mut skipped = Vec::new();
    match request.source {
        Some(source) => mirrors.push(exact_mirror(config, source)?),
        None => config.sources().for_each(|(key, _)| match exact_mirror(config, key) {
            Ok(mirror) => mirrors.push(mirror),
            Err(why) => skipped.push(Verified::refused(key, Exit::Ok, format!("skipped: {why}"))),
        }),
    }
    if mirrors.is_empty() {
        let lines: String = skipped.iter().map(|it| format!("\n{}", it.text())).collect();
        return Err(format!("the configuration has no mirror that can be verified{lines}"));
    }
    let VerifyRequest { topic, scope, daemon_status, .. } = *request;
    let bar = new_bar();
    let each = |source: &MirrorPlan| match MirrorConnections::new(config, source) {
        Ok(mut connections) => connections.run(async |clusters| {
            let reader = SourceVerifier { config, source, clusters, scope, bar: &bar };
            let mut verified = verify_source(&reader, topic).await?;
            let confirmed = clusters.confirm_upstream(|| daemon_status(&source.key));
            if let Some(error) = confirmed.err().filter(|_| verified.exit() != Exit::Peer) {
                verified.problems.push((Exit::Peer, error.to_string()));
            }
            Some(Verified { sole_nodes: clusters.sole_nodes(), ..verified })
        }),
        Err(error) => Some(Verified::refused(&source.key, Exit::Peer, error.to_string())),
    };
    let mut verified: Vec<Verified> = mirrors.into_iter().filter_map(each).collect();
    bar.finish_and_clear();
    if let Some(topic) = topic.filter(|_| verified.is_empty()) {
        return Err(format!(
            "no mirror copies a topic {topic:?}; expected STREAM/TOPIC by the upstream names, as \
             `tidegate state show` lists them"
        ));
    }
    let is_unknown = |source: &Verified| matches!(&source.outcomes[..], [it] if it.is_unknown());
    if let Some(topic) = topic.filter(|_| verified.iter().all(is_unknown)) {
        let from = &verified[0].clusters.from;
        return Err(format!("cluster {from} has no topic {topic:?}; correct its name in include"));
    }
    verified.extend(skipped);
    Ok(verified)
}

/// The source, if each of its destination partitions is the copy of one upstream partition.
pub(crate) fn exact_mirror<'a>(config: &'a Config, key: &str) -> Result<&'a MirrorPlan, String> {
    match config.mirrors.iter().find(|mirror| *mirror.key == *key) {
        Some(mirror) if mirror.partitions == Partitions::Preserve => Ok(mirror),
        Some(_) => Err(format!(
            "source {key:?} has partitions = \"balanced\", so the offsets of its copies are unknown"
        )),
        None if config.sources().any(|(known, _)| **known == *key) => {
            Err(format!("source {key:?} is routed, so the offsets of its messages are unknown"))
        }
        None => {
            let known: Vec<&str> = config.sources().map(|(key, _)| &**key).collect();
            Err(format!("there is no source {key:?}; expected one of {}", known.join(", ")))
        }
    }
}

/// The state files of a source, all of them readable, and their newest entries.
pub(crate) fn read_state(
    config: &Config,
    key: &str,
) -> Result<(StateFiles, SavedEntries), CommandFailure> {
    let state = SavedState::read(config).map_err(|error| (Exit::State, error.to_string()))?;
    state.require(key)?;
    let files = state.files;
    let own = files.of(key);
    if let Some(error) = own.iter().find_map(|file| file.state.as_ref().err()) {
        return Err((Exit::State, error.to_string()));
    }
    let mut saved = SavedEntries::new();
    for entry in newest_feeds(own.usable()) {
        let (upstream, downstream) = (entry.upstream.clone(), entry.downstream.clone());
        saved.entry(TopicPlan { upstream, downstream }).or_default().insert(entry.partition, entry);
    }
    Ok((files, saved))
}

/// How many messages have a copy according to the saved offset maps.
pub(crate) fn copied_messages(saved: &SavedEntries) -> u64 {
    let entries = saved.values().flat_map(BTreeMap::values);
    entries.flat_map(OffsetSpan::all).map(|span| span.len()).fold(0, u64::saturating_add)
}

/// `None` if the source does not have the wanted topic.
async fn verify_source(reader: &SourceVerifier<'_>, wanted: Option<&str>) -> Option<Verified> {
    let SourceVerifier { config, source, clusters, .. } = *reader;
    let (files, saved) = match read_state(config, &source.key) {
        Ok(state) => state,
        Err((exit, why)) => return Some(Verified::refused(&source.key, exit, why)),
    };
    let is_wanted = |topic: &TopicName| wanted.is_none_or(|it| topic.to_string() == it);
    let mut all: BTreeSet<_> = topics::saved(config, source, &files).topics.into_iter().collect();
    let mut problems = Vec::new();
    let is_selected = |topic: &TopicPlan| all.contains(topic) && is_wanted(&topic.upstream);
    let backlogs = owed_backlogs(&files, &source.key, &saved, is_selected);
    problems.extend(backlogs.is_none().then(|| (Exit::State, UNREADABLE_LEDGERS.to_owned())));
    let mut copies = 0;
    let mut refused_messages = 0;
    match topics::discover(config, source, clusters).await {
        Ok(found) => {
            if wanted.is_none() {
                let control = files.control(&source.key);
                let notes = skip_deleted(clusters, &found, &control, &mut all).await;
                problems.extend(notes.into_iter().map(|note| (Exit::Ok, note)));
            }
            all.extend(found.plan.topics);
            for (topic, _) in &found.copies {
                all.remove(topic);
                copies += usize::from(is_wanted(&topic.upstream));
            }
            let to = &source.to.key;
            let skipped =
                format!("{copies} matching topics are skipped as copies from cluster {to}");
            problems.extend((copies > 0).then_some((Exit::Ok, skipped)));
            let refused: Vec<_> =
                found.refused.iter().filter(|it| is_wanted(&it.upstream)).collect();
            problems.extend(refused.iter().map(|it| (Exit::Ok, refusal_text(it))));
            match count_messages(&clusters.up, &refused).await {
                Ok(count) => refused_messages = count,
                Err(why) => problems.push((Exit::Peer, why.to_string())),
            }
        }
        Err(why) => problems.push((Exit::Peer, format!("the topics cannot be listed: {why}"))),
    }
    let topics: Vec<TopicPlan> = all.into_iter().filter(|it| is_wanted(&it.upstream)).collect();
    if topics.is_empty() && problems.is_empty() && wanted.is_some() {
        return None;
    }
    if saved.is_empty() && (copies == 0 || !topics.is_empty()) {
        let dir = config.daemon.state_dir.display();
        let problem = format!("no position is saved in {dir}, so nothing can be compared");
        problems.push((Exit::State, problem));
    }
    let outcomes = compare_topics(reader, &topics, saved).await;
    let doubted_messages = backlogs.map_or(0, |it| count_doubted(it, &outcomes));
    let unknown = outcomes.iter().filter(|it| it.is_unknown() && source.topics.contains(&it.topic));
    problems.extend(unknown.map(|it| {
        let from = &source.from.key;
        let name = &it.topic.upstream;
        (Exit::Usage, format!("cluster {from} has no topic {name}; correct its name in include"))
    }));
    Some(Verified {
        source: source.key.clone(),
        clusters: ClusterNames::of(source),
        outcomes,
        problems,
        refused_messages,
        doubted_messages,
        sole_nodes: vec![],
    })
}

/// How many messages upstream holds in the `refused` topics.
async fn count_messages(up: &AdminClient, refused: &[&topics::Refusal]) -> Result<u64, AdminError> {
    let counts = try_side_by_side(refused, async |refusal| {
        Ok(up.topic(&refusal.upstream).await?.map_or(0, |info| info.messages_count))
    });
    Ok(counts.await?.into_iter().sum())
}

/// How many messages the saved ledger of each partition still owes, unless one cannot be read.
fn owed_backlogs(
    files: &StateFiles,
    key: &str,
    saved: &SavedEntries,
    is_selected: impl Fn(&TopicPlan) -> bool,
) -> Option<Backlogs> {
    let logs = SavedAcks::read_all(files, key)?;
    let control = files.control(key);
    let mut backlogs = Backlogs::new();
    for (topic, entries) in saved {
        if !is_selected(topic) || control.retired_at(&topic.upstream).is_some() {
            continue;
        }
        for entry in entries.values() {
            let log = logs.log_of(entry);
            if !log.ledger.is_empty() && Ledger::decode(&log.ledger).is_none() {
                return None;
            }
            if let Some(end) = Ledger::owed_end(entry, &log) {
                backlogs.insert((topic.clone(), entry.partition), end - entry.position);
            }
        }
    }
    Some(backlogs)
}

/// The part of these backlogs that upstream has not shown to the comparison.
fn count_doubted(mut backlogs: Backlogs, outcomes: &[VerifyOutcome]) -> u64 {
    for outcome in outcomes {
        let key = outcome.partition.map(|partition| (outcome.topic.clone(), partition));
        if let Some(count) = key.and_then(|key| backlogs.get_mut(&key)) {
            let is_read = outcome.verdict.exit() == Exit::Ok;
            *count =
                count.saturating_sub(if is_read { outcome.tally.not_yet_copied } else { *count });
        }
    }
    backlogs.into_values().fold(0, u64::saturating_add)
}

/// Takes the deleted topics out of `all`. Returns the lines that name them and their copies.
async fn skip_deleted(
    clusters: &MirrorClusters,
    found: &topics::DiscoveredTopics,
    control: &ControlState,
    all: &mut BTreeSet<TopicPlan>,
) -> Vec<String> {
    let retired = found.deleted.iter().filter(|it| control.retired_at(&it.upstream).is_some());
    let deleted = found.routinely_deleted().iter().chain(retired);
    let copies: Vec<_> = deleted.filter(|it| all.remove(it)).map(|it| &it.downstream).collect();
    let mut notes = Vec::new();
    if let count @ 1.. = copies.len() {
        notes.push(format!("{count} topics are skipped, because upstream has deleted them"));
    }
    notes.extend(old_copies::describe(&clusters.down, copies).await);
    all.retain(|topic| !found.leftovers.contains(topic));
    let leftovers = found.leftovers.iter().map(|topic| &topic.upstream).collect();
    notes.extend(old_copies::describe(&clusters.up, leftovers).await);
    notes
}

pub(crate) fn refusal_text(refusal: &topics::Refusal) -> String {
    format!("{}: matches and is not copied: {}", refusal.upstream, refusal.why)
}

/// Compares a part of every partition of the source's listed topics, without a progress bar.
pub(crate) async fn compare(
    config: &Config,
    source: &MirrorPlan,
    clusters: &MirrorClusters,
    saved: SavedEntries,
    scope: VerifyScope<'_>,
) -> Verified {
    let reader = SourceVerifier { config, source, clusters, scope, bar: &ProgressBar::hidden() };
    let outcomes = compare_topics(&reader, &source.topics, saved).await;
    Verified {
        source: source.key.clone(),
        clusters: ClusterNames::of(source),
        outcomes,
        sole_nodes: clusters.sole_nodes(),
        ..Verified::default()
    }
}

async fn compare_topics(
    reader: &SourceVerifier<'_>,
    topics: &[TopicPlan],
    mut saved: SavedEntries,
) -> Vec<VerifyOutcome> {
    let jobs: Vec<VerifyJob<'_>> =
        topics.iter().flat_map(|topic| VerifyJob::all(topic, &saved)).collect();
    let mut outcomes = reader.run(&jobs).await;
    for _ in 1..ROUNDS {
        let is_wrong =
            |it: &VerifyOutcome| matches!(it.verdict.exit(), Exit::Findings | Exit::State);
        let has_wrong = outcomes.iter().any(is_wrong);
        let newer = has_wrong.then(|| read_state(reader.config, &reader.source.key));
        let Some(Ok((_, newer))) = newer else { break };
        let mut jobs = Vec::new();
        outcomes.retain(|outcome| {
            let [before, now] = [&saved, &newer].map(|saved| entry_of(saved, outcome));
            let changed = now.filter(|now| {
                is_wrong(outcome)
                    && before.is_none_or(|it| (it.epoch, &it.deltas) != (now.epoch, &now.deltas))
            });
            jobs.extend(changed.map(VerifyJob::Compare));
            changed.is_none()
        });
        if jobs.is_empty() {
            break;
        }
        outcomes.extend(reader.run(&jobs).await);
        saved = newer;
    }
    outcomes.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
    outcomes
}

fn entry_of<'a>(saved: &'a SavedEntries, outcome: &VerifyOutcome) -> Option<&'a FeedState> {
    saved.get(&outcome.topic)?.get(&outcome.partition?)
}
