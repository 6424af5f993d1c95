//! `tidegate verify`: compares the topics of mirrors with their copies, up to the saved positions.
//!
//! `compare` reads one partition, [`read`] runs many side by side, and [`outcome`] reports. The
//! state files are read without the lock. A running daemon saves a new offset map before it sends
//! under it, so a difference counts only if the map is still the same afterwards.

mod compare;
pub(super) mod difference;
pub(super) mod outcome;
mod read;
mod spans;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use self::compare::Tally;
use self::outcome::{Outcome, Verified};
use self::read::{Job, Reader};
pub(super) use self::read::{Saved, Scope, Start};
use super::clusters::{Clusters, Connections};
use super::saved_state::{Failure, SavedState};
use super::{Exit, report, topics};
use crate::admin_client::{ClusterAdmin, try_side_by_side};
use crate::batch::TopicName;
use crate::config::{Config, MirrorPlan, Partitions, TopicPlan, value};
use crate::shard::driver::clock::wall;
use crate::statefile::inspect::newest_feeds;
use crate::statefile::{FeedState, StateFiles};
use crate::time::{Timestamp, UnixMicros};

/// The most comparisons of one partition whose offset map keeps changing.
const ROUNDS: usize = 3;

/// Arguments of `tidegate verify`.
#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Only this source; default: every mirror
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// Only this upstream topic
    #[arg(long, value_name = "STREAM/TOPIC")]
    topic: Option<String>,
    /// Only messages that upstream appended since an RFC 3339 time, or within a duration such as 2h
    #[arg(long, value_name = "TIME|DURATION", value_parser = since)]
    since: Option<UnixMicros>,
    /// Only this share of each partition, such as 0.01 or 1%, with its first and last messages
    #[arg(long, value_name = "SHARE", value_parser = share)]
    sample: Option<f64>,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

fn since(text: &str) -> Result<UnixMicros, String> {
    let now = wall().0;
    let time = match (Timestamp::parse(text), value::duration(text)) {
        (Some(time), _) => u64::try_from(time.0 / 1_000).unwrap_or(0),
        (_, Ok(age)) => now.saturating_sub(u64::try_from(age.as_micros()).unwrap_or(u64::MAX)),
        _ => {
            let expected = "a time such as 2026-01-31T12:00:00Z, or a duration of at most 1y";
            return Err(format!("expected {expected} such as 90m"));
        }
    };
    let future = || format!("expected a time in the past; it is {} now", report::utc(now));
    (time <= now).then_some(UnixMicros(time)).ok_or_else(future)
}

fn share(text: &str) -> Result<f64, &'static str> {
    let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |number| (number, 100.0));
    let share = number.parse::<f64>().ok().map(|number| number / whole);
    let share = share.filter(|share| *share > 0.0 && *share <= 1.0);
    share.ok_or("expected a share above 0 and at most 1, such as 0.01 or 1%")
}

/// Runs the command and reports.
pub(super) fn run(args: &VerifyArgs) -> Exit {
    let config = match super::saved_state::load_config(&args.config) {
        Ok(config) if args.topic.is_some() => config,
        Ok(config) => super::saved_state::without_cut_over(config),
        Err(errors) => return report::fail_config(args.json, &errors),
    };
    let sources = match verify_all(&config, args) {
        Ok(sources) => sources,
        Err(message) => return report::fail(args.json, Exit::Usage, &message),
    };
    let exit = outcome::worst(sources.iter().map(Verified::exit));
    if args.json {
        let mut tally = Tally::default();
        sources.iter().for_each(|source| tally += source.tally());
        let sources: Vec<_> = sources.iter().map(Verified::json).collect();
        let result = outcome::result(exit, tally);
        let complete = sources.iter().all(|it| it["complete"] == true);
        let all =
            json!({"result": result, "complete": complete, "messages": tally, "sources": sources});
        report::out(&all.to_string());
    } else {
        sources.iter().for_each(|source| report::out(&source.text()));
    }
    exit
}

fn verify_all(config: &Config, args: &VerifyArgs) -> Result<Vec<Verified>, String> {
    let (mut mirrors, mut skipped) = (Vec::new(), Vec::new());
    match &args.source {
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
    let start = args.since.map_or(Start::First, Start::Since);
    let scope = Scope { start, share: args.sample.unwrap_or(1.0) };
    let bar = progress_bar(args.json);
    let topic = args.topic.as_deref();
    let each = |source: &MirrorPlan| match Connections::new(config, source) {
        Ok(mut connections) => connections.run(async |clusters| {
            verify_source(&Reader { config, source, clusters, scope, bar: &bar }, topic).await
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
    verified.extend(skipped);
    Ok(verified)
}

/// The source, if each of its destination partitions is the copy of one upstream partition.
pub(super) fn exact_mirror<'a>(config: &'a Config, key: &str) -> Result<&'a MirrorPlan, String> {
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

/// It is drawn on standard error, and only if that is a terminal.
fn progress_bar(is_hidden: bool) -> ProgressBar {
    let template = "{wide_bar} {human_pos}/{human_len} messages, {eta} left";
    let style = ProgressStyle::with_template(template).expect("a valid template");
    if is_hidden { ProgressBar::hidden() } else { ProgressBar::new(0).with_style(style) }
}

/// The state files of a source, all of them readable, and their newest entries.
pub(super) fn read_state(config: &Config, key: &str) -> Result<(StateFiles, Saved), Failure> {
    let state = SavedState::read(config).map_err(|error| (Exit::State, error.to_string()))?;
    state.require(key)?;
    let files = state.files;
    let own = files.of(key);
    if let Some(error) = own.iter().find_map(|file| file.state.as_ref().err()) {
        return Err((Exit::State, error.to_string()));
    }
    let mut saved = Saved::new();
    for entry in newest_feeds(own.usable()) {
        let (upstream, downstream) = (entry.upstream.clone(), entry.downstream.clone());
        saved.entry(TopicPlan { upstream, downstream }).or_default().insert(entry.partition, entry);
    }
    Ok((files, saved))
}

/// `None` if the source does not have the wanted topic.
async fn verify_source(reader: &Reader<'_>, wanted: Option<&str>) -> Option<Verified> {
    let Reader { config, source, clusters, .. } = *reader;
    let (files, saved) = match read_state(config, &source.key) {
        Ok(state) => state,
        Err((exit, why)) => return Some(Verified::refused(&source.key, exit, why)),
    };
    let is_wanted = |topic: &TopicName| wanted.is_none_or(|it| topic.to_string() == it);
    let mut all: BTreeSet<_> = topics::saved(config, source, &files).topics.into_iter().collect();
    let (mut problems, mut copies, mut refused_messages) = (Vec::new(), 0, 0);
    match topics::discover(config, source, clusters).await {
        Ok(found) => {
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
            let counts = try_side_by_side(&refused, async |refusal| {
                Ok(clusters
                    .up
                    .topic(&refusal.upstream)
                    .await?
                    .map_or(0, |info| info.messages_count))
            });
            match counts.await {
                Ok(counts) => refused_messages = counts.into_iter().sum(),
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
        problems.push((
            Exit::State,
            format!("no position is saved in {dir}, so nothing can be compared"),
        ));
    }
    let outcomes = compare_topics(reader, &topics, saved).await;
    Some(Verified { source: source.key.clone(), outcomes, problems, refused_messages })
}

pub(super) fn refusal_text(refusal: &topics::Refusal) -> String {
    format!("{}: matches and is not copied: {}", refusal.upstream, refusal.why)
}

/// Compares a part of every partition of the source's listed topics, without a progress bar.
pub(super) async fn compare(
    config: &Config,
    source: &MirrorPlan,
    clusters: &Clusters,
    saved: Saved,
    scope: Scope,
) -> Verified {
    let reader = Reader { config, source, clusters, scope, bar: &ProgressBar::hidden() };
    let outcomes = compare_topics(&reader, &source.topics, saved).await;
    Verified { source: source.key.clone(), outcomes, problems: Vec::new(), refused_messages: 0 }
}

async fn compare_topics(
    reader: &Reader<'_>,
    topics: &[TopicPlan],
    mut saved: Saved,
) -> Vec<Outcome> {
    let jobs: Vec<Job<'_>> = topics.iter().flat_map(|topic| Job::all(topic, &saved)).collect();
    let mut outcomes = reader.run(&jobs).await;
    for _ in 1..ROUNDS {
        let is_wrong = |it: &Outcome| matches!(it.verdict.exit(), Exit::Findings | Exit::State);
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
            jobs.extend(changed.map(Job::Compare));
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

fn entry_of<'a>(saved: &'a Saved, outcome: &Outcome) -> Option<&'a FeedState> {
    saved.get(&outcome.topic)?.get(&outcome.partition?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_a_fraction_or_a_percentage() {
        assert_eq!(["0.25", "25%", "1", "100%"].map(share), [0.25, 0.25, 1.0, 1.0].map(Ok));
        for text in ["", "0", "0%", "-0.1", "1.01", "25", "101%", "NaN", "inf", "%", "half"] {
            assert!(share(text).is_err(), "{text}");
        }
    }

    #[test]
    fn since_is_a_past_time_or_a_duration() {
        assert_eq!(since("1970-01-01T01:00:01+01:00"), Ok(UnixMicros(1_000_000)));
        assert_eq!(since("1900-01-01T00:00:00Z"), Ok(UnixMicros(0)));
        assert!(since("2h").unwrap().0 + 7_200_000_000 <= wall().0);
        for text in ["", "yesterday", "2026-01-31", "-2h", "5", "2261-01-01T00:00:00Z"] {
            assert!(since(text).is_err(), "{text}");
        }
    }
}
